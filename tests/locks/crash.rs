//! Kills, suspends or replaces nodes at each stage of a hand-over. Waiters on the surviving nodes are delayed by at most the node timeout,
//! no update is lost, and no keys are left behind.

use lockgate_testkit::relay::{Intercept, Interceptor};
use lockgate_testkit::{MultiNodeFixture, RedisServer, Reply, SetOnDrop, TIMEOUT, Wire, eventually};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const KEY: &str = "orders:1";
/// The default of `nodes.timeout`.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const SLACK: Duration = Duration::from_secs(1);

/// Hands a lock from node 0 to node 1 once, so that the server has the scripts cached.
fn warm_up(fixture: &MultiNodeFixture) {
    fixture.client(0).acquires("warm:1", "ann");
    let mut bob = fixture.enqueue(1, "warm:1", "bob", "");
    fixture.client(0).releases("warm:1", "ann");
    bob.expect_grant();
    bob.releases("warm:1", "bob");
}

/// Asserts that the grant arrives within the node timeout after `since`, and returns the fence.
#[track_caller]
fn assert_granted_soon(client: &mut Wire, since: Instant) -> i64 {
    let fence = client.expect_grant();
    assert!(since.elapsed() < NODE_TIMEOUT + SLACK, "granted only after {:?}", since.elapsed());
    fence
}

#[test]
fn a_killed_node_with_the_best_waiters_of_many_keys_holds_up_nobody_for_long() {
    let mut fixture = MultiNodeFixture::start(3);
    let keys: Vec<String> = (0..8).map(|number| format!("orders:{number}")).collect();
    let mut holder = fixture.client(0);
    let mut living = Vec::new();
    let mut doomed = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        holder.acquires(key, "ann");
        doomed.push(fixture.enqueue(2, key, "bob", "PRIORITY high"));
        doomed.push(fixture.enqueue(2, key, "bill", "PRIORITY high"));
        living.push(fixture.enqueue(number % 2, key, "cat", ""));
        living.push(fixture.enqueue(1 - number % 2, key, "dan", ""));
    }
    fixture.nodes[2].kill();
    // Release half of the keys at once, so that they are handed to the dead node, and the rest after it is considered dead.
    for (number, key) in keys.iter().enumerate() {
        if number == keys.len() / 2 {
            eventually("it counts as dead", || {
                fixture.nodes[..2].iter().all(|node| node.output().contains("considered dead")).then_some(())
            });
        }
        let released = Instant::now();
        fixture.client(number % 2).releases(key, "ann");
        assert_granted_soon(&mut living[2 * number], released);
        living[2 * number + 1].assert_waiting();
        let released = Instant::now();
        fixture.client(number / 2 % 2).releases(key, "cat");
        assert_granted_soon(&mut living[2 * number + 1], released);
        fixture.client(0).releases(key, "dan");
    }
    fixture.assert_no_leftover_keys();
    assert_eq!(fixture.server.wire().run("EXISTS orders:0 orders:7"), Reply::Int(0));
}

#[test]
fn two_dead_nodes_of_three_cost_no_more_than_one() {
    let mut fixture = MultiNodeFixture::start(3);
    fixture.client(0).acquires(KEY, "ann");
    let _doomed =
        [fixture.enqueue(1, KEY, "bob", ""), fixture.enqueue(2, KEY, "cat", ""), fixture.enqueue(1, KEY, "dan", "")];
    let mut eve = fixture.enqueue(0, KEY, "eve", "");
    fixture.nodes[1].kill();
    fixture.nodes[2].kill();
    let killed = Instant::now();
    fixture.client(0).releases(KEY, "ann");
    assert_granted_soon(&mut eve, killed);
    eve.releases(KEY, "eve");
    fixture.assert_no_leftover_keys();
}

