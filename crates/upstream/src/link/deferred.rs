//! A request that can still be extended, although its place in the send order of a shared link is already fixed.

use std::any::Any;
use std::time::Duration;

/// A delayed request waits for about this long at most, unless the server is the bottleneck.
const DELAY_MAX: Duration = Duration::from_micros(500);

/// Whether a link has enough unanswered requests to keep its server busy. A request that waits meanwhile can take in more calls, and costs
/// the server less for each.
pub(super) fn is_server_kept_busy(unanswered: usize, round_trip_min: Option<Duration>) -> bool {
    round_trip_min.is_some_and(|round_trip| unanswered as u128 > round_trip.as_micros() / DELAY_MAX.as_micros())
}

/// A request that is sent as late as possible: just before its link writes to the socket, accepts another request, or is retired.
pub trait DeferredRequest: Any {
    /// Sends the request on the link immediately.
    fn send(self: Box<Self>);

    /// Whether the request may also wait for the link's earlier replies. It must then not depend on them, because it goes to another link
    /// if this one is lost.
    fn may_be_delayed(&self) -> bool;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_round_trip_allows_more_unanswered_requests() {
        let first_delayed = |us| (0..100).find(|count| is_server_kept_busy(*count, Some(Duration::from_micros(us))));
        assert_eq!([50, 499, 500, 2000].map(first_delayed), [1, 1, 2, 5].map(Some));
        assert!(!is_server_kept_busy(100, None));
    }
}
