//! The logic of reclaim. A node keeps the leases that it acknowledged in a [`Ledger`], and writes them back to a master that may have lost
//! them. Before that, nodes exchange [`Note`]s about holds that have ended. The [`Roster`] on the master keeps them in step.

mod check_queue;
mod checks;
mod entry;
mod inheritance;
mod ledger;
mod notes;
mod recovery;
mod roster;
mod set_locks;
mod snapshot;
mod snapshot_recovery;
mod stored_leases;
#[cfg(test)]
mod tests;
mod trip;

pub use checks::{DueCheck, NOTE_RETENTION_MS};
pub use entry::{LIBRARY_VALUE_BYTES_MAX, can_identify_hold};
pub use inheritance::InheritedHold;
pub use ledger::{Fact, KeyState, Ledger, LedgerUsage};
pub use notes::{ClockSample, NOTE_BYTES, Note, NoteSet, encode_notes};
pub use recovery::{LostLease, NoteDemand, RecoveryScope, RecoveryStep, Verdict};
pub use roster::{
    HeldLeases, Mark, NodeRecord, Phase, Roster, RosterEdit, Round, RoundState, STORED_CHUNKS_MAX, SilenceTimers,
    StoredList,
};
pub use set_locks::{SET_LOCK_VALUE_BYTES_MAX, SetLockKeys, UNLIMITED_LEASE_MS, is_unlimited_lease};
pub use snapshot::{SNAPSHOT_BYTES_MAX, Snapshot, is_snapshot};
pub use stored_leases::{LeaseChunk, StoredLease};
pub use trip::{MasterTime, RoundTrip};
