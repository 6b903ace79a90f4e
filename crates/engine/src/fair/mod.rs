//! Runs the decisions of [`lockgate_core::fair`] for all workers: `table` has the state, `retry` holds a poller's retry, `observe` learns what
//! scripts do, `script_retry` runs the retry of a lock script, and `messages` keeps the peers informed. A `SET NX` retry is in `call::retry`.

mod attempt;
mod force;
mod messages;
mod observe;
mod retry;
mod script_retry;
mod table;

pub use force::force_fair_key;
pub use messages::answer_peer_rpc;
pub use observe::{KeyCall, Observation, ScriptPlan};
pub use retry::HeldRetry;
pub use script_retry::LockScriptCall;
pub use table::{FairStatus, FairTable};

use std::sync::Arc;

use crate::shared::NodeContext;

/// A session's access to the pollers and lock scripts of `fair` rules.
#[derive(Clone, Copy)]
pub struct FairLocks<'a>(pub(crate) &'a Arc<NodeContext>);
