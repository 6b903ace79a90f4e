//! Acquires several locks on a quorum, all or none. Every caller takes them one by one in key order.

use super::fan_out::ALL_MASTERS;
use super::key_guards::StepGuard;
use super::step::{Step, StepTarget};
use super::store::QuorumStore;
use super::votes::VoteOutcome;
use super::write::Write;
use crate::error::StoreError;
use crate::lease::Lease;
use crate::transition::{AcquireAllAttempt, AcquireAllReply, AcquiredLock, HeldLock};
use lockgate_core::locks::Grant;
use lockgate_core::value::{GrantKind, LockValue, NewValue};
use lockgate_upstream::call::Caller;

/// The result for one of the keys.
enum KeyOutcome {
    Acquired(AcquiredKey),
    Blocked { is_provisional: bool },
}

/// A lock that was free or that the owner already held.
struct AcquiredKey {
    lock: AcquiredLock,
    /// The owner's remaining lease before this call.
    left_ms: Option<u64>,
}

impl<C: Caller> QuorumStore<'_, C> {
    pub(super) async fn run_acquire_all(
        &self,
        guards: &mut [StepGuard],
        attempt: &AcquireAllAttempt<'_>,
        is_rule_key: &[bool],
    ) -> Result<AcquireAllReply, StoreError> {
        let mut acquired = Vec::with_capacity(guards.len());
        let refusal = 'steps: {
            for (key_index, guard) in guards.iter_mut().enumerate() {
                match self.acquire_one_key(guard, attempt, is_rule_key[key_index]).await {
                    Ok(KeyOutcome::Acquired(part)) => acquired.push(part),
                    Ok(KeyOutcome::Blocked { is_provisional }) => {
                        break 'steps Ok(AcquireAllReply::Blocked { key_index, is_provisional });
                    }
                    Err(error) => break 'steps Err(error),
                }
            }
            // Locks that the owner already holds are rewritten only once no key is blocked.
            for (guard, part) in guards.iter_mut().zip(&mut acquired) {
                if let Err(error) = self.refresh_existing_hold(guard, attempt, &mut part.lock).await {
                    break 'steps Err(error);
                }
            }
            return Ok(AcquireAllReply::Granted(acquired.into_iter().map(|part| part.lock).collect()));
        };
        self.roll_back_all(guards, &acquired, attempt.lease_ms).await;
        refusal
    }

    /// Acquires the lock if it is free, and leaves it unchanged otherwise.
    async fn acquire_one_key(
        &self,
        guard: &mut StepGuard,
        attempt: &AcquireAllAttempt<'_>,
        is_rule_key: bool,
    ) -> Result<KeyOutcome, StoreError> {
        let next = Write::Fenced(attempt.new_value(self.node), Lease::LockMs(attempt.lease_ms));
        // A registered waiter has priority, so only read the key if there is one.
        let next = guard.state().registered.is_none().then_some(&next);
        let result = self.quorum.run_step(guard, self.masters, (StepTarget::FreeKey, is_rule_key), next).await;
        if let Some(grant) = result.grant {
            let lock = AcquiredLock { grant, is_new: true, previous_value: None };
            return Ok(KeyOutcome::Acquired(AcquiredKey { lock, left_ms: None }));
        }
        let holder = match (next, result.votes.outcome()) {
            (None, _) => result.votes.current_holder(&guard.key)?,
            (Some(_), VoteOutcome::Held(holder) | VoteOutcome::Split(holder)) => Some(holder),
            _ => return Err(result.to_error(&guard.key)),
        };
        let Some(holder) = holder else { return Ok(KeyOutcome::Blocked { is_provisional: false }) };
        let HeldLock { value, left_ms } = holder.ensure_lock(&guard.key, is_rule_key)?;
        let fields = LockValue::parse(&value);
        let Some(fields) = fields.filter(|fields| fields.owner == attempt.owner && !fields.is_claim) else {
            return Ok(KeyOutcome::Blocked { is_provisional: fields.is_some_and(|fields| fields.is_provisional()) });
        };
        let is_new = fields.was_acquired_by(self.node, attempt.call);
        let grant = Grant { fence: fields.fence, value: value.clone() };
        let lock = AcquiredLock { grant, is_new, previous_value: Some(value) };
        Ok(KeyOutcome::Acquired(AcquiredKey { lock, left_ms }))
    }

    /// Rewrites a lock that the owner already holds with this call's ID and lease.
    async fn refresh_existing_hold(
        &self,
        guard: &mut StepGuard,
        attempt: &AcquireAllAttempt<'_>,
        lock: &mut AcquiredLock,
    ) -> Result<(), StoreError> {
        let Some(fields) = lock.previous_value.as_deref().and_then(LockValue::parse) else { return Ok(()) };
        let mut value = NewValue::new(attempt.owner, fields.level, fields.acquired_at_ms, self.node, attempt.call);
        // No client knows of a provisional hold, so replacing one is not a repeat.
        if !fields.is_provisional() {
            (value.kind, value.meta) = (if lock.is_new { GrantKind::First } else { GrantKind::Repeat }, fields.meta);
        }
        let next = Write::Literal(value.to_grant(fields.fence).value, Lease::LockMs(attempt.lease_ms));
        let replaced = self.quorum.replace(guard, self.masters, &lock.grant.value, &next).await;
        let Some(grant) = replaced.grant else { return Err(replaced.to_error(&guard.key)) };
        lock.grant.value = grant.value;
        Ok(())
    }

    /// Releases the newly acquired locks, and restores the previous values of those that the owner already held.
    async fn roll_back_all(&self, guards: &mut [StepGuard], acquired: &[AcquiredKey], lease_ms: u64) {
        for (guard, AcquiredKey { lock, left_ms }) in guards.iter_mut().zip(acquired) {
            let (value, previous) = (&*lock.grant.value, lock.previous_value.as_deref());
            let step = match previous {
                Some(previous) if previous == value => continue,
                Some(previous) => Step::restore(value, previous, Lease::remaining(left_ms.or(Some(lease_ms)))),
                None => Step::without_write(StepTarget::Value(value), true),
            };
            guard.state().current_value.clone_from(&lock.previous_value);
            let (_, late) = self.quorum.run_ballot((self.masters, ALL_MASTERS), &guard.key, step).await;
            self.quorum.process_late_replies(guard, self.masters, late, previous.unwrap_or_default());
        }
    }
}
