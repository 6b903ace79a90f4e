//! The client-facing proxy: listeners, worker threads, and one session per connection.

mod accounts;
mod arrival;
mod client_list;
mod drain;
mod knocks;
mod listener;
mod mirrored;
mod registry;
mod session;
#[cfg(test)]
mod simulation;
mod warmup;
mod worker;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use self::accounts::Accounts;
use self::arrival::DoorRules;
use self::drain::Drain;
use self::knocks::Knocks;
use self::listener::{Bound, Door, ListenError, bind};
pub use self::listener::{Inherited, is_taken, place_of};
pub use self::registry::AdminClient;
use self::registry::Registry;
use self::session::AllOutboxes;
use self::warmup::Warmups;
use self::worker::{AllWorkers, Stop};
use crate::audit::{AuditError, Auditor};
use crate::commands::lock_scripts::{LockScript, LockScripts, ScriptAnswers};
use crate::config::{self, Config, LiveConfig, WhenAway};
use crate::coordinator::seal::Seal;
use crate::coordinator::{Coordinator, DeadlockMode, LockKeys, LockLimits, LockSettings, Masters, Rules, UserLimits};
use crate::health;
use crate::locks::victim::VictimPolicy;
use crate::store::Layout;
use crate::tls::{self, ClientTls, ServerTls, TlsError, TlsInUse};
use crate::upstream::breaker::Thresholds;
use crate::upstream::dial::Connector;
use crate::upstream::links::LinkSettings;
use crate::upstream::router::{Common, Router};
use crate::upstream::servers::Servers;
use crate::upstream::topology::{Authority, Topology};
use crate::upstream::url::Upstream;

