//! Builds this crate's components.

use std::sync::Arc;

use lockgate_locks::Locks;
use lockgate_node::Node;
use lockgate_store::RegistryControl;

use crate::checks::CheckRequests;
use crate::context::RecoveryContext;
use crate::index_requests::IndexRequests;
use crate::messages::RecoveryPeers;
use crate::register::gate::require_permits;
use crate::register::registrars::Registrars;
use crate::status::RecoveryState;

pub fn assemble(node: &Arc<Node>, locks: &Locks, leases: RegistryControl) -> RecoveryContext {
    let grant_gate = require_permits(node, &leases);
    let checks = Arc::new(CheckRequests::new(node.clone(), leases.clone()));
    let state = Arc::new(RecoveryState::new(node.clone(), leases.clone(), grant_gate.clone(), checks.clone()));
    let peers =
        Arc::new(RecoveryPeers::new(node.clone(), leases.clone(), checks.clone(), locks.tables.wait_queues.clone()));
    RecoveryContext {
        node: node.clone(),
        keepalives: locks.tables.keepalives.clone(),
        master_confirmation: node.master_confirmation.clone(),
        registrars: Registrars::new(&node.settings, &peers.own_name()),
        lease_index: IndexRequests::default(),
        epoch_history: Default::default(),
        listed_nodes: Default::default(),
        taken_over_nodes: Default::default(),
        former_homes: Default::default(),
        leases,
        grant_gate,
        checks,
        peers,
        state,
    }
}
