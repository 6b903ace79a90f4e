//! The keys and tokens of a command that writes, by the upstream's command table. No I/O.

use std::cell::OnceCell;

use lockgate_acl::{Catalog, Categories, CommandLookup};
use lockgate_core::decimal::parse_decimal;
use lockgate_core::fair::is_token;
use lockgate_core::recovery::can_identify_hold;
use lockgate_node::settings::LockKeyRules;
use lockgate_resp::commands::{CommandEntry, CommandFlags, Handling};
use lockgate_resp::protocol::args::{args, is_one_of};

/// Tokens and leases are looked for among this many arguments.
const ARGS_SEARCHED_MAX: usize = 16;

/// How a command can change its keys. Any write that is not named here is `Other`, and is read like the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// `EVAL` or `EVALSHA`, which can take a lock.
    Script,
    /// Another command that can name a token in order to release or extend it.
    Conditional,
    Delete,
    /// It changes only the expiry.
    Expire,
    Other,
    /// A flush or `SWAPDB`, which names no key.
    WholeDatabase,
}

/// How a command can make a key a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taking {
    /// It writes only where there is no key or field.
    IfAbsent,
    /// It runs a script or a function.
    ByScript,
    /// It changes the expiry or the value of a key that exists.
    ByRenewal,
}

/// A complete command that may write.
pub struct WriteCommand<'a> {
    entry: &'a CommandEntry,
    catalog: &'a Catalog,
    bytes: &'a [u8],
    pub(super) kind: WriteKind,
    /// The arguments from `first_key` to before `keys_end` can be keys.
    first_key: usize,
    keys_end: usize,
    key_step: usize,
    carried: OnceCell<CarriedValues<'a>>,
}

/// The arguments that may be the value of a lock, with their indexes. The tokens come first.
#[derive(Default)]
struct CarriedValues<'a> {
    values: Vec<(u8, &'a [u8])>,
    token_count: usize,
}

impl<'a> WriteCommand<'a> {
    /// Whether the command is forwarded and can write, so that [`Self::parse`] is worth calling.
    #[inline]
    pub fn may_write(entry: &CommandEntry) -> bool {
        (entry.is_write() && !matches!(entry.handling, Handling::Local(_))) || entry.handling == Handling::Script
    }

    /// The first key of the command `bytes`, if it may write and has that key in the usual place.
    #[inline]
    pub fn first_key(entry: &CommandEntry, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let mut rest = args(bytes);
        if entry.handling == Handling::Script {
            return rest.nth(2).filter(|key_count| *key_count != b"0").and_then(|_| rest.next());
        }
        (Self::may_write(entry) && entry.first_key == 1).then(|| rest.nth(1)).flatten()
    }

    /// Whether the command `bytes` with `arg_count` arguments may take a lock. On a node that knows no lock, no other write matters.
    #[inline]
    pub fn may_take_lock(entry: &CommandEntry, bytes: &[u8], arg_count: usize, rules: &LockKeyRules) -> bool {
        let has_declared_key = |count| args(bytes).skip(1).take(count).any(|name| rules.matches(name));
        match &*entry.name {
            "set" => {
                let is_condition = |option| is_one_of(option, &["nx", "xx", "ifeq", "ifdeq"]);
                has_declared_key(1) || (arg_count > 3 && args(bytes).skip(3).any(is_condition))
            }
            "getset" | "append" | "setrange" | "setbit" | "bitfield" | "pfadd" | "pfmerge" => has_declared_key(1),
            "incr" | "incrby" | "incrbyfloat" | "decr" | "decrby" => has_declared_key(1),
            "mset" | "rename" | "bitop" => has_declared_key(arg_count),
            "copy" | "restore" | "zadd" | "json.set" => true,
            name => entry.handling == Handling::Script || name.ends_with("nx") || name.contains("ex"),
        }
    }

