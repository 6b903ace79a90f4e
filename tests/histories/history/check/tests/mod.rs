//! Tests the checker on synthetic histories: valid ones must pass, and each kind of violation must be detected.

mod losses;
mod modes;
mod order;
mod sets;
mod topologies;

use super::check;
use crate::history::record::{
    Absence, Call, Closed, End, Fault, Held, Loss, Op, Outcome, Record, Renewal, Setup, Stray, Write,
};
use std::collections::{BTreeMap, BTreeSet};

/// Builds a history from times in milliseconds.
struct HistoryBuilder(Vec<Record>);

const KEY: &str = "k";
const BOTH_KEYS: [&str; 2] = [KEY, "l"];

impl HistoryBuilder {
    fn new() -> Self {
        HistoryBuilder(vec![Record::Run(Setup {
            node_timeout_ms: 1000,
            place_kept_ms: 5000,
            grace_ms: 3000,
            ..Setup::default()
        })])
    }

    fn call(mut self, owner: &str, op: Op, from_ms: u64, until_ms: u64, outcome: Outcome) -> Self {
        let id = self.0.len() as u64;
        self.0.push(Record::Call(Call {
            id,
            conn: id,
            node: Some(0),
            key: KEY.into(),
            owner: owner.into(),
            op,
            from_us: from_ms * 1000,
            until_us: until_ms * 1000,
            outcome,
        }));
        self
    }

    /// Adds a call on both keys, with one outcome per key.
    fn multi_key_call(mut self, owner: &str, op: &Op, (from_ms, until_ms): (u64, u64), outcomes: [Outcome; 2]) -> Self {
        let id = self.0.len() as u64;
        for (key, outcome) in BOTH_KEYS.into_iter().zip(outcomes) {
            self = self.call(owner, op.clone(), from_ms, until_ms, outcome).on_key(key);
            if let Some(Record::Call(call)) = self.0.last_mut() {
                (call.id, call.conn) = (id, id);
            }
        }
        self
    }

    /// Changes the key of the last call.
    fn on_key(mut self, key: &str) -> Self {
        if let Some(Record::Call(call)) = self.0.last_mut() {
            call.key = key.into();
        }
        self
    }

    /// Changes the node of the last call.
    fn via_node(mut self, node: usize) -> Self {
        if let Some(Record::Call(call)) = self.0.last_mut() {
            call.node = Some(node);
        }
        self
    }

    fn granted(self, owner: &str, from_ms: u64, until_ms: u64, ttl_ms: u64, fence: i64) -> Self {
        self.call(owner, acquire_op(ttl_ms, 0), from_ms, until_ms, Outcome::Int(fence))
    }

    fn released(self, owner: &str, from_ms: u64, until_ms: u64, fence: i64) -> Self {
        self.call(owner, Op::Release { fence: Some(fence) }, from_ms, until_ms, Outcome::Int(1))
    }

    /// Adds a call that waits, is observed in the queue, is granted, and releases the lock shortly afterwards.
    fn waited(self, owner: &str, level: u8, (from_ms, seen_ms, until_ms): (u64, u64, u64), fence: i64) -> Self {
        let acquire = Op::Acquire { ttl_ms: 1000, wait_ms: 5000, level, bond: Renewal::None };
        self.call(owner, acquire, from_ms, until_ms, Outcome::Int(fence)).seen_in_queue(owner, seen_ms).released(
            owner,
            until_ms + 10,
            until_ms + 12,
            fence,
        )
    }

    fn seen_in_queue(self, owner: &str, at_ms: u64) -> Self {
        self.call(owner, Op::Position, at_ms - 1, at_ms, Outcome::Int(1))
    }

    fn observed_value(mut self, value: Option<&str>, from_ms: u64, until_ms: u64) -> Self {
        let look = |at_ms: u64| (at_ms * 1000, at_ms * 1000 + 100);
        self.0.push(Record::Held(Held {
            key: KEY.into(),
            value: value.map(str::to_owned),
            first_us: look(from_ms),
            last_us: look(until_ms),
            gap_us: 10_000,
        }));
        self
    }

    fn tick(mut self, from_ms: u64, until_ms: u64, fence: i64) -> Self {
        self = self.call(&format!("tick{fence}"), acquire_op(100, 0), from_ms, until_ms, Outcome::Int(fence));
        if let Some(Record::Call(call)) = self.0.last_mut() {
            call.key = format!("{}0", super::TICK_KEY_PREFIX);
        }
        self
    }

