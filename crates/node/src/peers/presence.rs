//! The format of node announcements, and the state kept for each peer.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use lockgate_core::domain::{Db, MonotonicTime};
use lockgate_core::locks::KeyMask;
use lockgate_resp::protocol::args::args;

use super::directory::{DiscoveryClients, DiscoveryState};
use super::field::{encode_resp_array, parse_number};
use super::signing::MessageEnvelope;

/// The version of the shared upstream data and node messages that this release writes. Announced as `writes`.
pub const DATA_FORMAT_VERSION: u64 = 5;
/// The format that a peer must understand to share an upstream with this node. Announced as `format`. It is format 1, so that nodes of all
/// formats become peers, and health can name those that are too old.
const REQUIRED_DATA_FORMAT: u64 = 1;
/// The newest format that this release understands. Announced as `reads`. A format is read for one release before it is required, so that
/// consecutive releases can share an upstream.
const READABLE_DATA_FORMAT_MAX: u64 = 5;

/// The oldest format that a peer may write. Older nodes are reported, and are not asked anything.
const PEER_DATA_FORMAT_MIN: u64 = 5;

/// Text fields of an announcement are truncated to this many bytes.
const PRESENCE_FIELD_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Default)]
pub struct LocalNode {
    pub id: Arc<str>,
    /// Distinguishes restarts of a node with the same ID. Increases with each restart.
    pub run_id: u64,
    pub started_at_ms: u64,
    /// The address that clients connect to.
    pub address: Arc<str>,
    /// The address for TLS clients; empty if there is none.
    pub tls_address: Arc<str>,
    /// The same for all nodes that share their network interfaces; empty if unknown.
    pub host_id: Arc<str>,
    /// The database in the upstream's URL.
    pub url_db: Db,
    /// The database of clients that send no `SELECT`.
    pub initial_db: Db,
    pub heartbeat_interval_ms: u64,
    /// A peer that is silent for this long is declared dead.
    pub peer_timeout_ms: u64,
}

impl LocalNode {
    /// Whether `peer` has the same database in its URL. Node messages reach all databases of a server, but only such peers are of one
    /// deployment.
    pub fn shares_database_with(&self, peer: &Peer) -> bool {
        peer.url_db.is_none_or(|db| db == self.url_db)
    }

    /// Whether a client that is sent to `peer` finds the same locks there, also if it sends no `SELECT`.
    pub fn can_send_clients_to(&self, peer: &Peer) -> bool {
        self.shares_database_with(peer) && peer.initial_db.or(peer.url_db).is_none_or(|db| db == self.initial_db)
    }
}

/// A request to send a peer an introduction: a message that proves that this node is alive.
#[derive(Debug, PartialEq, Eq)]
pub struct PeerIntroduction {
    pub recipient: Arc<str>,
    pub run_id: u64,
    /// The subscription ID that the recipient announced.
    pub subscription_id: u64,
    /// If `false`, the recipient must introduce itself in return.
    pub knows_recipient: bool,
    /// The introduction may wait and be sent as part of a heartbeat: the recipient is already a compatible peer.
    pub can_be_batched: bool,
}

/// The statistics and fence state that a node sends its peers in each heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct NodeStatus {
    pub waiters: u64,
    pub renewed_locks: u64,
    /// How far the node's fences, which are timestamps, are ahead of the upstream's clock.
    pub fence_offset_us: u64,
    pub max_fence: u64,
    /// The bit mask of event kinds that the node's clients subscribe to.
    pub subscribed_event_mask: u8,
    /// The node has been asked for a lock, so a recovery must wait for it.
    pub keeps_leases: bool,
    /// Its bound in the registers, which a peer has to know in order to guard its leases.
    pub bound_ms: u64,
    /// See [`RosterDatabase::is_common`](lockgate_store::RosterDatabase::is_common).
    pub has_common_roster: bool,
    /// The keys for which the node may have registered a waiter.
    pub awaited_keys: KeyMask,
    /// How many detections of families and lock scripts the node has stored.
    pub stored_detections: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Peer {
    pub run_id: u64,
    /// The ID of the peer's current pub/sub subscription. Messages to the peer must include it, which prevents replays.
    pub subscription_id: u64,
    pub last_sequence: u64,
    /// Identifies the peer's latest announcement, which its short heartbeats repeat.
    pub digest: u64,
    /// The peer has sent a message with this node's current subscription ID, which proves that the peer is alive and not a replay.
    pub has_completed_handshake: bool,
    /// How many of the peer's detections this node knows, from its messages or from the stored copy.
    pub known_detections: u64,
    /// Tells this stay as a peer from all others. A peer that was taken for dead has missed messages.
    pub arrival: u64,
    pub version: Arc<str>,
    /// The format that the peer writes.
    pub format_version: u64,
    pub started_at_ms: u64,
    pub address: Arc<str>,
    /// The address for TLS clients; empty if there is none.
    pub tls_address: Arc<str>,
    pub host_id: Arc<str>,
    /// The database in its upstream's URL.
    pub url_db: Option<Db>,
    /// The database of its clients that send no `SELECT`.
    pub initial_db: Option<Db>,
    pub discovery: DiscoveryState,
    pub status: NodeStatus,
    /// When this node first saw the peer claim leadership.
    pub leader_since: Option<MonotonicTime>,
    pub last_seen: MonotonicTime,
    /// This node and the peer can read each other's data format.
    pub is_compatible: bool,
    /// It knows the versions of `SUPERSEDE` and the levels that a freeze allows.
    pub has_deploy_queues: bool,
}

