//! Tests which anomalies a data loss excuses.

use super::*;

#[test]
fn a_lock_survives_every_loss_but_a_flush_while_its_node_runs() {
    let history = |what| {
        HistoryBuilder::new().granted("ann", 550, 552, 5000, 1).lost(what, 500, 600).granted("bob", 1000, 1002, 1000, 2)
    };
    for what in [Loss::Nothing, Loss::Everything, Loss::Newest, Loss::Unconfirmed] {
        history(what).assert_violates("two holders");
    }
    history(Loss::Flushed).assert_valid();
}

#[test]
fn only_the_node_that_misses_the_recovery_loses_its_locks() {
    let history = |node, absence, (from_ms, until_ms), granted_ms| {
        let history = HistoryBuilder::new().granted("ann", 550, 552, 9000, 1).lost(Loss::Newest, 500, 600);
        history.absent(node, absence, from_ms, until_ms).granted("bob", granted_ms, granted_ms + 2, 1000, 3)
    };
    history(0, Absence::Killed, (700, 800), 1000).assert_valid();
    history(0, Absence::Unreachable, (560, 4000), 3600).assert_valid();
    history(1, Absence::Killed, (700, 800), 4000).assert_violates("two holders");
    // The grace period had not passed.
    history(0, Absence::Unreachable, (560, 4000), 3000).assert_violates("two holders");
    // The node was killed before the grant, or after the recovery.
    history(0, Absence::Killed, (100, 200), 1000).assert_violates("two holders");
    history(0, Absence::Killed, (700, 800), 1000).tick(650, 652, 2).assert_violates("two holders");
}

#[test]
fn a_node_that_was_terminated_loses_its_locks_only_with_the_other_node() {
    let history = || {
        let history = HistoryBuilder::new().granted("ann", 550, 552, 9000, 1).lost(Loss::Newest, 500, 800);
        history.absent(0, Absence::Terminated, 600, 700).granted("bob", 1000, 1002, 1000, 3)
    };
    history().assert_violates("two holders");
    history().absent(1, Absence::Killed, 560, 590).assert_violates("two holders");
    history().absent(1, Absence::Killed, 750, 900).assert_valid();
}

#[test]
fn the_stored_value_is_checked_once_the_recovery_has_ended() {
    let history =
        || HistoryBuilder::new().granted("ann", 510, 512, 5000, 1).lost(Loss::Newest, 500, 600).tick(900, 902, 2);
    history().observed_value(None, 700, 800).assert_valid();
    history().observed_value(None, 700, 1000).assert_violates("the key is not the holder's");
    let value = Some("ann\x1f1\x1f1\x1f0\x1fa:1\x1f");
    let released = || history().released("ann", 550, 552, 1);
    released().observed_value(value, 700, 800).assert_valid();
    released().observed_value(value, 700, 1000).assert_violates("a released lock came back");
    released().absent(0, Absence::Killed, 560, 600).observed_value(value, 700, 1000).assert_valid();
}

#[test]
fn a_lock_that_was_lost_with_everything_may_be_granted_anew() {
    let history = || HistoryBuilder::new().granted("ann", 0, 2, 5000, 1);
    let next = |history: HistoryBuilder, fence| history.granted("bob", 1000, 1002, 1000, fence);
    next(history().lost_with_node(Loss::Everything, 500, 600), 2).assert_valid();
    next(history().fault(500, 600), 2).assert_violates("two holders");
    // The loss came after bob's grant, or before ann's.
    next(history().lost_with_node(Loss::Everything, 1100, 1200), 2).assert_violates("two holders");
    let late = HistoryBuilder::new().lost_with_node(Loss::Everything, 0, 10).granted("ann", 20, 22, 5000, 1);
    next(late, 2).assert_violates("two holders");
}

#[test]
fn fences_grow_whatever_is_lost() {
    for what in [Loss::Everything, Loss::Newest] {
        let history = || HistoryBuilder::new().granted("ann", 450, 452, 100, 5).lost_with_node(what, 400, 600);
        history().granted("bob", 1000, 1002, 1000, 6).assert_valid();
        history().granted("bob", 1000, 1002, 1000, 4).assert_violates("a fence did not grow");
        history().granted("bob", 1000, 1002, 1000, 5).assert_violates("one fence for two");
    }
}

#[test]
fn a_failover_only_excuses_grants_made_during_it() {
    let history = |from_ms| {
        HistoryBuilder::new().granted("ann", from_ms, from_ms + 2, 5000, 1).lost_with_node(Loss::Newest, 500, 600)
    };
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
    next(waited(550).lost_with_node(Loss::Newest, 500, 600)).assert_valid();
    next(waited(490).lost_with_node(Loss::Newest, 500, 600)).assert_violates("two holders");
}

#[test]
fn a_data_loss_excuses_a_missing_key() {
    let history = |what, from_ms| {
        let history =
            HistoryBuilder::new().granted("ann", from_ms, from_ms + 2, 5000, 1).observed_value(None, 1000, 1100);
        history.lost_with_node(what, 500, 600)
    };
    let history = |what, from_ms| history(what, from_ms).tick(700, 702, 2);
    history(Loss::Everything, 100).assert_valid();
    history(Loss::Newest, 550).assert_valid();
    history(Loss::Newest, 100).assert_violates("the key is not the holder's");
}

#[test]
fn a_release_that_was_lost_leaves_the_lock_to_its_owner() {
    let history = |released_ms| {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 5000, 1)
            .released("ann", released_ms, released_ms + 2, 1)
            .lost_with_node(Loss::Newest, 500, 600)
    };
    let again = |history: HistoryBuilder| history.granted("ann", 1000, 1002, 5000, 1);
    again(history(550)).assert_valid();
    let healthy =
        HistoryBuilder::new().granted("ann", 0, 2, 5000, 1).released("ann", 550, 552, 1).lost(Loss::Newest, 500, 600);
    let healthy = || HistoryBuilder(healthy.0.clone());
    again(healthy()).assert_violates("a released fence is told again");
    let guarded = |history: HistoryBuilder| {
        history.call("ann", Op::Guard { fence: 1, command: Vec::new() }, 1000, 1002, Outcome::Ok)
    };
    guarded(history(550)).assert_valid();
    guarded(healthy()).assert_violates("a guard let one of the past through");
}

#[test]
fn an_extension_that_was_lost_leaves_the_lease_as_it_was() {
    let history = |node| {
        HistoryBuilder::new()
            .granted("ann", 0, 2, 1000, 1)
            .call("ann", Op::Extend { ttl_ms: 9000, fence: Some(1) }, 550, 552, Outcome::Int(1))
            .via_node(node)
            .lost_with_node(Loss::Newest, 500, 600)
            .granted("bob", 2000, 2002, 1000, 2)
    };
    history(0).assert_valid();
    history(1).assert_violates("two holders");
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
