//! Stores the number of this node's leases on each master, so that other nodes can report them as unprotected if it crashes. That also shows
//! when a flush has deleted the roster, which is thus written again only with the next lock.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::reclaim::HeldLeases;
use lockgate_store::{KeyLayout, Store};
use lockgate_upstream::router::Router;

use super::reclaimer::Reclaimer;

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A master that hangs does not delay the counts on the others for longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn write_lease_counts(reclaimer: &Reclaimer, router: &Rc<Router>) {
    let Reclaimer { store, peers, clock, state, .. } = reclaimer;
    let name = peers.own_name();
    loop {
        store.leases().wait_for_count_request().await;
        // The shards behind one endpoint fail over unseen, so no lock there counts as protected.
        if store.key_layout() == KeyLayout::Sharded || peers.is_stopping() {
            continue;
        }
        let (masters, counts) = (router.lock_masters(), store.reclaim_store());
        let service = router.service_caller(router.default_db());
        let leases = held_leases(store, clock.now_unix_ms());
        let writes = masters.iter().map(async |master| {
            if let Ok(true) = counts.write_lease_count(&service, master.keys.first_slot(), &name, leases).await {
                state.rounds_announced.send_replace(());
            }
        });
        let _ = tokio::time::timeout(WRITE_TIMEOUT, join_all(writes)).await;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

pub(super) fn held_leases(store: &Store, now_unix_ms: u64) -> HeldLeases {
    let now = store.leases().now();
    let totals = store.leases().ledgers().iter().map(|ledger| ledger.lock().lease_totals());
    totals.filter(|(_, until)| *until > now).fold(HeldLeases::default(), |all, (count, until)| HeldLeases {
        count: all.count + count as u64,
        until_unix_ms: all.until_unix_ms.max(now_unix_ms + until.micros_since(now).div_ceil(1000)),
    })
}
