//! A `LOCK.FREEZES` reply, as `status` and `top` show it. No I/O.

use redis::Value;
use serde_json::json;

use super::fields::{map_bytes, map_items, map_u64};
use super::table::{escape_truncated, format_duration_ms, format_utc};
use lockgate_core::text::escape;
use lockgate_telemetry::events::bytes_to_json;

pub(super) struct FreezeRow {
    pattern: Vec<u8>,
    pub reason: Vec<u8>,
    pub user: Vec<u8>,
    since_ms: u64,
    /// `None` for a freeze that lasts until it is thawed.
    ttl_ms: Option<u64>,
    /// The lowest priority that is still granted.
    allowed: Option<Vec<u8>>,
    /// `None` from an older node.
    pub waiters: Option<u64>,
    pub queues: Vec<FrozenQueue>,
}

/// A frozen key that has waiters.
pub(super) struct FrozenQueue {
    pub key: Vec<u8>,
    pub waiters: u64,
    pub standbys: u64,
    pub is_held: bool,
}

impl FreezeRow {
    pub(super) fn parse(freeze: &Value) -> FreezeRow {
        let [pattern, reason, user] =
            ["match", "reason", "user"].map(|name| map_bytes(freeze, name).unwrap_or_default());
        let queues = map_items(freeze, "queues").iter().filter_map(|queue| {
            let is_held = map_u64(queue, "held") == Some(1);
            let waiters = map_u64(queue, "waiters")?;
            let standbys = map_u64(queue, "standbys").unwrap_or(0);
            Some(FrozenQueue { key: map_bytes(queue, "key")?, waiters, standbys, is_held })
        });
        FreezeRow {
            pattern,
            reason,
            user,
            since_ms: map_u64(freeze, "since").unwrap_or(0),
            ttl_ms: map_u64(freeze, "ttl"),
            allowed: map_bytes(freeze, "allow"),
            waiters: map_u64(freeze, "waiters"),
            queues: queues.collect(),
        }
    }

    /// One line that is safe for a terminal, such as `deploy:* (3 waiting): incident 4711, by ann since 2026-12-27T09:48:05Z`.
    pub(super) fn describe(&self) -> String {
        let [pattern, reason, user] = [&self.pattern, &self.reason, &self.user].map(|text| escape_truncated(text, 100));
        let waiting = self.waiters.map(|count| format!(" ({count} waiting)")).unwrap_or_default();
        let left = self.ttl_ms.map(|ms| format!(", {} left", format_duration_ms(ms))).unwrap_or_default();
        let allowed = self.allowed.as_ref().map(|level| format!(", allows {}", escape(level))).unwrap_or_default();
        format!("{pattern}{waiting}: {reason}, by {user} since {}{left}{allowed}", format_utc(self.since_ms))
    }

    pub(super) fn to_json(&self) -> serde_json::Value {
        json!({
            "match": bytes_to_json(&self.pattern), "reason": bytes_to_json(&self.reason), "user": bytes_to_json(&self.user),
            "since": self.since_ms, "ttl_ms": self.ttl_ms, "waiters": self.waiters,
            "allow": self.allowed.as_deref().map(bytes_to_json),
        })
    }
}
