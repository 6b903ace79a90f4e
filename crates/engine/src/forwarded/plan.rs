//! Decides which keys of a forwarded command are read around it, and how much of them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::decimal::parse_decimal;
use lockgate_core::detect::{Family, KeyScope};
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::fair::wake_channel::{MessageLibrary, is_writer_token};
use lockgate_core::fair::{
    Contender, ContenderId, ScriptFacts, ScriptRole, Turn, delay_limit_ms, is_redisson_token, is_token,
};
use lockgate_core::reclaim::{KnownLock, Snapshot};
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_store::Store;
use lockgate_store::forwarded::{HoldEvidence, KeyRead, ObservedKey};
use lockgate_store::reclaim::ReadForm;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;

use super::command::{Taking, WriteCommand, WriteKind};
use super::observation::{EffectTargets, Grants, KeyInterest, Learning, Observation};
use crate::clock::Clock;
use crate::detection::{DetectionTable, Learner, LearningCall, TakeAttempt};
use crate::fair::{FairKeys, LockScriptCall, ScriptAttempt};
use crate::hold_id::HoldId;
use crate::holds::Holds;
use crate::peers::Membership;
use crate::reclaim_state::ReclaimState;
use crate::settings::{LockKeyRule, LockKeyRules, RuleEffect};
use crate::value::set_nx_lease_ms;

/// A profile is recognized by this many members.
const PROFILE_MEMBERS: usize = 4;
/// Further keys of one script are not taken for locks.
const FURTHER_KEYS_MAX: usize = 256;
/// How long the attempt of a script without a lease is remembered.
const ATTEMPT_KEPT_MS: u64 = 3_600_000;

/// The session that sends a command.
pub trait WriteSource {
    fn rules(&self) -> &LockKeyRules;

    /// The rule that applies to `key` for the session's user, unless it is disabled.
    fn rule_for(&self, key: &[u8]) -> Option<(&LockKeyRule, RuleEffect)>;

    /// Whether the session has a lock call in flight on the key with this [`LockKey::hash_of`].
    fn has_call_on(&self, key_hash: u64) -> bool;

    fn client(&self) -> Arc<EventClient>;

    /// Whether the session can answer a lock script without running it.
    fn can_refuse_script(&self) -> bool;

    /// Whether the reply to a forwarded command is seen. A script's refusal can be imitated only after that.
    fn can_observe_reply(&self) -> bool;

    /// Whether the connection has sent a command such as `BLPOP` since its last retry of a lock.
    fn follows_blocking_command(&self) -> bool;
}

pub enum WritePlan {
    Forward,
    /// The command is forwarded between reads of its keys.
    Observe(Box<Observation>),
    /// The command is a lock script that may have to be refused or delayed for the key's pollers.
    RunSerially(Box<LockScriptCall>),
}

/// Plans the commands of all sessions.
pub struct WriteObserver {
    pub(crate) clock: Clock,
    pub(crate) store: Arc<Store>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) fair: Arc<FairKeys>,
    pub(crate) learner: Arc<Learner>,
    pub(crate) detection_table: Arc<DetectionTable>,
    pub(crate) reclaim: Arc<ReclaimState>,
    pub(crate) targets: Arc<EffectTargets>,
}

impl WriteObserver {
    /// Whether any write can concern a lock. Until then only a command that [may take one](WriteCommand::may_take_lock) needs a plan.
    #[inline]
    pub fn is_active(&self, rules: &LockKeyRules) -> bool {
        let leases = self.store.leases();
        rules.has_fair_rules()
            || leases.is_in_use()
            || leases.may_peers_have_locks()
            || self.holds.started_hold_count() > 0
            || self.store.change_hints().is_some()
    }

    /// Records that a client has subscribed to a shard channel, on which it may wait for a lock.
    pub fn on_shard_subscription(&self) {
        self.fair.table.has_seen_shard_channel.store(true, Ordering::Relaxed);
    }

    /// What `rules` and the detected families say about a key.
    #[inline]
    pub fn key_scope(&self, rules: &LockKeyRules, db: Db, name: &[u8]) -> KeyScope {
        self.detection_table.key_scope(rules, db, name)
    }

