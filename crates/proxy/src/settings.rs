//! Converts the configuration into the settings of the lock service and of the upstream connections.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::Upstream;
use lockgate_config::{Config, DeadlockModeConfig, ScriptConfig};
use lockgate_engine::signing::SigningKey;
use lockgate_engine::{DeadlockMode, LockKeys, LockLimits, LockSettings, Masters, Rules, UserLimits};
use lockgate_health::HealthLimits;
use lockgate_resp::commands::lock_scripts::{LockScript, LockScriptReplies, LockScripts};
use lockgate_store::KeyLayout;
use lockgate_upstream::connect::Connector;
use lockgate_upstream::links::LinkSettings;

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn lock_rules(config: &Config) -> Rules {
    let scripts = LockScripts::with_extra(config.lock_scripts.iter().map(lock_script));
    Rules::in_mode(config.mode, &config.lock_keys).with_scripts(scripts)
}

pub fn deadlock_mode(config: &Config) -> DeadlockMode {
    match config.deadlock.mode {
        DeadlockModeConfig::Detect => DeadlockMode::Detect,
        DeadlockModeConfig::Prevent => DeadlockMode::Prevent,
        DeadlockModeConfig::Off => DeadlockMode::Off,
    }
}

fn lock_script(script: &ScriptConfig) -> LockScript {
    let ScriptConfig { sha1, arguments, value, ttl, granted, refused } = script;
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
        // Lockgate's own requests need one shared upstream connection, even if `links.shared` is 0.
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

pub fn lock_limits(config: &Config) -> LockLimits {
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
        lock_keys: LockKeys::of(lock_rules(config)),
        users: UserLimits::of(&config.acl.limits),
        replicas: config.wait_replicas,
        masters: match &config.upstream {
            Upstream::Quorum(members) => Masters::Quorum { are_persistent: members.are_persistent },
            _ => Masters::One,
        },
        fallback: config.fallback,
        deadlock_mode: deadlock_mode(config),
        victim: config.deadlock.victim,
        heartbeat_ms: ms(config.nodes.heartbeat),
        node_timeout_ms: ms(config.nodes.timeout),
        events_buffer: config.events.buffer,
        health: HealthLimits {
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

/// The secret with which Lockgate nodes sign their messages to each other: `nodes.secret`, or else the upstream's password.
fn node_secret(config: &Config) -> Option<&str> {
    let password = config.upstream.password();
    config.nodes.secret.as_ref().map(|secret| secret.0.as_str()).or(password).filter(|secret| !secret.is_empty())
}

/// The host name plus a random suffix, so that nodes on one host have different IDs.
fn random_node_id() -> String {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{host}-{:08x}", RandomState::new().build_hasher().finish() as u32)
}
