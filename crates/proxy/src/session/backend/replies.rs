//! Reads from a session's dedicated link. Replies and pushes go to the client, and replies to Lockgate's internal commands are captured.
//! Reading pauses while Lockgate has to produce a reply itself.

use super::invalidations::{InvalidationFilter, may_be_short_invalidation};
use super::pattern_message::is_unrequested_message;
use super::state::{ConnectionState, FrameEndAction, FrameRoute};
use crate::session::auth::replace_hello_client_id;
use crate::session::client::{BIG_REPLY_BYTES, ReplyStream};
use crate::session::error::Disconnected;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_upstream::link::dedicated::DedicatedLink;

/// After a big reply, the session keeps its dedicated link until this many small replies have followed.
const BIG_REPLY_COOLDOWN_REPLIES: u32 = 16;

/// Size limit of a reply that Lockgate buffers to read or rewrite it. `COMMAND DOCS` is the longest one in practice.
const CAPTURED_REPLY_MAX_BYTES: usize = 16 << 20;

/// Size limit of an array header, including a sign, 19 digits and CR LF.
const ARRAY_HEADER_MAX_BYTES: usize = 24;

/// Splits the bytes from a dedicated link into RESP frames, and forwards, drops or buffers each frame.
#[derive(Default)]
pub struct ReplyReader {
    /// The buffered reply to one of Lockgate's own commands, or a reply that Lockgate rewrites.
    captured_reply: Vec<u8>,
    /// Upstream bytes that wait until Lockgate has inserted a reply of its own before them.
    pub unprocessed_bytes: Vec<u8>,
    /// The start of a frame that is still too short to decide whether to forward it.
    unrouted_bytes: Vec<u8>,
    exec_header: Vec<u8>,
    frame_route: Option<FrameRoute>,
    /// Bytes of the current frame received so far.
    frame_bytes: u64,
    pub invalidations: InvalidationFilter,
    /// The client ID to show in `HELLO` replies; `None` keeps the upstream's.
    hello_client_id: Option<u64>,
    /// How many more small replies must arrive after a big one before the session may leave its dedicated link.
    pub big_reply_cooldown: u32,
}

struct FrameProgress {
    consumed_bytes: usize,
    is_forwarded: bool,
    /// Bytes that the client gets instead of, or after, the upstream's frame.
    replacement_bytes: Vec<u8>,
}

impl ReplyReader {
    pub fn new(hello_client_id: Option<u64>, had_big_reply: bool) -> ReplyReader {
        let big_reply_cooldown = if had_big_reply { BIG_REPLY_COOLDOWN_REPLIES } else { 0 };
        ReplyReader { hello_client_id, big_reply_cooldown, ..ReplyReader::default() }
    }

    pub fn is_empty(&self) -> bool {
        [&self.captured_reply, &self.unprocessed_bytes, &self.unrouted_bytes, &self.exec_header]
            .iter()
            .all(|bytes| bytes.is_empty())
    }

