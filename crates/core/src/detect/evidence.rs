//! What a call has done with one of the tokens that it carried, by the reads before and after it.

use crate::fair::{KeyKind, KeyProbe};

/// An expiry that has grown by less than this was not renewed. Redis rounds to milliseconds, and a cluster may read a moment later.
const EXTENSION_MIN_MS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// The token became the value of a key that did not exist, or a new member of a hash or sorted set that expires.
    Taken,
    /// The key was deleted, or the token was removed from its members. Replacing a string's value is no release.
    Released,
    /// The string still has the token, and expires later.
    Extended,
    /// The key had other holders, and did not get the token.
    Refused,
}

/// Whether the key expires later than it did before.
pub fn is_extension(before: &KeyProbe, after: &KeyProbe) -> bool {
    before.left_ms.zip(after.left_ms).is_some_and(|(old, new)| new >= old + EXTENSION_MIN_MS)
}

impl Evidence {
    /// The evidence for the token with this `index` in the reads.
    pub fn of(before: &KeyProbe, after: &KeyProbe, index: usize) -> Option<Evidence> {
        match (before.has_token(index), after.has_token(index)) {
            // A job queue also stores IDs and removes them, but its keys do not expire.
            (false, true) if after.is_collection() => after.left_ms.map(|_| Evidence::Taken),
            (false, true) => (before.kind == KeyKind::Absent).then_some(Evidence::Taken),
            (true, false) => (before.is_collection() || after.kind == KeyKind::Absent).then_some(Evidence::Released),
            (true, true) => {
                (is_extension(before, after) && after.kind == KeyKind::String).then_some(Evidence::Extended)
            }
            (false, false) => (before.size > 0 && after.size == before.size).then_some(Evidence::Refused),
        }
    }
}
