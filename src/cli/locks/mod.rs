//! `lockgate locks`: lists, exports, imports and force-releases locks directly on the upstream. Needs no running Lockgate.

mod record;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, Write};
use std::process::ExitCode;
use std::sync::Arc;

use super::table::{table, text, time};
use super::upstream::{Direct, LockMasters, run};
use super::{FAILURE, print};
use crate::commands::glob;
use crate::config::{Config, Sources};
use crate::coordinator::Rules;
use crate::domain::{LockKey, OwnerId, WallClock};
use crate::protocol::frame::{Value, decode};
use crate::store::import::{Import, Imported};
use crate::store::{Outcome, Store, Times, companion};
use crate::text::{self, escape, escape_json, print_error};
use crate::upstream::url::Upstream;
use record::{LockKind, Record};

/// The `COUNT` of each `SCAN` call.
const PAGE: &str = "1000";
/// A value of this many bytes or more is data, not a lock, and is not read in full.
const VALUE_MAX: usize = 64 << 10;
/// The inclusive end offset for `GETRANGE`.
const VALUE_END: &[u8] = b"65535";
/// Maximum characters in a table cell.
const CELL: usize = 60;

/// Selects locks by key pattern and owner.
#[derive(Debug, Default)]
pub(super) struct LockFilter {
    /// Keys that match this glob, as in `KEYS`.
    pub pattern: Option<String>,
    /// Locks of this owner.
    pub owner: Option<String>,
}

/// `locks list`: a table, or with `as_json` the lines of `export`.
pub(super) fn list(sources: &Sources, wanted: &LockFilter, as_json: bool) -> ExitCode {
    if as_json {
        return export(sources, wanted);
    }
    let mut rows = Vec::new();
    let told = each(sources, wanted, |record, now_ms| {
        let (fence, level, held, meta) = match &record.kind {
            LockKind::Plain => Default::default(),
            LockKind::Long { fence, level, acquired_at_ms, meta } => {
                let held = acquired_at_ms.map(|at| time(now_ms.saturating_sub(at)));
                let fence = fence.map(|fence| fence.0.to_string());
                (fence.unwrap_or_default(), level.name(), held.unwrap_or_default(), text(meta, CELL))
            }
        };
        let left = record.ttl_ms.map_or("never".to_owned(), time);
        rows.push(vec![text(&record.key, CELL), text(&record.owner, CELL), fence, level.into(), held, left, meta]);
        Ok(())
    });
    rows.sort();
    if told == ExitCode::SUCCESS {
        return print(&table(&["KEY", "OWNER", "FENCE", "PRIORITY", "HELD", "EXPIRES", "META"], &[2], &rows));
    }
    told
}

/// `locks export`: prints one line of JSON per lock.
pub(super) fn export(sources: &Sources, wanted: &LockFilter) -> ExitCode {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let told = each(sources, wanted, |record, _| writeln!(out, "{}", escape_json(&record.to_json().to_string())));
    match out.flush() {
        Ok(()) => told,
        Err(error) => failed(&error),
    }
}

/// `locks import`: reads the format that `export` writes. Existing keys are skipped.
pub(super) fn import(sources: &Sources) -> ExitCode {
    let (_, masters) = match writable(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    let store = store(&masters);
    let (mut written, mut skipped, mut wrong) = (0, 0, 0);
    let input = match text::decode(io::stdin().lock()) {
        Ok(input) => input,
        Err(error) => return failed(&io::Error::other(format!("cannot read standard input: {error}"))),
    };
    for (at, line) in input.split(b'\n').enumerate() {
        let line = match line.as_deref().map(|line| text::strip_bom(line).trim_ascii()) {
            Ok([] | [b'#', ..] | [b'/', b'/', ..]) => continue,
            Ok(line) => str::from_utf8(line),
            Err(error) => return failed(error),
        };
        let line = line
            .map_err(|_| "is not UTF-8; save the file as UTF-8, and write other bytes as {\"base64\": …}".to_owned());
        let outcome = line.and_then(Record::of_json).and_then(|record| {
            let done = written_by(&store, masters.of(&record.key), &record)?;
            Ok((record, done))
        });
        match outcome {
            Ok((_, Imported::Written(_))) => written += 1,
            Ok((record, Imported::Taken)) => {
                skipped += 1;
                print_error(format_args!("line {}: '{}' already exists; skipped", at + 1, text(&record.key, CELL)));
            }
            Err(why) => {
                wrong += 1;
                print_error(format_args!("line {}: {why}", at + 1));
            }
        }
    }
    eprintln!("{written} written, {skipped} skipped, {wrong} failed");
    if skipped + wrong == 0 { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) }
}

