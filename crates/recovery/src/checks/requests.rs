//! Passes keys between the watch link, which learns that they may have changed, and the task that reads them under new numbers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{FastMap, FastSet, LockKey, MonotonicTime};
use lockgate_core::recovery::DueCheck;
use lockgate_node::Node;
use lockgate_store::RegistryControl;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// How long checks are screened after one has found its key absent.
const SCREENING_MS: u64 = 60_000;
/// Beyond this number of waiting requests, a request to read all locks is still carried out, but gets no answer.
const WAITING_CHECKS_MAX: usize = 1024;

/// The upstream tracks a key that was read until it changes, which an absent key may never do. So while locks end unseen by this node, a
/// key is inspected on an ordinary link first, and read on the watch link only if its lease still stands.
#[derive(Debug, Default)]
struct CheckScreening {
    until: MonotonicTime,
    waiting: Vec<DueCheck>,
    passed: Vec<DueCheck>,
}

pub type OnChecked = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Pending {
    keys_to_inspect: Vec<LockKey>,
    /// For each lock, the hold keys that may have been cut short.
    groups_to_compare: FastMap<LockKey, FastSet<LockKey>>,
    screening: CheckScreening,
    /// What to do once all locks have been read again.
    waiting_checks: Vec<OnChecked>,
}

pub struct CheckRequests {
    node: Arc<Node>,
    leases: RegistryControl,
    /// A caller may hold a ledger's mutex, so no other mutex is taken under this one.
    pending: Mutex<Pending>,
    /// The keys whose latest check was denied. They are apart from `pending`, because a ledger's mutex is taken under this one.
    denied_keys: Mutex<FastSet<LockKey>>,
    /// This node has taken over locks from another node.
    has_inherited_leases: AtomicBool,
    pub inspection_requested: Notify,
    pub full_check_requested: Notify,
}

impl CheckRequests {
    pub fn new(node: Arc<Node>, leases: RegistryControl) -> Self {
        CheckRequests {
            node,
            leases,
            pending: Mutex::default(),
            denied_keys: Mutex::default(),
            has_inherited_leases: AtomicBool::new(false),
            inspection_requested: Notify::new(),
            full_check_requested: Notify::new(),
        }
    }

    pub fn denied_count(&self) -> usize {
        self.denied_keys.lock().len()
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

    pub fn request_checks_of(&self, keys: impl IntoIterator<Item = LockKey>) {
        self.pending.lock().keys_to_inspect.extend(keys);
        self.inspection_requested.notify_one();
    }

    /// Has the group of `lock` read once, and then only those of `hold_keys` that differ from their leases.
    pub fn request_comparison(&self, lock: LockKey, hold_keys: FastSet<LockKey>) {
        if !hold_keys.is_empty() {
            self.pending.lock().groups_to_compare.entry(lock).or_default().extend(hold_keys);
            self.inspection_requested.notify_one();
        }
    }

    pub fn take_comparisons(&self) -> FastMap<LockKey, FastSet<LockKey>> {
        std::mem::take(&mut self.pending.lock().groups_to_compare)
    }

    pub fn inspection_count(&self) -> usize {
        let pending = self.pending.lock();
        pending.keys_to_inspect.len() + pending.screening.waiting.len()
    }

    pub fn take_inspections(&self) -> Vec<LockKey> {
        std::mem::take(&mut self.pending.lock().keys_to_inspect)
    }

    pub fn on_leased_key_absent(&self, now: MonotonicTime) {
        self.pending.lock().screening.until = now.plus_ms(SCREENING_MS);
    }

    /// Returns the checks to read on the watch link now: those that have passed the screening, and `due` unless it has to be screened.
    pub fn screen_checks(&self, mut due: Vec<DueCheck>, now: MonotonicTime) -> Vec<DueCheck> {
        let screening = &mut self.pending.lock().screening;
        if now < screening.until && !due.is_empty() {
            screening.waiting.append(&mut due);
            self.inspection_requested.notify_one();
        }
        due.append(&mut screening.passed);
        due
    }

    pub fn take_checks_to_screen(&self) -> Vec<DueCheck> {
        std::mem::take(&mut self.pending.lock().screening.waiting)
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
            self.pending.lock().screening.passed.extend(held);
            leases.request_checks();
        }
    }

    /// Has all locks read again, because a database was flushed or swapped. `on_checked` runs afterwards.
    pub fn request_full_check(&self, on_checked: OnChecked) {
        self.raise_numbers();
        let waiting = &mut self.pending.lock().waiting_checks;
        if waiting.len() < WAITING_CHECKS_MAX {
            waiting.push(on_checked);
        }
        self.full_check_requested.notify_one();
    }

    pub fn take_waiting_checks(&self) -> Vec<OnChecked> {
        std::mem::take(&mut self.pending.lock().waiting_checks)
    }

    /// Makes the next number of each counter start from the clock. After `SWAPDB`, a counter can be above all of this node's numbers and
    /// yet below a peer's.
    fn raise_numbers(&self) {
        let fences = self.node.store.fences();
        self.leases.numbers().raise_all(fences.upstream_now_us() + fences.failover_offset_us());
    }

    pub fn mark_leases_inherited(&self) {
        self.has_inherited_leases.store(true, Ordering::Relaxed);
    }

    pub fn has_inherited_leases(&self) -> bool {
        self.has_inherited_leases.load(Ordering::Relaxed)
    }
}
