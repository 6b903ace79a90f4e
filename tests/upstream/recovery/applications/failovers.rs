//! The failovers and reshardings that the applications go through.

use lockgate_testkit::Reply;
use lockgate_testkit::clusters::MoveKind;

use super::Traffic;
use crate::recovery::key_states::token;
use crate::recovery::slot_moves::{HEALTHY, run_on};
use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    EmptyRestart,
    /// A single server saves its data when it stops.
    LosslessRestart,
    /// The master is killed. A single server restarts from an older snapshot, or the servers elect a replica that has stalled.
    LossyCrash,
    /// The master is killed, and a replica that has stalled is promoted by a command.
    LossyReplacement,
    /// A replica that has stalled is promoted while the master still accepts writes.
    LossyTakeover,
    Planned,
}

impl Failover {
    /// Each kind is listed as often as it is to happen. Elections, and restarts in a cluster, are rare because they take seconds.
    fn mix_on(topology: UpstreamKind) -> Vec<Self> {
        if topology == UpstreamKind::OneServer {
            return vec![Self::LosslessRestart, Self::LossyCrash, Self::EmptyRestart];
        }
        let mut mix = vec![Self::Planned, Self::LossyCrash, Self::EmptyRestart];
        mix.extend([Self::LossyReplacement; 6]);
        mix.extend([Self::LossyTakeover; 3]);
        mix
    }

    pub fn is_lossy(self) -> bool {
        matches!(self, Self::LossyCrash | Self::LossyReplacement | Self::LossyTakeover)
    }

    fn run(self, upstream: &mut Upstream) {
        match self {
            Self::EmptyRestart => upstream.fail(Failure::EmptyRestart),
            Self::LosslessRestart => {
                upstream.master_mut().shut_down();
                upstream.fail(Failure::Crash);
            }
            Self::LossyCrash => upstream.fail(Failure::Crash),
            Self::LossyReplacement => {
                upstream.master_mut().kill();
                upstream.fail(Failure::Takeover);
            }
            Self::LossyTakeover => upstream.fail(Failure::Takeover),
            Self::Planned => upstream.fail(Failure::Planned),
        }
    }
}

/// The slot of the locks moves to a healthy shard and back to the one that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resharding {
    /// It returns just before the failover. A replica that has stalled gets none of its keys.
    BeforeFailover(MoveKind),
    /// It leaves the new master at once, whether or not the nodes have recovered that.
    AfterFailover(MoveKind),
}

impl Resharding {
    fn random() -> Self {
        let kind = if fastrand::bool() { MoveKind::KeyByKey } else { MoveKind::Atomic };
        if fastrand::bool() { Self::BeforeFailover(kind) } else { Self::AfterFailover(kind) }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub failover: Failover,
    pub resharding: Option<Resharding>,
}

impl Step {
    pub fn of(failover: Failover) -> Self {
        Self { failover, resharding: None }
    }

    pub fn with(self, resharding: Resharding) -> Self {
        Self { resharding: Some(resharding), ..self }
    }

    /// Returns `count` failovers in a random order. In a cluster, each has a resharding.
    pub fn random(topology: UpstreamKind, count: usize) -> Vec<Self> {
        let step =
            |failover| Self { failover, resharding: (topology == UpstreamKind::Cluster).then(Resharding::random) };
        let mut steps: Vec<Self> = Failover::mix_on(topology).into_iter().cycle().take(count).map(step).collect();
        fastrand::shuffle(&mut steps);
        steps
    }

    pub(super) fn run(self, deployment: &mut Deployment, traffic: &Traffic) {
        // These are in another slot of the shard that fails.
        let [kept, lost] = [(); 2].map(|()| format!("session:{{f}}:{}", fastrand::u64(..)));
        let store = |deployment: &Deployment, session: &str| {
            deployment.client(0).run(&format!("SET {session} {} NX PX {LONG_MS}", token(0)));
        };
        if let Some(Resharding::BeforeFailover(kind)) = self.resharding {
            move_locks(deployment, HEALTHY, kind);
        }
        if self.failover.is_lossy() {
            store(deployment, &kept);
            deployment.upstream.stop_replication();
            store(deployment, &lost);
        }
        traffic.rebalance();
        traffic.await_progress();
        if let Some(Resharding::BeforeFailover(kind)) = self.resharding {
            move_locks(deployment, deployment.upstream.master_index(), kind);
        }
        self.failover.run(&mut deployment.upstream);
        if let Some(Resharding::AfterFailover(kind)) = self.resharding {
            // A replica can replace a master that restarts slowly.
            let cluster = deployment.upstream.cluster();
            cluster.await_owner_known(&key(""), 0..cluster.servers.len());
            move_locks(deployment, HEALTHY, kind);
        }
        deployment.upstream.repair();
        if let Some(Resharding::AfterFailover(kind)) = self.resharding {
            traffic.await_progress();
            move_locks(deployment, deployment.upstream.master_index(), kind);
        }
        (0..2).for_each(|node| _ = deployment.await_grants(node));
        traffic.await_progress();
        if self.failover.is_lossy() {
            let sessions = deployment.client(1).run(&format!("MGET {kept} {lost}"));
            assert_eq!(sessions.items(), [Reply::bulk(token(0)), Reply::Nil], "data is neither deleted nor restored");
        }
    }
}

fn move_locks(deployment: &Deployment, to: usize, kind: MoveKind) {
    deployment.upstream.cluster().move_slot(&key(""), to, kind);
    run_on(deployment, to, "CLUSTER SAVECONFIG");
}
