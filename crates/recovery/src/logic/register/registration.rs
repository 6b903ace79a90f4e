//! Tracks one master's register through one epoch: who is listed, and for how long each entry has been unchanged.

use std::collections::{BTreeMap, BTreeSet};

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{SlotPlacements, SlotSet};

use super::fields::{Grantor, GrantorStatus, Register};
use super::markers::KnownMarker;
use crate::logic::RoundTrip;

/// A gap between two reads counts as at most this fraction of `failover.grace`, so that a master's stall makes no node look silent.
const GAP_COUNTED_DIVISOR: u64 = 4;

pub(super) type Grantors = BTreeMap<String, Grantor>;

/// Another node's entry.
#[derive(Debug, Clone)]
pub(super) struct ObservedGrantor {
    pub grantor: Grantor,
    unchanged_us: u64,
    counted_until: MonotonicTime,
    /// How often it has been refreshed since this node's own bound last rose. After two refreshes, its node has read that bound.
    pub refresh_count: u32,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Registration {
    /// Empty once this node has left the epoch.
    pub epoch: String,
    /// The latest reading, and the slot of its roster.
    pub register: Option<(Register, Option<u16>)>,
    pub others: BTreeMap<String, ObservedGrantor>,
    /// The grantors that a flush or a move of the roster has dropped, until this node has listed them again.
    pub unlisted: Grantors,
    /// The slots whose grantors this registration knows. A slot stays here until another registration takes it over.
    pub slots: SlotSet,
    /// Until then no other node can have removed this one.
    pub valid_until: MonotonicTime,
    /// An update that was planned earlier gives no permit.
    pub valid_from: MonotonicTime,
    /// The bound in this node's entry.
    pub written_ms: u64,
    /// The bound that the other nodes have seen. `None` until they have read this node's entry, and stored their own guards.
    pub seen_ms: Option<u64>,
    /// The bound that every listed node knows, or that it would assume. Unlike `seen_ms`, it stays after a recovery.
    pub settled_ms: u64,
    /// The IDs of the peers that have been asked to read this node's entry since all of them last had to.
    pub asked_peers: BTreeSet<String>,
    /// A peer has arrived that is not among them.
    pub has_new_peer: bool,
    /// Rises whenever a peer has to be asked again.
    pub seen_version: u64,
    /// The master cannot keep a register, and this node grants without one.
    pub is_exempt: bool,
    /// The master's slots if it evicts keys, and otherwise none.
    pub evicting_slots: SlotSet,
    /// Those of the latest reading.
    pub markers: Vec<KnownMarker>,
    /// When the request for the latest reading was sent.
    pub read_at: MonotonicTime,
    /// The master's slots that wait for a round, as of that reading.
    pub closed_slots: SlotSet,
    /// When this node last refreshed its entry as a grantor while the master was confirmed.
    pub confirmed_at: Option<MonotonicTime>,
    pub refreshed_at: Option<MonotonicTime>,
    /// When this node asked to be admitted, and how many recoveries it had had by then.
    pub joined: Option<(MonotonicTime, u64)>,
    /// From the latest reading in which the register was reconciled.
    pub reconciled_slots: Option<SlotPlacements>,
    /// Slots that have been unknown to this node ever since that time.
    pub unknown_slots: Option<(SlotSet, MonotonicTime)>,
}

impl ObservedGrantor {
    pub fn is_unchanged_for(&self, ms: u64) -> bool {
        self.unchanged_us / 1000 >= ms
    }
}

impl Registration {
    /// Whether `register` has everything that the latest reading had, unless a node or an operator has removed it on purpose.
    pub fn is_continued_by(&self, register: &Register, roster_slot: Option<u16>, own_name: &str) -> bool {
        self.register.as_ref().is_some_and(|(earlier, slot)| {
            let is_flushed = !register.is_reconciled()
                && (earlier.is_reconciled()
                    || (earlier.grantor(own_name).is_some() && register.grantors().count() == 0));
            *slot == roster_slot && earlier.tag == register.tag && !is_flushed
        })
    }

