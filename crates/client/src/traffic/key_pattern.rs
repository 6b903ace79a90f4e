//! Groups keys whose names differ only in IDs.

use std::collections::{BTreeMap, HashMap};

pub(super) const MAX_TRACKED_KEYS: usize = 200_000;
/// The bookkeeping of Lockgate and Redisson, which is written much like a lock.
const INTERNAL_KEY_PREFIXES: [&[u8]; 3] = [b"lockgate:", b"redisson_unlock_latch:", b"redisson_lock_timeout:"];

/// Groups the keys by their glob, and leaves out internal ones.
pub(super) fn group_by_pattern<T>(keys: &HashMap<Vec<u8>, T>) -> BTreeMap<String, Vec<(&[u8], &T)>> {
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (name, key) in keys {
        if !INTERNAL_KEY_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            groups.entry(key_to_glob(name)).or_default().push((&name[..], key));
        }
    }
    groups
}

/// Turns a key name into a glob by replacing numbers and IDs with `*`.
pub fn key_to_glob(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    let mut rest = &*text;
    let mut out = String::new();
    while let Some(letter) = rest.chars().next() {
        let token_len = match starts_with_uuid(rest) {
            true => UUID_GROUP_LENGTHS.iter().sum::<usize>() + UUID_GROUP_LENGTHS.len() - 1,
            false => rest.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(rest.len()),
        };
        let (part, after) = rest.split_at(token_len.max(letter.len_utf8()));
        if looks_like_id(part) {
            out.push('*');
        } else {
            // Escapes glob metacharacters. They are not alphanumeric, so each is a one-character `part`.
            out.extend(["*", "?", "[", "]", "\\"].contains(&part).then_some('\\'));
            out.push_str(part);
        }
        rest = after;
    }
    out
}

/// The number of hex digits in each group of a UUID.
const UUID_GROUP_LENGTHS: [usize; 5] = [8, 4, 4, 4, 12];

pub(super) fn starts_with_uuid(text: &str) -> bool {
    let mut parts = text.splitn(UUID_GROUP_LENGTHS.len(), '-');
    UUID_GROUP_LENGTHS.iter().enumerate().all(|(at, length)| {
        let part = parts.next().unwrap_or_default().as_bytes();
        let fits = if at + 1 < UUID_GROUP_LENGTHS.len() { part.len() == *length } else { part.len() >= *length };
        fits && part[..*length].iter().all(u8::is_ascii_hexdigit)
    })
}

/// Whether `part` contains a digit or is a long hex string.
fn looks_like_id(part: &str) -> bool {
    part.bytes().any(|byte| byte.is_ascii_digit())
        || (part.len() >= 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}
