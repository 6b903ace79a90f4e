//! Runs in which a twin that never loses a write stands beside the master. Every node takes part in every recovery, so afterwards each lock
//! key must be the same on both.

pub mod calls;
mod faults;
mod history;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use self::calls::{Call, Draw, KeyKind};
use self::faults::Faults;
use self::history::{KeyHistory, Verdict, abbreviate, describe};
use super::connection::{Connection, Reply};
use super::faults::ms;
use super::node::Process;
use super::plan::PRIVATE_PREFIX;
use super::{World, with_world};
use crate::env::env_number;
use crate::limits::Limit;
use crate::process::seeds::{are_default_runs, run_count, run_each, seed_range};
use crate::redis::journal::Event;
use crate::redis::server::Server;
use lockgate_config::{Config, RuleConfig};
use lockgate_resp::protocol::args::args;
use lockgate_store::is_reclaim_script_call;

/// The number of runs unless `LOCKGATE_DAYS` is set.
const DEFAULT_RUN_COUNT: u64 = 40;
const FAILOVERS_PER_RUN: usize = 4;
/// The one-way trips by which a restored expiry may differ from the twin's.
const RESTORE_TRIPS: u64 = 12;
/// A recovery does not shorten an expiry by less than this.
const UNCORRECTED_MS: u64 = 100;
/// Within this time, every node has read its locks again after a flush.
const FLUSH_NOTICE_MS: u64 = 1500;
/// Every node grants locks again within this time after a failover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys, after `PRIVATE_PREFIX`. A plain rule declares `lock:*`, and a fair one `fair:*`.
const KEYS: [(&str, KeyKind); 10] = [
    ("native", KeyKind::Native),
    ("lock:string", KeyKind::String),
    ("lock:mixed", KeyKind::Mixed),
    ("lock:hash", KeyKind::Hash),
    ("lock:zset", KeyKind::SortedSet),
    ("fair:string", KeyKind::String),
    ("fair:other", KeyKind::String),
    ("fair:mixed", KeyKind::Mixed),
    ("fair:hash", KeyKind::Hash),
    ("fair:zset", KeyKind::SortedSet),
];
/// The index of the key whose fence `LOCK.GUARD` uses.
const GUARD_KEY: usize = 0;

/// How often each verdict was reached after a recovery.
type Verdicts = BTreeMap<Verdict, u64>;

/// The state of one run.
struct Run {
    world: Rc<World>,
    node_count: usize,
    max_latency_ms: u64,
    /// One for each of `KEYS`.
    histories: RefCell<Vec<KeyHistory>>,
    /// The nodes and keys with a call in flight. There is one call for each at most, so a write on the master belongs to a known call.
    /// If that write has found the master unlike the twin, the difference follows, and the call must not be acknowledged.
    in_flight: RefCell<BTreeMap<(usize, usize), Option<String>>>,
    /// Until when a call that has failed on a node and key may still reach the master.
    late_write_until_us: RefCell<BTreeMap<(usize, usize), u64>>,
    /// The keys have not been compared since the master was replaced.
    is_recovering: Cell<bool>,
    /// Until when the latest switchover has had two masters.
    two_masters_until_us: Cell<u64>,
    verdicts: RefCell<Verdicts>,
}

fn key_name(key: usize) -> String {
    format!("{PRIVATE_PREFIX}{}", KEYS[key].0)
}

fn describe_reply(reply: Option<&Reply>) -> String {
    match reply {
        None => "no reply".into(),
        Some(Reply::Bytes(bytes)) => abbreviate(bytes),
        Some(reply) => format!("{reply:?}"),
    }
}

impl Run {
    fn new(world: Rc<World>, rng: &mut Rng) -> Run {
        let max_latency_ms = [0, 3, 20][rng.usize(..3)];
        let slack_ms = RESTORE_TRIPS * (max_latency_ms + 1) + UNCORRECTED_MS;
        world.net.with_server(Server::take_journal);
        Run {
            world,
            node_count: [1, 2, 2, 3][rng.usize(..4)],
            max_latency_ms,
            histories: RefCell::new(KEYS.iter().map(|_| KeyHistory::new(slack_ms)).collect()),
            in_flight: RefCell::default(),
            late_write_until_us: RefCell::default(),
            is_recovering: Cell::new(false),
            two_masters_until_us: Cell::new(0),
            verdicts: RefCell::default(),
        }
    }

