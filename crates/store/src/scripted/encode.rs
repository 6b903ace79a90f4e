//! Encodes the keys and arguments of the lock scripts. The header of each script in `lua/` lists them.

use std::sync::Arc;

use crate::companion::{KeyLayout, QUEUE_KEY_PREFIX};
use crate::error::{Result, unexpected_reply};
use crate::fences::FenceAllocator;
use crate::freezes::Freezes;
use crate::group::{GroupArgs, group_keys};
use crate::import::ImportedLock;
use crate::lease::Lease;
use crate::lease_registry::LeaseRegistry;
use crate::script::{self, FieldWriter, Script, ScriptArgs};
use crate::transition::*;
use lockgate_core::domain::{CallId, LockKey, PriorityLevel};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::rank::{self, PriorityRankParts, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, Grant, HandOverTask, QUEUE_TTL_MARGIN_MS, RankInput, ValueSpec};
use lockgate_core::mode::{LockMode, admissible_prefix};
use lockgate_core::value::{LockValue, NewValue, mode_of, owner_of};
use lockgate_upstream::capabilities::{Capabilities, Capability};
use lockgate_upstream::link::MovePolicy;

/// Initial buffer size for each call of a batch, and for each key of a multi-key acquire.
const BUFFER_BYTES_PER_LOCK_CALL: usize = 256;

/// What this node knows of a lock when it sends a script.
#[derive(Clone, Copy, Default)]
pub(crate) struct KnownLockState {
    /// The script must grant nothing new to a call whose priority has a lower number.
    pub min_level: u8,
    /// The lock may have shared or counted holds or waiters, so the script needs the keys of its group.
    pub may_have_group: bool,
}

pub(crate) struct ScriptEncoder {
    pub node: Arc<str>,
    pub fences: Arc<FenceAllocator>,
    pub configured_layout: KeyLayout,
    pub capabilities: Arc<Capabilities>,
}

impl ScriptEncoder {
    #[inline]
    pub fn key_layout(&self) -> KeyLayout {
        self.configured_layout.adapted_to(&self.capabilities)
    }

    pub fn group_args<'a>(&'a self, key: &'a LockKey) -> GroupArgs<'a> {
        GroupArgs { layout: self.key_layout(), node: &self.node, clock_estimate_us: self.clock_estimate_us(), key }
    }

    pub fn encode_acquire(
        &self,
        input: &GrantInput<'_>,
        attempt: &AcquireAttempt,
        known: KnownLockState,
    ) -> (&'static Script, ScriptArgs) {
        let spec = &attempt.value_spec;
        let (script, group_owner) = if spec.is_set_nx() {
            (&script::SET_NX, None)
        } else if known.may_have_group || !spec.mode().is_exclusive() {
            (&script::ACQUIRE_SHARED, Some(spec.display_owner()))
        } else {
            (&script::ACQUIRE, None)
        };
        let mut args = self.common_grant_args(input, group_owner, known.min_level);
        self.push_value_and_lease(&mut args, attempt, input.context);
        args.push_with(|out| write_queue_position(out, attempt, input.is_rule_key));
        push_offered_waiters(&mut args, input.offered_waiters);
        if spec.is_set_nx() {
            args.move_policy = MovePolicy::FirstKeySuffices;
        }
        (script, args)
    }

