//! Separates what Lockgate's nodes send for themselves from the commands of their clients. `MONITOR` shows both on the same connections.

use std::collections::HashMap;

use lockgate_store::companion::{FENCE_COUNTER_KEY, QUEUE_KEY_PREFIX};
use lockgate_store::script::is_read_script;

use super::group::{LockKeyGroup, LockUsage};
use super::key_pattern::{MAX_TRACKED_KEYS, group_by_pattern};
use super::monitor_line::MonitorLine;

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
struct QueuedKey {
    lacks_expiry: bool,
}

#[derive(Default)]
pub(super) struct NodeCommands {
    latest: Purpose,
    /// The keys of lock operations. How their clients use them is not visible.
    queued_keys: HashMap<Vec<u8>, QueuedKey>,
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
        // With an empty value, a script only tests whether it may write.
        if let [b"SET", name, [_, ..]] | [b"SET", name, [_, ..], b"NX"] = args
            && let Some(key) = self.queued_keys.get_mut(*name)
        {
            key.lacks_expiry = true;
        }
    }

    /// Marks the groups that have keys of lock operations, and adds those that have no others.
    pub(super) fn add_queued_groups(&self, groups: &mut Vec<LockKeyGroup>, end_us: u64) {
        let mut queued = group_by_pattern(&self.queued_keys, |_| Some(b""));
        let mark = |group: &mut LockKeyGroup, keys: &[(&[u8], &QueuedKey)]| {
            group.is_queued_by_lockgate = true;
            group.lacks_expiry |= keys.iter().any(|(_, key)| key.lacks_expiry);
        };
        for group in groups.iter_mut() {
            if let Some(keys) = queued.remove(&group.pattern) {
                mark(group, &keys);
            }
        }
        let no_usage = LockUsage::default();
        for (pattern, keys) in queued {
            let usage: Vec<_> = keys.iter().map(|(name, _)| (*name, &no_usage)).collect();
            let mut group = LockKeyGroup::summarize(pattern, &usage, end_us);
            mark(&mut group, &keys);
            groups.push(group);
        }
    }
}

/// The `KEYS` of a script call. Other commands have none.
fn script_keys<'a>(args: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    let [b"EVAL" | b"EVALSHA", _, count, rest @ ..] = args else { return &[] };
    str::from_utf8(count).ok().and_then(|count| rest.get(..count.parse().ok()?)).unwrap_or_default()
}
