//! What nodes tell each other in a recovery: the numbers of their records. From those, each finds the keys on which its own is the latest.

use super::entry::{Entry, Role};
use crate::domain::MonotonicTime;
use crate::hash::stable_key_hash;

/// The size of one encoded note: the key's hash, and the number with the kind in its highest byte, both in little endian.
pub const NOTE_BYTES: usize = 16;
const KIND_SHIFT: u32 = 56;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NoteKind {
    /// No earlier state may be restored.
    Ended,
    Lock,
    Unclaimed,
    /// The lock has had a shared hold with this number as its fence.
    SharedHold,
    CountedHold,
    /// The key exists, and neither this state nor an earlier one is restored.
    Omitted,
}

const KINDS: [NoteKind; 6] = {
    use NoteKind::*;
    [Ended, Lock, Unclaimed, SharedHold, CountedHold, Omitted]
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    key_hash: u64,
    number: u64,
    kind: NoteKind,
}

/// How a record compares with the notes on its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Latest,
    /// Another node has a later state, which may be of the same hold.
    Outranked,
    /// Its hold had ended when this number was taken.
    Ended(u64),
}

fn key_hash(entry: &Entry) -> u64 {
    stable_key_hash(entry.db, entry.name())
}

impl Note {
    /// Adds the notes on what `entry` knows above `cutoff`.
    pub(super) fn collect(entry: &Entry, cutoff: u64, now: MonotonicTime, notes: &mut Vec<Note>) {
        let mut add =
            |key_hash, number, kind| notes.extend((number > cutoff).then_some(Note { key_hash, number, kind }));
        let kind = match entry.role {
            Role::Absent => NoteKind::Ended,
            _ if entry.until <= now => NoteKind::Ended,
            _ if entry.omitted.is_some() => NoteKind::Omitted,
            Role::Unclaimed => NoteKind::Unclaimed,
            Role::Lock => NoteKind::Lock,
        };
        let hash = key_hash(entry);
        add(hash, entry.number, kind);
        if kind != NoteKind::Ended {
            add(hash, entry.absent_at, NoteKind::Ended);
        }
        // A node that has seen only a release does not know the mode of that hold. The node that has granted it does.
        if entry.is_for_hold_key() {
            let kind = if entry.is_shared() { NoteKind::SharedHold } else { NoteKind::CountedHold };
            add(stable_key_hash(entry.db, entry.lock_name()), entry.fence(), kind);
        }
    }

    /// Says that the key of `entry` was a lock under its number.
    pub(super) fn of_lock(entry: &Entry) -> Note {
        Note { key_hash: key_hash(entry), number: entry.number, kind: NoteKind::Lock }
    }

    /// An omitted state is not restored, but the next write to its key can be.
    fn may_be_unclaimed(&self) -> bool {
        matches!(self.kind, NoteKind::Unclaimed | NoteKind::Omitted)
    }
}

pub fn encode_notes(notes: &[Note]) -> Vec<u8> {
    let words = notes.iter().flat_map(|note| [note.key_hash, note.number | (note.kind as u64) << KIND_SHIFT]);
    words.flat_map(u64::to_le_bytes).collect()
}

/// Notes of several nodes, sorted by key.
#[derive(Debug, Default)]
pub struct NoteSet {
    notes: Vec<Note>,
    has_unclaimed: bool,
}

impl NoteSet {
    /// Adds the output of [`encode_notes`].
    pub fn add_encoded(&mut self, encoded: &[u8]) {
        let decode = |[key_hash, tagged]: &[[u8; 8]; 2]| {
            let tagged = u64::from_le_bytes(*tagged);
            let kind = *KINDS.get((tagged >> KIND_SHIFT) as usize)?;
            Some(Note { key_hash: u64::from_le_bytes(*key_hash), number: tagged % (1 << KIND_SHIFT), kind })
        };
        self.extend(encoded.as_chunks().0.as_chunks().0.iter().filter_map(decode));
    }

