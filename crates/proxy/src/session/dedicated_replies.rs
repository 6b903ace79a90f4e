//! Reads from a session's dedicated link. Replies and pushes go to the client, and replies to Lockgate's internal commands are captured.
//! Reading pauses while Lockgate has to produce a reply itself.

use std::task::{Context, Poll};

use super::connection_state::{ConnectionState, FrameAction, FrameRoute, ReplyRewrite};
use super::dedicated::{BIG_REPLY_BYTES, DedicatedMode, REPLIES_AFTER_BIG_REPLY};
use super::handshake::with_client_id;
use super::{ClientIo, Disconnected, Session};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::client::ClientSubcommand;
use lockgate_resp::protocol::frame;

/// Size limit of a captured reply. `COMMAND DOCS` is the longest one in practice.
const CAPTURE_MAX_BYTES: usize = 16 << 20;
/// Size limit of an array header, including a sign, 19 digits and CR LF.
const ARRAY_HEADER_MAX_BYTES: usize = 24;

/// Data from the dedicated link that has not been fully processed.
#[derive(Default)]
pub(super) struct ReadBuffers {
    /// The reply to an internal command, or one that Lockgate rewrites.
    pub(super) captured: Vec<u8>,
    /// Bytes that follow the position of a due local reply.
    unread: Vec<u8>,
    /// The start of a frame that is still too short to be routed.
    unclassified: Vec<u8>,
    /// The incomplete header line of the `EXEC` reply.
    exec_header: Vec<u8>,
    /// The route of the current frame.
    route: Option<FrameRoute>,
    /// Bytes of the current frame received so far.
    frame_bytes: u64,
    /// The invalidation push to hide from a `NOLOOP` client, because Lockgate writes the key on that client's behalf.
    suppress_invalidation: Option<Box<[u8]>>,
    /// That push has arrived and was hidden.
    was_suppressed: bool,
}

impl ReadBuffers {
    /// Whether no partial data is buffered.
    pub(super) fn is_empty(&self) -> bool {
        self.captured.is_empty()
            && self.unread.is_empty()
            && self.unclassified.is_empty()
            && self.exec_header.is_empty()
    }

    /// Hides the next invalidation of `key`, which Lockgate is about to write for this client on another link.
    pub(super) fn suppress_invalidation(&mut self, key: &[u8]) {
        let mut push = Vec::new();
        frame::push(Resp::V3, 2, &mut push);
        frame::bulk("invalidate", &mut push);
        frame::array(1, &mut push);
        frame::bulk(key, &mut push);
        self.suppress_invalidation = Some(push.into());
        self.was_suppressed = false;
    }

    /// Stops hiding the invalidation. Returns it if it has arrived and was hidden.
    pub(super) fn stop_suppressing(&mut self) -> Option<Box<[u8]>> {
        let expected_push = self.suppress_invalidation.take();
        expected_push.filter(|_| std::mem::take(&mut self.was_suppressed))
    }

    /// Whether the current push, complete or partial, matches the invalidation to hide.
    fn matches_suppressed(&self, rest: &[u8], is_complete: bool) -> bool {
        let Some(expected_push) = self.suppress_invalidation.as_ref().filter(|_| !self.was_suppressed) else {
            return false;
        };
        let seen = self.unclassified.len();
        let is_prefix = expected_push.get(seen..seen + rest.len()).is_some_and(|part| part == rest)
            && expected_push.starts_with(&self.unclassified);
        is_prefix && (!is_complete || expected_push.len() == seen + rest.len())
    }

    fn record_frame_size(&mut self, bytes: usize, completed: u32, big_reply_countdown: &mut u32) {
        self.frame_bytes += bytes as u64;
        if self.frame_bytes > BIG_REPLY_BYTES {
            *big_reply_countdown = REPLIES_AFTER_BIG_REPLY;
        }
        if completed > 0 {
            if self.frame_bytes <= BIG_REPLY_BYTES {
                *big_reply_countdown = big_reply_countdown.saturating_sub(completed);
            }
            self.frame_bytes = 0;
        }
    }
}

