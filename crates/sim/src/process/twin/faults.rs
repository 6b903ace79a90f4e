//! The failovers and operations of a twin run. Every running node can reach each new master well within `failover.grace`.

use fastrand::Rng;

use super::Run;
use crate::process::failovers::await_recovery_step;
use crate::process::faults::{ms, stop_node};
use crate::process::node::Process;
use crate::process::plan::PRIVATE_PREFIX;
use crate::redis::server::{FormerMaster, Server, Snapshot, Succession};

/// For how long after a failover a node may be unable to reach the new master.
const ABSENCE_MAX_MS: u64 = 1500;
/// A new node has met its peers within this time, so that it inherits the ledger of the next one that stops.
const INTRODUCTION_MS: u64 = 1200;

/// How the master is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    /// A lagging replica is promoted.
    Crash,
    /// The same, while the master keeps serving the nodes that have not moved yet.
    Switchover,
    /// The master is promoted again, with older data.
    Failback,
    LosslessPromotion,
    LosslessRestart,
    EmptyRestart,
    /// A restart from the run's only backup.
    RestartFromBackup,
    /// The name moves to an empty server, and the master keeps running.
    MoveAway,
    /// The name moves back to that master.
    MoveBack,
}

/// Injects the faults of one run.
pub struct Faults<'a> {
    run: &'a Run,
    rng: Rng,
    backup: Option<Snapshot>,
    former_master: Option<FormerMaster>,
    /// A node that starts beside a former master cannot know that its peers have been elsewhere, so the name does not move back then.
    is_node_starting: bool,
}

impl<'a> Faults<'a> {
    pub fn new(run: &'a Run, seed: u64) -> Self {
        Faults { run, rng: Rng::with_seed(seed), backup: None, former_master: None, is_node_starting: false }
    }

    /// Replaces the master once or twice, perhaps after or while a node is replaced, and waits for the recovery.
    pub async fn fail_over(&mut self) {
        let run = self.run;
        let node_index = self.rng.usize(..self.run.node_count);
        ms(self.rng.u64(..1500)).await;
        let stale = self.snapshot();
        self.backup.get_or_insert_with(|| stale.clone());
        ms(self.rng.u64(..1500)).await;
        if self.rng.u8(..12) == 0 {
            run.flush().await;
        }
        let operation = if run.node_count > 1 { self.rng.u8(..6) } else { u8::MAX };
        self.is_node_starting = operation < 2;
        if operation < 3 {
            run.world.processes.borrow()[node_index].iter().for_each(Process::close_connections);
            stop_node(&run.world, node_index, true).await;
        }
        if operation == 0 {
            run.start_node(node_index, self.rng.bool());
            ms(self.rng.u64(..1500)).await;
        }
        let start_ms = self.rng.u64(..1000);
        let keeps_id = self.rng.bool();
        let start_meanwhile = async {
            if operation == 1 {
                ms(start_ms).await;
                run.start_node(node_index, keeps_id);
            }
        };
        tokio::join!(biased; self.replace_master_once_or_twice(stale), start_meanwhile);
        run.await_recovery().await;
        if operation == 2 {
            run.start_node(node_index, keeps_id);
            run.await_recovery().await;
        }
        if operation < 3 {
            ms(INTRODUCTION_MS).await;
        }
    }

    fn snapshot(&self) -> Snapshot {
        self.run.world.net.with_server(|server| server.snapshot())
    }

    async fn replace_master_once_or_twice(&mut self, stale: Snapshot) {
        self.replace_master(stale.clone()).await;
        if self.rng.u8(..5) == 0 {
            let promoted = self.snapshot();
            await_recovery_step(&self.run.world, &mut self.rng).await;
            let stale = if self.rng.bool() { promoted } else { stale };
            self.replace_master(stale).await;
        }
    }

    fn draw_replacement(&mut self) -> Replacement {
        match self.rng.u8(..12) {
            0..6 if self.former_master.is_some() && !self.is_node_starting => Replacement::MoveBack,
            0 | 1 => Replacement::Crash,
            2 | 3 => Replacement::Switchover,
            4 => Replacement::Failback,
            5 => Replacement::MoveAway,
            6 => Replacement::LosslessPromotion,
            7 => Replacement::LosslessRestart,
            8 | 9 => Replacement::EmptyRestart,
            _ => Replacement::RestartFromBackup,
        }
    }

    fn successor(&mut self, master: &Server, replacement: Replacement, stale: Snapshot) -> Server {
        let (data, succession) = match replacement {
            Replacement::Crash | Replacement::Switchover => (stale, Succession::Promotion),
            Replacement::Failback => (stale, Succession::Failback),
            Replacement::LosslessPromotion => (master.snapshot(), Succession::Promotion),
            Replacement::LosslessRestart => (master.snapshot(), Succession::Restart),
            Replacement::EmptyRestart => (Snapshot::default(), Succession::Restart),
            Replacement::RestartFromBackup => (self.backup.clone().unwrap_or_default(), Succession::Restart),
            Replacement::MoveAway => {
                self.former_master = Some(master.to_former_master());
                (Snapshot::default(), Succession::Restart)
            }
            Replacement::MoveBack => {
                return master.returning_successor(self.former_master.take().expect("the name has moved away"));
            }
        };
        master.successor(data, succession)
    }

    async fn replace_master(&mut self, stale: Snapshot) {
        let run = self.run;
        let replacement = self.draw_replacement();
        let net = &run.world.net;
        run.trace(|| format!("---- the master is replaced: {replacement:?}"));
        run.world.checker(|checker| checker.on_failover_begun(false));
        let successor = net.with_server(|master| self.successor(master, replacement, stale));
        net.begin_failover(successor, vec![PRIVATE_PREFIX.into()]);
        if replacement == Replacement::Switchover {
            run.two_masters_until_us.set(u64::MAX);
            for node_index in 0..run.node_count {
                net.move_to_successor(node_index, if self.rng.u8(..3) == 0 { 50 } else { 100 });
                ms(self.rng.u64(..ABSENCE_MAX_MS / run.node_count as u64)).await;
            }
            run.two_masters_until_us.set(net.with_server(|server| server.now_us()));
            return net.complete_failover();
        }
        // Otherwise the replies that the master has sent still arrive.
        if self.rng.bool() {
            net.cut_connections(None, 100);
        }
        net.complete_failover();
        let unanswered: Vec<usize> = (0..run.node_count).filter(|_| self.rng.u8(..4) == 0).collect();
        run.trace(|| format!("---- the connection attempts of {unanswered:?} get no answer"));
        unanswered.iter().for_each(|node_index| net.set_dropping_attempts(*node_index, true));
        if self.rng.bool() {
            net.set_refusing(true);
            ms(self.rng.u64(..1000)).await;
            net.set_refusing(false);
        }
        for node_index in &unanswered {
            ms(self.rng.u64(..ABSENCE_MAX_MS / unanswered.len() as u64)).await;
            net.set_dropping_attempts(*node_index, false);
        }
    }
}
