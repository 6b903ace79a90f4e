//! Three masters with a replica each, and a spare master without slots. A master that gives away its last slot stays a master.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use super::Deployment;
use super::servers::Servers;
use crate::redis::address::{ServerIndex, address_of};
use crate::redis::cluster_view::{ClusterView, Flavor, Member, OpenSlot, SLOT_COUNT, slot_of};
use crate::redis::net::Network;

/// The first masters, then their replicas in the same order, then the spare.
pub const MEMBERS: Range<ServerIndex> = 1..8;
pub const SPARE_SHARD: usize = 3;
pub const SHARDS: Range<usize> = 0..SPARE_SHARD + 1;

/// The lowest slot that a shard has at the start.
pub const fn first_slot_of(shard: usize) -> usize {
    SLOT_COUNT * shard / SPARE_SHARD
}

fn first_member(server: ServerIndex) -> Member {
    let at = server - MEMBERS.start;
    let is_spare = at == 2 * SPARE_SHARD;
    let shard = if is_spare { SPARE_SHARD } else { at % SPARE_SHARD };
    let master = (!is_spare && at >= SPARE_SHARD).then_some(MEMBERS.start + shard);
    Member { shard, master, config_epoch: if at < SPARE_SHARD { at as u64 + 1 } else { 0 }, is_failed: false }
}

pub struct Cluster {
    servers: Servers,
    pub flavor: Flavor,
    /// The latest master of each shard.
    masters: RefCell<Vec<ServerIndex>>,
    /// The shard of each slot that has moved.
    moved_slots: RefCell<BTreeMap<usize, usize>>,
    /// The highest configuration epoch.
    epoch: Cell<u64>,
    /// The senders and receivers of news that has not arrived yet.
    gossip: RefCell<BTreeSet<(ServerIndex, ServerIndex)>>,
}

impl Cluster {
    pub fn new(net: Rc<Network>, flavor: Flavor) -> Cluster {
        let servers = Servers::new(net, MEMBERS);
        let masters: Vec<_> = MEMBERS.filter(|server| first_member(*server).master.is_none()).collect();
        for myself in MEMBERS {
            let members = MEMBERS.map(|server| (server, first_member(server))).collect();
            let owners = (0..SPARE_SHARD).map(|shard| (first_slot_of(shard), masters[shard])).collect();
            let view = ClusterView { myself, flavor, members, owners, open_slots: BTreeMap::new() };
            servers.net.peek(myself, |server| server.cluster = Some(view));
            first_member(myself).master.into_iter().for_each(|master| servers.follow(myself, master));
        }
        servers.replicate();
        let masters = RefCell::new(masters);
        let epoch = Cell::new(SPARE_SHARD as u64);
        let cluster =
            Cluster { servers, flavor, masters, moved_slots: RefCell::default(), epoch, gossip: RefCell::default() };
        cluster.connect_bus();
        cluster
    }

    pub fn master(&self, shard: usize) -> ServerIndex {
        self.masters.borrow()[shard]
    }

    pub fn shard_of(&self, slot: usize) -> usize {
        let first_shard = || (0..SPARE_SHARD).rfind(|shard| first_slot_of(*shard) <= slot).unwrap_or(0);
        self.moved_slots.borrow().get(&slot).copied().unwrap_or_else(first_shard)
    }

    fn view<T>(&self, server: ServerIndex, work: impl FnOnce(&mut ClusterView) -> T) -> T {
        self.servers.net.peek(server, |server| work(server.cluster.as_mut().expect("it is in the cluster")))
    }

    /// Whether the servers have heard all news of each other, apart from one that is `down`.
    pub fn is_settled(&self, down: Option<ServerIndex>) -> bool {
        self.gossip.borrow().iter().all(|(sender, receiver)| [Some(*sender), Some(*receiver)].contains(&down))
    }

    fn announce(&self, sender: ServerIndex) {
        self.gossip.borrow_mut().extend(MEMBERS.filter(|other| *other != sender).map(|other| (sender, other)));
    }

    /// Gives `receiver` all news at once.
    pub fn inform(&self, receiver: ServerIndex) {
        let news: Vec<_> = self.gossip.borrow_mut().extract_if(.., |(_, to)| *to == receiver).collect();
        news.into_iter().for_each(|(sender, _)| self.deliver(sender, receiver));
    }

    /// A master that hears of a newer one in its shard follows it. One that loses a slot to another shard deletes the slot's keys.
    fn deliver(&self, sender: ServerIndex, receiver: ServerIndex) {
        let news = self.view(sender, |view| view.clone());
        let before = self.view(receiver, |view| view.clone());
        self.view(receiver, |view| view.hear(&news));
        let theirs = news.members[&sender];
        let own = before.members[&receiver];
        if theirs.shard != own.shard {
            let moved: Vec<usize> = self.moved_slots.borrow().keys().copied().collect();
            for slot in moved.into_iter().filter(|slot| before.owner(*slot) == receiver) {
                if self.view(receiver, |view| view.owner(slot)) != receiver {
                    self.delete_keys(receiver, slot);
                }
            }
        } else if theirs.master.is_none() && own.master.is_none() && theirs.config_epoch > own.config_epoch {
            self.view(receiver, |view| {
                view.member(receiver).master = Some(sender);
                view.open_slots.clear();
                view.owners.values_mut().filter(|owner| **owner == receiver).for_each(|owner| *owner = sender);
            });
            self.servers.follow(receiver, sender);
            self.announce(receiver);
        }
    }

