//! A `LOCK.PROFILE` reply as a table, for `locks profile` and `top`.

use redis::Value;

use super::args::ProfileOrder;
use super::client::ValueExt;
use super::fields::{ClientIdentity, map_bytes, map_items, map_text, map_u64};
use super::table::{escape_truncated, format_duration_ms};

const MAX_NAME_CHARS: usize = 60;

pub(super) const PROFILE_HEADERS: [&str; 11] = [
    "FAMILY",
    "GRANTS",
    "CONTENDED",
    "REFUSED",
    "TIMEOUTS",
    "WAITED",
    "WAIT-P99",
    "HELD",
    "HOLD-P99",
    "OVERRUNS",
    "OVERLAPS",
];

impl ProfileOrder {
    /// As `BY` takes it.
    pub(super) fn name(self) -> &'static str {
        match self {
            ProfileOrder::Waited => "waited",
            ProfileOrder::Held => "held",
            ProfileOrder::Grants => "grants",
            ProfileOrder::Overruns => "overruns",
        }
    }

    pub(super) fn next(self) -> Self {
        match self {
            ProfileOrder::Waited => ProfileOrder::Held,
            ProfileOrder::Held => ProfileOrder::Grants,
            ProfileOrder::Grants => ProfileOrder::Overruns,
            ProfileOrder::Overruns => ProfileOrder::Waited,
        }
    }
}

/// One family. All its text is safe for a terminal.
pub(super) struct ProfileRow {
    /// One for each of [`PROFILE_HEADERS`].
    pub cells: [String; 11],
    /// The busiest keys and their grants, busiest first.
    pub hottest: Vec<(String, u64)>,
    /// Says that its holds outlast their lease, or nearly do.
    pub warning: Option<String>,
    /// One line for each of the latest overlaps, with its key and both holders.
    pub overlaps: Vec<String>,
}

impl ProfileRow {
    pub(super) fn parse(family: &Value) -> Self {
        let pattern = escape_truncated(&map_bytes(family, "pattern").unwrap_or_default(), MAX_NAME_CHARS);
        let count = |name| map_text(family, name);
        let time = |name| {
            map_text(family, name).parse().map(|ms: f64| format_duration_ms(ms.round() as u64)).unwrap_or_default()
        };
        let keys = map_items(family, "hottest")
            .iter()
            .map(|key| escape_truncated(key.as_bytes().unwrap_or_default(), MAX_NAME_CHARS));
        let grants =
            map_items(family, "hottest_grants").iter().map(|count| count.as_integer().map_or(0, i64::unsigned_abs));
        ProfileRow {
            warning: lease_warning(family)
                .map(|problem| format!("{pattern}: {problem}; lengthen the lease or renew it")),
            overlaps: map_items(family, "latest_overlaps").iter().map(describe_overlap).collect(),
            hottest: keys.zip(grants).collect(),
            cells: [
                pattern,
                count("grants"),
                count("contended"),
                count("refused"),
                count("timeouts"),
                time("waited"),
                time("wait_p99"),
                time("held"),
                time("hold_p99"),
                count("overruns"),
                count("overlaps"),
            ],
        }
    }
}

fn describe_overlap(overlap: &Value) -> String {
    // The key is not shortened, so that it can be passed to `locks history`.
    let text = |field, chars_max| escape_truncated(&map_bytes(overlap, field).unwrap_or_default(), chars_max);
    let holder = |field, client: ClientIdentity| match &client.describe()[..] {
        [] => text(field, MAX_NAME_CHARS),
        client => format!("{} from {}", text(field, MAX_NAME_CHARS), escape_truncated(client, usize::MAX)),
    };
    format!(
        "{}: {} was {} late, beside {}",
        text("key", usize::MAX),
        holder("owner", ClientIdentity::from_map(overlap)),
        format_duration_ms(map_u64(overlap, "ms").unwrap_or(0)),
        holder("other_owner", ClientIdentity::of_other_holder(overlap)),
    )
}

/// The worst of what has happened to the leases of `family`.
fn lease_warning(family: &Value) -> Option<String> {
    let problems = [
        ("overlaps", "went on beside the next holder"),
        ("overruns", "outlasted the lease"),
        ("near_expiry", "used over 80 % of the lease"),
    ];
    problems.into_iter().find_map(|(field, problem)| match map_u64(family, field)? {
        0 => None,
        1 => Some(format!("1 hold {problem}")),
        count => Some(format!("{count} holds {problem}")),
    })
}
