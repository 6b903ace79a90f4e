//! Compares a ledger's [`Snapshot`] with the hash or sorted set that a master has. A holder is removed only if its release is known. Any
//! other stays beside the restored ones, because it may hold the lock together with them.

use super::entry::Entry;

use super::roster::RoundState;
use super::snapshot::Snapshot;
use crate::domain::{LockKey, MonotonicTime};
use crate::fair::redisson_read_timeout_keys;

/// A hash or sorted set that a step did not expect.
pub(super) struct FoundSnapshot<'a> {
    pub value: &'a [u8],
    pub content: Snapshot<'a>,
    pub expires_at: MonotonicTime,
}

pub(super) enum SnapshotAction {
    /// Replaces the key with this snapshot until then, or deletes it.
    Write(Option<(Vec<u8>, MonotonicTime)>),
    Keep,
    /// The key lacks a holder of the lease, and may have been granted to others since.
    Conflict,
}

/// `lease` is this node's, if it is live. `is_released` says whether a token that the master has is one that was released.
pub(super) fn plan_snapshot(
    lease: Option<(Snapshot<'_>, MonotonicTime)>,
    found: &FoundSnapshot<'_>,
    round: &RoundState,
    is_released: impl Fn(&[u8]) -> bool,
) -> SnapshotAction {
    let write = SnapshotAction::Write;
    let mut kept = found.content.clone();
    // A library can use a token again, so a missed node may have granted it since its release.
    if !round.is_late && !round.has_missed_node {
        kept.remove_holders(is_released);
    }
    let Some((mut own, until)) = lease else {
        return match kept.holders().next() {
            _ if kept == found.content => SnapshotAction::Keep,
            Some(_) => write(Some((kept.encode(), found.expires_at))),
            None => write(None),
        };
    };
    if own.is_hash() != kept.is_hash() || (round.is_late && own.holders().any(|holder| kept.get(holder).is_none())) {
        return SnapshotAction::Conflict;
    }
    let has_other_holders = kept.holders().any(|holder| own.get(holder).is_none());
    own.add_missing(&kept);
    if round.is_late || own == found.content {
        return write(Some((found.value.to_vec(), until)));
    }
    write(Some((own.encode(), if has_other_holders { until.max(found.expires_at) } else { until })))
}

/// The keys that a library keeps beside the lock of `entry`, with the value `1`. Without them it would free that lock too early.
pub(super) fn companion_keys(entry: &Entry) -> Vec<LockKey> {
    let names = Snapshot::parse(entry.value()).map(|lock| redisson_read_timeout_keys(entry.name(), &lock));
    names.into_iter().flatten().map(|name| LockKey::new(entry.db, &name)).collect()
}
