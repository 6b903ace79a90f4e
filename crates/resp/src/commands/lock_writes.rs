//! Classifies how a command can affect lock keys. With a quorum of masters, the class decides on which masters the command runs.

use crate::protocol::args::{is_one_of, lowercase_into};

/// How a command accesses its keys. The variant order matters: `Update` to `Create` are the string writes, by increasing precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyAccess {
    /// Reads strings, or keys of any type.
    Read,
    /// Deletes existing keys or changes their expiry.
    Update,
    /// Writes strings unconditionally.
    Overwrite,
    /// Runs a script or a function.
    Script,
    /// Can create a string, and its reply shows whether the key existed, as with `SET NX`.
    Create,
    /// Works on a hash, a list or another type that plain locks do not use.
    Collection { is_write: bool },
    /// Blocks until a collection changes.
    Blocking,
}

impl KeyAccess {
    /// Classifies a write command that works on strings (`SET`) or on keys of any type (`DEL`).
    pub fn classify_write(args: &[&[u8]]) -> KeyAccess {
        const CONDITIONS: [&str; 6] = ["nx", "get", "ifeq", "ifne", "ifdeq", "ifdne"];
        let name = args.first().copied().unwrap_or_default();
        match lowercase_into(name, &mut [0; 16]).unwrap_or_default() {
            b"del" | b"unlink" | b"getdel" | b"delex" | b"delifeq" | b"move" | b"migrate" => KeyAccess::Update,
            b"expire" | b"pexpire" | b"expireat" | b"pexpireat" | b"persist" | b"getex" => KeyAccess::Update,
            b"set" if !args.iter().skip(3).any(|option| is_one_of(option, &CONDITIONS)) => KeyAccess::Overwrite,
            b"setex" | b"psetex" | b"mset" => KeyAccess::Overwrite,
            _ => KeyAccess::Create,
        }
    }

    /// Whether the command can modify a key.
    pub fn is_write(self) -> bool {
        !matches!(self, KeyAccess::Read | KeyAccess::Collection { is_write: false })
    }

    /// Whether the command can modify a string key.
    pub fn writes_strings(self) -> bool {
        (KeyAccess::Update..=KeyAccess::Create).contains(&self)
    }

    /// Whether a client could interpret the command's reply as a lock grant.
    pub fn may_acquire_lock(self) -> bool {
        matches!(self, KeyAccess::Script | KeyAccess::Create)
    }
}

/// How a command uses its lock keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockKeyUse {
    pub access: KeyAccess,
    /// Whether the command uses data keys or connection state, and so must run on the quorum's first master, which holds the data.
    pub needs_data_master: bool,
    /// Whether the command also names a `lock-signal:` list, with which python-redis-lock wakes its waiters.
    pub has_wakeup_list_key: bool,
    /// Whether the command is the `EXEC` of a transaction that writes lock keys.
    pub is_exec: bool,
}

impl LockKeyUse {
    /// Describes a command that uses only lock keys.
    pub fn lock_keys_only(access: KeyAccess) -> LockKeyUse {
        LockKeyUse { access, needs_data_master: false, has_wakeup_list_key: false, is_exec: false }
    }
}

/// Whether the command runs a script or function. Such a command has a `numkeys` argument and an arbitrary reply.
pub fn is_script_command(name: &[u8]) -> bool {
    is_one_of(name, &["eval", "evalsha", "fcall", "eval_ro", "evalsha_ro", "fcall_ro"])
}

/// Whether the command loads or removes scripts, and therefore has to run on every master.
pub fn loads_or_removes_scripts(name: &[u8], subcommand: &[u8]) -> bool {
    (is_one_of(name, &["script"]) && is_one_of(subcommand, &["load", "flush"]))
        || (is_one_of(name, &["function"]) && is_one_of(subcommand, &["load", "delete", "flush", "restore"]))
}

/// Whether the key is the short-lived list with which python-redis-lock wakes its waiters. Such a list is not application data, so a
/// release that uses it can succeed while the quorum's data master is down.
pub fn is_wakeup_list_key(key: &[u8]) -> bool {
    key.starts_with(b"lock-signal:")
}

/// Whether the script's source passes Redis a key that is not in `KEYS`: a string literal, an `ARGV` entry or a concatenated name.
pub fn uses_undeclared_keys(script: &[u8]) -> bool {
    const KEYLESS: [&str; 5] = ["publish", "spublish", "info", "echo", "pubsub"];
    let is_undeclared = |call: &[u8]| {
        let end = call.iter().position(|byte| *byte == b')').unwrap_or(call.len());
        let mut arguments = call[..end].split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        let (Some([_, command @ .., _]), Some(key)) = (arguments.next(), arguments.next()) else { return false };
        let is_built = memchr::memmem::find(key, b"..").is_some();
        !is_one_of(command, &KEYLESS) && (is_built || matches!(key, [b'\'' | b'"', ..] | [b'A', b'R', b'G', b'V', ..]))
    };
    memchr::memmem::find_iter(script, b"call(").any(|at| is_undeclared(&script[at + b"call(".len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_can_acquire_only_if_its_reply_shows_that_the_key_was_free() {
        let access = |line: &str| KeyAccess::classify_write(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert_eq!(["DEL a", "pexpire a 5", "GETEX a"].map(access), [KeyAccess::Update; 3]);
        assert_eq!(["SET a nx", "SET a v PX 5", "MSET a 1"].map(access), [KeyAccess::Overwrite; 3]);
        assert_eq!(["SET a v NX GET", "GETSET a v", "MSETNX a 1", "INCR a"].map(access), [KeyAccess::Create; 4]);
    }

    #[test]
    fn undeclared_keys_are_found_in_the_text_of_a_script() {
        for (script, expected) in [
            ("if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call(\"del\",KEYS[1]) end", false),
            ("for _, key in ipairs(KEYS) do redis.pcall('set', key, ARGV[1]) end redis.call('time')", false),
            ("redis.call('publish', ARGV[2], 1)", false),
            ("redis.call('decrby', ARGV[1], 10)", true),
            ("redis.call('incr', 'balance')", true),
            ("redis.call('incr', KEYS[1] .. ':count')", true),
        ] {
            assert_eq!(uses_undeclared_keys(script.as_bytes()), expected, "{script}");
        }
    }
}
