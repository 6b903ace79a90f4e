//! Every request that a node sends to another, and the type of its response.
//!
//! On the wire a request is a method, a database, a key name and arguments. A field in brackets is sent as the database and the name, which
//! are otherwise 0 and empty. The other fields are the arguments, in their order. Further arguments are ignored, so a later version may add
//! some at the end, except after a list.

use std::net::IpAddr;
use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{CallId, Db, LockKey, OwnerId, PriorityLevel};
use lockgate_core::fair::{LockScriptShape, ScriptDigest};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::wait::Hold;
use lockgate_core::recovery::{LeaseCopy, SlotSet};

use super::field::{Args, Field, OrEmpty, Rows, RpcArgs, encode_number, parse_number, records};
use super::holds::{decode_holds, encode_holds};
use super::response;

/// A request that is answered. Each has a struct in [`query`], with the name and the fields of its variant of [`RpcRequest`].
pub trait Query: Into<RpcRequest> {
    type Response: Field;
}

/// Declares the [`Query`] for a request, unless that has no response.
macro_rules! declare_query {
    ($(#[$doc:meta])* $variant:ident { $($field:ident: $type:ty,)* }) => {};
    ($(#[$doc:meta])* $variant:ident { $($field:ident: $type:ty,)* } -> $response:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct $variant {
            $(pub $field: $type,)*
        }

        impl From<$variant> for RpcRequest {
            fn from($variant { $($field,)* }: $variant) -> Self {
                RpcRequest::$variant { $($field,)* }
            }
        }

        impl Query for $variant {
            type Response = $response;
        }
    };
}

/// Declares [`RpcRequest`] with its encoder and decoder. If two variants have the same method, the first that decodes is taken.
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $method:literal => $variant:ident $({ $([$subject:ident: $subject_type:ty])? $($field:ident: $type:ty),* })?
            $(-> $response:ty)?,
    )*) => {
        /// The requests that are answered.
        pub mod query {
            use super::*;

            $(declare_query! {
                $(#[$doc])* $variant { $($($subject: $subject_type,)? $($field: $type,)*)? } $(-> $response)?
            })*
        }

        /// A request as it is received, or sent without waiting for a response.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum RpcRequest {
            $($(#[$doc])* $variant $({ $($subject: $subject_type,)? $($field: $type),* })?,)*
        }

        impl RpcRequest {
            /// The method, the key if there is one, and the arguments.
            pub(super) fn to_wire(&self) -> (&'static str, Option<LockKey>, RpcArgs) {
                let mut key = None;
let mut args = RpcArgs::new();
                let method = match self {
                    $(RpcRequest::$variant $({ $($subject,)? $($field),* })? => {
                        $($(key = Some(Subject::to_key($subject));)? $(Field::encode($field, &mut args);)*)?
                        $method
                    })*
                };
                (method, key, args)
            }

            /// Returns `None` if the request is unknown or malformed.
            pub(super) fn from_wire(method: &[u8], key: &LockKey, args: &[Vec<u8>]) -> Option<RpcRequest> {
                $(if method == $method.as_bytes() {
                    let decode = |_args: &mut Args<'_>| Some(RpcRequest::$variant $({
                        $($subject: Subject::from_key(key),)? $($field: Field::decode(_args)?),*
                    })?);
                    if let Some(request) = decode(&mut args.iter()) {
                        return Some(request);
                    }
                })*
                None
            }
        }
    };
}

