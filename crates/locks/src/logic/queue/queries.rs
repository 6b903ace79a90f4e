//! Read-only queries on a wait queue.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{CallId, MonotonicTime, OwnerId, PriorityLevel};
use lockgate_core::locks::MIN_UNIQUE_SET_NX_BYTES;
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::mode::LockMode;

use super::event::{Alternative, Principal};
use super::state::AcquireState;
use super::wait_queue::WaitQueue;

/// A waiter as `LOCK.QUEUE` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiter {
    /// The rank among the waiters of all nodes.
    pub rank: WaiterRank,
    /// The owner, or the value of a `SET NX`.
    pub owner: Arc<[u8]>,
    pub priority: PriorityLevel,
    pub waited_ms: u64,
    /// The time until the waiter's deadline in ms, if it has one.
    pub remaining_wait_ms: Option<u64>,
    pub meta: Arc<[u8]>,
    pub client: Option<ClientLabel>,
}

impl WaitQueue {
    /// The first `count` waiters, best first.
    pub fn waiters(&self, count: usize, now: MonotonicTime) -> Vec<Waiter> {
        let queued = (0..count).map_while(|before| self.ranked_waiters.nth(before));
        let waiters = queued.map(|(rank, id)| {
            let call = &self.calls[id];
            let until = call.poll_ticket_expiry().or(call.request.deadline);
            Waiter {
                rank,
                owner: call.request.value_spec.display_owner().into(),
                priority: call.request.priority,
                waited_ms: now.micros_since(call.requested_at) / 1000,
                remaining_wait_ms: until.map(|until| until.micros_since(now) / 1000),
                meta: call.request.value_spec.display_meta().into(),
                client: call.request.client.clone(),
            }
        });
        waiters.collect()
    }

    /// The best waiter's rank, and whether it is shared.
    pub fn first_waiter(&self) -> Option<(WaiterRank, bool)> {
        self.ranked_waiters.nth(0).map(|(rank, id)| (rank, self.calls.mode_of(id) == LockMode::SHARED))
    }

    pub fn waiter_count(&self) -> usize {
        self.ranked_waiters.len()
    }

    /// How long each waiter that is no standby has waited, in ms, best first.
    pub fn counted_waits_ms(&self, now: MonotonicTime) -> impl Iterator<Item = u64> {
        self.counted_calls().map(move |call| now.micros_since(call.requested_at) / 1000)
    }

    /// The same, each after its owner, and without the waits that belong to a `LOCK.ACQUIREANY` that another queue counts.
    pub fn charged_waits(&self, now: MonotonicTime) -> impl Iterator<Item = (&[u8], u64)> {
        let charged = self.counted_calls().filter(|call| call.request.alternative != Some(Alternative::Further));
        charged.map(move |call| (call.request.value_spec.display_owner(), now.micros_since(call.requested_at) / 1000))
    }

    fn counted_calls(&self) -> impl Iterator<Item = &AcquireState> {
        let calls = (0..).map_while(|before| self.ranked_waiters.nth(before)).map(|(_, id)| &self.calls[id]);
        calls.filter(|call| !call.request.is_standby)
    }

    /// The highest version among the calls that have not ended.
    pub fn highest_version(&self) -> Option<u64> {
        self.calls.iter().filter(|call| call.is_pending()).filter_map(|call| call.request.version).max()
    }

    /// The number of calls and reserved positions, and their size in bytes without the key.
    pub fn memory_usage(&self) -> (usize, usize) {
        (self.calls.count() + self.reserved_positions.count(), self.calls.bytes + self.reserved_positions.bytes)
    }

    /// Whether this owner has a wait that can still be cancelled.
    pub fn has_cancellable_wait(&self, owner: &[u8]) -> bool {
        let may_wait =
            |owner| self.calls.find_pending(&Principal::Owner(owner), |call| call.request.may_wait).is_some();
        let is_cancellable = |id: CallId| !self.calls[id].is_set_nx() || !self.scripts.is_confirming_claim(id);
        OwnerId::new(owner).is_some_and(may_wait) || self.find_waiter(owner).is_some_and(is_cancellable)
    }

    /// Whether this owner has a call or a reserved position.
    pub fn has_owner(&self, owner: &OwnerId) -> bool {
        let actor = Principal::Owner(owner.clone());
        self.calls.has_caller(&actor) || self.reserved_positions.has_caller(&actor)
    }

    /// Whether `caller` has a call that is unanswered, or whose acquire script is in flight.
    pub fn has_active_call(&self, caller: &Principal) -> bool {
        self.calls.has_active_call(caller)
    }

    pub fn promote_after_us(&self) -> u64 {
        self.settings.promote_after_us
    }

    /// The rank of the queued call with this owner or `SET NX` value.
    pub fn rank_of(&self, owner: &[u8]) -> Option<WaiterRank> {
        self.calls[self.find_waiter(owner)?].rank(self.settings.promote_after_us)
    }

    pub fn waiters_ahead_of(&self, rank: WaiterRank) -> usize {
        self.ranked_waiters.count_before(rank)
    }

    pub fn priority_and_wait_ms(&self, id: CallId, now: MonotonicTime) -> Option<(PriorityLevel, u64)> {
        let call = self.calls.get(id).filter(|_| self.is_waiting(id))?;
        Some((call.request.priority, now.micros_since(call.requested_at) / 1000))
    }

