//! A worker is one thread with its own runtime, listeners, links and sessions. Workers share the client registry and the lock engine, but
//! no state that a plain command touches.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

use super::accounts::Accounts;
use super::arrival::{DoorRules, welcome};
use super::drain::Drain;
use super::knocks::Knocks;
use super::listener::{Door, OpenDoor};
use super::registry::Registry;
use super::session::{AllOutboxes, Outbox};
use super::warmup::{WarmupReply, Warmups};
use crate::config::LiveConfig;
use crate::coordinator::{Coordinator, Rules};
use crate::domain::Resp;
use crate::health::webhook::Webhook;
use crate::observe::fault::kept_up;
use crate::observe::memory;
use crate::upstream::call::Caller;
use crate::upstream::cluster::announced::Announced;
use crate::upstream::dial::{Credentials, Identity, LinkKey};
use crate::upstream::links::{LinkSettings, Links};
use crate::upstream::peers::Peers;
use crate::upstream::router::{Common, Router, SCRATCH, TellFacts};
use crate::upstream::servers::Servers;
use crate::upstream::topology::Topology;
use crate::upstream::turn::TaskTurn;

/// The number of tasks that the runtime runs between polls for I/O. A high value batches more requests into each upstream write.
const TASKS_PER_LOOK: u32 = 256;

/// How often the list of nodes announced to cluster clients is refreshed.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(250);

/// How often a worker returns freed memory to the system.
const GIVE_BACK_EVERY: Duration = Duration::from_secs(3);

/// Bounds for the interval of the idle client scan, which is a quarter of the idle timeout.
const IDLE_LOOK_MIN: Duration = Duration::from_millis(50);
const IDLE_LOOK_MAX: Duration = Duration::from_secs(1);

/// How long shutdown waits for pending lock releases.
const SETTLE_MAX: Duration = Duration::from_millis(500);

/// The state shared by all workers.
pub struct AllWorkers {
    /// Publishes the current master.
    pub topology: Topology,
    /// The current configuration.
    pub live: Arc<LiveConfig>,
    pub links: LinkSettings,
    pub registry: Arc<Registry>,
    /// Lockgate's own ACL users, if any are configured.
    pub accounts: Option<Arc<Accounts>>,
    pub coordinator: Arc<Coordinator>,
    /// The number of dedicated links in use.
    pub own_in_use: Arc<AtomicUsize>,
    /// The state of each upstream server.
    pub servers: Servers,
    pub warmups: Warmups,
    /// While the upstream is unavailable, close client connections instead of replying with errors.
    pub closes_when_away: Arc<AtomicBool>,
    /// Clients use the credentials in the upstream's URL without authenticating.
    pub trust_clients: bool,
    /// The address announced to clients; `None` means the one that each connected to.
    pub announce: Option<String>,
    /// The master name reported to clients that use Lockgate as a Sentinel.
    pub master_name: String,
    /// The limit on buffered replies per client, in bytes.
    pub output_max: usize,
    /// Tracks and limits the buffered replies of all clients together.
    pub outboxes: Arc<AllOutboxes>,
    /// A client whose host is unresponsive for this long is disconnected.
    pub client_timeout: Duration,
    pub door: DoorRules,
    /// A client that sends no command for this long is disconnected; zero disables the timeout.
    pub idle_timeout: Duration,
    /// The webhook that receives this node's events.
    pub events_webhook: Option<Webhook>,
    pub knocks: Knocks,
    /// The number of workers that are accepting connections.
    pub open_doors: AtomicUsize,
    /// Set at shutdown, after the listeners have closed. Idle sessions then end.
    pub is_draining: AtomicBool,
    /// Set before `is_draining`.
    pub drain: OnceLock<Drain>,
    /// The address announced to clients in `MOVING` notifications.
    pub announced: Option<String>,
}

impl AllWorkers {
    /// Sends the queue positions of this node's waiters to the other nodes. Blocks the calling thread.
    pub fn hand_on_places(&self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        match runtime {
            Ok(runtime) => runtime.block_on(self.coordinator.hands_on_places()),
            Err(error) => tracing::warn!(%error, "waiters on this node will lose their queue positions"),
        }
    }
}

/// The per-thread state that a worker's sessions share.
pub struct Worker {
    shared: Arc<AllWorkers>,
    router: Rc<Router>,
    /// Detects client hosts that have stopped responding.
    clients: Rc<Peers>,
    turn: TaskTurn,
    /// A cached copy of the lock key rules, with its version.
    rules: RefCell<(u64, Rc<Rules>)>,
}

