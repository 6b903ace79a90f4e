//! Core domain types: lock keys, owners, fences, priority levels and clocks. Raw bytes are parsed into these once, at the boundary.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::sync::{Arc, LazyLock};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::mode::LockMode;

/// A Redis logical database, as `SELECT` numbers it.
pub type Db = u32;

/// The hasher for client-supplied names on hot paths. It is several times faster than the standard one, and still randomly seeded per
/// process. Unit tests use a fixed seed, so that map iteration is deterministic and a simulation run can be replayed.
#[cfg(not(feature = "testing"))]
pub type FastHasher = foldhash::quality::RandomState;
#[cfg(feature = "testing")]
pub type FastHasher = foldhash::quality::FixedState;
/// A hash map for hot paths, and for code that must iterate in a reproducible order in tests.
pub type FastMap<K, V> = HashMap<K, V, FastHasher>;
pub type FastSet<K> = HashSet<K, FastHasher>;

/// A map whose keys are [`LockKey`]s or their cached hashes, which it does not hash again.
pub type KeyHashMap<K, V> = HashMap<K, V, BuildHasherDefault<CachedHash>>;
pub type KeyHashSet = HashSet<u64, BuildHasherDefault<CachedHash>>;

#[derive(Debug, Default)]
pub struct CachedHash(u64);

impl Hasher for CachedHash {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a cached hash is written as one `u64`");
    }

    #[inline]
    fn write_u64(&mut self, hash: u64) {
        // The lowest bits select a shard, so they are equal within a map.
        self.0 = hash ^ (hash >> 32);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Identifies a lock: a Redis key in one logical database. The name is binary-safe and may be empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockKey {
    pub db: Db,
    pub name: Arc<[u8]>,
    /// The hash of `db` and `name`. It is cached because one lock command looks the key up in about a dozen maps.
    hash: u64,
}

impl LockKey {
    #[inline]
    pub fn new(db: Db, name: &[u8]) -> Self {
        LockKey::from_shared_name(db, name.into())
    }

    /// Like [`LockKey::new`], without copying the name.
    #[inline]
    pub fn from_shared_name(db: Db, name: Arc<[u8]>) -> Self {
        LockKey { db, hash: LockKey::hash_of(db, &name), name }
    }

    /// The [`LockKey::cached_hash`] of a key, without creating it.
    #[inline]
    pub fn hash_of(db: Db, name: &[u8]) -> u64 {
        static HASHER: LazyLock<FastHasher> = LazyLock::new(FastHasher::default);
        HASHER.hash_one((db, name))
    }

    pub fn cached_hash(&self) -> u64 {
        self.hash
    }

    /// The *hold key* of `owner`'s shared or counted hold of this lock. Tables that keep one hold per key keep such a hold under it. Its name
    /// is reserved, and is never sent upstream.
    pub fn for_holder(&self, owner: &[u8]) -> LockKey {
        LockKey::new(self.db, &[HOLD_KEY_PREFIX, owner, &[FIELD_SEPARATOR], self.lock_name()].concat())
    }

    /// The key of a hold that `owner` has in `mode`.
    #[inline]
    pub fn for_mode(&self, mode: LockMode, owner: &[u8]) -> Cow<'_, LockKey> {
        if mode.is_exclusive() { Cow::Borrowed(self) } else { Cow::Owned(self.for_holder(owner)) }
    }

    /// The owner, if this is a hold key.
    #[inline]
    pub fn holder(&self) -> Option<&[u8]> {
        split_hold_key(&self.name).map(|(owner, _)| owner)
    }

    #[inline]
    pub fn lock_name(&self) -> &[u8] {
        lock_name_of(&self.name)
    }

    /// This key, or the lock of this hold key.
    #[inline]
    pub fn lock(&self) -> Cow<'_, LockKey> {
        split_hold_key(&self.name).map_or(Cow::Borrowed(self), |(_, name)| Cow::Owned(LockKey::new(self.db, name)))
    }
}

