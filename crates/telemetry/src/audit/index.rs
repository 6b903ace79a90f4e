//! Knows the keys and times in each block of the audit log and its rotated files, so that a search reads only the blocks that it needs.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use lockgate_core::hash::stable_hash;
use parking_lot::Mutex;

use super::file::archive_path;
use super::line::{AuditField, AuditLine};

const BLOCK_BYTES: u64 = 128 << 10;

/// The inode and a hash of the first line. A rotation keeps both, and a new file can reuse the inode of a deleted one.
type FileId = (u64, u64);

/// What some consecutive lines contain.
#[derive(Debug, Clone, Default)]
struct Summary {
    bytes: Range<u64>,
    /// The earliest and the latest time. Lines are not quite in order, because an expiry is noticed late.
    unix_ms: Option<(u64, u64)>,
    /// The lower halves, sorted.
    key_hashes: Vec<u32>,
    has_gap: bool,
}

/// A part of the log, which can be read even after its file has been rotated away.
pub struct AuditBlock {
    file: Arc<File>,
    summary: Arc<Summary>,
    pub earliest_ms: u64,
    pub latest_ms: u64,
}

impl AuditBlock {
    /// Takes the [`name_hash`](super::name_hash) of a key.
    pub fn may_have_key(&self, hash: u64) -> bool {
        self.summary.key_hashes.binary_search(&(hash as u32)).is_ok()
    }

    /// Whether records were dropped here, because they could not be written.
    pub fn has_gap(&self) -> bool {
        self.summary.has_gap
    }

    /// Passes the lines to `visit`, the last written first. Blocks.
    pub fn read(&self, visit: impl FnMut(AuditLine<'_>)) -> io::Result<()> {
        let Range { start, end } = self.summary.bytes;
        let mut text = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut text, start)?;
        let mut line_end = text.len();
        let starts = memchr::memrchr_iter(b'\n', &text).map(|at| at + 1).chain([0]);
        starts.map(|start| AuditLine(&text[start..std::mem::replace(&mut line_end, start)])).for_each(visit);
        Ok(())
    }
}

pub struct AuditIndex {
    path: PathBuf,
    files: Mutex<HashMap<FileId, Vec<Arc<Summary>>>>,
}

impl AuditIndex {
    pub fn new(path: PathBuf) -> Self {
        AuditIndex { path, files: Mutex::default() }
    }

    /// Indexes what is new, and returns all blocks, the last written first. Blocks. After a `TimedOut`, the next call goes on from there.
    pub fn update(&self, deadline: Instant) -> io::Result<Vec<AuditBlock>> {
        let mut indexed = self.files.try_lock_until(deadline).ok_or(io::ErrorKind::TimedOut)?;
        let files = self.open_files()?;
        indexed.retain(|id, _| files.iter().any(|(open, _)| open == id));
        let mut blocks = Vec::new();
        for (id, file) in files {
            let summaries = indexed.entry(id).or_default();
            index_new_lines(&file, summaries, deadline)?;
            let file = Arc::new(file);
            blocks.extend(summaries.iter().rev().filter_map(|summary| {
                let (earliest_ms, latest_ms) = summary.unix_ms?;
                Some(AuditBlock { file: file.clone(), summary: summary.clone(), earliest_ms, latest_ms })
            }));
        }
        Ok(blocks)
    }

    /// Newest first. A rotation that is under way leaves one number unused, and can show a file under two names.
    fn open_files(&self) -> io::Result<Vec<(FileId, File)>> {
        let mut files = Vec::<(FileId, File)>::new();
        let mut is_previous_missing = false;
        for path in [self.path.clone()].into_iter().chain((1..).map(|number| archive_path(&self.path, number))) {
            let file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    if std::mem::replace(&mut is_previous_missing, true) {
                        break;
                    }
                    continue;
                }
                file => file?,
            };
            is_previous_missing = false;
            let mut start = [0; 1024];
            let len = file.read_at(&mut start, 0)?;
            let first_line = &start[..memchr::memchr(b'\n', &start).unwrap_or(len)];
            let id = (file.metadata()?.ino(), stable_hash(&[first_line]));
            if files.iter().all(|(known, _)| *known != id) {
                files.push((id, file));
            }
        }
        Ok(files)
    }
}

/// A last line that has no end yet is left for the next call.
fn index_new_lines(file: &File, summaries: &mut Vec<Arc<Summary>>, deadline: Instant) -> io::Result<()> {
    let len = file.metadata()?.len();
    // A failed write is cut off again.
    summaries.retain(|summary| summary.bytes.end <= len);
    let mut end = summaries.last().map_or(0, |last| last.bytes.end);
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    reader.seek(SeekFrom::Start(end))?;
    while end < len {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let unfilled = summaries.pop_if(|last| last.bytes.end - last.bytes.start < BLOCK_BYTES);
        let mut summary = unfilled.map_or(Summary { bytes: end..end, ..Summary::default() }, Arc::unwrap_or_clone);
        let mut has_more = true;
        while has_more && summary.bytes.end - summary.bytes.start < BLOCK_BYTES {
            line.clear();
            reader.read_until(b'\n', &mut line)?;
            has_more = line.ends_with(b"\n");
            if has_more {
                summary.add(AuditLine(&line));
            }
        }
        summary.key_hashes.sort_unstable();
        summary.key_hashes.dedup();
        summary.key_hashes.shrink_to_fit();
        end = if has_more { summary.bytes.end } else { len };
        summaries.push(Arc::new(summary));
    }
    Ok(())
}

impl Summary {
    fn add(&mut self, line: AuditLine<'_>) {
        self.bytes.end += line.0.len() as u64;
        self.key_hashes.extend(line.key_hash().map(|hash| hash as u32));
        match line.number(AuditField::AtMs) {
            Some(at) => self.unix_ms = Some(self.unix_ms.map_or((at, at), |(from, to)| (from.min(at), to.max(at)))),
            None => self.has_gap |= line.event() == Some(b"audit_gap"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::ops::RangeInclusive;
    use std::time::Duration;

    use super::*;
    use crate::audit::name_hash;

    fn lines(times: RangeInclusive<u64>) -> String {
        let padding = "x".repeat(999);
        times.map(|at| format!("{{\"key\":\"k{}\",\"owner\":\"{padding}\",\"at_ms\":{at}}}\n", at / 500)).collect()
    }

    /// The times of all records, and the number of blocks that have the key `k1`.
    fn read(index: &AuditIndex) -> (Vec<u64>, usize) {
        let blocks = index.update(Instant::now() + Duration::from_secs(600)).unwrap();
        let mut times = Vec::new();
        blocks.iter().for_each(|block| block.read(|line| times.extend(line.number(AuditField::AtMs))).unwrap());
        (times, blocks.iter().filter(|block| block.may_have_key(name_hash(b"k1"))).count())
    }

    #[test]
    fn every_record_is_found_across_blocks_rotations_and_damaged_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let index = AuditIndex::new(path.clone());
        std::fs::write(archive_path(&path, 1), lines(1..=3000) + &"y".repeat(1 << 20) + "\n").unwrap();
        std::fs::write(&path, lines(3001..=3010) + "{\"key\":\"1\",\"at_ms\":30").unwrap();
        assert_eq!(read(&index), (Vec::from_iter((1..=3010).rev()), 5));
        File::options().append(true).open(&path).unwrap().write_all(b"11}\n").unwrap();
        std::fs::rename(&path, archive_path(&path, 1)).unwrap();
        std::fs::write(&path, lines(3012..=3300)).unwrap();
        assert_eq!(read(&index), (Vec::from_iter((3001..=3300).rev()), 0));
    }
}
