//! The `[[lock_keys]]` rules, which decide by name which keys are locks, and the effect of `mode`:
//!
//! | | `on` | `shadow` | `off` |
//! |---|---|---|---|
//! | `SET NX` and known lock scripts ([`LockKeyRule::effect_on_set_nx`]) | follow the rule | forwarded and counted | forwarded |
//! | `LOCK.*` ([`LockKeyRules::allows_waiting`]) | unrestricted | unrestricted | no waiting |
//!
//! The first row uses the less active of the global mode and the rule's mode. The second uses only the global mode.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lockgate_config as config;
use lockgate_config::owner_pointer::owner_at;
use lockgate_config::{Mode, RuleReclaim};
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{LockKey, PriorityLevel, SetNxExpiry};
use lockgate_core::recovery::{KeyPolicy, Restores};
use lockgate_core::value::LockValue;
use lockgate_resp::commands::lock_scripts::LockScripts;
use lockgate_store::companion;
use parking_lot::RwLock;

use super::pattern::KeyGlob;
use crate::token_digest::OwnerSource;

/// The `[[lock_keys]]` rules in order; the first match applies. Clones share the rules' counters.
#[derive(Debug, Clone, Default)]
pub struct LockKeyRules {
    global_mode: Mode,
    rules: Vec<LockKeyRule>,
    has_fair_rules: bool,
    has_set_locks: bool,
    known_lock_scripts: Arc<LockScripts>,
}

/// One `[[lock_keys]]` entry of the configuration. Times are in milliseconds, and 0 turns a feature off.
#[derive(Debug, Clone)]
pub struct LockKeyRule {
    /// The `match` pattern as configured.
    pub name: Arc<str>,
    pattern: KeyGlob,
    /// The keys are data. Neither this rule nor a later one applies to them.
    is_data: bool,
    is_default: bool,
    /// The users that the rule applies to. Empty means all.
    users: Vec<Box<[u8]>>,
    mode: Mode,
    /// The mode for `SET NX`: the rule's mode or the global mode, whichever does less (`off` < `shadow` < `on`).
    set_nx_mode: Mode,
    rollout_percent: u64,
    /// How long a `SET NX` waits in the queue if the lock is held.
    pub set_nx_wait_ms: u64,
    /// How long a poller's retry may be held; `None` unless the rule is `fair`.
    pub fair_hold_ms: Option<u64>,
    /// The rule's keys are data until they are detected as locks.
    pub detects: bool,
    /// A `SET` without `NX` or `XX` is an acquire.
    pub set_acquires: bool,
    restores: Restores,
    skips_guard: bool,
    /// The JSON pointer to the owner in a value.
    owner_pointer: Option<Arc<str>>,
    pub default_priority: Option<PriorityLevel>,
    /// How long a client that polls with `SET NX` keeps its queue position between polls.
    pub poller_reservation_ms: u64,
    /// A connection that holds a lock may wait for another.
    pub wait_while_holding: bool,
    /// `SET NX` bypasses the queue and is forwarded unchanged.
    pub bypasses_queue: bool,
    /// A waiting `SET NX` ends when another command arrives on its connection.
    pub stops_wait_on_command: bool,
    pub(crate) max_ttl_ms: Option<u64>,
    /// The lease for calls that specify none.
    pub(crate) default_ttl_ms: Option<u64>,
    /// Most waiters of one key on this node.
    pub max_waiters: Option<u64>,
    /// The cap on a hold's total duration, including renewals.
    pub(crate) max_hold_ms: Option<u64>,
    /// How long an `EPHEMERAL` lock outlasts its connection.
    pub(crate) release_delay_ms: u64,
    pub counts: Arc<RuleCounts>,
}

/// The effect of a rule on a key that it matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleEffect {
    Enforced,
    /// `SET NX` is forwarded unchanged, and only counted for the shadow mode estimates.
    Shadow,
    /// The rule is off, or the key is not among the `percent` of keys that the rule covers.
    Disabled,
}

