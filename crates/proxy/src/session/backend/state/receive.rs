//! Routes each frame from a dedicated link, and applies the state change that it confirms.

use super::ConnectionState;
use super::effects::{CommandEffect, ReplyMode, SessionChange, StateChange};
use super::frames::{
    FrameClass, FrameEndAction, FrameRoute, encode_redir_broken_push, is_marker, is_monitor_line, is_pubsub_message,
    is_queued_reply, is_redir_broken_push, subscription_ack_kind,
};
use super::modes::LinkCleanup;
use super::pending::{ExpectedReply, PendingReplies};
use super::transaction::{ExecReplyProgress, TransactionQueue};
use crate::wire::{OK_REPLY, is_error};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::errors::{is_discarding_error, is_non_aborting_error};
use lockgate_resp::protocol::reply::ReplySummary;
use lockgate_upstream::client_scripts::CallOutcome;

impl ConnectionState {
    /// After this many bytes of a frame, its first word is known.
    pub const FRAME_PREFIX_BYTES: u64 = 48;

    /// Decides whether the next frame is forwarded, dropped or buffered, from its RESP type byte `kind` and its first word.
    pub fn route_frame(&self, kind: u8, first_word: &[u8]) -> FrameRoute {
        let replies_enabled = self.modes.replies_enabled();
        match self.classify_frame(kind, first_word) {
            FrameClass::Push | FrameClass::Ack if self.modes.is_muted => FrameRoute::Drop,
            FrameClass::Push if is_redir_broken_push(first_word) && self.modes.redirect.is_some() => FrameRoute::Drop,
            FrameClass::Push | FrameClass::Ack => FrameRoute::Forward,
            FrameClass::MonitorLine if replies_enabled && !self.hide_next_monitor_line => FrameRoute::Forward,
            FrameClass::MonitorLine => FrameRoute::Drop,
            FrameClass::Reply => match self.route_reply(kind, first_word) {
                // `RESET` ends `CLIENT REPLY OFF`, so its reply is sent.
                FrameRoute::Forward if !replies_enabled && !self.is_reset_reply(kind) => FrameRoute::Drop,
                route => route,
            },
        }
    }

    /// Whether the type byte `kind` alone determines the route of the next frame.
    pub fn can_route_by_type_byte(&self, kind: u8) -> bool {
        let may_be_marker = is_error(&[kind]) && (self.may_omit_exec_element() || self.may_get_no_reply());
        if may_be_marker || (kind == b'+' && self.hide_next_monitor_line) {
            return false;
        }
        let depends = match kind {
            b'*' => self.modes.resp == Resp::V2 && (self.modes.is_subscribed() || self.awaits_acks()),
            // With a redirect, the push may be `tracking-redir-broken`, whose client ID has to be rewritten.
            b'>' if self.modes.redirect.is_some() => return false,
            b'>' => self.awaits_acks(),
            b'+' => self.modes.is_monitor,
            _ => false,
        };
        !depends || (self.modes.replies_enabled() && self.route_reply(kind, b"") == FrameRoute::Forward)
    }

    fn route_reply(&self, kind: u8, first_word: &[u8]) -> FrameRoute {
        use ExpectedReply::{Capture, Discarded, ErrorOrNothing, Ignore, NoopWrite, Replace, WithEffect};
        let is_error = is_error(&[kind]);
        if let Some(exec) = &self.exec_progress {
            return match exec.transaction.front() {
                CommandEffect::Local(_) => FrameRoute::Capture,
                CommandEffect::Marker | CommandEffect::Denied(_) => FrameRoute::Drop,
                _ if is_marker(kind, first_word) && exec.transaction.is_front_followed_by_marker() => FrameRoute::Drop,
                _ if is_error => FrameRoute::Forward,
                // Lockgate generates the reply to `CLIENT REPLY`, if there is one.
                CommandEffect::StateChange(StateChange::ReplyMode(_)) => FrameRoute::Drop,
                CommandEffect::Hello { .. } | CommandEffect::Merge(_) => FrameRoute::Capture,
                _ => FrameRoute::Forward,
            };
        }
        match self.pending_replies.front() {
            Some(ErrorOrNothing) if is_marker(kind, first_word) => FrameRoute::Drop,
            Some(Capture) => FrameRoute::Capture,
            Some(Replace(_) | Discarded(_) | Ignore | NoopWrite | WithEffect(CommandEffect::Marker)) => {
                FrameRoute::Drop
            }
            Some(WithEffect(CommandEffect::Hello { .. })) if !self.is_multi && !is_error => FrameRoute::Capture,
            _ => FrameRoute::Forward,
        }
    }

