//! Splits the scripts with which Redisson's watchdog renews many locks at once. They treat each lock separately and return an array with one
//! element per lock, so one call per slot has the same effect. No I/O.

use std::collections::BTreeMap;

use super::merge::MergeStrategy;

use super::slot::Slot;
use crate::wire::{command_bytes, parse_number};
use lockgate_resp::protocol::args::args;

/// All these scripts begin with this text, which spares other scripts the digest.
const SCRIPT_START: &[u8] = b"local result = {} ";

/// How a script names each lock. Its first argument is the lease, which all locks share.
#[derive(Clone, Copy)]
struct Layout {
    keys_per_lock: usize,
    /// The arguments of a lock are a count and that many holders. Otherwise they are one holder.
    has_holder_count: bool,
}

const LOCKS: Layout = Layout { keys_per_lock: 1, has_holder_count: false };
/// The second key is the prefix of the readers' timeout keys.
const READ_LOCKS: Layout = Layout { keys_per_lock: 2, has_holder_count: false };
const READ_LOCKS_WITH_HOLDER_LISTS: Layout = Layout { keys_per_lock: 2, has_holder_count: true };

/// The layout of each script, by its SHA1 digest.
const SCRIPTS: [(&str, Layout); 4] = [
    ("6a3d31570dc6f4b0bd32bcdc8e75667747c6f635", LOCKS),
    ("1affef780a01e1406cb1968c62918f618d10d6a3", READ_LOCKS),
    ("d6564f42b98d6eece0e940a478ee248f80b8a90a", READ_LOCKS),
    ("38d2b478dfbe264ab67c221b7e4be62245f00ba0", READ_LOCKS_WITH_HOLDER_LISTS),
];

/// A call of the script for the locks of one slot.
type SlotCall = (Slot, Vec<u8>);

/// The locks of one slot.
#[derive(Default)]
struct Part<'a> {
    positions: Vec<usize>,
    keys: Vec<&'a [u8]>,
    holders: Vec<&'a [u8]>,
}

/// Splits `command`, whose lowercase name is `name`. Returns `None` unless it is a well-formed renewal of locks in several slots.
pub(super) fn split_renewal(name: &str, command: &[u8]) -> Option<(Vec<SlotCall>, MergeStrategy)> {
    let layout = find_layout(name, command)?;
    let argv: Vec<&[u8]> = args(command).collect();
    let (keys, arguments) = argv.get(3..)?.split_at_checked(parse_number(argv[2])?)?;
    let (lease, mut unread) = arguments.split_first()?;
    let mut parts: BTreeMap<Slot, Part<'_>> = BTreeMap::new();
    for (position, lock_keys) in keys.chunks(layout.keys_per_lock).enumerate() {
        let further_arguments = if layout.has_holder_count { parse_number::<usize>(unread.first()?)? } else { 0 };
        let (holders, rest) = unread.split_at_checked(further_arguments.checked_add(1)?)?;
        unread = rest;
        let part = parts.entry(Slot::for_key(lock_keys[0])).or_default();
        part.positions.push(position);
        part.keys.extend(lock_keys);
        part.holders.extend(holders);
    }
    if parts.len() < 2 || !unread.is_empty() || keys.len() % layout.keys_per_lock != 0 {
        return None;
    }
    let encode = |(slot, part): (&Slot, &Part<'_>)| {
        let key_count = part.keys.len().to_string();
        let head = [argv[0], argv[1], key_count.as_bytes()];
        (*slot, command_bytes(&[&head[..], &part.keys, &[*lease], &part.holders].concat()))
    };
    let commands = parts.iter().map(encode).collect();
    Some((commands, MergeStrategy::ByPosition(parts.into_values().map(|part| part.positions).collect())))
}

fn find_layout(name: &str, command: &[u8]) -> Option<Layout> {
    let by_digest = |digest: &[u8]| {
        SCRIPTS.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(digest)).map(|(_, layout)| *layout)
    };
    match name {
        "evalsha" => by_digest(args(command).nth(1)?),
        "eval" => {
            let script = args(command).nth(1).filter(|script| script.starts_with(SCRIPT_START))?;
            by_digest(sha1_smol::Sha1::from(script).digest().to_string().as_bytes())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments behind the digest in each part, and the positions of its locks. The slot of `b` is below that of `a`.
    fn split(script: usize, arguments: &str) -> Option<(Vec<String>, MergeStrategy)> {
        let line = format!("EVALSHA {} {arguments}", SCRIPTS[script].0);
        let command = command_bytes(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        let (parts, merge) = split_renewal("evalsha", &command)?;
        let text = |part: &[u8]| args(part).skip(2).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ");
        Some((parts.iter().map(|(_, part)| text(part)).collect(), merge))
    }

    #[test]
    fn each_lock_goes_to_its_slot_with_its_own_arguments() {
        let (parts, merge) = split(0, "3 a b {a}2 30000 x y z").unwrap();
        assert_eq!(parts, ["1 b 30000 y", "2 a {a}2 30000 x z"]);
        assert_eq!(merge, MergeStrategy::ByPosition(vec![vec![1], vec![0, 2]]));
        assert_eq!(split(2, "4 a {a} b {b} 30000 x y").unwrap().0, ["2 b {b} 30000 y", "2 a {a} 30000 x"]);
        assert_eq!(split(3, "4 a {a} b {b} 30000 2 x y 1 z").unwrap().0, ["2 b {b} 30000 1 z", "2 a {a} 30000 2 x y"]);
    }

    #[test]
    fn a_malformed_call_or_one_slot_is_not_split() {
        for (script, arguments) in [
            (0, "2 a {a}2 30000 x y"),
            (0, "2 a b 30000 x"),
            (0, "2 a b 30000 x y z"),
            (0, "9 a b"),
            (0, "-1 a b"),
            (2, "3 a {a} b 30000 x y"),
            (3, "4 a {a} b {b} 30000 18446744073709551615 x 1 y"),
        ] {
            assert_eq!(split(script, arguments), None, "{arguments}");
        }
    }
}
