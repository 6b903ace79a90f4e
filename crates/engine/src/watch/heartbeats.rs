//! Subscribes to the node channels, and publishes this node's presence.

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::testing::injected_bug;

use super::link::{Link, ReplyKind, publish, retry_time};
use crate::clock::Clock;
use crate::peers::{CHANNEL, Introduction, Membership, channel_of};
use crate::shared::Shared;
use crate::stats::Reports;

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
        Heartbeats {
            is_subscribed: false,
            announce_from: MonotonicTime::default(),
            last_at: MonotonicTime::default(),
            has_warned: false,
            clock,
            membership,
            reports,
        }
    }

    /// Starts over on a new link.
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
        publish(link, &channel_of(&recipient.to), &message);
    }

    fn publish_presence(&self, link: &mut Link, kind: &str) {
        publish(link, CHANNEL, &self.membership.presence_message(kind, self.reports.load(), self.clock.now()));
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
