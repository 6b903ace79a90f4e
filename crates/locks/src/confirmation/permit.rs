//! A `LOCK.*` lease is acknowledged only when the other nodes would miss it in a recovery: they have a copy of it, or know a bound that
//! covers it. A new hold is acknowledged only outside a restart guard.

use lockgate_core::domain::LockKey;
use lockgate_core::recovery::{Permit, SHORT_LEASE_MAX_MS};
use lockgate_node::error::NoPermit;
use lockgate_store::{GrantGate, LeaseRegistry, PERMIT_TIMEOUT};

pub struct PermitRequest<'a> {
    pub gate: &'a GrantGate,
    pub leases: &'a LeaseRegistry,
    pub key: &'a LockKey,
    pub lease_ms: u64,
}

impl PermitRequest<'_> {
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
                Permit::Guarded(until) if is_grant => {
                    return Err(NoPermit::RestartGuard { left_ms: until.micros_since(gate.now()).div_ceil(1000) });
                }
                Permit::Full | Permit::Guarded(_) => return Ok(()),
                Permit::None => gate.update_requests.send_replace(()),
            }
            changed.await;
        }
    }
}