    /// Encodes the arguments of `lua/hand_over.lua`. If `task` confirms a reservation of the lock, also returns the resulting grant.
    pub fn encode_hand_over(
        &self,
        input: &GrantInput<'_>,
        task: &HandOverTask,
        known: KnownLockState,
    ) -> Result<(ScriptArgs, Option<Grant>)> {
        let undone_owner = match task {
            HandOverTask::Undo(value) if !mode_of(value).is_exclusive() => owner_of(value),
            _ => b"",
        };
        let mut args = self.common_grant_args(input, known.may_have_group.then_some(undone_owner), known.min_level);
        let mut confirmed = None;
        match self.fences.undo_task_for_stale_claim(task).as_ref().unwrap_or(task) {
            HandOverTask::Check | HandOverTask::Verify(_) => args.push_all(&[b"", b"", b"", b"", b""]),
            // The script admits a shared or counted waiter, and those behind it, as on a free lock.
            HandOverTask::Confirm { claim, offer } if !offer.value_spec.mode().is_exclusive() => {
                args.push_all(&[b"back", claim, b"", b"", b""])
            }
            HandOverTask::Undo(value) => args.push_all(&[b"back", value, b"", b"", b""]),
            HandOverTask::Confirm { claim, offer } => {
                let grant = confirmed.insert(offer.value_spec.grant_from_claim(claim).ok_or_else(unexpected_reply)?);
                args.push_all(&[b"confirm", claim, &grant.value]);
                args.push_with(|out| Lease::of(&offer.value_spec).write(out))
                    .push_with(|out| offer.call.append_base36(out))
            }
        };
        args.push(undone_owner).push_number(admissible_count(input.offered_waiters));
        args.push_with(|out| {
            if let HandOverTask::Verify(owners) = task {
                for owner in owners.iter() {
                    FieldWriter(out).end_field().append(owner.as_bytes());
                }
            }
        });
        push_offered_waiters(&mut args, input.offered_waiters);
        if input.offered_waiters.iter().all(|offer| offer.value_spec.is_set_nx()) {
            args.move_policy = MovePolicy::FirstKeySuffices;
        }
        Ok((args, confirmed))
    }

    pub fn encode_release(
        &self,
        input: &GrantInput<'_>,
        hold: HoldFilter<'_>,
        known: KnownLockState,
    ) -> (&'static Script, ScriptArgs) {
        let group_owner = known.may_have_group.then_some(hold.0.unwrap_or_default());
        let mut args = self.common_grant_args(input, group_owner, known.min_level);
        push_release_conditions(&mut args, hold, input.is_rule_key);
        if known.may_have_group {
            args.push_number(admissible_count(input.offered_waiters));
        }
        args.move_policy = MovePolicy::FirstKeySuffices;
        push_offered_waiters(&mut args, input.offered_waiters);
        (if known.may_have_group { &script::RELEASE_SHARED } else { &script::RELEASE }, args)
    }

