//! Keeps the lease registry small and true while nothing fails.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;

use super::masters::wait_until_in_use;
use super::set_locks::end_vanished_hold;
use crate::clock::Clock;
use crate::holds::Holds;
use crate::reclaim_state::ReclaimState;
use lockgate_store::Store;
use lockgate_upstream::router::Router;

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const KEYS_PER_INSPECTION_MAX: usize = 256;

/// Drops entries that have run out, starts the checks that are due, and inspects the keys that have changed, until dropped.
pub async fn maintain_registry(
    store: &Store,
    reclaim: &ReclaimState,
    holds: &Holds,
    clock: &Clock,
    router: &Rc<Router>,
) {
    wait_until_in_use(store).await;
    tokio::join!(sweep_periodically(store, reclaim, holds), inspect_changed_keys(store, reclaim, holds, clock, router));
}

async fn sweep_periodically(store: &Store, reclaim: &ReclaimState, holds: &Holds) {
    let leases = store.leases();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        reclaim.report_peers_to_registry();
        leases.ledgers().iter().for_each(|ledger| ledger.lock().sweep(leases.now(), leases.has_peers()));
        if !leases.is_empty() {
            leases.request_checks();
        }
        if reclaim.take_lock_after_flush(holds.started_hold_count()) {
            reclaim.rounds_announced.send_replace(());
        }
    }
}

async fn inspect_changed_keys(
    store: &Store,
    reclaim: &ReclaimState,
    holds: &Holds,
    clock: &Clock,
    router: &Rc<Router>,
) {
    let inspector = store.reclaim_store();
    loop {
        reclaim.inspection_requested.notified().await;
        let mut keys = reclaim.take_inspections();
        let screened = reclaim.take_checks_to_screen();
        keys.extend(screened.iter().map(|check| check.key.clone()));
        // The watch link may have been waiting for room.
        store.leases().request_checks();
        keys.sort_by_key(|key| key.db);
        let groups = keys.chunk_by(|one, next| one.db == next.db).flat_map(|keys| keys.chunks(KEYS_PER_INSPECTION_MAX));
        join_all(groups.map(async |keys| inspector.inspect(&router.service_caller(keys[0].db), keys).await)).await;
        keys.iter().for_each(|key| end_vanished_hold(store.leases(), holds, key, clock.now()));
        reclaim.finish_screening(screened);
    }
}