    /// Whether the `EVAL` or `EVALSHA` command `name` with the argument `script` runs one of the known acquire scripts in `rules`.
    #[inline]
    pub fn is_known_script(&self, rules: &LockKeyRules, name: &[u8], script: &[u8]) -> bool {
        let digest = self.fair.table().script_digest(script, || script_digest(name, script));
        digest.is_some_and(|digest| rules.known_lock_scripts().contains(&digest))
    }

    /// Whether a recovery could restore a library's lock, so that reads of one have to wait for it.
    #[inline]
    pub fn may_restore_locks(&self) -> bool {
        let leases = self.store.leases();
        (leases.is_in_use() || leases.may_peers_have_locks()) && leases.gate().is_some()
    }

    /// Whether `name` can be a library's lock.
    #[inline]
    pub fn is_library_key(&self, rules: &LockKeyRules, db: Db, name: &[u8]) -> bool {
        rules.is_intercepted(name) && self.key_scope(rules, db, name).has_library_locks()
    }

    /// Plans a read of a [library's key](Self::is_library_key). `service` is Lockgate's own caller. A read that `may_be_rerouted` can end
    /// up on another master than the one that is open now.
    pub fn plan_read(
        &self,
        service: &LinkCaller,
        client: &Arc<EventClient>,
        (db, name): (Db, &[u8]),
        may_be_rerouted: bool,
    ) -> WritePlan {
        if !may_be_rerouted && self.store.reclaim_store().open_epoch(service, name).is_some() {
            return WritePlan::Forward;
        }
        WritePlan::Observe(Box::new(Observation::of_read(self.targets.clone(), client.clone(), LockKey::new(db, name))))
    }

    pub fn plan(&self, source: &dyn WriteSource, db: Db, command: &WriteCommand<'_>) -> WritePlan {
        if command.kind == WriteKind::WholeDatabase {
            let leases = self.store.leases();
            return match leases.is_in_use() || leases.has_peers() || self.fair.table().has_keys() {
                true => {
                    WritePlan::Observe(Box::new(Observation::of_whole_database(self.targets.clone(), source.client())))
                }
                false => WritePlan::Forward,
            };
        }
        let planner = Planner { observer: self, source, db, command, first_key_call: Cell::new(None) };
        let mut keys = Vec::new();
        for (index, name) in command.keys().enumerate() {
            let scope = self.key_scope(source.rules(), db, name);
            let script = match index {
                0 if scope != KeyScope::Unmatched && source.rules().has_fair_rules() => {
                    planner.plan_first_key(name, scope)
                }
                0 => ScriptPlan::None,
                _ => planner.plan_further_key(name, scope),
            };
            match script {
                ScriptPlan::InTurn(call) => return WritePlan::RunSerially(call),
                script => keys.extend(planner.plan_key(name, scope, script)),
            }
        }
        if keys.is_empty() {
            return WritePlan::Forward;
        }
        let tokens = command.carried_values().iter().map(|&(at, token)| (at, token.into())).collect();
        WritePlan::Observe(Box::new(Observation::new(
            self.targets.clone(),
            source.client(),
            keys,
            tokens,
            command.kind,
        )))
    }
}

/// What a fair rule needs to know about a key of a command.
enum ScriptPlan {
    None,
    /// A lock script tries to take the key with the token that is this argument.
    Attempt(u8, Box<ScriptAttempt>),
    InTurn(Box<LockScriptCall>),
    /// That script may also take this key, which is not its first, as a string.
    FurtherKey(u8),
    /// The command may show that the key is a lock. `is_string` means that it is known to be no hash or sorted set.
    Learn {
        learning: Learning,
        is_string: bool,
    },
}

impl ScriptPlan {
    fn takes_key(&self) -> bool {
        matches!(self, ScriptPlan::Attempt(..) | ScriptPlan::FurtherKey(_))
    }
}

/// What this node knows about its own hold on a key.
#[derive(Default)]
struct OwnHold {
    /// It has a lease or a hold, or is about to.
    exists: bool,
    /// The value of the hold, if that is believed to be held.
    value: Option<Arc<[u8]>>,
    /// A bit for each of the command's tokens that is the value of the lease, or one of its members.
    leased_tokens: u32,
    /// Set if there is a lease: whether it is a hash or sorted set.
    is_collection: Option<bool>,
    /// The number of the lock's record, if the lock has time left.
    lock_number: Option<u64>,
}

