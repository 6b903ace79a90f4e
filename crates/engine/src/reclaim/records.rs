//! What all of this node's ledgers together know about some slots.

use lockgate_core::domain::FastMap;
use lockgate_core::reclaim::{CounterId, Cutoffs, Note};
use lockgate_store::LeaseRegistry;
use lockgate_upstream::cluster::slot::Slot;

/// The highest number that this node has from each counter of the slots that `has_slot` selects.
pub fn highest_numbers(leases: &LeaseRegistry, has_slot: impl Fn(Slot) -> bool) -> FastMap<CounterId, u64> {
    let mut highest = FastMap::default();
    leases.ledgers().iter().for_each(|ledger| ledger.lock().collect_highest_numbers(&mut highest));
    highest.retain(|counter, _| Slot::from_number(counter.slot).is_some_and(&has_slot));
    highest
}

/// The cutoffs above which all records of those slots are.
pub fn all_records(leases: &LeaseRegistry, has_slot: impl Fn(Slot) -> bool) -> Cutoffs {
    highest_numbers(leases, has_slot).into_keys().map(|counter| (counter, 0)).collect()
}

pub fn collect_notes(leases: &LeaseRegistry, cutoffs: &Cutoffs) -> Vec<Note> {
    let mut notes = Vec::new();
    for ledger in leases.ledgers().iter().filter(|_| !cutoffs.is_empty()) {
        ledger.lock().collect_notes(cutoffs, leases.now(), &mut notes);
    }
    notes
}
