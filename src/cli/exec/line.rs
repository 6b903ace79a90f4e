//! Acquires the lock for `lockgate exec`, keeps it while Lockgate nodes are replaced, and releases it.

use std::io::{self, IsTerminal, PipeReader, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::unistd::gethostname;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};

use super::super::client::{Client, ServerPlace};
use super::super::table::{text, time};
use super::{Exec, escaped};
use crate::config::units::parse_duration;
use crate::domain::WallClock;
use crate::protocol::frame::{Value, decode};
use crate::upstream::url::{Address, Endpoint};

/// Timeout for connecting, and for a reply beyond the call's own `WAIT`.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(5);
/// For a read that should only take what has already arrived.
pub(super) const READ_TIMEOUT: Duration = Duration::from_millis(1);
/// Maximum characters of the holder's name in the progress line.
const HOLDER_SHOWN: usize = 40;
/// How often the queue position is refreshed on a terminal.
const PLACE_EVERY: Duration = Duration::from_secs(1);
/// Delay before reconnecting. The server reserves a disconnected waiter's position for five seconds.
const AGAIN_AFTER: Duration = Duration::from_millis(250);
/// How long `exec` tries to reach a node again while the command runs.
const MOVES_WITHIN: Duration = Duration::from_secs(1);

/// Why the lock was not acquired.
pub(super) enum NoLock {
    InTime,
    Refused(String),
    /// The connection was lost or the node is shutting down. Another node, or its successor, may still have the queue position.
    Cut(String),
    /// The supervisor cancelled the wait. The lock may have been granted anyway.
    Cancelled,
}

/// The lock to acquire, the server to ask, and the owner name.
pub(super) struct LockTarget {
    pub exec: Exec,
    pub place: ServerPlace,
    pub owner: String,
}

/// A lock that is renewed while its connection is open. It is `KEEPALIVE` and not `EPHEMERAL`, so that a broken connection leaves the rest
/// of the lease for stopping the job.
pub(super) struct ExecLock {
    pub client: Client,
    pub fence: i64,
}

/// The result of [`LockTarget::release`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseOutcome {
    Released,
    /// The lock had already been lost.
    NotHeld,
    /// The lock may stay held until its lease ends.
    Failed,
}

impl LockTarget {
    /// Releases the lock, or ends the wait for it. Uses `client` if there is one, and retries on new connections until `deadline`.
    /// With a `fence`, the event and the audit record of the release name it.
    pub fn release(&self, mut client: Option<Client>, fence: Option<i64>, until: Instant) -> ReleaseOutcome {
        let fence = fence.map(|fence| fence.to_string());
        let mut words: Vec<&[u8]> = vec![b"LOCK.RELEASE", self.exec.key.as_bytes(), self.owner.as_bytes()];
        words.extend(fence.iter().flat_map(|fence| [b"FENCE", fence.as_bytes()]));
        let mut is_retry = false;
        loop {
            let release = |mut client: Client| {
                client.send(&words)?;
                client.reply(until)
            };
            let reply = client.take().map_or_else(|| self.place.connect(MOVES_WITHIN), Ok).and_then(release);
            match reply.as_deref().map(decode) {
                // An earlier attempt may have succeeded without a reply.
                Ok(Ok(Value::Integer(..=0))) if !is_retry => return ReleaseOutcome::NotHeld,
                Ok(Ok(Value::Integer(_))) => return ReleaseOutcome::Released,
                Ok(Ok(Value::Error(line))) if line.starts_with(b"NOPERM") => return self.release_by_disconnect(),
                _ if Instant::now() + AGAIN_AFTER >= until => return ReleaseOutcome::Failed,
                _ => std::thread::sleep(AGAIN_AFTER),
            }
            is_retry = true;
        }
    }

