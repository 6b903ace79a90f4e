//! The format of a lock's value: `owner 0x1F fence 0x1F level 0x1F acquired_at 0x1F node:call 0x1F meta`. Any other value, such as one
//! written by `SET NX`, is itself the owner. `lua/lib/value.lua` is the same codec for the scripts.

use std::borrow::Cow;
use std::sync::Arc;

use crate::decimal;
use crate::domain::{CallId, FIELD_SEPARATOR, Fence, LockKey, OwnerId, PriorityLevel};
use crate::locks::{Grant, LocalGrantee, ValueSpec};
use crate::mode::LockMode;

/// The metadata that marks a provisional hold: a short hold on one key while `LOCK.ACQUIREALL` tries to get all of its keys.
const PROVISIONAL_HOLD_META: &[u8] = b"lockgate:bridge";
/// The suffixes that mark a lock value's `node:call` field as a reservation or as a reacquisition.
const LOCK_CLAIM_MARKER: &[u8] = b"?";
const REACQUIRED_MARKER: &[u8] = b"+";
/// Separates the call from the mode of a shared or counted hold.
const MODE_SEPARATOR: u8 = b'*';
/// Upper bound on the bytes that the numbers, separators and marker add to a lock value.
const MAX_VALUE_OVERHEAD_BYTES: usize = 64;

/// The highest fence. Every fence fits exactly in a double, which some clients use for all numbers.
pub const MAX_FENCE: u64 = (1 << 53) - 1;

/// The parsed value of a lock that is held or reserved through `LOCK.*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockValue<'a> {
    pub owner: &'a [u8],
    pub fence: Fence,
    /// The priority with which the lock was requested.
    pub priority: PriorityLevel,
    /// Start of the hold, in Unix ms.
    pub acquired_at_ms: u64,
    /// The node that granted the lock.
    pub node: &'a [u8],
    /// The ID of the granted call on that node, in base 36, followed by the mode unless that is exclusive.
    pub call_id: &'a [u8],
    /// Whether the owner reacquired or extended the lock, so that it may know this fence from another call.
    pub is_reacquired: bool,
    /// Whether the value is only a claim (a short reservation for a waiter), in which case nobody holds the lock yet.
    pub is_claim: bool,
    /// Client-supplied metadata. It extends to the end of the value and may contain separators.
    pub meta: &'a [u8],
}

impl<'a> LockValue<'a> {
    /// Parses `value`. Returns `None` if it has another format, in which case the whole value is the owner.
    pub fn parse(value: &'a [u8]) -> Option<Self> {
        let (owner, rest) = split_field(value)?;
        let (fence, rest) = split_number_field(rest).filter(|(fence, _)| *fence <= MAX_FENCE)?;
        let [digit, FIELD_SEPARATOR, rest @ ..] = rest else { return None };
        let priority = PriorityLevel::from_digit(*digit)?;
        let (acquired_at_ms, rest) = split_number_field(rest)?;
        let (grantor, meta) = split_field(rest)?;
        let strip = |text: &'a [u8], marker| text.strip_suffix(marker).map_or((text, false), |rest| (rest, true));
        let (grantor, is_claim) = strip(grantor, LOCK_CLAIM_MARKER);
        let (node_and_call, is_reacquired) = strip(grantor, REACQUIRED_MARKER);
        let (node, call_id) = match node_and_call.iter().rposition(|byte| *byte == b':') {
            Some(colon) => (&node_and_call[..colon], &node_and_call[colon + 1..]),
            None => (node_and_call, &[][..]),
        };
        Some(LockValue {
            owner,
            fence: Fence(fence),
            priority,
            acquired_at_ms,
            node,
            call_id,
            is_reacquired,
            is_claim,
            meta,
        })
    }

    /// Returns the call ID if `node` granted this lock.
    pub fn call_id_on_node(&self, node: &str) -> Option<CallId> {
        if self.node == node.as_bytes() { CallId::parse(self.call_and_mode().0) } else { None }
    }

