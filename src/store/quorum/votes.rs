//! What the masters of a quorum have said to one step, and what that comes to. Pure: nobody is asked here.

use std::fmt::Write;
use std::sync::Arc;

use crate::domain::LockKey;
use crate::store::Held;
use crate::store::value::Fields;

/// Names in errors are cut to this, in bytes.
const NAME_MAX: usize = 64;

/// What became of the hold that a step was to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndedHold {
    /// It stood there and does no more, or another value of the same hold stands in its place.
    Yes,
    /// Another hold stands there.
    Another,
    /// The key was free.
    Nobody,
    /// It is no lock.
    Data,
}

/// What one master has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vote {
    /// What became of the hold before.
    pub ended: EndedHold,
    /// What stood there before.
    pub held: Option<Held>,
    /// The next value stands there now.
    pub is_written: bool,
    /// The highest fence that this master knew before.
    pub fence_max: u64,
    /// It has begun anew, and may have forgotten locks: that the key is free there counts only in so many ms.
    pub counts_in_ms: u64,
    /// The life in which it has never counted; `None` where it has, or was not asked to write.
    pub newborn: Option<Arc<str>>,
}

impl Vote {
    /// It shows that the next value may stand: the key was free there, or had the hold that the step ended. A restarted master shows
    /// neither: what it holds may be left from a lost round, in the place of a lock that it forgot.
    fn is_for(&self) -> bool {
        self.is_written && self.counts_in_ms == 0
    }
}

/// What one master has said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Word {
    /// It has done its part.
    Vote(Vote),
    /// Its own error line, without the `-`.
    Refused(String),
    /// Nothing is known of it: it is away, or too slow.
    Silent,
}

/// What all of them have said so far; `None` for those who are still asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Votes(pub Vec<Option<Word>>);

/// What a step that wanted to write a value has come to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Most masters hold the value.
    Won,
    /// Another has the lock, or may have it.
    Held(Held),
    /// Nobody has it on most masters: several asked at the same time, and this one holds it on the most of them.
    Split(Held),
    /// An error line of the masters, without its `-`.
    Refused(String),
    /// Too few have answered, or count.
    Unknown,
}

impl Votes {
    /// Of so many masters these are asked, and have said nothing yet.
    pub fn of(count: usize, whom: &[usize]) -> Votes {
        Votes((0..count).map(|at| (!whom.contains(&at)).then_some(Word::Silent)).collect())
    }

    /// The lives of the masters that have never counted, each in its place.
    pub fn newborn(&self) -> Vec<Option<Arc<str>>> {
        let newborn = |word: &Option<Word>| match word {
            Some(Word::Vote(vote)) => vote.newborn.clone(),
            _ => None,
        };
        self.0.iter().map(newborn).collect()
    }

    /// Some master has never counted, and others may tell whether it may.
    pub fn may_found(&self) -> bool {
        let new = self.count(|vote| vote.newborn.is_some());
        new > 0 && (new == self.0.len() || new < self.votes().count())
    }

    /// That master is not new any more, and counts in so many ms.
    pub fn set_guard(&mut self, at: usize, left_ms: u64) {
        if let Some(Word::Vote(vote)) = &mut self.0[at] {
            (vote.counts_in_ms, vote.newborn) = (left_ms, None);
        }
    }

    /// The masters on which the step has written.
    pub fn written(&self) -> Vec<usize> {
        let is_written = |word: &Option<Word>| matches!(word, Some(Word::Vote(vote)) if vote.is_written);
        self.0.iter().enumerate().filter(|(_, word)| is_written(word)).map(|(at, _)| at).collect()
    }

    /// So many are most of them.
    pub fn most(&self) -> usize {
        self.0.len() / 2 + 1
    }

    /// Those who have voted.
    pub fn votes(&self) -> impl Iterator<Item = &Vote> {
        self.0.iter().filter_map(|word| match word {
            Some(Word::Vote(vote)) => Some(vote),
            _ => None,
        })
    }

    /// How many votes are such.
    pub fn count(&self, is_such: impl Fn(&Vote) -> bool) -> usize {
        self.votes().filter(|vote| is_such(vote)).count()
    }

    /// How many have said nothing, so that anything may stand there.
    pub fn silent(&self) -> usize {
        self.0.iter().filter(|word| matches!(word, None | Some(Word::Silent))).count()
    }

