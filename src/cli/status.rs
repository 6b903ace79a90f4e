//! `lockgate status`: a summary of a running Lockgate's health, nodes and most contended locks.

use std::cmp::Reverse;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use super::client::{BlockingClient, ServerTarget};
use super::freeze::FreezeRow;
use super::health::NodeHealth;
use super::output::{CliResult, EXIT_FAILURE, fail, print, print_json};
use super::snapshot::{LockRow, NodeRow, Snapshot, fetch_snapshot};
use super::table::{escape_truncated, format_duration_ms, format_table, now_ms};
use lockgate_telemetry::events::bytes_to_json;

/// Timeout for connecting and for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONTENDED_LOCKS: usize = 5;
const MAX_DETECTED_FAMILIES: usize = 20;

/// Prints the summary. Exits with 1 unless the node says that it would grant a free lock at once.
pub(super) fn print_status(server: &ServerTarget, as_json: bool) -> CliResult {
    let snapshot = connect(server)
        .and_then(|mut client| fetch_snapshot(&mut client, None, None))
        .map_err(|error| fail(server.diagnose_error(&error)))?;
    let address = server.to_string();
    if as_json { print_json(status_json(&address, &snapshot)) } else { print(&format_status(&address, &snapshot)) }?;
    if snapshot.health.as_ref().is_none_or(|health| health.grant_obstacle.is_some()) {
        Err(ExitCode::from(EXIT_FAILURE))
    } else {
        Ok(())
    }
}

/// The handshake needs the upstream, so it is skipped during an outage if the node answers without it.
fn connect(server: &ServerTarget) -> io::Result<BlockingClient> {
    let mut client = server.connect_without_handshake(REPLY_TIMEOUT)?;
    match NodeHealth::parse(&client.call(&[b"LOCK.HEALTH"])?) {
        Some(health) if health.is_outage() => Ok(client),
        _ => server.connect(REPLY_TIMEOUT),
    }
}

fn format_status(address: &str, snapshot: &Snapshot) -> String {
    let Snapshot { version, node_id, mode, grant_count, timeouts, .. } = snapshot;
    let uptime = format_duration_ms(snapshot.uptime_s * 1000);
    let mut out = format!("Lockgate {version} at {address}, node {node_id}, up {uptime}, mode {mode}\n");
    let mut line = |name: &str, text: &str| out += &format!("{name:<11}{text}\n");
    match &snapshot.health {
        Some(health) => {
            line("health", &format!("{} ({} of 100)", health.status, health.score));
            health.reasons.iter().for_each(|reason| line("", reason));
            let unsaid = health.grant_obstacle.iter().filter(|obstacle| !health.reasons.contains(obstacle));
            unsaid.for_each(|obstacle| line("no grants", obstacle));
            health.upstreams.iter().for_each(|upstream| line("upstream", &upstream.describe(now_ms())));
        }
        None => line("health", &format!("unknown: {}", snapshot.health_error.as_deref().unwrap_or_default())),
    }
    snapshot.describe_freezes().iter().for_each(|freeze| line("freeze", freeze));
    snapshot.node_list_error.iter().for_each(|error| line("nodes", &format!("unknown: {error}")));
    snapshot.describe_missing_nodes().iter().for_each(|node| line("missing", node));
    line("all nodes", &snapshot.format_totals());
    snapshot.lock_list_error.iter().chain(&snapshot.lock_list_gaps).for_each(|why| line("", why));
    line("this node", &format!("granted {grant_count}   timed out {timeouts}"));
    for (at, text) in detected_family_lines(snapshot).enumerate() {
        line(if at == 0 { "detected" } else { "" }, &text);
    }
    if !snapshot.nodes.is_empty() {
        let rows: Vec<_> = snapshot.nodes.iter().map(node_cells).collect();
        out += &format!("\n{}", format_table(&["NODE", "ADDRESS", "VERSION", "UP", "LAST SEEN", ""], &[], &rows));
    }
    let rows: Vec<_> = most_contended_locks(snapshot).into_iter().map(lock_cells).collect();
    if !rows.is_empty() {
        out += &format!("\n{}", format_table(&["MOST CONTENDED", "WAITERS", "HELD", "OWNER", "CLIENT"], &[1], &rows));
    }
    out
}

