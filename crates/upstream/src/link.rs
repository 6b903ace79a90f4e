//! A pipelined upstream link shared by many sessions. Requests from one iteration of the worker's loop go out in one write. Incoming bytes
//! are split at reply boundaries and delivered to their senders in order.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::budget::yield_to_others;
use super::cluster::stream::{ClusterStream, PooledStream};
use super::connect::{ConnectError, ConnectedLink};
use super::deferred::{Batching, Deferred};
use super::lost::KillHandle;
use super::replaced::{DEMOTED_REASON, may_contain_readonly_error};
use super::scripts::ScriptSupport;
use super::socket::{Reader, Writer};
use super::stuck::{StuckDetector, StuckMonitor};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_resp::protocol::script_error::is_read_only_error;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};

/// Unwritten request bytes at which sessions stop adding to a link.
pub const BACKLOG_MAX_BYTES: usize = 1 << 20;
/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_BYTES: usize = 64 << 10;
/// A link that carries a reply larger than this accepts no new requests.
const LARGE_REPLY_BYTES: u64 = 1 << 20;
/// The reason reported for pending replies after a panic in the link's task.
const PANIC_REASON: &str = "an internal error closed the link to the upstream";
/// Maximum reads before the link yields, so that one busy link cannot starve the others.
const READS_PER_POLL: usize = 4;

/// Receives the replies to requests sent on a link.
pub trait Sink {
    /// Delivers the next reply bytes, in which `completed` replies end. Must not send on a link.
    fn deliver(&self, bytes: &[u8], completed: u32);
    /// The bytes that were just delivered end within a reply.
    fn note_partial_reply(&self) {}
    /// Called after a series of deliveries, so that the sink can write them out.
    fn flush(&self);
    /// Whether the sink can accept more of a large reply.
    fn has_room(&self) -> bool {
        true
    }
    /// Registers `waker` to be woken when the sink has room.
    fn wake_when_room(&self, _waker: &Waker) {}
    /// Called when the link has been silent for a while or is retired. A sink that needs failure detection starts it here.
    fn on_reply_delayed(&self) {}
    /// Called when `replies` pending replies will never arrive. `is_partial` means that the first was partly delivered.
    fn on_lost(&self, replies: u32, is_partial: bool, why: &ReplyLoss);
}

/// Why pending replies will not arrive.
#[derive(Clone, Debug)]
pub enum ReplyLoss {
    /// The requests were never sent, so a retry is safe.
    NotSent(Rc<str>),
    /// The requests were sent, and may or may not have run.
    Unknown(Rc<str>),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
}

/// Receives the RESP3 pushes of a link that serves a single connection.
pub trait PushListener {
    /// Receives one complete push frame.
    fn on_push(&self, push: Vec<u8>);
    /// Called when the link has closed.
    fn on_closed(&self);
}

struct PendingReplies {
    sink: Rc<dyn Sink>,
    replies: u32,
}

/// How an established link ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkExit {
    /// No replies were pending, or Lockgate closed the link itself.
    Clean,
    /// The link broke with replies pending.
    WithPendingReplies,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkStage {
    Connecting,
    Open,
    Closed,
}

