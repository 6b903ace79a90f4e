//! The keys that are kept beside held locks. All begin with `lockgate:`; this is the only place that names them.

use std::borrow::Cow;

use crate::domain::LockKey;
use crate::upstream::cluster::slot::Slot;

/// Keys under this prefix are reserved and cannot be locks.
pub const PREFIX: &[u8] = b"lockgate:";

/// The fence counter of an upstream without slots.
pub const FENCE_COUNTER: &[u8] = b"lockgate:fence";

/// What the keys of queues begin with.
pub const QUEUE_PREFIX: &[u8] = b"lockgate:q:";

/// The lock on leading the nodes of an upstream, in the database of its URL.
pub const LEADER: &[u8] = b"lockgate:leader";

/// How the keys beside locks are named.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Layout {
    /// The upstream has no slots: one counter serves all locks of a database.
    #[default]
    Plain,
    /// What belongs to a lock is in its slot, by a tag of that slot: whatever stands in the lock's name does not matter.
    BySlot,
}

impl Layout {
    /// The counter from which the fences of `key` come.
    pub fn fence_counter(self, key: &LockKey) -> Cow<'static, [u8]> {
        match self {
            Layout::Plain => Cow::Borrowed(FENCE_COUNTER),
            Layout::BySlot => {
                let tag = Slot::of(&key.name).tag();
                Cow::Owned([FENCE_COUNTER, b":{", tag.as_bytes(), b"}"].concat())
            }
        }
    }

    /// The hash in which the nodes' best waiters for `key` are registered; it exists only while somebody waits.
    pub fn queue(self, key: &LockKey) -> Vec<u8> {
        match self {
            Layout::Plain => queue(key),
            Layout::BySlot => {
                let tag = Slot::of(&key.name).tag();
                [QUEUE_PREFIX, b"{", tag.as_bytes(), b"}:", &key.name].concat()
            }
        }
    }

    /// The name of the lock whose queue this key is.
    pub fn queued_name(self, queue: &[u8]) -> Option<&[u8]> {
        let rest = queue.strip_prefix(QUEUE_PREFIX)?;
        match self {
            Layout::Plain => Some(rest),
            Layout::BySlot => {
                let rest = rest.strip_prefix(b"{")?;
                let end = memchr::memchr(b'}', rest)?;
                rest[end + 1..].strip_prefix(b":")
            }
        }
    }
}

/// Counters of fences on each master of a quorum. Calls of different keys reach the masters in different orders, and a fence that comes behind a
/// higher one of the same counter costs a second round trip: the more counters, the fewer of these.
const SHARED_COUNTERS: [&[u8]; 16] = [
    b"lockgate:fence:0",
    b"lockgate:fence:1",
    b"lockgate:fence:2",
    b"lockgate:fence:3",
    b"lockgate:fence:4",
    b"lockgate:fence:5",
    b"lockgate:fence:6",
    b"lockgate:fence:7",
    b"lockgate:fence:8",
    b"lockgate:fence:9",
    b"lockgate:fence:10",
    b"lockgate:fence:11",
    b"lockgate:fence:12",
    b"lockgate:fence:13",
    b"lockgate:fence:14",
    b"lockgate:fence:15",
];

/// A key in the slot of `key` that is never created, for writes that must change nothing.
pub fn absent(key: &[u8]) -> Vec<u8> {
    [b"lockgate:absent:{", Slot::of(key).tag().as_bytes(), b"}"].concat()
}

/// Where a master of a quorum notes that the fence in `key` was not above its counter. It ends with the lock.
pub fn low_fence(key: &LockKey) -> Vec<u8> {
    [b"lockgate:low:", &key.name[..]].concat()
}

/// The counter from which the fences of `key` come on the masters of a quorum: the same one on every node, of every version.
pub fn shared_counter(key: &LockKey) -> &'static [u8] {
    let hash = key.name.iter().fold(0x811C_9DC5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    SHARED_COUNTERS[(hash >> 16) as usize % SHARED_COUNTERS.len()]
}

/// What a master of a quorum was told last of its own life, in each database with locks.
pub const LIFE: &[u8] = b"lockgate:life";

/// [`Layout::queue`] where the upstream has no slots.
pub fn queue(key: &LockKey) -> Vec<u8> {
    [QUEUE_PREFIX, &*key.name].concat()
}

/// `true` where a lock of that name could collide with what is kept beside locks.
pub fn is_own(name: &[u8]) -> bool {
    name.starts_with(PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn without_slots_names_are_short_and_one_counter_serves_all() {
        let key = LockKey::new(0, b"{a}b");
        assert_eq!(Layout::Plain.queue(&key), b"lockgate:q:{a}b");
        assert_eq!(Layout::Plain.queued_name(b"lockgate:q:{a}b"), Some(&b"{a}b"[..]));
        assert_eq!(&*Layout::Plain.fence_counter(&key), b"lockgate:fence");
    }

    proptest! {
        #[test]
        fn what_belongs_to_a_lock_is_in_its_slot_whatever_it_is_called(
            name in proptest::collection::vec(prop_oneof![Just(b'{'), Just(b'}'), Just(b':'), any::<u8>()], 0..12),
        ) {
            let key = LockKey::new(0, &name);
            let slot = Slot::of(&name);
            let queue = Layout::BySlot.queue(&key);
            prop_assert_eq!(Slot::of(&queue), slot);
            prop_assert_eq!(Slot::of(&Layout::BySlot.fence_counter(&key)), slot);
            prop_assert_eq!(Layout::BySlot.queued_name(&queue), Some(&name[..]));
        }
    }
}