struct Planner<'a, 'b> {
    observer: &'a WriteObserver,
    source: &'a dyn WriteSource,
    db: Db,
    command: &'a WriteCommand<'b>,
    /// Set if the command is a script that takes or releases its first key, and so may do the same to the others.
    first_key_call: Cell<Option<FirstKeyCall>>,
}

#[derive(Clone, Copy)]
enum FirstKeyCall {
    Takes { script: ScriptFacts, token_arg: u8, lease_ms: Option<u64> },
    MayRelease { script: ScriptFacts, name_hash: u64 },
}

impl Planner<'_, '_> {
    fn plan_first_key(&self, name: &[u8], scope: KeyScope) -> ScriptPlan {
        let is_set = !scope.is_declared() && self.command.name() == b"set";
        let set_nx = is_set.then(|| SetNxArgs::parse_set(self.command.parameters())).flatten();
        if set_nx.is_none() && self.command.tokens().is_empty() {
            return ScriptPlan::None;
        }
        let scope = set_nx.as_ref().map_or_else(|| self.scope_for_tokens(scope), |set| scope.for_tokens([set.value]));
        // Shadow mode detects too, so that it counts locks and not data.
        let applies = |(rule, effect): &(&LockKeyRule, RuleEffect)| {
            rule.fair_hold_ms.is_some() && (*effect == RuleEffect::Enforced || scope == KeyScope::Undetected)
        };
        let Some((rule, _)) = self.source.rule_for(name).filter(applies) else { return ScriptPlan::None };
        let Some(set_nx) = set_nx else { return self.plan_call_with_tokens(name, scope, rule) };
        if scope == KeyScope::Undetected
            && is_token(set_nx.value)
            && let Some(lease_ms) = set_nx_lease_ms(set_nx.lease, self.observer.clock.now_unix_ms())
        {
            self.record_attempt(&LockKey::new(self.db, name), scope, set_nx.value, None, lease_ms);
        }
        ScriptPlan::None
    }

    fn scope_for_tokens(&self, scope: KeyScope) -> KeyScope {
        scope.for_tokens(self.command.tokens().iter().map(|&(_, token)| token))
    }

    fn record_attempt(
        &self,
        key: &LockKey,
        scope: KeyScope,
        token: &[u8],
        script: Option<&ScriptFacts>,
        lease_ms: u64,
    ) {
        let sent_at = self.observer.clock.now();
        let client = &self.source.client();
        let call = LearningCall { learner: &self.observer.learner, key, further_keys: &[], scope, client, sent_at };
        call.record_attempt(token.into(), script.map(|script| script.digest), sent_at.plus_ms(lease_ms));
    }

    fn plan_call_with_tokens(&self, name: &[u8], scope: KeyScope, rule: &LockKeyRule) -> ScriptPlan {
        let Planner { observer, command, .. } = *self;
        let is_script = command.kind == WriteKind::Script;
        let name_hash = observer.fair.table().hash(command.callee());
        // A function or a command gets the digest that its name would have as a script.
        let digest = || script_digest(if is_script { command.name() } else { b"eval" }, command.callee());
        let family = (scope == KeyScope::Undetected).then(|| Family::of_key(self.db, name).map_or(0, Family::to_hash));
        let Some(script) = observer.fair.table().classify_script(name_hash, family, || observer.clock.now(), digest)
        else {
            return ScriptPlan::None;
        };
        // Another command takes no lock, so it matters only if it releases one that another node has seen taken.
        let mut is_sampled =
            script.is_sampled && (is_script || (scope == KeyScope::Undetected && !observer.membership.is_alone()));
        if let Some((role, shape)) = script.role
            && let Some(&(_, token)) = command.tokens().iter().find(|(at, _)| *at == shape.token_arg)
        {
            let key = LockKey::new(self.db, name);
            let lease_ms = shape.lease.lease_ms(|at| command.arguments().nth(at).map(|(_, arg)| arg));
            if role >= ScriptRole::Excludes && !is_redisson_token(token) {
                self.first_key_call.set(Some(FirstKeyCall::Takes { script, token_arg: shape.token_arg, lease_ms }));
            }
            if role == ScriptRole::Lock && scope.is_lock_attempt(token, lease_ms.is_some(), false) {
                return self.plan_attempt(key, rule, (shape.token_arg, token), &script, lease_ms);
            }
            self.record_attempt(&key, scope, token, Some(&script), lease_ms.unwrap_or(ATTEMPT_KEPT_MS));
            // A profile may recognize the key.
            is_sampled |= role == ScriptRole::Lock;
        }
        let carried = observer.detection_table.read_attempts(self.db, name, |attempts| {
            attempts
                .iter()
                .find(|attempt| self.may_end_attempt(attempt, &script, scope.needs_exclusion(name)))
                .map(|attempt| attempt.script)
        });
        if is_script && script.role.is_none() && (carried.is_some() || scope.has_library_locks()) {
            self.first_key_call.set(Some(FirstKeyCall::MayRelease { script, name_hash }));
        }
        if carried.is_none() && !is_sampled {
            return ScriptPlan::None;
        }
        let numbers =
            is_script.then(|| command.arguments().filter_map(|(at, arg)| Some((at, parse_decimal(arg)?))).collect());
        let further_keys = if is_script && script.role.is_none() { self.further_keys(|_, _| true) } else { Vec::new() };
        ScriptPlan::Learn {
            learning: Learning { name_hash, digest: script.digest, numbers, further_keys },
            is_string: carried == Some(None),
        }
    }