    /// Encodes `calls`, which must not be empty, for `lua/batch.lua`.
    pub fn encode_batch(
        &self,
        calls: &[BatchScriptCall<'_>],
        context: ScriptContext,
        leases: &LeaseRegistry,
    ) -> ScriptArgs {
        let released: Vec<_> = calls.iter().map(|call| released_value(call, leases)).collect();
        let calls_with_values = || calls.iter().zip(released.iter().map(Option::as_deref));
        let mut args = ScriptArgs::with_capacity(2 * calls.len() + 1, BUFFER_BYTES_PER_LOCK_CALL * (calls.len() + 1));
        for call in calls {
            args.push(&call.key.name);
        }
        for call in calls {
            args.push_with(|out| {
                FieldWriter(out).append(QUEUE_KEY_PREFIX).append(&call.key.name);
            });
        }
        args.push(&self.key_layout().fence_counter_key(calls[0].key));
        self.push_script_context(&mut args, context, 0);
        args.push_with(|out| out.extend(calls_with_values().map(letter_of)));
        args.push_with(|out| write_batch_lines(out, calls_with_values()));
        for (&BatchScriptCall { operation, is_rule_key, .. }, released) in calls_with_values() {
            match (operation, released) {
                (BatchOperation::Acquire(attempt), _) => self.push_value_and_lease(&mut args, attempt, context),
                (BatchOperation::Release(..), Some(value)) => _ = args.push(value),
                (BatchOperation::Release(owner, fence), None) => {
                    push_release_conditions(&mut args, (owner, fence), is_rule_key)
                }
            }
        }
        args
    }

    /// Encodes the arguments of `lua/acquire_all.lua`. `input.keys` must not be empty.
    pub fn encode_acquire_all(
        &self,
        input: &AcquireAllInput<'_>,
        min_trusted_fence: u64,
        freezes: &Freezes,
    ) -> ScriptArgs {
        let AcquireAllInput { keys, value, lease_ms, .. } = *input;
        let mut args = ScriptArgs::with_capacity(2 * keys.len() + 1, BUFFER_BYTES_PER_LOCK_CALL * keys.len());
        for key in keys {
            args.push(&key.name);
        }
        for key in keys {
            args.push(&self.key_layout().queue_key(key));
        }
        args.push(&self.key_layout().fence_counter_key(&keys[0]));
        args.push_number(self.fences.fence_floor())
            .push_with(|out| value.write_before_fence(out))
            .push_number(lease_ms);
        args.push_with(|out| value.write_after_fence(out)).push_number(self.fences.failover_offset_us());
        args.push_optional(self.clock_estimate_us());
        args.push_number(min_trusted_fence);
        for is_rule_key in &input.is_rule_key {
            args.push_flag(*is_rule_key);
        }
        for key in keys {
            let fence = input.current_holds.iter().find(|(held, _)| *held == key).map(|(_, fence)| fence.0);
            args.push_optional(fence.filter(|fence| *fence < min_trusted_fence));
        }
        args.push_with(|out| {
            out.extend(keys.iter().map(|key| b'0' + freezes.allowed_level(key).map_or(0, PriorityLevel::number)))
        });
        args
    }

    pub fn encode_lock_transfer(
        &self,
        LockTransferInput { key, request, is_rule_key }: LockTransferInput<'_>,
    ) -> ScriptArgs {
        let mut args = ScriptArgs::new(&[&key.name, &self.key_layout().fence_counter_key(key)], &[]);
        args.push_number(self.fences.fence_floor())
            .push(request.from_owner)
            .push_optional(request.fence.map(|fence| fence.0));
        args.push_flag(is_rule_key).push(request.to_owner).push_number(request.now_ms);
        args.push(self.node.as_bytes()).push_with(|out| request.call_id.append_base36(out));
        args.push_optional(request.lease_ms).push_number(self.fences.failover_offset_us());
        args.push_optional(self.clock_estimate_us());
        args
    }

    pub fn encode_lock_import(&self, key: &LockKey, lock: &ImportedLock<'_>) -> ScriptArgs {
        let mut args = ScriptArgs::new(&[&key.name, &self.key_layout().fence_counter_key(key)], &[]);
        args.push_number(self.fences.fence_floor());
        match *lock {
            ImportedLock::SetNx { value, lease_ms } => args.push_optional(lease_ms).push_all(&[b"none", value, b""]),
            ImportedLock::Fenced { owner, fence, level, mode, acquired_at_ms, meta, lease_ms } => {
                let value =
                    NewValue { mode, meta, ..NewValue::new(owner, level, acquired_at_ms, &self.node, CallId(0)) };
                args.push_number(lease_ms).push_optional(fence.map(|fence| fence.0)).push(owner);
                args.push_with(|out| value.write_after_fence(out))
            }
        };
        args.push_optional(self.clock_estimate_us());
        args
    }

    #[inline]
    fn clock_estimate_us(&self) -> Option<u64> {
        clock_estimate_us(&self.capabilities, &self.fences)
    }

    /// Encodes the keys and leading arguments of a script that can grant one lock to a waiter. With a `group_owner`, the keys include those of
    /// the lock's group.
    fn common_grant_args(&self, input: &GrantInput<'_>, group_owner: Option<&[u8]>, min_level: u8) -> ScriptArgs {
        let key = input.key;
        let layout = self.key_layout();
        let counter = layout.fence_counter_key(key);
        let queue = layout.queue_key(key);
        let mut args = match group_owner.map(|owner| group_keys(layout, key, owner)) {
            Some([holds, guard]) => ScriptArgs::new(&[&key.name, &counter, &queue, &holds, &guard], &[]),
            None => ScriptArgs::new(&[&key.name, &counter, &queue], &[]),
        };
        self.push_script_context(&mut args, input.context, min_level);
        args
    }

    /// Pushes the lowest fence that may be issued, and the context that `lua/lib/lock.lua` describes.
    fn push_script_context(&self, args: &mut ScriptArgs, context: ScriptContext, min_level: u8) {
        let ScriptContext {
            sent_at_us,
            attempts_known_until_us,
            stale_waiter,
            current_hold_fence,
            min_trusted_fence,
            longest_wait_ms,
        } = context;
        args.push_number(self.fences.fence_floor()).push_with(|out| {
            let mut fields = FieldWriter(out);
            fields.append_number(self.fences.failover_offset_us()).end_field();
            fields.append_optional(self.clock_estimate_us()).end_field();
            fields.append(&[b'0' + min_level]).end_field();
            fields.append(self.node.as_bytes()).end_field();
            fields.append_number(sent_at_us).end_field();
            fields.append_number(longest_wait_ms + QUEUE_TTL_MARGIN_MS).end_field();
            fields.append_number(attempts_known_until_us).end_field();
            if let Some(stale_call) = stale_waiter {
                fields.append_call_id(stale_call);
            }
            fields.end_field().append_number(min_trusted_fence).end_field();
            fields.append_optional(current_hold_fence.map(|fence| fence.0).filter(|fence| *fence < min_trusted_fence));
        });
    }

    /// Pushes the head of the lock value, the lease and the tail of the value for a `LOCK.*` command, or the value and lease for `SET NX`.
    fn push_value_and_lease(&self, args: &mut ScriptArgs, attempt: &AcquireAttempt, context: ScriptContext) {
        match &attempt.value_spec {
            ValueSpec::Lock { lease_ms, .. } => {
                let value = attempt.new_lock_value(&self.node, context.sent_at_us / 1000);
                args.push_with(|out| value.write_before_fence(out))
                    .push_number(*lease_ms)
                    .push_with(|out| value.write_after_fence(out))
            }
            ValueSpec::SetNx { value, lease } => args.push(value).push_with(|out| Lease::SetNx(*lease).write(out)),
        };
    }
}

/// The upstream's time as this node estimates it, which scripts use if they may not run `TIME`. `None` if they may.
#[inline]
pub(crate) fn clock_estimate_us(capabilities: &Capabilities, fences: &FenceAllocator) -> Option<u64> {
    capabilities.lacks(Capability::ScriptTime).then(|| fences.upstream_now_us())
}

/// With `wants_value`, the script replies with the value of the hold that it has extended.
pub(crate) fn extend_script_args(
    ExtendLeaseInput { key, owner, fence, lease_ms, is_rule_key, delivered_fence }: ExtendLeaseInput<'_>,
    wants_value: bool,
) -> ScriptArgs {
    let mut args = ScriptArgs::new(&[key.lock_name()], &[owner]);
    args.push_optional(fence.map(|fence| fence.0)).push_number(lease_ms).push_flag(is_rule_key).push_flag(wants_value);
    args.push_optional(delivered_fence.map(|fence| fence.0));
    args.with_only_first_key_needed()
}

pub(crate) fn renew_script_args(key: &LockKey, value: &[u8], lease_ms: u64) -> ScriptArgs {
    ScriptArgs::new(&[key.lock_name()], &[value, itoa::Buffer::new().format(lease_ms).as_bytes()])
        .with_only_first_key_needed()
}

/// Returns the script that reads the holder of `key`, and its keys.
pub(crate) fn read_holder_script(key: &LockKey, mode: ReadMode, layout: KeyLayout) -> (&'static Script, ScriptArgs) {
    match mode {
        ReadMode::ForUpdate => (&script::MAY_CHANGE, ScriptArgs::new(&[&key.name, &layout.queue_key(key)], &[])),
        ReadMode::Unconfirmed | ReadMode::Confirmed => (&script::LOOK, ScriptArgs::new(&[&key.name], &[])),
    }
}

/// The value of the hold that `call` releases, if this node has its lease. The key may have another value by now.
#[inline]
fn released_value(call: &BatchScriptCall<'_>, leases: &LeaseRegistry) -> Option<Box<[u8]>> {
    let BatchOperation::Release(Some(owner), fence) = call.operation else { return None };
    leases.read_lease(call.key.cached_hash(), call.key.db, &call.key.name, |value| {
        let hold = LockValue::parse(value)?;
        (hold.owner == owner && !hold.is_claim && fence.is_none_or(|fence| fence == hold.fence)).then(|| value.into())
    })?
}

/// A call of a batch, with its [`released_value`].
type CallWithValue<'a> = (&'a BatchScriptCall<'a>, Option<&'a [u8]>);

