//! Confirms a grant before it is reported to the client: the peers must know the fence offset and, with `wait_replicas`, replicas must have
//! the grant. A grant that is not replicated in time is undone by its full value.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use super::Coordinator;
use super::peers::Question;
use crate::domain::{FastMap, Fence, LockKey, Moment, PlainLease, Replicas};
use crate::locks::{Event, Form, Grant};
use crate::protocol::frame::{Value, decode};
use crate::store::value::is_same_hold;
use crate::testing::injected_bug;
use crate::upstream::call::Caller;

/// How long to keep trying to undo a grant while the upstream is unavailable, in ms.
const GIVE_BACK_FOR_MS: u64 = 60_000;

/// Fences that no client has received yet, each with the number of calls awaiting its confirmation.
#[derive(Debug, Default)]
pub(super) struct Untold(Mutex<FastMap<LockKey, (Fence, usize)>>);

impl Untold {
    /// Registers a call that was granted `fence`. Returns whether no client has received that fence yet.
    fn begins(&self, key: &LockKey, fence: Fence, is_new: bool) -> bool {
        let mut untold = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match untold.get_mut(key) {
            Some((known, calls)) if *known == fence => *calls += 1,
            _ if is_new => drop(untold.insert(key.clone(), (fence, 1))),
            _ => return false,
        }
        true
    }

    /// Unregisters a call. Returns whether the fence is still unreported.
    fn ends(&self, key: &LockKey, fence: Fence, is_told: bool) -> bool {
        let mut untold = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((known, calls)) = untold.get_mut(key).filter(|(known, _)| *known == fence) else { return false };
        let _ = known;
        *calls -= 1;
        if is_told || *calls == 0 {
            untold.remove(key);
        }
        !is_told
    }
}

/// A grant awaiting confirmation. Dropping it undoes the grant, unless a client has already received its fence.
struct Pending<'a, C: Caller> {
    coordinator: &'a Arc<Coordinator>,
    key: &'a LockKey,
    grant: &'a Grant,
    form: &'a Form,
    service: &'a C,
    since: Moment,
    is_untold: bool,
}

impl<C: Caller> Pending<'_, C> {
    fn tells(mut self) {
        if self.is_untold {
            self.coordinator.untold.ends(self.key, self.grant.fence, true);
        }
        self.is_untold = false;
    }
}

impl<C: Caller> Drop for Pending<'_, C> {
    fn drop(&mut self) {
        if !self.is_untold {
            return;
        }
        let (coordinator, key, grant) = (self.coordinator, self.key, self.grant);
        if let Form::Plain { value, lease } = self.form {
            coordinator.takes_back_plain(key, value.clone(), *lease, self.since, self.service);
        } else if coordinator.untold.ends(key, grant.fence, false) && !injected_bug("keep-unreplicated-grant") {
            let lease_ms = self.form.lease_ms().unwrap_or(GIVE_BACK_FOR_MS);
            let event = Event::GivesBack { value: grant.value.clone(), lease_ms };
            let fed = coordinator.shards.feed_always(key, event, coordinator.now());
            coordinator.carry_out(fed, key, self.service);
        }
    }
}

