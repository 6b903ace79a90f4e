//! Chooses the waiter that gets a free lock when waiters exist only in this process, as in quorum mode. The rule matches `lua/turn.lua`, so
//! a wait queue behaves the same with either kind of upstream.

use crate::domain::{CallId, Fence, PriorityLevel};
use crate::locks::rank::{QueuePosition, Rank};
use crate::locks::{Grant, GrantRecipient, OfferedWaiter, RankInput, ValueSpec};
use crate::value::{GrantKind, NewValue};

/// What a node knew when it sent a lock script. Times are Unix µs and never decrease.
#[derive(Debug, Clone, Copy)]
pub struct ScriptContext {
    pub sent_us: u64,
    /// The node knew the outcome of every acquire attempt that it had sent up to this time.
    pub known_until_us: u64,
    /// A waiter that is registered upstream under this node's name, but that this process did not create.
    pub stale_call: Option<CallId>,
    /// The fence of a hold that this node granted and has not seen end. It tells that hold apart from an old one that a failover restored.
    pub active_fence: Option<Fence>,
}

#[derive(Debug, Clone)]
pub struct AcquireAttempt {
    pub call: CallId,
    pub form: ValueSpec,
    pub level: PriorityLevel,
    /// Determines the caller's rank among the waiters if it has to wait.
    pub rank_input: RankInput,
}

impl AcquireAttempt {
    /// The lock value that `node` writes if this `LOCK.*` attempt succeeds. `at_ms` is Unix time.
    #[inline]
    pub fn new_value<'a>(&'a self, node: &'a str, at_ms: u64) -> NewValue<'a> {
        NewValue::new(self.form.display_owner(), self.level, at_ms, node, self.call).with_meta(self.form.display_meta())
    }
}

/// A waiter that is stored in this process instead of in the upstream's queue key.
#[derive(Debug, Clone)]
pub struct NodeWaiter {
    pub offer: OfferedWaiter,
    /// When the attempt that registered this waiter was sent, in µs on the node's clock. 0 if the wait queue supplied the waiter.
    pub sent_us: u64,
}

impl NodeWaiter {
    /// Builds the waiter that is queued if `attempt` is refused.
    pub fn from_attempt(attempt: &AcquireAttempt, context: ScriptContext) -> NodeWaiter {
        let AcquireAttempt { call, level, rank_input, .. } = *attempt;
        let RankInput { first_call, arrival_us, promote_after_us, claim_ms, .. } = rank_input;
        let position = QueuePosition { arrival_us: arrival_us.unwrap_or(context.sent_us), first_call };
        let rank = Rank::new(level, position, promote_after_us);
        let offer = OfferedWaiter { call, rank, level, value_spec: attempt.form.clone(), claim_ms };
        NodeWaiter { offer, sent_us: context.sent_us }
    }

    /// Whether the waiter must first get a claim (a short reservation of the lock). That applies if its wait queue does not know it yet,
    /// and to a `SET NX`, whose value does not identify the call.
    pub fn needs_claim(&self) -> bool {
        self.sent_us != 0 || self.offer.value_spec.is_set_nx()
    }

    /// The lock value to write when this waiter of `node` gets the lock. `at_ms` is Unix time. A reservation for a `SET NX` has no owner.
    pub fn new_value<'a>(&'a self, node: &'a str, at_ms: u64) -> NewValue<'a> {
        let OfferedWaiter { call, level, value_spec, .. } = &self.offer;
        let owner = if value_spec.is_set_nx() { b"" } else { value_spec.display_owner() };
        let kind = if self.needs_claim() { GrantKind::Claim } else { GrantKind::First };
        NewValue { kind, meta: value_spec.display_meta(), ..NewValue::new(owner, *level, at_ms, node, *call) }
    }
}

/// This node's two best-ranked waiters. The first gets a free lock, and the second is then registered as next in the queue.
#[derive(Debug)]
pub struct Candidates(Vec<NodeWaiter>);

