//! The topology shown to cluster-aware clients: Lockgate's own nodes, with the slots divided among them. The upstream's nodes stay hidden,
//! because a client that connected to them would bypass Lockgate.

use super::slot::{SLOT_COUNT, Slot};
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;

/// A Lockgate node with the address that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnnouncedNode {
    /// 40 hexadecimal digits, like a Redis node ID.
    pub(crate) id: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_self: bool,
}

impl AnnouncedNode {
    /// Builds the entry for the Lockgate node `name`. `None` if `address` is not `host:port`.
    pub fn parse(name: &str, address: &str, is_self: bool) -> Option<AnnouncedNode> {
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let id = sha1_smol::Sha1::from(name).digest().to_string();
        Some(AnnouncedNode { id, host, port: port.parse().ok()?, is_self })
    }

    pub fn is_self(&self) -> bool {
        self.is_self
    }

    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The error that sends a command on `slot` to this node.
    pub fn moved_error(&self, slot: Slot) -> String {
        format!("MOVED {} {}", slot.index(), self.address())
    }
}

/// Whether this `CLUSTER` subcommand asks which node serves each slot.
pub fn is_slot_map_subcommand(subcommand: &[u8]) -> bool {
    [&b"slots"[..], b"shards", b"nodes"].iter().any(|known| subcommand.eq_ignore_ascii_case(known))
}

