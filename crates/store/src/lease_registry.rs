//! The ledgers of all keys, shared by the workers. A fact enters only from an epoch that this node has not left.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::Result;
use lockgate_core::domain::Db;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::reclaim::KeyState;
use lockgate_core::reclaim::SetLockKeys;
use lockgate_core::reclaim::{Fact, Ledger, LedgerUsage, MasterTime, RoundTrip};
use lockgate_upstream::call::CallError;
use lockgate_upstream::epoch::{Epoch, EpochGate};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

/// Enough shards that workers rarely contend, and that a recovery copies only a small part of the leases at a time.
const LEDGER_SHARDS: usize = 32;
/// Each shard gets at least this much memory, so a very small limit has fewer shards.
const SHARD_BYTES_MIN: u64 = 1 << 20;

/// Where and when a request ran.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// `None` without reclaim.
    epoch: Option<Arc<Epoch>>,
    trip: RoundTrip,
}

/// Stands for a request that asks for the master's time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    reroute_count: u64,
}

/// The default registry keeps nothing.
#[derive(Debug)]
pub struct LeaseRegistry {
    gate: Option<Arc<EpochGate>>,
    ledgers: Box<[Mutex<Ledger>]>,
    set_locks: SetLockKeys,
    started_at: Instant,
    /// The longest lease that another node may have granted.
    pub(crate) lease_max_ms: u64,
    has_peers: AtomicBool,
    knows_other_nodes: AtomicBool,
    is_check_due: AtomicBool,
    /// Notified when checks may be due.
    pub check_requested: Notify,
    is_mark_due: AtomicBool,
    mark_requested: Notify,
}

impl Default for LeaseRegistry {
    fn default() -> Self {
        let without_room = LeaseRegistry::new(0, 0);
        LeaseRegistry { gate: None, ..without_room }
    }
}

impl LeaseRegistry {
    pub fn new(bytes_max: u64, lease_max_ms: u64) -> LeaseRegistry {
        let shards = usize::try_from(bytes_max / SHARD_BYTES_MIN).unwrap_or(usize::MAX).clamp(1, LEDGER_SHARDS);
        let shards = 1 << shards.ilog2();
        let shard_bytes = usize::try_from(bytes_max).unwrap_or(usize::MAX) / shards;
        LeaseRegistry {
            gate: Some(Arc::default()),
            ledgers: (0..shards).map(|_| Mutex::new(Ledger::new(shard_bytes))).collect(),
            set_locks: SetLockKeys::default(),
            started_at: Instant::now(),
            lease_max_ms,
            has_peers: AtomicBool::new(false),
            knows_other_nodes: AtomicBool::new(false),
            is_check_due: AtomicBool::new(false),
            check_requested: Notify::new(),
            is_mark_due: AtomicBool::new(false),
            mark_requested: Notify::new(),
        }
    }

    #[must_use]
    pub fn with_set_locks(mut self, set_locks: SetLockKeys) -> Self {
        self.ledgers.iter_mut().for_each(|ledger| ledger.get_mut().use_set_locks(set_locks.clone()));
        LeaseRegistry { set_locks, ..self }
    }

    pub fn is_set_lock(&self, key: &LockKey) -> bool {
        self.set_locks.contains(&key.name)
    }

    /// The gate that lock scripts must pass; `None` without reclaim.
    #[inline]
    pub fn gate(&self) -> Option<&Arc<EpochGate>> {
        self.gate.as_ref()
    }

