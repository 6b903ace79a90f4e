//! Reads from a session's dedicated link. Replies and pushes go to the client, and replies to Lockgate's internal commands are captured.
//! Reading pauses while Lockgate has to produce a reply itself.

use std::task::{Context, Poll};

use super::conversation::{Adapt, After, Conversation, Fate};
use super::handshake::with_client_id;
use super::own::{BIG_REPLIES_KEEP, BIG_REPLY, OwnMode};
use super::{ClientIo, Gone, Session};
use crate::commands::client::ClientCall;
use crate::domain::Resp;
use crate::protocol::frame;

/// Size limit of a captured reply. `COMMAND DOCS` is the longest one in practice.
const CAPTURE_MAX: usize = 16 << 20;
/// Size limit of an array header, including a sign, 19 digits and CR LF.
const HEAD_MAX: usize = 24;

/// Data from the dedicated link that has not been fully processed.
#[derive(Default)]
pub(super) struct Incoming {
    /// The reply to an internal command, or one that Lockgate rewrites.
    pub(super) captured: Vec<u8>,
    /// Bytes that follow the position of a due local reply.
    unread: Vec<u8>,
    /// The start of a frame that is still too short to be routed.
    held: Vec<u8>,
    /// The incomplete header line of the `EXEC` reply.
    head: Vec<u8>,
    /// The route of the current frame.
    fate: Option<Fate>,
    /// Bytes of the current frame received so far.
    frame_bytes: u64,
    /// The invalidation push to hide from a `NOLOOP` client, because Lockgate writes the key on that client's behalf.
    shield: Option<Box<[u8]>>,
    /// That push has arrived and was hidden.
    has_shielded: bool,
}

impl Incoming {
    /// Whether no partial data is buffered.
    pub(super) fn is_empty(&self) -> bool {
        self.captured.is_empty() && self.unread.is_empty() && self.held.is_empty() && self.head.is_empty()
    }

    /// Hides the next invalidation of `key`, which Lockgate is about to write for this client on another link.
    pub(super) fn shield(&mut self, key: &[u8]) {
        let mut push = Vec::new();
        frame::push(Resp::V3, 2, &mut push);
        frame::bulk("invalidate", &mut push);
        frame::array(1, &mut push);
        frame::bulk(key, &mut push);
        self.shield = Some(push.into());
        self.has_shielded = false;
    }

    /// Stops hiding the invalidation. Returns it if it has arrived and was hidden.
    pub(super) fn unshield(&mut self) -> Option<Box<[u8]>> {
        let shield = self.shield.take();
        shield.filter(|_| std::mem::take(&mut self.has_shielded))
    }

    /// Whether the current push, complete or partial, matches the invalidation to hide.
    fn is_shielded(&self, rest: &[u8], is_whole: bool) -> bool {
        let Some(shield) = self.shield.as_ref().filter(|_| !self.has_shielded) else { return false };
        let seen = self.held.len();
        let is_alike =
            shield.get(seen..seen + rest.len()).is_some_and(|part| part == rest) && shield.starts_with(&self.held);
        is_alike && (!is_whole || shield.len() == seen + rest.len())
    }

    fn note_size(&mut self, bytes: usize, ended: u32, big_replies: &mut u32) {
        self.frame_bytes += bytes as u64;
        if self.frame_bytes > BIG_REPLY {
            *big_replies = BIG_REPLIES_KEEP;
        }
        if ended > 0 {
            if self.frame_bytes <= BIG_REPLY {
                *big_replies = big_replies.saturating_sub(ended);
            }
            self.frame_bytes = 0;
        }
    }
}

impl Session {
    /// Forwards data from the dedicated link to the client, and releases the link when it is no longer needed.
    pub(super) fn pump_own(&mut self, cx: &mut Context<'_>) -> Result<(), Gone> {
        if self.own.is_none() {
            return Ok(());
        }
        let scratch = self.worker.router().scratch().clone();
        let mut scratch = scratch.borrow_mut();
        if let Some(own) = self.own.as_mut() {
            own.link.poll_flush(cx);
        }
        while let Some(own) = self.own.as_mut() {
            // Backpressure: a slow client's replies stay on the upstream. Flushing the client's output wakes this task.
            if !self.io.client_keeps_up() || own.talk.due().is_some() {
                break;
            }
            if self.worker.turn().replies.is_over(cx) {
                break;
            }
            let unread = std::mem::take(&mut own.incoming.unread);
            if unread.is_empty() {
                match own.link.poll_read(cx, &mut scratch) {
                    Poll::Pending => break,
                    Poll::Ready(Ok(n)) if n > 0 => {
                        self.worker.turn().replies.reads(n);
                        own.bring(&scratch[..n], &self.io, &mut self.big_replies)?;
                    }
                    // The connection state is lost with the link, as when a direct connection to Redis breaks.
                    Poll::Ready(_) => {
                        self.has_lost_own = true;
                        self.io.flush_now();
                        return Err(Gone);
                    }
                }
            } else {
                own.bring(&unread, &self.io, &mut self.big_replies)?;
            }
            // Publish the state before flushing, so that other clients see it once this client has its reply.
            self.apply_changes();
            self.show_state();
            if !self.io.flush_now() {
                self.io.poll_flush(cx);
            }
        }
        drop(scratch);
        self.apply_changes();
        self.show_state();
        self.release_own();
        Ok(())
    }

