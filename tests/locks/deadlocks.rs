//! Deadlock detection: every cycle is found and broken by failing exactly one call, and there are no false positives.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, Wire, eventually, poll_until};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// A fast heartbeat, and a node timeout that is long enough for a busy machine.
const FAST_HEARTBEATS: &str = "[nodes]\nheartbeat = \"100ms\"\ntimeout = \"3s\"\n";
/// The deadline for breaking a deadlock. Lockgate promises one second, but the test machine may be busy.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to watch for false positives. It covers several detection rounds.
const QUIET_PERIOD: Duration = Duration::from_millis(900);

fn lockgate(server: &RedisServer, name: &str, more: &str) -> Lockgate {
    Lockgate::for_server_with(server, &format!("{FAST_HEARTBEATS}id = \"{name}\"\n{more}"))
}

/// Starts `N` nodes on one server, and waits until they have discovered one another.
fn nodes<const N: usize>(server: &RedisServer, more: &str) -> [Lockgate; N] {
    let nodes = std::array::from_fn(|number| lockgate(server, &format!("n{number}"), more));
    await_discovery(&nodes);
    nodes
}

#[track_caller]
fn await_discovery(nodes: &[Lockgate]) {
    for node in nodes {
        let mut observer = node.wire();
        eventually("the nodes know one another", || {
            (observer.run("LOCK.NODES").items().len() == nodes.len()).then_some(())
        });
    }
}

/// Returns a new client that holds `keys` as `owner`.
#[track_caller]
fn client_holding(on: &Lockgate, owner: &str, keys: &[&str]) -> Wire {
    let mut client = on.wire();
    for key in keys {
        client.acquires(key, owner);
    }
    client
}

/// Waits until `key` has exactly `count` waiters.
#[track_caller]
fn await_waiters(on: &Lockgate, key: &str, count: i64) {
    let mut observer = on.wire();
    eventually(&format!("{count} waiters for '{key}'"), || {
        (observer.run(&format!("LOCK.INFO {key}")).field("waiters") == Reply::Int(count)).then_some(())
    });
}

/// Returns the reply to a waiting call, if it has arrived.
fn try_reply(client: &mut Wire) -> Option<Reply> {
    client.try_frame(Duration::from_millis(1)).ok().map(|frame| Reply::parse(&frame))
}

/// Waits for the first of `clients` to get a reply, and returns its index and the reply.
#[track_caller]
fn await_first_reply(clients: &mut [&mut Wire]) -> (usize, String) {
    let reported = poll_until(DETECTION_TIMEOUT, || {
        clients.iter_mut().enumerate().find_map(|(number, client)| Some((number, try_reply(client)?)))
    });
    let (number, reply) = reported.expect("the deadlock was not broken");
    (number, reply_text(&reply))
}

fn reply_text(reply: &Reply) -> String {
    match reply {
        Reply::Error(line) => line.clone(),
        Reply::Nil => "nil".into(),
        other => format!("{other:?}"),
    }
}

fn history(on: &Lockgate, count: &str) -> Vec<(String, String, String)> {
    let entries = on.wire().run(&format!("LOCK.DEADLOCKS{count}")).items().to_vec();
    let text = |entry: &Reply, name: &str| entry.field(name).text();
    entries.iter().map(|entry| (text(entry, "cycle"), text(entry, "victim"), text(entry, "policy"))).collect()
}

/// Asserts that no client gets a reply and no deadlock is reported for a while.
#[track_caller]
fn assert_no_deadlock(on: &Lockgate, clients: &mut [&mut Wire]) {
    let end = Instant::now() + QUIET_PERIOD;
    while Instant::now() < end {
        for (number, client) in clients.iter_mut().enumerate() {
            assert!(try_reply(client).is_none(), "client {number} waits no longer");
        }
    }
    assert_eq!(history(on, ""), []);
}

