//! What decides how a lock script is sent: the link's knowledge of its server and user, and the script's position in a pipeline.

use std::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Permission {
    /// The command has not been tried on this link.
    #[default]
    Unknown,
    Allowed,
    Denied,
}

/// What the replies to lock scripts have shown about one link. It holds no list of cached scripts: the server may drop them at any time.
#[derive(Debug, Default)]
pub struct ScriptSupport {
    /// `EVAL`, which a user with `EVALSHA` may lack. Once it is allowed, `is_redis_6` is known as well.
    pub eval: Cell<Permission>,
    /// `MULTI` and `EXEC`, which only Redis 6 needs.
    pub multi: Cell<Permission>,
    /// Scripts may ignore `min-replicas-to-write` on this server.
    pub is_redis_6: Cell<bool>,
}

/// The position of a lock script among the commands of its clients. A script that may have to be sent again must be the last of them
/// until it has its reply.
#[derive(Debug, Default)]
pub struct PipelinePosition {
    is_followed: Cell<bool>,
    /// A request has taken this position.
    pub(crate) is_sent: Cell<bool>,
    is_final: Cell<bool>,
}

impl PipelinePosition {
    /// A client has a command to send behind the script. This has an effect only before the script is sent.
    pub fn mark_followed(&self) {
        self.is_followed.set(true);
    }

    pub fn is_followed(&self) -> bool {
        self.is_followed.get()
    }

    /// The script is sent in a form that needs no retry, so later commands can be sent at once.
    pub fn mark_final(&self) {
        self.is_final.set(true);
    }

    pub fn is_final(&self) -> bool {
        self.is_final.get()
    }
}
