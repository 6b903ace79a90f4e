//! What a Lockgate process is before it has any feature: its settings, its clock, its store and its peers.
//!
//! It owns the [`Node`] context, which every component holds, the membership protocol, and the [requests](peers::RpcRequest) that nodes send
//! each other. It also has the two types in which every lock call ends, [`reply::LockReply`] and [`error::LockError`].
//!
//! It promises that a message from a peer is authentic and no replay, and that a request to a peer ends in time. It does not promise that a
//! message arrives, so nothing above it may depend on one for safety.

pub mod client_addresses;
pub mod clock;
pub mod compatibility;
mod context;
pub mod error;
pub mod hold_id;
pub mod peers;
pub mod reply;
pub mod sessions;
pub mod settings;
pub mod tasks;
pub mod token_digest;

pub use context::Node;
