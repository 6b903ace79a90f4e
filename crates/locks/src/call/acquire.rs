//! `LOCK.ACQUIRE`: turns the arguments into a request for the wait queue, and its answer into a reply.

use std::ops::ControlFlow;
use std::pin::pin;
use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId, PriorityLevel};
use lockgate_core::locks::wait::NO_CONNECTION;
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_core::value::mode_of;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply, array, integer};
use lockgate_node::settings::LockKeyRule;
use lockgate_resp::commands::lock_args::{AcquireArgs, LockConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{ScriptReply, StoreError};

use super::admission::Admission;
use super::attempt::Attempt;
use super::grants::GrantRecorder;
use super::ids::CallIdGenerator;
use super::requester::Requester;
use super::stage::{CallStage, FirstAttempt, Submitter};
use super::update::Updater;
use super::waiter::{WaitContext, Waiter, Waiters, finish_first_attempt, lease_ms_or_zero};
use crate::confirmation::LeaseConfirmation;
use crate::context::RequestContext;
use crate::events::{CallTracker, EventStream, GrantKind, TrackedCall};
use crate::freeze::ensure_not_frozen_since;
use crate::holds::{Holds, KeepaliveRegistry};
use crate::logic::queue::{AcquireRequest, AcquireResult, Principal};
use crate::queue_driver::QueueDriver;
use crate::renewal::{InitialLease, RenewableGrant, Renewals};
use crate::value::parse_fence;
use crate::wait_queues::{InheritedQueuePositions, WaitQueues};

/// Runs `LOCK.ACQUIRE`, `LOCK.ACQUIREALL` and `LOCK.ACQUIREANY`.
pub struct Acquirer {
    pub node: Arc<Node>,
    pub call_ids: Arc<CallIdGenerator>,
    pub inherited_positions: Arc<InheritedQueuePositions>,
    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
    pub holds: Arc<Holds>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub renewals: Arc<Renewals>,
    pub confirmation: Arc<LeaseConfirmation>,
    pub admission: Arc<Admission>,
    pub waiters: Arc<Waiters>,
    pub grants: Arc<GrantRecorder>,
    pub updater: Arc<Updater>,
    pub stream: EventStream,
}

/// Begins the first attempt of a `LOCK.ACQUIRE`, and returns it with the pattern of the rule that matches `key`. Returns `None`, and changes
/// nothing, if the call needs a future from the start.
#[inline(always)]
pub fn begin(
    acquirer: &Acquirer,
    Submitter { user, waiting_client, follows_blocking_call, .. }: Submitter<'_>,
    key: &LockKey,
    args: &AcquireArgs,
    now: MonotonicTime,
) -> Option<(Attempt, Option<Arc<str>>)> {
    // A resumed hold, a version and `max_locks` need a round trip first. Repeating a renewed lock changes its renewal while the attempt is
    // in flight.
    let may_begin_wait = || {
        waiting_client.is_some()
            && acquirer.node.settings.cap_wait_ms(args.wait_ms) > 0
            && acquirer.node.settings.user_limits.quota_of(user).waiting_calls_max.is_none()
            && !acquirer.inherited_positions.has_entries()
    };
    let needs_future = (args.wait_ms > 0 && !may_begin_wait())
        // The grant of the call before this one is not final until it is confirmed.
        || (follows_blocking_call && acquirer.grants.need_all_confirmation())
        || args.fence.is_some()
        || args.version.is_some()
        || acquirer.node.store.leases().may_be_guarded(key)
        || acquirer.node.settings.user_limits.has_lock_limit(user)
        || acquirer.keepalives.is_renewed(key, args.owner.as_bytes());
    if needs_future {
        return None;
    }
    let (mut request, rule_pattern, is_rule_key) = acquirer.node.settings.lock_keys.read(|rules| {
        let rule = rules.find(&key.name, user);
        let is_rule_key = rule.is_some_and(|rule| !rule.detects) || rules.matches(&key.name);
        (build_request(acquirer, args, key, user, rule), rule.map(|rule| rule.name.clone()), is_rule_key)
    });
    request.client = waiting_client.filter(|_| request.may_wait).cloned();
    Some((Attempt::on_idle_key(&acquirer.wait_queues, key, is_rule_key, request, now)?, rule_pattern))
}

/// Handles the reply to the attempt that [`begin`] returned. Returns the answer, or what the call needs in order to go on.
#[inline(always)]
pub fn finish(
    acquirer: &Arc<Acquirer>,
    ctx: &RequestContext,
    attempt: Attempt,
    args: AcquireArgs,
    rule_pattern: Option<Arc<str>>,
    reply: Result<ScriptReply, StoreError>,
    now: MonotonicTime,
) -> ControlFlow<CallResult, (AcquireArgs, Box<FirstAttempt>)> {
    let lease = InitialLease::new(lease_ms_or_zero(&attempt.args.value_spec), args.binding, attempt.started_at());
    let answer = match finish_first_attempt(&acquirer.waiters, &attempt, reply, Some(&lease), &ctx.service_link) {
        ControlFlow::Break(answer) => answer,
        ControlFlow::Continue(result) => {
            return ControlFlow::Continue((args, Box::new(FirstAttempt { attempt, result })));
        }
    };
    let tracker =
        attempt.track_after_reply(&acquirer.stream, &acquirer.node.clock, ctx.client_identity(), rule_pattern);
    let call = AcquireCall { acquirer, ctx, key: &attempt.key, args: &args, arrived_at: attempt.started_at() };
    let result = call.record_and_reply(&lease, answer, now);
    tracker.finish(&result, now);
    acquirer.admission.record_denial(ctx, Some(&attempt.key), &result);
    ControlFlow::Break(result)
}

#[derive(Clone, Copy)]
pub struct AcquireCall<'a> {
    pub acquirer: &'a Arc<Acquirer>,
    pub ctx: &'a RequestContext,
    pub key: &'a LockKey,
    pub args: &'a AcquireArgs,
    pub arrived_at: MonotonicTime,
}

