//! The ledgers of all keys, shared by the workers. A record enters only from an epoch that this node has not left.

mod control;

pub use control::RegistryControl;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::Result;
use crate::ledger_time::ledger_time;
use crate::permits::{CopyProgress, GrantGate};
use crate::permits::{NoPermit, PERMIT_TIMEOUT};
use crate::recovery::HighestNumbers;
use crate::roster_database::RosterDatabase;
use lockgate_core::domain::{Db, FastSet, Fence, LockKey, MonotonicTime};
use lockgate_core::recovery::{
    GrantStop, KeyPolicy, KeyState, KnownLock, Ledger, LedgerUsage, Origin, Record, RecordRules, Release, UNNUMBERED,
};
use lockgate_core::value::LockValue;
use lockgate_upstream::call::CallError;
use lockgate_upstream::epoch::{EpochGate, WriteEpoch};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

/// Enough shards that workers rarely contend, and that a recovery copies only a small part of the leases at a time.
const LEDGER_SHARDS: usize = 32;
/// Each shard gets at least this much memory, so a very small limit has fewer shards.
const SHARD_BYTES_MIN: u64 = 1 << 20;

/// Whether a request has got a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Numbering {
    Number(u64),
    /// It has changed no lock.
    Unchanged,
    /// It has none, but its key was read and recorded afterwards.
    Read,
    Failed,
}

impl Numbering {
    /// Parses the first element of the reply of `lua/numbered.lua`.
    #[inline]
    pub fn from_reply(number: u64) -> Numbering {
        match number {
            0 => Numbering::Unchanged,
            UNNUMBERED => Numbering::Failed,
            number => Numbering::Number(number),
        }
    }
}

/// Where and in which order a request ran.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// `None` without recovery.
    pub(crate) epoch: Option<WriteEpoch>,
    pub(crate) numbering: Numbering,
    /// The index of the call in its batch.
    pub(crate) position: u8,
    pub(crate) replied_at: MonotonicTime,
}

/// Lock calls record their effects here, and any feature can look a lock up. The ledgers themselves, the gates and the state that recovery
/// maintains are reached only through the [`RegistryControl`]. The default registry keeps nothing.
#[derive(Debug)]
pub struct LeaseRegistry {
    gate: Option<Arc<EpochGate>>,
    grant_gate: OnceLock<Arc<GrantGate>>,
    copies: CopyProgress,
    roster_db: Arc<RosterDatabase>,
    ledgers: Box<[Mutex<Ledger>]>,
    rules: RecordRules,
    numbers: HighestNumbers,
    started_at: Instant,
    /// The lease that is assumed for a hold that another node has granted.
    lease_max_ms: AtomicU64,
    has_peers: AtomicBool,
    knows_other_nodes: AtomicBool,
    is_check_due: AtomicBool,
    check_requested: Notify,
    is_count_due: AtomicBool,
    count_requested: Notify,
}

impl Default for LeaseRegistry {
    fn default() -> Self {
        let without_room = LeaseRegistry::new(0, 0, RecordRules::default());
        LeaseRegistry { gate: None, ..without_room }
    }
}

impl LeaseRegistry {
    pub fn new(bytes_max: u64, lease_max_ms: u64, rules: RecordRules) -> LeaseRegistry {
        let shards = usize::try_from(bytes_max / SHARD_BYTES_MIN).unwrap_or(usize::MAX).clamp(1, LEDGER_SHARDS);
        let shards = 1 << shards.ilog2();
        let shard_bytes = usize::try_from(bytes_max).unwrap_or(usize::MAX) / shards;
        LeaseRegistry {
            gate: Some(Arc::default()),
            grant_gate: OnceLock::new(),
            copies: CopyProgress::default(),
            roster_db: Arc::default(),
            ledgers: (0..shards).map(|_| Mutex::new(Ledger::new(shard_bytes, rules.clone()))).collect(),
            rules,
            numbers: HighestNumbers::default(),
            started_at: Instant::now(),
            lease_max_ms: AtomicU64::new(lease_max_ms),
            has_peers: AtomicBool::new(false),
            knows_other_nodes: AtomicBool::new(false),
            is_check_due: AtomicBool::new(false),
            check_requested: Notify::new(),
            is_count_due: AtomicBool::new(false),
            count_requested: Notify::new(),
        }
    }

    #[must_use]
    pub fn with_url_db(self, db: Db) -> LeaseRegistry {
        LeaseRegistry { roster_db: Arc::new(RosterDatabase::new(db)), ..self }
    }

