//! Names of the bookkeeping keys that Lockgate stores next to locks, such as fence counters and wait queues. All start with `lockgate:`.

use std::borrow::Cow;

use lockgate_core::domain::{CallId, LockKey};
use lockgate_core::locks::wait::fingerprint;
use lockgate_upstream::capabilities::{Capabilities, Capability};
use lockgate_upstream::cluster::slot::{Slot, hash_tag_of};

/// Keys under this prefix are reserved and cannot be locks.
pub(crate) const RESERVED_KEY_PREFIX: &[u8] = b"lockgate:";

/// The key of the fence counter outside a cluster.
pub const FENCE_COUNTER_KEY: &[u8] = b"lockgate:fence";

/// The prefix of wait queue keys, in which nodes register their waiters.
pub const QUEUE_KEY_PREFIX: &[u8] = b"lockgate:q:";

/// The prefixes of the sorted set with a lock's shared or counted holds, and of the keys that `LOCK.GUARD` watches for them.
const HOLDS_KEY_PREFIX: &[u8] = b"lockgate:h:";
const GUARD_KEY_PREFIX: &[u8] = b"lockgate:g:";

/// The prefix of the highest version that has asked for a lock with `SUPERSEDE`.
const VERSION_KEY_PREFIX: &[u8] = b"lockgate:v:";

/// The key of the lease that makes one Lockgate node the leader. It is in the database that the upstream URL selects.
pub const LEADER_LEASE_KEY: &[u8] = b"lockgate:leader";

/// The freezes of all databases. It is in the database that the upstream URL selects.
pub const FREEZES_KEY: &[u8] = b"lockgate:freezes";

/// The families and scripts that were detected as locks. It is in the database that the upstream URL selects.
pub const DETECTED_KEY: &[u8] = b"lockgate:detected";

/// The priorities that waiters have been promoted to. It is in the database that the upstream URL selects.
pub const PROMOTIONS_KEY: &[u8] = b"lockgate:promotions";

/// The hash in which a master lists the nodes that keep leases, and the hash with their notes during a recovery.
const ROSTER_KEY: &[u8] = b"lockgate:nodes";
const NOTES_KEY: &[u8] = b"lockgate:notes";
const SLOT_ROSTER_KEY: &[u8] = b"lockgate:slots";
const SLOT_NOTES_KEY: &[u8] = b"lockgate:slot-notes";

/// Returns the names of a master's roster and notes. In a cluster they are in its first slot, and a second such hash in its steady slot has
/// what must not wander during a resharding: the register, and the manifests of the lease indexes.
pub fn roster_keys(first_slot: Option<Slot>) -> [Vec<u8>; 2] {
    [ROSTER_KEY, NOTES_KEY].map(|name| match first_slot {
        Some(slot) => [name, b":{", slot.hash_tag().as_bytes(), b"}"].concat(),
        None => name.to_vec(),
    })
}

/// Returns the names of the roster and the notes of a master's rounds for slots. They are in its `steady_slot`, and soon expire.
pub fn slot_roster_keys(steady_slot: Slot) -> [Vec<u8>; 2] {
    [SLOT_ROSTER_KEY, SLOT_NOTES_KEY].map(|name| [name, b":{", steady_slot.hash_tag().as_bytes(), b"}"].concat())
}

/// Returns the name of one `part` of the list in which `node` names its leases. In a cluster it is in the roster's slot.
pub fn stored_names_key(first_slot: Option<Slot>, node: &str, part: &str) -> Vec<u8> {
    let tag = first_slot.map(|slot| format!("{{{}}}:", slot.hash_tag())).unwrap_or_default();
    format!("lockgate:leases:{tag}{node}:{part}").into_bytes()
}

const TEST_LOCK_PREFIX: &str = "lockgate:test:";
const TEST_COUNTER_PREFIX: &[u8] = b"lockgate:test:fence:";

/// Returns the name of a lock on which Lockgate tests the upstream. In a cluster it is in `slot`.
pub fn test_lock_name(id: &str, slot: Option<Slot>) -> Vec<u8> {
    let tag = slot.map(|slot| format!("{{{}}}:", slot.hash_tag())).unwrap_or_default();
    format!("{TEST_LOCK_PREFIX}{tag}{id}").into_bytes()
}

