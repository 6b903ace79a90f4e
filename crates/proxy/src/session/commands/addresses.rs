//! Commands that reveal server addresses. Their replies name Lockgate instead of the upstream servers.

use std::time::Duration;

use super::cluster::{cluster_mode_reply, cluster_reply, is_cluster_mode_command, is_emulated_subcommand};
use crate::session::backend::{CommandEffect, FAILING_COMMAND};
use crate::session::{Client, Connection, DedicatedBackend, SerialResult};
use crate::topology_reader::TopologyReader;
use crate::wire::split_args;

use lockgate_core::domain::Resp;
use lockgate_engine::DiscoveryClients;
use lockgate_resp::commands::ReplyRewriter;
use lockgate_resp::commands::replication::{AdvertisedNode, ReplicationView};
use lockgate_resp::commands::sentinel::EmulatedSentinel;
use lockgate_resp::protocol::args::{args, is_one_of};

/// For how long after its start a node delays naming a master while it has not met its peers.
const PEER_DISCOVERY_WAIT_MS: u64 = 2000;
const PEER_DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Also true of the commands that belong to the cluster which Lockgate presents.
pub fn reveals_server_addresses(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"info") || name.eq_ignore_ascii_case(b"role"),
        7 => name.eq_ignore_ascii_case(b"cluster"),
        8 if name.eq_ignore_ascii_case(b"sentinel") => true,
        6 | 8 | 9 => is_cluster_mode_command(name),
        _ => false,
    }
}

