//! A call enters its wait queue, sends an attempt, waits for a notification and is answered exactly once. Dropping the call
//! leaves the queue, and a grant in flight passes to the next waiter.

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use lockgate_core::domain::LockKey;
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::locks::{AcquireRequest, AcquireResult, Event, Grant, GrantInput, Principal, RankInput, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_store::{AcquireAttempt, AcquireScriptReply, ScriptReply, StoreError};
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::Caller;
use tokio::sync::Notify;

use super::LockComponents;
use super::attempt::{Attempt, AttemptRefusal, AttemptResult};
use super::pending::FirstAttempt;
use super::queue_driver::QueuePanicGuard;
use super::requester::{Requester, StopWaiting};
use super::shards::entry::{CallNotification, NextAction, QueueEffects};
use crate::confirmation::{UNCONFIRMED_RETRY_INTERVAL_MS, needs_confirmation};
use crate::context::RequestContext;
use crate::deadlock::WaitGraphGuard;
use crate::error::LockError;
use crate::renewal::{InitialLease, LeaseOutcome};
use crate::shared::NodeContext;
use crate::tasks::DetachOnDrop;

/// The answer to a call. `None` if it was granted after its client disconnected.
pub type WaitResult = Result<Option<AcquireResult>, LockError>;

/// What a call needs from its command and its session while it is in the queue.
pub struct WaitContext<'a, C> {
    pub ctx: &'a RequestContext<C>,
    pub requester: &'a dyn Requester,
    /// The lease of a `LOCK.ACQUIRE`, which may need a renewal before the grant is reported.
    pub lease: Option<&'a InitialLease>,
    pub stop_waiting: Option<&'a StopWaiting>,
}

/// Adds a lock call to the wait queue of `key`, and runs it until it is answered.
pub async fn wait_in_queue<C: Caller>(
    path: &Arc<LockComponents>,
    key: &LockKey,
    mut request: AcquireRequest,
    wait: &WaitContext<'_, C>,
) -> WaitResult {
    // If the user has reached `max_waiting`, the call makes one attempt and does not wait.
    let mut limit_error = None;
    let _limit_guard =
        match request.may_wait.then(|| path.shared.settings.user_limits.reserve_waiter_slot(&wait.ctx.user)) {
            Some(Err(error)) => {
                (request.may_wait, limit_error) = (false, Some(Box::new(error)));
                None
            }
            Some(Ok(limit_guard)) => limit_guard,
            None => None,
        };
    if request.may_wait || request.ticket_ms > 0 {
        request.client = Some(wait.ctx.client.label.clone());
    }
    let mut waiter = {
        let entered = path.shared.shards.add_call(key, request.clone(), path.shared.now());
        if entered.is_over_memory_limit && request.may_wait {
            limit_error = Some(Box::new(LockError::WaiterMemoryFull));
        }
        let mut waiter = WaiterGuard::new(path, key, request, &wait.ctx.service_link);
        waiter.notify = entered.notify;
        waiter.is_delayed_retry = wait.requester.is_delayed_retry();
        waiter.apply_effects(Some(entered.effects));
        waiter
    };
    match (waiter.wait_for_answer(wait).await?, limit_error) {
        (Some(AcquireResult::NotGranted), Some(error)) => Err(*error),
        (answer, _) => Ok(answer),
    }
}

/// Passes the `reply` to a call's first attempt to its queue. Returns the answer if the client can have it at once, and otherwise what the
/// call must do next in [`continue_in_queue`].
#[inline(always)]
pub fn finish_first_attempt<C: Caller>(
    components: &LockComponents,
    attempt: &Attempt,
    reply: Result<ScriptReply, StoreError>,
    lease: Option<&InitialLease>,
    service: &C,
) -> ControlFlow<AcquireResult, Option<NextAction>> {
    let LockComponents { shared, grants, .. } = components;
    let _panic_guard = QueuePanicGuard::new(&shared.shards, &attempt.key, attempt.grant_input.queue_id);
    let reply = attempt.parse_reply(&shared.store, &shared.clock, reply);
    match attempt.finish(components, reply, service).next_action {
        Some(NextAction::Answer(AcquireResult::NotGranted)) => ControlFlow::Break(AcquireResult::NotGranted),
        Some(NextAction::Answer(answer @ AcquireResult::Granted { is_new: true, .. }))
            if !grants.needs_grant_confirmation() && !lease.is_some_and(|lease| lease.needs_renewal(shared)) =>
        {
            ControlFlow::Break(answer)
        }
        next_action => ControlFlow::Continue(next_action),
    }
}

