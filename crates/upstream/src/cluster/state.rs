//! The cluster state that all workers share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::announced::AnnouncedNode;
use super::control::ConnectionRegistry;
use super::endpoint_type::EndpointType;
use super::map::SlotMap;
use crate::ReplicationInfo;
use crate::epoch::{EpochGate, Poll, ReplicationHistory, SlotGate, SlotTable, Version};
use crate::ordered_watch;
use lockgate_config::url::Address;

/// The slot map, replication history and connection registry. One worker keeps the map up to date (`follow.rs`).
#[derive(Default)]
pub struct ClusterState {
    map: ordered_watch::Sender<Arc<SlotMap>>,
    pub(super) map_stale_notify: Notify,
    /// Tasks that wait for the next slot map refresh. Each receives whether a slot is migrating.
    pub(super) refresh_waiters: Mutex<Vec<oneshot::Sender<bool>>>,
    pub(super) refresh_requested: Notify,
    replication_ids: Mutex<ReplicationIds>,
    /// The Lockgate nodes that `CLUSTER` replies show to clients, sorted by node ID.
    announced_nodes: Mutex<Vec<AnnouncedNode>>,
    pub(crate) endpoint_type: Mutex<EndpointType>,
    pub(super) connections: ConnectionRegistry,
    /// Some worker routes a slot by a `MOVED` reply, and does so until it gets the next map.
    pub(super) has_redirects: AtomicBool,
    /// Unset without recovery, and no slot is ever closed then.
    pub(super) epoch_gate: OnceLock<Arc<EpochGate>>,
    pub slots: Arc<SlotGate>,
}

const MAP_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Detects failovers and restarts of the masters.
#[derive(Default)]
struct ReplicationIds {
    by_master: HashMap<Address, ReplicationHistory>,
    /// The run ID from each server's latest handshake.
    run_ids: HashMap<Address, Vec<u8>>,
    /// Incremented whenever a master may have lost writes.
    write_loss_epoch: u64,
}

impl ClusterState {
    pub fn map(&self) -> ordered_watch::Receiver<Arc<SlotMap>> {
        self.map.subscribe()
    }

    /// Triggers an immediate refresh, because the slot map may be stale.
    pub fn mark_map_stale(&self) {
        self.map_stale_notify.notify_one();
    }

    /// Triggers one refresh.
    pub fn request_refresh(&self) {
        self.refresh_requested.notify_one();
    }

    /// Refreshes the slot map now. Returns the new map, and whether a slot may be migrating.
    pub async fn refresh_slot_map(&self) -> (Arc<SlotMap>, bool) {
        let (is_resharding_tx, is_resharding_rx) = oneshot::channel();
        self.refresh_waiters.lock().push(is_resharding_tx);
        self.refresh_requested.notify_one();
        let is_stable = matches!(tokio::time::timeout(MAP_REFRESH_TIMEOUT, is_resharding_rx).await, Ok(Ok(false)));
        (self.map.borrow().clone(), !is_stable)
    }

    /// Applies a poll that began at version `begun_at` of the slot table. Slots that have changed are closed before the new map is used.
    pub(super) fn apply_poll(&self, poll: Poll, begun_at: Version) {
        if let Some(gate) = self.epoch_gate.get() {
            self.slots.update(|table| table.apply_poll(&poll, begun_at, gate.is_active()));
            gate.set_config_epochs(self.slots.read(SlotTable::config_epochs).into_iter());
        }
        self.set_slot_map(poll.map);
    }

    pub fn set_slot_map(&self, map: Arc<SlotMap>) {
        let before = self.map.borrow().clone();
        let mut histories = self.replication_ids.lock();
        let mut has_lost_master = false;
        for former in before.masters.iter().filter(|master| !map.has_master(&master.address)) {
            has_lost_master |= histories.by_master.remove(&former.address).is_some();
        }
        // The node that took a former master's slots may lack some of its writes.
        histories.write_loss_epoch += u64::from(has_lost_master);
        drop(histories);
        self.map.send_if_modified(|known| {
            let has_changed = *known != map;
            // A resharding changes the owners thousands of times.
            if !known.has_same_masters(&map) {
                tracing::info!(masters = ?map, "cluster masters and their slot counts");
            }
            if has_changed {
                *known = map;
            }
            self.has_redirects.swap(false, Ordering::SeqCst) || has_changed
        });
    }

