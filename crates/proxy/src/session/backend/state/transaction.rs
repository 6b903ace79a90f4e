//! The commands queued in a transaction, and their mapping to the elements of the `EXEC` reply. No I/O.

use std::collections::VecDeque;

use super::effects::{ChannelCommand, CommandEffect};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::KeyAccess;

/// Maximum number of individually tracked commands per transaction. Plain commands are only counted.
const TRACKED_COMMANDS_MAX: usize = 16 << 10;

/// The snapshots of lock keys that are queued in a transaction on a quorum.
#[derive(Clone)]
pub struct QueuedSnapshots {
    pub keys: Vec<LockKey>,
    /// The positions of the snapshots in the reply to `EXEC`.
    pub positions: Vec<usize>,
    /// The strongest access to the keys by any queued command.
    pub access: KeyAccess,
}

/// The commands queued in a transaction, in order. Adjacent plain commands are stored as one count.
#[derive(Default)]
pub struct TransactionQueue {
    runs: VecDeque<QueuedRun>,
    len: u32,
    tracked_count: usize,
    marker_count: u64,
    is_aborted: bool,
    /// Only on a quorum, if the transaction writes lock keys.
    pub snapshots: Option<QueuedSnapshots>,
}

enum QueuedRun {
    Plain(u64),
    Tracked(CommandEffect),
}

impl TransactionQueue {
    pub fn push(&mut self, entry: CommandEffect) {
        match entry {
            CommandEffect::Marker => self.marker_count += u64::from(!self.is_aborted),
            _ => self.len = self.len.saturating_add(1),
        }
        match (entry, self.runs.back_mut()) {
            (CommandEffect::Plain, Some(QueuedRun::Plain(n))) => *n += 1,
            (CommandEffect::Plain, _) => self.runs.push_back(QueuedRun::Plain(1)),
            (entry, _) => {
                self.tracked_count += 1;
                self.runs.push_back(QueuedRun::Tracked(entry));
            }
        }
    }

    /// Records a rejected command. `EXEC` will run nothing, and the upstream still replies `QUEUED` but stores no more commands.
    pub fn abort(&mut self) {
        self.is_aborted = true;
    }

    /// Whether a command was rejected since `MULTI`, so that `EXEC` will run nothing.
    pub fn is_aborted(&self) -> bool {
        self.is_aborted
    }

    pub fn push_plain(&mut self, n: u64) {
        self.len = self.len.saturating_add(u32::try_from(n).unwrap_or(u32::MAX));
        match self.runs.back_mut() {
            Some(QueuedRun::Plain(count)) => *count += n,
            _ => self.runs.push_back(QueuedRun::Plain(n)),
        }
    }

    /// The number of queued markers, which are hidden from the client.
    pub fn marker_count(&self) -> u64 {
        self.marker_count
    }

    pub fn is_front_followed_by_marker(&self) -> bool {
        matches!(self.runs.get(1), Some(QueuedRun::Tracked(CommandEffect::Marker)))
    }

    /// The arguments of each queued local command, in order.
    pub fn local_commands(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.runs.iter().filter_map(|run| match run {
            QueuedRun::Tracked(CommandEffect::Local(argv)) => Some(&**argv),
            _ => None,
        })
    }

    pub fn is_front_marker(&self) -> bool {
        matches!(self.runs.front(), Some(QueuedRun::Tracked(CommandEffect::Marker)))
    }

    /// The number of queued client commands, excluding markers.
    pub fn len(&self) -> u32 {
        self.len
    }

    /// The number of entries whose `EXEC` elements need individual handling.
    pub fn tracked_count(&self) -> usize {
        self.tracked_count
    }

    /// Whether no further command can be tracked individually.
    pub fn is_full(&self) -> bool {
        self.tracked_count >= TRACKED_COMMANDS_MAX
    }

    /// The entry that the next element of the reply belongs to.
    pub fn front(&self) -> &CommandEffect {
        match self.runs.front() {
            Some(QueuedRun::Tracked(entry)) => entry,
            _ => &CommandEffect::Plain,
        }
    }

    pub fn front_channels(&mut self) -> Option<&mut ChannelCommand> {
        match self.runs.front_mut() {
            Some(QueuedRun::Tracked(CommandEffect::Channels(channels))) => Some(channels),
            _ => None,
        }
    }

    pub fn pop(&mut self) -> CommandEffect {
        match self.runs.pop_front() {
            Some(QueuedRun::Plain(n)) => {
                if n > 1 {
                    self.runs.push_front(QueuedRun::Plain(n - 1));
                }
                CommandEffect::Plain
            }
            Some(QueuedRun::Tracked(entry)) => entry,
            None => CommandEffect::Plain,
        }
    }
}

/// The progress of reading an `EXEC` reply.
pub struct ExecProgress {
    /// The number of unread elements, including the current one.
    pub remaining: u64,
    pub queue: TransactionQueue,
    /// The transaction ran `CLIENT REPLY SKIP`, so the command after `EXEC` gets no reply.
    pub skips_next: bool,
    /// The client has received the array header.
    pub was_header_sent: bool,
}

#[cfg(test)]
#[path = "transaction_tests.rs"]
mod tests;