requests! {
    // Nodes

    /// Asks the leader to resign. The response says whether the peer is the leader.
    "cede" => ResignLeadership -> bool,
    /// Asks a peer to apply settings, given as names and values. The response is `OK` or the reason for refusing them.
    "configure" => SetConfig { pairs: Vec<(String, String)> } -> Option<Vec<u8>>,
    /// Gives a peer the queue positions of the waiters on a node that stops.
    "stood" => InheritPositions { waiters: Vec<WaiterPosition> } -> (),

    // Locks

    /// One-way: the lock was released.
    "released" => Released { [key: LockKey] releases: Vec<ReleaseNotice> },
    /// One-way: the key has a claim for one of the recipient's waiters. With `must_relay`, the other nodes have yet to learn of the releases.
    "claimed" => Claimed { [key: LockKey] claim: Vec<u8>, must_relay: bool, releases: Vec<ReleaseNotice> },
    /// One-way: the locks with these names may have changed.
    "changed" => LocksChanged { names: Vec<Arc<[u8]>> },
    /// One-way: reports a `LOCK.FORCE`, so that the connection that renews the former owner's lock rechecks it.
    "taken" => ForceReleased { [key: LockKey] owner: OwnerId },
    /// Announces how far fences lead the clock, and the highest fence. The peer responds once it has adopted both.
    "fences" => FenceOffset { offset_us: u64, max_fence: u64 } -> bool,
    /// Asks for the holds that a user has acquired through the peer.
    "heldby" => LocksOfUser { user: Arc<[u8]> } -> Vec<Hold>,
    /// Carries an encoded change. Without a change it is one-way, and says that the sender has freezes, for a
    /// peer that has missed them.
    "freezes" => Freezes { change: Option<Vec<u8>> } -> (),
    /// Says that a command through the sender has ended a hold. If `hold` is 0, it is any but `present_hold`. The node that has granted it
    /// responds with what it knows of the hold.
    "ended" => HoldEnded { [key: LockKey] sent_ago_us: u64, hold: u64, present_hold: u64 }
        -> Option<response::EndedGrant>,
    /// One-way: commands through the sender have extended or ended these holds, which it has not granted.
    "hold_notices" => HoldNotices { notices: Vec<HoldNotice> },

    // Waiters

    /// One-way: these clients have last tried through the sender, or their waits have ended.
    "wait_notices" => WaitNotices { notices: Vec<WaitNotice> },
    /// Asks how many of the peer's calls wait for the key.
    "waiters" => CountWaiters { [key: LockKey] } -> u64,
    /// Asks for up to `max` keys that have waiters, with their waiter counts, and how many of those are standbys.
    "queues" => ListQueues { max: usize } -> Rows<response::QueueCount>,
    /// Asks for how many waiters of each key belong to a `LOCK.ACQUIREANY` that another key counts.
    "alternatives" => CountAlternatives -> Rows<(LockKey, u64)>,
    /// Asks for up to `max` keys that have waiters, with the longest wait for each in ms.
    "long_waits" => ListLongestWaits { max: usize } -> Rows<(LockKey, u64)>,
    /// Asks for the rank of an owner's waiter. The response is empty if there is no such waiter.
    "place" => RankOfWaiter { [key: LockKey] owner: Vec<u8> } -> Option<WaiterRank>,
    /// Asks how many of the peer's waiters are ahead of `rank`.
    "before" => CountWaitersAhead { [key: LockKey] rank: WaiterRank } -> u64,
    /// Asks for the peer's first `max` waiters.
    "queue" => ListWaiters { [key: LockKey] max: usize } -> response::WaiterList,
    /// Asks for the rank and the client of the peer's first `max` waiters.
    "queue_clients" => ListWaiterClients { [key: LockKey] max: usize } -> Rows<(WaiterRank, ClientLabel)>,
    /// Cancels an owner's waiter. The response says whether there was one.
    "cancel" => CancelWaiter { [key: LockKey] owner: Vec<u8> } -> bool,
    /// Sets the priority of an owner's waiter. The response is the new rank, or empty if there is no such waiter.
    "promote" => PromoteWaiter { [key: LockKey] owner: Vec<u8>, level: PriorityLevel } -> Option<WaiterRank>,
    /// Says that a call with this version has asked for the key. The response is the highest version among the peer's waiters.
    "supersede" => Supersede { [key: LockKey] version: u64 } -> Option<u64>,

    // Deadlocks

    /// Asks which of the peer's waiting calls keep these locks from being released.
    "holds" => BlockingWaits { holds: Vec<Hold> } -> response::BlockingWaits,
    /// Asks for the keys that an owner may hold. Only its argument tells it from [`RpcRequest::KnownLocks`].
    "locks" => LocksOfOwner { owner: OwnerId } -> Vec<LockKey>,
    /// Asks a peer to verify that one of its waiting calls is a deadlock victim. The response says whether the call still waits.
    "suspect" => VerifyVictim { call: CallId } -> bool,
    /// Asks for the rank of the peer's best waiter, and whether that is shared. The response is empty if it has none.
    "first" => FirstWaiter { [key: LockKey] } -> Option<(WaiterRank, bool)>,
    /// Asks for the edges of the peer's wait-for graph.
    "waits" => WaitEdges -> Rows<response::GraphEdge>,
    /// Asks for the peer's `max` most recent deadlocks.
    "deadlocks" => DeadlockHistory { max: usize } -> Rows<response::PastDeadlock>,
    /// Like [`RpcRequest::WaitEdges`], for a user who may not read all keys.
    "waitsin" => WaitEdgesInDb { db: Db } -> Rows<response::GraphEdge>,
    /// For such a user, asks for the recent deadlocks whose keys are all in `db`, each with the names of those keys.
    "deadlocksin" => DeadlocksInDb { db: Db } -> Rows<(response::PastDeadlock, response::Texts)>,

    // Libraries' locks

    /// One-way: the family with this glob has locks.
    "detected" => FamilyDetected { [glob: LockKey] form: Option<Vec<u8>> },
    /// Says that a call has used a token that the sender has not seen stored. It names nothing, because the key may be data. The response
    /// says whether the peer has detected a lock by it.
    "token" => TokenUsed { used: TokenUse } -> bool,
    /// Makes a peer forget the family with this glob, as of a Unix time.
    "forget" => ForgetFamily { [glob: LockKey] at_s: u64 } -> (),
    /// Asks whether the peer has seen a holder in the key's family replace its token with data.
    "cache" => IsCache { [key: LockKey] } -> bool,
    /// One-way: describes a lock script.
    "script" => LockScript { digest: ScriptDigest, shape: LockScriptShape },
    /// One-way: names the sender's first poller of the key.
    "poller" => FirstPoller { [key: LockKey] report: PollerReport },
    /// One-way: says how many members the key has after a release, whether it is a hash or sorted set, and for how long it was held.
    "size" => KeySize { [key: LockKey] members: u32, is_collection: bool, hold_us: Option<u64> },
    /// One-way: the sender has `LOCK.*` waiters for a key with pollers.
    "lock-waiters" => HasLockWaiters { [key: LockKey] },

    // Recovery

    /// Says that the sender keeps leases from now on.
    "keeps" => KeepsLeases -> (),
    /// One-way: a round has begun on some master.
    "round" => RoundStarted,
    /// One-way: a round for slots has begun, with its roster in this slot.
    "slot_round" => SlotRoundStarted { roster_slot: u16 },
    /// Asks which slots the peer keeps closed because they may have lost keys.
    "suspect_slots" => SuspectSlots -> Option<SlotSet>,
    /// Says that a database was flushed or swapped. The response is sent when the peer has read its locks again.
    "reread" => CheckAllLocks -> (),
    /// Asks a peer to take over the lists of a node that stops. The response shows its progress. Malformed lists are `None`, and are refused.
    "take_over" => TakeOver { lists: Option<StoredLists> } -> response::Takeover,
    /// Says that a register has changed. The response is sent when the peer has read all registers again, or the sender's entry in that of
    /// `slot`. It has the slots that the peer suspected when it was asked.
    "grantors" => ReadRegisters { wants_response: WantsResponse, slot: Option<u16> } -> Option<SlotSet>,
    /// Has the latest records of keys with long leases. The response is `true` once the peer has them, or `false` if it keeps none.
    "copies" => CopyLeases { is_awaited: bool, copies: Vec<LeaseCopy> } -> bool,

    // Inspection

    /// Asks what the peer knows about the holders of locks. The response has one entry for each lock, in their order.
    "holders" => FindHolders { locks: Vec<LockReading> } -> Vec<response::LockKnowledge>,
    /// Asks for how many ms the peer has had no connection from each address. The response has 0 while it has one, and is empty for an
    /// address that it does not remember.
    "gone" => ClientsGone { addresses: Vec<IpAddr> } -> Vec<OrEmpty<u64>>,
    /// Asks for the peer's locks.
    "locks" => KnownLocks { [db: Db] } -> response::LockInventory,
    /// Asks for the names of the peer's first `max` locks, in the order of their positions in a list, from `cursor` on.
    "lock_names" => ListLockNames { [db: Db] cursor: u64, max: usize } -> response::LockInventory,
    /// Says that the sender stops and leaves no lock that its peers do not know.
    "leaving" => CleanDeparture { unlisted_for_ms: OrEmpty<u64> } -> (),
    /// Asks for the peer's profile of each family of locks.
    "profile" => Profile { [db: Db] } -> Rows<response::FamilyProfile>,
    /// Asks for the peer's latest events of the key, up to a Unix time. From before `since_us`, only those of holds are needed. The response
    /// is empty if the peer keeps no history.
    "history" => ReadHistory { [key: LockKey] count: u64, until_us: Option<u64>, since_us: Option<u64> }
        -> Option<response::KeyHistory>,
    /// Asks for the keys with such events.
    "history_keys" => FindHistoryKeys { [key: LockKey] search: HistorySearch } -> response::KeyPage,
    /// Asks a peer to search its audit log. The response is empty if the peer has none.
    "history_audit" => SearchAudit { [key: LockKey] search: HistorySearch } -> Option<response::AuditRecords>,
    /// Asks whether the peer has seen a lease end that a late call may be about. With `is_token`, the owner is a library's token.
    "lapsed" => HasLapsed { [key: LockKey] owner: Vec<u8>, is_token: bool } -> bool,
}

