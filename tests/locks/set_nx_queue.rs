//! `SET … NX` and `SETNX` on lock keys whose rule has a `wait`: queueing, wake-ups, and cases in which a call must not wait.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, command, eventually};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\n";
/// A rule under which a call keeps waiting even if other commands are pipelined behind it.
const NO_YIELD_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\nyield = false\n";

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

    #[track_caller]
    fn assert_refused_immediately(&mut self, key: &str) {
        let started_at = Instant::now();
        assert_eq!(self.run(&format!("SET {key} again NX PX 60000")), Reply::Nil);
        assert!(started_at.elapsed() < TIMEOUT, "the wait would have been longer");
    }
}

/// A named way to free a key.
type WayToFree = (&'static str, fn(&Fixture));

const WAYS_TO_FREE: [WayToFree; 14] = [
    ("DEL", |fixture| drop(fixture.client().run("DEL lock:1"))),
    ("UNLINK", |fixture| drop(fixture.client().run("UNLINK lock:1"))),
    ("GETDEL", |fixture| drop(fixture.client().run("GETDEL lock:1"))),
    ("a script", |fixture| {
        let script = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";
        assert_eq!(fixture.client().call(&["EVAL", script, "1", "lock:1", "ann"]), b":1\r\n");
    }),
    ("a transaction", |fixture| {
        fixture.client().send(&[command(&["MULTI"]), command(&["DEL", "lock:1"]), command(&["EXEC"])].concat());
    }),
    ("PEXPIRE", |fixture| drop(fixture.client().run("PEXPIRE lock:1 1"))),
    ("a short lease", |fixture| drop(fixture.client().run("PEXPIRE lock:1 300"))),
    ("RENAME", |fixture| drop(fixture.client().run("RENAME lock:1 elsewhere"))),
    ("FLUSHDB", |fixture| drop(fixture.client().run("FLUSHDB"))),
    ("FLUSHALL", |fixture| drop(fixture.client().run("FLUSHALL ASYNC"))),
    ("a client that bypasses Lockgate", |fixture| drop(fixture.direct_client().run("DEL lock:1"))),
    ("its script", |fixture| drop(fixture.direct_client().call(&["EVAL", "return redis.call('del','lock:1')", "0"]))),
    ("its FLUSHALL", |fixture| drop(fixture.direct_client().run("FLUSHALL"))),
    ("LOCK.FORCE", |fixture| drop(fixture.client().run("LOCK.FORCE lock:1"))),
];

#[test]
fn whichever_way_the_key_comes_free_the_next_one_has_it() {
    for (way, free) in WAYS_TO_FREE {
        let fixture = Fixture::with_config(QUEUEING_RULES);
        fixture.client().take_lock("lock:1", "ann");
        let (mut bob, mut cat) = (fixture.client(), fixture.client());
        bob.send_set_nx("lock:1", "bob");
        fixture.await_waiters("lock:1", 1);
        cat.send_set_nx("lock:1", "cat");
        fixture.await_waiters("lock:1", 2);
        free(&fixture);
        assert_eq!(bob.try_frame(TIMEOUT).ok().as_deref(), Some(&b"+OK\r\n"[..]), "{way}");
        assert_eq!(fixture.direct_client().run("GET lock:1"), Reply::bulk("bob"), "{way}");
        cat.assert_waiting();
        bob.run("DEL lock:1");
        cat.expect_ok();
        assert_eq!(fixture.direct_client().run("GET lock:1"), Reply::bulk("cat"), "{way}");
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
    let (mut bob, mut cat) = (nodes[0].wire(), nodes[1].wire());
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
fn max_wait_cuts_the_wait_of_a_rule() {
    let fixture = Fixture::with_config(&format!("max_wait = '100ms'\n{QUEUEING_RULES}"));
    fixture.client().take_lock("lock:1", "ann");
    assert_eq!(fixture.client().run("SET lock:1 bob NX"), Reply::Nil);
}

#[test]
fn a_higher_level_goes_first() {
    let fixture = Fixture::with_config(&format!("{QUEUEING_RULES}priority = 'high'\n"));
    let mut ann = fixture.client();
    ann.acquires("lock:1", "ann");
    let (mut low, mut plain, mut critical) = (fixture.client(), fixture.client(), fixture.client());
    low.ask_line("LOCK.ACQUIRE lock:1 low WAIT 60000 PRIORITY normal");
    fixture.await_waiters("lock:1", 1);
    plain.send_set_nx("lock:1", "plain");
    fixture.await_waiters("lock:1", 2);
    critical.ask_line("LOCK.ACQUIRE lock:1 critical WAIT 60000 PRIORITY critical");
    fixture.await_waiters("lock:1", 3);
    ann.releases("lock:1", "ann");
    critical.expect_grant();
    critical.releases("lock:1", "critical");
    plain.expect_ok();
    low.assert_waiting();
    plain.run("DEL lock:1");
    low.expect_grant();
}

#[test]
fn a_try_that_does_not_wait_passes_no_waiter() {
    // Pollers use the node whose rule has no `wait`, and a waiter uses the other node.
    let server = RedisServer::start();
    let pollers = Lockgate::for_server(&server);
    let queue = Lockgate::for_server_with(&server, QUEUEING_RULES);
    for round in 0..20 {
        server.wire().run("SET lock:1 holder PX 60000");
        let mut bob = queue.wire();
        bob.send_set_nx("lock:1", "bob");
        eventually("bob waits in line", || {
            (queue.wire().run("LOCK.INFO lock:1").field("waiters") == Reply::Int(1)).then_some(())
        });
        let over = AtomicBool::new(false);
        let passed = std::thread::scope(|scope| {
            let polls = scope.spawn(|| {
                let mut wire = pollers.wire();
                let mut passed = 0;
                while !over.load(Ordering::SeqCst) {
                    passed += usize::from(wire.run("SET lock:1 poller NX PX 60000") == ok());
                }
                passed
            });
            server.wire().run("DEL lock:1");
            let granted = bob.try_frame(TIMEOUT);
            over.store(true, Ordering::SeqCst);
            (polls.join().unwrap(), granted.is_ok())
        });
        assert_eq!(passed, (0, true), "round {round}: how many polls passed the waiter, and whether he got it");
        server.wire().run("FLUSHALL");
    }
}

#[test]
fn a_rule_that_barges_may_pass_waiters() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\nbarge = true\n");
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    assert_eq!(fixture.client().run("SET lock:1 bob NX"), Reply::Nil, "it is the plain command, which does not wait");
}

#[test]
fn a_client_that_has_left_is_passed_over() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let (mut bob, mut cat) = (fixture.client(), fixture.client());
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    cat.send_set_nx("lock:1", "cat");
    fixture.await_waiters("lock:1", 2);
    drop(bob);
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    cat.expect_ok();
}

#[test]
fn client_unblock_ends_the_wait() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    let id = bob.run("CLIENT ID").int();
    let asks = [
        ("SET lock:1 bob NX", "TIMEOUT", Reply::Nil),
        ("SETNX lock:1 bob", "TIMEOUT", Reply::Int(0)),
        ("SET lock:1 bob NX", "ERROR", Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into())),
    ];
    for (form, how, answer) in asks {
        bob.ask_line(form);
        fixture.await_waiters("lock:1", 1);
        assert_eq!(fixture.client().run(&format!("CLIENT UNBLOCK {id} {how}")), Reply::Int(1));
        assert_eq!(bob.reply(), answer, "{form} {how}");
        fixture.await_waiters("lock:1", 0);
    }
    bob.assert_no_pending_reply();
}