/// Like [`finish_first_attempt`], for a client that has disconnected.
pub fn abandon_first_attempt<C: Caller>(
    components: &Arc<LockComponents>,
    attempt: &Attempt,
    reply: Result<ScriptReply, StoreError>,
    service: &C,
) {
    let shared = &components.shared;
    let _panic_guard = QueuePanicGuard::new(&shared.shards, &attempt.key, attempt.grant_input.queue_id);
    // The call leaves its queue before the reply gets there, so that the queue undoes any grant.
    drop(WaiterGuard::after_attempt(components, attempt, service));
    attempt.finish(components, attempt.parse_reply(&shared.store, &shared.clock, reply), service);
}

/// Runs a call that its first attempt did not finish, until it is answered.
pub async fn continue_in_queue<C: Caller>(
    components: &Arc<LockComponents>,
    first: Box<FirstAttempt>,
    wait: &WaitContext<'_, C>,
) -> WaitResult {
    let mut waiter = WaiterGuard::after_attempt(components, &first.attempt, &wait.ctx.service_link);
    waiter.next_action = first.next_action;
    waiter.wait_for_answer(wait).await
}

/// A call's membership in a wait queue. Dropping the guard removes the call, so a disconnected client blocks no other waiter.
struct WaiterGuard<C: Caller> {
    components: Arc<LockComponents>,
    key: LockKey,
    request: AcquireRequest,
    service_caller: C,
    /// What the queue has told the call to do.
    next_action: Option<NextAction>,
    /// Wakes the call when its queue has a notification for it. `None` while the call has no queue.
    notify: Option<Arc<Notify>>,
    is_answered: bool,
    /// The lock value of a new grant that must be undone if the call is dropped while its lease is still being renewed.
    undelivered_grant: Option<Arc<[u8]>>,
    /// The call's entry in the wait-for graph, while it waits.
    wait_graph_entry: Option<WaitGraphGuard>,
    /// A held retry ends by itself within moments, so it is part of no deadlock, and each of them is not a new wait.
    is_delayed_retry: bool,
    /// The position to which the call returns if its grant cannot be confirmed. Its `arrival_us` is 0 until the upstream has reported it.
    position: QueuePosition,
}

/// How the confirmation of a grant ended.
enum GrantConfirmation {
    Confirmed,
    /// `LOCK.CANCEL` ended the wait, and the grant was undone.
    Cancelled,
    /// The grant was undone, and the call is back in its queue. It fails with this error if its wait ends there.
    Requeued(LockError),
}

impl<C: Caller> Drop for WaiterGuard<C> {
    fn drop(&mut self) {
        // The order matters: the queue must see the undo before `end_grant_delivery` passes it a held-back reacquisition reply.
        if !self.is_answered {
            let (shared, lease_ms) = (&self.components.shared, lease_ms_or_zero(&self.request.value_spec));
            self.apply_effects(shared.shards.remove_call(&self.key, self.request.call, lease_ms, shared.now()));
        }
        if let Some(value) = self.undelivered_grant.take() {
            self.undo_grant(value);
        }
        if self.request.may_wait {
            let shared = &self.components.shared;
            self.apply_effects(shared.shards.end_grant_delivery(&self.key, self.request.call, shared.now()));
        }
    }
}

