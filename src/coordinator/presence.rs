//! The format of node announcements, and the state kept for each peer.

use std::collections::HashMap;
use std::sync::Arc;

use super::nodes::Me;
use super::seal::Letter;
use crate::domain::Moment;
use crate::protocol::args::{args, encode_command};

/// The version of the shared upstream data and node messages that this release writes.
pub const FORMAT: u64 = 1;
/// The newest format that this release understands. A new format is read for one release before it is written, so that consecutive releases
/// can share an upstream.
pub const READS: u64 = 1;

/// Text fields of an announcement are truncated to this many bytes.
const TEXT_MAX: usize = 256;

/// The current figures that a node includes in each announcement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Waiting calls.
    pub waiters: u64,
    /// Renewed (KEEPALIVE and EPHEMERAL) locks.
    pub locks: u64,
    /// The lead of the node's fences over the upstream's clock, in µs.
    pub ahead_us: u64,
    /// The highest fence that the node has seen.
    pub fence: u64,
    /// The bit mask of event kinds that the node's clients subscribe to.
    pub listens: u8,
}

/// Another node.
#[derive(Debug, Clone)]
pub struct Peer {
    pub instance: u64,
    /// The peer's current subscription, which messages to it must quote.
    pub hearing: u64,
    /// The sequence number of the peer's last message.
    pub number: u64,
    /// The peer has addressed this node's current subscription, so its later messages cannot be replays.
    is_met: bool,
    pub version: Arc<str>,
    pub format: u64,
    pub started_at_ms: u64,
    pub address: Arc<str>,
    pub load: Load,
    /// When this node first saw the peer claim leadership.
    pub leads_since: Option<Moment>,
    pub heard: Moment,
    /// Each of the two nodes can read the other's format.
    pub is_understood: bool,
}

impl Peer {
    /// Whether the message is from the peer's known run, and newer than all received so far.
    pub fn is_next(&self, letter: &Letter<'_>) -> bool {
        self.is_met && self.instance == letter.instance && self.number < letter.number
    }

    /// Whether the message is from the peer's known run, but not newer than the last one.
    pub fn is_same_life_before(&self, letter: &Letter<'_>) -> bool {
        self.instance == letter.instance && letter.number <= self.number
    }

    /// Rejects the peer's messages until it introduces itself again.
    pub fn is_to_be_met_again(&mut self) {
        self.is_met = false;
    }

    /// Records an accepted message as a sign of life.
    pub fn has_sent(&mut self, letter: &Letter<'_>, now: Moment) {
        (self.number, self.heard) = (letter.number, now);
    }
}

/// Encodes this node's announcement.
pub fn presence(me: &Me, word: &str, load: Load, leads: bool, knows: bool) -> Vec<u8> {
    let flag = |is_so: bool| if is_so { "1" } else { "0" };
    let Load { waiters, locks, ahead_us, fence, listens } = load;
    let numbers = [FORMAT, READS, me.started_at_ms, waiters, locks, ahead_us, fence, listens.into()];
    let [format, reads, started, waiters, locks, ahead, fence, listens] = numbers.map(|number| number.to_string());
    let mut out = Vec::new();
    #[rustfmt::skip]
    encode_command(&[
        word, "format", &format, "reads", &reads, "version", env!("CARGO_PKG_VERSION"), "started", &started,
        "address", &me.address, "waiters", &waiters, "locks", &locks, "leads", flag(leads), "ahead", &ahead,
        "fence", &fence, "knows", flag(knows), "listens", &listens,
    ], &mut out);
    out
}

/// A decoded announcement: its kind, then name-value pairs. Unknown names are from newer versions and are ignored.
pub struct SaidByNode<'a> {
    pub word: &'a [u8],
    values: HashMap<&'a [u8], &'a [u8]>,
}

impl<'a> SaidByNode<'a> {
    pub fn read(body: &'a [u8]) -> Self {
        let mut words = args(body);
        let (word, mut values) = (words.next().unwrap_or_default(), HashMap::new());
        while let (Some(name), Some(value)) = (words.next(), words.next()) {
            values.insert(name, value);
        }
        SaidByNode { word, values }
    }

    pub fn knows(&self) -> bool {
        self.number("knows") == 1
    }

    /// The address that the sender's clients connect to.
    pub fn address(&self) -> Arc<str> {
        self.text("address").unwrap_or_default()
    }

    fn text(&self, name: &str) -> Option<Arc<str>> {
        let bytes = self.values.get(name.as_bytes())?;
        let text = String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]);
        Some(text.chars().filter(|letter| !letter.is_control()).collect::<String>().into())
    }

    fn number(&self, name: &str) -> u64 {
        let text = self.values.get(name.as_bytes()).and_then(|text| std::str::from_utf8(text).ok());
        text.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Builds the sender's peer record. `before` is the previous record of the same run.
    pub fn peer(&self, letter: &Letter<'_>, now: Moment, before: Option<&Peer>) -> Peer {
        let format = self.number("format");
        let leads = self.number("leads") == 1;
        Peer {
            instance: letter.instance,
            hearing: letter.hearing,
            number: letter.number,
            is_met: true,
            version: self.text("version").unwrap_or_default(),
            format,
            started_at_ms: self.number("started"),
            address: self.address(),
            load: Load {
                waiters: self.number("waiters"),
                locks: self.number("locks"),
                ahead_us: self.number("ahead"),
                fence: self.number("fence"),
                listens: u8::try_from(self.number("listens")).unwrap_or(0),
            },
            leads_since: leads.then(|| before.and_then(|before| before.leads_since).unwrap_or(now)),
            heard: now,
            is_understood: format <= READS && FORMAT <= self.number("reads"),
        }
    }
}
