//! Keeps the lease registry small and true while nothing fails.

use std::rc::Rc;
use std::time::Duration;

use lockgate_core::domain::LockKey;

use super::masters::wait_until_in_use;
use super::set_locks::end_vanished_hold;
use crate::clock::Clock;
use crate::holds::Holds;
use crate::reclaim_state::ReclaimState;
use lockgate_store::Store;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const KEYS_IN_FLIGHT_MAX: usize = 1024;

/// Drops entries that have run out, starts the checks that are due, and inspects the keys that have changed, until dropped.
pub async fn maintain_registry(
    store: &Store,
    reclaim: &ReclaimState,
    holds: &Holds,
    clock: &Clock,
    router: &Rc<Router>,
) {
    wait_until_in_use(store).await;
    let checker = Checker { store, reclaim, holds, clock, router };
    tokio::join!(
        sweep_periodically(store, reclaim),
        checker.check_changed_keys(),
        checker.check_all_on_request(),
        checker.check_moved_slots(),
    );
}

async fn sweep_periodically(store: &Store, reclaim: &ReclaimState) {
    let leases = store.leases();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        reclaim.report_peers_to_registry();
        // A round relies on a lock that it has noted, also if that expires before it is written.
        let is_recovering = leases.gate().is_some_and(|gate| gate.epochs().iter().any(|epoch| !epoch.is_recovered()));
        let keeps_expired = leases.has_peers() || is_recovering;
        leases.ledgers().iter().for_each(|ledger| ledger.lock().sweep(leases.now(), keeps_expired));
        if !leases.is_empty() {
            leases.request_checks();
        }
    }
}

/// Reads this node's locks again, under new numbers.
struct Checker<'a> {
    store: &'a Store,
    reclaim: &'a ReclaimState,
    holds: &'a Holds,
    clock: &'a Clock,
    router: &'a Rc<Router>,
}

impl Checker<'_> {
    async fn check(&self, mut keys: Vec<LockKey>) {
        keys.sort_by_key(|key| (key.db, key.holder().is_some()));
        for keys in keys.chunks(KEYS_IN_FLIGHT_MAX) {
            self.store.reclaim_store().check(keys, |key| self.router.service_caller(key.db)).await;
            keys.iter().for_each(|key| end_vanished_hold(self.store.leases(), self.holds, key, self.clock.now()));
        }
    }

    async fn check_slots(&self, has_slot: impl Fn(u16) -> bool) {
        for ledger in self.store.leases().ledgers() {
            let keys = ledger.lock().lock_keys(&has_slot);
            self.check(keys).await;
        }
    }

    async fn check_changed_keys(&self) {
        loop {
            self.reclaim.inspection_requested.notified().await;
            let mut keys = self.reclaim.take_inspections();
            let screened = self.reclaim.take_checks_to_screen();
            keys.extend(screened.iter().map(|check| check.key.clone()));
            // The watch link may have been waiting for room.
            self.store.leases().request_checks();
            self.check(keys).await;
            self.reclaim.finish_screening(screened);
        }
    }

    async fn check_all_on_request(&self) {
        loop {
            self.reclaim.full_check_requested.notified().await;
            let waiting = self.reclaim.take_waiting_checks();
            self.check_slots(|_| true).await;
            waiting.into_iter().for_each(|on_checked| on_checked());
        }
    }

    /// A slot's counter can move before its keys. A replica of the new master has all of them only if it has a number from after the move.
    async fn check_moved_slots(&self) {
        let mut before = self.router.lock_masters();
        while self.router.cluster_state().is_some() {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let after = self.router.lock_masters();
            if before.first().zip(after.first()).is_some_and(|(old, new)| !old.keys.is_same(&new.keys)) {
                let has_moved: Vec<bool> =
                    (0..).map_while(Slot::from_number).map(|slot| has_moved(slot, &before, &after)).collect();
                if has_moved.contains(&true) {
                    self.check_slots(|slot| has_moved[usize::from(slot)]).await;
                }
            }
            before = after;
        }
    }
}

/// In a failover, the old master has stopped being one and the new one has just begun.
fn has_moved(slot: Slot, before: &[LockMaster], after: &[LockMaster]) -> bool {
    let is_same = |one: &LockMaster, other: &LockMaster| one.links.endpoint().address == other.links.endpoint().address;
    let [old, new] = [before, after].map(|masters| masters.iter().find(|master| master.keys.has_slot(slot)));
    old.zip(new).is_some_and(|(old, new)| {
        !is_same(old, new)
            && (after.iter().any(|master| is_same(master, old)) || before.iter().any(|master| is_same(master, new)))
    })
}
