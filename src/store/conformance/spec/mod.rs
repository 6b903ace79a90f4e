//! An executable specification of the lock scripts: the upstream's state, and each call's effect on it. It is independent of the Lua code
//! and of the store's argument encoding, so an omission in either shows up as a difference.

mod asking;
mod ends;
mod holds;
mod many;
mod turn;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::domain::{CallId, FIELD_SEPARATOR, Fence, Level, PlainLease};
use crate::locks::{Form, Grant, Offer};
use crate::store::value::Fields;

/// The content of a lock key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stands {
    /// A string and its expiry in Unix ms (`None` for no expiry).
    Text(Vec<u8>, Option<u64>),
    /// A key of another type.
    NoString,
}

/// A string value and its expiry in Unix ms.
pub type Text<'a> = (&'a [u8], Option<u64>);

/// A counter further ahead of the clock than this was not written by Lockgate.
const AHEAD_MAX_US: u64 = 1 << 52;

/// The longest stall of the test machine that is tolerated.
const STALL_US: u64 = 60_000_000;

/// A registered waiter.
#[derive(Debug, Clone)]
pub struct Waiter {
    pub offer: Offer,
    /// When the attempt that registered this waiter was sent; 0 if its node registered it as a known waiter.
    pub sent_us: u64,
}

impl Waiter {
    /// Encodes the waiter as it is stored in the queue key.
    pub fn text(&self) -> Vec<u8> {
        let Offer { call, rank, level, form, claim_ms } = &self.offer;
        let (owner, meta): (&[u8], &[u8]) = match form {
            Form::Lock { owner, meta, .. } => (owner.as_bytes(), meta),
            Form::Plain { value, .. } => (value, b""),
        };
        let lease = match form {
            Form::Lock { lease_ms, .. } => format!("L{lease_ms}"),
            Form::Plain { lease: PlainLease::Ms(ms), .. } => format!("P{ms}"),
            Form::Plain { lease: PlainLease::AtMs(at), .. } => format!("A{at}"),
            Form::Plain { lease: PlainLease::Forever, .. } => "N".into(),
        };
        let numbers = [
            rank.text(),
            self.sent_us.to_string(),
            claim_ms.to_string(),
            lease,
            level.number().to_string(),
            call.to_string(),
            owner.len().to_string(),
        ];
        let mut text: Vec<u8> = Vec::new();
        for number in numbers {
            text.extend(number.as_bytes());
            text.push(FIELD_SEPARATOR);
        }
        [&text, owner, meta].concat()
    }

    fn known(offer: &Offer) -> Waiter {
        Waiter { offer: offer.clone(), sent_us: 0 }
    }
}

/// The registrations for one lock, at most one per node.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// Keyed by node name.
    pub waiters: BTreeMap<String, Waiter>,
    /// The queue key's expiry, in Unix ms.
    pub until_ms: u64,
}

/// The expected state of the upstream.
#[derive(Debug, Clone, Default)]
pub struct Spec {
    pub locks: BTreeMap<Vec<u8>, Stands>,
    /// Keyed by the lock's key.
    pub queues: BTreeMap<Vec<u8>, Queue>,
    /// The raw value of the fence counter.
    pub counter: Option<String>,
    /// The fence of the hold that the current script ends.
    pub ending: Option<u64>,
    /// The upstream's clock.
    pub now_us: u64,
    /// The fences that the real script issued. They depend on the upstream's exact time, so the specification validates them instead of
    /// predicting them.
    pub counted: VecDeque<u64>,
}

/// The state of the node that sends a script.
#[derive(Debug, Clone)]
pub struct Sender {
    pub node: String,
    /// When the script was sent.
    pub sent_us: u64,
    /// Attempts sent after this time were still unanswered when the script was sent.
    pub knows_us: u64,
    /// A call that is registered under this node's name but does not belong to this process.
    pub left_over: Option<CallId>,
    /// The lowest fence that may be issued.
    pub floor: u64,
    /// How far the node's fences are ahead of the clock.
    pub ahead_us: u64,
    /// Holds with a lower fence predate the last failover.
    pub outlived: u64,
    pub kept_ms: u64,
}

