//! The commands queued in a transaction, and their mapping to the elements of the `EXEC` reply. No I/O.

use super::effects::CommandEffect;
use super::pending::{ExpectedReply, PendingReplies};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::KeyAccess;

/// Maximum number of commands per transaction whose replies need individual handling. Other commands are only counted.
const MULTI_TRACKED_COMMANDS_MAX: usize = 16 << 10;

/// The reads of lock keys that Lockgate adds to a transaction, in order to copy its changes to the other masters of a quorum.
#[derive(Clone)]
pub struct QueuedLockSnapshots {
    pub keys: Vec<LockKey>,
    /// The index of each snapshot in the `EXEC` reply.
    pub exec_indexes: Vec<usize>,
    /// The strongest access to the keys by any queued command.
    pub strongest_access: KeyAccess,
}

/// The commands queued in a transaction, as the elements that they will have in the `EXEC` reply.
#[derive(Default)]
pub struct TransactionQueue {
    pub(super) exec_elements: PendingReplies,
    /// The number of commands that the client has queued.
    pub len: u32,
    /// The number of failing marker commands that Lockgate has queued. The client never sees their replies.
    pub marker_count: u64,
    /// A command was rejected. `EXEC` will run nothing, and the upstream still replies `QUEUED` but stores no more commands.
    pub is_aborted: bool,
    /// Set only if the upstream is a quorum and the transaction writes lock keys.
    pub lock_snapshots: Option<QueuedLockSnapshots>,
}

impl TransactionQueue {
    pub fn push(&mut self, entry: CommandEffect) {
        match entry {
            CommandEffect::Marker => self.marker_count += u64::from(!self.is_aborted),
            _ => self.len = self.len.saturating_add(1),
        }
        self.exec_elements.push(entry.into());
    }

    pub fn push_stateless(&mut self, n: u64) {
        self.len = self.len.saturating_add(u32::try_from(n).unwrap_or(u32::MAX));
        if n > 0 {
            self.exec_elements.push(ExpectedReply::Stateless(n));
        }
    }

    pub fn is_front_followed_by_marker(&self) -> bool {
        matches!(self.exec_elements.queue.get(1), Some(ExpectedReply::WithEffect(CommandEffect::Marker)))
    }

    pub fn local_commands(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.exec_elements.queue.iter().filter_map(|element| match element {
            ExpectedReply::WithEffect(CommandEffect::Local(argv)) => Some(&**argv),
            _ => None,
        })
    }

    /// The number of queued commands whose `EXEC` elements need individual handling.
    pub fn stateful_count(&self) -> usize {
        self.exec_elements.stateful_count
    }

    /// Whether the transaction has reached the limit of commands whose replies need individual handling.
    pub fn is_full(&self) -> bool {
        self.stateful_count() >= MULTI_TRACKED_COMMANDS_MAX
    }

    /// The effect of the command that the next `EXEC` element answers.
    pub fn front(&self) -> &CommandEffect {
        if let Some(ExpectedReply::WithEffect(entry)) = self.exec_elements.front() {
            entry
        } else {
            &CommandEffect::None
        }
    }

    pub fn pop(&mut self) -> CommandEffect {
        if let Some(ExpectedReply::WithEffect(entry)) = self.exec_elements.pop() { entry } else { CommandEffect::None }
    }
}

pub struct ExecReplyProgress {
    /// The number of unread elements, including the current one.
    pub remaining_elements: u64,
    pub transaction: TransactionQueue,
    /// The transaction ran `CLIENT REPLY SKIP`, so the command after `EXEC` gets no reply.
    pub skips_next_reply: bool,
    pub was_header_sent: bool,
}

#[cfg(test)]
#[path = "transaction_tests.rs"]
mod tests;
