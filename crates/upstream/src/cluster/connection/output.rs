//! The output of a cluster connection: replies in order, with the nodes' pushes inserted between them.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};

use tokio::sync::Notify;

use crate::cluster::invalidations::INVALIDATION_HEADER;
use crate::link::{PushListener, ReplyLoss, ReplySink};
use crate::transport::pipe::PipeChannel;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::handshake::is_wrong_password;

/// When more than this many bytes wait for a slow client, Lockgate stops reading from the nodes.
const OUTPUT_OVERFLOW_MAX_BYTES: usize = 1 << 20;

/// Why a command has ended early.
pub(super) enum CommandError {
    /// The connection has closed, or must close.
    Closed,
    /// The client gets this error reply, and the connection stays open.
    Rejected(Vec<u8>),
}

pub(super) type CommandResult<T = ()> = Result<T, CommandError>;

#[derive(Default)]
pub(super) struct ConnectionOutput {
    weak_self: Weak<ConnectionOutput>,
    pipe: PipeChannel,
    /// The client's protocol.
    pub resp: Cell<Resp>,
    /// Output that waits for room in the pipe to the client's session.
    overflow_buffer: RefCell<Vec<u8>>,
    has_writer_task: Cell<bool>,
    /// A reply is partly written, so pushes must wait.
    is_mid_reply: Cell<bool>,
    queued_pushes: RefCell<Vec<Vec<u8>>>,
    /// Notified for each complete reply.
    pub reply_arrived: Notify,
    is_broken: Cell<bool>,
    broken_notify: Notify,
    /// Wakers of the upstream connections that stopped reading because the overflow buffer is full.
    backpressure_wakers: RefCell<Vec<Waker>>,
}

impl ConnectionOutput {
    pub(super) fn new(pipe: PipeChannel, resp: Resp) -> Rc<ConnectionOutput> {
        Rc::new_cyclic(|weak_self| ConnectionOutput {
            weak_self: weak_self.clone(),
            pipe,
            resp: Cell::new(resp),
            ..Self::default()
        })
    }

    pub(super) async fn wait_until_broken(&self) {
        if !self.is_broken.get() {
            self.broken_notify.notified().await;
        }
    }

    /// Marks the connection as broken, which ends its task.
    pub(super) fn mark_broken(&self) {
        self.is_broken.set(true);
        self.broken_notify.notify_one();
    }

    pub(super) fn is_full(&self) -> bool {
        self.overflow_buffer.borrow().len() > OUTPUT_OVERFLOW_MAX_BYTES
    }

    fn write(&self, bytes: &[u8]) {
        let mut overflow = self.overflow_buffer.borrow_mut();
        let mut rest = bytes;
        while overflow.is_empty() && !rest.is_empty() {
            match self.pipe.try_write(rest) {
                Ok(n) => rest = &rest[n..],
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                // The reader has closed the pipe.
                Err(_) => return,
            }
        }
        overflow.extend_from_slice(rest);
        if !rest.is_empty()
            && !self.has_writer_task.replace(true)
            && let Some(out) = self.weak_self.upgrade()
        {
            tokio::task::spawn_local(out.write_overflow());
        }
    }

    /// Writes the buffered output to the pipe whenever the pipe has room.
    async fn write_overflow(self: Rc<Self>) {
        loop {
            // Ignore the result: if the pipe is closed, the write below fails too.
            let _ = std::future::poll_fn(|cx| self.pipe.poll_writable(cx)).await;
            let mut overflow = self.overflow_buffer.borrow_mut();
            match self.pipe.try_write(&overflow) {
                Ok(n) => drop(overflow.drain(..n)),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(_) => overflow.clear(),
            }
            if overflow.len() < OUTPUT_OVERFLOW_MAX_BYTES / 2 {
                self.backpressure_wakers.take().iter().for_each(Waker::wake_by_ref);
            }
            if overflow.is_empty() {
                return self.has_writer_task.set(false);
            }
        }
    }

    pub(super) fn send_reply(&self, reply: &[u8]) {
        self.deliver(reply, 1);
    }

    /// Writes an invalidation that another connection has redirected to this one. In RESP2, only a subscriber can get it.
    pub(super) fn send_redirected(&self, push: Vec<u8>, is_subscribed: bool) {
        const MESSAGE_HEADER: &[u8] = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n";
        match push.strip_prefix(INVALIDATION_HEADER) {
            _ if self.resp.get() == Resp::V3 => self.send_push(push),
            Some(b"_\r\n") if is_subscribed => self.send_push([MESSAGE_HEADER, b"$-1\r\n"].concat()),
            Some(keys) if is_subscribed => self.send_push([MESSAGE_HEADER, keys].concat()),
            _ => {}
        }
    }

    pub(super) async fn wait_for_room(&self) {
        std::future::poll_fn(|cx| {
            if !self.is_full() {
                return Poll::Ready(());
            }
            self.wake_when_room(cx.waker());
            Poll::Pending
        })
        .await;
    }

    /// Writes a push frame, or queues it until the current reply is complete.
    pub(super) fn send_push(&self, frame: Vec<u8>) {
        if self.is_mid_reply.get() {
            self.queued_pushes.borrow_mut().push(frame);
        } else {
            self.write(&frame);
        }
    }
}

impl ReplySink for ConnectionOutput {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.write(bytes);
        self.is_mid_reply.set(completed == 0);
        if completed > 0 {
            self.queued_pushes.take().iter().for_each(|frame| self.write(frame));
            self.reply_arrived.notify_one();
        }
    }

    fn has_room(&self) -> bool {
        !self.is_full()
    }

    fn wake_when_room(&self, waker: &Waker) {
        let mut stalled = self.backpressure_wakers.borrow_mut();
        if !stalled.iter().any(|known| known.will_wake(waker)) {
            stalled.push(waker.clone());
        }
    }

    fn on_replies_lost(&self, replies: u32, _is_partial: bool, why: &ReplyLoss) {
        match why {
            ReplyLoss::Refused(line) if !is_wrong_password(line) => {
                (0..replies).for_each(|_| self.send_reply(&[line, &b"\r\n"[..]].concat()))
            }
            // Close the connection as a failed server would, so that the client reconnects.
            _ => self.mark_broken(),
        }
    }
}

/// Forwards RESP3 push messages from the cluster nodes to the client.
pub(super) struct NodePushListener(pub Rc<ConnectionOutput>);

impl PushListener for NodePushListener {
    fn on_push(&self, push: Option<Vec<u8>>) {
        push.into_iter().for_each(|push| self.0.send_push(push));
    }
}

/// Drops the replies to a command that the client did not send.
pub(super) struct DiscardSink(pub Rc<ConnectionOutput>);

impl ReplySink for DiscardSink {
    fn deliver(&self, _bytes: &[u8], _completed: u32) {}
    fn flush(&self) {
        self.0.reply_arrived.notify_one();
    }
    fn on_replies_lost(&self, _replies: u32, _is_partial: bool, _why: &ReplyLoss) {}
}

pub(super) fn error_reply(text: &str) -> Vec<u8> {
    let mut line = Vec::new();
    frame::write_error(text, &mut line);
    line
}

impl From<std::io::Error> for CommandError {
    fn from(_: std::io::Error) -> CommandError {
        CommandError::Closed
    }
}
