//! Hash slots, which assign keys to cluster nodes.

use std::sync::LazyLock;

use crc::{CRC_16_XMODEM, Crc, Table};

pub(crate) const SLOT_COUNT: usize = lockgate_core::recovery::SLOT_COUNT as usize;

/// Takes 16 bytes in one step, because a lock call needs its slot a dozen times.
static KEY_HASH: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    /// The slot of `key`, or of its hash tag if it has one.
    pub fn for_key(key: &[u8]) -> Slot {
        Slot(KEY_HASH.checksum(hash_tag_of(key).unwrap_or(key)) % lockgate_core::recovery::SLOT_COUNT)
    }

    pub fn from_number(number: u16) -> Option<Slot> {
        (usize::from(number) < SLOT_COUNT).then_some(Slot(number))
    }

    pub fn number(self) -> u16 {
        self.0
    }

    /// A key in this slot that is never created.
    pub fn absent_key(self) -> Vec<u8> {
        [b"lockgate:absent:{", self.hash_tag().as_bytes(), b"}"].concat()
    }

    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// A short hash tag for this slot: any key that contains `{tag}` hashes to the slot.
    pub fn hash_tag(self) -> &'static str {
        &HASH_TAG_BY_SLOT[self.index()]
    }
}

/// The part of `key` between its first `{` and the next `}`, unless that is empty.
#[inline]
pub fn hash_tag_of(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[memchr::memchr(b'{', key)? + 1..];
    Some(&rest[..memchr::memchr(b'}', rest)?]).filter(|tag| !tag.is_empty())
}

static HASH_TAG_BY_SLOT: LazyLock<Vec<Box<str>>> = LazyLock::new(|| {
    const LETTERS: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut tags: Vec<Option<Box<str>>> = vec![None; SLOT_COUNT];
    let mut left = SLOT_COUNT;
    let mut number = 0_usize;
    while left > 0 {
        // Try all base-62 strings in order, and keep the first one for each slot.
        let mut word = String::new();
        let mut rest = number;
        while rest > 0 || word.is_empty() {
            word.push(char::from(LETTERS[rest % LETTERS.len()]));
            rest /= LETTERS.len();
        }
        let tag = &mut tags[Slot::for_key(word.as_bytes()).index()];
        if tag.is_none() {
            *tag = Some(word.into());
            left -= 1;
        }
        number += 1;
    }
    tags.into_iter().flatten().collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_cluster_keyslot() {
        // `CLUSTER KEYSLOT` of Redis 7.0.
        for (key, slot) in [
            ("", 0),
            ("foo", 12182),
            ("123456789", 12739),
            ("{user1000}.following", 3443),
            ("{user1000}.followers", 3443),
            ("foo{}{bar}", 8363),
            ("foo{{bar}}zap", 4015),
            ("foo{bar}{zap}", 5061),
            ("bar", 5061),
        ] {
            assert_eq!(Slot::for_key(key.as_bytes()).0, slot, "{key}");
        }
    }

    #[test]
    fn slots_match_those_of_another_implementation() {
        let mut random = fastrand::Rng::with_seed(1);
        for len in (0..70).cycle().take(7000) {
            let key: Vec<u8> = (0..len).map(|_| [b'{', b'}', random.u8(..)][random.usize(..40).min(2)]).collect();
            assert_eq!(Slot::for_key(&key).0, redis_protocol::redis_keyslot(&key), "{}", key.escape_ascii());
        }
    }

    #[test]
    fn every_slot_has_a_short_tag_of_its_own() {
        for number in 0..SLOT_COUNT as u16 {
            let slot = Slot::from_number(number).expect("there is one");
            let tag = slot.hash_tag();
            assert!(!tag.is_empty() && tag.len() <= 4, "{tag}");
            assert_eq!(Slot::for_key(format!("lockgate:q:{{{tag}}}:a{{b}}").as_bytes()), slot);
        }
        assert_eq!(Slot::from_number(SLOT_COUNT as u16), None);
    }
}
