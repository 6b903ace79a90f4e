//! A small summary of a set of lock keys, which nodes exchange.

use std::ops::BitOr;

use crate::domain::LockKey;
use crate::hash::stable_key_hash;

/// One bit for each key, chosen by a hash that all nodes share. A key that is not in the set can seem to be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct KeyMask(pub u64);

impl KeyMask {
    pub const ALL: KeyMask = KeyMask(u64::MAX);

    #[inline]
    pub fn of(key: &LockKey) -> KeyMask {
        // The multiplication spreads the name's last byte over the highest bits.
        KeyMask(1 << (stable_key_hash(key.db, &key.name).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 58))
    }

    #[inline]
    pub fn may_contain(self, key: &LockKey) -> bool {
        self.0 != 0 && self.0 & KeyMask::of(key).0 != 0
    }
}

impl BitOr for KeyMask {
    type Output = KeyMask;

    fn bitor(self, other: KeyMask) -> KeyMask {
        KeyMask(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mask_has_its_key_and_few_similar_ones() {
        let keys: Vec<LockKey> = (0..6400).map(|number| LockKey::new(0, format!("lock:{number}").as_bytes())).collect();
        for key in &keys[..20] {
            let mask = KeyMask::of(key);
            assert!(mask.may_contain(key) && !KeyMask::default().may_contain(key));
            assert!((50..200).contains(&keys.iter().filter(|other| mask.may_contain(other)).count()));
        }
    }
}
