//! `lockgate locks acquire`: waits for a lock, on any node, and leaves it held.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::rivals::{Invocation, Rival, Turns};
use super::steps::{lease_words, read_number, to_args, warn_of_short_lease};
use crate::cli::args::LockRequest;
use crate::cli::client::outage::is_timeout_or_disconnect;
use crate::cli::client::{BlockingClient, ServerTarget, ValueExt, error_text, lossy_text, unexpected_reply};
use crate::cli::connect::select_node;
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::{map_bytes, map_text, map_u64};
use crate::cli::output::{CliResult, fail, print, report_busy_lock, report_cancelled_wait, report_superseded_wait};
use lockgate_telemetry::log::print_error;

/// The longest wait of a call that blocks its connection. A node that hangs is noticed after this time.
const BLOCKING_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_WAIT: Duration = Duration::from_secs(2);
/// How long after its deadline an invocation still tries to learn whether it has got the lock.
const LATE_RETRY_TIME: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const TRANSIENT_ERRORS: [&str; 7] =
    ["UNAVAILABLE", "LOADING", "BUSY ", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];

/// What one request has brought.
enum Answer {
    /// Has the key and the fence.
    Granted(String, i64),
    /// Has the reason if the lock is frozen.
    Busy(Option<String>),
    Cancelled,
    /// Has the node's error.
    Superseded(String),
    /// Another invocation under the same owner does this with the lock.
    Taken(&'static str),
    /// The owner holds the lock, and nothing tells which invocation has got it.
    InDoubt,
}

struct Connection {
    client: BlockingClient,
    /// Only `LOCK.POLL` tells a cancelled wait from one that the node has cut short.
    may_poll: bool,
}

struct Acquisition<'a> {
    request: &'a LockRequest,
    owner: &'a str,
    ttl: Option<Duration>,
    deadline: Instant,
    /// When a try first failed after the deadline.
    late_since: Option<Instant>,
    invocation: Invocation<'a>,
}

pub(super) fn acquire(nodes: &[ServerTarget], request: &LockRequest, owner: &str, ttl: Option<Duration>) -> CliResult {
    let deadline = Instant::now() + request.wait();
    let key = request.name();
    let mut acquisition = Acquisition {
        request,
        owner,
        ttl,
        deadline,
        late_since: None,
        invocation: Invocation::new(request.keys(), owner),
    };
    let mut server = select_node(nodes).map_err(fail)?;
    let mut connection = Ok(acquisition.connect(&server).map_err(|error| fail(server.diagnose_error(&error)))?);
    let (granted_key, fence) = loop {
        let asked_at = Instant::now();
        let mut answer = connection.and_then(|mut connection| Ok((acquisition.ask(&mut connection)?, connection)));
        let is_over = Instant::now() >= deadline;
        if let Ok((answer, connection)) = &mut answer
            && (matches!(answer, Answer::Granted(..) | Answer::Cancelled | Answer::Superseded(_))
                || is_over && matches!(answer, Answer::Busy(_)))
        {
            acquisition.invocation.remove_signature(&mut connection.client);
        }
        connection = match answer {
            Ok((Answer::Granted(key, fence), _)) => break (key, fence),
            Ok((Answer::Superseded(error), _)) => return Err(report_superseded_wait(request, &error)),
            Ok((Answer::Cancelled, _)) => return Err(report_cancelled_wait(request)),
            Ok((Answer::InDoubt, _)) => {
                return Err(fail(format!(
                    "'{owner}' holds '{key}', but a reply was lost, and the hold may be another invocation's; if no other job has \
                     this --owner, free the lock with 'locks release'"
                )));
            }
            Ok((Answer::Taken(verb), _)) => {
                return Err(fail(format!(
                    "another invocation already {verb} '{key}' under the owner '{owner}'; give each job its own --owner, \
                     and renew a lease with 'locks extend'"
                )));
            }
            Ok((Answer::Busy(freeze), _)) if is_over => return Err(report_busy_lock(request, freeze)),
            Ok((Answer::Busy(_), connection)) => Ok(connection),
            Err(error) if !may_pass(&error) || acquisition.is_out_of_tries() => {
                let is_unknown = may_pass(&error) && acquisition.invocation.unanswered_count > 0;
                let advice =
                    is_unknown.then(|| format!("; '{owner}' may have got '{key}', which 'locks release' frees"));
                return Err(fail(server.diagnose_error(&error) + &advice.unwrap_or_default()));
            }
            Err(_) => {
                server = select_node(nodes).unwrap_or(server);
                acquisition.connect(&server)
            }
        };
        let retry_at = if is_over { asked_at + RETRY_DELAY } else { deadline.min(asked_at + RETRY_DELAY) };
        std::thread::sleep(retry_at.saturating_duration_since(Instant::now()));
    };
    if let Some(refusal) = &acquisition.invocation.refusal {
        print_error(format_args!("warning: cannot rule out another invocation under the owner '{owner}': {refusal}"));
    }
    print(&if request.is_any() { format!("{granted_key} {fence}\n") } else { format!("{fence}\n") })
}