    /// The command's keys after the first that a fair rule matches, and that `is_selected` accepts.
    fn further_keys(&self, is_selected: impl Fn(&[u8], KeyScope) -> bool) -> Vec<LockKey> {
        let is_candidate = |name: &&[u8]| {
            self.has_fair_rule(name) && is_selected(name, self.observer.key_scope(self.source.rules(), self.db, name))
        };
        let names = self.command.keys().skip(1).take(FURTHER_KEYS_MAX);
        names.filter(is_candidate).map(|name| LockKey::new(self.db, name)).collect()
    }

    fn has_fair_rule(&self, name: &[u8]) -> bool {
        self.source.rule_for(name).is_some_and(|(rule, _)| rule.fair_hold_ms.is_some())
    }

    #[inline]
    fn plan_further_key(&self, name: &[u8], scope: KeyScope) -> ScriptPlan {
        match self.first_key_call.get().filter(|_| self.has_fair_rule(name)) {
            Some(FirstKeyCall::Takes { script, token_arg, lease_ms }) => {
                let Some(&(_, token)) = self.command.tokens().iter().find(|(at, _)| *at == token_arg) else {
                    return ScriptPlan::None;
                };
                let is_lock_script = matches!(script.role, Some((ScriptRole::Lock, _)));
                if is_lock_script && scope.is_lock_attempt(token, lease_ms.is_some(), false) {
                    return ScriptPlan::FurtherKey(token_arg);
                }
                let key = LockKey::new(self.db, name);
                self.record_attempt(&key, scope, token, Some(&script), lease_ms.unwrap_or(ATTEMPT_KEPT_MS));
                ScriptPlan::None
            }
            Some(FirstKeyCall::MayRelease { script, name_hash })
                if self.scope_for_tokens(scope) == KeyScope::Undetected =>
            {
                let is_carried = self.observer.detection_table.read_attempts(self.db, name, |attempts| {
                    attempts.iter().any(|attempt| self.may_end_attempt(attempt, &script, true)).then_some(())
                });
                let learning = Learning { name_hash, digest: script.digest, numbers: None, further_keys: Vec::new() };
                is_carried.map_or(ScriptPlan::None, |()| ScriptPlan::Learn { learning, is_string: true })
            }
            _ => ScriptPlan::None,
        }
    }

    /// Whether the command carries the token of `attempt`, and would show a lock by releasing it.
    fn may_end_attempt(&self, attempt: &TakeAttempt, script: &ScriptFacts, needs_exclusion: bool) -> bool {
        let may_be_lock = |digest| {
            let excludes = || {
                self.observer.fair.table().script_role(&digest).is_some_and(|(role, _)| role >= ScriptRole::Excludes)
            };
            digest != script.digest && (!needs_exclusion || excludes())
        };
        self.command.tokens().iter().any(|&(_, token)| *token == *attempt.token)
            && attempt.script.is_none_or(may_be_lock)
    }

