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

use super::cluster::stream::{LentStream, Stream};
use super::deferred::{Batching, Deferred};
use super::dial::{DialError, Dialled};
use super::lost::Trail;
use super::replaced::{DEMOTED, may_refuse_writes};
use super::scripts::ScriptSupport;
use super::socket::{Reader, Writer};
use super::stuck::{Alarm, Silence};
use super::turn::gives_way;
use crate::observe::fault::{Fault, caught};
use crate::protocol::reply::ReplyScanner;
use crate::protocol::script_error::is_read_only;

/// Unwritten request bytes at which sessions stop adding to a link.
pub const BACKLOG_MAX: usize = 1 << 20;
/// A buffer that grew beyond this size is freed once it is empty.
const BUFFER_KEPT: usize = 64 << 10;
/// A link that carries a reply larger than this accepts no new requests.
const BIG_REPLY: u64 = 1 << 20;
/// The reason reported for pending replies after a panic in the link's task.
const FAULT: &str = "an internal error closed the link to the upstream";
/// Maximum reads before the link yields, so that one busy link cannot starve the others.
const READS_PER_TURN: usize = 4;

/// Receives the replies to requests sent on a link.
pub trait Sink {
    /// Delivers the next reply bytes, in which `completed` replies end. Must not send on a link.
    fn deliver(&self, bytes: &[u8], ended: u32);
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
    fn is_kept_waiting(&self) {}
    /// Called when `replies` pending replies will never arrive. `is_partial` means that the first was partly delivered.
    fn lost(&self, replies: u32, cut: bool, why: &Loss);
}

/// Why pending replies will not arrive.
#[derive(Clone, Debug)]
pub enum Loss {
    /// The requests were never sent, so a retry is safe.
    NotSent(Rc<str>),
    /// The requests were sent, and may or may not have run.
    Unknown(Rc<str>),
    /// The upstream rejected the link with this error line (`-…` without CRLF).
    Refused(Rc<[u8]>),
}

/// Receives the RESP3 pushes of a link that serves a single connection.
pub trait Hears {
    /// Receives one complete push frame.
    fn hear(&self, push: Vec<u8>);
    /// Called when the link has closed.
    fn ended(&self);
}

struct Owed {
    sink: Rc<dyn Sink>,
    replies: u32,
}

/// How an established link ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkEnded {
    /// No replies were pending, or Lockgate closed the link itself.
    Quietly,
    /// The link broke with replies pending.
    Owing,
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
    owed: RefCell<VecDeque<Owed>>,
    owed_replies: Cell<u64>,
    waker: RefCell<Option<Waker>>,
    last_used: Cell<Instant>,
    /// The time of the last read, if that read ended in the middle of a reply.
    stalled_since: Cell<Option<Instant>>,
    given_up: Cell<Option<&'static str>>,
    /// When the upstream was last found to have paused this link's requests.
    held: Cell<Option<Instant>>,
    alarm: Rc<Alarm>,
    silence: Silence,
    is_stuck: Cell<bool>,
    /// The link was opened while the upstream was busy, so the IDs needed to kill it are unknown.
    is_stopgap: Cell<bool>,
    /// `INFO replication` has identified the master behind this link.
    has_met_master: Cell<bool>,
    scripts: ScriptSupport,
    /// The number of successful socket reads.
    heard: Cell<u64>,
    trail: RefCell<Option<Rc<Trail>>>,
    /// Notified when the connection attempt succeeds or fails.
    settled: Notify,
    refusal: RefCell<Option<Rc<[u8]>>>,
    /// Sessions that wait until the backlog is written.
    waiting_for_room: RefCell<Vec<Waker>>,
    /// Set if the link has no socket, and routes to the nodes of a cluster instead.
    stream: Option<LentStream>,
    hears: Option<Rc<dyn Hears>>,
    is_left: Cell<bool>,
    /// The link's `CLIENT ID` on the upstream.
    upstream_id: Cell<u64>,
    run_id: RefCell<Option<Rc<[u8]>>>,
}

impl Link {
    /// Creates a link that is still connecting. Requests sent meanwhile are buffered.
    pub fn connecting(alarm: &Rc<Alarm>) -> Rc<Link> {
        Rc::new(Link::new(alarm, LinkStage::Connecting, None, None))
    }

