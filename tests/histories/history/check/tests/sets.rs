//! Tests the checks of multi-key calls, guards and refusals.

use super::*;

fn acquire_both(wait_ms: u64) -> Op {
    let keys = BOTH_KEYS.map(str::to_owned).to_vec();
    Op::AcquireAll { keys, ttl_ms: 1000, wait_ms, level: 1 }
}

fn release_both() -> Op {
    Op::ReleaseAll { keys: BOTH_KEYS.map(str::to_owned).to_vec() }
}

fn fences(first: i64, second: i64) -> [Outcome; 2] {
    [first, second].map(Outcome::Int)
}

fn guard(fence: i64) -> Op {
    Op::Guard { fence, command: vec!["GET".into(), "x".into()] }
}

fn fenced() -> Outcome {
    Outcome::Error("-FENCED nobody holds it".into())
}

#[test]
fn a_set_excludes_others_at_each_of_its_keys() {
    let history = || HistoryBuilder::new().multi_key_call("ann", &acquire_both(0), (0, 2), fences(1, 2));
    for key in BOTH_KEYS {
        history().granted("bob", 500, 502, 1000, 3).on_key(key).assert_violates("two holders");
        history()
            .multi_key_call("ann", &release_both(), (100, 110), [2, 2].map(Outcome::Int))
            .granted("bob", 500, 502, 1000, 3)
            .on_key(key)
            .assert_valid();
        // The reply counts one released key, although ann held both.
        history()
            .granted("ann", 120, 122, 300, 4)
            .on_key("elsewhere")
            .multi_key_call("ann", &release_both(), (100, 110), [1, 1].map(Outcome::Int))
            .granted("bob", 500, 502, 1000, 5)
            .on_key(key)
            .assert_violates("a holder was turned away");
    }
}

#[test]
fn each_key_of_a_set_has_a_fence_of_its_own() {
    HistoryBuilder::new().multi_key_call("ann", &acquire_both(0), (0, 2), fences(1, 2)).assert_valid();
    HistoryBuilder::new()
        .multi_key_call("ann", &acquire_both(0), (0, 2), fences(1, 1))
        .assert_violates("one fence for two");
}

#[test]
fn half_a_set_is_caught() {
    HistoryBuilder::new()
        .multi_key_call("ann", &acquire_both(0), (0, 2), [Outcome::Int(1), Outcome::Nil])
        .assert_violates("half a set was granted");
    HistoryBuilder::new().multi_key_call("ann", &acquire_both(0), (0, 2), [Outcome::Nil, Outcome::Nil]).assert_valid();
}

#[test]
fn a_set_that_nobody_was_told_of_is_caught_when_it_stays() {
    let history = |outcome: Outcome| {
        HistoryBuilder::new()
            .multi_key_call("ann", &acquire_both(500), (0, 500), [outcome.clone(), outcome])
            .granted("bob", 9000, 9001, 10, 9)
            .observed_value(Some(&value("ann", 1, "x")), 400, 4000)
    };
    history(Outcome::Nil).assert_violates("given to the gone");
    history(Outcome::Error("-UNAVAILABLE".into())).fault(100, 200).assert_valid();
}

#[test]
fn a_set_passes_nobody_and_may_be_passed_while_another_key_is_in_its_way() {
    let set_granted =
        |until_ms| {
            HistoryBuilder::new()
                .multi_key_call("ann", &acquire_both(5000), (200, until_ms), fences(5, 6))
                .multi_key_call("ann", &release_both(), (until_ms + 10, until_ms + 12), [2, 2].map(Outcome::Int))
        };
    set_granted(500).waited("bob", 1, (0, 100, 600), 7).assert_violates("passed in line");
    set_granted(700).waited("bob", 1, (0, 100, 600), 4).assert_valid();
    let set_seen = set_granted(900).seen_in_queue("ann", 250);
    set_seen.waited("bob", 1, (300, 400, 600), 4).assert_valid();
}

