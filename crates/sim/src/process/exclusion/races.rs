//! Races that random runs seldom reach. Each test reads the servers' data to assert that its race takes
//! place. A guard without a cause fails it, as it fails a random run.

use std::rc::Rc;

use fastrand::Rng;
use lockgate_recovery::{Roster, register_fields};
use lockgate_store::companion::roster_keys;
use lockgate_upstream::cluster::slot::Slot;

use super::messages::MessageFault;
use super::nodes::Fault;
use super::scenarios::UNGUARDED_TIMEOUT;
use super::upstreams::{SLOTS, Topology, Upstream};
use super::{FAILURE_GAP_MS, Run, STRICT_MAX_TTL_MS, run_scenario};
use crate::process::connection::Reply;
use crate::process::faults::ms;
use crate::process::with_world;
use crate::redis::data::StoredValue;
use crate::redis::deployment::Deployment;
use crate::redis::deployment::cluster::{Cluster, SPARE_SHARD, first_slot_of};

const ROSTER_SLOT: usize = SLOTS[0];
const REGISTER_SLOT: usize = SLOTS[1];
const PLAIN_SLOT: usize = SLOTS[2];
/// Within this time, the nodes have seen a move and have written their rosters.
const SETTLE_MS: u64 = 3000;

/// Runs `script` when `node_count` nodes grant locks on a cluster.
fn run_script(is_strict: bool, node_count: usize, script: impl AsyncFnOnce(&Run, &mut Rng) + 'static) {
    run_script_on(Topology::Cluster, is_strict, node_count, script);
}

fn run_script_on(
    topology: Topology,
    is_strict: bool,
    node_count: usize,
    script: impl AsyncFnOnce(&Run, &mut Rng) + 'static,
) {
    let scenario = async move |run: &Rc<Run>, rng: &mut Rng| {
        ms(STRICT_MAX_TTL_MS + 2000).await;
        (0..node_count).for_each(|node_index| run.start_node(node_index, true));
        run.await_grants(run.recovery_timeout()).await;
        ms(FAILURE_GAP_MS).await;
        run.may_have_guard.set(false);
        script(run, rng).await;
    };
    with_world(1, false, async |world| drop(run_scenario(world, topology, is_strict, scenario).await));
}

impl Run {
    fn cluster(&self) -> &Cluster {
        let Upstream::Cluster(cluster) = &self.upstream else { unreachable!("this script needs a cluster") };
        cluster
    }

    fn stored_value(&self, shard: usize, key: &[u8]) -> Option<StoredValue> {
        self.world.net.peek(self.cluster().master(shard), |server| server.value(key).cloned())
    }

    fn stored_roster(&self, shard: usize, key: &[u8]) -> Roster {
        match self.stored_value(shard, key) {
            Some(StoredValue::Hash(fields)) => fields.into_iter().collect(),
            _ => Roster::default(),
        }
    }

    fn roster_in(&self, slot: usize) -> Roster {
        let [key, _] = roster_keys(Slot::from_number(slot as u16));
        self.stored_roster(self.cluster().shard_of(slot), &key)
    }

    /// Whether a round for slots on the master of `shard` waits for a node.
    fn has_open_slot_round(&self, shard: usize) -> bool {
        let keys = self.world.net.peek(self.cluster().master(shard), |server| server.keys());
        let rosters = keys.iter().filter(|(_, key)| key.starts_with(b"lockgate:slots:"));
        rosters.map(|(_, key)| self.stored_roster(shard, key)).any(|it| it.round().is_some() && !it.is_complete())
    }

    async fn move_to(&self, slot: usize, shard: usize, rng: &mut Rng) {
        self.finish_move(self.cluster(), slot, shard, rng).await;
    }

    /// Moves a slot, and has the nodes use it there.
    async fn move_and_use(&self, slot: usize, shard: usize, rng: &mut Rng) {
        self.move_to(slot, shard, rng).await;
        self.await_grants(UNGUARDED_TIMEOUT).await;
        ms(SETTLE_MS).await;
    }

