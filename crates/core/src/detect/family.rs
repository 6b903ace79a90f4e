//! A *family* is the keys of one database that have one [`Pattern`](super::Pattern). This module finds the IDs in a single name, such as the
//! ends of `order:17` and `order:9f3a`.

use std::ops::Range;

use crate::domain::{Db, LockKey};

/// A key with a longer name is in no family, so it is never detected.
pub const NAME_BYTES_MAX: usize = 512;
pub(super) const UUID_BYTES: usize = 36;
/// A word of this many hexadecimal digits is an ID even if they are all letters.
const HEX_ID_BYTES_MIN: usize = 8;
/// A word of this length is an ID if it has any digit.
const RANDOM_ID_BYTES_MIN: usize = 16;
/// The words with which libraries and their users name locks.
const LOCK_WORDS: [&str; 4] = ["lock", "locks", "mutex", "semaphore"];

/// Identifies a family within this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Family(u64);

impl Family {
    /// The narrow family of a key. `None` if the name is too long.
    #[inline]
    pub fn of_key(db: Db, name: &[u8]) -> Option<Family> {
        (name.len() <= NAME_BYTES_MAX).then(|| Family::of_glob(db, &to_family_glob(name)))
    }

    pub fn of_glob(db: Db, glob: &[u8]) -> Family {
        Family(LockKey::hash_of(db, glob))
    }

    pub fn to_hash(self) -> u64 {
        self.0
    }
}

/// The glob of a key's family: its name with a `*` for each ID.
pub fn to_family_glob(name: &[u8]) -> Vec<u8> {
    let mut glob = Vec::with_capacity(name.len());
    // The length of `glob` after its latest ID.
    let mut id_end = None;
    let mut push_id = |glob: &mut Vec<u8>| match id_end.map(|end| &glob[end..]) {
        // A date, an IP address or a base64 text is one ID.
        Some([b'-' | b'.' | b'_']) => glob.truncate(glob.len() - 1),
        _ => {
            glob.push(b'*');
            id_end = Some(glob.len());
        }
    };
    let mut rest = name;
    while let Some(first) = rest.first() {
        let word_len = rest.iter().take_while(|byte| is_word_byte(**byte)).count();
        let (word, after) = rest.split_at(if starts_with_uuid(rest) { UUID_BYTES } else { word_len.max(1) });
        if word_len == 0 {
            glob.extend(matches!(first, b'*' | b'?' | b'[' | b']' | b'\\').then_some(b'\\'));
            glob.push(*first);
        } else if word.len() > word_len || is_id(word) {
            push_id(&mut glob);
        } else {
            // The letters of `job17` tell it from `user17`.
            for run in word.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
                if run[0].is_ascii_digit() { push_id(&mut glob) } else { glob.extend_from_slice(run) }
            }
        }
        rest = after;
    }
    glob
}

/// From the first to the last ID of letters and digits that is no hexadecimal number, between the last two colons that have such an ID.
pub(super) fn random_id_span(name: &[u8]) -> Option<Range<usize>> {
    let mut span = None::<Range<usize>>;
    let mut start = 0;
    for word in name.split(|byte| !is_word_byte(*byte)) {
        let end = start + word.len();
        if is_id(word) && !word.iter().all(u8::is_ascii_hexdigit) {
            let earlier = span.filter(|span| !name[span.end..start].contains(&b':'));
            span = Some(earlier.map_or(start, |span| span.start)..end);
        }
        start = end + 1;
    }
    span
}

pub fn is_lock_word(word: &[u8]) -> bool {
    LOCK_WORDS.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii()
}

fn is_id(word: &[u8]) -> bool {
    let is_hex = || word.iter().all(u8::is_ascii_hexdigit);
    let Some(first_digit) = word.iter().position(u8::is_ascii_digit) else {
        return word.len() >= HEX_ID_BYTES_MIN && is_hex();
    };
    let mut after_number = word[first_digit..].iter().skip_while(|byte| byte.is_ascii_digit()).peekable();
    let is_random = word.len() >= RANDOM_ID_BYTES_MIN && after_number.peek().is_some();
    is_random || after_number.any(u8::is_ascii_digit) || is_hex()
}

pub fn starts_with_uuid(text: &[u8]) -> bool {
    let fits = |(at, byte): (usize, &u8)| {
        if matches!(at, 8 | 13 | 18 | 23) { *byte == b'-' } else { byte.is_ascii_hexdigit() }
    };
    text.get(..UUID_BYTES).is_some_and(|uuid| uuid[8] == b'-' && uuid.iter().enumerate().all(fits))
}
