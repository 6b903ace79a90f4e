//! Builds this crate's components, and the queries that borrow them.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_libraries::Libraries;
use lockgate_locks::{Locks, Tables};
use lockgate_node::Node;
use lockgate_recovery::RecoveryState;
use lockgate_upstream::router::Router;

use crate::expiry::ExpiryWatcher;
use crate::force::Force;
use crate::health::UpstreamHealth;
use crate::holders::{HolderLookup, LockReader};
use crate::listeners::Listeners;
use crate::local_status::LocalStatus;
use crate::query::{
    DeadlockReports, FreezeListing, HistoryCollector, HistoryQuery, HolderList, LocalWaiters, LockDirectory,
    LockListing, LockObserver, LockScanner, NameAccess, ProfileQuery, Searcher, WaiterCommands, WaiterCounts,
    report_overruns,
};
use crate::reports::NodeReports;
use crate::stats::ShadowModeEstimator;

pub struct Inspection {
    node: Arc<Node>,
    locks: Arc<Locks>,
    libraries: Arc<Libraries>,
    recovery: Arc<RecoveryState>,
    reader: Arc<LockReader>,
    scanner: Arc<LockScanner>,
    pub listeners: Arc<Listeners>,
    pub holders: Arc<HolderLookup>,
    pub local_waiters: Arc<LocalWaiters>,
    pub waiter_counts: Arc<WaiterCounts>,
    pub waiter_commands: WaiterCommands,
    pub directory: Arc<LockDirectory>,
    pub listing: Arc<LockListing>,
    pub history_query: Arc<HistoryQuery>,
    pub name_access: NameAccess,
    pub shadow: ShadowModeEstimator,
    pub status: Arc<LocalStatus>,
    pub upstream_health: Arc<UpstreamHealth>,
}

impl Inspection {
    /// `listeners` exists before the locks, whose events it gets.
    pub fn new(
        node: &Arc<Node>,
        locks: &Arc<Locks>,
        libraries: &Arc<Libraries>,
        recovery: &Arc<RecoveryState>,
        listeners: Arc<Listeners>,
    ) -> Self {
        let Tables { wait_queues, holds, keepalives, .. } = &locks.tables;
        let Libraries { detection_table, fair_table, .. } = &**libraries;
        let queue_driver = &locks.queues.queue_driver;
        let holders = Arc::new(HolderLookup {
            node: node.clone(),
            holds: holds.clone(),
            history: listeners.history.clone(),
            fair_table: fair_table.clone(),
            detection_table: detection_table.clone(),
        });
        let reader =
            Arc::new(LockReader::new(node.clone(), detection_table.clone(), holders.clone(), queue_driver.clone()));
        let local_waiters =
            Arc::new(LocalWaiters::new(node.clone(), wait_queues.clone(), fair_table.clone(), detection_table.clone()));
        let waiter_counts = Arc::new(WaiterCounts::new(local_waiters.clone(), node.rpc.clone()));
        let directory = Arc::new(LockDirectory::new(node.clone(), holds.clone(), fair_table.clone()));
        let scanner = Arc::new(LockScanner::new(node.clone(), detection_table.clone(), directory.clone()));
        let listing = Arc::new(LockListing::new(
            node.store.clone(),
            detection_table.clone(),
            reader.clone(),
            holders.clone(),
            scanner.clone(),
            node.clock.clone(),
            waiter_counts.clone(),
        ));
        let upstream_health = UpstreamHealth::new(
            node.clone(),
            node.master_confirmation.clone(),
            recovery.clone(),
            detection_table.clone(),
        );
        Inspection {
            node: node.clone(),
            locks: locks.clone(),
            libraries: libraries.clone(),
            recovery: recovery.clone(),
            waiter_commands: WaiterCommands {
                node: node.clone(),
                wait_queues: wait_queues.clone(),
                queue_driver: queue_driver.clone(),
                promotions: locks.queues.promotions.clone(),
                detection_table: detection_table.clone(),
                local_waiters: local_waiters.clone(),
                reader: reader.clone(),
            },
            history_query: new_history_query(&holders, &reader, &listing),
            shadow: ShadowModeEstimator::new(node.clock.clone(), wait_queues.clone()),
            name_access: NameAccess::new(node.clock.clone()),
            status: Arc::new(LocalStatus::new(
                node.clone(),
                wait_queues.clone(),
                keepalives.clone(),
                detection_table.clone(),
            )),
            upstream_health: Arc::new(upstream_health),
            reader,
            scanner,
            listeners,
            holders,
            local_waiters,
            waiter_counts,
            directory,
            listing,
        }
    }

