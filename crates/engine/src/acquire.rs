//! `LOCK.ACQUIRE`: a call enters its wait queue, sends an attempt, waits for a notification and is answered exactly once. Dropping the call
//! leaves the queue, and a grant in flight passes to the next waiter.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::Notify;

use super::deadlock::WaitRegistration;
use super::detached::Detached;
use super::hand_over::PanicGuard;
use super::keepalive::{FirstLease, LeaseOutcome, RenewableGrant};
use super::shards::{CallNotification, Effects, EnqueueResult, NextAction};
use super::stop_waiting::StopWaiting;
use super::{LockReply, LockService, RequestContext, to_observation};
use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId};
use lockgate_core::locks::{
    AcquireRequest, AcquireResult, Actor, AttemptOutcome, Event, GrantStep, RankInput, ValueSpec,
};
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::lock_args::{AcquireArgs, ConnectionBinding};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::value::LockValue;
use lockgate_store::{AcquireAttempt, AcquireScriptReply, ScriptContext, StoreError};
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::{CallError, Caller};

/// The error reply when waiting calls have reached their memory limit.
const WAITER_MEMORY_FULL_ERROR: &str = "QUEUEFULL the keys, owners and META of waiting calls have reached limits.waiting_bytes; \
                           raise it, shorten them, or lower the load";

/// The error reply when renewed locks have reached their memory limit.
const RENEWAL_MEMORY_FULL_ERROR: &str = "LIMIT renewed locks (KEEPALIVE, EPHEMERAL) have reached their memory limit of 16 \
                                times limits.waiting_bytes; raise it, or acquire the lock without renewal";

/// The result of one acquire attempt.
pub(super) struct AttemptResult {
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

/// A call's membership in a wait queue. Dropping the guard removes the call, so a disconnected client blocks no other waiter.
pub(super) struct WaiterGuard<C: Caller> {
    coordinator: Arc<LockService>,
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
                self.coordinator.shards.end_delivery(&self.key, self.request.call, self.coordinator.now())
        {
            self.coordinator.execute_effects(effects, &self.key, &self.service);
        }
    }
}

