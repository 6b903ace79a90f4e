//! Ranks a lock's waiters by priority and arrival time.

use crate::domain::{CallId, PriorityLevel};

/// A waiter's position in arrival order. It is preserved when the waiter retries, at any priority level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueuePosition {
    /// When the upstream first refused the waiter, as Unix time in µs by the upstream's clock.
    pub arrival_us: u64,
    /// The ID of the waiter's first lock call, which breaks ties within a microsecond.
    pub first_call_id: CallId,
}

/// A waiter's rank: lower goes first. It does not depend on the current time, so the queue is never re-sorted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WaiterRank {
    priority_tier: u8,
    effective_arrival_us: i64,
    levels_below_critical: u8,
    first_call_id: CallId,
}

impl WaiterRank {
    /// Ranks behind every waiter.
    pub const LAST: WaiterRank =
        WaiterRank { priority_tier: 9, effective_arrival_us: 0, levels_below_critical: 0, first_call_id: CallId(0) };

    /// If `promote_after_us` is 0, a higher priority always ranks first. Otherwise each priority level counts as arriving
    /// `promote_after_us` earlier, so a waiter that has waited long enough beats newer waiters of higher priority.
    pub fn new(level: PriorityLevel, position: QueuePosition, promote_after_us: u64) -> Self {
        let PriorityRankParts { tier, head_start_us, levels_below_critical } =
            priority_rank_parts(level, promote_after_us);
        let bonus_us = saturating_i64(head_start_us);

        let effective_arrival_us = saturating_i64(position.arrival_us).saturating_sub(bonus_us).max(0);
        WaiterRank {
            priority_tier: tier,
            effective_arrival_us,
            levels_below_critical,
            first_call_id: position.first_call_id,
        }
    }

    /// Encodes the rank as 42 decimal digits, so that comparing the strings compares the ranks, also across nodes.
    pub fn encode(&self) -> String {
        format!(
            "{}{:020}{}{:020}",
            self.priority_tier, self.effective_arrival_us, self.levels_below_critical, self.first_call_id.0
        )
    }

    /// Parses the output of [`WaiterRank::encode`]; `None` for any other input.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|digit| digit.is_ascii_digit()))?;
        (text.len() == ENCODED_RANK_DIGITS).then_some(())?;
        let number = |from: usize, to: usize| text.get(from..to)?.parse::<u64>().ok();
        Some(WaiterRank {
            priority_tier: u8::try_from(number(0, 1)?).ok()?,
            effective_arrival_us: i64::try_from(number(1, 21)?).ok()?,
            levels_below_critical: u8::try_from(number(21, 22)?).ok()?,
            first_call_id: CallId(number(22, ENCODED_RANK_DIGITS)?),
        })
    }
}

/// The parts of a rank that do not depend on the arrival time. The acquire script combines them with the upstream's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityRankParts {
    pub tier: u8,
    /// The priority bonus that is subtracted from the arrival time, in µs.
    pub head_start_us: u64,
    /// How many priority levels the waiter is below `critical`. In the encoded rank, this digit comes just before the call ID.
    pub levels_below_critical: u8,
}

#[inline]
pub fn priority_rank_parts(level: PriorityLevel, promote_after_us: u64) -> PriorityRankParts {
    let levels_below_critical = PriorityLevel::Critical.number() - level.number();
    let tier = if promote_after_us == 0 { levels_below_critical } else { 0 };
    let bonus_us = i64::from(level.number()).saturating_mul(saturating_i64(promote_after_us));
    PriorityRankParts { tier, head_start_us: bonus_us.unsigned_abs(), levels_below_critical }
}

/// The `promote_after_us` of a call that a freeze allows, about three years. Such a call thus ranks before all that the freeze holds back,
/// however long they have waited, and their ranks need not change.
pub const ALLOWED_PROMOTE_AFTER_US: u64 = 100_000_000_000_000;

/// The number of digits that the call ID takes up in [`WaiterRank::encode`].
pub const CALL_ID_DIGITS: usize = 20;

pub const ENCODED_RANK_DIGITS: usize = 42;

fn saturating_i64(us: u64) -> i64 {
    i64::try_from(us).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(level: PriorityLevel, arrival_us: u64, promote_after_us: u64) -> WaiterRank {
        WaiterRank::new(level, QueuePosition { arrival_us, first_call_id: CallId(arrival_us) }, promote_after_us)
    }

    #[test]
    fn levels_are_strict_unless_waiting_promotes() {
        assert!(rank(PriorityLevel::High, 9_000_000_000, 0) < rank(PriorityLevel::Normal, 1, 0));
        assert!(rank(PriorityLevel::Normal, 1, 0) < rank(PriorityLevel::Normal, 2, 0));
    }

    #[test]
    fn a_new_call_ranks_by_the_same_parts_as_a_waiter() {
        for (level, levels_below_critical) in [
            (PriorityLevel::Critical, 0),
            (PriorityLevel::High, 1),
            (PriorityLevel::Normal, 2),
            (PriorityLevel::Low, 3),
        ] {
            assert_eq!(
                priority_rank_parts(level, 0),
                PriorityRankParts { tier: levels_below_critical, head_start_us: 0, levels_below_critical }
            );
            let head_start_us = 50 * u64::from(level.number());
            assert_eq!(
                priority_rank_parts(level, 50),
                PriorityRankParts { tier: 0, head_start_us, levels_below_critical }
            );
        }
    }

    #[test]
    fn an_encoded_rank_preserves_order_and_round_trips() {
        let mut ranks = Vec::new();
        for level in [PriorityLevel::Low, PriorityLevel::Normal, PriorityLevel::High, PriorityLevel::Critical] {
            for arrival_us in [0, 7, 1_763_740_000_000_123, 1_763_740_000_000_124] {
                ranks.push(rank(level, arrival_us, 0));
                ranks.push(rank(level, arrival_us, 60_000_000));
            }
        }
        for a in &ranks {
            assert_eq!(WaiterRank::parse(a.encode().as_bytes()), Some(*a));
            for b in &ranks {
                assert_eq!(a.cmp(b), a.encode().cmp(&b.encode()), "{a:?} {b:?}");
            }
        }
        assert_eq!(WaiterRank::parse(b"1"), None);
    }

    #[test]
    fn with_promotion_a_waiter_beats_the_next_level_that_came_more_than_that_much_later() {
        assert!(rank(PriorityLevel::Low, 100, 50) < rank(PriorityLevel::Normal, 151, 50));
        assert!(
            rank(PriorityLevel::Normal, 150, 50) < rank(PriorityLevel::Low, 100, 50),
            "exactly as much later is not more"
        );
        assert!(rank(PriorityLevel::High, 200, 50) < rank(PriorityLevel::Low, 100, 50));
        assert!(rank(PriorityLevel::Low, 100, 50) < rank(PriorityLevel::High, 201, 50));
    }
}
