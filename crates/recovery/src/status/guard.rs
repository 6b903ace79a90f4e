//! Reports to health and to the log why no `LOCK.*` lock is granted.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use lockgate_core::domain::MonotonicTime;
use lockgate_health::{GuardProblems, RestartGuard};
use lockgate_node::Node;
use lockgate_node::peers::run_name;
use parking_lot::Mutex;

use crate::register::gate::RegisterGate;

/// A peer that has run this long without registering does not have the setting.
const REGISTERS_WITHIN_MS: u64 = 10_000;

/// Why this node cannot be a grantor of a master.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    #[error(
        "does not show its failovers, as it denies INFO or has several shards; allow INFO, or turn failover.strict off"
    )]
    HiddenFailovers,
    #[error("refuses to list this node ({0})")]
    Refusal(String),
}

#[derive(Default)]
pub struct GuardReport {
    /// By the master's address.
    obstacles: Mutex<BTreeMap<String, RegistrationError>>,
    /// The end of the guard that was last logged.
    logged_until: Mutex<Option<MonotonicTime>>,
}

impl GuardReport {
    pub fn set_registration_error(&self, address: String, obstacle: Option<RegistrationError>) {
        let mut obstacles = self.obstacles.lock();
        match obstacle {
            Some(obstacle) if obstacles.get(&address) != Some(&obstacle) => {
                tracing::error!(master = %address, "failover.strict grants no LOCK.* lock, because the master {obstacle}");
                obstacles.insert(address, obstacle);
            }
            Some(_) => {}
            None => _ = obstacles.remove(&address),
        }
    }

    /// Logs the start and the end of a guard.
    pub fn report_guard(&self, gate: &RegisterGate) {
        let now = gate.now();
        let until = gate.read(|state| state.guard_status(now)).map(|guard| guard.until);
        match (std::mem::replace(&mut *self.logged_until.lock(), until), until) {
            (earlier, Some(until)) if earlier < Some(until) => tracing::warn!(
                wait_ms = until.micros_since(now) / 1000,
                "restart guard: no LOCK.* lock is granted, because a master may have lost locks that no running node knows; if no \
                 holder is left, run 'lockgate locks end-guard'"
            ),
            (Some(_), None) => tracing::info!("the restart guard has ended"),
            _ => {}
        }
    }

    /// Why this node can grant no `LOCK.*` lock at all on some master.
    pub fn hidden_failovers(&self) -> Option<String> {
        self.describe_error(|obstacle| *obstacle == RegistrationError::HiddenFailovers)
    }

    fn describe_error(&self, is_wanted: impl Fn(&RegistrationError) -> bool) -> Option<String> {
        let obstacles = self.obstacles.lock();
        let (address, obstacle) = obstacles.iter().find(|(_, obstacle)| is_wanted(obstacle))?;
        Some(format!("failover.strict grants no LOCK.* lock, because {address} {obstacle}"))
    }

    pub fn problems(&self, gate: &RegisterGate, node: &Node) -> GuardProblems {
        let now = gate.now();
        let now_unix_ms = node.clock.now_unix_ms();
        let mut peers = if node.settings.is_strict() { node.membership.peers_of_database() } else { Vec::new() };
        peers.retain(|(id, peer)| {
            let is_listed =
                || gate.read(|state| !state.has_register() || state.knows_strict_grantor(&run_name(id, peer.run_id)));
            peer.started_at_ms + REGISTERS_WITHIN_MS < now_unix_ms && !is_listed()
        });
        GuardProblems {
            obstacle: self.describe_error(|_| true),
            guard: gate.read(|state| state.guard_status(now)).map(|guard| RestartGuard {
                left_ms: guard.until.micros_since(now) / 1000,
                slot_count: gate.is_cluster().then(|| guard.slots.len()),
                until: humantime::format_rfc3339_seconds(
                    UNIX_EPOCH
                        + Duration::from_secs((now_unix_ms + guard.until.micros_since(now) / 1000).div_ceil(1000)),
                )
                .to_string(),
            }),
            unlisted_nodes: peers.into_iter().map(|(id, _)| id.to_string()).collect(),
        }
    }
}
