//! The errors of lock operations, and the classification of the upstream's error replies.

use futures_util::future::LocalBoxFuture;

use lockgate_core::domain::LockKey;
use lockgate_resp::protocol::unavailable;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::is_max_clients_error;

pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// What a replica answers to a write, without the leading `-`.
pub const READONLY_ERROR: &str = "READONLY You can't write against a read only replica.";

/// The future of a quorum operation or a scan. These are large, and boxing keeps them out of the futures of all other calls.
pub(crate) type BoxedResult<'a, T> = LocalBoxFuture<'a, Result<T>>;

#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Refused(UpstreamErrorReply),
    /// The key holds data: a string that has no expiry, is not in the lock format and matches no lock rule.
    #[error("ERR '{0}' is not a lock")]
    NotALock(LockKey),
    /// The request contradicts the lock's present holds.
    #[error("ERR {0}")]
    Conflict(String),
    /// Too few masters of a quorum agree.
    #[error("{}", unavailable::unavailable_message(.0))]
    NoMajority(String),
    /// The upstream did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl StoreError {
    /// The kind of the upstream's error reply; `None` if this error is not an error reply.
    pub fn kind(&self) -> Option<ErrorKind> {
        if let StoreError::Refused(refusal) = self { Some(refusal.kind) } else { None }
    }

    /// Whether a retry may succeed soon: the upstream is loading, failing over or busy.
    pub fn is_transient(&self) -> bool {
        matches!(self, StoreError::NoMajority(_)) || self.kind().is_some_and(ErrorKind::is_transient)
    }

    /// Whether the upstream replied with an error that a prompt retry would get again.
    pub fn is_permanent_refusal(&self) -> bool {
        self.kind().is_some_and(|kind| !kind.is_transient())
    }

    /// Whether a cluster node has named another node for the key.
    pub fn is_redirect(&self) -> bool {
        matches!(self, StoreError::Refused(refusal) if refusal.line.starts_with("ASK ") || refusal.line.starts_with("MOVED "))
    }

    /// Whether the key has moved to the master that imports its slot, or would be created there.
    pub fn is_ask(&self) -> bool {
        matches!(self, StoreError::Refused(refusal) if refusal.line.starts_with("ASK "))
    }

    /// Whether a cluster node has refused the keys because their slot is moving, or has moved.
    pub fn is_caused_by_move(&self) -> bool {
        self.is_redirect() || matches!(self, StoreError::Refused(refusal) if refusal.line.starts_with("TRYAGAIN "))
    }

    /// Whether `lua/lib/epoch.lua` has found the master in an epoch that this node has not opened.
    pub(crate) fn is_epoch_change(&self) -> bool {
        matches!(self, StoreError::Refused(refusal) if refusal.line.starts_with("UNAVAILABLE the master has changed its epoch"))
    }

    pub fn is_out_of_memory(&self) -> bool {
        matches!(self, StoreError::Refused(refusal) if refusal.line.starts_with("OOM "))
    }

    pub fn is_max_clients(&self) -> bool {
        matches!(self, StoreError::Refused(refusal) if is_max_clients_error(refusal.line.as_bytes()))
    }

    pub fn is_wrong_type(&self) -> bool {
        self.kind() == Some(ErrorKind::WrongType)
    }

    /// Whether the upstream's ACL denied the command or script, or the command is disabled.
    pub fn is_permission_denied(&self) -> bool {
        self.kind().is_some_and(ErrorKind::is_permission_denied)
    }

    /// Whether the request was sent and may have run, although no reply arrived.
    pub fn is_reply_lost(&self) -> bool {
        matches!(self, StoreError::Call(CallError::Lost(_)))
    }

    /// Wraps the text of an error reply, given without the leading `-`.
    pub fn from_error_line(line: impl Into<String>) -> StoreError {
        StoreError::Refused(UpstreamErrorReply::new(line))
    }

    pub fn from_raw_reply(reply: &[u8]) -> StoreError {
        StoreError::from_error_line(String::from_utf8_lossy(reply[1..].trim_ascii_end()))
    }
}

pub fn unexpected_reply() -> StoreError {
    StoreError::from_error_line("ERR unexpected reply to a lock script; is the upstream a Redis or Valkey?")
}

/// An error reply from the upstream. `Display` prints its text without the leading `-`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{line}")]
pub struct UpstreamErrorReply {
    kind: ErrorKind,
    line: String,
}

