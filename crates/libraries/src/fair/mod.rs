//! Runs the decisions of [`crate::logic::fair`] for all workers. `table` has the state, and `keys` changes it. An `attempt` finds its turn
//! and records its outcome, for `script_call` here and for a `SET NX` in `set_nx::fair`. `effect` applies what other commands have done.

mod attempt;
mod delay;
mod effect;
mod key_state;
mod keys;
mod messages;
mod peers;
mod queue_turn;
mod script_call;
mod script_holds;
mod table;
mod wake_up;

pub use attempt::{Attempt, Outcome};
pub use delay::Delay;
pub use effect::{apply_write, record_key_size};

pub use keys::FairKeys;
pub use messages::announce_lock_script;
pub use peers::{on_first_poller, on_key_size, on_lock_script, on_lock_waiters};
pub use script_call::{LockScriptCall, ScriptAttempt};
pub use script_holds::{count_attempt, record_script_hold, record_script_holder, token_expiry};
pub use table::{FairStatus, FairTable};
pub use wake_up::publish_wake_up;
