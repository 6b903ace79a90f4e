//! A dedicated link: an upstream connection that one client session uses exclusively, for example while it is subscribed or blocked.

use std::io;
use std::rc::Weak;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use crate::client_scripts::{CallOutcome, LinkScripts};
use crate::connect::{ConnectedLink, LinkHolder, LinkKey};
use crate::epoch::Epoch;
use crate::transport::write_buffer::WriteBuffer;
use crate::wire::may_contain_readonly_error;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_resp::protocol::script_error::is_read_only_error;

/// Size limit of a reply that `read_frame` buffers.
const FRAME_MAX_BYTES: usize = 16 << 20;
const READ_MAX_BYTES: usize = 4096;

/// Follows the failovers of a dedicated link's server. A `READONLY` error shows that the server is no longer the master.
pub(crate) trait FailoverObserver {
    /// Counts the servers that have answered at the link's address, and their restarts.
    fn run_number(&self) -> u64;
    /// Whether the master has moved away from the server that had this run number, while that may still answer.
    fn has_master_moved(&self, run_number: u64) -> bool;
    /// Remembers a `READONLY` error until the next call of `handle_readonly_errors`.
    fn record_readonly_error(&self);
    /// Requests a topology refresh if any link has received `READONLY`. With Sentinel, also stops using all links to the server.
    fn handle_readonly_errors(&self);
}

/// A connection that one session uses exclusively. The session keeps track of pending replies.
pub struct DedicatedLink {
    pub(crate) failover: Weak<dyn FailoverObserver>,
    /// The run number of the server when the link opened.
    opened_in_run: u64,
    key: LinkKey,
    connection: ConnectedLink,
    out: WriteBuffer,
    pub scanner: ReplyScanner,
    /// A request has been sent since the link was taken from the pool.
    has_sent_request: bool,
    is_broken: bool,
    /// Bytes that were read beyond the last returned frame.
    read_ahead: Vec<u8>,
    /// The link's share of the `links.own_max` limit; `None` if the link is idle or exempt from that limit.
    pub(crate) permit: Option<DedicatedLinkPermit>,
    /// In a cluster: the index of the master that the link was opened to block on. It keeps its connection to that master.
    pub(crate) master: Option<usize>,
}

impl DedicatedLink {
    pub(crate) fn new(
        key: LinkKey,
        connection: ConnectedLink,
        permit: Option<DedicatedLinkPermit>,
        failover: Weak<dyn FailoverObserver>,
    ) -> Self {
        let (out, scanner, has_sent_request, is_broken, read_ahead) = Default::default();
        DedicatedLink {
            opened_in_run: failover.upgrade().map_or(0, |failover| failover.run_number()),
            failover,
            key,
            connection,
            out,
            scanner,
            has_sent_request,
            is_broken,
            read_ahead,
            permit,
            master: None,
        }
    }

    /// Whether the link may lead to the master of `epoch`. A relay link has not asked its server for a run ID.
    pub fn leads_to(&self, epoch: &Epoch) -> bool {
        match &self.connection.run_id {
            Some(run_id) => epoch.identity.may_have_run_id(run_id),
            None => self.failover.upgrade().is_some_and(|failover| !failover.has_master_moved(self.opened_in_run)),
        }
    }

    /// Whether `replies` may contain a `READONLY` error, which shows that the master named by the Sentinels has become a replica.
    pub fn may_show_demotion(&self, replies: &[u8]) -> bool {
        self.connection.requires_master && may_contain_readonly_error(replies)
    }

    /// If `reply` is a `READONLY` error, stops using all links to this server and returns `true`.
    pub fn handle_demotion(&self, reply: &[u8]) -> bool {
        let Some(owner) = self.failover.upgrade().filter(|_| is_read_only_error(reply)) else { return false };
        owner.record_readonly_error();
        owner.handle_readonly_errors();
        true
    }

    pub(crate) fn key(&self) -> &LinkKey {
        &self.key
    }

    /// Records the link's new user, database and protocol after `AUTH`, `SELECT` or `HELLO`.
    pub fn set_key(&mut self, key: LinkKey) {
        self.connection.scripts.iter_mut().for_each(|scripts| scripts.set_identity(key.identity.clone()));
        self.key = key;
    }

    /// Releases the link's permit. The link must have no session and no pending replies.
    pub(crate) fn mark_idle(&mut self) {
        self.has_sent_request = false;
        self.connection.scripts.iter().for_each(LinkScripts::forget_sent);
        self.permit = None;
    }

    /// Says who a cluster's link opens its links to the nodes for.
    pub(crate) fn set_holder(&self, holder: LinkHolder) {
        self.connection.node_link_holder.iter().for_each(|current| current.set(holder));
    }

    pub(crate) fn uses_reserve(&self) -> bool {
        self.connection.reached_limit.is_some()
    }

    pub fn client_id(&self) -> u64 {
        self.connection.client_id
    }

