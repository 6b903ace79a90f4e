//! What a write to a lock is admitted under, and whether its reply may still be acknowledged.

use std::ops::Deref;
use std::sync::Arc;

use super::gate::Epoch;
use super::lost_slots::LostSlots;
use crate::cluster::slot::Slot;

/// The epoch that admits a write. In a cluster it also ends for a key when that key's slot is closed.
#[derive(Debug, Clone)]
pub struct WriteEpoch {
    epoch: Arc<Epoch>,
    /// A cluster's lost slots, and how many losses there had been when the write was admitted.
    slots: Option<(Arc<LostSlots>, u64)>,
}

impl WriteEpoch {
    /// `loss_count` must have been read before the key's slot was found open.
    pub fn in_cluster(epoch: Arc<Epoch>, slots: Arc<LostSlots>, loss_count: u64) -> Self {
        WriteEpoch { epoch, slots: Some((slots, loss_count)) }
    }

    /// Whether a recovery of `key` has begun since the admission. It does not know of the write, and may undo it.
    #[inline]
    pub fn has_ended_for(&self, key: &[u8]) -> bool {
        let is_slot_lost = |(slots, count): &(Arc<LostSlots>, u64)| {
            slots.loss_count() != *count && slots.was_lost_after(*count, Slot::for_key(key))
        };
        self.epoch.is_left() || self.slots.as_ref().is_some_and(is_slot_lost)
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
