//! `LOCK.ACQUIREANY`. The call waits in the queue of each key, as one [`Alternative`] in each, and the first grant counts. Dropping the
//! other alternatives undoes their grants.
//!
//! Two calls of one owner can run at once, on any nodes, when a client repeats its call after a disconnect. Two rules keep them from
//! reporting different keys:
//!
//! 1. Before a call reports a new grant, it reads the other keys, and gives the grant back if the owner holds one. Of two such calls, at
//!    least the later one sees the other's grant.
//! 2. A repeat changes the lock's value, so that the grant can no longer be given back. An alternative therefore never repeats a hold. The
//!    call does, once two reads of all keys have shown that hold alone: whoever gets another key after that is going to see it.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use lockgate_core::domain::{Fence, LockKey, MonotonicTime};
use lockgate_core::locks::wait::{HeldBy, NO_CONNECTION};
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply, array, bulk};
use lockgate_resp::commands::lock_args::{AcquireAnyArgs, AcquireArgs};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::StoreError;
use lockgate_upstream::call::caller::LinkCaller;

use super::acquire::{AcquireCall, Acquirer};
use super::requester::Requester;
use super::wait_state::CallLimits;
use super::waiter::{WaitContext, Waiter};
use crate::context::RequestContext;
use crate::events::{CallTracker, TrackedCall};
use crate::logic::queue::{AcquireRequest, AcquireResult, Alternative, Event, Principal};
use crate::renewal::InitialLease;
use crate::value::parse_holder;

/// For how long a call stays in the other queues while it confirms a grant. Leaving them later keeps their scripts off the way of the reply.
const LEAVE_DELAY_MS: u64 = 20;
/// How long a call waits for a surplus grant to be undone.
const UNDO_WAIT_MS: u64 = 500;
const UNDO_POLL_INTERVAL_MS: u64 = 2;
/// How often a call that may wait no longer starts over, because other calls of its owner have changed the locks.
const OVERDUE_ROUNDS_MAX: u32 = 8;

pub async fn acquire_any(
    acquirer: &Arc<Acquirer>,
    ctx: &RequestContext,
    args: &AcquireAnyArgs,
    requester: &dyn Requester,
) -> CallResult {
    let Acquirer { node, stream, .. } = &**acquirer;
    let keys = lock_keys(ctx, args);
    let first = AcquireCall { acquirer, ctx, key: &keys[0], args: &args.acquire, arrived_at: node.clock.now() };
    let tracker =
        first.is_tracked().then(|| stream.track(&node.clock, TrackedCall { keys: &keys, ..first.tracked_call() }));
    let choice = match AcquireAnyCall::new(first, &keys, requester).run().await {
        Ok(Some(choice)) => choice,
        refusal => {
            let result = refusal.map(|_| LockReply::Nil);
            first.report_result(tracker, &result, node.clock.now());
            return result;
        }
    };
    let keys = choice.reorder(&keys);
    let chosen = AcquireCall { key: &keys[0], ..first };
    let tracker = tracker
        .map(CallTracker::suspend)
        .map(|()| stream.resume_tracking(&node.clock, TrackedCall { keys: &keys, ..first.tracked_call() }));
    let result = chosen.conclude(&choice.lease, Some(choice.answer)).await;
    chosen.report_result(tracker, &result, node.clock.now());
    result.map(|reply| with_key(chosen.key, reply))
}

pub(super) fn lock_keys(ctx: &RequestContext, args: &AcquireAnyArgs) -> Box<[LockKey]> {
    args.keys.iter().map(|name| LockKey::from_shared_name(ctx.db, name.clone())).collect()
}

/// Puts the key in front of what `LOCK.ACQUIRE` replies to a grant.
pub(super) fn with_key(key: &LockKey, reply: LockReply) -> LockReply {
    match reply {
        LockReply::Array(fields) => array([bulk(&key.name)].into_iter().chain(fields)),
        fence => array([bulk(&key.name), fence]),
    }
}

/// A grant that may be reported, and has yet to be recorded.
pub(super) struct Choice {
    index: usize,
    pub lease: InitialLease,
    pub answer: AcquireResult,
    limits: CallLimits,
}

