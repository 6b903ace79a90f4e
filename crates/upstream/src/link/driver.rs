//! The task of a shared link: writes the requests, and delivers each reply to the sender of its request.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use tokio::time::Instant;

use super::sink::{ReplyLoss, ReplySink};
use super::{BACKLOG_MAX_BYTES, Link, LinkStage};
use crate::client_scripts::CallOutcome;
use crate::connect::{ConnectError, ConnectResult, ConnectedLink};
use crate::links::MASTER_CHANGED_MESSAGE;
use crate::transport::budget::yield_to_other_tasks;
use crate::transport::socket::{Reader, Writer};
use crate::wire::may_contain_readonly_error;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_resp::protocol::script_error::is_read_only_error;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};

/// A shared link that receives a reply larger than this stops accepting new requests.
const LARGE_REPLY_BYTES: u64 = 1 << 20;
const LINK_PANIC_MESSAGE: &str = "an internal error closed the link to the upstream";
/// Maximum socket reads before the link's task yields, so that one busy link cannot starve the others.
const READS_PER_POLL: usize = 4;
const MASTER_DEMOTED_MESSAGE: &str = "the master has become a replica";

impl Link {
    /// Connects and runs the link until it closes. Returns whether the link broke with pending replies, or `None` if it never connected.
    /// `scratch` is the worker's read buffer.
    pub(crate) async fn run_until_closed(
        self: Rc<Self>,
        connected: impl Future<Output = ConnectResult>,
        scratch: Rc<RefCell<Box<[u8]>>>,
    ) -> Option<bool> {
        let on_panic = |Panicked| Err(ConnectError::Unreachable(LINK_PANIC_MESSAGE.into()));
        let connected = catch_panic(connected).await.unwrap_or_else(on_panic);
        let connected = connected.map_err(|error| self.fail_connect(error)).ok()?;
        self.client_scripts.iter().for_each(|scripts| scripts.on_connected(connected.run_id.as_deref()));
        self.server_run_id.replace(connected.run_id);
        self.opened_in.get_or_init(|| (connected.identity.epoch_name, Instant::now()));
        if self.required_epoch.take().is_some_and(|epoch| !self.leads_to(&epoch)) {
            self.fail_connect(ConnectError::Unreachable(MASTER_CHANGED_MESSAGE.into()));
            return None;
        }
        self.stage.set(LinkStage::Open);
        self.connect_finished.notify_waiters();
        self.opened_while_busy.set(connected.is_server_busy);
        self.client_id.set(connected.client_id);
        self.kill_handle.replace(connected.kill_handle);
        self.may_stall_pipelines.set(connected.may_stall_pipelines);
        let ConnectedLink { reader, writer, requires_master, .. } = connected;
        let scanner = ReplyScanner::new();
        let sinks_to_flush = Vec::new();
        let partial_push_frame = Vec::new();
        let mut io = LinkIo {
            reader,
            writer,
            scanner,
            sinks_to_flush,
            is_reading_push: false,
            partial_push_frame,
            requires_master,
            first_write_at: None,
            is_idle: true,
        };
        let ended = catch_panic(std::future::poll_fn(|cx| self.poll_io(cx, &mut io, &scratch))).await;
        if let Some(kill_handle) = self.kill_handle.borrow().as_ref().filter(|_| self.pending_replies.get() > 0) {
            kill_handle.mark_lost();
        }
        let had_pending = self.pending_replies.get() > 0 && !self.is_retired.get() && self.abort_reason.get().is_none();
        match ended {
            Ok(why) => self.close(&ReplyLoss::Unknown(why), !io.scanner.is_between_frames()),
            Err(Panicked) => {
                tracing::error!(
                    "internal error closed a shared upstream link; other links are unaffected; please report this \
                     with the panic above"
                );
                // The panic may have interrupted a reply, so report the first pending reply as partly delivered.
                self.close(&ReplyLoss::Unknown(LINK_PANIC_MESSAGE.into()), true);
                return Some(false);
            }
        }
        Some(had_pending)
    }

    pub(crate) fn notify_closed(&self) {
        if let Some(push_listener) = self.push_listener.as_ref().filter(|_| !self.is_client_gone.get()) {
            push_listener.on_push(None);
        }
    }

    fn fail_connect(&self, error: ConnectError) {
        let loss = match error {
            ConnectError::Unreachable(why) => ReplyLoss::NotSent(why),
            ConnectError::Refused(line) => ReplyLoss::Refused(self.handshake_error.get_or_init(|| line).clone()),
        };
        self.close(&loss, false);
        self.connect_finished.notify_waiters();
    }

