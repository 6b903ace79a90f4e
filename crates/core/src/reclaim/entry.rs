//! What a node knows about one lock key.

use std::ops::Range;

use super::set_locks::{UNLIMITED_END_RETENTION_MS, is_unlimited};
use super::snapshot::is_snapshot;
use super::trip::{MasterTime, RoundTrip};
use crate::domain::{Db, LockKey, MonotonicTime, lock_name_of};
use crate::hash::stable_hash;
use crate::locks::MIN_UNIQUE_SET_NX_BYTES;

/// A library's lock with a longer value is not protected.
pub const LIBRARY_VALUE_BYTES_MAX: usize = 1024;
/// The memory of an entry besides its key and value: its slot, its index, its place in a check queue and their spare capacity.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<Entry>() + 32;

/// Stands for the length of a name that has this many bytes or more.
const LONG_NAME: u8 = u8::MAX;

// With this size, a held lock with a typical key and owner costs about 200 bytes.
const _: () = assert!(size_of::<Entry>() <= 80);

/// Whether a call that carries `value` and deletes a key with that value has released one hold. A short number may be a counter's amount.
pub fn can_identify_hold(value: &[u8]) -> bool {
    let is_number = || value.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'.'));
    value.len() <= LIBRARY_VALUE_BYTES_MAX && (value.len() >= MIN_UNIQUE_SET_NX_BYTES || !is_number())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryKind {
    /// The lease of a `LOCK.*` hold.
    FencedLease,
    /// The lease of a `SET NX`.
    LibraryLease,
    /// The value is that of a `SET NX` that has ended. An equal value may be another hold, or data, so it is never deleted.
    LibraryEnded,
    /// The value is a token that was released by a call that carried it.
    LibraryReleased,
    /// The key was read with a value for which this node has no lease. The value is the [`stable_hash`] of that one, or a whole snapshot.
    OtherValue,
    /// This node has no lease on the key, and the value means nothing.
    NoLease,
}

/// Whether the upstream will report a change of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    /// Nothing is queued. The key is tracked if the entry is a lease.
    Idle,
    /// The key is queued to be read, which arms tracking.
    Queued,
    /// Like `Queued`, however recently the lease was confirmed.
    QueuedAtOnce,
    /// Like `QueuedAtOnce`, and its lease must be read too.
    QueuedWithLease,
}

#[derive(Debug)]
pub(super) struct Entry {
    /// The key's name, followed by the value. A `LONG_NAME` is preceded by its length, as a `u32`.
    bytes: Box<[u8]>,
    name_len: u8,
    pub db: Db,
    short_key_hash: u32,
    /// The fence of a `FencedLease`. Otherwise the highest fence that is known to have ended, or 0.
    pub fence: u64,
    /// The latest time at which the lease ends. Without a lease: until when the key was seen to exist, or 0 if it was free.
    pub until: MonotonicTime,
    /// The latest end of any lease that this key had before the current one.
    pub earlier_until: MonotonicTime,
    /// When the reply arrived on which the entry is based.
    pub replied_at: MonotonicTime,
    /// When the latest reply about the key arrived. A master whose mark is later has every write that the entry knows of.
    pub changed_at: MonotonicTime,
    round_trip_us: u32,
    pub ran_at: Option<MasterTime>,
    pub kind: EntryKind,
    pub tracking: Tracking,
    /// The lease has run out by this node's knowledge, and the key was read once more in case another node has extended it.
    pub is_expiry_checked: bool,
}

impl Entry {
    #[inline]
    pub fn new(key: &LockKey, value: &[u8]) -> Entry {
        Entry {
            bytes: join(&key.name, value),
            name_len: u8::try_from(key.name.len()).unwrap_or(LONG_NAME),
            db: key.db,
            short_key_hash: key.cached_hash() as u32,
            fence: 0,
            until: MonotonicTime(0),
            earlier_until: MonotonicTime(0),
            replied_at: MonotonicTime(0),
            changed_at: MonotonicTime(0),
            round_trip_us: 0,
            ran_at: None,
            kind: EntryKind::NoLease,
            tracking: Tracking::Idle,
            is_expiry_checked: false,
        }
    }

