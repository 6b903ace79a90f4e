//! Command-specific key extraction for cases that key specifications cannot describe, like Redis' `getkeys` procedures. It spares
//! the usual forms of these commands a question to the upstream.

use super::key_refs::{KeyArgs, KeyPermission};
use crate::arguments::{is_one_of, parse_leading_integer};

/// The options of a command, each with the number of arguments that it takes up, including its name.
type Options = &'static [(&'static str, usize)];

const SORT_OPTIONS: Options =
    &[("limit", 3), ("get", 2), ("by", 2), ("store", 2), ("asc", 1), ("desc", 1), ("alpha", 1)];
const MIGRATE_OPTIONS: Options = &[("copy", 1), ("replace", 1), ("auth", 2), ("auth2", 3)];
const EXEC_CONDITIONS: Options = &[("ifeq", 3), ("ifne", 3), ("nx", 2), ("xx", 2)];
const STREAM_READ_OPTIONS: Options =
    &[("block", 2), ("count", 2), ("group", 3), ("noack", 1), ("claim", 2), ("maxcount", 2), ("maxsize", 2)];
#[rustfmt::skip]
const SET_OPTIONS: Options = &[
    ("nx", 1), ("px", 2), ("ex", 2), ("xx", 1), ("get", 1), ("pxat", 2), ("exat", 2), ("keepttl", 1),
    ("ifeq", 2), ("ifne", 2), ("ifdeq", 2), ("ifdne", 2),
];
/// They include the units, which `GEORADIUS` has where the options of `GEORADIUSBYMEMBER` begin.
#[rustfmt::skip]
const GEORADIUS_OPTIONS: Options = &[
    ("m", 1), ("km", 1), ("ft", 1), ("mi", 1), ("withcoord", 1), ("withdist", 1), ("withhash", 1),
    ("count", 2), ("any", 1), ("asc", 1), ("desc", 1), ("store", 2), ("storedist", 2),
];

/// A command-specific way to find keys without key specifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CustomKeyFinder {
    /// The argument at this index is the number of keys that follow it.
    Counted(usize),
    /// A destination key, then the number of source keys, then those keys.
    StoreAndCounted,
    Sort,
    SortRo,
    Migrate,
    GeoRadius,
    StreamRead,
    Set,
    BitField,
    /// The conditions that `EXEC` takes from Valkey 9.2 on.
    Exec,
}

impl CustomKeyFinder {
    /// Returns the finder for a lowercase command name, if the command has one.
    pub fn for_command(name: &str) -> Option<CustomKeyFinder> {
        Some(match name {
            "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" | "blmpop" | "bzmpop" => {
                Self::Counted(2)
            }
            "sintercard" | "zunion" | "zinter" | "zdiff" | "zintercard" | "lmpop" | "zmpop" => Self::Counted(1),
            "zunionstore" | "zinterstore" | "zdiffstore" => Self::StoreAndCounted,
            "sort" => Self::Sort,
            "sort_ro" => Self::SortRo,
            "migrate" => Self::Migrate,
            "georadius" | "georadiusbymember" => Self::GeoRadius,
            "xread" | "xreadgroup" => Self::StreamRead,
            "set" => Self::Set,
            "bitfield" => Self::BitField,
            "exec" => Self::Exec,
            _ => return None,
        })
    }

    /// Whether this finder fits the upstream's form of the command. `has_partial_spec` means that the upstream knows further keys.
    pub fn applies(self, has_partial_spec: bool) -> bool {
        match self {
            Self::Exec => has_partial_spec,
            // These would not notice an option with a key.
            Self::Counted(_) | Self::StoreAndCounted | Self::BitField => !has_partial_spec,
            _ => true,
        }
    }

    /// Finds the keys when only `seen` of `count` arguments have arrived. The returned flag says that the strictest permissions were
    /// assumed.
    pub fn find_in_partial_args(self, seen: &[&[u8]], count: usize) -> Option<(KeyArgs, bool)> {
        let (permission, is_worst_case) = match self {
            Self::Set if count <= 3 => (KeyPermission::WRITE, false),
            // The required key permission depends on options, which may not have arrived yet.
            Self::Set | Self::BitField => (KeyPermission::READ_WRITE, true),
            _ => return None,
        };
        let mut keys = KeyArgs::default();
        keys.push(1, permission);
        (seen.len() > 1).then_some((keys, is_worst_case))
    }

