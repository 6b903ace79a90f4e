//! Converts the configuration into the settings of the lock service and of the upstream connections.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;

use lockgate_config::url::{Password, Upstream};
use lockgate_config::{Config, ScriptConfig};
use lockgate_engine::signing::SigningKey;
use lockgate_engine::{
    FailoverSettings, LiveSettings, LockKeyRules, LockSettings, MasterMode, ReloadableRules, UserLimits, duration_ms,
};
use lockgate_health::HealthThresholds;
use lockgate_resp::commands::lock_scripts::{LockScript, LockScriptReplies, LockScripts};
use lockgate_store::KeyLayout;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::links::{LinkSettings, RejoinTiming};

pub fn lock_key_rules(config: &Config) -> LockKeyRules {
    let scripts = LockScripts::builtin_and_custom(config.lock_scripts.iter().map(lock_script_from_config));
    LockKeyRules::with_global_mode(config.mode, &config.lock_keys).with_scripts(scripts)
}

fn lock_script_from_config(script: &ScriptConfig) -> LockScript {
    let ScriptConfig { sha1, arguments, value, ttl, granted, refused } = script;
    LockScript {
        sha1: sha1.0,
        arg_count: *arguments,
        value_argv_index: *value,
        ttl_argv_index: *ttl,
        token_length_argv_index: None,
        replies: LockScriptReplies { granted: granted.0, refused: refused.0 },
    }
}

pub fn link_settings(config: &Config) -> LinkSettings {
    let can_fail_over = !matches!(config.upstream, Upstream::Embedded | Upstream::Quorum(_));
    LinkSettings {
        // Lockgate's own requests need one shared upstream connection, even if `links.shared` is 0.
        links_per_pool: config.links.shared.max(1),
        has_link_per_client: config.links.shared == 0,
        dedicated_links_max: Some(config.links.own_max).filter(|max| *max > 0),
        connect_timeout: config.links.connect_timeout,
        reply_timeout: config.links.reply_timeout,
        idle_timeout: config.links.idle_timeout.unwrap_or_default(),
        keepalive: config.links.keepalive.unwrap_or_default(),
        recovery_wait: config.links.hold,
        backoff_base: config.links.retry_base,
        backoff_max: config.links.retry_max,
        rejoin: (config.failover.reclaim && can_fail_over).then(|| RejoinTiming::for_grace(config.failover.grace)),
        follows_master: matches!(config.upstream, Upstream::Sentinel(_)),
        max_replicas_seen: Arc::default(),
        forwards_lock_commands: config.forwards_lock_commands,
        client_name: "lockgate".into(),
        connector: Connector::default(),
        capabilities: Arc::default(),
    }
}

pub fn lock_settings(config: &Config, address: &str) -> LockSettings {
    LockSettings {
        live: LiveSettings::from_config(config),
        fair_bytes_max: config.limits.fair_memory.0 as u64,
        lock_keys: ReloadableRules::new(lock_key_rules(config)),
        user_limits: UserLimits::from_config(&config.acl.limits),
        required_replicas: config.wait_replicas,
        failover: FailoverSettings {
            recovers: config.failover.reclaim,
            is_strict: config.failover.strict,
            grace_ms: duration_ms(config.failover.grace),
            cold_start_wait_ms: if config.failover.cold_start_wait { duration_ms(config.failover.grace) } else { 0 },
            memory_bytes: config.failover.memory.0 as u64,
        },
        history_bytes_max: config.history.memory.0 as u64,
        master_mode: match &config.upstream {
            Upstream::Quorum(members) => MasterMode::Quorum { are_persistent: members.has_durable_masters },
            _ => MasterMode::One,
        },
        is_upstream_embedded: config.upstream == Upstream::Embedded,
        url_db: config.upstream.db(),
        initial_db: config.initial_db(),
        heartbeat_ms: duration_ms(config.nodes.heartbeat),
        node_timeout_ms: duration_ms(config.nodes.timeout),
        event_buffer_size: config.events.buffer,
        health_limits: HealthThresholds {
            check_interval_ms: duration_ms(config.health.check_interval),
            slow_round_trip_ms: duration_ms(config.health.timeout_threshold),
            memory_warning_percent: config.health.memory_threshold.0,
            max_slow_queries: config.health.max_slow_queries as u64,
            checks_before_alert: config.health.error_threshold,
            checks_before_recovery: config.health.recovery_threshold,
        },
        health_webhook: config.health.webhook.clone(),
        advertised_address: config.nodes.announce.clone().unwrap_or_else(|| address.to_owned()),
        host_id: host_id().unwrap_or_default(),
        host_name: host_name(),
        may_mirror_users: config.acl.may_mirror_users(),
        signing_key: node_key(config, config.nodes.secret.0.first().map_or("", |secret| &secret.0)),
        other_accepted_keys: config.nodes.secret.0.iter().skip(1).map(|secret| node_key(config, &secret.0)).collect(),
        key_layout: match &config.upstream {
            Upstream::Cluster(_) => KeyLayout::BySlot,
            _ => KeyLayout::PerDatabase,
        },
        node_id: config.nodes.id.clone().unwrap_or_else(random_node_id),
        ..LockSettings::default()
    }
}

/// The key of node messages for an entry of `nodes.secret`. An empty one stands for the upstream's password, but not for a command's token,
/// which differs from node to node.
fn node_key(config: &Config, secret: &str) -> SigningKey {
    let password = config.upstream.password().filter(|_| config.upstream_password_command.is_none());
    let secret =
        if secret.is_empty() { password.map(Password::current).unwrap_or_default() } else { secret.to_owned() };
    if secret.is_empty() { SigningKey::default() } else { SigningKey::from_secret(secret.as_bytes()) }
}

/// The address that the configuration gives TLS clients. `bound` has the addresses of the plain and the TLS listener.
pub fn announced_tls_address(config: &Config, bound: (&str, &str)) -> Option<String> {
    let port_of = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let derive = |announced: &String| match (announced.rsplit_once(':'), port_of(bound.0), port_of(bound.1)) {
        (Some((host, port)), Some(plain_port), Some(tls_port)) if port == plain_port => format!("{host}:{tls_port}"),
        _ => announced.clone(),
    };
    config.nodes.announce_tls.clone().or_else(|| config.nodes.announce.as_ref().map(derive))
}

/// The host name plus a random suffix, so that nodes on one host have different IDs.
fn random_node_id() -> String {
    format!("{}-{:08x}", host_name(), RandomState::new().build_hasher().finish() as u32)
}

fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// Identifies the running kernel and this process's network namespace. Only Linux reports them.
fn host_id() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(format!("{}/{}", boot.trim(), namespace.display()))
}
