//! Command-specific key extraction for cases that key specifications cannot describe, like Redis' `getkeys` procedures.

use super::arguments::leading_number;
use super::beginning::only_key;
use super::keys::{KeyRefs, Touch};

/// A command-specific way to find keys without key specifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ByHand {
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

const fn counted(count: usize) -> ByHand {
    ByHand::Counted { store: None, count, first: count + 1 }
}

impl ByHand {
    /// Returns the finder for a lowercase command name, if the command has one.
    pub fn of(name: &str) -> Option<ByHand> {
        Some(match name {
            "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" | "blmpop" | "bzmpop" => counted(2),
            "sintercard" | "zunion" | "zinter" | "zdiff" | "zintercard" | "lmpop" | "zmpop" => counted(1),
            "zunionstore" | "zinterstore" | "zdiffstore" => ByHand::Counted { store: Some(1), count: 2, first: 3 },
            "sort" => ByHand::Sort,
            "sort_ro" => ByHand::SortRo,
            "migrate" => ByHand::Migrate,
            "georadius" | "georadiusbymember" => ByHand::GeoRadius,
            "xread" | "xreadgroup" => ByHand::StreamRead,
            "set" => ByHand::Set,
            "bitfield" => ByHand::BitField,
            _ => return None,
        })
    }

    /// See [`super::keys::KeyFinder::find_in_prefix`].
    pub fn find_early(self, seen: &[&[u8]], count: usize) -> Option<(KeyRefs, bool)> {
        match self {
            // The required key permission depends on options, which may not have arrived yet.
            ByHand::Set if count <= 3 => Some((only_key(1, seen.len(), Touch::WRITE)?, false)),
            ByHand::Set | ByHand::BitField => Some((only_key(1, seen.len(), Touch::BOTH)?, true)),
            _ => None,
        }
    }

    pub fn find(self, args: &[&[u8]], keys: &mut KeyRefs) {
        match self {
            ByHand::Counted { store, count, first } => count_keys(args, store, count, first, keys),
            ByHand::Sort => sort(args, keys),
            ByHand::SortRo => keys.push(1, Touch::READ),
            ByHand::Migrate => migrate(args, keys),
            ByHand::GeoRadius => geo_radius(args, keys),
            ByHand::StreamRead => stream_read(args, keys),
            ByHand::Set => keys.push(1, if has_get(args) { Touch::BOTH } else { Touch::WRITE }),
            ByHand::BitField => keys.push(1, if only_gets(args) { Touch::READ } else { Touch::BOTH }),
        }
    }
}

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

fn count_keys(args: &[&[u8]], store: Option<usize>, count: usize, first: usize, keys: &mut KeyRefs) {
    let number = args.get(count).map_or(0, |arg| leading_number(arg));
    let room = args.len().saturating_sub(first);
    let Some(number) = usize::try_from(number).ok().filter(|number| (1..=room).contains(number)) else { return };
    for at in (first..first + number).chain(store) {
        keys.push(at, Touch::NONE);
    }
}

/// Finds the keys of `SORT`: the source, and the destination of the last `STORE` option.
fn sort(args: &[&[u8]], keys: &mut KeyRefs) {
    keys.push(1, Touch::READ);
    let (mut at, mut store) = (2, None);
    while let Some(arg) = args.get(at) {
        if is(arg, "limit") {
            at += 2;
        } else if is(arg, "store") && at + 1 < args.len() {
            store = Some(at + 1);
        } else if is(arg, "get") || is(arg, "by") {
            at += 1;
        }
        at += 1;
    }
    if let Some(at) = store {
        keys.push(at, Touch::WRITE);
    }
}

fn migrate(args: &[&[u8]], keys: &mut KeyRefs) {
    let mut range = 3..4;
    let mut at = 6;
    while let Some(arg) = args.get(at) {
        if is(arg, "keys") {
            range = if args[3].is_empty() { at + 1..args.len() } else { 0..0 };
            break;
        }
        at += if is(arg, "auth") {
            2
        } else if is(arg, "auth2") {
            3
        } else {
            1
        };
    }
    for at in range {
        keys.push(at, Touch::BOTH);
    }
}

fn geo_radius(args: &[&[u8]], keys: &mut KeyRefs) {
    keys.push(1, Touch::READ);
    let (mut at, mut store) = (5, None);
    while at + 1 < args.len() {
        if is(args[at], "store") || is(args[at], "storedist") {
            at += 1;
            store = Some(at);
        }
        at += 1;
    }
    if let Some(at) = store {
        keys.push(at, Touch::WRITE);
    }
}

fn stream_read(args: &[&[u8]], keys: &mut KeyRefs) {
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
            keys.push(at, Touch::NONE);
        }
    }
}

/// Whether a `SET` has the `GET` option, which returns the old value and so needs read permission.
fn has_get(args: &[&[u8]]) -> bool {
    args.iter().skip(3).any(|arg| is(arg, "get"))
}

/// Whether a `BITFIELD` only reads. Any unrecognized argument counts as a write.
fn only_gets(args: &[&[u8]]) -> bool {
    let mut at = 2;
    while let Some(arg) = args.get(at) {
        let left = args.len() - at - 1;
        if is(arg, "get") && left >= 2 {
            at += 3;
        } else if is(arg, "overflow") && left >= 1 {
            at += 2;
        } else {
            return false;
        }
    }
    true
}