fn letter_of((call, released): CallWithValue<'_>) -> u8 {
    match call.operation {
        BatchOperation::Acquire(attempt) if attempt.value_spec.is_set_nx() => b'S',
        BatchOperation::Acquire(_) if call.needs_previous_grant => b'F',
        BatchOperation::Acquire(_) => b'A',
        BatchOperation::Release(..) if released.is_some() => b'K',
        BatchOperation::Release(..) => b'R',
    }
}

/// Writes one line for each call of a batch, with what the script reads only if the call is contended.
fn write_batch_lines<'a>(out: &mut Vec<u8>, calls: impl Iterator<Item = CallWithValue<'a>>) {
    let mut previous = None;
    for (call, released) in calls {
        if let (BatchOperation::Release(owner, fence), Some(_)) = (call.operation, released) {
            write_release_terms(out, (owner, fence), call.is_rule_key);
            previous = None;
        } else if let BatchOperation::Acquire(attempt) = call.operation {
            let position = newcomer_position(attempt, call.is_rule_key);
            if position.is_none() || position != previous {
                write_rank(out, attempt, call.is_rule_key);
            }
            if let RankInput { may_queue: true, claim_ms, .. } = attempt.rank_input {
                write_waiter_numbers(out, attempt.call, attempt.priority, (&attempt.value_spec, None), claim_ms);
            }
            previous = position;
        }
        out.push(b'\n');
    }
}

