//! What a write to a lock is admitted under, and whether its reply may still be acknowledged.

use std::ops::Deref;
use std::sync::Arc;

use super::gate::Epoch;
use super::slots::{SlotGate, SlotState, Version};
use crate::cluster::slot::Slot;

/// The epoch that admits a write. In a cluster it also ends for a key when a round restores that key's slot.
#[derive(Debug, Clone)]
pub struct WriteEpoch {
    epoch: Arc<Epoch>,
    /// A cluster's slots, and their version when the write was admitted.
    slots: Option<(Arc<SlotGate>, Version)>,
}

impl WriteEpoch {
    /// `version` must have been read before the key's slot was found open.
    pub fn in_cluster(epoch: Arc<Epoch>, slots: Arc<SlotGate>, version: Version) -> Self {
        WriteEpoch { epoch, slots: Some((slots, version)) }
    }

    /// The slot gate and its version at the admission, if the gate has changed since.
    #[inline]
    fn changed_slots(&self) -> Option<(&SlotGate, Version)> {
        let changed = self.slots.as_ref().filter(|(slots, version)| slots.version() != *version);
        changed.map(|(slots, version)| (&**slots, *version))
    }

    /// Whether a recovery of `key` has begun since the admission. It does not know of the write, and may undo it.
    #[inline]
    pub fn has_ended_for(&self, key: &[u8]) -> bool {
        self.epoch.is_left() || self.has_slot_ended(key)
    }

    /// Whether the slot of `key` may have lost keys since the admission. Even a reply that has changed nothing may then be wrong.
    #[inline]
    pub fn has_slot_ended(&self, key: &[u8]) -> bool {
        self.changed_slots().is_some_and(|(slots, version)| {
            slots.read(|table| table.has_ended_after(Slot::for_key(key).number(), version))
        })
    }

    /// Has the locks in the slot of `key` read again if it has moved since the admission. The write's number may be from before the move.
    #[inline]
    pub fn request_read_if_moved(&self, key: &[u8]) {
        if let Some((slots, version)) = self.changed_slots() {
            let slot = Slot::for_key(key).number();
            slots.update(|table| table.has_changed_after(slot, version).then(|| table.mark_unread(slot)));
        }
    }

    #[inline]
    pub fn is_moving(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_some_and(|(slots, _)| slots.state_for_key(key) == SlotState::Moving)
    }

    pub fn into_epoch(self) -> Arc<Epoch> {
        self.epoch
    }
}

impl From<Arc<Epoch>> for WriteEpoch {
    fn from(epoch: Arc<Epoch>) -> Self {
        WriteEpoch { epoch, slots: None }
    }
}

impl Deref for WriteEpoch {
    type Target = Arc<Epoch>;

    fn deref(&self) -> &Arc<Epoch> {
        &self.epoch
    }
}