fn written_by(store: &Store, direct: &Direct, record: &Record) -> Result<Imported, String> {
    if companion::is_own(&record.key) {
        return Err("has a key with the reserved prefix lockgate:".into());
    }
    let owner = &record.owner;
    let import = match &record.kind {
        LockKind::Plain => Import::Plain { value: owner, lease_ms: record.ttl_ms },
        LockKind::Long { fence, level, acquired_at_ms, meta } => {
            OwnerId::new(owner).ok_or("has an invalid owner: too long, or contains the byte 0x1F")?;
            let acquired_at_ms = acquired_at_ms.unwrap_or_else(|| WallClock::default().unix_us() / 1000);
            let lease_ms = record.ttl_ms.unwrap_or_default();
            Import::Long { owner, fence: *fence, level: *level, acquired_at_ms, meta, lease_ms }
        }
    };
    let key = LockKey::new(direct.db, &record.key);
    run(store.import(direct, &key, &import)).map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// `locks force`: releases each lock regardless of its holder, and hands it over to the next waiter.
pub(super) fn force(sources: &Sources, keys: &[String]) -> ExitCode {
    let (config, masters) = match writable(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    let (rules, store) = (Rules::of(&config.lock_keys), store(&masters));
    let mut is_fine = true;
    for name in keys {
        let direct = masters.of(name.as_bytes());
        let key = LockKey::new(direct.db, name.as_bytes());
        let sent_us = WallClock::default().unix_us();
        let times = Times { sent_us, knows_us: sent_us, left_over: None, stands: None };
        let is_rule_key = rules.find(name.as_bytes(), b"").is_some();
        let freed = match run(store.release(direct, &key, None, None, &[], times, is_rule_key)) {
            Ok(freed) => freed.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match freed {
            Ok(freed) if freed.outcome == Outcome::Released => {
                let owner = freed.taken.and_then(|value| Some(Record::of_value(name.as_bytes(), &value, None)?.owner));
                let owner = owner.map_or_else(|| "a pending grant".to_owned(), |owner| text(&owner, CELL));
                let next = if freed.handed.is_some() { "; the next waiter has it" } else { "" };
                print(&format!("{}: freed; {owner} held it{next}\n", escape(name)));
            }
            Ok(_) => drop(print(&format!("{}: not held\n", escape(name)))),
            Err(why) => {
                is_fine = false;
                print_error(format_args!("{name}: {why}"));
            }
        }
    }
    if is_fine { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) }
}

/// Connects to the upstream for writing. Rejects a quorum, where a write to a single master does not make a lock.
fn writable(sources: &Sources) -> Result<(Config, LockMasters), ExitCode> {
    let (config, masters) = LockMasters::open(sources)?;
    if matches!(config.upstream, Upstream::Quorum(_)) {
        print_error("not supported on a quorum; send LOCK.FORCE or LOCK.ACQUIRE to a running Lockgate");
        return Err(ExitCode::from(FAILURE));
    }
    Ok((config, masters))
}

/// A store that writes under a node ID that no running node uses.
fn store(masters: &LockMasters) -> Store {
    Store::new(Arc::from("lockgate-locks"), WallClock::default(), 60_000).with_layout(masters.layout())
}

/// Calls `visit` for every lock in the database: values in the `LOCK.*` format, and strings whose key matches a rule.
fn each(sources: &Sources, wanted: &LockFilter, mut tell: impl FnMut(&Record, u64) -> io::Result<()>) -> ExitCode {
    let (config, masters) = match LockMasters::open(sources) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    let rules = Rules::of(&config.lock_keys);
    let is_wanted = |record: &Record| {
        let is_lock = matches!(record.kind, LockKind::Long { .. }) || rules.find(&record.key, b"").is_some();
        let is_theirs = wanted.owner.as_ref().is_none_or(|owner| owner.as_bytes() == record.owner);
        is_lock && is_theirs && wanted.pattern.as_ref().is_none_or(|glob| glob::matches(glob.as_bytes(), &record.key))
    };
    let (mut seen, mut told) = (HoldsSeen::default(), HashSet::new());
    for (at, direct) in masters.all.iter().enumerate() {
        let mut cursor = b"0".to_vec();
        loop {
            let page = match page_from(direct, &cursor, wanted.pattern.as_deref()) {
                Ok(page) => page,
                Err(error) => return failed(&error),
            };
            let now_ms = WallClock::default().unix_us() / 1000;
            for record in page.records.iter().filter(|record| is_wanted(record)) {
                // A key whose holder changes during the scan may be seen twice.
                if seen.is_on(record, at) == masters.most
                    && told.insert(record.key.clone())
                    && let Err(error) = tell(record, now_ms)
                {
                    return failed(&error);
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
type SeenHold = (Vec<u8>, Vec<u8>, LockKind);

/// For each hold, the number of masters that have it and the index of the last one.
#[derive(Default)]
struct HoldsSeen(HashMap<SeenHold, (usize, usize)>);

impl HoldsSeen {
    /// Records that `master` has this hold. Returns how many masters have it, or 0 for a duplicate from the same master, which `SCAN`
    /// allows.
    fn is_on(&mut self, record: &Record, master: usize) -> usize {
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
    records: Vec<Record>,
}

/// Reads one `SCAN` page with its values. `pattern` only reduces traffic; the caller still applies the filter.
fn page_from(direct: &Direct, cursor: &[u8], pattern: Option<&str>) -> io::Result<RecordPage> {
    let mut words: Vec<&[u8]> = vec![b"SCAN", cursor, b"COUNT", PAGE.as_bytes(), b"TYPE", b"string"];
    words.extend(pattern.iter().flat_map(|pattern| [&b"MATCH"[..], pattern.as_bytes()]));
    let reply = direct.ask(&words)?;
    let (next, keys) = match decode(&reply).map_err(io::Error::other)? {
        Value::Array(parts) => match parts.as_slice() {
            [next, Value::Array(keys)] => {
                let keys = keys.iter().filter_map(Value::as_bytes).filter(|key| !companion::is_own(key));
                (next.as_bytes().unwrap_or(b"0").to_vec(), keys.map(<[u8]>::to_vec).collect::<Vec<_>>())
            }
            _ => return Err(io::Error::other("unexpected reply to SCAN")),
        },
        Value::Error(line) => return Err(io::Error::other(String::from_utf8_lossy(line).into_owned())),
        _ => return Err(io::Error::other("unexpected reply to SCAN")),
    };
    let asked: Vec<Vec<&[u8]>> =
        keys.iter().flat_map(|key| [vec![&b"GETRANGE"[..], key, b"0", VALUE_END], vec![&b"PTTL"[..], key]]).collect();
    let told = direct.ask_all(&asked)?;
    let mut records = Vec::new();
    for (key, told) in keys.iter().zip(told.chunks_exact(2)) {
        // The key may have been deleted or changed its type since the scan.
        if let (Ok(Value::Bulk(value)), Ok(Value::Integer(left))) = (decode(&told[0]), decode(&told[1]))
            && left != -2
            && value.len() < VALUE_MAX
        {
            records.extend(Record::of_value(key, value, u64::try_from(left).ok()));
        }
    }
    Ok(RecordPage { next, records })
}

fn failed(error: &io::Error) -> ExitCode {
    // A closed pipe, as with `| head`, is not a failure.
    if error.kind() == io::ErrorKind::BrokenPipe {
        return ExitCode::SUCCESS;
    }
    print_error(error);
    ExitCode::from(FAILURE)
}
