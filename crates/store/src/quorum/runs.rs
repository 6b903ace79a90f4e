//! Tracks which runs of the masters have taken part in the quorum. A run is the time between two restarts.

use std::sync::Arc;

use parking_lot::Mutex;

use super::fan_out::MAX_MASTERS;
use crate::any_caller::AnyCaller;
use crate::reply::{encoded, send};
use crate::script::source::digest;
use lockgate_core::domain::{Db, FastMap};
use lockgate_core::testing::injected_bug;
use lockgate_upstream::call::{CallError, Caller, ServerRun};

/// Placeholder for a server that reports no run ID. It is the same in every run.
pub const UNKNOWN_RUN_ID: &str = "-";

/// The run ID as it is stored in `lockgate:life`.
pub fn run_id(run: &ServerRun) -> &[u8] {
    run.id.as_deref().unwrap_or(UNKNOWN_RUN_ID.as_bytes())
}

/// Returns the remaining restart guard for `run`. Every lease that the master lost began before the run was first seen, so the guard counts
/// from then.
///
/// The server's uptime is not usable, because a replica or another server can take over a master's address long after it started.
pub fn guard_left_ms(guard_ms: u64, run: &ServerRun) -> u64 {
    let observed_ms = u64::try_from(run.observed_for.as_millis()).unwrap_or(u64::MAX);
    // Subtract 1 % of the elapsed time for clock drift, as for leases.
    guard_ms.saturating_sub(observed_ms - observed_ms.div_ceil(100))
}

/// A run ID for each master, in the order of the URL.
pub type RunIds = [Option<Arc<[u8]>>; MAX_MASTERS];

/// The run in which each master was last seen in use, for each database. A master is in use once its record says that it is not new.
///
/// A master that is new again in such a run has had its record deleted; in another run it has restarted empty. An idle node misses runs,
/// so nodes share what they see through a marker in the master's script cache. Unlike a key, the marker survives `DEL` and never survives
/// a restart. Losing it only keeps a guard in force.
#[derive(Default)]
pub struct RunsInUse(Mutex<FastMap<Db, RunIds>>);

impl RunsInUse {
    pub fn runs(&self, db: Db) -> RunIds {
        self.0.lock().get(&db).cloned().unwrap_or_default()
    }

    /// Whether the master was seen in use in this run.
    pub fn contains(&self, db: Db, index: usize, run: &ServerRun) -> bool {
        self.0.lock().get(&db).is_some_and(|runs| runs[index].as_deref() == Some(run_id(run)))
    }

    fn insert(&self, db: Db, index: usize, run: &ServerRun) {
        self.0.lock().entry(db).or_default()[index] = Some(run_id(run).into());
    }

    /// Records that `master` is in use in this run, and leaves the marker for other nodes.
    pub fn publish(&self, db: Db, index: usize, master: &AnyCaller, run: &ServerRun) {
        self.insert(db, index, run);
        tokio::task::spawn_local(master.call(encoded(&[b"EVAL", &marker(db, run), b"0"])));
    }

    /// Learns whether another node has seen `master` in use in this run.
    pub async fn refresh(&self, db: Db, index: usize, master: &AnyCaller, run: &ServerRun) -> Result<(), CallError> {
        if self.contains(db, index, run) {
            return Ok(());
        }
        let reply = send(master, &[b"EVALSHA", digest(&marker(db, run)).as_bytes(), b"0"]).await?;
        if reply == b":1\r\n" && !injected_bug("ignore-in-use-marker") {
            self.insert(db, index, run);
        }
        Ok(())
    }
}

fn marker(db: Db, run: &ServerRun) -> Vec<u8> {
    format!("return 1 -- lockgate: run {} is in use in database {db}", run_id(run).escape_ascii()).into_bytes()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_guard_counts_from_when_the_run_was_first_seen() {
        let left = |ms| guard_left_ms(1000, &ServerRun { id: None, observed_for: Duration::from_millis(ms) });
        assert_eq!([0, 1, 500, 1000, 1011, u64::MAX].map(left), [1000, 1000, 505, 10, 0, 0]);
    }
}
