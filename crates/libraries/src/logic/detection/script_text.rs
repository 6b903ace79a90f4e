//! What the text of a Lua script shows, for a call whose effect shows nothing because it has come too late.

const TESTS: [&str; 4] = ["get", "hget", "hexists", "zscore"];
const CHANGES: [&str; 8] = ["del", "unlink", "hdel", "zrem", "expire", "pexpire", "expireat", "pexpireat"];
const NEUTRAL: [&str; 5] = ["exists", "ttl", "pttl", "time", "publish"];

/// Whether the script first reads a key's holder, and can then only delete or extend it.
pub fn only_ends_or_extends(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    let calls =
        text.split("redis.").skip(1).filter_map(|rest| rest.strip_prefix("call").or(rest.strip_prefix("pcall")));
    let mut has_tested = false;
    let mut has_changed = false;
    for call in calls {
        let name = call.trim_start_matches([' ', '(']).strip_prefix(['"', '\'']);
        match name.and_then(|name| name.split(['"', '\'']).next()) {
            Some(name) if TESTS.contains(&name) => has_tested = true,
            Some(name) if CHANGES.contains(&name) && has_tested => has_changed = true,
            Some(name) if NEUTRAL.contains(&name) => {}
            _ => return false,
        }
    }
    has_changed && text.contains("argv")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conditional_release_or_extension_counts() {
        for (text, expected) in [
            ("if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end", true),
            (r#"if redis.pcall("GET", KEYS[1]) == ARGV[1] then redis.call ( "PEXPIRE", KEYS[1], ARGV[2]) end"#, true),
            ("if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('set', KEYS[1], ARGV[2]) end", false),
            ("redis.call('del', KEYS[1]) return redis.call('get', ARGV[1])", false),
            ("return redis.call('get', KEYS[1]) == ARGV[1]", false),
            ("redis.call('get', KEYS[1]) redis.call('del', KEYS[1]) redis.call(ARGV[1])", false),
            ("local value = redis.call('get', KEYS[1]) redis.call('del', KEYS[1]) return value", false),
        ] {
            assert_eq!(only_ends_or_extends(text.as_bytes()), expected, "{text}");
        }
    }
}
