//! Locks that are held on a majority of independent masters. Each lock transition is a step that is sent to all masters (`round.rs`), whose
//! votes are then counted (`votes.rs`). Waiters are known only to this process (`grant_order.rs`). The results have the same form as a
//! single master's, so the layers above the store need no special case.

mod acquire_all;
mod acquire_release;
mod bootstrap;
mod broadcast;
mod client_keys;
mod grant_order;
mod hold;
pub mod round;
mod runs;
mod votes;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::value::LockValue;
use super::{Store, StoreError};
use grant_order::ValueTemplate;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::locks::Grant;
use lockgate_core::testing::injected_bug;
use lockgate_upstream::call::Caller;
use round::{ALL_MASTERS, Step, StepGuard, StepTarget};
use votes::{TargetState, VoteOutcome, Votes};

pub use client_keys::{
    CommandRoute, Eligibility, KeyChange, MasterCallers, PendingReplication, snapshot_request, split_snapshots,
};
pub use round::Quorum;

/// Fixed allowance for clock drift during a lease, in addition to 1 % of the lease.
const CLOCK_DRIFT_MS: u64 = 2;

/// The result of a step.
struct StepResult {
    votes: Votes,
    /// The new value, if a majority wrote it in time.
    grant: Option<Grant>,
    /// A majority wrote the value, but too little of its lease was left by then.
    lease_expired: bool,
}

impl StepResult {
    /// Builds the error for a step that failed for a reason other than a competing holder.
    fn to_error(&self, key: &LockKey) -> StoreError {
        match self.votes.outcome() {
            VoteOutcome::Refused(line) => StoreError::Refused(line),
            _ if self.lease_expired => StoreError::NoMajority(format!(
                "the lease of '{key}' ran out before a majority of masters replied; use a longer TTL"
            )),
            _ => StoreError::NoMajority(self.votes.no_majority_message(key)),
        }
    }
}

/// Whether a lease requested `elapsed` ago has time left after the allowance for clock drift.
fn is_lease_valid(lease: &str, elapsed: Duration, now_ms: u64) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap_or(0);
    let elapsed_ms = u64::try_from(elapsed.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    let lease_ms = match lease.split_at(1) {
        ("N", _) => return true,
        // An absolute expiry. `now_ms` was read after the step, so add the elapsed time to get the original lease.
        ("A", until) => number(until).saturating_sub(now_ms).saturating_add(elapsed_ms),
        (_, ms) => number(ms),
    };
    elapsed_ms.saturating_add(lease_ms / 100).saturating_add(CLOCK_DRIFT_MS) < lease_ms
}

/// Returns the length of an encoded lease, or `None` if it has no expiry or an absolute one.
fn lease_ms(lease: &str) -> Option<u64> {
    lease.strip_prefix(['L', 'P'])?.parse().ok()
}

impl Store {
    /// Sets how long the votes of a restarted master are ignored. This must cover the longest lease that the master may have lost.
    pub fn set_restart_guard_ms(&self, guard_ms: u64) {
        self.quorum.restart_guard_ms.store(guard_ms, Ordering::Relaxed);
    }

    /// Issues a fence above every fence that this node has seen or issued.
    fn issue_fence(&self) -> u64 {
        let floor = self.upstream_now_us().saturating_add(self.ahead_us()).max(self.floor.load(Ordering::Relaxed));
        let next = |last: u64| Some(floor.max(last + 1));
        let last = self.max_fence.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        floor.max(last.unwrap_or_default() + 1)
    }