    /// The others agree that `server` has failed, which takes the whole cluster down if it has slots.
    pub fn mark_failed(&self, server: ServerIndex) {
        for other in MEMBERS.filter(|other| *other != server) {
            self.view(other, |view| view.member(server).is_failed = true);
        }
    }

    /// A server that has restarted learns the configuration before it takes commands.
    pub fn rejoin(&self, server: ServerIndex) {
        self.inform(server);
        self.announce(server);
        self.connect_bus();
    }

    /// The masters vote only for a replica that knows the latest configuration.
    pub fn promote(&self, replica: ServerIndex) {
        self.inform(replica);
        self.epoch.update(|epoch| epoch + 1);
        let shard = self.view(replica, |view| {
            let old = view.member(replica).master.take();
            view.member(replica).config_epoch = self.epoch.get();
            view.owners.values_mut().filter(|owner| Some(**owner) == old).for_each(|owner| *owner = replica);
            view.member(replica).shard
        });
        self.servers.promote(replica);
        self.masters.borrow_mut()[shard] = replica;
        self.announce(replica);
    }

    /// `CLUSTER SETSLOT … MIGRATING`, `IMPORTING` or `STABLE`. Valkey runs it only when the replicas have.
    pub fn set_open(&self, master: ServerIndex, slot: usize, open: Option<OpenSlot>) {
        let replicas = if self.flavor == Flavor::Valkey { self.servers.replicas_of(master) } else { Vec::new() };
        replicas.iter().for_each(|replica| self.servers.catch_up(*replica));
        for server in replicas.into_iter().chain([master]) {
            self.view(server, |view| match open {
                Some(open) => view.open_slots.insert(slot, open),
                None => view.open_slots.remove(&slot),
            });
        }
    }

    /// The master of `shard` claims `slot`, as after `CLUSTER SETSLOT … NODE`. It takes a new epoch unless it has the highest.
    pub fn claim(&self, shard: usize, slot: usize) {
        let master = self.master(shard);
        self.set_open(master, slot, None);
        self.view(master, |view| {
            if view.member(master).config_epoch < self.epoch.get() {
                self.epoch.update(|epoch| epoch + 1);
                view.member(master).config_epoch = self.epoch.get();
            }
            view.assign(slot, master);
        });
        self.moved_slots.borrow_mut().insert(slot, shard);
        self.announce(master);
    }

    /// `CLUSTER SETSLOT … NODE` on the former owner.
    pub fn give_up(&self, master: ServerIndex, slot: usize) {
        self.set_open(master, slot, None);
        self.inform(master);
    }

    pub fn keys(&self, server: ServerIndex, slot: usize) -> Vec<Vec<u8>> {
        let keys = self.servers.net.with_server_at(server, |server| server.keys());
        keys.into_iter().map(|(_, key)| key).filter(|key| slot_of(key) == slot).collect()
    }

    /// The first half of `MIGRATE … REPLACE`, which is all that happens if it times out.
    pub fn copy_key(&self, from: ServerIndex, to: ServerIndex, key: &[u8]) {
        if let Some(entry) = self.servers.net.with_server_at(from, |server| server.entry(key).cloned()) {
            self.servers.net.with_server_at(to, |server| server.put(key, Some(entry)));
        }
    }

    pub fn migrate_key(&self, from: ServerIndex, to: ServerIndex, key: &[u8]) {
        self.copy_key(from, to, key);
        self.servers.net.with_server_at(from, |server| server.put(key, None));
    }

    pub fn delete_keys(&self, server: ServerIndex, slot: usize) {
        let keys = self.keys(server, slot);
        self.servers.net.with_server_at(server, |server| keys.iter().for_each(|key| server.put(key, None)));
    }

    /// A message reaches the subscribers of every server that is not isolated.
    fn connect_bus(&self) {
        for sender in MEMBERS {
            let is_linked = |other: &ServerIndex| {
                *other != sender && !self.servers.is_isolated(sender) && !self.servers.is_isolated(*other)
            };
            self.servers.net.peek(sender, |server| server.message_receivers = MEMBERS.filter(is_linked).collect());
        }
    }
}

impl Deployment for Cluster {
    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn url(&self) -> String {
        format!("redis-cluster://{}", MEMBERS.take(SPARE_SHARD).map(address_of).collect::<Vec<_>>().join(","))
    }

    fn master_of(&self, key: &[u8]) -> ServerIndex {
        self.master(self.shard_of(slot_of(key)))
    }

    fn tick(&self, rng: &mut fastrand::Rng) {
        let arrives =
            |(from, to): &(ServerIndex, ServerIndex)| self.servers.are_in_touch(*from, *to) && rng.u8(..3) > 0;
        let news: Vec<_> = self.gossip.borrow_mut().extract_if(.., arrives).collect();
        news.into_iter().for_each(|(sender, receiver)| self.deliver(sender, receiver));
        self.servers.replicate();
        self.connect_bus();
        for replica in MEMBERS.filter(|_| self.flavor == Flavor::Valkey) {
            if let Some(master) = self.servers.master_of(replica).filter(|at| self.servers.are_in_touch(*at, replica)) {
                let open_slots = self.view(master, |view| view.open_slots.clone());
                self.view(replica, |view| view.open_slots = open_slots);
            }
        }
    }
}
