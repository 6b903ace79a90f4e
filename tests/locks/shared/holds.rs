//! Each hold has its own fence and lease, and every command acts on one hold.

use super::{SERVERS, await_holders, enqueue, hold, holders, modes};
use crate::topologies::on_topologies;
use lockgate_testkit::{Fixture, MultiNodeFixture, Reply, ServerKind, eventually};

#[test]
fn holds_begin_and_end_one_by_one() {
    on_topologies(&SERVERS, |topology, nodes| {
        let [mut near, mut far] = nodes.map(|node| node.wire());
        for mode in modes(topology) {
            let ann = hold(&mut near, "k", "ann", &format!("{mode} META note"));
            let bob = hold(&mut far, "k", "bob", mode);
            assert!(ann < bob);
            assert_eq!(hold(&mut far, "k", "ann", &format!("{mode} META note")), ann);
            for refused in ["LOCK.ACQUIRE k cat", "SET k token NX PX 1000", "LOCK.ACQUIREALL 2 k other cat"] {
                assert_eq!(near.run(refused), Reply::Nil, "{refused}");
            }
            let info = far.run("LOCK.INFO k");
            let (name, limit) = if *mode == "SHARED" { ("shared", Reply::Nil) } else { ("counted", Reply::Int(3)) };
            assert_eq!(
                ["held", "mode", "holders", "limit", "owner"].map(|field| info.field(field)),
                [Reply::Int(1), Reply::bulk(name), Reply::Int(2), limit, Reply::Nil]
            );
            assert_eq!(far.run("LOCK.EXTEND k ann 3000000"), Reply::Int(1));
            let listed = near.run("LOCK.HOLDERS k");
            let [first, second] = listed.items() else { panic!("{listed:?}") };
            assert_eq!(
                ["owner", "fence", "permits", "meta"].map(|field| first.field(field)),
                [Reply::bulk("ann"), Reply::Int(ann), Reply::Int(1), Reply::bulk("note")]
            );
            assert!(first.field("ttl").int() > 600_000 && second.field("ttl").int() <= 600_000, "{listed:?}");
            assert_eq!(second.field("client"), Reply::bulk(far.local_addr().to_string()));
            assert_eq!(near.run("LOCK.HOLDERS k OWNER bob").items().len(), 1);
            assert_eq!([near.run("LOCK.RELEASE k cat"), near.run("LOCK.EXTEND k cat 1000")], [0, 0].map(Reply::Int));
            assert_eq!(near.run(&format!("LOCK.RELEASE k bob FENCE {ann}")), Reply::Int(0));
            far.releases("k", "ann");
            assert_eq!(holders(&mut near, "k"), ["bob"]);
            near.releases("k", "bob");
            let cat = hold(&mut near, "k", "cat", "");
            assert!(cat > bob);
            assert_eq!(far.run("LOCK.INFO k").field("mode"), Reply::bulk("exclusive"));
            assert_eq!(holders(&mut far, "k"), ["cat"]);
            assert_eq!(far.run(&format!("LOCK.ACQUIRE k ann {mode}")), Reply::Nil);
            near.releases("k", "cat");
        }
    });
}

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
fn a_lease_ends_by_itself_and_makes_room() {
    on_topologies(&SERVERS, |topology, [near, far]| {
        let mut wire = near.wire();
        hold(&mut wire, "readers", "ann", "SHARED");
        hold(&mut wire, "readers", "bob", "SHARED");
        let mut writer = enqueue(far, "readers", "writer", "");
        wire.run("LOCK.EXTEND readers ann 50");
        await_holders(&mut wire, "readers", &["bob"]);
        assert_eq!(wire.run("LOCK.EXTEND readers ann 60000"), Reply::Int(0));
        writer.assert_waiting();
        wire.run("LOCK.EXTEND readers bob 50");
        writer.expect_grant();
        if topology != "quorum" {
            hold(&mut wire, "jobs", "ann", "LIMIT 2");
            hold(&mut wire, "jobs", "bob", "LIMIT 2");
            let mut cat = enqueue(far, "jobs", "cat", "LIMIT 2");
            wire.run("LOCK.EXTEND jobs ann 50");
            cat.expect_grant();
            assert_eq!(holders(&mut wire, "jobs"), ["bob", "cat"]);
        }
    });
}

