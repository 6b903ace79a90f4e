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
pub struct SentinelView<'a> {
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

type SentinelFields<'a> = Vec<(&'a str, String)>;

impl SentinelView<'_> {
    /// Builds the reply to a `SENTINEL` command. `args` includes the command name.
    pub fn reply(&self, args: &[&[u8]], resp: Resp) -> Vec<u8> {
        let mut out = Vec::new();
        let subcommand = args.get(1).map(|subcommand| subcommand.to_ascii_lowercase()).unwrap_or_default();
        let name = args.get(2).map(|name| String::from_utf8_lossy(name).into_owned());
        match (subcommand.as_slice(), name, args.len()) {
            (b"get-master-addr-by-name", Some(_), 3) => {
                frame::array(2, &mut out);
                frame::bulk(&self.own_address.host, &mut out);
                frame::bulk(self.own_address.port.to_string(), &mut out);
            }
            (b"masters", None, 2) => encode_instances(&[self.master_fields(self.master_name)], resp, &mut out),
            (b"master", Some(name), 3) => encode_instance(&self.master_fields(&name), resp, &mut out),
            (b"slaves" | b"replicas", Some(_), 3) => frame::array(0, &mut out),
            (b"sentinels", Some(_), 3) => {
                let peers: Vec<SentinelFields<'_>> = self.peers.iter().map(|peer| self.sentinel_fields(peer)).collect();
                encode_instances(&peers, resp, &mut out);
            }
            (b"myid", None, 2) => frame::bulk(run_id(self.node_id), &mut out),
            (b"ckquorum", Some(_), 3) => {
                let count = self.peers.len() + 1;
                frame::simple(
                    format!("OK {count} usable Sentinels. Quorum and failover authorization can be reached").as_str(),
                    &mut out,
                );
            }
            (
                b"get-master-addr-by-name"
                | b"masters"
                | b"master"
                | b"slaves"
                | b"replicas"
                | b"sentinels"
                | b"myid"
                | b"ckquorum",
                ..,
            ) => {
                frame::error(wrong_arity_error(format!("sentinel|{}", subcommand.escape_ascii())), &mut out);
            }
            _ => frame::error(UNSUPPORTED_SUBCOMMAND_ERROR, &mut out),
        }
        out
    }

    fn master_fields<'a>(&self, name: &str) -> SentinelFields<'a> {
        let count = self.peers.len();
        let mut fields = self.instance_fields(name, &self.own_address, run_id(self.node_id), "master");
        fields.extend([
            ("info-refresh", "0".to_owned()),
            ("role-reported", "master".to_owned()),
            ("role-reported-time", "0".to_owned()),
            ("config-epoch", "0".to_owned()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", count.to_string()),
            ("quorum", (count.div_ceil(2) + 1).to_string()),
            ("failover-timeout", "180000".to_owned()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        fields
    }

    fn sentinel_fields<'a>(&self, peer: &SentinelPeer) -> SentinelFields<'a> {
        let id = run_id(&peer.id);
        let mut fields = self.instance_fields(&id, &peer.address, id.clone(), "sentinel");
        fields.extend([
            ("last-hello-message", "0".to_owned()),
            ("voted-leader", "?".to_owned()),
            ("voted-leader-epoch", "0".to_owned()),
        ]);
        fields
    }

    fn instance_fields<'a>(
        &self,
        name: &str,
        address: &AdvertisedAddress,
        run_id: String,
        flags: &str,
    ) -> SentinelFields<'a> {
        vec![
            ("name", name.to_owned()),
            ("ip", address.host.clone()),
            ("port", address.port.to_string()),
            ("runid", run_id),
            ("flags", flags.to_owned()),
            ("link-pending-commands", "0".to_owned()),
            ("link-refcount", "1".to_owned()),
            ("last-ping-sent", "0".to_owned()),
            ("last-ok-ping-reply", "0".to_owned()),
            ("last-ping-reply", "0".to_owned()),
            ("down-after-milliseconds", self.down_after_ms.to_string()),
        ]
    }
}

/// Derives a run ID in Redis' format, 40 hex digits, from a node ID.
fn run_id(node: &str) -> String {
    sha1_smol::Sha1::from(node).digest().to_string()
}

fn encode_instance(fields: &SentinelFields<'_>, resp: Resp, out: &mut Vec<u8>) {
    frame::map(resp, fields.len(), out);
    for (name, value) in fields {
        frame::bulk(name, out);
        frame::bulk(value, out);
    }
}

fn encode_instances(instances: &[SentinelFields<'_>], resp: Resp, out: &mut Vec<u8>) {
    frame::array(instances.len(), out);
    instances.iter().for_each(|fields| encode_instance(fields, resp, out));
}

/// Replaces the server addresses in a `ROLE` or `INFO` reply with `own`. A reply without addresses is returned unchanged.
pub fn hide_addresses(reply: Vec<u8>, own: &AdvertisedAddress) -> Vec<u8> {
    let hidden = match frame::decode(&reply) {
        Ok(Value::Array(role)) => rewrite_role(&role, own),
        Ok(text) if matches!(reply.first(), Some(b'$' | b'=')) => {
            let resp = if reply.starts_with(b"=") { Resp::V3 } else { Resp::V2 };
            text.as_bytes().and_then(|text| rewrite_info(text, own)).map(|text| frame::text_bytes(&text, resp))
        }
        _ => None,
    };
    hidden.unwrap_or(reply)
}

/// Rewrites a `ROLE` reply, in which a master lists its replicas and a replica names its master.
fn rewrite_role(role: &[Value<'_>], own: &AdvertisedAddress) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    match role {
        [Value::Bulk(role_name), Value::Integer(offset), Value::Array(replicas)] if !replicas.is_empty() => {
            frame::array(3, &mut out);
            frame::bulk(role_name, &mut out);
            frame::integer(*offset, &mut out);
            frame::array(replicas.len(), &mut out);
            for replica in replicas {
                let offset = replica.as_array().and_then(|parts| parts.get(2)?.as_bytes()).unwrap_or(b"0");
                frame::array(3, &mut out);
                frame::bulk(&own.host, &mut out);
                frame::bulk(own.port.to_string(), &mut out);
                frame::bulk(offset, &mut out);
            }
        }
        [Value::Bulk(role_name), Value::Bulk(_), Value::Integer(_), Value::Bulk(state), Value::Integer(offset)] => {
            frame::array(5, &mut out);
            frame::bulk(role_name, &mut out);
            frame::bulk(&own.host, &mut out);
            frame::integer(i64::from(own.port), &mut out);
            frame::bulk(state, &mut out);
            frame::integer(*offset, &mut out);
        }
        _ => return None,
    }
    Some(out)
}

/// Rewrites the text of an `INFO` reply. Returns `None` if it contains no address.
fn rewrite_info(text: &[u8], own: &AdvertisedAddress) -> Option<Vec<u8>> {
    const ADDRESS_LINE_PREFIXES: [&[u8]; 5] = [b"slave", b"master_host:", b"master_port:", b"tcp_port:", b"listener"];
    let mut has_hidden = false;
    let mut out = Vec::with_capacity(text.len());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let end: &[u8] = if line.ends_with(b"\r\n") { b"\r\n" } else { b"\n" };
        let hidden = ADDRESS_LINE_PREFIXES
            .iter()
            .any(|prefix| line.starts_with(prefix))
            .then(|| rewrite_info_line(line, own))
            .flatten();
        match hidden {
            Some(hidden) => {
                has_hidden = true;
                out.extend_from_slice(hidden.as_bytes());
                out.extend_from_slice(end);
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
            assert_eq!(hide_addresses(reply(info), &own()), reply(&hidden));
            let plain = "# Server\r\nrole:master\r\nconnected_slaves:0\r\n";
            assert_eq!(hide_addresses(reply(plain), &own()), reply(plain));
        }
        let role = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.0.0.2\r\n$4\r\n6380\r\n$1\r\n5\r\n".to_vec();
        let hidden = b"*3\r\n$6\r\nmaster\r\n:5\r\n*1\r\n*3\r\n$8\r\n10.9.9.9\r\n$4\r\n7379\r\n$1\r\n5\r\n".to_vec();
        assert_eq!(hide_addresses(role, &own()), hidden);
        let alone = b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n".to_vec();
        assert_eq!(hide_addresses(alone.clone(), &own()), alone);
    }

    #[test]
    fn lockgate_is_the_master_for_any_master_name() {
        let view = SentinelView {
            master_name: "mymaster",
            node_id: "a",
            own_address: own(),
            peers: Vec::new(),
            down_after_ms: 3000,
        };
        let reply = view.reply(&[b"SENTINEL", b"Get-Master-Addr-By-Name", b"orders"], Resp::V2);
        assert_eq!(reply, b"*2\r\n$8\r\n10.9.9.9\r\n$4\r\n7379\r\n");
        assert!(
            view.reply(&[b"SENTINEL", b"masters"], Resp::V2)
                .starts_with(b"*1\r\n*40\r\n$4\r\nname\r\n$8\r\nmymaster\r\n")
        );
        assert!(view.reply(&[b"SENTINEL", b"failover", b"x"], Resp::V2).starts_with(b"-ERR Lockgate"));
        assert!(view.reply(&[b"SENTINEL", b"master"], Resp::V2).starts_with(b"-ERR wrong number"));
    }
}