#[test]
fn five_parties_in_a_ring_lose_one_call_and_no_more() {
    let fixture = Fixture::new();
    let mut ring: Vec<Wire> =
        (0..5).map(|who| client_holding(&fixture.lockgate, &format!("o{who}"), &[&format!("k{who}")])).collect();
    for (who, client) in ring.iter_mut().enumerate() {
        client.send_waiting_acquire(&format!("k{}", (who + 1) % 5), &format!("o{who}"));
        fixture.await_waiters(&format!("k{}", (who + 1) % 5), 1);
    }
    let (victim, line) = await_first_reply(&mut ring.iter_mut().collect::<Vec<_>>());
    assert_eq!((victim, line.as_str()), (4, "DEADLOCK o4 -> k0 -> o0 -> k1 -> o1 -> k2 -> o2 -> k3 -> o3 -> k4 -> o4"));
    // The others are granted in turn as each one releases.
    ring[4].releases("k4", "o4");
    for who in (0..4).rev() {
        ring[who].expect_grant();
        ring[who].releases(&format!("k{who}"), &format!("o{who}"));
    }
    assert_eq!(history(&fixture.lockgate, "").len(), 1);
}

#[test]
fn a_cycle_over_two_nodes_is_found_within_a_second() {
    let server = RedisServer::start();
    let [x, y] = nodes(&server, "");
    for round in 0..5 {
        let (k1, k2) = (format!("k1-{round}"), format!("k2-{round}"));
        let (mut a, mut b) = (client_holding(&x, "a", &[&k1]), client_holding(&y, "b", &[&k2]));
        a.send_waiting_acquire(&k2, "a");
        await_waiters(&y, &k2, 1);
        let started_at = Instant::now();
        b.send_waiting_acquire(&k1, "b");
        let (victim, line) = await_first_reply(&mut [&mut a, &mut b]);
        let took = started_at.elapsed();
        println!("found over two nodes after {took:?}");
        assert!(took < Duration::from_secs(1), "found after {took:?}");
        assert_eq!((victim, line), (1, format!("DEADLOCK b -> {k1} -> a -> {k2} -> b")));
        b.releases(&k2, "b");
        a.expect_grant();
        assert_eq!(history(&x, "").len(), round + 1, "each node tells what any of them has found");
        assert_eq!(history(&x, ""), history(&y, ""));
    }
}

#[test]
fn owners_who_have_gone_to_other_nodes_are_found_and_so_are_those_from_before_a_restart() {
    let server = RedisServer::start();
    let mut before = lockgate(&server, "before", "");
    drop((client_holding(&before, "a", &["k1"]), client_holding(&before, "b", &["k2"])));
    before.kill();
    drop(before);
    let [x, y] = nodes(&server, "");
    let (mut a, mut b) = (x.wire(), y.wire());
    a.send_waiting_acquire("k2", "a");
    await_waiters(&y, "k2", 1);
    b.send_waiting_acquire("k1", "b");
    let (victim, line) = await_first_reply(&mut [&mut a, &mut b]);
    assert_eq!((victim, line.as_str()), (1, "DEADLOCK b -> k1 -> a -> k2 -> b"));
}

#[test]
fn a_node_that_has_just_died_keeps_nobody_from_finding_a_cycle() {
    let server = RedisServer::start();
    let [x, y, mut z] = nodes(&server, "");
    let (mut a, mut b) = (client_holding(&x, "a", &["k1"]), client_holding(&y, "b", &["k2"]));
    z.kill();
    a.send_waiting_acquire("k2", "a");
    b.send_waiting_acquire("k1", "b");
    let started_at = Instant::now();
    let (_, line) = await_first_reply(&mut [&mut a, &mut b]);
    println!("found beside a dead node after {:?}", started_at.elapsed());
    assert!(started_at.elapsed() < Duration::from_millis(1500), "found after {:?}", started_at.elapsed());
    assert!(line.starts_with("DEADLOCK "), "{line}");
}

