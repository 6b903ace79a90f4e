//! Real Redis Cluster deployments on free ports, with helpers to move slots.

use std::time::Duration;

use super::server::{RedisServer, ServerKind, free_port};
use super::wait::{eventually, poll_until};
use super::wire::Wire;
use super::{Lockgate, Reply};

/// The number of hash slots in a cluster.
const SLOTS: usize = 16_384;
const NODE_TIMEOUT_MS: &str = "1000";
const ATOMIC_MOVE_RETRY: Duration = Duration::from_millis(200);

/// A running cluster. `servers` lists the masters first, then their replicas in the same order.
pub struct Cluster {
    pub servers: Vec<RedisServer>,
    pub masters: usize,
}

/// How a slot gets to another master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveKind {
    /// With `CLUSTER SETSLOT` and `MIGRATE`, as `redis-cli --cluster reshard` does it.
    KeyByKey,
    /// By the servers themselves, which needs Redis 8.4 or Valkey 9.
    Atomic,
}

fn start_node(kind: ServerKind, extra: &[&str]) -> RedisServer {
    let bus = free_port().to_string();
    let own = ["--cluster-enabled", "yes", "--cluster-node-timeout", NODE_TIMEOUT_MS, "--cluster-port", &bus];
    // Redis 6.2 has no `cluster-port`: its bus port is always the client port plus 10000.
    let own = if kind == ServerKind::Redis62 { &own[..4] } else { &own };
    RedisServer::start_with(kind, &[own, extra].concat())
}

impl Cluster {
    /// Starts three masters with one replica each.
    pub fn start(kind: ServerKind) -> Self {
        Self::with(kind, 3, true, &[])
    }

    /// Starts `masters` masters. `extra` is added to each server's command line.
    pub fn with(kind: ServerKind, masters: usize, has_replicas: bool, extra: &[&str]) -> Self {
        let count = if has_replicas { masters * 2 } else { masters };
        let servers = (0..count).map(|_| start_node(kind, extra)).collect();
        let cluster = Cluster { servers, masters };
        cluster.join();
        cluster
    }

    fn join(&self) {
        for (at, server) in self.servers.iter().enumerate() {
            let mut wire = server.side_wire();
            assert_eq!(wire.run(&format!("CLUSTER SET-CONFIG-EPOCH {}", at + 1)).text(), "OK");
            if at < self.masters {
                let first = SLOTS * at / self.masters;
                let last = SLOTS * (at + 1) / self.masters - 1;
                let slots: Vec<String> = (first..=last).map(|slot| slot.to_string()).collect();
                assert_eq!(wire.run(&format!("CLUSTER ADDSLOTS {}", slots.join(" "))).text(), "OK");
            }
        }
        (1..self.servers.len()).for_each(|at| self.introduce(at));
        eventually("all nodes know one another", || {
            self.servers
                .iter()
                .all(|server| self.info_contains(server, &format!("cluster_known_nodes:{}", self.servers.len())))
                .then_some(())
        });
        for (at, replica) in self.servers.iter().enumerate().skip(self.masters) {
            let id = self.id(at - self.masters);
            eventually("a replica follows", || {
                (replica.side_wire().run(&format!("CLUSTER REPLICATE {id}")).text() == "OK").then_some(())
            });
        }
        self.await_layout_known();
        eventually("the replicas have their data", || {
            let is_up = |server: &RedisServer| {
                String::from_utf8_lossy(&server.side_wire().call(&["INFO", "replication"]))
                    .contains("master_link_status:up")
            };
            self.servers[self.masters..].iter().all(is_up).then_some(())
        });
    }

    /// A server learns another's slots and role only from a ping between the two, which is rare with a long node timeout. So a test's own
    /// timeout applies only afterwards.
    fn await_layout_known(&self) {
        let set_timeout = |ms: &str| {
            for server in &self.servers {
                assert_eq!(server.side_wire().run(&format!("CONFIG SET cluster-node-timeout {ms}")).text(), "OK");
            }
        };
        let configured_ms = self.servers[0].side_wire().run("CONFIG GET cluster-node-timeout").items()[1].text();
        set_timeout(NODE_TIMEOUT_MS);
        eventually("the cluster is whole", || {
            let is_up = |server: &RedisServer| {
                let replicas = server.side_wire().run("CLUSTER NODES").text().matches("slave").count();
                replicas == self.servers.len() - self.masters && self.info_contains(server, "cluster_state:ok")
            };
            self.servers.iter().all(is_up).then_some(())
        });
        set_timeout(&configured_ms);
    }

