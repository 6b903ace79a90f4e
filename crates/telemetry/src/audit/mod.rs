//! The audit log: one JSON line per action, in order, each with the hash of the previous line. A dedicated thread writes the file, so
//! workers never wait for the disk.

mod chain;
mod file;
mod index;
mod line;
mod verify;

pub use index::{AuditBlock, AuditIndex};
pub use line::{AuditField, AuditLine, name_hash};
pub use verify::{AuditChainStatus, ChainBreak, verify_audit_chain};

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::file::AuditFile;
use crate::rate_limit::LogRateLimiter;
use lockgate_config::{AuditConfig, AuditFailurePolicy};
use parking_lot::{Condvar, Mutex};

/// Maximum number of queued records. Further records are dropped, and their count is written to the log.
const MAX_QUEUED_RECORDS: usize = 100_000;
/// The pause after a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often to retry opening the audit log while the previous Lockgate process still has it locked. The interval is short, so that this
/// process gets the file lock before an even newer process can take it.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// How often new records are indexed, so that a search finds little left to do.
const INDEX_INTERVAL: Duration = Duration::from_secs(1);

/// The audit log could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("the audit log cannot be written to {path}: {cause}; correct or remove audit.file", path = .path.display())]
pub struct AuditError {
    path: PathBuf,
    cause: io::Error,
}

/// Checks that the audit log could be started at `path`, and changes nothing.
pub fn check_writable(path: &Path) -> Result<(), AuditError> {
    file::check_can_open(path).map_err(|cause| AuditError { path: path.to_owned(), cause })
}

/// The queue of records for the writer thread, shared by all workers.
pub struct AuditLog {
    index: AuditIndex,
    queue: Mutex<AuditQueue>,
    writer_wakeup: Condvar,
    last_write_failed: AtomicBool,
    failure_policy: AuditFailurePolicy,
}

#[derive(Default)]
struct AuditQueue {
    /// The audit records to write, as JSON objects that do not have the `seq` and `prev` fields yet.
    lines: VecDeque<String>,
    dropped_count: u64,
    is_closing: bool,
}

/// Owns the writer thread. Dropping it writes the queued records and joins the thread.
pub struct AuditWriter {
    audit_log: Arc<AuditLog>,
    thread: Option<JoinHandle<()>>,
}

impl AuditWriter {
    /// Starts the writer thread, which appends to the file. With `has_predecessor`, a file that is still locked by an exiting Lockgate
    /// process is opened as soon as that process has released it.
    pub fn start(settings: &AuditConfig, path: &Path, has_predecessor: bool) -> Result<AuditWriter, AuditError> {
        let failed = |cause| AuditError { path: path.to_owned(), cause };
        let file_path = path.to_owned();
        let max_size_bytes = settings.max_size.0 as u64;
        let keep = settings.keep;
        let open = move || AuditFile::open(&file_path, max_size_bytes, keep);
        let file = match open() {
            Err(cause) if has_predecessor && cause.kind() == io::ErrorKind::WouldBlock => None,
            file => Some(file.map_err(failed)?),
        };
        let audit_log = Arc::new(AuditLog {
            index: AuditIndex::new(path.to_owned()),
            queue: Mutex::default(),
            writer_wakeup: Condvar::new(),
            last_write_failed: AtomicBool::new(false),
            failure_policy: settings.on_failure,
        });
        let indexed_log = Arc::downgrade(&audit_log);
        let indexer = std::thread::Builder::new().name("audit-index".to_owned());
        indexer.spawn(move || keep_indexed(&indexed_log)).map_err(failed)?;
        let writer_log = audit_log.clone();
        let writer_path = path.to_owned();
        let thread = std::thread::Builder::new().name("audit".to_owned()).spawn(move || {
            if let Some(file) = file.or_else(|| writer_log.open_with_retry(&writer_path, open)) {
                writer_log.run_writer(file);
            }
        });
        Ok(AuditWriter { audit_log, thread: Some(thread.map_err(failed)?) })
    }

    pub fn audit_log(&self) -> &Arc<AuditLog> {
        &self.audit_log
    }
}

