//! Locks that are held on a majority of independent masters. Each lock transition is a step that is sent to all masters (`round.rs`), whose
//! votes are then counted (`votes.rs`). Waiters are known only to this process (`grant_order.rs`). The results have the same form as a
//! single master's, so the layers above the store need no special case.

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
use crate::testing::injected_bug;
use crate::upstream::call::Caller;
use round::{ALL, Ends, Step, StepPlace};
use turn::Draft;
use votes::{EndedHold, Verdict, Votes};

pub use client_keys::{
    CommandRoute, Eligibility, KeyChange, MasterCallers, PendingReplication, snapshot_request, split_snapshots,
};
pub use round::Quorum;

/// Fixed allowance for clock drift during a lease, in addition to 1 % of the lease.
const DRIFT_MS: u64 = 2;

/// The result of a step.
struct VoteCount {
    votes: Votes,
    /// The new value, if a majority wrote it in time.
    stands: Option<Grant>,
    /// A majority wrote the value, but too little of its lease was left by then.
    was_too_slow: bool,
}

impl VoteCount {
    /// Builds the error for a step that failed for a reason other than a competing holder.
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

/// Whether a lease requested `elapsed` ago has time left after the allowance for clock drift.
fn is_valid(lease: &str, elapsed: Duration, now_ms: u64) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap_or(0);
    let elapsed_ms = u64::try_from(elapsed.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    let lease_ms = match lease.split_at(1) {
        ("N", _) => return true,
        // An absolute expiry. `now_ms` was read after the step, so add the elapsed time to get the original lease.
        ("A", until) => number(until).saturating_sub(now_ms).saturating_add(elapsed_ms),
        (_, ms) => number(ms),
    };
    elapsed_ms.saturating_add(lease_ms / 100).saturating_add(DRIFT_MS) < lease_ms
}

/// Returns the length of an encoded lease, or `None` if it has no expiry or an absolute one.
fn lease_ms(lease: &str) -> Option<u64> {
    lease.strip_prefix(['L', 'P'])?.parse().ok()
}

impl Store {
    /// Sets how long the votes of a restarted master are ignored. This must cover the longest lease that the master may have lost.
    pub fn guards_for(&self, guard_ms: u64) {
        self.quorum.guard_ms.store(guard_ms, Ordering::Relaxed);
    }

    /// Issues a fence above every fence that this node has seen or issued.
    fn next_fence(&self) -> u64 {
        let floor = self.upstream_us().saturating_add(self.ahead_us()).max(self.floor.load(Ordering::Relaxed));
        let next = |last: u64| Some(floor.max(last + 1));
        let last = self.fence_max.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        floor.max(last.unwrap_or_default() + 1)
    }

    /// Ends the hold selected by `target`, and writes `template` on the masters where the key is then free. A write that reaches no
    /// majority is undone.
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
        let elapsed = if injected_bug("lease-starts-after-majority") { Duration::ZERO } else { begun.elapsed() };
        // Use the first round's votes, because a lease that expires before the second round makes that round fail.
        let was_too_slow = have_won(&votes) && !is_valid(&draft.lease, elapsed, self.upstream_us() / 1000);
        let stands = has_won && !was_too_slow;
        if !stands {
            is_gone &= self.put_back(masters, &key, &votes, (ends, &value), draft, replaces).await;
            // Do not track a replacement value, which belongs to an existing hold, or a `SET NX` value, which the real holder may have
            // written too.
            if !replaces && Fields::read(&value).is_some() && (votes.silent() > 0 || !is_gone) {
                late.iter().for_each(|(_, value)| quorum.is_untold(masters, &key, value, lease_ms(&draft.lease)));
            }
        }
        let value: Arc<[u8]> = value.into();
        // A refused step leaves the key's current value unchanged.
        let has_ended = !replaces && votes.count(|vote| vote.ended == EndedHold::Yes) > 0;
        if stands || has_ended {
            place.spot().stands = stands.then(|| value.clone());
        }
        for (late, value) in late {
            quorum.hear_late(place, masters, late, &value);
        }
        VoteCount { votes, stands: stands.then_some(Grant { fence: Fence(fence), value }), was_too_slow }
    }

    /// Undoes a write that reached no majority. If it replaced a value of the same hold, that value is restored. Returns `false` if the
    /// write may remain on some master.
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
        assert!(!valid("L1000", 988), "1 % and 2 ms are deducted for drift");
        assert!(!valid("L2", 0));
        assert!(valid("N", 1_000_000));
        assert!(valid("A1100", 50) && !valid("A1001", 50));
        assert_eq!(["L500", "P70", "N", "A1100"].map(lease_ms), [Some(500), Some(70), None, None]);
    }
}
