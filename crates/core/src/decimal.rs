//! Reads and writes unsigned decimal numbers, eight digits at a time. Each lock command handles several fences, times and call IDs of 13
//! to 20 digits.

const GROUP_DIGITS: usize = 8;
const GROUP_BASE: u64 = 100_000_000;
/// Multiplying a byte by this repeats it in all bytes of a word.
const EACH_BYTE: u64 = u64::MAX / 255;
const ASCII_ZEROS: u64 = EACH_BYTE * b'0' as u64;

/// Splits `text` into the number that it starts with and the rest. `None` if it starts with no digit, or the number overflows.
#[inline]
pub fn split_number(text: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0u64;
    let mut rest = text;
    while let Some((group, after)) = rest.split_first_chunk()
        && let Some(group) = parse_group(*group)
    {
        (number, rest) = (number.checked_mul(GROUP_BASE)?.checked_add(group)?, after);
    }
    while let [digit @ b'0'..=b'9', after @ ..] = rest {
        (number, rest) = (number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?, after);
    }
    (rest.len() < text.len()).then_some((number, rest))
}

/// Parses a text that consists of one number.
pub fn parse_decimal(text: &[u8]) -> Option<u64> {
    split_number(text).filter(|(_, rest)| rest.is_empty()).map(|(number, _)| number)
}

/// Appends `number`.
#[inline]
pub fn write(number: u64, out: &mut Vec<u8>) {
    match u8::try_from(number) {
        Ok(digit @ ..10) => out.push(b'0' + digit),
        _ => write_padded(number, 1, out),
    }
}

/// Appends `number`, zero-padded to at least `digits` digits. `digits` must be from 1 to 24.
pub fn write_padded(number: u64, digits: usize, out: &mut Vec<u8>) {
    if number < GROUP_BASE && digits <= GROUP_DIGITS {
        return write_first_group(number, digits, out);
    }
    let upper = number / GROUP_BASE;
    if upper < GROUP_BASE && digits <= 2 * GROUP_DIGITS {
        write_first_group(upper, digits.saturating_sub(GROUP_DIGITS), out);
    } else {
        write_first_group(upper / GROUP_BASE, digits.saturating_sub(2 * GROUP_DIGITS), out);
        write_group(upper % GROUP_BASE, out);
    }
    write_group(number % GROUP_BASE, out);
}

#[inline(always)]
fn write_group(group: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(&(digits_of(group) | ASCII_ZEROS).to_le_bytes());
}

/// Appends `group` without the leading zeros beyond `digits_min` digits.
#[inline(always)]
fn write_first_group(group: u64, digits_min: usize, out: &mut Vec<u8>) {
    let digits = digits_of(group);
    let skipped = (digits.trailing_zeros() as usize / 8).min(GROUP_DIGITS - digits_min.max(1));
    // A copy of fixed size needs no call to `memcpy`.
    out.extend_from_slice(&((digits | ASCII_ZEROS) >> (8 * skipped)).to_le_bytes());
    out.truncate(out.len() - skipped);
}

/// The eight digits of `group`, one in each byte, with the first in the lowest. Each step divides all lanes of the word at once, by
/// multiplying with a reciprocal: 10486 / 2^20 for 100, and 103 / 2^10 for 10.
#[inline(always)]
fn digits_of(group: u64) -> u64 {
    let fours = (group / 10_000) | ((group % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x0000_007F_0000_007F;
    let pairs = hundreds | ((fours - hundreds * 100) << 16);
    let tens = ((pairs * 103) >> 10) & 0x000F_000F_000F_000F;
    tens | ((pairs - tens * 10) << 8)
}

/// The inverse of [`digits_of`], for text. `None` unless all eight bytes are digits.
#[inline(always)]
fn parse_group(text: [u8; GROUP_DIGITS]) -> Option<u64> {
    let digits = u64::from_le_bytes(text) ^ ASCII_ZEROS;
    // Adding 6 carries into the upper half of a byte that is above 9.
    if (digits | digits.wrapping_add(EACH_BYTE * 6)) & (EACH_BYTE * 0xF0) != 0 {
        return None;
    }
    let pairs = (digits * 10 + (digits >> 8)) & 0x00FF_00FF_00FF_00FF;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_FFFF_0000_FFFF;
    Some((fours & 0xFFFF) * 10_000 + (fours >> 32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_and_read_as_by_the_standard_library() {
        let mut random = fastrand::Rng::with_seed(1);
        let edges = (0..20).flat_map(|power| [10u64.pow(power) - 1, 10u64.pow(power)]).chain([u64::MAX]);
        let all_lanes = (0..10_000).map(|four| four * 10_001);
        for number in edges.chain(all_lanes).chain((0..6400).map(|index| random.u64(..) >> (index % 64))) {
            for digits in [1, 2, 8, 9, 16, 17, 20, 24] {
                let mut text = b"x".to_vec();
                write_padded(number, digits, &mut text);
                assert_eq!(text, format!("x{number:0digits$}").as_bytes());
                assert_eq!(split_number(&text[1..]), Some((number, &b""[..])));
            }
        }
    }

    #[test]
    fn a_number_ends_at_the_first_other_byte() {
        for byte in (0..=u8::MAX).filter(|byte| !byte.is_ascii_digit()) {
            for len in 0..18 {
                let mut text = [b'9'; 24];
                text[len] = byte;
                assert_eq!(split_number(&text), (len > 0).then(|| (10u64.pow(len as u32) - 1, &text[len..])));
            }
        }
        for text in ["", "18446744073709551616", "100000000000000000000000"] {
            assert_eq!(split_number(text.as_bytes()), None, "{text:?}");
        }
    }
}
