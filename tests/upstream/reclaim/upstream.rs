//! The servers behind the nodes, on each topology, and the ways in which their master fails.

use super::client::FAILOVER_TIMEOUT;
use lockgate_testkit::faulty_relay::FaultyRelay;
use lockgate_testkit::sentinels::MASTER_NAME;
use lockgate_testkit::{Cluster, RedisServer, Reply, SentinelDeployment, ServerKind, TIMEOUT, Wire, poll_until};
use std::time::{Duration, Instant};

const MAX_NODES: usize = 3;
/// The failure detection timeout while a master is meant to be found dead.
const SHORT_DOWN_AFTER_MS: u64 = 1000;
/// The timeout at all other times, so that a busy machine causes no failover.
const LONG_DOWN_AFTER_MS: u64 = 60_000;
/// How long the servers usually take to agree on a master.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long after the demotion of a master its name moves.
const NAME_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    Single,
    /// A master and a replica, behind a name that moves. Open connections stay where they are.
    Name,
    Sentinel,
    /// Three shards with one replica each. Only the first shard fails.
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The master is killed. A replica is promoted, or a single server restarts from its snapshot.
    Crash,
    /// The master restarts without data, before anybody notices that it was down.
    EmptyRestart,
    /// The operator's way to change the master: `SENTINEL FAILOVER`, `CLUSTER FAILOVER`, or `REPLICAOF` on both servers.
    Planned,
    /// A replica is promoted while the master still accepts writes.
    Takeover,
}

enum Members {
    Plain(Vec<RedisServer>),
    Sentinel(SentinelDeployment),
    Cluster(Cluster),
}

pub struct Upstream {
    topology: Topology,
    members: Members,
    /// The indexes of the master that fails and of its replicas.
    shard: Vec<usize>,
    master: usize,
    /// Without Sentinel or a cluster, each node reaches the master through its own relay.
    routes: Vec<FaultyRelay>,
}

impl Upstream {
    pub fn start(topology: Topology) -> Self {
        Self::start_with(topology, ServerKind::Redis70, &[])
    }

    /// `extra` is added to the command line of servers without Sentinel or a cluster.
    pub fn start_with(topology: Topology, kind: ServerKind, extra: &[&str]) -> Self {
        let server = || RedisServer::start_with(kind, &[&["--repl-diskless-sync-delay", "0"], extra].concat());
        let cluster = "--repl-diskless-sync-delay 0 --cluster-replica-validity-factor 0 \
                       --cluster-allow-replica-migration no --cluster-require-full-coverage no";
        let (members, shard) = match topology {
            Topology::Single => (Members::Plain(vec![server()]), vec![0]),
            Topology::Name => (Members::Plain(vec![server(), server()]), vec![0, 1]),
            Topology::Sentinel => (Members::Sentinel(SentinelDeployment::for_many_failovers(kind)), vec![0, 1, 2]),
            Topology::Cluster => {
                (Members::Cluster(Cluster::with(kind, 3, true, &cluster.split(' ').collect::<Vec<_>>())), vec![0, 3])
            }
        };
        let mut upstream = Self { topology, members, shard, master: 0, routes: Vec::new() };
        if matches!(upstream.members, Members::Plain(_)) {
            upstream.routes = (0..MAX_NODES).map(|_| FaultyRelay::new(upstream.master().addr())).collect();
        }
        upstream.repair();
        upstream
    }

    pub fn url(&self, node: usize) -> String {
        match &self.members {
            Members::Plain(_) => format!("redis://{}", self.routes[node].addr()),
            Members::Sentinel(deployment) => deployment.url(),
            Members::Cluster(cluster) => cluster.url(),
        }
    }

    pub fn route(&self, node: usize) -> &FaultyRelay {
        &self.routes[node]
    }

    pub fn cluster(&self) -> &Cluster {
        let Members::Cluster(cluster) = &self.members else { panic!("{:?} is no cluster", self.topology) };
        cluster
    }

    pub fn cluster_mut(&mut self) -> &mut Cluster {
        let Members::Cluster(cluster) = &mut self.members else { panic!("{:?} is no cluster", self.topology) };
        cluster
    }

    pub fn master(&self) -> &RedisServer {
        &self.servers()[self.master]
    }

    /// The master's index among the servers.
    pub fn master_index(&self) -> usize {
        self.master
    }

    pub fn replica(&self) -> &RedisServer {
        self.replicas().next().expect("the topology has replicas")
    }

