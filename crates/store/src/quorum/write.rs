//! Writes a value on a majority of the masters, under a fence that is high enough, or undoes the write.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::fan_out::ALL_MASTERS;
use super::key_guards::StepGuard;
use super::round::QuorumCaller;
use super::step::{Step, StepTarget};
use super::votes::{TargetState, Votes};
use crate::error::StoreError;
use crate::lease::Lease;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::NodeWaiter;
use lockgate_core::locks::Grant;
use lockgate_core::testing::injected_bug;
use lockgate_core::value::{LockValue, NewValue};

/// A lock value to write on the masters, and its lease.
pub enum Write<'a> {
    /// A value that still needs a fence, which is issued just before the write.
    Fenced(NewValue<'a>, Lease),
    /// A value that is written exactly as given.
    Literal(Arc<[u8]>, Lease),
}

impl<'a> Write<'a> {
    /// Creates the value that grants the lock to a waiter of `node`, or reserves the lock for that waiter. `at_ms` is Unix time.
    pub fn for_waiter(waiter: &'a NodeWaiter, node: &'a str, at_ms: u64) -> Write<'a> {
        let (value, offer) = (waiter.new_value(node, at_ms), &waiter.offer);
        let lease = if waiter.needs_claim() { Lease::LockMs(offer.claim_ms) } else { Lease::of(&offer.value_spec) };
        match offer.value_spec.is_set_nx() {
            true => Write::Literal(value.to_grant(Fence(0)).value, lease),
            false => Write::Fenced(value, lease),
        }
    }

    fn lease(&self) -> Lease {
        let (Write::Fenced(_, lease) | Write::Literal(_, lease)) = self;
        *lease
    }
}

pub struct StepResult {
    pub votes: Votes,
    /// The new lock value, if a majority wrote it in time. Its fence is 0 unless this write issued a fence.
    pub grant: Option<Grant>,
    /// A majority wrote the value, but too little of its lease was left by then.
    lease_expired: bool,
}

impl StepResult {
    pub fn to_error(&self, key: &LockKey) -> StoreError {
        self.votes.to_error(key, self.lease_expired)
    }
}

/// Exclusive access to one lock key on a quorum. While this guard exists, this node runs no other operation on the key.
pub struct LockedKey<'a> {
    pub quorum: &'a QuorumCaller,
    pub guard: StepGuard,
}

impl<'a> LockedKey<'a> {
    pub async fn new(quorum: &'a QuorumCaller, key: &LockKey) -> Result<Self, StoreError> {
        Ok(LockedKey { quorum, guard: quorum.shared.keys.lock(key).await? })
    }