    /// Runs the local command whose stand-in was reached in the `EXEC` reply, and sends its reply as that element.
    pub(super) async fn answer_due(&mut self) -> Result<(), Gone> {
        let Some(own) = self.own.as_mut() else { return Ok(()) };
        let Some(words) = own.talk.due().map(<[_]>::to_vec) else { return Ok(()) };
        let judged = std::mem::take(&mut own.incoming.captured);
        let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
        let mut is_deleted = false;
        let (reply, is_last) = match ClientCall::read(&args) {
            Some(call) => {
                let answered = self.client_answer(call, judged).await?;
                (answered.reply, answered.is_last)
            }
            None if self.account.is_some() => {
                let answered = self.acl_answer(&args);
                (answered.reply, answered.gone.iter().any(|name| **name == *self.user()))
            }
            None => {
                is_deleted = self.disconnect_deleted(&args, &judged);
                (judged, false)
            }
        };
        // Redis closes a connection after writing its pending output, such as the start of this reply. Without output it stays open.
        if is_last && self.own.as_ref().is_none_or(|own| !own.talk.is_hearing()) {
            return self.is_to_leave().await;
        }
        self.answer(&reply);
        if is_last {
            return self.runs_the_rest().await;
        }
        if let Some(own) = self.own.as_mut() {
            own.talk.was_answered();
        }
        self.apply_changes();
        if is_deleted {
            // The upstream finishes the transaction, and runs nothing after it.
            Box::pin(self.take_replies()).await?;
            self.flushed().await?;
            return Err(Gone);
        }
        Ok(())
    }

    /// Finishes a transaction in which the client closed its own connection. The remaining local commands run, but nothing more is sent to
    /// the client.
    async fn runs_the_rest(&mut self) -> Result<(), Gone> {
        loop {
            if let Some(own) = self.own.as_mut() {
                own.talk.falls_silent();
                own.talk.was_answered();
            }
            let is_over = std::future::poll_fn(|cx| {
                if self.has_to_go(cx) || self.pump_own(cx).is_err() {
                    return Poll::Ready(true);
                }
                match &self.own {
                    Some(own) if own.talk.due().is_some() => Poll::Ready(false),
                    Some(own) if !own.talk.is_between_replies() => Poll::Pending,
                    _ => Poll::Ready(true),
                }
            })
            .await;
            let due = self.own.as_mut().filter(|_| !is_over).and_then(|own| {
                let words = own.talk.due()?.to_vec();
                Some((words, std::mem::take(&mut own.incoming.captured)))
            });
            let Some((words, judged)) = due else { break };
            let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
            if let Some(call) = ClientCall::read(&args) {
                self.client_answer(call, judged).await?;
            } else if self.account.is_none() {
                self.disconnect_deleted(&args, &judged);
            }
        }
        self.flushed().await?;
        Err(Gone)
    }
}

impl OwnMode {
    /// Processes `bytes` up to the first due local reply, and buffers the rest.
    fn bring(&mut self, bytes: &[u8], io: &ClientIo, big_replies: &mut u32) -> Result<(), Gone> {
        // `bytes[from..at]` is forwarded to the client in one piece.
        let (mut from, mut at) = (0, 0);
        let may_be_demoted = self.link.may_be_demoted(bytes);
        while at < bytes.len() && self.talk.due().is_none() {
            if self.talk.is_opaque() {
                at = bytes.len();
                break;
            }
            let rest = &bytes[at..];
            if self.link.scanner.is_at_boundary() {
                if self.talk.hears_raw(rest[0]) {
                    continue;
                }
                if may_be_demoted && self.link.heeds_demotion(rest) {
                    // As in any failover, the client reconnects and reaches the new master.
                    io.push(&bytes[from..at]);
                    io.flush_now();
                    return Err(Gone);
                }
                let plain = if may_be_demoted { 0 } else { self.take_plain(rest, big_replies)? };
                if plain > 0 {
                    at += plain;
                    continue;
                }
                if self.talk.reads_elements() && (rest[0] == b'*' || !self.incoming.head.is_empty()) {
                    io.push(&bytes[from..at]);
                    at += self.take_head(rest, io)?;
                    from = at;
                    continue;
                }
            }
            let step = self.take_frame(rest, big_replies)?;
            if !step.passes {
                io.push(&bytes[from..at]);
                from = at + step.used;
            }
            at += step.used;
            if !step.instead.is_empty() {
                io.push(&bytes[from..at]);
                io.push(&step.instead);
                from = at;
            }
        }
        io.push(&bytes[from..at]);
        self.incoming.unread.extend_from_slice(&bytes[at..]);
        Ok(())
    }