impl Choice {
    /// The call's keys with the granted one first, under which events count the call.
    pub fn reorder(&self, keys: &[LockKey]) -> Box<[LockKey]> {
        let mut keys = Box::<[LockKey]>::from(keys);
        keys.swap(0, self.index);
        keys
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyState {
    Free,
    Own(Fence),
    Taken,
}

/// How one pass over the keys has ended.
enum Round {
    Granted(Box<Choice>),
    Refused,
    /// The owner's holds have changed meanwhile.
    Outdated,
    /// The upstream is unavailable for now.
    Interrupted(LockError),
}

/// Each future runs one alternative. It yields the index of its key, and whether the queue has answered it.
type Alternatives<'a> = FuturesUnordered<LocalBoxFuture<'a, (usize, Waiter, bool)>>;

pub(super) struct AcquireAnyCall<'a> {
    /// The call as a `LOCK.ACQUIRE` of its first key.
    first: AcquireCall<'a>,
    keys: &'a [LockKey],
    requester: &'a dyn Requester,
    deadline: Cell<Option<MonotonicTime>>,
    is_queued: Option<&'a Cell<bool>>,
    cancel_reason: Cell<&'static str>,
    /// An alternative was dropped after `LOCK.CANCEL` had reported its end, so the call must not get a lock.
    is_cancelled: Rc<Cell<bool>>,
}

impl<'a> AcquireAnyCall<'a> {
    pub fn new(first: AcquireCall<'a>, keys: &'a [LockKey], requester: &'a dyn Requester) -> Self {
        let wait_ms = first.acquirer.node.settings.cap_wait_ms(first.args.wait_ms);
        let deadline = Cell::new((wait_ms > 0).then(|| first.arrived_at.plus_ms(wait_ms)));
        let cancel_reason = Cell::new(AcquireResult::NotGranted.cancel_reason());
        AcquireAnyCall { first, keys, requester, deadline, is_queued: None, cancel_reason, is_cancelled: Rc::default() }
    }

    /// Makes the call set `is_queued` once it is in the queues of all its keys.
    pub fn reporting_to(self, is_queued: &'a Cell<bool>) -> Self {
        AcquireAnyCall { is_queued: Some(is_queued), ..self }
    }

    /// Why the call has got nil before its deadline, if it has.
    pub fn cancel_reason(&self) -> &'static str {
        self.cancel_reason.get()
    }

    /// Returns `None` for nil.
    pub async fn run(&self) -> Result<Option<Choice>, LockError> {
        let Node { clock, settings, .. } = self.node();
        let slot =
            self.deadline.get().map_or(Ok(None), |_| settings.user_limits.reserve_waiter_slot(&self.first.ctx.user));
        if slot.is_err() {
            self.deadline.set(None);
        }
        let mut rounds = 0;
        let mut overdue_rounds = 0;
        loop {
            rounds += 1;
            overdue_rounds += u32::from(!self.may_wait());
            match self.run_round().await? {
                Round::Granted(choice) => return Ok(Some(*choice)),
                _ if self.is_cancelled.get() => {
                    self.give_up_positions();
                    return Ok(None);
                }
                Round::Refused => return slot.and_then(|_| self.explain_refusal()).map(|()| None),
                Round::Interrupted(error) if !self.may_wait() => return Err(error),
                Round::Interrupted(_) => clock.sleep_ms(settings.retry_delay_ms(rounds), self.deadline.get()).await,
                Round::Outdated if overdue_rounds == OVERDUE_ROUNDS_MAX => {
                    let why = "other calls of this owner keep changing these locks";
                    return Err(LockError::unavailable(why, CommandOutcome::NotGranted));
                }
                Round::Outdated if rounds > 1 => clock.sleep_ms(1 << rounds.min(6), None).await,
                Round::Outdated => {}
            }
        }
    }