impl AcquireCall<'_> {
    /// Runs the `LOCK.ACQUIRE` to completion, continuing from `stage`.
    pub async fn run(&self, stage: CallStage, requester: &dyn Requester) -> CallResult {
        let result = match stage {
            // A call that failed admission is not counted as a request, unless it failed because renewals have reached their memory limit.
            CallStage::Refused(error) if !matches!(*error, LockError::RenewalMemoryFull) => Err(*error),
            stage => {
                let call = pin!(self.run_tracked(stage, requester));
                self.acquirer.admission.run_while_upstream_compatible(self.args.wait_ms > 0, call).await
            }
        };
        self.acquirer.admission.record_denial(self.ctx, Some(self.key), &result);
        result
    }

    async fn run_tracked(&self, stage: CallStage, requester: &dyn Requester) -> CallResult {
        let Acquirer { node, stream, .. } = &**self.acquirer;
        let tracker = self.is_tracked().then(|| stream.track(&node.clock, self.tracked_call()));
        let mut lease = InitialLease::new(0, self.args.binding, self.arrived_at);
        let result = self.acquire(stage, &mut lease, requester).await;
        self.report_result(tracker, &result, node.clock.now());
        result
    }

    /// Whether events and statistics follow the call from its arrival. A renewal is no request, and a standby's wait is no wait.
    pub(super) fn is_tracked(&self) -> bool {
        self.args.fence.is_none() && !self.args.is_standby
    }

    pub(super) fn tracked_call(&self) -> TrackedCall<'_> {
        let AcquireCall { acquirer, ctx, key, args, arrived_at } = *self;
        let settings = &acquirer.node.settings;
        TrackedCall {
            keys: slice::from_ref(key),
            owner: args.owner.as_bytes(),
            is_library: false,
            client: ctx.client_identity(),
            rule_pattern: settings.lock_keys.matching_pattern(&key.name, &ctx.user),
            wait_ms: settings.cap_wait_ms(args.wait_ms),
            arrived_at,
            is_counted_after_reply: false,
        }
    }

    /// Ends the tracking of the call. A standby counts only when it is granted, as a call that has not waited.
    pub(super) fn report_result(&self, tracker: Option<CallTracker<'_>>, result: &CallResult, now: MonotonicTime) {
        let Acquirer { node, stream, .. } = &**self.acquirer;
        if let Some(tracker) = tracker {
            tracker.finish(result, now);
        } else if self.args.is_standby && result.as_ref().is_ok_and(|reply| !matches!(reply, LockReply::Nil)) {
            let call = TrackedCall { wait_ms: 0, arrived_at: now, ..self.tracked_call() };
            stream.track(&node.clock, call).finish(result, now);
        }
    }

    /// Acquires the lock, waiting if allowed. Stores the lease in `lease` as soon as its length is known.
    async fn acquire(&self, stage: CallStage, lease: &mut InitialLease, requester: &dyn Requester) -> CallResult {
        let AcquireCall { acquirer, ctx, key, args, .. } = *self;

        if let (CallStage::Admitted, Some(fence)) = (&stage, args.fence) {
            let lease_ms = args.cap_lease_ms(acquirer.node.settings.lease_ms_for_key(key, &ctx.user, args.ttl_ms));
            *lease = InitialLease::new(lease_ms, args.binding, acquirer.node.clock.now());
            let answer = Box::pin(acquirer.updater.resume_hold(ctx, key, &args.owner, fence, lease_ms)).await?;
            return self.record_and_reply(lease, answer, acquirer.node.clock.now());
        }
        // The script would grant a holder's repeat, although that hold may have ended before the failover.
        if matches!(stage, CallStage::Admitted) {
            acquirer.confirmation.ensure_may_grant(key, args.wait_ms > 0)?;
        }
        let mut waiter = self.enter_queue(stage).await?;
        *lease = InitialLease::new(waiter.lease_ms(), args.binding, self.arrived_at);
        if args.wait_ms > 0 {
            ctx.keepalives.warn_if_shared(key, &args.owner, &ctx.client);
        }
        let answer =
            waiter.wait_for_answer(&WaitContext { ctx, requester, lease: Some(lease), stop_waiting: None }).await;
        let _limits = waiter.leave();
        self.conclude(lease, answer?).await
    }

    /// Adds the call to its queue, unless its first attempt has put it there.
    pub(super) async fn enter_queue(&self, stage: CallStage) -> Result<Waiter, LockError> {
        let AcquireCall { acquirer, ctx, key, args, .. } = *self;
        let connection = if args.is_async { NO_CONNECTION } else { ctx.session_id };
        match stage {
            CallStage::Refused(error) => Err(*error),
            CallStage::Admitted => {
                let request = self.build_request();
                let hold_key = key.for_mode(args.mode, args.owner.as_bytes());
                let quota = acquirer.admission.reserve_lock_quota(ctx, slice::from_ref(&hold_key)).await?;
                if let Some(version) = args.version {
                    Box::pin(acquirer.waiters.versions.admit(ctx, key, &args.owner, version, request.deadline)).await?;
                }
                Ok(Waiter::enter(&acquirer.waiters, key, request, ctx, connection).with_quota(quota))
            }
            CallStage::Attempted(first) => Ok(Waiter::after_first_attempt(&acquirer.waiters, *first, ctx, connection)),
        }
    }

    /// Turns the answer of a call that has left its queue into its reply.
    pub(super) async fn conclude(&self, lease: &InitialLease, answer: Option<AcquireResult>) -> CallResult {
        let AcquireCall { acquirer, ctx, key, args, .. } = *self;
        let Some(answer) = answer else { return Ok(LockReply::Nil) };
        let mut shortened_ms = None;
        if let AcquireResult::Granted { grant, is_new: false, .. } = &answer
            && acquirer.node.settings.is_limited(args.is_exempt)
        {
            shortened_ms =
                Box::pin(enforce_max_hold(acquirer, ctx, key, &args.owner, lease.lease_ms, &grant.value)).await;
        }
        let reply = self.record_and_reply(lease, answer, acquirer.node.clock.now());
        match shortened_ms {
            Some(left_ms) if args.required_ttl_ms().is_some() => {
                Err(LockError::HoldLimit { key: key.clone(), left_ms })
            }
            _ => reply,
        }
    }

    #[inline]
    pub fn build_request(&self) -> AcquireRequest {
        let AcquireCall { acquirer, ctx, key, args, .. } = *self;
        let user = &*ctx.user;
        acquirer
            .node
            .settings
            .lock_keys
            .read(|rules| build_request(acquirer, args, key, user, rules.find(&key.name, user)))
    }

    /// Converts the wait queue's answer into the client's reply. A grant is also recorded.
    pub fn record_and_reply(&self, lease: &InitialLease, answer: AcquireResult, now: MonotonicTime) -> CallResult {
        let AcquireCall { acquirer, key, args, .. } = *self;

        match answer {
            AcquireResult::Granted { grant, is_new, .. } => {
                let reply = match args.reports_ttl {
                    true => array([integer(grant.fence.0), integer(self.granted_ms(lease.lease_ms, &grant, is_new))]),
                    false => integer(grant.fence.0),
                };
                self.record_grant(lease, grant, is_new, now);
                Ok(reply)
            }
            // The call wanted to wait, but could not because the node is shutting down.
            AcquireResult::NotGranted if args.wait_ms > 0 && acquirer.wait_queues.is_closing() => {
                Err(LockError::ShuttingDown)
            }
            AcquireResult::ShuttingDown if acquirer.wait_queues.is_closing() => Err(LockError::ShuttingDown),
            AcquireResult::NotGranted if args.fence.is_none() && !self.has_ended_early(now) => {
                acquirer.confirmation.ensure_may_grant(key, false)?;
                self.ensure_not_frozen(now).map(|()| LockReply::Nil)
            }
            AcquireResult::Superseded { highest } => {
                Err(LockError::Superseded { key: key.clone(), version: args.version.unwrap_or_default(), highest })
            }
            AcquireResult::LookAgain => unreachable!("`LOCK.ACQUIREANY` handles this answer of its alternatives"),
            // Without a shutdown, `ShuttingDown` means that a mode change disabled waiting. The client gets nil, as for a timeout.
            AcquireResult::NotGranted | AcquireResult::Replaced | AcquireResult::ShuttingDown => Ok(LockReply::Nil),
            AcquireResult::QueueFull { waiting } => Err(LockError::QueueFull { key: key.clone(), waiting }),
            AcquireResult::Deadlock(cycle) => Err(LockError::Deadlock(cycle.description.clone())),
            AcquireResult::Failed(line) => Err(LockError::Relayed(line.to_string())),
            AcquireResult::NotSent(why) | AcquireResult::Unavailable(why) => {
                Err(LockError::unavailable(why, CommandOutcome::NotGranted))
            }
        }
    }

    /// Explains a refusal at `now`.
    #[inline]
    pub(super) fn ensure_not_frozen(&self, now: MonotonicTime) -> Result<(), LockError> {
        let AcquireCall { acquirer, ctx, key, args, arrived_at } = *self;
        let Node { clock, settings, store, .. } = &*acquirer.node;
        let level = || {
            settings.lock_keys.read(|rules| {
                let rule = rules.find(&key.name, &ctx.user).filter(|rule| rule.is_enforced(&key.name));
                priority_of(args, rule, settings.user_limits.quota_of(&ctx.user).priority_max)
            })
        };
        // A waiter looks again when a freeze ends.
        let since = if args.wait_ms == 0 { arrived_at } else { now };
        ensure_not_frozen_since(store, key, &level, clock.to_instant(since))
    }

    /// Whether a wait that has ended `now` was cancelled. It must not get the error of a freeze or a guard, after which clients ask again.
    pub(super) fn has_ended_early(&self, now: MonotonicTime) -> bool {
        let settings = &self.acquirer.node.settings;
        let wait_ms = settings.cap_wait_ms(self.args.wait_ms);
        wait_ms > 0 && now < self.arrived_at.plus_ms(wait_ms) && settings.lock_keys.read(|rules| rules.allows_waiting())
    }

    /// The lease of `grant`. That of a repeat ends at `max_hold`.
    pub(super) fn granted_ms(&self, lease_ms: u64, grant: &Grant, is_new: bool) -> u64 {
        let left_ms = self.acquirer.holds.remaining_hold_ms(self.key, &self.ctx.user, &grant.value);
        left_ms.filter(|_| !is_new).map_or(lease_ms, |left_ms| lease_ms.min(left_ms.max(1)))
    }

    /// Records the hold, and starts or stops its renewal on the client's connection.
    #[inline]
    fn record_grant(&self, lease: &InitialLease, grant: Grant, is_new: bool, now: MonotonicTime) {
        let AcquireCall { acquirer, ctx, key, args, arrived_at } = *self;
        let Acquirer { node, holds, keepalives, renewals, grants, .. } = &**acquirer;
        let Node { settings, .. } = &**node;
        // A resumed hold has whatever mode it had.
        let mode = if args.fence.is_some() { mode_of(&grant.value) } else { args.mode };
        let hold_key = key.for_mode(mode, args.owner.as_bytes());
        let is_renewed = args.binding != LockConnectionBinding::None;
        if !mode.is_exclusive() {
            // The hold may have replaced an exclusive one.
            ctx.keepalives.stop_renewing(keepalives, key, &args.owner);
        }
        if !is_renewed {
            ctx.keepalives.stop_renewing(keepalives, &hold_key, &args.owner);
        }
        let is_resumed = args.fence.is_some();
        let kind = GrantKind::Acquire { owner: &args.owner, fence: grant.fence, mode, is_new, is_renewed, is_resumed };
        let waited_us =
            (settings.cap_wait_ms(args.wait_ms) > 0 && !args.is_standby).then(|| now.micros_since(arrived_at));
        grants.record(&hold_key, kind, &ctx.client, Some(lease.lease_ms), waited_us, now);
        if is_renewed {
            ctx.keepalives.warn_if_shared(key, &args.owner, &ctx.client);
            let left_ms =
                holds.remaining_hold_ms(key, &ctx.user, &grant.value).into_iter().chain(args.max_hold_ms).min();
            let renewable = RenewableGrant {
                key: hold_key.into_owned(),
                owner: args.owner.clone(),
                value: grant.value,
                lease_ms: lease.lease_ms,
                earliest_lease_start: lease.earliest_start(),
                binding: args.binding,
                max_hold_deadline: left_ms.map(|left_ms| acquirer.node.clock.now().plus_ms(left_ms)),
                release_delay_ms: settings.release_delay_ms(key, &ctx.user),
                service_link: ctx.service_link.clone(),
            };
            ctx.keepalives.start_renewing(renewals, renewable);
        }
    }
}

