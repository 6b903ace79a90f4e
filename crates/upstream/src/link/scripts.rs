//! The facts that decide how a lock script is sent: what the link's server and user support, and whether commands are pipelined behind it.

use std::cell::Cell;
use std::time::Duration;

/// On a link with a longer round trip, a pipeline does not wait for a script, because the script's text costs less.
const WAITED_ROUND_TRIP_MAX: Duration = Duration::from_millis(1);
/// How long one pipeline may wait for its scripts in all.
const PIPELINE_WAIT_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CommandPermission {
    /// The command has not been tried on this link.
    #[default]
    Unknown,
    Allowed,
    Denied,
}

/// How the link's user may number a write and read its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum NumberedReads {
    /// The script has not run on this link, or the server has lost it since.
    #[default]
    Untried,
    CommandsOrScript,
    Script,
    Denied,
}

/// Which ways of running a script the link's server and user support. Cached scripts are not tracked: the server may drop them at any time.
#[derive(Debug, Default)]
pub struct ScriptSupport {
    /// Whether the user may run `EVAL`, which ACLs can deny while allowing `EVALSHA`. Once this is `Allowed`, `is_redis_6` is known too.
    pub eval_permission: Cell<CommandPermission>,
    /// Whether the user may run `MULTI` and `EXEC`. Lock scripts need them only on Redis 6.
    pub multi_permission: Cell<CommandPermission>,
    /// The server is Redis 6, where scripts may ignore `min-replicas-to-write`.
    pub is_redis_6: Cell<bool>,
    pub numbered_reads: Cell<NumberedReads>,
    /// The shortest time in which the link has answered a request.
    pub round_trip_min: Cell<Option<Duration>>,
}

/// Tracks whether client commands are pipelined behind a lock script. If the script may need a retry, later commands must wait for its
/// reply, or they would overtake the retry.
#[derive(Debug, Default)]
pub struct PipelinePosition {
    /// Set if a command follows: how often its pipeline has waited for earlier scripts.
    earlier_waits: Cell<Option<u32>>,
    /// Later commands cannot be made to wait.
    is_retry_forbidden: Cell<bool>,
    /// The script has been sent.
    pub(crate) is_request_sent: Cell<bool>,
    needs_no_retry: Cell<bool>,
    is_sent_by_digest: Cell<bool>,
}

impl PipelinePosition {
    /// Records that a client wants to pipeline a command behind the script. This has no effect once the script is sent.
    pub fn mark_later_command(&self, earlier_waits: u32) {
        self.earlier_waits.update(|waits| waits.max(Some(earlier_waits)));
    }

    pub(crate) fn forbid_retry(&self) {
        self.is_retry_forbidden.set(true);
    }

    /// Whether the script is to be sent as text, so that later commands need not wait for its reply.
    pub fn needs_text(&self, support: &ScriptSupport) -> bool {
        let is_wait_short = |earlier_waits: u32| {
            support.round_trip_min.get().is_some_and(|round_trip| {
                round_trip <= WAITED_ROUND_TRIP_MAX && round_trip * earlier_waits < PIPELINE_WAIT_MAX
            })
        };
        self.is_retry_forbidden.get() || self.earlier_waits.get().is_some_and(|waits| !is_wait_short(waits))
    }

    /// Records that the script was sent in a form that needs no retry, so later commands can be sent at once.
    pub fn mark_no_retry_needed(&self) {
        self.needs_no_retry.set(true);
    }

    /// Records that the script was sent by digest, and that only `NOSCRIPT` or a failover can cause a retry.
    pub fn mark_sent_by_digest(&self) {
        self.is_sent_by_digest.set(true);
    }

    pub fn is_sent_by_digest(&self) -> bool {
        self.is_sent_by_digest.get()
    }

    pub fn needs_no_retry(&self) -> bool {
        self.needs_no_retry.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs_text(round_trip_us: Option<u64>, earlier_waits: Option<u32>) -> bool {
        let support = ScriptSupport::default();
        support.round_trip_min.set(round_trip_us.map(Duration::from_micros));
        let position = PipelinePosition::default();
        earlier_waits.inspect(|waits| position.mark_later_command(*waits));
        position.needs_text(&support)
    }

    #[test]
    fn a_script_goes_as_text_only_if_waiting_for_it_would_take_long() {
        assert!(!needs_text(Some(20_000), None), "nothing follows");
        assert!(!needs_text(Some(100), Some(0)));
        assert!(!needs_text(Some(100), Some(999)));
        assert!(needs_text(Some(100), Some(1000)), "the pipeline has waited for 100 ms");
        assert!(needs_text(Some(2000), Some(0)), "the upstream is far away");
        assert!(needs_text(None, Some(0)));
    }
}
