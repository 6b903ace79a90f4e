//! `LOCK.ACQUIRE`: turns the arguments into a request for the wait queue, and its answer into a reply.

use std::ops::ControlFlow;
use std::pin::pin;
use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Principal, ValueSpec};
use lockgate_core::value::mode_of;
use lockgate_resp::commands::lock_args::{AcquireArgs, LockCommand, LockConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{ScriptReply, StoreError};
use lockgate_upstream::call::Caller;

use super::attempt::Attempt;
use super::pending::{CallOutcome, CallStage};
use super::request::Request;
use super::requester::Requester;
use super::resume::resume_hold;
use super::waiter::{WaitContext, continue_in_queue, finish_first_attempt, lease_ms_or_zero, wait_in_queue};
use super::{LockComponents, admission};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::freeze::ensure_not_frozen;
use crate::renewal::{InitialLease, RenewableGrant, extend_lease};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockKeyRule;
use crate::shared::NodeContext;
use crate::stats::TrackedRequest;
use crate::value::parse_fence;

/// Begins the first attempt of a `LOCK.ACQUIRE`, and returns it with the pattern of the rule that matches `key`. Returns `None`, and changes
/// nothing, if the call needs a future from the start.
#[inline(always)]
pub fn begin(
    shared: &NodeContext,
    user: &[u8],
    key: &LockKey,
    args: &AcquireArgs,
    now: MonotonicTime,
) -> Option<(Attempt, Option<Arc<str>>)> {
    // A resumed hold and `max_locks` need a round trip first. Repeating a renewed lock changes its renewal while the attempt is in flight.
    let needs_future = args.wait_ms > 0
        || args.fence.is_some()
        || shared.settings.user_limits.has_lock_limit(user)
        || shared.keepalives.is_renewed(key, args.owner.as_bytes());
    if needs_future {
        return None;
    }
    let (request, rule_pattern, is_rule_key) = shared.settings.lock_keys.read(|rules| {
        let rule = rules.find(&key.name, user);
        let is_rule_key = rule.is_some_and(|rule| !rule.detects) || rules.matches(&key.name);
        (build_request(shared, args, key, user, rule), rule.map(|rule| rule.name.clone()), is_rule_key)
    });
    Some((Attempt::on_idle_key(&shared.shards, key, is_rule_key, request, now)?, rule_pattern))
}

/// Handles the reply to the attempt that [`begin`] returned.
#[inline(always)]
pub fn finish<C: Caller>(
    components: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    attempt: Attempt,
    args: AcquireArgs,
    rule_pattern: Option<Arc<str>>,
    reply: Result<ScriptReply, StoreError>,
    now: MonotonicTime,
) -> CallOutcome {
    let lease = InitialLease::new(lease_ms_or_zero(&attempt.args.value_spec), args.binding, attempt.started_at());
    let answer = match finish_first_attempt(components, &attempt, reply, Some(&lease), &ctx.service_link) {
        ControlFlow::Break(answer) => answer,
        ControlFlow::Continue(next_action) => {
            let request = Request::Lock(Some(attempt.key.clone()), LockCommand::Acquire(args));
            return CallOutcome::continues_after(request, attempt, next_action);
        }
    };
    let result = AcquireCall { components, ctx, key: &attempt.key, args: &args }.record_and_reply(&lease, answer, now);
    let tracker = attempt.track_after_reply(&components.shared.stats, ctx.client_identity(), rule_pattern);
    tracker.with_mode(lease.mode.get()).finish(&result, lease.lease_ms, now);
    admission::record_denial(&components.shared, ctx, Some(&attempt.key), &result);
    CallOutcome::Answered(result.into())
}

pub struct AcquireCall<'a, C> {
    pub components: &'a Arc<LockComponents>,
    pub ctx: &'a RequestContext<C>,
    pub key: &'a LockKey,
    pub args: &'a AcquireArgs,
}

