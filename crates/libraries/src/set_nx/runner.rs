//! Runs `SET … NX`, `SETNX` and known lock scripts on lock keys through the wait queue. Falls back to the plain command if queueing fails.
//!
//! A `PXAT` or `EXAT` time is capped by a rule's `max_ttl` only to within the length of the wait. A waiting call gets nil at its turn if
//! that time has passed, or if the key has got another type. In a fallback, a known lock script runs as `SET … NX`.

use std::future::pending;
use std::ops::ControlFlow;
use std::slice;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, OptionFuture};
use lockgate_config::owner_pointer::owner_at;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::{Grant, MIN_UNIQUE_SET_NX_BYTES, ValueSpec};
use lockgate_locks::call::{
    Admission, Attempt, AttemptResult, CallIdGenerator, CallStage, FirstAttempt, GrantOrigin, GrantRecorder, Requester,
    StopWaiting, WaitContext, WaitResult, Waiters, continue_in_queue, finish_first_attempt, wait_in_queue,
};
use lockgate_locks::context::RequestContext;
use lockgate_locks::events::{CallTracker, EventStream, GrantKind, TrackedCall};
use lockgate_locks::freeze::ensure_not_frozen_since;
use lockgate_locks::logic::queue::{AcquireRequest, AcquireResult, Principal};
use lockgate_locks::value::set_nx_lease_ms;
use lockgate_locks::wait_queues::entry::NextAction;
use lockgate_locks::wait_queues::{InheritedQueuePositions, WaitQueues};
use lockgate_node::Node;
use lockgate_node::error::{LockError, is_permission_error};
use lockgate_node::settings::{LeaseLimit, LimitSetting, LockKeyRule};
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxSyntax};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{ScriptReply, StoreError, plain};
use lockgate_upstream::connect::is_max_clients_error;

use super::request::{FairRole, SetNxRequest, SetNxResult};
use crate::admission::{AttemptForm, LibraryAttempt, Stops, Verdict};
use crate::detection::Learner;
use crate::fair::FairKeys;
use crate::logic::fair::{ContenderId, Turn, delay_limit_ms};

/// Runs the `SET NX` calls on lock keys.
pub struct SetNxRunner {
    pub node: Arc<Node>,
    pub call_ids: Arc<CallIdGenerator>,
    pub inherited_positions: Arc<InheritedQueuePositions>,
    pub wait_queues: Arc<WaitQueues>,
    pub admission: Arc<Admission>,
    pub waiters: Arc<Waiters>,
    pub grants: Arc<GrantRecorder>,
    pub fair: Arc<FairKeys>,
    pub learner: Arc<Learner>,
    pub stream: EventStream,
}

impl SetNxRunner {
    /// The user's limits cap the lease and the priority instead of refusing the call, because a lock library could not handle the error.
    pub fn admit(&self, user: &[u8], key: &LockKey, set_nx: &mut SetNxRequest) -> Result<(), LockError> {
        self.admission.node.membership.record_lock_traffic();
        self.admission.ensure_audit_log_writable()?;
        let users = &self.node.settings.user_limits;
        if users.has_limits() {
            set_nx.lease = users.cap_set_nx_lease(user, set_nx.lease, self.node.clock.now_unix_ms());
            set_nx.priority = users.quota_of(user).priority_max.map_or(set_nx.priority, |max| set_nx.priority.min(max));
        }
        // An absolute expiry can be later by the time of the wait, like one that a rule has capped.
        let grant_by_ms = || self.node.clock.now_unix_ms().saturating_add(set_nx.wait_ms);
        if let Some(max_ms) = set_nx.quorum_limit_ms
            && set_nx_lease_ms(set_nx.lease, grant_by_ms()).is_some_and(|lease_ms| lease_ms > max_ms)
        {
            return Err(LeaseLimit { max_ms, setting: LimitSetting::MaxTtl }.to_error(&key.name));
        }
        Ok(())
    }

    #[inline]
    pub(super) fn attempt_on<'a>(&'a self, key: &'a LockKey, set_nx: &SetNxRequest) -> LibraryAttempt<'a> {
        LibraryAttempt { store: &self.node.store, key, stops: Stops::All, priority: set_nx.priority }
    }

