//! Holds what one node knows of grantors and guards, and decides whether it may acknowledge a lease.

use std::collections::{BTreeMap, BTreeSet};

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{
    GrantStop, LeaseStep, OpenPermit, Permit, PermitSource, SHORT_LEASE_MAX_MS, SLOT_COUNT, SlotSet,
};

use super::bound::RecentLeases;
use super::fields::{GrantorStatus, Register};
use super::guards::{GuardStatus, Guards};
use super::markers::known_markers;
use super::plan::{GrantorNode, MasterFacts, Plan};
use super::registration::{ObservedGrantor, Registration};
use super::unreconciled::UnreconciledRecovery;
use crate::logic::{Roster, RoundTrip};

/// A bound stays for this long after its last use, so that a node with occasional locks need not raise it for each.
const LINGER_MS: u64 = 5000;
const REFRESH_INTERVAL_MAX_MS: u64 = 500;
/// Within this time, a node that has returned has polled the masters several times.
const RETURN_MS: u64 = 1500;
/// See [`GrantorState::patience_ms`].
const PATIENCE_GRACES: u64 = 3;

/// Stands for this node's registration with one master in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegistrationId(u64);

/// An entry of this node that the other nodes have yet to see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unseen {
    bound_ms: u64,
    version: u64,
    /// The IDs of the peers that need not be asked. One of them may have just been killed, and would not answer.
    pub asked_peers: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub struct GrantorState {
    name: String,
    pub(super) grace_ms: u64,
    pub(super) is_strict: bool,
    pub(super) registrations: BTreeMap<RegistrationId, Registration>,
    registration_count: u64,
    pub(super) unreconciled: Vec<UnreconciledRecovery>,
    pub(super) recovery_count: u64,
    /// The slots of the recoveries that may have missed leases, until this node and its peers have stored their guards.
    pub(super) undecided_slots: SlotSet,
    pub(super) guards: Guards,
    /// Those of the known grantors that this node has seen alive.
    met_nodes: BTreeSet<String>,
    /// The bounds in the peers' heartbeats that this node has yet to read in the registers, and when it last heard each.
    pub(super) announced: BTreeMap<String, (u64, MonotonicTime)>,
    recent: RecentLeases,
    /// Under `failover.strict`: the longest lease that this node can have, also if `max_ttl` was lowered or it has taken over those of
    /// another node, and when that would end.
    limit: (u64, MonotonicTime),
    /// Until then, a lease that this node has failed to restore may be held.
    pub(super) lost_leases_until: MonotonicTime,
    /// Under `failover.strict`: until then a node that has missed a recovery may rely on the bounds that it knows, so none may rise.
    pub(super) rises_from: MonotonicTime,
    /// The guards for this node's leases, and since when it has been back on all masters.
    returned: Option<(Vec<u64>, MonotonicTime)>,
    slot_count: usize,
}

impl GrantorState {
    pub fn new(name: String, grace_ms: u64, is_strict: bool, is_cluster: bool) -> GrantorState {
        let slot_count = if is_cluster { SLOT_COUNT.into() } else { 1 };
        GrantorState { name, grace_ms, is_strict, slot_count, ..GrantorState::default() }
    }

