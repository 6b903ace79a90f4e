//! The order of waiters.

use crate::domain::{CallId, Level};
use crate::testing::injected_bug;

/// A waiter's position in arrival order. It is preserved when the waiter retries, at any priority level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// The upstream's clock when it refused the waiter's first attempt, Unix time in µs.
    pub arrival_us: u64,
    /// The waiter's first call, which breaks ties within a microsecond.
    pub first_call: CallId,
}

/// A waiter's rank: lower goes first. It does not depend on the current time, so the queue is never re-sorted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    tier: u8,
    score: i64,
    below_critical: u8,
    first_call: CallId,
}

impl Rank {
    /// Levels are strict if `promote_after_us` is 0. Otherwise each level counts as arriving `promote_after_us` earlier, so a waiter beats
    /// one of the next higher level that arrived more than that much later.
    pub fn new(level: Level, place: Place, promote_after_us: u64) -> Self {
        let below_critical = Level::Critical.number() - level.number();
        let ahead = i64::from(level.number()).saturating_mul(clamped(promote_after_us));
        let tier = if promote_after_us == 0 { below_critical } else { 0 };
        let (tier, ahead) = if injected_bug("levels-not-strict") { (0, ahead.max(i64::from(level.number()))) } else { (tier, ahead) };
        let ahead = if injected_bug("invert-priority-bonus") { -ahead } else { ahead };
        let score = clamped(place.arrival_us).saturating_sub(ahead).max(0);
        Rank { tier, score, below_critical, first_call: place.first_call }
    }

    /// Encodes the rank as 42 decimal digits that sort in rank order, also across nodes: tier, score, levels below critical, first call.
    pub fn text(&self) -> String {
        format!("{}{:020}{}{:020}", self.tier, self.score, self.below_critical, self.first_call.0)
    }

    /// Parses the output of [`Rank::encode`]; `None` for any other input.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|digit| digit.is_ascii_digit()))?;
        (text.len() == RANK_DIGITS).then_some(())?;
        let number = |from: usize, to: usize| text.get(from..to)?.parse::<u64>().ok();
        Some(Rank {
            tier: u8::try_from(number(0, 1)?).ok()?,
            score: i64::try_from(number(1, 21)?).ok()?,
            below_critical: u8::try_from(number(21, 22)?).ok()?,
            first_call: CallId(number(22, RANK_DIGITS)?),
        })
    }
}

/// The parts of a rank that do not depend on the arrival time. The acquire script combines them with the upstream's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parts {
    pub tier: u8,
    /// The priority bonus that is subtracted from the arrival time, in µs.
    pub ahead_us: u64,
    /// The number of levels below critical. In the encoded rank it precedes the [`CALL_DIGITS`] digits of the first call.
    pub below_critical: u8,
}

/// The rank parts for a call of this level.
pub fn parts(level: Level, promote_after_us: u64) -> Parts {
    let below_critical = Level::Critical.number() - level.number();
    let tier = if promote_after_us == 0 { below_critical } else { 0 };
    let ahead_us = i64::from(level.number()).saturating_mul(clamped(promote_after_us));
    Parts { tier, ahead_us: ahead_us.unsigned_abs(), below_critical }
}

/// The number of digits of the first call in [`Rank::encode`].
pub const CALL_DIGITS: usize = 20;

/// The length of the output of [`Rank::encode`].
pub const RANK_DIGITS: usize = 42;

fn clamped(us: u64) -> i64 {
    i64::try_from(us).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(level: Level, arrival_us: u64, promote_after_us: u64) -> Rank {
        Rank::new(level, Place { arrival_us, first_call: CallId(arrival_us) }, promote_after_us)
    }

    #[test]
    fn levels_are_strict_unless_waiting_promotes() {
        assert!(rank(Level::High, 9_000_000_000, 0) < rank(Level::Normal, 1, 0));
        assert!(rank(Level::Normal, 1, 0) < rank(Level::Normal, 2, 0));
    }

    #[test]
    fn an_asker_ranks_by_the_same_parts_as_a_waiter() {
        for (level, below_critical) in [(Level::Critical, 0), (Level::High, 1), (Level::Normal, 2), (Level::Low, 3)] {
            assert_eq!(parts(level, 0), Parts { tier: below_critical, ahead_us: 0, below_critical });
            let ahead_us = 50 * u64::from(level.number());
            assert_eq!(parts(level, 50), Parts { tier: 0, ahead_us, below_critical });
        }
    }

    #[test]
    fn the_text_of_a_rank_sorts_as_the_rank_does_and_reads_back() {
        let mut ranks = Vec::new();
        for level in [Level::Low, Level::Normal, Level::High, Level::Critical] {
            for arrival_us in [0, 7, 1_763_740_000_000_123, 1_763_740_000_000_124] {
                ranks.push(rank(level, arrival_us, 0));
                ranks.push(rank(level, arrival_us, 60_000_000));
            }
        }
        for a in &ranks {
            assert_eq!(Rank::parse(a.text().as_bytes()), Some(*a));
            for b in &ranks {
                assert_eq!(a.cmp(b), a.text().cmp(&b.text()), "{a:?} {b:?}");
            }
        }
        assert_eq!(Rank::parse(b"1"), None);
    }

    #[test]
    fn with_promotion_a_waiter_beats_the_next_level_that_came_more_than_that_much_later() {
        assert!(rank(Level::Low, 100, 50) < rank(Level::Normal, 151, 50));
        assert!(rank(Level::Normal, 150, 50) < rank(Level::Low, 100, 50), "exactly as much later is not more");
        assert!(rank(Level::High, 200, 50) < rank(Level::Low, 100, 50));
        assert!(rank(Level::Low, 100, 50) < rank(Level::High, 201, 50));
    }
}
