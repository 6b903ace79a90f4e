//! Keeps a script that takes several keys from overtaking the calls in their wait queues, on any node. The script knows nothing of those
//! queues. So a short `SET NX` with its token goes through each in its place, and is undone just before the script runs.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{LockKey, SetNxExpiry};
use lockgate_core::locks::ValueSpec;
use lockgate_core::locks::rank::QueuePosition;
use lockgate_locks::call::{Requester, StopWaiting, WaitContext, wait_in_queue};
use lockgate_locks::context::RequestContext;
use lockgate_locks::events::WaitingClient;
use lockgate_locks::logic::queue::{AcquireRequest, AcquireResult, Principal};
use lockgate_store::plain::call;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::reply::Reply;

use super::attempt::Attempt;

/// It delays the next waiter only if the undo fails.
const TURN_LEASE_MS: u64 = 1000;

/// The script's own call is counted, and its turn is not.
struct Uncounted;

impl Requester for Uncounted {
    fn is_connected(&self) -> bool {
        true
    }

    fn is_delayed_retry(&self) -> bool {
        true
    }
}

pub(super) struct QueueTurn<'a> {
    /// The attempt on the first key.
    pub attempt: &'a Attempt<'a>,
    pub ctx: &'a RequestContext,
    /// How long the call may wait for the first key that has waiters.
    pub wait_ms: u64,
    pub stop_waiting: &'a StopWaiting,
}

impl QueueTurn<'_> {
    /// Returns whether the script may run. After an error it does, and gives its own.
    pub async fn take(&self, further_keys: &[LockKey]) -> bool {
        let Attempt { fair, key: first_key, token, client, .. } = *self.attempt;
        let mut rest = Vec::from_iter(std::iter::once(first_key).chain(further_keys));
        let mut taken = Vec::new();
        let mut may_run = true;
        let arrived_at = fair.node.clock.now();
        // The other keys can get waiters while the call waits for one.
        while let Some(key) = self.find_awaited(&rest).await {
            if taken.is_empty() && self.is_holder(key).await {
                break;
            }
            let wait_ms = if taken.is_empty() { self.wait_ms } else { 0 };
            let answer = self.enter_queue(key, wait_ms).await;
            if wait_ms > 0 {
                let owner = &*fair.node.settings.lock_keys.owner_of_set_nx(first_key, token);
                let client = WaitingClient { owner, is_library: true, client };
                fair.stream.adopt_wait(first_key, client, arrived_at, fair.node.clock.now());
            }
            let Some(AcquireResult::Granted { .. }) = answer else {
                may_run = !matches!(answer, Some(AcquireResult::NotGranted | AcquireResult::QueueFull { .. }));
                break;
            };
            rest.retain(|other| *other != key);
            taken.push(key);
        }
        let undo = |key| fair.node.store.undo_set_nx(&self.ctx.service_link, key, token, Some(TURN_LEASE_MS));
        join_all(taken.into_iter().map(undo)).await;
        may_run
    }

    /// One of `keys` that has calls in a wait queue.
    async fn find_awaited<'k>(&self, keys: &[&'k LockKey]) -> Option<&'k LockKey> {
        let fair = self.attempt.fair;
        let local = keys.iter().copied().find(|key| fair.wait_queues.waiter_count(key) > 0);
        if local.is_some() || fair.node.membership.is_alone() {
            return local;
        }
        let has_registration = async |key: &&'k LockKey| {
            let queue = fair.node.store.key_layout().queue_key(key);
            matches!(call(&self.ctx.service_link, &[b"EXISTS", &queue]).await, Ok(Reply::Integer(1))).then_some(*key)
        };
        join_all(keys.iter().map(has_registration)).await.into_iter().flatten().next()
    }

    /// Some scripts let the holder take its lock again.
    async fn is_holder(&self, key: &LockKey) -> bool {
        let probe = ProbeRequest::new(&key.name, [&**self.attempt.token], 0);
        probe.run(&self.ctx.service_link).await.is_ok_and(|probe| probe.has_token(0))
    }

    async fn enter_queue(&self, key: &LockKey, wait_ms: u64) -> Option<AcquireResult> {
        let Attempt { fair, token, contender, priority, pollers_max, .. } = *self.attempt;
        let call = fair.waiters.call_ids.next();
        let request = AcquireRequest {
            call,
            caller: Principal::Call(call),
            value_spec: ValueSpec::SetNx { value: Arc::clone(token), lease: SetNxExpiry::AfterMs(TURN_LEASE_MS) },
            priority,
            may_wait: wait_ms > 0,
            ticket_ms: 0,
            max_waiters_override: pollers_max,
            inherited_position: contender
                .first_attempt
                .map(|first| QueuePosition { arrival_us: first.arrival_us, first_call_id: call }),
            is_standby: false,
            version: None,
            alternative: None,
            deadline: (wait_ms > 0).then(|| fair.node.clock.now().plus_ms(wait_ms)),
            client: None,
        };
        let wait =
            WaitContext { ctx: self.ctx, requester: &Uncounted, lease: None, stop_waiting: Some(self.stop_waiting) };
        wait_in_queue(&fair.waiters, key, request, &wait).await.ok().flatten()
    }
}
