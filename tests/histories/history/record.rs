//! The recording of a run: one JSON object per line in `target/histories/<name>.jsonl`. Times are µs of the monotonic clock since the start
//! of the run, taken before a call's first byte is sent and after its last byte is received.

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// One line of a recording.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum Record {
    Run(Setup),
    Call(Call),
    Round(Box<Round>),
    Closed(Closed),
    Fault(Fault),
    Held(Held),
    Write(Write),
    Stray(Stray),
    End(End),
}

/// The parameters of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    pub seed: u64,
    pub variant: String,
    pub server: String,
    /// How long a node may be silent before the others consider it dead.
    pub node_timeout_ms: u64,
    /// How long the queue position of a disconnected client stays reserved.
    pub place_kept_ms: u64,
    #[serde(default)]
    pub topology: Topology,
    /// How long a recovery waits for a silent node.
    #[serde(default)]
    pub grace_ms: u64,
}

/// The kind of upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topology {
    #[default]
    Single,
    Sentinel,
    Cluster,
    Quorum,
}

impl Topology {
    /// Identifies the fence counter of `key`. Fences are comparable only between keys with the same counter.
    pub fn counter_of(self, key: &str) -> &str {
        match self {
            Self::Single | Self::Sentinel => "",
            Self::Cluster => key.split(['{', '}']).nth(1).unwrap_or(key),
            Self::Quorum => key,
        }
    }
}

/// The calls of one owner on the lock that is taken in all modes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Round {
    pub mode: Mode,
    pub acquire: Call,
    /// `None` if the lock was not granted, or the lease was left to expire.
    pub release: Option<Call>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Exclusive,
    Shared,
    /// This many permits of [`Mode::LIMIT`].
    Counted(u64),
}

impl Mode {
    pub const LIMIT: u64 = 3;
}

/// One command of one client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Call {
    pub id: u64,
    pub conn: u64,
    /// The node that received the call, or `None` if it went directly to the server.
    pub node: Option<usize>,
    pub key: String,
    /// The owner, or the value of a `SET NX`.
    pub owner: String,
    pub op: Op,
    pub from_us: u64,
    /// When the reply arrived or the connection was seen to close.
    pub until_us: u64,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    Acquire {
        ttl_ms: u64,
        wait_ms: u64,
        level: u8,
        bond: Renewal,
    },
    Release {
        fence: Option<i64>,
    },
    Extend {
        ttl_ms: u64,
        fence: Option<i64>,
    },
    Transfer {
        to: String,
        ttl_ms: u64,
        fence: Option<i64>,
    },
    /// Recorded once per key, with the same `id` and the outcome for that key.
    AcquireAll {
        keys: Vec<String>,
        ttl_ms: u64,
        wait_ms: u64,
        level: u8,
    },
    /// Recorded once per key. Each record's outcome is the total number of released keys.
    ReleaseAll {
        keys: Vec<String>,
    },
    /// Runs a data command if the key is held with this fence.
    Guard {
        fence: i64,
        command: Vec<String>,
    },
    Cancel,
    Position,
    Promote {
        level: u8,
    },
    Force,
    /// `SET key owner NX PX ttl_ms`. Depending on the key's rule, it waits for `wait_ms` or gets a poll ticket for `ticket_ms`.
    SetNx {
        ttl_ms: u64,
        wait_ms: u64,
        #[serde(default)]
        ticket_ms: u64,
    },
    /// Deletes the key if its value is the owner.
    CompareAndDelete,
    Del,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    None,
    Keepalive,
    Ephemeral,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Int(i64),
    Ok,
    Nil,
    Error(String),
    /// The connection closed before a reply arrived.
    Unknown,
    /// No reply arrived and the connection stayed open, long after all faults had ended.
    Missing,
}

/// A client closed its connection. `from_us` was taken just before the close.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Closed {
    pub conn: u64,
    pub from_us: u64,
}

/// An injected fault or a machine stall.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    pub what: String,
    /// The affected node, or `None` if all nodes are affected.
    pub node: Option<usize>,
    pub from_us: u64,
    pub until_us: u64,
    /// Set if the server restarted, failed over or was flushed.
    #[serde(default)]
    pub loses: Option<Loss>,
    /// Set if the fault keeps the affected node out of a recovery.
    #[serde(default)]
    pub absence: Option<Absence>,
}