    pub fn node(&self) -> &'a str {
        &self.quorum.shared.node
    }

    /// Ends the hold selected by `target`, and writes `next` on the masters where the key is then free.
    pub async fn run_step(&mut self, target: StepTarget<'_>, is_lock: bool, next: Option<&Write<'_>>) -> StepResult {
        let step = Step::without_write(target, is_lock);
        if let Some(next) = next {
            return self.write(step, next).await;
        }
        let (quorum, guard) = (self.quorum, &mut self.guard);
        let (votes, late) = quorum.run_ballot(ALL_MASTERS, &guard.key, step).await;
        if votes.count_in(TargetState::Matched) > 0 {
            guard.state().current_value = None;
        }
        quorum.process_late_replies(guard, late, b"");
        StepResult { votes, grant: None, lease_expired: false }
    }

    /// Writes `next` only on the masters that have `current`.
    pub async fn replace(&mut self, current: &[u8], next: &Write<'_>) -> StepResult {
        let step = Step { replaces: true, ..Step::delete(current) };
        self.write(step, next).await
    }

    /// Sends the vote request with `next` as the value to write. A write that reaches no majority is undone.
    async fn write(&mut self, step: Step<'_>, next: &Write<'_>) -> StepResult {
        let (quorum, fences) = (self.quorum, &self.quorum.shared.fences);
        let (started_at, key, lease, replaces) = (Instant::now(), self.guard.key.clone(), next.lease(), step.replaces);
        quorum.undo_undelivered(&key).await;
        let mut grant = match next {
            Write::Fenced(value, _) => value.to_grant(fences.issue()),
            Write::Literal(value, _) => Grant { fence: Fence(0), value: value.clone() },
        };
        let first_round = Step { new_value: Some((&grant.value, lease, grant.fence)), ..step };
        let (mut votes, late) = quorum.run_ballot(ALL_MASTERS, &key, first_round).await;
        let has_majority =
            |votes: &Votes| if replaces { votes.has_replace_majority() } else { votes.has_write_majority() };
        if votes.can_bootstrap() && !has_majority(&votes) {
            quorum.shared.restart_guard.bootstrap(&quorum.masters, key.db, &mut votes).await;
        } else if votes.can_bootstrap() {
            let (QuorumCaller { shared, masters }, db, mut votes) = (quorum.clone(), key.db, votes.clone());
            tokio::task::spawn_local(async move { shared.restart_guard.bootstrap(&masters, db, &mut votes).await });
        }
        let (mut has_won, mut is_undone) = (has_majority(&votes), true);
        let mut late = vec![(late, grant.value.clone())];
        if let Write::Fenced(value, _) = next
            && let Some(max_known_fence) = votes.conflicting_fence(grant.fence.0).filter(|_| has_won)
        {
            fences.raise_max_fence(max_known_fence);
            let higher = value.to_grant(fences.issue());
            let (target, new_value) = (StepTarget::LowFence(&grant.value), Some((&*higher.value, lease, higher.fence)));
            let raise_round = Step { target, new_value, replaces: true, ..step };
            let (raised, others) = quorum.run_ballot(ALL_MASTERS, &key, raise_round).await;
            has_won = raised.has_replace_majority();
            late.push((others, higher.value.clone()));
            if !has_won {
                is_undone = quorum.undo_write(&votes.written_masters(), &key, &grant.value).await;
            }
            grant = higher;
        }
        let elapsed = if injected_bug("lease-starts-after-majority") { Duration::ZERO } else { started_at.elapsed() };
        // Judge by the first vote, not by the retry with a higher fence: a lease that expires in between makes the retry fail.
        let lease_expired = has_majority(&votes) && !lease.is_valid(elapsed, fences.upstream_now_us() / 1000);
        let is_committed = has_won && !lease_expired;
        if !is_committed {
            is_undone &= self.roll_back(&votes.written_masters(), step, (&grant.value, lease)).await;
            // Remember the failed write, to delete it later. Skip a value that replaced an existing hold, and a `SET NX` value, because the
            // real holder may have the same value.
            if !replaces && LockValue::parse(&grant.value).is_some() && (votes.silent_count() > 0 || !is_undone) {
                late.iter().for_each(|(_, value)| quorum.track_undelivered(&key, value.clone(), lease.ms()));
            }
        }
        // If the masters refused the request, the value that this node last wrote is still in the key.
        if is_committed || (!replaces && votes.count_in(TargetState::Matched) > 0) {
            self.guard.state().current_value = is_committed.then(|| grant.value.clone());
        }
        for (late, value) in late {
            quorum.process_late_replies(&mut self.guard, late, &value);
        }
        StepResult { votes, grant: is_committed.then_some(grant), lease_expired }
    }

    /// Undoes a write that reached no majority. If it replaced a value of the same hold, that value is restored. Returns `false` if the
    /// write may remain on some master.
    async fn roll_back(&self, written: &[usize], step: Step<'_>, (value, lease): (&[u8], Lease)) -> bool {
        let (quorum, key) = (self.quorum, &self.guard.key);
        match step.target {
            _ if written.is_empty() => true,
            StepTarget::Value(before) if step.replaces => {
                drop(quorum.run_ballot(written, key, Step::restore(value, before, lease)).await);
                true
            }
            _ => quorum.undo_write(written, key, value).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_core::domain::{CallId, OwnerId, PriorityLevel};
    use lockgate_core::locks::rank::{QueuePosition, Rank};
    use lockgate_core::locks::{OfferedWaiter, ValueSpec};

    #[test]
    fn a_claim_has_its_own_lease() {
        let (call, level) = (CallId(7), PriorityLevel::High);
        let rank = Rank::new(level, QueuePosition { arrival_us: 7, first_call: call }, 0);
        let value_spec = ValueSpec::Lock { owner: OwnerId::new(b"ann").unwrap(), lease_ms: 5000, meta: Arc::default() };
        let offer = OfferedWaiter { call, rank, level, value_spec, claim_ms: 300 };
        let lease = |sent_us| Write::for_waiter(&NodeWaiter { offer: offer.clone(), sent_us }, "n", 1000).lease();
        assert_eq!([0, 5].map(lease), [Lease::LockMs(5000), Lease::LockMs(300)]);
    }
}
