//! Builds this crate's components, in the order in which they depend on each other.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_locks::{Locks, Tables};
use lockgate_node::Node;
use lockgate_recovery::RecoveryContext;
use lockgate_upstream::router::Router;

use crate::detection::{Adoption, DetectionSync, DetectionTable, ForgetCommand, Learner};
use crate::fair::{FairKeys, FairTable};
use crate::forwarded::{EffectTargets, WriteObserver};
use crate::quorum_writes::QuorumWrites;
use crate::set_nx::SetNxRunner;

pub struct Libraries {
    node: Arc<Node>,
    pub detection_table: Arc<DetectionTable>,
    pub fair_table: Arc<FairTable>,
    pub fair: Arc<FairKeys>,
    pub adoption: Arc<Adoption>,
    pub learner: Arc<Learner>,
    pub set_nx: Arc<SetNxRunner>,
    pub write_observer: WriteObserver,
    pub quorum_writes: Arc<QuorumWrites>,
}

impl Libraries {
    /// `detection_table` exists before the node, because its store and the listeners to events consult it.
    pub fn new(
        node: &Arc<Node>,
        locks: &Locks,
        recovery: &RecoveryContext,
        detection_table: Arc<DetectionTable>,
    ) -> Self {
        let Locks { tables, queues, calls, .. } = locks;
        let Tables { stream, wait_queues, holds, deletions, .. } = tables;
        let fair_table = Arc::new(FairTable::new(node.settings.fair_bytes_max));
        let fair = Arc::new(FairKeys {
            node: node.clone(),
            table: fair_table.clone(),
            holds: holds.clone(),
            stream: stream.clone(),
            wait_queues: wait_queues.clone(),
            waiters: calls.waiters.clone(),
            confirmation: queues.confirmation.clone(),
            caches: detection_table.clone(),
        });
        let adoption = Arc::new(Adoption {
            node: node.clone(),
            detection_table: detection_table.clone(),
            fair: fair.clone(),
            holds: holds.clone(),
            deletions: deletions.clone(),
            stream: stream.clone(),
        });
        let learner =
            Arc::new(Learner::new(node.clone(), detection_table.clone(), fair_table.clone(), adoption.clone()));
        let set_nx = Arc::new(SetNxRunner {
            node: node.clone(),
            call_ids: tables.call_ids.clone(),
            inherited_positions: tables.inherited_positions.clone(),
            wait_queues: wait_queues.clone(),
            admission: calls.admission.clone(),
            waiters: calls.waiters.clone(),
            grants: calls.grants.clone(),
            fair: fair.clone(),
            learner: learner.clone(),
            stream: stream.clone(),
        });
        let targets = Arc::new(EffectTargets {
            node: node.clone(),
            writing_scripts: Default::default(),
            recovery_peers: recovery.peers.clone(),
            holds: holds.clone(),
            deletions: deletions.clone(),
            fair: fair.clone(),
            learner: learner.clone(),
            detection_table: detection_table.clone(),
            queue_driver: queues.queue_driver.clone(),
        });
        let quorum_writes = Arc::new(QuorumWrites {
            node: node.clone(),
            holds: holds.clone(),
            deletions: deletions.clone(),
            queue_driver: queues.queue_driver.clone(),
        });
        let write_observer =
            WriteObserver { membership: node.membership.clone(), recovery: recovery.state.clone(), targets };
        let node = node.clone();
        Libraries { node, detection_table, fair_table, fair, adoption, learner, set_nx, write_observer, quorum_writes }
    }

    /// Keeps what was detected in step with its stored copy, until dropped.
    pub async fn sync_detection(&self, router: &Rc<Router>) {
        let Libraries { node, detection_table, fair_table, adoption, .. } = self;
        DetectionSync { node, detection_table, fair_table, adoption }.run(router).await;
    }

    pub fn forget_command(&self) -> ForgetCommand<'_> {
        ForgetCommand { rpc: &self.node.rpc, adoption: &self.adoption }
    }
}
