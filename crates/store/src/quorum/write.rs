//! Writes a value on a majority of the masters, under a fence that is high enough, or undoes the write.

use std::sync::Arc;

use tokio::time::Instant;

use super::fan_out::ALL_MASTERS;
use super::key_guards::KeyGuard;
use super::round::QuorumCaller;
use super::turns::Turn;
use super::vote_request::{TargetHold, VoteRequest};
use super::votes::{HoldState, Votes};
use crate::error::StoreError;
use crate::lease::Lease;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::InMemoryWaiter;
use lockgate_core::locks::Grant;
use lockgate_core::value::{LockValue, NewValue, mode_of};

/// How often a shared hold's fence is raised before the write counts as failed.
const FENCE_RAISES_MAX: usize = 32;

/// A lock value to write on the masters, and its lease.
pub enum LockWrite<'a> {
    /// A value that still needs a fence, which is issued just before the write.
    Fenced(NewValue<'a>, Lease),
    /// A value that is written exactly as given.
    Literal(Arc<[u8]>, Lease),
}

impl<'a> LockWrite<'a> {
    /// Creates the value that grants the lock to a waiter of `node`, or reserves the lock for that waiter. `at_ms` is Unix time.
    pub fn for_waiter(waiter: &'a InMemoryWaiter, node: &'a str, at_ms: u64) -> LockWrite<'a> {
        let value = waiter.new_lock_value(node, at_ms);
        let offer = &waiter.offer;
        let lease =
            if waiter.needs_lock_claim() { Lease::LockMs(offer.claim_ms) } else { Lease::of(&offer.value_spec) };
        match offer.value_spec.is_set_nx() {
            true => LockWrite::Literal(value.to_grant(Fence(0)).value, lease),
            false => LockWrite::Fenced(value, lease),
        }
    }

    fn lease(&self) -> Lease {
        let (LockWrite::Fenced(_, lease) | LockWrite::Literal(_, lease)) = self;
        *lease
    }
}

pub struct VoteResult {
    pub votes: Votes,
    /// The new lock value, if a majority wrote it in time. Its fence is 0 unless this write issued a fence.
    pub grant: Option<Grant>,
    /// A majority wrote the value, but too little of its lease was left by then.
    lease_expired: bool,
}

impl VoteResult {
    pub fn to_error(&self, key: &LockKey) -> StoreError {
        self.votes.to_error(key, self.lease_expired)
    }
}

/// Exclusive access to one lock key on a quorum. While this guard exists, this node runs no other operation on the key.
pub struct QuorumKey<'a> {
    pub quorum: &'a QuorumCaller,
    pub key_guard: KeyGuard,
}

impl<'a> QuorumKey<'a> {
    pub async fn new(quorum: &'a QuorumCaller, key: &LockKey) -> Result<Self, StoreError> {
        Ok(QuorumKey { quorum, key_guard: quorum.shared.key_mutexes.lock(&key.lock()).await? })
    }