    /// `bytes` is the command, or its start if it is too long to be buffered. It has `arg_count` arguments with its name.
    #[inline]
    pub fn parse(entry: &'a CommandEntry, catalog: &'a Catalog, bytes: &'a [u8], arg_count: usize) -> Option<Self> {
        let kind = match &*entry.name {
            _ if !entry.accepts_arg_count(arg_count) => return None,
            "set" if arg_count > 4 && args(bytes).skip(3).any(|option| is_one_of(option, &["ifeq"])) => {
                WriteKind::Conditional
            }
            "eval" | "evalsha" => WriteKind::Script,
            "fcall" | "delex" | "delifeq" | "hdel" | "zrem" => WriteKind::Conditional,
            "del" | "unlink" | "getdel" => WriteKind::Delete,
            "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" | "getex" => WriteKind::Expire,
            "flushdb" | "flushall" | "swapdb" => WriteKind::WholeDatabase,
            _ if entry.is_write() => WriteKind::Other,
            _ => return None,
        };
        let (first_key, keys_end, key_step) = if entry.handling == Handling::Script {
            (3, 3 + usize::try_from(parse_decimal(args(bytes).nth(2)?)?).ok()?.min(arg_count), 1)
        } else if &*entry.name == "msetex" {
            (2, 2 + 2 * usize::try_from(parse_decimal(args(bytes).nth(1)?)?).ok()?.min(arg_count), 2)
        } else if entry.flags.contains(CommandFlags::MOVABLE_KEYS) {
            (1, arg_count, 1)
        } else {
            let last_key = if entry.last_key < 0 { arg_count as i64 } else { 0 } + i64::from(entry.last_key);
            let keys_end = if entry.first_key > 0 { usize::try_from(last_key + 1).ok()? } else { 0 };
            (usize::try_from(entry.first_key).ok()?, keys_end, usize::try_from(entry.key_step).ok()?.max(1))
        };
        Some(WriteCommand { entry, catalog, bytes, kind, first_key, keys_end, key_step, carried: OnceCell::new() })
    }

    /// The keys. Where the table gives no fixed positions, every argument is taken for one.
    #[inline]
    pub(super) fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        args(self.bytes).take(self.keys_end).skip(self.first_key).step_by(self.key_step)
    }

    /// The first arguments behind the keys, with their indexes.
    pub(super) fn arguments(&self) -> impl Iterator<Item = (u8, &'a [u8])> + use<'a> {
        (0..).zip(args(self.bytes).skip(self.keys_end).take(ARGS_SEARCHED_MAX))
    }

    /// The arguments that may be the token of a lock.
    pub(super) fn tokens(&self) -> &[(u8, &'a [u8])] {
        let carried = self.carried();
        &carried.values[..carried.token_count]
    }

    /// [`Self::tokens`], and then the shorter arguments that may be the value of a declared lock.
    pub(super) fn carried_values(&self) -> &[(u8, &'a [u8])] {
        &self.carried().values
    }

    /// The arguments that may be holders of a hash or sorted set: a script's tokens if it has any, and otherwise all carried values.
    pub(super) fn possible_members(&self) -> &[(u8, &'a [u8])] {
        if self.kind == WriteKind::Script && !self.tokens().is_empty() { self.tokens() } else { self.carried_values() }
    }

    fn carried(&self) -> &CarriedValues<'a> {
        self.carried.get_or_init(|| {
            let mut carried = CarriedValues::default();
            if matches!(self.kind, WriteKind::Script | WriteKind::Conditional) {
                for (at, arg) in self.arguments() {
                    if is_token(arg) {
                        carried.values.insert(carried.token_count, (at, arg));
                        carried.token_count += 1;
                    } else if can_identify_hold(arg) {
                        carried.values.push((at, arg));
                    }
                }
            }
            carried
        })
    }

    pub(super) fn name(&self) -> &'a [u8] {
        self.entry.name.as_bytes()
    }

    /// The arguments behind the name.
    pub(super) fn parameters(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        args(self.bytes).skip(1)
    }

    /// The text, digest or name of the script or function that is called.
    pub(super) fn script(&self) -> Option<&'a [u8]> {
        (self.entry.handling == Handling::Script).then(|| self.parameters().next()).flatten()
    }

    /// [`Self::script`], or else the command's name.
    pub(super) fn callee(&self) -> &'a [u8] {
        self.script().unwrap_or(self.name())
    }

    pub(super) fn taking(&self) -> Option<Taking> {
        let has_option = |first, names: &[&str]| args(self.bytes).skip(first).any(|option| is_one_of(option, names));
        let by_options = |first| match () {
            () if has_option(first, &["nx"]) => Some(Taking::IfAbsent),
            () => has_option(first, &["xx", "ifeq", "ifdeq"]).then_some(Taking::ByRenewal),
        };
        match &*self.entry.name {
            "setnx" | "msetnx" | "hsetnx" | "renamenx" => Some(Taking::IfAbsent),
            "copy" | "restore" => (!has_option(3, &["replace"])).then_some(Taking::IfAbsent),
            "zadd" | "hsetex" | "json.set" => has_option(2, &["nx", "fnx"]).then_some(Taking::IfAbsent),
            "set" => by_options(3),
            "msetex" => by_options(self.keys_end),
            "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => Some(Taking::ByRenewal),
            _ if self.kind == WriteKind::Expire => Some(Taking::ByRenewal),
            _ => (self.entry.handling == Handling::Script).then_some(Taking::ByScript),
        }
    }

    /// [`Self::taking`] for one of the keys. The source of a copy is only read.
    pub(super) fn taking_of(&self, key: &[u8]) -> Option<Taking> {
        let is_source = matches!(&*self.entry.name, "copy" | "renamenx") && self.parameters().next() == Some(key);
        self.taking().filter(|_| !is_source)
    }

    /// The lease that a command of the `EXPIRE` family gives its key.
    pub(super) fn renewed_lease_ms(&self, now_unix_ms: impl FnOnce() -> u64) -> Option<u64> {
        let number = parse_decimal(self.parameters().nth(1)?)?;
        match &*self.entry.name {
            "expire" => Some(number.saturating_mul(1000)),
            "pexpire" => Some(number),
            "expireat" => number.saturating_mul(1000).checked_sub(now_unix_ms()),
            "pexpireat" => number.checked_sub(now_unix_ms()),
            _ => None,
        }
    }

    pub(super) fn sets_string(&self) -> bool {
        matches!(&*self.entry.name, "set" | "setex" | "psetex")
    }

    /// Whether the command most likely deletes its keys. A release carries its token and nothing else, but an extension also has a lease.
    pub(super) fn is_likely_deletion(&self) -> bool {
        self.kind == WriteKind::Delete || (self.carried_values().len() == 1 && self.arguments().nth(1).is_none())
    }

    /// Whether the command can change a string. One on lists, hashes or sets fails there, unless it stores its result.
    pub(super) fn can_change_string(&self) -> bool {
        let may_store = || {
            self.entry.name.ends_with("store")
                || self.entry.name.starts_with("georadius")
                || &*self.entry.name == "sort"
        };
        !matches!(self.kind, WriteKind::Other | WriteKind::Conditional)
            || may_store()
            || !self.has_category(&["hash", "list", "set", "sortedset", "stream", "geo"])
    }

    /// Whether the command can store a string without being a script.
    pub(super) fn may_write_string(&self) -> bool {
        self.sets_string() || (self.kind == WriteKind::Other && self.can_change_string())
    }

    /// Whether the command can change a hash or sorted set without deleting or replacing it.
    pub(super) fn can_edit_collection(&self) -> bool {
        self.kind == WriteKind::Expire
            || self.entry.handling == Handling::Script
            || self.has_category(&["hash", "sortedset"])
    }

    fn has_category(&self, names: &[&str]) -> bool {
        let CommandLookup::Command(id) = self.catalog.find(&[self.name()]) else { return false };
        let categories = names.iter().map(|name| self.catalog.categories().find(name.as_bytes()).unwrap_or_default());
        self.catalog.command(id).categories.intersects(categories.fold(Categories::default(), Categories::union))
    }
}

