//! The nodes through which `lockgate exec` can reach its lock: those of `--connect`, and the peers that they report. No I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::cli::client::ServerTarget;
use lockgate_config::url::{Address, Endpoint};
use lockgate_resp::protocol::frame::Value;

/// How long a peer stays known after it has left the node list. It may be restarting, but later its address may be reassigned.
const PEER_RETENTION: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub server: ServerTarget,
    /// Whether the address is known to lead to the lock's upstream. A peer's address may lead to another deployment from this host.
    pub is_verified: bool,
}

struct Peer {
    node: Node,
    last_listed_at: Instant,
}

pub(super) struct NodeDirectory {
    configured: Vec<ServerTarget>,
    peers: Vec<Peer>,
    /// The IDs in the latest node list.
    node_ids: Vec<Vec<u8>>,
    /// Cleared once `LOCK.NODES` was denied, so that the denial is not audited again and again.
    pub may_list_nodes: bool,
}

impl NodeDirectory {
    pub fn new(configured: Vec<ServerTarget>) -> Self {
        NodeDirectory { configured, peers: Vec::new(), node_ids: Vec::new(), may_list_nodes: true }
    }

    /// The nodes in the order in which to try them: configured ones before peers, and `failing` last.
    pub fn candidates(&self, failing: Option<&ServerTarget>) -> Vec<Node> {
        let configured = self.configured.iter().map(|server| Node { server: server.clone(), is_verified: true });
        let mut nodes: Vec<Node> = configured.chain(self.peers.iter().map(|peer| peer.node.clone())).collect();
        nodes.sort_by_key(|node| failing.is_some_and(|failing| failing.endpoint == node.server.endpoint));
        nodes
    }

    /// Whether there is more than one node, if only behind a load balancer.
    pub fn has_several_nodes(&self) -> bool {
        self.configured.len() > 1 || self.node_ids.len() > 1
    }

    /// Whether a `LOCK.NODES` reply names a node of the latest list, and so comes from the same deployment.
    pub fn lists_known_node(&self, reply: &Value<'_>) -> bool {
        node_ids(reply).any(|id| self.node_ids.iter().any(|known| known == id))
    }

    /// Records the `LOCK.NODES` reply of the verified node `source`.
    pub fn record_node_list(&mut self, source: &ServerTarget, reply: &Value<'_>, now: Instant) {
        self.may_list_nodes &= !reply.as_error().is_some_and(|line| line.starts_with(b"NOPERM"));
        let Some(nodes) = reply.as_array() else { return };
        self.node_ids = node_ids(reply).map(<[u8]>::to_vec).collect();
        self.peers.retain(|peer| now.duration_since(peer.last_listed_at) < PEER_RETENTION);
        let is_self = |node: &&Value<'_>| node.get("is_self").and_then(Value::as_integer) == Some(1);
        let address_of = |node: &Value<'_>| Address::parse(node.get("address")?.as_str()?).ok();
        let source_listed_at = nodes.iter().find(is_self).and_then(address_of);
        for listed in nodes.iter().filter(|node| !is_self(node)).filter_map(address_of) {
            if let Some(address) = reachable_address(listed, &source.endpoint, source_listed_at.as_ref()) {
                self.add_peer(source, address, false, now);
            }
        }
    }

    /// Records the address in a `MOVING` push of `source`, which has chosen it for this client.
    pub fn record_redirect(&mut self, source: &ServerTarget, address: &str, now: Instant) {
        if let Ok(address) = Address::parse(address) {
            self.add_peer(source, address, true, now);
        }
    }

    fn add_peer(&mut self, source: &ServerTarget, address: Address, is_verified: bool, now: Instant) {
        if self.configured.iter().any(|server| server.endpoint.address == address) {
            return;
        }
        self.peers.retain(|peer| peer.node.server.endpoint.address != address);
        let server =
            ServerTarget { endpoint: Endpoint { address, ..source.endpoint.clone() }, tls: source.tls.clone() };
        self.peers.insert(0, Peer { node: Node { server, is_verified }, last_listed_at: now });
    }
}

fn node_ids<'a>(reply: &'a Value<'_>) -> impl Iterator<Item = &'a [u8]> {
    reply.as_array().unwrap_or_default().iter().filter_map(|node| node.get("id")?.as_bytes())
}

