//! The list of leased keys that a stopping node stores upstream if no peer takes its leases. A later node reads the keys, and keeps the
//! leases of those that still have the same hold.

use super::inheritance::HeldLease;
use super::record::KeyState;
use crate::domain::LockKey;
use crate::hash::stable_hash;
use crate::value::LockValue;

/// A chunk ends with the key that takes it beyond this size.
const CHUNK_BYTES: usize = 32 << 10;
/// How long the name of a lock without an expiry waits for the next node.
const NO_EXPIRY_KEPT_MS: u64 = 30 * 86_400_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredLease {
    pub key: LockKey,
    hold_id: u64,
}

/// A part of the list. Each lease is its database (`u32`), hold ID (`u64`) and name length (`u32`) in little endian, then its name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseChunk {
    pub bytes: Vec<u8>,
    /// The rest of the longest lease.
    pub left_ms: u64,
}

/// A repeat changes a `LOCK.*` value, but not its fence.
fn hold_id(value: &[u8]) -> u64 {
    LockValue::parse(value).map_or_else(|| stable_hash(&[value]), |fields| fields.fence.0)
}

impl StoredLease {
    /// Whether a key in `state` still has the listed hold. Any other value may be data.
    pub fn is_held_in(&self, state: KeyState<'_>) -> bool {
        matches!(state, KeyState::Present { content: Ok(value), .. } if hold_id(value) == self.hold_id)
    }
}

impl LeaseChunk {
    pub fn encode(leases: impl IntoIterator<Item = HeldLease>) -> Vec<LeaseChunk> {
        let mut chunks = Vec::new();
        let mut chunk = LeaseChunk::default();
        for HeldLease { key, value, left_ms } in leases {
            chunk.bytes.extend(key.db.to_le_bytes());
            chunk.bytes.extend(hold_id(&value).to_le_bytes());
            chunk.bytes.extend((key.name.len() as u32).to_le_bytes());
            chunk.bytes.extend_from_slice(&key.name);
            chunk.left_ms = chunk.left_ms.max(left_ms.unwrap_or(NO_EXPIRY_KEPT_MS));
            if chunk.bytes.len() >= CHUNK_BYTES {
                chunks.push(std::mem::take(&mut chunk));
            }
        }
        chunks.extend(Some(chunk).filter(|chunk| !chunk.bytes.is_empty()));
        chunks
    }

    /// Ignores an incomplete lease at the end.
    pub fn decode(mut bytes: &[u8]) -> Vec<StoredLease> {
        let next_lease = || {
            let (db, rest) = bytes.split_first_chunk()?;
            let (hold_id, rest) = rest.split_first_chunk()?;
            let (name_len, rest) = rest.split_first_chunk()?;
            let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*name_len) as usize)?;
            bytes = rest;
            Some(StoredLease {
                key: LockKey::new(u32::from_le_bytes(*db), name),
                hold_id: u64::from_le_bytes(*hold_id),
            })
        };
        std::iter::from_fn(next_lease).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(number: u32) -> HeldLease {
        let key = LockKey::new(number % 3, format!("job:{number}").as_bytes());
        HeldLease { key, value: b"token".to_vec(), left_ms: Some(number.into()) }
    }

    #[test]
    fn chunks_have_every_key_and_last_as_long_as_their_leases() {
        let leases: Vec<HeldLease> = (0..5000).map(lease).collect();
        let chunks = LeaseChunk::encode(leases.clone());
        assert_eq!((chunks.len(), chunks[3].left_ms), (4, 4999));
        let decoded = chunks.iter().flat_map(|chunk| LeaseChunk::decode(&chunk.bytes));
        assert!(decoded.map(|stored| stored.key).eq(leases.into_iter().map(|lease| lease.key)));
    }

    #[test]
    fn a_truncated_chunk_yields_its_complete_leases() {
        let bytes = LeaseChunk::encode([lease(1), lease(2)]).remove(0).bytes;
        for len in 0..bytes.len() {
            assert_eq!(LeaseChunk::decode(&bytes[..len]).len(), len * 2 / bytes.len());
        }
    }

    #[test]
    fn only_the_listed_hold_becomes_a_lease() {
        let stored = LeaseChunk::decode(&LeaseChunk::encode([lease(1)])[0].bytes).remove(0);
        let with = |content| KeyState::Present { content, left_ms: Some(9) };
        assert!(stored.is_held_in(with(Ok(b"token"))));
        for state in [with(Ok(b"other")), with(Err(crate::reclaim::Unprotected::Type)), KeyState::Absent] {
            assert!(!stored.is_held_in(state));
        }
    }
}