#[cfg(test)]
mod tests {
    use lockgate_resp::commands::CommandTable;
    use lockgate_resp::protocol::args::encode_command;

    use super::*;

    /// The keys and tokens of `line`, and whether it can change a string.
    fn describe(line: &str) -> Option<(String, usize, bool)> {
        let table = CommandTable::builtin();
        let catalog = Catalog::builtin();
        let argv = line.split(' ').collect::<Vec<_>>();
        let mut bytes = Vec::new();
        encode_command(&argv, &mut bytes);
        let command = WriteCommand::parse(table.find(argv[0].as_bytes())?, &catalog, &bytes, argv.len())?;
        let keys = String::from_utf8(command.keys().collect::<Vec<_>>().join(&b' ')).unwrap();
        Some((keys, command.tokens().len(), command.can_change_string()))
    }

    #[test]
    fn the_keys_of_every_write_come_from_the_command_table() {
        for (line, keys, tokens, can_change_string) in [
            ("INCR a", "a", 0, true),
            ("MSET a 1 b 2", "a b", 0, true),
            ("rename a b", "a b", 0, true),
            ("DEL a b c", "a b c", 0, true),
            ("SET a 0123456789abcdef EX 5", "a", 0, true),
            ("SET a 0123456789abcdef IFEQ 0123456789abcdef PX 5", "a", 2, true),
            ("EVALSHA f 2 a b 0123456789abcdef 5", "a b", 1, true),
            ("EVAL f 9 a", "a", 0, true),
            ("ZREM a 0123456789abcdef", "a", 1, false),
            ("LPUSH a 0123456789abcdef", "a", 0, false),
            ("SUNIONSTORE a b", "a b", 0, true),
            ("BLMPOP 0 1 a LEFT", "0 1 a LEFT", 0, false),
            ("FLUSHALL", "", 0, true),
        ] {
            assert_eq!(describe(line), Some((keys.to_owned(), tokens, can_change_string)), "{line}");
        }
        for line in ["GET a", "EVAL_RO f 1 a", "EVAL f many a", "SETNX a", "GETDEL a b"] {
            assert_eq!(describe(line), None, "{line}");
        }
    }
}