    /// Whether the oldest pending command may get no reply, in which case the next frame is the error of the marker command after it.
    fn may_get_no_reply(&self) -> bool {
        self.exec_progress.is_none() && matches!(self.pending_replies.front(), Some(ExpectedReply::ErrorOrNothing))
    }

    /// Whether the next reply is a successful `RESET` that `CLIENT REPLY SKIP` does not suppress.
    fn is_reset_reply(&self, kind: u8) -> bool {
        let is_next = matches!(
            self.next_command_effect(),
            Some(CommandEffect::StateChange(StateChange::Session(SessionChange::Reset)))
        );
        is_next && self.exec_progress.is_none() && !self.modes.skips_next_reply() && !is_error(&[kind])
    }

    fn classify_frame(&self, kind: u8, first_word: &[u8]) -> FrameClass {
        match kind {
            b'>' | b'*' if self.awaits_acks() && subscription_ack_kind(first_word).is_some() => FrameClass::Ack,
            b'>' => FrameClass::Push,
            b'*' if self.modes.is_pubsub_only() && is_pubsub_message(first_word) => FrameClass::Push,
            b'+' if self.modes.is_monitor && is_monitor_line(first_word) => FrameClass::MonitorLine,
            _ => FrameClass::Reply,
        }
    }

    /// The effect of the command that the next reply or `EXEC` element answers. `None` if no effect was recorded.
    fn next_command_effect(&self) -> Option<&CommandEffect> {
        match (&self.exec_progress, self.pending_replies.front()) {
            (Some(exec), _) => Some(exec.transaction.front()),
            (None, Some(ExpectedReply::WithEffect(effect))) => Some(effect),
            _ => None,
        }
    }

    fn awaits_acks(&self) -> bool {
        matches!(self.next_command_effect(), Some(CommandEffect::Channels(_)))
    }

    /// Whether the next `EXEC` element can be missing, in which case the next frame is the error of the marker command after it.
    fn may_omit_exec_element(&self) -> bool {
        self.exec_progress.as_ref().is_some_and(|exec| exec.transaction.is_front_followed_by_marker())
    }

    /// The number of upcoming frames that can only be stateless replies, and can be forwarded without inspection.
    pub fn stateless_replies_ahead(&self) -> u32 {
        let may_interleave = self.modes.resp == Resp::V3 || self.modes.is_subscribed() || self.modes.is_monitor;
        match self.pending_replies.front() {
            _ if may_interleave || !self.modes.replies_enabled() => 0,
            Some(ExpectedReply::Stateless(n)) => u32::try_from(*n).unwrap_or(u32::MAX),
            _ => 0,
        }
    }

    /// Records that `n` replies were forwarded without inspection. In a transaction, all of them must be `+QUEUED`.
    pub fn on_stateless_replies(&mut self, n: u32) {
        self.pending_replies.pop_stateless(n.into());
        if self.is_multi {
            self.transaction.push_stateless(n.into());
        }
    }

    /// Starts to forward raw bytes if a replication stream is expected and its `first` byte is not an error. Returns whether it did.
    pub fn try_enter_raw_mode(&mut self, first: u8) -> bool {
        if self.is_multi || is_error(&[first]) || !matches!(self.pending_replies.front(), Some(ExpectedReply::Raw)) {
            return false;
        }
        self.modes.is_raw_stream = true;
        self.pending_replies = PendingReplies::default();
        true
    }

    /// Whether the next frame is an `EXEC` reply whose elements need individual handling.
    pub fn must_parse_exec_reply(&self) -> bool {
        let is_next = self.exec_progress.is_none() && matches!(self.pending_replies.front(), Some(ExpectedReply::Exec));
        is_next && self.is_multi && (self.transaction.stateful_count() > 0 || self.modes.is_subscribed())
    }

    /// Handles the header of a parsed `EXEC` reply. `elements` is `None` if the transaction did not run.
    pub fn on_exec_header(&mut self, elements: Option<u64>) {
        let transaction = std::mem::take(&mut self.transaction);
        self.end_transaction();
        if elements.is_none() {
            self.record_outcome(CallOutcome::Failed);
        }
        let Some(remaining_elements @ 1..) = elements else { return drop(self.pop_pending_reply()) };
        let was_header_sent = self.modes.replies_enabled();
        self.exec_progress =
            Some(ExecReplyProgress { remaining_elements, transaction, skips_next_reply: false, was_header_sent });
    }

