//! Builds the components of a node, and runs its background tasks.

mod calls;
mod control;

use std::rc::Rc;
use std::sync::Arc;

use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use crate::call::{LockCalls, QueueDriver};
use crate::deadlock::{DeadlockHistory, DeadlockSearch, Deadlocks};
use crate::health::{UpstreamHealth, Webhooks};
use crate::holds::ExpiryWatcher;
use crate::peers::{Leadership, PeerConfig, PeerHandler, QueueCleanup};
use crate::query::{LockListing, QueueLengths, QueueQueries};
use crate::quorum::QuorumWrites;

use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::{Reports, Shadow};
use crate::watch::{
    EventPublisher, HealthProbes, Heartbeats, KeyTracking, MasterDetection, PeerCalls, WatchDriver, WatchJobs, Watcher,
};

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    shared: Shared,
    deadlocks: Arc<Deadlocks>,
    queues: Arc<QueueDriver>,
    calls: LockCalls,
    queue_lengths: Arc<QueueLengths>,
    queue_queries: Arc<QueueQueries>,
    listing: Arc<LockListing>,
    deadlock_history: Arc<DeadlockHistory>,
    cleanup: Arc<QueueCleanup>,
    leadership: Arc<Leadership>,
    peer_config: Arc<PeerConfig>,
    upstream_health: Arc<UpstreamHealth>,
    webhooks: Arc<Webhooks>,
    shadow: Arc<Shadow>,
    reports: Arc<Reports>,
    quorum: Arc<QuorumWrites>,
}

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let shared = Shared::new(settings);
        let deadlocks = Deadlocks::new(&shared);
        let queues = QueueDriver::new(&shared, deadlocks.clone());
        let calls = LockCalls::new(&shared, &deadlocks, &queues);
        let queue_lengths = QueueLengths::new(&shared);
        let queue_queries = QueueQueries::new(&shared, queues.clone());
        let listing = LockListing::new(&shared, queues.clone(), queue_lengths.clone());
        let deadlock_history = DeadlockHistory::new(&shared, deadlocks.clone());
        let cleanup = QueueCleanup::new(&shared);
        let leadership = Leadership::new(&shared, cleanup.clone());
        let peer_config = PeerConfig::new(&shared);
        let upstream_health = UpstreamHealth::new(&shared);
        let webhooks = Webhooks::new(&shared, upstream_health.clone());
        let shadow = Shadow::new(&shared);
        let reports = Reports::new(
            &shared,
            shadow.clone(),
            deadlock_history.clone(),
            upstream_health.clone(),
            calls.admission.clone(),
            calls.plain.clone(),
        );
        let quorum = QuorumWrites::new(&shared, queues.clone(), calls.admission.clone());
        deadlocks.configure(shared.settings.deadlock_mode, shared.settings.victim);
        Arc::new(LockService {
            shared,
            deadlocks,
            queues,
            calls,
            queue_lengths,
            queue_queries,
            listing,
            deadlock_history,
            cleanup,
            leadership,
            peer_config,
            upstream_health,
            webhooks,
            shadow,
            reports,
            quorum,
        })
    }

    /// Runs the watch link and the node's periodic tasks until [`Membership::announce_shutdown`]. Runs in one worker's `LocalSet` and ends
    /// with it.
    pub async fn run_watch(self: Arc<Self>, router: Rc<Router>) {
        let LockService { shared, deadlocks, queues, upstream_health, .. } = &*self;
        let search = DeadlockSearch::new(shared, deadlocks.clone(), self.deadlock_history.clone(), queues.clone());
        let expiry = ExpiryWatcher::new(shared);
        let (housekeeper, alerts) = (self.leadership.clone(), self.webhooks.clone());
        // Dropping the set aborts its tasks.
        let mut tasks = JoinSet::new();
        spawn_restarting(&mut tasks, "node housekeeping", &router, async move |router| {
            housekeeper.run_housekeeping(router).await
        });
        spawn_restarting(&mut tasks, "deadlock detection", &router, async move |router| {
            search.search_for_deadlocks(router).await
        });
        spawn_restarting(&mut tasks, "expiry events", &router, async move |router| {
            expiry.run_expiry_events(router).await
        });
        if let Some(webhook) = shared.settings.webhook.clone() {
            spawn_restarting(&mut tasks, "health alerts", &router, async move |_| {
                alerts.run_health_alerts(&webhook).await
            });
        }
        let (watcher, mut driver) = (Watcher::new(shared, upstream_health.clone()), self.new_watch_driver());
        restart_on_panic("upstream watch", async || watcher.watch_upstream(&router, &mut driver).await).await;
        drop(tasks);
        self.cleanup.fail_requests();
        self.leadership.resign_leadership(&router).await;
    }

    fn new_watch_driver(&self) -> WatchDriver {
        let LockService { shared, deadlocks, queues, upstream_health, reports, .. } = self;
        let handlers: Vec<Arc<dyn PeerHandler>> = vec![
            self.calls.releases.clone(),
            self.queue_queries.clone(),
            self.queue_lengths.clone(),
            self.deadlocks.clone(),
            self.deadlock_history.clone(),
            self.calls.admission.clone(),
            self.calls.grants.clone(),
            self.leadership.clone(),
            self.calls.inherited_positions.clone(),
            self.peer_config.clone(),
        ];
        let jobs = WatchJobs {
            tracking: KeyTracking::new(shared, deadlocks.clone(), queues.clone()),
            heartbeats: Heartbeats::new(shared, reports.clone()),
            peer_calls: PeerCalls::new(shared, handlers),
            publisher: EventPublisher::new(shared),
            probes: HealthProbes::new(shared, upstream_health.clone()),
            master: MasterDetection::new(shared, upstream_health.clone()),
        };
        WatchDriver::new(shared, jobs, upstream_health.clone(), queues.clone())
    }
}

/// Runs `task` in `tasks`, and again whenever it panics.
fn spawn_restarting(
    tasks: &mut JoinSet<()>,
    name: &'static str,
    router: &Rc<Router>,
    task: impl AsyncFn(&Rc<Router>) + 'static,
) {
    let router = router.clone();
    tasks.spawn_local(restart_on_panic(name, async move || task(&router).await));
}