    /// Ends the hold selected by `target`, and writes `template` on the masters where the key is then free. A write that reaches no
    /// majority is undone.
    async fn run_step<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        (target, is_rule_key): (StepTarget<'_>, bool),
        template: Option<&ValueTemplate>,
        replaces: bool,
    ) -> StepResult {
        let (started_at, key, quorum) = (Instant::now(), guard.key.clone(), &self.quorum);
        let Some(template) = template else {
            let (votes, late) =
                quorum.run_ballot((masters, ALL_MASTERS), &key, Step::without_write(target, is_rule_key)).await;
            if votes.count(|vote| vote.target_state == TargetState::Matched) > 0 {
                guard.state().current_value = None;
            }
            quorum.process_late_replies(guard, masters, late, b"");
            return StepResult { votes, grant: None, lease_expired: false };
        };
        quorum.undo_undelivered(masters, &key).await;
        let mut fence = if template.needs_fence { self.issue_fence() } else { 0 };
        let mut value = template.value(fence);
        let next = Some((&value[..], &*template.lease, fence));
        let first_round = Step { target, is_rule_key, new_value: next, replaces };
        let (mut votes, late) = quorum.run_ballot((masters, ALL_MASTERS), &key, first_round).await;
        let has_majority =
            |votes: &Votes| if replaces { votes.has_replace_majority() } else { votes.has_write_majority() };
        if votes.can_bootstrap() && !has_majority(&votes) {
            quorum.bootstrap(masters, key.db, &mut votes).await;
        } else if votes.can_bootstrap() {
            let (quorum, masters, db, mut votes) = (quorum.clone(), masters.to_vec(), key.db, votes.clone());
            tokio::task::spawn_local(async move { quorum.bootstrap(&masters, db, &mut votes).await });
        }
        let mut has_won = has_majority(&votes);
        let mut late = vec![(late, value.clone())];
        let mut is_undone = true;
        if let Some(max_known_fence) = votes.conflicting_fence(fence).filter(|_| has_won && template.needs_fence) {
            self.max_fence.fetch_max(max_known_fence, Ordering::Relaxed);
            fence = self.issue_fence();
            let higher = template.value(fence);
            let next = Some((&higher[..], &*template.lease, fence));
            let raise_round =
                Step { target: StepTarget::LowFence(&value), is_rule_key, new_value: next, replaces: true };
            let (raised, others) = quorum.run_ballot((masters, ALL_MASTERS), &key, raise_round).await;
            has_won = raised.has_replace_majority();
            late.push((others, higher.clone()));
            if !has_won {
                is_undone = quorum.undo_write((masters, &votes.written_masters()), &key, &value).await;
            }
            value = higher;
        }
        let elapsed = if injected_bug("lease-starts-after-majority") { Duration::ZERO } else { started_at.elapsed() };
        // Use the first round's votes, because a lease that expires before the second round makes that round fail.
        let lease_expired =
            has_majority(&votes) && !is_lease_valid(&template.lease, elapsed, self.upstream_now_us() / 1000);
        let is_committed = has_won && !lease_expired;
        if !is_committed {
            is_undone &= self.roll_back(masters, &key, &votes, (target, &value), template, replaces).await;
            // Do not track a replacement value, which belongs to an existing hold, or a `SET NX` value, which the real holder may have
            // written too.
            if !replaces && LockValue::parse(&value).is_some() && (votes.silent_count() > 0 || !is_undone) {
                late.iter()
                    .for_each(|(_, value)| quorum.track_undelivered(masters, &key, value, lease_ms(&template.lease)));
            }
        }
        let value: Arc<[u8]> = value.into();
        // A refused step leaves the key's current value unchanged.
        let has_ended = !replaces && votes.count(|vote| vote.target_state == TargetState::Matched) > 0;
        if is_committed || has_ended {
            guard.state().current_value = is_committed.then(|| value.clone());
        }
        for (late, value) in late {
            quorum.process_late_replies(guard, masters, late, &value);
        }
        StepResult { votes, grant: is_committed.then_some(Grant { fence: Fence(fence), value }), lease_expired }
    }

    /// Undoes a write that reached no majority. If it replaced a value of the same hold, that value is restored. Returns `false` if the
    /// write may remain on some master.
    async fn roll_back<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        votes: &Votes,
        (target, value): (StepTarget<'_>, &[u8]),
        template: &ValueTemplate,
        replaces: bool,
    ) -> bool {
        let written = votes.written_masters();
        if written.is_empty() {
            return true;
        }
        match target {
            StepTarget::Value(before) if replaces => {
                let next = Some((before, &*template.lease, 0));
                let restore_step =
                    Step { target: StepTarget::Value(value), is_rule_key: true, new_value: next, replaces: true };
                drop(self.quorum.run_ballot((masters, &written), key, restore_step).await);
                true
            }
            _ => self.quorum.undo_write((masters, &written), key, value).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_validity_deducts_elapsed_time_and_clock_drift() {
        let valid = |lease, ms| is_lease_valid(lease, Duration::from_millis(ms), 1000);
        assert!(valid("L1000", 987));
        assert!(!valid("L1000", 988), "1 % and 2 ms are deducted for drift");
        assert!(!valid("L2", 0));
        assert!(valid("N", 1_000_000));
        assert!(valid("A1100", 50) && !valid("A1001", 50));
        assert_eq!(["L500", "P70", "N", "A1100"].map(lease_ms), [Some(500), Some(70), None, None]);
    }
}
