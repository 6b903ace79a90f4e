//! Writes this node's [mark](lockgate_core::reclaim::Mark) behind its lock writes, so that a recovery can tell what a master has not lost.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::reclaim::HeldLeases;
use lockgate_store::{KeyLayout, Store};
use lockgate_upstream::lock_masters::{KeyRange, LockMaster};
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use super::reclaimer::Reclaimer;

/// A busy node writes one mark in this time. A quiet one writes it at once, up to [`MARK_BURST`] times.
const MARK_INTERVAL: Duration = Duration::from_millis(100);
const MARK_BURST: u32 = 8;
/// A master that hangs does not delay the marks on the others for longer than this.
const MARK_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn write_marks(reclaimer: &Reclaimer, router: &Rc<Router>) {
    let Reclaimer { store, peers, clock, .. } = reclaimer;
    let name = peers.own_name();
    let mut slots_hashes: Vec<(KeyRange, u64)> = Vec::new();
    let mut next_due_at = Instant::now();
    loop {
        store.leases().wait_for_mark_request().await;
        // The shards behind one endpoint fail over separately, so a mark on one says nothing about the others.
        if store.key_layout() == KeyLayout::Sharded || peers.is_stopping() {
            continue;
        }
        let masters = router.lock_masters();
        let slots_hash = |master: &LockMaster| {
            let known = slots_hashes.iter().find(|(keys, _)| keys.is_same(&master.keys));
            (master.keys.clone(), known.map_or_else(|| master.keys.slots_hash(), |(_, hash)| *hash))
        };
        slots_hashes = masters.iter().map(slots_hash).collect();
        let marks = store.reclaim_store();
        let service = router.service_caller(router.default_db());
        let leases = held_leases(store, clock.now_unix_ms());
        let writes =
            slots_hashes.iter().map(|(keys, hash)| marks.write_mark(&service, keys.first_slot(), &name, *hash, leases));
        // Without a mark, a recovery looks at more keys.
        let _ = tokio::time::timeout(MARK_TIMEOUT, join_all(writes)).await;
        let now = Instant::now();
        next_due_at = next_due_at.max(now) + MARK_INTERVAL;
        if let Some(pause) = (next_due_at - now).checked_sub(MARK_INTERVAL * MARK_BURST) {
            tokio::time::sleep(pause).await;
        }
    }
}

fn held_leases(store: &Store, now_unix_ms: u64) -> HeldLeases {
    let now = store.leases().now();
    let totals = store.leases().ledgers().iter().map(|ledger| ledger.lock().lease_totals());
    totals.filter(|(_, until)| *until > now).fold(HeldLeases::default(), |all, (count, until)| HeldLeases {
        count: all.count + count as u64,
        until_unix_ms: all.until_unix_ms.max(now_unix_ms + until.micros_since(now).div_ceil(1000)),
    })
}
