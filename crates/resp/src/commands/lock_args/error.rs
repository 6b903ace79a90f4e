//! Why the arguments of a `LOCK.*` command are refused.

use crate::commands::errors::wrong_arity_error;
use crate::protocol::number::MAX_SAFE_INTEGER;

/// Its text is the error reply, without `-` and CRLF.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArgsError {
    /// Has the whole of Redis' error, which quotes the command.
    #[error("{0}")]
    UnknownCommand(String),
    #[error("ERR unknown subcommand '{0}'. Try LOCK.HELP.")]
    UnknownSubcommand(String),
    #[error("{}", wrong_arity_error(.0))]
    WrongArity(String),
    /// An unknown or repeated option, or one without its value.
    #[error("ERR syntax error at '{0}'")]
    Syntax(String),
    #[error("ERR the argument is not valid UTF-8")]
    NotUtf8,
    #[error("ERR the owner is empty, perhaps from an unset variable; use a unique name for each client")]
    EmptyOwner,
    #[error("ERR the owner must not contain the byte 0x1F")]
    SeparatorInOwner,
    #[error("ERR an owner that begins with a zero byte and 'lockgate:' is reserved")]
    ReservedOwner,
    #[error("ERR {option} must be an integer from {min} to {MAX_SAFE_INTEGER}, in milliseconds")]
    Milliseconds { option: &'static str, min: u64 },
    #[error("ERR {option} must be an integer from 1 to {max}")]
    OutOfRange { option: &'static str, max: u64 },
    #[error("ERR the fence must be the one last seen, 0 for no holder, or -1 for a holder without one")]
    SeenFence,
    #[error("ERR PRIORITY must be low, normal, high, critical or 0 to 3")]
    Priority,
    #[error(
        "ERR syntax error: FENCE resumes a held lock; it needs KEEPALIVE or EPHEMERAL, and allows only TTL, MAXHOLD and WITHTTL besides"
    )]
    FenceWithOtherOptions,
    #[error(
        "ERR syntax error: MAXHOLD needs KEEPALIVE or EPHEMERAL; a lock that the node does not renew ends with its TTL"
    )]
    MaxHoldWithoutRenewal,
    #[error("ERR SUPERSEDE must be an integer from 0 to {MAX_SAFE_INTEGER}, such as a build number")]
    Version,
    #[error("ERR syntax error: LOCK.ACQUIREANY takes one exclusive lock, and has no option {0}")]
    NotForAcquireAny(&'static str),
    #[error("ERR ALLOW must be low, normal, high, critical or 0 to 3")]
    AllowedLevel,
    #[error("ERR ALLOW low would let every call pass; name a higher level, or use LOCK.THAW")]
    AllowsEverything,
    #[error("ERR FENCE needs OWNER; name the holder as LOCK.INFO shows it")]
    FenceWithoutOwner,
    #[error(
        "ERR syntax error: ASYNC needs WAIT with a time above 0; a call that does not wait is answered at once without ASYNC"
    )]
    AsyncWithoutWait,
    #[error("ERR LOCK.IMPORT needs TTL, except with PLAIN")]
    ImportWithoutTtl,
    #[error("ERR SHARED and LIMIT exclude each other; use SHARED for any number of holders, or LIMIT")]
    SharedWithLimit,
    #[error("ERR PERMITS needs LIMIT, the number of permits that all holders have together")]
    PermitsWithoutLimit,
    #[error("ERR PERMITS {permits} is above LIMIT {limit}, and could never be granted; ask for fewer")]
    PermitsAboveLimit { permits: u64, limit: u64 },
    #[error("ERR the pattern must have 1 to {max} bytes; use * to freeze every lock")]
    PatternLength { max: usize },
    #[error(
        "ERR the pattern begins or ends with whitespace, so it would freeze other keys than it seems to; remove that, or write it as [ ]"
    )]
    PatternWhitespace,
    #[error("ERR the reason must have 1 to {max} bytes; refused clients are shown it")]
    ReasonLength { max: usize },
    #[error("ERR numkeys is missing")]
    KeyCountMissing,
    #[error("ERR numkeys should be greater than 0")]
    NoKeys,
    #[error("ERR Number of keys can't be greater than number of args")]
    KeysMissing,
    #[error("ERR numkeys must be at most {max}; lock fewer keys at a time")]
    TooManyKeys { max: usize },
    #[error("ERR '{}' is named twice; name each key once", .0.escape_ascii())]
    DuplicateKey(Vec<u8>),
    #[error("ERR invalid cursor")]
    Cursor,
    #[error("ERR SINCE and UNTIL take a Unix time in ms")]
    Time,
    #[error("ERR BY takes waited, held, grants or overruns")]
    ProfileOrder,
    #[error("ERR count should be greater than or equal to -1")]
    SlowLogCount,
}
