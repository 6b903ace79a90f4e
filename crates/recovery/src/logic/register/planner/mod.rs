//! Decides a node's next update of one register.

// Only `failover.strict` needs these two.
mod joining;
mod slots;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{PermitSource, SlotSet};

use super::fields::{Grantor, GrantorStatus, Marker, Register};
use super::markers::vouched_slots;
use super::plan::{Departure, GrantorNode, MasterFacts, Plan};
use super::registration::{ObservedGrantor, Registration};
use super::state::{GrantorState, RegistrationId};
use super::unreconciled::{MissingLeases, UnreconciledRecovery};
use crate::logic::RosterEdit;

impl GrantorState {
    /// The next update of the master's roster. It has no edits if the roster only has to be read.
    pub fn plan(&self, id: RegistrationId, master: &MasterFacts, node: &impl GrantorNode) -> Plan {
        let registration = &self.registrations[&id];
        match registration.register.as_ref().filter(|(_, slot)| *slot == master.roster_slot) {
            Some((register, _)) => Planner::new(self, registration, register, master, node).plan(),
            None => Plan::default(),
        }
    }
}

struct Planner<'a, N> {
    state: &'a GrantorState,
    registration: &'a Registration,
    register: &'a Register,
    master: &'a MasterFacts,
    node: &'a N,
    plan: Plan,
}

impl<'a, N: GrantorNode> Planner<'a, N> {
    fn new(
        state: &'a GrantorState,
        registration: &'a Registration,
        register: &'a Register,
        master: &'a MasterFacts,
        node: &'a N,
    ) -> Self {
        let guards = state.guards.clone();
        let recovery_count = state.recovery_count;
        let plan = Plan { guards, made_at: node.now(), recovery_count, ..Plan::default() };
        Planner { state, registration, register, master, node, plan }
    }

    fn plan(mut self) -> Plan {
        // A guard must not begin while nodes can still grant on a former master. That is ruled out only once this master is confirmed.
        if self.unreconciled().next().is_some() && !self.master.is_confirmed {
            return Plan::default();
        }
        if self.state.is_strict {
            self.plan.unknown_slots = self.find_unknown_slots();
        }
        let own = self.register.grantor(self.state.name());
        let status = if self.is_grantor(own.as_ref()) { self.serve(own.as_ref()) } else { self.join() };
        if status == GrantorStatus::Joining && self.plan.departure.is_some() && self.node.longest_lease_left_ms() == 0 {
            return self.withdraw(own.is_some());
        }
        let guards = self.plan.guards.to_stored(&self.register.guards(), self.master.clock);
        let has_new_guards = guards != self.register.guards();
        if has_new_guards {
            self.plan.edits.push(self.register.set_guards(&guards));
        }
        let (bound_ms, lease_max_ms) = self.own_bounds(status);
        let is_changed = own.as_ref().map_or(self.state.is_active(), |own| own.status != status);
        self.plan.concerns_peers = has_new_guards || (is_changed && status != GrantorStatus::Admitted);
        // A node that has just been admitted has no permit until its first refresh.
        let is_needed = is_changed
            || (status == GrantorStatus::Admitted && self.has_new_bound(own.as_ref()))
            || self.plan.is_reconciling
            || self.registration.joined.is_some() != (status == GrantorStatus::Joining)
            || (status != GrantorStatus::Joining && self.has_new_slots());
        if !is_needed && self.plan.edits.is_empty() && !self.is_refresh_due() {
            return Plan { departure: self.plan.departure, ..Plan::default() };
        }
        let refreshed_unix_ms =
            own.map_or(0, |own| own.refreshed_unix_ms.saturating_add(1)).max(self.master.clock.unix_ms);
        let entry = Grantor { status, refreshed_unix_ms, bound_ms, lease_max_ms, host: self.node.host().to_owned() };
        self.set(self.state.name(), Some(&entry));
        Plan { status: Some(status), bound_ms, ..self.plan }
    }

