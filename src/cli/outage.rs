//! Distinguishes a node that is down from one whose upstream is down. Both look like a timeout or a closed connection, because a node holds
//! commands during an outage and then disconnects.

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::client::ServerTarget;
use super::output::fail;

/// What every subcommand prints about a live node during an outage.
pub(super) const UPSTREAM_DOWN_MESSAGE: &str = "Lockgate answers, but its upstream does not";
/// The time limit of each probe that [`ServerTarget::diagnose_error`] adds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerTarget {
    /// Succeeds if the node itself replies. `QUIT` needs neither a password nor the upstream. An error reply counts: a node at its
    /// connection limit is alive.
    pub(super) fn check_alive(&self, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        self.connect_without_handshake(timeout)?.call(&[b"QUIT"], deadline).map(drop)
    }

    /// Replaces `error`, which ended an exchange with this node, if an upstream outage is its cause.
    pub(super) fn diagnose_error(&self, error: io::Error) -> io::Error {
        let is_outage = is_unanswered(&error)
            && self.check_alive(PROBE_TIMEOUT).is_ok()
            && self.ping_upstream().is_err_and(|error| is_unanswered(&error));
        if is_outage {
            io::Error::other(format!("{UPSTREAM_DOWN_MESSAGE}; run 'lockgate check' for the reason"))
        } else {
            error
        }
    }

    /// Prints the diagnosed `error` with the node's address.
    pub(super) fn report_error(&self, error: io::Error) -> ExitCode {
        fail(format_args!("{self}: {}", self.diagnose_error(error)))
    }

    fn ping_upstream(&self) -> io::Result<()> {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        self.connect(PROBE_TIMEOUT)?.call(&[b"PING"], deadline).map(drop)
    }
}

/// Whether a command on an open connection got no reply.
pub(super) fn is_unanswered(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | TimedOut | UnexpectedEof)
}
