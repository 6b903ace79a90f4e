//! Decides which of a master's slots a grantor may serve. A slot that has moved unseen may come from a master that has failed.

use lockgate_core::recovery::{SlotPlacements, SlotSet};

use super::Planner;
use crate::logic::register::fields::GrantorStatus;
use crate::logic::register::plan::GrantorNode;

impl<N: GrantorNode> Planner<'_, N> {
    /// The master's slots that this node has not followed since a grantor last decided their guards.
    pub(super) fn find_unknown_slots(&self) -> SlotSet {
        let Planner { state, registration, master, node, .. } = *self;
        let mut known = state.slots_with_known_grantors(node);
        // These have left another master before that one was reconciled.
        let elsewhere = state.unreconciled.iter().filter(|unreconciled| unreconciled.epoch != registration.epoch);
        elsewhere.for_each(|unreconciled| known.subtract(&unreconciled.slots));
        registration
            .reconciled_slots
            .iter()
            .for_each(|reconciled| known.extend_from(&reconciled.matching(&master.places)));
        master.slots.without(&known)
    }

    pub(super) fn has_new_slots(&self) -> bool {
        !self.master.slots.without(&self.plan.unknown_slots).without(&self.registration.slots).is_empty()
    }

    /// The unknown slots that no other grantor is going to list as reconciled.
    pub(super) fn overdue_slots(&self) -> SlotSet {
        let has_peer = self.registration.others.values().any(|other| other.grantor.status == GrantorStatus::Admitted);
        match &self.registration.unknown_slots {
            _ if !self.master.is_confirmed => SlotSet::default(),
            _ if !has_peer => self.plan.unknown_slots.clone(),
            Some((slots, since)) if since.plus_ms(self.state.grace_ms) <= self.node.now() => {
                slots.intersection(&self.plan.unknown_slots)
            }
            _ => SlotSet::default(),
        }
    }

    pub(super) fn guard_unknown_slots(&mut self, slots: &SlotSet) {
        if !slots.is_empty() {
            let length_ms = (self.longest_lease_ms() + self.state.validity_ms()).max(self.longest_wait_ms());
            self.begin_guard(length_ms, slots, None);
            self.plan.guards.extend_to(slots);
            self.plan.unknown_slots.subtract(slots);
        }
    }

    /// Lists the slots whose guards this node has decided, if the register lacks one of them or the edit `is_required`.
    pub(super) fn publish_reconciled_slots(&mut self, is_required: bool) {
        let reconciled = self.master.slots.without(&self.plan.unknown_slots).without(&self.master.closed_slots);
        let own = self.master.places.limited_to(&reconciled);
        let is_enough = |listed: SlotPlacements| !self.state.is_strict || listed.includes(&own);
        if is_required || !self.register.reconciled_slots().is_some_and(is_enough) {
            self.plan.edits.push(self.register.set_reconciled(self.state.name(), &own));
        }
    }
}
