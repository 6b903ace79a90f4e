//! Counts the masters' votes on one quorum step and derives the result. No I/O.

use std::fmt::Write;
use std::sync::Arc;

use crate::domain::LockKey;
use crate::store::Held;
use crate::store::value::Fields;

/// Owner names in error messages are truncated to this length.
const NAME_MAX: usize = 64;

/// What a master found in place of the hold that a step was meant to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndedHold {
    /// The hold was there, and was deleted or replaced by a new value.
    Yes,
    /// The key has another hold.
    Another,
    /// The key was free.
    Nobody,
    /// The key holds data, not a lock.
    Data,
}

/// One master's result for a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vote {
    pub ended: EndedHold,
    /// The key's value and lease before the step.
    pub held: Option<Held>,
    /// Whether the master wrote the new value.
    pub is_written: bool,
    /// The highest fence that the master knew before the step.
    pub fence_max: u64,
    /// Remaining restart guard. Until it ends, the master may have lost locks, so its report of a free key does not count.
    pub counts_in_ms: u64,
    /// The master's run ID if it is new, meaning that its vote has never counted. `None` otherwise, and for steps that write no value.
    pub newborn: Option<Arc<str>>,
}

impl Vote {
    /// Whether this vote supports the new value: the key was free or had the hold that the step ended. A restarted master's vote never
    /// does, because its value may be left over from a failed round, in place of a lock that it lost.
    fn is_for(&self) -> bool {
        self.is_written && self.counts_in_ms == 0
    }
}

/// One master's response to a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Word {
    Vote(Vote),
    /// The master's error reply, without the leading `-`.
    Refused(String),
    /// The master is unavailable or too slow.
    Silent,
}

/// The response of each master; `None` while it is outstanding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Votes(pub Vec<Option<Word>>);

/// The result of a step that tried to write a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// A majority of the masters has the new value.
    Won,
    /// Another owner holds the lock, or may hold it.
    Held(Held),
    /// Concurrent attempts split the vote, so no value has a majority. Contains the value that the most masters have.
    Split(Held),
    /// An error reply from the masters, without the leading `-`.
    Refused(String),
    /// Too few masters replied or were eligible to vote.
    Unknown,
}

impl Votes {
    /// Creates the tally for `count` masters. Those in `targets` are outstanding, and the others count as silent.
    pub fn of(count: usize, whom: &[usize]) -> Votes {
        Votes((0..count).map(|at| (!whom.contains(&at)).then_some(Word::Silent)).collect())
    }

    /// The run IDs of the new masters, indexed by master.
    pub fn newborn(&self) -> Vec<Option<Arc<str>>> {
        let newborn = |word: &Option<Word>| match word {
            Some(Word::Vote(vote)) => vote.newborn.clone(),
            _ => None,
        };
        self.0.iter().map(newborn).collect()
    }

    /// Whether some master is new and there are enough other votes to try [`Quorum::bootstrap`](super::Quorum::bootstrap).
    pub fn may_found(&self) -> bool {
        let new = self.count(|vote| vote.newborn.is_some());
        new > 0 && (new == self.0.len() || new < self.votes().count())
    }

    /// Marks a master as no longer new, with `left_ms` of its restart guard remaining.
    pub fn set_guard(&mut self, at: usize, left_ms: u64) {
        if let Some(Word::Vote(vote)) = &mut self.0[at] {
            (vote.counts_in_ms, vote.newborn) = (left_ms, None);
        }
    }

    /// The indices of the masters that wrote the new value.
    pub fn written(&self) -> Vec<usize> {
        let is_written = |word: &Option<Word>| matches!(word, Some(Word::Vote(vote)) if vote.is_written);
        self.0.iter().enumerate().filter(|(_, word)| is_written(word)).map(|(at, _)| at).collect()
    }

    /// The number of masters that form a majority.
    pub fn most(&self) -> usize {
        self.0.len() / 2 + 1
    }

    pub fn votes(&self) -> impl Iterator<Item = &Vote> {
        self.0.iter().filter_map(|word| match word {
            Some(Word::Vote(vote)) => Some(vote),
            _ => None,
        })
    }

    pub fn count(&self, is_such: impl Fn(&Vote) -> bool) -> usize {
        self.votes().filter(|vote| is_such(vote)).count()
    }

    /// The number of masters that have not replied, and so may hold any value.
    pub fn silent(&self) -> usize {
        self.0.iter().filter(|word| matches!(word, None | Some(Word::Silent))).count()
    }

    /// Whether a majority of eligible masters wrote the new value.
    pub fn have_won(&self) -> bool {
        self.count(Vote::is_for) >= self.most()
    }

