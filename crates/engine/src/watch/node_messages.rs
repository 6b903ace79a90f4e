//! Carries the messages between nodes over the watch link: presence and RPC.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::testing::injected_bug;
use lockgate_upstream::router::Router;

use super::link::{Link, ReplyKind, retry_time};
use crate::clock::Clock;
use crate::peers::{Introduction, Membership, Origin, PeerHandler, PeerRpc, RpcMessage};
use crate::shared::Shared;
use crate::stats::Reports;

/// The channel for announcements and heartbeats.
const CHANNEL: &[u8] = b"lockgate:nodes";

/// The channel for introductions and RPC messages to `node`.
fn channel_of(node: &str) -> Vec<u8> {
    format!("lockgate:node:{node}").into_bytes()
}

/// Keeps this node known to its peers.
pub struct Heartbeats {
    /// The upstream has confirmed the subscription to the node channels.
    is_subscribed: bool,
    /// A node that is alone does not repeat its announcement before then.
    announce_from: MonotonicTime,
    last_at: MonotonicTime,
    has_warned: bool,
    clock: Clock,
    membership: Arc<Membership>,
    reports: Arc<Reports>,
}

impl Heartbeats {
    pub fn new(shared: &Shared, reports: Arc<Reports>) -> Self {
        let Shared { clock, membership, .. } = shared.clone();
        let (announce_from, last_at) = Default::default();
        Heartbeats { is_subscribed: false, announce_from, last_at, has_warned: false, clock, membership, reports }
    }

    pub fn on_connected(&mut self) {
        (self.is_subscribed, self.announce_from, self.last_at) = (false, MonotonicTime::default(), self.clock.now());
    }

    /// Subscribes to the node channels and announces this node, unless already subscribed.
    pub fn subscribe(&self, link: &mut Link) {
        if !self.is_subscribed {
            self.membership.roster().begin_subscription(self.clock.unix_us());
            link.subscribe(&[CHANNEL, &channel_of(&self.membership.me().id)], ReplyKind::Subscription);
            self.publish_presence(link, "alive");
        }
    }

    pub fn last_at(&self) -> MonotonicTime {
        self.last_at
    }

    /// Whether there are peers, or may be some that missed this node's announcement.
    pub fn is_needed(&self) -> bool {
        !self.membership.is_alone()
            || (!injected_bug("skip-reannouncement")
                && self.is_subscribed
                && self.announce_from <= self.last_at
                && self.membership.roster().must_announce())
    }

    /// Starts the next interval, with a heartbeat if one is needed.
    pub fn beat(&mut self, link: &mut Link) {
        self.last_at = self.clock.now();
        if self.is_needed() {
            self.publish_presence(link, "alive");
        }
    }

    pub fn send_if_requested(&self, link: &mut Link) {
        if self.membership.take_heartbeat_request() && !self.membership.is_alone() {
            self.publish_presence(link, "alive");
        }
    }

    /// Declares dead the peers that had timed out at `sent_at`, when a request was sent that has now been answered.
    pub fn remove_dead_peers(&self, link: &mut Link, sent_at: MonotonicTime) {
        let has_removed = self.membership.roster().remove_dead_peers(sent_at);
        if has_removed && self.membership.is_alone() {
            // Announce once more before going quiet. A peer that was only paused, and also declared this node dead, will reply.
            self.publish_presence(link, "alive");
        }
    }

    pub fn say_goodbye(&self, link: &mut Link) {
        let may_be_known = self.membership.roster().may_be_known();
        if may_be_known && !(injected_bug("skip-goodbye-without-peers") && self.membership.is_alone()) {
            self.publish_presence(link, "bye");
        }
    }

    pub fn introduce(&self, link: &mut Link, recipient: &Introduction) {
        let message = self.membership.introduction_message(recipient, self.reports.load(), self.clock.now());
        link.send(&[b"PUBLISH", &channel_of(&recipient.to), &message], ReplyKind::Published);
    }

    fn publish_presence(&self, link: &mut Link, kind: &str) {
        let message = self.membership.presence_message(kind, self.reports.load(), self.clock.now());
        link.send(&[b"PUBLISH", CHANNEL, &message], ReplyKind::Published);
    }

    pub fn on_subscription_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        self.is_subscribed = refusal.is_none();
        match refusal {
            None => self.membership.roster().on_subscribed(now),
            Some(line) => self.warn_pubsub_denied(line),
        }
    }

    pub fn on_publish_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        let Some(line) = refusal else { return };
        self.warn_pubsub_denied(line);
        if !self.membership.roster().may_be_known() {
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
}

/// The transport of [`PeerRpc`]. It passes each request to the component that knows its method.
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
        while let Some((to, body)) = self.rpc.take_outgoing() {
            if let Some(message) = self.membership.rpc_message(&to, &body) {
                link.send(&[b"PUBLISH", &channel_of(&to), &message], ReplyKind::Published);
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
