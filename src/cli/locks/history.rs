//! `lockgate locks history`: a lock's latest events on all nodes.

use super::listing::table_cell;
use super::node::NodeLocks;
use crate::cli::client::unexpected_reply;
use crate::cli::fields::{ClientIdentity, map_bytes, map_text, map_u64, reply_to_json};
use crate::cli::output::{CliResult, fail, print, print_json};
use crate::cli::table::{format_duration_ms, format_table, format_utc, now_ms};
use lockgate_resp::protocol::frame::{Value, decode};

const COLUMNS: [&str; 8] = ["TIME", "AGO", "EVENT", "OWNER", "WAITED/HELD", "CLIENT", "NODE", "FENCE"];

pub(super) fn print_history(node: &mut NodeLocks<'_>, key: &[u8], count: u32, as_json: bool) -> CliResult {
    let reply = node.call(&[b"LOCK.HISTORY", key, b"COUNT", count.to_string().as_bytes()])?;
    let Ok(Value::Array(entries)) = decode(&reply) else { return Err(fail(unexpected_reply(&reply))) };
    if as_json {
        return print_json(entries.iter().map(reply_to_json).collect());
    }
    let (now_ms, mut rows, mut notes) = (now_ms(), Vec::new(), Vec::new());
    for entry in &entries {
        match describe_notice(entry) {
            Some(note) => notes.push(note),
            None => rows.push(event_cells(entry, now_ms)),
        }
    }
    if rows.len() >= count as usize {
        notes.push(format!("these are the latest {count} events; raise --count for more\n"));
    } else if notes.is_empty() {
        notes.extend(node.history_since_ms(key).map(|at| format!("the history reaches back to {}\n", format_utc(at))));
    }
    print(&(format_table(&COLUMNS, &[1, 4], &rows) + &notes.concat()))
}

/// A line of text, if `entry` says that the history is incomplete.
fn describe_notice(entry: &Value<'_>) -> Option<String> {
    let node = map_text(entry, "node");
    match entry.get("event")?.as_bytes()? {
        b"history_start" => {
            Some(format!("the history of node {node} reaches back to {}\n", format_utc(map_u64(entry, "at")?)))
        }
        b"history_missing" => {
            Some(format!("the events of node {node} are missing: it did not answer, or keeps no history\n"))
        }
        _ => None,
    }
}

fn event_cells(event: &Value<'_>, now_ms: u64) -> Vec<String> {
    let at_ms = map_u64(event, "at");
    let cell = |name| table_cell(&map_bytes(event, name).unwrap_or_default());
    vec![
        at_ms.map(format_utc).unwrap_or_default(),
        at_ms.map(|at| format_duration_ms(now_ms.saturating_sub(at))).unwrap_or_default(),
        cell("event"),
        cell("owner"),
        map_u64(event, "ms").map(format_duration_ms).unwrap_or_default(),
        table_cell(&ClientIdentity::from_map(event).describe()),
        cell("node"),
        map_text(event, "fence"),
    ]
}
