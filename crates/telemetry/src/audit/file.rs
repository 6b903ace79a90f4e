//! The audit log file and its rotation: `audit.jsonl`, `audit.jsonl.1`, `audit.jsonl.2` …

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use nix::unistd::{AccessFlags, access};

use super::chain::{self, HashChainLink};

/// How many bytes at the end of a file are searched for its last line.
const TAIL_SEARCH_BYTES: u64 = 1 << 20;

/// An open audit log file, exclusively locked by this process.
pub(super) struct AuditFile {
    pub path: PathBuf,
    file: Flock<File>,
    /// The size of the file in bytes, not counting a partially written last line.
    length_bytes: u64,
    last_chain_link: HashChainLink,
    max_size_bytes: u64,
    max_archives: usize,
}

impl AuditFile {
    /// Opens the audit log and continues its hash chain from the last complete line. If the file is empty, uses the newest rotated file.
    pub fn open(path: &Path, max_size_bytes: u64, max_archives: usize) -> io::Result<AuditFile> {
        let mut file = open_and_lock_file(path)?;
        let AuditFileTail { complete_lines_bytes, last_chain_link, torn_line_bytes } =
            read_audit_tail(&mut file, path)?;
        // Cut off an incomplete last line. This is safe only now that the file is known to be an audit log.
        file.set_len(complete_lines_bytes)?;
        let mut opened = AuditFile {
            path: path.to_owned(),
            file,
            length_bytes: complete_lines_bytes,
            last_chain_link,
            max_size_bytes,
            max_archives,
        };
        if torn_line_bytes > 0 {
            opened.append(&mut VecDeque::from([chain::torn_line_audit_record(torn_line_bytes)]))?;
        }
        Ok(opened)
    }

    /// Writes `objects` as chained lines and removes those that were written. After an error, the rest stay in `objects`.
    pub fn append(&mut self, objects: &mut VecDeque<String>) -> io::Result<()> {
        while !objects.is_empty() {
            let mut text = String::new();
            let mut last_link = self.last_chain_link.clone();
            let mut count = 0;
            for object in objects.iter() {
                let (line, link) = last_link.append_record(object);
                let is_full = self.length_bytes + (text.len() + line.len()) as u64 > self.max_size_bytes;
                if is_full && (self.length_bytes > 0 || count > 0) {
                    break;
                }
                text.push_str(&line);
                (last_link, count) = (link, count + 1);
            }
            if count == 0 {
                self.rotate()?;
                continue;
            }
            if let Err(error) = self.file.write_all(text.as_bytes()) {
                // Remove a partially written line.
                let _ = self.file.set_len(self.length_bytes);
                return Err(error);
            }
            self.length_bytes += text.len() as u64;
            self.last_chain_link = last_link;
            objects.drain(..count);
        }
        Ok(())
    }

    /// Renames the full file to `<path>.1` and starts a new file. The oldest archive is deleted if there are too many.
    fn rotate(&mut self) -> io::Result<()> {
        if let Err(error) = self.file.sync_data() {
            tracing::error!(%error, "the audit log could not be flushed before its rotation; records may be lost");
        }
        // Skip archiving if the file has already moved: by another program, or by a rotation that then failed to open the next file.
        if self.is_still_at_path() {
            archive_log_file(&self.path, self.max_archives)?;
        }
        self.file = open_and_lock_file(&self.path)?;
        self.length_bytes = self.file.metadata()?.len();
        Ok(())
    }

    fn is_still_at_path(&self) -> bool {
        let file_id = |of: fs::Metadata| (of.dev(), of.ino());
        let at_path = fs::metadata(&self.path).map(file_id);
        let opened = self.file.metadata().map(file_id);
        at_path.is_ok_and(|at_path| opened.is_ok_and(|opened| opened == at_path))
    }
}

/// What the end of an existing audit log says about where to continue writing.
struct AuditFileTail {
    complete_lines_bytes: u64,
    last_chain_link: HashChainLink,
    /// The length in bytes of a last line that a crash left incomplete; 0 if there is none.
    torn_line_bytes: usize,
}

