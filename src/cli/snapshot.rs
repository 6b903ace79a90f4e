//! Fetches a snapshot of the locks, queues and statistics of a running Lockgate.

use std::collections::BTreeSet;
use std::io;

use redis::Value;
use serde_json::json;

use super::client::{BlockingClient, ValueExt, error_text, unexpected_reply};
use super::fields::describe_holders;
use super::fields::{ClientIdentity, map_bytes, map_items, map_text, map_u64, missing_nodes};
use super::freeze::FreezeRow;
use super::health::NodeHealth;
use super::lock_list::{FIRST_CURSOR, LockScan, read_lock_page_with_gaps};
use super::table::{format_duration_ms, now_ms};
use lockgate_core::text::escape;
use lockgate_telemetry::events::bytes_to_json;

pub(super) const MAX_LISTED_LOCKS: usize = 1000;
/// Maximum locks with waiters that are added to a truncated list.
const MAX_EXTRA_CONTENDED_LOCKS: usize = 100;
/// The most deadlocks that `LOCK.DEADLOCKS` returns.
const MAX_LISTED_DEADLOCKS: u64 = 100;

/// A lock that is held, or a frozen key that has waiters.
#[derive(Default)]
pub(super) struct LockRow {
    pub key: Vec<u8>,
    pub is_free: bool,
    pub frozen_by: Option<Vec<u8>>,
    pub frozen_reason: Option<Vec<u8>>,
    pub owner: Vec<u8>,
    pub fence: u64,
    pub priority: String,
    pub waiters: u64,
    /// How many of those are standbys.
    pub standbys: u64,
    /// The remaining lease; `None` for a lock without expiry.
    pub ttl_ms: Option<u64>,
    pub held_ms: Option<u64>,
    pub longest_wait_ms: Option<u64>,
    pub meta: Vec<u8>,
    pub client: ClientIdentity,
}

impl LockRow {
    /// The waiters that are no standbys.
    pub(super) fn contention(&self) -> u64 {
        self.waiters.saturating_sub(self.standbys)
    }

    /// The owner for a table; not escaped.
    pub(super) fn describe_owner(&self) -> &[u8] {
        match self.is_free {
            true if self.frozen_by.is_some() => b"(free, frozen)",
            true => b"(free)",
            false => &self.owner,
        }
    }

    pub(super) fn to_json(&self) -> serde_json::Value {
        let LockRow { key, owner, fence, priority, waiters, ttl_ms, held_ms, meta, client, .. } = self;
        let mut json = json!({
            "key": bytes_to_json(key), "owner": bytes_to_json(owner), "fence": fence, "priority": priority, "waiters": waiters,
            "ttl_ms": ttl_ms, "held_ms": held_ms, "meta": bytes_to_json(meta), "held": !self.is_free,
            "frozen_by": self.frozen_by.as_deref().map(bytes_to_json),
            "frozen_reason": self.frozen_reason.as_deref().map(bytes_to_json),
        });
        client.add_to_json(&mut json);
        json
    }
}

pub(super) struct NodeRow {
    pub id: String,
    pub address: String,
    pub version: String,
    pub is_leader: bool,
    pub uptime_ms: u64,
    pub last_seen_ms: u64,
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
    pub client: ClientIdentity,
}

/// An edge of the wait-for graph: `waiter` waits for `resource`, which `holder` holds.
pub(super) struct WaitEdge {
    pub waiter: Vec<u8>,
    pub lock_key: Vec<u8>,
    pub holder: Vec<u8>,
    pub waited_ms: u64,
}

/// What `status` prints, and what `top` fetches for one screen refresh.
#[derive(Default)]
pub(super) struct Snapshot {
    pub locks: Vec<LockRow>,
    /// There are more locks than are shown.
    pub is_lock_list_truncated: bool,
    /// Why a list without a scan can lack locks.
    pub lock_list_gaps: BTreeSet<String>,
    /// The nodes that have died recently, each with the time since, in ms.
    pub lost_nodes: Vec<(String, u64)>,
    /// The nodes whose waiters are not counted, because they did not answer.
    pub silent_nodes: BTreeSet<String>,
    /// Why the locks could not be listed.
    pub lock_list_error: Option<String>,
    pub health: Option<NodeHealth>,
    /// The error reply to `LOCK.HEALTH`.
    pub health_error: Option<String>,
    pub nodes: Vec<NodeRow>,
    pub node_list_error: Option<String>,
    pub freezes: Vec<FreezeRow>,
    pub freeze_list_error: Option<String>,
    pub wait_for_edges: Vec<WaitEdge>,
    pub wait_graph_error: Option<String>,
    /// The wait queue of the selected lock.
    pub selected_lock_waiters: Vec<WaiterRow>,
    /// Why that queue is unknown or incomplete.
    pub queue_error: Option<String>,
    /// The recent deadlocks of all nodes.
    pub deadlock_count: Option<u64>,
    /// The patterns of the key families that were detected as locks, and their number, which may be larger.
    pub detected_families: Vec<Vec<u8>>,
    pub detected_family_count: u64,
    // The remaining fields describe the connected node only.
    pub node_id: String,
    /// Its Unix time, from which all ages are computed.
    pub now_ms: u64,
    pub version: String,
    pub mode: String,
    pub uptime_s: u64,
    pub grant_count: u64,
    pub timeouts: u64,
    /// The median and 99th percentile of the time from a release to the next waiter's grant, in ms, as text from the server.
    pub hand_over_p50_p99_ms: [String; 2],
}

