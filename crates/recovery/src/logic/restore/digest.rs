//! Record digests, which the nodes exchange in a recovery. A digest has a key's hash and the number and kind of its record, but no content.
//! From all digests, each node finds the keys of which it has the latest record.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::hash::stable_key_hash;
use lockgate_core::recovery::{Entry, Role, is_snapshot};

/// The size of one encoded digest: the key's hash, and the number with the kind in its highest byte, both in little endian.
pub const DIGEST_BYTES: usize = 16;
const KIND_SHIFT: u32 = 56;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DigestKind {
    /// No earlier state may be restored.
    Ended,
    Lock,
    Unclaimed,
    /// The lock has had a shared hold with this number as its fence.
    SharedHold,
    CountedHold,
    /// The key exists, and neither this state nor an earlier one is restored.
    Omitted,
    /// A client has set a new lease of the key's hold under this number. It stands beside the digest of the key's state.
    Extension,
}

const KINDS: [DigestKind; 7] = {
    use DigestKind::*;
    [Ended, Lock, Unclaimed, SharedHold, CountedHold, Omitted, Extension]
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest {
    key_hash: u64,
    number: u64,
    kind: DigestKind,
}

/// How a record compares with the digests of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Latest,
    /// Another node has a later state, which may be of the same hold.
    Superseded,
    /// Its hold had ended when this number was taken.
    Ended(u64),
}

fn key_hash(entry: &Entry) -> u64 {
    stable_key_hash(entry.db, entry.name())
}

impl Digest {
    /// Adds the digests of what `entry` knows above `cutoff`.
    pub(super) fn collect(entry: &Entry, cutoff: u64, now: MonotonicTime, digests: &mut Vec<Digest>) {
        let mut add =
            |key_hash, number, kind| digests.extend((number > cutoff).then_some(Digest { key_hash, number, kind }));
        let kind = match entry.role {
            Role::Absent => DigestKind::Ended,
            _ if entry.until <= now => DigestKind::Ended,
            _ if entry.omitted.is_some() => DigestKind::Omitted,
            Role::Unclaimed => DigestKind::Unclaimed,
            Role::Lock => DigestKind::Lock,
        };
        let hash = key_hash(entry);
        add(hash, entry.number, kind);
        if kind != DigestKind::Ended {
            add(hash, entry.absent_at, DigestKind::Ended);
        }
        // A node that has seen only a release does not know the mode of that hold. The node that has granted it does.
        if entry.is_for_hold_key() {
            let kind = if entry.is_shared() { DigestKind::SharedHold } else { DigestKind::CountedHold };
            add(stable_key_hash(entry.db, entry.lock_name()), entry.fence(), kind);
        }
    }

    /// Tells a late node that the lease of `entry` is what its holder has asked for, and not what the master happened to have.
    pub(super) fn of_extension(entry: &Entry) -> Option<Digest> {
        let digest = Digest { key_hash: key_hash(entry), number: entry.extended_at, kind: DigestKind::Extension };
        // One of several holders in a hash or sorted set does not speak for the others.
        (entry.extended_at > entry.absent_at && !is_snapshot(entry.value())).then_some(digest)
    }

    /// Says that the key of `entry` was a lock under its number.
    pub(super) fn of_lock(entry: &Entry) -> Digest {
        Digest { key_hash: key_hash(entry), number: entry.number, kind: DigestKind::Lock }
    }

    /// Whether the node of this digest may not know that the key is a lock. That includes an omitted state, because the next write to its
    /// key can be restored.
    fn may_be_unclaimed(&self) -> bool {
        matches!(self.kind, DigestKind::Unclaimed | DigestKind::Omitted)
    }
}

pub fn encode_digests(digests: &[Digest]) -> Vec<u8> {
    let words = digests.iter().flat_map(|digest| [digest.key_hash, digest.number | (digest.kind as u64) << KIND_SHIFT]);
    words.flat_map(u64::to_le_bytes).collect()
}

/// Digests of several nodes, sorted by key.
#[derive(Debug, Default)]
pub struct DigestSet {
    digests: Vec<Digest>,
    has_unclaimed: bool,
}

impl DigestSet {
    /// Adds the output of [`encode_digests`].
    pub fn add_encoded(&mut self, encoded: &[u8]) {
        let decode = |[key_hash, tagged]: &[[u8; 8]; 2]| {
            let tagged = u64::from_le_bytes(*tagged);
            let kind = *KINDS.get((tagged >> KIND_SHIFT) as usize)?;
            Some(Digest { key_hash: u64::from_le_bytes(*key_hash), number: tagged % (1 << KIND_SHIFT), kind })
        };
        self.extend(encoded.as_chunks().0.as_chunks().0.iter().filter_map(decode));
    }

