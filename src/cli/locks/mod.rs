//! `lockgate locks`: lists, exports, imports and force-releases locks directly on the upstream. Needs no running Lockgate.

mod record;

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, Write};
use std::process::ExitCode;
use std::sync::Arc;

use super::args::LockFilter;
use super::direct::DirectConnection;
use super::output::{EXIT_FAILURE, Outcome, fail, print};
use super::table::{escape_truncated, format_duration_ms, format_table};
use super::upstream::{LockMasters, block_on};
use lockgate_config::text_file;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, ConfigSources};
use lockgate_core::domain::{LockKey, OwnerId, WallClock};
use lockgate_core::text::{self, escape, escape_json};
use lockgate_engine::Rules;
use lockgate_resp::commands::glob;
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::{HoldOutcome, ScriptContext, Store, companion};
use lockgate_telemetry::log::print_error;
use record::{LockKind, LockRecord};

/// A value of this many bytes or more is data, not a lock, and is not read in full.
const MAX_VALUE_BYTES: usize = 64 << 10;
/// Maximum characters in a table cell.
const MAX_CELL_CHARS: usize = 60;

/// `locks list`: prints a table.
pub(super) fn list(sources: &ConfigSources, filter: &LockFilter) -> Outcome {
    let mut rows = Vec::new();
    for_each_lock(sources, filter, |record, now_ms| {
        let (fence, level, held, meta) = match &record.kind {
            LockKind::SetNx => Default::default(),
            LockKind::Fenced { fence, level, acquired_at_ms, meta } => {
                let held = acquired_at_ms.map(|at| format_duration_ms(now_ms.saturating_sub(at)));
                let fence = fence.map(|fence| fence.0.to_string());
                (
                    fence.unwrap_or_default(),
                    level.name(),
                    held.unwrap_or_default(),
                    escape_truncated(meta, MAX_CELL_CHARS),
                )
            }
        };
        let expires = record.ttl_ms.map_or("never".to_owned(), format_duration_ms);
        rows.push(vec![
            escape_truncated(&record.key, MAX_CELL_CHARS),
            escape_truncated(&record.owner, MAX_CELL_CHARS),
            fence,
            level.into(),
            held,
            expires,
            meta,
        ]);
        Ok(())
    })?;
    rows.sort();
    print(&format_table(&["KEY", "OWNER", "FENCE", "PRIORITY", "HELD", "EXPIRES", "META"], &[2], &rows))
}

/// `locks export`: prints one line of JSON per lock.
pub(super) fn export(sources: &ConfigSources, filter: &LockFilter) -> Outcome {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let status =
        for_each_lock(sources, filter, |record, _| writeln!(out, "{}", escape_json(&record.to_json().to_string())));
    out.flush().map_or_else(|error| report_io_error(&error), |()| status)
}

