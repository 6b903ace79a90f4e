//! Durations, sizes and flags as people write them: "250ms", "1h30m", "256mb", "yes".

use std::time::Duration;

/// The maximum duration of any setting. It is small enough that adding it to a clock cannot overflow.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The value of `max_wait`. Unlike in other optional durations, zero is a limit: no call waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitLimit(pub Option<Duration>);

impl WaitLimit {
    pub fn longest(self) -> Duration {
        self.0.unwrap_or(MAX_DURATION)
    }
}

const TIME_UNITS: [(&str, u128); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// A percentage from 1 to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Percent(pub u8);

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub usize);

/// Why a string could not be parsed as a duration or a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitParseError {
    /// The text is malformed in a way that no other variant covers.
    #[error("it is not a number with a known unit")]
    Syntax,
    /// A number other than 0 has no unit.
    #[error("it has no unit")]
    NoUnit,
    #[error("it is negative")]
    Negative,
    /// Above `MAX_DURATION`, or beyond 64 bits.
    #[error("it is too large")]
    TooLarge,
    /// The duration has a fraction of a millisecond. It is not rounded, because it might become 0, which disables a setting.
    #[error("it is not a whole number of milliseconds")]
    FractionOfMillisecond,
    /// The size would round to zero.
    #[error("it is less than one byte")]
    FractionOfByte,
    /// A comma is rejected, because it is a decimal point in some countries and a thousands separator in others.
    #[error("it has a comma; write fractions with a point, and no thousands separators")]
    Comma,
    /// `5M` is minutes to some programs and months to others.
    #[error("M can mean minutes or months; write m for minutes")]
    AmbiguousUnit,
}

/// Reads "250ms", "1.5s", "1h30m", "1m 30s", "5 min", "2 days" or "0".
pub fn try_parse_duration(text: &str) -> Result<Duration, UnitParseError> {
    let mut rest = strip_plus_sign(text)?;
    if rest.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let number: f64 = rest.parse().map_err(|_| UnitParseError::Syntax)?;
        return if number == 0.0 { Ok(Duration::ZERO) } else { Err(UnitParseError::NoUnit) };
    }
    let mut total = Duration::ZERO;
    let mut previous_unit = Duration::MAX;
    // Parses each number-unit pair separately, because humantime reads "1 5s" as 15 s and can overflow when it adds them.
    while !rest.is_empty() {
        let (number, after) = split_leading_number(rest);
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        let unit_length = parse_duration_part("1", unit)?;
        // Units must get smaller from left to right: "30s1h" and "1s1s" are probably typos.
        if unit_length >= previous_unit {
            return Err(UnitParseError::Syntax);
        }
        previous_unit = unit_length;
        total = total.saturating_add(parse_duration_part(number, unit)?);
        rest = after.trim_start();
    }
    if total > MAX_DURATION {
        return Err(UnitParseError::TooLarge);
    }
    if total.subsec_nanos().is_multiple_of(1_000_000) { Ok(total) } else { Err(UnitParseError::FractionOfMillisecond) }
}

/// Like [`try_parse_duration`], but returns `None` for any error.
pub fn parse_duration(text: &str) -> Option<Duration> {
    try_parse_duration(text).ok()
}

fn parse_duration_part(number: &str, unit: &str) -> Result<Duration, UnitParseError> {
    let unit = match unit.to_lowercase().as_str() {
        _ if unit == "M" => return Err(UnitParseError::AmbiguousUnit),
        "" => return Err(UnitParseError::Syntax),
        "millisecond" | "milliseconds" | "msecs" => "ms".to_owned(),
        unit => unit.to_owned(),
    };
    let leading_zero = if number.starts_with('.') { "0" } else { "" };
    humantime::parse_duration(&format!("{leading_zero}{number}{unit}")).map_err(|error| match error {
        // humantime also reports an overflow for a fraction that it cannot represent exactly.
        humantime::DurationError::NumberOverflow if number.contains('.') => UnitParseError::FractionOfMillisecond,
        humantime::DurationError::NumberOverflow => UnitParseError::TooLarge,
        _ => UnitParseError::Syntax,
    })
}

fn strip_plus_sign(text: &str) -> Result<&str, UnitParseError> {
    let text = text.trim();
    if text.starts_with(['-', '−']) {
        return Err(UnitParseError::Negative);
    }
    if text.as_bytes().windows(2).any(|pair| pair[0].is_ascii_digit() && pair[1] == b',') {
        return Err(UnitParseError::Comma);
    }
    Ok(text.strip_prefix('+').unwrap_or(text))
}

/// Splits `"5 min"` into `("5", "min")`.
fn split_leading_number(text: &str) -> (&str, &str) {
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, rest.trim_start())
}

