//! Grant order for quorum locks. The queue exists only in this process, but follows the same rules as `lua/turn.lua`, so the lock engine
//! gets the same replies as from a single master.

use crate::{AcquireAttempt, ScriptContext};
use lockgate_core::domain::FIELD_SEPARATOR;
use lockgate_core::locks::rank::{QueuePosition, Rank};
use lockgate_core::locks::{OfferedWaiter, ValueSpec};

/// A waiter of this node: the in-memory equivalent of a registration upstream.
#[derive(Debug, Clone)]
pub struct NodeWaiter {
    pub offer: OfferedWaiter,
    /// When the attempt that registered this waiter was sent, in µs on the node's clock. 0 if the wait queue supplied the waiter.
    pub sent_us: u64,
}

impl NodeWaiter {
    /// Creates the waiter for an attempt, in case it has to wait.
    pub fn from_attempt(attempt: &AcquireAttempt, context: ScriptContext) -> NodeWaiter {
        let rank_input = &attempt.rank_input;
        let arrival_us = rank_input.arrival_us.unwrap_or(context.sent_us);
        let position = QueuePosition { arrival_us, first_call: rank_input.first_call };
        let rank = Rank::new(attempt.level, position, rank_input.promote_after_us);
        let offer = OfferedWaiter {
            call: attempt.call,
            rank,
            level: attempt.level,
            value_spec: attempt.form.clone(),
            claim_ms: rank_input.claim_ms,
        };
        NodeWaiter { offer, sent_us: context.sent_us }
    }

    /// Whether the waiter must get a claim first, because its wait queue does not know it yet or its `SET NX` value does not identify the
    /// call.
    pub fn needs_claim(&self) -> bool {
        self.sent_us != 0 || matches!(self.offer.value_spec, ValueSpec::SetNx { .. })
    }
}

/// Returns the two best waiters among `offers` and the registered waiter. The latter is included only if its attempt finished after the
/// wait queue chose `offers`.
pub fn best_waiters(
    offers: &[OfferedWaiter],
    registered: Option<&NodeWaiter>,
    context: ScriptContext,
) -> Vec<NodeWaiter> {
    let mut waiters: Vec<NodeWaiter> =
        offers.iter().map(|offer| NodeWaiter { offer: offer.clone(), sent_us: 0 }).collect();
    if let Some(newcomer) = registered
        && newcomer.sent_us > context.known_until_us
        && context.stale_call != Some(newcomer.offer.call)
        && !waiters.iter().any(|other| other.offer.call == newcomer.offer.call)
    {
        insert_waiter(&mut waiters, newcomer.clone());
    }
    waiters
}

/// Inserts `waiter` in rank order and keeps the best two.
pub fn insert_waiter(waiters: &mut Vec<NodeWaiter>, waiter: NodeWaiter) {
    let index = waiters.partition_point(|other| other.offer.rank <= waiter.offer.rank);
    waiters.insert(index, waiter);
    waiters.truncate(2);
}

/// A lock value whose fence is still to be filled in.
#[derive(Debug, Clone)]
pub struct ValueTemplate {
    owner: Vec<u8>,
    /// The part after the fence; `None` if `owner` is the complete value.
    suffix: Option<Vec<u8>>,
    /// Whether the value needs a new fence.
    pub needs_fence: bool,
    /// The lease in the encoding of `lua/turn.lua`.
    pub lease: String,
}

impl ValueTemplate {
    /// Creates the template of a `LOCK.*` value. `suffix` is the part after the fence, including the leading separator.
    pub fn fenced(owner: &[u8], suffix: Vec<u8>, lease_ms: u64) -> ValueTemplate {
        ValueTemplate { owner: owner.to_vec(), suffix: Some(suffix), needs_fence: true, lease: format!("L{lease_ms}") }
    }

    /// Creates a template for a complete value, which is written unchanged.
    pub fn literal(value: &[u8], lease: String) -> ValueTemplate {
        ValueTemplate { owner: value.to_vec(), suffix: None, needs_fence: false, lease }
    }

    /// Creates the grant or claim for a waiter of `node`. `at_ms` is Unix time.
    pub fn for_waiter(waiter: &NodeWaiter, node: &str, at_ms: u64) -> ValueTemplate {
        let NodeWaiter { offer, .. } = waiter;
        let is_claim = waiter.needs_claim();
        let (owner, meta, lease) = match &offer.value_spec {
            ValueSpec::Lock { owner, lease_ms, meta } => (owner.as_bytes(), &**meta, *lease_ms),
            ValueSpec::SetNx { .. } => (&b""[..], &b""[..], 0),
        };
        let (level, call, marker) = (offer.level.number(), offer.call, if is_claim { "?" } else { "" });
        let separator = char::from(FIELD_SEPARATOR);
        let head = format!("{separator}{level}{separator}{at_ms}{separator}{node}:{call}{marker}{separator}");
        let template = ValueTemplate::fenced(
            owner,
            [head.as_bytes(), meta].concat(),
            if is_claim { offer.claim_ms } else { lease },
        );
        ValueTemplate { needs_fence: matches!(offer.value_spec, ValueSpec::Lock { .. }), ..template }
    }

    /// Returns the full value with `fence` filled in.
    pub fn value(&self, fence: u64) -> Vec<u8> {
        match &self.suffix {
            None => self.owner.clone(),
            Some(suffix) => [&self.owner, &[FIELD_SEPARATOR][..], fence.to_string().as_bytes(), suffix].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::LockValue;
    use lockgate_core::domain::{CallId, OwnerId, PriorityLevel};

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
            best_waiters(&known, registered.as_ref(), context).iter().map(|waiter| waiter.offer.call.0).collect()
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
        let value = ValueTemplate::for_waiter(&known, "n", 1000).value(42);
        let fields = LockValue::parse(&value).expect("a valid lock value");
        assert_eq!((fields.owner, fields.fence.0, fields.is_claim, fields.meta), (&b"w7"[..], 42, false, &b"m"[..]));
        let newcomer = ValueTemplate::for_waiter(&NodeWaiter { sent_us: 5, ..known }, "n", 1000);
        assert!(LockValue::parse(&newcomer.value(42)).expect("a valid lock value").is_claim);
        assert_eq!(newcomer.lease, "L300");
    }
}
