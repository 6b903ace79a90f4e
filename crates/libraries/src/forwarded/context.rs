//! What the steps that plan a forwarded command know about it.

use std::sync::Arc;

use lockgate_core::domain::Db;
use lockgate_node::peers::Membership;
use lockgate_node::settings::{LockKeyRule, LockKeyRules, RuleEffect};
use lockgate_recovery::RecoveryState;
use lockgate_telemetry::events::EventClient;

use super::command::WriteCommand;
use super::observation::EffectTargets;

/// The session that sends a command.
pub trait WriteSource {
    fn rules(&self) -> &LockKeyRules;

    /// The rule that applies to `key` for the session's user, unless it is disabled.
    fn rule_for(&self, key: &[u8]) -> Option<(&LockKeyRule, RuleEffect)>;

    /// Whether the session has a lock call in flight on the key with this `LockKey::hash_of`.
    fn has_call_on(&self, key_hash: u64) -> bool;

    fn client(&self) -> Arc<EventClient>;

    /// The text of the script that `EVALSHA` calls by `digest`, if a client has sent it to this node.
    fn script_text(&self, digest: &[u8]) -> Option<Arc<[u8]>>;

    /// Whether the session can answer a lock script without running it.
    fn can_refuse_script(&self) -> bool;

    /// Whether the reply to a forwarded command is seen. A script's refusal can be imitated only after that.
    fn can_observe_reply(&self) -> bool;

    /// Whether the connection has `WATCH`ed `key`. Its transaction then runs only if the key is still as the client has read it.
    fn is_watching(&self, key: &[u8]) -> bool;

    /// Whether the connection has sent a command such as `BLPOP` since its last retry of a lock.
    fn follows_blocking_command(&self) -> bool;
}

#[derive(Clone, Copy)]
pub(super) struct WriteContext<'a, 'b> {
    pub targets: &'a EffectTargets,
    pub membership: &'a Membership,
    pub recovery: &'a RecoveryState,
    pub source: &'a dyn WriteSource,
    pub db: Db,
    pub command: &'a WriteCommand<'b>,
}

impl WriteContext<'_, '_> {
    pub fn has_fair_rule(&self, name: &[u8]) -> bool {
        self.source.rule_for(name).is_some_and(|(rule, _)| rule.fair_hold_ms.is_some())
    }
}
