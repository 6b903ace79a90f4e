//! A call enters its wait queue, sends an attempt, waits for a notification and is answered exactly once. Dropping the call
//! leaves the queue, and a grant in flight passes to the next waiter.

use std::borrow::Cow;
use std::cell::Cell;
use std::future::{poll_fn, ready};
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use futures_util::future::{LocalBoxFuture, OptionFuture};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::locks::{Grant, RankInput, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::settings::UserLimitGuard;
use lockgate_node::tasks::DetachOnDrop;
use lockgate_resp::commands::lock_args::AcquireArgs;
use lockgate_store::{AcquireAttempt, AcquireScriptReply, ScriptReply, StoreError};

use super::attempt::{Attempt, AttemptRefusal, AttemptResult};
use super::disclosure::disclose;
use super::grants::{GrantRecorder, ObservedGrant};
use super::ids::CallIdGenerator;
use super::requester::Requester;
use super::running::RunningCall;
use super::stage::FirstAttempt;
use super::stop_waiting::StopWaiting;
use super::unreported::GrantOrigin;
use super::wait_state::{CallLimits, SuspendedWaiter, WaitState};
use crate::confirmation::{LeaseConfirmation, UNCONFIRMED_RETRY_INTERVAL_MS};
use crate::context::RequestContext;
use crate::deadlock::DeadlockDetector;
use crate::events::{self, EventStream, WaitingClient};
use crate::holds::{Holds, KeepaliveRegistry, LeaseOutcome};
use crate::logic::queue::{AcquireRequest, AcquireResult, Event, GrantInput, Principal};
use crate::promotions::Promotions;
use crate::queue_driver::{QueueDriver, QueuePanicGuard};
use crate::renewal::{InitialLease, Renewals};
use crate::versions::Versions;
use crate::wait_queues::WaitQueues;
use crate::wait_queues::entry::{CallNotification, NextAction, QueueEffects};
use lockgate_upstream::call::caller::LinkCaller;

/// Takes acquire calls through their wait queues.
pub struct Waiters {
    pub node: Arc<Node>,
    pub call_ids: Arc<CallIdGenerator>,
    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
    pub promotions: Arc<Promotions>,
    pub versions: Arc<Versions>,
    pub deadlocks: Arc<DeadlockDetector>,
    pub holds: Arc<Holds>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub renewals: Arc<Renewals>,
    pub confirmation: Arc<LeaseConfirmation>,
    pub grants: Arc<GrantRecorder>,
    pub stream: EventStream,
}

impl Waiters {
    /// Passes the reply to `attempt` to its queue.
    #[inline(always)]
    fn finish_attempt(
        &self,
        attempt: &Attempt,
        reply: Result<AcquireScriptReply, StoreError>,
        service: &LinkCaller,
    ) -> AttemptResult {
        attempt.finish(&self.node.store, &self.wait_queues, &self.queue_driver, &self.node.clock, reply, service)
    }
}

/// The answer to a call. `None` if it was granted after its client disconnected.
pub type WaitResult = Result<Option<AcquireResult>, LockError>;

/// What a call needs from its command and its session while it is in the queue.
pub struct WaitContext<'a> {
    pub ctx: &'a RequestContext,
    pub requester: &'a dyn Requester,
    /// The lease of a `LOCK.ACQUIRE`, which may need a renewal before the grant is reported.
    pub lease: Option<&'a InitialLease>,
    pub stop_waiting: Option<&'a StopWaiting>,
}

/// Adds a lock call to the wait queue of `key`, and runs it until it is answered.
pub fn wait_in_queue<'a>(
    waiters: &'a Arc<Waiters>,
    key: &'a LockKey,
    request: AcquireRequest,
    wait: &'a WaitContext<'a>,
) -> LocalBoxFuture<'a, WaitResult> {
    Box::pin(
        async move { Waiter::enter(waiters, key, request, wait.ctx, wait.ctx.session_id).wait_for_answer(wait).await },
    )
}

