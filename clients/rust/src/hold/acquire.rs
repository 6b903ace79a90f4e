//! Waits for a lock. Asking again is safe, on any node, and keeps the position in the queue.

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value, cmd, make_extension_error};
use tokio::time::{Instant, sleep_until, timeout};

use super::keep::renew;
use super::state::{Hold, Lease, to_millis};
use crate::connection::{Connection, Outcome, Role};
use crate::error::{Error, ErrorKind};
use crate::link::{Link, NODE_PATIENCE, Reply};
use crate::reply::{ValueExt, parse_lease};
use crate::session::RETRY_DELAY;

/// How long after its wait a call is still retried, so that a single try survives a stale connection.
const RETRY_GRACE: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_hours(24);
/// A call that blocks its connection returns before the node could be taken for silent.
const BLOCKING_WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) struct Wait<'a> {
    hold: &'a Hold,
    link: &'a mut Link,
    deadline: Option<Instant>,
    /// The fence of the latest grant, which has to be released even if the wait fails.
    pub fence: Option<u64>,
    /// A request has had an unknown outcome, and may have been granted.
    pub is_in_doubt: bool,
}

impl<'a> Wait<'a> {
    pub fn new(hold: &'a Hold, link: &'a mut Link, deadline: Option<Instant>) -> Self {
        Wait { hold, link, deadline, fence: None, is_in_doubt: false }
    }

    pub async fn run(&mut self) -> Result<Lease, Error> {
        while self.hold.has_users() {
            let asked_at = Instant::now();
            let sent_before = self.link.sent_count;
            let result = self.ask().await;
            let deadline = self.deadline;
            let is_past = |grace| deadline.is_some_and(|deadline| Instant::now() >= deadline + grace);
            let resume_at = match result {
                Ok(Some(lease)) => return Ok(lease),
                Err(error) if error.is_transient() => {
                    self.is_in_doubt |= self.link.sent_count > sent_before;
                    if is_past(RETRY_GRACE) {
                        return Err(error);
                    }
                    Instant::now() + RETRY_DELAY
                }
                Err(error) if error.code() != Some("FROZEN") || is_past(Duration::ZERO) => return Err(error),
                Ok(None) if is_past(Duration::ZERO) => return Err(self.timeout_error()),
                // A wait ends early if the node caps it, or does not queue.
                _ => self.deadline.into_iter().fold(asked_at + RETRY_DELAY, Instant::min),
            };
            tokio::select! {
                () = sleep_until(resume_at) => {}
                () = self.hold.abandoned() => {}
            }
        }
        Err(Error::new(ErrorKind::Cancelled, "the wait was abandoned"))
    }

    fn timeout_error(&self) -> Error {
        if !self.hold.options.is_any {
            return Error::timeout(self.hold.key());
        }
        let keys: Vec<&str> = self.hold.keys.iter().map(|key| key.given.as_str()).collect();
        Error::new(ErrorKind::Timeout, format!("none of the locks '{}' was free in time", keys.join("', '")))
    }

