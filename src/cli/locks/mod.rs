//! `lockgate locks`: lists, exports, imports and force-releases locks directly on the upstream. Needs no running Lockgate.

mod record;

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, Write};
use std::process::ExitCode;
use std::sync::Arc;

use super::args::{LockFilter, LocksCommand};
use super::output::{CliResult, EXIT_FAILURE, fail, load_config, print};
use super::table::{escape_truncated, format_duration_ms, format_table, now_ms};
use super::upstream::{MasterConnections, block_on};
use lockgate_config::url::Upstream;
use lockgate_config::{ConfigSources, text_file};
use lockgate_core::domain::{LockKey, OwnerId, WallClock};
use lockgate_core::text::{self, escape, escape_json};
use lockgate_engine::LockKeyRules;
use lockgate_resp::commands::glob;
use lockgate_store::companion::{self, KeyLayout};
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::{HolderOutcome, ScriptContext, Store};
use lockgate_telemetry::log::print_error;
use record::{LockKind, LockRecord};

/// A value of this many bytes or more is data, not a lock, and is not read in full.
const MAX_LOCK_VALUE_BYTES: usize = 64 << 10;
const MAX_TABLE_CELL_CHARS: usize = 60;

pub(super) fn run_locks_command(sources: &ConfigSources, command: LocksCommand) -> CliResult {
    let config = load_config(sources)?.config;
    let masters = MasterConnections::connect(&config)
        .map_err(|reason| fail(format!("could not query the upstream: {reason}")))?;
    let rules = LockKeyRules::from_config(&config.lock_keys);
    match command {
        LocksCommand::List { filter, json: false } => print_lock_table(&masters, &rules, &filter),
        LocksCommand::List { filter, .. } | LocksCommand::Export { filter } => export_locks(&masters, &rules, &filter),
        // Import and force write to one master only, which is not enough for a lock that needs a majority.
        _ if matches!(config.upstream, Upstream::Quorum(_)) => {
            Err(fail("not supported on a quorum; send LOCK.FORCE or LOCK.ACQUIRE to a running Lockgate"))
        }
        LocksCommand::Import => import_locks(&masters),
        LocksCommand::Force { keys } => force_release_locks(&masters, &rules, &keys),
    }
}

fn table_cell(bytes: &[u8]) -> String {
    escape_truncated(bytes, MAX_TABLE_CELL_CHARS)
}

fn print_lock_table(masters: &MasterConnections, rules: &LockKeyRules, filter: &LockFilter) -> CliResult {
    let mut rows = Vec::new();
    for_each_lock(masters, rules, filter, &mut |record, now_ms| {
        let [fence, level, held, meta] = match &record.kind {
            LockKind::SetNx => Default::default(),
            LockKind::Fenced { fence, level, acquired_at_ms, meta } => [
                fence.map(|fence| fence.0.to_string()).unwrap_or_default(),
                level.name().to_owned(),
                acquired_at_ms.map(|at| format_duration_ms(now_ms.saturating_sub(at))).unwrap_or_default(),
                table_cell(meta),
            ],
        };
        let expires = record.ttl_ms.map_or("never".to_owned(), format_duration_ms);
        rows.push(vec![table_cell(&record.key), table_cell(&record.owner), fence, level, held, expires, meta]);
        Ok(())
    })?;
    rows.sort();
    print(&format_table(&["KEY", "OWNER", "FENCE", "PRIORITY", "HELD", "EXPIRES", "META"], &[2], &rows))
}

/// Prints one line of JSON per lock.
fn export_locks(masters: &MasterConnections, rules: &LockKeyRules, filter: &LockFilter) -> CliResult {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut write = |record: &LockRecord, _| writeln!(out, "{}", escape_json(&record.to_json().to_string()));
    let status = for_each_lock(masters, rules, filter, &mut write);
    out.flush().map_or_else(|error| report_io_error(&error), |()| status)
}

/// Reads the format that [`export`] writes. Existing keys are skipped.
fn import_locks(masters: &MasterConnections) -> CliResult {
    let store = new_lock_store(masters);
    let (mut written, mut skipped, mut failed_count) = (0, 0, 0);
    let input = text_file::utf8_reader(io::stdin().lock())
        .map_err(|error| fail(format!("cannot read standard input: {error}")))?;
    for (at, line) in input.split(b'\n').enumerate() {
        let line = match line.as_deref().map(|line| text::strip_bom(line).trim_ascii()) {
            Ok([] | [b'#', ..] | [b'/', b'/', ..]) => continue,
            Ok(line) => str::from_utf8(line),
            Err(error) => return report_io_error(error),
        };
        let line = line
            .map_err(|_| "is not UTF-8; save the file as UTF-8, and write other bytes as {\"base64\": …}".to_owned());
        let import = |record: LockRecord| Ok((import_record(&store, masters, &record)?, record.key));
        match line.and_then(LockRecord::from_json).and_then(import) {
            Ok((ImportOutcome::Written(_), _)) => written += 1,
            Ok((ImportOutcome::KeyExists, key)) => {
                skipped += 1;
                print_error(format_args!("line {}: '{}' already exists; skipped", at + 1, table_cell(&key)));
            }
            Err(reason) => {
                failed_count += 1;
                print_error(format_args!("line {}: {reason}", at + 1));
            }
        }
    }
    eprintln!("{written} written, {skipped} skipped, {failed_count} failed");
    if skipped + failed_count == 0 { Ok(()) } else { Err(ExitCode::from(EXIT_FAILURE)) }
}