    #[inline]
    pub fn mode(&self) -> LockMode {
        self.call_and_mode().1.and_then(LockMode::parse).unwrap_or_default()
    }

    #[inline]
    fn call_and_mode(&self) -> (&'a [u8], Option<&'a [u8]>) {
        match self.call_id.iter().position(|byte| *byte == MODE_SEPARATOR) {
            Some(at) => (&self.call_id[..at], Some(&self.call_id[at + 1..])),
            None => (self.call_id, None),
        }
    }

    /// Returns the call that the lock was granted to, if it was granted by `node`.
    pub fn local_call(&self, node: &str) -> Option<LocalGrantee> {
        let LockValue { fence, is_reacquired, is_claim: is_lock_claim, .. } = *self;
        Some(LocalGrantee { call: self.call_id_on_node(node)?, fence, is_reacquired, is_lock_claim })
    }

    /// Whether `call` of `node` was the first to be granted this fence.
    pub fn was_acquired_by(&self, node: &str, call: CallId) -> bool {
        self.call_id_on_node(node) == Some(call) && !self.is_reacquired
    }

    /// Whether this is a short internal hold that `LOCK.ACQUIREALL` keeps while it tries to get its other keys. No client knows of it.
    /// Once its owner has extended it, it is an ordinary hold.
    #[inline]
    pub fn is_provisional(&self) -> bool {
        self.meta == PROVISIONAL_HOLD_META && !self.is_reacquired
    }

    /// The metadata without the marker of a provisional hold, which a value that replaces this one must not inherit.
    pub fn client_meta(&self) -> &'a [u8] {
        if self.meta == PROVISIONAL_HOLD_META { b"" } else { self.meta }
    }
}

/// How the call that a lock value names got the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantKind {
    /// The call acquired the lock.
    First,
    /// The call reacquired a lock that its owner already held, and kept the fence.
    Reacquisition,
    /// The lock is only reserved for the call, until the call's node confirms the grant.
    Claim,
}

/// All fields of a lock value that is about to be written, except the fence. The fence is assigned last, often by a script.
#[derive(Debug, Clone, Copy)]
pub struct NewValue<'a> {
    pub owner: &'a [u8],
    pub priority: PriorityLevel,
    /// Start of the hold, in Unix ms.
    pub acquired_at_ms: u64,
    pub node: &'a str,
    pub call: CallId,
    pub kind: GrantKind,
    pub mode: LockMode,
    pub meta: &'a [u8],
}

impl<'a> NewValue<'a> {
    /// Creates the value for a newly acquired lock, without metadata.
    #[inline]
    pub fn new(owner: &'a [u8], priority: PriorityLevel, acquired_at_ms: u64, node: &'a str, call: CallId) -> Self {
        NewValue {
            owner,
            priority,
            acquired_at_ms,
            node,
            call,
            kind: GrantKind::First,
            mode: LockMode::EXCLUSIVE,
            meta: b"",
        }
    }

    #[inline]
    pub fn with_meta(self, meta: &'a [u8]) -> Self {
        NewValue { meta, ..self }
    }

    /// Replaces the metadata with the marker of a provisional `LOCK.ACQUIREALL` hold.
    pub fn provisional(self) -> Self {
        self.with_meta(PROVISIONAL_HOLD_META)
    }

    /// Appends what precedes the fence in a lock value, which ends with a separator.
    #[inline]
    pub fn write_before_fence(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.owner);
        out.push(FIELD_SEPARATOR);
    }

    /// Appends the fields that follow the fence in a lock value, starting with a separator.
    #[inline]
    pub fn write_after_fence(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[FIELD_SEPARATOR, b'0' + self.priority.number(), FIELD_SEPARATOR]);
        decimal::write(self.acquired_at_ms, out);
        out.push(FIELD_SEPARATOR);
        write_node_and_call_id(self.node, self.call, out);
        if !self.mode.is_exclusive() {
            out.push(MODE_SEPARATOR);
            self.mode.write(out);
        }
        match self.kind {
            GrantKind::First => {}
            GrantKind::Reacquisition => out.extend_from_slice(REACQUIRED_MARKER),
            GrantKind::Claim => out.extend_from_slice(LOCK_CLAIM_MARKER),
        }
        out.push(FIELD_SEPARATOR);
        out.extend_from_slice(self.meta);
    }

    /// Encodes the complete lock value with `fence`, and returns it as a grant.
    pub fn to_grant(&self, fence: Fence) -> Grant {
        let mut value =
            Vec::with_capacity(self.owner.len() + self.node.len() + self.meta.len() + MAX_VALUE_OVERHEAD_BYTES);
        self.write_before_fence(&mut value);
        decimal::write(fence.0, &mut value);
        self.write_after_fence(&mut value);
        Grant { fence, value: value.into() }
    }
}

