//! The responses that are more than a number, a flag or a key. Each query in `request.rs` names its response.
//!
//! A response that does not decode counts as silence. As in a request, further fields are ignored, and a list of [`Rows`] skips the rows
//! that this version does not know.

mod blocking_waits;

pub use blocking_waits::{BlockingWaits, count_holds_that_fit};

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{LockKey, PriorityLevel};
use lockgate_core::locks::rank::WaiterRank;

use super::field::{Args, Field, Numbers, OrEmpty, Rows, RpcArgs, encode_number, parse_number, records};
use super::size::RPC_RESPONSE_BYTES_MAX;

/// Goes before the database in a row that counts a key's standbys. A node that knows no standbys skips such a row.
const STANDBYS_TAG: &[u8] = b"standbys:";
/// Follows the records of an audit log that lacks some.
const INCOMPLETE: &[u8] = b"incomplete";

records! {
    /// A hold that the responding node had granted.
    EndedGrant {
        held_us: u64,
        /// Empty if it is unknown.
        owner: Vec<u8>,
    }

    WaiterList {
        /// A size limit has cut the list short of what was asked for.
        is_truncated: bool,
        waiters: Vec<ListedWaiter>,
    }

    ListedWaiter {
        rank: WaiterRank,
        owner: Arc<[u8]>,
        priority: PriorityLevel,
        waited_ms: u64,
        /// Empty for a poller.
        remaining_wait_ms: OrEmpty<u64>,
        meta: Arc<[u8]>,
    }

    /// One edge of `LOCK.GRAPH`.
    GraphEdge {
        waiter: Vec<u8>,
        lock_name: Vec<u8>,
        holder: Vec<u8>,
        waited_ms: u64,
    }

    /// One entry of `LOCK.DEADLOCKS`.
    PastDeadlock {
        /// Unix time.
        at_ms: u64,
        cycle: Vec<u8>,
        victim: Vec<u8>,
        policy: Vec<u8>,
    }

    /// What a node knows about one lock besides its value.
    LockKnowledge {
        /// The Unix time since which the node has all its events of the key. Empty if it keeps no history.
        history_since_us: OrEmpty<u64>,
        holder: OrEmpty<KnownHolder>,
    }

    KnownHolder {
        /// The key has the lease that the node gave it last.
        has_same_lease: bool,
        /// Unix time, or 0 without a lease.
        lease_end_us: u64,
        /// Unix time, or 0 if unknown.
        granted_at_us: u64,
        client: ClientLabel,
    }

    LockInventory {
        /// For how long `LOCK.*` locks can exist that no node lists. Empty until the node has found that out.
        unlisted_for_ms: OrEmpty<u64>,
        locks: NodeLocks,
    }

    /// One node's part of a family in `LOCK.PROFILE`.
    FamilyProfile {
        pattern: Vec<u8>,
        counts: Numbers,
        /// The buckets of the waits, and next those of the holds.
        waits: Numbers,
        holds: Numbers,
        /// The grants of the busiest keys.
        grants: Numbers,
        /// The names of those keys, and then the parts of each overlap.
        texts: Texts,
    }

    /// One node's events of a key.
    KeyHistory {
        /// The Unix time since which no event is missing.
        since_us: u64,
        /// `since_us` is later than the node's start.
        has_dropped_events: bool,
        /// In the order of recording.
        events: Rows<KeyEvent>,
    }

    KeyEvent {
        /// The event's name in `LOCK.HISTORY`.
        kind: Vec<u8>,
        /// Unix time.
        at_us: u64,
        owner: Vec<u8>,
        /// The ID of the hold, or 0.
        hold: u64,
        elapsed_ms: OrEmpty<u64>,
        client: ClientLabel,
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueCount {
    pub key: LockKey,
    pub count: u64,
    /// `count` says how many of the key's waiters are standbys. Another row counts all of them.
    pub is_of_standbys: bool,
}

impl Field for QueueCount {
    const WIDTH: usize = 3;

    fn encode(&self, args: &mut RpcArgs) {
        let tag = if self.is_of_standbys { STANDBYS_TAG } else { b"" };
        args.extend([[tag, &encode_number(self.key.db)].concat(), self.key.name.to_vec(), encode_number(self.count)]);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let db = args.next()?;
        let untagged = db.strip_prefix(STANDBYS_TAG);
        let key = LockKey::new(parse_number(untagged.unwrap_or(db))?, args.next()?);
        Some(QueueCount { key, count: Field::decode(args)?, is_of_standbys: untagged.is_some() })
    }
}

/// How far a peer has come with the leases of a node that stops. The discriminants are sent, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    Refused = 0,
    Working = 1,
    /// The peer's ledger has the leases. It could not store their keys, so the indexes have to stay.
    Loaded = 2,
    /// The peer's own indexes have them too.
    Stored = 3,
}

/// An unknown number is a refusal.
impl Field for Takeover {
    fn encode(&self, args: &mut RpcArgs) {
        (*self as u64).encode(args);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let number = u64::decode(args);
        let accepted = [Takeover::Working, Takeover::Loaded, Takeover::Stored];
        Some(accepted.into_iter().find(|known| Some(*known as u64) == number).unwrap_or(Takeover::Refused))
    }
}

/// One node's locks in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeLocks {
    Names(Vec<Arc<[u8]>>),
    /// The globs of their families.
    Families(Vec<Vec<u8>>),
    TooMany,
}

