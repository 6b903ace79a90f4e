//! The lock service. `calls` and `control` give access to the features, `peer_requests` passes node messages to them, and `background` runs
//! their tasks.

mod background;
mod calls;
mod control;
mod dry_run;
mod leases;
mod peer_requests;

pub use dry_run::{DryRun, SeenCall};

use std::sync::Arc;

use lockgate_inspect::Inspection;
use lockgate_inspect::listeners::Listeners;
use lockgate_libraries::Libraries;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::Locks;
use lockgate_locks::events::EventStream;
use lockgate_node::Node;
use lockgate_node::peers::PeerConfigSync;
use lockgate_node::settings::LockSettings;
use lockgate_recovery::{RecoveryContext, assemble};
use lockgate_store::RegistryControl;

use crate::batch::Batcher;

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    node: Arc<Node>,
    locks: Arc<Locks>,
    recovery: Arc<RecoveryContext>,
    libraries: Arc<Libraries>,
    inspection: Inspection,
    batcher: Arc<Batcher>,
    peer_config: PeerConfigSync,
}

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let settings = Arc::new(settings);
        let detection_table = Arc::new(DetectionTable::new(settings.clone()));
        let families = detection_table.clone();
        let leases = RegistryControl::new(settings.lease_registry(move |key| families.token_form_of(key)));
        let node = Arc::new(Node::new(settings, leases.share()));
        let listeners = Arc::new(Listeners::new(&node, &detection_table));
        let locks = Arc::new(Locks::new(&node, EventStream::new(listeners.clone())));
        let recovery = Arc::new(assemble(&node, &locks, leases));
        let libraries = Arc::new(Libraries::new(&node, &locks, &recovery, detection_table));
        let inspection = Inspection::new(&node, &locks, &libraries, &recovery.state, listeners);
        let Locks { tables, calls, .. } = &*locks;
        let batcher = Arc::new(Batcher {
            node: node.clone(),
            wait_queues: tables.wait_queues.clone(),
            holds: tables.holds.clone(),
            stream: tables.stream.clone(),
            admission: calls.admission.clone(),
            waiters: calls.waiters.clone(),
            acquirer: calls.acquirer.clone(),
            set_nx: libraries.set_nx.clone(),
            releaser: calls.releaser.clone(),
        });
        let peer_config = PeerConfigSync::new(node.clock.clone(), node.events.clone(), node.rpc.clone());
        Arc::new(LockService { node, locks, recovery, libraries, inspection, batcher, peer_config })
    }
}
