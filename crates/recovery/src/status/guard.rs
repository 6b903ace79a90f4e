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
    #[error("does not show its failovers, as it denies INFO or has several shards")]
    HiddenFailovers,
    #[error("refuses to list this node ({0})")]
    Refusal(String),
    #[error("cannot be reached on the connection for its list of nodes")]
    Unreachable,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub error: RegistrationError,
    /// This node grants there all the same.
    pub is_exempt: bool,
}

impl Obstacle {
    fn describe(&self, address: &str) -> String {
        let Obstacle { error, is_exempt } = self;
        match (is_exempt, error) {
            (true, _) => format!("no restart guard protects this node's locks, because {address} {error}"),
            (false, RegistrationError::HiddenFailovers) => {
                format!(
                    "failover.strict grants no LOCK.* lock, because {address} {error}; allow INFO, or turn failover.strict off"
                )
            }
            (false, _) => format!("no lease is granted or extended, because {address} {error}"),
        }
    }
}

#[derive(Default)]
pub struct GuardReport {
    /// By the master's address.
    obstacles: Mutex<BTreeMap<String, Obstacle>>,
    /// The end of the guard that was last logged.
    logged_until: Mutex<Option<MonotonicTime>>,
}

impl GuardReport {
    pub fn set_obstacle(&self, address: String, obstacle: Option<Obstacle>) {
        let mut obstacles = self.obstacles.lock();
        match obstacle {
            Some(obstacle) if obstacles.get(&address) != Some(&obstacle) => {
                // The cause of an exemption has a warning of its own, and so has an outage.
                if !obstacle.is_exempt && obstacle.error != RegistrationError::Unreachable {
                    tracing::error!("{}", obstacle.describe(&address));
                }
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
                "restart guard: no lock is granted, because a master may have lost locks that no running node knows; if no \
                 holder is left, run 'lockgate locks end-guard'"
            ),
            (Some(_), None) => tracing::info!("the restart guard has ended"),
            _ => {}
        }
    }

    /// Why this node can grant no `LOCK.*` lock at all on some master.
    pub fn hidden_failovers(&self) -> Option<String> {
        self.describe_error(|obstacle| !obstacle.is_exempt && obstacle.error == RegistrationError::HiddenFailovers)
    }

    fn describe_error(&self, is_wanted: impl Fn(&Obstacle) -> bool) -> Option<String> {
        let obstacles = self.obstacles.lock();
        let (address, obstacle) = obstacles.iter().find(|(_, obstacle)| is_wanted(obstacle))?;
        Some(obstacle.describe(address))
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
            obstacle: self.describe_error(|obstacle| !obstacle.is_exempt),
            is_strict: node.settings.is_strict(),
            exemption: self.describe_error(|obstacle| obstacle.is_exempt),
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
