//! What the jobs on the watch link have in common.

use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_upstream::link::watch::WatchLink;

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
    /// `INFO replication`, and when it was sent.
    Replication(MonotonicTime),
    Counter,
    /// `TIME`, and the replication ID that the server reported before.
    Time(Option<Vec<u8>>),
    Published,
    Event,
    /// A call of a nonexistent script, which tests for permission to run scripts.
    ScriptProbe,
    Ping(MonotonicTime),
    Info,
    SlowLog,
}

pub fn is_transient_error(refusal: &[u8]) -> bool {
    ["LOADING", "MASTERDOWN", "BUSY", "CLUSTERDOWN", "TRYAGAIN"].iter().any(|code| refusal.starts_with(code.as_bytes()))
}

/// When a command that got `refusal` is sent again.
pub fn retry_time(refusal: &[u8], now: MonotonicTime) -> MonotonicTime {
    now.plus_ms(if is_transient_error(refusal) { TRANSIENT_RETRY_MS } else { DENIED_RETRY_MS })
}