impl<C: Caller> WaiterGuard<C> {
    /// Creates the guard for a call that started on the fast path, without a queue.
    pub(super) fn for_fast_path(
        coordinator: &Arc<LockService>,
        key: &LockKey,
        request: AcquireRequest,
        service: &C,
    ) -> Self {
        let (coordinator, key, service) = (coordinator.clone(), key.clone(), service.clone());
        WaiterGuard {
            coordinator,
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
        let now = self.coordinator.now();
        if let Some(effects) =
            self.coordinator.shards.leave(&self.key, self.request.call, lease_ms_or_zero(&self.request.value_spec), now)
        {
            self.coordinator.execute_effects(effects, &self.key, &self.service);
        }
    }

    fn undo_grant(&self, value: Arc<[u8]>) {
        let WaiterGuard { coordinator, key, request, service, .. } = self;
        let event = Event::UndoGrant { value, lease_ms: lease_ms_or_zero(&request.value_spec) };
        coordinator.execute_effects(coordinator.shards.feed_or_create(key, event, coordinator.now()), key, service);
    }

    /// Feeds an event of this call to its queue, executes the effects and returns the call's next action.
    fn feed_event(&self, event: Event) -> Option<NextAction> {
        let effects =
            self.coordinator.shards.feed(&self.key, event, Some(self.request.call), self.coordinator.now())?;
        self.apply_effects(effects)
    }

    fn apply_effects(&self, mut effects: Effects) -> Option<NextAction> {
        let next = effects.next.take();
        self.coordinator.execute_effects(effects, &self.key, &self.service);
        next
    }

    /// Handles an attempt that failed and left the call waiting.
    fn on_refused(&mut self, connection: u64, refusal: &AttemptRefusal) {
        let AttemptRefusal { value, arrival_us } = refusal;
        if self.wait_registration.is_some() {
            self.coordinator.on_holder_observed(&self.key, value.as_deref());
        } else if self.request.may_wait {
            let (request, key) = (&self.request, &self.key);
            let what = LockEventKind::Queued { level: request.level };
            self.coordinator.emit_event(what, key, request.value_spec.display_owner(), None, self.coordinator.now());
            self.wait_registration =
                self.coordinator.register_wait(request, key, connection, value.as_deref(), *arrival_us);
        }
    }

    async fn next_notification(&self) -> CallNotification {
        let Some(notify) = &self.notify else { return pending().await };
        loop {
            if let Some(notification) = self.coordinator.shards.take_notification(&self.key, self.request.call) {
                return notification;
            }
            notify.notified().await;
        }
    }

    /// Runs the call from `next` to its answer. Returns `None` if it was granted after its client disconnected.
    pub(super) async fn wait_for_answer(
        &mut self,
        ctx: &RequestContext<C>,
        next: &mut Option<NextAction>,
        stop_waiting: Option<&StopWaiting>,
        lease: Option<&FirstLease>,
        is_connected: impl Fn() -> bool,
    ) -> Option<AcquireResult> {
        let answer = self.run_attempts(ctx, next, stop_waiting).await;
        self.is_answered = true;
        self.wait_registration = None;
        let (coordinator, key, request, service) = (&self.coordinator, &self.key, &self.request, &self.service);
        let AcquireResult::Granted { grant, is_new } = &answer else { return Some(answer) };
        if let Some(lease) = lease.filter(|lease| lease.needs_renewal(coordinator)) {
            self.undelivered = is_new.then(|| grant.value.clone());
            let renewal = lease.renew(coordinator, (service, &ctx.user), (key, &grant.value), request.deadline);
            if !Box::pin(renewal).await {
                return Some(AcquireResult::Unavailable("the upstream did not confirm the lease in time".into()));
            }
            self.undelivered = None;
        }
        if coordinator.needs_grant_confirmation()
            && let Err(line) =
                Box::pin(coordinator.confirm_grant(key, (grant, *is_new), &request.value_spec, service)).await
        {
            return Some(AcquireResult::Failed(line.into()));
        }
        if !is_connected() {
            if (*is_new || injected_bug("undo-repeated-grant")) && grant.fence.0 > 0 {
                self.undo_grant(grant.value.clone());
            }
            return None;
        }
        Some(answer)
    }

    /// Sends attempts, and waits if allowed, until the call is answered.
    async fn run_attempts(
        &mut self,
        ctx: &RequestContext<C>,
        next: &mut Option<NextAction>,
        mut stop_waiting: Option<&StopWaiting>,
    ) -> AcquireResult {
        let coordinator = self.coordinator.clone();
        let mut attempt: Option<Detached<AttemptResult>> = None;
        let (mut retry_at, mut deadline) = (None, self.request.deadline);
        loop {
            match next.take() {
                Some(NextAction::Answer(answer)) => return answer,
                Some(NextAction::Attempt(rank_input, grant_step)) => {
                    attempt =
                        Some(Detached::new(&coordinator.background_tasks, self.attempt(ctx, (rank_input, grant_step))));
                }
                Some(NextAction::RetryAfterMs(after_ms)) => retry_at = Some(coordinator.now().plus_ms(after_ms)),
                None => {}
            }
            if self.notify.is_none() && attempt.is_none() {
                // The fast-path attempt did not settle the call, so it has moved to a queue.
                self.notify = Some(coordinator.shards.call_notify(&self.key, self.request.call));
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
                () = coordinator.sleep_until_some(wake_at), if wake_at.is_some() => {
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
        send_attempt(self.coordinator.clone(), self.key.clone(), self.request.clone(), attempt_input, ctx)
    }
}

impl LockService {
    /// `LOCK.ACQUIRE`
    pub(super) async fn acquire<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        args: &AcquireArgs,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        let by = ctx.client_identity();
        let tracker = self.track_request(std::slice::from_ref(&key), args.owner.as_bytes(), &by, args.wait_ms);
        let (reply, lease_ms) = self.run_acquire(ctx, &key, args, is_connected).await;
        tracker.finish(&reply, lease_ms);
        reply
    }

    /// Returns the reply and the lease of a grant in ms.
    async fn run_acquire<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        is_connected: impl Fn() -> bool,
    ) -> (LockReply, u64) {
        if args.binding != ConnectionBinding::None && !self.keepalives.has_room(key, args.owner.as_bytes()) {
            return (LockReply::Error(RENEWAL_MEMORY_FULL_ERROR.into()), 0);
        }
        let request = self.build_acquire_request(args, key, &ctx.user);
        let _limit_guard = match Box::pin(self.reserve_locks(ctx, std::slice::from_ref(key))).await {
            Ok(limit_guard) => limit_guard,
            Err(line) => return (LockReply::Error(line), 0),
        };
        let lease = FirstLease::new(lease_ms_or_zero(&request.value_spec), args.binding, self.now());
        let answer = self.wait_in_queue(ctx, key, request, None, Some(&lease), is_connected).await;
        (self.finish_acquire(ctx, key, args, &lease, answer).await, lease.lease_ms)
    }

    /// Whether `answer` can be sent as is, because neither [`WaiterGuard::wait_for_answer`] nor [`Self::finish_acquire`] would await
    /// anything.
    pub(super) fn is_answer_final(&self, answer: &AcquireResult, lease: Option<&FirstLease>) -> bool {
        let AcquireResult::Granted { is_new, .. } = answer else { return true };
        *is_new && !self.needs_grant_confirmation() && !lease.is_some_and(|lease| lease.needs_renewal(self))
    }

    /// Converts `answer` to a reply. `None` means that the client disconnected.
    pub(super) async fn finish_acquire<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: Option<AcquireResult>,
    ) -> LockReply {
        let Some(answer) = answer else { return LockReply::Nil };
        if let AcquireResult::Granted { grant, is_new: false } = &answer {
            Box::pin(self.enforce_max_hold(ctx, key, &args.owner, lease.lease_ms, &grant.value)).await;
        }
        self.acquire_reply(ctx, key, args, lease, answer)
    }

    /// Shortens the fresh lease of a repeated grant, so that it does not exceed `max_hold`.
    pub(super) async fn enforce_max_hold<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: &OwnerId,
        lease_ms: u64,
        value: &[u8],
    ) {
        let Some(left_ms) = self.remaining_hold_ms(key, &ctx.user, value) else { return };
        let fence = LockValue::parse(value).map(|fields| fields.fence);
        if left_ms < lease_ms {
            let extended = self.set_lease(&ctx.service, key, owner.as_bytes(), fence, left_ms.max(1), true).await;
            if let Err(error) = extended {
                tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
            }
        }
    }

