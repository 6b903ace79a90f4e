//! A `LOCK.HEALTH` reply, as `status` and `top` show it. No I/O.

use redis::Value;

use super::fields::{map_items, map_text, map_u64};
use super::table::{format_duration_ms, format_utc};
use lockgate_health::END_GUARD_COMMAND;

#[derive(Default)]
pub(super) struct NodeHealth {
    /// `ok`, `degraded` or `down`.
    pub status: String,
    pub score: u64,
    pub reasons: Vec<String>,
    /// The reason that tells of a restart guard which stops grants. That of one master of a quorum does not.
    pub guard: Option<String>,
    /// Why an acquire of a free lock would fail or be held back.
    pub grant_obstacle: Option<String>,
    pub upstreams: Vec<UpstreamState>,
}

pub(super) struct UpstreamState {
    pub address: String,
    pub status: String,
    /// The product and its version; empty if unknown.
    pub server: String,
    pub unreachable_ms: Option<u64>,
}

impl NodeHealth {
    /// Returns `None` for an error reply, as a user without the permission gets.
    pub(super) fn parse(health: &Value) -> Option<NodeHealth> {
        let upstreams = map_items(health, "upstreams").iter().map(|upstream| UpstreamState {
            address: map_text(upstream, "upstream"),
            status: map_text(upstream, "status"),
            server: map_text(upstream, "server"),
            unreachable_ms: map_u64(upstream, "unreachable_ms"),
        });
        Some(NodeHealth {
            status: map_text(health, "status"),
            score: map_u64(health, "health_score")?,
            reasons: map_items(health, "reasons").iter().map(|reason| map_text(reason, "says")).collect(),
            guard: map_items(health, "reasons")
                .iter()
                .map(|reason| map_text(reason, "says"))
                .find(|says| says.contains(END_GUARD_COMMAND)),
            grant_obstacle: Some(map_text(health, "grant_obstacle")).filter(|text| !text.is_empty()),
            upstreams: upstreams.collect(),
        })
    }

    pub(super) fn is_down(&self) -> bool {
        self.status == "down"
    }

    /// Whether commands that need the upstream would only wait for it.
    pub(super) fn is_outage(&self) -> bool {
        self.is_down() && self.upstreams.iter().any(|upstream| upstream.unreachable_ms.is_some())
    }

    /// What is wrong, in one line that starts with the unreachable masters.
    pub(super) fn problem(&self, now_ms: u64) -> Option<String> {
        let unreachable = self.upstreams.iter().filter(|upstream| upstream.unreachable_ms.is_some());
        let mut parts: Vec<String> = unreachable.map(|upstream| upstream.describe(now_ms)).collect();
        parts.extend(self.reasons.iter().cloned());
        (self.status != "ok").then(|| format!("health is {}: {}", self.status, parts.join("; ")))
    }
}

impl UpstreamState {
    pub(super) fn describe(&self, now_ms: u64) -> String {
        let UpstreamState { address, status, server, .. } = self;
        match self.unreachable_ms {
            Some(ms) => {
                let since = format_utc(now_ms.saturating_sub(ms));
                let duration = format_duration_ms(ms);
                format!("{address} is unreachable since {since} ({duration})")
            }
            None if server.is_empty() => format!("{address} is {status}"),
            None => format!("{address} is {status} ({server})"),
        }
    }
}
