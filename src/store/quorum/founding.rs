//! Bootstraps a new quorum at its first lock. An empty master cannot tell whether it has lost locks. Only if all masters were new at the
//! same moment did no lock exist. Several nodes can detect this concurrently, and their writes can be lost. So every master stores the run
//! IDs of that moment (the founders), and any node that finds a founder still under its guard lifts the guard.
//!
//! Masters that have all restarted empty also look new. A node that has seen them in use keeps their guards in force.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::round::{ALL, Quorum, answers};
use super::runs::{RunIds, UNNAMED, guard_left_ms, on_current_run, run_id};
use super::votes::Votes;
use crate::domain::Db;
use crate::protocol::args::encode_command;
use crate::store::companion;
use crate::store::reply::Reply;
use crate::store::script::FOUND;
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// A master's `lockgate:life` record, as written by `lua/ballot.lua` and `lua/found.lua`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MasterRecord {
    life: String,
    is_new: bool,
    /// The run IDs of all masters at the first lock.
    founders: Vec<String>,
}

impl MasterRecord {
    fn read(text: &[u8]) -> Option<MasterRecord> {
        let mut words = std::str::from_utf8(text).ok()?.split(' ');
        let (life, _, is_new) = (words.next()?, words.next()?, words.next()?);
        let founders = words.filter(|life| *life != UNNAMED).map(str::to_owned).collect();
        Some(MasterRecord { life: life.to_owned(), is_new: is_new == "1", founders })
    }
}

/// Whether the master is new in a run in which it was seen in use, which means that its record was deleted or flushed.
fn was_reset(at: usize, seen: &RunIds, newborn: &[Option<Arc<str>>]) -> bool {
    matches!((&seen[at], &newborn[at]), (Some(then), Some(now)) if **then == *now.as_bytes())
}

/// Whether some masters were seen in use and all of those have restarted since.
fn have_restarted(seen: &RunIds, newborn: &[Option<Arc<str>>]) -> bool {
    seen.iter().any(Option::is_some) && !(0..newborn.len()).any(|at| was_reset(at, seen, newborn))
}

/// What the masters' records show about the quorum's history.
#[derive(Debug, PartialEq, Eq)]
enum Past {
    /// Too few masters replied to decide.
    Unknown,
    /// All masters were new at the same moment, in these runs.
    Founded(Vec<String>),
    /// The quorum has been in use, so a new master may have lost locks.
    Older,
}

/// Derives the quorum's history from `new_runs`, the runs in which masters voted as new, and `records`, which were read afterwards.
fn past(newborn: &[Option<Arc<str>>], records: &[Option<MasterRecord>]) -> Past {
    let known = || records.iter().flatten();
    if let Some(record) = known().find(|record| !record.founders.is_empty()) {
        return Past::Founded(record.founders.clone());
    }
    if known().any(|record| !record.is_new) {
        return Past::Older;
    }
    // If every master was new in the same run in both rounds, all of them were new at once between the rounds.
    let lives: Option<Vec<String>> = newborn
        .iter()
        .zip(records)
        .map(|(life, record)| Some(record.as_ref()?.life.clone()).filter(|now| Some(&**now) == life.as_deref()))
        .collect();
    lives.map_or(Past::Unknown, Past::Founded)
}