    fn fault(mut self, from_ms: u64, until_ms: u64) -> Self {
        let from_us = from_ms * 1000;
        let until_us = until_ms * 1000;
        self.0.push(Record::Fault(Fault {
            what: "test".into(),
            node: None,
            from_us,
            until_us,
            loses: None,
            absence: None,
        }));
        self
    }

    /// Adds a fault in which the server loses data.
    fn lost(mut self, what: Loss, from_ms: u64, until_ms: u64) -> Self {
        self = self.fault(from_ms, until_ms);
        if let Some(Record::Fault(fault)) = self.0.last_mut() {
            fault.loses = Some(what);
        }
        self
    }

    /// Adds a fault that keeps a node out of recoveries.
    fn absent(mut self, node: usize, absence: Absence, from_ms: u64, until_ms: u64) -> Self {
        self = self.fault(from_ms, until_ms);
        if let Some(Record::Fault(fault)) = self.0.last_mut() {
            (fault.node, fault.absence) = (Some(node), Some(absence));
        }
        self
    }

    /// Adds a fault in which the server loses data, and the node of all calls so far dies.
    fn lost_with_node(self, what: Loss, from_ms: u64, until_ms: u64) -> Self {
        self.lost(what, from_ms, until_ms).absent(0, Absence::Killed, from_ms, until_ms)
    }

    /// Adds a data write under `LOCK.GUARD`.
    fn wrote_guarded(mut self, fence: i64, from_ms: u64, until_ms: u64, read: i64) -> Self {
        self = self.wrote(fence, from_ms, until_ms, read, true);
        if let Some(Record::Write(write)) = self.0.last_mut() {
            write.is_guarded = true;
        }
        self
    }

    fn wrote(mut self, fence: i64, from_ms: u64, until_ms: u64, read: i64, was_taken: bool) -> Self {
        let from_us = from_ms * 1000;
        let until_us = until_ms * 1000;
        self.0.push(Record::Write(Write {
            key: KEY.into(),
            fence,
            from_us,
            until_us,
            read,
            wrote: read + 1,
            was_taken,
            is_guarded: false,
            is_unknown: false,
        }));
        self
    }

    fn with_record(mut self, record: Record) -> Self {
        self.0.push(record);
        self
    }

    #[track_caller]
    fn assert_valid(self) {
        let violations = check(&self.0).0;
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Asserts that the history violates this rule and no other.
    #[track_caller]
    fn assert_violates(self, rule: &str) {
        self.assert_violates_all(&[rule]);
    }

    /// Asserts that the history violates exactly these rules.
    #[track_caller]
    fn assert_violates_all(self, rules: &[&str]) {
        let violations = check(&self.0).0;
        let broken: BTreeSet<&str> = violations.iter().map(|violation| violation.rule).collect();
        assert_eq!(broken, rules.iter().copied().collect(), "{violations:#?}");
    }
}

fn acquire_op(ttl_ms: u64, wait_ms: u64) -> Op {
    Op::Acquire { ttl_ms, wait_ms, level: 1, bond: Renewal::None }
}

fn value(owner: &str, fence: i64, call: &str) -> String {
    format!("{owner}\x1f{fence}\x1f1\x1f1700000000000\x1fa:{call}\x1f")
}

// ---- Mutual exclusion.

#[test]
fn sequential_holds_are_valid() {
    HistoryBuilder::new()
        .granted("ann", 0, 2, 1000, 1)
        .released("ann", 10, 12, 1)
        .granted("bob", 11, 13, 1000, 2)
        // Bob's lease expires.
        .granted("cat", 1000, 1015, 1000, 3)
        .assert_valid();
}

#[test]
fn a_grant_within_anothers_lease_is_caught() {
    HistoryBuilder::new()
        .granted("ann", 0, 2, 1000, 1)
        .granted("bob", 500, 502, 1000, 2)
        .assert_violates("two holders");
}

#[test]
fn a_grant_within_a_lease_that_was_extended_is_caught() {
    let extended = HistoryBuilder::new().granted("ann", 0, 2, 1000, 1).call(
        "ann",
        Op::Extend { ttl_ms: 3000, fence: Some(1) },
        500,
        510,
        Outcome::Int(1),
    );
    extended.granted("bob", 2000, 2002, 1000, 2).assert_violates("two holders");
}

#[test]
fn an_extension_may_shorten() {
    let history = |outcome| {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 5000, 1)
            .call("ann", Op::Extend { ttl_ms: 100, fence: Some(1) }, 500, 510, outcome)
            .granted("bob", 1000, 1002, 1000, 2)
    };
    history(Outcome::Int(1)).assert_valid();
    history(Outcome::Unknown).assert_valid();
    history(Outcome::Int(0)).assert_violates_all(&["two holders", "a holder was turned away"]);
}

