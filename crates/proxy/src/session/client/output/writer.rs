//! Writes what leaves the reply queue to the client's socket at once, and buffers in the outbox whatever the socket does not accept.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::queue::{OutOfStep, Position, ReplyQueue};
use crate::clients::{ClientOutputBuffer, ClientRegistry};
use crate::wire::error_reply;
use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::unavailable::{CommandOutcome, unavailable_with_outcome};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::link::{ReplyLoss, ReplySink};
use lockgate_upstream::transport::socket::Writer;

/// A reply larger than this moves the session to a dedicated link.
pub const BIG_REPLY_BYTES: u64 = 256 << 10;

/// The session stops sending commands when this many reply bytes wait behind an earlier reply.
const REORDER_BUFFER_MAX_BYTES: usize = 256 << 10;

/// Data of at least this size is written directly to the socket if the outbox is empty.
const DIRECT_WRITE_MIN_BYTES: usize = 8 << 10;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum OutputState {
    Open,
    /// New output is dropped, but buffered output is still written.
    Closing,
    /// Nothing more is written.
    Broken,
}

/// How many commands have entered the queue.
#[derive(Clone, Copy, Default)]
pub struct EnteredCommands {
    /// Those that get exactly one reply, from a shared link or from Lockgate.
    pub(super) counted: u64,
    /// Those that were sent on a dedicated link.
    pub(super) streamed: u64,
}

/// The latest run of forwarded commands, which further commands on the same link can join.
pub(super) struct LastRun {
    pub sink: Weak<dyn ReplySink>,
    pub position: Position,
    pub link_address: usize,
}

/// The client's output, shared by the session and the links that have replies pending for it.
pub struct ClientOutput {
    writer: Writer,
    client_id: u64,
    registry: Arc<ClientRegistry>,
    outbox: RefCell<ClientOutputBuffer>,
    pub(super) queue: RefCell<ReplyQueue>,
    pub(super) last_run: RefCell<Option<LastRun>>,
    pub(super) entered: Cell<EnteredCommands>,
    /// The number of replies that the client still expects, from shared links or from Lockgate itself.
    pub(super) pending_replies: Cell<u64>,
    /// The session is woken when at most this many replies are pending.
    wake_threshold: Cell<Option<u64>>,
    pub(super) wakes_on_each_reply: Cell<bool>,
    /// A command has been held back, so a reply can arrive on a link behind that of a later command.
    pub(super) has_reordered_commands: Cell<bool>,
    /// A command may or may not have run, and the client is not told which.
    pub(super) has_lost_reply: Cell<bool>,
    pub(super) state: Cell<OutputState>,
    /// If an upstream reply is lost, the client is disconnected instead of getting an error reply.
    disconnect_on_outage: bool,
    /// The upstream has accepted a password of this client. One that only has a certificate has not logged in yet.
    pub has_logged_in: Cell<bool>,
    session_waker: RefCell<Option<Waker>>,
    pub(super) blocked_link_waker: RefCell<Option<Waker>>,
    pub(super) current_reply_bytes: Cell<u64>,
    /// A `lock.lost` push could not be sent yet. The session is woken to retry when more replies have arrived.
    pub(in crate::session::client) has_waiting_push: Cell<bool>,
    /// Set while a [`WriteDelay`] exists.
    pub(in crate::session::client) delayed: Cell<Option<DelayedOutput>>,
    pub(super) had_big_reply: Cell<bool>,
    /// The number and total bytes of shared-link replies since the last `take_mean_reply_bytes`.
    pub(super) reply_stats: Cell<(u64, u64)>,
}

/// Which output a [`WriteDelay`] keeps from the client.
#[derive(Clone, Copy, PartialEq)]
pub enum DelayedOutput {
    /// Output is written once the outbox is full, so replies of any length can be awaited.
    Short,
    /// A dedicated link is not read while the outbox is full, so the delay has to end then.
    All,
}

/// While it exists, output stays in the outbox.
pub struct WriteDelay(Rc<ClientOutput>);

impl Drop for WriteDelay {
    fn drop(&mut self) {
        self.0.delayed.set(None);
        self.0.flush();
    }
}

