//! The twin on a cluster: the order of its faults, the failovers of its masters, and the tests.

use std::cell::Cell;
use std::rc::Rc;

use fastrand::Rng;

use super::availability::Disturbance;
use super::disturbances::{Aftermath, Cut, crash, draw_refusal, restart, set_refusal, stall};
use super::slot_moves::{Ending, MovePlan, SlotMove, notice_ms};
use super::{Deployed, run_deployed};
use crate::process::World;
use crate::process::faults::{ms, stop_node};
use crate::process::twin::keys::keys_in_slots;
use crate::process::twin::{Run, Verdicts, check_seeds, replay_seed};
use crate::redis::address::ServerIndex;
use crate::redis::cluster_view::Flavor;
use crate::redis::deployment::cluster::{Cluster, MEMBERS, SHARDS, SPARE_SHARD, first_slot_of};
use crate::redis::deployment::{Deployment, TICK_MS};
use crate::redis::replication::WriteRefusal;

const DEFAULT_RUN_COUNT: u64 = 12;
const FAULTS_PER_RUN: usize = 3;
/// The slots with locks: the lowest of two masters, where their rosters are, and another of the first.
const SLOTS: [usize; 3] = [first_slot_of(0), 1000, first_slot_of(1)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Its replica is promoted, and it comes back as a replica.
    Crash { vanishes: bool },
    /// Its replica takes over, and it serves until it hears of that. No connection closes.
    TakeOver,
    /// `CLUSTER FAILOVER`, which loses nothing. No connection closes.
    Planned,
    /// It is back before the others act.
    Restart { keeps_data: bool },
}

/// A master whose replacement has begun.
#[must_use]
pub struct Replaced {
    old: ServerIndex,
    has_crashed: bool,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Failover {
        shard: usize,
        failure: Failure,
        lag_ms: u64,
        old_master_cut: Option<Cut>,
        aftermath: Aftermath,
    },
    Move(MovePlan),
    /// A slot moves off a promoted master that cannot be recovered yet: it refuses writes, or else the bystander has died.
    MoveBeforeRecovery {
        lag_ms: u64,
        refusal: Option<WriteRefusal>,
        plan: MovePlan,
    },
}

impl Failure {
    pub fn draw(shard: usize, rng: &mut Rng) -> Failure {
        match rng.u8(..8) {
            choice if choice < 2 || shard == SPARE_SHARD => Failure::Restart { keeps_data: rng.u8(..4) == 0 },
            2 => Failure::Planned,
            3 | 4 => Failure::TakeOver,
            _ => Failure::Crash { vanishes: rng.u8(..3) == 0 },
        }
    }
}

pub struct Faults<'a> {
    pub run: &'a Run,
    pub cluster: &'a Cluster,
    /// A master without slots has restarted. The nodes find that out at the next move, and cannot tell whether it had the slot.
    pub has_unseen_restart: Cell<bool>,
}

