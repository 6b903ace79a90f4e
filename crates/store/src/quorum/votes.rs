//! Counts the masters' votes on one request and derives the result. No I/O.

use std::sync::Arc;

use crate::error::{ErrorKind, Result, StoreError, UpstreamErrorReply};
use crate::reply::RawReply;
use crate::reply::Reply;
use crate::transition::HeldLock;
use lockgate_core::domain::LockKey;
use lockgate_core::value::{LockValue, owner_of};

/// Owner names in error messages are truncated to this length.
const MAX_OWNER_BYTES_IN_ERROR: usize = 64;

/// What a master found in the key, compared with the hold that the request targeted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HoldState {
    /// The key had the targeted hold, and the master applied the request to it.
    Matched,
    /// The key is held, but not by the targeted hold.
    OtherHold,
    Free,
    /// The key holds data, not a lock.
    Data,
}

impl HoldState {
    /// Parses a script's result code for the targeted hold.
    pub fn from_script_code(code: i64) -> HoldState {
        match code {
            1 => HoldState::Matched,
            -1 => HoldState::Free,
            -2 => HoldState::Data,
            _ => HoldState::OtherHold,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Vote {
    pub hold_state: HoldState,
    /// The key's value and lease before the master ran the request.
    pub previous_hold: Option<HeldLock>,
    pub wrote_value: bool,
    /// The highest fence that the master knew before the request.
    pub max_fence: u64,
    /// How much longer this restarted master's report of a free key is ignored, because the master may have lost locks.
    pub restart_guard_left_ms: u64,
    /// The master's run ID if its vote has never counted before. `None` otherwise, and for requests that write no value.
    pub run_id_if_new_master: Option<Arc<str>>,
    /// The other node with the best waiter. Reported only for a request with a turn.
    pub rival: Option<Rival>,
}

#[derive(Clone)]
pub(crate) struct Rival {
    pub node: Arc<str>,
    /// That node's clock when it last registered its waiter, in Unix µs.
    pub clock_us: u64,
    /// Whether its waiter ranks ahead of the one that the request was for, if any.
    pub goes_first: bool,
}

impl Vote {
    /// Creates the vote of a master that wrote nothing and only reported the state of the key.
    pub fn without_write(hold_state: HoldState, previous_hold: Option<HeldLock>) -> Vote {
        Vote {
            hold_state,
            previous_hold,
            wrote_value: false,
            max_fence: 0,
            restart_guard_left_ms: 0,
            run_id_if_new_master: None,
            rival: None,
        }
    }

    /// Whether the key is free on this master, which keeps it for another node's waiter.
    pub fn has_yielded(&self) -> bool {
        let is_free = !self.wrote_value && matches!(self.hold_state, HoldState::Free | HoldState::Matched);
        is_free && self.rival.as_ref().is_some_and(|rival| rival.goes_first)
    }

    /// Whether this vote on a delete request proves that the master no longer has `value`.
    pub fn confirms_deletion(&self, value: &[u8]) -> bool {
        self.hold_state == HoldState::Matched || self.previous_hold.as_ref().is_none_or(|held| *held.value != *value)
    }

    /// Whether the master wrote the new value and its vote counts. A recently restarted master's vote never counts: the master may have
    /// lost a lock, and what it has instead may be left over from a failed write.
    fn is_in_favor(&self) -> bool {
        self.wrote_value && self.restart_guard_left_ms == 0
    }
}

/// Reads a script's reply. `None` if the script never gives such a reply.
pub(crate) type ToVote = fn(&Reply) -> Option<Vote>;

#[derive(Clone)]
pub(crate) enum MasterResponse {
    Vote(Vote),
    Refused(UpstreamErrorReply),
    /// The master is unavailable or too slow.
    Silent,
}

impl MasterResponse {
    pub fn vote(&self) -> Option<&Vote> {
        if let MasterResponse::Vote(vote) = self { Some(vote) } else { None }
    }

    /// Parses a script's reply. A transient error, such as from a loading, busy or demoted master, counts as no reply.
    pub fn parse(response: RawReply, to_vote: ToVote) -> MasterResponse {
        const UNEXPECTED: &str = "ERR unexpected reply to a lock script; is every master a Redis or Valkey?";
        let Ok(raw) = response else { return MasterResponse::Silent };
        let refusal = match Reply::parse(&raw) {
            Some(Reply::Error(line)) => UpstreamErrorReply::new(line),
            reply => match reply.as_ref().and_then(to_vote) {
                Some(vote) => return MasterResponse::Vote(vote),
                None => UpstreamErrorReply::new(UNEXPECTED),
            },
        };
        match refusal.kind() {
            ErrorKind::ReadOnly | ErrorKind::Busy | ErrorKind::Unavailable => MasterResponse::Silent,
            _ => MasterResponse::Refused(refusal),
        }
    }
}

/// The response of each master; `None` while it is outstanding.
#[derive(Clone)]
pub(crate) struct Votes(pub Vec<Option<MasterResponse>>);

/// The result of the masters' vote on writing a lock value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VoteOutcome {
    /// A majority of the masters has the new value.
    Won,
    /// Another owner holds the lock, or may hold it.
    Held(HeldLock),
    /// The lock is free, but another node's waiter goes first.
    Yielded,
    /// Concurrent attempts split the vote, so no value has a majority. Contains the value that the most masters have.
    Split(HeldLock),
    Refused(UpstreamErrorReply),
    /// Too few masters replied or were eligible to vote.
    Unknown,
}

impl Votes {
    /// Creates the tally for `count` masters. Those in `targets` are outstanding, and the others count as silent.
    pub fn new(count: usize, targets: &[usize]) -> Votes {
        Votes((0..count).map(|index| (!targets.contains(&index)).then_some(MasterResponse::Silent)).collect())
    }

    /// For each master, its run ID if its vote has never counted before, and otherwise `None`.
    pub fn new_master_run_ids(&self) -> Vec<Option<Arc<str>>> {
        (0..self.0.len()).map(|index| self.vote_of_master(index)?.run_id_if_new_master.clone()).collect()
    }

    /// Whether some masters are new (their votes have never counted), and either all masters are new or an established one has voted too.
    pub fn can_initialize_new_masters(&self) -> bool {
        let new = self.count(|vote| vote.run_id_if_new_master.is_some());
        new > 0 && (new == self.0.len() || new < self.iter().count())
    }

    /// Marks a master as initialized. Its votes are ignored for another `left_ms`.
    pub fn set_restart_guard(&mut self, index: usize, left_ms: u64) {
        if let Some(MasterResponse::Vote(vote)) = &mut self.0[index] {
            (vote.restart_guard_left_ms, vote.run_id_if_new_master) = (left_ms, None);
        }
    }

    /// The indices of the masters that wrote the new value.
    pub fn masters_that_wrote(&self) -> Vec<usize> {
        (0..self.0.len()).filter(|index| self.vote_of_master(*index).is_some_and(|vote| vote.wrote_value)).collect()
    }

    pub fn majority_size(&self) -> usize {
        self.0.len() / 2 + 1
    }

    pub fn vote_of_master(&self, index: usize) -> Option<&Vote> {
        self.0[index].as_ref()?.vote()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Vote> {
        self.0.iter().flatten().filter_map(MasterResponse::vote)
    }

    /// The indices of the masters whose response is outstanding.
    pub fn outstanding(&self) -> impl Iterator<Item = usize> {
        (0..self.0.len()).filter(|index| self.0[*index].is_none())
    }

    fn error_replies(&self) -> impl Iterator<Item = &UpstreamErrorReply> {
        let responses = self.0.iter().flatten();
        responses.filter_map(|response| if let MasterResponse::Refused(line) = response { Some(line) } else { None })
    }

    pub fn count(&self, predicate: impl Fn(&Vote) -> bool) -> usize {
        self.iter().filter(|vote| predicate(vote)).count()
    }

    pub fn count_in_state(&self, state: HoldState) -> usize {
        self.count(|vote| vote.hold_state == state)
    }

    pub fn has_majority_in_state(&self, state: HoldState) -> bool {
        self.count_in_state(state) >= self.majority_size()
    }

    pub fn has_majority_voted(&self) -> bool {
        self.iter().count() >= self.majority_size()
    }

    /// Whether `count` masters would be a majority if all masters that have not replied agreed with them.
    pub fn could_reach_majority(&self, count: usize) -> bool {
        count + self.no_reply_count() >= self.majority_size()
    }

    /// The number of masters that have not replied, and so may hold any value.
    pub fn no_reply_count(&self) -> usize {
        self.0.iter().filter(|response| matches!(response, None | Some(MasterResponse::Silent))).count()
    }

    /// Whether a majority of eligible masters wrote the new value.
    pub fn has_write_majority(&self) -> bool {
        self.count(Vote::is_in_favor) >= self.majority_size()
    }

    /// Whether a majority replaced the expected value, and a majority that has not recently restarted knows of no other holder.
    pub fn has_majority_replaced_value(&self) -> bool {
        let knows_no_other = |vote: &Vote| {
            vote.restart_guard_left_ms == 0 && matches!(vote.hold_state, HoldState::Matched | HoldState::Free)
        };
        self.count(|vote| vote.wrote_value && vote.hold_state == HoldState::Matched) >= self.majority_size()
            && self.count(knows_no_other) >= self.majority_size()
    }

    /// Returns `None` if `fence` is high enough, and otherwise the highest fence that the masters knew. `fence` is high enough if a
    /// majority knew only lower fences, because every earlier fence is known to a majority and any two majorities overlap.
    pub fn conflicting_fence(&self, fence: u64) -> Option<u64> {
        let below = self.count(|vote| vote.is_in_favor() && vote.max_fence < fence);
        (below < self.majority_size()).then(|| self.iter().map(|vote| vote.max_fence).max().unwrap_or(0))
    }

    /// Returns the most common hold that the request left unchanged, and how many masters have it. The returned lease is the time until
    /// fewer than a majority of the masters have that hold.
    pub fn most_common_hold(&self) -> Option<(HeldLock, usize)> {
        let left = |vote: &&Vote| !vote.wrote_value && vote.hold_state != HoldState::Matched;
        let holds: Vec<&HeldLock> = self.iter().filter(left).filter_map(|vote| vote.previous_hold.as_ref()).collect();
        let count = |value: &Arc<[u8]>| holds.iter().filter(|held| held.value == *value).count();
        let (value, count) =
            holds.iter().map(|held| (&held.value, count(&held.value))).max_by_key(|(_, count)| *count)?;
        let mut left: Vec<Option<u64>> =
            holds.iter().filter(|held| held.value == *value).map(|held| held.left_ms).collect();
        // Longest lease first; no expiry counts as the longest.
        left.sort_by_key(|left| std::cmp::Reverse(left.unwrap_or(u64::MAX)));
        let left_ms = left[count.min(self.majority_size()) - 1];
        Some((HeldLock { value: value.clone(), left_ms }, count))
    }

    /// Whether a majority of the masters has the same hold, and the request left that hold unchanged.
    pub fn has_majority_holder(&self) -> bool {
        self.most_common_hold().is_some_and(|(_, count)| count >= self.majority_size())
    }

    pub fn outcome(&self) -> VoteOutcome {
        if self.has_write_majority() {
            return VoteOutcome::Won;
        }
        // A recently restarted master may have lost the competing hold, so count such masters as possibly having it.
        let guarded_writes = self.count(|vote| vote.wrote_value && !vote.is_in_favor());
        match self.most_common_hold() {
            Some((held, count)) if self.could_reach_majority(count + guarded_writes) => VoteOutcome::Held(held),
            _ if self.has_majority_voted() && self.count(Vote::has_yielded) > 0 => VoteOutcome::Yielded,
            Some((held, _)) => VoteOutcome::Split(held),
            None => self.error_replies().next().cloned().map_or(VoteOutcome::Unknown, VoteOutcome::Refused),
        }
    }

    /// Returns the holder of `key` according to the masters. Fails if too few of them voted.
    pub fn current_holder(&self, key: &LockKey) -> Result<Option<HeldLock>> {
        if !self.has_majority_voted() {
            return Err(self.to_error(key, false));
        }
        Ok(self.most_common_hold().filter(|(_, count)| self.could_reach_majority(*count)).map(|(held, _)| held))
    }

    /// Builds the error for a request that failed for a reason other than a competing holder.
    pub fn to_error(&self, key: &LockKey, lease_expired: bool) -> StoreError {
        match self.outcome() {
            VoteOutcome::Refused(refusal) => StoreError::Refused(refusal),
            _ if lease_expired => StoreError::NoMajority(format!(
                "the lease of '{key}' ran out before a majority of masters replied; use a longer TTL"
            )),
            _ => StoreError::NoMajority(self.no_majority_message(key)),
        }
    }

    pub fn no_majority_message(&self, key: &LockKey) -> String {
        let total = self.0.len();
        let mut details = Vec::new();
        if let Some((held, count)) = self.most_common_hold() {
            // A document may have credentials besides its owner.
            let is_document =
                held.value.trim_ascii_start().starts_with(b"{") && LockValue::parse(&held.value).is_none();
            let owner = if is_document { b"a JSON value" } else { owner_of(&held.value) };
            let owner = owner[..owner.len().min(MAX_OWNER_BYTES_IN_ERROR)].escape_ascii();
            details.push(format!("held by {owner} on {count} of {total}"));
        }
        if let silent @ 1.. = self.no_reply_count() {
            details.push(format!("{silent} of {total} not answering"));
        }
        if let Some(ms) = self.iter().map(|vote| vote.restart_guard_left_ms).max().filter(|ms| *ms > 0) {
            let count = self.count(|vote| vote.restart_guard_left_ms > 0);
            let secs = ms.div_ceil(1000);
            let new = self.count(|vote| vote.run_id_if_new_master.is_some());
            details.push(match new {
                0 => format!("{count} of {total} restarted and excluded for up to {secs} s"),
                _ => format!(
                    "{count} of {total} new or restarted: the first lock needs every master, or {secs} s from now"
                ),
            });
        }
        if let refused @ 1.. = self.error_replies().count() {
            details.push(format!("{refused} of {total} refusing"));
        }
        let separator = if details.is_empty() { "" } else { ": " };
        format!("too few masters of the quorum agree on '{key}'{separator}{}", details.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE: Vote = Vote {
        hold_state: HoldState::Free,
        previous_hold: None,
        wrote_value: true,
        max_fence: 0,
        restart_guard_left_ms: 0,
        run_id_if_new_master: None,
        rival: None,
    };

    fn held(value: &str, left_ms: u64) -> Vote {
        let held = Some(HeldLock { value: value.as_bytes().into(), left_ms: Some(left_ms) });
        Vote { hold_state: HoldState::OtherHold, previous_hold: held, wrote_value: false, ..FREE }
    }

    fn votes(responses: &[Option<Vote>]) -> Votes {
        Votes(
            responses
                .iter()
                .map(|vote| Some(vote.clone().map_or(MasterResponse::Silent, MasterResponse::Vote)))
                .collect(),
        )
    }

    #[test]
    fn a_majority_decides_while_one_master_is_unavailable() {
        assert_eq!(votes(&[Some(FREE), Some(FREE), None]).outcome(), VoteOutcome::Won);
        assert_eq!(votes(&[Some(FREE), None, None]).outcome(), VoteOutcome::Unknown);
        assert_eq!(votes(&[Some(FREE), Some(FREE), Some(FREE), None, None]).outcome(), VoteOutcome::Won);
        let lost = votes(&[Some(FREE), Some(held("w2", 70)), Some(held("w2", 50))]);
        assert_eq!(lost.outcome(), VoteOutcome::Held(HeldLock { value: (*b"w2").into(), left_ms: Some(50) }));
        // The silent master may also have w2's lock.
        let VoteOutcome::Held(_) = votes(&[Some(FREE), Some(held("w2", 70)), None]).outcome() else {
            panic!("expected Held")
        };
        let VoteOutcome::Split(_) = votes(&[Some(FREE), Some(held("w2", 70)), Some(held("w3", 9))]).outcome() else {
            panic!("expected Split")
        };
    }

    #[test]
    fn a_restarted_master_does_not_vote_for_a_free_key() {
        let restarted = Vote { restart_guard_left_ms: 5000, ..FREE };
        assert_eq!(votes(&[Some(FREE), Some(restarted.clone()), None]).outcome(), VoteOutcome::Unknown);
        let VoteOutcome::Held(_) = votes(&[Some(FREE), Some(restarted.clone()), Some(held("w2", 70))]).outcome() else {
            panic!("w2 may have had both")
        };
        // The restarted master's value may be left over from a failed round, while the silent master has the real holder.
        let replaced = Vote { hold_state: HoldState::Matched, ..restarted };
        assert_eq!(votes(&[Some(FREE), Some(replaced.clone()), None]).outcome(), VoteOutcome::Unknown);
        let with =
            |third| votes(&[Some(Vote { hold_state: HoldState::Matched, ..FREE }), Some(replaced.clone()), third]);
        assert!(!with(None).has_majority_replaced_value() && !with(Some(held("w2", 70))).has_majority_replaced_value());
        assert!(with(Some(Vote { wrote_value: false, ..FREE })).has_majority_replaced_value());
    }

    #[test]
    fn a_write_yields_only_if_it_lacks_a_majority() {
        let rival = Some(Rival { node: "n2".into(), clock_us: 0, goes_first: true });
        let yielded = Some(Vote { wrote_value: false, rival, ..FREE });
        assert_eq!(votes(&[Some(FREE), Some(FREE), yielded.clone()]).outcome(), VoteOutcome::Won);
        assert_eq!(votes(&[Some(FREE), yielded.clone(), None]).outcome(), VoteOutcome::Yielded);
        assert_eq!(votes(&[None, yielded.clone(), None]).outcome(), VoteOutcome::Unknown);
        let VoteOutcome::Held(_) = votes(&[Some(held("w2", 70)), yielded, None]).outcome() else {
            panic!("the silent master may also have w2's lock")
        };
    }

    #[test]
    fn a_fence_must_exceed_those_known_to_a_majority() {
        let knows = |max_fence| Some(Vote { max_fence, ..FREE });
        assert_eq!(
            votes(&[knows(5), knows(9), knows(4)]).conflicting_fence(6),
            None,
            "a majority knew only lower fences"
        );
        assert_eq!(votes(&[knows(5), knows(9), None]).conflicting_fence(6), Some(9));
        assert_eq!(votes(&[knows(6), knows(3), None]).conflicting_fence(6), Some(6), "an equal fence is too low");
    }

    #[test]
    fn the_error_names_the_holder_and_the_missing_votes() {
        let key = LockKey::new(0, b"lock:1");
        let message = votes(&[Some(held("w2\x1f7\x1f1\x1f1\x1fn:1\x1f", 70)), None, None]).no_majority_message(&key);
        assert_eq!(
            message,
            "too few masters of the quorum agree on 'lock:1': held by w2 on 1 of 3, 2 of 3 not answering"
        );
        let restarted = Some(Vote { restart_guard_left_ms: 1500, ..FREE });
        let message = votes(&[restarted.clone(), restarted, Some(FREE)]).no_majority_message(&key);
        assert!(message.ends_with(": 2 of 3 restarted and excluded for up to 2 s"), "{message}");
    }
}
