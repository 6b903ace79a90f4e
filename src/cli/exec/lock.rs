//! Acquires the lock for `lockgate exec`, keeps it while Lockgate nodes are replaced, and releases it.

use std::io::{self, IsTerminal, PipeReader, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{Shutdown, shutdown};
use nix::unistd::gethostname;

use super::lease::LockLoss;
use crate::cli::args::ExecOptions;
use crate::cli::table::{escape_truncated, format_duration_ms, now_ms};
use lockgate_client::{BlockingClient, ServerTarget, lossy_text, unexpected_reply};
use lockgate_config::units::parse_duration;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::text::escape;
use lockgate_resp::protocol::frame::{Value, decode};

/// Timeout for connecting and for each reply. For `LOCK.ACQUIRE` it is added to the `WAIT` time.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A minimal timeout, which makes a read effectively non-blocking.
pub(super) const NONBLOCKING_READ_TIMEOUT: Duration = Duration::from_millis(1);
/// Maximum characters of the holder's name in the progress line.
const MAX_HOLDER_NAME_CHARS: usize = 40;
/// How often the queue position is refreshed on a terminal.
const QUEUE_POSITION_REFRESH: Duration = Duration::from_secs(1);
/// Delay before reconnecting. It must stay well below the five seconds for which Lockgate keeps a disconnected waiter's queue position.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long `exec` tries to reach a node again while the command runs.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the lock was not acquired.
pub(super) enum AcquireError {
    TimedOut,
    Refused(String),
    /// The connection was lost or Lockgate is shutting down. After reconnecting, the waiter may get its queue position back.
    Disconnected(String),
    /// The supervisor cancelled the wait. The lock may have been granted anyway.
    Cancelled,
}

/// The lock to acquire, the server to ask, and the owner name.
pub(super) struct ExecLockRequest {
    pub options: ExecOptions,
    pub server: ServerTarget,
    pub owner: String,
}

/// A held lock, which Lockgate renews while this connection is open (`KEEPALIVE`). If the connection breaks, the lock lasts until its lease
/// ends, which leaves time to stop the command. An `EPHEMERAL` lock would be released at once.
pub(super) struct HeldExecLock {
    pub client: BlockingClient,
    pub fence: i64,
}

pub(super) enum ReleaseOutcome {
    Released,
    /// The lock had already been lost.
    NotHeld,
    /// The lock may stay held until its lease ends.
    Failed,
}

impl ExecLockRequest {
    /// Releases the lock, or leaves its wait queue. Uses `client` if given, and retries on new connections until `deadline`. If `fence` is
    /// given, it appears in the release's event and audit record.
    pub fn release(&self, mut client: Option<BlockingClient>, fence: Option<i64>, deadline: Instant) -> ReleaseOutcome {
        let fence = fence.map(|fence| fence.to_string());
        let mut args: Vec<&[u8]> = vec![b"LOCK.RELEASE", self.options.key.as_bytes(), self.owner.as_bytes()];
        args.extend(fence.iter().flat_map(|fence| [b"FENCE", fence.as_bytes()]));
        let mut is_retry = false;
        loop {
            let release = |mut client: BlockingClient| client.call_until(&args, deadline);
            let reply = client.take().map_or_else(|| self.server.connect(RECONNECT_TIMEOUT), Ok).and_then(release);
            match reply.as_deref().map(decode) {
                // "Not held" is trusted only on the first try. On a retry, an earlier try may have released the lock and lost its reply.
                Ok(Ok(Value::Integer(..=0))) if !is_retry => return ReleaseOutcome::NotHeld,
                Ok(Ok(Value::Integer(_))) => return ReleaseOutcome::Released,
                Ok(Ok(Value::Error(line))) if line.starts_with(b"NOPERM") => return self.release_by_disconnect(),
                _ if Instant::now() + RETRY_DELAY >= deadline => return ReleaseOutcome::Failed,
                _ => std::thread::sleep(RETRY_DELAY),
            }
            is_retry = true;
        }
    }

    /// Releases the lock without permission for `LOCK.RELEASE`: reacquires it as `EPHEMERAL` (freed on disconnect), then disconnects.
    fn release_by_disconnect(&self) -> ReleaseOutcome {
        let args = [b"LOCK.ACQUIRE", self.options.key.as_bytes(), self.owner.as_bytes(), b"EPHEMERAL"];
        match self.server.connect(RECONNECT_TIMEOUT).and_then(|mut client| client.call(&args)).as_deref().map(decode) {
            Ok(Ok(Value::Integer(_))) => ReleaseOutcome::Released,
            Ok(Ok(Value::Null)) => ReleaseOutcome::NotHeld,
            _ => ReleaseOutcome::Failed,
        }
    }
}

/// A unique owner name that includes the host name and process ID.
pub(super) fn owner() -> String {
    let host = gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("exec@{host}:{}:{:08x}", std::process::id(), fastrand::u32(..))
}

/// Waits until the lock is granted, the wait times out, or the other end of `cancel` is closed.
pub(super) fn acquire_lock(target: &ExecLockRequest, cancel: &PipeReader) -> Result<HeldExecLock, AcquireError> {
    let deadline = Instant::now() + target.options.wait;
    let connect = || target.server.connect(REPLY_TIMEOUT);
    let mut client = connect().map_err(|error| AcquireError::Refused(target.server.diagnose_error(&error)))?;
    loop {
        let sent_at = Instant::now();
        let remaining = deadline.saturating_duration_since(sent_at);
        let reason = match request_lock(target, client, remaining, REPLY_TIMEOUT, Some(cancel)) {
            Err(AcquireError::Disconnected(reason)) => reason,
            Err(AcquireError::TimedOut) if Instant::now() < deadline => {
                let waited = sent_at.elapsed();
                client = connect().map_err(|_| AcquireError::TimedOut)?;
                if !hit_server_max_wait(&mut client, waited) {
                    return Err(AcquireError::TimedOut);
                }
                continue;
            }
            result => return result,
        };
        client = loop {
            if Instant::now() + RETRY_DELAY > deadline {
                return Err(AcquireError::Refused(reason));
            }
            std::thread::sleep(RETRY_DELAY);
            if let Ok(client) = connect() {
                break client;
            }
        };
    }
}

/// Whether a `LOCK.ACQUIRE` that returned nil after `waited` was cut short by the server's `max_wait` limit.
fn hit_server_max_wait(client: &mut BlockingClient, waited: Duration) -> bool {
    let Ok(reply) = client.call(&[b"LOCK.CONFIG", b"GET", b"max_wait"]) else { return false };
    let max_wait =
        decode(&reply).ok().and_then(|config| parse_duration(config.get("max_wait")?.as_str()?.trim_matches('"')));
    max_wait.is_some_and(|max_wait| waited + Duration::from_millis(1) >= max_wait)
}

/// Sends one `LOCK.ACQUIRE`, and waits for its reply for at most `wait + reply_timeout`.
fn request_lock(
    target: &ExecLockRequest,
    mut client: BlockingClient,
    wait: Duration,
    reply_timeout: Duration,
    cancel: Option<&PipeReader>,
) -> Result<HeldExecLock, AcquireError> {
    let ExecLockRequest { options: exec, owner, .. } = target;
    let disconnected = |error: io::Error| AcquireError::Disconnected(format!("{}: {error}", target.server));
    // Asks for a `MOVING` push before the node shuts down. Lockgate honours this even though it replies with an error.
    client.send(&[b"CLIENT", b"MAINT_NOTIFICATIONS", b"ON", b"moving-endpoint-type", b"none"]).map_err(disconnected)?;
    client.read_reply(Instant::now() + reply_timeout).map_err(disconnected)?;
    let (ttl, wait_ms) = (exec.ttl.as_millis().to_string(), wait.as_millis().to_string());
    let mut args: Vec<&[u8]> = vec![b"LOCK.ACQUIRE", exec.key.as_bytes(), owner.as_bytes(), b"TTL", ttl.as_bytes()];
    args.extend([b"WAIT", wait_ms.as_bytes(), b"KEEPALIVE"]);
    if let Some(priority) = &exec.priority {
        args.extend([b"PRIORITY", priority.as_bytes()]);
    }
    client.send(&args).map_err(disconnected)?;
    let deadline = Instant::now() + wait + reply_timeout;
    let reply = std::thread::scope(|scope| {
        let (_waiting, wait_ended) = mpsc::channel();
        if !wait.is_zero() && io::stderr().is_terminal() {
            scope.spawn(move || show_queue_position(target, &wait_ended));
        }
        match cancel {
            Some(cancel) => read_cancellable_reply(&mut client, cancel, deadline),
            None => client.read_reply(deadline).map(Some),
        }
    });
    let reply = reply.map_err(disconnected)?.ok_or(AcquireError::Cancelled)?;
    match decode(&reply) {
        Ok(Value::Integer(fence)) => Ok(HeldExecLock { client, fence }),
        Ok(Value::Null) => Err(AcquireError::TimedOut),
        Ok(Value::Error(line)) if line.starts_with(b"UNAVAILABLE shutting down") => {
            Err(AcquireError::Disconnected(lossy_text(line)))
        }
        _ => Err(AcquireError::Refused(unexpected_reply(&reply).to_string())),
    }
}

/// Reads the reply to `LOCK.ACQUIRE`, or returns `None` if `cancel` is closed first. On cancellation it waits for the server to end the
/// request, so that the lock cannot be granted after the caller's release.
fn read_cancellable_reply(
    client: &mut BlockingClient,
    cancel: &PipeReader,
    deadline: Instant,
) -> io::Result<Option<Vec<u8>>> {
    loop {
        let now = Instant::now();
        match client.read_reply(now + NONBLOCKING_READ_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && now < deadline => {}
            reply => return reply.map(Some),
        }
        if !wait_until_readable(client, cancel, Some(deadline)) {
            let _ = shutdown(client.as_fd().as_raw_fd(), Shutdown::Write);
            let _ = client.read_reply(Instant::now() + RECONNECT_TIMEOUT);
            return Ok(None);
        }
    }
}

/// Blocks until the socket is readable or `deadline` passes. Returns `false` if the write end of `cancel` is closed. Call it only after a
/// read has timed out, because it does not see input that `client` has already buffered.
pub(super) fn wait_until_readable(client: &BlockingClient, cancel: &PipeReader, deadline: Option<Instant>) -> bool {
    let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()).into());
    let mut fds = [cancel.as_fd(), client.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    let _ = ppoll(&mut fds, timeout, None);
    fds[0].any() == Some(false)
}

