//! Calls of a library's known script that name several keys. The lock engine runs such a script only for one key, so these are forwarded
//! like any other lock script, but nothing has to be learnt about them first.

use lockgate_core::domain::{LockKey, Resp};
use lockgate_core::fair::{LeaseArg, LockScriptShape, is_token};
use lockgate_resp::commands::lock_scripts::{LockScript, script_digest};

use super::command::WriteKind;
use super::context::WriteContext;
use crate::logic::fair::{RefusalReply, ScriptRole};

/// Returns whether the command is such a call. If so, its script is in the catalog afterwards, and the families of its keys are detected.
#[inline]
pub(super) fn recognize_known_script(context: WriteContext<'_, '_>) -> bool {
    let WriteContext { targets, source, command, .. } = context;
    let has_rule = || command.keys().any(|name| source.rule_for(name).is_some());
    if command.kind != WriteKind::Script || command.keys().nth(1).is_none() || !has_rule() {
        return false;
    }
    let table = targets.fair.table();
    let digest = table.script_digest(command.callee(), || script_digest(command.name(), command.callee()));
    let Some(script) = digest.and_then(|digest| source.rules().known_lock_scripts().find(&digest)) else {
        return false;
    };
    if !table.takes_all_keys(&script.sha1) && add_to_catalog(context, script).is_none() {
        return false;
    }
    let token = command.arguments().nth(script.value_argv_index - 1).map(|(_, token)| token);
    let Some(token) = token.filter(|token| is_token(token)) else { return false };
    let is_detecting = |name: &&[u8]| source.rule_for(name).is_some_and(|(rule, _)| rule.detects);
    for name in command.keys().filter(is_detecting) {
        targets.learner.on_lock_attempt(&LockKey::new(context.db, name), token);
    }
    true
}

/// `None` if the script is not known to take all its keys.
#[cold]
fn add_to_catalog(context: WriteContext<'_, '_>, script: &LockScript) -> Option<()> {
    let table = context.targets.fair.table();
    let [token_arg, lease_arg] = [script.value_argv_index, script.ttl_argv_index].map(|at| u8::try_from(at - 1).ok());
    let shape = LockScriptShape { token_arg: token_arg?, lease: LeaseArg::Millis(lease_arg?) };
    let mut refusal = Vec::new();
    script.replies.refused.encode(Resp::V2, &mut refusal);
    script.takes_all_keys().then_some(())?;
    table.learn_script(script.sha1, ScriptRole::Lock, shape);
    table.set_takes_string(script.sha1, true);
    table.set_refusal_reply(script.sha1, RefusalReply::parse(&refusal)?);
    table.on_all_keys_taken(script.sha1);
    Some(())
}
