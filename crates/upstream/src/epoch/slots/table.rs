//! Which slots are closed on this node, and what each needs in order to open. No I/O.

use std::collections::BTreeMap;

use lockgate_config::url::Address;
use lockgate_core::recovery::{ExcludedSlots, SlotPlacements, SlotScope, SlotSet};

use super::placement::{Change, Placement, Poll};
use crate::cluster::map::Importer;
use crate::epoch::MasterIdentity;

/// Grows with each change of the table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub(super) u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    Open,
    /// The slot is open, and its keys are on two masters.
    Moving,
    Closed,
}

#[derive(Debug, Default)]
pub struct SlotTable {
    placement: Placement,
    version: Version,
    /// The slots that wait for a round for slots.
    closed: SlotSet,
    /// Those of `closed` whose round has to restore all records.
    suspect: SlotSet,
    /// Those of `closed` that a round has failed to open, and that have not changed since.
    deferred: SlotSet,
    /// The slots whose owner is in a new epoch. They wait for that epoch's round.
    unrecovered: SlotSet,
    /// The slots that have moved, and whose locks have not been read since. A counter can move before a lock, so a replica can have the
    /// counter and lack the lock. Only a number from after the move rules that out.
    unread: SlotSet,
    /// The slots taken from `unread` whose locks are being read.
    reading: SlotSet,
    /// The slots whose owner has answered `ASK` although no move was known. Each waits for a poll that begins at its version or later.
    asked: BTreeMap<u16, Version>,
    /// The slots in which a peer has announced the roster of a round.
    announced: SlotSet,
    changed_at: BTreeMap<u16, Version>,
    /// The version at which a round last began to restore each slot. That round does not know of the writes that were under way.
    ended_at: BTreeMap<u16, Version>,
}

impl SlotTable {
    pub fn version(&self) -> Version {
        self.version
    }

    fn advance(&mut self) -> Version {
        self.version.0 += 1;
        self.version
    }

    pub fn state_of(&self, slot: u16) -> SlotState {
        if self.closed.contains(slot) || self.unrecovered.contains(slot) || self.asked.contains_key(&slot) {
            SlotState::Closed
        } else if self.importer(slot).is_some() {
            SlotState::Moving
        } else {
            SlotState::Open
        }
    }

    pub(super) fn has_closed_or_moving(&self) -> bool {
        self.has_closed() || self.placement.has_moves()
    }

    pub fn has_closed(&self) -> bool {
        !self.closed.is_empty() || self.has_unrecovered() || !self.asked.is_empty()
    }

    pub fn has_unrecovered(&self) -> bool {
        !self.unrecovered.is_empty()
    }

    pub fn may_have_lost_keys(&self) -> bool {
        !self.suspect.is_empty() || self.has_unrecovered()
    }

    pub fn suspect(&self) -> &SlotSet {
        &self.suspect
    }

    pub fn importer(&self, slot: u16) -> Option<&Importer> {
        self.placement.importer(slot)
    }

    /// The identity that the last poll has found for the cluster node with this ID.
    pub fn identity_of(&self, id: &str) -> Option<&MasterIdentity> {
        self.placement.identity_of(id)
    }

    /// The masters' config epochs, as of the last poll that has been applied.
    pub fn config_epochs(&self) -> Vec<u64> {
        self.placement.config_epochs().collect()
    }

    /// The slots of the master with this ID, as of the last poll that has been applied.
    pub fn places_of(&self, id: &str) -> SlotPlacements {
        self.placement.places_of(id)
    }

    /// The slots whose state is [`SlotState::Closed`].
    pub fn closed_slots(&self) -> SlotSet {
        let mut closed: SlotSet = self.asked.keys().copied().collect();
        [&self.closed, &self.unrecovered].into_iter().for_each(|slots| closed.extend_from(slots));
        closed
    }

    pub fn is_owner(&self, slot: u16, address: &Address) -> bool {
        self.placement.map().master_of(slot).is_some_and(|master| master.address == *address)
    }

    /// The name of a slot's masters in a [`SlotScope`].
    fn masters_of(&self, slot: u16) -> Option<String> {
        let importer = self.importer(slot).map_or("", |importer| &importer.id);
        Some(format!("{}>{importer}", self.placement.map().master_of(slot)?.id))
    }

    /// Whether waiting for more answers could show a move to be healthy.
    pub fn lacks_answer(&self, poll: &Poll) -> bool {
        self.placement.lacks_answer(poll)
    }