    fn plan_attempt(
        &self,
        key: LockKey,
        rule: &LockKeyRule,
        (token_arg, token): (u8, &[u8]),
        script: &ScriptFacts,
        lease_ms: Option<u64>,
    ) -> ScriptPlan {
        let fair = self.observer.fair.table();
        if rule.detects {
            self.observer.learner.on_lock_attempt(&key, token);
        }
        let is_reader =
            !is_writer_token(token) && self.command.tokens().iter().any(|(_, other)| is_writer_token(other));
        let id = ContenderId { is_reader, ..ContenderId::new(token, Some(&script.digest)) };
        let (contender, turn) = fair
            .find_contender(key.cached_hash(), token, || id, || self.observer.clock.now())
            .unwrap_or((Contender { id, first_attempt: None, has_retried: false }, Turn::First));
        // Redisson's further keys belong to its lock. Another script may do other work in them, which must not be left out.
        let key_count = if is_redisson_token(token) { 1 } else { self.command.keys().count() };
        let untested_key_count = (key_count > 1 && !script.takes_all_keys).then_some(key_count);
        let attempt = ScriptAttempt {
            token: token.into(),
            contender,
            pollers_max: rule.max_waiters,
            script: *script,
            untested_key_count,
        };
        let is_retry = contender.first_attempt.is_some();
        let delay_ms = if is_retry { delay_limit_ms(rule.fair_hold_ms.unwrap_or(0), lease_ms) } else { 0 };
        let follows_blocking_command = is_retry && self.source.follows_blocking_command();
        let needs_watcher =
            || is_retry && MessageLibrary::of_token(token).is_some() && fair.needs_watcher(key.cached_hash());
        // A release may be news to this node when its message has already woken the client, so only a timer's retry passes unread.
        let may_run =
            turn == Turn::First || (turn == Turn::Passes && is_retry && fair.has_timed_pollers(key.cached_hash()));
        if !self.source.can_refuse_script()
            || untested_key_count.is_some()
            || (self.source.can_observe_reply()
                && may_run
                && delay_ms == 0
                && !follows_blocking_command
                && !needs_watcher())
        {
            return ScriptPlan::Attempt(token_arg, Box::new(attempt));
        }

        let is_taken = |name: &[u8], scope| matches!(self.plan_further_key(name, scope), ScriptPlan::FurtherKey(_));
        let further_keys = self.further_keys(is_taken);
        if 1 + further_keys.len() < key_count {
            return ScriptPlan::Attempt(token_arg, Box::new(attempt));
        }
        ScriptPlan::InTurn(Box::new(LockScriptCall {
            fair: self.observer.fair.clone(),
            key,
            further_keys,
            attempt,
            lease_ms,
            delay_ms,
            follows_blocking_command,
        }))
    }

