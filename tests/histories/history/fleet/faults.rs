//! Faults of multi-server upstreams. Each run injects all of them, in an order chosen by the seed. All errors come from real servers.

use super::{Fleet, HASTY_MS, until};
use crate::history::faults::Parts;
use crate::history::gate::{Flow, Gate, Way};
use crate::history::record::{Fault, Loss, Record, Topology};
use fastrand::Rng;
use lockgate_testkit::{RedisServer, Reply, within};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

const STOPPED_FOR: Duration = Duration::from_secs(3);
/// The number of 2 KB filler keys that slow down loading and enlarge the append-only file.
const BALLAST_KEYS: u32 = 20;
/// The file size limit of a "full" disk: less than the filler keys need, but enough for `nodes.conf`, without which a cluster node exits.
const DISK_BYTES: &str = "16384";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// `kill -9` of a master. A member of a quorum comes back with its data or empty.
    Killed,
    /// `SIGSTOP` of a master.
    Stopped,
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
    /// `kill -9` of a Lockgate node.
    NodeKilled,
}

impl Trouble {
    pub fn all(topology: Topology) -> Vec<Self> {
        use Trouble::*;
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
        ];
        all.extend((topology == Topology::Cluster).then_some(Resharded));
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

    fn fails_over(self, topology: Topology) -> bool {
        match self {
            Self::Killed | Self::Stopped => topology != Topology::Quorum,
            Self::ReadOnly => topology == Topology::Cluster,
            _ => false,
        }
    }
}

impl Fleet {
    /// Injects and repairs each fault on the master of one of `keys`. A fault whose error did not reach Lockgate is repeated.
    pub fn break_everything(&self, parts: &Parts, keys: &[String], mut rng: Rng) {
        let mut troubles = Trouble::all(self.topology);
        rng.shuffle(&mut troubles);
        for trouble in troubles {
            let codes = trouble.codes(self.topology);
            let sent = || codes.iter().map(|code| self.sent(code)).sum::<usize>();
            until(&format!("Lockgate meets {trouble:?}"), || {
                let before = sent();
                self.record(trouble, parts, &keys[rng.usize(..keys.len())], &mut rng);
                sleep(Duration::from_millis(rng.u64(100..600)));
                within(Duration::from_secs(1), || (codes.is_empty() || sent() > before).then_some(()))
            });
        }
    }

    fn record(&self, trouble: Trouble, parts: &Parts, key: &str, rng: &mut Rng) {
        let master = match self.topology {
            Topology::Quorum => rng.usize(self.all()),
            _ => until("the key has a master", || self.master_of(key)),
        };
        let (from_us, fails_over) = (parts.recorder.now_us(), trouble.fails_over(self.topology));
        if fails_over {
            self.allow_failover();
        }
        self.play(trouble, parts, (master, key), rng);
        if fails_over || matches!(trouble, Trouble::ReadOnly | Trouble::Loading) {
            self.settle();
        }
        let loses = fails_over.then_some(if self.waits_for_replicas { Loss::Unconfirmed } else { Loss::Newest });
        let (what, until_us) = (format!("{trouble:?} at server {master}"), parts.recorder.now_us());
        parts.recorder.note(Record::Fault(Fault { what, node: None, from_us, until_us, loses }));
    }

    /// Waits for the replicas to catch up, so that a failover can lose only later writes, and shortens the failure timeout.
    fn allow_failover(&self) {
        self.is_failing_over.store(true, Ordering::SeqCst);
        let wait = format!("WAIT {} 1000", self.replicas());
        for master in self.masters() {
            let mark = format!("SET {} 1", self.data_key_on(master));
            let confirmed = Some(Reply::Int(self.replicas() as i64));
            until("the replicas follow", || (self.run(master, &[&mark, &wait]) == confirmed).then_some(()));
        }
        self.set_down_after(HASTY_MS);
    }

