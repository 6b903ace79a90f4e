//! Warnings about settings that are probably mistakes: unreachable rules, capped durations and keys without effect. Each warning has a
//! source location. None prevents startup.

use std::collections::HashMap;

use super::keys::KEYS;
use super::tree::{Origin, Problem};
use super::{Config, DeadlockConfig, Mode, RuleConfig, units};
use crate::url::Upstream;

/// Detects a key that is set but has no effect because of another setting.
struct Idle {
    key: &'static str,
    is_idle: fn(&Config) -> bool,
    says: &'static str,
}

const IDLE: &[Idle] = &[
    Idle {
        key: "admin_token",
        is_idle: |config| config.admin.is_none(),
        says: "has no effect because admin is \"off\"; give admin an address, or remove this key",
    },
    Idle {
        key: "admin_benchmark",
        is_idle: |config| config.admin.is_none(),
        says: "has no effect because admin is \"off\"; give admin an address, or remove this key",
    },
    Idle {
        key: "data_dir",
        is_idle: |config| config.upstream != Upstream::Embedded,
        says: "has no effect because upstream is set; only the embedded server uses it",
    },
    Idle {
        key: "deadlock.victim",
        is_idle: |config| config.deadlock.mode != DeadlockConfig::Detect,
        says: "has no effect because deadlock.mode is not \"detect\"; change the mode, or remove this key",
    },
    Idle {
        key: "limits.proxy_trusted",
        is_idle: |config| !config.limits.proxy_protocol && !config.limits.proxy_trusted.is_empty(),
        says: "has no effect because limits.proxy_protocol is false; enable it, or remove this key",
    },
    Idle {
        key: "tls.client_crl",
        is_idle: |config| config.tls.client_ca.is_none(),
        says: "has no effect because tls.client_ca is not set; set it, or remove this key",
    },
    Idle {
        key: "audit.max_size",
        is_idle: |config| config.audit.file.is_none(),
        says: "has no effect because audit.file is not set; set it, or remove this key",
    },
    Idle {
        key: "audit.keep",
        is_idle: |config| config.audit.file.is_none(),
        says: "has no effect because audit.file is not set; set it, or remove this key",
    },
    Idle {
        key: "audit.on_failure",
        is_idle: |config| config.audit.file.is_none(),
        says: "has no effect because audit.file is not set; set it, or remove this key",
    },
];

/// Returns all warnings. `rule_origins` has the source location of each `lock_keys` rule, in order.
pub(super) fn advice(config: &Config, origins: &HashMap<&'static str, Origin>, rules: &[Origin]) -> Vec<Problem> {
    let (mut found, default): (Vec<Problem>, _) = (Vec::new(), Config::default());
    for Idle { key, is_idle, says } in IDLE {
        // A key set to its default is not reported: `config dump --defaults` produces a file that sets every key.
        let is_default = KEYS.iter().find(|known| known.name == *key).is_none_or(|key| (key.same)(config, &default));
        // The systemd unit and container images set `data_dir` through the environment, whatever the upstream is.
        let is_of_place = |origin: &Origin| *key == "data_dir" && matches!(origin, Origin::Environment(_));
        let is_said = |origin: &&Origin| !is_default && is_idle(config) && !is_of_place(origin);
        if let Some(origin) = origins.get(key).filter(is_said) {
            found.push(Problem { origin: origin.clone(), key: Some((*key).to_owned()), says: (*says).to_owned() });
        }
    }
    for (number, rule) in config.lock_keys.iter().enumerate() {
        let origin = rules.get(number).cloned().unwrap_or(Origin::Default);
        let mut say = |key: &str, says: String| {
            found.push(Problem { origin: origin.clone(), key: Some(format!("lock_keys.{key}")), says });
        };
        if let Some(earlier) = config.lock_keys[..number].iter().position(|earlier| hides(earlier, rule)) {
            say("match", never_counts(rule, &config.lock_keys[earlier], earlier, rules.get(earlier)));
        }
        if let Some(wait) = rule.wait.filter(|wait| *wait > config.max_wait) {
            let (wait, most) = (units::show_duration(wait), units::show_duration(config.max_wait));
            say("wait", format!("is {wait}, but is capped at max_wait ({most}); lower it, or raise max_wait"));
        }
        if let Some((key, says)) = idle_in_rule(rule) {
            say(key, says.to_owned());
        }
    }
    found
}

/// Finds a key of the rule that another of its keys makes ineffective. Returns the key and the warning.
fn idle_in_rule(rule: &RuleConfig) -> Option<(&'static str, &'static str)> {
    let waits = rule.wait.is_some();
    if rule.barge && (waits || rule.poll_ticket.is_some()) {
        let key = if waits { "wait" } else { "poll_ticket" };
        return Some((key, "has no effect because barge forwards SET NX as a plain command; keep one of them"));
    }
    if rule.mode == Mode::Off && waits {
        return Some(("wait", "has no effect because the rule's mode is \"off\""));
    }
    if rule.percent == 0 && waits {
        return Some(("wait", "has no effect because percent is 0, so the rule applies to no key"));
    }
    if !waits && rule.wait_while_holding {
        return Some(("wait_while_holding", "has no effect without a wait; set one, or remove this key"));
    }
    if !waits && !rule.yields {
        return Some(("yield", "has no effect without a wait; set one, or remove this key"));
    }
    None
}