impl Peer {
    pub fn is_too_old(&self) -> bool {
        self.format_version < PEER_DATA_FORMAT_MIN
    }

    /// Whether the message has the peer's current run ID and a higher sequence number than any received so far.
    pub fn is_fresh_message(&self, message: &MessageEnvelope<'_>) -> bool {
        self.has_completed_handshake && self.run_id == message.run_id && self.last_sequence < message.sequence
    }
}

/// What a node says about itself in a heartbeat, an introduction or a goodbye.
#[derive(Debug, Clone, Copy)]
pub struct Announcement<'a> {
    pub node: &'a LocalNode,
    pub subscription_id: u64,
    pub status: NodeStatus,
    pub discovery: DiscoveryState,
    pub is_leader: bool,
}

impl Announcement<'_> {
    /// Hashes the sender and all fields that can change, except the highest fence. Peers only compare digests and never compute them, so
    /// the hash function may differ between versions.
    pub fn digest(&self) -> u64 {
        let sender = (&self.node.id, self.node.run_id, self.subscription_id);
        let state = (NodeStatus { max_fence: 0, ..self.status }, self.discovery, self.is_leader);
        BuildHasherDefault::<DefaultHasher>::default().hash_one((sender, state))
    }

    pub fn encode(&self, kind: &str, knows_recipient: bool, further_fields: &[Vec<u8>]) -> Vec<u8> {
        let Announcement { node: me, status, discovery, is_leader, .. } = *self;
        let flag = |condition: bool| if condition { "1" } else { "0" };
        let NodeStatus {
            waiters,
            renewed_locks,
            fence_offset_us,
            max_fence,
            subscribed_event_mask,
            keeps_leases,
            bound_ms,
            has_common_roster,
            awaited_keys,
            stored_detections,
        } = status;
        let numbers = [
            REQUIRED_DATA_FORMAT,
            READABLE_DATA_FORMAT_MAX,
            me.started_at_ms,
            waiters,
            renewed_locks,
            fence_offset_us,
            max_fence,
            subscribed_event_mask.into(),
        ];
        let [format, reads, started, waiters, locks, ahead, fence, event_mask] =
            numbers.map(|number| number.to_string());
        #[rustfmt::skip]
        let fields = [
            kind, "format", &format, "reads", &reads, "version", env!("CARGO_PKG_VERSION"), "started", &started,
            "address", &me.address, "waiters", &waiters, "locks", &locks, "leads", flag(is_leader), "ahead", &ahead,
            "fence", &fence, "knows", flag(knows_recipient), "listens", &event_mask,
            "writes", &DATA_FORMAT_VERSION.to_string(), "leases", flag(keeps_leases), "tls", &me.tls_address,
            "host", &me.host_id, "term", &discovery.term.to_string(), "since", &discovery.serving_since_ms.to_string(),
            "leaving", flag(discovery.is_leaving), "asked", flag(discovery.clients.has_any),
            "asked_replicas", flag(discovery.clients.has_replica_readers), "asked_go", flag(discovery.clients.has_go_redis_cluster),
            "unawaited", &(!awaited_keys.0).to_string(), "detected", &stored_detections.to_string(),
            "db", &me.url_db.to_string(), "common", flag(has_common_roster), "digest", &self.digest().to_string(),
            "initial_db", &me.initial_db.to_string(), "bound", &bound_ms.to_string(), "deploys", "1",
        ];
        let fields = fields.into_iter().map(str::as_bytes).chain(further_fields.iter().map(Vec::as_slice));
        encode_resp_array(&fields.collect::<Vec<_>>())
    }
}

/// Encodes the field with which a heartbeat introduces its sender. Each recipient gets a line: its subscription ID, 1 if the sender knows
/// it and otherwise 0, and its node ID, which has no control characters.
pub fn encode_introductions(introductions: &[PeerIntroduction]) -> Vec<Vec<u8>> {
    let line =
        |to: &PeerIntroduction| format!("{} {} {}\n", to.subscription_id, u8::from(to.knows_recipient), to.recipient);
    let lines: String = introductions.iter().map(line).collect();
    if lines.is_empty() { Vec::new() } else { vec![b"meets".to_vec(), lines.into_bytes()] }
}

