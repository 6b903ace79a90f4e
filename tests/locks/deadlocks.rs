//! Deadlock detection over three nodes, beside nodes that fail, against the clock, and under random traffic.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, Wire, eventually, poll_until};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// A fast heartbeat, and a node timeout that is long enough for a busy machine.
const FAST_HEARTBEATS: &str = "[nodes]\nheartbeat = \"100ms\"\ntimeout = \"3s\"\n";
/// The deadline for breaking a deadlock. Lockgate promises one second, but the test machine may be busy.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to watch for false positives. It covers several detection rounds.
const QUIET_PERIOD: Duration = Duration::from_millis(900);

fn lockgate(server: &RedisServer, name: &str) -> Lockgate {
    Lockgate::for_server_with(server, &format!("{FAST_HEARTBEATS}id = \"{name}\"\n"))
}

/// Starts `N` nodes on one server, and waits until they have discovered one another.
fn nodes<const N: usize>(server: &RedisServer) -> [Lockgate; N] {
    let nodes = std::array::from_fn(|number| lockgate(server, &format!("n{number}")));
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

fn history(on: &Lockgate) -> Vec<(String, String, String)> {
    let entries = on.wire().run("LOCK.DEADLOCKS").items().to_vec();
    let text = |entry: &Reply, name: &str| entry.field(name).text();
    // An entry without a cycle only names the nodes that did not answer.
    let deadlocks = entries.iter().filter(|entry| entry.field("cycle") != Reply::Nil);
    deadlocks.map(|entry| (text(entry, "cycle"), text(entry, "victim"), text(entry, "policy"))).collect()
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
    assert_eq!(history(on), []);
}

#[test]
fn owners_who_have_gone_to_other_nodes_are_found_and_so_are_those_from_before_a_restart() {
    let server = RedisServer::start();
    let mut before = lockgate(&server, "before");
    drop((client_holding(&before, "a", &["k1"]), client_holding(&before, "b", &["k2"])));
    before.kill();
    drop(before);
    let [x, y] = nodes(&server);
    let mut a = x.wire();
    let mut b = y.wire();
    a.send_waiting_acquire("k2", "a");
    await_waiters(&y, "k2", 1);
    b.send_waiting_acquire("k1", "b");
    let (victim, line) = await_first_reply(&mut [&mut a, &mut b]);
    assert_eq!((victim, line.as_str()), (1, "DEADLOCK b -> k1 -> a -> k2 -> b"));
}

#[test]
fn a_node_that_has_just_died_keeps_nobody_from_finding_a_cycle() {
    let server = RedisServer::start();
    let [x, y, mut z] = nodes(&server);
    let mut a = client_holding(&x, "a", &["k1"]);
    let mut b = client_holding(&y, "b", &["k2"]);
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
    let nodes: [Lockgate; 3] = nodes(&server);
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
    assert_eq!(history(&nodes[1]).len(), 1);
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
    let mut a = client_holding(x, "a", &["k1"]);
    let mut b = client_holding(y, "b", &["k2"]);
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
fn a_cycle_that_dissolves_before_it_was_seen_twice_costs_nobody_his_call() {
    /// The detector never confirms a cycle in less than this time.
    const DISSOLVED_WITHIN: Duration = Duration::from_millis(30);
    let fixture = Fixture::new();
    let mut counted = 0;
    for round in 0..200 {
        let name = |arg: &str| format!("{arg}-{round}");
        let k1 = name("k1");
        let k2 = name("k2");
        let ann = name("a");
        let bob = name("b");
        let mut a = client_holding(&fixture.lockgate, &ann, &[&k1]);
        let mut b = client_holding(&fixture.lockgate, &bob, &[&k2]);
        let mut free = fixture.client();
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

/// Runs one client of the random workload. Each round takes some locks with `LOCK.ACQUIRE`, `SET NX` or `LOCK.ACQUIREALL`, and releases
/// them all. Returns the number of `DEADLOCK` errors.
fn run_random_client(on: &Lockgate, number: usize, seed: u64, is_ordered: bool, rounds: usize) -> usize {
    let mut random = fastrand::Rng::with_seed(seed + number as u64);
    let mut client = on.wire();
    let owner = format!("o{number}");
    let mut reported = 0;
    for round in 0..rounds {
        // If all clients write the same value, it does not identify the holder. That must not cause false positives.
        let value = if is_ordered { "1".to_owned() } else { format!("{owner}-{round}") };
        let mut keys: Vec<String> = (0..5).filter(|_| random.bool()).map(|key| format!("t{key}")).collect();
        if !is_ordered {
            random.shuffle(&mut keys);
        }
        let mut plain: Vec<&str> = Vec::new();
        let mut owned: Vec<&str> = Vec::new();
        for (position, key) in keys.iter().enumerate() {
            let level = random.u8(0..4);
            // A cycle through a native call and a `SET NX` lock of its connection is not detected, and would last as long as the wait.
            let kind = if is_ordered || plain.is_empty() { random.u8(0..4) } else { 0 };
            let (line, taken) = match kind {
                0 => (format!("SET {key} {value} NX PX 30000"), 1),
                1 => {
                    let mut rest = keys[position..].to_vec();
                    random.shuffle(&mut rest);
                    let count = rest.len();
                    let rest = rest.join(" ");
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
    // Without `promote_after`, a call of low priority can starve for as long as the traffic lasts.
    let rule = "promote_after = '500ms'\n[[lock_keys]]\nmatch = \"t*\"\nwait = \"20s\"\nwait_while_holding = true\n";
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
    assert_eq!(history(&nodes[0]), [], "seed {seed}");
    let ended = all(false, 15);
    let found = history(&nodes[0]).len();
    println!("{found} deadlocks in random traffic, {ended} calls of owners ended for them");
    assert!(found > 0 && ended > 0, "seed {seed}: nothing deadlocked, so nothing was tried");
}
