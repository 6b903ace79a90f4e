//! A point in time on the command line: a duration ago, or a date with an optional time of day and offset.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use lockgate_config::units::try_parse_duration;

#[derive(Debug, Clone, Copy)]
pub(super) enum PointInTime {
    Ago(Duration),
    SinceUnixEpoch(Duration),
}

#[derive(Debug, thiserror::Error)]
#[error("use a time ago such as 2h, or a date such as '2027-01-04 22:00' (UTC) or 2027-01-04T22:00:00+01:00")]
pub(super) struct InvalidTime;

impl PointInTime {
    pub(super) fn unix_ms(self, now_ms: u64) -> u64 {
        match self {
            PointInTime::Ago(ago) => now_ms.saturating_sub(ago.as_millis() as u64),
            PointInTime::SinceUnixEpoch(time) => time.as_millis() as u64,
        }
    }
}

impl FromStr for PointInTime {
    type Err = InvalidTime;

    fn from_str(text: &str) -> Result<Self, InvalidTime> {
        let text = text.trim();
        let ago = try_parse_duration(text.strip_suffix(" ago").unwrap_or(text)).ok().map(PointInTime::Ago);
        ago.or_else(|| parse_date(text).map(PointInTime::SinceUnixEpoch)).ok_or(InvalidTime)
    }
}

fn parse_date(text: &str) -> Option<Duration> {
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let clock = clock.trim_end();
    let seconds = if clock.len() == "00:00".len() { ":00" } else { "" };
    let local = humantime::parse_rfc3339(&format!("{date}T{clock}{seconds}Z")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    match zone.split_at_checked(1) {
        None | Some(("Z", "")) => Some(local),
        Some(("+", offset)) => local.checked_sub(parse_offset(offset)?),
        Some(("-", offset)) => local.checked_add(parse_offset(offset)?),
        Some(_) => None,
    }
}

/// Parses `01:30` or `0130`.
fn parse_offset(text: &str) -> Option<Duration> {
    let (hours, minutes) = text.split_once(':').or_else(|| text.split_at_checked(2))?;
    humantime::parse_rfc3339(&format!("1970-01-01T{hours}:{minutes}:00Z")).ok()?.duration_since(UNIX_EPOCH).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_PM_MS: u64 = 1_799_100_000_000;
    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_time_is_a_duration_ago_or_a_date() {
        let parse = |text: &str| text.parse::<PointInTime>().ok().map(|time| time.unix_ms(TEN_PM_MS + 2 * HOUR_MS));
        for text in [
            "2h",
            "2h ago",
            "2027-01-04 22:00",
            "2027-01-04T22:00:00Z",
            "2027-01-04T23:30+01:30",
            "2027-01-04 17:00:00 -0500",
        ] {
            assert_eq!(parse(text), Some(TEN_PM_MS), "{text}");
        }
        assert_eq!(parse("2027-01-04"), Some(TEN_PM_MS - 22 * HOUR_MS));
        for text in
            ["", "12", "22:00", "yesterday", "2027-02-30", "2027-01-04 22:00 CET", "2027-01-04T22:00+1", "2027-01-04 é"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
