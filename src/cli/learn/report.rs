//! Turns observed traffic into the report of `lockgate learn`, with advice on the rules. No I/O.

use std::fmt::Write;

use serde_json::json;

use super::protection::{Protection, Verdict};
use crate::cli::rules::{fair_flag, find_rule, has_wait};
use crate::cli::table::{escape_truncated, format_duration_ms, format_table};
use crate::cli::traffic::{KeyType, LockKeyGroup, TrafficReport};
use lockgate_config::RuleConfig;
use lockgate_config::units::format_duration;
use lockgate_core::text::{escape, escape_json};
use lockgate_telemetry::events::bytes_to_json;

/// Printed above the suggested rules. They are TOML comments, so that users can paste them along with the rules.
const RULE_WARNING: &str = "Use only the rules for keys that you know to be locks. Data such as idempotency keys can look alike, and lists show a declared key's value.";
const RULE_HINT: &str = "# The first matching rule applies.";

const FENCED_LOCK_WARNING: &str = "Redisson's RFencedLock counts its tokens in a key that is data and is not restored, so after a failover a token can be lower than an earlier one; the fence of LOCK.ACQUIRE cannot";

/// `verdicts` are those on `report.locks`.
pub(super) fn report_json(report: &TrafficReport, verdicts: &[Verdict], rules: &[RuleConfig]) -> serde_json::Value {
    let to_json = |(group, verdict): (&LockKeyGroup, &Verdict)| {
        let rule = find_rule(rules, &group.example_key);
        let protection = verdict.protection;
        json!({
            "match": group.pattern, "example": bytes_to_json(&group.example_key), "keys": group.names.len(),
            "type": group.key_type.name(), "taken": group.acquire_count, "refused": group.failed_attempts,
            "retried": group.retried, "tried_once": group.tried_once, "median_hold_ms": group.median_hold_us.map(|us| us / 1000),
            "queued": group.is_queued_by_lockgate, "rule": rule.map(|rule| &rule.pattern),
            "recommend": needs_fair_rule(group, protection, rules).then_some("fair"),
            "protected": protection == Protection::Protected,
            "reclaim": (protection == Protection::NeedsReclaimAll).then_some("all"),
        })
    };
    report.locks.iter().zip(verdicts).map(to_json).collect()
}

pub(super) fn format_report(report: &TrafficReport, verdicts: &[Verdict], rules: &[RuleConfig]) -> String {
    let seconds = report.duration_us as f64 / 1e6;
    let mut out = format!("{} commands in {seconds:.1} s\n", report.command_count);
    if report.locks.is_empty() {
        out += "no locks detected (keys that are set with NX or by a script, and then released)\n";
    } else {
        let groups = report.locks.iter().zip(verdicts);
        let rows: Vec<_> =
            groups.map(|(group, verdict)| table_cells(group, verdict.protection, rules, seconds)).collect();
        out += &format_table(&["LOCKS", "KEYS", "TAKEN", "REFUSED", "HELD", "TYPE", ""], &[1, 2, 3, 4], &rows);
        let refused: u64 = report.locks.iter().map(|group| group.failed_attempts).sum();
        let percent = refused as f64 * 100.0 / report.command_count.max(1) as f64;
        let _ = writeln!(out, "\nfailed attempts: {refused} ({percent:.1} % of all commands)");
    }
    for warning in warnings(report, rules) {
        let _ = writeln!(out, "\nwarning: {warning}");
    }
    out + &format_proposal(report, verdicts, rules)
}

fn table_cells(group: &LockKeyGroup, protection: Protection, rules: &[RuleConfig], seconds: f64) -> Vec<String> {
    let per_second = if seconds > 0.0 { group.failed_attempts as f64 / seconds } else { 0.0 };
    let [taken, refused] = match group.is_queued_by_lockgate {
        true => ["-", "-"].map(str::to_owned),
        false => [group.acquire_count.to_string(), format!("{} ({per_second:.1}/s)", group.failed_attempts)],
    };
    let status = match find_rule(rules, &group.example_key) {
        _ if group.is_queued_by_lockgate => "queued by Lockgate".to_owned(),
        Some(rule) if rule.fair => format!("fair rule '{}' matches", rule.pattern),
        Some(rule) => format!("rule '{}' matches", rule.pattern),
        None => "no rule".to_owned(),
    };
    let status = format!("{}; {status}", protection.describe());
    let held = group.median_hold_us.map_or(String::new(), |us| format_duration_ms(us / 1000));
    let pattern = escape_truncated(group.pattern.as_bytes(), 60);
    vec![pattern, group.names.len().to_string(), taken, refused, held, group.key_type.name().to_owned(), status]
}