#[test]
fn a_multi_key_waiter_is_stuck_only_if_all_its_keys_are_free() {
    let asks = acquire_both(8000);
    let history = || {
        HistoryBuilder::new()
            .multi_key_call("ann", &asks, (0, 8000), [Outcome::Nil, Outcome::Nil])
            .observed_value(None, 200, 6000)
    };
    let other = |held: Record| match held {
        Record::Held(held) => Record::Held(Held { key: BOTH_KEYS[1].into(), ..held }),
        other => other,
    };
    let with = |value: Option<&str>, from_ms, until_ms| {
        let HistoryBuilder(mut records) = history().observed_value(value, from_ms, until_ms);
        let held = other(records.pop().unwrap());
        HistoryBuilder(records).with_record(held)
    };
    with(None, 300, 5000).assert_violates("a sleeper before a free key");
    with(None, 300, 3000).assert_valid();
    with(Some("v"), 300, 5000).assert_valid();
}

// ---- Guards and other refusals.

#[test]
fn a_guard_that_refuses_the_holder_is_caught() {
    let history = |from_ms| {
        HistoryBuilder::new().granted("ann", 0, 2, 1000, 1).call("ann", guard(1), from_ms, from_ms + 5, fenced())
    };
    history(500).assert_violates("a holder was turned away");
    // Ann's lease may already have expired.
    history(994).assert_valid();
    HistoryBuilder::new().granted("ann", 0, 2, 1000, 2).call("ann", guard(1), 500, 505, fenced()).assert_valid();
}

#[test]
fn a_guard_that_accepts_a_stale_fence_is_caught() {
    let ran = |history: HistoryBuilder| history.call("ann", guard(1), 500, 505, Outcome::Ok);
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 100, 1);
    ran(history()).assert_valid();
    ran(history().granted("bob", 300, 302, 50, 2)).assert_violates("a guard let one of the past through");
    // The guard may have run just before bob's grant.
    ran(history()).granted("bob", 503, 504, 50, 2).assert_valid();
    ran(history().released("ann", 50, 52, 1)).assert_violates("a guard let one of the past through");
    let plain = Op::SetNx { ttl_ms: 1000, wait_ms: 0, ticket_ms: 0 };
    ran(history().call("v", plain, 300, 302, Outcome::Ok)).assert_violates("a guard let one of the past through");
}

#[test]
fn a_guarded_update_that_is_lost_is_caught() {
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 1000, 1).wrote_guarded(1, 10, 20, 0);
    let end = |number| {
        let guarded = BTreeMap::from([(KEY.to_owned(), number)]);
        Record::End(End { guarded, ..End::default() })
    };
    // A guarded write counts however late it is, because it only runs while the lock is held.
    history().wrote_guarded(2, 2000, 2010, 1).with_record(end(2)).assert_valid();
    history().wrote_guarded(2, 2000, 2010, 0).assert_violates("a guarded update was lost");
    history().wrote_guarded(2, 2000, 2010, 1).with_record(end(1)).assert_violates("a guarded update was lost");
}

#[test]
fn a_victim_without_a_cycle_is_caught() {
    let deadlock = || Outcome::Error("-DEADLOCK ann -> k -> bob -> l -> ann".into());
    let history = || HistoryBuilder::new().call("ann", acquire_op(1000, 5000), 100, 200, deadlock());
    history().assert_violates("a victim without a cycle");
    history().granted("ann", 0, 2, 1000, 1).on_key("l").assert_valid();
    history()
        .granted("ann", 0, 2, 1000, 1)
        .on_key("l")
        .released("ann", 50, 52, 1)
        .on_key("l")
        .assert_violates("a victim without a cycle");
}

#[test]
fn an_error_without_a_fault_is_caught() {
    let history =
        || HistoryBuilder::new().call("ann", acquire_op(1000, 0), 0, 2, Outcome::Error("-ERR whatever".into()));
    history().assert_violates("an error out of nowhere");
    history().fault(0, 1).assert_valid();
}
