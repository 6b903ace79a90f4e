//! The three kinds of upstream, and the failures of their masters.

use std::ops::Range;
use std::rc::Rc;

use fastrand::Rng;

use super::Run;
use super::nodes::RECONNECT_US;
use crate::process::faults::ms;
use crate::process::plan::PRIVATE_PREFIX;
use crate::redis::address::{SINGLE_SERVER, ServerIndex};
use crate::redis::cluster_view::{Flavor, OpenSlot};
use crate::redis::deployment::cluster::{Cluster, MEMBERS, SHARDS, SPARE_SHARD, first_slot_of};
use crate::redis::deployment::sentinels::{DATA_SERVERS, SENTINELS, Sentinels};
use crate::redis::deployment::{Deployment, TICK_MS};
use crate::redis::net::Network;
use crate::redis::server::{Snapshot, Succession};
use lockgate_upstream::cluster::slot::Slot;

/// The slots with locks: one has the first shard's roster, one its register, and one neither.
pub const SLOTS: [usize; 3] = [first_slot_of(0), 3369, 1000];
/// Slots without locks that follow the first.
const LOWEST_SLOTS: Range<usize> = 1..300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    Single,
    Sentinel,
    Cluster,
}

pub enum Upstream {
    Single,
    Sentinel(Sentinels),
    Cluster(Cluster),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// It is back before it can be replaced.
    Restart {
        keeps_data: bool,
    },
    /// A replica is promoted, as in the next two.
    Crash,
    Hang,
    /// It keeps serving the nodes that reach it.
    Partition,
}

impl Topology {
    pub const ALL: [Topology; 3] = [Topology::Single, Topology::Sentinel, Topology::Cluster];

    pub fn first_seed(self) -> u64 {
        self as u64 * 1_000_000_000
    }
}

impl Upstream {
    pub fn new(net: &Rc<Network>, topology: Topology, rng: &mut Rng) -> Upstream {
        let upstream = match topology {
            Topology::Single => Upstream::Single,
            Topology::Sentinel => Upstream::Sentinel(Sentinels::new(net.clone())),
            Topology::Cluster => {
                Upstream::Cluster(Cluster::new(net.clone(), if rng.bool() { Flavor::Redis } else { Flavor::Valkey }))
            }
        };
        let is_tracing = net.with_server(|server| server.is_tracing);
        upstream.addresses().for_each(|server| net.peek(server, |server| server.is_tracing = is_tracing));
        upstream
    }

    fn deployment(&self) -> Option<&dyn Deployment> {
        match self {
            Upstream::Single => None,
            Upstream::Sentinel(sentinels) => Some(sentinels),
            Upstream::Cluster(cluster) => Some(cluster),
        }
    }

    pub fn url(&self) -> Option<lockgate_config::url::Upstream> {
        Some(lockgate_config::url::Upstream::parse(&self.deployment()?.url()).expect("the deployment has a valid URL"))
    }

    pub fn addresses(&self) -> Range<ServerIndex> {
        match self {
            Upstream::Single => SINGLE_SERVER..SINGLE_SERVER + 1,
            Upstream::Sentinel(_) => DATA_SERVERS.start..SENTINELS.end,
            Upstream::Cluster(_) => MEMBERS,
        }
    }

    /// One key with this name in each slot that has locks.
    pub fn keys(&self, name: &str) -> impl Iterator<Item = String> + use<> {
        let name = name.to_owned();
        let count = if matches!(self, Upstream::Cluster(_)) { SLOTS.len() } else { 1 };
        let slots = SLOTS.into_iter().take(count).filter_map(|slot| Slot::from_number(u16::try_from(slot).ok()?));
        slots.map(move |slot| format!("{PRIVATE_PREFIX}{name}:{{{}}}", slot.hash_tag()))
    }

    pub fn tick(&self, rng: &mut Rng) {
        self.deployment().inspect(|deployment| deployment.tick(rng));
    }

    pub fn crash_all(&self) {
        let servers = self.deployment().map(Deployment::servers);
        servers.inspect(|servers| servers.all.clone().for_each(|server| servers.crash(server)));
    }
}

