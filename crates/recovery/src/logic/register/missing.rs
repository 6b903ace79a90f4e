//! Decides, when a recovery has completed, whose leases it may have missed.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{PermitSource, SHORT_LEASE_MAX_MS, SlotSet};

use super::fields::Grantor;
use super::plan::GrantorNode;
use super::registration::{Grantors, Registration};
use super::state::GrantorState;
use super::unreconciled::{MissingLeases, UnreconciledRecovery};

/// A round that has restored locks. Outside a cluster, all keys are in slot 0.
#[derive(Debug, Clone, Default)]
pub struct CompletedRecovery {
    /// The epoch of the master on which it has run.
    pub epoch: String,
    pub slots: SlotSet,
    /// When this node began it.
    pub started_at: MonotonicTime,
    /// The round is for slots that have moved, so their master has no new register.
    pub is_for_moved_slots: bool,
    /// Such a round has restored some of them. The others stay closed, and get further rounds.
    pub opens_moved_slots: bool,
    /// The other nodes had completed it without this one.
    pub is_late: bool,
    /// Empty if this node had to recover without a roster.
    pub present_nodes: Vec<String>,
    pub silent_nodes: Vec<String>,
    /// This node has not restored all its own `LOCK.*` leases.
    pub has_lost_leases: bool,
    /// Some of its leases have given way to its peers' later records.
    pub has_yielded_leases: bool,
}

/// Another node's entry, and when this node last read it.
type KnownGrantor = (String, Grantor, MonotonicTime);

impl GrantorState {
    /// Call it before the slots are opened.
    pub fn on_recovery(&mut self, recovery: CompletedRecovery, node: &impl GrantorNode) {
        let mut expected = Grantors::new();
        let mut missing = Vec::new();
        for (name, grantor, read_at) in self.grantors_before(&recovery) {
            // Under `failover.strict`, the others go on without a node that has been silent for this long, so it cannot rely on a bound.
            let is_stale = self.is_strict && read_at.plus_ms(self.patience_ms()) <= recovery.started_at;
            let grantor = if is_stale { Grantor { bound_ms: grantor.longest_lease_ms(), ..grantor } } else { grantor };
            let is_away = !recovery.present_nodes.contains(&name) && !node.has_taken_over(&name);
            if self.is_strict && is_away && !node.has_ended(&name, &grantor.host) {
                self.rises_from = recovery.started_at.plus_ms(self.patience_ms() + self.validity_ms());
            }
            if !self.is_missing(&name, &recovery, node) {
                expected.insert(name, grantor);
            } else if grantor.bound_ms > 0 {
                let until = self.end_of_leases(&grantor, read_at, &recovery, node.now());
                missing.push(MissingLeases { node: (!is_stale).then_some(name), until });
            }
        }
        let followed = || self.registrations.values().filter(|known| known.slots.overlaps(&recovery.slots));
        let earlier_guards = if followed().next().is_some() { self.guards.ids() } else { Vec::new() };
        let markers =
            followed().filter(|_| !recovery.is_for_moved_slots).flat_map(|known| known.markers.clone()).collect();
        // This recovery takes its slots from the earlier ones, so a master that keeps failing does not grow the list.
        for earlier in self.unreconciled.iter_mut().filter(|earlier| earlier.slots.overlaps(&recovery.slots)) {
            // Under `failover.strict`, a guard has its full length when it begins.
            let delay_ms = if self.is_strict { node.now().micros_since(earlier.completed_at) / 1000 } else { 0 };
            let delayed =
                |leases: &MissingLeases| MissingLeases { until: leases.until.plus_ms(delay_ms), ..leases.clone() };
            missing.extend(earlier.missing.iter().map(delayed).filter(|leases| leases.until > node.now()));
            earlier.slots.subtract(&recovery.slots);
        }
        self.unreconciled.retain(|earlier| !earlier.slots.is_empty());
        // B recovers a master without A, and so numbers a hold anew that A has released and granted to another. If that master fails too
        // and A takes part, B's record wins. So the guard for A's leases must run to its end. A late node sees such a record as a conflict.
        if recovery.has_lost_leases || (recovery.has_yielded_leases && !recovery.is_late) {
            self.lost_leases_until = node.now().plus_ms(self.bound_ms());
        }
        if recovery.has_lost_leases {
            // For a late node, either the others have begun a guard, or its keys have been free since their recovery.
            if self.is_strict || !recovery.is_late {
                missing.push(MissingLeases {
                    node: None,
                    until: node.now().plus_ms(self.lease_max_ms().max(self.bound_ms())),
                });
            }
        }
        // A round for slots need not list a missing node of their former master.
        let may_have_missed_node =
            recovery.is_late || !recovery.silent_nodes.is_empty() || (recovery.opens_moved_slots && !self.is_strict);
        if may_have_missed_node || !missing.is_empty() || !self.guards.is_empty() {
            self.undecided_slots.extend_from(&recovery.slots);
        }
        if may_have_missed_node {
            // Another node may know more about the missing ones, and has to store its guards before this one grants.
            let affected = self
                .registrations
                .values_mut()
                .filter(|known| known.slots.overlaps(&recovery.slots) || known.epoch == recovery.epoch);
            affected.for_each(Registration::forget_seen);
        }
        self.recovery_count += 1;
        let CompletedRecovery { epoch, slots, present_nodes, silent_nodes, .. } = recovery;
        let number = self.recovery_count;
        let completed_at = node.now();
        self.unreconciled.push(UnreconciledRecovery {
            number,
            epoch,
            slots,
            completed_at,
            present_nodes,
            has_silent_nodes: !silent_nodes.is_empty(),
            earlier_guards,
            markers,
            expected,
            missing,
        });
    }

