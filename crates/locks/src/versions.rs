//! `SUPERSEDE`: a call fails once one with a higher version has asked for its key.
//!
//! A call announces its version before its first attempt, and again before it reports a new grant. That second announcement alone decides
//! who may hold the lock, so the lock scripts know no versions. The rest only ends waits early: the node that raises a version tells its
//! peers, and every node announces the highest version of its waiters each second, in case Redis has lost it or a message was lost.
//!
//! A node that crashes between a grant and the second announcement leaves a hold that no client knows. The repeat of that call must not pass
//! as the holder's own if a higher version has had the lock before it, so the second announcement also stores its fence.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::{FastSet, Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::LockValue;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::{LockReading, OrEmpty, query};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::versions::StoredVersions;
use lockgate_store::{HeldLock, StoreError};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::RequestContext;
use crate::holds::Holds;
use crate::logic::queue::{Event, WaitQueue};
use crate::wait_queues::WaitQueues;

const ANNOUNCE_INTERVAL_MS: u64 = 1000;

pub struct Versions {
    node: Arc<Node>,
    wait_queues: Arc<WaitQueues>,
    holds: Arc<Holds>,
    /// The keys for which a call with a version has begun to wait since the last announcements.
    newly_awaited: Mutex<FastSet<LockKey>>,
    has_new_waiter: Notify,
}

impl Versions {
    pub fn new(node: Arc<Node>, wait_queues: Arc<WaitQueues>, holds: Arc<Holds>) -> Self {
        Versions { node, wait_queues, holds, newly_awaited: Mutex::default(), has_new_waiter: Notify::new() }
    }

    /// Announces the version of a new call. Fails if the call is superseded, unless its owner holds the lock.
    pub async fn admit(
        &self,
        ctx: &RequestContext,
        key: &LockKey,
        owner: &OwnerId,
        version: u64,
        deadline: Option<MonotonicTime>,
    ) -> Result<(), LockError> {
        let link = &ctx.client_link;
        let stored = self.retry(deadline, || self.announce(link, key, version, None)).await?;
        let Some(highest) = stored.highest.filter(|highest| *highest > version) else { return Ok(()) };
        let newer_fence = stored.last_grant.filter(|(granted, _)| *granted > version).map(|(_, fence)| fence);
        match self.retry(deadline, || self.is_holder(link, key, owner, newer_fence)).await? {
            Some(true) => Ok(()),
            Some(false) => Err(LockError::Superseded { key: key.clone(), version, highest }),
            None => {
                let why = "a node does not answer, and may have granted this lock to its owner";
                Err(LockError::unavailable(why, CommandOutcome::NotRun))
            }
        }
    }

    /// A hold that began after `newer_fence`, the grant to a higher version, counts only if a client has heard of it. Returns `None` if
    /// only a silent node could tell.
    async fn is_holder(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        owner: &OwnerId,
        newer_fence: Option<u64>,
    ) -> Result<Option<bool>, StoreError> {
        let store = &self.node.store;
        let mut key = key.clone();
        let mut held = store.read_holder(caller, &key, true).await?;
        if held.as_ref().is_some_and(|held| is_group_marker(&held.value)) {
            key = key.for_holder(owner.as_bytes());
            held = store.read_holder(caller, &key, true).await?;
        }
        let Some(held) = held else { return Ok(Some(false)) };
        let is_owners = |hold: &LockValue| hold.owner == owner.as_bytes() && !hold.is_claim && !hold.is_provisional();
        let Some(hold) = LockValue::parse(&held.value).filter(is_owners) else { return Ok(Some(false)) };
        if hold.is_reacquired || newer_fence.is_none_or(|fence| hold.fence.0 < fence) {
            return Ok(Some(true));
        }
        Ok(self.is_recorded(key, &held, &hold).await)
    }

    /// Whether a node has recorded the hold, as it does when it reports a grant.
    async fn is_recorded(&self, key: LockKey, held: &HeldLock, hold: &LockValue<'_>) -> Option<bool> {
        if self.holds.table().fence(&key, self.node.clock.now()) == Some(hold.fence) {
            return Some(true);
        }
        let id = HoldId::from_value(&held.value).0;
        let lock =
            LockReading { key, hold: id, left_ms: OrEmpty(held.left_ms), is_unique: true, node: hold.node.to_vec() };
        let responses = self.node.rpc.query_all(query::FindHolders { locks: vec![lock] }).await;
        let is_recorded = responses.values().flatten().any(|lock| lock.holder.0.is_some());
        (is_recorded || responses.silent_peers.is_empty()).then_some(is_recorded)
    }

