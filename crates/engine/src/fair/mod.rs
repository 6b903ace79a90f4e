//! Runs the decisions of [`lockgate_core::fair`] for all workers. `table` has the state and `keys` changes it, `retry` holds a poller's retry,
//! `effect` applies what a forwarded command has done, and `script_retry` runs the retry of a lock script. That of a `SET NX` is in
//! `call::retry`.

mod attempt;
mod effect;
mod force;
mod keys;
mod messages;
mod peers;
mod retry;
mod script_retry;
mod table;

pub use attempt::{Attempt, AttemptKind, record_script_hold, record_script_holder, token_expiry};
pub use effect::apply_write;
pub use force::force_fair_key;
pub use keys::{record_granted_attempt, record_refused_attempt, record_waiter, remove_poller, sweep_fair_table};
pub use messages::announce_lock_script;
pub use peers::answer_peer_rpc;
pub use retry::HeldRetry;
pub use script_retry::LockScriptCall;
pub use table::{FairStatus, FairTable};
