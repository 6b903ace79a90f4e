//! Carries RPC messages over the watch link, and passes each request to the component that knows its method.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_upstream::router::Router;

use super::link::{Link, publish};
use crate::call::admission::Admission;
use crate::call::grants::Grants;
use crate::call::release::Releases;
use crate::deadlock::Deadlocks;
use crate::deadlock::history::DeadlockHistory;
use crate::peers::configure::PeerConfig;
use crate::peers::inherited_positions::InheritedPositions;
use crate::peers::leadership::Leadership;
use crate::peers::membership::Membership;
use crate::peers::rpc::{PeerRpc, channel_of};
use crate::peers::wire::{Args, Request, RpcMessage};
use crate::query::queue_lengths::QueueLengths;
use crate::query::waiters::QueueQueries;
use crate::shared::Shared;

/// The transport and dispatcher of [`PeerRpc`].
pub struct PeerCalls {
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
    leadership: Arc<Leadership>,
    peer_config: Arc<PeerConfig>,
    inherited_positions: Arc<InheritedPositions>,
    deadlocks: Arc<Deadlocks>,
    deadlock_history: Arc<DeadlockHistory>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
    releases: Arc<Releases>,
    queue_queries: Arc<QueueQueries>,
    queue_lengths: Arc<QueueLengths>,
}

impl PeerCalls {
    pub fn new(
        shared: &Shared,
        leadership: Arc<Leadership>,
        peer_config: Arc<PeerConfig>,
        inherited_positions: Arc<InheritedPositions>,
        deadlocks: Arc<Deadlocks>,
        deadlock_history: Arc<DeadlockHistory>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
        releases: Arc<Releases>,
        queue_queries: Arc<QueueQueries>,
        queue_lengths: Arc<QueueLengths>,
    ) -> Self {
        let Shared { membership, rpc, .. } = shared.clone();
        PeerCalls {
            membership,
            rpc,
            leadership,
            peer_config,
            inherited_positions,
            deadlocks,
            deadlock_history,
            admission,
            grants,
            releases,
            queue_queries,
            queue_lengths,
        }
    }

    pub fn send_queued(&self, link: &mut Link) {
        while let Some(outgoing) = self.rpc.take_outgoing() {
            if let Some(message) = self.membership.rpc_message(&outgoing.to, &outgoing.body) {
                publish(link, &channel_of(&outgoing.to), &message);
            }
        }
    }

    /// Handles a message from the live peer `from`. A request that is malformed or unknown to this version gets no response.
    pub fn on_rpc_message(&self, from: &str, body: &[u8], router: &Rc<Router>) {
        match RpcMessage::decode(body) {
            Some(RpcMessage::Response { id, fields }) => self.rpc.on_response(from, id, fields),
            Some(RpcMessage::Request { id, request }) => {
                if let Some(fields) = self.dispatch(from, &request, router) {
                    self.rpc.respond(from, id, &fields);
                }
            }
            None => {}
        }
    }

    fn dispatch(&self, from: &str, request: &Request, router: &Rc<Router>) -> Option<Args> {
        let service = || router.service_caller(request.key.db);
        self.releases.on_peer_notification(request, service);
        self.queue_queries
            .answer_peer(request, service)
            .or_else(|| self.queue_lengths.answer_peer(request))
            .or_else(|| self.deadlocks.answer_peer(request))
            .or_else(|| self.deadlock_history.answer_peer(request))
            .or_else(|| self.admission.answer_peer(request))
            .or_else(|| self.grants.answer_peer(request))
            .or_else(|| self.leadership.answer_peer(request))
            .or_else(|| self.inherited_positions.answer_peer(request))
            .or_else(|| self.peer_config.answer_peer(request, from))
    }
}