    pub fn on_frame(&mut self, head: &ReplySummary) -> FrameEndAction {
        let is_marker_expected = self.may_omit_exec_element()
            || self.may_get_no_reply()
            || matches!(self.next_command_effect(), Some(CommandEffect::Marker));
        self.hide_next_monitor_line =
            self.modes.is_monitor && is_marker_expected && is_marker(head.type_byte, &head.text_prefix);
        match self.classify_frame(head.type_byte, &head.text_prefix) {
            FrameClass::Reply if self.exec_progress.is_some() => self.on_exec_element(head),
            FrameClass::Reply => self.on_reply(head),
            FrameClass::Ack => {
                self.update_subscription_count(head);
                self.on_subscription_ack();
                FrameEndAction::Nothing
            }
            FrameClass::Push => {
                self.update_subscription_count(head);
                match self.modes.redirect.filter(|_| is_redir_broken_push(&head.text_prefix) && !self.modes.is_muted) {
                    Some(id) => FrameEndAction::Send(encode_redir_broken_push(id).into()),
                    None => FrameEndAction::Nothing,
                }
            }
            FrameClass::MonitorLine => FrameEndAction::Nothing,
        }
    }

    fn update_subscription_count(&mut self, head: &ReplySummary) {
        if let Some(kind) = subscription_ack_kind(&head.text_prefix) {
            self.modes.set_subscription_count(kind, u64::try_from(head.last_integer.unwrap_or(0)).unwrap_or(0));
        }
    }

    fn on_subscription_ack(&mut self) {
        let channels = match &mut self.exec_progress {
            Some(exec) => exec.transaction.exec_elements.front_subscription(),
            None => self.pending_replies.front_subscription(),
        };
        let Some(channels) = channels else { return };
        channels.acks_received += 1;
        let has_ended = match channels.channel_count {
            // Without names, Redis sends one acknowledgement per subscription, but at least one.
            0 => self.modes.subscription_counts[channels.kind as usize] == 0,
            names => channels.acks_received == names,
        };
        if has_ended && self.exec_progress.is_some() {
            self.skip_exec_element();
        } else if has_ended {
            self.pop_pending_reply();
        }
    }

    fn on_exec_element(&mut self, head: &ReplySummary) -> FrameEndAction {
        let Some(exec) = &mut self.exec_progress else { return FrameEndAction::Nothing };
        if let CommandEffect::Local(argv) = exec.transaction.front() {
            // The upstream has answered a placeholder. Reading stops until Lockgate has executed the real command.
            self.due_local_command = Some(argv.clone());
            return FrameEndAction::Nothing;
        }
        let is_element_missing =
            is_marker(head.type_byte, &head.text_prefix) && exec.transaction.is_front_followed_by_marker();
        let entry = exec.transaction.pop();
        if is_element_missing {
            // The upstream omitted the reply to a wrong password, so this error belongs to the marker command that follows.
            self.session_changes.record_auth_failure(entry, b"WRONGPASS");
            self.finish_exec_element();
            self.skip_exec_element();
            return FrameEndAction::Nothing;
        }
        let after = match is_error(&[head.type_byte]) {
            true => self.on_error_reply(ExpectedReply::WithEffect(entry), &head.text_prefix),
            false => self.on_command_accepted(entry),
        };
        self.finish_exec_element();
        after
    }

    /// Moves to the next `EXEC` element after Lockgate has executed a queued command itself and sent its reply.
    pub fn complete_local_command(&mut self) {
        if self.due_local_command.take().is_some() {
            self.skip_exec_element();
        }
    }

    /// Advances past an `EXEC` element without applying its effect.
    fn skip_exec_element(&mut self) {
        if let Some(exec) = &mut self.exec_progress {
            exec.transaction.pop();
            self.finish_exec_element();
        }
    }

    fn finish_exec_element(&mut self) {
        let Some(exec) = &mut self.exec_progress else { return };
        exec.remaining_elements -= 1;
        if exec.remaining_elements == 0 {
            let skips_next = exec.skips_next_reply;
            self.exec_progress = None;
            self.pop_pending_reply();
            if skips_next {
                self.modes.set_reply_mode(ReplyMode::Skip);
            }
        }
    }

    fn record_outcome(&mut self, outcome: CallOutcome) {
        self.worst_outcome = self.worst_outcome.max(outcome);
    }

