//! A `LOCK.*` lease is acknowledged only when the other nodes would miss it in a recovery: they have a copy of it, or know a bound that
//! covers it. A new hold is acknowledged only where grants are not stopped.

use lockgate_core::domain::LockKey;
use lockgate_core::recovery::{EVICTION_ADVICE, GrantStop, Permit, SHORT_LEASE_MAX_MS};

use super::gate::{GrantGate, NO_PERMIT_REASON, PERMIT_TIMEOUT};
use crate::lease_registry::LeaseRegistry;

/// Why the register lets no lease be acknowledged.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum NoPermit {
    #[error(
        "the restart guard lasts another {} s, as the master may have lost locks that no running node knows",
        .left_ms.div_ceil(1000)
    )]
    RestartGuard { left_ms: u64 },
    #[error("the master evicts keys, which would give a lock a second holder; {EVICTION_ADVICE}")]
    Eviction,
    #[error("{}", NO_PERMIT_REASON)]
    NoGrantor,
}

impl From<GrantStop> for NoPermit {
    fn from(stop: GrantStop) -> NoPermit {
        match stop {
            GrantStop::RestartGuard { left_ms } => NoPermit::RestartGuard { left_ms },
            GrantStop::Eviction => NoPermit::Eviction,
        }
    }
}

pub struct PermitRequest<'a> {
    gate: &'a GrantGate,
    leases: &'a LeaseRegistry,
    pub key: &'a LockKey,
    lease_ms: u64,
}

impl<'a> PermitRequest<'a> {
    /// `None` if this node keeps no register, so that a lease needs no permit.
    #[inline]
    pub fn new(leases: &'a LeaseRegistry, key: &'a LockKey, lease_ms: u64) -> Option<Self> {
        Some(PermitRequest { gate: leases.grant_gate()?, leases, key, lease_ms })
    }

    /// Whether the lease may be acknowledged without a wait.
    #[inline]
    pub fn is_granted(&self) -> bool {
        self.gate.request_permit(self.key, self.lease_ms) == Permit::Full && !self.needs_copy()
    }

    #[inline]
    fn needs_copy(&self) -> bool {
        self.lease_ms > SHORT_LEASE_MAX_MS && self.leases.copies().has_peers()
    }

    /// Waits up to [`PERMIT_TIMEOUT`] until the lease may be acknowledged.
    pub async fn wait(&self, is_grant: bool) -> Result<(), NoPermit> {
        let permitted = tokio::time::timeout(PERMIT_TIMEOUT, self.wait_without_limit(is_grant));
        permitted.await.unwrap_or(Err(NoPermit::NoGrantor))
    }

    async fn wait_without_limit(&self, is_grant: bool) -> Result<(), NoPermit> {
        let PermitRequest { gate, leases, key, lease_ms } = *self;
        if self.needs_copy() {
            if gate.request_permit(key, lease_ms) == Permit::None {
                gate.update_requests.send_replace(());
            }
            leases.ledger(key).require_copy(key);
            leases.copies().wait_for_batch().await;
        }
        loop {
            let changed = gate.changed.notified();
            match gate.request_permit(key, lease_ms) {
                Permit::Full => return Ok(()),
                Permit::Stopped(_) | Permit::Extensions if !is_grant => return Ok(()),
                Permit::Stopped(stop) => return Err(stop.into()),
                Permit::Extensions | Permit::None => gate.update_requests.send_replace(()),
            }
            changed.await;
        }
    }
}
