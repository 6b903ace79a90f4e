//! Verifies the hash chain of an audit log.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::chain::{GENESIS_HASH, HashChainLink, is_audit_record_prefix};
use lockgate_config::text_file;
use lockgate_core::text;

/// The result of verifying an audit log.
#[derive(Debug, PartialEq, Eq)]
pub enum AuditChainStatus {
    /// Nothing is missing between the first line, numbered `first_seq`, and the last. Truncation after that line can be detected only by
    /// comparing `last_hash` with a copy stored elsewhere.
    Intact { lines: u64, first_seq: u64, last_hash: String },
    /// The audit log has no lines.
    Empty,
    /// The chain is broken at `line`, counted from 1.
    Broken { file: PathBuf, line: u64, reason: ChainBreak },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainBreak {
    #[error("the line is incomplete")]
    Incomplete,
    #[error("the line is not an audit record")]
    NotARecord,
    #[error(
        "the line is not an audit record: it has a zero byte, as in a damaged file or in UTF-16 without a byte-order mark"
    )]
    ZeroByte,
    #[error("lines are missing before it")]
    LinesMissing,
    #[error("the line before it was changed")]
    PreviousChanged,
    #[error("it is marked as the first record, but is not")]
    NotFirst,
}

/// Verifies the chain across all files. They are read in the order in which they were written, regardless of the order of `paths`.
pub fn verify_audit_chain(paths: &[PathBuf]) -> Result<AuditChainStatus, (PathBuf, io::Error)> {
    let mut files = Vec::new();
    for path in paths {
        let first = first_seq_in_file(path).map_err(|error| (path.clone(), error))?;
        files.push((first.unwrap_or(u64::MAX), path));
    }
    files.sort();
    let mut lines = 0;
    let mut last = None;
    for (_, path) in &files {
        let failed = |error| (path.to_path_buf(), error);
        for line in read_lines(path).map_err(failed)? {
            let (number, line) = line.map_err(failed)?;
            match verify_chain_link(&line, last.as_ref()) {
                Ok(link) => last = Some(link),
                Err(reason) => return Ok(AuditChainStatus::Broken { file: path.to_path_buf(), line: number, reason }),
            }
            lines += 1;
        }
    }
    let Some(HashChainLink { seq, hash }) = last else { return Ok(AuditChainStatus::Empty) };
    Ok(AuditChainStatus::Intact { lines, first_seq: seq - (lines - 1), last_hash: hash })
}

/// Returns the non-blank lines with their line numbers. Encoding, line endings and indentation are normalized, so that a log that was
/// copied through Windows still verifies.
fn read_lines(path: &Path) -> io::Result<impl Iterator<Item = io::Result<(u64, Vec<u8>)>>> {
    let lines = (1..)
        .zip(text_file::read_lines(File::open(path)?))
        .map(|(number, line)| Ok((number, text::strip_bom(&line?).trim_ascii().to_vec())));
    Ok(lines.filter(|line| !matches!(line, Ok((_, line)) if line.is_empty())))
}

fn first_seq_in_file(path: &Path) -> io::Result<Option<u64>> {
    let first = read_lines(path)?.next().transpose()?;
    Ok(first.and_then(|(_, line)| HashChainLink::parse(&line)).map(|(link, _)| link.seq))
}

fn verify_chain_link(line: &[u8], before: Option<&HashChainLink>) -> Result<HashChainLink, ChainBreak> {
    let is_truncated = is_audit_record_prefix(line) && !line.ends_with(b"}");
    let unreadable = if is_truncated {
        ChainBreak::Incomplete
    } else if line.contains(&0) {
        ChainBreak::ZeroByte
    } else {
        ChainBreak::NotARecord
    };
    let (link, prev) = HashChainLink::parse(line).ok_or(unreadable)?;
    match before {
        Some(before) if link.seq != before.seq + 1 => Err(ChainBreak::LinesMissing),
        Some(before) if prev != before.hash => Err(ChainBreak::PreviousChanged),
        None if (link.seq == 1) != (prev == GENESIS_HASH) => Err(ChainBreak::NotFirst),
        _ => Ok(link),
    }
}
