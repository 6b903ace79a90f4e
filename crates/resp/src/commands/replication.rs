//! Presents the Lockgate nodes as one master and its replicas in `ROLE` and `INFO` replies, which never show an upstream address. Every
//! node serves the upstream master's data. The number of replicas stays the upstream's, because clients use it to check their writes.

use crate::protocol::frame::{self, Value};
use lockgate_core::domain::Resp;

/// A host and port reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedAddress {
    /// A hostname, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    pub port: u16,
}

/// A Lockgate node, and the address at which one client reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedNode {
    pub id: String,
    pub address: AdvertisedAddress,
}

/// The master and the replicas that one client is told about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationView {
    /// The address of the node that answers.
    pub own_address: AdvertisedAddress,
    pub master: AdvertisedNode,
    pub replicas: Vec<AdvertisedNode>,
    /// `INFO` lists all of `replicas`, even if the upstream has fewer. That would mislead a client that counts those lines.
    pub lists_all_replicas: bool,
}

impl ReplicationView {
    /// Rewrites a `ROLE` or `INFO` reply. Any other reply is returned unchanged.
    pub fn rewrite_reply(&self, reply: Vec<u8>) -> Vec<u8> {
        let rewritten = match frame::decode(&reply) {
            Ok(Value::Array(role)) => self.rewrite_role(&role),
            Ok(text) if matches!(reply.first(), Some(b'$' | b'=')) => {
                let resp = if reply.starts_with(b"=") { Resp::V3 } else { Resp::V2 };
                text.as_bytes().map(|text| frame::verbatim_reply_from_bytes(&self.rewrite_info(text), resp))
            }
            _ => None,
        };
        rewritten.unwrap_or(reply)
    }

    fn is_master(&self) -> bool {
        self.master.address == self.own_address
    }

    /// The address that is shown in place of the upstream's replica with this number.
    fn replica_address(&self, number: usize) -> &AdvertisedAddress {
        number.checked_rem(self.replicas.len()).map_or(&self.own_address, |index| &self.replicas[index].address)
    }

