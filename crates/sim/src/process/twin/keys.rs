//! The lock keys of a twin run.

use fastrand::Rng;

use super::calls::KeyKind;
use crate::process::plan::PRIVATE_PREFIX;
use lockgate_upstream::cluster::slot::Slot;

/// The names, after `PRIVATE_PREFIX`. A plain rule declares `lock:*`, and a fair one `fair:*`. `LOCK.GUARD` uses the fence of the first.
const KEYS: [(&str, KeyKind); 10] = [
    ("native", KeyKind::Native),
    ("lock:string", KeyKind::String),
    ("lock:mixed", KeyKind::Mixed),
    ("lock:hash", KeyKind::Hash),
    ("lock:zset", KeyKind::SortedSet),
    ("fair:string", KeyKind::String),
    ("fair:other", KeyKind::String),
    ("fair:mixed", KeyKind::Mixed),
    ("fair:hash", KeyKind::Hash),
    ("fair:zset", KeyKind::SortedSet),
];
const KEYS_PER_SLOT: usize = 4;

pub struct Key {
    pub name: String,
    pub kind: KeyKind,
    /// The index of the key whose fence `LOCK.GUARD` uses.
    pub guard: usize,
}

/// The full name of a key, in `slot` if the upstream is a cluster.
pub fn key_name(name: &str, slot: Option<usize>) -> String {
    let slot = slot.and_then(|slot| Slot::from_number(u16::try_from(slot).ok()?));
    format!("{PRIVATE_PREFIX}{name}{}", slot.map(|slot| format!(":{{{}}}", slot.hash_tag())).unwrap_or_default())
}

pub fn all_keys() -> Vec<Key> {
    KEYS.iter().map(|(name, kind)| Key { name: key_name(name, None), kind: *kind, guard: 0 }).collect()
}

/// The first key and some others in each of `slots`.
pub fn keys_in_slots(slots: &[usize], rng: &mut Rng) -> Vec<Key> {
    let mut keys = Vec::new();
    for slot in slots {
        let mut drawn = KEYS;
        let guard = keys.len();
        rng.shuffle(&mut drawn[1..]);
        let key = |(name, kind): &(&str, KeyKind)| Key { name: key_name(name, Some(*slot)), kind: *kind, guard };
        keys.extend(drawn[..KEYS_PER_SLOT].iter().map(key));
    }
    keys
}