/// Answers `CLUSTER SLOTS`, `SHARDS`, `NODES` or `INFO` without the upstream. `nodes` must be sorted. With `has_replicas`, `NODES` lists each
/// node a second time, as its own replica.
pub fn emulated_cluster_reply(subcommand: &[u8], nodes: &[AnnouncedNode], has_replicas: bool, resp: Resp) -> Vec<u8> {
    match &*subcommand.to_ascii_lowercase() {
        b"slots" => TopologyQuery::Slots.reply(nodes, resp),
        b"shards" => TopologyQuery::Shards.reply(nodes, resp),
        b"nodes" => nodes_reply(nodes, has_replicas, resp),
        _ => {
            let slots = SLOT_COUNT;
            let count = nodes.len();
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\ncluster_slots_pfail:0\r\n\
                 cluster_slots_fail:0\r\ncluster_known_nodes:{count}\r\ncluster_size:{count}\r\n"
            );
            frame::verbatim_reply(&text, resp)
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopologyQuery {
    Slots,
    Shards,
    Nodes,
    MyId,
    /// `CLUSTER REPLICAS`, `SLAVES` or `LINKS`, which Lockgate answers with an empty list.
    EmptyList,
}

impl TopologyQuery {
    /// Parses a lowercase `CLUSTER` subcommand; `None` if it does not ask about nodes.
    pub(super) fn parse(subcommand: &str) -> Option<TopologyQuery> {
        Some(match subcommand {
            "slots" => TopologyQuery::Slots,
            "shards" => TopologyQuery::Shards,
            "nodes" => TopologyQuery::Nodes,
            "myid" | "myshardid" => TopologyQuery::MyId,
            "replicas" | "slaves" | "links" => TopologyQuery::EmptyList,
            _ => return None,
        })
    }

    /// Encodes the reply. `nodes` must be sorted by ID.
    pub(super) fn reply(self, nodes: &[AnnouncedNode], resp: Resp) -> Vec<u8> {
        let mut out = Vec::new();
        let range = |at: usize| slot_range(at, nodes.len());
        match self {
            TopologyQuery::Slots | TopologyQuery::Shards => {
                let encode = if self == TopologyQuery::Slots { encode_slots_entry } else { encode_shards_entry };
                frame::write_array_header(nodes.len(), &mut out);
                nodes.iter().enumerate().for_each(|(at, node)| encode(node, range(at), resp, &mut out));
            }
            TopologyQuery::Nodes => return nodes_reply(nodes, false, resp),
            TopologyQuery::MyId => {
                let own = nodes.iter().find(|node| node.is_self);
                frame::bulk(own.map(|node| node.id.as_str()).unwrap_or_default(), &mut out);
            }
            TopologyQuery::EmptyList => frame::write_array_header(0, &mut out),
        }
        out
    }
}

/// The error that names the node of `slot` among the sorted `nodes`; `None` if this node is one of them, and so serves every slot.
pub fn moved_error(nodes: &[AnnouncedNode], slot: Slot) -> Option<String> {
    let number = slot.index() as i64;
    let at = (0..nodes.len()).find(|at| number <= slot_range(*at, nodes.len()).1)?;

    nodes.iter().all(|node| !node.is_self).then(|| nodes[at].moved_error(slot))
}

/// The first and last slot of the node with index `at` among `count` nodes.
fn slot_range(at: usize, count: usize) -> (i64, i64) {
    ((SLOT_COUNT * at / count) as i64, (SLOT_COUNT * (at + 1) / count) as i64 - 1)
}

fn nodes_reply(nodes: &[AnnouncedNode], has_replicas: bool, resp: Resp) -> Vec<u8> {
    let mut text = String::new();
    for (at, AnnouncedNode { id, host, port, is_self }) in nodes.iter().enumerate() {
        let (first, last) = slot_range(at, nodes.len());
        let myself = if *is_self { "myself," } else { "" };
        let address = format!("{host}:{port}@{}", port.checked_add(10_000).unwrap_or(*port));
        let epoch = at + 1;
        text += &format!("{id} {address} {myself}master - 0 0 {epoch} connected {first}-{last}\n");
        if has_replicas {
            let replica_id = sha1_smol::Sha1::from(id).digest();
            text += &format!("{replica_id} {address} slave {id} 0 0 {epoch} connected\n");
        }
    }
    frame::verbatim_reply(&text, resp)
}

fn encode_slots_entry(node: &AnnouncedNode, (first, last): (i64, i64), _: Resp, out: &mut Vec<u8>) {
    frame::write_array_header(3, out);
    frame::write_integer(first, out);
    frame::write_integer(last, out);
    frame::write_array_header(4, out);
    frame::bulk(&node.host, out);
    frame::write_integer(node.port.into(), out);
    frame::bulk(&node.id, out);
    frame::write_array_header(0, out);
}

fn encode_shards_entry(node: &AnnouncedNode, (first, last): (i64, i64), resp: Resp, out: &mut Vec<u8>) {
    frame::write_map_header(resp, 2, out);
    frame::bulk("slots", out);
    frame::write_array_header(2, out);
    frame::write_integer(first, out);
    frame::write_integer(last, out);
    frame::bulk("nodes", out);
    frame::write_array_header(1, out);
    frame::write_map_header(resp, 7, out);
    ["id", &node.id, "port"].iter().for_each(|text| frame::bulk(text, out));
    frame::write_integer(node.port.into(), out);
    let texts = ["ip", &node.host, "endpoint", &node.host, "role", "master", "replication-offset"];
    texts.iter().for_each(|text| frame::bulk(text, out));
    frame::write_integer(0, out);
    ["health", "online"].iter().for_each(|text| frame::bulk(text, out));
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::protocol::frame::decode;

    #[test]
    fn the_nodes_of_lockgate_share_the_slots() {
        let mut nodes: Vec<AnnouncedNode> = [("a", "10.0.0.1:7379", true), ("b", "[::1]:7379", false)]
            .iter()
            .filter_map(|(name, at, own)| AnnouncedNode::parse(name, at, *own))
            .collect();
        nodes.sort();
        let slots = TopologyQuery::Slots.reply(&nodes, Resp::V2);
        let slots = decode(&slots).expect("a frame");
        let ranges: Vec<(i64, i64)> = slots
            .as_array()
            .unwrap()
            .iter()
            .map(|range| {
                (range.as_array().unwrap()[0].as_integer().unwrap(), range.as_array().unwrap()[1].as_integer().unwrap())
            })
            .collect();
        assert_eq!(ranges, [(0, 8191), (8192, 16383)]);
        for resp in [Resp::V2, Resp::V3] {
            for query in [TopologyQuery::Shards, TopologyQuery::Nodes, TopologyQuery::MyId, TopologyQuery::EmptyList] {
                assert!(decode(&query.reply(&nodes, resp)).is_ok(), "{query:?}");
            }
        }
        for subcommand in ["slots", "SHARDS", "info"] {
            assert!(
                decode(&emulated_cluster_reply(subcommand.as_bytes(), &nodes, false, Resp::V3)).is_ok(),
                "{subcommand}"
            );
        }

        let text = TopologyQuery::Nodes.reply(&nodes, Resp::V2);
        assert_eq!(String::from_utf8_lossy(&text).matches("myself,master").count(), 1);
        assert!(AnnouncedNode::parse("a", "unix:///run/x", true).is_none());
    }
}
