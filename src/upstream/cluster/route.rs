//! Decides where a command goes: to the node of its keys, to all masters, or in parts to several nodes. No I/O.

use std::collections::HashMap;

use super::announced::ClusterQuestion;
use super::merge::Merge;
use super::slot::Slot;
use crate::access::{Catalog, Found};
use crate::commands::{CommandTable, Flags};
use crate::protocol::args::{args, encode_command};
use crate::protocol::request::{RequestFrame, RequestLimits, RequestScanner};
use crate::testing::injected_bug;

/// The sub-commands of a split command, each with its slot.
pub(super) type SlotParts = Vec<(Slot, Vec<u8>)>;

/// Where a command is sent.
#[derive(Debug, PartialEq)]
pub(super) enum Route {
    /// To the master of this slot.
    Slot(Slot),
    /// To the default node, because the command has no keys.
    Home,
    /// Unchanged to every master.
    Masters(Merge),
    /// As one sub-command per slot, because the keys span several slots.
    Parts(SlotParts, Merge),
    /// To the default node as a permission check. Lockgate then builds the reply.
    Judged(Merge),
    /// To one master after another, according to the cursor.
    Scan,
    /// To a cluster connection by its ID. Holds the arguments after `CLIENT`.
    Connection(Vec<Vec<u8>>),
    /// Nowhere: Lockgate sends this reply itself.
    Here(&'static [u8]),
}

/// The command metadata that the upstream has reported.
pub(super) struct KnownCommands<'a> {
    pub table: &'a CommandTable,
    pub catalog: &'a Catalog,
}

/// Scans the command at the start of `input`. The session has already checked its size.
pub(super) fn frame_of(input: &[u8]) -> Option<RequestFrame> {
    const LIMITS: RequestLimits =
        RequestLimits { args_max: i32::MAX as u64, bulk_max: u64::MAX >> 1, unauthenticated: false };
    RequestScanner::new().advance(input, &LIMITS).ok()?
}

/// Whether the first argument is the only key of this command.
pub(super) fn has_one_leading_key(table: &CommandTable, name: &[u8]) -> bool {
    table
        .find(name)
        .is_some_and(|entry| (entry.first_key, entry.last_key) == (1, 1) && !entry.flags.has(Flags::MOVABLE_KEYS))
}

/// Whether a command for the default node may be retried on another node.
pub(super) fn is_for_any_node(name: &[u8]) -> bool {
    ["ping", "echo", "time", "hello", "select", "client", "command", "cluster", "config", "role"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Routes one complete command.
pub(super) fn route(known: &KnownCommands<'_>, command: &[u8], frame: &RequestFrame) -> Route {
    let entry = known.table.find(&command[frame.name.clone()]);
    let place = |place: i32| usize::try_from(place).ok().filter(|place| *place > 0);
    if let Some(entry) = entry
        && entry.first_key == entry.last_key
        && !entry.flags.has(Flags::MOVABLE_KEYS)
        && let Some(first) = place(entry.first_key)
    {
        return args(command).nth(first).map_or(Route::Home, |key| Route::Slot(Slot::of(key)));
    }
    let name = entry.map(|entry| &*entry.name).unwrap_or_default();
    if let Some(key) = deciding_key(name, command, frame.args) {
        return Route::Slot(Slot::of(key));
    }
    let words: Vec<&[u8]> = args(command).collect();
    match name {
        "mget" => return split(&words, 1, Merge::Places),
        "del" | "unlink" | "exists" | "touch" => return split(&words, 1, |_| Merge::Sum),
        "mset" if words.len() % 2 == 1 => return split(&words, 2, |_| Merge::Same),
        _ => {}
    }
    if let Some(first) = first_key(known.catalog, &words) {
        return Route::Slot(Slot::of(first));
    }
    match entry.and_then(|entry| words.get(place(entry.first_key)?)) {
        Some(key) => Route::Slot(Slot::of(key)),
        None => without_keys(name, &words),
    }
}

/// The first key of a script, or the only key of a command that may have several. Every lock operation is routed by this.
fn deciding_key<'a>(name: &str, command: &'a [u8], count: u32) -> Option<&'a [u8]> {
    let mut words = args(command);
    match name {
        "evalsha" | "eval" | "fcall" => words.nth(2).filter(|keys| *keys != b"0").and(words.next()),
        "mget" | "del" | "unlink" | "exists" | "touch" if count == 2 => words.nth(1),
        _ => None,
    }
}

