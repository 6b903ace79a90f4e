//! Chooses the waiter that gets a free lock among this node's waiters, as a quorum needs it. The rule matches `lua/lib/hand_over.lua`, so
//! a wait queue behaves the same with either kind of upstream.

use crate::domain::{CallId, Fence, PriorityLevel};
use crate::locks::rank::{QueuePosition, WaiterRank};
use crate::locks::{CandidateWaiter, Grant, GrantRecipient, RankInput, ValueSpec};
use crate::value::{GrantKind, NewValue};

/// What a node knew when it sent a lock script. Times are Unix µs and never decrease.
#[derive(Debug, Clone, Copy)]
pub struct ScriptContext {
    pub sent_at_us: u64,
    /// The node knew the outcome of every acquire attempt that it had sent up to this time.
    pub attempts_known_until_us: u64,
    /// A waiter that is registered upstream under this node's name, but that this process did not create.
    pub stale_waiter: Option<CallId>,
    /// The fence of a hold that this node granted and has not seen end. It tells that hold apart from an old one that a failover restored.
    pub current_hold_fence: Option<Fence>,
    /// The lowest fence that any other hold may keep when its owner asks again. The store sets it.
    pub min_trusted_fence: u64,
    /// The time until the last deadline of the waiters that the script may register, which the queue's key has to outlast.
    pub longest_wait_ms: u64,
}

#[derive(Debug, Clone)]
pub struct AcquireAttempt {
    pub call: CallId,
    pub value_spec: ValueSpec,
    pub priority: PriorityLevel,
    /// Determines the caller's rank among the waiters if it has to wait.
    pub rank_input: RankInput,
    /// If not, a hold that another call of the owner may have reported stays as it is, and the attempt is refused.
    pub may_repeat: bool,
}

impl AcquireAttempt {
    /// The lock value that `node` writes if this `LOCK.*` attempt succeeds. `at_ms` is Unix time.
    #[inline]
    pub fn new_lock_value<'a>(&'a self, node: &'a str, at_ms: u64) -> NewValue<'a> {
        let owner = self.value_spec.display_owner();
        let meta = self.value_spec.display_meta();
        let mode = self.value_spec.mode();
        NewValue { meta, mode, ..NewValue::new(owner, self.priority, at_ms, node, self.call) }
    }
}

/// A waiter that is stored in this process instead of in the upstream's queue key.
#[derive(Debug, Clone)]
pub struct InMemoryWaiter {
    pub offer: CandidateWaiter,
    /// When the attempt that registered this waiter was sent, in µs on the node's clock. 0 if the wait queue supplied the waiter.
    pub attempt_sent_at_us: u64,
}

impl InMemoryWaiter {
    /// Builds the waiter that is queued if `attempt` is refused. It arrives at `now_us`, unless it inherits a position.
    pub fn from_attempt(attempt: &AcquireAttempt, context: ScriptContext, now_us: u64) -> InMemoryWaiter {
        let AcquireAttempt { call, priority, rank_input, .. } = *attempt;
        let RankInput { first_call_id, arrival_us, promote_after_us, claim_ms, .. } = rank_input;
        let position = QueuePosition { arrival_us: arrival_us.unwrap_or(now_us), first_call_id };
        let rank = WaiterRank::new(priority, position, promote_after_us);
        let offer = CandidateWaiter { call, rank, priority, value_spec: attempt.value_spec.clone(), claim_ms };
        InMemoryWaiter { offer, attempt_sent_at_us: context.sent_at_us }
    }

    /// Whether the waiter must first get a claim (a short reservation of the lock). That applies if its wait queue does not know it yet,
    /// and to a `SET NX`, whose value does not identify the call.
    pub fn needs_lock_claim(&self) -> bool {
        self.attempt_sent_at_us != 0 || self.offer.value_spec.is_set_nx()
    }

    /// The lock value to write when this waiter of `node` gets the lock. `at_ms` is Unix time. A reservation for a `SET NX` has no owner.
    pub fn new_lock_value<'a>(&'a self, node: &'a str, at_ms: u64) -> NewValue<'a> {
        let CandidateWaiter { call, priority, value_spec, .. } = &self.offer;
        let owner = if value_spec.is_set_nx() { b"" } else { value_spec.display_owner() };
        let kind = if self.needs_lock_claim() { GrantKind::Claim } else { GrantKind::First };
        NewValue {
            kind,
            meta: value_spec.display_meta(),
            mode: value_spec.mode(),
            ..NewValue::new(owner, *priority, at_ms, node, *call)
        }
    }
}

/// This node's two best-ranked waiters. The first gets a free lock, and the second is then registered as next in the queue.
#[derive(Debug)]
pub struct GrantCandidates(Vec<InMemoryWaiter>);

