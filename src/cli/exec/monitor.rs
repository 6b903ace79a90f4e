//! The supervisor's connection thread: acquires the lock, confirms its lease periodically, and releases it. This thread may block
//! indefinitely, because the main thread enforces the deadlines.

use std::collections::VecDeque;
use std::io::{self, PipeReader};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use super::lease::{ConfirmedLease, LockLoss};
use super::lock::{
    self, AcquireError, ExecLockRequest, HeldExecLock, NONBLOCKING_READ_TIMEOUT, REPLY_TIMEOUT, ReleaseOutcome,
};
use super::signals::ReceivedSignal;
use lockgate_client::lossy_text;
use lockgate_resp::protocol::frame::{Value, decode};

/// Maximum interval between checks that the lock is still held. It bounds how long a command runs without the lock.
const LOCK_HELD_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MIN_LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How often `exec` extends the lock per lease period. Lockgate's own renewal at half time would leave less lease to survive an outage.
const RENEWALS_PER_LEASE: u32 = 10;

/// An event that the connection thread or a signal thread sends to the main thread of the `lockgate exec` supervisor.
pub(super) enum SupervisorEvent {
    Signal(ReceivedSignal),
    ChildExited,
    WrapperDied,
    NotAcquired(AcquireError),
    Acquired { fence: i64 },
    Confirmed(ConfirmedLease),
    Lost(LockLoss),
    Released(ReleaseOutcome),
}

/// Acquires and monitors the lock, and releases it when the other end of `job_running` is closed.
pub(super) fn acquire_and_monitor_lock(
    lock_request: &ExecLockRequest,
    events: &Sender<SupervisorEvent>,
    job_running: &PipeReader,
) {
    let send = |event| drop(events.send(event));
    let release = |client, fence| {
        send(SupervisorEvent::Released(lock_request.release(client, fence, Instant::now() + REPLY_TIMEOUT)))
    };
    let lock = match lock::acquire_lock(lock_request, job_running) {
        Ok(lock) => lock,
        Err(AcquireError::Cancelled) => return release(None, None),
        Err(reason) => return send(SupervisorEvent::NotAcquired(reason)),
    };
    send(SupervisorEvent::Acquired { fence: lock.fence });
    let (pending_requests, now) = (VecDeque::new(), Instant::now());
    let mut monitor = LeaseMonitor {
        lock_request,
        lock,
        pending_requests,
        lease_duration: None,
        next_request_at: now,
        next_extension_at: now,
    };
    match monitor.renew_until_done(job_running, |lease| send(SupervisorEvent::Confirmed(lease))) {
        Ok(()) => {
            let fence = monitor.lock.fence;
            // Reads outstanding replies first, so that none is mistaken for the reply to `LOCK.RELEASE`.
            release(monitor.drain_replies().ok().map(|()| monitor.lock.client), Some(fence));
        }
        Err(loss) => {
            send(SupervisorEvent::Lost(loss));
            let _ = io::copy(&mut &*job_running, &mut io::sink());
            // Releases without a fence, because reconnecting may have acquired the lock anew with a different one.
            release(None, None);
        }
    }
}

#[derive(Clone, Copy)]
enum LeaseRequest {
    /// `LOCK.POSITION`: whether the lock is still held.
    Position,
    /// `LOCK.EXTEND`. Its reply does not say how long the lease is, so `Info` follows.
    Extend,
    /// `LOCK.INFO`: how much of the lease is left.
    Info,
}

struct LeaseMonitor<'a> {
    lock_request: &'a ExecLockRequest,
    lock: HeldExecLock,
    /// The requests that still await a reply, each with the time it was sent.
    pending_requests: VecDeque<(LeaseRequest, Instant)>,
    /// The longest remaining lease that the server has reported, capped at `--ttl`. It estimates the full lease duration.
    lease_duration: Option<Duration>,
    next_request_at: Instant,
    next_extension_at: Instant,
}

