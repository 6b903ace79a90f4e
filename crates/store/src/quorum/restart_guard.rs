//! The restart guard: for a while, a quorum ignores the votes of a restarted master, because that master may have lost locks.
//!
//! A newly set up quorum must not wait, but an empty master cannot tell whether it has lost locks. No lock can exist if all masters were
//! new at the same moment. Several nodes can detect that moment concurrently, and their writes can be lost. So every master stores the run
//! IDs of that moment (the founders), and any node that finds a founder still guarded lifts the guard.
//!
//! Masters that have all restarted empty also look new. A node that has seen them in use keeps their guards in force.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::fan_out::{ALL_MASTERS, Masters};
use super::runs::{RunIds, RunsInUse, UNKNOWN_RUN_ID, guard_left_ms, run_id};
use super::votes::Votes;
use crate::companion::RUN_RECORD_KEY;
use crate::reply::{Reply, send};
use crate::script::FOUND;
use lockgate_core::domain::Db;
use lockgate_core::testing::injected_bug;
use lockgate_upstream::call::CallError;

/// The value of a master's `lockgate:life` key, from which restarts are detected. Written by `lua/ballot.lua` and `lua/found.lua`.
struct RunRecord {
    run_id: String,
    is_new: bool,
    /// The run IDs that all masters had when the quorum granted its first lock.
    founder_run_ids: Vec<String>,
}

impl RunRecord {
    fn parse(text: &[u8]) -> Option<RunRecord> {
        let mut fields = std::str::from_utf8(text).ok()?.split(' ');
        let (recorded_run, _, is_new) = (fields.next()?, fields.next()?, fields.next()?);
        let founder_run_ids = fields.filter(|run| *run != UNKNOWN_RUN_ID).map(str::to_owned).collect();
        Some(RunRecord { run_id: recorded_run.to_owned(), is_new: is_new == "1", founder_run_ids })
    }
}

/// Whether the master's restart record was deleted or flushed: the master reports itself as new, but has voted under the same run ID.
fn was_reset(index: usize, seen: &RunIds, new_runs: &[Option<Arc<str>>]) -> bool {
    matches!((&seen[index], &new_runs[index]), (Some(seen_run), Some(current_run)) if **seen_run == *current_run.as_bytes())
}

/// Whether at least one master has voted before, and every master that has voted has restarted since.
fn have_restarted(seen: &RunIds, new_runs: &[Option<Arc<str>>]) -> bool {
    seen.iter().any(Option::is_some) && !(0..new_runs.len()).any(|index| was_reset(index, seen, new_runs))
}

/// Whether the quorum is newly set up or has held locks, according to the masters' restart records.
#[derive(Debug, PartialEq, Eq)]
enum QuorumHistory {
    /// Too few masters replied to decide.
    Unknown,
    /// All masters were new at the same moment, when they had these run IDs.
    Bootstrapped(Vec<String>),
    /// The quorum has been in use, so a new master may have lost locks.
    PreviouslyUsed,
}

/// Decides whether the quorum is newly set up. `new_runs` has the run ID of each master that voted as new. `records` were read later.
fn infer_history(new_runs: &[Option<Arc<str>>], records: &[Option<RunRecord>]) -> QuorumHistory {
    let known = || records.iter().flatten();
    if let Some(record) = known().find(|record| !record.founder_run_ids.is_empty()) {
        return QuorumHistory::Bootstrapped(record.founder_run_ids.clone());
    }
    if known().any(|record| !record.is_new) {
        return QuorumHistory::PreviouslyUsed;
    }
    // If every master was new, with the same run ID, both when it voted and when its record was read, all were new at the same moment.
    let unchanged = |(voted_run, record): (&Option<Arc<str>>, &Option<RunRecord>)| {
        Some(record.as_ref()?.run_id.clone()).filter(|current_run| Some(&**current_run) == voted_run.as_deref())
    };
    let run_ids: Option<Vec<String>> = new_runs.iter().zip(records).map(unchanged).collect();
    run_ids.map_or(QuorumHistory::Unknown, QuorumHistory::Bootstrapped)
}

#[derive(Default)]
pub(crate) struct RestartGuard {
    /// How long the votes of a restarted master are ignored.
    pub guard_ms: AtomicU64,
    pub runs_in_use: Arc<RunsInUse>,
}

