//! What a node remembers of the epochs that it has opened and left, because a new master may have lost it.

use std::collections::BTreeMap;

use super::roster::Roster;
use super::round::OpenedEpoch;

/// When the first round of an epoch began, in Unix seconds, and the lowest number that the epoch can have.
#[derive(Debug, Clone, Copy)]
pub struct EpochStart {
    pub at_s: u64,
    pub first_fence: u64,
}

/// A `roster_slot` is `None` outside a cluster.
#[derive(Default)]
pub struct EpochHistory {
    /// Outside a cluster, the last epoch that this node has opened.
    last: Option<OpenedEpoch>,
    /// The first epoch that this node has opened, by the slot of its roster.
    first: BTreeMap<Option<u16>, EpochStart>,
    /// The highest `Round::min_trusted_fence` of the epochs that this node has left.
    min_trusted_fence: u64,
    /// A server has stopped being a master. It may have had leases of this node even if the node never opened it, through a slot move.
    was_master_replaced: bool,
}

impl EpochHistory {
    /// Records the epoch of the completed round in `roster`.
    pub fn record_opened_epoch(&mut self, roster_slot: Option<u16>, roster: &Roster) {
        self.last = roster.round().filter(|_| roster_slot.is_none()).map(|round| OpenedEpoch {
            name: round.epoch,
            first_fence: round.first_fence,
            first_round_at_s: roster.first_round_at_s(),
        });
        if let Some(at_s) = roster.first_round_at_s() {
            let first_fence = roster.round_state().first_fence;
            let first = self.first.entry(roster_slot).or_insert(EpochStart { at_s, first_fence });
            // The clock of a later master may be behind.
            first.at_s = first.at_s.min(at_s);
        }
    }

    pub fn last_epoch(&self) -> Option<OpenedEpoch> {
        self.last.clone()
    }

    pub fn first_epoch(&self, roster_slot: Option<u16>) -> Option<EpochStart> {
        self.first.get(&roster_slot).copied()
    }

    pub fn remember_trusted_fence(&mut self, min_fence: Option<u64>) {
        self.min_trusted_fence = self.min_trusted_fence.max(min_fence.unwrap_or(0));
    }

    pub fn min_trusted_fence(&self) -> u64 {
        self.min_trusted_fence
    }

    pub fn mark_master_replaced(&mut self) {
        self.was_master_replaced = true;
    }

    pub fn was_master_replaced(&self) -> bool {
        self.was_master_replaced
    }
}
