//! A worker is one thread with its own runtime, listeners, upstream connections and sessions. Workers share the client registry and the
//! lock engine. Forwarding an ordinary Redis command touches no shared state.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::clients::{ClientInfo, ClientRegistry};
use crate::shared::SharedState;
use crate::wire::encoded;
use lockgate_core::domain::{Db, LockKey};
use lockgate_engine::{LockKeyRules, LockService};
use lockgate_store::StoreError;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::router::{Router, RouterContext, UpstreamInfoCallback};
use lockgate_upstream::transport::budget::TaskBudget;
use lockgate_upstream::transport::peers::DeadPeerMonitor;

/// The per-thread state that a worker's sessions share.
pub struct Worker {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) router: Rc<Router>,
    /// Detects client hosts that have stopped responding.
    pub(crate) dead_client_monitor: Rc<DeadPeerMonitor>,
    /// How much more work the running session may do before it must yield to the other tasks on this thread.
    pub(crate) task_budget: TaskBudget,
    /// This thread's copy of the rules that decide which keys are locks, with the version number of that copy.
    lock_key_rules: RefCell<(u64, Rc<LockKeyRules>)>,
}

impl Worker {
    /// Creates the worker for this thread. Must be called inside the thread's `LocalSet`.
    pub fn new(shared: Arc<SharedState>) -> Rc<Worker> {
        let registry = shared.registry.clone();
        let lock_service = shared.lock_service.clone();
        let state = shared.clone();
        let context = RouterContext {
            on_connected: Rc::new(move |time_us, duration| lock_service.on_master_reconnected(time_us, duration)),
            on_credentials_revoked: Rc::new(move |credentials, refused_at| {
                registry.disconnect_revoked(credentials, refused_at)
            }),
            on_possible_failover: Rc::new(move |()| {
                state.topology.request_refresh();
                state.lock_service.request_master_check();
            }),
            on_upstream_info: shared.acl_accounts.clone().map(|accounts| -> UpstreamInfoCallback {
                Rc::new(move |server_info| accounts.apply_server_info(server_info))
            }),
            ..shared.router_context()
        };
        let router = Router::new(context, shared.topology.watch_master());
        Worker::with_router(shared, router)
    }

    pub(crate) fn with_router(shared: Arc<SharedState>, router: Rc<Router>) -> Rc<Worker> {
        let keys = shared.lock_service.lock_key_rules();
        let lock_key_rules = RefCell::new((keys.version(), Rc::new(keys.read(LockKeyRules::clone))));
        let dead_client_monitor = DeadPeerMonitor::new(shared.startup_config.client_timeout.unwrap_or_default());
        Rc::new(Worker { lock_key_rules, shared, router, dead_client_monitor, task_budget: TaskBudget::default() })
    }

    /// Runs the connection on which this node receives lock notifications and messages from other nodes, until shutdown. One worker runs
    /// it.
    pub fn run_notification_link(&self) -> impl Future<Output = ()> + 'static {
        self.lock_service().clone().run_background_tasks(self.router.clone())
    }

    /// Resolves when the master of `key` has recovered, or cannot be reached.
    pub(crate) fn wait_for_recovery(
        &self,
        key: LockKey,
    ) -> impl Future<Output = Result<Option<Arc<Epoch>>, StoreError>> + 'static {
        self.lock_service().wait_for_recovery(self.router.service_caller(key.db), key)
    }

    /// Passes this node's leases on, and leaves the masters' rosters. One worker calls it at shutdown, before the node says goodbye.
    pub async fn hand_over_leases(&self) {
        self.lock_service().hand_over_leases(&self.router).await;
    }

    /// This worker's connections to the current master.
    pub(crate) fn links(&self) -> Rc<ServerLinks> {
        self.router.master()
    }

    pub fn router(&self) -> &Rc<Router> {
        &self.router
    }

    pub fn registry(&self) -> &Arc<ClientRegistry> {
        &self.shared.registry
    }

    pub fn lock_service(&self) -> &Arc<LockService> {
        &self.shared.lock_service
    }

    /// Returns this thread's copy of the rules that decide which keys are locks. Refreshes the copy if the rules have changed.
    pub(crate) fn lock_key_rules(&self) -> Rc<LockKeyRules> {
        let keys = self.shared.lock_service.lock_key_rules();
        let version = keys.version();
        let mut copy = self.lock_key_rules.borrow_mut();
        if copy.0 != version {
            *copy = (version, Rc::new(keys.read(LockKeyRules::clone)));
        }
        copy.1.clone()
    }

    /// Whether client connections are closed, instead of getting errors, while the upstream is unavailable.
    pub(crate) fn closes_clients_on_outage(&self) -> bool {
        self.shared.closes_clients_on_outage.load(Ordering::Relaxed)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.shared.is_leaving.load(Ordering::Acquire)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shared.is_draining.load(Ordering::Acquire)
    }

    /// Whether shutdown may close this idle client, which first gets time to reconnect. `notified_at` is when it was sent `MOVING`.
    pub(crate) fn may_close_for_drain(&self, info: &ClientInfo, notified_at: Option<Instant>) -> bool {
        self.shared
            .shutdown_redirect
            .get()
            .is_none_or(|drain| drain.may_close_connection(info.connected_at.elapsed(), notified_at))
    }

    /// A caller for Lockgate's own commands that write no key. It avoids the links of lock scripts, which a pause of writes blocks.
    pub(crate) fn admin_caller(&self, db: Db) -> LinkCaller {
        self.router.service_reader(db)
    }

    /// Sends one command that writes no key to the master, authenticated as Lockgate itself rather than as a client.
    pub(crate) async fn call_as_service(&self, argv: &[&[u8]]) -> Result<Vec<u8>, CallError> {
        let links = self.links();
        links.caller(&links.pool(LinkKey::for_service_user(links.url_db()))).call(encoded(argv)).await
    }
}

/// Spawns `work` as a task of its own. The returned future yields its result, or `None` after a panic or cancellation.
pub(crate) fn spawn_with_result<T: 'static>(
    work: impl Future<Output = T> + 'static,
) -> impl Future<Output = Option<T>> {
    let task = tokio::task::spawn_local(work);
    async move { task.await.ok() }
}
