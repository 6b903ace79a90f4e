//! Implements [`LockStore`] for a quorum of masters. Operations that need several rounds of voting have files of their own.

use futures_util::future::join_all;
use tokio::time::Instant;

use super::acquire_all::acquire_all;
use super::frozen::frozen_placeholder;
use super::round::{QuorumCaller, renewal_to_vote, reply_to_vote};
use super::votes::{HoldState, ToVote, Votes};
use super::write::{LockWrite, QuorumKey};
use crate::companion::KeyLayout;
use crate::error::{BoxedResult, Result, StoreError};
use crate::group::{HoldSelection, LockHolds};
use crate::lease::Lease;
use crate::lock_store::LockStore;
use crate::reply::{Reply, send};
use crate::scan::{LockScanPage, ScanRequest};
use crate::script::{self, Script, ScriptArgs};
use crate::scripted::encode::{extend_script_args, read_holder_script, renew_script_args};
use crate::transition::*;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;
use lockgate_core::value::{LockValue, NewValue, mode_of, owner_of};

#[allow(refining_impl_trait, reason = "these futures are large, so boxing them also keeps those of `Store` small")]
impl<'a> LockStore<'a> for &'a QuorumCaller {
    fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> BoxedResult<'a, AcquireScriptReply> {
        Box::pin(async move {
            if Lease::of(&attempt.value_spec).is_past_deadline(self.shared.fences.upstream_now_us() / 1000) {
                return Ok(AcquireScriptReply::NotSet);
            }
            let clock = &self.shared.turns.clock;
            clock.advance_to(input.context.sent_at_us);
            let arrival_us = clock.now_us();
            if let Some(refusal) = self.frozen_refusal(input, attempt).await? {
                return Ok(AcquireScriptReply::Refused(refusal, None, arrival_us));
            }
            QuorumKey::new(self, input.key)
                .await?
                .acquire(&self.without_frozen_waiters(input), attempt, arrival_us)
                .await
        })
    }

    fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> BoxedResult<'a, HandOverScriptReply> {
        Box::pin(async move {
            let freezes = &self.shared.freezes;
            let allowed = self.without_frozen_waiters(input);
            let replacement = match task {
                HandOverTask::Check if allowed.offered_waiters.is_empty() && freezes.is_frozen(input.key) => {
                    let best = input.offered_waiters.first().map(|waiter| waiter.call);
                    return Ok(HandOverScriptReply::StillHeld(frozen_placeholder(), best));
                }
                HandOverTask::Confirm { claim, offer } if freezes.holds_back(input.key, offer.priority) => {
                    Some(HandOverTask::Undo(claim.clone()))
                }
                _ => self.shared.fences.undo_task_for_stale_claim(task),
            };
            let task = replacement.as_ref().unwrap_or(task);
            QuorumKey::new(self, input.key).await?.hand_over(&allowed, task).await
        })
    }

    fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> BoxedResult<'a, ReleaseScriptReply> {
        Box::pin(async move {
            QuorumKey::new(self, input.key).await?.release(&self.without_frozen_waiters(input), hold).await
        })
    }

    fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> BoxedResult<'a, BatchReplies> {
        Box::pin(async move {
            let mut replies = Vec::with_capacity(calls.len());
            for call in calls {
                let input = call.to_grant_input(context);
                replies.push(match call.operation {
                    BatchOperation::Acquire(attempt) => {
                        self.acquire(&input, attempt).await.map(Box::new).map(ScriptReply::Acquire)
                    }
                    BatchOperation::Release(owner, fence) => {
                        self.release(&input, (owner, fence)).await.map(Box::new).map(ScriptReply::Release)
                    }
                });
            }
            Ok(replies)
        })
    }

    fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> BoxedResult<'a, AcquireAllReply> {
        Box::pin(async move {
            let mut locked = Vec::with_capacity(input.keys.len());
            for key in input.keys {
                locked.push(QuorumKey::new(self, key).await?);
            }
            acquire_all(&mut locked, input).await
        })
    }

    fn extend(self, mut input: ExtendLeaseInput<'a>) -> BoxedResult<'a, Extension> {
        Box::pin(async move {
            let mut locked = QuorumKey::new(self, input.key).await?;
            let mut hold = input.key.clone();
            loop {
                let had_seen_group = self.has_seen_group(input.key);
                // Always send a fence, so that a master that receives the request late cannot shorten a later hold of the same owner.
                if (input.fence.is_none() || had_seen_group)
                    && let Some(held) = self.read_hold_of(input.key, input.owner, input.is_rule_key).await?
                {
                    input.fence = input.fence.or(LockValue::parse(&held.value).map(|fields| fields.fence));
                    hold = input.key.for_value(&held.value).into_owned();
                }
                let outcome = locked
                    .set_lease(
                        &hold,
                        (&script::EXTEND, reply_to_vote),
                        extend_script_args(input, false),
                        input.lease_ms,
                    )
                    .await?;
                if outcome == HolderOutcome::Applied || had_seen_group || !self.has_seen_group(input.key) {
                    return Ok((outcome, (outcome == HolderOutcome::Applied).then_some(hold)));
                }
            }
        })
    }

    fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> BoxedResult<'a, bool> {
        Box::pin(async move {
            let mut locked = QuorumKey::new(self, key).await?;
            let args = renew_script_args(key, value, lease_ms);
            // Such a value may be on a majority, but its deletion is under way.
            if self.shared.unconfirmed_writes.values(key).iter().any(|unconfirmed| **unconfirmed == *value) {
                return Ok(false);
            }
            let outcome =
                locked.set_lease(&key.for_value(value), (&script::RENEW, renewal_to_vote), args, lease_ms).await?;
            Ok(outcome == HolderOutcome::Applied)
        })
    }

    fn transfer(self, input: LockTransferInput<'a>) -> BoxedResult<'a, Option<TransferredLock>> {
        Box::pin(async move {
            let LockTransferInput { key, is_rule_key, request } = input;
            let TransferRequest { from_owner, fence, to_owner, lease_ms, call_id, now_ms } = *request;
            let mut locked = QuorumKey::new(self, key).await?;
            let Some(holder) = self.read_hold_of(key, from_owner, is_rule_key).await? else { return Ok(None) };
            let fields = LockValue::parse(&holder.value);
            let is_holder = match &fields {
                Some(fields) => {
                    !fields.is_claim && fields.owner == from_owner && fence.is_none_or(|fence| fence == fields.fence)
                }
                None => *holder.value == *from_owner && fence.is_none(),
            };
            if !is_holder {
                return Ok(None);
            }
            if let Some(fields) = &fields {
                self.shared.fences.observe_fence(fields.fence.0, self.shared.fences.upstream_now_us());
            }
            let (level, meta) = fields.map(|fields| (fields.priority, fields.client_meta())).unwrap_or_default();
            let left_ms = lease_ms.or(holder.left_ms);
            let value = NewValue {
                meta,
                mode: mode_of(&holder.value),
                ..NewValue::new(to_owner, level, now_ms, locked.node(), call_id)
            };
            let result =
                locked.replace_value(&holder.value, &LockWrite::Fenced(value, Lease::from_remaining_ms(left_ms))).await;
            let Some(grant) = result.grant else { return Err(result.to_error(key)) };
            let previous_acquired_at_ms = fields.map(|fields| fields.acquired_at_ms).filter(|at_ms| *at_ms > 0);
            Ok(Some(TransferredLock { grant, left_ms, previous_acquired_at_ms }))
        })
    }

    /// Scans the masters one after another; the cursor encodes the current master's index. A lock is listed only for the earliest master
    /// on which it is read. Only the first master has data, so the keys of the others are all read.
    fn list_locks(self, request: &'a ScanRequest<'a>) -> BoxedResult<'a, LockScanPage> {
        Box::pin(async move {
            let count = self.masters.count() as u64;
            let index = request.args.cursor % count;
            let cursor = request.args.cursor / count;
            let (earlier, rest) = self.masters.callers.split_at(usize::try_from(index).unwrap_or_default());
            let (cursor, keys) = match request.scan_keys(&rest[0], cursor).await {
                // Skip an unreachable master: any lock that a majority has is also on another master.
                Err(StoreError::Call(_)) => Default::default(),
                page => page?,
            };
            // Only the first master has data.
            let keys = request.select_readable(keys, |selection| index > 0 || selection.as_string).await?;
            let reads = keys.into_iter().map(async |(selection, key)| {
                for master in earlier.iter().skip(usize::from(!selection.as_string)) {
                    if send(master, &[b"EXISTS", &key.name]).await.is_ok_and(|reply| reply == b":1\r\n") {
                        return Ok(None);
                    }
                }
                let held = self.read_holder(&key, ReadMode::Unconfirmed, true).await;
                request.keep_if_held(key, held)
            });
            let strings = join_all(reads).await.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>()?;
            let next_cursor = if cursor > 0 { cursor * count + index } else { (index + 1) % count };
            Ok(LockScanPage { next_cursor, strings, collections: Vec::new() })
        })
    }

    fn read_holds(self, key: &'a LockKey, _: HoldSelection) -> BoxedResult<'a, LockHolds> {
        Box::pin(async move {
            let mut read = self.list_holds(&key.lock()).await?;
            read.holds.retain(|hold| key.holder().is_none_or(|owner| owner == owner_of(&hold.value)));
            Ok(read)
        })
    }

    fn read_holder(self, key: &'a LockKey, mode: ReadMode, is_rule_key: bool) -> BoxedResult<'a, Option<HeldLock>> {
        Box::pin(async move {
            let (script, args) = self.read_script(key, mode);
            let (votes, _) = self.run_script(script, args, majority_agrees).await;
            self.note_groups(key, &votes);
            match votes.current_holder(key) {
                Ok(None) => Ok(None),
                Ok(Some(held)) if mode != ReadMode::Confirmed || votes.has_majority_holder() => {
                    held.ensure_is_lock(key, is_rule_key).map(Some)
                }
                Err(error) if mode != ReadMode::Confirmed => Err(error),
                _ => Err(StoreError::NoMajority(votes.no_majority_message(key))),
            }
        })
    }
}

impl QuorumCaller {
    /// The script that reads the holder of a lock, or the hold of a hold key.
    pub(super) fn read_script(&self, key: &LockKey, mode: ReadMode) -> (&'static Script, ScriptArgs) {
        match key.holder() {
            Some(_) => self.read_group_script(key, HoldSelection::OfHolder),
            None => read_holder_script(key, mode, KeyLayout::PerDatabase),
        }
    }
}

impl QuorumKey<'_> {
    /// Runs a script that sets the lease of `key`, a lock or a hold key, on all masters. Fails unless it is certain whether a majority set the lease in time.
    async fn set_lease(
        &mut self,
        key: &LockKey,
        (script, to_vote): (&'static Script, ToVote),
        mut args: ScriptArgs,
        lease_ms: u64,
    ) -> Result<HolderOutcome> {
        if key.holder().is_some() {
            self.quorum.group_args(key).append_to(&mut args, b"");
        }
        let started_at = Instant::now();
        let (votes, pending) = self.quorum.run_script_with(script, args, to_vote, majority_agrees).await;
        self.quorum.note_groups(key, &votes);
        let matched = votes.count_in_state(HoldState::Matched);
        if matched >= votes.majority_size() {
            // Copy the renewed lock to any master that lacks it, even if that master replies last.
            let is_missing = votes.iter().count() > matched;
            let has_lock = move |reply: &[u8]| {
                Reply::parse(reply).as_ref().and_then(to_vote).is_some_and(|vote| vote.hold_state == HoldState::Matched)
            };
            self.quorum.repair_if_inconsistent((key.clone(), Vec::new()), pending, has_lock, is_missing);
        } else {
            self.quorum.process_late_replies(&mut self.key_guard, pending, b"");
        }
        if votes.has_majority_in_state(HoldState::Data) {
            return Err(StoreError::NotALock(key.clone()));
        }
        if matched >= votes.majority_size() {
            let is_in_time = Lease::LockMs(lease_ms).has_time_left(started_at.elapsed(), 0);
            return if is_in_time { Ok(HolderOutcome::Applied) } else { Err(votes.to_error(key, true)) };
        }
        if votes.could_reach_majority(matched) || !votes.has_majority_voted() {
            return Err(votes.to_error(key, false));
        }
        Ok(if votes.count_in_state(HoldState::OtherHold) > 0 {
            HolderOutcome::HeldByAnother
        } else {
            HolderOutcome::NotHeld
        })
    }
}

/// Whether a majority of the masters gave the same reply to a lock script.
fn majority_agrees(votes: &Votes) -> bool {
    votes.count(|vote| vote.hold_state == HoldState::OtherHold && vote.previous_hold.is_none()) >= votes.majority_size()
        || votes.has_majority_in_state(HoldState::Matched)
        || votes.has_majority_in_state(HoldState::Free)
        || votes.has_majority_holder()
}
