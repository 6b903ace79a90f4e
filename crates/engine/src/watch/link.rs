//! The reply tags and retry delays that all users of the watch link share.

use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_core::recovery::DueCheck;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::link::watch::WatchLink;

/// The delay before retrying a denied CLIENT TRACKING or SUBSCRIBE, in ms. The ACL may have changed by then.
const ACL_DENIED_RETRY_MS: u64 = 60_000;
const TRANSIENT_ERROR_RETRY_MS: u64 = 500;

pub type NodeWatchLink = WatchLink<WatchReply>;

/// The request that a reply on the watch link belongs to.
pub enum WatchReply {
    Ignored,
    Tracking,
    Subscription,
    Database(Db),
    Value(LockKey),
    Lease,
    Registration,
    /// The values of keys on which this node has leases.
    LeaseCheck(Vec<DueCheck>),
    /// The upstream's `tracking-table-max-keys`.
    TrackingLimit,
    /// The upstream's `min-replicas-to-write`.
    MinReplicas,
    /// The reply to `INFO stats`.
    TrackedKeyCount,
    /// The reply to `INFO replication`, with the time at which the request was sent.
    Replication(MonotonicTime),
    /// The reply to the `INFO replication` that precedes everything else on a new link.
    Master,
    Counter,
    /// The stored freezes.
    Freezes,
    /// The reply to `TIME`, with the time of its request.
    Time(MonotonicTime),
    /// The reply to a `TIME` that was sent at this time because the reading before was slow.
    RepeatedTime(MonotonicTime),
    Capability(Capability),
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

/// When to retry a command that the upstream answered with the error `refusal`.
pub fn retry_time_after_error(refusal: &[u8], now: MonotonicTime) -> MonotonicTime {
    // A master can stay full for long. Its refusal therefore counts as a missing capability, for which there is a fallback.
    let may_end_soon = is_transient_error(refusal) || refusal.starts_with(b"OOM ");
    now.plus_ms(if may_end_soon { TRANSIENT_ERROR_RETRY_MS } else { ACL_DENIED_RETRY_MS })
}