impl RestartGuard {
    /// Initializes the masters that have never voted. In a newly set up quorum they may vote at once; otherwise their votes stay ignored
    /// until the restart guard ends. Updates `votes` to match.
    pub async fn bootstrap(&self, masters: &Masters, db: Db, votes: &mut Votes) {
        let new_runs = votes.new_run_ids();
        let mut targets: Vec<usize> = (0..new_runs.len()).filter(|index| new_runs[*index].is_some()).collect();
        // Fetch the used run IDs before the records. Otherwise a master that first votes in between would seem to have lost its record.
        let seen = self.fetch_runs_in_use(masters, &targets, db).await;
        let records = read_records(masters).await;
        let has_founders = records.iter().flatten().any(|record| !record.founder_run_ids.is_empty());
        let detects_restart = !has_founders && !injected_bug("empty-restart-treated-as-new-quorum");
        let founder_run_ids = match infer_history(&new_runs, &records) {
            QuorumHistory::Unknown => return,
            QuorumHistory::Bootstrapped(_) if detects_restart && have_restarted(&seen, &new_runs) => Vec::new(),
            QuorumHistory::Bootstrapped(run_ids) => run_ids,
            QuorumHistory::PreviouslyUsed => Vec::new(),
        };
        // An operator resets a quorum by deleting the records one by one, perhaps under load. Skip such masters until all are reset.
        targets.retain(|index| {
            let is_exempt = |voted_run: &str| {
                voted_run == UNKNOWN_RUN_ID || founder_run_ids.iter().any(|founder| founder == voted_run)
            };
            !was_reset(*index, &seen, &new_runs) || new_runs[*index].as_deref().is_some_and(is_exempt)
        });
        let (list, guard_ms) = (founder_run_ids.join(" "), self.guard_ms.load(Ordering::Relaxed));
        let runs_in_use = self.runs_in_use.clone();
        let pending = masters.send_on_current_run(&targets, async move |index, master, run| {
            if new_runs[index].as_ref().is_none_or(|voted_run| voted_run.as_bytes() != run_id(&run)) {
                return Err(CallError::Unavailable("the master has restarted".into()));
            }
            let guard_left = guard_left_ms(guard_ms, &run).to_string();
            let reply = FOUND.run(&master, &[RUN_RECORD_KEY], &[list.as_bytes(), guard_left.as_bytes()]).await?;
            if matches!(Reply::parse(&reply), Some(Reply::Integer(0..))) {
                runs_in_use.publish(db, index, &master, &run);
            }
            Ok(reply)
        });
        for (index, master_reply) in masters.collect_replies(pending).await.into_iter().enumerate() {
            if let Some(Reply::Integer(left_ms @ 0..)) = master_reply {
                votes.set_guard(index, left_ms.unsigned_abs());
            }
        }
    }

    /// Returns whether the masters, which all report themselves as new, have in fact voted before and then restarted.
    pub async fn check_previous_use(&self, masters: &Masters, db: Db, new_runs: &[Option<Arc<str>>]) -> bool {
        have_restarted(&self.fetch_runs_in_use(masters, ALL_MASTERS, db).await, new_runs)
    }

    /// Returns the run ID under which each master is known to have voted. First asks the `targets` for the markers that other nodes left.
    async fn fetch_runs_in_use(&self, masters: &Masters, targets: &[usize], db: Db) -> RunIds {
        let runs_in_use = self.runs_in_use.clone();
        let pending = masters.send_on_current_run(targets, async move |index, master, run| {
            runs_in_use.refresh(db, index, &master, &run).await.map(|()| Vec::new())
        });
        masters.collect_replies(pending).await;
        self.runs_in_use.runs(db)
    }
}

async fn read_records(masters: &Masters) -> Vec<Option<RunRecord>> {
    let pending = masters.send(ALL_MASTERS, async |_, master| send(&master, &[b"GET", RUN_RECORD_KEY]).await);
    let parse = |reply| if let Some(Reply::Text(text)) = reply { RunRecord::parse(&text) } else { None };
    masters.collect_replies(pending).await.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_ids(names: &str) -> Vec<Option<Arc<str>>> {
        names.split(' ').map(|name| (name != "?").then(|| name.into())).collect()
    }

    fn records(texts: &[&str]) -> Vec<Option<RunRecord>> {
        texts.iter().map(|text| RunRecord::parse(text.as_bytes())).collect()
    }

    #[test]
    fn bootstrap_needs_every_master_to_be_new_in_both_rounds() {
        let founded = |names: &str| QuorumHistory::Bootstrapped(names.split(' ').map(str::to_owned).collect());
        assert_eq!(infer_history(&run_ids("a b c"), &records(&["a 9 1", "b 9 1", "c 9 1"])), founded("a b c"));
        assert_eq!(
            infer_history(&run_ids("a b c"), &records(&["a 9 1", "b 9 1", "d 9 1"])),
            QuorumHistory::Unknown,
            "the third master has restarted"
        );
        assert_eq!(
            infer_history(&run_ids("a b ?"), &records(&["a 9 1", "b 9 1", ""])),
            QuorumHistory::Unknown,
            "one master did not reply"
        );
        assert_eq!(
            infer_history(&run_ids("a b ?"), &records(&["a 9 1", "b 9 1", "c 9 0"])),
            QuorumHistory::PreviouslyUsed
        );
        assert_eq!(infer_history(&run_ids("a ? ?"), &records(&["a 9 1", "b 0 0 a b c", ""])), founded("a b c"));
        assert_eq!(
            infer_history(&run_ids("- ? ?"), &records(&["- 9 1", "- 0 0 - - -", ""])),
            QuorumHistory::PreviouslyUsed,
            "`-` is not a run ID"
        );
    }
}
