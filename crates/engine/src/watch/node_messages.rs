//! Carries the messages between nodes over the watch link: presence and RPC.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::testing::injected_bug;
use lockgate_upstream::router::Router;

use super::link::{Link, ReplyKind, retry_time};
use crate::peers::{Introduction, Origin, PeerHandler, RpcMessage};
use crate::shared::Shared;

/// The channel for announcements and heartbeats.
const CHANNEL: &[u8] = b"lockgate:nodes";

/// The channel for introductions and RPC messages to `node`.
fn channel_of(node: &str) -> Vec<u8> {
    format!("lockgate:node:{node}").into_bytes()
}

/// Keeps this node known to its peers, and sends and receives their RPC messages.
pub struct NodeMessages {
    /// The upstream has confirmed the subscription to the node channels.
    is_subscribed: bool,
    /// The earliest time at which a node without peers repeats its announcement.
    announce_from: MonotonicTime,
    pub last_heartbeat_at: MonotonicTime,
    has_warned: bool,
    shared: Arc<Shared>,
    handler: PeerHandler,
}

impl NodeMessages {
    pub fn new(shared: Arc<Shared>, handler: PeerHandler) -> Self {
        let (is_subscribed, announce_from, last_heartbeat_at, has_warned) = Default::default();
        NodeMessages { is_subscribed, announce_from, last_heartbeat_at, has_warned, shared, handler }
    }

    pub fn on_connected(&mut self) {
        (self.is_subscribed, self.announce_from) = (false, MonotonicTime::default());
        self.last_heartbeat_at = self.shared.now();
    }

    /// Subscribes to the node channels and announces this node, unless already subscribed.
    pub fn subscribe(&self, link: &mut Link) {
        if !self.is_subscribed {
            self.shared.membership.roster().begin_subscription(self.shared.clock.unix_us());
            link.subscribe(&[CHANNEL, &channel_of(&self.shared.membership.me().id)], ReplyKind::Subscription);
            self.publish_presence(link, "alive");
        }
    }

    /// Whether this node has peers, or an undiscovered peer may have missed this node's announcement.
    pub fn needs_heartbeats(&self) -> bool {
        !self.shared.membership.is_alone()
            || (!injected_bug("skip-reannouncement")
                && self.is_subscribed
                && self.announce_from <= self.last_heartbeat_at
                && self.shared.membership.roster().must_announce())
    }

    /// Publishes a heartbeat if one is needed, and restarts the heartbeat interval either way.
    pub fn send_heartbeat(&mut self, link: &mut Link) {
        self.last_heartbeat_at = self.shared.now();
        if self.needs_heartbeats() {
            self.publish_presence(link, "alive");
        }
    }

    pub fn send_requested_heartbeat(&self, link: &mut Link) {
        if self.shared.membership.take_heartbeat_request() && !self.shared.membership.is_alone() {
            self.publish_presence(link, "alive");
        }
    }

    /// Removes the peers that had timed out at `sent_at`, the send time of a request that the upstream has now answered.
    pub fn remove_dead_peers(&self, link: &mut Link, sent_at: MonotonicTime) {
        let has_removed = self.shared.membership.roster().remove_dead_peers(sent_at);
        if has_removed && self.shared.membership.is_alone() {
            // Announce once more before going quiet. A peer that was only paused, and also declared this node dead, will reply.
            self.publish_presence(link, "alive");
        }
    }

    pub fn say_goodbye(&self, link: &mut Link) {
        let may_be_known = self.shared.membership.roster().may_be_known();
        if may_be_known && !(injected_bug("skip-goodbye-without-peers") && self.shared.membership.is_alone()) {
            self.publish_presence(link, "bye");
        }
    }

    pub fn introduce(&self, link: &mut Link, recipient: &Introduction) {
        let message = self.shared.membership.introduction_message(recipient, self.shared.load(), self.shared.now());
        link.send(&[b"PUBLISH", &channel_of(&recipient.to), &message], ReplyKind::Published);
    }

    fn publish_presence(&self, link: &mut Link, kind: &str) {
        let message = self.shared.membership.presence_message(kind, self.shared.load(), self.shared.now());
        link.send(&[b"PUBLISH", CHANNEL, &message], ReplyKind::Published);
    }

    pub fn on_subscription_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        self.is_subscribed = refusal.is_none();
        match refusal {
            None => self.shared.membership.roster().on_subscribed(now),
            Some(line) => self.warn_pubsub_denied(line),
        }
    }

    pub fn on_publish_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        let Some(line) = refusal else { return };
        self.warn_pubsub_denied(line);
        if !self.shared.membership.roster().may_be_known() {
            self.announce_from = retry_time(line, now);
        }
    }

    fn warn_pubsub_denied(&mut self, line: &[u8]) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "node messages are unavailable (PUBLISH and SUBSCRIBE on lockgate:*); this node cannot discover \
                 other nodes"
            );
        }
    }

    pub fn send_rpc_messages(&self, link: &mut Link) {
        while let Some((to, body)) = self.shared.rpc.take_outgoing() {
            if let Some(message) = self.shared.membership.rpc_message(&to, &body) {
                link.send(&[b"PUBLISH", &channel_of(&to), &message], ReplyKind::Published);
            }
        }
    }

    /// Handles a message from the live peer `from`. A request that is malformed or unknown to this version gets no response.
    pub fn on_rpc_message(&self, from: &str, body: &[u8], router: &Rc<Router>) {
        match RpcMessage::decode(body) {
            Some(RpcMessage::Response { id, fields }) => self.shared.rpc.on_response(from, id, fields),
            Some(RpcMessage::Request { id, request }) => {
                if let Some(fields) = (self.handler)(&request, &Origin { node: from, router }) {
                    self.shared.rpc.respond(from, id, &fields);
                }
            }
            None => {}
        }
    }
}