/// All keys of a command, as far as `catalog` knows it.
pub(super) fn keys_of<'a>(catalog: &Catalog, words: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let Found::Command(id) = catalog.find(words) else { return Vec::new() };
    catalog.command(id).keys(words).as_slice().iter().filter_map(|key| words.get(key.at).copied()).collect()
}

fn first_key<'a>(catalog: &Catalog, words: &[&'a [u8]]) -> Option<&'a [u8]> {
    let Found::Command(id) = catalog.find(if injected_bug("subcommand-key-not-routed") { &words[..1] } else { words }) else { return None };
    let keys = catalog.command(id).keys(words);
    words.get(keys.as_slice().first()?.at).copied()
}

/// Splits a multi-key command by slot. Keys of the same slot stay together and keep their order.
fn split(words: &[&[u8]], step: usize, merge: impl FnOnce(Vec<Vec<usize>>) -> Merge) -> Route {
    let Some((name, rest)) = words.split_first() else { return Route::Home };
    let mut places: HashMap<Slot, usize> = HashMap::new();
    let mut groups: Vec<(Slot, Vec<usize>)> = Vec::new();
    for (place, part) in rest.chunks(step).enumerate() {
        let slot = Slot::of(part[0]);
        let group = *places.entry(slot).or_insert_with(|| {
            groups.push((slot, Vec::new()));
            groups.len() - 1
        });
        groups[group].1.push(place);
    }
    match groups.as_slice() {
        [] => Route::Home,
        [(slot, _)] => Route::Slot(*slot),
        groups => {
            let parts = groups.iter().map(|(slot, places)| {
                let keys = places.iter().flat_map(|place| &rest[place * step..(place + 1) * step]);
                let words: Vec<&[u8]> = std::iter::once(name).chain(keys).copied().collect();
                let mut part = Vec::new();
                encode_command(&words, &mut part);
                (*slot, part)
            });
            Route::Parts(parts.collect(), merge(groups.iter().map(|(_, places)| places.clone()).collect()))
        }
    }
}

/// Splits a multi-key command into one command per key, for a slot that is migrating.
pub(super) fn one_by_one(command: &[u8]) -> Option<(SlotParts, Merge)> {
    let words: Vec<&[u8]> = args(command).collect();
    let (name, rest) = words.split_first()?;
    let lower = String::from_utf8_lossy(name).to_ascii_lowercase();
    let step = if lower == "mset" { 2 } else { 1 };
    let merge = match &*lower {
        "mget" => Merge::Places((0..rest.len()).map(|place| vec![place]).collect()),
        "del" | "unlink" | "exists" | "touch" => Merge::Sum,
        "mset" if rest.len() % 2 == 0 => Merge::Same,
        _ => return None,
    };
    let parts = rest.chunks(step).map(|part| {
        let words: Vec<&[u8]> = std::iter::once(name).chain(part).copied().collect();
        let mut out = Vec::new();
        encode_command(&words, &mut out);
        (Slot::of(part[0]), out)
    });
    let parts: SlotParts = parts.collect();
    (parts.len() > 1).then_some((parts, merge))
}

