//! The background tasks of a node.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_inspect::health::run_health_alerts;
use lockgate_libraries::detection::{detect_by_waiters, protect_unknown_holders};
use lockgate_node::peers::PeerRpcHandler;
use lockgate_recovery::LeaseChecks;
use lockgate_telemetry::panic_guard::{BoxedTask, restart_on_panic};
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use super::LockService;
use crate::watch::{
    CapabilityProbes, EventPublisher, KeyPolling, KeyTracking, NodeMessenger, ServerProbes, WatchLinkDriver,
    WatchLinkUsers, watch_quorum_masters, watch_upstream,
};

#[derive(Clone, Copy)]
enum Task {
    Detection,
    Adoption,
    DetectionByWaiters,
    UnknownHolders,
    LeaseCounts,
    LeaseIndex,
    Copies,
    FormerRosters,
    Takeover,
    RosterPolls,
    SetLocks,
    Freezes,
    Promotions,
    Versions,
    Pollers,
    Recovery,
    LeaseChecks,
    Housekeeping,
    Deadlocks,
    QuorumMasters,
    ExpiryEvents,
    Overruns,
    SilentEnds,
    WaitNotices,
    HealthAlerts,
}

/// The tasks other than the watch link, with the names that they have in the log.
const TASKS: [(Task, &str); 25] = [
    (Task::Detection, "detection"),
    (Task::Adoption, "adoption"),
    (Task::DetectionByWaiters, "detection by waiters"),
    (Task::UnknownHolders, "unknown holders"),
    (Task::LeaseCounts, "lease counts"),
    (Task::LeaseIndex, "lease index"),
    (Task::Copies, "lease copies"),
    (Task::FormerRosters, "former rosters"),
    (Task::Takeover, "takeover"),
    (Task::RosterPolls, "roster polls"),
    (Task::SetLocks, "set locks"),
    (Task::Freezes, "freezes"),
    (Task::Promotions, "promotions"),
    (Task::Versions, "versions"),
    (Task::Pollers, "pollers"),
    (Task::Recovery, "recovery"),
    (Task::LeaseChecks, "lease checks"),
    (Task::Housekeeping, "node housekeeping"),
    (Task::Deadlocks, "deadlock detection"),
    (Task::QuorumMasters, "quorum masters"),
    (Task::ExpiryEvents, "expiry events"),
    (Task::Overruns, "overruns"),
    (Task::SilentEnds, "ends of waits and holds"),
    (Task::WaitNotices, "wait notices"),
    (Task::HealthAlerts, "health alerts"),
];

