//! A lock that is held by whoever holds it on most of several independent masters. Each transition of a lock is a step on all of them at once
//! (`round.rs`), and what they say is counted (`votes.rs`). Who waits is known in this process only (`turn.rs`). What comes out is what a
//! single master would have answered, so that nothing above the store knows the difference.

mod client_keys;
mod everywhere;
mod founding;
mod hold;
mod many;
mod round;
mod runs;
#[cfg(test)]
mod simulation;
mod take;
mod turn;
mod votes;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::value::Fields;
use super::{Store, StoreError};
use crate::domain::{Fence, LockKey};
use crate::locks::Grant;
use crate::upstream::call::Caller;
use round::{ALL, Ends, Step, StepPlace};
use turn::Draft;
use votes::{EndedHold, Verdict, Votes};

pub use client_keys::{
    CommandRoute, Eligibility, KeyChange, MasterCallers, PendingReplication, snapshot_request, split_snapshots,
};
pub use round::Quorum;

/// How far clocks may run apart while a lease lasts: a hundredth of it, and so many ms.
const DRIFT_MS: u64 = 2;

/// What a step has come to.
struct VoteCount {
    votes: Votes,
    /// What stands on most masters now; `None` where that is not what was to.
    stands: Option<Grant>,
    /// Most masters took it, and by then too little was left of its lease.
    was_too_slow: bool,
}

impl VoteCount {
    /// Why the next value does not stand, where it is nobody else's doing.
    fn error(&self, key: &LockKey) -> StoreError {
        match self.votes.verdict() {
            Verdict::Refused(line) => StoreError::Refused(line),
            _ if self.was_too_slow => StoreError::NoMajority(format!(
                "the lease of '{key}' ran out before a majority of masters replied; use a longer TTL"
            )),
            _ => StoreError::NoMajority(self.votes.told(key)),
        }
    }
}

/// A lease that was asked for so long ago is still worth something.
fn is_valid(lease: &str, elapsed: Duration, now_ms: u64) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap_or(0);
    let elapsed_ms = u64::try_from(elapsed.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    let lease_ms = match lease.split_at(1) {
        ("N", _) => return true,
        // By the clock of this node, which has gone on meanwhile.
        ("A", until) => number(until).saturating_sub(now_ms).saturating_add(elapsed_ms),
        (_, ms) => number(ms),
    };
    elapsed_ms.saturating_add(lease_ms / 100).saturating_add(DRIFT_MS) < lease_ms
}

/// How long a value lasts at the most that is written with `lease`; `None` where it has no expiry, or a date.
fn lease_ms(lease: &str) -> Option<u64> {
    lease.strip_prefix(['L', 'P'])?.parse().ok()
}

impl Store {
    /// For so many ms a master that has begun anew says nothing about locks: none that it may have forgotten lasts longer.
    pub fn guards_for(&self, guard_ms: u64) {
        self.quorum.guard_ms.store(guard_ms, Ordering::Relaxed);
    }

    /// A fence above all that this node has seen or given.
    fn next_fence(&self) -> u64 {
        let floor = self.upstream_us().saturating_add(self.ahead_us()).max(self.floor.load(Ordering::Relaxed));
        let next = |last: u64| Some(floor.max(last + 1));
        let last = self.fence_max.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        floor.max(last.unwrap_or_default() + 1)
    }

