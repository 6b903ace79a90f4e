//! The [`LockStore`] that runs one Lua script per lock operation.

use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};

use super::decode::{ScriptReplyDecoder, ended_value, error_for_non_lock_reply, parse_hold_outcome, parse_holder};
use super::encode::{KnownLockState, ScriptEncoder, extend_script_args, read_holder_script, renew_script_args};
use super::form::RequestForm;
use super::runner::{Access, ScriptRunner, SendConditions, abandoned_error};
use crate::error::{Result, StoreError};
use crate::freezes::NO_LEVEL;
use crate::group::{HoldSelection, LockHolds, asks_for_group_keys, shows_group};
use crate::lease_registry::Receipt;
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::scan::{LockScanPage, ScanRequest};
use crate::script::{self, Script, ScriptArgs};
use crate::transition::*;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::HandOverTask;
use lockgate_core::locks::ValueSpec;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::recovery::Release;
use lockgate_core::value::{mode_of, owner_of};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::MovePolicy;

/// Maximum number of lock calls in one batch script. The script blocks the upstream for about 3 µs per call.
pub const MAX_BATCH_CALLS: usize = 64;

/// Runs each lock operation as one Lua script. A script that can issue a fence is encoded only after the master has been identified,
/// because detecting a failover raises the fence floor.
pub(crate) struct ScriptedStore<'a> {
    pub encoder: &'a ScriptEncoder,
    pub decoder: &'a ScriptReplyDecoder,
    pub runner: &'a Arc<ScriptRunner>,
    pub caller: &'a LinkCaller,
}

impl<'a> LockStore<'a> for &'a ScriptedStore<'_> {
    async fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> Result<AcquireScriptReply> {
        if !attempt.value_spec.mode().is_exclusive() {
            self.runner.groups.insert(input.key);
        }
        let encode = |conditions: SendConditions, may_have_group| {
            conditions.ensure_not_abandoned(self.caller, input.key)?;
            let known = self.known_state(input, Some(&attempt.value_spec), may_have_group);
            let context = ScriptContext { min_trusted_fence: conditions.min_trusted_fence, ..input.context };
            Ok(self.encoder.encode_acquire(&GrantInput { context, ..*input }, attempt, known))
        };
        let access = self.access_for(candidates(input, Some(&attempt.value_spec)).map(|spec| (input.key, spec)));
        let (reply, receipt) = self.run_with_group_if_needed((input.key, access), encode).await?;
        let reply = self.decoder.decode_acquire(&reply?, input, attempt)?;
        self.runner.recorder(&receipt).acquire(input, attempt, &reply).map(|()| reply)
    }

    async fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> Result<HandOverScriptReply> {
        let mut confirmed = None;
        self.note_shared_waiters(input);
        let offer = if let HandOverTask::Confirm { offer, .. } = task { Some(&offer.value_spec) } else { None };
        let access = match task {
            HandOverTask::Undo(_) => Access::Grant,
            _ => self.access_for(candidates(input, offer).map(|spec| (input.key, spec))),
        };
        let encode = |_, may_have_group| {
            let args;
            (args, confirmed) =
                self.encoder.encode_hand_over(input, task, self.known_state(input, offer, may_have_group))?;
            Ok((&*script::HAND_OVER, args))
        };
        let (reply, receipt) = self.run_with_group_if_needed((input.key, access), encode).await?;
        let reply = self.decoder.decode_hand_over(&reply?, input, confirmed)?;
        self.runner.recorder(&receipt).hand_over(input, task, &reply).map(|()| reply)
    }

