//! What can be emitted, and who listens.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Db, Fence, LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::is_token;
use lockgate_core::locks::GrantRecipient;
use lockgate_core::locks::wait::LockWait;
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::events::{EventClient, LockCallOutcome, OtherHolder};

use super::hold_change::{Ended, Granted};
use crate::logic::deadlock::merged_graph::DeadlockCycle;

/// The `key` of an event is a hold key if the event is about a hold that has one. An `owner` is the name that operators see.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    CallArrived(&'a TrackedCall<'a>),
    /// The call has not got the lock at once, and waits in the queue.
    CallQueued {
        key: &'a LockKey,
        owner: &'a [u8],
        priority: PriorityLevel,
    },
    /// `is_answered` is `false` if the client left before the reply. A grant can end a wait that began with an earlier call.
    CallEnded {
        call: &'a TrackedCall<'a>,
        outcome: LockCallOutcome,
        is_answered: bool,
        first_attempt_at: MonotonicTime,
    },
    /// A call has got nil. Each such call is either this or the end of a wait that has timed out.
    Refused {
        key: &'a LockKey,
        is_first: bool,
    },
    /// A first attempt that was refused has turned out to be the start of a wait.
    RefusalRepeated {
        key: &'a LockKey,
    },
    /// It is emitted with the time of the grant or the last attempt, which can be some seconds ago.
    WaitEnded(&'a EndedWait<'a>),
    /// The user may not make the call. `reason` is the error reply.
    CallDenied {
        key: &'a LockKey,
        client: &'a EventClient,
        reason: &'a str,
    },
    /// A `LOCK.*` call has failed for lack of a permission.
    PermissionLacked,
    /// A `SET NX` could not be queued, and is forwarded as it is.
    SetNxFellBack {
        key: &'a LockKey,
    },
    /// The wait of `victim` has been aborted to break `cycle`.
    Deadlock {
        cycle: &'a DeadlockCycle,
        victim: &'a LockWait,
        policy: &'static str,
    },

    /// A lock that was released or found free at `since` has gone to a waiter, or has been reserved for one.
    HandedOver {
        key: &'a LockKey,
        recipient: &'a GrantRecipient,
        since: MonotonicTime,
    },
    /// Such a reservation has become a grant. `since` is when this node first saw it.
    ReservationConfirmed {
        key: &'a LockKey,
        since: MonotonicTime,
    },
    /// Waiters have joined the holders of a shared or counted lock, by a script that was sent at `since`.
    GroupJoined {
        since: MonotonicTime,
    },

    /// `is_new` is `false` if the holder has only acquired its lock again.
    HoldGranted {
        key: &'a LockKey,
        owner: &'a [u8],
        granted: &'a Granted<'a>,
        is_new: bool,
    },
    /// `held_us` is known only for a hold that has lasted until it was released, forced or transferred.
    HoldEnded {
        key: &'a LockKey,
        owner: &'a [u8],
        ended: &'a Ended<'a>,
        held_us: Option<u64>,
    },
    /// A hold is being released in the last part of its lease.
    ReleasedNearExpiry {
        key: &'a LockKey,
    },
    /// The record of a hold has been dropped or replaced after its lease ran out. The record has only the hash of its key.
    LeaseRanOut {
        key_hash: u64,
        hold: HoldId,
    },
    /// A peer has said that it has ended a hold which this node has granted.
    HoldEndedByPeer {
        key_hash: u64,
        hold: HoldId,
    },
    /// A hold has ended that no node has counted, because no command through a node has ended it.
    HoldEndedUnreleased {
        family: FamilyTag,
        held_us: u64,
        is_expired: bool,
    },
    /// An owner has tried to release or extend its lock after the lease.
    Overrun {
        key: &'a LockKey,
        owner: &'a [u8],
        overrun: &'a Overrun<'a>,
    },
}

/// A lock call, as events describe it.
#[derive(Clone)]
pub struct TrackedCall<'a> {
    /// A call for several keys is counted under the first. At its end, that is the key which has held it up.
    pub keys: &'a [LockKey],
    pub owner: &'a [u8],
    /// The owner is the value of a `SET NX`, or a script's token.
    pub is_library: bool,
    pub client: &'a EventClient,
    pub rule_pattern: Option<Arc<str>>,
    pub wait_ms: u64,
    pub arrived_at: MonotonicTime,
    /// Tracking starts only after the reply, so the call and its outcome can be counted in one update.
    pub is_counted_after_reply: bool,
}

impl TrackedCall<'_> {
    pub fn may_wait(&self) -> bool {
        self.wait_ms > 0
    }

    pub(super) fn waiting_client(&self) -> WaitingClient<'_> {
        WaitingClient { owner: self.owner, is_library: self.is_library, client: self.client }
    }
}

/// Identifies the client of a wait. The fields are those of [`TrackedCall`].
#[derive(Clone, Copy)]
pub struct WaitingClient<'a> {
    pub owner: &'a [u8],
    pub is_library: bool,
    pub client: &'a EventClient,
}

impl<'a> WaitingClient<'a> {
    /// The owner, if it identifies the client on any connection. Many clients can write the same short value.
    pub(super) fn portable_owner(&self) -> Option<&'a [u8]> {
        (!self.is_library || is_token(self.steady_value())).then_some(self.owner)
    }

    /// What stays the same in a library's attempts. Some store the end of their lease, which does not.
    pub(super) fn steady_value(&self) -> &'a [u8] {
        if is_unix_time(self.owner) { b"" } else { self.owner }
    }

    pub(super) fn library_session(&self) -> Option<u64> {
        self.is_library.then_some(self.client.session_id)
    }
}

/// In seconds or milliseconds, with or without a fraction.
fn is_unix_time(value: &[u8]) -> bool {
    let (whole, rest) = value.split_at(value.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let is_fraction = |digits: &[u8]| digits.iter().all(u8::is_ascii_digit);
    matches!(whole.len(), 10 | 13) && (rest.is_empty() || rest.strip_prefix(b".").is_some_and(is_fraction))
}

#[derive(Clone, Copy)]
pub struct EndedWait<'a> {
    /// It is counted under the first.
    pub keys: &'a [LockKey],
    pub owner: &'a [u8],
    /// That of its last call.
    pub client: &'a ClientLabel,
    pub waited_us: u64,
    /// It is never `Refused`: a poller that gives up has timed out.
    pub outcome: LockCallOutcome,
    /// Its last call has waited on the node.
    pub is_blocking: bool,
}

/// Stands for the family of a lock in the record of a hold, which has no room for the name. Only the listener knows what it means.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct FamilyTag {
    pub db: Db,
    pub hash: u32,
}

pub struct Overrun<'a> {
    pub client: &'a EventClient,
    /// The owner is a library's token.
    pub is_token: bool,
    pub hold: Option<HoldId>,
    /// From the grant to the end of the lease.
    pub lease_us: u64,
    /// From the end of the lease to the call.
    pub late_us: u64,
    /// Who has had the lock meanwhile.
    pub other: Option<&'a OtherHolder>,
}

impl Overrun<'_> {
    pub fn fence(&self) -> Option<Fence> {
        self.hold.and_then(HoldId::fence)
    }
}

/// It is called on the lock path, on any worker and sometimes under the mutex of a table, so it must neither block nor call back.
pub trait Listener: Send + Sync {
    fn on_event(&self, event: &Event<'_>, at: MonotonicTime);

    fn family_of(&self, _lock: &LockKey) -> FamilyTag {
        FamilyTag::default()
    }
}