/// A message from another node, with a verified signature. An announcement has a kind and name-value pairs; unknown names are ignored.
pub struct NodeMessage<'a> {
    pub envelope: MessageEnvelope<'a>,
    pub kind: &'a [u8],
    fields: HashMap<&'a [u8], &'a [u8]>,
}

impl<'a> NodeMessage<'a> {
    pub fn decode(envelope: MessageEnvelope<'a>) -> Self {
        let mut fields = args(envelope.body);
        let kind = fields.next().unwrap_or_default();
        let values = match kind {
            // A request or response has no named fields, and can have thousands of others.
            b"ask" | b"answer" => HashMap::new(),
            _ => std::iter::from_fn(|| fields.next().zip(fields.next())).collect(),
        };
        NodeMessage { envelope, kind, fields: values }
    }

    /// If the message introduces its sender to this subscription of the node `id`, returns whether the sender knows that node.
    pub fn introduction_to(&self, id: &str, subscription_id: u64) -> Option<bool> {
        if let Some(to) = self.envelope.to {
            let is_addressed = self.kind == b"meet" && to.id == id && to.subscription_id == subscription_id;
            return is_addressed.then(|| self.number_field("knows") == 1);
        }
        let lines = str::from_utf8(self.fields.get(&b"meets"[..])?).ok()?;
        let subscription = format!("{subscription_id} ");
        let mut entries = lines.lines().filter_map(|line| line.strip_prefix(&subscription)?.split_once(' '));
        entries.find(|(_, recipient)| *recipient == id).map(|(knows, _)| knows == "1")
    }

    pub fn text_field(&self, name: &str) -> Arc<str> {
        let bytes = self.fields.get(name.as_bytes()).copied().unwrap_or_default();
        String::from_utf8_lossy(&bytes[..bytes.len().min(PRESENCE_FIELD_BYTES_MAX)])
            .replace(char::is_control, "")
            .into()
    }

    pub fn number_field(&self, name: &str) -> u64 {
        self.fields.get(name.as_bytes()).and_then(|text| parse_number(text)).unwrap_or(0)
    }

    /// Builds the sender's peer record. `before` is its previous record, unless the sender has restarted since.
    pub fn to_peer(&self, now: MonotonicTime, before: Option<&Peer>) -> Peer {
        let message = &self.envelope;
        let required_format = self.number_field("format");
        let format_version = self.number_field("writes").max(required_format);
        let is_leader = self.number_field("leads") == 1;
        Peer {
            run_id: message.run_id,
            subscription_id: message.subscription_id,
            last_sequence: message.sequence,
            digest: self.number_field("digest"),
            has_completed_handshake: true,
            known_detections: before.map_or(0, |before| before.known_detections),
            arrival: before.map_or(0, |before| before.arrival),
            version: self.text_field("version"),
            format_version,
            started_at_ms: self.number_field("started"),
            address: self.text_field("address"),
            tls_address: self.text_field("tls"),
            host_id: self.text_field("host"),
            url_db: self.fields.get(&b"db"[..]).and_then(|text| parse_number(text)),
            initial_db: self.fields.get(&b"initial_db"[..]).and_then(|text| parse_number(text)),
            discovery: DiscoveryState {
                term: self.number_field("term"),
                serving_since_ms: self.number_field("since"),
                is_leaving: self.number_field("leaving") == 1,
                clients: DiscoveryClients {
                    has_any: self.number_field("asked") == 1,
                    has_replica_readers: self.number_field("asked_replicas") == 1,
                    has_go_redis_cluster: self.number_field("asked_go") == 1,
                },
            },
            status: NodeStatus {
                waiters: self.number_field("waiters"),
                renewed_locks: self.number_field("locks"),
                fence_offset_us: self.number_field("ahead"),
                max_fence: self.number_field("fence"),
                keeps_leases: self.number_field("leases") == 1,
                bound_ms: self.number_field("bound"),
                has_common_roster: self.number_field("common") == 1,
                stored_detections: self.number_field("detected"),
                awaited_keys: KeyMask(!self.number_field("unawaited")),
                subscribed_event_mask: u8::try_from(self.number_field("listens")).unwrap_or(0),
            },
            leader_since: is_leader.then(|| before.and_then(|before| before.leader_since).unwrap_or(now)),
            last_seen: now,
            has_deploy_queues: self.number_field("deploys") == 1,
            is_compatible: PEER_DATA_FORMAT_MIN <= format_version
                && required_format <= READABLE_DATA_FORMAT_MAX
                && REQUIRED_DATA_FORMAT <= self.number_field("reads"),
        }
    }
}