impl GrantCandidates {
    /// Picks the two best waiters from `offers` and `registered`. `registered` counts only if it is too new for `offers` to include it.
    pub fn new(
        offers: &[CandidateWaiter],
        registered: Option<&InMemoryWaiter>,
        context: ScriptContext,
    ) -> GrantCandidates {
        let mut candidates = GrantCandidates(
            offers.iter().map(|offer| InMemoryWaiter { offer: offer.clone(), attempt_sent_at_us: 0 }).collect(),
        );
        if let Some(newcomer) = registered
            && newcomer.attempt_sent_at_us > context.attempts_known_until_us
            && context.stale_waiter != Some(newcomer.offer.call)
            && !offers.iter().any(|offer| offer.call == newcomer.offer.call)
        {
            candidates.insert(newcomer.clone());
        }
        candidates
    }

    pub fn best(&self) -> Option<&InMemoryWaiter> {
        self.0.first()
    }

    pub fn second(&self) -> Option<&InMemoryWaiter> {
        self.0.get(1)
    }

    /// The second-best waiter if `call` is the best one, and otherwise the best waiter.
    pub fn best_other_than(&self, call: CallId) -> Option<&InMemoryWaiter> {
        self.0.get(usize::from(self.best().is_some_and(|best| best.offer.call == call)))
    }

    /// The best waiter, if it ranks ahead of `requester` and so gets a free lock first.
    pub fn best_if_ahead_of(&self, requester: &InMemoryWaiter) -> Option<&InMemoryWaiter> {
        self.best().filter(|best| best.offer.rank < requester.offer.rank)
    }

    /// Inserts `waiter` in rank order and keeps the best two.
    pub fn insert(&mut self, waiter: InMemoryWaiter) {
        let index = self.0.partition_point(|other| other.offer.rank <= waiter.offer.rank);
        self.0.insert(index, waiter);
        self.0.truncate(2);
    }

    /// Removes the best waiter and returns it as the recipient of `grant`. Panics if there is no waiter.
    pub fn grant_to_best(&mut self, grant: Grant) -> GrantRecipient {
        let best = self.0.remove(0);
        match best.needs_lock_claim() {
            true => GrantRecipient::Claimed { call: Some(best.offer.call), value: grant.value },
            false => GrantRecipient::LocalWaiter { call: best.offer.call, grant },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::OwnerId;

    fn offer(call: u64, priority: PriorityLevel) -> CandidateWaiter {
        let owner = OwnerId::new(format!("w{call}").as_bytes()).expect("a valid owner");
        let position = QueuePosition { arrival_us: call, first_call_id: CallId(call) };
        let form = ValueSpec::Lock { owner, lease_ms: 5000, meta: b"m"[..].into(), mode: Default::default() };
        CandidateWaiter {
            call: CallId(call),
            rank: WaiterRank::new(priority, position, 0),
            priority,
            value_spec: form,
            claim_ms: 300,
        }
    }

    #[test]
    fn a_waiter_registered_during_a_step_keeps_its_rank() {
        let context = ScriptContext {
            sent_at_us: 100,
            attempts_known_until_us: 90,
            stale_waiter: None,
            current_hold_fence: None,
            min_trusted_fence: 0,
            longest_wait_ms: 0,
        };
        let known = [offer(1, PriorityLevel::Normal), offer(2, PriorityLevel::Normal)];
        let registered_waiter =
            |call, level, attempt_sent_at_us| InMemoryWaiter { offer: offer(call, level), attempt_sent_at_us };
        let order = |registered: Option<InMemoryWaiter>, context| -> Vec<u64> {
            GrantCandidates::new(&known, registered.as_ref(), context)
                .0
                .iter()
                .map(|waiter| waiter.offer.call.0)
                .collect()
        };
        assert_eq!(order(None, context), [1, 2]);
        assert_eq!(order(Some(registered_waiter(9, PriorityLevel::High, 95)), context), [9, 1]);
        assert_eq!(
            order(Some(registered_waiter(9, PriorityLevel::High, 90)), context),
            [1, 2],
            "the wait queue already knew this waiter"
        );
        assert_eq!(order(Some(registered_waiter(9, PriorityLevel::Low, 95)), context), [1, 2]);
        assert_eq!(
            order(
                Some(registered_waiter(9, PriorityLevel::High, 95)),
                ScriptContext { stale_waiter: Some(CallId(9)), ..context }
            ),
            [1, 2]
        );
    }

    #[test]
    fn a_known_waiter_gets_a_grant_and_a_new_one_a_claim() {
        let known = InMemoryWaiter { offer: offer(7, PriorityLevel::High), attempt_sent_at_us: 0 };
        let value = known.new_lock_value("n", 1000);
        assert_eq!((value.owner, value.kind, value.meta), (&b"w7"[..], GrantKind::First, &b"m"[..]));
        assert_eq!(InMemoryWaiter { attempt_sent_at_us: 5, ..known }.new_lock_value("n", 1000).kind, GrantKind::Claim);
    }
}
