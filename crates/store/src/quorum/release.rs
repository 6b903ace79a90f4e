//! Releases a lock on a quorum of masters.

use super::turns::{Turn, another_node};
use super::vote_request::{HoldSelector, TargetHold};
use super::votes::{HoldState, VoteOutcome, Votes};
use super::write::{LockWrite, QuorumKey, VoteResult};
use crate::error::{Result, StoreError};
use crate::script::source::sha1_hex;
use crate::transition::{GrantInput, HoldFilter, HolderOutcome, ReleaseScriptReply};
use lockgate_core::domain::Fence;
use lockgate_core::grant::GrantCandidates;
use lockgate_core::value::{LockValue, mode_of};

impl QuorumKey<'_> {
    pub async fn release(
        &mut self,
        input: &GrantInput<'_>,
        (owner, fence): HoldFilter<'_>,
    ) -> Result<ReleaseScriptReply> {
        let GrantInput { key, is_rule_key, offered_waiters, context } = *input;
        let mut waiters =
            GrantCandidates::new(offered_waiters, self.key_guard.state().best_local_waiter.as_ref(), context);
        let next = waiters.best().map(|best| LockWrite::for_waiter(best, self.node(), context.sent_at_us / 1000));
        let quorum = &self.quorum.shared;
        let turn = Some(Turn::for_waiters(waiters.best(), waiters.second()));
        let target = |fence| {
            let sender_and_max_fence = (&*quorum.node, quorum.fences.max_seen_fence());
            TargetHold::Hold(HoldSelector { owner, fence, sender_and_max_fence })
        };
        let forced_holds =
            if owner.is_none() { self.quorum.list_holds(key).await.unwrap_or_default().holds } else { Vec::new() };
        // A ballot is about one hold of a group, so the queue hands such a lock over afterwards.
        let had_seen_group = self.quorum.has_seen_group(key);
        let mut next = next.filter(|_| !had_seen_group);
        let mut result = self.end_hold_and_write(target(fence), is_rule_key, next.as_ref(), turn).await;
        if !had_seen_group
            && self.quorum.has_seen_group(key)
            && result.grant.is_none()
            && !result.votes.has_majority_in_state(HoldState::Matched)
        {
            next = None;
            result = self.end_hold_and_write(target(fence), is_rule_key, None, turn).await;
        }
        if fence.is_none()
            && let Some(remaining) = fence_of_unreleased_hold(&result, owner)
        {
            result = self.end_hold_and_write(target(Some(remaining)), is_rule_key, next.as_ref(), turn).await;
        }
        let votes = &result.votes;
        self.remember_ended_token(votes);
        let matched = votes.count_in_state(HoldState::Matched);
        let other_holds = votes.count_in_state(HoldState::OtherHold);
        if !votes.has_majority_voted() {
            return Err(result.to_error(key));
        }
        if votes.count_in_state(HoldState::Data) > 0 && matched == 0 {
            return Err(StoreError::NotALock(key.clone()));
        }
        let mut reply = if matched > 0 && votes.could_reach_majority(matched) {
            let ended = votes.iter().find(|vote| vote.hold_state == HoldState::Matched);
            let value = ended.and_then(|vote| vote.previous_hold.as_ref()).map(|held| &held.value);
            let at_ms =
                value.and_then(|value| Some(LockValue::parse(value)?.acquired_at_ms)).filter(|at_ms| *at_ms > 1);
            let forced_value = value.filter(|_| owner.is_none()).cloned();
            let own = value.filter(|value| !mode_of(value).is_exclusive()).cloned();
            let ended_shared = forced_holds.into_iter().map(|hold| hold.value).chain(own).collect();
            let applied = ReleaseScriptReply::new(HolderOutcome::Applied, at_ms);
            ReleaseScriptReply { forced_value, ended_shared, ended_fence: highest_ended_fence(votes), ..applied }
        } else if other_holds > 0 && votes.could_reach_majority(other_holds) {
            return Ok(ReleaseScriptReply::new(HolderOutcome::HeldByAnother, None));
        } else {
            ReleaseScriptReply::new(HolderOutcome::NotHeld, None)
        };
        let has_waiters = self.key_guard.state().best_local_waiter.is_some() || waiters.best().is_some();
        reply.hand_over = match result.grant {
            Some(grant) => Some(waiters.grant_to_best(grant)),
            None => (waiters.best().is_some() && votes.outcome() == VoteOutcome::Yielded).then(another_node),
        };
        reply.registered_waiter = has_waiters.then_some(self.key_guard.set_best_waiter(waiters.best()));
        Ok(reply)
    }

    /// Another node's write of a library's token can reach the first master after the token has ended. It must not count as data there.
    fn remember_ended_token(&self, votes: &Votes) {
        let mut others = (1..self.quorum.masters.count()).filter_map(|index| votes.vote_of_master(index));
        let ended =
            others.find(|vote| vote.hold_state == HoldState::Matched).and_then(|vote| vote.previous_hold.as_ref());
        if let Some(token) = ended.map(|held| &held.value).filter(|value| LockValue::parse(value).is_none()) {
            self.quorum.shared.placement_history.record_replicated(&self.key_guard.key, sha1_hex(token).as_bytes());
        }
    }
}

/// The fence of the released hold, or 0 if it had none. The highest counts, because a minority of the masters may have missed that the
/// grant's fence was raised.
fn highest_ended_fence(votes: &Votes) -> Fence {
    let ended = votes.iter().filter(|vote| vote.hold_state == HoldState::Matched);
    let fences = ended.filter_map(|vote| Some(LockValue::parse(&vote.previous_hold.as_ref()?.value)?.fence.0));
    Fence(fences.max().unwrap_or(0))
}

/// Returns the fence of a lock that the masters refused to release, so that the release can be retried with that fence. Masters refuse a
/// release without a fence if the lock is newer than any that the sender knows, because the release may be a delayed one.
fn fence_of_unreleased_hold(result: &VoteResult, owner: Option<&[u8]>) -> Option<Fence> {
    let votes = &result.votes;
    if result.grant.is_some() || votes.has_majority_in_state(HoldState::Matched) {
        return None;
    }
    let left = votes.iter().filter(|vote| vote.hold_state == HoldState::OtherHold);
    let holds = left.filter_map(|vote| LockValue::parse(&vote.previous_hold.as_ref()?.value));
    let fences: Vec<Fence> =
        holds.filter(|hold| owner.is_none_or(|owner| owner == hold.owner)).map(|hold| hold.fence).collect();
    fences.iter().copied().max_by_key(|fence| (fences.iter().filter(|other| *other == fence).count(), fence.0))
}