#[test]
fn a_ring_over_three_nodes_loses_one_call() {
    let server = RedisServer::start();
    let nodes: [Lockgate; 3] = nodes(&server, "");
    let mut ring: Vec<Wire> =
        (0..6).map(|who| client_holding(&nodes[who % 3], &format!("o{who}"), &[&format!("k{who}")])).collect();
    for (who, client) in ring.iter_mut().enumerate() {
        client.send_waiting_acquire(&format!("k{}", (who + 1) % 6), &format!("o{who}"));
        await_waiters(&nodes[0], &format!("k{}", (who + 1) % 6), 1);
    }
    let started_at = Instant::now();
    let (victim, line) = await_first_reply(&mut ring.iter_mut().collect::<Vec<_>>());
    assert!(started_at.elapsed() < Duration::from_secs(1), "found after {:?}", started_at.elapsed());
    assert_eq!(victim, 5);
    assert!(line.starts_with("DEADLOCK o5 -> k0 -> o0 -> k1 -> o1") && line.ends_with("-> k5 -> o5"), "{line}");
    ring[5].releases("k5", "o5");
    for who in (0..5).rev() {
        ring[who].expect_grant();
        ring[who].releases(&format!("k{who}"), &format!("o{who}"));
    }
    assert_eq!(history(&nodes[1], "").len(), 1);
}

#[test]
fn a_connection_that_took_a_lock_by_set_nx_and_waits_as_an_owner_is_found() {
    let fixture = Fixture::new();
    let (mut a, mut x) = (client_holding(&fixture.lockgate, "a", &["orders:1"]), fixture.client());
    assert_eq!(x.run("SET lock:1 v1 NX PX 60000"), Reply::Simple("OK".into()));
    x.send_waiting_acquire("orders:1", "b");
    fixture.await_waiters("orders:1", 1);
    a.send_waiting_acquire("lock:1", "a");
    let (victim, line) = await_first_reply(&mut [&mut a, &mut x]);
    assert_eq!(victim, 0);
    let is_it =
        line.starts_with("DEADLOCK a -> lock:1 -> v1 -> connection ") && line.ends_with(" -> b -> orders:1 -> a");
    assert!(is_it, "{line}");
    x.assert_waiting();
    a.releases("orders:1", "a");
    x.expect_grant();
}

#[test]
fn a_set_nx_in_a_cycle_gets_nil_early() {
    let rule =
        "[[lock_keys]]\nmatch = \"lock:*\"\nwait = \"60s\"\nwait_while_holding = true\npriority = \"critical\"\n";
    let fixture = Fixture::with_config(rule);
    // A cycle of two connections that only use `SET NX`.
    let (mut x, mut y) = (fixture.client(), fixture.client());
    assert_eq!(x.run("SET lock:1 v1 NX PX 60000"), Reply::Simple("OK".into()));
    assert_eq!(y.run("SET lock:2 v2 NX PX 60000"), Reply::Simple("OK".into()));
    x.ask_line("SET lock:2 w1 NX PX 60000");
    fixture.await_waiters("lock:2", 1);
    y.ask_line("SET lock:1 w2 NX PX 60000");
    assert_eq!(await_first_reply(&mut [&mut x, &mut y]), (1, "nil".into()));
    x.assert_waiting();
    assert_eq!(y.run("DEL lock:2"), Reply::Int(1));
    assert_eq!(x.reply(), Reply::Simple("OK".into()));
    // In a cycle with a `LOCK.ACQUIRE`, the `SET NX` is the victim regardless of priority.
    let mut a = client_holding(&fixture.lockgate, "a", &["orders:1", "lock:3"]);
    assert_eq!(y.run("SET lock:4 v4 NX PX 60000"), Reply::Simple("OK".into()));
    y.ask_line("SET lock:3 w3 NX PX 60000");
    fixture.await_waiters("lock:3", 1);
    a.ask_line("LOCK.ACQUIRE lock:4 a WAIT 60000 PRIORITY low");
    assert_eq!(await_first_reply(&mut [&mut a, &mut y]), (1, "nil".into()));
    a.assert_waiting();
    let found = history(&fixture.lockgate, " COUNT 1");
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].1, "w3");
    assert!(found[0].0.starts_with("w3 -> lock:3 -> a -> lock:4 -> v4 -> connection "), "{found:?}");
}

