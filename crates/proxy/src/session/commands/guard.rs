//! `LOCK.GUARD key fence command …`: watches and reads the lock, then runs the command in a transaction that aborts if the lock changes. A
//! script could not return the command's reply byte for byte.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Poll, ready};

use super::meet_prerequisite;
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{
    BUFFERED_REQUEST_MAX_BYTES, DISCARD_COMMAND, EXEC_COMMAND, MULTI_COMMAND, as_byte_slices, command_handling,
    encoded, error_reply, is_error, is_nil,
};
use lockgate_core::domain::{Db, Fence, LockKey};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::LockValue;
use lockgate_engine::{LockService, RESERVED_KEY_ERROR};
use lockgate_resp::commands::lock_args::LockGuardArgs;
use lockgate_resp::commands::{CommandTable, ConnectionEffect, DedicatedReason, Handling};
use lockgate_resp::protocol::frame::{self, Value};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::{StoreError, companion};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::client_scripts::CallOutcome;
use lockgate_upstream::connect::Identity;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::dedicated::DedicatedLink;

/// Maximum attempts of a `LOCK.GUARD`. It retries if the lock changes (for example, by a renewal) or the link breaks before the command
/// ran.
const GUARD_ATTEMPTS_MAX: u32 = 8;

/// The same for a shared or counted hold. A mirror user has to watch the lock itself, which changes with every other holder.
const GROUP_GUARD_ATTEMPTS_MAX: u32 = 64;

/// Connection commands that change no state, but still cannot be guarded.
const UNGUARDABLE_COMMANDS: [&str; 5] = ["asking", "echo", "ping", "readonly", "readwrite"];

/// The error for `LOCK.GUARD` on a quorum, where no single master has both the lock and the data.
const GUARD_ON_QUORUM_ERROR: &str = "ERR LOCK.GUARD needs the lock and the data on one master, but this upstream is a quorum; \
                        pass the fence to the resource and reject stale fences there";

enum GuardError {
    Disconnected,
    Link(io::Error),
    /// The lock changed before `EXEC`, so the command did not run.
    LockChanged,
    /// The lock may have been read on a former master, or on a new one before that had recovered, so the command was not sent.
    MasterChanged,
    /// It is not known whether the master has recovered, so the command was not sent.
    RecoveryUnknown,
}

pub async fn run_lock_guard(conn: &mut Connection, guard: LockGuardArgs, lock_link: &LinkCaller) -> SerialResult {
    if conn.worker().router.is_quorum() {
        return Err(SerialError::reply(GUARD_ON_QUORUM_ERROR));
    }
    if companion::is_reserved_key(&guard.key) {
        return Err(SerialError::reply(RESERVED_KEY_ERROR));
    }
    let table = &conn.worker().links().upstream_info().table;
    if let Some(message) = unguardable_command_error(table, &guard.guarded_command) {
        return Err(SerialError::reply(message));
    }
    let entry = guard.guarded_command.first().and_then(|name| table.find(name));
    let command = encoded(&as_byte_slices(&guard.guarded_command));
    meet_prerequisite(conn, guard.guarded_command.first().map_or(&[], Vec::as_slice), &command).await?;
    let mut key = conn.key().clone();
    // Only a script needs the mirror user (the upstream copy of the client's user). Lockgate has already authorized other commands.
    let is_mirrored = conn.auth.uses_mirror_user() && entry.is_some_and(|entry| entry.handling == Handling::Script);
    if conn.auth.uses_mirror_user() && !is_mirrored {
        key.identity = Identity::Service;
    }
    let mut failure = "";
    let mut hold_guard_keys = None;
    for attempts in 0..GROUP_GUARD_ATTEMPTS_MAX {
        if attempts >= GUARD_ATTEMPTS_MAX && hold_guard_keys.is_none() {
            break;
        }
        // A master that is still recovering may lack this hold, or have one that has ended.
        let recovered = conn.worker().wait_for_recovery(LockKey::new(key.db, &guard.key));
        let epoch = conn.while_connected(recovered).await?.unwrap_or(None);
        let links = conn.worker().links();
        let link = conn.while_connected(links.try_take_dedicated(&key)).await?.map_err(SerialError::reply)?;
        conn.worker().registry().count_dedicated_link(DedicatedReason::Watch);
        let mut attempt = LockGuardAttempt {
            link,
            epoch,
            lock_link,
            command: &command,
            hold_guard_keys: hold_guard_keys.take().filter(|_| !is_mirrored),
            reply_buffer: Vec::new(),
            is_link_reusable: false,
            was_command_sent: false,
        };
        let outcome = attempt.run(conn, &guard, entry.is_some()).await;
        hold_guard_keys = attempt.hold_guard_keys;
        if attempt.is_link_reusable && attempt.reply_buffer.is_empty() && attempt.link.scanner.is_between_frames() {
            links.dedicated.put_back(attempt.link);
        }
        failure = match outcome {
            Ok(()) => return Ok(()),
            Err(GuardError::Disconnected) => return Err(SerialError::Disconnected),
            Err(GuardError::LockChanged) => "the lock changed during every attempt",
            Err(GuardError::MasterChanged) => "the master changed during every attempt",
            Err(GuardError::RecoveryUnknown) => {
                failure = "it is not known whether the master has recovered";
                break;
            }
            Err(GuardError::Link(error)) if attempt.was_command_sent => {
                let cause = format!("the link to the upstream broke: {error}");
                return Err(SerialError::reply(unavailable::unavailable_with_outcome(cause, CommandOutcome::MaybeRun)));
            }
            // The upstream may have closed the link while it was idle.
            Err(GuardError::Link(_)) => "the link to the upstream broke",
        };
    }
    Err(SerialError::reply(unavailable::unavailable_with_outcome(failure, CommandOutcome::NotRun)))
}