impl Session {
    /// Forwards data from the dedicated link to the client, and releases the link when it is no longer needed.
    pub(super) fn poll_dedicated_replies(&mut self, cx: &mut Context<'_>) -> Result<(), Disconnected> {
        if self.dedicated.is_none() {
            return Ok(());
        }
        let scratch = self.worker.router().read_buffer().clone();
        let mut scratch = scratch.borrow_mut();
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.link.poll_flush(cx);
        }
        while let Some(dedicated) = self.dedicated.as_mut() {
            // Backpressure: a slow client's replies stay on the upstream. Flushing the client's output wakes this task.
            if !self.io.is_keeping_up() || dedicated.state.due_command().is_some() {
                break;
            }
            if self.worker.task_budget().replies.yield_if_exhausted(cx) {
                break;
            }
            let unread = std::mem::take(&mut dedicated.buffers.unread);
            if unread.is_empty() {
                match dedicated.link.poll_read(cx, &mut scratch) {
                    Poll::Pending => break,
                    Poll::Ready(Ok(n)) if n > 0 => {
                        self.worker.task_budget().replies.consume(n);
                        dedicated.process_input(&scratch[..n], &self.io, &mut self.big_reply_countdown)?;
                    }
                    // The connection state is lost with the link, as when a direct connection to Redis breaks.
                    Poll::Ready(_) => {
                        self.is_dedicated_link_lost = true;
                        self.io.flush_now();
                        return Err(Disconnected);
                    }
                }
            } else {
                dedicated.process_input(&unread, &self.io, &mut self.big_reply_countdown)?;
            }
            // Publish the state before flushing, so that other clients see it once this client has its reply.
            self.apply_changes();
            self.publish_client_state();
            if !self.io.flush_now() {
                self.io.poll_flush(cx);
            }
        }
        drop(scratch);
        self.apply_changes();
        self.publish_client_state();
        self.release_dedicated_if_idle();
        Ok(())
    }

    /// Runs the local command whose stand-in was reached in the `EXEC` reply, and sends its reply as that element.
    pub(super) async fn run_due_command(&mut self) -> Result<(), Disconnected> {
        let Some(dedicated) = self.dedicated.as_mut() else { return Ok(()) };
        let Some(argv) = dedicated.state.due_command().map(<[_]>::to_vec) else { return Ok(()) };
        let upstream_reply = std::mem::take(&mut dedicated.buffers.captured);
        let args: Vec<&[u8]> = argv.iter().map(|arg| &**arg).collect();
        let mut is_deleted = false;
        let (reply, closes_connection) = match ClientSubcommand::parse(&args) {
            Some(call) => {
                let outcome = self.execute_client_call(call, upstream_reply).await?;
                (outcome.reply, outcome.closes_connection)
            }
            None if self.account.is_some() => {
                let outcome = self.execute_acl(&args);
                (outcome.reply, outcome.deleted_users.iter().any(|name| **name == *self.user()))
            }
            None => {
                is_deleted = self.disconnect_deleted(&args, &upstream_reply);
                (upstream_reply, false)
            }
        };
        // Redis closes a connection after writing its pending output, such as the start of this reply. Without output it stays open.
        if closes_connection && self.dedicated.as_ref().is_none_or(|dedicated| !dedicated.state.is_receiving_replies())
        {
            return self.wait_for_client_close().await;
        }
        self.send_reply(&reply);
        if closes_connection {
            return self.finish_transaction_silently().await;
        }
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.complete_due_command();
        }
        self.apply_changes();
        if is_deleted {
            // The upstream finishes the transaction, and runs nothing after it.
            Box::pin(self.await_pending_replies()).await?;
            self.flush_output().await?;
            return Err(Disconnected);
        }
        Ok(())
    }

    /// Finishes a transaction in which the client closed its own connection. The remaining local commands run, but nothing more is sent to
    /// the client.
    async fn finish_transaction_silently(&mut self) -> Result<(), Disconnected> {
        loop {
            if let Some(dedicated) = self.dedicated.as_mut() {
                dedicated.state.mute();
                dedicated.state.complete_due_command();
            }
            let is_finished = std::future::poll_fn(|cx| {
                if self.poll_must_disconnect(cx) || self.poll_dedicated_replies(cx).is_err() {
                    return Poll::Ready(true);
                }
                match &self.dedicated {
                    Some(dedicated) if dedicated.state.due_command().is_some() => Poll::Ready(false),
                    Some(dedicated) if !dedicated.state.is_between_replies() => Poll::Pending,
                    _ => Poll::Ready(true),
                }
            })
            .await;
            let due = self.dedicated.as_mut().filter(|_| !is_finished).and_then(|dedicated| {
                let argv = dedicated.state.due_command()?.to_vec();
                Some((argv, std::mem::take(&mut dedicated.buffers.captured)))
            });
            let Some((argv, upstream_reply)) = due else { break };
            let args: Vec<&[u8]> = argv.iter().map(|arg| &**arg).collect();
            if let Some(call) = ClientSubcommand::parse(&args) {
                self.execute_client_call(call, upstream_reply).await?;
            } else if self.account.is_none() {
                self.disconnect_deleted(&args, &upstream_reply);
            }
        }
        self.flush_output().await?;
        Err(Disconnected)
    }
}