    pub fn extend(&mut self, digests: impl IntoIterator<Item = Digest>) {
        self.digests.extend(digests);
        self.digests.sort_unstable_by_key(|digest| digest.key_hash);
        self.has_unclaimed = self.digests.iter().any(Digest::may_be_unclaimed);
    }

    pub fn has_unclaimed(&self) -> bool {
        self.has_unclaimed
    }

    /// The digests of a key's states.
    fn about(&self, key_hash: u64) -> impl Iterator<Item = &Digest> {
        self.all_about(key_hash).filter(|digest| digest.kind != DigestKind::Extension)
    }

    /// Whether the holder has replaced the lease of `entry` through another node.
    pub(super) fn is_extended_later(&self, entry: &Entry) -> bool {
        self.all_about(key_hash(entry))
            .any(|digest| digest.kind == DigestKind::Extension && digest.number > entry.number)
    }

    fn all_about(&self, key_hash: u64) -> impl Iterator<Item = &Digest> {
        let start = self.digests.partition_point(|digest| digest.key_hash < key_hash);
        self.digests[start..].iter().take_while(move |digest| digest.key_hash == key_hash)
    }

    /// Whether a node has a later state of the key of `entry`, and does not know that it is a lock.
    pub(super) fn is_unclaimed_later(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|digest| digest.kind == DigestKind::Unclaimed && digest.number > entry.number)
    }

    /// Like [`Self::is_unclaimed_later`], also if that state is omitted.
    pub(super) fn may_be_unclaimed_later(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|digest| digest.may_be_unclaimed() && digest.number > entry.number)
    }

    fn latest(&self, key_hash: u64) -> Option<&Digest> {
        self.about(key_hash).max_by_key(|digest| (digest.number, digest.kind))
    }

    /// Whether the latest digest of the key of `entry` says that it exists. It may then have a token that was released before.
    pub(super) fn is_present(&self, entry: &Entry, now: MonotonicTime) -> bool {
        // This node's own state can have expired since it published its digest.
        let has_ended = |digest: &Digest| entry.until <= now && digest.number == entry.number;
        self.latest(key_hash(entry)).is_some_and(|digest| {
            matches!(digest.kind, DigestKind::Lock | DigestKind::Unclaimed | DigestKind::Omitted) && !has_ended(digest)
        })
    }

    /// Whether this node has published a digest of `entry` as a state to restore. The entry may have expired since.
    pub(super) fn was_published_as_present(&self, entry: &Entry) -> bool {
        let is_present = |digest: &Digest| matches!(digest.kind, DigestKind::Lock | DigestKind::Unclaimed);
        self.about(key_hash(entry)).any(|digest| digest.number == entry.number && is_present(digest))
    }

    /// The highest number under which a node knows the key of `entry` as a lock.
    pub(super) fn latest_lock(&self, entry: &Entry) -> Option<u64> {
        self.about(key_hash(entry)).filter(|digest| digest.kind == DigestKind::Lock).map(|digest| digest.number).max()
    }

    /// Whether a node has an earlier record of the key of `entry`, which it may write before this node does.
    pub(super) fn has_earlier_state(&self, entry: &Entry) -> bool {
        self.about(key_hash(entry)).any(|digest| digest.number < entry.number)
    }

    /// Whether a node has a lock record of this key that is later than `entry`, and is itself superseded.
    pub(super) fn has_later_superseded_lock(&self, entry: &Entry) -> bool {
        let latest = self.latest(key_hash(entry)).map_or(0, |digest| digest.number);
        let is_between = |digest: &Digest| entry.number < digest.number && digest.number < latest;
        self.about(key_hash(entry)).any(|digest| digest.kind == DigestKind::Lock && is_between(digest))
    }

    /// A counted hold with a fence from `first_conflicting_fence` on was granted without counting the permits of `entry`, and so ends it.
    pub(super) fn rank(&self, entry: &Entry, first_conflicting_fence: u64) -> Rank {
        let is_later = |digest: &&Digest| digest.number > entry.number;
        let on_key = self.about(key_hash(entry)).filter(is_later).map(|digest| match digest.kind {
            DigestKind::Lock | DigestKind::Unclaimed => Rank::Superseded,
            _ => Rank::Ended(digest.number),
        });
        let excludes_hold = |digest: &&Digest| match digest.kind {
            DigestKind::SharedHold => !entry.is_shared(),
            DigestKind::CountedHold => entry.is_shared() || digest.number >= first_conflicting_fence,
            _ => true,
        };
        let of_lock = entry.is_for_hold_key().then(|| self.about(stable_key_hash(entry.db, entry.lock_name())));
        let on_lock = of_lock.into_iter().flatten().filter(is_later).filter(excludes_hold);
        on_key.chain(on_lock.map(|digest| Rank::Ended(digest.number))).max().unwrap_or(Rank::Latest)
    }
}
