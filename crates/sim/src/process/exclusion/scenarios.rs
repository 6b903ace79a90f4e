//! The two kinds of run: any faults together, and those that must cause no guard.

use std::time::Duration;

use fastrand::Rng;

use super::nodes::{Fault, NODES_MAX};
use super::{FAILURE_GAP_MS, Run};
use crate::process::faults::ms;

const FAULTS_PER_RUN: usize = 3;
/// Without a guard, every node grants again within this time.
pub const UNGUARDED_TIMEOUT: Duration = Duration::from_secs(6);
const RECOVERY_END_MS: u64 = 2000;

impl Run {
    /// After the last fault, every node grants again within a guard and the waits for silent nodes.
    pub fn recovery_timeout(&self) -> Duration {
        Duration::from_millis(self.guard_max_ms() + 20_000)
    }

    /// Any faults of nodes, around a failure of a master.
    pub async fn inject_double_failures(&self, rng: &mut Rng) {
        for _ in 0..FAULTS_PER_RUN {
            let mut node_rng = rng.fork();
            let failure_at_ms = rng.u64(..8000);
            let of_servers = async {
                ms(failure_at_ms.saturating_sub(2000)).await;
                self.fail_master(failure_at_ms.min(2000), rng).await;
                if rng.u8(..4) == 0 {
                    self.fail_master(rng.u64(..6000), rng).await;
                }
            };
            tokio::join!(biased; self.disturb_nodes(failure_at_ms, &mut node_rng), of_servers);
            if self.running_nodes().is_empty() {
                self.start_node(rng.usize(..NODES_MAX), rng.bool());
            }
            self.change_limit(rng).await;
            match rng.u8(..3) {
                0 => ms(rng.u64(..self.short_ttl_max_ms)).await,
                _ => self.await_grants(self.recovery_timeout()).await,
            }
        }
        self.await_grants(self.recovery_timeout()).await;
    }

    /// Operations and failures of which none may cause a guard.
    pub async fn inject_harmless_failures(&self, rng: &mut Rng) {
        // Under `failover.strict`, the first guards of the masters end at different times.
        ms(if self.is_strict { FAILURE_GAP_MS } else { 0 }).await;
        self.may_have_guard.set(false);
        for _ in 0..FAULTS_PER_RUN {
            self.operate(rng).await;
            self.await_grants(UNGUARDED_TIMEOUT).await;
            let running = self.running_nodes();
            let lag_ms = rng.u64(..1500);
            // By default, a node may fail with the master if it is idle, or the only one. Then it is replaced.
            let doomed = match self.idle_node.get() {
                _ if self.is_strict || rng.bool() => None,
                None => running.first().copied().filter(|_| running.len() == 1),
                idle => idle,
            };
            let mut node_rng = rng.fork();
            let of_node = async {
                let node_index = doomed?;
                // The probes are leases too.
                ms(FAILURE_GAP_MS + lag_ms).await;
                self.apply(
                    node_index,
                    if node_rng.bool() || running.len() == 1 { Fault::Kill } else { Fault::Stop },
                    &mut node_rng,
                )
                .await;
                Some(node_index)
            };
            let of_servers = async {
                ms(doomed.map_or(0, |_| FAILURE_GAP_MS)).await;
                self.fail_master(lag_ms, rng).await;
            };
            if let (Some(node_index), ()) = tokio::join!(biased; of_node, of_servers) {
                ms(FAILURE_GAP_MS).await;
                self.start_node(node_index, rng.bool());
                ms(FAILURE_GAP_MS).await;
            }
            if self.may_have_guard.get() {
                self.await_grants(self.recovery_timeout()).await;
                ms(self.guard_max_ms()).await;
                self.may_have_guard.set(false);
            }
            self.await_grants(UNGUARDED_TIMEOUT).await;
            // A node that stops in the middle of a recovery is a second failure.
            ms(RECOVERY_END_MS).await;
        }
    }

    async fn operate(&self, rng: &mut Rng) {
        let running = self.running_nodes();
        match rng.u8(..8) {
            // A crash, after which all leases of that node end.
            0 => {
                ms(FAILURE_GAP_MS).await;
                self.apply(running[0], Fault::Kill, rng).await;
                self.start_node(running[0], running.len() == 1 || rng.bool());
                ms(self.guard_max_ms() + 2 * FAILURE_GAP_MS).await;
            }
            // A node is away, and returns.
            1 | 2 if running.len() > 1 => {
                let duration_ms = rng.u64(1..15_000);
                let cut = Fault::CutOff { duration_ms, is_partial: false, resets: true };
                self.apply(running[0], if rng.bool() { Fault::Pause(duration_ms) } else { cut }, rng).await;
                ms(FAILURE_GAP_MS).await;
            }
            3 => self.change_limit(rng).await,
            4..7 => {
                let mut move_rng = rng.fork();
                tokio::join!(biased; self.update_nodes(rng), self.reshard(running.len() > 1, &mut move_rng));
            }
            _ => {}
        }
    }

    async fn update_nodes(&self, rng: &mut Rng) {
        for node_index in self.running_nodes() {
            self.apply(node_index, Fault::Stop, rng).await;
            ms(rng.u64(..1000)).await;
            self.start_node(node_index, rng.bool());
            self.await_grants(UNGUARDED_TIMEOUT).await;
            ms(rng.u64(1500..3000)).await;
        }
    }
}