    /// `None` if nothing has to be read, as for all data.
    #[inline]
    fn plan_key(&self, name: &[u8], scope: KeyScope, script: ScriptPlan) -> Option<(ObservedKey, KeyInterest)> {
        let Planner { observer, command, .. } = *self;
        let key_hash = LockKey::hash_of(self.db, name);
        let is_library_key = scope.has_library_locks() && self.source.rules().is_intercepted(name);
        let own = self.own_hold(name, key_hash, is_library_key);
        if !is_library_key && !own.exists && matches!(script, ScriptPlan::None) {
            return None;
        }
        if command.kind != WriteKind::Other {
            observer.store.change_hints().inspect(|hints| hints.add_unanswered(name));
        }
        let has_peers = observer.store.leases().may_peers_have_locks();
        let is_held_elsewhere =
            is_library_key && (has_peers || (!scope.is_declared() && observer.detection_table.is_adopting()));
        let is_enforced = || self.source.rule_for(name).is_some_and(|(_, effect)| effect == RuleEffect::Enforced);
        let hold_evidence =
            is_library_key.then(|| self.hold_evidence(name, scope, &own, &script)).flatten().filter(|_| is_enforced());
        let is_named = || is_library_key && self.source.rules().is_declared_by_name(name);
        // The lock that the command releases may have outlived its node.
        let may_release_orphan = || command.kind == WriteKind::Conditional && is_named();
        let may_have_hold = own.exists || is_held_elsewhere || hold_evidence.is_some() || may_release_orphan();
        let may_be_collection = may_have_hold && self.may_edit_collection_lock(name, &own, &script);
        let may_change_hold = may_be_collection || (may_have_hold && command.can_change_string());
        // Under a rule that names its keys, a write is also recorded so that a later `EXPIRE` is known to be one on data.
        let is_recorded = observer.store.leases().gate().is_some()
            && (may_change_hold
                || own.exists
                || hold_evidence.is_some()
                || (is_named() && (command.can_change_string() || command.can_edit_collection())));
        let (has_pollers, has_script_holder) = self.fair_interest(key_hash);
        let (mut before, mut after) = match may_change_hold {
            true if may_be_collection => self.reads_of_collection(&own, has_peers),
            true => self.reads_of_hold(&own, self.source.rules().has_long_locks(name)),
            false => (KeyRead::Nothing, KeyRead::Nothing),
        };
        if has_script_holder || (has_pollers && !own.exists) {
            after = if own.is_collection == Some(false) { after.max(KeyRead::Value) } else { KeyRead::Content(0) };
        }
        let form = self.read_form(&own, may_be_collection, &script);
        let mut interest = KeyInterest {
            may_change_hold,
            is_recorded,
            own_value: own.value,
            own_lease: own.exists.then(|| observer.holds.table().fenced_lease(key_hash)).flatten(),
            has_fair_state: has_pollers || has_script_holder,
            grants: hold_evidence.map_or(Grants::Never, |_| self.grants(scope, &script)),
            unproven_script: is_recorded.then(|| self.unproven_script(&script)).flatten(),
            ..KeyInterest::new(scope)
        };
        (before, after) = self.add_script_reads(script, &mut interest, (before, after));
        let needs_number_only_if_changed = interest.unproven_script.is_some();
        let is_before_only_compared = needs_number_only_if_changed && before == KeyRead::Nothing;
        if needs_number_only_if_changed {
            after = after.max(before).max(KeyRead::ValueStart);
            before = after;
        }
        let key = || ObservedKey {
            needs_number_only_if_changed,
            is_before_only_compared,
            key: LockKey::new(self.db, name),
            before,
            after,
            epoch: None,
            form,
            leased_tokens: own.leased_tokens,
            is_leased_collection: own.is_collection == Some(true),
            lock_number: own.lock_number,
            hold_evidence,
        };
        (is_recorded || after > KeyRead::Nothing).then(|| (key(), interest))
    }

    /// Whether a command that may take or renew a lock can grant it.
    fn grants(&self, scope: KeyScope, script: &ScriptPlan) -> Grants {
        match self.command.taking() {
            Some(Taking::ByScript) if scope.is_declared() || script.takes_key() => Grants::UnlessHeld,
            Some(Taking::ByScript | Taking::ByRenewal) => Grants::Never,
            Some(Taking::IfAbsent) | None => Grants::Maybe,
        }
    }

    /// The hash of the command's script or function, unless that is known to change locks.
    #[inline]
    fn unproven_script(&self, script: &ScriptPlan) -> Option<u64> {
        let name_hash = self.observer.fair.table().hash(self.command.script()?);
        (!script.takes_key() && !self.observer.targets.writing_scripts.contains(name_hash)).then_some(name_hash)
    }

    /// Adds what a fair rule needs to know to `interest`, and returns the reads before and after the command that show it too.
    #[inline]
    fn add_script_reads(
        &self,
        script: ScriptPlan,
        interest: &mut KeyInterest,
        (before, after): (KeyRead, KeyRead),
    ) -> (KeyRead, KeyRead) {
        let token_index = |token_arg| self.command.tokens().iter().position(|&(at, _)| at == token_arg);
        match script {
            ScriptPlan::Attempt(token_arg, attempt) => {
                let after = if attempt.script.takes_string { KeyRead::Value } else { KeyRead::Content(0) };
                interest.attempt = token_index(token_arg).map(|index| (index, attempt));
                (KeyRead::Nothing, after)
            }
            ScriptPlan::FurtherKey(token_arg) => {
                interest.further_token = token_index(token_arg);
                (KeyRead::Nothing, after.max(KeyRead::ValueStart))
            }
            // The holder of a string that this node has granted is known, and nobody else can take it.
            ScriptPlan::Learn { .. } if interest.own_value.is_some() => (before, after),
            ScriptPlan::Learn { learning, is_string } => {
                interest.learning = Some(learning);
                match is_string {
                    true => (KeyRead::Value, after.max(KeyRead::Value)),
                    false => (KeyRead::Content(0), after.max(KeyRead::Content(PROFILE_MEMBERS))),
                }
            }
            ScriptPlan::None | ScriptPlan::InTurn(_) => (before, after),
        }
    }