    /// Explains the refusal of a call that arrived at `since`.
    #[inline]
    fn ensure_not_stopped_since(
        &self,
        key: &LockKey,
        set_nx: &SetNxRequest,
        since: MonotonicTime,
    ) -> Result<(), LockError> {
        ensure_not_frozen_since(&self.node.store, key, &|| set_nx.priority, self.node.clock.to_instant(since))?;
        self.attempt_on(key, set_nx).ensure_not_stopped()
    }
}

#[inline]
pub fn set_nx_from_rule(runner: &SetNxRunner, key: &LockKey, rule: &LockKeyRule, args: &SetNxArgs<'_>) -> SetNxRequest {
    let SetNxRunner { node, fair, .. } = runner;
    let Node { clock, settings, .. } = &**node;
    if rule.detects {
        runner.learner.on_lock_attempt(key, args.value);
    }
    let wait_ms = settings.cap_wait_ms(rule.set_nx_wait_ms);
    // Only an absolute expiry needs the clock.
    let is_absolute = matches!(args.lease, SetNxExpiry::AtUnixMs(_));
    let latest_ms = if is_absolute { clock.now_unix_ms().saturating_add(wait_ms) } else { 0 };
    let lease = rule.set_nx_lease(args.lease, latest_ms);
    let mut set_nx = SetNxRequest {
        value: args.value.into(),
        pointed_owner: settings.lock_keys.owner_pointer(key).map(|pointer| owner_at(&pointer, args.value).into()),
        lease,
        quorum_limit_ms: settings.quorum_limit_ms(rule),
        command_form: args.syntax,
        rule_pattern: rule.name.clone(),
        wait_ms,
        priority: rule.default_priority.unwrap_or_default(),
        ticket_ms: rule.poller_reservation_ms,
        max_waiters: rule.max_waiters,
        fair_role: None,
        follows_blocking_command: false,
    };
    if set_nx.is_plain_set() {
        set_nx.wait_ms = 0;
        set_nx.ticket_ms = 0;
    } else if let Some(hold_ms) = rule.fair_hold_ms {
        let found = fair.table().find_contender(
            key.cached_hash(),
            args.value,
            || ContenderId::new(args.value, None),
            || clock.now(),
        );
        let found = found.filter(|(contender, turn)| contender.first_attempt.is_some() || *turn != Turn::First);
        set_nx.fair_role =
            Some(found.map_or(FairRole::Unopposed, |(contender, _)| FairRole::Contender(contender.into())));
        set_nx.wait_ms = match set_nx.is_retry() {
            true => settings.cap_wait_ms(delay_limit_ms(hold_ms, set_nx_lease_ms(lease, latest_ms))),
            false => 0,
        };
    }
    set_nx
}

/// Builds the wait queue's request for a `SET NX`. If `may_queue` is false, the request neither waits nor keeps a queue position.
#[inline]
pub fn build_request(runner: &SetNxRunner, key: &LockKey, set_nx: &SetNxRequest, may_queue: bool) -> AcquireRequest {
    let SetNxRunner { node, call_ids, inherited_positions, .. } = runner;
    let Node { clock, .. } = &**node;
    let call = call_ids.next();
    let value = &set_nx.value;
    let lease = set_nx.lease;
    let (wait_ms, ticket_ms) = if may_queue { (set_nx.wait_ms, set_nx.ticket_ms) } else { (0, 0) };
    // Do not wait beyond an absolute expiry time.
    let useful_ms = match lease {
        SetNxExpiry::AtUnixMs(at_ms) => at_ms.saturating_sub(clock.now_unix_ms()),
        _ => u64::MAX,
    };
    // A client can take over its queue position from another node only if its value is long enough to identify it.
    let may_inherit = inherited_positions.has_entries() && value.len() >= MIN_UNIQUE_SET_NX_BYTES;
    AcquireRequest {
        call,
        caller: if ticket_ms > 0 { Principal::Poller(value.clone()) } else { Principal::Call(call) },
        value_spec: ValueSpec::SetNx { value: value.clone(), lease },
        priority: set_nx.priority,
        may_wait: wait_ms > 0,
        ticket_ms,
        max_waiters_override: set_nx.max_waiters,
        inherited_position: if may_inherit { inherited_positions.take(key, value, clock.now()) } else { None },
        is_standby: false,
        version: None,
        alternative: None,
        deadline: (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms.min(useful_ms))),
        client: None,
    }
}

