//! A pipelined upstream link shared by many sessions. Requests from one iteration of the worker's loop go out in one write. Incoming bytes
//! are split at reply boundaries and delivered to their senders in order.

pub mod dedicated;
pub mod deferred;
mod driver;
mod framed;
mod lost;
pub(crate) mod reply_slot;
pub mod scripts;
mod sink;
pub(crate) mod stuck;
pub mod watch;

use crate::epoch::Epoch;
use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::deferred::{DeferredRequest, LockCallBatching, is_server_kept_busy};
pub use self::lost::LinkLost;
use self::scripts::ScriptSupport;
pub(crate) use self::sink::PushListener;
use self::sink::{CallbackSink, RepliesCallback};
pub use self::sink::{CollectedReplies, ReplyLoss, ReplySink};
use self::stuck::{StuckLinkDetector, StuckLinkMonitor};
use crate::client_scripts::{LinkScripts, TextCall};
use crate::cluster::scan_request_frame;
use crate::cluster::slot::Slot;
use crate::connect::kill::{KillHandle, SuspectLink};
use crate::transport::write_buffer::WriteBuffer;

/// Sessions stop sending on a link once it has this many unwritten request bytes.
pub const BACKLOG_MAX_BYTES: usize = 1 << 20;

/// Maximum number of idle cluster routers that a link pool keeps for reuse.
const SPARE_CLUSTER_ROUTERS_MAX: usize = 256;

/// How long a command waits for an unavailable cluster node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// A command that has not run is retried for up to the time configured in `links.hold`.
    Hold,
    /// A command that cannot be sent fails immediately.
    FailFast,
    /// Like `FailFast`. In addition, a sent command fails if it has no reply within this time.
    Deadline(Duration),
}

/// How a cluster treats one of Lockgate's own commands while its slot is moving.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MovePolicy {
    /// The command waits until its keys are on one master.
    #[default]
    Wait,
    /// The command is a script that can also run with its first key alone.
    FirstKeySuffices,
}

/// A whole transaction, whose commands are sent together and leave no state behind.
pub struct Transaction<'a> {
    /// `MULTI` and the queued commands.
    pub before_exec: &'a [u8],
    pub exec: &'a [u8],
    /// The number of all its commands.
    pub count: u32,
    /// In a cluster, the slot of all its keys.
    pub slot: Option<Slot>,
}

