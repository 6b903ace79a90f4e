//! Compares the `[[lock_keys]]` rules with the lock libraries whose keys are on the upstream. No I/O.

use std::collections::BTreeSet;

use super::findings::{CheckFinding, ServerFacts, Severity, finding, ok_finding};
use crate::cli::rules::{fair_flag, find_rule, has_wait};
use crate::cli::traffic::key_to_glob;
use lockgate_config::RuleConfig;

/// The default key prefixes of libraries that only try a lock, and skip their work if it is held.
const TRY_ONLY_LIBRARIES: [(&str, &str); 4] = [
    ("SINGLETONLOCK_", "celery-singleton"),
    ("job-lock:", "ShedLock"),
    ("unacked_mutex", "Celery"),
    ("qo_", "celery-once"),
];
const MAX_NAMED_PATTERNS: usize = 3;

/// The library that made `key`, if it is one that only tries.
pub(super) fn try_only_library(key: &[u8]) -> Option<&'static str> {
    TRY_ONLY_LIBRARIES.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes())).map(|(_, library)| *library)
}

/// The findings that follow from the rules alone.
pub(super) fn check_rules(rules: &[RuleConfig]) -> Vec<CheckFinding> {
    const TOPIC: &str = "rules";
    let library_rules = TRY_ONLY_LIBRARIES.map(|(prefix, library)| (find_rule(rules, prefix.as_bytes()), library));
    let check_wait = |rule: &RuleConfig| {
        let advice = "replace wait with fair = true, which keeps the order and answers a first attempt at once: under a wait, \
                      try-locks block, and duplicate filters can let a duplicate through";
        let applying = library_rules.iter().filter(|(found, _)| found.is_some_and(|found| std::ptr::eq(found, rule)));
        let libraries: Vec<&str> = applying.map(|(_, library)| *library).collect();
        let message = format!("'{}' has a wait", rule.pattern);
        match libraries.is_empty() {
            true => finding(Severity::Note, TOPIC, &message, advice),
            false => {
                let message =
                    format!("{message}, and matches the keys of clients that only try: {}", libraries.join(", "));
                finding(Severity::Warning, TOPIC, &message, advice)
            }
        }
    };
    let mut all: Vec<CheckFinding> = rules.iter().filter(|rule| has_wait(rule)).map(check_wait).collect();
    let fair: Vec<String> = rules.iter().filter(|rule| rule.fair).map(|rule| format!("'{}'", rule.pattern)).collect();
    if !fair.is_empty() {
        all.push(ok_finding(TOPIC, &format!("fair for {}", fair.join(", "))));
    } else if all.is_empty() {
        let advice = "start Lockgate with --fair '*', or set fair = true in a rule: otherwise lock libraries poll and overtake each other";
        all.push(finding(Severity::Note, TOPIC, "none is fair", advice));
    }
    all
}

/// The findings about the libraries' keys on one server.
pub(super) fn check_library_keys(facts: &ServerFacts, rules: &[RuleConfig]) -> Vec<CheckFinding> {
    const TOPIC: &str = "libraries";
    let mut all = Vec::new();
    let blocked = facts.try_only_keys.iter().filter_map(|key| {
        let rule = find_rule(rules, key).filter(|rule| has_wait(rule))?;
        Some((try_only_library(key)?, &rule.pattern))
    });
    for (library, pattern) in blocked.collect::<BTreeSet<_>>() {
        let message = format!("{library} has keys here and only tries them, but rule '{pattern}' has a wait");
        let advice = "replace wait with fair = true: work that should be skipped can run after the wait";
        all.push(finding(Severity::Warning, TOPIC, &message, advice));
    }
    let locks = &facts.collection_locks;
    let unfair: Vec<_> = locks.iter().filter(|key| !find_rule(rules, key).is_some_and(|rule| rule.fair)).collect();
    if !unfair.is_empty() {
        let patterns: BTreeSet<String> = unfair.iter().map(|key| key_to_glob(key)).collect();
        let flags: Vec<String> = patterns.iter().take(MAX_NAMED_PATTERNS).map(|pattern| fair_flag(pattern)).collect();
        let more = if patterns.len() > MAX_NAMED_PATTERNS { " …" } else { "" };
        let message =
            format!("hash or sorted-set locks without a fair rule: {} ({}{more})", unfair.len(), flags.join(" "));
        let advice = "add these flags, or rules with fair = true: other rules neither queue nor list such locks";
        all.push(finding(Severity::Note, TOPIC, &message, advice));
    } else if !locks.is_empty() {
        all.push(ok_finding(TOPIC, &format!("hash or sorted-set locks, all under a fair rule: {}", locks.len())));
    }
    all
}
