//! The output side of a client connection, shared with the upstream links. Replies are written immediately, and whatever the socket does
//! not accept is buffered in the outbox.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::{Context, Waker};

use super::answers::{AnswerPlace, Answers};
use super::outbox::{Full, Outbox};
use super::own::BIG_REPLY;
use crate::observe::seldom::Seldom;
use crate::protocol::frame;
use crate::protocol::unavailable::{self, Upshot};
use crate::upstream::link::{Loss, Sink};
use crate::upstream::socket::Writer;

/// Sending pauses when this many bytes are buffered behind a pending local reply.
const EARLY_MAX: usize = 256 << 10;

/// Data of at least this size is written directly to the socket if the outbox is empty.
const DIRECT: usize = 8 << 10;

/// The state of the client connection's output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClientState {
    Stands,
    /// New output is dropped, but buffered output is still written.
    Cut,
    /// Nothing more is written.
    Broken,
}

/// The client's output, shared by the session and the links that have replies pending for it.
pub struct ClientIo {
    writer: Writer,
    outbox: RefCell<Outbox>,
    /// Orders upstream replies behind pending local replies.
    answers: RefCell<Answers>,
    /// The number of outstanding replies, from shared links and from reserved local slots.
    owed: Cell<u64>,
    /// The session is woken when at most this many replies are pending.
    wake_at: Cell<Option<u64>>,
    state: Cell<ClientState>,
    /// A lost reply closes the connection instead of producing an error reply.
    closes_when_away: bool,
    task: RefCell<Option<Waker>>,
    link_waiting_for_room: RefCell<Option<Waker>>,
    /// Bytes received so far of the current reply from a shared link.
    frame_bytes: Cell<u64>,
    /// The last bytes from a shared link ended in the middle of a reply.
    is_mid_reply: Cell<bool>,
    /// The session has a push to send once more replies have arrived.
    has_waiting_push: Cell<bool>,
    had_big_reply: Cell<bool>,
    /// The number and total bytes of shared-link replies since the last `take_mean_reply_bytes`.
    came: Cell<(u64, u64)>,
}

impl ClientIo {
    /// With `disconnect_on_outage`, a lost reply closes the connection.
    pub fn new(writer: Writer, outbox: Outbox, closes_when_away: bool) -> ClientIo {
        ClientIo {
            writer,
            outbox: RefCell::new(outbox),
            answers: RefCell::default(),
            owed: Cell::new(0),
            wake_at: Cell::new(None),
            state: Cell::new(ClientState::Stands),
            closes_when_away,
            task: RefCell::new(None),
            link_waiting_for_room: RefCell::new(None),
            frame_bytes: Cell::new(0),
            is_mid_reply: Cell::new(false),
            has_waiting_push: Cell::new(false),
            had_big_reply: Cell::new(false),
            came: Cell::new((0, 0)),
        }
    }

    /// The approximate mean size of the shared-link replies since the last call, or `None` if there were none.
    pub fn take_reply_size(&self) -> Option<u64> {
        let (replies, bytes) = self.came.take();
        bytes.checked_div(replies)
    }

    /// Registers the waker of the session's task.
    pub fn set_task(&self, waker: &Waker) {
        let mut task = self.task.borrow_mut();
        if !task.as_ref().is_some_and(|w| w.will_wake(waker)) {
            *task = Some(waker.clone());
        }
    }

    /// Wakes the session's task.
    pub fn wake(&self) {
        if let Some(task) = self.task.borrow().as_ref() {
            task.wake_by_ref();
        }
    }

    pub fn owed(&self) -> u64 {
        self.owed.get()
    }

    /// Whether `lock.lost` can go out ahead of the outstanding replies. It must neither split a reply nor overtake its own grant.
    pub fn can_push_ahead(&self) -> bool {
        self.owed.get() == 0 || !(self.is_mid_reply.get() || self.answers.borrow().holds_fence())
    }

    /// Requests a wakeup when more replies arrive, so that the session can send its push.
    pub fn wake_for_push(&self) {
        self.has_waiting_push.set(true);
    }