/// Runs until the log is dropped. An error is left for a search to report.
fn keep_indexed(audit_log: &Weak<AuditLog>) {
    while let Some(outcome) = audit_log.upgrade().map(|log| log.index.update(Instant::now() + INDEX_INTERVAL).map(drop))
    {
        if !outcome.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            std::thread::sleep(INDEX_INTERVAL);
        }
    }
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        self.audit_log.queue.lock().is_closing = true;
        self.audit_log.writer_wakeup.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl AuditLog {
    pub fn index(&self) -> &AuditIndex {
        &self.index
    }

    /// Queues a JSON object for writing. Never waits for the disk.
    pub fn append(&self, object: String) {
        let mut queue = self.queue.lock();
        if queue.lines.len() >= MAX_QUEUED_RECORDS {
            queue.dropped_count += 1;
            return;
        }
        queue.lines.push_back(object);
        drop(queue);
        self.writer_wakeup.notify_one();
    }

    /// Whether audited actions must be refused, because writes are failing and `on_failure` is `refuse`.
    pub fn should_refuse_commands(&self) -> bool {
        self.failure_policy == AuditFailurePolicy::Refuse && self.last_write_failed.load(Ordering::Relaxed)
    }

    /// Retries until the file can be opened; records stay queued meanwhile. Returns `None` if this process shuts down first.
    fn open_with_retry(&self, path: &Path, open: impl Fn() -> io::Result<AuditFile>) -> Option<AuditFile> {
        loop {
            let outcome = open();
            let failure = outcome.as_ref().err().filter(|error| error.kind() != io::ErrorKind::WouldBlock);
            self.last_write_failed.store(failure.is_some(), Ordering::Relaxed);
            if let Some(error) = failure {
                self.log_write_failure(path, error);
            }
            let pause = if failure.is_some() { WRITE_RETRY_DELAY } else { OPEN_RETRY_INTERVAL };
            if let Ok(file) = outcome {
                return Some(file);
            }
            if self.queue.lock().is_closing {
                self.log_unwritten_records();
                return None;
            }
            std::thread::sleep(pause);
        }
    }

    fn log_write_failure(&self, path: &Path, error: &io::Error) {
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        if let Some(times) = LOG_LIMITER.record_occurrence() {
            let path = path.display().to_string();
            tracing::error!(%error, times, path, on_failure = self.failure_policy.name(), "the audit log cannot be written");
        }
    }

    fn unwritten_count(&self) -> u64 {
        let queue = self.queue.lock();
        queue.lines.len() as u64 + queue.dropped_count
    }

    fn log_unwritten_records(&self) {
        let missing = self.unwritten_count();
        if missing > 0 {
            tracing::error!(missing, "the last audit records could not be written before shutdown");
        }
    }

    fn run_writer(&self, mut file: AuditFile) {
        loop {
            let mut queue = self.queue.lock();
            while queue.lines.is_empty() && queue.dropped_count == 0 && !queue.is_closing {
                self.writer_wakeup.wait(&mut queue);
            }
            let is_closing = queue.is_closing;
            let lines = std::mem::take(&mut queue.lines);
            let dropped = std::mem::take(&mut queue.dropped_count);
            drop(queue);
            let is_written = self.write_batch(&mut file, lines, dropped);
            if is_closing && !is_written {
                return self.log_unwritten_records();
            }
            if is_closing && self.unwritten_count() == 0 {
                return;
            }
            if !is_written {
                std::thread::sleep(WRITE_RETRY_DELAY);
            }
        }
    }

    /// Writes `lines`, followed by a gap record if `dropped` is not 0. Returns `false` if the write failed. Depending on `on_failure`, the
    /// unwritten lines are then requeued ahead of newer ones or counted as dropped.
    fn write_batch(&self, file: &mut AuditFile, mut lines: VecDeque<String>, dropped: u64) -> bool {
        if dropped > 0 {
            lines.push_back(chain::audit_gap_record(dropped));
        }
        let outcome = file.append(&mut lines);
        self.last_write_failed.store(outcome.is_err(), Ordering::Relaxed);
        let Err(error) = outcome else { return true };
        self.log_write_failure(&file.path, &error);
        let mut queue = self.queue.lock();
        if dropped > 0 {
            // Remove the unwritten record that reports dropped lines, and keep the count for the next write.
            lines.pop_back();
            queue.dropped_count += dropped;
        }
        match self.failure_policy {
            AuditFailurePolicy::Drop => queue.dropped_count += lines.len() as u64,
            AuditFailurePolicy::Refuse => {
                lines.append(&mut queue.lines);
                queue.lines = lines;
            }
        }
        false
    }
}
