//! Verifies the hash chain of an audit log.

use std::fs::File;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};

use super::chain::{ChainLink, NOTHING, may_begin};
use crate::text;

/// The result of verifying an audit log.
#[derive(Debug, PartialEq, Eq)]
pub enum ChainVerdict {
    /// Nothing is missing between the first and the last line.
    Whole {
        lines: u64,
        /// The sequence number of the first line. Earlier lines are not in these files.
        first: u64,
        /// The hash of the last line. Truncation after that line can be detected only by comparing with a hash stored elsewhere.
        last: String,
    },
    /// There are no lines.
    Empty,
    /// The chain is broken at this line.
    Broken {
        file: PathBuf,
        /// The line number, from 1.
        line: u64,
        why: &'static str,
    },
}

/// Verifies the chain across all files. They are read in the order in which they were written, regardless of the order of `paths`.
pub fn verify(paths: &[PathBuf]) -> Result<ChainVerdict, (PathBuf, io::Error)> {
    let mut files = Vec::new();
    for path in paths {
        let first = first_number(path).map_err(|error| (path.clone(), error))?;
        files.push((first.unwrap_or(u64::MAX), path));
    }
    files.sort();
    let (mut lines, mut first, mut last) = (0, 0, None::<ChainLink>);
    for (_, path) in files {
        for line in lines_of(path).map_err(|error| (path.clone(), error))? {
            let (number, line) = line.map_err(|error| (path.clone(), error))?;
            match follows(&line, last.as_ref()) {
                Ok(link) => {
                    if last.is_none() {
                        first = link.seq;
                    }
                    last = Some(link);
                }
                Err(why) => return Ok(ChainVerdict::Broken { file: path.clone(), line: number, why }),
            }
            lines += 1;
        }
    }
    Ok(last.map_or(ChainVerdict::Empty, |last| ChainVerdict::Whole { lines, first, last: last.hash }))
}

/// The lines that are not blank, with their numbers. Encoding, line ends and indentation are not part of a record, so a copy that
/// passed through Windows still verifies.
fn lines_of(path: &Path) -> io::Result<impl Iterator<Item = io::Result<(u64, Vec<u8>)>>> {
    let lines = (1..)
        .zip(text::decode(File::open(path)?)?.split(b'\n'))
        .map(|(number, line)| Ok((number, text::strip_bom(&line?).trim_ascii().to_vec())));
    Ok(lines.filter(|line| !matches!(line, Ok((_, line)) if line.is_empty())))
}

fn first_number(path: &Path) -> io::Result<Option<u64>> {
    let first = lines_of(path)?.next().transpose()?;
    Ok(first.and_then(|(_, line)| ChainLink::read(&line)).map(|(link, _)| link.seq))
}

fn follows(line: &[u8], before: Option<&ChainLink>) -> Result<ChainLink, &'static str> {
    let is_cut_off = may_begin(line) && !line.ends_with(b"}");
    let unreadable = if is_cut_off { "the line is incomplete" } else { "the line is not an audit record" };
    let (link, prev) = ChainLink::read(line).ok_or(unreadable)?;
    match before {
        Some(before) if link.seq != before.seq + 1 => Err("lines are missing before it"),
        Some(before) if prev != before.hash => Err("the line before it was changed"),
        None if (link.seq == 1) != (prev == NOTHING) => Err("it is marked as the first record, but is not"),
        _ => Ok(link),
    }
}