/// One shared upstream connection. A lost link never reconnects; `Links` opens a new one.
pub struct Link {
    stage: Cell<LinkStage>,
    retired: Cell<bool>,
    /// The upstream requires authentication, and this link is not authenticated.
    needs_auth: Cell<bool>,
    /// A `READONLY` error has arrived since the last `take_read_only`.
    was_read_only: Cell<bool>,
    out: RefCell<Vec<u8>>,
    /// The request that follows `out`, while it can still grow.
    deferred: Cell<Option<Box<dyn Deferred>>>,
    batching: Cell<Batching>,
    pending: RefCell<VecDeque<PendingReplies>>,
    pending_replies: Cell<u64>,
    waker: RefCell<Option<Waker>>,
    last_used: Cell<Instant>,
    /// The time of the last read, if that read ended in the middle of a reply.
    stalled_since: Cell<Option<Instant>>,
    abort_reason: Cell<Option<&'static str>>,
    /// When the upstream was last found to have paused this link's requests.
    held_upstream_at: Cell<Option<Instant>>,
    stuck_monitor: Rc<StuckMonitor>,
    stuck_detector: StuckDetector,
    is_stuck: Cell<bool>,
    /// The link was opened while the upstream was busy, so the IDs needed to kill it are unknown.
    is_provisional: Cell<bool>,
    /// `INFO replication` has identified the master behind this link.
    is_master_identified: Cell<bool>,
    scripts: ScriptSupport,
    /// The number of successful socket reads.
    read_count: Cell<u64>,
    kill_handle: RefCell<Option<Rc<KillHandle>>>,
    /// Notified when the connection attempt succeeds or fails.
    connect_finished: Notify,
    refusal: RefCell<Option<Rc<[u8]>>>,
    /// Sessions that wait until the backlog is written.
    waiting_for_room: RefCell<Vec<Waker>>,
    /// Set if the link has no socket, and routes to the nodes of a cluster instead.
    stream: Option<PooledStream>,
    push_listener: Option<Rc<dyn PushListener>>,
    is_detached: Cell<bool>,
    /// The link's `CLIENT ID` on the upstream.
    upstream_id: Cell<u64>,
    run_id: RefCell<Option<Rc<[u8]>>>,
}

impl Link {
    /// Creates a link that is still connecting. Requests sent meanwhile are buffered.
    pub fn connecting(stuck_monitor: &Rc<StuckMonitor>) -> Rc<Link> {
        Rc::new(Link::new(stuck_monitor, LinkStage::Connecting, None, None))
    }

    /// Like `connecting`, for a link that serves one connection and passes pushes to `push_listener`.
    pub fn connecting_exclusive(stuck_monitor: &Rc<StuckMonitor>, push_listener: Rc<dyn PushListener>) -> Rc<Link> {
        Rc::new(Link::new(stuck_monitor, LinkStage::Connecting, None, Some(push_listener)))
    }

    /// Creates a link that routes to all nodes of a cluster through `stream`.
    pub fn for_cluster_stream(stuck_monitor: &Rc<StuckMonitor>, stream: PooledStream) -> Rc<Link> {
        Rc::new(Link::new(stuck_monitor, LinkStage::Open, Some(stream), None))
    }

    fn new(
        stuck_monitor: &Rc<StuckMonitor>,
        stage: LinkStage,
        stream: Option<PooledStream>,
        push_listener: Option<Rc<dyn PushListener>>,
    ) -> Link {
        Link {
            stage: Cell::new(stage),
            retired: Cell::new(false),
            needs_auth: Cell::new(false),
            was_read_only: Cell::new(false),
            out: RefCell::default(),
            deferred: Cell::new(None),
            batching: Cell::new(Batching::Unknown),
            pending: RefCell::default(),
            pending_replies: Cell::new(0),
            waker: RefCell::new(None),
            last_used: Cell::new(Instant::now()),
            stalled_since: Cell::new(None),
            abort_reason: Cell::new(None),
            held_upstream_at: Cell::new(None),
            read_count: Cell::new(0),
            is_master_identified: Cell::new(false),
            scripts: ScriptSupport::default(),
            stuck_monitor: stuck_monitor.clone(),
            stuck_detector: StuckDetector::default(),
            is_stuck: Cell::new(false),
            is_provisional: Cell::new(false),
            kill_handle: RefCell::new(None),
            connect_finished: Notify::new(),
            refusal: RefCell::new(None),
            waiting_for_room: RefCell::default(),
            stream,
            push_listener,
            is_detached: Cell::new(false),
            upstream_id: Cell::new(0),
            run_id: RefCell::new(None),
        }
    }