    /// Replaces the latest reading with `register`, the reply to the request `trip`.
    pub fn read(&mut self, (register, roster_slot): (Register, Option<u16>), trip: RoundTrip, me: &str, grace_ms: u64) {
        debug_assert!(trip.sent_at <= trip.replied_at, "the age of an entry counts from a reply to the next request");
        if !self.is_continued_by(&register, roster_slot, me) {
            self.unlisted = self.known_grantors().collect();
            self.others.clear();
        }
        let mut earlier = std::mem::take(&mut self.others);
        for (node, grantor) in register.grantors().filter(|(node, _)| *node != me) {
            let known = earlier.remove(node);
            let refresh_count = known.as_ref().map_or(0, |known| {
                known
                    .refresh_count
                    .saturating_add((known.grantor.refreshed_unix_ms != grantor.refreshed_unix_ms).into())
            });
            let unchanged_us = 0;
            let counted_until = trip.replied_at;
            let begun = || ObservedGrantor { grantor: grantor.clone(), unchanged_us, counted_until, refresh_count };
            let mut observed = known.filter(|known| known.grantor == grantor).unwrap_or_else(begun);
            // The send time counts, because this process may have been paused before it saw the reply.
            let gap_us = trip.sent_at.micros_since(observed.counted_until);
            observed.unchanged_us += gap_us.min(grace_ms * 1000 / GAP_COUNTED_DIVISOR);
            observed.counted_until = observed.counted_until.max(trip.sent_at);
            self.others.insert(node.to_owned(), observed);
        }
        self.reconciled_slots = register.reconciled_slots().or(self.reconciled_slots.take());
        (self.register, self.read_at) = (Some((register, roster_slot)), trip.sent_at);
    }

    /// Until when this node has followed the grantors of these slots. For `failover.strict`, the master must have been confirmed.
    pub fn in_touch_at(&self, is_strict: bool) -> MonotonicTime {
        if is_strict { self.confirmed_at.unwrap_or_default() } else { self.read_at }
    }

    pub fn is_joining(&self) -> bool {
        self.joined.is_some()
    }

    /// Makes leases wait until all peers have read this node's entry again.
    pub fn forget_seen(&mut self) {
        self.asked_peers.clear();
        (self.seen_ms, self.seen_version) = (None, self.seen_version + 1);
    }

    /// Makes grants wait until `peer` has read this node's entry.
    pub fn expect_reader(&mut self, peer: &str) {
        self.asked_peers.remove(peer);
        (self.has_new_peer, self.seen_version) = (true, self.seen_version + 1);
    }

    /// Ends the permit until an update that is planned after `now` has succeeded.
    pub fn require_refresh(&mut self, now: MonotonicTime) {
        (self.valid_from, self.valid_until) = (now, self.valid_until.min(now));
    }

    pub fn is_valid(&self, now: MonotonicTime) -> bool {
        self.is_exempt || now < self.valid_until
    }

    /// Whether a lease that needs `bound_ms` may be acknowledged in its slots.
    pub fn permits(&self, bound_ms: u64, now: MonotonicTime) -> bool {
        self.is_exempt || (self.permits_extension(bound_ms, now) && !self.has_new_peer)
    }

    /// Like [`Self::permits`], for a hold that exists. A new peer does not hold that up, or each restart would cost short leases.
    pub fn permits_extension(&self, bound_ms: u64, now: MonotonicTime) -> bool {
        now < self.valid_until && self.seen_ms >= Some(bound_ms)
    }

    pub fn has_been_reconciled(&self) -> bool {
        self.reconciled_slots.is_some()
    }

    pub fn record_unknown_slots(&mut self, slots: SlotSet, now: MonotonicTime) {
        let earlier = self.unknown_slots.take().map(|(earlier, since)| (earlier.intersection(&slots), since));
        self.unknown_slots = earlier.into_iter().chain([(slots, now)]).find(|(slots, _)| !slots.is_empty());
    }

    /// The other nodes that may have leases here. One that is joining may have been admitted since.
    pub fn known_grantors(&self) -> impl Iterator<Item = (String, Grantor)> {
        let listed = self.others.iter().map(|(node, observed)| (node, &observed.grantor));
        let unlisted = self.unlisted.iter().filter(|(node, _)| !self.others.contains_key(*node));
        let all = unlisted.chain(listed).filter(|(_, grantor)| grantor.status != GrantorStatus::Left);
        all.map(|(node, grantor)| (node.clone(), grantor.clone()))
    }
}
