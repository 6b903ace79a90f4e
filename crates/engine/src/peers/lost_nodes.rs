//! Nodes that stopped sending heartbeats without announcing a shutdown, for the metric `lockgate_nodes_lost`.

use std::collections::VecDeque;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;

/// How long a node counts as lost. A replacement usually has another ID, so most never return.
const REPORTED_FOR_MS: u64 = 30 * 60 * 1000;
/// The oldest entries beyond this are dropped.
const LOST_MAX: usize = 256;

/// IDs and the times at which they were lost, oldest first.
#[derive(Debug, Default)]
pub struct LostNodes(VecDeque<(Arc<str>, MonotonicTime)>);

impl LostNodes {
    pub fn insert(&mut self, id: Arc<str>, now: MonotonicTime) {
        if self.0.len() == LOST_MAX {
            self.0.pop_front();
        }
        self.0.push_back((id, now));
    }

    /// A node with this ID is back.
    pub fn remove(&mut self, id: &str) {
        self.0.retain(|(lost, _)| **lost != *id);
    }

    pub fn count(&self, now: MonotonicTime) -> usize {
        self.0.iter().filter(|(_, since)| now < since.plus_ms(REPORTED_FOR_MS)).count()
    }
}