    /// Kills a node whose leases have ended, and returns its ID when the others have given it up.
    async fn kill_idle_node(&self, node_index: usize, rng: &mut Rng) -> String {
        ms(FAILURE_GAP_MS).await;
        let id = self.id_of(node_index);
        self.apply(node_index, Fault::Kill, rng).await;
        ms(FAILURE_GAP_MS).await;
        id
    }

    async fn acquire(&self, node_index: usize, key: &str, owner: &str) -> Option<Reply> {
        self.connect(node_index)?.call(&["LOCK.ACQUIRE", key, owner, "TTL", "50000"]).await
    }
}

fn lists(roster: &Roster, id: &str) -> bool {
    roster.nodes().any(|(node, _)| node.starts_with(&format!("{id}:")))
}

/// The slot leaves a master that has lost its lock. Its round is queued behind another, so no roster shows the new node that it is due.
#[test]
fn a_new_node_grants_nothing_in_a_slot_that_awaits_its_round() {
    run_script(false, 3, async |run: &Run, rng: &mut Rng| {
        let cluster = run.cluster();
        let key = run.upstream.keys("job").last().expect("it is in the plain slot");
        cluster.servers().begin_lag(cluster.master(0));
        assert!(matches!(run.acquire(0, &key, "ann").await, Some(Reply::Integer(_))));
        run.apply(2, Fault::Kill, rng).await;
        run.move_to(first_slot_of(2) + 100, 1, rng).await;
        for _ in 0..SETTLE_MS / 10 {
            if !run.has_open_slot_round(1) {
                ms(10).await;
            }
        }
        cluster.promote(cluster.servers().replicas_of(cluster.master(0))[0]);
        ms(500).await;
        run.move_to(PLAIN_SLOT, 1, rng).await;
        run.start_node(2, false);
        ms(100).await;
        assert!(run.has_open_slot_round(1), "the earlier round waits for the killed node");
        assert_eq!(run.stored_value(1, key.as_bytes()), None, "the lock is lost, and not yet restored");
        let refusal = async {
            while let None | Some(Reply::Error(_)) = run.acquire(2, &key, "bob").await {
                ms(100).await;
            }
        };
        tokio::time::timeout(run.recovery_timeout(), refusal).await.expect("the slot opens");
        let lock = run.stored_value(1, key.as_bytes());
        assert!(matches!(&lock, Some(StoredValue::Text(value)) if value.starts_with(b"ann")), "{lock:?}");
    });
}

/// The move's target restarts without its data, so the slot needs a round that restores it.
#[test]
fn a_node_that_was_killed_and_replaced_does_not_hold_up_a_failed_move() {
    run_script(false, 2, async |run: &Run, rng: &mut Rng| {
        let killed = run.kill_idle_node(0, rng).await;
        run.start_node(0, false);
        run.await_grants(UNGUARDED_TIMEOUT).await;
        ms(FAILURE_GAP_MS).await;
        let roster = run.roster_in(ROSTER_SLOT);
        assert!(lists(&roster, &killed), "{roster:?}");
        run.restart_target_during_move(run.cluster(), ROSTER_SLOT, 2, rng).await;
        run.await_grants(UNGUARDED_TIMEOUT).await;
    });
}

/// The slot returns to a master that had none, and whose roster shows a round from before a rolling update.
#[test]
fn a_round_that_is_older_than_the_nodes_makes_none_of_them_missing() {
    run_script(false, 2, async |run: &Run, rng: &mut Rng| {
        run.move_and_use(REGISTER_SLOT, SPARE_SHARD, rng).await;
        let round = run.roster_in(REGISTER_SLOT).round();
        run.move_and_use(REGISTER_SLOT, 0, rng).await;
        for node_index in run.running_nodes() {
            run.apply(node_index, Fault::Stop, rng).await;
            run.start_node(node_index, false);
            run.await_grants(UNGUARDED_TIMEOUT).await;
            ms(SETTLE_MS).await;
        }
        let roster = run.roster_in(REGISTER_SLOT);
        assert!(round.is_some() && roster.round() == round && roster.is_complete(), "{round:?}, {roster:?}");
        assert!(run.running_nodes().into_iter().all(|node| !lists(&roster, &run.id_of(node))), "{roster:?}");
        run.move_and_use(REGISTER_SLOT, SPARE_SHARD, rng).await;
        run.await_grants(UNGUARDED_TIMEOUT).await;
    });
}

