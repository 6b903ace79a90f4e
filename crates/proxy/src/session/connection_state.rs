//! Tracks the pending replies and the connection state of a dedicated link, without I/O. A command's state change is stored with its
//! expected reply, and is applied only when that reply shows success.

use std::collections::VecDeque;

use super::failed_hello::UnverifiedHello;
use super::handshake::is_wrong_password;
use super::lock_transaction::QueuedSnapshots;
use super::transaction::{CommandEffect, ExecProgress, ReplyMode, SessionChange, StateChange, TransactionQueue};
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::SubscriptionKind;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::reply::{FrameHead, TextPrefix};
use lockgate_upstream::connect::Credentials;

/// The start of a marker's error reply. No command that a marker follows can return this error.
pub(super) const MARKER_ERROR: &[u8] = b"ERR syntax error";

/// The destination of a frame from the upstream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FrameRoute {
    /// Sent to the client.
    Forward,
    Drop,
    /// Buffered for Lockgate to read.
    Capture,
}

/// An entry in the queue of pending replies.
#[derive(Debug)]
enum ExpectedReply {
    Plain(u64),
    /// The reply to a blocking command.
    Blocking,
    Multi,
    Exec,
    Discard,
    Entry(CommandEffect),
    /// A raw byte stream follows, unless the reply is an error.
    Raw,
    /// The reply to an internal command, which Lockgate reads.
    Capture,
    /// The reply to an internal command, which is dropped.
    Ignore,
    /// The error of a command that was sent in order to fail. The client gets this text instead.
    Replace(Box<[u8]>),
    /// The reply to an internal `DISCARD`. The transaction ends, and the client gets this text instead.
    Discarded(Box<[u8]>),
    /// An error or no reply at all. The marker that follows shows which.
    ErrorOrNothing,
}

/// The type of a frame from the upstream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FrameClass {
    Reply,
    /// An expected subscribe or unsubscribe acknowledgement.
    Ack,
    /// A RESP3 push, or a pub/sub message in RESP2.
    Push,
    /// A line of `MONITOR` output.
    MonitorLine,
}

/// The action to take once a frame is complete.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum FrameAction {
    Nothing,
    /// Send these bytes to the client.
    Send(Box<[u8]>),
    /// Rewrite the captured frame and send it to the client.
    Rewrite(ReplyRewrite),
    /// The captured frame is the reply to a stand-in. Lockgate must run [`ConnectionState::due_command`] and reply before it reads on.
    RunDueCommand,
}

/// How a captured reply is rewritten for the client.
#[derive(Debug)]
pub(super) enum ReplyRewrite {
    Hello,
    Merge(lockgate_resp::commands::CommandMerge),
}

impl PartialEq for ReplyRewrite {
    fn eq(&self, other: &Self) -> bool {
        matches!(
            (self, other),
            (ReplyRewrite::Hello, ReplyRewrite::Hello) | (ReplyRewrite::Merge(_), ReplyRewrite::Merge(_))
        )
    }
}

impl Eq for ReplyRewrite {}

/// The cleanup that a link needs before another session can use it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum LinkCleanup {
    /// The link carried only stateless commands or completed transactions.
    #[default]
    NotNeeded,
    /// The link needs `RESET` and a new handshake.
    Reset,
    /// The link has state that `RESET` does not clear, and must be closed.
    Close,
}

/// The pending replies and connection state of one dedicated link.
#[derive(Default)]
pub(super) struct ConnectionState {
    pending: VecDeque<ExpectedReply>,
    /// The number of `pending` entries that are not [`ExpectedReply::Plain`].
    non_plain_count: usize,
    blocking_count: usize,
    resp: Resp,
    is_opaque: bool,
    is_multi: bool,
    queue: TransactionQueue,
    exec: Option<ExecProgress>,
    due_command: Option<Box<[Box<[u8]>]>>,
    is_watching: bool,
    is_tracking: bool,
    is_noloop: bool,
    /// `CLIENT CACHING` was sent, and applies to the next command.
    is_caching_pending: bool,
    is_monitor: bool,
    /// The next `MONITOR` line shows a marker, and must be hidden from the client.
    hide_next_monitor_line: bool,
    /// The link has state that ties it to this client until the client disconnects.
    is_pinned: bool,
    /// The link has state that `RESET` may not clear.
    has_sticky_state: bool,
    /// Nothing more is sent to the client, not even pub/sub messages.
    is_muted: bool,
    reply_mode: ReplyMode,
    /// The upstream's counts of channels, patterns and shard channels.
    subscription_counts: [u64; 3],
    has_waited: bool,
    cleanup: LinkCleanup,
    changes: Vec<SessionChange>,
    /// Credentials that the upstream rejected.
    wrong_credentials: Vec<Credentials>,
    /// Lockgate's client ID of the `CLIENT TRACKING … REDIRECT` target.
    redirect: Option<u64>,
    unverified_hello: UnverifiedHello,
    /// A failed `HELLO` may have changed the user, and the upstream did not reveal the current one.
    is_user_unknown: bool,
}

/// State accessors. They reflect only the replies received so far.
impl ConnectionState {
    pub(super) fn new(resp: Resp) -> ConnectionState {
        ConnectionState { resp, ..ConnectionState::default() }
    }

