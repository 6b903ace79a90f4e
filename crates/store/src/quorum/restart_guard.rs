//! The restart guard: for a while, a quorum ignores the votes of a restarted master, because that master may have lost locks.
//!
//! A newly set up quorum must not wait, but an empty master cannot tell whether it has lost locks. No lock can exist if all masters were
//! new at the same moment. Several nodes can detect that moment concurrently, and their writes can be lost. So every master stores the run
//! IDs of that moment (the founders), and any node that finds a founder still guarded lifts the guard.
//!
//! Masters that have all restarted empty also look new. A node that has seen them in use keeps their guards in force.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::fan_out::{ALL_MASTERS, QuorumMasters};
use super::runs::{MasterRunIds, UNKNOWN_RUN_ID, UsedMasterRuns, restart_guard_left_ms, run_id_or_placeholder};
use super::votes::Votes;
use crate::companion::RESTART_RECORD_KEY;
use crate::reply::{Reply, send};
use crate::script::FOUND;
use lockgate_core::domain::Db;
use lockgate_upstream::call::CallError;

/// The value of a master's `lockgate:life` key, from which restarts are detected. Written by `lua/ballot.lua`, `lua/found.lua` and
/// `guard_review`.
pub(super) struct RestartRecord {
    pub run_id: String,
    /// Unix time on the master's clock.
    pub guard_end_ms: u64,
    pub is_new_master: bool,
    /// The run IDs that all masters had when the quorum granted its first lock.
    pub bootstrap_run_ids: Vec<String>,
}

impl RestartRecord {
    pub fn parse(text: &[u8]) -> Option<RestartRecord> {
        let mut fields = std::str::from_utf8(text).ok()?.split(' ');
        let run_id = fields.next()?.to_owned();
        let guard_end_ms = fields.next()?.parse().ok()?;
        let is_new = fields.next()?;
        let bootstrap_run_ids = fields.filter(|run| *run != UNKNOWN_RUN_ID).map(str::to_owned).collect();
        Some(RestartRecord { run_id, guard_end_ms, is_new_master: is_new == "1", bootstrap_run_ids })
    }

    pub fn to_text(&self) -> String {
        let founders: String = self.bootstrap_run_ids.iter().flat_map(|run| [" ", run]).collect();
        format!("{} {} {}{founders}", self.run_id, self.guard_end_ms, u8::from(self.is_new_master))
    }
}

/// Whether the master's restart record was deleted or flushed: the master reports itself as new, but has voted under the same run ID.
fn was_record_deleted(index: usize, seen: &MasterRunIds, new_runs: &[Option<Arc<str>>]) -> bool {
    matches!((&seen[index], &new_runs[index]), (Some(seen_run), Some(current_run)) if **seen_run == *current_run.as_bytes())
}

/// Whether at least one master has voted before, and every master that has voted has restarted since.
fn have_used_masters_restarted(seen: &MasterRunIds, new_runs: &[Option<Arc<str>>]) -> bool {
    seen.iter().any(Option::is_some) && !(0..new_runs.len()).any(|index| was_record_deleted(index, seen, new_runs))
}

/// Whether the quorum is newly set up or has held locks, according to the masters' restart records.
#[derive(Debug, PartialEq, Eq)]
enum QuorumBootstrapState {
    /// Too few masters replied to decide.
    Unknown,
    /// All masters were new at the same moment, when they had these run IDs.
    Bootstrapped(Vec<String>),
    /// The quorum has been in use, so a new master may have lost locks.
    PreviouslyUsed,
}

/// Decides whether the quorum is newly set up. `new_runs` has the run ID of each master that voted as new. `records` were read later.
fn infer_bootstrap_state(new_runs: &[Option<Arc<str>>], records: &[Option<RestartRecord>]) -> QuorumBootstrapState {
    let known = || records.iter().flatten();
    if let Some(record) = known().find(|record| !record.bootstrap_run_ids.is_empty()) {
        return QuorumBootstrapState::Bootstrapped(record.bootstrap_run_ids.clone());
    }
    if known().any(|record| !record.is_new_master) {
        return QuorumBootstrapState::PreviouslyUsed;
    }
    // If every master was new, with the same run ID, both when it voted and when its record was read, all were new at the same moment.
    let unchanged = |(voted_run, record): (&Option<Arc<str>>, &Option<RestartRecord>)| {
        Some(record.as_ref()?.run_id.clone()).filter(|current_run| Some(&**current_run) == voted_run.as_deref())
    };
    let run_ids: Option<Vec<String>> = new_runs.iter().zip(records).map(unchanged).collect();
    run_ids.map_or(QuorumBootstrapState::Unknown, QuorumBootstrapState::Bootstrapped)
}

#[derive(Default)]
pub(crate) struct RestartGuard {
    /// How long the votes of a restarted master are ignored.
    pub duration_ms: AtomicU64,
    pub used_run_ids: Arc<UsedMasterRuns>,
}