const HOLD_KEY_PREFIX: &[u8] = b"lockgate:hold\x1f";

/// The owner and the lock's name in the name of a hold key.
#[inline]
fn split_hold_key(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = name.strip_prefix(HOLD_KEY_PREFIX)?;
    let end = rest.iter().position(|byte| *byte == FIELD_SEPARATOR)?;
    Some((&rest[..end], &rest[end + 1..]))
}

/// [`LockKey::lock_name`] for the name of a key.
#[inline]
pub fn lock_name_of(name: &[u8]) -> &[u8] {
    split_hold_key(name).map_or(name, |(_, name)| name)
}

impl Hash for LockKey {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl fmt::Debug for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.db, self.name.escape_ascii())
    }
}

impl fmt::Display for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.lock_name().escape_ascii())
    }
}

/// Identifies a lock owner. It may contain any byte except 0x1F, which separates the fields of a lock's value.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OwnerId(Arc<[u8]>);

pub const FIELD_SEPARATOR: u8 = 0x1F;

impl OwnerId {
    /// Returns `None` if `bytes` contains 0x1F.
    #[inline]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        (!bytes.contains(&FIELD_SEPARATOR)).then(|| OwnerId(bytes.into()))
    }

    pub fn to_shared_bytes(&self) -> Arc<[u8]> {
        self.0.clone()
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Whether `wanted` is `owner`, or whole leading parts of it. `web-1:42` matches `web-1:42:x7Gq:1`, and `web-1:4` does not.
pub fn owner_matches(owner: &[u8], wanted: &[u8]) -> bool {
    owner.strip_prefix(wanted).is_some_and(|rest| matches!(rest, [] | [b':', ..]))
}

impl fmt::Debug for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

/// How many replicas must acknowledge a grant before the client gets its reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReplicaRequirement {
    #[default]
    NotRequired,
    /// A fixed number of replicas, at least one.
    AtLeast(u32),
    /// Enough replicas to form a majority of all servers together with the master.
    Majority,
}

impl ReplicaRequirement {
    /// The number of replicas that must acknowledge a grant. `max_replicas_seen` is the most replicas that the master has ever had, so that
    /// losing a replica does not shrink the majority.
    pub fn required_acks(self, max_replicas_seen: u64) -> u64 {
        match self {
            ReplicaRequirement::NotRequired => 0,
            ReplicaRequirement::AtLeast(count) => u64::from(count),
            ReplicaRequirement::Majority => max_replicas_seen.div_ceil(2).max(1),
        }
    }
}

/// A fencing token. It increases with every change of holder, so that storage can reject a stale holder. Always below 2^53.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Fence(pub u64);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SetNxExpiry {
    /// Expires this many milliseconds after the grant.
    AfterMs(u64),
    /// Expires at this Unix time in milliseconds.
    AtUnixMs(u64),
    Never,
}

/// The priority of a lock request. Requests with a higher priority are granted first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default)]
pub enum PriorityLevel {
    Low,
    /// The default for a request without `PRIORITY`.
    #[default]
    Normal,
    High,
    Critical,
}

impl PriorityLevel {
    const ALL: [Self; 4] = [Self::Low, Self::Normal, Self::High, Self::Critical];

    /// Parses `low`, `normal`, `high` or `critical` (case-insensitive), or a number from 0 to 3.
    pub fn parse(text: &[u8]) -> Option<Self> {
        match text {
            [digit] => Self::from_digit(*digit),
            name => Self::ALL.into_iter().find(|level| name.eq_ignore_ascii_case(level.name().as_bytes())),
        }
    }

    pub(crate) fn from_digit(digit: u8) -> Option<Self> {
        Self::ALL.get(usize::from(digit.wrapping_sub(b'0'))).copied()
    }

    /// The priority as a number from 0 to 3, as stored in a lock's value.
    pub fn number(self) -> u8 {
        self as u8
    }

