//! Slot migrations and planned failovers under load, in a cluster whose masters may have changed.

use super::{MultiServerUpstream, wait_until};
use fastrand::Rng;
use std::collections::BTreeSet;
use std::time::Duration;

impl MultiServerUpstream {
    /// Moves the slot of `key` to another master, with a pause after each key.
    pub(super) fn reshard(&self, key: &str, from: usize, rng: &mut Rng) {
        let to = self.choose_other_master(from, rng);
        self.migrate_keys(key, (from, to), rng);
        self.assign_slot(key, (from, to));
    }

    /// Moves the keys in the slot of `key` to a master, which then fails before its replica has them. The move ends on that replica.
    pub(super) fn reshard_to_failing_master(&self, key: &str, from: usize, rng: &mut Rng) {
        let to = self.choose_other_master(from, rng);
        let key_on_target = self.data_key_on(to);
        self.stall_replication(to, Duration::ZERO);
        self.migrate_keys(key, (from, to), rng);
        self.kill(to, &key_on_target, Duration::ZERO, rng);
        wait_until("the former importer is a replica", || {
            self.reply_contains(to, "INFO replication", "role:slave").then_some(())
        });
        let to = wait_until("the importing shard has a master", || self.master_of(&key_on_target));
        let to_id = self.run_ok(to, "CLUSTER MYID").text();
        let knows_master = |server| {
            let nodes = self.run_ok(server, "CLUSTER NODES").text();
            nodes.lines().any(|line| line.starts_with(&to_id) && line.contains("master"))
        };
        wait_until("all servers know that master", || self.server_indexes().all(knows_master).then_some(()));

        self.migrate_keys(key, (from, to), rng);
        self.assign_slot(key, (from, to));
    }

    fn choose_other_master(&self, from: usize, rng: &mut Rng) -> usize {
        let mut others = self.masters();
        others.retain(|master| *master != from);
        others[rng.usize(..others.len())]
    }

    fn migrate_keys(&self, key: &str, (from, to): (usize, usize), rng: &mut Rng) {
        let slot = self.run_ok(from, &format!("CLUSTER KEYSLOT {key}")).int();
        let [from_id, to_id] = [from, to].map(|server| self.run_ok(server, "CLUSTER MYID").text());
        let port = self.with_server(to, |server| server.port());
        self.run_ok(to, &format!("CLUSTER SETSLOT {slot} IMPORTING {from_id}"));
        self.run_ok(from, &format!("CLUSTER SETSLOT {slot} MIGRATING {to_id}"));
        loop {
            std::thread::sleep(Duration::from_millis(rng.u64(20..400)));
            let keys = self.run_ok(from, &format!("CLUSTER GETKEYSINSLOT {slot} 100"));
            let Some(key) = rng.choice(keys.items()) else { break };
            self.run_ok(from, &format!("MIGRATE 127.0.0.1 {port} {} 0 20000", key.text()));
        }
    }

    fn assign_slot(&self, key: &str, (from, to): (usize, usize)) {
        let slot = self.run_ok(from, &format!("CLUSTER KEYSLOT {key}")).int();
        let to_id = self.run_ok(to, "CLUSTER MYID").text();
        let others = self.masters().into_iter().filter(|master| ![from, to].contains(master));
        for master in [to, from].into_iter().chain(others) {
            self.run_ok(master, &format!("CLUSTER SETSLOT {slot} NODE {to_id}"));
        }
        wait_until("the cluster agrees on the moved slot", || self.cluster_agrees().then_some(()));
    }

    /// Returns true if no node is flagged as failing and all see the same masters, epochs and slots.
    pub(super) fn cluster_agrees(&self) -> bool {
        let view = |server| {
            let nodes = self.run_ok(server, "CLUSTER NODES").text();
            let masters = nodes.lines().filter(|line| line.contains("master")).map(|line| {
                let fields: Vec<&str> = line.split(' ').collect();
                [&[fields[0], fields[6]], &fields[8..]].concat().join(" ")
            });
            let is_well = !nodes.contains("fail") && self.reply_contains(server, "CLUSTER INFO", "cluster_state:ok");
            is_well.then(|| masters.collect::<BTreeSet<String>>())
        };
        let first = view(0);
        first.is_some() && self.server_indexes().skip(1).all(|server| view(server) == first)
    }

    /// Promotes the replica of `master` by sending it `command`.
    pub(super) fn swap_with_replica(&self, master: usize, command: &str) {
        let follows = format!("master_port:{}\r", self.with_server(master, |server| server.port()));
        let replica = wait_until("it has a replica", || {
            self.server_indexes().find(|server| self.reply_contains(*server, "INFO replication", &follows))
        });
        let mut polls = 0;
        wait_until("the replica takes over", || {
            // Repeat the request, because the cluster aborts a manual failover after five seconds.
            if polls % 100 == 0 {
                self.run(replica, &[command]);
            }
            polls += 1;
            self.reply_contains(replica, "INFO replication", "role:master").then_some(())
        });
    }
}