    async fn run_round(&self) -> Result<Round, LockError> {
        let AcquireCall { acquirer, ctx, args, .. } = self.first;
        let states = match self.read_settled_states().await {
            Ok(states) => states,
            Err(error) => return to_interruption(error),
        };
        // Only the oldest of several holds can have been reported by such a call.
        let held = own_holds(&states).into_iter().min_by_key(|(_, fence)| fence.0).map(|(index, _)| index);
        // Which key a new hold is on is not known yet, so it counts against `max_locks` under a name that no other call has.
        let counted =
            held.map_or_else(|| self.keys[0].for_holder(args.owner.as_bytes()), |index| self.keys[index].clone());
        let quota = acquirer.admission.reserve_lock_quota(ctx, slice::from_ref(&counted)).await?;
        let mut round = match held {
            Some(index) => self.repeat_hold(index).await?,
            None => self.wait_for_any(&states).await?,
        };
        if let Round::Granted(choice) = &mut round {
            choice.limits._lock_quota = quota;
            self.give_up_positions();
        }
        Ok(round)
    }

    /// Reads the keys until the owner's holds are the same twice. Of several, all but one are probably about to be undone.
    async fn read_settled_states(&self) -> Result<Vec<KeyState>, StoreError> {
        let clock = &self.node().clock;
        let patience_end = clock.now().plus_ms(UNDO_WAIT_MS);
        let mut before = Vec::new();
        loop {
            let states = self.read_states(&self.first.ctx.client_link, None).await?;
            let holds = own_holds(&states);
            if holds.is_empty() || (holds == before && (holds.len() == 1 || clock.now() >= patience_end)) {
                return Ok(states);
            }
            if !before.is_empty() {
                clock.sleep_ms(UNDO_POLL_INTERVAL_MS, None).await;
            }
            before = holds;
        }
    }

    /// The key at the index `skipped` counts as taken.
    async fn read_states(&self, caller: &LinkCaller, skipped: Option<usize>) -> Result<Vec<KeyState>, StoreError> {
        let Node { settings, store, .. } = self.node();
        let read = async |(index, key): (usize, &LockKey)| {
            if Some(index) == skipped {
                return Ok(KeyState::Taken);
            }
            let Some(held) = store.read_holder(caller, key, settings.is_rule_key(key)).await? else {
                return Ok(KeyState::Free);
            };
            Ok(match parse_holder(&held.value) {
                Some(HeldBy::Owner { owner, fence, .. }) if owner == self.first.args.owner => KeyState::Own(fence),
                _ => KeyState::Taken,
            })
        };
        join_all(self.keys.iter().enumerate().map(read)).await.into_iter().collect()
    }

    async fn repeat_hold(&self, index: usize) -> Result<Round, LockError> {
        let AcquireCall { acquirer, ctx, .. } = self.first;
        acquirer.confirmation.ensure_may_grant(&self.keys[index], self.may_wait())?;
        let request = AcquireRequest { may_wait: false, deadline: None, ..self.call_on(index).build_request() };
        let waiter = Waiter::enter(&acquirer.waiters, &self.keys[index], request, ctx, NO_CONNECTION);
        Ok(match self.conclude(index, waiter, &|| {}).await? {
            Round::Refused if self.requester.is_connected() => Round::Outdated,
            round => round,
        })
    }

