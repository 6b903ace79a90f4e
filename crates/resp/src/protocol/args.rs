//! Iterates over the arguments of an encoded command, and encodes commands.

use super::number;
use lockgate_core::decimal;

/// Iterates without copying over the arguments of a complete multibulk command, starting with its name. On malformed or truncated input,
/// iteration stops after the last complete argument.
#[inline]
pub fn args(frame: &[u8]) -> CommandArgsIter<'_> {
    let (args_left, unread_input) = number::split_length_line(frame, b'*').unwrap_or_default();
    CommandArgsIter { args_left, unread_input }
}

/// Returns the name, first argument and encoded length of the multibulk command at the start of `input`. Returns `None` if the command is
/// incomplete, has no argument or is not canonically encoded.
#[inline]
pub fn peek_command(input: &[u8]) -> Option<(&[u8], &[u8], usize)> {
    let (args_left, line) = number::parse_length_line(input).filter(|_| input[0] == b'*')?;
    let mut iter = CommandArgsIter { args_left, unread_input: &input[line..] };
    let name = iter.next()?;
    let first = iter.next()?;
    while iter.args_left > 0 {
        iter.next()?;
    }
    Some((name, first, input.len() - iter.unread_input.len()))
}

/// Iterates over the complete multibulk commands in `input`, and yields the [`args`] of each.
pub fn commands(mut input: &[u8]) -> impl Iterator<Item = CommandArgsIter<'_>> {
    std::iter::from_fn(move || {
        let command = args(input);
        let mut rest = command.clone();
        rest.by_ref().last()?;
        input = rest.unread_input;
        Some(command)
    })
}

/// The arguments of a command that have not been read yet.
#[derive(Clone)]
pub struct CommandArgsIter<'a> {
    args_left: u64,
    unread_input: &'a [u8],
}

impl<'a> Iterator for CommandArgsIter<'a> {
    type Item = &'a [u8];

    #[inline(always)]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.args_left == 0 {
            return None;
        }
        let (len, payload) = number::split_length_line(self.unread_input, b'$')?;
        let (arg, rest) = payload.split_at_checked(usize::try_from(len).ok()?)?;
        // Like Redis, skip the two bytes after an argument without checking that they are CRLF.
        self.unread_input = rest.get(2..)?;
        self.args_left -= 1;
        Some(arg)
    }
}

/// Whether `arg` is one of `keywords`, ignoring case.
#[inline]
pub fn is_one_of(arg: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| arg.eq_ignore_ascii_case(keyword.as_bytes()))
}

/// Lowercases `arg` into `buffer`, which avoids an allocation. Returns `None` if it does not fit.
#[inline]
pub fn lowercase_into<'a>(arg: &[u8], buffer: &'a mut [u8]) -> Option<&'a [u8]> {
    let buffer = buffer.get_mut(..arg.len())?;
    buffer.iter_mut().zip(arg).for_each(|(to, from)| *to = from.to_ascii_lowercase());
    Some(buffer)
}

/// Appends `args` to `out` as a multibulk command. `args[0]` is the command name.
pub fn encode_command<I: AsRef<[u8]>>(args: &[I], out: &mut Vec<u8>) {
    let size: usize = args.iter().map(|arg| arg.as_ref().len() + 16).sum();
    out.reserve(size + 16);
    push_length_line(b'*', args.len(), out);
    for arg in args {
        let arg = arg.as_ref();
        push_length_line(b'$', arg.len(), out);
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// Appends a type byte, a length and CRLF.
#[inline(always)]
pub fn push_length_line(kind: u8, len: usize, out: &mut Vec<u8>) {
    // Nearly all lengths have one or two digits.
    match u8::try_from(len) {
        Ok(len @ ..10) => out.extend_from_slice(&[kind, b'0' + len, b'\r', b'\n']),
        Ok(len @ ..100) => out.extend_from_slice(&[kind, b'0' + len / 10, b'0' + len % 10, b'\r', b'\n']),
        _ => push_long_length_line(kind, len, out),
    }
}

fn push_long_length_line(kind: u8, len: usize, out: &mut Vec<u8>) {
    out.push(kind);
    decimal::write(len as u64, out);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_commands_round_trip() {
        let mut frame = Vec::new();
        encode_command(&[&b"SET"[..], b"", b"a\r\n\0b"], &mut frame);
        assert_eq!(frame, b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$5\r\na\r\n\0b\r\n");
        assert_eq!(args(&frame).collect::<Vec<_>>(), [&b"SET"[..], b"", b"a\r\n\0b"]);
    }

    #[test]
    fn consecutive_commands_are_read_one_by_one() {
        let pipeline = b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$4\r\n*1\r\n\r\n";
        let read = Vec::from_iter(commands(pipeline).map(Vec::from_iter));
        assert_eq!(read, [vec![&b"PING"[..]], vec![b"GET", b"*1\r\n"]]);
    }

    #[test]
    fn line_endings_are_unchecked_as_in_redis() {
        assert_eq!(args(b"*1\rx$4\rxPINGyy").collect::<Vec<_>>(), [b"PING"]);
    }

    #[test]
    fn iteration_stops_at_malformed_input() {
        for (frame, complete_args) in [
            (&b""[..], 0),
            (b"PING\r\n", 0),
            (b"*-1\r\n", 0),
            (b"*9\r\n", 0),
            (b"*2\r\n$1\r\na\r\n", 1),
            (b"*2\r\n$1\r\na\r\n$5\r\nb\r\n", 1),
            (b"*2\r\n$1\r\na\r\n:5\r\n", 1),
            (b"*2\r\n$1\r\na\r\n$-1\r\n", 1),
            (b"*1\r\n$999999999999999999\r\nx\r\n", 0),
            (b"*1\r\n$1\r\nx\r", 0),
        ] {
            assert_eq!(args(frame).count(), complete_args, "{}", frame.escape_ascii());
        }
    }
}
