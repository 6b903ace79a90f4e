//! The supervisor's task that holds the lock, through the Rust package. The main thread enforces the deadlines on its own.

use std::io;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use lockgate_client::{Acquire, Error, ErrorKind, Lock, Locks, Loss};
use tokio::sync::oneshot;

use super::lease::{ConfirmedLease, LockLoss};
use super::progress::Progress;
use super::signals::ReceivedSignal;
use crate::cli::args::ExecOptions;
use crate::cli::client::outage::is_timeout_or_disconnect;
use crate::cli::client::{NodeConnector, ServerTarget, to_io_error};

/// How long the end of the lock may take to be confirmed.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `exec` tries again at the start if a node has closed the connection. That gets past a node that is shutting down.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// The longest interval between checks that the lock is still held. It bounds how long a command runs without the lock.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time since the last renewal is missing from the outage that a job survives.
const RENEWALS_PER_LEASE: u32 = 30;
/// Short leases are renewed with every check, but no more often than this.
const RENEWALS_PER_SHORT_LEASE: u32 = 10;
/// A reported lease may be this much too short through rounding and the time on the way, without any limit.
const LEASE_TOLERANCE: Duration = Duration::from_millis(100);

/// An event that the holder or a signal thread sends to the main thread of the supervisor.
pub(super) enum SupervisorEvent {
    Signal(ReceivedSignal),
    ChildExited,
    WrapperDied,
    NotAcquired(AcquireError),
    Acquired {
        key: String,
        fence: u64,
    },
    Confirmed(ConfirmedLease),
    /// A node has refused to renew the latest confirmed lease, for this reason.
    RenewalRefused(String),
    Lost(LockLoss),
    Released(ReleaseOutcome),
}

/// Why the lock was not acquired.
pub(super) enum AcquireError {
    /// Has the reason if the lock is frozen.
    TimedOut(Option<String>),
    Cancelled,
    /// Has the node's error.
    Superseded(String),
    /// Each node that was asked, with its error.
    Failed(Vec<(ServerTarget, io::Error)>),
    Refused(String),
    /// The lock was granted, but a limit allows only this lease, which is less than `--at-least`.
    TooShort(Duration),
}

pub(super) enum ReleaseOutcome {
    Released,
    /// The lock had already been lost.
    NotHeld,
    /// The lock may stay held until its lease ends.
    Failed,
    /// The lock stays held for the rest of `--at-least`.
    Kept,
    /// A limit has cut the rest of `--at-least` to `lease`.
    KeptShorter {
        lease: Duration,
    },
}

/// The lock to acquire, the owner name, and the nodes to ask.
pub(super) struct Holder {
    pub options: ExecOptions,
    pub owner: String,
    nodes: NodeConnector,
    locks: Locks,
}

impl Holder {
    pub fn new(options: ExecOptions, servers: Vec<ServerTarget>, owner: String) -> io::Result<Self> {
        let nodes = NodeConnector(servers);
        let mut locks = Locks::builder().connector(nodes.clone());
        for server in &nodes.0 {
            locks = locks.node(&server.to_client().map_err(|error| to_io_error(&error))?);
        }
        Ok(Holder { options, owner, nodes, locks: locks.build() })
    }

    /// Holds the lock until `job_ended`, which says whether the command was started, or is dropped.
    pub async fn hold(&self, events: &Sender<SupervisorEvent>, mut job_ended: oneshot::Receiver<bool>) {
        let send = |event| drop(events.send(event));
        let acquired = tokio::select! {
            acquired = self.acquire() => Some(acquired),
            _ = &mut job_ended => None,
        };
        let Some(Ok(lock)) = acquired else {
            // This waits for the release of a lock that may have been granted after all.
            self.locks.close().await;
            let error = acquired.and_then(Result::err);
            return send(
                error.map_or(SupervisorEvent::Released(ReleaseOutcome::NotHeld), SupervisorEvent::NotAcquired),
            );
        };
        let ends_at = Instant::now() + self.options.at_least.unwrap_or_default();
        send(SupervisorEvent::Acquired { key: lock.key().to_owned(), fence: lock.fence() });
        let has_job_started = tokio::select! {
            has_job_started = job_ended => has_job_started == Ok(true),
            () = self.report_lease(&lock, send) => unreachable!("it never ends"),
        };
        let outcome = match has_job_started && Instant::now() < ends_at {
            true => lock.expire_at(ends_at.into(), RELEASE_TIMEOUT).await.map(|lease| match lease {
                Some(lease) if Instant::now() + lease + LEASE_TOLERANCE < ends_at => {
                    ReleaseOutcome::KeptShorter { lease }
                }
                Some(_) => ReleaseOutcome::Kept,
                None => ReleaseOutcome::Failed,
            }),
            false => (lock.release_within(RELEASE_TIMEOUT).await)
                .map(|is_confirmed| if is_confirmed { ReleaseOutcome::Released } else { ReleaseOutcome::Failed }),
        };
        send(SupervisorEvent::Released(outcome.unwrap_or(ReleaseOutcome::NotHeld)));
    }

