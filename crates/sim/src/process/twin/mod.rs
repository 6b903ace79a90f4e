//! Runs in which a twin that never loses a write stands beside the master. Every node takes part in every recovery, so afterwards each lock
//! key must be the same on both.

pub mod calls;
mod deployed;
mod faults;
mod history;
mod keys;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use self::calls::{Call, Draw, KeyKind};
use self::deployed::{Deployed, Exchange};
use self::faults::Faults;
use self::history::{KeyHistory, Verdict, abbreviate, describe};
use self::keys::{Key, all_keys, key_name};
use super::connection::{Connection, Reply};
use super::faults::ms;
use super::node::Process;
use super::plan::PRIVATE_PREFIX;
use super::{World, with_world};
use crate::env::env_number;
use crate::limits::Limit;
use crate::process::seeds::{are_default_runs, run_count, run_each, seed_range};
use crate::redis::journal::{Event, Write};
use crate::redis::server::Server;
use lockgate_config::url::Upstream;
use lockgate_config::{Config, RuleConfig};
use lockgate_resp::protocol::args::args;
use lockgate_store::is_restore_script_call;

/// The number of runs unless `LOCKGATE_RUNS` is set.
const DEFAULT_RUN_COUNT: u64 = 12;
const FAILOVERS_PER_RUN: usize = 4;
/// The one-way trips by which a restored expiry may differ from the twin's.
const RESTORE_TRIPS: u64 = 12;
/// A recovery does not shorten an expiry by less than this.
const UNCORRECTED_MS: u64 = 100;
/// Within this time, every node has read its locks again after a flush.
const FLUSH_NOTICE_MS: u64 = 1500;
/// Every node grants locks again within this time after a failover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often each verdict was reached after a recovery.
type Verdicts = BTreeMap<Verdict, u64>;

/// The state of one run.
struct Run {
    world: Rc<World>,
    node_count: usize,
    max_latency_ms: u64,
    keys: Vec<Key>,
    /// `None` in a run with one address.
    deployed: Option<Deployed>,
    /// One for each key.
    histories: RefCell<Vec<KeyHistory>>,
    /// The nodes and keys with a call in flight. There is one call for each at most, so a write on the master belongs to a known call.
    /// If that write has found the master unlike the twin, the difference follows, and the call must not be acknowledged.
    in_flight: RefCell<BTreeMap<(usize, usize), Option<String>>>,
    /// Those of `in_flight` whose key a recovery has written since their own last write.
    restored_calls: RefCell<BTreeSet<(usize, usize)>>,
    /// Until when a call that has failed on a node and key may still reach the master.
    late_write_until_us: RefCell<BTreeMap<(usize, usize), u64>>,
    /// The keys have not been compared since the master was replaced.
    is_recovering: Cell<bool>,
    /// Until when the latest switchover has had two masters.
    two_masters_until_us: Cell<u64>,
    verdicts: RefCell<Verdicts>,
}

fn is_recovery(write: &Write) -> bool {
    is_restore_script_call(&args(&write.request).collect::<Vec<_>>())
}

fn describe_reply(reply: Option<&Reply>) -> String {
    match reply {
        None => "no reply".into(),
        Some(Reply::Bytes(bytes)) => abbreviate(bytes),
        Some(reply) => format!("{reply:?}"),
    }
}

