//! Builds `UNAVAILABLE` errors, which clients get when the upstream or Lockgate cannot serve them. Each gives the cause and the outcome of
//! the command.

use std::fmt::Display;

/// The error returned while this node shuts down.
pub const SHUTTING_DOWN_ERROR: &str = "UNAVAILABLE shutting down";

/// The error returned while the audit log cannot be written and `audit.on_failure` is `refuse`.
pub const AUDIT_UNAVAILABLE_ERROR: &str =
    "UNAVAILABLE the audit log cannot be written, and audit.on_failure is refuse; see Lockgate's log";

/// The outcome of a command that could not be served. Selects the advice at the end of the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command changed nothing, or is safe to retry.
    TryAgain,
    /// The requested lock was not granted.
    NotGranted,
    /// A `SET NX` did not set its key.
    NotSet,
    /// The reply to a `SET NX` was lost.
    MaybeSet,
    /// The command never reached the upstream.
    NotRun,
    /// The command's reply was lost.
    MaybeRun,
    /// The upstream is unavailable and Lockgate is reconnecting.
    Reconnecting,
}

impl CommandOutcome {
    fn retry_advice(self) -> &'static str {
        match self {
            CommandOutcome::TryAgain => "try again",
            CommandOutcome::NotGranted => "not granted, try again",
            CommandOutcome::NotSet => "the key was not set, try again",
            CommandOutcome::MaybeSet => "the key may or may not have been set, check its value",
            CommandOutcome::NotRun => "the command has not run, try again",
            CommandOutcome::MaybeRun => "this command may or may not have run",
            CommandOutcome::Reconnecting => "Lockgate is reconnecting, try again later",
        }
    }
}

/// Formats `UNAVAILABLE <cause>; <outcome>`, without the leading `-`.
pub fn unavailable_with_outcome(reason: impl Display, outcome: CommandOutcome) -> String {
    unavailable_message(format_args!("{reason}; {}", outcome.retry_advice()))
}

/// Formats `UNAVAILABLE <message>`, without the leading `-`.
pub fn unavailable_message(message: impl Display) -> String {
    format!("UNAVAILABLE {}", strip_unavailable_code(&message.to_string()))
}

/// Removes a leading `UNAVAILABLE`, so that the code does not appear twice when one such error is the cause of another.
pub fn strip_unavailable_code(text: &str) -> &str {
    text.strip_prefix("UNAVAILABLE ").unwrap_or(text)
}