    pub(crate) fn record_run_id(&self, server: &Address, run_id: &[u8]) {
        self.replication_ids.lock().run_ids.insert(server.clone(), run_id.to_vec());
    }

    /// Records a master's `INFO replication` text, and returns the text with `master_replid` replaced by one ID for the whole cluster. The
    /// ID changes whenever any master may have lost writes, which tells Lockgate to keep new fencing tokens above the old ones.
    pub fn record_replication_info(&self, master: &Address, info: &[u8]) -> Vec<u8> {
        let replication = ReplicationInfo(info);
        if replication.replication_id().is_none() {
            return info.to_vec();
        }
        let mut histories = self.replication_ids.lock();
        let ReplicationIds { by_master, run_ids, write_loss_epoch } = &mut *histories;
        let is_new = !by_master.contains_key(master);
        // A former master that has become a replica is not taken up again, or its failover would count a second time.
        if !is_new || !replication.is_replica() {
            let previous_id = replication.previous_replication_id().filter(|_| is_new);
            let count = by_master.len();
            // A promoted replica replaces the master whose ID it had.
            by_master.retain(|_, history| previous_id.is_none() || history.replication_id() != previous_id);
            let has_replaced = by_master.len() < count;
            let run_id = run_ids.get(master).map(Vec::as_slice);
            let has_changed = by_master.entry(master.clone()).or_default().observe(run_id, info);
            *write_loss_epoch += u64::from(has_replaced || has_changed);
        }
        replication.with_replication_id(&format!("cluster-{write_loss_epoch}"))
    }

    /// Sets the Lockgate nodes that `CLUSTER` replies show to clients. `nodes` includes this node.
    pub fn set_announced_nodes(&self, mut nodes: Vec<AnnouncedNode>) {
        nodes.sort();
        *self.announced_nodes.lock() = nodes;
    }

    pub(super) fn announced_nodes(&self) -> Vec<AnnouncedNode> {
        self.announced_nodes.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::super::map::ClusterView;
    use super::*;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "h".into(), port }
    }

    fn info(id: &str, before: &str) -> Vec<u8> {
        format!("role:master\r\nmaster_replid:{id}\r\nmaster_replid2:{before}\r\n").into_bytes()
    }

    fn map(ports: &[u16]) -> Arc<SlotMap> {
        let lines: Vec<String> =
            ports.iter().map(|port| format!("n{port} h:{port}@1 master - 0 0 1 up {port}")).collect();
        SlotMap::from_views(&[ClusterView::parse(&lines.join("\n"), &at(1), Default::default())]).into()
    }

    #[test]
    fn replication_id_changes_when_any_master_may_have_lost_writes() {
        let state = ClusterState::default();
        let met =
            |port, id, before| String::from_utf8(state.record_replication_info(&at(port), &info(id, before))).unwrap();
        state.record_run_id(&at(1), b"first");
        let first = met(1, "a", "0");
        assert!(first.contains("role:master\r\nmaster_replid:cluster-0\r\nmaster_replid2:0"), "{first}");
        assert!(met(2, "b", "0").contains("cluster-0"), "identifying another master is not a loss");
        assert!(met(1, "a", "0").contains("cluster-0"));
        assert!(met(1, "w", "0").contains("cluster-0"), "the master has created a backlog");
        state.record_run_id(&at(1), b"second");
        assert!(met(1, "x", "0").contains("cluster-1"), "the master restarted");
        assert!(met(3, "c", "b").contains("cluster-2"), "a replica has taken its place");
        state.set_slot_map(map(&[1, 3]));
        assert!(met(1, "x", "0").contains("cluster-2"), "that was known already");
        state.set_slot_map(map(&[1, 4]));
        assert!(met(1, "x", "0").contains("cluster-3"), "a master has gone, even if a replica follows it");
    }
}
