//! The output side of a client connection, shared with the upstream links. Replies are written immediately, and whatever the socket does
//! not accept is buffered in the outbox.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::reply_order::{ReplyReorderQueue, ReplySlot};
use crate::clients::ClientOutputBuffer;
use crate::wire::error_reply;
use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::unavailable::{CommandOutcome, unavailable_with_outcome};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::link::{ReplyLoss, ReplySink};
use lockgate_upstream::transport::socket::Writer;

/// A reply larger than this moves the session to a dedicated link.
pub const BIG_REPLY_BYTES: u64 = 256 << 10;

/// The session stops sending commands when this many reply bytes wait behind a reply that Lockgate has yet to generate.
const REORDER_BUFFER_MAX_BYTES: usize = 256 << 10;

/// Data of at least this size is written directly to the socket if the outbox is empty.
const DIRECT_WRITE_MIN_BYTES: usize = 8 << 10;

#[derive(Clone, Copy, PartialEq)]
enum OutputState {
    Open,
    /// New output is dropped, but buffered output is still written.
    Closing,
    /// Nothing more is written.
    Broken,
}

/// The client's output, shared by the session and the links that have replies pending for it.
pub struct ClientOutput {
    pub writer: Writer,
    outbox: RefCell<ClientOutputBuffer>,
    /// Holds back upstream replies until the earlier replies that Lockgate generates are ready.
    reply_order: RefCell<ReplyReorderQueue>,
    /// The number of replies that the client still expects, from shared links or from Lockgate itself.
    pending_replies: Cell<u64>,
    /// The session is woken when at most this many replies are pending.
    wake_threshold: Cell<Option<u64>>,
    state: Cell<OutputState>,
    /// If an upstream reply is lost, the client is disconnected instead of getting an error reply.
    disconnect_on_outage: bool,
    /// The upstream has accepted a password of this client. One that only has a certificate has not logged in yet.
    pub has_logged_in: Cell<bool>,
    session_waker: RefCell<Option<Waker>>,
    blocked_link_waker: RefCell<Option<Waker>>,
    current_reply_bytes: Cell<u64>,
    /// The last bytes from a shared link ended in the middle of a reply.
    is_mid_reply: Cell<bool>,
    /// A `lock.lost` push could not be sent yet. The session is woken to retry when more replies have arrived.
    pub(super) has_waiting_push: Cell<bool>,
    /// Set while a [`WriteDelay`] exists.
    pub(super) delayed: Cell<Option<DelayedOutput>>,
    had_big_reply: Cell<bool>,
    /// The number and total bytes of shared-link replies since the last `take_mean_reply_bytes`.
    reply_stats: Cell<(u64, u64)>,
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
    pub fn new(writer: Writer, outbox: ClientOutputBuffer, disconnect_on_outage: bool) -> ClientOutput {
        ClientOutput {
            writer,
            outbox: RefCell::new(outbox),
            reply_order: RefCell::default(),
            pending_replies: Cell::new(0),
            wake_threshold: Cell::new(None),
            state: Cell::new(OutputState::Open),
            disconnect_on_outage,
            has_logged_in: Cell::new(false),
            session_waker: RefCell::new(None),
            blocked_link_waker: RefCell::new(None),
            current_reply_bytes: Cell::new(0),
            is_mid_reply: Cell::new(false),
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

    /// Whether a `lock.lost` push can be sent before the pending replies. It must not split a reply, or overtake the grant of its lock.
    pub fn can_push_before_replies(&self) -> bool {
        self.pending_replies.get() == 0 || !(self.is_mid_reply.get() || self.reply_order.borrow().has_buffered_fence())
    }

    pub fn expect_replies(&self, replies: u64) {
        self.reply_order.borrow_mut().expect_upstream_replies(replies);
        self.pending_replies.set(self.pending_replies.get() + replies);
    }

    /// Reserves a place, after all pending replies, for a reply that Lockgate will generate.
    pub fn reserve_reply_slot(&self) -> ReplySlot {
        let slot = self.reply_order.borrow_mut().reserve_slot(self.pending_replies.get());
        self.pending_replies.set(self.pending_replies.get() + 1);
        slot
    }

    pub fn fill_reply_slot(&self, slot: ReplySlot, bytes: &[u8]) {
        self.reply_order.borrow_mut().fill_slot(slot, bytes, |bytes| self.push(bytes));
        self.pending_replies.set(self.pending_replies.get() - 1);
    }

    /// Reserves a place for the upstream reply that was expected last, so that it can be filled in after later ones have arrived.
    pub fn replace_last_reply_with_slot(&self) -> ReplySlot {
        self.reply_order.borrow_mut().forget_last_upstream_reply();
        self.pending_replies.set(self.pending_replies.get() - 1);
        self.reserve_reply_slot()
    }

    /// Reports `loss` in the place of a reply.
    pub fn fail_reply_slot(&self, slot: ReplySlot, loss: &ReplyLoss) {
        let error = self.error_for_loss(loss);
        if error.is_none() {
            self.close_after_flush();
        }
        self.fill_reply_slot(slot, &error.unwrap_or_default());
    }

    pub(super) fn limit_bytes(&self) -> usize {
        self.outbox.borrow().limit_bytes
    }

    /// Queues upstream reply bytes, or errors that replace them, in request order.
    fn push_upstream_replies(&self, bytes: &[u8], completed: u64) {
        let mut reply_order = self.reply_order.borrow_mut();
        if reply_order.is_empty() {
            return self.push(bytes);
        }
        reply_order.on_upstream_bytes(bytes, completed, |bytes| self.push(bytes));
        if reply_order.buffered_bytes > self.outbox.borrow().limit_bytes {
            drop(reply_order);
            self.disconnect_slow_client();
        }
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
        self.outbox.borrow().has_room() && self.reply_order.borrow().buffered_bytes < REORDER_BUFFER_MAX_BYTES
    }

    /// Closes the connection immediately, even if replies are pending.
    pub fn close(&self) {
        self.state.set(OutputState::Broken);
        self.writer.shut_down();
        if let Some(link) = self.blocked_link_waker.take() {
            link.wake();
        }
    }

    /// Queues bytes for the client. A client that exceeds its output limit is disconnected.
    pub fn push(&self, mut bytes: &[u8]) {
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

    /// Queues `bytes` and writes what the socket accepts.
    pub fn send(&self, bytes: &[u8]) {
        self.push(bytes);
        self.flush();
    }

    /// Creates a reply sink that writes to this client, and then calls `observe` with the bytes and the number of completed replies.
    pub fn observed_sink(self: &Rc<Self>, observe: impl Fn(&[u8], u32) + 'static) -> Rc<dyn ReplySink> {
        Rc::new(ObservedSink(self.clone(), observe))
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

    pub(super) fn disconnect_slow_client(&self) {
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

impl ReplySink for ClientOutput {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.push_upstream_replies(bytes, u64::from(completed));
        self.is_mid_reply.set(completed == 0);
        if completed == 0 {
            self.current_reply_bytes.set(self.current_reply_bytes.get() + bytes.len() as u64);
        } else if self.current_reply_bytes.replace(0) > BIG_REPLY_BYTES {
            self.had_big_reply.set(true);
        }
        self.pending_replies.set(self.pending_replies.get() - u64::from(completed));
        let (replies, total_bytes) = self.reply_stats.get();
        self.reply_stats.set((replies + u64::from(completed), total_bytes + bytes.len() as u64));
    }

    fn note_partial_reply(&self) {
        self.is_mid_reply.set(true);
    }

    fn flush(&self) {
        let is_done = self.flush_now();
        let is_awaited = self.wake_threshold.get().is_some_and(|at| self.pending_replies.get() <= at);
        if is_awaited {
            self.wake_threshold.set(None);
        }
        // Wake the session's task if it has work: a push to send, a socket to wait for, awaited replies, or a connection to close.
        if self.has_waiting_push.take() || !is_done || is_awaited || self.state.get() != OutputState::Open {
            self.wake();
        }
    }

    fn has_room(&self) -> bool {
        self.state.get() == OutputState::Broken || self.is_keeping_up()
    }

    fn wake_when_room(&self, waker: &Waker) {
        *self.blocked_link_waker.borrow_mut() = Some(waker.clone());
    }

    fn on_replies_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        self.pending_replies.set(self.pending_replies.get() - u64::from(replies));
        let Some(line) = self.error_for_loss(loss) else { return self.close_after_flush() };
        if is_partial {
            // Part of a reply was already sent, so the client could not parse anything after it.
            self.state.set(OutputState::Broken);
        }
        for _ in 0..replies {
            self.push_upstream_replies(&line, 1);
        }
    }
}

/// A reply sink that writes replies to the client, and then shows them to a callback.
struct ObservedSink<F>(Rc<ClientOutput>, F);

impl<F: Fn(&[u8], u32)> ReplySink for ObservedSink<F> {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.0.deliver(bytes, completed);
        self.1(bytes, completed);
    }

    fn note_partial_reply(&self) {
        self.0.note_partial_reply();
    }

    fn flush(&self) {
        self.0.flush();
    }

    fn has_room(&self) -> bool {
        self.0.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.0.wake_when_room(waker);
    }

    fn on_replies_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        self.0.on_replies_lost(replies, is_partial, loss);
    }
}
