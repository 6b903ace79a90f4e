//! The lock libraries whose hashes and sorted sets are recognized by their content. That does not depend on a version of their scripts.

use super::probe::{KeyKind, KeyProbe};
use crate::detect::starts_with_uuid;

/// The field in which Redisson's read/write lock keeps its mode.
const REDISSON_MODE_FIELD: &[u8] = b"mode";
/// The member with which Symfony marks an exclusive lock.
const SYMFONY_WRITE_MEMBER: &[u8] = b"__write__";
const UUID_BYTES: usize = 36;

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
            KeyKind::Hash if !holders.all(is_redisson_holder) => None,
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

    /// The channel and the message that wake the library's waiters when the lock `name` is free.
    pub fn wake_message(self, name: &[u8]) -> Option<(Vec<u8>, &'static [u8])> {
        let (prefix, message): (&[u8], &[u8]) = match self {
            LibraryProfile::Redisson => (b"redisson_lock__channel:", b"0"),
            LibraryProfile::RedissonReadWrite => (b"redisson_rwlock:", b"1"),
            LibraryProfile::Symfony => return None,
        };
        // Redisson adds a hash tag unless the name has one.
        let channel = if name.contains(&b'{') { [prefix, name].concat() } else { [prefix, b"{", name, b"}"].concat() };
        Some((channel, message))
    }
}

/// Whether `field` is a UUID, a colon and a thread's ID, which is a number or another UUID.
fn is_redisson_holder(field: &[u8]) -> bool {
    let is_thread = |id: &[u8]| id[0].is_ascii_digit() || starts_with_uuid(id);
    starts_with_uuid(field) && matches!(&field[UUID_BYTES..], [b':', id @ ..] if !id.is_empty() && is_thread(id))
}
