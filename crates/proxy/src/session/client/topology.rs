//! What one client is told about the nodes, and the Sentinel events that keep a subscriber up to date.

use std::sync::atomic::Ordering;

use crate::clients::ClientOrigin;
use crate::discovery::{ClientRoute, parse_address};
use crate::shared::SharedState;
use crate::topology_reader::TopologyReader;
use lockgate_core::domain::Resp;
use lockgate_engine::DiscoveryClients;
use lockgate_resp::commands::SubscriptionKind;
use lockgate_resp::commands::replication::{AdvertisedAddress, ReplicationView};
use lockgate_resp::commands::sentinel_events::{EventSubscriptions, events_between};

/// A client on a Unix socket is given the TCP address.
pub fn client_route(shared: &SharedState, origin: &ClientOrigin, reader: TopologyReader) -> ClientRoute {
    let node_address: &str = shared.lock_service.membership().local_node().address.as_ref();
    let announced = shared.announced_address(origin.is_tls);
    let address =
        [announced, Some(&origin.local_addr), Some(node_address)].into_iter().flatten().find_map(parse_address);
    let own_address = address.unwrap_or_else(|| AdvertisedAddress { host: "127.0.0.1".into(), port: 0 });
    ClientRoute { own_address, is_announced: announced.is_some(), is_tls: origin.is_tls, reader }
}

/// A connection's subscriptions to Sentinel events, and the topology that it knows.
#[derive(Default)]
pub struct SentinelSubscriber {
    pub subscriptions: EventSubscriptions,
    /// The view, and the [version of the directory](SharedState::directory_version) that it is from.
    known: Option<(u64, ReplicationView)>,
}

impl SentinelSubscriber {
    /// Records the topology that later events refer to. It must be called before the client's subscription is confirmed.
    pub fn start(&mut self, shared: &SharedState, route: impl FnOnce() -> ClientRoute) {
        if self.known.is_none() {
            let membership = shared.lock_service.membership();
            // Applications subscribe to patterns too, so only a channel shows that this is a Sentinel client.
            if self.subscriptions.names(SubscriptionKind::Channel).next().is_some() {
                membership.record_discovery_clients(DiscoveryClients::ANY);
            }
            let route = route();
            shared.has_lettuce_subscribers.fetch_or(route.reader == TopologyReader::Lettuce, Ordering::Relaxed);
            self.known = Some((shared.directory_version.load(Ordering::Acquire), route.view(&membership.directory())));
        }
    }

    /// Returns the messages for what has changed since the last call.
    pub fn take_messages(&mut self, shared: &SharedState, route: impl FnOnce() -> ClientRoute, resp: Resp) -> Vec<u8> {
        let mut out = Vec::new();
        let version = shared.directory_version.load(Ordering::Acquire);
        if let Some((_, old)) = self.known.take_if(|(known, _)| *known != version) {
            let new = route().view(&shared.lock_service.membership().directory());
            let names = shared.master_names.lock().including(shared.master_name());
            for event in names.iter().flat_map(|name| events_between(&old, &new, name)) {
                self.subscriptions.write_messages(&event, resp, &mut out);
            }
            self.known = Some((version, new));
        }
        out
    }
}
