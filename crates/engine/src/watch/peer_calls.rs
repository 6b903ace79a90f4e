//! Carries RPC messages over the watch link, and passes each request to the component that knows its method.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_upstream::router::Router;

use super::link::{Link, publish};
use crate::peers::{Membership, Origin, PeerHandler, PeerRpc, RpcMessage, channel_of};
use crate::shared::Shared;

/// The transport and dispatcher of [`PeerRpc`].
pub struct PeerCalls {
    handlers: Vec<Arc<dyn PeerHandler>>,
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
}

impl PeerCalls {
    pub fn new(shared: &Shared, handlers: Vec<Arc<dyn PeerHandler>>) -> Self {
        PeerCalls { handlers, membership: shared.membership.clone(), rpc: shared.rpc.clone() }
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
                let origin = Origin { node: from, router };
                if let Some(fields) = self.handlers.iter().find_map(|handler| handler.answer(&request, &origin)) {
                    self.rpc.respond(from, id, &fields);
                }
            }
            None => {}
        }
    }
}
