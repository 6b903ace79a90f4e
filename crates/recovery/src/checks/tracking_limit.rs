//! Notices when the upstream's tracking table is full. The upstream then drops another key for each one that is read, and reports it as
//! changed. Reading those at once would never end, so reads that find no change are followed by a pause.

use lockgate_core::domain::MonotonicTime;
use lockgate_node::peers::parse_number;
use lockgate_resp::protocol::frame::Value;

pub const LIMIT_SETTING: &str = "tracking-table-max-keys";
/// Assumed where `CONFIG GET` is refused.
const DEFAULT_KEYS_MAX: u64 = 1_000_000;
/// The upstream is asked about its table after this many reads in a row have found no change, and at most once per interval.
const UNCHANGED_READS_BEFORE_QUERY: usize = 4096;
const QUERY_INTERVAL_MS: u64 = 5000;
const READ_PAUSE_MS: u64 = 500;

#[derive(Debug, Default)]
pub struct TrackingLimit {
    unchanged_reads: usize,
    next_query_at: MonotonicTime,
    /// 0 means no limit.
    keys_max: u64,
    is_table_full: bool,
    paused_until: MonotonicTime,
}

impl TrackingLimit {
    pub fn is_paused(&self, now: MonotonicTime) -> bool {
        self.is_table_full && now < self.paused_until
    }

    pub fn on_keys_read(&mut self, count: usize, has_change: bool, now: MonotonicTime) {
        self.unchanged_reads = if has_change && !self.is_table_full { 0 } else { self.unchanged_reads + count };
        if !has_change {
            self.paused_until = now.plus_ms(READ_PAUSE_MS);
        }
    }

    /// Whether to ask for the setting and then for `INFO stats` now.
    pub fn take_due_query(&mut self, now: MonotonicTime) -> bool {
        let reads_min = if self.is_table_full { 1 } else { UNCHANGED_READS_BEFORE_QUERY };
        let is_due = self.unchanged_reads >= reads_min && self.next_query_at <= now;
        if is_due {
            self.unchanged_reads = 0;
            self.next_query_at = now.plus_ms(QUERY_INTERVAL_MS);
        }
        is_due
    }

    pub fn on_setting_reply(&mut self, reply: Option<&Value<'_>>) {
        let value = reply.and_then(|reply| reply.get(LIMIT_SETTING));
        self.keys_max = value.and_then(Value::as_bytes).and_then(parse_number).unwrap_or(DEFAULT_KEYS_MAX);
    }

    pub fn on_stats_reply(&mut self, reply: Option<&Value<'_>>) {
        let mut lines = reply.and_then(Value::as_bytes).unwrap_or_default().split(|byte| *byte == b'\n');
        let count: Option<u64> =
            lines.find_map(|line| parse_number(line.strip_prefix(b"tracking_total_keys:")?.trim_ascii_end()));
        let is_full = self.keys_max > 0 && count.is_some_and(|count| count >= self.keys_max);
        if is_full && !self.is_table_full {
            tracing::warn!(
                keys_max = self.keys_max,
                "the upstream cannot track all held locks, so their changes may be noticed late; raise its {LIMIT_SETTING}"
            );
        }
        self.is_table_full = is_full;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::protocol::frame::decode;

    const NOW: MonotonicTime = MonotonicTime(1_000_000);

    fn answer(limit: &mut TrackingLimit, setting: &str, tracked_keys: u64) {
        let stats = format!("# Stats\r\ntracking_total_keys:{tracked_keys}\r\n");
        limit.on_setting_reply(decode(setting.as_bytes()).ok().as_ref());
        limit.on_stats_reply(Some(&Value::Bulk(stats.as_bytes())));
    }

    fn setting(keys_max: u64) -> String {
        format!("%1\r\n$23\r\n{LIMIT_SETTING}\r\n${}\r\n{keys_max}\r\n", keys_max.to_string().len())
    }

    #[test]
    fn only_a_long_run_of_unchanged_keys_leads_to_a_query() {
        let mut limit = TrackingLimit::default();
        limit.on_keys_read(UNCHANGED_READS_BEFORE_QUERY - 1, false, NOW);
        limit.on_keys_read(1, true, NOW);
        assert!(!limit.take_due_query(NOW));
        for is_first in [true, false] {
            limit.on_keys_read(UNCHANGED_READS_BEFORE_QUERY, false, NOW);
            assert_eq!(limit.take_due_query(NOW), is_first);
        }
        assert!(limit.take_due_query(NOW.plus_ms(QUERY_INTERVAL_MS)));
    }

    #[test]
    fn reads_pause_only_while_the_table_is_full() {
        let mut limit = TrackingLimit::default();
        let refused = "-NOPERM\r\n".to_owned();
        limit.on_keys_read(1, false, NOW);
        for (setting, tracked_keys, is_full) in [
            (setting(100), 100, true),
            (setting(100), 99, false),
            (setting(0), 2_000_000, false),
            (refused.clone(), DEFAULT_KEYS_MAX - 1, false),
            (refused, DEFAULT_KEYS_MAX, true),
        ] {
            answer(&mut limit, &setting, tracked_keys);
            assert_eq!(limit.is_paused(NOW), is_full, "{setting:?} {tracked_keys}");
        }
        assert!(!limit.is_paused(NOW.plus_ms(READ_PAUSE_MS)));
    }
}
