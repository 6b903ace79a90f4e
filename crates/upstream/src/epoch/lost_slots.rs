//! Holds lock commands back from the slots that may have lost keys during a move, until the lock engine has recovered them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::signal::{Signal, SignalListener};
use crate::cluster::slot::Slot;

/// Beyond this number, the pending losses are merged into one.
const PENDING_LOSSES_MAX: usize = 32;
/// This many IDs are remembered, so that a slower peer's message does not start a finished recovery again.
const KNOWN_IDS_MAX: usize = 1024;

/// Slots that one node has found to be affected by a failure.
#[derive(Debug)]
pub struct SlotLoss {
    /// The same on every node.
    pub id: u64,
    pub slots: BTreeSet<Slot>,
    is_restored: AtomicBool,
}

impl SlotLoss {
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.slots.contains(&Slot::for_key(key))
    }

    /// Whether this node has written its leases back.
    pub fn is_restored(&self) -> bool {
        self.is_restored.load(Ordering::SeqCst)
    }

    pub fn mark_restored(&self) {
        self.is_restored.store(true, Ordering::SeqCst);
    }
}

#[derive(Debug, Default)]
struct Losses {
    pending: Vec<Arc<SlotLoss>>,
    known_ids: VecDeque<u64>,
    /// The value of `loss_count` after each slot's latest loss.
    latest: BTreeMap<Slot, u64>,
}

/// Shared by all workers. A slot is closed while a pending loss has it.
#[derive(Debug, Default)]
pub struct LostSlots {
    losses: Mutex<Losses>,
    /// Spares each lock call the mutex.
    has_pending: AtomicBool,
    loss_count: AtomicU64,
    added: Signal,
    removed: Signal,
}

impl LostSlots {
    /// Closes `slots`, unless the loss with this `id` is known already.
    pub fn add(&self, mut id: u64, mut slots: BTreeSet<Slot>) {
        let mut losses = self.losses.lock();
        if slots.is_empty() || losses.known_ids.contains(&id) {
            return;
        }
        losses.known_ids.push_front(id);
        if losses.pending.len() >= PENDING_LOSSES_MAX {
            losses.pending.drain(..).for_each(|loss| slots.extend(&loss.slots));
            id = fastrand::u64(..);
            losses.known_ids.push_front(id);
        }
        losses.known_ids.truncate(KNOWN_IDS_MAX);
        // In this order, an admission that reads the new count also finds the slots closed.
        self.has_pending.store(true, Ordering::SeqCst);
        let count = self.loss_count.fetch_add(1, Ordering::SeqCst) + 1;
        losses.latest.extend(slots.iter().map(|slot| (*slot, count)));
        losses.pending.push(Arc::new(SlotLoss { id, slots, is_restored: AtomicBool::new(false) }));
        self.added.raise();
    }

    /// Ends a loss that all nodes have recovered.
    pub fn remove(&self, id: u64) {
        let mut losses = self.losses.lock();
        losses.pending.retain(|loss| loss.id != id);
        self.has_pending.store(!losses.pending.is_empty(), Ordering::SeqCst);
        self.removed.raise();
    }

    pub fn pending(&self) -> Vec<Arc<SlotLoss>> {
        self.losses.lock().pending.clone()
    }

    pub fn watch_additions(&self) -> SignalListener<'_> {
        self.added.subscribe()
    }

    #[inline]
    pub fn has_pending(&self) -> bool {
        self.has_pending.load(Ordering::SeqCst)
    }

    #[inline]
    pub fn loss_count(&self) -> u64 {
        self.loss_count.load(Ordering::SeqCst)
    }

    pub(super) fn was_lost_after(&self, loss_count: u64, slot: Slot) -> bool {
        self.losses.lock().latest.get(&slot).is_some_and(|latest| *latest > loss_count)
    }

    pub(crate) fn is_closed(&self, slot: Slot) -> bool {
        self.has_pending() && self.losses.lock().pending.iter().any(|loss| loss.slots.contains(&slot))
    }

    pub(crate) async fn wait_until_open(&self, slot: Slot) {
        let mut removals = self.removed.subscribe();
        while self.is_closed(slot) {
            removals.changed().await;
        }
    }
}