    /// Makes one request, and returns a lease that is fresh enough to start work on.
    async fn ask(&mut self) -> Result<Option<Lease>, Error> {
        let Some(Reply { value, sent_at, attachment }) = self.request().await? else { return Ok(None) };
        let is_private = attachment.connection.role == Role::Private;
        self.link.home = Some(attachment);
        let (fence, mut lease) = match parse_lease(&value) {
            Some((fence, length)) => {
                if let [key, _, _] = value.items() {
                    self.hold.choose_key(&key.text().unwrap_or_default());
                }
                (fence, Lease { start: sent_at, length })
            }
            None if value == Value::Int(0) => match self.await_grant(sent_at).await? {
                Some(grant) => grant,
                None => return Ok(None),
            },
            None => return Ok(None),
        };
        self.fence = Some(fence);
        if self.is_in_doubt && self.hold.keys.len() > 1 {
            self.release_other_keys().await?;
        }
        // After a wait the lease may be nearly over, and `at_least` is a promise about all of it.
        let is_stale = lease.time_at(1.0) <= Instant::now() + self.hold.ttl().mul_f64(0.75)
            || !self.hold.options.at_least.is_zero();
        if (is_private || value == Value::Int(0)) && is_stale && self.hold.has_users() {
            match renew(self.hold, self.link, (fence, lease), NODE_PATIENCE).await? {
                Some(renewed) => lease = renewed,
                None => return Ok(None),
            }
        }
        if Instant::now() >= lease.time_at(0.5) {
            let message = format!("the lease of '{}' was half over when its grant arrived", self.hold.key());
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(Some(lease))
    }

    /// A copy of the request can wait on another node, whose connection is still open. That node would renew a second key.
    async fn release_other_keys(&mut self) -> Result<(), Error> {
        let hold = self.hold;
        let command =
            hold.command_for("LOCK.RELEASEALL", hold.keys.iter().filter(|key| key.stored != hold.stored_key()));
        match self.link.call(|| command.clone(), NODE_PATIENCE).await {
            Err(error) if error.is_transient() => Err(error),
            // A user without this permission keeps the lock that it has got.
            _ => Ok(()),
        }
    }

    /// Sends the request. Returns `None` if the wait was abandoned.
    async fn request(&mut self) -> Result<Option<Reply>, Error> {
        let hold = self.hold;
        let deadline = self.deadline;
        let connect = async {
            match hold.options.is_ephemeral {
                true => hold.session.connect_ephemeral().await,
                false => Ok((hold.session.connect(Role::Regular).await?, None)),
            }
        };
        let (connection, turn) = tokio::select! {
            biased;
            () = hold.abandoned() => return Ok(None),
            connected = connect => connected?,
        };
        self.link.forget_outcomes();
        if !hold.session.may_poll() && !hold.options.wait.is_zero() {
            drop(turn);
            return self.request_blocking().await;
        }
        let command = || build_request(hold, time_left(deadline, WAIT_MAX), true);
        let sent_before = self.link.sent_count;
        let reply = match hold.options.is_ephemeral {
            true => self.link.send(&connection, command()).await,
            false => self.link.call(command, NODE_PATIENCE).await,
        };
        let reply_count = usize::from(reply.as_ref().map_or_else(|error| error.code().is_some(), |_| true));
        self.is_in_doubt |= self.link.sent_count > sent_before + reply_count;
        reply.map(Some)
    }

    /// A user who may not run `LOCK.POLL` has to wait on a connection of its own.
    async fn request_blocking(&mut self) -> Result<Option<Reply>, Error> {
        let is_usable = |home: &Arc<Connection>| home.role == Role::Private && !home.is_closed();
        let connection = match self.link.home_connection().filter(is_usable) {
            Some(home) => home,
            None => self.hold.session.connect(Role::Private).await?,
        };
        let wait = time_left(self.deadline, BLOCKING_WAIT_MAX);
        let command = build_request(self.hold, wait, false);
        let reply = tokio::select! {
            reply = self.link.send(&connection, command) => reply.map(Some),
            () = self.hold.abandoned() => Ok(None),
        };
        let Ok(Some(Reply { value, sent_at, .. })) = &reply else {
            self.is_in_doubt |= reply.is_ok();
            connection.close();
            return reply;
        };
        // The reply to a cancelled wait differs from that to a timeout only in its time.
        let is_early = *value == Value::Nil && sent_at.elapsed() < wait.mul_f64(0.99);
        if is_early && self.is_blocking_call_cancelled(&connection).await {
            return Err(Error::cancelled(self.hold.key()));
        }
        reply
    }

    async fn await_grant(&mut self, sent_at: Instant) -> Result<Option<(u64, Lease)>, Error> {
        let outcome = tokio::select! {
            outcome = next_wait_outcome(self.link) => outcome?,
            () = self.hold.abandoned() => self.cancel().await?,
        };
        match (outcome.event.as_str(), outcome.fence) {
            ("granted", Some(fence)) => {
                self.hold.choose_key(&outcome.key);
                Ok(Some((fence, Lease { start: sent_at.max(outcome.polled_at), length: outcome.ttl })))
            }
            ("failed", _) => {
                let (code, detail) = outcome.reason.split_once(' ').unwrap_or((&outcome.reason, ""));
                let cause = make_extension_error(code.to_owned(), Some(detail.to_owned()));
                let error = Error::from_node(outcome.connection.address(), cause);
                self.hold.session.report_failure(&outcome.connection, &error);
                Err(error)
            }
            ("cancelled", _) if self.hold.has_users() && self.is_cancelled(&outcome.reason) => {
                Err(Error::cancelled(self.hold.key()))
            }
            _ => Ok(None),
        }
    }

    /// Only a copy of the own request is a reason to go on after the wait was replaced. Two calls with one owner would take turns for ever.
    fn is_cancelled(&self, reason: &str) -> bool {
        reason != "off" && !(reason == "replaced" && self.is_in_doubt)
    }

    /// Whether it was `LOCK.CANCEL` that has ended a blocking call early. Its reply has no reason.
    async fn is_blocking_call_cancelled(&mut self, connection: &Arc<Connection>) -> bool {
        if self.is_queuing_off(connection).await {
            return false;
        }
        if !self.is_in_doubt {
            return true;
        }
        // A late copy of the request waits or holds the lock, whereas `LOCK.CANCEL` ends all copies.
        let position = self.link.send(connection, self.hold.command("LOCK.POSITION")).await;
        position.is_ok_and(|position| position.value == Value::Nil)
    }

    /// Leaves the queue, and follows the request to its outcome, because that may be a grant.
    async fn cancel(&mut self) -> Result<Outcome, Error> {
        let unknown = || Error::new(ErrorKind::Unavailable, "the wait could not be cancelled");
        let home = self.link.home_connection().ok_or_else(unknown)?;
        self.link.send(&home, self.hold.command("LOCK.CANCEL")).await.map_err(|_| unknown())?;
        timeout(NODE_PATIENCE, next_wait_outcome(self.link)).await.map_err(|_| unknown())?
    }

    /// Whether the node is in the mode `off`, in which it ends every wait as `LOCK.CANCEL` does.
    async fn is_queuing_off(&mut self, connection: &Arc<Connection>) -> bool {
        let health = self.link.send(connection, cmd("LOCK.HEALTH")).await;
        health.is_ok_and(|health| health.value.field("mode").text().as_deref() == Some("off"))
    }
}

/// Skips the losses of earlier grants.
async fn next_wait_outcome(link: &mut Link) -> Result<Outcome, Error> {
    loop {
        let outcome = link.next_outcome().await?;
        if outcome.event != "lost" {
            return Ok(outcome);
        }
    }
}

fn time_left(deadline: Option<Instant>, longest: Duration) -> Duration {
    deadline.map_or(longest, |deadline| deadline.saturating_duration_since(Instant::now()).min(longest))
}

fn build_request(hold: &Hold, wait: Duration, is_async: bool) -> Cmd {
    let mut command = hold.request_command();
    let options = &hold.options;
    if !wait.is_zero() {
        command.arg("WAIT").arg(to_millis(wait)).arg(is_async.then_some("ASYNC"));
        command.arg(options.is_leadership.then_some("STANDBY"));
    }
    command.arg(options.priority.map(|priority| ("PRIORITY", priority as u32)));
    command.arg(options.meta.as_ref().map(|meta| ("META", meta)));
    command.arg(options.supersede.map(|version| ("SUPERSEDE", version)));
    hold.add_mode(&mut command);
    command
}
