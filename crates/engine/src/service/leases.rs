//! What sessions and workers contribute to reclaim.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::LockService;
use crate::reclaim::LeaseHandOver;
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::{Epoch, EpochGate};
use lockgate_upstream::router::Router;

impl LockService {
    /// The gate that this node's links must pass before they send lock scripts; `None` without reclaim.
    pub fn epoch_gate(&self) -> Option<&Arc<EpochGate>> {
        self.state.store.leases().gate()
    }

    /// Resolves when the master of `key` has recovered, or cannot be reached. `service` is Lockgate's own caller.
    /// Returns the master's epoch if that is open.
    pub fn wait_for_recovery(&self, service: LinkCaller, key: LockKey) -> LocalBoxFuture<'static, Option<Arc<Epoch>>> {
        let store = self.state.store.clone();
        Box::pin(async move { store.reclaim_store().wait_for_recovery(&service, &key.name).await.ok().flatten() })
    }

    /// Passes this node's leases to a peer, waits briefly until replicas have them, and leaves the masters' rosters.
    pub fn hand_over_leases<'a>(&'a self, router: &'a Rc<Router>) -> LocalBoxFuture<'a, ()> {
        Box::pin(
            LeaseHandOver {
                settings: &self.state.settings,
                membership: &self.state.membership,
                clock: &self.state.clock,
                store: &self.state.store,
                peers: &self.node.peers,
                directory: &self.queries.directory,
            }
            .run(router),
        )
    }
}