#[test]
fn a_lock_handed_to_a_node_that_dies_passes_to_the_next_waiter() {
    let mut fixture = MultiNodeFixture::start(2);
    fixture.client(0).acquires(KEY, "ann");
    let _bob = fixture.enqueue(1, KEY, "bob", "");
    let mut cat = fixture.enqueue(0, KEY, "cat", "");
    fixture.suspend(1);
    let released = Instant::now();
    fixture.client(0).releases(KEY, "ann");
    assert_eq!(fixture.holder(KEY).as_deref(), Some("bob"), "it is the stopped node's turn");
    fixture.nodes[1].kill();
    assert_granted_soon(&mut cat, released);
    cat.releases(KEY, "cat");
    assert_eq!(fixture.holder(KEY), None);
    fixture.assert_no_leftover_keys();
}

#[test]
fn a_node_that_dies_while_its_confirmation_is_on_its_way_holds_up_nobody_for_long() {
    let server = RedisServer::start();
    let interceptor = Interceptor::start(server.addr(), b"\r\nconfirm\r\n");
    let mut fixture = MultiNodeFixture::start_with_last_via(server, 2, &interceptor.relay.url());
    warm_up(&fixture);
    fixture.client(0).acquires(KEY, "ann");
    let _bob = fixture.enqueue(1, KEY, "bob", "");
    let mut cat = fixture.enqueue(0, KEY, "cat", "");
    interceptor.set_intercept(Intercept::DropRequest);
    let released = Instant::now();
    fixture.client(0).releases(KEY, "ann");
    eventually("the confirmation is on its way", || (interceptor.intercepted_count() > 0).then_some(()));
    fixture.nodes[1].kill();
    assert_granted_soon(&mut cat, released);
    cat.releases(KEY, "cat");
    fixture.assert_no_leftover_keys();
}

#[test]
fn a_node_that_dies_about_to_answer_has_granted_and_the_owner_learns_of_it_elsewhere() {
    // The upstream has confirmed the claim, and it is unknown whether the client got the reply. As for a client that dies after its `SET
    // NX`, the lock stays the owner's until the lease ends, and a repeated acquire returns it.
    let server = RedisServer::start();
    let interceptor = Interceptor::start(server.addr(), b"\r\nconfirm\r\n");
    let mut fixture = MultiNodeFixture::start_with_last_via(server, 2, &interceptor.relay.url());
    warm_up(&fixture);
    for asks_again in [true, false] {
        fixture.client(0).acquires(KEY, "ann");
        let bob = fixture.enqueue(1, KEY, "bob", "TTL 2500");
        let mut cat = fixture.enqueue(0, KEY, "cat", "");
        interceptor.set_intercept(Intercept::DropReplies);
        let before = interceptor.intercepted_count();
        let released = Instant::now();
        fixture.client(0).releases(KEY, "ann");
        eventually("it is confirmed", || {
            let value = match fixture.server.wire().run(&format!("GET {KEY}")) {
                Reply::Nil => return None,
                value => value.text(),
            };
            (interceptor.intercepted_count() > before && value.starts_with("bob\x1f") && !value.contains('?'))
                .then_some(())
        });
        interceptor.set_intercept(Intercept::Forward);
        fixture.nodes[1].kill();
        drop(bob);
        cat.assert_waiting();
        if asks_again {
            let mut bob = fixture.client(0);
            bob.acquires(KEY, "bob");
            bob.releases(KEY, "bob");
        }
        assert_granted_soon(&mut cat, released);
        cat.releases(KEY, "cat");
        fixture.assert_no_leftover_keys();
        let url = interceptor.relay.url();
        fixture.restart_via(1, &url);
    }
}