    fn poll_io(&self, cx: &mut Context<'_>, io: &mut LinkIo, scratch: &RefCell<Box<[u8]>>) -> Poll<Rc<str>> {
        // Sending the deferred request would wake this task needlessly, as the request is written below. Remove the waker meanwhile.
        let waker = self.waker.take().filter(|waker| waker.will_wake(cx.waker()));
        if self.is_deferred_due() {
            self.send_deferred();
        }
        self.send_trailing();
        self.waker.replace(waker.or_else(|| Some(cx.waker().clone())));
        if let Some(why) = self.abort_reason.get() {
            return Poll::Ready(why.into());
        }
        if let Err(error) = self.write_backlog(cx, io) {
            return Poll::Ready(format!("could not write to the upstream: {error}").into());
        }
        if self.is_retired.get() && self.pending_by_sink.borrow().is_empty() {
            return Poll::Ready("retired".into());
        }
        for _ in 0..READS_PER_POLL {
            if self.apply_backpressure(cx, io) {
                self.reply_stalled_since.set(None);
                return Poll::Pending;
            }
            let mut buffer = scratch.borrow_mut();
            let n = match ready!(io.reader.poll_read(cx, &mut buffer)) {
                Ok(0) => return Poll::Ready("the upstream closed the link".into()),
                Ok(n) => n,
                Err(error) => return Poll::Ready(format!("the link to the upstream broke: {error}").into()),
            };
            self.socket_read_count.set(self.socket_read_count.get() + 1);
            self.is_stuck.set(false);
            if let Some(written_at) = io.first_write_at.take() {
                let round_trip = written_at.elapsed();
                self.script_support
                    .round_trip_min
                    .update(|min| Some(min.map_or(round_trip, |min| min.min(round_trip))));
            }
            let outcome = self.distribute_replies(io, &buffer[..n]);
            drop(buffer);
            io.is_idle = self.pending_replies.get() == 0;
            self.reply_stalled_since.set((!io.scanner.is_between_frames()).then(Instant::now));
            io.sinks_to_flush.drain(..).for_each(|sink| sink.flush());
            if let Err(why) = outcome {
                return Poll::Ready(why);
            }
            if self.is_deferred_due() {
                self.wake();
            }
            if self.is_retired.get() && self.pending_by_sink.borrow().is_empty() {
                return Poll::Ready("retired".into());
            }
        }
        yield_to_other_tasks(cx);
        Poll::Pending
    }

    /// Writes as many buffered request bytes as the socket accepts.
    fn write_backlog(&self, cx: &mut Context<'_>, io: &mut LinkIo) -> std::io::Result<()> {
        let mut out = self.out.borrow_mut();
        let had_backlog = out.len() > 0;
        // The clock is read first, because the server may run, and answer, before the write returns.
        let now = had_backlog.then(Instant::now);
        out.poll_flush(&io.writer, cx)?;
        if had_backlog && std::mem::take(&mut io.is_idle) {
            io.first_write_at = now;
        }
        if had_backlog && out.len() == 0 {
            self.last_used.set(now);
        }
        let has_room = out.len() < BACKLOG_MAX_BYTES / 2;
        drop(out);
        if has_room && !self.blocked_writers.borrow().is_empty() {
            self.blocked_writers.take().into_iter().for_each(Waker::wake);
        }
        Ok(())
    }

    /// Stops new requests on a shared link that is receiving a large reply. Returns `true` if reading should pause, because the receiver of
    /// that reply is full and no other receiver has a reply pending.
    fn apply_backpressure(&self, cx: &mut Context<'_>, io: &LinkIo) -> bool {
        if io.scanner.is_between_frames() {
            return false;
        }
        let pending = self.pending_by_sink.borrow();
        let Some(front) = pending.front() else { return false };
        let is_big = io.scanner.frame_bytes_scanned() > LARGE_REPLY_BYTES || io.scanner.bulk_left() > LARGE_REPLY_BYTES;
        if !is_big {
            return false;
        }
        // A single client's link is not retired: it delays nobody else, and closing it would end that client's tracking.
        if self.push_listener.is_none() && !self.is_retired.replace(true) {
            self.notify_reply_delayed();
        }
        if front.sink.has_room() || pending.iter().any(|other| !Rc::ptr_eq(&other.sink, &front.sink)) {
            return false;
        }
        front.sink.wake_when_room(cx.waker());
        true
    }

