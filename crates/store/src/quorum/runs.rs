//! Tracks the run IDs under which the masters have voted in the quorum. A master's run ID changes when it restarts.

use std::sync::Arc;

use parking_lot::Mutex;

use super::fan_out::MAX_MASTERS;
use crate::reply::{command_to_resp, send};
use crate::script::source::sha1_hex;
use lockgate_core::domain::{Db, FastMap};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, ServerRun};

/// Stands in for the run ID of a server that reports none. It does not change when the server restarts.
pub const UNKNOWN_RUN_ID: &str = "-";

/// The server's run ID as it is stored in the key `lockgate:life`, or `-` if the server reports none.
pub fn run_id_or_placeholder(run: &ServerRun) -> &[u8] {
    run.id.as_deref().unwrap_or(UNKNOWN_RUN_ID.as_bytes())
}

/// Returns how much longer the votes of a restarted master are ignored. The period starts when this node first saw the run ID, because
/// every lease that the master lost began before then.
///
/// The server's uptime is not usable, because a replica or another server can take over a master's address long after it started.
pub fn restart_guard_left_ms(guard_ms: u64, run: &ServerRun) -> u64 {
    let observed_ms = u64::try_from(run.observed_uptime.as_millis()).unwrap_or(u64::MAX);
    // Subtract 1 % of the elapsed time for clock drift, as for leases.
    guard_ms.saturating_sub(observed_ms - observed_ms.div_ceil(100))
}

/// A run ID for each master, in the order of the upstream URL.
pub type MasterRunIds = [Option<Arc<[u8]>>; MAX_MASTERS];

/// For each database, the run ID under which each master was last seen in use, which means initialized for voting.
///
/// If a master reports itself as new under that run ID, its restart record was deleted. Under another run ID, it has restarted empty. An
/// idle node can miss a run ID, so nodes share what they see through a marker in the master's script cache. Unlike a key, the marker
/// survives `DEL` and never survives a restart. A lost marker only means that the master's votes are ignored for longer.
#[derive(Default)]
pub struct UsedMasterRuns(Mutex<FastMap<Db, MasterRunIds>>);

impl UsedMasterRuns {
    pub fn run_ids(&self, db: Db) -> MasterRunIds {
        self.0.lock().get(&db).cloned().unwrap_or_default()
    }

    /// Whether the master at `index` has been seen to vote under the run ID of `run`.
    pub fn contains(&self, db: Db, index: usize, run: &ServerRun) -> bool {
        self.0.lock().get(&db).is_some_and(|runs| runs[index].as_deref() == Some(run_id_or_placeholder(run)))
    }

    fn insert(&self, db: Db, index: usize, run: &ServerRun) {
        self.0.lock().entry(db).or_default()[index] = Some(run_id_or_placeholder(run).into());
    }

    /// Records that `master` votes under the run ID of `run`, and tells other nodes through a marker in the master's script cache.
    pub fn record_and_mark_on_master(&self, db: Db, index: usize, master: &LinkCaller, run: &ServerRun) {
        self.insert(db, index, run);
        tokio::task::spawn_local(master.call(command_to_resp(&[b"EVAL", &used_run_marker_script(db, run), b"0"])));
    }

    /// Checks the master's script cache for the marker with which another node recorded that `master` votes under this run ID.
    pub async fn refresh_from_master(
        &self,
        db: Db,
        index: usize,
        master: &LinkCaller,
        run: &ServerRun,
    ) -> Result<(), CallError> {
        if self.contains(db, index, run) {
            return Ok(());
        }
        let reply = send(master, &[b"EVALSHA", sha1_hex(&used_run_marker_script(db, run)).as_bytes(), b"0"]).await?;
        if reply == b":1\r\n" {
            self.insert(db, index, run);
        }
        Ok(())
    }
}

fn used_run_marker_script(db: Db, run: &ServerRun) -> Vec<u8> {
    format!("return 1 -- lockgate: run {} is in use in database {db}", run_id_or_placeholder(run).escape_ascii())
        .into_bytes()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_guard_counts_from_when_the_run_was_first_seen() {
        let left =
            |ms| restart_guard_left_ms(1000, &ServerRun { id: None, observed_uptime: Duration::from_millis(ms) });
        assert_eq!([0, 1, 500, 1000, 1011, u64::MAX].map(left), [1000, 1000, 505, 10, 0, 0]);
    }
}