impl DedicatedMode {
    /// Processes `bytes` up to the first due local reply, and buffers the rest.
    fn process_input(
        &mut self,
        bytes: &[u8],
        io: &ClientIo,
        big_reply_countdown: &mut u32,
    ) -> Result<(), Disconnected> {
        // `bytes[from..at]` is forwarded to the client in one piece.
        let (mut from, mut at) = (0, 0);
        let may_be_demoted = self.link.may_be_demoted(bytes);
        while at < bytes.len() && self.state.due_command().is_none() {
            if self.state.is_opaque() {
                at = bytes.len();
                break;
            }
            let rest = &bytes[at..];
            if self.link.scanner.is_at_boundary() {
                if self.state.try_enter_raw_mode(rest[0]) {
                    continue;
                }
                if may_be_demoted && self.link.handle_demotion(rest) {
                    // As in any failover, the client reconnects and reaches the new master.
                    io.push(&bytes[from..at]);
                    io.flush_now();
                    return Err(Disconnected);
                }
                let plain = if may_be_demoted { 0 } else { self.consume_plain_replies(rest, big_reply_countdown)? };
                if plain > 0 {
                    at += plain;
                    continue;
                }
                if self.state.must_parse_exec_reply() && (rest[0] == b'*' || !self.buffers.exec_header.is_empty()) {
                    io.push(&bytes[from..at]);
                    at += self.consume_exec_header(rest, io)?;
                    from = at;
                    continue;
                }
            }
            let step = self.consume_frame(rest, big_reply_countdown)?;
            if !step.is_forwarded {
                io.push(&bytes[from..at]);
                from = at + step.consumed;
            }
            at += step.consumed;
            if !step.replacement.is_empty() {
                io.push(&bytes[from..at]);
                io.push(&step.replacement);
                from = at;
            }
        }
        io.push(&bytes[from..at]);
        self.buffers.unread.extend_from_slice(&bytes[at..]);
        Ok(())
    }

    /// Consumes leading frames that can only be plain replies. Returns the number of bytes consumed.
    fn consume_plain_replies(&mut self, rest: &[u8], big_reply_countdown: &mut u32) -> Result<usize, Disconnected> {
        const QUEUED: &[u8] = b"+QUEUED\r\n";
        let ahead = self.state.plain_replies_ahead();
        if ahead == 0 {
            return Ok(0);
        }
        if self.state.is_multi() {
            let whole = rest.chunks_exact(QUEUED.len()).take(ahead as usize);
            let queued = whole.take_while(|frame| *frame == QUEUED).count();
            // The cast is lossless: the count is at most `ahead`, a `u32`.
            self.state.on_plain_replies(queued as u32);
            return Ok(queued * QUEUED.len());
        }
        let scan = self.link.scanner.scan(rest, ahead).map_err(|_| Disconnected)?;
        self.buffers.record_frame_size(scan.consumed, scan.frames, big_reply_countdown);
        self.state.on_plain_replies(scan.frames);
        Ok(scan.consumed)
    }

