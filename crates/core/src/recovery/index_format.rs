//! Encodes and decodes the chunks of a lease index, in which a node stores the keys of its leases upstream. A successor reads those keys
//! from the master, so no stored byte is ever written to a lock's key.
//!
//! All numbers are in little endian. A key is its database (`u32`), hold ID (`u64`) and length (`u32`), and then its name. After the keys
//! comes a header with the length `u32::MAX`. Its other fields are the number of handover records and the chunk's checksum. The handover
//! records follow, each after the position of its key (`u32`), and then released tokens.

use super::handover::{HandoverRecord, LastState};
use super::record::{KeyState, Origin};
use super::released::RELEASED_TOKEN_BYTES;
use super::snapshot::Snapshot;
use crate::domain::{Db, LockKey};
use crate::hash::stable_hash;
use crate::value::LockValue;

/// A chunk ends with the key that takes it beyond this size.
pub const CHUNK_BYTES: usize = 32 << 10;
const END_OF_KEYS: u32 = u32::MAX;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexedKey {
    pub key: LockKey,
    hold_id: u64,
    /// Only a node that stops stores this.
    pub handover: Option<HandoverRecord>,
}

/// Tells a hold from data that has replaced it. It stays the same when a hold is repeated, or a library counts or renews its holders.
pub(super) fn hold_id(value: &[u8]) -> u64 {
    match Snapshot::parse(value) {
        Some(lock) => stable_hash(&[lock.holders().chain(lock.names()).next().unwrap_or_default()]),
        None => whole_value_id(value),
    }
}

/// The only hold ID that format 4 knows.
pub(super) fn whole_value_id(value: &[u8]) -> u64 {
    LockValue::parse(value).map_or_else(|| stable_hash(&[value]), |fields| fields.fence.0)
}

impl IndexedKey {
    /// Whether the key may exist, so that a successor has to read it.
    pub fn needs_read(&self) -> bool {
        self.handover.as_ref().is_none_or(|handover| handover.state != LastState::Ended)
    }

    /// How a successor records the `state` that it has read, or `None` if the indexed hold has ended. `is_current` says that the node of
    /// the index still runs. A different value then means that the lock was changed through another node.
    pub fn origin_of(&self, state: KeyState<'_>, is_current: bool) -> Option<Origin> {
        match self.handover.as_ref().map(|handover| (handover.state, handover.number)) {
            _ if state == KeyState::Absent => None,
            Some((LastState::Unclaimed, _)) => Some(Origin::Write),
            _ if self.is_held_in(state) => Some(Origin::Take),
            Some((LastState::Lock, number)) if is_current && !self.has_become_data(number, state) => {
                Some(Origin::WriteToLock(number))
            }
            _ => None,
        }
    }

    /// Whether something other than a `LOCK.*` hold has replaced such a hold. The ID of a `LOCK.*` hold is its fence, which is at most the
    /// `number` of its record. The ID of a library's hold is a hash, which is that small once in ten thousand times.
    fn has_become_data(&self, number: u64, state: KeyState<'_>) -> bool {
        let is_hold =
            matches!(state, KeyState::Present { content: Ok(value), .. } if LockValue::parse(value).is_some());
        self.hold_id <= number && !is_hold
    }

