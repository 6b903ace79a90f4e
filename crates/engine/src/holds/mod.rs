//! The registry of locks that this node has granted. Statistics, deadlock detection, user limits and expiry events all read it.
//!
//! A grant is recorded once, by `Grants`. By default that takes one mutex, reuses the key's hash and allocates only when the table grows.
//! The indexes are filled only while a feature needs them.
//!
//! The registry is a hint. Locks also end by expiry, by `DEL` or through another node, so read the key before acting on an entry.

mod expiry;
mod index;
mod leases;
mod record;
pub mod releases;
mod table;

pub use expiry::ExpiryWatcher;
pub use index::HolderIndex;
pub use leases::TrackedLease;
pub use record::NewHold;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::value::LockValue;

use crate::clock::Clock;
use crate::history::HistoryLog;
use crate::settings::LockSettings;
use leases::ExpirySchedule;
use table::{EndedHoldStatus, HoldTable};

pub struct HoldRegistry {
    pub by_key: HoldTable,
    /// Holds by owner. Filled only while the deadlock victim policy is `fewest_locks`.
    pub by_owner: HolderIndex<OwnerId>,
    /// Holds by user. Filled only for users that have a `max_locks` limit, which bounds the index's size.
    pub by_user: HolderIndex<Arc<[u8]>>,
    /// Leases to check for expiry. Filled only while events have a subscriber or an audit log.
    pub by_expiry: ExpirySchedule,
    pub history: Arc<HistoryLog>,
    /// Holds that began on this node, plus holds that began elsewhere and ended here.
    holds_started: AtomicU64,
    /// The number of holds that were released or transferred through this node.
    holds_released: AtomicU64,
    clock: Clock,
    settings: Arc<LockSettings>,
}

/// What the caller knows about a hold that is ending.
#[derive(Debug, Clone, Copy)]
pub enum HoldEndEvidence {
    /// The hold may have ended earlier.
    Unconfirmed,
    /// The upstream confirms that the lock was held until now. `since_ms` is the Unix time of the grant, if the lock value contains it.
    Confirmed { since_ms: Option<u64> },
}

impl HoldRegistry {
    pub fn new(clock: Clock, settings: Arc<LockSettings>) -> Self {
        let history = Arc::new(HistoryLog::new(settings.history_bytes_max));
        let by_key = HoldTable::new(history.clone(), !settings.reclaims());
        let (by_owner, by_user, by_expiry, holds_started, holds_released) = Default::default();
        HoldRegistry { by_key, by_owner, by_user, by_expiry, history, holds_started, holds_released, clock, settings }
    }

    pub fn started_hold_count(&self) -> u64 {
        self.holds_started.load(Ordering::Relaxed)
    }

    pub fn released_hold_count(&self) -> u64 {
        self.holds_released.load(Ordering::Relaxed)
    }

    /// Records a new grant or a reacquisition by the holder.
    pub fn record_grant(&self, key: &LockKey, hold: NewHold<'_>, now: MonotonicTime) {
        if self.by_key.record_grant(key, hold, now) {
            self.holds_started.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records a release and returns how long the lock was held in µs, if known. A hold that another node granted is also counted as
    /// started, so that releases never outnumber holds.
    pub fn record_hold_end(&self, key: &LockKey, ended: HoldEndEvidence, now: MonotonicTime) -> Option<u64> {
        let us = match (self.by_key.record_end(key, now), ended) {
            (EndedHoldStatus::Held(us), _) => Some(us),
            (_, HoldEndEvidence::Unconfirmed) => return None,
            (recorded, HoldEndEvidence::Confirmed { since_ms }) => {
                if recorded == EndedHoldStatus::Unknown {
                    self.holds_started.fetch_add(1, Ordering::Relaxed);
                }
                let at_ms = self.clock.unix_ms_at(now);
                since_ms.map(|since_ms| at_ms.saturating_sub(since_ms).saturating_mul(1000))
            }
        };
        self.holds_released.fetch_add(1, Ordering::Relaxed);
        us
    }

    /// Counts a release whose hold is already out of the table. `is_foreign` means that it began on another node.
    pub fn count_release(&self, is_foreign: bool) {
        self.holds_started.fetch_add(is_foreign.into(), Ordering::Relaxed);
        self.holds_released.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes an ended hold from the per-user index, and from the index of `owner`.
    pub fn remove_from_indexes(&self, key: &LockKey, owner: Option<&OwnerId>) {
        self.by_user.remove_key(key);
        if let Some(owner) = owner {
            self.by_owner.remove_if(owner, key, |_| true);
        }
    }

    /// The time in ms until the hold with this `value` reaches `max_hold`. `None` if there is no limit or its start is unknown.
    pub fn remaining_hold_ms(&self, key: &LockKey, user: &[u8], value: &[u8]) -> Option<u64> {
        let max_hold_ms = self.settings.hold_max_ms(&key.lock(), user)?;
        let now = self.clock.now();
        // A `SET NX` value has no timestamp, so only the granting node knows when the hold began.
        let since_ms = match LockValue::parse(value) {
            Some(fields) => fields.acquired_at_ms,
            None => self.clock.unix_ms_at(self.by_key.granted_at(key, now)?),
        };
        Some(since_ms.saturating_add(max_hold_ms).saturating_sub(self.clock.unix_ms_at(now)).min(max_hold_ms))
    }
}