    /// Creates the state for a relay link, which carries all of this client's commands.
    pub(super) fn for_relay(resp: Resp) -> ConnectionState {
        ConnectionState { resp, has_waited: true, ..ConnectionState::default() }
    }

    /// Whether no upstream reply or local command is outstanding.
    pub(super) fn has_no_pending(&self) -> bool {
        self.pending.is_empty() && self.due_command.is_none()
    }

    /// Whether the connection is in its default state, so that the session no longer needs a dedicated link.
    pub(super) fn is_default(&self) -> bool {
        self.has_no_pending()
            && !(self.is_opaque
                || self.is_multi
                || self.is_watching
                || self.is_tracking
                || self.is_monitor
                || self.is_pinned
                || !self.unverified_hello.is_empty()
                || self.reply_mode != ReplyMode::On)
            && !self.is_subscribed()
    }

    /// The cleanup that the link needs before reuse. Valid only when no replies are pending.
    pub(super) fn cleanup(&self) -> LinkCleanup {
        let is_open = self.is_multi || self.is_watching || self.is_opaque;
        if is_open { self.cleanup.max(LinkCleanup::Reset) } else { self.cleanup }
    }

    /// Whether a transaction is open.
    pub(super) fn is_multi(&self) -> bool {
        self.is_multi
    }

    /// The number of commands queued in the open transaction.
    pub(super) fn queued_count(&self) -> u32 {
        self.queue.len()
    }

    /// The snapshots of lock keys in the open transaction.
    pub(super) fn snapshots(&self) -> Option<&QueuedSnapshots> {
        self.queue.snapshots.as_ref()
    }

    pub(super) fn snapshots_mut(&mut self) -> &mut Option<QueuedSnapshots> {
        &mut self.queue.snapshots
    }

    /// The number of queued commands whose `EXEC` elements need individual handling.
    pub(super) fn tracked_count(&self) -> usize {
        self.queue.tracked_count()
    }

    /// The number of commands in the transaction whose `EXEC` reply is being read.
    pub(super) fn exec_command_count(&self) -> u32 {
        self.exec.as_ref().map_or(0, |exec| exec.queue.len())
    }

    /// The arguments of each queued command that Lockgate executes locally, in order.
    pub(super) fn queued_local_commands(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.queue.local_commands()
    }

    /// Whether replies are enabled, or the client has already received the header of the current `EXEC` reply.
    pub(super) fn is_receiving_replies(&self) -> bool {
        self.replies_enabled() || self.exec.as_ref().is_some_and(|exec| exec.was_header_sent)
    }

    pub(super) fn is_watching(&self) -> bool {
        self.is_watching
    }

    pub(super) fn is_tracking(&self) -> bool {
        self.is_tracking
    }

    /// Whether `CLIENT TRACKING … NOLOOP` is on and invalidations go to this client, `client_id`, as pushes.
    pub(super) fn suppresses_own_invalidations(&self, client_id: u64) -> bool {
        self.is_tracking && self.is_noloop && self.redirect.is_none_or(|to| to == client_id && !self.is_subscribed())
    }

    /// Whether the link has state that `RESET` may not clear.
    pub(super) fn has_sticky_state(&self) -> bool {
        self.has_sticky_state
    }

    pub(super) fn is_monitor(&self) -> bool {
        self.is_monitor
    }

    /// Whether the connection has any channel, pattern or shard channel subscription.
    pub(super) fn is_subscribed(&self) -> bool {
        self.subscription_counts != [0; 3]
    }

    /// Whether this is a RESP2 subscriber, which may run only pub/sub commands.
    pub(super) fn is_pubsub_only(&self) -> bool {
        self.resp == Resp::V2 && self.is_subscribed()
    }

    /// The numbers of subscribed channels, patterns and shard channels.
    pub(super) fn subscriptions(&self) -> [u64; 3] {
        self.subscription_counts
    }

    /// Whether a blocking command is waiting for its reply.
    pub(super) fn is_blocking(&self) -> bool {
        self.blocking_count > 0 && !self.is_multi
    }

    /// Whether the link carries a raw replication stream instead of RESP frames.
    pub(super) fn is_opaque(&self) -> bool {
        self.is_opaque
    }

    /// Whether all pending replies are plain, so that the state cannot change before the next command runs.
    pub(super) fn is_state_known(&self) -> bool {
        self.non_plain_count == 0
    }

    /// Whether the link is outside an `EXEC` reply and a raw stream.
    pub(super) fn is_between_replies(&self) -> bool {
        self.exec.is_none() && !self.is_opaque
    }

    /// Lockgate's client ID of the `CLIENT TRACKING … REDIRECT` target.
    pub(super) fn redirect(&self) -> Option<u64> {
        self.redirect
    }

    /// The options that a failed `HELLO` may have applied. Complete only when no replies are pending.
    pub(super) fn unverified_hello(&self) -> Option<&UnverifiedHello> {
        Some(&self.unverified_hello).filter(|unverified| !unverified.is_empty())
    }

    /// Records the result of asking the upstream for the current user. If it is still unknown, the link is never reused.
    pub(super) fn record_user_check(&mut self, is_verified: bool) {
        self.unverified_hello.clear_auth_options();
        self.is_user_unknown = !is_verified;
        if !is_verified {
            self.apply_change(StateChange::Unknown);
        }
    }

