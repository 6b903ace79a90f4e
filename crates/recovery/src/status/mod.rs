//! The state that the parts of recovery share, and what they report to statistics, metrics and health.

mod guard;
mod missed_nodes;

pub use guard::RegistrationError;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_core::domain::{FastSet, LockKey, MonotonicTime};
use lockgate_core::recovery::{DueCheck, PEER_RETENTION_MS, UnprotectedCounts};
use lockgate_health::GuardProblems;
use lockgate_node::Node;
use lockgate_store::RegistryControl;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::StartWaits;
use lockgate_upstream::ordered_watch as watch;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::logic::{HeldLeases, ListedNodes, OpenedEpoch, Roster};
use crate::register::gate::RegisterGate;
use guard::GuardReport;
use missed_nodes::MissedNodes;

/// When the first round of an epoch began, in Unix seconds, and the lowest number that the epoch can have.
#[derive(Debug, Clone, Copy)]
pub struct EpochStart {
    pub at_s: u64,
    pub first_fence: u64,
}

/// How long checks are screened after one has found its key absent.
const SCREENING_MS: u64 = 60_000;
/// Beyond this number of waiting requests, a request to read all locks is still carried out, but gets no answer.
const WAITING_CHECKS_MAX: usize = 1024;
const TAKEN_OVER_NODES_MAX: usize = 256;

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

/// What one recovery has done.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoveryTotals {
    pub restored: u64,
    pub removed: u64,
    pub conflicts: u64,
    /// The recovery has failed to restore a `LOCK.*` hold that had not ended.
    pub has_lost_hold: bool,
}

/// The upstream tracks a key that was read until it changes, which an absent key may never do. So while locks end unseen by this node, a
/// key is inspected on an ordinary link first, and read on the watch link only if its lease still stands.
#[derive(Debug, Default)]
struct CheckScreening {
    until: MonotonicTime,
    waiting: Vec<DueCheck>,
    passed: Vec<DueCheck>,
}

pub type OnChecked = Box<dyn FnOnce() + Send>;

pub struct RecoveryState {
    node: Arc<Node>,
    leases: RegistryControl,
    grant_gate: Option<Arc<RegisterGate>>,
    counters: Mutex<RecoveryStatus>,
    pub guard: GuardReport,
    /// What each master refuses, by its address.
    refusals: Mutex<BTreeMap<String, String>>,
    /// The keys whose latest check was denied.
    denied_keys: Mutex<FastSet<LockKey>>,
    /// Changes when a peer has started a round, or a roster has lost this node.
    pub rounds_announced: watch::Sender<()>,
    keys_to_inspect: Mutex<Vec<LockKey>>,
    screening: Mutex<CheckScreening>,
    pub inspection_requested: Notify,
    /// What to do once all locks have been read again.
    waiting_checks: Mutex<Vec<OnChecked>>,
    pub full_check_requested: Notify,
    /// This node has taken over locks from another node.
    has_inherited_leases: AtomicBool,
    /// See [`Self::has_taken_over`]. The latest come first.
    taken_over_nodes: Mutex<VecDeque<String>>,
    /// Outside a cluster, the last epoch that this node has opened.
    last_epoch: Mutex<Option<OpenedEpoch>>,
    /// The first epoch that this node has opened, by the slot of its roster.
    first_epochs: Mutex<BTreeMap<Option<Slot>, EpochStart>>,
    leases_of_lost_nodes: Mutex<Vec<HeldLeases>>,
    missed_nodes: Mutex<MissedNodes>,
    /// Kept up to date only while this node cannot use the channels.
    listed_nodes: Mutex<ListedNodes>,
    /// Until then, a node that has missed a recovery takes this one's digests for complete if it returns.
    late_node_deadline: Mutex<MonotonicTime>,
    /// A server has stopped being a master. It may have had leases of this node even if the node never opened it, through a slot move.
    was_master_replaced: AtomicBool,
    /// The highest `Round::min_trusted_fence` of the epochs that this node has left. A new master may have lost it.
    min_trusted_fence: AtomicU64,
}

