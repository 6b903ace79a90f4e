//! `LOCK.ACQUIRE … ASYNC` and `LOCK.POLL`. A `call` takes the same way through its wait queue as a blocking one, but is suspended whenever it
//! only waits. Its `connection` resumes it, and keeps its `outcome` until the client polls. Both count against the `limits`.
//!
//! A call on a free lock also returns 0 if the upstream is down, and may do so if it is slow. An unpolled grant is not undone if its owner
//! has meanwhile extended, resumed or acquired it on another connection.

mod call;
mod connection;
mod limits;
mod outcome;
mod ready_list;

pub use connection::AsyncCalls;
pub use limits::AsyncMemory;