    /// Consumes leading frames that can only be plain replies. Returns the number of bytes consumed.
    fn take_plain(&mut self, rest: &[u8], big_replies: &mut u32) -> Result<usize, Gone> {
        const QUEUED: &[u8] = b"+QUEUED\r\n";
        let ahead = self.talk.plain_ahead();
        if ahead == 0 {
            return Ok(0);
        }
        if self.talk.is_multi() {
            let whole = rest.chunks_exact(QUEUED.len()).take(ahead as usize);
            let queued = whole.take_while(|frame| *frame == QUEUED).count();
            // The cast is lossless: the count is at most `ahead`, a `u32`.
            self.talk.came_plain(queued as u32);
            return Ok(queued * QUEUED.len());
        }
        let scan = self.link.scanner.scan(rest, ahead).map_err(|_| Gone)?;
        self.incoming.note_size(scan.consumed, scan.frames, big_replies);
        self.talk.came_plain(scan.frames);
        Ok(scan.consumed)
    }

    /// Consumes all or part of the `EXEC` reply's array header. Returns the number of bytes consumed.
    fn take_head(&mut self, rest: &[u8], io: &ClientIo) -> Result<usize, Gone> {
        let end = memchr::memchr(b'\n', rest).map(|end| end + 1);
        let used = end.unwrap_or(rest.len());
        let mut head = std::mem::take(&mut self.incoming.head);
        head.extend_from_slice(&rest[..used]);
        if head.len() > HEAD_MAX {
            return Err(Gone);
        }
        if end.is_none() {
            self.incoming.head = head;
            return Ok(used);
        }
        let count = head.get(1..head.len() - 2).and_then(|count| std::str::from_utf8(count).ok()?.parse::<i64>().ok());
        let count = count.ok_or(Gone)?;
        if self.talk.is_heard() {
            match self.talk.markers() {
                markers if markers > 0 && count > 0 => {
                    io.push(format!("*{}\r\n", count.saturating_sub_unsigned(markers)).as_bytes());
                }
                _ => io.push(&head),
            }
        }
        self.talk.exec_runs(u64::try_from(count).ok());
        Ok(used)
    }

    /// Consumes all or part of one frame.
    fn take_frame(&mut self, rest: &[u8], big_replies: &mut u32) -> Result<FrameStep, Gone> {
        let seen = self.link.scanner.frame_seen();
        let (used, head) = self.link.scanner.next(rest).map_err(|_| Gone)?;
        let mut step = FrameStep { used, passes: true, instead: Vec::new() };
        let incoming = &mut self.incoming;
        let fate = match incoming.fate {
            Some(fate) => fate,
            None => {
                let kind = head.as_ref().map(|head| head.kind).or(self.link.scanner.pending_kind());
                let word = head.as_ref().map_or(self.link.scanner.pending_word(), |head| head.word);
                let is_clear = |kind| {
                    head.is_some() || self.talk.is_fate_clear(kind) || seen + used as u64 >= Conversation::CLEAR_AFTER
                };
                let is_shielded = kind == Some(b'>') && incoming.is_shielded(&rest[..used], head.is_some());
                if is_shielded && head.is_some() {
                    incoming.held.clear();
                    incoming.has_shielded = true;
                    step.passes = false;
                    return Ok(step);
                }
                let Some(kind) = kind.filter(|kind| !is_shielded && is_clear(*kind)) else {
                    incoming.held.extend_from_slice(&rest[..used]);
                    step.passes = false;
                    return Ok(step);
                };
                let fate = self.talk.fate(kind, &word);
                incoming.fate = Some(fate);
                fate
            }
        };
        let held = std::mem::take(&mut incoming.held);
        if fate == Fate::Capture {
            incoming.captured.extend_from_slice(&held);
            incoming.captured.extend_from_slice(&rest[..used]);
            if incoming.captured.len() > CAPTURE_MAX {
                return Err(Gone);
            }
        }
        if fate != Fate::Pass {
            step.passes = false;
        } else if !held.is_empty() {
            step.passes = false;
            step.instead = [&held, &rest[..used]].concat();
        }
        incoming.note_size(used, u32::from(head.is_some()), big_replies);
        if let Some(head) = head {
            incoming.fate = None;
            let is_heard = self.talk.is_heard();
            match self.talk.came(&head) {
                After::Nothing | After::Due => {}
                After::Say(text) => step.instead.extend_from_slice(&text),
                After::Adapt(adapt) => {
                    let reply = std::mem::take(&mut self.incoming.captured);
                    if is_heard {
                        step.instead = self.adapted(adapt, reply);
                    }
                }
            }
        }
        Ok(step)
    }

    fn adapted(&self, adapt: Adapt, reply: Vec<u8>) -> Vec<u8> {
        match adapt {
            Adapt::Hello if self.is_relay => reply,
            Adapt::Hello => with_client_id(reply, self.client_id),
            Adapt::Merge(merge) => merge.apply(reply),
        }
    }
}

/// The result of consuming all or part of a frame.
struct FrameStep {
    used: usize,
    /// The consumed bytes go to the client unchanged.
    passes: bool,
    /// Bytes to send to the client after everything forwarded so far.
    instead: Vec<u8>,
}
