//! `SET … NX`, `SETNX` and known lock scripts on lock keys: the rule's terms, the wait queue, and what follows if queueing fails.

use std::future::pending;
use std::slice;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, OptionFuture};
use lockgate_core::domain::{LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxForm};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::plain::may_setnx;
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::is_max_clients_error;

use super::admission::Admission;
use super::grants::Grants;
use super::ids::CallIds;
use super::pending::Stage;
use super::plain::PlainSetNx;
use super::request::{Answer, SetNx, SetNxResult};
use super::requester::{Requester, StopWaiting};
use super::waiter::{WaitResult, Waiters};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::{LockError, is_permission_error};
use crate::peers::InheritedPositions;
use crate::settings::{LockSettings, Rule};
use crate::shared::Shared;
use crate::stats::Stats;

impl Rule {
    /// The effective lease of a `SET NX`: the rule's `default_ttl` if it has none, capped at `max_ttl`. The global settings apply only to
    /// `LOCK.*`, so existing clients keep their leases unless a rule says otherwise.
    ///
    /// `at_ms` is the latest Unix time of the grant. An absolute expiry is capped only if it is too long even then, so it can exceed
    /// `max_ttl` by less than the wait.
    fn plain_lease(&self, requested: SetNxExpiry, at_ms: u64) -> SetNxExpiry {
        let max_ms = [self.max_ttl_ms, self.max_hold_ms].into_iter().flatten().min();
        let cap = |ms: u64| max_ms.map_or(ms, |max| ms.min(max)).max(1);
        match (requested, max_ms) {
            (SetNxExpiry::Never, _) => self.default_ttl_ms.map_or(requested, |ms| SetNxExpiry::AfterMs(cap(ms))),
            (SetNxExpiry::AfterMs(ms), _) => SetNxExpiry::AfterMs(cap(ms)),
            (SetNxExpiry::AtUnixMs(until), Some(max)) if until > at_ms.saturating_add(max) => {
                SetNxExpiry::AfterMs(cap(max))
            }
            (SetNxExpiry::AtUnixMs(_), _) => requested,
        }
    }
}

pub struct SetNxCalls {
    clock: Clock,
    settings: Arc<LockSettings>,
    call_ids: Arc<CallIds>,
    stats: Arc<Stats>,
    inherited_positions: Arc<InheritedPositions>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
    waiters: Arc<Waiters>,
    plain: Arc<PlainSetNx>,
}

impl SetNxCalls {
    pub fn new(
        shared: &Shared,
        inherited_positions: Arc<InheritedPositions>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
        waiters: Arc<Waiters>,
        plain: Arc<PlainSetNx>,
    ) -> Arc<Self> {
        let Shared { clock, settings, call_ids, stats, .. } = shared.clone();
        Arc::new(SetNxCalls {
            clock,
            settings,
            call_ids,
            stats,
            inherited_positions,
            admission,
            grants,
            waiters,
            plain,
        })
    }

    pub fn apply_rule(&self, rule: &Rule, args: &SetNxArgs<'_>) -> SetNx {
        let wait_ms = rule.wait_ms.min(self.settings.max_wait_ms.get());
        // Only an absolute expiry needs the clock.
        let is_absolute = matches!(args.lease, SetNxExpiry::AtUnixMs(_));
        let latest_ms = if is_absolute { self.clock.unix_ms().saturating_add(wait_ms) } else { 0 };
        // A restarted master votes again after the guard time, so no lease may be longer.
        let lease = match (self.settings.restart_guard_ms(), rule.plain_lease(args.lease, latest_ms)) {
            (0, lease) => lease,
            (guard_ms, SetNxExpiry::AfterMs(ms)) => SetNxExpiry::AfterMs(ms.min(guard_ms)),
            (guard_ms, lease @ SetNxExpiry::AtUnixMs(until)) if until <= latest_ms.saturating_add(guard_ms) => lease,
            (guard_ms, _) => SetNxExpiry::AfterMs(guard_ms),
        };
        SetNx {
            value: args.value.into(),
            lease,
            form: args.form,
            rule: rule.name.clone(),
            wait_ms,
            level: rule.level.unwrap_or_default(),
            ticket_ms: rule.ticket_ms,
            max_queue: rule.queue_max,
        }
    }