    /// Whether the user that this link is authenticated as is unknown.
    pub(super) fn is_user_unknown(&self) -> bool {
        self.is_user_unknown
    }

    /// Records that the client name has been checked with the upstream.
    pub(super) fn record_name_check(&mut self) {
        self.unverified_hello.clear_name_options();
    }

    /// Applies a change that the upstream has confirmed.
    pub(super) fn record_session_change(&mut self, change: SessionChange) {
        self.apply_change(StateChange::Session(change));
    }

    /// The number of markers in the open transaction. Their `EXEC` elements are hidden from the client.
    pub(super) fn marker_count(&self) -> u64 {
        self.queue.marker_count()
    }

    /// The number of markers in the transaction that is open or whose `EXEC` reply is being read.
    pub(super) fn current_marker_count(&self) -> u64 {
        self.exec.as_ref().map_or(self.queue.marker_count(), |exec| exec.queue.marker_count())
    }

    /// Whether the `CLIENT REPLY` mode is `ON`.
    pub(super) fn replies_enabled(&self) -> bool {
        self.reply_mode == ReplyMode::On
    }

    /// Whether `CLIENT REPLY SKIP` applies to the next command.
    pub(super) fn skips_next_reply(&self) -> bool {
        self.reply_mode == ReplyMode::Skip
    }

    /// Suppresses all further output to the client, including pub/sub messages.
    pub(super) fn mute(&mut self) {
        self.is_muted = true;
        self.reply_mode = ReplyMode::Off;
    }

    /// Suppresses replies. Pub/sub messages are still delivered.
    pub(super) fn disable_replies(&mut self) {
        self.reply_mode = ReplyMode::Off;
    }

    pub(super) fn enable_replies(&mut self) {
        self.reply_mode = ReplyMode::On;
    }

    /// Whether a command was rejected since `MULTI`, so that `EXEC` will run nothing.
    pub(super) fn is_aborted(&self) -> bool {
        self.queue.has_aborted()
    }

    /// Applies an accepted `CLIENT REPLY`. No replies may be pending.
    pub(super) fn set_reply_mode(&mut self, to: ReplyMode) {
        self.reply_mode = next_reply_mode(self.reply_mode, to);
    }

    /// Returns whether the current command's local reply should be sent. Consumes a `CLIENT REPLY SKIP`.
    pub(super) fn take_reply_permission(&mut self) -> bool {
        let replies_enabled = self.replies_enabled();
        if self.exec.is_none() {
            self.clear_reply_skip();
        }
        replies_enabled
    }

    /// Returns `true` once, for the first `WAIT`, which has to cover writes that were sent on other links.
    pub(super) fn take_first_wait(&mut self) -> bool {
        !std::mem::replace(&mut self.has_waited, true)
    }

    /// Records that the client wrote on another link. The next `WAIT` on this one has to cover that write.
    pub(super) fn record_write_on_other_link(&mut self) {
        self.has_waited = false;
    }

    pub(super) fn set_protocol(&mut self, resp: Resp) {
        self.resp = resp;
    }

    /// Takes the session changes confirmed since the last call.
    pub(super) fn take_changes(&mut self) -> Vec<SessionChange> {
        std::mem::take(&mut self.changes)
    }

    /// Takes the credentials rejected since the last call.
    pub(super) fn take_wrong_credentials(&mut self) -> Vec<Credentials> {
        std::mem::take(&mut self.wrong_credentials)
    }

    /// The arguments of the local command that must be answered before more is read.
    pub(super) fn due_command(&self) -> Option<&[Box<[u8]>]> {
        self.due_command.as_deref()
    }
}

/// Recording of sent commands.
impl ConnectionState {
    pub(super) fn expect_plain(&mut self) {
        match self.pending.back_mut() {
            Some(ExpectedReply::Plain(n)) => *n += 1,
            _ => self.pending.push_back(ExpectedReply::Plain(1)),
        }
    }

    pub(super) fn expect_blocking(&mut self) {
        self.blocking_count += 1;
        self.expect(ExpectedReply::Blocking);
    }

    pub(super) fn expect_multi(&mut self) {
        self.expect(ExpectedReply::Multi);
    }

    pub(super) fn expect_exec(&mut self) {
        self.expect(ExpectedReply::Exec);
    }

    pub(super) fn expect_discard(&mut self) {
        self.expect(ExpectedReply::Discard);
    }

    /// Records that `CLIENT CACHING` was sent.
    pub(super) fn expect_caching(&mut self) {
        self.is_caching_pending = true;
        self.expect_plain();
    }

    /// Returns whether a `CLIENT CACHING` applies to the current command, and clears that flag.
    pub(super) fn take_pending_caching(&mut self) -> bool {
        std::mem::take(&mut self.is_caching_pending)
    }

    /// Records a command that has the effect `entry` if it succeeds, immediately or in `EXEC`.
    pub(super) fn expect_entry(&mut self, entry: CommandEffect) {
        self.cleanup = self.cleanup.max(cleanup_for(&entry));
        self.expect(ExpectedReply::Entry(entry));
    }

