//! The client-facing proxy: listeners, worker threads, and one session per connection.

pub mod accept;
mod accounts;
mod auth_throttle;
mod client_list;
mod drain;
mod listener;
mod mirror_users;
mod registry;
pub mod session;
mod warmup;
pub mod worker;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use self::accept::AcceptSettings;
use self::accounts::Accounts;
use self::auth_throttle::AuthThrottle;
use self::drain::Drain;
use self::listener::{BoundSockets, ListenError, WorkerListeners, bind};
pub use self::listener::{InheritedSockets, canonical_address, is_address_in_use};
pub use self::registry::AdminClient;
use self::registry::Registry;
use self::session::OutboxBudget;
use self::warmup::WarmupChannels;
use self::worker::{SharedState, StopSignal};
use lockgate_config as config;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, LiveConfig, UnavailablePolicy};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_engine::signing::SigningKey;
use lockgate_engine::{DeadlockMode, LockKeys, LockLimits, LockService, LockSettings, Masters, Rules, UserLimits};
use lockgate_health as health;
use lockgate_resp::commands::lock_scripts::{LockScript, LockScriptReplies, LockScripts};
use lockgate_store::KeyLayout;
use lockgate_telemetry::audit::{AuditError, AuditWriter};
use lockgate_tls as tls;
use lockgate_tls::{ClientTls, ServerTls, TlsConfigs, TlsError};
use lockgate_upstream::breaker::Thresholds;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::{Router, RouterContext};
use lockgate_upstream::servers::Servers;
use lockgate_upstream::topology::{MasterSource, Topology};

/// The limit on buffered replies of all clients, as a multiple of the limit per client.
const TOTAL_OUTPUT_FACTOR: usize = 4;
/// How long startup waits for the Sentinels to report the master before announcing that Lockgate is listening.
const MASTER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The master name used in the Redis documentation and in most client configurations.
const DEFAULT_MASTER_NAME: &str = "mymaster";
/// How often draining checks whether all clients have disconnected.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long draining waits for the workers to stop accepting. Only a hung worker takes that long.
const LISTENER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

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
pub struct ProxyHandle(Arc<SharedState>);

impl ProxyHandle {
    pub fn lock_service(&self) -> &Arc<LockService> {
        &self.0.lock_service
    }

    /// The database in the upstream's URL, which new clients start in.
    pub fn default_db(&self) -> lockgate_core::domain::Db {
        self.0.topology.endpoint().db
    }

    /// Assigns a client ID to an admin connection, so that the audit log can look up its address.
    pub fn register_admin_client(&self, peer: String) -> AdminClient {
        self.0.registry.register_admin_client(peer)
    }

    pub fn client_count(&self) -> usize {
        self.0.registry.count()
    }

    /// The number of dedicated links in use.
    pub fn dedicated_links_in_use(&self) -> usize {
        self.0.dedicated_in_use.load(Ordering::Relaxed)
    }

    /// How many dedicated links have been taken, by reason.
    pub fn dedicated_link_counts(&self) -> Vec<(&'static str, u64)> {
        self.0.registry.dedicated_link_counts().map(|(why, count)| (why.name(), count)).collect()
    }

