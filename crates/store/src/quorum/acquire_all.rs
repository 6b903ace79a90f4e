//! Acquires several locks on a quorum, all or none. Every caller takes them one by one in key order.

use super::fan_out::ALL_MASTERS;
use super::turns::Turn;
use super::vote_request::{TargetHold, VoteRequest};
use super::votes::VoteOutcome;
use super::write::{LockWrite, QuorumKey};
use crate::error::Result;
use crate::lease::Lease;
use crate::transition::{AcquireAllInput, AcquireAllReply, AcquiredLock, HeldLock};
use lockgate_core::locks::Grant;
use lockgate_core::locks::rank::{ALLOWED_PROMOTE_AFTER_US, QueuePosition, WaiterRank};
use lockgate_core::value::{GrantKind, LockValue, NewValue};

enum KeyOutcome {
    Acquired(AcquiredKey),
    Blocked { is_provisional: bool },
}

/// A lock that was free or that the owner already held.
struct AcquiredKey {
    lock: AcquiredLock,
    /// The lease that the owner had left on this lock before the multi-key acquire.
    previous_lease_left_ms: Option<u64>,
}

pub async fn acquire_all(keys: &mut [QuorumKey<'_>], input: &AcquireAllInput<'_>) -> Result<AcquireAllReply> {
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
            if let Err(error) = key.renew_if_already_held(input, &mut part.lock).await {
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

impl QuorumKey<'_> {
    /// Acquires the lock if it is free, and leaves it unchanged otherwise.
    async fn acquire_if_free(&mut self, input: &AcquireAllInput<'_>, is_rule_key: bool) -> Result<KeyOutcome> {
        let next = LockWrite::Fenced(input.value, Lease::LockMs(input.lease_ms));
        let shared = &self.quorum.shared;
        // The call ranks behind all waiters but those that a freeze holds back.
        let rank = shared.freezes.allowed_level(&self.key_guard.key).map_or(WaiterRank::LAST, |level| {
            let position = QueuePosition { arrival_us: shared.turns.clock.now_us(), first_call_id: input.value.call };
            WaiterRank::new(level, position, ALLOWED_PROMOTE_AFTER_US)
        });
        // If a waiter is queued for the key, that waiter goes first, so read the key without writing.
        let is_first = self.key_guard.state().best_local_waiter.as_ref().is_none_or(|best| rank < best.offer.rank);
        let next = is_first.then_some(&next);
        // So does a waiter of another node.
        let turn = Turn::keeping(Some(rank), self.key_guard.state().best_local_waiter.as_ref());
        let result = self.end_hold_and_write(TargetHold::FreeKey, is_rule_key, next, next.map(|_| turn)).await;
        if let Some(grant) = result.grant {
            let lock = AcquiredLock { grant, is_new: true, previous_value: None };
            return Ok(KeyOutcome::Acquired(AcquiredKey { lock, previous_lease_left_ms: None }));
        }
        let holder = match (next, result.votes.outcome()) {
            (None, _) => result.votes.current_holder(&self.key_guard.key)?,
            (Some(_), VoteOutcome::Held(holder) | VoteOutcome::Split(holder)) => Some(holder),
            (Some(_), VoteOutcome::Yielded) => None,
            _ => return Err(result.to_error(&self.key_guard.key)),
        };
        let Some(holder) = holder else { return Ok(KeyOutcome::Blocked { is_provisional: false }) };
        let HeldLock { value, left_ms: previous_lease_left_ms } =
            holder.ensure_is_lock(&self.key_guard.key, is_rule_key)?;
        let fields = LockValue::parse(&value);
        let Some(fields) = fields.filter(|fields| fields.owner == input.value.owner && !fields.is_claim) else {
            return Ok(KeyOutcome::Blocked { is_provisional: fields.is_some_and(|fields| fields.is_provisional()) });
        };
        let is_new = fields.was_acquired_by(self.node(), input.value.call);
        let grant = Grant { fence: fields.fence, value: value.clone() };
        let lock = AcquiredLock { grant, is_new, previous_value: Some(value) };
        Ok(KeyOutcome::Acquired(AcquiredKey { lock, previous_lease_left_ms }))
    }

    /// If the owner already held the lock, rewrites its value with the call ID and lease of `input`.
    async fn renew_if_already_held(&mut self, input: &AcquireAllInput<'_>, lock: &mut AcquiredLock) -> Result<()> {
        let Some(fields) = lock.previous_value.as_deref().and_then(LockValue::parse) else { return Ok(()) };
        let mut value = NewValue { priority: fields.priority, acquired_at_ms: fields.acquired_at_ms, ..input.value };
        // No client knows of a provisional hold, so replacing one does not count as a reacquisition.
        if !fields.is_provisional() {
            (value.kind, value.meta) =
                (if lock.is_new { GrantKind::First } else { GrantKind::Reacquisition }, fields.client_meta());
        }
        let next = LockWrite::Literal(value.to_grant(fields.fence).value, Lease::LockMs(input.lease_ms));
        let replaced = self.replace_value(&lock.grant.value, &next).await;
        let Some(grant) = replaced.grant else { return Err(replaced.to_error(&self.key_guard.key)) };
        lock.grant.value = grant.value;
        Ok(())
    }

    /// Releases a newly acquired lock, or restores the previous value of one that the owner already held.
    async fn undo_acquire(&mut self, AcquiredKey { lock, previous_lease_left_ms }: &AcquiredKey, lease_ms: u64) {
        let value = &*lock.grant.value;
        let previous = lock.previous_value.as_deref();
        let step = match previous {
            Some(previous) if previous == value => return,
            Some(previous) => VoteRequest::restore_value(
                value,
                previous,
                Lease::from_remaining_ms(previous_lease_left_ms.or(Some(lease_ms))),
            ),
            None => VoteRequest::delete_value(value),
        };
        self.key_guard.state().last_written_value.clone_from(&lock.previous_value);
        let (_, late) = self.quorum.run_vote(ALL_MASTERS, &self.key_guard.key, step).await;
        self.quorum.process_late_replies(&mut self.key_guard, late, previous.unwrap_or_default());
    }
}