#[test]
fn calls_of_two_owners_on_one_connection_do_not_wait_for_ever() {
    let fixture = Fixture::new();
    let mut shared = fixture.client();
    shared.acquires("k", "a");
    // b's call is pipelined ahead of the release that it waits for.
    shared.send_waiting_acquire("k", "b");
    shared.ask_line("LOCK.RELEASE k a");
    let line = reply_text(&shared.reply());
    assert!(line.starts_with("DEADLOCK b -> k -> a -> connection ") && line.ends_with(" -> b"), "{line}");
    assert_eq!(shared.reply(), Reply::Int(1), "and now the release has run");
    // The release may also arrive later, in several packets, and behind other commands.
    shared.acquires("k", "a");
    shared.send_waiting_acquire("k", "b");
    fixture.await_waiters("k", 1);
    shared.send(b"PING\r\n*4\r\n$15\r\nLOCK.RELEASEALL\r\n$1\r\n1\r\n$1\r\nk\r\n");
    shared.assert_waiting();
    shared.send(b"$1\r\na\r\n");
    assert!(reply_text(&shared.reply()).starts_with("DEADLOCK b -> k -> a"));
    assert_eq!((shared.reply(), shared.reply()), (Reply::Simple("PONG".into()), Reply::Int(1)));
    // A waiting `SET NX` gets nil instead of an error.
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = \"lock:*\"\nwait = \"60s\"\nyield = false\n");
    let mut shared = fixture.client();
    shared.acquires("lock:k", "a");
    shared.ask_line("SET lock:k v NX PX 1000");
    shared.ask_line("LOCK.RELEASE lock:k a");
    assert_eq!((shared.reply(), shared.reply()), (Reply::Nil, Reply::Int(1)));
}

#[test]
fn unrelated_releases_form_no_cycle() {
    let fixture = Fixture::new();
    let (mut shared, mut other) = (fixture.client(), fixture.client());
    for key in ["k", "m"] {
        shared.acquires(key, "a");
    }
    shared.send_waiting_acquire("k", "b");
    shared.ask_line("LOCK.RELEASE m a");
    shared.ask_line("LOCK.RELEASE k c");
    assert_no_deadlock(&fixture.lockgate, &mut [&mut shared]);
    other.releases("k", "a");
    shared.expect_grant();
    assert_eq!((shared.reply(), shared.reply()), (Reply::Int(1), Reply::Int(0)));
}

#[test]
fn through_connections_that_several_owners_share_a_longer_cycle_is_found() {
    let server = RedisServer::start();
    let [x, y] = nodes(&server, "");
    let (mut one, mut two) = (x.wire(), y.wire());
    one.acquires("k1", "a");
    two.acquires("k2", "c");
    // a's release is pipelined behind b, which waits for c. c's release is pipelined behind d, which waits for a.
    one.send_waiting_acquire("k2", "b");
    one.ask_line("LOCK.RELEASE k1 a");
    await_waiters(&y, "k2", 1);
    two.send_waiting_acquire("k1", "d");
    two.ask_line("LOCK.RELEASE k2 c");
    // The other call is granted once the release behind the victim has run.
    let line = reply_text(&two.reply());
    assert!(line.starts_with("DEADLOCK d -> k1 -> a -> connection ") && line.ends_with(" of n1 -> d"), "{line}");
    assert_eq!(two.reply(), Reply::Int(1));
    one.expect_grant();
    assert_eq!(one.reply(), Reply::Int(1));
}

