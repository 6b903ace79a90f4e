//! Finds the boundaries of upstream replies in RESP2 and RESP3.

use std::ops::Deref;

pub use super::error::ReplyError;
use super::number;

/// Finds frame boundaries in a stream of upstream replies without buffering it. Scanning can resume at any byte. A single counter of
/// remaining elements covers all nesting levels, so depth needs no memory. After an error, the link must be closed.
#[derive(Debug, Default)]
pub struct ReplyScanner {
    /// The number of unfinished elements in the current reply, at all nesting levels, including the current element; 0 between replies.
    unfinished_elements: u64,
    /// Payload bytes left in the current element, including the trailing CRLF; 0 outside a payload.
    payload_bytes_left: u64,
    /// Type byte of the current element; 0 until it has been read.
    type_byte: u8,
    /// The part of the current element's line that has been read.
    current_line: PartialReplyLine,
    /// How many bytes of the current reply were consumed by earlier calls to the scanner.
    frame_bytes_seen: u64,
    /// Whether the current element is the top-level value rather than a nested one.
    is_top_level_element: bool,
    /// Whether the next element is the first child of the top-level aggregate.
    is_first_element_next: bool,
    /// Whether the current element's first bytes are copied into the reply's summary, as its [`ReplyTextPrefix`].
    captures_text_prefix: bool,
    /// The summary of the current frame so far. Its `kind` is 0 until the type byte has been read.
    frame_summary: ReplySummary,
}

/// The progress made by one call to [`ReplyScanner::scan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyScanProgress {
    /// Bytes consumed from the start of the input.
    pub consumed_bytes: usize,
    /// Top-level frames that ended in the consumed bytes.
    pub complete_frames: u32,
}

/// A summary of a frame, collected while scanning and without decoding it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplySummary {
    /// The frame's type byte. If the frame starts with a RESP3 attribute, this is the type of the value after it.
    pub type_byte: u8,
    /// The first bytes of the reply, if it is a simple string, an error or a bulk string. For an aggregate, the first bytes of its first
    /// element, if that element is a simple or bulk string. Otherwise empty.
    pub text_prefix: ReplyTextPrefix,
    /// The last integer in the reply, at any depth. In a `SUBSCRIBE` acknowledgement, this is the number of subscriptions.
    pub last_integer: Option<i64>,
    /// The frame is `$-1`, `*-1` or `_`.
    pub is_nil: bool,
}

/// The first bytes of a string in a reply, enough to identify a push type or an error code.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplyTextPrefix {
    len: u8,
    bytes: [u8; ReplyTextPrefix::MAX_BYTES],
}

impl ReplyTextPrefix {
    /// Longer strings are truncated to this many bytes.
    pub const MAX_BYTES: usize = 16;

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    fn push(&mut self, bytes: &[u8]) {
        let len = usize::from(self.len);
        let more = bytes.len().min(Self::MAX_BYTES - len);
        self.bytes[len..len + more].copy_from_slice(&bytes[..more]);
        self.len += more as u8;
    }
}

impl Deref for ReplyTextPrefix {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl std::fmt::Debug for ReplyTextPrefix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "\"{}\"", self.as_bytes().escape_ascii())
    }
}

impl ReplyScanner {
    pub fn new() -> Self {
        Self::default()
    }

    /// Scans until `frames_max` top-level frames have ended or the input is exhausted. Consumes no byte after the last of those frames.
    pub fn scan(&mut self, input: &[u8], frames_max: u32) -> Result<ReplyScanProgress, ReplyError> {
        let mut consumed_bytes = 0;
        let mut complete_frames = 0;
        while complete_frames < frames_max && consumed_bytes < input.len() {
            let rest = &input[consumed_bytes..];
            if self.is_between_frames()
                && let Some(len) = scalar_frame_len(rest)
            {
                consumed_bytes += len;
                complete_frames += 1;
                continue;
            }
            let (used, has_ended) = self.read_frame(rest)?;
            consumed_bytes += used;
            complete_frames += u32::from(has_ended);
        }
        Ok(ReplyScanProgress { consumed_bytes, complete_frames })
    }

    /// Scans at most one frame. Returns the number of bytes consumed and whether the frame ended.
    #[inline]
    pub fn scan_one_frame(&mut self, input: &[u8]) -> Result<(usize, bool), ReplyError> {
        match (self.is_between_frames() && !input.is_empty()).then(|| scalar_frame_len(input)).flatten() {
            Some(len) => Ok((len, true)),
            None => self.read_frame(input),
        }
    }

