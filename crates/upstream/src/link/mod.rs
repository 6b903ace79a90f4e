//! A pipelined upstream link shared by many sessions. Requests from one iteration of the worker's loop go out in one write. Incoming bytes
//! are split at reply boundaries and delivered to their senders in order.

pub mod dedicated;
pub mod deferred;
mod driver;
pub(crate) mod reply_slot;
pub mod scripts;
mod sink;
pub(crate) mod stuck;
pub mod watch;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::deferred::{Batching, Deferred};
use self::scripts::ScriptSupport;
pub(crate) use self::sink::PushListener;
pub use self::sink::{ReplyLoss, Sink};
use self::stuck::{StuckDetector, StuckMonitor};
use crate::connect::kill::{KillHandle, Suspect};
use crate::transport::write_buffer::WriteBuffer;

/// Unwritten request bytes at which sessions stop adding to a link.
pub const BACKLOG_MAX_BYTES: usize = 1 << 20;

/// Maximum idle streams per pool.
const SPARE_STREAMS_MAX: usize = 256;

/// How long a stream waits for an unavailable node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// A command that has not run is retried for `links.hold`.
    Hold,
    /// A command that cannot be sent fails immediately.
    FailFast,
    /// Like `FailFast`, and a command without a reply after this time gets an error.
    Deadline(Duration),
}

/// What a link to a whole cluster has in place of a socket: it routes commands to the nodes, and returns their replies in order.
pub trait Stream {
    /// Sends complete commands, whose replies go to `sink`. With `fail_fast`, a command that cannot be sent now fails immediately.
    fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, fail_fast: bool);
    fn set_retry_policy(&self, retry_policy: RetryPolicy);
    fn pending_replies(&self) -> usize;
    /// Unwritten bytes on the fullest link in use.
    fn backlog(&self) -> usize;
    /// Wakes `waker` once the fullest link has room.
    fn wake_when_room(&self, waker: &Waker);
    /// Whether another connection can take the stream over.
    fn is_idle(&self) -> bool;
    /// Resolves with the reason once the next reply is no longer expected to arrive.
    fn wait_until_dead(&self) -> LocalBoxFuture<'_, String>;
    /// The link that the next command on `key` will use, and whether the master of its node is identified.
    fn route_key(&self, key: &[u8]) -> Option<(Rc<Link>, bool)>;
}

/// The idle streams of a pool. They keep their buffers and routes, because a client without a pipeline takes a stream for every command.
pub(crate) type SpareStreams = RefCell<Vec<Rc<dyn Stream>>>;

/// A stream in use. It becomes a spare again if it is idle when dropped.
pub(crate) struct PooledStream {
    pub stream: Rc<dyn Stream>,
    pub spares: Rc<SpareStreams>,
}

impl Drop for PooledStream {
    fn drop(&mut self) {
        let mut spares = self.spares.borrow_mut();
        if self.stream.is_idle() && spares.len() < SPARE_STREAMS_MAX && !std::thread::panicking() {
            spares.push(self.stream.clone());
        }
    }
}

