//! Formats tables, times and untrusted text for a terminal.

use std::time::{Duration, UNIX_EPOCH};

use lockgate_core::domain::WallClock;
use lockgate_core::text::escape;

/// The end of the year 9999.
const MAX_PRINTABLE_UNIX_MS: u64 = 253_402_300_799_000;

/// Formats a table whose columns fit their widest cell. The columns listed in `right_aligned` are aligned to the right.
pub(super) fn format_table(headers: &[&str], right_aligned: &[usize], rows: &[Vec<String>]) -> String {
    let mut lines: Vec<Vec<String>> = vec![headers.iter().map(escape).collect()];
    lines.extend(rows.iter().map(|row| row.iter().map(escape).collect()));
    for column in 0..headers.len() {
        let width = lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        for cell in lines.iter_mut().map(|line| &mut line[column]) {
            *cell = if right_aligned.contains(&column) { format!("{cell:>width$}") } else { format!("{cell:<width$}") };
        }
    }
    lines.iter().map(|line| line.join("  ").trim_end().to_owned() + "\n").collect()
}

pub(super) fn now_ms() -> u64 {
    WallClock::default().unix_us() / 1000
}

/// Formats a duration with at most two units, such as `1m01s`.
pub(super) fn format_duration_ms(ms: u64) -> String {
    let s = ms / 1000;
    let m = ms / 60_000;
    let h = ms / 3_600_000;
    let d = ms / 86_400_000;
    match ms {
        0..1000 => format!("{ms}ms"),
        1000..10_000 => format!("{}.{}s", s, ms % 1000 / 100),
        10_000..60_000 => format!("{s}s"),
        60_000..3_600_000 => format!("{m}m{:02}s", s % 60),
        3_600_000..86_400_000 => format!("{h}h{:02}m", m % 60),
        _ => format!("{d}d{:02}h", h % 24),
    }
}

/// Formats a Unix time as `2026-12-27T09:48:05Z`.
pub(super) fn format_utc(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_PRINTABLE_UNIX_MS)))
        .to_string()
}

/// Escapes bytes for a terminal and truncates the result to `max_chars`.
pub(super) fn escape_truncated(bytes: &[u8], max_chars: usize) -> String {
    let escaped = escape(bytes);
    if escaped.chars().count() <= max_chars {
        return escaped;
    }
    escaped.chars().take(max_chars.saturating_sub(1)).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [vec!["orders".into(), "7".into()], vec!["é".into(), "1000".into()]];
        assert_eq!(format_table(&["KEY", "FENCE"], &[1], &rows), "KEY     FENCE\norders      7\né        1000\n");
    }

    #[test]
    fn times_have_two_units_at_most() {
        let formatted = [0, 999, 1500, 59_999, 61_000, 3_660_000, 90_000_000].map(format_duration_ms);
        assert_eq!(formatted, ["0ms", "999ms", "1.5s", "59s", "1m01s", "1h01m", "1d01h"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape_truncated(b"\x1b[2J", 99), "\\x1b[2J");
        assert_eq!(escape_truncated("größer".as_bytes(), 5), "größ…");
    }
}