    /// Runs a call through its queue to its answer. Returns `None` if it was granted after its client disconnected.
    pub(super) async fn wait_in_queue<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        mut request: AcquireRequest,
        stop_waiting: Option<&StopWaiting>,
        lease: Option<&FirstLease>,
        is_connected: impl Fn() -> bool,
    ) -> Option<AcquireResult> {
        // If the user has reached `max_waiting`, the call makes one attempt and does not wait.
        let mut limit_error = None;
        let _limit_guard = match request.may_wait.then(|| self.settings.users.reserve_wait(&ctx.user)) {
            Some(Err(line)) => {
                (request.may_wait, limit_error) = (false, Some(line));
                None
            }
            Some(Ok(limit_guard)) => limit_guard,
            None => None,
        };
        let (mut waiter, mut next, is_over_memory_limit) = {
            let EnqueueResult { notify, effects, is_over_memory_limit } =
                self.shards.enter(key, request.clone(), self.now());
            let is_over_memory_limit = is_over_memory_limit && request.may_wait;
            let mut waiter = WaiterGuard::for_fast_path(self, key, request, &ctx.service);
            waiter.notify = notify;
            let next = waiter.apply_effects(effects);
            (waiter, next, is_over_memory_limit)
        };
        let answer = waiter.wait_for_answer(ctx, &mut next, stop_waiting, lease, is_connected).await?;
        if let Some(line) = limit_error.filter(|_| answer == AcquireResult::NotGranted) {
            return Some(AcquireResult::Failed(line.into()));
        }
        if is_over_memory_limit && answer == AcquireResult::NotGranted {
            return Some(AcquireResult::Failed(WAITER_MEMORY_FULL_ERROR.into()));
        }
        Some(answer)
    }

    /// Builds the queue's request from the arguments, the matching rule and the user's limits.
    pub(super) fn build_acquire_request(&self, args: &AcquireArgs, key: &LockKey, user: &[u8]) -> AcquireRequest {
        let wait_ms = args.wait_ms.min(self.settings.max_wait_ms.get());
        let deadline = (wait_ms > 0).then(|| self.now().plus_ms(wait_ms));
        let (level, lease_ms, queue_max) = self.settings.lock_keys.read(|rules| {
            let rule = rules.find_enforced(&key.name, user);
            let level = args.level.or(rule.and_then(|rule| rule.level)).unwrap_or_default();
            (level, self.settings.lease_ms_for_rule(rule, args.ttl_ms), rule.and_then(|rule| rule.queue_max))
        });
        let lease_ms = self.settings.users.cap_lease_ms(user, lease_ms);
        let level = self.settings.users.limits(user).level_max.map_or(level, |max| level.min(max));
        AcquireRequest {
            call: self.next_call_id(),
            actor: Actor::Owner(args.owner.clone()),
            value_spec: ValueSpec::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone() },
            level,
            may_wait: wait_ms > 0,
            ticket_ms: 0,
            max_waiters_override: queue_max,
            position: deadline.and_then(|_| self.inherited_positions.take(key, args.owner.as_bytes(), self.now())),
            deadline,
        }
    }

    pub(super) fn acquire_reply<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: AcquireResult,
    ) -> LockReply {
        match answer {
            AcquireResult::Granted { grant, .. } => {
                let (lease_ms, start) = (lease.lease_ms, lease.start());
                self.record_grant(ctx, key, (&args.owner, grant.fence), lease_ms, self.now());
                let fence = grant.fence.0;
                if args.binding == ConnectionBinding::None {
                    ctx.keepalives.stop_renewing(self, key, &args.owner);
                    // Another connection of the owner may still renew the lock.
                    self.keepalives.request_recheck(key, args.owner.as_bytes());
                } else {
                    let (key, owner, service) = (key.clone(), args.owner.clone(), ctx.service.clone());
                    let left_ms = self.remaining_hold_ms(&key, &ctx.user, &grant.value);
                    let ends = left_ms.map(|left_ms| self.now().plus_ms(left_ms));
                    let (value, bond) = (grant.value, args.binding);
                    ctx.keepalives.start_renewing(
                        self,
                        RenewableGrant { key, owner, value, lease_ms, start, bond, hold_deadline: ends, service },
                    );
                }
                LockReply::Integer(i64::try_from(fence).unwrap_or(i64::MAX))
            }
            // Shutdown prevented the call from waiting.
            AcquireResult::NotGranted if args.wait_ms > 0 && self.shards.is_closing() => shutting_down(),
            AcquireResult::NotGranted => LockReply::Nil,
            AcquireResult::QueueFull { waiting } => LockReply::Error(format!(
                "QUEUEFULL '{key}' already has {waiting} waiters; raise max_queue or lower the load"
            )),
            AcquireResult::Failed(line) => LockReply::Error(line.to_string()),
            AcquireResult::NotSent(why) | AcquireResult::Unavailable(why) => {
                LockReply::Error(unavailable::error_with_outcome(why, CommandOutcome::NotGranted))
            }
            AcquireResult::ShuttingDown if self.shards.is_closing() => shutting_down(),
            // Waiting was disabled by a mode change, which counts as a timeout.
            AcquireResult::ShuttingDown => LockReply::Nil,
        }
    }
}