    /// Records a command that turns the connection into a raw byte stream if it succeeds.
    pub(super) fn expect_raw_stream(&mut self) {
        self.cleanup = LinkCleanup::Close;
        self.expect(ExpectedReply::Raw);
    }

    /// Records a command that gets a reply only on error, and the marker that follows it.
    pub(super) fn expect_error_or_nothing(&mut self) {
        self.expect_no_reply();
        self.expect(ExpectedReply::ErrorOrNothing);
        self.expect(ExpectedReply::Entry(CommandEffect::Marker));
    }

    /// Records a command that never gets a reply. The link cannot be reused afterwards.
    pub(super) fn expect_no_reply(&mut self) {
        self.cleanup = LinkCleanup::Close;
        self.is_pinned = true;
    }

    /// Records `WAIT`. It refers to this connection's writes, so the client keeps the link.
    pub(super) fn expect_wait(&mut self) {
        self.is_pinned = true;
        self.expect_plain();
    }

    /// Records an internal command whose reply is captured.
    pub(super) fn expect_captured(&mut self) {
        self.expect(ExpectedReply::Capture);
    }

    /// Records an internal command whose reply is dropped.
    pub(super) fn expect_ignored(&mut self) {
        self.expect(ExpectedReply::Ignore);
    }

    /// Records a command that was sent in order to fail. The client gets `text` instead of its reply.
    pub(super) fn expect_replaced(&mut self, text: Vec<u8>) {
        self.expect(ExpectedReply::Replace(text.into()));
    }

    /// Records an internal `DISCARD`. The client gets `text` instead of its reply.
    pub(super) fn expect_internal_discard(&mut self, text: Vec<u8>) {
        self.expect(ExpectedReply::Discarded(text.into()));
    }

    /// Records that an internal `HELLO`, `AUTH` or `SELECT` changed the link.
    pub(super) fn mark_needs_reset(&mut self) {
        self.cleanup = self.cleanup.max(LinkCleanup::Reset);
    }

    fn expect(&mut self, expected: ExpectedReply) {
        self.non_plain_count += 1;
        self.pending.push_back(expected);
    }
}

/// Processing of received frames.
impl ConnectionState {
    /// Routes the next frame by its RESP type byte `kind` and its first word.
    pub(super) fn route(&self, kind: u8, first_word: &[u8]) -> FrameRoute {
        let replies_enabled = self.replies_enabled();
        match self.classify(kind, first_word) {
            FrameClass::Push | FrameClass::Ack if self.is_muted => FrameRoute::Drop,
            FrameClass::Push if is_redirect_broken(first_word) && self.redirect.is_some() => FrameRoute::Drop,
            FrameClass::Push | FrameClass::Ack => FrameRoute::Forward,
            FrameClass::MonitorLine if replies_enabled && !self.hide_next_monitor_line => FrameRoute::Forward,
            FrameClass::MonitorLine => FrameRoute::Drop,
            FrameClass::Reply => match self.route_reply(kind, first_word) {
                // `RESET` ends `CLIENT REPLY OFF`, so its reply is sent.
                FrameRoute::Forward if !replies_enabled && !self.is_reset(kind) => FrameRoute::Drop,
                route => route,
            },
        }
    }

    /// Whether the type byte `kind` alone determines the route of the next frame.
    pub(super) fn can_route_by_kind(&self, kind: u8) -> bool {
        if is_error(kind) && self.exec.as_ref().is_some_and(|exec| exec.queue.is_front_followed_by_marker()) {
            return false;
        }
        if (kind == b'+' && self.hide_next_monitor_line) || (is_error(kind) && self.may_be_unanswered()) {
            return false;
        }
        let depends = match kind {
            b'*' => self.resp == Resp::V2 && (self.is_subscribed() || self.awaits_acks()),
            // With a redirect, the push may be `tracking-redir-broken`, whose client ID has to be rewritten.
            b'>' if self.redirect.is_some() => return false,
            b'>' => self.awaits_acks(),
            b'+' => self.is_monitor,
            _ => false,
        };
        !depends || (self.replies_enabled() && self.route_reply(kind, b"") == FrameRoute::Forward)
    }

    /// After this many bytes of a frame, its first word is known.
    pub(super) const ROUTING_PREFIX_BYTES: u64 = 48;

    fn route_reply(&self, kind: u8, first_word: &[u8]) -> FrameRoute {
        let is_error = is_error(kind);
        if let Some(exec) = &self.exec {
            return match exec.queue.front() {
                CommandEffect::Local(_) => FrameRoute::Capture,
                CommandEffect::Marker | CommandEffect::Denied(_) => FrameRoute::Drop,
                _ if is_marker(kind, first_word) && exec.queue.is_front_followed_by_marker() => FrameRoute::Drop,
                _ if is_error => FrameRoute::Forward,
                // Lockgate generates the reply to `CLIENT REPLY`, if there is one.
                CommandEffect::StateChange(StateChange::ReplyMode(_)) => FrameRoute::Drop,
                CommandEffect::Hello { .. } | CommandEffect::Merge(_) => FrameRoute::Capture,
                CommandEffect::Plain | CommandEffect::StateChange(_) | CommandEffect::Channels(_) => {
                    FrameRoute::Forward
                }
            };
        }
        match self.pending.front() {
            Some(ExpectedReply::ErrorOrNothing) if is_marker(kind, first_word) => FrameRoute::Drop,
            Some(ExpectedReply::Capture) => FrameRoute::Capture,
            Some(
                ExpectedReply::Replace(_)
                | ExpectedReply::Discarded(_)
                | ExpectedReply::Ignore
                | ExpectedReply::Entry(CommandEffect::Marker),
            ) => FrameRoute::Drop,
            Some(ExpectedReply::Entry(CommandEffect::Hello { .. })) if !self.is_multi && !is_error => {
                FrameRoute::Capture
            }
            _ => FrameRoute::Forward,
        }
    }

