//! Encodes the arguments of the lock scripts. The header of each script in `lua/` lists them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::arg_buffer::ArgBuffer;
use crate::companion::QUEUE_PREFIX;
use crate::fences::FenceAllocator;
use crate::import::ImportedLock;
use crate::lease::Lease;
use crate::script::{self, Script};
use crate::transition::*;
use lockgate_core::domain::CallId;
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::rank::{self, RankParts};
use lockgate_core::locks::{HandOverTask, RankInput, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::{NewValue, write_grantor};

pub(crate) struct Encoder {
    node: Arc<str>,
    fences: Arc<FenceAllocator>,
    /// How long a queue key lives after its last change.
    queue_ttl_ms: AtomicU64,
}

impl Encoder {
    pub fn new(node: Arc<str>, fences: Arc<FenceAllocator>, queue_ttl_ms: u64) -> Encoder {
        Encoder { node, fences, queue_ttl_ms: AtomicU64::new(queue_ttl_ms) }
    }

    pub fn node(&self) -> &str {
        &self.node
    }

    pub fn queue_ttl_ms(&self) -> u64 {
        self.queue_ttl_ms.load(Ordering::Relaxed)
    }

    pub fn raise_queue_ttl(&self, queue_ttl_ms: u64) {
        self.queue_ttl_ms.fetch_max(queue_ttl_ms, Ordering::Relaxed);
    }

    pub fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt) -> (&'static Script, ArgBuffer) {
        let mut args = ArgBuffer::new();
        self.write_context(&mut args, input.context);
        self.write_value_and_lease(&mut args, attempt, input.context);
        let mut script: &'static Script = &script::ACQUIRE;
        if attempt.form.is_set_nx() {
            script = &script::SET_NX;
            args.end_arg();
        }
        write_rank_input(&mut args, attempt, input.is_rule_key);
        args.end_arg();
        args.push_offers(input.offers);
        (script, args)
    }

    /// `confirmed` is the value that replaces the claim if `task` confirms one.
    pub fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask, confirmed: &[u8]) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        self.write_context(&mut args, input.context);
        match task {
            HandOverTask::Check => (0..5).for_each(|_| args.end_arg()),
            HandOverTask::Undo(value) => [&b"back"[..], value, b"", b"", b""].iter().for_each(|arg| args.push_arg(arg)),
            HandOverTask::Confirm { claim, offer } => {
                [&b"confirm"[..], claim, confirmed].iter().for_each(|arg| args.push_arg(arg));
                args.append_lease(Lease::of(&offer.value_spec)).end_arg();
                args.append_call_id(offer.call).end_arg();
            }
        }
        args.push_offers(input.offers);
        args
    }

    pub fn release(&self, input: &GrantInput<'_>, hold: HoldFilter<'_>) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        self.write_context(&mut args, input.context);
        write_release_args(&mut args, hold, input.is_rule_key);
        args.push_offers(input.offers);
        args
    }

    /// Returns the script that runs `call` without a batch, and its arguments.
    pub fn single_call(&self, call: &BatchScriptCall<'_>, context: ScriptContext) -> (&'static Script, ArgBuffer) {
        let input = GrantInput { key: call.key, is_rule_key: call.is_rule_key, offers: &[], context };
        match call.operation {
            BatchOperation::Acquire(attempt) => self.acquire(&input, attempt),
            BatchOperation::Release(owner, fence) => (&script::RELEASE, self.release(&input, (Some(owner), fence))),
        }
    }

    /// Encodes `KEYS` and then `ARGV` for `lua/batch.lua`.
    pub fn batch(&self, counter_key: &[u8], calls: &[BatchScriptCall<'_>], context: ScriptContext) -> ArgBuffer {
        let mut encoded = ArgBuffer::for_batch(calls.len());
        calls.iter().for_each(|call| encoded.push_arg(&call.key.name));
        calls.iter().for_each(|call| encoded.append(QUEUE_PREFIX).push_arg(&call.key.name));
        encoded.push_arg(counter_key);
        self.write_context(&mut encoded, context);
        for call in calls {
            encoded.append(match call.operation {
                BatchOperation::Acquire(attempt) if attempt.form.is_set_nx() => b"S",
                BatchOperation::Acquire(_) => b"A",
                BatchOperation::Release(..) => b"R",
            });
        }
        encoded.end_arg();
        for call in calls {
            if let BatchOperation::Acquire(attempt) = call.operation {
                write_rank_input(&mut encoded, attempt, call.is_rule_key);
            }
            encoded.append(b"\n");
        }
        encoded.end_arg();
        for call in calls {
            match call.operation {
                BatchOperation::Acquire(attempt) => self.write_value_and_lease(&mut encoded, attempt, context),
                BatchOperation::Release(owner, fence) => {
                    write_release_args(&mut encoded, (Some(owner), fence), call.is_rule_key)
                }
            }
        }
        encoded
    }

    pub fn acquire_all(&self, AcquireAllInput { is_rule_key, value, lease_ms, .. }: &AcquireAllInput<'_>) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        args.append_number(self.fences.floor()).end_arg();
        args.push_arg(value.owner);
        args.append_number(*lease_ms).end_arg();
        args.append_with(|out| value.write_suffix(out)).end_arg();
        args.append_number(self.fences.ahead_us()).end_arg();
        is_rule_key.iter().for_each(|is_rule_key| args.append_flag(*is_rule_key).end_arg());
        args
    }

    pub fn transfer(&self, request: &TransferRequest<'_>, is_rule_key: bool) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        args.append_number(self.fences.floor()).end_arg();
        args.push_arg(request.from);
        args.append_optional(request.fence.map(|fence| fence.0)).end_arg();
        args.append_flag(is_rule_key).end_arg();
        args.push_arg(request.to);
        args.append_number(request.now_ms).end_arg();
        args.append_with(|out| write_grantor(&self.node, request.call, out)).end_arg();
        args.append_optional(request.lease_ms).end_arg();
        args.append_number(self.fences.ahead_us()).end_arg();
        args
    }

    pub fn import(&self, lock: &ImportedLock<'_>) -> ArgBuffer {
        let mut args = ArgBuffer::new();
        args.append_number(self.fences.floor()).end_arg();
        match *lock {
            ImportedLock::Plain { value, lease_ms } => {
                args.append_optional(lease_ms).end_arg();
                [b"none", value, b""].iter().for_each(|arg| args.push_arg(arg));
            }
            ImportedLock::Fenced { owner, fence, level, acquired_at_ms, meta, lease_ms } => {
                let value = NewValue::new(owner, level, acquired_at_ms, &self.node, CallId(0)).with_meta(meta);
                args.append_number(lease_ms).end_arg();
                args.append_optional(fence.map(|fence| fence.0)).end_arg();
                args.push_arg(owner);
                args.append_with(|out| value.write_suffix(out)).end_arg();
            }
        }
        args
    }

    /// Writes the leading arguments of every script that can grant a lock to a waiter: the fence floor and the context of `lua/turn.lua`.
    fn write_context(&self, args: &mut ArgBuffer, context: ScriptContext) {
        let ScriptContext { sent_us, known_until_us, stale_call, active_fence } = context;
        args.append_number(self.fences.floor()).end_arg();
        args.append_number(self.fences.ahead_us()).end_field().append(self.node.as_bytes()).end_field();
        args.append_number(sent_us).end_field().append_number(self.queue_ttl_ms()).end_field();
        args.append_number(known_until_us).end_field();
        if let Some(stale_call) = stale_call {
            args.append_call_id(stale_call);
        }
        let failover_floor = self.fences.failover_floor();
        let failover_floor = active_fence.map_or(failover_floor, |fence| failover_floor.min(fence.0));
        args.end_field().append_number(failover_floor).end_arg();
    }

    /// Writes the owner, lease and value suffix for `LOCK.*`, or the value and lease for `SET NX`.
    fn write_value_and_lease(&self, args: &mut ArgBuffer, attempt: &AcquireAttempt, context: ScriptContext) {
        match &attempt.form {
            ValueSpec::Lock { owner, lease_ms, .. } => {
                args.push_arg(owner.as_bytes());
                let lease_ms = if injected_bug("round-lease-to-seconds") { *lease_ms / 1000 * 1000 } else { *lease_ms };
                args.append_number(lease_ms).end_arg();
                args.append_with(|out| attempt.new_value(&self.node, context.sent_us / 1000).write_suffix(out));
            }
            ValueSpec::SetNx { value, lease } => {
                args.push_arg(value);
                args.append_lease(Lease::SetNx(*lease));
            }
        }
        args.end_arg();
    }
}

