//! Reads from a session's dedicated link. Replies and pushes go to the client, and replies to Lockgate's internal commands are captured.
//! Reading pauses while Lockgate has to produce a reply itself.

use super::state::{ConnectionState, FrameAction, FrameRoute};
use crate::session::auth::with_client_id;
use crate::session::client::{BIG_REPLY_BYTES, ClientOutput};
use crate::session::error::Disconnected;
use crate::wire::start_push;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_upstream::link::dedicated::DedicatedLink;

/// After a big reply, the session keeps its dedicated link until this many small replies have followed.
const REPLIES_AFTER_BIG_REPLY: u32 = 16;

/// Size limit of a reply that Lockgate buffers to read or rewrite it. `COMMAND DOCS` is the longest one in practice.
const CAPTURE_MAX_BYTES: usize = 16 << 20;

/// Size limit of an array header, including a sign, 19 digits and CR LF.
const ARRAY_HEADER_MAX_BYTES: usize = 24;

/// Splits the bytes from a dedicated link into RESP frames, and forwards, drops or buffers each frame.
#[derive(Default)]
pub struct ReplyReader {
    /// The buffered reply to one of Lockgate's own commands, or a reply that Lockgate rewrites.
    captured: Vec<u8>,
    /// Upstream bytes that wait until Lockgate has inserted a reply of its own before them.
    pub unread: Vec<u8>,
    /// The start of a frame that is still too short to decide whether to forward it.
    unclassified: Vec<u8>,
    exec_header: Vec<u8>,
    route: Option<FrameRoute>,
    /// Bytes of the current frame received so far.
    frame_bytes: u64,
    /// The invalidation push to hide from a `NOLOOP` client, because Lockgate writes the key on that client's behalf.
    hidden_push: Option<Box<[u8]>>,
    was_suppressed: bool,
    /// The client ID to show in `HELLO` replies; `None` keeps the upstream's.
    hello_id: Option<u64>,
    /// How many more small replies must arrive after a big one before the session may leave its dedicated link.
    pub big_reply_countdown: u32,
}

struct FrameProgress {
    consumed: usize,
    is_forwarded: bool,
    /// Bytes that the client gets instead of, or after, the upstream's frame.
    replacement: Vec<u8>,
}

impl ReplyReader {
    pub fn new(hello_id: Option<u64>, had_big_reply: bool) -> ReplyReader {
        let big_reply_countdown = if had_big_reply { REPLIES_AFTER_BIG_REPLY } else { 0 };
        ReplyReader { hello_id, big_reply_countdown, ..ReplyReader::default() }
    }

    pub fn is_empty(&self) -> bool {
        [&self.captured, &self.unread, &self.unclassified, &self.exec_header].iter().all(|bytes| bytes.is_empty())
    }

