//! A call enters its wait queue, sends an attempt, waits for a notification and is answered exactly once. Dropping the call
//! leaves the queue, and a grant in flight passes to the next waiter.

use std::future::{Future, pending};
use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, LockKey, MonotonicTime};
use lockgate_core::locks::{AcquireRequest, AcquireResult, AttemptOutcome, Event, GrantStep, RankInput, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::LockValue;
use lockgate_store::{AcquireAttempt, AcquireScriptReply, ScriptContext, Store, StoreError};
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::{CallError, Caller};
use tokio::sync::Notify;

use super::admission::Admission;
use super::grants::Grants;
use super::queue_driver::{PanicGuard, QueueDriver};
use super::requester::{Requester, StopWaiting};
use super::shards::entry::{CallNotification, Effects, NextAction};
use super::shards::{EnqueueResult, Shards};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::deadlock::{Deadlocks, WaitRegistration};
use crate::error::LockError;
use crate::holds::Holds;
use crate::renewal::{FirstLease, KeepaliveRegistry, LeaseOutcome, Renewals};
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::{BackgroundTasks, Detached};
use crate::value::to_observation;

/// The answer to a call. `None` if it was granted after its client disconnected.
pub type WaitResult = Result<Option<AcquireResult>, LockError>;

/// The result of one acquire attempt.
pub struct AttemptResult {
    pub next: Option<NextAction>,
    /// Set if the attempt did not get the lock.
    refusal: Option<AttemptRefusal>,
}

/// The holder and time that a failed attempt saw.
struct AttemptRefusal {
    /// The key's value. `None` if the script handed the lock to another waiter.
    value: Option<Arc<[u8]>>,
    /// The upstream's clock, Unix time in µs.
    arrival_us: u64,
}

/// Runs acquires of every kind through their wait queues.
pub struct Waiters {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    tasks: Arc<BackgroundTasks>,
    keepalives: Arc<KeepaliveRegistry>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    deadlocks: Arc<Deadlocks>,
    renewals: Arc<Renewals>,
    queues: Arc<QueueDriver>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
}

impl Waiters {
    pub fn new(
        shared: &Shared,
        deadlocks: Arc<Deadlocks>,
        renewals: Arc<Renewals>,
        queues: Arc<QueueDriver>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
    ) -> Arc<Self> {
        let Shared { clock, settings, store, shards, tasks, keepalives, holds, stats, .. } = shared.clone();
        Arc::new(Waiters {
            clock,
            settings,
            store,
            shards,
            tasks,
            keepalives,
            holds,
            stats,
            deadlocks,
            renewals,
            queues,
            admission,
            grants,
        })
    }

    /// Runs a call through its queue to its answer.
    pub async fn wait_in_queue<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        mut request: AcquireRequest,
        stop_waiting: Option<&StopWaiting>,
        lease: Option<&FirstLease>,
        requester: &dyn Requester,
    ) -> WaitResult {
        // If the user has reached `max_waiting`, the call makes one attempt and does not wait.
        let mut limit_error = None;
        let _limit_guard = match request.may_wait.then(|| self.admission.reserve_wait(&ctx.user)) {
            Some(Err(error)) => {
                (request.may_wait, limit_error) = (false, Some(Box::new(error)));
                None
            }
            Some(Ok(limit_guard)) => limit_guard,
            None => None,
        };
        let (mut waiter, mut next, is_over_memory_limit) = {
            let EnqueueResult { notify, effects, is_over_memory_limit } =
                self.shards.enter(key, request.clone(), self.clock.now());
            let is_over_memory_limit = is_over_memory_limit && request.may_wait;
            let mut waiter = WaiterGuard::for_fast_path(self, key, request, &ctx.service);
            waiter.notify = notify;
            let next = waiter.apply_effects(effects);
            (waiter, next, is_over_memory_limit)
        };
        let answer = waiter.wait_for_answer(ctx, &mut next, stop_waiting, lease, requester).await?;
        match (&answer, limit_error) {
            (Some(AcquireResult::NotGranted), Some(error)) => Err(*error),
            (Some(AcquireResult::NotGranted), None) if is_over_memory_limit => Err(LockError::WaiterMemoryFull),
            _ => Ok(answer),
        }
    }

    /// Whether `answer` is a refusal, or a new grant that needs neither a confirmation nor a renewal before it is reported.
    pub fn is_answer_final(&self, answer: &AcquireResult, lease: Option<&FirstLease>) -> bool {
        let AcquireResult::Granted { is_new, .. } = answer else { return matches!(answer, AcquireResult::NotGranted) };
        *is_new
            && !self.grants.needs_grant_confirmation()
            && !lease.is_some_and(|lease| lease.needs_renewal(&self.renewals))
    }

    /// See [`ScriptContext::active_fence`]. Needed even if no failover is known yet, because sending the script may reveal one.
    pub fn current_hold_fence(&self, key: &LockKey) -> Option<Fence> {
        self.holds
            .by_key
            .fence(key, self.clock.now())
            .filter(|_| !injected_bug("new-fence-on-repeat-after-failover") || self.store.fences().has_seen_failover())
    }

    /// Handles the outcome of the attempt that `call` sent with `grant_step`.
    pub fn on_attempt_result<C: Caller>(
        &self,
        key: &LockKey,
        call: CallId,
        grant_step: &GrantStep,
        acquired: Result<AcquireScriptReply, StoreError>,
        service: &C,
    ) -> AttemptResult {
        let store = &self.store;
        let outcome = match acquired {
            Ok(AcquireScriptReply::Granted(grant, registered)) => AttemptOutcome::Granted { grant, registered },
            Ok(AcquireScriptReply::Repeated(grant, before)) => {
                let was_claim = LockValue::parse(&before).is_some_and(|fields| fields.is_claim);
                AttemptOutcome::Repeated {
                    grant,
                    was_claim,
                    local_call: store.resolve_local_call(&before),
                    previous_value: before,
                }
            }
            Ok(AcquireScriptReply::HandedToWaiter(handed, registered, arrival_us)) => {
                AttemptOutcome::HandedOver { recipient: handed, registered, arrival_us }
            }
            Ok(AcquireScriptReply::Refused(held, registered, arrival_us)) => {
                AttemptOutcome::Refused { observed_lock: to_observation(store, held), registered, arrival_us }
            }
            Ok(AcquireScriptReply::NotSet) => AttemptOutcome::NotSet,
            Err(StoreError::Call(error @ CallError::Unavailable(_))) => {
                AttemptOutcome::NotSent(error.to_string().into())
            }
            Err(StoreError::Call(error @ CallError::Lost(_))) => AttemptOutcome::ReplyLost(error.to_string().into()),
            Err(error) => {
                AttemptOutcome::Failed { is_temporary: error.is_transient(), error: error.to_string().into() }
            }
        };
        let outcome = match self.shards.finish_fast_path(key, call, outcome) {
            Ok(answer) => return AttemptResult { next: Some(NextAction::Answer(answer)), refusal: None },
            Err(outcome) => outcome,
        };
        let refusal = match &outcome {
            AttemptOutcome::Refused { observed_lock: seen, arrival_us, .. } => {
                Some(AttemptRefusal { value: Some(seen.value.clone()), arrival_us: *arrival_us })
            }
            AttemptOutcome::HandedOver { arrival_us, .. } => {
                Some(AttemptRefusal { value: None, arrival_us: *arrival_us })
            }
            _ => None,
        };
        let event = Event::AttemptReply { call, sent: grant_step.sent_script(), outcome };
        let Some(mut effects) = self.shards.feed(key, event, Some(call), self.clock.now()) else {
            // A panic has aborted the queue meanwhile, and the call has been notified.
            return AttemptResult { next: None, refusal: None };
        };
        let next = effects.next.take();
        self.queues.execute_effects(effects, key, service);
        AttemptResult { next, refusal }
    }
}

