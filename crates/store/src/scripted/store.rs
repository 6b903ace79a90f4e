//! The [`LockStore`] that runs one script per transition.

use super::arg_buffer::ArgBuffer;
use super::decode::{Decoder, not_a_lock_or_unexpected, parse_hold_outcome, parse_holder};
use super::encode::{Encoder, extend_args};
use super::runner::Runner;
use crate::companion::KeyLayout;
use crate::error::{Result, StoreError, unexpected_reply};
use crate::import::{ImportOutcome, ImportedLock};
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::scan::{LockPage, ScanRequest};
use crate::script::{self, Script};
use crate::transition::*;
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;
use lockgate_upstream::call::Caller;

/// Maximum number of calls in one batch. The script blocks the upstream for about 3 µs per call.
pub const MAX_BATCH_CALLS: usize = 64;

/// A script that can issue a fence is encoded only after [`Runner::bind_to_master`], because that may raise the fence floor.
pub(crate) struct ScriptedStore<'a, C> {
    pub layout: KeyLayout,
    pub encoder: &'a Encoder,
    pub decoder: &'a Decoder,
    pub runner: &'a Runner,
    pub caller: &'a C,
}

impl<C: Caller> LockStore for ScriptedStore<'_, C> {
    async fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt) -> Result<AcquireScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let (script, args) = self.encoder.acquire(input, attempt);
        let reply = self.run_with_queue(script, caller, input.key, &args).await?;
        self.decoder.acquire(&reply, input, attempt)
    }

    async fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<HandOverScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let replacement = self.runner.fences().replace_stale_confirm(task);
        let task = replacement.as_ref().unwrap_or(task);
        let confirmed = match task {
            HandOverTask::Confirm { claim, offer } => {
                Some(offer.value_spec.confirm_claim(claim).ok_or_else(unexpected_reply)?)
            }
            _ => None,
        };
        let args = self.encoder.hand_over(input, task, confirmed.as_ref().map_or(&[], |grant| &grant.value));
        let reply = self.run_with_queue(&script::HAND_OVER, caller, input.key, &args).await?;
        self.decoder.hand_over(&reply, input, confirmed)
    }

    async fn release(&self, input: &GrantInput<'_>, hold: HoldFilter<'_>) -> Result<ReleaseScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let args = self.encoder.release(input, hold);
        let reply = self.run_with_queue(&script::RELEASE, caller, input.key, &args).await?;
        self.decoder.release(&reply, input, hold.0.is_none())
    }

    /// Most of a lock's cost on the upstream is starting a script, reading the clock and writing the fence counter. A batch does these once.
    async fn run_batch(&self, calls: &[BatchScriptCall<'_>], context: ScriptContext) -> Result<BatchReplies> {
        let Some(first) = calls.first() else { return Ok(Vec::new()) };
        let caller = &self.runner.bind_to_master(self.caller, &first.key.name).await?;
        if calls.len() == 1 {
            let (script, args) = self.encoder.single_call(first, context);
            return Ok(vec![self.run_with_queue(script, caller, first.key, &args).await.map(ScriptReply::Raw)]);
        }
        let encoded = self.encoder.batch(&self.layout.fence_counter_key(first.key), calls, context);
        let encoded = encoded.to_slices();
        let (keys, args) = encoded.split_at(2 * calls.len() + 1);
        let check = |reply| self.runner.check_error_reply(reply).map(ScriptReply::Raw);
        match self.runner.run(&script::BATCH, caller, keys, args).await? {
            Reply::Array(replies) if replies.len() == calls.len() => Ok(replies.into_iter().map(check).collect()),
            _ => Err(unexpected_reply()),
        }
    }

    async fn acquire_all(&self, input: &AcquireAllInput<'_>) -> Result<AcquireAllReply> {
        let keys = input.keys;
        let Some(first) = keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        let caller = &self.runner.bind_to_master(self.caller, &first.name).await?;
        let mut names = ArgBuffer::new();
        keys.iter().for_each(|key| names.push_arg(&key.name));
        keys.iter().for_each(|key| names.push_arg(&self.layout.queue_key(key)));
        names.push_arg(&self.layout.fence_counter_key(first));
        let args = self.encoder.acquire_all(input);
        let reply = self.runner.run(&script::ACQUIRE_ALL, caller, &names.to_slices(), &args.to_slices()).await?;
        self.decoder.acquire_all(&reply, keys, input.value)
    }

    async fn extend(
        &self,
        key: &LockKey,
        hold: OwnedHold<'_>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome> {
        let args = extend_args(hold, lease_ms, is_rule_key);
        match self.runner.run(&script::EXTEND, self.caller, &[&key.name], &args.to_slices()).await? {
            Reply::Integer(code) => parse_hold_outcome(code),
            reply => Err(not_a_lock_or_unexpected(key, &reply)),
        }
    }

    async fn renew(&self, key: &LockKey, value: &[u8], lease_ms: u64) -> Result<bool> {
        let lease = lease_ms.to_string();
        let reply = self.runner.run(&script::RENEW, self.caller, &[&key.name], &[value, lease.as_bytes()]).await?;
        Ok(reply.integer()? == 1)
    }

    async fn transfer(
        &self,
        key: &LockKey,
        request: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>> {
        let caller = &self.runner.bind_to_master(self.caller, &key.name).await?;
        let (args, counter) = (self.encoder.transfer(request, is_rule_key), self.layout.fence_counter_key(key));
        let reply = self.runner.run(&script::TRANSFER, caller, &[&key.name, &counter], &args.to_slices()).await?;
        self.decoder.transfer(&reply, key)
    }

    async fn list_locks(&self, request: &ScanRequest<'_>) -> Result<LockPage> {
        request.scan_locks(self.caller).await
    }

    async fn read_holder(&self, key: &LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>> {
        let queue = (mode == ReadMode::ForUpdate).then(|| self.layout.queue_key(key));
        let (script, keys): (&Script, &[&[u8]]) = match &queue {
            Some(queue) => (&script::MAY_CHANGE, &[&key.name, queue]),
            None => (&script::LOOK, &[&key.name]),
        };
        let holder = parse_holder(&self.runner.run(script, self.caller, keys, &[]).await?)?;
        holder.map(|held| held.ensure_lock(key, is_rule_key)).transpose()
    }
}

impl<C: Caller> ScriptedStore<'_, C> {
    pub async fn probe_batch_permission(&self) -> Option<bool> {
        match self.runner.run(&script::MAY_BATCH, self.caller, &[], &[]).await {
            Ok(reply) => Some(reply == Reply::Integer(1)),
            Err(StoreError::Refused(error)) if error.kind().is_noperm() || error.line().starts_with("ERR") => {
                Some(false)
            }
            Err(_) => None,
        }
    }

    pub async fn undo(&self, key: &LockKey, value: &[u8], left_max_ms: Option<u64>) -> Result<bool> {
        let left_max = left_max_ms.map(|ms| ms.to_string()).unwrap_or_default();
        let reply = self.runner.run(&script::UNDO, self.caller, &[&key.name], &[value, left_max.as_bytes()]).await?;
        Ok(reply.integer()? == 1)
    }

    pub async fn import(&self, key: &LockKey, lock: &ImportedLock<'_>) -> Result<ImportOutcome> {
        let caller = &self.runner.bind_to_master(self.caller, &key.name).await?;
        let (args, counter) = (self.encoder.import(lock), self.layout.fence_counter_key(key));
        match self.runner.run(&script::IMPORT, caller, &[&key.name, &counter], &args.to_slices()).await?.integer()? {
            fence @ 0.. => Ok(ImportOutcome::Written(Fence(fence.unsigned_abs()))),
            -1 => Ok(ImportOutcome::KeyExists),
            -2 => Err(StoreError::refused(
                "ERR the fence is too far ahead of the upstream's clock; omit it to get a new one",
            )),
            _ => Err(unexpected_reply()),
        }
    }

    /// Runs a script whose keys are the lock, its fence counter and its queue.
    async fn run_with_queue(&self, script: &Script, caller: &C, key: &LockKey, args: &ArgBuffer) -> Result<Reply> {
        let (counter, queue) = (self.layout.fence_counter_key(key), self.layout.queue_key(key));
        self.runner.run(script, caller, &[&key.name, &counter, &queue], &args.to_slices()).await
    }
}
