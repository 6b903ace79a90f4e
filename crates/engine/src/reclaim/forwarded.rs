//! Lock libraries end and extend their locks with ordinary commands and scripts, which are forwarded unchanged. Sessions report those
//! here.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use crate::shared::NodeContext;
use lockgate_core::domain::{Db, LockKey};
use lockgate_store::reclaim::ForwardedWrite;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::Link;

/// A session's access to the lease registry.
#[derive(Clone, Copy)]
pub struct LeaseKeeping<'a>(pub(crate) &'a Arc<NodeContext>);

impl LeaseKeeping<'_> {
    pub fn has_lease(self, key: &LockKey) -> bool {
        self.0.store.leases().ledger(key).has_lease(key)
    }

    /// Whether another node may have a lease that a command on this node ends.
    pub fn has_peers(self) -> bool {
        self.0.store.leases().has_peers()
    }

    /// The epoch of the master of `key`, if it is known to be open. `service` is Lockgate's own caller.
    pub fn open_epoch(self, service: &LinkCaller, key: &LockKey) -> Option<Arc<Epoch>> {
        self.0.store.reclaim_store().open_epoch(service, &key.name)
    }

    /// Resolves when the master of `key` has recovered, or cannot be reached.
    pub fn wait_for_recovery(self, service: LinkCaller, key: LockKey) -> LocalBoxFuture<'static, ()> {
        let shared = self.0.clone();
        Box::pin(async move { drop(shared.store.reclaim_store().wait_for_recovery(&service, &key.name).await) })
    }

    /// Reads the effect of `write`, which has just been sent on `link`.
    pub fn observe_write(self, link: &Link, write: ForwardedWrite) {
        self.0.store.reclaim_store().observe_write(link, write);
    }

    /// Has `key` read soon, because a command that cannot be observed may change it.
    pub fn request_check(self, key: &LockKey) {
        self.0.store.reclaim_store().request_check(key);
    }

    /// Records that a client is sending `FLUSHDB` for `db`, or `FLUSHALL`.
    pub fn on_flush_sent(self, db: Option<Db>) {
        self.0.reclaim.on_flush_sent(db, self.0.store.leases().now());
    }
}
