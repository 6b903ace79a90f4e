//! Finds an attempt to take a lock whose key no rule names. A quorum would keep it on the first master only, like data. No I/O.

use lockgate_core::detect::to_family_glob;
use lockgate_core::fair::is_redisson_token;
use lockgate_engine::LockKeyRules;
use lockgate_resp::commands::lock_scripts::is_eval_command;
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::inline::truncate_at_nul;
use lockgate_resp::protocol::number::parse_safe_integer;

const EXPIRY_OPTIONS: [&[u8]; 4] = [b"px", b"ex", b"pxat", b"exat"];
const REDISSON_PREFIX: &[u8] = b"redisson_";
const SYMFONY_WRITER: &[u8] = b"\"__write__\"";
/// A longer name is cut in the error.
const SHOWN_KEY_MAX_BYTES: usize = 200;

/// The first key without a rule, if `command` is a `SET NX` with an expiry or a lock script that Lockgate recognizes. `is_known_script` gets the command's
/// name and its first argument.
pub fn find_unnamed_lock<'a>(
    rules: &LockKeyRules,
    command: &'a [u8],
    is_known_script: impl FnOnce(&[u8], &[u8]) -> bool,
) -> Option<&'a [u8]> {
    let mut argv = args(command);
    let name = argv.next()?;
    if name.eq_ignore_ascii_case(b"set") {
        let key = argv.next()?;
        let _value = argv.next()?;
        let mut has_nx = false;
        let mut has_expiry = false;
        for option in argv.map(truncate_at_nul) {
            has_nx |= option.eq_ignore_ascii_case(b"nx");
            has_expiry |= EXPIRY_OPTIONS.iter().any(|known| option.eq_ignore_ascii_case(known));
        }
        return (has_nx && has_expiry && rules.is_unnamed(key)).then_some(key);
    }
    if !is_eval_command(name) {
        return None;
    }
    let script = argv.next()?;
    let key_count = usize::try_from(parse_safe_integer(argv.next()?, 1)?).ok()?;
    let keys = argv.clone().take(key_count);
    let unnamed = keys.clone().find(|key| rules.is_unnamed(key))?;
    // The other keys of these libraries only accompany the lock.
    let is_lock = keys.take(1).any(|first| first == unnamed && !first.starts_with(REDISSON_PREFIX));
    let has_profile =
        || argv.skip(key_count).any(is_redisson_token) || memchr::memmem::find(script, SYMFONY_WRITER).is_some();
    ((is_lock && has_profile()) || is_known_script(name, script)).then_some(unnamed)
}

/// The error reply for such a key, with the rule to add.
pub fn unnamed_lock_error(key: &[u8]) -> String {
    let shown = &key[..key.len().min(SHOWN_KEY_MAX_BYTES)];
    let mut glob = to_family_glob(shown);
    if shown.len() < key.len() && !glob.ends_with(b"*") {
        glob.push(b'*');
    }
    // A byte that needs an escape in TOML, or has none, becomes a wildcard.
    let printable = |byte: &u8| if matches!(byte, b' '..=b'~') && *byte != b'"' { char::from(*byte) } else { '?' };
    let pattern = glob.iter().map(printable).collect::<String>().replace('\\', r"\\").replace('$', "$$");
    format!(
        "ERR no rule names '{}', so the quorum would keep this lock on one master only; add a [[lock_keys]] rule with \
         match = \"{pattern}\" on all nodes, and with data = true if such keys are no locks",
        shown.escape_ascii()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::encoded;
    use lockgate_config::RuleConfig;

    #[test]
    fn only_an_attempt_on_a_key_without_a_rule_is_found() {
        let rules = LockKeyRules::from_config(&[RuleConfig::for_pattern("lock:*"), RuleConfig::for_data("seen:*")]);
        for (line, expected) in [
            ("SET job x NX PX 5", Some("job")),
            ("set job x get exat 5 nx", Some("job")),
            ("EVALSHA known 2 lock:1 job x 5", Some("job")),
            ("EVALSHA known 1 lock:1 x 5", None),
            ("EVALSHA other 1 job x 5", None),
            ("EVALSHA other 1 job 30000 3f2b8c1e-5d4a-4b6f-9c7e-0a1b2c3d4e5f:17", Some("job")),
            ("EVALSHA other 2 lock:1 queue 30000 3f2b8c1e-5d4a-4b6f-9c7e-0a1b2c3d4e5f:17", None),
            ("EVALSHA other 1 redisson_lock_queue:{lock:1} 3f2b8c1e-5d4a-4b6f-9c7e-0a1b2c3d4e5f:17", None),
            ("SET job x NX", None),
            ("SET job nx PX 5", None),
            ("SET lock:1 x NX PX 5", None),
            ("SET seen:1 x NX PX 5", None),
        ] {
            let command = encoded(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let found = find_unnamed_lock(&rules, &command, |_, script| script == b"known");
            assert_eq!(found, expected.map(str::as_bytes), "{line}");
        }
    }

    #[test]
    fn the_suggested_rule_is_valid_toml_on_one_line() {
        for (key, pattern) in [("orders:1", "orders:*"), ("a\"b\r\n", "a?b??"), ("a[b]", r"a\\[b\\]")] {
            let error = unnamed_lock_error(key.as_bytes());
            assert!(error.contains(&format!("match = \"{pattern}\"")) && !error.contains('\n'), "{error}");
        }
    }
}
