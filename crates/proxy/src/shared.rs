//! The state that all worker threads share.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clients::{ClientPause, ClientRegistry, OutputBufferBudget};
use crate::discovery::MasterNames;
use crate::drain::{ReloadPrompts, ShutdownRedirect};
use crate::settings::lock_key_rules;
use crate::unsent_subscriptions::UnsentSubscriptions;
use crate::users::{AclAccounts, AuthThrottle, LocalUpstream, LoginRequirement, SignedIn};
use crate::warmup::LinkWarmupChannels;
use lockgate_acl::KnownScripts;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, LiveConfig, NodesConfig, UnavailablePolicy};
use lockgate_engine::{LockService, LockSettings};
use lockgate_tls::ServerTls;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::RouterContext;
use lockgate_upstream::servers::Servers;
use lockgate_upstream::servers::breaker::BreakerThresholds;
use lockgate_upstream::topology::{MasterSource, Topology};

/// The limit on buffered replies of all clients, as a multiple of the limit per client.
const TOTAL_OUTPUT_LIMIT_FACTOR: usize = 4;

/// The master name used in the Redis documentation and in most client configurations.
const DEFAULT_MASTER_NAME: &str = "mymaster";

pub struct SharedState {
    /// The configuration as it was at startup. Settings that can be reloaded must be read from `live_config` instead.
    pub startup_config: Config,
    pub topology: Topology,
    pub live_config: Arc<LiveConfig>,
    pub link_settings: LinkSettings,
    pub registry: Arc<ClientRegistry>,
    pub client_pause: ClientPause,
    pub unsent_subscriptions: UnsentSubscriptions,
    /// Lockgate's own ACL users, if any are configured.
    pub acl_accounts: Option<Arc<AclAccounts>>,
    /// The scripts of users for whom no upstream user could be created.
    pub known_scripts: Arc<KnownScripts>,
    pub lock_service: Arc<LockService>,
    pub dedicated_links_in_use: Arc<AtomicUsize>,
    pub servers: Servers,
    pub warmup_channels: LinkWarmupChannels,
    /// While the upstream is unavailable, close client connections instead of replying with errors.
    pub closes_clients_on_outage: Arc<AtomicBool>,
    /// Tracks and limits the buffered replies of all clients together.
    pub output_budget: Arc<OutputBufferBudget>,
    /// The TLS configuration for client connections; `None` if there is no TLS listener.
    pub tls: Option<Arc<ServerTls>>,
    /// A client that sends no command for this long is disconnected; zero disables the timeout.
    pub idle_timeout: Duration,
    pub auth_throttle: AuthThrottle,
    pub login_requirement: LoginRequirement,
    pub local_upstream: LocalUpstream,
    pub signed_in: SignedIn,
    /// Increases when the directory of nodes has changed. All sessions are then woken.
    pub directory_version: AtomicU64,
    pub master_names: Mutex<MasterNames>,
    /// Lettuce has subscribed to Sentinel events on this node. It needs longer than other clients to follow one.
    pub has_lettuce_subscribers: AtomicBool,
    /// The number of sockets on which workers are accepting connections.
    pub open_listeners: AtomicUsize,
    /// Set at shutdown while the node still serves, but sends its clients to other nodes. It stays set during the drain.
    pub is_leaving: AtomicBool,
    pub reload_prompts: Mutex<ReloadPrompts>,
    /// Set at shutdown, after the listeners have closed. Idle sessions then end.
    pub is_draining: AtomicBool,
    /// Where clients can reconnect during shutdown. It is set before `is_draining` becomes true.
    pub shutdown_redirect: OnceLock<ShutdownRedirect>,
}

impl SharedState {
    /// The name under which Sentinel clients find the master, unless they ask for another.
    pub fn master_name(&self) -> &str {
        match (&self.startup_config.nodes.master_name, &self.startup_config.upstream) {
            (Some(name), _) => name,
            (None, Upstream::Sentinel(sentinels)) => &sentinels.name,
            (None, _) => DEFAULT_MASTER_NAME,
        }
    }

    /// The address that the configuration gives clients with or without TLS, in place of the one that they connected to.
    pub fn announced_address(&self, is_tls: bool) -> Option<&str> {
        let NodesConfig { announce, announce_tls, .. } = &self.startup_config.nodes;
        let tls_address = &*self.lock_service.membership().local_node().tls_address;
        if is_tls { announce.as_ref().or(announce_tls.as_ref()).map(|_| tls_address) } else { announce.as_deref() }
    }

    /// Builds the settings and shared handles for one thread's upstream router. The callbacks in the result do nothing.
    pub fn router_context(&self) -> RouterContext {
        RouterContext {
            dedicated_link_count: self.dedicated_links_in_use.clone(),
            servers: self.servers.clone(),
            other_masters: self.topology.other_masters().to_vec(),
            cluster: self.topology.cluster().cloned(),
            epoch_gate: self.lock_service.epoch_gate().cloned(),
            ..RouterContext::for_single_server(self.topology.endpoint().clone(), self.link_settings.clone())
        }
    }
}

