//! Histories of the lock that is taken in all modes.

use super::{HistoryBuilder, acquire_op};
use crate::history::record::Mode::{self, Counted, Exclusive, Shared};
use crate::history::record::{Loss, Outcome, Record, Round};

impl HistoryBuilder {
    /// Adds a grant whose lease of 3 s is left to expire.
    fn round(mut self, mode: Mode, (from_ms, until_ms): (u64, u64), fence: i64) -> Self {
        self = self.call(&format!("m{fence}"), acquire_op(3000, 9000), from_ms, until_ms, Outcome::Int(fence));
        let Some(Record::Call(acquire)) = self.0.pop() else { unreachable!() };
        self.with_record(Record::Round(Box::new(Round { mode, acquire, release: None })))
    }

    fn holders(modes: &[Mode]) -> Self {
        modes.iter().zip(1..).fold(Self::new(), |history, (mode, at)| history.round(*mode, (at, at), at as i64))
    }
}

#[test]
fn holders_must_fit_together() {
    for modes in [&[Shared, Shared, Shared, Shared][..], &[Counted(1), Counted(2)]] {
        HistoryBuilder::holders(modes).assert_valid();
    }
    for modes in [&[Shared, Exclusive][..], &[Counted(1), Shared], &[Counted(1), Counted(1), Counted(2)]] {
        HistoryBuilder::holders(modes).assert_violates("more holders than fit");
    }
}

#[test]
fn a_flush_excuses_another_holder_and_a_restart_does_not() {
    let after = |loss| HistoryBuilder::holders(&[Shared]).lost(loss, 100, 200).round(Exclusive, (300, 310), 2);
    after(Loss::Flushed).assert_valid();
    after(Loss::Everything).assert_violates("more holders than fit");
}

#[test]
fn each_hold_has_its_own_higher_fence() {
    HistoryBuilder::holders(&[Shared]).round(Shared, (5, 6), 1).assert_violates("one fence for two");
    HistoryBuilder::new().round(Shared, (1, 2), 7).round(Shared, (5, 6), 6).assert_violates("a fence did not grow");
}

#[test]
fn a_reader_does_not_pass_a_writer() {
    let history = HistoryBuilder::holders(&[Shared]).round(Shared, (1000, 1001), 2);
    history.round(Exclusive, (10, 4100), 3).assert_violates("passed in line");
}
