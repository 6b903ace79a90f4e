//! Leader election. The leader holds an upstream lock and cleans up after dead nodes.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_node::Node;
use lockgate_node::peers::query;
use lockgate_store::StoreError;
use lockgate_upstream::router::Router;

use super::registrations::DeadNodeCleanup;

/// How often a forced election checks for a new leader.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Leadership {
    node: Arc<Node>,
    must_resign: AtomicBool,
    cleanup: Arc<DeadNodeCleanup>,
}

impl Leadership {
    pub fn new(node: Arc<Node>, cleanup: Arc<DeadNodeCleanup>) -> Self {
        Leadership { node, must_resign: AtomicBool::new(false), cleanup }
    }

    /// Competes for leadership and runs cleanups until dropped.
    pub async fn run_election_and_cleanup(&self, router: &Rc<Router>) {
        // A node that has resigned does not compete again until this time.
        let mut abstains_until = self.node.clock.now();
        loop {
            let next_heartbeat = self.node.clock.now().plus_ms(self.node.membership.local_node().heartbeat_interval_ms);
            // Also wake up when peer discovery completes, because the first dead-node cleanup is due then.
            let discovery_complete_at = self.node.membership.roster().discovery_complete_at();
            let deadlines = [discovery_complete_at, Some(abstains_until)].into_iter().flatten();
            let wake_at = deadlines.filter(|at| *at > self.node.clock.now()).fold(next_heartbeat, MonotonicTime::min);
            tokio::select! {
                biased;
                () = self.node.membership.wake_housekeeping.notified() => {}
                () = self.node.clock.sleep_until(wake_at) => {}
            }
            #[cfg(any(test, feature = "testing"))]
            lockgate_telemetry::panic_guard::failpoint::hit("node housekeeping");
            if self.must_resign.swap(false, Ordering::SeqCst) {
                self.resign_leadership(router).await;
                abstains_until = self.node.clock.now().plus_ms(self.node.membership.local_node().peer_timeout_ms);
                self.node.membership.request_heartbeat();
            }
            if abstains_until <= self.node.clock.now() {
                self.update_leadership(router).await;
            }
            self.cleanup.start_if_due(router);
        }
    }

    /// Acquires, renews or releases the leader lock. A node without peers is the leader without holding the lock.
    async fn update_leadership(&self, router: &Rc<Router>) {
        let begun = self.node.clock.now();
        let status = self.node.membership.leadership_status(begun);
        if status.is_leader && !status.has_peers {
            return self.resign_leadership(router).await;
        }
        let is_candidate = status.has_peers && (status.is_leader || !status.peer_is_leader);
        if !is_candidate || !self.node.membership.roster().can_reach_peers(begun) {
            return;
        }
        let lease_ms = self.node.membership.local_node().peer_timeout_ms;
        let until = match self.set_leader_lease(router, lease_ms).await {
            // Counted from before the request, so that this node never leads beyond the upstream's lease.
            Ok(leads) => leads.then(|| begun.plus_ms(lease_ms)),
            Err(error) => return tracing::debug!(%error, "could not determine whether this node is the leader"),
        };
        if self.node.membership.roster().set_leader_until(until, self.node.clock.now()) {
            match until {
                Some(_) => tracing::info!("this node is now the leader"),
                None => tracing::info!("this node is no longer the leader"),
            }
            self.node.membership.request_heartbeat();
        }
    }

    /// Asks the leader to resign, and waits up to two node timeouts for a new one. Returns the previous and the current leader.
    pub async fn force_election(&self) -> (Option<Arc<str>>, Option<Arc<str>>) {
        let before = self.node.membership.roster().leader(self.node.clock.now());
        if self.node.membership.is_alone() {
            return (before.clone(), before);
        }
        if !self.request_resignation() {
            self.node.rpc.query_all(query::ResignLeadership {}).await;
        }
        let until = self.node.clock.now().plus_ms(self.node.membership.local_node().peer_timeout_ms.saturating_mul(2));
        loop {
            let leader = self.node.membership.roster().leader(self.node.clock.now());
            if (leader.is_some() && leader != before) || self.node.clock.now() >= until {
                return (before, leader);
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// Releases the leader lock, so that the peers need not wait for it to expire.
    pub async fn resign_leadership(&self, router: &Rc<Router>) {
        if self.node.membership.leadership_status(self.node.clock.now()).is_leader {
            self.node.membership.roster().set_leader_until(None, self.node.clock.now());
            if let Err(error) = self.set_leader_lease(router, 0).await {
                tracing::debug!(%error, "could not step down as leader; the leader lease will expire");
            }
        }
    }

    async fn set_leader_lease(&self, router: &Rc<Router>, lease_ms: u64) -> Result<bool, StoreError> {
        let me = self.node.membership.local_node();
        let service = router.service_caller(router.url_db());
        self.node
            .store
            .coordination_store()
            .update_leader_lease(&service, &format!("{}:{}", me.id, me.run_id), lease_ms)
            .await
    }

    /// Asks the housekeeping task to give up leadership. Returns `false`, and does nothing, if this node is not the leader.
    pub fn request_resignation(&self) -> bool {
        let is_leader = self.node.membership.leadership_status(self.node.clock.now()).is_leader;
        if is_leader {
            self.must_resign.store(true, Ordering::SeqCst);
            self.node.membership.wake_housekeeping.notify_one();
        }
        is_leader
    }
}
