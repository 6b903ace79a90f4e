//! Commands that inspect locks and their queues, on all nodes.

mod clients;
pub mod history;
pub mod holder_list;
pub mod holders;
pub mod known_locks;
pub mod library_locks;
pub mod listing;
pub mod lock_scan;
pub mod observe;
mod pollers;
pub mod queue_lengths;
mod waiters;

pub use queue_lengths::QueueLengths;
pub use waiters::WaiterCommands;