/// A call that continues alone after its attempt in a batch.
pub struct ResumedCall<C: Caller> {
    pub waiter: WaiterGuard<C>,
    pub next: Option<NextAction>,
    pub started_at: MonotonicTime,
}

impl<C: Caller> ResumedCall<C> {
    pub fn lease_ms(&self) -> u64 {
        lease_ms_or_zero(&self.waiter.request.value_spec)
    }

    pub async fn wait_for_answer(
        mut self: Box<Self>,
        ctx: &RequestContext<C>,
        lease: Option<&FirstLease>,
        requester: &dyn Requester,
    ) -> WaitResult {
        let ResumedCall { waiter, next, .. } = &mut *self;
        waiter.wait_for_answer(ctx, next, None, lease, requester).await
    }
}

/// A call's membership in a wait queue. Dropping the guard removes the call, so a disconnected client blocks no other waiter.
pub struct WaiterGuard<C: Caller> {
    waiters: Arc<Waiters>,
    key: LockKey,
    request: AcquireRequest,
    service: C,
    /// `None` while the call is on the fast path.
    notify: Option<Arc<Notify>>,
    is_answered: bool,
    /// A new grant to undo if the call ends before its first lease is renewed.
    undelivered: Option<Arc<[u8]>>,
    /// The call's entry in the wait-for graph, while it waits.
    wait_registration: Option<WaitRegistration>,
}

impl<C: Caller> Drop for WaiterGuard<C> {
    fn drop(&mut self) {
        // The order matters: the queue must see the undo before it sees a deferred repeat.
        self.leave_queue();
        if let Some(value) = self.undelivered.take() {
            self.undo_grant(value);
        }
        if self.request.may_wait
            && let Some(effects) =
                self.waiters.shards.end_delivery(&self.key, self.request.call, self.waiters.clock.now())
        {
            self.waiters.queues.execute_effects(effects, &self.key, &self.service);
        }
    }
}

