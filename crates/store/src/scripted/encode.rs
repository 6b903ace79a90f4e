//! Encodes the keys and arguments of the lock scripts. The header of each script in `lua/` lists them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::companion::{KeyLayout, QUEUE_PREFIX};
use crate::error::{Result, unexpected_reply};
use crate::fences::FenceAllocator;
use crate::import::ImportedLock;
use crate::lease::Lease;
use crate::script::{self, Fields, Script, ScriptArgs};
use crate::transition::*;
use lockgate_core::domain::{CallId, LockKey, PriorityLevel};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::rank::{self, RankParts};
use lockgate_core::locks::{Grant, HandOverTask, OfferedWaiter, RankInput, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::{NewValue, write_grantor};

/// Initial buffer size for each call of a batch, and for each key of a multi-key acquire.
const BYTES_PER_CALL: usize = 256;

pub(crate) struct Encoder {
    pub node: Arc<str>,
    pub fences: Arc<FenceAllocator>,
    pub layout: KeyLayout,
    /// The TTL of a wait queue key, which restarts whenever the queue changes.
    pub queue_ttl_ms: AtomicU64,
}

impl Encoder {
    pub fn acquire(&self, input: &GrantInput<'_>, attempt: &AcquireAttempt) -> (&'static Script, ScriptArgs) {
        let mut args = self.begin_grant_script(input);
        self.push_value_and_lease(&mut args, attempt, input.context);
        let mut script: &'static Script = &script::ACQUIRE;
        if attempt.form.is_set_nx() {
            script = &script::SET_NX;
            args.push(b"");
        }
        args.push_with(|out| write_rank_input(out, attempt, input.is_rule_key));
        push_offers(&mut args, input.offers);
        (script, args)
    }

    /// Encodes the arguments of `lua/hand_over.lua`. If `task` confirms a reservation of the lock, also returns the resulting grant.
    pub fn hand_over(&self, input: &GrantInput<'_>, task: &HandOverTask) -> Result<(ScriptArgs, Option<Grant>)> {
        let replacement = self.fences.replace_stale_confirm(task);
        let (mut args, mut confirmed) = (self.begin_grant_script(input), None);
        match replacement.as_ref().unwrap_or(task) {
            HandOverTask::Check => args.push_all(&[b"", b"", b"", b"", b""]),
            HandOverTask::Undo(value) => args.push_all(&[b"back", value, b"", b"", b""]),
            HandOverTask::Confirm { claim, offer } => {
                let grant = confirmed.insert(offer.value_spec.confirm_claim(claim).ok_or_else(unexpected_reply)?);
                args.push_all(&[b"confirm", claim, &grant.value]);
                args.push_with(|out| Lease::of(&offer.value_spec).write(out)).push_with(|out| offer.call.push(out))
            }
        };
        push_offers(&mut args, input.offers);
        Ok((args, confirmed))
    }

    pub fn release(&self, input: &GrantInput<'_>, hold: HoldFilter<'_>) -> ScriptArgs {
        let mut args = self.begin_grant_script(input);
        push_release_conditions(&mut args, hold, input.is_rule_key);
        push_offers(&mut args, input.offers);
        args
    }

    /// Encodes `calls`, which must not be empty, for `lua/batch.lua`. A single call uses the acquire or release script instead.
    pub fn batch(&self, calls: &[BatchScriptCall<'_>], context: ScriptContext) -> (&'static Script, ScriptArgs) {
        if let [call] = calls {
            let input = call.to_input(context);
            return match call.operation {
                BatchOperation::Acquire(attempt) => self.acquire(&input, attempt),
                BatchOperation::Release(owner, fence) => (&script::RELEASE, self.release(&input, (Some(owner), fence))),
            };
        }
        let mut args = ScriptArgs::with_capacity(2 * calls.len() + 1, BYTES_PER_CALL * (calls.len() + 1));
        for call in calls {
            args.push(&call.key.name);
        }
        for call in calls {
            args.push_with(|out| {
                Fields(out).append(QUEUE_PREFIX).append(&call.key.name);
            });
        }
        args.push(&self.layout.fence_counter_key(calls[0].key));
        self.push_context(&mut args, context);
        let kind = |call: &BatchScriptCall<'_>| match call.operation {
            BatchOperation::Acquire(attempt) if attempt.form.is_set_nx() => b'S',
            BatchOperation::Acquire(_) => b'A',
            BatchOperation::Release(..) => b'R',
        };
        args.push_with(|out| out.extend(calls.iter().map(kind)));
        args.push_with(|out| {
            for call in calls {
                if let BatchOperation::Acquire(attempt) = call.operation {
                    write_rank_input(out, attempt, call.is_rule_key);
                }
                out.push(b'\n');
            }
        });
        for &BatchScriptCall { operation, is_rule_key, .. } in calls {
            match operation {
                BatchOperation::Acquire(attempt) => self.push_value_and_lease(&mut args, attempt, context),
                BatchOperation::Release(owner, fence) => {
                    push_release_conditions(&mut args, (Some(owner), fence), is_rule_key)
                }
            }
        }
        (&script::BATCH, args)
    }

    /// Encodes the arguments of `lua/acquire_all.lua`. `input.keys` must not be empty.
    pub fn acquire_all(&self, input: &AcquireAllInput<'_>) -> ScriptArgs {
        let AcquireAllInput { keys, value, lease_ms, .. } = *input;
        let mut args = ScriptArgs::with_capacity(2 * keys.len() + 1, BYTES_PER_CALL * keys.len());
        for key in keys {
            args.push(&key.name);
        }
        for key in keys {
            args.push(&self.layout.queue_key(key));
        }
        args.push(&self.layout.fence_counter_key(&keys[0]));
        args.push_number(self.fences.floor()).push(value.owner).push_number(lease_ms);
        args.push_with(|out| value.write_suffix(out)).push_number(self.fences.ahead_us());
        for is_rule_key in &input.is_rule_key {
            args.push_flag(*is_rule_key);
        }
        args
    }

    pub fn transfer(&self, TransferInput { key, request, is_rule_key }: TransferInput<'_>) -> ScriptArgs {
        let mut args = ScriptArgs::new(&[&key.name, &self.layout.fence_counter_key(key)], &[]);
        args.push_number(self.fences.floor()).push(request.from).push_optional(request.fence.map(|fence| fence.0));
        args.push_flag(is_rule_key).push(request.to).push_number(request.now_ms);
        args.push_with(|out| write_grantor(&self.node, request.call, out));
        args.push_optional(request.lease_ms).push_number(self.fences.ahead_us());
        args
    }

    pub fn import(&self, key: &LockKey, lock: &ImportedLock<'_>) -> ScriptArgs {
        let mut args = ScriptArgs::new(&[&key.name, &self.layout.fence_counter_key(key)], &[]);
        args.push_number(self.fences.floor());
        match *lock {
            ImportedLock::Plain { value, lease_ms } => args.push_optional(lease_ms).push_all(&[b"none", value, b""]),
            ImportedLock::Fenced { owner, fence, level, acquired_at_ms, meta, lease_ms } => {
                let value = NewValue::new(owner, level, acquired_at_ms, &self.node, CallId(0)).with_meta(meta);
                args.push_number(lease_ms).push_optional(fence.map(|fence| fence.0)).push(owner);
                args.push_with(|out| value.write_suffix(out))
            }
        };
        args
    }

    /// Encodes the keys and leading arguments of a script that can grant one lock to a waiter.
    fn begin_grant_script(&self, &GrantInput { key, context, .. }: &GrantInput<'_>) -> ScriptArgs {
        let (counter, queue) = (self.layout.fence_counter_key(key), self.layout.queue_key(key));
        let mut args = ScriptArgs::new(&[&key.name, &counter, &queue], &[]);
        self.push_context(&mut args, context);
        args
    }

    /// Pushes the lowest fence that may be issued, and the node and timing fields that `lua/turn.lua` needs to choose a waiter.
    fn push_context(&self, args: &mut ScriptArgs, context: ScriptContext) {
        let ScriptContext { sent_us, known_until_us, stale_call, active_fence } = context;
        args.push_number(self.fences.floor()).push_with(|out| {
            let mut fields = Fields(out);
            fields.append_number(self.fences.ahead_us()).end_field().append(self.node.as_bytes()).end_field();
            fields.append_number(sent_us).end_field().append_number(self.queue_ttl_ms.load(Ordering::Relaxed));
            fields.end_field().append_number(known_until_us).end_field();
            if let Some(stale_call) = stale_call {
                fields.append_call_id(stale_call);
            }
            let failover_floor = self.fences.failover_floor();
            fields.end_field().append_number(active_fence.map_or(failover_floor, |fence| failover_floor.min(fence.0)));
        });
    }

    /// Pushes the owner, the lease and the rest of the lock value for a `LOCK.*` command, or the value and lease for `SET NX`.
    fn push_value_and_lease(&self, args: &mut ScriptArgs, attempt: &AcquireAttempt, context: ScriptContext) {
        match &attempt.form {
            ValueSpec::Lock { owner, lease_ms, .. } => {
                let lease_ms = if injected_bug("round-lease-to-seconds") { *lease_ms / 1000 * 1000 } else { *lease_ms };
                let value = attempt.new_value(&self.node, context.sent_us / 1000);
                args.push(owner.as_bytes()).push_number(lease_ms).push_with(|out| value.write_suffix(out))
            }
            ValueSpec::SetNx { value, lease } => args.push(value).push_with(|out| Lease::SetNx(*lease).write(out)),
        };
    }
}

pub(crate) fn extend_args(ExtendInput { key, owner, fence, lease_ms, is_rule_key }: ExtendInput<'_>) -> ScriptArgs {
    let mut args = ScriptArgs::new(&[&key.name], &[owner]);
    args.push_optional(fence.map(|fence| fence.0)).push_number(lease_ms).push_flag(is_rule_key);
    args
}

pub(crate) fn renew_args(key: &LockKey, value: &[u8], lease_ms: u64) -> ScriptArgs {
    ScriptArgs::new(&[&key.name], &[value, itoa::Buffer::new().format(lease_ms).as_bytes()])
}

/// Returns the script that reads the holder of `key`, and its keys.
pub(crate) fn read_script(key: &LockKey, mode: ReadMode, layout: KeyLayout) -> (&'static Script, ScriptArgs) {
    match mode {
        ReadMode::ForUpdate => (&script::MAY_CHANGE, ScriptArgs::new(&[&key.name, &layout.queue_key(key)], &[])),
        ReadMode::Plain | ReadMode::Confirmed => (&script::LOOK, ScriptArgs::new(&[&key.name], &[])),
    }
}

/// Writes the fields from which `lua/ask.lua` computes the caller's position in the wait queue.
fn write_rank_input(out: &mut Vec<u8>, attempt: &AcquireAttempt, is_rule_key: bool) {
    let RankInput { first_call, arrival_us, promote_after_us, may_queue, claim_ms } = attempt.rank_input;
    let RankParts { tier, bonus_us, below_critical } = rank::rank_parts(attempt.level, promote_after_us);
    let (mut fields, accepts_any_value) = (Fields(out), is_rule_key || attempt.form.is_set_nx());
    fields.append_optional(arrival_us).end_field().append_number(accepts_any_value.into()).end_field();
    fields.append_number(tier.into()).end_field().append_number(bonus_us).end_field();
    fields.append_number(below_critical.into()).append_padded(first_call.0, rank::CALL_DIGITS);
    if may_queue {
        write_waiter(out, attempt.call, attempt.level, &attempt.form, claim_ms);
    }
}

/// Pushes one argument per waiter, in the format of a wait queue entry.
pub(crate) fn push_offers(args: &mut ScriptArgs, offers: &[OfferedWaiter]) {
    for offer in offers {
        args.push_with(|out| {
            Fields(out).append(offer.rank.encode().as_bytes()).end_field().append_number(0);
            write_waiter(out, offer.call, offer.level, &offer.value_spec, offer.claim_ms);
        });
    }
}

/// Writes the fields of a wait queue entry that follow the rank and the timestamp; see `lua/lib/queue.lua`.
fn write_waiter(out: &mut Vec<u8>, call: CallId, level: PriorityLevel, spec: &ValueSpec, claim_ms: u64) {
    let (mut fields, owner) = (Fields(out), spec.display_owner());
    fields.end_field().append_number(claim_ms).end_field();
    Lease::of(spec).write(fields.0);
    fields.end_field().append_number(level.number().into()).end_field().append_call_id(call).end_field();
    fields.append_number(owner.len() as u64).end_field().append(owner).append(spec.display_meta());
}

/// Pushes the owner and the other conditions of a release; see `lua/release.lua`.
fn push_release_conditions(args: &mut ScriptArgs, (owner, fence): HoldFilter<'_>, is_rule_key: bool) {
    args.push(owner.unwrap_or_default()).push_with(|out| {
        let (mut fields, is_forced) = (Fields(out), owner.is_none());
        fields.append_optional(fence.map(|fence| fence.0)).end_field();
        fields.append_number(is_rule_key.into()).end_field().append_number(is_forced.into());
    });
}
