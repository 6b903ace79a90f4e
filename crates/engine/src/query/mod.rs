//! Commands that inspect locks and their queues, on all nodes.

pub mod listing;
pub mod queue_lengths;
mod waiters;

pub use queue_lengths::Queues;
pub use waiters::QueueQueries;
