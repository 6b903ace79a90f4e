//! Counts the locks that a node knows and cannot restore.

use std::ops::{Index, IndexMut};

use crate::domain::{FastMap, MonotonicTime};

/// Beyond this number, dropped locks are counted until the last of their leases has ended.
const DROPPED_KEYS_MAX: usize = 4096;

/// Why a lock is not restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unprotected {
    /// The ledger is full.
    Memory,
    Size,
    /// It is no string, hash or sorted set.
    Type,
    /// Its rule leaves it out, as the default does with a lock that has no expiry.
    Rule,
    /// The upstream has refused to read it.
    Unreadable,
}

impl Unprotected {
    pub const ALL: [Unprotected; 5] =
        [Unprotected::Memory, Unprotected::Size, Unprotected::Type, Unprotected::Rule, Unprotected::Unreadable];
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnprotectedCounts([u64; Unprotected::ALL.len()]);

impl UnprotectedCounts {
    #[must_use]
    pub fn plus(self, other: UnprotectedCounts) -> UnprotectedCounts {
        UnprotectedCounts(Unprotected::ALL.map(|reason| self[reason] + other[reason]))
    }
}

impl Index<Unprotected> for UnprotectedCounts {
    type Output = u64;

    fn index(&self, reason: Unprotected) -> &u64 {
        &self.0[reason as usize]
    }
}

impl IndexMut<Unprotected> for UnprotectedCounts {
    fn index_mut(&mut self, reason: Unprotected) -> &mut u64 {
        &mut self.0[reason as usize]
    }
}

/// The unprotected locks whose entries a ledger has dropped for lack of memory.
#[derive(Debug, Default)]
pub(super) struct DroppedLocks {
    by_key_hash: FastMap<u64, (MonotonicTime, Unprotected)>,
    overflow: UnprotectedCounts,
    overflow_until: MonotonicTime,
}

impl DroppedLocks {
    pub fn insert(&mut self, key_hash: u64, until: MonotonicTime, reason: Unprotected) {
        if self.by_key_hash.len() < DROPPED_KEYS_MAX {
            self.by_key_hash.insert(key_hash, (until, reason));
        } else {
            self.overflow[reason] += 1;
            self.overflow_until = self.overflow_until.max(until);
        }
    }

    /// Returns whether the key was among them.
    #[inline]
    pub fn remove(&mut self, key_hash: u64) -> bool {
        !self.by_key_hash.is_empty() && self.by_key_hash.remove(&key_hash).is_some()
    }

    pub fn drop_expired(&mut self, now: MonotonicTime) {
        self.by_key_hash.retain(|_, (until, _)| *until > now);
        if self.overflow_until <= now {
            self.overflow = UnprotectedCounts::default();
        }
    }

    pub fn counts(&self, now: MonotonicTime) -> UnprotectedCounts {
        let mut counts = if self.overflow_until > now { self.overflow } else { UnprotectedCounts::default() };
        self.by_key_hash.values().filter(|(until, _)| *until > now).for_each(|(_, reason)| counts[*reason] += 1);
        counts
    }
}
