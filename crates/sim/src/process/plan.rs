//! The random parameters of a run: nodes, clients, keys, rules, users and faults.

use std::time::Duration;

use super::application::APPLICATION_PREFIX;
use super::checker::ClientId;
use super::faults::Faults;
use lockgate_config::{Config, DeadlockModeConfig, RuleConfig, UserLimitsConfig, VictimConfig};
use lockgate_core::domain::PriorityLevel;

/// How long a `SET NX` waits under the default rule.
const SET_NX_WAIT_MS: u64 = 2500;
/// How long a poller's ticket keeps its queue position.
const TICKET_MS: u64 = 400;

/// The lease of a request without `TTL`.
const DEFAULT_TTL_MS: u64 = 1700;
const MAX_TTL_MS: u64 = 8000;
/// The `promote_after` setting: a waiter ranks ahead of one that has the next higher priority but arrived this much later.
const PROMOTE_AFTER_MS: u64 = 500;

/// The lock keys. Each run uses a prefix of this list.
const KEYS: [&str; 4] = ["lock:a", "lock:b", "c", "lock:d"];
/// The number of keys that a run needs to include `c`, the key that clients also store data in.
const KEY_COUNT_WITH_DATA: usize = 3;

/// A lock key rule, as the checker models it.
struct KeyRule {
    key: &'static str,
    /// The users that the rule applies to; empty means all.
    users: &'static [&'static str],
    max_ttl_ms: Option<u64>,
    default_ttl_ms: Option<u64>,
    queue_max: usize,
    level: Option<PriorityLevel>,
    wait_ms: u64,
}

const DEFAULT_RULE: KeyRule = KeyRule {
    key: "lock:*",
    users: &[],
    max_ttl_ms: None,
    default_ttl_ms: None,
    queue_max: 0,
    level: None,
    wait_ms: SET_NX_WAIT_MS,
};

/// The prefix of keys that only one pipeline uses. The client checks these keys itself, and the checker ignores them.
pub const PRIVATE_PREFIX: &str = "private:";

/// The private keys that have a fair rule in runs with `has_own_replies`.
pub const FAIR_PREFIX: &str = "private:polled:";
/// The user who has a limit in those runs.
pub const LIMITED_USER: &str = "limited";

/// The rules of runs with `has_rules`.
const RULES: [KeyRule; 2] = [
    KeyRule {
        key: "lock:b",
        max_ttl_ms: Some(900),
        default_ttl_ms: Some(600),
        level: Some(PriorityLevel::High),
        ..DEFAULT_RULE
    },
    KeyRule { key: "lock:d", default_ttl_ms: Some(3000), queue_max: 2, ..DEFAULT_RULE },
];

/// The rules of runs with `has_users`. They take precedence over `RULES`.
const PER_USER_RULES: [KeyRule; 3] = [
    KeyRule {
        key: "lock:a",
        users: &["u0"],
        max_ttl_ms: Some(1500),
        default_ttl_ms: Some(400),
        level: Some(PriorityLevel::Low),
        wait_ms: 900,
        ..DEFAULT_RULE
    },
    KeyRule { key: "lock:b", users: &["u1", "nobody"], queue_max: 1, ..DEFAULT_RULE },
    // For all other users, `c` is not a lock key.
    KeyRule {
        key: "c",
        users: &["u1"],
        level: Some(PriorityLevel::Critical),
        default_ttl_ms: Some(700),
        ..DEFAULT_RULE
    },
];

/// The users of runs with `has_users`. Clients of `default` do not authenticate.
const USERS: [&str; 3] = ["u0", "u1", "default"];

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    pub node_count: usize,
    pub client_count: usize,
    pub keys: Vec<Vec<u8>>,
    /// The number of owner names that the clients share; 0 if each client has its own.
    pub shared_owner_count: u64,
    /// Clients also use TRANSFER, ACQUIREALL, RELEASEALL, CANCEL and PROMOTE.
    pub has_advanced_commands: bool,
    /// Clients use FORCE, or DEL on locks that they do not hold.
    pub has_forced_releases: bool,
    /// A refused `SET NX` gets a ticket that keeps its queue position.
    pub has_tickets: bool,
    /// Rules cap leases, set default leases and priorities, and limit queues.
    has_rules: bool,
    /// Clients belong to several users, and some rules apply only to some users.
    has_users: bool,
    /// Clients send some commands directly to the upstream.
    pub has_direct_commands: bool,
    /// Clients sometimes store plain data under a key that others lock, and an application runs beside them.
    pub has_data: bool,
    /// Clients also pipeline lock commands.
    pub has_pipelines: bool,
    /// Some pipelines have calls that a node answers itself, because of a fair rule or a limit.
    pub has_own_replies: bool,
    /// Clients also make `ASYNC` calls.
    pub has_async_calls: bool,
    /// `SET NX` waits as long as its rule allows, instead of returning immediately.
    set_nx_waits: bool,
    pub duration_ms: u64,
    pub max_latency_ms: u64,
    deadlock_mode: DeadlockModeConfig,
    pub victim: VictimConfig,
    pub promote_after_ms: u64,
    pub faults: Faults,
    /// Clients often reconnect, so that their locks end through another node than the one that granted them.
    pub has_frequent_reconnects: bool,
    /// Nodes start late, and are restarted or replaced before a failover. The server pauses writes, and calls go through any node.
    pub has_operations: bool,
    /// Clients mostly take turns at the first key without a pause, which makes it busy.
    pub has_busy_key: bool,
    /// The setting `failover.reclaim`.
    pub recovers: bool,
    /// What clients append to a `SET NX` value. Lockgate takes a long value for a unique one.
    pub value_suffix: &'static str,
}