/// Routes one connection's commands to the nodes of a cluster, and returns their replies in order. A `Link` uses it in place of a socket.
pub trait ClusterRouter {
    /// Sends complete commands, whose replies go to `sink`. With `fail_fast`, a command that cannot be sent now fails immediately.
    fn send(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, fail_fast: bool);
    /// Like [`Self::send`]. A redirect applies to all the transaction's commands.
    fn send_whole_transaction(&self, transaction: &Transaction<'_>, sink: &Rc<dyn ReplySink>);
    /// Like [`Self::send`], and keeps the commands from every master that has not recovered its locks.
    fn send_to_recovered(&self, requests: &[u8], sink: &Rc<dyn ReplySink>);
    /// Like [`Self::send_to_recovered`], for Lockgate's own commands. They fail fast, also if the node has left more than `epochs_left` epochs.
    fn send_own_to_recovered(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, epochs_left: u64);
    /// Applies to the commands that were sent last.
    fn set_move_policy(&self, policy: MovePolicy);
    fn set_retry_policy(&self, retry_policy: RetryPolicy);
    fn pending_replies(&self) -> usize;
    /// The largest number of unwritten bytes on any node link that this router uses.
    fn backlog(&self) -> usize;
    /// Wakes `waker` once the node link with the most unwritten bytes accepts requests again.
    fn wake_when_writable(&self, waker: &Waker);
    /// Whether another client connection can reuse this router.
    fn is_idle(&self) -> bool;
    /// Resolves with an error message once the next pending reply is considered lost.
    fn wait_until_reply_lost(&self) -> LocalBoxFuture<'_, String>;
    /// The node link that the next command on `key` will use, and whether `INFO replication` has identified that node's master.
    fn link_for_key(&self, key: &[u8]) -> Option<(Rc<Link>, bool)>;
    /// See [`Link::is_ready_for_locks`].
    fn is_ready_for_locks(&self, key: &[u8]) -> bool;
    /// Rises before any command is resent or held back. While it stays the same, the commands of one slot run in order on one master.
    fn pause_count(&self) -> u64;
}

/// A pool's idle cluster routers. Reuse keeps their buffers and routes, which matters because an unpipelined client takes one per command.
pub(crate) type SpareClusterRouters = RefCell<Vec<Rc<dyn ClusterRouter>>>;

/// A cluster router borrowed from a pool. On drop, it returns to the pool if it is idle.
pub(crate) struct PooledClusterRouter {
    pub router: Rc<dyn ClusterRouter>,
    pub spare_routers: Rc<SpareClusterRouters>,
}

impl Drop for PooledClusterRouter {
    fn drop(&mut self) {
        let mut spares = self.spare_routers.borrow_mut();
        if self.router.is_idle() && spares.len() < SPARE_CLUSTER_ROUTERS_MAX && !std::thread::panicking() {
            spares.push(self.router.clone());
        }
    }
}

struct PendingReplies {
    sink: Rc<dyn ReplySink>,
    count: u32,
    /// The next of these replies is that to an `EXEC`.
    awaits_exec: bool,
    /// The next of these replies shows whether the server has run these calls, and so has their scripts.
    text_calls: Option<Box<[TextCall]>>,
}

impl PendingReplies {
    fn new(sink: &Rc<dyn ReplySink>, count: u32) -> PendingReplies {
        PendingReplies { sink: sink.clone(), count, awaits_exec: false, text_calls: None }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LinkStage {
    #[default]
    Connecting,
    Open,
    Closed,
}

/// One upstream connection that many sessions share. A lost link never reconnects; `ServerLinks` opens a new one.
#[derive(Default)]
pub struct Link {
    stage: Cell<LinkStage>,
    is_retired: Cell<bool>,
    /// A `READONLY` error has arrived, and has not been handled yet.
    pub(crate) saw_readonly_error: Cell<bool>,
    out: RefCell<WriteBuffer>,
    /// A request that can still be extended. It is sent right after the bytes that are already in the write buffer.
    deferred_request: Cell<Option<Box<dyn DeferredRequest>>>,
    /// A request that is sent behind all others of the next write to the socket.
    trailing_request: Cell<Option<Box<dyn DeferredRequest>>>,
    lock_batching: Cell<LockCallBatching>,
    pending_by_sink: RefCell<VecDeque<PendingReplies>>,
    pending_replies: Cell<u64>,
    waker: RefCell<Option<Waker>>,
    /// When a request was last written to the socket; `None` for a link to a whole cluster.
    pub(crate) last_used: Cell<Option<Instant>>,
    /// The time of the last read, if that read ended in the middle of a reply.
    reply_stalled_since: Cell<Option<Instant>>,
    abort_reason: Cell<Option<&'static str>>,
    /// When Lockgate last saw that `CLIENT PAUSE` was blocking this link's requests.
    pub(crate) server_pause_seen_at: Cell<Option<Instant>>,
    stuck_monitor: Option<Rc<StuckLinkMonitor>>,
    stuck_detector: StuckLinkDetector,
    /// Replies are pending and none has arrived for a while. New requests prefer another link.
    pub(crate) is_stuck: Cell<bool>,
    /// The upstream was busy with a script during the handshake, so the IDs needed for `CLIENT KILL` are unknown.
    opened_while_busy: Cell<bool>,
    pub(crate) may_stall_pipelines: Cell<bool>,
    pub(crate) is_master_identified: Cell<bool>,
    /// The epoch of the master, once that is identified.
    pub(crate) epoch: RefCell<Option<Arc<Epoch>>>,
    script_support: ScriptSupport,
    /// `None` for a link to a whole cluster.
    client_scripts: Option<LinkScripts>,
    socket_read_count: Cell<u64>,
    kill_handle: RefCell<Option<Rc<KillHandle>>>,
    connect_finished: Notify,
    /// The error line with which the upstream rejected the handshake, if any.
    pub(crate) handshake_error: OnceCell<Rc<[u8]>>,
    /// The sessions that wait for the write buffer to drain before they send more.
    blocked_writers: RefCell<Vec<Waker>>,
    /// Set if this link represents a whole cluster. It then has no socket, and this router sends its commands to the nodes.
    cluster_router: Option<PooledClusterRouter>,
    push_listener: Option<Rc<dyn PushListener>>,
    /// The link's only client has disconnected, so the push listener is not notified when the link closes.
    is_client_gone: Cell<bool>,
    /// The link's `CLIENT ID` on the upstream; 0 if unknown.
    pub(crate) client_id: Cell<u64>,
    pub(crate) server_run_id: RefCell<Option<Rc<[u8]>>>,
    /// The name of the epoch that the handshake has read, if any, and when the link opened.
    opened_in: OnceCell<(String, Instant)>,
    /// The epoch that has admitted a request which waits for the handshake.
    required_epoch: Cell<Option<Arc<Epoch>>>,
}

impl Link {
    /// Creates a link that buffers requests until it is connected. A link with a `push_listener` serves a single client connection.
    pub(crate) fn new_connecting(
        monitor: &Rc<StuckLinkMonitor>,
        client_scripts: Option<LinkScripts>,
        push_listener: Option<Rc<dyn PushListener>>,
    ) -> Rc<Link> {
        let last_used = Cell::new(Some(Instant::now()));
        Rc::new(Link {
            stuck_monitor: Some(monitor.clone()),
            client_scripts,
            push_listener,
            last_used,
            ..Link::default()
        })
    }

    /// Creates a link that represents a whole cluster. `stream` routes its commands to the nodes.
    pub(crate) fn for_cluster(stream: PooledClusterRouter) -> Rc<Link> {
        Rc::new(Link { stage: Cell::new(LinkStage::Open), cluster_router: Some(stream), ..Link::default() })
    }

    #[inline]
    pub fn cluster_router(&self) -> Option<&dyn ClusterRouter> {
        self.cluster_router.as_ref().map(|pooled| &*pooled.router)
    }

    /// Whether the link is connected and accepts new requests.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.stage.get() == LinkStage::Open && !self.is_retired.get()
    }

    /// Whether the link accepts new requests, even if it is still connecting.
    #[inline]
    pub fn is_usable(&self) -> bool {
        self.stage.get() != LinkStage::Closed && !self.is_retired.get()
    }

    pub(crate) async fn wait_for_connect(&self) {
        let connect_finished = self.connect_finished.notified();
        if self.stage.get() == LinkStage::Connecting {
            connect_finished.await;
        }
    }

    /// The size of the write buffer in bytes. It includes written bytes not yet discarded, so that a link with a full socket looks busy.
    #[inline]
    pub fn backlog(&self) -> usize {
        self.cluster_router().map_or_else(|| self.out.borrow().bytes.len(), |stream| stream.backlog())
    }

    #[inline]
    pub(crate) fn pending_replies(&self) -> u64 {
        self.cluster_router().map_or(self.pending_replies.get(), |stream| stream.pending_replies() as u64)
    }

    /// Aborts the link if a partly received reply has made no progress for `limit`. A reply that has not begun may take any time.
    pub(crate) fn abort_if_stalled(&self, limit: Duration) {
        if self.reply_stalled_since.get().is_some_and(|since| since.elapsed() > limit) {
            self.abort("the upstream stopped in the middle of a reply");
        }
    }

    /// Closes the link immediately. Its pending replies are lost.
    pub fn abort(&self, why: &'static str) {
        self.abort_reason.set(Some(why));
        self.wake();
    }

    /// Whether Lockgate has read the master's replication ID (`INFO replication`) over this link.
    #[inline]
    pub fn is_master_identified(&self) -> bool {
        self.is_master_identified.get()
    }

    #[inline]
    pub fn script_support(&self) -> &ScriptSupport {
        &self.script_support
    }

    /// The number of socket reads so far. Callers compare two values to see whether any data has arrived.
    #[inline]
    pub(crate) fn socket_read_count(&self) -> u64 {
        self.socket_read_count.get()
    }

    /// Runs one periodic check of whether the link is stuck. Returns `true` if replies are pending.
    pub(crate) fn update_stuck_state(&self) -> bool {
        let has_pending = self.pending_replies.get() > 0;
        let is_open = self.stage.get() == LinkStage::Open;
        self.is_stuck.set(self.stuck_detector.record_check(has_pending && is_open, self.socket_read_count.get()));
        if self.is_stuck.get() {
            self.send_deferred();
            self.notify_reply_delayed();
        }
        has_pending
    }

    fn notify_reply_delayed(&self) {
        self.pending_by_sink.borrow().iter().for_each(|pending| pending.sink.on_reply_delayed());
    }

    /// Retires the link if the upstream was busy during its handshake. A new link can then learn the client ID and run ID.
    pub(crate) fn retire_if_opened_busy(&self) {
        if self.opened_while_busy.take() {
            self.retire();
        }
    }

    /// Handles an overdue reply. If the link's number of reads still equals `read_count`, it stops accepting requests and is queued for
    /// `CLIENT KILL`, so that its requests cannot run late. A link that was only slow still delivers all replies.
    pub(crate) fn retire_if_silent(self: &Rc<Self>, read_count: u64) {
        if self.is_silent_since(read_count)
            && let Some(kill_handle) = self.kill_handle.borrow().as_ref()
        {
            self.retire();
            kill_handle.mark_suspect(Rc::<Link>::downgrade(self), read_count);
        }
    }

    /// Sends complete requests that expect `replies` replies in total. Must not be called from [`ReplySink::deliver`].
    pub fn send(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, count: u32) {
        debug_assert!(self.is_usable(), "request sent on a closed or retired link");
        if let Some(stream) = self.cluster_router() {
            return stream.send(requests, sink, false);
        }
        self.send_deferred();
        match self.client_scripts.as_ref().filter(|scripts| scripts.may_need_text(requests)) {
            Some(scripts) => self.append_with_texts(scripts, requests, sink, count),
            None => self.append(requests, sink, count),
        }
    }

    #[cold]
    fn append_with_texts(&self, scripts: &LinkScripts, mut requests: &[u8], sink: &Rc<dyn ReplySink>, count: u32) {
        for _ in 0..count {
            let frame = scan_request_frame(requests).expect("each reply has a complete request");
            let command;
            (command, requests) = requests.split_at(frame.len);
            let with_text = scripts.prepare(command);
            if let text_calls @ Some(_) = scripts.take_sent() {
                self.pending_by_sink
                    .borrow_mut()
                    .push_back(PendingReplies { text_calls, ..PendingReplies::new(sink, 0) });
            }
            self.append(with_text.as_deref().unwrap_or(command), sink, 1);
        }
        assert!(requests.is_empty(), "each request has a reply");
    }

    /// Like [`Self::send`]. The link closes if the upstream leaves the transaction open, which would swallow other sessions' commands.
    pub fn send_transaction(&self, transaction: &Transaction<'_>, sink: &Rc<dyn ReplySink>) {
        if let Some(stream) = self.cluster_router() {
            return stream.send_whole_transaction(transaction, sink);
        }
        self.send(transaction.before_exec, sink, transaction.count - 1);
        let text_calls = self.client_scripts.as_ref().and_then(|scripts| {
            scripts.on_exec();
            scripts.take_sent()
        });
        let exec = PendingReplies { awaits_exec: true, text_calls, ..PendingReplies::new(sink, 0) };
        self.pending_by_sink.borrow_mut().push_back(exec);
        self.append(transaction.exec, sink, 1);
    }

    /// Sends one command on a lock. A cluster can route it to another master than the one that has admitted it, whose recovery it then awaits.
    pub fn send_admitted(&self, command: &[u8], sink: &Rc<dyn ReplySink>) {
        match self.cluster_router() {
            Some(stream) => stream.send_to_recovered(command, sink),
            None => self.send(command, sink, 1),
        }
    }

    fn append(&self, requests: &[u8], sink: &Rc<dyn ReplySink>, count: u32) {
        let mut out = self.out.borrow_mut();
        let was_empty = out.len() == 0;
        out.append(requests);
        drop(out);
        let mut pending = self.pending_by_sink.borrow_mut();
        match pending.back_mut() {
            Some(last) if Rc::ptr_eq(&last.sink, sink) && last.count < u32::MAX / 2 => last.count += count,
            _ => pending.push_back(PendingReplies::new(sink, count)),
        }
        if let (0, Some(monitor)) = (self.pending_replies.get(), &self.stuck_monitor) {
            monitor.on_reply_pending();
        }
        self.pending_replies.set(self.pending_replies.get() + u64::from(count));
        if was_empty {
            self.wake();
        }
    }

    /// Sends `count` of Lockgate's own requests between those of a client. `on_replies` gets their replies in one piece.
    pub fn send_own(&self, requests: &[u8], count: u32, on_replies: RepliesCallback) {
        let sink: Rc<dyn ReplySink> = Rc::new(CallbackSink::new(count, on_replies));
        match self.cluster_router() {
            Some(stream) => stream.send(requests, &sink, true),
            None => self.send(requests, &sink, count),
        }
    }

    /// Like [`Self::send_own`], for requests that concern no call of the deferred request, which may therefore go on waiting.
    pub fn send_before_deferred(&self, requests: &[u8], count: u32, on_replies: RepliesCallback) {
        match self.cluster_router() {
            Some(_) => self.send_own(requests, count, on_replies),
            None => self.append(requests, &(Rc::new(CallbackSink::new(count, on_replies)) as Rc<dyn ReplySink>), count),
        }
    }

    /// Whether the link may lead to the master of `epoch`.
    pub fn leads_to(&self, epoch: &Epoch) -> bool {
        let is_same_run = self.server_run_id.borrow().as_deref().is_none_or(|id| epoch.identity.may_have_run_id(id));
        // An epoch admits a write, which waits for a new link. Meanwhile the server is demoted, loses writes and is promoted again.
        let is_later_epoch =
            |(name, opened_at): &(String, Instant)| *opened_at >= epoch.seen_at && epoch.identity.is_other_epoch(name);
        is_same_run && !self.opened_in.get().is_some_and(is_later_epoch)
    }

    /// Whether the link may carry a request that `epoch` has admitted. One that is still connecting sends nothing if it reaches another epoch.
    pub(crate) fn require_epoch(&self, epoch: &Arc<Epoch>) -> bool {
        if self.opened_in.get().is_some() {
            return self.leads_to(epoch);
        }
        let required = self.required_epoch.take().unwrap_or_else(|| epoch.clone());
        let is_same = Arc::ptr_eq(&required, epoch);
        self.required_epoch.set(Some(required));
        is_same
    }

    /// Makes `request` the link's next request, to be sent later. `is_new` is `false` if it just came from [`Link::take_deferred`].
    pub fn defer_request(&self, request: Box<dyn DeferredRequest>, is_new: bool) {
        debug_assert!(self.is_open() && self.cluster_router.is_none(), "no task would send the request");
        self.send_deferred();
        let is_due = (is_new && !self.delays_requests()) || !request.may_be_delayed();
        self.deferred_request.set(Some(request));
        if is_due {
            self.wake();
        }
    }

    /// Takes the deferred request if it is a `T`; the caller must send it or defer it again. A request of another type is sent now.
    pub fn take_deferred<T: DeferredRequest>(&self) -> Option<Box<T>> {
        downcast_or_send(self.deferred_request.take()?)
    }

    pub fn send_deferred(&self) {
        if let Some(request) = self.deferred_request.take() {
            request.send();
        }
    }

    /// Makes `request` the last of the link's next write to its socket, so that it can serve the requests that are sent until then.
    pub fn set_trailing_request(&self, request: Box<dyn DeferredRequest>) {
        debug_assert!(self.is_usable() && self.cluster_router.is_none(), "no task would send the request");
        self.send_trailing();
        self.trailing_request.set(Some(request));
        if self.out.borrow().len() == 0 {
            self.wake();
        }
    }

    /// Takes the trailing request if it is a `T`; the caller must send it or set it again. A request of another type is sent now.
    pub fn take_trailing<T: DeferredRequest>(&self) -> Option<Box<T>> {
        downcast_or_send(self.trailing_request.take()?)
    }

    fn send_trailing(&self) {
        if let Some(request) = self.trailing_request.take() {
            request.send();
        }
    }

    /// Whether the link has a deferred request that is not to wait for earlier replies.
    fn is_deferred_due(&self) -> bool {
        let Some(request) = self.deferred_request.take() else { return false };
        let is_due = !(request.may_be_delayed() && self.delays_requests());
        self.deferred_request.set(Some(request));
        is_due
    }

    fn delays_requests(&self) -> bool {
        let unanswered = self.pending_by_sink.borrow().len();
        is_server_kept_busy(unanswered, self.script_support.round_trip_min.get())
            && self.is_open()
            && !self.is_stuck.get()
    }

    /// Whether a lock script on `key` would be sent at once: its master is identified, and has recovered its locks.
    #[inline]
    pub fn is_ready_for_locks(&self, key: &[u8]) -> bool {
        if let Some(stream) = self.cluster_router() {
            return stream.is_ready_for_locks(key);
        }
        self.is_master_identified()
            && !self.is_stuck.get()
            && self.epoch.borrow().as_ref().is_none_or(|epoch| epoch.is_open())
    }

    /// Whether the link's master has been identified as that of `epoch`, and that is still open.
    pub fn is_open_in(&self, epoch: &Arc<Epoch>) -> bool {
        self.is_master_identified()
            && epoch.is_open()
            && self.epoch.borrow().as_ref().is_some_and(|own| Arc::ptr_eq(own, epoch))
    }

    #[inline]
    pub fn lock_batching(&self) -> LockCallBatching {
        self.lock_batching.get()
    }

    pub fn set_lock_batching(&self, batching: LockCallBatching) {
        self.lock_batching.set(batching);
    }

    /// Wakes `waker` once the backlog is below [`BACKLOG_MAX_BYTES`] again or the link has closed.
    pub fn wake_when_writable(&self, waker: &Waker) {
        if let Some(stream) = self.cluster_router() {
            return stream.wake_when_writable(waker);
        }
        self.blocked_writers.borrow_mut().push(waker.clone());
    }

    pub(crate) fn abort_on_client_exit(&self) {
        self.is_client_gone.set(true);
        self.abort("its connection has ended");
    }

    /// Stops accepting requests. Pending replies are still delivered, and then the link closes.
    pub(crate) fn retire(&self) {
        self.send_deferred();
        self.send_trailing();
        self.is_retired.set(true);
        // The check for stuck links skips retired links, so tell the receivers of pending replies to start their own timeouts.
        self.notify_reply_delayed();
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}

fn downcast_or_send<T: DeferredRequest>(request: Box<dyn DeferredRequest>) -> Option<Box<T>> {
    if !(&*request as &dyn Any).is::<T>() {
        request.send();
        return None;
    }
    (request as Box<dyn Any>).downcast().ok()
}

impl SuspectLink for Link {
    fn is_silent_since(&self, read_count: u64) -> bool {
        self.stage.get() == LinkStage::Open && self.socket_read_count.get() == read_count
    }

    fn on_paused_by_server(&self) {
        self.server_pause_seen_at.set(Some(Instant::now()));
    }

    fn on_killed_upstream(&self) {
        self.abort("the upstream did not answer on this link");
    }
}
