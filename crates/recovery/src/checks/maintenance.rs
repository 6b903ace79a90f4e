//! Keeps the ledgers small and up to date between recoveries.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::{FastSet, LockKey};
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::recovery::SlotSet;
use lockgate_locks::holds::Holds;
use lockgate_store::HoldSelection;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::SlotTable;
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;
use crate::masters::wait_until_in_use;
use crate::set_locks::end_vanished_hold;

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const KEYS_IN_FLIGHT_MAX: usize = 1024;

/// Drops entries that have run out, starts the checks that are due, and inspects the keys that have changed, until dropped.
pub async fn maintain_ledgers(recovery: &RecoveryContext, holds: &Holds, router: &Rc<Router>) {
    wait_until_in_use(&recovery.leases).await;
    let checker = Checker { recovery, holds, router };
    tokio::join!(
        sweep_periodically(recovery, router),
        checker.check_changed_keys(),
        checker.check_all_on_request(),
        checker.check_moved_slots(),
    );
}

async fn sweep_periodically(recovery: &RecoveryContext, router: &Router) {
    let RecoveryContext { leases, peers, checks, .. } = recovery;
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        peers.update_peer_flags();
        // A round relies on a lock whose digest was published, even if the lock expires before it is written.
        let is_recovering = leases.gate().is_some_and(|gate| gate.epochs().iter().any(|epoch| !epoch.is_recovered()))
            || router.cluster_state().is_some_and(|cluster| cluster.slots.read(SlotTable::may_have_lost_keys));
        let keeps_expired = leases.has_peers() || is_recovering;
        leases.ledgers().iter().for_each(|ledger| ledger.lock().sweep(leases.now(), keeps_expired));
        checks.forget_ended_denials();
        if !leases.is_empty() {
            leases.request_checks();
        }
    }
}

/// Reads this node's locks again, under new numbers.
struct Checker<'a> {
    recovery: &'a RecoveryContext,
    holds: &'a Holds,
    router: &'a Rc<Router>,
}

impl Checker<'_> {
    /// Returns the slots of the keys that could not be read.
    async fn check(&self, mut keys: Vec<LockKey>) -> SlotSet {
        let RecoveryContext { node, leases, .. } = self.recovery;
        keys.sort_by_key(|key| (key.db, key.holder().is_some()));
        let mut failed_slots = SlotSet::default();
        for keys in keys.chunks(KEYS_IN_FLIGHT_MAX) {
            let failed = node.store.recovery_store().check(keys, |key| self.router.service_caller(key.db)).await;
            failed_slots.extend(failed.iter().map(|key| Slot::for_key(key.lock_name()).number()));
            keys.iter().for_each(|key| end_vanished_hold(leases, self.holds, key, node.clock.now()));
        }
        failed_slots
    }

    async fn check_slots(&self, has_slot: impl Fn(u16) -> bool) -> SlotSet {
        let mut failed_slots = SlotSet::default();
        for ledger in self.recovery.leases.ledgers() {
            let keys = ledger.lock().lock_keys(&has_slot);
            failed_slots.extend(self.check(keys).await.iter());
        }
        failed_slots
    }

    /// Those of `hold_keys` that the group of `lock` does not have as this node knows them. If it cannot be read, that is all of them.
    async fn find_changed_holds(&self, lock: LockKey, mut hold_keys: FastSet<LockKey>) -> FastSet<LockKey> {
        let RecoveryContext { node, leases, .. } = self.recovery;
        let caller = self.router.service_caller(lock.db);
        let group = node.store.read_holds(&caller, &lock, HoldSelection::Some(HOLDERS_MAX)).await;
        let now = leases.now();
        for hold in group.into_iter().flat_map(|group| group.holds) {
            let hold_key = lock.for_value(&hold.value);
            if leases.ledger(&hold_key).agrees_with_lease(&hold_key, &hold.value, hold.left_ms.unwrap_or(0), now) {
                hold_keys.remove(&hold_key);
            }
        }
        hold_keys
    }

    async fn check_changed_keys(&self) {
        loop {
            self.recovery.checks.inspection_requested.notified().await;
            let mut keys = self.recovery.checks.take_inspections();
            let screened = self.recovery.checks.take_checks_to_screen();
            let comparisons = self.recovery.checks.take_comparisons().into_iter();
            let changed = join_all(comparisons.map(|(lock, hold_keys)| self.find_changed_holds(lock, hold_keys))).await;
            keys.extend(changed.into_iter().flatten());
            keys.extend(screened.iter().map(|check| check.key.clone()));
            // The watch link may have been waiting for room.
            self.recovery.leases.request_checks();
            self.check(keys).await;
            self.recovery.checks.finish_screening(screened);
        }
    }

    async fn check_all_on_request(&self) {
        loop {
            self.recovery.checks.full_check_requested.notified().await;
            let waiting = self.recovery.checks.take_waiting_checks();
            self.check_slots(|_| true).await;
            waiting.into_iter().for_each(|on_checked| on_checked());
        }
    }

    /// Gives the locks in moved slots numbers from after the move.
    async fn check_moved_slots(&self) {
        let Some(cluster) = self.router.cluster_state() else { return };
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let slots = cluster.slots.update(SlotTable::begin_reading);
            if !slots.is_empty() {
                let failed = self.check_slots(|slot| slots.contains(slot)).await;
                cluster.slots.update(|table| table.finish_reading(&failed));
            }
        }
    }
}
