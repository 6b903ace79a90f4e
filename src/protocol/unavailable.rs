//! Builds `UNAVAILABLE` errors, which clients get when the upstream or Lockgate cannot serve them. Each gives the cause and the outcome of
//! the command.

use std::fmt::Display;

/// The error returned while this node shuts down.
pub const SHUTTING_DOWN: &str = "UNAVAILABLE shutting down";

/// The error returned while the audit log cannot be written and `audit.on_failure` is `refuse`.
pub const UNAUDITED: &str =
    "UNAVAILABLE the audit log cannot be written, and audit.on_failure is refuse; see Lockgate's log";

/// The outcome of a command that could not be served. Selects the advice at the end of the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upshot {
    /// The command changed nothing, or is safe to retry.
    TryAgain,
    /// The requested lock was not granted.
    NotGranted,
    /// A `SET NX` did not set its key.
    NotSet,
    /// The reply to a `SET NX` was lost.
    PerhapsSet,
    /// The command never reached the upstream.
    NotRun,
    /// The command's reply was lost.
    PerhapsRun,
    /// The upstream is unavailable and Lockgate is reconnecting.
    AskLater,
}

impl Upshot {
    fn text(self) -> &'static str {
        match self {
            Upshot::TryAgain => "try again",
            Upshot::NotGranted => "not granted, try again",
            Upshot::NotSet => "the key was not set, try again",
            Upshot::PerhapsSet => "the key may or may not have been set, check its value",
            Upshot::NotRun => "the command has not run, try again",
            Upshot::PerhapsRun => "this command may or may not have run",
            Upshot::AskLater => "Lockgate is reconnecting, try again later",
        }
    }
}

/// Formats `UNAVAILABLE <cause>; <outcome>`, without the leading `-`.
pub fn because(why: impl Display, upshot: Upshot) -> String {
    line(format_args!("{why}; {}", upshot.text()))
}

/// Formats `UNAVAILABLE <message>`, without the leading `-`.
pub fn line(says: impl Display) -> String {
    format!("UNAVAILABLE {}", cause(&says.to_string()))
}

/// Removes a leading `UNAVAILABLE`. A cause can already be a complete error line, such as the last failure of a waiting call.
pub fn cause(text: &str) -> &str {
    text.strip_prefix("UNAVAILABLE ").unwrap_or(text)
}
