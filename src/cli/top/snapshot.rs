//! Fetches a snapshot of the locks, queues and statistics of a running Lockgate.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use crate::cli::client::Client;
use crate::cli::ping::trouble_in;
use crate::protocol::frame::{Value, decode};
use crate::text::escape;

const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Maximum locks listed.
pub(super) const LOCKS_MAX: usize = 1000;
/// Maximum locks with waiters that are added to a truncated list.
const CONTENDED_MAX: usize = 100;

/// One row of the lock table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WaiterRow {
    pub owner: Vec<u8>,
    pub priority: String,
    pub waited_ms: u64,
    /// Time until the wait times out.
    pub left_ms: u64,
    pub node: Vec<u8>,
}

/// An edge of the wait-for graph: `waiter` waits for `resource`, which `holder` holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WaitRow {
    pub waiter: Vec<u8>,
    pub resource: Vec<u8>,
    pub holder: Vec<u8>,
    pub waited_ms: u64,
}

/// The data shown by one refresh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Snapshot {
    pub locks: Vec<LockRow>,
    /// There are more locks than are shown.
    pub is_cut: bool,
    /// The error that ended the listing early.
    pub list_error: Option<String>,
    /// What is wrong with the upstream, if anything.
    pub health: Option<String>,
    pub edges: Vec<WaitRow>,
    /// The wait queue of the selected lock.
    pub queue: Vec<WaiterRow>,
    pub version: String,
    pub uptime_s: u64,
    pub granted: u64,
    pub timeouts: u64,
    pub deadlocks: u64,
    pub waiting: u64,
    /// Median hand-over time in ms, as the server formats it.
    pub hand_over_p50: String,
    pub hand_over_p99: String,
}

/// Fetches a snapshot, including the wait queue of `selected`. `now_ms` is Unix time.
pub(super) fn look(client: &mut Client, selected: Option<&[u8]>, now_ms: u64) -> io::Result<Snapshot> {
    let mut snapshot = Snapshot::default();
    stats(&mut snapshot, &ask(client, &[b"LOCK.STATS"])?)?;
    snapshot.health = trouble_in(&ask(client, &[b"LOCK.HEALTH"])?);
    list(client, &mut snapshot, now_ms)?;
    // Errors are ignored, so that a user without permission for these commands still sees the rest.
    if let Ok(Value::Array(edges)) = decode(&ask(client, &[b"LOCK.GRAPH"])?) {
        snapshot.edges = edges.iter().map(edge_of).collect();
    }
    if snapshot.is_cut {
        add_contended(client, &mut snapshot, now_ms)?;
    }
    if let Some(key) = selected
        && let Ok(Value::Array(waiters)) = decode(&ask(client, &[b"LOCK.QUEUE", key, b"COUNT", b"100"])?)
    {
        snapshot.queue = waiters.iter().filter_map(waiter_of).collect();
    }
    Ok(snapshot)
}

fn list(client: &mut Client, snapshot: &mut Snapshot, now_ms: u64) -> io::Result<()> {
    let mut cursor = b"0".to_vec();
    loop {
        let reply = ask(client, &[b"LOCK.LIST", &cursor, b"COUNT", b"1000"])?;
        if reply.starts_with(b"-") {
            snapshot.is_cut = true;
            snapshot.list_error = Some(refused(&reply).to_string());
            break;
        }
        let Value::Array(parts) = decode(&reply).map_err(io::Error::other)? else { return Err(refused(&reply)) };
        let (Some(next), Some(Value::Array(locks))) = (parts.first().and_then(Value::as_bytes), parts.get(1)) else {
            return Err(refused(&reply));
        };
        snapshot.locks.extend(locks.iter().filter_map(|lock| lock_of(lock, now_ms)));
        if next == b"0" {
            break;
        }
        if snapshot.locks.len() >= LOCKS_MAX {
            snapshot.is_cut = true;
            snapshot.locks.truncate(LOCKS_MAX);
            break;
        }
        cursor = next.to_vec();
    }
    Ok(())
}

