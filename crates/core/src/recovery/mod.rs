//! What lock calls record for recovery and ask of it, without I/O. Every write to a lock has a number, and a node keeps the latest [`Record`]
//! of each key in a [`Ledger`]. The ledger also queues its leases for checks, for copies and for the lease index, from which another node
//! takes them over. The rounds, the roster and the register are in `lockgate_recovery`.

mod check_queue;
mod checks;
mod copies;
mod entry;
mod eviction;
mod handover;
mod index_format;
mod indexing;
mod ledger;
mod permit;
mod record;
mod released;
mod scope;
mod slot_placements;
mod slot_set;
mod snapshot;
mod step;

#[cfg(test)]
mod tests;
mod unprotected;

pub use checks::DueCheck;
pub use copies::LeaseCopy;
pub use entry::{Entry, Role};
pub use eviction::{EVICTION_ADVICE, Eviction};
pub use handover::HandoverRecord;
pub use index_format::CHUNK_BYTES;
pub use index_format::{Chunk, ChunkWriter, EncodedChunk, IndexedKey};
pub use indexing::{INDEXING_AGE_MS, IndexDetail};
pub use ledger::{KnownLock, Ledger, LedgerUsage};
pub use permit::{GrantStop, LeaseStep, OpenPermit, Permit, PermitSource, SHORT_LEASE_MAX_MS};
pub use record::{
    CounterId, KeyPolicy, KeyState, LIBRARY_VALUE_BYTES_MAX, LeaseTotals, NO_EXPIRY, Origin, PEER_RETENTION_MS, Record,
    RecordRules, Release, Restores, SET_LOCK_VALUE_BYTES_MAX, UNNUMBERED, can_identify_hold, remembered_until,
};
pub use released::{ReleasedTokens, fence_hash, token_hash};
pub use scope::{ExcludedSlots, SlotScope};
pub use slot_placements::SlotPlacements;
pub use slot_set::{SLOT_COUNT, SlotSet};
pub use snapshot::{Snapshot, is_same_lock, is_snapshot};
pub use step::{Condition, RecoveryStep};
pub use unprotected::{Unprotected, UnprotectedCounts};