#[test]
fn acquireall_waits_as_any_other_call_and_holds_nothing_meanwhile() {
    let fixture = Fixture::new();
    let (mut a, mut b) =
        (client_holding(&fixture.lockgate, "a", &["k1"]), client_holding(&fixture.lockgate, "b", &["k2"]));
    b.send_waiting_acquire("k1", "b");
    fixture.await_waiters("k1", 1);
    a.ask_line("LOCK.ACQUIREALL 2 k3 k2 a WAIT 60000");
    let (victim, line) = await_first_reply(&mut [&mut a, &mut b]);
    assert_eq!((victim, line.as_str()), (0, "DEADLOCK a -> k2 -> b -> k1 -> a"));
    assert_eq!(fixture.holder("k3"), None);
    a.releases("k1", "a");
    b.expect_grant();
    // `LOCK.ACQUIREALL` calls never deadlock with each other, whatever their key order.
    let (mut c, mut d) = (fixture.client(), fixture.client());
    for _ in 0..20 {
        c.ask_line("LOCK.ACQUIREALL 3 m1 m2 m3 c WAIT 60000");
        d.ask_line("LOCK.ACQUIREALL 3 m3 m2 m1 d WAIT 60000");
        let mut open = vec![(&mut c, "c"), (&mut d, "d")];
        while !open.is_empty() {
            open.retain_mut(|(client, owner)| {
                let Some(reply) = try_reply(client) else { return true };
                assert_eq!(reply.items().len(), 3, "{reply:?}");
                assert_eq!(client.run(&format!("LOCK.RELEASEALL 3 m1 m2 m3 {owner}")), Reply::Int(3));
                false
            });
        }
    }
    assert_eq!(history(&fixture.lockgate, "").len(), 1);
}

#[test]
fn a_waiter_behind_a_higher_one_is_not_deadlocked_until_that_one_holds_the_lock() {
    let fixture = Fixture::new();
    let on = &fixture.lockgate;
    let (mut h, mut a) = (client_holding(on, "h", &["k"]), client_holding(on, "a", &["k2"]));
    let (mut c, mut c_too) = (fixture.client(), fixture.client());
    c.ask_line("LOCK.PRIORITY k c high WAIT 60000");
    fixture.await_waiters("k", 1);
    a.send_waiting_acquire("k", "a");
    fixture.await_waiters("k", 2);
    c_too.ask_line("LOCK.PRIORITY k2 c high WAIT 60000");
    // a is queued behind c, and c waits for a. This is no deadlock yet, because h holds the lock and a could still get it first.
    assert_no_deadlock(on, &mut [&mut a, &mut c, &mut c_too]);
    h.releases("k", "h");
    c.expect_grant();
    let (victim, line) = await_first_reply(&mut [&mut a, &mut c_too]);
    assert_eq!((victim, line.as_str()), (0, "DEADLOCK a -> k -> c -> k2 -> a"), "the lowest");
    a.releases("k2", "a");
    c_too.expect_grant();
}

/// Creates a deadlock of two owners and returns its victim under `policy`. a acquired first and holds three locks, b started waiting first,
/// and the owner `low` has the lower priority.
fn victim_of(policy: &str, low: &str) -> (String, String) {
    let server = RedisServer::start();
    let [x, y] = nodes(&server, &format!("[deadlock]\nvictim = \"{policy}\"\n"));
    let mut a = client_holding(&x, "a", &["k1", "a2", "a3"]);
    // Acquisition times have millisecond resolution.
    std::thread::sleep(Duration::from_millis(5));
    let mut b = client_holding(&y, "b", &["k2"]);
    let level = |owner: &str| if owner == low { "low" } else { "normal" };
    b.ask_line(&format!("LOCK.ACQUIRE k1 b WAIT 60000 PRIORITY {}", level("b")));
    await_waiters(&x, "k1", 1);
    a.ask_line(&format!("LOCK.ACQUIRE k2 a WAIT 60000 PRIORITY {}", level("a")));
    let (victim, _) = await_first_reply(&mut [&mut a, &mut b]);
    let found = eventually("it is told of", || history(&x, "").into_iter().next());
    assert_eq!(found.1, ["a", "b"][victim]);
    (found.1, found.2)
}

#[test]
fn each_policy_has_its_victim() {
    for (policy, low, victim) in [
        ("lowest_priority", "b", "b"),
        ("lowest_priority", "a", "a"),
        ("youngest", "a", "b"),
        ("fewest_locks", "a", "b"),
        ("requester", "b", "a"),
    ] {
        assert_eq!(victim_of(policy, low), (victim.into(), policy.into()), "{policy}, {low} waits at the lowest level");
    }
}

