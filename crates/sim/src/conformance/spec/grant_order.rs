//! Specification of the grant order and of waiter registrations.

use super::{Sender, Spec, Waiter, encode_lock_value, format_call_field, new_grant};
use lockgate_core::domain::CallId;
use lockgate_core::locks::{CandidateWaiter, GrantRecipient, RegisteredWaiter, ValueSpec};

impl Spec {
    pub(super) fn registration_of(&self, key: &[u8], node: &str) -> Option<&Waiter> {
        self.queues.get(key)?.waiters.get(node)
    }

    /// Returns the best waiter of the other nodes. Ties are broken by node name.
    pub(super) fn best_remote_waiter(&self, key: &[u8], node: &str) -> Option<(String, Waiter)> {
        let others = self.queues.get(key)?.waiters.iter().filter(|(waiter_node, _)| *waiter_node != node);
        others
            .min_by_key(|(waiter_node, waiter)| (waiter.offer.rank, (*waiter_node).clone()))
            .map(|(waiter_node, w)| (waiter_node.clone(), w.clone()))
    }

    /// Returns the sender's two best waiters, among `offers` and a registration made by an attempt whose outcome the sender did not know
    /// yet.
    pub(super) fn best_local_waiters(&self, key: &[u8], sender: &Sender, offers: &[CandidateWaiter]) -> Vec<Waiter> {
        let mut own_waiters: Vec<Waiter> = offers.iter().map(Waiter::from_offer).collect();
        if let Some(own_registration) = self.registration_of(key, &sender.node)
            && own_registration.sent_us > sender.known_until_us
            && Some(own_registration.offer.call) != sender.stale_call
            && own_waiters.iter().all(|waiter| waiter.offer.call != own_registration.offer.call)
        {
            own_waiters.push(own_registration.clone());
            own_waiters.sort_by_key(|waiter| waiter.offer.rank);
        }
        own_waiters.truncate(2);
        own_waiters
    }

    pub(super) fn unregister(&mut self, key: &[u8], node: &str) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.waiters.remove(node);
            if queue.waiters.is_empty() {
                self.queues.remove(key);
            }
        }
    }

    /// Sets or removes the sender's registration. A changed registration extends the queue's expiry to at least the sender's queue TTL.
    pub(super) fn register(&mut self, key: &[u8], sender: &Sender, waiter: Option<Waiter>) -> RegisteredWaiter {
        let Some(waiter) = waiter else {
            self.unregister(key, &sender.node);
            return None;
        };
        let call = waiter.offer.call;
        let expires_at_ms = self.now_ms() + sender.queue_ttl_ms;
        let queue = self.queues.entry(key.to_vec()).or_default();
        let known = queue.waiters.insert(sender.node.clone(), waiter.clone());
        if known.is_none_or(|known| known.encode() != waiter.encode()) {
            queue.expires_at_ms = queue.expires_at_ms.max(expires_at_ms);
        }
        Some(call)
    }

    /// Writes the lock for a waiter. A `LOCK.*` waiter offered by its own node gets a grant, and any other waiter gets a claim.
    fn give_to_waiter(&mut self, key: &[u8], sender: &Sender, waiter_node: &str, waiter: &Waiter) -> GrantRecipient {
        let CandidateWaiter { call, priority, value_spec: form, claim_ms, .. } = &waiter.offer;
        let is_own = sender.node == waiter_node;
        let at_ms = sender.sent_us / 1000;
        let name = format_call_field(waiter_node, *call);
        match form {
            ValueSpec::Lock { owner, lease_ms, meta, .. } => {
                let fence = self.next_fence(sender.floor, sender.ahead_us);
                if is_own && waiter.sent_us == 0 {
                    let value = encode_lock_value(owner.as_bytes(), fence, *priority, at_ms, &name, meta);
                    self.write(key, value.clone(), Some(self.now_ms() + lease_ms));
                    return GrantRecipient::LocalWaiter { call: *call, grant: new_grant(fence, value) };
                }
                let value = encode_lock_value(owner.as_bytes(), fence, *priority, at_ms, &format!("{name}?"), meta);
                self.write_claim(key, waiter_node, is_own.then_some(*call), (value, *claim_ms))
            }
            ValueSpec::SetNx { .. } => {
                let value = encode_lock_value(b"", 0, *priority, at_ms, &format!("{name}?"), b"");
                self.write_claim(key, waiter_node, is_own.then_some(*call), (value, *claim_ms))
            }
        }
    }

    fn write_claim(
        &mut self,
        key: &[u8],
        waiter_node: &str,
        call: Option<CallId>,
        (value, ms): (Vec<u8>, u64),
    ) -> GrantRecipient {
        self.write(key, value.clone(), Some(self.now_ms() + ms));
        if call.is_none() {
            self.unregister(key, waiter_node);
        }
        GrantRecipient::Claimed { call, value: value.into() }
    }

    /// Gives the free lock to the best waiter of all nodes. Returns `None` if there are no waiters.
    pub(super) fn grant_to_best_waiter(
        &mut self,
        key: &[u8],
        sender: &Sender,
        own_waiters: Vec<Waiter>,
    ) -> Option<(GrantRecipient, RegisteredWaiter)> {
        let other = self.best_remote_waiter(key, &sender.node);
        let mut own_waiters = own_waiters.into_iter();
        let first = own_waiters.next();
        let second = own_waiters.next();
        let is_own = first.as_ref().is_some_and(|first| {
            let own_registration = (first.offer.rank, &sender.node);
            other.as_ref().is_none_or(|(waiter_node, other)| own_registration < (other.offer.rank, waiter_node))
        });
        let (handed, best) = match (first, other) {
            (Some(first), _) if is_own => (self.give_to_waiter(key, sender, &sender.node, &first), second),
            (first, Some((waiter_node, other))) => (self.give_to_waiter(key, sender, &waiter_node, &other), first),
            _ => {
                self.unregister(key, &sender.node);
                return None;
            }
        };
        let registered = self.register(key, sender, best);
        Some((handed, registered))
    }
}
