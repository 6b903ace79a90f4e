//! What one node of a cluster knows: it decides that node's redirects and `CLUSTER` replies.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::address::{HOST, ServerIndex, address_of, id_of, port_of};
use super::reply::Reply;
use lockgate_upstream::cluster::slot::Slot;

pub const SLOT_COUNT: usize = 16_384;
const BUS_PORT_OFFSET: usize = 10_000;

pub fn slot_of(key: &[u8]) -> usize {
    Slot::for_key(key).index()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flavor {
    Redis,
    /// Replicas know their master's open slots, and a move follows a failover of either master.
    Valkey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub shard: usize,
    /// `None` for a master.
    pub master: Option<ServerIndex>,
    pub config_epoch: u64,
    pub is_failed: bool,
}

/// This node's part in a key-by-key move, with the other master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenSlot {
    Migrating(ServerIndex),
    Importing(ServerIndex),
}

#[derive(Debug, Clone)]
pub struct ClusterView {
    pub myself: ServerIndex,
    pub flavor: Flavor,
    pub members: BTreeMap<ServerIndex, Member>,
    /// The owner of the slots from each key up to the next.
    pub owners: BTreeMap<usize, ServerIndex>,
    pub open_slots: BTreeMap<usize, OpenSlot>,
}

impl ClusterView {
    pub fn member(&mut self, server: ServerIndex) -> &mut Member {
        self.members.get_mut(&server).expect("all nodes know each other")
    }

    pub fn owner(&self, slot: usize) -> ServerIndex {
        *self.owners.range(..=slot).next_back().expect("every slot has an owner").1
    }

    pub fn assign(&mut self, slot: usize, owner: ServerIndex) {
        self.split_at(slot + 1);
        self.owners.insert(slot, owner);
    }

    fn split_at(&mut self, slot: usize) {
        if slot < SLOT_COUNT {
            self.owners.insert(slot, self.owner(slot));
        }
    }

    /// Takes in what `sender` says about itself. A slot goes to the claimant with the higher configuration epoch.
    pub fn hear(&mut self, sender: &ClusterView) {
        let from = sender.myself;
        let member = sender.members[&sender.myself];
        *self.member(from) = member;
        sender.owners.keys().for_each(|first| self.split_at(*first));
        for (first, owner) in &mut self.owners {
            match member.master {
                Some(master) if *owner == from => {
                    *owner = Some(sender.owner(*first)).filter(|next| *next != from).unwrap_or(master);
                }
                None if sender.owner(*first) == from && self.members[owner].config_epoch < member.config_epoch => {
                    *owner = from;
                }
                _ => {}
            }
        }
        for OpenSlot::Migrating(other) | OpenSlot::Importing(other) in self.open_slots.values_mut() {
            let known = self.members[other];
            let is_replaced = known.shard == member.shard && known.config_epoch < member.config_epoch;
            if self.flavor == Flavor::Valkey && member.master.is_none() && is_replaced {
                *other = from;
            }
        }
    }

    /// Fails with the redirect or error that a command on `keys` gets.
    pub fn route(&self, keys: &[&[u8]], is_asking: bool, exists: impl Fn(&[u8]) -> bool) -> Result<(), Reply> {
        let Some((first, rest)) = keys.split_first() else { return Ok(()) };
        let slot = slot_of(first);
        let refuse = |line: &str| Err(Reply::Error(line.into()));
        let try_again = || refuse("TRYAGAIN Multiple keys request during rehashing of slot");
        if rest.iter().any(|key| slot_of(key) != slot) {
            return refuse("CROSSSLOT Keys in request don't hash to the same slot");
        }
        if self.is_down() {
            return refuse("CLUSTERDOWN The cluster is down");
        }
        let owner = self.owner(slot);
        let open = self.open_slots.get(&slot).filter(|_| self.members[&self.myself].master.is_none());
        let lacks_key = || !keys.iter().all(|key| exists(key));
        match open {
            Some(OpenSlot::Migrating(target)) if owner == self.myself && lacks_key() => {
                match keys.iter().any(|key| exists(key)) {
                    true => try_again(),
                    false => refuse(&format!("ASK {slot} {}", address_of(*target))),
                }
            }
            Some(OpenSlot::Importing(_)) if is_asking && rest.iter().any(|key| key != first) && lacks_key() => {
                try_again()
            }
            Some(OpenSlot::Importing(_)) if is_asking => Ok(()),
            _ if owner == self.myself => Ok(()),
            _ => refuse(&format!("MOVED {slot} {}", address_of(owner))),
        }
    }

    fn is_down(&self) -> bool {
        self.owners.values().any(|owner| self.members[owner].is_failed)
    }

    /// Answers `CLUSTER subcommand`.
    pub fn answer(&self, subcommand: &[u8]) -> Reply {
        match subcommand.to_ascii_uppercase().as_slice() {
            b"NODES" => Reply::Text(self.nodes()),
            b"SLOTS" => self.slots(),
            b"MYID" => Reply::Bulk(id_of(self.myself).into_bytes()),
            _ => Reply::Error("ERR unknown subcommand".into()),
        }
    }

    /// The first slot, last slot and owner of each range.
    fn ranges(&self) -> Vec<(usize, usize, ServerIndex)> {
        let mut starts: Vec<_> = self.owners.iter().collect();
        starts.dedup_by_key(|(_, owner)| **owner);
        let ends = starts.iter().skip(1).map(|(first, _)| **first).chain([SLOT_COUNT]);
        starts.iter().zip(ends).map(|((first, owner), end)| (**first, end - 1, **owner)).collect()
    }

    fn nodes(&self) -> String {
        let mut text = String::new();
        let ranges = self.ranges();
        for (&server, member) in &self.members {
            let _ = write!(
                text,
                "{} {}@{} {}{}{} {} 0 0 {} {}",
                id_of(server),
                address_of(server),
                port_of(server) + BUS_PORT_OFFSET,
                if server == self.myself { "myself," } else { "" },
                if member.master.is_none() { "master" } else { "slave" },
                if member.is_failed { ",fail" } else { "" },
                member.master.map_or("-".into(), id_of),
                self.members[&member.master.unwrap_or(server)].config_epoch,
                if member.is_failed { "disconnected" } else { "connected" },
            );
            for (first, last, _) in ranges.iter().filter(|(_, _, owner)| *owner == server) {
                let _ = if first == last { write!(text, " {first}") } else { write!(text, " {first}-{last}") };
            }
            for (slot, open) in self.open_slots.iter().filter(|_| server == self.myself) {
                let _ = match open {
                    OpenSlot::Migrating(target) => write!(text, " [{slot}->-{}]", id_of(*target)),
                    OpenSlot::Importing(source) => write!(text, " [{slot}-<-{}]", id_of(*source)),
                };
            }
            text.push('\n');
        }
        text
    }

    fn slots(&self) -> Reply {
        let number = |number: usize| Reply::Integer(number as i64);
        let node = |server: ServerIndex| {
            Reply::Array(vec![Reply::Bulk(HOST.into()), number(port_of(server)), Reply::Bulk(id_of(server).into())])
        };
        let range = |(first, last, owner)| {
            let replicas = self.members.iter().filter(|(_, member)| member.master == Some(owner) && !member.is_failed);
            let head = [number(first), number(last), node(owner)];
            Reply::Array(head.into_iter().chain(replicas.map(|(replica, _)| node(*replica))).collect())
        };
        Reply::Array(self.ranges().into_iter().map(range).collect())
    }
}