/// A suspended node is queried until it answers. Without its lock counts, the wrong owner would be the victim.
#[test]
fn fewest_locks_are_counted_over_all_nodes_or_not_yet() {
    let server = RedisServer::start();
    let more = "[deadlock]\nvictim = \"fewest_locks\"\n";
    let [x, y, z] = ["x", "y", "z"].map(|name| {
        let beats = "[nodes]\nheartbeat = \"100ms\"\ntimeout = \"60s\"\n";
        Lockgate::for_server_with(&server, &format!("{beats}id = \"{name}\"\n{more}"))
    });
    let all = [x, y, z];
    await_discovery(&all);
    let [x, y, z] = &all;
    let (mut a, mut b) = (client_holding(x, "a", &["k1"]), client_holding(y, "b", &["k2"]));
    let _more_of_his = client_holding(z, "a", &["a2", "a3"]);
    lockgate_testkit::tools::signal(z.pid(), Signal::SIGSTOP);
    b.ask_line("LOCK.ACQUIRE k1 b WAIT 60000");
    await_waiters(x, "k1", 1);
    a.ask_line("LOCK.ACQUIRE k2 a WAIT 60000 PRIORITY low");
    assert_no_deadlock(x, &mut [&mut a, &mut b]);
    lockgate_testkit::tools::signal(z.pid(), Signal::SIGCONT);
    assert_eq!(await_first_reply(&mut [&mut a, &mut b]).0, 1, "b holds one lock, and a three");
}

#[test]
fn prevention_refuses_the_call_that_would_close_a_cycle() {
    let server = RedisServer::start();
    let [x, y] = nodes(&server, "[deadlock]\nmode = \"prevent\"\n");
    for (one, other) in [(&x, &x), (&x, &y)] {
        let (mut a, mut b) = (client_holding(one, "a", &["k1"]), client_holding(other, "b", &["k2"]));
        a.ask_line("LOCK.ACQUIRE k2 a WAIT 60000 PRIORITY low");
        await_waiters(one, "k2", 1);
        b.ask_line("LOCK.ACQUIRE k1 b WAIT 60000 PRIORITY critical");
        let (victim, line) = await_first_reply(&mut [&mut a, &mut b]);
        assert_eq!((victim, line.as_str()), (1, "DEADLOCK b -> k1 -> a -> k2 -> b"));
        let found = eventually("it is told of", || history(one, " COUNT 1").into_iter().next());
        assert_eq!(found.2, "prevent");
        b.releases("k2", "b");
        a.expect_grant();
        a.releases("k1", "a");
        a.releases("k2", "a");
    }
}

#[test]
fn switched_off_a_deadlock_is_left_to_its_timeouts() {
    let fixture = Fixture::with_config("[deadlock]\nmode = \"off\"\n");
    let (mut a, mut b) =
        (client_holding(&fixture.lockgate, "a", &["k1"]), client_holding(&fixture.lockgate, "b", &["k2"]));
    a.send_waiting_acquire("k2", "a");
    b.send_waiting_acquire("k1", "b");
    assert_no_deadlock(&fixture.lockgate, &mut [&mut a, &mut b]);
    assert_eq!(fixture.client().run("LOCK.GRAPH").items().len(), 0);
}

#[test]
fn detection_that_started_as_off_can_be_switched_on() {
    let fixture = Fixture::with_config("[deadlock]\nmode = \"off\"\n");
    assert_eq!(fixture.client().run("LOCK.CONFIG SET deadlock.mode detect").text(), "OK");
    let (mut a, mut b) =
        (client_holding(&fixture.lockgate, "a", &["k1"]), client_holding(&fixture.lockgate, "b", &["k2"]));
    a.send_waiting_acquire("k2", "a");
    b.send_waiting_acquire("k1", "b");
    let (_, reply) = await_first_reply(&mut [&mut a, &mut b]);
    assert!(reply.contains("DEADLOCK"), "{reply}");
}

