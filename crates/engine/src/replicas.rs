//! Confirms a grant before it is reported to the client: the peers must know the fence offset and, with `wait_replicas`, replicas must have
//! the grant. A grant that is not replicated in time is undone by its full value.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::LockService;
use super::rpc::RpcRequest;
use lockgate_core::domain::{FastMap, Fence, LockKey, MonotonicTime, ReplicaRequirement, SetNxExpiry};
use lockgate_core::locks::{Event, Grant, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::value::is_same_hold;
use lockgate_upstream::call::Caller;
use parking_lot::Mutex;

/// How long to keep trying to undo a grant while the upstream is unavailable, in ms.
const UNDO_TIMEOUT_MS: u64 = 60_000;

/// Fences that no client has received yet, each with the number of calls awaiting its confirmation.
#[derive(Debug, Default)]
pub(super) struct UnreportedFences(Mutex<FastMap<LockKey, (Fence, usize)>>);

impl UnreportedFences {
    /// Registers a call that was granted `fence`. Returns whether no client has received that fence yet.
    fn begin(&self, key: &LockKey, fence: Fence, is_new: bool) -> bool {
        let mut unreported = self.0.lock();
        match unreported.get_mut(key) {
            Some((known, calls)) if *known == fence => *calls += 1,
            _ if is_new => drop(unreported.insert(key.clone(), (fence, 1))),
            _ => return false,
        }
        true
    }

    /// Unregisters a call. Returns whether the fence is still unreported.
    fn finish(&self, key: &LockKey, fence: Fence, is_reported: bool) -> bool {
        let mut unreported = self.0.lock();
        let Some((known, calls)) = unreported.get_mut(key).filter(|(known, _)| *known == fence) else { return false };
        let _ = known;
        *calls -= 1;
        if is_reported || *calls == 0 {
            unreported.remove(key);
        }
        !is_reported
    }
}

/// A grant awaiting confirmation. Dropping it undoes the grant, unless a client has already received its fence.
struct PendingGrant<'a, C: Caller> {
    coordinator: &'a Arc<LockService>,
    key: &'a LockKey,
    grant: &'a Grant,
    form: &'a ValueSpec,
    service: &'a C,
    since: MonotonicTime,
    is_unreported: bool,
}

impl<C: Caller> PendingGrant<'_, C> {
    fn commit(mut self) {
        if self.is_unreported {
            self.coordinator.unreported_fences.finish(self.key, self.grant.fence, true);
        }
        self.is_unreported = false;
    }
}

impl<C: Caller> Drop for PendingGrant<'_, C> {
    fn drop(&mut self) {
        if !self.is_unreported {
            return;
        }
        let (coordinator, key, grant) = (self.coordinator, self.key, self.grant);
        if let ValueSpec::SetNx { value, lease } = self.form {
            coordinator.undo_set_nx(key, value.clone(), *lease, self.since, self.service);
        } else if coordinator.unreported_fences.finish(key, grant.fence, false)
            && !injected_bug("keep-unreplicated-grant")
        {
            let lease_ms = self.form.lease_ms().unwrap_or(UNDO_TIMEOUT_MS);
            let event = Event::UndoGrant { value: grant.value.clone(), lease_ms };
            let effects = coordinator.shards.feed_or_create(key, event, coordinator.now());
            coordinator.execute_effects(effects, key, self.service);
        }
    }
}

