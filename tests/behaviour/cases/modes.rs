//! The effect of `mode = off` and `mode = shadow` on waiters, holders, new calls and pollers.

use lockgate_testkit::{Reply, eventually};

use crate::client::Client;
use crate::exclusions::EXEMPT_KEYS;
use crate::fixture::Fixture;

const OFF: &str = "mode = 'off'\n[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'";
const SHADOW: &str = "mode = 'shadow'\nlock_keys = [{ match = 'lock:*', wait = '60s' }, { match = 'fair:*', fair = true }, \
                      { match = 'nested:*', wait = '60s', wait_while_holding = true }]";

cases! {
    mode_off_lets_no_call_wait_and_keeps_holds.alone().on_one_node().with_config(OFF),
    the_shadow_changes_no_answer_and_counts_what_queues_would_have_changed.alone().on_one_node().with_config(SHADOW).except(EXEMPT_KEYS),
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn mode_off_lets_no_call_wait_and_keeps_holds(fixture: &Fixture) {
    let [mut ann, mut bob, mut cat, mut operator] = [(); 4].map(|()| fixture.client());
    assert_eq!([ann.run("SET lock:0 ann NX PX 60000"), cat.run("SET lock:0 cat NX PX 60000")], [ok(), Reply::Nil]);

    assert_eq!(operator.run("LOCK.CONFIG SET mode on"), ok());
    let fence = ann.run("LOCK.ACQUIRE lock:1 ann TTL 3000 KEEPALIVE").int();
    bob.send_waiting_acquire("lock:1", "bob");
    cat.ask_line("SET lock:1 cat NX PX 60000");
    fixture.await_waiters("lock:1", 2);

    assert_eq!(operator.run("LOCK.CONFIG SET mode off"), ok());
    assert_eq!((bob.reply(), cat.reply()), (Reply::Nil, Reply::Nil));
    assert_eq!(operator.run("LOCK.HEALTH").field("mode"), Reply::bulk("off"));
    assert_eq!(operator.run("LOCK.CONFIG GET mode").field("mode"), Reply::bulk("off"));
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 bob WAIT 60000"), Reply::Nil);
    assert_eq!(cat.run("SET lock:1 cat NX PX 60000"), Reply::Nil);
    assert_eq!(bob.run("LOCK.ACQUIREALL 2 lock:1 lock:2 bob WAIT 60000"), Reply::Nil);
    let other = bob.acquires("lock:3", "bob");
    assert_eq!(bob.run("LOCK.EXTEND lock:3 bob 50000"), Reply::Int(1));
    assert!(!bob.run(&format!("LOCK.GUARD lock:3 {other} SET {{lock:3}}data 1")).is_error("UNAVAILABLE"));
    bob.releases("lock:3", "bob");
    let mut lease_ms = i64::MAX;
    eventually("the lease is renewed", || {
        let before_ms = std::mem::replace(&mut lease_ms, fixture.lease_ms("lock:1"));
        (lease_ms - 100 > before_ms).then_some(())
    });

    assert_eq!(operator.run("LOCK.CONFIG SET mode on"), ok());
    bob.send_waiting_acquire("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    ann.releases("lock:1", "ann");
    assert!(bob.expect_grant() > fence);
    fixture.processes[0].await_log("the mode has changed");
}

/// Returns the named shadow-mode counters from `LOCK.STATS`.
fn shadow_stats(client: &mut Client, names: &[&str]) -> Vec<i64> {
    let reported = client.run("LOCK.STATS").field("shadow");
    names.iter().map(|name| reported.field(name).int()).collect()
}

fn the_shadow_changes_no_answer_and_counts_what_queues_would_have_changed(fixture: &Fixture) {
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
    // Each client requests the lock that the other holds. Only a call that would wait for it is in a deadlock.
    for (prefix, deadlocks) in [("lock", 0), ("fair", 0), ("locks", 0), ("nested", 1)] {
        assert_eq!(bob.run(&format!("SET {prefix}:2 b NX PX 60000")), ok());
        assert_eq!(cat.run(&format!("SET {prefix}:3 c NX PX 60000")), ok());
        assert_eq!(cat.run(&format!("SET {prefix}:2 c NX PX 60000")), Reply::Nil);
        assert_eq!(bob.run(&format!("SET {prefix}:3 b NX PX 60000")), Reply::Nil);
        assert_eq!(shadow_stats(&mut ann, &["deadlocks"]), [deadlocks], "{prefix}");
    }
    let rules = ann.run("LOCK.STATS").field("shadow").field("rules");
    let patterns = Vec::from_iter(rules.items().iter().map(|rule| rule.field("match").text()));
    assert_eq!(patterns, ["fair:*", "lock:*", "locks:*", "nested:*"]);
    // Pipelined commands keep the upstream's replies too.
    ann.wire().send(b"*5\r\n$3\r\nSET\r\n$6\r\nlock:9\r\n$1\r\nx\r\n$2\r\nNX\r\n$2\r\nPX\r\n");
    ann.wire().send(b"PING\r\n");
    assert_eq!(ann.wire().frames(2), b"-ERR syntax error\r\n+PONG\r\n");
    // `LOCK.*` commands work as usual in shadow mode.
    let fence = ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    ann.releases("orders:1", "ann");
    assert!(bob.expect_grant() > fence);
}