impl<C: Caller> WaiterGuard<C> {
    /// Creates the guard for a call that has already been added to its wait queue or the fast path.
    fn new(components: &Arc<LockComponents>, key: &LockKey, request: AcquireRequest, service: &C) -> Self {
        WaiterGuard {
            components: components.clone(),
            key: key.clone(),
            position: QueuePosition { arrival_us: 0, first_call_id: request.call },
            request,
            service_caller: service.clone(),
            next_action: None,
            notify: None,
            is_answered: false,
            undelivered_grant: None,
            wait_graph_entry: None,
            is_delayed_retry: false,
        }
    }

    /// Creates the guard for a call that cannot wait. Such a guard reads only those fields of its request that `attempt` has.
    fn after_attempt(components: &Arc<LockComponents>, attempt: &Attempt, service: &C) -> Self {
        let request = AcquireRequest {
            call: attempt.args.call,
            caller: Principal::Call(attempt.args.call),
            value_spec: attempt.args.value_spec.clone(),
            priority: attempt.args.priority,
            may_wait: false,
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            deadline: None,
            client: None,
        };
        WaiterGuard::new(components, &attempt.key, request, service)
    }

    fn undo_grant(&self, value: Arc<[u8]>) {
        self.components.queues.undo_grant(
            &self.key,
            value,
            lease_ms_or_zero(&self.request.value_spec),
            &self.service_caller,
        );
    }

    fn dispatch_event(&mut self, event: Event) {
        let shared = &self.components.shared;
        self.apply_effects(shared.shards.dispatch_event(&self.key, event, Some(self.request.call), shared.now()));
    }

    fn apply_effects(&mut self, effects: Option<QueueEffects>) {
        if let Some(mut effects) = effects {
            self.next_action = effects.next_call_action.take();
            self.components.queues.execute_effects(effects, &self.key, &self.service_caller);
        }
    }

    /// Handles a refused acquire attempt of a waiting call: reports the wait and the lock's holder to deadlock detection.
    fn on_attempt_refused(&mut self, connection: u64, AttemptRefusal { holder_value, arrival_us }: AttemptRefusal) {
        if self.position.arrival_us == 0 {
            self.position.arrival_us = arrival_us;
        }
        let (LockComponents { shared, deadlocks, .. }, request, key) = (&*self.components, &self.request, &self.key);
        if self.wait_graph_entry.is_some() {
            deadlocks.on_holder_observed(key, holder_value.as_deref());
        } else if request.may_wait && !self.is_delayed_retry {
            let kind = LockEventKind::Queued { level: request.priority };
            shared.stats.emit_event(kind, key, request.value_spec.display_owner(), None);
            self.wait_graph_entry =
                deadlocks.register_wait(request, key, connection, holder_value.as_deref(), arrival_us);
        }
    }

    async fn next_notification(&self) -> CallNotification {
        let Some(notify) = &self.notify else { return pending().await };
        loop {
            if let Some(notification) = self.components.shared.shards.take_notification(&self.key, self.request.call) {
                return notification;
            }
            notify.notified().await;
        }
    }

