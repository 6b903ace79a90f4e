//! Specification of the hand-over and release scripts.

use super::{Ownership, Sender, Spec, SpecError, Waiter, is_lock, new_grant, ownership};
use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, SetNxExpiry};
use lockgate_core::locks::{CandidateWaiter, GrantRecipient, HandOverTask, RegisteredWaiter, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_store::{HandOverScriptReply, HeldLock, HolderOutcome, ReleaseScriptReply};

impl Spec {
    /// Confirms a claim, undoes a grant or checks the key, and gives a free lock to the best waiter.
    pub fn hand_over(
        &mut self,
        key: &[u8],
        sender: &Sender,
        task: &HandOverTask,
        offers: &[CandidateWaiter],
        is_rule_key: bool,
    ) -> Result<HandOverScriptReply, SpecError> {
        let held = match self.get_string(key) {
            Err(refusal) => {
                // A key of the wrong type cannot have waiters.
                self.unregister(key, &sender.node);
                return Err(refusal);
            }
            Ok(held) => held.map(|(value, until)| (value.to_vec(), until)),
        };
        let mut own_waiters = self.best_local_waiters(key, sender, offers);
        if let Some((value, until_ms)) = held {
            match task {
                HandOverTask::Confirm { claim, offer } if **claim == *value => {
                    let is_confirmed_call = |waiter: &Waiter| waiter.offer.call == offer.call;
                    if own_waiters.first().is_some_and(is_confirmed_call) {
                        own_waiters.remove(0);
                    }
                    if self.is_expired(&offer.value_spec) {
                        return Ok(HandOverScriptReply::Expired(self.register(
                            key,
                            sender,
                            own_waiters.into_iter().next(),
                        )));
                    }
                    return Ok(self.confirm(key, sender, (&value, offer), own_waiters));
                }
                HandOverTask::Undo(expected) if **expected == *value => {}
                _ => {
                    let registered = self.register(key, sender, own_waiters.into_iter().next());
                    let has_plain = offers.iter().any(|offer| matches!(offer.value_spec, ValueSpec::SetNx { .. }));
                    if !is_lock(&value, until_ms, is_rule_key || has_plain) {
                        return Err(SpecError::NotALock);
                    }
                    let held = HeldLock { value: value.into(), left_ms: self.left_ms(until_ms) };
                    return Ok(HandOverScriptReply::StillHeld(held, registered));
                }
            }
            self.ending_fence = LockValue::parse(&value).map(|fields| fields.fence.0);
            self.locks.remove(key);
        }
        Ok(match self.grant_to_best_waiter(key, sender, own_waiters) {
            Some((handed, registered)) => HandOverScriptReply::HandedToWaiter(handed, registered),
            None => HandOverScriptReply::Free(None),
        })
    }

    /// Whether the absolute expiry of a `SET NX` has passed.
    fn is_expired(&self, form: &ValueSpec) -> bool {
        matches!(form, ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(at), .. } if *at <= self.now_ms())
    }

    fn confirm(
        &mut self,
        key: &[u8],
        sender: &Sender,
        (claim, offer): (&[u8], &CandidateWaiter),
        own_waiters: Vec<Waiter>,
    ) -> HandOverScriptReply {
        let granted = match &offer.value_spec {
            ValueSpec::SetNx { value, lease } => {
                self.write(key, value.to_vec(), self.expiry_ms(*lease));
                new_grant(0, value.to_vec())
            }
            ValueSpec::Lock { lease_ms, .. } => {
                let fields = LockValue::parse(claim).expect("a claim is a valid lock value");
                let call = super::acquire::call_field(claim);
                let call = std::str::from_utf8(&call[..call.len() - 1]).expect("node names are UTF-8");
                let value = super::encode_lock_value(
                    fields.owner,
                    fields.fence.0,
                    fields.priority,
                    fields.acquired_at_ms,
                    call,
                    fields.meta,
                );
                self.write(key, value.clone(), Some(self.now_ms() + lease_ms));
                new_grant(fields.fence.0, value)
            }
        };
        let registered = self.register(key, sender, own_waiters.into_iter().next());
        HandOverScriptReply::Confirmed(granted, registered)
    }

    /// Returns the value and expiry that replace another node's released claim. Only that node knows its next waiter, so the key becomes a
    /// claim for its call 0.
    fn replacement_claim(&self, key: &[u8], sender: &Sender) -> Option<(Vec<u8>, u64)> {
        let (value, until_ms) = self.get_string(key).ok()??;
        let claim = LockValue::parse(value).filter(|fields| fields.is_claim)?;
        let node = std::str::from_utf8(claim.node).expect("node names are UTF-8");
        let name = format!("{}?", super::format_call_field(node, CallId(0)));
        let claim_value = super::encode_lock_value(b"", 0, claim.priority, claim.acquired_at_ms, &name, b"");
        until_ms.filter(|_| node != sender.node).map(|until_ms| (claim_value, until_ms))
    }

    /// RELEASE, or FORCE if no owner is given. `at_us` is the time at which the real script ran.
    pub fn release(
        &mut self,
        key: &[u8],
        sender: &Sender,
        (owner, fence): (Option<&[u8]>, Option<Fence>),
        offers: &[CandidateWaiter],
        (is_rule_key, at_us): (bool, Option<u64>),
    ) -> Result<ReleaseScriptReply, SpecError> {
        let held = self.get_string(key)?.map(|(value, until_ms)| (value.to_vec(), until_ms));
        let is_another = |node: &String| *node != sender.node;
        // The release also ends the owner's waiting calls on other nodes, which need its time for that.
        let others_wait = self.queues.get(key).is_some_and(|queue| queue.waiters.keys().any(is_another));
        let release_result = |outcome| ReleaseScriptReply {
            released_at_us: others_wait.then(|| at_us.unwrap_or_default()),
            ..release_result(outcome)
        };
        if held.is_none() && fence.is_some() {
            return Ok(self::release_result(HolderOutcome::NotHeld));
        }
        let ended = match held {
            None => release_result(HolderOutcome::NotHeld),
            Some((value, until_ms)) => {
                let value = &value[..];
                let fields = LockValue::parse(value);
                // FORCE does not treat a plain string as a lock just because it has an expiry.
                let is_data = match owner {
                    None => fields.is_none() && !is_rule_key,
                    Some(_) => !is_lock(value, until_ms, is_rule_key),
                };
                if is_data {
                    return Err(SpecError::NotALock);
                }
                let ends_hold = match owner {
                    None => true,
                    // A release ends all calls of its owner, including one that only has a claim.
                    Some(owner) => match (ownership(value, owner), fence) {
                        (Ownership::Other, _) | (Ownership::HeldByOwner(None), Some(_)) => false,
                        (_, None) => true,
                        (_, Some(fence)) => fields.is_some_and(|fields| fields.fence == fence),
                    },
                };
                if !ends_hold {
                    return Ok(release_result(HolderOutcome::HeldByAnother));
                }
                let since_ms = fields.map(|fields| fields.acquired_at_ms).filter(|since| *since > 1);
                let taken = owner.is_none().then(|| Arc::from(value));
                self.ending_fence = fields.map(|fields| fields.fence.0);
                ReleaseScriptReply {
                    acquired_at_ms: since_ms,
                    ended_fence: fields.map_or(Fence(0), |fields| fields.fence),
                    forced_value: taken,
                    ..release_result(HolderOutcome::Applied)
                }
            }
        };
        if let Some((claim_value, until_ms)) = self.replacement_claim(key, sender) {
            let at_us = Some(at_us.unwrap_or_default());
            let own_waiters = self.best_local_waiters(key, sender, offers);
            self.write(key, claim_value.clone(), Some(until_ms));
            let registered = self.register(key, sender, own_waiters.into_iter().next());
            let handed = GrantRecipient::Claimed { call: None, value: claim_value.into() };
            return Ok(ReleaseScriptReply {
                hand_over: Some(handed),
                registered_waiter: Some(registered),
                released_at_us: at_us,
                ..ended
            });
        }
        let has_waiters = !offers.is_empty() || self.queues.contains_key(key);
        self.locks.remove(key);
        if !has_waiters {
            return Ok(ended);
        }
        let own_waiters = self.best_local_waiters(key, sender, offers);
        let (handed, registered): (_, RegisteredWaiter) = match self.grant_to_best_waiter(key, sender, own_waiters) {
            Some((handed, registered)) => (Some(handed), registered),
            None => (None, None::<CallId>),
        };
        Ok(ReleaseScriptReply { hand_over: handed, registered_waiter: Some(registered), ..ended })
    }
}

fn release_result(outcome: HolderOutcome) -> ReleaseScriptReply {
    ReleaseScriptReply {
        outcome,
        hand_over: None,
        registered_waiter: None,
        acquired_at_ms: None,
        ended_fence: Fence(0),
        forced_value: None,
        released_at_us: None,
        ended_shared: Vec::new(),
        group: None,
    }
}