    /// Whether the next reply may belong to the marker after a command that got no reply.
    fn may_be_unanswered(&self) -> bool {
        self.exec.is_none() && matches!(self.pending.front(), Some(ExpectedReply::ErrorOrNothing))
    }

    /// Whether the next reply is a successful `RESET` that `CLIENT REPLY SKIP` does not suppress.
    fn is_reset(&self, kind: u8) -> bool {
        self.exec.is_none()
            && !self.skips_next_reply()
            && !is_error(kind)
            && matches!(self.pending.front(), Some(ExpectedReply::Entry(CommandEffect::StateChange(change))) if *change == StateChange::Session(SessionChange::Reset))
    }

    fn classify(&self, kind: u8, first_word: &[u8]) -> FrameClass {
        match kind {
            b'>' if self.awaits_acks() && subscription_ack_kind(first_word).is_some() => FrameClass::Ack,
            b'>' => FrameClass::Push,
            b'*' if self.awaits_acks() && subscription_ack_kind(first_word).is_some() => FrameClass::Ack,
            b'*' if self.resp == Resp::V2 && self.is_subscribed() && is_message(first_word) => FrameClass::Push,
            b'+' if self.is_monitor && is_monitor_line(first_word) => FrameClass::MonitorLine,
            _ => FrameClass::Reply,
        }
    }

    fn awaits_acks(&self) -> bool {
        match (&self.exec, self.pending.front()) {
            (Some(exec), _) => matches!(exec.queue.front(), CommandEffect::Channels(_)),
            (None, Some(ExpectedReply::Entry(CommandEffect::Channels(_)))) => true,
            _ => false,
        }
    }

    /// The number of upcoming frames that can only be plain replies, and can be forwarded without inspection.
    pub(super) fn plain_replies_ahead(&self) -> u32 {
        let may_interleave = self.resp == Resp::V3 || self.is_subscribed() || self.is_monitor;
        match self.pending.front() {
            Some(ExpectedReply::Plain(n)) if !may_interleave && self.reply_mode == ReplyMode::On => {
                u32::try_from(*n).unwrap_or(u32::MAX)
            }
            _ => 0,
        }
    }

    /// Records `n` of the [`ConnectionState::plain_replies_ahead`]. In a transaction, all of them must be `+QUEUED`.
    pub(super) fn on_plain_replies(&mut self, n: u32) {
        if let Some(ExpectedReply::Plain(left)) = self.pending.front_mut() {
            *left -= u64::from(n);
            if *left == 0 {
                self.pending.pop_front();
            }
        }
        if self.is_multi {
            self.queue.push_plain(n.into());
        }
    }

    /// Switches to raw mode if a raw stream is expected and its `first` byte does not start an error. Returns whether it did.
    pub(super) fn try_enter_raw_mode(&mut self, first: u8) -> bool {
        if self.is_multi || is_error(first) || !matches!(self.pending.front(), Some(ExpectedReply::Raw)) {
            return false;
        }
        self.is_opaque = true;
        self.pending.clear();
        (self.non_plain_count, self.blocking_count) = (0, 0);
        true
    }

    /// Whether the next frame is an `EXEC` reply whose elements need individual handling.
    pub(super) fn must_parse_exec_reply(&self) -> bool {
        let is_next = self.exec.is_none() && matches!(self.pending.front(), Some(ExpectedReply::Exec));
        is_next && self.is_multi && (self.queue.tracked_count() > 0 || self.is_subscribed())
    }

    /// Handles the header of a parsed `EXEC` reply. `elements` is `None` if the transaction did not run.
    pub(super) fn on_exec_header(&mut self, elements: Option<u64>) {
        let queue = std::mem::take(&mut self.queue);
        self.is_multi = false;
        self.is_watching = false;
        match elements {
            Some(left) if left > 0 => {
                self.exec = Some(ExecProgress {
                    remaining: left,
                    queue,
                    skips_next: false,
                    was_header_sent: self.replies_enabled(),
                });
            }
            _ => {
                self.pop_pending();
            }
        }
    }

