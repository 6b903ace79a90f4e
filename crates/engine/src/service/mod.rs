//! Builds the components of a node, and runs its background tasks.

mod calls;
mod control;

use std::rc::Rc;
use std::sync::Arc;

use lockgate_telemetry::panic_guard::{BoxedTask, restart_on_panic, restarting};
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use crate::call::{LockPath, admission, release};
use crate::deadlock::{DeadlockHistory, DeadlockSearch};
use crate::health::{UpstreamHealth, run_health_alerts};
use crate::holds::ExpiryWatcher;
use crate::peers::{Args, Leadership, Origin, PeerConfig, PeerHandler, QueueCleanup, Request};
use crate::query::{QueueQueries, queue_lengths};
use crate::quorum::QuorumWrites;
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::{Reports, Shadow};
use crate::watch::{WatchDriver, watch_upstream};

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    shared: Arc<Shared>,
    path: Arc<LockPath>,
    queue_queries: QueueQueries,
    deadlock_history: DeadlockHistory,
    cleanup: Arc<QueueCleanup>,
    leadership: Leadership,
    peer_config: PeerConfig,
    upstream_health: Arc<UpstreamHealth>,
    shadow: Shadow,
    quorum: QuorumWrites,
}

/// Starts a background task. It is called again whenever the task panics.
type StartTask = for<'a> fn(&'a LockService, &'a Rc<Router>) -> BoxedTask<'a>;

/// The node's background tasks other than the key watcher, with the names that they have in the log.
const TASKS: [(&str, StartTask); 4] = [
    ("node housekeeping", |node, router| Box::pin(node.leadership.run_housekeeping(router))),
    ("deadlock detection", |node, router| {
        let (LockPath { shared, deadlocks, queues, .. }, history) = (&*node.path, &node.deadlock_history);
        Box::pin(DeadlockSearch { shared, deadlocks, history, queues, router }.run())
    }),
    ("expiry events", |node, router| Box::pin(ExpiryWatcher { shared: &node.shared, router }.run())),
    ("health alerts", |node, _| Box::pin(run_health_alerts(&node.shared, &node.upstream_health))),
];

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let shared = Shared::new(settings);
        let (path, cleanup) = (LockPath::new(shared.clone()), QueueCleanup::new(shared.clone()));
        path.deadlocks.configure(shared.settings.deadlock_mode, shared.settings.victim);
        Arc::new(LockService {
            queue_queries: QueueQueries { shared: shared.clone(), queues: path.queues.clone() },
            deadlock_history: DeadlockHistory::new(shared.clone(), path.deadlocks.clone()),
            leadership: Leadership::new(shared.clone(), cleanup.clone()),
            peer_config: PeerConfig::new(shared.clone()),
            upstream_health: UpstreamHealth::new(shared.clone()),
            shadow: Shadow::new(shared.clone()),
            quorum: QuorumWrites { shared: shared.clone(), queues: path.queues.clone() },
            shared,
            path,
            cleanup,
        })
    }

    /// Watches lock keys and runs the node's periodic tasks until [`announce_shutdown`](crate::Membership::announce_shutdown). Must run in
    /// one worker's `LocalSet`, and stops when that set is dropped.
    pub fn run_watch(self: Arc<Self>, router: Rc<Router>) -> BoxedTask<'static> {
        // Boxed, so that the future is compiled in this crate and not in the caller's.
        Box::pin(async move {
            // Dropping the set aborts its tasks.
            let mut tasks = JoinSet::new();
            for (name, start) in TASKS {
                let (node, router) = (self.clone(), router.clone());
                tasks.spawn_local(restarting(name, Box::new(async move || start(&node, &router).await)));
            }
            let node = self.clone();
            let handler: PeerHandler = Box::new(move |request, origin| node.answer_peer(request, origin));
            let mut driver = WatchDriver::new(&self.path, self.upstream_health.clone(), handler);
            let watch =
                async || watch_upstream(&self.shared, self.upstream_health.health(), &router, &mut driver).await;
            restart_on_panic("upstream watch", watch).await;
            drop(tasks);
            self.cleanup.fail_requests();
            self.leadership.resign_leadership(&router).await;
        })
    }

    /// Answers an RPC from another node by trying each component in turn. Only the one that knows the RPC's method responds.
    fn answer_peer(&self, request: &Request, origin: &Origin<'_>) -> Option<Args> {
        let (LockService { shared, path, .. }, reserved_ms) = (self, self.shared.settings.position_reserved_ms);
        release::on_peer_release(path, request, origin);
        admission::answer_peer(shared, request)
            .or_else(|| queue_lengths::answer_peer(shared, request))
            .or_else(|| shared.inherited_positions.answer_peer(request, reserved_ms, shared.now()))
            .or_else(|| path.deadlocks.answer_peer(request))
            .or_else(|| path.grants.answer_peer(request))
            .or_else(|| self.queue_queries.answer_peer(request, origin))
            .or_else(|| self.deadlock_history.answer_peer(request))
            .or_else(|| self.leadership.answer_peer(request))
            .or_else(|| self.peer_config.answer_peer(request, origin))
    }

    fn reports(&self) -> Reports<'_> {
        Reports { shared: &self.shared, shadow: &self.shadow, upstream_health: &self.upstream_health }
    }
}