    /// The cluster stream behind this link, if it has one.
    pub fn stream(&self) -> Option<&Rc<ClusterStream>> {
        self.stream.as_deref()
    }

    /// The receiver of pushes, unless the link is detached.
    pub fn push_listener(&self) -> Option<&Rc<dyn PushListener>> {
        self.push_listener.as_ref().filter(|_| !self.is_detached.get())
    }

    /// The link's `CLIENT ID` on the upstream; 0 if unknown.
    pub fn upstream_id(&self) -> u64 {
        self.upstream_id.get()
    }

    /// The `run_id` that the server reported on this connection.
    pub fn run_id(&self) -> Option<Rc<[u8]>> {
        self.run_id.borrow().clone()
    }

    /// Whether the link is connected and not retired.
    pub fn is_open(&self) -> bool {
        self.stage.get() == LinkStage::Open && !self.retired.get()
    }

    /// Whether the link accepts requests: it is connected or connecting, and not retired.
    pub fn is_usable(&self) -> bool {
        self.stage.get() != LinkStage::Closed && !self.retired.get()
    }

    /// Resolves once the connection attempt has succeeded or failed.
    pub async fn wait_for_connect(&self) {
        let connect_finished = self.connect_finished.notified();
        if self.stage.get() == LinkStage::Connecting {
            connect_finished.await;
        }
    }

    /// The error line with which the upstream refused the link, if it did.
    pub fn refusal(&self) -> Option<Rc<[u8]>> {
        self.refusal.borrow().clone()
    }

    /// Whether the upstream requires authentication that this link does not have.
    pub fn needs_auth(&self) -> bool {
        self.needs_auth.get()
    }

    /// Requests that wait to be written, in bytes.
    #[inline]
    pub fn backlog(&self) -> usize {
        self.stream.as_ref().map_or_else(|| self.out.borrow().len(), |stream| stream.backlog())
    }

    /// The number of replies that have not arrived yet.
    pub fn pending_replies(&self) -> u64 {
        self.stream.as_ref().map_or(self.pending_replies.get(), |stream| stream.pending_replies() as u64)
    }

    /// When a request was last written to the socket.
    pub fn last_used(&self) -> Instant {
        self.last_used.get()
    }

    /// Aborts the link if a reply has stalled midway for `limit`. A reply that has not started has no limit, because its command may be
    /// slow.
    pub fn abort_if_stalled(&self, limit: Duration) {
        if self.stalled_since.get().is_some_and(|since| since.elapsed() > limit) {
            self.abort("the upstream stopped in the middle of a reply");
        }
    }

    /// Closes the link immediately. Its pending replies are lost.
    pub fn abort(&self, why: &'static str) {
        self.abort_reason.set(Some(why));
        self.wake();
    }

    /// The link that carries the next command on `key`: this one, or a link to a cluster node.
    pub fn link_for_key(self: &Rc<Self>, key: &[u8]) -> Option<Rc<Link>> {
        match &self.stream {
            Some(stream) => stream.route_key(key).map(|(_, link)| link),
            None => Some(self.clone()),
        }
    }

    /// Whether `INFO replication` has identified the master behind this link.
    pub fn is_master_identified(&self) -> bool {
        self.is_master_identified.get()
    }

    pub fn mark_master_identified(&self) {
        self.is_master_identified.set(true);
    }

    /// What is known about running lock scripts on this link.
    pub fn scripts(&self) -> &ScriptSupport {
        &self.scripts
    }

    /// The number of socket reads. If it is unchanged, nothing has arrived.
    pub fn read_count(&self) -> u64 {
        self.read_count.get()
    }

    /// Whether the link is connected and has read nothing since `read_count`.
    pub fn is_silent_since(&self, read_count: u64) -> bool {
        self.stage.get() == LinkStage::Open && self.read_count.get() == read_count
    }

