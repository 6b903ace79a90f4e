//! Command-specific key extraction for cases that key specifications cannot describe, like Redis' `getkeys` procedures.

use super::key_refs::{KeyPermission, KeyRefs};
use crate::arguments::parse_leading_integer;

/// A command-specific way to find keys without key specifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CustomKeyFinder {
    /// A `numkeys` argument gives the number of keys that follow.
    Counted {
        store: Option<usize>,
        count: usize,
        first: usize,
    },
    Sort,
    SortRo,
    Migrate,
    GeoRadius,
    StreamRead,
    Set,
    BitField,
}

const fn counted(count: usize) -> CustomKeyFinder {
    CustomKeyFinder::Counted { store: None, count, first: count + 1 }
}

impl CustomKeyFinder {
    /// Returns the finder for a lowercase command name, if the command has one.
    pub fn for_command(name: &str) -> Option<CustomKeyFinder> {
        Some(match name {
            "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" | "blmpop" | "bzmpop" => counted(2),
            "sintercard" | "zunion" | "zinter" | "zdiff" | "zintercard" | "lmpop" | "zmpop" => counted(1),
            "zunionstore" | "zinterstore" | "zdiffstore" => {
                CustomKeyFinder::Counted { store: Some(1), count: 2, first: 3 }
            }
            "sort" => CustomKeyFinder::Sort,
            "sort_ro" => CustomKeyFinder::SortRo,
            "migrate" => CustomKeyFinder::Migrate,
            "georadius" | "georadiusbymember" => CustomKeyFinder::GeoRadius,
            "xread" | "xreadgroup" => CustomKeyFinder::StreamRead,
            "set" => CustomKeyFinder::Set,
            "bitfield" => CustomKeyFinder::BitField,
            _ => return None,
        })
    }

    /// See `KeyFinder::find_in_prefix`.
    pub fn find_in_prefix(self, seen: &[&[u8]], count: usize) -> Option<(KeyRefs, bool)> {
        let (permission, is_worst_case) = match self {
            CustomKeyFinder::Set if count <= 3 => (KeyPermission::WRITE, false),
            // The required key permission depends on options, which may not have arrived yet.
            CustomKeyFinder::Set | CustomKeyFinder::BitField => (KeyPermission::READ_WRITE, true),
            _ => return None,
        };
        let mut keys = KeyRefs::default();
        keys.push(1, permission);
        (seen.len() > 1).then_some((keys, is_worst_case))
    }

    pub fn find(self, args: &[&[u8]], keys: &mut KeyRefs) {
        match self {
            CustomKeyFinder::Counted { store, count, first } => find_counted_keys(args, store, count, first, keys),
            CustomKeyFinder::Sort => find_sort_keys(args, keys),
            CustomKeyFinder::SortRo => keys.push(1, KeyPermission::READ),
            CustomKeyFinder::Migrate => find_migrate_keys(args, keys),
            CustomKeyFinder::GeoRadius => find_georadius_keys(args, keys),
            CustomKeyFinder::StreamRead => find_xread_keys(args, keys),
            CustomKeyFinder::Set => {
                keys.push(1, if has_get_option(args) { KeyPermission::READ_WRITE } else { KeyPermission::WRITE })
            }
            CustomKeyFinder::BitField => {
                keys.push(1, if is_read_only_bitfield(args) { KeyPermission::READ } else { KeyPermission::READ_WRITE })
            }
        }
    }
}

fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

fn find_counted_keys(args: &[&[u8]], store: Option<usize>, count: usize, first: usize, keys: &mut KeyRefs) {
    let number = args.get(count).map_or(0, |arg| parse_leading_integer(arg));
    let available = args.len().saturating_sub(first);
    let Some(number) = usize::try_from(number).ok().filter(|number| (1..=available).contains(number)) else { return };
    for at in (first..first + number).chain(store) {
        keys.push(at, KeyPermission::NONE);
    }
}

/// Finds the keys of `SORT`: the source, and the destination of the last `STORE` option.
fn find_sort_keys(args: &[&[u8]], keys: &mut KeyRefs) {
    keys.push(1, KeyPermission::READ);
    let (mut at, mut store) = (2, None);
    while let Some(arg) = args.get(at) {
        if is_keyword(arg, "limit") {
            at += 2;
        } else if is_keyword(arg, "store") && at + 1 < args.len() {
            store = Some(at + 1);
        } else if is_keyword(arg, "get") || is_keyword(arg, "by") {
            at += 1;
        }
        at += 1;
    }
    if let Some(at) = store {
        keys.push(at, KeyPermission::WRITE);
    }
}

fn find_migrate_keys(args: &[&[u8]], keys: &mut KeyRefs) {
    let mut range = 3..4;
    let mut at = 6;
    while let Some(arg) = args.get(at) {
        if is_keyword(arg, "keys") {
            range = if args[3].is_empty() { at + 1..args.len() } else { 0..0 };
            break;
        }
        at += if is_keyword(arg, "auth") {
            2
        } else if is_keyword(arg, "auth2") {
            3
        } else {
            1
        };
    }
    for at in range {
        keys.push(at, KeyPermission::READ_WRITE);
    }
}

fn find_georadius_keys(args: &[&[u8]], keys: &mut KeyRefs) {
    keys.push(1, KeyPermission::READ);
    let (mut at, mut store) = (5, None);
    while at + 1 < args.len() {
        if is_keyword(args[at], "store") || is_keyword(args[at], "storedist") {
            at += 1;
            store = Some(at);
        }
        at += 1;
    }
    if let Some(at) = store {
        keys.push(at, KeyPermission::WRITE);
    }
}

fn find_xread_keys(args: &[&[u8]], keys: &mut KeyRefs) {
    let mut at = 1;
    while let Some(arg) = args.get(at) {
        at += match arg.to_ascii_lowercase().as_slice() {
            b"block" | b"count" => 2,
            b"group" => 3,
            b"noack" => 1,
            b"streams" => break,
            _ => return,
        };
    }
    let rest = args.len().saturating_sub(at + 1);
    if rest.is_multiple_of(2) {
        for at in at + 1..at + 1 + rest / 2 {
            keys.push(at, KeyPermission::NONE);
        }
    }
}

/// Whether a `SET` has the `GET` option, which returns the old value and so needs read permission.
fn has_get_option(args: &[&[u8]]) -> bool {
    args.iter().skip(3).any(|arg| is_keyword(arg, "get"))
}

/// Whether a `BITFIELD` only reads. Any unrecognized argument counts as a write.
fn is_read_only_bitfield(args: &[&[u8]]) -> bool {
    let mut at = 2;
    while let Some(arg) = args.get(at) {
        let left = args.len() - at - 1;
        if is_keyword(arg, "get") && left >= 2 {
            at += 3;
        } else if is_keyword(arg, "overflow") && left >= 1 {
            at += 2;
        } else {
            return false;
        }
    }
    true
}
