//! Makes a grant safe before the client hears of it. Other nodes must know how far fences have run ahead of the clock and, with
//! `wait_replicas`, replicas must have the grant. A grant that is not replicated in time is undone.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_node::Node;
use lockgate_node::error::{LockError, Unconfirmed, UnconfirmedChange};
use lockgate_node::peers::{RPC_TIMEOUT, query};
use lockgate_store::Store;
use lockgate_telemetry::events::EventClient;

use super::unreported::{GrantOrigin, Outcome, UnreportedGrants};
use crate::confirmation::{LeaseConfirmation, PROMPT_CONFIRMATION_MS, WrittenLease};
use crate::deadlock::DeadlockDetector;
use crate::events::{GrantKind, Granted, HoldChange};
use crate::holds::Holds;
use crate::queue_driver::QueueDriver;
use crate::wait_queues::GRANT_UNDO_TIMEOUT_MS;
use lockgate_upstream::call::caller::LinkCaller;

/// How much of a lease is assumed to have passed when the confirmation of its grant begins, in ms.
const GRANT_AGE_MAX_MS: u64 = 250;

/// How often the renewal of an observed grant is sent. The link that has lost the grant's reply can lose the first one too.
const OBSERVED_GRANT_ATTEMPTS: u32 = 4;

/// How much of a lease its confirmation may use up. A client that `may_wait` counts the lease from the reply, and any other only needs
/// most of it to be left.
pub(super) fn confirmation_allowance_ms(lease_ms: u64, may_wait: bool) -> u64 {
    PROMPT_CONFIRMATION_MS.max(if may_wait { 0 } else { lease_ms / 4 })
}

/// A grant that is waiting for replicas or peers. Dropping it undoes the grant, unless a client has already received its fence.
pub struct PendingGrant<'a> {
    grants: &'a Arc<GrantRecorder>,
    key: &'a LockKey,
    grant: &'a Grant,
    value_spec: &'a ValueSpec,
    service_caller: &'a LinkCaller,
    granted_at: MonotonicTime,
    is_unreported: bool,
}

