//! Sends plain commands, and parses the replies of Lockgate's scripts: integers, strings, errors, and arrays of those.

use crate::error::{Result, unexpected_reply};
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::number::{parse_length_line, split_bulk_string};
use lockgate_resp::protocol::script_error;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Integer(i64),
    /// A bulk string or simple string.
    Text(Vec<u8>),
    /// An error reply without its leading `-`. An error from inside a script is reworded as the failed command itself would report it.
    Error(String),
    Array(Vec<Reply>),
    /// A null reply: `$-1`, `*-1` or `_`.
    Nil,
}

/// Maximum array nesting. A batch returns an array of script replies, each of which is at most a flat array.
const MAX_ARRAY_DEPTH: usize = 2;

impl Reply {
    /// Parses exactly one reply. Returns `None` if it is malformed or of a type that Lockgate's scripts never return.
    pub fn parse(bytes: &[u8]) -> Option<Reply> {
        let mut rest = bytes;
        let reply = parse_next_reply(&mut rest, MAX_ARRAY_DEPTH)?;
        rest.is_empty().then_some(reply)
    }

    /// Parses the first reply in `bytes`, and advances past it.
    pub(crate) fn parse_next(bytes: &mut &[u8]) -> Option<Reply> {
        parse_next_reply(bytes, MAX_ARRAY_DEPTH)
    }

    pub fn as_integer(&self) -> Result<i64> {
        if let Reply::Integer(number) = self { Ok(*number) } else { Err(unexpected_reply()) }
    }

    pub fn as_array(&self) -> Result<&[Reply]> {
        if let Reply::Array(elements) = self { Ok(elements) } else { Err(unexpected_reply()) }
    }
}

/// A complete reply as the server sent it.
pub type RawReply = Result<Vec<u8>, CallError>;

/// Sends `command` immediately, and resolves to its raw reply.
pub(crate) fn send(caller: &LinkCaller, command: &[&[u8]]) -> impl Future<Output = RawReply> + use<> {
    caller.call(command_to_resp(command))
}

pub fn command_to_resp(command: &[&[u8]]) -> Vec<u8> {
    let mut request = Vec::new();
    encode_command(command, &mut request);
    request
}

/// Parses the two elements of `TIME` into Unix µs.
pub fn parse_time_us(secs: &[u8], micros: &[u8]) -> Result<u64> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let at =
        number(secs).zip(number(micros)).and_then(|(secs, micros)| secs.checked_mul(1_000_000)?.checked_add(micros));
    at.ok_or_else(unexpected_reply)
}

fn parse_next_reply(rest: &mut &[u8], depth: usize) -> Option<Reply> {
    if rest.first() == Some(&b':')
        && let Some((integer, len)) = parse_length_line(rest)
    {
        *rest = &rest[len..];
        return i64::try_from(integer).ok().map(Reply::Integer);
    }
    if let Some((text, after)) = split_bulk_string(rest) {
        *rest = after;
        return Some(Reply::Text(text.to_vec()));
    }
    let line = take_line(rest)?;
    let (&kind, text) = line.split_first()?;
    match kind {
        b':' => Some(Reply::Integer(parse_integer(text)?)),
        b'+' => Some(Reply::Text(text.to_vec())),
        b'-' => Some(Reply::Error(script_error::unwrap_script_error(&String::from_utf8_lossy(text)).into_owned())),
        b'_' => Some(Reply::Nil),
        b'$' | b'*' if text == b"-1" => Some(Reply::Nil),
        b'*' if depth > 0 => {
            let len = usize::try_from(parse_integer(text)?).ok().filter(|len| *len <= rest.len())?;
            let mut elements = Vec::with_capacity(len);
            for _ in 0..len {
                elements.push(parse_next_reply(rest, depth - 1)?);
            }
            Some(Reply::Array(elements))
        }
        _ => None,
    }
}

fn take_line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = memchr::memchr(b'\r', rest)?;
    let line = &rest[..end];
    *rest = rest.get(end + 2..)?;
    Some(line)
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_scripts_answer_and_nothing_else() {
        assert_eq!(Reply::parse(b":-1\r\n"), Some(Reply::Integer(-1)));
        assert_eq!(
            Reply::parse(b"*3\r\n$4\r\nhe\r\nl\r\n:7\r\n$0\r\n\r\n"),
            None,
            "the length counts the bytes, not the lines"
        );
        assert_eq!(
            Reply::parse(b"*3\r\n$4\r\nh\r\nl\r\n:7\r\n$0\r\n\r\n"),
            Some(Reply::Array(vec![Reply::Text(b"h\r\nl".to_vec()), Reply::Integer(7), Reply::Text(vec![])]))
        );
        assert_eq!(Reply::parse(b"-ERR no\r\n"), Some(Reply::Error("ERR no".into())));
        for invalid in [
            "",
            ":",
            ":1",
            ":x\r\n",
            "$5\r\nab\r\n",
            "*9999999999\r\n",
            "*1\r\n*1\r\n*1\r\n*1\r\n:1\r\n",
            ":1\r\n:2\r\n",
        ] {
            assert_eq!(Reply::parse(invalid.as_bytes()), None, "{invalid:?}");
        }
    }
}
