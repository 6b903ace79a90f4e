//! The effect of `mode = on | shadow | off` on waiters, holders, new calls and pollers, including switches under load on one node and on
//! all.

use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, eventually, tools};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\n";

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

#[test]
fn mode_off_ends_waits_and_keeps_holds() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let [mut ann, mut bob, mut cat, mut operator] = [(); 4].map(|()| fixture.client());
    let fence = ann.run("LOCK.ACQUIRE lock:1 ann TTL 2000 KEEPALIVE").int();
    bob.send_waiting_acquire("lock:1", "bob");
    cat.ask_line("SET lock:1 cat NX PX 60000");
    fixture.await_waiters("lock:1", 2);
    assert_eq!(operator.run("LOCK.CONFIG SET mode off"), ok());
    assert_eq!((bob.reply(), cat.reply()), (Reply::Nil, Reply::Nil));
    assert_eq!(operator.run("LOCK.HEALTH").field("mode"), Reply::bulk("off"));
    assert_eq!(operator.run("LOCK.CONFIG GET mode").field("mode"), Reply::bulk("off"));
    // Calls do not wait, but free locks are still granted.
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 bob WAIT 60000"), Reply::Nil);
    assert_eq!(cat.run("SET lock:1 cat NX PX 60000"), Reply::Nil);
    assert_eq!(bob.run("LOCK.ACQUIREALL 2 lock:1 lock:2 bob WAIT 60000"), Reply::Nil);
    let other = bob.acquires("lock:2", "bob");
    assert!(other > fence);
    assert_eq!(bob.run("LOCK.EXTEND lock:2 bob 50000"), Reply::Int(1));
    assert!(!bob.run(&format!("LOCK.GUARD lock:2 {other} SET data:{{x}} 1")).is_error("UNAVAILABLE"));
    bob.releases("lock:2", "bob");
    // Renewal continues: the remaining TTL goes up again, twice.
    let mut direct = fixture.direct_client();
    for _ in 0..2 {
        let low = eventually("the lease runs", || Some(direct.run("PTTL lock:1").int()).filter(|left| *left < 1500));
        eventually("the lease is renewed", || (direct.run("PTTL lock:1").int() > low + 100).then_some(()));
    }
    assert_eq!(fixture.holder("lock:1").as_deref(), Some("ann"));
    // After switching back on, calls queue again.
    assert_eq!(operator.run("LOCK.CONFIG SET mode on"), ok());
    bob.send_waiting_acquire("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    ann.releases("lock:1", "ann");
    assert!(bob.expect_grant() > fence);
    fixture.lockgate.await_log("the mode has changed");
}

#[test]
fn a_node_that_begins_off_is_a_proxy_until_it_is_switched_on() {
    let fixture = Fixture::with_config(&format!("mode = 'off'\n{QUEUEING_RULES}"));
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    assert_eq!(ann.run("SET lock:1 ann NX"), ok());
    assert_eq!(bob.run("SET lock:1 bob NX"), Reply::Nil);
    assert_eq!(ann.run("LOCK.CONFIG SET mode on"), ok());
    bob.ask_line("SET lock:1 bob NX");
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    assert_eq!(bob.reply(), ok());
}

#[test]
fn one_command_switches_all_nodes_and_names_unresponsive_ones() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 3, QUEUEING_RULES);
    let mut ann = fixture.client(0);
    ann.acquires("lock:1", "ann");
    let mut waiting: Vec<Wire> = (0..3).map(|node| fixture.enqueue(node, "lock:1", &format!("w{node}"), "")).collect();
    assert_eq!(ann.run("LOCK.CONFIG SETALL mode off"), ok());
    for waiter in &mut waiting {
        assert_eq!(waiter.reply(), Reply::Nil);
    }
    for node in 0..3 {
        assert_eq!(fixture.client(node).run("LOCK.HEALTH").field("mode"), Reply::bulk("off"), "{node}");
    }
    fixture.nodes[2].await_log("LOCK.CONFIG SETALL on another node");
    assert!(ann.run("LOCK.CONFIG SETALL mode maybe").is_error("ERR mode: invalid value 'maybe'"));
    assert!(ann.run("LOCK.CONFIG SETALL mode").is_error("ERR wrong number of arguments for 'lock.config|setall'"));
    assert_eq!(ann.run("LOCK.CONFIG SETALL mode on max_wait 5m"), ok());
    assert_eq!(fixture.client(1).run("LOCK.CONFIG GET max_wait").field("max_wait"), Reply::bulk("5m"));
    tools::signal(fixture.nodes[1].pid(), Signal::SIGSTOP);
    let reported = ann.run("LOCK.CONFIG SETALL mode off");
    tools::signal(fixture.nodes[1].pid(), Signal::SIGCONT);
    assert!(reported.is_error("ERR set here, but not on n1 (no reply)"), "{reported:?}");
    assert_eq!(fixture.client(2).run("LOCK.HEALTH").field("mode"), Reply::bulk("off"));
}