#[test]
fn an_owner_with_several_connections_does_not_deadlock_with_itself() {
    let server = RedisServer::start();
    let [x, y] = nodes(&server, "");
    let (mut one, mut two) = (client_holding(&x, "a", &["k1"]), client_holding(&y, "a", &["k2"]));
    // Each connection requests the lock that the same owner holds on the other one, which succeeds at once.
    assert!(one.run("LOCK.ACQUIRE k2 a WAIT 60000").int() > 0);
    assert!(two.run("LOCK.ACQUIRE k1 a WAIT 60000").int() > 0);
    // The owner waits on two connections, and another owner waits for it.
    let _b = client_holding(&x, "b", &["k3", "k4"]);
    let mut c = y.wire();
    one.send_waiting_acquire("k3", "a");
    two.send_waiting_acquire("k4", "a");
    c.send_waiting_acquire("k1", "c");
    assert_no_deadlock(&x, &mut [&mut one, &mut two, &mut c]);
}

#[test]
fn waits_that_end_in_time_are_no_deadlock() {
    let fixture = Fixture::new();
    let on = &fixture.lockgate;
    // These waits time out before the detector can have seen the cycle twice.
    let (mut a, mut b) = (client_holding(on, "a", &["k1"]), client_holding(on, "b", &["k2"]));
    for _ in 0..20 {
        a.ask_line("LOCK.ACQUIRE k2 a WAIT 25");
        b.ask_line("LOCK.ACQUIRE k1 b WAIT 25");
        assert_eq!((a.reply(), b.reply()), (Reply::Nil, Reply::Nil));
    }
    // These owners release on another connection right after they start waiting.
    for _ in 0..20 {
        let mut free = fixture.client();
        a.send_waiting_acquire("k2", "a");
        b.send_waiting_acquire("k1", "b");
        free.releases("k1", "a");
        b.expect_grant();
        free.releases("k2", "b");
        a.expect_grant();
        assert_eq!(free.run("LOCK.RELEASEALL 2 k1 k2 a"), Reply::Int(1));
        assert_eq!(free.run("LOCK.RELEASEALL 2 k1 k2 b"), Reply::Int(1));
        a.acquires("k1", "a");
        b.acquires("k2", "b");
    }
    assert_eq!(history(on, ""), []);
}

#[test]
fn a_cycle_that_dissolves_before_it_was_seen_twice_costs_nobody_his_call() {
    /// The detector never confirms a cycle in less than this time.
    const DISSOLVED_WITHIN: Duration = Duration::from_millis(30);
    let fixture = Fixture::new();
    let mut counted = 0;
    for round in 0..200 {
        let name = |arg: &str| format!("{arg}-{round}");
        let (k1, k2, ann, bob) = (name("k1"), name("k2"), name("a"), name("b"));
        let mut a = client_holding(&fixture.lockgate, &ann, &[&k1]);
        let (mut b, mut free) = (client_holding(&fixture.lockgate, &bob, &[&k2]), fixture.client());
        a.send_waiting_acquire(&k2, &ann);
        fixture.await_waiters(&k2, 1);
        let started_at = Instant::now();
        // b would be the victim, but releases the lock that a waits for on another connection.
        b.send_waiting_acquire(&k1, &bob);
        if round % 2 == 0 {
            fixture.await_waiters(&k1, 1);
        }
        free.releases(&k2, &bob);
        if started_at.elapsed() > DISSOLVED_WITHIN {
            // The machine stalled, so the cycle may have lasted long enough to count.
            continue;
        }
        a.expect_grant();
        if let Ok(frame) = b.try_frame(Duration::from_millis(80)) {
            panic!("round {round}: {:?}", Reply::parse(&frame));
        }
        a.releases(&k1, &ann);
        b.expect_grant();
        counted += 1;
        if counted == 20 {
            break;
        }
    }
    assert!(counted > 0, "the machine stands still");
}

#[test]
fn a_hold_replaced_upstream_causes_no_false_deadlock() {
    let fixture = Fixture::new();
    let (mut a, mut b) =
        (client_holding(&fixture.lockgate, "a", &["k1"]), client_holding(&fixture.lockgate, "b", &["k2"]));
    a.send_waiting_acquire("k2", "a");
    fixture.await_waiters("k2", 1);
    // Replace the holder directly on the server.
    assert_eq!(fixture.direct_client().run("SET k1 stranger PX 60000"), Reply::Simple("OK".into()));
    b.send_waiting_acquire("k1", "b");
    assert_no_deadlock(&fixture.lockgate, &mut [&mut a, &mut b]);
}