    fn play(&self, trouble: Trouble, parts: &Parts, (master, key): (usize, &str), rng: &mut Rng) {
        let lasts = Duration::from_millis(rng.u64(300..1600));
        let meanwhile = |begins: &str, ends: &str| {
            self.must(master, begins);
            sleep(lasts);
            self.must(master, ends);
        };
        match trouble {
            Trouble::Killed => self.kill(master, key, lasts, rng),
            Trouble::Stopped => self.with_server(master, |server| {
                server.freeze();
                sleep(STOPPED_FOR);
                server.thaw();
            }),
            Trouble::BlackHole | Trouble::HalfClosed | Trouble::SlowReplies => {
                self.break_links(trouble, master, lasts, rng)
            }
            Trouble::ReadOnly if self.topology == Topology::Cluster => self.swap_with_replica(master),
            Trouble::ReadOnly => meanwhile("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
            Trouble::Loading => self.reload(master, lasts),
            Trouble::OutOfMemory => meanwhile("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
            Trouble::NoScript => drop(self.must(master, "SCRIPT FLUSH")),
            Trouble::DiskFull => self.fill_disk(master, lasts),
            Trouble::Resharded => self.reshard(key, master, rng),
            Trouble::NodeKilled => parts.kill_a_node(lasts, rng),
        }
    }

    fn kill(&self, master: usize, key: &str, lasts: Duration, rng: &mut Rng) {
        self.with_server(master, RedisServer::kill);
        match self.topology {
            Topology::Quorum => sleep(lasts),
            _ => drop(until("a replica takes over", || self.master_of(key))),
        }
        let forgets = self.topology != Topology::Cluster && rng.bool();
        self.with_server(master, if forgets { RedisServer::restart_empty } else { RedisServer::restart });
    }

    /// Breaks one node's links to the master, both nodes' links to it, or one node's links to all servers.
    fn break_links(&self, trouble: Trouble, master: usize, lasts: Duration, rng: &mut Rng) {
        let of_node = &self.gates[rng.usize(..self.gates.len())];
        let gates: Vec<&Gate> = match rng.u8(..3) {
            0 => vec![&of_node[master]],
            1 => self.gates.iter().map(|gates| &gates[master]).collect(),
            _ => of_node.iter().collect(),
        };
        for gate in &gates {
            match trouble {
                Trouble::BlackHole => gate.black_hole(),
                Trouble::HalfClosed => gate.half_close(if rng.bool() { Way::There } else { Way::Back }),
                _ => gate.set(Way::Back, Flow::Slow(Duration::from_millis(rng.u64(30..700)))),
            }
        }
        // Often longer than `links.reply_timeout`.
        sleep(lasts * 3 / 2);
        for gate in gates {
            if trouble != Trouble::SlowReplies {
                gate.cut();
            }
            gate.heal();
        }
    }

    /// The name of a data key that this master serves, with a hash tag.
    fn data_key_on(&self, master: usize) -> String {
        let mut keys = (0..).map(|tag| format!("data:{{{tag}}}"));
        until("the master serves a key", || {
            keys.by_ref()
                .take(20)
                .find(|key| matches!(self.run(master, &[&format!("EXISTS {key}")]), Some(Reply::Int(_))))
        })
    }

    fn add_ballast(&self, master: usize) {
        let key = self.data_key_on(master);
        for number in 0..BALLAST_KEYS {
            self.must(master, &format!("SET {key}{number} {}", "x".repeat(2048)));
        }
    }

    fn reload(&self, master: usize, lasts: Duration) {
        self.add_ballast(master);
        self.must(master, "CONFIG SET rdbcompression no loading-process-events-interval-bytes 1024");
        let delay_us = (lasts / BALLAST_KEYS).as_micros();
        // Redis 8.2 fails an assertion (`c->reply_bytes == 0`) after a slow `DEBUG RELOAD` on the server that carries the node messages.
        if self.must(master, "PUBSUB CHANNELS").items().is_empty() && self.topology == Topology::Cluster {
            self.must(master, &format!("CONFIG SET key-load-delay {delay_us}"));
            self.must(master, "DEBUG RELOAD");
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
        self.must(master, "CONFIG SET key-load-delay 0");
    }

    fn enable_append_only_file(&self, master: usize) {
        self.must(master, "CONFIG SET appendonly yes");
        let line = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0";
        until(line, || self.says(master, "INFO persistence", line).then_some(()));
    }

    fn fill_disk(&self, master: usize, lasts: Duration) {
        let shows = |line: &str| until(line, || self.says(master, "INFO persistence", line).then_some(()));
        let limit = |bytes: &str| {
            let pid = self.with_server(master, |server| server.pid());
            let limited = Command::new("prlimit").args([format!("--pid={pid}"), format!("--fsize={bytes}:")]).status();
            assert!(limited.expect("util-linux is installed").success());
        };
        self.enable_append_only_file(master);
        self.add_ballast(master);
        limit(DISK_BYTES);
        self.run(master, &[&format!("SET {} 1", self.data_key_on(master))]);
        shows("aof_last_write_status:err");
        sleep(lasts);
        limit("unlimited");
        shows("aof_last_write_status:ok");
    }
}
