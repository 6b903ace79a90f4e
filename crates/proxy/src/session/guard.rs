//! `LOCK.GUARD key fence command …`: watches and reads the lock, then runs the command in a transaction that aborts if the lock changes. A
//! script could not return the command's reply byte for byte.

use std::io;
use std::task::Poll;

use super::{BUFFERED_REQUEST_MAX_BYTES, Disconnected, Session};
use crate::registry::ControlRequest;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_engine::RESERVED_KEY_ERROR;
use lockgate_resp::commands::lock_args::GuardArgs;
use lockgate_resp::commands::{CommandTable, ConnectionEffect, DedicatedReason, Handling, resolve};
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{self, Value};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::StoreError;
use lockgate_store::companion;
use lockgate_store::value::LockValue;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::dedicated::DedicatedLink;
use lockgate_upstream::link::Sink;

/// Maximum attempts. A command is retried if the lock changes (for example, by a renewal) or the link breaks before it ran.
const ATTEMPTS_MAX: u32 = 8;

/// Connection commands that change no state, but still cannot be guarded.
const CONNECTION_COMMANDS: [&str; 3] = ["echo", "ping", "readwrite"];

/// The dedicated link borrowed for one attempt, with its read buffer.
struct GuardLink {
    link: DedicatedLink,
    unread: Vec<u8>,
    /// The link has no transaction, watched keys or pending replies.
    is_reusable: bool,
}

/// A connection failure during a guarded command.
enum GuardError {
    /// The client disconnected.
    Disconnected(Disconnected),
    /// The upstream link failed.
    Link(io::Error),
}

impl From<Disconnected> for GuardError {
    fn from(disconnected: Disconnected) -> Self {
        GuardError::Disconnected(disconnected)
    }
}

/// The result of one attempt.
enum GuardOutcome {
    Replied,
    /// The lock changed before `EXEC`, so the command did not run.
    LockChanged,
}

impl Session {
    pub(super) async fn run_lock_guard(&mut self, guard: GuardArgs) -> Result<(), Disconnected> {
        if companion::is_reserved(&guard.key) {
            self.send_reply_line(&format!("-{RESERVED_KEY_ERROR}"));
            return Ok(());
        }
        if let Some(message) = unguardable_error(&self.worker.links().upstream_info().table, &guard.command) {
            self.send_reply_line(&format!("-{message}"));
            return Ok(());
        }
        let table = &self.worker.links().upstream_info().table;
        let entry = guard.command.first().and_then(|name| table.find(name));
        let is_script = entry.is_some_and(|entry| entry.handling == Handling::Script);
        // The upstream authorizes a script's commands as the mirror user. Any other command was authorized locally.
        let key = match self.is_mirrored() && !is_script {
            true => LinkKey { identity: Identity::Service, ..self.link_key.clone() },
            false => self.link_key.clone(),
        };
        let mut failure = "the lock changed during every attempt";
        for _ in 0..ATTEMPTS_MAX {
            let links = self.worker.links();
            let link = match self.while_connected(links.try_take_dedicated(&key)).await? {
                Ok(link) => link,
                Err(error) => {
                    self.send_reply_line(&format!("-{error}"));
                    return Ok(());
                }
            };
            self.worker.registry().count_dedicated_link(DedicatedReason::Watch);
            let mut guard_link = GuardLink { link, unread: Vec::new(), is_reusable: false };
            let mut was_sent = false;
            let outcome = self.try_guarded(&mut guard_link, &guard, &mut was_sent).await;
            if guard_link.is_reusable && guard_link.unread.is_empty() && guard_link.link.scanner.is_at_boundary() {
                links.return_dedicated(guard_link.link);
            }
            match outcome {
                Ok(GuardOutcome::Replied) => return Ok(()),
                Ok(GuardOutcome::LockChanged) => failure = "the lock changed during every attempt",
                Err(GuardError::Disconnected(disconnected)) => return Err(disconnected),
                Err(GuardError::Link(error)) if was_sent => {
                    self.send_reply_line(&format!(
                        "-{}",
                        unavailable::error_with_outcome(
                            format_args!("the link to the upstream broke: {error}"),
                            CommandOutcome::MaybeRun
                        )
                    ));
                    return Ok(());
                }
                // The upstream may have closed the link while it was idle.
                Err(GuardError::Link(_)) => failure = "the link to the upstream broke",
            }
        }
        self.send_reply_line(&format!("-{}", unavailable::error_with_outcome(failure, CommandOutcome::NotRun)));
        Ok(())
    }