fn needs_fair_rule(group: &LockKeyGroup, protection: Protection, rules: &[RuleConfig]) -> bool {
    match find_rule(rules, &group.example_key) {
        _ if !group.is_fit_for_rule => false,
        _ if protection.needs_rule() => true,
        // Without a rule, only `LOCK.*` commands reach Lockgate's scripts, and those always queue.
        None => !group.is_queued_by_lockgate,
        Some(rule) if has_wait(rule) => group.key_type != KeyType::String || group.tried_once > 0,
        // A default rule may declare such a lock now, but does not order it.
        Some(rule) => !rule.fair,
    }
}

fn format_proposal(report: &TrafficReport, verdicts: &[Verdict], rules: &[RuleConfig]) -> String {
    let needing =
        report.locks.iter().zip(verdicts).filter(|(group, verdict)| needs_fair_rule(group, verdict.protection, rules));
    let mut groups: Vec<_> = needing.map(|(group, verdict)| (&group.pattern, verdict.needs_reclaim_all)).collect();
    // If one pattern covers another, the rule that comes first must protect both.
    groups.sort_by_key(|(pattern, needs_reclaim_all)| (!needs_reclaim_all, *pattern));
    if groups.is_empty() {
        return String::new();
    }
    let mut out = format!(
        "\n{RULE_WARNING}\nTo protect these locks and grant them in order of arrival, with try-locks still answered at once, "
    );
    // No flag sets `reclaim`.
    if groups.iter().any(|(_, needs_reclaim_all)| *needs_reclaim_all) {
        out += "put these rules first in your configuration:";
    } else {
        let flags = escape(groups.iter().map(|(pattern, _)| fair_flag(pattern)).collect::<Vec<_>>().join(" "));
        let _ = write!(
            out,
            "add these flags before any other --fair:\n\n  {flags}\n\nor, if your configuration has rules, put these before them:"
        );
    }
    let _ = write!(out, "\n\n{RULE_HINT}");
    for (pattern, needs_reclaim_all) in groups {
        let _ = writeln!(out, "\n[[lock_keys]]\nmatch = {}\nfair = true", escape_json(&json!(pattern).to_string()));
        if needs_reclaim_all {
            out += "reclaim = \"all\"\n";
        }
    }
    out
}

pub(super) fn warnings(report: &TrafficReport, rules: &[RuleConfig]) -> Vec<String> {
    let mut warnings = try_lock_warnings(report, rules);
    warnings.extend(report.has_fenced_locks.then(|| FENCED_LOCK_WARNING.to_owned()));
    warnings
}

/// One warning for each group of keys on which a rule's `wait` delays clients that want an answer at once.
fn try_lock_warnings(report: &TrafficReport, rules: &[RuleConfig]) -> Vec<String> {
    let warn = |group: &LockKeyGroup, is_lock: bool| {
        let rule = find_rule(rules, &group.example_key).filter(|rule| has_wait(rule))?;
        let pattern = &group.pattern;
        let tried_once = group.tried_once;
        let observation = match group.key_type {
            key_type if key_type != KeyType::String => return None,
            _ if !is_lock => format!("'{pattern}' is no lock, but probably a duplicate filter or a cache"),
            _ if tried_once > 0 => {
                format!("on '{pattern}', {tried_once} refused attempts were only tries, never repeated")
            }
            _ if group.is_queued_by_lockgate => {
                format!("MONITOR cannot show whether the clients of '{pattern}' only try")
            }
            _ => return None,
        };
        Some(escape(format!(
            "{observation}. The wait ({}) of rule '{}' makes such calls block, and can let a duplicate through; replace it with fair = true",
            format_duration(rule.wait?),
            rule.pattern,
        )))
    };
    let locks = report.locks.iter().filter_map(|group| warn(group, true));
    locks.chain(report.refusing_non_locks.iter().filter_map(|group| warn(group, false))).collect()
}