/// The limit on buffered replies of all clients, as a multiple of the limit per client.
const OUTPUT_OF_ALL: usize = 4;
/// How long startup waits for the Sentinels to report the master before announcing that Lockgate is listening.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(1);
/// The master name used in the Redis documentation and in most client configurations.
const MASTER_NAME: &str = "mymaster";
/// How often draining checks whether all clients have disconnected.
const DRAIN_LOOK: Duration = Duration::from_millis(10);
/// How long draining waits for the workers to stop accepting. Only a hung worker takes that long.
const DOORS_CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// Failure to start the proxy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The TLS configuration could not be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The audit log could not be started.
    #[error(transparent)]
    Audit(#[from] AuditError),
    #[error("cannot start a worker thread: {0}; is the limit of processes too low?")]
    Thread(#[from] io::Error),
}

/// The admin server's view of the running proxy.
#[derive(Clone)]
pub struct Handle(Arc<AllWorkers>);

impl Handle {
    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.0.coordinator
    }

    /// The database in the upstream's URL, which new clients start in.
    pub fn default_db(&self) -> crate::domain::Db {
        self.0.topology.endpoint().db
    }

    /// Assigns a client ID to an admin connection, so that the audit log can look up its address.
    pub fn admin_client(&self, peer: String) -> AdminClient {
        self.0.registry.admin_client(peer)
    }

    pub fn clients(&self) -> usize {
        self.0.registry.count()
    }

    /// The number of dedicated links in use.
    pub fn own_links(&self) -> usize {
        self.0.own_in_use.load(Ordering::Relaxed)
    }

    /// How many dedicated links have been taken, by reason.
    pub fn own_links_taken(&self) -> Vec<(&'static str, u64)> {
        self.0.registry.own_links_taken().map(|(why, count)| (why.name(), count)).collect()
    }

    /// How many commands clients have sent, by path.
    pub fn commands(&self) -> [(&'static str, u64); 3] {
        self.0.registry.commands()
    }

    /// The number of wrong passwords since startup.
    pub fn wrong_passwords(&self) -> u64 {
        self.0.knocks.wrong()
    }

    /// Makes all workers open their shared links. Returns the number of connection attempts started.
    pub async fn warm_up(&self) -> usize {
        self.0.warmups.all().await
    }

    pub fn is_draining(&self) -> bool {
        self.0.is_draining.load(Ordering::Relaxed)
    }

    /// Creates a router for the calling thread. Must be called inside a `LocalSet`.
    pub fn router(&self) -> Rc<Router> {
        let common = Common {
            settings: LinkSettings { shared: 1, ..self.0.links.clone() },
            own_in_use: self.0.own_in_use.clone(),
            servers: self.0.servers.clone(),
            others: self.0.topology.others().to_vec(),
            cluster: self.0.topology.cluster().cloned(),
            ..Common::of_one(self.0.topology.endpoint().clone(), self.0.links.clone())
        };
        Router::new(common, self.0.topology.master())
    }
}

/// The running proxy.
pub struct Running {
    address: String,
    shared: Arc<AllWorkers>,
    stop: watch::Sender<Stop>,
    workers: Vec<JoinHandle<()>>,
    path: Option<PathBuf>,
    /// Dropped last, so that events caused by the shutdown are still logged.
    auditor: Option<Auditor>,
    /// Duplicates of the listening sockets' file descriptors.
    handles: Vec<OwnedFd>,
}

/// State inherited from systemd or from a predecessor process.
#[derive(Debug, Default)]
pub struct Before {
    pub inherited: Inherited,
    /// Another Lockgate is serving this address, and exits once this process is serving.
    pub has_predecessor: bool,
}

/// Binds the listeners and starts the workers. Returns without waiting for the upstream. `live` is the reloadable configuration.
pub fn start(
    config: Arc<Config>,
    live: Arc<LiveConfig>,
    authority: Authority,
    before: &mut Before,
) -> Result<Running, StartError> {
    let count = match config.workers {
        0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        workers => workers,
    };
    let tls = config.listen_tls.as_ref().map(|_| ServerTls::load(&config.tls)).transpose()?;
    let tls_in_use = TlsInUse { listener: tls.clone(), upstream: ClientTls::for_upstream(&config)? };
    let connector = Connector::with_tls(tls_in_use.upstream.clone());
    let begins = |file| Auditor::start(&config.audit, file, before.has_predecessor);
    let auditor = config.audit.file.as_deref().map(begins).transpose()?;
    let bound = bind(&config.listen, count, &mut before.inherited)?;
    if let (Some(path), Some(config::FileMode(mode))) = (&bound.path, config.listen_mode) {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
            .map_err(|source| ListenError::Failed { address: config.listen.to_string(), source })?;
    }
    let encrypted =
        config.listen_tls.as_ref().map(|address| bind(address, count, &mut before.inherited)).transpose()?;
    let mut handles = bound.handles()?;
    handles.extend(encrypted.as_ref().map(Bound::handles).transpose()?.into_iter().flatten());
    let Bound { address, listeners, path } = bound;
    if let (Some(tls), Some(bound)) = (&tls, &encrypted) {
        tracing::info!("listening for TLS clients on {}", bound.address);
        let heeding = tls.clone();
        live.on_change(move |_| heeding.look_again());
        tls::follow(tls)?;
    }
    let mut encrypted = encrypted.map(|bound| bound.listeners).into_iter().flatten();
    let doors = listeners.into_iter().map(|plain| Door { plain, tls: encrypted.next().unwrap_or_default() });
    let links = LinkSettings { connector, ..link_settings(&config) };
    let shared = prepare(&config, live, authority, lock_settings(&config, &address), links, tls);
    shared.coordinator.health().set_tls(tls_in_use);
    if let Some(auditor) = &auditor {
        let registry = shared.registry.clone();
        let audit = auditor.audit().clone();
        shared.coordinator.events().are_audited(audit, move |id| registry.address_of(id));
    }
    let (stop, stopped) = watch::channel(Stop::No);
    let workers = doors.enumerate().map(|(number, door)| {
        let (shared, stopped, warmups) = (shared.clone(), stopped.clone(), shared.warmups.of_worker());
        std::thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
            let run = AssertUnwindSafe(|| worker::run(shared, door, stopped, number == 0, warmups));
            match catch_unwind(run) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::error!(%error, "a worker ended"),
                Err(_) => {
                    // Without the worker, its clients would hang, and so would new connections to its listening socket.
                    eprintln!(
                        "lockgate: internal error in a worker thread; exiting so that the process can be restarted"
                    );
                    std::process::abort();
                }
            }
        })
    });
    let workers = workers.collect::<io::Result<_>>()?;
    Ok(Running { address, shared, stop, workers, path, auditor, handles })
}