    /// Tries one key at a time, and stays in the queue of each that refuses.
    async fn wait_for_any(&self, states: &[KeyState]) -> Result<Round, LockError> {
        let AcquireCall { acquirer, ctx, args, .. } = self.first;
        let mut order: Vec<usize> = (0..self.keys.len()).collect();
        order.retain(|index| acquirer.confirmation.ensure_may_grant(&self.keys[*index], self.may_wait()).is_ok());
        order.sort_by_key(|index| states[*index] != KeyState::Free);
        let mut untried = order.iter().copied().filter(|index| states[*index] == KeyState::Free || self.may_wait());
        let mut alternatives = Alternatives::new();
        let mut entering = None;
        loop {
            if entering.is_none() {
                entering = untried.next();
                match entering {
                    Some(index) if index == order[0] => alternatives.push(self.enter(index, Alternative::First)),
                    Some(index) => alternatives.push(self.enter(index, Alternative::Further)),
                    None => self.is_queued.into_iter().for_each(|is_queued| is_queued.set(true)),
                }
            }
            let Some((index, mut waiter, is_answered)) = alternatives.next().await else { return Ok(Round::Refused) };
            entering.take_if(|entering| *entering == index);
            if !is_answered {
                alternatives.push(Box::pin(async move {
                    waiter.run_until_answered(ctx).await;
                    (index, waiter, true)
                }));
            } else if waiter.has_grant() {
                return self.conclude_grant(index, waiter, alternatives).await;
            } else {
                match self.conclude(index, waiter, &|| {}).await? {
                    // The other alternatives time out by themselves, unless a grant is on its way to one.
                    Round::Refused if !self.may_wait() => {}
                    Round::Refused => {
                        drop(alternatives);
                        // A newer call of the owner takes the positions over. `LOCK.CANCEL` and a release leave none.
                        let has_owner =
                            acquirer.wait_queues.read_queue(&self.keys[index], |queue| queue.has_owner(&args.owner));
                        if has_owner != Some(true) {
                            self.give_up_positions();
                        }
                        return Ok(Round::Refused);
                    }
                    round => return Ok(round),
                }
            }
        }
    }