    /// Updates the state for a complete frame.
    pub(super) fn on_frame(&mut self, head: &FrameHead) -> FrameAction {
        let is_marker_expected = match &self.exec {
            Some(exec) => exec.queue.is_front_followed_by_marker() || exec.queue.is_front_marker(),
            None => matches!(
                self.pending.front(),
                Some(ExpectedReply::ErrorOrNothing | ExpectedReply::Entry(CommandEffect::Marker))
            ),
        };
        self.hide_next_monitor_line = self.is_monitor && is_marker_expected && is_marker(head.kind, &head.prefix);
        match self.classify(head.kind, &head.prefix) {
            FrameClass::Reply if self.exec.is_some() => self.on_exec_element(head),
            FrameClass::Reply => self.on_reply(head),
            FrameClass::Ack => {
                self.update_subscription_count(head);
                self.on_subscription_ack();
                FrameAction::Nothing
            }
            FrameClass::Push => {
                if subscription_ack_kind(&head.prefix).is_some() {
                    self.update_subscription_count(head);
                }
                match self.redirect.filter(|_| is_redirect_broken(&head.prefix) && !self.is_muted) {
                    Some(id) => FrameAction::Send(redirect_broken(id).into()),
                    None => FrameAction::Nothing,
                }
            }
            FrameClass::MonitorLine => FrameAction::Nothing,
        }
    }

    /// Updates the subscription counts from an acknowledgement. Redis reports the sum of channels and patterns, so the change is attributed
    /// to the acknowledged kind.
    fn update_subscription_count(&mut self, head: &FrameHead) {
        let Some(kind) = subscription_ack_kind(&head.prefix) else { return };
        let total = u64::try_from(head.last_integer.unwrap_or(0)).unwrap_or(0);
        let other = match kind {
            SubscriptionKind::Plain => self.subscription_counts[SubscriptionKind::Pattern as usize],
            SubscriptionKind::Pattern => self.subscription_counts[SubscriptionKind::Plain as usize],
            SubscriptionKind::Shard => 0,
        };
        self.subscription_counts[kind as usize] = total.saturating_sub(other);
    }

    fn on_subscription_ack(&mut self) {
        let channels = match (&mut self.exec, self.pending.front_mut()) {
            (Some(exec), _) => exec.queue.front_channels(),
            (None, Some(ExpectedReply::Entry(CommandEffect::Channels(channels)))) => Some(channels),
            _ => None,
        };
        let Some(channels) = channels else { return };
        channels.acks_received += 1;
        let has_ended = match channels.name_count {
            // Without names, Redis sends one acknowledgement per subscription, but at least one.
            0 => self.subscription_counts[channels.kind as usize] == 0,
            names => channels.acks_received == names,
        };
        if !has_ended {
            return;
        }
        match &mut self.exec {
            Some(exec) => {
                exec.queue.pop();
                self.finish_exec_element();
            }
            None => {
                self.pop_pending();
            }
        }
    }

    fn on_exec_element(&mut self, head: &FrameHead) -> FrameAction {
        let Some(exec) = &mut self.exec else { return FrameAction::Nothing };
        if let CommandEffect::Local(argv) = exec.queue.front() {
            self.due_command = Some(argv.clone());
            return FrameAction::RunDueCommand;
        }
        let is_element_missing = is_marker(head.kind, &head.prefix) && exec.queue.is_front_followed_by_marker();
        let entry = exec.queue.pop();
        if is_element_missing {
            // The upstream omitted the element for a wrong password, so this element is the marker's.
            exec.queue.pop();
            self.record_auth_failure(entry, b"WRONGPASS");
            self.finish_exec_element();
            self.finish_exec_element();
            return FrameAction::Nothing;
        }
        let after = match is_error(head.kind) {
            true => self.on_error_reply(ExpectedReply::Entry(entry), &head.prefix),
            false => self.on_accepted(entry),
        };
        self.finish_exec_element();
        after
    }

    /// Advances past [`ConnectionState::due_command`] once its reply has been sent.
    pub(super) fn complete_due_command(&mut self) {
        if self.due_command.take().is_some()
            && let Some(exec) = &mut self.exec
        {
            exec.queue.pop();
            self.finish_exec_element();
        }
    }

    fn finish_exec_element(&mut self) {
        let Some(exec) = &mut self.exec else { return };
        exec.remaining -= 1;
        if exec.remaining == 0 {
            let skips_next = exec.skips_next;
            self.exec = None;
            self.pop_pending();
            if skips_next {
                self.reply_mode = next_reply_mode(self.reply_mode, ReplyMode::Skip);
            }
        }
    }

    fn on_reply(&mut self, head: &FrameHead) -> FrameAction {
        if self.is_multi && is_error(head.kind) && !keeps_transaction_valid(&head.prefix) {
            self.queue.abort();
        }
        if let Some(ExpectedReply::Plain(n)) = self.pending.front_mut()
            && *n > 1
        {
            *n -= 1;
            if self.is_multi && is_queued(head) {
                self.queue.push(CommandEffect::Plain);
            }
            self.clear_reply_skip();
            return FrameAction::Nothing;
        }
        if self.may_be_unanswered() && is_marker(head.kind, &head.prefix) {
            self.pop_pending();
        }
        let replies_enabled = self.replies_enabled();
        match self.pop_pending() {
            Some(ExpectedReply::Replace(text)) => {
                if self.is_multi && is_queued(head) {
                    self.queue.push(CommandEffect::Plain);
                }
                // The client gets the replacement text even if the upstream did not reject the command.
                if replies_enabled { FrameAction::Send(text) } else { FrameAction::Nothing }
            }
            Some(ExpectedReply::Discarded(text)) => {
                self.end_transaction();
                if replies_enabled { FrameAction::Send(text) } else { FrameAction::Nothing }
            }
            Some(expected) => self.apply_reply(expected, head),
            None => FrameAction::Nothing,
        }
    }

