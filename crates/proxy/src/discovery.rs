//! Decides which nodes one client is told are the master and its replicas. A node names another only at an address that the client can be
//! expected to reach. Without one it names itself, by the address that the client used.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};

use crate::topology_reader::TopologyReader;
use lockgate_config::url::Address;
use lockgate_engine::DirectoryEntry;
use lockgate_resp::commands::replication::{AdvertisedAddress, AdvertisedNode, ReplicationView};
use lockgate_upstream::cluster::announced::AnnouncedNode;

const MASTER_NAMES_MAX: usize = 64;
const MASTER_NAME_BYTES_MAX: usize = 256;

/// How one client reaches this node.
pub struct ClientRoute {
    pub own_address: AdvertisedAddress,
    /// The configuration sets `own_address`. Otherwise it is the address that the client connected to.
    pub is_announced: bool,
    pub is_tls: bool,
    pub reader: TopologyReader,
}

impl ClientRoute {
    /// `directory` has the nodes in the order in which they are named as the master.
    pub fn view(&self, directory: &[DirectoryEntry]) -> ReplicationView {
        let is_direct = self.is_announced || directory.iter().any(|node| node.is_local && self.has_connected_to(node));
        let mut nodes = directory.iter().filter(|node| is_direct || node.is_local).filter_map(|node| {
            Some((AdvertisedNode { id: node.id.to_string(), address: self.address_of(node)? }, node.state.is_leaving))
        });
        let own = || AdvertisedNode { id: String::new(), address: self.own_address.clone() };
        let master = nodes.next().map_or_else(own, |(node, _)| node);
        let mut replicas: Vec<AdvertisedNode> = Vec::new();
        for (node, is_leaving) in nodes {
            if !is_leaving && replicas.iter().chain([&master]).all(|known| known.address != node.address) {
                replicas.push(node);
            }
        }
        let is_lettuce = self.reader == TopologyReader::Lettuce;
        if is_lettuce && replicas.is_empty() {
            let address = AdvertisedAddress { host: respell_host(&master.address.host), port: master.address.port };
            replicas.push(AdvertisedNode { id: master.id.clone(), address });
        }
        ReplicationView { own_address: self.own_address.clone(), master, replicas, lists_all_replicas: is_lettuce }
    }

    /// The nodes that share the slots, sorted by ID: those that are not about to stop, or else all. Nodes behind one address count as one,
    /// so that no client is sent to the address that it is using.
    pub fn slot_owners(&self, directory: &[DirectoryEntry]) -> Vec<AnnouncedNode> {
        let nodes: Vec<_> = directory.iter().filter_map(|node| Some((node, self.address_of(node)?))).collect();
        let has_staying_node = nodes.iter().any(|(node, _)| !node.state.is_leaving);
        let owners = nodes.iter().filter(|(node, _)| !(has_staying_node && node.state.is_leaving));
        let announce = |(node, address): &(&DirectoryEntry, AdvertisedAddress)| {
            let text = format!("{}:{}", address.host, address.port);
            // Whichever of them answers, the client has to see the same ID.
            let is_shared = nodes.iter().filter(|(_, other)| other == address).count() > 1;
            AnnouncedNode::parse(if is_shared { &text } else { &node.id }, &text, *address == self.own_address)
        };
        let mut owners: Vec<_> = owners.filter_map(announce).collect();
        owners.sort();
        owners.dedup();
        owners
    }

    /// The route of any client, for a reply that is built where the client is not known. Without an address of its own, the node gives an
    /// empty host, which stands for the one that the client has used.
    pub fn of_any_client(local_address: &str) -> Option<ClientRoute> {
        let mut own_address = parse_address(local_address)?;
        if own_address.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            own_address.host.clear();
        }
        Some(ClientRoute { own_address, is_announced: true, is_tls: false, reader: TopologyReader::Other })
    }

    /// The address at which the client reaches `node`; `None` if it is unknown.
    pub fn address_of(&self, node: &DirectoryEntry) -> Option<AdvertisedAddress> {
        if node.is_local {
            return Some(self.own_address.clone());
        }
        let address = self.listed_address(node)?;
        let own_host = &self.own_address.host;
        match address.host.parse::<IpAddr>() {
            Ok(any) if any.is_unspecified() => {
                let is_covered =
                    own_host.parse::<IpAddr>().is_ok_and(|own| any.is_ipv6() || own.to_canonical().is_ipv4());
                let is_reachable = is_covered && !self.is_announced && node.is_on_this_host == Some(true);
                is_reachable.then(|| AdvertisedAddress { host: own_host.clone(), port: address.port })
            }
            // An announced loopback address can be a port that a container publishes.
            _ if is_loopback(&address.host) => {
                (is_loopback(own_host) && (self.is_announced || node.is_on_this_host != Some(false))).then_some(address)
            }
            _ => Some(address),
        }
    }

    /// The address that `node` announces for clients like this one, whether or not they can reach it.
    fn listed_address(&self, node: &DirectoryEntry) -> Option<AdvertisedAddress> {
        parse_address(if self.is_tls { &node.tls_address } else { &node.address })
    }

    /// Whether the client connected to the listener of `node` itself, and not to a load balancer that sends a PROXY header.
    fn has_connected_to(&self, node: &DirectoryEntry) -> bool {
        self.listed_address(node).is_some_and(|listener| {
            let is_any = listener.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
            listener.port == self.own_address.port && (is_any || listener.host == self.own_address.host)
        })
    }
}