    fn enter(&self, index: usize, alternative: Alternative) -> LocalBoxFuture<'a, (usize, Waiter, bool)> {
        let AcquireCall { acquirer, ctx, .. } = self.first;
        let request = AcquireRequest {
            may_wait: self.may_wait(),
            deadline: self.deadline.get().filter(|_| self.may_wait()),
            alternative: Some(alternative),
            ..self.call_on(index).build_request()
        };
        let key = &self.keys[index];
        let is_cancelled = self.is_cancelled.clone();
        Box::pin(async move {
            let mut waiter = Waiter::enter(&acquirer.waiters, key, request, ctx, NO_CONNECTION)
                .reporting_unread_refusal(is_cancelled);
            let is_answered = waiter.run_until_idle(ctx).await;
            (index, waiter, is_answered)
        })
    }

    async fn conclude_grant(&self, index: usize, waiter: Waiter, others: Alternatives<'a>) -> Result<Round, LockError> {
        let others = RefCell::new(others);
        let leave_others = || others.borrow_mut().clear();
        let mut conclusion = pin!(self.conclude(index, waiter, &leave_others));
        tokio::select! {
            biased;
            round = &mut conclusion => return round,
            () = self.node().clock.sleep_ms(LEAVE_DELAY_MS, None) => leave_others(),
        }
        conclusion.await
    }

    /// Acts on the answer of one queue. A new grant is undone unless it is returned.
    async fn conclude(&self, index: usize, mut waiter: Waiter, leave_others: &dyn Fn()) -> Result<Round, LockError> {
        let call = self.call_on(index);
        let AcquireCall { acquirer, ctx, key, args, arrived_at } = call;
        let clock = &acquirer.node.clock;
        let lease = InitialLease::new(waiter.lease_ms(), args.binding, arrived_at);
        let wait = WaitContext { ctx, requester: self.requester, lease: Some(&lease), stop_waiting: None };
        let answer = match waiter.wait_for_answer(&wait).await? {
            None | Some(AcquireResult::NotGranted) => return Ok(Round::Refused),
            Some(AcquireResult::LookAgain) => return Ok(Round::Outdated),
            Some(AcquireResult::NotSent(why) | AcquireResult::Unavailable(why)) => {
                return Ok(Round::Interrupted(LockError::unavailable(why, CommandOutcome::NotGranted)));
            }
            Some(answer @ AcquireResult::Granted { .. }) => answer,
            Some(refusal) => {
                self.cancel_reason.set(refusal.cancel_reason());
                return call.record_and_reply(&lease, refusal, clock.now()).map(|_| Round::Refused);
            }
        };
        if let AcquireResult::Granted { grant, is_new: true, .. } = &answer {
            waiter.set_undelivered_grant(Some(grant));
            let since = clock.now();
            match self.holds_other_key(index, leave_others).await {
                Ok(false) => {}
                Ok(true) => return Ok(Round::Outdated),
                Err(error) => return to_interruption(error),
            }
            if !acquirer.grants.restore_lease_since(since, (key, grant), lease.lease_ms, &ctx.service_link).await {
                return Ok(Round::Outdated);
            }
            leave_others();
            if self.is_cancelled.get() || !self.requester.is_connected() {
                return Ok(Round::Refused);
            }
            waiter.set_undelivered_grant(None);
        }
        Ok(Round::Granted(Box::new(Choice { index, lease, answer, limits: CallLimits::default() })))
    }

    /// Whether the owner holds a key besides that at `index`. The call's own surplus grants do not count, once they are undone.
    async fn holds_other_key(&self, index: usize, leave_others: &dyn Fn()) -> Result<bool, StoreError> {
        let AcquireCall { acquirer, ctx, args, .. } = self.first;
        let clock = &acquirer.node.clock;
        let patience_end = clock.now().plus_ms(UNDO_WAIT_MS);
        let owner = Principal::Owner(args.owner.clone());
        let may_be_undone = |(index, _): &(usize, Fence)| {
            acquirer.wait_queues.read_queue(&self.keys[*index], |queue| queue.may_have_abandoned_hold(&owner))
                == Some(true)
        };
        let mut lasting = Vec::new();
        loop {
            let holds = own_holds(&self.read_states(&ctx.service_link, Some(index)).await?);
            if holds.is_empty() {
                return Ok(false);
            }
            if holds.iter().any(|hold| lasting.contains(hold)) || clock.now() >= patience_end {
                return Ok(true);
            }
            leave_others();
            lasting = holds.into_iter().filter(|hold| !may_be_undone(hold)).collect();
            clock.sleep_ms(UNDO_POLL_INTERVAL_MS, None).await;
        }
    }

    /// Leaves the owner no position and no promotion for its next call.
    fn give_up_positions(&self) {
        let AcquireCall { acquirer, ctx, args, .. } = self.first;
        for key in self.keys {
            acquirer.queue_driver.apply_event(key, Event::GiveUpPosition(args.owner.clone()), &ctx.service_link);
            acquirer.waiters.promotions.end(key, args.owner.as_bytes());
        }
    }

    /// Fails unless nil is the right reply: some key was held by another owner, and nothing else has kept the call from a lock.
    fn explain_refusal(&self) -> Result<(), LockError> {
        let AcquireCall { acquirer, args: &AcquireArgs { wait_ms, .. }, .. } = self.first;
        if wait_ms > 0 && acquirer.wait_queues.is_closing() {
            return Err(LockError::ShuttingDown);
        }
        let now = acquirer.node.clock.now();
        let may_wait_for = |key: &LockKey| acquirer.confirmation.ensure_may_grant(key, true).is_ok();
        if self.first.has_ended_early(now) && self.keys.iter().any(may_wait_for) {
            return Ok(());
        }
        self.keys.iter().try_for_each(|key| acquirer.confirmation.ensure_may_grant(key, false))?;
        (0..self.keys.len())
            .map(|index| self.call_on(index).ensure_not_frozen(now))
            .reduce(Result::or)
            .unwrap_or(Ok(()))
    }

    fn may_wait(&self) -> bool {
        self.deadline.get().is_some_and(|deadline| self.node().clock.now() < deadline)
            && !self.first.acquirer.wait_queues.is_closing()
    }

    fn call_on(&self, index: usize) -> AcquireCall<'a> {
        AcquireCall { key: &self.keys[index], ..self.first }
    }

    fn node(&self) -> &'a Node {
        &self.first.acquirer.node
    }
}

/// The index and the fence of each key that the owner holds.
fn own_holds(states: &[KeyState]) -> Vec<(usize, Fence)> {
    let to_hold = |(index, state): (usize, &KeyState)| {
        if let KeyState::Own(fence) = state { Some((index, *fence)) } else { None }
    };
    states.iter().enumerate().filter_map(to_hold).collect()
}

fn to_interruption(error: StoreError) -> Result<Round, LockError> {
    let is_transient = matches!(error, StoreError::Call(_)) || error.is_transient();
    let error = LockError::from_store(error, CommandOutcome::NotGranted);
    if is_transient { Ok(Round::Interrupted(error)) } else { Err(error) }
}