    async fn try_guarded(
        &mut self,
        guard_link: &mut GuardLink,
        guard: &GuardArgs,
        was_sent: &mut bool,
    ) -> Result<GuardOutcome, GuardError> {
        // Read enough for any owner name but no more, because the key may be a large data value.
        let end = BUFFERED_REQUEST_MAX_BYTES.to_string();
        guard_link.send(&[&b"WATCH"[..], &guard.key]);
        guard_link.send(&[&b"GETRANGE"[..], &guard.key, b"0", end.as_bytes()]);
        guard_link.send(&[&b"PTTL"[..], &guard.key]);
        // Check the reply to `MULTI` before sending the command, which would run unguarded if `MULTI` were denied.
        guard_link.send(&[&b"MULTI"[..]]);
        let mut first = Vec::with_capacity(4);
        for _ in 0..4 {
            first.push(self.read_guard_frame(guard_link).await?);
        }
        if let Some(error) = first.iter().find(|reply| is_error(reply)) {
            // The link's state is unknown, so it is not reused.
            self.send_reply(error);
            return Ok(GuardOutcome::Replied);
        }
        if let Some(message) = self.fence_error(guard, &first[1], &first[2]) {
            self.send_reply_line(&format!("-{message}"));
            guard_link.send(&[&b"DISCARD"[..]]);
            guard_link.is_reusable = self.read_guard_frame(guard_link).await.is_ok_and(|reply| !is_error(&reply));
            return Ok(GuardOutcome::Replied);
        }
        guard_link.send(&guard.command);
        guard_link.send(&[&b"EXEC"[..]]);
        *was_sent = true;
        let queued = self.read_guard_frame(guard_link).await?;
        let exec_reply = self.read_exec_reply(guard_link).await?;
        let is_known = self.worker.links().upstream_info().table.find(&guard.command[0]).is_some();
        // An `EXEC` error other than `EXECABORT` leaves the transaction open.
        let refused_exec =
            exec_reply.as_ref().is_some_and(|reply| is_error(reply) && !reply.starts_with(b"-EXECABORT"));
        match exec_reply {
            // The command was rejected when queued. Return that error, because `EXECABORT` does not give the cause.
            Some(_) if is_error(&queued) => self.send_reply(&queued),
            Some(reply) if is_nil(&reply) => {
                *was_sent = false;
                guard_link.is_reusable = is_known;
                return Ok(GuardOutcome::LockChanged);
            }
            Some(reply) => self.send_reply(&reply),
            None => {}
        }
        // An unknown command may have left state on the link.
        guard_link.is_reusable = is_known && !refused_exec;
        Ok(GuardOutcome::Replied)
    }

    /// The error line if the lock is not held under the given fence.
    fn fence_error(&self, guard: &GuardArgs, value: &[u8], pttl: &[u8]) -> Option<String> {
        let GuardArgs { key, fence: Fence(expected_fence), .. } = guard;
        let key = LockKey::from_shared_name(self.link_key.db, key.clone());
        let (Ok(Value::Bulk(value)), Ok(Value::Integer(pttl))) = (frame::decode(value), frame::decode(pttl)) else {
            return Some("ERR invalid GETRANGE reply from the upstream".into());
        };
        if pttl == -2 {
            return Some(format!("FENCED stale token {expected_fence}: '{key}' is not held"));
        }
        match LockValue::parse(value) {
            // An unconfirmed claim does not count as a hold.
            Some(fields) if fields.fence.0 == *expected_fence && !fields.is_claim => None,
            Some(_) => Some(format!("FENCED invalid token {expected_fence}: '{key}' is not held under it")),
            None if pttl == -1 && !self.worker.lock_service().is_lock_key(&key) => {
                Some(StoreError::NotALock(key).to_string())
            }
            None => Some(format!("FENCED stale token {expected_fence}: '{key}' is held without a fence")),
        }
    }

    /// Reads the reply to `EXEC`. If the command ran, streams its reply to the client and returns `None`. Otherwise returns the whole
    /// reply.
    async fn read_exec_reply(&mut self, guard_link: &mut GuardLink) -> Result<Option<Vec<u8>>, GuardError> {
        const SINGLE_ELEMENT_HEADER: &[u8] = b"*1\r\n";
        while !guard_link.unread.starts_with(SINGLE_ELEMENT_HEADER) {
            if !SINGLE_ELEMENT_HEADER
                .starts_with(&guard_link.unread[..guard_link.unread.len().min(SINGLE_ELEMENT_HEADER.len())])
            {
                return self.read_guard_frame(guard_link).await.map(Some);
            }
            self.read_guard_bytes(guard_link, false).await?;
        }
        guard_link.link.scanner.next(SINGLE_ELEMENT_HEADER).map_err(io::Error::other).map_err(GuardError::Link)?;
        guard_link.unread.drain(..SINGLE_ELEMENT_HEADER.len());
        let replies_enabled = self.take_reply_permission();
        let mut has_begun = false;
        loop {
            if !guard_link.unread.is_empty() {
                let (used, head) = guard_link
                    .link
                    .scanner
                    .next(&guard_link.unread)
                    .map_err(io::Error::other)
                    .map_err(GuardError::Link)?;
                if replies_enabled {
                    self.io.push(&guard_link.unread[..used]);
                    self.io.flush();
                }
                has_begun = true;
                guard_link.unread.drain(..used);
                if head.is_some() {
                    return Ok(None);
                }
            }
            match self.read_guard_bytes(guard_link, has_begun).await {
                // Part of the reply was already sent, so the client could not parse anything after it.
                Err(GuardError::Link(_)) if has_begun && replies_enabled => {
                    return Err(GuardError::Disconnected(Disconnected));
                }
                more => more?,
            }
        }
    }

