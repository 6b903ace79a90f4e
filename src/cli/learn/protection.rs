//! Whether the rules have a group of locks restored after a failover, and which rule would. No I/O.

use lockgate_config::{Mode, RuleConfig, RuleReclaim};

use crate::cli::rules::{find_rule, is_lock_by_name};
use crate::cli::traffic::LockKeyGroup;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protection {
    Protected,
    /// A rule has to declare its keys.
    NeedsRule,
    /// That rule also needs `reclaim = "all"`.
    NeedsReclaimAll,
    /// Its rule has `barge`, `reclaim = "none"` or a mode other than `on`.
    TurnedOff,
    /// Its rule's `percent` leaves out some of its keys.
    Partial,
    /// Its names are nothing but IDs, so a rule for them would match all data too.
    NoRuleFits,
    /// The locks are fields of a hash, which has no expiry and usually has data too.
    NoKeyOfItsOwn,
}

impl Protection {
    pub(super) fn of(group: &LockKeyGroup, rules: &[RuleConfig]) -> Protection {
        let rule = find_rule(rules, &group.example_key);
        let is_known = is_lock_by_name(rules, &group.example_key) || (rule.is_some() && group.is_detectable);
        let reclaim = rule.map(RuleConfig::reclaims);
        let covered =
            if rule.is_some_and(|rule| rule.percent < 100) { Protection::Partial } else { Protection::Protected };
        match rule {
            _ if group.has_field_locks => Protection::NoKeyOfItsOwn,
            Some(rule) if rule.barge || rule.mode != Mode::On || reclaim == Some(RuleReclaim::None) => {
                Protection::TurnedOff
            }
            _ if group.is_queued_by_lockgate && !group.lacks_expiry => covered,
            _ if is_known && (!group.lacks_expiry || reclaim == Some(RuleReclaim::All)) => covered,
            _ if group.pattern == "*" && !group.is_detectable => Protection::NoRuleFits,
            _ if group.lacks_expiry => Protection::NeedsReclaimAll,
            _ => Protection::NeedsRule,
        }
    }

    pub(super) fn needs_rule(self) -> bool {
        matches!(self, Protection::NeedsRule | Protection::NeedsReclaimAll)
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Protection::Protected => "protected",
            Protection::NeedsRule => "not protected",
            Protection::NeedsReclaimAll => "not protected: no expiry",
            Protection::TurnedOff => "not protected: its rule turns that off",
            Protection::Partial => "not protected outside its rule's percent",
            Protection::NoRuleFits => "not protected, and no rule can tell it from data: give its keys a prefix",
            Protection::NoKeyOfItsOwn => "not protected, and no rule can protect a single field: give each lock a key",
        }
    }
}