#[test]
fn a_release_of_another_fence_or_without_effect_ends_nothing() {
    for (fence, outcome) in [(Some(7), Outcome::Unknown), (None, Outcome::Int(0)), (None, Outcome::Int(-1))] {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 5000, 1)
            .call("ann", Op::Release { fence }, 100, 110, outcome)
            .granted("bob", 500, 502, 1000, 2)
            .assert_violates_all(match fence {
                Some(_) => &["two holders"],
                None => &["two holders", "a holder was turned away"],
            });
    }
    HistoryBuilder::new()
        .granted("ann", 0, 2, 5000, 1)
        .call("ann", Op::Release { fence: None }, 100, 110, Outcome::Unknown)
        .granted("bob", 500, 502, 1000, 2)
        .assert_valid();
}

#[test]
fn an_unanswered_release_may_take_effect_late() {
    HistoryBuilder::new()
        .granted("ann", 0, 2, 100, 1)
        .call("ann", Op::Release { fence: None }, 50, 60, Outcome::Unknown)
        .granted("ann", 500, 502, 5000, 2)
        .granted("bob", 1000, 1002, 1000, 3)
        .assert_valid();
}

#[test]
fn an_ephemeral_lock_ends_with_its_connection() {
    let tied = Op::Acquire { ttl_ms: 5000, wait_ms: 0, level: 1, bond: Renewal::Ephemeral };
    let history = || HistoryBuilder::new().call("ann", tied.clone(), 0, 2, Outcome::Int(1));
    history()
        .with_record(Record::Closed(Closed { conn: 1, from_us: 500_000 }))
        .granted("bob", 501, 503, 1000, 2)
        .assert_valid();
    history().granted("bob", 501, 503, 1000, 2).assert_violates("two holders");
}

#[test]
fn plain_and_other_locks_exclude_one_another() {
    let set_nx = |ttl_ms| Op::SetNx { ttl_ms, wait_ms: 0, ticket_ms: 0 };
    HistoryBuilder::new()
        .call("v", set_nx(1000), 0, 2, Outcome::Ok)
        .granted("bob", 500, 502, 1000, 2)
        .assert_violates("two holders");
    HistoryBuilder::new()
        .granted("bob", 0, 2, 1000, 2)
        .call("v", set_nx(1000), 500, 502, Outcome::Ok)
        .assert_violates("two holders");
    HistoryBuilder::new()
        .call("v", set_nx(1000), 0, 2, Outcome::Ok)
        .call("v", Op::CompareAndDelete, 400, 410, Outcome::Int(1))
        .granted("bob", 405, 412, 1000, 2)
        .assert_valid();
}

#[test]
fn a_waiters_lease_counts_from_when_it_can_have_been_granted() {
    // Requested at 0 ms and answered at 3000 ms, the 1000 ms lease may have started and expired in between.
    let history = || HistoryBuilder::new().call("ann", acquire_op(1000, 5000), 0, 3000, Outcome::Int(5));
    history().granted("bob", 3001, 3005, 1000, 6).assert_valid();
    // A tick with a lower fence shortly before the reply rules that out.
    history().tick(2900, 2910, 4).granted("bob", 3001, 3005, 1000, 6).assert_violates("two holders");
}

// ---- Stored values.

#[test]
fn a_key_that_is_not_the_holders_is_caught() {
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 1000, 1);
    history()
        .observed_value(Some(&value("ann", 1, "x")), 1, 500)
        .observed_value(Some(&value("bob", 2, "y")), 1000, 1100)
        .assert_valid();
    history().observed_value(Some(&value("bob", 2, "y")), 100, 110).assert_violates("the key is not the holder's");
    history().observed_value(Some(&value("ann", 1, "x?")), 100, 110).assert_violates("the key is not the holder's");
    history().observed_value(None, 100, 110).assert_violates("the key is not the holder's");
}

