//! Specification of `LOCK.ACQUIRE` and `SET NX`.

use super::{
    PROVISIONAL_META, Sender, Spec, SpecError, Waiter, encode_lock_value, format_call_field, is_lock, new_grant,
};
use lockgate_core::domain::FIELD_SEPARATOR;
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, Grant, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_store::{AcquireAttempt, AcquireScriptReply, HeldLock};

impl Spec {
    /// `arrival_us` is the time at which the real script ran.
    pub fn acquire(
        &mut self,
        key: &[u8],
        sender: &Sender,
        attempt: &AcquireAttempt,
        offers: &[CandidateWaiter],
        (arrival_us, is_rule_key): (u64, bool),
    ) -> Result<AcquireScriptReply, SpecError> {
        let rank_input = &attempt.rank_input;
        let position = QueuePosition {
            arrival_us: rank_input.arrival_us.unwrap_or(arrival_us),
            first_call_id: rank_input.first_call_id,
        };
        let rank = WaiterRank::new(attempt.priority, position, rank_input.promote_after_us);
        let offer = CandidateWaiter {
            call: attempt.call,
            rank,
            priority: attempt.priority,
            value_spec: attempt.value_spec.clone(),
            claim_ms: rank_input.claim_ms,
        };
        let requester = Waiter { offer, sent_us: sender.sent_us };
        let held = match (self.get_string(key), &attempt.value_spec) {
            (Err(SpecError::WrongType), ValueSpec::SetNx { .. }) => return Ok(AcquireScriptReply::NotSet),
            (held, _) => held?.map(|(value, until)| (value.to_vec(), until)),
        };
        let Some((value, until_ms)) = held else {
            return Ok(self.acquire_free_key(key, sender, attempt, (requester, offers), arrival_us));
        };
        match &attempt.value_spec {
            ValueSpec::Lock { owner, lease_ms, meta, .. } => {
                if let Some(fields) = LockValue::parse(&value).filter(|fields| fields.owner == owner.as_bytes()) {
                    // A provisional request only checks the holder, and leaves the hold unchanged.
                    if **meta == *PROVISIONAL_META && !fields.is_claim {
                        return Ok(AcquireScriptReply::Repeated(
                            new_grant(fields.fence.0, value.clone()),
                            value.into(),
                        ));
                    }
                    let name = format_call_field(&sender.node, attempt.call);
                    // Only another call's hold gets the repeat marker. A claim or a provisional hold was never returned to a client.
                    let is_unreported = fields.is_claim || fields.is_provisional();
                    let marker = if call_field(&value) == name.as_bytes() || is_unreported { "" } else { "+" };
                    let acquired_at_ms = fields.acquired_at_ms;
                    let fence = match fields.is_claim || fields.fence.0 < sender.failover_floor {
                        true => {
                            self.ending_fence = Some(fields.fence.0);
                            self.next_fence(sender.floor, sender.ahead_us)
                        }
                        false => fields.fence.0,
                    };
                    let new_value = encode_lock_value(
                        owner.as_bytes(),
                        fence,
                        attempt.priority,
                        acquired_at_ms,
                        &format!("{name}{marker}"),
                        meta,
                    );
                    self.write(key, new_value.clone(), Some(self.now_ms() + lease_ms));
                    return Ok(AcquireScriptReply::Repeated(new_grant(fence, new_value), value.into()));
                }
            }
            ValueSpec::SetNx { .. } if !rank_input.may_queue => return Ok(AcquireScriptReply::NotSet),
            ValueSpec::SetNx { .. } => {}
        }
        // A data key cannot have waiters.
        if !is_lock(&value, until_ms, is_rule_key || matches!(attempt.value_spec, ValueSpec::SetNx { .. })) {
            return Err(SpecError::NotALock);
        }
        let mut registered =
            self.registration_of(key, &sender.node).map(|own_registration| own_registration.offer.call);
        if rank_input.may_queue
            && self.registration_of(key, &sender.node).is_none_or(|own| {
                rank < own.offer.rank || (rank_input.arrival_us.is_none() && own.offer.call == attempt.call)
            })
        {
            registered = self.register(key, sender, Some(requester));
        }
        let held = HeldLock { value: value.into(), left_ms: self.left_ms(until_ms) };
        Ok(AcquireScriptReply::Refused(held, rank_input.may_queue.then_some(registered), arrival_us))
    }

    fn acquire_free_key(
        &mut self,
        key: &[u8],
        sender: &Sender,
        attempt: &AcquireAttempt,
        (requester, offers): (Waiter, &[CandidateWaiter]),
        arrival_us: u64,
    ) -> AcquireScriptReply {
        let rank = requester.offer.rank;
        let has_queue = self.queues.contains_key(key);
        let mut own_waiters = self.best_local_waiters(key, sender, offers);
        let goes_first = own_waiters.first().is_none_or(|first| rank <= first.offer.rank)
            && self
                .best_remote_waiter(key, &sender.node)
                .is_none_or(|(waiter_node, other)| (rank, &sender.node) < (other.offer.rank, &waiter_node));
        if goes_first {
            let grant = self.grant_to_caller(key, sender, attempt);
            let registered = self.register(key, sender, own_waiters.into_iter().next());
            // The registration is reported only if some node has waiters.
            return AcquireScriptReply::Granted(grant, (has_queue || !offers.is_empty()).then_some(registered));
        }
        if attempt.rank_input.may_queue {
            own_waiters.push(requester);
            own_waiters.sort_by_key(|waiter| waiter.offer.rank);
            own_waiters.truncate(2);
        }
        let (handed, registered) =
            self.grant_to_best_waiter(key, sender, own_waiters).expect("a waiter outranks the caller");
        AcquireScriptReply::HandedToWaiter(handed, registered, arrival_us)
    }

    fn grant_to_caller(&mut self, key: &[u8], sender: &Sender, attempt: &AcquireAttempt) -> Grant {
        match &attempt.value_spec {
            ValueSpec::Lock { owner, lease_ms, meta, .. } => {
                let fence = self.next_fence(sender.floor, sender.ahead_us);
                let name = format_call_field(&sender.node, attempt.call);
                let value =
                    encode_lock_value(owner.as_bytes(), fence, attempt.priority, sender.sent_us / 1000, &name, meta);
                self.write(key, value.clone(), Some(self.now_ms() + lease_ms));
                new_grant(fence, value)
            }
            ValueSpec::SetNx { value, lease } => {
                self.write(key, value.to_vec(), self.expiry_ms(*lease));
                new_grant(0, value.to_vec())
            }
        }
    }
}

/// Returns the `node:call` field of a lock value, including any marker.
pub fn call_field(value: &[u8]) -> &[u8] {
    value.split(|byte| *byte == FIELD_SEPARATOR).nth(4).unwrap_or_default()
}