impl Worker {
    /// Creates the worker for this thread. Must be called inside the thread's `LocalSet`.
    pub fn new(shared: Arc<AllWorkers>) -> Rc<Worker> {
        let scratch = Rc::new(RefCell::new(vec![0; SCRATCH].into_boxed_slice()));
        let (registry, coordinator, doubting) = (shared.registry.clone(), shared.coordinator.clone(), shared.clone());
        let common = Common {
            endpoint: shared.topology.endpoint().clone(),
            others: shared.topology.others().to_vec(),
            settings: shared.links.clone(),
            scratch,
            own_in_use: shared.own_in_use.clone(),
            servers: shared.servers.clone(),
            on_dialled: Rc::new(move |time_us| coordinator.met_master_again(time_us)),
            on_revoked: Rc::new(move |credentials, asked| registry.are_revoked(credentials, asked)),
            on_doubt: Rc::new(move |()| {
                doubting.topology.is_in_doubt();
                doubting.coordinator.doubts_master();
            }),
            on_told: shared.accounts.clone().map(|accounts| {
                let tell: TellFacts = Rc::new(move |told| accounts.learns(told));
                tell
            }),
            cluster: shared.topology.cluster().cloned(),
        };
        let router = Router::new(common, shared.topology.master());
        let keys = shared.coordinator.lock_keys();
        let rules = RefCell::new((keys.version(), Rc::new(keys.read(Rules::clone))));
        let clients = Peers::new(shared.client_timeout);
        Rc::new(Worker { rules, shared, router, clients, turn: TaskTurn::default() })
    }

    /// Runs the watch link to the upstream and the other nodes until this node leaves. Only one worker runs it.
    pub fn keep_watch(&self) -> impl Future<Output = ()> + 'static {
        self.coordinator().clone().keep_watch(self.router.clone())
    }

    pub fn router(&self) -> &Rc<Router> {
        &self.router
    }

    /// This worker's links to the current master.
    pub fn links(&self) -> Rc<Links> {
        self.router.master()
    }

    /// The monitor that closes connections to unresponsive client hosts.
    pub fn clients(&self) -> &Peers {
        &self.clients
    }

    /// The running session's remaining budget before it must yield.
    pub fn turn(&self) -> &TaskTurn {
        &self.turn
    }

    pub fn registry(&self) -> &Arc<Registry> {
        &self.shared.registry
    }

    /// Lockgate's own ACL users, if any are configured.
    pub fn accounts(&self) -> Option<&Arc<Accounts>> {
        self.shared.accounts.as_ref()
    }

    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.shared.coordinator
    }

    /// The current configuration.
    pub fn config(&self) -> &LiveConfig {
        &self.shared.live
    }

    /// This thread's copy of the lock key rules, refreshed if they have changed.
    pub fn rules(&self) -> Rc<Rules> {
        let keys = self.shared.coordinator.lock_keys();
        let version = keys.version();
        let mut copy = self.rules.borrow_mut();
        if copy.0 != version {
            *copy = (version, Rc::new(keys.read(Rules::clone)));
        }
        copy.1.clone()
    }

    /// Whether client connections are closed, instead of getting errors, while the upstream is unavailable.
    pub fn closes_when_away(&self) -> bool {
        self.shared.closes_when_away.load(Ordering::Relaxed)
    }

    /// Whether every client keeps a dedicated link for its whole connection.
    pub fn is_relay(&self) -> bool {
        self.shared.links.is_relay
    }

    /// Creates the reply buffer for one client.
    pub fn outbox(&self) -> Outbox {
        Outbox::new(self.shared.output_max, &self.shared.outboxes)
    }

    pub fn door(&self) -> &DoorRules {
        &self.shared.door
    }

    /// The address announced to clients; `None` means the one that each connected to.
    pub fn announce(&self) -> Option<&str> {
        self.shared.announce.as_deref()
    }

    /// The master name reported to clients that use Lockgate as a Sentinel.
    pub fn master_name(&self) -> &str {
        &self.shared.master_name
    }

    pub fn knocks(&self) -> &Knocks {
        &self.shared.knocks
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
    pub fn initial_key(&self, user: Option<&str>) -> LinkKey {
        let identity = match user {
            // Lockgate authorizes the commands itself.
            _ if self.accounts().is_some_and(|accounts| !accounts.is_passthrough()) => Identity::Service,
            Some(user) => Identity::Named(Rc::new(Credentials { user: Some(user.into()), password: Vec::new() })),
            None if self.shared.trust_clients => Identity::Service,
            None => Identity::Stranger,
        };
        LinkKey { identity, db: self.router.default_db(), resp: Resp::V2 }
    }
}

/// Accepts connections until draining starts.
async fn take_clients(worker: Rc<Worker>, door: OpenDoor, mut stop: watch::Receiver<Stop>) {
    worker.shared.open_doors.fetch_add(1, Ordering::AcqRel);
    kept_up("accepting clients", async || {
        loop {
            tokio::select! {
                arrival = door.accept() => welcome(&worker, arrival),
                _ = stop.wait_for(|stop| *stop != Stop::No) => break,
            }
        }
    })
    .await;
    drop(door);
    worker.shared.open_doors.fetch_sub(1, Ordering::AcqRel);
}

