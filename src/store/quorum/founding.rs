//! The first lock of all. A master that is new cannot tell whether it has forgotten locks; only that all of them were new at one moment shows
//! that there was none. Several nodes may find that out at the same time, and what one of them tells may be lost: so the lives of that
//! moment stand on every master, and whoever meets one of them that does not count yet lets it count.
//!
//! Masters that have all restarted empty look new as well. A node that has seen them in use tells them that they are not.

use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use super::round::{ALL, MEMBERS_MAX, Quorum, answers};
use super::votes::{Votes, Word};
use crate::domain::{Db, FastMap};
use crate::protocol::args::encode_command;
use crate::store::companion;
use crate::store::reply::Reply;
use crate::store::script::FOUND;
use crate::upstream::call::Caller;

/// What a server is called that does not tell its life. It is the same in each of them, and so shows nothing later.
const UNNAMED: &str = "-";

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

/// A life for each master, in the order of the URL.
type Lives = [Option<Box<[u8]>>; MEMBERS_MAX];

/// The life in which this node last saw each master in use, for each database of the upstream.
#[derive(Debug, Default)]
pub struct SeenInUse(Mutex<FastMap<Db, Lives>>);

impl SeenInUse {
    /// Records the votes on a write. `lives` are those of the masters when it was sent.
    pub fn note(&self, db: Db, lives: impl Iterator<Item = Option<Rc<[u8]>>>, votes: &Votes) {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (at, (life, word)) in lives.zip(&votes.0).enumerate() {
            if matches!(word, Some(Word::Vote(vote)) if vote.newborn.is_none()) {
                let (known, life) =
                    (&mut seen.entry(db).or_default()[at], life.as_deref().unwrap_or(UNNAMED.as_bytes()));
                if known.as_deref() != Some(life) {
                    *known = Some(life.into());
                }
            }
        }
    }

    /// Whether masters were seen in use and all of those have restarted since. One that is new without a restart was flushed on purpose.
    pub fn have_restarted(&self, db: Db, newborn: &[Option<Arc<str>>]) -> bool {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&db).is_some_and(|lives| {
            !lives.iter().zip(newborn).any(|pair| matches!(pair, (Some(then), Some(now)) if **then == *now.as_bytes()))
        })
    }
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
        let records = self.records(masters).await;
        let is_recorded = records.iter().flatten().any(|record| !record.founders.is_empty());
        let founders = match past(&newborn, &records) {
            Past::Unknown => return,
            Past::Founded(_) if !is_recorded && self.seen_in_use.have_restarted(db, &newborn) => Vec::new(),
            Past::Founded(lives) => lives,
            Past::Older => Vec::new(),
        };
        let whom: Vec<usize> = (0..newborn.len()).filter(|at| newborn[*at].is_some()).collect();
        let list = founders.join(" ");
        let asked = self.ask_all((masters, &whom), &FOUND, &[companion::LIFE], &[list.as_bytes()], None);
        for (at, answer) in answers(asked, masters.len()).await.into_iter().enumerate() {
            let is_founder = newborn[at].as_ref().is_some_and(|life| founders.iter().any(|one| **one == **life));
            if is_founder && answer == Some(Reply::Integer(0)) {
                votes.counts(at);
            } else if let (Some(Reply::Integer(-1)), Some(Word::Vote(vote))) = (answer, &mut votes.0[at]) {
                vote.newborn = None;
            }
        }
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
