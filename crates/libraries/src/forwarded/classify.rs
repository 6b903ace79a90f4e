//! Tells from a command's tokens and its script whether it tries to take a lock, or may show that a key is one.

use std::cell::Cell;

use lockgate_core::decimal::parse_decimal;
use lockgate_core::detect::{Family, KeyScope};
use lockgate_core::domain::LockKey;
use lockgate_core::fair::{is_redisson_token, is_token};
use lockgate_locks::value::set_nx_lease_ms;
use lockgate_node::settings::{LockKeyRule, RuleEffect};
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_resp::commands::set_nx::SetNxArgs;

use super::command::WriteKind;
use super::context::WriteContext;
use super::key_use::KeyUse;
use super::observation::Learning;
use super::turn::{LockAttempt, decide_turn};
use crate::detection::{LearningCall, TakeAttempt};
use crate::logic::detection::only_ends_or_extends;
use crate::logic::fair::{ScriptFacts, ScriptRole};

/// At most this many of a script's keys after the first are treated as possible locks.
const FURTHER_KEYS_MAX: usize = 256;
/// How long the attempt of a script without a lease is remembered.
const ATTEMPT_KEPT_MS: u64 = 3_600_000;

pub(super) struct Classifier<'a, 'b> {
    context: WriteContext<'a, 'b>,
    /// Set if the command is a script that takes or releases its first key, and so may do the same to the others.
    first_key_call: Cell<Option<FirstKeyCall>>,
    /// The command is known to lock all its keys, so it is followed under any rule, and the first key that has one counts as its first.
    takes_all_keys: bool,
}

#[derive(Clone, Copy)]
enum FirstKeyCall {
    Takes { script: ScriptFacts, token_arg: u8, lease_ms: Option<u64> },
    MayRelease { script: ScriptFacts, name_hash: u64 },
}

impl<'a, 'b> Classifier<'a, 'b> {
    #[inline]
    pub fn new(context: WriteContext<'a, 'b>, takes_all_keys: bool) -> Self {
        Classifier { context, first_key_call: Cell::new(None), takes_all_keys }
    }

    /// Must be called for each key of the command in order, because the first key decides how the others are classified.
    #[inline]
    pub fn classify(&self, index: usize, name: &[u8], scope: KeyScope) -> KeyUse {
        if scope == KeyScope::Unmatched || !(self.takes_all_keys || self.context.source.rules().has_fair_rules()) {
            return KeyUse::Plain;
        }
        match index == 0 || (self.takes_all_keys && self.first_key_call.get().is_none()) {
            true => self.classify_first_key(name, scope),
            false => self.classify_further_key(name, scope),
        }
    }

    fn classify_first_key(&self, name: &[u8], scope: KeyScope) -> KeyUse {
        if self.context.command.kind == WriteKind::Expire && !scope.is_declared() {
            self.record_renewal(name);
        }
        let is_set = !scope.is_declared() && self.context.command.name() == b"set";
        let set_nx = is_set.then(|| SetNxArgs::parse_set(self.context.command.parameters())).flatten();
        if set_nx.is_none() && self.context.command.tokens().is_empty() {
            return KeyUse::Plain;
        }
        let scope = set_nx.as_ref().map_or_else(|| self.scope_for_tokens(scope), |set| scope.for_tokens([set.value]));
        // Shadow mode detects too, so that it counts locks and not data.
        let applies = |(rule, effect): &(&LockKeyRule, RuleEffect)| {
            (self.takes_all_keys || rule.fair_hold_ms.is_some())
                && (*effect == RuleEffect::Enforced || scope == KeyScope::Undetected)
        };
        let Some((rule, _)) = self.context.source.rule_for(name).filter(applies) else { return KeyUse::Plain };
        let Some(set_nx) = set_nx else { return self.classify_call_with_tokens(name, scope, rule) };
        if scope == KeyScope::Undetected
            && is_token(set_nx.value)
            && let Some(lease_ms) = set_nx_lease_ms(set_nx.lease, self.context.targets.node.clock.now_unix_ms())
        {
            self.record_attempt(&LockKey::new(self.context.db, name), scope, set_nx.value, None, lease_ms);
            if self.is_frozen_by_name(name) {
                return KeyUse::FrozenAttempt { is_set_nx: true };
            }
        }
        KeyUse::Plain
    }

