//! Errors for malformed requests and replies.

use thiserror::Error;

/// A malformed client request. Like Redis, Lockgate replies with the reason and closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// More than 64 KB without a line feed.
    #[error("too big inline request")]
    InlineTooLong,
    /// A quote is not closed, or the closing quote is not followed by whitespace.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// More than 64 KB without the end of the `*` line.
    #[error("too big mbulk count string")]
    CountLineTooLong,
    /// More than 64 KB without the end of a `$` line.
    #[error("too big bulk count string")]
    LengthLineTooLong,
    /// The argument count is not an integer, or is too large.
    #[error("invalid multibulk length")]
    InvalidCount,
    /// More arguments than a client may send before `AUTH`.
    #[error("unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// An argument starts with this byte instead of `$`.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    /// An argument's length is not an integer, is negative, or is too large.
    #[error("invalid bulk length")]
    InvalidLength,
    /// An argument is longer than a client may send before `AUTH`.
    #[error("unauthenticated bulk length")]
    UnauthenticatedLength,
}

impl ProtocolError {
    /// The exact bytes that Redis writes after `-ERR Protocol error: `. They can include a byte from the client, so they may not be UTF-8.
    pub(crate) fn message(&self) -> Vec<u8> {
        match *self {
            // Replace a CR or LF with a space, because it would end the error reply early.
            ProtocolError::ExpectedBulk(b'\r' | b'\n') => b"expected '$', got ' '".to_vec(),
            ProtocolError::ExpectedBulk(got) => [b"expected '$', got '".as_slice(), &[got, b'\'']].concat(),
            _ => self.to_string().into_bytes(),
        }
    }

    /// Appends the whole error reply to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"-ERR Protocol error: ");
        out.extend_from_slice(&self.message());
        out.extend_from_slice(b"\r\n");
    }
}

/// A malformed upstream reply. The upstream connection is out of sync and must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ReplyError {
    #[error("a reply begins with the unknown type byte '{}'", .0.escape_ascii())]
    UnknownKind(u8),
    /// A streamed string or aggregate (`$?`, `*?`). No released server sends these.
    #[error("a streamed frame of kind '{}', which is not supported", .0.escape_ascii())]
    Streamed(u8),
    /// A length or integer is malformed or out of range.
    #[error("a bad number in a reply's '{}' line", .0.escape_ascii())]
    BadNumber(u8),
    #[error("a reply's '{}' frame does not end with CR LF", .0.escape_ascii())]
    BadEnd(u8),
    #[error("a reply's element count is too large")]
    TooMany,
    /// The reply is nested deeper than Lockgate accepts. Only the decoder returns this error, not the scanner.
    #[error("a reply is nested deeper than {max} levels")]
    TooDeep { max: usize },
    /// The input ends in the middle of a frame. Only the decoder returns this error, not the scanner.
    #[error("a reply ends early")]
    Incomplete,
    /// This many extra bytes follow the frame. Only the decoder returns this error, not the scanner.
    #[error("{0} bytes follow a reply")]
    Trailing(usize),
}