    /// Most masters hold the value that the step wrote.
    pub fn have_won(&self) -> bool {
        self.count(Vote::is_for) >= self.most()
    }

    /// Most masters held what the step was to replace, and hold what it wrote; and a majority that has forgotten nothing knows no other
    /// holder.
    pub fn have_replaced(&self) -> bool {
        let knows_no_other =
            |vote: &Vote| vote.counts_in_ms == 0 && matches!(vote.ended, EndedHold::Yes | EndedHold::Nobody);
        self.count(|vote| vote.is_written && vote.ended == EndedHold::Yes) >= self.most()
            && self.count(knows_no_other) >= self.most()
    }

    /// The highest fence that the masters knew, unless most of them knew only lower ones than `fence`: any fence that was given before is
    /// known to most masters, and so to one of these.
    pub fn fence_above(&self, fence: u64) -> Option<u64> {
        let below = self.count(|vote| vote.is_for() && vote.fence_max < fence);
        (below < self.most()).then(|| self.votes().map(|vote| vote.fence_max).max().unwrap_or(0))
    }

    /// The hold that most of the masters have which the step left as it was, and how many do. What is left of it ends with the last master
    /// without which they are not most of all.
    pub fn holder(&self) -> Option<(Held, usize)> {
        let left = |vote: &&Vote| !vote.is_written && vote.ended != EndedHold::Yes;
        let holds: Vec<&Held> = self.votes().filter(left).filter_map(|vote| vote.held.as_ref()).collect();
        let count = |value: &Arc<[u8]>| holds.iter().filter(|held| held.value == *value).count();
        let (value, count) =
            holds.iter().map(|held| (&held.value, count(&held.value))).max_by_key(|(_, count)| *count)?;
        let mut left: Vec<Option<u64>> =
            holds.iter().filter(|held| held.value == *value).map(|held| held.left_ms).collect();
        // The longest first; one without expiry is the longest.
        left.sort_by_key(|left| std::cmp::Reverse(left.unwrap_or(u64::MAX)));
        let left_ms = left[count.min(self.most()) - 1];
        Some((Held { value: value.clone(), left_ms }, count))
    }

    /// Another hold stands on most masters.
    pub fn are_lost(&self) -> bool {
        self.holder().is_some_and(|(_, count)| count >= self.most())
    }

    /// What the masters' words come to.
    pub fn verdict(&self) -> Verdict {
        if self.have_won() {
            return Verdict::Won;
        }
        // A master that has forgotten its locks may have held it as well.
        let forgot = self.count(|vote| vote.is_written && !vote.is_for());
        match self.holder() {
            Some((held, count)) if count + self.silent() + forgot >= self.most() => return Verdict::Held(held),
            Some((held, _)) => return Verdict::Split(held),
            None => {}
        }
        let refusal = self.0.iter().find_map(|word| match word {
            Some(Word::Refused(line)) => Some(line),
            _ => None,
        });
        refusal.map_or(Verdict::Unknown, |line| Verdict::Refused(line.clone()))
    }

    /// Who has the lock, as far as the masters say; the error is what to tell where too few of them do.
    pub fn look(&self) -> Result<Option<Held>, Verdict> {
        let answers = self.votes().count();
        if answers < self.most() {
            return Err(match self.verdict() {
                refused @ Verdict::Refused(_) => refused,
                _ => Verdict::Unknown,
            });
        }
        Ok(self.holder().filter(|(_, count)| count + self.silent() >= self.most()).map(|(held, _)| held))
    }

