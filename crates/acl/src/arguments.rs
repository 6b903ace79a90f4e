//! Parses ACL arguments exactly as Redis does: integers, NUL-terminated strings and quoted argument lists.

use crate::dialect::Dialect;
pub(super) use lockgate_resp::protocol::args::is_one_of;
pub(super) use lockgate_resp::protocol::inline::truncate_at_nul;
use lockgate_resp::protocol::inline::{is_whitespace, split_quoted_args};
pub(super) use lockgate_resp::protocol::number::parse_i64 as parse_integer;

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

/// Whether `text` contains whitespace (C's `isspace`) or a NUL. Neither is allowed in user names and patterns.
pub(super) fn has_whitespace_or_nul(text: &[u8]) -> bool {
    text.iter().any(|byte| is_whitespace(*byte) || *byte == 0)
}

/// Splits `line` at whitespace, honouring quotes like Redis' `sdssplitargs`. Returns `None` for unbalanced quotes.
pub(super) fn split_quoted(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    split_quoted_args(line, is_whitespace).ok()
}

/// Joins each parenthesized selector that spans several arguments into one rule. The error is the index of an unclosed `(`.
pub(super) fn merge_selector_args(rules: &[&[u8]], dialect: Dialect) -> Result<Vec<Vec<u8>>, usize> {
    let mut merged = Vec::new();
    let mut open: Option<(usize, Vec<u8>)> = None;
    for (at, rule) in rules.iter().enumerate() {
        let opens = rule.starts_with(b"(") && !rule.ends_with(b")");
        match open.take() {
            _ if opens && dialect.nested_paren_restarts_selector => open = Some((at, rule.to_vec())),
            None if opens => open = Some((at, rule.to_vec())),
            None => merged.push(rule.to_vec()),
            Some((from, mut text)) => {
                text.push(b' ');
                text.extend_from_slice(truncate_at_nul(rule));
                match rule.ends_with(b")") {
                    true => merged.push(text),
                    false => open = Some((from, text)),
                }
            }
        }
    }
    open.map_or(Ok(merged), |(from, _)| Err(from))
}

/// Replaces line breaks with spaces, because an error reply must be a single line.
pub(super) fn to_single_line(mut text: Vec<u8>) -> Vec<u8> {
    text.iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')).for_each(|byte| *byte = b' ');
    text
}

pub(super) fn truncate(text: &[u8], max_len: usize) -> &[u8] {
    &text[..text.len().min(max_len)]
}

/// Removes the bytes in `blanks` from both ends of `text`.
pub(super) fn trim<'a>(text: &'a [u8], blanks: &[u8]) -> &'a [u8] {
    let is_blank = |byte: &u8| blanks.contains(byte);
    let start = text.iter().position(|byte| !is_blank(byte)).unwrap_or(text.len());
    let end = text.iter().rposition(|byte| !is_blank(byte)).map_or(start, |end| end + 1);
    &text[start..end]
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