    /// Adds `replies` to the pending upstream replies.
    pub fn owe(&self, replies: u64) {
        self.answers.borrow_mut().owe_replies(replies);
        self.owed.set(self.owed.get() + replies);
    }

    /// Reserves a slot for a local reply after all pending replies.
    pub fn owe_answer(&self) -> AnswerPlace {
        let place = self.answers.borrow_mut().owe_answer(self.owed.get());
        self.owed.set(self.owed.get() + 1);
        place
    }

    /// Supplies the local reply for `slot`.
    pub fn answer(&self, place: AnswerPlace, bytes: &[u8]) {
        self.answers.borrow_mut().answer_came(place, bytes, |bytes| self.push(bytes));
        self.owed.set(self.owed.get() - 1);
    }

    /// Queues upstream reply bytes, or errors that replace them, in request order.
    fn replies(&self, bytes: &[u8], ended: u64) {
        let mut answers = self.answers.borrow_mut();
        if answers.is_empty() {
            return self.push(bytes);
        }
        answers.replies_came(bytes, ended, |bytes| self.push(bytes));
        if answers.early() > self.outbox.borrow().limit() {
            drop(answers);
            self.is_too_slow();
        }
    }

    /// Drops all further output. Buffered output is still written.
    pub fn cut(&self) {
        if self.state.get() == ClientState::Stands {
            self.state.set(ClientState::Cut);
        }
    }

    /// Wakes the session once at most `pending_replies` replies are pending.
    pub fn wake_when_owed(&self, owed: u64) {
        self.wake_at.set(Some(owed));
    }

    /// Whether the connection must be closed: the client is disconnected, or a pending reply will never arrive.
    pub fn is_broken(&self) -> bool {
        match self.state.get() {
            ClientState::Stands => false,
            ClientState::Cut => self.outbox.borrow().is_empty(),
            ClientState::Broken => true,
        }
    }

    /// Whether the connection closes once its buffered output is written.
    pub fn is_cut(&self) -> bool {
        self.state.get() == ClientState::Cut
    }

    fn breaks(&self) {
        self.state.set(ClientState::Broken);
    }

    /// Returns whether a big reply has arrived since the last call.
    pub fn take_big_reply(&self) -> bool {
        self.had_big_reply.take() || self.frame_bytes.get() > BIG_REPLY
    }

    /// Whether no replies are pending or buffered.
    pub fn is_idle(&self) -> bool {
        self.owed.get() == 0 && self.outbox.borrow().is_empty()
    }

    /// Whether the outbox is empty.
    pub fn is_flushed(&self) -> bool {
        self.outbox.borrow().is_empty()
    }

    /// Whether the client's buffered output is below the backpressure thresholds.
    pub fn client_keeps_up(&self) -> bool {
        self.outbox.borrow().has_room() && self.answers.borrow().early() < EARLY_MAX
    }

    /// Resolves when the client has closed its side, even if some of its input is unread.
    pub async fn closed_by_peer(&self) {
        self.writer.closed_by_peer().await;
    }

    /// Asks the kernel whether the client has closed its side.
    pub fn peer_has_closed(&self) -> bool {
        self.writer.peer_has_closed()
    }

    /// Closes the connection immediately, even if replies are pending.
    pub fn hang_up(&self) {
        self.breaks();
        self.writer.shut_down();
        if let Some(link) = self.link_waiting_for_room.take() {
            link.wake();
        }
    }

