//! Under a rule with `poll_ticket`, a refused `SET NX` keeps its position until its client asks again.

use lockgate_testkit::{Reply, eventually};

use super::rules::RULES;
use super::set_nx::ok;
use crate::fixture::Fixture;

cases! {
    a_free_lock_is_kept_for_the_first_poller.with_config(RULES).on_one_node(),
    a_poller_whose_wait_runs_out_keeps_its_position.with_config(RULES).on_one_node(),
    a_call_that_yields_keeps_its_position.with_config(RULES),
    the_ticket_of_a_poller_that_does_not_return_expires.with_config(RULES),
}

/// Each attempt has a connection of its own, as with a pool.
fn is_granted(fixture: &Fixture, key: &str, poller: &str) -> bool {
    let reply = fixture.client().run(&format!("SET {key} {poller} NX PX 60000"));
    assert!(reply == ok() || reply == Reply::Nil, "{reply:?}");
    reply == ok()
}

fn a_free_lock_is_kept_for_the_first_poller(fixture: &Fixture) {
    let mut client = fixture.client();
    let poll = |poller| is_granted(fixture, "ticket:1", poller);
    assert_eq!(["ann", "bob", "cat"].map(poll), [true, false, false]);
    client.run("DEL ticket:1");
    let info = fixture.node(1).client().run("LOCK.INFO ticket:1");
    assert_eq!(["held", "waiters"].map(|field| info.field(field).int()), [0, 2]);
    assert_eq!(["dan", "cat", "bob"].map(poll), [false, false, true]);
    client.run("DEL ticket:1");
    assert_eq!(["dan", "cat"].map(poll), [false, true]);
}

fn a_poller_whose_wait_runs_out_keeps_its_position(fixture: &Fixture) {
    let mut client = fixture.client();
    let poll = |poller| is_granted(fixture, "ticket:brief:1", poller);
    eventually("Ann gets the free lock", || poll("ann").then_some(()));
    // The later attempts come in another order than the first.
    assert_eq!(["bob", "cat", "dan", "dan", "cat", "bob", "cat"].map(poll), [false; 7]);
    for (first, behind) in [("bob", "cat"), ("cat", "dan"), ("dan", "eve")] {
        assert_eq!(client.run(&format!("LOCK.POSITION ticket:brief:1 {first}")), Reply::Int(1));
        client.run("DEL ticket:brief:1");
        assert!(!poll(behind), "{first} is first");
        eventually("the first poller gets the lock", || poll(first).then_some(()));
    }
}

fn a_call_that_yields_keeps_its_position(fixture: &Fixture) {
    let [mut ann, mut bob, mut cat] = [(); 3].map(|()| fixture.client());
    ann.take_lock("ticket:waits:1", "ann");
    bob.send_set_nx("ticket:waits:1", "bob");
    fixture.await_waiters("ticket:waits:1", 1);
    cat.send_set_nx("ticket:waits:1", "cat");
    fixture.await_waiters("ticket:waits:1", 2);
    bob.ask_line("ECHO next");
    assert_eq!([bob.reply(), bob.reply()], [Reply::Nil, Reply::bulk("next")]);
    ann.run("DEL ticket:waits:1");
    cat.assert_waiting();
    bob.take_lock("ticket:waits:1", "bob");
    bob.run("DEL ticket:waits:1");
    cat.expect_ok();
}

fn the_ticket_of_a_poller_that_does_not_return_expires(fixture: &Fixture) {
    let mut client = fixture.client();
    let poll = |poller| is_granted(fixture, "ticket:expires:1", poller);
    assert_eq!(["ann", "bob"].map(poll), [true, false]);
    client.run("DEL ticket:expires:1");
    eventually("Cat is next", || poll("cat").then_some(()));
    client.run("DEL ticket:expires:1");
    fixture.await_waiters("ticket:expires:1", 0);
    let mut direct = fixture.direct_client();
    eventually("the queue's key is gone", || {
        direct.run_on_each("KEYS lockgate:q:*ticket:expires:1").iter().all(|keys| keys.items().is_empty()).then_some(())
    });
}