struct PendingReplies {
    sink: Rc<dyn Sink>,
    replies: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LinkStage {
    #[default]
    Connecting,
    Open,
    Closed,
}

/// One shared upstream connection. A lost link never reconnects; `Links` opens a new one.
#[derive(Default)]
pub struct Link {
    stage: Cell<LinkStage>,
    retired: Cell<bool>,
    /// A `READONLY` error has arrived, and has not been handled yet.
    pub(crate) was_read_only: Cell<bool>,
    out: RefCell<WriteBuffer>,
    /// The request that follows `out`, while it can still grow.
    deferred: Cell<Option<Box<dyn Deferred>>>,
    batching: Cell<Batching>,
    pending: RefCell<VecDeque<PendingReplies>>,
    pending_replies: Cell<u64>,
    waker: RefCell<Option<Waker>>,
    /// When a request was last written to the socket; `None` for a stream.
    pub(crate) last_used: Cell<Option<Instant>>,
    /// The time of the last read, if that read ended in the middle of a reply.
    stalled_since: Cell<Option<Instant>>,
    abort_reason: Cell<Option<&'static str>>,
    /// When the upstream was last found to have paused this link's requests.
    pub(crate) paused_at: Cell<Option<Instant>>,
    stuck_monitor: Option<Rc<StuckMonitor>>,
    stuck_detector: StuckDetector,
    /// Replies are pending and none has arrived for a while. New requests prefer another link.
    pub(crate) is_stuck: Cell<bool>,
    /// The link was opened while the upstream was busy, so the IDs needed to kill it are unknown.
    is_provisional: Cell<bool>,
    pub(crate) is_master_identified: Cell<bool>,
    scripts: ScriptSupport,
    read_count: Cell<u64>,
    kill_handle: RefCell<Option<Rc<KillHandle>>>,
    connect_finished: Notify,
    /// The error line with which the upstream refused the link, if it did.
    pub(crate) refusal: OnceCell<Rc<[u8]>>,
    /// Sessions that wait until the backlog is written.
    waiting_for_room: RefCell<Vec<Waker>>,
    /// Set if the link has no socket, and routes to the nodes of a cluster instead.
    stream: Option<PooledStream>,
    push_listener: Option<Rc<dyn PushListener>>,
    /// The only user has disconnected, so the push listener is not told that the link has closed.
    is_detached: Cell<bool>,
    /// The link's `CLIENT ID` on the upstream; 0 if unknown.
    pub(crate) upstream_id: Cell<u64>,
    /// The `run_id` that the server reported on this connection.
    pub(crate) run_id: RefCell<Option<Rc<[u8]>>>,
}

impl Link {
    /// Creates a link that buffers requests until it is connected. With a `push_listener`, it serves a single connection.
    pub(crate) fn connecting(monitor: &Rc<StuckMonitor>, push_listener: Option<Rc<dyn PushListener>>) -> Rc<Link> {
        let last_used = Cell::new(Some(Instant::now()));
        Rc::new(Link { stuck_monitor: Some(monitor.clone()), push_listener, last_used, ..Link::default() })
    }

    /// Creates a link that routes to all nodes of a cluster through `stream`.
    pub(crate) fn for_stream(stream: PooledStream) -> Rc<Link> {
        Rc::new(Link { stage: Cell::new(LinkStage::Open), stream: Some(stream), ..Link::default() })
    }

    #[inline]
    pub fn stream(&self) -> Option<&dyn Stream> {
        self.stream.as_ref().map(|pooled| &*pooled.stream)
    }

    /// Whether the link is connected and not retired.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.stage.get() == LinkStage::Open && !self.retired.get()
    }

    /// Whether the link accepts requests: it is connected or connecting, and not retired.
    #[inline]
    pub fn is_usable(&self) -> bool {
        self.stage.get() != LinkStage::Closed && !self.retired.get()
    }

    /// Resolves once the connection attempt has succeeded or failed.
    pub(crate) async fn wait_for_connect(&self) {
        let connect_finished = self.connect_finished.notified();
        if self.stage.get() == LinkStage::Connecting {
            connect_finished.await;
        }
    }

    /// Buffered request bytes. A partial write does not lower this at once, so that a link with a full socket stays busy.
    #[inline]
    pub fn backlog(&self) -> usize {
        self.stream().map_or_else(|| self.out.borrow().bytes.len(), |stream| stream.backlog())
    }

    #[inline]
    pub(crate) fn pending_replies(&self) -> u64 {
        self.stream().map_or(self.pending_replies.get(), |stream| stream.pending_replies() as u64)
    }

    /// Aborts the link if a reply has stalled midway for `limit`. A reply that has not started has no limit, because its command may be
    /// slow.
    pub(crate) fn abort_if_stalled(&self, limit: Duration) {
        if self.stalled_since.get().is_some_and(|since| since.elapsed() > limit) {
            self.abort("the upstream stopped in the middle of a reply");
        }
    }

