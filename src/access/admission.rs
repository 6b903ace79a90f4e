//! The authorization gate for all client commands. Only this file can construct a [`Permitted`], and code that executes or forwards a
//! command requires one, so no command can bypass the check.

use std::ops::Deref;
use std::rc::Rc;

use super::rights::{Begun, Refusal, Rights};
use crate::domain::Db;
use crate::protocol::request::RequestFrame;

/// Proof that a complete command was authorized, or that its authorization is left to the upstream.
#[derive(Clone, Debug)]
pub struct Permitted(RequestFrame);

impl Deref for Permitted {
    type Target = RequestFrame;

    fn deref(&self) -> &RequestFrame {
        &self.0
    }
}

impl Permitted {
    /// Transfers the authorization to a re-encoded form of the same command.
    #[must_use]
    pub fn written_as(&self, frame: RequestFrame) -> Permitted {
        Permitted(frame)
    }

    /// Discards the authorization, so that the command must be authorized again before it runs.
    pub fn again(self) -> RequestFrame {
        self.0
    }
}

/// Like [`Permitted`], for a partially received command.
#[derive(Debug)]
pub struct PermittedBeginning(());

/// Decides which commands a client may run.
#[derive(Clone)]
pub enum Judge {
    /// The upstream's ACL decides, under the client's own identity.
    Upstream,
    /// Lockgate's own users decide.
    Own(Rc<Rights>),
}

impl Judge {
    /// Authorizes the complete multibulk command `command`, described by `frame`, in the database `db`.
    #[inline]
    pub fn permits(&self, command: &[u8], frame: RequestFrame, db: Db) -> Result<Permitted, Box<Refusal>> {
        match self {
            Judge::Upstream => Ok(Permitted(frame)),
            Judge::Own(rights) => rights.judge(command, db).map(|()| Permitted(frame)),
        }
    }

    /// Authorizes a partially received command. `bytes` is the part received so far, and `count` is the declared number of arguments.
    pub fn permits_beginning(&self, bytes: &[u8], count: u32, db: Db) -> Begun<PermittedBeginning> {
        match self {
            Judge::Upstream => Begun::Permitted(PermittedBeginning(())),
            Judge::Own(rights) => rights.judge_beginning(bytes, count as usize, db).map(|()| PermittedBeginning(())),
        }
    }

    /// Whether the client may read `key` in the database `db`. Always `true` for `Upstream`, which checks reads under the client's
    /// identity.
    pub fn lets_read(&self, key: &[u8], db: Db) -> bool {
        match self {
            Judge::Upstream => true,
            Judge::Own(rights) => rights.user().reads_key(key, db),
        }
    }

    /// Whether the upstream checks this command's accesses, under the client's upstream identity.
    pub fn leaves_to_upstream(&self, command: &[u8]) -> bool {
        match self {
            Judge::Upstream => true,
            Judge::Own(rights) => rights.runs_script(command),
        }
    }

    /// Whether Lockgate's own users are in effect.
    pub fn is_own(&self) -> bool {
        matches!(self, Judge::Own(_))
    }
}