impl<C: Caller> WaiterGuard<C> {
    /// Creates the guard for a call that started on the fast path, without a queue.
    pub fn for_fast_path(waiters: &Arc<Waiters>, key: &LockKey, request: AcquireRequest, service: &C) -> Self {
        let (waiters, key, service) = (waiters.clone(), key.clone(), service.clone());
        WaiterGuard {
            waiters,
            key,
            request,
            service,
            notify: None,
            is_answered: false,
            undelivered: None,
            wait_registration: None,
        }
    }

    fn leave_queue(&self) {
        if self.is_answered != injected_bug("keep-disconnected-waiter") {
            return;
        }
        let now = self.waiters.clock.now();
        if let Some(effects) =
            self.waiters.shards.leave(&self.key, self.request.call, lease_ms_or_zero(&self.request.value_spec), now)
        {
            self.waiters.queues.execute_effects(effects, &self.key, &self.service);
        }
    }

    fn undo_grant(&self, value: Arc<[u8]>) {
        self.waiters.queues.undo_grant(&self.key, value, lease_ms_or_zero(&self.request.value_spec), &self.service);
    }

    /// Feeds an event of this call to its queue, executes the effects and returns the call's next action.
    fn feed_event(&self, event: Event) -> Option<NextAction> {
        let effects = self.waiters.shards.feed(&self.key, event, Some(self.request.call), self.waiters.clock.now())?;
        self.apply_effects(effects)
    }

    fn apply_effects(&self, mut effects: Effects) -> Option<NextAction> {
        let next = effects.next.take();
        self.waiters.queues.execute_effects(effects, &self.key, &self.service);
        next
    }

    /// Handles an attempt that failed and left the call waiting.
    fn on_refused(&mut self, connection: u64, refusal: &AttemptRefusal) {
        let AttemptRefusal { value, arrival_us } = refusal;
        if self.wait_registration.is_some() {
            self.waiters.deadlocks.on_holder_observed(&self.key, value.as_deref());
        } else if self.request.may_wait {
            let (request, key) = (&self.request, &self.key);
            let what = LockEventKind::Queued { level: request.level };
            self.waiters.stats.emit_event(what, key, request.value_spec.display_owner(), None);
            self.wait_registration =
                self.waiters.deadlocks.register_wait(request, key, connection, value.as_deref(), *arrival_us);
        }
    }

    async fn next_notification(&self) -> CallNotification {
        let Some(notify) = &self.notify else { return pending().await };
        loop {
            if let Some(notification) = self.waiters.shards.take_notification(&self.key, self.request.call) {
                return notification;
            }
            notify.notified().await;
        }
    }

    /// Runs the call from `next` to its answer.
    async fn wait_for_answer(
        &mut self,
        ctx: &RequestContext<C>,
        next: &mut Option<NextAction>,
        stop_waiting: Option<&StopWaiting>,
        lease: Option<&FirstLease>,
        requester: &dyn Requester,
    ) -> WaitResult {
        let answer = self.run_attempts(ctx, next, stop_waiting).await;
        self.is_answered = true;
        self.wait_registration = None;
        let (waiters, key, request, service) = (&self.waiters, &self.key, &self.request, &self.service);
        let AcquireResult::Granted { grant, is_new } = &answer else { return Ok(Some(answer)) };
        if let Some(lease) = lease.filter(|lease| lease.needs_renewal(&waiters.renewals)) {
            self.undelivered = is_new.then(|| grant.value.clone());
            let renewal = lease.renew(&waiters.renewals, (service, &ctx.user), (key, &grant.value), request.deadline);
            if !Box::pin(renewal).await {
                return Ok(Some(AcquireResult::Unavailable("the upstream did not confirm the lease in time".into())));
            }
            self.undelivered = None;
        }
        if waiters.grants.needs_grant_confirmation() {
            Box::pin(waiters.grants.confirm_grant(key, (grant, *is_new), &request.value_spec, service)).await?;
        }
        if !requester.is_connected() {
            if (*is_new || injected_bug("undo-repeated-grant")) && grant.fence.0 > 0 {
                self.undo_grant(grant.value.clone());
            }
            return Ok(None);
        }
        Ok(Some(answer))
    }

