//! Stores a node's latest record of one key, in as few bytes as possible.

use std::ops::Range;

use super::record::{CounterId, remembered_until};
use super::unprotected::Unprotected;
use crate::domain::{Db, LockKey, MonotonicTime, lock_name_of};
use crate::mode::LockMode;
use crate::value::{LockValue, mode_of};

/// The memory of an entry besides its key and value: its slot, its index, its place in a check queue and their spare capacity.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<Entry>() + 32;
/// Stands for the length of a name that has this many bytes or more.
const LONG_NAME: u8 = u8::MAX;

// With this size, a held lock with a typical key and owner costs about 200 bytes.
const _: () = assert!(size_of::<Entry>() <= 88);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Absent,
    /// The key exists, and may be data or another node's lock.
    Unclaimed,
    /// A write has taken the key, and it has existed ever since.
    Lock,
}

/// Whether the peers have the entry's lease too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Copying {
    No,
    /// This node has granted a long lease, and sends it to them.
    Original,
    /// Like `Original`, for a lease that it has taken over.
    Inherited,
    /// A peer has sent it. That peer indexes it, and reports its conflicts.
    Copy,
    /// It was one of these, and the lease has ended or become short. A peer that has missed that still has the long one.
    Former,
}

/// Whether the upstream will report a change of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    /// Nothing is queued. The key is tracked if the entry is a lock.
    Idle,
    /// The key is queued to be read, which arms tracking.
    Queued,
    /// Like `Queued`, however recently the lease was confirmed.
    QueuedAtOnce,
    /// Like `QueuedAtOnce`, and its lease must be read too.
    QueuedWithLease,
}

/// A ledger lends its entries only for reading, because its totals and queues depend on them.
#[derive(Debug)]
pub struct Entry {
    /// The key's name, followed by the value. A `LONG_NAME` is preceded by its length, as a `u32`.
    bytes: Box<[u8]>,
    name_len: u8,
    pub db: Db,
    slot: u16,
    short_key_hash: u32,
    pub number: u64,
    pub(super) position: u8,
    pub role: Role,
    /// Set if the key exists, and the entry lacks its content.
    pub omitted: Option<Unprotected>,
    /// The latest time at which the key expires.
    pub until: MonotonicTime,
    /// The key was last known to be absent at this number, so every state with a lower number has ended.
    pub absent_at: u64,
    /// The number of the latest call through this node that has set a new lease of an existing hold, or 0. A read does not change it.
    pub extended_at: u64,
    /// The highest fence that was released, or 0.
    pub released_fence: u64,
    pub has_released_token: bool,
    /// This node saw an extension of the hold, but not its grant. A master with older data can therefore have a longer lease than this
    /// entry has ever had.
    pub(super) has_missed_grant: bool,
    /// The entry is needed until this second, because a master with older data could still have an unexpired state of the key.
    keep_until_s: u32,
    /// Wraps around.
    recorded_at_ms: u32,
    pub(super) tracking: Tracking,
    /// The lease has run out by this node's knowledge, and the key was read once more in case another node has extended it.
    pub(super) is_expiry_checked: bool,
    /// A recovery has shown that another node has a later record.
    pub is_superseded: bool,
    /// When the present hold was first recorded, in the ticks of `indexing`.
    pub(super) held_since: u16,
    /// The present hold has been given to the lease index.
    pub(super) is_indexed: bool,
    /// The entry is in the ledger's queue of leases that are not indexed yet.
    pub(super) awaits_indexing: bool,
    pub(super) copying: Copying,
}

