//! The first attempts that were refused recently. They reserve nothing, and only give a client that retries its position.

use crate::domain::{KeyHashMap, MonotonicTime};

/// An attempt that comes later than this after a refusal is a first attempt again.
pub const RETRY_WINDOW_MS: u64 = 5000;
/// The memory of one entry, with the spare capacity of its map.
const ENTRY_BYTES: usize = 2 * size_of::<(u64, FirstAttempt)>();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FirstAttempt {
    /// Unix µs by the upstream's clock.
    pub arrival_us: u64,
    pub at: MonotonicTime,
    /// What a script has answered. Its client has retried after this reply, so it is certain to read it as a refusal again.
    pub reply: Option<RefusalReply>,
    /// How many members the key had when a script was refused; 0 if that is unknown.
    pub key_size: u32,
}

/// A short RESP reply, such as nil or 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusalReply {
    bytes: [u8; 6],
    len: u8,
}

impl RefusalReply {
    /// `None` for a reply that cannot be given again later, because it may say more than that the lock is held.
    pub fn new(reply: &[u8]) -> Option<RefusalReply> {
        let mut bytes = [0; 6];
        bytes.get_mut(..reply.len())?.copy_from_slice(reply);
        (!reply.is_empty() && !RefusalReply::is_time_to_sleep(reply))
            .then_some(RefusalReply { bytes, len: reply.len() as u8 })
    }

    /// Whether a refusal is a number other than a flag. That is the holder's lease, for which the client sleeps unless a message wakes it.
    pub fn is_time_to_sleep(reply: &[u8]) -> bool {
        reply.starts_with(b":") && !matches!(reply, b":0\r\n" | b":1\r\n" | b":-1\r\n")
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }
}

/// Refusals by a hash of their key and token. The older generation is dropped as a whole, so expiry costs no scan.
#[derive(Debug, Default)]
pub struct RecentRefusals {
    newer: KeyHashMap<u64, FirstAttempt>,
    older: KeyHashMap<u64, FirstAttempt>,
    newer_since: MonotonicTime,
    generation_len_max: usize,
}

impl RecentRefusals {
    pub fn new(bytes_max: usize) -> RecentRefusals {
        RecentRefusals { generation_len_max: (bytes_max / ENTRY_BYTES / 2).max(1), ..RecentRefusals::default() }
    }

    /// Returns how many refusals had to be forgotten early to make room.
    pub fn insert(&mut self, hash: u64, attempt: FirstAttempt) -> usize {
        self.expire(attempt.at);
        let forgotten = if self.newer.len() >= self.generation_len_max { self.start_generation(attempt.at) } else { 0 };
        self.newer.insert(hash, attempt);
        forgotten
    }

    /// May be true for a refusal that [`Self::take`] finds too old.
    #[inline]
    pub fn contains(&self, hash: u64) -> bool {
        self.newer.contains_key(&hash) || self.older.contains_key(&hash)
    }

    pub fn take(&mut self, hash: u64, now: MonotonicTime) -> Option<FirstAttempt> {
        let (older, newer) = (self.older.remove(&hash), self.newer.remove(&hash));
        newer.or(older).filter(|attempt| now < attempt.at.plus_ms(RETRY_WINDOW_MS))
    }

    pub fn expire(&mut self, now: MonotonicTime) {
        if now >= self.newer_since.plus_ms(RETRY_WINDOW_MS) {
            self.start_generation(now);
        }
    }

    pub fn size_bytes(&self) -> usize {
        (self.newer.len() + self.older.len()) * ENTRY_BYTES
    }

    fn start_generation(&mut self, now: MonotonicTime) -> usize {
        self.newer_since = now;
        std::mem::replace(&mut self.older, std::mem::take(&mut self.newer)).len()
    }
}