impl Coordinator {
    /// Waits until the peers know the fence offset and enough replicas have `grant`. On failure, returns an error reply and undoes the
    /// grant, unless its owner already held it.
    pub(super) async fn confirmed_by_replicas<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        (grant, is_new): (&Grant, bool),
        form: &Form,
        service: &C,
    ) -> Result<(), String> {
        if !self.is_told_later() {
            return Ok(());
        }
        let is_plain = matches!(form, Form::Plain { .. });
        let is_untold = is_plain || self.untold.begins(key, grant.fence, is_new);
        let pending = Pending { coordinator: self, key, grant, form, service, since: self.now(), is_untold };
        if !injected_bug("skip-fence-offset-announcement") {
            self.others_know_fences().await;
        }
        match self.replicas_have(key, &grant.value, service).await {
            Ok(()) => {
                pending.tells();
                Ok(())
            }
            Err(why) => {
                let end = if is_untold { "the grant was undone" } else { "the existing hold is unchanged" };
                Err(format!(
                    "NOREPLICAS '{key}' is not granted: {why}; {end}, check INFO replication and wait_replicas"
                ))
            }
        }
    }

    /// Whether a grant must wait for replicas or peers before it is reported.
    pub(super) fn is_told_later(&self) -> bool {
        self.settings.replicas != Replicas::NotAsked || self.runs_ahead_of_others()
    }

    /// Whether fences lead the upstream's clock by more than the peers know, as after a failover that this node noticed first.
    fn runs_ahead_of_others(&self) -> bool {
        self.store.ahead_us() > self.ahead_known_us.load(Ordering::Relaxed) && !self.nodes.is_alone()
    }

    /// Sends a new fence offset to the peers before a client receives such a fence. Otherwise, losing the counter would let them issue
    /// lower fences. A silent peer learns it from the next heartbeat.
    pub(super) async fn others_know_fences(&self) {
        if self.runs_ahead_of_others() {
            let ahead_us = self.store.ahead_us();
            let question = Question::Fences(ahead_us, self.store.fence_max());
            self.ask_others(&LockKey::new(0, b""), &question, &[]).await;
            self.ahead_known_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Waits until enough replicas have `value`. The error gives the reason for the failure.
    pub(super) async fn replicas_have<C: Caller>(
        &self,
        key: &LockKey,
        value: &[u8],
        service: &C,
    ) -> Result<(), String> {
        if self.settings.replicas == Replicas::NotAsked {
            return Ok(());
        }
        let replicated = match service.replicated(&key.name, self.settings.replicas).await {
            Ok(Some(replicated)) => replicated,
            Ok(None) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        };
        if replicated.have_it < replicated.needed {
            let (have_it, needed) = (replicated.have_it, replicated.needed);
            return Err(format!("{have_it} of {needed} replicas had it within a second"));
        }
        match decode(&replicated.value) {
            Ok(Value::Bulk(now)) if is_same_hold(now, value) => Ok(()),
            // The lock was freed meanwhile, or lost in a restart or failover.
            Ok(_) => Err("the key no longer has this grant".into()),
            Err(_) => Err("invalid reply from the upstream".into()),
        }
    }

    /// Undoes a `SET NX` in the background. Its value does not identify the call, so the key is deleted only if its lease is also no longer
    /// than what remains of this call's. That excludes all later writes except those within the same round trip.
    pub(super) fn takes_back_plain<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        value: Arc<[u8]>,
        lease: PlainLease,
        since: Moment,
        service: &C,
    ) {
        let (coordinator, key, service) = (self.clone(), key.clone(), service.clone());
        let errand = self.errands.begin();
        tokio::task::spawn_local(async move {
            let _errand = errand;
            let until = coordinator.now().plus_ms(GIVE_BACK_FOR_MS);
            let mut failures = 0;
            while coordinator.now() < until {
                let passed_ms = coordinator.now().since_us(since) / 1000;
                let left_max = match lease {
                    PlainLease::Forever => None,
                    PlainLease::Ms(ms) => Some(ms.saturating_sub(passed_ms)),
                    PlainLease::AtMs(_) => Some(u64::MAX >> 12),
                };
                if coordinator.store.undo(&service, &key, &value, left_max).await.is_ok() {
                    coordinator.hint(&key);
                    return;
                }
                failures += 1;
                coordinator.pause(failures, Some(until)).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_is_untold_until_one_of_its_calls_is_told() {
        let (untold, key) = (Untold::default(), LockKey::new(0, b"k"));
        assert!(!untold.begins(&key, Fence(1), false), "the owner already has this fence");
        assert!(untold.begins(&key, Fence(2), true));
        assert!(untold.begins(&key, Fence(2), false), "a repeat of an unreported fence");
        assert!(untold.ends(&key, Fence(2), false), "the first call fails and undoes the grant");
        assert!(!untold.ends(&key, Fence(2), true), "the second call is answered");
        assert!(untold.begins(&key, Fence(3), true));
        assert!(untold.begins(&key, Fence(3), false));
        untold.ends(&key, Fence(3), true);
        assert!(!untold.ends(&key, Fence(3), false), "a reported grant is not undone");
        assert!(untold.0.lock().unwrap().is_empty());
    }
}