    /// Applies a poll that began at version `begun_at`. Without `is_in_use` this node has no records, and needs no round for a healthy move
    /// that has ended.
    pub fn apply_poll(&mut self, poll: &Poll, begun_at: Version, is_in_use: bool) {
        let due: SlotSet = self.asked.iter().filter(|(_, at)| **at <= begun_at).map(|(slot, _)| *slot).collect();
        let mut unanswered = due.clone();
        let has_new_owner = |slot: &u16| {
            let [known, polled] =
                [self.placement.map(), &poll.map].map(|map| map.master_of(*slot).map(|master| &master.id));
            known != polled
        };
        let given_away: SlotSet = self.asked.keys().copied().filter(has_new_owner).collect();
        let changes = self.placement.apply(poll, &mut unanswered);
        self.asked.retain(|slot, _| !due.contains(*slot) || unanswered.contains(*slot));
        if !changes.is_empty() || due != unanswered {
            self.advance();
        }
        for (slot, change) in changes {
            // The end of a move explains an `ASK`, also if this poll has begun before it.
            if change == Change::Moved && given_away.contains(slot) {
                self.asked.remove(&slot);
            }
            match change {
                Change::FailedOver { was_moving } => {
                    let is_unproven = [&self.closed, &self.unread, &self.reading].iter().any(|set| set.contains(slot));
                    if was_moving || is_unproven {
                        self.close(slot, true);
                    }
                    self.unrecovered.insert(slot);
                    self.changed_at.insert(slot, self.version);
                }
                // A slot that leaves a master before the master's recovery may lack writes on its new owner too.
                Change::Moved if self.unrecovered.remove(slot) => self.close(slot, true),
                Change::Moved if !is_in_use && self.importer(slot).is_none() && !self.suspect.contains(slot) => {
                    self.closed.remove(slot);
                    self.unread.insert(slot);
                }
                Change::Moved => self.close(slot, false),
                Change::MayHaveLostKeys => {
                    self.unrecovered.remove(slot);
                    self.close(slot, true);
                }
            }
        }
    }

    fn close(&mut self, slot: u16, is_suspect: bool) {
        self.closed.insert(slot);
        self.suspect.extend(is_suspect.then_some(slot));
        self.deferred.remove(slot);
        self.changed_at.insert(slot, self.version);
    }

    /// Closes `slots` until all their records have been restored.
    pub fn mark_suspect(&mut self, slots: &SlotSet) {
        let added = slots.filter(|slot| !self.suspect.contains(slot));
        if !added.is_empty() {
            self.advance();
            added.iter().for_each(|slot| self.close(slot, true));
        }
    }

    /// Handles an `ASK` from `sender`. Returns whether it shows a move that is not known.
    pub fn record_ask(&mut self, slot: u16, sender: &Address, target: &Address) -> bool {
        let is_news = self.is_owner(slot, sender) && self.importer(slot).is_none_or(|known| known.address != *target);
        if is_news && !self.asked.contains_key(&slot) {
            let version = self.advance();
            self.asked.insert(slot, version);
        }
        is_news
    }

    /// Handles a server that has reported a key in `slot` as absent instead of answering `ASK`, which shows that the move was given up.
    pub fn record_missing_ask(&mut self, slot: u16, sender: &Address) {
        if self.is_owner(slot, sender) && self.placement.end_move(slot) {
            self.advance();
            self.close(slot, true);
        }
    }

    /// Makes the replies to all writes in `slots` that have been admitted so far count as lost.
    pub fn end_writes(&mut self, slots: &SlotSet) {
        let version = self.advance();
        self.ended_at.extend(slots.iter().map(|slot| (slot, version)));
    }

    pub fn has_ended_after(&self, slot: u16, version: Version) -> bool {
        self.ended_at.get(&slot).is_some_and(|at| *at > version)
    }

    pub fn has_changed_after(&self, slot: u16, version: Version) -> bool {
        self.changed_at.get(&slot).is_some_and(|at| *at > version)
    }

    /// Whether the master at `address` has slots that wait for the round of its epoch.
    pub fn awaits_epoch_round(&self, address: &Address) -> bool {
        self.unrecovered.iter().any(|slot| self.is_owner(slot, address))
    }

    /// Splits a master's slots into those that the round of its epoch can recover by their counters, and those that this node excludes.
    pub fn split_for_epoch_round(&self, owned: &SlotSet) -> (SlotSet, ExcludedSlots) {
        let excluded =
            ExcludedSlots { suspect: self.suspect.filter(|slot| owned.contains(slot)), ..ExcludedSlots::default() };
        (owned.filter(|slot| !self.closed.contains(slot)), excluded)
    }

    /// Ends the wait of a master's slots for the round of its epoch, which began at `begun_at`.
    pub fn finish_epoch_round(&mut self, owned: &SlotSet, begun_at: Version, excluded: &ExcludedSlots) {
        let recovered = self.unrecovered.filter(|slot| owned.contains(slot) && !self.has_changed_after(slot, begun_at));
        if !recovered.is_empty() {
            self.advance();
            self.unrecovered = self.unrecovered.filter(|slot| !recovered.contains(slot));
        }
        self.mark_suspect(&excluded.suspect);
    }

