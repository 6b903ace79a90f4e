//! `lockgate locks history`: the latest events of one lock, or of all that match, on all nodes.

use redis::Value;

use super::listing::table_cell;
use super::node::NodeLocks;
use crate::cli::args::HistoryOptions;
use crate::cli::client::{ValueExt, unexpected_reply};
use crate::cli::fields::{ClientIdentity, map_bytes, map_text, map_u64, reply_to_json};
use crate::cli::output::{CliResult, Gaps, fail, print, print_json, usage_error};
use crate::cli::table::{format_duration_ms, format_table, format_utc, now_ms};

const COLUMNS: [&str; 8] = ["TIME", "AGO", "EVENT", "OWNER", "WAITED/HELD", "CLIENT", "NODE", "FENCE"];
const KEY_COLUMN: usize = 2;

pub(super) fn print_history(node: &mut NodeLocks<'_>, options: &HistoryOptions) -> CliResult {
    let now_ms = now_ms();
    let [since_ms, until_ms] = [options.since, options.until].map(|time| time.map(|time| time.unix_ms(now_ms)));
    if since_ms.zip(until_ms).is_some_and(|(since, until)| since > until) {
        return Err(usage_error("--since is later than --until; swap them"));
    }
    let request = history_request(options, since_ms, until_ms);
    let find_missing =
        |reply: &Value| reply.as_array().unwrap_or_default().iter().filter_map(describe_missing).collect();
    let (reply, missing) =
        node.ask_all_nodes(&request.iter().map(String::as_bytes).collect::<Vec<_>>(), find_missing)?;
    let mut gaps = Gaps::default();
    gaps.add(missing);
    let Value::Array(entries) = &reply else { return Err(fail(unexpected_reply(&reply))) };
    gaps.add(entries.iter().filter(|_| since_ms.is_some()).filter_map(describe_dropped));
    if options.json {
        return print_json(entries.iter().map(reply_to_json).collect()).and(gaps.report());
    }
    let mut notes: Vec<String> = entries.iter().filter_map(describe_start).collect();
    let events: Vec<&Value> =
        entries.iter().filter(|entry| !map_text(entry, "event").starts_with("history_")).collect();
    if events.len() >= options.count as usize {
        notes.push(format!("these are the latest {} events; raise --count for more\n", options.count));
    } else if entries.iter().any(|entry| map_text(entry, "event") == "history_start") {
        notes.push("to keep more, raise history.memory, set audit.file, or raise audit.keep\n".to_owned());
    } else if let (Some(key), true) = (&options.key, notes.is_empty()) {
        let start_ms = node.history_since_ms(key.as_bytes());
        notes.extend(start_ms.map(|at| format!("the history reaches back to {}\n", format_utc(at))));
    }
    print(&(format_events(&events, options.key.is_none(), now_ms) + &notes.concat())).and(gaps.report())
}

fn history_request(options: &HistoryOptions, since_ms: Option<u64>, until_ms: Option<u64>) -> Vec<String> {
    let subject = options.key.as_deref().or(options.pattern.as_deref()).unwrap_or("*");
    let mut request = vec!["LOCK.HISTORY".to_owned(), subject.to_owned()];
    let conditions = [
        ("COUNT", Some(options.count.to_string())),
        ("OWNER", options.owner.clone()),
        ("SINCE", since_ms.map(|ms| ms.to_string())),
        ("UNTIL", until_ms.map(|ms| ms.to_string())),
    ];
    request.extend(conditions.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?])).flatten());
    request.extend(options.key.is_none().then(|| "GLOB".to_owned()));
    request
}

/// The table has a column for the key only in a search, and one for the other holder only if there is an overlap.
fn format_events(events: &[&Value], has_keys: bool, now_ms: u64) -> String {
    let has_overlap = events.iter().any(|event| map_text(event, "event") == "overlap");
    let mut headers = COLUMNS.to_vec();
    let mut rows: Vec<Vec<String>> = events.iter().map(|event| event_cells(event, now_ms)).collect();
    if has_overlap {
        headers.push("OTHER HOLDER");
        rows.iter_mut().zip(events).for_each(|(row, event)| row.push(describe_other_holder(event)));
    }
    if has_keys {
        headers.insert(KEY_COLUMN, "KEY");
        for (row, event) in rows.iter_mut().zip(events) {
            row.insert(KEY_COLUMN, table_cell(&map_bytes(event, "key").unwrap_or_default()));
        }
    }
    format_table(&headers, &[1, 4 + usize::from(has_keys)], &rows)
}

fn describe_other_holder(event: &Value) -> String {
    let owner = table_cell(&map_bytes(event, "other_owner").unwrap_or_default());
    match &ClientIdentity::of_other_holder(event).describe()[..] {
        [] => owner,
        client => format!("{owner} from {}", table_cell(client)),
    }
}

/// A line of text, if `entry` says that a node keeps no earlier events.
fn describe_start(entry: &Value) -> Option<String> {
    let start_ms = map_u64(entry, "at").filter(|_| map_text(entry, "event") == "history_start")?;
    Some(format!("the history of node {} reaches back to {}\n", map_text(entry, "node"), format_utc(start_ms)))
}

fn describe_dropped(entry: &Value) -> Option<String> {
    let is_dropped = map_text(entry, "event") == "history_start" && map_text(entry, "reason") == "dropped";
    let start_ms = map_u64(entry, "at").filter(|_| is_dropped)?;
    Some(format!("node {} has dropped its events before {}", map_text(entry, "node"), format_utc(start_ms)))
}

fn describe_missing(entry: &Value) -> Option<String> {
    (map_text(entry, "event") == "history_missing")
        .then(|| format!("events of node {} are missing: {}", map_text(entry, "node"), map_text(entry, "reason")))
}

fn event_cells(event: &Value, now_ms: u64) -> Vec<String> {
    let at_ms = map_u64(event, "at");
    let cell = |name| table_cell(&map_bytes(event, name).unwrap_or_default());
    let late = if matches!(&*map_text(event, "event"), "overrun" | "overlap") { " late" } else { "" };
    vec![
        at_ms.map(format_utc).unwrap_or_default(),
        at_ms.map(|at| format_duration_ms(now_ms.saturating_sub(at))).unwrap_or_default(),
        cell("event"),
        cell("owner"),
        map_u64(event, "ms").map(|ms| format_duration_ms(ms) + late).unwrap_or_default(),
        table_cell(&ClientIdentity::from_map(event).describe()),
        cell("node"),
        map_text(event, "fence"),
    ]
}
