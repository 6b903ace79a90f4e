//! Deadlocks, `LOCK.GRAPH` and `LOCK.DEADLOCKS`.

use lockgate_testkit::{Reply, command, eventually};

use super::shared::hold;
use crate::client::Client;
use crate::exclusions::{COUNTED_LOCKS, DEADLOCK_THROUGH_REMOTE_WRITER};
use crate::fixture::Fixture;

const WAIT_WHILE_HOLDING: &str =
    "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\nwait_while_holding = true\nyield = false\npriority = 'critical'";

cases! {
    a_two_owner_cycle_fails_one_call_and_grants_the_other.alone(),
    lock_graph_lists_the_wait_edges_of_all_nodes.alone(),
    a_deadlock_through_any_reader_is_found,
    a_deadlock_through_a_waiting_writer_is_found,
    a_ring_of_five_loses_one_call_and_no_more,
    a_native_call_is_in_no_deadlock_through_a_set_nx_on_its_connection,
    a_set_nx_in_a_cycle_is_the_victim_and_gets_nil.with_config(WAIT_WHILE_HOLDING),
    a_call_that_blocks_the_release_that_it_waits_for_fails,
    a_cycle_through_two_shared_connections_is_found,
    acquireall_is_a_victim_like_any_call_and_holds_nothing,
    a_waiter_behind_a_higher_one_is_not_deadlocked_until_that_one_holds_the_lock,
    waits_that_can_end_are_no_deadlock,
    detection_is_switched_on_and_each_policy_has_its_victim.alone().with_config("deadlock.mode = 'off'"),
}

fn a_two_owner_cycle_fails_one_call_and_grants_the_other(fixture: &Fixture) {
    const CYCLE: &str = "ann -> orders:1 -> bob -> orders:2 -> ann";
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:2", "ann");
    bob.acquires("orders:1", "bob");
    bob.send_waiting_acquire("orders:2", "bob");
    fixture.await_waiters("orders:2", 1);

    assert_eq!(
        ann.run("LOCK.ACQUIRE orders:1 ann WAIT 60000"),
        Reply::Error(format!("DEADLOCK {CYCLE}")),
        "the latest of equals"
    );

    // The victim keeps its locks and can release them.
    assert_eq!(fixture.holder("orders:2").as_deref(), Some("ann"));
    bob.assert_waiting();
    ann.releases("orders:2", "ann");
    bob.expect_grant();
    for (client, line) in [(&mut ann, "LOCK.DEADLOCKS"), (&mut bob, "LOCK.DEADLOCKS COUNT 1")] {
        let found = client.run(line);
        let [entry] = found.items() else { panic!("{found:?}") };
        assert_eq!(
            ["cycle", "victim", "policy"].map(|name| entry.field(name).text()),
            [CYCLE, "ann", "lowest_priority"]
        );
    }
    assert_eq!(ann.run("LOCK.STATS").field("deadlocks"), Reply::Int(1));
    // The same two owners can keep locking afterwards.
    bob.send_waiting_acquire("orders:3", "bob");
    bob.expect_grant();
    ann.send_waiting_acquire("orders:2", "ann");
    fixture.await_waiters("orders:2", 1);
    ann.assert_waiting();
}

