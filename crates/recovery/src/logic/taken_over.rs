//! The nodes that have stopped in an orderly way, and whose leases on all masters this node has recorded. A crashed node is never among
//! them, because its youngest leases are not indexed.

use std::collections::VecDeque;

const NODES_MAX: usize = 256;

/// The names of their runs in the rosters. The latest come first.
#[derive(Default)]
pub struct TakenOverNodes(VecDeque<String>);

impl TakenOverNodes {
    pub fn insert(&mut self, node: &str) {
        self.0.retain(|known| known != node);
        self.0.truncate(NODES_MAX - 1);
        self.0.push_front(node.to_owned());
    }

    pub fn contains(&self, node: &str) -> bool {
        self.0.iter().any(|known| known == node)
    }
}
