//! Helpers that build and inspect RESP frames.

use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};

/// Size limit of a command that has to be buffered completely (`LOCK.*`, `HELLO`, `CLIENT`, …).
pub const BUFFERED_REQUEST_MAX_BYTES: usize = 8 << 20;

pub const OK: &[u8] = b"+OK\r\n";
pub const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
pub const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";
pub const DISCARD: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";

/// Encodes `argv` as a multibulk command.
pub fn encoded(argv: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(argv, &mut out);
    out
}

/// Encodes a multibulk command again, with CR LF line ends. Redis ignores those bytes, but a server that checks them would close the link.
pub fn normalized(command: &[u8]) -> Vec<u8> {
    encoded(&split_args(command))
}

pub fn split_args(command: &[u8]) -> Vec<&[u8]> {
    args(command).collect()
}

pub fn as_slices(argv: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
    argv.iter().map(AsRef::as_ref).collect()
}

/// Parses the frame of a command that Lockgate encoded itself.
pub fn parse_frame(command: &[u8]) -> Option<RequestFrame> {
    let bulk_max = BUFFERED_REQUEST_MAX_BYTES as u64;
    let limits = RequestLimits { args_max: i32::MAX as u64, bulk_max, unauthenticated: false };
    RequestScanner::new().advance(command, &limits).ok().flatten()
}

/// Returns the bytes that `encode` appends.
pub fn build_frame(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

/// Encodes an error. `text` has no leading `-`.
pub fn error_reply(text: impl AsRef<[u8]>) -> Vec<u8> {
    build_frame(|out| frame::error(text, out))
}

pub fn integer_reply(value: i64) -> Vec<u8> {
    build_frame(|out| frame::integer(value, out))
}

/// The text of an error reply.
pub fn error_text(reply: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(reply.strip_prefix(b"-")?.trim_ascii_end()).into_owned())
}

/// Whether `reply` starts with the type byte of an error. An empty reply counts as one.
pub fn is_error(reply: &[u8]) -> bool {
    reply.first().is_none_or(|kind| matches!(kind, b'-' | b'!'))
}

pub fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n" | b"$-1\r\n")
}