    /// Ends what `ends` says, and writes `draft` where the lock is free then. What does not come to stand on most masters is taken back.
    async fn step<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        (ends, is_rule_key): (Ends<'_>, bool),
        draft: Option<&Draft>,
        replaces: bool,
    ) -> VoteCount {
        let (begun, key, quorum) = (Instant::now(), place.key.clone(), &self.quorum);
        let Some(draft) = draft else {
            let (votes, late) = quorum.ballot((masters, ALL), &key, Step::ending(ends, is_rule_key)).await;
            if votes.count(|vote| vote.ended == EndedHold::Yes) > 0 {
                place.spot().stands = None;
            }
            quorum.hear_late(place, masters, late, b"");
            return VoteCount { votes, stands: None, was_too_slow: false };
        };
        quorum.forget_untold(masters, &key).await;
        let mut fence = if draft.has_fence { self.next_fence() } else { 0 };
        let mut value = draft.value(fence);
        let next = Some((&value[..], &*draft.lease, fence));
        let first = Step { ends, is_rule_key, next, replaces };
        let (mut votes, late) = quorum.ballot((masters, ALL), &key, first).await;
        let have_won = |votes: &Votes| if replaces { votes.have_replaced() } else { votes.have_won() };
        if votes.may_found() && !have_won(&votes) {
            quorum.founds(masters, key.db, &mut votes).await;
        } else if votes.may_found() {
            let (quorum, masters, db, mut votes) = (quorum.clone(), masters.to_vec(), key.db, votes.clone());
            tokio::task::spawn_local(async move { quorum.founds(&masters, db, &mut votes).await });
        }
        let mut has_won = have_won(&votes);
        let mut late = vec![(late, value.clone())];
        let mut is_gone = true;
        if let Some(known) = votes.fence_above(fence).filter(|_| has_won && draft.has_fence) {
            self.fence_max.fetch_max(known, Ordering::Relaxed);
            fence = self.next_fence();
            let higher = draft.value(fence);
            let next = Some((&higher[..], &*draft.lease, fence));
            let raise = Step { ends: Ends::LowFence(&value), is_rule_key, next, replaces: true };
            let (raised, others) = quorum.ballot((masters, ALL), &key, raise).await;
            has_won = raised.have_replaced();
            late.push((others, higher.clone()));
            if !has_won {
                is_gone = quorum.take_back((masters, &votes.written()), &key, &value).await;
            }
            value = higher;
        }
        // Judged by the first round: a lease that ends before the second one makes that round fail.
        let was_too_slow = have_won(&votes) && !is_valid(&draft.lease, begun.elapsed(), self.upstream_us() / 1000);
        let stands = has_won && !was_too_slow;
        if !stands {
            is_gone &= self.put_back(masters, &key, &votes, (ends, &value), draft, replaces).await;
            // A value in the place of another of the same hold is that hold's; and one that tells no call may be its holder's, who wrote the same.
            if !replaces && Fields::read(&value).is_some() && (votes.silent() > 0 || !is_gone) {
                late.iter().for_each(|(_, value)| quorum.is_untold(masters, &key, value, lease_ms(&draft.lease)));
            }
        }
        let value: Arc<[u8]> = value.into();
        // Who is refused changes nothing of what stands there.
        let has_ended = !replaces && votes.count(|vote| vote.ended == EndedHold::Yes) > 0;
        if stands || has_ended {
            place.spot().stands = stands.then(|| value.clone());
        }
        for (late, value) in late {
            quorum.hear_late(place, masters, late, &value);
        }
        VoteCount { votes, stands: stands.then_some(Grant { fence: Fence(fence), value }), was_too_slow }
    }

    /// What was written on too few masters goes; where it took the place of a value of the same hold, that one comes back. Whether it is gone
    /// for certain.
    async fn put_back<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        votes: &Votes,
        (ends, value): (Ends<'_>, &[u8]),
        draft: &Draft,
        replaces: bool,
    ) -> bool {
        let written = votes.written();
        if written.is_empty() {
            return true;
        }
        match ends {
            Ends::Value(before) if replaces => {
                let next = Some((before, &*draft.lease, 0));
                let back = Step { ends: Ends::Value(value), is_rule_key: true, next, replaces: true };
                drop(self.quorum.ballot((masters, &written), key, back).await);
                true
            }
            _ => self.quorum.take_back((masters, &written), key, value).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_counts_from_before_the_request_and_loses_what_clocks_may_differ_by() {
        let valid = |lease, ms| is_valid(lease, Duration::from_millis(ms), 1000);
        assert!(valid("L1000", 987));
        assert!(!valid("L1000", 988), "1 % and 2 ms are lost");
        assert!(!valid("L2", 0));
        assert!(valid("N", 1_000_000));
        assert!(valid("A1100", 50) && !valid("A1001", 50));
        assert_eq!(["L500", "P70", "N", "A1100"].map(lease_ms), [Some(500), Some(70), None, None]);
    }
}
