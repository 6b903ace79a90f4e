//! What a request wants of a lock, and the rule that says which requests can hold it together. `lua/lib/grant.lua` is the same
//! rule for the holds that exist.

use crate::decimal;

/// The highest `LIMIT`. A registration has nine digits for it.
pub const LIMIT_MAX: u32 = 999_999_999;
/// The most shared or counted holds of one lock, as in `lua/lib/grant.lua`.
pub const HOLDERS_MAX: usize = 20_000;
/// One script admits at most this many waiters, which takes the upstream about a millisecond.
const ADMITTED_PER_SCRIPT_MAX: usize = 128;

/// Exclusive, shared, or counted with a limit and permits. The default is exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct LockMode {
    /// 0 unless the mode is counted.
    limit: u32,
    /// 0 if the mode is exclusive.
    permits: u32,
}

impl LockMode {
    pub const EXCLUSIVE: LockMode = LockMode { limit: 0, permits: 0 };
    pub const SHARED: LockMode = LockMode { limit: 0, permits: 1 };

    /// `None` unless `1 <= permits <= limit <= LIMIT_MAX`.
    pub fn counted(limit: u64, permits: u64) -> Option<LockMode> {
        let limit = u32::try_from(limit).ok()?;
        let permits = u32::try_from(permits).ok()?;
        (limit <= LIMIT_MAX && (1..=limit).contains(&permits)).then_some(LockMode { limit, permits })
    }

    #[inline]
    pub fn is_exclusive(self) -> bool {
        self.permits == 0
    }

    pub fn limit(self) -> Option<u64> {
        (self.limit > 0).then_some(self.limit.into())
    }

    /// 1 unless the mode is counted.
    pub fn permits(self) -> u64 {
        self.permits.max(1).into()
    }

    pub fn name(self) -> &'static str {
        match self {
            LockMode::EXCLUSIVE => "exclusive",
            LockMode::SHARED => "shared",
            _ => "counted",
        }
    }

    /// Whether this request has room beside holds that have `limit` (`None` if they are shared) and use `used` permits.
    pub fn fits_beside(self, limit: Option<u64>, used: u64) -> bool {
        !self.is_exclusive() && self.limit() == limit && limit.is_none_or(|limit| used + self.permits() <= limit)
    }

    /// Appends `limit,permits`, as in a hold's value.
    pub fn write(self, out: &mut Vec<u8>) {
        decimal::write(self.limit.into(), out);
        out.push(b',');
        decimal::write(self.permits.into(), out);
    }

    /// Parses the output of [`Self::write`].
    pub fn parse(text: &[u8]) -> Option<LockMode> {
        let (limit, rest) = decimal::split_number(text)?;
        let (permits, rest) = decimal::split_number(rest.strip_prefix(b",")?)?;
        let mode = if limit == 0 { Some(LockMode::SHARED) } else { LockMode::counted(limit, permits) };
        mode.filter(|_| rest.is_empty())
    }
}

/// How many of the `waiters`, which are in rank order, one script may admit to a free lock as a group: the longest prefix that fits.
/// Nobody passes a waiter, so writers and large requests cannot starve.
pub fn admissible_prefix(waiters: impl Iterator<Item = LockMode>) -> usize {
    let mut limit = None;
    let mut used = 0;
    let fits = |mode: &LockMode| {
        let has_room = mode.fits_beside(*limit.get_or_insert(mode.limit()), used);
        used += mode.permits();
        has_room
    };
    waiters.take(ADMITTED_PER_SCRIPT_MAX).take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_ends_at_the_first_waiter_that_does_not_fit() {
        let shared = LockMode::SHARED;
        let exclusive = LockMode::EXCLUSIVE;
        let counted = |limit, permits| LockMode::counted(limit, permits).expect("a valid mode");
        for (waiters, admitted) in [
            (vec![], 0),
            (vec![exclusive, shared], 0),
            (vec![shared, shared, exclusive, shared], 2),
            (vec![shared, counted(2, 1)], 1),
            (vec![counted(5, 2), counted(5, 2), counted(5, 2), counted(5, 1)], 2),
            (vec![counted(5, 1), counted(4, 1)], 1),
            (vec![shared; 1000], ADMITTED_PER_SCRIPT_MAX),
        ] {
            assert_eq!(admissible_prefix(waiters.iter().copied()), admitted, "{waiters:?}");
        }
    }
}