/// Builds the state that all workers share.
fn prepare(
    config: &Config,
    live: Arc<LiveConfig>,
    authority: Authority,
    locks: LockSettings,
    links: LinkSettings,
    tls: Option<Arc<ServerTls>>,
) -> Arc<AllWorkers> {
    let clock = locks.clock.clone();
    let coordinator = Coordinator::new(locks);
    let registry = Registry::new(config.limits.connections, config.limits.connections_per_address);
    let accounts = Accounts::of(config, clock, &registry);
    if let Some(accounts) = accounts.clone() {
        live.on_reload(move |config| accounts.reloads(&config.acl));
    }
    let own_in_use = Arc::new(AtomicUsize::new(0));
    coordinator.health().knows_pool(own_in_use.clone(), config.links.own_max);
    let health = &config.health;
    let servers = Servers::new(Thresholds { failures: health.error_threshold, signs: health.recovery_threshold });
    coordinator.health().knows_servers(servers.clone());
    // Weak, because the lock service holds `servers`.
    let telling = Arc::downgrade(&coordinator);
    servers.on_change(move |change| {
        if let Some(coordinator) = telling.upgrade() {
            coordinator.breaker_changes(change);
        }
    });
    let closes_when_away = Arc::new(AtomicBool::new(config.when_away == WhenAway::Close));
    follow_changes(config, &live, coordinator.clone(), registry.clone(), closes_when_away.clone());
    let configured = Arc::downgrade(&live);
    coordinator.is_configured_by(move |pairs| match configured.upgrade() {
        Some(live) => live.set(pairs),
        None => Err("this node is shutting down".to_owned()),
    });
    if config.events.webhook.is_some() {
        // Create the outbox before any worker can grant a lock.
        coordinator.events().webhook_outbox();
    }
    let links = LinkSettings { name: name_of_links(coordinator.node()), ..links };
    Arc::new(AllWorkers {
        topology: Topology::new(authority),
        live,
        links,
        registry,
        accounts,
        coordinator,
        own_in_use,
        servers,
        warmups: Warmups::default(),
        trust_clients: config.trust_clients,
        announce: config.nodes.announce.clone(),
        master_name: match (&config.nodes.master_name, &config.upstream) {
            (Some(name), _) => name.clone(),
            (None, Upstream::Sentinel(sentinels)) => sentinels.name.clone(),
            (None, _) => MASTER_NAME.to_owned(),
        },
        closes_when_away,
        output_max: config.limits.output_buffer.0,
        outboxes: Arc::new(AllOutboxes::new(config.limits.output_buffer.0.saturating_mul(OUTPUT_OF_ALL))),
        client_timeout: config.client_timeout.unwrap_or_default(),
        door: DoorRules {
            tls,
            handshake_timeout: config.limits.handshake_timeout.unwrap_or_default(),
            behind_proxies: config.limits.proxy_protocol.then(|| config.limits.proxy_trusted.clone()),
        },
        idle_timeout: config.limits.idle_timeout.unwrap_or_default(),
        events_webhook: config.events.webhook.clone(),
        knocks: Knocks::new(config.limits.auth_delay.unwrap_or_default()),
        open_doors: AtomicUsize::new(0),
        is_draining: AtomicBool::new(false),
        drain: OnceLock::new(),
        announced: config.nodes.announce.clone(),
    })
}

/// Applies the reloadable settings whenever the configuration changes.
fn follow_changes(
    config: &Config,
    live: &LiveConfig,
    coordinator: Arc<Coordinator>,
    registry: Arc<Registry>,
    closes_when_away: Arc<AtomicBool>,
) {
    let ruling_of = |config: &Config| (config.mode, config.lock_keys.clone(), config.lock_scripts.clone());
    let ruling = Mutex::new(ruling_of(config));
    live.on_change(move |config| {
        coordinator.change_limits(&lock_limits(config));
        coordinator.user_limits().replace(&config.acl.limits);
        let mut ruling = ruling.lock().unwrap_or_else(PoisonError::into_inner);
        // Replace the rules only if they changed, so that they keep their counters.
        let now = ruling_of(config);
        if *ruling != now {
            coordinator.change_rules(rules(config));
            *ruling = now;
        }
        coordinator.falls_back(config.fallback);
        coordinator.treats_deadlocks(deadlock_mode(config), victim_policy(config));
        registry.takes_at_most(config.limits.connections);
        closes_when_away.store(config.when_away == WhenAway::Close, Ordering::Relaxed);
    });
}

