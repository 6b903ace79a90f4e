//! Moves a slot, key by key or atomically, and lets that go wrong.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::availability::Disturbance;
use super::cluster::{Failure, Faults, Replaced};
use super::disturbances::stall;
use crate::process::faults::ms;
use crate::process::twin::Run;
use crate::redis::address::ServerIndex;
use crate::redis::cluster_view::{Flavor, OpenSlot, slot_of};
use crate::redis::deployment::Deployment;

/// How often a node with peers asks the masters for their slots, and how often one that is alone does.
const POLL_MS: u64 = 500;
const LONE_POLL_MS: u64 = 5000;
/// The one-way trips in which a node acts on what it has found, and tells its peers.
const NOTICE_TRIPS: u64 = 8;
const NOTICE_MIN_MS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// The move stops for a while.
    Stall,
    /// The same, after a `MIGRATE` has timed out and left its key on both masters.
    Timeout,
    SourceFails(Failure),
    TargetFails(Failure),
}

/// What the operator does after the trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Finish,
    /// `SETSLOT STABLE` on both masters. What has moved stays on the target.
    Abandon,
    /// The keys that have moved come back, unless the source has them again. It takes them only once it is stable.
    RollBack,
}

#[derive(Debug, Clone, Copy)]
pub struct MovePlan {
    pub slot: usize,
    /// The two shards.
    pub from: usize,
    pub to: usize,
    pub is_atomic: bool,
    pub trouble: Option<Trouble>,
    /// How long the move stands still at its trouble.
    pub pause_ms: u64,
    pub ending: Ending,
    /// A finished move is followed at once by one in the other direction.
    pub returns: bool,
}

impl MovePlan {
    pub fn draw(slot: usize, (from, to): (usize, usize), rng: &mut Rng) -> MovePlan {
        let is_atomic = rng.u8(..3) == 0;
        let trouble = match rng.u8(..12) {
            0..4 => None,
            4 if !is_atomic => Some(Trouble::Timeout),
            4..8 => Some(Trouble::Stall),
            8 | 9 => Some(Trouble::SourceFails(Failure::draw(from, rng))),
            _ => Some(Trouble::TargetFails(Failure::draw(to, rng))),
        };
        let pause_max_ms = [50, 700, 2000, 2000, 7000][rng.usize(..5)];
        let endings = [Ending::Finish, Ending::Finish, Ending::Abandon, Ending::RollBack];
        let ending = if trouble.is_some() { endings[rng.usize(..endings.len())] } else { Ending::Finish };
        MovePlan {
            slot,
            from,
            to,
            is_atomic,
            trouble,
            pause_ms: rng.u64(..pause_max_ms),
            ending,
            returns: rng.u8(..4) == 0,
        }
    }
}

fn reaction_ms(run: &Run) -> u64 {
    NOTICE_MIN_MS + NOTICE_TRIPS * run.max_latency_ms
}

/// Within this time, every node has acted on what the masters report.
pub fn notice_ms(run: &Run) -> u64 {
    reaction_ms(run) + if run.node_count > 1 { POLL_MS } else { LONE_POLL_MS }
}

pub struct SlotMove<'a> {
    faults: &'a Faults<'a>,
    plan: MovePlan,
    opened_us: u64,
    /// The keys that `MIGRATE` has taken from the source.
    moved_keys: BTreeSet<Vec<u8>>,
    replaced: Option<Replaced>,
}

impl<'a> SlotMove<'a> {
    pub fn new(faults: &'a Faults<'a>, plan: MovePlan) -> Self {
        SlotMove { faults, plan, opened_us: 0, moved_keys: BTreeSet::new(), replaced: None }
    }

    pub async fn run(mut self, rng: &mut Rng) {
        let run = self.faults.run;
        let cluster = self.faults.cluster;
        let plan = self.plan;
        if let Some(Trouble::SourceFails(_) | Trouble::TargetFails(_)) = plan.trouble {
            // Any part of the move may be missing on a replica.
            for master in [self.source(), self.target()].into_iter().filter(|_| rng.u8(..3) > 0) {
                cluster.servers().begin_lag(master);
            }
            ms(rng.u64(..1000)).await;
        } else {
            let calm_from_us = run.deployed().availability.borrow().calm_from_us();
            ms(if calm_from_us == u64::MAX { 0 } else { calm_from_us.saturating_sub(run.now_us()) / 1000 }).await;
        }
        self.move_slot(rng).await;
        if plan.returns && cluster.shard_of(plan.slot) == plan.to {
            // To a node that has not seen the move end, this looks like a move that was abandoned.
            self.disturb(Disturbance::Slot(plan.slot));
            self.plan = MovePlan { from: plan.to, to: plan.from, trouble: None, ending: Ending::Finish, ..plan };
            self.move_slot(rng).await;
        }
        if let Some(replaced) = self.replaced {
            self.faults.bring_back(replaced, rng).await;
        }
    }