    /// What is said of `key` where too few masters agree.
    pub fn told(&self, key: &LockKey) -> String {
        let all = self.0.len();
        let mut told = format!("too few masters of the quorum agree on '{key}'");
        let mut separator = ": ";
        let mut add = |what: String| {
            let _ = write!(told, "{separator}{what}");
            separator = ", ";
        };
        if let Some((held, count)) = self.holder() {
            let owner = Fields::read(&held.value).map_or(&*held.value, |fields| fields.owner);
            let owner = owner[..owner.len().min(NAME_MAX)].escape_ascii();
            add(format!("held by {owner} on {count} of {all}"));
        }
        match self.silent() {
            0 => {}
            silent => add(format!("{silent} of {all} not answering")),
        }
        if let Some(ms) = self.votes().map(|vote| vote.counts_in_ms).max().filter(|ms| *ms > 0) {
            let (count, secs) = (self.count(|vote| vote.counts_in_ms > 0), ms.div_ceil(1000));
            let new = self.count(|vote| vote.newborn.is_some());
            add(match new {
                0 => format!("{count} of {all} restarted and excluded for up to {secs} s"),
                _ => format!(
                    "{count} of {all} new or restarted: the first lock needs every master, or {secs} s from now"
                ),
            });
        }
        let refused = self.0.iter().filter(|word| matches!(word, Some(Word::Refused(_)))).count();
        if refused > 0 {
            add(format!("{refused} of {all} refusing"));
        }
        told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE: Vote =
        Vote { ended: EndedHold::Nobody, held: None, is_written: true, fence_max: 0, counts_in_ms: 0, newborn: None };

    fn held(value: &str, left_ms: u64) -> Vote {
        let held = Some(Held { value: value.as_bytes().into(), left_ms: Some(left_ms) });
        Vote { ended: EndedHold::Another, held, is_written: false, ..FREE }
    }

    fn votes(words: &[Option<Vote>]) -> Votes {
        Votes(words.iter().map(|vote| Some(vote.clone().map_or(Word::Silent, Word::Vote))).collect())
    }

    #[test]
    fn most_masters_decide_and_one_may_be_away() {
        assert_eq!(votes(&[Some(FREE), Some(FREE), None]).verdict(), Verdict::Won);
        assert_eq!(votes(&[Some(FREE), None, None]).verdict(), Verdict::Unknown);
        assert_eq!(votes(&[Some(FREE), Some(FREE), Some(FREE), None, None]).verdict(), Verdict::Won);
        let lost = votes(&[Some(FREE), Some(held("w2", 70)), Some(held("w2", 50))]);
        assert_eq!(lost.verdict(), Verdict::Held(Held { value: (*b"w2").into(), left_ms: Some(50) }));
        // Who does not answer may hold it for w2 as well.
        let Verdict::Held(_) = votes(&[Some(FREE), Some(held("w2", 70)), None]).verdict() else { panic!("it may be") };
        let Verdict::Split(_) = votes(&[Some(FREE), Some(held("w2", 70)), Some(held("w3", 9))]).verdict() else {
            panic!("nobody has it")
        };
    }

    #[test]
    fn a_master_that_has_forgotten_its_locks_does_not_say_that_one_is_free() {
        let anew = Vote { counts_in_ms: 5000, ..FREE };
        assert_eq!(votes(&[Some(FREE), Some(anew.clone()), None]).verdict(), Verdict::Unknown);
        let Verdict::Held(_) = votes(&[Some(FREE), Some(anew.clone()), Some(held("w2", 70))]).verdict() else {
            panic!("w2 may have had both")
        };
        // What it holds may be left from a lost round, while the silent master has the holder that it forgot.
        let replaced = Vote { ended: EndedHold::Yes, ..anew };
        assert_eq!(votes(&[Some(FREE), Some(replaced.clone()), None]).verdict(), Verdict::Unknown);
        let with = |third| votes(&[Some(Vote { ended: EndedHold::Yes, ..FREE }), Some(replaced.clone()), third]);
        assert!(!with(None).have_replaced() && !with(Some(held("w2", 70))).have_replaced());
        assert!(with(Some(Vote { is_written: false, ..FREE })).have_replaced());
    }

    #[test]
    fn a_fence_is_above_all_that_most_masters_know() {
        let knows = |fence_max| Some(Vote { fence_max, ..FREE });
        assert_eq!(votes(&[knows(5), knows(9), knows(4)]).fence_above(6), None, "two knew only lower ones");
        assert_eq!(votes(&[knows(5), knows(9), None]).fence_above(6), Some(9));
        assert_eq!(votes(&[knows(6), knows(3), None]).fence_above(6), Some(6), "the same is not above");
    }

    #[test]
    fn an_error_says_who_holds_it_and_why_nobody_can() {
        let key = LockKey::new(0, b"lock:1");
        let told = votes(&[Some(held("w2\x1f7\x1f1\x1f1\x1fn:1\x1f", 70)), None, None]).told(&key);
        assert_eq!(told, "too few masters of the quorum agree on 'lock:1': held by w2 on 1 of 3, 2 of 3 not answering");
        let anew = Some(Vote { counts_in_ms: 1500, ..FREE });
        let told = votes(&[anew.clone(), anew, Some(FREE)]).told(&key);
        assert!(told.ends_with(": 2 of 3 restarted and excluded for up to 2 s"), "{told}");
    }
}
