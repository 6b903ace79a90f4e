//! A lease is acknowledged only when the other nodes would miss it in a recovery: they have a copy of it, or know a bound that
//! covers it. A new hold is acknowledged only where grants are not stopped.

use std::sync::atomic::Ordering;

use lockgate_core::domain::LockKey;
use lockgate_core::recovery::{Permit, SHORT_LEASE_MAX_MS};

use super::gate::{GrantGate, PERMIT_TIMEOUT};
use super::refusal::NoPermit;
use crate::lease_registry::LeaseRegistry;

pub struct PermitRequest<'a> {
    gate: &'a GrantGate,
    leases: &'a LeaseRegistry,
    pub key: &'a LockKey,
    lease_ms: u64,
    pub is_library: bool,
}

impl<'a> PermitRequest<'a> {
    /// `None` if this node keeps no register, so that a lease needs no permit.
    #[inline]
    pub fn new(leases: &'a LeaseRegistry, key: &'a LockKey, lease_ms: u64) -> Option<Self> {
        Some(PermitRequest { gate: leases.grant_gate()?, leases, key, lease_ms, is_library: false })
    }

    /// Like [`Self::new`], for a library's lock. Also `None` if its rule does not protect it. A lease without an expiry is `u64::MAX` long.
    #[inline]
    pub fn for_library(leases: &'a LeaseRegistry, key: &'a LockKey, lease_ms: u64) -> Option<Self> {
        let request = Self::new(leases, key, lease_ms).filter(|_| leases.policy_of(key).protects(lease_ms))?;
        Some(PermitRequest { is_library: true, ..request })
    }

    #[inline]
    fn permit(&self) -> Permit {
        match self.gate.request_permit(self.key, self.lease_ms) {
            Permit::Stopped(_) if self.is_library => self.library_permit(),
            permit => permit,
        }
    }

    fn library_permit(&self) -> Permit {
        self.gate.library_stop(self.key).map_or(Permit::Full, Permit::Stopped)
    }

    /// Whether the lease may be acknowledged without a wait.
    #[inline]
    pub fn is_granted(&self) -> bool {
        self.permit() == Permit::Full && !self.needs_copy()
    }

    #[inline]
    fn needs_copy(&self) -> bool {
        let exceeds_bounds =
            self.lease_ms > SHORT_LEASE_MAX_MS || self.strict_limit_ms().is_some_and(|ms| self.lease_ms > ms);
        exceeds_bounds && self.leases.copies().has_peers()
    }

    /// Set for a library's lease under `failover.strict`. Whatever no bound covers at once is copied, instead of waiting longer.
    #[inline]
    fn strict_limit_ms(&self) -> Option<u64> {
        self.gate.strict_limit_ms().filter(|_| self.is_library)
    }

    /// Records that the lease is acknowledged without a permit, and is in no ledger. The bound covers it from the first registration on.
    pub fn waive(&self) {
        let until = self.gate.now().plus_ms(self.lease_ms.min(SHORT_LEASE_MAX_MS));
        self.gate.unrecorded_until.fetch_max(until.0, Ordering::Relaxed);
    }

    /// Waits up to [`PERMIT_TIMEOUT`] until the lease may be acknowledged.
    pub async fn wait(&self, is_grant: bool) -> Result<(), NoPermit> {
        let permitted = tokio::time::timeout(PERMIT_TIMEOUT, self.wait_without_limit(is_grant));
        permitted.await.unwrap_or(Err(NoPermit::NoGrantor))
    }

    async fn wait_without_limit(&self, is_grant: bool) -> Result<(), NoPermit> {
        let PermitRequest { gate, leases, key, .. } = *self;
        let relies_on_copy = self.strict_limit_ms().is_some();
        if self.needs_copy() || (relies_on_copy && leases.copies().has_peers()) {
            if self.permit() == Permit::None {
                gate.update_requests.send_replace(());
            }
            leases.ledger(key).require_copy(key);
            leases.copies().wait_for_batch().await;
        }
        loop {
            let changed = gate.changed.notified();
            match if relies_on_copy { self.library_permit() } else { self.permit() } {
                Permit::Full => return Ok(()),
                Permit::Stopped(_) | Permit::Extensions if !is_grant => return Ok(()),
                Permit::Stopped(stop) => return Err(stop.into()),
                Permit::Extensions | Permit::None => gate.update_requests.send_replace(()),
            }
            changed.await;
        }
    }
}