/// Passes the `reply` to a call's first attempt to its queue. Returns the answer if the client can have it at once, and otherwise what the
/// call must do next in [`continue_in_queue`].
#[inline(always)]
pub fn finish_first_attempt(
    waiters: &Waiters,
    attempt: &Attempt,
    reply: Result<ScriptReply, StoreError>,
    lease: Option<&InitialLease>,
    service: &LinkCaller,
) -> ControlFlow<AcquireResult, AttemptResult> {
    let _panic_guard = QueuePanicGuard::new(&waiters.wait_queues, &attempt.key, attempt.grant_input.queue_id);
    let reply = attempt.parse_reply(&waiters.node.store, &waiters.node.clock, reply);
    let result = waiters.finish_attempt(attempt, reply, service);
    // A queue tracks its grant to a call that may wait, until the call's `Waiter` is dropped.
    if result.has_queue && attempt.deadline.is_some() {
        return ControlFlow::Continue(result);
    }
    match result.next_action {
        Some(NextAction::Answer(AcquireResult::NotGranted)) => ControlFlow::Break(AcquireResult::NotGranted),
        Some(NextAction::Answer(answer @ AcquireResult::Granted { is_new: true, .. }))
            if !waiters.grants.needs_confirmation(&attempt.key, &attempt.args.value_spec)
                && !lease.is_some_and(|lease| lease.needs_renewal(waiters.node.clock.now())) =>
        {
            ControlFlow::Break(answer)
        }
        next_action => ControlFlow::Continue(AttemptResult { next_action, ..result }),
    }
}

/// Like [`finish_first_attempt`], for a client that has disconnected.
pub fn abandon_first_attempt(
    waiters: &Arc<Waiters>,
    attempt: &Attempt,
    reply: Result<ScriptReply, StoreError>,
    service: &LinkCaller,
) {
    let _panic_guard = QueuePanicGuard::new(&waiters.wait_queues, &attempt.key, attempt.grant_input.queue_id);
    // The call leaves its queue before the reply gets there, so that the queue undoes any grant.
    drop(Waiter::after_attempt(waiters, attempt, service));
    waiters.finish_attempt(attempt, attempt.parse_reply(&waiters.node.store, &waiters.node.clock, reply), service);
}

/// Runs a call that its first attempt did not finish, until it is answered.
pub fn continue_in_queue<'a>(
    waiters: &'a Arc<Waiters>,
    first: Box<FirstAttempt>,
    wait: &'a WaitContext<'a>,
) -> LocalBoxFuture<'a, WaitResult> {
    Box::pin(async move {
        Waiter::after_first_attempt(waiters, *first, wait.ctx, wait.ctx.session_id).wait_for_answer(wait).await
    })
}

/// A call's membership in a wait queue. Dropping the guard removes the call, so a disconnected client blocks no other waiter.
pub struct Waiter {
    waiters: Arc<Waiters>,
    key: LockKey,
    request: AcquireRequest,
    service_caller: LinkCaller,
    /// What the queue has told the call to do.
    next_action: Option<NextAction>,
    /// `false` while the call is on the fast path.
    has_queue: bool,
    is_suspended: bool,
    is_answered: bool,
    /// The lock value of a new grant that must be undone if the call is dropped before it reports it.
    undelivered_grant: Option<Arc<[u8]>>,
    has_unread_refusal: Option<Rc<Cell<bool>>>,
    /// A held retry ends by itself within moments, so it is part of no deadlock, and each of them is not a new wait.
    is_delayed_retry: bool,
    state: WaitState,
}

/// How the confirmation of a grant ended.
enum GrantConfirmation {
    Confirmed,
    /// `LOCK.CANCEL` ended the wait, and the grant was undone.
    Cancelled,
    /// The grant was undone, and the call is back in its queue. It fails with this error if its wait ends there.
    Requeued(LockError),
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.is_suspended {
            return;
        }
        // The order matters: the queue must see the undo before `end_grant_delivery` passes it a held-back reacquisition reply.
        if !self.is_answered {
            if let Some(NextAction::Answer(AcquireResult::Granted { grant, is_new: true, .. })) =
                self.next_action.take()
                && grant.fence.0 > 0
            {
                self.undelivered_grant = Some(grant.value);
            }
            let waiters = &self.waiters;
            let lease_ms = lease_ms_or_zero(&self.request.value_spec);
            self.apply_effects(waiters.wait_queues.remove_call(
                &self.key,
                self.request.call,
                lease_ms,
                self.has_unread_refusal.as_deref(),
                waiters.node.clock.now(),
            ));
        }
        if let Some(value) = self.undelivered_grant.take() {
            self.undo_grant(value);
        }
        if self.request.may_wait {
            let waiters = &self.waiters;
            self.apply_effects(waiters.wait_queues.end_grant_delivery(
                &self.key,
                self.request.call,
                waiters.node.clock.now(),
            ));
        }
    }
}