pub fn parse_address(address: &str) -> Option<AdvertisedAddress> {
    let Ok(Address::Tcp { host, port }) = Address::parse(address) else { return None };
    Some(AdvertisedAddress { host, port })
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Another spelling of the same host, under which a master is also its own replica.
fn respell_host(host: &str) -> String {
    let in_full = |ip: Ipv6Addr| ip.segments().map(|segment| format!("{segment:04x}")).join(":");
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) => ip.to_ipv6_mapped().to_string(),
        Ok(IpAddr::V6(ip)) => in_full(ip),
        Err(_) if host.contains(|letter: char| letter.is_ascii_lowercase()) => host.to_ascii_uppercase(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

/// The master names that clients have asked for, latest first. Lockgate answers to any name, but a client ignores the events of others.
#[derive(Default)]
pub struct MasterNames(VecDeque<String>);

impl MasterNames {
    pub fn record(&mut self, name: &[u8]) {
        if name.len() <= MASTER_NAME_BYTES_MAX && name.iter().all(u8::is_ascii_graphic) {
            self.0.retain(|known| known.as_bytes() != name);
            self.0.truncate(MASTER_NAMES_MAX - 1);
            self.0.push_front(String::from_utf8_lossy(name).into_owned());
        }
    }

    /// The recorded names, and `configured`.
    pub fn including(&self, configured: &str) -> Vec<String> {
        self.0
            .iter()
            .map(String::as_str)
            .filter(|name| *name != configured)
            .chain([configured])
            .map(str::to_owned)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The master that a node on `listener` names to a client that used `used`, if an older node announces `older`.
    fn master(older: &str, is_on_this_host: bool, listener: &str, used: &str) -> String {
        let directory = [
            DirectoryEntry {
                address: older.into(),
                is_on_this_host: Some(is_on_this_host),
                ..DirectoryEntry::default()
            },
            DirectoryEntry { address: listener.into(), is_local: true, ..DirectoryEntry::default() },
        ];
        let route = ClientRoute {
            own_address: parse_address(used).unwrap(),
            is_announced: false,
            is_tls: false,
            reader: TopologyReader::Other,
        };
        let AdvertisedAddress { host, port } = route.view(&directory).master.address;
        format!("{host}:{port}")
    }

    #[test]
    fn another_node_is_named_at_an_address_that_the_client_can_reach() {
        assert_eq!(master("10.0.0.1:1", false, "0.0.0.0:2", "10.0.0.2:2"), "10.0.0.1:1");
        assert_eq!(master("0.0.0.0:1", true, "0.0.0.0:2", "10.0.0.2:2"), "10.0.0.2:1");
        assert_eq!(master("127.0.0.1:1", true, "127.0.0.1:2", "127.0.0.1:2"), "127.0.0.1:1");
    }

    #[test]
    fn a_node_names_itself_if_the_client_may_not_reach_the_other() {
        assert_eq!(master("0.0.0.0:1", false, "0.0.0.0:2", "10.0.0.2:2"), "10.0.0.2:2");
        assert_eq!(master("127.0.0.1:1", true, "0.0.0.0:2", "10.0.0.2:2"), "10.0.0.2:2");
        assert_eq!(master("127.0.0.1:1", false, "127.0.0.1:2", "127.0.0.1:2"), "127.0.0.1:2");
        assert_eq!(master("unix:///run/a", true, "127.0.0.1:2", "127.0.0.1:2"), "127.0.0.1:2");
        assert_eq!(
            master("10.0.0.1:2", false, "10.0.0.2:2", "192.0.2.1:6379"),
            "192.0.2.1:6379",
            "through a load balancer"
        );
    }

    /// The slot owners that the first of `nodes`, which is about to stop, names to a client that has used `used`.
    fn slot_owners(nodes: [&str; 2], used: &str, is_announced: bool) -> Vec<AnnouncedNode> {
        let mut directory =
            nodes.map(|address| DirectoryEntry { address: address.into(), ..DirectoryEntry::default() });
        (directory[0].id, directory[0].is_local, directory[0].state.is_leaving) = ("a".into(), true, true);
        let own_address = parse_address(used).unwrap();
        ClientRoute { own_address, is_announced, is_tls: false, reader: TopologyReader::Other }.slot_owners(&directory)
    }

    #[test]
    fn a_cluster_client_is_sent_only_to_another_address_that_it_can_dial() {
        let node = |name, address, is_self| [AnnouncedNode::parse(name, address, is_self).unwrap()];
        assert_eq!(slot_owners(["0.0.0.0:1"; 2], "10.0.0.1:1", false), node("a", "10.0.0.1:1", true));
        assert_eq!(slot_owners(["lock:1"; 2], "lock:1", true), node("lock:1", "lock:1", true));
        assert_eq!(slot_owners(["10.0.0.1:1", "10.0.0.2:1"], "10.0.0.1:1", true), node("", "10.0.0.2:1", false));
    }

    #[test]
    fn only_the_latest_master_names_are_kept() {
        let mut names = MasterNames::default();
        (0..1000).for_each(|number| names.record(format!("name{number}").as_bytes()));
        names.record(b"two words");
        let kept = names.including("mymaster");
        assert_eq!((kept.len(), &*kept[0]), (MASTER_NAMES_MAX + 1, "name999"));
    }
}
