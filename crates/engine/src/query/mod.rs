//! Commands that inspect locks and their queues, on all nodes.

mod listing;
mod queue_lengths;
mod waiters;

pub use listing::LockListing;
pub use queue_lengths::{QueueLengths, Queues};
pub use waiters::QueueQueries;
