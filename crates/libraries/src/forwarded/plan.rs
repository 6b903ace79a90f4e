//! Decides which keys of a forwarded command are read around it, and how much of them.

use lockgate_core::detect::KeyScope;
use lockgate_core::domain::LockKey;
use lockgate_core::fair::is_token;
use lockgate_node::settings::RuleEffect;
use lockgate_store::forwarded::{HoldEvidence, KeyRead, ObservedKey};
use lockgate_store::recovery::ReadForm;

use super::command::{Taking, WriteKind};
use super::context::WriteContext;
use super::evidence::choose_evidence;
use super::key_use::KeyUse;
use super::observation::{GrantAbility, KeyAttempt, KeyInterest};
use super::own_hold::OwnHold;
use crate::admission::Stops;

/// A profile is recognized by this many members.
const PROFILE_MEMBERS: usize = 4;

pub(super) struct ReadPlanner<'a, 'b> {
    pub context: WriteContext<'a, 'b>,
}

impl ReadPlanner<'_, '_> {
    /// `None` if nothing has to be read, as for all data.
    #[inline]
    pub fn plan_key(&self, name: &[u8], scope: KeyScope, key_use: KeyUse) -> Option<(ObservedKey, KeyInterest)> {
        let WriteContext { targets, command, .. } = self.context;
        let key_hash = LockKey::hash_of(self.context.db, name);
        let is_library_key = scope.has_library_locks() && self.context.source.rules().is_intercepted(name);
        let own = OwnHold::find(self.context, name, key_hash, is_library_key);
        if !is_library_key && !own.exists && matches!(key_use, KeyUse::Plain) {
            return None;
        }
        if command.kind != WriteKind::Other {
            targets.node.store.change_hints().inspect(|hints| hints.add_unanswered(name));
        }
        let has_peers = targets.node.store.leases().may_peers_have_locks();
        let is_held_elsewhere =
            is_library_key && (has_peers || (!scope.is_declared() && targets.detection_table.is_adopting()));
        let hold_evidence = is_library_key.then(|| self.enforced_evidence(name, scope, &own, &key_use)).flatten();
        let is_named = || is_library_key && self.context.source.rules().is_declared_by_name(name);
        // The lock that the command releases may have outlived its node.
        let may_release_orphan = || command.kind == WriteKind::Conditional && is_named();
        let may_have_hold = own.exists || is_held_elsewhere || hold_evidence.is_some() || may_release_orphan();
        let may_be_collection = may_have_hold && self.may_edit_collection_lock(name, &own, &key_use);
        let may_change_hold = may_be_collection || (may_have_hold && command.can_change_string());
        // Under a rule that names its keys, a write is also recorded so that a later `EXPIRE` is known to be one on data.
        let is_recorded = targets.node.store.leases().is_recording()
            && (may_change_hold
                || own.exists
                || hold_evidence.is_some()
                || (is_named() && (command.can_change_string() || command.can_edit_collection())));
        let (has_pollers, has_script_holder) = self.fair_interest(key_hash);
        let (mut before, mut after) = match may_change_hold {
            true if may_be_collection => self.reads_of_collection(&own, has_peers),
            true => self.reads_of_hold(&own, self.context.source.rules().has_long_locks(name)),
            false => (KeyRead::Nothing, KeyRead::Nothing),
        };
        if self.needs_earlier_expiry(name, hold_evidence) {
            before = before.max(KeyRead::Expiry);
        }
        if has_script_holder || (has_pollers && !own.exists) {
            after = if own.is_collection == Some(false) { after.max(KeyRead::Value) } else { KeyRead::Content(0) };
        }
        let form = self.read_form(&own, may_be_collection, &key_use);
        let mut interest = KeyInterest {
            may_change_hold,
            is_recorded,
            own_value: own.value,
            own_lease: own.exists.then(|| targets.holds.table().fenced_lease(key_hash)).flatten(),
            has_fair_state: has_pollers || has_script_holder,
            grants: hold_evidence.map_or(GrantAbility::Never, |_| self.grants(scope, &key_use)),
            taking: self.attempt(name, hold_evidence, &key_use),
            unproven_script: is_recorded.then(|| self.unproven_script(&key_use)).flatten(),
            ..KeyInterest::new(scope)
        };
        (before, after) = self.add_script_reads(key_use, &mut interest, (before, after));
        let needs_number_only_if_changed = interest.unproven_script.is_some();
        let is_before_only_compared = needs_number_only_if_changed && before == KeyRead::Nothing;
        if needs_number_only_if_changed {
            after = after.max(before).max(KeyRead::ValueStart);
            before = after;
        }
        let key = || ObservedKey {
            needs_number_only_if_changed,
            is_before_only_compared,
            key: LockKey::new(self.context.db, name),
            before,
            after,
            epoch: None,
            form,
            leased_tokens: own.leased_tokens,
            is_leased_collection: own.is_collection == Some(true),
            record: own.record,
            hold_evidence,
        };
        (is_recorded || after > KeyRead::Nothing).then(|| (key(), interest))
    }