/// Builds the queue's request from the arguments, the matching `rule` and the user's limits.
fn build_request(
    acquirer: &Acquirer,
    args: &AcquireArgs,
    key: &LockKey,
    user: &[u8],
    rule: Option<&LockKeyRule>,
) -> AcquireRequest {
    let Acquirer { node, call_ids, inherited_positions, .. } = acquirer;
    let Node { clock, settings, .. } = &**node;
    let rule = rule.filter(|rule| rule.is_enforced(&key.name));
    let limits = settings.user_limits.quota_of(user);
    let wait_ms = settings.cap_wait_ms(args.wait_ms);
    let deadline = (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms));
    let lease_ms = match args.ttl_ms {
        Some(ttl_ms) if !settings.is_limited(args.is_exempt) => ttl_ms,
        ttl_ms => settings.lease_ms_for_rule(rule, ttl_ms).min(limits.lease_max_ms()),
    };
    let lease_ms = args.cap_lease_ms(lease_ms);
    AcquireRequest {
        call: call_ids.next(),
        caller: Principal::Owner(args.owner.clone()),
        value_spec: ValueSpec::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone(), mode: args.mode },
        priority: priority_of(args, rule, limits.priority_max),
        may_wait: wait_ms > 0,
        ticket_ms: 0,
        max_waiters_override: rule.and_then(|rule| rule.max_waiters),
        inherited_position: deadline.and_then(|_| inherited_positions.take(key, args.owner.as_bytes(), clock.now())),
        is_standby: args.is_standby,
        version: args.version,
        alternative: None,
        deadline,
        client: None,
    }
}

#[inline]
fn priority_of(args: &AcquireArgs, rule: Option<&LockKeyRule>, max: Option<PriorityLevel>) -> PriorityLevel {
    let level = args.priority.or(rule.and_then(|rule| rule.default_priority)).unwrap_or_default();
    max.map_or(level, |max| level.min(max))
}

/// Shortens the new lease of a reacquired lock, so that the total hold time does not exceed `max_hold`. Returns the lease if it is shorter.
pub async fn enforce_max_hold(
    acquirer: &Acquirer,
    ctx: &RequestContext,
    key: &LockKey,
    owner: &OwnerId,
    lease_ms: u64,
    value: &[u8],
) -> Option<u64> {
    let left_ms = acquirer.holds.remaining_hold_ms(key, &ctx.user, value).filter(|left_ms| *left_ms < lease_ms)?;
    let shortening =
        acquirer.renewals.extend_lease(&ctx.service_link, key, owner, parse_fence(value), left_ms.max(1), true);
    if let Err(error) = shortening.await {
        tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
    }
    Some(left_ms)
}
