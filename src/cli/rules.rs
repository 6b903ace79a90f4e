//! What `learn` and `check` need to know about the configured `[[lock_keys]]` rules.

use lockgate_config::owner_pointer::owner_at;
use lockgate_config::{Mode, RuleConfig};
use lockgate_resp::commands::glob;
use lockgate_store::companion;

/// The rules that match `key` for every user, up to the first which says that it is data.
fn matching_rules<'a>(rules: &'a [RuleConfig], key: &[u8]) -> impl Iterator<Item = &'a RuleConfig> {
    let matches = move |rule: &&RuleConfig| rule.users.is_empty() && glob::matches(rule.pattern.as_bytes(), key);
    rules.iter().filter(matches).take_while(|rule| !rule.data).filter(|_| !companion::is_reserved_key(key))
}

/// The first rule that matches `key` for every user.
pub(super) fn find_rule<'a>(rules: &'a [RuleConfig], key: &[u8]) -> Option<&'a RuleConfig> {
    matching_rules(rules, key).next()
}

/// Whether the rule delays a refusal, now or once it leaves shadow mode.
pub(super) fn has_wait(rule: &RuleConfig) -> bool {
    rule.wait.is_some_and(|wait| !wait.is_zero()) && !rule.barge && rule.mode != Mode::Off
}

/// Whether a rule declares `key` to be a lock for every user. One that detects does not, because it is meant for data too.
pub(super) fn is_lock_by_name(rules: &[RuleConfig], key: &[u8]) -> bool {
    matching_rules(rules, key).any(|rule| !rule.detects())
}

/// Whether a rule says that `key` is data.
pub(super) fn is_data_by_name(rules: &[RuleConfig], key: &[u8]) -> bool {
    let mut matching = rules.iter().filter(|rule| rule.users.is_empty() && glob::matches(rule.pattern.as_bytes(), key));
    matching.next().is_some_and(|rule| rule.data)
}

/// Whether only a default rule declares `key`. A string without an expiry may then be data.
pub(super) fn is_lock_by_default(rules: &[RuleConfig], key: &[u8]) -> bool {
    let declares = |rule: &&RuleConfig| !rule.detects() && glob::matches(rule.pattern.as_bytes(), key);
    rules.iter().find(declares).is_some_and(RuleConfig::is_default)
}

/// The owner that is shown for a lock that has `value` and no fence.
pub(super) fn shown_owner(rules: &[RuleConfig], key: &[u8], value: &[u8]) -> Vec<u8> {
    let pointer =
        rules.iter().find_map(|rule| rule.owner.as_ref().filter(|_| glob::matches(rule.pattern.as_bytes(), key)));
    pointer.map_or_else(|| value.to_vec(), |pointer| owner_at(pointer, value))
}

/// Whether a lock in `key` can have a value of any length.
pub(super) fn has_long_locks(rules: &[RuleConfig], key: &[u8]) -> bool {
    rules.iter().any(|rule| (rule.set_acquires || rule.owner.is_some()) && glob::matches(rule.pattern.as_bytes(), key))
}

/// The `--fair` flag for `pattern`, quoted for a shell.
pub(super) fn fair_flag(pattern: &str) -> String {
    // A separate argument that starts with a dash would be taken for a flag.
    format!("--fair{}'{}'", if pattern.starts_with('-') { '=' } else { ' ' }, pattern.replace('\'', r"'\''"))
}
