//! The facts that decide how a lock script is sent: what the link's server and user support, and whether commands are pipelined behind it.

use std::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CommandPermission {
    /// The command has not been tried on this link.
    #[default]
    Unknown,
    Allowed,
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
}

/// Tracks whether client commands are pipelined behind a lock script. If the script may need a retry, later commands must wait for its
/// reply, or they would overtake the retry.
#[derive(Debug, Default)]
pub struct PipelinePosition {
    has_later_command: Cell<bool>,
    /// The script has been sent.
    pub(crate) is_request_sent: Cell<bool>,
    needs_no_retry: Cell<bool>,
    is_sent_by_digest: Cell<bool>,
}

impl PipelinePosition {
    /// Records that a client wants to pipeline a command behind the script. This has no effect once the script is sent.
    pub fn mark_later_command(&self) {
        self.has_later_command.set(true);
    }

    pub fn has_later_command(&self) -> bool {
        self.has_later_command.get()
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