impl Run {
    fn new(world: Rc<World>, keys: Vec<Key>, deployed: Option<Deployed>, rng: &mut Rng) -> Run {
        let max_latency_ms = [0, 3, 20][rng.usize(..3)];
        let slack_ms = RESTORE_TRIPS * (max_latency_ms + 1) + UNCORRECTED_MS;
        world.net.with_server(Server::take_journal);
        Run {
            world,
            node_count: [1, 2, 2, 3][rng.usize(..4)],
            max_latency_ms,
            histories: RefCell::new(keys.iter().map(|_| KeyHistory::new(slack_ms)).collect()),
            keys,
            deployed,
            in_flight: RefCell::default(),
            restored_calls: RefCell::default(),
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
        let faults = self.deployed.as_ref().map(|deployed| deployed.faults.borrow().join("\n")).unwrap_or_default();
        self.world.checker(|checker| checker.fail(format!("{message}\n{faults}")));
    }

    fn trace_call(&self, node_index: usize, sent_us: u64, command: &[Vec<u8>], reply: Option<&Reply>) {
        self.trace(|| {
            let words: Vec<String> = command.iter().map(|word| abbreviate(word)).collect();
            let sent_us = sent_us % 1_000_000_000;
            format!("node {node_index}, sent at {sent_us}: {} => {}", words.join(" "), describe_reply(reply))
        });
    }

    fn start_node(&self, node_index: usize, keeps_id: bool) {
        let id =
            if keeps_id { format!("n{node_index}") } else { format!("n{node_index}-{}", self.world.start_count.get()) };
        self.trace(|| format!("---- {id} starts as node {node_index}"));
        let mut config = Config::default();
        config.nodes.id = Some(id);
        if let Some(deployed) = &self.deployed {
            config.upstream = Upstream::parse(&deployed.deployment.url()).expect("the deployment has a valid URL");
        }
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

    fn now_us(&self) -> u64 {
        self.world.net.with_server(|server| server.now_us())
    }

    fn deployed(&self) -> &Deployed {
        self.deployed.as_ref().expect("the run has several addresses")
    }

    /// Passes the master's writes to the twin. The recovery must be over before an acknowledged write, so the keys are compared before each.
    fn follow_master(&self) {
        if let Some(deployed) = &self.deployed {
            return deployed.follow_masters(self);
        }
        for event in self.world.net.with_server(Server::take_journal) {
            match event {
                Event::Takeover(data) => {
                    self.is_recovering.set(true);
                    for (key, history) in self.keys.iter().zip(self.histories.borrow_mut().iter_mut()) {
                        history.take_over(data.entry(key.name.as_bytes()).cloned());
                    }
                }
                Event::Write(write) => {
                    if let Some(key) = self.key_of(&write) {
                        self.record_write(key, write, |at_us| self.compare(at_us));
                    }
                }
            }
        }
    }

    fn key_of(&self, write: &Write) -> Option<usize> {
        self.keys.iter().position(|key| key.name.as_bytes() == write.key)
    }

    /// Passes one write to the twin. Before a client's, it calls `compare` with the time.
    fn record_write(&self, key: usize, write: Write, compare: impl FnOnce(u64) -> Result<(), String>) {
        let is_recovery = is_recovery(&write);
        self.trace(|| {
            let at_us = write.at_us % 1_000_000_000;
            let writer = if is_recovery { "recovery" } else { "client" };
            let after = describe(write.after.as_ref());
            format!("{} -> {after} at {at_us} by a {writer} of node {:?}", self.keys[key].name, write.node_index)
        });
        if is_recovery {
            self.is_recovering.set(true);
            self.restored_calls.borrow_mut().extend(self.in_flight.borrow().keys().filter(|call| call.1 == key));
            return self.histories.borrow_mut()[key].restore(write.after);
        }
        // A call that is repeated after a recovery has not counted on what its first attempt found.
        let difference = compare(write.at_us).err();
        let call = write.node_index.map(|node_index| (node_index, key));
        if let Some(call) = call.filter(|call| self.restored_calls.borrow_mut().remove(call) || difference.is_some()) {
            self.in_flight.borrow_mut().entry(call).and_modify(|found| *found = difference);
        }
        self.histories.borrow_mut()[key].write(write.at_us, write.after, write.node_index);
    }

    /// Compares each key with its twin, once after each recovery.
    fn compare(&self, now_us: u64) -> Result<(), String> {
        if !self.is_recovering.get() {
            return Ok(());
        }
        let mut histories = self.histories.borrow_mut();
        let judge = |(history, key): (&KeyHistory, &Key)| {
            history.judge(now_us).ok_or_else(|| history.describe_difference(&key.name, now_us))
        };
        for verdict in histories.iter().zip(&self.keys).map(judge).collect::<Result<Vec<_>, _>>()? {
            *self.verdicts.borrow_mut().entry(verdict).or_default() += 1;
        }
        histories.iter_mut().for_each(|history| history.end_recovery(now_us));
        self.is_recovering.set(false);
        Ok(())
    }

    /// Asks a node for the lock `probe` until it grants it or is not running.
    async fn await_grant(&self, node_index: usize, probe: &str, last_reply: &mut Option<Reply>) {
        while let Some(mut connection) = self.connect(node_index) {
            *last_reply = connection.call(&["LOCK.ACQUIRE", probe, "probe", "TTL", "1"]).await;
            if matches!(last_reply, Some(Reply::Integer(_))) {
                break;
            }
            ms(50).await;
        }
    }

    /// Waits until every running node grants a lock, and compares the keys unless a client's write has caused that already.
    async fn await_recovery(&self) {
        let all_grant = async {
            for node_index in 0..self.node_count {
                self.await_grant(node_index, &key_name("probe", None), &mut None).await;
            }
        };
        if tokio::time::timeout(RECOVERY_TIMEOUT, all_grant).await.is_err() {
            self.fail("a node grants no lock after the failover".into());
        }
        self.follow_master();
        self.compare(self.now_us()).unwrap_or_else(|difference| self.fail(difference));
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
                key = rng.usize(..self.keys.len());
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
            self.restored_calls.borrow_mut().remove(&(node_index, key));
        }
    }

    fn draw_call(&self, key: usize, rng: &mut Rng) -> Call {
        if rng.u8(..100) == 0 && self.deployed.is_none() {
            return Call::flush_other_database();
        }
        self.follow_master();
        let histories = self.histories.borrow();
        let now_us = self.world.net.unix_us();
        let Key { name, kind, guard } = &self.keys[key];
        let guard = (&self.keys[*guard].name[..], histories[*guard].current(now_us));
        Draw { rng, key: name, current: histories[key].current(now_us), guard }.call(*kind)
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
        let sent_us = self.now_us();
        let is_forwarded = !call.commands[0][0].starts_with(b"LOCK.");
        let start_limit = (is_forwarded && self.has_just_started(node_index)).then_some(Limit::NodeJustStarted);
        let is_deletion = call.commands.iter().any(|command| command[0] == b"DEL");
        let deletion_limit =
            || (is_deletion && self.deployed.as_ref()?.has_full_master(self)).then_some(Limit::DeletedOnFullMaster);
        let start_limit = start_limit.or_else(deletion_limit);
        for command in &call.commands {
            let reply = connection.call(command).await;
            self.follow_master();
            self.trace_call(node_index, sent_us, command, reply.as_ref());
            if let Some(deployed) = &self.deployed {
                let Key { name, kind, .. } = &self.keys[key];
                let keeps_exclusive_lock =
                    *kind == KeyKind::Native && matches!(&command[0][..], b"LOCK.EXTEND" | b"LOCK.RELEASE");
                let reply = reply.as_ref();
                deployed.check_reply(
                    self,
                    &Exchange { node_index, key: name, command, sent_us, keeps_exclusive_lock, reply },
                );
            }
            let reply = reply.filter(|reply| !matches!(reply, Reply::Error(_)))?;
            // The node sends these again if their reply is lost. A refusal then says nothing about the first one.
            if matches!((&command[0][..], &reply), (b"LOCK.EXTEND", Reply::Integer(0)) | (b"LOCK.ACQUIRE", Reply::Nil))
            {
                return Some(());
            }
        }
        if let Some(limit) = self.write_limit(node_index, sent_us).or(start_limit).or_else(deletion_limit) {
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
    let run = Rc::new(Run::new(world.clone(), all_keys(), None, &mut rng));
    (0..run.node_count).for_each(|node_index| run.start_node(node_index, true));
    run.await_recovery().await;
    let mut tasks: Vec<_> =
        (0..rng.usize(2..6)).map(|_| world.tasks.spawn_local(run.clone().run_client(rng.u64(..)))).collect();
    let faulty = run.clone();
    let seed = rng.u64(..);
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

/// Prints the trace of the seed in `LOCKGATE_SEED`.
fn replay_seed<F: Future<Output = Verdicts>>(run: impl Fn(Rc<World>) -> F) {
    let seed = env_number("LOCKGATE_SEED").expect("LOCKGATE_SEED names a seed");
    eprintln!("{:?}", with_world(seed, true, run));
}

/// Makes the runs of one test. `replay` is the test that prints a trace.
fn check_seeds<F: Future<Output = Verdicts>>(default_count: u64, replay: &str, run: impl Fn(Rc<World>) -> F + Sync) {
    let merge = |sum: &mut Verdicts, counts: Verdicts| {
        counts.into_iter().for_each(|(verdict, count)| *sum.entry(verdict).or_default() += count);
    };
    let seeds = seed_range(0, run_count(default_count));
    let verdicts = run_each(seeds, replay, |seed| with_world(seed, false, &run), merge);
    println!("{verdicts:?}");
    if are_default_runs() {
        let excused: u64 = verdicts.range(Verdict::UnknownOutcome..).map(|(_, count)| count).sum();
        assert!(verdicts[&Verdict::Restored] > 2 * excused, "too many differences are excused: {verdicts:?}");
    }
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_SEED"]
fn replay() {
    replay_seed(run);
}

#[test]
fn lock_keys_equal_their_twins_after_each_recovery() {
    check_seeds(DEFAULT_RUN_COUNT, "twin::replay", run);
}
