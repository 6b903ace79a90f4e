//! Helpers that build and inspect RESP frames.

use lockgate_core::domain::Resp;
use lockgate_resp::commands::{CommandEntry, ConnectionEffect, Handling, resolve_handling};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame::{self, Value};
use lockgate_resp::protocol::number;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};

/// Size limit of a command that has to be buffered completely (`LOCK.*`, `HELLO`, `CLIENT`, …).
pub const BUFFERED_REQUEST_MAX_BYTES: usize = 8 << 20;

pub const OK_REPLY: &[u8] = b"+OK\r\n";
pub const MULTI_COMMAND: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
pub const EXEC_COMMAND: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";
pub const DISCARD_COMMAND: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";

pub fn encoded(argv: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(argv, &mut out);
    out
}

/// Re-encodes a multibulk command with proper CRLF line endings. Redis tolerates other bytes there, but Valkey closes the connection.
pub fn with_crlf_endings(command: &[u8]) -> Vec<u8> {
    encoded(&split_args(command))
}

pub fn split_args(command: &[u8]) -> Vec<&[u8]> {
    args(command).collect()
}

/// Returns how to handle the command `argv` and how it changes connection state. `entry` is its entry in the command table.
pub fn command_handling(entry: &CommandEntry, argv: &[&[u8]]) -> (Handling, ConnectionEffect) {
    match entry.handling {
        Handling::ByArgs(kind) if !argv.is_empty() => resolve_handling(kind, argv),
        handling => (handling, entry.effect),
    }
}

pub fn as_byte_slices(argv: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
    argv.iter().map(AsRef::as_ref).collect()
}

/// Finds the length, name and argument count of a command that Lockgate encoded itself.
pub fn parse_request_frame(command: &[u8]) -> Option<RequestFrame> {
    let bulk_max_bytes = BUFFERED_REQUEST_MAX_BYTES as u64;
    let limits = RequestLimits { args_max: i32::MAX as u64, bulk_max_bytes, is_unauthenticated: false };
    RequestScanner::new().scan_command(command, &limits).ok().flatten()
}

/// Runs `encode` on an empty buffer and returns the buffer.
pub fn build_frame(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

/// Encodes an error. `text` has no leading `-`.
pub fn error_reply(text: impl AsRef<[u8]>) -> Vec<u8> {
    build_frame(|out| frame::write_error(text, out))
}

/// Begins a RESP3 push called `name`. The caller appends its `arg_count` further elements.
pub fn start_push_frame(name: &str, arg_count: usize) -> Vec<u8> {
    let mut push = build_frame(|out| frame::write_push_header(Resp::V3, 1 + arg_count, out));
    frame::bulk(name, &mut push);
    push
}

pub fn integer_reply(value: i64) -> Vec<u8> {
    build_frame(|out| frame::write_integer(value, out))
}

/// The content of a bulk or verbatim string.
pub fn bulk_text(reply: &[u8]) -> Option<&[u8]> {
    if let Ok(Value::Bulk(text)) = frame::decode(reply) { Some(text) } else { None }
}

/// Parses a canonical decimal integer that is not negative.
pub fn parse_unsigned(text: &[u8]) -> Option<u64> {
    number::parse_i64(text)?.try_into().ok()
}

/// Replaces the integer after the first `prefix` in `reply`, if `replace` returns a new value for it.
pub fn replace_reply_integer(reply: Vec<u8>, prefix: &[u8], replace: impl FnOnce(u64) -> Option<u64>) -> Vec<u8> {
    let replaced = memchr::memmem::find(&reply, prefix).and_then(|at| {
        let (head, rest) = reply.split_at(at + prefix.len());
        let (old, tail) = rest.split_at(memchr::memchr(b'\r', rest)?);
        Some([head, replace(parse_unsigned(old)?)?.to_string().as_bytes(), tail].concat())
    });
    replaced.unwrap_or(reply)
}

pub fn error_text(reply: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(reply.strip_prefix(b"-")?.trim_ascii_end()).into_owned())
}

/// Whether `reply` is a RESP error. An empty `reply` also counts as an error.
pub fn is_error(reply: &[u8]) -> bool {
    reply.first().is_none_or(|kind| matches!(kind, b'-' | b'!'))
}

pub fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n" | b"$-1\r\n")
}