    fn name_range(&self) -> Range<usize> {
        match (self.name_len, self.bytes.first_chunk()) {
            (LONG_NAME, Some(len)) => len.len()..len.len() + u32::from_le_bytes(*len) as usize,
            (len, _) => 0..len.into(),
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.bytes[self.name_range()]
    }

    /// The name of the lock, which differs from [`Self::name`] for a hold key.
    pub fn lock_name(&self) -> &[u8] {
        lock_name_of(self.name())
    }

    pub fn is_for_hold_key(&self) -> bool {
        self.lock_name().len() < self.name().len()
    }

    pub fn has_key(&self, key: &LockKey) -> bool {
        self.short_key_hash == key.cached_hash() as u32 && self.db == key.db && self.name() == &*key.name
    }

    /// The [`index_hash`] of the key.
    pub fn index_hash(&self) -> u64 {
        index_hash(self.short_key_hash.into())
    }

    pub fn key(&self) -> LockKey {
        LockKey::new(self.db, self.name())
    }

    pub fn value(&self) -> &[u8] {
        &self.bytes[self.name_range().end..]
    }

    pub fn set_value(&mut self, value: &[u8]) {
        let start = self.name_range().end;
        match &mut self.bytes[start..] {
            old if old.len() == value.len() => old.copy_from_slice(value),
            _ => self.bytes = join(self.name(), value),
        }
    }

    pub fn is_lease(&self) -> bool {
        matches!(self.kind, EntryKind::FencedLease | EntryKind::LibraryLease)
    }

    /// The latest end of any lease that this key had. Until then, an older copy of the data can bring a hold back.
    pub fn keep_until(&self) -> MonotonicTime {
        let earlier_until = self.retention_end(self.earlier_until);
        if self.is_lease() { earlier_until.max(self.until) } else { earlier_until }
    }

    /// Until when an ended hold is remembered that would have lasted `until` then.
    pub fn retention_end(&self, until: MonotonicTime) -> MonotonicTime {
        if is_unlimited(until) { self.changed_at.plus_ms(UNLIMITED_END_RETENTION_MS) } else { until }
    }

    pub fn has_library_value(&self) -> bool {
        matches!(self.kind, EntryKind::LibraryLease | EntryKind::LibraryEnded | EntryKind::LibraryReleased)
    }

    pub fn has_snapshot(&self) -> bool {
        self.kind != EntryKind::NoLease && is_snapshot(self.value())
    }

    /// The hash of the library value that the key had last. `None` if it was free, or its value was not read.
    pub fn held_value_hash(&self) -> Option<u64> {
        match self.kind {
            EntryKind::LibraryLease => Some(stable_hash(&[self.value()])),
            EntryKind::OtherValue if self.has_snapshot() => Some(stable_hash(&[self.value()])),
            EntryKind::OtherValue => self.value().try_into().ok().map(u64::from_le_bytes),
            _ => None,
        }
    }

    #[inline]
    pub fn mark_changed(&mut self, at: MonotonicTime) {
        self.changed_at = self.changed_at.max(at);
    }

    pub fn size_bytes(&self) -> usize {
        with_overhead(self.bytes.len())
    }

    /// The earliest time at which the upstream was in the state that this entry describes.
    pub fn sent_at(&self) -> MonotonicTime {
        if self.round_trip_us == u32::MAX {
            return MonotonicTime(0);
        }
        MonotonicTime(self.replied_at.0.saturating_sub(self.round_trip_us.into()))
    }

    pub fn round_trip(&self) -> RoundTrip {
        RoundTrip { sent_at: self.sent_at(), replied_at: self.replied_at, ran_at: self.ran_at }
    }

    /// Whether the request `later` certainly ran after the one on which this entry is based.
    #[inline]
    pub fn precedes(&self, later: RoundTrip) -> bool {
        self.round_trip().precedes(later) || self.replied_at.0 == 0
    }

    pub fn set_round_trip(&mut self, RoundTrip { sent_at, replied_at, ran_at }: RoundTrip) {
        (self.replied_at, self.ran_at) = (replied_at, ran_at);
        self.mark_changed(replied_at);
        self.round_trip_us = u32::try_from(replied_at.micros_since(sent_at)).unwrap_or(u32::MAX);
    }

    pub fn set_lease_end(&mut self, until: MonotonicTime) {
        self.is_expiry_checked &= until <= self.until;
        (self.earlier_until, self.until) = (self.earlier_until.max(self.until), until);
    }

    /// Records that a hold which has ended would have lasted `until` then.
    pub fn add_ended_hold(&mut self, until: MonotonicTime) {
        self.earlier_until = self.earlier_until.max(until);
    }

    /// Makes this the lease of a hold with `fence`, or of a library's lock for 0.
    pub fn set_hold(&mut self, fence: u64) {
        self.kind = if fence > 0 { EntryKind::FencedLease } else { EntryKind::LibraryLease };
        self.fence = if fence > 0 { fence } else { self.fence };
    }

    /// Marks the lease as ended, so that it is not restored.
    pub fn end_lease(&mut self) {
        self.earlier_until = self.keep_until();
        self.kind = match self.kind {
            EntryKind::LibraryLease | EntryKind::LibraryEnded => EntryKind::LibraryEnded,
            EntryKind::LibraryReleased => EntryKind::LibraryReleased,
            _ => EntryKind::NoLease,
        };
        // The key was not free at the time of the lease.
        (self.until, self.ran_at) = (MonotonicTime(0), None);
    }
}

/// The hash under which a ledger indexes a key. An entry keeps only the lower half of the key's hash, and the index uses both ends.
pub(super) fn index_hash(key_hash: u64) -> u64 {
    (key_hash << 32) | (key_hash & u64::from(u32::MAX))
}

/// The [`Entry::size_bytes`] of an entry with this name and value.
pub(super) fn entry_bytes(name: &[u8], value: &[u8]) -> usize {
    with_overhead(joined_len(name, value))
}

fn with_overhead(joined_len: usize) -> usize {
    ENTRY_OVERHEAD_BYTES + joined_len.next_multiple_of(16)
}

fn is_long(name: &[u8]) -> bool {
    name.len() >= LONG_NAME.into()
}

fn joined_len(name: &[u8], value: &[u8]) -> usize {
    usize::from(is_long(name)) * size_of::<u32>() + name.len() + value.len()
}

#[inline(always)]
fn join(name: &[u8], value: &[u8]) -> Box<[u8]> {
    let mut bytes = Vec::with_capacity(joined_len(name, value));
    if is_long(name) {
        bytes.extend_from_slice(&(name.len() as u32).to_le_bytes());
    }
    bytes.extend_from_slice(name);
    bytes.extend_from_slice(value);
    bytes.into_boxed_slice()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_of_any_length_is_kept_apart_from_its_value() {
        for len in [0, 1, 254, 255, 256, 70_000] {
            let key = LockKey::new(3, &vec![b'k'; len]);
            let mut entry = Entry::new(&key, b"");
            for value in [&b"one"[..], b"two", b"a longer value", b""] {
                entry.set_value(value);
                assert_eq!((entry.key(), entry.value()), (key.clone(), value));
                assert_eq!(entry.size_bytes(), entry_bytes(&key.name, value));
            }
            assert!(entry.has_key(&key));
            assert_eq!(entry.index_hash(), index_hash(key.cached_hash()));
        }
    }
}
