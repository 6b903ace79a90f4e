//! The last check before a lease is acknowledged. With `wait_replicas`, enough replicas must have it. Under Sentinel or in a cluster, a
//! node with peers must know that its master is [still the master](lockgate_upstream::confirmation). Every
//! lease also needs a permit, unless it is a library's and its rule does not protect it.

mod replicas;

pub use replicas::{GuardedWrite, WrittenLease};

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime, ReplicaRequirement, SetNxExpiry};
use lockgate_core::locks::ValueSpec;
use lockgate_core::recovery::GrantStop;
use lockgate_core::value::LockValue;
use lockgate_node::Node;
use lockgate_node::error::{LockError, Unconfirmed};
use lockgate_node::peers::Membership;
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{NoPermit, PermitRequest};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::confirmation::{MasterConfirmation, MasterUnconfirmed, Peers};

/// The shortest interval between a waiter's attempts to have a grant confirmed.
pub const UNCONFIRMED_RETRY_INTERVAL_MS: u64 = 200;

/// A confirmation this short counts as part of the way to the client, which every lease has to pay for.
pub const PROMPT_CONFIRMATION_MS: u64 = 50;

/// What a client's own command has done to a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    Granted,
    Extended,
    /// Libraries give a lock back like this, so the reply may come after the lease has ended.
    Shortened,
}

/// Decides whether a lease that the master has written may be acknowledged.
pub struct LeaseConfirmation {
    node: Arc<Node>,
    master_confirmation: Arc<MasterConfirmation>,
}

impl LeaseConfirmation {
    pub fn new(node: Arc<Node>, master_confirmation: Arc<MasterConfirmation>) -> Self {
        LeaseConfirmation { node, master_confirmation }
    }

    /// Whether a lease on `key` must pass [`Self::confirm`] before it is acknowledged.
    #[inline]
    pub fn is_needed(&self, key: &LockKey, lease_ms: u64) -> bool {
        self.permit_request(key, lease_ms).is_some_and(|request| !request.is_granted()) || self.is_needed_for_all()
    }

    /// Like [`Self::is_needed`], for a grant of either kind.
    #[inline]
    pub fn is_needed_for_grant(&self, key: &LockKey, spec: &ValueSpec) -> bool {
        let lease_ms = self.lease_ms_of(spec);
        let request =
            if spec.is_set_nx() { self.library_request(key, lease_ms) } else { self.permit_request(key, lease_ms) };
        request.is_some_and(|request| self.must_wait(&request)) || self.is_needed_for_all()
    }

    /// A library locks as on Redis where Lockgate's own user cannot use the upstream, and so keeps no register.
    #[inline]
    fn must_wait(&self, request: &PermitRequest<'_>) -> bool {
        !request.is_granted() && (!request.is_library || self.node.compatibility.is_compatible())
    }

    /// Whether a lease that a client's own command has set must pass [`Self::confirm_forwarded`].
    #[inline]
    pub fn is_needed_for_forwarded(&self, key: &LockKey, lease_ms: u64) -> bool {
        self.library_request(key, lease_ms)
            .is_some_and(|request| self.must_wait(&request) || !self.master_confirmation.are_all_confirmed())
    }

