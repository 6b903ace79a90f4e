//! The cluster as the links above it see it: one server that accepts connections and streams of commands.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::nodes::{Cluster, NO_SLOT_MAP_REASON, Node};
use super::slot::Slot;
use super::stream::{ClusterStream, SharedStream};
use crate::connect::{ConnectError, ConnectedLink, HandshakeMode, LinkKey};
use crate::link::{RetryPolicy, Stream};
use crate::links::connector::ClusterTransport;
use crate::links::pools::Lane;
use crate::links::upstream_info::UpstreamInfo;
use crate::links::{ClusterNodes, Links};
use lockgate_config::url::Address;

impl ClusterTransport for Cluster {
    fn connect<'a>(
        self: Rc<Self>,
        mode: HandshakeMode<'a>,
        key: &'a LinkKey,
        retry_policy: RetryPolicy,
    ) -> LocalBoxFuture<'a, Result<ConnectedLink, ConnectError>> {
        Box::pin(async move { self.open_connection(mode, key, retry_policy).await })
    }

    fn new_stream(self: Rc<Self>, key: &LinkKey, lane: Lane) -> Rc<dyn Stream> {
        Rc::new(SharedStream(ClusterStream::with_shared_links(self, key.clone(), lane, RetryPolicy::Hold)))
    }
}

impl ClusterNodes for Cluster {
    fn apply_latest_map(&self) {
        Cluster::apply_latest_map(self);
    }

    fn wait_until_known(&self) -> LocalBoxFuture<'_, ()> {
        // The sender is part of `state`, so waiting cannot fail.
        Box::pin(async { drop(self.state.map().wait_for(|map| !map.masters.is_empty()).await) })
    }

    fn masters(&self) -> Vec<Rc<Links>> {
        self.apply_latest_map();
        self.known_masters().iter().map(|node| node.links.clone()).collect()
    }

    fn master_for(&self, key: Option<&[u8]>) -> Option<Rc<Links>> {
        key.map_or_else(|| self.default_node(), |key| self.master_of(Slot::for_key(key))).map(|node| node.links.clone())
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
    /// Opens a connection to the whole cluster.
    async fn open_connection(
        self: &Rc<Self>,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        retry_policy: RetryPolicy,
    ) -> Result<ConnectedLink, ConnectError> {
        let no_map_error = || ConnectError::Unreachable(NO_SLOT_MAP_REASON.into());
        let limit = self.settings.reply_timeout + self.settings.connect_timeout;
        if self.known_masters().is_empty() {
            tokio::time::timeout(self.settings.connect_timeout, self.wait_until_known())
                .await
                .map_err(|_| no_map_error())?;
        }
        // Any master can validate the handshake, so move on from one that is unreachable or silent.
        let mut others = self.known_masters().len().saturating_sub(1);
        loop {
            let default_node = self.default_node().ok_or_else(no_map_error)?;
            match self
                .unless_silent(&default_node, self.connect_via(&default_node, handshake_mode, key, retry_policy, limit))
                .await
            {
                Some(Err(ConnectError::Unreachable(_))) if others > 0 => {
                    others -= 1;
                    default_node.is_silent.set(true);
                    self.probe(&default_node);
                }
                Some(connected) => return connected,
                None => {}
            }
        }
    }

    /// Like `open_connection`, with the handshake validated by `default_node`.
    async fn connect_via(
        self: &Rc<Self>,
        default_node: &Rc<Node>,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        retry_policy: RetryPolicy,
        limit: Duration,
    ) -> Result<ConnectedLink, ConnectError> {
        if handshake_mode == HandshakeMode::AuthCheck {
            return Box::pin(default_node.links.connector.connect(handshake_mode, key, limit)).await;
        }
        // An open link with the same key proves that the node accepts it. Otherwise, test a handshake.
        let has_open_link = default_node.links.shared.has_open_link(key);
        let (needs_auth, is_busy, time_us) = match has_open_link {
            true => (false, false, None),
            false => {
                let link =
                    Box::pin(default_node.links.reachability.connect_within(HandshakeMode::Full, key, limit)).await?;
                (link.needs_auth, link.is_busy, link.time_us)
            }
        };
        Ok(ConnectedLink { needs_auth, is_busy, time_us, ..super::connection::open(self, key.clone(), retry_policy) })
    }
}
