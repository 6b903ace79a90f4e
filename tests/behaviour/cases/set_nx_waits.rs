//! When a `SET NX` under a rule with `wait` waits, and what ends its wait.

use lockgate_testkit::Reply;

use super::rules::RULES;
use super::set_nx::{RELEASE_SCRIPT, ok};
use crate::client::Client;
use crate::exclusions::{DATABASES, EXEMPT_KEYS, REFUSAL_OF_DATA};
use crate::fixture::Fixture;

cases! {
    whatever_frees_the_key_grants_it_to_the_next_waiter.with_config(RULES).in_one_slot(),
    a_waiter_has_the_priority_and_the_queue_limit_of_its_rule.with_config(RULES).on_one_node(),
    a_waiter_that_is_unblocked_or_disconnects_leaves_the_queue.with_config(RULES).on_one_node(),
    a_transaction_other_options_and_a_barging_rule_do_not_wait.with_config(RULES),
    a_key_that_becomes_data_refuses_its_waiters.with_config(RULES).except(REFUSAL_OF_DATA),
    a_waiting_call_yields_to_what_arrives_behind_it.with_config(RULES),
    without_yield_later_commands_wait_too_and_other_connections_do_not.with_config(RULES),
    a_connection_that_holds_a_lock_does_not_wait.with_config(RULES),
    a_lock_that_has_become_anothers_does_not_keep_its_connection_from_waiting.with_config(RULES).except(DATABASES),
    with_wait_while_holding_a_connection_waits_but_not_for_its_own_lock.with_config(RULES),
}

/// A wait of a minute would outlast the time for a reply.
#[track_caller]
fn assert_refused_at_once(client: &mut Client, key: &str) {
    assert_eq!(client.run(&format!("SET {key} again NX PX 60000")), Reply::Nil);
    assert_eq!(client.run(&format!("SETNX {key} again")), Reply::Int(0));
}

/// Shows that `client` waits for `key`, which `holder` then releases.
#[track_caller]
fn assert_waits(fixture: &Fixture, client: &mut Client, holder: &mut Client, key: &str) {
    client.send_set_nx(key, "waiter");
    fixture.await_waiters(key, 1);
    holder.run(&format!("DEL {key}"));
    client.expect_ok();
}

fn whatever_frees_the_key_grants_it_to_the_next_waiter(fixture: &Fixture) {
    let ways: [fn(&Fixture, &str); 10] = [
        |fixture, key| _ = fixture.client().run(&format!("DEL {key}")),
        |fixture, key| _ = fixture.client().run(&format!("UNLINK {key}")),
        |fixture, key| _ = fixture.client().run(&format!("GETDEL {key}")),
        |fixture, key| _ = fixture.client().run(&format!("PEXPIRE {key} 50")),
        |fixture, key| _ = fixture.client().run(&format!("RENAME {key} lock:elsewhere")),
        |fixture, key| _ = fixture.client().run(&format!("LOCK.FORCE {key}")),
        |fixture, key| _ = fixture.client().run_args(&["EVAL", RELEASE_SCRIPT, "1", key, "ann"]),
        |fixture, key| {
            let mut client = fixture.client();
            ["MULTI", &format!("DEL {key}"), "EXEC"].iter().for_each(|line| _ = client.run(line));
        },
        |fixture, key| _ = fixture.direct_client().run(&format!("DEL {key}")),
        |fixture, key| _ = fixture.direct_client().run(&format!("EVAL return(redis.call('DEL',KEYS[1])) 1 {key}")),
    ];
    for (number, free) in ways.into_iter().enumerate() {
        let key = &format!("lock:{number}");
        fixture.client().take_lock(key, "ann");
        let mut bob = fixture.client();
        let mut cat = fixture.client();
        bob.send_set_nx(key, "bob");
        fixture.await_waiters(key, 1);
        cat.send_set_nx(key, "cat");
        fixture.await_waiters(key, 2);
        free(fixture, key);
        assert_eq!((bob.reply(), fixture.holder(key)), (ok(), Some("bob".into())), "way {number}");
        bob.run(&format!("DEL {key}"));
        assert_eq!((cat.reply(), fixture.holder(key)), (ok(), Some("cat".into())), "way {number}");
    }
}

