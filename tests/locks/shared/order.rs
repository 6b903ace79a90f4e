//! One queue for all modes, and deadlocks through it.

use super::{SERVERS, enqueue, hold, holders};
use crate::topologies::on_topologies;
use lockgate_testkit::{MultiNodeFixture, Reply, ServerKind, Wire, eventually};

#[test]
fn a_release_grants_the_readers_before_the_next_writer_and_no_other() {
    on_topologies(&SERVERS, |_, nodes| {
        let mut wire = nodes[0].wire();
        let first = hold(&mut wire, "k", "w0", "");
        let mut early = [0, 1, 2, 3].map(|n| enqueue(nodes[n % 2], "k", &format!("r{n}"), "SHARED"));
        let mut writer = enqueue(nodes[1], "k", "w1", "");
        let mut late = [4, 5].map(|n| enqueue(nodes[n % 2], "k", &format!("r{n}"), "SHARED"));
        wire.releases("k", "w0");
        let mut fences = early.each_mut().map(Wire::expect_grant).to_vec();
        for node in nodes {
            assert_eq!(node.wire().run("LOCK.ACQUIRE k newcomer SHARED"), Reply::Nil);
        }
        for number in 0..4 {
            writer.assert_waiting();
            wire.releases("k", &format!("r{number}"));
        }
        let second = writer.expect_grant();
        fences.sort_unstable();
        assert!([&[first], &fences[..], &[second]].concat().is_sorted_by(|a, b| a < b), "{fences:?}");
        late.iter_mut().for_each(Wire::assert_waiting);
        wire.releases("k", "w1");
        assert!(late.each_mut().map(Wire::expect_grant).iter().all(|fence| *fence > second));
    });
}

#[test]
fn readers_go_on_when_the_writer_before_them_leaves() {
    on_topologies(&SERVERS, |_, nodes| {
        let mut wire = nodes[0].wire();
        for (round, (writers_node, readers_node)) in [(0, 0), (0, 1), (1, 0), (1, 1)].into_iter().enumerate() {
            let key = format!("k{round}");
            hold(&mut wire, &key, "ann", "SHARED");
            let writer = enqueue(nodes[writers_node], &key, "writer", "");
            let mut bob = enqueue(nodes[readers_node], &key, "bob", "SHARED");
            bob.assert_waiting();
            drop(writer);
            bob.expect_grant();
        }
    });
}

#[test]
fn a_reader_of_higher_priority_passes_a_waiting_writer() {
    let fixture = MultiNodeFixture::start(2);
    let mut wire = fixture.client(0);
    hold(&mut wire, "k", "ann", "SHARED");
    let mut writer = enqueue(&fixture.nodes[1], "k", "writer", "");
    let mut bob = enqueue(&fixture.nodes[0], "k", "bob", "SHARED");
    wire.run("LOCK.PRIORITY k cat high SHARED WAIT 60000").int();
    bob.assert_waiting();
    assert_eq!(wire.run("LOCK.PROMOTE k bob high"), Reply::Int(1));
    bob.expect_grant();
    writer.assert_waiting();
}

#[test]
fn a_large_request_is_not_passed_by_small_ones() {
    on_topologies(&SERVERS, |topology, nodes| {
        if topology == "quorum" {
            return assert!(nodes[0].wire().run("LOCK.ACQUIRE k ann LIMIT 5").is_error("ERR LIMIT needs one master"));
        }
        let mut wire = nodes[0].wire();
        hold(&mut wire, "k", "ann", "LIMIT 5 PERMITS 2");
        hold(&mut wire, "k", "bob", "LIMIT 5 PERMITS 2");
        assert_eq!(wire.run("LOCK.INFO k").field("permits"), Reply::Int(4));
        let mut large = enqueue(nodes[1], "k", "large", "LIMIT 5 PERMITS 4");
        let mut small = [0, 1, 2].map(|n| enqueue(nodes[n % 2], "k", &format!("s{n}"), "LIMIT 5"));
        let mut reader = enqueue(nodes[0], "k", "reader", "SHARED");
        wire.releases("k", "ann");
        assert_eq!(wire.run("LOCK.ACQUIRE k newcomer LIMIT 5"), Reply::Nil);
        assert_eq!(holders(&mut wire, "k"), ["bob"]);
        wire.releases("k", "bob");
        assert!(large.expect_grant() < small[0].expect_grant());
        assert_eq!(holders(&mut wire, "k"), ["large", "s0"]);
        wire.releases("k", "large");
        assert!(small[1].expect_grant() < small[2].expect_grant());
        reader.assert_waiting();
        ["s0", "s1", "s2"].iter().for_each(|owner| wire.releases("k", owner));
        reader.expect_grant();
    });
}

