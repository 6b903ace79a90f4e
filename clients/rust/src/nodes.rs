//! The nodes through which the locks can be reached: those of the program's clients, and the peers that they report. No I/O.

use std::net::IpAddr;
use std::time::Duration;

use redis::{ConnectionAddr, ConnectionInfo, Value};
use tokio::time::Instant;

use crate::reply::ValueExt;

/// How long a peer stays known after it has left the node list. It may be restarting, but later its address may be reassigned.
const PEER_RETENTION: Duration = Duration::from_secs(60);
pub(crate) const LIST_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub info: ConnectionInfo,
    /// Whether the address is known to lead to the locks' upstream. A peer's address may lead to another deployment from this host.
    pub is_verified: bool,
}

struct Peer {
    node: Node,
    last_listed_at: Instant,
}

#[derive(Default)]
pub(crate) struct Directory {
    configured: Vec<ConnectionInfo>,
    peers: Vec<Peer>,
    /// The IDs in the latest node list.
    node_ids: Vec<String>,
    list_requested_at: Option<Instant>,
    /// The node that has failed last, and is therefore tried last.
    pub failing: Option<ConnectionAddr>,
    /// A denied command is not sent again, because each denial is audited.
    pub is_list_denied: bool,
    pub is_poll_denied: bool,
}

impl Directory {
    pub fn new(configured: Vec<ConnectionInfo>) -> Self {
        Directory { configured, ..Directory::default() }
    }

    /// The nodes in the order in which to try them: configured ones before peers.
    pub fn candidates(&self, last: Option<&ConnectionAddr>) -> Vec<Node> {
        let configured = self.configured.iter().map(|info| Node { info: info.clone(), is_verified: true });
        let mut nodes: Vec<Node> = configured.chain(self.peers.iter().map(|peer| peer.node.clone())).collect();
        nodes.sort_by_key(|node| last.or(self.failing.as_ref()) == Some(node.info.addr()));
        nodes
    }

    /// Whether another connection can lead to another node, if only through a load balancer.
    pub fn may_have_several_nodes(&self) -> bool {
        self.configured.len() > 1 || self.node_ids.len() != 1
    }

    pub fn needs_first_list(&self) -> bool {
        !self.is_list_denied && self.node_ids.is_empty()
    }

    /// Whether it is time to ask for the node list again. If so, the caller must ask.
    pub fn claim_list_request(&mut self, now: Instant) -> bool {
        let is_due = !self.is_list_denied && self.list_requested_at.is_none_or(|at| at + LIST_INTERVAL <= now);
        if is_due {
            self.list_requested_at = Some(now);
        }
        is_due
    }

    /// Whether a `LOCK.NODES` reply names a node of the latest list, and so comes from the same deployment.
    pub fn lists_known_node(&self, reply: &Value) -> bool {
        node_ids(reply).any(|id| self.node_ids.contains(&id))
    }

    /// Records the `LOCK.NODES` reply of the verified node `source`.
    pub fn record_node_list(&mut self, source: &ConnectionInfo, reply: &Value, now: Instant) {
        self.node_ids = node_ids(reply).collect();
        self.peers.retain(|peer| now.duration_since(peer.last_listed_at) < PEER_RETENTION);
        let is_self = |node: &&Value| node.field("is_self").number() == Some(1);
        let address_of = |node: &Value| parse_address(&node.field("address").text()?);
        let source_listed_at = reply.items().iter().find(is_self).and_then(address_of);
        for listed in reply.items().iter().filter(|node| !is_self(node)).filter_map(address_of) {
            if let Some(address) = reachable_address(listed, source.addr(), source_listed_at.as_ref()) {
                self.add_peer(source, address, false, now);
            }
        }
    }

    /// Records the address in a `MOVING` push of `source`, which has chosen it for this client.
    pub fn record_redirect(&mut self, source: &ConnectionInfo, address: &str, now: Instant) {
        if let Some(address) = parse_address(address) {
            self.add_peer(source, address, true, now);
        }
    }

    /// A peer gets the login, the database and the TLS settings of `source`.
    fn add_peer(&mut self, source: &ConnectionInfo, address: ConnectionAddr, is_verified: bool, now: Instant) {
        let address = match (source.addr().clone(), address) {
            (ConnectionAddr::TcpTls { insecure, tls_params, .. }, ConnectionAddr::Tcp(host, port)) => {
                ConnectionAddr::TcpTls { host, port, insecure, tls_params }
            }
            (ConnectionAddr::TcpTls { .. }, _) => return,
            (_, address) => address,
        };
        if self.configured.iter().any(|info| *info.addr() == address) {
            return;
        }
        self.peers.retain(|peer| *peer.node.info.addr() != address);
        let node = Node { info: source.clone().set_addr(address), is_verified };
        self.peers.insert(0, Peer { node, last_listed_at: now });
    }
}

