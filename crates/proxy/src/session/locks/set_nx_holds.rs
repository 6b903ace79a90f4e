//! The locks that a connection acquired with `SET NX`. Lockgate rarely notices their release or expiry, so it checks upstream that a lock
//! is still held before a decision depends on it.

use std::cell::RefCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::sync::Arc;

use crate::wire::encoded;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::LockAnswer;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::ServerLinks;

/// Maximum number of `SET NX` locks recorded per connection.
const TRACKED_HOLDS_MAX: usize = 256;
/// Maximum total size of the keys of those `SET NX` locks that one connection records.
const HOLD_KEYS_MAX_BYTES: usize = 64 << 10;
/// Number of locks that one round trip checks for being still held.
const HOLD_CHECK_BATCH_SIZE: usize = 16;

/// A lock acquired with `SET NX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetNxHold {
    db: Db,
    key: Arc<[u8]>,
    /// Only a hash is stored, because the value can be long and is only compared.
    value_hash: u64,
}

impl SetNxHold {
    /// The lock that `answer` grants, or `None` if it is not a successful `SET NX`.
    pub fn from_answer(answer: &LockAnswer) -> Option<Self> {
        let LockAnswer::Set { key, value, .. } = answer else { return None };
        Some(SetNxHold::new(key.db, &key.name, value))
    }

    fn new(db: Db, key: &Arc<[u8]>, value: &[u8]) -> Self {
        SetNxHold { db, key: key.clone(), value_hash: value_hash(value) }
    }

    /// Whether the reply to a `GET` of the key shows the lock as held. An unclear reply counts as held, because waiting for one's
    /// own lock is worse than a refusal.
    pub fn is_still_held(&self, reply: Result<Vec<u8>, CallError>) -> bool {
        match reply.as_deref().map(decode) {
            Ok(Ok(Value::Bulk(value))) => value_hash(value) == self.value_hash,
            Ok(Ok(Value::Null)) => false,
            Ok(Ok(Value::Error(line))) => !line.starts_with(b"WRONGTYPE"),
            _ => true,
        }
    }
}

fn value_hash(value: &[u8]) -> u64 {
    // An unkeyed hash is enough: a forged collision affects only the client's own connection.
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// The `SET NX` holds of one connection, oldest first.
#[derive(Default)]
pub struct SetNxHolds {
    holds: Vec<SetNxHold>,
    key_bytes: usize,
    /// The connection acquired more locks than fit in the list. The flag never resets, because their release cannot be observed.
    pub has_untracked_holds: bool,
}

impl SetNxHolds {
    /// Adds a hold. It replaces any older hold of the same key, which must have ended.
    pub fn add(&mut self, hold: SetNxHold) {
        self.remove_where(|older| (older.db, &older.key) == (hold.db, &hold.key));
        if self.is_full() {
            self.has_untracked_holds = true;
            return;
        }
        self.key_bytes += hold.key.len();
        self.holds.push(hold);
    }

    /// Whether the list is at its limit, so that released or expired locks must be removed before another one fits.
    pub fn is_full(&self) -> bool {
        self.holds.len() >= TRACKED_HOLDS_MAX || self.key_bytes >= HOLD_KEYS_MAX_BYTES
    }

    pub fn newest_first(&self) -> Vec<SetNxHold> {
        self.holds.iter().rev().cloned().collect()
    }

    pub fn for_key(&self, db: Db, key: &[u8]) -> Vec<SetNxHold> {
        self.holds.iter().filter(|hold| hold.db == db && *hold.key == *key).cloned().collect()
    }

    pub fn remove_ended(&mut self, ended: &[SetNxHold]) {
        if !ended.is_empty() {
            self.remove_where(|hold| ended.contains(hold));
        }
    }

    fn remove_where(&mut self, has_ended: impl Fn(&SetNxHold) -> bool) {
        self.holds.retain(|hold| !has_ended(hold));
        self.key_bytes = self.holds.iter().map(|hold| hold.key.len()).sum();
        if self.holds.is_empty() {
            // Free the allocation, so that a connection without holds uses no memory.
            self.holds = Vec::new();
        }
    }
}

/// Checks upstream which `holds` still exist, and adds the others to `ended`. With `stop_if_held`, returns `true` as soon as one is, or may
/// be, still held.
pub async fn verify_set_nx_holds(
    links: &Rc<ServerLinks>,
    identity: &Identity,
    holds: &[SetNxHold],
    ended: &RefCell<Vec<SetNxHold>>,
    stop_if_held: bool,
) -> bool {
    for batch in holds.chunks(HOLD_CHECK_BATCH_SIZE) {
        let mut replies = Vec::with_capacity(batch.len());
        let mut is_any_held = false;
        for hold in batch {
            let key = LinkKey { identity: identity.clone(), db: hold.db, resp: Resp::V2 };
            replies.push(links.caller(&links.pool(key)).call(encoded(&[b"GET", &hold.key])));
        }
        for (hold, reply) in batch.iter().zip(replies) {
            match hold.is_still_held(reply.await) {
                true => is_any_held = true,
                false => ended.borrow_mut().push(hold.clone()),
            }
        }
        if is_any_held && stop_if_held {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(db: Db, key: &str, value: &str) -> SetNxHold {
        SetNxHold::new(db, &key.as_bytes().into(), value.as_bytes())
    }

    #[test]
    fn a_lock_is_held_while_its_key_has_its_value() {
        let lock = grant(0, "k", "me");
        assert!(lock.is_still_held(Ok(b"$2\r\nme\r\n".to_vec())));
        assert!(!lock.is_still_held(Ok(b"$3\r\nyou\r\n".to_vec())));
        assert!(!lock.is_still_held(Ok(b"$-1\r\n".to_vec())));
        assert!(!lock.is_still_held(Ok(b"-WRONGTYPE Operation against a key\r\n".to_vec())));
        assert!(lock.is_still_held(Ok(b"-NOPERM no\r\n".to_vec())), "an unclear reply counts as held");
        assert!(lock.is_still_held(Err(CallError::Lost("gone".into()))));
    }

    #[test]
    fn of_one_key_only_the_last_grant_is_kept() {
        let mut grants = SetNxHolds::default();
        for (db, value) in [(0, "a"), (1, "b"), (0, "c")] {
            grants.add(grant(db, "k", value));
        }
        assert_eq!(grants.newest_first(), [grant(0, "k", "c"), grant(1, "k", "b")]);
        assert_eq!(grants.for_key(1, b"k"), [grant(1, "k", "b")]);
        grants.remove_ended(&[grant(0, "k", "a"), grant(1, "k", "b")]);
        assert_eq!(grants.newest_first(), [grant(0, "k", "c")]);
    }

    #[test]
    fn tracked_holds_are_bounded() {
        let mut many = SetNxHolds::default();
        for number in 0..TRACKED_HOLDS_MAX {
            many.add(grant(0, &format!("k{number}"), ""));
        }
        assert!(many.is_full() && !many.has_untracked_holds);
        many.add(grant(0, "k0", "again"));
        assert!(!many.has_untracked_holds, "a hold replaces the older hold of its key");
        many.add(grant(0, "one more", ""));
        assert!(many.has_untracked_holds && many.newest_first().len() == TRACKED_HOLDS_MAX);
        let mut long = SetNxHolds::default();
        for number in 0..100 {
            long.add(grant(0, &format!("{number}{}", "x".repeat(10_000)), ""));
        }
        assert!(long.has_untracked_holds && long.key_bytes < HOLD_KEYS_MAX_BYTES + 20_000);
    }
}
