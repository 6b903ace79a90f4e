//! Detects lock keys in the output of `MONITOR`.

mod collections;
mod group;
mod key_pattern;
mod monitor_line;
mod node_commands;
mod retries;
mod strings;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

pub use self::collections::{SYMFONY_WRITE_MEMBER, is_redisson_holder};
pub use self::group::{KeyType, LockKeyGroup};
pub use self::key_pattern::key_to_glob;
use collections::CollectionLocks;
use monitor_line::MonitorLine;
use node_commands::NodeCommands;
use strings::StringLocks;

/// Accumulates per-key statistics from `MONITOR` lines.
#[derive(Default)]
pub struct TrafficAnalysis {
    strings: StringLocks,
    collections: CollectionLocks,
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
}

impl TrafficAnalysis {
    /// Updates the statistics with one frame of `MONITOR` output. Any other frame is ignored.
    pub fn record_monitor_frame(&mut self, frame: &[u8]) {
        let text = frame.strip_prefix(b"+").and_then(|text| text.strip_suffix(b"\r\n"));
        let Some(line) = &text.and_then(MonitorLine::parse) else { return };
        self.command_count += 1;
        self.first_command_us.get_or_insert(line.timestamp_us);
        self.last_command_us = self.last_command_us.max(line.timestamp_us);
        if !line.is_from_script {
            self.record_script_end();
        }
        let args: Vec<&[u8]> = line.args.iter().map(Vec::as_slice).collect();
        if !self.node_commands.try_record(line, &args) {
            self.strings.record_command(line, &args);
            self.collections.record_command(line, &args);
        }
    }

    fn record_script_end(&mut self) {
        self.strings.record_script_end();
        self.collections.record_script_end();
    }

    pub fn finish(mut self) -> TrafficReport {
        self.record_script_end();
        let end_us = self.last_command_us;
        let (mut locks, refusing_non_locks) = self.strings.partition_key_groups(end_us);
        locks.extend(self.collections.lock_groups(end_us));
        self.node_commands.add_queued_groups(&mut locks, end_us);
        locks.sort_by_key(|group| (Reverse((group.failed_attempts, group.acquire_count)), group.pattern.clone()));
        let duration_us = self.first_command_us.map_or(0, |first| end_us - first);
        TrafficReport { command_count: self.command_count, duration_us, locks, refusing_non_locks }
    }
}