    /// Whether a key in `state` still has the indexed hold. Any other value may be data.
    pub fn is_held_in(&self, state: KeyState<'_>) -> bool {
        let KeyState::Present { content: Ok(value), .. } = state else { return false };
        let has_member = |lock: Snapshot<'_>| lock.names().any(|name| stable_hash(&[name]) == self.hold_id);
        whole_value_id(value) == self.hold_id || Snapshot::parse(value).is_some_and(has_member)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedChunk {
    pub bytes: Vec<u8>,
    pub key_count: u64,
}

/// Packs keys into chunks.
#[derive(Debug, Default)]
pub struct ChunkWriter {
    full: Vec<EncodedChunk>,
    keys: Vec<u8>,
    key_count: u32,
    trailer: Vec<u8>,
    handover_count: u32,
}

fn push_header(bytes: &mut Vec<u8>, first: u32, second: u64, len: u32) {
    bytes.extend(first.to_le_bytes());
    bytes.extend(second.to_le_bytes());
    bytes.extend(len.to_le_bytes());
}

fn take_header(bytes: &mut &[u8]) -> Option<(u32, u64, u32)> {
    let (first, rest) = bytes.split_first_chunk()?;
    let (second, rest) = rest.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    *bytes = rest;
    Some((u32::from_le_bytes(*first), u64::from_le_bytes(*second), u32::from_le_bytes(*len)))
}

fn checksum(keys: &[u8], handover_count: u32, trailer: &[u8]) -> u64 {
    stable_hash(&[keys, &handover_count.to_le_bytes(), trailer])
}

impl ChunkWriter {
    pub fn push(&mut self, db: Db, name: &[u8], hold_id: u64, handover: Option<&HandoverRecord>) {
        push_header(&mut self.keys, db, hold_id, name.len() as u32);
        self.keys.extend_from_slice(name);
        if let Some(handover) = handover {
            self.trailer.extend(self.key_count.to_le_bytes());
            handover.encode(&mut self.trailer);
            self.handover_count += 1;
        }
        self.key_count += 1;
        if self.keys.len() + self.trailer.len() >= CHUNK_BYTES {
            self.end_chunk();
        }
    }

    /// Adds the output of [`Ledger::encode_released`](super::Ledger::encode_released).
    pub fn push_released(&mut self, tokens: &[u8]) {
        for tokens in tokens.chunks(CHUNK_BYTES / RELEASED_TOKEN_BYTES * RELEASED_TOKEN_BYTES) {
            self.trailer.extend_from_slice(tokens);
            self.end_chunk();
        }
    }

    fn end_chunk(&mut self) {
        let ChunkWriter { full, keys: mut bytes, key_count, trailer, handover_count } = std::mem::take(self);
        self.full = full;
        debug_assert!(handover_count <= key_count, "each handover record belongs to a key of its chunk");
        if !(bytes.is_empty() && trailer.is_empty()) {
            let checksum = checksum(&bytes, handover_count, &trailer);
            push_header(&mut bytes, handover_count, checksum, END_OF_KEYS);
            bytes.extend(trailer);
            self.full.push(EncodedChunk { bytes, key_count: key_count.into() });
        }
    }

    pub fn key_count(&self) -> u64 {
        self.full.iter().map(|chunk| chunk.key_count).sum::<u64>() + u64::from(self.key_count)
    }

    pub fn finish(mut self) -> Vec<EncodedChunk> {
        self.end_chunk();
        self.full
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub keys: Vec<IndexedKey>,
    /// For [`Ledger::inherit_released`](super::Ledger::inherit_released).
    pub released: Vec<u8>,
}

impl Chunk {
    /// `None` if the chunk is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Chunk> {
        let (mut keys, mut rest) = split_keys(bytes);
        let encoded_keys = &bytes[..bytes.len() - rest.len()];
        let (handover_count, expected, END_OF_KEYS) = take_header(&mut rest)? else { return None };
        if checksum(encoded_keys, handover_count, rest) != expected {
            return None;
        }
        for _ in 0..handover_count {
            let index;
            (index, rest) = rest.split_first_chunk()?;
            keys.get_mut(u32::from_le_bytes(*index) as usize)?.handover = Some(HandoverRecord::decode(&mut rest)?);
        }
        Some(Chunk { keys, released: rest.to_vec() })
    }

    /// Reads a chunk of format 3 or 4, which has only keys. Ignores an incomplete one at the end.
    pub fn decode_without_checksum(bytes: &[u8]) -> Chunk {
        Chunk { keys: split_keys(bytes).0, released: Vec::new() }
    }
}

/// The complete keys, and what follows them.
fn split_keys(mut bytes: &[u8]) -> (Vec<IndexedKey>, &[u8]) {
    let next_key = || {
        let mut rest = bytes;
        let (db, hold_id, len) = take_header(&mut rest)?;
        let name;
        (name, bytes) = rest.split_at_checked(len as usize)?;
        Some(IndexedKey { key: LockKey::new(db, name), hold_id, handover: None })
    };
    (std::iter::from_fn(next_key).collect(), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::Unprotected;

    fn key(number: u32) -> LockKey {
        LockKey::new(number % 3, format!("job:{number}").as_bytes())
    }

    fn encode(count: u32, value: &[u8]) -> Vec<EncodedChunk> {
        let mut writer = ChunkWriter::default();
        (0..count).map(key).for_each(|key| writer.push(key.db, &key.name, hold_id(value), None));
        assert_eq!(writer.key_count(), u64::from(count));
        writer.finish()
    }

    fn with(content: Result<&[u8], Unprotected>) -> KeyState<'_> {
        KeyState::Present { content, left_ms: Some(9) }
    }

    #[test]
    fn chunks_have_every_name_for_both_formats() {
        let chunks = encode(5000, b"token");
        assert_eq!(chunks.len(), 4);
        for decode in [|bytes: &[u8]| Chunk::decode(bytes).unwrap(), Chunk::decode_without_checksum] {
            let keys = chunks.iter().flat_map(|chunk| decode(&chunk.bytes).keys);
            assert!(keys.map(|name| name.key).eq((0..5000).map(key)));
        }
    }

    #[test]
    fn a_chunk_that_is_cut_or_changed_anywhere_is_damaged() {
        let bytes = encode(3, b"token").remove(0).bytes;
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!((Chunk::decode(&changed), Chunk::decode(&bytes[..at])), (None, None), "at byte {at}");
        }
    }

    #[test]
    fn only_the_named_hold_is_taken_over() {
        let name = Chunk::decode(&encode(1, b"token")[0].bytes).unwrap().keys.remove(0);
        assert!(name.is_held_in(with(Ok(b"token"))));
        for state in [with(Ok(b"other")), with(Err(Unprotected::Type)), KeyState::Absent] {
            assert!(!name.is_held_in(state));
        }
    }

    #[test]
    fn a_sorted_set_is_taken_over_while_it_has_the_named_holder() {
        let name = Chunk::decode(&encode(1, b"\0lockgate:zset 3:ann 1:1")[0].bytes).unwrap().keys.remove(0);
        assert!(name.is_held_in(with(Ok(b"\0lockgate:zset 3:bob 1:2 3:ann 1:3"))));
        assert!(!name.is_held_in(with(Ok(b"\0lockgate:zset 3:bob 1:2"))));
    }
}
