//! The lock service's settings. Those that can change at run time are in `live`, `lock_keys` and `user_limits`.

mod lease_limit;
mod live;
mod pattern;
mod rules;
mod user_limits;

pub use lease_limit::{LeaseLimit, LimitSetting};
pub use live::{DeadlockPolicy, LiveSettings, duration_ms};
pub use rules::{LockKeyRule, LockKeyRules, ReloadableRules, RuleCounts, RuleEffect};
pub use user_limits::{ConnectionPermit, UserLimitGuard, UserLimits, UserQuota};

use std::sync::Arc;

use lockgate_config::GUARDED_MAX_TTL;
use lockgate_core::detect::TokenForm;
use lockgate_core::domain::{Db, LockKey, ReplicaRequirement, WallClock};
use lockgate_core::locks::QueueSettings;
use lockgate_core::recovery::{Eviction, RecordRules};
use lockgate_health as health;
use lockgate_health::webhook::Webhook;
use lockgate_store::{KeyLayout, LeaseRegistry};
use lockgate_upstream::cluster::slot::Slot;

use crate::peers::SigningKey;

const GUARDED_MAX_TTL_MS: u64 = GUARDED_MAX_TTL.as_secs() * 1000;
/// Where leases have no limit, the release of a hold whose grant this node has not seen is remembered for this long. A master that comes
/// back with even older data keeps that lock until its lease ends.
const UNSEEN_RELEASE_RETENTION_MS: u64 = 2 * 60 * 60 * 1000;

/// Whether one master or a quorum of masters decides on grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MasterMode {
    /// A single master per key.
    #[default]
    One,
    /// A majority of several independent masters. `are_persistent` means that they keep their locks across restarts.
    Quorum { are_persistent: bool },
}

/// How locks are protected against a master that loses writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailoverSettings {
    /// Whether leases are kept, and restored on a new master.
    pub recovers: bool,
    /// Whether no `LOCK.*` lock is granted where nodes that nobody knows may have had one.
    pub is_strict: bool,
    /// How long new grants wait for a silent node.
    pub grace_ms: u64,
    /// How long a server without a roster must have been the master before a node that knows no earlier one grants there.
    pub cold_start_wait_ms: u64,
    /// Limit on the memory of the leases that are kept.
    pub memory_bytes: u64,
}

impl Default for FailoverSettings {
    fn default() -> Self {
        FailoverSettings {
            recovers: true,
            is_strict: false,
            grace_ms: 3000,
            cold_start_wait_ms: 3000,
            memory_bytes: 512 << 20,
        }
    }
}