fn import_record(store: &Store, masters: &MasterConnections, record: &LockRecord) -> Result<ImportOutcome, String> {
    if companion::is_reserved_key(&record.key) {
        return Err("has a key with the reserved prefix lockgate:".into());
    }
    let owner = &record.owner;
    let import = match &record.kind {
        LockKind::SetNx => ImportedLock::Plain { value: owner, lease_ms: record.ttl_ms },
        LockKind::Fenced { fence, level, acquired_at_ms, meta } => {
            OwnerId::new(owner).ok_or("has an invalid owner: too long, or contains the byte 0x1F")?;
            let acquired_at_ms = acquired_at_ms.unwrap_or_else(now_ms);
            let lease_ms = record.ttl_ms.unwrap_or_default();
            ImportedLock::Fenced { owner, fence: *fence, level: *level, acquired_at_ms, meta, lease_ms }
        }
    };
    let connection = masters.master_for_key(&record.key);
    block_on(store.import(connection, &LockKey::new(connection.db, &record.key), &import))
}

/// Releases each lock regardless of its holder, and hands it over to the next waiter.
fn force_release_locks(masters: &MasterConnections, rules: &LockKeyRules, keys: &[String]) -> CliResult {
    let (store, mut status) = (new_lock_store(masters), Ok(()));
    for name in keys {
        let connection = masters.master_for_key(name.as_bytes());
        let key = LockKey::new(connection.db, name.as_bytes());
        let sent_at_us = WallClock::default().unix_us();
        let times = ScriptContext {
            sent_at_us,
            attempts_known_until_us: sent_at_us,
            stale_waiter: None,
            current_hold_fence: None,
        };
        let is_rule_key = rules.find(&key.name, b"").is_some();
        match block_on(store.release(connection, &key, None, None, &[], times, is_rule_key)) {
            Ok(freed) if freed.outcome == HolderOutcome::Applied => {
                let record = freed.forced_value.and_then(|value| LockRecord::from_redis_value(&key.name, &value, None));
                let owner = record.map_or_else(|| "a pending grant".to_owned(), |record| table_cell(&record.owner));
                let next = if freed.hand_over.is_some() { "; the next waiter has it" } else { "" };
                let _ = print(&format!("{}: freed; {owner} held it{next}\n", escape(name)));
            }
            Ok(_) => _ = print(&format!("{}: not held\n", escape(name))),
            Err(reason) => status = Err(fail(format!("{name}: {reason}"))),
        }
    }
    status
}

/// Creates the lock store for this subcommand. It writes under a node ID that no running Lockgate uses.
fn new_lock_store(masters: &MasterConnections) -> Store {
    let layout = if masters.cluster_slots.is_some() { KeyLayout::BySlot } else { KeyLayout::Plain };
    Store::new(Arc::from("lockgate-locks"), WallClock::default(), 60_000).with_key_layout(layout)
}

/// Calls `visit` with each lock that matches `filter`, and with the current Unix time in ms. A string key counts as a lock if its value has
/// Lockgate's format or its name matches one of `rules`.
fn for_each_lock(
    masters: &MasterConnections,
    rules: &LockKeyRules,
    filter: &LockFilter,
    visit: &mut dyn FnMut(&LockRecord, u64) -> io::Result<()>,
) -> CliResult {
    let is_selected = |record: &LockRecord| {
        (matches!(record.kind, LockKind::Fenced { .. }) || rules.find(&record.key, b"").is_some())
            && filter.owner.as_ref().is_none_or(|owner| owner.as_bytes() == record.owner)
            && filter.pattern.as_ref().is_none_or(|glob| glob::matches(glob.as_bytes(), &record.key))
    };
    let mut options = vec!["COUNT", "1000", "TYPE", "string"];
    options.extend(filter.pattern.iter().flat_map(|pattern| ["MATCH", pattern]));
    // Tracks which masters have each lock and which keys were visited, because `SCAN` may return a key twice, even with different holders.
    let (mut masters_by_hold, mut visited) = (HashMap::<_, HashSet<usize>>::new(), HashSet::new());
    for (master, connection) in masters.connections.iter().enumerate() {
        let mut next = Some(b"0".to_vec());
        while let Some(cursor) = next {
            let (strings, next_cursor) = match connection.scan_string_keys(&cursor, &options, MAX_LOCK_VALUE_BYTES) {
                Ok(page) => page.map_err(fail)?,
                Err(error) => return report_io_error(&error),
            };
            let now_ms = now_ms();
            let strings = strings.iter().filter(|string| string.value.len() < MAX_LOCK_VALUE_BYTES);
            let records =
                strings.filter_map(|string| LockRecord::from_redis_value(&string.key, &string.value, string.ttl_ms));
            for record in records.filter(is_selected) {
                let hold = (record.key.clone(), record.owner.clone(), record.kind.clone());
                let holding = masters_by_hold.entry(hold).or_default();
                holding.insert(master);
                if holding.len() == masters.quorum_size
                    && visited.insert(record.key.clone())
                    && let Err(error) = visit(&record, now_ms)
                {
                    return report_io_error(&error);
                }
            }
            next = next_cursor;
        }
    }
    Ok(())
}

/// Prints `error` and fails, unless it is a broken pipe, as with `| head`.
fn report_io_error(error: &io::Error) -> CliResult {
    if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(fail(error)) }
}