impl ClientOutput {
    pub fn new(
        writer: Writer,
        outbox: ClientOutputBuffer,
        disconnect_on_outage: bool,
        client_id: u64,
        registry: Arc<ClientRegistry>,
    ) -> ClientOutput {
        ClientOutput {
            writer,
            client_id,
            registry,
            outbox: RefCell::new(outbox),
            queue: RefCell::default(),
            last_run: RefCell::default(),
            entered: Cell::default(),
            pending_replies: Cell::new(0),
            wake_threshold: Cell::new(None),
            wakes_on_each_reply: Cell::new(false),
            has_reordered_commands: Cell::new(false),
            has_lost_reply: Cell::new(false),
            state: Cell::new(OutputState::Open),
            disconnect_on_outage,
            has_logged_in: Cell::new(false),
            session_waker: RefCell::new(None),
            blocked_link_waker: RefCell::new(None),
            current_reply_bytes: Cell::new(0),
            has_waiting_push: Cell::new(false),
            delayed: Cell::new(None),
            had_big_reply: Cell::new(false),
            reply_stats: Cell::new((0, 0)),
        }
    }

    /// The approximate mean size of the shared-link replies since the last call, or `None` if there were none.
    pub fn take_mean_reply_bytes(&self) -> Option<u64> {
        let (replies, bytes) = self.reply_stats.take();
        bytes.checked_div(replies)
    }

    pub fn set_waker(&self, waker: &Waker) {
        self.session_waker.replace(Some(waker.clone()));
    }

    pub fn wake(&self) {
        if let Some(task) = self.session_waker.borrow().as_ref() {
            task.wake_by_ref();
        }
    }

    pub fn pending_replies(&self) -> u64 {
        self.pending_replies.get()
    }

    /// The place of the latest command in the reply queue.
    #[inline]
    pub fn last_position(&self) -> Position {
        self.queue.borrow().last_position()
    }

    /// Whether the replies at `position` have arrived, although they may still wait for earlier ones.
    #[inline]
    pub fn is_answered(&self, position: Position) -> bool {
        self.queue.borrow().is_complete(position)
    }

    /// Whether a `lock.lost` push can be sent before the pending replies. It must not split a reply, or overtake the grant of its lock.
    pub fn can_push_before_replies(&self) -> bool {
        let queue = self.queue.borrow();
        !(queue.is_mid_frame() || queue.has_buffered_fence())
    }

    pub(in crate::session::client) fn limit_bytes(&self) -> usize {
        self.outbox.borrow().limit_bytes
    }

    pub fn delay_writes(self: &Rc<Self>, delayed: DelayedOutput) -> WriteDelay {
        self.delayed.set(Some(delayed));
        WriteDelay(self.clone())
    }

    /// Drops all further output. Buffered output is still written.
    pub fn close_after_flush(&self) {
        if self.state.get() == OutputState::Open {
            self.state.set(OutputState::Closing);
        }
    }

    pub fn peer_has_closed(&self) -> bool {
        self.writer.peer_has_closed()
    }

    pub async fn closed_by_peer(&self) {
        self.writer.closed_by_peer().await;
    }

    /// Returns whether the client has left. If so, the session ends without running the commands that it has not started.
    pub fn close_if_client_left(&self) -> bool {
        let has_left = self.state.get() != OutputState::Open || self.writer.peer_has_closed();
        if has_left {
            self.close_after_flush();
            self.wake();
        }
        has_left
    }

    pub fn wake_at_pending_count(&self, pending_replies: u64) {
        self.wake_threshold.set(Some(pending_replies));
    }

    /// While the session holds commands back, each reply wakes it.
    pub fn set_holding_commands(&self, is_holding: bool) {
        self.wakes_on_each_reply.set(is_holding);
        self.has_reordered_commands.update(|has_reordered| has_reordered || is_holding);
    }

    /// Whether commands that have entered the queue may still be sent. As on Redis, they run although their client has left.
    pub fn may_send_held_commands(&self) -> bool {
        self.state.get() == OutputState::Open || (!self.has_lost_reply.get() && self.peer_has_closed())
    }

    /// Whether the connection must be closed: the client is disconnected, or a pending reply will never arrive.
    pub fn is_broken(&self) -> bool {
        match self.state.get() {
            OutputState::Open => false,
            OutputState::Closing => self.outbox.borrow().is_empty(),
            OutputState::Broken => true,
        }
    }

    pub fn is_closing(&self) -> bool {
        self.state.get() == OutputState::Closing
    }

    pub fn take_big_reply_flag(&self) -> bool {
        self.had_big_reply.take() || self.current_reply_bytes.get() > BIG_REPLY_BYTES
    }

    pub fn is_idle(&self) -> bool {
        self.pending_replies.get() == 0 && self.is_flushed()
    }

    pub fn is_flushed(&self) -> bool {
        self.outbox.borrow().is_empty()
    }

    /// Whether the client's buffered output is below the backpressure thresholds.
    pub fn is_keeping_up(&self) -> bool {
        self.outbox.borrow().has_room() && self.queue.borrow().buffered_bytes() < REORDER_BUFFER_MAX_BYTES
    }