/// The errors that a script call can end with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The key is not a string.
    WrongType,
    /// The key holds data, not a lock.
    NotALock,
    /// The fence is too far ahead of the clock to have been issued.
    NeverGiven,
}

/// Encodes a value in the `LOCK.*` format.
pub fn long(owner: &[u8], fence: u64, level: Level, acquired_ms: u64, call: &str, meta: &[u8]) -> Vec<u8> {
    let (fence, level, at) = (fence.to_string(), level.number().to_string(), acquired_ms.to_string());
    [owner, fence.as_bytes(), level.as_bytes(), at.as_bytes(), call.as_bytes(), meta].join(&FIELD_SEPARATOR)
}

impl Spec {
    /// Returns the string in `key` and its expiry.
    pub fn text(&self, key: &[u8]) -> Result<Option<Text<'_>>, Refusal> {
        match self.locks.get(key) {
            None => Ok(None),
            Some(Stands::Text(value, until)) => Ok(Some((value, *until))),
            Some(Stands::NoString) => Err(Refusal::WrongType),
        }
    }

    fn now_ms(&self) -> u64 {
        self.now_us / 1000
    }

    fn write(&mut self, key: &[u8], value: Vec<u8>, until_ms: Option<u64>) {
        if until_ms.is_some_and(|until| until <= self.now_ms()) {
            self.locks.remove(key);
        } else {
            self.locks.insert(key.to_vec(), Stands::Text(value, until_ms));
        }
    }

    fn left_ms(&self, until_ms: Option<u64>) -> Option<u64> {
        until_ms.map(|until| until.saturating_sub(self.now_ms()))
    }

    /// Takes the next fence that the real script issued, and asserts that it is above the counter and the ending hold, and not below the
    /// upstream's clock or the node's floor.
    fn next_fence(&mut self, floor: u64, ahead_us: u64) -> u64 {
        let fence = self.counted.pop_front().expect("the fence was read after the script");
        let is_believable = |fence: &u64| *fence < self.now_us + AHEAD_MAX_US;
        let counter = self.counter.as_ref().filter(|text| text.len() <= 16 && text.bytes().all(|c| c.is_ascii_digit()));
        let counter = counter.and_then(|text| text.parse().ok()).filter(is_believable);
        let above = counter.into_iter().chain(self.ending.filter(is_believable)).max().map_or(0, |fence| fence + 1);
        let (clock, least) = (self.now_us + ahead_us, floor.max(above));
        let by_clock = (clock..clock + STALL_US).contains(&fence) && fence >= least;
        assert!(by_clock || (fence == least && fence >= clock), "fence {fence}, clock {clock}, minimum {least}");
        self.counter = Some(fence.to_string());
        fence
    }

    fn until_of(&self, lease: PlainLease) -> Option<u64> {
        match lease {
            PlainLease::Ms(ms) => Some(self.now_ms() + ms),
            PlainLease::AtMs(at) => Some(at),
            PlainLease::Forever => None,
        }
    }
}

fn grant(fence: u64, value: Vec<u8>) -> Grant {
    Grant { fence: Fence(fence), value: Arc::from(value) }
}

fn call_name(node: &str, call: CallId) -> String {
    format!("{node}:{call}")
}

/// Whether a string is a lock: it has the `LOCK.*` format, has an expiry, or its key matches a lock rule.
fn is_lock(value: &[u8], until_ms: Option<u64>, is_rule_key: bool) -> bool {
    Fields::read(value).is_some() || until_ms.is_some() || is_rule_key
}

/// How a lock value relates to a given owner.
pub enum Holder {
    /// The owner holds the lock under this fence (`None` if the value is just the owner's name).
    Himself(Option<u64>),
    /// The value is an unconfirmed claim for the owner.
    ClaimOfHis,
    /// Another owner holds the lock or has a claim.
    Another,
}

fn holder(value: &[u8], owner: &[u8]) -> Holder {
    match Fields::read(value) {
        Some(fields) if fields.owner != owner => Holder::Another,
        Some(fields) if fields.is_claim => Holder::ClaimOfHis,
        Some(fields) => Holder::Himself(Some(fields.fence.0)),
        None if value == owner => Holder::Himself(None),
        None => Holder::Another,
    }
}