impl Acquisition<'_> {
    fn is_out_of_tries(&mut self) -> bool {
        let now = Instant::now();
        now >= self.deadline
            && (!self.invocation.needs_retry() || now >= *self.late_since.get_or_insert(now) + LATE_RETRY_TIME)
    }

    fn connect(&self, server: &ServerTarget) -> io::Result<Connection> {
        let mut client = server.connect(REPLY_TIMEOUT)?;
        self.invocation.name_connection(&mut client)?;
        let may_poll = !error_text(&client.call(&[b"LOCK.POLL"])?).is_some_and(|error| error.starts_with("NOPERM"));
        Ok(Connection { client, may_poll })
    }

    fn ask(&mut self, connection: &mut Connection) -> io::Result<Answer> {
        let turns = self.invocation.take_turns(&mut connection.client)?;
        let unanswered_before = self.invocation.unanswered_count;
        let answer = self.request_unless_taken(connection, &turns);
        // An unanswered request may have been granted by a node that crashed before it could check the version.
        if matches!(answer, Ok(Some(Answer::Superseded(_))))
            && unanswered_before > 0
            && self.invocation.refusal.is_none()
        {
            let _ = connection.client.call(&[b"LOCK.RELEASE", self.request.name().as_bytes(), self.owner.as_bytes()]);
        }
        if !answer.as_ref().is_err_and(is_timeout_or_disconnect) {
            self.invocation.end_turns(&mut connection.client, &turns);
        }
        let answer = answer.and_then(|answer| answer.map_or_else(|| self.await_outcome(&mut connection.client), Ok));
        if !answer.as_ref().is_err_and(|error| is_timeout_or_disconnect(error) || error.to_string().contains(" may ")) {
            self.invocation.unanswered_count = unanswered_before;
        }
        answer
    }

    /// Returns `None` if the request waits in the queue.
    fn request_unless_taken(
        &mut self,
        Connection { client, may_poll }: &mut Connection,
        turns: &Turns,
    ) -> io::Result<Option<Answer>> {
        let wait = match self.invocation.find_rival(client)? {
            Rival::Holds => return Ok(Some(Answer::Taken("holds"))),
            Rival::MayHold => return Ok(Some(Answer::InDoubt)),
            Rival::Waits => return Ok(Some(Answer::Taken("waits for"))),
            // That node would take this invocation's hold for its waiter's, also if the lock is free now.
            Rival::MayWait => {
                return Err(io::Error::other(
                    "UNAVAILABLE a node does not answer, and another invocation under this owner could be waiting there",
                ));
            }
            Rival::None => {
                let wait = self.deadline.saturating_duration_since(Instant::now());
                self.invocation.sign(client, wait)?;
                wait
            }
        };
        if !turns.have_time_left() {
            return Err(io::Error::other(
                "UNAVAILABLE looking for other invocations under this owner has taken too long; name fewer locks, or use a nearer node",
            ));
        }
        let blocking_time = if *may_poll { Duration::ZERO } else { wait.min(BLOCKING_WAIT_MAX) };
        let mut words = self.request_words(if *may_poll { wait } else { blocking_time });
        words.extend((*may_poll && !wait.is_zero()).then(|| "ASYNC".to_owned()));
        self.invocation.unanswered_count += 1;
        let reply = client.call_until(&to_args(&words), Instant::now() + blocking_time + REPLY_TIMEOUT);
        let is_late = blocking_time.is_zero() && turns.may_have_expired();
        self.invocation.has_late_request |= is_late && !matches!(reply, Ok(Value::Nil));
        match reply? {
            Value::Nil => Ok(Some(Answer::Busy(None))),
            // The node may have taken the request for a repeat of a later invocation's, so its reply counts as lost.
            _ if is_late => Err(io::ErrorKind::TimedOut.into()),
            Value::Int(0) => Ok(None),
            reply => match self.read_grant(&reply) {
                Some(grant) => Ok(Some(grant)),
                None => answer_unless_error(unexpected_reply(&reply).to_string()).map(Some),
            },
        }
    }

    fn read_grant(&self, reply: &Value) -> Option<Answer> {
        let (key, grant) = match (self.request.is_any(), reply.as_array()) {
            (false, _) => (self.request.name(), reply.clone()),
            (true, Some([key, fence])) => (lossy_text(key.as_bytes()?), fence.clone()),
            (true, Some([key, with_lease @ ..])) => (lossy_text(key.as_bytes()?), Value::Array(with_lease.to_vec())),
            (true, _) => return None,
        };
        let fence = read_number(&grant, &key)?;
        Some(Answer::Granted(key, fence))
    }

    fn request_words(&self, wait: Duration) -> Vec<String> {
        let request = self.request;
        let mut words = match request.is_any() {
            true => vec!["LOCK.ACQUIREANY".to_owned(), request.keys().len().to_string()],
            false => vec!["LOCK.ACQUIRE".to_owned()],
        };
        words.extend_from_slice(request.keys());
        words.extend([self.owner, "TTL"].map(str::to_owned));
        words.extend(lease_words(self.ttl));
        words.extend(request.shared.then(|| "SHARED".to_owned()));
        let options = [
            ("PRIORITY", request.priority.clone()),
            ("META", request.meta.clone()),
            ("LIMIT", request.limit.map(|limit| limit.to_string())),
            ("PERMITS", request.permits.map(|permits| permits.to_string())),
            ("SUPERSEDE", request.supersede.map(|version| version.to_string())),
            ("WAIT", Some(wait.as_micros().div_ceil(1000).to_string())),
        ];
        words.extend(options.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?])).flatten());
        words
    }

    fn await_outcome(&self, client: &mut BlockingClient) -> io::Result<Answer> {
        let poll_ms = POLL_WAIT.as_millis().to_string();
        let outcome = loop {
            let deadline = Instant::now() + POLL_WAIT + REPLY_TIMEOUT;
            let reply = client.call_until(&[b"LOCK.POLL", b"WAIT", poll_ms.as_bytes()], deadline)?;
            if let Some(outcome) = reply.as_array().ok_or_else(|| unexpected_reply(&reply))?.first() {
                break outcome.clone();
            }
        };
        match (&*map_text(&outcome, "event"), outcome.get("fence").and_then(Value::as_integer)) {
            ("granted", Some(fence)) => {
                let key = lossy_text(&map_bytes(&outcome, "key").unwrap_or_default());
                if let (None, Some(lease_ms)) = (self.ttl, map_u64(&outcome, "ttl")) {
                    warn_of_short_lease(&key, Duration::from_millis(lease_ms));
                }
                Ok(Answer::Granted(key, fence))
            }
            ("failed", _) => answer_unless_error(lossy_text(&map_bytes(&outcome, "reason").unwrap_or_default())),
            // A late copy of an unanswered request replaces its repeat.
            ("cancelled", _) if !matches!(&*map_text(&outcome, "reason"), "replaced" | "off") => Ok(Answer::Cancelled),
            _ => Ok(Answer::Busy(None)),
        }
    }
}

fn answer_unless_error(error: String) -> io::Result<Answer> {
    match error.split_once(' ') {
        Some(("FROZEN", reason)) => Ok(Answer::Busy(Some(reason.to_owned()))),
        Some(("SUPERSEDED", _)) => Ok(Answer::Superseded(error)),
        _ => Err(io::Error::other(error)),
    }
}

/// Whether a node is stopping or starting, or its upstream is failing over.
fn may_pass(error: &io::Error) -> bool {
    is_timeout_or_disconnect(error)
        || matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
        || TRANSIENT_ERRORS.iter().any(|code| error.to_string().starts_with(code))
}