/// Why a node cannot take part in a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Absence {
    Killed,
    /// The node is paused or cut off, and keeps its leases.
    Unreachable,
    /// The node was stopped with SIGTERM, so the other node has its leases.
    Terminated,
}

/// Which data the server lost in a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// The server restarted or changed its role with all its data. The nodes cannot know that, and restore their leases.
    Nothing,
    /// All data.
    Everything,
    /// All data, by a deliberate flush.
    Flushed,
    /// Writes made during the fault. Earlier writes survive.
    Newest,
    /// Like `Newest`, but `wait_replicas` preserves the grants that clients received.
    Unconfirmed,
}

/// A period in which consecutive direct reads of a key returned the same value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Held {
    pub key: String,
    /// `None` for a free key.
    pub value: Option<String>,
    /// The start and end time of the first read that returned this value.
    pub first_us: (u64, u64),
    /// The start and end time of the last read that returned this value.
    pub last_us: (u64, u64),
    /// The longest time from the start of one read to the end of the next.
    pub gap_us: u64,
}

/// A read-modify-write update of the data that a lock protects.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Write {
    pub key: String,
    pub fence: i64,
    pub from_us: u64,
    pub until_us: u64,
    pub read: i64,
    pub wrote: i64,
    /// The write was accepted, because its fence was not stale.
    pub was_taken: bool,
    /// The read and the write ran under `LOCK.GUARD`, which is this counter's only protection.
    #[serde(default)]
    pub is_guarded: bool,
    /// The connection broke before the reply, so the write may or may not have happened.
    #[serde(default)]
    pub is_unknown: bool,
}

/// An unsolicited frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stray {
    pub conn: u64,
    pub at_us: u64,
    pub frame: String,
}

/// The final state, after all clients have disconnected and all leases have expired.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct End {
    pub at_us: u64,
    /// Leftover keys that should have been removed.
    pub left: Vec<String>,
    /// Keys for which a node still reports waiters.
    pub waited_for: Vec<String>,
    /// The final values of the fence-checked counters.
    pub data: BTreeMap<String, i64>,
    /// The final values of the counters that only `LOCK.GUARD` protects.
    #[serde(default)]
    pub guarded: BTreeMap<String, i64>,
}

/// Collects the records of a run from all threads.
pub struct Recorder {
    origin_us: u64,
    records: Mutex<Vec<Record>>,
    last_id: AtomicU64,
}

impl Recorder {
    pub fn new(setup: Setup) -> Self {
        Self { origin_us: monotonic_us(), records: Mutex::new(vec![Record::Run(setup)]), last_id: AtomicU64::new(0) }
    }

    pub fn now_us(&self) -> u64 {
        monotonic_us() - self.origin_us
    }

    /// Returns the start of the run on the system's monotonic clock, which client processes share.
    pub fn origin_us(&self) -> u64 {
        self.origin_us
    }

    /// Returns a unique ID for a call or a connection.
    pub fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn record(&self, record: Record) {
        self.records.lock().unwrap().push(record);
    }

    pub fn records_snapshot(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }
}

fn monotonic_us() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("there is a clock");
    now.tv_sec().cast_unsigned() * 1_000_000 + now.tv_nsec().cast_unsigned() / 1000
}

/// Returns the directory for recordings and node logs.
pub fn folder() -> PathBuf {
    let folder = lockgate_testkit::tools::target_dir().join("histories");
    std::fs::create_dir_all(&folder).unwrap();
    folder
}

pub fn save(records: &[Record], path: &Path) {
    let lines: Vec<String> = records.iter().map(|record| serde_json::to_string(record).unwrap()).collect();
    std::fs::write(path, lines.join("\n") + "\n").unwrap();
}

pub fn load(path: &Path) -> Vec<Record> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let read = |(number, line): (usize, &str)| {
        serde_json::from_str(line).unwrap_or_else(|error| panic!("line {}: {error}", number + 1))
    };
    text.lines().enumerate().map(read).collect()
}
