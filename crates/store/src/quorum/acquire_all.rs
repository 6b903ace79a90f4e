//! Acquires several locks on a quorum, all or none. Every caller takes them one by one in key order.

use super::grant_order::ValueTemplate;
use super::round::{ALL_MASTERS, Step, StepGuard, StepTarget};
use super::votes::VoteOutcome;
use crate::value::LockValue;
use crate::{
    AcquireAllAttempt, AcquireAllReply, AcquiredLock, HeldLock, PROVISIONAL_META, Store, StoreError, to_held_lock,
};
use lockgate_core::domain::{FIELD_SEPARATOR, LockKey};
use lockgate_core::locks::Grant;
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

impl Store {
    /// The quorum variant of [`Store::acquire_all`].
    pub(crate) async fn acquire_all_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        keys: &[LockKey],
        request: &AcquireAllAttempt<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AcquireAllReply, StoreError> {
        let mut guards = Vec::with_capacity(keys.len());
        for key in keys {
            guards.push(self.quorum.lock_key(key).await?);
        }
        let mut acquired = Vec::with_capacity(keys.len());
        for (key_index, guard) in guards.iter_mut().enumerate() {
            let is_rule_key = is_rule_key(&guard.key);
            let outcome = self.acquire_one_key(guard, masters, request, is_rule_key).await;
            let refusal = match outcome {
                Ok(KeyOutcome::Acquired(part)) => {
                    acquired.push(part);
                    continue;
                }
                Ok(KeyOutcome::Blocked { is_provisional }) => {
                    Ok(AcquireAllReply::Blocked { key_index: key_index, is_provisional })
                }
                Err(error) => Err(error),
            };
            self.roll_back_all(masters, &mut guards, &acquired, request.lease_ms).await;
            return refusal;
        }
        // Locks that the owner already holds are rewritten only once no key is blocked.
        for key_index in 0..acquired.len() {
            if let Err(error) = self
                .refresh_existing_hold(&mut guards[key_index], masters, request, &mut acquired[key_index].lock)
                .await
            {
                self.roll_back_all(masters, &mut guards, &acquired, request.lease_ms).await;
                return Err(error);
            }
        }
        Ok(AcquireAllReply::Granted(acquired.into_iter().map(|part| part.lock).collect()))
    }

    /// Acquires the lock if it is free, and leaves it unchanged otherwise.
    async fn acquire_one_key<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        request: &AcquireAllAttempt<'_>,
        is_rule_key: bool,
    ) -> Result<KeyOutcome, StoreError> {
        let AcquireAllAttempt { owner, call, level, lease_ms, now_ms } = *request;
        let (separator, level, node) = (char::from(FIELD_SEPARATOR), level.number(), self.node());
        let suffix = format!("{separator}{level}{separator}{now_ms}{separator}{node}:{call}{separator}");
        let template = ValueTemplate::fenced(owner, suffix.into_bytes(), lease_ms);
        // A registered waiter has priority, so only read the key if there is one.
        let template = guard.state().registered.is_none().then_some(template);
        let step_result =
            self.run_step(guard, masters, (StepTarget::FreeKey, is_rule_key), template.as_ref(), false).await;
        if let Some(grant) = step_result.grant {
            return Ok(KeyOutcome::Acquired(AcquiredKey {
                lock: AcquiredLock { grant, is_new: true, previous_value: None },
                left_ms: None,
            }));
        }
        let holder = match (&template, step_result.votes.outcome()) {
            (None, _) => step_result.votes.current_holder().map_err(|_| step_result.to_error(&guard.key))?,
            (Some(_), VoteOutcome::Held(holder) | VoteOutcome::Split(holder)) => Some(holder),
            _ => return Err(step_result.to_error(&guard.key)),
        };
        let Some(HeldLock { value, left_ms }) = holder else {
            return Ok(KeyOutcome::Blocked { is_provisional: false });
        };
        let left = left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        to_held_lock(&guard.key, &value, left, is_rule_key)?;
        let Some(fields) = LockValue::parse(&value).filter(|fields| fields.owner == owner && !fields.is_claim) else {
            let is_provisional = LockValue::parse(&value).is_some_and(|fields| fields.meta == PROVISIONAL_META);
            return Ok(KeyOutcome::Blocked { is_provisional });
        };
        let is_new = fields.call_id_on_node(node) == Some(call) && !fields.is_repeat;
        let grant = Grant { fence: fields.fence, value: value.clone() };
        Ok(KeyOutcome::Acquired(AcquiredKey {
            lock: AcquiredLock { grant, is_new, previous_value: Some(value) },
            left_ms,
        }))
    }

    /// Rewrites a lock that the owner already holds with this call's ID and lease.
    async fn refresh_existing_hold<C: Caller>(
        &self,
        guard: &mut StepGuard,
        masters: &[C],
        request: &AcquireAllAttempt<'_>,
        lock: &mut AcquiredLock,
    ) -> Result<(), StoreError> {
        let Some(fields) = lock.previous_value.as_deref().and_then(LockValue::parse) else { return Ok(()) };
        let (AcquireAllAttempt { owner, call, lease_ms, .. }, node) = (*request, self.node());
        let (marker, meta) = match fields.meta {
            PROVISIONAL_META => ("", &b""[..]),
            meta => (if lock.is_new { "" } else { "+" }, meta),
        };
        let (fence, level, acquired_at_ms) = (fields.fence, fields.level.number(), fields.acquired_at_ms);
        let suffix = format!("\x1f{}\x1f{level}\x1f{acquired_at_ms}\x1f{node}:{call}{marker}\x1f", fence.0);
        let new_value = ValueTemplate::literal(&[owner, suffix.as_bytes(), meta].concat(), format!("L{lease_ms}"));
        let replaced =
            self.run_step(guard, masters, (StepTarget::Value(&lock.grant.value), true), Some(&new_value), true).await;
        let Some(grant) = replaced.grant else { return Err(replaced.to_error(&guard.key)) };
        lock.grant.value = grant.value;
        Ok(())
    }

    /// Releases the newly acquired locks, and restores the previous values of those that the owner already held.
    async fn roll_back_all<C: Caller>(
        &self,
        masters: &[C],
        guards: &mut [StepGuard],
        acquired: &[AcquiredKey],
        lease_ms: u64,
    ) {
        for (guard, AcquiredKey { lock, left_ms }) in guards.iter_mut().zip(acquired) {
            if lock.previous_value.as_ref() == Some(&lock.grant.value) {
                continue;
            }
            let lease = format!("L{}", left_ms.unwrap_or(lease_ms).max(1));
            let target = StepTarget::Value(&lock.grant.value);
            let next = lock.previous_value.as_deref().map(|before| (before, &*lease, 0));
            let restore_step = Step { new_value: next, replaces: next.is_some(), ..Step::without_write(target, true) };
            guard.state().current_value.clone_from(&lock.previous_value);
            let (_, late) = self.quorum.run_ballot((masters, ALL_MASTERS), &guard.key, restore_step).await;
            self.quorum.process_late_replies(guard, masters, late, lock.previous_value.as_deref().unwrap_or_default());
        }
    }
}