    pub fn is_cluster(&self) -> bool {
        self.slot_count > 1
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// How long a refresh lets this node acknowledge leases. The others remove it after twice that time.
    pub(super) fn validity_ms(&self) -> u64 {
        self.grace_ms / 2
    }

    /// For how long a node that is out of touch relies on the bounds that it knows. Under `failover.strict`, no bound rises without it
    /// in that time.
    pub(super) fn patience_ms(&self) -> u64 {
        self.grace_ms * PATIENCE_GRACES
    }

    /// After how long an entry that has not changed is removed.
    pub(super) fn silence_ms(&self, status: GrantorStatus) -> u64 {
        if self.is_strict && status == GrantorStatus::Admitted { self.patience_ms() } else { self.grace_ms }
    }

    pub fn refresh_interval_ms(&self) -> u64 {
        (self.grace_ms / 6).clamp(1, REFRESH_INTERVAL_MAX_MS)
    }

    pub fn register(&mut self, epoch: &str) -> RegistrationId {
        // A registration whose epoch has ended is needed only while it has slots.
        self.registrations.retain(|_, known| !known.slots.is_empty() || !known.epoch.is_empty());
        self.registration_count += 1;
        let id = RegistrationId(self.registration_count);
        self.registrations.insert(id, Registration { epoch: epoch.to_owned(), ..Registration::default() });
        id
    }

    /// Records that this node has left the epoch. The registration keeps the grantors until their slots are reconciled elsewhere.
    pub fn unregister(&mut self, id: RegistrationId) {
        self.registrations.entry(id).and_modify(|known| {
            (known.epoch, known.register, known.is_exempt, known.evicting_slots) = Default::default();
        });
    }

    pub(super) fn is_informed(&self, slots: &SlotSet, node: &impl GrantorNode) -> bool {
        slots.without(&self.slots_with_known_grantors(node)).is_empty()
    }

    /// The slots in which this node would know of every grantor, or of a node that knows it. A new node that gets no answer from any grantor
    /// waits for their longest lease, so this node can rely on its knowledge for that long.
    pub(super) fn slots_with_known_grantors(&self, node: &impl GrantorNode) -> SlotSet {
        let is_recent = |at: MonotonicTime| node.now() < at.plus_ms(node.lease_max_ms().max(self.validity_ms()));
        let mut slots = SlotSet::default();
        for known in self.registrations.values().filter(|known| known.confirmed_at.is_some_and(is_recent)) {
            slots.extend_from(&known.slots);
        }
        slots
    }

    /// See [`Grantor::lease_max_ms`](super::fields::Grantor::lease_max_ms).
    pub(super) fn lease_max_ms(&self) -> u64 {
        self.strict_limit_ms().unwrap_or(0)
    }

    /// Lets the bound fall. Call it before each plan.
    pub fn on_tick(&mut self, node: &impl GrantorNode) {
        let now = node.now();
        self.guards.drop_expired(now);
        if self.is_strict {
            let until = self.limit.1.max(now.plus_ms(node.lease_max_ms()));
            self.limit = (until.micros_since(now).div_ceil(1000), until);
        }
        // Without messages, a rise takes too long to let it happen often.
        if self.is_strict && !node.has_channels() {
            self.recent.record(LeaseStep::LONG.bit(), now);
        }
        let linger_ms = if node.has_channels() { LINGER_MS } else { SHORT_LEASE_MAX_MS };
        let limit_ms = self.strict_limit_ms();
        self.recent.expire(now, linger_ms, !self.recent.is_empty() && node.has_leases(), limit_ms);
        let bound_ms = self.bound_ms();
        for known in self.registrations.values_mut() {
            (known.written_ms, known.settled_ms) = (known.written_ms.min(bound_ms), known.settled_ms.min(bound_ms));
            known.seen_ms = known.seen_ms.map(|seen_ms| seen_ms.min(bound_ms));
        }
    }

    /// Whether this node keeps its entries fresh. By default, one that grants nothing need not.
    pub fn is_active(&self) -> bool {
        self.is_strict
            || !self.recent.is_empty()
            || !self.undecided_slots.is_empty()
            || !self.guards.of_node(&self.name).0.is_empty()
    }

    /// Whether the register has to be read at each interval, because a node has leases that a guard would have to cover, or grants
    /// wait for a change of the master.
    pub fn is_watched(&self, id: RegistrationId) -> bool {
        let registration = &self.registrations[&id];
        self.is_active()
            || !self.guards.is_empty()
            || registration.register.is_none()
            || !registration.evicting_slots.is_empty()
            || registration.known_grantors().any(|(_, grantor)| grantor.bound_ms > 0)
    }

    /// What the other nodes have to be asked to read, if anything.
    pub fn unseen(&self, id: RegistrationId, now: MonotonicTime) -> Option<Unseen> {
        let known = &self.registrations[&id];
        let is_unseen = known.seen_ms < Some(known.written_ms);
        let is_due = self.is_active() && now < known.valid_until && (is_unseen || known.has_new_peer);
        let asked_peers = || if is_unseen { BTreeSet::new() } else { known.asked_peers.clone() };
        is_due.then(|| Unseen { bound_ms: known.written_ms, version: known.seen_version, asked_peers: asked_peers() })
    }

    /// Records that the peers in `unseen` have read it, or have had the time to. `readers` are those that have answered. Returns
    /// `false` if `failover.strict` has to wait for another one.
    pub fn on_seen(&mut self, id: RegistrationId, unseen: Unseen, readers: &[String], node: &impl GrantorNode) -> bool {
        let known = self.registrations.get_mut(&id).expect("a registration stays while its epoch is open");
        let has_read = |(name, other): (&String, &ObservedGrantor)| {
            matches!(other.grantor.status, GrantorStatus::Stopped | GrantorStatus::Left)
                || readers.contains(name)
                || other.refresh_count >= 2
                || node.has_ended(name, &other.grantor.host)
        };
        let is_rise = unseen.bound_ms > known.settled_ms;
        let have_all_read =
            self.rises_from <= node.now() && known.unlisted.is_empty() && known.others.iter().all(has_read);
        if self.is_strict && is_rise && !have_all_read {
            return false;
        }
        if known.seen_version == unseen.version {
            known.seen_ms = Some(unseen.bound_ms.min(known.written_ms));
            known.settled_ms = unseen.bound_ms.min(known.written_ms);
            (known.asked_peers, known.has_new_peer) = (unseen.asked_peers, false);
            // The next reading has the guards that the readers have stored. If a node was silent, it shows that the master was not.
            known.require_refresh(node.now());
        }
        true
    }

    /// Makes leases wait for another refresh. When a peer has not answered, that shows that the fault is not the master's.
    pub fn require_refresh(&mut self, now: MonotonicTime) {
        self.registrations.values_mut().for_each(|known| known.require_refresh(now));
    }

    /// Lets this node grant in `slots` although their master cannot keep a register, or ends that.
    pub fn set_exempt(&mut self, id: RegistrationId, slots: Option<&SlotSet>) {
        debug_assert!(!self.is_strict || slots.is_none());
        let known = self.registrations.get_mut(&id).expect("a registration stays while its epoch is open");
        known.is_exempt = slots.is_some();
        if let Some(slots) = slots {
            known.slots.extend_from(slots);
            self.undecided_slots.subtract(slots);
        }
    }

    pub fn set_evicting(&mut self, id: RegistrationId, master: &MasterFacts) {
        let slots = if master.is_evicting { master.slots.clone() } else { SlotSet::default() };
        self.registrations.entry(id).and_modify(|known| known.evicting_slots = slots);
    }

    /// Whether this node begins a guard if it misses `node`. By default it does not for one that had ended before it came, such as the
    /// earlier run of a single node.
    pub(super) fn answers_for(&self, node: &str) -> bool {
        self.is_strict || self.met_nodes.contains(node)
    }

    /// An announcement says nothing that a later reading of all registers lacks. A recovery has used it by then.
    fn forget_read_announcements(&mut self) {
        let mut announced = std::mem::take(&mut self.announced);
        announced.retain(|_, (_, heard_at)| !self.holds_on_all_masters(|known| known.read_at > *heard_at));
        self.announced = announced;
    }

    fn update_met_nodes(&mut self, id: RegistrationId, node: &impl GrantorNode) {
        for (name, other) in &self.registrations[&id].others {
            if !self.met_nodes.contains(name) && (other.refresh_count > 0 || node.is_peer(name)) {
                self.met_nodes.insert(name.clone());
            }
        }
        self.met_nodes.retain(|name| {
            self.registrations
                .values()
                .any(|known| known.others.contains_key(name) || known.unlisted.contains_key(name))
                || self.unreconciled.iter().any(|recovery| recovery.expected.contains_key(name))
        });
    }

    /// Ends the guards for this node's leases when it has been back for a while, so that it has noticed every failover and move.
    fn end_own_guards(&mut self, now: MonotonicTime) {
        let (ids, slots) = self.guards.of_node(&self.name);
        let is_confirmed =
            |known: &Registration| known.confirmed_at.is_some_and(|at| now < at.plus_ms(self.validity_ms()));
        let is_back = |known: &Registration| {
            is_confirmed(known) && known.seen_ms >= Some(self.bound_ms()) && !known.closed_slots.overlaps(&slots)
        };
        if ids.is_empty()
            || now < self.lost_leases_until
            || !self.unreconciled.is_empty()
            || !self.has_all_slots(is_back)
        {
            self.returned = None;
            return;
        }
        let since = self.returned.take().filter(|(known, _)| *known == ids).map_or(now, |(_, since)| since);
        if since.plus_ms(RETURN_MS) <= now {
            ids.into_iter().for_each(|id| self.guards.end(id));
        } else {
            self.returned = Some((ids, since));
        }
    }

    fn has_all_slots(&self, is_counted: impl Fn(&Registration) -> bool) -> bool {
        let mut covered = SlotSet::default();
        self.registrations
            .values()
            .filter(|known| is_counted(known))
            .for_each(|known| covered.extend_from(&known.slots));
        covered.len() >= self.slot_count
    }

    /// Handles the master's reply to the edits of `plan`.
    pub fn on_reply(
        &mut self,
        id: RegistrationId,
        plan: Plan,
        (is_applied, roster, trip): (bool, Roster, RoundTrip),
        master: &MasterFacts,
        node: &impl GrantorNode,
    ) {
        let Some(register) = Register::of(roster, &self.registrations[&id].epoch, self.is_cluster()) else {
            return;
        };
        let tag_of = |known: &Registration| known.register.as_ref().map(|(register, _)| register.tag.clone());
        // If a flush or a new round has changed the tag meanwhile, the update has written fields that nobody reads.
        if is_applied && tag_of(&self.registrations[&id]).as_ref() == Some(&register.tag) {
            self.commit(id, plan, master);
        }
        self.read(id, (register, trip), master);
        self.update_met_nodes(id, node);
        self.forget_read_announcements();
        self.end_own_guards(node.now());
        self.mark_guards_decided(id, node.now());
    }

    /// A permit for any lease shows that this node has read the guards which its peers have stored.
    fn mark_guards_decided(&mut self, id: RegistrationId, now: MonotonicTime) {
        let registration = &self.registrations[&id];
        if !self.undecided_slots.is_empty() && registration.permits(0, now) {
            let mut decided = registration.slots.clone();
            self.unreconciled.iter().for_each(|recovery| decided.subtract(&recovery.slots));
            self.undecided_slots.subtract(&decided);
        }
    }

    fn commit(&mut self, id: RegistrationId, plan: Plan, master: &MasterFacts) {
        let Some(status) = plan.status else { return };
        debug_assert!(plan.recovery_count <= self.recovery_count, "a plan covers only recoveries that have happened");
        let valid_until = plan.made_at.plus_ms(self.validity_ms());
        self.guards.merge(plan.guards);
        let earlier = self.registrations.values().filter(|known| known.slots.overlaps(&master.slots));
        let has_new_peer = earlier.clone().any(|known| known.has_new_peer);
        let inherited =
            earlier.map(|known| (known.seen_ms, known.settled_ms)).reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)));
        let registration = self.registrations.get_mut(&id).expect("a registration stays while its epoch is open");
        // The other nodes bring what they have seen from the earlier register.
        if registration.refreshed_at.replace(plan.made_at).is_none() {
            (registration.seen_ms, registration.settled_ms) = inherited.unwrap_or_default();
            registration.has_new_peer = has_new_peer;
        }
        if plan.bound_ms > registration.written_ms {
            registration.others.values_mut().for_each(|other| other.refresh_count = 0);
        }
        registration.written_ms = plan.bound_ms;
        let is_valid = status == GrantorStatus::Admitted && plan.made_at >= registration.valid_from;
        registration.valid_until = if is_valid { valid_until } else { plan.made_at };
        if status == GrantorStatus::Joining {
            registration.joined.get_or_insert((plan.made_at, plan.recovery_count));
            return;
        }
        (registration.joined, registration.unlisted) = Default::default();
        registration.slots.extend_from(&master.slots);
        registration.confirmed_at = master.is_confirmed.then_some(plan.made_at).or(registration.confirmed_at);
        registration.record_unknown_slots(plan.unknown_slots.clone(), plan.made_at);
        for unreconciled in
            self.unreconciled.iter_mut().filter(|unreconciled| unreconciled.number <= plan.recovery_count)
        {
            let is_of_this_master = unreconciled.epoch == registration.epoch;
            if is_of_this_master && unreconciled.slots.overlaps(&master.slots) {
                (unreconciled.expected, unreconciled.missing) = Default::default();
            }
            if plan.is_reconciling || !is_of_this_master {
                unreconciled.slots.subtract(&master.slots);
            }
        }
        self.unreconciled.retain(|unreconciled| !unreconciled.slots.is_empty());
        self.registrations.values_mut().for_each(|known| known.slots.subtract(&plan.unknown_slots));
        // Under `failover.strict`, only a confirmed master shows who has granted in a slot. A new master gets its first slot before it is
        // confirmed, and until then this node knows the slot's grantors from the former one.
        let knows_grantors = master.is_confirmed || !self.is_strict;
        if knows_grantors && !self.is_unreconciled(&master.slots) && !master.may_have_lost_keys {
            let others = self.registrations.iter_mut().filter(|(other, _)| **other != id);
            others.for_each(|(_, other)| other.slots.subtract(&master.slots));
        }
    }

    fn read(&mut self, id: RegistrationId, (register, trip): (Register, RoundTrip), master: &MasterFacts) {
        let slot = master.roster_slot;
        let clock = master.clock;
        let now = trip.replied_at;
        let registration = self.registrations.get_mut(&id).expect("a registration stays while its epoch is open");
        let earlier =
            registration.register.as_ref().filter(|_| registration.is_continued_by(&register, slot, &self.name));
        self.guards.adopt(&register.guards(), &earlier.map(|(earlier, _)| earlier.guards()).unwrap_or_default(), clock);
        // This node may have taken over their leases.
        for (_, left) in register.grantors().filter(|(_, other)| other.status == GrantorStatus::Left) {
            self.limit.1 = self.limit.1.max(now.plus_ms(left.lease_max_ms));
        }
        // The others have removed this node, and may have forgotten its bound.
        if !registration.is_valid(now) && registration.refreshed_at.is_some() && register.grantor(&self.name).is_none()
        {
            registration.forget_seen();
            (registration.written_ms, registration.settled_ms) = (0, 0);
        }
        registration.closed_slots = master.closed_slots.clone();
        registration.markers = known_markers(&register, master);
        registration.read((register, slot), trip, &self.name, self.grace_ms);
    }

    pub fn is_unreconciled(&self, slots: &SlotSet) -> bool {
        self.unreconciled.iter().any(|unreconciled| unreconciled.slots.overlaps(slots))
    }

    pub fn guard_status(&self, now: MonotonicTime) -> Option<GuardStatus> {
        self.guards.status(now)
    }

    /// Whether this node waits for another one's update of the register.
    pub fn is_waiting(&self, id: RegistrationId, slots: &SlotSet) -> bool {
        let registration = &self.registrations[&id];
        registration.joined.is_some() || registration.unknown_slots.is_some() || self.is_unreconciled(slots)
    }

    /// Whether this node has read the entry of `node` in the register of `slot` since `asked_at`, and has stored its own guards there.
    pub fn has_witnessed(&self, node: &str, slot: u16, asked_at: MonotonicTime) -> bool {
        let may_owe_guards =
            |known: &Registration| self.unreconciled.iter().any(|recovery| recovery.epoch == known.epoch);
        let has_read = |known: &Registration| {
            known.read_at >= asked_at && known.others.contains_key(node) && (self.is_strict || !may_owe_guards(known))
        };
        let mut of_slot = self.registrations.values().filter(|known| known.slots.contains(slot) || known.is_joining());
        let owes_guards = |recovery: &UnreconciledRecovery| !self.is_strict && recovery.slots.contains(slot);
        of_slot.any(|known| known.is_exempt || has_read(known)) && !self.unreconciled.iter().any(owes_guards)
    }

    /// Records the bound that `node` has announced by `heard_at`. Returns whether the registers have to be read for it. Until then it
    /// stands for that node's entries, because this node may get no connection.
    pub fn on_announced_bound(&mut self, node: &str, bound_ms: u64, heard_at: MonotonicTime) -> bool {
        let has_bound =
            |known: &Registration| known.others.get(node).is_some_and(|other| other.grantor.bound_ms >= bound_ms);
        let is_unread =
            bound_ms > 0 && !self.holds_on_all_masters(|known| has_bound(known) || known.read_at > heard_at);
        match is_unread && !self.is_strict {
            true => self.announced.insert(node.to_owned(), (bound_ms, heard_at)),
            false => self.announced.remove(node),
        };
        is_unread
    }

    /// Whether `is_met` by the registration with every master that can keep a register, and by those that await a recovery.
    fn holds_on_all_masters(&self, is_met: impl Fn(&Registration) -> bool) -> bool {
        let mut used =
            self.registrations.values().filter(|known| !known.epoch.is_empty() || !known.slots.is_empty()).peekable();
        used.peek().is_some() && used.all(|known| known.is_exempt || is_met(known))
    }

    pub fn has_register(&self) -> bool {
        self.registrations.values().any(|known| known.register.is_some())
    }

    /// Whether any register lists `node` as having `failover.strict`.
    pub fn knows_strict_grantor(&self, node: &str) -> bool {
        self.registrations
            .values()
            .any(|known| known.others.get(node).is_some_and(|other| other.grantor.lease_max_ms > 0))
    }
}