#[test]
fn a_grant_to_a_disconnected_client_is_caught() {
    let history = |gone_ms: u64| {
        HistoryBuilder::new()
            .call("ann", acquire_op(30_000, 5000), 0, gone_ms, Outcome::Unknown)
            .with_record(Record::Closed(Closed { conn: 1, from_us: gone_ms * 1000 }))
            .granted("bob", 9000, 9001, 10, 9)
            .observed_value(Some(&value("ann", 1, "x")), 2000, 6000)
    };
    history(1000).assert_violates("given to the gone");
    history(1900).assert_valid();
    history(1000).fault(500, 600).assert_valid();
}

#[test]
fn a_lock_left_with_somebody_who_was_refused_is_caught() {
    let history = |outcome| {
        HistoryBuilder::new()
            .call("ann", acquire_op(30_000, 500), 0, 500, outcome)
            .granted("bob", 9000, 9001, 10, 9)
            .observed_value(Some(&value("ann", 1, "x")), 400, 4000)
    };
    history(Outcome::Nil).assert_violates("given to the gone");
    // After an error the lock may have been granted, and then stays with ann until its lease ends.
    history(Outcome::Error("UNAVAILABLE".into())).assert_violates("an error out of nowhere");
}

#[test]
fn a_quorum_may_say_that_a_lease_ran_out_only_if_the_call_took_that_long() {
    let history = |took_ms| {
        let error = Outcome::Error("UNAVAILABLE the lease of 'k' ran out before a majority of masters replied".into());
        HistoryBuilder::new().call("ann", acquire_op(100, 0), 0, took_ms, error)
    };
    history(100).assert_valid();
    history(50).assert_violates("an error out of nowhere");
}

// ---- Fences.

#[test]
fn a_fence_that_does_not_grow_is_caught() {
    HistoryBuilder::new()
        .granted("ann", 0, 2, 10, 5)
        .released("ann", 3, 4, 5)
        .granted("bob", 100, 102, 1000, 4)
        .assert_violates("a fence did not grow");
}

#[test]
fn a_fence_issued_twice_is_caught() {
    HistoryBuilder::new()
        .granted("ann", 0, 2, 10, 5)
        .granted("bob", 100, 102, 10, 5)
        .assert_violates("one fence for two");
}

#[test]
fn a_holder_who_asks_again_keeps_his_fence_and_nobody_after_a_release_does() {
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 1000, 5);
    history().granted("ann", 500, 502, 1000, 5).granted("bob", 1600, 1602, 1000, 6).assert_valid();
    history()
        .released("ann", 100, 102, 5)
        .granted("ann", 500, 502, 1000, 5)
        .assert_violates("a released fence is told again");
}

// ---- Order.

#[test]
fn the_earlier_waiter_must_be_granted_first() {
    HistoryBuilder::new().waited("ann", 1, (0, 100, 500), 5).waited("bob", 1, (200, 300, 600), 6).assert_valid();
    HistoryBuilder::new()
        .waited("ann", 1, (0, 100, 600), 6)
        .waited("bob", 1, (200, 300, 500), 5)
        .assert_violates("passed in line");
    // The arrival order is unknown.
    HistoryBuilder::new().waited("ann", 1, (0, 250, 600), 6).waited("bob", 1, (200, 300, 500), 5).assert_valid();
}

#[test]
fn a_higher_level_goes_first_whoever_came_first() {
    // The tick shows that the lock became free long after both were queued.
    let history = |ann, bob| {
        let history = HistoryBuilder::new().tick(390, 395, 4);
        history.waited("ann", ann, (0, 100, 600), 6).waited("bob", bob, (200, 300, 500), 5)
    };
    history(1, 2).assert_valid();
    history(2, 1).assert_violates("passed in line");
    history(2, 1).fault(0, 10).assert_valid();
}

#[test]
fn overtaking_a_waiter_that_later_times_out_is_caught() {
    let acquire = Op::Acquire { ttl_ms: 1000, wait_ms: 400, level: 1, bond: Renewal::None };
    let history = |outcome| {
        HistoryBuilder::new().call("ann", acquire.clone(), 0, 402, outcome).seen_in_queue("ann", 100).waited(
            "bob",
            1,
            (200, 250, 300),
            5,
        )
    };
    history(Outcome::Nil).assert_violates("passed in line");
    history(Outcome::Nil).call("eve", Op::Position, 0, 1, Outcome::Nil).assert_violates("passed in line");
    history(Outcome::Nil).call("ann", Op::Cancel, 220, 230, Outcome::Int(1)).assert_valid();
    // A waiter whose claim was deleted loses its position until its node notices.
    history(Outcome::Nil).call("", Op::Del, 210, 211, Outcome::Int(1)).assert_valid();
}