    /// The other nodes that may have had leases in the recovered slots. A node can come more than once.
    fn grantors_before(&self, recovery: &CompletedRecovery) -> Vec<KnownGrantor> {
        let mut known = Vec::new();
        for registration in self.registrations.values() {
            let has_slots = registration.slots.overlaps(&recovery.slots);
            let is_relevant =
                |name: &String| has_slots || (recovery.is_for_moved_slots && recovery.silent_nodes.contains(name));
            let grantors =
                registration.known_grantors().filter(|(name, _)| is_relevant(name) && self.answers_for(name));
            known.extend(grantors.map(|(name, grantor)| (name, grantor, registration.in_touch_at(self.is_strict))));
        }
        known.extend(
            self.announced.iter().map(|(name, (bound_ms, at))| (name.clone(), Grantor::announced(*bound_ms), *at)),
        );
        for earlier in self.unreconciled.iter().filter(|earlier| earlier.slots.overlaps(&recovery.slots)) {
            let unlisted = earlier.expected.iter().filter(|(name, _)| known.iter().all(|(known, ..)| known != *name));
            let unlisted: Vec<_> =
                unlisted.map(|(name, grantor)| (name.clone(), grantor.clone(), recovery.started_at)).collect();
            known.extend(unlisted);
        }
        known.sort_by_key(|(_, grantor, _)| grantor.bound_ms);
        known
    }

    /// Under `failover.strict`, a node that the round of an epoch has not listed gets time to register. After a move, the slots' new
    /// master has an older register, and an entry there does not show that its node has restored its leases.
    fn is_missing(&self, name: &String, recovery: &CompletedRecovery, node: &impl GrantorNode) -> bool {
        let is_absent = match self.is_strict {
            true if !recovery.is_for_moved_slots => recovery.silent_nodes.contains(name),
            false if recovery.present_nodes.is_empty() => false,
            _ => !recovery.present_nodes.contains(name),
        };
        is_absent && !node.has_taken_over(name)
    }

    /// When the leases of a missing `grantor` have ended.
    fn end_of_leases(
        &self,
        grantor: &Grantor,
        read_at: MonotonicTime,
        recovery: &CompletedRecovery,
        now: MonotonicTime,
    ) -> MonotonicTime {
        if self.is_strict {
            // On a former master, it may have acknowledged one until its confirmation ran out.
            return now.plus_ms(self.validity_ms() + grantor.bound_ms);
        }
        // By default, a node answers only for the leases that were granted while it was in touch, so before it began the recovery.
        let granted_until = now.min(read_at.plus_ms(self.patience_ms()));
        granted_until.plus_ms(grantor.bound_ms).min(recovery.started_at.plus_ms(SHORT_LEASE_MAX_MS))
    }
}
