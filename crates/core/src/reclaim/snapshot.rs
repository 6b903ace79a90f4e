//! The whole content of a library's lock in a hash or a sorted set. A ledger keeps it as the value of one lease, because a library also
//! stores counts, scores and a mode beside its holders' tokens.
//!
//! The encoding is `\0lockgate:hash` or `\0lockgate:zset`, and then ` <length>:<bytes>` for each member's name and for its value or score.
//! `lua/lib/snapshot.lua` reads and writes it.

use crate::decimal::parse_decimal;
use crate::fair::is_token;

/// A lock whose snapshot would be longer is not protected.
pub const SNAPSHOT_BYTES_MAX: usize = 16 << 10;
const HASH_PREFIX: &[u8] = b"\0lockgate:hash";
const SORTED_SET_PREFIX: &[u8] = b"\0lockgate:zset";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot<'a> {
    is_hash: bool,
    /// Names and their values or scores, sorted by name.
    members: Vec<(&'a [u8], &'a [u8])>,
}

/// Whether a ledger takes `value` for a snapshot, and not for a string.
#[inline]
pub fn is_snapshot(value: &[u8]) -> bool {
    value.starts_with(HASH_PREFIX) || value.starts_with(SORTED_SET_PREFIX)
}

fn take_part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = rest.strip_prefix(b" ")?;
    let colon = text.iter().position(|byte| *byte == b':')?;
    let (part, after) = text[colon + 1..].split_at_checked(usize::try_from(parse_decimal(&text[..colon])?).ok()?)?;
    *rest = after;
    Some(part)
}

impl<'a> Snapshot<'a> {
    pub fn parse(value: &'a [u8]) -> Option<Snapshot<'a>> {
        let mut rest = value.strip_prefix(HASH_PREFIX).or_else(|| value.strip_prefix(SORTED_SET_PREFIX))?;
        let mut members = Vec::new();
        while !rest.is_empty() {
            members.push((take_part(&mut rest)?, take_part(&mut rest)?));
        }
        members.sort_unstable();
        Some(Snapshot { is_hash: value.starts_with(HASH_PREFIX), members })
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = if self.is_hash { HASH_PREFIX } else { SORTED_SET_PREFIX }.to_vec();
        for part in self.members.iter().flat_map(|(name, value)| [name, value]) {
            encoded.extend_from_slice(format!(" {}:", part.len()).as_bytes());
            encoded.extend_from_slice(part);
        }
        encoded
    }

    pub fn is_hash(&self) -> bool {
        self.is_hash
    }

    pub fn get(&self, name: &[u8]) -> Option<&'a [u8]> {
        let index = self.members.binary_search_by(|(other, _)| (*other).cmp(name)).ok()?;
        Some(self.members[index].1)
    }

    /// The members that can be tokens.
    pub fn holders(&self) -> impl Iterator<Item = &'a [u8]> {
        self.members.iter().map(|(name, _)| *name).filter(|name| is_token(name))
    }

    /// Whether `other` can be another state of the same lock.
    pub fn shares_holder_with(&self, other: &Snapshot<'_>) -> bool {
        self.is_hash == other.is_hash && self.holders().any(|holder| other.get(holder).is_some())
    }

    /// Adds the members of `other` that this snapshot lacks.
    pub fn add_missing(&mut self, other: &Snapshot<'a>) {
        let missing: Vec<_> = other.members.iter().filter(|(name, _)| self.get(name).is_none()).collect();
        self.members.extend(missing);
        self.members.sort_unstable();
    }

    pub fn remove_holders(&mut self, is_removed: impl Fn(&[u8]) -> bool) {
        self.members.retain(|(name, _)| !is_token(name) || !is_removed(name));
    }
}

/// Whether both values are snapshots with a common holder.
pub(super) fn share_holder(one: &[u8], other: &[u8]) -> bool {
    Snapshot::parse(one).is_some_and(|one| Snapshot::parse(other).is_some_and(|other| one.shares_holder_with(&other)))
}

/// The members of two snapshots of one key whose order is unknown. Too many holders only keep others waiting.
pub(super) fn merge(preferred: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let mut merged = Snapshot::parse(preferred)?;
    merged.add_missing(&Snapshot::parse(other).filter(|other| other.is_hash == merged.is_hash)?);
    Some(merged.encode()).filter(|merged| merged.len() <= SNAPSHOT_BYTES_MAX)
}