impl RestartGuard {
    /// Initializes the masters that have never voted. In a newly set up quorum they may vote at once; otherwise their votes stay ignored
    /// until the restart guard ends. Updates `votes` to match.
    pub async fn initialize_new_masters(&self, masters: &QuorumMasters, db: Db, votes: &mut Votes) {
        let new_runs = votes.new_master_run_ids();
        let mut targets: Vec<usize> = (0..new_runs.len()).filter(|index| new_runs[*index].is_some()).collect();
        // Fetch the used run IDs before the records. Otherwise a master that first votes in between would seem to have lost its record.
        let seen = self.fetch_used_run_ids(masters, &targets, db).await;
        let records = read_restart_records(masters).await;
        let has_founders = records.iter().flatten().any(|record| !record.bootstrap_run_ids.is_empty());
        let founder_run_ids = match infer_bootstrap_state(&new_runs, &records) {
            QuorumBootstrapState::Unknown => return,
            QuorumBootstrapState::Bootstrapped(_) if !has_founders && have_used_masters_restarted(&seen, &new_runs) => {
                Vec::new()
            }
            QuorumBootstrapState::Bootstrapped(run_ids) => run_ids,
            QuorumBootstrapState::PreviouslyUsed => Vec::new(),
        };
        // An operator resets a quorum by deleting the records one by one, perhaps under load. Skip such masters until all are reset.
        targets.retain(|index| {
            let is_exempt = |voted_run: &str| {
                voted_run == UNKNOWN_RUN_ID || founder_run_ids.iter().any(|founder| founder == voted_run)
            };
            !was_record_deleted(*index, &seen, &new_runs) || new_runs[*index].as_deref().is_some_and(is_exempt)
        });
        let list = founder_run_ids.join(" ");
        let guard_ms = self.duration_ms.load(Ordering::Relaxed);
        let runs_in_use = self.used_run_ids.clone();
        let pending = masters.send_with_run_id(&targets, async move |index, master, run| {
            if new_runs[index].as_ref().is_none_or(|voted_run| voted_run.as_bytes() != run_id_or_placeholder(&run)) {
                return Err(CallError::Unavailable("the master has restarted".into()));
            }
            let guard_left = restart_guard_left_ms(guard_ms, &run).to_string();
            let reply = FOUND.run(&master, &[RESTART_RECORD_KEY], &[list.as_bytes(), guard_left.as_bytes()]).await?;
            if matches!(Reply::parse(&reply), Some(Reply::Integer(0..))) {
                runs_in_use.record_and_mark_on_master(db, index, &master, &run);
            }
            Ok(reply)
        });
        for (index, master_reply) in masters.collect_replies(pending).await.into_iter().enumerate() {
            if let Some(Reply::Integer(left_ms @ 0..)) = master_reply {
                votes.set_restart_guard(index, left_ms.unsigned_abs());
            }
        }
    }

    /// Returns whether the masters, which all report themselves as new, have in fact voted before and then restarted.
    pub async fn detect_full_restart(&self, masters: &QuorumMasters, db: Db, new_runs: &[Option<Arc<str>>]) -> bool {
        have_used_masters_restarted(&self.fetch_used_run_ids(masters, ALL_MASTERS, db).await, new_runs)
    }

    /// Returns the run ID under which each master is known to have voted. First asks the `targets` for the markers that other nodes left.
    async fn fetch_used_run_ids(&self, masters: &QuorumMasters, targets: &[usize], db: Db) -> MasterRunIds {
        let runs_in_use = self.used_run_ids.clone();
        let pending = masters.send_with_run_id(targets, async move |index, master, run| {
            runs_in_use.refresh_from_master(db, index, &master, &run).await.map(|()| Vec::new())
        });
        masters.collect_replies(pending).await;
        self.used_run_ids.run_ids(db)
    }
}

async fn read_restart_records(masters: &QuorumMasters) -> Vec<Option<RestartRecord>> {
    let pending = masters.send(ALL_MASTERS, async |_, master| send(&master, &[b"GET", RESTART_RECORD_KEY]).await);
    let parse = |reply| if let Some(Reply::Text(text)) = reply { RestartRecord::parse(&text) } else { None };
    masters.collect_replies(pending).await.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_ids(names: &str) -> Vec<Option<Arc<str>>> {
        names.split(' ').map(|name| (name != "?").then(|| name.into())).collect()
    }

    fn records(texts: &[&str]) -> Vec<Option<RestartRecord>> {
        texts.iter().map(|text| RestartRecord::parse(text.as_bytes())).collect()
    }

    #[test]
    fn bootstrap_needs_every_master_to_be_new_in_both_rounds() {
        let founded = |names: &str| QuorumBootstrapState::Bootstrapped(names.split(' ').map(str::to_owned).collect());
        assert_eq!(infer_bootstrap_state(&run_ids("a b c"), &records(&["a 9 1", "b 9 1", "c 9 1"])), founded("a b c"));
        assert_eq!(
            infer_bootstrap_state(&run_ids("a b c"), &records(&["a 9 1", "b 9 1", "d 9 1"])),
            QuorumBootstrapState::Unknown,
            "the third master has restarted"
        );
        assert_eq!(
            infer_bootstrap_state(&run_ids("a b ?"), &records(&["a 9 1", "b 9 1", ""])),
            QuorumBootstrapState::Unknown,
            "one master did not reply"
        );
        assert_eq!(
            infer_bootstrap_state(&run_ids("a b ?"), &records(&["a 9 1", "b 9 1", "c 9 0"])),
            QuorumBootstrapState::PreviouslyUsed
        );
        assert_eq!(infer_bootstrap_state(&run_ids("a ? ?"), &records(&["a 9 1", "b 0 0 a b c", ""])), founded("a b c"));
        assert_eq!(
            infer_bootstrap_state(&run_ids("- ? ?"), &records(&["- 9 1", "- 0 0 - - -", ""])),
            QuorumBootstrapState::PreviouslyUsed,
            "`-` is not a run ID"
        );
    }
}
