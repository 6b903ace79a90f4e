//! Fetches a snapshot of the locks, queues and statistics of a running Lockgate.

use std::collections::BTreeSet;
use std::io;

use crate::cli::ping::parse_health_problem;
use crate::cli::table::now_ms;
use lockgate_client::{BlockingClient, lossy_text, unexpected_reply};
use lockgate_core::text::escape;
use lockgate_resp::protocol::frame::{Value, decode};

pub(super) const MAX_LISTED_LOCKS: usize = 1000;
/// Maximum locks with waiters that are added to a truncated list.
const MAX_EXTRA_CONTENDED_LOCKS: usize = 100;

#[derive(Default)]
pub(super) struct LockRow {
    pub key: Vec<u8>,
    pub owner: Vec<u8>,
    pub fence: u64,
    pub priority: String,
    pub waiters: u64,
    /// The remaining lease; `None` for a lock without expiry.
    pub ttl_ms: Option<u64>,
    pub held_ms: Option<u64>,
    pub meta: Vec<u8>,
}

/// One row of the selected lock's queue.
#[derive(Default)]
pub(super) struct WaiterRow {
    pub owner: Vec<u8>,
    pub priority: String,
    pub waited_ms: u64,
    /// Time until the wait times out.
    pub wait_left_ms: u64,
    pub node: Vec<u8>,
}

/// An edge of the wait-for graph: `waiter` waits for `resource`, which `holder` holds.
pub(super) struct WaitEdge {
    pub waiter: Vec<u8>,
    pub lock_key: Vec<u8>,
    pub holder: Vec<u8>,
    pub waited_ms: u64,
}

/// The locks, queues and statistics that `lockgate top` fetches for one screen refresh.
#[derive(Default)]
pub(super) struct TopSnapshot {
    pub locks: Vec<LockRow>,
    /// There are more locks than are shown.
    pub is_lock_list_truncated: bool,
    /// The error reply to `LOCK.LIST`, if listing the locks failed.
    pub lock_list_error: Option<String>,
    /// What is wrong with the upstream, if anything.
    pub health_problem: Option<String>,
    pub wait_for_edges: Vec<WaitEdge>,
    /// The wait queue of the selected lock.
    pub selected_lock_waiters: Vec<WaiterRow>,
    pub version: String,
    pub uptime_s: u64,
    pub grant_count: u64,
    pub timeouts: u64,
    pub deadlocks: u64,
    pub waiter_count: u64,
    /// The median and 99th percentile of the time from a release to the next waiter's grant, in ms, as text from the server.
    pub hand_over_p50_p99_ms: [String; 2],
}

/// Fetches a snapshot, including the wait queue of `selected`.
pub(super) fn fetch_snapshot(client: &mut BlockingClient, selected: Option<&[u8]>) -> io::Result<TopSnapshot> {
    let (now_ms, reply) = (now_ms(), client.call(&[b"LOCK.STATS"])?);
    let Ok(stats @ Value::Map(_)) = decode(&reply) else { return Err(unexpected_reply(&reply)) };
    let count = |name| map_u64(&stats, name).unwrap_or(0);
    let hand_over = stats.get("hand_over_ms").unwrap_or(&Value::Null);
    let mut snapshot = TopSnapshot {
        version: map_text(&stats, "version"),
        uptime_s: count("uptime"),
        grant_count: count("successful_acquires"),
        timeouts: count("timeouts"),
        deadlocks: count("deadlocks"),
        waiter_count: count("queue_depth"),
        hand_over_p50_p99_ms: ["p50", "p99"].map(|name| map_text(hand_over, name)),
        health_problem: parse_health_problem(&client.call(&[b"LOCK.HEALTH"])?),
        ..TopSnapshot::default()
    };
    fetch_locks(client, &mut snapshot, now_ms)?;
    // Errors are ignored, so that a user without permission for these commands still sees the rest.
    if let Ok(Value::Array(edges)) = decode(&client.call(&[b"LOCK.GRAPH"])?) {
        snapshot.wait_for_edges = edges.iter().map(parse_wait_edge).collect();
    }
    if snapshot.is_lock_list_truncated {
        add_contended_locks(client, &mut snapshot, now_ms)?;
    }
    if let Some(key) = selected
        && let Ok(Value::Array(waiters)) = decode(&client.call(&[b"LOCK.QUEUE", key, b"COUNT", b"100"])?)
    {
        snapshot.selected_lock_waiters = waiters.iter().filter_map(parse_waiter_row).collect();
    }
    Ok(snapshot)
}

