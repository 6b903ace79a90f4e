//! Searches the output of `MONITOR` for keys that might be locks. Whether a node would protect them is not decided here.

mod calls;
mod collections;
mod group;
mod key_model;
mod key_pattern;
mod monitor_line;
mod node_commands;
mod retries;
mod rule_pattern;
mod strings;
#[cfg(test)]
mod tests;
mod turns;

use std::cmp::Reverse;
use std::collections::HashSet;
use std::rc::Rc;

use lockgate_engine::SeenCall;
use lockgate_resp::commands::CommandTable;
use lockgate_store::recovery::KeyContent;

pub use self::calls::Calls;
pub use self::collections::{SYMFONY_WRITE_MEMBER, is_redisson_holder};
pub use self::group::{KeyType, LockKeyGroup};
pub use self::rule_pattern::key_to_glob;
use collections::CollectionLocks;
use monitor_line::MonitorLine;
use node_commands::NodeCommands;
use rule_pattern::DataKeys;
use strings::StringLocks;
use turns::TurnTaking;

/// The counter from which Redisson takes the tokens of an `RFencedLock`.
const REDISSON_TOKEN_PREFIX: &[u8] = b"redisson_lock_token:";

/// Accumulates per-key statistics from `MONITOR` lines.
pub struct TrafficAnalysis {
    commands: CommandTable,
    calls: Calls,
    has_fenced_locks: bool,
    strings: StringLocks,
    collections: CollectionLocks,
    turns: TurnTaking,
    node_commands: NodeCommands,
    command_count: u64,
    first_command_us: Option<u64>,
    last_command_us: u64,
}

pub struct TrafficReport {
    pub command_count: u64,
    /// Time between the first and the last observed command.
    pub duration_us: u64,
    /// Those with the most failed acquire attempts come first.
    pub locks: Vec<LockKeyGroup>,
    /// Keys on which `SET NX` was refused although they are no locks, such as duplicate filters.
    pub refusing_non_locks: Vec<LockKeyGroup>,
    /// Redisson has counted the tokens of an `RFencedLock`.
    pub has_fenced_locks: bool,
    pub calls: Calls,
}

impl TrafficAnalysis {
    pub fn new() -> TrafficAnalysis {
        TrafficAnalysis {
            commands: CommandTable::builtin(),
            calls: Calls::default(),
            has_fenced_locks: false,
            strings: StringLocks::default(),
            collections: CollectionLocks::default(),
            turns: TurnTaking::default(),
            node_commands: NodeCommands::default(),
            command_count: 0,
            first_command_us: None,
            last_command_us: 0,
        }
    }

    /// Updates the statistics with one frame of `MONITOR` output. Any other frame is ignored. Returns the call that has ended before it, if
    /// that concerns a key that might be a lock.
    pub fn record_monitor_frame(&mut self, frame: &[u8]) -> Option<Rc<SeenCall>> {
        let line = &MonitorLine::parse(frame.strip_prefix(b"+")?.strip_suffix(b"\r\n")?)?;
        self.command_count += 1;
        self.first_command_us.get_or_insert(line.timestamp_us);
        self.last_command_us = self.last_command_us.max(line.timestamp_us);
        let ended = if line.is_from_script { None } else { self.finish_call() };
        let args: Vec<&[u8]> = line.args.iter().map(Vec::as_slice).collect();
        if !self.node_commands.try_record(line, &args) {
            self.has_fenced_locks |= matches!(args[..], [b"INCR", key] if key.starts_with(REDISSON_TOKEN_PREFIX));
            self.strings.record_command(line, &args, &self.commands);
            self.collections.record_command(line, &args);
            self.turns.record_command(line, &args);
            self.calls.record(line, &args, false);
        } else if self.node_commands.is_in_lock_operation() {
            self.calls.record(line, &args, true);
        }
        ended
    }

    /// Says that the latest call has ended, and returns it like [`Self::record_monitor_frame`].
    pub fn finish_call(&mut self) -> Option<Rc<SeenCall>> {
        self.strings.record_script_end();
        self.collections.record_script_end();
        self.turns.record_call_end();
        self.calls.finish_call()
    }

    pub fn content_of(&self, name: &[u8]) -> KeyContent {
        self.calls.content_of(name, self.last_command_us)
    }

    pub fn finish(mut self) -> TrafficReport {
        self.finish_call();
        let end_us = self.last_command_us;
        // To the search in strings, the commands on these keys look like those on data.
        let collection_locks = self.collections.lock_keys();
        let queued: HashSet<&[u8]> = self.node_commands.queued_names().collect();
        let mut globs: HashSet<String> = collection_locks.iter().map(|(name, _)| key_to_glob(name)).collect();
        let other_locks = self.turns.lock_keys(|name| globs.contains(&key_to_glob(name)));
        globs.extend(other_locks.iter().map(|(name, _)| key_to_glob(name)));
        let is_lock = |name: &[u8]| queued.contains(name) || (!globs.is_empty() && globs.contains(&key_to_glob(name)));
        let (string_locks, non_locks) = self.strings.partition_keys(&self.strings.data_keys(&[], is_lock));
        let data = self.strings.data_keys(&non_locks.iter().map(|(name, _)| *name).collect::<Vec<_>>(), is_lock);
        let mut locks = strings::summarize(string_locks, &data, end_us);
        locks.extend(collections::summarize(collection_locks, &data, end_us));
        locks.extend(turns::summarize(other_locks, &data, end_us));
        self.node_commands.add_queued_groups(&mut locks, &data, end_us);
        locks.sort_by_key(|group| (Reverse((group.failed_attempts, group.acquire_count)), group.pattern.clone()));
        let mut refusing_non_locks = strings::summarize(non_locks, &DataKeys::default(), end_us);
        refusing_non_locks.retain(|group| group.failed_attempts > 0);
        TrafficReport {
            command_count: self.command_count,
            duration_us: self.first_command_us.map_or(0, |first| end_us - first),
            locks,
            refusing_non_locks,
            has_fenced_locks: self.has_fenced_locks,
            calls: self.calls,
        }
    }
}
