//! Prints the locks of `locks list` and `locks export`.

use std::io::{self, BufWriter, StdoutLock, Write};

use super::record::{LockKind, LockRecord};
use crate::cli::fields::ClientIdentity;
use crate::cli::output::{CliResult, Gaps, fail, print};
use crate::cli::table::{escape_truncated, format_duration_ms, format_table, now_ms};
use lockgate_core::text::escape_json;

const MAX_TABLE_CELL_CHARS: usize = 60;
const COLUMNS: [&str; 7] = ["KEY", "OWNER", "FENCE", "PRIORITY", "HELD", "EXPIRES", "META"];
/// The columns that only a node can fill.
const NODE_COLUMNS: [&str; 2] = ["WAITERS", "CLIENT"];

/// A held lock. The fields after `record` are known only to a node.
#[derive(Clone)]
pub(super) struct ListedLock {
    pub record: LockRecord,
    pub acquired_at_ms: Option<u64>,
    pub waiters: u64,
    pub client: ClientIdentity,
    /// The owner is a part of the value, or its digest.
    pub has_owner_pointer: bool,
    /// The further holders of a library's hash or sorted set.
    pub other_owners: Vec<Vec<u8>>,
}

impl From<LockRecord> for ListedLock {
    fn from(record: LockRecord) -> Self {
        let acquired_at_ms = match record.kind {
            LockKind::Fenced { acquired_at_ms, .. } => acquired_at_ms,
            LockKind::SetNx => None,
        };
        ListedLock {
            record,
            acquired_at_ms,
            waiters: 0,
            client: ClientIdentity::default(),
            has_owner_pointer: false,
            other_owners: Vec::new(),
        }
    }
}

pub(super) type LockVisitor<'a> = &'a mut dyn FnMut(ListedLock) -> io::Result<()>;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum OutputFormat {
    Table,
    /// The JSON lines that `import` reads.
    Export,
    /// The same, with what a node knows besides.
    Json,
}

pub(super) struct LockPrinter {
    format: OutputFormat,
    has_node_columns: bool,
    rows: Vec<Vec<String>>,
    out: BufWriter<StdoutLock<'static>>,
}

impl LockPrinter {
    pub(super) fn new(format: OutputFormat, has_node_columns: bool) -> Self {
        LockPrinter { format, has_node_columns, rows: Vec::new(), out: BufWriter::new(io::stdout().lock()) }
    }

    /// Prints the locks that `list` passes to its visitor, and then fails if there may be others.
    pub(super) fn print_all(mut self, list: impl FnOnce(LockVisitor<'_>) -> CliResult<Gaps>) -> CliResult {
        let gaps = list(&mut |lock| self.add(&lock));
        if self.format != OutputFormat::Table {
            return self.out.flush().map_or_else(|error| report_io_error(&error), |()| gaps?.report());
        }
        let gaps = gaps?;
        self.rows.sort();
        let node_columns: &[&str] = if self.has_node_columns { &NODE_COLUMNS } else { &[] };
        print(&format_table(&[&COLUMNS, node_columns].concat(), &[2, 7], &self.rows))?;
        gaps.report()
    }

    fn add(&mut self, lock: &ListedLock) -> io::Result<()> {
        if self.format == OutputFormat::Table {
            let mut cells = table_cells(lock);
            cells.truncate(if self.has_node_columns { cells.len() } else { COLUMNS.len() });
            self.rows.push(cells);
            return Ok(());
        }
        let mut json = lock.record.to_json();
        if self.format == OutputFormat::Json {
            json["acquired_at"] = lock.acquired_at_ms.into();
            json["waiters"] = lock.waiters.into();
            lock.client.add_to_json(&mut json);
        }
        writeln!(self.out, "{}", escape_json(&json.to_string()))
    }
}

fn table_cells(ListedLock { record, acquired_at_ms, waiters, client, .. }: &ListedLock) -> Vec<String> {
    let [fence, level, meta] = match &record.kind {
        LockKind::SetNx => Default::default(),
        LockKind::Fenced { fence, level, meta, .. } => {
            [fence.map(|fence| fence.0.to_string()).unwrap_or_default(), level.name().to_owned(), table_cell(meta)]
        }
    };
    let held = acquired_at_ms.map(|at| format_duration_ms(now_ms().saturating_sub(at))).unwrap_or_default();
    let expires = record.ttl_ms.map_or("never".to_owned(), format_duration_ms);
    let share = match (record.mode().is_exclusive(), record.mode().limit()) {
        (true, _) => String::new(),
        (false, None) => " (shared)".to_owned(),
        (false, Some(limit)) => format!(" ({} of {limit})", record.mode().permits()),
    };
    let key = table_cell(&record.key);
    let owner = table_cell(&record.owner) + &share;
    vec![key, owner, fence, level, held, expires, meta, waiters.to_string(), table_cell(&client.describe())]
}

pub(super) fn table_cell(bytes: &[u8]) -> String {
    escape_truncated(bytes, MAX_TABLE_CELL_CHARS)
}

/// Prints `error` and fails, unless it is a broken pipe, as with `| head`.
pub(super) fn report_io_error(error: &io::Error) -> CliResult {
    if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(fail(error)) }
}
