//! The [`LockStore`] that runs one Lua script per lock operation.

use std::borrow::Cow;
use std::sync::Arc;

use super::decode::{ScriptReplyDecoder, ended_value, error_for_non_lock_reply, parse_hold_outcome, parse_holder};
use super::encode::{ScriptEncoder, admission_options, extend_script_args, read_holder_script, renew_script_args};
use super::runner::ScriptRunner;
use crate::any_caller::TypeErasedCaller;
use crate::error::{Result, StoreError};
use crate::group::{HoldSelection, LockHolds, shows_group};
use crate::lease_registry::Receipt;
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::scan::{LockScanPage, ScanRequest};
use crate::script::{self, Form, Script, ScriptArgs};
use crate::transition::*;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::HandOverTask;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::value::{mode_of, owner_of};
use lockgate_upstream::call::Caller;

/// Maximum number of lock calls in one batch script. The script blocks the upstream for about 3 µs per call.
pub const MAX_BATCH_CALLS: usize = 64;

/// Runs each lock operation as one Lua script. A script that can issue a fence is encoded only after the master has been identified,
/// because detecting a failover raises the fence floor.
pub(crate) struct ScriptedStore<'a, C> {
    pub encoder: &'a ScriptEncoder,
    pub decoder: &'a ScriptReplyDecoder,
    pub runner: &'a ScriptRunner,
    pub caller: &'a C,
}

impl<'a, C: Caller> LockStore<'a> for &'a ScriptedStore<'_, C> {
    async fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> Result<AcquireScriptReply> {
        let is_set_nx = attempt.value_spec.is_set_nx();
        if !attempt.value_spec.mode().is_exclusive() {
            self.runner.groups.insert(input.key);
        }
        let encode = |min_fence, is_shared: bool| {
            let (script, mut args) = self.encoder.encode_acquire(&input.trusting_fences_from(min_fence), attempt);
            let is_shared = (is_shared || !attempt.value_spec.mode().is_exclusive()) && !is_set_nx;
            if is_shared {
                self.encoder
                    .group_args(&input.key.for_holder(attempt.value_spec.display_owner()))
                    .append_to(&mut args, b"");
            }
            Ok((script.in_form(self.form(input.key, is_shared)), args))
        };
        let (reply, receipt) = self.run_in_needed_form(input.key, encode).await?;
        let reply = self.decoder.decode_acquire(&reply?, input, attempt)?;
        self.runner.recorder(&receipt).acquire(input, attempt, &reply).map(|()| reply)
    }

    async fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> Result<HandOverScriptReply> {
        let mut confirmed = None;
        let (subject, owners_to_verify) = match task {
            HandOverTask::Undo(value) => (input.key.for_value(value), &[][..]),
            HandOverTask::Verify(owners) => (Cow::Borrowed(input.key), &owners[..]),
            HandOverTask::Check | HandOverTask::Confirm { .. } => (Cow::Borrowed(input.key), &[][..]),
        };
        self.note_shared_waiters(input);
        let encode = |_, is_shared| {
            let mut args;
            (args, confirmed) = self.encoder.encode_hand_over(input, task)?;
            if is_shared {
                self.encoder
                    .group_args(&subject)
                    .append_to(&mut args, &admission_options(input.offered_waiters, owners_to_verify));
            }
            Ok((script::HAND_OVER.in_form(self.form(input.key, is_shared)), args))
        };
        let (reply, receipt) = self.run_in_needed_form(input.key, encode).await?;
        let reply = self.decoder.decode_hand_over(&reply?, input, confirmed)?;
        self.runner.recorder(&receipt).hand_over(input, task, &reply).map(|()| reply)
    }

    async fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> Result<ReleaseScriptReply> {
        self.note_shared_waiters(input);
        let (mut may_have_group, is_forced) = (false, hold.0.is_none());
        let mut forced_holds = Vec::new();
        if is_forced {
            forced_holds = Box::pin(self.list_holds_if_any(input.key)).await;
        }
        let encode = |_, is_shared| {
            let mut args = self.encoder.encode_release(input, hold);
            may_have_group = is_shared;
            if is_shared {
                let subject = input.key.for_holder(hold.0.unwrap_or_default());
                self.encoder.group_args(&subject).append_to(&mut args, &admission_options(input.offered_waiters, &[]));
            }
            Ok((script::RELEASE.in_form(self.form(input.key, is_shared)), args))
        };
        let (reply, receipt) = self.run_in_needed_form(input.key, encode).await?;
        let raw = reply?;
        let mut reply = self.decoder.decode_release(&raw, input, is_forced)?;
        match ended_value(&raw).filter(|_| may_have_group) {
            Some(value) if is_group_marker(value) => reply.ended_shared = forced_holds,
            Some(value) if !mode_of(value).is_exclusive() => reply.ended_shared.push(value.into()),
            _ => {}
        }
        self.runner.recorder(&receipt).release(input, &reply).map(|()| reply)
    }