    /// Runs the call until it is answered. For a grant, also renews the lease and waits for its confirmation if necessary.
    async fn wait_for_answer(&mut self, wait: &WaitContext<'_, C>) -> WaitResult {
        let mut unconfirmed: Option<Box<LockError>> = None;
        loop {
            let answer = self.run_attempts(wait.ctx, wait.stop_waiting).await;
            self.is_answered = true;
            self.wait_graph_entry = None;
            let AcquireResult::Granted { grant, is_new, is_observed } = &answer else {
                return match unconfirmed {
                    Some(error) if answer == AcquireResult::NotGranted && self.is_overdue() => Err(*error),
                    _ => Ok(Some(answer)),
                };
            };
            let (shared, key, service) = (&self.components.shared, &self.key, &self.service_caller);
            if *is_observed {
                self.undelivered_grant = is_new.then(|| grant.value.clone());
                let spec = &self.request.value_spec;
                if !Box::pin(self.components.grants.protect_observed_grant(key, grant, spec, service)).await {
                    return Ok(Some(AcquireResult::Unavailable("the upstream did not confirm the grant".into())));
                }
                self.undelivered_grant = None;
            }
            if let Some(lease) = wait.lease.filter(|lease| lease.needs_renewal(shared)) {
                self.undelivered_grant = is_new.then(|| grant.value.clone());
                let renewal =
                    lease.renew(shared, (service, &wait.ctx.user), (key, &grant.value), self.request.deadline);
                if !Box::pin(renewal).await {
                    return Ok(Some(AcquireResult::Unavailable(
                        "the upstream did not confirm the lease in time".into(),
                    )));
                }
                self.undelivered_grant = None;
            }
            // No client hears of a provisional hold. The grant that replaces it is confirmed.
            if self.components.grants.needs_grant_confirmation() && !self.request.value_spec.is_provisional() {
                match Box::pin(self.confirm_grant(wait, grant, *is_new)).await? {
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
            return Ok(Some(answer));
        }
    }

    fn is_overdue(&self) -> bool {
        self.request.deadline.is_none_or(|deadline| deadline <= self.components.shared.now())
    }

    /// Waits until `grant` may be reported. A waiter whose grant is not confirmed returns to its position in the queue.
    async fn confirm_grant(
        &mut self,
        wait: &WaitContext<'_, C>,
        grant: &Grant,
        is_new: bool,
    ) -> Result<GrantConfirmation, LockError> {
        let (components, key, request) = (self.components.clone(), self.key.clone(), self.request.clone());
        let LockComponents { shared, grants, queues, .. } = &*components;
        let (started_at, upstream_time_us) = (shared.now(), shared.store.fences().upstream_now_us());
        let pending = grants.begin_confirmation(&key, (grant, is_new), &request.value_spec, &wait.ctx.service_link);
        let cancellable = (request.may_wait && is_new && needs_confirmation(shared))
            .then(|| queues.unconfirmed_waiters.register(&key, request.call, request.value_spec.display_owner()));
        let failure = pending.confirm().await.err();
        let may_retry = request.may_wait && failure.as_ref().is_some_and(|why| pending.is_worth_retrying(why));
        if may_retry {
            // A confirmation can fail at once, and so can the next.
            shared.clock.sleep_until(started_at.plus_ms(UNCONFIRMED_RETRY_INTERVAL_MS)).await;
        }
        if cancellable.is_some_and(|waiter| !waiter.unregister()) {
            return Ok(GrantConfirmation::Cancelled);
        }
        let Some(why) = failure else {
            pending.commit();
            return Ok(GrantConfirmation::Confirmed);
        };
        let error = pending.to_error(why);
        if !may_retry || self.is_overdue() || wait.stop_waiting.is_some_and(StopWaiting::is_triggered) {
            return Err(error);
        }
        if self.position.arrival_us == 0 {
            self.position.arrival_us = upstream_time_us;
        }
        // The value has the priority that `LOCK.PROMOTE` may have given the call.
        let promoted = LockValue::parse(&grant.value).filter(|_| grant.fence.0 > 0).map(|fields| fields.priority);
        self.request.priority = promoted.unwrap_or(request.priority);
        match pending.undo_and_requeue(|value| self.requeue(wait.ctx.session_id, value)) {
            true => Ok(GrantConfirmation::Requeued(error)),
            false => Err(error),
        }
    }

    /// Puts the call back into its queue, which then undoes the grant with `value`. Returns `false` if the queue does not take it.
    fn requeue(&mut self, connection: u64, value: Option<Arc<[u8]>>) -> bool {
        let components = self.components.clone();
        let LockComponents { shared, deadlocks, .. } = &*components;
        // Scripts in flight may still name the old call ID.
        let request = AcquireRequest { call: shared.call_ids.next(), ..self.request.clone() };
        let Some((notify, effects)) =
            shared.shards.requeue_call(&self.key, request.clone(), self.position, value, shared.now())
        else {
            return false;
        };
        let granted_call = std::mem::replace(&mut self.request, request).call;
        (self.notify, self.is_answered) = (Some(notify), false);
        self.apply_effects(shared.shards.end_grant_delivery(&self.key, granted_call, shared.now()));
        self.apply_effects(effects);
        self.wait_graph_entry =
            deadlocks.register_wait(&self.request, &self.key, connection, None, self.position.arrival_us);
        true
    }

    /// Sends attempts, and waits if allowed, until the call is answered.
    async fn run_attempts(&mut self, ctx: &RequestContext<C>, mut stop_waiting: Option<&StopWaiting>) -> AcquireResult {
        let mut attempt: Option<DetachOnDrop<AttemptResult>> = None;
        let (call, mut retry_at, mut deadline) = (self.request.call, None, self.request.deadline);
        loop {
            match self.next_action.take() {
                Some(NextAction::Answer(answer)) => return answer,
                Some(NextAction::Attempt(rank_input, step)) => {
                    if let Some(arrival_us) = rank_input.arrival_us {
                        self.position = QueuePosition { arrival_us, first_call_id: rank_input.first_call_id };
                    }
                    attempt = Some(self.send_attempt(ctx, rank_input, step));
                }
                Some(NextAction::RetryAfterMs(after_ms)) => {
                    retry_at = Some(self.components.shared.now().plus_ms(after_ms))
                }
                None => {}
            }
            if self.notify.is_none() && attempt.is_none() {
                // The call started without a queue, but its acquire attempt did not finish it, so it is now in one.
                self.notify = Some(self.components.shared.shards.notifier_of_call(&self.key, call));
            }
            let wake_at = retry_at.into_iter().chain(deadline).min();
            let stop_signal = stop_waiting.filter(|_| self.notify.is_some());
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(attempt.as_mut()) => {
                    (attempt, self.next_action) = (None, result.next_action);
                    if let Some(refusal) = result.refusal.filter(|_| !matches!(self.next_action, Some(NextAction::Answer(_)))) {
                        self.on_attempt_refused(ctx.session_id, refusal);
                    }
                }
                notification = self.next_notification() => match notification {
                    CallNotification::Answer(answer) => return answer,
                    CallNotification::Proceed => self.dispatch_event(Event::Retry(call)),
                },
                Some(()) = OptionFuture::from(stop_signal.map(StopWaiting::triggered)) => {
                    (stop_waiting, deadline) = (None, None);
                    self.dispatch_event(Event::Timeout(call));
                }
                () = self.components.shared.clock.sleep_until(wake_at.unwrap_or_default()), if wake_at.is_some() => {
                    if retry_at == wake_at {
                        retry_at = None;
                        self.dispatch_event(Event::Retry(call));
                    } else {
                        deadline = None;
                        self.dispatch_event(Event::Timeout(call));
                    }
                }
            }
        }
    }

    /// Sends an attempt as a batch of one, and reports its outcome to the call's queue.
    fn send_attempt(
        &self,
        ctx: &RequestContext<C>,
        rank_input: RankInput,
        grant_input: GrantInput,
    ) -> DetachOnDrop<AttemptResult> {
        let AcquireRequest { call, ref value_spec, priority, .. } = self.request;
        let attempt = Attempt {
            key: self.key.clone(),
            is_rule_key: self.components.shared.settings.is_rule_key(&self.key),
            args: AcquireAttempt { call, value_spec: value_spec.clone(), priority, rank_input },
            grant_input,
        };
        let components = self.components.clone();
        let caller = ctx.client_link.clone();
        let service = ctx.service_link.clone();
        DetachOnDrop::new(&self.components.shared.tasks, async move {
            let NodeContext { clock, store, shards, holds, keepalives, .. } = &*components.shared;
            let _panic_guard = QueuePanicGuard::new(shards, &attempt.key, attempt.grant_input.queue_id);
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
                        .or_unconfirmed(&components.shared),
                });
            }
            attempt.finish(&components, reply, &service)
        })
    }
}

/// The lease that a grant would get, in ms; 0 if it has no expiry or an absolute one.
pub fn lease_ms_or_zero(form: &ValueSpec) -> u64 {
    form.lease_ms().unwrap_or(0)
}
