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
fn shutdown_answers_waiters_and_observers_and_releases_only_ephemeral_locks() {
    let mut fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    ann.run("LOCK.ACQUIRE ephemeral ann TTL 60000 EPHEMERAL").int();
    ann.run("LOCK.ACQUIRE renewed ann TTL 60000 KEEPALIVE").int();
    let [mut bob, mut idle, mut observer] = [(); 3].map(|()| fixture.client());
    observer.ask_line("LOCK.OBSERVE job 0 WAIT 60000");
    eventually("the observer waits", || ann.run("CLIENT LIST").text().contains("flags=b").then_some(()));
    idle.run("PING");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    fixture.lockgate.terminate();
    for reply in [bob.reply(), observer.reply()] {
        assert!(reply.is_error("UNAVAILABLE shutting down"), "{reply:?}");
    }
    assert!(bob.read_until_closed(TIMEOUT).is_ok());
    assert!(idle.read_until_closed(TIMEOUT).is_ok_and(|rest| rest.is_empty()));
    let status = fixture.lockgate.exit();
    assert_eq!(status.code(), Some(0), "{status:?}");
    let holders = ["orders:1", "renewed", "ephemeral"].map(|key| fixture.holder(key));
    assert_eq!(holders, [Some("ann".into()), Some("ann".into()), None]);
    assert!(std::net::TcpStream::connect(fixture.lockgate.addr()).is_err());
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
fn after_a_crash_of_lockgate_locks_hold_until_their_lease_ends() {
    let mut fixture = Fixture::new();
    let first = fixture.client().acquires("orders:1", "ann");
    fixture.lockgate.kill();
    fixture.lockgate = Lockgate::for_server(&fixture.server);
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob"), Reply::Nil);
    assert_eq!(ann.acquires("orders:1", "ann"), first, "the holder repeats its call");
    assert_eq!(ann.run(&format!("LOCK.EXTEND orders:1 ann 100 FENCE {first}")), Reply::Int(1));
    assert!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 60000").int() > first);
}

#[test]
fn while_the_upstream_is_away_calls_end_quickly_and_waiting_ones_go_on() {
    let mut fixture = Fixture::new();
    let mut ann = fixture.client();
    let mut bob = fixture.client();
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
    let mut ann = fixture.client();
    let mut bob = fixture.client();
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
    let mut ann = fixture.client();
    let mut bob = fixture.client();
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
