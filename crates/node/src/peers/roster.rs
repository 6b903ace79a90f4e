//! The membership protocol, without I/O. After subscribing, a node announces itself on `lockgate:nodes`, and each peer replies with an
//! introduction: on that node's own channel, or [in a heartbeat](super::introductions) that serves several nodes. Nodes with peers send
//! heartbeats, which are [short](super::short_message) while nothing changes. A peer that is silent for the node timeout is declared dead.
//! A lone node sends nothing once it has received its own announcement. No membership state is stored upstream.
//!
//! A peer counts as alive only after it has addressed this node's current subscription, and its sequence numbers must increase. So a
//! replayed message cannot revive a dead node, remove a live one or repeat a request.

use std::collections::{BTreeSet, VecDeque};
use std::ops::BitOr;
use std::sync::Arc;

use lockgate_core::domain::{FastMap, FastSet, MonotonicTime};
use lockgate_core::locks::KeyMask;
use lockgate_store::RosterDatabase;
use tokio::sync::Notify;

use super::crashed_nodes::CrashedNodes;
use super::directory::{DirectoryEntry, DiscoveryState};
use super::presence::{LocalNode, NodeMessage, Peer, PeerIntroduction};
use super::short_message::ShortMessage;
use super::signing::MessageEnvelope;

/// Nodes beyond this number of peers are ignored.
pub const PEERS_MAX: usize = 256;
const NODE_ID_BYTES_MAX: usize = 256;
/// Least time between log lines about messages with an invalid MAC, in ms.
const AUTH_FAILURE_LOG_INTERVAL_MS: u64 = 60_000;
/// How long a dead peer counts in the metric `lockgate_nodes_lost`. A limit is needed because a replacement usually has another ID.
const DEAD_PEER_RETENTION_MS: u64 = 30 * 60 * 1000;

/// This node's view of its peers and of the leader.
#[derive(Debug, Default)]
pub struct PeerRoster {
    local_node: LocalNode,
    pub(crate) roster_db: Arc<RosterDatabase>,
    pub(super) discovery: DiscoveryState,
    /// Notified when a peer joins or leaves.
    peers_changed: Arc<Notify>,
    peers: FastMap<Arc<str>, Peer>,
    /// The last sequence number of each departed peer, by ID and run ID, to reject replays. When the map is full, it is cleared and
    /// `subscription_id` changes, which invalidates all earlier messages.
    departed_peer_sequences: FastMap<(Arc<str>, u64), u64>,
    /// The peers that were declared dead, and when. Oldest first, and at most `PEERS_MAX`.
    dead_peers: VecDeque<(Arc<str>, MonotonicTime)>,
    /// The runs of peers that have ended in any way. Oldest first, and at most `PEERS_MAX`.
    ended_runs: VecDeque<EndedRun>,
    /// By their [`run_name`]s. The next recovery counts them as missed.
    crashed_nodes: CrashedNodes,
    /// The nodes that have said goodbye, as [`run_name`]s, each with the number of its leases that no peer has accepted. Older data can
    /// still list them.
    stopped_nodes: VecDeque<(String, u64)>,
    /// The leases that stopped nodes have left to no peer, and that this node has not yet looked for upstream.
    unsearched_leases: u64,
    clean_departures: FastSet<Arc<str>>,
    locks_lost_at: Option<MonotonicTime>,
    departure_count: u64,
    pub(super) arrival_count: u64,
    /// How many other connections received this node's latest announcement; `None` until the upstream has said so.
    other_subscribers: Option<usize>,
    /// Identifies this node's current pub/sub subscription, and only increases. A peer must include it in its introduction.
    subscription_id: u64,
    /// When this node's current pub/sub subscription was confirmed. `None` while it has none.
    subscribed_since: Option<MonotonicTime>,
    /// The start of the current rate-limit window, and the number of introductions in it.
    introduction_rate_window: (MonotonicTime, usize),
    has_introduced_itself: bool,
    /// When a message last failed verification, and when that was last logged.
    last_auth_failure: Option<(MonotonicTime, MonotonicTime)>,
    /// When this node last received one of its own broadcasts, which proves that pub/sub works.
    last_own_message_at: Option<MonotonicTime>,
    /// The digest of this node's latest announcement to all.
    broadcast_digest: u64,
    /// Set when this node subscribes or declares a peer dead. Cleared when it receives its own announcement back.
    must_announce_self: bool,
    /// While this node is the leader: when its lease ends, and when it became the leader.
    leader_term: Option<(MonotonicTime, MonotonicTime)>,
    /// A departed peer may have left registrations in the upstream's queues.
    needs_queue_cleanup: bool,
    /// The highest fence offset and fence that any node has announced, peer or not. A replay is harmless, because fences only rise.
    announced_fences: (u64, u64),
    /// The run ID of the last node that was logged for using this node's ID, so that each duplicate is logged once.
    reported_duplicate_run_id: u64,
}

