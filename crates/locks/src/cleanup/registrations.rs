//! Removes the queue registrations that have no waiter, automatically and for `LOCK.CLEANUP`. A dead node leaves them, and a failover can
//! bring them back. That of a writer keeps readers waiting for as long as the lock is shared.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::{CallId, Db, LockKey};
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::query;
use lockgate_node::reply::{CallResult, integer};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::StoreError;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::wait_queues::WaitQueues;

/// The pause after each `SCAN` request of a cleanup, which limits the load on a large database.
const CLEANUP_SCAN_PAUSE: Duration = Duration::from_millis(2);
/// How often `LOCK.CLEANUP` checks whether this node has subscribed to node messages.
const PEER_DISCOVERY_POLL_MS: u64 = 20;
/// How often a queue is cleaned again, after a node timeout each, if a node with a registration in it has not answered. A node that stays
/// silent is declared dead, which starts a new cleanup.
const UNANSWERED_RETRIES: usize = 3;

/// The index of the call ID among the fields of a registration; see `lua/lib/queue.lua`.
const REGISTRATION_CALL_FIELD: usize = 5;

/// Sends a `LOCK.CLEANUP` call its result: the number of queue registrations removed, or an error.
type CleanupResultSender = oneshot::Sender<Result<u64, Arc<StoreError>>>;

/// The queues with a registration whose node has not said whether it has a waiter.
type UnansweredQueues = Vec<(Db, Vec<u8>)>;

#[derive(Default)]
struct PendingCleanup {
    /// A dead node may have left registrations behind, or the last cleanup failed.
    is_due: bool,
    /// The last failover after which this node has cleaned up, as its lowest fence; 0 for the one after startup. These cleanups are
    /// deferred until this node has peers or serves a lock.
    cleaned_failover: Option<u64>,
    result_senders: Vec<CleanupResultSender>,
}

pub struct DeadNodeCleanup {
    node: Arc<Node>,
    pending: Mutex<PendingCleanup>,
    wait_queues: Arc<WaitQueues>,
}

impl DeadNodeCleanup {
    pub fn new(node: Arc<Node>, wait_queues: Arc<WaitQueues>) -> Self {
        DeadNodeCleanup { node, pending: Mutex::default(), wait_queues }
    }

    /// Starts a cleanup if `LOCK.CLEANUP` asked for one. Also starts a due cleanup if this node is the leader or has no peers. Until then
    /// it stays due, because another leader can stop before it has finished its own.
    pub fn start_if_due(self: &Arc<Self>, router: &Rc<Router>) {
        let membership = &self.node.membership;
        let now = self.node.clock.now();
        let mut pending = self.pending.lock();
        let status = membership.leadership_status(now);
        pending.is_due |= membership.roster().take_queue_cleanup_flag();
        let failover = Some(self.node.store.fences().min_fence_since_failover());
        let knows_all_peers = membership.roster().knows_all_peers(now);
        let is_due = pending.is_due
            || (pending.cleaned_failover != failover && (status.has_peers || membership.has_lock_traffic()));
        let is_responsible = status.is_leader || !status.has_peers;
        if (is_due && is_responsible && knows_all_peers) || !pending.result_senders.is_empty() {
            (pending.is_due, pending.cleaned_failover) = (false, failover);
            // Clean up in a separate task, so that the calling task keeps renewing the leader lease.
            tokio::task::spawn_local(
                self.clone().clean_and_report(router.clone(), std::mem::take(&mut pending.result_senders)),
            );
        }
    }