impl PermitSource for GrantorState {
    fn record_leases(&mut self, steps: u64, now: MonotonicTime) {
        self.recent.record(steps, now);
    }

    fn on_new_peer(&mut self, peer: Option<&str>) {
        for known in self.registrations.values_mut() {
            match peer {
                Some(peer) => known.expect_reader(peer),
                None => known.forget_seen(),
            }
        }
    }

    fn end_guards(&mut self) -> usize {
        self.guards.end_all()
    }

    fn bound_ms(&self) -> u64 {
        self.recent.bound_ms(self.strict_limit_ms())
    }

    fn permit(&self, slot: u16, step: LeaseStep, now: MonotonicTime) -> Permit {
        let bound_ms = step.bound_ms(self.strict_limit_ms());
        let mut of_slot = self.registrations.values().filter(|known| known.slots.contains(slot));
        let is_exempt = of_slot.clone().any(|known| known.is_exempt);
        let is_undecided = self.unreconciled.iter().any(|unreconciled| unreconciled.slots.contains(slot));
        match () {
            () if is_undecided && !is_exempt => Permit::None,
            () if of_slot.clone().any(|known| known.permits(bound_ms, now)) => {
                self.grant_stop_in(slot, now).map_or(Permit::Full, Permit::Stopped)
            }
            () if of_slot.any(|known| known.permits_extension(bound_ms, now)) => Permit::Extensions,
            () => Permit::None,
        }
    }

