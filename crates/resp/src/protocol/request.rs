//! Finds the boundaries of client commands. The scanner accepts and rejects exactly the same input as Redis, with the same error messages.

use std::ops::Range;

use super::error::ProtocolError;
use super::{inline, number};

/// Maximum length of a request line in bytes, excluding the line ending. Redis may accept a longer line if it arrives in one read; Lockgate
/// always rejects it.
const LINE_MAX_BYTES: usize = 64 * 1024;

/// Hard limit on the number of arguments in a command.
const COMMAND_ARGS_MAX: u64 = i32::MAX as u64;

/// Redis' default `proto-max-bulk-len`. A longer argument gets the error "invalid bulk length" even before `AUTH`.
const DEFAULT_MAX_BULK_LEN: u64 = 512 * 1024 * 1024;

/// The keys and channels that start with this belong to Lockgate.
pub const RESERVED_PREFIX: &[u8] = b"lockgate:";

/// Request size limits. Redis applies lower ones before `AUTH`.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// Maximum number of arguments in one command.
    pub args_max: u64,
    /// Maximum length of an argument, in bytes.
    pub bulk_max_bytes: u64,
    /// Whether the client still has to authenticate. Redis uses different error messages for such a client's oversized requests.
    pub is_unauthenticated: bool,
}

/// Describes a complete command at the start of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestFrame {
    /// The command's length in bytes, from the start of the input.
    pub len: usize,
    /// The byte range of the command name in the input. Empty if an inline command quotes its name, or if the name's bytes have already
    /// been forwarded and removed from the input.
    pub name_range: Range<usize>,
    /// The number of arguments, including the name. 0 for an empty command, which gets no reply. Always 1 for a non-empty inline command.
    pub arg_count: u32,
    /// Whether the command is a RESP array; `false` for an inline command.
    pub is_multibulk: bool,
    /// Whether an argument or a length line does not end in CRLF. Redis accepts that; Valkey rejects it and closes the connection.
    pub has_non_crlf_ending: bool,
    /// Whether an argument of a multibulk command starts with [`RESERVED_PREFIX`].
    pub has_reserved_arg: bool,
}

/// Finds command boundaries in a client's stream. It is incremental, so no byte is examined more than twice however the stream is split.
/// After an error, the connection must be closed.
#[derive(Debug, Default)]
pub struct RequestScanner {
    stage: RequestScanStage,
    /// The number of input bytes already scanned.
    offset: usize,
    /// The current line, which may span several reads.
    current_line: PartialLine,
    /// Bytes left to skip in the current argument, including its trailing CRLF.
    payload_bytes_left: usize,
    /// The argument count declared by the `*` line.
    arg_count: u32,
    /// The number of arguments that are not complete yet.
    args_left: u32,
    /// The byte range of the command name, which may extend past the input received so far. For an inline command only the start is valid.
    /// `None` if the name has not been reached yet, or has been forwarded and removed from the input.
    name_range: Option<Range<usize>>,
    /// Whether the inline command contains anything but whitespace.
    has_inline_content: bool,
    /// Whether a line or an argument of this command did not end in CRLF.
    has_non_crlf_ending: bool,
    /// The end of [`RESERVED_PREFIX`] that the current argument has yet to show. Empty once it has matched or differed.
    unmatched_prefix: &'static [u8],
    has_reserved_arg: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RequestScanStage {
    #[default]
    Start,
    Inline,
    /// Reading the `*` line with the argument count.
    Count,
    /// Reading a `$` line with an argument's length.
    Length,
    /// Reading an argument's payload.
    Argument,
}

impl RequestScanner {
    pub fn new() -> Self {
        Self::default()
    }

