//! What sessions and workers contribute to a recovery.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::LockKey;
use lockgate_recovery::OrderlyStop;
use lockgate_store::StoreError;
use lockgate_store::recovery::Access;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::{Epoch, EpochGate, WriteEpoch};
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use super::LockService;

/// How long a node that stops waits for an upstream that is down, in order to release locks and to restore its leases.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it sends a release again meanwhile, whatever `links.retry_max` is.
const RELEASE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl LockService {
    /// The gate that this node's links must pass before they send lock scripts; `None` without recovery.
    pub fn epoch_gate(&self) -> Option<&Arc<EpochGate>> {
        self.recovery.epoch_gate()
    }

    /// Returns the epoch of the master of `key` when that has recovered, or `None` if it has no recoveries. Fails if the master cannot be
    /// reached. `service` is Lockgate's own caller.
    pub fn wait_for_recovery(
        &self,
        service: LinkCaller,
        key: LockKey,
    ) -> LocalBoxFuture<'static, Result<Option<Arc<Epoch>>, StoreError>> {
        let store = self.node.store.clone();
        Box::pin(async move {
            match store.recovery_store().wait_for_recovery(&service, &key.name, Access::ExistingHold).await {
                Ok(epoch) => Ok(epoch.map(WriteEpoch::into_epoch)),
                Err(error) if error.is_permanent_refusal() => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    /// Has a peer take over this node's leases, waits briefly until replicas have them, and leaves the masters' rosters.
    pub fn hand_over_leases<'a>(&'a self, router: &'a Rc<Router>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let outage_deadline = Instant::now() + OUTAGE_TIMEOUT;
            if !self.wait_for_releases().await {
                tracing::warn!(
                    "stopping before some locks of closed connections are released; they last until their leases end"
                );
            }
            self.locks.send_hold_notices();
            let stop = OrderlyStop {
                recovery: &self.recovery,
                router,
                announce_departure: async |has_passed_leases| {
                    self.inspection.directory.announce_departure(has_passed_leases).await
                },
            };
            stop.run(outage_deadline).await;
        })
    }

    /// Waits through an outage until the `EPHEMERAL` locks of closed connections are released, and undelivered grants are undone. Returns
    /// whether they are. Each worker has to wait, because a key's scripts are sent by the worker that began them.
    pub async fn wait_for_releases(&self) -> bool {
        let deadline = Instant::now() + OUTAGE_TIMEOUT;
        while self.locks.tables.wait_queues.has_grant_to_undo() {
            if Instant::now() >= deadline {
                return false;
            }
            // Closing the queues again ends their backoff.
            self.locks.tables.wait_queues.close(self.node.clock.now());
            tokio::time::sleep(RELEASE_RETRY_INTERVAL).await;
        }
        true
    }
}
