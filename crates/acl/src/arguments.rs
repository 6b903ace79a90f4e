//! Parses ACL arguments exactly as Redis does: integers, NUL-terminated strings and quoted argument lists.

/// Parses an integer in the canonical form that Redis requires.
pub(super) fn parse_integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_canonical = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if is_canonical { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// Parses like C's `atoi`: optional whitespace, an optional sign, then digits. Returns 0 if there are no digits.
pub(super) fn parse_leading_integer(text: &[u8]) -> i64 {
    let text = text.trim_ascii_start();
    let (is_negative, digits) = match text.split_first() {
        Some((b'-', rest)) => (true, rest),
        Some((b'+', rest)) => (false, rest),
        _ => (false, text),
    };
    let mut number: i64 = 0;
    for digit in digits.iter().take_while(|byte| byte.is_ascii_digit()) {
        number = number.saturating_mul(10).saturating_add(i64::from(digit - b'0'));
    }
    if is_negative { -number } else { number }
}

/// Truncates `text` at its first NUL, as Redis does when it treats an argument as a C string.
pub(super) fn truncate_at_nul(text: &[u8]) -> &[u8] {
    memchr::memchr(0, text).map_or(text, |end| &text[..end])
}

/// Whether `text` contains whitespace (C's `isspace`) or a NUL. Neither is allowed in user names and patterns.
pub(super) fn has_whitespace_or_nul(text: &[u8]) -> bool {
    text.iter().any(|byte| is_whitespace(*byte) || *byte == 0)
}

fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Splits `line` at whitespace, honouring quotes like Redis' `sdssplitargs`. Returns `None` for unbalanced quotes.
pub(super) fn split_quoted(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let line = truncate_at_nul(line);
    let (mut args, mut at) = (Vec::new(), 0);
    loop {
        while line.get(at).is_some_and(|byte| is_whitespace(*byte)) {
            at += 1;
        }
        if at == line.len() {
            return Some(args);
        }
        let mut arg = Vec::new();
        while let Some(&byte) = line.get(at).filter(|byte| !is_whitespace(**byte)) {
            at += 1;
            match byte {
                b'"' | b'\'' => at = read_quoted(line, at, byte, &mut arg)?,
                _ => arg.push(byte),
            }
        }
        args.push(arg);
    }
}

/// Reads a quoted string, starting just after the opening quote. Returns the index after the closing quote, which must end the argument.
fn read_quoted(line: &[u8], mut at: usize, quote: u8, arg: &mut Vec<u8>) -> Option<usize> {
    loop {
        match (*line.get(at)?, line.get(at + 1)) {
            (b'\\', Some(b'\'')) if quote == b'\'' => {
                arg.push(b'\'');
                at += 2;
            }
            (b'\\', Some(&escape)) if quote == b'"' => at = read_escape(line, at, escape, arg),
            (byte, after) if byte == quote => {
                return after.is_none_or(|after| is_whitespace(*after)).then_some(at + 1);
            }
            (byte, _) => {
                arg.push(byte);
                at += 1;
            }
        }
    }
}

fn read_escape(line: &[u8], at: usize, escape: u8, arg: &mut Vec<u8>) -> usize {
    let digit = |at: usize| line.get(at).and_then(|byte| char::from(*byte).to_digit(16));
    if let (b'x', Some(high), Some(low)) = (escape, digit(at + 2), digit(at + 3)) {
        arg.extend(u8::try_from(high * 16 + low));
        return at + 4;
    }
    arg.push(match escape {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    });
    at + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_parse() {
        for (text, number) in [("0", 0), ("12", 12), ("-7", -7), ("9223372036854775807", i64::MAX)] {
            assert_eq!(parse_integer(text.as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "1x", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn a_leading_integer_may_be_followed_by_anything() {
        for (text, number) in [("12x", 12), (" +3", 3), ("-4 5", -4), ("x", 0), ("", 0)] {
            assert_eq!(parse_leading_integer(text.as_bytes()), number, "{text}");
        }
        assert_eq!(parse_leading_integer(b"99999999999999999999999"), i64::MAX);
    }

    #[test]
    fn quotes_group_args() {
        let args = |line: &str| {
            let lossy = |arg: &Vec<u8>| String::from_utf8_lossy(arg).into_owned();
            split_quoted(line.as_bytes()).map(|args| args.iter().map(lossy).collect::<Vec<_>>())
        };
        assert_eq!(args(" a  b\t"), Some(vec!["a".into(), "b".into()]));
        assert_eq!(args(r#""a b" 'c\'d' "\x41\n""#), Some(vec!["a b".into(), "c'd".into(), "A\n".into()]));
        assert_eq!(args(""), Some(vec![]));
        assert_eq!(args("\"a"), None);
        assert_eq!(args("'a'b"), None);
    }
}
