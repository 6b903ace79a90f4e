//! Compares a ledger with a master that may have lost writes. Only a value that is known to have ended is replaced or deleted.

use super::entry::{Entry, EntryKind};
use super::ledger::{KeyState, Ledger};
use super::notes::{ClockSample, Note, NoteEffect, NoteSet};
use super::roster::RoundState;
use super::trip::RoundTrip;
use crate::domain::{FastMap, LockKey, MonotonicTime};
use crate::group::GroupMarker;
use crate::locks::MIN_UNIQUE_SET_NX_BYTES;
use crate::testing::injected_bug;
use crate::value::{LockValue, mode_of};

/// How much later than its lease a copy of an ended value may expire. Clocks differ, and Redis 6.2 replicates relative expiries.
const ENDED_VALUE_EXPIRY_SLACK_MS: u64 = 1000;
/// A fence that is this much higher was issued after a failover.
const FENCE_GAP_OF_FAILOVER: u64 = 1 << 31;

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
    Keep,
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

    /// Adds a note on each key in scope to `notes`.
    pub fn collect_notes(&self, is_in_scope: &dyn Fn(&[u8]) -> bool, clock: &ClockSample, notes: &mut Vec<Note>) {
        let in_scope = self.entries.iter().filter(|(_, entry)| is_in_scope(entry.lock_name()));
        notes.extend(in_scope.map(|(_, entry)| Note::of(entry, clock)));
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
            if entry.value().len() < MIN_UNIQUE_SET_NX_BYTES {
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
    pub fn apply_notes(&mut self, notes: &NoteSet, clock: &ClockSample, round: &RoundState) -> Vec<LostLease> {
        let mut lost_leases = Vec::new();
        for at in self.indexes(Entry::is_lease) {
            let effects: Vec<NoteEffect> = notes.effects_on(&self.entries[at], clock).collect();
            self.update(at, |entry| {
                for effect in effects {
                    match effect {
                        _ if !entry.is_lease() || injected_bug("reclaim-ignores-notes") => {}
                        NoteEffect::Extended(until) => entry.set_lease_end(until.max(entry.until)),
                        NoteEffect::Ended { has_successor } => {
                            let is_live = entry.until > clock.trip.replied_at;
                            lost_leases.push(lost(entry, round.is_late && has_successor && is_live));
                            entry.end_lease();
                        }
                    }
                }
            });
        }
        for (_, entry) in self.entries.iter_mut() {
            if let Some(until) = notes.ended_holds_until(entry, clock) {
                entry.add_ended_hold(until);
            }
        }
        lost_leases
    }

    /// The steps that read each key in scope on which this node has no live lease, in order to delete values that have ended. A lease that
    /// has run out is not known to have ended, because another node may have extended it, but the holds before it are.
    pub fn removal_steps(&self, is_in_scope: &dyn Fn(&[u8]) -> bool, now: MonotonicTime) -> Vec<RecoveryStep> {
        let ended = self.entries.iter().map(|(_, entry)| entry).filter(|entry| live_lease(entry, now).is_none());
        let ended = ended.filter(|entry| is_in_scope(entry.lock_name()) && !injected_bug("reclaim-keeps-ended-holds"));
        ended.map(|entry| RecoveryStep { key: entry.key(), expected: None, lease: None }).collect()
    }

    /// The steps that write back each lease in scope. One may have run out since the removal steps, so its key is read.
    pub fn restore_steps(&self, is_in_scope: &dyn Fn(&[u8]) -> bool, now: MonotonicTime) -> Vec<RecoveryStep> {
        let leases = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_lease());
        let step = |entry: &Entry| RecoveryStep { key: entry.key(), expected: None, lease: live_lease(entry, now) };
        leases.filter(|entry| is_in_scope(entry.lock_name())).map(step).collect()
    }

    /// Decides about each key that a step found in an unexpected state.
    pub fn judge(&mut self, found: &[(&LockKey, KeyState<'_>)], trip: RoundTrip, scope: &RoundState) -> Vec<Verdict> {
        let mut ended_values = FastMap::default();
        if found.iter().any(|(_, state)| matches!(state, KeyState::Expiring { .. })) {
            ended_values.extend(self.ended_values.iter().map(|ended| (ended.key_and_value_hash, ended.until)));
        }
        let judge = |(key, state): &(&LockKey, KeyState<'_>)| match self.find(key) {
            Some(at) => self.judge_key(at, *state, &ended_values, trip, scope),
            None => Verdict::Keep,
        };
        found.iter().map(judge).collect()
    }

    fn judge_key(
        &mut self,
        at: usize,
        state: KeyState<'_>,
        ended_values: &FastMap<u64, MonotonicTime>,
        trip: RoundTrip,
        round: &RoundState,
    ) -> Verdict {
        let entry = &self.entries[at];
        let lease = live_lease(entry, trip.sent_at);
        let (mut held_until, mut is_conflict) = (MonotonicTime(0), true);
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
                    // The same hold. A repeat's value is the later one.
                    let is_repeat = LockValue::parse(entry.value()).is_some_and(|own| own.is_reacquired);
                    let later = if found.is_reacquired && !is_repeat { value } else { entry.value() };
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
                // Many clients write the same short value, and a node that is missing would not write its own hold back.
                None if round.has_missed_node && value.len() < MIN_UNIQUE_SET_NX_BYTES => false,
                None => {
                    let is_own = entry.kind == EntryKind::LibraryEnded && entry.value() == value;
                    let earlier = ended_values.get(&self.key_and_value_hash(entry, value));
                    let earlier = earlier.map(|until| entry.earlier_until.max(*until));
                    // A value that expires later than the ended hold would have is another hold.
                    is_own
                        .then_some(entry.keep_until())
                        .or(earlier)
                        .is_some_and(|until| expires_at <= until.plus_ms(ENDED_VALUE_EXPIRY_SLACK_MS))
                }
            };
            if has_ended || (lease.is_some() && injected_bug("reclaim-displaces-holder")) {
                return retry(lease);
            }
            held_until = trip.replied_at.plus_ms(left_ms);
        }
        if lease.is_none() {
            return Verdict::Keep;
        }
        let verdict = Verdict::Lost(lost(entry, is_conflict));
        self.update(at, |entry| {
            entry.end_lease();
            // The key has a holder, whose lease this entry must not outdate in a later recovery.
            entry.until = held_until;
        });
        verdict
    }
}
