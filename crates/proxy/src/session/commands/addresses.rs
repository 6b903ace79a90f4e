//! Commands that reveal server addresses. Their replies name Lockgate instead of the upstream servers.

use crate::session::backend::{CommandEffect, FAILING_COMMAND};
use crate::session::{Client, Connection, DedicatedBackend, SerialResult};
use crate::wire::split_args;
use lockgate_config::url::{Address, Upstream};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::ReplyRewriter;
use lockgate_resp::commands::sentinel::{AdvertisedAddress, EmulatedSentinel, SentinelPeer, hide_upstream_addresses};
use lockgate_resp::protocol::args::args;
use lockgate_upstream::cluster::announced::{AnnouncedNode, emulated_cluster_reply, is_emulated_cluster_subcommand};

const CLUSTER_DISABLED_ERROR: &[u8] = b"-ERR This instance has cluster support disabled";

/// The master name used in the Redis documentation and in most client configurations.
const DEFAULT_MASTER_NAME: &str = "mymaster";

pub fn reveals_server_addresses(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"info") || name.eq_ignore_ascii_case(b"role"),
        7 => name.eq_ignore_ascii_case(b"cluster"),
        8 => name.eq_ignore_ascii_case(b"sentinel"),
        _ => false,
    }
}

/// Answers a command that [reveals addresses](reveals_server_addresses). Returns `false` if it is forwarded instead, for example on a subscribed
/// connection.
pub async fn handle_address_command(conn: &mut Connection, name: &[u8], command: &[u8]) -> SerialResult<bool> {
    let (is_cluster, is_sentinel) = (name.eq_ignore_ascii_case(b"cluster"), name.eq_ignore_ascii_case(b"sentinel"));
    let is_relay = conn.dedicated().is_some_and(|dedicated| dedicated.is_relay);
    let subcommand = args(command).nth(1).unwrap_or_default();
    // A cluster's router lists the nodes with their plain addresses, because it does not know the client.
    let needs_tls_addresses = is_cluster
        && conn.info().origin.is_tls
        && conn.worker().links().cluster().is_some()
        && [&b"slots"[..], b"shards", b"nodes"].iter().any(|known| subcommand.eq_ignore_ascii_case(known));
    if !needs_tls_addresses && (is_relay || (is_cluster && !is_emulated_cluster_subcommand(subcommand))) {
        return Ok(false);
    }
    conn.drain_replies().await?;
    if let Some(dedicated) = conn.backend.dedicated_mut() {
        if queue_info_or_role(&conn.client, dedicated, name, command) {
            return Ok(true);
        }
        if !dedicated.may_answer_locally()
            || !dedicated.state.has_only_plain_pending()
            || dedicated.modes().is_pubsub_only()
        {
            return Ok(false);
        }
    }
    if is_info_or_role(name) && args(command).skip(1).any(|arg| arg.eq_ignore_ascii_case(b"lockgate")) {
        return Ok(false);
    }
    let (address, resp) = (announced_address(&conn.client), conn.key().resp);
    let reply = match is_sentinel {
        true => emulated_sentinel_reply(&conn.client, address, command, resp),
        false => match conn.call_upstream(command.to_vec()).await? {
            reply if reply.starts_with(CLUSTER_DISABLED_ERROR) || (needs_tls_addresses && !reply.starts_with(b"-")) => {
                answer_cluster_command(&conn.client, &address, command, resp)
            }
            reply if is_cluster => reply,
            reply => hide_upstream_addresses(reply, &address),
        },
    };
    conn.send_reply(&reply);
    Ok(true)
}

fn is_info_or_role(name: &[u8]) -> bool {
    name.len() == 4 && reveals_server_addresses(name)
}

/// Queues `INFO` or `ROLE` in a transaction, so that its reply will hide server addresses. Returns `false` if it queued nothing.
pub fn queue_info_or_role(client: &Client, dedicated: &mut DedicatedBackend, name: &[u8], command: &[u8]) -> bool {
    if !is_info_or_role(name) || !dedicated.state.is_multi || dedicated.is_relay {
        return false;
    }
    let merge = ReplyRewriter::for_hiding_addresses(announced_address(client), dedicated.modes().resp);
    match dedicated.state.transaction.is_full() {
        true => dedicated.forward_with_effect(FAILING_COMMAND, CommandEffect::Plain),
        false => dedicated.forward_with_effect(command, CommandEffect::Merge(merge)),
    }
    dedicated.record_queued_command(command);
    true
}

/// The Lockgate address that replies show in place of an upstream server's. A client on a Unix socket gets the TCP address.
pub fn announced_address(client: &Client) -> AdvertisedAddress {
    let shared = &client.worker.shared;
    let node_address: &str = shared.lock_service.membership().local_node().address.as_ref();
    let candidates = [
        shared.announced_address(client.info().origin.is_tls),
        Some(&client.info().origin.local_addr),
        Some(node_address),
    ];
    let address = candidates.into_iter().flatten().find_map(parse_address);
    address.unwrap_or_else(|| AdvertisedAddress { host: "127.0.0.1".into(), port: 0 })
}

fn parse_address(address: &str) -> Option<AdvertisedAddress> {
    let Ok(Address::Tcp { host, port }) = Address::parse(address) else { return None };
    Some(AdvertisedAddress { host, port })
}

/// Answers a `SENTINEL` command, presenting the Lockgate nodes as Sentinels.
fn emulated_sentinel_reply(client: &Client, own_address: AdvertisedAddress, command: &[u8], resp: Resp) -> Vec<u8> {
    let (lock_service, config) = (client.worker.lock_service(), &client.worker.shared.startup_config);
    let others = lock_service.membership().peer_addresses(client.info().origin.is_tls).into_iter();
    let view = EmulatedSentinel {
        master_name: match (&config.nodes.master_name, &config.upstream) {
            (Some(name), _) => name,
            (None, Upstream::Sentinel(sentinels)) => &sentinels.name,
            (None, _) => DEFAULT_MASTER_NAME,
        },
        node_id: lock_service.node_id(),
        own_address,
        peers: others.filter_map(|(id, at)| Some(SentinelPeer { id, address: parse_address(&at)? })).collect(),
        down_after_ms: lock_service.membership().local_node().peer_timeout_ms,
    };
    view.reply_to_command(&split_args(command), resp)
}

/// Answers a `CLUSTER` command, presenting the Lockgate nodes as a Redis cluster.
fn answer_cluster_command(client: &Client, own: &AdvertisedAddress, command: &[u8], resp: Resp) -> Vec<u8> {
    let lock_service = client.worker.lock_service();
    let peers = lock_service.membership().peer_addresses(client.info().origin.is_tls);
    let own = AnnouncedNode::parse(lock_service.node_id(), &format!("{}:{}", own.host, own.port), true);
    let nodes = peers.iter().filter_map(|(name, address)| AnnouncedNode::parse(name, address, false)).chain(own);
    emulated_cluster_reply(args(command).nth(1).unwrap_or_default(), &mut nodes.collect::<Vec<_>>(), resp)
}