fn node_ids(reply: &Value) -> impl Iterator<Item = String> {
    reply.items().iter().filter_map(|node| node.field("id").text())
}

fn parse_address(text: &str) -> Option<ConnectionAddr> {
    if let Some(path) = text.strip_prefix("unix://") {
        return Some(ConnectionAddr::Unix(path.into()));
    }
    let (host, port) = text.rsplit_once(':')?;
    Some(ConnectionAddr::Tcp(host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// Where this host reaches a peer that is `listed` by the node at `source`, which lists itself at `source_listed_at`.
fn reachable_address(
    listed: ConnectionAddr,
    source: &ConnectionAddr,
    source_listed_at: Option<&ConnectionAddr>,
) -> Option<ConnectionAddr> {
    let port = |address| host_and_port(address).map(|(_, port)| port);
    // Otherwise the connection passes through a forwarded port, or goes to the TLS listener, which nodes do not list.
    let is_listed_port = source_listed_at.is_some_and(|address| port(address) == port(source));
    if host_ip(&listed).is_some_and(|ip| ip.is_unspecified()) {
        return None;
    }
    if is_local(&listed) && !(is_local(source) && is_listed_port) {
        return None;
    }
    match (listed, source) {
        (ConnectionAddr::Tcp(host, _), ConnectionAddr::TcpTls { port, .. }) if !is_listed_port => {
            Some(ConnectionAddr::Tcp(host, *port))
        }
        (listed, _) => Some(listed),
    }
}

fn is_local(address: &ConnectionAddr) -> bool {
    host_and_port(address).is_none_or(|(host, _)| host == "localhost")
        || host_ip(address).is_some_and(|ip| ip.is_loopback())
}

fn host_ip(address: &ConnectionAddr) -> Option<IpAddr> {
    host_and_port(address)?.0.parse().ok()
}

fn host_and_port(address: &ConnectionAddr) -> Option<(&str, u16)> {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => Some((host, *port)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redis::IntoConnectionInfo;

    fn server(url: &str) -> ConnectionInfo {
        url.into_connection_info().unwrap()
    }

    /// A `LOCK.NODES` reply of the node at the first address. The addresses serve as IDs.
    fn node_list(addresses: &str) -> Value {
        let text = |text: &str| Value::BulkString(text.into());
        let nodes = addresses.split(' ').enumerate().map(|(at, address)| {
            let is_self = Value::Int(i64::from(at == 0));
            Value::Map(vec![(text("id"), text(address)), (text("address"), text(address)), (text("is_self"), is_self)])
        });
        Value::Array(nodes.collect())
    }

    fn addresses(nodes: &[Node]) -> String {
        nodes.iter().map(|node| node.info.addr().to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_peers_that_this_host_can_reach_are_used() {
        for (url, listed, expected) in [
            ("redis://a:1", "a:1 b:2 0.0.0.0:3 [::]:3 127.0.0.1:4 localhost:5 unix:///s nonsense", "a:1 b:2"),
            ("redis://localhost:1", "0.0.0.0:1 127.0.0.1:4", "localhost:1 127.0.0.1:4"),
            ("unix:///r", "unix:///r unix:///s", "/r /s"),
            ("redis://localhost:9", "127.0.0.1:1 127.0.0.1:4 b:2", "localhost:9 b:2"),
            ("rediss://:secret@a:9/3", "a:1 b:2", "a:9 b:9"),
            ("rediss://a:9", "a:9 b:8", "a:9 b:8"),
        ] {
            let mut directory = Directory::new(vec![server(url)]);
            directory.record_node_list(&server(url), &node_list(listed), Instant::now());
            let nodes = directory.candidates(None);
            assert_eq!(addresses(&nodes), expected);
            let [given, peer] = [0, 1].map(|at| {
                let address = nodes[at].info.addr();
                let settings = nodes[at].info.redis_settings();
                (std::mem::discriminant(address), settings.password(), settings.db())
            });
            assert_eq!(peer, given);
        }
    }

    #[test]
    fn a_departed_peer_is_kept_for_a_while_and_a_failing_node_comes_last() {
        let source = server("redis://a:1");
        let start = Instant::now();
        let mut directory = Directory::new(vec![source.clone(), server("redis://b:1")]);
        directory.record_node_list(&source, &node_list("a:1 b:1 c:1"), start);
        directory.record_node_list(&source, &node_list("a:1"), start + PEER_RETENTION / 2);
        assert_eq!(addresses(&directory.candidates(Some(source.addr()))), "b:1 c:1 a:1");
        directory.record_node_list(&source, &node_list("a:1"), start + PEER_RETENTION);
        assert_eq!(addresses(&directory.candidates(None)), "a:1 b:1");
        assert!(directory.lists_known_node(&node_list("d:1 a:1")) && !directory.lists_known_node(&node_list("d:1")));
    }
}
