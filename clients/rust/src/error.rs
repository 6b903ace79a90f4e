//! The package's errors, and how those of the server and of the `redis` crate become them.

use std::fmt;

use redis::{ConnectionAddr, RedisError};

/// The codes of errors that pass by themselves.
const TRANSIENT_CODES: [&str; 8] =
    ["UNAVAILABLE", "NOREPLICAS", "LOADING", "BUSY", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];

/// What has gone wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The lock was not granted within the wait.
    Timeout,
    /// The wait could never end, because it is part of a cycle. Release the enclosing locks and start over.
    Deadlock,
    /// A call with a higher [version](crate::Acquire::supersede) has asked for the lock, so this one's work is out of date.
    Superseded,
    /// The lock was lost before its release, so somebody else may have worked at the same time.
    Lost(Loss),
    /// `LOCK.CANCEL` or [`Locks::close`](crate::Locks::close) ended the wait.
    Cancelled,
    /// Lockgate or its upstream was still down at the end of the wait.
    Unavailable,
    /// The client points at plain Redis.
    UnsupportedServer,
    /// An option or a setting of the client is invalid.
    Invalid,
    /// The server refused the call. [`Error::code`] says why, as with `QUEUEFULL`, `FROZEN` or `NOPERM`.
    Refused,
    /// The command of [`Lock::guard`](crate::Lock::guard) failed. The lock is still held.
    Command,
}

/// Why a lock can no longer be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// It was forced, deleted or overwritten, or it has expired unnoticed.
    Revoked,
    /// No renewal was confirmed, and its lease is about to end.
    Expired,
    /// It has reached its maximum hold time.
    MaxHold,
    /// It is ephemeral, and its connection has ended.
    Disconnected,
    /// Its [`Locks`](crate::Locks) were closed, or its runtime has shut down.
    Closed,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Loss::Revoked => "it was taken or freed",
            Loss::Expired => "its lease could not be renewed in time",
            Loss::MaxHold => "it has reached its maximum hold time",
            Loss::Disconnected => "it is ephemeral, and its connection has ended",
            Loss::Closed => "the locks are closed",
        })
    }
}

/// The error of every call of this package.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    key: Option<String>,
    causes: Vec<(Option<ConnectionAddr>, RedisError)>,
}

impl Error {
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The key of the lock, as the call has named it.
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// The first word of the server's error, if there was one.
    pub fn code(&self) -> Option<&str> {
        self.causes.first()?.1.code()
    }

    /// The nodes that have failed or refused the call, each with its error.
    pub fn node_errors(&self) -> impl Iterator<Item = (&ConnectionAddr, &RedisError)> {
        self.causes.iter().filter_map(|(node, error)| Some((node.as_ref()?, error)))
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error { kind, message: message.into(), key: None, causes: Vec::new() }
    }

    pub(crate) fn lost(key: &str, loss: Loss) -> Self {
        Error::new(ErrorKind::Lost(loss), format!("the lock '{key}' is lost: {loss}")).with_key(key)
    }

    pub(crate) fn timeout(key: &str) -> Self {
        Error::new(ErrorKind::Timeout, format!("the lock '{key}' was not free in time"))
    }

    pub(crate) fn cancelled(key: &str) -> Self {
        Error::new(ErrorKind::Cancelled, format!("the wait for '{key}' was cancelled"))
    }

    pub(crate) fn closed() -> Self {
        Error::new(ErrorKind::Cancelled, Loss::Closed.to_string())
    }

    pub(crate) fn from_command(error: RedisError) -> Self {
        Error { kind: ErrorKind::Command, message: describe(&error), key: None, causes: vec![(None, error)] }
    }

    pub(crate) fn from_node(node: &ConnectionAddr, error: RedisError) -> Self {
        let mut message = describe(&error);
        let kind = match error.code() {
            Some("DEADLOCK") => ErrorKind::Deadlock,
            Some("SUPERSEDED") => ErrorKind::Superseded,
            Some(code) if TRANSIENT_CODES.contains(&code) => ErrorKind::Unavailable,
            Some(_) if message.starts_with("ERR max number of clients") => ErrorKind::Unavailable,
            Some(_) if message.starts_with("ERR unknown command 'LOCK.ACQUIREANY'") => {
                message = format!("{node} is too old for LOCK.ACQUIREANY; upgrade it");
                ErrorKind::Refused
            }
            Some(_) if !message.starts_with("ERR unknown command") => ErrorKind::Refused,
            None if error.kind() == redis::ErrorKind::InvalidClientConfig => ErrorKind::Invalid,
            None if error.kind() != redis::ErrorKind::RESP3NotSupported => {
                message = format!("the connection to Lockgate at {node} failed: {message}");
                ErrorKind::Unavailable
            }
            _ => {
                message = format!("{node} is not Lockgate: connect the client to a node (port 7379 by default)");
                ErrorKind::UnsupportedServer
            }
        };
        Error { kind, message, key: None, causes: vec![(Some(node.clone()), error)] }
    }

    /// Joins the errors of two nodes. A refusal comes first, because trying again would not help.
    pub(crate) fn join(self, other: Error) -> Self {
        let (mut first, second) =
            if self.is_transient() && !other.is_transient() { (other, self) } else { (self, other) };
        first.message = format!("{}; {}", first.message, second.message);
        first.causes.extend(second.causes);
        first
    }

    pub(crate) fn caused_by(mut self, cause: Error) -> Self {
        self.message = format!("{}: {}", self.message, cause.message);
        self.causes.extend(cause.causes);
        self
    }

    pub(crate) fn with_kind(self, kind: ErrorKind) -> Self {
        Error { kind, ..self }
    }

    pub(crate) fn with_key(mut self, key: &str) -> Self {
        self.key.get_or_insert_with(|| key.to_owned());
        self
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.kind == ErrorKind::Unavailable
    }

    /// Whether a node has answered with an error that does not pass by itself. That of an unverified peer counts too.
    pub(crate) fn has_lasting_cause(&self) -> bool {
        self.node_errors().any(|(node, error)| !Error::from_node(node, error.clone()).is_transient())
    }

    pub(crate) fn is_denial(&self) -> bool {
        self.code() == Some("NOPERM")
    }

    pub(crate) fn shows_shutdown(&self) -> bool {
        self.message.starts_with("UNAVAILABLE shutting down")
    }

    /// Whether the key holds something that is no lock, so that nobody holds it.
    pub(crate) fn shows_data(&self) -> bool {
        self.code() == Some("WRONGTYPE") || self.message.ends_with(" is not a lock")
    }
}

/// The server's error as it was sent, or else the text of the `redis` crate.
fn describe(error: &RedisError) -> String {
    error.code().map_or_else(|| error.to_string(), |code| format!("{code} {}", error.detail().unwrap_or_default()))
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.causes.first()?.1)
    }
}