/// Where this host reaches a peer that is `listed` by the node at `source`, which lists itself at `source_listed_at`.
fn reachable_address(listed: Address, source: &Endpoint, source_listed_at: Option<&Address>) -> Option<Address> {
    // Otherwise the connection passes through a forwarded port, or goes to the TLS listener, which nodes do not list.
    let is_listed_port = source_listed_at.is_some_and(|address| port(address) == port(&source.address));
    if host_ip(&listed).is_some_and(|ip| ip.is_unspecified()) {
        return None;
    }
    if is_local(&listed) && !(is_local(&source.address) && is_listed_port) {
        return None;
    }
    match listed {
        Address::Tcp { host, .. } if source.is_tls && !is_listed_port => {
            Some(Address::Tcp { host, port: port(&source.address)? })
        }
        Address::Unix(_) if source.is_tls => None,
        listed => Some(listed),
    }
}

fn is_local(address: &Address) -> bool {
    match address {
        Address::Tcp { host, .. } => host == "localhost" || host_ip(address).is_some_and(|ip| ip.is_loopback()),
        _ => true,
    }
}

fn host_ip(address: &Address) -> Option<IpAddr> {
    if let Address::Tcp { host, .. } = address { host.parse().ok() } else { None }
}

fn port(address: &Address) -> Option<u16> {
    if let Address::Tcp { port, .. } = address { Some(*port) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_config::url::parse_node_list;

    fn server(url: &str) -> ServerTarget {
        ServerTarget { endpoint: parse_node_list(&[url]).unwrap().remove(0), tls: None }
    }

    /// A `LOCK.NODES` reply of the node at the first address. The addresses serve as IDs.
    fn node_list(addresses: &str) -> Value<'_> {
        let nodes = addresses.split(' ').enumerate().map(|(at, address)| {
            let is_self = Value::Integer(i64::from(at == 0));
            Value::map(vec![("id", Value::bulk(address)), ("address", Value::bulk(address)), ("is_self", is_self)])
        });
        Value::Array(nodes.collect())
    }

    fn addresses(nodes: &[Node]) -> String {
        nodes.iter().map(|node| node.server.to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_peers_that_this_host_can_reach_are_used() {
        for (url, listed, expected) in [
            ("a:1", "a:1 b:2 0.0.0.0:3 [::]:3 127.0.0.1:4 localhost:5 unix:///s nonsense", "a:1 b:2"),
            ("localhost:1", "0.0.0.0:1 127.0.0.1:4", "localhost:1 127.0.0.1:4"),
            ("unix:///r", "unix:///r unix:///s", "unix:///r unix:///s"),
            ("localhost:9", "127.0.0.1:1 127.0.0.1:4 b:2", "localhost:9 b:2"),
            ("rediss://a:9", "a:1 b:2", "a:9 b:9"),
            ("rediss://a:9", "a:9 b:8", "a:9 b:8"),
        ] {
            let mut directory = NodeDirectory::new(vec![server(url)]);
            directory.record_node_list(&server(url), &node_list(listed), Instant::now());
            let nodes = directory.candidates(None);
            assert_eq!(addresses(&nodes), expected);
            assert_eq!(nodes[1].server.endpoint.is_tls, nodes[0].server.endpoint.is_tls);
        }
    }

    #[test]
    fn a_departed_peer_is_kept_for_a_while_and_a_failing_node_comes_last() {
        let (source, start) = (server("a:1"), Instant::now());
        let mut directory = NodeDirectory::new(vec![source.clone(), server("b:1")]);
        directory.record_node_list(&source, &node_list("a:1 b:1 c:1"), start);
        directory.record_node_list(&source, &node_list("a:1"), start + PEER_RETENTION / 2);
        assert_eq!(addresses(&directory.candidates(Some(&source))), "b:1 c:1 a:1");
        directory.record_node_list(&source, &node_list("a:1"), start + PEER_RETENTION);
        assert_eq!(addresses(&directory.candidates(None)), "a:1 b:1");
        assert!(directory.lists_known_node(&node_list("d:1 a:1")) && !directory.lists_known_node(&node_list("d:1")));
    }
}
