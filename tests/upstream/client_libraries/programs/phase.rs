//! What happens to the servers while the programs run.

use std::time::{Duration, Instant};

use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

use super::program::Program;

/// Longer than the default `links.hold`, so that the nodes give up the commands that wait.
const OUTAGE: Duration = Duration::from_secs(3);
/// Long enough for each program to call the slot while it is on both masters, and well below `links.hold`.
const OPEN_MOVE: Duration = Duration::from_millis(300);
/// Some clients look for another server only once a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(100);

/// In the order in which they happen. A broken connection can be noticed in a later phase, so the harmless phases come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// No server or node has seen a script or a lock.
    ColdStart,
    /// The slot of `{b}` goes to another master, and comes back.
    SlotMove,
    /// The master restarts with its data between two rounds, so that the nodes have no reason to close a connection.
    IdleRestart,
    /// The master restarts with its data while the programs work.
    Restart,
    /// The master is killed, and a replica is promoted. A master without replicas is down for as long as that would take.
    Failover,
}

impl Phase {
    pub fn all_on(topology: UpstreamKind) -> impl Iterator<Item = Self> {
        let all = [Self::ColdStart, Self::SlotMove, Self::IdleRestart, Self::Restart, Self::Failover];
        all.into_iter().filter(move |phase| *phase != Self::SlotMove || topology == UpstreamKind::Cluster)
    }

    /// Causes the fault, and waits until the programs work again. Returns a line for each one that does not.
    pub fn run(self, upstream: &mut Upstream, programs: &[Program]) -> Vec<String> {
        let started_at = Instant::now();
        programs.iter().for_each(|program| program.begin(self));
        match self {
            Self::ColdStart => {}
            Self::SlotMove => move_slot(upstream),
            Self::IdleRestart => {
                let _pauses: Vec<_> = programs.iter().map(Program::pause).collect();
                restart(upstream, Duration::ZERO);
            }
            Self::Restart => restart(upstream, Duration::ZERO),
            Self::Failover => fail_over(upstream),
        }
        let ended_at = Instant::now();
        let await_recovery = |program: &Program| program.await_good_round(ended_at, ended_at + RECOVERY_TIMEOUT).err();
        let failures = programs.iter().filter_map(await_recovery).collect();
        println!("{self:?} took {:.1?}, and the programs {:.1?} more", ended_at - started_at, ended_at.elapsed());
        failures
    }
}

fn move_slot(upstream: &Upstream) {
    let cluster = upstream.cluster();
    let home = upstream.master_index();
    let migration = cluster.begin_migration("{b}", home + 1);
    migration.migrate_keys();
    std::thread::sleep(OPEN_MOVE);
    migration.finish();
    cluster.move_slot("{b}", home, MoveKind::KeyByKey);
    assert_eq!(upstream.master().side_wire().run("CLUSTER SAVECONFIG").text(), "OK");
}

fn restart(upstream: &mut Upstream, downtime: Duration) {
    upstream.master_mut().shut_down();
    std::thread::sleep(downtime);
    upstream.master_mut().restart();
    if has_replicas(upstream) {
        upstream.repair();
    }
}

fn fail_over(upstream: &mut Upstream) {
    if !has_replicas(upstream) {
        return restart(upstream, OUTAGE);
    }
    upstream.fail(Failure::Crash);
    // A cluster client learns of the new master soonest from the old one.
    if upstream.kind() == UpstreamKind::Cluster {
        upstream.repair();
    }
}

fn has_replicas(upstream: &Upstream) -> bool {
    matches!(upstream.kind(), UpstreamKind::Sentinel | UpstreamKind::Cluster)
}