/// Finds the last complete line of the audit log, from which the hash chain continues. Fails if `file` is not an audit log.
fn read_audit_tail(file: &mut File, path: &Path) -> io::Result<AuditFileTail> {
    let start = file.metadata()?.len().saturating_sub(TAIL_SEARCH_BYTES);
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(start))?;
    file.take(TAIL_SEARCH_BYTES).read_to_end(&mut tail)?;
    let torn_line_bytes = tail.iter().rev().take_while(|byte| **byte != b'\n').count();
    let rest = tail.split_off(tail.len() - torn_line_bytes);
    let complete_lines_bytes = start + tail.len() as u64;
    let not_audit_log =
        || io::Error::new(io::ErrorKind::InvalidData, "its last line is not an audit record; move the file away");
    let last_chain_link = match last_line(&tail) {
        Some(line) => HashChainLink::parse(line).map(|(link, _)| link).ok_or_else(not_audit_log)?,
        // The file has no complete line. Accept it only if its content could be the start of an audit record.
        None if complete_lines_bytes > 0 || !chain::is_audit_record_prefix(&rest) => return Err(not_audit_log()),
        None => read_archived_chain_link(path)?,
    };
    Ok(AuditFileTail { complete_lines_bytes, last_chain_link, torn_line_bytes })
}

/// The end of the hash chain in the newest rotated file. If there is no such file, a new chain begins.
fn read_archived_chain_link(path: &Path) -> io::Result<HashChainLink> {
    let archive = archive_path(path, 1);
    let text = match fs::read(&archive) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            let why = format!("its hash chain continues from {}, which cannot be read ({error})", archive.display());
            return Err(io::Error::new(error.kind(), why));
        }
    };
    let link = last_line(&text).and_then(HashChainLink::parse).map(|(link, _)| link);
    if link.is_none() && !text.is_empty() {
        tracing::warn!(file = %archive.display(), "the rotated audit log does not end in a record; a new hash chain begins");
    }
    Ok(link.unwrap_or_default())
}

/// Checks that [`AuditFile::open`] would succeed, without creating, changing or locking the file: a running node may be using it.
pub(super) fn check_can_open(path: &Path) -> io::Result<()> {
    match OpenOptions::new().read(true).append(true).open(path) {
        Ok(mut file) => read_audit_tail(&mut file, path).map(drop),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.as_os_str().as_bytes().ends_with(b"/") => {
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
            access(folder, AccessFlags::W_OK | AccessFlags::X_OK)?;
            read_archived_chain_link(path).map(drop)
        }
        Err(error) => Err(error),
    }
}

/// Renames the file at `path` to `path.1`, and keeps at most `keep` numbered files. Another process may move any of them meanwhile.
fn archive_log_file(path: &Path, keep: usize) -> io::Result<()> {
    if keep == 0 {
        return ignore_not_found(fs::remove_file(path));
    }
    // Rename only the archives below the first unused number. Otherwise each retry of a failed rotation would delete another archive.
    let free = (1..keep).find(|number| !archive_path(path, *number).exists()).unwrap_or(keep);
    for number in (1..free).rev() {
        ignore_not_found(fs::rename(archive_path(path, number), archive_path(path, number + 1)))?;
    }
    ignore_not_found(fs::rename(path, archive_path(path, 1)))
}

fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Opens or creates the file with mode 0600, and locks it so that no other Lockgate process writes to it.
fn open_and_lock_file(path: &Path) -> io::Result<Flock<File>> {
    let file = OpenOptions::new().create(true).read(true).append(true).mode(0o600).open(path)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, why)| match why {
        nix::errno::Errno::EWOULDBLOCK => io::Error::new(io::ErrorKind::WouldBlock, "another Lockgate writes to it"),
        why => why.into(),
    })
}

pub(super) fn archive_path(path: &Path, number: usize) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

/// The last line of `text`; `None` unless `text` ends with a newline.
fn last_line(text: &[u8]) -> Option<&[u8]> {
    text.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The contents of `path.1` to `path.4`; empty where there is no file.
    fn archived(path: &Path) -> Vec<String> {
        (1..=4).map(|number| fs::read_to_string(archive_path(path, number)).unwrap_or_default()).collect()
    }

    fn write_and_archive(path: &Path, text: &str, keep: usize) {
        fs::write(path, text).unwrap();
        archive_log_file(path, keep).unwrap();
    }

    #[test]
    fn a_file_that_is_moved_away_during_rotation_is_no_error() {
        let folder = tempfile::tempdir().unwrap();
        for keep in [0, 1, 3] {
            archive_log_file(&folder.path().join("audit.jsonl"), keep).unwrap();
        }
    }

    #[test]
    fn unfinished_rotations_remove_no_more_files_than_one_finished_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.jsonl");
        for text in ["a", "b", "c", "d"] {
            write_and_archive(&path, text, 3);
        }
        assert_eq!(archived(&path), ["d", "c", "b", ""]);
        for _ in 0..5 {
            let _ = archive_log_file(&path, 3);
        }
        write_and_archive(&path, "e", 3);
        assert_eq!(archived(&path), ["e", "d", "c", ""]);
    }
}