    /// Scans at most one frame. Returns the number of bytes consumed, and the frame's summary if the frame ended.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self, input: &[u8]) -> Result<(usize, Option<ReplySummary>), ReplyError> {
        let (used, has_ended) = self.read_frame(input)?;
        Ok((used, has_ended.then_some(self.frame_summary)))
    }

    /// Whether the scanner is between frames.
    pub fn is_between_frames(&self) -> bool {
        self.unfinished_elements == 0
    }

    /// Bytes left in the current bulk payload, excluding the trailing CRLF; 0 if unknown.
    pub fn bulk_left(&self) -> u64 {
        self.payload_bytes_left.saturating_sub(2)
    }

    /// Bytes of the unfinished frame seen so far.
    pub fn frame_bytes_scanned(&self) -> u64 {
        self.frame_bytes_seen
    }

    /// The type byte of the unfinished frame, once read. A leading RESP3 attribute is skipped.
    pub fn pending_type_byte(&self) -> Option<u8> {
        (self.unfinished_elements > 0 && self.frame_summary.type_byte != 0).then_some(self.frame_summary.type_byte)
    }

    /// The first bytes of the unfinished reply's text, such as its error code or push type, as far as they have been read.
    pub fn pending_text_prefix(&self) -> ReplyTextPrefix {
        self.frame_summary.text_prefix
    }

    /// Reads to the end of the frame or of the input. Returns the number of bytes consumed and whether the frame ended.
    fn read_frame(&mut self, input: &[u8]) -> Result<(usize, bool), ReplyError> {
        if self.unfinished_elements == 0 {
            if input.is_empty() {
                return Ok((0, false));
            }
            self.unfinished_elements = 1;
            self.frame_summary = ReplySummary::default();
            self.is_first_element_next = false;
        }
        let mut at = 0;
        loop {
            at += self.skip_scalar_elements(&input[at..]);
            let has_ended = if self.payload_bytes_left > 0 {
                at += self.read_payload(&input[at..])?;
                self.payload_bytes_left == 0
            } else {
                let (used, has_ended) = self.read_line(&input[at..])?;
                at += used;
                // A bulk string does not end with its length line, because its payload follows.
                has_ended && self.payload_bytes_left == 0
            };
            if has_ended {
                self.type_byte = 0;
                self.unfinished_elements -= 1;
                if self.unfinished_elements == 0 {
                    self.frame_bytes_seen = 0;
                    return Ok((at, true));
                }
            }
            if at == input.len() {
                self.frame_bytes_seen = self.frame_bytes_seen.saturating_add(at as u64);
                return Ok((at, false));
            }
        }
    }

    /// Fast path: skips complete scalar elements, recording only the last integer, and returns the number of bytes consumed. Stops before
    /// the frame's last element, so that only `read_frame` ends a frame.
    fn skip_scalar_elements(&mut self, input: &[u8]) -> usize {
        let mut at = 0;
        if self.type_byte != 0 || self.is_first_element_next {
            return at;
        }
        while self.unfinished_elements > 1
            && let Some(&kind) = input.get(at)
        {
            let rest = &input[at..];
            if kind == b':' {
                match number::parse_length_line(rest) {
                    Some((number, len)) if rest[len - 1] == b'\n' => {
                        // The cast is safe: the number has at most 18 digits.
                        self.frame_summary.last_integer = Some(number as i64);
                        at += len;
                    }
                    _ => break,
                }
            } else {
                match scalar_frame_len(rest) {
                    Some(len) => at += len,
                    None => break,
                }
            }
            self.unfinished_elements -= 1;
        }
        at
    }

    /// Skips payload bytes and validates the trailing CRLF. Returns the number of bytes consumed.
    fn read_payload(&mut self, input: &[u8]) -> Result<usize, ReplyError> {
        let skipped = self.bulk_left().min(input.len() as u64) as usize;
        if self.captures_text_prefix {
            self.frame_summary.text_prefix.push(&input[..skipped]);
        }
        self.payload_bytes_left -= skipped as u64;
        let mut used = skipped;
        while self.payload_bytes_left > 0 && used < input.len() {
            let expected = if self.payload_bytes_left == 2 { b'\r' } else { b'\n' };
            if input[used] != expected {
                return Err(ReplyError::BadEnd(self.type_byte));
            }
            self.payload_bytes_left -= 1;
            used += 1;
        }
        Ok(used)
    }

    /// Reads all or part of an element's line. Returns the number of bytes consumed and whether the line ended.
    fn read_line(&mut self, input: &[u8]) -> Result<(usize, bool), ReplyError> {
        let Some(&first) = input.first() else { return Ok((0, false)) };
        if self.type_byte == 0 {
            self.begin_element(first)?;
            if type_has_number_line(first)
                && let Some((number, len)) = number::parse_length_line(input)
                && input[len - 1] == b'\n'
            {
                // The cast is safe: the number has at most 18 digits.
                self.record_length_or_integer(number as i64)?;
                return Ok((len, true));
            }
            let (used, has_ended) = self.continue_line(&input[1..])?;
            return Ok((used + 1, has_ended));
        }
        self.continue_line(input)
    }

    /// Starts a new element with the type byte `kind`.
    fn begin_element(&mut self, type_byte: u8) -> Result<(), ReplyError> {
        match type_byte {
            b'+' | b'-' | b':' | b'$' | b'*' | b'_' | b',' | b'#' | b'!' | b'=' | b'(' | b'%' | b'~' | b'>' | b'|' => {}
            b'.' | b';' => return Err(ReplyError::Streamed(type_byte)),
            _ => return Err(ReplyError::UnknownKind(type_byte)),
        }
        self.type_byte = type_byte;
        self.current_line = PartialReplyLine::default();
        // A RESP3 attribute (`|`) is not the reply's top-level value; that value comes after the attribute's elements.
        self.is_top_level_element =
            self.frame_summary.type_byte == 0 && self.unfinished_elements == 1 && type_byte != b'|';
        self.captures_text_prefix = match type_byte {
            b'+' | b'$' => self.is_top_level_element || self.is_first_element_next,
            b'-' => self.is_top_level_element,
            _ => false,
        };
        self.is_first_element_next = self.is_top_level_element && matches!(type_byte, b'*' | b'%' | b'~' | b'>');
        if self.is_top_level_element {
            self.frame_summary = ReplySummary { type_byte, is_nil: type_byte == b'_', ..ReplySummary::default() };
        }
        Ok(())
    }

    /// Continues a line after its type byte. Returns the number of bytes consumed and whether the line ended.
    fn continue_line(&mut self, input: &[u8]) -> Result<(usize, bool), ReplyError> {
        let (used, has_ended) = self
            .current_line
            .read(input, type_has_number_line(self.type_byte))
            .ok_or(ReplyError::BadEnd(self.type_byte))?;
        if self.captures_text_prefix && self.type_byte != b'$' {
            self.append_text_prefix(&input[..used], has_ended);
        }
        if has_ended && type_has_number_line(self.type_byte) {
            if self.current_line.buffered() == Some(b"?") {
                return Err(ReplyError::Streamed(self.type_byte));
            }
            let number = self
                .current_line
                .buffered()
                .and_then(number::parse_i64)
                .ok_or(ReplyError::BadNumber(self.type_byte))?;
            self.record_length_or_integer(number)?;
        }
        Ok((used, has_ended))
    }

    /// Appends part of a line to the frame's text prefix, excluding the CRLF.
    fn append_text_prefix(&mut self, piece: &[u8], has_ended: bool) {
        self.frame_summary.text_prefix.push(piece);
        if has_ended {
            // Trim the CRLF from the captured text only now that the line has ended, because the CRLF may be split across reads.
            let len = usize::from(self.frame_summary.text_prefix.len).min(self.current_line.len);
            self.frame_summary.text_prefix.len = len as u8;
        }
    }

    /// Updates the scanner with the number in an element's first line: an integer value, a payload length or an element count.
    fn record_length_or_integer(&mut self, number: i64) -> Result<(), ReplyError> {
        if self.type_byte == b':' {
            self.frame_summary.last_integer = Some(number);
            return Ok(());
        }
        if number == -1 && matches!(self.type_byte, b'$' | b'*') {
            self.frame_summary.is_nil |= self.is_top_level_element;
            return Ok(());
        }
        let count = u64::try_from(number).map_err(|_| ReplyError::BadNumber(self.type_byte))?;
        let elements = match self.type_byte {
            b'$' | b'!' | b'=' => {
                self.payload_bytes_left = count + 2;
                return Ok(());
            }
            b'%' => count.checked_mul(2),
            b'|' => count.checked_mul(2).and_then(|elements| elements.checked_add(1)),
            _ => Some(count),
        };
        self.is_first_element_next &= count > 0;
        self.unfinished_elements =
            elements.and_then(|elements| self.unfinished_elements.checked_add(elements)).ok_or(ReplyError::TooMany)?;
        Ok(())
    }
}

