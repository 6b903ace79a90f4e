//! `lockgate locks queue`, `cancel` and `promote`.

use std::process::ExitCode;

use redis::Value;

use super::listing::table_cell;
use super::node::NodeLocks;
use crate::cli::args::Waiter;
use crate::cli::client::{ValueExt, unexpected_reply};
use crate::cli::fields::{ClientIdentity, map_bytes, map_text, map_u64, reply_to_json};
use crate::cli::output::{CliResult, Gaps, fail, print, print_json};
use crate::cli::table::{format_duration_ms, format_table};
use lockgate_core::domain::PriorityLevel;
use lockgate_core::text::escape;

const COLUMNS: [&str; 8] = ["POSITION", "OWNER", "PRIORITY", "WAITED", "LEFT", "CLIENT", "NODE", "META"];

pub(super) fn print_queue(node: &mut NodeLocks<'_>, key: &str, count: Option<u32>, as_json: bool) -> CliResult {
    let count = count.map(|count| count.to_string());
    let mut request = vec![b"LOCK.QUEUE", key.as_bytes()];
    request.extend(count.iter().flat_map(|count| [b"COUNT", count.as_bytes()]));
    let (reply, silent_nodes) = node.ask_all_nodes(&request, find_silent_nodes)?;
    let entries = reply.as_array().ok_or_else(|| fail(unexpected_reply(&reply)))?;
    let waiters = entries.iter().filter(|entry| is_waiter(entry));
    let printed = match as_json {
        true => print_json(waiters.map(reply_to_json).collect()),
        false => print(&format_table(&COLUMNS, &[0, 3, 4], &(1..).zip(waiters).map(waiter_cells).collect::<Vec<_>>())),
    };
    let mut gaps = Gaps::default();
    gaps.add_silent_nodes(silent_nodes);
    printed.and(gaps.report())
}

/// An entry without an owner names a node that did not answer.
fn is_waiter(entry: &Value) -> bool {
    map_bytes(entry, "owner").is_some()
}

fn find_silent_nodes(reply: &Value) -> Vec<String> {
    let entries = reply.as_array().unwrap_or_default().iter();
    entries.filter(|entry| !is_waiter(entry)).map(|entry| map_text(entry, "node")).collect()
}

/// The owner is not cut, because `cancel` and `promote` need all of it.
fn waiter_cells((position, waiter): (u64, &Value)) -> Vec<String> {
    let time = |name| map_u64(waiter, name).map(format_duration_ms).unwrap_or_default();
    vec![
        position.to_string(),
        map_text(waiter, "owner"),
        map_text(waiter, "priority"),
        time("waited"),
        time("deadline"),
        table_cell(&ClientIdentity::from_map(waiter).describe()),
        map_text(waiter, "node"),
        table_cell(&map_bytes(waiter, "meta").unwrap_or_default()),
    ]
}

pub(super) fn cancel(node: &mut NodeLocks<'_>, waiter @ Waiter { key, owner }: &Waiter) -> CliResult {
    match node.call(&[b"LOCK.CANCEL", key.as_bytes(), owner.as_bytes()])? {
        Value::Int(0) => Err(report_no_wait(waiter)),
        _ => print(&format!("{}: the wait of {} is cancelled\n", escape(key), escape(owner))),
    }
}

pub(super) fn promote(
    node: &mut NodeLocks<'_>,
    waiter @ Waiter { key, owner }: &Waiter,
    level: PriorityLevel,
) -> CliResult {
    match node.call(&[b"LOCK.PROMOTE", key.as_bytes(), owner.as_bytes(), level.name().as_bytes()])? {
        Value::Int(position) => print(&format!("{}: {} is now at position {position}\n", escape(key), escape(owner))),
        _ => Err(report_no_wait(waiter)),
    }
}

fn report_no_wait(Waiter { key, owner }: &Waiter) -> ExitCode {
    fail(format!("'{owner}' does not wait for '{key}'; 'lockgate locks queue' lists the waiters"))
}