    /// From now on, the master's writes do not survive it. A single server saves the snapshot from which it will restart.
    pub fn stop_replication(&self) {
        if self.topology == Topology::Single {
            return assert_eq!(self.master().side_wire().run("SAVE").text(), "OK");
        }
        let mut master = self.master().side_wire();
        // `WAIT` covers all writes up to its own connection's last one. This key is in a slot that no test moves.
        master.run("SET {f}mark 1");
        let count = self.replicas().count();
        assert_eq!(master.run(&format!("WAIT {count} 15000")), Reply::Int(count as i64));
        self.replicas().for_each(RedisServer::stop_replicating);
    }

    /// Returns as soon as there is a new master. The nodes may not know it yet.
    pub fn fail(&mut self, failure: Failure) {
        match (failure, self.topology) {
            (Failure::EmptyRestart, Topology::Cluster) => self.master_mut().restart_empty(),
            (Failure::EmptyRestart, _) => self.master_mut().restart_empty_with(&["--replicaof", "no", "one"]),
            (_, Topology::Single) => self.master_mut().restart(),
            (Failure::Crash, Topology::Name) => {
                self.master_mut().kill();
                self.promote_replica();
                self.move_name();
            }
            (Failure::Crash, _) => {
                self.set_down_after(self.shortest_down_after_ms());
                self.master_mut().kill();
                self.await_promotion(|_| {});
            }
            (Failure::Planned, Topology::Name) => {
                self.promote_replica();
                self.demote_others();
                std::thread::sleep(NAME_DELAY);
                self.move_name();
            }
            (Failure::Takeover, Topology::Name) => {
                self.promote_replica();
                for route in &self.routes {
                    route.set_target(self.master().addr());
                    route.drop_links();
                    std::thread::sleep(NAME_DELAY / 4);
                }
            }
            (_, Topology::Sentinel) => self.await_promotion(|upstream| {
                let Members::Sentinel(deployment) = &upstream.members else { unreachable!("the topology is Sentinel") };
                deployment.sentinels[0].wire().run(&format!("SENTINEL FAILOVER {MASTER_NAME}"));
            }),
            (Failure::Planned, _) => {
                self.await_promotion(|upstream| drop(try_run(upstream.replica(), "CLUSTER FAILOVER")))
            }
            (Failure::Takeover, _) => {
                self.await_promotion(|upstream| drop(try_run(upstream.replica(), "CLUSTER FAILOVER TAKEOVER")))
            }
        }
    }

    /// Makes the replica of a name the master. The former master and the routes stay as they are.
    pub fn promote_replica(&mut self) {
        assert_eq!(self.replica().side_wire().run("REPLICAOF NO ONE").text(), "OK");
        self.master = 1 - self.master;
    }

    /// Restarts the dead servers, and waits until the master has all its replicas and everybody agrees on it.
    pub fn repair(&mut self) {
        let (is_cluster, port) = (self.topology == Topology::Cluster, self.master().port().to_string());
        for at in self.shard.clone() {
            let server = &mut self.servers_mut()[at];
            if try_run(server, "PING").is_none() {
                let role = ["--replicaof", "127.0.0.1", &port];
                server.restart_with(if is_cluster { &[] } else { &role });
            }
            server.resume_replicating();
        }
        if matches!(self.members, Members::Plain(_)) {
            self.demote_others();
        }
        let started_at = Instant::now();
        self.master = wait_until("the servers agree on a master", || {
            // Sentinels that have failed over twice can name a replica, until they find it down.
            let is_stuck = started_at.elapsed() > SETTLE_TIME;
            self.set_down_after(if is_stuck { SHORT_DOWN_AFTER_MS } else { LONG_DOWN_AFTER_MS });
            if is_cluster {
                self.demote_masters_without_slots();
            }
            self.shard.iter().copied().find(|at| self.is_settled_master(&self.servers()[*at]))
        });
        self.set_down_after(LONG_DOWN_AFTER_MS);
    }

    fn servers(&self) -> &[RedisServer] {
        match &self.members {
            Members::Plain(servers) => servers,
            Members::Sentinel(deployment) => &deployment.servers,
            Members::Cluster(cluster) => &cluster.servers,
        }
    }

    fn servers_mut(&mut self) -> &mut [RedisServer] {
        match &mut self.members {
            Members::Plain(servers) => servers,
            Members::Sentinel(deployment) => &mut deployment.servers,
            Members::Cluster(cluster) => &mut cluster.servers,
        }
    }

    pub fn master_mut(&mut self) -> &mut RedisServer {
        let at = self.master;
        &mut self.servers_mut()[at]
    }

    fn replicas(&self) -> impl Iterator<Item = &RedisServer> {
        self.shard.iter().filter(|at| **at != self.master).map(|at| &self.servers()[*at])
    }

    pub fn move_name(&self) {
        self.routes.iter().for_each(|route| route.set_target(self.master().addr()));
    }