/// A peer that has stopped, died or been replaced, and whose history, profile and deadlocks are gone with it.
#[derive(Debug, Clone)]
pub struct EndedRun {
    pub id: Arc<str>,
    run_id: u64,
    pub last_seen: MonotonicTime,
    /// When this node learnt of it.
    pub ended_at: MonotonicTime,
    pub has_said_goodbye: bool,
}

/// What the caller must do after a node message.
#[derive(Debug, PartialEq, Eq)]
pub enum NodeMessageAction<'a> {
    None,
    Introduce(PeerIntroduction),
    /// Ask for the announcement that a short heartbeat has named.
    RequestAnnouncement {
        digest: u64,
    },
    /// Send a whole heartbeat.
    Announce,
    Rpc {
        from: &'a str,
        body: &'a [u8],
    },
}

impl PeerRoster {
    pub fn new(local_node: LocalNode, peers_changed: Arc<Notify>) -> Self {
        let discovery = DiscoveryState { serving_since_ms: local_node.started_at_ms, ..DiscoveryState::default() };
        PeerRoster { subscription_id: local_node.run_id, local_node, discovery, peers_changed, ..PeerRoster::default() }
    }

    /// This node and its peers, in the order in which they are named as the master.
    pub fn directory(&self) -> Vec<DirectoryEntry> {
        let LocalNode { id, address, tls_address, host_id, .. } = &self.local_node;
        let local = DirectoryEntry {
            id: id.clone(),
            is_local: true,
            address: address.clone(),
            tls_address: tls_address.clone(),
            is_on_this_host: Some(true),
            state: self.discovery,
        };
        let peers = self.peers.iter().filter(|(_, peer)| self.local_node.can_send_clients_to(peer));
        let peers = peers.map(|(id, peer)| DirectoryEntry {
            id: id.clone(),
            is_local: false,
            address: peer.address.clone(),
            tls_address: peer.tls_address.clone(),
            is_on_this_host: (!host_id.is_empty() && !peer.host_id.is_empty()).then(|| *host_id == peer.host_id),
            state: peer.discovery,
        });
        let mut entries: Vec<_> = peers.chain([local]).collect();
        entries.sort_by_key(DirectoryEntry::rank);
        entries
    }

    pub fn peers(&self) -> &FastMap<Arc<str>, Peer> {
        &self.peers
    }

    /// The peers with which this node shares its rosters.
    pub fn recovery_peers(&self) -> impl Iterator<Item = (&Arc<str>, &Peer)> {
        self.peers.iter().filter(|(_, peer)| self.recovers_with(peer))
    }

