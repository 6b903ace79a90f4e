//! The keys of shared and counted holds, and how a user's limits count them.

use super::{enqueue, hold};
use lockgate_testkit::{Fixture, MultiNodeFixture, Reply, ServerKind};

#[test]
fn groups_work_and_leave_no_keys() {
    assert_groups_leave_no_keys(ServerKind::Redis70);
}

#[test]
fn groups_work_and_leave_no_keys_on_redis_62() {
    assert_groups_leave_no_keys(ServerKind::Redis62);
}

fn assert_groups_leave_no_keys(kind: ServerKind) {
    let fixture = MultiNodeFixture::start_with(kind, 2, "");
    let (mut near, mut direct) = (fixture.client(0), fixture.server.wire());
    let fence = hold(&mut near, "k", "ann", "LIMIT 2");
    hold(&mut fixture.client(1), "k", "bob", "LIMIT 2");
    assert_eq!(direct.run("SET k token NX"), Reply::Nil);
    near.run(&format!("LOCK.GUARD k {fence} PING"));
    let mut cat = enqueue(&fixture.nodes[1], "k", "cat", "LIMIT 2 PERMITS 2");
    ["ann", "bob"].iter().for_each(|owner| near.releases("k", owner));
    cat.expect_grant();
    cat.releases("k", "cat");
    fixture.assert_no_leftover_keys();
    assert_eq!(direct.run("EXISTS k"), Reply::Int(0));
}

#[test]
fn a_users_limits_count_each_hold() {
    let fixture = Fixture::with_config("[acl.limits.default]\nmax_locks = 2\nmax_ttl = '20s'");
    let mut wire = fixture.client();
    for owner in ["ann", "bob", "ann"] {
        wire.run(&format!("LOCK.ACQUIRE k {owner} SHARED TTL 20000")).int();
    }
    assert!(wire.run("LOCK.ACQUIRE k cat SHARED TTL 20000").is_error("LIMIT"));
    wire.releases("k", "ann");
    wire.run("LOCK.ACQUIRE k cat SHARED TTL 20000").int();
}