fn lock_graph_lists_the_wait_edges_of_all_nodes(fixture: &Fixture) {
    let [x, y] = fixture.nodes();
    x.client().acquires("k1", "ann");
    fixture.direct_client().run("SET lock:1 someone PX 60000");
    let mut bob = x.client();
    let mut cat = y.client();
    bob.send_waiting_acquire("k1", "bob");
    fixture.await_waiters("k1", 1);
    cat.send_waiting_acquire("lock:1", "cat");
    fixture.await_waiters("lock:1", 1);
    for node in [x, y] {
        for mut client in [node.client(), node.client3()] {
            let edges = client.run("LOCK.GRAPH").items().to_vec();
            let reported = |edge: &Reply| ["waiter", "resource", "holder"].map(|name| edge.field(name).text());
            let expected = [["bob", "k1", "ann"], ["cat", "lock:1", "someone"]];
            let mut names: Vec<_> = edges.iter().map(reported).collect();
            names.sort();
            assert_eq!(names, expected);
            // Each node measures `waited` when it is asked, so two waits that began close together can come in either order.
            let waited: Vec<_> = edges.iter().map(|edge| edge.field("waited").int()).collect();
            assert!(waited[0] < 60_000 && waited[0] >= waited[1] && waited[1] >= 0, "{waited:?}");
        }
    }
    drop(bob);
    eventually("who has gone waits for nobody", || (x.client().run("LOCK.GRAPH").items().len() == 1).then_some(()));
    for (line, expected) in [
        ("LOCK.GRAPH x", "ERR wrong number of arguments for 'lock.graph' command"),
        ("LOCK.DEADLOCKS x", "ERR syntax error at 'x'"),
        ("LOCK.DEADLOCKS COUNT 0", "ERR COUNT must be"),
    ] {
        let reply = x.client().run(line);
        assert!(reply.is_error(expected), "{line}: {reply:?}");
    }
}

/// Asserts that the call has failed with a cycle that begins with `cycle`.
#[track_caller]
fn assert_victim(victim: &mut Client, cycle: &str) {
    let reply = victim.reply();
    assert!(reply.is_error(&format!("DEADLOCK {cycle}")), "{reply:?}");
}

fn a_deadlock_through_any_reader_is_found(fixture: &Fixture) {
    let mut client = fixture.client();
    for owner in ["idle", "ann", "idle-too"] {
        client.call(&["LOCK.ACQUIRE", "data", owner, "SHARED", "TTL", "600000"]);
    }
    hold(&mut client, "index", "bob", "");
    let mut ann = fixture.node(0).enqueue("index", "ann", "");
    let mut bob = fixture.client();
    bob.ask_line("LOCK.ACQUIRE data bob WAIT 600000");
    assert_victim(&mut bob, "bob -> data -> ann -> index -> bob");
    ann.assert_waiting();
}

fn a_deadlock_through_a_waiting_writer_is_found(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    hold(&mut client, "data", "ann", "SHARED");
    hold(&mut client, "index", "bob", "");
    let _writer =
        fixture.node(usize::from(fixture.supports(DEADLOCK_THROUGH_REMOTE_WRITER))).enqueue("data", "writer", "");
    let _ann = fixture.node(0).enqueue("index", "ann", "");
    client.ask_line("LOCK.ACQUIRE data bob SHARED WAIT 600000");
    assert_victim(&mut client, "bob -> data");
}

fn a_ring_of_five_loses_one_call_and_no_more(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    (0..5).for_each(|who| _ = hold(&mut client, &format!("k{who}"), &format!("o{who}"), ""));
    let mut ring =
        [0, 1, 2, 3].map(|who| fixture.node(who % 2).enqueue(&format!("k{}", who + 1), &format!("o{who}"), ""));
    client.ask_line("LOCK.ACQUIRE k0 o4 WAIT 600000 PRIORITY low");
    assert_victim(&mut client, "o4 -> k0 -> o0 -> k1 -> o1 -> k2 -> o2 -> k3 -> o3 -> k4 -> o4");
    for who in (1..5).rev() {
        client.releases(&format!("k{who}"), &format!("o{who}"));
        ring[who - 1].expect_grant();
    }
}