    /// What the key most likely has after the command.
    fn read_form(&self, own: &OwnHold, may_be_collection: bool, script: &ScriptPlan) -> ReadForm {
        let command = self.command;
        match own.is_collection {
            _ if command.kind == WriteKind::Delete => ReadForm::Absent,
            _ if matches!(script, ScriptPlan::Attempt(_, attempt) if attempt.script.takes_string) => ReadForm::String,
            Some(false) if own.leased_tokens != 0 && command.is_likely_deletion() => ReadForm::Absent,
            Some(false) => ReadForm::String,
            None if !may_be_collection && command.is_likely_deletion() => ReadForm::String,
            _ => ReadForm::Any,
        }
    }

    /// Whether the key has pollers, and whether it has the token of a lock script, if the command can free it.
    #[inline]
    fn fair_interest(&self, key_hash: u64) -> (bool, bool) {
        let table = self.observer.fair.table();
        let may_free = !matches!(self.command.kind, WriteKind::Other | WriteKind::Expire) && table.has_keys();
        if may_free { table.interest_in(key_hash) } else { (false, false) }
    }

    /// What would show that the command has taken or renewed a lock on a key that can have libraries' locks.
    fn hold_evidence(&self, name: &[u8], scope: KeyScope, own: &OwnHold, script: &ScriptPlan) -> Option<HoldEvidence> {
        let (observer, rules) = (self.observer, self.source.rules());
        observer.store.leases().gate()?;
        let taking = self.command.taking();
        // A renewal cannot be told from a write to data, unless the key's name says so. That matters only once a lock has lost its node.
        let has_orphans = || observer.reclaim.may_have_orphaned_locks(observer.clock.now_unix_ms());
        match taking {
            _ if rules.is_set_lock(name) && self.command.kind != WriteKind::Delete => {
                return Some(HoldEvidence::String);
            }
            None => return None,
            Some(Taking::IfAbsent) if scope.is_declared() => return Some(HoldEvidence::Exists),
            Some(Taking::IfAbsent) => return Some(HoldEvidence::AnyToken(scope.token_form())),
            Some(Taking::ByScript) if rules.is_declared_by_name(name) => return Some(HoldEvidence::Exists),
            Some(Taking::ByRenewal) if scope == KeyScope::Declared && self.command.kind == WriteKind::Expire => {
                return Some(HoldEvidence::String);
            }
            Some(Taking::ByRenewal) if rules.is_declared_by_name(name) => return Some(HoldEvidence::Renewal),
            Some(Taking::ByRenewal) if !own.exists && has_orphans() => {
                return Some(HoldEvidence::AnyToken(scope.token_form()));
            }
            Some(Taking::ByScript | Taking::ByRenewal) => {}
        }
        let values = if scope.is_declared() { self.command.carried_values() } else { self.command.tokens() };
        let known = match script {
            ScriptPlan::Attempt(token_arg, _) | ScriptPlan::FurtherKey(token_arg) => {
                values.iter().position(|(at, _)| at == token_arg)
            }
            _ => own.value.as_ref().and_then(|own| values.iter().position(|&(_, value)| *value == **own)),
        };
        match known {
            Some(index) => Some(HoldEvidence::StoredToken { mask: 1 << index }),
            None => {
                let fits = values.iter().map(|(_, value)| scope.token_form().fits(value));
                let mask = fits.enumerate().map(|(index, fits)| u32::from(fits) << index).sum();
                (mask != 0).then_some(HoldEvidence::KeptToken { mask })
            }
        }
    }

