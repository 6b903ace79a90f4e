//! Groups keys into families, as a node does.

use std::collections::{BTreeMap, HashMap};

use lockgate_core::detect::{Families, to_family_glob};
use lockgate_core::domain::LockKey;
use lockgate_core::hash::stable_hash;

pub(super) const MAX_TRACKED_KEYS: usize = 200_000;
/// The bookkeeping of Lockgate and Redisson, which is written much like a lock.
const INTERNAL_KEY_PREFIXES: [&[u8]; 3] = [b"lockgate:", b"redisson_unlock_latch:", b"redisson_lock_timeout:"];

/// Groups the keys by their glob, and leaves out internal ones. `token_of` gives a value with which a key was taken like a lock. Only such
/// keys widen a family.
pub(super) fn group_by_pattern<T>(
    keys: &HashMap<Vec<u8>, T>,
    token_of: impl Fn(&T) -> Option<&[u8]>,
) -> BTreeMap<String, Vec<(&[u8], &T)>> {
    let is_internal = |name: &[u8]| INTERNAL_KEY_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let mut keys: Vec<_> =
        keys.iter().map(|(name, key)| (&name[..], key)).filter(|(name, _)| !is_internal(name)).collect();
    // In alphabetical order, neighbours would share longer prefixes than their kind does.
    keys.sort_by_cached_key(|(name, _)| stable_hash(&[name]));
    let mut families = Families::new(usize::MAX);
    for (name, token) in keys.iter().filter_map(|(name, key)| Some((name, token_of(key)?))) {
        families.detect(&LockKey::new(0, name), token, true, 0);
    }
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (name, key) in keys {
        let family = token_of(key).and_then(|token| families.find(0, name).filter(|family| family.tokens.fits(token)));
        let glob =
            family.map_or_else(|| key_to_glob(name), |family| String::from_utf8_lossy(&family.pattern.glob).into());
        groups.entry(glob).or_default().push((name, key));
    }
    groups
}

/// The key's name with a `*` for each ID.
pub fn key_to_glob(name: &[u8]) -> String {
    String::from_utf8_lossy(&to_family_glob(name)).into_owned()
}
