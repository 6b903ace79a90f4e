//! Follows the groups in which this node has leases. A group's marker changes with every holder, so its holds are compared with the
//! ledger only when its revision does.

use lockgate_core::domain::{FastMap, FastSet, LockKey};
use lockgate_core::group::GroupMarker;

#[derive(Default)]
struct CheckedGroup {
    /// When the group began, and its revision.
    version: (u64, u64),
    /// Some of these holds may have ended.
    hold_keys: FastSet<LockKey>,
    prune_at_len: usize,
}

#[derive(Default)]
pub struct GroupLeases {
    groups: FastMap<LockKey, CheckedGroup>,
    changed: FastSet<LockKey>,
}

impl GroupLeases {
    pub fn on_key_changed(&mut self, lock: &LockKey) {
        if self.groups.contains_key(lock) {
            self.changed.insert(lock.clone());
        }
    }

    /// The locks that have to be read again, because a change has ended their tracking.
    pub fn take_changed(&mut self) -> impl Iterator<Item = LockKey> {
        self.changed.drain()
    }

    /// Records the `value` that was read for a check of `key`, a lock or a hold key. Returns the holds that may have been cut short.
    pub fn on_read(
        &mut self,
        key: &LockKey,
        value: Option<&[u8]>,
        has_lease: impl Fn(&LockKey) -> bool,
    ) -> FastSet<LockKey> {
        if self.groups.is_empty() && key.holder().is_none() {
            return FastSet::default();
        }
        let lock = key.lock();
        let version = value.and_then(GroupMarker::parse).map(|marker| (marker.since_ms, marker.revision));
        let mut group = self.groups.remove(&lock).unwrap_or_default();
        let mut outdated = FastSet::default();
        if version != Some(group.version) {
            group.hold_keys.retain(&has_lease);
            outdated.extend(group.hold_keys.iter().filter(|hold_key| *hold_key != key).cloned());
        }
        group.hold_keys.extend(key.holder().and(version).map(|_| key.clone()));
        if group.hold_keys.len() >= group.prune_at_len {
            group.hold_keys.retain(has_lease);
            group.prune_at_len = 2 * group.hold_keys.len();
        }
        if let Some(version) = version.filter(|_| !group.hold_keys.is_empty()) {
            self.groups.insert(lock.into_owned(), CheckedGroup { version, ..group });
        }
        outdated
    }

    /// Every lease is checked again after this.
    pub fn clear(&mut self) {
        *self = GroupLeases::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_are_checked_again_only_for_a_new_revision_or_without_a_group() {
        let mut leases = GroupLeases::default();
        let lock = LockKey::new(0, b"k");
        let mut read = |key: &LockKey, state: Option<(u64, u64)>| {
            let marker = state.map(|(count, revision)| {
                format!("\x1f0\x1f1\x1f5\x1f:0\x1flockgate:group 0 {count} 1 9 {revision} 1 1 0")
            });
            Vec::from_iter(leases.on_read(key, marker.as_ref().map(String::as_bytes), |_| true))
        };
        let ann = lock.for_holder(b"ann");
        assert_eq!([read(&ann, Some((1, 0))), read(&lock, Some((2, 0)))], [[], []]);
        assert_eq!(read(&lock, Some((1, 1))), std::slice::from_ref(&ann));
        assert_eq!(read(&lock, Some((2, 1))), []);
        assert_eq!(read(&lock, None), [ann]);
        assert!(leases.groups.is_empty());
    }
}