    /// Closes the connection immediately, even if replies are pending.
    pub fn close(&self) {
        self.state.set(OutputState::Broken);
        self.writer.shut_down();
        if let Some(link) = self.blocked_link_waker.take() {
            link.wake();
        }
    }

    /// Sends complete frames that answer no command, ahead of the pending replies. The caller flushes.
    pub fn push(&self, frames: &[u8]) {
        if self.queue.borrow().is_mid_frame() {
            return self.close_out_of_step(OutOfStep::SplitReply);
        }
        self.write(frames);
    }

    /// Queues bytes for the client. A client that exceeds its output limit is disconnected.
    pub(super) fn write(&self, mut bytes: &[u8]) {
        if self.state.get() != OutputState::Open {
            return;
        }
        let mut outbox = self.outbox.borrow_mut();
        if bytes.len() >= DIRECT_WRITE_MIN_BYTES && outbox.is_empty() && self.delayed.get() != Some(DelayedOutput::All)
        {
            match self.writer.try_write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return self.state.set(OutputState::Broken),
            }
            if bytes.is_empty() {
                return;
            }
        }
        if outbox.push(bytes).is_err() {
            self.disconnect_slow_client();
        }
    }

    /// The error that replaces a lost reply, or `None` if the connection is to be closed instead.
    pub fn error_for_loss(&self, loss: &ReplyLoss) -> Option<Vec<u8>> {
        Some(match loss {
            // The client has logged in, so its token has expired. It reconnects, and logs in with a new one.
            ReplyLoss::Refused(line) if is_wrong_password(line) && self.has_logged_in.get() => return None,
            ReplyLoss::Refused(line) => [line, &b"\r\n"[..]].concat(),
            _ if self.disconnect_on_outage => return None,
            ReplyLoss::NotSent(loss) => error_reply(unavailable_with_outcome(loss, CommandOutcome::Reconnecting)),
            ReplyLoss::Unknown(loss) => error_reply(unavailable_with_outcome(loss, CommandOutcome::MaybeRun)),
        })
    }

    /// Closes the connection without writing anything more. One that is closing anyway leaves commands unanswered, which is no error.
    #[cold]
    pub(super) fn close_out_of_step(&self, error: OutOfStep) {
        if self.state.get() != OutputState::Open {
            return;
        }
        self.state.set(OutputState::Broken);
        self.registry.count_out_of_step();
        tracing::error!(
            client = self.client_id,
            "internal error closed this client's connection, because its replies were out of step: {error}; other \
             clients are unaffected; please report this"
        );
        self.wake();
    }

    pub(in crate::session::client) fn disconnect_slow_client(&self) {
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        if let Some(clients) = LOG_LIMITER.record_occurrence() {
            tracing::warn!(
                clients,
                "closing a client that does not read: its unread replies reached limits.output_buffer, or all \
                 clients' reached four times that"
            );
        }
        self.state.set(OutputState::Broken);
    }

    /// Writes as much as the socket accepts. Returns `false` if output remains buffered.
    pub fn flush_now(&self) -> bool {
        let mut outbox = self.outbox.borrow_mut();
        let is_kept =
            |delayed| delayed == DelayedOutput::All || (outbox.has_room() && self.state.get() == OutputState::Open);
        if self.delayed.get().is_some_and(is_kept) {
            return true;
        }
        let outcome = outbox.drain(|bytes| self.writer.try_write(bytes));
        if outbox.has_room()
            && let Some(link) = self.blocked_link_waker.take()
        {
            link.wake();
        }
        outcome.inspect_err(|_| self.state.set(OutputState::Broken)).unwrap_or(true)
    }

    /// Writes as much as the socket accepts, and wakes the session if it has work.
    pub fn flush(&self) {
        let is_done = self.flush_now();
        let is_awaited = self.wake_threshold.get().is_some_and(|at| self.pending_replies.get() <= at);
        if is_awaited {
            self.wake_threshold.set(None);
        }
        // The work is a push to send, a socket to wait for, awaited replies, or a connection to close.
        if self.has_waiting_push.take() || !is_done || is_awaited || self.state.get() != OutputState::Open {
            self.wake();
        }
    }

    /// Writes as much as the socket accepts, and registers for a wakeup if output remains.
    pub fn poll_flush(&self, cx: &mut Context<'_>) {
        while !self.flush_now() {
            match self.writer.poll_writable(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => return self.state.set(OutputState::Broken),
            }
        }
    }
}
