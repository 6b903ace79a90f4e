//! A multi-server upstream: a master with Sentinels, a cluster, or a quorum. Each Lockgate node reaches each server through a separate
//! relay. The servers connect to each other directly.

mod faults;
mod looks;
mod resharding;

pub use faults::Trouble;
pub use looks::Looker;

use super::gate::Gate;
use super::record::Topology;
use super::tap::Tap;
use lockgate_testkit::{Cluster, PATIENCE, RedisServer, Reply, ServerKind, Watched, Wire, sentinels, within};
use nix::sys::signal::{SigSet, Signal};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// An election may take this long on a busy machine.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// The failure detection timeout while a fault is meant to cause a failover.
const HASTY_MS: &str = "1000";
/// The failure detection timeout at all other times. It is long, so that a busy machine causes no unrecorded failover.
const PATIENT_MS: &str = "60000";

pub struct Fleet {
    topology: Topology,
    /// Whether `wait_replicas` is set, so that all replicas have a grant before its client does.
    waits_for_replicas: bool,
    members: Mutex<Members>,
    sockets: Vec<PathBuf>,
    /// For each Lockgate node, a relay to each server and then one to each Sentinel.
    gates: Vec<Vec<Gate>>,
    taps: Vec<Arc<Tap>>,
    /// The index of the master that the Sentinels agree on.
    master: AtomicUsize,
    is_failing_over: AtomicBool,
}

enum Members {
    Sentinel(Watched),
    Cluster(Cluster),
    Quorum(Vec<RedisServer>),
}

impl Members {
    fn start(topology: Topology, kind: ServerKind) -> Self {
        let cluster = "--appendonly yes --repl-diskless-sync-delay 0 --cluster-replica-validity-factor 0 \
                       --cluster-allow-replica-migration no --cluster-require-full-coverage no";
        match topology {
            Topology::Single => unreachable!("one server is no fleet"),
            Topology::Sentinel => Self::Sentinel(Watched::for_many_failovers(kind)),
            Topology::Cluster => Self::Cluster(Cluster::with(kind, 3, true, &cluster.split(' ').collect::<Vec<_>>())),
            Topology::Quorum => {
                Self::Quorum((0..3).map(|_| RedisServer::start_with(kind, &["--appendonly", "yes"])).collect())
            }
        }
    }

    fn servers(&mut self) -> &mut [RedisServer] {
        match self {
            Self::Sentinel(watched) => &mut watched.servers,
            Self::Cluster(cluster) => &mut cluster.servers,
            Self::Quorum(masters) => masters,
        }
    }
}

impl Fleet {
    pub fn start(topology: Topology, kind: ServerKind, waits_for_replicas: bool) -> Self {
        // The servers inherit this signal mask, so exceeding the file size limit fails like a full disk instead of killing them.
        SigSet::from(Signal::SIGXFSZ).thread_block().unwrap();
        let mut members = Members::start(topology, kind);
        let mut ports: Vec<u16> = members.servers().iter().map(RedisServer::port).collect();
        if let Members::Sentinel(watched) = &members {
            ports.extend(watched.sentinels.iter().map(sentinels::Sentinel::port));
        }
        let taps: Vec<Arc<Tap>> = vec![Arc::default(), Arc::default()];
        let gates =
            |tap| ports.iter().map(|port| Gate::tapped(SocketAddr::from(([127, 0, 0, 1], *port)), tap)).collect();
        let fleet = Self {
            topology,
            waits_for_replicas,
            sockets: members.servers().iter().map(RedisServer::socket).collect(),
            members: Mutex::new(members),
            gates: taps.iter().map(gates).collect(),
            taps,
            master: AtomicUsize::new(0),
            is_failing_over: AtomicBool::new(false),
        };
        fleet.settle();
        fleet
    }

    /// The upstream URL for a Lockgate node.
    pub fn url(&self, node: usize) -> String {
        let places: Vec<String> = self.gates[node].iter().map(|gate| gate.addr().to_string()).collect();
        match self.topology {
            Topology::Sentinel => {
                format!("redis-sentinel://{}/{}", places[self.sockets.len()..].join(","), sentinels::NAME)
            }
            Topology::Cluster => format!("redis-cluster://{}", places.join(",")),
            _ => format!("redis-quorum://{}", places.join(",")),
        }
    }

