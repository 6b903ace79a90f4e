//! Runs [`crate::logic::detection`] for all workers. `table` has the state, and `learn` changes it by what a forwarded call has done, as does
//! `waiters`. Once a family is detected, `adoption` takes over its holders and waiters, and `sync` stores it. `forget` undoes that.
//! `unknown_holders` protects the locks that show only by their waiters.

mod adoption;
mod caches;
mod forget;
mod learn;
mod sync;
mod table;
mod unknown_holders;
mod waiters;

pub use adoption::Adoption;
pub use caches::has_filled;
pub use forget::ForgetCommand;
pub use learn::{Learner, LearningCall};
pub use sync::DetectionSync;
pub use table::{DetectionTable, TakeAttempt};
pub use unknown_holders::protect_unknown_holders;
pub use waiters::{detect_by_waiters, detect_from_waiter};
