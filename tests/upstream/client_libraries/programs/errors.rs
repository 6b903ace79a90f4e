//! The kinds of error, and which of them a program can get on Redis alone.
//!
//! Whether a fault hits a call is a matter of chance, so one run of the control shows only some of the errors that Redis can give. The
//! others are listed here, each with its cause.

use std::collections::BTreeMap;
use std::time::Duration;

use super::phase::Phase;

/// No client gives up or repeats a call sooner, unless its connection has closed.
const SHORTEST_READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    NoScript,
    /// An error that only a node gives.
    Unavailable,
    /// A command's keys are on both masters of a slot that moves.
    SplitKeys,
    /// A cluster is down, or a server is not the master.
    NotServing,
    /// A lock or a job is gone, because a failover has lost it or because the client has repeated a call that had run.
    Gone,
    Timeout,
    Connection,
    /// Has the error's text, without its numbers.
    Other(String),
}

/// Parts of the texts of each kind, in lower case. The first row that matches applies, because clients wrap a server's error in their own.
const KINDS: &[(Kind, &[&str])] = &[
    (Kind::NoScript, &["noscript"]),
    (Kind::Unavailable, &["unavailable "]),
    (Kind::SplitKeys, &["tryagain", "during rehashing of slot", "non local key"]),
    (
        Kind::NotServing,
        &["clusterdown", "cluster is down", "read only replica", "masternotfound", "too many cluster redirections"],
    ),
    (
        Kind::Gone,
        &["is not held", "locknotownederror", "illegalmonitorstate", "missing lock for job", "missing key for job"],
    ),
    (Kind::Timeout, &["timeouterror", "timeoutexception", "i/o timeout", "slots cache. cause: timeout"]),
    (
        Kind::Connection,
        &[
            "connectionerror",
            "connectionexception",
            "connection is closed",
            "aborted due to connection close",
            // ioredis asks the next Sentinel at each reconnect, and says this when it starts over.
            "all sentinels are unreachable",
            "connection refused",
            "connection reset",
            "closedchannelexception",
            "broken pipe",
            "econnrefused",
            "econnreset",
            "epipe",
            "eof",
        ],
    ),
];

#[derive(Clone)]
pub struct Error {
    pub program: String,
    pub client: &'static str,
    pub phase: Phase,
    pub round_time: Duration,
    pub text: String,
}

impl Error {
    pub fn is_like(&self, other: &Self) -> bool {
        self.client == other.client && self.phase == other.phase && self.kind() == other.kind()
    }

    /// Whether Redis alone can give this error, even if it happens not to in one run.
    pub fn is_possible_on_redis(&self) -> bool {
        let has_master_failed = self.phase >= Phase::IdleRestart;
        let can_lose_reply = self.phase >= Phase::Restart;
        let may_have_stalled = self.round_time >= SHORTEST_READ_TIMEOUT;
        match self.kind() {
            Kind::Connection | Kind::NotServing => has_master_failed,
            Kind::Timeout => may_have_stalled,
            Kind::Gone => can_lose_reply || may_have_stalled,
            Kind::SplitKeys => self.phase == Phase::SlotMove,
            // A pipeline checks that its scripts exist, loses its connection, and is sent again without that check.
            Kind::NoScript => self.client == "redis-py" && can_lose_reply,
            Kind::Unavailable | Kind::Other(_) => false,
        }
    }

    fn kind(&self) -> Kind {
        let text = self.text.to_lowercase();
        match KINDS.iter().find(|(_, parts)| parts.iter().any(|part| text.contains(part))) {
            Some((kind, _)) => kind.clone(),
            None => Kind::Other(text.replace(|letter: char| letter.is_ascii_digit(), "")),
        }
    }
}

/// One line for each phase, program and kind of error, with the first text.
pub fn summarize<'a>(errors: impl IntoIterator<Item = &'a Error>) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&Error>>::new();
    for error in errors {
        groups.entry((error.phase, &error.program, error.kind())).or_default().push(error);
    }
    let describe = |group: Vec<&Error>| {
        let Error { phase, program, text, .. } = group[0];
        format!("{phase:?}, {program}: {} times {text}", group.len())
    };
    groups.into_values().map(describe).collect()
}
