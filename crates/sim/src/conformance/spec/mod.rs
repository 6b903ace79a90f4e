//! An executable specification of the lock scripts: the upstream's state, and each call's effect on it. It is independent of the Lua code
//! and of the store's argument encoding, so an omission in either shows up as a difference.

mod acquire;
mod acquire_all;
mod grant_order;
mod holds;
mod release;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use lockgate_core::domain::{CallId, FIELD_SEPARATOR, Fence, PriorityLevel, SetNxExpiry};
use lockgate_core::locks::{CandidateWaiter, Grant, ValueSpec};
use lockgate_core::value::LockValue;

/// The meta field of a provisional hold, as it is stored.
pub const PROVISIONAL_META: &[u8] = b"lockgate:bridge";

/// The content of a lock key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyContent {
    /// A string and its expiry in Unix ms (`None` for no expiry).
    StringValue(Vec<u8>, Option<u64>),
    /// A key of another type.
    OtherType,
}

/// A string value and its expiry in Unix ms.
pub type ExpiringString<'a> = (&'a [u8], Option<u64>);

/// A counter further ahead of the clock than this was not written by Lockgate.
const MAX_FENCE_LEAD_US: u64 = 1 << 52;

/// The longest stall of the test machine that is tolerated.
const MAX_STALL_US: u64 = 60_000_000;

/// A registered waiter.
#[derive(Debug, Clone)]
pub struct Waiter {
    pub offer: CandidateWaiter,
    /// When the attempt that registered this waiter was sent; 0 if its node registered it as a known waiter.
    pub sent_us: u64,
}

impl Waiter {
    /// Encodes the waiter as it is stored in the queue key.
    pub fn encode(&self) -> Vec<u8> {
        let CandidateWaiter { call, rank, priority, value_spec: form, claim_ms } = &self.offer;
        let (owner, meta): (&[u8], &[u8]) = match form {
            ValueSpec::Lock { owner, meta, .. } => (owner.as_bytes(), meta),
            ValueSpec::SetNx { value, .. } => (value, b""),
        };
        let lease = match form {
            ValueSpec::Lock { lease_ms, .. } => format!("L{lease_ms}"),
            ValueSpec::SetNx { lease: SetNxExpiry::AfterMs(ms), .. } => format!("P{ms}"),
            ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(at), .. } => format!("A{at}"),
            ValueSpec::SetNx { lease: SetNxExpiry::Never, .. } => "N".into(),
        };
        let numbers = [
            rank.encode(),
            self.sent_us.to_string(),
            claim_ms.to_string(),
            lease,
            priority.number().to_string(),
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

    fn from_offer(offer: &CandidateWaiter) -> Waiter {
        Waiter { offer: offer.clone(), sent_us: 0 }
    }
}

/// The registrations for one lock, at most one per node.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// Keyed by node name.
    pub waiters: BTreeMap<String, Waiter>,
    /// The queue key's expiry, in Unix ms.
    pub expires_at_ms: u64,
}

/// The expected state of the upstream.
#[derive(Debug, Clone, Default)]
pub struct Spec {
    pub locks: BTreeMap<Vec<u8>, KeyContent>,
    /// Keyed by the lock's key.
    pub queues: BTreeMap<Vec<u8>, Queue>,
    /// The raw value of the fence counter.
    pub counter: Option<String>,
    /// The fence of the hold that the current script ends.
    pub ending_fence: Option<u64>,
    /// The upstream's clock.
    pub now_us: u64,
    /// The fences that the real script issued. They depend on the upstream's exact time, so the specification validates them instead of
    /// predicting them.
    pub issued_fences: VecDeque<u64>,
}

/// The state of the node that sends a script.
#[derive(Debug, Clone)]
pub struct Sender {
    pub node: String,
    /// When the script was sent.
    pub sent_us: u64,
    /// Attempts sent after this time were still unanswered when the script was sent.
    pub known_until_us: u64,
    /// A call that is registered under this node's name but does not belong to this process.
    pub stale_call: Option<CallId>,
    /// The lowest fence that may be issued.
    pub floor: u64,
    /// How far the node's fences are ahead of the clock.
    pub ahead_us: u64,
    /// Holds with a lower fence predate the last failover.
    pub failover_floor: u64,
    pub queue_ttl_ms: u64,
}

/// The errors that a script call can end with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpecError {
    /// The key is not a string.
    WrongType,
    /// The key holds data, not a lock.
    NotALock,
    /// The fence is too far ahead of the clock to have been issued.
    ImplausibleFence,
}

