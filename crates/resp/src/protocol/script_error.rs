//! Strips the prefixes and suffixes that servers add to the error of a command that fails inside a script.
//!
//! | Server | `redis.pcall` | `redis.call` |
//! |---|---|---|
//! | Redis 6.2 | `@user_script: 3: -OOM …` | `ERR Error running script (call to f_SHA): @user_script:3: @user_script: 3: -OOM …` |
//! | Redis 7 and 8 | `OOM …` | `OOM … script: SHA, on @user_script:3.` |
//! | Valkey 9 | `OOM …` | `OOM … script: on @user_script:3.` |

use std::borrow::Cow;

/// The message that a script gets when the cluster is down and rejects writes. It has no error code.
const CLUSTER_READ_ONLY_MESSAGE: &str = "attempted to execute a write command while the cluster is down and readonly";

/// Converts a script error to the error that the failed command returns outside a script. Input and output exclude the `-` and CRLF.
pub fn unwrap_script_error(line: &str) -> Cow<'_, str> {
    if line.contains(CLUSTER_READ_ONLY_MESSAGE) {
        return "CLUSTERDOWN The cluster is down and only accepts read commands".into();
    }
    let inner = strip_script_location(strip_script_error_prefixes(line)).trim_end();
    if inner.len() == line.len() {
        return line.into();
    }
    let code = inner.split(' ').next().unwrap_or_default();
    let has_code = code.len() > 1 && code.bytes().all(|byte| byte.is_ascii_uppercase());
    if has_code { inner.into() } else { format!("ERR {inner}").into() }
}

/// Whether the first reply in `replies` is a `READONLY` error from a replica, from a script or a plain command.
#[inline]
pub fn is_read_only_error(replies: &[u8]) -> bool {
    let Some(error) = replies.strip_prefix(b"-") else { return false };
    let line = &error[..memchr::memchr(b'\r', error).unwrap_or(error.len())];
    strip_script_error_prefixes(&String::from_utf8_lossy(line)).starts_with("READONLY ")
}

fn strip_script_error_prefixes(line: &str) -> &str {
    let raised = line.strip_prefix("ERR Error running script (").and_then(|rest| rest.split_once("): "));
    let mut rest = raised.map_or(line, |(_, rest)| rest);
    while let Some((_, inner)) = rest.strip_prefix("@user_script:").and_then(|rest| rest.split_once(": ")) {
        rest = inner.strip_prefix('-').unwrap_or(inner);
    }
    rest
}

fn strip_script_location(line: &str) -> &str {
    match line.rsplit_once(" script: ") {
        Some((inner, location)) if is_script_location(location) => inner,
        _ => line,
    }
}

/// Whether `text` is a script location such as `SHA, on @user_script:3.`. The digest is optional.
fn is_script_location(text: &str) -> bool {
    text.split_once("on @user_script:")
        .is_some_and(|(digest, _)| digest.trim_end_matches(", ").bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA: &str = "a5df90b484682a08cdc69c29c2aaff5871448a37";
    const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

    /// Wraps the error `plain` in each way that a server version reports it from a script.
    fn wrapped(plain: &str) -> [String; 7] {
        [
            plain.to_owned(),
            format!("@user_script: 14: -{plain}"),
            format!("@user_script: 14: -{plain}  "),
            format!("ERR Error running script (call to f_{SHA}): @user_script:14: @user_script: 14: -{plain}"),
            format!("ERR Error running script (call to f_{SHA}): @user_script:14: {plain}"),
            format!("{plain} script: {SHA}, on @user_script:14."),
            format!("{plain} script: on @user_script:14."),
        ]
    }

    #[test]
    fn every_server_gives_the_error_of_the_plain_command() {
        for plain in [
            READ_ONLY,
            "OOM command not allowed when used memory > 'maxmemory'.",
            "MISCONF Errors writing to the AOF file: No space left on device",
            "WRONGTYPE Operation against a key holding the wrong kind of value",
            "ERR ACL failure in script: No permissions to access a key",
        ] {
            for line in wrapped(plain) {
                assert_eq!(unwrap_script_error(&line), plain, "{line}");
                assert_eq!(is_read_only_error(format!("-{line}\r\n:1\r\n").as_bytes()), plain == READ_ONLY, "{line}");
            }
        }
    }

    #[test]
    fn an_error_without_a_code_gets_one() {
        let denied = "The user executing the script can't run this command or subcommand";
        assert_eq!(unwrap_script_error(&format!("@user_script: 1: {denied}")), format!("ERR {denied}"));
        let bug = "user_script:1: attempt to perform arithmetic on a nil value";
        let raised = format!("ERR Error running script (call to f_{SHA}): @user_script:1: {bug}");
        assert_eq!(unwrap_script_error(&raised), format!("ERR {bug}"));
        assert!(unwrap_script_error(&format!("ERR Script {CLUSTER_READ_ONLY_MESSAGE}")).starts_with("CLUSTERDOWN "));
    }

    #[test]
    fn only_the_first_reply_counts_as_a_refusal() {
        for replies in [format!("-ERR no\r\n-{READ_ONLY}\r\n"), format!("+{READ_ONLY}\r\n"), String::new()] {
            assert!(!is_read_only_error(replies.as_bytes()), "{replies}");
        }
    }
}
