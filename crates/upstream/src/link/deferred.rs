//! A request that is still being built, but already has its position on a shared link.

use std::any::Any;

/// The link calls [`Deferred::send`] before it writes, takes another request, or is retired.
pub trait Deferred: Any {
    /// Sends the request on the link immediately.
    fn send(self: Box<Self>);
}

/// Whether several lock calls may share one script on a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Batching {
    /// The user's key permissions have not been checked yet.
    #[default]
    Unknown,
    /// The link's user may access any key.
    Allowed,
    /// The user has key restrictions, or the check is still in flight.
    Off,
}
