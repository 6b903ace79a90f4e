//! Starts Lockgate from its configuration (upstream, proxy, admin server) and runs it until a shutdown signal.

mod files;
mod notify;
mod signals;
mod take_over;

use std::io::{IsTerminal, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::admin::{self, Admin, AdminError};
use crate::config::{self, Config, LiveConfig, Problem, Sources};
use crate::observe::log;
use crate::proxy::{self, Before, Handle, StartError};
use crate::upstream::embedded::{self, Embedded, EmbeddedError, EmbeddedOptions};
use crate::upstream::topology::Authority;
use crate::upstream::url::Upstream;
use signals::{OperatorEvent, Signals};
use take_over::{SocketOffer, TakenOver};

/// How long the embedded server may take to flush and exit. It normally needs milliseconds, but its disk may hang.
const EMBEDDED_STOP_MAX: Duration = Duration::from_secs(5);
/// How long the old and the new process wait to discover each other during a take-over. After that they continue anyway.
const MEETS_WITHIN: Duration = Duration::from_secs(5);
/// Appended to the node ID if the predecessor process has the same ID.
const NEXT_LIFE: &str = ".2";

/// Why Lockgate did not start.
#[derive(Debug, Error)]
pub enum ServeError {
    /// All problems found in the configuration.
    #[error("the configuration has {} problem(s)", .0.len())]
    Config(Vec<Problem>),
    /// The embedded Redis server did not start.
    #[error(transparent)]
    Embedded(#[from] EmbeddedError),
    /// The proxy did not start.
    #[error(transparent)]
    Proxy(#[from] StartError),
    /// An explicitly configured admin server did not start.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// The take-over from the running process failed.
    #[error("cannot take over from the running Lockgate: {0}; stop it, and start this one without --take-over")]
    TakeOver(std::io::Error),
    #[error("cannot start the signal thread: {0}")]
    Signals(std::io::Error),
}

/// The options of `lockgate serve`.
pub struct Serve {
    /// The configuration sources, read at startup and on every SIGHUP.
    pub sources: Sources,
    /// Print getting-started hints even if standard output is not a terminal.
    pub hint: bool,
    /// Take over from the Lockgate process on the same address, if there is one.
    pub takes_over: bool,
}

/// Runs until SIGTERM or SIGINT, drains, and returns.
pub fn serve(serve: &Serve) -> Result<(), ServeError> {
    let mut loaded = config::load(&serve.sources).map_err(ServeError::Config)?;
    // Must run before any other thread starts, because threads inherit the signal mask.
    let signals = Signals::watch().map_err(ServeError::Signals)?;
    let log = Arc::new(log::start(&loaded.config.log));
    if let Some(file) = &loaded.file {
        tracing::info!(file = %file.display(), "loaded the configuration");
    }
    loaded.notes.iter().for_each(|note| tracing::warn!("{note}"));
    files::raise_limit(&loaded.config);

    let (taken_over, mut before) = comes_after(serve.takes_over, &mut loaded.config)?;
    let loaded_origins = loaded.origins.clone();
    let config = Arc::new(loaded.config.clone());
    let (embedded, authority) = reach_upstream(&config)?;
    let live = Arc::new(LiveConfig::new(loaded.config));
    let heeding = Arc::clone(&log);
    live.on_change(move |config| heeding.set_level(config.log.level));
    let mut running = proxy::start(Arc::clone(&config), Arc::clone(&live), authority, &mut before)?;
    let is_wished = loaded_origins.contains_key("admin");
    let mut admin = start_admin(&config, is_wished, running.handle(), &mut before)?;
    for place in before.inherited.left() {
        tracing::warn!("ignoring the inherited socket on {place}: it does not match listen, listen_tls or admin");
    }
    running.knows_its_master();
    announce(&running.address(), &describe_upstream(&config, embedded.as_ref()), serve.hint);
    notify::is_ready();
    if let Some(taken_over) = taken_over {
        succeeds(taken_over, &running.handle());
    }
    let mut handles = running.take_handles();
    handles.extend(admin.as_mut().and_then(admin::Admin::take_handle));
    let offer = SocketOffer::new(running.handle().coordinator().node(), handles);
    let sender = signals.sender();
    take_over::await_successor(&running.address(), offer.clone(), move |name| {
        let _ = sender.send(OperatorEvent::Succeeded(name));
    });

    let is_succeeded = wait_for_end(&signals, &serve.sources, &live, &running.handle());
    // After a take-over the service continues in the successor, so systemd must not be told that it is stopping.
    if !is_succeeded {
        notify::is_stopping();
    }
    let drain_timeout = live.read(|config| config.drain_timeout);
    offer.withdraw();
    let admin = admin.filter(|_| !is_succeeded);
    running.drain(drain_timeout, is_succeeded);
    drop(admin);
    if let Some(embedded) = embedded {
        embedded.stop(EMBEDDED_STOP_MAX);
    }
    tracing::info!("stopped");
    Ok(())
}

/// Collects the listening sockets inherited from systemd and, with `--take-over`, from the predecessor process.
fn comes_after(takes_over: bool, config: &mut Config) -> Result<(Option<TakenOver>, Before), ServeError> {
    let mut before = Before::default();
    before.inherited.keep(sockets_of_systemd());
    if !takes_over {
        return Ok((None, before));
    }
    let place = proxy::place_of(&config.listen);
    let Some((taken_over, sockets)) =
        take_over::take_over(&place, || proxy::is_taken(&config.listen)).map_err(ServeError::TakeOver)?
    else {
        tracing::info!("no Lockgate listens on {place}: there is nothing to take over");
        return Ok((None, before));
    };
    if config.upstream == Upstream::Embedded {
        let why = "the embedded server stops with it; give both processes an external upstream";
        return Err(ServeError::TakeOver(std::io::Error::other(why)));
    }
    tracing::info!(node = taken_over.node, sockets = sockets.len(), "taking over from the Lockgate on {place}");
    before.inherited.extend(sockets);
    before.has_predecessor = true;
    // Both processes run for a while, and node IDs must be unique.
    if let Some(id) = config.nodes.id.as_mut().filter(|id| **id == taken_over.node) {
        *id = format!("{id}{NEXT_LIFE}");
    }
    Ok((Some(taken_over), before))
}

/// The sockets passed by systemd socket activation (`LISTEN_FDS`).
fn sockets_of_systemd() -> Vec<OwnedFd> {
    let mut given = listenfd::ListenFd::from_env();
    let sockets = (0..given.len()).filter_map(|number| match given.take_tcp_listener(number) {
        Ok(socket) => socket.map(OwnedFd::from),
        Err(_) => given.take_unix_listener(number).ok().flatten().map(OwnedFd::from),
    });
    sockets.collect()
}

/// Tells the predecessor to shut down. The nodes must discover each other first, so that its waiters keep their queue positions here.
fn succeeds(taken_over: TakenOver, handle: &Handle) {
    meets(handle, &taken_over.node);
    taken_over.ends(handle.coordinator().node());
}

/// Blocks until this node has discovered `node`, or until the timeout.
fn meets(handle: &Handle, node: &str) {
    let until = Instant::now() + MEETS_WITHIN;
    while !handle.coordinator().knows_node(node) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn reach_upstream(config: &Config) -> Result<(Option<Embedded>, Authority), EmbeddedError> {
    match &config.upstream {
        Upstream::Standalone(endpoint) => Ok((None, Authority::One(endpoint.clone()))),
        Upstream::Sentinel(sentinels) => Ok((None, Authority::Sentinels(sentinels.clone()))),
        Upstream::Quorum(members) => Ok((None, Authority::Quorum(members.clone()))),
        Upstream::Cluster(seeds) => Ok((None, Authority::Cluster(seeds.clone()))),
        Upstream::Embedded => {
            let options = EmbeddedOptions {
                data_dir: config.data_dir.clone(),
                connections_max: files::upstream_links_max(config),
            };
            let embedded = embedded::start(&options)?;
            let endpoint = embedded.endpoint();
            Ok((Some(embedded), Authority::One(endpoint)))
        }
    }
}

/// Starts the admin server, if enabled. Failing to bind the default address (another Lockgate may have it) is only a warning.
fn start_admin(
    config: &Config,
    is_wished: bool,
    handle: Handle,
    before: &mut Before,
) -> Result<Option<Admin>, AdminError> {
    let Some(address) = &config.admin else { return Ok(None) };
    match admin::start(
        address,
        before.inherited.take_tcp(address),
        config.admin_token.as_ref().map(|token| token.0.clone()),
        config.admin_benchmark,
        handle,
    ) {
        Ok(admin) => {
            tracing::info!(address = %admin.address(), "the admin server is listening");
            Ok(Some(admin))
        }
        Err(error) if is_wished => Err(error),
        Err(error) => {
            tracing::warn!("{error}");
            Ok(None)
        }
    }
}

fn describe_upstream(config: &Config, embedded: Option<&Embedded>) -> String {
    match embedded {
        Some(embedded) => format!("embedded, data in {}", embedded.data_dir().display()),
        None => config.upstream.to_string(),
    }
}

/// Prints the readiness line that scripts wait for and, for interactive users, getting-started hints.
fn announce(address: &str, upstream: &str, hint: bool) {
    let mut out = std::io::stdout().lock();
    // Write errors are ignored: the parent process may have closed standard output.
    let _ = writeln!(out, "Lockgate is listening on {address} (upstream: {upstream})");
    if hint || out.is_terminal() {
        let client = client_command(address);
        let _ = writeln!(
            out,
            "\nTry it from another terminal:\n\n  \
             {client} LOCK.ACQUIRE orders:1 alice TTL 60000\n  \
             {client} LOCK.ACQUIRE orders:1 bob WAIT 60000     # waits for alice\n  \
             {client} LOCK.RELEASE orders:1 alice              # from a third: bob gets it at once\n\n\
             Ctrl-C stops it."
        );
    }
    let _ = out.flush();
}

fn client_command(address: &str) -> String {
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
fn wait_for_end(signals: &Signals, sources: &Sources, live: &LiveConfig, handle: &Handle) -> bool {
    loop {
        match signals.next() {
            OperatorEvent::Reload => reload(sources, live),
            OperatorEvent::End(name) => {
                tracing::info!(
                    "{name}: no new connections; running commands have {} to finish (a second signal stops \
                     immediately)",
                    config::units::show_duration(live.read(|config| config.drain_timeout))
                );
                return false;
            }
            OperatorEvent::Succeeded(node) => {
                tracing::info!(node, "another Lockgate has taken over; shutting down");
                meets(handle, &node);
                return true;
            }
        }
    }
}

/// Handles SIGHUP: applies the keys that can change at run time and logs those that need a restart. An invalid configuration is ignored.
fn reload(sources: &Sources, live: &LiveConfig) {
    let mut wanted = match config::load(sources) {
        Ok(wanted) => wanted,
        Err(problems) => {
            for problem in problems {
                tracing::error!("the configuration was not reloaded: {problem}");
            }
            return;
        }
    };
    // After a take-over the node ID may have a suffix, which is not a configuration change.
    let id = live.read(|config| config.nodes.id.clone());
    if id.is_some() && id == wanted.config.nodes.id.as_ref().map(|id| format!("{id}{NEXT_LIFE}")) {
        wanted.config.nodes.id = id;
    }
    let changes = live.reload(&wanted.config);
    let changed = if changes.at_run_time.is_empty() { "nothing".to_owned() } else { changes.at_run_time.join(", ") };
    tracing::info!("reloaded the configuration; changed: {changed}");
    if !changes.after_restart.is_empty() {
        tracing::warn!("these keys changed and need a restart to take effect: {}", changes.after_restart.join(", "));
    }
}