    /// Runs a call from `stage` to its answer.
    pub async fn run<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: LockKey,
        set_nx: SetNx,
        stage: Stage<C>,
        requester: &dyn Requester,
    ) -> Answer {
        let by = ctx.client_identity();
        let tracker = self.stats.track_set_nx(&key, &set_nx, &by, stage.started_at(&self.clock));
        let result = SetNxCall { calls: self, ctx, key: &key, set_nx: &set_nx, requester }.run(stage).await;
        tracker.finish_set_nx(&result, set_nx.lease, self.clock.now());
        Answer::from_set_nx(key, set_nx, result)
    }

    /// Answers a call whose attempt in a batch got the final `answer` at `now`.
    pub fn answer_batched<C>(
        &self,
        ctx: &RequestContext<C>,
        key: LockKey,
        set_nx: SetNx,
        answer: AcquireResult,
        (started_at, now): (MonotonicTime, MonotonicTime),
    ) -> Answer {
        let result = self.set_nx_result(ctx, &key, &set_nx, Ok(Some(answer)), now);
        let by = ctx.client_identity();
        self.stats.track_set_nx(&key, &set_nx, &by, started_at).finish_set_nx(&result, set_nx.lease, now);
        Answer::from_set_nx(key, set_nx, result)
    }

    /// Builds the queue's request. Unless it `may_queue`, it neither waits nor reserves a position.
    pub fn build_set_nx_request(&self, key: &LockKey, set_nx: &SetNx, may_queue: bool) -> AcquireRequest {
        let (call, value, lease) = (self.call_ids.next(), &set_nx.value, set_nx.lease);
        let (wait_ms, ticket_ms) = if may_queue { (set_nx.wait_ms, set_nx.ticket_ms) } else { (0, 0) };
        // Do not wait beyond an absolute expiry time.
        let useful_ms = match lease {
            SetNxExpiry::AtUnixMs(at_ms) => at_ms.saturating_sub(self.clock.unix_ms()),
            _ => u64::MAX,
        };
        let positions = Some(&self.inherited_positions).filter(|positions| positions.has_entries());
        AcquireRequest {
            call,
            actor: if ticket_ms > 0 { Actor::Poller(value.clone()) } else { Actor::Call(call) },
            value_spec: ValueSpec::SetNx { value: value.clone(), lease },
            level: set_nx.level,
            may_wait: wait_ms > 0,
            ticket_ms,
            max_waiters_override: set_nx.max_queue,
            position: positions.and_then(|positions| positions.take_inherited_position(key, value)),
            deadline: (wait_ms > 0).then(|| self.clock.now().plus_ms(wait_ms.min(useful_ms))),
        }
    }

    /// Records a grant, and converts the queue's answer.
    fn set_nx_result<C>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        set_nx: &SetNx,
        answer: WaitResult,
        now: MonotonicTime,
    ) -> SetNxResult {
        let answer = match answer {
            Ok(Some(answer)) => answer,
            // A user with too many waiters gets nil, so that the client polls again.
            Ok(None) | Err(LockError::WaitLimit { .. }) => return Ok(false),
            Err(error) => return Err(error),
        };
        match answer {
            AcquireResult::Granted { .. } => {
                self.grants.record_set_nx(ctx, key, &set_nx.value, set_nx.lease, now);
                Ok(true)
            }
            // Also at shutdown, because a refused client retries on another node.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => Ok(false),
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
}

/// One `SET NX` that runs alone.
struct SetNxCall<'a, C> {
    calls: &'a SetNxCalls,
    ctx: &'a RequestContext<C>,
    key: &'a LockKey,
    set_nx: &'a SetNx,
    requester: &'a dyn Requester,
}

