//! The logic of `fair` rules. A client that repeats a refused attempt is a *poller*, and a [`PollerQueue`] decides when its retries run.
//! They always run as the client sent them, so mutual exclusion never depends on anything here.

mod catalog;
mod pollers;
mod probe;
mod profile;
mod refusals;
#[cfg(test)]
mod tests;

pub use catalog::{LeaseArg, LockScriptShape, ScriptCatalog, ScriptDigest, ScriptFacts, ScriptRole};
pub use pollers::{HeadPoller, HoldEnd, ListedPoller, PollerQueue, ScriptHold, ScriptStep, Turn, hold_limit_ms};
pub use probe::{KeyKind, KeyProbe};
pub use profile::LibraryProfile;
pub use refusals::{FirstAttempt, RETRY_WINDOW_MS, RecentRefusals, RefusalReply};

/// A longer argument is not taken for a token.
pub const TOKEN_BYTES_MAX: usize = 1024;

/// Whether `value` is long enough to identify a client, and short enough to keep.
#[inline]
pub fn is_token(value: &[u8]) -> bool {
    (crate::locks::MIN_UNIQUE_SET_NX_BYTES..=TOKEN_BYTES_MAX).contains(&value.len())
}
