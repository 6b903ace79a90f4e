//! Acquires a lock, or hands it over to a waiter, on a quorum of masters.

use std::time::Duration;

use super::turns::{Turn, another_node, rank_of};
use super::vote_request::{TargetHold, VoteRequest};
use super::votes::VoteOutcome;
use super::write::{LockWrite, QuorumKey, VoteResult};
use crate::error::{ErrorKind, Result, StoreError, unexpected_reply};
use crate::lease::Lease;
use crate::lock_store::LockStore;
use crate::transition::{AcquireScriptReply, GrantInput, GroupStep, HandOverScriptReply, HeldLock, ReadMode};
use lockgate_core::domain::Fence;
use lockgate_core::grant::{AcquireAttempt, GrantCandidates, InMemoryWaiter};
use lockgate_core::group::ANY_SHARED_GROUP;
use lockgate_core::locks::{CandidateWaiter, Grant, HandOverTask, RegisteredWaiter, ValueSpec};
use lockgate_core::value::{GrantKind, LockValue, NewValue};

/// Maximum number of retries after concurrent attempts by several nodes have split the vote.
const MAX_SPLIT_VOTE_RETRIES: u32 = 6;
/// The longest random delay before the first retry after a split vote. The limit doubles with each retry.
const INITIAL_BACKOFF_MS: u64 = 4;
/// How soon a lock is checked again after a split vote, in which no value reached a majority of the masters.
const SPLIT_VOTE_RECHECK_MS: u64 = 50;

/// Sleeps for a random, exponentially growing time, so that competing nodes do not retry simultaneously.
async fn sleep_with_backoff(retries: u32) {
    let max_ms = INITIAL_BACKOFF_MS << retries.min(6);
    tokio::time::sleep(Duration::from_micros(fastrand::u64(500..max_ms * 1000))).await;
}

fn cap_ttl_after_split_vote(held: HeldLock) -> HeldLock {
    HeldLock {
        left_ms: Some(held.left_ms.map_or(SPLIT_VOTE_RECHECK_MS, |left| left.min(SPLIT_VOTE_RECHECK_MS))),
        ..held
    }
}