    /// How many commands clients have sent, by path.
    pub fn command_counts(&self) -> [(&'static str, u64); 3] {
        self.0.registry.command_counts()
    }

    /// The number of wrong passwords since startup.
    pub fn auth_failure_count(&self) -> u64 {
        self.0.auth_throttle.total_failures()
    }

    /// Makes all workers open their shared links. Returns the number of connection attempts started.
    pub async fn warm_up(&self) -> usize {
        self.0.warmups.warm_up_all().await
    }

    pub fn is_draining(&self) -> bool {
        self.0.is_draining.load(Ordering::Relaxed)
    }

    /// Creates a router for the calling thread. Must be called inside a `LocalSet`.
    pub fn router(&self) -> Rc<Router> {
        let common = RouterContext {
            settings: LinkSettings { shared: 1, ..self.0.link_settings.clone() },
            dedicated_in_use: self.0.dedicated_in_use.clone(),
            servers: self.0.servers.clone(),
            other_masters: self.0.topology.other_masters().to_vec(),
            cluster: self.0.topology.cluster().cloned(),
            ..RouterContext::for_single_server(self.0.topology.endpoint().clone(), self.0.link_settings.clone())
        };
        Router::new(common, self.0.topology.master())
    }
}

/// The running proxy.
pub struct RunningProxy {
    address: String,
    shared: Arc<SharedState>,
    stop: watch::Sender<StopSignal>,
    workers: Vec<JoinHandle<()>>,
    socket_path: Option<PathBuf>,
    /// Dropped last, so that events caused by the shutdown are still logged.
    auditor: Option<AuditWriter>,
    /// Duplicates of the listening sockets' file descriptors.
    listener_fds: Vec<OwnedFd>,
}

/// State inherited from systemd or from a predecessor process.
#[derive(Debug, Default)]
pub struct Inheritance {
    pub inherited: InheritedSockets,
    /// Another Lockgate is serving this address, and exits once this process is serving.
    pub has_predecessor: bool,
}

/// Binds the listeners and starts the workers. Returns without waiting for the upstream. `live` is the reloadable configuration.
pub fn start(
    config: Arc<Config>,
    live: Arc<LiveConfig>,
    authority: MasterSource,
    inheritance: &mut Inheritance,
) -> Result<RunningProxy, StartError> {
    let worker_count = match config.workers {
        0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        workers => workers,
    };
    let tls = config.listen_tls.as_ref().map(|_| ServerTls::load(&config.tls)).transpose()?;
    let tls_in_use = TlsConfigs { listener: tls.clone(), upstream: ClientTls::for_upstream(&config)? };
    let connector = Connector::with_tls(tls_in_use.upstream.clone());
    let start_auditor = |file| AuditWriter::start(&config.audit, file, inheritance.has_predecessor);
    let auditor = config.audit.file.as_deref().map(start_auditor).transpose()?;
    let bound = bind(&config.listen, worker_count, &mut inheritance.inherited)?;
    if let (Some(path), Some(config::FileMode(mode))) = (&bound.path, config.listen_mode) {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
            .map_err(|source| ListenError::Failed { address: config.listen.to_string(), source })?;
    }
    let tls_sockets = config
        .listen_tls
        .as_ref()
        .map(|address| bind(address, worker_count, &mut inheritance.inherited))
        .transpose()?;
    let mut listener_fds = bound.duplicate_fds()?;
    listener_fds.extend(tls_sockets.as_ref().map(BoundSockets::duplicate_fds).transpose()?.into_iter().flatten());
    let BoundSockets { address, listeners, path } = bound;
    if let (Some(tls), Some(bound)) = (&tls, &tls_sockets) {
        tracing::info!("listening for TLS clients on {}", bound.address);
        let tls_to_reload = tls.clone();
        live.on_change(move |_| tls_to_reload.reload_if_changed());
        tls::spawn_reload_thread(tls)?;
    }
    let mut tls_sockets = tls_sockets.map(|bound| bound.listeners).into_iter().flatten();
    let worker_listeners =
        listeners.into_iter().map(|plain| WorkerListeners { plain, tls: tls_sockets.next().unwrap_or_default() });
    let links = LinkSettings { connector, ..link_settings(&config) };
    let shared = build_shared_state(&config, live, authority, lock_settings(&config, &address), links, tls);
    shared.lock_service.health().set_tls(tls_in_use);
    if let Some(auditor) = &auditor {
        let registry = shared.registry.clone();
        let audit = auditor.audit().clone();
        shared.lock_service.events().enable_audit(audit, move |id| registry.address_of(id));
    }
    let (stop, stop_receiver) = watch::channel(StopSignal::No);
    let workers = worker_listeners.enumerate().map(|(number, sockets)| {
        let (shared, stop_receiver, warmups) = (shared.clone(), stop_receiver.clone(), shared.warmups.add_worker());
        std::thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
            let run = AssertUnwindSafe(|| worker::run(shared, sockets, stop_receiver, number == 0, warmups));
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
    Ok(RunningProxy { address, shared, stop, workers, socket_path: path, auditor, listener_fds })
}

/// Builds the state that all workers share.
pub fn build_shared_state(
    config: &Config,
    live: Arc<LiveConfig>,
    authority: MasterSource,
    locks: LockSettings,
    links: LinkSettings,
    tls: Option<Arc<ServerTls>>,
) -> Arc<SharedState> {
    let clock = locks.clock.clone();
    let lock_service = LockService::new(locks);
    let registry = Registry::new(config.limits.connections, config.limits.connections_per_address);
    let accounts = Accounts::from_config(config, clock, &registry);
    if let Some(accounts) = accounts.clone() {
        live.on_reload(move |config| accounts.reload(&config.acl));
    }
    let dedicated_in_use = Arc::new(AtomicUsize::new(0));
    lock_service.health().set_pool(dedicated_in_use.clone(), config.links.own_max);
    let health = &config.health;
    let servers = Servers::new(Thresholds { failures: health.error_threshold, successes: health.recovery_threshold });
    lock_service.health().set_servers(servers.clone());
    // Weak, because the lock service holds `servers`.
    let weak_service = Arc::downgrade(&lock_service);
    servers.on_change(move |change| {
        if let Some(lock_service) = weak_service.upgrade() {
            lock_service.on_breaker_change(change);
        }
    });
    let close_when_unavailable = Arc::new(AtomicBool::new(config.when_away == UnavailablePolicy::Close));
    apply_config_changes(config, &live, lock_service.clone(), registry.clone(), close_when_unavailable.clone());
    let weak_config = Arc::downgrade(&live);
    lock_service.set_config_handler(move |pairs| match weak_config.upgrade() {
        Some(live) => live.set(pairs),
        None => Err("this node is shutting down".to_owned()),
    });
    if config.events.webhook.is_some() {
        // Create the outbox before any worker can grant a lock.
        lock_service.events().webhook_outbox();
    }
    let links = LinkSettings { name: shared_link_name(lock_service.node()), ..links };
    Arc::new(SharedState {
        topology: Topology::new(authority),
        live_config: live,
        link_settings: links,
        registry,
        accounts,
        lock_service,
        dedicated_in_use,
        servers,
        warmups: WarmupChannels::default(),
        trust_clients: config.trust_clients,
        announce_address: config.nodes.announce.clone(),
        master_name: match (&config.nodes.master_name, &config.upstream) {
            (Some(name), _) => name.clone(),
            (None, Upstream::Sentinel(sentinels)) => sentinels.name.clone(),
            (None, _) => DEFAULT_MASTER_NAME.to_owned(),
        },
        close_when_unavailable,
        output_max_bytes: config.limits.output_buffer.0,
        outboxes: Arc::new(OutboxBudget::new(config.limits.output_buffer.0.saturating_mul(TOTAL_OUTPUT_FACTOR))),
        client_timeout: config.client_timeout.unwrap_or_default(),
        accept_settings: AcceptSettings {
            tls,
            handshake_timeout: config.limits.handshake_timeout.unwrap_or_default(),
            trusted_proxies: config.limits.proxy_protocol.then(|| config.limits.proxy_trusted.clone()),
        },
        idle_timeout: config.limits.idle_timeout.unwrap_or_default(),
        events_webhook: config.events.webhook.clone(),
        auth_throttle: AuthThrottle::new(config.limits.auth_delay.unwrap_or_default()),
        accepting_workers: AtomicUsize::new(0),
        is_draining: AtomicBool::new(false),
        drain: OnceLock::new(),
        drain_announce_address: config.nodes.announce.clone(),
    })
}

/// Applies the reloadable settings whenever the configuration changes.
fn apply_config_changes(
    config: &Config,
    live: &LiveConfig,
    lock_service: Arc<LockService>,
    registry: Arc<Registry>,
    close_when_unavailable: Arc<AtomicBool>,
) {
    let rule_settings_of = |config: &Config| (config.mode, config.lock_keys.clone(), config.lock_scripts.clone());
    let rule_settings = Mutex::new(rule_settings_of(config));
    live.on_change(move |config| {
        lock_service.set_limits(&lock_limits(config));
        lock_service.user_limits().replace(&config.acl.limits);
        let mut rule_settings = rule_settings.lock();
        // Replace the rules only if they changed, so that they keep their counters.
        let new_settings = rule_settings_of(config);
        if *rule_settings != new_settings {
            lock_service.set_rules(rules(config));
            *rule_settings = new_settings;
        }
        lock_service.set_fallback_allowed(config.fallback);
        lock_service.set_deadlock_policy(deadlock_mode(config), victim_policy(config));
        registry.set_max_clients(config.limits.connections);
        close_when_unavailable.store(config.when_away == UnavailablePolicy::Close, Ordering::Relaxed);
    });
}

impl RunningProxy {
    /// The listening address in the form that clients use.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    pub fn handle(&self) -> ProxyHandle {
        ProxyHandle(self.shared.clone())
    }

    /// Waits briefly until the master is known, and returns whether it is. Otherwise the first clients would get errors only because
    /// discovery had not finished.
    pub fn wait_for_master(&self) -> bool {
        self.shared.topology.wait_until_known(MASTER_DISCOVERY_TIMEOUT)
    }

    /// Takes the listening sockets' file descriptors, for a successor process. The kernel queues connections on a socket as long as any of
    /// its descriptors is open.
    pub fn take_listener_fds(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.listener_fds)
    }

    /// Shuts down gracefully: stops accepting, closes idle connections, lets running commands finish and answers waiting calls. Returns
    /// when all clients have disconnected, or after `limit`. `has_successor` is set if another process serves this address.
    pub fn drain(self, limit: Duration, has_successor: bool) {
        drop(self.listener_fds);
        let deadline = Instant::now() + limit;
        self.shared.hand_over_queue_positions();
        let others = self.shared.lock_service.other_nodes();
        let others = others.iter().filter_map(|(_, address)| address.parse().ok()).collect();
        let announced = self.shared.drain_announce_address.clone();
        let _ = self.shared.drain.set(Drain { has_successor, announced_address: announced, other_nodes: others });
        self.stop.send_replace(StopSignal::Drain);
        // Close the listeners before sending `MOVING`, so that a client that reconnects immediately does not reach this process again.
        let close_deadline = Instant::now() + LISTENER_CLOSE_TIMEOUT;
        while self.shared.accepting_workers.load(Ordering::Acquire) > 0 && Instant::now() < close_deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.shared.is_draining.store(true, Ordering::Release);
        self.shared.lock_service.shut_down();
        while self.shared.registry.count() > 0 && Instant::now() < deadline {
            for client_info in self.shared.registry.all() {
                client_info.wake();
            }
            std::thread::sleep(DRAIN_POLL_INTERVAL);
        }
        let left = self.shared.registry.count();
        if left > 0 {
            tracing::warn!(left, "drain_timeout expired; closing the clients that are still busy");
        }
        self.stop.send_replace(StopSignal::Now);
        for worker in self.workers {
            let _ = worker.join();
        }
        for (why, count) in self.shared.registry.dedicated_link_counts().filter(|(_, count)| *count > 0) {
            tracing::debug!(why = why.name(), count, "dedicated links used");
        }
        if let Some(path) = self.socket_path.filter(|_| !has_successor) {
            let _ = std::fs::remove_file(path);
        }
        drop(self.auditor);
    }
}

fn rules(config: &Config) -> Rules {
    let scripts = LockScripts::with_extra(config.lock_scripts.iter().map(lock_script));
    Rules::in_mode(config.mode, &config.lock_keys).with_scripts(scripts)
}

fn deadlock_mode(config: &Config) -> DeadlockMode {
    match config.deadlock.mode {
        config::DeadlockModeConfig::Detect => DeadlockMode::Detect,
        config::DeadlockModeConfig::Prevent => DeadlockMode::Prevent,
        config::DeadlockModeConfig::Off => DeadlockMode::Off,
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
        arg_count: *arguments,
        value_index: *value,
        ttl_index: *ttl,
        token_length_index: None,
        replies: LockScriptReplies { granted: granted.0, refused: refused.0 },
    }
}

pub fn link_settings(config: &Config) -> LinkSettings {
    LinkSettings {
        // Lockgate's own requests need a shared link even in relay mode.
        shared: config.links.shared.max(1),
        is_relay: config.links.shared == 0,
        dedicated_max: config.links.own_max,
        connect_timeout: config.links.connect_timeout,
        reply_timeout: config.links.reply_timeout,
        idle_timeout: config.links.idle_timeout.unwrap_or_default(),
        keepalive: config.links.keepalive.unwrap_or_default(),
        hold_timeout: config.links.hold,
        retry_base: config.links.retry_base,
        retry_max: config.links.retry_max,
        follows_master: matches!(config.upstream, Upstream::Sentinel(_)),
        max_replicas_seen: Arc::default(),
        passes_lock_commands: config.forwards_lock_commands,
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

pub fn lock_settings(config: &Config, address: &str) -> LockSettings {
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
        signing_key: node_secret(config)
            .map_or_else(SigningKey::default, |secret| SigningKey::from_secret(secret.as_bytes())),
        layout: match &config.upstream {
            Upstream::Cluster(_) => KeyLayout::BySlot,
            _ => KeyLayout::Plain,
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
fn shared_link_name(node: &str) -> Arc<str> {
    let sanitized = node.chars().map(|letter| if letter.is_ascii_graphic() { letter } else { '_' });
    "lockgate:".chars().chain(sanitized).collect::<String>().into()
}

/// The host name plus a random suffix, so that nodes on one host have different IDs.
fn random_node_id() -> String {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{host}-{:08x}", RandomState::new().build_hasher().finish() as u32)
}
