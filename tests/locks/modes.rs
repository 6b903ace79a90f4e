//! Switching the `mode`: under load, beside a node that stands still, and by the environment.

use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, tools};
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
    let alone = RedisServer::start();
    let server = RedisServer::start();
    let url = server.url();
    let lockgate = Lockgate::serve_with_env(
        "127.0.0.1:0",
        &["--upstream", &url],
        Some(QUEUEING_RULES),
        &[("DISABLE_ENHANCED_LOCKING", "true")],
    );
    let mut direct = alone.wire();
    let mut through = lockgate.wire();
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
