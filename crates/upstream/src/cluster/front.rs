//! Implements the traits through which the rest of this crate uses a cluster as if it were one server.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use super::connection;
use super::map::SlotMap;
use super::nodes::{Cluster, NO_SLOT_MAP_REASON};
use super::slot::Slot;
use super::state::ClusterState;
use super::stream::ClusterStream;
use crate::connect::{ConnectError, ConnectResult, ConnectedLink, HandshakeMode, Identity, LinkKey};
use crate::link::{ClusterRouter, RetryPolicy};
use crate::links::connector::ClusterTransport;
use crate::links::pools::Lane;
use crate::links::upstream_info::UpstreamInfo;
use crate::links::{ClusterNodes, LinkSettings, ServerLinks};
use lockgate_config::url::Address;

impl ClusterTransport for Cluster {
    fn connect<'a>(
        self: Rc<Self>,
        mode: HandshakeMode<'a>,
        key: &'a LinkKey,
        retry_policy: RetryPolicy,
    ) -> LocalBoxFuture<'a, ConnectResult> {
        Box::pin(self.open_connection(mode, key, retry_policy))
    }

    fn free_connections(&self) -> u64 {
        let masters = self.known_masters();
        masters.iter().map(|node| node.links.connector.server_health.capacity.free_connections()).min().unwrap_or(0)
    }

    fn new_router(self: Rc<Self>, key: &LinkKey, lane: Lane) -> Rc<dyn ClusterRouter> {
        Rc::new(Rc::new(ClusterStream::new(self, key.clone(), lane, RetryPolicy::Hold)))
    }
}

impl ClusterNodes for Cluster {
    fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    fn apply_latest_slot_map(&self) {
        Cluster::apply_latest_map(self);
    }

    fn wait_for_slot_map(&self) -> LocalBoxFuture<'_, ()> {
        // `self.state` owns the channel's sender, so the channel cannot close.
        Box::pin(async { drop(self.state.map().wait_for(|map| !map.masters.is_empty()).await) })
    }

    fn masters(&self) -> Vec<Rc<ServerLinks>> {
        self.apply_latest_map();
        self.known_masters().iter().map(|node| node.links.clone()).collect()
    }

    fn slot_map_and_masters(&self) -> (Arc<SlotMap>, Vec<Rc<ServerLinks>>) {
        (self.slot_map(), self.known_masters().iter().map(|node| node.links.clone()).collect())
    }

    fn slot_map_changed(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.wait_for_map_change())
    }

    fn importer_links(&self, address: &Address) -> Rc<ServerLinks> {
        self.mark_importing(address).links.clone()
    }

    fn default_master(&self) -> Option<Rc<ServerLinks>> {
        Some(self.keyless_node()?.links.clone())
    }

    fn cached_master_for_key(&self, key: &[u8]) -> Option<Rc<ServerLinks>> {
        Some(self.known_master_of(Slot::for_key(key))?.links.clone())
    }

    fn master_index(&self, slot: Slot) -> Option<usize> {
        self.slot_map().master_index(slot)
    }

    fn set_upstream_info(&self, upstream_info: Rc<UpstreamInfo>) {
        self.upstream_info.replace(upstream_info);
        let _ = self.has_upstream_info.set(());
    }

    fn record_replication_info(&self, master: &Address, reply: &[u8]) -> Vec<u8> {
        let bulk_header_end = memchr::memchr(b'\n', reply).filter(|_| reply.starts_with(b"$"));
        self.state.record_replication_info(master, bulk_header_end.map_or(reply, |end| &reply[end + 1..]))
    }
}

impl Cluster {
    async fn open_connection(
        self: Rc<Self>,
        mode: HandshakeMode<'_>,
        key: &LinkKey,
        retry: RetryPolicy,
    ) -> ConnectResult {
        let no_map_error = || ConnectError::Unreachable(NO_SLOT_MAP_REASON.into());
        let LinkSettings { reply_timeout, connect_timeout, .. } = self.context.settings;
        let limit = reply_timeout + connect_timeout;
        if self.known_masters().is_empty() {
            tokio::time::timeout(connect_timeout, self.wait_for_slot_map()).await.map_err(|_| no_map_error())?;
        }
        // Any master can validate the handshake, so try the next master if one does not answer.
        let mut others = self.known_masters().len().saturating_sub(1);
        loop {
            let node = self.keyless_node().ok_or_else(no_map_error)?;
            let attempt = async {
                if mode == HandshakeMode::AuthCheck {
                    return Box::pin(node.links.connector.connect(mode, key, limit)).await;
                }
                // A relay link is a new connection, which is the default user's if that needs no password.
                let is_anonymous = mode == HandshakeMode::Minimal
                    && key.identity == Identity::Unauthenticated
                    && !Box::pin(node.links.connector.connect(HandshakeMode::AuthCheck, key, limit)).await?.needs_auth;
                let key = if is_anonymous { &LinkKey { identity: Identity::Anonymous, ..key.clone() } } else { key };
                // Skip the handshake: an open connection with the same credentials, database and protocol proves that the node accepts
                // them.
                if node.links.shared.has_open_link(key) {
                    return Ok(connection::open_virtual_connection(&self, key.clone(), retry));
                }
                let _opening = node.links.connector.server_health.capacity.begin_brief_opening().await;
                let ConnectedLink { needs_auth, is_server_busy, server_time_us, .. } =
                    Box::pin(node.links.reachability.connect_with_timeout(HandshakeMode::Full, key, limit)).await?;
                Ok(ConnectedLink {
                    needs_auth,
                    is_server_busy,
                    server_time_us,
                    ..connection::open_virtual_connection(&self, key.clone(), retry)
                })
            };
            match self.race_node_failure(&node, attempt).await {
                Some(Err(ConnectError::Unreachable(_))) if others > 0 => {
                    others -= 1;
                    node.is_unresponsive.set(true);
                    self.spawn_node_probe(&node);
                }
                Some(connected) => return connected,
                None => {}
            }
        }
    }
}