#[test]
fn a_hold_that_is_bound_to_a_connection_lasts_as_long_as_that() {
    on_topologies(&SERVERS, |topology, [near, far]| {
        for mode in modes(topology) {
            let (mut ann, mut bob, mut cat) = (near.wire(), near.wire(), far.wire());
            ann.run(&format!("LOCK.ACQUIRE k ann {mode} TTL 1500 KEEPALIVE")).int();
            hold(&mut bob, "k", "bob", &format!("{mode} EPHEMERAL"));
            cat.run(&format!("LOCK.ACQUIRE k cat {mode} TTL 2000")).int();
            await_holders(&mut cat, "k", &["ann", "bob"]);
            drop(bob);
            await_holders(&mut cat, "k", &["ann"]);
            drop(ann);
            await_holders(&mut cat, "k", &[]);
        }
    });
}

#[test]
fn force_ends_all_holds_and_tells_the_bound_ones() {
    on_topologies(&SERVERS[..1], |topology, [near, far]| {
        for mode in modes(topology) {
            let mut readers = [near.wire3(), far.wire3()];
            for (reader, owner) in readers.iter_mut().zip(["ann", "bob"]) {
                hold(reader, "k", owner, &format!("{mode} KEEPALIVE"));
            }
            let mut writer = enqueue(far, "k", "writer", "");
            assert_eq!(near.wire().run("LOCK.FORCE k"), Reply::Int(1));
            writer.expect_grant();
            for reader in &mut readers {
                assert_eq!(reader.reply().items()[0], Reply::bulk("lock.lost"));
            }
            assert_eq!(holders(&mut writer, "k"), ["writer"]);
            writer.releases("k", "writer");
        }
    });
}

#[test]
fn a_transfer_moves_one_hold_past_the_waiters() {
    on_topologies(&SERVERS, |topology, [near, far]| {
        for mode in modes(topology) {
            let mut wire = far.wire();
            hold(&mut near.wire(), "k", "ann", mode);
            let bob = hold(&mut wire, "k", "bob", mode);
            let mut writer = enqueue(near, "k", "writer", "");
            assert!(wire.run("LOCK.TRANSFER k ann bob").is_error("ERR the new owner has a hold"));
            assert!(wire.run("LOCK.TRANSFER k ann cat").int() > bob);
            assert_eq!(holders(&mut wire, "k"), ["bob", "cat"]);
            ["bob", "cat"].iter().for_each(|owner| wire.releases("k", owner));
            writer.expect_grant();
            writer.releases("k", "writer");
        }
    });
}

#[test]
fn a_guard_follows_its_own_hold_while_others_come_and_go() {
    let fixture = MultiNodeFixture::start(2);
    let (mut ann, mut other) = (fixture.client(0), fixture.client(1));
    let fence = hold(&mut ann, "k", "ann", "SHARED");
    let guarded = format!("LOCK.GUARD k {fence} INCR count");
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| (1..=300).for_each(|count| assert_eq!(ann.run(&guarded), Reply::Int(count))));
        while !writes.is_finished() {
            hold(&mut other, "k", "bob", "SHARED");
            other.releases("k", "bob");
        }
    });
    for end in ["LOCK.RELEASE k ann", "LOCK.TRANSFER k ann cat", "LOCK.EXTEND k ann 1", "LOCK.FORCE k"] {
        let guarded = format!("LOCK.GUARD k {} INCR count", hold(&mut ann, "k", "ann", "SHARED"));
        hold(&mut other, "k", "bob", "SHARED");
        ann.run(&guarded).int();
        other.run(end).int();
        eventually("the hold has ended", || other.run("LOCK.HOLDERS k OWNER ann").items().is_empty().then_some(()));
        assert!(ann.run(&guarded).is_error("FENCED"), "{end}");
    }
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

#[test]
fn a_freeze_admits_no_further_holder() {
    on_topologies(&SERVERS, |topology, [near, far]| {
        for mode in modes(topology) {
            let mut wire = near.wire();
            let ann = hold(&mut wire, "k", "ann", mode);
            wire.run("LOCK.FREEZE k why");
            assert!(wire.run(&format!("LOCK.ACQUIRE k bob {mode}")).is_error("FROZEN why"));
            assert_eq!(hold(&mut wire, "k", "ann", mode), ann);
            let mut bob = enqueue(near, "k", "bob", mode);
            assert_eq!(wire.run("LOCK.EXTEND k ann 600000"), Reply::Int(1));
            bob.assert_waiting();
            far.wire().run("LOCK.THAW k");
            bob.expect_grant();
            ["ann", "bob"].iter().for_each(|owner| wire.releases("k", owner));
        }
    });
}
