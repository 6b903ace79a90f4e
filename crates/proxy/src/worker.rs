//! A worker is one thread with its own runtime, listeners, links and sessions. Workers share the client registry and the lock engine, but
//! no state that a plain command touches.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

use super::accept::{AcceptSettings, handle_connection};
use super::accounts::Accounts;
use super::auth_throttle::AuthThrottle;
use super::drain::Drain;
use super::listener::{Acceptor, WorkerListeners};
use super::registry::Registry;
use super::session::{Outbox, OutboxBudget};
use super::warmup::{WarmupChannels, WarmupReply};
use lockgate_config::LiveConfig;
use lockgate_core::domain::Resp;
use lockgate_engine::{LockService, Rules};
use lockgate_health::webhook::Webhook;
use lockgate_telemetry::memory;
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::budget::TaskBudget;
use lockgate_upstream::call::Caller;
use lockgate_upstream::cluster::announced::AnnouncedNode;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};
use lockgate_upstream::links::{LinkSettings, Links};
use lockgate_upstream::peers::PeerMonitor;
use lockgate_upstream::router::{READ_BUFFER_BYTES, Router, RouterContext, UpstreamInfoCallback};
use lockgate_upstream::servers::Servers;
use lockgate_upstream::topology::Topology;

/// The number of tasks that the runtime runs between polls for I/O. A high value batches more requests into each upstream write.
const TASKS_PER_IO_POLL: u32 = 256;

/// How often the list of nodes announced to cluster clients is refreshed.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);

/// How often a worker returns freed memory to the system.
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(3);

/// Bounds for the interval of the idle client scan, which is a quarter of the idle timeout.
const IDLE_SCAN_INTERVAL_MIN: Duration = Duration::from_millis(50);
const IDLE_SCAN_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How long shutdown waits for pending lock releases.
const SHUTDOWN_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// The state shared by all workers.
pub struct SharedState {
    /// Publishes the current master.
    pub topology: Topology,
    /// The current configuration.
    pub live_config: Arc<LiveConfig>,
    pub link_settings: LinkSettings,
    pub registry: Arc<Registry>,
    /// Lockgate's own ACL users, if any are configured.
    pub accounts: Option<Arc<Accounts>>,
    pub lock_service: Arc<LockService>,
    /// The number of dedicated links in use.
    pub dedicated_in_use: Arc<AtomicUsize>,
    /// The state of each upstream server.
    pub servers: Servers,
    pub warmups: WarmupChannels,
    /// While the upstream is unavailable, close client connections instead of replying with errors.
    pub close_when_unavailable: Arc<AtomicBool>,
    /// Clients use the credentials in the upstream's URL without authenticating.
    pub trust_clients: bool,
    /// The address announced to clients; `None` means the one that each connected to.
    pub announce_address: Option<String>,
    /// The master name reported to clients that use Lockgate as a Sentinel.
    pub master_name: String,
    /// The limit on buffered replies per client, in bytes.
    pub output_max_bytes: usize,
    /// Tracks and limits the buffered replies of all clients together.
    pub outboxes: Arc<OutboxBudget>,
    /// A client whose host is unresponsive for this long is disconnected.
    pub client_timeout: Duration,
    pub accept_settings: AcceptSettings,
    /// A client that sends no command for this long is disconnected; zero disables the timeout.
    pub idle_timeout: Duration,
    /// The webhook that receives this node's events.
    pub events_webhook: Option<Webhook>,
    pub auth_throttle: AuthThrottle,
    /// The number of workers that are accepting connections.
    pub accepting_workers: AtomicUsize,
    /// Set at shutdown, after the listeners have closed. Idle sessions then end.
    pub is_draining: AtomicBool,
    /// Set before `is_draining`.
    pub drain: OnceLock<Drain>,
    /// The address announced to clients in `MOVING` notifications.
    pub drain_announce_address: Option<String>,
}