/// Encodes a value in the `LOCK.*` format.
pub fn encode_lock_value(
    owner: &[u8],
    fence: u64,
    level: PriorityLevel,
    acquired_ms: u64,
    call: &str,
    meta: &[u8],
) -> Vec<u8> {
    let fence = fence.to_string();
    let level = level.number().to_string();
    let at = acquired_ms.to_string();
    [owner, fence.as_bytes(), level.as_bytes(), at.as_bytes(), call.as_bytes(), meta].join(&FIELD_SEPARATOR)
}

impl Spec {
    /// Returns the string in `key` and its expiry.
    pub fn get_string(&self, key: &[u8]) -> Result<Option<ExpiringString<'_>>, SpecError> {
        match self.locks.get(key) {
            None => Ok(None),
            Some(KeyContent::StringValue(value, until)) => Ok(Some((value, *until))),
            Some(KeyContent::OtherType) => Err(SpecError::WrongType),
        }
    }

    fn now_ms(&self) -> u64 {
        self.now_us / 1000
    }

    fn write(&mut self, key: &[u8], value: Vec<u8>, until_ms: Option<u64>) {
        if until_ms.is_some_and(|until| until <= self.now_ms()) {
            self.locks.remove(key);
        } else {
            self.locks.insert(key.to_vec(), KeyContent::StringValue(value, until_ms));
        }
    }

    fn left_ms(&self, until_ms: Option<u64>) -> Option<u64> {
        until_ms.map(|until| until.saturating_sub(self.now_ms()))
    }

    /// Takes the next fence that the real script issued, and asserts that it is above the counter and the ending hold, and not below the
    /// upstream's clock or the node's floor.
    fn next_fence(&mut self, floor: u64, ahead_us: u64) -> u64 {
        let fence = self.issued_fences.pop_front().expect("the fence was read after the script");
        let is_plausible = |fence: &u64| *fence < self.now_us + MAX_FENCE_LEAD_US;
        let counter = self.counter.as_ref().filter(|text| text.len() <= 16 && text.bytes().all(|c| c.is_ascii_digit()));
        let counter = counter.and_then(|text| text.parse().ok()).filter(is_plausible);
        let above =
            counter.into_iter().chain(self.ending_fence.filter(is_plausible)).max().map_or(0, |fence| fence + 1);
        let clock = self.now_us + ahead_us;
        let min_fence = floor.max(above);
        let by_clock = (clock..clock + MAX_STALL_US).contains(&fence) && fence >= min_fence;
        assert!(
            by_clock || (fence == min_fence && fence >= clock),
            "fence {fence}, clock {clock}, minimum {min_fence}"
        );
        self.counter = Some(fence.to_string());
        fence
    }

    fn expiry_ms(&self, lease: SetNxExpiry) -> Option<u64> {
        match lease {
            SetNxExpiry::AfterMs(ms) => Some(self.now_ms() + ms),
            SetNxExpiry::AtUnixMs(at) => Some(at),
            SetNxExpiry::Never => None,
        }
    }
}

fn new_grant(fence: u64, value: Vec<u8>) -> Grant {
    Grant { fence: Fence(fence), value: Arc::from(value) }
}

fn format_call_field(node: &str, call: CallId) -> String {
    format!("{node}:{call}")
}

/// Whether a string is a lock: it has the `LOCK.*` format, has an expiry, or its key matches a lock rule.
fn is_lock(value: &[u8], until_ms: Option<u64>, is_rule_key: bool) -> bool {
    LockValue::parse(value).is_some() || until_ms.is_some() || is_rule_key
}

/// How a lock value relates to a given owner.
pub enum Ownership {
    /// The owner holds the lock under this fence (`None` if the value is just the owner's name).
    HeldByOwner(Option<u64>),
    /// The value is an unconfirmed claim for the owner.
    ClaimedForOwner,
    /// Another owner holds the lock or has a claim.
    Other,
}

fn ownership(value: &[u8], owner: &[u8]) -> Ownership {
    match LockValue::parse(value) {
        Some(fields) if fields.owner != owner => Ownership::Other,
        Some(fields) if fields.is_claim => Ownership::ClaimedForOwner,
        Some(fields) => Ownership::HeldByOwner(Some(fields.fence.0)),
        None if value == owner => Ownership::HeldByOwner(None),
        None => Ownership::Other,
    }
}