    /// Sends `CLUSTER MEET` for server `at` to all earlier servers.
    fn introduce(&self, at: usize) {
        let new = &self.servers[at];
        let bus = if new.kind() == ServerKind::Redis62 { "" } else { new.argument("--cluster-port") };
        for server in &self.servers[..at] {
            assert_eq!(
                server.side_wire().run(format!("CLUSTER MEET 127.0.0.1 {} {bus}", new.port()).trim_end()).text(),
                "OK"
            );
        }
    }

    /// Adds a master without slots, and returns its index.
    pub fn add_master(&mut self) -> usize {
        let at = self.servers.len();
        self.servers.push(start_node(self.servers[0].kind(), &[]));
        self.introduce(at);
        let id = self.id(at);
        eventually("it is part of the cluster", || {
            let knows_new_node = |server: &RedisServer| server.side_wire().run("CLUSTER NODES").text().contains(&id);
            self.servers
                .iter()
                .all(|server| knows_new_node(server) && self.info_contains(server, "cluster_state:ok"))
                .then_some(at)
        })
    }

    /// Sums the number that follows `field` in `INFO` over all servers.
    pub fn sum_info_field(&self, field: &str) -> u64 {
        let count = |server: &RedisServer| {
            let info = server.side_wire().run("INFO everything").text();
            info.split_once(field)?.1.split([',', '\r']).next()?.parse::<u64>().ok()
        };
        self.servers.iter().filter_map(count).sum()
    }

    fn info_contains(&self, server: &RedisServer, line: &str) -> bool {
        String::from_utf8_lossy(&server.side_wire().call(&["CLUSTER", "INFO"])).contains(line)
    }

    /// Returns the cluster node ID of server `at`.
    pub fn id(&self, at: usize) -> String {
        self.servers[at].side_wire().run("CLUSTER MYID").text()
    }

    pub fn url(&self) -> String {
        let addresses: Vec<String> =
            self.servers[..self.masters].iter().map(|server| server.addr().to_string()).collect();
        format!("redis-cluster://{}", addresses.join(","))
    }

    #[track_caller]
    pub fn lockgate(&self) -> Lockgate {
        self.lockgate_with("")
    }

    #[track_caller]
    pub fn lockgate_with(&self, config: &str) -> Lockgate {
        Lockgate::serve(&["--upstream", &self.url()], Some(config))
    }

    pub fn slot(&self, key: &str) -> u16 {
        let running = self.servers.iter().find_map(|server| Wire::try_connect_unix(&server.socket()));
        let reply = running.expect("a server runs").call(&["CLUSTER", "KEYSLOT", key]);
        Reply::parse(&reply).int() as u16
    }

    /// Returns the index of the server that currently serves the slot of `key`.
    #[track_caller]
    pub fn master_of(&self, key: &str) -> usize {
        let found = poll_until(super::TIMEOUT, || {
            (0..self.servers.len()).find(|at| {
                let Some(mut wire) = Wire::try_connect_unix(&self.servers[*at].socket()) else { return false };
                wire.ask(&["EXISTS", key]);
                wire.try_frame(super::TIMEOUT).is_ok_and(|reply| reply.starts_with(b":"))
            })
        });
        found.expect("somebody serves the key")
    }

    /// Returns true if no node is flagged as failing and every master has a connected replica.
    pub fn is_settled(&self) -> bool {
        self.servers.iter().all(|server| {
            let nodes = server.side_wire().run("CLUSTER NODES");
            let replication = server.side_wire().run("INFO replication");
            let replication = replication.text();
            self.info_contains(server, "cluster_state:ok")
                && !nodes.text().contains("fail")
                && (replication.contains("master_link_status:up") || replication.contains("state=online"))
        })
    }

