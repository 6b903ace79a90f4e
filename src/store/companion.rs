//! Names of the companion keys that Lockgate stores next to locks. They all start with `lockgate:`.

use std::borrow::Cow;

use crate::domain::LockKey;
use crate::testing::injected_bug;
use crate::upstream::cluster::slot::Slot;

/// Keys under this prefix are reserved and cannot be locks.
pub const PREFIX: &[u8] = b"lockgate:";

/// The key of the fence counter outside a cluster.
pub const FENCE_COUNTER: &[u8] = b"lockgate:fence";

/// The prefix of the keys that hold waiter registrations.
pub const QUEUE_PREFIX: &[u8] = b"lockgate:q:";

/// The key of the leader lease, in the database of the upstream URL.
pub const LEADER: &[u8] = b"lockgate:leader";

/// The naming scheme for companion keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Layout {
    /// Outside a cluster: one fence counter serves all locks of a database.
    #[default]
    Plain,
    /// In a cluster: a hash tag puts each companion key in its lock's slot, even if the lock's name contains braces.
    BySlot,
}

impl Layout {
    /// Returns the name of the fence counter for `key`.
    pub fn fence_counter(self, key: &LockKey) -> Cow<'static, [u8]> {
        match self {
            Layout::Plain => Cow::Borrowed(FENCE_COUNTER),
            Layout::BySlot => {
                let tag = Slot::of(&key.name).tag();
                Cow::Owned([FENCE_COUNTER, b":{", tag.as_bytes(), b"}"].concat())
            }
        }
    }

    /// Returns the name of the hash in which each node registers its best waiter for `key`. The hash exists only while there are waiters.
    pub fn queue(self, key: &LockKey) -> Vec<u8> {
        match self {
            Layout::Plain => queue(key),
            Layout::BySlot => {
                let tag = Slot::of(&key.name).tag();
                let tag: &[u8] = if injected_bug("tag-queue-with-lock-name") { &key.name[..] } else { tag.as_bytes() };
                [QUEUE_PREFIX, b"{", tag, b"}:", &key.name].concat()
            }
        }
    }

    /// Returns the name of the lock that a queue key belongs to.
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

/// The fence counters on each master of a quorum. Calls on different keys reach the masters in different orders, and a fence that arrives
/// after a higher one on the same counter costs a second round trip. More counters make that rarer.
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

/// Returns a key in the slot of `key` that is never created, for writes that must have no effect.
pub fn absent(key: &[u8]) -> Vec<u8> {
    [b"lockgate:absent:{", Slot::of(key).tag().as_bytes(), b"}"].concat()
}

/// Returns the key with which a quorum master marks that the fence in `key` did not exceed its counter. The marker ends with the lock.
pub fn low_fence(key: &LockKey) -> Vec<u8> {
    [b"lockgate:low:", &key.name[..]].concat()
}

/// Returns the fence counter for `key` on the masters of a quorum. The mapping must be the same on every node and in every version.
pub fn shared_counter(key: &LockKey) -> &'static [u8] {
    let hash = key.name.iter().fold(0x811C_9DC5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    SHARED_COUNTERS[(hash >> 16) as usize % SHARED_COUNTERS.len()]
}

/// The key in which a quorum master records its run ID and restart guard, in each database with locks.
pub const LIFE: &[u8] = b"lockgate:life";

/// Shorthand for [`Layout::queue_key`] outside a cluster.
pub fn queue(key: &LockKey) -> Vec<u8> {
    [QUEUE_PREFIX, &*key.name].concat()
}

/// Whether `name` has the prefix that is reserved for companion keys.
pub fn is_own(name: &[u8]) -> bool {
    name.starts_with(PREFIX) && !injected_bug("allow-reserved-lock-names")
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
