//! The whole content of a library's lock in a hash or a sorted set. A ledger keeps it as the value of one lease, because a library also
//! stores counts, scores and a mode beside its holders' tokens.
//!
//! The encoding is `\0lockgate:hash` or `\0lockgate:zset`, and then ` <length>:<bytes>` for each member's name and for its value or score.
//! A hash with fields that expire is `\0lockgate:hashx`, and each of its fields has a third part: its expiry in Unix ms, or nothing. Its
//! first three parts are no field: the last of them is `1` if the key itself has an expiry. `lua/lib/snapshot.lua` reads and writes this.

use crate::decimal::parse_decimal;
use crate::fair::is_token;
use crate::value::is_same_hold;

const HASH_PREFIX: &[u8] = b"\0lockgate:hash";
const EXPIRING_FIELDS_PREFIX: &[u8] = b"\0lockgate:hashx";
const SORTED_SET_PREFIX: &[u8] = b"\0lockgate:zset";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot<'a> {
    prefix: &'static [u8],
    parts: Vec<&'a [u8]>,
}

/// Whether a ledger takes `value` for a snapshot, and not for a string.
#[inline]
pub fn is_snapshot(value: &[u8]) -> bool {
    value.starts_with(HASH_PREFIX) || value.starts_with(SORTED_SET_PREFIX)
}

/// Whether the content `found` belongs to the same hold as `lease`, or shares a holder with it.
pub fn is_same_lock(found: &[u8], lease: &[u8]) -> bool {
    match Snapshot::parse(found).zip(Snapshot::parse(lease)) {
        Some((found, lease)) => found == lease || lease.holders().any(|holder| found.get(holder).is_some()),
        None => is_same_hold(found, lease),
    }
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
        let prefixes = [EXPIRING_FIELDS_PREFIX, HASH_PREFIX, SORTED_SET_PREFIX];
        let prefix = prefixes.into_iter().find(|prefix| value.starts_with(prefix))?;
        let mut rest = &value[prefix.len()..];
        let mut snapshot = Snapshot { prefix, parts: Vec::new() };
        while !rest.is_empty() {
            snapshot.parts.push(take_part(&mut rest)?);
        }
        (!snapshot.parts.is_empty() && snapshot.parts.len().is_multiple_of(snapshot.member_len())).then_some(snapshot)
    }

    /// A hash or sorted set whose `members` do not expire.
    pub fn new(is_hash: bool, members: impl IntoIterator<Item = [&'a [u8]; 2]>) -> Snapshot<'a> {
        let prefix = if is_hash { HASH_PREFIX } else { SORTED_SET_PREFIX };
        Snapshot { prefix, parts: members.into_iter().flatten().collect() }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.encode_without(|_| false)
    }

    fn member_len(&self) -> usize {
        if self.has_expiring_fields() { 3 } else { 2 }
    }

    pub fn has_expiring_fields(&self) -> bool {
        self.prefix == EXPIRING_FIELDS_PREFIX
    }

    /// The parts before the members, and those of each member.
    fn split(&self) -> (&[&'a [u8]], std::slice::Chunks<'_, &'a [u8]>) {
        let (head, members) = self.parts.split_at(if self.has_expiring_fields() { 3 } else { 0 });
        (head, members.chunks(self.member_len()))
    }

    /// The value or score of the member `name`.
    pub fn get(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.split().1.find(|member| member[0] == name).map(|member| member[1])
    }

    pub fn names(&self) -> impl Iterator<Item = &'a [u8]> {
        self.split().1.map(|member| member[0])
    }

    /// The members that can be tokens.
    pub fn holders(&self) -> impl Iterator<Item = &'a [u8]> {
        self.names().filter(|name| is_token(name))
    }

    /// The encoding of this snapshot without the members that `is_removed` selects by name.
    pub fn encode_without(&self, is_removed: impl Fn(&[u8]) -> bool) -> Vec<u8> {
        let (head, members) = self.split();
        let mut encoded = self.prefix.to_vec();
        for part in head.iter().chain(members.filter(|member| !is_removed(member[0])).flatten()) {
            encoded.extend_from_slice(format!(" {}:", part.len()).as_bytes());
            encoded.extend_from_slice(part);
        }
        encoded
    }
}