impl Running {
    /// The listening address in the form that clients use.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    pub fn handle(&self) -> Handle {
        Handle(self.shared.clone())
    }

    /// Waits briefly until the master is known, and returns whether it is. Otherwise the first clients would get errors only because
    /// discovery had not finished.
    pub fn knows_its_master(&self) -> bool {
        self.shared.topology.is_known_within(FIRST_ANSWER_MAX)
    }

    /// Takes the listening sockets' file descriptors, for a successor process. The kernel queues connections on a socket as long as any of
    /// its descriptors is open.
    pub fn take_handles(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.handles)
    }

    /// Shuts down gracefully: stops accepting, closes idle connections, lets running commands finish and answers waiting calls. Returns
    /// when all clients have disconnected, or after `limit`. `has_successor` is set if another process serves this address.
    pub fn drain(self, limit: Duration, is_succeeded: bool) {
        drop(self.handles);
        let until = Instant::now() + limit;
        self.shared.hand_on_places();
        let others = self.shared.coordinator.other_nodes();
        let others = others.iter().filter_map(|(_, address)| address.parse().ok()).collect();
        let announced = self.shared.announced.clone();
        let _ = self.shared.drain.set(Drain { is_succeeded, announced, others });
        self.stop.send_replace(Stop::Drain);
        // Close the listeners before sending `MOVING`, so that a client that reconnects immediately does not reach this process again.
        let closed_by = Instant::now() + DOORS_CLOSE_WITHIN;
        while self.shared.open_doors.load(Ordering::Acquire) > 0 && Instant::now() < closed_by {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.shared.is_draining.store(true, Ordering::Release);
        self.shared.coordinator.shut_down();
        while self.shared.registry.count() > 0 && Instant::now() < until {
            for card in self.shared.registry.all() {
                card.wake();
            }
            std::thread::sleep(DRAIN_LOOK);
        }
        let left = self.shared.registry.count();
        if left > 0 {
            tracing::warn!(left, "drain_timeout expired; closing the clients that are still busy");
        }
        self.stop.send_replace(Stop::Now);
        for worker in self.workers {
            let _ = worker.join();
        }
        for (why, count) in self.shared.registry.own_links_taken().filter(|(_, count)| *count > 0) {
            tracing::debug!(why = why.name(), count, "dedicated links used");
        }
        if let Some(path) = self.path.filter(|_| !is_succeeded) {
            let _ = std::fs::remove_file(path);
        }
        drop(self.auditor);
    }
}

fn rules(config: &Config) -> Rules {
    let scripts = LockScripts::with(config.lock_scripts.iter().map(lock_script));
    Rules::in_mode(config.mode, &config.lock_keys).with_scripts(scripts)
}

fn deadlock_mode(config: &Config) -> DeadlockMode {
    match config.deadlock.mode {
        config::DeadlockConfig::Detect => DeadlockMode::Detect,
        config::DeadlockConfig::Prevent => DeadlockMode::Prevent,
        config::DeadlockConfig::Off => DeadlockMode::Off,
    }
}

fn victim_policy(config: &Config) -> VictimPolicy {
    match config.deadlock.victim {
        config::VictimConfig::LowestPriority => VictimPolicy::LowestPriority,
        config::VictimConfig::Youngest => VictimPolicy::Youngest,
        config::VictimConfig::FewestLocks => VictimPolicy::FewestLocks,
        config::VictimConfig::Requester => VictimPolicy::Requester,
    }
}

fn lock_script(script: &config::ScriptConfig) -> LockScript {
    let config::ScriptConfig { sha1, arguments, value, ttl, granted, refused } = script;
    LockScript {
        sha1: sha1.0,
        arguments: *arguments,
        value: *value,
        ttl: *ttl,
        token_length: None,
        answers: ScriptAnswers { granted: granted.0, refused: refused.0 },
    }
}

