//! `lockgate locks import`: creates locks from JSON lines.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

use super::listing::{report_io_error, table_cell};
use super::record::{LockKind, LockRecord};
use crate::cli::output::{CliResult, EXIT_FAILURE, fail};
use crate::cli::table::now_ms;
use crate::cli::upstream::{MasterConnections, block_on};
use anyhow::{Context, bail};
use lockgate_config::{LimitsConfig, text_file};
use lockgate_core::domain::{LockKey, OwnerId};
use lockgate_core::text;
use lockgate_store::Store;
use lockgate_store::companion;
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::unlisted::announce_import;
use lockgate_telemetry::log::print_error;
use lockgate_upstream::call::caller::CustomLink;

/// Reads the lines that `export` writes, from `file` or else from standard input. Existing keys are skipped.
pub(super) fn import_locks(
    file: Option<&Path>,
    masters: &MasterConnections,
    is_cluster: bool,
    limits: &LimitsConfig,
) -> CliResult {
    let store = masters.lock_store(is_cluster).map_err(fail)?;
    let mut written = 0;
    let mut skipped = 0;
    let mut failed_count = 0;
    let mut longest_native_lease_ms = None;
    let mut is_announced = true;
    for (at, line) in text_file::read_lines(open_input(file)?).enumerate() {
        let line = match line.as_deref().map(|line| text::strip_bom(line).trim_ascii()) {
            Ok([] | [b'#', ..] | [b'/', b'/', ..]) => continue,
            Ok(line) => str::from_utf8(line),
            Err(error) => return report_io_error(error),
        };
        let line = line
            .context("is not UTF-8 or valid UTF-16; save the file as UTF-8, and write other bytes as {\"base64\": …}");
        let import = |record: LockRecord| {
            record.check_limits(limits, now_ms())?;
            let outcome = import_record(&store, masters, &record)?;
            if matches!((&outcome, &record.kind), (ImportOutcome::Written(_), LockKind::Fenced { .. })) {
                longest_native_lease_ms = longest_native_lease_ms.max(record.ttl_ms);
            }
            Ok((outcome, record.key))
        };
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
    if let Some(lease_ms) = longest_native_lease_ms
        && let Err(error) =
            block_on(announce_import(&masters.master_for_key(companion::IMPORTED_KEY).caller(), now_ms(), lease_ms))
    {
        is_announced = false;
        print_error(format_args!(
            "the nodes could not be told about the import ({error}); they list only the locks that match a rule"
        ));
    }
    eprintln!("{written} written, {skipped} skipped, {failed_count} failed");
    if skipped + failed_count == 0 && is_announced { Ok(()) } else { Err(ExitCode::from(EXIT_FAILURE)) }
}

fn open_input(file: Option<&Path>) -> CliResult<Box<dyn Read>> {
    match file.filter(|file| *file != Path::new("-")) {
        Some(file) => File::open(file).map(|file| Box::new(file) as _).map_err(|error| {
            fail(format!("cannot read {} ({error}); check the path and its permissions", file.display()))
        }),
        None => Ok(Box::new(io::stdin().lock())),
    }
}

fn import_record(store: &Store, masters: &MasterConnections, record: &LockRecord) -> anyhow::Result<ImportOutcome> {
    if companion::is_reserved_key(&record.key) {
        bail!("has a key with the reserved prefix lockgate:");
    }
    let owner = &record.owner;
    let import = match &record.kind {
        LockKind::SetNx => ImportedLock::SetNx { value: owner, lease_ms: record.ttl_ms },
        LockKind::Fenced { fence, level, acquired_at_ms, meta, mode } => {
            OwnerId::new(owner).context("has an owner with the byte 0x1F")?;
            if lockgate_core::recovery::is_snapshot(owner) {
                bail!("has an owner that begins with a zero byte and lockgate:");
            }
            let acquired_at_ms = acquired_at_ms.unwrap_or_else(now_ms);
            let lease_ms = record.ttl_ms.unwrap_or_default();
            ImportedLock::Fenced { owner, fence: *fence, level: *level, mode: *mode, acquired_at_ms, meta, lease_ms }
        }
    };
    let connection = masters.master_for_key(&record.key);
    block_on(store.import(&connection.caller(), &LockKey::new(connection.db, &record.key), &import))
}
