//! The shared or counted holds of one lock are its *group*. The lock key then has a marker with the group's totals, in the format of a hold
//! without owner and fence, so that every script and version sees a held lock.

use crate::decimal;
use crate::domain::Fence;
use crate::mode::{HOLDERS_MAX, LockMode};
use crate::value::LockValue;

const MARKER_META_PREFIX: &[u8] = b"lockgate:group ";
/// Stands for any marker where the masters of a quorum must agree, although each has its own totals.
pub const ANY_SHARED_GROUP: &[u8] = b"\x1f0\x1f1\x1f0\x1f:0\x1flockgate:group 0 0 0 0 0 0 0 0";

/// Times are Unix ms on the upstream's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupMarker {
    /// When the group's first hold began.
    pub since_ms: u64,
    /// `None` for a shared lock.
    pub limit: Option<u64>,
    /// The totals include holds that have expired since the last change.
    pub holders: u64,
    pub used_permits: u64,
    /// The highest fence that a hold of the group has had.
    pub latest_fence: Fence,
    /// Changes when a hold is cut short without the knowledge of a node that may have its lease.
    pub revision: u64,
    /// No lease ends earlier.
    first_end_ms: u64,
    /// The end of the last lease, when the marker expires.
    last_end_ms: u64,
    /// Until when the node that the marker names may admit its waiter; 0 if it names none.
    turn_end_ms: u64,
}

impl GroupMarker {
    #[inline]
    pub fn parse(value: &[u8]) -> Option<GroupMarker> {
        // Only markers and claims have no owner.
        if value.starts_with(b"\x1f0\x1f") { GroupMarker::parse_fields(value) } else { None }
    }

    fn parse_fields(value: &[u8]) -> Option<GroupMarker> {
        let fields = LockValue::parse(value).filter(|fields| !fields.is_claim)?;
        let numbers = fields.meta.strip_prefix(MARKER_META_PREFIX)?.split(|byte| *byte == b' ');
        let numbers: Vec<u64> = numbers.map(|text| Some(decimal::split_number(text)?.0)).collect::<Option<_>>()?;
        let [limit, holders, used_permits, latest, revision, first_end_ms, last_end_ms, turn_end_ms] = numbers[..]
        else {
            return None;
        };
        Some(GroupMarker {
            since_ms: fields.acquired_at_ms,
            limit: Some(limit).filter(|limit| *limit > 0),
            holders,
            used_permits,
            latest_fence: Fence(latest),
            revision,
            first_end_ms,
            last_end_ms,
            turn_end_ms,
        })
    }

    pub fn mode_name(&self) -> &'static str {
        if self.limit.is_some() { "counted" } else { "shared" }
    }

    pub fn has_room_for(&self, mode: LockMode) -> bool {
        self.holders < HOLDERS_MAX as u64 && mode.fits_beside(self.limit, self.used_permits)
    }

    pub fn has_turn(&self) -> bool {
        self.turn_end_ms > 0
    }

    /// How soon the group can make room by itself, if its marker expires in `left_ms`.
    pub fn next_change_in_ms(&self, left_ms: u64) -> u64 {
        let next_ms = if self.has_turn() { self.first_end_ms.min(self.turn_end_ms) } else { self.first_end_ms };
        left_ms.saturating_sub(self.last_end_ms.saturating_sub(next_ms))
    }
}

#[inline]
pub fn is_group_marker(value: &[u8]) -> bool {
    GroupMarker::parse(value).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_says_when_the_group_changes_next() {
        let marker = |turn_end| {
            let value = format!(
                "\x1f0\x1f1\x1f5\x1fn:0\x1flockgate:group 3 2 2 77 0 0000000000001000 0000000000009000 {turn_end}"
            );
            GroupMarker::parse(value.as_bytes()).expect("a marker")
        };
        assert_eq!([0, 700, 4000].map(|turn_end| marker(turn_end).next_change_in_ms(8500)), [500, 200, 500]);
        let counted = |permits| LockMode::counted(3, permits).expect("a valid mode");
        assert_eq!(
            [counted(1), counted(2), LockMode::SHARED].map(|mode| marker(0).has_room_for(mode)),
            [true, false, false]
        );
        assert!(is_group_marker(ANY_SHARED_GROUP) && !is_group_marker(b"\x1f0\x1f1\x1f5\x1fn:1?\x1f"));
    }
}
