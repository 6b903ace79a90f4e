//! The thread of a worker: its runtime, its background tasks and its accept loop.

use std::convert::Infallible;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

use super::accept::handle_connection;
use super::listener::Listener;
use crate::discovery::ClientRoute;
use crate::shared::SharedState;
use crate::warmup::WarmupReplySender;
use crate::worker::Worker;
use lockgate_telemetry::memory;
use lockgate_telemetry::panic_guard::{restart_on_panic, spawn_restart_on_panic};

use lockgate_upstream::router::Router;

/// The number of tasks that the runtime runs between polls for I/O. A high value batches more requests into each upstream write.
const TASKS_PER_IO_POLL: u32 = 256;

/// How long a new worker waits for the master to be discovered before it accepts clients.
const MASTER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// How often Lockgate refreshes the list of its nodes that it reports to Redis Cluster clients.
const NODE_LIST_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(3);

/// Bounds for the interval of the idle client scan, which is a quarter of the idle timeout.
const IDLE_SCAN_INTERVAL_MIN: Duration = Duration::from_millis(50);
const IDLE_SCAN_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How long shutdown waits for background work other than releases, and for its goodbye to the peers.
const SHUTDOWN_UNLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The stage that the workers are told to enter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Leave the connections to the process that this one replaces.
    Standby,
    Run,
    /// Stop accepting connections, but keep serving the existing clients.
    Drain,
    /// End the worker thread.
    Exit,
}

/// The listening sockets of one worker. The `bool` is `true` for a TLS listener.
type WorkerSockets = Vec<(socket2::Socket, bool)>;

/// A worker drops this when it accepts clients, or has failed to start.
type StartupGuard = std::sync::mpsc::Sender<Infallible>;

/// Starts a worker for each set of sockets, and blocks until all accept clients.
pub fn start_workers(
    shared: &Arc<SharedState>,
    sockets: Vec<WorkerSockets>,
    stop: &watch::Receiver<Stage>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let (startup, all_started) = std::sync::mpsc::channel();
    let spawn = move |(number, sockets)| spawn_worker(number, shared.clone(), sockets, stop.clone(), startup.clone());
    let workers = sockets.into_iter().enumerate().map(spawn).collect::<io::Result<_>>()?;
    let Err(_) = all_started.recv();
    Ok(workers)
}

/// Starts a worker thread, which runs until `stop` tells it to exit. Worker 0 also runs the process-wide background tasks.
fn spawn_worker(
    number: usize,
    shared: Arc<SharedState>,
    sockets: WorkerSockets,
    stop: watch::Receiver<Stage>,
    startup: StartupGuard,
) -> io::Result<JoinHandle<()>> {
    let warmups = shared.warmup_channels.add_worker();
    let run_thread = move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().event_interval(TASKS_PER_IO_POLL).build()?;
        LocalSet::new().block_on(&runtime, run_worker(shared, sockets, stop, number == 0, warmups, startup))
    };
    std::thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
        match catch_unwind(AssertUnwindSafe(run_thread)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "a worker ended"),
            Err(_) => {
                // Abort the process: with this worker dead, its clients would hang, and so would new connections to its listening socket.
                eprintln!("lockgate: internal error in a worker thread; exiting so that the process can be restarted");
                std::process::abort();
            }
        }
    })
}

async fn run_worker(
    shared: Arc<SharedState>,
    sockets: WorkerSockets,
    mut stop: watch::Receiver<Stage>,
    is_primary: bool,
    mut warmups: mpsc::UnboundedReceiver<WarmupReplySender>,
    startup: StartupGuard,
) -> io::Result<()> {
    let worker = Worker::new(shared);
    spawn_restart_on_panic("releasing memory", async || {
        loop {
            tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
            memory::release_freed_memory();
        }
    });
    let router = worker.router.clone();
    spawn_restart_on_panic("warming up links", async move || {
        while let Some(reply_sender) = warmups.recv().await {
            // Ignore a failed send: the task that requested the warm-up may have stopped waiting.
            let _ = reply_sender.send(router.master().warm_up());
        }
    });
    let watch = is_primary.then(|| tokio::task::spawn_local(worker.run_notification_link()));
    if is_primary {
        spawn_client_housekeeping(&worker.shared);
        spawn_directory_follower(worker.shared.clone());
        spawn_upstream_monitors(&worker.shared, &worker.router);
    }
    // A lock call fails while no master is known, and a detected lock passes a guard while its family is not. Early clients wait in the
    // listen queue, or go to the process that this one replaces.
    let discovery = async { tokio::join!(worker.router.wait_for_master(), worker.lock_service().wait_for_families()) };
    let _ = tokio::time::timeout(MASTER_DISCOVERY_TIMEOUT, discovery).await;
    for (socket, is_tls) in sockets {
        let listener = Listener::from_bound_socket(socket)
            .inspect_err(|error| tracing::error!(%error, "a worker cannot listen"))?;
        // Accept in a spawned task, not in this future: a `LocalSet` polls its main future again whenever any task has run.
        tokio::task::spawn_local(accept_connections(worker.clone(), listener, is_tls, stop.clone()));
    }
    drop(startup);
    let _ = stop.wait_for(|stop| *stop == Stage::Exit).await;
    // Before exiting, wait for the release of the disconnected clients' `EPHEMERAL` locks, and of locks granted too late to reach them.
    let _ = tokio::time::timeout(SHUTDOWN_UNLOCK_TIMEOUT, worker.lock_service().wait_until_idle()).await;
    if let Some(watch) = watch {
        worker.hand_over_leases().await;
        worker.lock_service().membership().announce_shutdown();
        let _ = tokio::time::timeout(SHUTDOWN_UNLOCK_TIMEOUT, watch).await;
    } else {
        worker.lock_service().wait_for_releases().await;
    }
    Ok(())
}

