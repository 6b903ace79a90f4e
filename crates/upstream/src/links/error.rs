//! Why no link is available.

use std::rc::Rc;

use crate::connect::ConnectError;
use crate::link::Link;
use crate::link::reply_slot::CallError;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};

/// The upstream is unavailable. The string gives the reason.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", unavailable::unavailable_with_outcome(.0, CommandOutcome::Reconnecting))]
pub struct UpstreamUnavailable(pub Rc<str>);

/// A usable shared link, which may still be connecting.
pub type LinkOrUnavailable = Result<Rc<Link>, UpstreamUnavailable>;

impl From<UpstreamUnavailable> for CallError {
    fn from(UpstreamUnavailable(why): UpstreamUnavailable) -> CallError {
        CallError::Unavailable(why.to_string())
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum DedicatedLinkError {
    /// All dedicated links that the `links.own_max` setting allows are in use.
    #[error("{}", unavailable::unavailable_message(format_args!(
        "all {} dedicated upstream links are in use by subscribed, blocked or otherwise stateful connections; \
         raise links.own_max", .0
    )))]
    Exhausted(usize),
    #[error(transparent)]
    Unavailable(#[from] UpstreamUnavailable),
    /// The upstream rejected the handshake with this error line, which lacks the leading `-`.
    #[error("{}", String::from_utf8_lossy(.0))]
    Refused(Rc<[u8]>),
}

impl From<ConnectError> for DedicatedLinkError {
    fn from(error: ConnectError) -> DedicatedLinkError {
        match error {
            ConnectError::Unreachable(why) => UpstreamUnavailable(why).into(),
            ConnectError::Refused(line) => DedicatedLinkError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into()),
        }
    }
}

#[derive(Clone, Debug)]
pub enum NoLinkError {
    /// The upstream stayed unavailable for as long as a request may wait (`links.hold`).
    Unavailable(UpstreamUnavailable),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
    /// Another server has become the master.
    FormerMaster,
}
