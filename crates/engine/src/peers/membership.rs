//! This node's identity and its peers, shared by all workers. Signs and verifies node messages; `roster` has the protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_core::domain::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::presence::{Load, LocalNode, Peer, encode_presence};
use super::roster::{Introduction, MessageAction, Roster};
use super::signing::{Envelope, Recipient, SigningKey};

/// The channel for announcements and heartbeats.
pub const CHANNEL: &[u8] = b"lockgate:nodes";

/// The input for the housekeeping task's decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeadershipStatus {
    pub has_peers: bool,
    pub peer_is_leader: bool,
    pub is_leader: bool,
}

/// The nodes that share an upstream, as seen by this one.
#[derive(Debug)]
pub struct Membership {
    me: LocalNode,
    roster: Mutex<Roster>,
    signing_key: SigningKey,
    last_sequence: AtomicU64,
    wake_housekeeping: Arc<Notify>,
    wake_watch: Notify,
    leaving: Notify,
    is_leaving: AtomicBool,
    is_heartbeat_due: AtomicBool,
    is_in_use: AtomicBool,
}

impl Membership {
    pub(crate) fn new(me: LocalNode, signing_key: SigningKey) -> Self {
        let wake_housekeeping = Arc::<Notify>::default();
        Membership {
            roster: Mutex::new(Roster::new(me.clone(), wake_housekeeping.clone())),
            me,
            signing_key,
            last_sequence: AtomicU64::new(0),
            wake_housekeeping,
            wake_watch: Notify::new(),
            leaving: Notify::new(),
            is_leaving: AtomicBool::new(false),
            is_heartbeat_due: AtomicBool::new(false),
            is_in_use: AtomicBool::new(false),
        }
    }

    pub fn me(&self) -> &LocalNode {
        &self.me
    }

    /// Locks the roster. No other method may be called while the guard is alive.
    pub(crate) fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock()
    }

    /// Whether a peer with this ID is alive.
    pub fn knows_node(&self, id: &str) -> bool {
        self.roster().peers().contains_key(id)
    }

    /// The IDs and client addresses of the live peers.
    pub fn other_nodes(&self) -> Vec<(String, String)> {
        self.peers().into_iter().map(|(id, peer)| (id.to_string(), peer.address.to_string())).collect()
    }

    /// The ID and client address of each live node, with `true` for this one.
    pub fn node_addresses(&self) -> Vec<(Arc<str>, Arc<str>, bool)> {
        let others = self.peers().into_iter().map(|(id, peer)| (id, peer.address, false));
        others.chain([(self.me.id.clone(), self.me.address.clone(), true)]).collect()
    }

    /// The live peers, sorted by ID.
    pub(crate) fn peers(&self) -> Vec<(Arc<str>, Peer)> {
        let mut peers: Vec<_> = self.roster().peers().iter().map(|(id, peer)| (id.clone(), peer.clone())).collect();

        peers.sort_by(|a, b| a.0.cmp(&b.0));
        peers
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.roster().peers().is_empty()
    }

    /// Builds a signed broadcast. Messages must be published in the order of their creation.
    /// `kind` is `alive` or `bye`.
    pub(crate) fn presence_message(&self, kind: &str, load: Load, now: MonotonicTime) -> Vec<u8> {
        let is_leader = self.roster().is_leader(now);
        self.sign(None, &encode_presence(&self.me, kind, load, is_leader, false))
    }

    /// Builds a signed introduction for one node.
    pub(crate) fn introduction_message(&self, recipient: &Introduction, load: Load, now: MonotonicTime) -> Vec<u8> {
        let is_leader = self.roster().is_leader(now);
        let to = Recipient { id: &recipient.to, subscription_id: recipient.subscription_id };
        self.sign(Some(to), &encode_presence(&self.me, "meet", load, is_leader, recipient.knows_recipient))
    }

    /// Signs an RPC message for the peer `to`. `None` if that peer is not alive.
    pub(crate) fn rpc_message(&self, to: &str, body: &[u8]) -> Option<Vec<u8>> {
        let subscription_id = self.roster().peers().get(to)?.subscription_id;
        Some(self.sign(Some(Recipient { id: to, subscription_id }), body))
    }

    fn sign(&self, to: Option<Recipient<'_>>, body: &[u8]) -> Vec<u8> {
        let subscription_id = self.roster().subscription_id();
        let number = self.last_sequence.fetch_add(1, Ordering::Relaxed) + 1;
        self.signing_key.sign(&Envelope {
            from: &self.me.id,
            run_id: self.me.run_id,
            subscription_id,
            sequence: number,
            to,
            body,
        })
    }

    /// Records that locks are used through this node, which enables the initial cleanup and change tracking.
    pub(crate) fn mark_in_use(&self) {
        if !self.is_in_use.load(Ordering::Relaxed) {
            self.is_in_use.store(true, Ordering::Relaxed);
            self.wake_housekeeping.notify_one();
            self.wake_watch.notify_one();
        }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// Requests an early heartbeat, because the peers should learn of a change promptly.
    pub(crate) fn request_heartbeat(&self) {
        self.is_heartbeat_due.store(true, Ordering::SeqCst);
        self.wake_watch.notify_one();
    }

    pub(crate) fn take_heartbeat_request(&self) -> bool {
        self.is_heartbeat_due.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    /// Verifies and handles a message from one of the node channels.
    pub(crate) fn on_message<'a>(&self, message: &'a [u8], now: MonotonicTime) -> MessageAction<'a> {
        match self.signing_key.verify(message) {
            Ok(envelope) => self.roster().on_message(envelope, now),
            Err(why) => {
                self.roster().on_auth_failure(why, now);
                MessageAction::None
            }
        }
    }

    pub(crate) fn leadership_status(&self, now: MonotonicTime) -> LeadershipStatus {
        let roster = self.roster();
        LeadershipStatus {
            has_peers: !roster.peers().is_empty(),
            peer_is_leader: roster.peers().values().any(|peer| peer.leader_since.is_some()),
            is_leader: roster.is_leader(now),
        }
    }

    /// Makes the watch link notify the peers of the shutdown and end.
    pub fn announce_shutdown(&self) {
        self.is_leaving.store(true, Ordering::SeqCst);
        self.leaving.notify_one();
    }

    pub(crate) async fn shutdown_announced(&self) {
        self.leaving.notified().await;
    }

    /// Resolves when a heartbeat was requested, or locks have come into use.
    pub(crate) async fn watch_woken(&self) {
        self.wake_watch.notified().await;
    }

    pub(crate) fn wake_housekeeping(&self) {
        self.wake_housekeeping.notify_one();
    }

    /// Resolves when leadership or cleanup may need attention.
    pub(crate) async fn housekeeping_woken(&self) {
        self.wake_housekeeping.notified().await;
    }
}