    /// Returns the top-level lines for a node's configuration.
    pub fn config(&self) -> String {
        match self.topology {
            Topology::Quorum => "max_ttl = \"4s\"\ndefault_ttl = \"4s\"\n".into(),
            _ if self.waits_for_replicas => format!("wait_replicas = {}\n", self.replicas()),
            _ => String::new(),
        }
    }

    /// How many replicas each master has.
    fn replicas(&self) -> usize {
        match self.topology {
            Topology::Sentinel => 2,
            Topology::Cluster => 1,
            _ => 0,
        }
    }

    /// How often servers have sent this error code to Lockgate.
    fn sent(&self, code: &str) -> usize {
        self.taps.iter().map(|tap| tap.count(code)).sum()
    }

    /// Runs commands on one connection to a server. Returns the last reply, or `None` if the connection failed.
    fn run(&self, server: usize, lines: &[&str]) -> Option<Reply> {
        let mut wire = Wire::try_connect_unix(&self.sockets[server])?;
        lines.iter().try_fold(Reply::Nil, |_, line| {
            wire.ask_line(line);
            Some(Reply::parse(&wire.try_frame(PATIENCE).ok()?))
        })
    }

    /// Runs a command that has to succeed.
    #[track_caller]
    fn must(&self, server: usize, line: &str) -> Reply {
        let reply = until(line, || self.run(server, &[line]).filter(|reply| !reply.is_error("LOADING")));
        assert!(!reply.is_error(""), "server {server}: {line}: {reply:?}");
        reply
    }

    fn says(&self, server: usize, line: &str, part: &str) -> bool {
        matches!(self.run(server, &[line]), Some(text @ Reply::Bulk(_)) if text.text().contains(part))
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.sockets.len()
    }

    fn masters(&self) -> Vec<usize> {
        self.all().filter(|server| self.says(*server, "INFO replication", "role:master")).collect()
    }

    /// Returns the first master that currently serves `key`.
    fn master_of(&self, key: &str) -> Option<usize> {
        let serves = |server: &usize| matches!(self.run(*server, &[&format!("EXISTS {key}")]), Some(Reply::Int(_)));
        self.masters().into_iter().find(serves)
    }

    fn with_server<T>(&self, server: usize, does: impl FnOnce(&mut RedisServer) -> T) -> T {
        does(&mut self.members.lock().unwrap().servers()[server])
    }

    fn set_down_after(&self, ms: &str) {
        match &*self.members.lock().unwrap() {
            Members::Sentinel(watched) => {
                for sentinel in &watched.sentinels {
                    sentinel.wire().call(&["SENTINEL", "SET", sentinels::NAME, "down-after-milliseconds", ms]);
                }
            }
            Members::Cluster(_) => {
                self.all().for_each(|server| drop(self.must(server, &format!("CONFIG SET cluster-node-timeout {ms}"))))
            }
            Members::Quorum(_) => {}
        }
    }

    /// Waits until all servers agree on the masters and each master has its replicas. No failover starts after that.
    fn settle(&self) {
        until("the servers agree", || self.is_settled().then_some(()));
        self.set_down_after(PATIENT_MS);
        until("the servers still agree", || self.is_settled().then_some(()));
        self.master.store(until("there is a master", || self.masters().pop()), Ordering::SeqCst);
        self.is_failing_over.store(false, Ordering::SeqCst);
    }

    fn is_settled(&self) -> bool {
        let masters = self.masters();
        let is_whole = |server| match masters.contains(&server) {
            true => self.must(server, "INFO replication").text().matches("state=online").count() == self.replicas(),
            false => self.says(server, "INFO replication", "master_link_status:up"),
        };
        if masters.is_empty() || !self.all().all(is_whole) {
            return false;
        }
        match &*self.members.lock().unwrap() {
            Members::Sentinel(watched) => {
                let port = watched.servers[masters[0]].port().to_string();
                watched
                    .sentinels
                    .iter()
                    .all(|sentinel| sentinel.field("port") == port && sentinel.field("flags") == "master")
            }
            Members::Cluster(_) => self.cluster_agrees(),
            Members::Quorum(_) => true,
        }
    }
}

/// Waits for a condition, polling slowly enough to leave the CPU to the servers.
#[track_caller]
fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let found = within(SETTLES_WITHIN, || {
        look().or_else(|| {
            std::thread::sleep(POLL_EVERY);
            None
        })
    });
    found.unwrap_or_else(|| panic!("not within {SETTLES_WITHIN:?}: {what}"))
}