    /// Returns the indexes of the masters that have slots, as server `at` sees them.
    fn masters_seen_by(&self, at: usize) -> Vec<usize> {
        let nodes = self.servers[at].side_wire().run("CLUSTER NODES").text();
        let has_slots = |at: &usize| {
            let address = format!(" {}@", self.servers[*at].addr());
            nodes.lines().any(|line| line.contains(&address) && line.split(' ').nth(8).is_some())
        };
        (0..self.servers.len()).filter(has_slots).collect()
    }

    /// Returns true if `masters` see the same, distinct configuration epochs, so that the next slot claim is newer than all others.
    fn agree_on_epochs(&self, masters: &[usize]) -> bool {
        let ids: Vec<String> = masters.iter().map(|at| self.id(*at)).collect();
        let views = masters.iter().map(|at| {
            let nodes = self.servers[*at].side_wire().run("CLUSTER NODES").text();
            let masters = nodes
                .lines()
                .map(|line| line.split(' ').collect::<Vec<_>>())
                .filter(|node| ids.iter().any(|id| id == node[0]));
            masters.map(|node| (node[6].to_owned(), node[0].to_owned())).collect::<std::collections::BTreeMap<_, _>>()
        });
        let views: Vec<_> = views.collect();
        views.iter().all(|view| view.len() == masters.len() && *view == views[0])
    }

    /// Returns a key `name:N` in the slot range that master `at` was given at startup.
    pub fn key_on(&self, at: usize, name: &str) -> String {
        let first = SLOTS * at / self.masters;
        let last = SLOTS * (at + 1) / self.masters;
        let keys = (0..).map(|number| format!("{name}:{number}"));
        keys.into_iter().find(|key| (first..last).contains(&usize::from(self.slot(key)))).unwrap()
    }

    /// Starts migrating the slot of `key`. The source then answers `ASK` for keys that it does not have.
    pub fn begin_migration(&self, key: &str, to: usize) -> SlotMigration<'_> {
        let slot = self.slot(key);
        let from = self.master_of(key);
        let from_id = self.id(from);
        let to_id = self.id(to);
        self.set_slot(to, slot, &format!("IMPORTING {from_id}"));
        self.set_slot(from, slot, &format!("MIGRATING {to_id}"));
        SlotMigration { cluster: self, migrate_key: key.to_owned(), slot, from, to, to_id }
    }

    /// Migrates the slot of `key` to server `to`, with all its keys.
    pub fn migrate_slot(&self, key: &str, to: usize) {
        self.begin_migration(key, to).finish();
    }

    /// Moves the slot of `key` to server `to`, and waits until the replicas know that too.
    #[track_caller]
    pub fn move_slot(&self, key: &str, to: usize, kind: MoveKind) {
        match kind {
            MoveKind::KeyByKey => self.migrate_slot(key, to),
            MoveKind::Atomic => self.move_slot_atomically(key, to),
        }
        self.await_owner_known(key, to..to + 1);
    }

    #[track_caller]
    fn move_slot_atomically(&self, key: &str, to: usize) {
        let slot = self.slot(key);
        let from = self.master_of(key);
        let (server, request) = match self.servers[to].kind() {
            ServerKind::Valkey91 => {
                (from, format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", self.id(to)))
            }
            _ => (to, format!("CLUSTER MIGRATION IMPORT {slot} {slot}")),
        };
        // A server refuses the request while it is busy with this move or the previous one, and can give a move up.
        let mut reply = Reply::Nil;
        let moved = poll_until(super::TIMEOUT, || {
            reply = self.servers[server].side_wire().run(&request);
            poll_until(ATOMIC_MOVE_RETRY, || {
                self.servers[to].side_wire().call(&["EXISTS", key]).starts_with(b":").then_some(())
            })
        });
        assert!(moved.is_some(), "{request}: {reply:?}");
    }

    /// Waits until one of `candidates` serves the slot of `key`, and all other running servers redirect to it.
    #[track_caller]
    pub fn await_owner_known(&self, key: &str, candidates: std::ops::Range<usize>) {
        let slot = self.slot(key);
        let ask = |server: &RedisServer| {
            Some(Reply::parse(&Wire::try_connect_unix(&server.socket())?.call(&["EXISTS", key])))
        };
        eventually("all servers agree on the slot's master", || {
            let replies: Vec<Option<Reply>> = self.servers.iter().map(ask).collect();
            let owner = candidates.clone().find(|at| matches!(replies[*at], Some(Reply::Int(_))))?;
            let redirect = format!("MOVED {slot} {}", self.servers[owner].addr());
            let agrees = |at: usize| at == owner || replies[at].as_ref().is_none_or(|reply| reply.is_error(&redirect));
            (0..replies.len()).all(agrees).then_some(())
        });
    }

    /// Repeats `CLUSTER SETSLOT`, which a server refuses until it has learnt that the other one was promoted.
    #[track_caller]
    fn set_slot(&self, at: usize, slot: u16, state: &str) {
        let mut wire = self.servers[at].side_wire();
        let line = format!("CLUSTER SETSLOT {slot} {state}");
        eventually(&line, || (wire.run(&line).text() == "OK").then_some(()));
    }
}

