//! Groups keys whose names differ only in IDs.

use std::collections::{BTreeMap, HashMap};

use lockgate_core::detect::to_family_glob;

pub(super) const MAX_TRACKED_KEYS: usize = 200_000;
/// The bookkeeping of Lockgate and Redisson, which is written much like a lock.
const INTERNAL_KEY_PREFIXES: [&[u8]; 3] = [b"lockgate:", b"redisson_unlock_latch:", b"redisson_lock_timeout:"];

/// Groups the keys by their glob, and leaves out internal ones.
pub(super) fn group_by_pattern<T>(keys: &HashMap<Vec<u8>, T>) -> BTreeMap<String, Vec<(&[u8], &T)>> {
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (name, key) in keys {
        if !INTERNAL_KEY_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            groups.entry(key_to_glob(name)).or_default().push((&name[..], key));
        }
    }
    groups
}

/// The glob of the key's family, which has a `*` for each ID.
pub fn key_to_glob(name: &[u8]) -> String {
    String::from_utf8_lossy(&to_family_glob(name)).into_owned()
}
