//! Reads the audit log and its rotated files backwards.

use std::fs::File;
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use memchr::memmem::Finder;
use serde_json::Value;

use super::file::archive_path;

const BLOCK_BYTES: u64 = 1 << 20;
/// A record's time can be this much earlier than that of records written before it, as for an expiry.
const DISORDER_MS: u64 = 60_000;

pub struct AuditSearch<'a> {
    pub path: &'a Path,
    /// Lines without this text are skipped.
    pub text: &'a [u8],
    pub unix_ms: RangeInclusive<u64>,
    pub deadline: Instant,
}

impl AuditSearch<'_> {
    /// Passes the matching records to `visit`, the last written first. Blocks. Returns the time of the earliest record that it has reached.
    pub fn run(&self, mut visit: impl FnMut(Value) -> ControlFlow<()>) -> io::Result<Option<u64>> {
        let (wanted, time_field) = (Finder::new(self.text), Finder::new(b",\"at_ms\":"));
        let mut reached_ms = None;
        let mut visit_line = |line: &[u8]| {
            let Some(at_ms) = time_field.find(line).and_then(|at| parse_time(&line[at + time_field.needle().len()..]))
            else {
                return ControlFlow::Continue(());
            };
            reached_ms = Some(at_ms);
            match at_ms {
                _ if at_ms.saturating_add(DISORDER_MS) < *self.unix_ms.start() => ControlFlow::Break(()),
                _ if !self.unix_ms.contains(&at_ms) || wanted.find(line).is_none() => ControlFlow::Continue(()),
                _ => serde_json::from_slice(line).map_or(ControlFlow::Continue(()), &mut visit),
            }
        };
        for path in [self.path.to_owned()].into_iter().chain((1..).map(|number| archive_path(self.path, number))) {
            let file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                file => file?,
            };
            if self.read_lines(&file, &mut visit_line)?.is_break() {
                break;
            }
        }
        Ok(reached_ms)
    }

    fn read_lines(&self, file: &File, visit: &mut impl FnMut(&[u8]) -> ControlFlow<()>) -> io::Result<ControlFlow<()>> {
        let mut end = file.metadata()?.len();
        while end > 0 {
            let start = end.saturating_sub(BLOCK_BYTES);
            let mut block = vec![0; (end - start) as usize];
            file.read_exact_at(&mut block, start)?;
            let mut line_end = block.len();
            for line_start in memchr::memrchr_iter(b'\n', &block).map(|at| at + 1).chain((start == 0).then_some(0)) {
                if visit(&block[line_start..line_end]).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                line_end = line_start.saturating_sub(1);
            }
            if start > 0 && Instant::now() > self.deadline {
                return Ok(ControlFlow::Break(()));
            }
            // The block's first line is read again with the next one, unless it fills a whole block.
            end = if line_end == block.len() { start } else { start + line_end as u64 };
        }
        Ok(ControlFlow::Continue(()))
    }
}

fn parse_time(text: &[u8]) -> Option<u64> {
    lockgate_core::decimal::parse_decimal(&text[..text.iter().take_while(|byte| byte.is_ascii_digit()).count()])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn every_record_is_found_across_blocks_files_and_damaged_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        let lines = |times: RangeInclusive<u64>| {
            String::from_iter(times.map(|at| format!("{{\"key\":\"{}{}\",\"at_ms\":{at}}}\n", at % 2, "x".repeat(999))))
        };
        std::fs::write(archive_path(&path, 1), lines(1..=3000) + &"y".repeat(3 << 20) + "\n").unwrap();
        std::fs::write(&path, lines(3001..=3010) + "{\"key\":\"1\",\"at_ms\":3003").unwrap();
        let deadline = Instant::now() + Duration::from_secs(600);
        let mut found = Vec::new();
        let reached = AuditSearch { path: &path, text: b"\"key\":\"1", unix_ms: 2..=3005, deadline }.run(|record| {
            found.push(record["at_ms"].as_u64().unwrap());
            ControlFlow::Continue(())
        });
        assert_eq!((found, reached.unwrap()), (Vec::from_iter((3..=3005).rev().filter(|at| at % 2 == 1)), Some(1)));
    }
}