/// How the keys of fence counters and wait queues are named.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KeyLayout {
    /// Outside a cluster: one fence counter serves all locks of a database.
    #[default]
    PerDatabase,
    /// In a cluster: a hash tag puts the counter and the queue in their lock's slot, even if the lock's name contains braces.
    BySlot,
    /// Behind one endpoint that is sharded. Like `BySlot`, but a queue reuses its lock's own hash tag, because some services take another
    /// part of a name with two tags than a cluster does.
    Sharded,
}

/// Follows [`QUEUE_KEY_PREFIX`] where the lock's own hash tag places the queue.
const OWN_TAG_MARK: &[u8] = b"=";

impl KeyLayout {
    /// This layout, or the one that a sharded endpoint needs instead.
    #[inline]
    pub(crate) fn adapted_to(self, capabilities: &Capabilities) -> KeyLayout {
        if capabilities.lacks(Capability::CrossSlotScripts) && self == KeyLayout::PerDatabase {
            KeyLayout::Sharded
        } else {
            self
        }
    }

    #[inline]
    pub(crate) fn fence_counter_key(self, key: &LockKey) -> Cow<'static, [u8]> {
        // `lockgate check` waits for no recovery, and raising the real counter before one would hide what the master has lost.
        if key.name.starts_with(TEST_LOCK_PREFIX.as_bytes()) {
            return Cow::Owned(self.key_beside(TEST_COUNTER_PREFIX, key));
        }
        self.counter_key_of_slot(self.counter_slot(key))
    }

    /// The slot that has the counter of `key`; `None` if one counter serves the database.
    #[inline]
    pub(crate) fn counter_slot(self, key: &LockKey) -> Option<Slot> {
        (self != KeyLayout::PerDatabase).then(|| Slot::for_key(key.lock_name()))
    }

    #[inline]
    pub fn counter_key_of_slot(self, slot: Option<Slot>) -> Cow<'static, [u8]> {
        match slot.filter(|_| self != KeyLayout::PerDatabase) {
            None => Cow::Borrowed(FENCE_COUNTER_KEY),
            Some(slot) => Cow::Owned([FENCE_COUNTER_KEY, b":{", slot.hash_tag().as_bytes(), b"}"].concat()),
        }
    }

    /// Returns the name of the Redis hash in which each node registers its next waiter for `key`. The hash exists only while there are
    /// waiters.
    pub fn queue_key(self, key: &LockKey) -> Vec<u8> {
        self.key_beside(QUEUE_KEY_PREFIX, key)
    }

    pub fn version_key(self, key: &LockKey) -> Vec<u8> {
        self.key_beside(VERSION_KEY_PREFIX, key)
    }

    pub fn holds_key(self, key: &LockKey) -> Vec<u8> {
        self.key_beside(HOLDS_KEY_PREFIX, key)
    }

    /// The owner is hashed, because it could contain a hash tag. The empty owner stands for all.
    pub fn guard_key(self, key: &LockKey, owner: &[u8]) -> Vec<u8> {
        let mut name = self.key_beside(GUARD_KEY_PREFIX, key);
        name.push(b':');
        CallId(fingerprint(owner)).append_base36(&mut name);
        name
    }

    /// A name in the slot of `key`.
    #[inline]
    fn key_beside(self, prefix: &[u8], key: &LockKey) -> Vec<u8> {
        match self {
            KeyLayout::PerDatabase => [prefix, &*key.name].concat(),
            KeyLayout::Sharded if hash_tag_of(&key.name).is_some() => [prefix, OWN_TAG_MARK, &key.name].concat(),
            KeyLayout::BySlot | KeyLayout::Sharded => {
                let tag = Slot::for_key(&key.name).hash_tag();
                [prefix, b"{", tag.as_bytes(), b"}:", &key.name].concat()
            }
        }
    }

    pub fn lock_name_of_queue(self, queue_key: &[u8]) -> Option<&[u8]> {
        let rest = queue_key.strip_prefix(QUEUE_KEY_PREFIX)?;
        match self {
            KeyLayout::PerDatabase => Some(rest),
            KeyLayout::Sharded if rest.starts_with(OWN_TAG_MARK) => rest.strip_prefix(OWN_TAG_MARK),
            KeyLayout::BySlot | KeyLayout::Sharded => {
                let rest = rest.strip_prefix(b"{")?;
                let end = memchr::memchr(b'}', rest)?;
                rest[end + 1..].strip_prefix(b":")
            }
        }
    }
}