/// Settings of the lock engine. Times are in milliseconds.
#[derive(Debug)]
pub struct LockSettings {
    pub live: LiveSettings,
    /// Limit on the memory of the pollers of `fair` rules, and of detection.
    pub fair_bytes_max: u64,
    /// How long a disconnected client's queue position is reserved.
    pub queue_position_ttl_ms: u64,
    /// How often a key with waiters is polled while change notifications are unavailable; 0 for never.
    pub poll_interval_ms: u64,
    /// The first retry delay, which doubles after each failure.
    pub retry_base_ms: u64,
    /// The longest retry delay, which bounds how late a waiter notices a new master.
    pub retry_max_ms: u64,
    /// How long a free lock stays reserved for a waiter until the waiter's node confirms. A dead node delays other waiters by this much.
    pub claim_timeout_ms: u64,
    pub lock_keys: ReloadableRules,
    pub user_limits: UserLimits,
    /// The database in the upstream's URL.
    pub url_db: Db,
    /// The database of clients that send no `SELECT`.
    pub initial_db: Db,
    /// The interval between heartbeats to the peers and the upstream.
    pub heartbeat_ms: u64,
    /// A peer that is silent for this long is declared dead.
    pub node_timeout_ms: u64,
    /// The client address that this node announces to its peers.
    pub advertised_address: String,
    /// The address for TLS clients; empty if there is none.
    pub advertised_tls_address: String,
    /// The same for all nodes that share their network interfaces; empty if unknown.
    pub host_id: String,
    /// Unlike `host_id`, it outlasts a restart of the machine or container. May be empty.
    pub host_name: String,
    /// Lockgate has users of its own, for whose scripts it creates upstream users.
    pub may_mirror_users: bool,
    /// Authenticates messages between nodes.
    pub signing_key: SigningKey,
    /// Peers may also sign with these.
    pub other_accepted_keys: Vec<SigningKey>,
    /// Limit on unsent events. Beyond it, the oldest are dropped.
    pub event_buffer_size: usize,
    /// How many replicas must have a grant before it is reported.
    pub required_replicas: ReplicaRequirement,
    pub failover: FailoverSettings,
    /// Limit on the memory of the events for `LOCK.HISTORY`; 0 for no history.
    pub history_bytes_max: u64,
    pub master_mode: MasterMode,
    /// The upstream is this process's own server, which no other node uses at the same time.
    pub is_upstream_embedded: bool,
    pub health_limits: health::HealthThresholds,
    pub health_webhook: Option<Webhook>,
    /// This node's ID, which is stored in every lock value, so a short one saves upstream memory. Control characters are removed.
    pub node_id: String,
    /// How the auxiliary keys of a lock, such as its queue, are named.
    pub key_layout: KeyLayout,
    pub clock: WallClock,
}

impl Default for LockSettings {
    fn default() -> Self {
        LockSettings {
            live: LiveSettings::default(),
            fair_bytes_max: 32 << 20,
            queue_position_ttl_ms: 5000,
            poll_interval_ms: 500,
            retry_base_ms: 50,
            retry_max_ms: 400,
            claim_timeout_ms: 1000,
            lock_keys: ReloadableRules::default(),
            user_limits: UserLimits::default(),
            url_db: 0,
            initial_db: 0,
            heartbeat_ms: 1000,
            node_timeout_ms: 3000,
            advertised_address: String::new(),
            advertised_tls_address: String::new(),
            host_id: String::new(),
            host_name: String::new(),
            may_mirror_users: false,
            signing_key: SigningKey::default(),
            other_accepted_keys: Vec::new(),
            event_buffer_size: 1000,
            health_limits: health::HealthThresholds::default(),
            health_webhook: None,
            required_replicas: ReplicaRequirement::NotRequired,
            failover: FailoverSettings::default(),
            history_bytes_max: 32 << 20,
            master_mode: MasterMode::One,
            is_upstream_embedded: false,
            node_id: "lockgate".into(),
            key_layout: KeyLayout::default(),
            clock: WallClock::default(),
        }
    }
}

impl LockSettings {
    pub fn cap_wait_ms(&self, wait_ms: u64) -> u64 {
        wait_ms.min(self.live.max_wait_ms())
    }

    /// Whether every lease has a limit, because a restart guard has to outlast it.
    #[inline]
    pub fn needs_lease_limit(&self) -> bool {
        self.failover.is_strict || self.master_mode != MasterMode::One
    }

    /// Whether the limits on leases apply to a call.
    #[inline]
    pub fn is_limited(&self, is_exempt: bool) -> bool {
        !is_exempt || self.needs_lease_limit()
    }

    /// The global limit on leases; `u64::MAX` if there is none.
    #[inline]
    fn global_limit_ms(&self) -> u64 {
        match self.live.max_ttl_ms() {
            0 if self.needs_lease_limit() => GUARDED_MAX_TTL_MS,
            0 => u64::MAX,
            max_ms => max_ms,
        }
    }