    /// Whether the link is still connected and has no unread data. The check may consume a byte, so discard the link on `false`.
    pub(crate) fn check_reusable(&mut self) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        self.read_ahead.is_empty() && self.connection.reader.poll_read(cx, &mut [0]).is_pending()
    }

    pub fn queue_request(&mut self, bytes: &[u8]) {
        self.has_sent_request = true;
        self.out.bytes.extend_from_slice(bytes);
    }

    /// Queues a client's command or its first part. A call by digest gets the script's text if the server may lack it.
    pub fn queue_command(&mut self, command: &[u8]) {
        let with_text = self.connection.scripts.as_ref().and_then(|scripts| scripts.prepare(command));
        self.queue_request(with_text.as_deref().unwrap_or(command));
    }

    /// Whether a call has been given a script's text since [`Self::settle_text_calls`].
    #[inline]
    pub fn has_text_calls(&self) -> bool {
        self.connection.scripts.as_ref().is_some_and(LinkScripts::has_sent)
    }

    /// Reports the worst outcome of the commands since the last report. All must have been answered, and no transaction may be open.
    pub fn settle_text_calls(&self, outcome: CallOutcome) {
        if let Some(scripts) = &self.connection.scripts
            && let Some(calls) = scripts.take_sent()
        {
            scripts.settle(&calls, outcome);
        }
    }

    pub fn unwritten_bytes(&self) -> usize {
        self.out.len()
    }

    /// Writes as much as the socket accepts, and wakes the task when the socket is writable again. A write error is not returned:
    /// `poll_read` first delivers any data that the upstream sent, and then reports the close.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) {
        if self.out.poll_flush(&self.connection.writer, cx).is_err() {
            self.is_broken = true;
            self.out = WriteBuffer::default();
        }
    }

    /// Reads into `buffer` and returns the byte count; 0 once the upstream has closed the link.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let outcome = self.connection.reader.poll_read(cx, buffer);
        self.is_broken |= matches!(&outcome, Poll::Ready(Ok(0) | Err(_)));
        if matches!(&outcome, Poll::Ready(Ok(n)) if is_read_only_error(&buffer[..*n]))
            && let Some(owner) = self.failover.upgrade()
        {
            owner.record_readonly_error();
        }
        outcome
    }

    /// Sends one command and returns its raw reply. No other replies may be pending.
    pub async fn request(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.queue_request(request);
        self.read_frame().await
    }

    /// Passes the next reply to `on_chunk` in pieces, with `true` for the last piece. An error reply is instead returned as a whole.
    pub(crate) async fn stream_next_reply(
        &mut self,
        on_chunk: &mut dyn FnMut(&[u8], bool),
    ) -> io::Result<Option<Vec<u8>>> {
        let mut error: Option<Vec<u8>> = None;
        let mut is_push = false;
        let mut chunk = std::mem::take(&mut self.read_ahead);
        loop {
            while !chunk.is_empty() {
                if self.scanner.is_between_frames() {
                    (error, is_push) = ((chunk[0] == b'-').then(Vec::new), chunk[0] == b'>');
                }
                let scan = self.scanner.scan(&chunk, 1).map_err(io::Error::other)?;
                let rest = chunk.split_off(scan.consumed_bytes);
                let piece = std::mem::replace(&mut chunk, rest);
                let is_complete = scan.complete_frames == 1;
                match &mut error {
                    Some(line) => line.extend_from_slice(&piece),
                    // Drop pushes: other connections caused them, and nobody receives them here.
                    None if is_push => {}
                    None => on_chunk(&piece, is_complete),
                }
                if is_complete && !is_push {
                    self.read_ahead = chunk;
                    return Ok(error);
                }
            }
            self.flush_and_read(&mut chunk).await?;
        }
    }

    /// Flushes pending requests, and waits for one read.
    async fn flush_and_read(&mut self, chunk: &mut Vec<u8>) -> io::Result<()> {
        chunk.resize(READ_MAX_BYTES, 0);
        let flush_and_read = |cx: &mut Context<'_>| {
            self.poll_flush(cx);
            self.poll_read(cx, chunk)
        };
        let n = std::future::poll_fn(flush_and_read).await?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        chunk.truncate(n);
        Ok(())
    }

    pub(crate) async fn read_frame(&mut self) -> io::Result<Vec<u8>> {
        let mut frame = Vec::new();
        let mut chunk = std::mem::take(&mut self.read_ahead);
        loop {
            let scan = self.scanner.scan(&chunk, 1).map_err(io::Error::other)?;
            frame.extend_from_slice(&chunk[..scan.consumed_bytes]);
            if scan.complete_frames == 1 {
                self.read_ahead = chunk.split_off(scan.consumed_bytes);
                return Ok(frame);
            }
            if frame.len() > FRAME_MAX_BYTES {
                return Err(io::Error::other("a reply is unexpectedly long"));
            }
            self.flush_and_read(&mut chunk).await?;
        }
    }
}

impl Drop for DedicatedLink {
    /// Schedules `CLIENT KILL` only if the link broke. If the client merely disconnected, its requests may still run, as with plain Redis.
    fn drop(&mut self) {
        if let Some(kill_handle) =
            self.connection.kill_handle.take().filter(|_| self.is_broken && self.has_sent_request)
        {
            kill_handle.mark_lost();
        }
    }
}

/// Permission to use one dedicated link. The process has `links.own_max` permits. Released on drop.
#[derive(Debug)]
pub(crate) struct DedicatedLinkPermit(Arc<AtomicUsize>);

impl DedicatedLinkPermit {
    pub(crate) fn try_acquire(in_use: &Arc<AtomicUsize>, max: usize) -> Option<DedicatedLinkPermit> {
        in_use.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < max).then_some(n + 1)).ok()?;
        Some(DedicatedLinkPermit(in_use.clone()))
    }
}

impl Drop for DedicatedLinkPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