#[test]
fn a_lost_confirmation_whose_node_lives_is_found_again() {
    for hold in [Intercept::DropRequest, Intercept::DropReplies] {
        // Each case has its own nodes, because a node whose links were just closed may find its turn without a claim.
        let server = RedisServer::start();
        let interceptor = Interceptor::start(server.addr(), b"\r\nconfirm\r\n");
        let fixture = MultiNodeFixture::start_with_last_via(server, 2, &interceptor.relay.url());
        warm_up(&fixture);
        fixture.client(0).acquires(KEY, "ann");
        let mut bob = fixture.enqueue(1, KEY, "bob", "");
        let mut cat = fixture.enqueue(0, KEY, "cat", "");
        interceptor.set_intercept(hold);
        let before = interceptor.intercepted_count();
        fixture.client(0).releases(KEY, "ann");
        eventually("it is on its way", || (interceptor.intercepted_count() > before).then_some(()));
        interceptor.set_intercept(Intercept::Forward);
        if hold == Intercept::DropRequest {
            // The confirmation never arrives, so the lock passes to the next waiter. Bob keeps the first position.
            cat.expect_grant();
            interceptor.relay.close_links();
            bob.assert_waiting();
            fixture.client(0).releases(KEY, "cat");
            bob.expect_grant();
        } else {
            interceptor.relay.close_links();
            bob.expect_grant();
            cat.assert_waiting();
            fixture.client(0).releases(KEY, "bob");
            cat.expect_grant();
            cat.releases(KEY, "cat");
        }
        fixture.server.wire().run(&format!("DEL {KEY}"));
        fixture.assert_no_leftover_keys();
    }
}

#[test]
fn a_node_restarted_with_the_same_id_queues_normally() {
    let mut fixture = MultiNodeFixture::start(2);
    fixture.client(0).acquires(KEY, "ann");
    let _lost = fixture.enqueue(1, KEY, "bob", "");
    let mut cat = fixture.enqueue(0, KEY, "cat", "");
    fixture.restart(1);
    // The registrations of the node's previous process still exist.
    let released = Instant::now();
    let mut dan = fixture.client(1);
    dan.ask_line(&format!("LOCK.ACQUIRE {KEY} dan WAIT 60000"));
    fixture.await_queued(1, KEY, "dan");
    fixture.client(1).releases(KEY, "ann");
    assert_granted_soon(&mut cat, released);
    dan.assert_waiting();
    fixture.client(1).releases(KEY, "cat");
    dan.expect_grant();
    // Repeat with the stale registration at the head of the queue, and no waiter on the restarted node.
    let _lost = fixture.enqueue(1, KEY, "eve", "PRIORITY high");
    let mut fay = fixture.enqueue(0, KEY, "fay", "");
    fixture.restart(1);
    let released = Instant::now();
    fixture.client(0).releases(KEY, "dan");
    assert_granted_soon(&mut fay, released);
    fay.releases(KEY, "fay");
    fixture.assert_no_leftover_keys();
}

#[test]
fn a_suspended_node_resumes_with_its_waiters() {
    let fixture = MultiNodeFixture::start(2);
    fixture.client(0).acquires(KEY, "ann");
    let mut bob = fixture.enqueue(1, KEY, "bob", "");
    let mut cat = fixture.enqueue(0, KEY, "cat", "");
    let mut dan = fixture.enqueue(1, KEY, "dan", "");
    let mut elsewhere = fixture.client(0);
    elsewhere.acquires("orders:2", "ann");
    let mut eve = fixture.enqueue(1, "orders:2", "eve", "");
    fixture.suspend(1);
    let stopped = Instant::now();
    fixture.client(0).releases(KEY, "ann");
    assert_granted_soon(&mut cat, stopped);
    eventually("it stands still for 5 s, and counts as dead", || {
        let is_dead = fixture.nodes[0].output().contains("considered dead");
        (is_dead && stopped.elapsed() > Duration::from_secs(5)).then_some(())
    });
    eventually("what it had registered is gone", || {
        fixture.companion_keys().iter().all(|name| !name.starts_with("lockgate:q:")).then_some(())
    });
    fixture.resume(1);
    // Fay arrives later, so the resumed node's waiters are ahead of her once they are registered again.
    fixture.await_waiters(0, KEY, 2);
    eventually("they are registered again", || {
        (fixture.companion_keys().iter().filter(|name| name.contains(":q:")).count() == 2).then_some(())
    });
    let mut fay = fixture.enqueue(0, KEY, "fay", "");
    for (holder, next, name) in [("cat", &mut bob, "bob"), ("bob", &mut dan, "dan"), ("dan", &mut fay, "fay")] {
        fixture.client(0).releases(KEY, holder);
        next.expect_grant();
        assert_eq!(fixture.holder(KEY).as_deref(), Some(name));
    }
    elsewhere.releases("orders:2", "ann");
    eve.expect_grant();
    fay.releases(KEY, "fay");
    eve.releases("orders:2", "eve");
    fixture.assert_no_leftover_keys();
}

