//! Helpers that encode Lockgate's own Redis commands and recognize common replies.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::LazyLock;

use memchr::memmem::Finder;

use lockgate_core::domain::Db;
use lockgate_resp::protocol::args::encode_command;

pub(crate) const INFO_REPLICATION_COMMAND: &[u8] = b"*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";

pub(crate) const ASKING_COMMAND: &[u8] = b"*1\r\n$6\r\nASKING\r\n";

pub(crate) fn command_bytes(args: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(args, &mut out);
    out
}

pub(crate) fn select_command(db: Db) -> Vec<u8> {
    command_bytes(&[b"SELECT", db.to_string().as_bytes()])
}

pub(crate) fn integer_reply(number: impl Display) -> Vec<u8> {
    format!(":{number}\r\n").into_bytes()
}

pub(crate) fn parse_number<T: FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The value of an `INFO` field; `None` if it is missing or empty.
pub fn info_field<'a>(info: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut lines = info.split(|byte| *byte == b'\n');
    let value = lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))?.trim_ascii();
    (!value.is_empty()).then_some(value)
}

/// Whether `INFO server` reports cluster mode: `redis_mode` on Redis, `server_mode` on Valkey.
pub fn info_shows_cluster(info: &[u8]) -> bool {
    ["redis_mode", "server_mode"].iter().any(|name| info_field(info, name) == Some(b"cluster"))
}

/// From `INFO server`; `None` for another server.
pub(crate) fn valkey_major_version(info: &[u8]) -> Option<u32> {
    parse_number(info_field(info, "valkey_version")?.split(|byte| *byte == b'.').next()?)
}

pub fn is_noauth(reply: &[u8]) -> bool {
    reply.starts_with(b"-NOAUTH")
}

/// The error line, if `reply` says that the user lacks a permission or a valid password, or that the command is disabled.
pub(crate) fn denial_line(reply: &[u8]) -> Option<String> {
    const DENIALS: [&[u8]; 4] = [b"NOPERM ", b"NOAUTH ", b"WRONGPASS ", b"ERR unknown command "];
    let line = reply.strip_prefix(b"-")?.trim_ascii_end();
    DENIALS.iter().any(|code| line.starts_with(code)).then(|| String::from_utf8_lossy(line).into_owned())
}

/// Whether `reply` rejects the whole connection, because the server's client limit is reached or protected mode is on.
pub(crate) fn is_connection_rejection(reply: &[u8]) -> bool {
    is_max_clients_error(reply) || reply.starts_with(b"-DENIED ")
}

/// Whether an error line, with or without its `-`, reports that the server's client limit is reached.
pub fn is_max_clients_error(line: &[u8]) -> bool {
    line.strip_prefix(b"-").unwrap_or(line).starts_with(b"ERR max number of clients ")
}

/// Whether an error line, with or without its `-`, reports that a script or module is blocking the server.
pub fn is_busy_error(line: &[u8]) -> bool {
    line.strip_prefix(b"-").unwrap_or(line).starts_with(b"BUSY ")
}

/// Whether `replies` may contain a `READONLY` error, which can also come from inside a script.
pub(crate) fn may_contain_readonly_error(replies: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"-READONLY "));
    FINDER.find(replies).is_some()
}
