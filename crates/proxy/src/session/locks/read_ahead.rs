//! Reads ahead of a waiting lock call, for deadlock detection. A release pipelined after the call cannot run until the call ends, so
//! waiters for that lock also depend on the call. The commands are only inspected here, and run later in order.

use std::task::Context;
use std::time::Duration;

use crate::session::{Client, Connection, Disconnected};
use crate::wire::as_byte_slices;
use lockgate_core::domain::{Db, LockKey};
use lockgate_engine::PipelinedReleases;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::inline;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};

/// Maximum client input that is searched for lock releases while a lock call waits.
const READ_AHEAD_MAX_BYTES: usize = 64 << 10;

/// Read-ahead starts after a call has waited this long. Most calls end sooner, so a long pipeline is not scanned once per call.
pub const READ_AHEAD_DELAY: Duration = Duration::from_millis(20);

/// Searches the commands pipelined after a waiting lock call for lock releases, for deadlock detection.
pub struct ReadAhead {
    pipelined_releases: PipelinedReleases,
    scanner: RequestScanner,
    offset: usize,
    /// Scanning has stopped: a limit was reached, or a command changes the meaning of the ones after it.
    is_done: bool,
}

impl ReadAhead {
    /// Returns `None` if deadlock detection does not need read-ahead.
    pub fn start(client: &Client) -> Option<ReadAhead> {
        let pipelined_releases = client.worker.lock_service().track_pipelined_releases(client.info().id)?;
        Some(ReadAhead { pipelined_releases, scanner: RequestScanner::new(), offset: 0, is_done: false })
    }

    /// Buffers up to [`READ_AHEAD_MAX_BYTES`] of client input, and reports the lock releases in it to deadlock detection.
    pub fn poll(&mut self, cx: &mut Context<'_>, conn: &mut Connection) -> Result<(), Disconnected> {
        while !self.is_done {
            self.scan(conn.input.buffered(), &conn.auth.request_limits(), conn.key().db);
            self.pipelined_releases.add_to_wait_graph();
            let room = READ_AHEAD_MAX_BYTES.saturating_sub(conn.input.buffered().len());
            if self.is_done || !conn.input.read_more(cx, &conn.client.worker, room)? {
                break;
            }
        }
        Ok(())
    }

    fn scan(&mut self, input: &[u8], limits: &RequestLimits, db: Db) {
        while !self.is_done && self.offset < input.len().min(READ_AHEAD_MAX_BYTES) {
            let rest = &input[self.offset..];
            match self.scanner.scan_command(rest, limits) {
                Ok(Some(frame)) => {
                    self.offset += frame.len;
                    self.record_command(&rest[..frame.len], &frame, db);
                }
                Ok(None) => break,
                Err(_) => self.is_done = true,
            }
        }
    }

    fn record_command(&mut self, command: &[u8], frame: &RequestFrame, db: Db) {
        let name = command[frame.name_range.clone()].to_ascii_lowercase();
        match name.as_slice() {
            b"lock.release" | b"lock.releaseall" => {
                let argv = match frame.is_multibulk {
                    true => args(command).map(<[u8]>::to_vec).collect(),
                    false => inline::split_inline_command(command).unwrap_or_default(),
                };
                let (keys, owner) = match LockCommand::parse(&as_byte_slices(&argv)) {
                    Ok(LockCommand::Release { key, owner, .. }) => (vec![key], owner),
                    Ok(LockCommand::ReleaseAll { keys, owner }) => (keys, owner),
                    _ => return,
                };
                for name in keys {
                    self.pipelined_releases.add(LockKey::from_shared_name(db, name), owner.clone());
                }
                self.is_done = self.pipelined_releases.is_full();
            }
            // Later commands may run in another database, as another user, or not at all.
            b"select" | b"multi" | b"reset" | b"quit" | b"hello" | b"auth" => self.is_done = true,
            _ => {}
        }
    }
}