    fn rewrite_role(&self, role: &[Value<'_>]) -> Option<Vec<u8>> {
        let (state, offset) = match role {
            [Value::Bulk(_), Value::Integer(offset), Value::Array(replicas)] if self.is_master() => {
                return Some(self.master_role(*offset, replicas));
            }
            [Value::Bulk(_), Value::Integer(offset), Value::Array(_)] => (&b"connected"[..], *offset),
            [Value::Bulk(_), Value::Bulk(_), Value::Integer(_), Value::Bulk(state), Value::Integer(offset)] => {
                (*state, *offset)
            }
            _ => return None,
        };
        let AdvertisedAddress { host, port } = &self.master.address;
        let role = vec![
            Value::bulk("slave"),
            Value::bulk(host),
            Value::Integer((*port).into()),
            Value::Bulk(state),
            Value::Integer(offset),
        ];
        Some(Value::Array(role).encode(Resp::V2))
    }

    fn master_role(&self, offset: i64, upstream_replicas: &[Value<'_>]) -> Vec<u8> {
        let mut out = Vec::new();
        frame::write_array_header(3, &mut out);
        frame::bulk("master", &mut out);
        frame::write_integer(offset, &mut out);
        frame::write_array_header(upstream_replicas.len(), &mut out);
        for (number, replica) in upstream_replicas.iter().enumerate() {
            let address = self.replica_address(number);
            frame::write_array_header(3, &mut out);
            frame::bulk(&address.host, &mut out);
            frame::bulk(address.port.to_string(), &mut out);
            frame::bulk(replica.as_array().and_then(|parts| parts.get(2)?.as_bytes()).unwrap_or(b"0"), &mut out);
        }
        out
    }

    fn rewrite_info(&self, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(text.len());
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            match split_field(line).and_then(|(name, value)| self.rewrite_info_field(name, value, text)) {
                Some(lines) => {
                    out.extend_from_slice(lines.as_bytes());
                    out.extend_from_slice(if line.ends_with(b"\r\n") { b"\r\n" } else { b"\n" });
                }
                None => out.extend_from_slice(line),
            }
        }
        out
    }

    /// Returns the lines that replace one field of `info`, without the last line end. `None` keeps the field.
    fn rewrite_info_field(&self, name: &str, value: &str, info: &[u8]) -> Option<String> {
        let AdvertisedAddress { host, port } = &self.master.address;
        Some(match name {
            "role" if value == "master" && !self.is_master() => {
                let offset =
                    info_fields(info).find(|(name, _)| *name == "master_repl_offset").map_or("0", |(_, offset)| offset);
                format!(
                    "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:up\r\n\
                     master_last_io_seconds_ago:0\r\nmaster_sync_in_progress:0\r\nslave_repl_offset:{offset}\r\n\
                     slave_priority:100\r\nslave_read_only:0"
                )
            }
            "connected_slaves" if self.lists_all_replicas && self.is_master() => {
                let listed = info_fields(info).filter(|(name, _)| field_number(name, "slave").is_some()).count();
                let added = self.replicas.iter().enumerate().skip(listed).map(|(number, replica)| {
                    let AdvertisedAddress { host, port } = &replica.address;
                    format!("slave{number}:ip={host},port={port},state=online,offset=0,lag=0")
                });
                [format!("{name}:{value}")].into_iter().chain(added).collect::<Vec<_>>().join("\r\n")
            }
            "master_host" => format!("{name}:{host}"),
            "master_port" => format!("{name}:{port}"),
            "tcp_port" => format!("{name}:{}", self.own_address.port),
            _ => {
                let replica = field_number(name, "slave").map(|number| self.replica_address(number));
                let address = replica.or(field_number(name, "listener").map(|_| &self.own_address))?;
                format!("{name}:{}", replace_address(value, address))
            }
        })
    }
}

fn split_field(line: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(line).ok()?.trim_end().split_once(':')
}

fn info_fields(info: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    info.split(|byte| *byte == b'\n').filter_map(split_field)
}

/// The number in a field name such as `slave0`.
fn field_number(name: &str, prefix: &str) -> Option<usize> {
    name.strip_prefix(prefix)?.parse().ok()
}

/// Replaces the address in a value such as `ip=…,port=…,state=online` or `name=tcp,bind=…,port=…`.
fn replace_address(value: &str, address: &AdvertisedAddress) -> String {
    let parts = value.split(',').map(|part| match part.split_once('=') {
        Some((name @ ("ip" | "bind"), _)) => format!("{name}={}", address.host),
        Some(("port", _)) => format!("port={}", address.port),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn lone_node() -> ReplicationView {
        let own_address = AdvertisedAddress { host: "10.9.9.9".into(), port: 7379 };
        let master = AdvertisedNode { id: "a".into(), address: own_address.clone() };
        ReplicationView { own_address, master, replicas: Vec::new(), lists_all_replicas: false }
    }

    #[test]
    fn only_replica_addresses_are_replaced() {
        let info = "# Replication\r\nrole:master\r\nconnected_slaves:1\r\nslave0:ip=10.0.0.2,port=6380,state=online,offset=7,lag=0\r\n\
                    slave_read_only:1\r\n";
        for kind in ["$", "="] {
            let mark = if kind == "=" { "txt:" } else { "" };
            let reply = |info: &str| format!("{kind}{}\r\n{mark}{info}\r\n", info.len() + mark.len()).into_bytes();
            let hidden = info.replace("10.0.0.2,port=6380", "10.9.9.9,port=7379");
            assert_eq!(lone_node().rewrite_reply(reply(info)), reply(&hidden));
            let plain = "# Server\r\nrole:master\r\nconnected_slaves:0\r\n";
            assert_eq!(lone_node().rewrite_reply(reply(plain)), reply(plain));
        }
        let role = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.0.0.2\r\n$4\r\n6380\r\n$1\r\n5\r\n".to_vec();
        let hidden = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.9.9.9\r\n$4\r\n7379\r\n$1\r\n5\r\n".to_vec();
        assert_eq!(lone_node().rewrite_reply(role), hidden);
        let alone = b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n".to_vec();
        assert_eq!(lone_node().rewrite_reply(alone.clone()), alone);
    }
}
