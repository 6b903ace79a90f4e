//! Which of a master's slots a grantor may serve. A slot that has moved unseen may come from a master that has failed.

use super::Planner;
use crate::reclaim::slot_set::SlotSet;
use crate::reclaim::strict::plan::GrantorNode;
use crate::reclaim::strict::register::Standing;

impl<N: GrantorNode> Planner<'_, N> {
    /// The master's slots that this node has not followed since a grantor last decided their guards.
    pub(super) fn find_unknown_slots(&self) -> SlotSet {
        let Planner { state, registration, master, node, .. } = *self;
        let mut known = state.informed_slots(node);
        // These have left another master before that one was settled.
        let elsewhere = state.unsettled.iter().filter(|unsettled| unsettled.epoch != registration.epoch);
        elsewhere.for_each(|unsettled| known.subtract(&unsettled.slots));
        registration.settled_slots.iter().for_each(|settled| known.extend_from(&settled.matching(&master.places)));
        master.slots.without(&known)
    }

    pub(super) fn has_new_slots(&self) -> bool {
        !self.master.slots.without(&self.plan.unknown_slots).without(&self.registration.slots).is_empty()
    }

    /// The unknown slots that no other grantor is going to list as settled.
    pub(super) fn overdue_slots(&self) -> SlotSet {
        let has_peer = self.registration.others.values().any(|other| other.grantor.standing == Standing::Admitted);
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
            self.begin_guard(self.longest_lease_ms() + self.state.validity_ms(), slots);
            self.plan.guards.extend_to(slots);
            self.plan.unknown_slots.subtract(slots);
        }
    }

    /// Lists the slots whose guards this node has decided, if the register lacks one of them or the edit `is_required`.
    pub(super) fn list_settled_slots(&mut self, is_required: bool) {
        let settled = self.master.slots.without(&self.plan.unknown_slots).without(&self.master.closed_slots);
        let own = self.master.places.limited_to(&settled);
        if is_required || !self.register.settled_slots().is_some_and(|listed| listed.includes(&own)) {
            self.plan.edits.push(self.register.set_settled(self.state.name(), &own));
        }
    }
}