impl Plan {
    pub fn random(rng: &mut fastrand::Rng, has_pipelines: bool) -> Plan {
        let policies =
            [VictimConfig::LowestPriority, VictimConfig::Youngest, VictimConfig::FewestLocks, VictimConfig::Requester];
        let plan = Plan {
            node_count: rng.usize(1..4),
            client_count: rng.usize(2..7),
            keys: KEYS[..rng.usize(1..=KEYS.len())].iter().map(|key| key.as_bytes().to_vec()).collect(),
            shared_owner_count: if rng.u8(..4) == 0 { 2 } else { 0 },
            has_advanced_commands: rng.u8(..3) > 0,
            has_forced_releases: rng.u8(..4) == 0,
            has_tickets: rng.u8(..6) == 0,
            has_direct_commands: rng.u8(..3) == 0,
            has_rules: rng.bool(),
            has_users: rng.u8(..3) == 0,
            has_data: rng.bool(),
            duration_ms: rng.u64(6000..20_000),
            max_latency_ms: [0, 3, 20, 120][rng.usize(..4)],
            deadlock_mode: if rng.u8(..4) == 0 { DeadlockModeConfig::Prevent } else { DeadlockModeConfig::Detect },
            victim: policies[rng.usize(..4)],
            promote_after_ms: if rng.u8(..3) == 0 { PROMOTE_AFTER_MS } else { 0 },
            faults: Faults::random(rng),
            has_pipelines,
            set_nx_waits: !has_pipelines || rng.bool(),
            has_own_replies: false,
            has_async_calls: false,
            has_frequent_reconnects: false,
            has_operations: false,
            has_busy_key: false,
            recovers: rng.u8(..8) > 0,
            value_suffix: if rng.bool() { ".0123456789abcdef" } else { "" },
        };
        // With users, a rule makes `c` a lock key, so any string in it counts as a lock and not as data.
        let has_data = plan.has_data && !plan.has_users;
        let min_keys = if has_data { KEY_COUNT_WITH_DATA } else { 1 };
        let keys: Vec<Vec<u8>> =
            KEYS[..plan.keys.len().max(min_keys)].iter().map(|key| key.as_bytes().to_vec()).collect();
        // Multi-key commands need at least two keys.
        let has_advanced_commands = plan.has_advanced_commands && keys.len() > 1;
        // Half of the runs with tickets also have waits.
        let set_nx_waits = plan.set_nx_waits && (!plan.has_tickets || plan.duration_ms.is_multiple_of(2));
        Plan { has_advanced_commands, has_data, keys, set_nx_waits, ..plan }
    }

    /// A plan in which the master is replaced every few seconds.
    pub fn random_with_failovers(rng: &mut fastrand::Rng) -> Plan {
        let has_pipelines = rng.u8(..4) == 0;
        let plan = Plan::random(rng, has_pipelines);
        Plan {
            faults: Faults::random_with_failovers(rng),
            duration_ms: rng.u64(9000..16_000),
            has_frequent_reconnects: rng.bool(),
            ..plan
        }
    }

    /// A plan with failovers, between which operators work on the nodes and the server.
    pub fn random_with_operations(rng: &mut fastrand::Rng) -> Plan {
        let plan = Plan::random_with_failovers(rng);
        Plan { has_operations: true, has_frequent_reconnects: true, duration_ms: plan.duration_ms + 5000, ..plan }
    }

    /// A plan in which one key changes hands so quickly that the nodes rely on each other's messages.
    pub fn random_with_busy_key(rng: &mut fastrand::Rng) -> Plan {
        let plan = if rng.u8(..4) == 0 { Plan::random_with_failovers(rng) } else { Plan::random(rng, false) };
        Plan {
            has_busy_key: true,
            node_count: rng.usize(2..4),
            client_count: rng.usize(5..8),
            max_latency_ms: plan.max_latency_ms.min(3),
            has_frequent_reconnects: false,
            ..plan
        }
    }

    /// A plan with pipelines, a fair rule and a user limit.
    pub fn random_with_own_replies(rng: &mut fastrand::Rng) -> Plan {
        Plan { has_own_replies: true, ..Plan::random(rng, true) }
    }