impl Snapshot {
    pub(super) fn is_outage(&self) -> bool {
        self.health.as_ref().is_some_and(NodeHealth::is_outage)
    }

    pub(super) fn lock_count(&self) -> Option<u64> {
        self.lock_list_error.is_none().then(|| self.locks.iter().filter(|lock| !lock.is_free).count() as u64)
    }

    /// The waiters for the listed locks and for all frozen keys, on all nodes, without the standbys.
    pub(super) fn waiter_count(&self) -> Option<u64> {
        let listed = |is_frozen: bool| -> u64 {
            self.locks.iter().filter(|lock| lock.frozen_by.is_some() == is_frozen).map(LockRow::contention).sum()
        };
        let frozen: u64 = self.freezes.iter().filter_map(|freeze| freeze.waiters).sum();
        self.lock_list_error.is_none().then(|| listed(false) + listed(true).max(frozen))
    }

    pub(super) fn standby_count(&self) -> u64 {
        self.locks.iter().map(|lock| lock.standbys).sum()
    }

    pub(super) fn is_lock_list_partial(&self) -> bool {
        self.is_lock_list_truncated || !self.lock_list_gaps.is_empty()
    }

    /// A line for each node that the figures lack.
    pub(super) fn describe_missing_nodes(&self) -> Vec<String> {
        let lost = self.lost_nodes.iter().map(|(id, ms)| format!("node {id} was lost {} ago", format_duration_ms(*ms)));
        lost.chain(self.silent_nodes.iter().map(|id| format!("node {id} did not answer"))).collect()
    }

    /// Whether there may be waiters that are not counted.
    pub(super) fn is_waiter_count_partial(&self) -> bool {
        self.is_lock_list_partial()
            || !self.silent_nodes.is_empty()
            || self.freeze_list_error.is_some()
            || self.freezes.iter().any(|freeze| freeze.waiters.is_none())
    }

    /// A line for each freeze, or one that says why they are unknown.
    pub(super) fn describe_freezes(&self) -> Vec<String> {
        let unknown = self.freeze_list_error.iter().map(|error| format!("unknown: {error}"));
        self.freezes.iter().map(FreezeRow::describe).chain(unknown).collect()
    }

    /// The figures of all nodes in one line. A `+` marks a lower bound.
    pub(super) fn format_totals(&self) -> String {
        let format = |count: Option<u64>, is_partial: bool| {
            count.map_or("unknown".to_owned(), |count| format!("{count}{}", if is_partial { "+" } else { "" }))
        };
        let standbys = match self.standby_count() {
            0 => String::new(),
            count => format!("   standbys {}", format(Some(count), self.is_waiter_count_partial())),
        };
        format!(
            "locks {}   waiting {}   deadlocks {}{standbys}",
            format(self.lock_count(), self.is_lock_list_partial()),
            format(self.waiter_count(), self.is_waiter_count_partial()),
            format(
                self.deadlock_count,
                self.deadlock_count >= Some(MAX_LISTED_DEADLOCKS) || !self.describe_missing_nodes().is_empty()
            ),
        )
    }
}

