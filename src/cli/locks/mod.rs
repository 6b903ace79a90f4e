//! `lockgate locks`: lists, exports, imports and force-releases locks directly on the upstream. Needs no running Lockgate.

mod record;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, Write};
use std::process::ExitCode;
use std::sync::Arc;

use super::table::{escape_truncated, format_duration_ms, format_table};
use super::upstream::{DirectConnection, LockMasters, block_on};
use super::{EXIT_FAILURE, print};
use lockgate_config::text_file;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, ConfigSources};
use lockgate_core::domain::{LockKey, OwnerId, WallClock};
use lockgate_core::text::{self, escape, escape_json};
use lockgate_engine::Rules;
use lockgate_resp::commands::glob;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::{HoldOutcome, ScriptContext, Store, companion};
use lockgate_telemetry::log::print_error;
use record::{LockKind, LockRecord};

/// The `COUNT` of each `SCAN` call.
const SCAN_COUNT: &str = "1000";
/// A value of this many bytes or more is data, not a lock, and is not read in full.
const MAX_VALUE_BYTES: usize = 64 << 10;
/// The inclusive end offset for `GETRANGE`.
const VALUE_END_OFFSET: &[u8] = b"65535";
/// Maximum characters in a table cell.
const MAX_CELL_CHARS: usize = 60;

/// Selects locks by key pattern and owner.
#[derive(Debug, Default)]
pub(super) struct LockFilter {
    /// Keys that match this glob, as in `KEYS`.
    pub pattern: Option<String>,
    /// Locks of this owner.
    pub owner: Option<String>,
}

/// `locks list`: a table, or with `as_json` the lines of `export`.
pub(super) fn list(sources: &ConfigSources, filter: &LockFilter, as_json: bool) -> ExitCode {
    if as_json {
        return export(sources, filter);
    }
    let mut rows = Vec::new();
    let status = for_each_lock(sources, filter, |record, now_ms| {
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
    });
    rows.sort();
    if status == ExitCode::SUCCESS {
        return print(&format_table(&["KEY", "OWNER", "FENCE", "PRIORITY", "HELD", "EXPIRES", "META"], &[2], &rows));
    }
    status
}

/// `locks export`: prints one line of JSON per lock.
pub(super) fn export(sources: &ConfigSources, filter: &LockFilter) -> ExitCode {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let status =
        for_each_lock(sources, filter, |record, _| writeln!(out, "{}", escape_json(&record.to_json().to_string())));
    match out.flush() {
        Ok(()) => status,
        Err(error) => report_io_error(&error),
    }
}

/// `locks import`: reads the format that `export` writes. Existing keys are skipped.
pub(super) fn import(sources: &ConfigSources) -> ExitCode {
    let (_, masters) = match connect_for_writing(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    let store = store(&masters);
    let (mut written, mut skipped, mut failed_count) = (0, 0, 0);
    let input = match text_file::decode(io::stdin().lock()) {
        Ok(input) => input,
        Err(error) => return report_io_error(&io::Error::other(format!("cannot read standard input: {error}"))),
    };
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
    if skipped + failed_count == 0 { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILURE) }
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
pub(super) fn force(sources: &ConfigSources, keys: &[String]) -> ExitCode {
    let (config, masters) = match connect_for_writing(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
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
                print(&format!("{}: freed; {owner} held it{next}\n", escape(name)));
            }
            Ok(_) => drop(print(&format!("{}: not held\n", escape(name)))),
            Err(reason) => {
                all_succeeded = false;
                print_error(format_args!("{name}: {reason}"));
            }
        }
    }
    if all_succeeded { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILURE) }
}

