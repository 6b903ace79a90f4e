//! Commands that reveal server addresses. Their replies name Lockgate instead of the upstream servers.

use super::own::OwnMode;
use super::queued::refused;
use super::transaction::{Entry, NOTED_MAX};
use super::{Gone, Session};
use crate::commands::CommandMerge;
use crate::commands::sentinel::{Other, SentinelPlace, SentinelTold, hides_addresses};
use crate::protocol::args::args;
use crate::upstream::cluster::announced::{Announced, before_one_server, is_told_before_one_server};
use crate::upstream::url::Address;

/// The error that a server returns when it is not a cluster node.
const NO_CLUSTER: &[u8] = b"-ERR This instance has cluster support disabled";

pub(super) fn tells_addresses(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"info") || name.eq_ignore_ascii_case(b"role"),
        7 => name.eq_ignore_ascii_case(b"cluster"),
        8 => name.eq_ignore_ascii_case(b"sentinel"),
        _ => false,
    }
}

fn place(address: &str) -> Option<SentinelPlace> {
    match Address::parse(address) {
        Ok(Address::Tcp { host, port }) => Some(SentinelPlace { host, port }),
        _ => None,
    }
}

impl Session {
    /// Answers a command that reveals addresses. Returns `false` for other commands, and if the dedicated link has to run it (for example,
    /// on a subscribed connection).
    pub(super) async fn tell_addresses(&mut self, name: &[u8], command: &[u8]) -> Result<bool, Gone> {
        let is_own = |word: &[u8]| word.eq_ignore_ascii_case(b"lockgate");
        if !tells_addresses(name)
            || (name.len() == 7 && !args(command).nth(1).is_some_and(is_told_before_one_server))
            || self.own.as_ref().is_some_and(|own| own.is_relay)
        {
            return Ok(false);
        }
        self.drain().await?;
        if self.queue_hiding_addresses(name, command) {
            return Ok(true);
        }
        let runs_itself = |own: &OwnMode| !own.may_intercept() || !own.talk.is_certain() || own.talk.is_pubsub_only();
        if self.own.as_deref().is_some_and(runs_itself) || (name.len() == 4 && args(command).skip(1).any(is_own)) {
            return Ok(false);
        }
        let own = self.own_place();
        if name.len() != 8 {
            match self.ask(command.to_vec()).await? {
                Ok(reply) if reply.starts_with(NO_CLUSTER) => {
                    let told = self.tell_nodes(command, &own);
                    self.answer(&told);
                }
                Ok(reply) if name.len() == 7 => self.answer(&reply),
                Ok(reply) => self.answer(&hides_addresses(reply, &own)),
                Err(error) => self.has_no_answer(&error).await?,
            }
            return Ok(true);
        }
        let coordinator = self.worker.coordinator();
        let others = coordinator.other_nodes().into_iter();
        let told = SentinelTold {
            name: self.worker.master_name(),
            id: coordinator.node(),
            own,
            others: others.filter_map(|(id, address)| Some(Other { id, place: place(&address)? })).collect(),
            down_after_ms: coordinator.node_timeout_ms(),
        };
        let words: Vec<&[u8]> = args(command).collect();
        let reply = told.answer(&words, self.resp());
        self.answer(&reply);
        Ok(true)
    }

    /// The address that this client gets in place of a server's. A client on a Unix socket gets the TCP address.
    pub(super) fn own_place(&self) -> SentinelPlace {
        let own = self.worker.announce().and_then(place).or_else(|| place(&self.card().local));
        own.or_else(|| place(self.worker.coordinator().address()))
            .unwrap_or_else(|| SentinelPlace { host: "127.0.0.1".into(), port: 0 })
    }

    /// Queues `INFO` or `ROLE` so that its `EXEC` element is rewritten. Returns `false` for other commands and outside a transaction.
    pub(super) fn queue_hiding_addresses(&mut self, name: &[u8], command: &[u8]) -> bool {
        if name.len() != 4 || !tells_addresses(name) {
            return false;
        }
        let merge = CommandMerge::hiding_addresses(self.own_place(), self.resp());
        let Some(own) = self.own.as_mut().filter(|own| own.talk.is_multi() && !own.is_relay) else { return false };
        match own.talk.noted() < NOTED_MAX {
            true => own.forward_entry(command, Entry::Merge(merge)),
            false => own.forward_entry(&refused(), Entry::Plain),
        }
        if let Some(kept) = &mut own.kept {
            kept.queues(command);
        }
        true
    }

    /// Describes the Lockgate nodes as a Redis cluster, for cluster-aware clients.
    fn tell_nodes(&self, command: &[u8], own: &SentinelPlace) -> Vec<u8> {
        let places = self.worker.coordinator().places();
        let nodes = places.iter().filter_map(|(name, at, is_self)| {
            let at = if *is_self { format!("{}:{}", own.host, own.port) } else { at.to_string() };
            Announced::of(name, &at, *is_self)
        });
        let word = args(command).nth(1).unwrap_or_default();
        before_one_server(word, &mut nodes.collect::<Vec<_>>(), self.resp())
    }
}
