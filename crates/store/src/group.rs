//! What the scripts for shared and counted holds need besides those for exclusive ones, and which locks they are used for.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::companion::KeyLayout;
use crate::error::{Result, StoreError, unexpected_reply};
use crate::reply::Reply::{self, Integer, Text};
use crate::script::ScriptArgs;
use crate::transition::HeldLock;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::group::{ANY_SHARED_GROUP, is_group_marker};
use lockgate_core::mode::LockMode;
use lockgate_core::value::LockValue;
use lockgate_upstream::link::MovePolicy;

const FILTER_BITS: usize = 1 << 20;
/// The filter is cleared when this many bits are set, so that at most one exclusive lock in 16 takes the slower scripts.
const FILTER_BITS_SET_MAX: usize = FILTER_BITS / 16;

/// The locks on which this node has seen a group or a request for one, as a Bloom filter. Their scripts get the group's keys, and
/// then serve every mode. Without those keys a script is cheaper, and reports a group that it meets.
#[derive(Default)]
pub struct KnownGroups {
    words: std::sync::OnceLock<Box<[AtomicU64]>>,
    bits_set: AtomicUsize,
}

impl KnownGroups {
    #[inline]
    pub fn contains(&self, key: &LockKey) -> bool {
        self.words.get().is_some_and(|words| {
            let (word, bit) = position(key);
            words[word].load(Ordering::Relaxed) & bit != 0
        })
    }

    pub fn insert(&self, key: &LockKey) {
        if self.contains(key) {
            return;
        }
        let words = self.words.get_or_init(|| (0..FILTER_BITS / 64).map(|_| AtomicU64::new(0)).collect());
        if self.bits_set.fetch_add(1, Ordering::Relaxed) % FILTER_BITS_SET_MAX == FILTER_BITS_SET_MAX - 1 {
            words.iter().for_each(|word| word.store(0, Ordering::Relaxed));
        }
        let (word, bit) = position(key);
        words[word].fetch_or(bit, Ordering::Relaxed);
    }
}

fn position(key: &LockKey) -> (usize, u64) {
    let bit = (key.cached_hash() >> 16) as usize % FILTER_BITS;
    (bit / 64, 1 << (bit % 64))
}

/// The group arguments that `lua/lib/group_hold.lua` describes, which follow a script's own keys and arguments.
pub(crate) struct GroupArgs<'a> {
    pub layout: KeyLayout,
    pub node: &'a str,
    /// See [`clock_estimate_us`](crate::scripted::encode::clock_estimate_us).
    pub clock_estimate_us: Option<u64>,
    /// A lock, or a hold key, whose owner the script is then about.
    pub key: &'a LockKey,
}

impl GroupArgs<'_> {
    /// `last_arg` depends on the script.
    pub fn append_to(&self, args: &mut ScriptArgs, last_arg: &[u8]) {
        let owner = self.key.holder().unwrap_or_default();
        args.add_keys(&group_keys(self.layout, &self.key.lock(), owner).each_ref().map(Vec::as_slice));
        args.move_policy = MovePolicy::Wait;
        args.push(owner).push(self.node.as_bytes()).push_optional(self.clock_estimate_us).push(last_arg);
    }
}

/// The sorted set of the group of `lock`, and the guard key of `owner`.
pub(crate) fn group_keys(layout: KeyLayout, lock: &LockKey, owner: &[u8]) -> [Vec<u8>; 2] {
    [layout.holds_key(lock), layout.guard_key(lock, owner)]
}

/// The room with which `lua/lib/group_hold.lua` lets a hold in `mode` be written where it fits.
pub(crate) fn join_options(mode: LockMode) -> Vec<u8> {
    let mut options = Vec::new();
    if !mode.is_exclusive() {
        mode.write(&mut options);
    }
    options
}

/// Whether a script that lacked the group's keys has met a group.
#[inline]
pub(crate) fn shows_group(reply: &Reply) -> bool {
    let Reply::Array(parts) = reply else { return false };
    match &parts[..] {
        [Text(status)] => status == b"group",
        [Text(status), Text(value), ..] => status == b"held" && is_group_marker(value),
        _ => false,
    }
}

/// Whether a script has met a group and done nothing. If it was sent with the group's keys, a stalled slot move has removed them.
#[inline]
pub(crate) fn asks_for_group_keys(reply: &Reply) -> bool {
    matches!(reply, Reply::Array(parts) if matches!(&parts[..], [Text(status)] if status == b"group"))
}

/// `held`, with the same value on every master of a quorum if it is a marker.
pub(crate) fn comparable(held: HeldLock) -> HeldLock {
    if is_group_marker(&held.value) { HeldLock { value: ANY_SHARED_GROUP.into(), ..held } } else { held }
}

/// Which holds of a group to read.
#[derive(Debug, Clone, Copy)]
pub enum HoldSelection {
    /// The hold that the hold key names.
    OfHolder,
    WithFence(Fence),
    /// At least this many, unless there are fewer.
    Some(usize),
}

impl HoldSelection {
    pub(crate) fn to_options(self) -> Vec<u8> {
        match self {
            HoldSelection::OfHolder => Vec::new(),
            HoldSelection::WithFence(fence) => format!("f{}", fence.0).into_bytes(),
            HoldSelection::Some(count) => format!("n{count}").into_bytes(),
        }
    }
}

