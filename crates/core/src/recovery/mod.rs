//! The data and decisions of recovery, without I/O. Every write to a lock has a number, and a node keeps the latest [`Record`] of each key
//! in a [`Ledger`]. A recovery restores the records above a new master's counter. The nodes exchange [`Digest`]s to find out who has the
//! latest record, and keep in step through the [`Roster`]. Each node also stores a lease index of [`IndexedKey`]s on each master, from
//! which another node takes its leases over.

mod check_queue;
mod checks;
mod copies;
mod decision;
mod digest;
mod entry;
mod handover;
mod index_format;
mod indexing;
mod ledger;
mod record;
pub mod register;
mod released;
mod roster;
mod round_trip;
mod scope;
mod slot_placements;
mod slot_set;
mod snapshot;
mod steps;

#[cfg(test)]
mod tests;
mod unprotected;

pub use checks::DueCheck;
pub use copies::LeaseCopy;
pub use decision::Condition;
pub use digest::{DIGEST_BYTES, Digest, DigestSet, encode_digests};
pub use handover::HandoverRecord;
pub use index_format::CHUNK_BYTES;
pub use index_format::{Chunk, ChunkWriter, EncodedChunk, IndexedKey};
pub use indexing::{INDEXING_AGE_MS, IndexDetail};
pub use ledger::{KnownLock, Ledger, LedgerUsage};
pub use record::{
    CounterId, KeyPolicy, KeyState, LIBRARY_VALUE_BYTES_MAX, LeaseTotals, NO_EXPIRY, Origin, PEER_RETENTION_MS, Record,
    RecordRules, Release, Restores, SET_LOCK_VALUE_BYTES_MAX, UNNUMBERED, can_identify_hold, remembered_until,
};
pub use released::ReleasedTokens;
pub use roster::{
    HeldLeases, IndexManifest, LeaseCount, NodeRecord, Phase, Roster, RosterEdit, Round, RoundState, STORED_CHUNKS_MAX,
    StoredIndex,
};
pub use round_trip::RoundTrip;
pub use scope::{ExcludedSlots, MissedRound, SlotScope};
pub use slot_placements::SlotPlacements;
pub use slot_set::{SLOT_COUNT, SlotSet};
pub use snapshot::{Snapshot, is_snapshot};
pub use steps::{Cutoffs, LostLease, RecoveryStep, Resolution, Trust, WritePhase};
pub use unprotected::{Unprotected, UnprotectedCounts};
