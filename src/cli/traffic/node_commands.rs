//! Separates what Lockgate's nodes send for themselves from the commands of their clients. `MONITOR` shows both on the same connections.

use std::collections::HashMap;

use lockgate_store::companion::{FENCE_COUNTER_KEY, QUEUE_KEY_PREFIX};
use lockgate_store::script::is_read_script;

use super::group::{LockKeyGroup, LockUsage};
use super::key_pattern::{MAX_TRACKED_KEYS, find_families};
use super::monitor_line::MonitorLine;
use super::rule_pattern::DataKeys;

/// What a command is for. The commands of a script have the purpose of its call.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    #[default]
    Client,
    /// A node has numbered a client's write, and is about to read the written keys with `EXISTS` and `MGET`.
    Numbering,
    /// A node reads keys, which may be data.
    Read,
    /// A node runs a lock operation in place of a client's command.
    LockOperation,
}

#[derive(Default)]
pub(super) struct NodeCommands {
    latest: Purpose,
    /// The keys of lock operations. How their clients use them is not visible.
    queued_keys: HashMap<Vec<u8>, LockUsage>,
}

impl NodeCommands {
    /// Records the command, and returns whether it is a node's own.
    pub(super) fn try_record(&mut self, line: &MonitorLine, args: &[&[u8]]) -> bool {
        if !line.is_from_script {
            self.latest = self.purpose_of(args);
        }
        if self.latest == Purpose::LockOperation {
            self.record_lock_operation(args);
        }
        self.latest != Purpose::Client
    }

    fn purpose_of(&self, args: &[&[u8]]) -> Purpose {
        let is_companion = |key: &&[u8]| key.starts_with(FENCE_COUNTER_KEY) || key.starts_with(QUEUE_KEY_PREFIX);
        match args {
            [b"EVAL" | b"EVALSHA", script, ..] if is_read_script(script) => Purpose::Read,
            _ if script_keys(args).iter().any(is_companion) => Purpose::LockOperation,
            [b"INCR", key] if is_companion(key) => Purpose::Numbering,
            [b"EXISTS", ..] if self.latest == Purpose::Numbering => Purpose::Numbering,
            [b"MGET", ..] if self.latest == Purpose::Numbering => Purpose::Read,
            _ => Purpose::Client,
        }
    }

    fn record_lock_operation(&mut self, args: &[&[u8]]) {
        for name in script_keys(args).iter().take(MAX_TRACKED_KEYS - self.queued_keys.len()) {
            self.queued_keys.entry(name.to_vec()).or_default();
        }
    }

    pub(super) fn is_in_lock_operation(&self) -> bool {
        self.latest == Purpose::LockOperation
    }

    pub(super) fn queued_names(&self) -> impl Iterator<Item = &[u8]> {
        self.queued_keys.keys().map(Vec::as_slice)
    }

    /// Marks the groups that have keys of lock operations, and adds those that have no others.
    pub(super) fn add_queued_groups(&self, groups: &mut Vec<LockKeyGroup>, data: &DataKeys<'_>, end_us: u64) {
        let keys = self.queued_keys.iter().map(|(name, usage)| (&name[..], usage)).collect();
        let indexes: HashMap<_, _> = groups.iter().enumerate().map(|(at, group)| (group.pattern.clone(), at)).collect();
        for family in find_families(keys, |_| Some(b""), data) {
            let queued = LockKeyGroup::summarize(&family, |usage| usage, end_us);
            let Some(group) = indexes.get(&queued.pattern).map(|at| &mut groups[*at]) else {
                groups.push(LockKeyGroup { is_queued_by_lockgate: true, ..queued });
                continue;
            };
            group.is_queued_by_lockgate = true;
            group.names.extend(queued.names);
            group.names.sort_unstable();
            group.names.dedup();
        }
    }
}

/// The `KEYS` of a script call. Other commands have none.
fn script_keys<'a>(args: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    let [b"EVAL" | b"EVALSHA", _, count, rest @ ..] = args else { return &[] };
    str::from_utf8(count).ok().and_then(|count| rest.get(..count.parse().ok()?)).unwrap_or_default()
}