    /// Reads the next complete reply.
    async fn read_guard_frame(&mut self, guard_link: &mut GuardLink) -> Result<Vec<u8>, GuardError> {
        let mut frame = Vec::new();
        loop {
            if !guard_link.unread.is_empty() {
                let (used, head) = guard_link
                    .link
                    .scanner
                    .next(&guard_link.unread)
                    .map_err(io::Error::other)
                    .map_err(GuardError::Link)?;
                frame.extend(guard_link.unread.drain(..used));
                match head {
                    // Skip pushes: this link has no subscriptions or tracking.
                    Some(head) if head.kind == b'>' => frame.clear(),
                    Some(_) => return Ok(frame),
                    None => {}
                }
                continue;
            }
            self.read_guard_bytes(guard_link, false).await?;
        }
    }

    /// Flushes the link and reads more bytes. Waits while the client is not keeping up with its output.
    async fn read_guard_bytes(&mut self, guard_link: &mut GuardLink, is_mid_reply: bool) -> Result<(), GuardError> {
        let scratch = self.worker.router().read_buffer().clone();
        std::future::poll_fn(|cx| {
            if !is_mid_reply {
                self.push_lost_locks();
            }
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.client_info().pending_control_request() == ControlRequest::Kill {
                return Poll::Ready(Err(GuardError::Disconnected(Disconnected)));
            }
            if !self.io.is_keeping_up() {
                return Poll::Pending;
            }
            guard_link.link.poll_flush(cx);
            let mut scratch = scratch.borrow_mut();
            match guard_link.link.poll_read(cx, &mut scratch) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Ok(0)) => Poll::Ready(Err(GuardError::Link(io::ErrorKind::UnexpectedEof.into()))),
                Poll::Ready(Ok(n)) => {
                    guard_link.unread.extend_from_slice(&scratch[..n]);
                    Poll::Ready(Ok(()))
                }
                Poll::Ready(Err(error)) => Poll::Ready(Err(GuardError::Link(error))),
            }
        })
        .await
    }
}

impl GuardLink {
    fn send<W: AsRef<[u8]>>(&mut self, argv: &[W]) {
        let mut request = Vec::new();
        encode_command(argv, &mut request);
        self.link.push(&request);
    }
}

/// The error line if `command` cannot be guarded. Unknown commands are left to the upstream.
fn unguardable_error(table: &CommandTable, command: &[Vec<u8>]) -> Option<String> {
    let argv: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    let entry = table.find(argv.first()?)?;
    let (treatment, effect) = match entry.handling {
        Handling::ByArgs(look) => resolve(look, &argv),
        treatment => (treatment, entry.effect),
    };
    let is_stateless = matches!(treatment, Handling::Shared | Handling::Script) && effect == ConnectionEffect::None;
    let is_guardable = is_stateless && !CONNECTION_COMMANDS.contains(&&*entry.name);
    (!is_guardable).then(|| {
        format!(
            "ERR Command '{}' not allowed under LOCK.GUARD; only non-blocking data commands can be guarded",
            entry.name
        )
    })
}

fn is_error(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'-' | b'!'))
}

fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n" | b"$-1\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(line: &str) -> bool {
        let command: Vec<Vec<u8>> = line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect();
        unguardable_error(&CommandTable::builtin(), &command).is_some()
    }

    #[test]
    fn blocking_pubsub_and_connection_commands_cannot_be_guarded() {
        for line in [
            "BLPOP k 0",
            "XREAD BLOCK 0 STREAMS s $",
            "SUBSCRIBE c",
            "SSUBSCRIBE c",
            "MONITOR",
            "MULTI",
            "EXEC",
            "discard",
            "WATCH k",
            "UNWATCH",
            "SELECT 1",
            "AUTH x",
            "HELLO 3",
            "CLIENT ID",
            "QUIT",
            "RESET",
            "PING",
            "READONLY",
            "LOCK.INFO k",
            "lock.guard k 1 GET x",
            "WAIT 0 0",
            "SYNC",
            "FLUSHALL",
            "SCRIPT KILL",
            "DEBUG SLEEP 1",
            "SHUTDOWN",
        ] {
            assert!(is_refused(line), "{line}");
        }
    }

    #[test]
    fn data_commands_can_be_guarded() {
        for line in [
            "GET k",
            "SET k v",
            "set k v nx px 5",
            "DEL a b",
            "EVAL x 0",
            "XREAD STREAMS s 0",
            "FCALL f 0",
            "PUBLISH c m",
            "NOSUCH",
            "GET",
            "FLUSHALL ASYNC",
            "KEYS *",
        ] {
            assert!(!is_refused(line), "{line}");
        }
    }
}
