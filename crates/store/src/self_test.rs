//! Tries locks on the upstream with a key of Lockgate's own, for readiness and for `lockgate check`.

use std::sync::Arc;

use crate::error::{BoxedResult, Result, StoreError, unexpected_reply};
use crate::reply::send;
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::{Access, ScriptRunner};
use crate::store::Store;
use crate::transition::{AcquireScriptReply, HolderOutcome};
use lockgate_core::domain::{CallId, LockKey, OwnerId, PriorityLevel};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, GrantRecipient, RankInput, ValueSpec};
use lockgate_core::mode::LockMode;
use lockgate_upstream::call::caller::LinkCaller;

/// Whatever a test that is cut short leaves behind expires after this long.
const TEST_LEASE_MS: u64 = 5000;
const HOLDER: &[u8] = b"holder";
const WAITER: &[u8] = b"waiter";

#[derive(Debug, thiserror::Error)]
#[error("could not {step}: {cause}")]
pub struct SelfTestFailure {
    step: &'static str,
    cause: StoreError,
}

/// Why the upstream cannot serve shared and counted locks, although exclusive ones work.
pub type SharedLockFailure = Option<SelfTestFailure>;

pub struct SelfTest<'a> {
    store: &'a Store,
    runner: &'a ScriptRunner,
}

impl<'a> SelfTest<'a> {
    pub fn new(store: &'a Store) -> Self {
        SelfTest { store, runner: store.script_runner() }
    }

    /// Shows in one round trip that `key` could be granted now. It makes no node take part in recoveries, but waits for one.
    pub fn try_grant<'b>(&'b self, caller: &'b LinkCaller, key: &'b LockKey) -> BoxedResult<'b, ()> {
        Box::pin(async move {
            if self.runner.leases.is_in_use() {
                self.runner.admit(caller, &key.name, Access::ExistingHold).await?;
            }
            self.runner.capabilities.wait_for_probes().await;
            let mut args = ScriptArgs::new(&[&key.name, &self.store.key_layout().queue_key(key)], &[]);
            args.push_optional(self.runner.clock_estimate_us());
            self.runner.run(&script::READY, caller, &args).await.map(drop)
        })
    }

    /// Takes, queues for, renews, extends, hands over and releases `key` with the real scripts, then shares it, and removes what that has
    /// created.
    pub async fn run_lock_cycle(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
    ) -> Result<SharedLockFailure, SelfTestFailure> {
        let layout = self.store.key_layout();
        let outcome = match self.run_exclusive_steps(caller, key).await {
            Ok(()) => Ok(self.run_shared_steps(caller, key).await.err()),
            Err(failure) => Err(failure),
        };
        let _ = send(caller, &[b"DEL", &key.name, &layout.queue_key(key), &layout.fence_counter_key(key)]).await;
        outcome
    }

    async fn run_exclusive_steps(&self, caller: &LinkCaller, key: &LockKey) -> Result<(), SelfTestFailure> {
        let store = self.store;
        let now_us = self.store.fences().upstream_now_us();
        let context = script_context(now_us);
        let [holder, waiter] =
            [(1, HOLDER), (2, WAITER)].map(|(call, owner)| attempt(call, owner, LockMode::EXCLUSIVE, now_us));

        let taken = store.acquire(caller, key, &holder, &[], context, true).await;
        let grant = expect("take a lock", taken, |reply| match reply {
            AcquireScriptReply::Granted(grant, _) => Some(grant),
            _ => None,
        })?;
        let queued = store.acquire(caller, key, &waiter, &[], context, true).await;
        expect("queue for a lock", queued, |reply| {
            matches!(reply, AcquireScriptReply::Refused(_, Some(Some(call)), _) if call == waiter.call).then_some(())
        })?;
        let renewed = store.renew_lease(caller, key, &grant.value, 2 * TEST_LEASE_MS).await;
        expect("renew a lock", renewed, |is_renewed| is_renewed.then_some(()))?;
        let is_applied = |outcome| (outcome == HolderOutcome::Applied).then_some(());
        expect("extend a lock", store.extend_lease(caller, key, HOLDER, None, TEST_LEASE_MS, true).await, is_applied)?;

        let AcquireAttempt { call, value_spec, priority, .. } = waiter;
        let rank = WaiterRank::new(priority, QueuePosition { arrival_us: now_us, first_call_id: call }, 0);
        let next = [CandidateWaiter { call, rank, priority, value_spec, claim_ms: TEST_LEASE_MS }];
        let handed = store.release(caller, key, Some(HOLDER), None, &next, context, true).await;
        expect("hand a lock to its waiter", handed, |reply| {
            matches!(reply.hand_over, Some(GrantRecipient::LocalWaiter { grant: next, .. }) if next.fence > grant.fence)
                .then_some(())
        })?;
        let released = store.release(caller, key, Some(WAITER), None, &[], context, true).await;
        expect("release a lock", released, |reply| is_applied(reply.outcome))
    }

    async fn run_shared_steps(&self, caller: &LinkCaller, key: &LockKey) -> Result<(), SelfTestFailure> {
        let store = self.store;
        let now_us = self.store.fences().upstream_now_us();
        let context = script_context(now_us);
        for (call, owner) in [(3, HOLDER), (4, WAITER)] {
            let taken =
                store.acquire(caller, key, &attempt(call, owner, LockMode::SHARED, now_us), &[], context, true).await;
            expect("take a shared lock", taken, |reply| {
                matches!(reply, AcquireScriptReply::Granted(..)).then_some(())
            })?;
        }
        for owner in [HOLDER, WAITER] {
            let released = store.release(caller, key, Some(owner), None, &[], context, true).await;
            expect("release a shared lock", released, |reply| (reply.outcome == HolderOutcome::Applied).then_some(()))?;
        }
        Ok(())
    }
}

fn script_context(now_us: u64) -> ScriptContext {
    ScriptContext {
        sent_at_us: now_us,
        attempts_known_until_us: now_us,
        stale_waiter: None,
        current_hold_fence: None,
        min_trusted_fence: 0,
        longest_wait_ms: 0,
    }
}

fn attempt(number: u64, owner: &[u8], mode: LockMode, now_us: u64) -> AcquireAttempt {
    let call = CallId(number);
    let owner = OwnerId::new(owner).expect("a valid owner");
    AcquireAttempt {
        may_repeat: true,
        call,
        value_spec: ValueSpec::Lock { owner, lease_ms: TEST_LEASE_MS, meta: Arc::default(), mode },
        priority: PriorityLevel::Normal,
        rank_input: RankInput {
            first_call_id: call,
            arrival_us: Some(now_us),
            promote_after_us: 0,
            may_queue: true,
            claim_ms: TEST_LEASE_MS,
        },
    }
}

fn expect<R, T>(
    step: &'static str,
    reply: Result<R>,
    accept: impl FnOnce(R) -> Option<T>,
) -> Result<T, SelfTestFailure> {
    reply.and_then(|reply| accept(reply).ok_or_else(unexpected_reply)).map_err(|cause| SelfTestFailure { step, cause })
}