    /// Runs all `calls` in one script. Starting a script, reading the clock and writing the fence counter are most of a lock's cost on the
    /// upstream, and a batch does them only once.
    async fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> Result<BatchReplies> {
        let Some(first) = calls.first() else { return Ok(Vec::new()) };
        let encode = |min_fence| Ok(self.encoder.encode_batch(calls, trusting_fences_from(context, min_fence)));
        let (reply, receipt) = self.runner.run_admitted(self.caller, &first.key.name, encode).await?;
        let mut replies = self.runner.split_batch_reply(reply, calls.len(), receipt)?;
        if replies.iter().any(needs_shared_form) {
            Box::pin(self.repeat_calls_on_groups(calls, context, &mut replies)).await;
        }
        Ok(replies)
    }

    async fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> Result<AcquireAllReply> {
        let Some(first) = input.keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        // A hold that this node has a lease for is current. Without reclaim it knows no leases, and every hold keeps its fence.
        let leases = &self.runner.leases;
        let is_current = |key: &LockKey| leases.gate().is_none() || leases.ledger(key).has_lease(key);
        let encode = |min_fence| {
            let min_fence = |key: &LockKey| if min_fence == 0 || is_current(key) { 0 } else { min_fence };
            Ok((&*script::ACQUIRE_ALL, self.encoder.encode_acquire_all(input, min_fence)))
        };
        let (reply, receipt) = self.runner.run_admitted(self.caller, &first.name, encode).await?;
        let reply = self.decoder.decode_acquire_all(&reply?, input.keys, input.value)?;
        self.runner.recorder(&receipt).acquire_all(input, &reply).map(|()| reply)
    }

    async fn extend(self, input: ExtendLeaseInput<'a>) -> Result<Extension> {
        let encode = |_, is_shared| {
            let mut args = extend_script_args(input);
            args.push_flag(true);
            Ok(self.on_hold_of(is_shared, (input.key, input.owner), &script::EXTEND, args))
        };
        let (reply, receipt) = self.run_in_needed_form(input.key, encode).await?;
        match reply? {
            Reply::Text(value) => {
                self.runner.recorder(&receipt).lease(input.key, &value, input.lease_ms)?;
                Ok((HolderOutcome::Applied, Some(input.key.for_value(&value).into_owned())))
            }
            Reply::Integer(code) => Ok((parse_hold_outcome(code)?, None)),
            reply => Err(error_for_non_lock_reply(input.key, &reply)),
        }
    }

    async fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> Result<bool> {
        let (is_shared, hold) = (!mode_of(value).is_exclusive(), (key, owner_of(value)));
        let encode = |_| Ok(self.on_hold_of(is_shared, hold, &script::RENEW, renew_script_args(key, value, lease_ms)));
        let (reply, receipt) = self.runner.run_admitted(self.caller, key.lock_name(), encode).await?;
        if reply?.as_integer()? != 1 {
            return Ok(false);
        }
        self.runner.recorder(&receipt).renewal(key, value, lease_ms).map(|()| true)
    }

    async fn transfer(self, input: LockTransferInput<'a>) -> Result<Option<TransferredLock>> {
        let giver = (input.key, input.request.from_owner);
        let encode = |_, is_shared| {
            Ok(self.on_hold_of(is_shared, giver, &script::TRANSFER, self.encoder.encode_lock_transfer(input)))
        };
        let (reply, receipt) = self.run_in_needed_form(input.key, encode).await?;
        let moved = self.decoder.decode_transfer(&reply?, input.key)?;
        if let Some(TransferredLock { grant, left_ms: Some(left_ms), .. }) = &moved {
            if !mode_of(&grant.value).is_exclusive() {
                self.runner.recorder(&receipt).end(&input.key.for_holder(giver.1), Fence(grant.fence.0 - 1))?;
            }
            self.runner.recorder(&receipt).lease(input.key, &grant.value, *left_ms)?;
        }
        Ok(moved)
    }

    async fn list_locks(self, request: &'a ScanRequest<'a>) -> Result<LockScanPage> {
        request.scan_locks(TypeErasedCaller::new(self.caller.clone())).await
    }

