//! Reads ahead of a waiting lock call, for deadlock detection. A release pipelined after the call cannot run until the call ends, so
//! waiters for that lock also depend on the call. The commands are only inspected here, and run later in order.

use std::task::{Context, Poll};
use std::time::Duration;

use super::{Disconnected, Session};
use lockgate_core::domain::LockKey;
use lockgate_engine::PipelinedReleases;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::inline;
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};

/// Maximum input inspected after a waiting call.
const READ_AHEAD_MAX_BYTES: usize = 64 << 10;

/// Maximum input buffered after a blocking command in order to detect a disconnect.
const BLOCKED_INPUT_MAX_BYTES: usize = 1 << 20;

/// Read-ahead starts after a call has waited this long. Most calls end sooner, so a long pipeline is not scanned once per call.
pub(super) const READ_AHEAD_DELAY: Duration = Duration::from_millis(20);

/// The progress of scanning the input after a waiting call.
pub(super) struct ReadAhead {
    releases: PipelinedReleases,
    scanner: RequestScanner,
    offset: usize,
    /// Scanning has stopped: a limit was reached, or a command changes the meaning of the ones after it.
    is_done: bool,
}

impl Session {
    /// Prepares read-ahead for a call that may wait. Returns `None` if deadlock detection does not need it.
    pub(super) fn start_read_ahead(&self) -> Option<ReadAhead> {
        let releases = self.worker.lock_service().track_pipelined_releases(self.client_info().id)?;
        Some(ReadAhead { releases, scanner: RequestScanner::new(), offset: 0, is_done: false })
    }

    /// Reads up to `max_bytes` into the input buffer. Returns whether anything was read.
    fn read_input(&mut self, cx: &mut Context<'_>, max_bytes: usize) -> Result<bool, Disconnected> {
        let scratch = self.worker.router().read_buffer().clone();
        let mut scratch = scratch.borrow_mut();
        let max_bytes = scratch.len().min(max_bytes);
        match self.reader.poll_read(cx, &mut scratch[..max_bytes]) {
            Poll::Pending => Ok(false),
            Poll::Ready(Ok(0)) => {
                self.is_input_closed = true;
                Ok(false)
            }
            Poll::Ready(Ok(n)) => {
                self.input.extend_from_slice(&scratch[..n]);
                Ok(true)
            }
            Poll::Ready(Err(_)) => Err(Disconnected),
        }
    }

    /// Returns whether the client has sent more input after its waiting call.
    pub(super) fn poll_more_input(&mut self, cx: &mut Context<'_>) -> Result<bool, Disconnected> {
        if !self.input.is_empty() || self.is_input_closed {
            return Ok(!self.input.is_empty());
        }
        self.read_input(cx, usize::MAX)
    }

    /// Buffers the input after a blocking command. Returns whether the client has closed its side.
    pub(super) fn poll_input_closed(&mut self, cx: &mut Context<'_>) -> Result<bool, Disconnected> {
        while !self.is_input_closed && self.input.len() < BLOCKED_INPUT_MAX_BYTES && self.read_input(cx, usize::MAX)? {}
        Ok(self.is_input_closed)
    }

    /// Buffers up to [`READ_AHEAD_MAX_BYTES`] after the waiting call, and reports the releases in it.
    pub(super) fn poll_read_ahead(
        &mut self,
        cx: &mut Context<'_>,
        read_ahead: &mut ReadAhead,
    ) -> Result<(), Disconnected> {
        while !read_ahead.is_done {
            self.scan_read_ahead(read_ahead);
            read_ahead.releases.publish();
            let room = READ_AHEAD_MAX_BYTES.saturating_sub(self.input.len());
            if self.is_input_closed || read_ahead.is_done || room == 0 || !self.read_input(cx, room)? {
                break;
            }
        }
        Ok(())
    }

    fn scan_read_ahead(&self, read_ahead: &mut ReadAhead) {
        let limits = self.request_limits();
        while !read_ahead.is_done && read_ahead.offset < self.input.len().min(READ_AHEAD_MAX_BYTES) {
            let rest = &self.input[read_ahead.offset..];
            match read_ahead.scanner.advance(rest, &limits) {
                Ok(Some(frame)) => {
                    read_ahead.offset += frame.len;
                    read_ahead.record_command(&rest[..frame.len], &frame, self.link_key.db);
                }
                Ok(None) => break,
                Err(_) => read_ahead.is_done = true,
            }
        }
    }
}

impl ReadAhead {
    fn record_command(&mut self, command: &[u8], frame: &RequestFrame, db: lockgate_core::domain::Db) {
        let name = command[frame.name.clone()].to_ascii_lowercase();
        match name.as_slice() {
            b"lock.release" | b"lock.releaseall" => {
                let argv = match frame.is_multibulk {
                    true => args(command).map(<[u8]>::to_vec).collect(),
                    false => inline::split(command).unwrap_or_default(),
                };
                let argv: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
                let (keys, owner) = match LockCommand::parse(&argv) {
                    Ok(LockCommand::Release { key, owner, .. }) => (vec![key], owner),
                    Ok(LockCommand::ReleaseAll { keys, owner }) => (keys, owner),
                    _ => return,
                };
                for name in keys {
                    self.releases.add(LockKey::from_shared_name(db, name), owner.clone());
                }
                self.is_done = self.releases.is_full();
            }
            // Later commands may run in another database, as another user, or not at all.
            b"select" | b"multi" | b"reset" | b"quit" | b"hello" | b"auth" => self.is_done = true,
            _ => {}
        }
    }
}