    fn trace(&self, text: impl FnOnce() -> String) {
        self.world.checker(|checker| checker.trace(text));
    }

    fn fail(&self, message: String) {
        self.world.checker(|checker| checker.fail(message));
    }

    fn start_node(&self, node_index: usize, keeps_id: bool) {
        let id =
            if keeps_id { format!("n{node_index}") } else { format!("n{node_index}-{}", self.world.start_count.get()) };
        self.trace(|| format!("---- {id} starts as node {node_index}"));
        let mut config = Config::default();
        config.nodes.id = Some(id);
        config.lock_keys = vec![
            RuleConfig::for_pattern(&format!("{PRIVATE_PREFIX}lock:*")),
            RuleConfig { fair: true, ..RuleConfig::for_pattern(&format!("{PRIVATE_PREFIX}fair:*")) },
        ];
        self.world.start_node_with(node_index, config, 0);
        self.world.net.set_max_latency(node_index, self.max_latency_ms);
    }

    fn connect(&self, node_index: usize) -> Option<Connection> {
        self.world.processes.borrow()[node_index].as_ref()?.connect()
    }

    /// Passes the master's writes to the twin. The recovery must be over before an acknowledged write, so the keys are compared before each.
    fn follow_master(&self) {
        for event in self.world.net.with_server(Server::take_journal) {
            match event {
                Event::Takeover(data) => {
                    self.is_recovering.set(true);
                    for (key, history) in self.histories.borrow_mut().iter_mut().enumerate() {
                        history.take_over(data.entry(key_name(key).as_bytes()).cloned());
                    }
                }
                Event::Write(write) if write.key.starts_with(PRIVATE_PREFIX.as_bytes()) => {
                    let Some(key) = (0..KEYS.len()).find(|key| key_name(*key).as_bytes() == write.key) else {
                        continue;
                    };
                    let is_recovery = is_reclaim_script_call(&args(&write.request).collect::<Vec<_>>());
                    self.trace(|| {
                        let (at_us, writer) =
                            (write.at_us % 1_000_000_000, if is_recovery { "recovery" } else { "client" });
                        let after = describe(write.after.as_ref());
                        format!("{} -> {after} at {at_us} by a {writer} of node {:?}", KEYS[key].0, write.node_index)
                    });
                    if is_recovery {
                        self.is_recovering.set(true);
                        self.histories.borrow_mut()[key].restore(write.after);
                    } else {
                        if let Err(difference) = self.compare(write.at_us) {
                            let mut in_flight = self.in_flight.borrow_mut();
                            let call = write.node_index.and_then(|node_index| in_flight.get_mut(&(node_index, key)));
                            call.into_iter().for_each(|found| *found = Some(difference.clone()));
                        }
                        self.histories.borrow_mut()[key].write(write.at_us, write.after, write.node_index);
                    }
                }
                Event::Write(_) => {}
            }
        }
    }

    /// Compares each key with its twin, once after each recovery.
    fn compare(&self, now_us: u64) -> Result<(), String> {
        if !self.is_recovering.get() {
            return Ok(());
        }
        let mut histories = self.histories.borrow_mut();
        let judge = |(history, (name, _)): (&KeyHistory, (&str, _))| {
            history
                .judge(now_us)
                .ok_or_else(|| format!("{name} differs from its twin at {}\n{history}", now_us % 1_000_000_000))
        };
        for verdict in histories.iter().zip(KEYS).map(judge).collect::<Result<Vec<_>, _>>()? {
            *self.verdicts.borrow_mut().entry(verdict).or_default() += 1;
        }
        histories.iter_mut().for_each(|history| history.end_recovery(now_us));
        self.is_recovering.set(false);
        Ok(())
    }

