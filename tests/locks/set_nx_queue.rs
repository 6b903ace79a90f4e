//! `SET … NX` under a rule with `wait` when a node ends, a connection has very many locks, or no queue can be kept.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, eventually};

const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\n";

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

/// Shorthands for a plain `SET NX` client that is unaware of queues.
trait WireExt {
    fn take_lock(&mut self, key: &str, value: &str);
    fn send_set_nx(&mut self, key: &str, value: &str);
    fn expect_ok(&mut self);
    fn assert_refused_immediately(&mut self, key: &str);
}

impl WireExt for Wire {
    #[track_caller]
    fn take_lock(&mut self, key: &str, value: &str) {
        assert_eq!(self.run(&format!("SET {key} {value} NX PX 60000")), ok(), "{key} is free");
    }

    fn send_set_nx(&mut self, key: &str, value: &str) {
        self.ask_line(&format!("SET {key} {value} NX PX 60000"));
    }

    #[track_caller]
    fn expect_ok(&mut self) {
        assert_eq!(self.reply(), ok());
    }

    /// The rule's wait would outlast the time for a reply.
    #[track_caller]
    fn assert_refused_immediately(&mut self, key: &str) {
        assert_eq!(self.run(&format!("SET {key} again NX PX 60000")), Reply::Nil);
    }
}

/// Waits until `lock:1` has `count` waiters across all nodes.
#[track_caller]
fn await_waiters(node: &Lockgate, count: i64) {
    let mut observer = node.wire();
    eventually(&format!("{count} clients wait"), || {
        (observer.run("LOCK.INFO lock:1").field("waiters") == Reply::Int(count)).then_some(())
    });
}

#[test]
fn a_node_that_dies_with_its_waiters_does_not_hold_up_the_others() {
    let server = RedisServer::start();
    let mut nodes =
        [Lockgate::for_server_with(&server, QUEUEING_RULES), Lockgate::for_server_with(&server, QUEUEING_RULES)];
    nodes[0].wire().take_lock("lock:1", "ann");
    let mut bob = nodes[0].wire();
    let mut cat = nodes[1].wire();
    bob.send_set_nx("lock:1", "bob");
    await_waiters(&nodes[1], 1);
    cat.send_set_nx("lock:1", "cat");
    await_waiters(&nodes[1], 2);
    nodes[0].kill();
    server.wire().run("DEL lock:1");
    cat.expect_ok();
    assert_eq!(server.wire().run("GET lock:1"), Reply::bulk("cat"));
}

#[test]
fn a_shutdown_tells_those_who_wait() {
    let mut fixture = Fixture::with_config(QUEUEING_RULES);
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    fixture.lockgate.terminate();
    assert_eq!(bob.reply(), Reply::Nil);
    assert!(bob.read_until_closed(TIMEOUT).is_ok_and(|rest| rest.is_empty()));
    fixture.lockgate.exit();
    assert_eq!(fixture.direct_client().run("KEYS lockgate:q:*"), Reply::Array(vec![]));
}

#[test]
fn a_connection_with_very_many_locks_does_not_wait_any_more() {
    let fixture = Fixture::with_config(&format!("{QUEUEING_RULES}wait_while_holding = true\n"));
    fixture.client().take_lock("lock:theirs", "ann");
    let mut bob = fixture.client();
    for number in 0..300 {
        bob.take_lock(&format!("lock:{number}"), "bob");
    }
    bob.assert_refused_immediately("lock:theirs");
    bob.assert_refused_immediately("lock:299");
    // A connection that took as many locks, but one at a time, still waits.
    let mut cat = fixture.client();
    for number in 0..600 {
        cat.take_lock("lock:cats", &number.to_string());
        cat.run("DEL lock:cats");
        cat.take_lock(&format!("lock:cat:{number}"), "cat");
        cat.run(&format!("DEL lock:cat:{number}"));
    }
    cat.send_set_nx("lock:theirs", "cat");
    fixture.await_waiters("lock:theirs", 1);
}

/// Returns a client whose user may not run scripts.
#[track_caller]
fn without_scripts(fixture: &Fixture) -> Wire {
    fixture.direct_client().run("ACL SETUSER plain on >pw ~* +@all -@scripting");
    let mut wire = fixture.client();
    assert_eq!(wire.run("AUTH plain pw"), ok());
    wire
}

#[test]
fn where_no_queue_can_be_kept_the_plain_command_decides() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let mut bob = without_scripts(&fixture);
    bob.take_lock("lock:1", "bob");
    assert_eq!(bob.run("SET lock:1 bob NX"), Reply::Nil);
    assert_eq!(bob.run("SETNX lock:2 bob"), Reply::Int(1));
    eventually("the log says so", || fixture.lockgate.output().contains("could not queue SET NX").then_some(()));
    assert_eq!(fixture.lockgate.await_log("could not queue SET NX"), 1, "said once for all of them");
    let calls = fixture.client().run("LOCK.STATS").field("fallbacks");
    assert_eq!(calls, Reply::Int(3), "and each is counted");
}

#[test]
fn without_fallback_an_unqueueable_call_is_refused() {
    let fixture = Fixture::with_config(&format!("fallback = false\n{QUEUEING_RULES}"));
    let mut bob = without_scripts(&fixture);
    assert!(bob.run("SET lock:1 bob NX").is_error("UNAVAILABLE could not queue for 'lock:1'"));
    assert_eq!(fixture.direct_client().run("EXISTS lock:1"), Reply::Int(0));
}

/// The upstream rejects Lockgate's own credentials, so no notification could wake a waiter.
#[test]
fn nobody_waits_on_an_unusable_upstream() {
    let server = RedisServer::start();
    let mut direct = server.side_wire();
    direct.run("ACL SETUSER gate on >right ~* &* +@all");
    direct.run("SET lock:held v");
    let url = format!("redis://gate:wrong@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], Some(QUEUEING_RULES));
    let mut client = lockgate.wire();
    client.assert_refused_immediately("lock:held");
    client.take_lock("lock:free", "me");
}