    fn on_reply(&mut self, head: &ReplySummary) -> FrameEndAction {
        let is_error = is_error(&[head.type_byte]);
        if is_error {
            self.record_outcome(CallOutcome::of_error(&head.text_prefix));
        } else if self.is_multi && head.is_nil {
            self.record_outcome(CallOutcome::Failed);
        }
        if self.is_multi && is_error && !is_non_aborting_error(&head.text_prefix) {
            self.transaction.is_aborted = true;
        }
        if self.may_get_no_reply() && is_marker(head.type_byte, &head.text_prefix) {
            self.pop_pending_reply();
        }
        let replies_enabled = self.modes.replies_enabled();
        let is_queued = self.is_multi && is_queued_reply(head);
        let send = |text| if replies_enabled { FrameEndAction::Send(text) } else { FrameEndAction::Nothing };
        let Some(expected) = self.pop_pending_reply() else { return FrameEndAction::Nothing };
        match expected {
            // The client gets the replacement text even if the upstream did not reject the command.
            ExpectedReply::Replace(text) => {
                if is_queued {
                    self.transaction.push(CommandEffect::None);
                }
                return send(text);
            }
            ExpectedReply::Discarded(text) => {
                // A refused `DISCARD` leaves the transaction or the watches on the link.
                if is_error && (self.is_multi || self.modes.is_watching_keys) {
                    self.modes.require_cleanup(LinkCleanup::Reset);
                }
                self.end_transaction();
                return send(text);
            }
            ExpectedReply::WithEffect(entry) if is_queued => self.transaction.push(entry),
            ExpectedReply::Raw if is_queued => self.transaction.push(StateChange::Unknown.into()),
            _ if is_queued => self.transaction.push(CommandEffect::None),
            ExpectedReply::Wait(wanted) => {
                self.is_wait_satisfied =
                    Some(wanted.zip(head.last_integer).is_some_and(|(wanted, reached)| reached >= wanted));
            }
            ExpectedReply::NoopWrite => self.modes.is_noop_write_refused = is_error,
            _ if is_error => return self.on_error_reply(expected, &head.text_prefix),
            ExpectedReply::Multi => (self.is_multi, self.transaction) = (true, TransactionQueue::default()),
            ExpectedReply::Exec | ExpectedReply::Discard => self.end_transaction(),
            ExpectedReply::WithEffect(entry) => return self.on_command_accepted(entry),
            _ => {}
        }
        FrameEndAction::Nothing
    }

    fn on_error_reply(&mut self, expected: ExpectedReply, first_word: &[u8]) -> FrameEndAction {
        match expected {
            ExpectedReply::Exec if is_discarding_error(first_word) => self.end_transaction(),
            ExpectedReply::WithEffect(CommandEffect::Denied(text)) if self.modes.replies_enabled() => {
                return FrameEndAction::Send(text);
            }
            ExpectedReply::WithEffect(entry) if entry.may_omit_reply() && !self.is_multi => {
                self.session_changes.record_auth_failure(entry, first_word)
            }
            // Lockgate does not know this command but the upstream does, so it may have changed state despite the error.
            ExpectedReply::WithEffect(CommandEffect::StateChange(StateChange::Unknown))
                if !first_word.starts_with(b"ERR unknown comm") =>
            {
                return self.on_command_accepted(StateChange::Unknown.into());
            }
            _ => {}
        }
        FrameEndAction::Nothing
    }

    pub fn end_transaction(&mut self) {
        self.is_multi = false;
        self.modes.apply(&StateChange::Unwatch);
        self.transaction = TransactionQueue::default();
    }

    fn on_command_accepted(&mut self, entry: CommandEffect) -> FrameEndAction {
        let (change, action) = match entry {
            CommandEffect::Merge(merge) => return FrameEndAction::Merge(merge),

            CommandEffect::Hello { change, .. } => (change, FrameEndAction::RewriteHello),
            CommandEffect::StateChange(change @ StateChange::ReplyMode(ReplyMode::On)) if !self.modes.is_muted => {
                (change, FrameEndAction::Send(OK_REPLY.into()))
            }
            CommandEffect::StateChange(change) => (change, FrameEndAction::Nothing),
            _ => return FrameEndAction::Nothing,
        };
        self.modes.apply(&change);
        match (change, &mut self.exec_progress) {
            (StateChange::ReplyMode(ReplyMode::Skip), Some(exec)) => {
                exec.skips_next_reply |= self.modes.reply_mode != ReplyMode::Off
            }
            (StateChange::Session(change), _) => {
                if change == SessionChange::Reset {
                    self.end_transaction();
                }
                self.session_changes.record_accepted(change);
            }
            _ => {}
        }
        action
    }

    fn pop_pending_reply(&mut self) -> Option<ExpectedReply> {
        let expected = self.pending_replies.pop()?;
        if !expected.is_internal() {
            self.modes.clear_reply_skip();
        }
        Some(expected)
    }
}
