//! The interface through which the lock engine uses the upstream: one command in, one complete raw reply out.

pub mod caller;
mod identify;

use std::rc::Rc;
use std::time::Duration;

use lockgate_core::domain::LockKey;

use crate::epoch::WriteEpoch;
pub use crate::link::reply_slot::{CallError, CallResult};
pub use crate::links::replicas::ReplicaWaitOutcome;

/// One run of a server process, from start to exit.
#[derive(Debug, Clone, Default)]
pub struct ServerRun {
    /// The server's `run_id`; `None` if `INFO` is denied.
    pub id: Option<Rc<[u8]>>,
    /// How long ago Lockgate first saw this run ID at the server's address.
    pub observed_uptime: Duration,
}

#[derive(Debug, Clone)]
pub enum BindToRunError {
    /// The server cannot be reached, or is busy with a script.
    Unavailable(String),
    /// The server rejected the connection with this raw reply.
    Refused(Vec<u8>),
}

/// Whether a lock script may be sent to a key's master.
#[derive(Debug, Clone)]
pub enum Admission {
    /// Lock scripts never wait for a recovery.
    Ungated,
    /// Scripts may be sent while this epoch is open.
    Epoch(WriteEpoch),
    /// The master has changed since [`identify_master`](caller::LinkCaller::identify_master).
    Unidentified,
    /// The key's slot has moved, and the nodes have yet to check their records there.
    SlotClosed,
}

/// Tells whether nobody waits for the call on a lock any more. It is asked only about a call that was held back, which is then not sent.
pub type AbandonCheck = Rc<dyn Fn(&LockKey) -> bool>;