#[test]
fn what_is_pipelined_behind_a_wait_comes_after_it_and_nobody_else_is_held_up() {
    // With one worker, all clients share the same links.
    let fixture = Fixture::with_config(&format!("workers = 1\n{NO_YIELD_RULES}"));
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send(&[command(&["GET", "k"]), command(&["SET", "lock:1", "bob", "NX"]), command(&["GET", "lock:1"])].concat());
    assert_eq!(bob.reply(), Reply::Nil);
    fixture.await_waiters("lock:1", 1);
    bob.assert_waiting();
    for number in 0..100 {
        assert_eq!(ann.run(&format!("SET k {number}")), ok());
    }
    ann.run("DEL lock:1");
    bob.expect_ok();
    assert_eq!(bob.reply(), Reply::bulk("bob"));
}

#[test]
fn client_reply_silences_the_answer_and_not_the_wait() {
    let fixture = Fixture::with_config(NO_YIELD_RULES);
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send(
        &[command(&["CLIENT", "REPLY", "SKIP"]), command(&["SET", "lock:1", "bob", "NX"]), command(&["PING"])].concat(),
    );
    fixture.await_waiters("lock:1", 1);
    bob.assert_waiting();
    ann.run("DEL lock:1");
    assert_eq!(bob.reply(), Reply::Simple("PONG".into()));
    assert_eq!(bob.run("GET lock:1"), Reply::bulk("bob"));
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
fn a_full_queue_takes_no_more() {
    let fixture = Fixture::with_config(&format!("{QUEUEING_RULES}max_queue = 1\n"));
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    assert!(fixture.client().run("SET lock:1 cat NX").is_error("QUEUEFULL"));
    bob.assert_waiting();
}

#[test]
fn a_waiting_set_nx_is_a_plain_one_to_a_transaction_and_to_get() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send(
        &["MULTI", "SET lock:1 bob NX", "EXEC"].map(|line| command(&line.split(' ').collect::<Vec<_>>())).concat(),
    );
    assert_eq!(bob.frames(3), b"+OK\r\n+QUEUED\r\n*1\r\n$-1\r\n");
    assert_eq!(bob.run("SET lock:1 bob NX GET"), Reply::bulk("ann"));
    assert_eq!(bob.run("SET lock:1 bob NX KEEPTTL"), Reply::Nil);
}