/// `locks import`: reads the format that `export` writes. Existing keys are skipped.
pub(super) fn import(sources: &ConfigSources) -> Outcome {
    let (_, masters) = connect_for_writing(sources)?;
    let store = store(&masters);
    let (mut written, mut skipped, mut failed_count) = (0, 0, 0);
    let input =
        text_file::decode(io::stdin().lock()).map_err(|error| fail(format!("cannot read standard input: {error}")))?;
    for (at, line) in input.split(b'\n').enumerate() {
        let line = match line.as_deref().map(|line| text::strip_bom(line).trim_ascii()) {
            Ok([] | [b'#', ..] | [b'/', b'/', ..]) => continue,
            Ok(line) => str::from_utf8(line),
            Err(error) => return report_io_error(error),
        };
        let line = line
            .map_err(|_| "is not UTF-8; save the file as UTF-8, and write other bytes as {\"base64\": …}".to_owned());
        let outcome = line.and_then(LockRecord::from_json).and_then(|record| {
            let imported = import_record(&store, masters.master_for(&record.key), &record)?;
            Ok((record, imported))
        });
        match outcome {
            Ok((_, ImportOutcome::Written(_))) => written += 1,
            Ok((record, ImportOutcome::KeyExists)) => {
                skipped += 1;
                print_error(format_args!(
                    "line {}: '{}' already exists; skipped",
                    at + 1,
                    escape_truncated(&record.key, MAX_CELL_CHARS)
                ));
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

fn import_record(store: &Store, connection: &DirectConnection, record: &LockRecord) -> Result<ImportOutcome, String> {
    if companion::is_reserved(&record.key) {
        return Err("has a key with the reserved prefix lockgate:".into());
    }
    let owner = &record.owner;
    let import = match &record.kind {
        LockKind::SetNx => ImportedLock::Plain { value: owner, lease_ms: record.ttl_ms },
        LockKind::Fenced { fence, level, acquired_at_ms, meta } => {
            OwnerId::new(owner).ok_or("has an invalid owner: too long, or contains the byte 0x1F")?;
            let acquired_at_ms = acquired_at_ms.unwrap_or_else(|| WallClock::default().unix_us() / 1000);
            let lease_ms = record.ttl_ms.unwrap_or_default();
            ImportedLock::Fenced { owner, fence: *fence, level: *level, acquired_at_ms, meta, lease_ms }
        }
    };
    let key = LockKey::new(connection.db, &record.key);
    block_on(store.import(connection, &key, &import))
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

/// `locks force`: releases each lock regardless of its holder, and hands it over to the next waiter.
pub(super) fn force(sources: &ConfigSources, keys: &[String]) -> Outcome {
    let (config, masters) = connect_for_writing(sources)?;
    let (rules, store) = (Rules::of(&config.lock_keys), store(&masters));
    let mut all_succeeded = true;
    for name in keys {
        let connection = masters.master_for(name.as_bytes());
        let key = LockKey::new(connection.db, name.as_bytes());
        let sent_us = WallClock::default().unix_us();
        let times = ScriptContext { sent_us, known_until_us: sent_us, stale_call: None, active_fence: None };
        let is_rule_key = rules.find(name.as_bytes(), b"").is_some();
        let freed = match block_on(store.release(connection, &key, None, None, &[], times, is_rule_key)) {
            Ok(freed) => freed.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match freed {
            Ok(freed) if freed.outcome == HoldOutcome::Applied => {
                let owner = freed
                    .forced_value
                    .and_then(|value| Some(LockRecord::from_value(name.as_bytes(), &value, None)?.owner));
                let owner = owner
                    .map_or_else(|| "a pending grant".to_owned(), |owner| escape_truncated(&owner, MAX_CELL_CHARS));
                let next = if freed.hand_over.is_some() { "; the next waiter has it" } else { "" };
                let _ = print(&format!("{}: freed; {owner} held it{next}\n", escape(name)));
            }
            Ok(_) => _ = print(&format!("{}: not held\n", escape(name))),
            Err(reason) => {
                all_succeeded = false;
                print_error(format_args!("{name}: {reason}"));
            }
        }
    }
    if all_succeeded { Ok(()) } else { Err(ExitCode::from(EXIT_FAILURE)) }
}

/// Connects to the upstream for writing. Rejects a quorum, where a write to a single master does not make a lock.
fn connect_for_writing(sources: &ConfigSources) -> Outcome<(Config, LockMasters)> {
    let (config, masters) = LockMasters::open(sources)?;
    if matches!(config.upstream, Upstream::Quorum(_)) {
        return Err(fail("not supported on a quorum; send LOCK.FORCE or LOCK.ACQUIRE to a running Lockgate"));
    }
    Ok((config, masters))
}

/// A store that writes under a node ID that no running node uses.
fn store(masters: &LockMasters) -> Store {
    Store::new(Arc::from("lockgate-locks"), WallClock::default(), 60_000).with_layout(masters.layout())
}

/// Calls `visit` for every lock in the database: values in the `LOCK.*` format, and strings whose key matches a rule.
fn for_each_lock(
    sources: &ConfigSources,
    filter: &LockFilter,
    mut visit: impl FnMut(&LockRecord, u64) -> io::Result<()>,
) -> Outcome {
    let (config, masters) = LockMasters::open(sources)?;
    let rules = Rules::of(&config.lock_keys);
    let is_selected = |record: &LockRecord| {
        (matches!(record.kind, LockKind::Fenced { .. }) || rules.find(&record.key, b"").is_some())
            && filter.owner.as_ref().is_none_or(|owner| owner.as_bytes() == record.owner)
            && filter.pattern.as_ref().is_none_or(|glob| glob::matches(glob.as_bytes(), &record.key))
    };
    let mut options = vec!["COUNT", "1000", "TYPE", "string"];
    options.extend(filter.pattern.iter().flat_map(|pattern| ["MATCH", pattern]));
    // `SCAN` may return a key twice, even with different holders.
    let (mut masters_by_hold, mut visited) = (HashMap::<_, HashSet<usize>>::new(), HashSet::new());
    for (master, connection) in masters.connections.iter().enumerate() {
        let mut next = Some(b"0".to_vec());
        while let Some(cursor) = next {
            let page = match connection.scan_strings(&cursor, &options, MAX_VALUE_BYTES) {
                Ok(page) => page.map_err(fail)?,
                Err(error) => return report_io_error(&error),
            };
            let now_ms = WallClock::default().unix_us() / 1000;
            let strings = page.strings.iter().filter(|string| string.value.len() < MAX_VALUE_BYTES);
            let records =
                strings.filter_map(|string| LockRecord::from_value(&string.key, &string.value, string.ttl_ms));
            for record in records.filter(is_selected) {
                let hold = (record.key.clone(), record.owner.clone(), record.kind.clone());
                let holding = masters_by_hold.entry(hold).or_default();
                holding.insert(master);
                if holding.len() == masters.required_votes
                    && visited.insert(record.key.clone())
                    && let Err(error) = visit(&record, now_ms)
                {
                    return report_io_error(&error);
                }
            }
            next = page.next;
        }
    }
    Ok(())
}

/// A closed pipe, as with `| head`, is not a failure.
fn report_io_error(error: &io::Error) -> Outcome {
    if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(fail(error)) }
}