    /// Returns `false` if `args` has an unknown option, which may name a key or need another permission.
    pub fn find(self, args: &[&[u8]], keys: &mut KeyArgs) -> bool {
        match self {
            Self::Counted(count_index) => find_keys_by_numkeys(args, count_index, None, keys),
            Self::StoreAndCounted => find_keys_by_numkeys(args, 2, Some(1), keys),
            Self::Sort => find_sort_keys(args, keys),
            Self::SortRo => keys.push(1, KeyPermission::READ),
            Self::Migrate => return find_migrate_keys(args, keys),
            Self::GeoRadius => find_georadius_keys(args, keys),
            Self::StreamRead => return find_xread_keys(args, keys),
            Self::Exec => return find_exec_keys(args, keys),
            // With `GET`, a `SET` returns the old value.
            Self::Set if args.iter().skip(3).any(|arg| is_one_of(arg, &["get"])) => {
                keys.push(1, KeyPermission::READ_WRITE)
            }
            Self::Set => keys.push(1, KeyPermission::WRITE),
            Self::BitField if is_read_only_bitfield(args) => keys.push(1, KeyPermission::READ),
            Self::BitField => keys.push(1, KeyPermission::READ_WRITE),
        }
        match self {
            Self::Set => skip_options(args, 3, SET_OPTIONS) >= args.len(),
            Self::Sort | Self::SortRo => skip_options(args, 2, SORT_OPTIONS) >= args.len(),
            Self::GeoRadius => skip_options(args, 5, GEORADIUS_OPTIONS) >= args.len(),
            _ => true,
        }
    }
}

fn find_keys_by_numkeys(args: &[&[u8]], count_index: usize, store: Option<usize>, keys: &mut KeyArgs) {
    let first = count_index + 1;
    let number = args.get(count_index).map_or(0, |arg| parse_leading_integer(arg));
    let available = args.len().saturating_sub(first);
    let Some(number) = usize::try_from(number).ok().filter(|number| (1..=available).contains(number)) else { return };
    for at in (first..first + number).chain(store) {
        keys.push(at, KeyPermission::NONE);
    }
}

/// Finds the keys of `SORT`: the source, and the destination of the last `STORE` option.
fn find_sort_keys(args: &[&[u8]], keys: &mut KeyArgs) {
    keys.push(1, KeyPermission::READ);
    let mut at = 2;
    let mut store = None;
    while let Some(arg) = args.get(at) {
        if is_one_of(arg, &["store"]) && at + 1 < args.len() {
            store = Some(at + 1);
        }
        at += option_arg_count(arg, SORT_OPTIONS).unwrap_or(1);
    }
    if let Some(at) = store {
        keys.push(at, KeyPermission::WRITE);
    }
}

fn find_migrate_keys(args: &[&[u8]], keys: &mut KeyArgs) -> bool {
    let mut range = 3..4;
    let mut at = 6;
    while let Some(arg) = args.get(at) {
        if is_one_of(arg, &["keys"]) {
            range = if args[3].is_empty() { at + 1..args.len() } else { 0..0 };
            break;
        }
        at += option_arg_count(arg, MIGRATE_OPTIONS).unwrap_or(1);
    }
    for at in range {
        keys.push(at, KeyPermission::READ_WRITE);
    }
    skip_options(args, 6, MIGRATE_OPTIONS) >= at
}

fn find_georadius_keys(args: &[&[u8]], keys: &mut KeyArgs) {
    keys.push(1, KeyPermission::READ);
    let mut at = 5;
    let mut store = None;
    while at + 1 < args.len() {
        if is_one_of(args[at], &["store", "storedist"]) {
            at += 1;
            store = Some(at);
        }
        at += 1;
    }
    if let Some(at) = store {
        keys.push(at, KeyPermission::WRITE);
    }
}

fn find_xread_keys(args: &[&[u8]], keys: &mut KeyArgs) -> bool {
    let at = skip_options(args, 1, STREAM_READ_OPTIONS);
    if args.get(at).is_some_and(|arg| !is_one_of(arg, &["streams"])) {
        return false;
    }
    let rest = args.len().saturating_sub(at + 1);
    if rest.is_multiple_of(2) {
        for at in at + 1..at + 1 + rest / 2 {
            keys.push(at, KeyPermission::NONE);
        }
    }
    true
}

fn find_exec_keys(args: &[&[u8]], keys: &mut KeyArgs) -> bool {
    let mut at = 1;
    while let Some(condition) = args.get(at) {
        let Some(len) = option_arg_count(condition, EXEC_CONDITIONS).filter(|len| at + len <= args.len()) else {
            return false;
        };
        keys.push(at + 1, KeyPermission::READ);
        at += len;
    }
    true
}

/// Whether a `BITFIELD` only reads. Any unrecognized argument counts as a write.
fn is_read_only_bitfield(args: &[&[u8]]) -> bool {
    let mut at = 2;
    while let Some(arg) = args.get(at) {
        match option_arg_count(arg, &[("get", 3), ("overflow", 2)]) {
            Some(len) if at + len <= args.len() => at += len,
            _ => return false,
        }
    }
    true
}

/// The index of the first argument from `at` on that belongs to none of `options`.
fn skip_options(args: &[&[u8]], mut at: usize, options: Options) -> usize {
    while let Some(len) = args.get(at).and_then(|arg| option_arg_count(arg, options)) {
        at += len;
    }
    at
}

/// Looks up how many arguments the option `arg` takes up, including its name.
fn option_arg_count(arg: &[u8], options: &[(&str, usize)]) -> Option<usize> {
    options.iter().find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes())).map(|(_, len)| *len)
}
