//! Emulates Sentinel discovery: Lockgate reports itself as the master and the other nodes as Sentinels. Also replaces upstream addresses in
//! `INFO` and `ROLE` replies with Lockgate's.

use super::errors::wrong_arity_error;
use crate::protocol::frame::{self, Value};
use lockgate_core::domain::Resp;

/// A host and port reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedAddress {
    /// A hostname, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    pub port: u16,
}

/// Another Lockgate node, reported as a Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelPeer {
    pub id: String,
    /// The address at which the node accepts clients.
    pub address: AdvertisedAddress,
}

/// The topology that Lockgate reports in `SENTINEL` replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmulatedSentinel<'a> {
    /// The master name reported by `SENTINEL MASTERS`.
    pub master_name: &'a str,
    pub node_id: &'a str,
    /// The address at which the client reaches this node.
    pub own_address: AdvertisedAddress,
    /// The other live nodes.
    pub peers: Vec<SentinelPeer>,
    /// How long a node may be silent before it is considered down.
    pub down_after_ms: u64,
}

/// The error for `SENTINEL` subcommands that are not about discovery.
const UNSUPPORTED_SUBCOMMAND_ERROR: &str = "ERR Lockgate supports only the SENTINEL subcommands for master discovery; send others to \
    the Sentinels directly";

impl EmulatedSentinel<'_> {
    /// Builds the reply to a `SENTINEL` command. `args` includes the command name.
    pub fn reply_to_command(&self, args: &[&[u8]], resp: Resp) -> Vec<u8> {
        let mut out = Vec::new();
        let subcommand = args.get(1).map(|subcommand| subcommand.to_ascii_lowercase()).unwrap_or_default();
        match (subcommand.as_slice(), args.get(2..).unwrap_or_default()) {
            (b"get-master-addr-by-name", [_]) => {
                frame::write_array_header(2, &mut out);
                frame::bulk(&self.own_address.host, &mut out);
                frame::bulk(self.own_address.port.to_string(), &mut out);
            }
            (b"masters", []) => {
                frame::write_array_header(1, &mut out);
                out.extend(self.describe_master(self.master_name, resp));
            }
            (b"master", [name]) => return self.describe_master(&String::from_utf8_lossy(name), resp),
            (b"slaves" | b"replicas", [_]) => frame::write_array_header(0, &mut out),
            (b"sentinels", [_]) => {
                frame::write_array_header(self.peers.len(), &mut out);
                self.peers.iter().for_each(|peer| out.extend(self.describe_sentinel(peer, resp)));
            }
            (b"myid", []) => frame::bulk(run_id_of_node(self.node_id), &mut out),
            (b"ckquorum", [_]) => {
                let count = self.peers.len() + 1;
                let text = format!("OK {count} usable Sentinels. Quorum and failover authorization can be reached");
                frame::write_simple(text, &mut out);
            }
            (b"get-master-addr-by-name" | b"masters" | b"master" | b"slaves" | b"replicas", _)
            | (b"sentinels" | b"myid" | b"ckquorum", _) => {
                frame::write_error(wrong_arity_error(format!("sentinel|{}", subcommand.escape_ascii())), &mut out);
            }
            _ => frame::write_error(UNSUPPORTED_SUBCOMMAND_ERROR, &mut out),
        }
        out
    }

    fn describe_master(&self, name: &str, resp: Resp) -> Vec<u8> {
        let (peers, quorum) = (self.peers.len().to_string(), (self.peers.len().div_ceil(2) + 1).to_string());
        let fields = [
            ("info-refresh", "0"),
            ("role-reported", "master"),
            ("role-reported-time", "0"),
            ("config-epoch", "0"),
            ("num-slaves", "0"),
            ("num-other-sentinels", peers.as_str()),
            ("quorum", quorum.as_str()),
            ("failover-timeout", "180000"),
            ("parallel-syncs", "1"),
        ];
        self.describe_instance(name, &self.own_address, self.node_id, "master", &fields, resp)
    }

    fn describe_sentinel(&self, peer: &SentinelPeer, resp: Resp) -> Vec<u8> {
        let fields = [("last-hello-message", "0"), ("voted-leader", "?"), ("voted-leader-epoch", "0")];
        self.describe_instance(&run_id_of_node(&peer.id), &peer.address, &peer.id, "sentinel", &fields, resp)
    }

    /// Encodes one master or Sentinel for a `SENTINEL` reply: a map of the fields common to both roles, followed by `role_fields`.
    fn describe_instance(
        &self,
        name: &str,
        address: &AdvertisedAddress,
        node_id: &str,
        role: &str,
        role_fields: &[(&str, &str)],
        resp: Resp,
    ) -> Vec<u8> {
        let (port, run_id, down_after_ms) =
            (address.port.to_string(), run_id_of_node(node_id), self.down_after_ms.to_string());
        let fields = [
            ("name", name),
            ("ip", &address.host),
            ("port", &port),
            ("runid", &run_id),
            ("flags", role),
            ("link-pending-commands", "0"),
            ("link-refcount", "1"),
            ("last-ping-sent", "0"),
            ("last-ok-ping-reply", "0"),
            ("last-ping-reply", "0"),
            ("down-after-milliseconds", &down_after_ms),
        ];
        let fields = fields.iter().chain(role_fields).map(|&(name, text)| (name, Value::bulk(text)));
        Value::map(fields.collect()).encode(resp)
    }
}