impl Candidates {
    /// Picks the two best waiters from `offers` and `registered`. `registered` counts only if it is too new for `offers` to include it.
    pub fn new(offers: &[OfferedWaiter], registered: Option<&NodeWaiter>, context: ScriptContext) -> Candidates {
        let mut candidates =
            Candidates(offers.iter().map(|offer| NodeWaiter { offer: offer.clone(), sent_us: 0 }).collect());
        if let Some(newcomer) = registered
            && newcomer.sent_us > context.known_until_us
            && context.stale_call != Some(newcomer.offer.call)
            && !offers.iter().any(|offer| offer.call == newcomer.offer.call)
        {
            candidates.insert(newcomer.clone());
        }
        candidates
    }

    pub fn best(&self) -> Option<&NodeWaiter> {
        self.0.first()
    }

    /// The second-best waiter if `call` is the best one, and otherwise the best waiter.
    pub fn best_after(&self, call: CallId) -> Option<&NodeWaiter> {
        self.0.get(usize::from(self.best().is_some_and(|best| best.offer.call == call)))
    }

    /// The best waiter, if it ranks ahead of `requester` and so gets a free lock first.
    pub fn ahead_of(&self, requester: &NodeWaiter) -> Option<&NodeWaiter> {
        self.best().filter(|best| best.offer.rank < requester.offer.rank)
    }

    /// Inserts `waiter` in rank order and keeps the best two.
    pub fn insert(&mut self, waiter: NodeWaiter) {
        let index = self.0.partition_point(|other| other.offer.rank <= waiter.offer.rank);
        self.0.insert(index, waiter);
        self.0.truncate(2);
    }

    /// Removes the best waiter and returns it as the recipient of `grant`. Panics if there is no waiter.
    pub fn grant_to_best(&mut self, grant: Grant) -> GrantRecipient {
        let best = self.0.remove(0);
        match best.needs_claim() {
            true => GrantRecipient::Claimed { call: Some(best.offer.call), value: grant.value },
            false => GrantRecipient::LocalWaiter { call: best.offer.call, grant },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::OwnerId;

    fn offer(call: u64, level: PriorityLevel) -> OfferedWaiter {
        let owner = OwnerId::new(format!("w{call}").as_bytes()).expect("a valid owner");
        let position = QueuePosition { arrival_us: call, first_call: CallId(call) };
        let form = ValueSpec::Lock { owner, lease_ms: 5000, meta: b"m"[..].into() };
        OfferedWaiter {
            call: CallId(call),
            rank: Rank::new(level, position, 0),
            level,
            value_spec: form,
            claim_ms: 300,
        }
    }

    #[test]
    fn a_waiter_registered_during_a_step_keeps_its_rank() {
        let context = ScriptContext { sent_us: 100, known_until_us: 90, stale_call: None, active_fence: None };
        let known = [offer(1, PriorityLevel::Normal), offer(2, PriorityLevel::Normal)];
        let registered_waiter = |call, level, sent_us| NodeWaiter { offer: offer(call, level), sent_us };
        let order = |registered: Option<NodeWaiter>, context| -> Vec<u64> {
            Candidates::new(&known, registered.as_ref(), context).0.iter().map(|waiter| waiter.offer.call.0).collect()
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
                ScriptContext { stale_call: Some(CallId(9)), ..context }
            ),
            [1, 2]
        );
    }

    #[test]
    fn a_known_waiter_gets_a_grant_and_a_new_one_a_claim() {
        let known = NodeWaiter { offer: offer(7, PriorityLevel::High), sent_us: 0 };
        let value = known.new_value("n", 1000);
        assert_eq!((value.owner, value.kind, value.meta), (&b"w7"[..], GrantKind::First, &b"m"[..]));
        assert_eq!(NodeWaiter { sent_us: 5, ..known }.new_value("n", 1000).kind, GrantKind::Claim);
    }
}