    /// The longest lease that a `LOCK.*` call of `user` can get on the key `name`.
    pub fn lease_limit(&self, name: &[u8], user: &[u8]) -> LeaseLimit {
        let quota = self.user_limits.quota_of(user);
        let limits_of = |rule: &LockKeyRule| (rule.max_ttl_ms, rule.max_hold_ms);
        let (rule_ttl_ms, rule_hold_ms) =
            self.lock_keys.read(|rules| rules.find_enforced(name, user).map(limits_of)).unwrap_or_default();
        let max_ttl = match rule_ttl_ms {
            Some(max_ms) => LeaseLimit { max_ms, setting: LimitSetting::RuleMaxTtl },
            None => LeaseLimit { max_ms: self.global_limit_ms(), setting: LimitSetting::MaxTtl },
        };
        max_ttl
            .or_lower(rule_hold_ms, LimitSetting::RuleMaxHold)
            .or_lower(quota.ttl_max_ms, LimitSetting::UserMaxTtl)
            .or_lower(quota.hold_max_ms, LimitSetting::UserMaxHold)
    }

    /// Whether `ttl_ms` can exceed a limit on some key. This is much cheaper than [`Self::lease_limit`].
    #[inline]
    pub fn may_exceed_limit(&self, ttl_ms: u64) -> bool {
        ttl_ms > self.global_limit_ms().min(self.lock_keys.lowest_limit_ms()) || self.user_limits.has_limits()
    }

    /// The effective lease for `ttl_ms` under the key's rule and the user's limits.
    pub fn lease_ms_for_key(&self, key: &LockKey, user: &[u8], ttl_ms: Option<u64>) -> u64 {
        let lease_ms =
            self.lock_keys.read(|rules| self.lease_ms_for_rule(rules.find_enforced(&key.name, user), ttl_ms));
        self.user_limits.cap_lease_ms(user, lease_ms)
    }

    /// The rule's `release_delay`, capped like a lease.
    pub fn release_delay_ms(&self, key: &LockKey, user: &[u8]) -> u64 {
        let delay_ms =
            self.lock_keys.read(|rules| rules.find_enforced(&key.name, user).map_or(0, |rule| rule.release_delay_ms));
        if delay_ms == 0 { 0 } else { self.lease_ms_for_key(key, user, Some(delay_ms)) }
    }

    /// The effective lease for `ttl_ms` under `rule`, or else under the global settings.
    pub fn lease_ms_for_rule(&self, rule: Option<&LockKeyRule>, ttl_ms: Option<u64>) -> u64 {
        let default_ms = rule.and_then(|rule| rule.default_ttl_ms).unwrap_or_else(|| self.live.default_ttl_ms());
        let max_ms = rule.and_then(|rule| rule.max_ttl_ms).unwrap_or_else(|| self.global_limit_ms());
        let max_ms = rule.and_then(|rule| rule.max_hold_ms).map_or(max_ms, |hold_ms| hold_ms.min(max_ms));
        ttl_ms.unwrap_or(default_ms).clamp(1, max_ms.max(1))
    }

    /// The longest that `user` may hold `key`, including renewals.
    pub fn hold_max_ms(&self, key: &LockKey, user: &[u8]) -> Option<u64> {
        let of_rule =
            self.lock_keys.read(|rules| rules.find_enforced(&key.name, user).and_then(|rule| rule.max_hold_ms));
        [of_rule, self.user_limits.quota_of(user).hold_max_ms].into_iter().flatten().min()
    }

    #[inline]
    pub fn is_rule_key(&self, key: &LockKey) -> bool {
        self.lock_keys.matches(&key.name[..])
    }

    pub fn is_fair_key(&self, key: &LockKey) -> bool {
        self.lock_keys.read(|rules| rules.all_matching(&key.name).any(|rule| rule.fair_hold_ms.is_some()))
    }

    /// The longest lease that any rule allows a `LOCK.*` call. It bounds all leases only if [`Self::needs_lease_limit`].
    pub fn longest_lease_ms(&self) -> u64 {
        let of_rules = self.lock_keys.read(|rules| rules.all().filter_map(|rule| rule.max_ttl_ms).max());
        self.global_limit_ms().max(of_rules.unwrap_or(0))
    }

