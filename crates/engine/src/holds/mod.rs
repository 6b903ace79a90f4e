//! The registry of locks that this node has granted. Statistics, deadlock detection, user limits and expiry events all read it.
//!
//! A grant is recorded once, by [`LockService::record_grant`] or [`LockService::record_set_nx`]. By default that takes one mutex,
//! reuses the key's hash and allocates only when the table grows. The indexes are filled only while a feature needs them.
//!
//! The registry is a hint. Locks also end by expiry, by `DEL` or through another node, so read the key before acting on an entry.

mod expiry;
mod index;
mod table;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::deadlock::held_by;
use super::{LockService, RequestContext};
use expiry::Leases;
pub(super) use index::HolderIndex;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId, SetNxExpiry};
use lockgate_core::locks::wait::HeldBy;
use lockgate_core::testing::injected_bug;
pub(super) use table::HoldId;
use table::{HoldTable, RecordedHold};

/// The locks granted through this node.
#[derive(Debug, Default)]
pub(super) struct Holds {
    /// Every hold, by key.
    pub by_key: HoldTable,
    /// Filled while the deadlock victim policy is `fewest_locks`.
    pub by_owner: HolderIndex<OwnerId>,
    /// Filled for users that have `max_locks`, which also bounds it.
    pub by_user: HolderIndex<Arc<[u8]>>,
    /// Filled while events have a subscriber or an audit log.
    pub by_expiry: Leases,
    /// Holds that began on this node, plus holds that began elsewhere and ended here.
    pub begun: AtomicU64,
    /// How many of those were released or transferred.
    pub released: AtomicU64,
}

/// What the caller knows about a hold that is ending.
#[derive(Debug, Clone, Copy)]
pub(super) enum HoldEnd {
    /// The hold may have ended earlier.
    Unconfirmed,
    /// The upstream confirms that it was held until now.
    Confirmed {
        /// When it began, Unix time in ms, if the value says.
        since_ms: Option<u64>,
    },
}

impl Holds {
    /// The hold is known to be over, so it stops counting for any user, and for `owner`.
    pub fn unindex(&self, key: &LockKey, owner: Option<&OwnerId>) {
        self.by_user.remove_key(key);
        if let Some(owner) = owner {
            self.by_owner.remove_if(owner, key, |_| true);
        }
    }
}

impl LockService {
    /// Records a `LOCK.*` grant, new or repeated. Call it before dropping the guard from `reserve_locks`.
    pub(super) fn record_grant<C>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        (owner, fence): (&OwnerId, Fence),
        lease_ms: u64,
        now: MonotonicTime,
    ) {
        // Only a waiting SET NX can block the owner's release on this connection.
        let connection = self.settings.lock_keys.have_waits().then_some(ctx.session);
        self.record_hold(key, HoldId::fenced(fence), connection, Some(lease_ms), now);
        self.index_hold(&ctx.user, key, (owner, fence), Some(lease_ms), now);
    }

    /// Records the hold that a transfer begins. It counts against the limit of `user`, who made the transfer.
    pub(super) fn record_transfer(&self, user: &Arc<[u8]>, key: &LockKey, to: (&OwnerId, Fence), left_ms: Option<u64>) {
        let now = self.now();
        self.record_hold(key, HoldId::fenced(to.1), None, left_ms, now);
        self.index_hold(user, key, to, left_ms, now);
    }

    /// Records a successful `SET NX`. Call it before dropping the guard from `reserve_locks`.
    pub(super) fn record_set_nx<C>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        value: &[u8],
        lease: SetNxExpiry,
        now: MonotonicTime,
    ) {
        let lease_ms = match lease {
            SetNxExpiry::AfterMs(ms) => Some(ms),
            SetNxExpiry::AtUnixMs(at_ms) => Some(at_ms.saturating_sub(self.unix_us_at(now) / 1000)),
            SetNxExpiry::Never => None,
        };
        self.record_hold(key, HoldId::plain(value), Some(ctx.session), lease_ms, now);
        if self.settings.users.limits(&ctx.user).locks_max.is_some()
            && let Some(by) = held_by(value)
        {
            self.holds.by_user.insert(&ctx.user, key, by, None, now);
        }
    }

    fn record_hold(
        &self,
        key: &LockKey,
        id: HoldId,
        connection: Option<u64>,
        lease_ms: Option<u64>,
        now: MonotonicTime,
    ) {
        let connection = connection.filter(|_| !self.deadlocks.is_off());
        if self.holds.by_key.record_grant(key, id, connection, lease_ms, now) {
            self.holds.begun.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(connection) = connection {
            self.deadlocks.record_hold_connection(key, id, connection);
        }
    }

    fn index_hold(
        &self,
        user: &Arc<[u8]>,
        key: &LockKey,
        (owner, fence): (&OwnerId, Fence),
        lease_ms: Option<u64>,
        now: MonotonicTime,
    ) {
        let by = || HeldBy::Owner { owner: owner.clone(), fence, since_ms: self.unix_us_at(now) / 1000 };
        if let Some(lease_ms) = lease_ms.filter(|_| self.deadlocks.counts_locks()) {
            self.holds.by_owner.insert(owner, key, by(), Some(now.plus_ms(lease_ms)), now);
        }
        if self.settings.users.limits(user).locks_max.is_some() {
            self.holds.by_user.insert(user, key, by(), None, now);
        }
    }

    /// Records a release and returns how long the lock was held in µs, if known. A hold that began elsewhere is counted as begun
    /// now, so that releases never outnumber holds.
    pub(super) fn record_hold_end(&self, key: &LockKey, ended: HoldEnd) -> Option<u64> {
        let (now, holds) = (self.now(), &self.holds);
        let us = match (holds.by_key.record_end(key, now), ended) {
            (RecordedHold::Held { us }, _) => Some(us),
            (_, HoldEnd::Unconfirmed) => return None,
            (recorded, HoldEnd::Confirmed { since_ms }) => {
                if recorded == RecordedHold::Unknown && !injected_bug("uncounted-foreign-hold") {
                    holds.begun.fetch_add(1, Ordering::Relaxed);
                }
                let at_ms = self.unix_us_at(now) / 1000;
                since_ms.map(|since_ms| at_ms.saturating_sub(since_ms).saturating_mul(1000))
            }
        };
        holds.released.fetch_add(1, Ordering::Relaxed);
        us
    }
}
