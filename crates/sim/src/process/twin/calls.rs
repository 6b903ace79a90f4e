//! Draws the calls of a twin run: every way to take, change and release a lock key.

use fastrand::Rng;

use super::history::{Intent, tokens};
use crate::redis::data::{Entry, StoredValue};
use lockgate_core::value::LockValue;

pub const TAKE_STRING: &str = "if redis.call('EXISTS', KEYS[1]) == 1 then return 0 end \
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) return 1";
/// Spring's `RedisLockRegistry` takes and renews with one script.
const TAKE_OR_RENEW_STRING: &str = "local held = redis.call('GET', KEYS[1]) \
    if held == ARGV[1] then redis.call('PEXPIRE', KEYS[1], ARGV[2]) return true \
    elseif not held then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) return true end return false";
const RENEW_STRING: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0";
pub const RELEASE_STRING: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
/// A reentrant lock, as in Redisson.
const TAKE_HASH: &str = "if redis.call('EXISTS', KEYS[1]) == 0 or redis.call('HEXISTS', KEYS[1], ARGV[1]) == 1 then \
    redis.call('HINCRBY', KEYS[1], ARGV[1], 1) redis.call('PEXPIRE', KEYS[1], ARGV[2]) return nil end \
    return redis.call('PTTL', KEYS[1])";
const RELEASE_HASH: &str = "if redis.call('HEXISTS', KEYS[1], ARGV[1]) == 0 then return nil end \
    if redis.call('HINCRBY', KEYS[1], ARGV[1], -1) > 0 then return 0 end redis.call('HDEL', KEYS[1], ARGV[1]) return 1";
/// A semaphore with three permits.
pub const TAKE_MEMBER: &str = "if redis.call('ZCARD', KEYS[1]) >= 3 and not redis.call('ZSCORE', KEYS[1], ARGV[1]) then return 0 end \
    redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1]) redis.call('PEXPIRE', KEYS[1], ARGV[2]) return 1";
pub const RELEASE_MEMBER: &str = "return redis.call('ZREM', KEYS[1], ARGV[1])";

/// Tokens that clients use again and again. `INCR` works on the last.
const REUSED_TOKENS: [&str; 4] = ["ann-0123456789abcdef", "bob-0123456789abcdef", "cat", "12345678901234567"];
const OWNERS: [&str; 3] = ["dan", "eve", "fay"];

/// How clients use a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    String,
    Hash,
    SortedSet,
    /// `LOCK.*` commands on a key that matches no rule.
    Native,
    /// `LOCK.*` commands and a library share a declared key.
    Mixed,
}

/// Commands for one connection, of which the last makes the write.
#[derive(Debug)]
pub struct Call {
    pub commands: Vec<Vec<Vec<u8>>>,
    pub intent: Intent,
}

/// What a call is drawn from.
pub struct Draw<'a> {
    pub rng: &'a mut Rng,
    pub key: &'a str,
    /// The key on the master. Most calls name one of its tokens, and the others are a rival's.
    pub current: Option<&'a Entry>,
    /// A `LOCK.*` lock, and its state on the master.
    pub guard: (&'a str, Option<&'a Entry>),
}

impl Call {
    fn new(intent: Intent, words: &[&str]) -> Call {
        Call { commands: vec![to_args(words)], intent }
    }

    fn then(mut self, words: &[&str]) -> Call {
        self.commands.push(to_args(words));
        self
    }

    fn in_transaction(mut self) -> Call {
        self.commands.insert(0, to_args(&["MULTI"]));
        self.then(&["EXEC"])
    }

    /// A flush that must not affect the locks, which are in database 0.
    pub fn flush_other_database() -> Call {
        Call::new(Intent::Other, &["SELECT", "1"]).then(&["FLUSHDB"]).then(&["SELECT", "0"]).in_transaction()
    }
}

