//! A master, two replicas and three Sentinels.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use super::servers::Servers;
use super::{Deployment, TICK_MS};
use crate::redis::address::{HOST, ServerIndex, address_of, port_of};
use crate::redis::net::Network;
use crate::redis::sentinel_view::{FailoverStage, MASTER_NAME, SentinelView};
use crate::redis::server::Server;

pub const DATA_SERVERS: Range<ServerIndex> = 1..4;
pub const SENTINELS: Range<ServerIndex> = 4..7;
pub const HELLO_CHANNEL: &str = "__sentinel__:hello";
const HELLO_PERIOD_TICKS: usize = (2000 / TICK_MS) as usize;

pub struct Sentinels {
    servers: Servers,
    master: Cell<ServerIndex>,
    /// The configuration epoch of that master.
    epoch: Cell<u64>,
    tick_count: Cell<usize>,
}

impl Sentinels {
    pub fn new(net: Rc<Network>) -> Sentinels {
        let servers = Servers::new(net, DATA_SERVERS);
        let master = DATA_SERVERS.start;
        DATA_SERVERS.skip(1).for_each(|replica| servers.follow(replica, master));
        servers.replicate();
        for myself in SENTINELS {
            servers.net.with_server_at(myself, |server| {
                *server = Server::deployed_at(myself);
                server.sentinel = Some(SentinelView {
                    myself,
                    sentinels: SENTINELS.collect(),
                    servers: DATA_SERVERS.collect(),
                    monitored_master: master,
                    config_epoch: 0,
                    down: BTreeSet::new(),
                    failover: None,
                    is_forced: false,
                });
            });
        }
        Sentinels { servers, master: Cell::new(master), epoch: Cell::new(0), tick_count: Cell::new(0) }
    }

    pub fn master(&self) -> ServerIndex {
        self.master.get()
    }

    pub fn view<T>(&self, sentinel: ServerIndex, work: impl FnOnce(&mut SentinelView) -> T) -> T {
        self.servers.net.peek(sentinel, |server| work(server.sentinel.as_mut().expect("it is a Sentinel")))
    }

    pub fn set_down(&self, server: ServerIndex, is_down: bool) {
        for sentinel in SENTINELS {
            self.view(sentinel, |view| if is_down { view.down.insert(server) } else { view.down.remove(&server) });
        }
    }

    /// `leader` begins a failover to `replica`.
    pub fn select(&self, leader: ServerIndex, replica: ServerIndex, is_forced: bool) {
        self.view(leader, |view| (view.failover, view.is_forced) = (Some(FailoverStage::Promoting), is_forced));
        self.publish_replica_event(leader, "+selected-slave", replica);
    }

    /// A Sentinel closes the connections of each server whose role it changes.
    pub fn promote(&self, replica: ServerIndex) {
        self.servers.promote(replica);
        self.servers.net.with_server_at(replica, Server::disconnect_all);
        self.master.set(replica);
        self.epoch.update(|epoch| epoch + 1);
    }

    /// `leader` has seen the promotion, and names the new master from now on.
    pub fn announce(&self, leader: ServerIndex) {
        self.view(leader, |view| {
            view.failover = Some(FailoverStage::Reconfiguring(self.master()));
            view.config_epoch = self.epoch.get();
        });
        self.publish_replica_event(leader, "+promoted-slave", self.master());
        self.say_hello(leader);
    }

    /// `sentinel` monitors the new master from now on.
    pub fn switch(&self, sentinel: ServerIndex) {
        let old = self.view(sentinel, |view| {
            (view.failover, view.config_epoch) = (None, self.epoch.get());
            std::mem::replace(&mut view.monitored_master, self.master())
        });
        let event = format!("{MASTER_NAME} {HOST} {} {HOST} {}", port_of(old), port_of(self.master()));
        self.servers.net.publish(sentinel, b"+switch-master", event.as_bytes());
    }

    /// Makes `server` a replica of the master, unless it is that or the master.
    pub fn reconfigure(&self, server: ServerIndex) {
        if server != self.master() && self.servers.master_of(server) != Some(self.master()) {
            self.servers.follow(server, self.master());
            self.servers.net.with_server_at(server, Server::disconnect_all);
        }
    }

    fn publish_replica_event(&self, sentinel: ServerIndex, channel: &str, replica: ServerIndex) {
        let master_port = port_of(self.view(sentinel, |view| view.monitored_master));
        let event =
            format!("slave {} {HOST} {} @ {MASTER_NAME} {HOST} {master_port}", address_of(replica), port_of(replica));
        self.servers.net.publish(sentinel, channel.as_bytes(), event.as_bytes());
    }

    fn say_hello(&self, sentinel: ServerIndex) {
        let hello = self.view(sentinel, |view| view.hello());
        for server in DATA_SERVERS.filter(|server| !self.servers.is_isolated(*server)) {
            self.servers.net.publish(server, HELLO_CHANNEL.as_bytes(), hello.as_bytes());
        }
    }
}

impl Deployment for Sentinels {
    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn url(&self) -> String {
        format!("redis-sentinel://{}/{MASTER_NAME}", SENTINELS.map(address_of).collect::<Vec<_>>().join(","))
    }

    fn master_of(&self, _: &[u8]) -> ServerIndex {
        self.master()
    }

    fn tick(&self, _: &mut fastrand::Rng) {
        self.servers.replicate();
        // Messages are replicated like writes.
        for master in DATA_SERVERS {
            self.servers.net.peek(master, |server| {
                let replicas = server.replication.replicas.iter().map(|(replica, _)| *replica);
                server.message_receivers = replicas.filter(|replica| !self.servers.is_lagging(*replica)).collect();
            });
        }
        self.tick_count.update(|count| count + 1);
        let is_due =
            |sentinel: &ServerIndex| (self.tick_count.get() + 11 * sentinel).is_multiple_of(HELLO_PERIOD_TICKS);
        SENTINELS.filter(is_due).for_each(|sentinel| self.say_hello(sentinel));
    }
}
