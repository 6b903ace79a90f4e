//! Builds this crate's components, in the order in which they depend on each other.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_node::Node;
use lockgate_node::peers::{RpcRequest, WaitNotice};
use lockgate_node::sessions::SessionState;
use lockgate_node::settings::LockKeyRules;
use lockgate_upstream::router::Router;

use crate::call::{Acquirer, Admission, AsyncMemory, CallIdGenerator, GrantRecorder, Releaser, Updater, Waiters};
use crate::cleanup::{DeadNodeCleanup, Leadership};
use crate::confirmation::LeaseConfirmation;
use crate::deadlock::{DeadlockDetector, DeadlockSearch};
use crate::events::{EventStream, SILENT_END_INTERVAL_MS, SilentClients, WaitReport};
use crate::freeze::FreezeFollower;
use crate::holds::{Deletions, Holds, KeepaliveRegistry};
use crate::promotions::Promotions;
use crate::queue_driver::{PeerNotices, QueueDriver};
use crate::renewal::Renewals;
use crate::versions::Versions;
use crate::wait_queues::{InheritedQueuePositions, WaitQueues};

/// It is no longer than the sleeps of pollers, so the next node knows of an attempt before its retry.
const WAIT_NOTICE_INTERVAL: Duration = Duration::from_millis(10);

pub struct Locks {
    node: Arc<Node>,
    pub tables: Tables,
    pub queues: Queues,
    pub calls: Calls,
    pub cleanup: Arc<DeadNodeCleanup>,
    pub leadership: Leadership,
}

impl Locks {
    pub fn new(node: &Arc<Node>, stream: EventStream) -> Self {
        let tables = Tables::new(node, stream);
        let queues = Queues::new(node, &tables);
        let calls = Calls::new(node, &tables, &queues);
        let cleanup = Arc::new(DeadNodeCleanup::new(node.clone(), tables.wait_queues.clone()));
        Locks {
            node: node.clone(),
            leadership: Leadership::new(node.clone(), cleanup.clone()),
            tables,
            queues,
            calls,
            cleanup,
        }
    }

    /// Updates the state that was built from settings which can change.
    pub fn on_settings_changed(&self) {
        self.tables.wait_queues.update_max_waiters();
        self.queues.deadlocks.update_owner_index();
    }

    /// Runs until dropped. No lock is granted before `before_sync` has run once.
    pub async fn follow_freezes(&self, router: &Rc<Router>, before_sync: impl AsyncFn()) {
        let follower = FreezeFollower {
            node: &self.node,
            wait_queues: &self.tables.wait_queues,
            queue_driver: &self.queues.queue_driver,
        };
        follower.run(router, before_sync).await;
    }

    /// Reports the waits and holds that end without a call through the node that has them, until dropped. `is_asleep` says whether an owner
    /// waits for something to wake it.
    pub async fn report_silent_ends(&self, is_asleep: impl Fn(&LockKey, &[u8]) -> bool) {
        let Tables { stream, holds, wait_queues, .. } = &self.tables;
        let clients = SilentClients {
            is_asleep: &is_asleep,
            is_queued: &|key, owner| wait_queues.read_queue(key, |queue| queue.rank_of(owner)).flatten().is_some(),
            is_blocked: &|session_id| self.node.sessions.state_of(session_id) == SessionState::Blocked,
        };
        loop {
            tokio::time::sleep(Duration::from_millis(SILENT_END_INTERVAL_MS)).await;
            self.send_hold_notices();
            holds.report_unreleased();
            stream.end_silent_waits(self.node.clock.now(), &clients);
        }
    }

    /// Tells the peers what this node has done to the holds that they have granted.
    pub fn send_hold_notices(&self) {
        for notices in self.tables.holds.take_notices().into_iter().filter(|_| !self.node.membership.is_alone()) {
            self.node.rpc.broadcast(&RpcRequest::HoldNotices { notices });
        }
    }

