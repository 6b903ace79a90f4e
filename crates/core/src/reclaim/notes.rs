//! What nodes tell each other before they restore their leases. A hold can end or be extended through another node than the one that
//! acknowledged it, which learns of that only after a delay.
//!
//! Fences order `LOCK.*` holds. A library's values have no order, so notes also have times. Each node converts its own monotonic times
//! through the new master's clock, and rounds so that a note outdates a lease only if it is certainly the later one.
//!
//! A lock that is released through another node right after its grant is too close for that. The clock of the master that ran both
//! requests orders those.

use super::entry::{Entry, EntryKind};
use super::trip::{CLOCK_DRIFT_DIVISOR, MasterTime, RoundTrip};
use crate::domain::{FastMap, MonotonicTime};
use crate::hash::{stable_hash, stable_key_hash};
use crate::mode::LockMode;
use crate::value::mode_of;

const NOTE_FIELDS: usize = 8;
/// The size of one encoded note.
pub const NOTE_BYTES: usize = NOTE_FIELDS * size_of::<u64>();
/// Redis counts expiries in whole milliseconds, when it sets one and when it reports one.
const EXPIRY_ROUNDING_MS: u64 = 1;
/// Stands for the value of any `LOCK.*` hold, which its fence identifies.
const FENCED_VALUE_HASH: u64 = 1;

/// The highest 16 bits of the value's hash in a note about a lease on a hash or sorted set.
const SNAPSHOT_LEASE_TAG: u64 = 0x5A17;
/// Changes a lock's hash into that of the notes about its shared and counted holds. Only late rounds have those.
const GROUP_NOTE_SALT: u64 = 0x6772_6F75_7020_6F66;

/// A reading of the master's clock, in Unix µs.
#[derive(Debug, Clone, Copy)]
pub struct ClockSample {
    pub trip: RoundTrip,
    pub master_time_us: u64,
}

impl ClockSample {
    /// The earliest that the master's clock can have shown at `at`.
    fn earliest(&self, at: MonotonicTime) -> u64 {
        let reference = self.trip.replied_at;
        (self.master_time_us + at.0).saturating_sub(reference.0 + at.0.abs_diff(reference.0) / CLOCK_DRIFT_DIVISOR)
    }

    /// The latest that the master's clock can have shown at `at`.
    fn latest(&self, at: MonotonicTime) -> u64 {
        let reference = self.trip.sent_at;
        let drift_us = at.0.abs_diff(reference.0) / CLOCK_DRIFT_DIVISOR;
        self.master_time_us.saturating_add(at.0).saturating_add(drift_us).saturating_sub(reference.0)
    }

    /// The latest expiry of a key that a reply at `replied_at` showed to live until `until` at most.
    fn latest_expiry(&self, replied_at: MonotonicTime, until: MonotonicTime) -> u64 {
        self.latest(replied_at).saturating_add(until.plus_ms(EXPIRY_ROUNDING_MS).0).saturating_sub(replied_at.0)
    }

    /// The latest local time at which the master's clock shows `master_time_us`.
    fn latest_local(&self, master_time_us: u64) -> MonotonicTime {
        MonotonicTime(self.trip.replied_at.0.saturating_add(master_time_us).saturating_sub(self.master_time_us))
    }
}

/// One node's latest knowledge of a key. Times are on the master's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Note {
    key_hash: u64,
    /// The highest fence that has ended, or 0.
    ended_fence: u64,
    /// The key was in this state at this time or later.
    pub seen_at_us: u64,
    /// Until when the key is held; 0 if every earlier hold had ended.
    held_until_us: u64,
    /// The hash of the holder's value; 0 if unknown.
    value_hash: u64,
    /// The latest expiry of any hold of the key that the node knows.
    latest_expiry_us: u64,
    /// The request that showed this state had run by this time.
    replied_at_us: u64,
    /// When that request ran, by the clock of the master of that time.
    ran_at: Option<MasterTime>,
    /// The node's mark proves that the new master has every write that the note knows of.
    is_on_master: bool,
}

/// What the notes of other nodes mean for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoteEffect {
    /// The hold has ended. `has_successor` means that another hold may have followed it.
    Ended { has_successor: bool },
    /// The hold lasts until then, or longer.
    Extended(MonotonicTime),
    /// The hold was given this end after everything that the lease's node knows, so it may have become shorter.
    Renewed(MonotonicTime),
}

impl Note {
    pub(super) fn of(entry: &Entry, clock: &ClockSample, mark: MonotonicTime) -> Note {
        Note {
            is_on_master: entry.changed_at < mark,
            latest_expiry_us: clock.latest_expiry(entry.replied_at, entry.keep_until().max(entry.until)),
            replied_at_us: clock.latest(entry.replied_at),
            ran_at: entry.ran_at,
            key_hash: stable_key_hash(entry.db, entry.name()),
            ended_fence: entry.fence - u64::from(entry.kind == EntryKind::FencedLease),
            seen_at_us: clock.earliest(entry.sent_at()),
            held_until_us: if entry.until.0 == 0 { 0 } else { clock.latest_expiry(entry.replied_at, entry.until) },
            value_hash: match entry.kind {
                EntryKind::FencedLease => FENCED_VALUE_HASH,
                EntryKind::LibraryLease => lease_value_hash(entry),
                _ => entry.held_value_hash().unwrap_or(0),
            },
        }
    }