impl<C: Caller> AcquireCall<'_, C> {
    /// Runs the `LOCK.ACQUIRE` to completion, continuing from `stage`.
    pub async fn run(&self, stage: CallStage, requester: &dyn Requester) -> CallResult {
        let result = match stage {
            // A call that failed admission is not counted as a request, unless it failed because renewals have reached their memory limit.
            CallStage::Refused(error) if !matches!(*error, LockError::RenewalMemoryFull) => Err(*error),
            stage => {
                let call = pin!(self.run_with_stats(stage, requester));
                admission::run_while_upstream_compatible(&self.components.shared, self.args.wait_ms > 0, call).await
            }
        };
        admission::record_denial(&self.components.shared, self.ctx, Some(self.key), &result);
        result
    }

    async fn run_with_stats(&self, stage: CallStage, requester: &dyn Requester) -> CallResult {
        let AcquireCall { components, ctx, key, args } = *self;
        let NodeContext { clock, settings, stats, .. } = &*components.shared;
        let (keys, owner, client) = (slice::from_ref(key), args.owner.as_bytes(), ctx.client_identity());
        let (arrived_at, wait_ms) = (stage.started_at(clock), settings.cap_wait_ms(args.wait_ms));
        let rule_pattern = settings.lock_keys.matching_pattern(&key.name, &ctx.user);
        let tracker = stats.track(TrackedRequest {
            keys,
            owner,
            client,
            rule_pattern,
            wait_ms,
            arrived_at,
            is_counted_after_reply: false,
        });
        let mut lease = InitialLease::new(0, args.binding, arrived_at);
        let result = self.acquire(stage, &mut lease, requester).await;
        tracker.with_mode(lease.mode.get()).finish(&result, lease.lease_ms, clock.now());
        result
    }

    /// Acquires the lock, waiting if allowed. Stores the lease in `lease` as soon as its length is known.
    async fn acquire(&self, stage: CallStage, lease: &mut InitialLease, requester: &dyn Requester) -> CallResult {
        let AcquireCall { components, ctx, key, args } = *self;
        let shared = &*components.shared;
        if let (CallStage::Admitted, Some(fence)) = (&stage, args.fence) {
            let lease_ms = shared.settings.lease_ms_for_key(key, &ctx.user, args.ttl_ms);
            *lease = InitialLease::new(lease_ms, args.binding, shared.now());
            let answer = Box::pin(resume_hold(components, ctx, key, &args.owner, fence, lease_ms)).await?;
            return self.record_and_reply(lease, answer, shared.now());
        }
        let _limit_guard;
        let answer = match stage {
            CallStage::Refused(error) => return Err(*error),
            CallStage::Admitted => {
                let request = self.build_request();
                _limit_guard = admission::reserve_lock_quota(
                    shared,
                    ctx,
                    slice::from_ref(&key.for_mode(args.mode, args.owner.as_bytes())),
                )
                .await?;
                *lease = InitialLease::new(lease_ms_or_zero(&request.value_spec), args.binding, shared.now());
                let wait = WaitContext { ctx, requester, lease: Some(lease), stop_waiting: None };
                wait_in_queue(components, key, request, &wait).await?
            }
            CallStage::Attempted(first) => {
                lease.lease_ms = lease_ms_or_zero(&first.attempt.args.value_spec);
                let wait = WaitContext { ctx, requester, lease: Some(lease), stop_waiting: None };
                continue_in_queue(components, first, &wait).await?
            }
        };
        let Some(answer) = answer else { return Ok(LockReply::Nil) };
        if let AcquireResult::Granted { grant, is_new: false, .. } = &answer {
            Box::pin(enforce_max_hold(shared, ctx, key, &args.owner, lease.lease_ms, &grant.value)).await;
        }
        self.record_and_reply(lease, answer, shared.now())
    }

    #[inline]
    pub fn build_request(&self) -> AcquireRequest {
        let AcquireCall { components, ctx, key, args } = *self;
        let (shared, user) = (&*components.shared, &*ctx.user);
        shared.settings.lock_keys.read(|rules| build_request(shared, args, key, user, rules.find(&key.name, user)))
    }

    /// Converts the wait queue's answer into the client's reply. For a grant, also records the hold and starts or stops its renewal.
    pub fn record_and_reply(&self, lease: &InitialLease, answer: AcquireResult, now: MonotonicTime) -> CallResult {
        let AcquireCall { components, ctx, key, args } = *self;
        let shared = &components.shared;
        match answer {
            AcquireResult::Granted { grant, is_new, .. } => {
                let (lease_ms, earliest_lease_start) = (lease.lease_ms, lease.earliest_start());
                // A resumed hold has whatever mode it had.
                lease.mode.set(if args.fence.is_some() { mode_of(&grant.value) } else { args.mode });
                let hold_key = key.for_mode(lease.mode.get(), args.owner.as_bytes());
                if !lease.mode.get().is_exclusive() {
                    self.end_downgraded_hold(grant.fence, now);
                    if is_new {
                        shared.stats.count_group_grant(lease.mode.get());
                    }
                }
                components.grants.record_grant(ctx, &hold_key, (&args.owner, grant.fence), lease_ms, now);
                let reply = integer(grant.fence.0);
                if args.binding == LockConnectionBinding::None {
                    ctx.keepalives.stop_renewing(shared, &hold_key, &args.owner);
                    // Another connection of the owner may still renew the lock.
                    shared.keepalives.request_recheck(key, args.owner.as_bytes());
                } else {
                    let (owner, service_link) = (args.owner.clone(), ctx.service_link.clone());
                    let left_ms = shared.holds.remaining_hold_ms(key, &ctx.user, &grant.value);
                    let max_hold_deadline = left_ms.map(|left_ms| shared.now().plus_ms(left_ms));
                    let (value, binding) = (grant.value, args.binding);
                    let release_delay_ms = shared.settings.release_delay_ms(key, &ctx.user);
                    let grant = RenewableGrant {
                        key: hold_key.into_owned(),
                        owner,
                        value,
                        lease_ms,
                        earliest_lease_start,
                        binding,
                        max_hold_deadline,
                        release_delay_ms,
                        service_link,
                    };
                    ctx.keepalives.start_renewing(shared, &components.queues, grant);
                }
                Ok(reply)
            }
            // The call wanted to wait, but could not because the node is shutting down.
            AcquireResult::NotGranted if args.wait_ms > 0 && shared.shards.is_closing() => Err(LockError::ShuttingDown),
            AcquireResult::ShuttingDown if shared.shards.is_closing() => Err(LockError::ShuttingDown),
            AcquireResult::NotGranted if args.fence.is_none() => {
                ensure_not_frozen(shared, key).map(|()| LockReply::Nil)
            }
            // Without a shutdown, `ShuttingDown` means that a mode change disabled waiting. The client gets nil, as for a timeout.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => Ok(LockReply::Nil),
            AcquireResult::QueueFull { waiting } => Err(LockError::QueueFull { key: key.clone(), waiting }),
            AcquireResult::Failed(line) => Err(LockError::Relayed(line.to_string())),
            AcquireResult::NotSent(why) | AcquireResult::Unavailable(why) => {
                Err(LockError::unavailable(why, CommandOutcome::NotGranted))
            }
        }
    }

    /// Forgets the owner's exclusive hold under `fence`, if the shared hold with that fence has replaced one.
    fn end_downgraded_hold(&self, fence: Fence, now: MonotonicTime) {
        let AcquireCall { components, ctx, key, args } = *self;
        let holds = &components.shared.holds;
        ctx.keepalives.stop_renewing(&components.shared, key, &args.owner);
        if holds.by_key.fence(key, now) == Some(fence) {
            holds.by_key.record_end(key, now);
            holds.by_expiry.remove(key);
            holds.remove_from_indexes(key, Some(&args.owner));
        }
    }
}

