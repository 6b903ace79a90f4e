//! Reads the values of the `redis` crate, and turns them and its errors into the RESP and the I/O errors that the node's code takes.

use std::error::Error;
use std::io;
use std::sync::Arc;

use redis::{RedisError, Value};

use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;

/// Reads a reply in the same way in RESP2 and RESP3.
pub trait ValueExt {
    /// The bytes of any kind of string.
    fn as_bytes(&self) -> Option<&[u8]>;
    /// The value of an integer, or of a string that contains one.
    fn as_integer(&self) -> Option<i64>;
    /// The elements of an array or a set. Unlike [`Value::as_sequence`], it has none for nil.
    fn as_array(&self) -> Option<&[Value]>;
    /// Looks up `name` in a map or a flat array.
    fn get(&self, name: &str) -> Option<&Value>;
}

impl ValueExt for Value {
    fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Value::BulkString(bytes) => Some(bytes),
            Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.as_bytes()),
            Value::Okay => Some(b"OK"),
            _ => None,
        }
    }

    fn as_integer(&self) -> Option<i64> {
        match self {
            Value::Int(number) => Some(*number),
            other => str::from_utf8(other.as_bytes()?).ok()?.parse().ok(),
        }
    }

    fn as_array(&self) -> Option<&[Value]> {
        match self {
            Value::Array(items) | Value::Set(items) => Some(items),
            _ => None,
        }
    }

    fn get(&self, name: &str) -> Option<&Value> {
        self.as_map_iter()?.find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map(|(_, value)| value)
    }
}

/// `value` as the server has sent it, except that text is a bulk string.
pub(super) fn to_resp(value: &Value, resp: Resp) -> Vec<u8> {
    let mut out = Vec::new();
    encode(value, resp, &mut out);
    out
}

fn encode(value: &Value, resp: Resp, out: &mut Vec<u8>) {
    let encode_all = |items: &[Value], out: &mut Vec<u8>| items.iter().for_each(|item| encode(item, resp, out));
    match value {
        Value::Int(number) => frame::write_integer(*number, out),
        Value::Okay => frame::write_simple("OK", out),
        Value::SimpleString(text) => frame::write_simple(text, out),
        Value::BulkString(bytes) => frame::bulk(bytes, out),
        Value::VerbatimString { text, .. } => frame::bulk(text, out),
        Value::Double(number) => frame::line(format!(",{number}"), out),
        Value::Boolean(flag) => out.extend(frame::Value::Boolean(*flag).encode(resp)),
        Value::ServerError(error) => frame::write_error(error_line(error.code(), error.details()), out),
        Value::Attribute { data, .. } => encode(data, resp, out),
        Value::Array(items) | Value::Set(items) => {
            frame::write_array_header(items.len(), out);
            encode_all(items, out);
        }
        Value::Map(pairs) => {
            frame::write_map_header(resp, pairs.len(), out);
            pairs.iter().flat_map(|(key, value)| [key, value]).for_each(|item| encode(item, resp, out));
        }
        _ => frame::write_null(resp, out),
    }
}

fn error_line(code: &str, detail: Option<&str>) -> String {
    detail.map_or_else(|| code.to_owned(), |detail| format!("{code} {detail}"))
}

/// An error reply becomes its text, and an I/O error keeps its kind.
pub fn to_io_error(error: &RedisError) -> io::Error {
    if let Some(code) = error.code() {
        return io::Error::other(error_line(code, error.detail()));
    }
    let shared = error.source().and_then(|source| source.downcast_ref::<Arc<dyn Error + Send + Sync>>());
    match shared.and_then(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        Some(io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof) => disconnect_error(),
        kind => io::Error::new(kind.unwrap_or(io::ErrorKind::Other), error.to_string()),
    }
}

pub(super) fn disconnect_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")
}

pub fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The server's message, if `reply` is an error.
pub fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(error_line(error.code(), error.details()))
}

/// Fails with the server's message if `reply` is an error.
pub(super) fn fail_on_error_reply(reply: &Value) -> io::Result<()> {
    error_text(reply).map_or(Ok(()), |line| Err(io::Error::other(line)))
}

/// Builds the error for an unexpected reply to a `LOCK.*` command, using the server's error message if there is one.
pub fn unexpected_reply(reply: &Value) -> io::Error {
    io::Error::other(error_text(reply).unwrap_or_else(|| "unexpected reply; is this a Lockgate server?".to_owned()))
}

/// The reply as it was sent, such as `+PONG`.
pub fn reply_text(reply: &Value) -> String {
    lossy_text(to_resp(reply, Resp::V3).trim_ascii_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_in_a_map_and_in_a_flat_array() {
        for header in ["%3", "*6"] {
            let reply = format!("{header}\r\n+a\r\n+OK\r\n$1\r\nb\r\n$2\r\n-7\r\n+c\r\n_\r\n");
            let reply = redis::parse_redis_value(reply.as_bytes()).unwrap();
            assert_eq!(reply.get("a").and_then(Value::as_bytes), Some(&b"OK"[..]));
            assert_eq!(reply.get("b").and_then(Value::as_integer), Some(-7));
            assert_eq!(reply.get("c").map(Value::as_array), Some(None));
            assert_eq!(reply.get("OK"), None);
        }
    }
}