fn never_counts(rule: &RuleConfig, earlier: &RuleConfig, number: usize, origin: Option<&Origin>) -> String {
    let place = match origin {
        Some(Origin::File { line, .. }) => format!("the rule in line {line}"),
        _ => format!("rule {}", number + 1),
    };
    if rule.pattern == earlier.pattern {
        return format!("'{}' is unreachable: {place} matches the same keys first; keep one of them", rule.pattern);
    }
    format!(
        "'{}' is unreachable: {place} ('{}') matches all its keys first; put this one before it",
        rule.pattern, earlier.pattern
    )
}

/// Whether `later` is unreachable, because `earlier` matches all of its keys and users first.
fn hides(earlier: &RuleConfig, later: &RuleConfig) -> bool {
    let has_all_users = earlier.users.is_empty()
        || (!later.users.is_empty() && later.users.iter().all(|user| earlier.users.contains(user)));
    has_all_users && covers(&tokens(earlier.pattern.as_bytes()), &tokens(later.pattern.as_bytes()))
}

/// One element of a glob pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GlobToken<'a> {
    /// `*`: any sequence of bytes.
    Star,
    /// `?`: any single byte.
    One,
    /// A literal byte.
    Byte(u8),
    /// `[…]`: a character class, unparsed.
    Set(&'a [u8]),
}

fn tokens(glob: &[u8]) -> Vec<GlobToken<'_>> {
    let (mut tokens, mut rest) = (Vec::new(), glob);
    while let Some((first, behind)) = rest.split_first() {
        let (token, after) = match (first, behind) {
            (b'*', _) => (GlobToken::Star, behind),
            (b'?', _) => (GlobToken::One, behind),
            (b'\\', [escaped, after @ ..]) => (GlobToken::Byte(*escaped), after),
            (b'[', _) => {
                let end = behind.iter().position(|byte| *byte == b']').map_or(behind.len(), |at| at + 1);
                (GlobToken::Set(&behind[..end]), &behind[end..])
            }
            (byte, _) => (GlobToken::Byte(*byte), behind),
        };
        if token != GlobToken::Star || tokens.last() != Some(&GlobToken::Star) {
            tokens.push(token);
        }
        rest = after;
    }
    tokens
}

/// Whether `outer` matches everything that `inner` matches. Conservative: returns `false` in cases that are hard to decide.
fn covers(outer: &[GlobToken<'_>], inner: &[GlobToken<'_>]) -> bool {
    // `reached[i]`: the part of `outer` read so far covers the first i tokens of `inner`.
    let mut reached = vec![false; inner.len() + 1];
    reached[0] = true;
    for token in outer {
        let before = reached.clone();
        reached[0] = *token == GlobToken::Star && before[0];
        for (at, other) in inner.iter().enumerate() {
            reached[at + 1] = match token {
                GlobToken::Star => before[at + 1] || reached[at],
                GlobToken::One => before[at] && *other != GlobToken::Star,
                _ => before[at] && token == other,
            };
        }
    }
    reached[inner.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::glob;
    use proptest::prelude::*;

    fn covers_all(outer: &str, inner: &str) -> bool {
        covers(&tokens(outer.as_bytes()), &tokens(inner.as_bytes()))
    }

    #[test]
    fn a_wider_glob_covers_a_narrower_one() {
        for (outer, inner) in
            [("*", "lock:*"), ("lock:*", "lock:orders:*"), ("a*c", "ab*bc"), ("a?c", "abc"), ("[ab]", "[ab]"), ("", "")]
        {
            assert!(covers_all(outer, inner), "{outer} {inner}");
        }
        for (outer, inner) in
            [("lock:*", "*"), ("lock:*", "*:lock"), ("a?c", "a*c"), ("a", "b"), ("a*", ""), ("?", "*")]
        {
            assert!(!covers_all(outer, inner), "{outer} {inner}");
        }
    }

    proptest! {
        #[test]
        fn what_a_covered_glob_matches_the_other_one_matches_too(
            outer in "[ab*?]{0,5}",
            inner in "[ab*?]{0,5}",
            names in proptest::collection::vec("[abc]{0,6}", 40),
        ) {
            if covers_all(&outer, &inner) {
                for name in names {
                    let matches = |glob: &str| glob::matches(glob.as_bytes(), name.as_bytes());
                    prop_assert!(!matches(&inner) || matches(&outer), "{outer} {inner} {name}");
                }
            }
        }
    }
}