    /// The lease of a grant that is made now; `u64::MAX` without an expiry.
    #[inline]
    pub fn lease_ms_of(&self, spec: &ValueSpec) -> u64 {
        match spec {
            ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(at_ms), .. } => {
                at_ms.saturating_sub(self.node.clock.now_unix_ms())
            }
            _ => spec.lease_ms().unwrap_or(u64::MAX),
        }
    }

    #[inline]
    fn library_request<'a>(&'a self, key: &'a LockKey, lease_ms: u64) -> Option<PermitRequest<'a>> {
        PermitRequest::for_library(self.node.store.leases(), key, lease_ms)
    }

    /// Whether every lease has to wait for the upstream's servers.
    #[inline]
    pub fn is_needed_for_all(&self) -> bool {
        self.node.settings.required_replicas != ReplicaRequirement::NotRequired
            || !self.master_confirmation.are_all_confirmed()
    }

    #[inline]
    fn permit_request<'a>(&'a self, key: &'a LockKey, lease_ms: u64) -> Option<PermitRequest<'a>> {
        PermitRequest::new(self.node.store.leases(), key, lease_ms)
    }

    /// Waits until `lease`, which the master has written to `key` (a lock or a hold key), may be acknowledged.
    pub async fn confirm(
        &self,
        service: &LinkCaller,
        key: &LockKey,
        lease: WrittenLease<'_>,
    ) -> Result<(), Unconfirmed> {
        if self.node.settings.required_replicas != ReplicaRequirement::NotRequired {
            Box::pin(replicas::wait_for_lease(
                &self.node.clock,
                &self.node.store,
                service,
                self.node.settings.required_replicas,
                key,
                lease,
            ))
            .await?;
        }
        let request = match lease {
            WrittenLease::Granted { value, lease_ms } if LockValue::parse(value).is_none() => {
                self.library_request(key, lease_ms)
            }
            WrittenLease::Granted { lease_ms, .. } | WrittenLease::Extended { lease_ms, .. } => {
                self.permit_request(key, lease_ms)
            }
        };
        self.confirm_with(key, request, matches!(lease, WrittenLease::Granted { .. })).await
    }

    /// Like [`Self::confirm`], for a lease that a client's own command has set. `wait_replicas` does not apply to such commands.
    pub async fn confirm_forwarded(
        &self,
        key: &LockKey,
        lease_ms: u64,
        change: LeaseChange,
    ) -> Result<(), Unconfirmed> {
        let confirmation = self.confirm_with(key, self.library_request(key, lease_ms), change == LeaseChange::Granted);
        let limit_ms = if change == LeaseChange::Shortened { u64::MAX } else { lease_ms };
        self.within_lease(limit_ms, confirmation).await
    }

    async fn confirm_with(
        &self,
        key: &LockKey,
        request: Option<PermitRequest<'_>>,
        is_grant: bool,
    ) -> Result<(), Unconfirmed> {
        if !self.master_confirmation.are_all_confirmed() {
            Box::pin(self.master_confirmation.confirm(key.lock_name())).await?;
        }
        match request.filter(|request| self.must_wait(request)) {
            Some(request) if !is_grant && self.extends_unregistered() => request.waive(),
            Some(request) => Box::pin(self.wait_for_permit(request, is_grant)).await?,
            None => {}
        }
        Ok(())
    }

    /// During the cold start of a node without peers, extensions go on before it can register.
    fn extends_unregistered(&self) -> bool {
        let Node { store, settings, membership, .. } = &*self.node;
        store.leases().is_starting() && !settings.is_strict() && membership.is_alone()
    }

    /// Like [`Self::confirm`], for a lease that is not renewed afterwards. Fails if the wait has used it up.
    pub async fn confirm_in_time(
        &self,
        service: &LinkCaller,
        key: &LockKey,
        lease: WrittenLease<'_>,
    ) -> Result<(), Unconfirmed> {
        let (WrittenLease::Granted { lease_ms, .. } | WrittenLease::Extended { lease_ms, .. }) = lease;
        self.within_lease(lease_ms, self.confirm(service, key, lease)).await
    }

    async fn within_lease(
        &self,
        lease_ms: u64,
        confirmation: impl Future<Output = Result<(), Unconfirmed>>,
    ) -> Result<(), Unconfirmed> {
        let ends_at = self.node.clock.now().plus_ms(lease_ms.max(PROMPT_CONFIRMATION_MS));
        confirmation.await?;
        if self.node.clock.now() < ends_at { Ok(()) } else { Err(Unconfirmed::LeaseEnded) }
    }

    async fn wait_for_permit(&self, request: PermitRequest<'_>, is_grant: bool) -> Result<(), Unconfirmed> {
        let leases = self.node.store.leases();
        let left_before = leases.left_epoch_count();
        request.wait(is_grant).await?;
        // The other nodes may have recovered the next master without this lease.
        if leases.left_epoch_count() != left_before {
            return Err(NoPermit::NoGrantor.into());
        }
        Ok(self.master_confirmation.confirm(request.key.lock_name()).await?)
    }

    /// Refuses a new `LOCK.*` hold of `key` while grants are stopped. A call that `may_wait` waits for a stop that ends by itself.
    #[inline]
    pub fn ensure_may_grant(&self, key: &LockKey, may_wait: bool) -> Result<(), LockError> {
        match self.node.store.leases().grant_stop(key) {
            None => Ok(()),
            Some(GrantStop::RestartGuard { .. }) if may_wait => Ok(()),
            Some(stop) => Err(LockError::unavailable(NoPermit::from(stop), CommandOutcome::NotGranted)),
        }
    }

    /// Whether this node is cut off with the master of the lock `name`.
    pub fn is_cut_off(&self, name: &[u8]) -> bool {
        self.master_confirmation.cut_off(name).is_some()
    }

    /// Refuses a change that could neither be acknowledged nor undone, before it is sent.
    #[inline]
    pub fn ensure_not_cut_off(&self, key: &LockKey) -> Result<(), LockError> {
        if self.is_cut_off(&key.name) {
            return Err(LockError::unavailable(MasterUnconfirmed, CommandOutcome::NotRun));
        }
        Ok(())
    }
}

/// What the confirmation of masters has to know about this node's peers.
pub fn peer_state(membership: &Membership, now: MonotonicTime) -> Peers {
    let roster = membership.roster();
    match roster.peers().is_empty() {
        false => Peers::Live,
        true if roster.dead_peer_count(now) > 0 => Peers::Silent,
        true => Peers::None,
    }
}