    /// Like `connecting`, for a link that serves one connection and passes pushes to `push_listener`.
    pub fn connecting_for_one(alarm: &Rc<Alarm>, hears: Rc<dyn Hears>) -> Rc<Link> {
        Rc::new(Link::new(alarm, LinkStage::Connecting, None, Some(hears)))
    }

    /// Creates a link that routes to all nodes of a cluster through `stream`.
    pub fn over(alarm: &Rc<Alarm>, stream: LentStream) -> Rc<Link> {
        Rc::new(Link::new(alarm, LinkStage::Open, Some(stream), None))
    }

    fn new(alarm: &Rc<Alarm>, stage: LinkStage, stream: Option<LentStream>, hears: Option<Rc<dyn Hears>>) -> Link {
        Link {
            stage: Cell::new(stage),
            retired: Cell::new(false),
            needs_auth: Cell::new(false),
            was_read_only: Cell::new(false),
            out: RefCell::default(),
            deferred: Cell::new(None),
            batching: Cell::new(Batching::Unknown),
            owed: RefCell::default(),
            owed_replies: Cell::new(0),
            waker: RefCell::new(None),
            last_used: Cell::new(Instant::now()),
            stalled_since: Cell::new(None),
            given_up: Cell::new(None),
            held: Cell::new(None),
            heard: Cell::new(0),
            has_met_master: Cell::new(false),
            scripts: ScriptSupport::default(),
            alarm: alarm.clone(),
            silence: Silence::default(),
            is_stuck: Cell::new(false),
            is_stopgap: Cell::new(false),
            trail: RefCell::new(None),
            settled: Notify::new(),
            refusal: RefCell::new(None),
            waiting_for_room: RefCell::default(),
            stream,
            hears,
            is_left: Cell::new(false),
            upstream_id: Cell::new(0),
            run_id: RefCell::new(None),
        }
    }

    /// The cluster stream behind this link, if it has one.
    pub fn stream(&self) -> Option<&Rc<Stream>> {
        self.stream.as_deref()
    }