fn to_args(words: &[&str]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

fn release(token: &str) -> Intent {
    Intent::Release(token.into())
}

impl Draw<'_> {
    pub fn call(&mut self, kind: KeyKind) -> Call {
        // A free key is mostly taken, and a held one mostly changed.
        let takes = self.rng.u8(..10) < if self.current.is_none() { 8 } else { 2 };
        let is_native = kind == KeyKind::Native || (kind == KeyKind::Mixed && self.rng.bool());
        let call = match kind {
            _ if is_native => return self.native_call(takes),
            KeyKind::Hash | KeyKind::SortedSet => self.collection_call(kind == KeyKind::Hash, takes),
            _ if takes => self.take_string(),
            KeyKind::String if self.rng.u8(..3) == 0 => self.overwrite_string(),
            _ => self.renew_or_release_string(),
        };
        let is_plain = call.commands.len() == 1 && call.commands[0][0] != b"LOCK.GUARD";
        if is_plain && self.rng.u8(..8) == 0 { call.in_transaction() } else { call }
    }

    fn lease_ms(&mut self) -> String {
        match self.rng.u8(..4) {
            0 => self.rng.u64(300..3000),
            _ => self.rng.u64(8000..40_000),
        }
        .to_string()
    }

    fn new_token(&mut self) -> String {
        match self.rng.bool() {
            true => REUSED_TOKENS[self.rng.usize(..REUSED_TOKENS.len())].into(),
            false => format!("token-{:016x}", self.rng.u64(..)),
        }
    }

    /// A token that the key has, unless the call is that of a refused rival.
    fn held_token(&mut self) -> String {
        let held = self.current.map(|entry| tokens(&entry.value)).unwrap_or_default();
        match self.rng.choice(held).filter(|token| token.len() < 100 && self.rng.u8(..5) > 0) {
            Some(token) => String::from_utf8_lossy(token).into_owned(),
            None => self.new_token(),
        }
    }

    fn take_string(&mut self) -> Call {
        let key = self.key;
        let token = &self.new_token();
        let lease_ms = &self.lease_ms();
        let take = |words: &[&str]| Call::new(Intent::Take, words);
        match self.rng.u8(..12) {
            0..4 => take(&["SET", key, token, "NX", "PX", lease_ms]),
            4 => take(&["SET", key, token, "EX", "20", "NX"]),
            5 => take(&["SET", key, token, "NX", "GET", "PX", lease_ms]),
            6 => take(&["SETNX", key, token]),
            7 => take(&["MSETNX", key, token]),
            8 => take(&["SETNX", key, token]).then(&["PEXPIRE", key, lease_ms]).in_transaction(),
            9 => take(&["EVAL", TAKE_STRING, "1", key, token, lease_ms]),
            _ => take(&["EVAL", TAKE_OR_RENEW_STRING, "1", key, token, lease_ms]),
        }
    }

    fn renew_or_release_string(&mut self) -> Call {
        let key = self.key;
        let token = &self.held_token();
        let lease_ms = &self.lease_ms();
        match self.rng.u8(..10) {
            0..2 => Call::new(Intent::Other, &["EVAL", RENEW_STRING, "1", key, token, lease_ms]),
            2..5 => self.expire_or_delete(),
            _ => Call::new(release(token), &["EVAL", RELEASE_STRING, "1", key, token]),
        }
    }

    fn expire_or_delete(&mut self) -> Call {
        let key = self.key;
        let lease_ms = &self.lease_ms();
        match self.rng.u8(..3) {
            0 => Call::new(Intent::Other, &["EXPIRE", key, "20"]),
            1 => Call::new(Intent::Other, &["PEXPIRE", key, lease_ms]),
            _ => Call::new(Intent::Other, &["DEL", key]),
        }
    }

    fn overwrite_string(&mut self) -> Call {
        let key = self.key;
        let token = &self.new_token();
        let lease_ms = &self.lease_ms();
        let write = |words: &[&str]| Call::new(Intent::Other, words);
        match self.rng.u8(..12) {
            0..2 => write(&["SET", key, &self.held_token(), "XX", "PX", lease_ms]),
            2 => write(&["SET", key, token, "XX", "KEEPTTL"]),
            3 => write(&["SET", key, token, "PX", lease_ms]),
            4..6 => write(&["INCR", key]),
            6 => write(&["APPEND", key, "+"]),
            7 => write(&["PERSIST", key]),
            8 => {
                let size = if self.rng.u8(..16) == 0 { 2 << 20 } else { 2000 };
                write(&["SET", key, &"x".repeat(size), "XX", "PX", lease_ms])
            }
            _ => {
                let (guard, entry) = self.guard;
                write(&["LOCK.GUARD", guard, &fence(entry).to_string(), "SET", key, token, "XX", "PX", lease_ms])
            }
        }
    }

    fn collection_call(&mut self, is_hash: bool, takes: bool) -> Call {
        let token = &if takes { self.new_token() } else { self.held_token() };
        let key = self.key;
        let lease_ms = &self.lease_ms();
        let [take_script, release_script, remove] =
            if is_hash { [TAKE_HASH, RELEASE_HASH, "HDEL"] } else { [TAKE_MEMBER, RELEASE_MEMBER, "ZREM"] };
        match self.rng.u8(..10) {
            0 if takes && is_hash => Call::new(Intent::Take, &["HSETNX", key, token, "1"]),
            1 if takes && is_hash => {
                Call::new(Intent::Take, &["HSETNX", key, token, "1"]).then(&["PEXPIRE", key, lease_ms]).in_transaction()
            }
            choice if takes || choice < 2 => Call::new(Intent::Take, &["EVAL", take_script, "1", key, token, lease_ms]),
            2..5 => self.expire_or_delete(),
            5 => Call::new(release(token), &[remove, key, token]),
            _ => Call::new(release(token), &["EVAL", release_script, "1", key, token]),
        }
    }

    fn native_call(&mut self, takes: bool) -> Call {
        let key = self.key;
        let holder = &self.held_token();
        let lease_ms = &self.lease_ms();
        let owner = OWNERS[self.rng.usize(..OWNERS.len())];
        match self.rng.u8(..8) {
            _ if takes => Call::new(Intent::Take, &["LOCK.ACQUIRE", key, owner, "TTL", lease_ms]),
            0 => Call::new(Intent::Take, &["LOCK.ACQUIRE", key, holder, "TTL", lease_ms]),
            1..3 => Call::new(Intent::Other, &["LOCK.EXTEND", key, holder, lease_ms]),
            3 => Call::new(Intent::Take, &["LOCK.TRANSFER", key, holder, owner]),
            _ => Call::new(release(holder), &["LOCK.RELEASE", key, holder]),
        }
    }
}

/// The fence of a `LOCK.*` hold, or else one that no hold has.
pub fn fence(entry: Option<&Entry>) -> u64 {
    match entry {
        Some(Entry { value: StoredValue::Text(text), .. }) => LockValue::parse(text).map_or(1, |hold| hold.fence.0),
        _ => 1,
    }
}