    pub fn take_captured_reply(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.captured_reply)
    }

    /// Buffers the last part of an invalidation, and removes what the client must not get. Returns whether anything is left.
    fn complete_invalidation(&mut self, last_part: &[u8]) -> bool {
        self.unrouted_bytes.extend_from_slice(last_part);
        self.invalidations.apply(&mut self.unrouted_bytes);
        !self.unrouted_bytes.is_empty()
    }

    fn record_frame_size(&mut self, bytes: usize, completed: u32) {
        self.frame_bytes += bytes as u64;
        self.big_reply_cooldown = match self.frame_bytes > BIG_REPLY_BYTES {
            true => BIG_REPLY_COOLDOWN_REPLIES,
            false => self.big_reply_cooldown.saturating_sub(completed),
        };
        if completed > 0 {
            self.frame_bytes = 0;
        }
    }

    /// Forwards `bytes` until Lockgate must insert a reply of its own, and buffers the rest.
    pub fn process(
        &mut self,
        bytes: &[u8],
        link: &mut DedicatedLink,
        state: &mut ConnectionState,
        stream: &ReplyStream,
    ) -> Result<(), Disconnected> {
        // `bytes[from..at]` is forwarded to the client in one piece.
        let mut from = 0;
        let mut at = 0;
        let may_be_demoted = link.may_show_demotion(bytes);
        while at < bytes.len() && state.due_local_command.is_none() {
            if state.modes.is_raw_stream {
                at = bytes.len();
                break;
            }
            let rest = &bytes[at..];
            if link.scanner.is_between_frames() {
                if state.try_enter_raw_mode(rest[0]) {
                    continue;
                }
                if may_be_demoted && link.handle_demotion(rest) {
                    // As in any failover, the client reconnects and reaches the new master.
                    stream.write(&bytes[from..at]);
                    return Err(Disconnected);
                }
                let stateless = if may_be_demoted || link.has_text_calls() {
                    0
                } else {
                    self.consume_stateless_replies(rest, &mut link.scanner, state)?
                };
                if stateless > 0 {
                    at += stateless;
                    continue;
                }
                if state.must_parse_exec_reply() && (rest[0] == b'*' || !self.exec_header.is_empty()) {
                    stream.write(&bytes[from..at]);
                    at += self.consume_exec_header(rest, state, stream)?;
                    from = at;
                    continue;
                }
            }
            let progress = self.consume_frame(rest, &mut link.scanner, state)?;
            if !progress.is_forwarded {
                stream.write(&bytes[from..at]);
                from = at + progress.consumed_bytes;
            }
            at += progress.consumed_bytes;
            if !progress.replacement_bytes.is_empty() {
                stream.write(&bytes[from..at]);
                stream.write(&progress.replacement_bytes);
                from = at;
            }
        }
        stream.write(&bytes[from..at]);
        self.unprocessed_bytes.extend_from_slice(&bytes[at..]);
        Ok(())
    }

    /// Consumes the leading replies that need no inspection. Returns the number of bytes consumed.
    fn consume_stateless_replies(
        &mut self,
        rest: &[u8],
        scanner: &mut ReplyScanner,
        state: &mut ConnectionState,
    ) -> Result<usize, Disconnected> {
        const QUEUED: &[u8] = b"+QUEUED\r\n";
        let ahead = state.stateless_replies_ahead();
        if ahead == 0 {
            return Ok(0);
        }
        if state.is_multi {
            let whole = rest.as_chunks::<{ QUEUED.len() }>().0.iter().take(ahead as usize);
            let queued = whole.take_while(|frame| *frame == QUEUED).count();
            // The cast is lossless: the count is at most `ahead`, a `u32`.
            state.on_stateless_replies(queued as u32);
            return Ok(queued * QUEUED.len());
        }
        let scan = scanner.scan(rest, ahead).map_err(|_| Disconnected)?;
        self.record_frame_size(scan.consumed_bytes, scan.complete_frames);
        state.on_stateless_replies(scan.complete_frames);
        Ok(scan.consumed_bytes)
    }

    /// Consumes all or part of the `EXEC` reply's array header. Returns the number of bytes consumed.
    fn consume_exec_header(
        &mut self,
        rest: &[u8],
        state: &mut ConnectionState,
        stream: &ReplyStream,
    ) -> Result<usize, Disconnected> {
        let end = memchr::memchr(b'\n', rest).map(|end| end + 1);
        let used = end.unwrap_or(rest.len());
        let mut head = std::mem::take(&mut self.exec_header);
        head.extend_from_slice(&rest[..used]);
        if head.len() > ARRAY_HEADER_MAX_BYTES {
            return Err(Disconnected);
        }
        if end.is_none() {
            self.exec_header = head;
            return Ok(used);
        }
        let count = head.get(1..head.len() - 2).and_then(|count| std::str::from_utf8(count).ok()?.parse::<i64>().ok());
        let count = count.ok_or(Disconnected)?;
        let markers = state.transaction.marker_count;
        if markers > 0 && count > 0 {
            head = format!("*{}\r\n", count.saturating_sub_unsigned(markers)).into_bytes();
        }
        if state.modes.replies_enabled() {
            stream.write(&head);
        }
        state.on_exec_header(u64::try_from(count).ok());
        Ok(used)
    }

    /// Consumes all or part of one frame.
    fn consume_frame(
        &mut self,
        rest: &[u8],
        scanner: &mut ReplyScanner,
        state: &mut ConnectionState,
    ) -> Result<FrameProgress, Disconnected> {
        let seen = scanner.frame_bytes_scanned();
        let (used, head) = scanner.next(rest).map_err(|_| Disconnected)?;
        let mut part = &rest[..used];
        let mut progress = FrameProgress { consumed_bytes: used, is_forwarded: false, replacement_bytes: Vec::new() };
        let route = match self.frame_route {
            Some(route) => route,
            None => {
                let kind = head.as_ref().map(|head| head.type_byte).or(scanner.pending_type_byte());
                let first_word = head.as_ref().map_or(scanner.pending_text_prefix(), |head| head.text_prefix);
                let can_classify = |kind| {
                    head.is_some()
                        || state.can_route_by_type_byte(kind)
                        || seen + used as u64 >= ConnectionState::FRAME_PREFIX_BYTES
                };
                let may_be_filtered = kind == Some(b'>') && may_be_short_invalidation(&self.unrouted_bytes, part);
                if may_be_filtered && head.is_some() && !self.complete_invalidation(std::mem::take(&mut part)) {
                    return Ok(progress);
                }
                let is_incomplete = may_be_filtered && head.is_none();
                let is_hidden = match state.modes.is_subscribed() {
                    true => is_unrequested_message(&self.unrouted_bytes, part).or(head.as_ref().map(|_| false)),
                    false => Some(false),
                };
                let Some(kind) = kind.filter(|kind| !is_incomplete && is_hidden.is_some() && can_classify(*kind))
                else {
                    self.unrouted_bytes.extend_from_slice(part);
                    return Ok(progress);
                };
                let is_message = kind == b'>' || state.modes.resp == Resp::V2;
                let route = if is_message && is_hidden == Some(true) {
                    FrameRoute::Drop
                } else {
                    state.route_frame(kind, &first_word)
                };
                *self.frame_route.insert(route)
            }
        };
        let unclassified = std::mem::take(&mut self.unrouted_bytes);
        match route {
            FrameRoute::Forward if unclassified.is_empty() => progress.is_forwarded = true,
            FrameRoute::Forward => progress.replacement_bytes = [&unclassified, part].concat(),
            FrameRoute::Capture if self.captured_reply.len() + unclassified.len() + used > CAPTURED_REPLY_MAX_BYTES => {
                return Err(Disconnected);
            }
            FrameRoute::Capture => self.captured_reply.extend(unclassified.iter().chain(part)),
            FrameRoute::Drop => {}
        }
        self.record_frame_size(used, u32::from(head.is_some()));
        if let Some(head) = head {
            self.frame_route = None;
            let replies_enabled = state.modes.replies_enabled();
            match (state.on_frame(&head), self.hello_client_id) {
                (FrameEndAction::Nothing, _) => {}
                (FrameEndAction::Send(text), _) => progress.replacement_bytes.extend_from_slice(&text),
                _ if !replies_enabled => self.captured_reply = Vec::new(),
                (FrameEndAction::RewriteHello, None) => progress.replacement_bytes = self.take_captured_reply(),
                (FrameEndAction::RewriteHello, Some(id)) => {
                    progress.replacement_bytes = replace_hello_client_id(self.take_captured_reply(), id)
                }
                (FrameEndAction::Merge(merge), _) => {
                    progress.replacement_bytes = merge.rewrite(self.take_captured_reply())
                }
            }
        }
        Ok(progress)
    }
}