// ---- Yielding to later commands

#[test]
fn a_waiting_call_yields_to_what_arrives_behind_it() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    // The call yields to a command in the same pipeline, and to one that arrives later.
    bob.send(&[command(&["SET", "lock:1", "bob", "NX"]), command(&["ECHO", "one"])].concat());
    assert_eq!((bob.reply(), bob.reply()), (Reply::Nil, Reply::bulk("one")));
    for form in ["SET lock:1 bob NX PX 60000", "SETNX lock:1 bob"] {
        bob.ask_line(form);
        fixture.await_waiters("lock:1", 1);
        bob.assert_waiting();
        bob.ask_line("ECHO two");
        let no = if form.starts_with("SETNX") { Reply::Int(0) } else { Reply::Nil };
        assert_eq!((bob.reply(), bob.reply()), (no, Reply::bulk("two")));
        fixture.await_waiters("lock:1", 0);
    }
    // The first byte of another command is enough.
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    bob.send(b"*");
    assert_eq!(bob.reply(), Reply::Nil);
    bob.send(b"1\r\n$4\r\nPING\r\n");
    assert_eq!(bob.reply(), Reply::Simple("PONG".into()));
}

#[test]
fn a_call_that_finds_its_lock_free_does_not_yield() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let mut bob = fixture.client();
    bob.send(&[command(&["SET", "lock:1", "bob", "NX"]), command(&["GET", "lock:1"])].concat());
    assert_eq!((bob.reply(), bob.reply()), (ok(), Reply::bulk("bob")));
}

#[test]
fn a_call_that_yields_with_a_ticket_keeps_its_place() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\npoll_ticket = '30s'\n");
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let (mut bob, mut cat) = (fixture.client(), fixture.client());
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    cat.send_set_nx("lock:1", "cat");
    fixture.await_waiters("lock:1", 2);
    bob.ask_line("PING");
    assert_eq!((bob.reply(), bob.reply()), (Reply::Nil, Reply::Simple("PONG".into())));
    ann.run("DEL lock:1");
    cat.assert_waiting();
    bob.take_lock("lock:1", "bob");
    bob.run("DEL lock:1");
    cat.expect_ok();
}

#[test]
fn with_yield_false_a_call_waits_on_and_what_is_behind_it_too() {
    let fixture = Fixture::with_config(NO_YIELD_RULES);
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.send_set_nx("lock:1", "bob");
    bob.ask_line("GET lock:1");
    fixture.await_waiters("lock:1", 1);
    bob.assert_waiting();
    ann.run("DEL lock:1");
    assert_eq!((bob.reply(), bob.reply()), (ok(), Reply::bulk("bob")));
}

// ---- Connections that must not wait

#[test]
fn a_connection_that_holds_a_lock_does_not_wait_for_another() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.take_lock("lock:1", "ann");
    bob.take_lock("lock:2", "bob");
    bob.assert_refused_immediately("lock:1");
    assert_eq!(bob.run("SETNX lock:1 bob"), Reply::Int(0));
    // Free the connection's own lock with a script that Lockgate does not recognize.
    bob.call(&["EVAL", "return redis.call('del',KEYS[1])", "1", "lock:2"]);
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    bob.expect_ok();
}

#[test]
fn a_lock_that_has_become_anothers_is_no_lock_of_the_connection() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.take_lock("lock:1", "ann");
    bob.take_lock("lock:2", "bob");
    bob.run("SELECT 3");
    bob.take_lock("lock:2", "bob");
    bob.run("SELECT 0");
    fixture.direct_client().run("SET lock:2 somebody PX 60000");
    bob.assert_refused_immediately("lock:1");
    let mut direct = fixture.direct_client();
    direct.run("SELECT 3");
    direct.run("DEL lock:2");
    direct.run("LPUSH lock:2 x");
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    bob.expect_ok();
}