    async fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> Result<ReleaseScriptReply> {
        self.note_shared_waiters(input);
        let is_forced = hold.0.is_none();
        let mut forced_holds = Vec::new();
        if is_forced {
            forced_holds = Box::pin(self.list_holds_if_any(input.key)).await;
        }
        let access = if input.offered_waiters.is_empty() { Access::ExistingHold } else { Access::Grant };
        let mut had_group_keys = false;
        let encode = |_, may_have_group| {
            had_group_keys = may_have_group;
            Ok(self.encoder.encode_release(input, hold, self.known_state(input, None, may_have_group)))
        };
        let (reply, receipt) = self.run_with_group_if_needed((input.key, access), encode).await?;
        let raw = reply?;
        let mut reply = self.decoder.decode_release(&raw, input, is_forced)?;
        match ended_value(&raw).filter(|_| had_group_keys) {
            Some(value) if is_group_marker(value) => reply.ended_shared = forced_holds,
            Some(value) if !mode_of(value).is_exclusive() => reply.ended_shared.push(value.into()),
            _ => {}
        }
        self.runner.recorder(&receipt).release(input, &reply, ended_value(&raw)).map(|()| reply)
    }

    async fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> Result<BatchReplies> {
        let Some(first) = calls.first() else { return Ok(Vec::new()) };
        match RequestForm::choose(self.runner, self.caller, calls) {
            RequestForm::SetCommands(link, epoch) => self.run_set_commands(calls, link, epoch).await,
            RequestForm::OwnScript => Ok(vec![self.run_alone(first, context).await]),
            RequestForm::SharedScript => self.run_shared_script(calls, context).await,
        }
    }

    async fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> Result<AcquireAllReply> {
        let Some(first) = input.keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        let leases = &self.runner.leases;
        let mut is_guarded = false;
        let encode = |conditions: SendConditions| {
            conditions.ensure_not_abandoned(self.caller, first)?;
            // A guard can begin while the call waits for a recovery, and this script knows no guards. Its keys share a slot.
            is_guarded = leases.grant_stop(first).is_some();
            if is_guarded {
                return Err(CallError::Unavailable("a restart guard has begun".into()).into());
            }
            let args = self.encoder.encode_acquire_all(input, conditions.min_trusted_fence, &self.runner.freezes);
            Ok((&*script::ACQUIRE_ALL, args))
        };
        let outcome = self.runner.run_admitted(self.caller, (first, Access::GuardedGrant), encode).await;
        if is_guarded {
            return Ok(AcquireAllReply::Blocked { key_index: 0, is_provisional: false });
        }
        let (reply, receipt) = outcome?;
        let reply = self.decoder.decode_acquire_all(&reply?, input.keys, input.value)?;
        self.runner.recorder(&receipt).acquire_all(input, &reply).map(|()| reply)
    }

    async fn extend(self, input: ExtendLeaseInput<'a>) -> Result<Extension> {
        let encode = |conditions: SendConditions, may_have_group: bool| {
            conditions.ensure_not_abandoned(self.caller, input.key)?;
            let args = extend_script_args(input, true);
            let args = self.with_group_args(args, input.key, may_have_group.then_some(input.owner));
            Ok((&*script::EXTEND, args.with_only_first_key_needed()))
        };
        let (reply, receipt) = self.run_with_group_if_needed((input.key, Access::ExistingHold), encode).await?;
        match reply? {
            Reply::Text(value) => {
                self.runner.recorder(&receipt).extension(input.key, &value, input.lease_ms)?;
                Ok((HolderOutcome::Applied, Some(input.key.for_value(&value).into_owned())))
            }
            Reply::Integer(code) => Ok((parse_hold_outcome(code)?, None)),
            reply => Err(error_for_non_lock_reply(input.key, &reply)),
        }
    }

    async fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> Result<bool> {
        let group_owner = (!mode_of(value).is_exclusive()).then(|| owner_of(value));
        let encode =
            |_| Ok((&*script::RENEW, self.with_group_args(renew_script_args(key, value, lease_ms), key, group_owner)));
        let (reply, receipt) = self.runner.run_admitted(self.caller, (key, Access::ExistingHold), encode).await?;
        match reply?.as_integer()? {
            left_ms @ 1.. => {
                self.runner.recorder(&receipt).extension(key, value, left_ms.unsigned_abs()).map(|()| true)
            }
            left_ms => Ok(left_ms < 0),
        }
    }