fn fetch_locks(client: &mut BlockingClient, snapshot: &mut TopSnapshot, now_ms: u64) -> io::Result<()> {
    let mut cursor = b"0".to_vec();
    loop {
        let reply = client.call(&[b"LOCK.LIST", &cursor, b"COUNT", b"1000"])?;
        if reply.starts_with(b"-") {
            snapshot.is_lock_list_truncated = true;
            snapshot.lock_list_error = Some(unexpected_reply(&reply).to_string());
            return Ok(());
        }
        let page = decode(&reply).map_err(io::Error::other)?;
        let Some([Value::Bulk(next) | Value::Simple(next), Value::Array(locks), ..]) = page.as_array() else {
            return Err(unexpected_reply(&reply));
        };
        snapshot.locks.extend(locks.iter().filter_map(|lock| parse_lock_row(lock, now_ms)));
        if *next == b"0" {
            return Ok(());
        }
        if snapshot.locks.len() >= MAX_LISTED_LOCKS {
            snapshot.is_lock_list_truncated = true;
            snapshot.locks.truncate(MAX_LISTED_LOCKS);
            return Ok(());
        }
        cursor = next.to_vec();
    }
}

/// Adds locks that have waiters but are missing from the truncated lock list, because an operator most needs to see those.
fn add_contended_locks(client: &mut BlockingClient, snapshot: &mut TopSnapshot, now_ms: u64) -> io::Result<()> {
    let mut missing: BTreeSet<&[u8]> = snapshot.wait_for_edges.iter().map(|edge| &edge.lock_key[..]).collect();
    for lock in &snapshot.locks {
        missing.remove(&lock.key[..]);
    }
    for key in missing.into_iter().take(MAX_EXTRA_CONTENDED_LOCKS) {
        let reply = client.call(&[b"LOCK.INFO", key])?;
        let info = decode(&reply).ok().filter(|info| map_u64(info, "held") == Some(1));
        snapshot.locks.extend(info.and_then(|info| parse_lock_row(&info, now_ms)));
    }
    Ok(())
}

fn parse_lock_row(value: &Value<'_>, now_ms: u64) -> Option<LockRow> {
    Some(LockRow {
        key: map_bytes(value, "key")?,
        owner: map_bytes(value, "owner").unwrap_or_default(),
        fence: map_u64(value, "fence").unwrap_or(0),
        priority: map_text(value, "priority"),
        waiters: map_u64(value, "waiters").unwrap_or(0),
        ttl_ms: map_u64(value, "ttl"),
        held_ms: map_u64(value, "acquired_at").filter(|at| *at > 0).map(|at| now_ms.saturating_sub(at)),
        meta: map_bytes(value, "meta").unwrap_or_default(),
    })
}

fn parse_waiter_row(value: &Value<'_>) -> Option<WaiterRow> {
    Some(WaiterRow {
        owner: map_bytes(value, "owner")?,
        priority: map_text(value, "priority"),
        waited_ms: map_u64(value, "waited").unwrap_or(0),
        wait_left_ms: map_u64(value, "deadline").unwrap_or(0),
        node: map_bytes(value, "node").unwrap_or_default(),
    })
}

fn parse_wait_edge(value: &Value<'_>) -> WaitEdge {
    let [waiter, lock_key, holder] =
        ["waiter", "resource", "holder"].map(|name| map_bytes(value, name).unwrap_or_default());
    WaitEdge { waiter, lock_key, holder, waited_ms: map_u64(value, "waited").unwrap_or(0) }
}

fn map_bytes(map: &Value<'_>, name: &str) -> Option<Vec<u8>> {
    map.get(name)?.as_bytes().map(<[u8]>::to_vec)
}

fn map_text(map: &Value<'_>, name: &str) -> String {
    match map.get(name) {
        Some(Value::Double(digits)) => lossy_text(digits),
        Some(Value::Integer(number)) => number.to_string(),
        Some(value) => value.as_bytes().map(escape).unwrap_or_default(),
        None => String::new(),
    }
}

fn map_u64(map: &Value<'_>, name: &str) -> Option<u64> {
    match map.get(name)? {
        Value::Integer(number) => u64::try_from(*number).ok(),
        value => value.as_str()?.parse().ok(),
    }
}