/// What decides the rank of a call that arrives now and does not wait, apart from its ID. That only breaks ties within a microsecond.
fn newcomer_position(attempt: &AcquireAttempt, is_rule_key: bool) -> Option<(PriorityLevel, u64, bool)> {
    let RankInput { arrival_us: None, may_queue: false, promote_after_us, .. } = attempt.rank_input else {
        return None;
    };
    Some((attempt.priority, promote_after_us, is_rule_key || attempt.value_spec.is_set_nx()))
}

/// Writes the fields from which `lua/lib/caller.lua` computes the caller's position in the wait queue.
fn write_queue_position(out: &mut Vec<u8>, attempt: &AcquireAttempt, is_rule_key: bool) {
    write_rank(out, attempt, is_rule_key);
    if let RankInput { may_queue: true, claim_ms, .. } = attempt.rank_input {
        write_waiter_fields(out, attempt.call, attempt.priority, (&attempt.value_spec, None), claim_ms);
    }
}

fn write_rank(out: &mut Vec<u8>, attempt: &AcquireAttempt, is_rule_key: bool) {
    let RankInput { first_call_id, arrival_us, promote_after_us, .. } = attempt.rank_input;
    let PriorityRankParts { tier, head_start_us, levels_below_critical } =
        rank::priority_rank_parts(attempt.priority, promote_after_us);
    let mut fields = FieldWriter(out);
    let accepts_any_value = is_rule_key || attempt.value_spec.is_set_nx();
    let flags = u64::from(accepts_any_value) + if attempt.may_repeat { 0 } else { 2 };
    fields.append_optional(arrival_us).end_field().append_number(flags).end_field();
    fields.append_number(tier.into()).end_field().append_number(head_start_us).end_field();
    fields.append_number(levels_below_critical.into()).append_padded(first_call_id.0, rank::CALL_ID_DIGITS);
}

