//! Builds the components of a node, and runs its background tasks.

mod calls;
mod control;
mod leases;

use std::rc::Rc;
use std::sync::Arc;

use lockgate_telemetry::panic_guard::{BoxedTask, boxed_restart_on_panic, restart_on_panic};
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use crate::call::{LockComponents, admission, release};
use crate::deadlock::{DeadlockHistory, DeadlockSearch};
use crate::detection;
use crate::health::{UpstreamHealth, run_health_alerts};
use crate::holds::ExpiryWatcher;
use crate::holds::releases::answer_release_rpc;
use crate::peers::{DeadNodeCleanup, Leadership, PeerConfigSync, PeerRpcHandler, RpcArgs, RpcOrigin, RpcRequest};
use crate::query::known_locks::answer_known_locks_rpc;
use crate::query::lock_scan::LockScanner;
use crate::query::{WaiterCommands, history, holders, queue_lengths};
use crate::quorum::{QuorumWrites, watch_quorum_masters};
use crate::reclaim::{self, follow_masters, maintain_registry};
use crate::settings::LockSettings;
use crate::shared::NodeContext;
use crate::stats::{NodeReports, ShadowModeEstimator};
use crate::watch::{WatchLinkDriver, on_peer_changes, watch_upstream};
use crate::{fair, freeze};

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    shared: Arc<NodeContext>,
    components: Arc<LockComponents>,
    queue_queries: WaiterCommands,
    scanner: LockScanner,
    deadlock_history: DeadlockHistory,
    queue_cleanup: Arc<DeadNodeCleanup>,
    leadership: Leadership,
    peer_config: PeerConfigSync,
    upstream_health: Arc<UpstreamHealth>,
    shadow_mode_stats: ShadowModeEstimator,
    quorum_writes: QuorumWrites,
}

/// Starts a background task. It is called again whenever the task panics.
type StartBackgroundTask = for<'a> fn(&'a LockService, &'a Rc<Router>) -> BoxedTask<'a>;

