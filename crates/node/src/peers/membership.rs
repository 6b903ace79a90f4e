//! This node's identity and its peers, shared by all workers. Signs and verifies node messages; `roster` has the protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_core::domain::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::directory::{DirectoryEntry, DiscoveryClients, DiscoveryState};
use super::field::encode_number;
use super::presence::{Announcement, LocalNode, NodeMessage, NodeStatus, Peer, PeerIntroduction, encode_introductions};
use super::roster::{NodeMessageAction, PeerRoster};
use super::short_message::ShortMessage;
use super::signing::{MessageEnvelope, MessageRecipient, SignatureError, SigningKey, SigningKeys};

/// A snapshot of who leads, which decides whether this node runs for leader or cleans up after dead nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeadershipStatus {
    pub has_peers: bool,
    pub peer_is_leader: bool,
    pub is_leader: bool,
}

/// The nodes that share an upstream, as seen by this one.
#[derive(Debug, Default)]
pub struct Membership {
    local_node: LocalNode,
    roster: Mutex<PeerRoster>,
    signing_keys: Mutex<SigningKeys>,
    last_sequence: AtomicU64,
    /// Wakes the task that runs leader election and dead-node cleanup.
    pub wake_housekeeping: Arc<Notify>,
    /// Wakes the watch link's task when a heartbeat is requested, or when this node serves its first lock.
    pub wake_watch_link: Notify,
    /// Ends the watch link's pause before it reconnects.
    pub reconnect_requested: Notify,
    pub shutdown_started: Notify,
    /// Notified when the [directory](Self::directory) may have changed. It has one listener.
    pub directory_changed: Notify,
    /// Notified when a node has become a peer.
    pub peer_arrived: Notify,
    is_shutting_down: AtomicBool,
    is_handing_over: AtomicBool,
    /// The leases that no peer has accepted when this node stops.
    remaining_leases: AtomicU64,
    is_heartbeat_due: AtomicBool,
    has_lock_traffic: AtomicBool,
}

impl Membership {
    pub(crate) fn new(local_node: LocalNode, signing_key: SigningKey, other_accepted_keys: &[SigningKey]) -> Self {
        let wake_housekeeping = Arc::<Notify>::default();
        let roster = Mutex::new(PeerRoster::new(local_node.clone(), wake_housekeeping.clone()));
        let signing_keys =
            Mutex::new(SigningKeys { current: signing_key, previous: None, others: other_accepted_keys.into() });
        Membership { local_node, roster, signing_keys, wake_housekeeping, ..Membership::default() }
    }

    /// Signs with `key` from now on, and with the present key too until [`Self::drop_previous_signing_key`].
    pub fn rotate_signing_key(&self, key: SigningKey) {
        let mut keys = self.signing_keys.lock();
        keys.previous = Some(std::mem::replace(&mut keys.current, key));
    }

    pub fn drop_previous_signing_key(&self) {
        self.signing_keys.lock().previous = None;
    }

    pub fn local_node(&self) -> &LocalNode {
        &self.local_node
    }