impl LockService {
    /// Waits until the peers know the fence offset and enough replicas have `grant`. On failure, returns an error reply and undoes the
    /// grant, unless its owner already held it.
    pub(super) async fn confirm_grant<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        (grant, is_new): (&Grant, bool),
        form: &ValueSpec,
        service: &C,
    ) -> Result<(), String> {
        if !self.needs_grant_confirmation() {
            return Ok(());
        }
        let is_plain = matches!(form, ValueSpec::SetNx { .. });
        let is_unreported = is_plain || self.unreported_fences.begin(key, grant.fence, is_new);
        let pending = PendingGrant { coordinator: self, key, grant, form, service, since: self.now(), is_unreported };
        if !injected_bug("skip-fence-offset-announcement") {
            self.announce_fence_offset().await;
        }
        match self.wait_for_replicas(key, &grant.value, service).await {
            Ok(()) => {
                pending.commit();
                Ok(())
            }
            Err(why) => {
                let end = if is_unreported { "the grant was undone" } else { "the existing hold is unchanged" };
                Err(format!(
                    "NOREPLICAS '{key}' is not granted: {why}; {end}, check INFO replication and wait_replicas"
                ))
            }
        }
    }

    /// Whether a grant must wait for replicas or peers before it is reported.
    pub(super) fn needs_grant_confirmation(&self) -> bool {
        self.settings.replicas != ReplicaRequirement::NotRequired || self.has_unannounced_fence_offset()
    }

    /// Whether fences lead the upstream's clock by more than the peers know, as after a failover that this node noticed first.
    fn has_unannounced_fence_offset(&self) -> bool {
        self.store.ahead_us() > self.announced_fence_offset_us.load(Ordering::Relaxed) && !self.nodes.is_alone()
    }

    /// Sends a new fence offset to the peers before a client receives such a fence. Otherwise, losing the counter would let them issue
    /// lower fences. A silent peer learns it from the next heartbeat.
    pub(super) async fn announce_fence_offset(&self) {
        if self.has_unannounced_fence_offset() {
            let ahead_us = self.store.ahead_us();
            let request = RpcRequest::Fences(ahead_us, self.store.max_fence());
            self.query_peers(&LockKey::new(0, b""), &request, &[]).await;
            self.announced_fence_offset_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Waits until enough replicas have `value`. The error gives the reason for the failure.
    pub(super) async fn wait_for_replicas<C: Caller>(
        &self,
        key: &LockKey,
        value: &[u8],
        service: &C,
    ) -> Result<(), String> {
        if self.settings.replicas == ReplicaRequirement::NotRequired {
            return Ok(());
        }
        let replicated = match service.wait_for_replicas(&key.name, self.settings.replicas).await {
            Ok(Some(replicated)) => replicated,
            Ok(None) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        };
        if replicated.replicas_acked < replicated.replicas_needed {
            let (have_it, needed) = (replicated.replicas_acked, replicated.replicas_needed);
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
    pub(super) fn undo_set_nx<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        value: Arc<[u8]>,
        lease: SetNxExpiry,
        since: MonotonicTime,
        service: &C,
    ) {
        let (coordinator, key, service) = (self.clone(), key.clone(), service.clone());
        let task_guard = self.background_tasks.begin();
        tokio::task::spawn_local(async move {
            let _task_guard = task_guard;
            let until = coordinator.now().plus_ms(UNDO_TIMEOUT_MS);
            let mut failures = 0;
            while coordinator.now() < until {
                let elapsed_ms = coordinator.now().since_us(since) / 1000;
                let remaining_max_ms = match lease {
                    SetNxExpiry::Never => None,
                    SetNxExpiry::AfterMs(ms) => Some(ms.saturating_sub(elapsed_ms)),
                    SetNxExpiry::AtUnixMs(_) => Some(u64::MAX >> 12),
                };
                if coordinator.store.undo(&service, &key, &value, remaining_max_ms).await.is_ok() {
                    coordinator.recheck_key(&key);
                    return;
                }
                failures += 1;
                coordinator.back_off(failures, Some(until)).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_is_unreported_until_one_of_its_calls_is_answered() {
        let (unreported, key) = (UnreportedFences::default(), LockKey::new(0, b"k"));
        assert!(!unreported.begin(&key, Fence(1), false), "the owner already has this fence");
        assert!(unreported.begin(&key, Fence(2), true));
        assert!(unreported.begin(&key, Fence(2), false), "a repeat of an unreported fence");
        assert!(unreported.finish(&key, Fence(2), false), "the first call fails and undoes the grant");
        assert!(!unreported.finish(&key, Fence(2), true), "the second call is answered");
        assert!(unreported.begin(&key, Fence(3), true));
        assert!(unreported.begin(&key, Fence(3), false));
        unreported.finish(&key, Fence(3), true);
        assert!(!unreported.finish(&key, Fence(3), false), "a reported grant is not undone");
        assert!(unreported.0.lock().is_empty());
    }
}
