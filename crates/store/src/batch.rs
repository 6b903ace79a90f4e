//! Runs several non-waiting lock calls in one script (`lua/batch.lua`). Most of a lock's cost on the upstream is starting a script, reading
//! the clock and writing the fence counter, and a batch does these once.

use super::arg_buffer::ArgBuffer;
use super::reply::Reply;
use super::script::{self, Script};
use super::{AcquireAttempt, ScriptContext, Store, StoreError, unexpected_reply, write_rank_input, write_release_args};
use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::locks::ValueSpec;
use lockgate_upstream::call::Caller;

/// Maximum number of calls in one batch. The script blocks the upstream for about 3 µs per call.
pub const MAX_BATCH_CALLS: usize = 64;

/// One call in a batch. This node must have no waiter for its key.
#[derive(Debug, Clone, Copy)]
pub struct BatchScriptCall<'a> {
    pub key: &'a LockKey,
    /// Whether the key matches a lock rule.
    pub is_rule_key: bool,
    pub operation: BatchOperation<'a>,
}

/// The operation that a batched call performs.
#[derive(Debug, Clone, Copy)]
pub enum BatchOperation<'a> {
    /// `LOCK.ACQUIRE` or `SET NX` without waiting.
    Acquire(&'a AcquireAttempt),
    /// `LOCK.RELEASE` with the owner and an optional fence.
    Release(&'a [u8], Option<Fence>),
}

/// A script's reply to one call, to be parsed by [`Store::parse_acquire_reply`] or [`Store::parse_release_reply`].
#[derive(Debug)]
pub struct ScriptReply(pub Reply);

impl Store {
    /// Checks whether the user of `caller` may run a batch on arbitrary keys. Returns `None` if the upstream could not answer.
    pub async fn probe_batch_permission<C: Caller>(&self, caller: &C) -> Option<bool> {
        match self.run(&script::MAY_BATCH, caller, &[], &[]).await {
            Ok(reply) => Some(reply == Reply::Integer(1)),
            Err(StoreError::Refused(line)) if line.starts_with("NOPERM") || line.starts_with("ERR") => Some(false),
            Err(_) => None,
        }
    }

    /// Runs `steps` in order on one master and returns one reply per step. In a cluster, a batch must have only one step.
    ///
    /// # Errors
    /// Fails if the upstream rejects the whole script or does not reply.
    pub async fn run_batch<C: Caller>(
        &self,
        caller: &C,
        steps: &[BatchScriptCall<'_>],
        context: ScriptContext,
    ) -> Result<Vec<Result<ScriptReply, StoreError>>, StoreError> {
        let Some(first) = steps.first() else { return Ok(Vec::new()) };
        let caller = &self.bind_to_master(caller, &first.key.name).await?;
        if steps.len() == 1 {
            let (script, encoded) = self.encode_single_call(first, context);
            return Ok(vec![self.run_on_lock(script, caller, first.key, &encoded.to_slices()).await.map(ScriptReply)]);
        }
        let encoded = self.encode_batch(first.key, steps, context);
        let encoded = encoded.to_slices();
        let (keys, args) = encoded.split_at(2 * steps.len() + 1);
        match self.run(&script::BATCH, caller, keys, args).await? {
            Reply::Array(replies) if replies.len() == steps.len() => {
                Ok(replies.into_iter().map(|reply| self.check_error_reply(reply).map(ScriptReply)).collect())
            }
            _ => Err(unexpected_reply()),
        }
    }

    fn encode_single_call(&self, step: &BatchScriptCall<'_>, context: ScriptContext) -> (&'static Script, ArgBuffer) {
        match step.operation {
            BatchOperation::Acquire(attempt) => self.encode_acquire(attempt, &[], context, step.is_rule_key),
            BatchOperation::Release(owner, fence) => {
                (&script::RELEASE, self.encode_release(Some(owner), fence, &[], context, step.is_rule_key))
            }
        }
    }

    /// Encodes `KEYS` and then `ARGV` for `lua/batch.lua`.
    fn encode_batch(&self, first: &LockKey, steps: &[BatchScriptCall<'_>], context: ScriptContext) -> ArgBuffer {
        let mut encoded = ArgBuffer::for_batch(steps.len());
        steps.iter().for_each(|step| encoded.push_arg(&step.key.name));
        steps.iter().for_each(|step| encoded.append(super::companion::QUEUE_PREFIX).push_arg(&step.key.name));
        encoded.push_arg(&self.layout.fence_counter_key(first));
        self.write_common_args(&mut encoded, context);
        for step in steps {
            encoded.append(match step.operation {
                BatchOperation::Acquire(AcquireAttempt { form: ValueSpec::Lock { .. }, .. }) => b"A",
                BatchOperation::Acquire(AcquireAttempt { form: ValueSpec::SetNx { .. }, .. }) => b"S",
                BatchOperation::Release(..) => b"R",
            });
        }
        encoded.end_arg();
        for step in steps {
            if let BatchOperation::Acquire(attempt) = step.operation {
                write_rank_input(&mut encoded, attempt, step.is_rule_key);
            }
            encoded.append(b"\n");
        }
        encoded.end_arg();
        for step in steps {
            match step.operation {
                BatchOperation::Acquire(attempt) => self.write_value_and_lease(&mut encoded, attempt, context),
                BatchOperation::Release(owner, fence) => {
                    write_release_args(&mut encoded, Some(owner), fence, step.is_rule_key)
                }
            }
        }
        encoded
    }
}