fn shutting_down() -> LockReply {
    LockReply::Error(unavailable::SHUTTING_DOWN.into())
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
pub(super) fn lease_ms_or_zero(form: &ValueSpec) -> u64 {
    form.lease_ms().unwrap_or(0)
}

/// Sends one attempt and reports its outcome to the call's queue.
fn send_attempt<C: Caller>(
    coordinator: Arc<LockService>,
    key: LockKey,
    request: AcquireRequest,
    (rank_input, grant_step): (RankInput, GrantStep),
    ctx: &RequestContext<C>,
) -> impl Future<Output = AttemptResult> + 'static {
    let (caller, service) = (ctx.caller.clone(), ctx.service.clone());
    async move {
        let _fault = PanicGuard::new(&coordinator, &key, grant_step.queue_id);
        let times = ScriptContext {
            active_fence: coordinator.current_hold_fence(&key),
            ..coordinator.script_times(&grant_step)
        };
        let script_args =
            AcquireAttempt { call: request.call, form: request.value_spec, level: request.level, rank_input };
        let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
        // If the owner holds the lock, this replaces its lease.
        let ticket = match &script_args.form {
            ValueSpec::Lock { owner, lease_ms, .. } => {
                Some(coordinator.keepalives.begin_extension(&key, owner.as_bytes(), *lease_ms, || coordinator.now()))
            }
            ValueSpec::SetNx { .. } => None,
        };
        let acquired =
            coordinator.store.acquire(&caller, &key, &script_args, &grant_step.offers, times, is_rule_key).await;
        if let Some(ticket) = ticket {
            ticket.finish(match &acquired {
                // The script leaves the lease unchanged for `ACQUIREALL`, but sets it for a resent call.
                Ok(AcquireScriptReply::Repeated(grant, before)) if grant.value == *before => LeaseOutcome::Unknown,
                acquired => LeaseOutcome::of(acquired, |acquired| matches!(acquired, AcquireScriptReply::Repeated(..))),
            });
        }
        coordinator.on_attempt_result(&key, script_args.call, &grant_step, acquired, &service)
    }
}

impl LockService {
    /// See [`ScriptContext::stands`]. Needed even if no failover is known yet, because sending the script may reveal one.
    pub(super) fn current_hold_fence(&self, key: &LockKey) -> Option<Fence> {
        self.holds
            .by_key
            .fence(key, self.now())
            .filter(|_| !injected_bug("new-fence-on-repeat-after-failover") || self.store.has_seen_failover())
    }

    /// Handles the outcome of the attempt that `call` sent with `grant_step`.
    pub(super) fn on_attempt_result<C: Caller>(
        self: &Arc<Self>,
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
        let Some(mut effects) = self.shards.feed(key, event, Some(call), self.now()) else {
            // A panic has aborted the queue meanwhile, and the call has been notified.
            return AttemptResult { next: None, refusal: None };
        };
        let next = effects.next.take();
        self.execute_effects(effects, key, service);
        AttemptResult { next, refusal }
    }
}