    /// Locks the roster. Calling another `Membership` method while the guard is alive can deadlock.
    pub fn roster(&self) -> MutexGuard<'_, PeerRoster> {
        self.roster.lock()
    }

    /// Whether a peer with this ID is alive.
    pub fn is_live_peer(&self, id: &str) -> bool {
        self.roster().peers().contains_key(id)
    }

    /// Whether a recovery on this node would wait for `other`, even if the master's roster lacked it.
    #[cfg(any(test, feature = "testing"))]
    pub fn would_wait_for(&self, other: &LocalNode) -> bool {
        self.roster().lease_keepers().contains(&super::run_name(&other.id, other.run_id))
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_subscribed(&self) -> bool {
        self.roster().is_subscribed()
    }

    /// The IDs of the live peers, and their addresses for clients with or without TLS.
    pub fn peer_addresses(&self, is_tls: bool) -> Vec<(String, String)> {
        let peers = self.peers().into_iter().filter(|(_, peer)| self.local_node.can_send_clients_to(peer));
        let addresses = peers.map(|(id, peer)| (id, if is_tls { peer.tls_address } else { peer.address }));
        addresses
            .filter(|(_, address)| !address.is_empty())
            .map(|(id, address)| (id.to_string(), address.to_string()))
            .collect()
    }

    /// This node and its live peers, in the order in which they are named as the master. Nodes that are leaving come last.
    pub fn directory(&self) -> Vec<DirectoryEntry> {
        self.roster().directory()
    }

    /// Whether every node that received this node's announcement has introduced itself.
    pub fn has_met_peers(&self) -> bool {
        self.roster().has_met_subscribers()
    }

    /// Whether this node is about to stop, and sends clients elsewhere.
    pub fn is_leaving(&self) -> bool {
        self.roster().discovery.is_leaving
    }

    /// Makes all nodes send clients elsewhere, while this node still serves.
    pub fn announce_leaving(&self) {
        self.update_discovery(|state| state.is_leaving = true);
    }

    /// Records that a client has asked for the topology. A node that stops then gives such clients time to move.
    pub fn record_discovery_clients(&self, clients: DiscoveryClients) {
        self.update_discovery(|state| state.clients.add(clients));
    }

    pub fn discovery_clients(&self) -> DiscoveryClients {
        self.roster().discovery.clients
    }

    /// Takes the place in the directory of the peer whose address this process has taken over.
    pub fn succeed(&self, predecessor: &str) {
        let Some(inherited) = self.roster().peers().get(predecessor).map(|peer| peer.discovery) else { return };
        self.update_discovery(|state| *state = DiscoveryState { is_leaving: false, ..inherited });
    }

    fn update_discovery(&self, update: impl FnOnce(&mut DiscoveryState)) {
        let mut roster = self.roster();
        let before = roster.discovery;
        update(&mut roster.discovery);
        if roster.discovery != before {
            self.request_heartbeat();
            self.directory_changed.notify_one();
        }
    }

    /// The live peers, sorted by ID.
    pub fn peers(&self) -> Vec<(Arc<str>, Peer)> {
        let mut peers: Vec<_> = self.roster().peers().iter().map(|(id, peer)| (id.clone(), peer.clone())).collect();
        peers.sort_by(|a, b| a.0.cmp(&b.0));
        peers
    }

    /// The live peers that [share this node's database](LocalNode::shares_database_with), sorted by ID.
    pub fn peers_of_database(&self) -> Vec<(Arc<str>, Peer)> {
        self.peers().into_iter().filter(|(_, peer)| self.local_node.shares_database_with(peer)).collect()
    }

    /// The IDs of the live peers that are too old to run beside this node.
    pub fn too_old_peers(&self) -> Vec<String> {
        self.peers().into_iter().filter(|(_, peer)| peer.is_too_old()).map(|(id, _)| id.to_string()).collect()
    }

    pub fn is_alone(&self) -> bool {
        self.roster().peers().is_empty()
    }

    /// Builds a signed `alive` or `bye` broadcast. Messages must be published in the order of their creation.
    pub fn presence_message(
        &self,
        kind: &str,
        load: NodeStatus,
        introductions: &[PeerIntroduction],
        now: MonotonicTime,
    ) -> Vec<u8> {
        let announcement = self.announcement(load, now);
        self.roster().record_broadcast(announcement.digest());
        let further_fields = match kind {
            "bye" => vec![b"remaining".to_vec(), encode_number(self.remaining_leases.load(Ordering::Relaxed))],
            _ => encode_introductions(introductions),
        };
        self.sign(None, &announcement.encode(kind, false, &further_fields))
    }

    /// Builds a signed short heartbeat. `None` if the peers need a whole one, or if two keys must sign it, because a short message has no
    /// room for a second MAC.
    pub fn short_heartbeat(&self, load: NodeStatus, now: MonotonicTime) -> Option<Vec<u8>> {
        let digest = self.announcement(load, now).digest();
        let is_enough = self.roster().is_short_heartbeat_enough(digest) && self.signing_keys.lock().previous.is_none();
        let max_fence = load.max_fence;
        is_enough
            .then(|| self.sign_short(ShortMessage::Heartbeat { digest, sequence: self.next_sequence(), max_fence }))
    }

    pub fn sign_short(&self, message: ShortMessage) -> Vec<u8> {
        self.signing_keys.lock().current.sign_short(&message.encode())
    }

    fn announcement(&self, status: NodeStatus, now: MonotonicTime) -> Announcement<'_> {
        let roster = self.roster();
        Announcement {
            node: &self.local_node,
            subscription_id: roster.subscription_id(),
            status,
            discovery: roster.discovery,
            is_leader: roster.is_leader(now),
        }
    }

    fn next_sequence(&self) -> u64 {
        self.last_sequence.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn introduction_message(&self, recipient: &PeerIntroduction, load: NodeStatus, now: MonotonicTime) -> Vec<u8> {
        let to = MessageRecipient { id: &recipient.recipient, subscription_id: recipient.subscription_id };
        self.sign(Some(to), &self.announcement(load, now).encode("meet", recipient.knows_recipient, &[]))
    }

    /// Signs an RPC message for the peer `to`, or else for all. `None` if that peer is not alive.
    pub fn sign_rpc_message(&self, to: Option<&str>, body: &[u8]) -> Option<Vec<u8>> {
        let Some(to) = to else { return Some(self.sign(None, body)) };
        let subscription_id = self.roster().peers().get(to)?.subscription_id;
        Some(self.sign(Some(MessageRecipient { id: to, subscription_id }), body))
    }

    fn sign(&self, to: Option<MessageRecipient<'_>>, body: &[u8]) -> Vec<u8> {
        let subscription_id = self.roster().subscription_id();
        let sequence = self.next_sequence();
        let LocalNode { id: from, run_id, .. } = &self.local_node;
        let keys = self.signing_keys.lock().clone();
        keys.sign(&MessageEnvelope { from, run_id: *run_id, subscription_id, sequence, to, body })
    }

    /// Records that this node has served a lock. The first call enables the startup cleanup and `CLIENT TRACKING`.
    pub fn record_lock_traffic(&self) {
        if !self.has_lock_traffic.load(Ordering::Relaxed) {
            self.has_lock_traffic.store(true, Ordering::Relaxed);
            self.wake_housekeeping.notify_one();
            self.wake_watch_link.notify_one();
        }
    }

    pub fn has_lock_traffic(&self) -> bool {
        self.has_lock_traffic.load(Ordering::Relaxed)
    }

    /// Requests an early heartbeat, because the peers should learn of a change promptly.
    pub fn request_heartbeat(&self) {
        self.is_heartbeat_due.store(true, Ordering::SeqCst);
        self.wake_watch_link.notify_one();
    }

    pub fn take_heartbeat_request(&self) -> bool {
        self.is_heartbeat_due.swap(false, Ordering::SeqCst)
    }

    /// Records that this node begins to pass its leases to a peer.
    pub fn begin_hand_over(&self) {
        self.is_handing_over.store(true, Ordering::Relaxed);
    }

    pub fn is_handing_over(&self) -> bool {
        self.is_handing_over.load(Ordering::Relaxed)
    }

    /// Sets the number of leases that no peer has accepted, which the goodbye reports.
    pub fn set_remaining_leases(&self, count: u64) {
        self.remaining_leases.store(count, Ordering::Relaxed);
    }

    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::SeqCst)
    }

    /// Verifies and handles a message from one of the node channels.
    pub fn on_message<'a>(&self, message: &'a [u8], now: MonotonicTime) -> NodeMessageAction<'a> {
        // Decode before locking the roster: an RPC response can be large, and would delay the lock calls that read the roster.
        let keys = self.signing_keys.lock().clone();
        match keys.verify(message).map(NodeMessage::decode) {
            Ok(message) => {
                let mut roster = self.roster();
                let arrival_count = roster.arrival_count;
                let action = roster.on_message(&message, now);
                if roster.arrival_count > arrival_count {
                    self.peer_arrived.notify_waiters();
                }
                drop(roster);
                if !matches!(action, NodeMessageAction::Rpc { .. }) {
                    self.directory_changed.notify_one();
                }
                action
            }
            Err(why) => self.reject_message(why, now),
        }
    }

    /// Verifies and handles a message from the channel for short messages.
    pub fn on_short_message(&self, signed: &[u8], now: MonotonicTime) -> NodeMessageAction<'static> {
        let message = self.signing_keys.lock().verify_short(signed);
        match message.map(ShortMessage::decode) {
            Some(Some(message)) => self.roster().on_short_message(message, now),
            Some(None) => NodeMessageAction::None,
            None => self.reject_message(SignatureError::InvalidMac, now),
        }
    }

    fn reject_message(&self, why: SignatureError, now: MonotonicTime) -> NodeMessageAction<'static> {
        let was_rejecting = self.roster().rejects_messages(now);
        let should_log = self.roster().record_auth_failure(now);
        match why {
            _ if !should_log => {}
            SignatureError::InvalidMac => tracing::error!(
                "ignoring a node message that is not signed with this node's nodes.secret; use the same nodes.secret \
                 on all nodes (the default is derived from the upstream's password), and do not let clients publish \
                 on lockgate:*"
            ),
            SignatureError::UnsupportedFormat(form) => tracing::error!(
                form,
                "a newer node uses an unsupported message format; run only consecutive Lockgate versions together"
            ),
        }
        // The sender hears nothing of a lone node otherwise.
        if was_rejecting { NodeMessageAction::None } else { NodeMessageAction::Announce }
    }

    pub fn leadership_status(&self, now: MonotonicTime) -> LeadershipStatus {
        let roster = self.roster();
        LeadershipStatus {
            has_peers: !roster.peers().is_empty(),
            peer_is_leader: roster.peers().values().any(|peer| peer.leader_since.is_some()),
            is_leader: roster.is_leader(now),
        }
    }

    /// Tells the watch link to announce the shutdown to the peers and then close.
    pub fn announce_shutdown(&self) {
        self.is_shutting_down.store(true, Ordering::SeqCst);
        self.shutdown_started.notify_one();
    }
}