#[test]
fn switched_off_by_the_environment_every_command_is_the_upstreams() {
    let (alone, server) = (RedisServer::start(), RedisServer::start());
    let url = server.url();
    let lockgate = Lockgate::serve_with_env(
        "127.0.0.1:0",
        &["--upstream", &url],
        Some(QUEUEING_RULES),
        &[("DISABLE_ENHANCED_LOCKING", "true")],
    );
    let (mut direct, mut through) = (alone.wire(), lockgate.wire());
    for line in [
        "LOCK.ACQUIRE lock:1 ann",
        "LOCK.CONFIG GET *",
        "LOCK.HELP",
        "COMMAND COUNT",
        "COMMAND INFO lock.acquire get",
        "COMMAND GETKEYS lock.acquire a b",
        "SET lock:1 a NX PX 60000",
        "SET lock:1 b NX PX 60000",
        "SETNX lock:1 b",
        "MULTI",
        "LOCK.RELEASE lock:1 a",
        "EXEC",
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        assert_eq!(
            String::from_utf8_lossy(&through.call(&args)),
            String::from_utf8_lossy(&direct.call(&args)),
            "{line}"
        );
    }
    lockgate.await_log("DISABLE_ENHANCED_LOCKING is set");
}

/// Returns the named shadow-mode counters from `LOCK.STATS`.
fn shadow_stats(client: &mut Wire, names: &[&str]) -> Vec<i64> {
    let reported = client.run("LOCK.STATS").field("shadow");
    names.iter().map(|name| reported.field(name).int()).collect()
}

#[test]
fn the_shadow_changes_no_answer_and_counts_what_queues_would_have_changed() {
    let fixture = Fixture::with_config(&format!("mode = 'shadow'\n{QUEUEING_RULES}"));
    let [mut ann, mut bob, mut cat] = [(); 3].map(|()| fixture.client());
    assert_eq!(ann.run("SET lock:1 a NX PX 60000"), ok());
    for _ in 0..3 {
        assert_eq!(bob.run("SET lock:1 b NX PX 60000"), Reply::Nil);
    }
    assert_eq!(cat.run("SETNX lock:1 c"), Reply::Int(0));
    ann.run("DEL lock:1");
    // A later client overtakes the earlier ones.
    assert_eq!(cat.run("SETNX lock:1 c"), Reply::Int(1));
    assert_eq!(
        shadow_stats(&mut ann, &["calls", "would_wait", "polls_saved", "overtaken", "deadlocks"]),
        [6, 2, 3, 1, 0],
        "{:?}",
        ann.run("LOCK.STATS")
    );
    // Each client requests the lock that the other holds.
    assert_eq!(bob.run("SET lock:2 b NX PX 60000"), ok());
    assert_eq!(cat.run("SET lock:2 c NX PX 60000"), Reply::Nil);
    assert_eq!(bob.run("SET lock:1 b NX PX 60000"), Reply::Nil);
    assert_eq!(shadow_stats(&mut ann, &["deadlocks"]), [1]);
    let rules = ann.run("LOCK.STATS").field("shadow").field("rules");
    assert_eq!(rules.items()[0].field("match"), Reply::bulk("lock:*"));
    // Pipelined commands keep the upstream's replies too.
    ann.send(b"*5\r\n$3\r\nSET\r\n$6\r\nlock:9\r\n$1\r\nx\r\n$2\r\nNX\r\n$2\r\nPX\r\n");
    ann.send(b"PING\r\n");
    assert_eq!(ann.frames(2), b"-ERR syntax error\r\n+PONG\r\n");
    // `LOCK.*` commands work as usual in shadow mode.
    let fence = ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    ann.releases("orders:1", "ann");
    assert!(bob.expect_grant() > fence);
}

/// Repeatedly increments a counter non-atomically under the lock until the stop flag is set. Returns the number of increments.
fn count_under_lock(addr: SocketAddr, name: &str, by_set_nx: bool, should_stop: &AtomicBool) -> i64 {
    let mut client = Wire::connect(addr);
    let mut done = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let taken = match by_set_nx {
            true => client.run(&format!("SET lock:1 {name} NX PX 60000")),
            false => client.run(&format!("LOCK.ACQUIRE lock:1 {name} WAIT 1000")),
        };
        match taken {
            Reply::Nil => continue,
            Reply::Simple(_) | Reply::Int(1..) => {}
            other => panic!("{name} was refused: {other:?}"),
        }
        let count: i64 = match client.run("GET count") {
            Reply::Nil => 0,
            count => count.text().parse().expect("a number"),
        };
        client.run(&format!("SET count {}", count + 1));
        done += 1;
        let freed = match by_set_nx {
            true => client.run("DEL lock:1"),
            false => client.run(&format!("LOCK.RELEASE lock:1 {name}")),
        };
        assert_eq!(freed, Reply::Int(1), "{name}");
    }
    done
}

#[test]
fn switching_back_and_forth_under_load_refuses_nobody_and_loses_no_update() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let addr = fixture.lockgate.addr();
    let should_stop = AtomicBool::new(false);
    let should_stop = &should_stop;
    let done: i64 = thread::scope(|scope| {
        let workers: Vec<_> = (0..6)
            .map(|number| {
                scope.spawn(move || count_under_lock(addr, &format!("w{number}"), number % 2 == 0, should_stop))
            })
            .collect();
        let mut operator = fixture.client();
        for round in 0..24 {
            let mode = ["shadow", "on", "off", "on"][round % 4];
            assert_eq!(operator.run(&format!("LOCK.CONFIG SET mode {mode}")), ok());
            let before = operator.run("GET count");
            let moves = lockgate_testkit::poll_until(Duration::from_secs(10), || {
                (operator.run("GET count") != before).then_some(())
            });
            assert!(moves.is_some(), "nothing goes on in mode {mode}");
        }
        should_stop.store(true, Ordering::Relaxed);
        workers.into_iter().map(|worker| worker.join().expect("a worker")).sum()
    });
    assert_eq!(fixture.client().run("GET count").text(), done.to_string());
}