    /// The assumed lease never falls, because a hold that was granted under a higher limit may still exist.
    pub fn raise_lease_max(&self, lease_max_ms: u64) {
        self.lease_max_ms.fetch_max(lease_max_ms, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn lease_max_ms(&self) -> u64 {
        self.lease_max_ms.load(Ordering::Relaxed)
    }

    pub fn roster_db(&self) -> &Arc<RosterDatabase> {
        &self.roster_db
    }

    #[inline]
    pub(crate) fn grant_gate(&self) -> Option<&GrantGate> {
        self.grant_gate.get().map(Arc::as_ref)
    }

    /// This node's bound in the registers, or 0 if it keeps none.
    pub fn bound_ms(&self) -> u64 {
        self.grant_gate().map_or(0, GrantGate::bound_ms)
    }

    #[inline]
    pub(crate) fn copies(&self) -> &CopyProgress {
        &self.copies
    }

    /// Why no new `LOCK.*` hold of `key` is granted at present.
    #[inline]
    pub fn grant_stop(&self, key: &LockKey) -> Option<GrantStop> {
        self.grant_gate()?.grant_stop(key)
    }

    /// Acts as an operator who ends each restart guard as soon as it begins.
    #[cfg(feature = "testing")]
    pub fn end_guards_at_once(&self) {
        self.grant_gate().inspect(|gate| gate.ends_guards_at_once.store(true, Ordering::Relaxed));
    }

    /// Whether a [`GrantStop`] covers `key`, or a restart guard may be about to.
    #[inline]
    pub fn may_be_guarded(&self, key: &LockKey) -> bool {
        // In this order, because the guard is there before the decision ends.
        self.grant_gate().is_some_and(|gate| gate.is_guard_undecided(key.lock_name())) || self.grant_stop(key).is_some()
    }

    /// The restart guard that stops the attempts of libraries on `key`.
    #[inline]
    pub fn library_guard(&self, key: &LockKey) -> Option<GrantStop> {
        self.grant_gate()?.library_stop(key).filter(|_| self.policy_of(key).is_guarded())
    }

    /// Like [`Self::may_be_guarded`], for a library's lock.
    #[inline]
    pub fn may_guard_library_lock(&self, key: &LockKey) -> bool {
        let is_undecided = self.grant_gate().is_some_and(|gate| gate.is_guard_undecided(key.lock_name()));
        (is_undecided && self.policy_of(key).is_guarded()) || self.library_guard(key).is_some()
    }

    /// Waits until [`Self::library_guard`] can be relied on after a recovery.
    pub async fn wait_for_library_guard(&self, key: &LockKey) -> std::result::Result<(), NoPermit> {
        let Some(gate) = self.grant_gate().filter(|_| self.policy_of(key).is_guarded()) else { return Ok(()) };
        let decided = tokio::time::timeout(PERMIT_TIMEOUT, gate.wait_for_guard_decision(key.lock_name()));
        decided.await.map_err(|_| NoPermit::NoGrantor)
    }

    #[inline]
    pub(crate) fn policy_of(&self, key: &LockKey) -> KeyPolicy {
        (self.rules.policy_of)(key.lock_name())
    }

    pub(crate) fn is_set_lock(&self, key: &LockKey) -> bool {
        (self.rules.policy_of)(&key.name).is_set_lock
    }

    #[inline]
    pub(crate) fn numbers(&self) -> &HighestNumbers {
        &self.numbers
    }

    /// The gate that lock scripts must pass; `None` without recovery.
    #[inline]
    pub(crate) fn gate(&self) -> Option<&Arc<EpochGate>> {
        self.gate.as_ref()
    }

    /// Whether this node records its locks, so that a recovery can restore them.
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.gate.is_some()
    }

    /// How many epochs this node has left; `None` without recovery.
    pub fn left_epoch_count(&self) -> Option<u64> {
        self.gate.as_ref().map(|gate| gate.left_count())
    }

    /// Whether this node has been asked for a lock, and so takes part in recoveries.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_active())
    }

