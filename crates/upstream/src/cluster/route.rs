//! Decides where a command goes: to the node of its keys, to all masters, or in parts to several nodes. No I/O.

use std::collections::HashMap;

use super::announced::TopologyQuery;
use super::merge::MergeStrategy;
use super::renewal_scripts::split_renewal;
use super::slot::Slot;
use crate::links::upstream_info::UpstreamInfo;
use crate::wire::{command_bytes, parse_number};
use lockgate_acl::{Catalog, RequestPolicy, ResponsePolicy, Tips};
use lockgate_resp::commands::{CommandEntry, CommandFlags};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};

/// The sub-commands of a split command, each with its slot.
pub(super) type CommandsBySlot = Vec<(Slot, Vec<u8>)>;

#[derive(Debug, PartialEq)]
pub(super) enum Route {
    Slot(Slot),
    /// The command has no keys, so one arbitrary master runs it.
    DefaultNode,
    /// Every master runs the command, and the replies are merged.
    AllMasters(MergeStrategy),
    /// The keys span several slots, so the command is split into one command per slot.
    Split(CommandsBySlot, MergeStrategy),
    /// One master runs the command only to check permissions. Lockgate then builds the reply itself.
    AuthorizeAndReply(MergeStrategy),
    /// `SCAN` visits the masters one after another; the cursor selects the master.
    Scan,
    /// `CLIENT KILL` or `CLIENT UNBLOCK`, with the arguments after `CLIENT`.
    ClientControl(Vec<Vec<u8>>),
    /// No node is involved: Lockgate sends this reply itself.
    LocalReply(&'static [u8]),
}

/// Scans the command at the start of `input`. The session has already checked its size.
pub(crate) fn scan_request_frame(input: &[u8]) -> Option<RequestFrame> {
    const LIMITS: RequestLimits =
        RequestLimits { args_max: i32::MAX as u64, bulk_max_bytes: u64::MAX >> 1, is_unauthenticated: false };
    RequestScanner::new().scan_command(input, &LIMITS).ok()?
}

/// Whether the first argument is the only key of this command.
pub(super) fn is_first_arg_only_key(entry: &CommandEntry) -> bool {
    (entry.first_key, entry.last_key) == (1, 1) && !entry.flags.contains(CommandFlags::MOVABLE_KEYS)
}

/// Whether the keyless command `name` is safe to retry on a different node.
pub(super) fn can_run_on_any_node(name: &[u8]) -> bool {
    ["ping", "echo", "time", "hello", "select", "client", "command", "cluster", "config", "role"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// The slot of the complete `command`; `None` if it has no keys or is split.
pub fn slot_of_command(known: &UpstreamInfo, command: &[u8], frame: &RequestFrame) -> Option<Slot> {
    match route_command(known, command, frame) {
        Route::Slot(slot) => Some(slot),
        _ => None,
    }
}

/// Whether `command` can run on the master of `slot` alone. The first command with a key sets that slot.
pub fn stays_in_slot(known: &UpstreamInfo, command: &[u8], frame: &RequestFrame, slot: &mut Option<Slot>) -> bool {
    match route_command(known, command, frame) {
        Route::Slot(own) => *slot.get_or_insert(own) == own,
        route => route == Route::DefaultNode && !has_unknown_keys(known, &args(command).collect::<Vec<_>>()),
    }
}

/// Whether the command table may miss keys of `argv`, so that only a master can tell its slot.
pub(super) fn has_unknown_keys(known: &UpstreamInfo, argv: &[&[u8]]) -> bool {
    known.acl_catalog.command_with_unknown_keys(argv).is_some()
}

pub(super) fn route_command(known: &UpstreamInfo, command: &[u8], frame: &RequestFrame) -> Route {
    let entry = known.table.find(&command[frame.name_range.clone()]);
    let position = |position: i32| usize::try_from(position).ok().filter(|position| *position > 0);
    if let Some(entry) = entry
        && entry.first_key == entry.last_key
        && !entry.flags.contains(CommandFlags::MOVABLE_KEYS)
        && let Some(first) = position(entry.first_key)
    {
        return args(command).nth(first).map_or(Route::DefaultNode, |key| Route::Slot(Slot::for_key(key)));
    }
    let name = entry.map(|entry| &*entry.name).unwrap_or_default();
    if let Some((parts, merge)) = split_renewal(name, command) {
        return Route::Split(parts, merge);
    }
    if let Some(key) = routing_key(name, command, frame.arg_count) {
        return Route::Slot(Slot::for_key(key));
    }
    let argv: Vec<&[u8]> = args(command).collect();
    let described = known.acl_catalog.find_command(&argv);
    let tips = described.map(|command| command.tips).unwrap_or_default();
    if let Some(rule) = entry.and_then(|entry| SplitRule::of(entry, tips, argv.len())) {
        return split_by_slot(&argv, rule);
    }
    // If the table misses a command's keys, the master that gets it names their slot in a redirect.
    let first_key = described.and_then(|command| Some(command.keys(&argv).as_slice().first()?.arg_index));
    match first_key.or_else(|| position(entry?.first_key)).and_then(|at| argv.get(at)) {
        Some(key) => Route::Slot(Slot::for_key(key)),
        None => route_keyless(name, &argv, tips),
    }
}

/// Fast path that all lock operations take: finds a script's first key, or the key of an `MGET`, `DEL` or the like with just one key.
fn routing_key<'a>(name: &str, command: &'a [u8], count: u32) -> Option<&'a [u8]> {
    let mut argv = args(command);
    match name {
        "evalsha" | "eval" | "fcall" => argv.nth(2).filter(|keys| *keys != b"0").and(argv.next()),
        "mget" | "del" | "unlink" | "exists" | "touch" if count == 2 => argv.nth(1),
        _ => None,
    }
}

/// The keys in `argv`; empty if `catalog` does not know the command.
pub(super) fn command_keys<'a>(catalog: &Catalog, argv: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let Some(command) = catalog.find_command(argv) else { return Vec::new() };
    command.keys(argv).as_slice().iter().filter_map(|key| argv.get(key.arg_index).copied()).collect()
}

