//! Starts and stops the proxy: its listeners and worker threads.

pub mod accept;
mod handle;
mod listener;
mod worker_thread;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

pub use self::handle::ProxyHandle;
use self::listener::{BoundSockets, ListenError, bind};
pub use self::listener::{InheritedSockets, canonical_address, is_address_in_use};
use self::worker_thread::{Stage, start_workers};
use crate::clients::ControlRequest;
use crate::drain::ShutdownRedirect;
use crate::password_rotation::spawn_password_reader;
use crate::settings::{announced_tls_address, link_settings, lock_settings};
use crate::shared::{SharedState, build_shared_state};
use lockgate_config::{Config, FileMode, LiveConfig};
use lockgate_engine::LockService;
use lockgate_telemetry::audit::{AuditError, AuditWriter};
use lockgate_tls::{ClientTls, ServerTls, TlsConfigs, TlsError, spawn_reload_thread};
use lockgate_upstream::connect::Connector;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::topology::MasterSource;

/// How long a stopping node goes on serving while its clients move to other nodes. Redisson asks for its master once a second.
const REDIRECT_PERIOD: Duration = Duration::from_secs(2);

/// Lettuce reads the topology this long after a Sentinel event, and then cancels the commands that wait for a node that has gone.
const LETTUCE_REFRESH_DELAY: Duration = Duration::from_secs(5);

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long shutdown waits for the workers to close their listeners. Only a hung worker takes that long.
const LISTENER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Audit(#[from] AuditError),
    #[error("cannot start a worker thread: {0}; is the limit of processes too low?")]
    Thread(#[from] io::Error),
}

pub struct RunningProxy {
    address: String,
    shared: Arc<SharedState>,
    stop_sender: watch::Sender<Stage>,
    workers: Vec<JoinHandle<()>>,
    socket_path: Option<PathBuf>,
    /// The audit log writer. It is dropped last, so that events caused by the shutdown are still logged.
    audit_writer: Option<AuditWriter>,
    /// Duplicates of the listening sockets' file descriptors.
    listener_fds: Vec<OwnedFd>,
}

/// What this process inherits at startup from systemd, or from the Lockgate process that it replaces.
#[derive(Default)]
pub struct ProcessInheritance {
    pub sockets: InheritedSockets,
    /// Whether an older Lockgate process still serves this address. It keeps the clients until [`RunningProxy::accept_clients`].
    pub has_predecessor: bool,
}

/// Binds the listeners and starts the workers. Returns when they accept clients. `live` is the reloadable configuration.
pub fn start_proxy(
    config: Arc<Config>,
    live: Arc<LiveConfig>,
    authority: MasterSource,
    inheritance: &mut ProcessInheritance,
) -> Result<RunningProxy, StartError> {
    let worker_count = config.worker_count();
    let tls = config.listen_tls.as_ref().map(|_| ServerTls::load(&config.tls)).transpose()?;
    let tls_in_use = TlsConfigs { listener: tls.clone(), upstream: ClientTls::load_for_upstream(&config)? };
    let connector = Connector::with_tls(tls_in_use.upstream.clone());
    let start_auditor = |file| AuditWriter::start(&config.audit, file, inheritance.has_predecessor);
    let audit_writer = config.audit.file.as_deref().map(start_auditor).transpose()?;
    let bound = bind(&config.listen, worker_count, &mut inheritance.sockets)?;
    if let (Some(path), Some(FileMode(mode))) = (&bound.unix_socket_path, config.listen_mode) {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
            .map_err(|source| ListenError::Failed { address: config.listen.to_string(), source })?;
    }
    let BoundSockets { address, sockets, unix_socket_path } = bound;
    let mut tls_sockets = Vec::new();
    let mut locks = lock_settings(&config, &address);
    if let Some((tls, tls_address)) = tls.as_ref().zip(config.listen_tls.as_ref()) {
        let bound = bind(tls_address, worker_count, &mut inheritance.sockets)?;
        tls_sockets = bound.sockets;
        locks.advertised_tls_address =
            announced_tls_address(&config, (&address, &bound.address)).unwrap_or_else(|| bound.address.clone());
        tracing::info!("listening for TLS clients on {}", bound.address);
        let tls_to_reload = tls.clone();
        live.on_change(move |_| tls_to_reload.reload_if_changed());
        spawn_reload_thread(tls)?;
    }
    let mut listener_fds = Vec::new();
    let mut worker_sockets = Vec::new();
    worker_sockets.resize_with(worker_count, Vec::new);
    for (sockets, is_tls) in [(sockets, false), (tls_sockets, true)] {
        for (number, socket) in sockets.into_iter().enumerate() {
            listener_fds.push(socket.try_clone()?.into());
            worker_sockets[number % worker_count].push((socket, is_tls));
        }
    }
    let links = LinkSettings { connector, ..link_settings(&config) };
    let shared = build_shared_state(&config, live, authority, locks, links, tls);
    spawn_password_reader(&config, &shared.lock_service)?;
    shared.lock_service.upstream_health().monitor().track_certificates(tls_in_use);
    if let Some(auditor) = &audit_writer {
        let registry = shared.registry.clone();
        let audit = auditor.audit_log().clone();
        shared.lock_service.events().enable_audit(audit, move |id| registry.address_of(id));
    }
    let (stop_sender, stop_receiver) =
        watch::channel(if inheritance.has_predecessor { Stage::Standby } else { Stage::Run });
    let workers = start_workers(&shared, worker_sockets, &stop_receiver)?;
    Ok(RunningProxy {
        address,
        shared,
        stop_sender,
        workers,
        socket_path: unix_socket_path,
        audit_writer,
        listener_fds,
    })
}

/// Starts a node that listens nowhere, for a subcommand that needs what only a node can do. No client is ever sent to it.
pub fn start_without_clients(config: Arc<Config>, authority: MasterSource) -> Result<RunningProxy, StartError> {
    let connector = Connector::with_tls(ClientTls::load_for_upstream(&config)?);
    let links = LinkSettings { connector, ..link_settings(&config) };
    let live = Arc::new(LiveConfig::new(Config::clone(&config)));
    let shared = build_shared_state(&config, live, authority, lock_settings(&config, ""), links, None);
    shared.lock_service.membership().announce_leaving();
    spawn_password_reader(&config, &shared.lock_service)?;
    let (stop_sender, stop_receiver) = watch::channel(Stage::Run);
    let workers = start_workers(&shared, vec![Vec::new()], &stop_receiver)?;
    let (address, socket_path, audit_writer, listener_fds) = Default::default();
    Ok(RunningProxy { address, shared, stop_sender, workers, socket_path, audit_writer, listener_fds })
}

impl RunningProxy {
    /// Begins to accept the connections that have gone to the predecessor so far.
    pub fn accept_clients(&self) {
        self.stop_sender.send_replace(Stage::Run);
    }

    /// The listening address as clients write it, such as `127.0.0.1:6379`.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    pub fn handle(&self) -> ProxyHandle {
        ProxyHandle(self.shared.clone())
    }

    /// Takes the listening sockets' file descriptors, to pass them to the process that replaces this one. While they are open, the kernel
    /// keeps queueing new connections.
    pub fn take_listener_fds(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.listener_fds)
    }

    /// Shuts down gracefully: redirects clients, stops accepting, closes idle connections, lets running commands finish and replies to lock
    /// waiters. Returns when all clients have disconnected, or after `limit`. `has_successor_process` is set if another process serves this
    /// address.
    pub fn drain(self, limit: Duration, has_successor_process: bool) {
        drop(self.listener_fds);
        let deadline = Instant::now() + limit;
        if !has_successor_process {
            let waits_for_lettuce = self.shared.has_lettuce_subscribers.load(Ordering::Relaxed);
            redirect_clients(&self.shared, redirect_period(limit, waits_for_lettuce));
        }
        // Running commands keep half of the limit, even after a wait for Lettuce.
        let deadline = deadline.max(Instant::now() + limit / 2);
        hand_over_queue_positions(&self.shared.lock_service);
        let others = [false, true].map(|is_tls| self.shared.lock_service.membership().peer_addresses(is_tls)).concat();
        let others = others.iter().filter_map(|(_, address)| address.parse().ok()).collect();
        let _ = self.shared.shutdown_redirect.set(ShutdownRedirect {
            has_successor_process,
            announced_address: self.shared.announced_address(false).map(str::to_owned),
            announced_tls_address: self.shared.announced_address(true).map(str::to_owned),
            other_nodes: others,
            started_at: Instant::now(),
        });
        self.stop_sender.send_replace(Stage::Drain);
        // Close the listeners before sending `MOVING`, so that a client that reconnects immediately does not reach this process again.
        let close_deadline = Instant::now() + LISTENER_CLOSE_TIMEOUT;
        while self.shared.open_listeners.load(Ordering::Acquire) > 0 && Instant::now() < close_deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.shared.is_draining.store(true, Ordering::Release);
        self.shared.lock_service.shut_down();
        while self.shared.registry.count() > 0 && Instant::now() < deadline {
            self.shared.registry.wake_all();
            std::thread::sleep(DRAIN_POLL_INTERVAL);
        }
        let left = self.shared.registry.count();
        if left > 0 {
            tracing::warn!(left, "drain_timeout expired; closing the clients that are still busy");
            close_clients(&self.shared);
        }
        self.stop_sender.send_replace(Stage::Exit);
        for worker in self.workers {
            let _ = worker.join();
        }
        for (why, count) in self.shared.registry.dedicated_link_counts().filter(|(_, count)| *count > 0) {
            tracing::debug!(why = why.metric_label(), count, "dedicated links used");
        }
        if let Some(path) = self.socket_path.filter(|_| !has_successor_process) {
            let _ = std::fs::remove_file(path);
        }
        drop(self.audit_writer);
    }
}

