//! `LOCK.ACQUIRE`: turns the arguments into a request for the wait queue, and its answer into a reply.

use std::pin::pin;
use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor, ValueSpec};
use lockgate_resp::commands::lock_args::{AcquireArgs, ConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_upstream::call::Caller;

use super::pending::Stage;
use super::requester::Requester;
use super::waiter::{WaitContext, lease_ms_or_zero, wait_in_queue};
use super::{LockPath, admission};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::renewal::{FirstLease, RenewableGrant, set_lease};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::Rule;
use crate::shared::Shared;
use crate::stats::TrackedRequest;
use crate::value::fence_of;

pub struct AcquireCall<'a, C> {
    pub path: &'a Arc<LockPath>,
    pub ctx: &'a RequestContext<C>,
    pub key: &'a LockKey,
    pub args: &'a AcquireArgs,
}

impl<C: Caller> AcquireCall<'_, C> {
    /// Runs the `LOCK.ACQUIRE` to completion, continuing from `stage`.
    pub async fn run(&self, stage: Stage<C>, requester: &dyn Requester) -> CallResult {
        let result = match stage {
            // A call that failed admission is not counted as a request, unless it failed because renewals have reached their memory limit.
            Stage::Refused(error) if !matches!(*error, LockError::RenewalMemoryFull) => Err(*error),
            stage => {
                let call = pin!(self.run_tracked(stage, requester));
                admission::unless_upstream_fails(&self.path.shared, self.args.wait_ms > 0, call).await
            }
        };
        admission::record_denial(&self.path.shared, self.ctx, Some(self.key), &result);
        result
    }

    async fn run_tracked(&self, stage: Stage<C>, requester: &dyn Requester) -> CallResult {
        let AcquireCall { path, ctx, key, args } = *self;
        let Shared { clock, settings, stats, .. } = &*path.shared;
        let (keys, owner, by) = (slice::from_ref(key), args.owner.as_bytes(), ctx.client_identity());
        let (since, wait_ms) = (stage.started_at(clock), settings.cap_wait_ms(args.wait_ms));
        let rule = settings.lock_keys.rule_for(&key.name, &ctx.user);
        let tracker = stats.track(TrackedRequest { keys, owner, by, rule, wait_ms, since, is_batched: false });
        let mut lease = FirstLease::new(0, args.binding, since);
        let result = self.acquire(stage, &mut lease, requester).await;
        tracker.finish(&result, lease.lease_ms, clock.now());
        result
    }

    /// Acquires the lock, waiting if allowed. Stores the lease in `lease` as soon as its length is known.
    async fn acquire(&self, stage: Stage<C>, lease: &mut FirstLease, requester: &dyn Requester) -> CallResult {
        let AcquireCall { path, ctx, key, args } = *self;
        let shared = &*path.shared;
        let _limit_guard;
        let answer = match stage {
            Stage::Refused(error) => return Err(*error),
            Stage::Admitted => {
                let request = self.build_request();
                _limit_guard = admission::reserve_locks(shared, ctx, slice::from_ref(key)).await?;
                *lease = FirstLease::new(lease_ms_or_zero(&request.value_spec), args.binding, shared.now());
                let wait = WaitContext { ctx, requester, lease: Some(lease), stop_waiting: None };
                wait_in_queue(path, key, request, &wait).await?
            }
            Stage::Attempted(suspended) => {
                lease.lease_ms = suspended.lease_ms;
                (suspended.resume)(WaitContext { ctx, requester, lease: Some(lease), stop_waiting: None }).await?
            }
        };
        let Some(answer) = answer else { return Ok(LockReply::Nil) };
        if let AcquireResult::Granted { grant, is_new: false } = &answer {
            Box::pin(enforce_max_hold(shared, ctx, key, &args.owner, lease.lease_ms, &grant.value)).await;
        }
        self.reply(lease, answer, shared.now())
    }

    pub fn build_request(&self) -> AcquireRequest {
        let AcquireCall { path, ctx, key, args } = *self;
        let (shared, user) = (&*path.shared, &*ctx.user);
        shared.settings.lock_keys.read(|rules| build_request(shared, args, key, user, rules.find(&key.name, user)))
    }

    /// Converts the wait queue's answer into the client's reply. For a grant, also records the hold and starts or stops its renewal.
    pub fn reply(&self, lease: &FirstLease, answer: AcquireResult, now: MonotonicTime) -> CallResult {
        let AcquireCall { path, ctx, key, args } = *self;
        let shared = &path.shared;
        match answer {
            AcquireResult::Granted { grant, .. } => {
                let (lease_ms, start) = (lease.lease_ms, lease.start());
                path.grants.record_grant(ctx, key, (&args.owner, grant.fence), lease_ms, now);
                let reply = integer(grant.fence.0);
                if args.binding == ConnectionBinding::None {
                    ctx.keepalives.stop_renewing(shared, key, &args.owner);
                    // Another connection of the owner may still renew the lock.
                    shared.keepalives.request_recheck(key, args.owner.as_bytes());
                } else {
                    let (key, owner, service) = (key.clone(), args.owner.clone(), ctx.service.clone());
                    let left_ms = shared.holds.remaining_hold_ms(&key, &ctx.user, &grant.value);
                    let hold_deadline = left_ms.map(|left_ms| shared.now().plus_ms(left_ms));
                    let (value, binding) = (grant.value, args.binding);
                    let grant = RenewableGrant { key, owner, value, lease_ms, start, binding, hold_deadline, service };
                    ctx.keepalives.start_renewing(shared, &path.queues, grant);
                }
                Ok(reply)
            }
            // The call wanted to wait, but could not because the node is shutting down.
            AcquireResult::NotGranted if args.wait_ms > 0 && shared.shards.is_closing() => Err(LockError::ShuttingDown),
            AcquireResult::ShuttingDown if shared.shards.is_closing() => Err(LockError::ShuttingDown),
            // Without a shutdown, `ShuttingDown` means that a mode change disabled waiting. The client gets nil, as for a timeout.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => Ok(LockReply::Nil),
            AcquireResult::QueueFull { waiting } => Err(LockError::QueueFull { key: key.clone(), waiting }),
            AcquireResult::Failed(line) => Err(LockError::Relayed(line.to_string())),
            AcquireResult::NotSent(why) | AcquireResult::Unavailable(why) => {
                Err(LockError::unavailable(why, CommandOutcome::NotGranted))
            }
        }
    }
}