impl RecoveryState {
    pub(crate) fn new(node: Arc<Node>, leases: RegistryControl, grant_gate: Option<Arc<RegisterGate>>) -> Self {
        RecoveryState {
            node,
            leases,
            grant_gate,
            counters: Mutex::default(),
            guard: GuardReport::default(),
            refusals: Mutex::default(),
            denied_keys: Mutex::default(),
            rounds_announced: watch::Sender::default(),
            keys_to_inspect: Mutex::default(),
            screening: Mutex::default(),
            inspection_requested: Notify::new(),
            waiting_checks: Mutex::default(),
            full_check_requested: Notify::new(),
            has_inherited_leases: AtomicBool::new(false),
            taken_over_nodes: Mutex::default(),
            last_epoch: Mutex::default(),
            first_epochs: Mutex::default(),
            leases_of_lost_nodes: Mutex::default(),
            missed_nodes: Mutex::default(),
            listed_nodes: Mutex::default(),
            late_node_deadline: Mutex::default(),
            was_master_replaced: AtomicBool::new(false),
            min_trusted_fence: AtomicU64::new(0),
        }
    }

    /// Tells the lease registry whether other nodes exist, and whether any of them keeps leases.
    pub fn update_peer_flags(&self) {
        let expects_late_node = self.leases.now() < *self.late_node_deadline.lock();
        let roster = self.node.membership.roster();
        self.leases.set_knows_other_nodes(!roster.peers().is_empty());
        self.leases.set_has_peers(roster.has_lease_keepers() || expects_late_node);
    }

    /// Keeps the records that a peer would need, although no later round waits for the node that was silent.
    pub fn expect_late_node(&self) {
        *self.late_node_deadline.lock() = self.leases.now().plus_ms(PEER_RETENTION_MS);
        self.update_peer_flags();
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
        RecoveryStatus {
            recovering_masters: closed.len() as u64,
            protected_locks: (usage.leases - usage.copies) as u64,
            uncopied_locks: if is_uncopied { usage.long_leases as u64 } else { 0 },
            guard_left_ms: guard.map_or(0, |guard| guard.until.micros_since(leases.now()).div_ceil(1000)),
            registry_bytes: usage.bytes as u64,
            unprotected: usage.unprotected,
            refusal: self.refusals.lock().values().next().cloned(),
            denied_locks: self.denied_keys.lock().len() as u64,
            ..self.counters.lock().clone()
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

    pub fn missed_nodes(&self) -> MutexGuard<'_, MissedNodes> {
        self.missed_nodes.lock()
    }

    pub fn listed_nodes(&self) -> MutexGuard<'_, ListedNodes> {
        self.listed_nodes.lock()
    }

    pub fn count_restored(&self, restored: u64, conflicts: u64) {
        let mut counters = self.counters.lock();
        counters.restored += restored;
        counters.conflicts += conflicts;
    }

    pub fn count_recovery(&self, duration_us: u64) {
        let mut counters = self.counters.lock();
        counters.recoveries += 1;
        counters.recovery_us += duration_us;
    }

    /// Records what the master at `address` refuses, or that it refuses nothing. Returns whether that is news.
    pub fn set_refusal(&self, address: String, refusal: Option<String>) -> bool {
        let mut refusals = self.refusals.lock();
        match refusal {
            Some(refusal) => refusals.insert(address, refusal).is_none(),
            None => refusals.remove(&address).is_some(),
        }
    }

    /// Records whether the upstream has denied the check of these leases. A recovery could not write them either.
    pub fn set_denied(&self, checks: &[DueCheck], is_denied: bool) {
        let mut keys = self.denied_keys.lock();
        if is_denied {
            keys.extend(checks.iter().map(|check| check.key.clone()));
        } else if !keys.is_empty() {
            checks.iter().for_each(|check| _ = keys.remove(&check.key));
        }
    }

    pub fn forget_ended_denials(&self) {
        self.denied_keys.lock().retain(|key| self.leases.ledger(key).has_lease(key));
    }

    pub fn remember_trusted_fence(&self, min_fence: Option<u64>) {
        self.min_trusted_fence.fetch_max(min_fence.unwrap_or(0), Ordering::Relaxed);
    }

    pub fn min_trusted_fence(&self) -> u64 {
        self.min_trusted_fence.load(Ordering::Relaxed)
    }

    pub fn request_checks_of(&self, keys: impl IntoIterator<Item = LockKey>) {
        self.keys_to_inspect.lock().extend(keys);
        self.inspection_requested.notify_one();
    }

    pub fn inspection_count(&self) -> usize {
        self.keys_to_inspect.lock().len() + self.screening.lock().waiting.len()
    }

    pub fn take_inspections(&self) -> Vec<LockKey> {
        std::mem::take(&mut self.keys_to_inspect.lock())
    }