impl SharedState {
    /// Sends the queue positions of this node's waiters to the other nodes. Blocks the calling thread.
    pub fn hand_over_queue_positions(&self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        match runtime {
            Ok(runtime) => runtime.block_on(self.lock_service.send_positions_to_peers()),
            Err(error) => tracing::warn!(%error, "waiters on this node will lose their queue positions"),
        }
    }
}

/// The per-thread state that a worker's sessions share.
pub struct Worker {
    shared: Arc<SharedState>,
    router: Rc<Router>,
    /// Detects client hosts that have stopped responding.
    peer_monitor: Rc<PeerMonitor>,
    task_budget: TaskBudget,
    /// A cached copy of the lock key rules, with its version.
    rules: RefCell<(u64, Rc<Rules>)>,
}

impl Worker {
    /// Creates the worker for this thread. Must be called inside the thread's `LocalSet`.
    pub fn new(shared: Arc<SharedState>) -> Rc<Worker> {
        let scratch = Rc::new(RefCell::new(vec![0; READ_BUFFER_BYTES].into_boxed_slice()));
        let (registry, lock_service, shared_for_recheck) =
            (shared.registry.clone(), shared.lock_service.clone(), shared.clone());
        let common = RouterContext {
            endpoint: shared.topology.endpoint().clone(),
            other_masters: shared.topology.other_masters().to_vec(),
            settings: shared.link_settings.clone(),
            read_buffer: scratch,
            dedicated_in_use: shared.dedicated_in_use.clone(),
            servers: shared.servers.clone(),
            on_connected: Rc::new(move |time_us| lock_service.on_master_reconnected(time_us)),
            on_revoked: Rc::new(move |credentials, refused_at| registry.disconnect_revoked(credentials, refused_at)),
            on_master_suspect: Rc::new(move |()| {
                shared_for_recheck.topology.request_refresh();
                shared_for_recheck.lock_service.request_master_check();
            }),
            on_upstream_info: shared.accounts.clone().map(|accounts| {
                let on_server_info: UpstreamInfoCallback =
                    Rc::new(move |server_info| accounts.apply_server_info(server_info));
                on_server_info
            }),
            cluster: shared.topology.cluster().cloned(),
        };
        let router = Router::new(common, shared.topology.master());
        let keys = shared.lock_service.lock_keys();
        let rules = RefCell::new((keys.version(), Rc::new(keys.read(Rules::clone))));
        let peer_monitor = PeerMonitor::new(shared.client_timeout);
        Rc::new(Worker { rules, shared, router, peer_monitor, task_budget: TaskBudget::default() })
    }