fn detected_family_lines(snapshot: &Snapshot) -> impl Iterator<Item = String> {
    let shown = snapshot.detected_families.iter().take(MAX_DETECTED_FAMILIES);
    let other_count = snapshot.detected_family_count.saturating_sub(shown.len() as u64);
    shown
        .map(|pattern| escape_truncated(pattern, 100))
        .chain((other_count > 0).then(|| format!("and {other_count} more")))
}

fn node_cells(node: &NodeRow) -> Vec<String> {
    vec![
        node.id.clone(),
        node.address.clone(),
        node.version.clone(),
        format_duration_ms(node.uptime_ms),
        format!("{} ago", format_duration_ms(node.last_seen_ms)),
        if node.is_leader { "leader" } else { "" }.to_owned(),
    ]
}

fn lock_cells(lock: &LockRow) -> Vec<String> {
    vec![
        escape_truncated(&lock.key, 60),
        lock.contention().to_string(),
        lock.held_ms.map(format_duration_ms).unwrap_or_default(),
        escape_truncated(lock.describe_owner(), 60),
        escape_truncated(&lock.client.describe(), 60),
    ]
}

fn most_contended_locks(snapshot: &Snapshot) -> Vec<&LockRow> {
    let mut locks: Vec<&LockRow> = snapshot.locks.iter().filter(|lock| lock.contention() > 0).collect();
    locks.sort_by_key(|lock| (Reverse(lock.contention()), &lock.key));
    locks.truncate(MAX_CONTENDED_LOCKS);
    locks
}

fn status_json(address: &str, snapshot: &Snapshot) -> serde_json::Value {
    let health = snapshot.health.as_ref();
    let upstreams = health.iter().flat_map(|health| &health.upstreams).map(|upstream| {
        json!({ "upstream": upstream.address, "status": upstream.status, "unreachable_ms": upstream.unreachable_ms })
    });
    let nodes = snapshot.nodes.iter().map(|node| {
        json!({
            "id": node.id, "address": node.address, "version": node.version, "is_leader": node.is_leader,
            "uptime_ms": node.uptime_ms, "last_seen_ms": node.last_seen_ms,
        })
    });
    let freezes: Option<Vec<_>> =
        snapshot.freeze_list_error.is_none().then(|| snapshot.freezes.iter().map(FreezeRow::to_json).collect());
    let errors =
        [&snapshot.health_error, &snapshot.node_list_error, &snapshot.lock_list_error, &snapshot.freeze_list_error];
    json!({
        "address": address, "node": snapshot.node_id, "version": snapshot.version, "mode": snapshot.mode, "uptime": snapshot.uptime_s,
        "status": health.map(|health| &health.status), "health_score": health.map(|health| health.score),
        "reasons": health.map(|health| &health.reasons), "grant_obstacle": health.map(|health| &health.grant_obstacle),
        "upstreams": upstreams.collect::<Vec<_>>(), "nodes": nodes.collect::<Vec<_>>(),
        "locks": snapshot.lock_count(), "waiters": snapshot.waiter_count(), "is_partial": snapshot.is_lock_list_partial(),
        "freezes": freezes, "errors": errors.into_iter().flatten().collect::<Vec<_>>(),
        "deadlocks": snapshot.deadlock_count, "standbys": snapshot.standby_count(),
        "missing_nodes": snapshot.lost_nodes.iter().map(|(id, _)| id).chain(&snapshot.silent_nodes).collect::<Vec<_>>(),
        "detected_families": snapshot.detected_families.iter().map(|pattern| bytes_to_json(pattern)).collect::<Vec<_>>(),
        "detected_family_count": snapshot.detected_family_count,
        "contended": most_contended_locks(snapshot).into_iter().map(LockRow::to_json).collect::<Vec<_>>(),
    })
}