impl Faults<'_> {
    fn draw(&self, may_kill_bystander: bool, rng: &mut Rng) -> Fault {
        let slot = SLOTS[rng.usize(..SLOTS.len())];
        let from = self.cluster.shard_of(slot);
        let to = (from + rng.usize(1..SHARDS.end)) % SHARDS.end;
        let plan = MovePlan::draw(slot, (from, to), rng);
        let lag_ms = rng.u64(..1500);
        let healthy = MovePlan { trouble: None, ending: Ending::Finish, returns: false, ..plan };
        match rng.u8(..10) {
            _ if may_kill_bystander && from != SPARE_SHARD => {
                Fault::MoveBeforeRecovery { lag_ms, refusal: None, plan: healthy }
            }
            0 if from != SPARE_SHARD => {
                // `MIGRATE` is a write, but one that needs no memory.
                let refusal = if plan.is_atomic { draw_refusal(rng) } else { WriteRefusal::OutOfMemory };
                Fault::MoveBeforeRecovery { lag_ms, refusal: Some(refusal), plan: healthy }
            }
            1..4 => {
                let failure = Failure::draw(from, rng);
                let is_cut = !matches!(failure, Failure::Restart { .. }) && rng.u8(..4) == 0;
                let old_master_cut = is_cut.then(|| Cut::draw(self.run, 6000, rng));
                Fault::Failover {
                    shard: from,
                    failure,
                    lag_ms,
                    old_master_cut,
                    aftermath: Aftermath::draw(self.run, rng),
                }
            }
            _ => Fault::Move(plan),
        }
    }

    async fn inject(&self, fault: Fault, rng: &mut Rng) {
        let run = self.run;
        let deployed = self.run.deployed();
        deployed.record_fault(run, fault);
        match fault {
            Fault::Failover { shard, failure, lag_ms, old_master_cut, aftermath } => {
                deployed.availability.borrow_mut().begin(Disturbance::Everywhere);
                let old = self.cluster.master(shard);
                let cut = async {
                    if let Some(cut) = old_master_cut {
                        cut.apply(run, old).await;
                    }
                };
                let fail = async {
                    self.lag(shard, lag_ms).await;
                    let replaced = self.replace_master(shard, failure, rng).await;
                    aftermath.apply(run, self.cluster.master(shard), rng.fork()).await;
                    self.bring_back(replaced, rng).await;
                };
                tokio::join!(biased; cut, fail);
            }
            Fault::Move(plan) => SlotMove::new(self, plan).run(rng).await,
            Fault::MoveBeforeRecovery { lag_ms, refusal, plan } => {
                self.lag(plan.from, lag_ms).await;
                deployed.availability.borrow_mut().begin(Disturbance::Everywhere);
                if refusal.is_none() {
                    stop_node(&run.world, run.node_count, false).await;
                }
                deployed.slot_moved_in_failure.set(Some(plan.slot));
                let replaced = self.replace_master(plan.from, Failure::Crash { vanishes: false }, rng).await;
                let promoted = self.cluster.master(plan.from);
                set_refusal(run, promoted, refusal);
                self.await_gossip(Some(replaced.old)).await;
                ms(rng.u64(..1500)).await;
                SlotMove::new(self, plan).run(rng).await;
                ms(rng.u64(..1500)).await;
                set_refusal(run, promoted, None);
                self.bring_back(replaced, rng).await;
            }
        }
        self.await_gossip(None).await;
        deployed.await_recovery(run, if matches!(fault, Fault::Move(_)) { notice_ms(run) } else { 0 }).await;
    }

    async fn lag(&self, shard: usize, lag_ms: u64) {
        self.cluster.servers().begin_lag(self.cluster.master(shard));
        ms(lag_ms).await;
    }

    /// Waits until all servers but the one that is `down` have heard all news.
    pub async fn await_gossip(&self, down: Option<ServerIndex>) {
        while !self.cluster.is_settled(down) {
            ms(TICK_MS).await;
        }
    }

    /// Returns in the instant in which the shard has its next master.
    pub async fn replace_master(&self, shard: usize, failure: Failure, rng: &mut Rng) -> Replaced {
        let run = self.run;
        let cluster = self.cluster;
        let old = self.cluster.master(shard);
        let replaced = Replaced { old, has_crashed: matches!(failure, Failure::Crash { .. }) };
        match failure {
            Failure::Restart { keeps_data } => {
                crash(run, old, false);
                ms(rng.u64(..1000)).await;
                restart(run, old, keeps_data);
                cluster.rejoin(old);
                self.has_unseen_restart.update(|earlier| earlier || shard == SPARE_SHARD);
                return replaced;
            }
            Failure::Crash { vanishes } => {
                crash(run, old, vanishes);
                ms(rng.u64(100..1000)).await;
                cluster.mark_failed(old);
                ms(rng.u64(..600)).await;
            }
            Failure::Planned => stall(run, old, rng.u64(..30)).await,
            Failure::TakeOver => {}
        }
        let replica = cluster.servers().replicas_of(old)[0];
        if failure == Failure::Planned {
            cluster.servers().catch_up(replica);
        }
        run.trace(|| format!("---- server {replica} is promoted"));
        cluster.promote(replica);
        if failure == Failure::Planned {
            cluster.inform(old);
        }
        replaced
    }

    /// Makes the old master a replica.
    pub async fn bring_back(&self, Replaced { old, has_crashed }: Replaced, rng: &mut Rng) {
        if has_crashed {
            let absence_max_ms = if rng.u8(..4) == 0 { 4000 } else { 500 };
            ms(rng.u64(..absence_max_ms)).await;
            restart(self.run, old, rng.bool());
            self.cluster.rejoin(old);
        }
    }
}

async fn run(world: Rc<World>) -> Verdicts {
    let rng = &mut Rng::with_seed(world.seed ^ 0xc1a5);
    let cluster = Rc::new(Cluster::new(world.net.clone(), if rng.bool() { Flavor::Redis } else { Flavor::Valkey }));
    let deployed = Deployed::new(&world.net, cluster.clone(), SLOTS.map(Some).to_vec());
    let run = Run::new(world, keys_in_slots(&SLOTS, rng), Some(deployed), rng);
    let has_bystander = run.node_count == 2 && rng.u8(..6) == 0;
    run_deployed(run, rng, has_bystander, async move |run, rng| {
        let faults = Faults { run, cluster: &cluster, has_unseen_restart: Cell::new(false) };
        run.deployed().record_fault(run, (cluster.flavor, "nodes", run.node_count));
        for left in (0..FAULTS_PER_RUN).rev() {
            ms(rng.u64(200..1500)).await;
            if rng.u8(..12) == 0 {
                run.deployed().availability.borrow_mut().begin(Disturbance::Everywhere);
                stall(run, rng.usize(MEMBERS), rng.u64(..4500)).await;
                run.deployed().await_recovery(run, 0).await;
            }
            faults.inject(faults.draw(has_bystander && left == 0, rng), rng).await;
        }
    })
    .await
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_SEED"]
fn replay() {
    replay_seed(run);
}

#[test]
fn lock_keys_equal_their_twins_after_each_failover_and_move() {
    check_seeds(DEFAULT_RUN_COUNT, "cluster::replay", run);
}