impl<C: Caller> SetNxCall<'_, C> {
    /// A call that cannot be queued falls back to the plain command. One that never reached the upstream is retried when that is back.
    async fn run(&self, stage: Stage<C>) -> SetNxResult {
        let SetNxCall { calls, ctx, key, set_nx, requester } = *self;
        let mut result = match stage {
            Stage::Refused(error) => return Err(*error),
            // The client gets the upstream's own error.
            Stage::Admitted if self.lacks_setnx_permission().await => {
                return Box::pin(calls.plain.send(ctx, key, set_nx)).await;
            }
            Stage::Admitted => self.queue(requester.check_own_holds()).await,
            Stage::Attempted(resumed) => {
                let answer = resumed.wait_for_answer(ctx, None, requester).await;
                calls.set_nx_result(ctx, key, set_nx, answer, calls.clock.now())
            }
        };
        // The queue has retried a waiting call until its deadline.
        if set_nx.wait_ms > 0 && is_unsent(&result) {
            return result;
        }
        loop {
            if matches!(result, Err(LockError::CannotQueue(_))) {
                requester.on_script_rejected();
                result = Box::pin(calls.plain.fall_back(ctx, key, set_nx)).await;
            }
            if !is_unsent(&result) || !requester.wait_for_recovery().await {
                return result;
            }
            calls.admission.check_audit_log()?;
            result = self.queue(None).await;
        }
    }

    /// The lock script runs `SET`, so the upstream would not check the permission for `SETNX`.
    async fn lacks_setnx_permission(&self) -> bool {
        self.set_nx.form == SetNxForm::SetNx
            && !self.ctx.authorizer.is_local()
            && !injected_bug("skip-setnx-permission-check")
            && !Box::pin(may_setnx(&self.ctx.caller, &self.key.name)).await
    }

    /// Takes the call through its queue. It stops waiting if `own_holds` finds a lock of its own connection.
    async fn queue(&self, own_holds: Option<LocalBoxFuture<'_, bool>>) -> SetNxResult {
        if self.set_nx.wait_ms == 0 {
            return self.enter_queue(true, None).await;
        }
        // A free lock needs no check of the connection's holds, most of which have long ended.
        if own_holds.is_some() && self.enter_queue(false, None).await? {
            return Ok(true);
        }
        let default_stop = StopWaiting::default();
        let stop_waiting = self.requester.stop_waiting().unwrap_or(&default_stop);
        // The hold found may be this call's own grant, whose reply is on another link. So the call is told to stop, and ends with the
        // result of its attempt; it is never dropped with a grant in flight.
        let stop_if_pointless = async {
            tokio::select! {
                biased;
                _ = self.calls.admission.upstream_failure() => {}
                Some(true) = OptionFuture::from(own_holds) => {}
            }
            stop_waiting.trigger();
            pending().await
        };
        tokio::select! {
            biased;
            result = self.enter_queue(true, Some(stop_waiting)) => result,
            never = stop_if_pointless => never,
        }
    }

    async fn enter_queue(&self, may_queue: bool, stop_waiting: Option<&StopWaiting>) -> SetNxResult {
        let SetNxCall { calls, ctx, key, set_nx, requester } = *self;
        let _limit_guard = calls.admission.reserve_locks(ctx, slice::from_ref(key)).await?;
        let request = calls.build_set_nx_request(key, set_nx, may_queue);
        let answer = calls.waiters.wait_in_queue(ctx, key, request, stop_waiting, None, requester).await;
        calls.set_nx_result(ctx, key, set_nx, answer, calls.clock.now())
    }
}

/// Whether the call never reached the upstream, so that it can be repeated.
fn is_unsent(result: &SetNxResult) -> bool {
    matches!(result, Err(LockError::Unavailable { outcome: CommandOutcome::NotSet, .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rules;
    use lockgate_config as config;
    use std::time::Duration;

    fn rule(change: impl FnOnce(&mut config::RuleConfig)) -> Rule {
        let mut rule = config::RuleConfig::matching("*");
        change(&mut rule);
        Rules::of(&[rule]).all()[0].clone()
    }

    #[test]
    fn a_lease_stays_as_the_client_wrote_it_unless_the_rule_says_otherwise() {
        let silent = rule(|_| ());
        for lease in [SetNxExpiry::Never, SetNxExpiry::AfterMs(u64::from(u32::MAX)), SetNxExpiry::AtUnixMs(5)] {
            assert_eq!(silent.plain_lease(lease, 1000), lease);
        }
        let strict = rule(|rule| {
            rule.default_ttl = Some(Duration::from_secs(90));
            rule.max_ttl = Some(Duration::from_secs(60));
        });
        assert_eq!(strict.plain_lease(SetNxExpiry::Never, 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AfterMs(60_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AfterMs(5), 1000), SetNxExpiry::AfterMs(5));
        assert_eq!(strict.plain_lease(SetNxExpiry::AtUnixMs(61_001), 1000), SetNxExpiry::AfterMs(60_000));
        assert_eq!(strict.plain_lease(SetNxExpiry::AtUnixMs(61_000), 1000), SetNxExpiry::AtUnixMs(61_000));
        let only_max = rule(|rule| rule.max_ttl = Some(Duration::from_secs(60)));
        assert_eq!(
            only_max.plain_lease(SetNxExpiry::Never, 0),
            SetNxExpiry::Never,
            "a call without a lease is not capped"
        );
    }
}
