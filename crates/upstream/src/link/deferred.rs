//! A request that can still be extended, although its place in the send order of a shared link is already fixed.

use std::any::Any;

/// A request that is sent as late as possible: just before its link writes to the socket, accepts another request, or is retired.
pub trait DeferredRequest: Any {
    /// Sends the request on the link immediately.
    fn send(self: Box<Self>);
}

/// Whether several lock commands on a link may be combined into one script call. That depends on the key permissions of the link's user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LockCallBatching {
    /// The user's key permissions have not been checked yet.
    #[default]
    Unknown,
    /// The link's user may access any key.
    Allowed,
    /// The link's user may access only some keys, or the permission check has not finished.
    Off,
}