impl PendingGrant<'_> {
    fn hold_key(&self) -> Cow<'_, LockKey> {
        self.key.for_mode(self.value_spec.mode(), self.value_spec.display_owner())
    }

    /// Waits until enough replicas have the grant and the other nodes know how far fences lead the clock.
    pub async fn confirm(&self) -> Result<(), Unconfirmed> {
        self.grants.announce_fence_offset().await;
        let lease_ms = self.grants.confirmation.lease_ms_of(self.value_spec);
        let lease = WrittenLease::Granted { value: &self.grant.value, lease_ms };
        self.grants.confirmation.confirm(self.service_caller, &self.hold_key(), lease).await
    }

    /// Gives a `LOCK.*` hold its lease again if the confirmation was slow, as when a peer hangs. Fails if the hold may have ended.
    pub async fn restore_lease(&self, may_wait: bool) -> Result<(), Unconfirmed> {
        let Node { clock, store, .. } = &*self.grants.node;
        let has_passed = |ms: u64| clock.now() > self.granted_at.plus_ms(ms);
        let is_used_up = |lease_ms: &u64| has_passed(confirmation_allowance_ms(*lease_ms, may_wait));
        let Some(lease_ms) = self.value_spec.lease_ms().filter(is_used_up) else { return Ok(()) };
        if self.value_spec.is_set_nx() {
            return if has_passed(lease_ms) { Err(Unconfirmed::LeaseEnded) } else { Ok(()) };
        }
        // A repeat is not renewed, because its owner may have set another lease meanwhile.
        let renewal = match self.is_unreported {
            true => store.renew_lease(self.service_caller, &self.hold_key(), &self.grant.value, lease_ms).await.ok(),
            false => None,
        };
        match renewal {
            Some(true) => Ok(()),
            _ if has_passed(lease_ms.saturating_sub(GRANT_AGE_MAX_MS).max(lease_ms / 2)) => {
                Err(Unconfirmed::LeaseEnded)
            }
            // The hold was forced or released. Its reply is like any that such a command overtakes.
            Some(false) | None => Ok(()),
        }
    }

    /// Keeps the grant, which is about to be reported.
    pub fn commit(mut self) {
        if self.is_unreported {
            self.grants.unreported.on_reported(&self.hold_key(), self.grant.fence);
        }
        self.is_unreported = false;
    }

    /// Whether the grant is new, and another one could be confirmed later.
    pub fn is_worth_retrying(&self, why: &Unconfirmed) -> bool {
        let expires_at = |lease_ms: u64| self.granted_at.plus_ms(lease_ms.saturating_sub(GRANT_AGE_MAX_MS));
        let may_have_expired =
            self.value_spec.lease_ms().is_some_and(|ms| expires_at(ms) <= self.grants.node.clock.now());
        self.is_unreported && why.is_transient(may_have_expired)
    }

    /// Undoes the grant through `requeue`, which puts the call back into its queue, so that the undo hands the lock to it again. `requeue`
    /// gets the value to undo, unless that is the value of a `SET NX`. Returns whether the call is back in its queue.
    pub fn undo_and_requeue(mut self, why: &Unconfirmed, requeue: impl FnOnce(Option<Arc<[u8]>>) -> bool) -> bool {
        let ValueSpec::Lock { lease_ms, .. } = *self.value_spec else { return requeue(None) };
        self.is_unreported = false;
        let value = match self.grants.unreported.on_failed(&self.hold_key(), self.grant.fence) {
            // A later grant of the key takes the place of one that has expired, which then looks reported.
            Outcome::Reported => return why.is_lease_gone() && requeue(None),
            Outcome::OthersPending => return requeue(None),
            Outcome::Undo(value) => value,
        };
        let is_requeued = requeue(Some(value.clone()));
        if !is_requeued {
            self.grants.queue_driver.undo_grant(self.key, value, lease_ms, self.service_caller);
        }
        is_requeued
    }

    /// The error for a client whose grant was not confirmed.
    pub fn to_error(&self, why: Unconfirmed) -> LockError {
        let change = if self.is_unreported { UnconfirmedChange::Grant } else { UnconfirmedChange::Repeat };
        LockError::unconfirmed(self.key, change, why)
    }
}

impl Drop for PendingGrant<'_> {
    fn drop(&mut self) {
        let PendingGrant { grants, key, grant, value_spec, service_caller, granted_at, is_unreported: true } = *self
        else {
            return;
        };
        if let ValueSpec::SetNx { value, lease } = value_spec {
            let undo =
                undo_set_nx(grants.clone(), key.clone(), value.clone(), *lease, granted_at, service_caller.clone());
            grants.node.tasks.spawn(Box::pin(undo));
        } else if let Outcome::Undo(value) = grants.unreported.on_failed(&self.hold_key(), grant.fence) {
            grants.queue_driver.undo_grant(
                key,
                value,
                value_spec.lease_ms().unwrap_or(GRANT_UNDO_TIMEOUT_MS),
                service_caller,
            );
        }
    }
}

/// Undoes a `SET NX`. Another client may since have written the same value, so the key is deleted only if its TTL is no longer than what
/// remains of this call's lease. That protects all later writes except those within the same round trip.
async fn undo_set_nx(
    grants: Arc<GrantRecorder>,
    key: LockKey,
    value: Arc<[u8]>,
    lease: SetNxExpiry,
    since: MonotonicTime,
    service: LinkCaller,
) {
    let Node { clock, settings, store, .. } = &*grants.node;
    let until = clock.now().plus_ms(GRANT_UNDO_TIMEOUT_MS);
    let mut failures = 0;
    while clock.now() < until {
        let remaining_max_ms = match lease {
            SetNxExpiry::Never => None,
            SetNxExpiry::AfterMs(ms) => Some(ms.saturating_sub(clock.now().micros_since(since) / 1000)),
            SetNxExpiry::AtUnixMs(_) => Some(u64::MAX >> 12),
        };
        if store.undo_set_nx(&service, &key, &value, remaining_max_ms).await.is_ok() {
            return grants.queue_driver.recheck_key(&key);
        }
        failures += 1;
        clock.sleep_ms(settings.retry_delay_ms(failures), Some(until)).await;
    }
}

