//! Hashes that nodes exchange. They are part of the format, so they are the same on every node and in every version.

use crate::domain::Db;

/// FNV-1a of the concatenated `parts`.
#[inline]
pub fn stable_hash(parts: &[&[u8]]) -> u64 {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3);
    parts.iter().fold(0xCBF2_9CE4_8422_2325, |hash, part| part.iter().fold(hash, add))
}

#[inline]
pub fn stable_key_hash(db: Db, name: &[u8]) -> u64 {
    stable_hash(&[&db.to_le_bytes(), name])
}