    /// Says that the lock of the hold key of `entry` has had a hold with its fence. The value is [`FENCED_VALUE_HASH`] if that was shared.
    pub(super) fn of_group(entry: &Entry, clock: &ClockSample) -> Note {
        Note {
            key_hash: stable_key_hash(entry.db, entry.lock_name()) ^ GROUP_NOTE_SALT,
            ended_fence: entry.fence,
            value_hash: if is_shared(entry) { FENCED_VALUE_HASH } else { 0 },
            is_on_master: true,
            ..Note::of(entry, clock, MonotonicTime(0))
        }
    }

    fn is_snapshot_lease(&self) -> bool {
        self.value_hash >> 48 == SNAPSHOT_LEASE_TAG
    }

    fn to_fields(self) -> [u64; NOTE_FIELDS] {
        [
            self.key_hash,
            self.ended_fence,
            self.seen_at_us,
            self.held_until_us,
            self.value_hash,
            self.latest_expiry_us,
            self.replied_at_us,
            MasterTime::encode(self.ran_at),
        ]
    }

    fn from_fields(fields: [u64; NOTE_FIELDS], is_on_master: bool) -> Note {
        let [key_hash, ended_fence, seen_at_us, held_until_us, value_hash, latest_expiry_us, replied_at_us, ran_at] =
            fields;
        let (seen_at_us, ran_at) = (seen_at_us.min(u64::MAX / 2), MasterTime::decode(ran_at));
        Note {
            key_hash,
            ended_fence,
            seen_at_us,
            held_until_us,
            value_hash,
            latest_expiry_us,
            replied_at_us,
            ran_at,
            is_on_master,
        }
    }

    fn effect_on(&self, lease: &Entry, clock: &ClockSample) -> Option<NoteEffect> {
        if lease.kind == EntryKind::FencedLease && self.ended_fence >= lease.fence {
            return Some(NoteEffect::Ended { has_successor: self.ended_fence > lease.fence || self.value_hash != 0 });
        }
        let gap_max_us = self.replied_at_us.saturating_sub(clock.earliest(lease.sent_at()));
        let ran_later = MasterTime::are_in_order(lease.ran_at, self.ran_at, gap_max_us);
        // Fences decide, unless the master that granted the lease has since been seen without it.
        if lease.kind == EntryKind::FencedLease && self.ended_fence > 0 && self.value_hash <= FENCED_VALUE_HASH {
            return (ran_later && self.held_until_us == 0).then_some(NoteEffect::Ended { has_successor: true });
        }
        let is_other_value = self.value_hash != 0 && self.value_hash != lease_value_hash(lease);
        let is_later = ran_later || self.seen_at_us > clock.latest(lease.replied_at);
        match self.held_until_us {
            0 => is_later.then_some(NoteEffect::Ended { has_successor: true }),
            _ if is_other_value => is_later.then_some(NoteEffect::Ended { has_successor: true }),
            until_us
                if self.seen_at_us > clock.latest(lease.changed_at)
                    || (ran_later && lease.changed_at <= lease.replied_at) =>
            {
                Some(NoteEffect::Renewed(clock.latest_local(until_us)))
            }
            // An extension counts unless it is certainly the earlier one, because a lease that is too short is unsafe.
            until_us => {
                let may_be_later = self.seen_at_us + EXTENSION_ORDER_MARGIN_US > clock.earliest(lease.sent_at());
                (may_be_later && !self.precedes(lease, clock))
                    .then(|| NoteEffect::Extended(clock.latest_local(until_us)))
            }
        }
    }

    /// Whether the request behind this note certainly ran before the one that acknowledged `lease`.
    fn precedes(&self, lease: &Entry, clock: &ClockSample) -> bool {
        let gap_max_us = clock.latest(lease.replied_at).saturating_sub(self.seen_at_us);
        self.replied_at_us < clock.earliest(lease.sent_at())
            || MasterTime::are_in_order(self.ran_at, lease.ran_at, gap_max_us)
    }
}

fn lease_value_hash(lease: &Entry) -> u64 {
    let hash = stable_hash(&[lease.value()]);
    if lease.has_snapshot() { (SNAPSHOT_LEASE_TAG << 48) | (hash >> 16) } else { hash }
}

fn is_shared(entry: &Entry) -> bool {
    mode_of(entry.value()) == LockMode::SHARED
}

/// A note's time is that of its request. The upstream is assumed to have run it at most this much later.
const EXTENSION_ORDER_MARGIN_US: u64 = 1_000_000;

/// The notes that are on the master come first, and their number follows the last note. Format 2 has no such number, and ignores it.
pub fn encode_notes(notes: &[Note]) -> Vec<u8> {
    let (on_master, others): (Vec<Note>, Vec<Note>) = notes.iter().partition(|note| note.is_on_master);
    let count = on_master.len() as u64;
    on_master.into_iter().chain(others).flat_map(Note::to_fields).chain([count]).flat_map(u64::to_le_bytes).collect()
}

