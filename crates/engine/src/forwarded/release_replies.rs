//! Learns the reply with which a script or command says that it has released the caller's lock. Less has to be read after such a reply.

use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::decimal::parse_decimal;

/// Scripts whose names share an entry displace each other, which only costs reads.
const ENTRY_COUNT: usize = 256;
/// A reply is expected after this many releases in a row have had it.
const RELEASES_TO_LEARN: u8 = 3;

/// What a call that named a lock of this node has done to it.
#[derive(Clone, Copy)]
pub enum CallEffect<'a> {
    Released {
        reply: &'a [u8],
    },
    /// The key still has the lock, so the script also serves to extend or read locks.
    Kept,
    Other,
}

/// One entry, which is stored as a number so that workers share it without a mutex.
#[derive(Clone, Copy, Default)]
struct Entry {
    name_tag: u32,
    reply: u8,
    releases: u8,
    has_kept_lock: bool,
}

impl Entry {
    fn decode(encoded: u64) -> Entry {
        let [reply, releases, has_kept_lock, ..] = encoded.to_le_bytes();
        Entry { name_tag: name_tag(encoded), reply, releases, has_kept_lock: has_kept_lock == 1 }
    }

    fn encode(self) -> u64 {
        let fields = u32::from_le_bytes([self.reply, self.releases, self.has_kept_lock.into(), 0]);
        u64::from(self.name_tag) << 32 | u64::from(fields)
    }
}

fn name_tag(name_hash: u64) -> u32 {
    (name_hash >> 32) as u32
}

/// A small integer reply. Any other kind says too little about what a script has found.
pub fn parse_small_integer(reply: &[u8]) -> Option<u8> {
    parse_decimal(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?)?.try_into().ok()
}

/// By the hash of a script's text or digest, or of a command's name.
pub struct ReleaseReplies([AtomicU64; ENTRY_COUNT]);

impl Default for ReleaseReplies {
    fn default() -> Self {
        ReleaseReplies([const { AtomicU64::new(0) }; ENTRY_COUNT])
    }
}

impl ReleaseReplies {
    fn slot(&self, name_hash: u64) -> &AtomicU64 {
        &self.0[name_hash as usize % ENTRY_COUNT]
    }

    fn entry(&self, name_hash: u64) -> Entry {
        let stored = Entry::decode(self.slot(name_hash).load(Ordering::Relaxed));
        let name_tag = name_tag(name_hash);
        if stored.name_tag == name_tag { stored } else { Entry { name_tag, ..Entry::default() } }
    }

    pub fn expected_reply(&self, name_hash: u64) -> Option<u8> {
        let entry = self.entry(name_hash);
        (entry.releases == RELEASES_TO_LEARN && !entry.has_kept_lock).then_some(entry.reply)
    }

    pub fn record(&self, name_hash: u64, effect: CallEffect<'_>) {
        let mut entry = self.entry(name_hash);
        let reply = if let CallEffect::Released { reply } = effect { parse_small_integer(reply) } else { None };
        entry.has_kept_lock |= matches!(effect, CallEffect::Kept);
        entry.releases = match reply {
            Some(reply) if reply == entry.reply => (entry.releases + 1).min(RELEASES_TO_LEARN),
            reply => reply.is_some().into(),
        };
        entry.reply = reply.unwrap_or(0);
        self.slot(name_hash).store(entry.encode(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: u64 = 0x1234_5678_9ABC_DEF0;

    fn expected_after(effects: &[CallEffect<'_>]) -> Option<u8> {
        let replies = ReleaseReplies::default();
        effects.iter().for_each(|effect| replies.record(NAME, *effect));
        assert_eq!(replies.expected_reply(NAME ^ 1 << 40), None, "another name with the same entry");
        replies.expected_reply(NAME)
    }

    #[test]
    fn a_reply_is_expected_after_three_releases_in_a_row() {
        let [one, zero, nil] = [&b":1\r\n"[..], b":0\r\n", b"$-1\r\n"].map(|reply| CallEffect::Released { reply });
        assert_eq!(expected_after(&[one; 2]), None);
        assert_eq!(expected_after(&[one; 3]), Some(1));
        assert_eq!(expected_after(&[one, zero, zero, zero]), Some(0));
        assert_eq!(expected_after(&[one, one, one, CallEffect::Other, one, one]), None);
        assert_eq!(expected_after(&[nil; 5]), None);
    }

    #[test]
    fn nothing_is_expected_of_a_script_that_has_extended_a_lock() {
        let one = CallEffect::Released { reply: b":1\r\n" };
        assert_eq!(expected_after(&[CallEffect::Kept, one, one, one, one]), None);
    }
}