/// Answers a command that [reveals addresses](reveals_server_addresses). Returns `false` if it is forwarded instead, for example on a subscribed
/// connection.
pub async fn handle_address_command(conn: &mut Connection, name: &[u8], command: &[u8]) -> SerialResult<bool> {
    let is_cluster = name.eq_ignore_ascii_case(b"cluster");
    let is_sentinel = name.eq_ignore_ascii_case(b"sentinel");
    let is_relay = conn.dedicated().is_some_and(|dedicated| dedicated.is_relay);
    let subcommand = args(command).nth(1).unwrap_or_default();
    // In relay mode, a cluster's router would list the nodes without knowing how the client reaches them.
    let lists_nodes = is_cluster && conn.worker().links().cluster().is_some();
    if (is_relay && !lists_nodes) || (is_cluster && !is_emulated_subcommand(&conn.client, subcommand)) {
        return Ok(false);
    }
    conn.drain_replies().await?;
    if let Some(dedicated) = conn.backend.dedicated_mut() {
        if queue_info_or_role(&conn.client, dedicated, name, command) {
            return Ok(true);
        }
        if !dedicated.may_answer_locally()
            || !dedicated.state.has_only_stateless_pending()
            || dedicated.modes().is_pubsub_only()
        {
            return Ok(false);
        }
    }
    if is_info_or_role(name) && args(command).skip(1).any(|arg| arg.eq_ignore_ascii_case(b"lockgate")) {
        return Ok(false);
    }
    let resp = conn.key().resp;
    let reply = match is_sentinel {
        true => {
            wait_for_peers(conn).await?;
            emulated_sentinel_reply(&conn.client, command, resp)
        }
        false => match conn.call_upstream(command.to_vec()).await? {
            reply if is_cluster => cluster_reply(&conn.client, subcommand, reply, resp),
            reply if is_cluster_mode_command(name) => cluster_mode_reply(reply),
            reply => rewrite_info_or_role(conn, command, reply).await?,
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
    let merge = ReplyRewriter::for_hiding_addresses(view_for_info(client, command), dedicated.modes().resp);
    match dedicated.state.transaction.is_full() {
        true => dedicated.forward_with_effect(FAILING_COMMAND, CommandEffect::None),
        false => dedicated.forward_with_effect(command, CommandEffect::Merge(merge)),
    }
    dedicated.record_queued_command(command);
    true
}

/// Notes the library that a `CLIENT SETINFO` names, even if the upstream is too old for that command or wants a password first.
pub fn record_library(client: &Client, name: &[u8], command: &[u8]) {
    if name.eq_ignore_ascii_case(b"client")
        && let [_, subcommand, field, value] = split_args(command)[..]
        && subcommand.eq_ignore_ascii_case(b"setinfo")
        && field.eq_ignore_ascii_case(b"lib-name")
    {
        client.topology_reader.set(TopologyReader::of_library(value));
    }
}

/// Rewrites the upstream's `reply` to an `INFO` or `ROLE` command, so that it describes the Lockgate nodes.
pub async fn rewrite_info_or_role(conn: &Connection, command: &[u8], reply: Vec<u8>) -> SerialResult<Vec<u8>> {
    if reply.starts_with(b"-") {
        return Ok(reply);
    }
    let shows_role = reply.starts_with(b"*") || memchr::memmem::find(&reply, b"\nrole:").is_some();
    if shows_role && needs_single_master(&conn.client, command) {
        // Many clients send a plain `INFO` on connecting, and do not follow the master that it names.
        if args(command).any(|arg| is_one_of(arg, &["role", "replication"])) {
            conn.worker().lock_service().membership().record_discovery_clients(DiscoveryClients::ANY);
        }
        wait_for_peers(conn).await?;
    }
    Ok(view_for_info(&conn.client, command).rewrite_reply(reply))
}

fn needs_single_master(client: &Client, command: &[u8]) -> bool {
    let has_replica_readers = client.worker.lock_service().membership().discovery_clients().has_replica_readers;
    let name = client.info().profile().name.clone();
    client.topology_reader.get().needs_single_master(&split_args(command), &name, has_replica_readers)
}

fn view_for_info(client: &Client, command: &[u8]) -> ReplicationView {
    let mut directory = client.worker.lock_service().membership().directory();
    if !needs_single_master(client, command) {
        directory.retain(|node| node.is_local);
    }
    client.route().view(&directory)
}

/// Keeps a node that has just started from naming itself as the master only because it has not met the others yet.
async fn wait_for_peers(conn: &Connection) -> SerialResult {
    let lock_service = conn.worker().lock_service();
    let membership = lock_service.membership();
    let is_starting =
        || lock_service.unix_ms().abs_diff(membership.local_node().started_at_ms) < PEER_DISCOVERY_WAIT_MS;
    while is_starting() && !membership.has_met_peers() {
        conn.while_connected(tokio::time::sleep(PEER_DISCOVERY_POLL_INTERVAL)).await?;
    }
    Ok(())
}

/// Answers a `SENTINEL` command, presenting the Lockgate nodes as Sentinels.
fn emulated_sentinel_reply(client: &Client, command: &[u8], resp: Resp) -> Vec<u8> {
    let shared = &client.worker.shared;
    let membership = shared.lock_service.membership();
    let argv = split_args(command);
    let asks_for_replicas = argv.get(1).is_some_and(|subcommand| is_one_of(subcommand, &["replicas", "slaves"]));
    membership
        .record_discovery_clients(DiscoveryClients { has_replica_readers: asks_for_replicas, ..DiscoveryClients::ANY });
    if let [_, _, name] = argv[..] {
        shared.master_names.lock().record(name);
    }
    let route = client.route();
    let directory = membership.directory();
    // Redisson refuses a single Sentinel, so a node that the client may not reach is listed under this one's address.
    let peers = directory.iter().filter(|node| !node.is_local).map(|node| AdvertisedNode {
        id: node.id.to_string(),
        address: route.address_of(node).unwrap_or_else(|| route.own_address.clone()),
    });
    let sentinel = EmulatedSentinel {
        master_name: shared.master_name(),
        node_id: shared.lock_service.node_id(),
        replication: route.view(&directory),
        peers: peers.collect(),
        down_after_ms: membership.local_node().peer_timeout_ms,
    };
    sentinel.reply_to_command(&argv, resp)
}