/// Runs a worker on this thread until `stop` is [`StopSignal::Now`]. The worker with `is_primary` also runs the watch link and the
/// process-wide background tasks. Each request on `warmups` opens the worker's shared links.
pub fn run(
    shared: Arc<AllWorkers>,
    door: Door,
    mut stop: watch::Receiver<Stop>,
    keeps_watch: bool,
    mut warmups: mpsc::UnboundedReceiver<WarmupReply>,
) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().event_interval(TASKS_PER_LOOK).build()?;
    let tasks = LocalSet::new();
    tasks.block_on(&runtime, async move {
        let worker = Worker::new(shared);
        tokio::task::spawn_local(kept_up("releasing memory", async || {
            loop {
                tokio::time::sleep(GIVE_BACK_EVERY).await;
                memory::give_back();
            }
        }));
        let warming = worker.clone();
        tokio::task::spawn_local(kept_up("warming up links", async move || {
            while let Some(asked) = warmups.recv().await {
                let links = warming.links();
                // The requester may have stopped waiting.
                let _ = asked.send(links.warm_up());
            }
        }));
        let watch = keeps_watch.then(|| tokio::task::spawn_local(worker.keep_watch()));
        let idle_timeout = worker.idle_timeout();
        if keeps_watch && !idle_timeout.is_zero() {
            let registry = worker.registry().clone();
            tokio::task::spawn_local(kept_up("closing idle clients", async move || {
                loop {
                    tokio::time::sleep((idle_timeout / 4).clamp(IDLE_LOOK_MIN, IDLE_LOOK_MAX)).await;
                    registry.look_for_idle(idle_timeout);
                }
            }));
        }
        let following = worker.shared.clone();
        if keeps_watch && let Some(cluster) = following.topology.cluster().cloned() {
            let coordinator = worker.coordinator().clone();
            tokio::task::spawn_local(kept_up("announcing nodes to clients", async move || {
                loop {
                    let places = coordinator.places();
                    let nodes = places.iter().filter_map(|(name, at, is_self)| Announced::of(name, at, *is_self));
                    cluster.announces(nodes.collect());
                    tokio::time::sleep(ANNOUNCE_EVERY).await;
                }
            }));
        }
        if keeps_watch {
            start_monitoring(&worker.shared, worker.router());
            tokio::task::spawn_local(kept_up("following the topology", async move || {
                following.topology.keep_up(following.links.clone()).await;
            }));
        }
        let door = match door.open() {
            Ok(door) => door,
            Err(error) => {
                tracing::error!(%error, "a worker cannot listen");
                return Err(error);
            }
        };
        // Accept in a separate task, because a `LocalSet` polls its main future whenever any task has run.
        let _ = tokio::task::spawn_local(take_clients(worker.clone(), door, stop.clone())).await;
        let _ = stop.wait_for(|stop| *stop == Stop::Now).await;
        // Before exiting, release the ephemeral locks and undelivered grants of the clients that just disconnected.
        let _ = tokio::time::timeout(SETTLE_MAX, worker.coordinator().settled()).await;
        if let Some(watch) = watch {
            worker.coordinator().leaves();
            let _ = tokio::time::timeout(SETTLE_MAX, watch).await;
        }
        Ok(())
    })
}

/// Starts the tasks that probe the masters and post events.
fn start_monitoring(shared: &Arc<AllWorkers>, router: &Rc<Router>) {
    if router.is_quorum() {
        let (all, db, caller) = (shared.clone(), router.default_db(), router.service(router.default_db()));
        let endpoints = std::iter::once(shared.topology.endpoint()).chain(shared.topology.others());
        let addresses: Vec<String> = endpoints.map(|endpoint| endpoint.address.to_string()).collect();
        tokio::task::spawn_local(kept_up("checking the quorum's votes", async move || {
            all.coordinator.check_votes(caller.masters().unwrap_or_default(), &addresses, db).await;
        }));
    }
    let all = shared.clone();
    tokio::task::spawn_local(kept_up("probing the masters", async move || {
        all.coordinator.probe_masters(&all.topology, all.links.clone(), all.servers.clone()).await;
    }));
    if let Some(webhook) = shared.events_webhook.clone() {
        let coordinator = shared.coordinator.clone();
        tokio::task::spawn_local(kept_up("posting events", async move || coordinator.post_events(&webhook).await));
    }
}

/// The shutdown stage that the workers are told to enter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// Keep serving.
    No,
    /// Stop accepting connections.
    Drain,
    /// Exit the thread.
    Now,
}