impl Waiter {
    /// Creates the guard for a call that has already been added to its wait queue or the fast waiters.
    fn new(waiters: &Arc<Waiters>, key: &LockKey, request: AcquireRequest, service: &LinkCaller) -> Self {
        Waiter {
            waiters: waiters.clone(),
            key: key.clone(),
            state: WaitState::new(request.call, request.deadline),
            request,
            service_caller: service.clone(),
            next_action: None,
            has_queue: false,
            is_suspended: false,
            is_answered: false,
            undelivered_grant: None,
            has_unread_refusal: None,
            is_delayed_retry: false,
        }
    }

    /// Adds a call to the wait queue of `key`. While it waits, it blocks `connection`.
    pub fn enter(
        waiters: &Arc<Waiters>,
        key: &LockKey,
        mut request: AcquireRequest,
        ctx: &RequestContext,
        connection: u64,
    ) -> Self {
        // If the user has reached `max_waiting`, the call makes one attempt and does not wait. Alternatives share their call's slot.
        let needs_slot = request.may_wait && request.alternative.is_none();
        let reserved =
            if needs_slot { waiters.node.settings.user_limits.reserve_waiter_slot(&ctx.user) } else { Ok(None) };
        let mut limits = reserved.map_or_else(
            |error| Some(CallLimits { error: Some(error), ..CallLimits::default() }),
            |slot| slot.is_some().then(|| CallLimits { _waiter_slot: slot, ..CallLimits::default() }),
        );
        request.may_wait &= limits.as_ref().is_none_or(|limits| limits.error.is_none());
        if request.may_wait || request.ticket_ms > 0 {
            request.client = Some(ctx.client.label.clone());
        }
        let entered = waiters.wait_queues.add_call(key, request.clone(), waiters.node.clock.now());
        if entered.is_over_memory_limit && request.may_wait {
            limits.get_or_insert_default().error = Some(LockError::WaiterMemoryFull);
        }
        let mut waiter = Waiter::new(waiters, key, request, &ctx.service_link);
        waiter.has_queue = entered.has_queue;
        waiter.state.connection = connection;
        waiter.state.limits = limits.map(Box::new);
        waiter.apply_effects(Some(entered.effects));
        waiter
    }

    /// Takes over a call that its first attempt did not finish.
    pub fn after_first_attempt(
        waiters: &Arc<Waiters>,
        first: FirstAttempt,
        ctx: &RequestContext,
        connection: u64,
    ) -> Self {
        let mut waiter = Waiter::after_attempt(waiters, &first.attempt, &ctx.service_link);
        waiter.request.client = waiter.request.may_wait.then(|| ctx.client.label.clone());
        waiter.state.connection = connection;
        waiter.on_attempt_result(first.result);
        waiter
    }

    /// Keeps the call's share of `max_locks` reserved for as long as its other limits.
    pub fn with_quota(mut self, quota: Option<UserLimitGuard>) -> Self {
        if quota.is_some() {
            self.state.limits.get_or_insert_default()._lock_quota = quota;
        }
        self
    }

    /// Makes the call set `flag` if it is dropped after its queue has answered it with nil, and before it has read that answer.
    pub fn reporting_unread_refusal(mut self, flag: Rc<Cell<bool>>) -> Self {
        self.has_unread_refusal = Some(flag);
        self
    }

    pub fn deadline(&self) -> Option<MonotonicTime> {
        self.request.deadline
    }

    pub fn lease_ms(&self) -> u64 {
        lease_ms_or_zero(&self.request.value_spec)
    }

    /// Leaves the queue. Keep the result until a grant is recorded.
    pub fn leave(mut self) -> Option<Box<CallLimits>> {
        self.state.limits.take()
    }

    /// Runs the call for as long as it has something to do. Returns whether its queue has answered it. If not, the queue's next
    /// notification wakes the task that has polled this future last.
    pub async fn run_until_idle(&mut self, ctx: &RequestContext) -> bool {
        self.next_action = self.run_attempts(ctx, None, true).await.map(NextAction::Answer);
        self.next_action.is_some()
    }

    /// Runs the call until its queue has answered it. [`Self::wait_for_answer`] goes on from there.
    pub async fn run_until_answered(&mut self, ctx: &RequestContext) {
        self.next_action = self.run_attempts(ctx, None, false).await.map(NextAction::Answer);
    }