    /// Whether replies are pending and none has arrived for a while. New requests prefer another link.
    pub fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }

    /// Runs one periodic check of whether the link is stuck. Returns `true` if replies are pending.
    pub fn update_stuck_state(&self) -> bool {
        let has_pending = self.pending_replies.get() > 0;
        let is_open = self.stage.get() == LinkStage::Open;
        self.is_stuck.set(self.stuck_detector.record_check(has_pending && is_open, self.read_count.get()));
        if self.is_stuck.get() {
            self.notify_reply_delayed();
        }
        has_pending
    }

    fn notify_reply_delayed(&self) {
        self.pending.borrow().iter().for_each(|pending| pending.sink.on_reply_delayed());
    }

    /// Retires a link that was opened while the upstream was busy, so that its replacement can learn the client ID and run ID.
    pub fn retire_if_provisional(&self) {
        if self.is_provisional.take() {
            self.retire();
        }
    }

    /// Records that the upstream has paused this link's requests (`CLIENT PAUSE`), so the link is not lost.
    pub fn mark_held_upstream(&self) {
        self.held_upstream_at.set(Some(Instant::now()));
    }

    /// Whether `mark_held_upstream` was called at or after `moment`.
    pub fn was_held_upstream_since(&self, moment: Instant) -> bool {
        self.held_upstream_at.get().is_some_and(|held_at| held_at >= moment)
    }

    /// Reports an overdue reply to a request sent at `read_count`. If nothing has arrived since, the link is retired, because its requests
    /// may be lost or run late. A link that was only slow still delivers all replies.
    pub fn mark_suspect(self: &Rc<Self>, read_count: u64) {
        if self.is_silent_since(read_count)
            && let Some(kill_handle) = self.kill_handle.borrow().as_ref()
        {
            self.retire();
            kill_handle.mark_suspect(self, read_count);
        }
    }

    /// Sends complete requests that expect `replies` replies in total. Must not be called from [`Sink::deliver`].
    pub fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, replies: u32) {
        debug_assert!(self.is_usable(), "request sent on a closed or retired link");
        if let Some(stream) = &self.stream {
            return stream.send(requests, sink, false);
        }
        self.send_deferred();
        let mut out = self.out.borrow_mut();
        let was_empty = out.is_empty();
        out.extend_from_slice(requests);
        drop(out);
        let mut pending = self.pending.borrow_mut();
        match pending.back_mut() {
            Some(last) if Rc::ptr_eq(&last.sink, sink) && last.replies < u32::MAX / 2 => last.replies += replies,
            _ => pending.push_back(PendingReplies { sink: sink.clone(), replies }),
        }
        if self.pending_replies.get() == 0 {
            self.stuck_monitor.on_reply_pending();
        }
        self.pending_replies.set(self.pending_replies.get() + u64::from(replies));
        if was_empty {
            self.wake();
        }
    }

    /// Sends one of Lockgate's own commands. In a cluster, it fails immediately instead of waiting for an unavailable node.
    pub fn send_fail_fast(&self, request: &[u8], sink: &Rc<dyn Sink>) {
        match &self.stream {
            Some(stream) => stream.send(request, sink, true),
            None => self.send(request, sink, 1),
        }
    }

    /// Reserves the next position for `request`, which either `is_new` or was just taken by [`Link::take_deferred`].
    pub fn defer(&self, request: Box<dyn Deferred>, is_new: bool) {
        debug_assert!(self.is_open() && self.stream.is_none(), "no task would send the request");
        self.send_deferred();
        self.deferred.set(Some(request));
        if is_new {
            self.wake();
        }
    }

    /// Takes the deferred request if it is a `T`. The caller sends it, or defers it again.
    pub fn take_deferred<T: Deferred>(&self) -> Option<Box<T>> {
        let request = self.deferred.take()?;
        if !(&*request as &dyn Any).is::<T>() {
            request.send();
            return None;
        }
        (request as Box<dyn Any>).downcast().ok()
    }

    /// Sends the deferred request, if there is one.
    pub fn send_deferred(&self) {
        if let Some(request) = self.deferred.take() {
            request.send();
        }
    }

    /// Whether several lock calls may share one script on this link.
    pub fn batching(&self) -> Batching {
        self.batching.get()
    }

    pub fn set_batching(&self, batching: Batching) {
        self.batching.set(batching);
    }

    /// Wakes `waker` once the backlog is below [`BACKLOG_MAX_BYTES`] again or the link has closed.
    pub fn wake_when_room(&self, waker: &Waker) {
        if let Some(stream) = &self.stream {
            return stream.wake_when_room(waker);
        }
        self.waiting_for_room.borrow_mut().push(waker.clone());
    }

    /// Closes the link because its only user has disconnected. The push listener is not notified.
    pub fn detach_and_abort(&self) {
        self.is_detached.set(true);
        self.abort("its connection has ended");
    }

    /// Stops accepting requests. Pending replies are still delivered, and then the link closes.
    pub fn retire(&self) {
        self.send_deferred();
        self.retired.set(true);
        // Stuck-link detection skips retired links, so sinks must start their own failure detection.
        self.notify_reply_delayed();
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Runs the link from the connection attempt until it closes. Returns how it ended, or why connecting failed. `scratch` is the worker's
    /// read buffer.
    pub async fn drive(
        self: Rc<Self>,
        connected: impl Future<Output = Result<ConnectedLink, ConnectError>>,
        scratch: Rc<RefCell<Box<[u8]>>>,
    ) -> Result<LinkExit, ConnectError> {
        let connected = match catch_panic(connected)
            .await
            .unwrap_or_else(|Panicked| Err(ConnectError::Unreachable(PANIC_REASON.into())))
        {
            Ok(connected) => connected,
            Err(error) => {
                let loss = error.to_loss();
                if let ReplyLoss::Refused(line) = &loss {
                    self.refusal.replace(Some(line.clone()));
                }
                self.close(&loss);
                self.connect_finished.notify_waiters();
                return Err(error);
            }
        };
        self.stage.set(LinkStage::Open);
        self.connect_finished.notify_waiters();
        self.needs_auth.set(connected.needs_auth);
        self.is_provisional.set(connected.is_busy);
        self.upstream_id.set(connected.upstream_id);
        self.run_id.replace(connected.run_id);
        self.kill_handle.replace(connected.kill_handle);
        let mut io =
            LinkIo { is_master_only: connected.is_master_only, ..LinkIo::new(connected.reader, connected.writer) };
        let ended = catch_panic(std::future::poll_fn(|cx| self.poll(cx, &mut io, &scratch))).await;
        if let Some(kill_handle) = self.kill_handle.borrow().as_ref().filter(|_| self.pending_replies.get() > 0) {
            kill_handle.mark_lost();
        }
        let had_pending = self.pending_replies.get() > 0 && !self.retired.get() && self.abort_reason.get().is_none();
        match ended {
            Ok(why) => self.close_with_partial_reply(&ReplyLoss::Unknown(why), !io.scanner.is_at_boundary()),
            Err(Panicked) => {
                tracing::error!(
                    "internal error closed a shared upstream link; other links are unaffected; please report this \
                     with the panic above"
                );
                // After a panic, it is unknown how much of the first reply was delivered.
                self.close_with_partial_reply(&ReplyLoss::Unknown(PANIC_REASON.into()), true);
                return Ok(LinkExit::Clean);
            }
        }
        Ok(if had_pending { LinkExit::WithPendingReplies } else { LinkExit::Clean })
    }

    fn poll(&self, cx: &mut Context<'_>, io: &mut LinkIo, scratch: &RefCell<Box<[u8]>>) -> Poll<Rc<str>> {
        // Remove the waker while sending the deferred request: it is written below and needs no further poll.
        let waker = self.waker.take().filter(|waker| waker.will_wake(cx.waker()));
        self.send_deferred();
        self.waker.replace(waker.or_else(|| Some(cx.waker().clone())));
        if let Some(why) = self.abort_reason.get() {
            return Poll::Ready(why.into());
        }
        if let Err(error) = self.write(cx, io) {
            return Poll::Ready(format!("could not write to the upstream: {error}").into());
        }
        if self.retired.get() && self.pending.borrow().is_empty() {
            return Poll::Ready("retired".into());
        }
        for _ in 0..READS_PER_POLL {
            if self.apply_backpressure(cx, io) {
                self.stalled_since.set(None);
                return Poll::Pending;
            }
            let mut buffer = scratch.borrow_mut();
            let n = match io.reader.poll_read(cx, &mut buffer) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => return Poll::Ready("the upstream closed the link".into()),
                Poll::Ready(Ok(n)) => n,
                Poll::Ready(Err(error)) => {
                    return Poll::Ready(format!("the link to the upstream broke: {error}").into());
                }
            };
            self.read_count.set(self.read_count.get() + 1);
            self.is_stuck.set(false);
            let outcome = self.distribute_replies(io, &buffer[..n]);
            drop(buffer);
            self.stalled_since.set((!io.scanner.is_at_boundary()).then(Instant::now));
            for sink in io.sinks_to_flush.drain(..) {
                sink.flush();
            }
            if let Err(why) = outcome {
                return Poll::Ready(why);
            }
            if self.retired.get() && self.pending.borrow().is_empty() {
                return Poll::Ready("retired".into());
            }
        }
        yield_to_others(cx);
        Poll::Pending
    }

    /// Writes as much of the backlog as the socket accepts.
    fn write(&self, cx: &mut Context<'_>, io: &mut LinkIo) -> std::io::Result<()> {
        let mut out = self.out.borrow_mut();
        while io.written < out.len() {
            match io.writer.try_write(&out[io.written..]) {
                Ok(n) => io.written += n,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    if io.writer.poll_writable(cx)?.is_pending() {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if io.written == out.len() {
            if !out.is_empty() {
                self.last_used.set(Instant::now());
            }
            io.written = 0;
            out.clear();
            if out.capacity() > RETAINED_BUFFER_BYTES {
                *out = Vec::new();
            }
        } else if io.written >= RETAINED_BUFFER_BYTES {
            out.drain(..io.written);
            io.written = 0;
        }
        let has_room = out.len() - io.written < BACKLOG_MAX_BYTES / 2;
        drop(out);
        if has_room && !self.waiting_for_room.borrow().is_empty() {
            for waker in self.waiting_for_room.take() {
                waker.wake();
            }
        }
        Ok(())
    }

    /// Retires a link that carries a large reply. Returns `true` if reading should pause, because the reply's sink is full and no other
    /// sink waits behind it.
    fn apply_backpressure(&self, cx: &mut Context<'_>, io: &LinkIo) -> bool {
        if io.scanner.is_at_boundary() {
            return false;
        }
        let pending = self.pending.borrow();
        let Some(front) = pending.front() else { return false };
        let is_big = io.scanner.frame_bytes_scanned() > LARGE_REPLY_BYTES || io.scanner.bulk_left() > LARGE_REPLY_BYTES;
        if !is_big {
            return false;
        }
        if !self.retired.replace(true) {
            self.notify_reply_delayed();
        }
        if front.sink.has_room() || pending.iter().any(|o| !Rc::ptr_eq(&o.sink, &front.sink)) {
            return false;
        }
        front.sink.wake_when_room(cx.waker());
        true
    }

    /// Whether a `READONLY` error has arrived since the last call.
    pub(super) fn take_read_only(&self) -> bool {
        self.was_read_only.take()
    }

    fn distribute_replies(&self, io: &mut LinkIo, mut bytes: &[u8]) -> Result<(), Rc<str>> {
        let mut pending = self.pending.borrow_mut();
        let may_be_demoted = io.is_master_only && may_contain_readonly_error(bytes);
        while !bytes.is_empty() {
            if io.scanner.is_at_boundary() && bytes[0] == b'>' {
                io.is_in_push = true;
            }
            if io.is_in_push {
                let (n, head) = io.scanner.next(bytes).map_err(|error| Rc::from(error.to_string()))?;
                io.is_in_push = head.is_none();
                // Clients neither subscribe nor track keys on a shared link, so a push without a listener is dropped.
                if let Some(push_listener) = &self.push_listener {
                    io.push.extend_from_slice(&bytes[..n]);
                    if head.is_some() {
                        push_listener.on_push(std::mem::take(&mut io.push));
                    }
                }
                bytes = &bytes[n..];
                continue;
            }
            let Some(front) = pending.front_mut() else {
                return Err("the upstream sent an unexpected reply".into());
            };
            // With a listener, scan one reply at a time, because a push may arrive between two replies.
            let is_refused = may_be_demoted && io.scanner.is_at_boundary() && is_read_only_error(bytes);
            let max_replies = if self.push_listener.is_some() || may_be_demoted { 1 } else { front.replies };
            let scan = io
                .scanner
                .scan(bytes, max_replies)
                .map_err(|error| Rc::from(format!("invalid reply from the upstream: {error}")))?;
            let (reply, rest) = bytes.split_at(scan.consumed);
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("a shared link");
            if is_read_only_error(reply) {
                self.was_read_only.set(true);
            }
            if is_refused && scan.frames == 1 {
                // The next link asks the server for its role, and requests are held until there is a master.
                front.sink.on_lost(1, false, &ReplyLoss::NotSent(DEMOTED_REASON.into()));
                self.retired.set(true);
            } else {
                front.sink.deliver(reply, scan.frames);
                if !io.scanner.is_at_boundary() {
                    front.sink.note_partial_reply();
                }
            }
            front.replies -= scan.frames;
            self.pending_replies.set(self.pending_replies.get() - u64::from(scan.frames));
            bytes = rest;
            if front.replies == 0 {
                io.sinks_to_flush.extend(pending.pop_front().map(|o| o.sink));
            } else {
                io.sinks_to_flush.push(front.sink.clone());
            }
        }
        if may_be_demoted {
            pending.iter().for_each(|pending| pending.sink.on_reply_delayed());
        }
        Ok(())
    }

    fn close(&self, why: &ReplyLoss) {
        self.close_with_partial_reply(why, false);
    }

    fn close_with_partial_reply(&self, why: &ReplyLoss, mut is_partial: bool) {
        self.stage.set(LinkStage::Closed);
        self.out.take();
        self.pending_replies.set(0);
        for pending in self.pending.take() {
            // Notify every sink, even if an earlier one panics.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                pending.sink.on_lost(pending.replies, is_partial, why);
                pending.sink.flush();
            }));
            is_partial = false;
        }
        for waker in self.waiting_for_room.take() {
            waker.wake();
        }
    }
}

struct LinkIo {
    reader: Reader,
    writer: Writer,
    scanner: ReplyScanner,
    /// The number of bytes of the link's `out` buffer that are already written.
    written: usize,
    sinks_to_flush: Vec<Rc<dyn Sink>>,
    /// A push frame is being read. It is dropped unless the link has a listener.
    is_in_push: bool,
    push: Vec<u8>,
    /// See [`ConnectedLink::is_master_only`].
    is_master_only: bool,
}

impl LinkIo {
    fn new(reader: Reader, writer: Writer) -> LinkIo {
        LinkIo {
            reader,
            writer,
            scanner: ReplyScanner::new(),
            written: 0,
            sinks_to_flush: Vec::new(),
            is_in_push: false,
            push: Vec::new(),
            is_master_only: false,
        }
    }
}