impl Run {
    /// Fails a master that has locks after `lag_ms`, in which its replicas receive nothing. Returns when all servers are back.
    pub async fn fail_master(&self, lag_ms: u64, rng: &mut Rng) {
        let failure = match rng.u8(..8) {
            0..3 => Failure::Restart { keeps_data: rng.u8(..4) == 0 },
            3..6 => Failure::Crash,
            6 => Failure::Hang,
            _ => Failure::Partition,
        };
        self.fail_master_by(failure, true, lag_ms, rng).await;
    }

    /// Like [`Self::fail_master`], for a crash after which a replica has all but the last `lag_ms` of the data. No slot moves.
    pub async fn promote_replica(&self, lag_ms: u64, rng: &mut Rng) {
        self.fail_master_by(Failure::Crash, false, lag_ms, rng).await;
    }

    async fn fail_master_by(&self, failure: Failure, may_move_slots: bool, lag_ms: u64, rng: &mut Rng) {
        self.upstream_up_since_us.set(u64::MAX);
        let is_partition = failure == Failure::Partition && !matches!(self.upstream, Upstream::Single);
        is_partition.then(|| self.partition_until_us.set(u64::MAX));
        match &self.upstream {
            Upstream::Single => self.fail_single_master(failure, lag_ms, rng).await,
            Upstream::Sentinel(sentinels) => self.fail_sentinels_master(sentinels, failure, lag_ms, rng).await,
            Upstream::Cluster(cluster) if may_move_slots => self.fail_shard(cluster, failure, lag_ms, rng).await,
            Upstream::Cluster(cluster) => {
                self.fail_cluster_master(cluster, cluster.master(0), failure, lag_ms, rng).await
            }
        }
        self.upstream_up_since_us.set(self.now_us());
        self.upstream.deployment().inspect(|deployment| deployment.servers().end_lags());
        is_partition.then(|| self.partition_until_us.set(self.now_us() + RECONNECT_US));
        self.trace(|| "---- all servers are back".into());
    }

    /// Moves the slots with locks while the masters are healthy. `failover.strict` needs a node to be running meanwhile.
    pub async fn reshard(&self, has_running_node: bool, rng: &mut Rng) {
        let Upstream::Cluster(cluster) = &self.upstream else { return };
        self.upstream_up_since_us.set(u64::MAX);
        for slot in SLOTS.into_iter().filter(|_| has_running_node || !self.is_strict) {
            ms(rng.u64(..2500)).await;
            self.move_slot(cluster, slot, rng).await;
            if slot == SLOTS[0] && self.world.seed % 4 == 3 {
                self.move_lowest_slots(cluster, rng).await;
            }
        }
        self.upstream_up_since_us.set(self.now_us());
    }

    /// As `redis-cli --cluster reshard` does it: each move takes the roster's slot, and is over sooner than a round.
    async fn move_lowest_slots(&self, cluster: &Cluster, rng: &mut Rng) {
        let from = cluster.shard_of(LOWEST_SLOTS.start);
        let to = (from + rng.usize(1..SHARDS.end)) % SHARDS.end;
        self.trace(|| format!("---- the slots {LOWEST_SLOTS:?} move from shard {from} to {to}"));
        for slot in LOWEST_SLOTS {
            migrate_keys(cluster, slot, to, rng).await;
            ms(rng.u64(1..16)).await;
            migrate_keys(cluster, slot, to, rng).await;
            cluster.claim(to, slot);
            cluster.give_up(cluster.master(from), slot);
        }
        self.trace(|| "---- they have moved".into());
        await_gossip(cluster).await;
    }

    /// One address never leads to two masters, so a partition is a crash here.
    async fn fail_single_master(&self, failure: Failure, lag_ms: u64, rng: &mut Rng) {
        let net = &self.world.net;
        let stale = net.with_server(|server| server.snapshot());
        ms(lag_ms).await;
        self.trace(|| format!("---- the master fails: {failure:?}"));
        net.set_frozen(failure == Failure::Hang);
        net.set_refusing(failure != Failure::Hang);
        (failure != Failure::Hang).then(|| net.cut_connections(None, 100));
        ms(rng.u64(..3000)).await;
        let successor = net.with_server(|master| match failure {
            Failure::Restart { keeps_data: true } => master.successor(stale, Succession::Restart),
            Failure::Restart { keeps_data: false } => master.successor(Snapshot::default(), Succession::Restart),
            _ => master.successor(stale, Succession::Promotion),
        });
        self.world.checker(|checker| checker.on_failover_begun(false));
        net.begin_failover(successor, vec![PRIVATE_PREFIX.into()]);
        net.complete_failover();
        net.set_frozen(false);
        net.set_refusing(false);
    }