    /// Whether this node has been asked for a lock, and so takes part in recoveries.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_active())
    }

    /// Whether other nodes keep leases.
    #[inline]
    pub fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::Relaxed)
    }

    pub fn set_has_peers(&self, has_peers: bool) {
        self.has_peers.store(has_peers, Ordering::Relaxed);
    }

    /// Whether another node can have granted a lock. Without reclaim, nodes do not say whether they have.
    #[inline]
    pub fn may_peers_have_locks(&self) -> bool {
        self.has_peers() || (self.gate.is_none() && self.knows_other_nodes.load(Ordering::Relaxed))
    }

    pub fn set_knows_other_nodes(&self, knows_other_nodes: bool) {
        self.knows_other_nodes.store(knows_other_nodes, Ordering::Relaxed);
    }

    /// Whether a request that is sent now should report the master's time, because another node may have to order it against its own.
    #[inline]
    pub(crate) fn timing(&self) -> Option<Timing> {
        let is_needed = self.has_peers() || self.knows_other_nodes.load(Ordering::Relaxed);
        is_needed.then(|| self.required_timing()).flatten()
    }

    /// Like [`Self::timing`], also on a lone node.
    #[inline]
    pub(crate) fn required_timing(&self) -> Option<Timing> {
        self.gate.as_ref().map(|gate| Timing { reroute_count: gate.reroute_count() })
    }

    /// Adds the time that the master has reported to `receipt`, unless a cluster may have passed the request to another master.
    pub(crate) fn add_master_time(&self, receipt: &mut Receipt, timing: Timing, unix_us: u64) {
        let is_same_master = self.gate.as_ref().is_some_and(|gate| gate.reroute_count() == timing.reroute_count);
        let epoch = receipt.epoch.as_ref().filter(|_| is_same_master);
        receipt.trip.ran_at = epoch.and_then(|epoch| MasterTime::new(&epoch.identity.epoch_name, unix_us));
    }

    /// Asks the watch link to take the checks that are due.
    pub fn request_checks(&self) {
        self.is_check_due.store(true, Ordering::SeqCst);
        self.check_requested.notify_one();
    }

    /// Schedules a read of `key`, whose change could not be observed.
    pub fn request_check(&self, key: &LockKey) {
        if self.ledger(key).on_key_changed(key) {
            self.request_checks();
        }
    }

    pub fn take_check_request(&self) -> bool {
        self.is_check_due.swap(false, Ordering::SeqCst)
    }

    /// Asks for a new mark on the masters, because a write was acknowledged.
    #[inline]
    pub fn request_mark(&self) {
        if !self.is_mark_due.load(Ordering::Relaxed) && !self.is_mark_due.swap(true, Ordering::AcqRel) {
            self.mark_requested.notify_one();
        }
    }

    /// Resolves when a mark was requested since the last call resolved.
    pub async fn wait_for_mark_request(&self) {
        while !self.is_mark_due.swap(false, Ordering::AcqRel) {
            self.mark_requested.notified().await;
        }
    }

    /// The time on the ledgers' clock, which is never 0.
    #[inline]
    pub fn now(&self) -> MonotonicTime {
        let elapsed = self.started_at.elapsed();
        MonotonicTime((elapsed.as_secs() + 1) * 1_000_000 + u64::from(elapsed.subsec_micros()))
    }

    /// The receipt for a request to `epoch` that has just been answered.
    #[inline]
    pub fn receipt(&self, epoch: Option<Arc<Epoch>>, sent_at: MonotonicTime) -> Receipt {
        Receipt { epoch, trip: RoundTrip::new(sent_at, self.now()) }
    }

    /// Records `fact`, unless this node has left the epoch. The request then counts as unanswered, because its effect is not restored.
    #[inline]
    pub fn record(&self, key: &LockKey, fact: Fact<'_>, receipt: &Receipt) -> Result<()> {
        let Some(epoch) = &receipt.epoch else { return Ok(()) };
        // A recovery leaves the epoch before it locks the ledger, so it either finds this fact or has caused its rejection.
        let mut ledger = self.ledger(key);
        if epoch.is_left() {
            return Err(CallError::Lost(MASTER_CHANGED_MESSAGE.into()).into());
        }
        ledger.record(key, fact, receipt.trip);
        // A check that finds a lock gone may follow a flush, after which the database should stay empty.
        if !matches!(fact, Fact::Read(KeyState::Absent)) {
            self.request_mark();
        }
        Ok(())
    }

    #[inline]
    pub fn ledger(&self, key: &LockKey) -> MutexGuard<'_, Ledger> {
        self.ledgers[self.ledger_index(key)].lock()
    }

    #[inline]
    pub fn ledger_index(&self, key: &LockKey) -> usize {
        self.index_of_hash(key.cached_hash())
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

    /// The value of that lease, and when it was acknowledged.
    #[inline]
    pub fn find_lease(&self, key_hash: u64, db: Db, name: &[u8]) -> Option<(Arc<[u8]>, MonotonicTime)> {
        let ledger = self.ledgers[self.index_of_hash(key_hash)].lock();
        ledger.lease(key_hash, db, name).map(|(value, acknowledged_at)| (value.into(), acknowledged_at))
    }

    pub fn ledgers(&self) -> &[Mutex<Ledger>] {
        &self.ledgers
    }

    pub fn usage(&self) -> LedgerUsage {
        let now = self.now();
        self.ledgers.iter().map(|ledger| ledger.lock().usage(now)).fold(LedgerUsage::default(), |all, one| {
            LedgerUsage {
                entries: all.entries + one.entries,
                leases: all.leases + one.leases,
                bytes: all.bytes + one.bytes,
                unprotected: all.unprotected + one.unprotected,
                oversized: all.oversized + one.oversized,
                has_forgotten_ends: all.has_forgotten_ends || one.has_forgotten_ends,
            }
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ledgers.iter().all(|ledger| ledger.lock().is_empty())
    }
}
