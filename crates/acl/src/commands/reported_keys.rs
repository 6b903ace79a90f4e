//! The keys that the upstream names for a command whose entry in `COMMAND` does not describe them.

use super::key_refs::{KeyArgs, KeyPermission};
use super::keys::KeySpec;
use lockgate_resp::protocol::frame::{Value, decode};

/// The server's error if it knows the command, and finds no key in its arguments.
const NO_KEYS_ERROR: &[u8] = b"-ERR Invalid arguments specified for command";

/// A reply to `COMMAND GETKEYSANDFLAGS` or `COMMAND GETKEYS`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReportedKeys(Vec<(Vec<u8>, KeyPermission)>);

impl ReportedKeys {
    /// Returns `None` if the upstream has not named the keys. A key without flags needs both permissions.
    pub fn parse(reply: &[u8]) -> Option<ReportedKeys> {
        if reply.starts_with(NO_KEYS_ERROR) {
            return Some(ReportedKeys(Vec::new()));
        }
        let reply = decode(reply).ok()?;
        reply.as_array()?.iter().map(parse_key).collect::<Option<_>>().map(ReportedKeys)
    }

    /// Returns `None` if a key is not among `args`.
    pub(crate) fn locate(&self, args: &[&[u8]]) -> Option<KeyArgs> {
        let mut keys = KeyArgs::default();
        let mut previous = 0;
        for (name, permission) in &self.0 {
            // Keys come mostly in the order of the arguments, so starting at the previous one keeps the search linear.
            previous = (previous + 1..args.len()).chain(1..=previous).find(|at| args[*at] == name)?;
            keys.push(previous, *permission);
        }
        Some(keys)
    }
}

fn parse_key(key: &Value<'_>) -> Option<(Vec<u8>, KeyPermission)> {
    let Some([name, flags]) = key.as_array() else {
        return Some((key.as_bytes()?.to_vec(), KeyPermission::READ_WRITE));
    };
    let mut spec = KeySpec::default();
    for flag in flags.as_array()? {
        spec.apply_flag(flag.as_bytes()?);
    }
    Some((name.as_bytes()?.to_vec(), spec.permission))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyArg;

    fn located(reply: &str) -> Option<Vec<KeyArg>> {
        Some(ReportedKeys::parse(reply.as_bytes())?.locate(&[b"CMD", b"a", b"b"])?.as_slice().to_vec())
    }

    #[test]
    fn keys_are_read_with_or_without_flags() {
        let key = |arg_index, permission| KeyArg { arg_index, permission };
        assert_eq!(located("*1\r\n*2\r\n$1\r\nb\r\n*2\r\n+RO\r\n+access\r\n"), Some(vec![key(2, KeyPermission::READ)]));
        assert_eq!(
            located("*2\r\n$1\r\nb\r\n$1\r\na\r\n"),
            Some(vec![key(2, KeyPermission::READ_WRITE), key(1, KeyPermission::READ_WRITE)])
        );
        assert_eq!(located("-ERR Invalid arguments specified for command\r\n"), Some(Vec::new()));
    }

    #[test]
    fn any_other_reply_names_no_keys() {
        for reply in ["-NOPERM no\r\n", "-ERR Invalid command specified\r\n", "+OK\r\n", "*1\r\n$1\r\nc\r\n", ""] {
            assert_eq!(located(reply), None, "{reply}");
        }
    }
}