    /// Whether this node has just started, and may have to wait for earlier nodes.
    pub fn is_starting(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| !gate.start_waits.is_over())
    }

    /// Whether other nodes keep leases, or one that has missed a recovery may return with some.
    #[inline]
    pub fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::Relaxed)
    }

    /// Whether another node can have granted a lock. Without recovery, nodes do not say whether they have.
    #[inline]
    pub fn may_peers_have_locks(&self) -> bool {
        self.has_peers() || (self.gate.is_none() && self.knows_other_nodes.load(Ordering::Relaxed))
    }

    /// Asks the watch link to take the checks that are due.
    pub(crate) fn request_checks(&self) {
        self.is_check_due.store(true, Ordering::SeqCst);
        self.check_requested.notify_one();
    }

    /// Schedules a read of `key`, whose change could not be observed.
    pub fn request_check(&self, key: &LockKey) {
        if self.ledger(key).on_key_changed(key) {
            self.request_checks();
        }
    }

    /// Asks for the number of leases to be stored on the masters.
    #[inline]
    pub(crate) fn request_lease_count(&self) {
        if !self.is_count_due.load(Ordering::Relaxed) && !self.is_count_due.swap(true, Ordering::AcqRel) {
            self.count_requested.notify_one();
        }
    }

    /// The time on the ledgers' clock, which is never 0.
    #[inline]
    pub fn now(&self) -> MonotonicTime {
        ledger_time(self.started_at)
    }

    /// Records the state in which a request has left `key`, and the holds that it has released, each with the longest lease that it can have
    /// had. Fails if the epoch has ended for the key. The request then counts as unanswered, because its effect is not restored.
    #[inline]
    pub(crate) fn record<'a>(
        &self,
        key: &LockKey,
        (state, origin): (KeyState<'_>, Origin),
        released: impl IntoIterator<Item = (Release<'a>, u64)>,
        receipt: &Receipt,
    ) -> Result<()> {
        let Receipt { epoch: Some(epoch), numbering, position, replied_at } = receipt else { return Ok(()) };
        // A recovery ends the epoch before it locks the ledger, so it either finds this record or has caused its rejection.
        let mut ledger = self.ledger(key);
        if epoch.has_ended_for(key.lock_name()) {
            return Err(CallError::Lost(MASTER_CHANGED_MESSAGE.into()).into());
        }
        let number = if let Numbering::Number(number) = numbering { *number } else { 0 };
        // The ledger still has the hold that has ended, and so knows its lease.
        for (release, left_max_ms) in released {
            ledger.record_release(key, release, number, left_max_ms, *replied_at);
        }
        match numbering {
            Numbering::Number(_) => {
                ledger.record(key, Record { number, position: *position, state, origin }, *replied_at)
            }
            Numbering::Read => {}
            Numbering::Unchanged | Numbering::Failed => ledger.record_unreadable(key, origin, *replied_at),
        }
        // A long lease is sent when its confirmation asks for that, which then need not wait for a second batch.
        if ledger.has_queued_copies() && !state.is_long_lease() {
            self.copies.batch_requested.notify_one();
        }
        drop(ledger);
        if self.roster_db.on_lock(key.db) {
            self.grant_gate().inspect(|gate| gate.update(|state| state.on_new_peer(None)));
        }
        epoch.request_read_if_moved(key.lock_name());
        self.request_lease_count();
        Ok(())
    }

    #[inline]
    pub(crate) fn ledger(&self, key: &LockKey) -> MutexGuard<'_, Ledger> {
        self.ledgers[self.index_of_hash(key.cached_hash())].lock()
    }

    pub(crate) fn ledgers(&self) -> &[Mutex<Ledger>] {
        &self.ledgers
    }

    #[inline]
    fn index_of_hash(&self, key_hash: u64) -> usize {
        // The ledger's table uses the low and the highest bits of the hash.
        (key_hash >> 32) as usize & (self.ledgers.len() - 1)
    }

    /// Passes the value of this node's lease on a key with this [`LockKey::hash_of`] to `read`.
    #[inline]
    pub fn read_lease<T>(&self, key_hash: u64, db: Db, name: &[u8], read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        self.ledgers[self.index_of_hash(key_hash)].lock().lease_value(key_hash, db, name).map(read)
    }

    /// Passes this node's lock on a key with this [`LockKey::hash_of`] to `read`, whether or not it is protected.
    #[inline]
    pub fn read_lock<T>(&self, key_hash: u64, db: Db, name: &[u8], read: impl FnOnce(KnownLock<'_>) -> T) -> Option<T> {
        self.ledgers[self.index_of_hash(key_hash)].lock().find_lock(key_hash, db, name).map(read)
    }

    /// Whether `key` is a lock of this node, protected or not.
    pub fn has_lock(&self, key: &LockKey) -> bool {
        self.ledger(key).has_lock(key)
    }

    /// Whether `key` is a lock that this node can restore.
    pub fn has_lease(&self, key: &LockKey) -> bool {
        self.ledger(key).has_lease(key)
    }

    /// Whether the hold with `fence` or its end has been recorded.
    #[inline]
    pub fn knows_fence(&self, key: &LockKey, fence: Fence) -> bool {
        self.ledger(key).knows_fence(key, fence)
    }

    /// Whether a call through this node has ended the hold with `fence`, or a later one.
    pub fn has_released(&self, key: &LockKey, fence: Fence) -> bool {
        let ledger = self.ledger(key);
        ledger.find(key).is_some_and(|at| ledger.entry(at).released_fence >= fence.0)
    }

    /// The names of this node's locks in `db`. One that seems to have run out may have been extended elsewhere.
    pub fn lock_names(&self, db: Db) -> FastSet<Arc<[u8]>> {
        let mut names = FastSet::default();
        for ledger in &self.ledgers {
            names.extend(ledger.lock().lock_names(db).map(Arc::from));
        }
        names
    }

    /// Forgets the libraries' locks on the keys that `is_data` selects, and passes each with its value to `on_forgotten`. No ledger is
    /// locked while either of the two runs.
    pub fn forget_library_locks(
        &self,
        is_data: impl Fn(&LockKey) -> bool,
        mut on_forgotten: impl FnMut(&LockKey, &[u8]),
    ) {
        for ledger in &self.ledgers {
            let keys = ledger.lock().lock_keys(|_| true);
            for key in keys.iter().filter(|key| is_data(key)) {
                let mut ledger = ledger.lock();
                let value = ledger.lease_value(key.cached_hash(), key.db, &key.name).unwrap_or_default().to_vec();
                if LockValue::parse(&value).is_none() {
                    let number = ledger.number_of(key);
                    ledger.forget(key, number, self.now());
                    drop(ledger);
                    on_forgotten(key, &value);
                }
            }
        }
        self.request_lease_count();
    }

    pub fn usage(&self) -> LedgerUsage {
        let now = self.now();
        self.ledgers.iter().map(|ledger| ledger.lock().usage(now)).fold(LedgerUsage::default(), |all, one| {
            LedgerUsage {
                entries: all.entries + one.entries,
                leases: all.leases + one.leases,
                copies: all.copies + one.copies,
                long_leases: all.long_leases + one.long_leases,
                bytes: all.bytes + one.bytes,
                unprotected: all.unprotected.plus(one.unprotected),
                has_forgotten_ends: all.has_forgotten_ends || one.has_forgotten_ends,
            }
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ledgers.iter().all(|ledger| ledger.lock().is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_config::url::Address;
    use lockgate_upstream::cluster::slot::Slot;
    use lockgate_upstream::epoch::{MasterIdentity, SlotGate};

    #[test]
    fn reply_from_an_epoch_that_the_node_has_left_is_not_acknowledged() {
        let leases = LeaseRegistry::new(1 << 20, 60_000, RecordRules::default());
        let key = LockKey::new(0, b"k");
        let gate = leases.gate().expect("recovery is on");
        let epoch = gate.epoch(&Address::Tcp { host: "upstream".into(), port: 6379 }, MasterIdentity::default());
        let receipt = Receipt {
            epoch: Some(epoch.clone().into()),
            numbering: Numbering::Number(7),
            position: 0,
            replied_at: leases.now(),
        };
        let grant = (KeyState::Present { content: Ok(b"token"), left_ms: Some(1000) }, Origin::Take);
        assert!(leases.record(&key, grant, [], &receipt).is_ok());
        gate.leave(&epoch);
        assert!(leases.record(&key, grant, [], &receipt).is_err());
    }

    #[test]
    fn reply_that_was_in_flight_during_the_recovery_of_its_slot_is_not_acknowledged() {
        let leases = LeaseRegistry::new(1 << 20, 60_000, RecordRules::default());
        let gate = leases.gate().expect("recovery is on");
        let epoch = gate.epoch(&Address::Tcp { host: "upstream".into(), port: 6379 }, MasterIdentity::default());
        let slots = Arc::new(SlotGate::default());
        let admit = || Receipt {
            epoch: Some(WriteEpoch::in_cluster(epoch.clone(), slots.clone(), slots.version())),
            numbering: Numbering::Number(7),
            position: 0,
            replied_at: leases.now(),
        };
        let is_acknowledged = |name: &[u8], receipt: &Receipt| {
            leases.record(&LockKey::new(0, name), (KeyState::Absent, Origin::Write), [], receipt).is_ok()
        };
        let in_flight = admit();
        let moving = [Slot::for_key(b"moving").number()].into_iter().collect();
        slots.update(|table| table.mark_suspect(&moving));
        assert!(is_acknowledged(b"moving", &in_flight), "the round has yet to read the ledger");
        slots.update(|table| table.end_writes(&moving));
        assert!(!is_acknowledged(b"moving", &in_flight), "the recovery may have undone the write");
        assert!(is_acknowledged(b"other", &in_flight) && is_acknowledged(b"moving", &admit()));
    }
}
