//! Stores the number of this node's leases on each master, so that other nodes can report them as unprotected if it crashes. The write also
//! detects that a flush has deleted the roster, so the node lists itself again only with its next lock.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::recovery::{LeaseTotals, remembered_until};
use lockgate_node::Node;
use lockgate_store::KeyLayout;
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;
use crate::logic::{HeldLeases, LeaseCount};
use crate::storage::write_lease_count;

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A master that hangs does not delay the counts on the others for longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn write_lease_counts(recovery: &RecoveryContext, router: &Rc<Router>) {
    let RecoveryContext { peers, leases, .. } = recovery;
    let Node { store, .. } = &*recovery.node;
    let name = peers.own_name();
    loop {
        leases.wait_for_count_request().await;
        // The shards behind one endpoint fail over unseen, so no lock there counts as protected.
        if store.key_layout() == KeyLayout::Sharded || peers.is_stopping() {
            continue;
        }
        let masters = router.lock_masters();
        let counts = store.recovery_store();
        let service = recovery.roster_caller(router);
        let count = count_leases(recovery);
        let writes = masters.iter().map(async |master| {
            if let Ok(true) = write_lease_count(&counts, &service, master.keys.first_slot(), &name, count).await {
                peers.rounds_announced.send_replace(());
            }
        });
        let _ = tokio::time::timeout(WRITE_TIMEOUT, join_all(writes)).await;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

pub(super) fn count_leases(RecoveryContext { node, leases, lease_index, .. }: &RecoveryContext) -> LeaseCount {
    let now = leases.now();
    let now_unix_ms = node.clock.now_unix_ms();
    let mut held = LeaseTotals::default();
    let mut unindexed = LeaseTotals::default();
    for ledger in leases.ledgers() {
        let mut ledger = ledger.lock();
        held = held.plus(Some(ledger.lease_totals()).filter(|totals| totals.until > now).unwrap_or_default());
        unindexed = unindexed.plus(ledger.unindexed_totals(now));
    }
    let status = lease_index.status.borrow();
    if status.unstored_count > 0 {
        unindexed = LeaseTotals { count: held.count.min(unindexed.count + status.unstored_count), ..held };
    }
    // The count of a crashed node is an upper bound, so health would otherwise warn for a century because of one Terraform lock.
    let to_unix = |LeaseTotals { count, until, .. }| match until > now {
        true => HeldLeases {
            count,
            until_unix_ms: now_unix_ms + remembered_until(until, now).micros_since(now).div_ceil(1000),
        },
        false => HeldLeases::default(),
    };
    LeaseCount { at: now, leases: to_unix(held), unindexed: to_unix(unindexed), key_count: status.key_count() }
}