/// Builds the queue's request from the arguments, the matching `rule` and the user's limits.
fn build_request(
    shared: &NodeContext,
    args: &AcquireArgs,
    key: &LockKey,
    user: &[u8],
    rule: Option<&LockKeyRule>,
) -> AcquireRequest {
    let NodeContext { clock, settings, call_ids, inherited_positions, .. } = shared;
    let (rule, limits) = (rule.filter(|rule| rule.is_enforced(&key.name)), settings.user_limits.quota_of(user));
    let wait_ms = settings.cap_wait_ms(args.wait_ms);
    let deadline = (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms));
    let lease_ms = settings.lease_ms_for_rule(rule, args.ttl_ms).min(limits.lease_max_ms());
    let level = args.priority.or(rule.and_then(|rule| rule.default_priority)).unwrap_or_default();
    AcquireRequest {
        call: call_ids.next(),
        caller: Principal::Owner(args.owner.clone()),
        value_spec: ValueSpec::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone(), mode: args.mode },
        priority: limits.priority_max.map_or(level, |max| level.min(max)),
        may_wait: wait_ms > 0,
        ticket_ms: 0,
        max_waiters_override: rule.and_then(|rule| rule.max_waiters),
        inherited_position: deadline.and_then(|_| inherited_positions.take(key, args.owner.as_bytes(), clock.now())),
        deadline,
        client: None,
    }
}

/// Shortens the new lease of a reacquired lock, so that the total hold time does not exceed `max_hold`.
pub async fn enforce_max_hold<C: Caller>(
    shared: &NodeContext,
    ctx: &RequestContext<C>,
    key: &LockKey,
    owner: &OwnerId,
    lease_ms: u64,
    value: &[u8],
) {
    if let Some(left_ms) = shared.holds.remaining_hold_ms(key, &ctx.user, value)
        && left_ms < lease_ms
        && let Err(error) =
            extend_lease(shared, &ctx.service_link, key, owner, parse_fence(value), left_ms.max(1), true).await
    {
        tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
    }
}