/// Connects to the upstream for writing. Rejects a quorum, where a write to a single master does not make a lock.
fn connect_for_writing(sources: &ConfigSources) -> Result<(Config, LockMasters), ExitCode> {
    let (config, masters) = LockMasters::open(sources)?;
    if matches!(config.upstream, Upstream::Quorum(_)) {
        print_error("not supported on a quorum; send LOCK.FORCE or LOCK.ACQUIRE to a running Lockgate");
        return Err(ExitCode::from(EXIT_FAILURE));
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
) -> ExitCode {
    let (config, masters) = match LockMasters::open(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    let rules = Rules::of(&config.lock_keys);
    let is_selected = |record: &LockRecord| {
        let is_lock = matches!(record.kind, LockKind::Fenced { .. }) || rules.find(&record.key, b"").is_some();
        let owner_matches = filter.owner.as_ref().is_none_or(|owner| owner.as_bytes() == record.owner);
        is_lock
            && owner_matches
            && filter.pattern.as_ref().is_none_or(|glob| glob::matches(glob.as_bytes(), &record.key))
    };
    let (mut seen, mut visited) = (HoldCounts::default(), HashSet::new());
    for (at, connection) in masters.connections.iter().enumerate() {
        let mut cursor = b"0".to_vec();
        loop {
            let page = match scan_page(connection, &cursor, filter.pattern.as_deref()) {
                Ok(page) => page,
                Err(error) => return report_io_error(&error),
            };
            let now_ms = WallClock::default().unix_us() / 1000;
            for record in page.records.iter().filter(|record| is_selected(record)) {
                // A key whose holder changes during the scan may be seen twice.
                if seen.record(record, at) == masters.required_votes
                    && visited.insert(record.key.clone())
                    && let Err(error) = visit(record, now_ms)
                {
                    return report_io_error(&error);
                }
            }
            if page.next == b"0" {
                break;
            }
            cursor = page.next;
        }
    }
    ExitCode::SUCCESS
}

/// Identifies a hold by key, owner and kind.
type HoldIdentity = (Vec<u8>, Vec<u8>, LockKind);

/// For each hold, the number of masters that have it and the index of the last one.
#[derive(Default)]
struct HoldCounts(HashMap<HoldIdentity, (usize, usize)>);

impl HoldCounts {
    /// Records that `master` has this hold. Returns how many masters have it, or 0 for a duplicate from the same master, which `SCAN`
    /// allows.
    fn record(&mut self, record: &LockRecord, master: usize) -> usize {
        let hold = (record.key.clone(), record.owner.clone(), record.kind.clone());
        match self.0.entry(hold) {
            Entry::Vacant(new) => new.insert((1, master)).0,
            Entry::Occupied(known) if known.get().1 == master => 0,
            Entry::Occupied(mut known) => {
                let (count, last) = known.get_mut();
                (*count, *last) = (*count + 1, master);
                *count
            }
        }
    }
}

struct RecordPage {
    next: Vec<u8>,
    records: Vec<LockRecord>,
}

/// Reads one `SCAN` page with its values. `pattern` only reduces traffic; the caller still applies the filter.
fn scan_page(connection: &DirectConnection, cursor: &[u8], pattern: Option<&str>) -> io::Result<RecordPage> {
    let mut args: Vec<&[u8]> = vec![b"SCAN", cursor, b"COUNT", SCAN_COUNT.as_bytes(), b"TYPE", b"string"];
    args.extend(pattern.iter().flat_map(|pattern| [&b"MATCH"[..], pattern.as_bytes()]));
    let reply = connection.query(&args)?;
    let (next, keys) = match decode(&reply).map_err(io::Error::other)? {
        Value::Array(parts) => match parts.as_slice() {
            [next, Value::Array(keys)] => {
                let keys = keys.iter().filter_map(Value::as_bytes).filter(|key| !companion::is_reserved(key));
                (next.as_bytes().unwrap_or(b"0").to_vec(), keys.map(<[u8]>::to_vec).collect::<Vec<_>>())
            }
            _ => return Err(io::Error::other("unexpected reply to SCAN")),
        },
        Value::Error(line) => return Err(io::Error::other(String::from_utf8_lossy(line).into_owned())),
        _ => return Err(io::Error::other("unexpected reply to SCAN")),
    };
    let commands: Vec<Vec<&[u8]>> = keys
        .iter()
        .flat_map(|key| [vec![&b"GETRANGE"[..], key, b"0", VALUE_END_OFFSET], vec![&b"PTTL"[..], key]])
        .collect();
    let replies = connection.pipeline(&commands)?;
    let mut records = Vec::new();
    for (key, replies) in keys.iter().zip(replies.chunks_exact(2)) {
        // The key may have been deleted or changed its type since the scan.
        if let (Ok(Value::Bulk(value)), Ok(Value::Integer(ttl_ms))) = (decode(&replies[0]), decode(&replies[1]))
            && ttl_ms != -2
            && value.len() < MAX_VALUE_BYTES
        {
            records.extend(LockRecord::from_value(key, value, u64::try_from(ttl_ms).ok()));
        }
    }
    Ok(RecordPage { next, records })
}

fn report_io_error(error: &io::Error) -> ExitCode {
    // A closed pipe, as with `| head`, is not a failure.
    if error.kind() == io::ErrorKind::BrokenPipe {
        return ExitCode::SUCCESS;
    }
    print_error(error);
    ExitCode::from(EXIT_FAILURE)
}