    /// For a user who may not run `LOCK.RELEASE`: repeats the call as `EPHEMERAL`, and closes the connection.
    fn release_by_disconnect(&self) -> ReleaseOutcome {
        let repeat = |mut client: Client| {
            client.send(&[b"LOCK.ACQUIRE", self.exec.key.as_bytes(), self.owner.as_bytes(), b"EPHEMERAL"])?;
            client.reply(Instant::now() + MOVES_WITHIN)
        };
        match self.place.connect(MOVES_WITHIN).and_then(repeat).as_deref().map(decode) {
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
pub(super) fn acquire(target: &LockTarget, cancel: &PipeReader) -> Result<ExecLock, NoLock> {
    let until = Instant::now() + target.exec.wait;
    let mut client = target
        .place
        .connect(ANSWER_MAX)
        .map_err(|error| NoLock::Refused(format!("{}: {}", target.place, target.place.explain(error))))?;
    loop {
        let asked_at = Instant::now();
        let left = until.saturating_duration_since(asked_at);
        let why = match ask(target, client, left, ANSWER_MAX, Some(cancel)) {
            Err(NoLock::Cut(why)) => why,
            Err(NoLock::InTime) if Instant::now() < until => {
                let waited = asked_at.elapsed();
                client = target.place.connect(ANSWER_MAX).map_err(|_| NoLock::InTime)?;
                if !is_cut(&mut client, waited) {
                    return Err(NoLock::InTime);
                }
                continue;
            }
            answered => return answered,
        };
        client = loop {
            if Instant::now() + AGAIN_AFTER > until {
                return Err(NoLock::Refused(why));
            }
            std::thread::sleep(AGAIN_AFTER);
            if let Ok(client) = target.place.connect(ANSWER_MAX) {
                break client;
            }
        };
    }
}

/// Whether a call that returned nil after `waited` was cut short by the server's `max_wait`.
fn is_cut(client: &mut Client, waited: Duration) -> bool {
    let mut ask = || {
        client.send(&[b"LOCK.CONFIG", b"GET", b"max_wait"])?;
        client.reply(Instant::now() + ANSWER_MAX)
    };
    let Ok(reply) = ask() else { return false };
    let most = decode(&reply).ok().and_then(|told| {
        let text = std::str::from_utf8(told.get("max_wait")?.as_bytes()?).ok()?.to_owned();
        parse_duration(text.trim_matches('"'))
    });
    most.is_some_and(|most| waited + Duration::from_millis(1) >= most)
}

/// Sends one `LOCK.ACQUIRE`. The reply may take `reply_timeout` longer than `wait`.
fn ask(
    target: &LockTarget,
    mut client: Client,
    wait: Duration,
    answer_max: Duration,
    cancel: Option<&PipeReader>,
) -> Result<ExecLock, NoLock> {
    let LockTarget { exec, owner, .. } = target;
    let cut = |error: io::Error| NoLock::Cut(format!("{}: {error}", target.place));
    // Subscribes to `MOVING` pushes. Lockgate replies with an error, but still records the request (`proxy/session/moving.rs`).
    client.send(&[b"CLIENT", b"MAINT_NOTIFICATIONS", b"ON", b"moving-endpoint-type", b"none"]).map_err(cut)?;
    client.reply(Instant::now() + answer_max).map_err(cut)?;
    let (ttl, wait_ms) = (exec.ttl.as_millis().to_string(), wait.as_millis().to_string());
    let mut words: Vec<&[u8]> = vec![b"LOCK.ACQUIRE", exec.key.as_bytes(), owner.as_bytes(), b"TTL", ttl.as_bytes()];
    words.extend([b"WAIT", wait_ms.as_bytes(), b"KEEPALIVE"]);
    if let Some(priority) = &exec.priority {
        words.extend([b"PRIORITY", priority.as_bytes()]);
    }
    client.send(&words).map_err(cut)?;
    let place = (!wait.is_zero() && io::stderr().is_terminal()).then(|| PlaceTeller::told_of(target));
    let until = Instant::now() + wait + answer_max;
    let reply = match cancel {
        Some(cancel) => reply_unless_cancelled(&mut client, cancel, until).map_err(cut)?.ok_or(NoLock::Cancelled)?,
        None => client.reply(until).map_err(cut)?,
    };
    drop(place);
    match decode(&reply) {
        Ok(Value::Integer(fence)) => Ok(ExecLock { client, fence }),
        Ok(Value::Null) => Err(NoLock::InTime),
        Ok(Value::Error(line)) if line.starts_with(b"UNAVAILABLE shutting down") => {
            Err(NoLock::Cut(String::from_utf8_lossy(line).into_owned()))
        }
        Ok(Value::Error(line)) => Err(NoLock::Refused(String::from_utf8_lossy(line).into_owned())),
        _ => Err(NoLock::Refused("unexpected reply; is this a Lockgate server?".to_owned())),
    }
}

/// `None` if it was cancelled. The node has then ended the call, so a release cannot overtake its grant.
fn reply_unless_cancelled(client: &mut Client, cancel: &PipeReader, until: Instant) -> io::Result<Option<Vec<u8>>> {
    loop {
        let now = Instant::now();
        match client.reply(now + READ_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && now < until => {}
            reply => return reply.map(Some),
        }
        if !wait_for_input(client, cancel, Some(until)) {
            let _ = shutdown(&*client, Shutdown::Write);
            let _ = client.reply(Instant::now() + MOVES_WITHIN);
            return Ok(None);
        }
    }
}

/// Waits until `client` has input or `deadline` has come. Returns `false` once the other end of `cancel` is closed. The client buffers
/// input, so this must follow a read that has timed out.
pub(super) fn wait_for_input(client: &Client, cancel: &PipeReader, until: Option<Instant>) -> bool {
    let timeout = until.and_then(|until| Timespec::try_from(until.saturating_duration_since(Instant::now())).ok());
    let mut fds = [PollFd::new(cancel, PollFlags::IN), PollFd::new(client, PollFlags::IN)];
    let _ = poll(&mut fds, timeout.as_ref());
    fds[0].revents().is_empty()
}

/// Why a hold could not be continued on another connection.
pub(super) enum MoveError {
    NotHeld,
    Unreachable,
}

impl ExecLock {
    /// Continues the same hold on a new connection after the node has announced its shutdown or disconnected. Tries `replacement`
    /// first, if the node named one.
    pub(super) fn moves(&mut self, target: &LockTarget, to: Option<&str>) -> Result<(), MoveError> {
        let until = Instant::now() + MOVES_WITHIN;
        let named = to.and_then(|to| to.rsplit_once(':')).and_then(|(host, port)| {
            let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
            let address = Address::Tcp { host, port: port.parse().ok()? };
            Some(ServerPlace {
                endpoint: Endpoint { address, ..target.place.endpoint.clone() },
                tls: target.place.tls.clone(),
            })
        });
        let places: Vec<&ServerPlace> = named.iter().chain([&target.place]).collect();
        while Instant::now() < until {
            for place in &places {
                let Ok(client) = place.connect(MOVES_WITHIN) else { continue };
                match ask(target, client, Duration::ZERO, MOVES_WITHIN, None) {
                    Ok(kept) if kept.fence == self.fence => {
                        *self = kept;
                        return Ok(());
                    }
                    // The lock was free or held by another owner in between. A new grant is released like the old one, after the job.
                    Ok(_) | Err(NoLock::InTime) => return Err(MoveError::NotHeld),
                    Err(_) => {}
                }
            }
            std::thread::sleep(AGAIN_AFTER.min(target.exec.ttl / 8));
        }
        Err(MoveError::Unreachable)
    }
}

/// Shows the queue position on the terminal until it is dropped.
struct PlaceTeller(Arc<AtomicBool>, Option<std::thread::JoinHandle<()>>);

impl PlaceTeller {
    fn told_of(target: &LockTarget) -> PlaceTeller {
        let LockTarget { exec, owner, .. } = target;
        let is_over = Arc::new(AtomicBool::new(false));
        let (over, server, key, owner) = (is_over.clone(), target.place.clone(), exec.key.clone(), owner.to_owned());
        let thread = std::thread::spawn(move || {
            let mut told = false;
            let Ok(mut client) = server.connect(ANSWER_MAX) else { return };
            while !over.load(Ordering::SeqCst) {
                let mut ask = |words: &[&[u8]]| {
                    client.send(words)?;
                    client.reply(Instant::now() + ANSWER_MAX)
                };
                let Ok(reply) = ask(&[b"LOCK.POSITION", key.as_bytes(), owner.as_bytes()]) else { break };
                if let Ok(Value::Integer(place @ 1..)) = decode(&reply) {
                    let Ok(info) = ask(&[b"LOCK.INFO", key.as_bytes()]) else { break };
                    let holder = holder_in(&info, WallClock::default().unix_us() / 1000).unwrap_or_default();
                    let line = format!("\r\x1b[Klockgate: waiting for '{}', position {place}{holder}", escaped(&key));
                    let _ = io::stderr().write_all(line.as_bytes());
                    told = true;
                }
                std::thread::park_timeout(PLACE_EVERY);
            }
            if told {
                let _ = io::stderr().write_all(b"\r\x1b[K");
            }
        });
        PlaceTeller(is_over, Some(thread))
    }
}

/// Describes the holder and its hold time at `now_ms`, from a `LOCK.INFO` reply.
fn holder_in(info: &[u8], now_ms: u64) -> Option<String> {
    let info = decode(info).ok()?;
    let owner = text(info.get("owner")?.as_bytes()?, HOLDER_SHOWN);
    let since_ms = info.get("acquired_at").and_then(Value::as_integer).and_then(|at| u64::try_from(at).ok());
    let held = since_ms.map(|at| format!(" for {}", time(now_ms.saturating_sub(at))));
    Some(format!("; held by {owner}{}", held.unwrap_or_default()))
}

impl Drop for PlaceTeller {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
        if let Some(thread) = self.1.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_is_told_who_has_the_lock() {
        let info = b"%2\r\n$5\r\nowner\r\n$4\r\na\x1b[J\r\n$11\r\nacquired_at\r\n:1000\r\n";
        assert_eq!(holder_in(info, 62_000).as_deref(), Some("; held by a\\x1b[J for 1m01s"));
        assert_eq!(holder_in(b"%1\r\n$5\r\nowner\r\n_\r\n", 0), None, "a free lock has no holder");
    }
}