// ---- Replies.

#[test]
fn calls_without_an_answer_late_ones_and_answers_too_many_are_caught() {
    HistoryBuilder::new().call("ann", acquire_op(10, 100), 0, 9000, Outcome::Missing).assert_violates("no answer");
    HistoryBuilder::new().call("ann", acquire_op(10, 100), 0, 9000, Outcome::Nil).assert_violates("a late answer");
    HistoryBuilder::new().call("ann", acquire_op(10, 100), 0, 9000, Outcome::Nil).fault(100, 200).assert_valid();
    HistoryBuilder::new().call("ann", acquire_op(10, 100), 0, 1000, Outcome::Nil).assert_valid();
    let stray = Stray { conn: 1, at_us: 5, frame: ":1".into() };
    HistoryBuilder::new().with_record(Record::Stray(stray)).assert_violates("an answer too many");
}

#[test]
fn a_waiter_stuck_on_a_free_key_is_caught() {
    let acquire = Op::Acquire { ttl_ms: 1000, wait_ms: 8000, level: 1, bond: Renewal::None };
    let history = |from_ms| HistoryBuilder::new().call("ann", acquire.clone(), from_ms, from_ms + 8000, Outcome::Nil);
    history(0).seen_in_queue("ann", 100).observed_value(None, 200, 4000).assert_violates("a sleeper before a free key");
    history(0).seen_in_queue("ann", 100).observed_value(None, 200, 2500).assert_valid();
    history(0).observed_value(None, 200, 4000).fault(1500, 1600).assert_valid();
    // The call was never observed in the queue, but had enough time to get there.
    history(0).observed_value(None, 200, 4000).assert_violates("a sleeper before a free key");
}

#[test]
fn leftover_keys_and_waiters_are_caught() {
    let end = |left: &[&str], waited_for: &[&str]| {
        let [left, waited_for] = [left, waited_for].map(|names| names.iter().map(|name| name.to_string()).collect());
        Record::End(End { at_us: 9, left, waited_for, ..End::default() })
    };
    HistoryBuilder::new().with_record(end(&[], &[])).assert_valid();
    HistoryBuilder::new().with_record(end(&["lockgate:q:k"], &[])).assert_violates("something is left");
    HistoryBuilder::new().with_record(end(&[], &["k"])).assert_violates("something is left");
}

// ---- Data.

#[test]
fn a_lost_update_is_caught() {
    let history = || {
        HistoryBuilder::new().granted("ann", 0, 2, 1000, 1).released("ann", 50, 52, 1).granted("bob", 60, 62, 900, 2)
    };
    let end = |number| {
        let data = BTreeMap::from([(KEY.to_owned(), number)]);
        Record::End(End { data, ..End::default() })
    };
    history().wrote(1, 10, 20, 0, true).wrote(2, 70, 80, 1, true).with_record(end(2)).assert_valid();
    history().wrote(1, 10, 20, 0, true).wrote(2, 70, 80, 0, true).assert_violates("a lost update");
    history().wrote(1, 10, 20, 0, true).wrote(2, 70, 80, 1, true).with_record(end(1)).assert_violates("a lost update");
    history().wrote(1, 10, 20, 0, false).assert_violates("a holder was fenced off");
    // This write came after the lease, so the fence check rightly refused it.
    history().wrote(2, 70, 80, 0, true).wrote(1, 990, 1200, 1, false).with_record(end(1)).assert_valid();
}

#[test]
fn a_recording_reads_back_as_it_was_written() {
    let HistoryBuilder(records) = HistoryBuilder::new()
        .granted("ann", 0, 2, 1000, 1)
        .released("ann", 5, 6, 1)
        .observed_value(Some("v"), 1, 2)
        .observed_value(None, 3, 4)
        .fault(1, 2)
        .wrote(1, 2, 3, 0, true)
        .with_record(Record::End(End::default()));
    let file = tempfile::NamedTempFile::new().unwrap();
    crate::history::record::save(&records, file.path());
    assert_eq!(crate::history::record::load(file.path()), records);
}
