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

/// Runs the seed, and returns whether a write was excused because a peer could not know its node.
fn has_unknown_node(seed: u64) -> bool {
    with_world(seed, false, run).contains_key(&Verdict::Limited(Limit::NodeUnknown))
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

/// A write waits for a link while the master is replaced, and then promoted again with older data.
#[test]
fn a_write_that_waited_through_a_failback_takes_no_number_before_the_recovery() {
    with_world(1070, false, run);
}

/// A node starts between two failovers, and forwards a `DEL` before it has met its peer.
#[test]
fn a_write_through_a_node_that_records_nothing_yet_counts_as_unknown() {
    with_world(20_192, false, run);
}

/// A script adds a member to a backup's sorted set, gets no reply, and the recovery then removes a released member.
#[test]
fn an_unanswered_write_before_the_recovery_is_compared_as_if_the_twin_had_run_it() {
    with_world(731_531, false, run);
}

/// A node overwrites a peer's lock with a short expiry, which ends while the round waits for a third node.
#[test]
fn a_lease_that_stands_in_is_removed_although_the_later_state_has_expired_meanwhile() {
    with_world(8_120_270, false, run);
}

/// A recovery removes a released member, and leaves two that `DEL` had removed. Then the master fails again.
#[test]
fn what_an_interrupted_recovery_has_left_is_traced_to_its_origin() {
    with_world(9_310_108, false, run);
}

/// A short lease is extended through a peer, which also removes one of its two holders.
#[test]
fn a_lock_that_seems_to_have_run_out_is_known_again_by_one_of_its_holders() {
    with_world(9_310_514, false, run);
}

/// A short lease is extended through a peer that takes the key for data. It runs out during a round, which a failover interrupts.
#[test]
fn a_lease_that_has_run_out_still_claims_its_key_for_a_peer_in_the_next_round() {
    with_world(9_310_551, false, run);
}

/// The key has had a `LOCK.*` hold, and its token is used again without an expiry.
#[test]
fn a_reused_token_stays_although_the_key_is_read_for_a_released_fence() {
    with_world(9_310_624, false, run);
}

/// The only node waits for those in a backup's roster, and its latest lock on the key expires meanwhile.
#[test]
fn a_released_token_is_deleted_although_a_later_lock_was_noted_before_it_expired() {
    for seed in [9_310_935, 9_310_947] {
        with_world(seed, false, run);
    }
}

#[test]
fn a_refused_repeat_of_an_extension_acknowledges_nothing() {
    with_world(9_310_936, false, run);
}

#[test]
fn a_lock_that_a_peer_has_overwritten_before_it_ran_out_is_restored() {
    with_world(11_500_607, false, run);
}

#[test]
fn a_lock_that_expires_between_two_phases_still_replaces_released_tokens() {
    with_world(11_500_755, false, run);
}

/// A node starts between two failovers that are about a second apart.
#[test]
fn nodes_that_have_recovered_together_wait_for_each_other_in_the_next_failover() {
    for seed in [11_500_070, 11_500_375, 11_500_951] {
        assert!(!has_unknown_node(seed));
    }
    with_world(11_501_059, false, run);
}

/// A lock without an expiry is left as a backup had it, and the master restarts empty before the next write.
#[test]
fn a_second_recovery_may_restore_what_the_first_has_left() {
    with_world(24_000_045, false, run);
}

/// A node starts after a round, joins it before it has heard its peer, and the master restarts empty.
#[test]
fn a_recovery_waits_for_a_node_that_was_only_seen_in_the_last_roster() {
    assert!(!has_unknown_node(24_000_310));
}

#[test]
fn a_write_through_a_node_that_no_peer_has_met_may_be_lost_in_a_switchover() {
    assert!(has_unknown_node(98_030_012));
}

/// The peer has recovered, and its watch link is still reconnecting when the master fails again.
#[test]
fn a_first_lock_of_which_no_peer_could_hear_may_be_lost() {
    assert!(has_unknown_node(76_090_553));
}

#[test]
fn a_write_that_a_new_node_forwards_before_its_first_lock_is_not_held_back() {
    let verdicts = with_world(86_000_597, false, run);
    assert!(verdicts.contains_key(&Verdict::Limited(Limit::NodeJustStarted)), "{verdicts:?}");
}

#[test]
fn a_release_in_a_transaction_may_be_hidden_by_the_next_holder() {
    with_world(90_000_299, false, run);
}

/// A lone node has forgotten a sorted set in a flush, which a failback undoes. A `ZREM` then releases it.
#[test]
fn a_release_of_a_lock_that_no_node_knows_is_redone() {
    with_world(92_000_299, false, run);
}

#[test]
fn a_recovery_may_undo_a_part_of_an_unanswered_write() {
    with_world(93_001_000, false, run);
}

/// The node has lost its own links, and the wait for the recovery fails while the transaction's link still works.
#[test]
fn a_transaction_that_reaches_the_old_master_of_a_switchover_is_not_acknowledged() {
    with_world(91_000_506, false, run);
}

#[test]
fn a_write_that_arrives_after_its_call_has_failed_belongs_to_no_later_call() {
    with_world(94_000_314, false, run);
}

#[test]
fn a_refused_repeat_of_an_acquire_acknowledges_nothing() {
    with_world(95_210_184, false, run);
}

#[test]
fn a_write_on_a_link_that_opens_as_its_epoch_ends_takes_no_number() {
    with_world(95_170_452, false, run);
}

#[test]
fn a_write_that_is_sent_while_its_node_starts_may_be_unrecorded() {
    with_world(98_007_849, false, run);
}

/// A node is asked for its first lock between two failovers, before its watch link has reconnected.
#[test]
fn a_node_grants_its_first_lock_only_after_it_has_told_its_peers_to_wait_for_it() {
    with_world(98_020_510, false, run);
}

#[test]
fn a_former_master_may_keep_a_deleted_member_that_an_interrupted_recovery_has_lengthened() {
    with_world(98_241_102, false, run);
}

/// A peer overwrites a short lease with a long one, and a later write comes through the node that took the lock.
#[test]
fn a_lock_that_a_peer_has_overwritten_stays_a_lock_after_a_write_through_its_first_node() {
    with_world(98_400_975, false, run);
}

/// A recovery leaves a released token, because a lock without an expiry has followed it. The name moves away at once, and later back.
#[test]
fn a_former_master_may_keep_what_a_recovery_has_left_there_before_any_comparison() {
    with_world(98_431_171, false, run);
}

/// A node grants a token and overwrites it. The token is then taken again through a peer, and released through the first node.
#[test]
fn a_release_is_redone_although_its_node_has_an_outdated_hold_of_that_token() {
    with_world(98_436_784, false, run);
}

/// A failover loses a lock without an expiry and brings back an older value. The next failover loses a `SET XX` on that value.
#[test]
fn a_value_that_is_left_in_place_of_an_unprotected_lock_is_not_protected_either() {
    with_world(207_709_203, false, run);
}

/// The large value's lease runs out while its node is cut off.
#[test]
fn a_lock_that_was_too_large_is_restored_after_a_peer_has_overwritten_it() {
    with_world(61_995_018, false, run);
}

/// A new node adds a holder on the old master before its peer has met it, and reaches the new master after the recovery.
#[test]
fn a_late_node_may_lengthen_a_lock_without_adding_its_holder() {
    with_world(96_139_150, false, run);
}

/// A node has extended a peer's later lock without knowing that it is one, and does not read the key again after the flush.
#[test]
fn a_released_token_may_stay_if_its_key_was_flushed_later() {
    with_world(99_145_487, false, run);
}

/// The nodes that have the former holder's lease read the key before the master fails.
#[test]
fn a_lock_is_not_free_after_a_transfer_whose_reply_a_failover_has_lost() {
    with_world(379_340_911, false, run);
}

/// A plain `SET` runs 1 ms before the lock expires, on a node without a peer.
#[test]
fn a_lock_that_is_overwritten_just_before_it_runs_out_is_restored() {
    with_world(135_647_443, false, run);
}

/// A `PERSIST` through a peer is the latest write at one failover, and the lock gets an expiry again before the next.
#[test]
fn a_key_stays_a_lock_through_a_recovery_that_omits_it() {
    with_world(274_221_810, false, run);
}