    /// Hands the slots that wait for an epoch's round at `address` to a round for slots, because that epoch is open already.
    pub fn reopen_by_slot_round(&mut self, address: &Address) {
        let slots = self.unrecovered.filter(|slot| self.is_owner(slot, address));
        let excluded = ExcludedSlots { suspect: slots.clone(), ..ExcludedSlots::default() };
        self.finish_epoch_round(&slots, self.version, &excluded);
    }

    pub fn record_announcement(&mut self, roster_slot: u16) {
        self.announced.insert(roster_slot);
        self.advance();
    }

    pub fn take_announcement(&mut self, roster_slot: u16) -> bool {
        self.announced.remove(roster_slot)
    }

    /// The closed slots of the master at `address` that can share the next round.
    pub fn next_scope(&self, address: &Address) -> Option<SlotScope> {
        let is_due = |slot: u16| !self.deferred.contains(slot) && !self.unrecovered.contains(slot);
        let due = self.closed.filter(|slot| is_due(slot) && self.is_owner(slot, address));
        let class_of = |slot: u16| (self.suspect.contains(slot), self.importer(slot));
        // Rounds that only check go first: they are quick, and clients expect the slots of a healthy move to be served.
        let first = due.iter().min_by_key(|slot| (class_of(*slot).0, class_of(*slot).1.is_some()))?;
        let slots = due.filter(|slot| class_of(slot) == class_of(first));
        Some(SlotScope { masters: self.masters_of(first)?, restores_all: self.suspect.contains(first), slots })
    }

    /// The slots of `scope` that this node does not let their round open.
    pub fn slots_to_exclude(&self, scope: &SlotScope) -> ExcludedSlots {
        let (owner, importer) = scope.masters.split_once('>').unwrap_or_default();
        let is_in_place = |slot: u16| {
            self.placement.map().master_of(slot).is_some_and(|master| *master.id == *owner)
                && self.importer(slot).map_or("", |known| &known.id) == importer
                && !self.unrecovered.contains(slot)
        };
        ExcludedSlots {
            unchecked: scope.slots.filter(|slot| !is_in_place(slot)),
            suspect: self.suspect.filter(|slot| !scope.restores_all && scope.slots.contains(slot)),
        }
    }

    /// Opens the slots of a complete round, which this node has entered at `begun_at`. Returns whether some stay closed.
    pub fn finish_slot_round(&mut self, scope: &SlotScope, begun_at: Version, excluded: &ExcludedSlots) -> bool {
        let unchanged =
            scope.slots.filter(|slot| self.closed.contains(slot) && !self.has_changed_after(slot, begun_at));
        let opened = unchanged.filter(|slot| !excluded.contains(slot));
        assert!(
            scope.restores_all || opened.iter().all(|slot| !self.suspect.contains(slot)),
            "a check restores nothing"
        );
        self.advance();
        for set in [&mut self.closed, &mut self.suspect, &mut self.deferred] {
            *set = set.filter(|slot| !opened.contains(slot));
        }
        self.unread.extend(opened.iter());
        self.deferred.extend(unchanged.iter().filter(|slot| !opened.contains(*slot)));
        self.mark_suspect(&excluded.suspect);
        opened != unchanged
    }

    /// Leaves the closed ones of `slots` out of the next rounds, until they change or [`Self::retry_deferred`].
    pub fn defer(&mut self, slots: &SlotSet, unchanged_since: Version) {
        let failed = slots.filter(|slot| self.closed.contains(slot) && !self.has_changed_after(slot, unchanged_since));
        self.deferred.extend(failed.iter());
    }

    pub fn retry_deferred(&mut self, address: &Address) {
        self.deferred = self.deferred.filter(|slot| !self.is_owner(slot, address));
    }

    pub fn deferred(&self, address: &Address) -> SlotSet {
        self.deferred.filter(|slot| self.is_owner(slot, address))
    }

    pub fn mark_unread(&mut self, slot: u16) {
        self.unread.insert(slot);
    }

    /// Returns the slots whose locks have to be read again and that are not closed, and marks them as being read.
    pub fn begin_reading(&mut self) -> SlotSet {
        self.finish_reading(&self.reading.clone());
        self.reading = self.unread.filter(|slot| self.state_of(slot) != SlotState::Closed);
        self.unread = self.unread.filter(|slot| !self.reading.contains(slot));
        self.reading.clone()
    }

    pub fn finish_reading(&mut self, failed: &SlotSet) {
        self.unread.extend(failed.iter());
        self.reading = SlotSet::default();
    }
}