/// A list that does not fit into a response is left out, and is read as [`NodeLocks::TooMany`].
impl Field for NodeLocks {
    fn encode(&self, args: &mut RpcArgs) {
        let (form, entries): (&[u8], RpcArgs) = match self {
            NodeLocks::Names(names) => (b"names", names.to_args()),
            NodeLocks::Families(globs) => (b"families", globs.clone()),
            NodeLocks::TooMany => (b"", Vec::new()),
        };
        if entries.iter().map(Vec::len).sum::<usize>() <= RPC_RESPONSE_BYTES_MAX {
            args.push(form.to_vec());
            args.extend(entries);
        }
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some(match args.next().map(Vec::as_slice) {
            Some(b"names") => NodeLocks::Names(Field::decode(args)?),
            Some(b"families") => NodeLocks::Families(Field::decode(args)?),
            _ => NodeLocks::TooMany,
        })
    }
}

/// Any number of texts in two fields: their lengths, and the texts joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Texts(pub Vec<Vec<u8>>);

impl Field for Texts {
    const WIDTH: usize = 2;

    fn encode(&self, args: &mut RpcArgs) {
        Numbers(self.0.iter().map(|text| text.len() as u64).collect()).encode(args);
        args.push(self.0.concat());
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let Numbers(lengths) = Field::decode(args)?;
        let mut rest = &args.next()?[..];
        let split = |length| Some(rest.split_off(..usize::try_from(length).ok()?)?.to_vec());
        lengths.into_iter().map(split).collect::<Option<_>>().map(Texts)
    }
}

/// One node's next keys in a search of the history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// Each key after the Unix time in ms of its latest event that may match. Newest first.
    pub names: Vec<(u64, Arc<[u8]>)>,
    /// There can be further keys with events up to this Unix time.
    pub rest_until_ms: Option<u64>,
    /// It is sent only without `rest_until_ms`, as an empty field in that one's place.
    pub lacks_audit_records: bool,
}

impl Field for KeyPage {
    fn encode(&self, args: &mut RpcArgs) {
        self.names.encode(args);
        args.extend(self.rest_until_ms.map(encode_number).or(self.lacks_audit_records.then(Vec::new)));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let last = args.as_slice().as_chunks::<2>().1.first();
        let Rows(names) = Field::decode(args)?;
        Some(KeyPage {
            names,
            rest_until_ms: last.and_then(|at_ms| parse_number(at_ms)),
            lacks_audit_records: last.is_some_and(Vec::is_empty),
        })
    }
}

/// The records of one key in a node's audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditRecords {
    /// The Unix time back to which the node has searched.
    pub since_ms: Option<u64>,
    /// The last written first.
    pub records: Vec<Vec<u8>>,
    pub is_complete: bool,
}

impl Field for AuditRecords {
    fn encode(&self, args: &mut RpcArgs) {
        OrEmpty(self.since_ms).encode(args);
        self.records.encode(args);
        args.extend((!self.is_complete).then(|| INCOMPLETE.to_vec()));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let since_ms = parse_number(args.next()?);
        let is_complete = args.as_slice().iter().all(|field| field != INCOMPLETE);
        let records = args.filter(|field| *field != INCOMPLETE).cloned().collect();
        Some(AuditRecords { since_ms, records, is_complete })
    }
}

#[cfg(test)]
mod tests;
