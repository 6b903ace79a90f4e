//! The gate through which this node's knowledge of the registers reaches its lock calls.

use std::sync::Arc;

use lockgate_node::Node;
use lockgate_node::peers::run_name;
use lockgate_store::{GrantGate, KeyLayout, RegistryControl};

use crate::logic::register::GrantorState;

pub type RegisterGate = GrantGate<GrantorState>;

/// Makes the node's `LOCK.*` leases need a permit. `None` if the node keeps no register.
pub fn require_permits(node: &Node, leases: &RegistryControl) -> Option<Arc<RegisterGate>> {
    let settings = &node.settings;
    if !settings.has_register() {
        return None;
    }
    let me = node.membership.local_node();
    let is_cluster = settings.key_layout == KeyLayout::BySlot;
    let state =
        GrantorState::new(run_name(&me.id, me.run_id), settings.failover.grace_ms, settings.is_strict(), is_cluster);
    Some(leases.require_permits(state, is_cluster))
}