fn without_keys(name: &str, words: &[&[u8]]) -> Route {
    let word = words.get(1).map(|word| String::from_utf8_lossy(word).to_ascii_lowercase()).unwrap_or_default();
    match (name, &*word) {
        ("dbsize", _) => Route::Masters(Merge::Sum),
        ("keys", _) | ("pubsub", "shardchannels") => Route::Masters(Merge::Concat),
        ("pubsub", "shardnumsub") => Route::Masters(Merge::Counts),
        ("randomkey", _) => Route::Masters(Merge::NotNil),
        ("scan", _) => Route::Scan,
        ("info", _) => Route::Masters(Merge::Info),
        ("slowlog", "len") => Route::Masters(Merge::SlowCount),
        ("slowlog", "get") => {
            // Ten by default, all for -1. The masters reject other counts that are not numbers.
            let count = words.get(2).map_or(Some(10), |word| std::str::from_utf8(word).ok()?.parse().ok());
            Route::Masters(Merge::SlowEntries(count.unwrap_or(usize::MAX)))
        }
        ("script", "exists") => Route::Masters(Merge::All),
        ("script" | "function", "kill") => Route::Masters(Merge::One),
        ("flushall" | "flushdb" | "bgsave" | "bgrewriteaof" | "save", _)
        | ("script", "load" | "flush")
        | ("function", "load" | "delete" | "flush" | "restore")
        | ("config", "set" | "resetstat" | "rewrite")
        | ("acl", "setuser" | "deluser" | "load" | "save")
        | ("slowlog" | "latency" | "commandlog", "reset")
        | ("memory", "purge")
        | ("client", "pause" | "unpause") => Route::Masters(Merge::Same),
        ("client", "kill" | "unblock") => Route::Connection(words[1..].iter().map(|word| word.to_vec()).collect()),
        ("cluster", "countkeysinslot" | "getkeysinslot") => {
            let number = words.get(2).and_then(|word| std::str::from_utf8(word).ok()?.parse().ok());
            number.and_then(Slot::numbered).map_or(Route::Home, Route::Slot)
        }
        ("cluster", _) => {
            ClusterQuestion::read(&word).map_or(Route::Home, |question| Route::Judged(Merge::Told(question)))
        }
        // Every command goes to a master, even if a replica could answer it.
        ("readonly" | "readwrite" | "asking", _) if words.len() == 1 => Route::Here(b"+OK\r\n"),
        _ => Route::Home,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routed(line: &str) -> Route {
        let (table, catalog) = (CommandTable::builtin(), Catalog::builtin());
        let mut command = Vec::new();
        encode_command(&line.split(' ').collect::<Vec<_>>(), &mut command);
        let limits = RequestLimits { args_max: 99, bulk_max: 99, unauthenticated: false };
        let frame = RequestScanner::new().advance(&command, &limits).unwrap().unwrap();
        route(&KnownCommands { table: &table, catalog: &catalog }, &command, &frame)
    }

    #[test]
    fn a_command_goes_to_the_node_of_its_keys_wherever_they_stand() {
        let slot = |key: &str| Route::Slot(Slot::of(key.as_bytes()));
        for line in [
            "GET k",
            "set k v",
            "EVAL x 1 k",
            "EVALSHA x 2 k j v",
            "FCALL f 1 k",
            "MEMORY USAGE k",
            "OBJECT ENCODING k",
            "XINFO STREAM k",
            "XGROUP CREATE k g $",
            "XREAD COUNT 1 STREAMS k 0",
            "BITOP AND k j",
            "RENAME k j",
            "SORT k BY w_*",
            "ZUNION 2 k j",
            "MSETNX k 1 j 2",
            "MGET k",
            "DEL {k}1 {k}2",
            "SPUBLISH k m",
        ] {
            assert_eq!(routed(line), slot("k"), "{line}");
        }
        for line in ["PING", "TIME", "EVAL x 0", "NOSUCH a", "CONFIG GET save", "PUBLISH c m", "GET", "MGET"] {
            assert_eq!(routed(line), Route::Home, "{line}");
        }
    }

    #[test]
    fn what_can_be_taken_apart_is_and_keys_of_a_slot_stay_together() {
        let Route::Parts(parts, merge) = routed("MGET a b {a}2 c") else { panic!("it has three slots") };
        let shown: Vec<String> = parts
            .iter()
            .map(|(_, part)| {
                args(part).map(|word| String::from_utf8_lossy(word).into_owned()).collect::<Vec<_>>().join(" ")
            })
            .collect();
        assert_eq!(shown, ["MGET a {a}2", "MGET b", "MGET c"]);
        assert_eq!(merge, Merge::Places(vec![vec![0, 2], vec![1], vec![3]]));
        let Route::Parts(parts, Merge::Same) = routed("MSET a 1 b 2") else { panic!("two slots") };
        assert_eq!(parts.len(), 2);
        assert_eq!(routed("MSET a 1 b"), Route::Slot(Slot::of(b"a")), "a wrong count is for a server to refuse");
    }

    #[test]
    fn what_is_about_all_keys_goes_to_all_masters() {
        assert_eq!(routed("dbsize"), Route::Masters(Merge::Sum));
        assert_eq!(routed("FLUSHALL"), Route::Masters(Merge::Same));
        assert_eq!(routed("SCRIPT LOAD x"), Route::Masters(Merge::Same));
        assert_eq!(routed("SCAN 0"), Route::Scan);
        assert_eq!(routed("READONLY"), Route::Here(b"+OK\r\n"));
    }
}