    fn source(&self) -> ServerIndex {
        self.faults.cluster.master(self.plan.from)
    }

    fn target(&self) -> ServerIndex {
        self.faults.cluster.master(self.plan.to)
    }

    fn trace(&self, step: &str) {
        let slot = self.plan.slot;
        let source = self.source();
        let target = self.target();
        self.faults.run.trace(|| format!("---- slot {slot}, from server {source} to {target}: {step}"));
    }

    fn disturb(&self, disturbance: Disturbance) {
        self.faults.run.deployed().availability.borrow_mut().begin(disturbance);
    }

    async fn move_slot(&mut self, rng: &mut Rng) {
        self.disturb(Disturbance::Move(self.plan.slot));
        if self.faults.has_unseen_restart.take() {
            self.disturb(Disturbance::Slot(self.plan.slot));
        }
        // The operator removes what an abandoned move has left.
        self.faults.cluster.delete_keys(self.target(), self.plan.slot);
        if self.plan.is_atomic { self.move_atomically(rng).await } else { self.move_key_by_key(rng).await }
    }

    /// The source pauses, the target takes the slot with all its keys, and the source resumes when it knows that.
    async fn move_atomically(&mut self, rng: &mut Rng) {
        let run = self.faults.run;
        let cluster = self.faults.cluster;
        let MovePlan { slot, trouble, .. } = self.plan;
        let source = self.source();
        let mut pause_ms = rng.u64(..10);
        if trouble == Some(Trouble::Stall) {
            self.disturb(Disturbance::Everywhere);
            pause_ms = self.plan.pause_ms;
        }
        stall(run, source, pause_ms).await;
        if trouble.is_none() || self.plan.ending != Ending::Abandon {
            self.trace("handed over");
            run.world.net.set_server_frozen(source, true);
            cluster.keys(source, slot).iter().for_each(|key| cluster.copy_key(source, self.target(), key));
            cluster.claim(self.plan.to, slot);
            ms(rng.u64(..10)).await;
            cluster.inform(source);
            run.world.net.set_server_frozen(source, false);
        }
        if let Some(Trouble::SourceFails(_) | Trouble::TargetFails(_)) = trouble {
            ms(self.plan.pause_ms / 4).await;
            self.fail_master_if_planned(rng).await;
        }
    }

    async fn move_key_by_key(&mut self, rng: &mut Rng) {
        let cluster = self.faults.cluster;
        let MovePlan { slot, trouble, .. } = self.plan;
        self.opened_us = self.faults.run.now_us();
        self.moved_keys.clear();
        for server in cluster.servers().all.clone() {
            self.faults.run.world.net.peek(server, |server| server.first_redirects_us.remove(&slot));
        }
        self.open(rng).await;
        // One key more stands for trouble just after the move has finished.
        let key_count = cluster.keys(self.source(), slot).len();
        let first_count = if trouble.is_some() { rng.usize(..=key_count + 1) } else { usize::MAX };
        self.migrate_keys(first_count, rng).await;
        if first_count > key_count && !matches!(trouble, Some(Trouble::Stall | Trouble::Timeout)) {
            self.finish(rng).await;
            self.fail_master_if_planned(rng).await;
            return;
        }
        self.stand_still(rng).await;
        match self.plan.ending {
            Ending::Finish => {
                self.open(rng).await;
                self.finish(rng).await;
            }
            Ending::Abandon | Ending::RollBack => self.abandon(rng).await,
        }
    }

    async fn open(&self, rng: &mut Rng) {
        let cluster = self.faults.cluster;
        let slot = self.plan.slot;
        self.trace("open");
        cluster.inform(self.target());
        cluster.set_open(self.target(), slot, Some(OpenSlot::Importing(self.source())));
        ms(rng.u64(..3)).await;
        cluster.set_open(self.source(), slot, Some(OpenSlot::Migrating(self.target())));
    }

    async fn migrate_keys(&mut self, count_max: usize, rng: &mut Rng) {
        let gap_max_ms = [0, 2, 8][rng.usize(..3)];
        for _ in 0..count_max {
            ms(rng.u64(..=gap_max_ms)).await;
            let Some(key) = rng.choice(self.faults.cluster.keys(self.source(), self.plan.slot)) else { return };
            self.trace(&format!("{} moves", key.escape_ascii()));
            self.faults.cluster.migrate_key(self.source(), self.target(), &key);
            self.moved_keys.insert(key);
        }
    }