    /// Scans for the end of the current command. `input` must start with that command, without the bytes reported to `mark_forwarded`.
    /// Returns `Ok(None)` if more bytes are needed, and on invalid input the protocol error that Redis would send.
    #[inline]
    pub fn scan_command(
        &mut self,
        input: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<RequestFrame>, ProtocolError> {
        if self.stage == RequestScanStage::Start {
            if input.is_empty() {
                return Ok(None);
            }
            if let Some(frame) = scan_well_formed_command(input, limits) {
                return Ok(Some(frame));
            }
        }
        self.scan_slow_path(input, limits)
    }

    /// The slow path of command scanning, which also handles incomplete, inline, non-canonical and invalid commands.
    fn scan_slow_path(&mut self, input: &[u8], limits: &RequestLimits) -> Result<Option<RequestFrame>, ProtocolError> {
        debug_assert!(self.offset <= input.len(), "scanned bytes are missing from the input");
        if self.stage == RequestScanStage::Start {
            let Some(&first) = input.first() else { return Ok(None) };
            self.stage = if first == b'*' { RequestScanStage::Count } else { RequestScanStage::Inline };
        }
        let is_inline = self.stage == RequestScanStage::Inline;
        let is_complete = if is_inline { self.scan_inline(input)? } else { self.scan_multibulk(input, limits)? };
        Ok(is_complete.then(|| self.finish_command(input)))
    }

    /// Records that the caller has forwarded the first `n` scanned bytes of a large, unfinished command and removed them from the input.
    /// The command's final `len` excludes those bytes.
    pub fn mark_forwarded(&mut self, n: usize) {
        debug_assert!(n <= self.offset, "unscanned bytes were forwarded");
        let n = n.min(self.offset);
        self.offset -= n;
        self.name_range =
            self.name_range.take().filter(|name| name.start >= n).map(|name| name.start - n..name.end - n);
    }

    /// The byte range of the name of an unfinished multibulk command, if the name is complete and has not been forwarded.
    pub fn pending_name_range(&self) -> Option<Range<usize>> {
        if self.args_left < self.arg_count { self.name_range.clone() } else { None }
    }

    /// The declared argument count of the unfinished command; 0 if not known yet.
    pub fn pending_arg_count(&self) -> u32 {
        self.arg_count
    }

    /// Whether the scanner is between commands.
    pub fn is_between_commands(&self) -> bool {
        self.stage == RequestScanStage::Start
    }

    /// The minimum number of further bytes that the scanner needs to make progress (at least 1). Used to size reads.
    pub fn bytes_needed(&self) -> usize {
        match self.stage {
            RequestScanStage::Start | RequestScanStage::Inline => 1,
            // A `*` or `$` line needs at least its two-byte line ending, or one byte if the CR has been read.
            RequestScanStage::Count | RequestScanStage::Length => 2 - usize::from(self.current_line.ends_with_cr),
            RequestScanStage::Argument => self.payload_bytes_left.max(1),
        }
    }

    /// Continues scanning a multibulk command. Returns whether the command is complete.
    fn scan_multibulk(&mut self, input: &[u8], limits: &RequestLimits) -> Result<bool, ProtocolError> {
        if self.stage == RequestScanStage::Count {
            let Some(line) = self.read_line(input, b'*', ProtocolError::CountLineTooLong)? else { return Ok(false) };
            self.arg_count = validate_arg_count(line.number, limits)?;
            self.args_left = self.arg_count;
            if self.arg_count == 0 {
                return Ok(true);
            }
            self.stage = RequestScanStage::Length;
        }
        loop {
            if self.stage == RequestScanStage::Length {
                let Some(line) = self.read_line(input, b'$', ProtocolError::LengthLineTooLong)? else {
                    return Ok(false);
                };
                let len = validate_bulk_length(line, limits)?;
                if self.args_left == self.arg_count {
                    self.name_range = Some(self.offset..self.offset.saturating_add(len));
                }
                self.payload_bytes_left = len.saturating_add(2);
                self.unmatched_prefix = if len >= RESERVED_PREFIX.len() { RESERVED_PREFIX } else { b"" };
                self.stage = RequestScanStage::Argument;
            }
            let skipped = self.payload_bytes_left.min(input.len().saturating_sub(self.offset));
            self.match_reserved_prefix(input.get(self.offset..).unwrap_or_default());
            self.offset += skipped;
            self.payload_bytes_left -= skipped;
            if self.payload_bytes_left > 0 {
                return Ok(false);
            }
            let end = self.offset.checked_sub(2).and_then(|start| input.get(start..self.offset));
            self.has_non_crlf_ending |= end.is_some_and(|end| end != b"\r\n");
            self.args_left -= 1;
            if self.args_left == 0 {
                return Ok(true);
            }
            self.stage = RequestScanStage::Length;
        }
    }

    /// `bytes` start with the next bytes of the current argument.
    fn match_reserved_prefix(&mut self, bytes: &[u8]) {
        let (next, rest) = self.unmatched_prefix.split_at(self.unmatched_prefix.len().min(bytes.len()));
        let is_match = bytes.starts_with(next);
        self.has_reserved_arg |= is_match && !next.is_empty() && rest.is_empty();
        self.unmatched_prefix = if is_match { rest } else { b"" };
    }

    /// Starts or continues a `*` or `$` line; `kind` is the expected type byte. Returns `None` if more bytes are needed.
    #[inline]
    fn read_line(
        &mut self,
        input: &[u8],
        kind: u8,
        too_big: ProtocolError,
    ) -> Result<Option<LengthLine>, ProtocolError> {
        let rest = input.get(self.offset..).unwrap_or_default();
        let is_at_line_start = self.current_line.len == 0 && !self.current_line.ends_with_cr;
        if is_at_line_start
            && rest.first() == Some(&kind)
            && let Some((number, len)) = number::parse_length_line(rest)
        {
            self.offset += len;
            self.has_non_crlf_ending |= rest[len - 1] != b'\n';
            // The cast is safe: the number has at most 18 digits.
            return Ok(Some(LengthLine { type_byte: kind, number: Some(number as i64) }));
        }
        let (used, has_ended) = self.current_line.read(rest, b'\r').ok_or(too_big)?;
        self.offset += used;
        if !has_ended {
            return Ok(None);
        }
        self.has_non_crlf_ending |= rest.get(used.wrapping_sub(1)).is_some_and(|last| *last != b'\n');
        let line = self.current_line.to_length_line();
        self.current_line = PartialLine::default();
        Ok(Some(line))
    }

    /// Continues scanning an inline command. Returns whether the command is complete.
    fn scan_inline(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let rest = input.get(self.offset..).unwrap_or_default();
        let (used, has_ended) = self.current_line.read(rest, b'\n').ok_or(ProtocolError::InlineTooLong)?;
        if !self.has_inline_content
            && let Some(start) = rest[..used].iter().position(|&byte| !inline::is_whitespace(byte))
        {
            self.has_inline_content = true;
            self.name_range = Some(self.offset + start..self.offset + start);
        }
        self.offset += used;
        Ok(has_ended)
    }

    /// Returns the frame of the command that just ended, and resets the scanner for the next one.
    fn finish_command(&mut self, input: &[u8]) -> RequestFrame {
        let is_multibulk = self.stage != RequestScanStage::Inline;
        let name_range = match self.name_range.take() {
            Some(name) if is_multibulk => name,
            Some(name) => inline_command_name(&input[..self.offset], name.start),
            None => 0..0,
        };
        let arg_count = if is_multibulk { self.arg_count } else { u32::from(self.has_inline_content) };
        let has_non_crlf_ending = std::mem::take(&mut self.has_non_crlf_ending);
        let has_reserved_arg = std::mem::take(&mut self.has_reserved_arg);
        let frame = RequestFrame {
            len: self.offset,
            name_range,
            arg_count,
            is_multibulk,
            has_non_crlf_ending,
            has_reserved_arg,
        };
        if !is_multibulk {
            self.current_line = PartialLine::default();
            self.has_inline_content = false;
        }
        self.stage = RequestScanStage::Start;
        self.offset = 0;
        self.arg_count = 0;
        self.args_left = 0;
        frame
    }
}

/// Stateless fast path for a complete, well-formed multibulk command within `limits`. Returns `None` for anything else.
fn scan_well_formed_command(input: &[u8], limits: &RequestLimits) -> Option<RequestFrame> {
    let (args, mut rest) = parse_number_line(input, b'*')?;
    if args == 0 || args > limits.args_max.min(COMMAND_ARGS_MAX) {
        return None;
    }
    let mut name_range = 0..0;
    let mut has_reserved_arg = false;
    for index in 0..args {
        let (len, argument) = parse_number_line(rest, b'$')?;
        let len = usize::try_from(len).ok().filter(|_| len <= limits.bulk_max_bytes)?;
        rest = argument.get(len..)?.strip_prefix(b"\r\n")?;
        has_reserved_arg |= argument.starts_with(RESERVED_PREFIX);
        if index == 0 {
            let start = input.len() - argument.len();
            name_range = start..start + len;
        }
    }
    Some(RequestFrame {
        len: input.len() - rest.len(),
        name_range,
        arg_count: args as u32,
        is_multibulk: true,
        has_non_crlf_ending: false,
        has_reserved_arg,
    })
}

/// Parses a number line that starts with `kind` and ends in CRLF. Returns the number and the remaining input.
#[inline(always)]
fn parse_number_line(input: &[u8], kind: u8) -> Option<(u64, &[u8])> {
    match input.strip_prefix(&[kind])? {
        [ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => Some((u64::from(ones - b'0'), rest)),
        [tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => {
            Some((u64::from((tens - b'0') * 10 + (ones - b'0')), rest))
        }
        _ => {
            let (number, len) = number::parse_length_line(input)?;
            Some((number, input.get(len - 1..)?.strip_prefix(b"\n")?))
        }
    }
}

fn validate_arg_count(number: Option<i64>, limits: &RequestLimits) -> Result<u32, ProtocolError> {
    let count = u64::try_from(number.ok_or(ProtocolError::InvalidCount)?).unwrap_or(0);
    match count {
        _ if count > COMMAND_ARGS_MAX => Err(ProtocolError::InvalidCount),
        _ if count <= limits.args_max => Ok(count as u32),
        _ if limits.is_unauthenticated => Err(ProtocolError::UnauthenticatedCount),
        _ => Err(ProtocolError::InvalidCount),
    }
}

fn validate_bulk_length(line: LengthLine, limits: &RequestLimits) -> Result<usize, ProtocolError> {
    if line.type_byte != b'$' {
        return Err(ProtocolError::ExpectedBulk(line.type_byte));
    }
    let len = line.number.and_then(|len| u64::try_from(len).ok()).ok_or(ProtocolError::InvalidLength)?;
    match len {
        _ if len <= limits.bulk_max_bytes => usize::try_from(len).map_err(|_| ProtocolError::InvalidLength),
        _ if limits.is_unauthenticated && len <= DEFAULT_MAX_BULK_LEN => Err(ProtocolError::UnauthenticatedLength),
        _ => Err(ProtocolError::InvalidLength),
    }
}

/// The byte range of the name of an inline command, starting at `start`. Empty if the name contains quotes and would need unescaping.
fn inline_command_name(command: &[u8], start: usize) -> Range<usize> {
    let rest = &command[start..];
    let len = rest.iter().position(|&byte| inline::is_arg_terminator(byte)).unwrap_or(rest.len());
    if memchr::memchr2(b'"', b'\'', &rest[..len]).is_some() { 0..0 } else { start..start + len }
}

/// A complete `*` or `$` line.
struct LengthLine {
    type_byte: u8,
    /// `None` if the rest of the line is not an integer.
    number: Option<i64>,
}

/// Room for the type byte, a sign and 19 digits, with a margin. A longer line cannot be an integer.
const LENGTH_LINE_MAX_BYTES: usize = 24;

/// Incremental reader for a line. It copies the start of the line, so that the caller can discard the input.
#[derive(Debug, Default)]
struct PartialLine {
    /// Bytes of the line so far.
    len: usize,
    buffer: [u8; LENGTH_LINE_MAX_BYTES],
    /// Whether the CR has been read, so that the next byte ends the line.
    ends_with_cr: bool,
    /// Whether the line contains a NUL. Such a line never ends, as in Redis, whose search for the line ending stops at a NUL.
    has_nul: bool,
}

impl PartialLine {
    /// Reads up to the terminator `end`. Returns the bytes consumed and whether the line is complete, or `None` if the line is too long.
    fn read(&mut self, input: &[u8], end: u8) -> Option<(usize, bool)> {
        if self.ends_with_cr {
            return Some((input.len().min(1), !input.is_empty()));
        }
        let window = &input[..input.len().min(LINE_MAX_BYTES + 1 - self.len)];
        let stop = if self.has_nul { None } else { memchr::memchr2(end, 0, window) };
        match stop {
            Some(at) if window[at] == end => {
                self.append_to_buffer(&window[..at]);
                if end == b'\n' {
                    return Some((at + 1, true));
                }
                self.ends_with_cr = true;
                let is_complete = input.len() > at + 1;
                Some((at + 1 + usize::from(is_complete), is_complete))
            }
            _ => {
                self.has_nul |= stop.is_some();
                self.append_to_buffer(window);
                (self.len <= LINE_MAX_BYTES).then_some((window.len(), false))
            }
        }
    }

    fn append_to_buffer(&mut self, bytes: &[u8]) {
        if self.len < LENGTH_LINE_MAX_BYTES {
            let len = bytes.len().min(LENGTH_LINE_MAX_BYTES - self.len);
            self.buffer[self.len..self.len + len].copy_from_slice(&bytes[..len]);
        }
        self.len += bytes.len();
    }

    fn to_length_line(&self) -> LengthLine {
        match self.buffer.get(..self.len) {
            Some([first, number @ ..]) => LengthLine { type_byte: *first, number: number::parse_i64(number) },
            // The line is empty. Report its CR as the first byte, as Redis does in the error "expected '$', got …".
            Some([]) => LengthLine { type_byte: b'\r', number: None },
            None => LengthLine { type_byte: self.buffer[0], number: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: RequestLimits =
        RequestLimits { args_max: i32::MAX as u64, bulk_max_bytes: DEFAULT_MAX_BULK_LEN, is_unauthenticated: false };
    const UNAUTHENTICATED_LIMITS: RequestLimits =
        RequestLimits { args_max: 10, bulk_max_bytes: 16_384, is_unauthenticated: true };

    fn scan(input: &[u8]) -> Result<Option<RequestFrame>, ProtocolError> {
        RequestScanner::new().scan_command(input, &LIMITS)
    }

    fn multibulk(len: usize, name_range: Range<usize>, arg_count: u32) -> RequestFrame {
        RequestFrame {
            len,
            name_range,
            arg_count,
            is_multibulk: true,
            has_non_crlf_ending: false,
            has_reserved_arg: false,
        }
    }

    fn inline(len: usize, name_range: Range<usize>, arg_count: u32) -> RequestFrame {
        RequestFrame {
            len,
            name_range,
            arg_count,
            is_multibulk: false,
            has_non_crlf_ending: false,
            has_reserved_arg: false,
        }
    }

    #[test]
    fn a_command_ends_where_its_last_argument_does() {
        assert_eq!(scan(b"*1\r\n$4\r\nPING\r\n*1"), Ok(Some(multibulk(14, 8..12, 1))));
        assert_eq!(scan(b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n"), Ok(Some(multibulk(20, 8..11, 2))));
        assert_eq!(scan(b"*1\r\n$0\r\n\r\n"), Ok(Some(multibulk(10, 8..8, 1))));
    }

    #[test]
    fn line_endings_are_unchecked_as_in_redis() {
        for input in [&b"*1\rx$4\ryPINGzz"[..], b"*1\rx$4\r\nPING\r\n", b"*1\r\n$4\ryPING\r\n"] {
            let odd = RequestFrame { has_non_crlf_ending: true, ..multibulk(14, 8..12, 1) };
            assert_eq!(scan(input), Ok(Some(odd)));
        }
    }

    #[test]
    fn non_crlf_endings_are_reported() {
        let odd = RequestFrame { has_non_crlf_ending: true, ..multibulk(14, 8..12, 1) };
        assert_eq!(scan(b"*1\r\n$4\r\nPINGzz"), Ok(Some(odd)));
        let mut scanner = RequestScanner::new();
        assert_eq!(scanner.scan_command(b"*1\r\n$4\r\nPINGz", &LIMITS), Ok(None));
        assert!(
            scanner
                .scan_command(b"*1\r\n$4\r\nPINGzz", &LIMITS)
                .unwrap()
                .is_some_and(|frame| frame.has_non_crlf_ending)
        );
        let next = scanner.scan_command(b"*1\r\n$4\r\nPING\r\n", &LIMITS).unwrap();
        assert!(next.is_some_and(|frame| !frame.has_non_crlf_ending));
    }

    #[test]
    fn empty_commands_have_zero_args() {
        for (input, len) in [(&b"*0\r\n"[..], 4), (b"*-1\r\n", 5), (b"*-9223372036854775808\r\n", 23)] {
            assert_eq!(scan(input), Ok(Some(multibulk(len, 0..0, 0))));
        }
        for (input, len) in [(&b"\r\nPING"[..], 2), (b"\n", 1), (b" \t\x0b\r\n", 5)] {
            assert_eq!(scan(input), Ok(Some(inline(len, 0..0, 0))));
        }
    }

    #[test]
    fn inline_commands_are_lines() {
        assert_eq!(scan(b"PING\r\nPING"), Ok(Some(inline(6, 0..4, 1))));
        assert_eq!(scan(b"  SET a b\n"), Ok(Some(inline(10, 2..5, 1))));
        assert_eq!(scan(b"\"GET\" a\r\n"), Ok(Some(inline(9, 0..0, 1))));
        assert_eq!(scan(b"G'ET' a\r\n"), Ok(Some(inline(9, 0..0, 1))));
        assert_eq!(scan(b"$3\r\n"), Ok(Some(inline(4, 0..2, 1))));
        assert_eq!(scan(b"PING"), Ok(None));
        assert_eq!(scan(b"PING\0\r\n"), Ok(None), "a zero byte hides the line end from Redis");
    }

    #[test]
    fn malformed_commands_get_redis_error_messages() {
        for (input, message) in [
            (&b"*\r\n"[..], "invalid multibulk length"),
            (b"*01\r\n", "invalid multibulk length"),
            (b"*+1\r\n", "invalid multibulk length"),
            (b"*-0\r\n", "invalid multibulk length"),
            (b"*1 \r\n", "invalid multibulk length"),
            (b"*2147483648\r\n", "invalid multibulk length"),
            (b"*99999999999999999999999999999\r\n", "invalid multibulk length"),
            (b"*1\r\n:1\r\n", "expected '$', got ':'"),
            (b"*1\r\n\r\n", "expected '$', got ' '"),
            (b"*1\r\n\n\r\n", "expected '$', got ' '"),
            (b"*1\r\n$\r\n", "invalid bulk length"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n$00\r\n", "invalid bulk length"),
            (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        ] {
            let error = scan(input).expect_err(&input.escape_ascii().to_string());
            assert_eq!(error.message(), message.as_bytes(), "{}", input.escape_ascii());
        }
        assert_eq!(scan(b"*1\r\n\xff\r\n").unwrap_err().message(), &b"expected '$', got '\xff'"[..]);
        assert_eq!(scan(b"*1\r\nx"), Ok(None), "the line has to be whole first");
        assert_eq!(scan(b"*1\r\n\x001\r\n"), Ok(None), "a zero byte hides the line end from Redis");
    }

    #[test]
    fn lines_without_end_are_refused_at_64_kb() {
        for (start, error) in [
            ("PING ", ProtocolError::InlineTooLong),
            ("PING\0", ProtocolError::InlineTooLong),
            ("*", ProtocolError::CountLineTooLong),
            ("*\0\r\n", ProtocolError::CountLineTooLong),
            ("*1\r\n$", ProtocolError::LengthLineTooLong),
            ("*1\r\n", ProtocolError::LengthLineTooLong),
        ] {
            let before = if start.starts_with("*1") { 4 } else { 0 };
            let mut input = start.as_bytes().to_vec();
            input.resize(before + LINE_MAX_BYTES, b'1');
            assert_eq!(scan(&input), Ok(None), "{start:?}");
            input.push(b'1');
            assert_eq!(scan(&input), Err(error), "{start:?}");
        }
    }

    #[test]
    fn limits_are_lower_before_auth() {
        let scan = |input: &[u8]| RequestScanner::new().scan_command(input, &UNAUTHENTICATED_LIMITS);
        assert_eq!(scan(b"*10\r\n"), Ok(None));
        assert_eq!(scan(b"*11\r\n"), Err(ProtocolError::UnauthenticatedCount));
        assert_eq!(scan(b"*2147483648\r\n"), Err(ProtocolError::InvalidCount));
        assert_eq!(scan(b"*1\r\n$16384\r\n"), Ok(None));
        assert_eq!(scan(b"*1\r\n$16385\r\n"), Err(ProtocolError::UnauthenticatedLength));
        assert_eq!(scan(b"*1\r\n$536870913\r\n"), Err(ProtocolError::InvalidLength));
    }

    #[test]
    fn an_incomplete_command_reports_its_name_and_arg_count() {
        let mut scanner = RequestScanner::new();
        assert!(scanner.is_between_commands());
        let command = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9\r\n";
        assert_eq!(scanner.scan_command(&command[..9], &LIMITS), Ok(None));
        assert!(!scanner.is_between_commands());
        assert_eq!((scanner.pending_arg_count(), scanner.pending_name_range(), scanner.bytes_needed()), (3, None, 4));
        assert_eq!(scanner.scan_command(command, &LIMITS), Ok(None));
        assert_eq!(
            (scanner.pending_arg_count(), scanner.pending_name_range(), scanner.bytes_needed()),
            (3, Some(8..11), 11)
        );
    }

    #[test]
    fn a_split_line_ending_does_not_change_the_result() {
        let command = b"*1\r\n\rx5\r\n";
        for cut in 0..6 {
            let mut scanner = RequestScanner::new();
            assert_eq!(scanner.scan_command(&command[..cut], &LIMITS), Ok(None));
            assert_eq!(scanner.scan_command(command, &LIMITS), Err(ProtocolError::ExpectedBulk(b'\r')));
        }
    }

    #[test]
    fn large_commands_can_be_forwarded_in_chunks() {
        let command = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9\r\n123456789\r\n";
        for piece in 1..command.len() {
            let mut scanner = RequestScanner::new();
            let mut rest = &command[..];
            while rest.len() > piece {
                assert_eq!(scanner.scan_command(&rest[..piece], &LIMITS), Ok(None));
                scanner.mark_forwarded(piece);
                rest = &rest[piece..];
            }
            assert_eq!(scanner.scan_command(rest, &LIMITS), Ok(Some(multibulk(rest.len(), 0..0, 3))));
            assert!(scanner.is_between_commands());
        }
    }

    #[test]
    fn the_name_range_shifts_when_bytes_are_forwarded() {
        let command = b"*1\r\n$4\r\nPING\r\n";
        let mut scanner = RequestScanner::new();
        assert_eq!(scanner.scan_command(&command[..8], &LIMITS), Ok(None));
        scanner.mark_forwarded(3);
        assert_eq!(scanner.scan_command(&command[3..], &LIMITS), Ok(Some(multibulk(11, 5..9, 1))));
        let mut scanner = RequestScanner::new();
        assert_eq!(scanner.scan_command(b" PING a", &LIMITS), Ok(None));
        scanner.mark_forwarded(3);
        assert_eq!(scanner.scan_command(b"NG a\r\n", &LIMITS), Ok(Some(inline(6, 0..0, 1))));
    }

    /// One command, cut at every length and with up to two bytes replaced, under limits that it just meets or exceeds.
    #[test]
    fn the_fast_path_accepts_only_what_the_scanner_reads_the_same_way() {
        let command = [b"*3\r\n$3\r\nSET\r\n$10\r\n0123456789\r\n$100\r\n".as_slice(), &[b'v'; 100], b"\r\n"].concat();
        let limits = [(3, 100), (2, 100), (3, 99), (u64::MAX, u64::MAX)]
            .map(|(args_max, bulk_max_bytes)| RequestLimits { args_max, bulk_max_bytes, is_unauthenticated: false });
        assert!(scan_well_formed_command(&command, &limits[0]).is_some());
        let check = |input: &[u8]| {
            for limits in &limits {
                if let Some(frame) = scan_well_formed_command(input, limits) {
                    assert_eq!(
                        RequestScanner::new().scan_slow_path(input, limits),
                        Ok(Some(frame)),
                        "{}",
                        input.escape_ascii()
                    );
                }
            }
        };
        (0..=command.len()).for_each(|len| check(&command[..len]));
        let positions = (0..command.len()).filter(|at| command[*at] != b'v');
        let changes: Vec<(usize, u8)> = positions.flat_map(|at| b"*$\r\n0129/:- \0".map(|byte| (at, byte))).collect();
        for (number, first) in changes.iter().enumerate() {
            for second in &changes[number..] {
                let mut input = command.clone();
                (input[first.0], input[second.0]) = (first.1, second.1);
                check(&input);
            }
        }
    }

    #[test]
    fn a_reserved_argument_is_found_however_the_command_is_split_and_forwarded() {
        let limits = RequestLimits { args_max: 10, bulk_max_bytes: 100, is_unauthenticated: false };
        for (key, is_reserved) in
            [("lockgate:h", true), ("lockgate:", true), ("lockgate", false), ("a lockgate:h", false)]
        {
            let command = format!("*3\r\n$3\r\nDEL\r\n${}\r\n{key}\r\n$1\r\nk\r\n", key.len()).into_bytes();
            for part_len in 1..=command.len() {
                let mut scanner = RequestScanner::new();
                let frame = command.chunks(part_len).find_map(|part| {
                    let frame = scanner.scan_command(part, &limits).unwrap();
                    frame.is_none().then(|| scanner.mark_forwarded(part.len()));
                    frame
                });
                assert_eq!(frame.unwrap().has_reserved_arg, is_reserved, "{key} in parts of {part_len}");
            }
        }
    }
}
