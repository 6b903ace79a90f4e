//! The [`LockStore`] that runs one Lua script per lock operation.

use super::decode::{ScriptReplyDecoder, error_for_non_lock_reply, parse_hold_outcome, parse_holder};
use super::encode::{ScriptEncoder, extend_script_args, read_holder_script, renew_script_args};
use super::runner::ScriptRunner;
use crate::any_caller::TypeErasedCaller;
use crate::error::Result;
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::scan::{LockScanPage, ScanRequest};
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
    pub encoder: &'a ScriptEncoder,
    pub decoder: &'a ScriptReplyDecoder,
    pub runner: &'a ScriptRunner,
    pub caller: &'a C,
}

impl<'a, C: Caller> LockStore<'a> for &'a ScriptedStore<'_, C> {
    async fn acquire(self, input: &'a GrantInput<'a>, attempt: &'a AcquireAttempt) -> Result<AcquireScriptReply> {
        let caller = &self.runner.pin_to_identified_master(self.caller, &input.key.name).await?;
        let (script, args) = self.encoder.encode_acquire(input, attempt);
        self.decoder.decode_acquire(&self.runner.run(script, caller, &args).await?, input, attempt)
    }

    async fn hand_over(self, input: &'a GrantInput<'a>, task: &'a HandOverTask) -> Result<HandOverScriptReply> {
        let caller = &self.runner.pin_to_identified_master(self.caller, &input.key.name).await?;
        let (args, confirmed) = self.encoder.encode_hand_over(input, task)?;
        self.decoder.decode_hand_over(&self.runner.run(&script::HAND_OVER, caller, &args).await?, input, confirmed)
    }

    async fn release(self, input: &'a GrantInput<'a>, hold: HoldFilter<'a>) -> Result<ReleaseScriptReply> {
        let caller = &self.runner.pin_to_identified_master(self.caller, &input.key.name).await?;
        let args = self.encoder.encode_release(input, hold);
        self.decoder.decode_release(&self.runner.run(&script::RELEASE, caller, &args).await?, input, hold.0.is_none())
    }

    /// Runs all `calls` in one script. Starting a script, reading the clock and writing the fence counter are most of a lock's cost on the
    /// upstream, and a batch does them only once.
    async fn run_batch(self, calls: &'a [BatchScriptCall<'a>], context: ScriptContext) -> Result<BatchReplies> {
        let Some(first) = calls.first() else { return Ok(Vec::new()) };
        let caller = &self.runner.pin_to_identified_master(self.caller, &first.key.name).await?;
        let (script, args) = self.encoder.encode_batch(calls, context);
        self.runner.split_batch_reply(self.runner.run(script, caller, &args).await, calls.len())
    }

    async fn acquire_all(self, input: &'a AcquireAllInput<'a>) -> Result<AcquireAllReply> {
        let Some(first) = input.keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        let caller = &self.runner.pin_to_identified_master(self.caller, &first.name).await?;
        let reply = self.runner.run(&script::ACQUIRE_ALL, caller, &self.encoder.encode_acquire_all(input)).await?;
        self.decoder.decode_acquire_all(&reply, input.keys, input.value)
    }

    async fn extend(self, input: ExtendLeaseInput<'a>) -> Result<HolderOutcome> {
        match self.runner.run(&script::EXTEND, self.caller, &extend_script_args(input)).await? {
            Reply::Integer(code) => parse_hold_outcome(code),
            reply => Err(error_for_non_lock_reply(input.key, &reply)),
        }
    }

    async fn renew(self, key: &'a LockKey, value: &'a [u8], lease_ms: u64) -> Result<bool> {
        Ok(self
            .runner
            .run(&script::RENEW, self.caller, &renew_script_args(key, value, lease_ms))
            .await?
            .as_integer()?
            == 1)
    }

    async fn transfer(self, input: LockTransferInput<'a>) -> Result<Option<TransferredLock>> {
        let caller = &self.runner.pin_to_identified_master(self.caller, &input.key.name).await?;
        let reply = self.runner.run(&script::TRANSFER, caller, &self.encoder.encode_lock_transfer(input)).await?;
        self.decoder.decode_transfer(&reply, input.key)
    }

    async fn list_locks(self, request: &'a ScanRequest<'a>) -> Result<LockScanPage> {
        request.scan_locks(TypeErasedCaller::new(self.caller.clone())).await
    }

    async fn read_holder(self, key: &'a LockKey, mode: ReadMode, is_rule_key: bool) -> Result<Option<HeldLock>> {
        let (script, args) = read_holder_script(key, mode, self.encoder.key_layout);
        let holder = parse_holder(&self.runner.run(script, self.caller, &args).await?)?;
        holder.map(|held| held.ensure_is_lock(key, is_rule_key)).transpose()
    }
}
