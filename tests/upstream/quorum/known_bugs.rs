//! Bugs of other Redlock implementations, and state that a failed voting round can leave behind.

mod guard;

use super::*;
use std::time::Duration;

#[test]
fn a_majority_that_answers_after_the_lease_grants_nothing() {
    let quorum = start_initialized_quorum();
    let mut ann = quorum.lockgate.wire();
    let mut monitor = quorum.masters[0].side_wire();
    ann.acquires("warm", "ann");
    monitor.run("MONITOR");
    quorum.masters[1..].iter().for_each(RedisServer::freeze);
    ann.ask_line("LOCK.ACQUIRE job ann TTL 200");
    eventually("the round has begun", || monitor.reply().text().contains("\"job\"").then_some(()));
    std::thread::sleep(Duration::from_millis(250));
    quorum.masters[1..].iter().for_each(RedisServer::thaw);
    let reply = ann.reply();
    assert!(reply.is_error("UNAVAILABLE"), "{reply:?}");
}

#[test]
fn a_lease_that_ends_between_two_rounds_is_named_as_the_reason() {
    let masters = [(); 3].map(|()| RedisServer::start());
    let relays = masters.each_ref().map(|master| lockgate_testkit::relay::Relay::start(master.addr()));
    let url = format!("redis-quorum://{}", relays.each_ref().map(|relay| relay.addr().to_string()).join(","));
    let lockgate = lockgate_testkit::Lockgate::serve(&["--upstream", &url], Some("workers = 1"));
    let mut ann = lockgate.wire();
    ann.acquires("warm", "ann");
    // A master without its counter requires a higher fence, which takes a second round.
    for master in &masters {
        let mut wire = master.side_wire();
        wire.run("KEYS lockgate:fence*").items().iter().for_each(|key| drop(wire.run(&format!("DEL {}", key.text()))));
    }
    relays.iter().for_each(|relay| relay.delay_replies(Duration::from_millis(300)));
    let reply = ann.run("LOCK.ACQUIRE job ann TTL 100");
    assert!(reply.is_error("UNAVAILABLE the lease of 'job' ran out"), "{reply:?}");
}

#[test]
fn an_extension_needs_a_majority_and_restores_the_lock_on_a_master_that_answers_last() {
    let mut quorum = start_initialized_quorum();
    let fence = acquire_on_all_masters(&quorum, "job", "ann");
    let mut ann = quorum.lockgate.wire();
    let extend = format!("LOCK.EXTEND job ann 60000 FENCE {fence}");
    quorum.masters[2].side_wire().run("DEL job");
    quorum.masters[2].freeze();
    assert_eq!(ann.run(&extend), Reply::Int(1));
    quorum.masters[2].thaw();
    await_holder(&quorum, "job", Some("ann"));
    quorum.masters[1..].iter_mut().for_each(RedisServer::restart_empty);
    let reply =
        eventually("the masters answer", || Some(ann.run(&extend)).filter(|reply| !reply.is_error("UNAVAILABLE")));
    assert_eq!(reply, Reply::Int(0), "one master of three is no lock");
}

#[test]
fn another_holder_is_no_error_and_an_error_names_the_holder() {
    let mut quorum = start_initialized_quorum();
    acquire_on_all_masters(&quorum, "job", "w2");
    quorum.masters[1].side_wire().run("DEL job");
    quorum.masters[2].kill();
    let mut bob = quorum.lockgate.wire();
    assert_eq!(bob.run("LOCK.ACQUIRE job bob"), Reply::Nil);
    assert_eq!(quorum.masters[1].side_wire().run("GET job"), Reply::Nil, "the lost round is undone");
    quorum.masters[1].kill();
    let error = format!("{:?}", bob.run("LOCK.RELEASE job bob"));
    assert!(error.contains("held by w2 on 1 of 3, 2 of 3 not answering"), "{error}");
}

#[test]
fn a_repeat_or_transfer_that_is_out_of_memory_leaves_the_holder_its_lock() {
    let quorum = start_initialized_quorum();
    acquire_on_all_masters(&quorum, "job", "ann");
    let mut ann = quorum.lockgate.wire();
    for master in &quorum.masters {
        master.side_wire().run("CONFIG SET maxmemory 1");
    }
    for command in ["LOCK.ACQUIRE job ann", "LOCK.TRANSFER job ann cat"] {
        let reply = ann.run(command);
        assert_eq!(quorum.holders("job"), everywhere(Some("ann")), "{command}: {reply:?}");
        assert!(reply.is_error("OOM"), "{command}: {reply:?}");
    }
    ann.releases("job", "ann");
}