    /// The bound and the longest lease for this node's entry.
    fn own_bounds(&self, status: GrantorStatus) -> (u64, u64) {
        let has_stopped = matches!(status, GrantorStatus::Stopped | GrantorStatus::Left);
        let left_ms = if has_stopped { self.node.longest_lease_left_ms() } else { u64::MAX };
        (self.state.bound_ms().min(left_ms), self.state.lease_max_ms().min(left_ms))
    }

    /// Under `failover.strict`, a bound that follows a lowered `max_ttl` falls all the time, and goes with the next refresh.
    fn has_new_bound(&self, own: Option<&Grantor>) -> bool {
        let bound_ms = self.state.bound_ms();
        let listed_ms = own.map_or(0, |own| own.bound_ms);
        bound_ms > self.registration.written_ms || (bound_ms == 0 && listed_ms > 0)
    }

    fn is_refresh_due(&self) -> bool {
        let Registration { refreshed_at, valid_from, .. } = *self.registration;
        let is_fresh = |at: MonotonicTime| {
            let has_lapsed = at < valid_from || self.registration.valid_until == valid_from;
            !has_lapsed && self.node.now() < at.plus_ms(self.state.refresh_interval_ms() / 2)
        };
        self.state.is_active() && !refreshed_at.is_some_and(is_fresh)
    }

    fn unreconciled(&self) -> impl Iterator<Item = &'a UnreconciledRecovery> + use<'a, N> {
        let slots = &self.master.slots;
        self.state.unreconciled.iter().filter(move |unreconciled| unreconciled.slots.overlaps(slots))
    }

    fn set(&mut self, node: &str, grantor: Option<&Grantor>) {
        self.plan.edits.push(self.register.set_grantor(node, grantor));
    }

    fn begin_guard(&mut self, length_ms: u64, slots: &SlotSet, node: Option<&str>) {
        if length_ms > 0 {
            self.plan.guards.begin(length_ms, slots, node, self.master.clock, self.node.now());
        }
    }

    /// Whether the other grantors know this node, or know a node that knows it. Otherwise a grantor has to admit this node. By
    /// default it admits itself, and asks the nodes that it reaches to read its entry.
    fn is_grantor(&self, own: Option<&Grantor>) -> bool {
        let is_informed = || self.state.is_informed(&self.master.slots, self.node);
        match own.map(|own| own.status) {
            _ if !self.state.is_strict => true,
            Some(GrantorStatus::Admitted | GrantorStatus::Stopped | GrantorStatus::Left) => true,
            Some(GrantorStatus::Joining) => false,
            Some(GrantorStatus::Expected) => is_informed(),
            // The entry was flushed, or the roster has moved.
            None if self.node.now() < self.registration.valid_until => true,
            None => self.registration.refreshed_at.is_none() && !self.register.is_reconciled() && is_informed(),
        }
    }

    fn serve(&mut self, own: Option<&Grantor>) -> GrantorStatus {
        // The grantor that admitted this node had already decided the guards for all recoveries before this node asked to join.
        let decided_count = self.registration.joined.map_or(0, |(_, recovery_count)| recovery_count);
        let undecided: Vec<&UnreconciledRecovery> =
            self.unreconciled().filter(|unreconciled| unreconciled.number > decided_count).collect();
        let awaits_unlisted = self.add_expected_grantors(&undecided);
        let awaits_listed = self.remove_silent_nodes();
        self.remove_outdated_markers();
        for unreconciled in &undecided {
            for MissingLeases { node, until } in &unreconciled.missing {
                // Only now is it certain that no node acknowledges leases on a former master.
                let since = if self.state.is_strict { unreconciled.completed_at } else { self.node.now() };
                self.begin_guard(until.micros_since(since).div_ceil(1000), &unreconciled.slots, node.as_deref());
            }
        }
        let is_awaiting =
            if self.state.is_strict { awaits_unlisted || awaits_listed } else { self.awaits_member(&undecided) };
        let is_new = !self.register.is_reconciled() || self.unreconciled().next().is_some();
        if is_new && (is_awaiting || !self.master.is_confirmed) {
            return GrantorStatus::Admitted;
        }
        self.guard_unknown_slots(&self.overdue_slots());
        if is_new {
            for UnreconciledRecovery { slots, earlier_guards, markers, .. } in undecided {
                // By default, nobody has admitted this node. If the others have decided already, a guard can be from after the recovery.
                let is_first = self.state.is_strict || !self.register.is_reconciled();
                for id in if is_first { self.plan.guards.ids() } else { earlier_guards.clone() } {
                    self.plan.guards.extend_one_to(id, &slots.without(&vouched_slots(markers, id, self.register)));
                }
            }
            self.mark_reconciled();
        }
        self.publish_reconciled_slots(false);
        self.plan.departure = self.node.departure();
        match self.plan.departure {
            // Another node may have taken over the leases already.
            Some(_) if own.is_some_and(|own| own.status == GrantorStatus::Left) => GrantorStatus::Left,
            Some(Departure::Stopped) => GrantorStatus::Stopped,
            Some(Departure::Left) => GrantorStatus::Left,
            None => {
                self.admit_joining_nodes();
                GrantorStatus::Admitted
            }
        }
    }

