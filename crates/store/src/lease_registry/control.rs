//! The operations on a lease registry that only recovery may use.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::domain::LockKey;
use lockgate_core::recovery::{LeaseTotals, Ledger, PermitSource};
use lockgate_upstream::epoch::EpochGate;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::LeaseRegistry;
use crate::permits::{CopyProgress, GrantGate};
use crate::recovery::HighestNumbers;

/// Full access to a [`LeaseRegistry`]. Only the code that creates a registry gets this, and no [`Store`](crate::Store) gives it out.
#[derive(Debug, Clone)]
pub struct RegistryControl(Arc<LeaseRegistry>);

impl Deref for RegistryControl {
    type Target = LeaseRegistry;

    fn deref(&self) -> &LeaseRegistry {
        &self.0
    }
}

impl RegistryControl {
    pub fn new(registry: LeaseRegistry) -> RegistryControl {
        RegistryControl(Arc::new(registry))
    }

    /// The registry without this control over it.
    pub fn share(&self) -> Arc<LeaseRegistry> {
        self.0.clone()
    }

    /// The gate that lock scripts must pass; `None` without recovery.
    #[inline]
    pub fn gate(&self) -> Option<&Arc<EpochGate>> {
        self.0.gate()
    }

    /// Makes `LOCK.*` leases need a permit from `state`. Call it before the first lock call.
    pub fn require_permits<S: PermitSource + 'static>(&self, state: S, is_cluster: bool) -> Arc<GrantGate<S>> {
        let gate = Arc::new(GrantGate::new(state, is_cluster, self.0.started_at));
        let shared: Arc<GrantGate> = gate.clone();
        self.0.grant_gate.set(shared).expect("a node has one source of permits");
        gate
    }

    pub fn copies(&self) -> &CopyProgress {
        self.0.copies()
    }

    pub fn numbers(&self) -> &HighestNumbers {
        self.0.numbers()
    }

    pub fn is_set_lock(&self, key: &LockKey) -> bool {
        self.0.is_set_lock(key)
    }

    pub fn ledger(&self, key: &LockKey) -> MutexGuard<'_, Ledger> {
        self.0.ledger(key)
    }

    pub fn ledgers(&self) -> &[Mutex<Ledger>] {
        self.0.ledgers()
    }

    pub fn lease_totals(&self) -> LeaseTotals {
        self.0.ledgers.iter().map(|ledger| ledger.lock().lease_totals()).fold(LeaseTotals::default(), LeaseTotals::plus)
    }

    pub fn set_has_peers(&self, has_peers: bool) {
        self.0.has_peers.store(has_peers, Ordering::Relaxed);
    }

    pub fn set_knows_other_nodes(&self, knows_other_nodes: bool) {
        self.0.knows_other_nodes.store(knows_other_nodes, Ordering::Relaxed);
    }

    /// Asks the watch link to take the checks that are due.
    pub fn request_checks(&self) {
        self.0.request_checks();
    }

    /// Notified when checks may be due.
    pub fn check_requested(&self) -> &Notify {
        &self.0.check_requested
    }

    pub fn take_check_request(&self) -> bool {
        self.0.is_check_due.swap(false, Ordering::SeqCst)
    }

    /// Asks for the number of leases to be stored on the masters.
    pub fn request_lease_count(&self) {
        self.0.request_lease_count();
    }

    /// Resolves when that was requested since the last call resolved.
    pub async fn wait_for_count_request(&self) {
        while !self.0.is_count_due.swap(false, Ordering::AcqRel) {
            self.0.count_requested.notified().await;
        }
    }
}
