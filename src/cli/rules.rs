//! What `learn` and `check` need to know about the configured `[[lock_keys]]` rules.

use lockgate_config::{Mode, RuleConfig};
use lockgate_resp::commands::glob;
use lockgate_store::companion;

/// The first rule that matches `key` for every user.
pub(super) fn find_rule<'a>(rules: &'a [RuleConfig], key: &[u8]) -> Option<&'a RuleConfig> {
    let matches = |rule: &&RuleConfig| rule.users.is_empty() && glob::matches(rule.pattern.as_bytes(), key);
    rules.iter().find(matches).filter(|_| !companion::is_reserved_key(key))
}

/// Whether the rule delays a refusal, now or once it leaves shadow mode.
pub(super) fn has_wait(rule: &RuleConfig) -> bool {
    rule.wait.is_some_and(|wait| !wait.is_zero()) && !rule.barge && rule.mode != Mode::Off
}

/// Whether the rules make a string that Lockgate did not write a lock. A fair rule for all keys does not, because it is meant for a
/// server that also stores data.
pub(super) fn is_lock_by_name(rules: &[RuleConfig], key: &[u8]) -> bool {
    find_rule(rules, key).is_some_and(|rule| !(rule.fair && rule.pattern == "*"))
}

/// The `--fair` flag for `pattern`, quoted for a shell.
pub(super) fn fair_flag(pattern: &str) -> String {
    format!("--fair '{}'", pattern.replace('\'', r"'\''"))
}