    /// Runs the watch link to the upstream and the other nodes until this node leaves. Only one worker runs it.
    pub fn run_watch_link(&self) -> impl Future<Output = ()> + 'static {
        self.lock_service().clone().run_watch(self.router.clone())
    }

    pub fn router(&self) -> &Rc<Router> {
        &self.router
    }

    /// This worker's links to the current master.
    pub fn links(&self) -> Rc<Links> {
        self.router.master()
    }

    /// The monitor that closes connections to unresponsive client hosts.
    pub fn peer_monitor(&self) -> &PeerMonitor {
        &self.peer_monitor
    }

    /// The running session's remaining budget before it must yield.
    pub fn task_budget(&self) -> &TaskBudget {
        &self.task_budget
    }

    pub fn registry(&self) -> &Arc<Registry> {
        &self.shared.registry
    }

    /// Lockgate's own ACL users, if any are configured.
    pub fn accounts(&self) -> Option<&Arc<Accounts>> {
        self.shared.accounts.as_ref()
    }

    pub fn lock_service(&self) -> &Arc<LockService> {
        &self.shared.lock_service
    }

    /// The current configuration.
    pub fn config(&self) -> &LiveConfig {
        &self.shared.live_config
    }

    /// This thread's copy of the lock key rules, refreshed if they have changed.
    pub fn rules(&self) -> Rc<Rules> {
        let keys = self.shared.lock_service.lock_keys();
        let version = keys.version();
        let mut copy = self.rules.borrow_mut();
        if copy.0 != version {
            *copy = (version, Rc::new(keys.read(Rules::clone)));
        }
        copy.1.clone()
    }

    /// Whether client connections are closed, instead of getting errors, while the upstream is unavailable.
    pub fn close_when_unavailable(&self) -> bool {
        self.shared.close_when_unavailable.load(Ordering::Relaxed)
    }

    /// Whether every client keeps a dedicated link for its whole connection.
    pub fn is_relay(&self) -> bool {
        self.shared.link_settings.is_relay
    }

    /// Creates the reply buffer for one client.
    pub fn new_outbox(&self) -> Outbox {
        Outbox::new(self.shared.output_max_bytes, &self.shared.outboxes)
    }

    pub fn accept_settings(&self) -> &AcceptSettings {
        &self.shared.accept_settings
    }

    /// The address announced to clients; `None` means the one that each connected to.
    pub fn announce_address(&self) -> Option<&str> {
        self.shared.announce_address.as_deref()
    }

    /// The master name reported to clients that use Lockgate as a Sentinel.
    pub fn master_name(&self) -> &str {
        &self.shared.master_name
    }

    pub fn auth_throttle(&self) -> &AuthThrottle {
        &self.shared.auth_throttle
    }

    /// A client whose host is unresponsive for this long is disconnected.
    pub fn client_timeout(&self) -> Duration {
        self.shared.client_timeout
    }

    /// A client that sends no command for this long is disconnected; zero disables the timeout.
    pub fn idle_timeout(&self) -> Duration {
        self.shared.idle_timeout
    }

    pub fn is_draining(&self) -> bool {
        self.shared.is_draining.load(Ordering::Acquire)
    }

    /// Where to redirect clients; `None` until draining starts.
    pub fn drain(&self) -> Option<&Drain> {
        self.shared.drain.get()
    }

    /// The link key of a new connection, before its first command and the upstream's admission check. If the client's certificate names a
    /// `user`, the client acts as that user, provided that the upstream accepts it without a password.
    pub fn initial_link_key(&self, user: Option<&str>) -> LinkKey {
        let identity = match user {
            // Lockgate authorizes the commands itself.
            _ if self.accounts().is_some_and(|accounts| !accounts.is_passthrough()) => Identity::Service,
            Some(user) => Identity::Named(Rc::new(Credentials { user: Some(user.into()), password: Vec::new() })),
            None if self.shared.trust_clients => Identity::Service,
            None => Identity::Unauthenticated,
        };
        LinkKey { identity, db: self.router.default_db(), resp: Resp::V2 }
    }
}

/// Accepts connections until draining starts.
async fn accept_connections(worker: Rc<Worker>, acceptor: Acceptor, mut stop: watch::Receiver<StopSignal>) {
    worker.shared.accepting_workers.fetch_add(1, Ordering::AcqRel);
    restart_on_panic("accepting clients", async || {
        loop {
            tokio::select! {
                accepted = acceptor.accept() => handle_connection(&worker, accepted),
                _ = stop.wait_for(|stop| *stop != StopSignal::No) => break,
            }
        }
    })
    .await;
    drop(acceptor);
    worker.shared.accepting_workers.fetch_sub(1, Ordering::AcqRel);
}