/// The notes of the other nodes, by key.
#[derive(Debug, Default)]
pub struct NoteSet {
    by_key: FastMap<u64, Vec<Note>>,
    has_unconfirmed_note: bool,
}

impl NoteSet {
    /// Adds the output of [`encode_notes`].
    pub fn add_encoded(&mut self, encoded: &[u8]) {
        let (notes, trailer) = encoded.as_chunks::<8>().0.as_chunks::<NOTE_FIELDS>();
        let on_master_count = trailer.first().map_or(0, |count| u64::from_le_bytes(*count));
        for (index, fields) in (0..).zip(notes) {
            let note = Note::from_fields(fields.map(u64::from_le_bytes), index < on_master_count);
            self.has_unconfirmed_note |= !note.is_on_master;
            self.by_key.entry(note.key_hash).or_default().push(note);
        }
    }

    fn about(&self, entry: &Entry) -> impl Iterator<Item = &Note> + Clone + use<'_> {
        self.by_key.get(&stable_key_hash(entry.db, entry.name())).into_iter().flatten()
    }

    /// Whether another node knows of a write to the key of `entry` that the master may have lost.
    pub(super) fn has_unconfirmed_write(&self, entry: &Entry) -> bool {
        let of_lock = self.by_key.get(&stable_key_hash(entry.db, entry.lock_name())).into_iter().flatten();
        self.about(entry).chain(of_lock).any(|note| !note.is_on_master)
    }

    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Whether the master may have lost any write that another node knows of.
    pub(super) fn has_unconfirmed_note(&self) -> bool {
        self.has_unconfirmed_note
    }

    /// Whether there is a note on the key of `entry`, or on its lock.
    pub(super) fn concern(&self, entry: &Entry) -> bool {
        let has_note = |name| self.by_key.contains_key(&stable_key_hash(entry.db, name));
        has_note(entry.name()) || (entry.is_for_hold_key() && has_note(entry.lock_name()))
    }

    /// Whether another node knows a shared or counted hold that is later than `lease`, and may not have fitted beside it.
    pub(super) fn has_later_group_hold(&self, lease: &Entry) -> bool {
        let key_hash = stable_key_hash(lease.db, lease.lock_name()) ^ GROUP_NOTE_SALT;
        let may_exclude = |note: &Note| note.value_hash != FENCED_VALUE_HASH || !is_shared(lease);
        self.by_key.get(&key_hash).into_iter().flatten().any(|note| note.ended_fence > lease.fence && may_exclude(note))
    }

    /// Whether another node has a lease on the key of `entry` as a hash or sorted set.
    pub(super) fn has_snapshot_lease(&self, entry: &Entry) -> bool {
        self.about(entry).any(Note::is_snapshot_lease)
    }

    /// Whether such a lease may be later than what `entry` knows.
    pub(super) fn has_later_snapshot_lease(&self, entry: &Entry, clock: &ClockSample) -> bool {
        self.about(entry).any(|note| note.is_snapshot_lease() && !note.precedes(entry, clock))
    }

    /// Whether another node has a lease with the library value `value`, which may have begun after what `entry` knows.
    pub(super) fn has_later_holder(&self, entry: &Entry, value: &[u8], clock: &ClockSample) -> bool {
        let value_hash = stable_hash(&[value]);
        let was_gone = entry.until.0 == 0 || entry.held_value_hash().is_some_and(|held| held != value_hash);
        let gone_since_us = if was_gone { clock.earliest(entry.sent_at()) } else { 0 };
        self.about(entry).any(|note| note.value_hash == value_hash && note.seen_at_us >= gone_since_us)
    }

    /// The latest expiry that other nodes know for an ended hold of the key of `entry`. They may have extended such a hold unnoticed.
    pub(super) fn ended_holds_until(&self, entry: &Entry, clock: &ClockSample) -> Option<MonotonicTime> {
        let is_other_hold = |note: &Note| note.value_hash != 0 && note.value_hash != lease_value_hash(entry);
        let is_released_since = |note: &Note| entry.kind == EntryKind::LibraryReleased && note.precedes(entry, clock);
        let ended =
            self.about(entry).filter(|note| note.held_until_us == 0 || is_other_hold(note) || is_released_since(note));
        ended.map(|note| clock.latest_local(note.latest_expiry_us)).max()
    }

    pub(super) fn effects_on<'a>(
        &'a self,
        lease: &'a Entry,
        clock: &'a ClockSample,
    ) -> impl Iterator<Item = NoteEffect> {
        let notes = self.about(lease);
        // An exclusive hold with a higher fence began after a shared or counted one had ended.
        let of_lock =
            lease.is_for_hold_key().then(|| self.by_key.get(&stable_key_hash(lease.db, lease.lock_name()))).flatten();
        let is_followed = of_lock.is_some_and(|notes| notes.iter().any(|note| note.ended_fence > lease.fence));
        let followed = is_followed.then_some(NoteEffect::Ended { has_successor: true });
        notes.filter_map(|note| note.effect_on(lease, clock)).chain(followed)
    }
}