/// Whether the line of this RESP type contains a number.
fn type_has_number_line(kind: u8) -> bool {
    matches!(kind, b':' | b'$' | b'*' | b'!' | b'=' | b'%' | b'~' | b'>' | b'|')
}

/// Fast path: returns the length of the frame at the start of `input` if it is a complete scalar in canonical form. `None` means that the
/// general scanner must decide. `input` must not be empty.
#[inline]
fn scalar_frame_len(input: &[u8]) -> Option<usize> {
    match input[0] {
        b'+' | b'-' | b'_' | b',' | b'#' | b'(' => {
            let end = memchr::memchr(b'\r', input)?;
            (*input.get(end + 1)? == b'\n').then_some(end + 2)
        }
        b':' => number::parse_length_line(input).map(|(_, len)| len).filter(|len| input[len - 1] == b'\n'),
        b'$' if input.starts_with(b"$-1\r\n") => Some(5),
        b'$' => {
            let (payload, line) = number::parse_length_line(input)?;
            let end = line.checked_add(usize::try_from(payload).ok()?)?;
            (input[line - 1] == b'\n' && *input.get(end)? == b'\r' && *input.get(end + 1)? == b'\n').then_some(end + 2)
        }
        _ => None,
    }
}

/// Room for a sign and 19 digits.
const NUMBER_LINE_MAX_BYTES: usize = 20;