    /// Whether a majority replaced the expected value, and a majority of masters without a restart guard knows of no other holder.
    pub fn have_replaced(&self) -> bool {
        let knows_no_other =
            |vote: &Vote| vote.counts_in_ms == 0 && matches!(vote.ended, EndedHold::Yes | EndedHold::Nobody);
        self.count(|vote| vote.is_written && vote.ended == EndedHold::Yes) >= self.most()
            && self.count(knows_no_other) >= self.most()
    }

    /// Returns the highest fence that the masters knew, or `None` if `fence` is high enough because a majority knew only lower ones. Every
    /// earlier fence is known to a majority, and any two majorities overlap.
    pub fn fence_above(&self, fence: u64) -> Option<u64> {
        let below = self.count(|vote| vote.is_for() && vote.fence_max < fence);
        (below < self.most()).then(|| self.votes().map(|vote| vote.fence_max).max().unwrap_or(0))
    }

    /// Returns the most common hold among those that the step left unchanged, and how many masters have it. Its remaining lease is the time
    /// until fewer than a majority have it.
    pub fn holder(&self) -> Option<(Held, usize)> {
        let left = |vote: &&Vote| !vote.is_written && vote.ended != EndedHold::Yes;
        let holds: Vec<&Held> = self.votes().filter(left).filter_map(|vote| vote.held.as_ref()).collect();
        let count = |value: &Arc<[u8]>| holds.iter().filter(|held| held.value == *value).count();
        let (value, count) =
            holds.iter().map(|held| (&held.value, count(&held.value))).max_by_key(|(_, count)| *count)?;
        let mut left: Vec<Option<u64>> =
            holds.iter().filter(|held| held.value == *value).map(|held| held.left_ms).collect();
        // Longest lease first; no expiry counts as the longest.
        left.sort_by_key(|left| std::cmp::Reverse(left.unwrap_or(u64::MAX)));
        let left_ms = left[count.min(self.most()) - 1];
        Some((Held { value: value.clone(), left_ms }, count))
    }

    /// Whether a majority of the masters has another hold.
    pub fn are_lost(&self) -> bool {
        self.holder().is_some_and(|(_, count)| count >= self.most())
    }

    /// Derives the result of the step from the responses so far.
    pub fn verdict(&self) -> Verdict {
        if self.have_won() {
            return Verdict::Won;
        }
        // A restarted master may have had this hold too.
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

    /// Returns the holder according to the masters. Fails with the verdict to report if too few of them voted.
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

    /// Formats the error message for a step on `key` that reached no majority.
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
        // The silent master may also have w2's lock.
        let Verdict::Held(_) = votes(&[Some(FREE), Some(held("w2", 70)), None]).verdict() else { panic!("expected Held") };
        let Verdict::Split(_) = votes(&[Some(FREE), Some(held("w2", 70)), Some(held("w3", 9))]).verdict() else {
            panic!("expected Split")
        };
    }

    #[test]
    fn a_master_that_has_forgotten_its_locks_does_not_say_that_one_is_free() {
        let anew = Vote { counts_in_ms: 5000, ..FREE };
        assert_eq!(votes(&[Some(FREE), Some(anew.clone()), None]).verdict(), Verdict::Unknown);
        let Verdict::Held(_) = votes(&[Some(FREE), Some(anew.clone()), Some(held("w2", 70))]).verdict() else {
            panic!("w2 may have had both")
        };
        // The restarted master's value may be left over from a failed round, while the silent master has the real holder.
        let replaced = Vote { ended: EndedHold::Yes, ..anew };
        assert_eq!(votes(&[Some(FREE), Some(replaced.clone()), None]).verdict(), Verdict::Unknown);
        let with = |third| votes(&[Some(Vote { ended: EndedHold::Yes, ..FREE }), Some(replaced.clone()), third]);
        assert!(!with(None).have_replaced() && !with(Some(held("w2", 70))).have_replaced());
        assert!(with(Some(Vote { is_written: false, ..FREE })).have_replaced());
    }

    #[test]
    fn a_fence_is_above_all_that_most_masters_know() {
        let knows = |fence_max| Some(Vote { fence_max, ..FREE });
        assert_eq!(votes(&[knows(5), knows(9), knows(4)]).fence_above(6), None, "a majority knew only lower fences");
        assert_eq!(votes(&[knows(5), knows(9), None]).fence_above(6), Some(9));
        assert_eq!(votes(&[knows(6), knows(3), None]).fence_above(6), Some(6), "an equal fence is too low");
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