/// A pool gives the connection on which one thread took a library's lock to another thread. The first releases on any connection.
fn a_native_call_is_in_no_deadlock_through_a_set_nx_on_its_connection(fixture: &Fixture) {
    let [mut bob, mut cat, mut ann, mut other] = [(); 4].map(|()| fixture.client());
    assert_eq!(bob.run("SET lock:1 token NX PX 600000").text(), "OK");
    bob.send_waiting_acquire("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);

    hold(&mut ann, "orders:1", "ann", "");
    assert_eq!(cat.run("SET lock:2 token NX PX 600000").text(), "OK");
    cat.send_waiting_acquire("orders:1", "cat");
    fixture.await_waiters("orders:1", 1);
    ann.send_waiting_acquire("lock:2", "ann");
    fixture.await_waiters("lock:2", 1);

    await_search(fixture);
    for (key, waiter) in [("lock:1", &mut bob), ("lock:2", &mut ann)] {
        waiter.assert_waiting();
        assert_eq!(other.run(&format!("DEL {key}")), Reply::Int(1));
        waiter.expect_grant();
    }
    ann.releases("orders:1", "ann");
    cat.expect_grant();
}

fn a_set_nx_in_a_cycle_is_the_victim_and_gets_nil(fixture: &Fixture) {
    let [mut ann, mut bob] = [(); 2].map(|()| fixture.node(0).client());
    assert_eq!(ann.run("SET lock:1 v1 NX PX 600000").text(), "OK");
    assert_eq!(bob.run("SET lock:2 v2 NX PX 600000").text(), "OK");
    ann.ask_line("SET lock:2 w1 NX PX 600000");
    fixture.await_waiters("lock:2", 1);
    assert_eq!(bob.run("SET lock:1 w2 NX PX 600000"), Reply::Nil);
    assert_eq!(bob.run("DEL lock:2"), Reply::Int(1));
    assert_eq!(ann.reply().text(), "OK");

    // A `LOCK.ACQUIRE` is not the victim, although it has the lower priority and comes last.
    let mut cat = fixture.node(1).client();
    hold(&mut cat, "lock:3", "cat", "");
    assert_eq!(bob.run("SET lock:4 v4 NX PX 600000").text(), "OK");
    bob.ask_line("SET lock:3 w3 NX PX 600000");
    fixture.await_waiters("lock:3", 1);
    cat.ask_line("LOCK.ACQUIRE lock:4 cat WAIT 60000 PRIORITY low");
    assert_eq!(bob.reply(), Reply::Nil);
    cat.assert_waiting();
    let latest = bob.run("LOCK.DEADLOCKS COUNT 1").items()[0].clone();
    assert_eq!(latest.field("victim").text(), "w3");
    assert!(latest.field("cycle").text().starts_with("w3 -> lock:3 -> cat -> lock:4 -> v4 -> connection "));

    // The release that this call waits for is pipelined behind it.
    let mut shared = fixture.node(0).client();
    hold(&mut shared, "lock:5", "dan", "");
    shared.ask_lines(&["SET lock:5 v5 NX PX 1000", "LOCK.RELEASE lock:5 dan"]);
    assert_eq!([shared.reply(), shared.reply()], [Reply::Nil, Reply::Int(1)]);
}

fn a_call_that_blocks_the_release_that_it_waits_for_fails(fixture: &Fixture) {
    let mut shared = fixture.client();
    hold(&mut shared, "k", "ann", "");
    shared.ask_lines(&["LOCK.ACQUIRE k bob WAIT 60000", "LOCK.RELEASE k ann"]);
    assert_victim(&mut shared, "bob -> k -> ann -> connection ");
    assert_eq!(shared.reply(), Reply::Int(1));

    // The release may also arrive later, in several packets, and behind other commands.
    hold(&mut shared, "m", "ann", "");
    shared.send_waiting_acquire("m", "bob");
    fixture.await_waiters("m", 1);
    let [key, owner] = ["m", "ann"].map(|name| format!("{name}{}", fixture.namespace.suffix));
    let release = [b"PING\r\n".to_vec(), command(&["LOCK.RELEASEALL", "1", &key, &owner])].concat();
    let (start, end) = release.split_at(release.len() - 4);
    shared.wire().send(start);
    shared.assert_waiting();
    shared.wire().send(end);
    assert_victim(&mut shared, "bob -> m -> ann -> connection ");
    assert_eq!([shared.reply(), shared.reply()], [Reply::Simple("PONG".into()), Reply::Int(1)]);
}

fn a_cycle_through_two_shared_connections_is_found(fixture: &Fixture) {
    let [mut one, mut two] = fixture.nodes().map(|node| node.client());
    hold(&mut one, "k1", "ann", "");
    hold(&mut two, "k2", "cat", "");
    one.ask_lines(&["LOCK.ACQUIRE k2 bob WAIT 60000", "LOCK.RELEASE k1 ann"]);
    two.ask_lines(&["LOCK.ACQUIRE k1 dan WAIT 60000 PRIORITY low", "LOCK.RELEASE k2 cat"]);
    let line = two.reply().text();
    assert!(line.starts_with("DEADLOCK dan -> k1 -> ann -> connection ") && line.ends_with(" of n1 -> dan"), "{line}");
    assert_eq!(two.reply(), Reply::Int(1));
    one.expect_grant();
    assert_eq!(one.reply(), Reply::Int(1));
}

fn acquireall_is_a_victim_like_any_call_and_holds_nothing(fixture: &Fixture) {
    let mut ann = fixture.node(0).client();
    hold(&mut ann, "k1", "ann", "");
    hold(&mut ann, "k2", "bob", "");
    let mut bob = fixture.node(1).enqueue("k1", "bob", "");
    ann.ask_line("LOCK.ACQUIREALL 2 k3 k2 ann TTL 600000 WAIT 60000 PRIORITY low");
    assert_victim(&mut ann, "ann -> k2 -> bob -> k1 -> ann");
    fixture.await_free("k3");
    ann.releases("k1", "ann");
    bob.expect_grant();
}

/// Causes a deadlock of other owners on each node, and waits until it is broken. The search has then also seen all earlier waits.
fn await_search(fixture: &Fixture) {
    for (number, node) in fixture.nodes().into_iter().enumerate() {
        let mut client = node.client();
        let key = format!("probe:{number}");
        hold(&mut client, &key, "probe-holder", "");
        client.ask_lines(&[
            &format!("LOCK.ACQUIRE {key} probe-waiter WAIT 60000"),
            &format!("LOCK.RELEASE {key} probe-holder"),
        ]);
        assert_victim(&mut client, "probe-waiter");
        assert_eq!(client.reply(), Reply::Int(1));
    }
}

fn a_waiter_behind_a_higher_one_is_not_deadlocked_until_that_one_holds_the_lock(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut client = near.client();
    hold(&mut client, "k1", "holder", "");
    hold(&mut client, "k2", "ann", "");
    let mut cat = ["k1", "k2"].map(|key| far.enqueue(key, "cat", "PRIORITY high"));
    let mut ann = near.enqueue("k1", "ann", "");
    await_search(fixture);
    ann.assert_waiting();
    client.releases("k1", "holder");
    cat[0].expect_grant();
    assert_victim(&mut ann, "ann -> k1 -> cat -> k2 -> ann");
    client.releases("k2", "ann");
    cat[1].expect_grant();
}

fn waits_that_can_end_are_no_deadlock(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut client = near.client();
    let mut waiters = Vec::new();

    // An owner waits on two connections, and another waits for it.
    for (key, owner) in [("a1", "ann"), ("b1", "bob"), ("b2", "bob")] {
        hold(&mut client, key, owner, "");
    }
    waiters.extend([near.enqueue("b1", "ann", ""), far.enqueue("b2", "ann", ""), far.enqueue("a1", "cat", "")]);

    // The releases behind a call are of another key, or of an owner that does not hold it.
    let mut shared = near.client();
    hold(&mut shared, "d1", "dan", "");
    hold(&mut shared, "d2", "dan", "");
    shared.ask_lines(&["LOCK.ACQUIRE d1 eve WAIT 600000", "LOCK.RELEASE d2 dan", "LOCK.RELEASE d1 nobody"]);
    near.await_queued("d1", "eve");
    waiters.push(shared);

    // A hold of the cycle has been replaced behind the nodes' back.
    hold(&mut client, "f1", "fay", "");
    hold(&mut client, "g1", "gus", "");
    waiters.push(near.enqueue("g1", "fay", ""));
    fixture.direct_client().run("SET f1 stranger PX 600000");
    waiters.push(near.enqueue("f1", "gus", ""));

    // Only a freeze keeps a reader out.
    hold(&mut client, "data", "hal", "SHARED");
    hold(&mut client, "i1", "ida", "");
    assert_eq!(client.run("LOCK.FREEZE data why").text(), "OK");
    waiters.extend([near.enqueue("i1", "hal", ""), near.enqueue("data", "ida", "SHARED")]);

    // Another holder can free a permit.
    if fixture.supports(COUNTED_LOCKS) {
        for (key, owner, mode) in [("jobs", "jon", "LIMIT 2"), ("jobs", "kim", "LIMIT 2"), ("l1", "lea", "")] {
            hold(&mut client, key, owner, mode);
        }
        waiters.extend([near.enqueue("l1", "jon", ""), far.enqueue("jobs", "lea", "LIMIT 2")]);
    }
    await_search(fixture);
    waiters.iter_mut().for_each(Client::assert_waiting);
    client.run("LOCK.THAW data");
    waiters[7].expect_grant();
}

fn detection_is_switched_on_and_each_policy_has_its_victim(fixture: &Fixture) {
    let mut clients = fixture.nodes().map(|node| node.client());
    hold(&mut clients[0], "k", "ann", "");
    clients[0].ask_lines(&["LOCK.ACQUIRE k bob WAIT 600", "LOCK.RELEASE k ann"]);
    assert_eq!(clients[1].run("LOCK.GRAPH").items(), []);
    assert_eq!([clients[0].reply(), clients[0].reply()], [Reply::Nil, Reply::Int(1)]);

    // Ann acquires first and holds three locks, and bob waits first. The default policy would choose the other owner each time.
    for (policy, victim, bobs_node) in [
        ("youngest", "bob", 1),
        ("fewest_locks", "bob", 1),
        ("requester", "ann", 0),
        ("prevent", "ann", 0),
        ("prevent", "ann", 1),
    ] {
        let setting =
            if policy == "prevent" { "mode prevent".into() } else { format!("mode detect deadlock.victim {policy}") };
        for client in &mut clients {
            assert_eq!(client.run(&format!("LOCK.CONFIG SET deadlock.{setting}")).text(), "OK");
        }
        for key in ["a1", "a2", "a3"] {
            hold(&mut clients[0], key, "ann", "");
        }
        eventually("a later hold has a later time", || (fixture.lease_ms("a1") < 599_990).then_some(()));
        hold(&mut clients[bobs_node], "b1", "bob", "");
        let level = |owner| if owner == victim { "PRIORITY high" } else { "" };
        let mut bob = fixture.node(bobs_node).enqueue("a1", "bob", level("bob"));
        let mut ann = fixture.node(0).client();
        ann.ask_line(&format!("LOCK.ACQUIRE b1 ann WAIT 60000 {}", level("ann")));
        let (failed, granted, key) =
            if victim == "ann" { (&mut ann, &mut bob, "a1") } else { (&mut bob, &mut ann, "b1") };
        assert_victim(failed, victim);
        let latest = failed.run("LOCK.DEADLOCKS COUNT 1").items()[0].clone();
        assert_eq!(["victim", "policy"].map(|name| latest.field(name).text()), [victim, policy]);
        failed.releases(key, victim);
        granted.expect_grant();
        for owner in ["ann", "bob"] {
            clients[0].run(&format!("LOCK.RELEASEALL 4 a1 a2 a3 b1 {owner}"));
        }
    }
}