#[test]
fn a_downgrade_admits_the_readers_at_the_front_and_keeps_the_writer_out() {
    on_topologies(&SERVERS, |_, [near, far]| {
        let mut wire = near.wire();
        let fence = hold(&mut wire, "k", "ann", "");
        let (mut bob, mut writer) = (enqueue(far, "k", "bob", "SHARED"), enqueue(near, "k", "writer", ""));
        assert_eq!(hold(&mut wire, "k", "ann", "SHARED"), fence);
        bob.expect_grant();
        assert_eq!(holders(&mut wire, "k"), ["ann", "bob"]);
        for upgrade in ["LOCK.ACQUIRE k ann", "LOCK.ACQUIRE k ann WAIT 60000"] {
            assert!(wire.run(upgrade).is_error("ERR"), "{upgrade}");
        }
        assert_eq!(hold(&mut far.wire(), "k", "ann", "SHARED"), fence);
        wire.releases("k", "bob");
        writer.assert_waiting();
        wire.releases("k", "ann");
        writer.expect_grant();
    });
}

#[test]
fn a_library_lock_waits_in_the_same_queue() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "[[lock_keys]]\nmatch = 'lock:*'\nwait = '10m'");
    let mut wire = fixture.client(0);
    hold(&mut wire, "lock:1", "ann", "SHARED");
    let mut library = fixture.enqueue_set_nx(1, "lock:1", "token");
    let mut bob = enqueue(&fixture.nodes[0], "lock:1", "bob", "SHARED");
    wire.releases("lock:1", "ann");
    assert_eq!(library.reply().text(), "OK");
    bob.assert_waiting();
    library.run("DEL lock:1");
    bob.expect_grant();
}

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

/// Asserts that exactly the last call of a cycle has been failed.
#[track_caller]
fn assert_victim(victim: &mut Wire, cycle: &str) {
    let reply = victim.reply();
    assert!(reply.is_error(&format!("DEADLOCK {cycle}")), "{reply:?}");
}

#[test]
fn a_deadlock_through_any_reader_is_found() {
    for far in [0, 1] {
        let fixture = MultiNodeFixture::start(2);
        let mut wire = fixture.client(0);
        for owner in ["idle", "ann", "idle too"] {
            wire.call(&["LOCK.ACQUIRE", "data", owner, "SHARED", "TTL", "600000"]);
        }
        hold(&mut wire, "index", "bob", "");
        let mut ann = enqueue(&fixture.nodes[0], "index", "ann", "");
        let mut bob = fixture.client(far);
        bob.ask_line("LOCK.ACQUIRE data bob WAIT 600000");
        assert_victim(&mut bob, "bob -> data -> ann -> index -> bob");
        ann.assert_waiting();
    }
}

#[test]
fn a_deadlock_through_a_waiting_writer_is_found() {
    let fixture = MultiNodeFixture::start(2);
    let mut wire = fixture.client(0);
    hold(&mut wire, "data", "ann", "SHARED");
    hold(&mut wire, "index", "bob", "");
    let _writer = enqueue(&fixture.nodes[1], "data", "writer", "");
    let _ann = enqueue(&fixture.nodes[0], "index", "ann", "");
    wire.ask_line("LOCK.ACQUIRE data bob SHARED WAIT 600000");
    assert_victim(&mut wire, "bob -> data");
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
