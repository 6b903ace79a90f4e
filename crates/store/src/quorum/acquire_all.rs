//! Acquires several locks on a quorum, all or none. Every caller takes them one by one in key order.

use super::fan_out::ALL_MASTERS;
use super::step::{Step, StepTarget};
use super::votes::VoteOutcome;
use super::write::{LockedKey, Write};
use crate::error::Result;
use crate::lease::Lease;
use crate::transition::{AcquireAllInput, AcquireAllReply, AcquiredLock, HeldLock};
use lockgate_core::locks::Grant;
use lockgate_core::value::{GrantKind, LockValue, NewValue};

enum KeyOutcome {
    Acquired(AcquiredKey),
    Blocked { is_provisional: bool },
}

/// A lock that was free or that the owner already held.
struct AcquiredKey {
    lock: AcquiredLock,
    /// The lease that the owner had left on this lock before the multi-key acquire.
    left_ms: Option<u64>,
}

pub async fn acquire_all(keys: &mut [LockedKey<'_>], input: &AcquireAllInput<'_>) -> Result<AcquireAllReply> {
    let mut acquired = Vec::with_capacity(keys.len());
    let refusal = 'steps: {
        for (key_index, key) in keys.iter_mut().enumerate() {
            match key.acquire_if_free(input, input.is_rule_key[key_index]).await {
                Ok(KeyOutcome::Acquired(part)) => acquired.push(part),
                Ok(KeyOutcome::Blocked { is_provisional }) => {
                    break 'steps Ok(AcquireAllReply::Blocked { key_index, is_provisional });
                }
                Err(error) => break 'steps Err(error),
            }
        }
        // No key is blocked, so it is now safe to rewrite the locks that the owner already held.
        for (key, part) in keys.iter_mut().zip(&mut acquired) {
            if let Err(error) = key.refresh_hold(input, &mut part.lock).await {
                break 'steps Err(error);
            }
        }
        return Ok(AcquireAllReply::Granted(acquired.into_iter().map(|part| part.lock).collect()));
    };
    for (key, part) in keys.iter_mut().zip(&acquired) {
        key.undo_acquire(part, input.lease_ms).await;
    }
    refusal
}

impl LockedKey<'_> {
    /// Acquires the lock if it is free, and leaves it unchanged otherwise.
    async fn acquire_if_free(&mut self, input: &AcquireAllInput<'_>, is_rule_key: bool) -> Result<KeyOutcome> {
        let next = Write::Fenced(input.value, Lease::LockMs(input.lease_ms));
        // If a waiter is queued for the key, that waiter goes first, so read the key without writing.
        let next = self.guard.state().registered.is_none().then_some(&next);
        let result = self.run_step(StepTarget::FreeKey, is_rule_key, next).await;
        if let Some(grant) = result.grant {
            let lock = AcquiredLock { grant, is_new: true, previous_value: None };
            return Ok(KeyOutcome::Acquired(AcquiredKey { lock, left_ms: None }));
        }
        let holder = match (next, result.votes.outcome()) {
            (None, _) => result.votes.current_holder(&self.guard.key)?,
            (Some(_), VoteOutcome::Held(holder) | VoteOutcome::Split(holder)) => Some(holder),
            _ => return Err(result.to_error(&self.guard.key)),
        };
        let Some(holder) = holder else { return Ok(KeyOutcome::Blocked { is_provisional: false }) };
        let HeldLock { value, left_ms } = holder.ensure_lock(&self.guard.key, is_rule_key)?;
        let fields = LockValue::parse(&value);
        let Some(fields) = fields.filter(|fields| fields.owner == input.value.owner && !fields.is_claim) else {
            return Ok(KeyOutcome::Blocked { is_provisional: fields.is_some_and(|fields| fields.is_provisional()) });
        };
        let is_new = fields.was_acquired_by(self.node(), input.value.call);
        let grant = Grant { fence: fields.fence, value: value.clone() };
        let lock = AcquiredLock { grant, is_new, previous_value: Some(value) };
        Ok(KeyOutcome::Acquired(AcquiredKey { lock, left_ms }))
    }

    /// If the owner already held the lock, rewrites its value with the call ID and lease of `input`.
    async fn refresh_hold(&mut self, input: &AcquireAllInput<'_>, lock: &mut AcquiredLock) -> Result<()> {
        let Some(fields) = lock.previous_value.as_deref().and_then(LockValue::parse) else { return Ok(()) };
        let mut value = NewValue { level: fields.level, acquired_at_ms: fields.acquired_at_ms, ..input.value };
        // No client knows of a provisional hold, so replacing one does not count as a reacquisition.
        if !fields.is_provisional() {
            (value.kind, value.meta) = (if lock.is_new { GrantKind::First } else { GrantKind::Repeat }, fields.meta);
        }
        let next = Write::Literal(value.to_grant(fields.fence).value, Lease::LockMs(input.lease_ms));
        let replaced = self.replace(&lock.grant.value, &next).await;
        let Some(grant) = replaced.grant else { return Err(replaced.to_error(&self.guard.key)) };
        lock.grant.value = grant.value;
        Ok(())
    }

    /// Releases a newly acquired lock, or restores the previous value of one that the owner already held.
    async fn undo_acquire(&mut self, AcquiredKey { lock, left_ms }: &AcquiredKey, lease_ms: u64) {
        let (value, previous) = (&*lock.grant.value, lock.previous_value.as_deref());
        let step = match previous {
            Some(previous) if previous == value => return,
            Some(previous) => Step::restore(value, previous, Lease::remaining(left_ms.or(Some(lease_ms)))),
            None => Step::delete(value),
        };
        self.guard.state().current_value.clone_from(&lock.previous_value);
        let (_, late) = self.quorum.run_ballot(ALL_MASTERS, &self.guard.key, step).await;
        self.quorum.process_late_replies(&mut self.guard, late, previous.unwrap_or_default());
    }
}