    /// Releases the lock of a supervisor that was killed. Its owner gets the same hold if it asks again.
    pub async fn release_orphaned_lock(&self) -> Result<(), Error> {
        self.request()?.wait(Duration::ZERO).await?.release().await
    }

    async fn acquire(&self) -> Result<Lock, AcquireError> {
        let request = self.request().map_err(|error| self.explain(&error))?;
        self.connect().await?;
        let progress = Progress::show(&self.options, &self.owner, &self.nodes.0);
        let lock = request.await.map_err(|error| self.explain(&error))?;
        drop(progress);
        let lease = lock.lease().length;
        if Some(lease + LEASE_TOLERANCE) < self.options.at_least {
            Err(AcquireError::TooShort(lease))
        } else {
            Ok(lock)
        }
    }

    /// A wrong address fails at once, and not at the end of the wait.
    async fn connect(&self) -> Result<(), AcquireError> {
        let retry_until = Instant::now() + RECONNECT_GRACE;
        loop {
            let Err(error) = self.locks.connect().await else { return Ok(()) };
            // The address is right, and only the upstream cannot select the database yet.
            if matches!(error.code(), Some("BUSY" | "LOADING")) {
                return Ok(());
            }
            let may_pass = error.node_errors().any(|(_, cause)| is_timeout_or_disconnect(&to_io_error(cause)));
            if !may_pass || Instant::now() >= retry_until {
                return Err(self.explain(&error));
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// The lock is not ephemeral: if the connection breaks, its lease leaves time to resume it or to stop the command.
    fn request(&self) -> Result<Acquire, Error> {
        let ExecOptions { lock, ttl, at_least, .. } = &self.options;
        let renew_every = (*ttl / RENEWALS_PER_LEASE).max(CHECK_INTERVAL.min(*ttl / RENEWALS_PER_SHORT_LEASE));
        let request =
            if lock.is_any() { self.locks.acquire_any(lock.keys()) } else { self.locks.acquire_all(lock.keys()) };
        let request = lock.supersede.into_iter().fold(request, Acquire::supersede);
        let request = request.owner(&self.owner).wait(lock.wait()).ttl(*ttl);
        let request =
            request.at_least(at_least.unwrap_or_default()).renew_every(renew_every).check_every(CHECK_INTERVAL);
        let request = if lock.shared { request.shared() } else { request };
        let request =
            lock.permits.into_iter().fold(lock.limit.into_iter().fold(request, Acquire::limit), Acquire::permits);
        let priority = lock.priority.as_deref().map(str::parse).transpose()?;
        Ok(lock.meta.iter().fold(priority.into_iter().fold(request, Acquire::priority), Acquire::meta))
    }

    async fn report_lease(&self, lock: &Lock, send: impl Fn(SupervisorEvent)) {
        let mut lease = lock.lease();
        let mut duration = Duration::ZERO;
        let error = loop {
            // The leases shrink as `max_hold` comes near, and the time to stop the job must not shrink with them.
            let length = lease.length.min(self.options.ttl);
            duration = duration.max(length);
            send(SupervisorEvent::Confirmed(ConfirmedLease { duration, ends_at: lease.start.into_std() + length }));
            let report_refusal = async {
                send(SupervisorEvent::RenewalRefused(self.explain_refusal(&lock.renewal_refused().await)));
                std::future::pending().await
            };
            tokio::select! {
                biased;
                error = lock.lost() => break error,
                renewed = lock.renewed(lease) => lease = renewed,
                () = report_refusal => {}
            }
        };
        send(SupervisorEvent::Lost(match error.kind() {
            ErrorKind::Lost(loss @ Loss::Revoked) => LockLoss::Revoked(loss.to_string()),
            ErrorKind::Lost(loss) if error.code().is_none() => LockLoss::Expired(loss.to_string()),
            _ => LockLoss::Expired(self.explain_refusal(&error)),
        }));
        std::future::pending().await
    }

    /// Leaves out the nodes that have not answered.
    fn explain_refusal(&self, error: &Error) -> String {
        let refusal = error.node_errors().find(|(_, cause)| cause.code().is_some()).map(|(address, cause)| {
            let node = self.nodes.find_node(address);
            node.explain_error(&node.add_login_hint(to_io_error(cause)))
        });
        format!("its lease cannot be renewed: {}", refusal.unwrap_or_else(|| error.to_string()))
    }

    fn explain(&self, error: &Error) -> AcquireError {
        let failures = error.node_errors().map(|(address, cause)| {
            let node = self.nodes.find_node(address);
            let cause = node.add_login_hint(to_io_error(cause));
            (node, cause)
        });
        match (error.kind(), failures.collect::<Vec<_>>()) {
            (ErrorKind::Timeout, _) => AcquireError::TimedOut(None),
            (ErrorKind::Cancelled, _) => AcquireError::Cancelled,
            (ErrorKind::Superseded, _) => AcquireError::Superseded(error.to_string()),
            _ if error.code() == Some("FROZEN") => {
                AcquireError::TimedOut(error.to_string().strip_prefix("FROZEN ").map(str::to_owned))
            }
            (_, failures) if failures.is_empty() => AcquireError::Refused(error.to_string()),
            (_, failures) => AcquireError::Failed(failures),
        }
    }
}
