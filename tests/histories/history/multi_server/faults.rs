//! Faults of multi-server upstreams. Each run injects all of them, in an order chosen by the seed. All errors come from real servers.

use super::{FAILOVER_DOWN_AFTER_MS, Members, MultiServerUpstream, wait_until};
use crate::history::faults::FaultTargets;
use crate::history::record::{Absence, Fault, Loss, Record, Topology};
use fastrand::Rng;
use lockgate_testkit::relay::{Direction, Flow, Relay};
use lockgate_testkit::sentinels::MASTER_NAME;
use lockgate_testkit::{RedisServer, Reply, poll_until};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

const SUSPEND_DURATION: Duration = Duration::from_secs(3);
/// The number of 2 KB filler keys that slow down loading and enlarge the append-only file.
const FILLER_KEYS: u32 = 20;
/// The file size limit of a "full" disk: less than the filler keys need, but enough for `nodes.conf`, without which a cluster node exits.
const DISK_BYTES: &str = "16384";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MultiServerFault {
    /// `kill -9` of a master. A member of a quorum comes back with its data or empty.
    Killed,
    /// `kill -9` of a master, just after a Lockgate node was killed or paused.
    KilledWithNode,
    /// `kill -9` of a master, during or after the orderly stop of a Lockgate node.
    KilledWithTerminatedNode,
    /// A master restarts without its data, before anybody notices that it was down.
    Emptied,
    /// A replica is promoted while the master still accepts writes: `SENTINEL FAILOVER` or `CLUSTER FAILOVER TAKEOVER`.
    TakenOver,
    /// `SIGSTOP` of a master.
    Stopped,
    /// `CLIENT PAUSE WRITE` on a master.
    Paused,
    /// Links drop all traffic, and neither end sees a FIN.
    BlackHole,
    HalfClosed,
    SlowReplies,
    /// A master becomes a replica. In a cluster that is a planned failover, and the error is `MOVED`.
    ReadOnly,
    Loading,
    OutOfMemory,
    NoScript,
    DiskFull,
    Resharded,
    /// `kill -9` of the master that is importing a slot.
    ImporterKilled,
    /// `kill -9` of a Lockgate node.
    NodeKilled,
    NodeTerminated,
}

impl MultiServerFault {
    pub fn all(topology: Topology) -> Vec<Self> {
        use MultiServerFault::*;
        let mut all = vec![
            Killed,
            Stopped,
            BlackHole,
            HalfClosed,
            SlowReplies,
            ReadOnly,
            Loading,
            OutOfMemory,
            NoScript,
            DiskFull,
            NodeKilled,
            NodeTerminated,
            Paused,
        ];
        if topology != Topology::Quorum {
            all.extend([KilledWithNode, KilledWithTerminatedNode, Emptied, TakenOver]);
        }
        if topology == Topology::Cluster {
            all.extend([Resharded, ImporterKilled]);
        }
        all
    }

    /// Returns the error codes that show that the fault has reached Lockgate.
    fn codes(self, topology: Topology) -> &'static [&'static str] {
        match self {
            Self::ReadOnly if topology == Topology::Cluster => &["MOVED"],
            Self::ReadOnly => &["READONLY"],
            Self::Loading => &["LOADING"],
            Self::OutOfMemory => &["OOM"],
            Self::NoScript => &["NOSCRIPT"],
            Self::DiskFull => &["MISCONF"],
            Self::Resharded => &["ASK", "TRYAGAIN", "MOVED"],
            _ => &[],
        }
    }

    fn breaks_links(self) -> bool {
        matches!(self, Self::BlackHole | Self::HalfClosed | Self::SlowReplies)
    }

    fn fails_over(self, topology: Topology) -> bool {
        match self {
            Self::Killed | Self::Stopped => topology != Topology::Quorum,
            Self::KilledWithNode
            | Self::KilledWithTerminatedNode
            | Self::Emptied
            | Self::TakenOver
            | Self::ImporterKilled => true,
            Self::ReadOnly => topology == Topology::Cluster,
            _ => false,
        }
    }
}