    async fn begin_failure(&self, deployment: &dyn Deployment, master: ServerIndex, failure: Failure, lag_ms: u64) {
        deployment.servers().begin_lag(master);
        ms(lag_ms).await;
        self.trace(|| format!("---- server {master} fails: {failure:?}"));
        match failure {
            Failure::Restart { .. } | Failure::Crash => deployment.servers().crash(master),
            Failure::Hang => self.world.net.set_server_frozen(master, true),
            Failure::Partition => deployment.servers().set_isolated(master, true),
        }
    }

    fn end_failure(&self, deployment: &dyn Deployment, master: ServerIndex, failure: Failure, rng: &mut Rng) {
        self.trace(|| format!("---- server {master} is back"));
        match failure {
            Failure::Restart { keeps_data } => deployment.servers().restart(master, keeps_data),
            Failure::Crash => deployment.servers().restart(master, rng.bool()),
            Failure::Hang => self.world.net.set_server_frozen(master, false),
            Failure::Partition => deployment.servers().set_isolated(master, false),
        }
    }

    async fn fail_sentinels_master(&self, sentinels: &Sentinels, failure: Failure, lag_ms: u64, rng: &mut Rng) {
        let old = sentinels.master();
        self.begin_failure(sentinels, old, failure, lag_ms).await;
        ms(rng.u64(100..2000)).await;
        if !matches!(failure, Failure::Restart { .. }) {
            let replica = rng.choice(sentinels.servers().replicas_of(old)).expect("the master has replicas");
            let mut order: Vec<ServerIndex> = SENTINELS.collect();
            rng.shuffle(&mut order);
            sentinels.set_down(old, true);
            sentinels.select(order[0], replica, false);
            ms(rng.u64(..150)).await;
            self.trace(|| format!("---- server {replica} is promoted"));
            sentinels.promote(replica);
            ms(rng.u64(..300)).await;
            sentinels.announce(order[0]);
            for sentinel in order[1..].iter().chain(&order[..1]) {
                ms(rng.u64(..300)).await;
                sentinels.switch(*sentinel);
            }
            sentinels.servers().replicas_of(old).into_iter().for_each(|other| sentinels.reconfigure(other));
            ms(draw_absence_ms(rng)).await;
        }
        self.end_failure(sentinels, old, failure, rng);
        sentinels.set_down(old, false);
        ms(rng.u64(..1000)).await;
        DATA_SERVERS.for_each(|server| sentinels.reconfigure(server));
    }

    /// A slot may move before the failure, during it, or after it: before the recovery, or during a guard.
    async fn fail_shard(&self, cluster: &Cluster, failure: Failure, lag_ms: u64, rng: &mut Rng) {
        let slot = SLOTS[rng.usize(..SLOTS.len())];
        let before = rng.u8(..10);
        let is_moved_afterwards = rng.u8(..3) == 0;
        // Under `failover.strict`, a failure within seconds of a slot's move may cause a guard.
        self.may_have_guard.update(|may| may || (self.is_strict && (before <= 2 || is_moved_afterwards)));
        match before {
            0 | 1 => self.move_slot(cluster, slot, rng).await,
            2 => return self.restart_master_during_move(cluster, slot, lag_ms, rng).await,
            _ => {}
        }
        let old = cluster.master(cluster.shard_of(slot));
        let has_replica = cluster.shard_of(slot) != SPARE_SHARD;
        let failure = if has_replica { failure } else { Failure::Restart { keeps_data: rng.bool() } };
        self.fail_cluster_master(cluster, old, failure, lag_ms, rng).await;
        if is_moved_afterwards {
            let delay_max_ms = [1, 1000, 5000][rng.usize(..3)];
            ms(rng.u64(..delay_max_ms)).await;
            self.move_slot(cluster, slot, rng).await;
        }
    }