#[inline]
fn write_node_and_call_id(node: &str, call: CallId, out: &mut Vec<u8>) {
    out.extend_from_slice(node.as_bytes());
    out.push(b':');
    call.append_base36(out);
}

impl ValueSpec {
    /// Requests a provisional hold; see [`LockValue::is_provisional`].
    pub fn provisional(owner: OwnerId, lease_ms: u64) -> ValueSpec {
        ValueSpec::Lock { owner, lease_ms, meta: PROVISIONAL_HOLD_META.into(), mode: Default::default() }
    }

    pub fn is_provisional(&self) -> bool {
        self.display_meta() == PROVISIONAL_HOLD_META
    }

    #[inline]
    pub fn is_set_nx(&self) -> bool {
        matches!(self, ValueSpec::SetNx { .. })
    }

    /// Converts the value of a claim (a short reservation of the lock) into the final grant. `None` if a `LOCK.*` value is not a claim.
    pub fn grant_from_claim(&self, claim: &[u8]) -> Option<Grant> {
        let value: Arc<[u8]> = match self {
            ValueSpec::SetNx { value, .. } => value.clone(),
            ValueSpec::Lock { .. } => {
                let meta = claim.splitn(6, |byte| *byte == FIELD_SEPARATOR).nth(5)?;
                let (header, rest) = claim.split_at(claim.len() - meta.len() - 1);
                [header.strip_suffix(LOCK_CLAIM_MARKER)?, rest].concat().into()
            }
        };
        Some(Grant { fence: LockValue::parse(&value).map_or(Fence(0), |fields| fields.fence), value })
    }
}

impl LockKey {
    /// The key of the hold that has `value`: its hold key if it is shared or counted, and otherwise the lock's.
    #[inline]
    pub fn for_value(&self, value: &[u8]) -> Cow<'_, LockKey> {
        match LockValue::parse(value).filter(|fields| !fields.mode().is_exclusive()) {
            Some(fields) => Cow::Owned(self.for_holder(fields.owner)),
            None => self.lock(),
        }
    }
}

/// Returns the owner that `value` names, which is the whole value unless it has the lock format.
pub fn owner_of(value: &[u8]) -> &[u8] {
    LockValue::parse(value).map_or(value, |fields| fields.owner)
}

/// The mode of the hold that has `value`.
pub fn mode_of(value: &[u8]) -> LockMode {
    LockValue::parse(value).map(|fields| fields.mode()).unwrap_or_default()
}

/// Splits `text` at its first separator.
fn split_field(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = memchr::memchr(FIELD_SEPARATOR, text)?;
    Some((&text[..end], &text[end + 1..]))
}

fn split_number_field(text: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = decimal::split_number(text)?;
    Some((number, rest.strip_prefix(&[FIELD_SEPARATOR])?))
}

/// The value that the grant `value` has once its owner has extended or resumed it. `None` if that does not change it.
pub fn extended_value(value: &[u8]) -> Option<Arc<[u8]>> {
    let fields = LockValue::parse(value).filter(|fields| !fields.is_reacquired && !fields.is_claim)?;
    let (header, rest) = value.split_at(value.len() - fields.meta.len() - 1);
    Some([header, REACQUIRED_MARKER, rest].concat().into())
}

