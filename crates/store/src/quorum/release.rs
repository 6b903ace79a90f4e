//! Releases a lock on a quorum of masters.

use super::step::{HoldSelector, StepTarget};
use super::votes::TargetState;
use super::write::{LockedKey, StepResult, Write};
use crate::error::{Result, StoreError};
use crate::transition::{GrantInput, HoldFilter, HoldOutcome, ReleaseScriptReply};
use lockgate_core::domain::Fence;
use lockgate_core::grant::Candidates;
use lockgate_core::value::LockValue;

impl LockedKey<'_> {
    pub async fn release(
        &mut self,
        input: &GrantInput<'_>,
        (owner, fence): HoldFilter<'_>,
    ) -> Result<ReleaseScriptReply> {
        let GrantInput { key, is_rule_key, offers, context } = *input;
        let mut waiters = Candidates::new(offers, self.guard.state().registered.as_ref(), context);
        let next = waiters.best().map(|best| Write::for_waiter(best, self.node(), context.sent_us / 1000));
        let quorum = &self.quorum.shared;
        let target = |fence| {
            let sender = (&*quorum.node, quorum.fences.max_fence());
            StepTarget::Hold(HoldSelector { owner, fence, sender })
        };
        let mut result = self.run_step(target(fence), is_rule_key, next.as_ref()).await;
        if fence.is_none()
            && let Some(remaining) = unreleased_fence(&result, owner)
        {
            result = self.run_step(target(Some(remaining)), is_rule_key, next.as_ref()).await;
        }
        let votes = &result.votes;
        let (matched, other_holds) = (votes.count_in(TargetState::Matched), votes.count_in(TargetState::OtherHold));
        if !votes.has_enough_votes() {
            return Err(result.to_error(key));
        }
        if votes.count_in(TargetState::Data) > 0 && matched == 0 {
            return Err(StoreError::NotALock(key.clone()));
        }
        let mut reply = if matched > 0 && votes.may_be_majority(matched) {
            let ended = votes.votes().find(|vote| vote.target_state == TargetState::Matched);
            let value = ended.and_then(|vote| vote.previous.as_ref()).map(|held| &held.value);
            let at_ms =
                value.and_then(|value| Some(LockValue::parse(value)?.acquired_at_ms)).filter(|at_ms| *at_ms > 1);
            let forced_value = value.filter(|_| owner.is_none()).cloned();
            ReleaseScriptReply { forced_value, ..ReleaseScriptReply::new(HoldOutcome::Applied, at_ms) }
        } else if other_holds > 0 && votes.may_be_majority(other_holds) {
            return Ok(ReleaseScriptReply::new(HoldOutcome::HeldByAnother, None));
        } else {
            ReleaseScriptReply::new(HoldOutcome::NotHeld, None)
        };
        let has_waiters = self.guard.state().registered.is_some() || waiters.best().is_some();
        reply.hand_over = result.grant.map(|grant| waiters.grant_to_best(grant));
        reply.registered = has_waiters.then_some(self.guard.register(waiters.best()));
        Ok(reply)
    }
}

/// Returns the fence of a lock that the masters refused to release, so that the release can be retried with that fence. Masters refuse a
/// release without a fence if the lock is newer than any that the sender knows, because the release may be a delayed one.
fn unreleased_fence(result: &StepResult, owner: Option<&[u8]>) -> Option<Fence> {
    let votes = &result.votes;
    if result.grant.is_some() || votes.has_majority_in(TargetState::Matched) {
        return None;
    }
    let left = votes.votes().filter(|vote| vote.target_state == TargetState::OtherHold);
    let holds = left.filter_map(|vote| LockValue::parse(&vote.previous.as_ref()?.value));
    let fences: Vec<Fence> =
        holds.filter(|hold| owner.is_none_or(|owner| owner == hold.owner)).map(|hold| hold.fence).collect();
    fences.iter().copied().max_by_key(|fence| (fences.iter().filter(|other| *other == fence).count(), fence.0))
}
