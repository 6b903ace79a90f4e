//! In a cluster, a slot is open for one owner, and for the master that imports it. Any change closes it until all nodes have checked their
//! records there in a round. `placement` finds the changes in the polls of the cluster, and `table` has the state of each slot. Both are
//! without I/O. This file shares them between the workers.

mod placement;
mod table;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

pub use self::placement::Poll;
pub use self::table::{SlotState, SlotTable, Version};
use super::signal::{Signal, SignalListener};
use crate::cluster::slot::Slot;

#[derive(Debug, Default)]
pub struct SlotGate {
    table: Mutex<SlotTable>,
    /// Copies from `table`, which spare lock calls the mutex while no slot is closed or moving.
    has_closed_or_moving: AtomicBool,
    version: AtomicU64,
    changed: Signal,
}

impl SlotGate {
    pub fn read<T>(&self, read: impl FnOnce(&SlotTable) -> T) -> T {
        read(&self.table.lock())
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut SlotTable) -> T) -> T {
        let mut table = self.table.lock();
        let outcome = change(&mut table);
        // In this order, an admission that reads the new version also finds the slots closed.
        self.has_closed_or_moving.store(table.has_closed_or_moving(), Ordering::SeqCst);
        let has_changed = self.version.swap(table.version().0, Ordering::SeqCst) != table.version().0;
        drop(table);
        if has_changed {
            self.changed.raise();
        }
        outcome
    }

    #[inline]
    pub fn version(&self) -> Version {
        Version(self.version.load(Ordering::SeqCst))
    }

    /// Whether any slot is closed or moving.
    #[inline]
    pub fn has_closed_or_moving(&self) -> bool {
        self.has_closed_or_moving.load(Ordering::SeqCst)
    }

    #[inline]
    pub fn state_of(&self, slot: Slot) -> SlotState {
        if self.has_closed_or_moving() { self.read(|table| table.state_of(slot.number())) } else { SlotState::Open }
    }

    /// Like [`Self::state_of`], but usually need not find the slot of `key`.
    #[inline]
    pub fn state_for_key(&self, key: &[u8]) -> SlotState {
        if self.has_closed_or_moving() { self.state_of(Slot::for_key(key)) } else { SlotState::Open }
    }

    pub fn watch(&self) -> SignalListener<'_> {
        self.changed.subscribe()
    }

    pub(crate) async fn wait_until_open(&self, slot: Slot) {
        let mut changes = self.watch();
        while self.state_of(slot) == SlotState::Closed {
            changes.changed().await;
        }
    }
}
