//! Queries all of this node's ledgers about some slots.

use lockgate_core::domain::FastMap;
use lockgate_core::recovery::CounterId;
use lockgate_store::RegistryControl;
use lockgate_upstream::cluster::slot::Slot;

use crate::logic::restore;
use crate::logic::restore::{Cutoffs, Digest};

/// The highest number that this node has from each counter of the slots that `has_slot` selects.
pub fn highest_numbers(leases: &RegistryControl, has_slot: impl Fn(Slot) -> bool) -> FastMap<CounterId, u64> {
    let mut highest = FastMap::default();
    let has_slot = |slot| Slot::from_number(slot).is_some_and(&has_slot);
    leases
        .ledgers()
        .iter()
        .for_each(|ledger| restore::collect_highest_numbers(&ledger.lock(), has_slot, None, &mut highest));
    highest
}

/// Like [`highest_numbers`], of the leases that have time left.
pub fn highest_lease_numbers(leases: &RegistryControl, has_slot: impl Fn(u16) -> bool) -> FastMap<CounterId, u64> {
    let mut highest = FastMap::default();
    let now = Some(leases.now());
    leases
        .ledgers()
        .iter()
        .for_each(|ledger| restore::collect_highest_numbers(&ledger.lock(), &has_slot, now, &mut highest));
    highest
}

/// Cutoffs of 0, which select all records of the slots that `has_slot` selects.
pub fn all_records(leases: &RegistryControl, has_slot: impl Fn(Slot) -> bool) -> Cutoffs {
    highest_numbers(leases, has_slot).into_keys().map(|counter| (counter, 0)).collect()
}

pub fn collect_digests(leases: &RegistryControl, cutoffs: &Cutoffs) -> Vec<Digest> {
    let mut digests = Vec::new();
    for ledger in leases.ledgers().iter().filter(|_| !cutoffs.is_empty()) {
        restore::collect_digests(&ledger.lock(), cutoffs, leases.now(), &mut digests);
    }
    digests
}