    /// Queues bytes for the client. A client that exceeds its output limit is disconnected.
    pub fn push(&self, mut bytes: &[u8]) {
        if self.state.get() != ClientState::Stands {
            return;
        }
        let mut outbox = self.outbox.borrow_mut();
        if bytes.len() >= DIRECT && outbox.is_empty() {
            match self.writer.try_write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return self.breaks(),
            }
            if bytes.is_empty() {
                return;
            }
        }
        if let Err(Full) = outbox.push(bytes) {
            self.is_too_slow();
        }
    }

    fn is_too_slow(&self) {
        static TOLD: Seldom = Seldom::new();
        if let Some(clients) = TOLD.happened() {
            tracing::warn!(
                clients,
                "closing a client that does not read: its unread replies reached limits.output_buffer, or all \
                 clients' reached four times that"
            );
        }
        self.breaks();
    }

    /// Writes as much as the socket accepts. Returns `false` if output remains buffered.
    pub fn flush_now(&self) -> bool {
        let mut outbox = self.outbox.borrow_mut();
        let outcome = outbox.drain(|bytes| self.writer.try_write(bytes));
        if outbox.has_room()
            && let Some(link) = self.link_waiting_for_room.take()
        {
            link.wake();
        }
        match outcome {
            Ok(is_done) => is_done,
            Err(_) => {
                self.breaks();
                true
            }
        }
    }

    /// Writes as much as the socket accepts, and registers for a wakeup if output remains.
    pub fn poll_flush(&self, cx: &mut Context<'_>) {
        while !self.flush_now() {
            match self.writer.poll_writable(cx) {
                std::task::Poll::Pending => return,
                std::task::Poll::Ready(Ok(())) => {}
                std::task::Poll::Ready(Err(_)) => return self.breaks(),
            }
        }
    }
}

impl Sink for ClientIo {
    fn deliver(&self, bytes: &[u8], ended: u32) {
        self.replies(bytes, u64::from(ended));
        self.is_mid_reply.set(ended == 0);
        if ended == 0 {
            self.frame_bytes.set(self.frame_bytes.get() + bytes.len() as u64);
        } else if self.frame_bytes.replace(0) > BIG_REPLY {
            self.had_big_reply.set(true);
        }
        self.owed.set(self.owed.get() - u64::from(ended));
        let (replies, came) = self.came.get();
        self.came.set((replies + u64::from(ended), came + bytes.len() as u64));
    }

    fn note_partial_reply(&self) {
        self.is_mid_reply.set(true);
    }

    fn flush(&self) {
        let is_done = self.flush_now();
        let is_awaited = self.wake_at.get().is_some_and(|at| self.owed.get() <= at);
        if is_awaited {
            self.wake_at.set(None);
        }
        // The session's task waits for the socket to become writable, and closes a broken connection.
        if self.has_waiting_push.take() || !is_done || is_awaited || self.state.get() != ClientState::Stands {
            self.wake();
        }
    }

    fn has_room(&self) -> bool {
        self.state.get() == ClientState::Broken || self.client_keeps_up()
    }

    fn wake_when_room(&self, waker: &Waker) {
        *self.link_waiting_for_room.borrow_mut() = Some(waker.clone());
    }

    fn lost(&self, replies: u32, cut: bool, why: &Loss) {
        self.owed.set(self.owed.get() - u64::from(replies));
        let error_line = |line: &str| {
            let mut out = Vec::new();
            frame::error(line, &mut out);
            out
        };
        let line = match why {
            Loss::NotSent(_) | Loss::Unknown(_) if self.closes_when_away => {
                self.cut();
                return;
            }
            Loss::NotSent(why) => error_line(&unavailable::because(why, Upshot::AskLater)),
            Loss::Unknown(why) => error_line(&unavailable::because(why, Upshot::PerhapsRun)),
            Loss::Refused(line) => [line, &b"\r\n"[..]].concat(),
        };
        if cut {
            // Part of a reply was already sent, so the client could not parse anything after it.
            self.breaks();
        }
        for _ in 0..replies {
            self.replies(&line, 1);
        }
    }
}

/// A second sink for the same client, used after a local reply. A link merges adjacent requests of one sink, so a distinct sink makes it
/// report where the earlier replies end.
pub struct Behind(pub Rc<ClientIo>);

impl Sink for Behind {
    fn deliver(&self, bytes: &[u8], ended: u32) {
        self.0.deliver(bytes, ended);
    }

    fn note_partial_reply(&self) {
        self.0.note_partial_reply();
    }

    fn flush(&self) {
        Sink::flush(&*self.0);
    }

    fn has_room(&self) -> bool {
        self.0.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.0.wake_when_room(waker);
    }

    fn lost(&self, replies: u32, cut: bool, why: &Loss) {
        self.0.lost(replies, cut, why);
    }
}