    fn demote_others(&self) {
        for server in self.replicas() {
            try_run(server, &format!("REPLICAOF 127.0.0.1 {}", self.master().port()));
        }
    }

    /// A former master does not follow its successor by itself if another shard has got one of its slots. One with slots refuses this.
    fn demote_masters_without_slots(&self) {
        for server in self.replicas().filter(|server| text_of(server, "INFO replication").contains("role:master")) {
            try_run(server, &format!("CLUSTER REPLICATE {}", text_of(self.master(), "CLUSTER MYID")));
        }
    }

    /// Waits for a promotion. `request` is repeated, because Sentinels and clusters give up a failover if a server stalls.
    fn await_promotion(&mut self, request: impl Fn(&Self)) {
        let down_after_ms = self.shortest_down_after_ms();
        let is_promoted = |at: &usize| {
            *at != self.master && text_of(&self.servers()[*at], "INFO replication").contains("role:master")
        };
        let master = wait_until("a replica is promoted", || {
            request(self);
            let promoted = poll_until(Duration::from_secs(3), || self.shard.iter().copied().find(is_promoted));
            // A cluster's masters vote again for a shard only after twice the timeout.
            if promoted.is_none() {
                self.set_down_after(down_after_ms);
            }
            promoted
        });
        self.master = master;
        // Valkey uses the same password to move a slot atomically.
        self.master().resume_replicating();
    }

    /// Sentinels promote no replica that has been disconnected for ten times the timeout, which a test on a busy machine can reach.
    fn shortest_down_after_ms(&self) -> u64 {
        let disconnected_s = |replica: &RedisServer| -> Option<u64> {
            let info = text_of(replica, "INFO replication");
            info.lines().find_map(|line| line.strip_prefix("master_link_down_since_seconds:"))?.parse().ok()
        };
        let replicas = self.replicas().filter(|_| self.topology == Topology::Sentinel);
        SHORT_DOWN_AFTER_MS.max(replicas.filter_map(disconnected_s).max().unwrap_or(0) * 1000 / 5)
    }

    fn set_down_after(&self, ms: u64) {
        match &self.members {
            Members::Plain(_) => {}
            Members::Sentinel(deployment) => {
                for sentinel in &deployment.sentinels {
                    sentinel.wire().run(&format!("SENTINEL SET {MASTER_NAME} down-after-milliseconds {ms}"));
                }
            }
            Members::Cluster(cluster) => {
                for server in &cluster.servers {
                    try_run(server, &format!("CONFIG SET cluster-node-timeout {ms}"));
                }
            }
        }
    }

    fn is_settled_master(&self, master: &RedisServer) -> bool {
        let (info, port) = (text_of(master, "INFO replication"), master.port());
        let follows = |server: &RedisServer| {
            let info = text_of(server, "INFO replication");
            server.port() == port || info.contains(&format!("master_port:{port}\r\nmaster_link_status:up"))
        };
        let has_replicas = info.contains("role:master")
            && info.matches("state=online").count() == self.shard.len() - 1
            && self.shard.iter().all(|at| follows(&self.servers()[*at]));
        has_replicas
            && match &self.members {
                Members::Plain(_) => true,
                Members::Sentinel(deployment) => deployment
                    .sentinels
                    .iter()
                    .all(|sentinel| sentinel.field("port") == port.to_string() && sentinel.field("flags") == "master"),
                Members::Cluster(cluster) => {
                    let replica_of_it = format!("slave {}", text_of(master, "CLUSTER MYID"));
                    cluster.servers.iter().all(|server| {
                        let nodes = text_of(server, "CLUSTER NODES");
                        nodes.contains(&replica_of_it)
                            && !nodes.contains("fail")
                            && text_of(server, "CLUSTER INFO").contains("cluster_state:ok")
                    })
                }
            }
    }
}

/// Returns `None` if the server is down, or closes the connection because its role changes.
fn try_run(server: &RedisServer, line: &str) -> Option<Reply> {
    let mut wire = Wire::try_connect_unix(&server.socket())?;
    wire.ask_line(line);
    Some(Reply::parse(&wire.try_frame(TIMEOUT).ok()?))
}

fn text_of(server: &RedisServer, line: &str) -> String {
    try_run(server, line).map(|reply| reply.text()).unwrap_or_default()
}

/// Polls slowly enough to leave the CPU to the servers.
#[track_caller]
fn wait_until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let pause = || {
        std::thread::sleep(Duration::from_millis(30));
        None
    };
    let found = poll_until(FAILOVER_TIMEOUT, || poll().or_else(pause));
    found.unwrap_or_else(|| panic!("not within {FAILOVER_TIMEOUT:?}: {what}"))
}