impl Entry {
    #[inline]
    pub(super) fn new(key: &LockKey, slot: u16, value: &[u8]) -> Entry {
        Entry {
            bytes: join(&key.name, value),
            name_len: u8::try_from(key.name.len()).unwrap_or(LONG_NAME),
            db: key.db,
            slot,
            short_key_hash: key.cached_hash() as u32,
            number: 0,
            position: 0,
            role: Role::Absent,
            omitted: None,
            until: MonotonicTime(0),
            absent_at: 0,
            extended_at: 0,
            released_fence: 0,
            has_released_token: false,
            has_missed_grant: false,
            keep_until_s: 0,
            recorded_at_ms: 0,
            tracking: Tracking::Idle,
            is_expiry_checked: false,
            is_superseded: false,
            held_since: 0,
            is_indexed: false,
            awaits_indexing: false,
            copying: Copying::No,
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

    pub(super) fn has_key(&self, key: &LockKey) -> bool {
        self.short_key_hash == key.cached_hash() as u32 && self.db == key.db && self.name() == &*key.name
    }

    /// The [`index_hash`] of the key.
    pub(super) fn index_hash(&self) -> u64 {
        index_hash(self.short_key_hash.into())
    }

    pub fn key(&self) -> LockKey {
        LockKey::new(self.db, self.name())
    }

    pub fn value(&self) -> &[u8] {
        &self.bytes[self.name_range().end..]
    }

    pub(super) fn set_value(&mut self, value: &[u8]) {
        let start = self.name_range().end;
        match &mut self.bytes[start..] {
            old if old.len() == value.len() => old.copy_from_slice(value),
            _ => self.bytes = join(self.name(), value),
        }
    }

    pub fn counter(&self) -> CounterId {
        CounterId { db: self.db, slot: self.slot }
    }

    /// Whether this is a lock that can be restored.
    #[inline]
    pub fn is_lease(&self) -> bool {
        self.role == Role::Lock && self.omitted.is_none()
    }

    /// Whether the peers have this state too, or will get it.
    pub(super) fn is_copied(&self) -> bool {
        !matches!(self.copying, Copying::No | Copying::Former)
    }

    pub fn is_copy(&self) -> bool {
        self.copying == Copying::Copy
    }

    /// The fence of a `LOCK.*` hold, and otherwise 0.
    pub fn fence(&self) -> u64 {
        LockValue::parse(self.value()).map_or(0, |hold| hold.fence.0)
    }

    /// Whether the latest value that this node has seen is that of a shared hold, and not of a counted one.
    pub fn is_shared(&self) -> bool {
        mode_of(self.value()) == LockMode::SHARED
    }

    pub(super) fn size_bytes(&self) -> usize {
        with_overhead(self.bytes.len())
    }

    pub(super) fn keep_until(&self) -> MonotonicTime {
        MonotonicTime(u64::from(self.keep_until_s) * 1_000_000)
    }

    /// Keeps the entry until a state that expires at `until` has expired on every replica too.
    #[inline]
    pub(super) fn keep_for(&mut self, until: MonotonicTime, now: MonotonicTime) {
        let until = remembered_until(until, now);
        self.keep_until_s = self.keep_until_s.max(u32::try_from(until.0.div_ceil(1_000_000)).unwrap_or(u32::MAX));
    }

    #[inline]
    pub(super) fn set_recorded_at(&mut self, now: MonotonicTime) {
        self.recorded_at_ms = (now.0 / 1000) as u32;
    }

    pub(super) fn age_ms(&self, now: MonotonicTime) -> u64 {
        // Another worker may have read the clock later.
        u64::try_from(((now.0 / 1000) as u32).wrapping_sub(self.recorded_at_ms).cast_signed()).unwrap_or(0)
    }

    /// Marks the key as absent. The entry keeps its number, because this node knows of no later number for the end.
    #[inline]
    pub(super) fn end(&mut self, now: MonotonicTime) {
        self.keep_for(self.until, now);
        self.absent_at = self.absent_at.max(self.number);
        (self.role, self.omitted, self.until) = (Role::Absent, None, MonotonicTime(0));
        self.copying = if self.copying == Copying::No { Copying::No } else { Copying::Former };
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
            let mut entry = Entry::new(&key, 0, b"");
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
