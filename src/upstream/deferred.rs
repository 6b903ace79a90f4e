//! A request that is still being put together, and already has its place on a shared link.

use std::any::Any;

/// The link calls [`Deferred::send`] before it writes, takes another request, or is retired.
pub trait Deferred: Any {
    /// Gives the request to the link now.
    fn send(self: Box<Self>);
}

/// Whether several lock calls may share one script on a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Batching {
    /// The upstream has not been asked.
    Unknown,
    /// The link's user may name any key.
    Allowed,
    /// It may not, or the answer has not come yet.
    Off,
}