/// How a command with the keys of several slots is split.
#[derive(Clone, Copy)]
struct SplitRule {
    /// The number of arguments for each key.
    step: usize,
    /// `None` if the reply has an element for each key.
    response: Option<ResponsePolicy>,
}

impl SplitRule {
    fn of(entry: &CommandEntry, tips: Tips, arg_count: usize) -> Option<SplitRule> {
        let response = match &*entry.name {
            // Redis 7.0 gives it the tip, but its parts would set some keys although another exists.
            "msetnx" => return None,
            _ if tips.request == Some(RequestPolicy::MultiShard) => tips.response,
            // Servers before Redis 7.0 give no tips.
            "mget" => None,
            "del" | "unlink" | "exists" | "touch" => Some(ResponsePolicy::Sum),
            "mset" => Some(ResponsePolicy::AllSucceeded),
            _ => return None,
        };
        // An option beside the keys, such as the `NX` of `MSETEX`, concerns all of them at once.
        let has_only_keys =
            entry.first_key == 1 && entry.last_key == -1 && !entry.flags.contains(CommandFlags::MOVABLE_KEYS);
        let step = usize::try_from(entry.key_step).ok().filter(|step| *step > 0)?;
        let can_merge = response != Some(ResponsePolicy::Special);
        (has_only_keys && can_merge && (arg_count - 1).is_multiple_of(step)).then_some(SplitRule { step, response })
    }

    /// `positions` has the original key indices of each sub-command.
    fn merge(self, positions: Vec<Vec<usize>>) -> MergeStrategy {
        self.response.map_or(MergeStrategy::ByPosition(positions), MergeStrategy::from)
    }
}

