//! The ways in which a session or one of its commands ends early.

use std::fmt::Display;
use std::io;

use crate::wire::error_reply;
use lockgate_resp::commands::DedicatedReason;
use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::unavailable;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect;
use lockgate_upstream::links::DedicatedLinkError;

/// The client connection is closed or must be closed without further output.
pub struct Disconnected;

/// Why a serial command (one that runs alone, after all earlier replies) failed. The variant decides what the client sees.
pub enum SerialError {
    Disconnected,
    /// The client gets this error frame, and the connection stays open.
    Reply(Vec<u8>),
    /// The client gets these bytes, and the connection is closed.
    Close(Vec<u8>),
    /// The upstream is unavailable. Depending on `when_away`, the client gets this error line or is disconnected.
    Unavailable(String),
}

pub type SerialResult<T = ()> = Result<T, SerialError>;

impl SerialError {
    /// An error reply. `text` has no leading `-`.
    pub fn reply(text: impl Display) -> SerialError {
        SerialError::Reply(error_reply(text.to_string()))
    }

    /// What the client is told, without the `-`.
    pub fn into_text(self) -> String {
        match self {
            SerialError::Unavailable(line) => line,
            SerialError::Reply(reply) | SerialError::Close(reply) if !reply.is_empty() => {
                String::from_utf8_lossy(reply[1..].trim_ascii_end()).into_owned()
            }
            _ => unavailable::unavailable_message("the upstream has closed the connection"),
        }
    }

    pub fn link_lost(error: io::Error) -> SerialError {
        SerialError::Unavailable(unavailable::unavailable_message(format_args!(
            "lost the connection to the upstream: {error}"
        )))
    }

    /// The error for a command that could not get a dedicated link. It normally closes the connection. The exception is `BUSY` (a script is
    /// running), if the server would reject the command itself with the same error.
    pub fn no_dedicated_link(reason: DedicatedReason, error: DedicatedLinkError) -> SerialError {
        use DedicatedReason::{Replication, Transaction, Unknown, Watch};
        let is_busy = matches!(&error, DedicatedLinkError::Refused(line) if connect::is_busy_error(line));
        if is_busy && !matches!(reason, Transaction | Watch | Replication | Unknown) {
            SerialError::reply(error)
        } else {
            error.into()
        }
    }
}

impl From<Disconnected> for SerialError {
    fn from(_: Disconnected) -> Self {
        SerialError::Disconnected
    }
}

impl From<CallError> for SerialError {
    fn from(error: CallError) -> Self {
        SerialError::Unavailable(unavailable::unavailable_message(error))
    }
}

/// Closes the connection unless the upstream is unavailable. Later commands depend on the failed one, and could otherwise run outside their
/// transaction or in the wrong database.
impl From<DedicatedLinkError> for SerialError {
    fn from(error: DedicatedLinkError) -> Self {
        match error {
            DedicatedLinkError::Unavailable(_) => SerialError::Unavailable(error.to_string()),
            DedicatedLinkError::Refused(line) if is_wrong_password(&line) => SerialError::Close(Vec::new()),
            _ => SerialError::Close(error_reply(error.to_string())),
        }
    }
}
