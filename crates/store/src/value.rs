//! The format of a lock's value: `owner 0x1F fence 0x1F level 0x1F acquired_at 0x1F node:call 0x1F meta`. Any other value, such as one
//! written by `SET NX`, is itself the owner.

use lockgate_core::domain::{CallId, FIELD_SEPARATOR, Fence, PriorityLevel};

/// The highest fence. Every fence fits exactly in a double, which some clients use for all numbers.
pub const MAX_FENCE: u64 = (1 << 53) - 1;

/// The parsed value of a `LOCK.*` lock or a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockValue<'a> {
    pub owner: &'a [u8],
    pub fence: Fence,
    /// The priority with which the lock was requested.
    pub level: PriorityLevel,
    /// Start of the hold, in Unix ms.
    pub acquired_at_ms: u64,
    /// The node that granted the lock.
    pub node: &'a [u8],
    /// The ID of the granted call on that node, in base 36.
    pub call: &'a [u8],
    /// Whether an earlier call of the same owner was granted this fence.
    pub is_repeat: bool,
    /// Whether this is an unconfirmed claim, in which case the lock has no holder.
    pub is_claim: bool,
    /// Client-supplied metadata. It extends to the end of the value and may contain separators.
    pub meta: &'a [u8],
}

impl<'a> LockValue<'a> {
    /// Parses `value`. Returns `None` if it has another format, in which case the whole value is the owner.
    pub fn parse(value: &'a [u8]) -> Option<Self> {
        let mut parts = value.splitn(6, |byte| *byte == FIELD_SEPARATOR);
        let owner = parts.next()?;
        let fence = parse_decimal(parts.next()?).filter(|fence| *fence <= MAX_FENCE)?;
        let level = match parts.next()? {
            [digit @ b'0'..=b'3'] => PriorityLevel::parse(&[*digit])?,
            _ => return None,
        };
        let acquired_at_ms = parse_decimal(parts.next()?)?;
        let grantor = parts.next()?;
        let meta = parts.next()?;
        // A claim has the suffix `?`, and a repeat has `+`.
        let (node_and_call, is_claim) =
            grantor.strip_suffix(b"?").map_or((grantor, false), |node_and_call| (node_and_call, true));
        let (node_and_call, is_repeat) =
            node_and_call.strip_suffix(b"+").map_or((node_and_call, false), |node_and_call| (node_and_call, true));
        let (node, call) = match memchr::memrchr(b':', node_and_call) {
            Some(colon) => (&node_and_call[..colon], &node_and_call[colon + 1..]),
            None => (node_and_call, &[][..]),
        };
        Some(LockValue { owner, fence: Fence(fence), level, acquired_at_ms, node, call, is_repeat, is_claim, meta })
    }

    /// Returns the call ID if `node` granted this lock.
    pub fn call_id_on_node(&self, node: &str) -> Option<CallId> {
        if self.node == node.as_bytes() { CallId::parse(self.call) } else { None }
    }
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    let is_plain = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    if is_plain { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// Whether two values belong to the same hold. A repeat changes the call ID in the value, but keeps the owner and fence.
pub fn is_same_hold(current: &[u8], granted: &[u8]) -> bool {
    current == granted
        || match (LockValue::parse(current), LockValue::parse(granted)) {
            (Some(current), Some(granted)) => {
                owner_and_fence(&current) == owner_and_fence(&granted) && !current.is_claim
            }
            _ => false,
        }
}

fn owner_and_fence<'a>(fields: &LockValue<'a>) -> (&'a [u8], Fence) {
    (fields.owner, fields.fence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_lock_value_with_binary_meta() {
        let fields = LockValue::parse(b"ann\x1f17\x1f2\x1f1700000000000\x1fhost:a:1z\x1fbatch\x1f\x007").unwrap();
        assert_eq!((fields.owner, fields.fence, fields.level), (&b"ann"[..], Fence(17), PriorityLevel::High));
        assert_eq!((fields.node, fields.meta), (&b"host:a"[..], &b"batch\x1f\x007"[..]));
        assert_eq!(fields.call_id_on_node("host:a"), CallId::parse(b"1z"));
        assert_eq!(fields.call_id_on_node("host:b"), None);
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