/// Splits a multi-key command by slot. Keys of the same slot stay together and keep their order.
fn split_by_slot(argv: &[&[u8]], rule: SplitRule) -> Route {
    let step = rule.step;
    let Some((name, rest)) = argv.split_first() else { return Route::DefaultNode };
    let mut positions: HashMap<Slot, usize> = HashMap::new();
    let mut groups: Vec<(Slot, Vec<usize>)> = Vec::new();
    for (position, part) in rest.chunks(step).enumerate() {
        let slot = Slot::for_key(part[0]);
        let group = *positions.entry(slot).or_insert_with(|| {
            groups.push((slot, Vec::new()));
            groups.len() - 1
        });
        groups[group].1.push(position);
    }
    match groups.as_slice() {
        [] => Route::DefaultNode,
        [(slot, _)] => Route::Slot(*slot),
        groups => {
            let parts = groups.iter().map(|(slot, positions)| {
                let keys = positions.iter().flat_map(|position| &rest[position * step..(position + 1) * step]);
                let argv: Vec<&[u8]> = std::iter::once(name).chain(keys).copied().collect();
                (*slot, command_bytes(&argv))
            });
            Route::Split(parts.collect(), rule.merge(groups.iter().map(|(_, positions)| positions.clone()).collect()))
        }
    }
}

/// Splits a multi-key command into one command per key, for a slot that is migrating.
pub(super) fn split_per_key(known: &UpstreamInfo, command: &[u8]) -> Option<(CommandsBySlot, MergeStrategy)> {
    let argv: Vec<&[u8]> = args(command).collect();
    let (name, rest) = argv.split_first()?;
    let tips = known.acl_catalog.find_command(&argv).map(|command| command.tips).unwrap_or_default();
    let rule = SplitRule::of(known.table.find(name)?, tips, argv.len())?;
    let encode = |part: &[&[u8]]| (Slot::for_key(part[0]), command_bytes(&[&[*name], part].concat()));
    let parts: CommandsBySlot = rest.chunks(rule.step).map(encode).collect();
    (parts.len() > 1).then(|| (parts, rule.merge((0..rest.len()).map(|position| vec![position]).collect())))
}

/// The script call `command` without its further keys; `None` if it has none.
pub(super) fn with_first_key_only(command: &[u8]) -> Option<Vec<u8>> {
    let argv: Vec<&[u8]> = args(command).collect();
    let [name, script, key_count, first_key, rest @ ..] = &argv[..] else { return None };
    let further_keys = parse_number::<usize>(key_count).filter(|count| *count > 1)? - 1;
    Some(command_bytes(&[&[*name, *script, b"1", *first_key], rest.get(further_keys..)?].concat()))
}

/// The commands named here need more than their tips say.
fn route_keyless(name: &str, argv: &[&[u8]], tips: Tips) -> Route {
    let subcommand =
        argv.get(1).map(|subcommand| String::from_utf8_lossy(subcommand).to_ascii_lowercase()).unwrap_or_default();
    match (name, &*subcommand) {
        ("pubsub", "shardnumsub") => Route::AllMasters(MergeStrategy::SumByName),
        ("randomkey", _) => Route::AllMasters(MergeStrategy::AnyNonNil),
        ("scan", _) => Route::Scan,
        ("info", _) => Route::AllMasters(MergeStrategy::Info),
        ("slowlog" | "commandlog", "len") => Route::AllMasters(MergeStrategy::SlowlogLen),
        ("slowlog" | "commandlog", "get") => {
            // `SLOWLOG GET` returns 10 entries by default and all for -1. The masters reject invalid counts.
            let count = argv.get(2).map_or(Some(10), |arg| parse_number(arg));
            Route::AllMasters(MergeStrategy::SlowlogEntries(count.unwrap_or(usize::MAX)))
        }
        ("client", "kill" | "unblock") => Route::ClientControl(argv[1..].iter().map(|arg| arg.to_vec()).collect()),
        ("cluster", "countkeysinslot" | "getkeysinslot") => {
            let number = argv.get(2).and_then(|arg| parse_number(arg));
            number.and_then(Slot::from_number).map_or(Route::DefaultNode, Route::Slot)
        }
        ("cluster", _) if let Some(query) = TopologyQuery::parse(&subcommand) => {
            Route::AuthorizeAndReply(MergeStrategy::Announce(query))
        }
        // `READONLY` and the like are no-ops, because Lockgate sends every command to a master.
        ("readonly" | "readwrite" | "asking", _) if argv.len() == 1 => Route::LocalReply(b"+OK\r\n"),
        // One master shows that the cluster answers. The session or the cluster connection applies the others to the client.
        ("ping" | "wait" | "waitaof", _) | ("client", "setname" | "setinfo") => Route::DefaultNode,
        // Reports about one server, which cannot be combined.
        ("latency" | "memory" | "function", _) if tips.response == Some(ResponsePolicy::Special) => Route::DefaultNode,
        _ if tips.request == Some(RequestPolicy::AllMasters) => {
            Route::AllMasters(tips.response.map_or(MergeStrategy::Concat, MergeStrategy::from))
        }
        _ => merge_without_tips(name, &subcommand).map_or(Route::DefaultNode, Route::AllMasters),
    }
}