/// Runs one client of the random workload. Each round takes some locks with `LOCK.ACQUIRE`, `SET NX` or `LOCK.ACQUIREALL`, and releases
/// them all. Returns the number of `DEADLOCK` errors.
fn run_random_client(on: &Lockgate, number: usize, seed: u64, is_ordered: bool, rounds: usize) -> usize {
    let mut random = fastrand::Rng::with_seed(seed + number as u64);
    let (mut client, owner) = (on.wire(), format!("o{number}"));
    let mut reported = 0;
    for round in 0..rounds {
        // If all clients write the same value, it does not identify the holder. That must not cause false positives.
        let value = if is_ordered { "1".to_owned() } else { format!("{owner}-{round}") };
        let mut keys: Vec<String> = (0..5).filter(|_| random.bool()).map(|key| format!("t{key}")).collect();
        if !is_ordered {
            random.shuffle(&mut keys);
        }
        let (mut plain, mut owned): (Vec<&str>, Vec<&str>) = (Vec::new(), Vec::new());
        for (position, key) in keys.iter().enumerate() {
            let level = random.u8(0..4);
            let (line, taken) = match random.u8(0..4) {
                0 => (format!("SET {key} {value} NX PX 30000"), 1),
                1 => {
                    let mut rest = keys[position..].to_vec();
                    random.shuffle(&mut rest);
                    let (count, rest) = (rest.len(), rest.join(" "));
                    (format!("LOCK.ACQUIREALL {count} {rest} {owner} WAIT 20000 PRIORITY {level}"), count)
                }
                _ => (format!("LOCK.ACQUIRE {key} {owner} WAIT 20000 PRIORITY {level}"), 1),
            };
            match client.run(&line) {
                Reply::Simple(_) => plain.push(key),
                Reply::Int(_) | Reply::Array(_) => {
                    owned.extend(keys[position..position + taken].iter().map(String::as_str))
                }
                Reply::Error(line) if line.starts_with("DEADLOCK") => reported += 1,
                Reply::Nil if line.starts_with("SET") => {}
                other => panic!("seed {seed}, {line}: {other:?}"),
            }
            if plain.len() + owned.len() != position + taken {
                break;
            }
            if taken > 1 {
                break;
            }
        }
        for key in plain {
            assert_eq!(client.run(&format!("DEL {key}")), Reply::Int(1));
        }
        for key in owned {
            assert_eq!(client.run(&format!("LOCK.RELEASE {key} {owner}")), Reply::Int(1));
        }
    }
    reported
}

#[test]
fn random_traffic_with_ordered_keys_has_no_deadlock_and_with_any_order_it_ends_all_the_same() {
    let server = RedisServer::start();
    let rule = "[[lock_keys]]\nmatch = \"t*\"\nwait = \"20s\"\nwait_while_holding = true\n";
    // The rules must precede the `[nodes]` table in the file.
    let nodes: [Lockgate; 2] = std::array::from_fn(|number| {
        Lockgate::for_server_with(&server, &format!("{rule}{FAST_HEARTBEATS}id = \"n{number}\"\n"))
    });
    await_discovery(&nodes);
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let nodes = &nodes;
    let all = |is_ordered: bool, rounds: usize| -> usize {
        std::thread::scope(|scope| {
            let wander =
                |number| scope.spawn(move || run_random_client(&nodes[number % 2], number, seed, is_ordered, rounds));
            let wanderers: Vec<_> = (0..8).map(wander).collect();
            wanderers.into_iter().map(|wanderer| wanderer.join().unwrap()).sum()
        })
    };
    // With ordered keys no owner gets a `DEADLOCK` error. A `SET NX` that finds a value which its own connection wrote only gets nil.
    assert_eq!(all(true, 150), 0, "seed {seed}");
    assert_eq!(history(&nodes[0], ""), [], "seed {seed}");
    let ended = all(false, 15);
    let found = history(&nodes[0], "").len();
    println!("{found} deadlocks in random traffic, {ended} calls of owners ended for them");
    assert!(found > 0 && ended > 0, "seed {seed}: nothing deadlocked, so nothing was tried");
}
