//! The format of node announcements, and the state kept for each peer.

use std::collections::HashMap;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_resp::protocol::args::{args, encode_command};

use super::signing::Envelope;
use super::wire::parse_number;

/// The version of the shared upstream data and node messages that this release writes.
pub const FORMAT: u64 = 1;
/// The newest format that this release understands. A new format is read for one release before it is written, so that consecutive releases
/// can share an upstream.
pub const READABLE_FORMAT_MAX: u64 = 1;

/// Text fields of an announcement are truncated to this many bytes.
const TEXT_BYTES_MAX: usize = 256;

/// This node's identity and timing settings.
#[derive(Debug, Clone)]
pub struct LocalNode {
    pub id: Arc<str>,
    /// Distinguishes restarts under the same ID. Increases with each restart.
    pub run_id: u64,
    /// Unix time in ms.
    pub started_at_ms: u64,
    /// The address that clients connect to.
    pub address: Arc<str>,
    pub heartbeat_ms: u64,
    /// A peer that is silent for this long is declared dead.
    pub timeout_ms: u64,
}

/// The current figures that a node includes in each announcement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Waiting calls.
    pub waiters: u64,
    /// Renewed (KEEPALIVE and EPHEMERAL) locks.
    pub locks: u64,
    /// The lead of the node's fences over the upstream's clock, in µs.
    pub fence_offset_us: u64,
    /// The highest fence that the node has seen.
    pub fence: u64,
    /// The bit mask of event kinds that the node's clients subscribe to.
    pub event_mask: u8,
}

/// Another node.
#[derive(Debug, Clone)]
pub struct Peer {
    pub run_id: u64,
    /// The peer's current subscription, which messages to it must quote.
    pub subscription_id: u64,
    /// The sequence number of the peer's last message.
    pub last_sequence: u64,
    /// The peer has addressed this node's current subscription, so its later messages cannot be replays.
    is_introduced: bool,
    pub version: Arc<str>,
    pub format: u64,
    pub started_at_ms: u64,
    pub address: Arc<str>,
    pub load: Load,
    /// When this node first saw the peer claim leadership.
    pub leader_since: Option<MonotonicTime>,
    pub last_seen: MonotonicTime,
    /// Each of the two nodes can read the other's format.
    pub is_compatible: bool,
}

impl Peer {
    /// Whether the message is from the peer's known run, and newer than all received so far.
    pub fn is_fresh_message(&self, message: &Envelope<'_>) -> bool {
        self.is_introduced && self.run_id == message.run_id && self.last_sequence < message.sequence
    }

    /// Whether the message is from the peer's known run, but not newer than the last one.
    pub fn is_replayed_message(&self, message: &Envelope<'_>) -> bool {
        self.run_id == message.run_id && message.sequence <= self.last_sequence
    }

    /// Rejects the peer's messages until it introduces itself again.
    pub fn require_introduction(&mut self) {
        self.is_introduced = false;
    }

    /// Records an accepted message as a sign of life.
    pub fn record_message(&mut self, message: &Envelope<'_>, now: MonotonicTime) {
        (self.last_sequence, self.last_seen) = (message.sequence, now);
    }
}

/// Encodes this node's announcement.
pub fn encode_presence(me: &LocalNode, kind: &str, load: Load, is_leader: bool, knows_recipient: bool) -> Vec<u8> {
    let flag = |condition: bool| if condition { "1" } else { "0" };
    let Load { waiters, locks, fence_offset_us, fence, event_mask } = load;
    let numbers =
        [FORMAT, READABLE_FORMAT_MAX, me.started_at_ms, waiters, locks, fence_offset_us, fence, event_mask.into()];
    let [format, reads, started, waiters, locks, ahead, fence, event_mask] = numbers.map(|number| number.to_string());
    let mut out = Vec::new();
    #[rustfmt::skip]
    encode_command(&[
        kind, "format", &format, "reads", &reads, "version", env!("CARGO_PKG_VERSION"), "started", &started,
        "address", &me.address, "waiters", &waiters, "locks", &locks, "leads", flag(is_leader), "ahead", &ahead,
        "fence", &fence, "knows", flag(knows_recipient), "listens", &event_mask,
    ], &mut out);
    out
}

/// A decoded announcement: its kind, then name-value pairs. Unknown names are from newer versions and are ignored.
pub struct Announcement<'a> {
    pub kind: &'a [u8],
    values: HashMap<&'a [u8], &'a [u8]>,
}

impl<'a> Announcement<'a> {
    pub fn decode(body: &'a [u8]) -> Self {
        let mut fields = args(body);
        let (kind, mut values) = (fields.next().unwrap_or_default(), HashMap::new());
        while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
            values.insert(name, value);
        }
        Announcement { kind, values }
    }

    pub fn knows_recipient(&self) -> bool {
        self.number("knows") == 1
    }

    /// The address that the sender's clients connect to.
    pub fn address(&self) -> Arc<str> {
        self.text("address").unwrap_or_default()
    }

    fn text(&self, name: &str) -> Option<Arc<str>> {
        let bytes = self.values.get(name.as_bytes())?;
        let text = String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]);
        Some(text.chars().filter(|character| !character.is_control()).collect::<String>().into())
    }

    fn number(&self, name: &str) -> u64 {
        self.values.get(name.as_bytes()).and_then(|text| parse_number(text)).unwrap_or(0)
    }

    /// Builds the sender's peer record. `before` is the previous record of the same run.
    pub fn to_peer(&self, message: &Envelope<'_>, now: MonotonicTime, before: Option<&Peer>) -> Peer {
        let format = self.number("format");
        let is_leader = self.number("leads") == 1;
        Peer {
            run_id: message.run_id,
            subscription_id: message.subscription_id,
            last_sequence: message.sequence,
            is_introduced: true,
            version: self.text("version").unwrap_or_default(),
            format,
            started_at_ms: self.number("started"),
            address: self.address(),
            load: Load {
                waiters: self.number("waiters"),
                locks: self.number("locks"),
                fence_offset_us: self.number("ahead"),
                fence: self.number("fence"),
                event_mask: u8::try_from(self.number("listens")).unwrap_or(0),
            },
            leader_since: is_leader.then(|| before.and_then(|before| before.leader_since).unwrap_or(now)),
            last_seen: now,
            is_compatible: format <= READABLE_FORMAT_MAX && FORMAT <= self.number("reads"),
        }
    }
}