/// The slot of a register leaves its master, a node is killed, and the slot returns.
#[test]
fn a_former_register_causes_no_guard_when_its_slot_returns() {
    run_script(true, 2, async |run: &Run, rng: &mut Rng| {
        run.move_to(REGISTER_SLOT, 2, rng).await;
        let register = register_fields(&run.roster_in(REGISTER_SLOT));
        assert!(register.iter().any(|field| field.contains(&run.id_of(0))), "the register has moved: {register:?}");
        run.await_grants(UNGUARDED_TIMEOUT).await;
        run.kill_idle_node(0, rng).await;
        run.start_node(0, false);
        ms(run.guard_max_ms() + FAILURE_GAP_MS).await;
        assert!(run.roster_in(REGISTER_SLOT).round().is_some(), "the other master's roster has kept the hash alive");
        run.move_and_use(REGISTER_SLOT, 0, rng).await;
        run.await_grants(UNGUARDED_TIMEOUT).await;
    });
}

/// Two slots bring rosters that list a killed node to two masters, while a lone node starts. Two waits would exceed the timeout.
#[test]
fn a_new_node_waits_only_once_for_a_node_that_crashed_before_it() {
    run_script(false, 1, async |run: &Run, rng: &mut Rng| {
        run.move_and_use(ROSTER_SLOT, SPARE_SHARD, rng).await;
        run.move_and_use(REGISTER_SLOT, 1, rng).await;
        let killed = run.kill_idle_node(0, rng).await;
        for roster in [ROSTER_SLOT, REGISTER_SLOT].map(|slot| run.roster_in(slot)) {
            assert!(lists(&roster, &killed), "{roster:?}");
        }
        run.move_to(ROSTER_SLOT, 1, rng).await;
        run.start_node(0, false);
        let moves = async {
            ms(700).await;
            run.move_to(REGISTER_SLOT, 2, rng).await;
        };
        tokio::join!(biased; run.await_grants(UNGUARDED_TIMEOUT), moves);
    });
}

/// The node has been idle for so long that it would have closed a connection that it does not need.
#[test]
fn a_grant_at_the_client_limit_outlives_its_node_and_its_master() {
    run_script_on(Topology::Single, false, 2, async |run: &Run, rng: &mut Rng| {
        let mut ann = run.connect(0).expect("the node runs");
        ann.call(&["LOCK.ACQUIRE", "before", "ann", "TTL", "1"]).await;
        ms(40_000).await;
        run.set_message_fault(0, MessageFault::ClientLimit, true);
        let key = run.upstream.keys("job").last().expect("there is one");
        let mut master_rng = rng.fork();
        let grant_and_die = async {
            let grant = ann.call(&["LOCK.ACQUIRE", &key, "ann", "TTL", "50000"]).await;
            assert!(matches!(grant, Some(Reply::Integer(_))), "{grant:?}");
            run.apply(0, Fault::Kill, rng).await;
        };
        run.may_have_guard.set(true);
        tokio::join!(biased; run.promote_replica(300, &mut master_rng), grant_and_die);
        assert_eq!(run.world.net.with_server(|server| server.value(key.as_bytes()).cloned()), None, "the lock is lost");
        let until_us = run.now_us() + 30_000_000;
        while run.now_us() < until_us {
            assert!(!matches!(run.acquire(1, &key, "bob").await, Some(Reply::Integer(_))), "bob is a second holder");
            ms(500).await;
        }
    });
}