/// Begins the first attempt of a `SET NX`. Returns `None`, and changes nothing, if the call needs a future from the start.
#[inline(always)]
pub fn begin(
    runner: &SetNxRunner,
    user: &[u8],
    key: &LockKey,
    set_nx: &SetNxRequest,
    now: MonotonicTime,
) -> Option<Attempt> {
    let may_queue = set_nx.wait_ms > 0
        || set_nx.ticket_ms > 0
        || set_nx.contender().is_some()
        || runner.inherited_positions.has_entries();
    // The permission for `SETNX`, and `max_locks`, need a round trip first.
    if may_queue || set_nx.command_form == SetNxSyntax::SetNx || runner.node.settings.user_limits.has_lock_limit(user) {
        return None;
    }
    // An attempt takes its value for its owner, and a refusal for its answer.
    if set_nx.pointed_owner.is_some() || set_nx.is_plain_set() || runner.attempt_on(key, set_nx).may_be_stopped() {
        return None;
    }
    Attempt::on_idle_key(&runner.wait_queues, key, true, build_request(runner, key, set_nx, false), now)
}

/// Handles the reply to the attempt that [`begin`] returned. Returns the key and the answer, or what the call needs in order to go on.
#[inline(always)]
pub fn finish(
    runner: &SetNxRunner,
    ctx: &RequestContext,
    attempt: Attempt,
    set_nx: &SetNxRequest,
    reply: Result<ScriptReply, StoreError>,
    now: MonotonicTime,
) -> ControlFlow<(LockKey, SetNxResult), Box<FirstAttempt>> {
    let result = match finish_first_attempt(&runner.waiters, &attempt, reply, None, &ctx.service_link) {
        // The answer to a refusal during a freeze or a guard depends on a read.
        ControlFlow::Break(AcquireResult::NotGranted)
            if runner.ensure_not_stopped_since(&attempt.key, set_nx, attempt.started_at()).is_err() =>
        {
            let next_action = Some(NextAction::Answer(AcquireResult::NotGranted));
            AttemptResult { next_action, refusal: None, has_queue: false }
        }
        ControlFlow::Break(answer) => {
            let rule_pattern = Some(set_nx.rule_pattern.clone());
            let tracker =
                attempt.track_after_reply(&runner.stream, &runner.node.clock, ctx.client_identity(), rule_pattern);
            let call = SetNxCall { runner, ctx, key: &attempt.key, set_nx, arrived_at: attempt.started_at() };
            let result = call.record_result(Ok(Some(answer)), now);
            tracker.finish_set_nx(&result, now);
            return ControlFlow::Break((attempt.key, result));
        }
        ControlFlow::Continue(result) => result,
    };
    ControlFlow::Continue(Box::new(FirstAttempt { attempt, result }))
}

pub struct SetNxCall<'a> {
    pub runner: &'a SetNxRunner,
    pub ctx: &'a RequestContext,
    pub key: &'a LockKey,
    pub set_nx: &'a SetNxRequest,
    pub arrived_at: MonotonicTime,
}