/// Encodes the arguments of `lua/extend.lua`.
pub(crate) fn extend_args((owner, fence): OwnedHold<'_>, lease_ms: u64, is_rule_key: bool) -> ArgBuffer {
    let mut args = ArgBuffer::new();
    args.push_arg(owner);
    args.append_optional(fence.map(|fence| fence.0)).end_arg();
    args.append_number(lease_ms).end_arg();
    args.append_flag(is_rule_key).end_arg();
    args
}

/// Encodes the caller's rank among the waiters; see `lua/ask.lua`.
fn write_rank_input(args: &mut ArgBuffer, attempt: &AcquireAttempt, is_rule_key: bool) {
    let RankInput { first_call, arrival_us, promote_after_us, may_queue, claim_ms } = attempt.rank_input;
    let RankParts { tier, bonus_us, below_critical } = rank::rank_parts(attempt.level, promote_after_us);
    args.append_optional(arrival_us).end_field().append_flag(is_rule_key || attempt.form.is_set_nx()).end_field();
    args.append_number(tier.into()).end_field().append_number(bonus_us).end_field();
    args.append_number(below_critical.into()).append_padded(first_call.0, rank::CALL_DIGITS);
    if may_queue {
        args.append_waiter(attempt.call, attempt.level, &attempt.form, claim_ms);
    }
}

/// Encodes the owner and the conditions of a release; see `lua/release.lua`.
fn write_release_args(args: &mut ArgBuffer, (owner, fence): HoldFilter<'_>, is_rule_key: bool) {
    args.push_arg(owner.unwrap_or_default());
    args.append_optional(fence.map(|fence| fence.0)).end_field();
    args.append_flag(is_rule_key).end_field().append_flag(owner.is_none()).end_arg();
}
