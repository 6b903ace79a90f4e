//! The locks that unmodified lock libraries take with ordinary commands: `SET NX`, scripts and `DEL`.
//!
//! It owns the answer to three questions about such a command: whether its key is a lock ([`detection`]), whose turn it is ([`fair`]), and
//! what it has done to the lock ([`forwarded`]). [`set_nx`] takes a `SET NX` through the wait queues. The decisions are in [`logic`].
//!
//! It promises that a library gets only replies that Redis could have given, that a client's script runs at most once, and that a write to a
//! lock is recorded for recovery and confirmed before its client hears of it.

mod admission;
mod assembly;
pub mod detection;
pub mod fair;
pub mod forwarded;
pub mod logic;
pub mod quorum_writes;
pub mod set_nx;

pub use assembly::Libraries;