impl SetNxCall<'_> {
    /// Runs the `SET NX` to completion, continuing from `stage`.
    pub async fn run(&self, stage: CallStage, requester: &dyn Requester) -> SetNxResult {
        let runner = self.runner;
        let tracker = self.track();
        let result = self.run_if_admitted(stage, requester).await;
        tracker.finish_set_nx(&result, runner.node.clock.now());
        result
    }

    /// The lock script refuses the call during a freeze or a guard. The admission only decides whether the client may be told nil. It is
    /// asked first, so that a call which fails does not count as a waiter afterwards.
    async fn run_if_admitted(&self, stage: CallStage, requester: &dyn Requester) -> SetNxResult {
        let SetNxCall { runner, ctx, key, set_nx, arrived_at } = *self;
        let attempt = runner.attempt_on(key, set_nx);
        let has_ticket =
            || runner.wait_queues.read_queue(key, |queue| queue.rank_of(&set_nx.value)).flatten().is_some();
        let is_waiting = set_nx.is_retry() || (set_nx.ticket_ms > 0 && has_ticket());
        if matches!(stage, CallStage::Admitted)
            && set_nx.blocking_ms() == 0
            && attempt.may_be_stopped()
            && let Verdict::Fail(stop) = Box::pin(attempt.admit(AttemptForm::SetNx, is_waiting, &ctx.client_link)).await
        {
            return Err(stop);
        }
        let is_granted = self.run_with_retries(stage, requester).await?;
        if !is_granted
            && let Err(stop) = runner.ensure_not_stopped_since(key, set_nx, arrived_at)
            && let Verdict::Fail(stop) =
                Box::pin(attempt.judge(stop, AttemptForm::SetNx, is_waiting, &ctx.service_link)).await
        {
            return Err(stop);
        }
        Ok(is_granted)
    }

    pub(super) fn track(&self) -> CallTracker<'_> {
        self.runner.stream.track(
            &self.runner.node.clock,
            TrackedCall {
                keys: slice::from_ref(self.key),
                owner: self.set_nx.owner(),
                is_library: true,
                client: self.ctx.client_identity(),
                rule_pattern: Some(self.set_nx.rule_pattern.clone()),
                wait_ms: self.set_nx.blocking_ms(),
                arrived_at: self.arrived_at,
                is_counted_after_reply: false,
            },
        )
    }

    /// Runs the call, and falls back to a plain `SET NX` if it cannot be queued. If the upstream was unreachable, retries once it recovers.
    pub(super) async fn run_with_retries(&self, stage: CallStage, requester: &dyn Requester) -> SetNxResult {
        let mut result = match stage {
            CallStage::Refused(error) => return Err(*error),
            // Send the plain SETNX, so that the client gets the upstream's own permission error.
            CallStage::Admitted if self.lacks_setnx_permission().await => {
                return Box::pin(self.send_without_script()).await;
            }
            CallStage::Admitted => match self.set_nx.contender() {
                Some(contender) => Box::pin(self.run_in_turn(*contender, requester)).await,
                None => self.acquire_or_wait(requester, requester.check_self_deadlock()).await,
            },
            CallStage::Attempted(first) => {
                let wait = WaitContext { ctx: self.ctx, requester, lease: None, stop_waiting: None };
                let answer = continue_in_queue(&self.runner.waiters, first, &wait).await;
                self.record_result(answer, self.runner.node.clock.now())
            }
        };
        // A call that may wait has already been retried by its queue until its deadline, so it is not retried here.
        if self.set_nx.wait_ms > 0 && self.set_nx.fair_role.is_none() && never_reached_upstream(&result) {
            return result;
        }
        loop {
            if matches!(result, Err(LockError::CannotQueue(_))) {
                requester.on_script_rejected();
                if self.runner.node.settings.live.allows_plain_set_nx() {
                    record_set_nx_fallback(self.runner, self.key);
                    result = Box::pin(self.send_without_script()).await;
                }
            }
            if !never_reached_upstream(&result)
                || !requester.wait_for_upstream().await
                || self.ctx.client_link.check_abandoned(self.key)
            {
                return result;
            }
            self.runner.admission.ensure_audit_log_writable()?;
            result = self.acquire_or_wait(requester, None).await;
        }
    }

    /// Whether the upstream's ACL denies this client `SETNX`. The lock script runs `SET` instead, so it would bypass that check.
    async fn lacks_setnx_permission(&self) -> bool {
        self.set_nx.command_form == SetNxSyntax::SetNx
            && !self.ctx.authorizer.uses_local_users()
            && !Box::pin(plain::is_setnx_permitted(&self.ctx.client_link, &self.key.name)).await
    }

    /// Acquires the lock, waiting if allowed. Stops waiting if `own_holds` reports a lock that the waiting connection itself holds.
    async fn acquire_or_wait(
        &self,
        requester: &dyn Requester,
        own_holds: Option<LocalBoxFuture<'_, bool>>,
    ) -> SetNxResult {
        let mut wait = WaitContext { ctx: self.ctx, requester, lease: None, stop_waiting: None };
        if self.set_nx.fair_role.is_some() {
            return self.enter_queue(false, &wait).await;
        }
        if self.set_nx.wait_ms == 0 {
            return self.enter_queue(true, &wait).await;
        }
        // Try once without waiting. If the lock is free, that saves checking the connection's other locks.
        if own_holds.is_some() && self.enter_queue(false, &wait).await? {
            return Ok(true);
        }
        let default_stop = StopWaiting::default();
        let stop_waiting = requester.stop_waiting_signal().unwrap_or(&default_stop);
        wait.stop_waiting = Some(stop_waiting);
        // Signal the call to stop instead of dropping it. The lock that `own_holds` found may be this call's own grant, whose reply is
        // still in flight on another link.
        let stop_if_pointless = async {
            tokio::select! {
                biased;
                _ = self.runner.node.compatibility.wait_until_incompatible() => {}
                Some(true) = OptionFuture::from(own_holds) => {}
            }
            stop_waiting.trigger();
            pending().await
        };
        tokio::select! {
            biased;
            result = self.enter_queue(true, &wait) => result,
            never = stop_if_pointless => never,
        }
    }

    pub(super) async fn enter_queue(&self, may_queue: bool, wait: &WaitContext<'_>) -> SetNxResult {
        self.run_request(build_request(self.runner, self.key, self.set_nx, may_queue), wait).await
    }

    pub(super) async fn run_request(&self, request: AcquireRequest, wait: &WaitContext<'_>) -> SetNxResult {
        let SetNxCall { runner, ctx, key, .. } = *self;
        let _limit_guard = runner.admission.reserve_lock_quota(ctx, slice::from_ref(key)).await?;
        let answer = wait_in_queue(&runner.waiters, key, request, wait).await;
        self.record_result(answer, runner.node.clock.now())
    }

    /// Converts the wait queue's answer into the result of the `SET NX`, and records the hold if it was granted.
    fn record_result(&self, answer: WaitResult, now: MonotonicTime) -> SetNxResult {
        let SetNxCall { runner, key, set_nx, .. } = *self;
        let answer = match answer {
            Ok(Some(answer)) => answer,
            // A user with too many waiters gets nil, so that the client polls again.
            Ok(None) | Err(LockError::WaitLimit { .. }) => return Ok(false),
            Err(error) => return Err(error),
        };
        match answer {
            AcquireResult::Granted { .. } => {
                self.record_grant(now);
                if matches!(set_nx.fair_role, Some(FairRole::Unopposed)) {
                    runner.fair.record_granted_attempt(key, &set_nx.value);
                }
                Ok(true)
            }
            AcquireResult::NotGranted if matches!(set_nx.fair_role, Some(FairRole::Unopposed)) => {
                runner.fair.record_refused_attempt(key, &set_nx.value, now, None);
                Ok(false)
            }
            // Shutdown also gives nil, because a lock library then retries, and reaches another node.
            AcquireResult::NotGranted | AcquireResult::Replaced | AcquireResult::ShuttingDown => Ok(false),
            AcquireResult::Superseded { .. } | AcquireResult::LookAgain | AcquireResult::Deadlock(_) => {
                unreachable!("a SET NX has no version and no alternative, and gets nil in a deadlock")
            }
            AcquireResult::QueueFull { waiting } => Err(LockError::QueueFull { key: key.clone(), waiting }),
            // The plain command may still work if the client may not run the script or access the companion keys, or if the upstream has no
            // room for another link.
            AcquireResult::Failed(line) if is_permission_error(&line) || is_max_clients_error(line.as_bytes()) => {
                Err(LockError::CannotQueue(key.clone()))
            }
            AcquireResult::Failed(line) => Err(LockError::Relayed(line.to_string())),
            AcquireResult::NotSent(why) => Err(LockError::unavailable(why, CommandOutcome::NotSet)),
            AcquireResult::Unavailable(why) => Err(LockError::unavailable(why, CommandOutcome::MaybeSet)),
        }
    }

    #[inline]
    fn record_grant(&self, now: MonotonicTime) {
        let SetNxCall { runner, ctx, key, set_nx, arrived_at } = *self;
        let waited_us = (set_nx.blocking_ms() > 0).then(|| now.micros_since(arrived_at));
        let lease_ms = set_nx_lease_ms(set_nx.lease, runner.node.clock.unix_ms_at(now));
        runner.grants.record(key, GrantKind::SetNx { value: &set_nx.value }, &ctx.client, lease_ms, waited_us, now);
    }

    /// Sends the client's `SET NX` as it is, without the lock script. A grant is still replicated and recorded like any other.
    async fn send_without_script(&self) -> SetNxResult {
        let SetNxCall { runner, ctx, key, set_nx: &SetNxRequest { ref value, lease, command_form, .. }, .. } = *self;
        // Check the audit log again, because it may have become blocked while the call waited.
        runner.admission.ensure_audit_log_writable()?;
        runner.node.store.freezes().wait_until_loaded().await;
        if runner.attempt_on(key, self.set_nx).ensure_not_stopped().is_err() {
            return Ok(false);
        }
        if !runner
            .node
            .store
            .send_native_set_nx(
                (&ctx.client_link, &ctx.service_link),
                key,
                &SetNxArgs { key: &key.name, value, lease, syntax: command_form },
            )
            .await?
        {
            return Ok(false);
        }
        let grant = Grant { fence: Fence(0), value: value.clone() };
        let spec = ValueSpec::SetNx { value: value.clone(), lease };
        if runner.grants.needs_confirmation(key, &spec) {
            let pending = runner.grants.begin_confirmation(key, (&grant, GrantOrigin::New), &spec, &ctx.service_link);
            pending.confirm().await.map_err(|why| pending.to_error(why))?;
            pending.commit();
        }
        self.record_grant(runner.node.clock.now());
        Ok(true)
    }
}