    /// Whether the queue is about to undo a grant whose lock value satisfies `matches_value`.
    pub fn is_undoing_grant_where(&self, matches_value: impl Fn(&[u8]) -> bool) -> bool {
        self.scripts.is_undoing_grant(matches_value)
    }

    /// Whether the queue is notified when the key changes, so that it need not poll.
    pub fn is_key_watched(&self) -> bool {
        self.key_state.is_watched
    }

    pub fn last_observed_value(&self) -> Option<&Arc<[u8]>> {
        self.key_state.last_value.as_ref()
    }

    /// The owner and queue position of each waiter. Skips `SET NX` values that are too short to identify a client on another node.
    pub fn positions_by_owner(&self) -> Vec<(Arc<[u8]>, QueuePosition)> {
        let position = |call: &AcquireState| {
            let name = call.request.value_spec.display_owner();
            let position = call.queue_position()?;
            (!call.is_set_nx() || name.len() >= MIN_UNIQUE_SET_NX_BYTES).then(|| (name.into(), position))
        };
        self.calls.iter().filter_map(position).collect()
    }

    /// Whether a `LOCK.*` call of `owner` is queued.
    pub fn has_owner_waiting(&self, owner: &[u8]) -> bool {
        self.find_waiter(owner).is_some_and(|id| !self.calls[id].is_set_nx())
    }

    /// The queued call with this owner or `SET NX` value; the best-ranked one if several `SET NX` calls write the same value.
    pub(crate) fn find_waiter(&self, owner: &[u8]) -> Option<CallId> {
        OwnerId::new(owner).and_then(|owner| self.calls.queued_call_of(&Principal::Owner(owner))).or_else(|| {
            let calls =
                self.calls.iter().filter(|call| call.is_set_nx() && call.request.value_spec.display_owner() == owner);
            let ranked = calls.filter_map(|call| Some((call.rank(self.settings.promote_after_us)?, call.request.call)));
            ranked.min().map(|(_, id)| id)
        })
    }

    /// Whether the queue is about to undo the grant with exactly this lock value.
    pub fn is_undoing_grant(&self, value: &[u8]) -> bool {
        self.scripts.is_undoing_grant(|other| other == value)
    }

    /// Whether the call is queued, unanswered, and not about to get the lock.
    pub fn is_waiting(&self, id: CallId) -> bool {
        self.is_client_blocked(id) && !self.is_confirming_claim(id)
    }

    /// Whether the call is queued and unanswered.
    pub(super) fn is_client_blocked(&self, id: CallId) -> bool {
        self.calls.get(id).is_some_and(|call| call.queued_state().is_some() && !call.has_ticket())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::queue::event::{AcquireRequest, AttemptOutcome, Event, ObservedLock, SentScript};
    use lockgate_core::locks::{QueueSettings, ValueSpec};

    const SETTINGS: QueueSettings = QueueSettings {
        promote_after_us: 0,
        max_waiters: 10,
        position_reservation_ms: 5000,
        poll_interval_ms: 1000,
        retry_base_ms: 50,
        retry_max_ms: 2000,
        claim_ms: 1000,
    };

    fn enqueue_waiter(queue: &mut WaitQueue, number: u64, name: &str, priority: PriorityLevel) {
        let call = CallId(number);
        let now = MonotonicTime::default().plus_ms(number);
        let owner = OwnerId::new(name.as_bytes()).expect("a plain name");
        let value_spec = ValueSpec::Lock {
            owner: owner.clone(),
            lease_ms: 1000,
            meta: format!("of {name}").into_bytes().into(),
            mode: Default::default(),
        };
        let request = AcquireRequest {
            call,
            caller: Principal::Owner(owner),
            value_spec,
            priority,
            may_wait: true,
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            is_standby: false,
            version: None,
            alternative: None,
            deadline: Some(now.plus_ms(500)),
            client: None,
        };
        queue.handle_event(Event::Acquire(request), now);
        let observed_lock =
            ObservedLock { value: b"stranger"[..].into(), remaining_ms: None, local_grantee: None, owner: None };
        let outcome = AttemptOutcome::Refused { observed_lock, registered: None, arrival_us: number };
        queue.handle_event(Event::AttemptReply { call, sent: SentScript::default(), outcome }, now);
    }

    #[test]
    fn waiters_are_listed_in_order_with_their_times() {
        let mut queue = WaitQueue::new(SETTINGS, MonotonicTime::default());
        enqueue_waiter(&mut queue, 1, "ann", PriorityLevel::Normal);
        enqueue_waiter(&mut queue, 2, "bob", PriorityLevel::Normal);
        enqueue_waiter(&mut queue, 3, "cat", PriorityLevel::High);
        let now = MonotonicTime::default().plus_ms(103);
        let listed = queue.waiters(2, now);
        let summary: Vec<_> = listed
            .iter()
            .map(|waiter| (&*waiter.owner, waiter.priority, waiter.waited_ms, waiter.remaining_wait_ms))
            .collect();
        assert_eq!(
            summary,
            [(&b"cat"[..], PriorityLevel::High, 100, Some(400)), (b"ann", PriorityLevel::Normal, 102, Some(398))]
        );
        assert_eq!(&*listed[0].meta, b"of cat");
        assert_eq!(queue.waiters(usize::MAX, now).len(), 3);
    }
}
