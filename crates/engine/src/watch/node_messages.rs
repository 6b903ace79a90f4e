//! Carries the messages between nodes over the watch link: presence and RPC.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_inspect::local_status::LocalStatus;
use lockgate_libraries::detection::DetectionTable;
use lockgate_node::Node;
use lockgate_node::peers::{
    PeerIntroduction, PeerRpcHandler, PendingIntroductions, RpcMessage, RpcOrigin, ShortMessage,
};
use lockgate_resp::protocol::frame::Value;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::router::Router;

use super::link::{NodeWatchLink, WatchReply, is_transient_error, retry_time_after_error};

/// The channel for announcements, heartbeats and one-way requests to all peers.
const NODE_BROADCAST_CHANNEL: &[u8] = b"lockgate:nodes";
/// The channel for short messages. They need their own channel, because nodes before format 5 would reject them as forged. It is named like
/// the channel of a node with an empty ID, so that an ACL which allows the nodes' channels allows this one too.
pub const SHORT_MESSAGE_CHANNEL: &[u8] = b"lockgate:node:";

/// The channel for introductions and RPC messages to `node`.
fn node_channel_name(node: &str) -> Vec<u8> {
    format!("lockgate:node:{node}").into_bytes()
}

/// Keeps this node known to its peers, and sends and receives their RPC messages.
pub struct NodeMessenger {
    node: Arc<Node>,
    /// The upstream has confirmed the subscription to the node channels.
    is_subscribed: bool,
    /// The earliest time at which a node without peers repeats its announcement.
    next_announcement_at: MonotonicTime,
    pub last_heartbeat_at: MonotonicTime,
    /// The fence offset in the latest heartbeat.
    published_fence_offset_us: u64,
    introductions: PendingIntroductions,
    detection_table: Arc<DetectionTable>,
    status: Arc<LocalStatus>,
    rpc_handler: PeerRpcHandler,
}

impl NodeMessenger {
    pub fn new(
        node: Arc<Node>,
        detection_table: Arc<DetectionTable>,
        status: Arc<LocalStatus>,
        rpc_handler: PeerRpcHandler,
    ) -> Self {
        NodeMessenger {
            node,
            is_subscribed: false,
            next_announcement_at: MonotonicTime::default(),
            last_heartbeat_at: MonotonicTime::default(),
            published_fence_offset_us: 0,
            introductions: PendingIntroductions::default(),
            rpc_handler,
            detection_table,
            status,
        }
    }

    pub fn on_connected(&mut self) {
        self.is_subscribed = false;
        self.next_announcement_at = MonotonicTime::default();
        self.last_heartbeat_at = self.node.clock.now();
    }

    /// Subscribes to the node channels and announces this node, unless already subscribed.
    pub fn subscribe(&mut self, link: &mut NodeWatchLink) {
        if !self.is_subscribed {
            self.introductions = PendingIntroductions::default();
            self.node.membership.roster().begin_subscription(self.node.clock.now_unix_us());
            link.subscribe(
                &[
                    NODE_BROADCAST_CHANNEL,
                    SHORT_MESSAGE_CHANNEL,
                    &node_channel_name(&self.node.membership.local_node().id),
                ],
                WatchReply::Subscription,
            );
            self.publish_presence(link, "alive");
        }
    }

    /// Whether this node has peers, an undiscovered peer may have missed this node's announcement, or a node has another secret.
    pub fn needs_heartbeats(&self) -> bool {
        !self.node.membership.is_alone()
            || self.node.membership.roster().rejects_messages(self.node.clock.now())
            || (self.is_subscribed
                && self.next_announcement_at <= self.last_heartbeat_at
                && self.node.membership.roster().must_announce_self())
    }

    /// Publishes a heartbeat if one is needed, and restarts the heartbeat interval either way.
    pub fn send_heartbeat(&mut self, link: &mut NodeWatchLink) {
        let now = self.node.clock.now();
        self.last_heartbeat_at = now;
        if !self.needs_heartbeats() {
            return;
        }
        let may_be_short = !self.introductions.has_recipient(None);
        match may_be_short.then(|| self.node.membership.short_heartbeat(self.status.announce(now), now)).flatten() {
            Some(message) => link.send(&[b"PUBLISH", SHORT_MESSAGE_CHANNEL, &message], WatchReply::Published),
            None => self.publish_presence(link, "alive"),
        }
    }

    pub fn request_announcement(&self, link: &mut NodeWatchLink, digest: u64) {
        let message = self.node.membership.sign_short(ShortMessage::AnnouncementRequest { digest });
        link.send(&[b"PUBLISH", SHORT_MESSAGE_CHANNEL, &message], WatchReply::Published);
    }

    /// A lone node keeps the request, because a peer that it has yet to meet may already have its earlier status.
    ///
    /// A jump of the fences is announced too, which spares each peer a query before its next grant.
    pub fn send_requested_heartbeat(&mut self, link: &mut NodeWatchLink) {
        let has_jumped = self.node.store.fences().failover_offset_us() > self.published_fence_offset_us;
        if !self.node.membership.is_alone() && (self.node.membership.take_heartbeat_request() || has_jumped) {
            self.publish_presence(link, "alive");
        }
    }

    /// Removes the peers that had timed out at `sent_at`, the send time of a request that the upstream has now answered.
    pub fn remove_dead_peers(&mut self, link: &mut NodeWatchLink, sent_at: MonotonicTime) {
        let has_removed = self.node.membership.roster().remove_dead_peers(sent_at);
        if has_removed {
            self.node.membership.directory_changed.notify_one();
        }
        if has_removed && self.node.membership.is_alone() {
            // Announce once more before going quiet. A peer that was only paused, and also declared this node dead, will reply.
            self.publish_presence(link, "alive");
        }
    }

