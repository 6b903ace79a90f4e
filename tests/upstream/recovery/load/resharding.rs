//! Moves the slot of the load's locks between the shard that fails and another one, as `redis-cli --cluster` does.

use lockgate_testkit::{RedisServer, Reply, eventually};

use lockgate_testkit::client::key;
use lockgate_testkit::upstream::Upstream;

/// The masters of the shards that do not fail.
const HEALTHY_MASTERS: [usize; 2] = [1, 2];

#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Away,
    Back,
}

pub struct SlotMove<'a> {
    upstream: &'a Upstream,
    source: &'a RedisServer,
    target: &'a RedisServer,
    slot: u16,
}

impl<'a> SlotMove<'a> {
    /// Opens the slot on both masters. After a failover, this resumes a move with the new master.
    pub fn open(upstream: &'a Upstream, direction: Direction) -> Self {
        let healthy = &upstream.cluster().servers[HEALTHY_MASTERS[0]];
        let (source, target) = match direction {
            Direction::Away => (upstream.master(), healthy),
            Direction::Back => (healthy, upstream.master()),
        };
        let slot = upstream.cluster().slot(&key(""));
        run_until_accepted(target, &format!("CLUSTER SETSLOT {slot} IMPORTING {}", id_of(source)));
        run_until_accepted(source, &format!("CLUSTER SETSLOT {slot} MIGRATING {}", id_of(target)));
        run_until_accepted(target, "CLUSTER SAVECONFIG");
        SlotMove { upstream, source, target, slot }
    }

    /// Moves up to `count` keys, and returns whether there were any.
    pub fn move_keys(&self, count: usize) -> bool {
        let mut source = self.source.side_wire();
        let keys = source.run(&format!("CLUSTER GETKEYSINSLOT {} {count}", self.slot));
        let port = self.target.port().to_string();
        for key in keys.items() {
            let migrate = ["MIGRATE", "127.0.0.1", &port, &key.text(), "0", "20000", "REPLACE"];
            eventually("a key is moved", || source.call(&migrate).starts_with(b"+").then_some(()));
        }
        !keys.items().is_empty()
    }

    /// Moves the other keys, and waits until all servers agree on the slot's master.
    pub fn finish(self) {
        while self.move_keys(100) {}
        let servers = &self.upstream.cluster().servers;
        let assignment = format!("CLUSTER SETSLOT {} NODE {}", self.slot, id_of(self.target));
        for master in [self.target, self.source, &servers[HEALTHY_MASTERS[1]]] {
            run_until_accepted(master, &assignment);
        }
        let redirect = format!("MOVED {} {}", self.slot, self.target.addr());
        let agrees = |server: &RedisServer| match server.side_wire().run(&format!("EXISTS {}", key(""))) {
            Reply::Int(_) => server.port() == self.target.port(),
            reply => reply.is_error(&redirect),
        };
        eventually("all servers agree on the slot's master", || servers.iter().all(agrees).then_some(()));
        run_until_accepted(self.target, "CLUSTER SAVECONFIG");
    }
}

fn id_of(server: &RedisServer) -> String {
    server.side_wire().run("CLUSTER MYID").text()
}

#[track_caller]
fn run_until_accepted(server: &RedisServer, line: &str) {
    let mut wire = server.side_wire();
    eventually(line, || (wire.run(line).text() == "OK").then_some(()));
}
