//! Starts Lockgate from its configuration (upstream, proxy, admin server) and runs it until a shutdown signal.

mod file_limit;
mod signals;
mod systemd;
mod take_over;

use std::io::{IsTerminal, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use crate::admin::{self, AdminServer, AdminStartError};
use lockgate_config as config;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, ConfigProblem, ConfigSources, LiveConfig, LoadedConfig};
use lockgate_proxy as proxy;
use lockgate_proxy::{ProcessInheritance, ProxyHandle, StartError};
use lockgate_telemetry::log;
use lockgate_upstream::embedded::{self, EmbeddedOptions, EmbeddedStartError, EmbeddedUpstream};
use lockgate_upstream::topology::MasterSource;
use signals::LifecycleEvent;
use take_over::{ListenerHandoff, PendingProcessTakeOver};

/// How long the embedded redis-server may take to flush and exit. It normally needs milliseconds, but its disk may hang.
const EMBEDDED_REDIS_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// In a zero-downtime restart, the old and the new process wait at most this long to discover each other as nodes.
const NODE_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the new process may take to become ready, besides the wait of a cold start. The old one waits a minute for it.
const TAKE_OVER_READY_TIMEOUT: Duration = Duration::from_secs(5);
/// In a zero-downtime restart, the new process appends this to its node ID if the old process has the same ID.
const RESTART_NODE_ID_SUFFIX: &str = ".2";

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the configuration has {} problem(s)", .0.len())]
    Config(Vec<ConfigProblem>),
    #[error(transparent)]
    Embedded(#[from] EmbeddedStartError),
    #[error(transparent)]
    Proxy(#[from] StartError),
    /// An explicitly configured admin server did not start.
    #[error(transparent)]
    Admin(#[from] AdminStartError),
    #[error("cannot take over from the running Lockgate: {0}; stop it, and start this one without --take-over")]
    TakeOver(std::io::Error),
    #[error("not taking over, because this process is not ready: {0}; the running Lockgate keeps serving")]
    NotReady(String),
    #[error("cannot start the signal thread: {0}")]
    Signals(std::io::Error),
}

/// Runs the proxy until SIGTERM or SIGINT, then shuts down gracefully. Reads the configuration at startup and on every SIGHUP.
pub fn serve(sources: &ConfigSources, show_hints: bool, should_take_over: bool) -> Result<(), ServeError> {
    let mut loaded = load_config(sources).map_err(ServeError::Config)?;
    // Must run before any other thread starts, because threads inherit the signal mask.
    let (event_tx, events) = signals::spawn_signal_thread().map_err(ServeError::Signals)?;
    let log = Arc::new(log::start_logging(&loaded.config.log));
    if let Some(file) = &loaded.file {
        tracing::info!(file = %file.display(), "loaded the configuration");
    }
    loaded.warnings.iter().for_each(|note| tracing::warn!("{note}"));
    file_limit::raise_open_file_limit(&loaded.config);

    let (pending_take_over, mut inheritance) = inherit_sockets(should_take_over, &mut loaded.config)?;
    let config = Arc::new(loaded.config.clone());
    let (embedded, master_source) = prepare_upstream(&config)?;
    let live = Arc::new(LiveConfig::new(loaded.config));
    // The log is flushed when this function drops it, which threads that outlive it must not prevent.
    let logger = Arc::downgrade(&log);
    live.on_change(move |config| logger.upgrade().into_iter().for_each(|log| log.set_level(config.log.level)));
    let mut running = proxy::start_proxy(Arc::clone(&config), Arc::clone(&live), master_source, &mut inheritance)?;
    if pending_take_over.as_ref().is_some_and(|pending| pending.is_old_process_ready)
        && let Err(why) = running.handle().wait_until_ready(TAKE_OVER_READY_TIMEOUT + config.failover.grace)
    {
        running.drain(config.drain_timeout, true);
        return Err(ServeError::NotReady(why));
    }
    running.accept_clients();
    let is_explicit = loaded.origins.contains_key("admin");
    let mut admin = start_admin(&config, is_explicit, running.handle(), &mut inheritance)?;
    for address in inheritance.sockets.unused_addresses() {
        tracing::warn!("ignoring the inherited socket on {address}: it does not match listen, listen_tls or admin");
    }
    let upstream = match &embedded {
        Some(embedded) => format!("embedded, data in {}", embedded.data_dir().display()),
        None => config.upstream.to_string(),
    };
    print_listening_message(&running.address(), &upstream, admin.as_ref().map(AdminServer::address), show_hints);
    systemd::notify_ready();
    if let Some(pending) = pending_take_over {
        // The old process is told to stop only after the two have discovered each other, so that its waiters keep their queue positions.
        wait_for_peer_node(&running.handle(), &pending.old_node_id);
        running.handle().lock_service().membership().succeed(&pending.old_node_id);
        pending.confirm_serving(running.handle().lock_service().node_id());
    }
    let mut sockets = running.take_listener_fds();
    sockets.extend(admin.as_mut().and_then(|admin| admin.socket.take()));
    let offer = ListenerHandoff::new(running.handle().lock_service().node_id(), sockets);
    let handle = running.handle();
    // A stall of the upstream must not make this process look broken.
    let is_ready = move || handle.wait_until_ready(Duration::from_secs(2)).is_ok();
    take_over::spawn_handoff_thread(&running.address(), offer.clone(), is_ready, move |node| {
        let _ = event_tx.send(LifecycleEvent::TakenOver(node));
    });

    let was_taken_over = wait_for_shutdown(&events, sources, &live, &running.handle());
    // After a take-over the new process continues the service, so systemd must not be told that it is stopping.
    if !was_taken_over {
        systemd::notify_stopping();
    }
    let drain_timeout = live.read(|config| config.drain_timeout);
    offer.close_listeners();
    let admin = admin.filter(|_| !was_taken_over);
    // The process is about to exit, so its leases, of which there may be millions, need not be freed one by one.
    std::mem::forget(running.handle().lock_service().clone());
    running.drain(drain_timeout, was_taken_over);
    drop(admin);
    if let Some(embedded) = embedded {
        embedded.stop(EMBEDDED_REDIS_STOP_TIMEOUT);
    }
    tracing::info!("stopped");
    Ok(())
}

/// Also checks the state folder, which would otherwise fail only after Terraform has changed resources.
fn load_config(sources: &ConfigSources) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let loaded = config::load(sources)?;
    admin::find_state_dir_problem(&loaded).map_or(Ok(loaded), |problem| Err(vec![problem]))
}

/// Collects the listening sockets inherited from systemd and, with `--take-over`, from the predecessor process.
fn inherit_sockets(
    should_take_over: bool,
    config: &mut Config,
) -> Result<(Option<PendingProcessTakeOver>, ProcessInheritance), ServeError> {
    let mut inheritance = ProcessInheritance::default();
    inheritance.sockets.add_systemd_sockets(systemd_sockets());
    if !should_take_over {
        return Ok((None, inheritance));
    }
    let address = proxy::canonical_address(&config.listen);
    let offered = take_over::receive_listening_sockets(&address, || proxy::is_address_in_use(&config.listen));
    let Some((pending, sockets)) = offered.map_err(ServeError::TakeOver)? else {
        tracing::info!("no Lockgate listens on {address}: there is nothing to take over");
        return Ok((None, inheritance));
    };
    if config.upstream == Upstream::Embedded {
        let why = "the embedded server stops with it; give both processes an external upstream";
        return Err(ServeError::TakeOver(std::io::Error::other(why)));
    }
    tracing::info!(node = pending.old_node_id, sockets = sockets.len(), "taking over from the Lockgate on {address}");
    inheritance.sockets.extend(sockets);
    inheritance.has_predecessor = true;
    // The old and the new process run side by side for a while, so they need different node IDs.
    if let Some(id) = config.nodes.id.as_mut().filter(|id| **id == pending.old_node_id) {
        *id = format!("{id}{RESTART_NODE_ID_SUFFIX}");
    }
    Ok((Some(pending), inheritance))
}

/// The sockets passed by systemd socket activation (`LISTEN_FDS`).
fn systemd_sockets() -> Vec<OwnedFd> {
    let mut listen_fds = listenfd::ListenFd::from_env();
    let sockets = (0..listen_fds.len()).filter_map(|number| match listen_fds.take_tcp_listener(number) {
        Ok(socket) => socket.map(OwnedFd::from),
        Err(_) => listen_fds
            .take_unix_listener(number)
            .inspect_err(|error| tracing::warn!(%error, "ignoring an inherited socket: it is no TCP or unix listener"))
            .ok()?
            .map(OwnedFd::from),
    });
    sockets.collect()
}

/// Blocks until this process has discovered the Lockgate node with the ID `node`, for at most [`NODE_DISCOVERY_TIMEOUT`].
fn wait_for_peer_node(handle: &ProxyHandle, node: &str) {
    let deadline = Instant::now() + NODE_DISCOVERY_TIMEOUT;
    while !handle.lock_service().membership().is_live_peer(node) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) fn prepare_upstream(
    config: &Config,
) -> Result<(Option<EmbeddedUpstream>, MasterSource), EmbeddedStartError> {
    match &config.upstream {
        Upstream::Standalone(endpoint) => Ok((None, MasterSource::Single(endpoint.clone()))),
        Upstream::Sentinel(sentinels) => Ok((None, MasterSource::Sentinels(sentinels.clone()))),
        Upstream::Quorum(members) => Ok((None, MasterSource::Quorum(members.clone()))),
        Upstream::Cluster(seeds) => Ok((None, MasterSource::Cluster(seeds.clone()))),
        Upstream::Embedded => {
            let connections_max = file_limit::max_upstream_links(config);
            let data_dir = config.data_dir.clone();
            let syncs_each_write = config.failover.strict;
            let embedded = embedded::start(&EmbeddedOptions { data_dir, connections_max, syncs_each_write })?;
            let endpoint = embedded.endpoint();
            Ok((Some(embedded), MasterSource::Single(endpoint)))
        }
    }
}

/// Starts the admin server, if enabled. Failing to bind the default address (another Lockgate may have it) is only a warning.
fn start_admin(
    config: &Config,
    is_explicit: bool,
    handle: ProxyHandle,
    inheritance: &mut ProcessInheritance,
) -> Result<Option<AdminServer>, AdminStartError> {
    let Some(address) = &config.admin else { return Ok(None) };
    match admin::start_admin_server(address, inheritance.sockets.take_tcp_listener(address), config, handle) {
        Ok(admin) => {
            tracing::info!(address = %admin.address(), "the admin server is listening");
            Ok(Some(admin))
        }
        Err(error) if is_explicit => Err(error),
        Err(error) => {
            tracing::warn!("{error}");
            Ok(None)
        }
    }
}

/// Prints the readiness line that scripts wait for and, for interactive users, getting-started hints.
fn print_listening_message(address: &str, upstream: &str, admin: Option<SocketAddr>, show_hints: bool) {
    let mut out = std::io::stdout().lock();
    // Write errors are ignored: the parent process may have closed standard output.
    let _ = writeln!(out, "Lockgate is listening on {address} (upstream: {upstream})");
    if show_hints || out.is_terminal() {
        if let Some(admin) = admin {
            let _ = writeln!(out, "The dashboard is at {}", dashboard_url(admin));
        }
        let client = redis_cli_command(address);
        let _ = writeln!(
            out,
            "\nTry it from another terminal:\n\n  \
             {client} LOCK.ACQUIRE orders:1 alice TTL 60000\n  \
             {client} LOCK.ACQUIRE orders:1 bob WAIT 60000     # waits for alice\n  \
             {client} LOCK.RELEASE orders:1 alice              # from a third: bob gets it at once\n  \
             {client} LOCK.RELEASE orders:1 bob\n\n\
             Ctrl-C stops it."
        );
    }
    let _ = out.flush();
}

fn dashboard_url(mut admin: SocketAddr) -> String {
    if admin.ip().is_unspecified() {
        admin.set_ip(if admin.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    format!("http://{admin}")
}

fn redis_cli_command(address: &str) -> String {
    if let Some(path) = address.strip_prefix("unix://") {
        return format!("redis-cli -s {path}");
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "7379"));
    match host.trim_start_matches('[').trim_end_matches(']') {
        "0.0.0.0" | "127.0.0.1" => format!("redis-cli -p {port}"),
        "::" => format!("redis-cli -h ::1 -p {port}"),
        host => format!("redis-cli -h {host} -p {port}"),
    }
}

/// Handles reloads until shutdown. Returns `true` if another process has taken over.
fn wait_for_shutdown(
    events: &Receiver<LifecycleEvent>,
    sources: &ConfigSources,
    live: &LiveConfig,
    handle: &ProxyHandle,
) -> bool {
    for event in events {
        match event {
            LifecycleEvent::Reload => reload_config(sources, live),
            LifecycleEvent::Shutdown(name) => {
                tracing::info!(
                    "{name}: no new connections; running commands have {} to finish (a second signal stops immediately)",
                    config::units::format_duration(live.read(|config| config.drain_timeout))
                );
                return false;
            }
            LifecycleEvent::TakenOver(node) => {
                tracing::info!(node, "another Lockgate has taken over; shutting down");
                wait_for_peer_node(handle, &node);
                return true;
            }
        }
    }
    false
}

/// Handles SIGHUP: applies the keys that can change at run time and logs those that need a restart. An invalid configuration is ignored.
fn reload_config(sources: &ConfigSources, live: &LiveConfig) {
    let mut reloaded = match load_config(sources) {
        Ok(reloaded) => reloaded,
        Err(problems) => {
            for problem in problems {
                tracing::error!("the configuration was not reloaded: {problem}");
            }
            return;
        }
    };
    reloaded.warnings.iter().for_each(|note| tracing::warn!("{note}"));
    // After a take-over the node ID may have a suffix, which is not a configuration change.
    let id = live.read(|config| config.nodes.id.clone());
    if id.is_some() && id == reloaded.config.nodes.id.as_ref().map(|id| format!("{id}{RESTART_NODE_ID_SUFFIX}")) {
        reloaded.config.nodes.id = id;
    }
    let changes = live.reload(&reloaded.config);
    let changed = if changes.applied_now.is_empty() { "nothing".to_owned() } else { changes.applied_now.join(", ") };
    tracing::info!("reloaded the configuration; changed: {changed}");
    if !changes.need_restart.is_empty() {
        tracing::warn!("these keys changed and need a restart to take effect: {}", changes.need_restart.join(", "));
    }
}