    /// Sends attempts, and waits if allowed, until the call is answered.
    async fn run_attempts(
        &mut self,
        ctx: &RequestContext<C>,
        next: &mut Option<NextAction>,
        mut stop_waiting: Option<&StopWaiting>,
    ) -> AcquireResult {
        let waiters = self.waiters.clone();
        let mut attempt: Option<Detached<AttemptResult>> = None;
        let (mut retry_at, mut deadline) = (None, self.request.deadline);
        loop {
            match next.take() {
                Some(NextAction::Answer(answer)) => return answer,
                Some(NextAction::Attempt(rank_input, grant_step)) => {
                    attempt = Some(Detached::new(&waiters.tasks, self.attempt(ctx, (rank_input, grant_step))));
                }
                Some(NextAction::RetryAfterMs(after_ms)) => retry_at = Some(waiters.clock.now().plus_ms(after_ms)),
                None => {}
            }
            if self.notify.is_none() && attempt.is_none() {
                // The fast-path attempt did not settle the call, so it has moved to a queue.
                self.notify = Some(waiters.shards.call_notify(&self.key, self.request.call));
            }
            let wake_at = retry_at.into_iter().chain(deadline).min();
            tokio::select! {
                biased;
                result = wait_for_attempt(&mut attempt), if attempt.is_some() => {
                    attempt = None;
                    *next = result.next;
                    if let Some(refusal) = result.refusal.filter(|_| !matches!(next, Some(NextAction::Answer(_)))) {
                        self.on_refused(ctx.session, &refusal);
                    }
                }
                notification = self.next_notification() => match notification {
                    CallNotification::Answer(answer) => return answer,
                    CallNotification::Proceed => *next = self.feed_event(Event::Retry(self.request.call)),
                },
                () = wait_for_stop(stop_waiting), if stop_waiting.is_some() && self.notify.is_some() => {
                    (stop_waiting, deadline) = (None, None);
                    *next = self.feed_event(Event::Timeout(self.request.call));
                }
                () = async { waiters.clock.sleep_until(wake_at.unwrap_or_default()).await }, if wake_at.is_some() => {
                    if retry_at == wake_at {
                        retry_at = None;
                        *next = self.feed_event(Event::Retry(self.request.call));
                    } else {
                        deadline = None;
                        *next = self.feed_event(Event::Timeout(self.request.call));
                    }
                }
            }
        }
    }

    fn attempt(
        &self,
        ctx: &RequestContext<C>,
        attempt_input: (RankInput, GrantStep),
    ) -> impl Future<Output = AttemptResult> + 'static {
        send_attempt(self.waiters.clone(), self.key.clone(), self.request.clone(), attempt_input, ctx)
    }
}

async fn wait_for_stop(stop_waiting: Option<&StopWaiting>) {
    match stop_waiting {
        Some(stop_waiting) => stop_waiting.triggered().await,
        None => pending().await,
    }
}

async fn wait_for_attempt(attempt: &mut Option<Detached<AttemptResult>>) -> AttemptResult {
    match attempt {
        Some(attempt) => attempt.await,
        None => pending().await,
    }
}

/// The lease of a grant of this form in ms, or 0 if it is unknown.
#[inline]
pub fn lease_ms_or_zero(form: &ValueSpec) -> u64 {
    form.lease_ms().unwrap_or(0)
}

/// Sends one attempt and reports its outcome to the call's queue.
fn send_attempt<C: Caller>(
    waiters: Arc<Waiters>,
    key: LockKey,
    request: AcquireRequest,
    (rank_input, grant_step): (RankInput, GrantStep),
    ctx: &RequestContext<C>,
) -> impl Future<Output = AttemptResult> + 'static {
    let (caller, service) = (ctx.caller.clone(), ctx.service.clone());
    async move {
        let _panic_guard = PanicGuard::new(&waiters.shards, &key, grant_step.queue_id);
        let times = ScriptContext {
            active_fence: waiters.current_hold_fence(&key),
            ..waiters.clock.script_context(&grant_step)
        };
        let script_args =
            AcquireAttempt { call: request.call, form: request.value_spec, level: request.level, rank_input };
        let is_rule_key = waiters.settings.is_rule_key(&key);
        // If the owner holds the lock, this replaces its lease.
        let ticket = match &script_args.form {
            ValueSpec::Lock { owner, lease_ms, .. } => {
                Some(waiters.keepalives.begin_extension(&key, owner.as_bytes(), *lease_ms, || waiters.clock.now()))
            }
            ValueSpec::SetNx { .. } => None,
        };
        let acquired = waiters.store.acquire(&caller, &key, &script_args, &grant_step.offers, times, is_rule_key).await;
        if let Some(ticket) = ticket {
            ticket.finish(match &acquired {
                // The script leaves the lease unchanged for `ACQUIREALL`, but sets it for a resent call.
                Ok(AcquireScriptReply::Repeated(grant, before)) if grant.value == *before => LeaseOutcome::Unknown,
                acquired => LeaseOutcome::of(acquired, |acquired| matches!(acquired, AcquireScriptReply::Repeated(..))),
            });
        }
        waiters.on_attempt_result(&key, script_args.call, &grant_step, acquired, &service)
    }
}