    async fn clean_and_report(self: Arc<Self>, router: Rc<Router>, requesters: Vec<CleanupResultSender>) {
        let internal_error = |Panicked| Err(StoreError::Call(CallError::Lost("internal error during cleanup".into())));
        let mut unanswered = UnansweredQueues::new();
        let removed = catch_panic(self.remove_stale_registrations(&router, &mut unanswered))
            .await
            .unwrap_or_else(internal_error)
            .map_err(Arc::new);
        match &removed {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "removed queue entries left by dead nodes"),
            Err(error) => {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if self.node.compatibility.is_compatible()
                    && let Some(times) = LOG_LIMITER.record_occurrence()
                {
                    tracing::warn!(%error, times, "could not remove queue entries left by dead nodes");
                }
                self.pending.lock().is_due = true;
            }
        }
        for requester in requesters {
            let _ = requester.send(removed.clone());
        }
        if removed.is_ok() && !matches!(catch_panic(self.clean_again(&router, unanswered)).await, Ok(Ok(()))) {
            self.pending.lock().is_due = true;
        }
    }

    async fn clean_again(&self, router: &Rc<Router>, mut unanswered: UnansweredQueues) -> Result<(), StoreError> {
        for _ in 0..UNANSWERED_RETRIES {
            if unanswered.is_empty() {
                break;
            }
            self.node.clock.sleep_ms(self.node.membership.local_node().peer_timeout_ms, None).await;
            for (db, queue) in std::mem::take(&mut unanswered) {
                self.clean_queue(&router.service_caller(db), db, &queue, &mut unanswered).await?;
            }
        }
        Ok(())
    }

    /// Fails the pending `LOCK.CLEANUP` calls, after the housekeeping task has ended.
    pub fn fail_pending_commands(&self) {
        self.pending.lock().result_senders.clear();
    }

    /// Removes stale registrations from all upstream queues: those of dead nodes, and of nodes that have no waiter for the key.
    async fn remove_stale_registrations(
        &self,
        router: &Rc<Router>,
        unanswered: &mut UnansweredQueues,
    ) -> Result<u64, StoreError> {
        let mut removed = 0;
        for db in
            self.node.store.coordination_store().non_empty_databases(&router.service_caller(router.url_db())).await?
        {
            let service = router.service_caller(db);
            let mut cursor = b"0".to_vec();
            loop {
                let scanned = self.node.store.coordination_store().scan_queue_keys(&service, &cursor).await?;
                for queue in scanned.queue_keys {
                    removed += self.clean_queue(&service, db, &queue, unanswered).await?;
                }
                let Some(next) = scanned.cursor else { break };
                cursor = next;
                tokio::time::sleep(CLEANUP_SCAN_PAUSE).await;
            }
        }
        Ok(removed)
    }

    async fn clean_queue(
        &self,
        service: &LinkCaller,
        db: Db,
        queue: &[u8],
        unanswered: &mut UnansweredQueues,
    ) -> Result<u64, StoreError> {
        let Some(name) = self.node.store.key_layout().lock_name_of_queue(queue) else { return Ok(0) };
        let key = LockKey::new(db, name);
        let mut stale = Vec::new();
        let mut is_unanswered = false;
        for (node, registration) in self.node.store.coordination_store().read_registered_waiters(service, queue).await?
        {
            let is_stale = if *node == *self.node.membership.local_node().id.as_bytes() {
                self.wait_queues.waiter_count(&key) == 0
            } else if self.is_from_ended_process(&node, &registration) {
                true
            } else {
                let count = self.query_waiter_count(&node, &key).await;
                is_unanswered |= count.is_none();
                count == Some(0)
            };
            stale.extend(is_stale.then_some((node, registration)));
        }
        unanswered.extend(is_unanswered.then(|| (db, queue.to_vec())));
        if stale.is_empty() {
            return Ok(0);
        }
        self.node.store.coordination_store().remove_stale_waiters(service, queue, &stale).await
    }

    /// Whether `node` is dead, or has restarted since it wrote `registration`. The call IDs of a process begin above its run ID.
    fn is_from_ended_process(&self, node: &[u8], registration: &[u8]) -> bool {
        let roster = self.node.membership.roster();
        let peer = str::from_utf8(node).ok().and_then(|id| roster.peers().get(id));
        let call = registration.split(|byte| *byte == 0x1f).nth(REGISTRATION_CALL_FIELD).and_then(CallId::parse);
        !roster.is_node_alive(node) || peer.zip(call).is_some_and(|(peer, call)| call.0 < peer.run_id)
    }

    /// How many calls wait for `key` on the peer `node`, if it answers.
    async fn query_waiter_count(&self, node: &[u8], key: &LockKey) -> Option<u64> {
        let (mut peers, _) = self.node.rpc.split_by_reachability(&[]);
        peers.retain(|peer| peer.as_bytes() == node);
        if peers.is_empty() {
            return None;
        }
        let timeout = Duration::from_millis(self.node.membership.local_node().peer_timeout_ms);
        let answers = self.node.rpc.query_nodes(timeout, peers, query::CountWaiters { key: key.clone() }).await;
        answers.received.first().map(|(_, count)| *count)
    }

    /// `LOCK.CLEANUP`: returns the number of registrations removed.
    pub async fn run_cleanup_command(&self, caller: &LinkCaller) -> CallResult {
        // The cleanup uses Lockgate's own links, so first check that the upstream's ACL lets the client scan queues.
        self.node.store.coordination_store().scan_queue_keys(caller, b"0").await?;
        if !self.await_peer_discovery().await {
            let reason = "this node is not receiving node messages, so it cannot detect dead nodes; see its log";
            return Err(LockError::unavailable(reason, CommandOutcome::TryAgain));
        }
        let (requester, removed) = oneshot::channel();
        self.pending.lock().result_senders.push(requester);
        self.node.membership.wake_housekeeping.notify_one();
        let incomplete =
            |why| LockError::unavailable(format!("{why}; cleanup is incomplete"), CommandOutcome::TryAgain);
        removed.await.map_err(|_| LockError::ShuttingDown)?.map(integer).map_err(incomplete)
    }

    /// Waits until this node knows all its peers, which is one node timeout after it subscribed to node messages. Gives up after two node
    /// timeouts. Returns whether the peers are known.
    async fn await_peer_discovery(&self) -> bool {
        let timeout_ms = self.node.membership.local_node().peer_timeout_ms;
        let deadline = self.node.clock.now().plus_ms(timeout_ms.saturating_mul(2));
        loop {
            let known_at = self.node.membership.roster().discovery_complete_at();
            let now = self.node.clock.now();
            let earliest = known_at.unwrap_or(now.plus_ms(timeout_ms));
            if earliest <= now || earliest > deadline {
                return self.node.membership.roster().knows_all_peers(now);
            }
            self.node.clock.sleep_until(known_at.unwrap_or(now.plus_ms(PEER_DISCOVERY_POLL_MS))).await;
        }
    }
}
