//! Waits for the replicas that `wait_replicas` asks for. A `WAIT` may reach another server than the write did, so each kind of write has a
//! proof that it did not: a lease is read back, and a data command keeps a link open.

use std::rc::Rc;

use lockgate_core::domain::{Db, Fence, LockKey, MonotonicTime, ReplicaRequirement};
use lockgate_core::group::GroupMarker;
use lockgate_core::value::{is_same_hold, owner_of};
use lockgate_node::clock::Clock;
use lockgate_node::error::{LockError, Unconfirmed, UnconfirmedChange};
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::Store;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, ReplicaWaitOutcome};
use lockgate_upstream::router::Router;

use crate::value::parse_fence;

/// A lease that is read back may be shorter than expected by this much, plus 1 % for clock drift.
const LEASE_TOLERANCE_MS: u64 = 5;

/// What a script has written to a lock key.
#[derive(Clone, Copy)]
pub enum WrittenLease<'a> {
    /// A grant, repeat or transfer. A lease without an expiry is `u64::MAX` long.
    Granted { value: &'a [u8], lease_ms: u64 },
    /// An extension or renewal, which was sent at `sent_at`. It leaves the value unchanged, so only the remaining lease proves it.
    Extended { owner: &'a [u8], fence: Option<Fence>, sent_at: MonotonicTime, lease_ms: u64 },
}

impl WrittenLease<'_> {
    /// Whether a key with `value` and the remaining lease `pttl`, as read before `now`, has this lease.
    fn is_in(&self, value: Option<&[u8]>, pttl: i64, now: MonotonicTime) -> bool {
        match *self {
            WrittenLease::Granted { value: granted, .. } => value.is_some_and(|value| is_same_hold(value, granted)),
            WrittenLease::Extended { owner, fence, sent_at, lease_ms } => {
                let spent_ms = now.micros_since(sent_at) / 1000 + lease_ms / 100 + LEASE_TOLERANCE_MS;
                let is_held = value
                    .is_some_and(|value| owner_of(value) == owner && (fence.is_none() || parse_fence(value) == fence));
                // A `PTTL` of -1 means that the key has no expiry.
                let left_ms = if is_held { u64::try_from(pttl).unwrap_or(u64::MAX) } else { 0 };
                left_ms >= lease_ms.saturating_sub(spent_ms)
            }
        }
    }
}

pub async fn wait_for_lease(
    clock: &Clock,
    store: &Store,
    service: &LinkCaller,
    required: ReplicaRequirement,
    key: &LockKey,
    lease: WrittenLease<'_>,
) -> Result<(), Unconfirmed> {
    let outcome = service.wait_for_replicas(key.lock_name(), required).await?;
    if key.holder().is_none() || outcome.is_none() {
        return check_outcome(outcome, |value, pttl| lease.is_in(value, pttl, clock.now()));
    }
    // The marker shows that the server which has waited had the group up to this hold. The hold itself needs another read.
    let hold = store.read_holder(service, key, true).await.map_err(|error| CallError::Lost(error.to_string()))?;
    let fence = hold.as_ref().and_then(|hold| parse_fence(&hold.value));
    let value = hold.as_ref().map(|hold| &*hold.value);
    let left_ms = hold.as_ref().and_then(|hold| hold.left_ms).unwrap_or(0);
    check_outcome(outcome, |marker, pttl| {
        let has_group = marker.and_then(GroupMarker::parse).map(|marker| marker.latest_fence) >= fence;
        has_group && lease.is_in(value, pttl.min(left_ms.cast_signed()), clock.now())
    })
}

/// The command of a `LOCK.GUARD`, whose reply must wait for replicas.
pub struct GuardedWrite {
    key: LockKey,
    required_replicas: ReplicaRequirement,
    /// Bound to a link to the key's master. While that link lasts, the master has neither restarted nor been replaced.
    pinned: Option<LinkCaller>,
}

impl GuardedWrite {
    /// Call it before the command is sent. `None` without `wait_replicas`.
    pub fn begin(required_replicas: ReplicaRequirement, router: &Rc<Router>, db: Db, key: &[u8]) -> Option<Self> {
        (required_replicas != ReplicaRequirement::NotRequired).then(|| GuardedWrite {
            key: LockKey::new(db, key),
            required_replicas,
            pinned: router.service_caller(db).pin_to_link_for_key(key),
        })
    }

    /// Call it once the command has run.
    pub async fn confirm(&self) -> Result<(), LockError> {
        let confirmed = self.wait_for_replicas().await;
        confirmed.map_err(|why| LockError::unconfirmed(&self.key, UnconfirmedChange::GuardedWrite, why))
    }

    async fn wait_for_replicas(&self) -> Result<(), Unconfirmed> {
        let link_lost = || CallError::Lost("the master may have changed".into());
        let pinned = self.pinned.as_ref().ok_or_else(link_lost)?;
        check_outcome(pinned.wait_for_replicas(&self.key.name, self.required_replicas).await?, |_, _| true)?;
        if pinned.has_lost_link() { Err(link_lost().into()) } else { Ok(()) }
    }
}

fn check_outcome(
    outcome: Option<ReplicaWaitOutcome>,
    has_lease: impl FnOnce(Option<&[u8]>, i64) -> bool,
) -> Result<(), Unconfirmed> {
    let status = match outcome {
        None => return Ok(()),
        Some(ReplicaWaitOutcome::Denied(line)) => return Err(Unconfirmed::Denied(line)),
        Some(ReplicaWaitOutcome::Waited(status)) => status,
    };
    let value = if let Ok(Value::Bulk(value)) = decode(&status.get_reply) { Some(value) } else { None };
    let pttl = decode(&status.pttl_reply).ok().and_then(|pttl| pttl.as_integer()).filter(|pttl| *pttl >= -1);
    let is_lease_gone = !has_lease(value, pttl.unwrap_or(0));
    match (status.replicas_acked, status.replicas_needed) {
        (acked, needed) if acked < needed => Err(Unconfirmed::TooFewReplicas { acked, needed, is_lease_gone }),
        _ if is_lease_gone => Err(Unconfirmed::LeaseGone),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extension_is_proved_by_the_remaining_lease() {
        let at = |ms| MonotonicTime::default().plus_ms(ms);
        let lease = WrittenLease::Extended { owner: b"ann", fence: None, sent_at: at(1000), lease_ms: 60_000 };
        assert!(lease.is_in(Some(b"ann"), 59_900, at(1100)));
        assert!(lease.is_in(Some(b"ann"), -1, at(1100)), "the key no longer expires");
        assert!(!lease.is_in(Some(b"ann"), 12_000, at(1100)), "a new master has the old lease");
        assert!(!lease.is_in(Some(b"bob"), 59_900, at(1100)));
        assert!(!lease.is_in(None, 0, at(1100)));
        assert!(lease.is_in(None, 0, at(61_000)), "the lease has run its full length");
    }
}