/// The commands for all masters that have no such tip, on any server or on those before Redis 7.0.
fn merge_without_tips(name: &str, subcommand: &str) -> Option<MergeStrategy> {
    Some(match (name, subcommand) {
        ("dbsize", _) => MergeStrategy::Sum,
        ("keys", _) | ("pubsub", "shardchannels") => MergeStrategy::Concat,
        ("script", "exists") => MergeStrategy::LogicalAnd,
        ("script" | "function", "kill") => MergeStrategy::FirstSuccess,
        ("flushall" | "flushdb" | "bgsave" | "bgrewriteaof" | "save", _)
        | ("script", "load" | "flush")
        | ("function", "load" | "delete" | "flush" | "restore")
        | ("config", "set" | "resetstat" | "rewrite")
        | ("acl", "setuser" | "deluser" | "load" | "save")
        | ("slowlog" | "latency" | "commandlog", "reset")
        | ("memory", "purge")
        | ("client", "pause" | "unpause") => MergeStrategy::FirstUnlessError,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::protocol::args::encode_command;

    fn routed(line: &str) -> Route {
        let mut command = Vec::new();
        encode_command(&line.split(' ').collect::<Vec<_>>(), &mut command);
        let limits = RequestLimits { args_max: 99, bulk_max_bytes: 99, is_unauthenticated: false };
        let frame = RequestScanner::new().scan_command(&command, &limits).unwrap().unwrap();
        route_command(&UpstreamInfo::builtin_defaults(), &command, &frame)
    }

    #[test]
    fn command_is_routed_by_its_keys_at_any_position() {
        let slot = |key: &str| Route::Slot(Slot::for_key(key.as_bytes()));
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
            assert_eq!(routed(line), Route::DefaultNode, "{line}");
        }
    }

    #[test]
    fn multi_key_commands_are_split_by_slot() {
        let Route::Split(parts, merge) = routed("MGET a b {a}2 c") else { panic!("it has three slots") };
        let shown: Vec<String> = parts
            .iter()
            .map(|(_, part)| {
                args(part).map(|arg| String::from_utf8_lossy(arg).into_owned()).collect::<Vec<_>>().join(" ")
            })
            .collect();
        assert_eq!(shown, ["MGET a {a}2", "MGET b", "MGET c"]);
        assert_eq!(merge, MergeStrategy::ByPosition(vec![vec![0, 2], vec![1], vec![3]]));
        let Route::Split(parts, MergeStrategy::FirstUnlessError) = routed("MSET a 1 b 2") else { panic!("two slots") };
        assert_eq!(parts.len(), 2);
        assert_eq!(routed("MSET a 1 b"), Route::Slot(Slot::for_key(b"a")), "a wrong count is for a server to refuse");
    }

    #[test]
    fn keyspace_wide_commands_go_to_all_masters() {
        assert_eq!(routed("dbsize"), Route::AllMasters(MergeStrategy::Sum));
        assert_eq!(routed("FLUSHALL"), Route::AllMasters(MergeStrategy::FirstUnlessError));
        assert_eq!(routed("SCRIPT LOAD x"), Route::AllMasters(MergeStrategy::FirstUnlessError));
        assert_eq!(routed("SCAN 0"), Route::Scan);
        assert_eq!(routed("READONLY"), Route::LocalReply(b"+OK\r\n"));
    }
}
