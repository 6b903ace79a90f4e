//! `LOCK.*` locks: calls, wait queues, holds, renewals, deadlocks and freezes.
//!
//! It owns who waits for a key on this node and in which order ([`wait_queues`], whose decisions are in [`logic`]), and which holds this node
//! has granted ([`holds`]). The locks of libraries use the same queues and the same table of holds.
//!
//! It promises that a call is answered exactly once, and that a grant is confirmed before its client hears of it or is undone. Dropping a
//! call's future is always safe, and means that the client has left. Everything that happens to a wait or a hold is emitted as one of the
//! [`events`]; this crate does not know who listens.

mod assembly;
pub mod call;
mod cleanup;
pub mod confirmation;
pub mod context;
pub mod deadlock;
pub mod events;
pub mod freeze;
pub mod holds;
pub mod logic;
pub mod promotions;
pub mod queue_driver;
pub mod renewal;
pub mod value;
pub mod versions;
pub mod wait_queues;

pub use assembly::{Locks, Tables};