/// Runs a worker on this thread until `stop` is [`StopSignal::Now`]. The worker with `is_primary` also runs the watch link and the
/// process-wide background tasks. Each request on `warmups` opens the worker's shared links.
pub fn run(
    shared: Arc<SharedState>,
    listeners: WorkerListeners,
    mut stop: watch::Receiver<StopSignal>,
    is_primary: bool,
    mut warmups: mpsc::UnboundedReceiver<WarmupReply>,
) -> std::io::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().event_interval(TASKS_PER_IO_POLL).build()?;
    let tasks = LocalSet::new();
    tasks.block_on(&runtime, async move {
        let worker = Worker::new(shared);
        tokio::task::spawn_local(restart_on_panic("releasing memory", async || {
            loop {
                tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
                memory::release_freed_memory();
            }
        }));
        let warmup_worker = worker.clone();
        tokio::task::spawn_local(restart_on_panic("warming up links", async move || {
            while let Some(reply_sender) = warmups.recv().await {
                let links = warmup_worker.links();
                // The requester may have stopped waiting.
                let _ = reply_sender.send(links.warm_up());
            }
        }));
        let watch = is_primary.then(|| tokio::task::spawn_local(worker.run_watch_link()));
        let idle_timeout = worker.idle_timeout();
        if is_primary && !idle_timeout.is_zero() {
            let registry = worker.registry().clone();
            tokio::task::spawn_local(restart_on_panic("closing idle clients", async move || {
                loop {
                    tokio::time::sleep((idle_timeout / 4).clamp(IDLE_SCAN_INTERVAL_MIN, IDLE_SCAN_INTERVAL_MAX)).await;
                    registry.wake_idle_clients(idle_timeout);
                }
            }));
        }
        let shared_for_topology = worker.shared.clone();
        if is_primary && let Some(cluster) = shared_for_topology.topology.cluster().cloned() {
            let lock_service = worker.lock_service().clone();
            tokio::task::spawn_local(restart_on_panic("announcing nodes to clients", async move || {
                loop {
                    let node_addresses = lock_service.node_addresses();
                    let nodes = node_addresses
                        .iter()
                        .filter_map(|(name, at, is_self)| AnnouncedNode::parse(name, at, *is_self));
                    cluster.set_announced_nodes(nodes.collect());
                    tokio::time::sleep(ANNOUNCE_INTERVAL).await;
                }
            }));
        }
        if is_primary {
            start_monitoring(&worker.shared, worker.router());
            tokio::task::spawn_local(restart_on_panic("following the topology", async move || {
                shared_for_topology.topology.follow_master(shared_for_topology.link_settings.clone()).await;
            }));
        }
        let listeners = match listeners.into_acceptor() {
            Ok(listeners) => listeners,
            Err(error) => {
                tracing::error!(%error, "a worker cannot listen");
                return Err(error);
            }
        };
        // Accept in a separate task, because a `LocalSet` polls its main future whenever any task has run.
        let _ = tokio::task::spawn_local(accept_connections(worker.clone(), listeners, stop.clone())).await;
        let _ = stop.wait_for(|stop| *stop == StopSignal::Now).await;
        // Before exiting, release the ephemeral locks and undelivered grants of the clients that just disconnected.
        let _ = tokio::time::timeout(SHUTDOWN_RELEASE_TIMEOUT, worker.lock_service().wait_until_idle()).await;
        if let Some(watch) = watch {
            worker.lock_service().announce_shutdown();
            let _ = tokio::time::timeout(SHUTDOWN_RELEASE_TIMEOUT, watch).await;
        }
        Ok(())
    })
}

/// Starts the tasks that probe the masters and post events.
fn start_monitoring(shared: &Arc<SharedState>, router: &Rc<Router>) {
    if router.is_quorum() {
        let (state, db, caller) = (shared.clone(), router.default_db(), router.service_caller(router.default_db()));
        let endpoints = std::iter::once(shared.topology.endpoint()).chain(shared.topology.other_masters());
        let addresses: Vec<String> = endpoints.map(|endpoint| endpoint.address.to_string()).collect();
        tokio::task::spawn_local(restart_on_panic("checking the quorum's votes", async move || {
            state.lock_service.check_votes(caller.masters().unwrap_or_default(), &addresses, db).await;
        }));
    }
    let state = shared.clone();
    tokio::task::spawn_local(restart_on_panic("probing the masters", async move || {
        state.lock_service.probe_masters(&state.topology, state.link_settings.clone(), state.servers.clone()).await;
    }));
    if let Some(webhook) = shared.events_webhook.clone() {
        let lock_service = shared.lock_service.clone();
        tokio::task::spawn_local(restart_on_panic("posting events", async move || {
            lock_service.post_events(&webhook).await
        }));
    }
}

/// The shutdown stage that the workers are told to enter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopSignal {
    /// Keep serving.
    No,
    /// Stop accepting connections.
    Drain,
    /// Exit the thread.
    Now,
}