    pub fn extend(&mut self, notes: impl IntoIterator<Item = Note>) {
        self.notes.extend(notes);
        self.notes.sort_unstable_by_key(|note| note.key_hash);
        self.has_unclaimed = self.notes.iter().any(Note::may_be_unclaimed);
    }

    pub fn has_unclaimed(&self) -> bool {
        self.has_unclaimed
    }

    fn about(&self, key_hash: u64) -> impl Iterator<Item = &Note> {
        let start = self.notes.partition_point(|note| note.key_hash < key_hash);
        self.notes[start..].iter().take_while(move |note| note.key_hash == key_hash)
    }

    /// Whether a node has a later state of the key of `entry`, and does not know that it is a lock.
    pub(super) fn is_unclaimed_later(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|note| note.kind == NoteKind::Unclaimed && note.number > entry.number)
    }

    /// Like [`Self::is_unclaimed_later`], also if that state is omitted.
    pub(super) fn may_be_unclaimed_later(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|note| note.may_be_unclaimed() && note.number > entry.number)
    }

    fn latest(&self, key_hash: u64) -> Option<&Note> {
        self.about(key_hash).max_by_key(|note| (note.number, note.kind))
    }

    /// Whether the key of `entry` exists by the latest note on it. It may then have a token that was released before.
    pub(super) fn is_present(&self, entry: &Entry, now: MonotonicTime) -> bool {
        // This node's own state can have ended since its note.
        let has_ended = |note: &Note| entry.until <= now && note.number == entry.number;
        self.latest(key_hash(entry)).is_some_and(|note| {
            matches!(note.kind, NoteKind::Lock | NoteKind::Unclaimed | NoteKind::Omitted) && !has_ended(note)
        })
    }

    /// Whether `entry` was noted before it expired, as a state that may be restored.
    pub(super) fn was_noted_as_present(&self, entry: &Entry) -> bool {
        let is_present = |note: &Note| matches!(note.kind, NoteKind::Lock | NoteKind::Unclaimed);
        self.about(key_hash(entry)).any(|note| note.number == entry.number && is_present(note))
    }

    /// The highest number under which a node knows the key of `entry` as a lock.
    pub(super) fn latest_lock(&self, entry: &Entry) -> Option<u64> {
        self.about(key_hash(entry)).filter(|note| note.kind == NoteKind::Lock).map(|note| note.number).max()
    }

    /// Whether a node has noted an earlier state of the key of `entry`, which it may write before this node does.
    pub(super) fn has_earlier_state(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|note| note.number < entry.number)
    }

    /// Whether a node has noted a lock on the key of `entry` that is later than `entry`, and is not the latest state.
    pub(super) fn has_later_outranked_lock(&self, entry: &Entry) -> bool {
        let latest = self.latest(key_hash(entry)).map_or(0, |note| note.number);
        let is_between = |note: &Note| entry.number < note.number && note.number < latest;
        self.about(key_hash(entry)).any(|note| note.kind == NoteKind::Lock && is_between(note))
    }

    /// A counted hold from `first_rival_fence` on was granted without regard to the permits of `entry`.
    pub(super) fn rank(&self, entry: &Entry, first_rival_fence: u64) -> Rank {
        let is_later = |note: &&Note| note.number > entry.number;
        let on_key = self.about(key_hash(entry)).filter(is_later).map(|note| match note.kind {
            NoteKind::Lock | NoteKind::Unclaimed => Rank::Outranked,
            _ => Rank::Ended(note.number),
        });
        let excludes_hold = |note: &&Note| match note.kind {
            NoteKind::SharedHold => !entry.is_shared(),
            NoteKind::CountedHold => entry.is_shared() || note.number >= first_rival_fence,
            _ => true,
        };
        let of_lock = entry.is_for_hold_key().then(|| self.about(stable_key_hash(entry.db, entry.lock_name())));
        let on_lock = of_lock.into_iter().flatten().filter(is_later).filter(excludes_hold);
        on_key.chain(on_lock.map(|note| Rank::Ended(note.number))).max().unwrap_or(Rank::Latest)
    }
}
