//! Release on a quorum.

use super::key_guards::StepGuard;
use super::step::{HoldSelector, StepTarget};
use super::store::QuorumStore;
use super::votes::TargetState;
use super::write::{StepResult, Write};
use crate::error::StoreError;
use crate::transition::{GrantInput, HoldOutcome, ReleaseScriptReply};
use lockgate_core::domain::Fence;
use lockgate_core::grant::Candidates;
use lockgate_core::value::LockValue;
use lockgate_upstream::call::Caller;

impl<C: Caller> QuorumStore<'_, C> {
    pub(super) async fn run_release(
        &self,
        guard: &mut StepGuard,
        input: &GrantInput<'_>,
        owner: Option<&[u8]>,
        fence: Option<Fence>,
    ) -> Result<ReleaseScriptReply, StoreError> {
        let GrantInput { key, is_rule_key, offers, context } = *input;
        let mut waiters = Candidates::new(offers, guard.state().registered.as_ref(), context);
        let next = waiters.best().map(|best| Write::for_waiter(best, self.node, context.sent_us / 1000));
        let target = |fence| {
            let sender = (self.node, self.quorum.fences().max_fence());
            (StepTarget::Hold(HoldSelector { owner, fence, sender }), is_rule_key)
        };
        let mut result = self.quorum.run_step(guard, self.masters, target(fence), next.as_ref()).await;
        if fence.is_none()
            && let Some(remaining) = unreleased_fence(&result, owner)
        {
            result = self.quorum.run_step(guard, self.masters, target(Some(remaining)), next.as_ref()).await;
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
        let has_waiters = guard.state().registered.is_some() || waiters.best().is_some();
        reply.hand_over = result.grant.map(|grant| waiters.grant_to_best(grant));
        reply.registered = has_waiters.then_some(guard.register(waiters.best()));
        Ok(reply)
    }
}

/// Returns the fence of a hold that a release targeted but left in place. Masters end a grant that the releasing node does not know only if
/// the release names its fence, because they cannot tell whether the release is older than the grant.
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