fn link_settings(config: &Config) -> LinkSettings {
    LinkSettings {
        // Lockgate's own requests need a shared link even in relay mode.
        shared: config.links.shared.max(1),
        is_relay: config.links.shared == 0,
        own_max: config.links.own_max,
        connect_timeout: config.links.connect_timeout,
        reply_timeout: config.links.reply_timeout,
        idle_timeout: config.links.idle_timeout.unwrap_or_default(),
        keepalive: config.links.keepalive.unwrap_or_default(),
        hold: config.links.hold,
        retry_base: config.links.retry_base,
        retry_max: config.links.retry_max,
        is_followed: matches!(config.upstream, Upstream::Sentinel(_)),
        replicas_seen: Arc::default(),
        passes_lock_commands: config.passes_lock_commands,
        name: "lockgate".into(),
        connector: Connector::default(),
    }
}

fn lock_limits(config: &Config) -> LockLimits {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    LockLimits {
        default_ttl_ms: ms(config.default_ttl),
        max_ttl_ms: ms(config.max_ttl),
        max_wait_ms: ms(config.max_wait),
        max_queue: config.max_queue as u64,
        waiting_bytes: config.limits.waiting_bytes.0 as u64,
        owner_max: config.limits.owner.0 as u64,
        meta_max: config.limits.meta.0 as u64,
        promote_after_ms: ms(config.promote_after.unwrap_or_default()),
    }
}

fn lock_settings(config: &Config, address: &str) -> LockSettings {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let limits = lock_limits(config);
    LockSettings {
        default_ttl_ms: limits.default_ttl_ms.into(),
        max_ttl_ms: limits.max_ttl_ms.into(),
        max_wait_ms: limits.max_wait_ms.into(),
        max_queue: limits.max_queue,
        waiting_bytes: limits.waiting_bytes,
        owner_max: limits.owner_max.into(),
        meta_max: limits.meta_max.into(),
        promote_after_ms: limits.promote_after_ms,
        lock_keys: LockKeys::of(rules(config)),
        users: UserLimits::of(&config.acl.limits),
        replicas: config.wait_replicas,
        masters: match &config.upstream {
            Upstream::Quorum(members) => Masters::Quorum { are_persistent: members.are_persistent },
            _ => Masters::One,
        },
        fallback: config.fallback,
        deadlock_mode: deadlock_mode(config),
        victim: victim_policy(config),
        heartbeat_ms: ms(config.nodes.heartbeat),
        node_timeout_ms: ms(config.nodes.timeout),
        events_buffer: config.events.buffer,
        health: health::HealthLimits {
            check_interval_ms: ms(config.health.check_interval),
            timeout_threshold_ms: ms(config.health.timeout_threshold),
            memory_threshold: config.health.memory_threshold.0,
            max_slow_queries: config.health.max_slow_queries as u64,
            error_threshold: config.health.error_threshold,
            recovery_threshold: config.health.recovery_threshold,
        },
        webhook: config.health.webhook.clone(),
        address: config.nodes.announce.clone().unwrap_or_else(|| address.to_owned()),
        seal: node_secret(config).map_or_else(Seal::default, |secret| Seal::of(secret.as_bytes())),
        layout: match &config.upstream {
            Upstream::Cluster(_) => Layout::BySlot,
            _ => Layout::Plain,
        },
        node: config.nodes.id.clone().unwrap_or_else(random_node_id),
        ..LockSettings::default()
    }
}

/// The secret shared by the nodes of one upstream: `nodes.secret`, or else the upstream's password.
fn node_secret(config: &Config) -> Option<&str> {
    let password = config.upstream.password();
    config.nodes.secret.as_ref().map(|secret| secret.0.as_str()).or(password).filter(|secret| !secret.is_empty())
}

/// The name of shared links in the upstream's `CLIENT LIST`. Client names must be ASCII without spaces.
fn name_of_links(node: &str) -> Arc<str> {
    let shown = node.chars().map(|letter| if letter.is_ascii_graphic() { letter } else { '_' });
    "lockgate:".chars().chain(shown).collect::<String>().into()
}

/// The host name plus a random suffix, so that nodes on one host have different IDs.
fn random_node_id() -> String {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{host}-{:08x}", RandomState::new().build_hasher().finish() as u32)
}
