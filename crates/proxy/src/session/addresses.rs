//! Commands that reveal server addresses. Their replies name Lockgate instead of the upstream servers.

use super::dedicated::DedicatedMode;
use super::stand_ins::failing_command;
use super::transaction::{CommandEffect, TRACKED_COMMANDS_MAX};
use super::{Disconnected, Session};
use lockgate_config::url::Address;
use lockgate_resp::commands::CommandMerge;
use lockgate_resp::commands::sentinel::{AdvertisedAddress, SentinelPeer, SentinelView, hide_addresses};
use lockgate_resp::protocol::args::args;
use lockgate_upstream::cluster::announced::{AnnouncedNode, is_emulated_for_single_server, single_server_reply};

/// The error that a server returns when it is not a cluster node.
const CLUSTER_DISABLED_ERROR: &[u8] = b"-ERR This instance has cluster support disabled";

pub(super) fn reveals_addresses(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"info") || name.eq_ignore_ascii_case(b"role"),
        7 => name.eq_ignore_ascii_case(b"cluster"),
        8 => name.eq_ignore_ascii_case(b"sentinel"),
        _ => false,
    }
}

fn parse_address(address: &str) -> Option<AdvertisedAddress> {
    match Address::parse(address) {
        Ok(Address::Tcp { host, port }) => Some(AdvertisedAddress { host, port }),
        _ => None,
    }
}

impl Session {
    /// Answers a command that reveals addresses. Returns `false` for other commands, and if the dedicated link has to run it (for example,
    /// on a subscribed connection).
    pub(super) async fn handle_address_command(&mut self, name: &[u8], command: &[u8]) -> Result<bool, Disconnected> {
        let is_lockgate_section = |arg: &[u8]| arg.eq_ignore_ascii_case(b"lockgate");
        if !reveals_addresses(name)
            || (name.len() == 7 && !args(command).nth(1).is_some_and(is_emulated_for_single_server))
            || self.dedicated.as_ref().is_some_and(|own| own.is_relay)
        {
            return Ok(false);
        }
        self.drain().await?;
        if self.queue_hiding_addresses(name, command) {
            return Ok(true);
        }
        let must_forward =
            |own: &DedicatedMode| !own.may_intercept() || !own.state.is_state_known() || own.state.is_pubsub_only();
        if self.dedicated.as_deref().is_some_and(must_forward)
            || (name.len() == 4 && args(command).skip(1).any(is_lockgate_section))
        {
            return Ok(false);
        }
        let own = self.announced_address();
        if name.len() != 8 {
            match self.call_upstream(command.to_vec()).await? {
                Ok(reply) if reply.starts_with(CLUSTER_DISABLED_ERROR) => {
                    let response = self.cluster_nodes_reply(command, &own);
                    self.send_reply(&response);
                }
                Ok(reply) if name.len() == 7 => self.send_reply(&reply),
                Ok(reply) => self.send_reply(&hide_addresses(reply, &own)),
                Err(error) => self.report_call_error(&error).await?,
            }
            return Ok(true);
        }
        let coordinator = self.worker.lock_service();
        let others = coordinator.other_nodes().into_iter();
        let response = SentinelView {
            master_name: self.worker.master_name(),
            node_id: coordinator.node(),
            own_address: own,
            peers: others
                .filter_map(|(id, address)| Some(SentinelPeer { id, address: parse_address(&address)? }))
                .collect(),
            down_after_ms: coordinator.node_timeout_ms(),
        };
        let argv: Vec<&[u8]> = args(command).collect();
        let reply = response.reply(&argv, self.resp());
        self.send_reply(&reply);
        Ok(true)
    }

    /// The address that this client gets in place of a server's. A client on a Unix socket gets the TCP address.
    pub(super) fn announced_address(&self) -> AdvertisedAddress {
        let announced =
            self.worker.announce_address().and_then(parse_address).or_else(|| parse_address(&self.client_info().local));
        announced
            .or_else(|| parse_address(self.worker.lock_service().address()))
            .unwrap_or_else(|| AdvertisedAddress { host: "127.0.0.1".into(), port: 0 })
    }

    /// Queues `INFO` or `ROLE` so that its `EXEC` element is rewritten. Returns `false` for other commands and outside a transaction.
    pub(super) fn queue_hiding_addresses(&mut self, name: &[u8], command: &[u8]) -> bool {
        if name.len() != 4 || !reveals_addresses(name) {
            return false;
        }
        let merge = CommandMerge::hiding_addresses(self.announced_address(), self.resp());
        let Some(dedicated) =
            self.dedicated.as_mut().filter(|dedicated| dedicated.state.is_multi() && !dedicated.is_relay)
        else {
            return false;
        };
        match dedicated.state.tracked_count() < TRACKED_COMMANDS_MAX {
            true => dedicated.forward_entry(command, CommandEffect::Merge(merge)),
            false => dedicated.forward_entry(&failing_command(), CommandEffect::Plain),
        }
        if let Some(recheck) = &mut dedicated.recheck {
            recheck.record_command(command);
        }
        true
    }

    /// Describes the Lockgate nodes as a Redis cluster, for cluster-aware clients.
    fn cluster_nodes_reply(&self, command: &[u8], own_address: &AdvertisedAddress) -> Vec<u8> {
        let addresses = self.worker.lock_service().node_addresses();
        let nodes = addresses.iter().filter_map(|(name, address, is_self)| {
            let address =
                if *is_self { format!("{}:{}", own_address.host, own_address.port) } else { address.to_string() };
            AnnouncedNode::parse(name, &address, *is_self)
        });
        let subcommand = args(command).nth(1).unwrap_or_default();
        single_server_reply(subcommand, &mut nodes.collect::<Vec<_>>(), self.resp())
    }
}