impl<'a> QuorumKey<'a> {
    pub async fn acquire(
        &mut self,
        input: &GrantInput<'_>,
        attempt: &'a AcquireAttempt,
        arrival_us: u64,
    ) -> Result<AcquireScriptReply> {
        let GrantInput { key, offered_waiters, context, .. } = *input;
        let is_set_nx = attempt.value_spec.is_set_nx();
        let may_queue = attempt.rank_input.may_queue;
        let is_lock = input.is_rule_key || is_set_nx;
        let at_ms = context.sent_at_us / 1000;
        let requester = InMemoryWaiter::from_attempt(attempt, context, arrival_us);
        if !attempt.value_spec.mode().is_exclusive() {
            self.quorum.shared.groups.insert(key);
        }
        let mut retries = 0;
        loop {
            let had_seen_group = self.quorum.has_seen_group(key);
            let is_holder = self.quorum.is_holder(key, attempt).await?;
            let mut waiters =
                GrantCandidates::new(offered_waiters, self.key_guard.state().best_local_waiter.as_ref(), context);
            let ahead = waiters.best_if_ahead_of(&requester).filter(|_| !is_holder);
            let next = match ahead {
                Some(best) => LockWrite::for_waiter(best, self.node(), at_ms),
                None => self.value_for_acquire(attempt, at_ms),
            };
            let turn = self.turn_for_acquire(&waiters, &requester, may_queue);
            let result = self.end_hold_and_write(TargetHold::FreeKey, is_lock, Some(&next), Some(turn)).await;
            if let Some(grant) = result.grant {
                if ahead.is_none() {
                    return Ok(self.grant_to_requester(grant, &waiters));
                }
                let recipient = waiters.grant_to_best(grant);
                if may_queue {
                    waiters.insert(requester);
                }
                let registered = self.key_guard.set_best_waiter(waiters.best());
                return Ok(AcquireScriptReply::HandedToWaiter(recipient, registered, arrival_us));
            }
            let holder = match result.votes.outcome() {
                // The owner may be among the group's holders.
                VoteOutcome::Held(_) if !had_seen_group && self.quorum.has_seen_group(key) => continue,
                VoteOutcome::Held(holder) => holder,
                VoteOutcome::Yielded => {
                    let registered = self.register_if_best(may_queue.then_some(requester));
                    return Ok(AcquireScriptReply::HandedToWaiter(another_node(), registered, arrival_us));
                }
                VoteOutcome::Split(_) if retries < MAX_SPLIT_VOTE_RETRIES => {
                    sleep_with_backoff(retries).await;
                    retries += 1;
                    continue;
                }
                VoteOutcome::Split(holder) => cap_ttl_after_split_vote(holder),
                VoteOutcome::Refused(refusal) if is_set_nx && refusal.kind() == ErrorKind::WrongType => {
                    return Ok(AcquireScriptReply::NotSet);
                }
                _ => return Err(result.to_error(key)),
            };
            if let Some(repeat) = self.value_for_reacquire(attempt, &holder) {
                match self.reacquire(attempt, (&holder, repeat), &result).await? {
                    Some(repeated) => return Ok(repeated),
                    None if retries < MAX_SPLIT_VOTE_RETRIES => {
                        retries += 1;
                        continue;
                    }
                    None => return Err(result.to_error(key)),
                }
            }
            if is_set_nx && !may_queue {
                return Ok(AcquireScriptReply::NotSet);
            }
            let holder = holder.ensure_is_lock(key, is_lock)?;
            let registered = may_queue.then(|| self.register_if_best(Some(requester)));
            return Ok(AcquireScriptReply::Refused(holder, registered, arrival_us));
        }
    }

    fn grant_to_requester(&mut self, grant: Grant, waiters: &GrantCandidates) -> AcquireScriptReply {
        let has_waiters = self.key_guard.state().best_local_waiter.is_some() || waiters.best().is_some();
        let registered = self.key_guard.set_best_waiter(waiters.best());
        AcquireScriptReply::Granted(grant, has_waiters.then_some(registered))
    }

    /// Returns the turn of an attempt, which registers on the masters what `acquire` records as this node's best waiter.
    fn turn_for_acquire(&mut self, waiters: &GrantCandidates, requester: &InMemoryWaiter, may_queue: bool) -> Turn {
        let own_rank = requester.offer.rank;
        let with_requester = |waiter| rank_of(waiter).into_iter().chain(may_queue.then_some(own_rank)).min();
        let (rank, next_if_written) = match waiters.best_if_ahead_of(requester) {
            Some(best) => (best.offer.rank, with_requester(waiters.second())),
            None => (own_rank, rank_of(waiters.best())),
        };
        let next_otherwise = with_requester(self.key_guard.state().best_local_waiter.as_ref());
        Turn { rank: Some(rank), next_if_written, next_otherwise }
    }

    /// Makes a refused `requester` this node's best waiter if it outranks the current one. Returns the best waiter.
    fn register_if_best(&mut self, requester: Option<InMemoryWaiter>) -> RegisteredWaiter {
        let best = &mut self.key_guard.state().best_local_waiter;
        *best = best.take().into_iter().chain(requester).min_by_key(|waiter| waiter.offer.rank);
        best.as_ref().map(|best| best.offer.call)
    }