/// Ends all sessions while their workers still run, so that their `EPHEMERAL` locks are released.
fn close_clients(shared: &SharedState) {
    shared.registry.all_clients().iter().for_each(|client| client.send_control_request(ControlRequest::Kill));
    let deadline = Instant::now() + CLIENT_CLOSE_TIMEOUT;
    while shared.registry.count() > 0 && Instant::now() < deadline {
        std::thread::sleep(DRAIN_POLL_INTERVAL);
    }
}

/// A `drain_limit` below Lettuce's delay asks for a quick stop, so there is no wait for it then.
fn redirect_period(drain_limit: Duration, waits_for_lettuce: bool) -> Duration {
    match waits_for_lettuce && drain_limit >= LETTUCE_REFRESH_DELAY {
        true => LETTUCE_REFRESH_DELAY + REDIRECT_PERIOD / 2,
        false => REDIRECT_PERIOD.min(drain_limit / 2),
    }
}

/// Makes all nodes send clients elsewhere, and serves for up to `period` while they move. There is no wait unless another node stays and
/// some client has asked for the topology.
fn redirect_clients(shared: &SharedState, period: Duration) {
    let deadline = Instant::now() + period;
    let membership = shared.lock_service.membership();
    let nodes = membership.directory();
    let has_target = nodes.iter().any(|node| !node.is_local && !node.state.is_leaving);
    let must_wait = has_target && membership.discovery_clients().has_any;
    if must_wait {
        // A waiter that follows the redirect keeps its position.
        hand_over_queue_positions(&shared.lock_service);
        shared.is_leaving.store(true, Ordering::Release);
    }
    membership.announce_leaving();
    while must_wait && shared.registry.count() > 0 && Instant::now() < deadline {
        std::thread::sleep(DRAIN_POLL_INTERVAL);
    }
}

/// Sends the queue positions of this node's waiters to the other nodes. Blocks the calling thread.
fn hand_over_queue_positions(lock_service: &Arc<LockService>) {
    match tokio::runtime::Builder::new_current_thread().enable_time().build() {
        Ok(runtime) => runtime.block_on(lock_service.send_queue_positions()),
        Err(error) => tracing::warn!(%error, "waiters on this node will lose their queue positions"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_drain_timeout_leaves_lettuce_time_to_move() {
        assert!(redirect_period(Duration::from_secs(5), true) > LETTUCE_REFRESH_DELAY);
        assert_eq!(redirect_period(Duration::from_secs(5), false), REDIRECT_PERIOD);
        assert_eq!(redirect_period(Duration::from_secs(1), true), Duration::from_millis(500));
    }
}
