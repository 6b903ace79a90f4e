//! Acquire, release and hand-over on a quorum.

use std::time::Duration;

use super::StepResult;
use super::grant_order::{NodeWaiter, ValueTemplate, best_waiters, insert_waiter};
use super::round::{HoldSelector, StepGuard, StepTarget};
use super::votes::{TargetState, VoteOutcome};
use crate::value::LockValue;
use crate::{
    AcquireAttempt, AcquireScriptReply, HandOverScriptReply, HeldLock, HoldOutcome, PROVISIONAL_META,
    ReleaseScriptReply, ScriptContext, Store, StoreError, confirmed_value, encode_lease, encode_plain_lease,
    to_held_lock, unexpected_reply,
};
use lockgate_core::domain::{FIELD_SEPARATOR, Fence, LockKey, SetNxExpiry};
use lockgate_core::locks::{Grant, GrantRecipient, HandOverTask, OfferedWaiter, RegisteredCall, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_upstream::call::Caller;

/// Maximum number of retries after concurrent attempts by several nodes have split the vote.
const MAX_RETRIES: u32 = 6;
/// Upper bound of the first backoff. It doubles with each retry.
const INITIAL_BACKOFF_MS: u64 = 4;
/// How soon a key is checked again if no value has a majority.
const SPLIT_RECHECK_MS: u64 = 50;

/// Describes a grant to `waiter` for its wait queue.
fn to_hand_over(waiter: &NodeWaiter, grant: Grant) -> GrantRecipient {
    match waiter.needs_claim() {
        true => GrantRecipient::Claimed { call: Some(waiter.offer.call), value: grant.value },
        false => GrantRecipient::LocalWaiter { call: waiter.offer.call, grant },
    }
}

/// Registers the best of `waiting` as this node's waiter, and returns its call.
fn register_best_waiter(guard: &mut StepGuard, waiters: &[NodeWaiter]) -> RegisteredCall {
    guard.state().registered = waiters.first().cloned();
    waiters.first().map(|best| best.offer.call)
}

/// Sleeps for a random, exponentially growing time, so that competing nodes do not retry simultaneously.
async fn backoff(retries: u32) {
    let max_ms = INITIAL_BACKOFF_MS << retries.min(6);
    tokio::time::sleep(Duration::from_micros(fastrand::u64(500..max_ms * 1000))).await;
}

fn with_early_recheck(held: HeldLock) -> HeldLock {
    HeldLock { left_ms: Some(held.left_ms.map_or(SPLIT_RECHECK_MS, |left| left.min(SPLIT_RECHECK_MS))), ..held }
}

/// Returns the fence of a hold that a release targeted but left in place. Masters end a grant that the releasing node does not know only if
/// the release names its fence, because they cannot tell whether the release is older than the grant.
fn unreleased_fence(step_result: &StepResult, owner: Option<&[u8]>) -> Option<Fence> {
    let votes = &step_result.votes;
    if step_result.grant.is_some() || votes.count(|vote| vote.target_state == TargetState::Matched) >= votes.majority()
    {
        return None;
    }
    let left = votes.votes().filter(|vote| vote.target_state == TargetState::OtherHold);
    let holds = left.filter_map(|vote| LockValue::parse(&vote.previous.as_ref()?.value));
    let fences: Vec<Fence> =
        holds.filter(|hold| owner.is_none_or(|owner| owner == hold.owner)).map(|hold| hold.fence).collect();
    fences.iter().copied().max_by_key(|fence| (fences.iter().filter(|other| *other == fence).count(), fence.0))
}

impl Store {
    /// The quorum variant of [`Store::acquire`].
    pub(crate) async fn acquire_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        attempt: &AcquireAttempt,
        others: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<AcquireScriptReply, StoreError> {
        let is_plain = matches!(attempt.form, ValueSpec::SetNx { .. });
        let is_lock = is_rule_key || is_plain;
        if let ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(expires_at_ms), .. } = attempt.form
            && expires_at_ms <= self.upstream_now_us() / 1000
        {
            return Ok(AcquireScriptReply::NotSet);
        }
        let mut guard = self.quorum.lock_key(key).await?;
        let requester = NodeWaiter::from_attempt(attempt, context);
        let mut retries = 0;
        loop {
            let mut waiters = best_waiters(others, guard.state().registered.as_ref(), context);
            let is_first = waiters.first().is_none_or(|best| best.offer.rank >= requester.offer.rank);
            let template = match waiters.first().filter(|_| !is_first) {
                Some(best) => ValueTemplate::for_waiter(best, self.node(), context.sent_us / 1000),
                None => self.template_for_attempt(attempt, context),
            };
            let step_result =
                self.run_step(&mut guard, masters, (StepTarget::FreeKey, is_lock), Some(&template), false).await;
            if let Some(grant) = step_result.grant {
                if is_first {
                    let has_waiters = guard.state().registered.is_some() || !waiters.is_empty();
                    let registered = register_best_waiter(&mut guard, &waiters);
                    return Ok(AcquireScriptReply::Granted(grant, has_waiters.then_some(registered)));
                }
                let best = waiters.remove(0);
                if attempt.rank_input.may_queue {
                    insert_waiter(&mut waiters, requester);
                }
                let registered = register_best_waiter(&mut guard, &waiters);
                return Ok(AcquireScriptReply::HandedToWaiter(to_hand_over(&best, grant), registered, context.sent_us));
            }
            let holder = match step_result.votes.outcome() {
                VoteOutcome::Held(holder) => holder,
                VoteOutcome::Split(_) if retries < MAX_RETRIES => {
                    backoff(retries).await;
                    retries += 1;
                    continue;
                }
                VoteOutcome::Split(holder) => with_early_recheck(holder),
                VoteOutcome::Refused(line) if is_plain && line.starts_with("WRONGTYPE") => {
                    return Ok(AcquireScriptReply::NotSet);
                }
                _ => return Err(step_result.to_error(key)),
            };
            if let Some(repeat_template) = self.template_for_repeat(attempt, &holder) {
                match self.repeat_grant(&mut guard, masters, (attempt, &holder, repeat_template), &step_result).await? {
                    Some(repeated) => return Ok(repeated),
                    None if retries < MAX_RETRIES => {
                        retries += 1;
                        continue;
                    }
                    None => return Err(step_result.to_error(key)),
                }
            }
            if is_plain && !attempt.rank_input.may_queue {
                return Ok(AcquireScriptReply::NotSet);
            }
            let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
            let holder = to_held_lock(key, &holder.value, left, is_lock)?;
            let registered = attempt.rank_input.may_queue.then(|| {
                let state = guard.state();
                if state.registered.as_ref().is_none_or(|best| requester.offer.rank < best.offer.rank) {
                    state.registered = Some(requester);
                }
                state.registered.as_ref().map(|best| best.offer.call)
            });
            return Ok(AcquireScriptReply::Refused(holder, registered, context.sent_us));
        }
    }

    /// Returns the value to write for the caller if the key is free.
    fn template_for_attempt(&self, attempt: &AcquireAttempt, context: ScriptContext) -> ValueTemplate {
        match &attempt.form {
            ValueSpec::SetNx { value, lease } => ValueTemplate::literal(value, encode_plain_lease(*lease)),
            ValueSpec::Lock { owner, lease_ms, meta } => {
                let separator = char::from(FIELD_SEPARATOR);
                let (level, at_ms, node, call) =
                    (attempt.level.number(), context.sent_us / 1000, self.node(), attempt.call);
                let head = format!("{separator}{level}{separator}{at_ms}{separator}{node}:{call}{separator}");
                ValueTemplate::fenced(owner.as_bytes(), [head.as_bytes(), meta].concat(), *lease_ms)
            }
        }
    }

    /// Returns the value to write if the caller's owner already holds the lock, or `None` if another owner does.
    fn template_for_repeat(&self, attempt: &AcquireAttempt, holder: &HeldLock) -> Option<ValueTemplate> {
        let ValueSpec::Lock { owner, lease_ms, meta } = &attempt.form else { return None };
        let fields = LockValue::parse(&holder.value)?;
        if fields.owner != owner.as_bytes() || (fields.owner.is_empty() && fields.fence == Fence(0)) {
            return None;
        }
        // A provisional request only checks the holder. The final `acquire_all` step takes over holds from the owner's other calls.
        if **meta == *PROVISIONAL_META && !fields.is_claim {
            return Some(ValueTemplate::literal(&holder.value, encode_lease(&attempt.form)));
        }
        let is_same = fields.call_id_on_node(self.node()) == Some(attempt.call) && !fields.is_repeat;
        let marker = if is_same || fields.is_claim { "" } else { "+" };
        let (level, acquired_at_ms, node, call) =
            (attempt.level.number(), fields.acquired_at_ms, self.node(), attempt.call);
        let suffix =
            [format!("\x1f{level}\x1f{acquired_at_ms}\x1f{node}:{call}{marker}\x1f").as_bytes(), meta].concat();
        let template = ValueTemplate::fenced(owner.as_bytes(), suffix, *lease_ms);
        // A claim's fence was never returned to a client, so it is replaced by a new one.
        if fields.is_claim {
            Some(template)
        } else {
            Some(ValueTemplate::literal(&template.value(fields.fence.0), template.lease))
        }
    }

    /// Repeats a grant for its holder, with the same fence and a new lease. Returns `None` if the lock has changed in the meantime.
    async fn repeat_grant<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        (attempt, holder, repeat_template): (&AcquireAttempt, &HeldLock, ValueTemplate),
        step_result: &StepResult,
    ) -> Result<Option<AcquireScriptReply>, StoreError> {
        // A value on a minority is not a hold, and repeating it could give one hold two values. An undelivered value that is waiting to be
        // undone is not a hold either.
        let lacks_majority =
            step_result.votes.most_common_hold().is_none_or(|(_, count)| count < step_result.votes.majority());
        if (lacks_majority && !injected_bug("repeat-minority-value"))
            || self.quorum.is_undelivered(&guard.key, &holder.value)
        {
            return Err(step_result.to_error(&guard.key));
        }
        // Only a provisional request skips the write. Other calls rewrite even an unchanged value, because its lease may have expired since
        // the votes were cast.
        let is_read_only = matches!(&attempt.form, ValueSpec::Lock { meta, .. } if **meta == *PROVISIONAL_META)
            || (injected_bug("repeat-trusts-stale-votes") && repeat_template.value(0) == *holder.value);
        let value = if is_read_only && !repeat_template.needs_fence {
            holder.value.clone()
        } else {
            let replaced = self
                .run_step(guard, masters, (StepTarget::Value(&holder.value), true), Some(&repeat_template), true)
                .await;
            let Some(grant) = replaced.grant else {
                return match replaced.votes.outcome() {
                    VoteOutcome::Refused(line) => Err(StoreError::Refused(line)),
                    _ => Ok(None),
                };
            };
            grant.value
        };
        let fence = LockValue::parse(&value).ok_or_else(unexpected_reply)?.fence;
        Ok(Some(AcquireScriptReply::Repeated(Grant { fence, value }, holder.value.clone())))
    }

    /// The quorum variant of [`Store::release`].
    pub(crate) async fn release_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        (owner, fence): (Option<&[u8]>, Option<Fence>),
        offers: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<ReleaseScriptReply, StoreError> {
        let mut guard = self.quorum.lock_key(key).await?;
        let mut waiters = best_waiters(offers, guard.state().registered.as_ref(), context);
        let next = waiters.first().map(|best| ValueTemplate::for_waiter(best, self.node(), context.sent_us / 1000));
        let mut step_result = self.end_hold(&mut guard, masters, (owner, fence, is_rule_key), next.as_ref()).await;
        if fence.is_none()
            && let Some(remaining_fence) = unreleased_fence(&step_result, owner)
        {
            step_result =
                self.end_hold(&mut guard, masters, (owner, Some(remaining_fence), is_rule_key), next.as_ref()).await;
        }
        let votes = &step_result.votes;
        let [matched_count, other_hold_count, data_count] =
            [TargetState::Matched, TargetState::OtherHold, TargetState::Data]
                .map(|target_state| votes.count(|vote| vote.target_state == target_state));
        if votes.votes().count() < votes.majority() {
            return Err(step_result.to_error(key));
        }
        if data_count > 0 && matched_count == 0 {
            return Err(StoreError::NotALock(key.clone()));
        }
        let may_be_majority = |count: usize| count > 0 && count + votes.silent_count() >= votes.majority();
        let outcome = match () {
            () if may_be_majority(matched_count) => HoldOutcome::Applied,
            () if may_be_majority(other_hold_count) => HoldOutcome::HeldByAnother,
            () => HoldOutcome::NotHeld,
        };
        let mut result = ReleaseScriptReply {
            outcome,
            hand_over: None,
            registered: None,
            acquired_at_ms: None,
            forced_value: None,
            released_at_us: None,
        };
        if outcome == HoldOutcome::HeldByAnother {
            return Ok(result);
        }
        if outcome == HoldOutcome::Applied {
            let was_held = votes
                .votes()
                .find(|vote| vote.target_state == TargetState::Matched)
                .and_then(|vote| vote.previous.as_ref());
            let value = was_held.map(|held| &held.value);
            result.acquired_at_ms =
                value.and_then(|value| Some(LockValue::parse(value)?.acquired_at_ms)).filter(|at_ms| *at_ms > 1);
            result.forced_value = value.filter(|_| owner.is_none()).cloned();
        }
        let has_waiters = guard.state().registered.is_some() || !waiters.is_empty();
        if let Some(grant) = step_result.grant {
            result.hand_over = Some(to_hand_over(&waiters.remove(0), grant));
        }
        let registered = register_best_waiter(&mut guard, &waiters);
        result.registered = has_waiters.then_some(registered);
        Ok(result)
    }

    async fn end_hold<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        (owner, fence, is_rule_key): (Option<&[u8]>, Option<Fence>, bool),
        next: Option<&ValueTemplate>,
    ) -> StepResult {
        let target = StepTarget::Hold(HoldSelector { owner, fence, sender: (self.node(), self.max_fence()) });
        self.run_step(guard, masters, (target, is_rule_key), next, false).await
    }

    /// The quorum variant of [`Store::hand_over`].
    pub(crate) async fn hand_over_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        task: &HandOverTask,
        offers: &[OfferedWaiter],
        context: ScriptContext,
        is_rule_key: bool,
    ) -> Result<HandOverScriptReply, StoreError> {
        let is_lock = is_rule_key || offers.iter().any(|offer| matches!(offer.value_spec, ValueSpec::SetNx { .. }));
        let mut guard = self.quorum.lock_key(key).await?;
        let mut waiters = best_waiters(offers, guard.state().registered.as_ref(), context);
        let mut target = StepTarget::FreeKey;
        match task {
            HandOverTask::Check => {}
            HandOverTask::Undo(value) => target = StepTarget::Value(value),
            HandOverTask::Confirm { claim, offer } => {
                if let Some(confirmed) = self.confirm_claim(&mut guard, masters, (claim, offer), &waiters).await? {
                    return Ok(confirmed);
                }
            }
        }
        let next = waiters.first().map(|best| ValueTemplate::for_waiter(best, self.node(), context.sent_us / 1000));
        let mut step_result = self.run_step(&mut guard, masters, (target, is_lock), next.as_ref(), false).await;
        if step_result.grant.is_none()
            && matches!(task, HandOverTask::Undo(_))
            && step_result.votes.most_common_hold().is_none()
        {
            // The value to undo was already gone, so try the free key.
            step_result =
                self.run_step(&mut guard, masters, (StepTarget::FreeKey, is_lock), next.as_ref(), false).await;
        }
        if let Some(grant) = step_result.grant {
            let best = waiters.remove(0);
            let registered = register_best_waiter(&mut guard, &waiters);
            return Ok(HandOverScriptReply::HandedToWaiter(to_hand_over(&best, grant), registered));
        }
        let holder = match (next, step_result.votes.outcome()) {
            // There was no value to write, so only the current holder matters.
            (None, _) => step_result.votes.current_holder().map_err(|_| step_result.to_error(key))?,
            (Some(_), VoteOutcome::Held(holder)) => Some(holder),
            (Some(_), VoteOutcome::Split(holder)) => Some(with_early_recheck(holder)),
            _ => return Err(step_result.to_error(key)),
        };
        let registered = register_best_waiter(&mut guard, &waiters);
        let Some(holder) = holder else { return Ok(HandOverScriptReply::Free(registered)) };
        let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        Ok(HandOverScriptReply::StillHeld(to_held_lock(key, &holder.value, left, is_lock)?, registered))
    }

    /// Turns a claim into a grant for its waiter. Returns `None` if the claim no longer exists.
    async fn confirm_claim<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        (claim, offer): (&[u8], &OfferedWaiter),
        waiters: &[NodeWaiter],
    ) -> Result<Option<HandOverScriptReply>, StoreError> {
        let waiters = match waiters {
            [best, suffix @ ..] if best.offer.call == offer.call => suffix,
            all => all,
        };
        if let ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(expires_at_ms), .. } = offer.value_spec
            && expires_at_ms <= self.upstream_now_us() / 1000
        {
            return Ok(Some(HandOverScriptReply::Expired(register_best_waiter(guard, waiters))));
        }
        let value = confirmed_value(claim, &offer.value_spec).ok_or_else(unexpected_reply)?;
        let template = ValueTemplate::literal(&value, encode_lease(&offer.value_spec));
        let step_result = self.run_step(guard, masters, (StepTarget::Value(claim), true), Some(&template), true).await;
        if step_result.grant.is_none() {
            let has_majority = step_result.votes.votes().count() >= step_result.votes.majority();
            return if has_majority { Ok(None) } else { Err(step_result.to_error(&guard.key)) };
        }
        let fence = LockValue::parse(&value).map_or(Fence(0), |fields| fields.fence);
        Ok(Some(HandOverScriptReply::Confirmed(Grant { fence, value }, register_best_waiter(guard, waiters))))
    }
}
