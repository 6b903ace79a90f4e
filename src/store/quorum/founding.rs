//! The first lock of all. A master that is new cannot tell whether it has forgotten locks; only that all of them were new at one moment shows
//! that there was none. Several nodes may find that out at the same time, and what one of them tells may be lost: so the lives of that
//! moment stand on every master, and whoever meets one of them that does not count yet lets it count.
//!
//! Masters that have all restarted empty look new as well. A node that has seen them in use tells them that they are not.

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
use crate::upstream::call::{CallError, Caller};

/// What a master keeps of itself beside its locks, as `lua/ballot.lua` and `lua/found.lua` write it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MasterRecord {
    life: String,
    is_new: bool,
    /// The lives of all masters at the first lock.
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

/// Whether master `at` is new in a run in which it was seen in use: its record was deleted, or it was flushed.
fn was_reset(at: usize, seen: &RunIds, newborn: &[Option<Arc<str>>]) -> bool {
    matches!((&seen[at], &newborn[at]), (Some(then), Some(now)) if **then == *now.as_bytes())
}

/// Whether masters were seen in use and all of those have restarted since.
fn have_restarted(seen: &RunIds, newborn: &[Option<Arc<str>>]) -> bool {
    seen.iter().any(Option::is_some) && !(0..newborn.len()).any(|at| was_reset(at, seen, newborn))
}

/// What is known of the time before.
#[derive(Debug, PartialEq, Eq)]
enum Past {
    /// Too little.
    Unknown,
    /// At one moment all masters were new, in these lives.
    Founded(Vec<String>),
    /// Masters have counted, and a new one may have forgotten what it knew.
    Older,
}

/// `newborn` are the lives in which masters have said that they never counted, and `records` what each of them has kept since.
fn past(newborn: &[Option<Arc<str>>], records: &[Option<MasterRecord>]) -> Past {
    let known = || records.iter().flatten();
    if let Some(record) = known().find(|record| !record.founders.is_empty()) {
        return Past::Founded(record.founders.clone());
    }
    if known().any(|record| !record.is_new) {
        return Past::Older;
    }
    // Each has said so twice, in one life: between the two rounds it was true of all.
    let lives: Option<Vec<String>> = newborn
        .iter()
        .zip(records)
        .map(|(life, record)| Some(record.as_ref()?.life.clone()).filter(|now| Some(&**now) == life.as_deref()))
        .collect();
    lives.map_or(Past::Unknown, Past::Founded)
}

impl Quorum {
    /// Lets masters count from here on that never did, where that is safe, and notes that in `votes`.
    pub async fn founds<C: Caller>(&self, masters: &[C], db: Db, votes: &mut Votes) {
        let newborn = votes.newborn();
        let mut whom: Vec<usize> = (0..newborn.len()).filter(|at| newborn[*at].is_some()).collect();
        // Before the records are read: a run that comes into use meanwhile must not look as if its record had been deleted.
        let seen = self.runs_in_use((masters, &whom), db).await;
        let records = self.records(masters).await;
        let is_recorded = records.iter().flatten().any(|record| !record.founders.is_empty());
        let founders = match past(&newborn, &records) {
            Past::Unknown => return,
            Past::Founded(_) if !is_recorded && have_restarted(&seen, &newborn) => Vec::new(),
            Past::Founded(lives) => lives,
            Past::Older => Vec::new(),
        };
        // An operator deletes the records one by one, perhaps under load. Each master stays new, and guarded, until the last record is gone.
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

    /// Whether masters that all report the new runs `newborn` were in use before they restarted.
    pub async fn was_in_use<C: Caller>(&self, masters: &[C], db: Db, newborn: &[Option<Arc<str>>]) -> bool {
        have_restarted(&self.runs_in_use((masters, ALL), db).await, newborn)
    }

    /// The runs that this node has seen in use, and those of `whom` that another node has.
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
        assert_eq!(past(&lives("a b c"), &records(&["a 9 1", "b 9 1", "d 9 1"])), Past::Unknown, "c may have known");
        assert_eq!(past(&lives("a b ?"), &records(&["a 9 1", "b 9 1", ""])), Past::Unknown, "one has said nothing");
        assert_eq!(past(&lives("a b ?"), &records(&["a 9 1", "b 9 1", "c 9 0"])), Past::Older);
        assert_eq!(past(&lives("a ? ?"), &records(&["a 9 1", "b 0 0 a b c", ""])), founded("a b c"));
        assert_eq!(past(&lives("- ? ?"), &records(&["- 9 1", "- 0 0 - - -", ""])), Past::Older, "that is no name");
    }
}