    /// Whether the queue's answer, which the call has yet to act on, is a grant.
    pub fn has_grant(&self) -> bool {
        matches!(self.next_action, Some(NextAction::Answer(AcquireResult::Granted { .. })))
    }

    /// Sets the new grant that is undone if the call is dropped.
    pub fn set_undelivered_grant(&mut self, grant: Option<&Grant>) {
        self.undelivered_grant = grant.map(|grant| grant.value.clone());
    }

    /// Suspends a `LOCK.ACQUIRE` that is idle.
    pub fn suspend(mut self) -> SuspendedWaiter {
        self.is_suspended = true;
        let AcquireRequest { call, priority, may_wait, deadline, .. } = self.request;
        let state = std::mem::replace(&mut self.state, WaitState::new(call, None));
        SuspendedWaiter { call, priority, may_wait, lease_ms: self.lease_ms(), deadline, state }
    }

    pub fn resume(
        waiters: &Arc<Waiters>,
        suspended: SuspendedWaiter,
        key: &LockKey,
        args: &AcquireArgs,
        ctx: &RequestContext,
    ) -> Self {
        let SuspendedWaiter { call, priority, may_wait, lease_ms, deadline, state } = suspended;
        let request = AcquireRequest {
            call,
            caller: Principal::Owner(args.owner.clone()),
            value_spec: ValueSpec::Lock {
                owner: args.owner.clone(),
                lease_ms,
                meta: args.meta.clone(),
                mode: args.mode,
            },
            priority,
            may_wait,
            ticket_ms: 0,
            // Only a new call is held to a limit, or inherits a position.
            max_waiters_override: None,
            inherited_position: None,
            is_standby: args.is_standby,
            version: args.version,
            alternative: None,
            deadline,
            client: Some(ctx.client.label.clone()),
        };
        let mut waiter = Waiter::new(waiters, key, request, &ctx.service_link);
        waiter.state = state;
        waiter
    }

    /// Creates the guard for a call that began on the fast path.
    fn after_attempt(waiters: &Arc<Waiters>, attempt: &Attempt, service: &LinkCaller) -> Self {
        let caller = match &attempt.args.value_spec {
            ValueSpec::Lock { owner, .. } => Principal::Owner(owner.clone()),
            ValueSpec::SetNx { .. } => Principal::Call(attempt.args.call),
        };
        let request = AcquireRequest {
            call: attempt.args.call,
            caller,
            value_spec: attempt.args.value_spec.clone(),
            priority: attempt.args.priority,
            may_wait: attempt.deadline.is_some(),
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            is_standby: false,
            version: None,
            alternative: None,
            deadline: attempt.deadline,
            client: None,
        };
        Waiter::new(waiters, &attempt.key, request, service)
    }

    fn undo_grant(&self, value: Arc<[u8]>) {
        self.waiters.queue_driver.undo_grant(
            &self.key,
            value,
            lease_ms_or_zero(&self.request.value_spec),
            &self.service_caller,
        );
    }

    fn dispatch_event(&mut self, event: Event) {
        let waiters = &self.waiters;
        self.apply_effects(waiters.wait_queues.dispatch_event(
            &self.key,
            event,
            Some(self.request.call),
            waiters.node.clock.now(),
        ));
    }

    fn apply_effects(&mut self, effects: Option<QueueEffects>) {
        if let Some(mut effects) = effects {
            self.next_action = effects.next_call_action.take();
            self.waiters.queue_driver.execute_effects(effects, &self.key, &self.service_caller);
        }
    }

    fn on_attempt_result(&mut self, AttemptResult { next_action, refusal, .. }: AttemptResult) {
        self.next_action = next_action;
        if let Some(refusal) = refusal.filter(|_| !matches!(self.next_action, Some(NextAction::Answer(_)))) {
            self.on_attempt_refused(refusal);
        }
    }

