//! The locks that a connection acquired with `SET NX`. Lockgate rarely sees them end (by a script, by expiry or on another connection), so
//! a hold is verified upstream before a decision depends on it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use crate::domain::Db;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{Value, decode};
use crate::upstream::call::{CallError, Caller};

/// Maximum number of holds tracked per connection.
const GRANTS_MAX: usize = 256;
/// Maximum total size of the tracked keys.
const GRANTS_BYTES_MAX: usize = 64 << 10;
/// Number of holds verified in one round trip.
pub(super) const GRANTS_AT_ONCE: usize = 16;

/// A lock acquired with `SET NX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TakenKey {
    pub(super) db: Db,
    key: Arc<[u8]>,
    /// Only a hash is stored, because the value can be long and is only compared.
    print: u64,
}

impl TakenKey {
    pub(super) fn new(db: Db, key: &Arc<[u8]>, value: &[u8]) -> Self {
        TakenKey { db, key: key.clone(), print: print(value) }
    }

    /// Reads the key's current value.
    pub(super) fn ask<C: Caller>(&self, caller: &C) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let mut request = Vec::new();
        encode_command(&[&b"GET"[..], &self.key], &mut request);
        caller.call(request)
    }

    /// Whether the reply to [`SetNxHold::read_value`] shows the lock as held. An unclear reply counts as held, because waiting for one's
    /// own lock is worse than a refusal.
    pub(super) fn stands(&self, reply: Result<Vec<u8>, CallError>) -> bool {
        match reply.as_deref().map(decode) {
            Ok(Ok(Value::Bulk(value))) => print(value) == self.print,
            Ok(Ok(Value::Null)) => false,
            Ok(Ok(Value::Error(line))) => !line.starts_with(b"WRONGTYPE"),
            _ => true,
        }
    }
}

fn print(value: &[u8]) -> u64 {
    // An unkeyed hash is enough: a forged collision affects only the client's own connection.
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The `SET NX` holds of one connection, oldest first.
#[derive(Debug, Default)]
pub(super) struct Grants {
    taken: Vec<TakenKey>,
    bytes: usize,
    has_lost_count: bool,
}

impl Grants {
    /// Adds a hold. It replaces any older hold of the same key, which must have ended.
    pub(super) fn add(&mut self, grant: TakenKey) {
        self.drop_where(|older| (older.db, &older.key) == (grant.db, &grant.key));
        if self.are_full() {
            self.has_lost_count = true;
            return;
        }
        self.bytes += grant.key.len();
        self.taken.push(grant);
    }

    /// Whether ended holds must be removed before another one fits.
    pub(super) fn are_full(&self) -> bool {
        self.taken.len() >= GRANTS_MAX || self.bytes >= GRANTS_BYTES_MAX
    }

    /// Whether the connection may hold untracked locks. This never resets, because their end cannot be observed.
    pub(super) fn are_too_many(&self) -> bool {
        self.has_lost_count
    }

    pub(super) fn newest_first(&self) -> Vec<TakenKey> {
        self.taken.iter().rev().cloned().collect()
    }

    pub(super) fn at(&self, db: Db, key: &[u8]) -> Vec<TakenKey> {
        self.taken.iter().filter(|grant| grant.db == db && *grant.key == *key).cloned().collect()
    }

    /// Removes holds that have ended.
    pub(super) fn forget(&mut self, gone: &[TakenKey]) {
        if !gone.is_empty() {
            self.drop_where(|grant| gone.contains(grant));
        }
    }

    fn drop_where(&mut self, is_gone: impl Fn(&TakenKey) -> bool) {
        self.taken.retain(|grant| !is_gone(grant));
        self.bytes = self.taken.iter().map(|grant| grant.key.len()).sum();
        if self.taken.is_empty() {
            // Free the allocation, so that a connection without holds uses no memory.
            self.taken = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(db: Db, key: &str, value: &str) -> TakenKey {
        TakenKey::new(db, &key.as_bytes().into(), value.as_bytes())
    }

    #[test]
    fn a_lock_stands_as_long_as_its_key_holds_its_value() {
        let lock = grant(0, "k", "me");
        assert!(lock.stands(Ok(b"$2\r\nme\r\n".to_vec())));
        assert!(!lock.stands(Ok(b"$3\r\nyou\r\n".to_vec())));
        assert!(!lock.stands(Ok(b"$-1\r\n".to_vec())));
        assert!(!lock.stands(Ok(b"-WRONGTYPE Operation against a key\r\n".to_vec())));
        assert!(lock.stands(Ok(b"-NOPERM no\r\n".to_vec())), "an unclear reply counts as held");
        assert!(lock.stands(Err(CallError::Lost("gone".into()))));
    }

    #[test]
    fn of_one_key_only_the_last_grant_is_kept() {
        let mut grants = Grants::default();
        for (db, value) in [(0, "a"), (1, "b"), (0, "c")] {
            grants.add(grant(db, "k", value));
        }
        assert_eq!(grants.newest_first(), [grant(0, "k", "c"), grant(1, "k", "b")]);
        assert_eq!(grants.at(1, b"k"), [grant(1, "k", "b")]);
        grants.forget(&[grant(0, "k", "a"), grant(1, "k", "b")]);
        assert_eq!(grants.newest_first(), [grant(0, "k", "c")]);
    }

    #[test]
    fn a_connection_cannot_make_it_grow_without_end() {
        let mut many = Grants::default();
        for number in 0..GRANTS_MAX {
            many.add(grant(0, &format!("k{number}"), ""));
        }
        assert!(many.are_full() && !many.are_too_many());
        many.add(grant(0, "k0", "again"));
        assert!(!many.are_too_many(), "a hold replaces the older hold of its key");
        many.add(grant(0, "one more", ""));
        assert!(many.are_too_many() && many.newest_first().len() == GRANTS_MAX);
        let mut long = Grants::default();
        for number in 0..100 {
            long.add(grant(0, &format!("{number}{}", "x".repeat(10_000)), ""));
        }
        assert!(long.are_too_many() && long.bytes < GRANTS_BYTES_MAX + 20_000);
    }
}