/// Derives a run ID in Redis' format, 40 hex digits, from a node ID.
fn run_id_of_node(node: &str) -> String {
    sha1_smol::Sha1::from(node).digest().to_string()
}

/// Replaces the server addresses in a `ROLE` or `INFO` reply with `own`. A reply without addresses is returned unchanged.
pub fn hide_upstream_addresses(reply: Vec<u8>, own: &AdvertisedAddress) -> Vec<u8> {
    let hidden = match frame::decode(&reply) {
        Ok(Value::Array(role)) => rewrite_role_addresses(role, own),
        Ok(text) if matches!(reply.first(), Some(b'$' | b'=')) => {
            let resp = if reply.starts_with(b"=") { Resp::V3 } else { Resp::V2 };
            text.as_bytes()
                .and_then(|text| rewrite_info_addresses(text, own))
                .map(|text| frame::verbatim_reply_from_bytes(&text, resp))
        }
        _ => None,
    };
    hidden.unwrap_or(reply)
}

/// Rewrites a `ROLE` reply, in which a master lists its replicas and a replica names its master.
fn rewrite_role_addresses(role: Vec<Value<'_>>, own: &AdvertisedAddress) -> Option<Vec<u8>> {
    let port = own.port.to_string();
    // Rebinding shortens the lifetime of the values, so that they can borrow `port`.
    let mut role = role;
    match role.as_mut_slice() {
        [Value::Bulk(_), Value::Integer(_), Value::Array(replicas)] if !replicas.is_empty() => {
            for replica in replicas {
                let offset = replica.as_array().and_then(|parts| parts.get(2)?.as_bytes()).unwrap_or(b"0");
                *replica = Value::Array(vec![Value::bulk(&own.host), Value::bulk(&port), Value::Bulk(offset)]);
            }
        }
        [Value::Bulk(_), Value::Bulk(master_host), Value::Integer(master_port), Value::Bulk(_), Value::Integer(_)] => {
            (*master_host, *master_port) = (own.host.as_bytes(), own.port.into());
        }
        _ => return None,
    }
    Some(Value::Array(role).encode(Resp::V2))
}

