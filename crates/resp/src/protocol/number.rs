//! Parses and formats decimal integers in the canonical form that Redis requires.

/// Parses a canonical integer: no plus sign, leading zero, `-0` or whitespace.
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'0'] => return Some(0),
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    if !matches!(digits.first(), Some(b'1'..=b'9')) {
        return None;
    }
    let mut value = 0i64;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // Accumulate as a negative number, because `i64::MIN` has no positive counterpart.
        value = value.checked_mul(10)?.checked_sub(i64::from(digit - b'0'))?;
    }
    if is_negative { Some(value) } else { value.checked_neg() }
}

/// The largest duration or fencing token, 2^53 - 1. Lua and clients that use floating-point numbers represent it exactly.
pub(crate) const MAX_SAFE_INTEGER: u64 = (1 << 53) - 1;

/// Parses an integer from `min` to [`MAX_SAFE_INTEGER`].
pub(crate) fn parse_safe_integer(text: &[u8], min: u64) -> Option<u64> {
    parse_unsigned(text).filter(|value| (min..=MAX_SAFE_INTEGER).contains(value))
}

/// Parses a canonical unsigned integer: no sign, whitespace or leading zeros.
pub(crate) fn parse_unsigned(text: &[u8]) -> Option<u64> {
    if matches!(text, [] | [b'0', _, ..]) {
        return None;
    }
    text.iter().try_fold(0u64, |value, byte| value.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into()))
}

/// Parses exactly `N` bytes from pairs of hex digits in either case.
pub fn parse_hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    if text.len() != 2 * N {
        return None;
    }
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(text.chunks_exact(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(bytes)
}

/// Maximum number of digits in a length on the fast path. Any real length fits, and adding 2 for the CRLF cannot overflow.
const LENGTH_DIGITS_MAX: usize = 18;

/// Quickly parses a length line such as `$5\r\n` at the start of `input`, without checking the type byte or the LF. Returns the number and
/// the line's size in bytes, or `None` if the line is incomplete or not in canonical form.
#[inline]
pub fn parse_length_line(input: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0u64;
    let mut at = 1;
    loop {
        let digit = input.get(at)?.wrapping_sub(b'0');
        if digit > 9 {
            break;
        }
        if at > LENGTH_DIGITS_MAX {
            return None;
        }
        value = value * 10 + u64::from(digit);
        at += 1;
    }
    let is_canonical = input[at] == b'\r' && at > 1 && input.len() > at + 1 && (input[1] != b'0' || at == 2);
    is_canonical.then_some((value, at + 2))
}

/// Appends `number` in decimal.
pub fn write_decimal(number: i64, out: &mut Vec<u8>) {
    if number < 0 {
        out.push(b'-');
    }
    write_unsigned(number.unsigned_abs(), 1, out);
}

/// Appends `number` in decimal, zero-padded to at least `digits` digits.
#[inline]
pub fn write_unsigned(number: u64, digits: usize, out: &mut Vec<u8>) {
    match u8::try_from(number) {
        Ok(digit @ ..10) if digits <= 1 => out.push(b'0' + digit),
        _ => write_padded_digits(number, digits, out),
    }
}

fn write_padded_digits(number: u64, digits: usize, out: &mut Vec<u8>) {
    // `itoa` is used for speed: each lock command formats about a dozen long numbers.
    let mut text = itoa::Buffer::new();
    let text = text.format(number).as_bytes();
    if digits > text.len() {
        out.resize(out.len() + digits - text.len(), b'0');
    }
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_parse() {
        for number in [0, 1, -1, 9, 10, 99, 100, 101, 512, -512, 1005, 10_000, 1 << 53, i64::MAX, i64::MIN] {
            let text = number.to_string();
            assert_eq!(parse_i64(text.as_bytes()), Some(number));
            let mut pushed = Vec::new();
            write_decimal(number, &mut pushed);
            assert_eq!(pushed, text.as_bytes());
        }
        for (number, digits, text) in
            [(0, 1, "0"), (0, 3, "000"), (17, 1, "17"), (17, 4, "0017"), (u64::MAX, 20, "18446744073709551615")]
        {
            let mut pushed = Vec::new();
            write_unsigned(number, digits, &mut pushed);
            assert_eq!(pushed, text.as_bytes());
        }
        for invalid in
            ["", "-", "-0", "+1", "01", "-01", " 1", "1 ", "1a", "9223372036854775808", "-9223372036854775809"]
        {
            assert_eq!(parse_i64(invalid.as_bytes()), None, "{invalid:?}");
        }
    }

    #[test]
    fn the_fast_path_accepts_only_complete_canonical_lines() {
        assert_eq!(parse_length_line(b"$0\r\nrest"), Some((0, 4)));
        assert_eq!(parse_length_line(b"$536870912\r\n"), Some((536_870_912, 12)));
        assert_eq!(parse_length_line(b"$999999999999999999\r\n"), Some((999_999_999_999_999_999, 21)));
        for other in ["", "$", "$1", "$1\r", "$\r\n", "$01\r\n", "$-1\r\n", "$1x\r\n", "$9999999999999999999\r\n"] {
            assert_eq!(parse_length_line(other.as_bytes()), None, "{other:?}");
        }
    }
}