    pub fn node(&self) -> &'a str {
        &self.quorum.shared.node
    }

    /// Ends the hold selected by `target`, and writes `next` on the masters where the key is then free and no other node goes first.
    pub async fn end_hold_and_write(
        &mut self,
        target: TargetHold<'_>,
        is_lock: bool,
        next: Option<&LockWrite<'_>>,
        turn: Option<Turn>,
    ) -> VoteResult {
        let step = VoteRequest { turn, ..VoteRequest::without_write(target, is_lock) };
        if let Some(next) = next {
            return self.write_to_majority(step, next).await;
        }
        let quorum = self.quorum;
        let guard = &mut self.key_guard;
        let (votes, late) = quorum.run_vote(ALL_MASTERS, &guard.key, step).await;
        if votes.count_in_state(HoldState::Matched) > 0 {
            guard.state().last_written_value = None;
        }
        quorum.process_late_replies(guard, late, b"");
        if turn.is_some() {
            quorum.shared.turns.on_votes(&guard.key, &votes, false);
        }
        VoteResult { votes, grant: None, lease_expired: false }
    }

    /// Writes `next` only on the masters that have `current`.
    pub async fn replace_value(&mut self, current: &[u8], next: &LockWrite<'_>) -> VoteResult {
        self.write_to_majority(VoteRequest::replace_value(current), next).await
    }

    /// Sends the vote request with `next` as the value to write. A write that reaches no majority is undone.
    pub async fn write_to_majority(&mut self, step: VoteRequest<'_>, next: &LockWrite<'_>) -> VoteResult {
        let quorum = self.quorum;
        let fences = &self.quorum.shared.fences;
        let started_at = Instant::now();
        let key = self.key_guard.key.clone();
        let lease = next.lease();
        let replaces = step.requires_existing_hold;
        quorum.undo_unconfirmed_writes(&key).await;
        let mut grant = match next {
            LockWrite::Fenced(value, _) => value.to_grant(fences.issue_fence()),
            LockWrite::Literal(value, _) => Grant { fence: Fence(0), value: value.clone() },
        };
        let first_round = VoteRequest { new_value: Some((&grant.value, lease, grant.fence)), ..step };
        let (mut votes, late) = quorum.run_vote(ALL_MASTERS, &key, first_round).await;
        let has_majority =
            |votes: &Votes| if replaces { votes.has_majority_replaced_value() } else { votes.has_write_majority() };
        if votes.can_initialize_new_masters() && !has_majority(&votes) {
            quorum.shared.restart_guard.initialize_new_masters(&quorum.masters, key.db, &mut votes).await;
        } else if votes.can_initialize_new_masters() {
            let QuorumCaller { shared, masters } = quorum.clone();
            let db = key.db;
            let mut votes = votes.clone();
            tokio::task::spawn_local(async move {
                shared.restart_guard.initialize_new_masters(&masters, db, &mut votes).await
            });
        }
        let mut has_won = has_majority(&votes);
        let mut is_undone = true;
        let mut late = vec![(late, grant.value.clone())];
        let mut conflict = votes.conflicting_fence(grant.fence.0);
        while let LockWrite::Fenced(value, _) = next
            && let Some(max_known_fence) = conflict.filter(|_| has_won)
        {
            fences.raise_max_seen_fence(max_known_fence);
            let higher = value.to_grant(fences.issue_fence());
            let target_hold = TargetHold::LowFence(&grant.value);
            let new_value = Some((&*higher.value, lease, higher.fence));
            let raise_round = VoteRequest { target_hold, new_value, requires_existing_hold: true, turn: None, ..step };
            let (raised, others) = quorum.run_vote(ALL_MASTERS, &key, raise_round).await;
            // An exclusive hold keeps rivals from raising their fences too. Shared holds can be raised to the same one at the same time.
            let has_rivals = !value.mode.is_exclusive();
            conflict = raised.conflicting_fence(higher.fence.0).filter(|_| has_rivals);
            has_won = raised.has_majority_replaced_value() && (conflict.is_none() || late.len() < FENCE_RAISES_MAX);
            late.push((others, higher.value.clone()));
            if !has_won {
                is_undone = quorum.undo_write(&votes.masters_that_wrote(), &key, &grant.value).await;
            }
            grant = higher;
        }
        let elapsed = started_at.elapsed();
        // Judge by the first vote, not by the retry with a higher fence: a lease that expires in between makes the retry fail.
        let lease_expired = has_majority(&votes) && !lease.has_time_left(elapsed, fences.upstream_now_us() / 1000);
        let is_committed = has_won && !lease_expired;
        if !is_committed {
            is_undone &= self.roll_back_write(&votes.masters_that_wrote(), step, (&grant.value, lease)).await;
            // Remember the failed write, to delete it later. Skip a value that replaced an existing hold, and a `SET NX` value, because the
            // real holder may have the same value.
            if !replaces && LockValue::parse(&grant.value).is_some() && (votes.no_reply_count() > 0 || !is_undone) {
                late.iter()
                    .for_each(|(_, value)| quorum.track_unconfirmed_write(&key, value.clone(), lease.duration_ms()));
            }
        }
        // If the masters refused the request, the value that this node last wrote is still in the key.
        if is_committed || (!replaces && votes.count_in_state(HoldState::Matched) > 0) {
            self.key_guard.state().last_written_value = is_committed.then(|| grant.value.clone());
        }
        for (late, value) in late {
            // A later grant does not end a shared hold, so a late write of one stays.
            let is_kept = is_committed && value == grant.value && !mode_of(&value).is_exclusive();
            quorum.process_late_replies(&mut self.key_guard, late, if is_kept { b"" } else { &value });
        }
        if step.turn.is_some() {
            quorum.shared.turns.on_votes(&key, &votes, is_committed && mode_of(&grant.value).is_exclusive());
        }
        VoteResult { votes, grant: is_committed.then_some(grant), lease_expired }
    }

    /// Undoes a write that reached no majority. If it replaced a value of the same hold, that value is restored. Returns `false` if the
    /// write may remain on some master.
    async fn roll_back_write(&self, written: &[usize], step: VoteRequest<'_>, (value, lease): (&[u8], Lease)) -> bool {
        let quorum = self.quorum;
        let key = &self.key_guard.key;
        match step.target_hold {
            _ if written.is_empty() => true,
            TargetHold::Value(before) if step.requires_existing_hold => {
                drop(quorum.run_vote(written, key, VoteRequest::restore_value(value, before, lease)).await);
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
    use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
    use lockgate_core::locks::{CandidateWaiter, ValueSpec};

    #[test]
    fn a_claim_has_its_own_lease() {
        let call = CallId(7);
        let priority = PriorityLevel::High;
        let rank = WaiterRank::new(priority, QueuePosition { arrival_us: 7, first_call_id: call }, 0);
        let value_spec = ValueSpec::Lock {
            owner: OwnerId::new(b"ann").unwrap(),
            lease_ms: 5000,
            meta: Arc::default(),
            mode: Default::default(),
        };
        let offer = CandidateWaiter { call, rank, priority, value_spec, claim_ms: 300 };
        let lease = |attempt_sent_at_us| {
            LockWrite::for_waiter(&InMemoryWaiter { offer: offer.clone(), attempt_sent_at_us }, "n", 1000).lease()
        };
        assert_eq!([0, 5].map(lease), [Lease::LockMs(5000), Lease::LockMs(300)]);
    }
}
