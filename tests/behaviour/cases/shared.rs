//! Shared and counted locks: each hold has its own fence and lease, and all modes wait in one queue.

use lockgate_testkit::{Profile, Reply, eventually};

use crate::client::Client;
use crate::exclusions::COUNTED_LOCKS;
use crate::fixture::Fixture;
use crate::upstream::MANAGED_SERVICES;

cases! {
    holds_begin_and_end_one_by_one.also_on(MANAGED_SERVICES),
    a_lease_ends_by_itself_and_makes_room.also_on(MANAGED_SERVICES),
    a_hold_that_is_bound_to_a_connection_lasts_as_long_as_that.also_on(MANAGED_SERVICES),
    force_ends_all_holds_and_tells_the_bound_ones.also_on(&[Profile::ELASTICACHE]),
    a_transfer_moves_one_hold_past_the_waiters.also_on(MANAGED_SERVICES),
    a_freeze_admits_no_further_holder.also_on(MANAGED_SERVICES),
    a_release_grants_the_readers_before_the_next_writer_and_no_other.also_on(MANAGED_SERVICES),
    readers_go_on_when_the_writer_before_them_leaves.also_on(MANAGED_SERVICES),
    a_reader_of_higher_priority_passes_a_waiting_writer,
    a_large_request_is_not_passed_by_small_ones.also_on(MANAGED_SERVICES),
    a_downgrade_admits_the_readers_at_the_front_and_keeps_the_writer_out.also_on(MANAGED_SERVICES),
    a_waiter_with_another_limit_is_granted_when_the_holders_have_left.except(COUNTED_LOCKS),
    a_waiter_repeats_the_hold_that_its_owner_got_through_another_node.except(COUNTED_LOCKS),
    deleting_the_key_ends_all_holds,
    a_users_limits_count_each_hold.with_config(TWO_LOCKS).on_one_node(),
}

/// Acquires a hold that outlasts the test, and returns its fence.
#[track_caller]
pub fn hold(client: &mut Client, key: &str, owner: &str, options: &str) -> i64 {
    client.run(&format!("LOCK.ACQUIRE {key} {owner} TTL 600000 {options}")).int()
}

/// The holders in the order of their fences.
#[track_caller]
pub fn holders(client: &mut Client, key: &str) -> Vec<String> {
    client.run(&format!("LOCK.HOLDERS {key}")).items().iter().map(|hold| hold.field("owner").text()).collect()
}

#[track_caller]
fn await_holders(client: &mut Client, key: &str, owners: &[&str]) {
    eventually(&format!("{owners:?} hold {key}"), || (holders(client, key) == owners).then_some(()));
}

/// The modes in which several owners hold a lock on this upstream.
fn modes(fixture: &Fixture) -> &'static [&'static str] {
    if fixture.supports(COUNTED_LOCKS) { &["SHARED", "LIMIT 3"] } else { &["SHARED"] }
}