    #[inline]
    fn own_hold(&self, name: &[u8], key_hash: u64, is_library_key: bool) -> OwnHold {
        let observer = self.observer;
        let leases = observer.store.leases();
        let read = |lock: KnownLock<'_>| {
            (lock.value.map(Arc::<[u8]>::from), (lock.until > leases.now()).then_some(lock.number))
        };
        let lock = leases.is_in_use().then(|| leases.read_lock(key_hash, self.db, name, read)).flatten();
        // With reclaim, any hold on another key is in the ledger.
        let may_have_hold =
            lock.is_some() || is_library_key || (leases.gate().is_none() && observer.holds.started_hold_count() > 0);
        let hold = may_have_hold.then(|| observer.holds.table().held_id(key_hash, || observer.clock.now())).flatten();
        if lock.is_none() && hold.is_none() {
            return OwnHold { exists: self.source.has_call_on(key_hash), ..OwnHold::default() };
        }
        let tokens = || self.command.carried_values().iter().map(|&(_, token)| token);
        let is_held = |value: &[u8]| hold == Some(HoldId::from_value(value)) && !self.source.has_call_on(key_hash);
        let (lease, lock_number) = lock.unwrap_or_default();
        let snapshot = lease.as_deref().and_then(Snapshot::parse);
        // An unprotected lock has no lease, and its release has to be logged too.
        let is_leased = |token: &[u8]| match (&snapshot, &lease) {
            (Some(lock), _) => lock.get(token).is_some(),
            (None, Some(value)) => **value == *token,
            (None, None) => is_held(token),
        };
        OwnHold {
            exists: true,
            leased_tokens: tokens().enumerate().map(|(index, token)| u32::from(is_leased(token)) << index).sum(),
            is_collection: lease.is_some().then_some(snapshot.is_some()),
            lock_number,
            value: lease
                .filter(|value| is_held(value))
                .or_else(|| tokens().find(|token| is_held(token)).map(Arc::from)),
        }
    }

    /// Whether the key may be a lock in a hash or sorted set, whose content has to be read.
    fn may_edit_collection_lock(&self, name: &[u8], own: &OwnHold, script: &ScriptPlan) -> bool {
        let removes_members = self.command.kind == WriteKind::Conditional && !self.command.can_change_string();
        own.is_collection == Some(true)
            || removes_members
            || (own.value.is_none()
                && !matches!(script, ScriptPlan::FurtherKey(_))
                && self.observer.fair.table().may_have_collection_locks()
                && self.command.can_edit_collection()
                && self.has_fair_rule(name))
    }

    fn reads_of_collection(&self, own: &OwnHold, has_peers: bool) -> (KeyRead, KeyRead) {
        // Without the read, only the release of a leased holder is logged. The lease lacks one that has come through a peer, around
        // Lockgate, or by a call whose reply was lost.
        let names_only_leased = own.leased_tokens.trailing_ones() as usize >= self.command.possible_members().len();
        let knows_holders = own.is_collection == Some(true) && !has_peers && names_only_leased;
        let before = match self.command.kind {
            WriteKind::Expire | WriteKind::Other => KeyRead::Nothing,
            _ if knows_holders => KeyRead::Nothing,
            _ => KeyRead::Content(0),
        };
        (before, KeyRead::Content(0))
    }

    /// The reads that show whether the command has ended, changed or extended a hold on a string.
    fn reads_of_hold(&self, own: &OwnHold, is_long: bool) -> (KeyRead, KeyRead) {
        let has_tokens = !self.command.tokens().is_empty();
        // A value that is not this node's, and that the command does not name, may be large.
        let value = if has_tokens || own.exists || is_long { KeyRead::Value } else { KeyRead::ValueStart };
        let carried = self.command.carried_values();
        // Without the read, only the release of a leased token is logged. The lease is later than the hold if the key was overwritten.
        let is_carried = |value: &[u8]| own.leased_tokens != 0 && carried.iter().any(|&(_, token)| token == value);
        let is_value_known = own.value.as_ref().is_some_and(|value| carried.is_empty() || is_carried(value));
        let before = match self.command.kind {
            WriteKind::Expire | WriteKind::Other => KeyRead::Nothing,
            _ if is_value_known => KeyRead::Nothing,
            _ => value,
        };
        (before, if self.command.kind == WriteKind::Delete && !own.exists { KeyRead::Expiry } else { value })
    }
}