    pub fn name(self) -> &'static str {
        match self {
            PriorityLevel::Low => "low",
            PriorityLevel::Normal => "normal",
            PriorityLevel::High => "high",
            PriorityLevel::Critical => "critical",
        }
    }
}

/// The RESP version of a client session or an upstream connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Resp {
    #[default]
    V2,
    V3,
}

/// A source of Unix time in µs. Defaults to the system clock; tests can inject another.
#[derive(Clone, Default)]
pub struct WallClock(Option<Arc<dyn Fn() -> u64 + Send + Sync>>);

impl WallClock {
    pub fn new(now_us: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        WallClock(Some(Arc::new(now_us)))
    }

    /// The current Unix time in µs. It is not monotonic.
    #[inline]
    pub fn unix_us(&self) -> u64 {
        if let Some(now_us) = &self.0 {
            return now_us();
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", if self.0.is_some() { "an injected clock" } else { "the system's clock" })
    }
}

/// A point on this node's monotonic clock, in µs since the node started. It is meaningless on other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    pub fn plus_ms(self, ms: u64) -> Self {
        MonotonicTime(self.0.saturating_add(ms.saturating_mul(1000)))
    }

    /// Microseconds elapsed since `earlier`, saturating at 0.
    pub fn micros_since(self, earlier: MonotonicTime) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Identifies one `LOCK.ACQUIRE` call on this node. IDs are never reused, even after a restart: they start at the Unix time in µs, and a
/// node serves fewer than a million calls per second. They are encoded in base 36 to keep lock values short.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct CallId(pub u64);

impl CallId {
    /// Parses the base-36 form used in a lock's value.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let push_digit = |number: u64, byte: &u8| {
            let digit = match byte {
                b'0'..=b'9' => byte - b'0',
                b'a'..=b'z' => byte - b'a' + 10,
                _ => return None,
            };
            number.checked_mul(36)?.checked_add(digit.into())
        };
        text.iter().try_fold(0, push_digit).filter(|_| !text.is_empty()).map(CallId)
    }

    #[inline]
    pub fn append_base36(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.to_base36(&mut Base36Buffer::default()));
    }

    /// Writes two digits per division, because each grant encodes its call ID twice.
    #[inline]
    fn to_base36(self, buffer: &mut Base36Buffer) -> &[u8] {
        let mut at = buffer.len();
        let mut rest = self.0;
        while at > 0 && rest > 0 {
            at -= 1;
            buffer[at] = BASE36_PAIRS[(rest % BASE36_PAIRS.len() as u64) as usize];
            rest /= BASE36_PAIRS.len() as u64;
        }
        match buffer[at..].as_flattened() {
            [] => b"0",
            [b'0', digits @ ..] | digits => digits,
        }
    }
}

/// Room for the 13 digits of `u64::MAX`, in pairs.
type Base36Buffer = [[u8; 2]; 7];

/// The numbers below 36², each as two digits.
static BASE36_PAIRS: [[u8; 2]; 36 * 36] = {
    let digits = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut pairs = [[0; 2]; 36 * 36];
    let mut number = 0;
    while number < pairs.len() {
        pairs[number] = [digits[number / 36], digits[number % 36]];
        number += 1;
    }
    pairs
};

impl fmt::Display for CallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(self.to_base36(&mut Base36Buffer::default())).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_ids_round_trip() {
        for number in [0, 35, 36, 1_763_740_000_000_000, u64::MAX] {
            assert_eq!(CallId::parse(CallId(number).to_string().as_bytes()), Some(CallId(number)));
        }
        assert_eq!([0, 35, 36, 1295, 1296].map(|number| CallId(number).to_string()), ["0", "z", "10", "zz", "100"]);
        for text in ["", "+1", "A", "1 ", "zzzzzzzzzzzzzzzz"] {
            assert_eq!(CallId::parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
