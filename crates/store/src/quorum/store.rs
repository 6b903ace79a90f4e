//! The [`LockStore`] of a quorum. The transitions that need several steps have files of their own.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::acquire_all::acquire_all;
use super::round::Quorum;
use super::votes::{TargetState, Votes};
use super::write::{LockedKey, Write};
use crate::companion;
use crate::error::{Result, StoreError};
use crate::lease::Lease;
use crate::lock_store::LockStore;
use crate::reply::send;
use crate::scan::{LockPage, ScanRequest};
use crate::script::{self, Script};
use crate::scripted::extend_args;
use crate::transition::*;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;
use lockgate_core::testing::injected_bug;
use lockgate_core::value::{LockValue, NewValue};
use lockgate_upstream::call::Caller;

pub(crate) struct QuorumStore<'a, C> {
    pub quorum: &'a Arc<Quorum>,
    pub masters: &'a [C],
}

impl<C: Caller> LockStore for QuorumStore<'_, C> {
    async fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt) -> Result<AcquireScriptReply> {
        if Lease::of(&attempt.form).has_passed(self.quorum.fences.upstream_now_us() / 1000) {
            return Ok(AcquireScriptReply::NotSet);
        }
        self.lock(input.key).await?.acquire(input, attempt).await
    }

    async fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<HandOverScriptReply> {
        let replacement = self.quorum.fences.replace_stale_confirm(task);
        let task = replacement.as_ref().unwrap_or(task);
        self.lock(input.key).await?.hand_over(input, task).await
    }

    async fn release(&self, input: &GrantInput<'_>, hold: HoldFilter<'_>) -> Result<ReleaseScriptReply> {
        self.lock(input.key).await?.release(input, hold).await
    }

    async fn run_batch(&self, calls: &[BatchScriptCall<'_>], context: ScriptContext) -> Result<BatchReplies> {
        let mut replies = Vec::with_capacity(calls.len());
        for &BatchScriptCall { key, is_rule_key, operation } in calls {
            let input = GrantInput { key, is_rule_key, offers: &[], context };
            replies.push(match operation {
                BatchOperation::Acquire(attempt) => {
                    self.acquire(&input, attempt).await.map(Box::new).map(ScriptReply::Acquire)
                }
                BatchOperation::Release(owner, fence) => {
                    self.release(&input, (Some(owner), fence)).await.map(Box::new).map(ScriptReply::Release)
                }
            });
        }
        Ok(replies)
    }

    async fn acquire_all(&self, input: &AcquireAllInput<'_>) -> Result<AcquireAllReply> {
        let mut locked = Vec::with_capacity(input.keys.len());
        for key in input.keys {
            locked.push(self.lock(key).await?);
        }
        acquire_all(&mut locked, input).await
    }

    async fn extend(
        &self,
        key: &LockKey,
        (owner, mut fence): OwnedHold<'_>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome> {
        let mut locked = self.lock(key).await?;
        // Always send a fence, so that a master that receives the request late cannot shorten a later hold of the same owner.
        if fence.is_none() {
            let held = self.read_holder(key, ReadMode::Plain, is_rule_key).await?;
            fence = held.and_then(|held| Some(LockValue::parse(&held.value)?.fence));
        }
        let args = extend_args((owner, fence), lease_ms, is_rule_key);
        locked.set_lease(&script::EXTEND, &args.to_slices(), lease_ms).await
    }

    async fn renew(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<bool> {
        let (mut locked, lease) = (self.lock(key).await?, lease_ms.to_string());
        let outcome = locked.set_lease(&script::RENEW, &[value, lease.as_bytes()], lease_ms).await?;
        Ok(outcome == HoldOutcome::Applied)
    }

    async fn transfer(
        &self,
        key: &LockKey,
        request: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>> {
        let TransferRequest { from, fence, to, lease_ms, call, now_ms } = *request;
        let mut locked = self.lock(key).await?;
        let Some(holder) = self.read_holder(key, ReadMode::Plain, is_rule_key).await? else { return Ok(None) };
        let fields = LockValue::parse(&holder.value);
        let is_holder = match &fields {
            Some(fields) => !fields.is_claim && fields.owner == from && fence.is_none_or(|fence| fence == fields.fence),
            None => *holder.value == *from && fence.is_none(),
        };
        if !is_holder {
            return Ok(None);
        }
        if let Some(fields) = &fields {
            self.quorum.fences.observe_fence(fields.fence.0, self.quorum.fences.upstream_now_us());
        }
        let (level, meta) = fields.map(|fields| (fields.level, fields.meta)).unwrap_or_default();
        let left_ms = lease_ms.or(holder.left_ms);
        let next = Write::Fenced(
            NewValue::new(to, level, now_ms, locked.node(), call).with_meta(meta),
            Lease::remaining(left_ms),
        );
        let result = locked.replace(&holder.value, &next).await;
        let Some(grant) = result.grant else { return Err(result.to_error(key)) };
        let previous_acquired_at_ms = fields.map(|fields| fields.acquired_at_ms).filter(|at_ms| *at_ms > 0);
        Ok(Some(TransferredLock { grant, left_ms, previous_acquired_at_ms }))
    }

    /// The masters are scanned in order, with the index encoded in the cursor. Each lock is listed with the first master that has it.
    async fn list_locks(&self, request: &ScanRequest<'_>) -> Result<LockPage> {
        let count = self.masters.len() as u64;
        let (index, cursor) = (request.args.cursor % count, request.args.cursor / count);
        let (earlier, rest) = self.masters.split_at(usize::try_from(index).unwrap_or_default());
        let (cursor, keys) = match request.scan_keys(&rest[0], cursor).await {
            // Skip an unreachable master: a lock with a majority is also on another one.
            Err(StoreError::Call(_)) => Default::default(),
            page => page?,
        };
        let reads = keys.into_iter().map(async |key| {
            for master in earlier {
                if send(master, &[b"EXISTS", &key.name]).await.is_ok_and(|reply| reply == b":1\r\n") {
                    return Ok(None);
                }
            }
            let held = self.read_holder(&key, ReadMode::Plain, (request.is_rule_key)(&key)).await;
            request.select(key, held)
        });
        let locks = join_all(reads).await.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>()?;
        let cursor = match String::from_utf8_lossy(&cursor).parse::<u64>() {
            Ok(cursor @ 1..) => cursor * count + index,
            _ => (index + 1) % count,
        };
        Ok((cursor.to_string().into_bytes(), locks))
    }

    async fn read_holder(&self, key: &LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>> {
        let queue = companion::queue_key(key);
        let (script, keys): (&'static Script, &[&[u8]]) = match mode {
            ReadMode::ForUpdate => (&script::MAY_CHANGE, &[&key.name, &queue]),
            ReadMode::Plain | ReadMode::Confirmed => (&script::LOOK, &[&key.name]),
        };
        let (votes, _) = self.quorum.run_script(self.masters, script, (keys, &[]), majority_agrees).await;
        match votes.current_holder(key) {
            Ok(None) => Ok(None),
            Ok(Some(held)) if mode != ReadMode::Confirmed || votes.has_majority_holder() => {
                held.ensure_lock(key, is_rule_key).map(Some)
            }
            Err(error) if mode != ReadMode::Confirmed => Err(error),
            _ => Err(StoreError::NoMajority(votes.no_majority_message(key))),
        }
    }
}

impl<'a, C: Caller> QuorumStore<'a, C> {
    async fn lock(&self, key: &LockKey) -> Result<LockedKey<'a, C>> {
        LockedKey::new(self.quorum, self.masters, key).await
    }
}

impl<C: Caller> LockedKey<'_, C> {
    /// Runs a script that sets the lease of a hold. Fails if it is unknown whether a majority did so in time.
    async fn set_lease(&mut self, script: &'static Script, args: &[&[u8]], lease_ms: u64) -> Result<HoldOutcome> {
        let (started_at, key) = (Instant::now(), &self.guard.key.clone());
        let (votes, pending) =
            self.quorum.run_script(self.masters, script, (&[&key.name], args), majority_agrees).await;
        let matched = votes.count_in(TargetState::Matched);
        if matched >= votes.majority() {
            // Copy the renewed lock to any master that lacks it, even if that master replies last.
            let is_missing = votes.votes().count() > matched;
            self.quorum.repair_if_inconsistent(self.masters, key.clone(), pending, (b":1\r\n".to_vec(), is_missing));
        } else {
            self.quorum.process_late_replies(&mut self.guard, self.masters, pending, b"");
        }
        if votes.has_majority_in(TargetState::Data) {
            return Err(StoreError::NotALock(key.clone()));
        }
        let miscounted =
            if injected_bug("extend-succeeds-on-minority") { votes.count_in(TargetState::Free) } else { 0 };
        if matched + miscounted >= votes.majority() {
            let is_in_time = Lease::LockMs(lease_ms).is_valid(started_at.elapsed(), 0);
            return if is_in_time { Ok(HoldOutcome::Applied) } else { Err(votes.to_error(key, true)) };
        }
        if votes.may_be_majority(matched) || !votes.has_enough_votes() {
            return Err(votes.to_error(key, false));
        }
        Ok(if votes.count_in(TargetState::OtherHold) > 0 { HoldOutcome::HeldByAnother } else { HoldOutcome::NotHeld })
    }
}

/// Whether a majority gave the same reply to a single-master script.
fn majority_agrees(votes: &Votes) -> bool {
    votes.count(|vote| vote.target_state == TargetState::OtherHold && vote.previous.is_none()) >= votes.majority()
        || votes.has_majority_in(TargetState::Matched)
        || votes.has_majority_in(TargetState::Free)
        || votes.has_majority_holder()
}
