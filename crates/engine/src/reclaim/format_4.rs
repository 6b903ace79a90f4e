//! Recovers slots together with peers of format 4, which take no part in rounds for slots. They send `slots` when they think that a move
//! has lost keys, write their leases back by themselves, and open the slots when every peer says that it has done so too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{NOTE_BYTES, SLOT_COUNT, SlotSet, encode_notes};
use lockgate_store::LeaseRegistry;
use lockgate_upstream::epoch::SlotGate;
use parking_lot::Mutex;

use super::reclaimer::Reclaimer;
use super::records::{all_records, collect_notes};
use crate::peers::{RPC_RESPONSE_BYTES_MAX, RpcArgs, RpcRequest, encode_number, parse_number};

/// Has the ID of the loss, the slots (two bytes each), and 2 to get notes. The response is 1 if the peer has restored its leases there,
/// followed by its notes if those were asked for and fit.
pub const RPC_LOST_SLOTS: &str = "slots";
const RPC_TIMEOUT_MAX: Duration = Duration::from_millis(500);
const NOTES_MAX: usize = RPC_RESPONSE_BYTES_MAX / 2 / NOTE_BYTES;
/// This many IDs are remembered, so that a slower peer's message does not close the slots again.
const KNOWN_IDS_MAX: usize = 1024;

#[derive(Default)]
pub struct KnownLosses(Mutex<VecDeque<u64>>);

impl KnownLosses {
    /// Returns whether `id` is new.
    fn insert(&self, id: u64) -> bool {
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

pub struct Answers {
    /// Each peer has written its leases back, or has been silent for the grace period.
    pub are_restored: bool,
    pub has_all_notes: bool,
    pub notes: Vec<u8>,
}

/// One loss of which this node tells those peers. A new ID would make them start again.
#[derive(Default)]
pub struct SlotExchange {
    id: u64,
    slots: SlotSet,
    heard_at: BTreeMap<Arc<str>, MonotonicTime>,
}

impl SlotExchange {
    pub async fn ask(&mut self, reclaimer: &Reclaimer, slots: &SlotSet) -> Answers {
        let mut answers = Answers { are_restored: true, has_all_notes: true, notes: Vec::new() };
        let (peers, asked_at) = (reclaimer.peers.lease_keepers_of_format_4(), reclaimer.clock.now());
        if peers.is_empty() || slots.is_empty() {
            return answers;
        }
        if self.slots != *slots {
            *self = SlotExchange { id: fastrand::u64(..), slots: slots.clone(), heard_at: BTreeMap::new() };
            reclaimer.peers.known_losses.insert(self.id);
        }
        let grace_ms = reclaimer.settings.failover.grace_ms;
        let args = [encode_number(self.id), slots.iter().flat_map(u16::to_be_bytes).collect(), encode_number(2)];
        let timeout = RPC_TIMEOUT_MAX.min(Duration::from_millis(grace_ms / 4));
        let responses = reclaimer.peers.rpc.query_nodes(timeout, peers, &RpcRequest::new(RPC_LOST_SLOTS, args)).await;
        for (peer, fields) in responses.received {
            self.heard_at.insert(peer, reclaimer.clock.now());
            answers.are_restored &= fields.first().is_some_and(|field| field == b"1");
            answers.has_all_notes &= fields.get(1).inspect(|notes| answers.notes.extend_from_slice(notes)).is_some();
        }
        for peer in responses.silent_peers {
            answers.are_restored &= self.heard_at.entry(peer).or_insert(asked_at).plus_ms(grace_ms) <= asked_at;
            answers.has_all_notes = false;
        }
        answers
    }
}