/// One attempt to run the guarded command, on a borrowed dedicated link.
struct LockGuardAttempt<'a> {
    link: DedicatedLink,
    lock_link: &'a LinkCaller,
    command: &'a [u8],
    /// The keys that change when the shared or counted hold ends. An attempt finds them, and the next watches them in place of the lock.
    hold_guard_keys: Option<[Vec<u8>; 2]>,
    /// The master's open epoch before the attempt.
    epoch: Option<Arc<Epoch>>,
    reply_buffer: Vec<u8>,
    /// The link has no transaction, watched keys or pending replies.
    is_link_reusable: bool,
    /// The command was sent, and may have run.
    was_command_sent: bool,
}

impl LockGuardAttempt<'_> {
    /// Runs the guarded command and replies to the client. After an unknown command, which may leave state, the link is not reused.
    async fn run(&mut self, conn: &mut Connection, guard: &LockGuardArgs, is_known: bool) -> Result<(), GuardError> {
        // Read enough for any owner name but no more, because the key may be a large data value.
        let end = BUFFERED_REQUEST_MAX_BYTES.to_string();
        self.link.queue_request(&match &self.hold_guard_keys {
            Some([all, own]) => encoded(&[b"WATCH", all, own]),
            None => encoded(&[b"WATCH", &guard.key]),
        });
        self.link.queue_request(&encoded(&[b"GETRANGE", &guard.key, b"0", end.as_bytes()]));
        self.link.queue_request(&encoded(&[b"PTTL", &guard.key]));
        // Check the reply to `MULTI` before sending the command, which would run unguarded if `MULTI` were denied.
        self.link.queue_request(MULTI_COMMAND);
        let mut first = Vec::with_capacity(4);
        for _ in 0..4 {
            first.push(self.read_frame(conn).await?);
        }
        if let Some(error) = first.iter().find(|reply| is_error(reply)) {
            // The link's state is unknown, so it is not reused.
            conn.send_reply(error);
            return Ok(());
        }
        let refusal = match frame::decode(&first[1]) {
            Ok(Value::Bulk(value)) if is_group_marker(value) => self.check_group(conn, guard).await?,
            _ => fence_error(conn.worker().lock_service(), conn.key().db, guard, &first[1], &first[2]),
        };
        let recovered = conn.worker().wait_for_recovery(LockKey::new(conn.key().db, &guard.key));
        let epoch = conn.while_connected(recovered).await.map_err(|_| GuardError::Disconnected)?;
        let epoch = epoch.map_err(|_| GuardError::RecoveryUnknown)?;
        if epoch.as_ref().map(Arc::as_ptr) != self.epoch.as_ref().map(Arc::as_ptr)
            || epoch.is_some_and(|epoch| !self.link.leads_to(&epoch))
        {
            return Err(GuardError::MasterChanged);
        }
        if let Some(message) = refusal {
            conn.send_reply(&error_reply(message));
            self.link.queue_request(DISCARD_COMMAND);
            self.is_link_reusable = self.read_frame(conn).await.is_ok_and(|reply| !is_error(&reply));
            return Ok(());
        }
        let write = conn.worker().lock_service().begin_guarded_write(&conn.worker().router, conn.key().db, &guard.key);
        self.link.queue_command(self.command);
        self.link.queue_request(EXEC_COMMAND);
        self.was_command_sent = true;
        let queued = self.read_frame(conn).await?;
        let exec_reply = self.read_exec_failure(conn).await?;
        if exec_reply.is_none() {
            self.link.settle_text_calls(CallOutcome::Ran);
            if let Some(write) = write
                && let Err(error) = conn.while_connected(write.confirm()).await.map_err(|_| GuardError::Disconnected)?
            {
                // The command's reply stays unread, so the link is not reused.
                conn.send_reply(&error_reply(error.to_string()));
                return Ok(());
            }
            self.forward_command_reply(conn).await?;
        }
        // An `EXEC` error other than `EXECABORT` leaves the transaction open.
        self.is_link_reusable =
            is_known && exec_reply.as_ref().is_none_or(|reply| !is_error(reply) || reply.starts_with(b"-EXECABORT"));
        match exec_reply {
            // The command was rejected when queued. Return that error, because `EXECABORT` does not give the cause.
            Some(_) if is_error(&queued) => conn.send_reply(&queued),
            Some(reply) if is_nil(&reply) => return Err(GuardError::LockChanged),
            Some(reply) => conn.send_reply(&reply),
            None => {}
        }
        Ok(())
    }

    /// The error line unless a hold of the lock's group has the guard's fence.
    async fn check_group(&mut self, conn: &Connection, guard: &LockGuardArgs) -> Result<Option<String>, GuardError> {
        let key = LockKey::new(conn.key().db, &guard.key);
        let prepared = conn.worker().lock_service().prepare_group_guard(self.lock_link, &key, guard.fence);
        Ok(match conn.while_connected(prepared).await.map_err(|_| GuardError::Disconnected)? {
            Ok(None) => Some(format!("FENCED invalid token {}: '{key}' is not held under it", guard.fence.0)),
            Ok(keys) => {
                self.hold_guard_keys = keys;
                None
            }
            Err(error) => Some(error.to_string()),
        })
    }

    /// Reads the reply to `EXEC`, and returns it if the command did not run. Otherwise stops where the command's own reply begins.
    async fn read_exec_failure(&mut self, conn: &Connection) -> Result<Option<Vec<u8>>, GuardError> {
        const HEADER: &[u8] = b"*1\r\n";
        while !self.reply_buffer.starts_with(HEADER) {
            if !HEADER.starts_with(&self.reply_buffer) {
                return self.read_frame(conn).await.map(Some);
            }
            self.read_bytes(conn).await?;
        }
        self.link.scanner.next(HEADER).map_err(invalid_reply_error)?;
        self.reply_buffer.drain(..HEADER.len());
        Ok(None)
    }

    async fn forward_command_reply(&mut self, conn: &mut Connection) -> Result<(), GuardError> {
        if self.reply_buffer.is_empty() {
            self.read_bytes(conn).await?;
        }
        let replies_enabled = conn.apply_reply_mode();
        let stream = conn.client.output.open_stream();
        stream.add_command();
        let forward = async {
            loop {
                let (used, head) = self.link.scanner.next(&self.reply_buffer).map_err(invalid_reply_error)?;
                if replies_enabled {
                    stream.write(&self.reply_buffer[..used]);
                }
                self.reply_buffer.drain(..used);
                if head.is_some() {
                    return Ok::<(), GuardError>(());
                }
                self.read_bytes(conn).await?;
            }
        };
        if forward.await.is_err() {
            // Part of the reply was already sent, so the client could not parse anything after it.
            conn.client.output.close_after_flush();
            return Err(GuardError::Disconnected);
        }
        stream.end();
        conn.client.output.flush();
        Ok(())
    }

    async fn read_frame(&mut self, conn: &Connection) -> Result<Vec<u8>, GuardError> {
        let mut frame = Vec::new();
        loop {
            if self.reply_buffer.is_empty() {
                self.read_bytes(conn).await?;
            }
            let (used, head) = self.link.scanner.next(&self.reply_buffer).map_err(invalid_reply_error)?;
            frame.extend(self.reply_buffer.drain(..used));
            match head {
                // Skip pushes: this link has no subscriptions or tracking.
                Some(head) if head.type_byte == b'>' => frame.clear(),
                Some(_) => return Ok(frame),
                None => {}
            }
        }
    }

    /// Flushes the link and reads more bytes. Waits while the client is not keeping up with its output.
    async fn read_bytes(&mut self, conn: &Connection) -> Result<(), GuardError> {
        poll_fn(|cx| {
            conn.notify_lost_locks();
            conn.client.try_flush(cx).map_err(|_| GuardError::Disconnected)?;
            if !conn.client.output.is_keeping_up() {
                return Poll::Pending;
            }
            self.link.poll_flush(cx);
            let mut scratch = conn.worker().router.read_buffer().borrow_mut();
            let n = ready!(self.link.poll_read(cx, &mut scratch)).map_err(GuardError::Link)?;
            self.reply_buffer.extend_from_slice(&scratch[..n]);
            Poll::Ready(if n == 0 { Err(GuardError::Link(io::ErrorKind::UnexpectedEof.into())) } else { Ok(()) })
        })
        .await
    }
}