/// Accepts connections until draining starts.
async fn accept_connections(worker: Rc<Worker>, listener: Listener, is_tls: bool, mut stop: watch::Receiver<Stage>) {
    worker.shared.open_listeners.fetch_add(1, Ordering::AcqRel);
    let _ = stop.wait_for(|stage| *stage != Stage::Standby).await;
    restart_on_panic("accepting clients", async || {
        loop {
            tokio::select! {
                socket = listener.accept() => handle_connection(&worker, socket, is_tls),
                _ = stop.wait_for(|stop| *stop != Stage::Run) => break,
            }
        }
    })
    .await;
    drop(listener);
    worker.shared.open_listeners.fetch_sub(1, Ordering::AcqRel);
}

/// Starts two background tasks: one closes idle clients, and one refreshes the node list reported to Redis Cluster clients.
fn spawn_client_housekeeping(shared: &SharedState) {
    let registry = shared.registry.clone();
    let idle_timeout = shared.idle_timeout;
    if !idle_timeout.is_zero() {
        spawn_restart_on_panic("closing idle clients", async move || {
            loop {
                tokio::time::sleep((idle_timeout / 4).clamp(IDLE_SCAN_INTERVAL_MIN, IDLE_SCAN_INTERVAL_MAX)).await;
                registry.all_clients().iter().for_each(|client| client.wake_if_idle(idle_timeout));
            }
        });
    }
    if let Some(cluster) = shared.topology.cluster().cloned() {
        let lock_service = shared.lock_service.clone();
        spawn_restart_on_panic("announcing nodes to clients", async move || {
            loop {
                let membership = lock_service.membership();
                let route = ClientRoute::of_any_client(&membership.local_node().address);
                cluster.set_announced_nodes(
                    route.map_or_else(Vec::new, |route| route.slot_owners(&membership.directory())),
                );
                tokio::time::sleep(NODE_LIST_REFRESH_INTERVAL).await;
            }
        });
    }
}

/// Starts the task that wakes the sessions when the directory of nodes changes, so that they send their Sentinel events.
fn spawn_directory_follower(shared: Arc<SharedState>) {
    spawn_restart_on_panic("following the directory of nodes", async move || {
        let membership = shared.lock_service.membership();
        let mut known = Vec::new();
        loop {
            let directory = membership.directory();
            if directory != known {
                known = directory;
                shared.directory_version.fetch_add(1, Ordering::AcqRel);
                shared.registry.wake_all();
            }
            membership.directory_changed.notified().await;
        }
    });
}

/// Starts the background tasks that check the masters' health, post events to the webhook and follow failovers.
fn spawn_upstream_monitors(shared: &Arc<SharedState>, router: &Rc<Router>) {
    if router.is_quorum() {
        let state = shared.clone();
        let db = router.url_db();
        let caller = router.service_caller(router.url_db());
        let endpoints = std::iter::once(shared.topology.endpoint()).chain(shared.topology.other_masters());
        let addresses: Vec<String> = endpoints.map(|endpoint| endpoint.address.to_string()).collect();
        spawn_restart_on_panic("checking the quorum's votes", async move || {
            let health = state.lock_service.upstream_health();
            health.run_quorum_vote_checks(caller.quorum_callers().unwrap_or_default(), &addresses, db).await;
        });
    }
    let lock_service = shared.lock_service.clone();
    let own_router = router.clone();
    spawn_restart_on_panic("testing permissions", async move || {
        lock_service.upstream_health().run_permission_checks(&own_router).await;
    });
    let state = shared.clone();
    spawn_restart_on_panic("probing the masters", async move || {
        let health = state.lock_service.upstream_health();
        health.probe_masters(&state.topology, state.link_settings.clone(), state.servers.clone()).await;
    });
    if let Some(webhook) = shared.startup_config.events.webhook.clone() {
        let lock_service = shared.lock_service.clone();
        spawn_restart_on_panic("posting events", async move || lock_service.post_webhook_events(&webhook).await);
    }
    let state = shared.clone();
    spawn_restart_on_panic("following the topology", async move || {
        state.topology.follow_master(state.link_settings.clone(), state.lock_service.master_confirmation()).await;
    });
    let state = shared.clone();
    spawn_restart_on_panic("confirming the masters", async move || {
        state.lock_service.confirm_masters(&state.topology, state.link_settings.clone()).await;
    });
}
