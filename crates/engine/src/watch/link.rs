//! What the jobs on the watch link have in common.

use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_upstream::watch::WatchLink;

/// The delay before retrying a denied CLIENT TRACKING or SUBSCRIBE, in ms. The ACL may have changed by then.
const DENIED_RETRY_MS: u64 = 60_000;
/// The retry delay after a transient error, in ms.
const TRANSIENT_RETRY_MS: u64 = 500;

pub type Link = WatchLink<ReplyKind>;

/// The request that a reply on the watch link belongs to.
pub enum ReplyKind {
    Ignored,
    Tracking,
    Subscription,
    Database(Db),
    Value(LockKey),
    Lease,
    Registration,
    Replication {
        sent_at: MonotonicTime,
    },
    Counter,
    Time {
        replication_history: Option<Vec<u8>>,
    },
    Published,
    Event,
    /// A call of a nonexistent script, which tests for permission to run scripts.
    ScriptProbe,
    Ping {
        sent_at: MonotonicTime,
    },
    Info,
    SlowLog,
}

/// Narrower than the store's list: errors that refuse only writes can last for hours, and must be reported.
pub fn is_transient_error(refusal: &[u8]) -> bool {
    const TRANSIENT_CODES: [&[u8]; 5] = [b"LOADING", b"MASTERDOWN", b"BUSY", b"CLUSTERDOWN", b"TRYAGAIN"];
    TRANSIENT_CODES.iter().any(|code| refusal.starts_with(code))
}

/// When a command that got `refusal` is sent again.
pub fn retry_time(refusal: &[u8], now: MonotonicTime) -> MonotonicTime {
    now.plus_ms(if is_transient_error(refusal) { TRANSIENT_RETRY_MS } else { DENIED_RETRY_MS })
}

/// Publishes a node message.
pub fn publish(link: &mut Link, channel: &[u8], message: &[u8]) {
    link.send(&[b"PUBLISH", channel, message], ReplyKind::Published);
}