fn invalid_reply_error(error: impl std::error::Error + Send + Sync + 'static) -> GuardError {
    GuardError::Link(io::Error::other(error))
}

/// The error line if the lock is not held with the fencing token that `guard` names.
fn fence_error(lock_service: &LockService, db: Db, guard: &LockGuardArgs, value: &[u8], pttl: &[u8]) -> Option<String> {
    let LockGuardArgs { key, fence: Fence(expected_fence), .. } = guard;
    let key = LockKey::from_shared_name(db, key.clone());
    let (Ok(Value::Bulk(value)), Ok(Value::Integer(pttl))) = (frame::decode(value), frame::decode(pttl)) else {
        return Some("ERR invalid GETRANGE reply from the upstream".into());
    };
    if pttl == -2 {
        return Some(format!("FENCED stale token {expected_fence}: '{key}' is not held"));
    }
    match LockValue::parse(value) {
        // A claim (a short, unconfirmed reservation of the lock) does not count as a hold.
        Some(fields) if fields.fence.0 == *expected_fence && !fields.is_claim => None,
        Some(_) => Some(format!("FENCED invalid token {expected_fence}: '{key}' is not held under it")),
        None if pttl == -1 && !lock_service.is_lock_key(&key) => Some(StoreError::NotALock(key).to_string()),
        None => Some(format!("FENCED stale token {expected_fence}: '{key}' is held without a fence")),
    }
}

/// The error line if `command` cannot be guarded. Unknown commands are left to the upstream.
fn unguardable_command_error(table: &CommandTable, command: &[Vec<u8>]) -> Option<String> {
    let argv = as_byte_slices(command);
    let entry = table.find(argv.first()?)?;
    let (handling, effect) = command_handling(entry, &argv);
    let is_stateless = matches!(handling, Handling::Shared | Handling::Script) && effect == ConnectionEffect::None;
    let is_guardable = is_stateless && !UNGUARDABLE_COMMANDS.contains(&&*entry.name);
    let hint = "only non-blocking data commands can be guarded";
    (!is_guardable).then(|| format!("ERR Command '{}' not allowed under LOCK.GUARD; {hint}", entry.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(line: &str) -> bool {
        let command: Vec<Vec<u8>> = line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect();
        unguardable_command_error(&CommandTable::builtin(), &command).is_some()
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