/// A rule's counters since it was loaded.
#[derive(Debug, Default)]
pub struct RuleCounts {
    pub intercepted_set_nx: AtomicU64,
}

impl LockKeyRules {
    /// Compiles `rules` with the global mode `on`.
    pub fn from_config(rules: &[config::RuleConfig]) -> Self {
        LockKeyRules::with_global_mode(Mode::On, rules)
    }

    /// Compiles `rules` with the global mode `general`.
    pub fn with_global_mode(general: Mode, rules: &[config::RuleConfig]) -> Self {
        let has_fair_rules = rules.iter().any(|rule| rule.fair);
        let has_set_locks = rules.iter().any(|rule| rule.set_acquires);
        let rules = rules.iter().map(|rule| LockKeyRule::from_config(rule, general)).collect();
        LockKeyRules { global_mode: general, rules, has_fair_rules, has_set_locks, known_lock_scripts: Arc::default() }
    }

    #[must_use]
    pub fn with_scripts(self, scripts: LockScripts) -> Self {
        LockKeyRules { known_lock_scripts: Arc::new(scripts), ..self }
    }

    /// The known scripts of lock libraries, which are treated like a `SET NX`.
    pub fn known_lock_scripts(&self) -> &LockScripts {
        &self.known_lock_scripts
    }

    pub fn global_mode(&self) -> Mode {
        self.global_mode
    }

    pub fn allows_waiting(&self) -> bool {
        self.global_mode != Mode::Off
    }

    /// The rules whose pattern matches the key `name`, up to the first which says that it is data.
    #[inline]
    fn matching(&self, name: &[u8]) -> impl Iterator<Item = &LockKeyRule> {
        self.rules.iter().filter(move |rule| rule.pattern.matches(name)).take_while(|rule| !rule.is_data)
    }

    /// Whether no rule says what the key is, neither a lock nor data. Reserved keys need none.
    pub fn is_unnamed(&self, name: &[u8]) -> bool {
        !self.rules.iter().any(|rule| rule.pattern.matches(name)) && !companion::is_reserved_key(name)
    }

    /// The first rule that matches the key `name` and the upstream `user`. Reserved keys match none.
    pub fn find(&self, name: &[u8], user: &[u8]) -> Option<&LockKeyRule> {
        self.matching(name).find(|rule| rule.applies_to_user(user)).filter(|_| !companion::is_reserved_key(name))
    }

    /// Like [`LockKeyRules::find`], but only if the rule has an effect on a library's lock in that key.
    #[inline]
    pub fn find_effective(&self, name: &[u8], user: &[u8]) -> Option<(&LockKeyRule, RuleEffect)> {
        let rule = self.find(name, user).filter(|rule| !rule.bypasses_queue)?;
        Some((rule, rule.effect_on_set_nx(name))).filter(|(_, effect)| *effect != RuleEffect::Disabled)
    }

    /// Like [`LockKeyRules::find`], but only if the rule is enforced for `LOCK.*` on that key.
    pub(crate) fn find_enforced(&self, name: &[u8], user: &[u8]) -> Option<&LockKeyRule> {
        self.find(name, user).filter(|rule| rule.is_enforced(name))
    }

    /// Whether any rule declares the key to be a lock, regardless of its mode and users.
    pub fn matches(&self, name: &[u8]) -> bool {
        self.scope(name).is_declared()
    }

    /// What the rules say about the key, regardless of their modes and users. A rule that detects gives [`KeyScope::Undetected`].
    #[inline]
    pub fn scope(&self, name: &[u8]) -> KeyScope {
        let mut scope = KeyScope::Unmatched;
        for rule in self.matching(name) {
            scope = scope.max(match rule.fair_hold_ms {
                _ if rule.detects => KeyScope::Undetected,
                Some(_) => KeyScope::DeclaredFair,
                None => KeyScope::Declared,
            });
            if !rule.detects && rule.users.is_empty() {
                break;
            }
        }
        if scope == KeyScope::Unmatched || companion::is_reserved_key(name) { KeyScope::Unmatched } else { scope }
    }