    /// The upstream user of a client.
    pub fn user(&self, client_id: ClientId) -> &'static str {
        if self.has_users { USERS[client_id % USERS.len()] } else { "default" }
    }

    fn rules(&self) -> impl Iterator<Item = &'static KeyRule> {
        let per_user = PER_USER_RULES.iter().filter(|_| self.has_users);
        per_user.chain(RULES.iter().filter(|_| self.has_rules))
    }

    /// The rule for this key and client; `None` if the key is not a lock key for that client.
    fn rule(&self, key: &[u8], client_id: ClientId) -> Option<&'static KeyRule> {
        let applies = |rule: &&KeyRule| rule.users.is_empty() || rule.users.contains(&self.user(client_id));
        let specific = self.rules().filter(|rule| rule.key.as_bytes() == key).find(applies);
        specific.or_else(|| key.starts_with(b"lock:").then_some(&DEFAULT_RULE))
    }

    /// Whether this client's `SET NX` on the key is treated as a lock instead of being passed through.
    pub fn is_lock_key(&self, key: &[u8], client_id: ClientId) -> bool {
        self.rule(key, client_id).is_some()
    }

    /// How long this client's `SET NX` on the key waits.
    pub fn set_nx_wait_ms(&self, key: &[u8], client_id: ClientId) -> u64 {
        self.rule(key, client_id).filter(|_| self.set_nx_waits).map_or(0, |rule| rule.wait_ms)
    }

    /// How long a refused `SET NX` keeps its queue position.
    pub fn ticket_ms(&self, key: &[u8], client_id: ClientId) -> u64 {
        self.rule(key, client_id).filter(|_| self.has_tickets).map_or(0, |_| TICKET_MS)
    }

    /// The lease that a renewed lock gets for `ttl_ms`. Any other call has to ask for no more than this.
    pub fn lease_ms(&self, key: &[u8], client_id: ClientId, ttl_ms: Option<u64>) -> u64 {
        let rule = self.rule(key, client_id);
        let default_ms = rule.and_then(|rule| rule.default_ttl_ms).unwrap_or(DEFAULT_TTL_MS);
        let max_ms = rule.and_then(|rule| rule.max_ttl_ms).unwrap_or(MAX_TTL_MS);
        ttl_ms.unwrap_or(default_ms).min(max_ms)
    }

    /// The maximum and default lease of a `SET NX`. Only its rule applies, not the global limits.
    pub fn set_nx_lease_limits_ms(&self, key: &[u8], client_id: ClientId) -> (Option<u64>, Option<u64>) {
        let rule = self.rule(key, client_id);
        (rule.and_then(|rule| rule.max_ttl_ms), rule.and_then(|rule| rule.default_ttl_ms))
    }

    /// The limit that a rule sets on the key's queue for this client.
    pub fn queue_limit(&self, key: &[u8], client_id: ClientId) -> Option<usize> {
        self.rule(key, client_id).map(|rule| rule.queue_max).filter(|limit| *limit > 0)
    }

    /// The priority of a call that specifies none.
    pub fn default_level(&self, key: &[u8], client_id: ClientId) -> u8 {
        self.rule(key, client_id).and_then(|rule| rule.level).unwrap_or(PriorityLevel::Normal).number()
    }

    /// Builds the configuration of the node with ID `name`.
    pub fn config(&self, name: String) -> Config {
        let mut config = Config::default();
        config.nodes.id = Some(name);
        config.failover.reclaim = self.recovers;
        config.deadlock.mode = self.deadlock_mode;
        config.deadlock.victim = self.victim;
        config.promote_after = (self.promote_after_ms > 0).then(|| Duration::from_millis(self.promote_after_ms));
        (config.default_ttl, config.max_ttl) =
            (Duration::from_millis(DEFAULT_TTL_MS), Some(Duration::from_millis(MAX_TTL_MS)));
        config.lock_keys = self.rules().chain([&DEFAULT_RULE]).map(|rule| self.rule_config(rule)).collect();
        if self.has_own_replies {
            config.lock_keys.push(RuleConfig { fair: true, ..RuleConfig::for_pattern(&format!("{FAIR_PREFIX}*")) });
            let limits = UserLimitsConfig { max_priority: Some(PriorityLevel::High), ..UserLimitsConfig::default() };
            config.acl.limits.insert(LIMITED_USER.to_owned(), limits);
        }
        config.lock_keys.extend(self.has_pipelines.then(|| RuleConfig::for_pattern(&format!("{PRIVATE_PREFIX}*"))));
        let application =
            RuleConfig { fair: true, detect: Some(true), ..RuleConfig::for_pattern(&format!("{APPLICATION_PREFIX}*")) };
        config.lock_keys.extend(self.has_data.then_some(application));
        config
    }

    fn rule_config(&self, rule: &KeyRule) -> RuleConfig {
        let ticket = self.has_tickets.then(|| Duration::from_millis(TICKET_MS));
        RuleConfig {
            users: rule.users.iter().map(|user| (*user).into()).collect(),
            wait: self.set_nx_waits.then(|| Duration::from_millis(rule.wait_ms)),
            poll_ticket: ticket,
            wait_while_holding: true,
            max_ttl: rule.max_ttl_ms.map(Duration::from_millis),
            default_ttl: rule.default_ttl_ms.map(Duration::from_millis),
            max_queue: rule.queue_max,
            priority: rule.level,
            ..RuleConfig::for_pattern(rule.key)
        }
    }
}