    pub fn take_captured(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.captured)
    }

    /// Hides the next invalidation of `key`, which Lockgate is about to write for this client on another link.
    pub fn suppress_invalidation(&mut self, key: &[u8]) {
        let mut push = start_push("invalidate", 1);
        frame::array(1, &mut push);
        frame::bulk(key, &mut push);
        self.hidden_push = Some(push.into());
        self.was_suppressed = false;
    }

    /// Stops hiding the invalidation. Returns it if it has arrived and was hidden.
    pub fn stop_suppressing(&mut self) -> Option<Box<[u8]>> {
        self.hidden_push.take().filter(|_| std::mem::take(&mut self.was_suppressed))
    }

    /// Whether the current push, complete or partial, matches the invalidation to hide.
    fn matches_suppressed(&self, rest: &[u8], is_complete: bool) -> bool {
        let hidden = self.hidden_push.as_ref().filter(|_| !self.was_suppressed);
        let missing = hidden.and_then(|push| push.strip_prefix(&*self.unclassified)?.strip_prefix(rest));
        missing.is_some_and(|missing| !is_complete || missing.is_empty())
    }

    fn record_frame_size(&mut self, bytes: usize, completed: u32) {
        self.frame_bytes += bytes as u64;
        self.big_reply_countdown = match self.frame_bytes > BIG_REPLY_BYTES {
            true => REPLIES_AFTER_BIG_REPLY,
            false => self.big_reply_countdown.saturating_sub(completed),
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
        output: &ClientOutput,
    ) -> Result<(), Disconnected> {
        // `bytes[from..at]` is forwarded to the client in one piece.
        let (mut from, mut at) = (0, 0);
        let may_be_demoted = link.may_be_demoted(bytes);
        while at < bytes.len() && state.due_command.is_none() {
            if state.modes.is_opaque {
                at = bytes.len();
                break;
            }
            let rest = &bytes[at..];
            if link.scanner.is_at_boundary() {
                if state.try_enter_raw_mode(rest[0]) {
                    continue;
                }
                if may_be_demoted && link.handle_demotion(rest) {
                    // As in any failover, the client reconnects and reaches the new master.
                    output.push(&bytes[from..at]);
                    output.flush_now();
                    return Err(Disconnected);
                }
                let plain =
                    if may_be_demoted { 0 } else { self.consume_plain_replies(rest, &mut link.scanner, state)? };
                if plain > 0 {
                    at += plain;
                    continue;
                }
                if state.must_parse_exec_reply() && (rest[0] == b'*' || !self.exec_header.is_empty()) {
                    output.push(&bytes[from..at]);
                    at += self.consume_exec_header(rest, state, output)?;
                    from = at;
                    continue;
                }
            }
            let progress = self.consume_frame(rest, &mut link.scanner, state)?;
            if !progress.is_forwarded {
                output.push(&bytes[from..at]);
                from = at + progress.consumed;
            }
            at += progress.consumed;
            if !progress.replacement.is_empty() {
                output.push(&bytes[from..at]);
                output.push(&progress.replacement);
                from = at;
            }
        }
        output.push(&bytes[from..at]);
        self.unread.extend_from_slice(&bytes[at..]);
        Ok(())
    }

    /// Consumes the leading replies that need no inspection. Returns the number of bytes consumed.
    fn consume_plain_replies(
        &mut self,
        rest: &[u8],
        scanner: &mut ReplyScanner,
        state: &mut ConnectionState,
    ) -> Result<usize, Disconnected> {
        const QUEUED: &[u8] = b"+QUEUED\r\n";
        let ahead = state.plain_replies_ahead();
        if ahead == 0 {
            return Ok(0);
        }
        if state.is_multi {
            let whole = rest.chunks_exact(QUEUED.len()).take(ahead as usize);
            let queued = whole.take_while(|frame| *frame == QUEUED).count();
            // The cast is lossless: the count is at most `ahead`, a `u32`.
            state.on_plain_replies(queued as u32);
            return Ok(queued * QUEUED.len());
        }
        let scan = scanner.scan(rest, ahead).map_err(|_| Disconnected)?;
        self.record_frame_size(scan.consumed, scan.frames);
        state.on_plain_replies(scan.frames);
        Ok(scan.consumed)
    }

    /// Consumes all or part of the `EXEC` reply's array header. Returns the number of bytes consumed.
    fn consume_exec_header(
        &mut self,
        rest: &[u8],
        state: &mut ConnectionState,
        output: &ClientOutput,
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
        let markers = state.queue.marker_count;
        if markers > 0 && count > 0 {
            head = format!("*{}\r\n", count.saturating_sub_unsigned(markers)).into_bytes();
        }
        if state.modes.replies_enabled() {
            output.push(&head);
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
        let mut progress = FrameProgress { consumed: used, is_forwarded: false, replacement: Vec::new() };
        let route = match self.route {
            Some(route) => route,
            None => {
                let kind = head.as_ref().map(|head| head.kind).or(scanner.pending_kind());
                let first_word = head.as_ref().map_or(scanner.pending_prefix(), |head| head.prefix);
                let can_classify = |kind| {
                    head.is_some()
                        || state.can_route_by_kind(kind)
                        || seen + used as u64 >= ConnectionState::ROUTING_PREFIX_BYTES
                };
                let matches_suppressed = kind == Some(b'>') && self.matches_suppressed(&rest[..used], head.is_some());
                if matches_suppressed && head.is_some() {
                    self.unclassified.clear();
                    self.was_suppressed = true;
                    return Ok(progress);
                }
                let Some(kind) = kind.filter(|kind| !matches_suppressed && can_classify(*kind)) else {
                    self.unclassified.extend_from_slice(&rest[..used]);
                    return Ok(progress);
                };
                *self.route.insert(state.route(kind, &first_word))
            }
        };
        let unclassified = std::mem::take(&mut self.unclassified);
        match route {
            FrameRoute::Forward if unclassified.is_empty() => progress.is_forwarded = true,
            FrameRoute::Forward => progress.replacement = [&unclassified, &rest[..used]].concat(),
            FrameRoute::Capture if self.captured.len() + unclassified.len() + used > CAPTURE_MAX_BYTES => {
                return Err(Disconnected);
            }
            FrameRoute::Capture => self.captured.extend(unclassified.iter().chain(&rest[..used])),
            FrameRoute::Drop => {}
        }
        self.record_frame_size(used, u32::from(head.is_some()));
        if let Some(head) = head {
            self.route = None;
            let replies_enabled = state.modes.replies_enabled();
            match (state.on_frame(&head), self.hello_id) {
                (FrameAction::Nothing, _) => {}
                (FrameAction::Send(text), _) => progress.replacement.extend_from_slice(&text),
                _ if !replies_enabled => self.captured = Vec::new(),
                (FrameAction::RewriteHello, None) => progress.replacement = self.take_captured(),
                (FrameAction::RewriteHello, Some(id)) => {
                    progress.replacement = with_client_id(self.take_captured(), id)
                }
                (FrameAction::Merge(merge), _) => progress.replacement = merge.apply(self.take_captured()),
            }
        }
        Ok(progress)
    }
}