    fn recovers_with(&self, peer: &Peer) -> bool {
        self.local_node.shares_database_with(peer) || self.roster_db.is_common()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_subscribed(&self) -> bool {
        self.subscribed_since.is_some()
    }

    pub fn subscription_id(&self) -> u64 {
        self.subscription_id
    }

    /// Returns and clears the flag that a departed peer may have left registrations in the upstream's queues.
    pub fn take_queue_cleanup_flag(&mut self) -> bool {
        std::mem::take(&mut self.needs_queue_cleanup)
    }

    pub fn on_message<'a>(&mut self, message: &NodeMessage<'a>, now: MonotonicTime) -> NodeMessageAction<'a> {
        let envelope = &message.envelope;
        let is_name = envelope.from.len() <= NODE_ID_BYTES_MAX && !envelope.from.contains(char::is_control);
        let is_for_me = envelope.to.is_none_or(|to| *to.id == *self.local_node.id);
        if matches!(message.kind, b"alive" | b"meet") {
            let (offset_us, fence) = &mut self.announced_fences;
            *offset_us = message.number_field("ahead").max(*offset_us);
            *fence = message.number_field("fence").max(*fence);
            // A node that restarts with its clock set back becomes a peer only when its earlier run has timed out, and grants before that.
            if self.peers.get(envelope.from).is_some_and(|known| envelope.run_id < known.run_id) {
                self.remember_unmet_node(&run_name(envelope.from, envelope.run_id), now);
            }
        }
        // A node that has just started is answered at once, because no recovery would wait for it until then.
        let can_be_batched =
            self.peers.get(envelope.from).is_some_and(|peer| peer.run_id == envelope.run_id && peer.is_compatible);
        let introduction = match (envelope.to, message.kind) {
            _ if !is_name || !is_for_me => None,
            _ if *envelope.from == *self.local_node.id => self.on_message_from_own_id(message, now),
            (None, b"alive") | (Some(_), b"meet") if self.introduction_in(message).is_some() => {
                self.on_introduction(message, now)
            }
            (None, b"alive") => self.on_heartbeat(message, now),
            (None, b"bye") => {
                self.on_goodbye(envelope, message.number_field("remaining"), now);
                None
            }
            (Some(_), b"meet") => None,
            (Some(_), _) | (None, b"ask") => match self.peers.get_mut(envelope.from) {
                Some(peer) if peer.is_fresh_message(envelope) => {
                    peer.last_sequence = envelope.sequence;
                    peer.last_seen = now;
                    return NodeMessageAction::Rpc { from: envelope.from, body: envelope.body };
                }
                // The sender has not been introduced yet, or the message is a replay.
                _ => None,
            },
            (None, _) => None,
        };
        if let Some(peer) = self.peers.get(envelope.from) {
            self.discovery.clients.add(peer.discovery.clients);
            self.roster_db.on_peer(peer.url_db.unwrap_or(self.local_node.url_db), peer.status.has_common_roster);
        }
        let introduction = introduction.map(|to| PeerIntroduction { can_be_batched, ..to });
        let introduction = introduction.filter(|_| can_be_batched || self.try_count_introduction(now));
        self.has_introduced_itself |= introduction.is_some();
        introduction.map_or(NodeMessageAction::None, NodeMessageAction::Introduce)
    }

    pub fn on_short_message(&mut self, message: ShortMessage, now: MonotonicTime) -> NodeMessageAction<'static> {
        match message {
            ShortMessage::Heartbeat { digest, .. } if digest == self.broadcast_digest => {
                // Until this node has received its present announcement, the heartbeat may be from an earlier subscription, and proves
                // nothing.
                self.last_own_message_at = self.last_own_message_at.map(|_| now);
            }
            ShortMessage::Heartbeat { digest, sequence, max_fence } => {
                self.announced_fences.1 = self.announced_fences.1.max(max_fence);
                let Some(peer) =
                    self.peers.values_mut().find(|peer| peer.digest == digest && peer.has_completed_handshake)
                else {
                    let may_ask = self.try_count_introduction(now);
                    return if may_ask {
                        NodeMessageAction::RequestAnnouncement { digest }
                    } else {
                        NodeMessageAction::None
                    };
                };
                if peer.last_sequence < sequence {
                    (peer.last_sequence, peer.last_seen, peer.status.max_fence) = (sequence, now, max_fence);
                }
            }
            ShortMessage::AnnouncementRequest { digest } if digest == self.broadcast_digest => {
                return NodeMessageAction::Announce;
            }
            ShortMessage::AnnouncementRequest { .. } => {}
        }
        NodeMessageAction::None
    }

    pub fn record_broadcast(&mut self, digest: u64) {
        self.broadcast_digest = digest;
    }

    /// Whether all peers have got the announcement with this digest, and read short heartbeats.
    pub fn is_short_heartbeat_enough(&self, digest: u64) -> bool {
        digest == self.broadcast_digest
            && !self.must_announce_self
            && self.peers.values().all(|peer| peer.has_completed_handshake && peer.is_compatible)
    }

    fn on_heartbeat(&mut self, message: &NodeMessage<'_>, now: MonotonicTime) -> Option<PeerIntroduction> {
        let envelope = &message.envelope;
        let Some(known) = self.peers.get_mut(envelope.from).filter(|peer| peer.run_id >= envelope.run_id) else {
            return Some(introduction_for_sender(message, false));
        };
        if known.is_fresh_message(envelope) {
            let has_resubscribed = known.subscription_id != envelope.subscription_id;
            *known = message.to_peer(now, Some(known));
            // A peer that has resubscribed needs a new introduction from every node.
            return has_resubscribed.then(|| introduction_for_sender(message, true));
        }
        (known.run_id == envelope.run_id && known.last_sequence < envelope.sequence)
            .then(|| introduction_for_sender(message, false))
    }

    fn on_goodbye(&mut self, envelope: &MessageEnvelope<'_>, remaining_leases: u64, now: MonotonicTime) {
        if let Some(peer) = self.peers.get(envelope.from).filter(|peer| peer.is_fresh_message(envelope)) {
            tracing::info!(node = %envelope.from, "a node has left");
            let name = run_name(envelope.from, envelope.run_id);
            self.crashed_nodes.remove(&name);
            if self.stopped_nodes.len() == PEERS_MAX {
                self.stopped_nodes.pop_front();
            }
            self.stopped_nodes.push_back((name, remaining_leases));
            if self.recovers_with(peer) {
                self.unsearched_leases = self.unsearched_leases.saturating_add(remaining_leases);
            }
            // The peer answered its waiters at shutdown, but may have failed to remove their registrations.
            self.needs_queue_cleanup |= peer.status.waiters > 0;
            self.record_ended_run(envelope.from, true, now);
            self.remove_peer(envelope.from);
        }
    }

    /// Handles an introduction to this node's current subscription, which shows that its sender is alive.
    fn on_introduction(&mut self, message: &NodeMessage<'_>, now: MonotonicTime) -> Option<PeerIntroduction> {
        let envelope = &message.envelope;
        let is_full = self.peers.len() >= PEERS_MAX;
        let sender_knows_this_node = self.introduction_in(message)?;
        if self.peers.get(envelope.from).is_some_and(|known| known.run_id < envelope.run_id) {
            self.record_departure(envelope.from);
            self.record_ended_run(envelope.from, false, now);
            self.remember_lease_keeper(envelope.from, now);
            self.needs_queue_cleanup = true;
        }
        match self.peers.get_mut(envelope.from) {
            // The message is a replay, or was sent before the peer restarted.
            Some(known) if (envelope.run_id, envelope.sequence) <= (known.run_id, known.last_sequence) => return None,
            Some(known) => *known = message.to_peer(now, Some(&*known).filter(|peer| peer.run_id == envelope.run_id)),
            None if is_full => return None,
            None => {
                let peer = message.to_peer(now, None);
                log_new_peer(envelope.from, &peer, &self.local_node);
                // A node without leases joins no recovery. As a peer, it announces its first one.
                if !peer.status.keeps_leases {
                    self.crashed_nodes.remove(&run_name(envelope.from, envelope.run_id));
                }
                self.peers.insert(envelope.from.into(), peer);
                self.dead_peers.retain(|(id, _)| **id != *envelope.from);
                self.ended_runs.retain(|run| (&*run.id, run.run_id) != (envelope.from, envelope.run_id));
                self.peers_changed.notify_one();
            }
        }
        if let Some(peer) = self.peers.get_mut(envelope.from).filter(|peer| peer.arrival == 0) {
            self.arrival_count += 1;
            peer.arrival = self.arrival_count;
        }
        (!sender_knows_this_node).then(|| introduction_for_sender(message, true))
    }

    fn on_message_from_own_id(&mut self, message: &NodeMessage<'_>, now: MonotonicTime) -> Option<PeerIntroduction> {
        let envelope = &message.envelope;
        if envelope.run_id == self.local_node.run_id {
            if envelope.subscription_id == self.subscription_id {
                self.last_own_message_at = Some(now);
                self.must_announce_self = false;
            }
            return None;
        }
        let Some(sender_knows_this_node) = self.introduction_in(message) else {
            // The message is from another node with this ID, or is a replay from before a restart. Send a challenge: only a live node
            // replies.
            return Some(introduction_for_sender(message, false));
        };
        if std::mem::replace(&mut self.reported_duplicate_run_id, envelope.run_id) != envelope.run_id {
            tracing::error!(
                id = %self.local_node.id, address = %message.text_field("address"),
                "another node has the same ID; make nodes.id unique, or remove it"
            );
        }
        (!sender_knows_this_node).then(|| introduction_for_sender(message, true))
    }

    /// Records a message that failed verification, from a client or from a node with another secret. Returns whether to log it.
    pub fn record_auth_failure(&mut self, now: MonotonicTime) -> bool {
        let logged_at = self.last_auth_failure.map(|(_, logged_at)| logged_at);
        let recently_logged_at = logged_at.filter(|at| now < at.plus_ms(AUTH_FAILURE_LOG_INTERVAL_MS));
        self.last_auth_failure = Some((now, recently_logged_at.unwrap_or(now)));
        recently_logged_at.is_none()
    }

    /// Starts a new subscription ID, which invalidates messages addressed to the old one. `now_us` is Unix time in µs.
    pub fn begin_subscription(&mut self, now_us: u64) {
        self.subscription_id = now_us.max(self.subscription_id + 1);
        self.last_own_message_at = None;
        self.must_announce_self = true;
        self.other_subscribers = None;
        self.peers.values_mut().for_each(|peer| peer.has_completed_handshake = false);
    }

    /// Removes the peers that had timed out at `sent_at`, and returns whether there were any. `sent_at` must be the send time of a request
    /// that the upstream has answered. That reply proves that all earlier heartbeats have been read, even if this process was paused.
    pub fn remove_dead_peers(&mut self, sent_at: MonotonicTime) -> bool {
        let is_dead = |(_, peer): &(_, &Peer)| self.peer_timeout_at(peer).is_some_and(|at| at <= sent_at);
        let dead: Vec<Arc<str>> = self.peers.iter().filter(is_dead).map(|(id, _)| Arc::clone(id)).collect();
        let master = if dead.is_empty() { None } else { self.directory().into_iter().next() };
        for id in &dead {
            let timeout_ms = self.local_node.peer_timeout_ms;
            tracing::warn!(node = %id, timeout_ms, "a node missed its heartbeats and is considered dead");
            self.remember_lease_keeper(id, sent_at);
            self.record_ended_run(id, false, sent_at);
            self.remove_peer(id);
            if self.dead_peers.len() == PEERS_MAX {
                self.dead_peers.pop_front();
            }
            self.dead_peers.push_back((id.clone(), sent_at));
            self.needs_queue_cleanup = true;
            self.must_announce_self = true;
        }
        if let Some(master) = master.filter(|master| !master.is_local)
            && self.directory()[0].is_local
        {
            self.discovery.term = master.state.term.saturating_add(1);
        }
        !dead.is_empty()
    }

    /// When `peer` times out if it stays silent. `None` while failure detection is suspended.
    fn peer_timeout_at(&self, peer: &Peer) -> Option<MonotonicTime> {
        Some(peer.last_seen.max(self.subscribed_since?).plus_ms(self.local_node.peer_timeout_ms))
    }

    pub fn next_peer_timeout(&self) -> Option<MonotonicTime> {
        self.peers.values().filter_map(|peer| self.peer_timeout_at(peer)).min()
    }

    /// The current leader. If two nodes briefly both claim leadership, the later claim wins. A node without peers is its own leader.
    pub fn leader(&self, now: MonotonicTime) -> Option<Arc<str>> {
        let mine = self.leader_term.filter(|_| self.is_leader(now)).map(|(_, since)| (since, &self.local_node.id));
        let theirs = self.peers.iter().filter_map(|(id, peer)| Some((peer.leader_since?, id)));
        let leader = mine.into_iter().chain(theirs).max().map(|(_, id)| id.clone());
        let is_alone = self.peers.is_empty() && self.can_reach_peers(now);
        leader.or_else(|| is_alone.then(|| self.local_node.id.clone()))
    }

    /// Sets the end of this node's leader lease, or clears it. Returns whether its leadership changed.
    pub fn set_leader_until(&mut self, until: Option<MonotonicTime>, now: MonotonicTime) -> bool {
        let had = self.is_leader(now);
        let since = self.leader_term.map_or(now, |(_, since)| since);
        self.leader_term = until.map(|until| (until, if had { since } else { now }));
        had != self.leader_term.is_some()
    }

    pub fn announced_fences(&self) -> (u64, u64) {
        self.announced_fences
    }

    /// Records that the peer `id` has told of a detected family.
    pub fn count_detection(&mut self, id: &str) {
        self.peers.get_mut(id).into_iter().for_each(|peer| peer.known_detections += 1);
    }

    /// Returns whether a peer has stored detections whose messages this node has missed. They then count as known.
    pub fn take_missed_detections(&mut self) -> bool {
        let mut has_missed = false;
        for peer in self.peers.values_mut().filter(|peer| peer.known_detections < peer.status.stored_detections) {
            peer.known_detections = peer.status.stored_detections;
            has_missed = true;
        }
        has_missed
    }

    /// All event kinds that the peers' clients subscribe to.
    pub fn subscribed_event_mask(&self) -> u8 {
        self.peers.values().fold(0, |all, peer| all | peer.status.subscribed_event_mask)
    }

    /// The keys for which other nodes may have waiters. That is any key while this node may have missed a peer or its announcement.
    pub fn keys_awaited_elsewhere(&self, now: MonotonicTime) -> KeyMask {
        let knows_nodes = (self.has_met_subscribers() || self.knows_all_peers(now))
            && self.can_reach_peers(now)
            && self.last_auth_failure.is_none()
            && self.dead_peer_count(now) == 0;
        let keys_of = |peer: &Peer| {
            let is_overdue = peer.last_seen.plus_ms(2 * self.local_node.heartbeat_interval_ms) < now;
            if is_overdue || !peer.has_completed_handshake { KeyMask::ALL } else { peer.status.awaited_keys }
        };
        if knows_nodes { self.peers.values().map(keys_of).fold(KeyMask::default(), BitOr::bitor) } else { KeyMask::ALL }
    }

    /// Starts failure detection once the subscription is confirmed.
    pub fn on_subscribed(&mut self, now: MonotonicTime) {
        self.subscribed_since.get_or_insert(now);
    }

    /// Suspends failure detection until the subscription is restored.
    pub fn on_subscription_lost(&mut self, now: MonotonicTime) {
        self.crashed_nodes.on_subscription_lost(self.subscribed_since.take(), now);
        self.last_own_message_at = None;
    }

    /// How many nodes recently missed their heartbeats and have not returned. A node that shuts down is not one of them.
    pub fn dead_peer_count(&self, now: MonotonicTime) -> usize {
        self.dead_peers(now).count()
    }

    /// Those nodes, each with the time at which it was declared dead.
    pub fn dead_peers(&self, now: MonotonicTime) -> impl Iterator<Item = &(Arc<str>, MonotonicTime)> {
        self.dead_peers.iter().filter(move |(_, since)| now < since.plus_ms(DEAD_PEER_RETENTION_MS))
    }

    /// The runs that have ended recently, also if their node has started again.
    pub fn ended_runs(&self, now: MonotonicTime) -> impl Iterator<Item = &EndedRun> {
        self.ended_runs.iter().filter(move |run| now < run.ended_at.plus_ms(DEAD_PEER_RETENTION_MS))
    }

    /// The nodes that have recently stopped or died. One that has returned has lost what it had counted.
    pub fn departed_peers(&self, now: MonotonicTime) -> Vec<Arc<str>> {
        self.ended_runs(now).map(|run| run.id.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn record_ended_run(&mut self, id: &str, has_said_goodbye: bool, ended_at: MonotonicTime) {
        let Some((id, peer)) = self.peers.get_key_value(id) else { return };
        if self.ended_runs.len() == PEERS_MAX {
            self.ended_runs.pop_front();
        }
        let Peer { run_id, last_seen, .. } = *peer;
        self.ended_runs.push_back(EndedRun { id: id.clone(), run_id, last_seen, ended_at, has_said_goodbye });
    }

    pub fn started_after_this_node(&self, id: &str) -> bool {
        self.peers.get(id).is_some_and(|peer| peer.started_at_ms >= self.local_node.started_at_ms)
    }

    /// Whether this node must announce itself even without peers. Otherwise two nodes that wrongly declared each other dead would both stay
    /// silent forever.
    pub fn must_announce_self(&self) -> bool {
        self.must_announce_self
    }

    /// Whether a peer may consider this node alive. True once this node has sent an introduction, even if it knows no peers yet.
    pub fn may_be_known_to_peers(&self) -> bool {
        self.has_introduced_itself
    }

    /// Whether `id` is this node or a live peer.
    pub fn is_node_alive(&self, id: &[u8]) -> bool {
        let Ok(id) = std::str::from_utf8(id) else { return false };
        *id == *self.local_node.id || self.peers.contains_key(id)
    }

    /// Whether the peer list is complete: the subscription has lasted a node timeout, and no message has recently failed verification.
    pub fn knows_all_peers(&self, now: MonotonicTime) -> bool {
        self.discovery_complete_at().is_some_and(|at| at <= now)
            && self.can_reach_peers(now)
            && !self.rejects_messages(now)
    }

    /// Whether a message has failed verification within the node timeout. This node then sends heartbeats even without peers, so two
    /// nodes with different secrets both know of it for as long as they run.
    pub fn rejects_messages(&self, now: MonotonicTime) -> bool {
        self.last_auth_failure.is_some_and(|(at, _)| now < at.plus_ms(self.local_node.peer_timeout_ms))
    }

    /// When peer discovery ends: one node timeout after this node subscribed to node messages.
    pub fn discovery_complete_at(&self) -> Option<MonotonicTime> {
        Some(self.subscribed_since?.plus_ms(self.local_node.peer_timeout_ms))
    }

    pub fn is_leader(&self, now: MonotonicTime) -> bool {
        self.leader_term.is_some_and(|(until, _)| now < until)
    }

    /// Whether pub/sub works, which this node knows from receiving its own messages. With peers, it must have received one within the node
    /// timeout. Without peers it sends no heartbeats, so an older one suffices.
    pub fn can_reach_peers(&self, now: MonotonicTime) -> bool {
        let is_current =
            |echo: MonotonicTime| self.peers.is_empty() || now < echo.plus_ms(self.local_node.peer_timeout_ms);
        self.subscribed_since.is_some() && self.last_own_message_at.is_some_and(is_current)
    }

    /// The nodes that may have leases to restore, as [`run_name`]s.
    pub fn lease_keepers(&self) -> Vec<String> {
        let live = self.recovery_peers().filter(|(_, peer)| peer.status.keeps_leases);
        let mut names: Vec<String> = live.map(|(id, peer)| run_name(id, peer.run_id)).collect();
        names.extend(self.crashed_nodes.names().map(str::to_owned));
        names.sort();
        names.dedup();
        names
    }

    pub fn has_lease_keepers(&self) -> bool {
        !self.crashed_nodes.is_empty() || self.recovery_peers().any(|(_, peer)| peer.status.keeps_leases)
    }

    /// The nodes that have stopped in an orderly way, as [`run_name`]s.
    pub fn stopped_nodes(&self) -> impl Iterator<Item = &str> {
        self.stopped_nodes.iter().map(|(name, _)| &**name)
    }

    pub fn has_stopped(&self, name: &str) -> bool {
        self.stopped_nodes().any(|stopped| stopped == name)
    }

    /// Whether the node with this [`run_name`] has stopped, and a peer has accepted all its leases.
    pub fn has_handed_over(&self, name: &str) -> bool {
        self.stopped_nodes.iter().any(|(stopped, remaining_leases)| stopped == name && *remaining_leases == 0)
    }

    /// The leases that stopped nodes have left to no peer, and for which this node has yet to look upstream.
    pub fn unsearched_leases(&self) -> u64 {
        self.unsearched_leases
    }

    /// Records that `count` of the [unsearched leases](Self::unsearched_leases) have been taken over, or are counted by a master's roster.
    pub fn mark_leases_searched(&mut self, count: u64) {
        self.unsearched_leases -= count;
    }

    /// Whether the node with this [`run_name`] has ended: a later process has its ID, or it has been lost for `silence_ms`.
    pub fn is_gone(&self, name: &str, silence_ms: u64, now: MonotonicTime) -> bool {
        let Some((id, Ok(run_id))) = name.rsplit_once(':').map(|(id, run_id)| (id, run_id.parse::<u64>())) else {
            return false;
        };
        if *id == *self.local_node.id {
            return run_id < self.local_node.run_id && run_id != self.reported_duplicate_run_id;
        }
        match self.peers.get(id) {
            // A node that restarts with its clock set back has the lower run ID, and the known run may be the dead one.
            Some(peer) => run_id < peer.run_id && peer.has_completed_handshake && self.subscribed_since.is_some(),
            None => self.crashed_nodes.silence_ms(name, self.subscribed_since, now) >= silence_ms,
        }
    }

    pub fn mark_lease_keeper(&mut self, id: &str) {
        self.peers.get_mut(id).into_iter().for_each(|peer| peer.status.keeps_leases = true);
    }

    /// The live peer with this [`run_name`]. An earlier or later run with the same ID is another node.
    pub fn peer_named(&self, name: &str) -> Option<&Peer> {
        let (id, _) = name.rsplit_once(':')?;
        self.peers.get(id).filter(|peer| run_name(id, peer.run_id) == name)
    }

    /// The [`run_name`]s of this node and its live peers.
    pub fn live_nodes(&self) -> impl Iterator<Item = String> {
        let peers = self.peers.iter().map(|(id, peer)| run_name(id, peer.run_id));
        peers.chain([run_name(&self.local_node.id, self.local_node.run_id)])
    }

    /// Makes the next recovery wait for a node that is no peer yet. The next master may lack the roster that lists it.
    pub fn remember_unmet_node(&mut self, name: &str, now: MonotonicTime) {
        let is_peer = self.peer_named(name).is_some();
        if !is_peer && !self.has_stopped(name) && !self.crashed_nodes.names().any(|known| known == name) {
            self.crashed_nodes.insert(name.to_owned(), false, now, PEERS_MAX);
        }
    }

    /// Whether this node knows `name` only from a roster, although it has met every node that had subscribed before it.
    pub fn is_only_listed(&self, name: &str) -> bool {
        self.has_met_subscribers() && self.crashed_nodes.is_unmet(name)
    }

    /// Forgets a lost node for which a recovery has waited in vain.
    pub fn forget_lease_keeper(&mut self, name: &str) {
        self.crashed_nodes.remove(name);
    }

    fn remember_lease_keeper(&mut self, id: &str, now: MonotonicTime) {
        let is_keeper = |peer: &&Peer| peer.status.keeps_leases && self.recovers_with(peer);
        let Some(peer) = self.peers.get(id).filter(is_keeper) else { return };
        self.crashed_nodes.insert(run_name(id, peer.run_id), true, now, PEERS_MAX);
    }

    /// Records how many connections received a message of this node. The first message of a subscription is its announcement.
    pub fn record_receivers(&mut self, count: usize) {
        self.other_subscribers.get_or_insert(count.saturating_sub(1));
    }

    /// Whether as many peers are known as have received this node's announcement.
    pub fn has_met_subscribers(&self) -> bool {
        self.other_subscribers.is_some_and(|count| self.peers.len() >= count)
    }

    /// Records that the peer `id` is about to stop, and leaves no lock that the live nodes do not know.
    pub fn expect_clean_departure(&mut self, id: &str) {
        self.clean_departures.extend(self.peers.get_key_value(id).map(|(id, _)| id.clone()));
    }

    /// When a peer was last heard that may have left locks which no live node knows.
    pub fn locks_lost_at(&self) -> Option<MonotonicTime> {
        self.locks_lost_at
    }

    /// How many peers have stopped, died or been replaced.
    pub fn departure_count(&self) -> u64 {
        self.departure_count
    }

    fn record_departure(&mut self, id: &str) {
        self.departure_count += 1;
        if !self.clean_departures.remove(id) {
            self.locks_lost_at = self.locks_lost_at.max(self.peers.get(id).map(|peer| peer.last_seen));
        }
    }

    /// Removes a peer and remembers its last sequence number.
    fn remove_peer(&mut self, id: &str) {
        self.record_departure(id);
        let Some((id, peer)) = self.peers.remove_entry(id) else { return };
        if self.departed_peer_sequences.len() >= PEERS_MAX {
            self.departed_peer_sequences.clear();
            self.subscription_id += 1;
        }
        self.departed_peer_sequences.insert((id, peer.run_id), peer.last_sequence);
        self.peers_changed.notify_one();
    }

    /// If the message is an introduction and not a replay, returns whether its sender knows this node. It is not a replay if it has this
    /// node's current subscription ID, and was not sent before its sender departed.
    fn introduction_in(&self, message: &NodeMessage<'_>) -> Option<bool> {
        let knows = message.introduction_to(&self.local_node.id, self.subscription_id)?;
        let last = self.departed_peer_sequences.get(&(message.envelope.from.into(), message.envelope.run_id));
        last.is_none_or(|last| message.envelope.sequence > *last).then_some(knows)
    }

    /// Whether this run of the node `id` has introduced itself to this node's current subscription.
    pub fn has_met(&self, id: &str, run_id: u64) -> bool {
        self.peers.get(id).is_some_and(|peer| peer.run_id == run_id && peer.has_completed_handshake)
    }

    /// Counts an introduction that is sent alone, or a request for an announcement. Returns `false` if it exceeds the rate limit of
    /// `PEERS_MAX` per heartbeat interval.
    fn try_count_introduction(&mut self, now: MonotonicTime) -> bool {
        if self.introduction_rate_window.0.plus_ms(self.local_node.heartbeat_interval_ms) <= now {
            self.introduction_rate_window = (now, 0);
        }
        self.introduction_rate_window.1 += 1;
        self.introduction_rate_window.1 <= PEERS_MAX
    }
}

/// Names one run of a node. A restarted node cannot restore the leases of its predecessor.
pub fn run_name(id: &str, run_id: u64) -> String {
    format!("{id}:{run_id}")
}

fn introduction_for_sender(message: &NodeMessage<'_>, knows_recipient: bool) -> PeerIntroduction {
    let MessageEnvelope { from, run_id, subscription_id, .. } = message.envelope;
    PeerIntroduction { recipient: from.into(), run_id, subscription_id, knows_recipient, can_be_batched: false }
}

fn log_new_peer(node: &str, peer: &Peer, local_node: &LocalNode) {
    let Peer { address, version, format_version, .. } = peer;
    if !local_node.shares_database_with(peer) {
        tracing::info!(
            %node, %address, %version, db = peer.url_db,
            "discovered a node with another database in its upstream's URL"
        );
    } else if peer.is_compatible {
        tracing::info!(%node, %address, %version, "discovered another node");
    } else {
        tracing::error!(
            %node, %address, %version, format = format_version,
            "another node uses an incompatible data format; run only consecutive Lockgate versions together"
        );
    }
}

#[cfg(test)]
mod tests;