    /// The rules that apply to the key for some user.
    pub fn all_matching(&self, name: &[u8]) -> impl Iterator<Item = &LockKeyRule> {
        let mut is_reachable = !companion::is_reserved_key(name);
        self.matching(name).take_while(move |rule| std::mem::replace(&mut is_reachable, !rule.users.is_empty()))
    }

    /// Whether a `SET NX` of some user on this key goes through the lock engine.
    #[inline]
    pub fn is_intercepted(&self, name: &[u8]) -> bool {
        let intercepts =
            |rule: &LockKeyRule| !rule.bypasses_queue && rule.effect_on_set_nx(name) == RuleEffect::Enforced;
        self.all_matching(name).any(intercepts) || self.is_set_lock(name)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    #[inline]
    pub fn has_fair_rules(&self) -> bool {
        self.has_fair_rules
    }

    #[inline]
    pub fn has_set_locks(&self) -> bool {
        self.has_set_locks
    }

    /// The rule that makes a plain `SET` of `user` an acquire. A rule that detects does not hide it.
    pub fn find_set_acquires(&self, name: &[u8], user: &[u8]) -> Option<&LockKeyRule> {
        let rule = self.declaring_rules(name).find(|rule| rule.applies_to_user(user));
        rule.filter(|rule| rule.enforces_set(name))
    }

    /// Whether a plain `SET` of some user on this key is an acquire.
    pub fn is_set_lock(&self, name: &[u8]) -> bool {
        self.has_set_locks && self.declaring_rules(name).any(|rule| rule.enforces_set(name))
    }

    /// Whether a rule declares the key by a pattern that does not match every key.
    pub fn is_declared_by_name(&self, name: &[u8]) -> bool {
        self.declaring_rules(name).any(|rule| rule.name.bytes().any(|byte| byte != b'*'))
    }

    /// Whether only a default rule declares the key. Nobody has then said that it is a lock, so a string without an expiry may be data.
    pub fn is_declared_by_default(&self, name: &[u8]) -> bool {
        self.declaring_rules(name).next().is_some_and(|rule| rule.is_default)
    }

    /// A rule that declares the key goes before one that detects it.
    fn recovery_policy(&self, name: &[u8]) -> KeyPolicy {
        let rule = self.declaring_rules(name).next().or_else(|| self.all_matching(name).next());
        KeyPolicy {
            restores: rule.map(|rule| rule.restores).unwrap_or_default(),
            skips_guard: rule.is_some_and(|rule| rule.skips_guard),
            is_set_lock: self.is_set_lock(name),
        }
    }

    fn has_recovery_policies(&self) -> bool {
        self.rules.iter().any(|rule| rule.set_acquires || rule.skips_guard || rule.restores != Restores::default())
    }

    /// The rules without `detect` that apply to the key for some user.
    fn declaring_rules(&self, name: &[u8]) -> impl Iterator<Item = &LockKeyRule> {
        let mut is_reachable = !companion::is_reserved_key(name);
        let matching = self.matching(name).filter(|rule| !rule.detects);
        matching.take_while(move |rule| std::mem::replace(&mut is_reachable, !rule.users.is_empty()))
    }

    /// The pointer to the owner in the key's value. Any matching rule counts, so that neither a mode nor an earlier rule reveals the value.
    pub fn owner_pointer(&self, name: &[u8]) -> Option<&Arc<str>> {
        self.rules.iter().find_map(|rule| rule.owner_pointer.as_ref().filter(|_| rule.pattern.matches(name)))
    }

    /// Whether a lock in this key is of no use unless all of its value is read.
    pub fn has_long_locks(&self, name: &[u8]) -> bool {
        self.is_set_lock(name) || self.owner_pointer(name).is_some()
    }

    fn has_owner_pointers(&self) -> bool {
        self.rules.iter().any(|rule| rule.owner_pointer.is_some())
    }

    pub fn has_detecting_rules(&self) -> bool {
        self.rules.iter().any(|rule| rule.detects)
    }

    /// All rules but those for data.
    pub fn all(&self) -> impl Iterator<Item = &LockKeyRule> {
        self.rules.iter().filter(|rule| !rule.is_data)
    }

    fn lowest_limit_ms(&self) -> u64 {
        self.rules.iter().flat_map(|rule| [rule.max_ttl_ms, rule.max_hold_ms]).flatten().min().unwrap_or(u64::MAX)
    }

    /// Whether any rule lets a `SET NX` wait.
    pub(crate) fn lets_set_nx_wait(&self) -> bool {
        self.rules.iter().any(|rule| rule.set_nx_wait_ms > 0)
    }
}

impl LockKeyRule {
    /// The lease of a `SET NX` under this rule: `default_ttl` if the command has no expiry, capped at `max_ttl`. The global TTL settings
    /// apply only to `LOCK.*`.
    ///
    /// `at_ms` is the latest Unix time at which the lock can be granted. An absolute expiry is capped only if it is too far away even then,
    /// so an earlier grant can exceed `max_ttl` by up to the wait time.
    pub fn set_nx_lease(&self, requested: SetNxExpiry, at_ms: u64) -> SetNxExpiry {
        let max_ms = [self.max_ttl_ms, self.max_hold_ms].into_iter().flatten().min();
        let cap = |ms: u64| max_ms.map_or(ms, |max| ms.min(max)).max(1);
        match (requested, max_ms) {
            (SetNxExpiry::Never, _) => self.default_ttl_ms.map_or(requested, |ms| SetNxExpiry::AfterMs(cap(ms))),
            (SetNxExpiry::AfterMs(ms), _) => SetNxExpiry::AfterMs(cap(ms)),
            (SetNxExpiry::AtUnixMs(until), Some(max)) if until > at_ms.saturating_add(max) => {
                SetNxExpiry::AfterMs(cap(max))
            }
            (SetNxExpiry::AtUnixMs(_), _) => requested,
        }
    }