/// What has become of a grant that was read from its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObservedGrant {
    /// It may be reported.
    Protected,
    Gone,
    /// The upstream has not answered.
    Unconfirmed,
}

/// Waits until grants are safe to report to the client, and records them as holds of this node.
pub struct GrantRecorder {
    node: Arc<Node>,
    unreported: UnreportedGrants,
    /// The largest lead of fences over the upstream's clock that this node has announced to the other nodes, in µs.
    announced_fence_offset_us: AtomicU64,
    confirmation: Arc<LeaseConfirmation>,
    queue_driver: Arc<QueueDriver>,
    deadlocks: Arc<DeadlockDetector>,
    holds: Arc<Holds>,
}

impl GrantRecorder {
    pub fn new(
        node: Arc<Node>,
        confirmation: Arc<LeaseConfirmation>,
        queue_driver: Arc<QueueDriver>,
        deadlocks: Arc<DeadlockDetector>,
        holds: Arc<Holds>,
    ) -> Self {
        GrantRecorder {
            node,
            unreported: UnreportedGrants::default(),
            announced_fence_offset_us: AtomicU64::new(0),
            confirmation,
            queue_driver,
            deadlocks,
            holds,
        }
    }

    /// Starts the confirmation of `grant`. The result must be committed before the grant is reported.
    pub fn begin_confirmation<'a>(
        self: &'a Arc<Self>,
        key: &'a LockKey,
        (grant, origin): (&'a Grant, GrantOrigin<'_>),
        value_spec: &'a ValueSpec,
        service_caller: &'a LinkCaller,
    ) -> PendingGrant<'a> {
        let is_set_nx = matches!(value_spec, ValueSpec::SetNx { .. });
        let is_unreported = is_set_nx
            || self.unreported.register(&key.for_mode(value_spec.mode(), value_spec.display_owner()), grant, origin);
        let granted_at = self.node.clock.now();
        PendingGrant { grants: self, key, grant, value_spec, service_caller, granted_at, is_unreported }
    }

    /// Enters a grant that was read from the key into the ledger, by renewing it. Only script replies enter the ledger, and the
    /// reply with this grant was lost or is late. On a quorum, the renewal shows that the value is not one that a failed vote has left on
    /// some masters.
    pub async fn protect_observed_grant(
        &self,
        key: &LockKey,
        grant: &Grant,
        value_spec: &ValueSpec,
        service: &LinkCaller,
    ) -> ObservedGrant {
        let store = &self.node.store;
        let leases = store.leases();
        let is_recorded = || leases.knows_fence(key, grant.fence);
        // Shared and counted holds are not in the key's value, so a script has reported them.
        let needs_record = leases.is_recording() && value_spec.mode().is_exclusive() && !is_recorded();
        if !needs_record && Store::has_single_master(service) {
            return ObservedGrant::Protected;
        }
        let lease_ms = value_spec.lease_ms().unwrap_or_default();
        for failures in 1..=OBSERVED_GRANT_ATTEMPTS {
            match store.renew_lease(service, key, &grant.value, lease_ms).await {
                Ok(is_renewed) if is_renewed || is_recorded() => return ObservedGrant::Protected,
                Ok(_) => return ObservedGrant::Gone,
                Err(_) => self.node.clock.sleep_ms(self.node.settings.retry_delay_ms(failures), None).await,
            }
        }
        match is_recorded() {
            true => ObservedGrant::Protected,
            // A vote without a majority is an ordinary refusal.
            false if service.quorum_callers().is_some() => ObservedGrant::Gone,
            false => ObservedGrant::Unconfirmed,
        }
    }

    /// Gives a new grant its lease again if a check that began at `since` was slow. Returns `false` if the hold may have ended.
    pub async fn restore_lease_since(
        &self,
        since: MonotonicTime,
        (key, grant): (&LockKey, &Grant),
        lease_ms: u64,
        service: &LinkCaller,
    ) -> bool {
        self.node.clock.now() <= since.plus_ms(PROMPT_CONFIRMATION_MS)
            || matches!(
                self.node.store.renew_lease(service, &key.for_value(&grant.value), &grant.value, lease_ms).await,
                Ok(true)
            )
    }

    /// Whether a grant of `key` must wait for replicas or peers before it is reported.
    #[inline]
    pub fn needs_confirmation(&self, key: &LockKey, value_spec: &ValueSpec) -> bool {
        self.confirmation.is_needed_for_grant(key, value_spec) || self.has_unannounced_fence_offset()
    }

    /// Whether every grant must.
    #[inline]
    pub fn need_all_confirmation(&self) -> bool {
        self.confirmation.is_needed_for_all() || self.has_unannounced_fence_offset()
    }

    /// Whether fences lead the upstream's clock by more than the other nodes have been told, as can happen after a failover.
    fn has_unannounced_fence_offset(&self) -> bool {
        self.node.store.fences().failover_offset_us() > self.announced_fence_offset_us.load(Ordering::Relaxed)
            && !self.node.membership.is_alone()
    }

    /// Tells the other nodes if fences now lead the clock by more than they know. Otherwise they could issue lower fences after the
    /// upstream loses its fence counter. A node that does not respond learns it from the next heartbeat.
    pub async fn announce_fence_offset(&self) {
        if self.has_unannounced_fence_offset() {
            let fences = self.node.store.fences();
            let ahead_us = fences.failover_offset_us();
            let request = query::FenceOffset { offset_us: ahead_us, max_fence: fences.max_seen_fence() };
            let announcement = async {
                // After a failover, a client's link can be back before the watch link.
                self.node.rpc.wait_until_connected().await;
                // After a failover every node jumps, and says so in a heartbeat.
                let informed = self
                    .node
                    .membership
                    .peers()
                    .into_iter()
                    .filter(|(_, peer)| peer.status.fence_offset_us >= ahead_us);
                let informed: Vec<_> = informed.map(|(id, _)| id).collect();
                self.node.rpc.query_all_except(request, &informed).await
            };
            let _ = tokio::time::timeout(RPC_TIMEOUT, announcement).await;
            self.announced_fence_offset_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Records a grant or a reacquisition that is about to be reported. Call it before dropping the guard from `reserve_lock_quota`.
    #[inline]
    pub fn record(
        &self,
        key: &LockKey,
        kind: GrantKind<'_>,
        client: &Arc<EventClient>,
        lease_ms: Option<u64>,
        waited_us: Option<u64>,
        now: MonotonicTime,
    ) {
        // Deadlock detection needs an owner's connection only if SET NX can wait, since only that can block the owner's release on it.
        let may_block_release = match kind {
            GrantKind::Acquire { .. } => self.node.settings.lock_keys.lets_set_nx_wait(),
            GrantKind::SetNx { .. } => true,
            GrantKind::Transfer { .. } | GrantKind::Script { .. } => false,
        };
        let tracks_connection = may_block_release && !self.deadlocks.is_off();
        self.holds.apply(
            key,
            HoldChange::Granted(Granted { kind, client, lease_ms, waited_us, tracks_connection }),
            now,
        );
        if tracks_connection {
            self.deadlocks.record_hold_connection(key, || kind.id(), client.session_id);
        }
    }

    pub fn adopt_peer_fences(&self, offset_us: u64, max_fence: u64) {
        let fences = self.node.store.fences();
        fences.adopt_peer_offset(offset_us, fences.upstream_now_us());
        fences.observe_fence(max_fence, fences.upstream_now_us());
    }
}
