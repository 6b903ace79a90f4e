//! Runs the decisions of [`lockgate_core::fair`] for all workers. `table` has the state and `keys` changes it, `retry` holds a poller's retry,
//! `observe` learns what scripts do, and `script_retry` runs the retry of a lock script. That of a `SET NX` is in `call::retry`.

mod attempt;
mod force;
mod keys;
mod messages;
mod observe;
mod peers;
mod retry;
mod script_retry;
mod table;

pub use force::force_fair_key;
pub use keys::{record_granted_attempt, record_refused_attempt, sweep_fair_table};
pub use observe::{KeyCall, Observation, ScriptPlan};
pub use peers::answer_peer_rpc;
pub use retry::HeldRetry;
pub use script_retry::LockScriptCall;
pub use table::{FairStatus, FairTable};

use std::sync::Arc;

use crate::shared::NodeContext;

/// A session's access to the pollers and lock scripts of `fair` rules.
#[derive(Clone, Copy)]
pub struct FairLocks<'a>(pub(crate) &'a Arc<NodeContext>);