/// Incremental reader for the part of an element's line after the type byte.
#[derive(Debug, Default)]
struct PartialReplyLine {
    /// Bytes read so far, excluding the CRLF.
    len: usize,
    buffered: [u8; NUMBER_LINE_MAX_BYTES],
    /// Whether the last byte was CR, so that an LF ends the line.
    ends_with_cr: bool,
}

impl PartialReplyLine {
    /// Reads up to the next CRLF. Returns the number of bytes consumed and whether the line ended. A text line may contain a lone CR or LF.
    /// If `is_number` is set, returns `None` for a line that is too long or contains a CR without an LF.
    fn read(&mut self, input: &[u8], is_number: bool) -> Option<(usize, bool)> {
        let mut at = 0;
        while at < input.len() {
            if self.ends_with_cr {
                if input[at] == b'\n' {
                    return Some((at + 1, true));
                }
                if is_number {
                    return None;
                }
                self.ends_with_cr = false;
                self.append_to_buffer(b"\r");
            }
            let rest = &input[at..];
            let end = memchr::memchr(b'\r', rest);
            self.append_to_buffer(&rest[..end.unwrap_or(rest.len())]);
            if is_number && self.len > NUMBER_LINE_MAX_BYTES {
                return None;
            }
            self.ends_with_cr = end.is_some();
            at += end.map_or(rest.len(), |end| end + 1);
        }
        Some((at, false))
    }

    fn append_to_buffer(&mut self, bytes: &[u8]) {
        if self.len < NUMBER_LINE_MAX_BYTES {
            let len = bytes.len().min(NUMBER_LINE_MAX_BYTES - self.len);
            self.buffered[self.len..self.len + len].copy_from_slice(&bytes[..len]);
        }
        self.len = self.len.saturating_add(bytes.len());
    }

