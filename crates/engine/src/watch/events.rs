//! Publishes this node's events, including those about peers that join or leave.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_node::Node;
use lockgate_telemetry::events::SystemEvent;

use super::link::{NodeWatchLink, WatchReply};

/// Limit on the event `PUBLISH` commands that await a reply.
const EVENTS_IN_FLIGHT_MAX: usize = 1024;
/// How long events are batched, in ms. The first event after a pause is sent immediately.
const EVENT_BATCH_INTERVAL_MS: u64 = 5;
/// Limit on the departed peers that are remembered in order to emit `NodeUp` when they return. The oldest is forgotten
/// first, because most never return: a node without `nodes.id` gets a new ID with each start.
const DOWN_PEERS_REMEMBERED_MAX: usize = 256;

pub struct EventPublisher {
    node: Arc<Node>,
    publishes_in_flight: usize,
    next_batch_at: MonotonicTime,
    /// The peers at the last membership check.
    known_nodes: BTreeSet<Arc<str>>,
    /// The peers for which a `NodeDown` event was published, oldest first.
    nodes_down: VecDeque<Arc<str>>,
}

impl EventPublisher {
    pub fn new(node: Arc<Node>) -> Self {
        EventPublisher {
            node,
            publishes_in_flight: 0,
            next_batch_at: MonotonicTime::default(),
            known_nodes: BTreeSet::new(),
            nodes_down: VecDeque::new(),
        }
    }

    pub fn on_connected(&mut self) {
        self.publishes_in_flight = 0;
        self.next_batch_at = MonotonicTime::default();
    }

    /// Resolves when there may be events to send.
    pub async fn wait_for_events(&mut self, now: MonotonicTime) {
        if self.next_batch_at <= now {
            return self.node.events.event_ready.notified().await;
        }
        tokio::select! {
            biased;
            () = self.node.events.buffer_quarter_full.notified() => self.next_batch_at = now,
            () = self.node.clock.sleep_until(self.next_batch_at) => {}
        }
    }

    /// Like [`Self::send_events`], without waiting for the next batch.
    pub fn flush(&mut self, link: &mut NodeWatchLink) {
        self.next_batch_at = MonotonicTime::default();
        self.send_events(link, self.node.clock.now());
    }

    pub fn on_published(&mut self) {
        self.publishes_in_flight = self.publishes_in_flight.saturating_sub(1);
    }

    /// Publishes pending events, up to the in-flight limit. Events that follow shortly after are batched.
    pub fn send_events(&mut self, link: &mut NodeWatchLink, now: MonotonicTime) {
        if now < self.next_batch_at {
            return;
        }
        let events = &self.node.events;
        let now_ms = self.node.clock.now_unix_ms();
        while self.publishes_in_flight < EVENTS_IN_FLIGHT_MAX
            && let Some(event) = events.take_next_event(now_ms)
        {
            for (channel, message) in event.messages(events) {
                link.send(&[b"PUBLISH", &channel, message.as_bytes()], WatchReply::Event);
                self.publishes_in_flight += 1;
                self.next_batch_at = now.plus_ms(EVENT_BATCH_INTERVAL_MS);
            }
        }
    }

    /// Updates the peers' event subscriptions, and emits events for peers that joined or left.
    pub fn report_membership_changes(&mut self) {
        let mask = self.node.membership.roster().subscribed_event_mask();
        self.node.events.set_remote_subscriber_mask(mask);
        let names: BTreeSet<Arc<str>> = self.node.membership.roster().peers().keys().cloned().collect();
        let at_ms = self.node.clock.steady_unix_ms();
        for peer in names.difference(&self.known_nodes) {
            // Emit no `NodeUp` for a peer that was already running when this node started.
            let was_down = self
                .nodes_down
                .iter()
                .position(|down| down == peer)
                .and_then(|at| self.nodes_down.remove(at))
                .is_some();
            if was_down || self.node.membership.roster().started_after_this_node(peer) {
                self.node.events.emit_system_event(&SystemEvent::NodeUp { peer }, at_ms);
            }
        }
        for peer in self.known_nodes.difference(&names) {
            self.node.events.emit_system_event(&SystemEvent::NodeDown { peer }, at_ms);
            if self.nodes_down.len() == DOWN_PEERS_REMEMBERED_MAX {
                self.nodes_down.pop_front();
            }
            self.nodes_down.push_back(peer.clone());
        }
        self.known_nodes = names;
    }
}
