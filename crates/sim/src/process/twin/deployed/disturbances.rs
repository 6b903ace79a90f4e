//! The faults that accompany a failover on either upstream. Each running node can reach each new master well within `failover.grace` of
//! the time in which that master answers.

use fastrand::Rng;

use super::journal;
use crate::process::faults::ms;
use crate::process::twin::Run;
use crate::redis::address::ServerIndex;
use crate::redis::replication::WriteRefusal;

/// For how long after a promotion a node may be unable to reach the new master.
const ABSENCE_MAX_MS: u64 = 1000;

/// A link between one node and one server is down for a while.
#[derive(Debug, Clone, Copy)]
pub struct Cut {
    pub node_index: usize,
    pub duration_ms: u64,
    /// Its connections are reset at once. Otherwise their data arrives afterwards.
    pub resets: bool,
}

/// What befalls a new master.
#[derive(Debug, Clone, Copy)]
pub enum Aftermath {
    Nothing,
    Cut(Cut),
    /// It stalls for this many ms at a step of the recovery.
    Stall(u64),
    /// It takes no writes for this many ms.
    Refusal(WriteRefusal, u64),
}

impl Cut {
    pub fn draw(run: &Run, duration_max_ms: u64, rng: &mut Rng) -> Cut {
        Cut { node_index: rng.usize(..run.node_count), duration_ms: rng.u64(..duration_max_ms), resets: rng.bool() }
    }

    pub fn begin(self, run: &Run, server: ServerIndex) {
        run.world.net.set_unreachable(self.node_index, server, true);
        if self.resets {
            run.world.net.cut_link(self.node_index, server);
        }
    }

    pub async fn apply(self, run: &Run, server: ServerIndex) {
        self.begin(run, server);
        ms(self.duration_ms).await;
        run.world.net.set_unreachable(self.node_index, server, false);
    }
}

impl Aftermath {
    pub fn draw(run: &Run, rng: &mut Rng) -> Aftermath {
        match rng.u8(..8) {
            0 | 1 => Aftermath::Cut(Cut::draw(run, ABSENCE_MAX_MS, rng)),
            2 => Aftermath::Stall(rng.u64(..2000)),
            3 => Aftermath::Stall(rng.u64(3000..5000)),
            4 => Aftermath::Refusal(draw_refusal(rng), rng.u64(..4500)),
            _ => Aftermath::Nothing,
        }
    }

    /// Poll it in the instant of the promotion.
    pub async fn apply(self, run: &Run, master: ServerIndex, mut rng: Rng) {
        match self {
            Aftermath::Nothing => {}
            Aftermath::Cut(cut) => cut.apply(run, master).await,
            Aftermath::Stall(duration_ms) => {
                run.deployed().await_recovery_step(master, &mut rng).await;
                stall(run, master, duration_ms).await;
            }
            Aftermath::Refusal(refusal, duration_ms) => {
                set_refusal(run, master, Some(refusal));
                ms(duration_ms).await;
                set_refusal(run, master, None);
            }
        }
    }
}

pub fn draw_refusal(rng: &mut Rng) -> WriteRefusal {
    if rng.bool() { WriteRefusal::OutOfMemory } else { WriteRefusal::NoReplicas }
}

pub fn set_refusal(run: &Run, server: ServerIndex, refusal: Option<WriteRefusal>) {
    run.trace(|| format!("---- server {server} refuses writes: {refusal:?}"));
    run.world.net.peek(server, |server| server.replication.refusal = refusal);
}

pub async fn stall(run: &Run, server: ServerIndex, duration_ms: u64) {
    run.trace(|| format!("---- server {server} stalls for {duration_ms} ms"));
    run.world.net.set_server_frozen(server, true);
    ms(duration_ms).await;
    run.world.net.set_server_frozen(server, false);
}

/// Crashes a server. If its machine `vanishes`, the nodes get no sign of that.
pub fn crash(run: &Run, server: ServerIndex, vanishes: bool) {
    run.trace(|| format!("---- server {server} crashes"));
    journal::observe_master(run, server);
    for node_index in (0..=run.node_count).filter(|_| vanishes) {
        run.world.net.set_unreachable(node_index, server, true);
    }
    run.deployed().deployment.servers().crash(server);
}

pub fn restart(run: &Run, server: ServerIndex, keeps_data: bool) {
    run.trace(|| format!("---- server {server} restarts, {} its data", if keeps_data { "with" } else { "without" }));
    for node_index in 0..=run.node_count {
        run.world.net.cut_link(node_index, server);
        run.world.net.set_unreachable(node_index, server, false);
    }
    run.deployed().deployment.servers().restart(server, keeps_data);
}
