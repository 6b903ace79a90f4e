//! `lockgate locks acquire`, `extend` and `release`: a lock that outlasts the process, as between the steps of a CI job.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::node::NodeLocks;
use crate::cli::args::{HeldLock, LockRequest};
use crate::cli::client::outage::is_timeout_or_disconnect;
use crate::cli::client::{BlockingClient, ServerTarget, ValueExt, error_text, unexpected_reply};
use crate::cli::connect::select_node;
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::output::{CliResult, fail, print, report_busy_lock};
use lockgate_config::units::format_duration;
use lockgate_core::text::escape;
use lockgate_telemetry::log::print_error;

/// Nothing renews the lock, so the node's own default would end it in the middle of an ordinary job.
const DEFAULT_TTL: Duration = Duration::from_hours(1);
/// A longer wait is repeated, which keeps the place in the queue. A node that hangs is noticed after this time.
const WAIT_PER_CALL_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// What one `LOCK.ACQUIRE` has brought.
enum Answer {
    Granted(i64),
    /// Has the reason if the lock is frozen.
    Busy(Option<String>),
}

pub(super) fn acquire(nodes: &[ServerTarget], request: &LockRequest, owner: &str, ttl: Option<Duration>) -> CliResult {
    let deadline = Instant::now() + request.wait();
    let mut server = select_node(nodes).map_err(fail)?;
    let mut client = Ok(server.connect(REPLY_TIMEOUT).map_err(|error| fail(server.diagnose_error(&error)))?);
    loop {
        let asked_at = Instant::now();
        let wait = deadline.saturating_duration_since(asked_at).min(WAIT_PER_CALL_MAX);
        let answer = client.and_then(|mut client| Ok((ask(&mut client, request, owner, ttl, wait)?, client)));
        let is_over = Instant::now() >= deadline;
        client = match answer {
            Ok((Answer::Granted(fence), _)) => return print(&format!("{fence}\n")),
            Ok((Answer::Busy(freeze), _)) if is_over => return Err(report_busy_lock(request, freeze)),
            Ok((Answer::Busy(_), client)) => Ok(client),
            Err(error) if is_over || !may_pass(&error) => return Err(fail(server.diagnose_error(&error))),
            Err(_) => {
                server = select_node(nodes).unwrap_or(server);
                server.connect(REPLY_TIMEOUT)
            }
        };
        std::thread::sleep((asked_at + RETRY_DELAY).min(deadline).saturating_duration_since(Instant::now()));
    }
}

fn ask(
    client: &mut BlockingClient,
    request: &LockRequest,
    owner: &str,
    ttl: Option<Duration>,
    wait: Duration,
) -> io::Result<Answer> {
    let mut words = ["LOCK.ACQUIRE", &request.key, owner, "TTL"].map(str::to_owned).to_vec();
    words.extend(lease_words(ttl));
    words.extend(request.shared.then(|| "SHARED".to_owned()));
    let options = [
        ("WAIT", Some(wait.as_micros().div_ceil(1000).to_string())),
        ("PRIORITY", request.priority.clone()),
        ("META", request.meta.clone()),
        ("LIMIT", request.limit.map(|limit| limit.to_string())),
        ("PERMITS", request.permits.map(|permits| permits.to_string())),
    ];
    words.extend(options.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?])).flatten());
    let reply = client.call_until(&to_args(&words), Instant::now() + wait + REPLY_TIMEOUT)?;
    if reply == Value::Nil {
        return Ok(Answer::Busy(None));
    }
    if let Some(reason) = error_text(&reply).as_deref().and_then(|line| line.strip_prefix("FROZEN ")) {
        return Ok(Answer::Busy(Some(reason.to_owned())));
    }
    read_number(&reply, &request.key).map(Answer::Granted).ok_or_else(|| unexpected_reply(&reply))
}

/// Whether a node is stopping or starting, or its upstream is failing over.
fn may_pass(error: &io::Error) -> bool {
    is_timeout_or_disconnect(error)
        || matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
        || error.to_string().starts_with("UNAVAILABLE")
}

pub(super) fn extend(node: &mut NodeLocks<'_>, lock: &HeldLock, ttl: Option<Duration>) -> CliResult {
    let words = ["LOCK.EXTEND", &lock.key, &lock.owner].map(str::to_owned).into_iter().chain(lease_words(ttl));
    report_change(&node.call(&to_args(&words.collect::<Vec<_>>()))?, lock, "extended")
}

pub(super) fn release(node: &mut NodeLocks<'_>, lock: &HeldLock) -> CliResult {
    report_change(&node.call(&[b"LOCK.RELEASE", lock.key.as_bytes(), lock.owner.as_bytes()])?, lock, "released")
}

fn report_change(reply: &Value, HeldLock { key, owner }: &HeldLock, change: &str) -> CliResult {
    match read_number(reply, key) {
        Some(1) => print(&format!("{}: {change}\n", escape(key))),
        Some(_) => Err(fail(format!("'{owner}' does not hold '{key}'"))),
        None => Err(fail(unexpected_reply(reply))),
    }
}

/// A lease that the user has named is granted in full or refused. A limit may shorten the default one.
fn lease_words(ttl: Option<Duration>) -> impl Iterator<Item = String> {
    let may_shorten = ttl.is_none().then(|| "WITHTTL".to_owned());
    [ttl.unwrap_or(DEFAULT_TTL).as_millis().to_string()].into_iter().chain(may_shorten)
}

/// The number in a reply, with or without `WITHTTL`. Warns if the default lease was shortened.
fn read_number(reply: &Value, key: &str) -> Option<i64> {
    let Some([number, lease_ms]) = reply.as_array() else { return reply.as_integer() };
    let lease = Duration::from_millis(lease_ms.as_integer()?.unsigned_abs());
    if lease < DEFAULT_TTL.mul_f64(0.99) {
        print_error(format_args!("warning: a limit allows '{key}' a lease of only {}", format_duration(lease)));
    }
    number.as_integer()
}

fn to_args(words: &[String]) -> Vec<&[u8]> {
    words.iter().map(String::as_bytes).collect()
}