/// Pushes one argument per waiter, in the format of a wait queue entry.
pub(crate) fn push_offered_waiters(args: &mut ScriptArgs, offers: &[CandidateWaiter]) {
    let is_shared = |offer: &&CandidateWaiter| offer.value_spec.mode() == LockMode::SHARED;
    let readers = offers.iter().take_while(is_shared).count();
    for (at, offer) in offers.iter().enumerate() {
        let last_reader = offers[..readers].last().filter(|_| at < readers).map(|offer| offer.rank);
        args.push_with(|out| {
            FieldWriter(out).append(offer.rank.encode().as_bytes()).end_field().append_number(0);
            write_waiter_fields(out, offer.call, offer.priority, (&offer.value_spec, last_reader), offer.claim_ms);
        });
    }
}

/// Writes the fields of a wait queue entry that follow the rank and the timestamp; see `lua/lib/queue.lua` and
/// `lua/lib/admit.lua`. `last_reader` is the rank up to which all waiters of this node are shared.
fn write_waiter_fields(
    out: &mut Vec<u8>,
    call: CallId,
    level: PriorityLevel,
    (spec, last_reader): (&ValueSpec, Option<WaiterRank>),
    claim_ms: u64,
) {
    write_waiter_numbers(out, call, level, (spec, last_reader), claim_ms);
    let owner = spec.display_owner();
    FieldWriter(out).append_number(owner.len() as u64).end_field().append(owner).append(spec.display_meta());
}

/// The fields of [`write_waiter_fields`] before the owner's length.
fn write_waiter_numbers(
    out: &mut Vec<u8>,
    call: CallId,
    level: PriorityLevel,
    (spec, last_reader): (&ValueSpec, Option<WaiterRank>),
    claim_ms: u64,
) {
    let mut fields = FieldWriter(out);
    fields.end_field().append_number(claim_ms).end_field();
    match *spec {
        ValueSpec::Lock { lease_ms, mode, .. } if !mode.is_exclusive() => {
            fields
                .append(b"N")
                .append_padded(lease_ms, 16)
                .append_padded(mode.limit().unwrap_or(0), 9)
                .append_padded(mode.permits(), 9);
            fields.append(last_reader.as_ref().map(WaiterRank::encode).unwrap_or_default().as_bytes());
        }
        _ => Lease::of(spec).write(fields.0),
    }
    fields.end_field().append_number(level.number().into()).end_field().append_call_id(call).end_field();
}

/// How many of the first `offers` can hold a lock together.
fn admissible_count(offers: &[CandidateWaiter]) -> u64 {
    admissible_prefix(offers.iter().map(|offer| offer.value_spec.mode())) as u64
}

/// Pushes the owner and the other conditions of a release; see `lua/release.lua`.
fn push_release_conditions(args: &mut ScriptArgs, (owner, fence): HoldFilter<'_>, is_rule_key: bool) {
    args.push(owner.unwrap_or_default()).push_with(|out| write_release_terms(out, (owner, fence), is_rule_key));
}

fn write_release_terms(out: &mut Vec<u8>, (owner, fence): HoldFilter<'_>, is_rule_key: bool) {
    let mut fields = FieldWriter(out);
    fields.append_optional(fence.map(|fence| fence.0)).end_field();
    fields.append_number(is_rule_key.into()).end_field().append_number(owner.is_none().into());
}
