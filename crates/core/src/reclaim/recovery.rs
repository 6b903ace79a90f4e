//! Compares a ledger with a master that may have lost writes. A master keeps a prefix of its writes, so only the entries that have changed
//! since this node's *mark* there are looked at. A value is replaced or deleted only if it can be one hold alone, which has ended.

use super::entry::{Entry, EntryKind};
use super::ledger::{KeyState, Ledger};
use super::notes::{ClockSample, Note, NoteEffect, NoteSet};
use super::roster::RoundState;
use super::snapshot::Snapshot;
use super::snapshot_recovery::{FoundSnapshot, SnapshotAction, companion_keys, plan_snapshot};
use super::trip::RoundTrip;
use crate::domain::{FastMap, LockKey, MonotonicTime};
use crate::fair::is_redisson_token;
use crate::group::GroupMarker;
use crate::locks::MIN_UNIQUE_SET_NX_BYTES;
use crate::value::{LockValue, mode_of};

/// How much later than its lease a copy of an ended value may expire. Clocks differ, and Redis 6.2 replicates relative expiries.
const ENDED_VALUE_EXPIRY_SLACK_MS: u64 = 1000;
/// A fence that is this much higher was issued after a failover.
const FENCE_GAP_OF_FAILOVER: u64 = 1 << 31;

/// A node has learnt within this time of any change to a lock on which it has a lease.
const NOTICE_TIME_MS: u64 = 3000;

/// A write to one key of the master. It takes effect if the key is absent, has `value`, or has `expected`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryStep {
    pub key: LockKey,
    pub expected: Option<Vec<u8>>,
    /// The value and the end of its lease; `None` deletes the key if it has `expected`.
    pub lease: Option<(Vec<u8>, MonotonicTime)>,
}

/// A lease that is not written back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLease {
    pub key: LockKey,
    pub value: Vec<u8>,
    /// The hold had not ended, but the key has or had another holder.
    pub is_conflict: bool,
}

/// What follows from a value that a step did not expect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Retry(RecoveryStep),
    Lost(LostLease),
    /// A value that may be an earlier one must not be deleted. The step lengthens it, so that it keeps later clients out until the lease would have ended.
    Blocked(RecoveryStep, LostLease),
    Keep,
}

/// The part of a ledger that a recovery compares with one master.
#[derive(Clone, Copy)]
pub struct RecoveryScope<'a> {
    pub has_key: &'a dyn Fn(&[u8]) -> bool,
    /// The master has every write that was answered before this time. 0 if nothing is known.
    pub mark: MonotonicTime,
}

impl RecoveryScope<'_> {
    fn may_be_lost(&self, entry: &Entry) -> bool {
        entry.changed_at >= self.mark && (self.has_key)(entry.lock_name())
    }
}

/// Which notes the other nodes need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoteDemand {
    /// Each has a mark, so it looks only at its latest leases, about which older notes say nothing.
    Recent,
    All,
    /// The round is late, so the nodes may have granted locks on which the late one has leases.
    Late,
}

/// What is known about a library value that has ended.
#[derive(Debug, Clone, Copy, Default)]
struct KnownEnd {
    until: MonotonicTime,
    is_released: bool,
}

fn lost(entry: &Entry, is_conflict: bool) -> LostLease {
    LostLease { key: entry.key(), value: entry.value().to_vec(), is_conflict }
}

fn live_lease(entry: &Entry, now: MonotonicTime) -> Option<(Vec<u8>, MonotonicTime)> {
    (entry.is_lease() && entry.until > now).then(|| (entry.value().to_vec(), entry.until))
}

/// Whether a step for `entry` may change the key, which has a group.
fn may_change_group(marker: &GroupMarker, entry: &Entry, has_lease: bool, round: &RoundState) -> bool {
    let is_older = marker.latest_fence.0 < entry.fence && (!round.is_late || marker.latest_fence.0 < round.first_fence);
    match entry.is_for_hold_key() {
        // Holds that began before an exclusive one have ended.
        false => is_older,
        true if !has_lease => false,
        // The group may be full of holds that have ended. More holds than permits only keep others waiting.
        true if mode_of(entry.value()).limit() == marker.limit => !round.is_late,
        true => is_older,
    }
}