    /// Emits the events of leases that end unreleased, until dropped.
    pub async fn watch_expiries(&self, router: &Rc<Router>) {
        let Inspection { node, locks, libraries, scanner, .. } = self;
        ExpiryWatcher {
            node,
            holds: &locks.tables.holds,
            detection_table: &libraries.detection_table,
            scanner,
            router,
        }
        .run()
        .await;
    }

    /// Emits the events of calls that come after their lease, until dropped.
    pub async fn report_overruns(&self) {
        report_overruns(&self.history_query, &self.locks.tables.stream).await;
    }

    pub fn reports(&self) -> NodeReports<'_> {
        let Inspection { node, locks, libraries, listeners, .. } = self;
        NodeReports {
            node,
            local_waiters: &self.local_waiters,
            keepalives: &locks.tables.keepalives,
            holds: &locks.tables.holds,
            history: &listeners.history,
            stats: &listeners.stats,
            profile: &listeners.profile,
            fair_table: &libraries.fair_table,
            detection_table: &libraries.detection_table,
            recovery: &self.recovery,
            status: &self.status,
            shadow: &self.shadow,
            upstream_health: &self.upstream_health,
        }
    }

    pub fn deadlock_reports(&self) -> DeadlockReports<'_> {
        DeadlockReports {
            node: &self.node,
            recent: &self.listeners.deadlocks,
            deadlocks: &self.locks.queues.deadlocks,
            name_access: &self.name_access,
        }
    }

    pub fn profile_query(&self) -> ProfileQuery<'_> {
        let Tables { stream, wait_queues, .. } = &self.locks.tables;
        ProfileQuery { profile: &self.listeners.profile, node: &self.node, stream, wait_queues }
    }

    pub fn holder_list(&self) -> HolderList<'_> {
        HolderList { store: &self.node.store, reader: &self.reader, holders: &self.holders }
    }

    pub fn lock_observer(&self) -> LockObserver<'_> {
        let Inspection { node, locks, reader, listing, .. } = self;
        LockObserver {
            node,
            wait_queues: &locks.tables.wait_queues,
            queue_driver: &locks.queues.queue_driver,
            reader,
            listing,
        }
    }

    pub fn freeze_listing(&self) -> FreezeListing<'_> {
        let Inspection { node, reader, waiter_counts, name_access, .. } = self;
        FreezeListing { node, reader, waiter_counts, name_access }
    }

    pub fn force(&self) -> Force<'_> {
        let Inspection { node, locks, libraries, holders, reader, .. } = self;
        Force {
            node,
            holds: &locks.tables.holds,
            fair: &libraries.fair,
            holders,
            reader,
            releaser: &locks.calls.releaser,
            versions: &locks.queues.versions,
        }
    }
}

fn new_history_query(
    holders: &Arc<HolderLookup>,
    reader: &Arc<LockReader>,
    listing: &Arc<LockListing>,
) -> Arc<HistoryQuery> {
    let HolderLookup { node, holds, history, detection_table, .. } = &**holders;
    let collector = Arc::new(HistoryCollector {
        node: node.clone(),
        holds: holds.clone(),
        history: history.clone(),
        detection_table: detection_table.clone(),
        holders: holders.clone(),
    });
    Arc::new(HistoryQuery {
        store: node.store.clone(),
        searcher: Arc::new(Searcher::new(node.clone(), history.clone())),
        collector,
        reader: reader.clone(),
        listing: listing.clone(),
    })
}
