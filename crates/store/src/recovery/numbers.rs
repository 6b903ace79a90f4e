//! The highest number that this node has seen from each counter. A lower one shows that the counter was flushed, evicted or swapped.

use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::Db;
use lockgate_upstream::cluster::slot::Slot;

/// One for each slot. Counters that share an element only cause a slower read.
const PLACES: usize = 16384;
/// Numbers follow the clock in Unix µs, so they have 16 digits.
const NUMBER_MIN: u64 = 1_000_000_000_000_000;
/// A counter that is this far above all known numbers was overwritten by a client.
const LEAD_MAX: u64 = 1 << 52;

#[derive(Debug)]
pub struct HighestNumbers {
    by_counter: Box<[AtomicU64]>,
    of_all: AtomicU64,
}

impl Default for HighestNumbers {
    fn default() -> Self {
        HighestNumbers {
            by_counter: (0..PLACES).map(|_| AtomicU64::new(0)).collect(),
            of_all: AtomicU64::new(NUMBER_MIN),
        }
    }
}

impl HighestNumbers {
    #[inline]
    fn place(&self, db: Db, slot: Option<Slot>) -> &AtomicU64 {
        &self.by_counter[(db as usize + slot.map_or(0, Slot::index)) % PLACES]
    }

    #[inline]
    pub(crate) fn highest(&self, db: Db, slot: Option<Slot>) -> u64 {
        self.place(db, slot).load(Ordering::Relaxed).max(self.of_all.load(Ordering::Relaxed))
    }

    /// Whether the counter of `slot` has been seen since all numbers were last raised, so that `INCR` is likely to give a valid one.
    #[inline]
    pub(crate) fn is_counter_current(&self, db: Db, slot: Slot) -> bool {
        self.place(db, Some(slot)).load(Ordering::Relaxed) >= self.of_all.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn observe(&self, db: Db, slot: Option<Slot>, number: u64) {
        self.place(db, slot).fetch_max(number, Ordering::Relaxed);
    }

    /// Makes every later number exceed `number`.
    pub fn raise_all(&self, number: u64) {
        self.of_all.fetch_max(number, Ordering::Relaxed);
    }
}

/// Whether a counter that has answered `number` has gone on from `highest`.
pub(super) fn follows(number: u64, highest: u64) -> bool {
    number > highest && number - highest < LEAD_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_has_gone_back_is_noticed() {
        let numbers = HighestNumbers::default();
        let seen = NUMBER_MIN + 100;
        numbers.observe(0, None, seen);
        numbers.observe(0, None, seen - 1);
        assert_eq!([seen, seen + 1].map(|number| follows(number, numbers.highest(0, None))), [false, true]);
        assert_eq!(numbers.highest(1, None), NUMBER_MIN, "each database has its own counter");
    }
}