    /// Handles a refused acquire attempt of a waiting call: reports the wait and the lock's holder to deadlock detection.
    fn on_attempt_refused(&mut self, AttemptRefusal { holder_value, arrival_us }: AttemptRefusal) {
        if self.state.position.arrival_us == 0 {
            self.state.position.arrival_us = arrival_us;
        }
        let Waiters { node, deadlocks, stream, promotions, versions, .. } = &*self.waiters;
        let Node { clock, .. } = &**node;
        let Waiter { request, key, .. } = &*self;
        if self.state.wait_graph_entry.is_some() {
            deadlocks.on_holder_observed(key, holder_value.as_deref());
        } else if request.may_wait && !self.is_delayed_retry {
            if !request.is_standby {
                stream.emit(
                    events::Event::CallQueued { key, owner: &self.shown_owner(), priority: request.priority },
                    clock.now(),
                );
            }
            if let Principal::Owner(owner) = &request.caller {
                promotions.on_call_queued(key, owner.as_bytes(), &self.service_caller);
            }
            if request.version.is_some() {
                versions.on_call_queued(key);
            }
            self.state.wait_graph_entry =
                deadlocks.register_wait(request, key, self.state.connection, holder_value.as_deref(), arrival_us);
        }
    }

    fn shown_owner(&self) -> Cow<'_, [u8]> {
        match &self.request.value_spec {
            ValueSpec::Lock { owner, .. } => owner.as_bytes().into(),
            ValueSpec::SetNx { value, .. } => self.waiters.holds.shown_owner(&self.key, value, None),
        }
    }

    async fn next_notification(&self) -> CallNotification {
        let poll = |waker: &Waker| self.waiters.wait_queues.poll_notification(&self.key, self.request.call, waker);
        poll_fn(|cx| poll(cx.waker()).map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Runs the call until it is answered. For a grant, also renews the lease and waits for its confirmation if necessary.
    pub async fn wait_for_answer(&mut self, wait: &WaitContext<'_>) -> WaitResult {
        self.is_delayed_retry = wait.requester.is_delayed_retry();
        let mut unconfirmed: Option<Box<LockError>> = None;
        let first_call = self.request.call;
        loop {
            // Another key may be free before this one is granted again.
            if self.request.call != first_call && self.request.alternative.is_some() {
                return Ok(Some(AcquireResult::LookAgain));
            }
            let Some(answer) = self.run_attempts(wait.ctx, wait.stop_waiting, false).await else { continue };
            self.is_answered = true;
            self.state.wait_graph_entry = None;
            let AcquireResult::Granted { grant, is_new, is_observed, replaced_value, .. } = &answer else {
                return self.conclude_refusal(wait.ctx, answer, unconfirmed).await;
            };
            let waiters = &self.waiters;
            let key = &self.key;
            let service = &self.service_caller;
            let version = self.request.version.filter(|_| *is_new);
            if *is_observed || version.is_some() {
                self.undelivered_grant = is_new.then(|| grant.value.clone());
                let observed = Box::pin(self.verify_grant(grant, *is_observed, version)).await?;
                if observed != ObservedGrant::Protected {
                    match self.drop_observed_grant(wait, observed) {
                        Some(answer) => return Ok(Some(answer)),
                        None => continue,
                    }
                }
                self.undelivered_grant = None;
            }
            if let Some(lease) = wait.lease.filter(|lease| lease.needs_renewal(waiters.node.clock.now())) {
                self.undelivered_grant = is_new.then(|| grant.value.clone());
                let renewal = lease.renew(
                    &waiters.renewals,
                    (service, &wait.ctx.user),
                    (key, &grant.value),
                    self.request.deadline,
                );
                if !Box::pin(renewal).await {
                    return Ok(Some(AcquireResult::Unavailable(
                        "the upstream did not confirm the lease in time".into(),
                    )));
                }
                self.undelivered_grant = None;
            }
            // No client hears of a provisional hold. The grant that replaces it is confirmed.
            let spec = &self.request.value_spec;
            if !spec.is_provisional() && self.waiters.grants.needs_confirmation(&self.key, spec) {
                let origin = if *is_new { GrantOrigin::New } else { GrantOrigin::Repeat(replaced_value.as_deref()) };
                match Box::pin(self.confirm_grant(wait, grant, origin)).await? {
                    GrantConfirmation::Confirmed => {}
                    GrantConfirmation::Cancelled => return Ok(Some(AcquireResult::NotGranted)),
                    GrantConfirmation::Requeued(error) => {
                        unconfirmed = Some(Box::new(error));
                        continue;
                    }
                }
            }
            if !wait.requester.is_connected() {
                if *is_new && grant.fence.0 > 0 {
                    self.undo_grant(grant.value.clone());
                }
                return Ok(None);
            }
            self.on_granted(wait.ctx, *is_new);
            return Ok(Some(answer));
        }
    }

    /// Protects a grant that was read from its key, and fails if a version above `version` has asked for the lock.
    async fn verify_grant(
        &self,
        grant: &Grant,
        is_observed: bool,
        version: Option<u64>,
    ) -> Result<ObservedGrant, LockError> {
        let Waiter { waiters, key, request, service_caller: service, .. } = self;
        let Waiters { node, grants, versions, .. } = &**waiters;
        let observed = match is_observed {
            true => grants.protect_observed_grant(key, grant, &request.value_spec, service).await,
            false => ObservedGrant::Protected,
        };
        let Some(version) = version.filter(|_| observed == ObservedGrant::Protected) else { return Ok(observed) };
        let since = node.clock.now();
        versions.verify_grant(service, key, version, grant.fence, request.deadline).await?;
        let is_held = grants.restore_lease_since(since, (key, grant), self.lease_ms(), service).await;
        Ok(if is_held { ObservedGrant::Protected } else { ObservedGrant::Gone })
    }

    /// `unconfirmed` is the error of an earlier grant that was undone.
    async fn conclude_refusal(
        &mut self,
        ctx: &RequestContext,
        answer: AcquireResult,
        unconfirmed: Option<Box<LockError>>,
    ) -> WaitResult {
        if let AcquireResult::Deadlock(cycle) = answer {
            return Ok(Some(AcquireResult::Deadlock(Box::pin(disclose(&self.waiters.node.store, ctx, cycle)).await)));
        }
        if matches!(answer, AcquireResult::Superseded { .. }) {
            self.end_promotion();
        }
        let error = unconfirmed.filter(|_| self.is_overdue()).map(|error| *error);
        match error.or_else(|| self.state.limits.as_mut()?.error.take()) {
            Some(error) if answer == AcquireResult::NotGranted => Err(error),
            _ => Ok(Some(answer)),
        }
    }

    fn on_granted(&self, ctx: &RequestContext, is_new: bool) {
        if is_new && self.state.position.arrival_us != 0 && !self.is_delayed_retry && !self.request.is_standby {
            let is_library = matches!(self.request.value_spec, ValueSpec::SetNx { .. });
            let client = WaitingClient { owner: &self.shown_owner(), is_library, client: &ctx.client };
            self.waiters.stream.record_queued(&self.key, client, self.waiters.node.clock.now());
        }
        self.end_promotion();
    }

    fn end_promotion(&self) {
        if let Principal::Owner(owner) = &self.request.caller {
            self.waiters.promotions.end(&self.key, owner.as_bytes());
        }
    }

    /// Handles an observed grant that the upstream has not confirmed. Returns the answer, unless the call waits again.
    fn drop_observed_grant(&mut self, wait: &WaitContext<'_>, observed: ObservedGrant) -> Option<AcquireResult> {
        let unavailable = || AcquireResult::Unavailable("the upstream did not confirm the grant".into());
        if observed == ObservedGrant::Unconfirmed || !self.request.may_wait {
            return Some(unavailable());
        }
        if self.is_overdue() || wait.stop_waiting.is_some_and(StopWaiting::is_triggered) {
            return Some(AcquireResult::NotGranted);
        }
        if self.state.position.arrival_us == 0 {
            self.state.position.arrival_us = self.waiters.node.store.fences().upstream_now_us();
        }
        // The next grant of a `SET NX` has the same value, so its undo could delete that.
        let undo = self.undelivered_grant.clone().filter(|_| matches!(self.request.value_spec, ValueSpec::Lock { .. }));
        if !self.requeue(undo) {
            return Some(unavailable());
        }
        self.undelivered_grant = None;
        None
    }

    fn is_overdue(&self) -> bool {
        self.request.deadline.is_none_or(|deadline| deadline <= self.waiters.node.clock.now())
    }

    /// Waits until `grant` may be reported. A waiter whose grant is not confirmed returns to its position in the queue.
    async fn confirm_grant(
        &mut self,
        wait: &WaitContext<'_>,
        grant: &Grant,
        origin: GrantOrigin<'_>,
    ) -> Result<GrantConfirmation, LockError> {
        let waiters = self.waiters.clone();
        let key = self.key.clone();
        let request = self.request.clone();
        let started_at = waiters.node.clock.now();
        let upstream_time_us = waiters.node.store.fences().upstream_now_us();
        let pending =
            waiters.grants.begin_confirmation(&key, (grant, origin), &request.value_spec, &wait.ctx.service_link);
        let is_slow = waiters.confirmation.is_needed_for_grant(&key, &request.value_spec);
        let cancellable = (request.may_wait && origin == GrantOrigin::New && is_slow).then(|| {
            waiters.queue_driver.unconfirmed_waiters.register(&key, request.call, request.value_spec.display_owner())
        });
        let failure = match pending.confirm().await {
            Ok(()) => pending.restore_lease(request.may_wait).await.err(),
            Err(why) => Some(why),
        };
        let may_retry = request.may_wait && failure.as_ref().is_some_and(|why| pending.is_worth_retrying(why));
        if may_retry {
            // A confirmation can fail at once, and so can the next.
            waiters.node.clock.sleep_until(started_at.plus_ms(UNCONFIRMED_RETRY_INTERVAL_MS)).await;
        }
        if cancellable.is_some_and(|waiter| !waiter.unregister()) {
            return Ok(GrantConfirmation::Cancelled);
        }
        let Some(why) = failure else {
            pending.commit();
            return Ok(GrantConfirmation::Confirmed);
        };
        let error = pending.to_error(why.clone());
        if !may_retry || self.is_overdue() || wait.stop_waiting.is_some_and(StopWaiting::is_triggered) {
            return Err(error);
        }
        if self.state.position.arrival_us == 0 {
            self.state.position.arrival_us = upstream_time_us;
        }
        // The value has the priority that `LOCK.PROMOTE` may have given the call.
        let promoted = LockValue::parse(&grant.value).filter(|_| grant.fence.0 > 0).map(|fields| fields.priority);
        self.request.priority = promoted.unwrap_or(request.priority);
        match pending.undo_and_requeue(&why, |value| self.requeue(value)) {
            true => Ok(GrantConfirmation::Requeued(error)),
            false => Err(error),
        }
    }

    /// Puts the call back into its queue, which then undoes the grant with `value`. Returns `false` if the queue does not take it.
    fn requeue(&mut self, value: Option<Arc<[u8]>>) -> bool {
        let waiters = self.waiters.clone();

        // Scripts in flight may still name the old call ID.
        let request = AcquireRequest { call: waiters.call_ids.next(), ..self.request.clone() };
        let Some(effects) = waiters.wait_queues.requeue_call(
            &self.key,
            request.clone(),
            self.state.position,
            value,
            waiters.node.clock.now(),
        ) else {
            return false;
        };
        if request.version.is_some() {
            waiters.versions.on_call_queued(&self.key);
        }
        let granted_call = std::mem::replace(&mut self.request, request).call;
        self.has_queue = true;
        self.state.retry_at = None;
        self.state.timeout_at = self.request.deadline;
        self.is_answered = false;
        self.apply_effects(waiters.wait_queues.end_grant_delivery(&self.key, granted_call, waiters.node.clock.now()));
        self.apply_effects(Some(effects));
        if !self.is_delayed_retry {
            self.state.wait_graph_entry = waiters.deadlocks.register_wait(
                &self.request,
                &self.key,
                self.state.connection,
                None,
                self.state.position.arrival_us,
            );
        }
        true
    }

    /// Sends attempts, and waits if allowed, until the call is answered. With `stops_when_idle`, returns `None` instead of waiting without
    /// an attempt in flight.
    async fn run_attempts(
        &mut self,
        ctx: &RequestContext,
        mut stop_waiting: Option<&StopWaiting>,
        stops_when_idle: bool,
    ) -> Option<AcquireResult> {
        let mut attempt: Option<DetachOnDrop<AttemptResult>> = None;
        let running = RunningCall::default();
        let call = self.request.call;
        loop {
            match self.next_action.take() {
                Some(NextAction::Answer(answer)) => return Some(answer),
                Some(NextAction::Attempt(rank_input, step)) => {
                    if let Some(arrival_us) = rank_input.arrival_us {
                        self.state.position = QueuePosition { arrival_us, first_call_id: rank_input.first_call_id };
                    }
                    // The `wait` of a rule is no deadline of the client's, and a library expects no error from its `SET NX`.
                    let is_native = matches!(self.request.value_spec, ValueSpec::Lock { .. });
                    let deadline =
                        self.request.deadline.filter(|_| is_native).map(|at| self.waiters.node.clock.to_instant(at));
                    attempt = Some(self.send_attempt(ctx, running.bind(&ctx.client_link, deadline), rank_input, step));
                }
                Some(NextAction::RetryAfterMs(after_ms)) => {
                    self.state.retry_at = Some(self.waiters.node.clock.now().plus_ms(after_ms))
                }
                None => {}
            }
            // A call that started without a queue is in one if its attempt did not finish it.
            self.has_queue |= attempt.is_none();
            let wake_at = self.state.wake_at();
            let stop_signal = stop_waiting.filter(|_| self.has_queue);
            let is_idle = stops_when_idle && attempt.is_none();
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(attempt.as_mut()) => {
                    attempt = None;
                    self.on_attempt_result(result);
                }
                notification = self.next_notification(), if self.has_queue => match notification {
                    CallNotification::Answer(answer) => return Some(answer),
                    CallNotification::Proceed => self.dispatch_event(Event::Retry(call)),
                },
                Some(()) = OptionFuture::from(stop_signal.map(StopWaiting::triggered)) => {
                    stop_waiting = None;
                    self.time_out();
                }
                () = ready(()), if is_idle => {
                    wake_at.filter(|at| *at <= self.waiters.node.clock.now())?;
                    self.on_timer();
                }
                () = self.waiters.node.clock.sleep_until(wake_at.unwrap_or_default()), if wake_at.is_some() => self.on_timer(),
            }
        }
    }

    fn on_timer(&mut self) {
        if self.state.retry_at == self.state.wake_at() {
            self.state.retry_at = None;
            self.dispatch_event(Event::Retry(self.request.call));
        } else {
            self.time_out();
        }
    }

    fn time_out(&mut self) {
        self.state.timeout_at = None;
        self.dispatch_event(Event::Timeout(self.request.call));
    }

    /// Sends an attempt as a batch of one, and reports its outcome to the call's queue.
    fn send_attempt(
        &self,
        ctx: &RequestContext,
        caller: LinkCaller,
        rank_input: RankInput,
        grant_input: GrantInput,
    ) -> DetachOnDrop<AttemptResult> {
        let AcquireRequest { call, ref value_spec, priority, .. } = self.request;
        let attempt = Attempt {
            key: self.key.clone(),
            is_rule_key: self.waiters.node.settings.is_rule_key(&self.key),
            args: AcquireAttempt {
                call,
                value_spec: value_spec.clone(),
                priority,
                rank_input,
                may_repeat: self.request.alternative.is_none(),
            },
            grant_input,
            deadline: None,
            needs_previous_grant: false,
        };
        let waiters = self.waiters.clone();

        let service = ctx.service_link.clone();
        DetachOnDrop::new(&self.waiters.node.tasks, async move {
            let Waiters { node, wait_queues, holds, keepalives, .. } = &*waiters;
            let Node { clock, store, .. } = &**node;
            let _panic_guard = QueuePanicGuard::new(wait_queues, &attempt.key, attempt.grant_input.queue_id);
            // If the owner already holds the lock, the script replaces the lease, so automatic renewal must be told.
            let extension = match &attempt.args.value_spec {
                ValueSpec::Lock { owner, lease_ms, .. } => {
                    Some(keepalives.begin_extension(&attempt.key, owner.as_bytes(), *lease_ms, || clock.now()))
                }
                ValueSpec::SetNx { .. } => None,
            };
            let context = attempt.script_context(clock, holds);
            let reply = store.run_batch_of_one(&caller, attempt.script_call(), context).await;
            let reply = attempt.parse_reply(store, clock, reply);
            if let Some(extension) = extension {
                extension.finish(match &reply {
                    // An unchanged value is ambiguous: the script keeps the lease for `ACQUIREALL`, but sets it for a resent call.
                    Ok(AcquireScriptReply::Repeated(grant, before)) if grant.value == *before => LeaseOutcome::Unknown,
                    reply => LeaseOutcome::of(reply, |reply| matches!(reply, AcquireScriptReply::Repeated(..)))
                        .or_unconfirmed(
                            waiters.confirmation.is_needed_for_grant(&attempt.key, &attempt.args.value_spec),
                        ),
                });
            }
            waiters.finish_attempt(&attempt, reply, &service)
        })
    }
}

/// The lease that a grant would get, in ms; 0 if it has no expiry or an absolute one.
pub fn lease_ms_or_zero(form: &ValueSpec) -> u64 {
    form.lease_ms().unwrap_or(0)
}