/// Builds the queue's request from the arguments, the matching `rule` and the user's limits.
pub fn build_request(
    shared: &Shared,
    args: &AcquireArgs,
    key: &LockKey,
    user: &[u8],
    rule: Option<&Rule>,
) -> AcquireRequest {
    let Shared { clock, settings, call_ids, inherited_positions, .. } = shared;
    let (rule, limits) = (rule.filter(|rule| rule.is_enforced(&key.name)), settings.users.limits(user));
    let wait_ms = settings.cap_wait_ms(args.wait_ms);
    let deadline = (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms));
    let lease_ms = settings.lease_ms_for_rule(rule, args.ttl_ms).min(limits.lease_max_ms());
    let level = args.level.or(rule.and_then(|rule| rule.level)).unwrap_or_default();
    AcquireRequest {
        call: call_ids.next(),
        actor: Actor::Owner(args.owner.clone()),
        value_spec: ValueSpec::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone() },
        level: limits.level_max.map_or(level, |max| level.min(max)),
        may_wait: wait_ms > 0,
        ticket_ms: 0,
        max_waiters_override: rule.and_then(|rule| rule.queue_max),
        position: deadline.and_then(|_| inherited_positions.take(key, args.owner.as_bytes(), clock.now())),
        deadline,
    }
}

/// Shortens the new lease of a reacquired lock, so that the total hold time does not exceed `max_hold`.
pub async fn enforce_max_hold<C: Caller>(
    shared: &Shared,
    ctx: &RequestContext<C>,
    key: &LockKey,
    owner: &OwnerId,
    lease_ms: u64,
    value: &[u8],
) {
    if let Some(left_ms) = shared.holds.remaining_hold_ms(key, &ctx.user, value)
        && left_ms < lease_ms
        && let Err(error) = set_lease(shared, &ctx.service, key, owner, fence_of(value), left_ms.max(1), true).await
    {
        tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
    }
}