/// Formats a duration in the largest unit that is exact. [`parse_duration`] can parse the result.
pub fn format_duration(duration: Duration) -> String {
    if duration.as_millis() == 0 { "0s".to_owned() } else { format_in_largest_unit(duration.as_millis(), &TIME_UNITS) }
}

const SIZE_UNITS: [(&str, u128); 4] = [("b", 1), ("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)];

/// Reads "256mb", "64Mi", "64 MiB", "1.5G" or a plain number of bytes. All units are powers of 1024, in any case.
pub fn parse_size(text: &str) -> Result<u64, UnitParseError> {
    /// A number with more digits could overflow inside the `parse-size` crate.
    const MAX_DIGITS: usize = 19;
    let (number, unit) = split_leading_number(strip_plus_sign(text)?);
    if !unit.chars().all(char::is_alphabetic) {
        return Err(UnitParseError::Syntax);
    }
    if number.trim_start_matches('0').len() > MAX_DIGITS {
        return Err(UnitParseError::TooLarge);
    }
    let unit = if unit.eq_ignore_ascii_case("bytes") { "" } else { unit };
    let leading_zero = if number.starts_with('.') { "0" } else { "" };
    match parse_size::Config::new().with_binary().parse_size(format!("{leading_zero}{number}{unit}")) {
        Ok(0) if number.contains(|c| matches!(c, '1'..='9')) => Err(UnitParseError::FractionOfByte),
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err(UnitParseError::TooLarge),
        Err(_) => Err(UnitParseError::Syntax),
    }
}

/// Formats a size in the largest unit that is exact. [`parse_size()`] can parse the result.
pub(crate) fn format_size(bytes: u64) -> String {
    if bytes == 0 { "0b".to_owned() } else { format_in_largest_unit(bytes.into(), &SIZE_UNITS) }
}

fn format_in_largest_unit(amount: u128, units: &[(&str, u128)]) -> String {
    let (name, size) = units.iter().rfind(|(_, size)| amount.is_multiple_of(*size)).unwrap_or(&units[0]);
    format!("{}{name}", amount / size)
}

pub(crate) fn parse_bool(value: &str) -> Option<bool> {
    match value.trim().to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Some(true),
        "false" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (ms, texts) in [
            (0, &["0", "0s", "0.0", " 0 ms"][..]),
            (500, &["500ms", "0.5s", ".5s", "500 milliseconds", "500MS", "500000us"]),
            (90_000, &["1m30s", "1m 30s", "1.5m", "1 min 30 sec", "90 Seconds", "+90s\r", "90\u{a0}s"]),
            (172_800_000, &["2d", "2 days", "48H", "1d24h"]),
        ] {
            for text in texts {
                assert_eq!(try_parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
            }
        }
        for (error, texts) in [
            (
                UnitParseError::Syntax,
                &["", ".", "s", "1m30", "1 5s", "30s1h", "1s1s", "1.2.3s", "5 parsecs", "1:30"][..],
            ),
            (UnitParseError::NoUnit, &["5", "1.5"]),
            (UnitParseError::Negative, &["-5s"]),
            (UnitParseError::TooLarge, &["99999999999999999999s", "40000d", "18446744073709551615s 1000ms"]),
            (UnitParseError::FractionOfMillisecond, &["0.0001s", "0.4ms", "1.5ms", "1ns", "0.0000000001s"]),
            (UnitParseError::Comma, &["1,5s"]),
            (UnitParseError::AmbiguousUnit, &["5M"]),
        ] {
            for text in texts {
                assert_eq!(try_parse_duration(text), Err(error), "{text}");
            }
        }
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for text in ["64mb", "64 MB", "64Mi", "64MiB", "64 M", "64m", "65536k", "67108864", "67108864 bytes", ".0625G"]
        {
            assert_eq!(parse_size(text), Ok(64 << 20), "{text}");
        }
        assert_eq!(parse_size("1.5gb"), Ok(3 << 29));
        for (error, texts) in [
            (UnitParseError::Syntax, &["", "mb", "1 5mb", "5 apples", "1mb2kb"][..]),
            (UnitParseError::Negative, &["-1mb"]),
            (UnitParseError::TooLarge, &["99999999999gb", "184467440737095516159"]),
            (UnitParseError::FractionOfByte, &["0.1", "0.0001kb"]),
            (UnitParseError::Comma, &["1,024kb"]),
        ] {
            for text in texts {
                assert_eq!(parse_size(text), Err(error), "{text}");
            }
        }
    }

    #[test]
    fn formatted_values_parse_back_unchanged() {
        for ms in [0, 1, 999, 1000, 1500, 60_000, 5_400_000, 7_200_000, 86_400_000] {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse_duration(&format_duration(duration)), Some(duration));
        }
        for bytes in [0, 1, 1023, 1024, 256 << 20, 3 << 30] {
            assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }
    }
}