    #[inline]
    fn is_frozen_by_name(&self, name: &[u8]) -> bool {
        self.context.targets.node.store.freezes().find_named(self.context.db, name).is_some()
            && self.context.source.rule_for(name).is_some_and(|(_, effect)| effect == RuleEffect::Enforced)
    }

    /// A holder that only renews its lock has to be found when the family is detected, however long after its attempt that is.
    fn record_renewal(&self, name: &[u8]) {
        let WriteContext { targets, command, db, .. } = self.context;
        let clock = &targets.node.clock;
        let until =
            || Some(clock.now().plus_ms(command.renewed_lease_ms(|| clock.now_unix_ms())?.min(ATTEMPT_KEPT_MS)));
        targets.detection_table.record_renewal(db, name, until);
    }

    fn scope_for_tokens(&self, scope: KeyScope) -> KeyScope {
        scope.for_tokens(self.context.command.tokens().iter().map(|&(_, token)| token))
    }

    fn record_attempt(
        &self,
        key: &LockKey,
        scope: KeyScope,
        token: &[u8],
        script: Option<&ScriptFacts>,
        lease_ms: u64,
    ) {
        let sent_at = self.context.targets.node.clock.now();
        let client = &self.context.source.client();
        let call =
            LearningCall { learner: &self.context.targets.learner, key, further_keys: &[], scope, client, sent_at };
        call.record_attempt(token.into(), script.map(|script| script.digest), sent_at.plus_ms(lease_ms));
    }

    fn classify_call_with_tokens(&self, name: &[u8], scope: KeyScope, rule: &LockKeyRule) -> KeyUse {
        let WriteContext { targets, command, .. } = self.context;
        let is_script = command.kind == WriteKind::Script;
        let name_hash = targets.fair.table().hash(command.callee());
        // A function or a command gets the digest that its name would have as a script.
        let digest = || script_digest(if is_script { command.name() } else { b"eval" }, command.callee());
        let family =
            (scope == KeyScope::Undetected).then(|| Family::of_key(self.context.db, name).map_or(0, Family::to_hash));
        let Some(script) = targets.fair.table().classify_script(name_hash, family, || targets.node.clock.now(), digest)
        else {
            return KeyUse::Plain;
        };
        // Redisson's tokens give its scripts away before they are learnt.
        let may_take_lock = || match script.role {
            Some((role, _)) => role == ScriptRole::Lock,
            None => is_script && command.tokens().iter().any(|(_, token)| is_redisson_token(token)),
        };
        if scope == KeyScope::Undetected && self.is_frozen_by_name(name) && may_take_lock() {
            return KeyUse::FrozenAttempt { is_set_nx: false };
        }
        // A command other than a script takes no lock here. It matters only if it releases a lock that was taken through another node.
        let mut is_sampled =
            script.is_sampled && (is_script || (scope == KeyScope::Undetected && !self.context.membership.is_alone()));
        if let Some((role, shape)) = script.role
            && let Some(&(_, token)) = command.tokens().iter().find(|(at, _)| *at == shape.token_arg)
        {
            let key = LockKey::new(self.context.db, name);
            let lease_ms = shape.lease.lease_ms(|at| command.arguments().nth(at).map(|(_, arg)| arg));
            if role >= ScriptRole::Excludes && !is_redisson_token(token) {
                self.first_key_call.set(Some(FirstKeyCall::Takes { script, token_arg: shape.token_arg, lease_ms }));
            }
            if role == ScriptRole::Lock && scope.is_lock_attempt(token, lease_ms.is_some(), false) {
                if rule.detects {
                    targets.learner.on_lock_attempt(&key, token);
                }
                let attempt = LockAttempt { key, rule, token_arg: shape.token_arg, token, script: &script, lease_ms };
                return decide_turn(self.context, attempt, || self.further_locks(name));
            }
            self.record_attempt(&key, scope, token, Some(&script), lease_ms.unwrap_or(ATTEMPT_KEPT_MS));
            // A profile may recognize the key.
            is_sampled |= role == ScriptRole::Lock;
        }
        let carried = targets.detection_table.read_attempts(self.context.db, name, |attempts| {
            attempts
                .iter()
                .find(|attempt| self.may_end_attempt(attempt, &script, scope.needs_exclusion(name)))
                .map(|attempt| attempt.script)
        });
        if is_script && script.role.is_none() && (carried.is_some() || scope.has_library_locks()) {
            self.first_key_call.set(Some(FirstKeyCall::MayRelease { script, name_hash }));
        }
        if carried.is_none() && !is_sampled {
            return KeyUse::Plain;
        }
        let numbers =
            is_script.then(|| command.arguments().filter_map(|(at, arg)| Some((at, parse_decimal(arg)?))).collect());
        let further_keys = if is_script && script.role.is_none() { self.further_keys() } else { Vec::new() };
        let counts_if_late =
            is_script && scope == KeyScope::Undetected && script.role.is_none() && self.is_holders_script();
        KeyUse::Learn {
            learning: Learning { name_hash, digest: script.digest, numbers, further_keys, counts_if_late },
            is_string: carried == Some(None),
        }
    }

