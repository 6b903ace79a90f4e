//! Chooses what the reads around a command have to show for its key to become a lock of this node.

use lockgate_core::detect::KeyScope;
use lockgate_store::forwarded::HoldEvidence;

use super::command::{Taking, WriteKind};
use super::context::WriteContext;
use super::key_use::KeyUse;
use super::own_hold::OwnHold;

/// What would show that the command has taken or renewed a lock on a key that can have libraries' locks.
pub(super) fn choose_evidence(
    context: WriteContext<'_, '_>,
    name: &[u8],
    scope: KeyScope,
    own: &OwnHold,
    key_use: &KeyUse,
) -> Option<HoldEvidence> {
    let targets = context.targets;
    let rules = context.source.rules();
    if !targets.node.store.leases().is_recording() {
        return None;
    }
    let taking = context.command.taking_of(name);
    let is_detected = matches!(scope, KeyScope::Detected(_));
    // Only the key's name or the form of its family's tokens tells a renewal from a write to data. Under a rule that declares all keys
    // there is neither, so a renewal counts there only once a lock has lost its node.
    let has_orphans = || context.recovery.may_have_orphaned_locks(targets.node.clock.now_unix_ms());
    let listed_string =
        || if rules.is_declared_by_default(name) { HoldEvidence::ExpiringString } else { HoldEvidence::String };
    match taking {
        _ if rules.is_set_lock(name) && context.command.kind != WriteKind::Delete => {
            return Some(HoldEvidence::String);
        }
        // A string in such a key is listed, whichever command has written it.
        None | Some(Taking::ByRenewal)
            if scope == KeyScope::Declared && rules.is_declared_by_name(name) && context.command.may_write_string() =>
        {
            return Some(listed_string());
        }
        // The client has seen whether the key exists.
        None if scope.is_declared() && context.source.is_watching(name) && context.command.sets_string() => {
            return rules.is_declared_by_name(name).then_some(HoldEvidence::Created);
        }
        None => return None,
        Some(Taking::IfAbsent) if scope.is_declared() => return Some(HoldEvidence::Exists),
        Some(Taking::IfAbsent) => return Some(HoldEvidence::AnyToken(scope.token_form())),
        Some(Taking::ByScript) if rules.is_declared_by_name(name) => return Some(HoldEvidence::Exists),
        Some(Taking::ByRenewal) if scope == KeyScope::Declared && context.command.kind == WriteKind::Expire => {
            return Some(listed_string());
        }
        Some(Taking::ByRenewal) if rules.is_declared_by_name(name) => return Some(HoldEvidence::Renewal),
        Some(Taking::ByRenewal) if !own.exists && (is_detected || has_orphans()) => {
            return Some(HoldEvidence::AnyToken(scope.token_form()));
        }
        Some(Taking::ByScript | Taking::ByRenewal) => {}
    }
    let values = if scope.is_declared() { context.command.carried_values() } else { context.command.tokens() };
    let known = match key_use {
        KeyUse::Attempt(token_arg, _) | KeyUse::FurtherKey(token_arg) => {
            values.iter().position(|(at, _)| at == token_arg)
        }
        _ => own.value.as_ref().and_then(|own| values.iter().position(|&(_, value)| *value == **own)),
    };
    match known {
        Some(index) => Some(HoldEvidence::StoredToken { mask: 1 << index }),
        None => {
            let fits = values.iter().map(|(_, value)| scope.token_form().fits(value));
            let mask = fits.enumerate().map(|(index, fits)| u32::from(fits) << index).sum();
            // In a detected family, the first lock of a script that is not yet known counts too.
            let evidence =
                if is_detected { HoldEvidence::StringOrKeptToken { mask } } else { HoldEvidence::KeptToken { mask } };
            (mask != 0).then_some(evidence)
        }
    }
}
