//! Sends the message `slots`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::SlotSet;

use super::answers::RPC_LOST_SLOTS;
use crate::peers::{RpcRequest, encode_number};
use crate::reclaim::reclaimer::Reclaimer;

const RPC_TIMEOUT_MAX: Duration = Duration::from_millis(500);

pub struct Answers {
    /// Each peer has written its leases back, or has been silent for the grace period.
    pub are_restored: bool,
    pub has_all_notes: bool,
    pub notes: Vec<u8>,
}

/// One loss that this node reports to its peers of format 4. Repeats keep the ID, because a new ID makes those peers start again.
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