    /// Waits until every running node grants a lock, and compares the keys unless a client's write has caused that already.
    async fn await_recovery(&self) {
        let all_grant = async {
            for node_index in 0..self.node_count {
                while let Some(mut connection) = self.connect(node_index) {
                    let probe = format!("{PRIVATE_PREFIX}probe");
                    let reply = connection.call(&["LOCK.ACQUIRE", &probe, "probe", "TTL", "1"]).await;
                    if matches!(reply, Some(Reply::Integer(_))) {
                        break;
                    }
                    ms(50).await;
                }
            }
        };
        if tokio::time::timeout(RECOVERY_TIMEOUT, all_grant).await.is_err() {
            self.fail("a node grants no lock after the failover".into());
        }
        self.follow_master();
        self.compare(self.world.net.with_server(|server| server.now_us()))
            .unwrap_or_else(|difference| self.fail(difference));
    }

    /// Flushes the master, and gives the nodes the time to notice.
    async fn flush(&self) {
        self.trace(|| "---- FLUSHALL".into());
        self.world.run_directly(&[b"FLUSHALL"]);
        self.follow_master();
        ms(FLUSH_NOTICE_MS).await;
        self.follow_master();
        self.histories.borrow_mut().iter_mut().for_each(KeyHistory::acknowledge_flush);
    }

    /// Sends calls through random nodes, as from behind a balancer.
    async fn run_client(self: Rc<Self>, seed: u64) {
        let rng = &mut Rng::with_seed(seed);
        let mut connections = BTreeMap::new();
        let mut key = 0;
        while !self.world.is_finished() {
            // Calls on one key often follow each other closely.
            if rng.u8(..3) > 0 {
                key = rng.usize(..KEYS.len());
                ms(rng.u64(1..200)).await;
            }
            let node_index = rng.usize(..self.node_count);
            let open = connections.remove(&node_index).filter(|open: &Connection| !open.is_closed());
            let Some(mut connection) = open.or_else(|| self.connect(node_index)) else { continue };
            if self.in_flight.borrow().contains_key(&(node_index, key)) {
                continue;
            }
            self.in_flight.borrow_mut().insert((node_index, key), None);
            let call = self.draw_call(key, rng);
            if self.send(&mut connection, node_index, key, call).await.is_some() {
                connections.insert(node_index, connection);
            } else {
                let until_us = self.world.net.unix_us() + (self.max_latency_ms + 1) * 1000;
                self.late_write_until_us.borrow_mut().insert((node_index, key), until_us);
            }
            self.in_flight.borrow_mut().remove(&(node_index, key));
        }
    }

    fn draw_call(&self, key: usize, rng: &mut Rng) -> Call {
        if rng.u8(..100) == 0 {
            return Call::flush_other_database();
        }
        self.follow_master();
        let (histories, now_us) = (self.histories.borrow(), self.world.net.unix_us());
        let guard = (&key_name(GUARD_KEY)[..], histories[GUARD_KEY].current(now_us));
        Draw { rng, key: &key_name(key), current: histories[key].current(now_us), guard }.call(KEYS[key].1)
    }

    /// Whether the node has neither met a peer nor been asked for a lock.
    fn has_just_started(&self, node_index: usize) -> bool {
        let worker = self.world.processes.borrow()[node_index].as_ref().and_then(Process::worker);
        worker.is_none_or(|worker| !worker.lock_service().epoch_gate().is_some_and(|gate| gate.is_active()))
    }

    /// Why a recovery may not know of a write that was sent at `sent_us`, and that this node has just acknowledged.
    fn write_limit(&self, node_index: usize, sent_us: u64) -> Option<Limit> {
        let processes = self.world.processes.borrow();
        let worker = processes[node_index].as_ref().and_then(Process::worker)?;
        let service = worker.lock_service();
        let is_unknown = (0..self.node_count).filter(|peer_index| *peer_index != node_index).any(|peer_index| {
            let Some(peer) = processes[peer_index].as_ref().and_then(Process::worker) else { return false };
            let peer = peer.lock_service().membership();
            let has_missed_first_lock = !peer.is_subscribed()
                && !peer.would_wait_for(service.membership().local_node())
                && ![node_index, peer_index].into_iter().any(|index| self.has_just_started(index));
            has_missed_first_lock
                || (sent_us <= self.two_masters_until_us.get() && !peer.is_live_peer(service.node_id()))
        });
        is_unknown.then_some(Limit::NodeUnknown)
    }

