//! What a node knows about one lock key.

use crate::domain::{Db, LockKey, MonotonicTime};

/// A library's lock with a longer value is not protected.
pub const LIBRARY_VALUE_BYTES_MAX: usize = 1024;
/// The memory of an entry besides its key and value: its slot, its index and its place in a check queue.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<Entry>() + 24;

/// When a request was sent and answered. The upstream ran it in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoundTrip {
    pub sent_at: MonotonicTime,
    pub replied_at: MonotonicTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryKind {
    /// The lease of a `LOCK.*` hold.
    FencedLease,
    /// The lease of a `SET NX`.
    LibraryLease,
    /// The value is that of a `SET NX` that has ended.
    LibraryEnded,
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
    /// The key's name, followed by the value. One allocation keeps a held lock below 200 bytes.
    bytes: Box<[u8]>,
    name_len: u32,
    pub db: Db,
    pub key_hash: u64,
    /// The fence of a `FencedLease`. Otherwise the highest fence that is known to have ended, or 0.
    pub fence: u64,
    /// The latest time at which the lease ends. Without a lease: until when the key was seen to exist, or 0 if it was free.
    pub until: MonotonicTime,
    /// The latest end of any lease that this key had. Until then, an older copy of the data can bring a hold back.
    pub keep_until: MonotonicTime,
    /// When the reply arrived on which the entry is based.
    pub replied_at: MonotonicTime,
    round_trip_us: u32,
    pub kind: EntryKind,
    pub tracking: Tracking,
    /// The lease has run out by this node's knowledge, and the key was read once more in case another node has extended it.
    pub is_expiry_checked: bool,
}

impl Entry {
    pub fn new(key: &LockKey, value: &[u8]) -> Entry {
        Entry {
            bytes: join(&key.name, value),
            name_len: key.name.len() as u32,
            db: key.db,
            key_hash: key.cached_hash(),
            fence: 0,
            until: MonotonicTime(0),
            keep_until: MonotonicTime(0),
            replied_at: MonotonicTime(0),
            round_trip_us: 0,
            kind: EntryKind::NoLease,
            tracking: Tracking::Idle,
            is_expiry_checked: false,
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.bytes[..self.name_len as usize]
    }

    pub fn key(&self) -> LockKey {
        LockKey::new(self.db, self.name())
    }

    pub fn value(&self) -> &[u8] {
        &self.bytes[self.name_len as usize..]
    }

    pub fn set_value(&mut self, value: &[u8]) {
        match &mut self.bytes[self.name_len as usize..] {
            old if old.len() == value.len() => old.copy_from_slice(value),
            _ => self.bytes = join(self.name(), value),
        }
    }

    pub fn is_lease(&self) -> bool {
        matches!(self.kind, EntryKind::FencedLease | EntryKind::LibraryLease)
    }

    pub fn has_library_value(&self) -> bool {
        matches!(self.kind, EntryKind::LibraryLease | EntryKind::LibraryEnded)
    }

    pub fn size_bytes(&self) -> usize {
        entry_bytes(self.bytes.len())
    }

    /// The earliest time at which the upstream was in the state that this entry describes.
    pub fn sent_at(&self) -> MonotonicTime {
        if self.round_trip_us == u32::MAX {
            return MonotonicTime(0);
        }
        MonotonicTime(self.replied_at.0.saturating_sub(self.round_trip_us.into()))
    }

    /// Whether the request `later` certainly ran after the one on which this entry is based. Replies on different links arrive in any
    /// order.
    pub fn precedes(&self, later: RoundTrip) -> bool {
        self.replied_at < later.sent_at || self.replied_at.0 == 0
    }

    pub fn set_round_trip(&mut self, RoundTrip { sent_at, replied_at }: RoundTrip) {
        self.replied_at = replied_at;
        self.round_trip_us = u32::try_from(replied_at.micros_since(sent_at)).unwrap_or(u32::MAX);
    }

    pub fn set_lease_end(&mut self, until: MonotonicTime) {
        self.is_expiry_checked &= until <= self.until;
        (self.until, self.keep_until) = (until, self.keep_until.max(until));
    }

    /// Marks the lease as ended, so that its value is deleted wherever it comes back.
    pub fn end_lease(&mut self) {
        self.kind = if self.has_library_value() { EntryKind::LibraryEnded } else { EntryKind::NoLease };
        self.until = MonotonicTime(0);
    }
}

pub(super) fn entry_bytes(name_and_value_bytes: usize) -> usize {
    ENTRY_OVERHEAD_BYTES + name_and_value_bytes.next_multiple_of(16)
}

fn join(name: &[u8], value: &[u8]) -> Box<[u8]> {
    let mut bytes = Vec::with_capacity(name.len() + value.len());
    bytes.extend_from_slice(name);
    bytes.extend_from_slice(value);
    bytes.into_boxed_slice()
}
