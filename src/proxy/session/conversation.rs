//! Tracks the pending replies and the connection state of a dedicated link, without I/O. A command's state change is stored with its
//! expected reply, and is applied only when that reply shows success.

use std::collections::VecDeque;

use super::doubt::Doubt;
use super::handshake::is_wrong_password;
use super::lock_transaction::QueuedSnapshots;
use super::transaction::{Change, Entry, Queue, Reading, Replies, SessionChange};
use crate::commands::Channel;
use crate::domain::Resp;
use crate::protocol::frame;
use crate::protocol::reply::{FirstWord, FrameHead};
use crate::testing::injected_bug;
use crate::upstream::dial::Credentials;

/// The start of a marker's error reply. No command that a marker follows can return this error.
pub(super) const MARKER: &[u8] = b"ERR syntax error";

/// The destination of a frame from the upstream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// Sent to the client.
    Pass,
    Drop,
    /// Buffered for Lockgate to read.
    Capture,
}

/// An entry in the queue of pending replies.
#[derive(Debug)]
enum Expected {
    Plain(u64),
    /// The reply to a blocking command.
    Blocking,
    Multi,
    Exec,
    Discard,
    Entry(Entry),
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
    Refusal,
}

/// The type of a frame from the upstream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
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
pub(super) enum After {
    Nothing,
    /// Send these bytes to the client.
    Say(Box<[u8]>),
    /// Rewrite the captured frame and send it to the client.
    Adapt(Adapt),
    /// The captured frame is the reply to a stand-in. Lockgate must run [`ConnectionState::due_command`] and reply before it reads on.
    Due,
}

/// How a captured reply is rewritten for the client.
#[derive(Debug)]
pub(super) enum Adapt {
    Hello,
    Merge(crate::commands::CommandMerge),
}

impl PartialEq for Adapt {
    fn eq(&self, other: &Self) -> bool {
        matches!((self, other), (Adapt::Hello, Adapt::Hello) | (Adapt::Merge(_), Adapt::Merge(_)))
    }
}

impl Eq for Adapt {}

/// The cleanup that a link needs before another session can use it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Grade {
    /// The link carried only stateless commands or completed transactions.
    #[default]
    Clean,
    /// The link needs `RESET` and a new handshake.
    Wash,
    /// The link has state that `RESET` does not clear, and must be closed.
    Close,
}

/// The pending replies and connection state of one dedicated link.
#[derive(Default)]
pub(super) struct Conversation {
    owed: VecDeque<Expected>,
    /// The number of `pending` entries that are not [`ExpectedReply::Plain`].
    special: usize,
    blocking: usize,
    resp: Resp,
    is_opaque: bool,
    is_multi: bool,
    queue: Queue,
    exec: Option<Reading>,
    due: Option<Box<[Box<[u8]>]>>,
    is_watching: bool,
    is_tracking: bool,
    is_noloop: bool,
    /// `CLIENT CACHING` was sent, and applies to the next command.
    awaits_cached: bool,
    is_monitor: bool,
    /// The next `MONITOR` line shows a marker, and must be hidden from the client.
    hides_line: bool,
    /// The link has state that ties it to this client until the client disconnects.
    is_kept: bool,
    /// The link has state that `RESET` may not clear.
    has_lasting: bool,
    /// Nothing more is sent to the client, not even pub/sub messages.
    is_over: bool,
    replies: Replies,
    /// The upstream's counts of channels, patterns and shard channels.
    subscribed: [u64; 3],
    has_waited: bool,
    grade: Grade,
    changes: Vec<SessionChange>,
    /// Credentials that the upstream rejected.
    wrong: Vec<Credentials>,
    /// Lockgate's client ID of the `CLIENT TRACKING … REDIRECT` target.
    redirect: Option<u64>,
    doubt: Doubt,
    /// A failed `HELLO` may have changed the user, and the upstream did not reveal the current one.
    is_user_unknown: bool,
}

/// State accessors. They reflect only the replies received so far.
impl Conversation {
    pub(super) fn new(resp: Resp) -> Conversation {
        Conversation { resp, ..Conversation::default() }
    }

    /// Creates the state for a relay link, which carries all of this client's commands.
    pub(super) fn of_relay(resp: Resp) -> Conversation {
        Conversation { resp, has_waited: true, ..Conversation::default() }
    }

