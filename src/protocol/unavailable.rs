//! `UNAVAILABLE`: what clients are told where the upstream, or Lockgate itself, cannot serve them. The code word, why, and what is known of
//! the command.

use std::fmt::Display;

/// What is said while this node ends.
pub const SHUTTING_DOWN: &str = "UNAVAILABLE shutting down";

/// What is said while nothing is to be done that the audit cannot hold.
pub const UNAUDITED: &str =
    "UNAVAILABLE the audit log cannot be written, and audit.on_failure is refuse; see Lockgate's log";

/// What is known of a command that was not served, and what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upshot {
    /// It changed nothing, or can be repeated.
    TryAgain,
    /// It asked for a lock.
    NotGranted,
    /// It was a `SET NX`.
    NotSet,
    /// It was a `SET NX`, and its reply was lost.
    PerhapsSet,
    /// It never reached the upstream.
    NotRun,
    /// Its reply was lost.
    PerhapsRun,
    /// The upstream is away.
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

/// The error line for `why`, without its sign.
pub fn because(why: impl Display, upshot: Upshot) -> String {
    line(format_args!("{why}; {}", upshot.text()))
}

/// The same where `says` tells everything.
pub fn line(says: impl Display) -> String {
    format!("UNAVAILABLE {}", cause(&says.to_string()))
}

/// `text` without the code word. A cause can be a finished error line, such as the last failure of a call that waited.
pub fn cause(text: &str) -> &str {
    text.strip_prefix("UNAVAILABLE ").unwrap_or(text)
}