    fn open_permit(&self, now: MonotonicTime) -> OpenPermit {
        let is_used = |known: &Registration| known.is_valid(now) && !known.slots.is_empty();
        let used = || self.registrations.values().filter(|known| is_used(known));
        let is_decided = self.unreconciled.is_empty() || used().all(|known| known.is_exempt);
        if !is_decided || self.has_grant_stop(now) || !self.has_all_slots(is_used) {
            return OpenPermit::default();
        }
        let is_permitted =
            |step: &LeaseStep| used().all(|known| known.permits(step.bound_ms(self.strict_limit_ms()), now));
        let ends = used().filter(|known| !known.is_exempt).map(|known| known.valid_until);
        OpenPermit {
            until: ends.min().unwrap_or(MonotonicTime(u64::MAX)),
            steps: LeaseStep::all().filter(is_permitted).map(LeaseStep::bit).sum(),
        }
    }

    fn undecided_slots(&self) -> &SlotSet {
        &self.undecided_slots
    }

    fn grant_stop_in(&self, slot: u16, now: MonotonicTime) -> Option<GrantStop> {
        if self.registrations.values().any(|known| known.evicting_slots.contains(slot)) {
            return Some(GrantStop::Eviction);
        }
        let until = self.guards.end_in(slot, now)?;
        Some(GrantStop::RestartGuard { left_ms: until.micros_since(now).div_ceil(1000) })
    }

    fn library_stop_in(&self, slot: u16, now: MonotonicTime) -> Option<GrantStop> {
        let until = if self.is_strict { self.guards.short_end_in(slot, now) } else { self.guards.end_in(slot, now) }?;
        Some(GrantStop::RestartGuard { left_ms: until.micros_since(now).div_ceil(1000) })
    }

    fn strict_limit_ms(&self) -> Option<u64> {
        self.is_strict.then_some(self.limit.0)
    }

    fn has_grant_stop(&self, now: MonotonicTime) -> bool {
        self.guards.status(now).is_some() || self.registrations.values().any(|known| !known.evicting_slots.is_empty())
    }
}
