//! Deadlocks, `LOCK.GRAPH` and `LOCK.DEADLOCKS`.

use std::time::{Duration, Instant};

use lockgate_testkit::{Reply, eventually};

use super::shared::hold;
use crate::client::Client;
use crate::exclusions::DEADLOCK_THROUGH_REMOTE_WRITER;
use crate::fixture::Fixture;

cases! {
    a_two_owner_cycle_fails_one_call_and_grants_the_other.alone(),
    lock_graph_lists_the_wait_edges_of_all_nodes.alone(),
    a_deadlock_through_any_reader_is_found,
    a_deadlock_through_a_waiting_writer_is_found,
}

fn a_two_owner_cycle_fails_one_call_and_grants_the_other(fixture: &Fixture) {
    const CYCLE: &str = "ann -> orders:1 -> bob -> orders:2 -> ann";
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:2", "ann");
    bob.acquires("orders:1", "bob");
    bob.send_waiting_acquire("orders:2", "bob");
    fixture.await_waiters("orders:2", 1);
    let started_at = Instant::now();
    assert_eq!(
        ann.run("LOCK.ACQUIRE orders:1 ann WAIT 60000"),
        Reply::Error(format!("DEADLOCK {CYCLE}")),
        "the latest of equals"
    );
    assert!(started_at.elapsed() < Duration::from_secs(1), "found after {:?}", started_at.elapsed());
    // The victim keeps its locks and can release them.
    assert_eq!(fixture.holder("orders:2").as_deref(), Some("ann"));
    bob.assert_waiting();
    ann.releases("orders:2", "ann");
    bob.expect_grant();
    for line in ["LOCK.DEADLOCKS", "LOCK.DEADLOCKS COUNT 1"] {
        let found = bob.run(line);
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
    let (mut bob, mut cat) = (x.client(), y.client());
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

/// Asserts that exactly the last call of a cycle has been failed.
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