/// Runs `rounds` cycles of acquire, non-atomic counter increment, and release.
fn increment_under_lock(client: &mut Wire, owner: &str, rounds: usize, options: &str) {
    for _ in 0..rounds {
        client.ask_line(&format!("LOCK.ACQUIRE {KEY} {owner} WAIT 60000 TTL 60000 {options}"));
        let granted = client.try_frame(4 * TIMEOUT).unwrap_or_else(|error| panic!("{owner}: {}", error.describe()));
        assert!(Reply::parse(&granted).int() > 0);
        let before = match client.run("GET counter") {
            Reply::Nil => 0,
            count => count.text().parse::<i64>().unwrap(),
        };
        client.run(&format!("SET counter {}", before + 1));
        client.releases(KEY, owner);
    }
}

#[test]
fn no_update_is_lost_while_a_node_is_suspended_and_resumed() {
    let fixture = MultiNodeFixture::start(2);
    let done = AtomicUsize::new(0);
    let rounds = 60;
    std::thread::scope(|scope| {
        for number in 0..6 {
            let fixture = &fixture;
            let done = &done;
            scope.spawn(move || {
                let mut client = fixture.client(number % 2);
                for _ in 0..rounds {
                    increment_under_lock(&mut client, &format!("w{number}"), 1, "");
                    done.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        eventually("they are in the middle of it", || (done.load(Ordering::SeqCst) > rounds).then_some(()));
        fixture.suspend(1);
        fixture.nodes[0].await_log("considered dead");
        fixture.resume(1);
    });
    assert_eq!(fixture.server.wire().run("GET counter"), Reply::bulk((6 * rounds).to_string()));
    fixture.assert_no_leftover_keys();
}

#[test]
fn eight_workers_on_two_nodes_and_clients_that_disconnect_share_one_lock() {
    let fixture = MultiNodeFixture::start(2);
    let at_work = AtomicI64::new(8);
    std::thread::scope(|scope| {
        for number in 0..8 {
            let fixture = &fixture;
            let at_work = &at_work;
            scope.spawn(move || {
                let options = if number % 3 == 0 { "EPHEMERAL" } else { "" };
                increment_under_lock(&mut fixture.client(number % 2), &format!("w{number}"), 50, options);
                at_work.fetch_sub(1, Ordering::SeqCst);
            });
        }
        // Some clients disconnect while they wait, and some while they hold the lock. The lease is too long for expiry to free it in time.
        for number in 0.. {
            if at_work.load(Ordering::SeqCst) == 0 && number >= 12 {
                break;
            }
            let mut victim = fixture.client(number % 2);
            victim.ask_line(&format!("LOCK.ACQUIRE {KEY} victim-{number} WAIT 60000 TTL 60000 EPHEMERAL"));
            if number % 3 > 0 {
                victim.expect_grant();
            }
        }
    });
    assert_eq!(fixture.server.wire().run("GET counter"), Reply::bulk("400"));
    eventually("the last one's lock is free", || fixture.holder(KEY).is_none().then_some(()));
    fixture.assert_no_leftover_keys();
}

/// A worker that reconnects to another node when its own fails, and retries as the same owner.
struct FailoverWorker<'a> {
    node_addrs: &'a [Mutex<SocketAddr>],
    owner: String,
    rng: fastrand::Rng,
    client: Option<Wire>,
}

impl FailoverWorker<'_> {
    /// Sends a command to any node. Returns `None` if the connection fails before the reply.
    fn try_call(&mut self, line: &str) -> Option<Reply> {
        let client = match &mut self.client {
            Some(client) => client,
            None => {
                let node_index = self.rng.usize(..self.node_addrs.len());
                let addr = *self.node_addrs[node_index].lock().unwrap();
                self.client.insert(Wire::try_connect(addr)?)
            }
        };
        client.ask_line(line);
        let reply = client.try_frame(4 * TIMEOUT);
        if matches!(reply, Err(lockgate_testkit::wire::ReadError::TimedOut(_))) {
            panic!("{}: nobody answers '{line}'", self.owner);
        }
        let reply = reply.ok().map(|frame| Reply::parse(&frame));
        if reply.is_none() || matches!(reply, Some(Reply::Error(_))) {
            self.client = None;
        }
        reply.filter(|reply| !matches!(reply, Reply::Error(_)))
    }

    /// Repeatedly acquires the lock and increments the counter until the stop flag is set. Returns the number of increments.
    fn run_increments(mut self, holds: &Mutex<(Option<String>, i64)>, should_stop: &AtomicBool) -> i64 {
        let owner = self.owner.clone();
        let mut count = 0;
        while !should_stop.load(Ordering::SeqCst) {
            if self.rng.u64(..4) == 0 {
                self.client = None;
            }
            let level = ["low", "normal", "high"][self.rng.usize(..3)];
            let line = format!("LOCK.ACQUIRE {KEY} {owner} WAIT 60000 TTL 120000 PRIORITY {level}");
            let fence = self.call(&line).int();
            {
                let mut holds = holds.lock().unwrap();
                assert_eq!(holds.0, None, "{owner} was told that he has it, too");
                assert!(fence > holds.1, "{owner} has fence {fence} after {}", holds.1);
                *holds = (Some(owner.clone()), fence);
            }
            let before = match self.call("GET counter") {
                Reply::Nil => 0,
                text => text.text().parse::<i64>().unwrap(),
            };
            self.call(&format!("SET counter {}", before + 1));
            count += 1;
            // The next waiter may get the lock as soon as the release is sent.
            holds.lock().unwrap().0 = None;
            self.call(&format!("LOCK.RELEASE {KEY} {owner} FENCE {fence}"));
        }
        count
    }

    fn call(&mut self, line: &str) -> Reply {
        eventually(&format!("{} is answered: {line}", self.owner), || self.try_call(line))
    }
}

#[test]
fn node_faults_preserve_exclusion_and_increasing_fences() {
    let seed = std::env::var("LOCKGATE_SEED").map_or_else(|_| std::process::id().into(), |text| text.parse().unwrap());
    let seconds = std::env::var("LOCKGATE_CHAOS_S").map_or(12, |text| text.parse().unwrap());
    println!("LOCKGATE_SEED={seed}");
    let mut fixture = MultiNodeFixture::start(3);
    let node_addrs: Vec<Mutex<SocketAddr>> = fixture.nodes.iter().map(|node| Mutex::new(node.addr())).collect();
    let holds = Mutex::new((None::<String>, 0));
    let should_stop = AtomicBool::new(false);
    let counts: Vec<i64> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..6)
            .map(|number| {
                let node_addrs = &node_addrs;
                let holds = &holds;
                let should_stop = &should_stop;
                let owner = format!("w{number}");
                let worker =
                    FailoverWorker { node_addrs, owner, rng: fastrand::Rng::with_seed(seed + number), client: None };
                scope.spawn(move || worker.run_increments(holds, should_stop))
            })
            .collect();
        let _over = SetOnDrop(&should_stop);
        let mut rng = fastrand::Rng::with_seed(seed);
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            let node = rng.usize(..3);
            let pause = Duration::from_millis(rng.u64(..600));
            match rng.u64(..3) {
                0 => {
                    fixture.restart(node);
                    *node_addrs[node].lock().unwrap() = fixture.nodes[node].addr();
                }
                1 => {
                    fixture.suspend(node);
                    std::thread::sleep(pause * 6);
                    fixture.resume(node);
                }
                _ => {
                    fixture.suspend(node);
                    std::thread::sleep(pause);
                    fixture.restart(node);
                    *node_addrs[node].lock().unwrap() = fixture.nodes[node].addr();
                }
            }
            std::thread::sleep(pause);
        }
        should_stop.store(true, Ordering::SeqCst);
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    });
    let total: i64 = counts.iter().sum();
    println!("{total} holds: {counts:?}");
    assert_eq!(fixture.server.wire().run("GET counter"), Reply::bulk(total.to_string()));
    assert_eq!(fixture.holder(KEY), None);
    fixture.assert_no_leftover_keys();
}