    /// Whether a member of a round with a silent node has yet to write its entry, which comes with its guards. That member may be the
    /// only one that knows the silent node's bound, and may not get this node's messages.
    fn awaits_member(&self, undecided: &[&UnreconciledRecovery]) -> bool {
        let is_recent =
            |recovery: &UnreconciledRecovery| self.node.now() < recovery.completed_at.plus_ms(self.state.grace_ms);
        let has_entry = |node: &str| self.register.grantor(node).is_some_and(|it| it.status != GrantorStatus::Expected);
        let recoveries = undecided.iter().filter(|recovery| recovery.has_silent_nodes && is_recent(recovery));
        recoveries
            .flat_map(|recovery| &recovery.present_nodes)
            .any(|node| node != self.state.name() && !has_entry(node))
    }

    /// Lists the grantors of earlier registers that this one lacks. Returns whether there are any.
    fn add_expected_grantors(&mut self, undecided: &[&UnreconciledRecovery]) -> bool {
        let mut expected = self.registration.unlisted.clone();
        expected.extend(undecided.iter().flat_map(|unreconciled| unreconciled.expected.clone()));
        let gained = self.master.slots.without(&self.registration.slots);
        let sources = self.state.registrations.values().filter(|other| other.register.is_some());
        expected.extend(sources.filter(|other| other.slots.overlaps(&gained)).flat_map(Registration::known_grantors));
        expected.retain(|node, grantor| {
            let is_needed = self.state.is_strict || grantor.bound_ms > 0;
            is_needed && !self.registration.others.contains_key(node) && !self.node.has_taken_over(node)
        });
        for (node, grantor) in &expected {
            self.set(node, Some(&Grantor { status: GrantorStatus::Expected, ..grantor.clone() }));
        }
        !expected.is_empty()
    }

    /// Removes the nodes that have not refreshed their entries, and begins a guard for their leases. Returns whether one is still expected.
    fn remove_silent_nodes(&mut self) -> bool {
        let mut is_awaiting = false;
        for (node, observed) in &self.registration.others {
            let Grantor { status, bound_ms, .. } = observed.grantor;
            // A node that has met it must find the entry, and begin the guard.
            let answers_for_it = self.state.answers_for(node);
            let silence_ms = self.state.silence_ms(status);
            let is_silent = observed.is_unchanged_for(if answers_for_it { silence_ms } else { silence_ms + bound_ms });
            // A node that is still stopping writes its own entry.
            let is_final =
                status != GrantorStatus::Admitted || observed.is_unchanged_for(2 * self.state.refresh_interval_ms());
            match status {
                // Idle nodes would otherwise remove one another for ever.
                _ if bound_ms == 0 && !self.state.is_active() => {}
                GrantorStatus::Stopped | GrantorStatus::Expected | GrantorStatus::Admitted
                    if is_final && self.node.has_taken_over(node) =>
                {
                    self.set(node, Some(&Grantor { status: GrantorStatus::Left, ..observed.grantor.clone() }));
                }
                GrantorStatus::Stopped if self.master.clock.unix_ms <= observed.grantor.leases_end_unix_ms() => {}
                GrantorStatus::Stopped => self.set(
                    node,
                    Some(&Grantor {
                        status: GrantorStatus::Left,
                        bound_ms: 0,
                        lease_max_ms: 0,
                        ..observed.grantor.clone()
                    }),
                ),
                GrantorStatus::Admitted | GrantorStatus::Expected if is_silent && answers_for_it => {
                    // The node that has listed an expected one may have been out of touch, and guessed its bound.
                    let is_own_bound = !self.state.is_strict || status == GrantorStatus::Admitted;
                    self.begin_guard(bound_ms, &SlotSet::default(), is_own_bound.then_some(node));
                    self.set(node, None);
                    self.mark_missed(node, &observed.grantor);
                }
                GrantorStatus::Expected => is_awaiting = true,
                _ if is_silent => self.set(node, None),
                _ => {}
            }
        }
        is_awaiting
    }