/// Adds the locks with waiters that an incomplete list left out: they matter most.
fn add_contended(client: &mut Client, snapshot: &mut Snapshot, now_ms: u64) -> io::Result<()> {
    let mut missing: BTreeSet<&[u8]> = snapshot.edges.iter().map(|edge| &edge.resource[..]).collect();
    for lock in &snapshot.locks {
        missing.remove(&lock.key[..]);
    }
    for key in missing.into_iter().take(CONTENDED_MAX) {
        let reply = ask(client, &[b"LOCK.INFO", key])?;
        let info = decode(&reply).ok().filter(|info| number(info, "held") == Some(1));
        snapshot.locks.extend(info.and_then(|info| lock_of(&info, now_ms)));
    }
    Ok(())
}

fn ask(client: &mut Client, words: &[&[u8]]) -> io::Result<Vec<u8>> {
    client.send(words)?;
    client.reply(Instant::now() + ANSWER_MAX)
}

fn refused(reply: &[u8]) -> io::Error {
    match decode(reply) {
        Ok(Value::Error(line)) => io::Error::other(String::from_utf8_lossy(line).into_owned()),
        _ => io::Error::other("unexpected reply; is this a Lockgate server?"),
    }
}

fn stats(snapshot: &mut Snapshot, reply: &[u8]) -> io::Result<()> {
    let Ok(stats @ Value::Map(_)) = decode(reply) else { return Err(refused(reply)) };
    let count = |name: &str| number(&stats, name).unwrap_or(0);
    snapshot.version = text(&stats, "version");
    snapshot.uptime_s = count("uptime");
    snapshot.granted = count("successful_acquires");
    snapshot.timeouts = count("timeouts");
    snapshot.deadlocks = count("deadlocks");
    snapshot.waiting = count("queue_depth");
    if let Some(times) = field(&stats, "hand_over_ms") {
        snapshot.hand_over_p50 = text(times, "p50");
        snapshot.hand_over_p99 = text(times, "p99");
    }
    Ok(())
}

fn lock_of(value: &Value<'_>, now_ms: u64) -> Option<LockRow> {
    Some(LockRow {
        key: bytes(value, "key")?,
        owner: bytes(value, "owner").unwrap_or_default(),
        fence: number(value, "fence").unwrap_or(0),
        priority: text(value, "priority"),
        waiters: number(value, "waiters").unwrap_or(0),
        ttl_ms: number(value, "ttl"),
        held_ms: number(value, "acquired_at").filter(|at| *at > 0).map(|at| now_ms.saturating_sub(at)),
        meta: bytes(value, "meta").unwrap_or_default(),
    })
}

fn waiter_of(value: &Value<'_>) -> Option<WaiterRow> {
    Some(WaiterRow {
        owner: bytes(value, "owner")?,
        priority: text(value, "priority"),
        waited_ms: number(value, "waited").unwrap_or(0),
        left_ms: number(value, "deadline").unwrap_or(0),
        node: bytes(value, "node").unwrap_or_default(),
    })
}

fn edge_of(value: &Value<'_>) -> WaitRow {
    let of = |name| bytes(value, name).unwrap_or_default();
    WaitRow {
        waiter: of("waiter"),
        resource: of("resource"),
        holder: of("holder"),
        waited_ms: number(value, "waited").unwrap_or(0),
    }
}

fn field<'a, 'b>(map: &'a Value<'b>, name: &str) -> Option<&'a Value<'b>> {
    let Value::Map(pairs) = map else { return None };
    pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map(|(_, value)| value)
}

fn bytes(map: &Value<'_>, name: &str) -> Option<Vec<u8>> {
    field(map, name)?.as_bytes().map(<[u8]>::to_vec)
}

fn text(map: &Value<'_>, name: &str) -> String {
    match field(map, name) {
        Some(Value::Double(digits)) => String::from_utf8_lossy(digits).into_owned(),
        Some(Value::Integer(number)) => number.to_string(),
        Some(value) => value.as_bytes().map(escape).unwrap_or_default(),
        None => String::new(),
    }
}

fn number(map: &Value<'_>, name: &str) -> Option<u64> {
    match field(map, name)? {
        Value::Integer(number) => u64::try_from(*number).ok(),
        value => std::str::from_utf8(value.as_bytes()?).ok()?.parse().ok(),
    }
}
