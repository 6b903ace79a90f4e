//! Collects this node's notes from all its ledgers.

use std::cmp::Reverse;

use lockgate_core::reclaim::{ClockSample, NoteDemand, RecoveryScope, encode_notes};
use lockgate_store::LeaseRegistry;

/// Encodes the notes on the keys in `scope`, or the newest `count_max` of them.
pub fn newest_notes(
    leases: &LeaseRegistry,
    scope: RecoveryScope<'_>,
    demand: NoteDemand,
    clock: &ClockSample,
    count_max: usize,
) -> Vec<u8> {
    let mut notes = Vec::new();
    for ledger in leases.ledgers() {
        ledger.lock().collect_notes(scope, demand, clock, &mut notes);
        if notes.len() > count_max {
            notes.select_nth_unstable_by_key(count_max, |note| Reverse(note.seen_at_us));
            notes.truncate(count_max);
        }
    }
    encode_notes(&notes)
}