fn record_set_nx_fallback(runner: &SetNxRunner, key: &LockKey) {
    runner.stream.emit(lockgate_locks::events::Event::SetNxFellBack { key }, runner.node.clock.now());
}

/// Whether the call never reached the upstream, so that it can be repeated.
fn never_reached_upstream(result: &SetNxResult) -> bool {
    matches!(result, Err(LockError::Unavailable { outcome: CommandOutcome::NotSet, .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_config as config;
    use lockgate_node::settings::LockKeyRules;
    use std::time::Duration;

    fn rule(change: impl FnOnce(&mut config::RuleConfig)) -> LockKeyRule {
        let mut rule = config::RuleConfig::for_pattern("*");
        change(&mut rule);
        LockKeyRules::from_config(&[rule]).all().next().unwrap().clone()
    }

    #[test]
    fn a_lease_stays_as_the_client_wrote_it_unless_the_rule_says_otherwise() {
        let silent = rule(|_| ());
        for lease in [SetNxExpiry::Never, SetNxExpiry::AfterMs(u64::from(u32::MAX)), SetNxExpiry::AtUnixMs(5)] {
            assert_eq!(silent.set_nx_lease(lease, 1000), lease);
        }
        let strict = rule(|rule| {
            rule.default_ttl = Some(Duration::from_secs(90));
            rule.max_ttl = Some(Duration::from_secs(60));
        });
        assert_eq!(strict.set_nx_lease(SetNxExpiry::Never, 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.set_nx_lease(SetNxExpiry::AfterMs(60_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.set_nx_lease(SetNxExpiry::AfterMs(5), 1000), SetNxExpiry::AfterMs(5));
        assert_eq!(strict.set_nx_lease(SetNxExpiry::AtUnixMs(61_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.set_nx_lease(SetNxExpiry::AtUnixMs(61_000), 1000), SetNxExpiry::AtUnixMs(61_000));
        let only_max = rule(|rule| rule.max_ttl = Some(Duration::from_secs(60)));
        assert_eq!(
            only_max.set_nx_lease(SetNxExpiry::Never, 0),
            SetNxExpiry::Never,
            "a call without a lease is not capped"
        );
    }
}
