//! Tracks the pending replies and the connection state of a dedicated link, without I/O. A command's state change is stored with its
//! expected reply, and is applied only when that reply shows success.

mod changes;
mod effects;
mod frames;
mod modes;
mod pending;
mod receive;
mod transaction;

use std::sync::atomic::Ordering;

use self::changes::SessionChanges;
pub use self::effects::{
    CommandEffect, DeferredCommandArgs, ReplyMode, SessionChange, StateChange, SubscriptionCommand,
};
pub use self::frames::{FrameEndAction, FrameRoute};
use self::modes::link_cleanup_for;
pub use self::modes::{ConnectionModes, LinkCleanup};
pub use self::pending::ExpectedReply;
use self::pending::PendingReplies;
pub use self::transaction::QueuedLockSnapshots;
use self::transaction::{ExecReplyProgress, TransactionQueue};
use crate::clients::ConnectionStatus;
use lockgate_core::domain::Resp;
use lockgate_upstream::client_scripts::CallOutcome;
use lockgate_upstream::connect::Identity;

/// Matches the frames of one dedicated link with the commands that were sent on it.
#[derive(Default)]
pub struct ConnectionState {
    pending_replies: PendingReplies,
    pub modes: ConnectionModes,
    pub session_changes: SessionChanges,
    pub is_multi: bool,
    /// The commands of the open transaction.
    pub transaction: TransactionQueue,
    exec_progress: Option<ExecReplyProgress>,
    /// A queued command that Lockgate must execute itself before it reads more of the `EXEC` reply.
    pub due_local_command: Option<DeferredCommandArgs>,
    /// The next `MONITOR` line shows Lockgate's own marker command, and must be hidden from the client.
    hide_next_monitor_line: bool,
    /// Whether the `WAIT` that was just answered got the replicas that it asked for.
    pub is_wait_satisfied: Option<bool>,
    /// Of the inspected replies. If all commands have run, the server has the scripts that the link has sent for them.
    pub worst_outcome: CallOutcome,
}

impl ConnectionState {
    pub fn new(resp: Resp) -> ConnectionState {
        let mut state = ConnectionState::default();
        state.modes.resp = resp;
        state
    }

    pub fn has_no_pending(&self) -> bool {
        self.pending_replies.front().is_none() && self.due_local_command.is_none()
    }

    /// Whether a command of the client has not been answered completely.
    pub fn owes_replies(&self) -> bool {
        self.pending_replies.queue.len() > self.pending_replies.internal_count
    }

    /// Whether the connection has no pending replies and no state, so that the session no longer needs a dedicated link.
    pub fn is_stateless(&self) -> bool {
        self.has_no_pending()
            && !self.is_multi
            && !self.session_changes.has_unverified_hello()
            && self.modes.has_no_active_mode()
    }

    /// The cleanup that the link needs before reuse. Valid only when no replies are pending.
    pub fn required_cleanup(&self) -> LinkCleanup {
        if self.is_multi {
            self.modes.required_cleanup().max(LinkCleanup::Reset)
        } else {
            self.modes.required_cleanup()
        }
    }

    /// The transaction whose `EXEC` reply is being read, or else the open one.
    pub fn current_transaction(&self) -> &TransactionQueue {
        self.exec_progress.as_ref().map_or(&self.transaction, |exec| &exec.transaction)
    }

    /// Whether replies are enabled, or the client has already received the header of the current `EXEC` reply.
    pub fn is_receiving_replies(&self) -> bool {
        self.modes.replies_enabled() || self.exec_progress.as_ref().is_some_and(|exec| exec.was_header_sent)
    }

    pub fn has_blocking_command(&self) -> bool {
        self.pending_replies.blocking_count > 0 && !self.is_multi
    }

    /// Whether no pending reply can change the connection state, so that the state for the next command is already known.
    pub fn has_only_stateless_pending(&self) -> bool {
        self.pending_replies.stateful_count == 0
    }

    /// The number of pending replies, if [all are stateless](Self::has_only_stateless_pending).
    pub fn pending_stateless_replies(&self) -> u64 {
        if let Some(ExpectedReply::Stateless(count)) = self.pending_replies.front() { *count } else { 0 }
    }

    /// Whether the link is neither in the middle of an `EXEC` reply nor in a replication stream.
    pub fn is_between_replies(&self) -> bool {
        self.exec_progress.is_none() && !self.modes.is_raw_stream
    }

    /// Returns whether `CLIENT REPLY` allows a reply to the current command. Consumes a `CLIENT REPLY SKIP`.
    pub fn apply_reply_mode(&mut self) -> bool {
        let replies_enabled = self.modes.replies_enabled();
        if self.exec_progress.is_none() {
            self.modes.clear_reply_skip();
        }
        replies_enabled
    }

    /// Copies the connection state to `status`, where `CLIENT LIST` reads it.
    pub fn publish_status(&self, status: &ConnectionStatus) {
        let saturate = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let queued = if self.is_multi { i32::try_from(self.transaction.len).unwrap_or(i32::MAX) } else { -1 };
        let redirect = self.modes.redirect.and_then(|id| i64::try_from(id).ok()).unwrap_or(0);
        status.queued_commands.store(queued, Ordering::Relaxed);
        status.injected_multi_commands.store(saturate(self.current_transaction().marker_count), Ordering::Relaxed);
        status.is_watching_keys.store(self.modes.is_watching_keys, Ordering::Relaxed);
        status.is_blocked.store(self.has_blocking_command(), Ordering::Relaxed);
        status.is_tracking_keys.store(self.modes.is_tracking, Ordering::Relaxed);
        status.tracking_redirect.store(if self.modes.is_tracking { redirect } else { -1 }, Ordering::Relaxed);
        status.is_monitor.store(self.modes.is_monitor, Ordering::Relaxed);
        status.is_identity_stale.store(self.session_changes.has_unverified_hello(), Ordering::Relaxed);
        for (counter, count) in status.subscription_counts.iter().zip(self.modes.subscription_counts) {
            counter.store(saturate(count), Ordering::Relaxed);
        }
    }

    /// Records the user from an `ACL WHOAMI` `reply`. If the user is still unknown, the link is never reused.
    pub fn verify_user(&mut self, reply: &[u8], previous: &Identity) {
        self.session_changes.verify_user(reply, previous);
        if self.session_changes.is_user_unknown {
            self.modes.apply(&StateChange::Unknown);
        }
    }

    pub fn expect_reply(&mut self, expected: ExpectedReply) {
        match &expected {
            ExpectedReply::WithEffect(effect) => self.modes.require_cleanup(link_cleanup_for(effect)),
            ExpectedReply::Raw => self.modes.require_cleanup(LinkCleanup::Close),
            _ => {}
        }
        self.pending_replies.push(expected);
    }

    /// Expects a command that replies only on error, followed by a marker command that always fails. The link cannot be reused afterwards.
    pub fn expect_error_or_nothing(&mut self) {
        self.modes.apply(&StateChange::Unknown);
        self.expect_reply(ExpectedReply::ErrorOrNothing);
        self.expect_reply(CommandEffect::Marker.into());
    }
}

#[cfg(test)]
mod tests;
