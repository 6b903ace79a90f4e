//! The facts that decide how a lock script is sent: what the link's server and user support, and whether commands are pipelined behind it.

use std::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Permission {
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
    pub eval: Cell<Permission>,
    /// Whether the user may run `MULTI` and `EXEC`. Lock scripts need them only on Redis 6.
    pub multi: Cell<Permission>,
    /// The server is Redis 6, where scripts may ignore `min-replicas-to-write`.
    pub is_redis_6: Cell<bool>,
}

/// Tracks whether client commands are pipelined behind a lock script. If the script may need a retry, later commands must wait for its
/// reply, or they would overtake the retry.
#[derive(Debug, Default)]
pub struct PipelinePosition {
    is_followed: Cell<bool>,
    /// The script has been sent.
    pub(crate) is_sent: Cell<bool>,
    is_final: Cell<bool>,
}

impl PipelinePosition {
    /// Records that a client wants to pipeline a command behind the script. This has no effect once the script is sent.
    pub fn mark_followed(&self) {
        self.is_followed.set(true);
    }

    pub fn is_followed(&self) -> bool {
        self.is_followed.get()
    }

    /// Records that the script was sent in a form that needs no retry, so later commands can be sent at once.
    pub fn mark_final(&self) {
        self.is_final.set(true);
    }

    pub fn is_final(&self) -> bool {
        self.is_final.get()
    }
}