impl LockService {
    /// Watches lock keys and runs the node's periodic tasks until [`announce_shutdown`](lockgate_node::peers::Membership::announce_shutdown). Must run in
    /// one worker's `LocalSet`, and stops when that set is dropped.
    pub fn run_background_tasks(self: Arc<Self>, router: Rc<Router>) -> BoxedTask<'static> {
        Box::pin(async move {
            // Dropping the set aborts its tasks.
            let mut tasks = JoinSet::new();
            for (task, name) in TASKS {
                let service = self.clone();
                let router = router.clone();
                tasks.spawn_local(restart_on_panic(name, async move || service.run_task(task, &router).await));
            }
            let mut driver = self.watch_link_driver();
            restart_on_panic("upstream watch", async || watch_upstream(&mut driver, &router).await).await;
            drop(tasks);
            self.epoch_gate().inspect(|gate| gate.stop());
            self.locks.cleanup.fail_pending_commands();
            self.locks.leadership.resign_leadership(&router).await;
        })
    }

    /// Runs one task. It is called again whenever the task panics. The box keeps the body from being inlined, so that
    /// `bench/run budgets` can leave it out by name.
    fn run_task<'a>(&'a self, task: Task, router: &'a Rc<Router>) -> BoxedTask<'a> {
        Box::pin(async move {
            match task {
                Task::Detection => self.libraries.sync_detection(router).await,
                Task::Adoption => self.libraries.adoption.adopt_holders(router).await,
                Task::DetectionByWaiters => {
                    detect_by_waiters(&self.libraries.detection_table, &self.libraries.learner, router).await
                }
                Task::UnknownHolders => {
                    let LockService { libraries, inspection, .. } = self;
                    protect_unknown_holders(&libraries.fair, &libraries.detection_table, router, async |key, held| {
                        inspection.holders.find_holder(key, Some(held)).await.holder.is_some()
                    })
                    .await
                }
                Task::LeaseCounts => lockgate_recovery::write_lease_counts(&self.recovery, router).await,
                Task::Copies => lockgate_recovery::copy_long_leases(&self.recovery, router).await,
                Task::FormerRosters => lockgate_recovery::delete_former_rosters(&self.recovery, router).await,
                Task::LeaseIndex => lockgate_recovery::IndexWriter::new(&self.recovery, router).run().await,
                Task::Takeover => lockgate_recovery::take_over_leases(&self.recovery, router).await,
                Task::RosterPolls => lockgate_recovery::poll_rosters(&self.recovery, router).await,
                Task::SetLocks => lockgate_recovery::adopt_set_locks(&self.recovery, router).await,
                Task::Freezes => {
                    self.locks
                        .follow_freezes(router, async || {
                            self.inspection.directory.check_for_earlier_locks(router).await
                        })
                        .await
                }
                Task::Promotions => self.locks.queues.promotions.follow(router).await,
                Task::Versions => self.locks.queues.versions.follow(router).await,
                Task::Pollers => self.libraries.fair.sweep().await,
                Task::Recovery => lockgate_recovery::follow_masters(&self.recovery, router).await,
                Task::LeaseChecks => {
                    lockgate_recovery::maintain_ledgers(&self.recovery, &self.locks.tables.holds, router).await
                }
                Task::Housekeeping => self.locks.leadership.run_election_and_cleanup(router).await,
                Task::Deadlocks => self.locks.search_for_deadlocks(router).await,
                Task::QuorumMasters => {
                    watch_quorum_masters(&self.node.settings, &self.node.store, &self.locks.queues.queue_driver, router)
                        .await
                }
                Task::ExpiryEvents => self.inspection.watch_expiries(router).await,
                Task::Overruns => self.inspection.report_overruns().await,
                Task::SilentEnds => {
                    self.locks.report_silent_ends(|key, token| self.libraries.fair_table.is_asleep(key, token)).await
                }
                Task::WaitNotices => self.locks.send_wait_notices().await,
                Task::HealthAlerts => {
                    run_health_alerts(
                        &self.node.clock,
                        &self.node.settings,
                        self.node_id(),
                        &self.inspection.upstream_health,
                    )
                    .await
                }
            }
        })
    }

    fn watch_link_driver(self: &Arc<Self>) -> WatchLinkDriver {
        let service = self.clone();
        let rpc_handler: PeerRpcHandler = Box::new(move |request, origin| service.on_peer_request(request, origin));
        let users = WatchLinkUsers {
            key_tracking: KeyTracking::new(
                self.node.clone(),
                self.locks.tables.wait_queues.clone(),
                self.locks.queues.deadlocks.clone(),
                self.locks.queues.queue_driver.clone(),
                LeaseChecks::new(self.recovery.clone()),
            ),
            key_polling: KeyPolling::new(self.node.clone()),
            node_messages: NodeMessenger::new(
                self.node.clone(),
                self.libraries.detection_table.clone(),
                self.inspection.status.clone(),
                rpc_handler,
            ),
            event_publisher: EventPublisher::new(self.node.clone()),
            probes: ServerProbes::new(
                self.node.clone(),
                self.epoch_gate().cloned(),
                self.inspection.upstream_health.clone(),
            ),
            capability_probes: CapabilityProbes::new(self.node.clone()),
        };
        WatchLinkDriver {
            node: self.node.clone(),
            users,
            wait_queues: self.locks.tables.wait_queues.clone(),
            recovery: self.recovery.clone(),
            detection_table: self.libraries.detection_table.clone(),
            upstream_health: self.inspection.upstream_health.clone(),
            queue_driver: self.locks.queues.queue_driver.clone(),
            fair: self.libraries.fair.clone(),
        }
    }
}