/// The number of fence counters on each quorum master. Requests for different keys can arrive out of fence order, and a fence that is lower
/// than its counter costs a second round trip. Spreading keys over more counters makes that rarer.
const QUORUM_FENCE_COUNTERS: u32 = 16;

/// Returns a key in the slot of `key` that is never created, for writes that must have no effect.
pub(crate) fn unused_slot_key(key: &[u8]) -> Vec<u8> {
    Slot::for_key(key).absent_key()
}

/// Returns the name of a marker key. A quorum master sets the marker if the lock's fence was not above the master's fence counter. The
/// marker lives as long as the lock.
pub(crate) fn low_fence_marker_key(key: &LockKey) -> Vec<u8> {
    [b"lockgate:low:", &key.name[..]].concat()
}

/// Returns the key in which the nodes of a quorum register the ranks of their best waiters for `key`.
pub(crate) fn turn_key(key: &LockKey) -> Vec<u8> {
    [b"lockgate:turn:", &key.name[..]].concat()
}

/// Returns the key by which `node` recognizes that a quorum master has restarted with its recent data.
pub(crate) fn restart_mark_key(node: &str) -> Vec<u8> {
    [b"lockgate:mark:", node.as_bytes()].concat()
}

/// Returns the fence counter for `key` on the masters of a quorum. The mapping must be the same on every node and in every version.
pub fn quorum_fence_counter_key(key: &LockKey) -> Vec<u8> {
    let hash = key.name.iter().fold(0x811C_9DC5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    [FENCE_COUNTER_KEY, b":", itoa::Buffer::new().format((hash >> 16) % QUORUM_FENCE_COUNTERS).as_bytes()].concat()
}

/// The key in which a quorum master stores its run ID and how long its votes are ignored after a restart. Each database with locks has one.
pub const RESTART_RECORD_KEY: &[u8] = b"lockgate:life";

/// Shorthand for [`KeyLayout::queue_key`] outside a cluster.
pub fn queue_key(key: &LockKey) -> Vec<u8> {
    [QUEUE_KEY_PREFIX, &*key.name].concat()
}

#[inline]
pub fn is_reserved_key(name: &[u8]) -> bool {
    name.starts_with(RESERVED_KEY_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn without_slots_names_are_short_and_one_counter_serves_all() {
        let key = LockKey::new(0, b"{a}b");
        assert_eq!(KeyLayout::PerDatabase.queue_key(&key), b"lockgate:q:{a}b");
        assert_eq!(KeyLayout::PerDatabase.lock_name_of_queue(b"lockgate:q:{a}b"), Some(&b"{a}b"[..]));
        assert_eq!(&*KeyLayout::PerDatabase.fence_counter_key(&key), b"lockgate:fence");
    }

    proptest! {
        #[test]
        fn companion_keys_share_the_slot_of_their_lock(
            name in proptest::collection::vec(prop_oneof![Just(b'{'), Just(b'}'), Just(b':'), any::<u8>()], 0..12),
        ) {
            let key = LockKey::new(0, &name);
            let slot = Slot::for_key(&name);
            for layout in [KeyLayout::BySlot, KeyLayout::Sharded] {
                let queue_key = layout.queue_key(&key);
                for companion in [&queue_key, &layout.holds_key(&key), &layout.guard_key(&key, b"{a}")] {
                    prop_assert_eq!(Slot::for_key(companion), slot);
                }
                prop_assert_eq!(Slot::for_key(&layout.fence_counter_key(&key)), slot);
                prop_assert_eq!(layout.lock_name_of_queue(&queue_key), Some(&name[..]));
            }
        }
    }
}
