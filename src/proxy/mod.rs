//! Clients: the door, the workers behind it, and a session for each connection.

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

/// For all clients together so many times the bytes of replies may wait that may wait for one.
const OUTPUT_OF_ALL: usize = 4;
/// The Sentinels have so long to name the master before clients are told that Lockgate listens.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(1);
/// What the master is called in the examples of Redis, and in most clients' settings.
const MASTER_NAME: &str = "mymaster";
/// How often the drain looks whether the last client has gone.
const DRAIN_LOOK: Duration = Duration::from_millis(10);
/// A worker has stopped taking clients within this, unless it hangs.
const DOORS_CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// Why it did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The door does not open.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// TLS was asked for, and cannot be spoken.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// What happens was to be written down, and cannot be.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// A thread could not be started.
    #[error("cannot start a worker thread: {0}; is the limit of processes too low?")]
    Thread(#[from] io::Error),
}

/// What runs, seen from beside the clients: by the admin server.
#[derive(Clone)]
pub struct Handle(Arc<AllWorkers>);

impl Handle {
    /// The lock engine.
    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.0.coordinator
    }

    /// The database of the upstream's URL, in which clients start.
    pub fn default_db(&self) -> crate::domain::Db {
        self.0.topology.endpoint().db
    }

    /// Gives a connection to the admin server a client id, by which the audit log finds its address.
    pub fn admin_client(&self, peer: String) -> AdminClient {
        self.0.registry.admin_client(peer)
    }

    /// How many clients are connected.
    pub fn clients(&self) -> usize {
        self.0.registry.count()
    }

    /// How many links serve one client alone just now.
    pub fn own_links(&self) -> usize {
        self.0.own_in_use.load(Ordering::Relaxed)
    }

    /// Why clients have needed a link of their own, and how often each.
    pub fn own_links_taken(&self) -> Vec<(&'static str, u64)> {
        self.0.registry.own_links_taken().map(|(why, count)| (why.name(), count)).collect()
    }

    /// How many commands clients have sent, by the way that they went.
    pub fn commands(&self) -> [(&'static str, u64); 3] {
        self.0.registry.commands()
    }

    /// How many wrong passwords clients have given.
    pub fn wrong_passwords(&self) -> u64 {
        self.0.knocks.wrong()
    }

    /// All workers dial their shared links; how many they have begun to dial.
    pub async fn warm_up(&self) -> usize {
        self.0.warmups.all().await
    }

    /// The process is about to end.
    pub fn is_draining(&self) -> bool {
        self.0.is_draining.load(Ordering::Relaxed)
    }

    /// A way to the upstream for the thread that asks, which has to be within a `LocalSet`.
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
    /// Ends last, so that it holds what the end brings about.
    auditor: Option<Auditor>,
    /// Handles on the sockets at which clients arrive.
    handles: Vec<OwnedFd>,
}

/// What there was before this process.
#[derive(Debug, Default)]
pub struct Before {
    /// Sockets that are open.
    pub inherited: Inherited,
    /// Another Lockgate serves at this place, and ends once this one does.
    pub has_predecessor: bool,
}

/// Binds the listener and starts the workers. Returns at once, whether or not the upstream is there.
/// `live` is what is in force while it runs.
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
                    // Its clients wait for nobody, and a door may be left at which nobody opens.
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

/// What the workers of a process share, before there are any.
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
    // Weak, because the coordinator holds the servers.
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
        // Before any worker can grant a lock.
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

/// What the configuration says from now on holds at once, as far as it can while the process runs.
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
        // Rules that stay keep their counts.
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
    /// Where it listens, as a client would write it.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// What runs, seen from beside the clients.
    pub fn handle(&self) -> Handle {
        Handle(self.shared.clone())
    }

    /// Waits until it is known which server is the master, for a moment at most: the first clients are not to be told that nobody is there
    /// because nobody was asked yet.
    pub fn knows_its_master(&self) -> bool {
        self.shared.topology.is_known_within(FIRST_ANSWER_MAX)
    }

    /// Handles on all sockets at which clients arrive, for a process that takes over from this one. While one of them is open,
    /// connections are taken for it.
    pub fn take_handles(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.handles)
    }

    /// No new clients; idle ones are closed, running commands end, waiting calls are told. Returns when all clients
    /// have gone, or after `limit`. `is_succeeded`: another process serves at this place.
    pub fn drain(self, limit: Duration, is_succeeded: bool) {
        drop(self.handles);
        let until = Instant::now() + limit;
        self.shared.hand_on_places();
        let others = self.shared.coordinator.other_nodes();
        let others = others.iter().filter_map(|(_, address)| address.parse().ok()).collect();
        let announced = self.shared.announced.clone();
        let _ = self.shared.drain.set(Drain { is_succeeded, announced, others });
        self.stop.send_replace(Stop::Drain);
        // Before anybody is told to move: whoever comes back at once is not to meet this process again.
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
        // Lockgate's own questions share links whatever the clients do.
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

/// What nodes of one upstream have in common, and others have not.
fn node_secret(config: &Config) -> Option<&str> {
    let password = config.upstream.password();
    config.nodes.secret.as_ref().map(|secret| secret.0.as_str()).or(password).filter(|secret| !secret.is_empty())
}

/// What the upstream's `CLIENT LIST` shows of shared links: a name may hold no spaces and nothing beyond ASCII.
fn name_of_links(node: &str) -> Arc<str> {
    let shown = node.chars().map(|letter| if letter.is_ascii_graphic() { letter } else { '_' });
    "lockgate:".chars().chain(shown).collect::<String>().into()
}

/// Host name and a random part, so that nodes of one host differ.
fn random_node_id() -> String {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{host}-{:08x}", RandomState::new().build_hasher().finish() as u32)
}
