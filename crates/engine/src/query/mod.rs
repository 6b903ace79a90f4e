//! Commands that inspect locks and their queues, on all nodes.

pub mod listing;
pub mod queue_lengths;
mod waiter_list;
pub mod waiters;
