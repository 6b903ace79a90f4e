//! Locks when the client, Lockgate or the upstream server goes away.

mod lease_loss;

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, eventually};
use std::time::{Duration, Instant};

trait TryReply {
    fn try_reply(&mut self, line: &str) -> Option<Reply>;
}

impl TryReply for Wire {
    fn try_reply(&mut self, line: &str) -> Option<Reply> {
        self.ask_line(line);
        self.try_frame(TIMEOUT).ok().map(|frame| Reply::parse(&frame))
    }
}

#[test]
fn shutdown_answers_waiters_and_exits_successfully() {
    let mut fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let (mut bob, mut idle) = (fixture.client(), fixture.client());
    idle.run("PING");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    fixture.lockgate.terminate();
    let reply = bob.reply();
    assert!(reply.is_error("UNAVAILABLE shutting down"), "{reply:?}");
    assert!(bob.read_until_closed(TIMEOUT).is_ok());
    assert!(idle.read_until_closed(TIMEOUT).is_ok_and(|rest| rest.is_empty()));
    let status = fixture.lockgate.exit();
    assert_eq!(status.code(), Some(0), "{status:?}");
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("ann"), "a lease outlives Lockgate");
    assert!(std::net::TcpStream::connect(fixture.lockgate.addr()).is_err());
}

#[test]
fn shutdown_answers_observers() {
    let fixture = Fixture::new();
    let mut observer = fixture.client();
    assert_eq!(observer.run("LOCK.OBSERVE job 0"), Reply::Nil);
    observer.ask_line("LOCK.OBSERVE job 0 WAIT 60000");
    let mut admin = fixture.client();
    eventually("the observer waits", || admin.run("CLIENT LIST").text().contains("flags=b").then_some(()));
    fixture.lockgate.terminate();
    assert!(observer.reply().is_error("UNAVAILABLE shutting down"));
}

#[test]
fn shutdown_finishes_in_time_although_a_client_stays() {
    let mut fixture = Fixture::with_config("drain_timeout = \"500ms\"\n");
    let mut client = fixture.client();
    client.ask(&["BLPOP", "nothing", "0"]);
    fixture.server.await_blocked("blpop", 1);
    let started_at = Instant::now();
    fixture.lockgate.terminate();
    let status = fixture.lockgate.exit();
    assert_eq!(status.code(), Some(0), "{status:?}");
    assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
}

#[test]
fn shutdown_releases_ephemeral_locks_and_keeps_keepalive_leases() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.run("LOCK.ACQUIRE orders:ephemeral ann TTL 60000 EPHEMERAL").int();
    client.run("LOCK.ACQUIRE orders:kept ann TTL 60000 KEEPALIVE").int();
    fixture.lockgate.terminate();
    assert_eq!(fixture.lockgate.exit().code(), Some(0));
    assert_eq!(fixture.holder("orders:ephemeral"), None);
    assert_eq!(fixture.holder("orders:kept").as_deref(), Some("ann"));
}

#[test]
fn after_a_crash_of_lockgate_locks_hold_until_their_lease_ends() {
    let mut fixture = Fixture::new();
    let mut ann = fixture.client();
    let first = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1500").int();
    fixture.lockgate.kill();
    fixture.lockgate = Lockgate::for_server(&fixture.server);
    let mut bob = fixture.client();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob"), Reply::Nil);
    assert!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 60000").int() > first);
}

#[test]
fn the_holder_keeps_its_lock_over_a_crash_of_lockgate() {
    let mut fixture = Fixture::new();
    let first = fixture.client().acquires("orders:1", "ann");
    fixture.lockgate.kill();
    fixture.lockgate = Lockgate::for_server(&fixture.server);
    let mut ann = fixture.client();
    assert_eq!(ann.acquires("orders:1", "ann"), first, "a repeat, also by way of another Lockgate");
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann FENCE {first}")), Reply::Int(1));
}

#[test]
fn while_the_upstream_is_away_calls_end_quickly_and_waiting_ones_go_on() {
    let mut fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    fixture.server.kill();
    for line in ["LOCK.ACQUIRE orders:2 cat", "LOCK.RELEASE orders:1 ann", "LOCK.INFO orders:1"] {
        let started_at = Instant::now();
        let reply = eventually("the call is refused", || {
            // A connection whose link broke mid-request may be closed, so use a new one to get the error.
            fixture.client().try_reply(line)
        });
        assert!(reply.is_error("UNAVAILABLE"), "{line}: {reply:?}");
        assert!(started_at.elapsed() < Duration::from_secs(8), "{line}: {:?}", started_at.elapsed());
    }
    bob.assert_waiting();
    // The server restarts empty. The lock is restored, and the waiter is still next.
    fixture.server.restart();
    eventually("ann releases her lock", || {
        (fixture.client().try_reply("LOCK.RELEASE orders:1 ann")? == Reply::Int(1)).then_some(())
    });
    bob.expect_grant();
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("bob"));
}

#[test]
fn a_wait_ends_in_its_time_also_while_the_upstream_is_away() {
    let mut fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.acquires("orders:1", "ann");
    bob.ask_line("LOCK.ACQUIRE orders:1 bob WAIT 1500");
    fixture.await_waiters("orders:1", 1);
    fixture.server.kill();
    let started_at = Instant::now();
    let reply = bob.reply();
    assert!(reply == Reply::Nil || reply.is_error("UNAVAILABLE"), "{reply:?}");
    assert!(started_at.elapsed() < Duration::from_secs(6), "{:?}", started_at.elapsed());
}

#[test]
fn lockgate_starts_without_its_upstream_and_serves_when_it_comes() {
    let mut server = RedisServer::start();
    server.kill();
    let lockgate = Lockgate::for_server(&server);
    let reply = lockgate.wire().run("LOCK.ACQUIRE orders:1 ann");
    assert!(reply.is_error("UNAVAILABLE"), "{reply:?}");
    server.restart();
    let fixture = Fixture { lockgate, server };
    // Each worker thread connects to the upstream independently.
    for number in 0..8 {
        eventually("the lock is granted", || {
            let reply = fixture.client().try_reply(&format!("LOCK.ACQUIRE orders:{number} ann"))?;
            matches!(reply, Reply::Int(1..)).then_some(())
        });
    }
}

#[test]
fn a_broken_link_loses_no_waiter() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    // Kill all of Lockgate's links at once.
    fixture.direct_client().run("CLIENT KILL TYPE normal SKIPME yes");
    let mut cat = fixture.client();
    let released = eventually("the release goes through", || {
        cat = fixture.client();
        cat.try_reply("LOCK.RELEASE orders:1 ann").filter(|reply| !reply.is_error("UNAVAILABLE"))
    });
    assert!(matches!(released, Reply::Int(-1..=1)), "{released:?}");
    bob.expect_grant();
}
