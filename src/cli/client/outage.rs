//! Distinguishes a node that is down from one whose upstream is down. Both look like a timeout or a closed connection, because a node holds
//! commands during an outage and then disconnects.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::reply::error_text;
use super::transport::ServerTarget;

/// The message that subcommands print when Lockgate is running but Redis is down.
pub const UPSTREAM_DOWN_MESSAGE: &str = "Lockgate answers, but its upstream does not";
/// A node that needs a login does not name its upstream to other machines during an outage, so `lockgate check` needs to be told.
const OUTAGE_ADVICE: &str = "the node's log and dashboard have the reason, and so has 'lockgate check' with the --config or \
                             --upstream that the node was started with";
const UNREACHABLE_REPLY: &str = "UNAVAILABLE the upstream cannot be reached";
/// Timeout for each probe (`QUIT`, then `PING`) that tests whether Lockgate or its upstream is down.
const OUTAGE_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerTarget {
    /// Checks that the Lockgate process replies. Sends `QUIT`, which needs neither a password nor the upstream. An error reply also counts
    /// as alive, because a node at its connection limit sends one.
    pub fn check_alive(&self, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        self.connect_without_handshake(timeout)?.call_until(&[b"QUIT"], deadline).map(drop)
    }

    /// Sends `LOCK.HEALTH` without `HELLO`, which waits for the upstream. A node with its own users can check a password without it.
    pub fn ask_health_in_outage(&self, timeout: Duration) -> io::Result<Value> {
        let mut client = self.connect_without_handshake(timeout)?;
        let reply = client.call(&[b"LOCK.HEALTH"])?;
        let needs_login = error_text(&reply).is_some_and(|line| line.starts_with("NOAUTH"));
        let Some(password) = self.endpoint.current_password().filter(|_| needs_login) else { return Ok(reply) };
        client.call(&[b"AUTH", self.endpoint.user.as_deref().unwrap_or("default").as_bytes(), password.as_bytes()])?;
        client.call(&[b"LOCK.HEALTH"])
    }

    /// Formats a failed request for the user. If Lockgate is alive but its upstream is down, reports that outage instead of `error`.
    pub fn diagnose_error(&self, error: &io::Error) -> String {
        let ping_upstream = || {
            let deadline = Instant::now() + OUTAGE_PROBE_TIMEOUT;
            self.connect(OUTAGE_PROBE_TIMEOUT)?.call_until(&[b"PING"], deadline)
        };
        if is_timeout_or_disconnect(error)
            && self.check_alive(OUTAGE_PROBE_TIMEOUT).is_ok()
            && ping_upstream().is_err_and(|error| is_timeout_or_disconnect(&error))
        {
            return format!("{self}: {UPSTREAM_DOWN_MESSAGE}; {OUTAGE_ADVICE}");
        }
        let explanation = self.explain_error(error);
        if explanation.contains(UNREACHABLE_REPLY) { format!("{explanation}; {OUTAGE_ADVICE}") } else { explanation }
    }
}

/// Whether `reply` is the error with which a running node answers for its upstream.
pub fn is_outage_reply(reply: &str) -> bool {
    reply.trim_start_matches('-').starts_with("UNAVAILABLE") && !reply.contains("shutting down")
}

/// Whether `error` is a timeout or a disconnect, as opposed to a refused connection or an error reply.
pub fn is_timeout_or_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | TimedOut | UnexpectedEof)
}