records! {
    WaiterPosition {
        key: LockKey,
        /// The owner, or the value of a `SET NX`.
        owner: Arc<[u8]>,
        position: QueuePosition,
    }

    HoldNotice {
        /// The lock or a hold key.
        key: LockKey,
        /// The ID of the hold, or 0 for the key's `LOCK.*` hold.
        hold: u64,
        ago_us: u64,
        /// The new lease, or empty if the hold has ended.
        lease_ms: OrEmpty<u64>,
        /// The sender has counted the hold that has ended.
        is_counted: bool,
    }

    /// Its times are Unix times by the upstream's clock.
    WaitNotice {
        key: LockKey,
        owner: Vec<u8>,
        first_us: u64,
        last_us: u64,
        has_ended: bool,
    }

    /// A release or extension by a call that carried the stored token.
    TokenUse {
        key_hash: u64,
        token_hash: u64,
        is_release: bool,
        /// The caller's script, or what stands for its command.
        script: ScriptDigest,
    }

    PollerReport {
        /// 1 after a grant, 2 if the lock was just seen held, otherwise 0.
        event: u64,
        poller: OrEmpty<Poller>,
        /// The reply with which the poller's script refuses, or empty.
        refusal_reply: Vec<u8>,
        /// The mean sleep of the sender's pollers.
        mean_sleep_us: u64,
        granted_token_hash: u64,
    }

    Poller {
        /// The Unix time of its first attempt.
        arrival_us: u64,
        /// 0 if it sleeps, 1 if its retry is delayed, 2 if it waits for a message.
        state: u64,
        overdue_in_ms: u64,
        /// When it is expected at the latest.
        latest_in_ms: u64,
        token_hash: u64,
        process_hash: u64,
        script: u64,
        is_reader: bool,
    }

    /// The lists of names that a node has stored.
    StoredLists {
        /// The lists have all names of the node.
        is_complete: bool,
        versions: Vec<ListVersion>,
    }

    /// A lock as it was read from the upstream.
    LockReading {
        key: LockKey,
        /// The ID of the hold, or 0 if the lock is free.
        hold: u64,
        left_ms: OrEmpty<u64>,
        /// The `SET NX` value is long enough to be a token that no other client writes.
        is_unique: bool,
        /// The node that a `LOCK.*` value names.
        node: Vec<u8>,
    }

    /// Which events a `LOCK.HISTORY` asks for. The times are Unix times, and are inclusive.
    HistorySearch {
        /// The name of the request's key is a pattern.
        is_glob: bool,
        since_ms: u64,
        until_ms: u64,
        count: u64,
        owner: Option<Vec<u8>>,
        /// `owner` is the pattern of `WHO`.
        is_owner_pattern: Option<bool>,
    }
}