    async fn read_holds(self, key: &'a LockKey, selection: HoldSelection) -> Result<LockHolds> {
        self.wait_for_recovery(key).await?;
        let mut args = ScriptArgs::new(&[key.lock_name()], &[]);
        self.encoder.group_args(key).append_to(&mut args, &selection.to_options());
        let script = self.runner.with_available_clock(&script::READ_GROUP, &mut args);
        LockHolds::parse(&self.runner.run(script, self.caller, &args).await?)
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

impl<C: Caller> ScriptedStore<'_, C> {
    /// Reading alone gives a node no reason to join the roster. A master that refuses to recover can still be read.
    async fn wait_for_recovery(&self, key: &LockKey) -> Result<()> {
        if self.runner.leases.is_in_use()
            && let Err(error @ StoreError::Call(_)) = Box::pin(self.runner.admit(self.caller, key.lock_name())).await
        {
            return Err(error);
        }
        Ok(())
    }

    #[inline]
    fn form(&self, key: &LockKey, is_shared: bool) -> Form {
        Form { is_frozen: self.runner.freezes.is_frozen(key), is_shared }
    }

    /// Runs the script that `encode` returns: in its shared form if `key` is known to need that, or turns out to.
    async fn run_in_needed_form(
        &self,
        key: &LockKey,
        mut encode: impl FnMut(u64, bool) -> Result<(&'static Script, ScriptArgs)>,
    ) -> Result<(Result<Reply>, Receipt)> {
        let mut is_shared = self.runner.groups.contains(key);
        loop {
            let (reply, receipt) =
                self.runner.run_admitted(self.caller, &key.name, |min_fence| encode(min_fence, is_shared)).await?;
            if is_shared || !reply.as_ref().is_ok_and(shows_group) {
                return Ok((reply, receipt));
            }
            self.runner.groups.insert(key);
            is_shared = true;
        }
    }

    /// `script` with `args`, or else its shared form, which acts on the hold of `owner`.
    fn on_hold_of(
        &self,
        is_shared: bool,
        (key, owner): (&LockKey, &[u8]),
        script: &'static Script,
        mut args: ScriptArgs,
    ) -> (&'static Script, ScriptArgs) {
        if !is_shared {
            return (script, args);
        }
        self.encoder.group_args(&key.for_holder(owner)).append_to(&mut args, b"");
        (script.shared(), args)
    }

    /// The plain form would give a shared or counted waiter claim after claim.
    fn note_shared_waiters(&self, input: &GrantInput<'_>) {
        if input.offered_waiters.iter().any(|offer| !offer.value_spec.mode().is_exclusive()) {
            self.runner.groups.insert(input.key);
        }
    }

    /// The values of the holds that a forced release is about to end. The release reports any failure.
    async fn list_holds_if_any(&self, key: &LockKey) -> Vec<Arc<[u8]>> {
        let lock = self.read_holder(key, ReadMode::Plain, true).await.ok().flatten();
        if !lock.is_some_and(|lock| is_group_marker(&lock.value)) {
            return Vec::new();
        }
        let holds = self.read_holds(key, HoldSelection::Some(HOLDERS_MAX)).await.unwrap_or_default().holds;
        holds.into_iter().map(|hold| hold.value).collect()
    }

    /// Runs each call of a batch again that has met a group. A session has only one call in flight on a key, so none is overtaken.
    async fn repeat_calls_on_groups(
        &self,
        calls: &[BatchScriptCall<'_>],
        context: ScriptContext,
        replies: &mut BatchReplies,
    ) {
        for (call, reply) in calls.iter().zip(replies).filter(|(_, reply)| needs_shared_form(reply)) {
            self.runner.groups.insert(call.key);
            let input = call.to_grant_input(context);
            *reply = match call.operation {
                BatchOperation::Acquire(attempt) => {
                    self.acquire(&input, attempt).await.map(Box::new).map(ScriptReply::Acquire)
                }
                BatchOperation::Release(owner, fence) => {
                    self.release(&input, (owner, fence)).await.map(Box::new).map(ScriptReply::Release)
                }
            };
        }
    }
}

#[inline]
fn needs_shared_form(reply: &Result<ScriptReply>) -> bool {
    matches!(reply, Ok(ScriptReply::Raw(reply, _)) if shows_group(reply))
}

impl GrantInput<'_> {
    fn trusting_fences_from(self, min_fence: u64) -> Self {
        GrantInput { context: trusting_fences_from(self.context, min_fence), ..self }
    }
}

/// Lets a holder keep a fence from `min_fence` on, or the fence of the hold that this node knows to be current.
fn trusting_fences_from(context: ScriptContext, min_fence: u64) -> ScriptContext {
    let fence = context.current_hold_fence.map_or(min_fence, |fence| min_fence.min(fence.0));
    ScriptContext { current_hold_fence: Some(Fence(fence)), ..context }
}