#[test]
fn a_counter_that_is_no_decimal_number_is_overwritten() {
    let quorum = start_initialized_quorum();
    for text in ["nan", "-5", "0x10"] {
        let before = acquire_on_all_masters(&quorum, "job", "ann");
        quorum.lockgate.wire().releases("job", "ann");
        for (master, counter) in quorum.masters.iter().flat_map(|master| (0..16).map(move |counter| (master, counter)))
        {
            master.side_wire().run(&format!("SET lockgate:fence:{counter} {text}"));
        }
        let mut bob = quorum.start_another_node("");
        assert!(bob.wire().acquires("job", "bob") > before, "{text}");
        bob.wire().releases("job", "bob");
        bob.kill();
    }
}

#[test]
fn data_on_one_master_does_not_break_the_lock_of_that_name() {
    let quorum = start_initialized_quorum();
    let mut ann = quorum.lockgate.wire();
    for (key, write) in [("list", "RPUSH list data"), ("text", "SET text data")] {
        ann.run(write);
        // The master with the data is among the first two to answer.
        quorum.masters[2].side_wire().run("CLIENT PAUSE 200");
        ann.acquires(key, "ann");
        assert_eq!(ann.run(&format!("LOCK.ACQUIRE {key} bob")), Reply::Nil);
        assert_eq!(ann.run(&format!("LOCK.EXTEND {key} ann 60000")), Reply::Int(1));
        ann.releases(key, "ann");
        assert_eq!(ann.run(&format!("PTTL {key}")), Reply::Int(-1), "the data is untouched");
    }
}

#[test]
fn a_lost_round_on_a_restarted_master_does_not_outvote_the_holder_that_it_forgot() {
    let mut quorum = start_initialized_quorum();
    acquire_on_all_masters(&quorum, "job", "ann");
    quorum.masters[1].restart_empty();
    // Simulate that the third master never had the lock, and that bob's node died before undoing its failed round.
    for master in &quorum.masters[1..] {
        master.side_wire().call(&["SET", "job", "bob\x1f5\x1f1\x1f1\x1fdead:1\x1f", "PX", "60000"]);
    }
    let reply = quorum.start_another_node("").wire().run("LOCK.ACQUIRE job bob");
    assert!(!matches!(reply, Reply::Int(_)), "{reply:?}");
}

/// Waits until the node has reconnected to all masters and reports that the restart guard excludes all of them.
fn await_all_excluded(client: &mut Wire) {
    eventually("all masters are excluded", || match client.run("LOCK.ACQUIRE job bob") {
        Reply::Error(text) => text.contains("3 of 3 restarted and excluded").then_some(()),
        other => panic!("a lost lock may still be held: {other:?}"),
    });
}

#[test]
fn masters_that_all_come_back_empty_are_not_a_new_quorum_until_they_are_flushed() {
    let mut quorum = start_initialized_quorum();
    acquire_on_all_masters(&quorum, "job", "ann");
    quorum.masters.iter_mut().for_each(RedisServer::restart_empty);
    let mut bob = quorum.lockgate.wire();
    await_all_excluded(&mut bob);
    await_all_excluded(&mut quorum.start_another_node("").wire());
    for master in &quorum.masters {
        master.side_wire().call(&["DEL", "lockgate:life"]);
    }
    eventually("the quorum starts anew", || matches!(bob.run("LOCK.ACQUIRE job bob"), Reply::Int(_)).then_some(()));
}

#[test]
fn a_restarted_master_remembers_the_quorum_for_a_node_that_starts_after_the_others_restart() {
    let mut quorum = start_initialized_quorum();
    quorum.masters[1].restart_empty();
    eventually("the restarted master is told that it is not new", || {
        quorum.lockgate.wire().run("LOCK.ACQUIRE other ann");
        let record = quorum.masters[1].side_wire().run("GETRANGE lockgate:life 0 -1");
        (record.text().split(' ').nth(2) == Some("0")).then_some(())
    });
    quorum.masters[0].restart_empty();
    quorum.masters[2].restart_empty();
    await_all_excluded(&mut quorum.start_another_node("").wire());
}