    /// Tells the peers of this node's waits, until dropped.
    pub async fn send_wait_notices(&self) {
        loop {
            let reports = self.tables.stream.next_wait_reports().await;
            let origin_us = self.clock_origin_us();
            let to_notice = |WaitReport { key, owner, first_at, last_at, has_ended }| {
                let [first_us, last_us] = [first_at, last_at].map(|at| origin_us + at.0);
                WaitNotice { key, owner: owner.into(), first_us, last_us, has_ended }
            };
            if !reports.is_empty() && !self.node.membership.is_alone() {
                self.node
                    .rpc
                    .broadcast(&RpcRequest::WaitNotices { notices: reports.into_iter().map(to_notice).collect() });
                tokio::time::sleep(WAIT_NOTICE_INTERVAL).await;
            }
        }
    }

    pub fn on_wait_notices(&self, notices: Vec<WaitNotice>) {
        let origin_us = self.clock_origin_us();
        let now = self.node.clock.now();
        for WaitNotice { key, owner, first_us, last_us, has_ended } in notices {
            let [first_at, last_at] =
                [first_us, last_us].map(|us| MonotonicTime(us.saturating_sub(origin_us)).min(now));
            self.tables.stream.on_peer_wait(WaitReport { key, owner: owner.into(), first_at, last_at, has_ended });
        }
    }

    /// The Unix time, by the upstream's clock, from which this node counts its monotonic time.
    fn clock_origin_us(&self) -> u64 {
        self.node.store.fences().upstream_now_us().saturating_sub(self.node.clock.now().0)
    }

    /// Runs until dropped.
    pub async fn search_for_deadlocks(&self, router: &Rc<Router>) {
        let Locks { node, tables, queues, .. } = self;
        let execute_effects =
            |effects, key: &LockKey| queues.queue_driver.execute_effects(effects, key, &router.service_caller(key.db));
        let search = DeadlockSearch {
            node,
            wait_queues: &tables.wait_queues,
            is_key_busy: &|key| queues.queue_driver.watched_keys.is_busy(key, node.clock.now()),
            holds: &tables.holds,
            deadlocks: &queues.deadlocks,
            stream: &tables.stream,
            execute_effects: &execute_effects,
            router,
        };
        search.run().await;
    }
}

/// The waits and holds of this node, and the stream on which their changes are reported.
pub struct Tables {
    pub stream: EventStream,
    pub wait_queues: Arc<WaitQueues>,
    pub inherited_positions: Arc<InheritedQueuePositions>,
    pub call_ids: Arc<CallIdGenerator>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub holds: Arc<Holds>,
    pub deletions: Arc<Deletions>,
}

impl Tables {
    fn new(node: &Arc<Node>, stream: EventStream) -> Self {
        let Node { clock, settings, events, store, .. } = &**node;
        let wait_queues = Arc::new(WaitQueues::new(settings.clone()).with_freezes(store.freezes().clone()));
        wait_queues
            .set_waiting_allowed(settings.lock_keys.read(LockKeyRules::allows_waiting), MonotonicTime::default());
        let keepalives = Arc::new(KeepaliveRegistry::new(node.master_confirmation.clone(), settings.required_replicas));
        let holds =
            Arc::new(Holds::new(clock.clone(), settings.clone(), keepalives.clone(), stream.clone(), events.clone()));
        Tables {
            inherited_positions: Arc::default(),
            call_ids: Arc::new(CallIdGenerator::new(clock.unix_us_at(MonotonicTime::default()))),
            deletions: Arc::new(Deletions::new(node.clone(), holds.clone())),
            stream,
            wait_queues,
            keepalives,
            holds,
        }
    }
}

/// What drives the queues and renews leases.
pub struct Queues {
    pub confirmation: Arc<LeaseConfirmation>,
    renewals: Arc<Renewals>,
    pub deadlocks: Arc<DeadlockDetector>,
    pub queue_driver: Arc<QueueDriver>,
    pub promotions: Arc<Promotions>,
    pub versions: Arc<Versions>,
}

