//! Removes what dead nodes have left in the queues on the upstream. One elected node does that.
//!
//! A node that has just started or reconnected does not know which nodes are alive, so `LOCK.CLEANUP` first waits for `nodes.timeout`. If
//! the node cannot receive messages, the reply is `-UNAVAILABLE` after at most twice that.

mod leadership;
mod registrations;

pub use leadership::Leadership;
pub use registrations::DeadNodeCleanup;
