//! The twin on Sentinel: its failovers, and the tests.

use std::rc::Rc;

use fastrand::Rng;

use super::availability::Disturbance;
use super::disturbances::{Aftermath, Cut, crash, restart, stall};
use super::{Deployed, run_deployed};
use crate::process::World;
use crate::process::faults::ms;
use crate::process::twin::keys::all_keys;
use crate::process::twin::{Run, Verdicts, check_seeds, replay_seed};
use crate::redis::address::{SINGLE_SERVER, ServerIndex};
use crate::redis::deployment::Deployment;
use crate::redis::deployment::sentinels::{DATA_SERVERS, SENTINELS, Sentinels};
use crate::redis::server::Server;

const DEFAULT_RUN_COUNT: u64 = 15;
const FAULTS_PER_RUN: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// A replica is promoted. The master restarts later as a master, and is then demoted.
    Crash { vanishes: bool },
    /// The same, and the promoted replica crashes too during its recovery.
    TwoCrashes,
    /// An operator asks for a failover. The old master serves until it is demoted.
    Switchover,
    /// Only the nodes reach the master, and a replica is promoted.
    Partition,
    /// The master hangs until after a replica was promoted.
    Hang,
    /// The master is back before the Sentinels act.
    Restart { keeps_data: bool },
    /// The master follows an empty server for some milliseconds, and is promoted again. No connection closes.
    FollowsEmptyServer,
}

#[derive(Debug, Clone, Copy)]
struct Fault {
    failure: Failure,
    /// For how long before the failure the replicas have received nothing.
    lag_ms: u64,
    /// A node reaches no Sentinel, from the start of the lag until this long after the failure.
    sentinel_cut: Option<Cut>,
    /// A node does not reach the old master from the start of the lag.
    old_master_cut: Option<Cut>,
    aftermath: Aftermath,
}

impl Fault {
    fn draw(run: &Run, rng: &mut Rng) -> Fault {
        let failure = match rng.u8(..12) {
            0..3 => Failure::Crash { vanishes: rng.u8(..3) == 0 },
            3 => Failure::TwoCrashes,
            4 | 5 => Failure::Switchover,
            6 => Failure::Partition,
            7 => Failure::Hang,
            8 | 9 => Failure::Restart { keeps_data: rng.u8(..4) == 0 },
            _ => Failure::FollowsEmptyServer,
        };
        let promotes = !matches!(failure, Failure::Restart { .. } | Failure::FollowsEmptyServer);
        let sentinel_cut = (rng.u8(..4) == 0).then(|| Cut::draw(run, 8000, rng));
        let old_master_cut = (promotes && rng.u8(..5) == 0).then(|| Cut::draw(run, 6000, rng));
        let aftermath = match Aftermath::draw(run, rng) {
            _ if matches!(failure, Failure::TwoCrashes | Failure::FollowsEmptyServer) => Aftermath::Nothing,
            // A node that learns of the master only by the Sentinels' next hello has no time to lose.
            Aftermath::Cut(_) if sentinel_cut.is_some() => Aftermath::Nothing,
            aftermath => aftermath,
        };
        Fault { failure, lag_ms: rng.u64(..1500), sentinel_cut, old_master_cut, aftermath }
    }
}

struct Faults<'a> {
    run: &'a Run,
    sentinels: &'a Sentinels,
}

