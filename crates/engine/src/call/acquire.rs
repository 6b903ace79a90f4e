//! `LOCK.ACQUIRE`: turns the arguments into a request for the wait queue, and its answer into a reply.

use std::pin::pin;
use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor, ValueSpec};
use lockgate_resp::commands::lock_args::{AcquireArgs, ConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_upstream::call::Caller;

use super::admission::Admission;
use super::grants::Grants;
use super::ids::CallIds;
use super::pending::Stage;
use super::request::Answer;
use super::requester::Requester;
use super::waiter::{Waiters, lease_ms_or_zero};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::holds::Holds;
use crate::peers::InheritedPositions;
use crate::renewal::{FirstLease, KeepaliveRegistry, RenewableGrant, Renewals};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::value::fence_of;

/// Runs `LOCK.ACQUIRE`.
pub struct Acquires {
    clock: Clock,
    settings: Arc<LockSettings>,
    call_ids: Arc<CallIds>,
    keepalives: Arc<KeepaliveRegistry>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    inherited_positions: Arc<InheritedPositions>,
    renewals: Arc<Renewals>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
    waiters: Arc<Waiters>,
}

impl Acquires {
    pub fn new(
        shared: &Shared,
        inherited_positions: Arc<InheritedPositions>,
        renewals: Arc<Renewals>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
        waiters: Arc<Waiters>,
    ) -> Arc<Self> {
        let Shared { clock, settings, call_ids, keepalives, holds, stats, .. } = shared.clone();
        Arc::new(Acquires {
            clock,
            settings,
            call_ids,
            keepalives,
            holds,
            stats,
            inherited_positions,
            renewals,
            admission,
            grants,
            waiters,
        })
    }

    /// Runs a call from `stage` to its answer.
    pub async fn run<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: LockKey,
        args: AcquireArgs,
        stage: Stage<C>,
        requester: &dyn Requester,
    ) -> Answer {
        let result = match stage {
            // The statistics count a refused call as a request only if it was refused for lack of room.
            Stage::Refused(error) if !matches!(*error, LockError::RenewalMemoryFull) => Err(*error),
            stage => {
                let call = pin!(self.acquire(ctx, &key, &args, stage, requester));
                self.admission.unless_upstream_fails(args.wait_ms > 0, call).await
            }
        };
        self.admission.record_denial(ctx, Some(&key), &result);
        result.into()
    }

    async fn acquire<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        stage: Stage<C>,
        requester: &dyn Requester,
    ) -> CallResult {
        let (keys, by, started_at) = (slice::from_ref(key), ctx.client_identity(), stage.started_at(&self.clock));
        let tracker = self.stats.track_request(keys, args.owner.as_bytes(), &by, args.wait_ms, started_at);
        let mut lease = FirstLease::new(0, args.binding, started_at);
        let result = async {
            let _limit_guard;
            let answer = match stage {
                Stage::Refused(error) => return Err(*error),
                Stage::Admitted => {
                    let request = self.build_acquire_request(args, key, &ctx.user);
                    _limit_guard = self.admission.reserve_locks(ctx, keys).await?;
                    lease = FirstLease::new(lease_ms_or_zero(&request.value_spec), args.binding, self.clock.now());
                    self.waiters.wait_in_queue(ctx, key, request, None, Some(&lease), requester).await?
                }
                Stage::Attempted(resumed) => {
                    lease.lease_ms = resumed.lease_ms();
                    resumed.wait_for_answer(ctx, Some(&lease), requester).await?
                }
            };
            let Some(answer) = answer else { return Ok(LockReply::Nil) };
            if let AcquireResult::Granted { grant, is_new: false } = &answer {
                Box::pin(self.enforce_max_hold(ctx, key, &args.owner, lease.lease_ms, &grant.value)).await;
            }
            self.acquire_reply(ctx, key, args, &lease, answer, self.clock.now())
        }
        .await;
        tracker.finish(&result, lease.lease_ms);
        result
    }

    /// Answers a call whose attempt in a batch got the final `answer` at `now`.
    pub fn answer_batched<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: AcquireResult,
        now: MonotonicTime,
    ) -> Answer {
        let (result, by) = (self.acquire_reply(ctx, key, args, lease, answer, now), ctx.client_identity());
        let tracker = self.stats.track_request(slice::from_ref(key), args.owner.as_bytes(), &by, 0, lease.start());
        tracker.finish_at(&result, lease.lease_ms, now);
        result.into()
    }

    /// Shortens the fresh lease of a repeated grant, so that it does not exceed `max_hold`.
    pub async fn enforce_max_hold<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: &OwnerId,
        lease_ms: u64,
        value: &[u8],
    ) {
        let Some(left_ms) = self.holds.remaining_hold_ms(key, &ctx.user, value) else { return };
        let fence = fence_of(value);
        if left_ms < lease_ms {
            let extended =
                self.renewals.set_lease(&ctx.service, key, owner.as_bytes(), fence, left_ms.max(1), true).await;
            if let Err(error) = extended {
                tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
            }
        }
    }

    /// Builds the queue's request from the arguments, the matching rule and the user's limits.
    pub fn build_acquire_request(&self, args: &AcquireArgs, key: &LockKey, user: &[u8]) -> AcquireRequest {
        let wait_ms = args.wait_ms.min(self.settings.max_wait_ms.get());
        let deadline = (wait_ms > 0).then(|| self.clock.now().plus_ms(wait_ms));
        let (level, lease_ms, queue_max) = self.settings.lock_keys.read(|rules| {
            let rule = rules.find_enforced(&key.name, user);
            let level = args.level.or(rule.and_then(|rule| rule.level)).unwrap_or_default();
            (level, self.settings.lease_ms_for_rule(rule, args.ttl_ms), rule.and_then(|rule| rule.queue_max))
        });
        let lease_ms = self.settings.users.cap_lease_ms(user, lease_ms);
        let level = self.settings.users.limits(user).level_max.map_or(level, |max| level.min(max));
        AcquireRequest {
            call: self.call_ids.next(),
            actor: Actor::Owner(args.owner.clone()),
            value_spec: ValueSpec::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone() },
            level,
            may_wait: wait_ms > 0,
            ticket_ms: 0,
            max_waiters_override: queue_max,
            position: deadline
                .and_then(|_| self.inherited_positions.take(key, args.owner.as_bytes(), self.clock.now())),
            deadline,
        }
    }

    /// Records a grant, and converts the queue's answer.
    pub fn acquire_reply<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: AcquireResult,
        now: MonotonicTime,
    ) -> CallResult {
        match answer {
            AcquireResult::Granted { grant, .. } => {
                let (lease_ms, start) = (lease.lease_ms, lease.start());
                self.grants.record_grant(ctx, key, (&args.owner, grant.fence), lease_ms, now);
                let reply = integer(grant.fence.0);
                if args.binding == ConnectionBinding::None {
                    ctx.keepalives.stop_renewing(&self.renewals, key, &args.owner);
                    // Another connection of the owner may still renew the lock.
                    self.keepalives.request_recheck(key, args.owner.as_bytes());
                } else {
                    let (key, owner, service) = (key.clone(), args.owner.clone(), ctx.service.clone());
                    let left_ms = self.holds.remaining_hold_ms(&key, &ctx.user, &grant.value);
                    let hold_deadline = left_ms.map(|left_ms| self.clock.now().plus_ms(left_ms));
                    let (value, binding) = (grant.value, args.binding);
                    ctx.keepalives.start_renewing(
                        &self.renewals,
                        RenewableGrant { key, owner, value, lease_ms, start, binding, hold_deadline, service },
                    );
                }
                Ok(reply)
            }
            // Shutdown prevented the call from waiting.
            AcquireResult::NotGranted if args.wait_ms > 0 && self.admission.is_draining() => {
                Err(LockError::ShuttingDown)
            }
            AcquireResult::ShuttingDown if self.admission.is_draining() => Err(LockError::ShuttingDown),
            // A mode change that disables waiting counts as a timeout.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => Ok(LockReply::Nil),
            AcquireResult::QueueFull { waiting } => Err(LockError::QueueFull { key: key.clone(), waiting }),
            AcquireResult::Failed(line) => Err(LockError::Relayed(line.to_string())),
            AcquireResult::NotSent(why) | AcquireResult::Unavailable(why) => {
                Err(LockError::unavailable(why, CommandOutcome::NotGranted))
            }
        }
    }
}