impl Ledger {
    pub fn has_entry_in(&self, is_in_scope: &dyn Fn(&[u8]) -> bool) -> bool {
        self.entries.iter().any(|(_, entry)| is_in_scope(entry.lock_name()))
    }

    /// Adds the notes on the keys in scope to `notes`.
    pub fn collect_notes(
        &self,
        scope: RecoveryScope<'_>,
        demand: NoteDemand,
        clock: &ClockSample,
        notes: &mut Vec<Note>,
    ) {
        let is_needed =
            |entry: &Entry| demand != NoteDemand::Recent || entry.changed_at.plus_ms(NOTICE_TIME_MS) >= scope.mark;
        for (_, entry) in
            self.entries.iter().filter(|(_, entry)| is_needed(entry) && (scope.has_key)(entry.lock_name()))
        {
            notes.push(Note::of(entry, clock, scope.mark));
            if demand == NoteDemand::Late && entry.is_for_hold_key() {
                notes.push(Note::of_group(entry, clock));
            }
        }
    }

    /// Keeps the `LOCK.*` leases in scope from being written to a free key, because the nodes may not know all holders of this epoch.
    pub fn require_verification(&mut self, is_in_scope: &dyn Fn(&[u8]) -> bool) {
        let leases = self.indexes(|entry| entry.kind == EntryKind::FencedLease && is_in_scope(entry.lock_name()));
        self.unverified.extend(leases);
    }

    /// Ends the leases that had to be verified, and that the removal steps have not found on the master.
    pub fn end_unverified_leases(&mut self, is_in_scope: &dyn Fn(&[u8]) -> bool, now: MonotonicTime) -> Vec<LostLease> {
        let ended: Vec<usize> = self.unverified.extract_if(|at| is_in_scope(self.entries[*at].lock_name())).collect();
        let mut lost_leases = Vec::new();
        for at in ended {
            if self.entries[at].is_lease() {
                lost_leases.push(lost(&self.entries[at], self.entries[at].until > now));
                self.update(at, Entry::end_lease);
            }
        }
        lost_leases
    }

    /// Forgets, after a recovery, what a later one must not act on.
    pub fn forget_uncertain_ends(&mut self, is_in_scope: &dyn Fn(&[u8]) -> bool, round: &RoundState) {
        // The former master may yet be seen without these leases, which then says nothing about them.
        let leases = self.entries.iter_mut().filter(|(_, entry)| entry.ran_at.is_some() && entry.is_lease());
        leases.filter(|(_, entry)| is_in_scope(entry.lock_name())).for_each(|(_, entry)| entry.ran_at = None);
        if !round.is_late && !round.has_missed_node {
            return;
        }
        // A missing node may since have granted an equal value.
        self.ended_values.clear();
        for (_, entry) in
            self.entries.iter_mut().filter(|(_, entry)| !entry.is_lease() && is_in_scope(entry.lock_name()))
        {
            if entry.has_library_value() && entry.value().len() < MIN_UNIQUE_SET_NX_BYTES {
                entry.kind = EntryKind::NoLease;
            }
            // A late node has seen the old master at times when the new one was already granting.
            if round.is_late {
                entry.set_round_trip(RoundTrip::new(MonotonicTime(0), entry.replied_at));
            }
        }
    }

    /// Whether another node's note claims the library value `value` for a later hold than the one that this ledger knows to have ended.
    pub fn is_held_by_peer(&self, key: &LockKey, value: &[u8], notes: &NoteSet, clock: &ClockSample) -> bool {
        self.find(key).is_some_and(|at| notes.has_later_holder(&self.entries[at], value, clock))
    }