fn a_waiter_has_the_priority_and_the_queue_limit_of_its_rule(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("high:1", "ann");
    let mut last = fixture.node(0).enqueue("high:1", "last", "PRIORITY normal");
    bob.send_set_nx("high:1", "bob");
    fixture.await_waiters("high:1", 2);
    let mut first = fixture.node(0).enqueue("high:1", "first", "PRIORITY critical");
    assert!(fixture.client().run("SET high:1 cat NX").is_error("QUEUEFULL"));
    ann.releases("high:1", "ann");
    first.expect_grant();
    first.releases("high:1", "first");
    bob.expect_ok();
    bob.run("DEL high:1");
    last.expect_grant();
}

fn a_waiter_that_is_unblocked_or_disconnects_leaves_the_queue(fixture: &Fixture) {
    let [mut ann, mut bob, mut cat] = [(); 3].map(|()| fixture.client());
    ann.take_lock("lock:1", "ann");
    let id = bob.run("CLIENT ID").int();
    for (form, how, expected) in [
        ("SET lock:1 bob NX", "TIMEOUT", Reply::Nil),
        ("SETNX lock:1 bob", "TIMEOUT", Reply::Int(0)),
        ("SET lock:1 bob NX", "ERROR", Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into())),
    ] {
        bob.ask_line(form);
        fixture.await_waiters("lock:1", 1);
        assert_eq!([ann.run(&format!("CLIENT UNBLOCK {id} {how}")), bob.reply()], [Reply::Int(1), expected]);
        fixture.await_waiters("lock:1", 0);
    }
    bob.assert_no_pending_reply();
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    cat.send_set_nx("lock:1", "cat");
    fixture.await_waiters("lock:1", 2);
    drop(bob);
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    cat.expect_ok();
}

fn a_transaction_other_options_and_a_barging_rule_do_not_wait(fixture: &Fixture) {
    let mut bob = fixture.node(1).client();
    ["lock:1", "barge:1"].iter().for_each(|key| fixture.node(0).client().take_lock(key, "ann"));
    assert_eq!(["MULTI", "SET lock:1 bob NX", "EXEC"].map(|line| bob.run(line))[2].items(), [Reply::Nil]);
    assert_eq!(bob.run("SET lock:1 bob NX GET"), Reply::bulk("ann"));
    assert_eq!(bob.run("SET lock:1 bob NX KEEPTTL"), Reply::Nil);
    if fixture.supports(EXEMPT_KEYS) {
        assert_refused_at_once(&mut bob, "barge:1");
    }
}

fn a_key_that_becomes_data_refuses_its_waiters(fixture: &Fixture) {
    let mut direct = fixture.direct_client();
    let mut replace = |key: &str, write: &str| {
        // Unlike a transaction, a script gets one reply from the masters of a cluster.
        let reply = direct.run(&format!("EVAL redis.call('DEL',KEYS[1]);return(redis.call({write})) 1 {key}"));
        assert!(!reply.is_error(""), "{reply:?}");
    };
    fixture.client().take_lock("lock:1", "ann");
    let [mut set, mut setnx, mut acquire] = [(); 3].map(|()| fixture.client());
    set.send_set_nx("lock:1", "bob");
    setnx.ask_line("SETNX lock:1 cat");
    acquire.send_waiting_acquire("lock:1", "dan");
    fixture.await_waiters("lock:1", 3);
    replace("lock:1", "'RPUSH',KEYS[1],1");
    assert_eq!([set.reply(), setnx.reply()], [Reply::Nil, Reply::Int(0)]);
    assert!(acquire.reply().is_error("WRONGTYPE"));
    assert_refused_at_once(&mut set, "lock:1");
    assert_eq!(set.run("LRANGE lock:1 0 -1").items(), [Reply::bulk("1")]);

    set.acquires("unnamed", "ann");
    acquire.send_waiting_acquire("unnamed", "dan");
    fixture.await_waiters("unnamed", 1);
    replace("unnamed", "'SET',KEYS[1],1");
    assert!(acquire.reply().is_error("ERR 'unnamed' is not a lock"));
}

