//! Completes the `lock_keys` rules with those of `--fair` and the default rules, and finds the rules that others hide.

use std::collections::HashMap;

use super::diagnostics::Diagnostics;
use super::rule_index::RuleIndex;
use crate::url::Upstream;
use crate::{Config, RuleConfig, SettingOrigin};

const FAIR_FLAG: SettingOrigin = SettingOrigin::Flag("--fair");

/// Builds the rules in effect: the configured rules, then those of `--fair`, then the default rules.
pub(super) fn complete_rules(config: &mut Config, fair_patterns: &[String], diagnostics: &mut Diagnostics) {
    let defaults = Config::default().lock_keys;
    let is_configured = diagnostics.origins.contains_key("lock_keys");
    let is_quorum = matches!(config.upstream, Upstream::Quorum(_));
    let rules = &mut config.lock_keys;
    if *rules == defaults && fair_patterns.is_empty() {
        return;
    }
    let is_emptied = rules.is_empty();
    // A file can list the default rules itself: `config dump --defaults` writes them, and older installed files have them.
    let starts_with_defaults = rules.starts_with(&defaults);
    if starts_with_defaults {
        rules.drain(..defaults.len());
        if is_configured {
            diagnostics.lock_rule_origins.drain(..defaults.len());
        }
    }
    add_flag_rules(rules, fair_patterns, diagnostics);
    // A quorum stores a lock on all masters and data on one, so a key there must not become a lock by an upgrade.
    if starts_with_defaults || !(is_emptied || is_quorum) {
        add_reachable_rules(rules, defaults);
    } else if !is_quorum && !rules.is_empty() {
        // After `lock_keys = []`, `config dump` has to show rules that mean the same in a file.
        add_reachable_rules(rules, vec![RuleConfig::for_data("*")]);
    }
}

fn flag_rule(pattern: &str) -> RuleConfig {
    RuleConfig { fair: true, ..RuleConfig::for_pattern(pattern) }
}

/// Adds a fair rule for each pattern. If a rule for all users already has the pattern, that rule becomes fair instead.
fn add_flag_rules(rules: &mut Vec<RuleConfig>, patterns: &[String], diagnostics: &mut Diagnostics) {
    let for_all_users = rules.iter().enumerate().rev().filter(|(_, rule)| rule.users.is_empty());
    let mut positions: HashMap<String, usize> = for_all_users.map(|(at, rule)| (rule.pattern.clone(), at)).collect();
    for pattern in patterns {
        if pattern.is_empty() {
            diagnostics.add_error_at(&FAIR_FLAG, "lock_keys.match", "is empty; give a key pattern, such as '*'");
        } else if let Some(&position) = positions.get(pattern) {
            rules[position].fair = true;
            check_fair_rule(&rules[position], &FAIR_FLAG, diagnostics);
        } else {
            positions.insert(pattern.clone(), rules.len());
            rules.push(flag_rule(pattern));
            diagnostics.lock_rule_origins.push(FAIR_FLAG);
            diagnostics.origins.entry("lock_keys").or_insert(FAIR_FLAG);
        }
    }
}

fn add_reachable_rules(rules: &mut Vec<RuleConfig>, added: Vec<RuleConfig>) {
    let own_count = rules.len();
    rules.extend(added);
    let mut hiding_rules = find_hiding_rules(rules).into_iter().enumerate();
    rules.retain(|_| hiding_rules.next().is_some_and(|(position, hiding)| position < own_count || hiding.is_none()));
}

pub(super) fn check_fair_rule(rule: &RuleConfig, origin: &SettingOrigin, diagnostics: &mut Diagnostics) {
    let excluded = [("wait", rule.wait.is_some()), ("poll_ticket", rule.poll_ticket.is_some()), ("barge", rule.barge)];
    if let Some((key, _)) = excluded.into_iter().find(|(_, is_set)| *is_set && rule.fair) {
        let message = format!("the rule for '{}' has both fair and {key}; remove one of them", rule.pattern);
        diagnostics.add_error_at(origin, "lock_keys.fair", message);
    }
}

/// For each rule, the position of an earlier rule that hides it by matching all of its keys and users first.
pub(super) fn find_hiding_rules(rules: &[RuleConfig]) -> Vec<Option<usize>> {
    let mut declaring = RuleIndex::new(rules);
    let mut detecting = RuleIndex::new(rules);
    let mut hiding_rules = Vec::new();
    for (position, rule) in rules.iter().enumerate() {
        let detects_first = detecting.find_covering(rule).filter(|_| !works_behind_detection(rule));
        hiding_rules.push(declaring.find_covering(rule).into_iter().chain(detects_first).min());
        if rule.detects() { &mut detecting } else { &mut declaring }.insert(position);
    }
    hiding_rules
}

/// Whether `rule` has its full effect even behind a rule that detects. There it still declares its keys, and its `reclaim`,
/// `restart_guard`, `set_acquires` and `owner` apply. Calling all other keys data still turns the default rules off.
fn works_behind_detection(rule: &RuleConfig) -> bool {
    let effective = RuleConfig {
        fair: rule.fair,
        detect: rule.detect,
        reclaim: rule.reclaim,
        restart_guard: rule.restart_guard,
        set_acquires: rule.set_acquires,
        owner: rule.owner.clone(),
        ..RuleConfig::for_pattern(&rule.pattern)
    };
    (!rule.detects() && *rule == effective) || *rule == RuleConfig::for_data("*")
}

/// For each rule that has nothing but a pattern, the position of a later fair rule that would otherwise order its keys.
pub(super) fn find_bypassed_fair_rules(rules: &[RuleConfig]) -> Vec<Option<usize>> {
    let mut later_fair = RuleIndex::new(rules);
    let mut bypassed = vec![None; rules.len()];
    for (position, rule) in rules.iter().enumerate().rev() {
        if rule.fair {
            later_fair.insert(position);
        } else if *rule == RuleConfig::for_pattern(&rule.pattern) {
            bypassed[position] = later_fair.find_covering(rule);
        }
    }
    bypassed
}