/// A lock and the selected holds of its group.
#[derive(Debug, Clone, Default)]
pub struct LockHolds {
    /// The lock key's value, which is a marker if there is a group.
    pub lock: Option<HeldLock>,
    /// In the order of their fences.
    pub holds: Vec<HeldLock>,
    pub holder_count: u64,
    pub used_permits: u64,
}

impl LockHolds {
    /// Parses the reply of `lua/read_group.lua`.
    pub(crate) fn parse(reply: &Reply) -> Result<LockHolds> {
        Ok(match reply.as_array()? {
            [Text(_)] => LockHolds::default(),
            [Text(_), Text(value), Integer(pttl)] => {
                LockHolds { lock: Some(HeldLock::new(value, *pttl)), ..LockHolds::default() }
            }
            [Text(_), Text(marker), Integer(pttl), Integer(count), Integer(used), holds @ ..] => {
                let mut holds = parse_holds(holds)?;
                sort_by_fence(&mut holds);
                let [holder_count, used_permits] = [count, used].map(|number| u64::try_from(*number).unwrap_or(0));
                LockHolds { lock: Some(HeldLock::new(marker, *pttl)), holds, holder_count, used_permits }
            }
            _ => return Err(unexpected_reply()),
        })
    }

    pub fn has_group(&self) -> bool {
        self.lock.as_ref().is_some_and(|lock| is_group_marker(&lock.value))
    }

    /// The one selected hold if there is a group, and otherwise the lock.
    pub fn into_hold(mut self) -> Option<HeldLock> {
        if self.has_group() { self.holds.pop() } else { self.lock }
    }
}

pub(crate) fn sort_by_fence(holds: &mut [HeldLock]) {
    holds.sort_by_cached_key(|hold| LockValue::parse(&hold.value).map(|fields| fields.fence));
}

/// Parses pairs of a value and its remaining lease.
pub(crate) fn parse_holds(parts: &[Reply]) -> Result<Vec<HeldLock>> {
    let parse = |pair: &[Reply]| match pair {
        [Text(value), Integer(left_ms)] => Ok(HeldLock::new(value, *left_ms)),
        _ => Err(unexpected_reply()),
    };
    parts.chunks(2).map(parse).collect()
}

/// Why a request fails instead of waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// A shared or counted holder asks for the exclusive lock.
    Upgrade,
    /// The exclusive holder asks for a counted hold.
    HoldsExclusively,
    /// The holders have this limit, or share the lock if it is 0.
    Limit(u64),
    /// The owner holds this many permits.
    Permits(u64),
    /// The group has this many holds, which is the most.
    Holders(u64),
    /// The group uses this many permits, which is above its limit, so the owner's hold may be one that had ended.
    OverLimit(u64),
}

impl Conflict {
    /// Parses the reason and its number in a reply of `lua/lib/join.lua`.
    pub fn parse(reason: &[u8], number: i64) -> Result<Conflict> {
        Ok(match (reason, number.unsigned_abs()) {
            (b"upgrade", _) => Conflict::Upgrade,
            (b"exclusive", _) => Conflict::HoldsExclusively,
            (b"limit", limit) => Conflict::Limit(limit),
            (b"permits", permits) => Conflict::Permits(permits),
            (b"holders", count) => Conflict::Holders(count),
            (b"over_limit", permits) => Conflict::OverLimit(permits),
            _ => return Err(unexpected_reply()),
        })
    }

    pub fn to_error(self, key: &LockKey, wanted: LockMode) -> StoreError {
        let asked = wanted.limit().map_or("SHARED".to_owned(), |limit| format!("LIMIT {limit}"));
        StoreError::Conflict(match self {
            Conflict::Upgrade => {
                format!("this owner shares '{key}', and would wait for itself; release that hold first")
            }
            Conflict::HoldsExclusively => {
                format!("this owner holds '{key}' exclusively; release it before asking with {asked}")
            }
            Conflict::Limit(0) => format!("this owner holds '{key}' as SHARED; release it before asking with {asked}"),
            Conflict::Limit(limit) if wanted.limit().is_none() => {
                format!("this owner holds '{key}' with LIMIT {limit}; release it before asking with {asked}")
            }
            Conflict::Limit(limit) => {
                format!(
                    "the holders of '{key}' have LIMIT {limit}, not {asked}; use theirs, or try again when they have all left"
                )
            }
            Conflict::Permits(permits) => {
                format!("this owner holds '{key}' with PERMITS {permits}, not {}; release it first", wanted.permits())
            }
            Conflict::Holders(count) => {
                format!("'{key}' has {count} holders, which is the maximum; try again when one has left")
            }
            Conflict::OverLimit(permits) => format!(
                "this owner holds '{key}', but a failover has left {permits} permits in use with {asked}; \
                 extend the hold if you still use it, or else release it and ask again"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_knows_recent_keys_and_never_fills_up() {
        let known = KnownGroups::default();
        let key = |number: usize| LockKey::new(0, &number.to_le_bytes());
        for number in 0..FILTER_BITS {
            known.insert(&key(number));
            assert!(known.contains(&key(number)));
        }
        let strangers = (FILTER_BITS..FILTER_BITS + 16_000).filter(|number| known.contains(&key(*number))).count();
        assert!(strangers < 1200, "{strangers}");
    }
}
