//! Shared and counted locks under faults, on the oldest server, and in the tools.

mod bad_input;
mod late_scripts;
mod tools;

use lockgate_testkit::{MultiNodeFixture, Reply, ServerKind, Wire};

/// Acquires a hold that outlasts the test, and returns its fence.
#[track_caller]
fn hold(wire: &mut Wire, key: &str, owner: &str, options: &str) -> i64 {
    wire.run(format!("LOCK.ACQUIRE {key} {owner} TTL 600000 {options}").trim_end()).int()
}

/// The holders in the order of their fences.
#[track_caller]
fn holders(wire: &mut Wire, key: &str) -> Vec<String> {
    wire.run(&format!("LOCK.HOLDERS {key}")).items().iter().map(|hold| hold.field("owner").text()).collect()
}

#[test]
fn groups_work_and_leave_no_keys_on_redis_62() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis62, 2, "");
    let mut near = fixture.client(0);
    let mut direct = fixture.server.wire();
    let fence = hold(&mut near, "k", "ann", "LIMIT 2");
    hold(&mut fixture.client(1), "k", "bob", "LIMIT 2");
    assert_eq!(direct.run("SET k token NX"), Reply::Nil);
    near.run(&format!("LOCK.GUARD k {fence} PING"));
    let mut cat = fixture.enqueue(1, "k", "cat", "LIMIT 2 PERMITS 2");
    ["ann", "bob"].iter().for_each(|owner| near.releases("k", owner));
    cat.expect_grant();
    cat.releases("k", "cat");
    fixture.assert_no_leftover_keys();
    assert_eq!(direct.run("EXISTS k"), Reply::Int(0));
}

#[test]
fn the_turn_of_a_stopped_node_passes_to_the_next() {
    // The node is not declared dead, which would remove its waiter too.
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "nodes.timeout = '10m'");
    let mut wire = fixture.client(0);
    hold(&mut wire, "k", "ann", "LIMIT 2");
    hold(&mut wire, "k", "bob", "LIMIT 2");
    let _stopped = fixture.enqueue(1, "k", "cat", "LIMIT 2");
    let mut dan = fixture.enqueue(0, "k", "dan", "LIMIT 2");
    fixture.suspend(1);
    wire.releases("k", "ann");
    dan.expect_grant();
    fixture.resume(1);
}