impl Quorum {
    /// Initializes new masters: lifts the guard of founders, keeps it for the others, and updates `votes` accordingly.
    pub async fn founds<C: Caller>(&self, masters: &[C], db: Db, votes: &mut Votes) {
        let newborn = votes.newborn();
        let mut whom: Vec<usize> = (0..newborn.len()).filter(|at| newborn[*at].is_some()).collect();
        // This must precede reading the records. Otherwise a run that comes into use in between would look as if its record had been
        // deleted.
        let seen = self.runs_in_use((masters, &whom), db).await;
        let records = self.records(masters).await;
        let is_recorded = records.iter().flatten().any(|record| !record.founders.is_empty());
        let detects_restart = !is_recorded && !injected_bug("empty-restart-treated-as-new-quorum");
        let founders = match past(&newborn, &records) {
            Past::Unknown => return,
            Past::Founded(_) if detects_restart && have_restarted(&seen, &newborn) => Vec::new(),
            Past::Founded(lives) => lives,
            Past::Older => Vec::new(),
        };
        // An operator deletes the records one by one, perhaps under load. Each master stays new and guarded until all are deleted.
        whom.retain(|at| {
            let is_exempt = |life: &str| life == UNNAMED || founders.iter().any(|founder| founder == life);
            !was_reset(*at, &seen, &newborn) || newborn[*at].as_deref().is_some_and(is_exempt)
        });
        let (list, guard_ms) = (Rc::<str>::from(founders.join(" ")), self.guard_ms.load(Ordering::Relaxed));
        let asked = self.each_numbered((masters, &whom), |at, master| {
            let (list, seen, voted_in) = (list.clone(), self.seen_in_use.clone(), newborn[at].clone());
            on_current_run(master, move |master, run| async move {
                if voted_in.is_none_or(|life| life.as_bytes() != run_id(&run)) {
                    return Err(CallError::Unavailable("the master has restarted".into()));
                }
                let guard_left = guard_left_ms(guard_ms, &run).to_string();
                let reply = FOUND.run(&master, &[companion::LIFE], &[list.as_bytes(), guard_left.as_bytes()]).await?;
                if matches!(Reply::read(&reply), Some(Reply::Integer(0..))) {
                    seen.publish((db, at), &master, &run);
                }
                Ok(reply)
            })
        });
        for (at, answer) in answers(asked, masters.len()).await.into_iter().enumerate() {
            if let Some(Reply::Integer(left_ms @ 0..)) = answer {
                votes.set_guard(at, left_ms.unsigned_abs());
            }
        }
    }

    /// Whether masters that all report themselves as new in `new_runs` were in use before they restarted.
    pub async fn was_in_use<C: Caller>(&self, masters: &[C], db: Db, newborn: &[Option<Arc<str>>]) -> bool {
        have_restarted(&self.runs_in_use((masters, ALL), db).await, newborn)
    }

    /// Returns the runs that this node has seen in use, after asking `targets` for the markers that other nodes have left.
    async fn runs_in_use<C: Caller>(&self, (masters, whom): (&[C], &[usize]), db: Db) -> RunIds {
        let asked = self.each_numbered((masters, whom), |at, master| {
            let seen = self.seen_in_use.clone();
            on_current_run(master, move |master, run| async move {
                seen.refresh((db, at), &master, &run).await.map(|()| Vec::new())
            })
        });
        answers(asked, masters.len()).await;
        self.seen_in_use.runs(db)
    }

    async fn records<C: Caller>(&self, masters: &[C]) -> Vec<Option<MasterRecord>> {
        let mut get = Vec::new();
        encode_command(&[b"GET", companion::LIFE], &mut get);
        let asked = self.each((masters, ALL), |master| {
            let get = get.clone();
            async move { master.call(get).await }
        });
        let read = |answer| match answer {
            Some(Reply::Text(text)) => MasterRecord::read(&text),
            _ => None,
        };
        answers(asked, masters.len()).await.into_iter().map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lives(names: &str) -> Vec<Option<Arc<str>>> {
        names.split(' ').map(|name| (name != "?").then(|| name.into())).collect()
    }

    fn records(texts: &[&str]) -> Vec<Option<MasterRecord>> {
        texts.iter().map(|text| MasterRecord::read(text.as_bytes())).collect()
    }

    #[test]
    fn all_were_new_where_each_says_so_twice_in_one_life() {
        let founded = |names: &str| Past::Founded(names.split(' ').map(str::to_owned).collect());
        assert_eq!(past(&lives("a b c"), &records(&["a 9 1", "b 9 1", "c 9 1"])), founded("a b c"));
        assert_eq!(past(&lives("a b c"), &records(&["a 9 1", "b 9 1", "d 9 1"])), Past::Unknown, "the third master has restarted");
        assert_eq!(past(&lives("a b ?"), &records(&["a 9 1", "b 9 1", ""])), Past::Unknown, "one master did not reply");
        assert_eq!(past(&lives("a b ?"), &records(&["a 9 1", "b 9 1", "c 9 0"])), Past::Older);
        assert_eq!(past(&lives("a ? ?"), &records(&["a 9 1", "b 0 0 a b c", ""])), founded("a b c"));
        assert_eq!(past(&lives("- ? ?"), &records(&["- 9 1", "- 0 0 - - -", ""])), Past::Older, "`-` is not a run ID");
    }
}