fn holds_begin_and_end_one_by_one(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let [mut near, mut far] = nodes.map(|node| node.client());
    for mode in modes(fixture) {
        let ann = hold(&mut near, "k", "ann", &format!("{mode} META note"));
        let bob = hold(&mut far, "k", "bob", mode);
        assert!(ann < bob);
        assert_eq!(hold(&mut far, "k", "ann", &format!("{mode} META note")), ann);
        for refused in ["LOCK.ACQUIRE k cat", "SET k token NX", "LOCK.ACQUIREALL 2 k other cat"] {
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
}

fn a_lease_ends_by_itself_and_makes_room(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut client = near.client();
    hold(&mut client, "readers", "ann", "SHARED");
    hold(&mut client, "readers", "bob", "SHARED");
    let mut writer = far.enqueue("readers", "writer", "");
    client.run("LOCK.EXTEND readers ann 50");
    await_holders(&mut client, "readers", &["bob"]);
    assert_eq!(client.run("LOCK.EXTEND readers ann 60000"), Reply::Int(0));
    writer.assert_waiting();
    client.run("LOCK.EXTEND readers bob 50");
    writer.expect_grant();
    if fixture.supports(COUNTED_LOCKS) {
        hold(&mut client, "jobs", "ann", "LIMIT 2");
        hold(&mut client, "jobs", "bob", "LIMIT 2");
        let mut cat = far.enqueue("jobs", "cat", "LIMIT 2");
        client.run("LOCK.EXTEND jobs ann 50");
        cat.expect_grant();
        assert_eq!(holders(&mut client, "jobs"), ["bob", "cat"]);
    }
}

fn a_hold_that_is_bound_to_a_connection_lasts_as_long_as_that(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    for mode in modes(fixture) {
        let mut ann = near.client();
        let mut bob = near.client();
        let mut cat = far.client();
        ann.run(&format!("LOCK.ACQUIRE k ann {mode} TTL 1500 KEEPALIVE")).int();
        hold(&mut bob, "k", "bob", &format!("{mode} EPHEMERAL"));
        cat.run(&format!("LOCK.ACQUIRE k cat {mode} TTL 2000")).int();
        await_holders(&mut cat, "k", &["ann", "bob"]);
        drop(bob);
        await_holders(&mut cat, "k", &["ann"]);
        drop(ann);
        await_holders(&mut cat, "k", &[]);
    }
}

fn force_ends_all_holds_and_tells_the_bound_ones(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    for mode in modes(fixture) {
        let mut readers = [near.client3(), far.client3()];
        for (reader, owner) in readers.iter_mut().zip(["ann", "bob"]) {
            hold(reader, "k", owner, &format!("{mode} KEEPALIVE"));
        }
        let mut writer = far.enqueue("k", "writer", "");
        assert_eq!(near.client().run("LOCK.FORCE k"), Reply::Int(1));
        writer.expect_grant();
        for reader in &mut readers {
            assert_eq!(reader.reply().items()[0], Reply::bulk("lock.lost"));
        }
        assert_eq!(holders(&mut writer, "k"), ["writer"]);
        writer.releases("k", "writer");
    }
}

fn a_transfer_moves_one_hold_past_the_waiters(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    for mode in modes(fixture) {
        let mut client = far.client();
        hold(&mut near.client(), "k", "ann", mode);
        let bob = hold(&mut client, "k", "bob", mode);
        let mut writer = near.enqueue("k", "writer", "");
        assert!(client.run("LOCK.TRANSFER k ann bob").is_error("ERR the new owner has a hold"));
        assert!(client.run("LOCK.TRANSFER k ann cat").int() > bob);
        assert_eq!(holders(&mut client, "k"), ["bob", "cat"]);
        ["bob", "cat"].iter().for_each(|owner| client.releases("k", owner));
        writer.expect_grant();
        writer.releases("k", "writer");
    }
}

fn a_freeze_admits_no_further_holder(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    for mode in modes(fixture) {
        let mut client = near.client();
        let ann = hold(&mut client, "k", "ann", mode);
        client.run("LOCK.FREEZE k why");
        assert!(client.run(&format!("LOCK.ACQUIRE k bob {mode}")).is_error("FROZEN why"));
        assert_eq!(hold(&mut client, "k", "ann", mode), ann);
        let mut bob = near.enqueue("k", "bob", mode);
        assert_eq!(client.run("LOCK.EXTEND k ann 600000"), Reply::Int(1));
        bob.assert_waiting();
        far.client().run("LOCK.THAW k");
        bob.expect_grant();
        ["ann", "bob"].iter().for_each(|owner| client.releases("k", owner));
    }
}

fn a_release_grants_the_readers_before_the_next_writer_and_no_other(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let mut client = nodes[0].client();
    let first = hold(&mut client, "k", "w0", "");
    let mut early = [0, 1, 2, 3].map(|n| nodes[n % 2].enqueue("k", &format!("r{n}"), "SHARED"));
    let mut writer = nodes[1].enqueue("k", "w1", "");
    let mut late = [4, 5].map(|n| nodes[n % 2].enqueue("k", &format!("r{n}"), "SHARED"));
    client.releases("k", "w0");
    let mut fences = early.each_mut().map(Client::expect_grant).to_vec();
    for node in nodes {
        assert_eq!(node.client().run("LOCK.ACQUIRE k newcomer SHARED"), Reply::Nil);
    }
    for number in 0..4 {
        writer.assert_waiting();
        client.releases("k", &format!("r{number}"));
    }
    let second = writer.expect_grant();
    fences.sort_unstable();
    assert!([&[first], &fences[..], &[second]].concat().is_sorted_by(|a, b| a < b), "{fences:?}");
    late.iter_mut().for_each(Client::assert_waiting);
    client.releases("k", "w1");
    assert!(late.each_mut().map(Client::expect_grant).iter().all(|fence| *fence > second));
}

fn readers_go_on_when_the_writer_before_them_leaves(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let mut client = nodes[0].client();
    for (round, (writers_node, readers_node)) in [(0, 0), (0, 1), (1, 0), (1, 1)].into_iter().enumerate() {
        let key = format!("k{round}");
        hold(&mut client, &key, "ann", "SHARED");
        let writer = nodes[writers_node].enqueue(&key, "writer", "");
        let mut bob = nodes[readers_node].enqueue(&key, "bob", "SHARED");
        bob.assert_waiting();
        drop(writer);
        bob.expect_grant();
    }
}

fn a_reader_of_higher_priority_passes_a_waiting_writer(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    hold(&mut client, "k", "ann", "SHARED");
    let mut writer = fixture.node(1).enqueue("k", "writer", "");
    let mut bob = fixture.node(0).enqueue("k", "bob", "SHARED");
    client.run("LOCK.PRIORITY k cat high SHARED WAIT 60000").int();
    bob.assert_waiting();
    client.changes_waiter("LOCK.PROMOTE k bob high", 1);
    bob.expect_grant();
    writer.assert_waiting();
}

fn a_large_request_is_not_passed_by_small_ones(fixture: &Fixture) {
    let nodes = fixture.nodes();
    if !fixture.supports(COUNTED_LOCKS) {
        return assert!(nodes[0].client().run("LOCK.ACQUIRE k ann LIMIT 5").is_error("ERR LIMIT needs one master"));
    }
    let mut client = nodes[0].client();
    hold(&mut client, "k", "ann", "LIMIT 5 PERMITS 2");
    hold(&mut client, "k", "bob", "LIMIT 5 PERMITS 2");
    assert_eq!(client.run("LOCK.INFO k").field("permits"), Reply::Int(4));
    let mut large = nodes[1].enqueue("k", "large", "LIMIT 5 PERMITS 4");
    let mut small = [0, 1, 2].map(|n| nodes[n % 2].enqueue("k", &format!("s{n}"), "LIMIT 5"));
    let mut reader = nodes[0].enqueue("k", "reader", "SHARED");
    client.releases("k", "ann");
    assert_eq!(client.run("LOCK.ACQUIRE k newcomer LIMIT 5"), Reply::Nil);
    assert_eq!(holders(&mut client, "k"), ["bob"]);
    client.releases("k", "bob");
    assert!(large.expect_grant() < small[0].expect_grant());
    assert_eq!(holders(&mut client, "k"), ["large", "s0"]);
    client.releases("k", "large");
    assert!(small[1].expect_grant() < small[2].expect_grant());
    reader.assert_waiting();
    ["s0", "s1", "s2"].iter().for_each(|owner| client.releases("k", owner));
    reader.expect_grant();
}

fn a_downgrade_admits_the_readers_at_the_front_and_keeps_the_writer_out(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut client = near.client();
    let fence = hold(&mut client, "k", "ann", "");
    let mut bob = far.enqueue("k", "bob", "SHARED");
    let mut writer = near.enqueue("k", "writer", "");
    assert_eq!(hold(&mut client, "k", "ann", "SHARED"), fence);
    bob.expect_grant();
    assert_eq!(holders(&mut client, "k"), ["ann", "bob"]);
    for upgrade in ["LOCK.ACQUIRE k ann", "LOCK.ACQUIRE k ann WAIT 60000"] {
        assert!(client.run(upgrade).is_error("ERR"), "{upgrade}");
    }
    assert_eq!(hold(&mut far.client(), "k", "ann", "SHARED"), fence);
    client.releases("k", "bob");
    writer.assert_waiting();
    client.releases("k", "ann");
    writer.expect_grant();
}

fn a_waiter_with_another_limit_is_granted_when_the_holders_have_left(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut client = near.client();
    hold(&mut client, "k", "writer", "");
    let mut ann = near.enqueue("k", "ann", "LIMIT 2");
    let mut bob = far.enqueue("k", "bob", "LIMIT 3");
    client.releases("k", "writer");
    ann.expect_grant();
    assert_eq!(holders(&mut client, "k"), ["ann"]);
    client.releases("k", "ann");
    bob.expect_grant();
    assert_eq!(client.run("LOCK.INFO k").field("limit"), Reply::Int(3));
}

fn a_waiter_repeats_the_hold_that_its_owner_got_through_another_node(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    hold(&mut client, "k", "bob", "LIMIT 2");
    hold(&mut client, "k", "cat", "LIMIT 2");
    let [mut ann, mut dan] = ["ann", "dan"].map(|owner| fixture.node(1).enqueue("k", owner, "LIMIT 2"));
    let fence = client.run("LOCK.TRANSFER k bob ann").int();
    client.releases("k", "cat");
    assert_eq!(ann.expect_grant(), fence);
    assert!(dan.expect_grant() > fence);
}

fn deleting_the_key_ends_all_holds(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    let (held, wanted) = if fixture.supports(COUNTED_LOCKS) { ("LIMIT 1", "LIMIT 1") } else { ("SHARED", "") };
    let ann = hold(&mut client, "lock:1", "ann", held);
    let mut bob = fixture.node(1).enqueue("lock:1", "bob", wanted);
    client.run("DEL lock:1");
    assert!(bob.expect_grant() > ann);
    assert_eq!(holders(&mut client, "lock:1"), ["bob"]);
    assert_eq!(client.run("LOCK.EXTEND lock:1 ann 1000"), Reply::Int(0));
}

const TWO_LOCKS: &str = "[acl.limits.default]\nmax_locks = 2\nmax_ttl = '20s'";

fn a_users_limits_count_each_hold(fixture: &Fixture) {
    let mut client = fixture.client();
    for owner in ["ann", "bob", "ann"] {
        client.run(&format!("LOCK.ACQUIRE k {owner} SHARED TTL 20000")).int();
    }
    assert!(client.run("LOCK.ACQUIRE k cat SHARED TTL 20000").is_error("LIMIT"));
    client.releases("k", "ann");
    client.run("LOCK.ACQUIRE k cat SHARED TTL 20000").int();
}