    fn distribute_replies(&self, io: &mut LinkIo, mut bytes: &[u8]) -> Result<(), Rc<str>> {
        let mut pending = self.pending_by_sink.borrow_mut();
        let may_be_demoted = io.requires_master && may_contain_readonly_error(bytes);
        while !bytes.is_empty() {
            io.is_reading_push |= io.scanner.is_between_frames() && bytes[0] == b'>';
            if io.is_reading_push {
                let (n, head) = io.scanner.next(bytes).map_err(|error| Rc::from(error.to_string()))?;
                io.is_reading_push = head.is_none();
                // Drop the push if the link has no listener: clients neither subscribe nor track keys on a shared link.
                if let Some(push_listener) = &self.push_listener {
                    io.partial_push_frame.extend_from_slice(&bytes[..n]);
                    if head.is_some() {
                        push_listener.on_push(Some(std::mem::take(&mut io.partial_push_frame)));
                    }
                }
                bytes = &bytes[n..];
                continue;
            }
            let Some(front) = pending.front_mut() else {
                return Err("the upstream sent an unexpected reply".into());
            };
            if std::mem::take(&mut front.awaits_exec) && !ends_transaction(bytes) {
                return Err("the upstream has refused to end a transaction".into());
            }
            if let Some((calls, scripts)) = front.text_calls.take().zip(self.client_scripts.as_ref()) {
                scripts.settle(&calls, CallOutcome::of_reply(bytes));
            }
            // With a push listener, scan one reply at a time, because a push may arrive between two replies.
            let is_refused = may_be_demoted && io.scanner.is_between_frames() && is_read_only_error(bytes);
            let max_replies = if self.push_listener.is_some() || may_be_demoted { 1 } else { front.count };
            let invalid = |error| Rc::from(format!("invalid reply from the upstream: {error}"));
            let scan = io.scanner.scan(bytes, max_replies).map_err(invalid)?;
            let (reply, rest) = bytes.split_at(scan.consumed_bytes);
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("a shared link");
            if is_read_only_error(reply) {
                self.saw_readonly_error.set(true);
            }
            if is_refused && scan.complete_frames == 1 {
                // The demoted master rejected the write. Report it as unsent, so that it is retried once a new link finds a master.
                front.sink.on_replies_lost(1, false, &ReplyLoss::NotSent(MASTER_DEMOTED_MESSAGE.into()));
                self.is_retired.set(true);
            } else {
                front.sink.deliver(reply, scan.complete_frames);
                if !io.scanner.is_between_frames() {
                    front.sink.note_partial_reply();
                }
            }
            front.count -= scan.complete_frames;
            self.pending_replies.set(self.pending_replies.get() - u64::from(scan.complete_frames));
            bytes = rest;
            if front.count == 0 {
                io.sinks_to_flush.extend(pending.pop_front().map(|done| done.sink));
            } else {
                io.sinks_to_flush.push(front.sink.clone());
            }
        }
        if may_be_demoted {
            pending.iter().for_each(|pending| pending.sink.on_reply_delayed());
        }
        Ok(())
    }

    /// Closes the link and reports all pending replies as lost. `is_partial` means that the first of them was partly delivered.
    fn close(&self, why: &ReplyLoss, mut is_partial: bool) {
        self.stage.set(LinkStage::Closed);
        self.out.take();
        self.pending_replies.set(0);
        for pending in self.pending_by_sink.take() {
            // Notify every sink, even if an earlier one panics.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                pending.sink.on_replies_lost(pending.count, is_partial, why);
                pending.sink.flush();
            }));
            is_partial = false;
        }
        self.blocked_writers.take().into_iter().for_each(Waker::wake);
        self.send_deferred();
        self.send_trailing();
    }
}

/// Whether no transaction is open after the reply to `EXEC` that begins with `start`.
fn ends_transaction(start: &[u8]) -> bool {
    let is_like = |error: &[u8]| start.iter().zip(error).all(|(one, other)| one == other);
    start[0] != b'-' || is_like(b"-EXECABORT") || is_like(b"-ERR EXEC without MULTI")
}

struct LinkIo {
    reader: Reader,
    writer: Writer,
    scanner: ReplyScanner,
    sinks_to_flush: Vec<Rc<dyn ReplySink>>,
    /// A RESP3 push frame is being read. The frame is dropped unless the link has a push listener.
    is_reading_push: bool,
    partial_push_frame: Vec<u8>,
    requires_master: bool,
    /// Every request that was written has its reply.
    is_idle: bool,
    /// When the link stopped being idle, until its next read.
    first_write_at: Option<Instant>,
}