    async fn fail_cluster_master(
        &self,
        cluster: &Cluster,
        old: ServerIndex,
        failure: Failure,
        lag_ms: u64,
        rng: &mut Rng,
    ) {
        self.begin_failure(cluster, old, failure, lag_ms).await;
        ms(rng.u64(100..2000)).await;
        if !matches!(failure, Failure::Restart { .. }) {
            let replica = cluster.servers().replicas_of(old)[0];
            cluster.mark_failed(old);
            ms(rng.u64(..600)).await;
            self.trace(|| format!("---- server {replica} is promoted"));
            cluster.promote(replica);
            ms(draw_absence_ms(rng)).await;
        }
        self.end_failure(cluster, old, failure, rng);
        cluster.rejoin(old);
        await_gossip(cluster).await;
    }

    async fn move_slot(&self, cluster: &Cluster, slot: usize, rng: &mut Rng) {
        let shard = self.begin_move(cluster, slot, rng).await;
        self.finish_move(cluster, slot, shard, rng).await;
    }

    async fn restart_master_during_move(&self, cluster: &Cluster, slot: usize, lag_ms: u64, rng: &mut Rng) {
        let shard = self.begin_move(cluster, slot, rng).await;
        let master = cluster.master(if rng.bool() { shard } else { cluster.shard_of(slot) });
        self.fail_cluster_master(cluster, master, Failure::Restart { keeps_data: false }, lag_ms, rng).await;
        ms(rng.u64(..5000)).await;
        self.finish_move(cluster, slot, shard, rng).await;
    }

    /// The master of `shard` restarts without its data while it imports `slot`.
    pub async fn restart_target_during_move(&self, cluster: &Cluster, slot: usize, shard: usize, rng: &mut Rng) {
        migrate_keys(cluster, slot, shard, rng).await;
        self.fail_cluster_master(cluster, cluster.master(shard), Failure::Restart { keeps_data: false }, 1200, rng)
            .await;
        ms(1500).await;
        self.finish_move(cluster, slot, shard, rng).await;
    }

    /// Returns the shard that imports the slot.
    async fn begin_move(&self, cluster: &Cluster, slot: usize, rng: &mut Rng) -> usize {
        self.has_moved_slot.set(true);
        let shard = (cluster.shard_of(slot) + rng.usize(1..SHARDS.end)) % SHARDS.end;
        let source = cluster.master(cluster.shard_of(slot));
        let target = cluster.master(shard);
        self.trace(|| format!("---- slot {slot} moves from server {source} to {target}"));
        migrate_keys(cluster, slot, shard, rng).await;
        shard
    }

    pub async fn finish_move(&self, cluster: &Cluster, slot: usize, shard: usize, rng: &mut Rng) {
        let source = cluster.master(cluster.shard_of(slot));
        migrate_keys(cluster, slot, shard, rng).await;
        cluster.claim(shard, slot);
        cluster.give_up(source, slot);
        self.trace(|| format!("---- slot {slot} has moved"));
        await_gossip(cluster).await;
    }
}

async fn migrate_keys(cluster: &Cluster, slot: usize, shard: usize, rng: &mut Rng) {
    let source = cluster.master(cluster.shard_of(slot));
    let target = cluster.master(shard);
    cluster.set_open(target, slot, Some(OpenSlot::Importing(source)));
    cluster.set_open(source, slot, Some(OpenSlot::Migrating(target)));
    while let Some(key) = rng.choice(cluster.keys(source, slot)) {
        cluster.migrate_key(source, target, &key);
        ms(rng.u64(..4)).await;
    }
}

fn draw_absence_ms(rng: &mut Rng) -> u64 {
    let absence_max_ms = if rng.u8(..3) == 0 { 8000 } else { 500 };
    rng.u64(..absence_max_ms)
}

async fn await_gossip(cluster: &Cluster) {
    while !cluster.is_settled(None) {
        ms(TICK_MS).await;
    }
}