/// Rewrites the text of an `INFO` reply. Returns `None` if it contains no address.
fn rewrite_info_addresses(text: &[u8], own: &AdvertisedAddress) -> Option<Vec<u8>> {
    let mut has_hidden = false;
    let mut out = Vec::with_capacity(text.len());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        match rewrite_info_line(line, own) {
            Some(hidden) => {
                has_hidden = true;
                out.extend_from_slice(hidden.as_bytes());
                out.extend_from_slice(if line.ends_with(b"\r\n") { b"\r\n" } else { b"\n" });
            }
            None => out.extend_from_slice(line),
        }
    }
    has_hidden.then_some(out)
}

/// Rewrites one `INFO` line with an address: `slave0:ip=…,port=…`, `master_host:…`, `master_port:…`, `tcp_port:…` or
/// `listener0:name=tcp,bind=…,port=…`.
fn rewrite_info_line(line: &[u8], own: &AdvertisedAddress) -> Option<String> {
    let line = std::str::from_utf8(line).ok()?.trim_end();
    let (name, value) = line.split_once(':')?;
    match name {
        "master_host" => return Some(format!("master_host:{}", own.host)),
        "master_port" | "tcp_port" => return Some(format!("{name}:{}", own.port)),
        _ => {}
    }
    let number = name.strip_prefix("slave").or(name.strip_prefix("listener"))?;
    if number.is_empty() || !number.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let fields = value.split(',').map(|field| match field.split_once('=') {
        Some((name @ ("ip" | "bind"), _)) => format!("{name}={}", own.host),
        Some(("port", _)) => format!("port={}", own.port),
        _ => field.to_owned(),
    });
    Some(format!("{name}:{}", fields.collect::<Vec<_>>().join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> AdvertisedAddress {
        AdvertisedAddress { host: "10.9.9.9".into(), port: 7379 }
    }

    #[test]
    fn only_replica_addresses_are_replaced() {
        let info = "# Replication\r\nrole:master\r\nconnected_slaves:1\r\nslave0:ip=10.0.0.2,port=6380,state=online,offset=7,lag=0\r\n\
                    slave_read_only:1\r\n";
        for kind in ["$", "="] {
            let mark = if kind == "=" { "txt:" } else { "" };
            let reply = |info: &str| format!("{kind}{}\r\n{mark}{info}\r\n", info.len() + mark.len()).into_bytes();
            let hidden = info.replace("10.0.0.2,port=6380", "10.9.9.9,port=7379");
            assert_eq!(hide_upstream_addresses(reply(info), &own()), reply(&hidden));
            let plain = "# Server\r\nrole:master\r\nconnected_slaves:0\r\n";
            assert_eq!(hide_upstream_addresses(reply(plain), &own()), reply(plain));
        }
        let role = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.0.0.2\r\n$4\r\n6380\r\n$1\r\n5\r\n".to_vec();
        let hidden = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.9.9.9\r\n$4\r\n7379\r\n$1\r\n5\r\n".to_vec();
        assert_eq!(hide_upstream_addresses(role, &own()), hidden);
        let alone = b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n".to_vec();
        assert_eq!(hide_upstream_addresses(alone.clone(), &own()), alone);
    }

    #[test]
    fn lockgate_is_the_master_for_any_master_name() {
        let view = EmulatedSentinel {
            master_name: "mymaster",
            node_id: "a",
            own_address: own(),
            peers: Vec::new(),
            down_after_ms: 3000,
        };
        let reply = view.reply_to_command(&[b"SENTINEL", b"Get-Master-Addr-By-Name", b"orders"], Resp::V2);
        assert_eq!(reply, b"*2\r\n$8\r\n10.9.9.9\r\n$4\r\n7379\r\n");
        assert!(
            view.reply_to_command(&[b"SENTINEL", b"masters"], Resp::V2)
                .starts_with(b"*1\r\n*40\r\n$4\r\nname\r\n$8\r\nmymaster\r\n")
        );
        assert!(view.reply_to_command(&[b"SENTINEL", b"failover", b"x"], Resp::V2).starts_with(b"-ERR Lockgate"));
        assert!(view.reply_to_command(&[b"SENTINEL", b"master"], Resp::V2).starts_with(b"-ERR wrong number"));
    }
}