impl MultiServerUpstream {
    /// Injects and repairs each fault on the master of one of `keys`. A fault whose error did not reach Lockgate is repeated.
    pub fn inject_all_faults(&self, parts: &FaultTargets, keys: &[String], mut rng: Rng) {
        let mut faults = MultiServerFault::all(self.topology);
        rng.shuffle(&mut faults);
        for fault in faults {
            let codes = fault.codes(self.topology);
            let sent = || codes.iter().map(|code| self.error_count(code)).sum::<usize>();
            wait_until(&format!("Lockgate meets {fault:?}"), || {
                let before = sent();
                self.inject_and_record(fault, parts, &keys[rng.usize(..keys.len())], &mut rng);
                sleep(Duration::from_millis(rng.u64(100..600)));
                poll_until(Duration::from_secs(1), || (codes.is_empty() || sent() > before).then_some(()))
            });
        }
    }

    fn inject_and_record(&self, fault: MultiServerFault, parts: &FaultTargets, key: &str, rng: &mut Rng) {
        let master = match self.topology {
            Topology::Quorum => rng.usize(self.server_indexes()),
            _ => wait_until("the key has a master", || self.master_of(key)),
        };
        let from_us = parts.recorder.now_us();
        let fails_over = fault.fails_over(self.topology);
        if fails_over {
            self.allow_failover();
        }
        self.inject(fault, parts, (master, key), rng);
        if fails_over || matches!(fault, MultiServerFault::ReadOnly | MultiServerFault::Loading) {
            self.settle();
        }
        let loses = match fault {
            _ if self.topology == Topology::Quorum => None,
            // The keys of a slot are lost with the importing master, however old they are.
            MultiServerFault::Emptied | MultiServerFault::ImporterKilled => Some(Loss::Everything),
            // The Sentinels may promote the killed master again after it has restarted empty.
            _ if fails_over && self.topology == Topology::Sentinel && !self.has_mark(key) => Some(Loss::Everything),
            // The old master's other replica can confirm what the promoted one lacks.
            MultiServerFault::TakenOver => Some(Loss::Newest),
            _ if fails_over => Some(if self.waits_for_replicas { Loss::Unconfirmed } else { Loss::Newest }),
            MultiServerFault::ReadOnly | MultiServerFault::Loading => Some(Loss::Nothing),
            _ => None,
        };
        let absence = fault.breaks_links().then_some(Absence::Unreachable);
        let what = format!("{fault:?} at server {master}");
        let until_us = parts.recorder.now_us();
        parts.recorder.record(Record::Fault(Fault { what, node: None, from_us, until_us, loses, absence }));
    }

    /// Waits for the replicas to catch up, so that a failover can lose only later writes, and shortens the failure timeout.
    fn allow_failover(&self) {
        self.is_failing_over.store(true, Ordering::SeqCst);
        let wait = format!("WAIT {} 1000", self.replicas());
        for master in self.masters() {
            let mark = format!("SET {} 1", self.data_key_on(master));
            let confirmed = Some(Reply::Int(self.replicas() as i64));
            wait_until("the replicas follow", || (self.run(master, &[&mark, &wait]) == confirmed).then_some(()));
        }
        self.set_down_after(FAILOVER_DOWN_AFTER_MS);
    }

    /// Whether the master of `key` has what [`Self::allow_failover`] wrote.
    fn has_mark(&self, key: &str) -> bool {
        let master = wait_until("the key has a master", || self.master_of(key));
        self.run_ok(master, &format!("EXISTS {}", self.data_key_on(master))) == Reply::Int(1)
    }

