//! Decides whether a lock script is forwarded at once, or has to wait for its turn among the key's pollers and queued calls.

use lockgate_core::domain::LockKey;
use lockgate_core::fair::is_redisson_token;
use lockgate_node::settings::LockKeyRule;

use super::context::WriteContext;
use super::key_use::KeyUse;
use crate::fair::{LockScriptCall, ScriptAttempt};
use crate::logic::fair::wake_channel::{MessageLibrary, is_writer_token};
use crate::logic::fair::{Contender, ContenderId, ScriptFacts, Turn, delay_limit_ms};

/// The call of a lock script that tries to take its first key.
pub(super) struct LockAttempt<'a> {
    pub key: LockKey,
    pub rule: &'a LockKeyRule,
    /// The index of `token` in `ARGV`.
    pub token_arg: u8,
    pub token: &'a [u8],
    pub script: &'a ScriptFacts,
    pub lease_ms: Option<u64>,
}

/// `further_keys` returns the other keys that the script takes, or `None` if it has to be forwarded for the sake of one.
pub(super) fn decide_turn(
    context: WriteContext<'_, '_>,
    LockAttempt { key, rule, token_arg, token, script, lease_ms }: LockAttempt<'_>,
    further_keys: impl FnOnce() -> Option<Vec<LockKey>>,
) -> KeyUse {
    let fair = context.targets.fair.table();
    let is_reader = !is_writer_token(token) && context.command.tokens().iter().any(|(_, other)| is_writer_token(other));
    let id = ContenderId { is_reader, ..ContenderId::new(token, Some(&script.digest)) };
    // Only a fair rule has pollers.
    let (contender, turn) = rule
        .fair_hold_ms
        .and_then(|_| fair.find_contender(key.cached_hash(), token, || id, || context.targets.node.clock.now()))
        .unwrap_or((Contender { id, first_attempt: None, has_retried: false }, Turn::First));
    // Redisson's further keys belong to its lock. Another script may do other work in them, which must not be left out.
    let key_count = if is_redisson_token(token) { 1 } else { context.command.keys().count() };
    let untested_key_count = (key_count > 1 && !script.takes_all_keys).then_some(key_count);
    let attempt = ScriptAttempt {
        token: token.into(),
        contender,
        pollers_max: rule.max_waiters,
        script: *script,
        untested_key_count,
        has_further_keys: key_count > 1,
        lease_ms,
    };
    let is_retry = contender.first_attempt.is_some();
    let delay_ms = if is_retry { delay_limit_ms(rule.fair_hold_ms.unwrap_or(0), lease_ms) } else { 0 };
    let follows_blocking_command = is_retry && context.source.follows_blocking_command();
    let needs_watcher =
        || is_retry && MessageLibrary::of_token(token).is_some() && fair.needs_watcher(key.cached_hash());
    // The message of a release can wake a client before this node learns of the release. So a retry may pass the first poller without a
    // read only if the key's pollers retry on timers.
    let may_run =
        turn == Turn::First || (turn == Turn::Passes && is_retry && fair.has_timed_pollers(key.cached_hash()));
    let has_earlier_poller = |name: &[u8]| {
        *name != *key.name
            && fair.has_earlier_poller(LockKey::hash_of(key.db, name), &contender, context.targets.node.clock.now())
    };
    let may_have_queued_calls = || {
        let has_queue = |name| context.targets.fair.wait_queues.waiter_count(&LockKey::new(key.db, name)) > 0;
        !context.membership.is_alone() || context.command.keys().any(has_queue)
    };
    let may_overtake =
        || may_have_queued_calls() || (fair.has_keys() && context.command.keys().any(has_earlier_poller));
    let may_run = may_run && !(key_count > 1 && may_overtake());
    if !context.source.can_refuse_script()
        || untested_key_count.is_some()
        || (context.source.can_observe_reply()
            && may_run
            && delay_ms == 0
            && !follows_blocking_command
            && !needs_watcher())
    {
        return KeyUse::Attempt(token_arg, Box::new(attempt));
    }

    let Some(further_keys) = (if key_count > 1 { further_keys() } else { Some(Vec::new()) }) else {
        return KeyUse::Attempt(token_arg, Box::new(attempt));
    };
    KeyUse::InTurn(Box::new(LockScriptCall {
        fair: context.targets.fair.clone(),
        key,
        further_keys,
        attempt,
        delay_ms,
        wait_ms: context.targets.node.settings.cap_wait_ms(rule.set_nx_wait_ms),
        follows_blocking_command,
    }))
}
