//! Holds lock scripts back from a master until its epoch is open. Links report the epochs that they lead to, and the lock engine verifies,
//! recovers and opens them.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::identity::MasterIdentity;
use super::signal::{Signal, SignalListener};
use super::start_waits::{StartWait, StartWaits};
use lockgate_config::url::Address;

/// How many digits of a replication ID tell it from another in `lua/lib/epoch.lua`.
const REPLICATION_ID_DIGITS: usize = 6;

const CLOSED: u8 = 0;
const OPEN: u8 = 1;
/// No more scripts are sent, but replies still count.
const DRAINING: u8 = 2;
const LEFT: u8 = 3;

/// Why a lock script cannot be sent.
#[derive(Debug, Clone)]
pub enum AdmissionError {
    Unavailable(String),
    /// The master answered with this error line, without its `-`.
    Refused(String),
}

/// One epoch of one master, as this node knows it. After the node has left it, a return to the same epoch gets a new value.
#[derive(Debug)]
pub struct Epoch {
    pub address: Address,
    pub identity: MasterIdentity,
    pub seen_at: Instant,
    state: AtomicU8,
    /// The epoch has been open, so this node's leases are on its master.
    is_recovered: AtomicBool,
    /// The lowest fence that a holder keeps when it asks again; `u64::MAX` if the nodes could not recover together.
    min_trusted_fence: AtomicU64,
    /// The first fence of the round that this node had completed here before it last left the master, if the roster still listed that.
    pub earlier_round: OnceLock<Option<u64>>,
    /// How often verification or recovery has failed, and why it last did and when that attempt began.
    failures: Mutex<(u64, Option<(AdmissionError, Instant)>)>,
}

impl Epoch {
    #[inline]
    pub fn is_open(&self) -> bool {
        self.state.load(Ordering::SeqCst) == OPEN
    }

    /// Whether this node has begun to restore its leases elsewhere. A reply from this epoch must then not be acknowledged.
    #[inline]
    pub fn is_left(&self) -> bool {
        self.state.load(Ordering::SeqCst) == LEFT
    }

    pub fn is_ending(&self) -> bool {
        self.state.load(Ordering::SeqCst) >= DRAINING
    }

    pub fn is_kept_closed_by(&self, wait: &StartWait) -> bool {
        wait.address == self.address && wait.identity == self.identity && !self.is_recovered()
    }

    pub fn is_recovered(&self) -> bool {
        self.is_recovered.load(Ordering::SeqCst)
    }

    #[inline]
    pub fn min_trusted_fence(&self) -> Option<u64> {
        Some(self.min_trusted_fence.load(Ordering::Relaxed)).filter(|fence| *fence != u64::MAX)
    }
}

/// The epochs that this process knows, shared by all workers.
#[derive(Debug, Default)]
pub struct EpochGate {
    epochs: Mutex<Vec<Arc<Epoch>>>,
    /// Raised whenever an epoch opens, fails or is left.
    decisions: Signal,
    /// Raised whenever a caller waits for an epoch that is not open.
    requests: Signal,
    /// A lock has been requested. Until then the node neither writes to a master nor follows its epochs.
    is_active: AtomicBool,
    is_stopped: AtomicBool,
    left_count: AtomicU64,
    /// What [`Self::write_known_epochs`] writes: the replication IDs of known promotions, and a cluster's config epochs.
    known_epochs: RwLock<[Vec<u8>; 2]>,
    pub start_waits: StartWaits,
}

impl EpochGate {
    /// Returns the epoch with `identity`, which starts closed if it is new.
    pub fn epoch(&self, address: &Address, identity: MasterIdentity) -> Arc<Epoch> {
        let mut epochs = self.epochs.lock();
        if let Some(known) = epochs.iter().find(|epoch| epoch.address == *address && epoch.identity == identity) {
            return known.clone();
        }
        let epoch = Arc::new(Epoch {
            address: address.clone(),
            identity,
            seen_at: Instant::now(),
            state: AtomicU8::new(CLOSED),
            is_recovered: AtomicBool::new(false),
            min_trusted_fence: AtomicU64::new(u64::MAX),
            earlier_round: OnceLock::new(),
            failures: Mutex::default(),
        });
        epochs.push(epoch.clone());
        epoch
    }

    pub fn epochs(&self) -> Vec<Arc<Epoch>> {
        self.epochs.lock().clone()
    }

    pub fn epochs_at(&self, address: &Address) -> Vec<Arc<Epoch>> {
        self.epochs.lock().iter().filter(|epoch| epoch.address == *address).cloned().collect()
    }

    pub fn open_epoch_at(&self, address: &Address) -> Option<Arc<Epoch>> {
        self.epochs.lock().iter().find(|epoch| epoch.address == *address && epoch.is_open()).cloned()
    }

    pub fn is_open_at(&self, address: &Address) -> bool {
        self.open_epoch_at(address).is_some()
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// How many epochs this node has left after they were open.
    #[inline]
    pub fn left_count(&self) -> u64 {
        self.left_count.load(Ordering::SeqCst)
    }

    /// Asks the lock engine to verify and open the closed epochs.
    pub fn request_opening(&self) {
        self.is_active.store(true, Ordering::Relaxed);
        self.requests.raise();
    }

    pub fn watch_requests(&self) -> SignalListener<'_> {
        self.requests.subscribe()
    }

