//! One simulated Lockgate process: the real worker, sessions, lock engine and links, on a simulated network and clock.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::connection::Connection;
use crate::redis::address::server_at;
use crate::redis::net;
use lockgate_config::url::{Address, Endpoint, Upstream};
use lockgate_config::{Config, LiveConfig};
use lockgate_core::domain::WallClock;
use lockgate_proxy::accept::start_plaintext_session;
use lockgate_proxy::worker::Worker;
use lockgate_proxy::{build_shared_state, link_settings, lock_settings};
use lockgate_upstream::connect::Connector;
use lockgate_upstream::topology::MasterSource;
use lockgate_upstream::transport::pipe::{PipeEnd, pipe};
use lockgate_upstream::transport::socket::Socket;

/// A simulated process, which runs until it is killed.
pub struct Process {
    tasks: RefCell<Option<Rc<LocalSet>>>,
    worker: Rc<RefCell<Option<Rc<Worker>>>>,
    /// The process's ends of its clients' connections.
    client_ends: RefCell<Vec<PipeEnd>>,
    interrupt: Rc<Notify>,
    is_killed: Rc<Cell<bool>>,
    /// The length of the requested pause.
    pause_ms: Rc<Cell<u64>>,
    skew_us: Arc<AtomicI64>,
}

/// The server's end of a connection without a session. It is closed if the process is killed first.
struct Unaccepted(Option<PipeEnd>);

impl Unaccepted {
    fn take(&mut self) -> Option<PipeEnd> {
        self.0.take()
    }
}

impl Drop for Unaccepted {
    fn drop(&mut self) {
        self.0.take().inspect(PipeEnd::close);
    }
}

impl Process {
    /// Starts a process as node `node_index`, driven by a task in `world`. Its clock is offset by `skew_us`. Unless `config` names
    /// Sentinels or a cluster, its upstream is the single server.
    pub fn start(
        world: &LocalSet,
        node_index: net::NodeIndex,
        config: Config,
        origin_us: u64,
        skew_us: i64,
        keeps_guards: bool,
    ) -> Process {
        let tasks = Rc::new(LocalSet::new());
        let process = Process {
            tasks: RefCell::new(Some(tasks.clone())),
            worker: Rc::default(),
            client_ends: RefCell::default(),
            interrupt: Rc::default(),
            is_killed: Rc::default(),
            pause_ms: Rc::default(),
            skew_us: Arc::new(AtomicI64::new(skew_us)),
        };
        let clock = clock(process.skew_us.clone(), origin_us);
        let slot = process.worker.clone();
        let (upstream, master_source) = match config.upstream.clone() {
            Upstream::Sentinel(all) => (Upstream::Sentinel(all.clone()), MasterSource::Sentinels(all)),
            Upstream::Cluster(seeds) => (Upstream::Cluster(seeds.clone()), MasterSource::Cluster(seeds)),
            _ => {
                let endpoint = Endpoint::from_address(Address::Tcp { host: "upstream".into(), port: 6379 });
                (Upstream::Standalone(endpoint.clone()), MasterSource::Single(endpoint))
            }
        };
        let config = Config { upstream, ..config };
        tasks.spawn_local(async move {
            let mut locks = lock_settings(&config, &format!("node-{node_index}"));
            locks.clock = clock;
            locks.host_name.clear();
            let mut links = link_settings(&config);
            links.connector = Connector::new(move |address| net::connect(node_index, server_at(address)));
            let live = Arc::new(LiveConfig::new(config.clone()));
            let has_one_address = matches!(master_source, MasterSource::Single(_));
            let shared = build_shared_state(&config, live, master_source, locks, links, None);
            (!keeps_guards).then(|| shared.lock_service.end_guards_at_once());
            let worker = Worker::new(shared.clone());
            if !has_one_address {
                let state = shared.clone();
                tokio::task::spawn_local(async move {
                    let confirmation = state.lock_service.master_confirmation();
                    state.topology.follow_master(state.link_settings.clone(), confirmation).await;
                });
                tokio::task::spawn_local(async move {
                    shared.lock_service.confirm_masters(&shared.topology, shared.link_settings.clone()).await;
                });
            }
            tokio::task::spawn_local(worker.run_notification_link());
            *slot.borrow_mut() = Some(worker);
        });
        let interrupt = process.interrupt.clone();
        let is_killed = process.is_killed.clone();
        let pause = process.pause_ms.clone();
        world.spawn_local(async move {
            let mut tasks = Some(tasks);
            while let Some(running) = tasks.take() {
                running.run_until(interrupt.notified()).await;
                if is_killed.get() {
                    break;
                }
                // None of the process's tasks run during the pause.
                let ms = pause.take();
                if ms > 0 {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                }
                tasks = Some(running);
            }
        });
        process
    }

    /// Opens a client connection; `None` if the process was killed.
    pub fn connect(&self) -> Option<Connection> {
        let (client_end, server_end) = pipe();
        let slot = self.worker.clone();
        let mut client_ends = self.client_ends.borrow_mut();
        client_ends.retain(|end| !end.incoming.is_closed());
        client_ends.push(server_end.clone());
        let mut unaccepted = Unaccepted(Some(server_end));
        self.tasks.borrow().as_ref()?.spawn_local(async move {
            let worker = slot.borrow().clone();
            if let Some(worker) = worker
                && let Some(server_end) = unaccepted.take()
            {
                start_plaintext_session(&worker, Socket::Pipe(server_end));
            }
        });
        Some(Connection::new(client_end))
    }

    /// Pauses the process for `ms`, like SIGSTOP followed by SIGCONT.
    pub fn pause(&self, ms: u64) {
        self.pause_ms.set(ms);
        self.interrupt.notify_one();
    }

    /// Makes the process's wall clock jump by `us`.
    pub fn step_clock(&self, us: i64) {
        self.skew_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Closes the clients' connections, as a node does before it passes on its ledger.
    pub fn close_connections(&self) {
        self.client_ends.take().iter().for_each(PipeEnd::close);
    }

    /// Shuts down as on SIGTERM: answers the waiters, releases undelivered grants and notifies the other nodes.
    pub async fn shut_down(&self) {
        let Some(worker) = self.worker() else { return };
        let lock_service = worker.lock_service();
        lock_service.shut_down();
        let _ = tokio::time::timeout(Duration::from_millis(500), lock_service.wait_until_idle()).await;
        self.close_connections();
        tokio::task::yield_now().await;
        let _ = tokio::time::timeout(Duration::from_millis(500), lock_service.wait_until_idle()).await;
        worker.hand_over_leases().await;
        lock_service.membership().announce_shutdown();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    /// Stops the process immediately, like `kill -9`.
    pub fn kill(&self) {
        self.is_killed.set(true);
        self.tasks.take();
        self.worker.take();
        self.interrupt.notify_one();
    }

    /// The process's worker, so that tests can inspect its state.
    pub fn worker(&self) -> Option<Rc<Worker>> {
        self.worker.borrow().clone()
    }
}

fn clock(skew_us: Arc<AtomicI64>, origin_us: u64) -> WallClock {
    let origin = Instant::now();
    WallClock::new(move || {
        let us = origin_us + u64::try_from(origin.elapsed().as_micros()).unwrap_or(u64::MAX);
        us.saturating_add_signed(skew_us.load(Ordering::Relaxed))
    })
}
