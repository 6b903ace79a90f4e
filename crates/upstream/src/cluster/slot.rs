//! Hash slots, which assign keys to cluster nodes.

use std::sync::LazyLock;

pub(crate) const SLOT_COUNT: usize = lockgate_core::reclaim::SLOT_COUNT as usize;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    /// The slot of `key`, or of its hash tag if it has one.
    pub fn for_key(key: &[u8]) -> Slot {
        Slot(crc16(hash_tag_or_key(key)) % SLOT_COUNT as u16)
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

/// The text between the first `{` and the next `}` if it is not empty; otherwise the whole key.
fn hash_tag_or_key(key: &[u8]) -> &[u8] {
    let Some(open) = memchr::memchr(b'{', key) else { return key };
    let rest = &key[open + 1..];
    match memchr::memchr(b'}', rest) {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

/// The CRC-16/XMODEM polynomial, which Redis Cluster uses.
const CRC16_POLYNOMIAL: u16 = 0x1021;

/// Slicing-by-8 lookup tables: entry `[n][byte]` is the CRC of `byte` followed by `n` zero bytes.
static CRC16_TABLES: [[u16; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 64 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ CRC16_POLYNOMIAL };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

fn crc16(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<8>();
    let crc = words.iter().fold(0_u16, |crc, word| {
        let mut word = *word;
        word[0] ^= (crc >> 8) as u8;
        word[1] ^= crc as u8;
        (0..8).fold(0, |crc, at| crc ^ CRC16_TABLES[7 - at][usize::from(word[at])])
    });
    rest.iter().fold(crc, |crc, byte| (crc << 8) ^ CRC16_TABLES[0][usize::from((crc >> 8) as u8 ^ byte)])
}

static HASH_TAG_BY_SLOT: LazyLock<Vec<Box<str>>> = LazyLock::new(|| {
    const LETTERS: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut tags: Vec<Option<Box<str>>> = vec![None; SLOT_COUNT];
    let (mut left, mut number) = (SLOT_COUNT, 0_usize);
    while left > 0 {
        // Try all base-62 strings in order, and keep the first one for each slot.
        let (mut word, mut rest) = (String::new(), number);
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
