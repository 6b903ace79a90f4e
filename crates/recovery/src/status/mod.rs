//! What recovery reports to statistics, metrics and health.

mod guard;

pub use guard::{Obstacle, RegistrationError};

use std::collections::BTreeMap;
use std::sync::Arc;

use lockgate_core::recovery::UnprotectedCounts;
use lockgate_health::GuardProblems;
use lockgate_node::Node;
use lockgate_store::RegistryControl;
use lockgate_upstream::epoch::StartWaits;
use parking_lot::Mutex;

use crate::checks::CheckRequests;
use crate::logic::HeldLeases;
use crate::register::gate::RegisterGate;
use guard::GuardReport;

/// A snapshot of this node's recovery state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryStatus {
    /// Leases that were restored or lengthened on a new master.
    pub restored: u64,
    /// Leases that could not be restored, because the key had another holder.
    pub conflicts: u64,
    /// Recoveries that this node has completed, and their total duration.
    pub recoveries: u64,
    pub recovery_us: u64,
    /// The masters on which lock commands are waiting for a recovery.
    pub recovering_masters: u64,
    /// The leases in this node's registry, without its copies of other nodes' leases.
    pub protected_locks: u64,
    /// The long leases that it has granted, while no peer has them too.
    pub uncopied_locks: u64,
    /// For how much longer a restart guard lasts, or 0.
    pub guard_left_ms: u64,
    /// The registry's size, which `failover.memory` limits.
    pub registry_bytes: u64,
    /// The locks that this node knows and cannot restore.
    pub unprotected: UnprotectedCounts,
    /// Set while the upstream refuses a command that recovery needs. The locks in the registry are then unprotected.
    pub refusal: Option<String>,
    /// The leases in the registry whose keys the URL's user may not access.
    pub denied_locks: u64,
}

/// What the rounds have reported. The counts are those of [`RecoveryStatus`].
#[derive(Default)]
struct RoundReports {
    restored: u64,
    conflicts: u64,
    recoveries: u64,
    recovery_us: u64,
    /// What each master refuses, by its address.
    refusals: BTreeMap<String, String>,
}

/// What the crates above can learn about this node's recoveries.
pub struct RecoveryState {
    node: Arc<Node>,
    leases: RegistryControl,
    grant_gate: Option<Arc<RegisterGate>>,
    checks: Arc<CheckRequests>,
    pub guard: GuardReport,
    reports: Mutex<RoundReports>,
    /// Apart from `reports`, because the observer of forwarded writes reads this.
    leases_of_lost_nodes: Mutex<Vec<HeldLeases>>,
}

impl RecoveryState {
    pub(crate) fn new(
        node: Arc<Node>,
        leases: RegistryControl,
        grant_gate: Option<Arc<RegisterGate>>,
        checks: Arc<CheckRequests>,
    ) -> Self {
        RecoveryState {
            node,
            leases,
            grant_gate,
            checks,
            guard: GuardReport::default(),
            reports: Mutex::default(),
            leases_of_lost_nodes: Mutex::default(),
        }
    }

    pub fn status(&self) -> RecoveryStatus {
        let leases = &self.leases;
        let Some(gate) = leases.gate() else { return RecoveryStatus::default() };
        let usage = leases.usage();
        let is_uncopied = self.grant_gate.is_some() && !leases.copies().has_complete_peer();
        let guard = self.grant_gate.as_ref().and_then(|gate| gate.read(|state| state.guard_status(gate.now())));
        let mut closed = gate.epochs();
        closed.retain(|epoch| !epoch.is_open() && !epoch.is_ending() && !gate.is_open_at(&epoch.address));
        closed.dedup_by(|one, other| one.address == other.address);
        let denied_locks = self.checks.denied_count() as u64;
        let reports = self.reports.lock();
        RecoveryStatus {
            restored: reports.restored,
            conflicts: reports.conflicts,
            recoveries: reports.recoveries,
            recovery_us: reports.recovery_us,
            recovering_masters: closed.len() as u64,
            protected_locks: (usage.leases - usage.copies) as u64,
            uncopied_locks: if is_uncopied { usage.long_leases as u64 } else { 0 },
            guard_left_ms: guard.map_or(0, |guard| guard.until.micros_since(leases.now()).div_ceil(1000)),
            registry_bytes: usage.bytes as u64,
            unprotected: usage.unprotected,
            refusal: reports.refusals.values().next().cloned(),
            denied_locks,
        }
    }

    /// The waits of a node that has just started; `None` without recovery.
    pub fn start_waits(&self) -> Option<&StartWaits> {
        self.leases.gate().map(|gate| &gate.start_waits)
    }

    /// `None` if this node keeps no register.
    pub fn guard_problems(&self) -> Option<GuardProblems> {
        Some(self.guard.problems(self.grant_gate.as_ref()?, &self.node))
    }

    pub(crate) fn count_restored(&self, restored: u64, conflicts: u64) {
        let mut reports = self.reports.lock();
        reports.restored += restored;
        reports.conflicts += conflicts;
    }

    pub(crate) fn count_recovery(&self, duration_us: u64) {
        let mut reports = self.reports.lock();
        reports.recoveries += 1;
        reports.recovery_us += duration_us;
    }

    /// Records what the master at `address` refuses, or that it refuses nothing. Returns whether that is news.
    pub(crate) fn set_refusal(&self, address: String, refusal: Option<String>) -> bool {
        let refusals = &mut self.reports.lock().refusals;
        match refusal {
            Some(refusal) => refusals.insert(address, refusal).is_none(),
            None => refusals.remove(&address).is_some(),
        }
    }

    pub(crate) fn set_leases_of_lost_nodes(&self, leases: Vec<HeldLeases>) {
        *self.leases_of_lost_nodes.lock() = leases;
    }

    /// An upper bound on the held locks of nodes that ended without passing them on.
    pub fn count_leases_of_lost_nodes(&self, now_unix_ms: u64) -> u64 {
        let leases = self.leases_of_lost_nodes.lock();
        leases
            .iter()
            .filter(|leases| leases.is_held_at(now_unix_ms))
            .fold(0, |sum, leases| sum.saturating_add(leases.count))
    }

    /// Whether a lock may be held that no running node knows.
    pub fn may_have_orphaned_locks(&self, now_unix_ms: u64) -> bool {
        self.count_leases_of_lost_nodes(now_unix_ms) > 0 || self.node.membership.roster().locks_lost_at().is_some()
    }
}