/// A slot migration in progress.
pub struct SlotMigration<'a> {
    cluster: &'a Cluster,
    migrate_key: String,
    pub slot: u16,
    from: usize,
    to: usize,
    to_id: String,
}

impl SlotMigration<'_> {
    /// Migrates all keys that the source still has in the slot.
    pub fn migrate_keys(&self) {
        let mut source = self.cluster.servers[self.from].side_wire();
        loop {
            let Reply::Array(keys) = source.run(&format!("CLUSTER GETKEYSINSLOT {} 100", self.slot)) else { panic!() };
            if keys.is_empty() {
                return;
            }
            for key in keys {
                let Reply::Bulk(key) = key else { panic!("{key:?}") };
                self.migrate_key(&key);
            }
        }
    }

    /// Migrates one key.
    pub fn migrate_key(&self, key: &[u8]) {
        let port = self.cluster.servers[self.to].port().to_string();
        let args: [&[u8]; 6] = [b"MIGRATE", b"127.0.0.1", port.as_bytes(), key, b"0", b"5000"];
        let reply = self.cluster.servers[self.from].side_wire().call(&args);
        assert!(reply.starts_with(b"+"), "{}", reply.escape_ascii());
    }

    /// Closes the slot on both masters. Keys that have been migrated stay on the target, where no client reaches them.
    pub fn abandon(&self) {
        [self.from, self.to].into_iter().for_each(|at| self.cluster.set_slot(at, self.slot, "STABLE"));
    }

    /// Migrates the remaining keys, assigns the slot to the target, and waits until all masters agree.
    pub fn finish(self) {
        self.migrate_keys();
        // Notify every master, as `redis-cli --cluster reshard` does. One that learns of the move late can take the slot from the target
        // again, which leaves it unserved.
        let mut masters = vec![self.to, self.from];
        masters.extend(self.cluster.masters_seen_by(self.from).iter().filter(|at| ![self.to, self.from].contains(at)));
        masters.iter().for_each(|at| self.cluster.set_slot(*at, self.slot, &format!("NODE {}", self.to_id)));
        let port = self.cluster.servers[self.to].port();
        let probe = |at: usize| self.cluster.servers[at].side_wire().call(&["EXISTS", &self.migrate_key]);
        eventually("all masters say that the target serves the slot", || {
            if !probe(self.to).starts_with(b":") {
                let mut target = self.cluster.servers[self.to].side_wire();
                target.run(&format!("CLUSTER SETSLOT {} NODE {}", self.slot, self.to_id));
            }
            let is_known = |at: usize| match probe(at) {
                output if at == self.to => output.starts_with(b":"),
                output => output.starts_with(b"-MOVED") && output.ends_with(format!(":{port}\r\n").as_bytes()),
            };
            (masters.iter().copied().all(is_known) && self.cluster.agree_on_epochs(&masters)).then_some(())
        });
    }
}
