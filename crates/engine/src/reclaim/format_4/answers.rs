//! Answers the message `slots`.

use std::collections::VecDeque;

use lockgate_core::reclaim::{NOTE_BYTES, SLOT_COUNT, SlotSet, encode_notes};
use lockgate_store::LeaseRegistry;
use lockgate_upstream::epoch::SlotGate;
use parking_lot::Mutex;

use crate::peers::{RPC_RESPONSE_BYTES_MAX, RpcArgs, encode_number, parse_number};
use crate::reclaim::records::{all_records, collect_notes};

/// The arguments are the ID of the loss, the slots (two bytes each), and 2 to get notes. The response is 1 if the peer has restored its
/// leases there, followed by its notes if those were asked for and fit.
pub const RPC_LOST_SLOTS: &str = "slots";
const NOTES_MAX: usize = RPC_RESPONSE_BYTES_MAX / 2 / NOTE_BYTES;
/// This many IDs are remembered, so that a slower peer's message does not close the slots again.
const KNOWN_IDS_MAX: usize = 1024;

#[derive(Default)]
pub struct KnownLosses(Mutex<VecDeque<u64>>);

impl KnownLosses {
    /// Returns whether `id` is new.
    pub(super) fn insert(&self, id: u64) -> bool {
        let mut ids = self.0.lock();
        let is_new = !ids.contains(&id);
        ids.truncate(KNOWN_IDS_MAX);
        is_new.then(|| ids.push_front(id)).is_some()
    }

    pub fn answer(&self, gate: &SlotGate, leases: &LeaseRegistry, args: &[Vec<u8>]) -> Option<RpcArgs> {
        let [id, slots, wants_notes] = args else { return None };
        let numbers = slots.as_chunks().0.iter().map(|bytes| u16::from_be_bytes(*bytes));
        let slots: SlotSet = numbers.filter(|slot| *slot < SLOT_COUNT).collect();
        let is_new = self.insert(parse_number(id)?);
        let is_restored = gate.update(|table| {
            if is_new {
                table.mark_suspect(&slots);
                table.end_writes(&slots);
            }
            !leases.is_in_use() || slots.iter().all(|slot| !table.suspect().contains(slot))
        });
        let mut response = vec![encode_number(u8::from(is_restored))];
        if wants_notes == b"2" {
            let notes = collect_notes(leases, &all_records(leases, |slot| slots.contains(slot.number())));
            response.extend((notes.len() <= NOTES_MAX).then(|| encode_notes(&notes)));
        }
        Some(response)
    }
}
