//! Plans how the sessions forward their commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{Db, LockKey};
use lockgate_node::peers::Membership;
use lockgate_node::settings::LockKeyRules;
use lockgate_recovery::RecoveryState;
use lockgate_resp::commands::lock_scripts::script_digest;
use lockgate_store::forwarded::ObservedKey;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;

use super::classify::Classifier;
use super::command::{WriteCommand, WriteKind};
use super::context::{WriteContext, WriteSource};
use super::key_use::KeyUse;
use super::known_script::recognize_known_script;
use super::observation::{EffectTargets, KeyInterest, LockUse, Observation};
use super::plan::ReadPlanner;
use crate::fair::LockScriptCall;

pub enum WritePlan {
    Forward,
    /// The command is forwarded between reads of its keys.
    Observe(Box<Observation>),
    /// The command is a lock script that may have to be refused or delayed for the key's pollers.
    RunSerially(Box<LockScriptCall>),
}

/// Plans the commands of all sessions.
pub struct WriteObserver {
    pub(crate) membership: Arc<Membership>,
    pub(crate) recovery: Arc<RecoveryState>,
    pub(crate) targets: Arc<EffectTargets>,
}

impl WriteObserver {
    /// Whether any write can concern a lock. If not, only a command that [may take a lock](WriteCommand::may_take_lock) needs a plan.
    #[inline]
    pub fn is_active(&self, rules: &LockKeyRules) -> bool {
        let leases = self.targets.node.store.leases();
        rules.has_fair_rules()
            || leases.is_in_use()
            || leases.may_peers_have_locks()
            || self.targets.holds.started_hold_count() > 0
            || self.targets.node.store.change_hints().is_some()
    }

    /// Records that a client has subscribed to a shard channel, on which it may wait for a lock.
    pub fn on_shard_subscription(&self) {
        self.targets.fair.table.has_seen_shard_channel.store(true, Ordering::Relaxed);
    }

    /// What `rules` and the detected families say about a key.
    #[inline]
    pub fn key_scope(&self, rules: &LockKeyRules, db: Db, name: &[u8]) -> KeyScope {
        self.targets.detection_table.key_scope(rules, db, name)
    }

    /// Whether the `EVAL` or `EVALSHA` command `name` with the argument `script` runs one of the known acquire scripts in `rules`.
    #[inline]
    pub fn is_known_script(&self, rules: &LockKeyRules, name: &[u8], script: &[u8]) -> bool {
        let digest = self.targets.fair.table().script_digest(script, || script_digest(name, script));
        digest.is_some_and(|digest| rules.known_lock_scripts().contains(&digest))
    }

    /// Whether a recovery could restore a library's lock. Reads of such locks then have to wait for the recovery.
    #[inline]
    pub fn may_restore_locks(&self) -> bool {
        let leases = self.targets.node.store.leases();
        (leases.is_in_use() || leases.may_peers_have_locks()) && leases.is_recording()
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
        if !may_be_rerouted && self.targets.node.store.recovery_store().open_epoch(service, name).is_some() {
            return WritePlan::Forward;
        }
        WritePlan::Observe(Box::new(Observation::of_read(self.targets.clone(), client.clone(), LockKey::new(db, name))))
    }

    pub fn plan(&self, source: &dyn WriteSource, db: Db, command: &WriteCommand<'_>) -> WritePlan {
        if command.kind == WriteKind::WholeDatabase {
            let leases = self.targets.node.store.leases();
            return match leases.is_in_use() || leases.has_peers() || self.targets.fair.table().has_keys() {
                true => {
                    WritePlan::Observe(Box::new(Observation::of_whole_database(self.targets.clone(), source.client())))
                }
                false => WritePlan::Forward,
            };
        }
        let targets = &*self.targets;
        let membership = &*self.membership;
        let recovery = &*self.recovery;
        let context = WriteContext { targets, membership, recovery, source, db, command };
        let classifier = Classifier::new(context, recognize_known_script(context));
        let mut keys = Vec::new();
        for (index, name) in command.keys().enumerate() {
            let scope = self.key_scope(source.rules(), db, name);
            match classifier.classify(index, name, scope) {
                KeyUse::InTurn(call) => return WritePlan::RunSerially(call),
                key_use => keys.extend(ReadPlanner { context }.plan_key(name, scope, key_use)),
            }
        }
        if keys.is_empty() {
            return WritePlan::Forward;
        }
        let tokens = command.carried_values().iter().map(|&(at, token)| (at, token.into())).collect();
        let lock_use = match &keys[..] {
            [(key, interest)] if command.keys().nth(1).is_none() => find_lock_use(context, key, interest),
            [(_, first), ..] if first.attempt.is_some() => LockUse::Other,
            _ => LockUse::Unknown,
        };
        let mut observation = Observation::new(self.targets.clone(), source.client(), keys, tokens, command.kind);
        observation.lock_use = lock_use;
        WritePlan::Observe(Box::new(observation))
    }
}

/// A script's text may be unknown. But one that gets nothing besides the token of the present holder cannot be a new attempt.
fn find_lock_use(context: WriteContext<'_, '_>, key: &ObservedKey, interest: &KeyInterest) -> LockUse {
    let command = context.command;
    let is_being_taken = || context.source.has_call_on(key.key.cached_hash());
    let is_held = || key.record.is_some() || interest.own_value.is_some() || is_being_taken();
    let is_from_holder = || key.leased_tokens != 0 || (!command.carried_values().is_empty() && is_being_taken());
    match command.kind {
        _ if interest.attempt.is_some() || interest.taking.is_some_and(|attempt| attempt.is_set_nx) => LockUse::Acquire,
        WriteKind::Delete if is_held() => LockUse::Release,
        WriteKind::Expire if is_held() => LockUse::Other,
        _ if !is_from_holder() => LockUse::Unknown,
        _ if interest.taking.is_none() && command.is_likely_deletion() => LockUse::Release,
        _ => LockUse::Other,
    }
}
