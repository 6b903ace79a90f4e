//! Locks when the client, Lockgate or the upstream server goes away.

mod lease_loss;

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, eventually, poll_until};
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

#[test]
fn keepalive_renews_the_lease_for_as_long_as_the_connection_lives() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.direct_client());
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1500 KEEPALIVE").int();
    let mut renewals = 0;
    let mut last = i64::MAX;
    eventually("the lease is renewed three times", || {
        let pttl = bob.run("PTTL orders:1").int();
        assert!(pttl > 0, "the lock was lost: {pttl}");
        renewals += i32::from(pttl > last);
        last = pttl;
        (renewals >= 3).then_some(())
    });
    assert_eq!(ann.run("LOCK.INFO orders:1").field("fence"), Reply::Int(fence));
    drop(ann);
    // After the disconnect the lock is neither renewed nor released, so it expires.
    eventually("the lease ends", || (bob.run("EXISTS orders:1") == Reply::Int(0)).then_some(()));
}

#[test]
fn an_idle_connection_keeps_its_renewed_lock_from_others() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 KEEPALIVE").int();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 2500"), Reply::Nil);
    ann.releases("orders:1", "ann");
    bob.acquires("orders:1", "bob");
}

#[test]
fn a_release_ends_the_renewal() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1500 KEEPALIVE").int();
    ann.releases("orders:1", "ann");
    fixture.client().run("LOCK.ACQUIRE orders:1 bob TTL 700").int();
    let mut observer = fixture.direct_client();
    let mut last = i64::MAX;
    eventually("bob's lease runs out", || {
        let pttl = observer.run("PTTL orders:1").int();
        assert!(pttl <= last, "somebody renewed it: {pttl} after {last}");
        last = pttl;
        (pttl == -2).then_some(())
    });
}

#[test]
fn asking_again_without_keepalive_ends_the_renewal() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 KEEPALIVE").int();
    assert_eq!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000"), Reply::Int(fence));
    eventually("its lease runs out", || fixture.holder("orders:1").is_none().then_some(()));
}

#[test]
fn ephemeral_frees_the_lock_as_soon_as_the_connection_closes() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000 EPHEMERAL").int();
    ann.run("LOCK.ACQUIRE orders:2 ann TTL 60000 EPHEMERAL").int();
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    let started_at = Instant::now();
    drop(ann);
    bob.expect_grant();
    eventually("the other lock is free too", || fixture.holder("orders:2").is_none().then_some(()));
    assert!(started_at.elapsed() < Duration::from_secs(2), "{:?}", started_at.elapsed());
}

#[test]
fn ephemeral_renews_as_well() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 EPHEMERAL").int();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 2500"), Reply::Nil);
    assert_eq!(ann.run("LOCK.POSITION orders:1 ann"), Reply::Int(0));
}

#[test]
fn the_end_of_an_ephemeral_connection_frees_no_lock_of_another() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000 EPHEMERAL").int();
    ann.releases("orders:1", "ann");
    bob.acquires("orders:1", "bob");
    // A hold that the same owner acquired again on a newer connection also survives.
    ann.run("LOCK.ACQUIRE orders:2 ann TTL 60000 EPHEMERAL").int();
    let mut newer = fixture.client();
    newer.acquires("orders:2", "ann");
    drop(ann);
    let lost = poll_until(Duration::from_millis(500), || {
        (fixture.holder("orders:1").as_deref() != Some("bob") || fixture.holder("orders:2").as_deref() != Some("ann"))
            .then_some(())
    });
    assert!(lost.is_none(), "a lock was freed that was another's");
}

#[test]
fn ephemeral_holds_for_a_waiter_that_was_granted_later() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    ann.acquires("orders:1", "ann");
    bob.ask_line("LOCK.ACQUIRE orders:1 bob TTL 60000 WAIT 60000 EPHEMERAL");
    fixture.await_waiters("orders:1", 1);
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    drop(bob);
    eventually("the lock is free", || fixture.holder("orders:1").is_none().then_some(()));
}
