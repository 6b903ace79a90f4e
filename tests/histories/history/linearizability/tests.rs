//! Tests the linearizability check on valid and invalid synthetic histories.

use super::check_linearizability;
use crate::history::record::{Absence, Call, Fault, Loss, Op, Outcome, Record, Renewal};

struct HistoryBuilder(Vec<Record>);

impl HistoryBuilder {
    fn call(mut self, owner: &str, op: Op, from_ms: u64, until_ms: u64, outcome: Outcome) -> Self {
        let id = self.0.len() as u64;
        self.0.push(Record::Call(Call {
            id,
            conn: id,
            node: Some(0),
            key: "k".into(),
            owner: owner.into(),
            op,
            from_us: from_ms * 1000,
            until_us: until_ms * 1000,
            outcome,
        }));
        self
    }

    fn granted(self, owner: &str, from_ms: u64, until_ms: u64, ttl_ms: u64, fence: i64) -> Self {
        let op = Op::Acquire { ttl_ms, wait_ms: 0, level: 1, bond: Renewal::None };
        self.call(owner, op, from_ms, until_ms, Outcome::Int(fence))
    }

    fn released(self, owner: &str, from_ms: u64, until_ms: u64) -> Self {
        self.call(owner, Op::Release { fence: None }, from_ms, until_ms, Outcome::Int(1))
    }

    fn lost(mut self, what: Loss, from_ms: u64, until_ms: u64) -> Self {
        let from_us = from_ms * 1000;
        let until_us = until_ms * 1000;
        let fault = Fault { what: "test".into(), node: None, from_us, until_us, loses: Some(what), absence: None };
        self.0.push(Record::Fault(fault));
        self
    }

    /// Kills a node during the last fault.
    fn with_dead_node(mut self, node: usize) -> Self {
        let Some(Record::Fault(last)) = self.0.last().cloned() else { panic!("the last record is no fault") };
        self.0.push(Record::Fault(Fault { node: Some(node), loses: None, absence: Some(Absence::Killed), ..last }));
        self
    }

    #[track_caller]
    fn assert_valid(self) {
        let (found, checked_count) = check_linearizability(&self.0);
        assert!(found.is_empty(), "{}", found[0]);
        assert_eq!(checked_count.undecided, 0);
    }

    #[track_caller]
    fn assert_not_linearizable(self) {
        assert!(!check_linearizability(&self.0).0.is_empty(), "nothing was found");
    }
}

fn history() -> HistoryBuilder {
    HistoryBuilder(Vec::new())
}

#[test]
fn one_after_the_other_passes() {
    history()
        .granted("ann", 0, 1, 1000, 5)
        .released("ann", 10, 11)
        .granted("bob", 5, 12, 1000, 6)
        .granted("bob", 20, 21, 1000, 6)
        .call("bob", Op::Extend { ttl_ms: 100, fence: Some(6) }, 30, 31, Outcome::Int(1))
        .granted("cat", 40, 135, 1000, 9)
        .assert_valid();
}

#[test]
fn two_holders_at_once_are_caught() {
    history().granted("ann", 0, 1, 1000, 5).granted("bob", 10, 12, 1000, 6).assert_not_linearizable();
}

#[test]
fn a_fence_that_falls_or_repeats_is_caught() {
    history()
        .granted("ann", 0, 1, 1000, 5)
        .released("ann", 10, 11)
        .granted("bob", 20, 21, 1000, 4)
        .assert_not_linearizable();
    history()
        .granted("ann", 0, 1, 1000, 5)
        .released("ann", 10, 11)
        .granted("bob", 20, 21, 1000, 5)
        .assert_not_linearizable();
}

#[test]
fn a_fence_that_falls_is_caught_beside_a_loss_as_well() {
    let lost = |what| history().granted("ann", 0, 1, 1000, 5).lost(what, 10, 20).with_dead_node(0);
    lost(Loss::Everything).granted("bob", 30, 31, 1000, 6).assert_valid();
    lost(Loss::Newest).granted("bob", 30, 31, 1000, 6).assert_valid();
    lost(Loss::Everything).granted("bob", 30, 31, 1000, 4).assert_not_linearizable();
    lost(Loss::Newest).granted("bob", 30, 31, 1000, 4).assert_not_linearizable();
}

#[test]
fn a_loss_excuses_a_second_holder_only_if_the_node_of_the_first_is_dead() {
    let lost = |what| history().granted("ann", 11, 12, 1000, 5).lost(what, 10, 20);
    for what in [Loss::Everything, Loss::Newest] {
        lost(what).granted("bob", 30, 31, 1000, 6).assert_not_linearizable();
    }
    lost(Loss::Newest).with_dead_node(1).granted("bob", 30, 31, 1000, 6).assert_not_linearizable();
    lost(Loss::Flushed).granted("bob", 30, 31, 1000, 6).assert_valid();
}

#[test]
fn a_release_of_what_was_anothers_is_caught() {
    history().granted("ann", 0, 1, 1000, 5).released("bob", 10, 11).assert_not_linearizable();
}

#[test]
fn a_release_without_an_answer_may_come_late() {
    history()
        .granted("ann", 0, 1, 60_000, 5)
        .call("ann", Op::Release { fence: None }, 10, 20, Outcome::Unknown)
        .granted("bob", 15, 400, 1000, 6)
        .assert_valid();
}

#[test]
fn an_unanswered_acquire_may_have_been_granted() {
    let asks = Op::Acquire { ttl_ms: 1000, wait_ms: 0, level: 1, bond: Renewal::None };
    history().call("ann", asks, 0, 5, Outcome::Unknown).released("ann", 10, 11).assert_valid();
}

#[test]
fn a_lease_that_ends_makes_room_and_not_before() {
    history().granted("ann", 0, 1, 100, 5).granted("bob", 50, 96, 1000, 6).assert_valid();
    history().granted("ann", 0, 1, 100, 5).granted("bob", 50, 80, 1000, 6).assert_not_linearizable();
    history()
        .granted("ann", 0, 1, 100, 5)
        .call("ann", Op::Extend { ttl_ms: 1000, fence: None }, 50, 51, Outcome::Int(1))
        .granted("bob", 150, 180, 1000, 6)
        .assert_not_linearizable();
}

#[test]
fn a_guard_with_a_stale_fence_is_caught() {
    let guard = Op::Guard { fence: 5, command: vec!["INCR".into(), "n".into()] };
    history()
        .granted("ann", 0, 1, 1000, 5)
        .released("ann", 10, 11)
        .granted("bob", 12, 13, 1000, 6)
        .call("ann", guard.clone(), 20, 21, Outcome::Int(1))
        .assert_not_linearizable();
    history().granted("ann", 0, 1, 1000, 5).call("ann", guard, 20, 21, Outcome::Int(1)).assert_valid();
}

#[test]
fn three_thousand_operations_take_no_time_worth_mentioning() {
    let history = (0..1500u64).fold(history(), |history, at| {
        let from_ms = at * 10;
        history.granted("ann", from_ms, from_ms + 2, 1000, 10 + at as i64).released("ann", from_ms + 3, from_ms + 5)
    });
    history.assert_valid();
}
