//! Decodes the replies of the lock scripts, and records the fences in them. The header of each script in `lua/` lists its replies.

use std::sync::Arc;

use lockgate_upstream::call::CallError;

use crate::error::{Result, StoreError, unexpected_reply};
use crate::fences::FenceAllocator;
use crate::group::{Conflict, parse_holds};
use crate::reply::Reply::{self, Integer, Text};
use crate::reply::parse_time_us;
use crate::transition::*;
use lockgate_core::domain::{CallId, Fence, LockKey};
use lockgate_core::grant::AcquireAttempt;
use lockgate_core::locks::{Grant, GrantRecipient, LocalGrantee, RegisteredWaiter, ValueSpec};
use lockgate_core::value::{LockValue, MAX_FENCE, NewValue};

pub(crate) struct ScriptReplyDecoder {
    pub node: Arc<str>,
    pub fences: Arc<FenceAllocator>,
}

impl ScriptReplyDecoder {
    pub fn local_call_in_lock_value(&self, value: &[u8]) -> Option<LocalGrantee> {
        let fields = LockValue::parse(value)?;
        self.fences.observe_stored_fence(fields.fence);
        fields.local_call(&self.node)
    }

    #[inline]
    pub fn decode_acquire(
        &self,
        reply: &Reply,
        input: &GrantInput<'_>,
        sent: &AcquireAttempt,
    ) -> Result<AcquireScriptReply> {
        let is_set_nx = sent.value_spec.is_set_nx();
        let at_ms = input.context.sent_at_us / 1000;
        let grant = |fence: i64| match &sent.value_spec {
            ValueSpec::Lock { .. } => self.rebuild_grant(sent.new_lock_value(&self.node, at_ms), fence),
            ValueSpec::SetNx { value, .. } => Ok(Grant { fence: Fence(0), value: value.clone() }),
        };
        let parts = match reply {
            Integer(0) if is_set_nx => return Ok(AcquireScriptReply::NotSet),
            Integer(fence) => return Ok(AcquireScriptReply::Granted(grant(*fence)?, None)),
            reply => reply.as_array()?,
        };
        match parts {
            [Text(status), Integer(fence), Text(registered)] if status == b"granted" => {
                Ok(AcquireScriptReply::Granted(grant(*fence)?, Some(CallId::parse(registered))))
            }
            [Text(status)] if status == b"skipped" => {
                Err(CallError::Unavailable("the call before it was not granted at once".into()).into())
            }
            [Text(status), Text(reason), Integer(number)] if status == b"conflict" => {
                Err(Conflict::parse(reason, *number)?.to_error(input.key, sent.value_spec.mode()))
            }
            [Text(status), Text(before), Text(current)] if status == b"repeat" => {
                Ok(AcquireScriptReply::Repeated(parse_grant(current)?, before.as_slice().into()))
            }
            [Text(status), Text(value), Integer(pttl), Text(registered), Text(secs), Text(micros)]
                if status == b"held" =>
            {
                let registered = sent.rank_input.may_queue.then(|| CallId::parse(registered));
                let held = HeldLock::new(value, *pttl).ensure_is_lock(input.key, input.is_rule_key || is_set_nx)?;
                Ok(AcquireScriptReply::Refused(held, registered, parse_time_us(secs, micros)?))
            }
            [parts @ .., Text(secs), Text(micros)] => {
                let (recipient, registered) = self.recipient(parts, input)?;
                Ok(AcquireScriptReply::HandedToWaiter(recipient, registered, parse_time_us(secs, micros)?))
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Decodes the reply of `lua/hand_over.lua`. If the script was asked to confirm a reservation, `confirmed` is the resulting grant.
    pub fn decode_hand_over(
        &self,
        reply: &Reply,
        input: &GrantInput<'_>,
        confirmed: Option<Grant>,
    ) -> Result<HandOverScriptReply> {
        Ok(match reply.as_array()? {
            [Text(status), Text(registered)] => match (status.as_slice(), confirmed) {
                (b"over", _) => HandOverScriptReply::Expired(CallId::parse(registered)),
                (b"free", _) => HandOverScriptReply::Free(CallId::parse(registered)),
                (b"confirmed", Some(grant)) => HandOverScriptReply::Confirmed(grant, CallId::parse(registered)),
                _ => return Err(unexpected_reply()),
            },
            [Text(status), Text(value), Integer(pttl), Text(registered)] if status == b"held" => {
                let held = HeldLock::new(value, *pttl).ensure_is_lock(input.key, input.treats_any_value_as_lock())?;
                HandOverScriptReply::StillHeld(held, CallId::parse(registered))
            }
            [Text(status), parts @ ..] if status == b"group" => {
                HandOverScriptReply::Group(self.decode_group_step(parts)?)
            }
            parts => {
                let (recipient, registered) = self.recipient(parts, input)?;
                HandOverScriptReply::HandedToWaiter(recipient, registered)
            }
        })
    }

    pub fn decode_release(&self, reply: &Reply, input: &GrantInput<'_>, is_forced: bool) -> Result<ReleaseScriptReply> {
        if let Integer(_) | Text(_) = reply {
            return parse_release_outcome(reply);
        }
        let [outcome, Text(secs), Text(micros), parts @ ..] = reply.as_array()? else {
            return Err(error_for_non_lock_reply(input.key, reply));
        };
        let released_at_us = if secs.is_empty() { None } else { Some(parse_time_us(secs, micros)?) };
        let result = ReleaseScriptReply { released_at_us, ..parse_release_outcome(outcome)? };
        let (parts, forced_value) = match (is_forced, parts.split_last(), result.outcome) {
            (_, _, HolderOutcome::HeldByAnother) => return Ok(result),
            (true, Some((Text(value), parts)), HolderOutcome::Applied) => (parts, Some(value.as_slice().into())),
            _ => (parts, None),
        };
        let (hand_over, registered) = match parts {
            [Text(status), Text(registered)] if status == b"free" => (None, CallId::parse(registered)),
            [Text(status), parts @ ..] if status == b"group" => {
                return Ok(ReleaseScriptReply { group: Some(self.decode_group_step(parts)?), forced_value, ..result });
            }
            parts => self.recipient(parts, input).map(|(recipient, registered)| (Some(recipient), registered))?,
        };
        Ok(ReleaseScriptReply { hand_over, registered_waiter: Some(registered), forced_value, ..result })
    }

    /// Decodes what `lua/lib/admit.lua` returns.
    fn decode_group_step(&self, parts: &[Reply]) -> Result<Box<GroupStep>> {
        let [Text(marker), Integer(pttl), Text(registered), holds @ ..] = parts else { return Err(unexpected_reply()) };
        let holds = parse_holds(holds)?;
        if let Some(highest) = holds.iter().filter_map(|hold| Some(LockValue::parse(&hold.value)?.fence)).max() {
            self.fences.observe_fence(highest.0, self.fences.upstream_now_us());
        }
        Ok(Box::new(GroupStep { marker: HeldLock::new(marker, *pttl), registered: CallId::parse(registered), holds }))
    }

    /// Decodes the reply of `lua/acquire_all.lua`. `value` is the lock value that the script wrote to free keys.
    pub fn decode_acquire_all(&self, reply: &Reply, keys: &[LockKey], value: NewValue<'_>) -> Result<AcquireAllReply> {
        let key_index = |number: i64| {
            let key_index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
            key_index.filter(|key_index| *key_index < keys.len()).ok_or_else(unexpected_reply)
        };
        match reply.as_array()? {
            [Text(status), entries @ ..] if status == b"granted" && entries.len() == keys.len() => {
                let locks = entries.iter().map(|entry| self.decode_acquired_lock(entry, value));
                Ok(AcquireAllReply::Granted(locks.collect::<Result<_, _>>()?))
            }
            [Text(status), Integer(number), Integer(is_provisional)] if status == b"in the way" => {
                Ok(AcquireAllReply::Blocked { key_index: key_index(*number)?, is_provisional: *is_provisional == 1 })
            }
            [Text(status), Integer(number)] if status == b"no lock" => {
                Err(StoreError::NotALock(keys[key_index(*number)?].clone()))
            }
            _ => Err(unexpected_reply()),
        }
    }

    fn decode_acquired_lock(&self, entry: &Reply, value: NewValue<'_>) -> Result<AcquiredLock> {
        if let Integer(fence) = entry {
            let fence = parse_fence(*fence)?;
            self.fences.raise_max_seen_fence(fence.0);
            return Ok(AcquiredLock { grant: value.to_grant(fence), is_new: true, previous_value: None });
        }
        let [Text(before), Text(current)] = entry.as_array()? else { return Err(unexpected_reply()) };
        let grant = parse_grant(current)?;
        self.fences.observe_stored_fence(grant.fence);
        // If the previous lock value has this call's ID, an earlier try of the same call acquired the lock and its reply was lost.
        let is_new =
            self.local_call_in_lock_value(before).is_some_and(|named| named.call == value.call && !named.is_reacquired);
        Ok(AcquiredLock { grant, is_new, previous_value: Some(before.as_slice().into()) })
    }

    pub fn decode_transfer(&self, reply: &Reply, key: &LockKey) -> Result<Option<TransferredLock>> {
        if *reply == Integer(0) {
            return Ok(None);
        }
        match reply.as_array()? {
            [Text(status), Text(value), Integer(pttl), Integer(acquired_at_ms)] if status == b"moved" => {
                let grant = parse_grant(value)?;
                self.fences.raise_max_seen_fence(grant.fence.0);
                let previous_acquired_at_ms = u64::try_from(*acquired_at_ms).ok().filter(|at_ms| *at_ms > 0);
                Ok(Some(TransferredLock { grant, left_ms: u64::try_from(*pttl).ok(), previous_acquired_at_ms }))
            }
            _ => Err(error_for_non_lock_reply(key, reply)),
        }
    }

    /// Decodes which waiter got the lock. `parts` is `handed` and a fence (or `claimed` and a lock value), the waiter's call ID, and the
    /// call ID of this node's next registered waiter.
    fn recipient(&self, parts: &[Reply], input: &GrantInput<'_>) -> Result<(GrantRecipient, RegisteredWaiter)> {
        let [Text(status), given, Text(call), Text(registered)] = parts else { return Err(unexpected_reply()) };
        let call = CallId::parse(call);
        let recipient = match (status.as_slice(), given) {
            (b"claimed", Text(value)) => GrantRecipient::Claimed { call, value: value.as_slice().into() },
            (b"handed", Integer(fence)) => {
                let offer =
                    input.offered_waiters.iter().find(|offer| Some(offer.call) == call).ok_or_else(unexpected_reply)?;
                let ValueSpec::Lock { owner, meta, .. } = &offer.value_spec else { return Err(unexpected_reply()) };
                let at_ms = input.context.sent_at_us / 1000;
                let value =
                    NewValue::new(owner.as_bytes(), offer.priority, at_ms, &self.node, offer.call).with_meta(meta);
                GrantRecipient::LocalWaiter { call: offer.call, grant: self.rebuild_grant(value, *fence)? }
            }
            _ => return Err(unexpected_reply()),
        };
        Ok((recipient, CallId::parse(registered)))
    }

    /// Rebuilds the lock value that a script wrote, from the `fence` that the script returned, and records that fence.
    fn rebuild_grant(&self, value: NewValue<'_>, fence: i64) -> Result<Grant> {
        let fence = parse_fence(fence)?;
        self.fences.observe_fence(fence.0, self.fences.upstream_now_us());
        Ok(value.to_grant(fence))
    }
}

/// Parses the reply of `lua/look.lua`.
pub fn parse_holder(reply: &Reply) -> Result<Option<HeldLock>> {
    match reply.as_array()? {
        [Text(status)] if status == b"free" => Ok(None),
        [Text(status), Text(value), Integer(pttl)] if status == b"held" => Ok(Some(HeldLock::new(value, *pttl))),
        _ => Err(unexpected_reply()),
    }
}

/// Parses the reply of `lua/import.lua`. `None` if the key is taken.
pub fn parse_imported_fence(reply: &Reply) -> Result<Option<Fence>> {
    const TOO_FAR_AHEAD: &str = "ERR the fence is too far ahead of the upstream's clock; omit it to get a new one";
    match reply {
        Reply::Array(written) if let [Reply::Integer(fence @ 0..)] = written[..] => {
            Ok(Some(Fence(fence.unsigned_abs())))
        }
        Reply::Integer(-1) => Ok(None),
        Reply::Integer(-2) => Err(StoreError::from_error_line(TOO_FAR_AHEAD)),
        _ => Err(unexpected_reply()),
    }
}

fn parse_fence(fence: i64) -> Result<Fence> {
    u64::try_from(fence).ok().filter(|fence| (1..=MAX_FENCE).contains(fence)).map(Fence).ok_or_else(unexpected_reply)
}

fn parse_grant(value: &[u8]) -> Result<Grant> {
    Ok(Grant { fence: LockValue::parse(value).ok_or_else(unexpected_reply)?.fence, value: value.into() })
}

/// The value that a release script's reply says has ended.
pub fn ended_value(reply: &Reply) -> Option<&[u8]> {
    match reply {
        Text(value) => Some(value),
        reply => reply.as_array().ok()?.first().and_then(ended_value),
    }
}

/// Parses a release script's outcome: the value that has ended, or a result code.
fn parse_release_outcome(outcome: &Reply) -> Result<ReleaseScriptReply> {
    let Text(value) = outcome else {
        return Ok(ReleaseScriptReply::new(parse_hold_outcome(outcome.as_integer()?)?, None));
    };
    let (ended_fence, acquired_at_ms) = parse_fence_and_start(value).unwrap_or((Fence(0), 0));
    let acquired_at_ms = Some(acquired_at_ms).filter(|at_ms| *at_ms > 1);
    Ok(ReleaseScriptReply { ended_fence, ..ReleaseScriptReply::new(HolderOutcome::Applied, acquired_at_ms) })
}

fn parse_fence_and_start(value: &[u8]) -> Option<(Fence, u64)> {
    LockValue::parse(value).map(|fields| (fields.fence, fields.acquired_at_ms))
}

pub fn parse_hold_outcome(code: i64) -> Result<HolderOutcome> {
    match code {
        1 => Ok(HolderOutcome::Applied),
        0 => Ok(HolderOutcome::HeldByAnother),
        -1 => Ok(HolderOutcome::NotHeld),
        _ => Err(unexpected_reply()),
    }
}

pub fn error_for_non_lock_reply(key: &LockKey, reply: &Reply) -> StoreError {
    match reply.as_array() {
        Ok([Text(status)]) if status == b"no lock" => StoreError::NotALock(key.clone()),
        _ => unexpected_reply(),
    }
}