    /// The pause after `failures` consecutive failures, which doubles with each.
    pub fn retry_delay_ms(&self, failures: u32) -> u64 {
        let doubled = self.retry_base_ms.saturating_mul(1 << failures.saturating_sub(1).min(20));
        doubled.clamp(1, self.retry_max_ms.max(1))
    }

    /// How long a restarted quorum master may not vote. This is the longest lease that the master may have forgotten.
    pub fn restart_guard_ms(&self) -> u64 {
        match self.master_mode {
            MasterMode::Quorum { are_persistent: false } => self.longest_lease_ms(),
            MasterMode::Quorum { are_persistent: true } | MasterMode::One => 0,
        }
    }

    /// The longest lease that a quorum with a restart guard gives a `SET NX` under `rule`.
    #[inline]
    pub fn quorum_limit_ms(&self, rule: &LockKeyRule) -> Option<u64> {
        let has_guard = self.master_mode == MasterMode::Quorum { are_persistent: false };
        has_guard.then(|| rule.max_ttl_ms.unwrap_or_else(|| self.global_limit_ms()))
    }

    /// A quorum needs no recovery: its other masters keep a lock that one of them loses.
    pub fn recovers(&self) -> bool {
        self.failover.recovers && self.master_mode == MasterMode::One
    }

    /// Whether a restart guard can stop grants. The embedded server has only one node, and `failover.strict` makes it sync each write.
    pub fn has_register(&self) -> bool {
        self.recovers() && !self.is_upstream_embedded
    }

    /// Whether no `LOCK.*` lock is granted on a master with this `eviction`. A node finds that out when it refreshes its register.
    pub fn stops_grants_for(&self, eviction: Eviction) -> bool {
        self.has_register() && eviction.stops_grants(self.is_strict()) && !self.live.allows_eviction()
    }

    pub fn is_strict(&self) -> bool {
        self.failover.is_strict && self.has_register()
    }

    /// Whether sessions read what any command has done to a library's lock, also to its lease. On a quorum they only see it end.
    pub fn observes_lease_writes(&self) -> bool {
        self.master_mode == MasterMode::One
    }

    /// `token_form_of` returns the form of a key's tokens, if it is a detected lock.
    pub fn lease_registry(
        &self,
        token_form_of: impl Fn(&LockKey) -> Option<TokenForm> + Send + Sync + 'static,
    ) -> LeaseRegistry {
        let rules = self.lock_keys.clone();
        let policy_of = Arc::new(move |name: &[u8]| rules.recovery_policy(name));
        let rules = RecordRules {
            policy_of,
            token_form_of: Arc::new(token_form_of),
            slot_of: |name| Slot::for_key(name).index() as u16,
        };
        let registry = match self.recovers() {
            true => LeaseRegistry::new(self.failover.memory_bytes, self.unseen_lease_ms(), rules),
            false => LeaseRegistry::default(),
        };
        registry.with_url_db(self.url_db)
    }

    /// The lease that is assumed for a hold that another node has granted.
    pub fn unseen_lease_ms(&self) -> u64 {
        match self.global_limit_ms() {
            u64::MAX => UNSEEN_RELEASE_RETENTION_MS,
            max_ms => max_ms,
        }
    }

    /// The settings of a queue that is created now.
    #[inline]
    pub fn queue_settings(&self) -> QueueSettings {
        QueueSettings {
            promote_after_us: self.live.promote_after_us(),
            max_waiters: self.live.max_queue(),
            position_reservation_ms: self.queue_position_ttl_ms,
            poll_interval_ms: self.poll_interval_ms,
            retry_base_ms: self.retry_base_ms,
            retry_max_ms: self.retry_max_ms,
            claim_ms: self.claim_timeout_ms.max(1),
        }
    }
}