impl Queues {
    fn new(node: &Arc<Node>, Tables { stream, wait_queues, keepalives, holds, .. }: &Tables) -> Self {
        let confirmation = Arc::new(LeaseConfirmation::new(node.clone(), node.master_confirmation.clone()));
        let deadlocks = Arc::new(DeadlockDetector::new(
            node.settings.clone(),
            node.clock.clone(),
            node.membership.clone(),
            wait_queues.clone(),
            holds.clone(),
        ));
        deadlocks.update_owner_index();
        let queue_driver = Arc::new(QueueDriver {
            node: node.clone(),
            watched_keys: Default::default(),
            unconfirmed_waiters: Default::default(),
            observers: Default::default(),
            peer_notices: PeerNotices::new(node.clone()),
            wait_queues: wait_queues.clone(),
            deadlocks: deadlocks.clone(),
            stream: stream.clone(),
        });
        let renewals = Arc::new(Renewals {
            node: node.clone(),
            keepalives: keepalives.clone(),
            holds: holds.clone(),
            confirmation: confirmation.clone(),
            wait_queues: wait_queues.clone(),
            queue_driver: queue_driver.clone(),
        });
        let promotions = Arc::new(Promotions::new(queue_driver.clone()));
        let versions = Arc::new(Versions::new(node.clone(), wait_queues.clone(), holds.clone()));
        Queues { confirmation, renewals, deadlocks, queue_driver, promotions, versions }
    }
}

/// What admits a call, and what begins, changes or ends a hold.
pub struct Calls {
    pub admission: Arc<Admission>,
    pub grants: Arc<GrantRecorder>,
    pub waiters: Arc<Waiters>,
    pub acquirer: Arc<Acquirer>,
    pub updater: Arc<Updater>,
    pub releaser: Arc<Releaser>,
    pub async_memory: Arc<AsyncMemory>,
}

impl Calls {
    fn new(node: &Arc<Node>, tables: &Tables, queues: &Queues) -> Self {
        let Tables { stream, wait_queues, call_ids, keepalives, holds, .. } = tables;
        let Queues { confirmation, renewals, deadlocks, queue_driver, promotions, versions } = queues;
        let admission = Arc::new(Admission {
            node: node.clone(),
            keepalives: keepalives.clone(),
            holds: holds.clone(),
            stream: stream.clone(),
        });
        let grants = Arc::new(GrantRecorder::new(
            node.clone(),
            confirmation.clone(),
            queue_driver.clone(),
            deadlocks.clone(),
            holds.clone(),
        ));
        let updater = Arc::new(Updater {
            node: node.clone(),
            call_ids: call_ids.clone(),
            queue_driver: queue_driver.clone(),
            holds: holds.clone(),
            keepalives: keepalives.clone(),
            confirmation: confirmation.clone(),
            grants: grants.clone(),
        });
        let releaser = Arc::new(Releaser {
            node: node.clone(),
            wait_queues: wait_queues.clone(),
            queue_driver: queue_driver.clone(),
            holds: holds.clone(),
            keepalives: keepalives.clone(),
            stream: stream.clone(),
            admission: admission.clone(),
        });
        let waiters = Arc::new(Waiters {
            node: node.clone(),
            call_ids: call_ids.clone(),
            wait_queues: wait_queues.clone(),
            queue_driver: queue_driver.clone(),
            promotions: promotions.clone(),
            versions: versions.clone(),
            deadlocks: deadlocks.clone(),
            holds: holds.clone(),
            keepalives: keepalives.clone(),
            renewals: renewals.clone(),
            confirmation: confirmation.clone(),
            grants: grants.clone(),
            stream: stream.clone(),
        });
        let acquirer = Arc::new(Acquirer {
            node: node.clone(),
            call_ids: call_ids.clone(),
            inherited_positions: tables.inherited_positions.clone(),
            wait_queues: wait_queues.clone(),
            queue_driver: queue_driver.clone(),
            holds: holds.clone(),
            keepalives: keepalives.clone(),
            renewals: renewals.clone(),
            confirmation: confirmation.clone(),
            admission: admission.clone(),
            waiters: waiters.clone(),
            grants: grants.clone(),
            updater: updater.clone(),
            stream: stream.clone(),
        });
        let async_memory = Arc::new(AsyncMemory::new(wait_queues.clone()));
        Calls { admission, grants, waiters, acquirer, updater, releaser, async_memory }
    }
}