    /// Consumes all or part of the `EXEC` reply's array header. Returns the number of bytes consumed.
    fn consume_exec_header(&mut self, rest: &[u8], io: &ClientIo) -> Result<usize, Disconnected> {
        let end = memchr::memchr(b'\n', rest).map(|end| end + 1);
        let used = end.unwrap_or(rest.len());
        let mut head = std::mem::take(&mut self.buffers.exec_header);
        head.extend_from_slice(&rest[..used]);
        if head.len() > ARRAY_HEADER_MAX_BYTES {
            return Err(Disconnected);
        }
        if end.is_none() {
            self.buffers.exec_header = head;
            return Ok(used);
        }
        let count = head.get(1..head.len() - 2).and_then(|count| std::str::from_utf8(count).ok()?.parse::<i64>().ok());
        let count = count.ok_or(Disconnected)?;
        if self.state.replies_enabled() {
            match self.state.marker_count() {
                markers if markers > 0 && count > 0 => {
                    io.push(format!("*{}\r\n", count.saturating_sub_unsigned(markers)).as_bytes());
                }
                _ => io.push(&head),
            }
        }
        self.state.on_exec_header(u64::try_from(count).ok());
        Ok(used)
    }

    /// Consumes all or part of one frame.
    fn consume_frame(&mut self, rest: &[u8], big_reply_countdown: &mut u32) -> Result<FrameProgress, Disconnected> {
        let seen = self.link.scanner.frame_bytes_scanned();
        let (used, head) = self.link.scanner.next(rest).map_err(|_| Disconnected)?;
        let mut step = FrameProgress { consumed: used, is_forwarded: true, replacement: Vec::new() };
        let incoming = &mut self.buffers;
        let route = match incoming.route {
            Some(route) => route,
            None => {
                let kind = head.as_ref().map(|head| head.kind).or(self.link.scanner.pending_kind());
                let first_word = head.as_ref().map_or(self.link.scanner.pending_prefix(), |head| head.prefix);
                let can_classify = |kind| {
                    head.is_some()
                        || self.state.can_route_by_kind(kind)
                        || seen + used as u64 >= ConnectionState::ROUTING_PREFIX_BYTES
                };
                let matches_suppressed =
                    kind == Some(b'>') && incoming.matches_suppressed(&rest[..used], head.is_some());
                if matches_suppressed && head.is_some() {
                    incoming.unclassified.clear();
                    incoming.was_suppressed = true;
                    step.is_forwarded = false;
                    return Ok(step);
                }
                let Some(kind) = kind.filter(|kind| !matches_suppressed && can_classify(*kind)) else {
                    incoming.unclassified.extend_from_slice(&rest[..used]);
                    step.is_forwarded = false;
                    return Ok(step);
                };
                let route = self.state.route(kind, &first_word);
                incoming.route = Some(route);
                route
            }
        };
        let unclassified = std::mem::take(&mut incoming.unclassified);
        if route == FrameRoute::Capture {
            incoming.captured.extend_from_slice(&unclassified);
            incoming.captured.extend_from_slice(&rest[..used]);
            if incoming.captured.len() > CAPTURE_MAX_BYTES {
                return Err(Disconnected);
            }
        }
        if route != FrameRoute::Forward {
            step.is_forwarded = false;
        } else if !unclassified.is_empty() {
            step.is_forwarded = false;
            step.replacement = [&unclassified, &rest[..used]].concat();
        }
        incoming.record_frame_size(used, u32::from(head.is_some()), big_reply_countdown);
        if let Some(head) = head {
            incoming.route = None;
            let replies_enabled = self.state.replies_enabled();
            match self.state.on_frame(&head) {
                FrameAction::Nothing | FrameAction::RunDueCommand => {}
                FrameAction::Send(text) => step.replacement.extend_from_slice(&text),
                FrameAction::Rewrite(rewrite) => {
                    let reply = std::mem::take(&mut self.buffers.captured);
                    if replies_enabled {
                        step.replacement = self.rewrite_reply(rewrite, reply);
                    }
                }
            }
        }
        Ok(step)
    }

    fn rewrite_reply(&self, rewrite: ReplyRewrite, reply: Vec<u8>) -> Vec<u8> {
        match rewrite {
            ReplyRewrite::Hello if self.is_relay => reply,
            ReplyRewrite::Hello => with_client_id(reply, self.client_id),
            ReplyRewrite::Merge(merge) => merge.apply(reply),
        }
    }
}

/// The result of consuming all or part of a frame.
struct FrameProgress {
    consumed: usize,
    /// The consumed bytes go to the client unchanged.
    is_forwarded: bool,
    /// Bytes to send to the client after everything forwarded so far.
    replacement: Vec<u8>,
}