    /// Ends or extends leases as other nodes' notes say.
    pub fn apply_notes(
        &mut self,
        notes: &NoteSet,
        mark: MonotonicTime,
        clock: &ClockSample,
        round: &RoundState,
    ) -> Vec<LostLease> {
        if round.is_late {
            let superseded =
                self.indexes(|entry| entry.kind == EntryKind::FencedLease && notes.has_later_group_hold(entry));
            self.unverified.extend(superseded);
        }
        let mut lost_leases = Vec::new();
        for at in
            self.indexes(|entry| (notes.has_unconfirmed_note() || entry.changed_at >= mark) && notes.concern(entry))
        {
            let entry = &self.entries[at];
            // The peer's lease shows that this is a lock, whose latest holders only this node may have seen.
            if entry.kind == EntryKind::OtherValue && entry.has_snapshot() && notes.has_snapshot_lease(entry) {
                self.update(at, |entry| entry.set_hold(0));
            }
            let mut effects: Vec<NoteEffect> = notes.effects_on(&self.entries[at], clock).collect();
            // The order of the notes is not known, so the latest of their ends counts.
            effects.sort_by_key(|effect| match *effect {
                NoteEffect::Renewed(until) => (0, until),
                _ => (1, MonotonicTime(0)),
            });
            self.update(at, |entry| {
                for effect in effects {
                    match effect {
                        _ if !entry.is_lease() => {}
                        NoteEffect::Extended(until) => entry.set_lease_end(until.max(entry.until)),
                        NoteEffect::Renewed(until) => entry.set_lease_end(until),
                        NoteEffect::Ended { has_successor } => {
                            let is_live = entry.until > clock.trip.replied_at;
                            // The holders in an older snapshot can be in the later one too.
                            let is_conflict = round.is_late && has_successor && is_live && !entry.has_snapshot();
                            lost_leases.push(lost(entry, is_conflict));
                            entry.end_lease();
                        }
                    }
                }
            });
            let entry = &mut self.entries[at];
            if notes.has_unconfirmed_write(entry) {
                entry.mark_changed(clock.trip.replied_at);
            }
            if let Some(until) = notes.ended_holds_until(entry, clock) {
                entry.add_ended_hold(until);
            }
        }
        lost_leases
    }

    /// The steps that read each key in scope on which this node has no live lease, in order to delete values that have ended. A lease that
    /// has run out is not known to have ended, because another node may have extended it, but the holds before it are.
    pub fn removal_steps(&self, scope: RecoveryScope<'_>, now: MonotonicTime) -> Vec<RecoveryStep> {
        let is_read = |(at, entry): &(usize, &Entry)| match self.unverified.contains(at) {
            true => (scope.has_key)(entry.lock_name()),
            false => scope.may_be_lost(entry) && !(entry.is_lease() && entry.until > now),
        };
        let step = |(_, entry): (usize, &Entry)| RecoveryStep { key: entry.key(), expected: None, lease: None };
        self.entries.iter().filter(is_read).map(step).collect()
    }

