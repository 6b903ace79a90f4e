//! The ways in which an upstream's master fails, and its repair.

use std::time::{Duration, Instant};

use super::{LONG_DOWN_AFTER_MS, Members, Upstream, UpstreamKind};
use crate::sentinels::MASTER_NAME;
use crate::{RedisServer, Reply, TIMEOUT, Wire, poll_until};

/// Long enough for an election on a busy machine, and shorter than the tests' `failover.grace`.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The failure detection timeout while a master is meant to be found dead.
const SHORT_DOWN_AFTER_MS: u64 = 1000;
/// How long the servers usually take to agree on a master.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long after the demotion of a master its name moves.
const NAME_DELAY: Duration = Duration::from_secs(1);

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

impl Upstream {
    /// From now on, the master's writes do not survive it. A single server saves the snapshot from which it will restart.
    pub fn stop_replication(&self) {
        if self.kind == UpstreamKind::OneServer {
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
        match (failure, self.kind) {
            (Failure::EmptyRestart, UpstreamKind::Cluster) => self.master_mut().restart_empty(),
            (Failure::EmptyRestart, _) => self.master_mut().restart_empty_with(&["--replicaof", "no", "one"]),
            (_, UpstreamKind::OneServer) => self.master_mut().restart(),
            (Failure::Crash, UpstreamKind::Name) => {
                self.master_mut().kill();
                self.promote_replica();
                self.move_name();
            }
            (Failure::Crash, _) => {
                self.set_down_after(self.shortest_down_after_ms());
                self.master_mut().kill();
                self.await_promotion(|_| {});
            }
            (Failure::Planned, UpstreamKind::Name) => {
                self.promote_replica();
                self.demote_others();
                std::thread::sleep(NAME_DELAY);
                self.move_name();
            }
            (Failure::Takeover, UpstreamKind::Name) => {
                self.promote_replica();
                for route in &self.routes {
                    route.set_target(self.master().addr());
                    route.close_links();
                    std::thread::sleep(NAME_DELAY / 4);
                }
            }
            (_, UpstreamKind::Sentinel) => self.await_promotion(|upstream| {
                let Members::Sentinel(deployment) = &upstream.members else { unreachable!("the upstream is Sentinel") };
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
        let is_cluster = self.kind == UpstreamKind::Cluster;
        let port = self.master().port().to_string();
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
        let replicas = self.replicas().filter(|_| self.kind == UpstreamKind::Sentinel);
        SHORT_DOWN_AFTER_MS.max(replicas.filter_map(disconnected_s).max().unwrap_or(0) * 1000 / 5)
    }

    pub(super) fn set_down_after(&self, ms: u64) {
        match &self.members {
            Members::Plain(_) | Members::Managed(_) => {}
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
        let info = text_of(master, "INFO replication");
        let port = master.port();
        let follows = |server: &RedisServer| {
            let info = text_of(server, "INFO replication");
            server.port() == port || info.contains(&format!("master_port:{port}\r\nmaster_link_status:up"))
        };
        let has_replicas = info.contains("role:master")
            && info.matches("state=online").count() == self.shard.len() - 1
            && self.shard.iter().all(|at| follows(&self.servers()[*at]));
        has_replicas
            && match &self.members {
                Members::Plain(_) | Members::Managed(_) => true,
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
