//! The [`LockStore`] that runs one Lua script per lock operation.

use super::decode::{Decoder, not_a_lock_or_unexpected, parse_hold_outcome, parse_holder};
use super::encode::{Encoder, extend_args, read_script, renew_args};
use super::runner::Runner;
use crate::any_caller::AnyCaller;
use crate::error::Result;
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::scan::{LockPage, ScanRequest};
use crate::script;
use crate::transition::*;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::HandOverTask;
use lockgate_upstream::call::Caller;

/// Maximum number of lock calls in one batch script. The script blocks the upstream for about 3 µs per call.
pub const MAX_BATCH_CALLS: usize = 64;

/// Runs each lock operation as one Lua script. A script that can issue a fence is encoded only after the master has been identified,
/// because detecting a failover raises the fence floor.
pub(crate) struct ScriptedStore<'a, C> {
    pub encoder: &'a Encoder,
    pub decoder: &'a Decoder,
    pub runner: &'a Runner,
    pub caller: &'a C,
}

impl<'a, C: Caller> LockStore<'a> for &'a ScriptedStore<'_, C> {
    async fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> Result<AcquireScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let (script, args) = self.encoder.acquire(input, attempt);
        self.decoder.acquire(&self.runner.run(script, caller, &args).await?, input, attempt)
    }

    async fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> Result<HandOverScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let (args, confirmed) = self.encoder.hand_over(input, task)?;
        self.decoder.hand_over(&self.runner.run(&script::HAND_OVER, caller, &args).await?, input, confirmed)
    }

    async fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> Result<ReleaseScriptReply> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let args = self.encoder.release(input, hold);
        self.decoder.release(&self.runner.run(&script::RELEASE, caller, &args).await?, input, hold.0.is_none())
    }

    /// Runs all `calls` in one script. Starting a script, reading the clock and writing the fence counter are most of a lock's cost on the
    /// upstream, and a batch does them only once.
    async fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> Result<BatchReplies> {
        let Some(first) = calls.first() else { return Ok(Vec::new()) };
        let caller = &self.runner.bind_to_master(self.caller, &first.key.name).await?;
        let (script, args) = self.encoder.batch(calls, context);
        self.runner.split_batch_reply(self.runner.run(script, caller, &args).await, calls.len())
    }

    async fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> Result<AcquireAllReply> {
        let Some(first) = input.keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        let caller = &self.runner.bind_to_master(self.caller, &first.name).await?;
        let reply = self.runner.run(&script::ACQUIRE_ALL, caller, &self.encoder.acquire_all(input)).await?;
        self.decoder.acquire_all(&reply, input.keys, input.value)
    }

    async fn extend(self, input: ExtendInput<'a>) -> Result<HoldOutcome> {
        match self.runner.run(&script::EXTEND, self.caller, &extend_args(input)).await? {
            Reply::Integer(code) => parse_hold_outcome(code),
            reply => Err(not_a_lock_or_unexpected(input.key, &reply)),
        }
    }

    async fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> Result<bool> {
        Ok(self.runner.run(&script::RENEW, self.caller, &renew_args(key, value, lease_ms)).await?.integer()? == 1)
    }

    async fn transfer(self, input: TransferInput<'a>) -> Result<Option<TransferredLock>> {
        let caller = &self.runner.bind_to_master(self.caller, &input.key.name).await?;
        let reply = self.runner.run(&script::TRANSFER, caller, &self.encoder.transfer(input)).await?;
        self.decoder.transfer(&reply, input.key)
    }

    async fn list_locks(self, request: &'a ScanRequest<'a>) -> Result<LockPage> {
        request.scan_locks(AnyCaller::new(self.caller.clone())).await
    }

    async fn read_holder(self, key: &'a LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>> {
        let (script, args) = read_script(key, mode, self.encoder.layout);
        let holder = parse_holder(&self.runner.run(script, self.caller, &args).await?)?;
        holder.map(|held| held.ensure_lock(key, is_rule_key)).transpose()
    }
}
