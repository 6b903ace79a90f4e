//! Implements the traits through which the rest of this crate uses a cluster as if it were one server.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;

use super::connection;
use super::nodes::{Cluster, NO_SLOT_MAP_REASON};
use super::slot::Slot;
use super::stream::ClusterStream;
use crate::connect::{ConnectError, ConnectResult, ConnectedLink, HandshakeMode, LinkKey};
use crate::link::{RetryPolicy, Stream};
use crate::links::connector::ClusterTransport;
use crate::links::pools::Lane;
use crate::links::upstream_info::UpstreamInfo;
use crate::links::{ClusterNodes, LinkSettings, Links};
use lockgate_config::url::Address;

impl ClusterTransport for Cluster {
    fn connect<'a>(
        self: Rc<Self>,
        mode: HandshakeMode<'a>,
        key: &'a LinkKey,
        retry_policy: RetryPolicy,
    ) -> LocalBoxFuture<'a, ConnectResult> {
        Box::pin(self.open(mode, key, retry_policy))
    }

    fn new_stream(self: Rc<Self>, key: &LinkKey, lane: Lane) -> Rc<dyn Stream> {
        Rc::new(Rc::new(ClusterStream::new(self, key.clone(), lane, RetryPolicy::Hold)))
    }
}

impl ClusterNodes for Cluster {
    fn apply_latest_map(&self) {
        Cluster::apply_latest_map(self);
    }

    fn wait_until_known(&self) -> LocalBoxFuture<'_, ()> {
        // `self.state` owns the channel's sender, so the channel cannot close.
        Box::pin(async { drop(self.state.map().wait_for(|map| !map.masters.is_empty()).await) })
    }

    fn masters(&self) -> Vec<Rc<Links>> {
        self.apply_latest_map();
        self.known_masters().iter().map(|node| node.links.clone()).collect()
    }

    fn default_master(&self) -> Option<Rc<Links>> {
        Some(self.default_node()?.links.clone())
    }

    fn known_master_for(&self, key: &[u8]) -> Option<Rc<Links>> {
        Some(self.known_master_of(Slot::for_key(key))?.links.clone())
    }

    fn set_upstream_info(&self, upstream_info: Rc<UpstreamInfo>) {
        self.upstream_info.replace(upstream_info);
    }

    fn record_replication_info(&self, master: &Address, reply: &[u8]) -> Vec<u8> {
        let bulk_header_end = memchr::memchr(b'\n', reply).filter(|_| reply.starts_with(b"$"));
        self.state.record_replication_info(master, bulk_header_end.map_or(reply, |end| &reply[end + 1..]))
    }
}

impl Cluster {
    async fn open(self: Rc<Self>, mode: HandshakeMode<'_>, key: &LinkKey, retry: RetryPolicy) -> ConnectResult {
        let no_map_error = || ConnectError::Unreachable(NO_SLOT_MAP_REASON.into());
        let LinkSettings { reply_timeout, connect_timeout, .. } = self.context.settings;
        let limit = reply_timeout + connect_timeout;
        if self.known_masters().is_empty() {
            tokio::time::timeout(connect_timeout, self.wait_until_known()).await.map_err(|_| no_map_error())?;
        }
        // Any master can validate the handshake, so try the next master if one does not answer.
        let mut others = self.known_masters().len().saturating_sub(1);
        loop {
            let node = self.default_node().ok_or_else(no_map_error)?;
            let attempt = async {
                if mode == HandshakeMode::AuthCheck {
                    return Box::pin(node.links.connector.connect(mode, key, limit)).await;
                }
                // Skip the handshake: an open connection with the same credentials, database and protocol proves that the node accepts
                // them.
                if node.links.shared.has_open_link(key) {
                    return Ok(connection::open(&self, key.clone(), retry));
                }
                let ConnectedLink { needs_auth, is_busy, time_us, .. } =
                    Box::pin(node.links.reachability.connect_within(HandshakeMode::Full, key, limit)).await?;
                Ok(ConnectedLink { needs_auth, is_busy, time_us, ..connection::open(&self, key.clone(), retry) })
            };
            match self.unless_silent(&node, attempt).await {
                Some(Err(ConnectError::Unreachable(_))) if others > 0 => {
                    others -= 1;
                    node.is_silent.set(true);
                    self.probe(&node);
                }
                Some(connected) => return connected,
                None => {}
            }
        }
    }
}
