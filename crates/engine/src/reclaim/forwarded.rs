//! Lock libraries end and extend their locks with ordinary commands and scripts, which are forwarded unchanged. Sessions report those
//! here.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, try_join_all};

use crate::holds::forwarded::HoldObserver;
use crate::shared::NodeContext;
use lockgate_core::domain::{Db, LockKey};
use lockgate_store::StoreError;
use lockgate_store::reclaim::{ForwardedWrite, WriteEffect};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::{Link, ReplyLoss};

const RECOVERY_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Each key with the open epoch of its master, which is `None` without reclaim.
pub type RecoveredEpochs = Result<Vec<(LockKey, Option<Arc<Epoch>>)>, StoreError>;

/// A session's access to the lease registry.
#[derive(Clone, Copy)]
pub struct LeaseKeeping<'a>(pub(crate) &'a Arc<NodeContext>);

impl LeaseKeeping<'_> {
    pub fn has_lease(self, key: &LockKey) -> bool {
        self.0.store.leases().ledger(key).has_lease(key)
    }

    /// Whether this node has granted `key`, and believes that it is held. Such a hold may have no lease in the registry.
    pub fn has_hold(self, key: &LockKey) -> bool {
        self.0.holds.by_key.open_hold(key).is_some_and(|hold| hold.is_unlimited() || hold.is_live(self.0.now()))
    }

    /// Whether another node may have a lease that a command on this node ends.
    pub fn has_peers(self) -> bool {
        self.0.store.leases().has_peers()
    }

    /// The epoch of the master of `key`, if it is known to be open. `service` is Lockgate's own caller.
    pub fn open_epoch(self, service: &LinkCaller, key: &LockKey) -> Option<Arc<Epoch>> {
        self.0.store.reclaim_store().open_epoch(service, &key.name)
    }

    /// Resolves when the masters of `keys` have recovered, with the epoch of each key. A master that is unavailable is waited for as long as
    /// any forwarded command would wait.
    pub fn wait_for_recovery(
        self,
        service: LinkCaller,
        keys: Vec<LockKey>,
    ) -> LocalBoxFuture<'static, RecoveredEpochs> {
        let shared = self.0.clone();
        Box::pin(async move {
            let (store, mut hold) = (shared.store.reclaim_store(), pin!(service.hold_timer()));
            loop {
                let error =
                    match try_join_all(keys.iter().map(|key| store.wait_for_recovery(&service, &key.name))).await {
                        Ok(epochs) => return Ok(keys.iter().cloned().zip(epochs).collect()),
                        Err(error) if error.is_permanent_refusal() => return Err(error),
                        Err(error) => error,
                    };
                tokio::select! {
                    biased;
                    () = &mut hold => return Err(error),
                    () = tokio::time::sleep(RECOVERY_RETRY_PAUSE) => {}
                }
            }
        })
    }

    /// Runs `send`, which sends the command of `writes` on `link`, and reads its effect. `settle` learns whether its reply counts as lost.
    pub fn send_observed(
        self,
        (service, link): (&LinkCaller, &Link),
        client: &Arc<EventClient>,
        writes: Vec<ForwardedWrite>,
        send: impl FnOnce(),
        settle: impl FnOnce(Option<ReplyLoss>) + 'static,
    ) {
        let observer = HoldObserver::new(self.0, client, writes.iter().map(|write| &write.key));
        let on_effect = move |index: usize, effect: &WriteEffect<'_>| observer.on_effect(index, effect);
        self.0.store.reclaim_store().send_observed((service, link), writes, send, on_effect, settle);
    }

    /// Has `key` read soon, because a command that cannot be observed may change it.
    pub fn request_check(self, key: &LockKey) {
        self.0.store.reclaim_store().request_check(key);
        self.0.holds.by_key.mark_unverified(key);
    }

    /// Records that a client is sending `FLUSHDB` for `db`, or `FLUSHALL`.
    pub fn on_flush_sent(self, db: Option<Db>) {
        self.0.reclaim.on_flush_sent(db, self.0.store.leases().now());
    }
}
