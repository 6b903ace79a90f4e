//! Grant order for quorum locks. The queue exists only in this process, but follows the same rules as `lua/turn.lua`, so the lock engine
//! gets the same replies as from a single master.

use crate::domain::FIELD_SEPARATOR;
use crate::locks::rank::{Place, Rank};
use crate::locks::{Form, Offer};
use crate::store::{Ask, Times};

/// A waiter of this node: the in-memory equivalent of a registration upstream.
#[derive(Debug, Clone)]
pub struct NodeWaiter {
    pub offer: Offer,
    /// When the attempt that registered this waiter was sent, in µs on the node's clock. 0 if the wait queue supplied the waiter.
    pub sent_us: u64,
}

impl NodeWaiter {
    /// Creates the waiter for an attempt, in case it has to wait.
    pub fn asking(ask: &Ask, times: Times) -> NodeWaiter {
        let standing = &ask.standing;
        let arrival_us = standing.arrival_us.unwrap_or(times.sent_us);
        let place = Place { arrival_us, first_call: standing.first_call };
        let rank = Rank::new(ask.level, place, standing.promote_after_us);
        let offer =
            Offer { call: ask.call, rank, level: ask.level, form: ask.form.clone(), claim_ms: standing.claim_ms };
        NodeWaiter { offer, sent_us: times.sent_us }
    }

    /// Whether the waiter must get a claim first, because its wait queue does not know it yet or its `SET NX` value does not identify the
    /// call.
    pub fn needs_claim(&self) -> bool {
        self.sent_us != 0 || matches!(self.offer.form, Form::Plain { .. })
    }
}

/// Returns the two best waiters among `offers` and the registered waiter. The latter is included only if its attempt finished after the
/// wait queue chose `offers`.
pub fn waiting(offers: &[Offer], registered: Option<&NodeWaiter>, times: Times) -> Vec<NodeWaiter> {
    let mut waiting: Vec<NodeWaiter> =
        offers.iter().map(|offer| NodeWaiter { offer: offer.clone(), sent_us: 0 }).collect();
    if let Some(newcomer) = registered
        && newcomer.sent_us > times.knows_us
        && times.left_over != Some(newcomer.offer.call)
        && !waiting.iter().any(|other| other.offer.call == newcomer.offer.call)
    {
        joins(&mut waiting, newcomer.clone());
    }
    waiting
}

/// Inserts `waiter` in rank order and keeps the best two.
pub fn joins(waiting: &mut Vec<NodeWaiter>, waiter: NodeWaiter) {
    let at = waiting.partition_point(|other| other.offer.rank <= waiter.offer.rank);
    waiting.insert(at, waiter);
    waiting.truncate(2);
}

/// A lock value whose fence is still to be filled in.
#[derive(Debug, Clone)]
pub struct Draft {
    owner: Vec<u8>,
    /// The part after the fence; `None` if `owner` is the complete value.
    rest: Option<Vec<u8>>,
    /// Whether the value needs a new fence.
    pub has_fence: bool,
    /// The lease in the encoding of `lua/turn.lua`.
    pub lease: String,
}

impl Draft {
    /// Creates the template of a `LOCK.*` value. `suffix` is the part after the fence, including the leading separator.
    pub fn long(owner: &[u8], rest: Vec<u8>, lease_ms: u64) -> Draft {
        Draft { owner: owner.to_vec(), rest: Some(rest), has_fence: true, lease: format!("L{lease_ms}") }
    }

    /// Creates a template for a complete value, which is written unchanged.
    pub fn plain(value: &[u8], lease: String) -> Draft {
        Draft { owner: value.to_vec(), rest: None, has_fence: false, lease }
    }

    /// Creates the grant or claim for a waiter of `node`. `at_ms` is Unix time.
    pub fn given(waiter: &NodeWaiter, node: &str, at_ms: u64) -> Draft {
        let NodeWaiter { offer, .. } = waiter;
        let is_claim = waiter.needs_claim();
        let (owner, meta, lease) = match &offer.form {
            Form::Lock { owner, lease_ms, meta } => (owner.as_bytes(), &**meta, *lease_ms),
            Form::Plain { .. } => (&b""[..], &b""[..], 0),
        };
        let (level, call, mark) = (offer.level.number(), offer.call, if is_claim { "?" } else { "" });
        let separator = char::from(FIELD_SEPARATOR);
        let head = format!("{separator}{level}{separator}{at_ms}{separator}{node}:{call}{mark}{separator}");
        let draft = Draft::long(owner, [head.as_bytes(), meta].concat(), if is_claim { offer.claim_ms } else { lease });
        Draft { has_fence: matches!(offer.form, Form::Lock { .. }), ..draft }
    }

    /// Returns the full value with `fence` filled in.
    pub fn value(&self, fence: u64) -> Vec<u8> {
        match &self.rest {
            None => self.owner.clone(),
            Some(rest) => [&self.owner, &[FIELD_SEPARATOR][..], fence.to_string().as_bytes(), rest].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{CallId, Level, OwnerId};
    use crate::store::value::Fields;

    fn offer(call: u64, level: Level) -> Offer {
        let owner = OwnerId::new(format!("w{call}").as_bytes()).expect("a valid owner");
        let place = Place { arrival_us: call, first_call: CallId(call) };
        let form = Form::Lock { owner, lease_ms: 5000, meta: b"m"[..].into() };
        Offer { call: CallId(call), rank: Rank::new(level, place, 0), level, form, claim_ms: 300 }
    }

    #[test]
    fn whoever_came_while_the_step_was_sent_stands_in_his_place() {
        let times = Times { sent_us: 100, knows_us: 90, left_over: None, stands: None };
        let known = [offer(1, Level::Normal), offer(2, Level::Normal)];
        let came = |call, level, sent_us| NodeWaiter { offer: offer(call, level), sent_us };
        let order = |registered: Option<NodeWaiter>, times| -> Vec<u64> {
            waiting(&known, registered.as_ref(), times).iter().map(|waiter| waiter.offer.call.0).collect()
        };
        assert_eq!(order(None, times), [1, 2]);
        assert_eq!(order(Some(came(9, Level::High, 95)), times), [9, 1]);
        assert_eq!(order(Some(came(9, Level::High, 90)), times), [1, 2], "the wait queue already knew this waiter");
        assert_eq!(order(Some(came(9, Level::Low, 95)), times), [1, 2]);
        assert_eq!(order(Some(came(9, Level::High, 95)), Times { left_over: Some(CallId(9)), ..times }), [1, 2]);
    }

    #[test]
    fn a_waiter_whom_his_line_knows_gets_the_lock_and_another_a_claim() {
        let known = NodeWaiter { offer: offer(7, Level::High), sent_us: 0 };
        let value = Draft::given(&known, "n", 1000).value(42);
        let fields = Fields::read(&value).expect("a valid lock value");
        assert_eq!((fields.owner, fields.fence.0, fields.is_claim, fields.meta), (&b"w7"[..], 42, false, &b"m"[..]));
        let newcomer = Draft::given(&NodeWaiter { sent_us: 5, ..known }, "n", 1000);
        assert!(Fields::read(&newcomer.value(42)).expect("a valid lock value").is_claim);
        assert_eq!(newcomer.lease, "L300");
    }
}