    /// Closes the link immediately. Its pending replies are lost.
    pub fn abort(&self, why: &'static str) {
        self.abort_reason.set(Some(why));
        self.wake();
    }

    /// Whether `INFO replication` has identified the master behind this link.
    #[inline]
    pub fn is_master_identified(&self) -> bool {
        self.is_master_identified.get()
    }

    #[inline]
    pub fn scripts(&self) -> &ScriptSupport {
        &self.scripts
    }

    /// The number of socket reads. If it is unchanged, nothing has arrived.
    #[inline]
    pub(crate) fn read_count(&self) -> u64 {
        self.read_count.get()
    }

    /// Runs one periodic check of whether the link is stuck. Returns `true` if replies are pending.
    pub(crate) fn update_stuck_state(&self) -> bool {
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
    pub(crate) fn retire_if_provisional(&self) {
        if self.is_provisional.take() {
            self.retire();
        }
    }

    /// Reports an overdue reply to a request sent at `read_count`. If nothing has arrived since, the link is retired, because its requests
    /// may be lost or run late. A link that was only slow still delivers all replies.
    pub(crate) fn mark_suspect(self: &Rc<Self>, read_count: u64) {
        if self.is_silent_since(read_count)
            && let Some(kill_handle) = self.kill_handle.borrow().as_ref()
        {
            self.retire();
            kill_handle.mark_suspect(Rc::<Link>::downgrade(self), read_count);
        }
    }

    /// Sends complete requests that expect `replies` replies in total. Must not be called from [`Sink::deliver`].
    pub fn send(&self, requests: &[u8], sink: &Rc<dyn Sink>, replies: u32) {
        debug_assert!(self.is_usable(), "request sent on a closed or retired link");
        if let Some(stream) = self.stream() {
            return stream.send(requests, sink, false);
        }
        self.send_deferred();
        let mut out = self.out.borrow_mut();
        let was_empty = out.len() == 0;
        out.bytes.extend_from_slice(requests);
        drop(out);
        let mut pending = self.pending.borrow_mut();
        match pending.back_mut() {
            Some(last) if Rc::ptr_eq(&last.sink, sink) && last.replies < u32::MAX / 2 => last.replies += replies,
            _ => pending.push_back(PendingReplies { sink: sink.clone(), replies }),
        }
        if let (0, Some(monitor)) = (self.pending_replies.get(), &self.stuck_monitor) {
            monitor.on_reply_pending();
        }
        self.pending_replies.set(self.pending_replies.get() + u64::from(replies));
        if was_empty {
            self.wake();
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

    pub fn send_deferred(&self) {
        if let Some(request) = self.deferred.take() {
            request.send();
        }
    }

    #[inline]
    pub fn batching(&self) -> Batching {
        self.batching.get()
    }

    pub fn set_batching(&self, batching: Batching) {
        self.batching.set(batching);
    }

    /// Wakes `waker` once the backlog is below [`BACKLOG_MAX_BYTES`] again or the link has closed.
    pub fn wake_when_room(&self, waker: &Waker) {
        if let Some(stream) = self.stream() {
            return stream.wake_when_room(waker);
        }
        self.waiting_for_room.borrow_mut().push(waker.clone());
    }

    /// Closes the link because its only user has disconnected.
    pub(crate) fn detach_and_abort(&self) {
        self.is_detached.set(true);
        self.abort("its connection has ended");
    }

    /// Stops accepting requests. Pending replies are still delivered, and then the link closes.
    pub(crate) fn retire(&self) {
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
}

impl Suspect for Link {
    fn is_silent_since(&self, read_count: u64) -> bool {
        self.stage.get() == LinkStage::Open && self.read_count.get() == read_count
    }

    fn on_paused(&self) {
        self.paused_at.set(Some(Instant::now()));
    }

    fn on_killed(&self) {
        self.abort("the upstream did not answer on this link");
    }
}