    fn apply_reply(&mut self, expected: ExpectedReply, head: &FrameHead) -> FrameAction {
        if self.is_multi && is_queued(head) {
            self.queue.push(match expected {
                ExpectedReply::Entry(entry) => entry,
                ExpectedReply::Raw => CommandEffect::StateChange(StateChange::Unknown),
                _ => CommandEffect::Plain,
            });
            return FrameAction::Nothing;
        }
        if is_error(head.kind) {
            return self.on_error_reply(expected, &head.prefix);
        }
        match expected {
            ExpectedReply::Multi => {
                self.is_multi = true;
                self.queue = TransactionQueue::default();
            }
            ExpectedReply::Exec | ExpectedReply::Discard => self.end_transaction(),
            ExpectedReply::Entry(entry) => return self.on_accepted(entry),
            _ => {}
        }
        FrameAction::Nothing
    }

    fn on_error_reply(&mut self, expected: ExpectedReply, first_word: &[u8]) -> FrameAction {
        match expected {
            ExpectedReply::Multi if injected_bug("apply-rejected-multi") => self.is_multi = true,
            ExpectedReply::Entry(entry @ CommandEffect::StateChange(StateChange::Tracking { .. }))
                if injected_bug("apply-rejected-client-tracking") =>
            {
                return self.on_accepted(entry);
            }
            ExpectedReply::Exec if first_word.starts_with(b"EXECABORT") => self.end_transaction(),
            ExpectedReply::Entry(CommandEffect::Denied(text)) if self.replies_enabled() => {
                return FrameAction::Send(text);
            }
            ExpectedReply::Entry(entry) if entry.may_omit_reply() && !self.is_multi => {
                self.record_auth_failure(entry, first_word)
            }
            // The upstream knows the command, so it may have changed state despite the error.
            ExpectedReply::Entry(CommandEffect::StateChange(StateChange::Unknown))
                if !first_word.starts_with(b"ERR unknown comm") =>
            {
                return self.on_accepted(CommandEffect::StateChange(StateChange::Unknown));
            }
            _ => {}
        }
        FrameAction::Nothing
    }

    /// Handles an `AUTH` or `HELLO` that ran and failed.
    fn record_auth_failure(&mut self, entry: CommandEffect, first_word: &[u8]) {
        if is_wrong_password(first_word) {
            self.wrong_credentials.extend(entry.credentials().cloned());
        }
        if let CommandEffect::Hello { unverified, .. } = entry {
            self.unverified_hello.record_failure(unverified, first_word);
        }
    }

    pub(super) fn end_transaction(&mut self) {
        self.is_multi = false;
        self.is_watching = false;
        self.queue = TransactionQueue::default();
    }

    /// Applies the effect of a command that succeeded.
    fn on_accepted(&mut self, entry: CommandEffect) -> FrameAction {
        match entry {
            CommandEffect::Plain
            | CommandEffect::Local(_)
            | CommandEffect::Channels(_)
            | CommandEffect::Marker
            | CommandEffect::Denied(_) => FrameAction::Nothing,
            CommandEffect::Merge(merge) => FrameAction::Rewrite(ReplyRewrite::Merge(merge)),
            CommandEffect::Hello { change, .. } => {
                self.apply_change(change);
                if injected_bug("skip-hello-reply-rewrite") {
                    FrameAction::Nothing
                } else {
                    FrameAction::Rewrite(ReplyRewrite::Hello)
                }
            }
            CommandEffect::StateChange(StateChange::ReplyMode(ReplyMode::On)) if !self.is_muted => {
                self.apply_change(StateChange::ReplyMode(ReplyMode::On));
                FrameAction::Send(b"+OK\r\n"[..].into())
            }
            CommandEffect::StateChange(change) => {
                self.apply_change(change);
                FrameAction::Nothing
            }
        }
    }

    fn apply_change(&mut self, change: StateChange) {
        match change {
            StateChange::Watch => self.is_watching = true,
            StateChange::Unwatch => self.is_watching = false,
            StateChange::Monitor => self.is_monitor = true,
            StateChange::Tracking { redirect, is_noloop } => {
                (self.is_tracking, self.redirect, self.is_noloop) = (true, redirect, is_noloop);
                // The upstream remembers tracked keys past `TRACKING OFF` and `RESET`, and would notify the next client that enables
                // tracking.
                (self.is_pinned, self.has_sticky_state, self.cleanup) = (true, true, LinkCleanup::Close);
            }
            StateChange::TrackingOff => (self.is_tracking, self.redirect, self.is_noloop) = (false, None, false),
            StateChange::Flag => self.is_pinned = true,
            StateChange::StickyFlag => (self.is_pinned, self.has_sticky_state) = (true, true),
            StateChange::Unknown => {
                self.is_pinned = true;
                self.cleanup = LinkCleanup::Close;
            }
            StateChange::ReplyMode(ReplyMode::Skip) => {
                if let Some(exec) = &mut self.exec {
                    exec.skips_next |= self.reply_mode != ReplyMode::Off;
                }
            }
            // A client that has closed its own connection stays muted.
            StateChange::ReplyMode(_) if self.is_muted => {}
            StateChange::ReplyMode(to) => self.reply_mode = to,
            StateChange::Session(change) => {
                match &change {
                    SessionChange::Hello { resp: Some(resp), .. } => self.resp = *resp,
                    SessionChange::Reset => self.apply_reset(),
                    _ => {}
                }
                if matches!(
                    &change,
                    SessionChange::Identity(_) | SessionChange::Hello { auth: Some(_), .. } | SessionChange::Reset
                ) {
                    self.unverified_hello.clear_auth_options();
                    self.is_user_unknown = false;
                }
                if !injected_bug("drop-session-changes") {
                    self.changes.push(change);
                }
            }
        }
    }

