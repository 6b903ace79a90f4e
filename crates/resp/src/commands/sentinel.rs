//! Emulates Sentinel discovery: the Lockgate nodes are the master, its replicas and the Sentinels.

use super::errors::wrong_arity_error;
use super::replication::{AdvertisedAddress, AdvertisedNode, ReplicationView};
use crate::protocol::frame::{self, Value};
use lockgate_core::domain::Resp;

/// The topology that Lockgate reports in `SENTINEL` replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmulatedSentinel<'a> {
    /// The master name reported by `SENTINEL MASTERS`.
    pub master_name: &'a str,
    pub node_id: &'a str,
    pub replication: ReplicationView,
    /// The other live nodes.
    pub peers: Vec<AdvertisedNode>,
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
                frame::bulk(&self.replication.master.address.host, &mut out);
                frame::bulk(self.replication.master.address.port.to_string(), &mut out);
            }
            (b"masters", []) => {
                frame::write_array_header(1, &mut out);
                out.extend(self.describe_master(self.master_name, resp));
            }
            (b"master", [name]) => return self.describe_master(&String::from_utf8_lossy(name), resp),
            (b"slaves" | b"replicas", [_]) => {
                frame::write_array_header(self.replication.replicas.len(), &mut out);
                self.replication.replicas.iter().for_each(|replica| out.extend(self.describe_replica(replica, resp)));
            }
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
        let peers = self.peers.len().to_string();
        let quorum = (self.peers.len().div_ceil(2) + 1).to_string();
        let ReplicationView { master, replicas, .. } = &self.replication;
        let replica_count = replicas.len().to_string();
        let fields = [
            ("info-refresh", "0"),
            ("role-reported", "master"),
            ("role-reported-time", "0"),
            ("config-epoch", "0"),
            ("num-slaves", replica_count.as_str()),
            ("num-other-sentinels", peers.as_str()),
            ("quorum", quorum.as_str()),
            ("failover-timeout", "180000"),
            ("parallel-syncs", "1"),
        ];
        self.describe_instance(name, &master.address, &master.id, "master", &fields, resp)
    }

    fn describe_replica(&self, replica: &AdvertisedNode, resp: Resp) -> Vec<u8> {
        let master = &self.replication.master.address;
        let master_port = master.port.to_string();
        let fields = [
            ("info-refresh", "0"),
            ("role-reported", "slave"),
            ("role-reported-time", "0"),
            ("master-link-down-time", "0"),
            ("master-link-status", "ok"),
            ("master-host", master.host.as_str()),
            ("master-port", master_port.as_str()),
            ("slave-priority", "100"),
            ("slave-repl-offset", "0"),
            ("replica-announced", "1"),
        ];
        let name = format!("{}:{}", replica.address.host, replica.address.port);
        self.describe_instance(&name, &replica.address, &replica.id, "slave", &fields, resp)
    }

    fn describe_sentinel(&self, peer: &AdvertisedNode, resp: Resp) -> Vec<u8> {
        let fields = [("last-hello-message", "0"), ("voted-leader", "?"), ("voted-leader-epoch", "0")];
        self.describe_instance(&run_id_of_node(&peer.id), &peer.address, &peer.id, "sentinel", &fields, resp)
    }

    /// Encodes one instance for a `SENTINEL` reply: a map of the fields common to all roles, followed by `role_fields`.
    fn describe_instance(
        &self,
        name: &str,
        address: &AdvertisedAddress,
        node_id: &str,
        role: &str,
        role_fields: &[(&str, &str)],
        resp: Resp,
    ) -> Vec<u8> {
        let port = address.port.to_string();
        let run_id = run_id_of_node(node_id);
        let down_after_ms = self.down_after_ms.to_string();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::replication::tests::lone_node;

    #[test]
    fn lockgate_is_the_master_for_any_master_name() {
        let view = EmulatedSentinel {
            master_name: "mymaster",
            node_id: "a",
            replication: lone_node(),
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
