//! Plans the update of a node that is no grantor yet.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::SlotSet;

use super::Planner;
use crate::logic::register::fields::{Grantor, GrantorStatus};
use crate::logic::register::plan::{GrantorNode, MasterFacts, Plan};
use crate::logic::register::registration::ObservedGrantor;

impl<N: GrantorNode> Planner<'_, N> {
    /// Waits to be admitted. If no grantor is left to do that, this node becomes the first.
    pub(super) fn join(&mut self) -> GrantorStatus {
        if let Some(departure) = self.node.departure() {
            self.plan.departure = Some(departure);
            return GrantorStatus::Joining;
        }
        let is_grantor = |observed: &ObservedGrantor| {
            matches!(observed.grantor.status, GrantorStatus::Admitted | GrantorStatus::Expected)
        };
        let grantors: Vec<_> = self.registration.others.iter().filter(|(_, observed)| is_grantor(observed)).collect();
        let has_ended =
            |(node, observed): &(&String, &ObservedGrantor)| self.node.has_ended(node, &observed.grantor.host);
        let are_all_gone = grantors.iter().all(|grantor| {
            grantor.1.is_unchanged_for(self.state.silence_ms(grantor.1.grantor.status)) || has_ended(grantor)
        });
        let unknown_leases_ms = self.unknown_leases_ms();
        if !self.master.is_confirmed || !are_all_gone || (unknown_leases_ms > 0 && self.awaits_recovered_peer()) {
            return GrantorStatus::Joining;
        }
        // A silent grantor may only be paused. It would then recover the next master without waiting for this node, which it does not know.
        // That cannot happen if it also knows a grantor that has ended, because it will miss that one and begin a guard. Otherwise this
        // node waits until the silent grantor's longest lease has passed.
        let is_ended_grantor = |grantor: &(&String, &ObservedGrantor)| {
            grantor.1.grantor.status == GrantorStatus::Admitted && has_ended(grantor)
        };
        let needs_guard = !self.register.is_reconciled() || !grantors.iter().any(is_ended_grantor);
        let length_of = |grantor: &Grantor| if needs_guard { grantor.longest_lease_ms() } else { grantor.bound_ms };
        let length_ms = grantors.iter().map(|(_, observed)| length_of(&observed.grantor)).max().unwrap_or(0);
        grantors.iter().for_each(|(node, _)| self.set(node, None));
        self.add_expected_grantors(&[]);
        let slots = &self.master.slots;
        self.begin_guard(length_ms, &if needs_guard { slots.clone() } else { SlotSet::default() }, None);
        self.begin_guard(unknown_leases_ms, slots, None);
        if self.registration.has_been_reconciled() {
            self.guard_unknown_slots(&self.plan.unknown_slots.clone());
        } else {
            self.plan.guards.extend_to(slots);
            self.plan.unknown_slots = SlotSet::default();
        }
        self.mark_reconciled();
        // Of two nodes that both find no grantor, only one becomes the first.
        self.publish_reconciled_slots(true);
        GrantorStatus::Admitted
    }

    /// How much longer leases from before the master's epoch can last, if they belong to nodes that this one does not know.
    fn unknown_leases_ms(&self) -> u64 {
        if self.registration.has_been_reconciled() {
            return 0;
        }
        let MasterFacts { seen_at, age_when_seen_ms, was_promoted, clock, roster_slot, .. } = *self.master;
        let roster = self.register.roster();
        let by_server_ms = age_when_seen_ms + self.node.now().micros_since(seen_at) / 1000;
        // In a cluster, a round that is listed beside the register may be another master's.
        let first_round_at_s = roster.first_round_at_s().filter(|_| roster_slot.is_none());
        let by_roster_ms = first_round_at_s.map_or(0, |at_s| clock.unix_ms.saturating_sub((at_s + 1) * 1000));
        // The server's age says nothing if the nodes may have come back to a master that has been running all along, or if a slot may have
        // come from another master.
        let may_have_other_data = roster.round_state().first_fence > 0 || roster_slot.is_some();
        let age_ms = if may_have_other_data { by_roster_ms } else { by_roster_ms.max(by_server_ms) };
        let margin_ms = if was_promoted || may_have_other_data { self.state.grace_ms } else { 0 };
        let wait_ms = self.longest_wait_ms().saturating_sub(age_ms.saturating_sub(margin_ms));
        (self.longest_lease_ms() + margin_ms).saturating_sub(age_ms).max(wait_ms)
    }

    /// Whether a node that has recovered the master with this one has yet to register. It may know the earlier grantors.
    fn awaits_recovered_peer(&self) -> bool {
        let is_overdue = |(at, _): (MonotonicTime, u64)| at.plus_ms(self.state.grace_ms) <= self.node.now();
        let mut members =
            self.unreconciled().flat_map(|it| &it.present_nodes).filter(|node| *node != self.state.name());
        !self.registration.joined.is_some_and(is_overdue)
            && members.any(|node| !self.registration.others.contains_key(node))
    }

    /// Removes the entry of a node that stops before it is admitted. A grantor would admit it later, and then miss it.
    pub(super) fn withdraw(self, is_listed: bool) -> Plan {
        let edits = is_listed.then(|| self.register.set_grantor(self.state.name(), None)).into_iter().collect();
        Plan { edits, departure: self.plan.departure, ..Plan::default() }
    }
}
