//! Parses inline commands: space-separated arguments on one line, as typed in telnet.

use super::error::ProtocolError;
use super::number::parse_hex;

/// Whether `byte` separates arguments. A closing quote must be followed by such a byte.
#[inline]
pub fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | 0x0B | 0x0C | b'\r')
}

/// Whether `byte` ends an unquoted argument. As in Redis, vertical tab and form feed are skipped between arguments but do not end one.
pub(super) fn is_arg_terminator(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0)
}

/// Truncates `text` at its first NUL, as Redis does when it treats an argument as a C string.
pub fn truncate_at_nul(text: &[u8]) -> &[u8] {
    memchr::memchr(0, text).map_or(text, |end| &text[..end])
}

/// Splits an inline command into arguments. The line ending is optional.
///
/// Double quotes support `\n \r \t \b \a \xHH` and take any other escaped byte literally. Single quotes support only `\'`. A quote may open
/// inside an argument, but the closing quote must end the argument. As in Redis, a NUL byte ends the line.
pub fn split_inline_command(line: &[u8]) -> Result<Vec<Vec<u8>>, ProtocolError> {
    split_quoted_args(line, is_arg_terminator)
}

/// Like [`split_inline_command`], where `is_terminator` selects the whitespace that ends an unquoted argument.
pub fn split_quoted_args(line: &[u8], is_terminator: fn(u8) -> bool) -> Result<Vec<Vec<u8>>, ProtocolError> {
    let mut args = Vec::new();
    let mut rest = truncate_at_nul(line);
    while let Some(start) = rest.iter().position(|&byte| !is_whitespace(byte)) {
        let (arg, len) = parse_inline_arg(&rest[start..], is_terminator)?;
        args.push(arg);
        rest = &rest[start + len..];
    }
    Ok(args)
}

/// Parses the argument at the start of `input`. Returns it with the number of bytes consumed.
fn parse_inline_arg(input: &[u8], is_terminator: fn(u8) -> bool) -> Result<(Vec<u8>, usize), ProtocolError> {
    let unquoted_len =
        input.iter().position(|&byte| is_terminator(byte) || matches!(byte, b'"' | b'\'')).unwrap_or(input.len());
    let mut arg = input[..unquoted_len].to_vec();
    let quoted_len = match input.get(unquoted_len) {
        Some(&quote @ (b'"' | b'\'')) => read_quoted(&input[unquoted_len + 1..], quote, &mut arg)?,
        _ => return Ok((arg, unquoted_len)),
    };
    let len = unquoted_len + 1 + quoted_len;
    if input.get(len).is_some_and(|&byte| !is_whitespace(byte)) {
        return Err(ProtocolError::UnbalancedQuotes);
    }
    Ok((arg, len))
}

/// Unescapes the text after an opening `quote` into `arg`. Returns the number of bytes consumed, including the closing quote.
fn read_quoted(input: &[u8], quote: u8, arg: &mut Vec<u8>) -> Result<usize, ProtocolError> {
    let mut at = 0;
    loop {
        let (byte, len) = match (quote, &input[at..]) {
            (b'"', &[b'\\', b'x', high, low, ..]) => parse_hex(&[high, low]).map_or((b'x', 2), |[byte]| (byte, 4)),
            (b'"', &[b'\\', escaped, ..]) => (unescape(escaped), 2),
            (b'\'', [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, &[byte, ..]) if byte == quote => return Ok(at + 1),
            (_, &[byte, ..]) => (byte, 1),
            (_, []) => return Err(ProtocolError::UnbalancedQuotes),
        };
        arg.push(byte);
        at += len;
    }
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(line: &str) -> Vec<Vec<u8>> {
        split_inline_command(line.as_bytes()).unwrap()
    }

    #[test]
    fn whitespace_separates_args_and_empty_lines_have_none() {
        assert_eq!(split_args("SET  key\tvalue \r\n"), [&b"SET"[..], b"key", b"value"]);
        assert!(split_args("").is_empty());
        assert!(split_args(" \t\x0b\x0c\r\n").is_empty());
        assert_eq!(split_args("\x0bPING"), [b"PING"]);
        assert_eq!(split_args("a\x0bb"), [b"a\x0bb"], "a vertical tab ends no word");
        assert_eq!(split_args("\"a\"\x0bb"), [b"a", b"b"], "but may follow a quote");
    }

    #[test]
    fn double_quotes_support_escapes() {
        assert_eq!(split_args(r#""\n\r\t\b\a\q\"\\" x"#), [&b"\n\r\t\x08\x07q\"\\"[..], b"x"]);
        assert_eq!(split_args(r#""\x00\xfF\x1z""#), [b"\x00\xffx1z"]);
        assert_eq!(split_args(r#"GET """#), [&b"GET"[..], b""]);
        assert_eq!(split_args(r#"pre"fix""#), [b"prefix"], "a quote may begin within a word");
    }

    #[test]
    fn single_quotes_support_only_the_quote_escape() {
        assert_eq!(split_args(r"'it\'s' '\n' '\\x'"), [&b"it's"[..], br"\n", br"\\x"]);
        assert_eq!(split_args(r"ab'c'"), [b"abc"]);
    }

    #[test]
    fn quotes_that_do_not_end_an_arg_are_an_error() {
        for line in [r#"""#, "'", r#"a "b"#, r#""a"b"#, "'a'b", r#""a\"#, r#""a\""#, r"'a\'", r#"'a'"b""#, "\"a\r\n"] {
            assert_eq!(split_inline_command(line.as_bytes()), Err(ProtocolError::UnbalancedQuotes), "{line:?}");
        }
    }

    #[test]
    fn a_zero_byte_ends_the_line() {
        assert_eq!(split_inline_command(b"PING\0 \"").unwrap(), [b"PING"]);
    }
}
