//! The kinds of run: any faults together, also after a fault of the first messages, and those that must cause no guard.

use std::time::Duration;

use fastrand::Rng;

use super::messages::MessageFault;
use super::nodes::{Fault, NODES_MAX, RECONNECT_US};
use super::{FAILURE_GAP_MS, Run};
use crate::process::faults::ms;

const FAULTS_PER_RUN: usize = 3;
/// Without a guard, every node grants again within this time.
pub const UNGUARDED_TIMEOUT: Duration = Duration::from_secs(6);
/// A failover this long after the crash of a node needs no guard, if the replica was in sync.
const MARKER_DELAY_MS: u64 = 5000;
const RECOVERY_END_MS: u64 = 2000;

impl Run {
    /// After the last fault, every node grants again within a guard and the waits for silent nodes.
    pub fn recovery_timeout(&self) -> Duration {
        Duration::from_millis(self.guard_max_ms() + 20_000)
    }

    /// The last node misses messages or connections while the first one begins to grant. That one later fails with the master.
    pub async fn disturb_first_grants(&self, rng: &mut Rng) {
        let running = self.running_nodes();
        let last = running[running.len() - 1];
        let fault = MessageFault::draw(rng);
        if fault == MessageFault::ClientLimit {
            running.iter().for_each(|node_index| self.set_message_fault(*node_index, fault, true));
        } else {
            self.disturb_messages(last, fault, rng.u64(600..2500)).await;
        }
        ms(RECONNECT_US / 1000 + rng.u64(2000..6000)).await;
        let lag_ms = rng.u64(..2000);
        let mut node_rng = rng.fork();
        let of_node = async {
            ms(lag_ms).await;
            let pause = Fault::Pause(node_rng.u64(8000..20_000));
            running.iter().for_each(|node_index| self.set_message_fault(*node_index, fault, false));
            self.apply(running[0], if node_rng.bool() { Fault::Kill } else { pause }, &mut node_rng).await;
        };
        tokio::join!(biased; of_node, self.fail_master(lag_ms, rng));
        ms(FAILURE_GAP_MS).await;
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
        match rng.u8(..10) {
            // A crash, after which all leases of that node end.
            0 | 8 | 9 => {
                ms(FAILURE_GAP_MS).await;
                self.apply(running[0], Fault::Kill, rng).await;
                self.start_node(running[0], running.len() == 1 || rng.bool());
                // The replica has every write of that node. `failover.strict` takes longer to give a node up.
                if !self.is_strict && running.len() > 1 {
                    ms(MARKER_DELAY_MS).await;
                    self.promote_replica(rng.u64(..1500), rng).await;
                    self.await_grants(UNGUARDED_TIMEOUT).await;
                }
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
            4..=6 => {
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