fn a_waiting_call_yields_to_what_arrives_behind_it(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.ask_lines(&["SET lock:1 ann NX", "GET lock:1"]);
    assert_eq!([ann.reply(), ann.reply()], [ok(), Reply::bulk("ann")], "a call that need not wait does not yield");
    bob.ask_lines(&["SET lock:1 bob NX", "ECHO one"]);
    assert_eq!([bob.reply(), bob.reply()], [Reply::Nil, Reply::bulk("one")]);
    for (form, refusal) in [("SET lock:1 bob NX PX 60000", Reply::Nil), ("SETNX lock:1 bob", Reply::Int(0))] {
        fixture.await_waiters("lock:1", 0);
        bob.ask_line(form);
        fixture.await_waiters("lock:1", 1);
        bob.assert_waiting();
        // The first byte of another command is enough.
        bob.wire().send(b"*");
        assert_eq!(bob.reply(), refusal);
        bob.wire().send(b"1\r\n$4\r\nPING\r\n");
        assert_eq!(bob.reply().text(), "PONG");
    }
}

fn without_yield_later_commands_wait_too_and_other_connections_do_not(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.take_lock("patient:1", "ann");
    bob.ask_lines(&["GET k", "SET patient:1 bob NX", "GET patient:1"]);
    assert_eq!(bob.reply(), Reply::Nil);
    fixture.await_waiters("patient:1", 1);
    bob.ask_line("ECHO later");
    // Some of these connections share Bob's link.
    (0..16).for_each(|_| assert_eq!(fixture.client().run("SET k v"), ok()));
    bob.assert_waiting();
    ann.run("DEL patient:1");
    assert_eq!([(); 3].map(|()| bob.reply()), [ok(), Reply::bulk("bob"), Reply::bulk("later")]);

    let mut cat = fixture.client();
    cat.ask_lines(&["CLIENT REPLY SKIP", "SET patient:1 cat NX", "GET patient:1"]);
    fixture.await_waiters("patient:1", 1);
    bob.run("DEL patient:1");
    assert_eq!(cat.reply(), Reply::bulk("cat"), "a call without a reply waits as well");
}

fn a_connection_that_holds_a_lock_does_not_wait(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.take_lock("lock:1", "ann");
    bob.take_lock("lock:2", "bob");
    assert_refused_at_once(&mut bob, "lock:1");
    assert_refused_at_once(&mut bob, "lock:2");
    // Lockgate does not know this script.
    bob.run("EVAL return(redis.call('DEL',KEYS[1])) 1 lock:2");
    assert_waits(fixture, &mut bob, &mut ann, "lock:1");
}

fn a_lock_that_has_become_anothers_does_not_keep_its_connection_from_waiting(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut direct = fixture.direct_client();
    ann.take_lock("lock:1", "ann");
    bob.take_lock("lock:2", "bob");
    bob.run("SELECT 3");
    bob.take_lock("lock:2", "bob");
    bob.run("SELECT 0");
    direct.run("SET lock:2 somebody PX 60000");
    assert_refused_at_once(&mut bob, "lock:1");
    ["SELECT 3", "DEL lock:2", "LPUSH lock:2 x"].iter().for_each(|line| _ = direct.run(line));
    assert_waits(fixture, &mut bob, &mut ann, "lock:1");
}

fn with_wait_while_holding_a_connection_waits_but_not_for_its_own_lock(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.take_lock("nested:1", "ann");
    bob.take_lock("nested:2", "bob");
    assert_refused_at_once(&mut bob, "nested:2");
    assert_waits(fixture, &mut bob, &mut ann, "nested:1");
}