    fn inject(&self, fault: MultiServerFault, parts: &FaultTargets, (master, key): (usize, &str), rng: &mut Rng) {
        let duration = Duration::from_millis(rng.u64(300..1600));
        let meanwhile = |begins: &str, ends: &str| {
            self.run_ok(master, begins);
            sleep(duration);
            self.run_ok(master, ends);
        };
        match fault {
            MultiServerFault::Killed => {
                self.stall_replication(master, duration / 4);
                self.kill(master, key, duration, rng);
            }
            MultiServerFault::KilledWithNode | MultiServerFault::KilledWithTerminatedNode => {
                self.stall_replication(master, duration / 4);
                self.kill_with_node(fault, parts, (master, key), duration, rng);
            }
            MultiServerFault::Paused => meanwhile("CLIENT PAUSE 60000 WRITE", "CLIENT UNPAUSE"),
            MultiServerFault::NodeTerminated => {
                parts.while_node_is_terminated(rng.usize(..2), rng, |_| sleep(duration))
            }
            MultiServerFault::Emptied => {
                let role: &[&str] =
                    if self.topology == Topology::Sentinel { &["--replicaof", "no", "one"] } else { &[] };
                self.with_server(master, |server| server.restart_empty_with(role));
            }
            MultiServerFault::TakenOver if self.topology == Topology::Cluster => {
                self.stall_replication(master, duration / 4);
                self.swap_with_replica(master, "CLUSTER FAILOVER TAKEOVER");
                self.resume_replication();
            }
            MultiServerFault::TakenOver => self.fail_over_by_sentinel(master),
            MultiServerFault::Stopped => self.with_server(master, |server| {
                server.freeze();
                sleep(SUSPEND_DURATION);
                server.thaw();
            }),
            MultiServerFault::BlackHole | MultiServerFault::HalfClosed | MultiServerFault::SlowReplies => {
                self.break_links(fault, master, duration, rng)
            }
            MultiServerFault::ReadOnly if self.topology == Topology::Cluster => {
                self.swap_with_replica(master, "CLUSTER FAILOVER")
            }
            MultiServerFault::ReadOnly => meanwhile("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
            MultiServerFault::Loading => self.reload(master, duration),
            MultiServerFault::OutOfMemory => meanwhile("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
            MultiServerFault::NoScript => drop(self.run_ok(master, "SCRIPT FLUSH")),
            MultiServerFault::DiskFull => self.fill_disk(master, duration),
            MultiServerFault::Resharded => self.reshard(key, master, rng),
            MultiServerFault::ImporterKilled => self.reshard_to_failing_master(key, master, rng),
            MultiServerFault::NodeKilled => parts.while_node_is_dead(rng.usize(..2), rng.bool(), || sleep(duration)),
        }
    }

    fn kill_with_node(
        &self,
        fault: MultiServerFault,
        parts: &FaultTargets,
        (master, key): (usize, &str),
        duration: Duration,
        rng: &mut Rng,
    ) {
        let node = rng.usize(..2);
        if fault == MultiServerFault::KilledWithTerminatedNode {
            parts.while_node_is_terminated(node, rng, |rng| self.kill(master, key, duration, rng));
        } else if rng.bool() {
            parts.while_node_is_dead(node, rng.bool(), || self.kill(master, key, duration, rng));
        } else {
            parts.while_node_is_paused(node, || {
                self.kill(master, key, duration, rng);
                // The node may come back within the grace period, or after it.
                sleep(duration * 3);
            });
        }
    }

    pub(super) fn kill(&self, master: usize, key: &str, duration: Duration, rng: &mut Rng) {
        self.with_server(master, RedisServer::kill);
        match self.topology {
            Topology::Quorum => sleep(duration),
            _ => drop(wait_until("a replica takes over", || self.master_of(key))),
        }
        let forgets = self.topology != Topology::Cluster && rng.bool();
        self.with_server(master, if forgets { RedisServer::restart_empty } else { RedisServer::restart });
        self.resume_replication();
    }

    /// Disconnects the replicas of `master` and waits, so that its failure loses the writes of that time.
    pub(super) fn stall_replication(&self, master: usize, duration: Duration) {
        let follows = format!("master_port:{}\r", self.with_server(master, |server| server.port()));
        for replica in self.server_indexes().filter(|server| self.reply_contains(*server, "INFO replication", &follows))
        {
            self.with_server(replica, |server| server.stop_replicating());
        }
        sleep(duration);
    }

    fn resume_replication(&self) {
        self.server_indexes().for_each(|server| self.with_server(server, |server| server.resume_replicating()));
    }

    fn fail_over_by_sentinel(&self, master: usize) {
        wait_until("a Sentinel promotes a replica", || {
            if let Members::Sentinel(watched) = &*self.members.lock().unwrap() {
                watched.sentinels[0].wire().run(&format!("SENTINEL FAILOVER {MASTER_NAME}"));
            }
            poll_until(Duration::from_secs(3), || self.masters().into_iter().find(|other| *other != master))
        });
    }

    /// Breaks one node's links to the master, both nodes' links to it, or one node's links to all servers.
    fn break_links(&self, fault: MultiServerFault, master: usize, duration: Duration, rng: &mut Rng) {
        let of_node = &self.relays[rng.usize(..self.relays.len())];
        let gates: Vec<&Relay> = match rng.u8(..3) {
            0 => vec![&of_node[master]],
            1 => self.relays.iter().map(|gates| &gates[master]).collect(),
            _ => of_node.iter().collect(),
        };
        for gate in &gates {
            match fault {
                MultiServerFault::BlackHole => gate.black_hole(),
                MultiServerFault::HalfClosed => {
                    gate.half_close(if rng.bool() { Direction::ToTarget } else { Direction::FromTarget })
                }
                _ => gate.set(Direction::FromTarget, Flow::Slow(Duration::from_millis(rng.u64(30..700)))),
            }
        }
        // Often longer than `links.reply_timeout`.
        sleep(duration * 3 / 2);
        for gate in gates {
            if fault != MultiServerFault::SlowReplies {
                gate.cut();
            }
            gate.heal();
        }
    }

    /// The name of a data key that this master serves, with a hash tag.
    pub(super) fn data_key_on(&self, master: usize) -> String {
        let mut keys = (0..).map(|tag| format!("data:{{{tag}}}"));
        wait_until("the master serves a key", || {
            keys.by_ref()
                .take(20)
                .find(|key| matches!(self.run(master, &[&format!("EXISTS {key}")]), Some(Reply::Int(_))))
        })
    }

    fn add_filler_keys(&self, master: usize) {
        let key = self.data_key_on(master);
        for number in 0..FILLER_KEYS {
            self.run_ok(master, &format!("SET {key}{number} {}", "x".repeat(2048)));
        }
    }

    fn reload(&self, master: usize, duration: Duration) {
        self.add_filler_keys(master);
        self.run_ok(master, "CONFIG SET rdbcompression no loading-process-events-interval-bytes 1024");
        let delay_us = (duration / FILLER_KEYS).as_micros();
        // Redis 8.2 fails an assertion (`c->reply_bytes == 0`) after a slow `DEBUG RELOAD` on the server that carries the node messages.
        if self.run_ok(master, "PUBSUB CHANNELS").items().is_empty() && self.topology == Topology::Cluster {
            self.run_ok(master, &format!("CONFIG SET key-load-delay {delay_us}"));
            self.run_ok(master, "DEBUG RELOAD");
        } else {
            let slowly =
                format!("--appendonly no --key-load-delay {delay_us} --loading-process-events-interval-bytes 1024");
            let role: &[&str] = if self.topology == Topology::Sentinel { &["--replicaof", "no", "one"] } else { &[] };
            self.with_server(master, RedisServer::shut_down);
            self.with_server(master, |server| {
                server.restart_with(&[&slowly.split(' ').collect::<Vec<_>>(), role].concat())
            });
            self.enable_append_only_file(master);
        }
        self.run_ok(master, "CONFIG SET key-load-delay 0");
    }

    fn enable_append_only_file(&self, master: usize) {
        self.run_ok(master, "CONFIG SET appendonly yes");
        let line = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0";
        wait_until(line, || self.reply_contains(master, "INFO persistence", line).then_some(()));
    }

    fn fill_disk(&self, master: usize, duration: Duration) {
        let shows =
            |line: &str| wait_until(line, || self.reply_contains(master, "INFO persistence", line).then_some(()));
        let limit = |bytes: &str| {
            let pid = self.with_server(master, |server| server.pid());
            let limited = Command::new("prlimit").args([format!("--pid={pid}"), format!("--fsize={bytes}:")]).status();
            assert!(limited.expect("util-linux is installed").success());
        };
        self.enable_append_only_file(master);
        self.add_filler_keys(master);
        limit(DISK_BYTES);
        self.run(master, &[&format!("SET {} 1", self.data_key_on(master))]);
        shows("aof_last_write_status:err");
        sleep(duration);
        limit("unlimited");
        shows("aof_last_write_status:ok");
    }
}