/// `owner` released a lock at `at_us`, which is Unix time by the upstream's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseNotice {
    pub owner: OwnerId,
    pub at_us: u64,
}

/// Malformed notices are skipped, because the others and the claim still count.
impl Field for Vec<ReleaseNotice> {
    fn encode(&self, args: &mut RpcArgs) {
        args.extend(self.iter().flat_map(|release| [release.owner.as_bytes().to_vec(), encode_number(release.at_us)]));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let decode = |[owner, at_us]: &[Vec<u8>; 2]| {
            Some(ReleaseNotice { owner: OwnerId::new(owner)?, at_us: parse_number(at_us)? })
        };
        Some(args.as_slice().as_chunks().0.iter().filter_map(decode).collect())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListVersion {
    /// `None` outside a cluster.
    pub slot: Option<u16>,
    pub version: u64,
}

/// An odd argument at the end is ignored.
impl Field for Vec<ListVersion> {
    fn encode(&self, args: &mut RpcArgs) {
        self.iter().for_each(|list| (OrEmpty(list.slot), list.version).encode(args));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let decode = |[slot, version]: &[Vec<u8>; 2]| {
            Some(ListVersion { slot: parse_number(slot), version: parse_number(version)? })
        };
        args.as_slice().as_chunks().0.iter().map(decode).collect()
    }
}

impl Field for Vec<Hold> {
    fn encode(&self, args: &mut RpcArgs) {
        args.extend(encode_holds(self));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        decode_holds(args.map(Vec::as_slice))
    }
}

impl Field for LeaseCopy {
    fn encode(&self, args: &mut RpcArgs) {
        self.key.encode(args);
        args.extend([self.number, self.position.into(), self.released_fence].map(encode_number));
        self.value.encode(args);
        OrEmpty(self.left_ms).encode(args);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let key = Field::decode(args)?;
        let number = Field::decode(args)?;
        let position = parse_number(args.next()?)?;
        let released_fence = Field::decode(args)?;
        let value = Field::decode(args)?;
        let OrEmpty(left_ms) = Field::decode(args)?;
        Some(LeaseCopy { key, number, position, released_fence, value, left_ms })
    }
}

/// Written as an argument that is present or absent. Without it, no other may follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantsResponse(pub bool);

impl Field for WantsResponse {
    fn encode(&self, args: &mut RpcArgs) {
        args.extend(self.0.then(|| b"respond".to_vec()));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some(WantsResponse(args.next().is_some()))
    }
}

/// What a request is about: a key, or a whole database.
trait Subject {
    fn to_key(&self) -> LockKey;
    fn from_key(key: &LockKey) -> Self;
}

impl Subject for LockKey {
    fn to_key(&self) -> LockKey {
        self.clone()
    }

    fn from_key(key: &LockKey) -> Self {
        key.clone()
    }
}

impl Subject for Db {
    fn to_key(&self) -> LockKey {
        LockKey::new(*self, b"")
    }

    fn from_key(key: &LockKey) -> Self {
        key.db
    }
}

#[cfg(test)]
mod tests;