    fn from_config(rule: &config::RuleConfig, general: Mode) -> Self {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        LockKeyRule {
            name: rule.pattern.as_str().into(),
            pattern: KeyGlob::new(rule.pattern.as_bytes()),
            is_data: rule.data,
            is_default: rule.is_default(),
            users: rule.users.iter().map(|user| user.as_bytes().into()).collect(),
            mode: rule.mode,
            set_nx_mode: rule.mode.max(general),
            rollout_percent: rule.percent as u64,
            set_nx_wait_ms: rule.wait.map_or(0, ms),
            fair_hold_ms: rule.fair.then(|| rule.fair_hold.map_or(0, ms)),
            detects: rule.detects(),
            set_acquires: rule.set_acquires,
            restores: match rule.restores() {
                RuleReclaim::Expiring => Restores::Expiring,
                RuleReclaim::All => Restores::All,
                RuleReclaim::None => Restores::None,
            },
            skips_guard: !rule.restart_guard,
            owner_pointer: rule.owner.as_deref().map(Arc::from),
            default_priority: rule.priority,
            poller_reservation_ms: rule.poll_ticket.map_or(0, ms),
            wait_while_holding: rule.wait_while_holding,
            bypasses_queue: rule.barge,
            stops_wait_on_command: rule.yields,
            max_ttl_ms: rule.max_ttl.map(ms),
            default_ttl_ms: rule.default_ttl.map(ms),
            max_waiters: (rule.max_queue > 0).then_some(rule.max_queue as u64),
            max_hold_ms: rule.max_hold.map(ms),
            release_delay_ms: rule.release_delay.map_or(0, ms),
            counts: Arc::default(),
        }
    }

    /// The rule's effect on a `SET NX` or a known lock script for the matching key `name`.
    pub fn effect_on_set_nx(&self, name: &[u8]) -> RuleEffect {
        self.effect_in_mode(self.set_nx_mode, name)
    }