    /// An expected node has not registered here, so this master may lack its leases from an earlier one.
    fn mark_missed(&mut self, node: &str, grantor: &Grantor) {
        let vouches = grantor.status == GrantorStatus::Admitted && grantor.bound_ms > 0 && self.master.is_confirmed;
        let marker = vouches.then(|| Marker {
            tag: self.register.tag.clone(),
            until_unix_ms: self.master.clock.unix_ms.saturating_add(grantor.bound_ms),
            places: self.master.places.limited_to(&self.master.slots.without(&self.master.closed_slots)),
        });
        self.plan.edits.push(self.register.set_marker(node, marker));
    }

    /// Removes the markers of nodes that have registered again, or whose leases have ended.
    fn remove_outdated_markers(&mut self) {
        for (node, marker) in self.register.markers() {
            let is_due = marker.is_none_or(|marker| marker.until_unix_ms < self.master.clock.unix_ms);
            if is_due || self.register.grantor(node).is_some() {
                self.add_unless_edited(self.register.set_marker(node, None));
            }
        }
    }

    fn add_unless_edited(&mut self, edit: RosterEdit) {
        if self.plan.edits.iter().all(|other| other.field != edit.field) {
            self.plan.edits.push(edit);
        }
    }

    fn admit_joining_nodes(&mut self) {
        let is_waiting = |observed: &ObservedGrantor| {
            observed.grantor.status == GrantorStatus::Joining && !observed.is_unchanged_for(self.state.grace_ms)
        };
        let waiting: Vec<_> = self.registration.others.iter().filter(|(_, observed)| is_waiting(observed)).collect();
        let may_admit = self.master.is_confirmed && self.state.rises_from <= self.node.now();
        for (node, observed) in waiting.into_iter().filter(|_| may_admit) {
            self.set(node, Some(&Grantor { status: GrantorStatus::Admitted, ..observed.grantor.clone() }));
        }
    }

    fn mark_reconciled(&mut self) {
        self.plan.is_reconciling = true;
        if self.register.is_reconciled() {
            return;
        }
        for node in self.register.outdated_nodes().filter(|node| *node != self.state.name()) {
            self.add_unless_edited(self.register.set_grantor(node, None));
        }
    }

    /// The longest lease of this node, and of any that the register or a recovery shows.
    fn longest_lease_ms(&self) -> u64 {
        let expected = self.unreconciled().flat_map(|it| it.expected.values().map(Grantor::longest_lease_ms));
        expected.fold(self.state.lease_max_ms().max(self.register.longest_lease_ms()), u64::max)
    }

    /// The longest wait that the register or a recovery shows. It includes its margin, so that guards do not grow from one to the next.
    fn longest_wait_ms(&self) -> u64 {
        let missing = self.unreconciled().flat_map(|it| &it.missing);
        missing.map(|it| it.until.micros_since(self.node.now()) / 1000).fold(self.register.longest_guard_ms(), u64::max)
    }
}
