//! Keeps this node's freezes in step with the stored ones and the peers'. While nothing is frozen, it reads them only on request.
//!
//! The copies let freezes survive a `FLUSHALL`, and reach a node that cannot read the stored ones.

use std::rc::Rc;

use lockgate_node::Node;
use lockgate_node::peers::{RpcOrigin, RpcRequest, query};
use lockgate_store::Store;
use lockgate_store::freezes::{Freeze, FreezeSet};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::router::Router;

use crate::queue_driver::QueueDriver;
use crate::wait_queues::WaitQueues;

const SYNC_INTERVAL_MS: u64 = 500;

pub struct FreezeFollower<'a> {
    pub node: &'a Node,
    pub wait_queues: &'a WaitQueues,
    pub queue_driver: &'a QueueDriver,
}

impl FreezeFollower<'_> {
    /// The first lock waits for the first sync, and so for `before_sync`.
    pub async fn run(self, router: &Rc<Router>, before_sync: impl AsyncFn()) {
        let freezes = self.node.store.freezes();
        let mut active = Vec::<Freeze>::new();
        let mut has_failed = false;
        loop {
            let gets_no_messages = freezes.is_loaded() && self.node.store.capabilities().lacks(Capability::PubSub);
            // Waiters get their locks as soon as a freeze expires.
            let left_ms = active.iter().map(|freeze| freeze.until_us.saturating_sub(freezes.now_us()) / 1000 + 1);
            let pause_ms = left_ms.fold(SYNC_INTERVAL_MS, u64::min);
            tokio::select! {
                biased;
                () = freezes.sync_requested.notified() => {}
                () = self.node.clock.sleep_ms(pause_ms, None), if has_failed || gets_no_messages || !active.is_empty() => {}
            }
            before_sync().await;
            let outcome = self.node.store.freeze_store().sync(&router.service_caller(router.url_db())).await;
            let before = std::mem::replace(&mut active, freezes.active());
            // A freeze that allows a level changes the order of the waiters.
            let has_new_allowance =
                active.iter().any(|freeze| freeze.allowed_level.is_some() && !before.contains(freeze));
            if has_new_allowance || before.iter().any(|freeze| !active.contains(freeze)) {
                self.wait_queues
                    .queue_lengths(usize::MAX)
                    .iter()
                    .for_each(|(key, _)| self.queue_driver.recheck_freed_key(key));
            }
            if !active.is_empty() {
                self.node.rpc.broadcast(&RpcRequest::Freezes { change: None });
            }
            let is_denied = outcome.as_ref().is_err_and(|error| error.kind().is_some_and(|kind| kind.is_noperm()));
            static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
            if let (Err(error), true) = (&outcome, is_denied)
                && let Some(times) = LOG_LIMITER.record_occurrence()
            {
                tracing::warn!(%error, times, "freezes cannot be read or stored; see docs/deploy/permissions.md");
            }
            has_failed = outcome.is_err() && !is_denied;
        }
    }
}

pub fn on_peer_freezes(store: &Store, change: Option<&[u8]>, origin: &RpcOrigin<'_>) {
    let freezes = store.freezes();
    if let Some(change) = change {
        freezes.merge(&FreezeSet::decode(change));
        origin.respond::<query::Freezes>(());
    }
    // A node with freezes syncs periodically anyway.
    if change.is_some() || freezes.active().is_empty() {
        freezes.sync_requested.notify_one();
    }
}