/// The node's background tasks other than the key watcher, with the names that they have in the log.
const BACKGROUND_TASKS: [(&str, StartBackgroundTask); 12] = [
    ("detection", |node, router| Box::pin(detection::sync_detected(&node.shared, router))),
    ("adoption", |node, router| Box::pin(detection::adopt_holders(&node.shared, router))),
    ("marks", |node, router| Box::pin(reclaim::write_marks(&node.shared, router))),
    ("freezes", |node, router| Box::pin(freeze::follow_freezes(&node.shared, &node.components.queues, router))),
    ("pollers", |node, _| Box::pin(fair::sweep_fair_table(&node.shared))),
    ("reclaim", |node, router| Box::pin(follow_masters(&node.shared, router))),
    ("lease checks", |node, router| Box::pin(maintain_registry(&node.shared, router))),
    ("node housekeeping", |node, router| Box::pin(node.leadership.run_election_and_cleanup(router))),
    ("deadlock detection", |node, router| {
        let (LockComponents { shared, deadlocks, queues, .. }, history) = (&*node.components, &node.deadlock_history);
        Box::pin(DeadlockSearch { shared, deadlocks, history, queue_driver: queues, router }.run())
    }),
    ("quorum masters", |node, router| Box::pin(watch_quorum_masters(&node.shared, &node.components.queues, router))),
    ("expiry events", |node, router| {
        Box::pin(ExpiryWatcher { shared: &node.shared, scanner: &node.scanner, router }.run())
    }),
    ("health alerts", |node, _| Box::pin(run_health_alerts(&node.shared, &node.upstream_health))),
];

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let shared = NodeContext::new(settings);
        let (components, queue_cleanup) = (LockComponents::new(shared.clone()), DeadNodeCleanup::new(shared.clone()));
        components.deadlocks.configure(shared.settings.deadlock_mode, shared.settings.victim_policy);
        Arc::new(LockService {
            queue_queries: WaiterCommands { shared: shared.clone(), queue_driver: components.queues.clone() },
            scanner: LockScanner::default(),
            deadlock_history: DeadlockHistory::new(shared.clone(), components.deadlocks.clone()),
            leadership: Leadership::new(shared.clone(), queue_cleanup.clone()),
            peer_config: PeerConfigSync::new(shared.clone()),
            upstream_health: UpstreamHealth::new(shared.clone()),
            shadow_mode_stats: ShadowModeEstimator::new(shared.clone()),
            quorum_writes: QuorumWrites { shared: shared.clone(), queue_driver: components.queues.clone() },
            shared,
            components,
            queue_cleanup,
        })
    }

    /// Watches lock keys and runs the node's periodic tasks until [`announce_shutdown`](crate::Membership::announce_shutdown). Must run in
    /// one worker's `LocalSet`, and stops when that set is dropped.
    pub fn run_background_tasks(self: Arc<Self>, router: Rc<Router>) -> BoxedTask<'static> {
        // Boxed, so that the future is compiled in this crate and not in the caller's.
        Box::pin(async move {
            // Dropping the set aborts its tasks.
            let mut tasks = JoinSet::new();
            for (name, start) in BACKGROUND_TASKS {
                let (node, router) = (self.clone(), router.clone());
                tasks.spawn_local(boxed_restart_on_panic(name, Box::new(async move || start(&node, &router).await)));
            }
            let node = self.clone();
            let handler: PeerRpcHandler = Box::new(move |request, origin| node.answer_peer_rpc(request, origin));
            let mut driver = WatchLinkDriver::new(&self.components, self.upstream_health.clone(), handler);
            let watch =
                async || watch_upstream(&self.shared, self.upstream_health.monitor(), &router, &mut driver).await;
            restart_on_panic("upstream watch", watch).await;
            drop(tasks);
            self.shared.store.leases().gate().inspect(|gate| gate.stop());
            self.queue_cleanup.fail_pending_commands();
            self.leadership.resign_leadership(&router).await;
        })
    }

    /// Answers an RPC from another node by trying each component in turn. Only the one that knows the RPC's method responds.
    fn answer_peer_rpc(&self, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<RpcArgs> {
        let (LockService { shared, components, .. }, reserved_ms) = (self, self.shared.settings.queue_position_ttl_ms);
        release::on_peer_release(components, request, origin);
        on_peer_changes(&components.queues.watched_keys, request);
        admission::answer_user_locks_rpc(shared, request)
            .or_else(|| queue_lengths::answer_queue_length_rpc(shared, request))
            .or_else(|| holders::answer_holders_rpc(shared, request))
            .or_else(|| history::answer_history_rpc(shared, request))
            .or_else(|| shared.inherited_positions.answer_peer_rpc(request, reserved_ms, shared.now()))
            .or_else(|| components.deadlocks.answer_peer_rpc(request))
            .or_else(|| components.grants.answer_fence_offset_rpc(request))
            .or_else(|| self.queue_queries.answer_peer_rpc(request, origin))
            .or_else(|| self.deadlock_history.answer_peer_rpc(request))
            .or_else(|| reclaim::answer_peer_rpc(shared, request, origin))
            .or_else(|| fair::answer_peer_rpc(shared, request, origin))
            .or_else(|| detection::answer_detection_rpc(shared, request))
            .or_else(|| answer_release_rpc(shared, request))
            .or_else(|| answer_known_locks_rpc(shared, request, origin))
            .or_else(|| freeze::answer_freeze_rpc(shared, request))
            .or_else(|| self.leadership.answer_peer_rpc(request))
            .or_else(|| self.peer_config.answer_peer_rpc(request, origin))
    }

    fn status_reports(&self) -> NodeReports<'_> {
        NodeReports { shared: &self.shared, shadow: &self.shadow_mode_stats, upstream_health: &self.upstream_health }
    }
}