    pub fn publish_goodbye(&mut self, link: &mut NodeWatchLink) {
        // A peer that has subscribed again ignores the goodbye of a node that has yet to introduce itself.
        if self.introductions.has_recipient(None) {
            self.send_introductions(link);
        }
        if self.node.membership.roster().may_be_known_to_peers() {
            self.publish_presence(link, "bye");
        }
    }

    /// Sends the introduction now, or leaves it to [`Self::send_due_introductions`].
    pub fn introduce(&mut self, link: &mut NodeWatchLink, introduction: PeerIntroduction) {
        if introduction.can_be_batched {
            self.introductions.add(introduction);
        } else {
            self.send_introduction(link, &introduction);
        }
    }

    pub fn introductions_due_at(&self) -> Option<MonotonicTime> {
        self.introductions.due_at()
    }

    pub fn send_due_introductions(&mut self, link: &mut NodeWatchLink, now: MonotonicTime) {
        if self.introductions.due_at().is_some_and(|at| at <= now) {
            self.send_introductions(link);
        }
    }

    fn send_introductions(&mut self, link: &mut NodeWatchLink) {
        match &self.take_introductions()[..] {
            [only] => self.send_introduction(link, only),
            several => self.publish_presence_with(link, "alive", several),
        }
    }

    /// A recipient may have introduced itself while its introduction waited.
    fn take_introductions(&mut self) -> Vec<PeerIntroduction> {
        let mut introductions = self.introductions.take(self.node.clock.now());
        let roster = self.node.membership.roster();
        introductions.iter_mut().for_each(|to| to.knows_recipient |= roster.has_met(&to.recipient, to.run_id));
        introductions
    }

    fn send_introduction(&self, link: &mut NodeWatchLink, recipient: &PeerIntroduction) {
        let message =
            self.node.membership.introduction_message(recipient, self.status.snapshot(), self.node.clock.now());
        link.send(&[b"PUBLISH", &node_channel_name(&recipient.recipient), &message], WatchReply::Published);
    }

    /// A heartbeat also carries the pending introductions.
    fn publish_presence(&mut self, link: &mut NodeWatchLink, kind: &str) {
        let introductions = if kind == "alive" { self.take_introductions() } else { Vec::new() };
        self.publish_presence_with(link, kind, &introductions);
    }

    fn publish_presence_with(&mut self, link: &mut NodeWatchLink, kind: &str, introductions: &[PeerIntroduction]) {
        let now = self.node.clock.now();
        let status = self.status.announce(now);
        self.published_fence_offset_us = status.fence_offset_us;
        let message = self.node.membership.presence_message(kind, status, introductions, now);
        link.send(&[b"PUBLISH", NODE_BROADCAST_CHANNEL, &message], WatchReply::Published);
    }

    pub fn on_subscription_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        self.is_subscribed = refusal.is_none();
        match refusal {
            None => self.node.membership.roster().on_subscribed(now),
            Some(line) => self.node.store.capabilities().mark_missing(Capability::PubSub, line),
        }
        self.detection_table.request_sync();
        // A message about a freeze may have been missed, or the master may have lost one.
        if self.node.store.freezes().is_loaded() {
            self.node.store.freezes().sync_requested.notify_one();
        }
    }

    /// Reads the detected families if a peer has stored some whose messages have not arrived.
    pub fn follow_peer_detections(&self) {
        if self.node.membership.roster().take_missed_detections() {
            self.detection_table.request_sync();
        }
    }

    pub fn on_publish_reply(&mut self, reply: Option<&Value<'_>>, now: MonotonicTime) {
        let receivers = reply.and_then(Value::as_integer).and_then(|count| usize::try_from(count).ok());
        self.node.membership.roster().record_receivers(receivers.unwrap_or(0));
        if self.is_subscribed && receivers.is_some() {
            self.node.store.capabilities().mark_present(Capability::PubSub);
        }
        let Some(line) = reply.and_then(Value::as_error) else { return };
        // A master of a cluster that has just failed does not show that the nodes may not use channels.
        if !is_transient_error(line) {
            self.node.store.capabilities().mark_missing(Capability::PubSub, line);
        }
        if !self.node.membership.roster().may_be_known_to_peers() {
            self.next_announcement_at = retry_time_after_error(line, now);
        }
    }

    pub fn send_rpc_messages(&mut self, link: &mut NodeWatchLink) {
        while let Some((to, body)) = self.node.rpc.take_outgoing() {
            // The recipient would drop a message that overtakes its introduction.
            if self.introductions.has_recipient(to.as_deref()) {
                self.send_introductions(link);
            }
            if let Some(message) = self.node.membership.sign_rpc_message(to.as_deref(), &body) {
                let channel = to.map_or_else(|| NODE_BROADCAST_CHANNEL.to_vec(), |to| node_channel_name(&to));
                link.send(&[b"PUBLISH", &channel, &message], WatchReply::Published);
            }
        }
    }

    /// Handles a message from the live peer `from`. A request that is malformed or unknown to this version gets no response.
    pub fn on_rpc_message(&self, from: &str, body: &[u8], router: &Rc<Router>) {
        match RpcMessage::decode(body) {
            Some(RpcMessage::Response { id, fields }) => self.node.rpc.on_response(from, id, fields),
            Some(RpcMessage::Request { id, request }) => {
                (self.rpc_handler)(request, &RpcOrigin { sender_id: from, request_id: id, router, rpc: &self.node.rpc })
            }
            None => {}
        }
    }
}
