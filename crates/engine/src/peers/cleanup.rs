//! Removes the queue registrations of dead nodes, automatically and for `LOCK.CLEANUP`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::{Db, LockKey};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::StoreError;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic, spawn_background};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::{CallError, Caller};
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::LockError;
use crate::reply::{CallResult, integer};
use crate::shared::Shared;

/// The pause after each `SCAN` request of a cleanup, which limits the load on a large database.
const SCAN_PAUSE: Duration = Duration::from_millis(2);
/// How often `LOCK.CLEANUP` checks whether this node has subscribed to node messages.
const SUBSCRIPTION_POLL_MS: u64 = 20;

/// Sends a `LOCK.CLEANUP` call its result: the number of queue registrations removed, or an error.
type Requester = oneshot::Sender<Result<u64, String>>;

#[derive(Default)]
struct PendingCleanup {
    /// A dead node may have left registrations behind, or the last cleanup failed.
    is_due: bool,
    /// The one-time cleanup after startup is done or unnecessary. That cleanup is deferred until this node has peers or serves a lock.
    is_initial_done: bool,
    requesters: Vec<Requester>,
}

pub struct QueueCleanup {
    pending: Mutex<PendingCleanup>,
    shared: Arc<Shared>,
}

impl QueueCleanup {
    pub fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(QueueCleanup { pending: Mutex::default(), shared })
    }

    /// Starts a cleanup if `LOCK.CLEANUP` asked for one. Also starts a due cleanup if this node is the leader or has no peers.
    pub fn start_if_due(self: &Arc<Self>, router: &Rc<Router>) {
        let (membership, now, mut pending) = (&self.shared.membership, self.shared.now(), self.pending.lock());
        let status = membership.leadership_status(now);
        pending.is_due |= membership.roster().take_orphans();
        if status.peer_is_leader && !status.is_leader {
            // The leader has seen the same failures and cleans up after them.
            (pending.is_due, pending.is_initial_done) = (false, true);
        }
        let is_due = pending.is_due || (!pending.is_initial_done && (status.has_peers || membership.is_in_use()));
        let is_responsible = status.is_leader || !status.has_peers;
        if (is_due && is_responsible && membership.roster().knows_all_peers(now)) || !pending.requesters.is_empty() {
            (pending.is_due, pending.is_initial_done) = (false, true);
            // Clean up in a separate task, so that the calling task keeps renewing the leader lease.
            spawn_background(Box::pin(self.clone().clean(router.clone(), std::mem::take(&mut pending.requesters))));
        }
    }

    async fn clean(self: Arc<Self>, router: Rc<Router>, requesters: Vec<Requester>) {
        let internal_error = |Panicked| Err(StoreError::Call(CallError::Lost("internal error during cleanup".into())));
        let removed = catch_panic(self.remove_stale_registrations(&router)).await.unwrap_or_else(internal_error);
        match &removed {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "removed queue entries left by dead nodes"),
            Err(error) => {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if self.shared.compatibility.is_compatible()
                    && let Some(times) = LOG_LIMITER.record()
                {
                    tracing::warn!(%error, times, "could not remove queue entries left by dead nodes");
                }
                self.pending.lock().is_due = true;
            }
        }
        for requester in requesters {
            let _ = requester.send(removed.as_ref().copied().map_err(ToString::to_string));
        }
    }

    /// Fails the pending `LOCK.CLEANUP` calls, after the housekeeping task has ended.
    pub fn fail_requests(&self) {
        self.pending.lock().requesters.clear();
    }

    /// Removes stale registrations from all upstream queues: those of dead nodes, and this node's own for keys without a local waiter.
    async fn remove_stale_registrations(&self, router: &Rc<Router>) -> Result<u64, StoreError> {
        let mut removed = 0;
        for db in self.shared.store.nodes().databases(&router.service_caller(router.default_db())).await? {
            let (service, mut cursor) = (router.service_caller(db), b"0".to_vec());
            loop {
                let scanned = self.shared.store.nodes().scan_queues(&service, &cursor).await?;
                for queue in scanned.queues {
                    removed += self.clean_queue(&service, db, &queue).await?;
                }
                let Some(next) = scanned.cursor else { break };
                cursor = next;
                tokio::time::sleep(SCAN_PAUSE).await;
            }
        }
        Ok(removed)
    }

    async fn clean_queue<C: Caller>(&self, service: &C, db: Db, queue: &[u8]) -> Result<u64, StoreError> {
        let Some(name) = self.shared.store.layout().lock_name_of_queue(queue) else { return Ok(0) };
        let key = LockKey::new(db, name);
        let mut stale = self.shared.store.nodes().registrations(service, queue).await?;
        stale.retain(|(node, _)| match **node == *self.shared.membership.me().id.as_bytes() {
            true => self.shared.shards.waiter_count(&key) == 0,
            false => !self.shared.membership.roster().is_alive(node),
        });
        if stale.is_empty() {
            return Ok(0);
        }
        self.shared.store.nodes().remove_registrations(service, queue, &stale).await
    }

    /// `LOCK.CLEANUP`: returns the number of registrations removed.
    pub async fn run_command<C: Caller>(&self, caller: &C) -> CallResult {
        // The cleanup uses Lockgate's own links, so first check that the upstream's ACL lets the client scan queues.
        self.shared.store.nodes().scan_queues(caller, b"0").await?;
        if !self.discover_peers().await {
            let reason = "this node is not receiving node messages, so it cannot detect dead nodes; see its log";
            return Err(LockError::unavailable(reason, CommandOutcome::TryAgain));
        }
        let (requester, removed) = oneshot::channel();
        self.pending.lock().requesters.push(requester);
        self.shared.membership.wake_housekeeping.notify_one();
        let incomplete =
            |why| LockError::unavailable(format!("{why}; cleanup is incomplete"), CommandOutcome::TryAgain);
        removed.await.map_err(|_| LockError::ShuttingDown)?.map(integer).map_err(incomplete)
    }

    /// Waits until this node knows all its peers, which is one node timeout after it subscribed to node messages. Gives up after two node
    /// timeouts. Returns whether the peers are known.
    async fn discover_peers(&self) -> bool {
        let timeout_ms = self.shared.membership.me().timeout_ms;
        let deadline = self.shared.now().plus_ms(timeout_ms.saturating_mul(2));
        loop {
            let (known_at, now) = (self.shared.membership.roster().discovery_complete_at(), self.shared.now());
            let earliest = known_at.unwrap_or(now.plus_ms(timeout_ms));
            if earliest <= now || earliest > deadline {
                return self.shared.membership.roster().knows_all_peers(now);
            }
            self.shared.clock.sleep_until(known_at.unwrap_or(now.plus_ms(SUBSCRIPTION_POLL_MS))).await;
        }
    }
}