/// Fetches a snapshot, including the wait queue of `selected`. Without `scan`, it has the locks that the nodes know.
pub(super) fn fetch_snapshot(
    client: &mut BlockingClient,
    selected: Option<&[u8]>,
    scan: Option<&mut LockScan>,
) -> io::Result<Snapshot> {
    let mut snapshot = fetch_node_state(client)?;
    let now_ms = snapshot.now_ms;
    // Error replies are only recorded from here on, so that a user without permission for a command still sees the rest.
    (snapshot.nodes, snapshot.node_list_error) =
        fetch_list(client, &[b"LOCK.NODES"], |node| parse_node_row(node, now_ms))?;
    // The remaining commands would only wait for the upstream, through which the other nodes are reached too.
    if snapshot.is_outage() {
        snapshot.lock_list_error = Some("locks cannot be listed while the upstream is down".to_owned());
        snapshot.freeze_list_error = Some("the upstream is down".to_owned());
        return Ok(snapshot);
    }
    fetch_locks(client, &mut snapshot, now_ms, scan)?;
    if let Value::Array(deadlocks) = client.call(&[b"LOCK.DEADLOCKS"])? {
        snapshot.deadlock_count = Some(deadlocks.iter().filter_map(|found| map_u64(found, "when")).count() as u64);
        // The reply also names the nodes that have stopped or were lost, which have no waiters.
        let may_run =
            |id: &String| snapshot.node_list_error.is_some() || snapshot.nodes.iter().any(|node| node.id == *id);
        snapshot.silent_nodes.extend(deadlocks.iter().flat_map(missing_nodes).filter(may_run));
    }
    let (edges, error) = fetch_list(client, &[b"LOCK.GRAPH"], parse_wait_edge)?;
    (snapshot.wait_for_edges, snapshot.wait_graph_error) = (edges.into_iter().flatten().collect(), error);
    (snapshot.freezes, snapshot.freeze_list_error) = fetch_list(client, &[b"LOCK.FREEZES"], FreezeRow::parse)?;
    add_free_frozen_keys(&mut snapshot);
    if snapshot.is_lock_list_truncated {
        add_contended_locks(client, &mut snapshot, now_ms)?;
    }
    if let Some(key) = selected {
        let (entries, error) = fetch_list(client, &[b"LOCK.QUEUE", key, b"COUNT", b"100"], |entry| {
            parse_waiter_row(entry).ok_or_else(|| format!("no answer from {}", map_text(entry, "node")))
        })?;
        snapshot.queue_error = error.or_else(|| entries.iter().find_map(|entry| entry.as_ref().err().cloned()));
        snapshot.selected_lock_waiters = entries.into_iter().flatten().collect();
    }
    Ok(snapshot)
}

/// Runs a command that returns an array. Returns its parsed items, or none and the node's error.
pub(super) fn fetch_list<T>(
    client: &mut BlockingClient,
    args: &[&[u8]],
    parse: impl Fn(&Value) -> T,
) -> io::Result<(Vec<T>, Option<String>)> {
    let reply = client.call(args)?;
    Ok(match &reply {
        Value::Array(items) => (items.iter().map(parse).collect(), None),
        _ => (Vec::new(), Some(escape(unexpected_reply(&reply).to_string()))),
    })
}

/// Adds the frozen keys that have waiters but no holder, which `LOCK.LIST` leaves out.
fn add_free_frozen_keys(Snapshot { locks, freezes, .. }: &mut Snapshot) {
    for freeze in freezes.iter() {
        for queue in freeze.queues.iter().filter(|queue| !queue.is_held) {
            locks.retain(|lock| lock.key != queue.key);
            locks.push(LockRow {
                key: queue.key.clone(),
                is_free: true,
                frozen_by: Some(freeze.user.clone()),
                frozen_reason: Some(freeze.reason.clone()),
                waiters: queue.waiters,
                standbys: queue.standbys,
                ..LockRow::default()
            });
        }
    }
}

fn fetch_node_state(client: &mut BlockingClient) -> io::Result<Snapshot> {
    let stats = client.call(&[b"LOCK.STATS"])?;
    if !matches!(stats, Value::Map(_) | Value::Array(_)) {
        return Err(unexpected_reply(&stats));
    }
    let count = |name| map_u64(&stats, name).unwrap_or(0);
    let hand_over = stats.get("hand_over_ms").unwrap_or(&Value::Nil);
    let health = client.call(&[b"LOCK.HEALTH"])?;
    let now_ms = map_u64(&stats, "now").unwrap_or_else(now_ms);
    let parse_lost = |node| (map_text(node, "id"), now_ms.saturating_sub(map_u64(node, "lost_at").unwrap_or(now_ms)));
    Ok(Snapshot {
        now_ms,
        lost_nodes: map_items(&stats, "lost_nodes").iter().map(parse_lost).collect(),
        node_id: map_text(&stats, "node"),
        version: map_text(&stats, "version"),
        mode: map_text(&stats, "mode"),
        uptime_s: count("uptime"),
        grant_count: count("successful_acquires"),
        timeouts: count("timeouts"),
        detected_families: map_items(&stats, "detected_families")
            .iter()
            .filter_map(Value::as_bytes)
            .map(<[u8]>::to_vec)
            .collect(),
        detected_family_count: count("detected_family_count"),
        hand_over_p50_p99_ms: ["p50", "p99"].map(|name| map_text(hand_over, name)),
        health: NodeHealth::parse(&health),
        health_error: error_text(&health),
        ..Snapshot::default()
    })
}