    /// Notices when an epoch opens, fails or is left.
    pub fn watch_decisions(&self) -> SignalListener<'_> {
        self.decisions.subscribe()
    }

    /// Resolves when `epoch` is open or has been left, or when an attempt to open it has failed.
    pub async fn wait_for_decision(&self, epoch: &Epoch) -> Result<(), AdmissionError> {
        let mut decisions = self.decisions.subscribe();
        let failures_before = epoch.failures.lock().0;
        let arrived_at = Instant::now();
        self.request_opening();
        while !epoch.is_open() && !epoch.is_left() {
            if self.is_stopped() {
                return Err(AdmissionError::Unavailable("Lockgate is shutting down".into()));
            }
            // An attempt that began earlier may have been refused for a reason that the caller knows to be gone.
            if let (count, Some((error, attempted_at))) = &*epoch.failures.lock()
                && *count > failures_before
                && (*attempted_at >= arrived_at || matches!(error, AdmissionError::Unavailable(_)))
            {
                return Err(error.clone());
            }
            decisions.changed().await;
        }
        Ok(())
    }

    /// Handles what the watch link has read at `address`. If a server has changed its role under its open links, they are held back until
    /// its epoch is verified again.
    pub fn observe(&self, address: &Address, identity: MasterIdentity) {
        if !self.is_active() || identity.run_id.is_empty() {
            return;
        }
        for epoch in self.epochs_at(address) {
            if epoch.identity.run_id == identity.run_id && epoch.identity != identity {
                let _ = epoch.state.compare_exchange(OPEN, CLOSED, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
        if !self.epoch(address, identity).is_open() {
            self.request_opening();
        }
    }

    pub fn open(&self, epoch: &Epoch, min_trusted_fence: Option<u64>) {
        epoch.min_trusted_fence.store(min_trusted_fence.unwrap_or(u64::MAX), Ordering::Relaxed);
        epoch.is_recovered.store(true, Ordering::SeqCst);
        self.update_known_promotions();
        let _ = epoch.state.compare_exchange(CLOSED, OPEN, Ordering::SeqCst, Ordering::SeqCst);
        self.decisions.raise();
    }

    /// Holds scripts back from `epoch` until it has been verified again.
    pub fn close(&self, epoch: &Epoch) {
        let _ = epoch.state.compare_exchange(OPEN, CLOSED, Ordering::SeqCst, Ordering::SeqCst);
        self.request_opening();
    }

    fn update_known_promotions(&self) {
        let epochs = self.epochs.lock();
        let recovered = || epochs.iter().filter(|epoch| epoch.is_recovered()).map(|epoch| &epoch.identity);
        let ids = recovered().filter_map(MasterIdentity::promoted_replication_id);
        let ids = ids.map(|id| &id[id.len().saturating_sub(REPLICATION_ID_DIGITS)..]);
        self.known_epochs.write()[0] = match recovered().any(|identity| identity.epoch_name.is_empty()) {
            true => Vec::new(),
            false => format!("={}", ids.collect::<Vec<_>>().join(",")).into_bytes(),
        };
    }

    /// Sets the config epochs of a cluster's masters. The slots that changed with these epochs must already be closed.
    pub(crate) fn set_config_epochs(&self, epochs: impl Iterator<Item = u64>) {
        self.known_epochs.write()[1] =
            epochs.fold(";".to_owned(), |list, epoch| format!("{list}{epoch};")).into_bytes();
    }

    /// Writes the known epochs with which `lua/lib/epoch.lua` compares a master. Writes nothing if a master denies `INFO`.
    #[inline]
    pub fn write_known_epochs(&self, out: &mut Vec<u8>) {
        let [promotions, config_epochs] = &*self.known_epochs.read();
        if !promotions.is_empty() {
            out.extend_from_slice(promotions);
            out.extend_from_slice(config_epochs);
        }
    }

    /// Fails the calls that are waiting for an epoch at `address`.
    pub fn fail_waiting_calls(&self, address: &Address, error: &AdmissionError, attempted_at: Instant) {
        for epoch in self.epochs_at(address) {
            let mut failures = epoch.failures.lock();
            *failures = (failures.0 + 1, Some((error.clone(), attempted_at)));
        }
        self.decisions.raise();
    }

    /// Stops sending scripts to `epoch`, which is about to be left.
    pub fn drain(&self, epoch: &Epoch) {
        epoch.state.fetch_max(DRAINING, Ordering::SeqCst);
    }

    pub fn leave(&self, epoch: &Arc<Epoch>) {
        self.epochs.lock().retain(|known| !Arc::ptr_eq(known, epoch));
        if epoch.state.swap(LEFT, Ordering::SeqCst) != LEFT && epoch.is_recovered() {
            self.left_count.fetch_add(1, Ordering::SeqCst);
        }
        self.decisions.raise();
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Fails all present and future waits, because nothing opens epochs any more.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.decisions.raise();
    }
}