    /// The line's content, or `None` if it is too long to be a number.
    fn buffered(&self) -> Option<&[u8]> {
        self.buffered.get(..self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans a sequence of complete frames and returns their summaries.
    fn heads(mut input: &[u8]) -> Vec<ReplySummary> {
        let mut scanner = ReplyScanner::new();
        let mut heads = Vec::new();
        while !input.is_empty() {
            let (used, head) = scanner.next(input).unwrap();
            heads.extend(head);
            input = &input[used..];
        }
        assert!(scanner.is_between_frames());
        heads
    }

    fn head(input: &[u8]) -> ReplySummary {
        let heads = heads(input);
        assert_eq!(heads.len(), 1, "{}", input.escape_ascii());
        heads[0]
    }

    #[test]
    fn every_kind_is_one_frame() {
        for frame in [
            &b"+OK\r\n"[..],
            b"+\r\n",
            b"-ERR a\rb\nc\r\r\n",
            b":0\r\n",
            b":-9223372036854775808\r\n",
            b"$0\r\n\r\n",
            b"$5\r\na\r\nb\r\r\n",
            b"$-1\r\n",
            b"*0\r\n",
            b"*-1\r\n",
            b"*2\r\n*1\r\n:1\r\n$1\r\na\r\n",
            b"_\r\n",
            b",3.25\r\n",
            b",inf\r\n",
            b"#t\r\n",
            b"!3\r\nERR\r\n",
            b"=5\r\ntxt:a\r\n",
            b"(3492890328409238509324850943850943825024385\r\n",
            b"%1\r\n+a\r\n*1\r\n:1\r\n",
            b"~2\r\n:1\r\n:2\r\n",
            b">2\r\n+pubsub\r\n:1\r\n",
            b"|1\r\n+ttl\r\n:5\r\n+OK\r\n",
            b"*1\r\n|1\r\n+a\r\n|1\r\n+b\r\n_\r\n_\r\n:1\r\n",
        ] {
            head(frame);
            let whole = ReplyScanner::new().scan(frame, 9);
            assert_eq!(
                whole,
                Ok(ReplyScanProgress { consumed_bytes: frame.len(), complete_frames: 1 }),
                "{}",
                frame.escape_ascii()
            );
            for cut in 0..frame.len() {
                let mut scanner = ReplyScanner::new();
                assert_eq!(
                    scanner.scan(&frame[..cut], 9),
                    Ok(ReplyScanProgress { consumed_bytes: cut, complete_frames: 0 })
                );
                assert_eq!(scanner.is_between_frames(), cut == 0);
                assert_eq!(scanner.frame_bytes_scanned(), cut as u64);
                assert_eq!(
                    scanner.scan(&frame[cut..], 9),
                    Ok(ReplyScanProgress { consumed_bytes: frame.len() - cut, complete_frames: 1 })
                );
                assert_eq!((scanner.is_between_frames(), scanner.frame_bytes_scanned()), (true, 0));
            }
        }
    }

    #[test]
    fn scanning_stops_at_the_frame_limit() {
        let input = b"+OK\r\n:1\r\n*1\r\n:2\r\n$1\r\na\r\n";
        let ends = [0, 5, 9, 17, 24];
        for (frames, end) in ends.into_iter().enumerate() {
            let scan = ReplyScanProgress { consumed_bytes: end, complete_frames: frames as u32 };
            assert_eq!(ReplyScanner::new().scan(input, frames as u32), Ok(scan));
        }
        assert_eq!(
            ReplyScanner::new().scan(input, 9),
            Ok(ReplyScanProgress { consumed_bytes: 24, complete_frames: 4 })
        );
    }

    #[test]
    fn the_head_summarizes_the_frame() {
        assert_eq!(head(b"+OK\r\n").text_prefix.as_bytes(), b"OK");
        assert_eq!(head(b"-MOVED 3999 127.0.0.1:6381\r\n").text_prefix.as_bytes(), b"MOVED 3999 127.0");
        assert_eq!(head(b"-ab\rc\r\n").text_prefix.as_bytes(), b"ab\rc");
        assert_eq!(head(b"$3\r\nfoo\r\n").text_prefix.as_bytes(), b"foo");
        assert_eq!(head(b":42\r\n").last_integer, Some(42));
        assert_eq!(head(b":-42\r\n").last_integer, Some(-42));
        let ack = head(b">3\r\n$9\r\nsubscribe\r\n$5\r\nfirst\r\n:2\r\n");
        assert_eq!((ack.type_byte, ack.text_prefix.as_bytes(), ack.last_integer), (b'>', &b"subscribe"[..], Some(2)));
        assert_eq!(head(b"*2\r\n+ok\r\n+no\r\n").text_prefix.as_bytes(), b"ok");
        assert_eq!(head(b"*2\r\n:1\r\n+no\r\n").text_prefix.as_bytes(), b"", "only the first element counts");
        assert_eq!(head(b"*2\r\n*1\r\n+no\r\n+no\r\n").text_prefix.as_bytes(), b"", "and only where it is a string");
        assert_eq!(head(b"*2\r\n*0\r\n+no\r\n").text_prefix.as_bytes(), b"");
        assert_eq!(head(b"*2\r\n$-1\r\n+no\r\n").text_prefix.as_bytes(), b"");
    }

    #[test]
    fn only_a_top_level_nil_is_reported() {
        for nil in [&b"$-1\r\n"[..], b"*-1\r\n", b"_\r\n", b"|1\r\n+a\r\n+b\r\n_\r\n"] {
            assert!(head(nil).is_nil, "{}", nil.escape_ascii());
        }
        for other in [&b"*1\r\n$-1\r\n"[..], b"*1\r\n_\r\n", b"$0\r\n\r\n", b"|1\r\n+a\r\n_\r\n+b\r\n"] {
            assert!(!head(other).is_nil, "{}", other.escape_ascii());
        }
    }

    #[test]
    fn an_attribute_is_part_of_the_frame_that_follows() {
        let input = b"|1\r\n+ttl\r\n:5\r\n$2\r\nok\r\n";
        let frame = head(input);
        assert_eq!((frame.type_byte, frame.text_prefix.as_bytes(), frame.last_integer), (b'$', &b"ok"[..], None));
        let mut scanner = ReplyScanner::new();
        scanner.scan(&input[..14], 1).unwrap();
        assert_eq!(scanner.pending_type_byte(), None);
        scanner.scan(&input[14..16], 1).unwrap();
        assert_eq!(scanner.pending_type_byte(), Some(b'$'));
        assert_eq!(heads(b"|0\r\n|0\r\n+a\r\n+b\r\n").len(), 2);
    }

    #[test]
    fn the_remaining_payload_length_is_reported() {
        let mut scanner = ReplyScanner::new();
        scanner.scan(b"$10\r\n123", 1).unwrap();
        assert_eq!(
            (scanner.bulk_left(), scanner.frame_bytes_scanned(), scanner.pending_type_byte()),
            (7, 8, Some(b'$'))
        );
        scanner.scan(b"4567890\r", 1).unwrap();
        assert_eq!((scanner.bulk_left(), scanner.is_between_frames()), (0, false));
        assert_eq!(scanner.scan(b"\n", 1), Ok(ReplyScanProgress { consumed_bytes: 1, complete_frames: 1 }));
        assert_eq!(scanner.pending_type_byte(), None);
    }

    #[test]
    fn malformed_replies_are_rejected() {
        for (input, error) in [
            (&b"OK\r\n"[..], ReplyError::UnknownKind(b'O')),
            (b"\r\n", ReplyError::UnknownKind(b'\r')),
            (b"*?\r\n", ReplyError::Streamed(b'*')),
            (b"$?\r\n", ReplyError::Streamed(b'$')),
            (b".\r\n", ReplyError::Streamed(b'.')),
            (b":\r\n", ReplyError::BadNumber(b':')),
            (b":1a\r\n", ReplyError::BadNumber(b':')),
            (b"$-2\r\n", ReplyError::BadNumber(b'$')),
            (b"%-1\r\n", ReplyError::BadNumber(b'%')),
            (b"$01\r\n", ReplyError::BadNumber(b'$')),
            (b"$99999999999999999999\r\n", ReplyError::BadNumber(b'$')),
            (b"$9999999999999999999999", ReplyError::BadEnd(b'$')),
            (b"$1\rx", ReplyError::BadEnd(b'$')),
            (b"$1\r\nabc", ReplyError::BadEnd(b'$')),
            (b"$1\r\na\rc", ReplyError::BadEnd(b'$')),
            (b"%9223372036854775807\r\n%9223372036854775807\r\n", ReplyError::TooMany),
            (b"|9223372036854775807\r\n|9223372036854775807\r\n", ReplyError::TooMany),
        ] {
            assert_eq!(ReplyScanner::new().scan(input, 9), Err(error), "{}", input.escape_ascii());
            assert_eq!(ReplyScanner::new().next(input), Err(error), "{}", input.escape_ascii());
        }
    }

    #[test]
    fn deep_nesting_is_scanned_without_recursion() {
        let mut input = b"*1\r\n".repeat(100_000);
        input.extend(b":1\r\n");
        assert_eq!(head(&input).last_integer, Some(1));
    }
}