    fn apply_reset(&mut self) {
        self.resp = Resp::V2;
        self.reply_mode = ReplyMode::On;
        self.end_transaction();
        (self.is_tracking, self.redirect, self.is_noloop) = (false, None, false);
        self.is_monitor = false;
        self.subscription_counts = [0; 3];
    }

    /// Removes the front pending entry, whose reply is complete.
    fn pop_pending(&mut self) -> Option<ExpectedReply> {
        let expected = self.pending.pop_front()?;
        if !matches!(
            expected,
            ExpectedReply::Capture | ExpectedReply::Ignore | ExpectedReply::Entry(CommandEffect::Marker)
        ) {
            self.clear_reply_skip();
        }
        match expected {
            ExpectedReply::Plain(_) => {}
            ExpectedReply::Blocking => {
                self.non_plain_count -= 1;
                self.blocking_count -= 1;
            }
            _ => self.non_plain_count -= 1,
        }
        Some(expected)
    }

    fn clear_reply_skip(&mut self) {
        if self.reply_mode == ReplyMode::Skip {
            self.reply_mode = ReplyMode::On;
        }
    }
}

fn cleanup_for(entry: &CommandEffect) -> LinkCleanup {
    match entry {
        CommandEffect::Plain
        | CommandEffect::Merge(_)
        | CommandEffect::Local(_)
        | CommandEffect::Marker
        | CommandEffect::Denied(_) => LinkCleanup::NotNeeded,
        CommandEffect::Channels(_) | CommandEffect::Hello { .. } => LinkCleanup::Reset,
        CommandEffect::StateChange(change) => match change {
            StateChange::Watch | StateChange::Unwatch | StateChange::ReplyMode(_) => LinkCleanup::NotNeeded,
            // The reply determines whether the command had any effect.
            StateChange::Unknown => LinkCleanup::NotNeeded,
            StateChange::Monitor | StateChange::StickyFlag => LinkCleanup::Close,
            StateChange::Tracking { .. } | StateChange::TrackingOff | StateChange::Flag | StateChange::Session(_) => {
                LinkCleanup::Reset
            }
        },
    }
}

/// The mode after a `CLIENT REPLY`. `SKIP` has no effect while replies are off.
fn next_reply_mode(from: ReplyMode, to: ReplyMode) -> ReplyMode {
    if from == ReplyMode::Off && to == ReplyMode::Skip { from } else { to }
}

fn is_error(kind: u8) -> bool {
    matches!(kind, b'-' | b'!')
}

fn is_redirect_broken(first_word: &[u8]) -> bool {
    first_word == &b"tracking-redir-broken"[..TextPrefix::MAX]
}

/// Encodes the `tracking-redir-broken` push with Lockgate's client ID `id`.
fn redirect_broken(id: u64) -> Vec<u8> {
    let mut push = Vec::new();
    frame::push(Resp::V3, 2, &mut push);
    frame::bulk(b"tracking-redir-broken", &mut push);
    frame::integer(i64::try_from(id).unwrap_or(i64::MAX), &mut push);
    push
}

/// Whether `error` comes from a command that runs immediately inside a transaction and does not abort it.
fn keeps_transaction_valid(error: &[u8]) -> bool {
    error.starts_with(b"ERR MULTI calls") || error.starts_with(b"ERR WATCH inside")
}

fn is_marker(kind: u8, first_word: &[u8]) -> bool {
    is_error(kind) && first_word == MARKER_ERROR
}

fn is_queued(head: &FrameHead) -> bool {
    head.kind == b'+' && &*head.prefix == b"QUEUED"
}

fn subscription_ack_kind(first_word: &[u8]) -> Option<SubscriptionKind> {
    match first_word {
        b"subscribe" | b"unsubscribe" => Some(SubscriptionKind::Plain),
        b"psubscribe" | b"punsubscribe" => Some(SubscriptionKind::Pattern),
        b"ssubscribe" | b"sunsubscribe" => Some(SubscriptionKind::Shard),
        _ => None,
    }
}

fn is_message(first_word: &[u8]) -> bool {
    matches!(first_word, b"message" | b"pmessage" | b"smessage")
}

/// Recognizes `MONITOR` output, such as `1339518083.107412 [0 127.0.0.1:60866] "GET" "k"`.
fn is_monitor_line(first_word: &[u8]) -> bool {
    let seconds = first_word.iter().take_while(|byte| byte.is_ascii_digit()).count();
    seconds > 0 && first_word.get(seconds) == Some(&b'.')
}

#[cfg(test)]
#[path = "conversation_tests.rs"]
mod tests;