/// Reacquires the held lock on a new connection after a disconnect or a shutdown notice, and checks that its `fence` is unchanged. Tries
/// the address `replacement` first, if given. If no node is reachable, reports the lock as lost because of `cause`.
pub(super) fn reconnect_and_reacquire(
    target: &ExecLockRequest,
    fence: i64,
    replacement: Option<&str>,
    cause: String,
) -> Result<HeldExecLock, LockLoss> {
    let deadline = Instant::now() + RECONNECT_TIMEOUT;
    let replacement = replacement.and_then(|replacement| {
        let (host, port) = replacement.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let address = Address::Tcp { host, port: port.parse().ok()? };
        Some(ServerTarget { endpoint: Endpoint { address, ..target.server.endpoint.clone() }, ..target.server.clone() })
    });
    while Instant::now() < deadline {
        for server in replacement.iter().chain([&target.server]) {
            let Ok(client) = server.connect(RECONNECT_TIMEOUT) else { continue };
            match request_lock(target, client, Duration::ZERO, RECONNECT_TIMEOUT, None) {
                Ok(lock) if lock.fence == fence => return Ok(lock),
                // A new fence or a timeout means that the lock was lost meanwhile. A newly granted lock is released after the command ends.
                Ok(_) | Err(AcquireError::TimedOut) => return Err(LockLoss::revoked()),
                Err(_) => {}
            }
        }
        std::thread::sleep(RETRY_DELAY.min(target.options.ttl / 8));
    }
    Err(LockLoss::Unrenewed(cause))
}