    /// A script is read before anyway, unless the key is known to be held.
    #[inline]
    fn needs_earlier_expiry(&self, name: &[u8], hold_evidence: Option<HoldEvidence>) -> bool {
        match hold_evidence {
            Some(HoldEvidence::Created) => true,
            Some(HoldEvidence::Exists) => {
                self.context.command.taking_of(name) == Some(Taking::IfAbsent)
                    && self.context.source.rules().is_declared_by_default(name)
            }
            _ => false,
        }
    }

    #[inline]
    fn enforced_evidence(&self, name: &[u8], scope: KeyScope, own: &OwnHold, key_use: &KeyUse) -> Option<HoldEvidence> {
        let is_enforced =
            || self.context.source.rule_for(name).is_some_and(|(_, effect)| effect == RuleEffect::Enforced);
        choose_evidence(self.context, name, scope, own, key_use).filter(|_| is_enforced())
    }

    #[inline]
    fn attempt(&self, name: &[u8], hold_evidence: Option<HoldEvidence>, key_use: &KeyUse) -> Option<KeyAttempt> {
        let command = self.context.command;
        let is_set = || matches!(command.name(), b"set" | b"setnx");
        let creates_lock = || {
            let is_lock = match hold_evidence {
                Some(HoldEvidence::Exists) => true,
                Some(HoldEvidence::AnyToken(form)) => {
                    is_set() && command.parameters().nth(1).is_some_and(|value| is_token(value) && form.fits(value))
                }
                _ => false,
            };
            is_lock && command.taking_of(name) == Some(Taking::IfAbsent)
        };
        match *key_use {
            KeyUse::FrozenAttempt { is_set_nx } => Some(KeyAttempt { stops: Stops::NamedFreeze, is_set_nx }),
            _ if key_use.takes_key() => Some(KeyAttempt { stops: Stops::All, is_set_nx: false }),
            _ => creates_lock()
                .then(|| KeyAttempt { stops: if is_set() { Stops::All } else { Stops::Guard }, is_set_nx: true }),
        }
    }

    /// Whether a command that may take or renew a lock can grant it.
    fn grants(&self, scope: KeyScope, key_use: &KeyUse) -> GrantAbility {
        match self.context.command.taking() {
            Some(Taking::ByScript) if scope.is_declared() || key_use.takes_key() => GrantAbility::UnlessHeld,
            Some(Taking::ByScript | Taking::ByRenewal) => GrantAbility::Never,
            Some(Taking::IfAbsent) | None => GrantAbility::Maybe,
        }
    }

    /// The hash of the command's script or function, unless it is known to change locks.
    #[inline]
    fn unproven_script(&self, key_use: &KeyUse) -> Option<u64> {
        let name_hash = self.context.targets.fair.table().hash(self.context.command.script()?);
        (!key_use.takes_key() && !self.context.targets.writing_scripts.contains(name_hash)).then_some(name_hash)
    }

    /// Adds what a fair rule needs to know to `interest`, and returns the reads before and after the command that show it too.
    #[inline]
    fn add_script_reads(
        &self,
        key_use: KeyUse,
        interest: &mut KeyInterest,
        (before, after): (KeyRead, KeyRead),
    ) -> (KeyRead, KeyRead) {
        let token_index = |token_arg| self.context.command.tokens().iter().position(|&(at, _)| at == token_arg);
        match key_use {
            KeyUse::Attempt(token_arg, attempt) => {
                let after = if attempt.script.takes_string { KeyRead::Value } else { KeyRead::Content(0) };
                interest.attempt = token_index(token_arg).map(|index| (index, attempt));
                (KeyRead::Nothing, after)
            }
            KeyUse::FurtherKey(token_arg) => {
                interest.further_token = token_index(token_arg);
                (KeyRead::Nothing, after.max(KeyRead::ValueStart))
            }
            // The holder of a string that this node has granted is known, and nobody else can take it.
            KeyUse::Learn { .. } if interest.own_value.is_some() => (before, after),
            KeyUse::Learn { learning, is_string } => {
                interest.learning = Some(learning);
                match is_string {
                    true => (KeyRead::Value, after.max(KeyRead::Value)),
                    false => (KeyRead::Content(0), after.max(KeyRead::Content(PROFILE_MEMBERS))),
                }
            }
            KeyUse::FrozenAttempt { .. } => (before, after.max(KeyRead::Expiry)),
            KeyUse::Plain | KeyUse::InTurn(_) => (before, after),
        }
    }