    /// Returns the lock value and lease to write for `attempt` if the key is free.
    fn value_for_acquire(&self, attempt: &'a AcquireAttempt, at_ms: u64) -> LockWrite<'a> {
        let lease = Lease::of(&attempt.value_spec);
        match &attempt.value_spec {
            ValueSpec::SetNx { value, .. } => LockWrite::Literal(value.clone(), lease),
            ValueSpec::Lock { .. } => LockWrite::Fenced(attempt.new_lock_value(self.node(), at_ms), lease),
        }
    }

    /// Returns the value to write if the caller's owner already holds the lock, or `None` if another owner does.
    fn value_for_reacquire(&self, attempt: &'a AcquireAttempt, holder: &HeldLock) -> Option<LockWrite<'a>> {
        let fields = LockValue::parse(&holder.value)?;
        let LockWrite::Fenced(value, lease) = self.value_for_acquire(attempt, fields.acquired_at_ms) else {
            return None;
        };
        if fields.owner != value.owner || (fields.owner.is_empty() && fields.fence == Fence(0)) {
            return None;
        }
        // The stored value is only a reservation. No client has seen its fence, so the grant gets a new fence.
        if fields.is_claim {
            return Some(LockWrite::Fenced(value, lease));
        }
        // A provisional hold (the first phase of a multi-key acquire) keeps the stored value. `acquire_all` rewrites it at the end.
        if attempt.value_spec.is_provisional() {
            return Some(LockWrite::Literal(holder.value.clone(), lease));
        }
        let is_first = fields.is_provisional() || fields.was_acquired_by(self.node(), attempt.call);
        if !is_first && !attempt.may_repeat {
            return None;
        }
        let kind = if is_first { GrantKind::First } else { GrantKind::Reacquisition };
        Some(LockWrite::Literal(NewValue { kind, ..value }.to_grant(fields.fence).value, lease))
    }

    /// Grants the lock again to its holder, with the same fence and a new lease. Returns `None` if the lock has changed meanwhile.
    async fn reacquire(
        &mut self,
        attempt: &AcquireAttempt,
        (holder, repeat): (&HeldLock, LockWrite<'_>),
        refused: &VoteResult,
    ) -> Result<Option<AcquireScriptReply>> {
        // Refuse a value that only a minority of the masters has: reacquiring it could give one hold two different values. Also refuse a
        // value that a failed write left behind and that is about to be undone.
        let lacks_majority = !refused.votes.has_majority_holder();
        if lacks_majority || self.quorum.shared.unconfirmed_writes.values(&self.key_guard.key).contains(&holder.value) {
            return Err(refused.to_error(&self.key_guard.key));
        }
        // Rewrite the value even if it is unchanged, because its lease may have expired since the masters voted. Only the first phase of a
        // multi-key acquire skips the write.
        let is_unchanged = matches!(&repeat, LockWrite::Literal(value, _) if *value == holder.value);
        let value = if is_unchanged && attempt.value_spec.is_provisional() {
            holder.value.clone()
        } else {
            // The refused attempt has registered its call as a waiter, which would keep the free lock from the other nodes.
            let turn = Some(Turn::keeping(None, self.key_guard.state().best_local_waiter.as_ref()));
            let step = VoteRequest { turn, ..VoteRequest::replace_value(&holder.value) };
            let replaced = self.write_to_majority(step, &repeat).await;
            match (replaced.grant, replaced.votes.outcome()) {
                (Some(grant), _) => grant.value,
                (None, VoteOutcome::Refused(refusal)) => return Err(StoreError::Refused(refusal)),
                (None, _) => return Ok(None),
            }
        };
        let fence = LockValue::parse(&value).ok_or_else(unexpected_reply)?.fence;
        Ok(Some(AcquireScriptReply::Repeated(Grant { fence, value }, holder.value.clone())))
    }

    pub async fn hand_over(&mut self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<HandOverScriptReply> {
        let key = input.key;
        let is_lock = input.treats_any_value_as_lock();
        let mut waiters = GrantCandidates::new(
            input.offered_waiters,
            self.key_guard.state().best_local_waiter.as_ref(),
            input.context,
        );
        if let HandOverTask::Verify(owners) = task {
            let mut holds = Vec::new();
            for owner in owners {
                holds.extend(
                    self.quorum.read_holder(&key.for_holder(owner.as_bytes()), ReadMode::Unconfirmed, true).await?,
                );
            }
            // The short lease makes the queue look again at once.
            let registered = self.key_guard.set_best_waiter(waiters.best());
            return Ok(HandOverScriptReply::Group(Box::new(GroupStep {
                marker: HeldLock::new(ANY_SHARED_GROUP, 0),
                registered,
                holds,
            })));
        }
        if let HandOverTask::Confirm { claim, offer } = task
            && let Some(confirmed) =
                self.confirm_waiter_claim(claim, offer, waiters.best_other_than(offer.call)).await?
        {
            return Ok(confirmed);
        }
        let target = if let HandOverTask::Undo(value) = task { TargetHold::Value(value) } else { TargetHold::FreeKey };
        let next = waiters.best().map(|best| LockWrite::for_waiter(best, self.node(), input.context.sent_at_us / 1000));
        let turn = Some(Turn::for_waiters(waiters.best(), waiters.second()));
        // A ballot is about one hold of a group.
        let is_undo = matches!(task, HandOverTask::Undo(_));
        let has_seen_group = self.quorum.has_seen_group(key);
        let mut result =
            self.end_hold_and_write(target, is_lock, next.as_ref().filter(|_| !is_undo || !has_seen_group), turn).await;
        if result.grant.is_none() && is_undo && (has_seen_group || result.votes.most_common_hold().is_none()) {
            // The value to undo is gone, so try to grant the lock to the next waiter.
            result = self.end_hold_and_write(TargetHold::FreeKey, is_lock, next.as_ref(), turn).await;
        }
        if let Some(grant) = result.grant {
            let recipient = waiters.grant_to_best(grant);
            return Ok(HandOverScriptReply::HandedToWaiter(recipient, self.key_guard.set_best_waiter(waiters.best())));
        }
        let holder = match (next, result.votes.outcome()) {
            // There is no waiter to grant the lock to, so only report the current holder.
            (None, _) => result.votes.current_holder(key)?,
            (Some(_), VoteOutcome::Held(holder)) => Some(holder),
            (Some(_), VoteOutcome::Yielded) => {
                let registered = self.key_guard.set_best_waiter(waiters.best());
                return Ok(HandOverScriptReply::HandedToWaiter(another_node(), registered));
            }
            (Some(_), VoteOutcome::Split(holder)) => Some(cap_ttl_after_split_vote(holder)),
            _ => return Err(result.to_error(key)),
        };
        let registered = self.key_guard.set_best_waiter(waiters.best());
        let Some(holder) = holder else { return Ok(HandOverScriptReply::Free(registered)) };
        Ok(HandOverScriptReply::StillHeld(holder.ensure_is_lock(key, is_lock)?, registered))
    }

    /// Turns a claim (a short reservation of the lock) into a grant, and registers `successor` as this node's next waiter. Returns `None`
    /// if the claim no longer exists.
    async fn confirm_waiter_claim(
        &mut self,
        claim: &[u8],
        offer: &CandidateWaiter,
        successor: Option<&InMemoryWaiter>,
    ) -> Result<Option<HandOverScriptReply>> {
        let lease = Lease::of(&offer.value_spec);
        if lease.is_past_deadline(self.quorum.shared.fences.upstream_now_us() / 1000) {
            return Ok(Some(HandOverScriptReply::Expired(self.key_guard.set_best_waiter(successor))));
        }
        let grant = offer.value_spec.grant_from_claim(claim).ok_or_else(unexpected_reply)?;
        let step = VoteRequest { turn: Some(Turn::keeping(None, successor)), ..VoteRequest::replace_value(claim) };
        let result = self.write_to_majority(step, &LockWrite::Literal(grant.value.clone(), lease)).await;
        match result.grant {
            Some(_) => Ok(Some(HandOverScriptReply::Confirmed(grant, self.key_guard.set_best_waiter(successor)))),
            None if result.votes.has_majority_voted() => Ok(None),
            None => Err(result.to_error(&self.key_guard.key)),
        }
    }
}