    async fn stand_still(&mut self, rng: &mut Rng) {
        let run = self.faults.run;
        let cluster = self.faults.cluster;
        let slot = self.plan.slot;
        self.disturb(Disturbance::Stall(slot));
        if self.plan.trouble == Some(Trouble::Timeout)
            && let Some(key) = rng.choice(cluster.keys(self.source(), slot))
        {
            self.trace(&format!("{} is on both", key.escape_ascii()));
            cluster.copy_key(self.source(), self.target(), &key);
            run.deployed().stale_copies.borrow_mut().add([key]);
        }
        ms(self.plan.pause_ms).await;
        if let Some(Trouble::SourceFails(failure)) = self.plan.trouble {
            self.excuse_stale_copies();
            // The replica of a Redis master does not know of the move, so its promotion abandons that.
            if cluster.flavor == Flavor::Redis && !matches!(failure, Failure::Restart { .. }) {
                self.excuse_if_unseen();
            }
        }
        if self.fail_master_if_planned(rng).await {
            run.deployed().await_grants(run, 0..run.node_count, Some(slot)).await;
            ms(rng.u64(..1000)).await;
        }
    }

    /// Returns whether a master has failed. All servers know its successor then.
    async fn fail_master_if_planned(&mut self, rng: &mut Rng) -> bool {
        let (shard, failure) = match self.plan.trouble {
            Some(Trouble::SourceFails(failure)) => (self.plan.from, failure),
            Some(Trouble::TargetFails(failure)) => (self.plan.to, failure),
            _ => return false,
        };
        self.disturb(Disturbance::Everywhere);
        self.faults.run.deployed().slot_moved_in_failure.set(Some(self.plan.slot));
        let old = self.faults.cluster.master(shard);
        self.replaced = Some(self.faults.replace_master(shard, failure, rng).await);
        self.faults.await_gossip(matches!(failure, Failure::Crash { .. }).then_some(old)).await;
        true
    }

    async fn finish(&mut self, rng: &mut Rng) {
        let cluster = self.faults.cluster;
        let slot = self.plan.slot;
        self.migrate_keys(usize::MAX, rng).await;
        self.trace("finished");
        cluster.claim(self.plan.to, slot);
        ms(rng.u64(..3)).await;
        cluster.give_up(self.source(), slot);
    }

    async fn abandon(&mut self, rng: &mut Rng) {
        let cluster = self.faults.cluster;
        let slot = self.plan.slot;
        self.disturb(Disturbance::Slot(slot));
        self.excuse_if_unseen();
        self.trace("the source is stable");
        cluster.set_open(self.source(), slot, None);
        ms(rng.u64(..3)).await;
        for key in cluster.keys(self.target(), slot).iter().filter(|_| self.plan.ending == Ending::RollBack) {
            if !cluster.keys(self.source(), slot).contains(key) {
                self.trace(&format!("{} moves back", key.escape_ascii()));
                cluster.migrate_key(self.target(), self.source(), key);
            }
            ms(rng.u64(..3)).await;
        }
        cluster.set_open(self.target(), slot, None);
    }

    /// The next master of a source that fails can have an older copy of any key, or be given one by the recovery.
    fn excuse_stale_copies(&self) {
        let run = self.faults.run;
        let slot = self.plan.slot;
        let names = run.keys.iter().map(|key| key.name.as_bytes().to_vec());
        run.deployed().stale_copies.borrow_mut().add(names.filter(|name| slot_of(name) == slot));
    }

    /// Call it when the source stops to redirect. The nodes know of a move that one of their polls or redirects has shown.
    fn excuse_if_unseen(&self) {
        let run = self.faults.run;
        let cluster = self.faults.cluster;
        let slot = self.plan.slot;
        let redirected_us = |server| run.world.net.peek(server, |server| server.first_redirects_us.get(&slot).copied());
        let redirects_us = cluster.servers().all.clone().filter_map(redirected_us);
        let seen_us = redirects_us.map(|at_us| at_us + reaction_ms(run) * 1000);
        if seen_us.chain([self.opened_us + notice_ms(run) * 1000]).all(|seen_us| run.now_us() < seen_us) {
            self.trace("no node need have seen the move");
            let left = self.moved_keys.iter().cloned().chain(cluster.keys(self.target(), slot));
            run.deployed().unseen_moves.borrow_mut().add(left);
        }
    }
}