    /// What the key most likely has after the command.
    fn read_form(&self, own: &OwnHold, may_be_collection: bool, key_use: &KeyUse) -> ReadForm {
        let command = self.context.command;
        match own.is_collection {
            _ if command.kind == WriteKind::Delete => ReadForm::Absent,
            _ if matches!(key_use, KeyUse::Attempt(_, attempt) if attempt.script.takes_string) => ReadForm::String,
            Some(false) if own.leased_tokens != 0 && command.is_likely_deletion() => ReadForm::Absent,
            Some(false) => ReadForm::String,
            None if !may_be_collection && command.is_likely_deletion() => ReadForm::String,
            _ => ReadForm::Any,
        }
    }

    /// Whether the key has pollers, and whether it has the token of a lock script, if the command can free it.
    #[inline]
    fn fair_interest(&self, key_hash: u64) -> (bool, bool) {
        let table = self.context.targets.fair.table();
        let may_free = !matches!(self.context.command.kind, WriteKind::Other | WriteKind::Expire) && table.has_keys();
        if may_free { table.interest_in(key_hash) } else { (false, false) }
    }

    /// Whether the key may be a lock in a hash or sorted set, whose content has to be read.
    fn may_edit_collection_lock(&self, name: &[u8], own: &OwnHold, key_use: &KeyUse) -> bool {
        let removes_members =
            self.context.command.kind == WriteKind::Conditional && !self.context.command.can_change_string();
        own.is_collection == Some(true)
            || removes_members
            || (own.value.is_none()
                && !matches!(key_use, KeyUse::FurtherKey(_))
                && self.context.targets.fair.table().may_have_collection_locks()
                && self.context.command.can_edit_collection()
                && self.context.has_fair_rule(name))
    }

    fn reads_of_collection(&self, own: &OwnHold, has_peers: bool) -> (KeyRead, KeyRead) {
        // Without the read, only the release of a leased holder is logged. The lease lacks one that has come through a peer, around
        // Lockgate, or by a call whose reply was lost.
        let names_only_leased =
            own.leased_tokens.trailing_ones() as usize >= self.context.command.possible_members().len();
        let knows_holders = own.is_collection == Some(true) && !has_peers && names_only_leased;
        let before = match self.context.command.kind {
            WriteKind::Expire | WriteKind::Other => KeyRead::Nothing,
            _ if knows_holders => KeyRead::Nothing,
            _ => KeyRead::Content(0),
        };
        (before, KeyRead::Content(0))
    }

    /// The reads that show whether the command has ended, changed or extended a hold on a string.
    fn reads_of_hold(&self, own: &OwnHold, is_long: bool) -> (KeyRead, KeyRead) {
        let has_tokens = !self.context.command.tokens().is_empty();
        // A value that is not this node's, and that the command does not name, may be large.
        let value = if has_tokens || own.exists || is_long { KeyRead::Value } else { KeyRead::ValueStart };
        let carried = self.context.command.carried_values();
        // Without the read, only the release of a leased token is logged. The lease is later than the hold if the key was overwritten.
        let is_carried = |value: &[u8]| own.leased_tokens != 0 && carried.iter().any(|&(_, token)| token == value);
        let is_value_known = own.value.as_ref().is_some_and(|value| carried.is_empty() || is_carried(value));
        let before = match self.context.command.kind {
            WriteKind::Expire | WriteKind::Other => KeyRead::Nothing,
            _ if is_value_known => KeyRead::Nothing,
            _ => value,
        };
        (before, if self.context.command.kind == WriteKind::Delete && !own.exists { KeyRead::Expiry } else { value })
    }
}