    pub fn on_leased_key_absent(&self, now: MonotonicTime) {
        self.screening.lock().until = now.plus_ms(SCREENING_MS);
    }

    /// Returns the checks to read on the watch link now: those that have passed the screening, and `due` unless it has to be screened.
    pub fn screen_checks(&self, mut due: Vec<DueCheck>, now: MonotonicTime) -> Vec<DueCheck> {
        let mut screening = self.screening.lock();
        if now < screening.until && !due.is_empty() {
            screening.waiting.append(&mut due);
            self.inspection_requested.notify_one();
        }
        due.append(&mut screening.passed);
        due
    }

    pub fn take_checks_to_screen(&self) -> Vec<DueCheck> {
        std::mem::take(&mut self.screening.lock().waiting)
    }

    /// Passes on those of `checks` whose leases have survived their inspection.
    pub fn finish_screening(&self, checks: Vec<DueCheck>) {
        let leases = &self.leases;
        let (held, ended): (Vec<_>, Vec<_>) =
            checks.into_iter().partition(|check| leases.ledger(&check.key).has_lock(&check.key));
        if !ended.is_empty() {
            self.on_leased_key_absent(leases.now());
        }
        if !held.is_empty() {
            self.screening.lock().passed.extend(held);
            leases.request_checks();
        }
    }

    /// Has all locks read again, because a database was flushed or swapped. `on_checked` runs afterwards.
    pub fn request_full_check(&self, on_checked: OnChecked) {
        self.raise_numbers();
        let mut waiting = self.waiting_checks.lock();
        if waiting.len() < WAITING_CHECKS_MAX {
            waiting.push(on_checked);
        }
        self.full_check_requested.notify_one();
    }

    pub fn take_waiting_checks(&self) -> Vec<OnChecked> {
        std::mem::take(&mut self.waiting_checks.lock())
    }

    /// Makes the next number of each counter start from the clock. After `SWAPDB`, a counter can be above all of this node's numbers and
    /// yet below a peer's.
    fn raise_numbers(&self) {
        let fences = self.node.store.fences();
        self.leases.numbers().raise_all(fences.upstream_now_us() + fences.failover_offset_us());
    }

    pub fn set_leases_of_lost_nodes(&self, leases: Vec<HeldLeases>) {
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

    pub fn mark_master_replaced(&self) {
        self.was_master_replaced.store(true, Ordering::Relaxed);
    }

    pub fn was_master_replaced(&self) -> bool {
        self.was_master_replaced.load(Ordering::Relaxed)
    }

    pub fn mark_leases_inherited(&self) {
        self.has_inherited_leases.store(true, Ordering::Relaxed);
    }

    pub fn has_inherited_leases(&self) -> bool {
        self.has_inherited_leases.load(Ordering::Relaxed)
    }

    pub fn mark_taken_over(&self, node: &str) {
        let mut nodes = self.taken_over_nodes.lock();
        nodes.retain(|known| known != node);
        nodes.truncate(TAKEN_OVER_NODES_MAX - 1);
        nodes.push_front(node.to_owned());
    }

    /// Whether `node`, a run's name in the rosters, has stopped in an orderly way, and this node has recorded all its leases on all
    /// masters. Never true for a crashed node, because its youngest leases are not indexed.
    pub fn has_taken_over(&self, node: &str) -> bool {
        self.taken_over_nodes.lock().iter().any(|known| known == node)
    }

    pub fn last_epoch(&self) -> Option<OpenedEpoch> {
        self.last_epoch.lock().clone()
    }

    pub fn first_epoch(&self, roster_slot: Option<Slot>) -> Option<EpochStart> {
        self.first_epochs.lock().get(&roster_slot).copied()
    }

    pub fn record_opened_epoch(&self, roster_slot: Option<Slot>, start: EpochStart) {
        let mut first_epochs = self.first_epochs.lock();
        let first = first_epochs.entry(roster_slot).or_insert(start);
        // The clock of a later master may be behind.
        first.at_s = first.at_s.min(start.at_s);
    }

    pub fn set_last_epoch(&self, roster_slot: Option<Slot>, roster: &Roster) {
        *self.last_epoch.lock() = roster.round().filter(|_| roster_slot.is_none()).map(|round| OpenedEpoch {
            name: round.epoch,
            first_fence: round.first_fence,
            first_round_at_s: roster.first_round_at_s(),
        });
    }
}