    /// Whether the rule applies to `LOCK.*` commands on the matching key `name`.
    pub fn is_enforced(&self, name: &[u8]) -> bool {
        self.effect_in_mode(self.mode, name) == RuleEffect::Enforced
    }

    fn enforces_set(&self, name: &[u8]) -> bool {
        self.set_acquires && self.effect_on_set_nx(name) == RuleEffect::Enforced
    }

    fn effect_in_mode(&self, mode: Mode, name: &[u8]) -> RuleEffect {
        match mode {
            Mode::Off => RuleEffect::Disabled,
            _ if self.rollout_percent < 100 && rollout_bucket(name) >= self.rollout_percent => RuleEffect::Disabled,
            Mode::Shadow => RuleEffect::Shadow,
            Mode::On => RuleEffect::Enforced,
        }
    }

    fn applies_to_user(&self, user: &[u8]) -> bool {
        self.users.is_empty() || self.users.iter().any(|one| &**one == user)
    }
}

impl RuleCounts {
    pub fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Maps a key to 0..100, identically on all nodes and across restarts, so that `percent` selects the same keys everywhere. The FNV-1a hash
/// is mixed, because its low bits are biased.
fn rollout_bucket(name: &[u8]) -> u64 {
    let hash = name
        .iter()
        .fold(0xCBF2_9CE4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3));
    let mixed = (hash ^ hash >> 33).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    (mixed >> 32) % 100
}

/// A shared handle to the active rules, which SIGHUP can replace.
#[derive(Debug, Clone)]
pub struct ReloadableRules(Arc<ActiveRules>);

#[derive(Debug)]
struct ActiveRules {
    rules: RwLock<LockKeyRules>,
    version: AtomicU64,
    lets_set_nx_wait: AtomicBool,
    has_owner_pointers: AtomicBool,
    has_recovery_policies: AtomicBool,
    lowest_limit_ms: AtomicU64,
}

impl Default for ReloadableRules {
    fn default() -> Self {
        ReloadableRules::new(LockKeyRules::from_config(&config::Config::default().lock_keys))
    }
}

impl ReloadableRules {
    pub fn new(rules: LockKeyRules) -> Self {
        let lets_set_nx_wait = AtomicBool::new(rules.lets_set_nx_wait());
        ReloadableRules(Arc::new(ActiveRules {
            lets_set_nx_wait,
            has_owner_pointers: AtomicBool::new(rules.has_owner_pointers()),
            has_recovery_policies: AtomicBool::new(rules.has_recovery_policies()),
            lowest_limit_ms: AtomicU64::new(rules.lowest_limit_ms()),
            rules: RwLock::new(rules),
            version: AtomicU64::new(0),
        }))
    }

    pub fn matches(&self, name: &[u8]) -> bool {
        self.read(|rules| rules.matches(name))
    }

    /// The pattern of the rule that applies to the key `name` and the upstream `user`.
    pub fn matching_pattern(&self, name: &[u8], user: &[u8]) -> Option<Arc<str>> {
        self.read(|rules| rules.find(name, user).map(|rule| rule.name.clone()))
    }

    pub fn global_mode(&self) -> Mode {
        self.read(LockKeyRules::global_mode)
    }

    /// Whether any rule lets a `SET NX` wait. Takes no lock.
    pub fn lets_set_nx_wait(&self) -> bool {
        self.0.lets_set_nx_wait.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn owner_pointer(&self, key: &LockKey) -> Option<Arc<str>> {
        let has_pointers = self.0.has_owner_pointers.load(Ordering::Relaxed);
        has_pointers.then(|| self.read(|rules| rules.owner_pointer(key.lock_name()).cloned())).flatten()
    }

    /// The lowest `max_ttl` or `max_hold` of any rule, or `u64::MAX`. Takes no lock.
    #[inline]
    pub(crate) fn lowest_limit_ms(&self) -> u64 {
        self.0.lowest_limit_ms.load(Ordering::Relaxed)
    }

    /// Takes no lock while all rules have the default.
    #[inline]
    pub(crate) fn recovery_policy(&self, name: &[u8]) -> KeyPolicy {
        let has_policies = self.0.has_recovery_policies.load(Ordering::Relaxed);
        if has_policies { self.read(|rules| rules.recovery_policy(name)) } else { KeyPolicy::default() }
    }

    /// The owner that is shown for a lock with `value`.
    pub fn owner_of<'a>(&self, key: &LockKey, value: &'a [u8]) -> Cow<'a, [u8]> {
        LockValue::parse(value).map_or_else(|| self.owner_of_set_nx(key, value), |fields| fields.owner.into())
    }