/// Creates the table of upstream servers, whose circuit breakers report to the health of `lock_service`.
fn track_servers(config: &Config, lock_service: &Arc<LockService>) -> Servers {
    let health = &config.health;
    let servers = Servers::new(BreakerThresholds {
        failures_to_open: health.error_threshold,
        successes_to_close: health.recovery_threshold,
    });
    lock_service.upstream_health().monitor().track_servers(servers.clone());
    // The callback holds a weak reference to avoid a cycle: the lock service owns `servers`, which owns the callback.
    let weak_service = Arc::downgrade(lock_service);
    servers.on_breaker_change(move |change| {
        if let Some(lock_service) = weak_service.upgrade() {
            lock_service.upstream_health().on_breaker_change(change);
        }
    });
    servers
}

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
    let registry = ClientRegistry::new(
        config.limits.connections,
        config.limits.connections_per_address,
        Arc::downgrade(&lock_service),
    );
    let clients = registry.clone();
    lock_service.sessions().set_lookup(move |id| clients.state_of(id));
    let acl_accounts = AclAccounts::from_config(config, clock, &registry);
    if let Some(accounts) = acl_accounts.clone() {
        live.on_reload(move |config| accounts.reload(&config.acl));
    }
    let dedicated_links_in_use = Arc::new(AtomicUsize::new(0));
    lock_service.upstream_health().monitor().track_pool_usage(dedicated_links_in_use.clone(), config.links.own_max);
    let servers = track_servers(config, &lock_service);
    let clients = registry.clone();
    servers.on_change(move || clients.disconnect_bound_to_servers());
    let scripts = servers.scripts().clone();
    let closes_clients_on_outage = Arc::new(AtomicBool::new(config.when_away == UnavailablePolicy::Close));
    subscribe_to_config_changes(
        config,
        &live,
        lock_service.clone(),
        registry.clone(),
        closes_clients_on_outage.clone(),
    );
    let weak_config = Arc::downgrade(&live);
    lock_service.peer_config().set_config_handler(move |pairs| match weak_config.upgrade() {
        Some(live) => Ok(live.set(pairs)?),
        None => Err("this node is shutting down".into()),
    });
    if config.events.webhook.is_some() {
        // Create the webhook's event queue before the workers start, so that it misses no event.
        lock_service.events().webhook_outbox();
    }
    let client_name = shared_link_name(lock_service.node_id());
    let links = LinkSettings { client_name, capabilities: lock_service.capabilities().clone(), ..links };
    Arc::new(SharedState {
        startup_config: config.clone(),
        topology: Topology::new(authority),
        live_config: live,
        link_settings: links,
        registry,
        client_pause: ClientPause::new(),
        unsent_subscriptions: UnsentSubscriptions::default(),
        acl_accounts,
        known_scripts: Arc::new(KnownScripts::new(move |digest| scripts.text(digest))),
        lock_service,
        dedicated_links_in_use,
        servers,
        warmup_channels: LinkWarmupChannels::default(),
        closes_clients_on_outage,
        output_budget: Arc::new(OutputBufferBudget::new(
            config.limits.output_buffer.0.saturating_mul(TOTAL_OUTPUT_LIMIT_FACTOR),
        )),
        tls,
        idle_timeout: config.limits.idle_timeout.unwrap_or_default(),
        auth_throttle: AuthThrottle::new(config.limits.auth_delay.unwrap_or_default()),
        login_requirement: LoginRequirement::default(),
        local_upstream: LocalUpstream::default(),
        signed_in: SignedIn::default(),
        directory_version: AtomicU64::new(0),
        master_names: Mutex::default(),
        has_lettuce_subscribers: AtomicBool::new(false),
        open_listeners: AtomicUsize::new(0),
        is_leaving: AtomicBool::new(false),
        reload_prompts: Mutex::default(),
        is_draining: AtomicBool::new(false),
        shutdown_redirect: OnceLock::new(),
    })
}

/// Registers a callback that applies the reloadable settings whenever the configuration changes.
fn subscribe_to_config_changes(
    config: &Config,
    live: &LiveConfig,
    lock_service: Arc<LockService>,
    registry: Arc<ClientRegistry>,
    close_when_unavailable: Arc<AtomicBool>,
) {
    let rule_settings_of = |config: &Config| (config.mode, config.lock_keys.clone(), config.lock_scripts.clone());
    let rule_settings = Mutex::new(rule_settings_of(config));
    live.on_change(move |config| {
        lock_service.apply_config(config);
        let mut rule_settings = rule_settings.lock();
        // Replacing the lock key rules resets their counters, so do it only if their settings changed.
        let new_settings = rule_settings_of(config);
        if *rule_settings != new_settings {
            lock_service.set_rules(lock_key_rules(config));
            *rule_settings = new_settings;
        }
        registry.set_max_clients(config.limits.connections);
        close_when_unavailable.store(config.when_away == UnavailablePolicy::Close, Ordering::Relaxed);
    });
}

/// The client name that this node's shared connections have in the upstream's `CLIENT LIST`. It must be ASCII without spaces.
fn shared_link_name(node: &str) -> Arc<str> {
    let sanitized = node.chars().map(|letter| if letter.is_ascii_graphic() { letter } else { '_' });
    "lockgate:".chars().chain(sanitized).collect::<String>().into()
}