/// Shows the queue position on the terminal until the sender of `wait_ended` is dropped.
fn show_queue_position(target: &ExecLockRequest, wait_ended: &Receiver<()>) {
    let (key, mut was_shown) = (target.options.key.as_bytes(), false);
    let Ok(mut client) = target.server.connect(REPLY_TIMEOUT) else { return };
    while wait_ended.try_recv() == Err(TryRecvError::Empty) {
        let Ok(reply) = client.call(&[b"LOCK.POSITION", key, target.owner.as_bytes()]) else { break };
        if let Ok(Value::Integer(position @ 1..)) = decode(&reply) {
            let Ok(info) = client.call(&[b"LOCK.INFO", key]) else { break };
            let holder = describe_lock_holder(&info, now_ms()).unwrap_or_default();
            let line = format!("\r\x1b[Klockgate: waiting for '{}', position {position}{holder}", escape(key));
            let _ = io::stderr().write_all(line.as_bytes());
            was_shown = true;
        }
        let _ = wait_ended.recv_timeout(QUEUE_POSITION_REFRESH);
    }
    if was_shown {
        let _ = io::stderr().write_all(b"\r\x1b[K");
    }
}

/// Describes the holder and its hold time at `now_ms`, from a `LOCK.INFO` reply.
fn describe_lock_holder(info: &[u8], now_ms: u64) -> Option<String> {
    let info = decode(info).ok()?;
    let owner = escape_truncated(info.get("owner")?.as_bytes()?, MAX_HOLDER_NAME_CHARS);
    let since_ms = info.get("acquired_at").and_then(Value::as_integer).and_then(|at| u64::try_from(at).ok());
    let held = since_ms.map(|at| format!(" for {}", format_duration_ms(now_ms.saturating_sub(at))));
    Some(format!("; held by {owner}{}", held.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_line_names_the_holder() {
        let info = b"%2\r\n$5\r\nowner\r\n$4\r\na\x1b[J\r\n$11\r\nacquired_at\r\n:1000\r\n";
        assert_eq!(describe_lock_holder(info, 62_000).as_deref(), Some("; held by a\\x1b[J for 1m01s"));
        assert_eq!(describe_lock_holder(b"%1\r\n$5\r\nowner\r\n_\r\n", 0), None, "a free lock has no holder");
    }
}
