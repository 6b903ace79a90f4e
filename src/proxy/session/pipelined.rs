//! Reads ahead of a waiting lock call, for deadlock detection. A release pipelined after the call cannot run until the call ends, so
//! waiters for that lock also depend on the call. The commands are only inspected here, and run later in order.

use std::task::{Context, Poll};
use std::time::Duration;

use super::{Gone, Session};
use crate::commands::lock_args::LockCommand;
use crate::coordinator::StandsBehind;
use crate::domain::LockKey;
use crate::protocol::args::args;
use crate::protocol::inline;
use crate::protocol::request::{RequestFrame, RequestScanner};

/// Maximum input inspected after a waiting call.
const LOOK_MAX: usize = 64 << 10;

/// Maximum input buffered after a blocking command in order to detect a disconnect.
const BEHIND_BLOCKED_MAX: usize = 1 << 20;

/// Read-ahead starts after a call has waited this long. Most calls end sooner, so a long pipeline is not scanned once per call.
pub(super) const LOOK_AFTER: Duration = Duration::from_millis(20);

/// The progress of scanning the input after a waiting call.
pub(super) struct Pipelined {
    found: StandsBehind,
    scanner: RequestScanner,
    at: usize,
    /// Scanning has stopped: a limit was reached, or a command changes the meaning of the ones after it.
    is_done: bool,
}

impl Session {
    /// Prepares read-ahead for a call that may wait. Returns `None` if deadlock detection does not need it.
    pub(super) fn looks_behind(&self) -> Option<Pipelined> {
        let found = self.worker.coordinator().notes_releases(self.card().id)?;
        Some(Pipelined { found, scanner: RequestScanner::new(), at: 0, is_done: false })
    }

    /// Reads up to `max_bytes` into the input buffer. Returns whether anything was read.
    fn take_in(&mut self, cx: &mut Context<'_>, most: usize) -> Result<bool, Gone> {
        let scratch = self.worker.router().scratch().clone();
        let mut scratch = scratch.borrow_mut();
        let most = scratch.len().min(most);
        match self.reader.poll_read(cx, &mut scratch[..most]) {
            Poll::Pending => Ok(false),
            Poll::Ready(Ok(0)) => {
                self.has_ended = true;
                Ok(false)
            }
            Poll::Ready(Ok(n)) => {
                self.input.extend_from_slice(&scratch[..n]);
                Ok(true)
            }
            Poll::Ready(Err(_)) => Err(Gone),
        }
    }

    /// Returns whether the client has sent more input after its waiting call.
    pub(super) fn has_something_behind(&mut self, cx: &mut Context<'_>) -> Result<bool, Gone> {
        if !self.input.is_empty() || self.has_ended {
            return Ok(!self.input.is_empty());
        }
        self.take_in(cx, usize::MAX)
    }

    /// Buffers the input after a blocking command. Returns whether the client has closed its side.
    pub(super) fn has_ended_behind(&mut self, cx: &mut Context<'_>) -> Result<bool, Gone> {
        while !self.has_ended && self.input.len() < BEHIND_BLOCKED_MAX && self.take_in(cx, usize::MAX)? {}
        Ok(self.has_ended)
    }

    /// Buffers up to [`READ_AHEAD_MAX_BYTES`] after the waiting call, and reports the releases in it.
    pub(super) fn look_behind(&mut self, cx: &mut Context<'_>, pipelined: &mut Pipelined) -> Result<(), Gone> {
        while !pipelined.is_done {
            self.scan_behind(pipelined);
            pipelined.found.tell();
            let room = LOOK_MAX.saturating_sub(self.input.len());
            if self.has_ended || pipelined.is_done || room == 0 || !self.take_in(cx, room)? {
                break;
            }
        }
        Ok(())
    }

    fn scan_behind(&self, pipelined: &mut Pipelined) {
        let limits = self.request_limits();
        while !pipelined.is_done && pipelined.at < self.input.len().min(LOOK_MAX) {
            let rest = &self.input[pipelined.at..];
            match pipelined.scanner.advance(rest, &limits) {
                Ok(Some(frame)) => {
                    pipelined.at += frame.len;
                    pipelined.note(&rest[..frame.len], &frame, self.key.db);
                }
                Ok(None) => break,
                Err(_) => pipelined.is_done = true,
            }
        }
    }
}

impl Pipelined {
    fn note(&mut self, command: &[u8], frame: &RequestFrame, db: crate::domain::Db) {
        let name = command[frame.name.clone()].to_ascii_lowercase();
        match name.as_slice() {
            b"lock.release" | b"lock.releaseall" => {
                let words = match frame.is_multibulk {
                    true => args(command).map(<[u8]>::to_vec).collect(),
                    false => inline::split(command).unwrap_or_default(),
                };
                let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let (keys, owner) = match LockCommand::parse(&words) {
                    Ok(LockCommand::Release { key, owner, .. }) => (vec![key], owner),
                    Ok(LockCommand::ReleaseAll { keys, owner }) => (keys, owner),
                    _ => return,
                };
                for name in keys {
                    self.found.add(LockKey::at(db, name), owner.clone());
                }
                self.is_done = self.found.is_full();
            }
            // Later commands may run in another database, as another user, or not at all.
            b"select" | b"multi" | b"reset" | b"quit" | b"hello" | b"auth" => self.is_done = true,
            _ => {}
        }
    }
}