    /// Makes a call, and tells the twin if it is acknowledged. Returns `None` if it fails.
    async fn send(&self, connection: &mut Connection, node_index: usize, key: usize, call: Call) -> Option<()> {
        let sent_us = self.world.net.with_server(|server| server.now_us());
        let is_forwarded = !call.commands[0][0].starts_with(b"LOCK.");
        let start_limit = (is_forwarded && self.has_just_started(node_index)).then_some(Limit::NodeJustStarted);
        for command in &call.commands {
            let reply = connection.call(command).await;
            self.follow_master();
            self.trace(|| {
                let words: Vec<String> = command.iter().map(|word| abbreviate(word)).collect();
                format!(
                    "node {node_index}, sent at {}: {} => {}",
                    sent_us % 1_000_000_000,
                    words.join(" "),
                    describe_reply(reply.as_ref())
                )
            });
            let reply = reply.filter(|reply| !matches!(reply, Reply::Error(_)))?;
            // The node sends these again if their reply is lost. A refusal then says nothing about the first one.
            if matches!((&command[0][..], &reply), (b"LOCK.EXTEND", Reply::Integer(0)) | (b"LOCK.ACQUIRE", Reply::Nil))
            {
                return Some(());
            }
        }
        if let Some(limit) = self.write_limit(node_index, sent_us).or(start_limit) {
            self.trace(|| format!("a recovery may not know of that write: {limit:?}"));
            *self.verdicts.borrow_mut().entry(Verdict::Limited(limit)).or_default() += 1;
            if limit == Limit::NodeUnknown {
                self.histories.borrow_mut()[key].mark_node_unknown(node_index, sent_us);
            }
            return Some(());
        }
        if let Some(Some(difference)) = self.in_flight.borrow().get(&(node_index, key)) {
            self.fail(difference.clone());
        }
        // A write in that time may belong to either call.
        let sent_us = sent_us.max(self.late_write_until_us.borrow().get(&(node_index, key)).copied().unwrap_or(0));
        let is_read_later = matches!(&call.commands[0][0][..], b"MULTI" | b"LOCK.GUARD");
        self.histories.borrow_mut()[key].acknowledge(node_index, sent_us, call.intent, is_read_later);
        Some(())
    }
}

async fn run(world: Rc<World>) -> Verdicts {
    let mut rng = Rng::with_seed(world.seed ^ 0x7319);
    let run = Rc::new(Run::new(world.clone(), &mut rng));
    (0..run.node_count).for_each(|node_index| run.start_node(node_index, true));
    run.await_recovery().await;
    let mut tasks: Vec<_> =
        (0..rng.usize(2..6)).map(|_| world.tasks.spawn_local(run.clone().run_client(rng.u64(..)))).collect();
    let (faulty, seed) = (run.clone(), rng.u64(..));
    tasks.push(world.tasks.spawn_local(async move {
        let mut faults = Faults::new(&faulty, seed);
        for _ in 0..FAILOVERS_PER_RUN {
            faults.fail_over().await;
        }
        faulty.world.is_finished.set(true);
    }));
    world.join(tasks).await;
    run.verdicts.take()
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_DAY"]
fn replay() {
    let seed = env_number("LOCKGATE_DAY").expect("LOCKGATE_DAY names a seed");
    eprintln!("{:?}", with_world(seed, true, run));
}

#[test]
fn lock_keys_equal_their_twins_after_each_recovery() {
    let merge = |sum: &mut Verdicts, counts: Verdicts| {
        counts.into_iter().for_each(|(verdict, count)| *sum.entry(verdict).or_default() += count);
    };
    let seeds = seed_range(0, run_count(DEFAULT_RUN_COUNT));
    let verdicts = run_each(seeds, "twin::replay", |seed| with_world(seed, false, run), merge);
    println!("{verdicts:?}");
    if are_default_runs() {
        let excused: u64 = verdicts.range(Verdict::UnknownOutcome..).map(|(_, count)| count).sum();
        assert!(verdicts[&Verdict::Redone] > 2 * excused, "too many differences are excused: {verdicts:?}");
    }
}
