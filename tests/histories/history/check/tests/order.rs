//! Tests the order check with priority changes and poll tickets.

use super::*;

fn polls() -> Op {
    Op::SetNx { ttl_ms: 1000, wait_ms: 0, ticket_ms: 500 }
}

#[test]
fn who_was_given_a_higher_level_goes_first() {
    // Bob arrived second, but was promoted long before the lock became free.
    let history = |ann, bob, promoted_ms| {
        HistoryBuilder::new()
            .tick(2390, 2395, 4)
            .waited("ann", 1, (0, 100, ann), i64::try_from(ann).unwrap())
            .waited("bob", 1, (200, 300, bob), i64::try_from(bob).unwrap())
            .call("bob", Op::Promote { level: 2 }, promoted_ms, promoted_ms + 5, Outcome::Int(1))
    };
    history(2600, 2500, 400).assert_valid();
    history(2500, 2600, 400).assert_violates("passed in line");
    // Other nodes may not have seen the promotion yet.
    history(2500, 2600, 2000).assert_valid();
}

#[test]
fn who_was_given_a_lower_level_or_perhaps_any_may_be_passed() {
    let history = |outcome: Option<Outcome>| {
        let history = HistoryBuilder::new().waited("ann", 1, (0, 100, 600), 6).waited("bob", 1, (200, 300, 500), 5);
        match outcome {
            Some(outcome) => history.call("ann", Op::Promote { level: 0 }, 150, 155, outcome),
            None => history,
        }
    };
    history(None).assert_violates("passed in line");
    history(Some(Outcome::Int(2))).assert_valid();
    history(Some(Outcome::Unknown)).assert_valid();
    // A nil reply means that the priority did not change.
    history(Some(Outcome::Nil)).assert_violates("passed in line");
}

#[test]
fn a_waiter_who_is_not_found_is_caught() {
    let history = |from_ms| {
        HistoryBuilder::new().waited("ann", 1, (0, 100, 600), 6).call(
            "ann",
            Op::Promote { level: 2 },
            from_ms,
            from_ms + 5,
            Outcome::Nil,
        )
    };
    // Ann may not have been queued yet, or may already have been granted the lock.
    history(50).assert_valid();
    history(596).assert_valid();
    let reported = |history: HistoryBuilder| history.tick(500, 502, 5);
    reported(history(300)).assert_violates("a waiter was not found");
    reported(history(300)).fault(0, 10).assert_valid();
}

#[test]
fn a_refused_poller_keeps_his_place_as_long_as_his_ticket() {
    let history = |second_poll_ms: u64, node| {
        HistoryBuilder::new()
            .call("v", polls(), 0, 5, Outcome::Nil)
            .call("v", polls(), second_poll_ms, second_poll_ms + 5, Outcome::Nil)
            .via_node(node)
    };
    let passes_him = |history: HistoryBuilder, from_ms| history.granted("bob", from_ms, from_ms + 5, 10, 1);
    passes_him(history(400, 0), 600).assert_violates("passed in line");
    passes_him(history(400, 0), 900).assert_valid();
    // The second poll came too late, or went to another node.
    passes_him(history(600, 0), 650).assert_valid();
    passes_him(history(400, 1), 600).assert_valid();
    // A later poller must not overtake the first.
    history(400, 0).call("w", polls(), 450, 455, Outcome::Ok).assert_violates("passed in line");
}

#[test]
fn the_lock_is_kept_for_a_poller_from_before_others_came() {
    let asks = Op::Acquire { ttl_ms: 1000, wait_ms: 5000, level: 3, bond: Renewal::None };
    let history = |last_refused_ms: u64| {
        HistoryBuilder::new()
            .call("v", polls(), 0, 5, Outcome::Nil)
            .call("v", polls(), last_refused_ms, last_refused_ms + 5, Outcome::Nil)
            .call("ann", asks.clone(), 100, 900, Outcome::Int(6))
            .seen_in_queue("ann", 150)
            .call("v", polls(), 400, 405, Outcome::Ok)
            .call("v", Op::CompareAndDelete, 410, 415, Outcome::Int(1))
            .tick(450, 452, 5)
    };
    // The lock may have been reserved for the poller before ann arrived. Otherwise ann should have got it first.
    history(50).assert_valid();
    history(200).assert_violates("passed in line");
}
