//! Holds the state that the registrars of all masters share, and answers the peers that wait for the registers to be read.

use std::collections::{BTreeMap, VecDeque};

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::SlotSet;
use lockgate_node::peers::{PeerRpc, RpcOrigin, query};
use lockgate_node::settings::LockSettings;
use parking_lot::Mutex;

use super::gate::RegisterGate;
use super::liveness_socket::LivenessSocket;
use crate::logic::register::Departure;
use crate::messages::{ANSWER_TIMEOUT, suspect_slots};

/// Beyond this number of requests, the oldest gets no response.
const WAITING_PEERS_MAX: usize = 4096;

pub struct Registrars {
    pub(super) liveness_socket: Option<LivenessSocket>,
    pub(super) state: Mutex<Progress>,
}

#[derive(Default)]
pub(super) struct Progress {
    pub departure: Option<Departure>,
    /// For each master's address: when the latest read of its register was sent, and the departure that this node's entry had then.
    pub readings: BTreeMap<String, (MonotonicTime, Option<Departure>)>,
    waiting_peers: VecDeque<WaitingPeer>,
}

/// A peer that waits until this node has read all registers again, or its entry in one of them.
struct WaitingPeer {
    asked_at: MonotonicTime,
    id: String,
    request_id: u64,
    /// Its name in the register, and a slot of that.
    entry: Option<(String, u16)>,
    /// This node's suspect slots when it was asked.
    response: Option<SlotSet>,
}

impl Registrars {
    pub fn new(settings: &LockSettings, own_name: &str) -> Registrars {
        let liveness_socket =
            settings.is_strict().then(|| LivenessSocket::bind(&settings.host_name, own_name)).flatten();
        Registrars { liveness_socket, state: Mutex::default() }
    }

    pub(super) fn respond_after_read(
        &self,
        origin: &RpcOrigin<'_>,
        entry: Option<(String, u16)>,
        asked_at: MonotonicTime,
    ) {
        let id = origin.sender_id.to_owned();
        let request_id = origin.request_id;
        let response = origin.router.cluster_state().map(|cluster| suspect_slots(&cluster));
        let waiting_peers = &mut self.state.lock().waiting_peers;
        if waiting_peers.len() == WAITING_PEERS_MAX {
            waiting_peers.pop_front();
        }
        waiting_peers.push_back(WaitingPeer { asked_at, id, request_id, entry, response });
    }

    pub(super) fn record_register_read(
        &self,
        address: &str,
        reading: Option<(MonotonicTime, Option<Departure>)>,
        (gate, rpc): (&RegisterGate, &PeerRpc),
    ) {
        // The gate's state asks for the departure, so the two mutexes are never held in this order.
        let (mut waiting, all_read_at) = {
            let Progress { readings, waiting_peers, .. } = &mut *self.state.lock();
            match reading {
                Some(reading) => readings.insert(address.to_owned(), reading),
                None => readings.remove(address),
            };
            (std::mem::take(waiting_peers), readings.values().map(|(at, _)| *at).min())
        };
        waiting.retain(|WaitingPeer { asked_at, id, request_id, entry, response }| {
            let is_served = match entry {
                Some((name, slot)) => gate.read(|state| state.has_witnessed(name, *slot, *asked_at)),
                None => all_read_at.is_none_or(|at| at >= *asked_at),
            };
            is_served.then(|| rpc.respond::<query::ReadRegisters>(id, *request_id, response));
            !is_served && gate.now() < asked_at.plus_ms(ANSWER_TIMEOUT.as_millis() as u64)
        });
        self.state.lock().waiting_peers.append(&mut waiting);
    }
}
