//! The topology shown to cluster-aware clients: Lockgate's own nodes, with the slots divided among them. The upstream's nodes stay hidden,
//! because a client that connected to them would bypass Lockgate.

use super::slot::SLOTS;
use crate::domain::Resp;
use crate::protocol::frame;

/// A Lockgate node with the address that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announced {
    /// 40 hexadecimal digits, like a Redis node ID.
    pub id: String,
    pub host: String,
    pub port: u16,
    /// Whether this entry is the local node.
    pub is_self: bool,
}

impl Announced {
    /// Describes the node `name` at `address`; `None` if the address is not `host:port`.
    pub fn of(name: &str, address: &str, is_self: bool) -> Option<Announced> {
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let id = sha1_smol::Sha1::from(name).digest().to_string();
        Some(Announced { id, host, port: port.parse().ok()?, is_self })
    }
}

/// Whether this `CLUSTER` subcommand is emulated even for a standalone upstream, so that cluster clients can connect. `NODES` is excluded:
/// StackExchange.Redis sends it to every server, treats a reply as proof of a cluster, and then rejects multi-slot commands.
pub fn is_told_before_one_server(word: &[u8]) -> bool {
    [&b"slots"[..], b"shards", b"info"].iter().any(|known| word.eq_ignore_ascii_case(known))
}

/// The reply to a subcommand for which [`is_emulated_for_single_server`] is true.
pub fn before_one_server(word: &[u8], nodes: &mut [Announced], resp: Resp) -> Vec<u8> {
    nodes.sort();
    match word.len() {
        5 => ClusterQuestion::Slots.answer(nodes, resp),
        6 => ClusterQuestion::Shards.answer(nodes, resp),
        _ => {
            let (slots, count) = (SLOTS, nodes.len());
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\ncluster_slots_pfail:0\r\n\
                 cluster_slots_fail:0\r\ncluster_known_nodes:{count}\r\ncluster_size:{count}\r\n"
            );
            frame::text(&text, resp)
        }
    }
}

/// A `CLUSTER` subcommand that asks about nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterQuestion {
    Slots,
    Shards,
    Nodes,
    MyId,
    /// `REPLICAS`, `SLAVES` or `LINKS`, of which Lockgate reports none.
    Others,
}

impl ClusterQuestion {
    /// Parses a lowercase `CLUSTER` subcommand; `None` if it does not ask about nodes.
    pub(super) fn read(word: &str) -> Option<ClusterQuestion> {
        Some(match word {
            "slots" => ClusterQuestion::Slots,
            "shards" => ClusterQuestion::Shards,
            "nodes" => ClusterQuestion::Nodes,
            "myid" | "myshardid" => ClusterQuestion::MyId,
            "replicas" | "slaves" | "links" => ClusterQuestion::Others,
            _ => return None,
        })
    }

    /// Encodes the reply. `nodes` must be sorted by ID.
    pub(super) fn answer(self, nodes: &[Announced], resp: Resp) -> Vec<u8> {
        let mut out = Vec::new();
        let count = nodes.len().max(1);
        let range = |at: usize| ((SLOTS * at / count) as i64, (SLOTS * (at + 1) / count) as i64 - 1);
        match self {
            ClusterQuestion::Slots => {
                frame::array(nodes.len(), &mut out);
                for (at, node) in nodes.iter().enumerate() {
                    let (first, last) = range(at);
                    frame::array(3, &mut out);
                    frame::integer(first, &mut out);
                    frame::integer(last, &mut out);
                    frame::array(4, &mut out);
                    frame::bulk(&node.host, &mut out);
                    frame::integer(node.port.into(), &mut out);
                    frame::bulk(&node.id, &mut out);
                    frame::array(0, &mut out);
                }
            }
            ClusterQuestion::Shards => {
                frame::array(nodes.len(), &mut out);
                for (at, node) in nodes.iter().enumerate() {
                    shard(node, range(at), resp, &mut out);
                }
            }
            ClusterQuestion::Nodes => {
                let lines = nodes.iter().enumerate().map(|(at, node)| {
                    let Announced { id, host, port, is_self } = node;
                    let ((first, last), myself) = (range(at), if *is_self { "myself," } else { "" });
                    let bus = port.checked_add(10_000).unwrap_or(*port);
                    format!("{id} {host}:{port}@{bus} {myself}master - 0 0 {} connected {first}-{last}\n", at + 1)
                });
                let text: String = lines.collect();
                out = frame::text(&text, resp);
            }
            ClusterQuestion::MyId => {
                let own = nodes.iter().find(|node| node.is_self);
                frame::bulk(own.map(|node| node.id.as_str()).unwrap_or_default(), &mut out);
            }
            ClusterQuestion::Others => frame::array(0, &mut out),
        }
        out
    }
}

fn shard(node: &Announced, (first, last): (i64, i64), resp: Resp, out: &mut Vec<u8>) {
    frame::map(resp, 2, out);
    frame::bulk("slots", out);
    frame::array(2, out);
    frame::integer(first, out);
    frame::integer(last, out);
    frame::bulk("nodes", out);
    frame::array(1, out);
    frame::map(resp, 7, out);
    let port = i64::from(node.port);
    frame::bulk("id", out);
    frame::bulk(&node.id, out);
    frame::bulk("port", out);
    frame::integer(port, out);
    for (name, value) in [("ip", &*node.host), ("endpoint", &node.host), ("role", "master")] {
        frame::bulk(name, out);
        frame::bulk(value, out);
    }
    frame::bulk("replication-offset", out);
    frame::integer(0, out);
    frame::bulk("health", out);
    frame::bulk("online", out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::frame::decode;

    #[test]
    fn the_nodes_of_lockgate_share_the_slots() {
        let mut nodes: Vec<Announced> = [("a", "10.0.0.1:7379", true), ("b", "[::1]:7379", false)]
            .iter()
            .filter_map(|(name, at, own)| Announced::of(name, at, *own))
            .collect();
        nodes.sort();
        let slots = ClusterQuestion::Slots.answer(&nodes, Resp::V2);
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
            for question in
                [ClusterQuestion::Shards, ClusterQuestion::Nodes, ClusterQuestion::MyId, ClusterQuestion::Others]
            {
                assert!(decode(&question.answer(&nodes, resp)).is_ok(), "{question:?}");
            }
        }
        for word in ["slots", "SHARDS", "info"] {
            assert!(is_told_before_one_server(word.as_bytes()));
            assert!(decode(&before_one_server(word.as_bytes(), &mut nodes, Resp::V3)).is_ok(), "{word}");
        }
        assert!(!is_told_before_one_server(b"nodes"));
        let text = ClusterQuestion::Nodes.answer(&nodes, Resp::V2);
        assert_eq!(String::from_utf8_lossy(&text).matches("myself,master").count(), 1);
        assert!(Announced::of("a", "unix:///run/x", true).is_none());
    }
}