fn fetch_locks(
    client: &mut BlockingClient,
    snapshot: &mut Snapshot,
    now_ms: u64,
    scan: Option<&mut LockScan>,
) -> io::Result<()> {
    let Snapshot { locks, lock_list_gaps, silent_nodes, .. } = snapshot;
    let options: &[&[u8]] = if scan.is_some() { &[] } else { &[b"NOSCAN"] };
    let mut read_page = |cursor: &[u8], locks: &mut Vec<LockRow>| {
        let visit = |lock: &Value| {
            silent_nodes.extend(missing_nodes(lock));
            locks.extend(parse_lock_row(lock, now_ms));
        };
        read_lock_page_with_gaps(client, cursor, options, visit, lock_list_gaps).map_err(Err)?.map_err(Ok)
    };
    let outcome = match scan {
        Some(scan) => scan.run(locks, MAX_LISTED_LOCKS, read_page),
        // One page has as many locks as are shown.
        None => read_page(FIRST_CURSOR, locks).map(|next| next.is_none()),
    };
    snapshot.is_lock_list_truncated = !matches!(outcome, Ok(true));
    snapshot.lock_list_error = outcome.err().transpose()?;
    // Like `SCAN`, the list may name a key twice.
    let mut seen = BTreeSet::new();
    snapshot.locks.retain(|lock| seen.insert(lock.key.clone()));
    if snapshot.is_lock_list_truncated {
        snapshot.locks.sort_by_key(|lock| lock.waiters == 0);
        snapshot.locks.truncate(MAX_LISTED_LOCKS);
    }
    Ok(())
}

/// Adds locks that have waiters but are missing from the truncated lock list, because an operator most needs to see those.
fn add_contended_locks(client: &mut BlockingClient, snapshot: &mut Snapshot, now_ms: u64) -> io::Result<()> {
    let mut missing: BTreeSet<&[u8]> = snapshot.wait_for_edges.iter().map(|edge| &edge.lock_key[..]).collect();
    missing.extend(snapshot.freezes.iter().flat_map(|freeze| &freeze.queues).map(|queue| &queue.key[..]));
    for lock in &snapshot.locks {
        missing.remove(&lock.key[..]);
    }
    for key in missing.into_iter().take(MAX_EXTRA_CONTENDED_LOCKS) {
        let reply = client.call(&[b"LOCK.INFO", key])?;
        let info = Some(reply).filter(|info| map_u64(info, "held") == Some(1));
        snapshot.locks.extend(info.and_then(|info| parse_lock_row(&info, now_ms)));
    }
    Ok(())
}

fn parse_lock_row(value: &Value, now_ms: u64) -> Option<LockRow> {
    Some(LockRow {
        key: map_bytes(value, "key")?,
        is_free: map_u64(value, "held") == Some(0),
        frozen_by: map_bytes(value, "frozen_by"),
        frozen_reason: map_bytes(value, "frozen_reason"),
        owner: describe_holders(value).unwrap_or_default(),
        fence: map_u64(value, "fence").unwrap_or(0),
        priority: map_text(value, "priority"),
        waiters: map_u64(value, "waiters").unwrap_or(0),
        standbys: map_u64(value, "standbys").unwrap_or(0),
        ttl_ms: map_u64(value, "ttl"),
        held_ms: map_u64(value, "acquired_at").filter(|at| *at > 0).map(|at| now_ms.saturating_sub(at)),
        longest_wait_ms: map_u64(value, "longest_wait"),
        meta: map_bytes(value, "meta").unwrap_or_default(),
        client: ClientIdentity::from_map(value),
    })
}

fn parse_waiter_row(value: &Value) -> Option<WaiterRow> {
    Some(WaiterRow {
        owner: map_bytes(value, "owner")?,
        priority: map_text(value, "priority"),
        waited_ms: map_u64(value, "waited").unwrap_or(0),
        wait_left_ms: map_u64(value, "deadline").unwrap_or(0),
        node: map_bytes(value, "node").unwrap_or_default(),
        client: ClientIdentity::from_map(value),
    })
}

fn parse_node_row(value: &Value, now_ms: u64) -> NodeRow {
    let [id, address, version] = ["id", "address", "version"].map(|name| map_text(value, name));
    NodeRow {
        id,
        address,
        version,
        is_leader: map_u64(value, "is_leader") == Some(1),
        uptime_ms: map_u64(value, "started_at").map_or(0, |at| now_ms.saturating_sub(at)),
        last_seen_ms: map_u64(value, "last_seen").unwrap_or(0),
    }
}

/// `None` for an entry that only names missing nodes.
fn parse_wait_edge(value: &Value) -> Option<WaitEdge> {
    let [waiter, lock_key, holder] =
        ["waiter", "resource", "holder"].map(|name| map_bytes(value, name).unwrap_or_default());
    Some(WaitEdge { waiter, lock_key, holder, waited_ms: map_u64(value, "waited")? })
}