    /// The receiver of pushes, unless the link is detached.
    pub fn hears(&self) -> Option<&Rc<dyn Hears>> {
        self.hears.as_ref().filter(|_| !self.is_left.get())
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
    pub async fn is_settled(&self) {
        let settled = self.settled.notified();
        if self.stage.get() == LinkStage::Connecting {
            settled.await;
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
    pub fn owed_replies(&self) -> u64 {
        self.stream.as_ref().map_or(self.owed_replies.get(), |stream| stream.owed() as u64)
    }

    /// When a request was last written to the socket.
    pub fn last_used(&self) -> Instant {
        self.last_used.get()
    }

    /// Aborts the link if a reply has stalled midway for `limit`. A reply that has not started has no limit, because its command may be
    /// slow.
    pub fn give_up_if_stalled(&self, limit: Duration) {
        if self.stalled_since.get().is_some_and(|since| since.elapsed() > limit) {
            self.give_up("the upstream stopped in the middle of a reply");
        }
    }

    /// Closes the link immediately. Its pending replies are lost.
    pub fn give_up(&self, why: &'static str) {
        self.given_up.set(Some(why));
        self.wake();
    }

    /// The link that carries the next command on `key`: this one, or a link to a cluster node.
    pub fn towards(self: &Rc<Self>, key: &[u8]) -> Option<Rc<Link>> {
        match &self.stream {
            Some(stream) => stream.towards(key).map(|(_, link)| link),
            None => Some(self.clone()),
        }
    }

    /// Whether `INFO replication` has identified the master behind this link.
    pub fn has_met_master(&self) -> bool {
        self.has_met_master.get()
    }

    pub fn meets_master(&self) {
        self.has_met_master.set(true);
    }

    /// What is known about running lock scripts on this link.
    pub fn scripts(&self) -> &ScriptSupport {
        &self.scripts
    }

    /// The number of socket reads. If it is unchanged, nothing has arrived.
    pub fn heard(&self) -> u64 {
        self.heard.get()
    }

    /// Whether the link is connected and has read nothing since `read_count`.
    pub fn is_silent_since(&self, heard: u64) -> bool {
        self.stage.get() == LinkStage::Open && self.heard.get() == heard
    }

    /// Whether replies are pending and none has arrived for a while. New requests prefer another link.
    pub fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }

    /// Runs one periodic check of whether the link is stuck. Returns `true` if replies are pending.
    pub fn look_for_silence(&self) -> bool {
        let owes = self.owed_replies.get() > 0;
        let is_open = self.stage.get() == LinkStage::Open;
        self.is_stuck.set(self.silence.looked_at(owes && is_open, self.heard.get()));
        if self.is_stuck.get() {
            self.keeps_waiting();
        }
        owes
    }

    fn keeps_waiting(&self) {
        self.owed.borrow().iter().for_each(|owed| owed.sink.is_kept_waiting());
    }

    /// Retires a link that was opened while the upstream was busy, so that its replacement can learn the client ID and run ID.
    pub fn retire_if_stopgap(&self) {
        if self.is_stopgap.take() {
            self.retire();
        }
    }

    /// Records that the upstream has paused this link's requests (`CLIENT PAUSE`), so the link is not lost.
    pub fn is_held_upstream(&self) {
        self.held.set(Some(Instant::now()));
    }

    /// Whether `mark_held_upstream` was called at or after `moment`.
    pub fn was_held_upstream_since(&self, moment: Instant) -> bool {
        self.held.get().is_some_and(|said| said >= moment)
    }

    /// Reports an overdue reply to a request sent at `read_count`. If nothing has arrived since, the link is retired, because its requests
    /// may be lost or run late. A link that was only slow still delivers all replies.
    pub fn doubt(self: &Rc<Self>, heard: u64) {
        if self.is_silent_since(heard)
            && let Some(trail) = self.trail.borrow().as_ref()
        {
            self.retire();
            trail.is_doubted(self, heard);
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
        let mut owed = self.owed.borrow_mut();
        match owed.back_mut() {
            Some(last) if Rc::ptr_eq(&last.sink, sink) && last.replies < u32::MAX / 2 => last.replies += replies,
            _ => owed.push_back(Owed { sink: sink.clone(), replies }),
        }
        if self.owed_replies.get() == 0 {
            self.alarm.something_is_owed();
        }
        self.owed_replies.set(self.owed_replies.get() + u64::from(replies));
        if was_empty {
            self.wake();
        }
    }

    /// Sends one of Lockgate's own commands. In a cluster, it fails immediately instead of waiting for an unavailable node.
    pub fn send_hurried(&self, request: &[u8], sink: &Rc<dyn Sink>) {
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
    pub fn leaves_its_owner(&self) {
        self.is_left.set(true);
        self.give_up("its connection has ended");
    }

    /// Stops accepting requests. Pending replies are still delivered, and then the link closes.
    pub fn retire(&self) {
        self.send_deferred();
        self.retired.set(true);
        // Stuck-link detection skips retired links, so sinks must start their own failure detection.
        self.keeps_waiting();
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
        dialled: impl Future<Output = Result<Dialled, DialError>>,
        scratch: Rc<RefCell<Box<[u8]>>>,
    ) -> Result<LinkEnded, DialError> {
        let dialled = match caught(dialled).await.unwrap_or_else(|Fault| Err(DialError::Unreachable(FAULT.into()))) {
            Ok(dialled) => dialled,
            Err(error) => {
                let loss = error.loss();
                if let Loss::Refused(line) = &loss {
                    self.refusal.replace(Some(line.clone()));
                }
                self.close(&loss);
                self.settled.notify_waiters();
                return Err(error);
            }
        };
        self.stage.set(LinkStage::Open);
        self.settled.notify_waiters();
        self.needs_auth.set(dialled.needs_auth);
        self.is_stopgap.set(dialled.is_busy);
        self.upstream_id.set(dialled.upstream_id);
        self.run_id.replace(dialled.run_id);
        self.trail.replace(dialled.trail);
        let mut wire = Wire { is_master_only: dialled.is_master_only, ..Wire::new(dialled.reader, dialled.writer) };
        let ended = caught(std::future::poll_fn(|cx| self.poll(cx, &mut wire, &scratch))).await;
        if let Some(trail) = self.trail.borrow().as_ref().filter(|_| self.owed_replies.get() > 0) {
            trail.is_lost();
        }
        let is_owing = self.owed_replies.get() > 0 && !self.retired.get() && self.given_up.get().is_none();
        match ended {
            Ok(why) => self.close_cut(&Loss::Unknown(why), !wire.scanner.is_at_boundary()),
            Err(Fault) => {
                tracing::error!(
                    "internal error closed a shared upstream link; other links are unaffected; please report this \
                     with the panic above"
                );
                // After a panic, it is unknown how much of the first reply was delivered.
                self.close_cut(&Loss::Unknown(FAULT.into()), true);
                return Ok(LinkEnded::Quietly);
            }
        }
        Ok(if is_owing { LinkEnded::Owing } else { LinkEnded::Quietly })
    }

    fn poll(&self, cx: &mut Context<'_>, wire: &mut Wire, scratch: &RefCell<Box<[u8]>>) -> Poll<Rc<str>> {
        // Remove the waker while sending the deferred request: it is written below and needs no further poll.
        let waker = self.waker.take().filter(|waker| waker.will_wake(cx.waker()));
        self.send_deferred();
        self.waker.replace(waker.or_else(|| Some(cx.waker().clone())));
        if let Some(why) = self.given_up.get() {
            return Poll::Ready(why.into());
        }
        if let Err(error) = self.write(cx, wire) {
            return Poll::Ready(format!("could not write to the upstream: {error}").into());
        }
        if self.retired.get() && self.owed.borrow().is_empty() {
            return Poll::Ready("retired".into());
        }
        for _ in 0..READS_PER_TURN {
            if self.must_pause(cx, wire) {
                self.stalled_since.set(None);
                return Poll::Pending;
            }
            let mut buffer = scratch.borrow_mut();
            let n = match wire.reader.poll_read(cx, &mut buffer) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => return Poll::Ready("the upstream closed the link".into()),
                Poll::Ready(Ok(n)) => n,
                Poll::Ready(Err(error)) => {
                    return Poll::Ready(format!("the link to the upstream broke: {error}").into());
                }
            };
            self.heard.set(self.heard.get() + 1);
            self.is_stuck.set(false);
            let outcome = self.distribute(wire, &buffer[..n]);
            drop(buffer);
            self.stalled_since.set((!wire.scanner.is_at_boundary()).then(Instant::now));
            for sink in wire.touched.drain(..) {
                sink.flush();
            }
            if let Err(why) = outcome {
                return Poll::Ready(why);
            }
            if self.retired.get() && self.owed.borrow().is_empty() {
                return Poll::Ready("retired".into());
            }
        }
        gives_way(cx);
        Poll::Pending
    }

    /// Writes as much of the backlog as the socket accepts.
    fn write(&self, cx: &mut Context<'_>, wire: &mut Wire) -> std::io::Result<()> {
        let mut out = self.out.borrow_mut();
        while wire.written < out.len() {
            match wire.writer.try_write(&out[wire.written..]) {
                Ok(n) => wire.written += n,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    if wire.writer.poll_writable(cx)?.is_pending() {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if wire.written == out.len() {
            if !out.is_empty() {
                self.last_used.set(Instant::now());
            }
            wire.written = 0;
            out.clear();
            if out.capacity() > BUFFER_KEPT {
                *out = Vec::new();
            }
        } else if wire.written >= BUFFER_KEPT {
            out.drain(..wire.written);
            wire.written = 0;
        }
        let has_room = out.len() - wire.written < BACKLOG_MAX / 2;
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
    fn must_pause(&self, cx: &mut Context<'_>, wire: &Wire) -> bool {
        if wire.scanner.is_at_boundary() {
            return false;
        }
        let owed = self.owed.borrow();
        let Some(front) = owed.front() else { return false };
        let is_big = wire.scanner.frame_seen() > BIG_REPLY || wire.scanner.bulk_left() > BIG_REPLY;
        if !is_big {
            return false;
        }
        if !self.retired.replace(true) {
            self.keeps_waiting();
        }
        if front.sink.has_room() || owed.iter().any(|o| !Rc::ptr_eq(&o.sink, &front.sink)) {
            return false;
        }
        front.sink.wake_when_room(cx.waker());
        true
    }

    /// Whether a `READONLY` error has arrived since the last call.
    pub(super) fn take_read_only(&self) -> bool {
        self.was_read_only.take()
    }

    fn distribute(&self, wire: &mut Wire, mut bytes: &[u8]) -> Result<(), Rc<str>> {
        let mut owed = self.owed.borrow_mut();
        let may_be_demoted = wire.is_master_only && may_refuse_writes(bytes);
        while !bytes.is_empty() {
            if wire.scanner.is_at_boundary() && bytes[0] == b'>' {
                wire.is_in_push = true;
            }
            if wire.is_in_push {
                let (n, head) = wire.scanner.next(bytes).map_err(|error| Rc::from(error.to_string()))?;
                wire.is_in_push = head.is_none();
                // Clients neither subscribe nor track keys on a shared link, so a push without a listener is dropped.
                if let Some(hears) = &self.hears {
                    wire.push.extend_from_slice(&bytes[..n]);
                    if head.is_some() {
                        hears.hear(std::mem::take(&mut wire.push));
                    }
                }
                bytes = &bytes[n..];
                continue;
            }
            let Some(front) = owed.front_mut() else {
                return Err("the upstream sent an unexpected reply".into());
            };
            // With a listener, scan one reply at a time, because a push may arrive between two replies.
            let is_refused = may_be_demoted && wire.scanner.is_at_boundary() && is_read_only(bytes);
            let most = if self.hears.is_some() || may_be_demoted { 1 } else { front.replies };
            let scan = wire
                .scanner
                .scan(bytes, most)
                .map_err(|error| Rc::from(format!("invalid reply from the upstream: {error}")))?;
            let (reply, rest) = bytes.split_at(scan.consumed);
            #[cfg(test)]
            crate::observe::fault::failpoint::pass("a shared link");
            if is_read_only(reply) {
                self.was_read_only.set(true);
            }
            if is_refused && scan.frames == 1 {
                // The next link asks the server for its role, and requests are held until there is a master.
                front.sink.lost(1, false, &Loss::NotSent(DEMOTED.into()));
                self.retired.set(true);
            } else {
                front.sink.deliver(reply, scan.frames);
                if !wire.scanner.is_at_boundary() {
                    front.sink.note_partial_reply();
                }
            }
            front.replies -= scan.frames;
            self.owed_replies.set(self.owed_replies.get() - u64::from(scan.frames));
            bytes = rest;
            if front.replies == 0 {
                wire.touched.extend(owed.pop_front().map(|o| o.sink));
            } else {
                wire.touched.push(front.sink.clone());
            }
        }
        if may_be_demoted {
            owed.iter().for_each(|owed| owed.sink.is_kept_waiting());
        }
        Ok(())
    }

    fn close(&self, why: &Loss) {
        self.close_cut(why, false);
    }

    fn close_cut(&self, why: &Loss, mut cut: bool) {
        self.stage.set(LinkStage::Closed);
        self.out.take();
        self.owed_replies.set(0);
        for owed in self.owed.take() {
            // Notify every sink, even if an earlier one panics.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                owed.sink.lost(owed.replies, cut, why);
                owed.sink.flush();
            }));
            cut = false;
        }
        for waker in self.waiting_for_room.take() {
            waker.wake();
        }
    }
}

struct Wire {
    reader: Reader,
    writer: Writer,
    scanner: ReplyScanner,
    /// The number of bytes of the link's `out` buffer that are already written.
    written: usize,
    touched: Vec<Rc<dyn Sink>>,
    /// A push frame is being read. It is dropped unless the link has a listener.
    is_in_push: bool,
    push: Vec<u8>,
    /// See [`Dialled::is_master_only`].
    is_master_only: bool,
}

impl Wire {
    fn new(reader: Reader, writer: Writer) -> Wire {
        Wire {
            reader,
            writer,
            scanner: ReplyScanner::new(),
            written: 0,
            touched: Vec::new(),
            is_in_push: false,
            push: Vec::new(),
            is_master_only: false,
        }
    }
}