    /// Whether no upstream reply or local command is outstanding.
    pub(super) fn is_settled(&self) -> bool {
        self.owed.is_empty() && self.due.is_none()
    }

    /// Whether the connection is in its default state, so that the session no longer needs a dedicated link.
    pub(super) fn is_default(&self) -> bool {
        self.is_settled()
            && !(self.is_opaque
                || self.is_multi
                || self.is_watching
                || self.is_tracking
                || self.is_monitor
                || self.is_kept
                || !self.doubt.is_empty()
                || self.replies != Replies::On)
            && !self.is_subscribed()
    }

    /// The cleanup that the link needs before reuse. Valid only when no replies are pending.
    pub(super) fn grade(&self) -> Grade {
        let is_open = self.is_multi || self.is_watching || self.is_opaque;
        if is_open { self.grade.max(Grade::Wash) } else { self.grade }
    }

    /// Whether a transaction is open.
    pub(super) fn is_multi(&self) -> bool {
        self.is_multi
    }

    /// The number of commands queued in the open transaction.
    pub(super) fn queued(&self) -> u32 {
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
    pub(super) fn noted(&self) -> usize {
        self.queue.noted()
    }

    /// The number of commands in the transaction whose `EXEC` reply is being read.
    pub(super) fn was_queued(&self) -> u32 {
        self.exec.as_ref().map_or(0, |exec| exec.queue.len())
    }

    /// The arguments of each queued command that Lockgate executes locally, in order.
    pub(super) fn queued_answers(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.queue.answers()
    }

    /// Whether replies are enabled, or the client has already received the header of the current `EXEC` reply.
    pub(super) fn is_hearing(&self) -> bool {
        self.is_heard() || self.exec.as_ref().is_some_and(|exec| exec.was_begun)
    }

    pub(super) fn is_watching(&self) -> bool {
        self.is_watching
    }

    pub(super) fn is_tracking(&self) -> bool {
        self.is_tracking
    }

    /// Whether `CLIENT TRACKING … NOLOOP` is on and invalidations go to this client, `client_id`, as pushes.
    pub(super) fn spares_own_writes(&self, me: u64) -> bool {
        self.is_tracking && self.is_noloop && self.redirect.is_none_or(|to| to == me && !self.is_subscribed())
    }

    /// Whether the link has state that `RESET` may not clear.
    pub(super) fn has_lasting(&self) -> bool {
        self.has_lasting
    }

    pub(super) fn is_monitor(&self) -> bool {
        self.is_monitor
    }

    /// Whether the connection has any channel, pattern or shard channel subscription.
    pub(super) fn is_subscribed(&self) -> bool {
        self.subscribed != [0; 3]
    }

    /// Whether this is a RESP2 subscriber, which may run only pub/sub commands.
    pub(super) fn is_pubsub_only(&self) -> bool {
        self.resp == Resp::V2 && self.is_subscribed()
    }

    /// The numbers of subscribed channels, patterns and shard channels.
    pub(super) fn subscriptions(&self) -> [u64; 3] {
        self.subscribed
    }

    /// Whether a blocking command is waiting for its reply.
    pub(super) fn is_blocking(&self) -> bool {
        self.blocking > 0 && !self.is_multi
    }

    /// Whether the link carries a raw replication stream instead of RESP frames.
    pub(super) fn is_opaque(&self) -> bool {
        self.is_opaque
    }

    /// Whether all pending replies are plain, so that the state cannot change before the next command runs.
    pub(super) fn is_certain(&self) -> bool {
        self.special == 0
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
    pub(super) fn doubt(&self) -> Option<&Doubt> {
        Some(&self.doubt).filter(|doubt| !doubt.is_empty())
    }

    /// Records the result of asking the upstream for the current user. If it is still unknown, the link is never reused.
    pub(super) fn user_is_known(&mut self, is_told: bool) {
        self.doubt.is_user_known();
        self.is_user_unknown = !is_told;
        if !is_told {
            self.changed(Change::Unknown);
        }
    }

    /// Whether the user that this link is authenticated as is unknown.
    pub(super) fn is_user_unknown(&self) -> bool {
        self.is_user_unknown
    }

    /// Records that the client name has been checked with the upstream.
    pub(super) fn name_is_known(&mut self) {
        self.doubt.is_name_known();
    }

    /// Applies a change that the upstream has confirmed.
    pub(super) fn has_changed(&mut self, change: SessionChange) {
        self.changed(Change::Session(change));
    }

    /// The number of markers in the open transaction. Their `EXEC` elements are hidden from the client.
    pub(super) fn markers(&self) -> u64 {
        self.queue.markers()
    }

    /// The number of markers in the transaction that is open or whose `EXEC` reply is being read.
    pub(super) fn markers_queued(&self) -> u64 {
        self.exec.as_ref().map_or(self.queue.markers(), |exec| exec.queue.markers())
    }

    /// Whether the `CLIENT REPLY` mode is `ON`.
    pub(super) fn is_heard(&self) -> bool {
        self.replies == Replies::On
    }

    /// Whether `CLIENT REPLY SKIP` applies to the next command.
    pub(super) fn skips(&self) -> bool {
        self.replies == Replies::Skip
    }

    /// Suppresses all further output to the client, including pub/sub messages.
    pub(super) fn falls_silent(&mut self) {
        self.is_over = true;
        self.replies = Replies::Off;
    }

    /// Suppresses replies. Pub/sub messages are still delivered.
    pub(super) fn answers_no_more(&mut self) {
        self.replies = Replies::Off;
    }

    pub(super) fn answers_again(&mut self) {
        self.replies = Replies::On;
    }

    /// Whether a command was rejected since `MULTI`, so that `EXEC` will run nothing.
    pub(super) fn is_aborted(&self) -> bool {
        self.queue.was_aborted()
    }

    /// Applies an accepted `CLIENT REPLY`. No replies may be pending.
    pub(super) fn switch_replies(&mut self, to: Replies) {
        self.replies = switched(self.replies, to);
    }

    /// Returns whether the current command's local reply should be sent. Consumes a `CLIENT REPLY SKIP`.
    pub(super) fn may_answer(&mut self) -> bool {
        let is_heard = self.is_heard();
        if self.exec.is_none() {
            self.command_ended();
        }
        is_heard
    }

    /// Returns `true` once, for the first `WAIT`, which has to cover writes that were sent on other links.
    pub(super) fn is_first_wait(&mut self) -> bool {
        !std::mem::replace(&mut self.has_waited, true)
    }

    /// Records that the client wrote on another link. The next `WAIT` on this one has to cover that write.
    pub(super) fn wrote_elsewhere(&mut self) {
        self.has_waited = false;
    }

    pub(super) fn speaks(&mut self, resp: Resp) {
        self.resp = resp;
    }

    /// Takes the session changes confirmed since the last call.
    pub(super) fn take_changes(&mut self) -> Vec<SessionChange> {
        std::mem::take(&mut self.changes)
    }

    /// Takes the credentials rejected since the last call.
    pub(super) fn take_wrong(&mut self) -> Vec<Credentials> {
        std::mem::take(&mut self.wrong)
    }

    /// The arguments of the local command that must be answered before more is read.
    pub(super) fn due(&self) -> Option<&[Box<[u8]>]> {
        self.due.as_deref()
    }
}

/// Recording of sent commands.
impl Conversation {
    pub(super) fn sent_plain(&mut self) {
        match self.owed.back_mut() {
            Some(Expected::Plain(n)) => *n += 1,
            _ => self.owed.push_back(Expected::Plain(1)),
        }
    }

    pub(super) fn sent_blocking(&mut self) {
        self.blocking += 1;
        self.expect(Expected::Blocking);
    }

    pub(super) fn sent_multi(&mut self) {
        self.expect(Expected::Multi);
    }

    pub(super) fn sent_exec(&mut self) {
        self.expect(Expected::Exec);
    }

    pub(super) fn sent_discard(&mut self) {
        self.expect(Expected::Discard);
    }

    /// Records that `CLIENT CACHING` was sent.
    pub(super) fn sent_caching(&mut self) {
        self.awaits_cached = true;
        self.sent_plain();
    }

    /// Returns whether a `CLIENT CACHING` applies to the current command, and clears that flag.
    pub(super) fn takes_caching(&mut self) -> bool {
        std::mem::take(&mut self.awaits_cached)
    }

    /// Records a command that has the effect `entry` if it succeeds, immediately or in `EXEC`.
    pub(super) fn sent(&mut self, entry: Entry) {
        self.grade = self.grade.max(grade(&entry));
        self.expect(Expected::Entry(entry));
    }

    /// Records a command that turns the connection into a raw byte stream if it succeeds.
    pub(super) fn sent_raw(&mut self) {
        self.grade = Grade::Close;
        self.expect(Expected::Raw);
    }

    /// Records a command that gets a reply only on error, and the marker that follows it.
    pub(super) fn sent_unanswered_unless_refused(&mut self) {
        self.sent_unanswered();
        self.expect(Expected::Refusal);
        self.expect(Expected::Entry(Entry::Marker));
    }

    /// Records a command that never gets a reply. The link cannot be reused afterwards.
    pub(super) fn sent_unanswered(&mut self) {
        self.grade = Grade::Close;
        self.is_kept = true;
    }

    /// Records `WAIT`. It refers to this connection's writes, so the client keeps the link.
    pub(super) fn sent_wait(&mut self) {
        self.is_kept = true;
        self.sent_plain();
    }

    /// Records an internal command whose reply is captured.
    pub(super) fn sent_own(&mut self) {
        self.expect(Expected::Capture);
    }

    /// Records an internal command whose reply is dropped.
    pub(super) fn sent_ignored(&mut self) {
        self.expect(Expected::Ignore);
    }

    /// Records a command that was sent in order to fail. The client gets `text` instead of its reply.
    pub(super) fn sent_replaced(&mut self, text: Vec<u8>) {
        self.expect(Expected::Replace(text.into()));
    }

    /// Records an internal `DISCARD`. The client gets `text` instead of its reply.
    pub(super) fn sent_discarded(&mut self, text: Vec<u8>) {
        self.expect(Expected::Discarded(text.into()));
    }

    /// Records that an internal `HELLO`, `AUTH` or `SELECT` changed the link.
    pub(super) fn was_changed(&mut self) {
        self.grade = self.grade.max(Grade::Wash);
    }

    fn expect(&mut self, expected: Expected) {
        self.special += 1;
        self.owed.push_back(expected);
    }
}

/// Processing of received frames.
impl Conversation {
    /// Routes the next frame by its RESP type byte `kind` and its first word.
    pub(super) fn fate(&self, kind: u8, word: &[u8]) -> Fate {
        let is_heard = self.is_heard();
        match self.class(kind, word) {
            Class::Push | Class::Ack if self.is_over => Fate::Drop,
            Class::Push if is_redirect_broken(word) && self.redirect.is_some() => Fate::Drop,
            Class::Push | Class::Ack => Fate::Pass,
            Class::MonitorLine if is_heard && !self.hides_line => Fate::Pass,
            Class::MonitorLine => Fate::Drop,
            Class::Reply => match self.reply_fate(kind, word) {
                // `RESET` ends `CLIENT REPLY OFF`, so its reply is sent.
                Fate::Pass if !is_heard && !self.is_reset(kind) => Fate::Drop,
                fate => fate,
            },
        }
    }

    /// Whether the type byte `kind` alone determines the route of the next frame.
    pub(super) fn is_fate_clear(&self, kind: u8) -> bool {
        if is_error(kind) && self.exec.as_ref().is_some_and(|exec| exec.queue.is_front_marked()) {
            return false;
        }
        if (kind == b'+' && self.hides_line) || (is_error(kind) && self.may_be_unanswered()) {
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
        !depends || (self.is_heard() && self.reply_fate(kind, b"") == Fate::Pass)
    }

    /// After this many bytes of a frame, its first word is known.
    pub(super) const CLEAR_AFTER: u64 = 48;

    fn reply_fate(&self, kind: u8, word: &[u8]) -> Fate {
        let is_error = is_error(kind);
        if let Some(exec) = &self.exec {
            return match exec.queue.front() {
                Entry::Answer(_) => Fate::Capture,
                Entry::Marker | Entry::Refused(_) => Fate::Drop,
                _ if is_marker(kind, word) && exec.queue.is_front_marked() => Fate::Drop,
                _ if is_error => Fate::Pass,
                // Lockgate generates the reply to `CLIENT REPLY`, if there is one.
                Entry::Change(Change::Replies(_)) => Fate::Drop,
                Entry::Hello { .. } | Entry::Merge(_) => Fate::Capture,
                Entry::Plain | Entry::Change(_) | Entry::Channels(_) => Fate::Pass,
            };
        }
        match self.owed.front() {
            Some(Expected::Refusal) if is_marker(kind, word) => Fate::Drop,
            Some(Expected::Capture) => Fate::Capture,
            Some(Expected::Replace(_) | Expected::Discarded(_) | Expected::Ignore | Expected::Entry(Entry::Marker)) => {
                Fate::Drop
            }
            Some(Expected::Entry(Entry::Hello { .. })) if !self.is_multi && !is_error => Fate::Capture,
            _ => Fate::Pass,
        }
    }

    /// Whether the next reply may belong to the marker after a command that got no reply.
    fn may_be_unanswered(&self) -> bool {
        self.exec.is_none() && matches!(self.owed.front(), Some(Expected::Refusal))
    }

    /// Whether the next reply is a successful `RESET` that `CLIENT REPLY SKIP` does not suppress.
    fn is_reset(&self, kind: u8) -> bool {
        self.exec.is_none()
            && !self.skips()
            && !is_error(kind)
            && matches!(self.owed.front(), Some(Expected::Entry(Entry::Change(change))) if *change == Change::Session(SessionChange::Reset))
    }

    fn class(&self, kind: u8, word: &[u8]) -> Class {
        match kind {
            b'>' if self.awaits_acks() && ack_of(word).is_some() => Class::Ack,
            b'>' => Class::Push,
            b'*' if self.awaits_acks() && ack_of(word).is_some() => Class::Ack,
            b'*' if self.resp == Resp::V2 && self.is_subscribed() && is_message(word) => Class::Push,
            b'+' if self.is_monitor && is_monitor_line(word) => Class::MonitorLine,
            _ => Class::Reply,
        }
    }

    fn awaits_acks(&self) -> bool {
        match (&self.exec, self.owed.front()) {
            (Some(exec), _) => matches!(exec.queue.front(), Entry::Channels(_)),
            (None, Some(Expected::Entry(Entry::Channels(_)))) => true,
            _ => false,
        }
    }

    /// The number of upcoming frames that can only be plain replies, and can be forwarded without inspection.
    pub(super) fn plain_ahead(&self) -> u32 {
        let may_others_come = self.resp == Resp::V3 || self.is_subscribed() || self.is_monitor;
        match self.owed.front() {
            Some(Expected::Plain(n)) if !may_others_come && self.replies == Replies::On => {
                u32::try_from(*n).unwrap_or(u32::MAX)
            }
            _ => 0,
        }
    }

    /// Records `n` of the [`ConnectionState::plain_replies_ahead`]. In a transaction, all of them must be `+QUEUED`.
    pub(super) fn came_plain(&mut self, n: u32) {
        if let Some(Expected::Plain(left)) = self.owed.front_mut() {
            *left -= u64::from(n);
            if *left == 0 {
                self.owed.pop_front();
            }
        }
        if self.is_multi {
            self.queue.push_plain(n.into());
        }
    }

    /// Switches to raw mode if a raw stream is expected and its `first` byte does not start an error. Returns whether it did.
    pub(super) fn hears_raw(&mut self, first: u8) -> bool {
        if self.is_multi || is_error(first) || !matches!(self.owed.front(), Some(Expected::Raw)) {
            return false;
        }
        self.is_opaque = true;
        self.owed.clear();
        (self.special, self.blocking) = (0, 0);
        true
    }

    /// Whether the next frame is an `EXEC` reply whose elements need individual handling.
    pub(super) fn reads_elements(&self) -> bool {
        let is_next = self.exec.is_none() && matches!(self.owed.front(), Some(Expected::Exec));
        is_next && self.is_multi && (self.queue.noted() > 0 || self.is_subscribed())
    }

    /// Handles the header of a parsed `EXEC` reply. `elements` is `None` if the transaction did not run.
    pub(super) fn exec_runs(&mut self, elements: Option<u64>) {
        let queue = std::mem::take(&mut self.queue);
        self.is_multi = false;
        self.is_watching = false;
        match elements {
            Some(left) if left > 0 => {
                self.exec = Some(Reading { left, queue, skips_next: false, was_begun: self.is_heard() });
            }
            _ => {
                self.reply_ended();
            }
        }
    }

    /// Updates the state for a complete frame.
    pub(super) fn came(&mut self, head: &FrameHead) -> After {
        let is_markers = match &self.exec {
            Some(exec) => exec.queue.is_front_marked() || exec.queue.is_front_marker(),
            None => matches!(self.owed.front(), Some(Expected::Refusal | Expected::Entry(Entry::Marker))),
        };
        self.hides_line = self.is_monitor && is_markers && is_marker(head.kind, &head.word);
        match self.class(head.kind, &head.word) {
            Class::Reply if self.exec.is_some() => self.came_element(head),
            Class::Reply => self.came_reply(head),
            Class::Ack => {
                self.count(head);
                self.came_ack();
                After::Nothing
            }
            Class::Push => {
                if ack_of(&head.word).is_some() {
                    self.count(head);
                }
                match self.redirect.filter(|_| is_redirect_broken(&head.word) && !self.is_over) {
                    Some(id) => After::Say(redirect_broken(id).into()),
                    None => After::Nothing,
                }
            }
            Class::MonitorLine => After::Nothing,
        }
    }

    /// Updates the subscription counts from an acknowledgement. Redis reports the sum of channels and patterns, so the change is attributed
    /// to the acknowledged kind.
    fn count(&mut self, head: &FrameHead) {
        let Some(kind) = ack_of(&head.word) else { return };
        let now = u64::try_from(head.last_integer.unwrap_or(0)).unwrap_or(0);
        let other = match kind {
            Channel::Plain => self.subscribed[Channel::Pattern as usize],
            Channel::Pattern => self.subscribed[Channel::Plain as usize],
            Channel::Shard => 0,
        };
        self.subscribed[kind as usize] = now.saturating_sub(other);
    }

    fn came_ack(&mut self) {
        let channels = match (&mut self.exec, self.owed.front_mut()) {
            (Some(exec), _) => exec.queue.front_channels(),
            (None, Some(Expected::Entry(Entry::Channels(channels)))) => Some(channels),
            _ => None,
        };
        let Some(channels) = channels else { return };
        channels.came += 1;
        let has_ended = match channels.names {
            // Without names, Redis sends one acknowledgement per subscription, but at least one.
            0 => self.subscribed[channels.kind as usize] == 0,
            names => channels.came == names,
        };
        if !has_ended {
            return;
        }
        match &mut self.exec {
            Some(exec) => {
                exec.queue.pop();
                self.element_ended();
            }
            None => {
                self.reply_ended();
            }
        }
    }

    fn came_element(&mut self, head: &FrameHead) -> After {
        let Some(exec) = &mut self.exec else { return After::Nothing };
        if let Entry::Answer(words) = exec.queue.front() {
            self.due = Some(words.clone());
            return After::Due;
        }
        let is_mute = is_marker(head.kind, &head.word) && exec.queue.is_front_marked();
        let entry = exec.queue.pop();
        if is_mute {
            // The upstream omitted the element for a wrong password, so this element is the marker's.
            exec.queue.pop();
            self.has_failed(entry, b"WRONGPASS");
            self.element_ended();
            self.element_ended();
            return After::Nothing;
        }
        let after = match is_error(head.kind) {
            true => self.was_refused(Expected::Entry(entry), &head.word),
            false => self.accepted(entry),
        };
        self.element_ended();
        after
    }

    /// Advances past [`ConnectionState::due_command`] once its reply has been sent.
    pub(super) fn was_answered(&mut self) {
        if self.due.take().is_some()
            && let Some(exec) = &mut self.exec
        {
            exec.queue.pop();
            self.element_ended();
        }
    }

    fn element_ended(&mut self) {
        let Some(exec) = &mut self.exec else { return };
        exec.left -= 1;
        if exec.left == 0 {
            let skips_next = exec.skips_next;
            self.exec = None;
            self.reply_ended();
            if skips_next {
                self.replies = switched(self.replies, Replies::Skip);
            }
        }
    }

    fn came_reply(&mut self, head: &FrameHead) -> After {
        if self.is_multi && is_error(head.kind) && !leaves_transaction(&head.word) {
            self.queue.is_aborted();
        }
        if let Some(Expected::Plain(n)) = self.owed.front_mut()
            && *n > 1
        {
            *n -= 1;
            if self.is_multi && is_queued(head) {
                self.queue.push(Entry::Plain);
            }
            self.command_ended();
            return After::Nothing;
        }
        if self.may_be_unanswered() && is_marker(head.kind, &head.word) {
            self.reply_ended();
        }
        let is_heard = self.is_heard();
        match self.reply_ended() {
            Some(Expected::Replace(text)) => {
                if self.is_multi && is_queued(head) {
                    self.queue.push(Entry::Plain);
                }
                // The client gets the replacement text even if the upstream did not reject the command.
                if is_heard { After::Say(text) } else { After::Nothing }
            }
            Some(Expected::Discarded(text)) => {
                self.transaction_ended();
                if is_heard { After::Say(text) } else { After::Nothing }
            }
            Some(expected) => self.ended(expected, head),
            None => After::Nothing,
        }
    }

    fn ended(&mut self, expected: Expected, head: &FrameHead) -> After {
        if self.is_multi && is_queued(head) {
            self.queue.push(match expected {
                Expected::Entry(entry) => entry,
                Expected::Raw => Entry::Change(Change::Unknown),
                _ => Entry::Plain,
            });
            return After::Nothing;
        }
        if is_error(head.kind) {
            return self.was_refused(expected, &head.word);
        }
        match expected {
            Expected::Multi => {
                self.is_multi = true;
                self.queue = Queue::default();
            }
            Expected::Exec | Expected::Discard => self.transaction_ended(),
            Expected::Entry(entry) => return self.accepted(entry),
            _ => {}
        }
        After::Nothing
    }

    fn was_refused(&mut self, expected: Expected, word: &[u8]) -> After {
        match expected {
            Expected::Multi if injected_bug("apply-rejected-multi") => self.is_multi = true,
            Expected::Entry(entry @ Entry::Change(Change::Tracking { .. }))
                if injected_bug("apply-rejected-client-tracking") =>
            {
                return self.accepted(entry);
            }
            Expected::Exec if word.starts_with(b"EXECABORT") => self.transaction_ended(),
            Expected::Entry(Entry::Refused(text)) if self.is_heard() => return After::Say(text),
            Expected::Entry(entry) if entry.may_be_mute() && !self.is_multi => self.has_failed(entry, word),
            // The upstream knows the command, so it may have changed state despite the error.
            Expected::Entry(Entry::Change(Change::Unknown)) if !word.starts_with(b"ERR unknown comm") => {
                return self.accepted(Entry::Change(Change::Unknown));
            }
            _ => {}
        }
        After::Nothing
    }

    /// Handles an `AUTH` or `HELLO` that ran and failed.
    fn has_failed(&mut self, entry: Entry, word: &[u8]) {
        if is_wrong_password(word) {
            self.wrong.extend(entry.credentials().cloned());
        }
        if let Entry::Hello { in_doubt, .. } = entry {
            self.doubt.refused(in_doubt, word);
        }
    }

    pub(super) fn transaction_ended(&mut self) {
        self.is_multi = false;
        self.is_watching = false;
        self.queue = Queue::default();
    }

    /// Applies the effect of a command that succeeded.
    fn accepted(&mut self, entry: Entry) -> After {
        match entry {
            Entry::Plain | Entry::Answer(_) | Entry::Channels(_) | Entry::Marker | Entry::Refused(_) => After::Nothing,
            Entry::Merge(merge) => After::Adapt(Adapt::Merge(merge)),
            Entry::Hello { change, .. } => {
                self.changed(change);
                if injected_bug("skip-hello-reply-rewrite") { After::Nothing } else { After::Adapt(Adapt::Hello) }
            }
            Entry::Change(Change::Replies(Replies::On)) if !self.is_over => {
                self.changed(Change::Replies(Replies::On));
                After::Say(b"+OK\r\n"[..].into())
            }
            Entry::Change(change) => {
                self.changed(change);
                After::Nothing
            }
        }
    }

    fn changed(&mut self, change: Change) {
        match change {
            Change::Watch => self.is_watching = true,
            Change::Unwatch => self.is_watching = false,
            Change::Monitor => self.is_monitor = true,
            Change::Tracking { redirect, is_noloop } => {
                (self.is_tracking, self.redirect, self.is_noloop) = (true, redirect, is_noloop);
                // The upstream remembers tracked keys past `TRACKING OFF` and `RESET`, and would notify the next client that enables
                // tracking.
                (self.is_kept, self.has_lasting, self.grade) = (true, true, Grade::Close);
            }
            Change::NoTracking => (self.is_tracking, self.redirect, self.is_noloop) = (false, None, false),
            Change::Flag => self.is_kept = true,
            Change::Lasting => (self.is_kept, self.has_lasting) = (true, true),
            Change::Unknown => {
                self.is_kept = true;
                self.grade = Grade::Close;
            }
            Change::Replies(Replies::Skip) => {
                if let Some(exec) = &mut self.exec {
                    exec.skips_next |= self.replies != Replies::Off;
                }
            }
            // A client that has closed its own connection stays muted.
            Change::Replies(_) if self.is_over => {}
            Change::Replies(to) => self.replies = to,
            Change::Session(change) => {
                match &change {
                    SessionChange::Hello { resp: Some(resp), .. } => self.resp = *resp,
                    SessionChange::Reset => self.is_as_new(),
                    _ => {}
                }
                if matches!(
                    &change,
                    SessionChange::Identity(_) | SessionChange::Hello { auth: Some(_), .. } | SessionChange::Reset
                ) {
                    self.doubt.is_user_known();
                    self.is_user_unknown = false;
                }
                if !injected_bug("drop-session-changes") {
                    self.changes.push(change);
                }
            }
        }
    }

    fn is_as_new(&mut self) {
        self.resp = Resp::V2;
        self.replies = Replies::On;
        self.transaction_ended();
        (self.is_tracking, self.redirect, self.is_noloop) = (false, None, false);
        self.is_monitor = false;
        self.subscribed = [0; 3];
    }

    /// Removes the front pending entry, whose reply is complete.
    fn reply_ended(&mut self) -> Option<Expected> {
        let expected = self.owed.pop_front()?;
        if !matches!(expected, Expected::Capture | Expected::Ignore | Expected::Entry(Entry::Marker)) {
            self.command_ended();
        }
        match expected {
            Expected::Plain(_) => {}
            Expected::Blocking => {
                self.special -= 1;
                self.blocking -= 1;
            }
            _ => self.special -= 1,
        }
        Some(expected)
    }

    fn command_ended(&mut self) {
        if self.replies == Replies::Skip {
            self.replies = Replies::On;
        }
    }
}

fn grade(entry: &Entry) -> Grade {
    match entry {
        Entry::Plain | Entry::Merge(_) | Entry::Answer(_) | Entry::Marker | Entry::Refused(_) => Grade::Clean,
        Entry::Channels(_) | Entry::Hello { .. } => Grade::Wash,
        Entry::Change(change) => match change {
            Change::Watch | Change::Unwatch | Change::Replies(_) => Grade::Clean,
            // The reply determines whether the command had any effect.
            Change::Unknown => Grade::Clean,
            Change::Monitor | Change::Lasting => Grade::Close,
            Change::Tracking { .. } | Change::NoTracking | Change::Flag | Change::Session(_) => Grade::Wash,
        },
    }
}

/// The mode after a `CLIENT REPLY`. `SKIP` has no effect while replies are off.
fn switched(from: Replies, to: Replies) -> Replies {
    if from == Replies::Off && to == Replies::Skip { from } else { to }
}

fn is_error(kind: u8) -> bool {
    matches!(kind, b'-' | b'!')
}

fn is_redirect_broken(word: &[u8]) -> bool {
    word == &b"tracking-redir-broken"[..FirstWord::MAX]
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
fn leaves_transaction(error: &[u8]) -> bool {
    error.starts_with(b"ERR MULTI calls") || error.starts_with(b"ERR WATCH inside")
}

fn is_marker(kind: u8, word: &[u8]) -> bool {
    is_error(kind) && word == MARKER
}

fn is_queued(head: &FrameHead) -> bool {
    head.kind == b'+' && &*head.word == b"QUEUED"
}

fn ack_of(word: &[u8]) -> Option<Channel> {
    match word {
        b"subscribe" | b"unsubscribe" => Some(Channel::Plain),
        b"psubscribe" | b"punsubscribe" => Some(Channel::Pattern),
        b"ssubscribe" | b"sunsubscribe" => Some(Channel::Shard),
        _ => None,
    }
}

fn is_message(word: &[u8]) -> bool {
    matches!(word, b"message" | b"pmessage" | b"smessage")
}

/// Recognizes `MONITOR` output, such as `1339518083.107412 [0 127.0.0.1:60866] "GET" "k"`.
fn is_monitor_line(word: &[u8]) -> bool {
    let seconds = word.iter().take_while(|byte| byte.is_ascii_digit()).count();
    seconds > 0 && word.get(seconds) == Some(&b'.')
}

#[cfg(test)]
#[path = "conversation_tests.rs"]
mod tests;