    /// The steps that write back each lease in scope. One may have run out since the removal steps, so its key is read.
    pub fn restore_steps(&self, scope: RecoveryScope<'_>, now: MonotonicTime) -> Vec<RecoveryStep> {
        let leases = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_lease());
        let mut steps = Vec::new();
        for entry in leases.filter(|entry| scope.may_be_lost(entry)) {
            steps.push(RecoveryStep { key: entry.key(), expected: None, lease: live_lease(entry, now) });
            if entry.has_snapshot() && entry.until > now {
                let step = |key| RecoveryStep { key, expected: None, lease: Some((b"1".to_vec(), entry.until)) };
                steps.extend(companion_keys(entry).into_iter().map(step));
            }
        }
        steps
    }

    /// Decides about each key that a step found in an unexpected state. `peer_notes` are those that [`Self::apply_notes`] has got.
    pub fn judge(
        &mut self,
        found: &[(&LockKey, KeyState<'_>)],
        trip: RoundTrip,
        round: &RoundState,
        peer_notes: Option<&(NoteSet, ClockSample)>,
    ) -> Vec<Verdict> {
        let mut ended_values = FastMap::<u64, KnownEnd>::default();
        let has_values = found.iter().any(|(_, state)| matches!(state, KeyState::Expiring { .. }));
        for ended in self.ended_values.iter().filter(|_| has_values) {
            let known = ended_values.entry(ended.key_and_value_hash).or_default();
            *known =
                KnownEnd { until: known.until.max(ended.until), is_released: known.is_released || ended.is_released };
        }
        let judge = |(key, state): &(&LockKey, KeyState<'_>)| {
            let Some(at) = self.find(key) else { return Verdict::Keep };
            let mut end = None;
            if let KeyState::Expiring { value: Some(value), left_ms } = *state {
                let entry = &self.entries[at];
                if let Some(content) = Snapshot::parse(value).filter(|_| !entry.is_lease() || entry.has_snapshot()) {
                    let found = FoundSnapshot { value, content, expires_at: trip.sent_at.plus_ms(left_ms) };
                    return self.judge_snapshot(at, &found, &ended_values, trip, round, peer_notes);
                }
                end = self.find_end(at, value, &ended_values, peer_notes);
            }
            let verdict = self.judge_key(at, *state, end, trip, round);
            if matches!(verdict, Verdict::Retry(_)) {
                self.unverified.remove(&at);
            }
            verdict
        };
        found.iter().map(judge).collect()
    }

    fn judge_snapshot(
        &mut self,
        at: usize,
        found: &FoundSnapshot<'_>,
        ended_values: &FastMap<u64, KnownEnd>,
        trip: RoundTrip,
        round: &RoundState,
        peer_notes: Option<&(NoteSet, ClockSample)>,
    ) -> Verdict {
        let entry = &self.entries[at];
        let lease = Snapshot::parse(entry.value()).filter(|_| entry.is_lease() && entry.until > trip.sent_at);
        let has_later_lease = peer_notes.is_some_and(|(notes, clock)| notes.has_later_snapshot_lease(entry, clock));
        let is_released = |token: &[u8]| {
            let end = ended_values.get(&self.key_and_value_hash(entry, token)).filter(|end| end.is_released);
            // The token may have been used again, and the node that knows that might not live to write it back.
            let is_held_again = has_later_lease && is_redisson_token(token);
            let latest_expiry = |end: &KnownEnd| end.until.max(entry.keep_until()).plus_ms(ENDED_VALUE_EXPIRY_SLACK_MS);
            !is_held_again && end.is_some_and(|end| found.expires_at <= latest_expiry(end))
        };
        match plan_snapshot(lease.map(|lease| (lease, entry.until)), found, round, is_released) {
            SnapshotAction::Write(lease) => {
                Verdict::Retry(RecoveryStep { key: entry.key(), expected: Some(found.value.to_vec()), lease })
            }
            SnapshotAction::Keep => Verdict::Keep,
            SnapshotAction::Conflict => {
                let lease = lost(entry, true);
                self.update(at, |entry| {
                    entry.end_lease();
                    entry.until = found.expires_at;
                });
                Verdict::Lost(lease)
            }
        }
    }

    /// What is known about the end of `value` on the key of an entry. Of a value that another node has granted, only its time can be.
    fn find_end(
        &self,
        at: usize,
        value: &[u8],
        ended_values: &FastMap<u64, KnownEnd>,
        peer_notes: Option<&(NoteSet, ClockSample)>,
    ) -> Option<KnownEnd> {
        let entry = &self.entries[at];
        let earlier = ended_values.get(&self.key_and_value_hash(entry, value));
        if entry.has_library_value() && entry.value() == value {
            let is_released = entry.kind == EntryKind::LibraryReleased || earlier.is_some_and(|end| end.is_released);
            return Some(KnownEnd { until: entry.keep_until(), is_released });
        }
        let of_peer = || peer_notes.and_then(|(notes, clock)| notes.ended_holds_until(entry, clock));
        let earlier = earlier.map(|end| KnownEnd { until: entry.earlier_until.max(end.until), ..*end });
        earlier.or_else(|| of_peer().map(|until| KnownEnd { until, is_released: false }))
    }

    fn judge_key(
        &mut self,
        at: usize,
        state: KeyState<'_>,
        end: Option<KnownEnd>,
        trip: RoundTrip,
        round: &RoundState,
    ) -> Verdict {
        let entry = &self.entries[at];
        let lease = live_lease(entry, trip.sent_at);
        let (mut held_until, mut is_conflict) = (MonotonicTime(0), true);
        let mut lengthening = None;
        if let KeyState::Expiring { value: Some(value), left_ms } = state {
            let expires_at = trip.sent_at.plus_ms(left_ms);
            let retry =
                |lease| Verdict::Retry(RecoveryStep { key: entry.key(), expected: Some(value.to_vec()), lease });
            let marker = GroupMarker::parse(value);
            let has_ended = match LockValue::parse(value) {
                Some(_) if marker.is_some() => marker.is_some_and(|marker| {
                    let gap = marker.latest_fence.0.saturating_sub(entry.fence);
                    is_conflict = round.is_late || gap >= FENCE_GAP_OF_FAILOVER;
                    may_change_group(&marker, entry, lease.is_some(), round)
                }),
                Some(found) if entry.kind == EntryKind::FencedLease && found.fence.0 == entry.fence => {
                    if lease.is_none() {
                        return Verdict::Keep;
                    }
                    // The same hold. A repeat's value is the later one, and so is the value that has replaced a provisional one.
                    let is_later = LockValue::parse(entry.value()).is_none_or(|own| {
                        (found.is_reacquired && !own.is_reacquired)
                            || (own.is_provisional() && !found.is_provisional() && !found.is_claim)
                    });
                    let later = if is_later { value } else { entry.value() };
                    let until = if found.is_claim { entry.until } else { entry.until.max(expires_at) };
                    return retry(Some((later.to_vec(), until)));
                }
                // No client has been told of a claim, and one for a `SET NX` has no fence.
                Some(found) if found.is_claim && (found.fence.0 == 0 || entry.kind == EntryKind::LibraryLease) => {
                    lease.is_some()
                }
                Some(found) => {
                    let gap = found.fence.0.saturating_sub(entry.fence);
                    is_conflict = round.is_late || entry.kind != EntryKind::FencedLease || gap >= FENCE_GAP_OF_FAILOVER;
                    gap == 0 && found.fence.0 > 0 && (!round.is_late || found.fence.0 < round.first_fence)
                }
                // This node's own lease, which has run out unless another node has extended it.
                None if entry.kind == EntryKind::LibraryLease && entry.value() == value => false,
                // Nothing shows whether a library's value was written in this epoch.
                None if round.is_late => false,
                // Every write to a set lock is an acquire, so a value that has ended is an earlier holder's.
                None if lease.is_some() && end.is_some() && self.set_locks.contains(entry.name()) => true,
                None => {
                    // A value that expires later than the ended hold would have is another hold.
                    let end = end.filter(|end| expires_at <= end.until.plus_ms(ENDED_VALUE_EXPIRY_SLACK_MS));
                    is_conflict = end.is_none();
                    // A missed node may have been the only one to know that this value has ended.
                    let may_be_older = end.is_some() || round.has_missed_node;
                    lengthening = lease.as_ref().filter(|_| may_be_older).map(|(_, until)| RecoveryStep {
                        key: entry.key(),
                        expected: Some(value.to_vec()),
                        lease: Some((value.to_vec(), *until)),
                    });
                    end.is_some_and(|end| end.is_released)
                }
            };
            if has_ended {
                return retry(lease);
            }
            held_until = trip.replied_at.plus_ms(left_ms);
        }
        if lease.is_none() {
            return Verdict::Keep;
        }
        let verdict = match lengthening {
            Some(step) => {
                held_until = held_until.max(entry.until);
                Verdict::Blocked(step, lost(entry, is_conflict))
            }
            None => Verdict::Lost(lost(entry, is_conflict)),
        };
        self.end_unrestored_lease(at, state, held_until);
        verdict
    }

    /// Ends a lease whose key is in `state`, and held by another until `held_until`.
    fn end_unrestored_lease(&mut self, at: usize, state: KeyState<'_>, held_until: MonotonicTime) {
        let is_library_value =
            matches!(state, KeyState::Expiring { value: Some(value), .. } if LockValue::parse(value).is_none());
        self.update(at, |entry| {
            // A peer that knows more about that value may yet replace it with this hold, so only the earlier holds count as ended.
            entry.fence -= u64::from(is_library_value && entry.kind == EntryKind::FencedLease);
            entry.end_lease();
            // The key has a holder, whose lease this entry must not outdate in a later recovery.
            entry.until = held_until;
        });
    }
}
