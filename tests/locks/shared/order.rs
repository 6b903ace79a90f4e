//! The queue of shared and counted locks: a node that stops, and waits that are no deadlock.

use super::{enqueue, hold};
use lockgate_testkit::{MultiNodeFixture, ServerKind, Wire, eventually};

#[test]
fn the_turn_of_a_stopped_node_passes_to_the_next() {
    // The node is not declared dead, which would remove its waiter too.
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "nodes.timeout = '10m'");
    let mut wire = fixture.client(0);
    hold(&mut wire, "k", "ann", "LIMIT 2");
    hold(&mut wire, "k", "bob", "LIMIT 2");
    let _stopped = enqueue(&fixture.nodes[1], "k", "cat", "LIMIT 2");
    let mut dan = enqueue(&fixture.nodes[0], "k", "dan", "LIMIT 2");
    fixture.suspend(1);
    wire.releases("k", "ann");
    dan.expect_grant();
    fixture.resume(1);
}

/// Causes a deadlock on other locks, and waits for its report. The detection has then also seen the earlier waits.
fn await_deadlock_detection(fixture: &MultiNodeFixture) {
    let mut wire = fixture.client(0);
    hold(&mut wire, "left", "dan", "");
    hold(&mut wire, "right", "eve", "");
    let _dan = enqueue(&fixture.nodes[1], "right", "dan", "");
    assert!(wire.run("LOCK.ACQUIRE left eve WAIT 600000").is_error("DEADLOCK"));
    eventually("it is reported", || (wire.run("LOCK.DEADLOCKS").items().len() == 1).then_some(()));
}

#[test]
fn a_reader_that_only_a_freeze_keeps_out_is_in_no_deadlock() {
    let fixture = MultiNodeFixture::start(2);
    let mut wire = fixture.client(0);
    hold(&mut wire, "data", "ann", "SHARED");
    hold(&mut wire, "index", "bob", "");
    wire.run("LOCK.FREEZE data maintenance");
    let mut waiters =
        [enqueue(&fixture.nodes[0], "index", "ann", ""), enqueue(&fixture.nodes[0], "data", "bob", "SHARED")];
    await_deadlock_detection(&fixture);
    waiters.iter_mut().for_each(Wire::assert_waiting);
    wire.run("LOCK.THAW data");
    waiters[1].expect_grant();
}

#[test]
fn a_wait_for_permits_is_no_deadlock() {
    let fixture = MultiNodeFixture::start(2);
    let mut wire = fixture.client(0);
    for (key, owner, mode) in [("jobs", "ann", "LIMIT 2"), ("jobs", "cat", "LIMIT 2"), ("index", "bob", "")] {
        hold(&mut wire, key, owner, mode);
    }
    let mut waiters =
        [enqueue(&fixture.nodes[0], "index", "ann", ""), enqueue(&fixture.nodes[1], "jobs", "bob", "LIMIT 2")];
    await_deadlock_detection(&fixture);
    waiters.iter_mut().for_each(Wire::assert_waiting);
    wire.releases("jobs", "cat");
    waiters[1].expect_grant();
}