    /// Like [`Self::owner_of`], for the log.
    pub fn logged_owner_of(&self, key: &LockKey, value: &[u8]) -> Vec<u8> {
        let source = OwnerSource::of_hold(LockValue::parse(value).map(|fields| fields.fence));
        source.to_logged(self.read(|rules| rules.scope(key.lock_name())), &self.owner_of(key, value)).into_owned()
    }

    /// Like [`Self::owner_of`], for a value that no `LOCK.*` command has written.
    #[inline]
    pub fn owner_of_set_nx<'a>(&self, key: &LockKey, value: &'a [u8]) -> Cow<'a, [u8]> {
        self.owner_pointer(key).map_or(value.into(), |pointer| owner_at(&pointer, value).into())
    }

    /// Calls `read` with the active rules, under a read lock.
    pub fn read<T>(&self, read: impl FnOnce(&LockKeyRules) -> T) -> T {
        read(&self.0.rules.read())
    }

    pub fn replace(&self, rules: LockKeyRules) {
        let mut current = self.0.rules.write();
        self.0.lets_set_nx_wait.store(rules.lets_set_nx_wait(), Ordering::Relaxed);
        self.0.has_owner_pointers.store(rules.has_owner_pointers(), Ordering::Relaxed);
        self.0.has_recovery_policies.store(rules.has_recovery_policies(), Ordering::Relaxed);
        self.0.lowest_limit_ms.store(rules.lowest_limit_ms(), Ordering::Relaxed);
        *current = rules;
        self.0.version.fetch_add(1, Ordering::Release);
    }

    /// Increases whenever the rules are replaced, so that cached copies can be invalidated.
    pub fn version(&self) -> u64 {
        self.0.version.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(globs: &[&str]) -> Vec<config::RuleConfig> {
        globs.iter().map(|glob| config::RuleConfig::for_pattern(glob)).collect()
    }

    #[test]
    fn the_default_rules_know_the_names_that_lock_libraries_use() {
        let keys = ReloadableRules::default();
        for name in ["lock:", "locks:a", "redlock:x", "orders:1:lock", ":lock"] {
            assert!(keys.matches(name.as_bytes()), "{name}");
        }
        for name in ["", "lock", "my:lock:", "LOCK:a"] {
            assert!(!keys.matches(name.as_bytes()), "{name}");
        }
    }

    #[test]
    fn the_first_rule_that_matches_counts() {
        let mut both = rules(&["lock:fast:*", "lock:*"]);
        both[0].mode = Mode::Off;
        both[1].wait = Some(Duration::from_secs(5));
        let rules = LockKeyRules::from_config(&both);
        assert_eq!(rules.find(b"lock:a", b"default").map(|rule| rule.set_nx_wait_ms), Some(5000));
        assert_eq!(rules.find(b"lock:fast:a", b"default").map(|rule| &*rule.name), Some("lock:fast:*"));
        assert!(rules.find_enforced(b"lock:fast:a", b"default").is_none());
        assert!(rules.matches(b"lock:fast:a"), "it is a lock all the same");
        assert!(rules.find(b"data", b"default").is_none());
        assert!(rules.lets_set_nx_wait());
    }

    #[test]
    fn a_rule_for_data_hides_its_keys_from_the_later_rules() {
        let mut all = rules(&["user:1:lock", "*:lock"]);
        all.insert(1, config::RuleConfig::for_data("user:*"));
        let rules = LockKeyRules::from_config(&all);
        for (name, is_lock) in [(&b"user:1:lock"[..], true), (b"user:2:lock", false), (b"job:lock", true)] {
            let found = [rules.find(name, b"").is_some(), rules.matches(name), rules.is_intercepted(name)];
            assert_eq!(found, [is_lock; 3], "{}", name.escape_ascii());
            assert!(!rules.is_unnamed(name));
        }
        assert!(rules.is_unnamed(b"job"));
    }

    #[test]
    fn a_rule_with_users_applies_only_to_them() {
        let mut both = rules(&["lock:*", "*"]);
        both[0].users = vec!["ann".into(), "bob".into()];
        let rules = LockKeyRules::from_config(&both);
        assert_eq!(rules.find(b"lock:a", b"bob").map(|rule| &*rule.name), Some("lock:*"));
        assert_eq!(rules.find(b"lock:a", b"default").map(|rule| &*rule.name), Some("*"));
    }

    #[test]
    fn reserved_keys_match_no_rule() {
        let rules = LockKeyRules::from_config(&rules(&["*"]));
        assert!(rules.find(b"lockgate:fence", b"default").is_none() && !rules.matches(b"lockgate:fence"));
        assert!(rules.find(b"lockgate", b"default").is_some());
    }

    #[test]
    fn percent_selects_a_stable_share_of_keys() {
        let mut one = rules(&["*"]);
        for percent in [0, 1, 25, 50, 99, 100] {
            one[0].percent = percent;
            let rules = LockKeyRules::from_config(&one);
            let is_enforced = |name: &str| rules.find_enforced(name.as_bytes(), b"").is_some();
            let count = (0..10_000).filter(|i| is_enforced(&format!("lock:{i}"))).count();
            assert!(count.abs_diff(percent * 100) < 150, "{percent} % of 10,000 keys are {count}");
        }
        // Other nodes and later versions have to agree on these.
        assert_eq!([b"lock:1", b"lock:2", b"lock:3"].map(|name| rollout_bucket(name)), [94, 5, 50]);
    }

    #[test]
    fn a_shadow_rule_only_counts() {
        let mut one = rules(&["*"]);
        one[0].mode = Mode::Shadow;
        assert_eq!(
            LockKeyRules::from_config(&one).find(b"a", b"").map(|rule| rule.effect_on_set_nx(b"a")),
            Some(RuleEffect::Shadow)
        );
        assert!(LockKeyRules::from_config(&one).find_enforced(b"a", b"").is_none());
    }

    #[test]
    fn the_global_mode_limits_every_rule() {
        let mut two = rules(&["a", "b"]);
        two[1].mode = Mode::Shadow;
        let effect = |general, name: &[u8]| {
            let rules = LockKeyRules::with_global_mode(general, &two);
            let is_enforced = rules.find_enforced(name, b"").is_some();
            (rules.find(name, b"").map(|rule| rule.effect_on_set_nx(name)), is_enforced, rules.allows_waiting())
        };
        assert_eq!(effect(Mode::On, b"a"), (Some(RuleEffect::Enforced), true, true));
        assert_eq!(effect(Mode::Shadow, b"a"), (Some(RuleEffect::Shadow), true, true));
        assert_eq!(effect(Mode::Off, b"a"), (Some(RuleEffect::Disabled), true, false));
        assert_eq!(effect(Mode::On, b"b"), (Some(RuleEffect::Shadow), false, true));
        assert_eq!(effect(Mode::Off, b"b"), (Some(RuleEffect::Disabled), false, false));
    }

    #[test]
    fn every_handle_sees_new_rules_at_once() {
        let matching = |glob| ReloadableRules::new(LockKeyRules::from_config(&[config::RuleConfig::for_pattern(glob)]));
        let keys = matching("a");
        let other = matching("b");
        let handle = keys.clone();
        let before = handle.version();
        keys.replace(other.read(LockKeyRules::clone));
        assert!(handle.version() > before && handle.matches(b"b") && !handle.matches(b"a"));
    }
}
