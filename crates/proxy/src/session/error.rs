//! The ways in which a session or one of its commands ends early.

use std::fmt::Display;
use std::io;

use crate::wire::error_reply;
use lockgate_resp::commands::DedicatedReason;
use lockgate_resp::protocol::unavailable;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect;
use lockgate_upstream::links::DedicatedLinkError;

/// The client connection is closed or must be closed without further output.
pub struct Disconnected;

/// Why a serial command (one that runs alone, after all earlier replies) failed. The variant decides what the client sees.
pub enum StepError {
    Disconnected,
    /// The client gets this error frame, and the connection stays open.
    Reply(Vec<u8>),
    /// The client gets these bytes, and the connection is closed.
    Close(Vec<u8>),
    /// The upstream is unavailable. Depending on `when_away`, the client gets this error line or is disconnected.
    Unavailable(String),
}

pub type StepResult<T = ()> = Result<T, StepError>;

impl StepError {
    /// An error reply. `text` has no leading `-`.
    pub fn reply(text: impl Display) -> StepError {
        StepError::Reply(error_reply(text.to_string()))
    }

    pub fn link_lost(error: io::Error) -> StepError {
        StepError::Unavailable(unavailable::error_line(format_args!("lost the connection to the upstream: {error}")))
    }

    /// The error for a command that could not get a dedicated link. It normally closes the connection. The exception is `BUSY` (a script is
    /// running), if the server would reject the command itself with the same error.
    pub fn no_link_for(reason: DedicatedReason, error: DedicatedLinkError) -> StepError {
        use DedicatedReason::{Replication, Transaction, Unknown, Watch};
        let is_busy = matches!(&error, DedicatedLinkError::Refused(line) if connect::is_busy(line));
        if is_busy && !matches!(reason, Transaction | Watch | Replication | Unknown) {
            StepError::reply(error)
        } else {
            error.into()
        }
    }
}

impl From<Disconnected> for StepError {
    fn from(_: Disconnected) -> Self {
        StepError::Disconnected
    }
}

impl From<CallError> for StepError {
    fn from(error: CallError) -> Self {
        StepError::Unavailable(unavailable::error_line(error))
    }
}

/// Closes the connection unless the upstream is unavailable. Later commands depend on the failed one, and could otherwise run outside their
/// transaction or in the wrong database.
impl From<DedicatedLinkError> for StepError {
    fn from(error: DedicatedLinkError) -> Self {
        match error {
            DedicatedLinkError::Unavailable(_) => StepError::Unavailable(error.to_string()),
            _ => StepError::Close(error_reply(error.to_string())),
        }
    }
}