/// Whether `value` is a claim. Most other values are rejected without parsing.
#[inline]
pub fn is_claim(value: &[u8]) -> bool {
    value.contains(&LOCK_CLAIM_MARKER[0]) && LockValue::parse(value).is_some_and(|hold| hold.is_claim)
}

/// Whether two lock values belong to the same hold. A reacquisition changes the call ID in the value, but keeps the owner and fence.
pub fn is_same_hold(current: &[u8], granted: &[u8]) -> bool {
    let is_repeat = |(current, granted): (LockValue<'_>, LockValue<'_>)| {
        (current.owner, current.fence) == (granted.owner, granted.fence) && !current.is_claim
    };
    current == granted || LockValue::parse(current).zip(LockValue::parse(granted)).is_some_and(is_repeat)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_lock_value_with_binary_meta() {
        let fields = LockValue::parse(b"ann\x1f17\x1f2\x1f1700000000000\x1fhost:a:1z\x1fbatch\x1f\x007").unwrap();
        assert_eq!((fields.owner, fields.fence, fields.priority), (&b"ann"[..], Fence(17), PriorityLevel::High));
        assert_eq!((fields.node, fields.meta), (&b"host:a"[..], &b"batch\x1f\x007"[..]));
        assert_eq!(fields.call_id_on_node("host:a"), CallId::parse(b"1z"));
        assert_eq!(fields.call_id_on_node("host:b"), None);
    }

    #[test]
    fn values_are_written_in_the_stored_format() {
        let first = NewValue::new(b"ann", PriorityLevel::High, 5, "host:a", CallId(71)).with_meta(b"m\x1f?");
        let encode = |value: NewValue<'_>| value.to_grant(Fence(17)).value;
        let [repeat, claim] =
            [GrantKind::Reacquisition, GrantKind::Claim].map(|kind| encode(NewValue { kind, ..first }));
        assert_eq!(*encode(first), *b"ann\x1f17\x1f2\x1f5\x1fhost:a:1z\x1fm\x1f?");
        assert_eq!(*repeat, *b"ann\x1f17\x1f2\x1f5\x1fhost:a:1z+\x1fm\x1f?");
        assert_eq!(*claim, *b"ann\x1f17\x1f2\x1f5\x1fhost:a:1z?\x1fm\x1f?");
        assert_eq!(*encode(first.provisional()), *b"ann\x1f17\x1f2\x1f5\x1fhost:a:1z\x1flockgate:bridge");
        assert!(LockValue::parse(&encode(first.provisional())).unwrap().is_provisional());

        let spec = ValueSpec::Lock {
            owner: OwnerId::new(b"ann").unwrap(),
            lease_ms: 1,
            meta: Arc::default(),
            mode: Default::default(),
        };
        assert_eq!(spec.grant_from_claim(&claim), Some(first.to_grant(Fence(17))));
        assert_eq!(spec.grant_from_claim(&repeat), None);
    }

    #[test]
    fn other_formats_are_not_parsed() {
        for value in [
            "",
            "ann",
            "a\x1f1\x1f1\x1f1\x1fn:1",
            "a\x1fx\x1f1\x1f1\x1fn:1\x1f",
            "a\x1f1\x1f4\x1f1\x1fn:1\x1f",
            "a\x1f1\x1f\x1f1\x1fn:1\x1f",
        ] {
            assert_eq!(LockValue::parse(value.as_bytes()), None, "{value:?}");
        }
    }

    #[test]
    fn a_repeat_is_the_same_hold() {
        let value =
            |owner: &str, fence: u64, call: &str| format!("{owner}\x1f{fence}\x1f1\x1f5\x1fn:{call}\x1f").into_bytes();
        let granted = value("ann", 7, "a");
        assert!(is_same_hold(&granted, &granted));
        assert!(is_same_hold(&value("ann", 7, "b+"), &granted));
        for other in [value("ann", 8, "a"), value("bob", 7, "a"), value("ann", 7, "a?"), b"x".to_vec()] {
            assert!(!is_same_hold(&other, &granted));
        }
        assert!(is_same_hold(b"x", b"x"), "a SET NX value");
    }
}