impl UpstreamErrorReply {
    pub fn new(line: impl Into<String>) -> UpstreamErrorReply {
        let line = line.into();
        UpstreamErrorReply { kind: ErrorKind::from_line(line.as_bytes()), line }
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn line(&self) -> &str {
        &self.line
    }
}

/// The category of an error reply from the upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The key is not a string.
    WrongType,
    /// The upstream replied `NOAUTH`.
    Unauthenticated,
    /// The upstream replied `NOPERM`, because the user may not access a key.
    KeyDenied,
    /// The upstream replied `NOPERM` for a reason other than a key.
    CommandDenied,
    /// The user may run the script, but not a command in it.
    DeniedInScript,
    /// The command is disabled or renamed.
    UnknownCommand,
    /// The server is a replica.
    ReadOnly,
    /// A script or module is blocking the server.
    Busy,
    /// The server is loading, or refuses writes for lack of a master, replicas or a working disk.
    Unavailable,
    /// The cluster is down or moving a slot, or the server has too many clients.
    TryAgain,
    Other,
}

impl ErrorKind {
    /// Classifies an error line without its leading `-`.
    pub fn from_line(line: &[u8]) -> ErrorKind {
        let contains = |text: &[u8]| memchr::memmem::find(line, text).is_some();
        match line.split(u8::is_ascii_whitespace).next().unwrap_or_default() {
            b"WRONGTYPE" => ErrorKind::WrongType,
            b"NOAUTH" => ErrorKind::Unauthenticated,
            // The line can name the user, whose name may start with "key".
            b"NOPERM" if contains(b" key") && !contains(b" to run the ") => ErrorKind::KeyDenied,
            b"NOPERM" => ErrorKind::CommandDenied,
            b"READONLY" => ErrorKind::ReadOnly,
            b"BUSY" => ErrorKind::Busy,
            b"LOADING" | b"MASTERDOWN" | b"MISCONF" | b"NOREPLICAS" => ErrorKind::Unavailable,
            b"CLUSTERDOWN" | b"TRYAGAIN" => ErrorKind::TryAgain,
            _ if is_max_clients_error(line) => ErrorKind::TryAgain,
            // Kvrocks puts its own words first.
            _ if contains(b"Invalid argument: WRONGTYPE ") => ErrorKind::WrongType,
            _ if line.starts_with(b"ERR unknown command ") => ErrorKind::UnknownCommand,
            _ if contains(b"ACL failure in script") || contains(b"The user executing the script can't ") => {
                ErrorKind::DeniedInScript
            }
            _ => ErrorKind::Other,
        }
    }

    /// Classifies a raw reply. Returns `None` if it is not an error.
    pub(crate) fn from_raw_reply(reply: &[u8]) -> Option<ErrorKind> {
        reply.strip_prefix(b"-").map(ErrorKind::from_line)
    }

    /// Whether a retry may succeed soon.
    pub(crate) fn is_transient(self) -> bool {
        matches!(self, ErrorKind::ReadOnly | ErrorKind::Busy | ErrorKind::Unavailable | ErrorKind::TryAgain)
    }

    /// Whether the error code is `NOPERM`.
    pub fn is_noperm(self) -> bool {
        matches!(self, ErrorKind::KeyDenied | ErrorKind::CommandDenied)
    }

    /// Whether the user cannot run the command or script, for lack of a permission or because a command is disabled.
    pub fn is_permission_denied(self) -> bool {
        self.is_noperm() || matches!(self, ErrorKind::DeniedInScript | ErrorKind::UnknownCommand)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lines_are_classified() {
        for (line, kind) in [
            ("WRONGTYPE Operation against a key holding the wrong kind of value", ErrorKind::WrongType),
            ("NOPERM No permissions to access a key", ErrorKind::KeyDenied),
            ("NOPERM User ann has no permissions to run the 'evalsha' command", ErrorKind::CommandDenied),
            ("NOPERM User keys has no permissions to run the 'getrange' command", ErrorKind::CommandDenied),
            ("ERR ACL failure in script: No permissions to access a key", ErrorKind::DeniedInScript),
            ("ERR unknown command 'EVALSHA'", ErrorKind::UnknownCommand),
            ("BUSY Redis is busy running a script.", ErrorKind::Busy),
            ("BUSYKEY Target key name already exists.", ErrorKind::Other),
            ("LOADING Redis is loading the dataset in memory", ErrorKind::Unavailable),
            ("ERR max number of clients reached", ErrorKind::TryAgain),
            ("", ErrorKind::Other),
        ] {
            assert_eq!(StoreError::from_error_line(line).kind(), Some(kind), "{line}");
            assert_eq!(StoreError::from_error_line(line).to_string(), line);
        }
        assert_eq!(ErrorKind::from_raw_reply(b"-READONLY\r\n"), Some(ErrorKind::ReadOnly));
        assert_eq!(ErrorKind::from_raw_reply(b"+BUSY \r\n"), None);
    }
}