    async fn transfer(self, input: LockTransferInput<'a>) -> Result<Option<TransferredLock>> {
        let giver = input.request.from_owner;
        let encode = |conditions: SendConditions, may_have_group: bool| {
            conditions.ensure_not_abandoned(self.caller, input.key)?;
            let args = self.encoder.encode_lock_transfer(input);
            Ok((&*script::TRANSFER, self.with_group_args(args, input.key, may_have_group.then_some(giver))))
        };
        let (reply, receipt) = self.run_with_group_if_needed((input.key, Access::Grant), encode).await?;
        let moved = self.decoder.decode_transfer(&reply?, input.key)?;
        if let Some(TransferredLock { grant, left_ms, .. }) = &moved {
            let recorder = self.runner.recorder(&receipt);
            recorder
                .end(&input.key.for_mode(mode_of(&grant.value), giver), Release::Fenced(Fence(grant.fence.0 - 1)))?;
            recorder.taken(&input.key.for_value(&grant.value), Ok(&grant.value), *left_ms)?;
        }
        Ok(moved)
    }

    async fn list_locks(self, request: &'a ScanRequest<'a>) -> Result<LockScanPage> {
        request.scan_locks(self.caller).await
    }

    async fn read_holds(self, key: &'a LockKey, selection: HoldSelection) -> Result<LockHolds> {
        self.wait_for_recovery(key).await?;
        let mut args = ScriptArgs::new(&[key.lock_name()], &[]);
        self.encoder.group_args(key).append_to(&mut args, &selection.to_options());
        args.move_policy = MovePolicy::FirstKeySuffices;
        let mut reply = self.runner.run(&script::READ_GROUP, self.caller, &args).await?;
        if asks_for_group_keys(&reply) {
            args.move_policy = MovePolicy::Wait;
            reply = self.runner.run(&script::READ_GROUP, self.caller, &args).await?;
        }
        LockHolds::parse(&reply)
    }

    async fn read_holder(self, key: &'a LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>> {
        if key.holder().is_some() {
            return Ok(Box::pin(self.read_holds(key, HoldSelection::OfHolder)).await?.into_hold());
        }
        self.wait_for_recovery(key).await?;
        let (script, args) = read_holder_script(key, mode, self.encoder.key_layout());
        let holder = parse_holder(&self.runner.run(script, self.caller, &args).await?)?;
        holder.map(|held| held.ensure_is_lock(key, is_rule_key)).transpose()
    }
}

