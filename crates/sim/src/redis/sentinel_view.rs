//! What one Sentinel knows, and how it reports that.

use std::collections::BTreeSet;

use super::address::{HOST, ServerIndex, id_of, port_of};
use super::reply::Reply;

pub const MASTER_NAME: &str = "main";

/// How far the failover that a Sentinel leads has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverStage {
    Promoting,
    /// It names this promoted replica, but still monitors the old master.
    Reconfiguring(ServerIndex),
}

#[derive(Debug, Clone)]
pub struct SentinelView {
    pub myself: ServerIndex,
    pub sentinels: Vec<ServerIndex>,
    /// The master and its replicas.
    pub servers: Vec<ServerIndex>,
    pub monitored_master: ServerIndex,
    pub config_epoch: u64,
    pub down: BTreeSet<ServerIndex>,
    pub failover: Option<FailoverStage>,
    /// An operator has asked for the failover.
    pub is_forced: bool,
}

fn bulk(text: impl ToString) -> Reply {
    Reply::Bulk(text.to_string().into_bytes())
}

impl SentinelView {
    pub fn master(&self) -> ServerIndex {
        if let Some(FailoverStage::Reconfiguring(promoted)) = self.failover { promoted } else { self.monitored_master }
    }

    /// Its message on `__sentinel__:hello`.
    pub fn hello(&self) -> String {
        let port = port_of(self.myself);
        let id = id_of(self.myself);
        let epoch = self.config_epoch;
        format!("{HOST},{port},{id},{epoch},{MASTER_NAME},{HOST},{},{epoch}", port_of(self.master()))
    }

    /// Answers `SENTINEL query name`.
    pub fn answer(&self, query: &[u8], name: &[u8]) -> Reply {
        let others = |all: &[ServerIndex], but: ServerIndex| all.iter().copied().filter(|one| *one != but).collect();
        let list = |all: Vec<ServerIndex>, role: &str, more: &[(&str, String)]| {
            Reply::Array(all.into_iter().map(|server| self.describe(server, role, more)).collect())
        };
        match (query.to_ascii_uppercase().as_slice(), name == MASTER_NAME.as_bytes()) {
            (b"GET-MASTER-ADDR-BY-NAME", true) => Reply::Array(vec![bulk(HOST), bulk(port_of(self.master()))]),
            (b"GET-MASTER-ADDR-BY-NAME", false) => Reply::Nil,
            (_, false) => Reply::Error("ERR No such master with that name".into()),
            (b"MASTER", _) => self.describe_master(),
            (b"REPLICAS", _) => {
                list(others(&self.servers, self.monitored_master), "slave", &[("slave-priority", "100".into())])
            }
            (b"SENTINELS", _) => list(others(&self.sentinels, self.myself), "sentinel", &[]),
            _ => Reply::Error("ERR unknown subcommand".into()),
        }
    }

    fn describe_master(&self) -> Reply {
        let mut more = vec![("name", MASTER_NAME.into()), ("config-epoch", self.config_epoch.to_string())];
        let flags = match self.failover {
            None => "master",
            Some(_) if self.is_forced => "master,failover_in_progress,force_failover",
            Some(_) => "master,failover_in_progress",
        };
        more.extend(self.failover.map(|stage| {
            (
                "failover-state",
                if stage == FailoverStage::Promoting { "wait_promotion" } else { "reconf_slaves" }.into(),
            )
        }));
        self.describe(self.monitored_master, flags, &more)
    }

    fn describe(&self, server: ServerIndex, flags: &str, more: &[(&str, String)]) -> Reply {
        let flags = format!("{}{flags}", if self.down.contains(&server) { "s_down," } else { "" });
        let fields = [("ip", HOST.into()), ("port", port_of(server).to_string()), ("flags", flags)];
        Reply::Map(fields.iter().chain(more).flat_map(|(name, value)| [bulk(name), bulk(value)]).collect())
    }
}