impl LeaseMonitor<'_> {
    /// Extends and checks the lease until the command has ended (`Ok`) or the lock is lost (`Err`).
    fn renew_until_done(&mut self, job_running: &PipeReader, confirm: impl Fn(ConfirmedLease)) -> Result<(), LockLoss> {
        loop {
            if self.pending_requests.is_empty()
                && self.next_request_at <= Instant::now()
                && let Err(error) = self.extend_or_check_lease()
            {
                self.reconnect(error.to_string(), None)?;
            }
            let request_due_at = self.pending_requests.is_empty().then_some(self.next_request_at);
            match self.lock.client.read_frame(Instant::now() + NONBLOCKING_READ_TIMEOUT) {
                Ok(frame) => self.handle_frame(&frame)?.into_iter().for_each(&confirm),
                Err(error) if error.kind() != io::ErrorKind::TimedOut => self.reconnect(error.to_string(), None)?,
                Err(_) if lock::wait_until_readable(&self.lock.client, job_running, request_due_at) => {}
                Err(_) => return Ok(()),
            }
        }
    }

    fn extend_or_check_lease(&mut self) -> io::Result<()> {
        let ExecLockRequest { options: exec, owner, .. } = self.lock_request;
        let (key, owner, now) = (exec.key.as_bytes(), owner.as_bytes(), Instant::now());
        self.next_request_at = now + self.extension_interval().min(LOCK_HELD_CHECK_INTERVAL);
        if now < self.next_extension_at {
            self.pending_requests.push_back((LeaseRequest::Position, now));
            return self.lock.client.send(&[b"LOCK.POSITION", key, owner]);
        }
        let (ttl, fence) = (exec.ttl.as_millis().to_string(), self.lock.fence.to_string());
        self.pending_requests.extend([(LeaseRequest::Extend, now), (LeaseRequest::Info, now)]);
        self.lock.client.send(&[b"LOCK.EXTEND", key, owner, ttl.as_bytes(), b"FENCE", fence.as_bytes()])?;
        self.lock.client.send(&[b"LOCK.INFO", key])
    }

    fn extension_interval(&self) -> Duration {
        (self.lease_duration.unwrap_or(self.lock_request.options.ttl) / RENEWALS_PER_LEASE)
            .max(MIN_LEASE_CHECK_INTERVAL)
    }

    /// Handles one reply or push message. Returns the remaining lease if the frame confirms that the lock is still held.
    fn handle_frame(&mut self, frame: &[u8]) -> Result<Option<ConfirmedLease>, LockLoss> {
        let reply = decode(frame).unwrap_or(Value::Error(b"ERR invalid reply"));
        if let Value::Push(parts) = &reply {
            return self.handle_push(parts).map(|()| None);
        }
        let Some((request, sent_at)) = self.pending_requests.pop_front() else { return Ok(None) };
        let ttl = self.lock_request.options.ttl;
        let remaining = match (request, &reply) {
            (LeaseRequest::Position, Value::Null | Value::Integer(1..)) => return Err(LockLoss::revoked()),
            // The user lacks permission for `LOCK.INFO`, so half a lease is assumed to remain: Lockgate renews the lock at half time, and
            // pushes `lock.lost` if it cannot.
            (LeaseRequest::Info, Value::Error(line)) if line.starts_with(b"NOPERM") => {
                self.lease_duration = Some(ttl);
                ttl / 2
            }
            // These replies say nothing about the lease, so the last confirmed one still applies.
            (LeaseRequest::Position | LeaseRequest::Extend, _) | (_, Value::Error(_)) => return Ok(None),
            (LeaseRequest::Info, info) => {
                if info.get("fence").and_then(Value::as_integer) != Some(self.lock.fence) {
                    return Err(LockLoss::revoked());
                }
                // A lock without expiry has a `ttl` of -1.
                let remaining_ms = info.get("ttl").and_then(Value::as_integer).unwrap_or(0);
                u64::try_from(remaining_ms).map_or(ttl, Duration::from_millis).min(ttl)
            }
        };
        let lease_duration = self.lease_duration.unwrap_or_default().max(remaining);
        self.lease_duration = Some(lease_duration);
        // If the remaining lease shows that `LOCK.EXTEND` had no effect (the upstream may refuse writes), the next request extends again.
        let was_extended = remaining >= lease_duration - lease_duration / RENEWALS_PER_LEASE;
        self.next_extension_at = if was_extended { sent_at + self.extension_interval() } else { sent_at };
        self.next_request_at = self.next_request_at.min(sent_at + self.extension_interval());
        Ok(Some(ConfirmedLease { duration: lease_duration, ends_at: sent_at + remaining }))
    }

    fn handle_push(&mut self, parts: &[Value<'_>]) -> Result<(), LockLoss> {
        let detail = parts.get(3).and_then(Value::as_bytes).map(lossy_text);
        match parts.first().and_then(Value::as_bytes) {
            Some(b"lock.lost") => Err(match detail {
                Some(reason) if reason == "expired" || reason == "max_hold" => LockLoss::Expired(reason),
                reason => reason.map_or_else(LockLoss::revoked, LockLoss::Revoked),
            }),
            Some(b"MOVING") => self.reconnect("Lockgate is shutting down".to_owned(), detail.as_deref()),
            _ => Ok(()),
        }
    }

    fn reconnect(&mut self, cause: String, replacement: Option<&str>) -> Result<(), LockLoss> {
        self.lock = lock::reconnect_and_reacquire(self.lock_request, self.lock.fence, replacement, cause)?;
        self.pending_requests.clear();
        Ok(())
    }

    fn drain_replies(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + LOCK_HELD_CHECK_INTERVAL;
        self.pending_requests.drain(..).try_for_each(|_| self.lock.client.read_reply(deadline).map(drop))
    }
}
