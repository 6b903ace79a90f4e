//! The lock libraries whose hashes and sorted sets are recognized by their content. That does not depend on a version of their scripts.

use super::probe::{KeyKind, KeyProbe};
use crate::decimal::parse_decimal;
use crate::detect::starts_with_uuid;
use crate::recovery::Snapshot;

/// The field in which Redisson's read/write lock keeps its mode.
const REDISSON_MODE_FIELD: &[u8] = b"mode";
/// The member with which Symfony marks an exclusive lock.
const SYMFONY_WRITE_MEMBER: &[u8] = b"__write__";
/// Only this many re-entries of one of Redisson's readers get their keys back. The first one keeps the lock.
const REDISSON_READ_HOLDS_MAX: u64 = 8;
pub const UUID_BYTES: usize = 36;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LibraryProfile {
    /// A hash with a field `uuid:thread` for the holder. The fair and the fenced lock look the same.
    Redisson,
    RedissonReadWrite,
    /// A sorted set of the holder's token and a marker.
    Symfony,
}

impl LibraryProfile {
    /// Recognizes a key from a probe that has its members.
    pub fn of_key(key: &KeyProbe) -> Option<LibraryProfile> {
        let has_member = |name: &[u8]| key.members.iter().any(|member| member == name);
        let mut holders = LibraryProfile::holders(key).peekable();
        key.left_ms.and(holders.peek())?;
        match key.kind {
            KeyKind::Hash if !holders.all(|holder| redisson_thread(holder).is_some()) => None,
            KeyKind::Hash if has_member(REDISSON_MODE_FIELD) => Some(LibraryProfile::RedissonReadWrite),
            KeyKind::Hash => (key.size == 1).then_some(LibraryProfile::Redisson),
            KeyKind::SortedSet => {
                (key.size == 2 && has_member(SYMFONY_WRITE_MEMBER)).then_some(LibraryProfile::Symfony)
            }
            _ => None,
        }
    }

    /// The members of a lock that are not markers.
    pub fn holders(key: &KeyProbe) -> impl Iterator<Item = &[u8]> {
        let members = key.members.iter().map(Vec::as_slice);
        members.filter(|member| *member != REDISSON_MODE_FIELD && *member != SYMFONY_WRITE_MEMBER)
    }
}

/// What follows the UUID and the colon in a token of Redisson. It starts with the thread's ID, which is a number or another UUID.
pub fn redisson_thread(token: &[u8]) -> Option<&[u8]> {
    let thread = token.get(UUID_BYTES..).filter(|_| starts_with_uuid(token))?.strip_prefix(b":")?;
    (thread.first()?.is_ascii_digit() || starts_with_uuid(thread)).then_some(thread)
}

/// Such a token names a thread, which uses it for all its holds.
pub fn is_redisson_token(token: &[u8]) -> bool {
    redisson_thread(token).is_some()
}

/// The keys in which Redisson's read/write lock `name` keeps the lease of each read hold. A reader's release deletes the whole lock
/// unless another of them exists.
pub fn redisson_read_timeout_keys(name: &[u8], lock: &Snapshot<'_>) -> Vec<Vec<u8>> {
    if lock.get(REDISSON_MODE_FIELD).is_none() {
        return Vec::new();
    }
    let prefix = if name.contains(&b'{') { name.to_vec() } else { [b"{", name, b"}"].concat() };
    let mut keys = Vec::new();
    for reader in lock.holders().filter(|holder| is_redisson_token(holder) && !holder.ends_with(b":write")) {
        let count = lock.get(reader).and_then(parse_decimal).unwrap_or(0).min(REDISSON_READ_HOLDS_MAX);
        let key = |number| [&prefix, &b":"[..], reader, format!(":rwlock_timeout:{number}").as_bytes()].concat();
        keys.extend((1..=count).map(key));
    }
    keys
}
