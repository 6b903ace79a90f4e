//! Builds the components of a node, and runs its background tasks.

mod calls;
mod control;

use std::rc::Rc;
use std::sync::Arc;

use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use crate::call::{
    AcquireAll, Acquires, Admission, Batches, Grants, HoldUpdates, PlainSetNx, QueueDriver, Releases, SetNxCalls,
    Waiters,
};
use crate::deadlock::{DeadlockHistory, DeadlockSearch, Deadlocks};
use crate::health::{UpstreamHealth, Webhooks};
use crate::holds::ExpiryWatcher;
use crate::peers::{InheritedPositions, Leadership, PeerConfig, PeerHandler, QueueCleanup};
use crate::query::{LockListing, QueueLengths, QueueQueries};
use crate::quorum::QuorumWrites;
use crate::renewal::Renewals;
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
    admission: Arc<Admission>,
    inherited_positions: Arc<InheritedPositions>,
    grants: Arc<Grants>,
    acquires: Arc<Acquires>,
    acquire_all: Arc<AcquireAll>,
    set_nx_calls: Arc<SetNxCalls>,
    plain: Arc<PlainSetNx>,
    releases: Arc<Releases>,
    updates: Arc<HoldUpdates>,
    batches: Arc<Batches>,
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
        let renewals = Renewals::new(&shared, queues.clone());
        let admission = Admission::new(&shared);
        let inherited_positions = InheritedPositions::new(&shared);
        let grants = Grants::new(&shared, deadlocks.clone(), queues.clone());
        let waiters = Waiters::new(
            &shared,
            deadlocks.clone(),
            renewals.clone(),
            queues.clone(),
            admission.clone(),
            grants.clone(),
        );
        let acquires = Acquires::new(
            &shared,
            inherited_positions.clone(),
            renewals.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
        );
        let acquire_all = AcquireAll::new(
            &shared,
            queues.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
            acquires.clone(),
        );
        let set_nx_calls =
            SetNxCalls::new(&shared, inherited_positions.clone(), admission.clone(), grants.clone(), waiters.clone());
        let plain = PlainSetNx::new(&shared, admission.clone(), grants.clone());
        let releases = Releases::new(&shared, renewals.clone(), queues.clone());
        let updates = HoldUpdates::new(&shared, renewals.clone(), queues.clone(), grants.clone());
        let batches = Batches::new(
            &shared,
            inherited_positions.clone(),
            admission.clone(),
            waiters.clone(),
            acquires.clone(),
            set_nx_calls.clone(),
            releases.clone(),
        );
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
            admission.clone(),
            plain.clone(),
        );
        let quorum = QuorumWrites::new(&shared, queues.clone(), admission.clone());
        deadlocks.configure(shared.settings.deadlock_mode, shared.settings.victim);
        Arc::new(LockService {
            shared,
            deadlocks,
            queues,
            admission,
            inherited_positions,
            grants,
            acquires,
            acquire_all,
            set_nx_calls,
            plain,
            releases,
            updates,
            batches,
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
        let expiry = ExpiryWatcher::new(shared, self.listing.clone());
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
            self.releases.clone(),
            self.queue_queries.clone(),
            self.queue_lengths.clone(),
            self.deadlocks.clone(),
            self.deadlock_history.clone(),
            self.admission.clone(),
            self.grants.clone(),
            self.leadership.clone(),
            self.inherited_positions.clone(),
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