impl ScriptedStore<'_> {
    /// Starting a script, reading the clock and writing the fence counter are most of a lock's cost on the upstream, and are done only once here.
    async fn run_shared_script(&self, calls: &[BatchScriptCall<'_>], context: ScriptContext) -> Result<BatchReplies> {
        let mut has_frozen_key = false;
        let mut abandoned = Vec::new();
        let encode = |conditions: SendConditions| {
            if conditions.was_held_back {
                abandoned = self.find_abandoned(calls);
                if !abandoned.is_empty() {
                    return Err(abandoned_error().into());
                }
            }
            // A freeze can begin while the batch waits for a recovery, and the batch script knows no freezes.
            has_frozen_key = calls.iter().any(|call| self.runner.may_be_frozen(call.key));
            if has_frozen_key {
                return Err(CallError::Unavailable("a key of the batch is frozen".into()).into());
            }
            let context = ScriptContext { min_trusted_fence: conditions.min_trusted_fence, ..context };
            Ok((&*script::BATCH, self.encoder.encode_batch(calls, context, &self.runner.leases)))
        };
        let access = self.access_for(calls.iter().filter_map(|call| match call.operation {
            BatchOperation::Acquire(attempt) => Some((call.key, &attempt.value_spec)),
            BatchOperation::Release(..) => None,
        }));
        let outcome = self.runner.run_admitted(self.caller, (calls[0].key, access), encode).await;
        if !abandoned.is_empty() {
            return Ok(self.run_batch_without(calls, &abandoned, context).await);
        }
        if has_frozen_key {
            return Ok(Box::pin(join_all(calls.iter().map(|call| self.run_alone(call, context)))).await);
        }
        let (reply, receipt) = outcome?;
        let mut replies = self.runner.split_batch_reply(reply, calls.len(), receipt)?;
        if replies.iter().any(has_met_group) {
            Box::pin(self.repeat_calls_on_groups(calls, context, &mut replies)).await;
        }
        Ok(replies)
    }

    /// Reading alone gives a node no reason to join the roster. A master that refuses to recover can still be read.
    async fn wait_for_recovery(&self, key: &LockKey) -> Result<()> {
        if self.runner.leases.is_in_use()
            && let Err(error @ StoreError::Call(_)) =
                Box::pin(self.runner.admit(self.caller, key.lock_name(), Access::ExistingHold)).await
        {
            return Err(error);
        }
        Ok(())
    }

    /// A restart guard acts as a freeze on a script that could grant a `LOCK.*` hold, to the `caller` or to a waiter.
    #[inline]
    fn known_state(&self, input: &GrantInput<'_>, caller: Option<&ValueSpec>, may_have_group: bool) -> KnownLockState {
        let leases = &self.runner.leases;
        let is_stopped = |spec: &ValueSpec| !spec.is_set_nx() || leases.may_guard_library_lock(input.key);
        let is_guarded = leases.may_be_guarded(input.key) && candidates(input, caller).any(is_stopped);
        let min_level = if is_guarded { NO_LEVEL } else { self.runner.freezes.min_level(input.key) };
        KnownLockState { min_level, may_have_group }
    }

    /// The access of a script that asks for these holds.
    #[inline]
    fn access_for<'b>(&self, mut holds: impl Iterator<Item = (&'b LockKey, &'b ValueSpec)>) -> Access {
        match holds.any(|(key, spec)| !spec.is_set_nx() || self.runner.leases.policy_of(key).is_guarded()) {
            true => Access::GuardedGrant,
            false => Access::Grant,
        }
    }

    /// Runs the script that `encode` returns, which is told whether `key` may have a group. If the script meets an unexpected
    /// group, it is encoded and run again.
    ///
    /// A lock that may have a group often has none. So in a stalled slot move a script first runs without the group's keys, if its
    /// policy allows that, and waits for them only when it has met a group.
    async fn run_with_group_if_needed(
        &self,
        (key, access): (&LockKey, Access),
        mut encode: impl FnMut(SendConditions, bool) -> Result<(&'static Script, ScriptArgs)>,
    ) -> Result<(Result<Reply>, Receipt)> {
        let mut may_have_group = self.runner.groups.contains(key);
        let mut needs_all_keys = false;
        loop {
            let encode = |conditions| {
                let (script, mut args) = encode(conditions, may_have_group)?;
                if needs_all_keys {
                    args.move_policy = MovePolicy::Wait;
                }
                Ok((script, args))
            };
            let (reply, receipt) = self.runner.run_admitted(self.caller, (key, access), encode).await?;
            if !may_have_group && reply.as_ref().is_ok_and(shows_group) {
                self.runner.groups.insert(key);
                may_have_group = true;
            } else if !needs_all_keys && reply.as_ref().is_ok_and(asks_for_group_keys) {
                needs_all_keys = true;
            } else {
                return Ok((reply, receipt));
            }
        }
    }

    /// `args`, followed by the group arguments for the hold of `group_owner` if there is one.
    fn with_group_args(&self, mut args: ScriptArgs, key: &LockKey, group_owner: Option<&[u8]>) -> ScriptArgs {
        if let Some(owner) = group_owner {
            self.encoder.group_args(&key.for_holder(owner)).append_to(&mut args, b"");
        }
        args
    }

    /// Without the group's keys, a script would give a shared or counted waiter claim after claim.
    fn note_shared_waiters(&self, input: &GrantInput<'_>) {
        if input.offered_waiters.iter().any(|offer| !offer.value_spec.mode().is_exclusive()) {
            self.runner.groups.insert(input.key);
        }
    }

    /// The values of the holds that a forced release is about to end. The release reports any failure.
    async fn list_holds_if_any(&self, key: &LockKey) -> Vec<Arc<[u8]>> {
        let lock = self.read_holder(key, ReadMode::Unconfirmed, true).await.ok().flatten();
        if !lock.is_some_and(|lock| is_group_marker(&lock.value)) {
            return Vec::new();
        }
        let holds = self.read_holds(key, HoldSelection::Some(HOLDERS_MAX)).await.unwrap_or_default().holds;
        holds.into_iter().map(|hold| hold.value).collect()
    }

    /// The indexes of the acquires that nobody waits for any more. A release is always sent.
    fn find_abandoned(&self, calls: &[BatchScriptCall<'_>]) -> Vec<usize> {
        let is_abandoned = |call: &BatchScriptCall<'_>| {
            matches!(call.operation, BatchOperation::Acquire(_)) && self.caller.check_abandoned(call.key)
        };
        (0..calls.len()).filter(|at| is_abandoned(&calls[*at])).collect()
    }

    /// Runs a batch without the calls at the ascending indexes `abandoned`, which fail as not sent.
    fn run_batch_without<'b>(
        &'b self,
        calls: &'b [BatchScriptCall<'b>],
        abandoned: &'b [usize],
        context: ScriptContext,
    ) -> LocalBoxFuture<'b, BatchReplies> {
        Box::pin(async move {
            let wanted: Vec<_> = (0..calls.len()).filter(|at| !abandoned.contains(at)).map(|at| calls[at]).collect();
            let replies = self.run_batch(&wanted, context).await;
            let mut replies = replies.unwrap_or_else(|error| wanted.iter().map(|_| Err(error.clone())).collect());
            for at in abandoned {
                replies.insert(*at, Err(abandoned_error().into()));
            }
            replies
        })
    }

    /// Repeats each call of a batch that has met a group. On one key, a session has either a single call in flight or only `SET NX` calls,
    /// so no repeated call is overtaken by a call that depends on it.
    async fn repeat_calls_on_groups(
        &self,
        calls: &[BatchScriptCall<'_>],
        context: ScriptContext,
        replies: &mut BatchReplies,
    ) {
        for (call, reply) in calls.iter().zip(replies).filter(|(_, reply)| has_met_group(reply)) {
            self.runner.groups.insert(call.key);
            *reply = self.run_alone(call, context).await;
        }
    }

    /// Runs one call of a batch with the script that knows freezes and groups.
    async fn run_alone(&self, call: &BatchScriptCall<'_>, context: ScriptContext) -> Result<ScriptReply> {
        let input = call.to_grant_input(context);
        match call.operation {
            BatchOperation::Acquire(attempt) => {
                self.acquire(&input, attempt).await.map(Box::new).map(ScriptReply::Acquire)
            }
            BatchOperation::Release(owner, fence) => {
                self.release(&input, (owner, fence)).await.map(Box::new).map(ScriptReply::Release)
            }
        }
    }
}

/// The values of those to whom a script may grant the lock: its `caller`, and the waiters that `input` offers.
#[inline]
fn candidates<'a>(input: &'a GrantInput<'_>, caller: Option<&'a ValueSpec>) -> impl Iterator<Item = &'a ValueSpec> {
    caller.into_iter().chain(input.offered_waiters.iter().map(|offer| &offer.value_spec))
}

#[inline]
fn has_met_group(reply: &Result<ScriptReply>) -> bool {
    matches!(reply, Ok(ScriptReply::Raw(reply, _)) if shows_group(reply))
}
