//! Tests which anomalies a data loss excuses.

use super::*;

#[test]
fn a_lock_that_was_lost_with_everything_may_be_granted_anew() {
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 5000, 1);
    let next = |history: HistoryBuilder, fence| history.granted("bob", 1000, 1002, 1000, fence);
    next(history().lost(Loss::Everything, 500, 600), 2).assert_valid();
    next(history().fault(500, 600), 2).assert_violates("two holders");
    // The loss came after bob's grant, or before ann's.
    next(history().lost(Loss::Everything, 1100, 1200), 2).assert_violates("two holders");
    let late = HistoryBuilder::new().lost(Loss::Everything, 0, 10).granted("ann", 20, 22, 5000, 1);
    next(late, 2).assert_violates("two holders");
}

#[test]
fn fences_grow_whatever_is_lost() {
    for what in [Loss::Everything, Loss::Newest] {
        let history = || HistoryBuilder::new().granted("ann", 450, 452, 100, 5).lost(what, 400, 600);
        history().granted("bob", 1000, 1002, 1000, 6).assert_valid();
        history().granted("bob", 1000, 1002, 1000, 4).assert_violates("a fence did not grow");
        history().granted("bob", 1000, 1002, 1000, 5).assert_violates("one fence for two");
    }
}

#[test]
fn a_failover_only_excuses_grants_made_during_it() {
    let history =
        |from_ms| HistoryBuilder::new().granted("ann", from_ms, from_ms + 2, 5000, 1).lost(Loss::Newest, 500, 600);
    let next = |history: HistoryBuilder| history.granted("bob", 1000, 1002, 1000, 2);
    next(history(550)).assert_valid();
    // The grant was replicated before the failover, or made by the new master.
    next(history(300)).assert_violates("two holders");
    next(history(650)).assert_violates("two holders");
    // A grant reported at 550 ms may have been replicated only as a claim, with a claim's short lease.
    let waited = |told_ms| {
        HistoryBuilder::new().tick(450, 455, 2).call("ann", acquire_op(5000, 5000), 0, told_ms, Outcome::Int(1))
    };
    let next = |history: HistoryBuilder| history.granted("bob", 2000, 2002, 1000, 3);
    next(waited(550).lost(Loss::Newest, 500, 600)).assert_valid();
    next(waited(490).lost(Loss::Newest, 500, 600)).assert_violates("two holders");
}

#[test]
fn a_data_loss_excuses_a_missing_key() {
    let history = |what, from_ms| {
        let history =
            HistoryBuilder::new().granted("ann", from_ms, from_ms + 2, 5000, 1).observed_value(None, 1000, 1100);
        history.lost(what, 500, 600)
    };
    history(Loss::Everything, 100).assert_valid();
    history(Loss::Newest, 550).assert_valid();
    history(Loss::Newest, 100).assert_violates("the key is not the holder's");
}

#[test]
fn a_release_that_was_lost_leaves_the_lock_to_its_owner() {
    let history = |released_ms| {
        HistoryBuilder::new().granted("ann", 0, 2, 5000, 1).released("ann", released_ms, released_ms + 2, 1).lost(
            Loss::Newest,
            500,
            600,
        )
    };
    let again = |history: HistoryBuilder| history.granted("ann", 1000, 1002, 5000, 1);
    again(history(550)).assert_valid();
    again(history(300)).assert_violates("a released fence is told again");
    let guarded = |history: HistoryBuilder| {
        history.call("ann", Op::Guard { fence: 1, command: Vec::new() }, 1000, 1002, Outcome::Ok)
    };
    guarded(history(550)).assert_valid();
    guarded(history(300)).assert_violates("a guard let one of the past through");
}

#[test]
fn an_extension_that_was_lost_leaves_the_lease_as_it_was() {
    let history = |extended_ms| {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 1000, 1)
            .call("ann", Op::Extend { ttl_ms: 9000, fence: Some(1) }, extended_ms, extended_ms + 2, Outcome::Int(1))
            .lost(Loss::Newest, 500, 600)
            .granted("bob", 2000, 2002, 1000, 2)
    };
    history(550).assert_valid();
    history(300).assert_violates("two holders");
}

#[test]
fn updates_are_lost_with_the_data_and_not_otherwise() {
    let history = |wrote_ms| {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 5000, 1)
            .lost(Loss::Newest, 500, 600)
            .wrote(1, wrote_ms, wrote_ms + 5, 0, true)
            .wrote(1, 1000, 1005, 0, true)
    };
    history(550).assert_valid();
    history(300).assert_violates("a lost update");
    let guarded = |wrote_ms, what| {
        HistoryBuilder::new()
            .lost(what, 500, 600)
            .wrote_guarded(1, wrote_ms, wrote_ms + 5, 0)
            .wrote_guarded(2, 1000, 1005, 0)
    };
    guarded(550, Loss::Newest).assert_valid();
    guarded(300, Loss::Everything).assert_valid();
    guarded(300, Loss::Newest).assert_violates("a guarded update was lost");
    guarded(700, Loss::Everything).assert_violates("a guarded update was lost");
}

#[test]
fn a_data_loss_excuses_no_stuck_waiter_or_missing_reply() {
    let asks = Op::Acquire { ttl_ms: 1000, wait_ms: 9000, level: 1, bond: Renewal::None };
    let history = |free_until_ms| {
        HistoryBuilder::new()
            .call("ann", asks.clone(), 0, 9000, Outcome::Nil)
            .seen_in_queue("ann", 100)
            .lost(Loss::Newest, 500, 600)
            .observed_value(None, 700, free_until_ms)
    };
    history(8000).assert_violates("a sleeper before a free key");
    history(5000).assert_valid();
    HistoryBuilder::new()
        .lost(Loss::Everything, 5, 10)
        .call("ann", asks, 0, 20_000, Outcome::Missing)
        .assert_violates("no answer");
}
