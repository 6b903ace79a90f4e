//! `lockgate locks freeze`, `thaw` and `freezes`.

use std::time::Duration;

use redis::Value;

use super::listing::table_cell;
use super::node::NodeLocks;
use crate::cli::client::unexpected_reply;
use crate::cli::fields::{map_bytes, map_u64, reply_to_json};
use crate::cli::output::{CliResult, fail, print, print_json};
use crate::cli::table::{format_duration_ms, format_table, format_utc};
use lockgate_core::domain::PriorityLevel;
use lockgate_core::text::escape;
use lockgate_store::freezes::Freeze;

pub(super) fn freeze(
    node: &mut NodeLocks<'_>,
    pattern: &str,
    reason: &str,
    ttl: Option<Duration>,
    allowed: Option<PriorityLevel>,
) -> CliResult {
    let ttl_ms = ttl.map(|ttl| ttl.as_millis().to_string());
    let mut args = vec![b"LOCK.FREEZE", pattern.as_bytes(), reason.as_bytes()];
    args.extend(ttl_ms.iter().flat_map(|ms| [b"TTL", ms.as_bytes()]));
    args.extend(allowed.iter().flat_map(|level| [b"ALLOW", level.name().as_bytes()]));
    node.call(&args)?;
    if !Freeze::is_naming_pattern(pattern.as_bytes()) {
        eprintln!(
            "note: a library's lock that is not detected yet passes this freeze; to stop that too, begin the pattern with three literal characters"
        );
    }
    let exception = allowed.map(|level| format!(" below the priority {}", level.name())).unwrap_or_default();
    print(&format!("{}: frozen{exception}\n", escape(pattern)))
}

pub(super) fn thaw(node: &mut NodeLocks<'_>, pattern: &str) -> CliResult {
    if node.call(&[b"LOCK.THAW", pattern.as_bytes()])? == Value::Int(0) {
        return Err(fail(format!(
            "no freeze has exactly the pattern '{pattern}'; 'lockgate locks freezes' lists them"
        )));
    }
    print(&format!("{}: thawed\n", escape(pattern)))
}

pub(super) fn print_freezes(node: &mut NodeLocks<'_>, as_json: bool) -> CliResult {
    let reply = node.call(&[b"LOCK.FREEZES"])?;
    let Value::Array(freezes) = &reply else { return Err(fail(unexpected_reply(&reply))) };
    if as_json {
        return print_json(freezes.iter().map(reply_to_json).collect());
    }
    let cells = |freeze: &Value| {
        let bytes = |name| map_bytes(freeze, name).unwrap_or_default();
        let since = map_u64(freeze, "since").map(format_utc);
        let left = map_u64(freeze, "ttl").map(format_duration_ms);
        vec![
            escape(bytes("match")),
            table_cell(&bytes("user")),
            since.unwrap_or_default(),
            left.unwrap_or_default(),
            escape(bytes("allow")),
            escape(bytes("reason")),
        ]
    };
    print(&format_table(
        &["MATCH", "USER", "SINCE", "LEFT", "ALLOWS", "REASON"],
        &[3],
        &freezes.iter().map(cells).collect::<Vec<_>>(),
    ))
}