impl Faults<'_> {
    async fn inject(&self, fault: Fault, rng: &mut Rng) {
        let run = self.run;
        let master = self.sentinels.master();
        run.deployed().record_fault(run, fault);
        run.deployed().availability.borrow_mut().begin(Disturbance::Everywhere);
        self.sentinels.servers().begin_lag(master);
        let cut_from_sentinels = async {
            let Some(cut) = fault.sentinel_cut else { return };
            SENTINELS.for_each(|sentinel| cut.begin(run, sentinel));
            ms(fault.lag_ms + cut.duration_ms).await;
            SENTINELS.for_each(|sentinel| run.world.net.set_unreachable(cut.node_index, sentinel, false));
        };
        let cut_from_master = async {
            if let Some(cut) = fault.old_master_cut {
                cut.apply(run, master).await;
            }
        };
        let fail = async {
            ms(fault.lag_ms).await;
            self.fail_master(fault, rng).await;
        };
        tokio::join!(biased; cut_from_sentinels, cut_from_master, fail);
        run.deployed().await_recovery(run, 0).await;
    }

    async fn fail_master(&self, Fault { failure, aftermath, .. }: Fault, rng: &mut Rng) {
        let run = self.run;
        let servers = self.sentinels.servers();
        let old = self.sentinels.master();
        match failure {
            Failure::FollowsEmptyServer => return self.follow_empty_server(rng).await,
            Failure::Restart { keeps_data } => {
                crash(run, old, false);
                ms(rng.u64(..1000)).await;
                restart(run, old, keeps_data);
                return aftermath.apply(run, old, rng.fork()).await;
            }
            Failure::Crash { vanishes } => crash(run, old, vanishes),
            Failure::TwoCrashes => crash(run, old, false),
            Failure::Partition => servers.set_isolated(old, true),
            Failure::Hang => run.world.net.set_server_frozen(old, true),
            Failure::Switchover => {}
        }
        let mut replicas = servers.replicas_of(old);
        rng.shuffle(&mut replicas);
        let mut failed = vec![old];
        let mut step_rng = rng.fork();
        let is_forced = failure == Failure::Switchover;
        self.fail_over(replicas[0], is_forced, aftermath, rng, async {
            if failure == Failure::TwoCrashes {
                run.deployed().await_recovery_step(replicas[0], &mut step_rng).await;
                crash(run, replicas[0], false);
                failed.push(replicas[0]);
            }
        })
        .await;
        if failure == Failure::TwoCrashes {
            self.fail_over(replicas[1], false, Aftermath::Nothing, rng, async {}).await;
        }
        let absence_max_ms = if rng.u8(..3) == 0 { 5000 } else { 500 };
        ms(rng.u64(..absence_max_ms)).await;
        for server in failed {
            match failure {
                Failure::Crash { .. } | Failure::TwoCrashes => restart(run, server, rng.bool()),
                Failure::Hang => run.world.net.set_server_frozen(server, false),
                _ => servers.set_isolated(server, false),
            }
            self.sentinels.set_down(server, false);
        }
        ms(rng.u64(..1000)).await;
        run.trace(|| "---- the old master is demoted".into());
        DATA_SERVERS.for_each(|server| self.sentinels.reconfigure(server));
    }

    /// Promotes `replica`, and lets all Sentinels learn of it. `meanwhile` starts with the promotion.
    async fn fail_over(
        &self,
        replica: ServerIndex,
        is_forced: bool,
        aftermath: Aftermath,
        rng: &mut Rng,
        meanwhile: impl Future<Output = ()>,
    ) {
        let run = self.run;
        let sentinels = self.sentinels;
        let old = self.sentinels.master();
        if !is_forced {
            ms(rng.u64(100..1500)).await;
            sentinels.set_down(old, true);
        }
        let mut order: Vec<ServerIndex> = SENTINELS.collect();
        rng.shuffle(&mut order);
        sentinels.select(order[0], replica, is_forced);
        ms(rng.u64(..150)).await;
        run.trace(|| format!("---- server {replica} is promoted"));
        sentinels.promote(replica);
        let aftermath = aftermath.apply(run, replica, rng.fork());
        let spread_news = async {
            ms(rng.u64(..300)).await;
            sentinels.announce(order[0]);
            for sentinel in order[1..].iter().chain(&order[..1]) {
                ms(rng.u64(..150)).await;
                sentinels.switch(*sentinel);
            }
            let others = sentinels.servers().replicas_of(old);
            others.into_iter().for_each(|other| sentinels.reconfigure(other));
        };
        tokio::join!(biased; aftermath, meanwhile, spread_news);
    }

    async fn follow_empty_server(&self, rng: &mut Rng) {
        let net = &self.run.world.net;
        let master = self.sentinels.master();
        let servers = self.sentinels.servers();
        let replicas = self.sentinels.servers().replicas_of(master);
        self.run.trace(|| format!("---- server {master} follows an empty server"));
        // The server at the single address is not used in this run.
        let empty = SINGLE_SERVER;
        servers.begin_lag(master);
        servers.follow(master, empty);
        servers.begin_lag(empty);
        net.peek(empty, |empty| net.with_server_at(master, |server| server.load_silently(empty)));
        let notice_ms = if rng.bool() { 0 } else { rng.u64(..100) };
        let invalidate = async {
            ms(notice_ms).await;
            net.with_server_at(master, Server::invalidate_all);
        };
        let promote = async {
            ms(rng.u64(1..20)).await;
            servers.promote(master);
            replicas.into_iter().for_each(|replica| servers.follow(replica, master));
        };
        tokio::join!(biased; invalidate, promote);
    }
}

async fn run(world: Rc<World>) -> Verdicts {
    let rng = &mut Rng::with_seed(world.seed ^ 0x5e27);
    let sentinels = Rc::new(Sentinels::new(world.net.clone()));
    let deployed = Deployed::new(&world.net, sentinels.clone(), vec![None]);
    let run = Run::new(world, all_keys(), Some(deployed), rng);
    run_deployed(run, rng, false, async move |run, rng| {
        let faults = Faults { run, sentinels: &sentinels };
        for _ in 0..FAULTS_PER_RUN {
            ms(rng.u64(200..1500)).await;
            if rng.u8(..8) == 0 {
                run.deployed().availability.borrow_mut().begin(Disturbance::Everywhere);
                stall(run, rng.usize(DATA_SERVERS.start..SENTINELS.end), rng.u64(..4500)).await;
            }
            faults.inject(Fault::draw(run, rng), rng).await;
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
fn lock_keys_equal_their_twins_after_each_failover() {
    check_seeds(DEFAULT_RUN_COUNT, "sentinel::replay", run);
}