    /// Announces the version of a call that was granted `fence`. Fails if the call is superseded.
    pub async fn verify_grant(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        version: u64,
        fence: Fence,
        deadline: Option<MonotonicTime>,
    ) -> Result<(), LockError> {
        let stored = self.retry(deadline, || self.announce(caller, key, version, Some(fence))).await?;
        let higher = stored.highest.filter(|highest| *highest > version);
        higher.map_or(Ok(()), |highest| Err(LockError::Superseded { key: key.clone(), version, highest }))
    }

    /// Outlasts an outage until `deadline`, as the attempts of a waiting call do. Without one, it repeats only a lost reply, once.
    async fn retry<T, F>(&self, deadline: Option<MonotonicTime>, step: impl Fn() -> F) -> Result<T, LockError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let Node { clock, settings, .. } = &*self.node;
        let mut failures = 0;
        loop {
            let error = match step().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            failures += 1;
            let may_wait = deadline.is_some_and(|deadline| clock.now() < deadline) && !self.wait_queues.is_closing();
            let is_transient = matches!(error, StoreError::Call(_)) || error.is_transient();
            let should_retry = (may_wait && is_transient) || (failures == 1 && error.is_reply_lost());
            if !should_retry {
                return Err(LockError::from_store(error, CommandOutcome::NotGranted));
            }
            clock.sleep_ms(settings.retry_delay_ms(failures), deadline).await;
        }
    }

    /// The highest version in the result is at least `version`.
    async fn announce(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        mut version: u64,
        mut granted: Option<Fence>,
    ) -> Result<StoredVersions, StoreError> {
        loop {
            let stored = self.node.store.version_store().raise(caller, key, version, granted.take()).await?;
            let highest = stored.highest.map_or(version, |stored| stored.max(version));
            let mut waiting = self.end_lower_waits(key, highest);
            if stored.highest < Some(version) {
                let responses = self.node.rpc.query_all(query::Supersede { key: key.clone(), version }).await;
                waiting = responses.values().copied().fold(waiting, Ord::max);
            }
            // A waiter has a higher version only if Redis has lost that.
            match waiting.filter(|waiting| *waiting > highest) {
                Some(waiting) => version = waiting,
                None => return Ok(StoredVersions { highest: Some(highest), ..stored }),
            }
        }
    }

    /// Ends this node's waits for `key` that are below `version`. Returns the highest version of the other calls.
    pub fn end_lower_waits(&self, key: &LockKey, version: u64) -> Option<u64> {
        self.highest_waiting(key)?;
        self.wait_queues.dispatch_without_link(key, Event::Superseded(version), self.node.clock.now());
        self.highest_waiting(key)
    }

    fn highest_waiting(&self, key: &LockKey) -> Option<u64> {
        self.wait_queues.read_queue(key, WaitQueue::highest_version).flatten()
    }

    /// A higher version may have asked between the call's announcement and its arrival in the queue, so it is announced again at once.
    pub fn on_call_queued(&self, key: &LockKey) {
        self.newly_awaited.lock().insert(key.clone());
        self.has_new_waiter.notify_one();
    }

    /// Forgets the version of `key`, if the client may change that lock.
    pub async fn forget(&self, ctx: &RequestContext, key: &LockKey) -> Result<(), LockError> {
        let store = &self.node.store;
        let forget = async {
            if !store.version_store().may_exist(&ctx.service_link, key).await? {
                return Ok(());
            }
            match store.read_holder_checking_acl(&ctx.client_link, key, true).await {
                Err(error) if !error.is_wrong_type() => Err(error),
                _ => store.version_store().forget(&ctx.service_link, key).await,
            }
        };
        Ok(forget.await?)
    }

    /// Announces the versions of this node's waiters, until dropped.
    pub async fn follow(&self, router: &Rc<Router>) {
        let clock = &self.node.clock;
        let mut awaited = FastSet::<LockKey>::default();
        let mut next_round_at = clock.now();
        loop {
            tokio::select! {
                biased;
                () = self.has_new_waiter.notified() => {}
                () = clock.sleep_until(next_round_at), if !awaited.is_empty() => {}
            }
            let mut due = std::mem::take(&mut *self.newly_awaited.lock());
            awaited.extend(due.iter().cloned());
            if next_round_at <= clock.now() {
                next_round_at = clock.now().plus_ms(ANNOUNCE_INTERVAL_MS);
                awaited.retain(|key| self.highest_waiting(key).is_some());
                due.clone_from(&awaited);
            }
            let announce = async |key: &LockKey| {
                let version = self.highest_waiting(key)?;
                self.announce(&router.service_caller(key.db), key, version, None).await.ok()
            };
            // A failure is made up for by the next round, and a master that hangs must not hold up the keys of the others.
            let _ =
                tokio::time::timeout(Duration::from_millis(ANNOUNCE_INTERVAL_MS), join_all(due.iter().map(announce)))
                    .await;
        }
    }
}
