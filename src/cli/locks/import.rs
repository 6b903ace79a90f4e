//! `lockgate locks import`: creates locks from JSON lines.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

use super::listing::{report_io_error, table_cell};
use super::record::{LockKind, LockRecord};
use crate::cli::output::{CliResult, EXIT_FAILURE, fail};
use crate::cli::table::now_ms;
use anyhow::{Context, bail};
use lockgate_config::{LimitsConfig, text_file};
use lockgate_core::domain::OwnerId;
use lockgate_core::text;
use lockgate_store::companion;
use lockgate_telemetry::log::print_error;

/// A node that runs `LOCK.IMPORT`.
pub(super) trait Importer {
    /// Returns whether the lock was written. The outer error ends the import, and the inner one is the node's error reply.
    async fn import(&mut self, command: &[&[u8]]) -> CliResult<Result<bool, String>>;
}

/// Reads the lines that `export` writes. Existing keys are skipped.
pub(super) async fn import_locks(input: Box<dyn Read>, node: &mut impl Importer, limits: &LimitsConfig) -> CliResult {
    let mut written = 0;
    let mut skipped = 0;
    let mut failed_count = 0;
    for (at, line) in text_file::read_lines(input).enumerate() {
        let line = match line.as_deref().map(|line| text::strip_bom(line).trim_ascii()) {
            Ok([] | [b'#', ..] | [b'/', b'/', ..]) => continue,
            Ok(line) => str::from_utf8(line),
            Err(error) => return report_io_error(error),
        };
        let line = line
            .context("is not UTF-8 or valid UTF-16; save the file as UTF-8, and write other bytes as {\"base64\": …}");
        let outcome = match line.and_then(LockRecord::from_json).and_then(|record| to_command(record, limits)) {
            Ok(command) => {
                let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
                node.import(&args).await?.map(|is_written| (!is_written).then(|| table_cell(args[1])))
            }
            Err(reason) => Err(reason.to_string()),
        };
        match outcome {
            Ok(None) => written += 1,
            Ok(Some(key)) => {
                skipped += 1;
                print_error(format_args!("line {}: '{key}' already exists; skipped", at + 1));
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

/// Opens `file`, or else standard input.
pub(super) fn open_input(file: Option<&Path>) -> CliResult<Box<dyn Read>> {
    match file.filter(|file| *file != Path::new("-")) {
        Some(file) => File::open(file).map(|file| Box::new(file) as _).map_err(|error| {
            fail(format!("cannot read {} ({error}); check the path and its permissions", file.display()))
        }),
        None => Ok(Box::new(io::stdin().lock())),
    }
}

fn to_command(record: LockRecord, limits: &LimitsConfig) -> anyhow::Result<Vec<Vec<u8>>> {
    record.check_limits(limits, now_ms())?;
    if companion::is_reserved_key(&record.key) {
        bail!("has a key with the reserved prefix lockgate:");
    }
    let mut command = vec![b"LOCK.IMPORT".to_vec(), record.key, record.owner.clone()];
    let mut numbers = vec![("TTL", record.ttl_ms)];
    match record.kind {
        LockKind::SetNx => command.push(b"PLAIN".to_vec()),
        LockKind::Fenced { fence, level, acquired_at_ms, meta, mode } => {
            OwnerId::new(&record.owner).context("has an owner with the byte 0x1F")?;
            if lockgate_core::recovery::is_snapshot(&record.owner) {
                bail!("has an owner that begins with a zero byte and lockgate:");
            }
            command.extend([b"PRIORITY".to_vec(), level.name().into(), b"META".to_vec(), meta]);
            command.extend((!mode.is_exclusive() && mode.limit().is_none()).then(|| b"SHARED".to_vec()));
            numbers.extend([("FENCE", fence.map(|fence| fence.0)), ("SINCE", acquired_at_ms), ("LIMIT", mode.limit())]);
            numbers.push(("PERMITS", mode.limit().map(|_| mode.permits())));
        }
    }
    let options =
        numbers.into_iter().filter_map(|(name, number)| Some([name.into(), number?.to_string().into_bytes()]));
    command.extend(options.flatten());
    Ok(command)
}
