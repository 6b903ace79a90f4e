//! The authorization gate for all client commands. Only this file can construct an [`AuthorizedFrame`], and code that executes or forwards a
//! command requires one, so no command can bypass the check.

use std::ops::Deref;
use std::rc::Rc;

use super::permissions::{ClientPermissions, Refusal};
use crate::commands::reported_keys::ReportedKeys;
use lockgate_core::domain::Db;
use lockgate_resp::protocol::request::RequestFrame;

/// Proof that a complete command was authorized, or that its authorization is left to the upstream.
#[derive(Clone, Debug)]
pub struct AuthorizedFrame(RequestFrame);

impl Deref for AuthorizedFrame {
    type Target = RequestFrame;

    fn deref(&self) -> &RequestFrame {
        &self.0
    }
}

impl AuthorizedFrame {
    /// Keeps the authorization but replaces the frame. `frame` must describe the same command, re-encoded.
    #[must_use]
    pub fn with_frame(&self, frame: RequestFrame) -> AuthorizedFrame {
        AuthorizedFrame(frame)
    }

    /// Discards the authorization, so that the command must be authorized again before it runs.
    pub fn into_frame(self) -> RequestFrame {
        self.0
    }
}

/// Proof that a partially received command was authorized.
#[derive(Debug)]
pub struct PartialCommandPermit(());

#[derive(Debug)]
pub enum PartialCommandDecision {
    /// The command is permitted, whatever its remaining arguments are.
    Permitted(PartialCommandPermit),
    Refused(Box<Refusal>),
    /// The decision depends on arguments that have not arrived yet.
    Undecided,
}

/// Decides which commands a client may run.
#[derive(Clone)]
pub enum Authorizer {
    /// The upstream server checks permissions, because commands reach it under the client's own credentials.
    Upstream,
    /// Lockgate checks permissions against its own ACL users.
    Local(Rc<ClientPermissions>),
}

impl Authorizer {
    /// Authorizes the complete multibulk command `command`, described by `frame`, in the database `db`.
    #[inline]
    pub fn authorize(&self, command: &[u8], frame: RequestFrame, db: Db) -> Result<AuthorizedFrame, Box<Refusal>> {
        self.authorize_with_keys(command, frame, db, None)
    }

    /// Like [`Self::authorize`], with the `keys` that the upstream has named after a refusal that needs them.
    #[inline]
    pub fn authorize_with_keys(
        &self,
        command: &[u8],
        frame: RequestFrame,
        db: Db,
        keys: Option<&ReportedKeys>,
    ) -> Result<AuthorizedFrame, Box<Refusal>> {
        match self {
            Authorizer::Upstream => Ok(AuthorizedFrame(frame)),
            Authorizer::Local(permissions) => permissions.authorize(command, db, keys).map(|()| AuthorizedFrame(frame)),
        }
    }

    /// Authorizes a partially received command. `bytes` is the part received so far, and `count` is the declared number of arguments.
    pub fn authorize_partial(&self, bytes: &[u8], count: u32, db: Db) -> PartialCommandDecision {
        let Authorizer::Local(permissions) = self else {
            return PartialCommandDecision::Permitted(PartialCommandPermit(()));
        };
        match permissions.authorize_partial(bytes, count as usize, db) {
            Some(Ok(())) => PartialCommandDecision::Permitted(PartialCommandPermit(())),
            Some(Err(refusal)) => PartialCommandDecision::Refused(refusal),
            None => PartialCommandDecision::Undecided,
        }
    }

    /// Whether the client may read `key` in database `db`. Always `true` if the upstream server checks permissions instead of Lockgate.
    pub fn can_read_key(&self, key: &[u8], db: Db) -> bool {
        match self {
            Authorizer::Upstream => true,
            Authorizer::Local(permissions) => permissions.user().can_read_key(key, db),
        }
    }

    /// Like [`Self::can_read_key`], for all keys of all databases.
    pub fn can_read_all_keys(&self) -> bool {
        match self {
            Authorizer::Upstream => true,
            Authorizer::Local(permissions) => permissions.user().can_access_all_keys(false),
        }
    }

    /// Whether the upstream server checks the permissions for `command`. With Lockgate's own ACL users, it does so only for scripts.
    pub fn is_checked_upstream(&self, command: &[u8]) -> bool {
        match self {
            Authorizer::Upstream => true,
            Authorizer::Local(permissions) => permissions.is_script_command(command),
        }
    }

    pub fn uses_local_users(&self) -> bool {
        matches!(self, Authorizer::Local(_))
    }
}
