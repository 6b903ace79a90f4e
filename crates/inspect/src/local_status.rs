//! The figures that this node sends in its heartbeats.

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::holds::KeepaliveRegistry;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::peers::NodeStatus;

/// Reads those figures from the components that own them.
pub struct LocalStatus {
    node: Arc<Node>,
    wait_queues: Arc<WaitQueues>,
    keepalives: Arc<KeepaliveRegistry>,
    detection_table: Arc<DetectionTable>,
}

impl LocalStatus {
    pub fn new(
        node: Arc<Node>,
        wait_queues: Arc<WaitQueues>,
        keepalives: Arc<KeepaliveRegistry>,
        detection_table: Arc<DetectionTable>,
    ) -> Self {
        LocalStatus { node, wait_queues, keepalives, detection_table }
    }

    /// The status for a heartbeat, which all peers get.
    pub fn announce(&self, now: MonotonicTime) -> NodeStatus {
        let awaited_keys = self.wait_queues.awaited_keys.announce(self.wait_queues.queued_keys(), now);
        NodeStatus { awaited_keys, ..self.snapshot() }
    }

    pub fn snapshot(&self) -> NodeStatus {
        NodeStatus {
            awaited_keys: self.wait_queues.awaited_keys.current(),
            waiters: self.wait_queues.total_waiters(),
            renewed_locks: self.keepalives.lock_count() as u64,
            fence_offset_us: self.node.store.fences().failover_offset_us(),
            max_fence: self.node.store.fences().max_seen_fence(),
            has_common_roster: self.node.store.leases().roster_db().is_common(),
            keeps_leases: self.node.store.leases().is_in_use(),
            bound_ms: self.node.store.leases().bound_ms(),
            subscribed_event_mask: self.node.events.local_subscriber_mask(),
            stored_detections: self.detection_table.stored_count(),
        }
    }
}