#[test]
fn no_connection_waits_for_its_own_lock() {
    for rule in ["", "wait_while_holding = true\n"] {
        let fixture = Fixture::with_config(&format!("{QUEUEING_RULES}{rule}"));
        let mut bob = fixture.client();
        bob.take_lock("lock:1", "bob");
        bob.assert_refused_immediately("lock:1");
        assert_eq!(bob.run("SETNX lock:1 bob"), Reply::Int(0));
        bob.run("DEL lock:1");
        bob.take_lock("lock:1", "bob");
    }
}

#[test]
fn a_rule_may_let_a_connection_wait_while_it_holds_a_lock() {
    let fixture = Fixture::with_config(&format!("{QUEUEING_RULES}wait_while_holding = true\n"));
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.take_lock("lock:1", "ann");
    bob.take_lock("lock:2", "bob");
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    bob.expect_ok();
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

// ---- Poll tickets

#[test]
fn a_poller_with_a_ticket_keeps_its_turn() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\npoll_ticket = '5s'\n");
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    assert_eq!(fixture.client().run("SET lock:1 bob NX PX 60000"), Reply::Nil);
    assert_eq!(fixture.client().run("SET lock:1 cat NX PX 60000"), Reply::Nil);
    ann.run("DEL lock:1");
    assert_eq!(fixture.client().run("SET lock:1 dan NX PX 60000"), Reply::Nil, "others are before him");
    assert_eq!(fixture.client().run("SET lock:1 cat NX PX 60000"), Reply::Nil, "bob is before her");
    fixture.client().take_lock("lock:1", "bob");
    fixture.client().run("DEL lock:1");
    fixture.client().take_lock("lock:1", "cat");
}

#[test]
fn a_poller_whose_wait_runs_out_keeps_its_position() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\nwait = '200ms'\npoll_ticket = '60s'\n");
    fixture.client().take_lock("lock:1", "ann");
    // Each call waits for 200 ms. Later rounds poll in a different order than the first.
    for poller in ["bob", "cat", "dan", "dan", "cat", "bob", "cat"] {
        assert_eq!(fixture.client().run(&format!("SET lock:1 {poller} NX PX 60000")), Reply::Nil);
    }
    for (poller, behind) in [("bob", "cat"), ("cat", "dan"), ("dan", "eve")] {
        assert_eq!(fixture.client().run(&format!("LOCK.POSITION lock:1 {poller}")), Reply::Int(1));
        fixture.client().run("DEL lock:1");
        assert_eq!(fixture.client().run(&format!("SET lock:1 {behind} NX PX 60000")), Reply::Nil, "{poller} is first");
        eventually("the first poller gets the lock", || {
            (fixture.client().run(&format!("SET lock:1 {poller} NX PX 60000")) == ok()).then_some(())
        });
    }
}

#[test]
fn a_waiting_set_nx_whose_key_changes_its_type_is_refused_as_by_redis() {
    let fixture = Fixture::with_config(QUEUEING_RULES);
    for (key, write) in [("lock:list", "RPUSH lock:list x"), ("lock:hash", "HSET lock:hash f x")] {
        fixture.client().take_lock(key, "ann");
        let (mut set, mut setnx, mut acquire) = (fixture.client(), fixture.client(), fixture.client());
        set.send_set_nx(key, "bob");
        setnx.ask_line(&format!("SETNX {key} cat"));
        acquire.send_waiting_acquire(key, "dan");
        fixture.await_waiters(key, 3);
        let mut direct = fixture.direct_client();
        for line in ["MULTI", &format!("DEL {key}"), write, "EXEC"] {
            direct.run(line);
        }
        assert_eq!((set.reply(), setnx.reply()), (Reply::Nil, Reply::Int(0)));
        assert!(acquire.reply().is_error("WRONGTYPE"));
        assert_eq!(direct.run(&format!("TYPE {key}")).text(), key["lock:".len()..]);
    }
}

#[test]
fn a_poll_ticket_expires() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\npoll_ticket = '300ms'\n");
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    assert_eq!(fixture.client().run("SET lock:1 bob NX PX 60000"), Reply::Nil);
    ann.run("DEL lock:1");
    let mut cat = fixture.client();
    eventually("bob does not come back, so cat is next", || {
        (cat.run("SET lock:1 cat NX PX 60000") == ok()).then_some(())
    });
    cat.run("DEL lock:1");
    fixture.await_waiters("lock:1", 0);
    eventually("nothing is left behind", || {
        (fixture.direct_client().run("KEYS lockgate:q:*") == Reply::Array(vec![])).then_some(())
    });
}

// ---- Fallback when queueing is impossible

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