    fn is_holders_script(&self) -> bool {
        match self.context.command.name() {
            b"eval" => only_ends_or_extends(self.context.command.callee()),
            _ => self
                .context
                .source
                .script_text(self.context.command.callee())
                .is_some_and(|text| only_ends_or_extends(&text)),
        }
    }

    /// The command's keys after the first that a fair rule matches.
    fn further_keys(&self) -> Vec<LockKey> {
        let names = self.context.command.keys().skip(1).take(FURTHER_KEYS_MAX);
        names.filter(|name| self.context.has_fair_rule(name)).map(|name| LockKey::new(self.context.db, name)).collect()
    }

    /// The locks that a script takes besides `first`. `None` if it also has a key that must be observed in another way.
    fn further_locks(&self, first: &[u8]) -> Option<Vec<LockKey>> {
        let WriteContext { targets, source, command, db, .. } = self.context;
        let mut locks = Vec::new();
        for name in command.keys().filter(|name| *name != first) {
            match targets.detection_table.key_scope(source.rules(), db, name) {
                KeyScope::Unmatched if self.takes_all_keys => {}
                scope if matches!(self.classify_further_key(name, scope), KeyUse::FurtherKey(_)) => {
                    locks.push(LockKey::new(db, name));
                }
                _ => return None,
            }
        }
        (locks.len() <= FURTHER_KEYS_MAX).then_some(locks)
    }

    #[inline]
    fn classify_further_key(&self, name: &[u8], scope: KeyScope) -> KeyUse {
        let is_enforced = || matches!(self.context.source.rule_for(name), Some((_, RuleEffect::Enforced)));
        let has_rule = || self.context.has_fair_rule(name) || (self.takes_all_keys && is_enforced());
        match self.first_key_call.get().filter(|_| has_rule()) {
            Some(FirstKeyCall::Takes { script, token_arg, lease_ms }) => {
                let Some(&(_, token)) = self.context.command.tokens().iter().find(|(at, _)| *at == token_arg) else {
                    return KeyUse::Plain;
                };
                let is_lock_script = matches!(script.role, Some((ScriptRole::Lock, _)));
                if is_lock_script && scope.is_lock_attempt(token, lease_ms.is_some(), false) {
                    return KeyUse::FurtherKey(token_arg);
                }
                let key = LockKey::new(self.context.db, name);
                self.record_attempt(&key, scope, token, Some(&script), lease_ms.unwrap_or(ATTEMPT_KEPT_MS));
                KeyUse::Plain
            }
            Some(FirstKeyCall::MayRelease { script, name_hash })
                if self.scope_for_tokens(scope) == KeyScope::Undetected =>
            {
                let is_carried =
                    self.context.targets.detection_table.read_attempts(self.context.db, name, |attempts| {
                        attempts.iter().any(|attempt| self.may_end_attempt(attempt, &script, true)).then_some(())
                    });
                let learning = Learning {
                    name_hash,
                    digest: script.digest,
                    numbers: None,
                    further_keys: Vec::new(),
                    counts_if_late: false,
                };
                is_carried.map_or(KeyUse::Plain, |()| KeyUse::Learn { learning, is_string: true })
            }
            _ => KeyUse::Plain,
        }
    }

    /// Whether the command carries the token of `attempt`, and would show a lock by releasing it.
    fn may_end_attempt(&self, attempt: &TakeAttempt, script: &ScriptFacts, needs_exclusion: bool) -> bool {
        let may_be_lock = |digest| {
            let excludes = || {
                self.context
                    .targets
                    .fair
                    .table()
                    .script_role(&digest)
                    .is_some_and(|(role, _)| role >= ScriptRole::Excludes)
            };
            digest != script.digest && (!needs_exclusion || excludes())
        };
        self.context.command.tokens().iter().any(|&(_, token)| *token == *attempt.token)
            && attempt.script.is_none_or(may_be_lock)
    }
}
