//! `lockgate locks profile`: what each family costs, on all nodes.

use redis::Value;

use super::node::NodeLocks;
use crate::cli::args::ProfileOrder;
use crate::cli::client::{ValueExt, unexpected_reply};
use crate::cli::fields::{missing_nodes, reply_to_json};
use crate::cli::output::{CliResult, Gaps, fail, print, print_json};
use crate::cli::profile::{PROFILE_HEADERS, ProfileRow};
use crate::cli::table::format_table;

pub(super) fn print_profile(node: &mut NodeLocks<'_>, order: ProfileOrder, count: u32, as_json: bool) -> CliResult {
    let count = count.to_string();
    let find_missing = |reply: &Value| reply.as_array().unwrap_or_default().iter().flat_map(missing_nodes).collect();
    let (reply, missing) = node
        .ask_all_nodes(&[b"LOCK.PROFILE", b"COUNT", count.as_bytes(), b"BY", order.name().as_bytes()], find_missing)?;
    let Value::Array(families) = &reply else { return Err(fail(unexpected_reply(&reply))) };
    let mut gaps = Gaps::default();
    gaps.add(missing.iter().map(|node| format!("without the figures of {node}")));
    print_families(families, as_json).and(gaps.report())
}

fn print_families(families: &[Value], as_json: bool) -> CliResult {
    if as_json {
        return print_json(families.iter().map(reply_to_json).collect());
    }
    if families.is_empty() {
        return print("no lock has been used in this database since the nodes started\n");
    }
    let families: Vec<ProfileRow> = families.iter().map(ProfileRow::parse).collect();
    let rows: Vec<Vec<String>> = families.iter().map(table_cells).collect();
    let figures: Vec<usize> = (1..PROFILE_HEADERS.len()).collect();
    print(&format_table(&[&PROFILE_HEADERS[..], &["BUSIEST KEY"]].concat(), &figures, &rows))?;
    for family in &families {
        family.warning.iter().try_for_each(|warning| print(&format!("{warning}\n")))?;
        family.overlaps.iter().try_for_each(|overlap| print(&format!("  {overlap}\n")))?;
    }
    Ok(())
}

fn table_cells(family: &ProfileRow) -> Vec<String> {
    let busiest = family.hottest.first().map(|(key, _)| key.clone()).unwrap_or_default();
    family.cells.iter().cloned().chain([busiest]).collect()
}
