//! Distinguishes a node that is down from one whose upstream is down. Both look like a timeout or a closed connection, because a node holds
//! commands during an outage and then disconnects.

use std::io;
use std::time::{Duration, Instant};

use crate::connection::ServerTarget;

/// What every subcommand prints about a live node during an outage.
pub const UPSTREAM_DOWN_MESSAGE: &str = "Lockgate answers, but its upstream does not";
/// The time limit of each probe that [`ServerTarget::diagnose_error`] adds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerTarget {
    /// Succeeds if the node itself replies. `QUIT` needs neither a password nor the upstream. An error reply counts: a node at its
    /// connection limit is alive.
    pub fn check_alive(&self, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        self.connect_without_handshake(timeout)?.call_until(&[b"QUIT"], deadline).map(drop)
    }

    /// The message for `error`, which ended an exchange with this node. It names an upstream outage instead, if that is the cause.
    pub fn diagnose_error(&self, error: &io::Error) -> String {
        let ping_upstream = || {
            let deadline = Instant::now() + PROBE_TIMEOUT;
            self.connect(PROBE_TIMEOUT)?.call_until(&[b"PING"], deadline)
        };
        if is_unanswered(error)
            && self.check_alive(PROBE_TIMEOUT).is_ok()
            && ping_upstream().is_err_and(|error| is_unanswered(&error))
        {
            return format!("{self}: {UPSTREAM_DOWN_MESSAGE}; run 'lockgate check' for the reason");
        }
        format!("{self}: {error}")
    }
}

/// Whether a command on an open connection got no reply.
pub fn is_unanswered(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | TimedOut | UnexpectedEof)
}
