//! Locks that a node renews: `KEEPALIVE`, `EPHEMERAL`, resuming, and `lock.lost`.

use std::time::{Duration, Instant};

use lockgate_testkit::{Reply, eventually, poll_until};

use super::several_keys::fences;
use crate::client::Client;
use crate::exclusions::COUNTED_LOCKS;
use crate::fixture::Fixture;

cases! {
    keepalive_renews_the_lease_for_as_long_as_the_connection_lives,
    ephemeral_renews_as_well,
    a_shared_hold_is_renewed,
    an_ephemeral_shared_hold_is_renewed,
    a_counted_hold_is_renewed.except(COUNTED_LOCKS),
    a_lock_that_is_resumed_on_another_node_is_renewed_there,
    a_lock_that_was_waited_for_is_renewed,
    the_grant_of_an_async_call_is_renewed,
    only_the_holder_resumes_a_lock_and_only_under_its_fence,
    a_resumed_hold_is_granted_once_and_keeps_its_age,
    maxhold_ends_a_renewed_lock_whose_client_is_silent,
    a_keepalive_lock_keeps_its_lease_when_its_connection_closes,
    an_idle_connection_keeps_its_renewed_lock_from_others,
    a_release_ends_the_renewal,
    asking_again_without_keepalive_ends_the_renewal,
    ephemeral_frees_the_lock_as_soon_as_the_connection_closes,
    the_end_of_an_ephemeral_connection_frees_no_lock_of_another,
    ephemeral_holds_for_a_waiter_that_was_granted_later,
    a_renewed_lock_is_renewed_on_when_it_is_asked_for_together_with_others,
    a_transferred_lock_is_renewed_and_released_for_its_old_holder_no_more.on_one_node(),
    a_holder_whose_renewed_lock_was_lost_is_told.alone().on_one_node(),
    who_holds_a_renewed_lock_is_told_at_once_that_it_was_forced,
    a_client_that_speaks_resp2_is_told_nothing_it_did_not_ask_for.in_one_slot(),
    a_voluntary_release_pushes_no_lock_lost.on_one_node(),
    lock_lost_reaches_subscribers_waiters_and_transactions.in_one_slot(),
    a_renewed_lock_outlives_a_shorter_lease_that_another_call_sets.on_one_node(),
    lock_lost_is_pushed_between_replies_never_within_one,
}

const LEASE_MS: u64 = 2000;
const WATCHED_LEASES: u64 = 3;
/// A node renews a lease when half of it is over, or somewhat earlier.
const MAX_RENEWALS_PER_LEASE: u64 = 6;

/// Watches ann's hold of `job` for several leases, in which the node must renew it, but not much more often than needed.
#[track_caller]
fn assert_renewed(fixture: &Fixture, holder: &mut Client, fence: i64) {
    let mut direct = fixture.direct_client();
    let mut samples = Vec::new();
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_millis(WATCHED_LEASES * LEASE_MS) {
        let expiries = Vec::from_iter(direct.run_on_each("PEXPIRETIME job").iter().map(Reply::int));
        let holding_masters = expiries.iter().filter(|expiry| **expiry > 0).count();
        assert!(2 * holding_masters > expiries.len(), "the lock was lost after {:?}", started_at.elapsed());
        samples.push(expiries);
        std::thread::sleep(Duration::from_millis(50));
    }
    let renewals_on = |master: usize| samples.windows(2).filter(|pair| pair[0][master] != pair[1][master]).count();
    let renewals = (0..samples[0].len()).map(renewals_on).max().unwrap() as u64;
    assert!((WATCHED_LEASES..=WATCHED_LEASES * MAX_RENEWALS_PER_LEASE).contains(&renewals), "{renewals} renewals");
    holder.assert_no_pending_reply();
    for node in fixture.nodes() {
        let holds = node.client().run("LOCK.HOLDERS job OWNER ann");
        assert_eq!(holds.items()[0].field("fence"), Reply::Int(fence));
        assert!(holds.items()[0].field("ttl").int() <= LEASE_MS as i64, "{holds:?}");
        assert_eq!(node.client().run("LOCK.ACQUIRE job stranger"), Reply::Nil);
    }
}

/// Returns the holder's connection.
#[track_caller]
fn acquire_and_assert_renewed(fixture: &Fixture, options: &str) -> Client {
    let mut ann = fixture.node(1).client3();
    let fence = ann.run(&format!("LOCK.ACQUIRE job ann TTL {LEASE_MS} {options}")).int();
    assert_renewed(fixture, &mut ann, fence);
    ann
}

fn keepalive_renews_the_lease_for_as_long_as_the_connection_lives(fixture: &Fixture) {
    drop(acquire_and_assert_renewed(fixture, "KEEPALIVE"));
    fixture.await_free("job");
}

fn ephemeral_renews_as_well(fixture: &Fixture) {
    let mut ann = acquire_and_assert_renewed(fixture, "EPHEMERAL");
    assert_eq!(fixture.node(1).client().run("LOCK.ACQUIRE job bob WAIT 2500"), Reply::Nil);
    assert_eq!(ann.run("LOCK.POSITION job ann"), Reply::Int(0));
}

fn a_shared_hold_is_renewed(fixture: &Fixture) {
    acquire_and_assert_renewed(fixture, "SHARED KEEPALIVE").releases("job", "ann");
}

fn an_ephemeral_shared_hold_is_renewed(fixture: &Fixture) {
    acquire_and_assert_renewed(fixture, "SHARED EPHEMERAL").releases("job", "ann");
}

fn a_counted_hold_is_renewed(fixture: &Fixture) {
    acquire_and_assert_renewed(fixture, "LIMIT 3 PERMITS 2 KEEPALIVE").releases("job", "ann");
}

fn a_lock_that_is_resumed_on_another_node_is_renewed_there(fixture: &Fixture) {
    let mut first = fixture.node(0).client();
    let fence = first.run("LOCK.ACQUIRE job ann TTL 600000 KEEPALIVE").int();
    drop(first);
    let mut ann = fixture.node(1).client3();
    assert_eq!(ann.run(&format!("LOCK.ACQUIRE job ann TTL {LEASE_MS} FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    assert_renewed(fixture, &mut ann, fence);
}

fn a_lock_that_was_waited_for_is_renewed(fixture: &Fixture) {
    let mut holder = fixture.node(0).client();
    holder.acquires("job", "holder");
    let mut ann = fixture.node(1).client3();
    ann.ask_line(&format!("LOCK.PRIORITY job ann high TTL {LEASE_MS} WAIT 60000 KEEPALIVE"));
    fixture.await_waiters("job", 1);
    holder.releases("job", "holder");
    let fence = ann.expect_grant();
    assert_renewed(fixture, &mut ann, fence);
}

fn the_grant_of_an_async_call_is_renewed(fixture: &Fixture) {
    let mut holder = fixture.node(0).client();
    holder.acquires("job", "holder");
    let mut ann = fixture.node(1).client();
    assert_eq!(ann.run(&format!("LOCK.ACQUIRE job ann TTL {LEASE_MS} WAIT 60000 ASYNC KEEPALIVE")), Reply::Int(0));
    holder.releases("job", "holder");
    let fence = ann.run("LOCK.POLL WAIT 60000").items()[0].field("fence").int();
    assert_renewed(fixture, &mut ann, fence);
    assert_eq!(ann.run("LOCK.POLL").items(), []);
}

fn only_the_holder_resumes_a_lock_and_only_under_its_fence(fixture: &Fixture) {
    let fence = fixture.client().acquires("job", "ann");
    let mut client = fixture.client();
    for (key, owner, fence) in [("job", "ann", fence + 1), ("job", "bob", fence), ("free", "ann", fence)] {
        assert_eq!(client.run(&format!("LOCK.ACQUIRE {key} {owner} FENCE {fence} KEEPALIVE")), Reply::Nil);
    }
    assert_eq!(fixture.holder("free"), None);
}

fn a_resumed_hold_is_granted_once_and_keeps_its_age(fixture: &Fixture) {
    let mut clients = fixture.nodes().map(|node| node.client());
    let fence = clients[0].acquires("job", "ann");
    assert_eq!(clients[0].run("LOCK.ACQUIRE job bob WAIT 500"), Reply::Nil);
    for client in &mut clients {
        assert_eq!(client.run(&format!("LOCK.ACQUIRE job ann FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    }
    clients[1].releases("job", "ann");
    let events = eventually("both nodes tell their history", || {
        let events = clients[0].run("LOCK.HISTORY job OWNER ann").items().to_vec();
        events.iter().all(|event| event.field("event") != Reply::bulk("history_missing")).then_some(events)
    });
    let of_kind = |kind: &str| Vec::from_iter(events.iter().filter(|event| event.field("event") == Reply::bulk(kind)));
    assert_eq!(of_kind("acquired").len(), 1, "{events:?}");
    assert!(of_kind("released")[0].field("ms").int() >= 400, "{events:?}");
    eventually("a part of the owner finds them too", || {
        (clients[0].run("LOCK.HISTORY job WHO an*").items().len() == events.len()).then_some(())
    });
}

fn maxhold_ends_a_renewed_lock_whose_client_is_silent(fixture: &Fixture) {
    let mut ann = fixture.node(0).client3();
    let mut bob = fixture.node(1).client();
    for refused in ["MAXHOLD 1000", "KEEPALIVE MAXHOLD 0"] {
        assert!(matches!(ann.run(&format!("LOCK.ACQUIRE job ann {refused}")), Reply::Error(_)), "{refused}");
    }
    let granted = ann.run("LOCK.ACQUIRE job ann TTL 900000 EPHEMERAL MAXHOLD 600000 WITHTTL");
    let fence = granted.items()[0].int();
    assert!(granted.items()[1].int() <= 600_000, "{granted:?}");
    let renewed_at = Instant::now();
    let renewal = format!("LOCK.ACQUIRE job ann TTL {LEASE_MS} FENCE {fence} EPHEMERAL MAXHOLD {}", LEASE_MS + 500);
    assert_eq!(ann.run(&renewal), Reply::Int(fence));
    bob.send_waiting_acquire("job", "bob");
    bob.expect_grant();
    assert!(renewed_at.elapsed() > Duration::from_millis(LEASE_MS + 400), "it was renewed until then");
    assert_eq!(ann.reply().items()[3], Reply::bulk("max_hold"));
}

fn a_keepalive_lock_keeps_its_lease_when_its_connection_closes(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE job ann TTL 600000 KEEPALIVE").int();
    // The release of this lock shows that the node has seen the connection close.
    ann.run("LOCK.ACQUIRE marker ann TTL 600000 EPHEMERAL").int();
    drop(ann);
    fixture.await_free("marker");
    assert_eq!(fixture.holder("job").as_deref(), Some("ann"));
}

fn an_idle_connection_keeps_its_renewed_lock_from_others(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 KEEPALIVE").int();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 2500"), Reply::Nil);
    ann.releases("orders:1", "ann");
    fixture.await_free("orders:1");
    bob.acquires("orders:1", "bob");
}

fn a_release_ends_the_renewal(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1500 KEEPALIVE").int();
    ann.releases("orders:1", "ann");
    fixture.client().run("LOCK.ACQUIRE orders:1 bob TTL 700").int();
    let mut last = i64::MAX;
    eventually("bob's lease runs out", || {
        let pttl = fixture.lease_ms("orders:1");
        assert!(pttl <= last, "somebody renewed it: {pttl} after {last}");
        last = pttl;
        (pttl == -2).then_some(())
    });
}

fn asking_again_without_keepalive_ends_the_renewal(fixture: &Fixture) {
    let mut ann = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 KEEPALIVE").int();
    assert_eq!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000"), Reply::Int(fence));
    fixture.await_free("orders:1");
}

fn ephemeral_frees_the_lock_as_soon_as_the_connection_closes(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000 EPHEMERAL").int();
    ann.run("LOCK.ACQUIRE orders:2 ann TTL 60000 EPHEMERAL").int();
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    let started_at = Instant::now();
    drop(ann);
    bob.expect_grant();
    fixture.await_free("orders:2");
    assert!(started_at.elapsed() < Duration::from_secs(2), "{:?}", started_at.elapsed());
}

fn the_end_of_an_ephemeral_connection_frees_no_lock_of_another(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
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

fn ephemeral_holds_for_a_waiter_that_was_granted_later(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    bob.ask_line("LOCK.ACQUIRE orders:1 bob TTL 60000 WAIT 60000 EPHEMERAL");
    fixture.await_waiters("orders:1", 1);
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    drop(bob);
    fixture.await_free("orders:1");
}

fn a_renewed_lock_is_renewed_on_when_it_is_asked_for_together_with_others(fixture: &Fixture) {
    let mut ann = fixture.client3();
    let fence = ann.run("LOCK.ACQUIRE a ann TTL 1000 KEEPALIVE").int();
    assert_eq!(fences(&ann.run("LOCK.ACQUIREALL 2 a b ann TTL 1000"))[0], fence);
    fixture.await_free("b");
    let started_at = Instant::now();
    eventually("some leases later", || (started_at.elapsed().as_millis() > 2200).then_some(()));
    assert_eq!(ann.run("LOCK.INFO a").field("fence"), Reply::Int(fence));
    ann.assert_no_pending_reply();
    ann.releases("a", "ann");
}

fn a_transferred_lock_is_renewed_and_released_for_its_old_holder_no_more(fixture: &Fixture) {
    let mut ann = fixture.client3();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000 EPHEMERAL");
    ann.run("LOCK.TRANSFER orders:1 ann bob TTL 60000");
    drop(ann);
    assert_eq!(fixture.client().run("LOCK.INFO orders:1").field("owner"), Reply::bulk("bob"));
    // The same holds for a transfer on another connection, and no `lock.lost` is pushed.
    let mut ann = fixture.client3();
    let mut other = fixture.client();
    ann.run("LOCK.ACQUIRE orders:2 ann TTL 1000 KEEPALIVE");
    assert!(other.run("LOCK.TRANSFER orders:2 ann bob TTL 1000").int() > 0);
    fixture.await_free("orders:2");
    ann.assert_no_pending_reply();
}

/// Reads a `lock.lost` push, and returns its key, owner and reason.
#[track_caller]
pub fn read_lock_lost(client: &mut Client) -> (String, String, String) {
    let push = client.reply();
    let Reply::Push(parts) = &push else { panic!("a push was expected, not {push:?}") };
    let texts: Vec<String> = parts.iter().map(Reply::text).collect();
    assert!(texts.len() == 4 && texts[0] == "lock.lost", "{texts:?}");
    (texts[1].clone(), texts[2].clone(), texts[3].clone())
}

fn a_holder_whose_renewed_lock_was_lost_is_told(fixture: &Fixture) {
    let mut ann = fixture.client3();
    let mut direct = fixture.direct_client();
    for (option, loss, reason) in [
        ("KEEPALIVE", "DEL orders:1", "freed"),
        ("EPHEMERAL", "SET orders:1 thief PX 60000", "taken"),
        ("KEEPALIVE", "RENAME {orders:1}other orders:1", "taken"),
        ("KEEPALIVE", "FLUSHALL", "freed"),
    ] {
        direct.run("HSET {orders:1}other f v");
        ann.run(&format!("LOCK.ACQUIRE orders:1 ann TTL 1500 {option}"));
        direct.run(loss);
        assert_eq!(read_lock_lost(&mut ann), ("orders:1".into(), "ann".into(), reason.into()));
        ann.assert_no_pending_reply();
        direct.run("DEL orders:1");
    }
    assert_eq!(fixture.client().run("LOCK.STATS").field("bound_locks"), Reply::Int(0));
}

fn who_holds_a_renewed_lock_is_told_at_once_that_it_was_forced(fixture: &Fixture) {
    let mut ann = fixture.node(0).client();
    ann.run("HELLO 3");
    for node in 0..2 {
        // The first renewal is due in half an hour, so it cannot be what detects the loss.
        ann.run("LOCK.ACQUIRE orders:1 ann TTL 3600000 KEEPALIVE");
        assert_eq!(fixture.node(node).client().run("LOCK.FORCE orders:1"), Reply::Int(1));
        assert_eq!(read_lock_lost(&mut ann).2, "freed");
    }
}

fn a_client_that_speaks_resp2_is_told_nothing_it_did_not_ask_for(fixture: &Fixture) {
    let mut two = fixture.client();
    let mut three = fixture.client3();
    two.run("LOCK.ACQUIRE orders:2 ann TTL 1000 KEEPALIVE");
    three.run("LOCK.ACQUIRE orders:3 ann TTL 2000 KEEPALIVE");
    fixture.direct_client().run("DEL orders:2 orders:3");
    assert_eq!(read_lock_lost(&mut three).0, "orders:3");
    // The RESP3 client's loss came later, so a push for this client would have arrived by now.
    two.assert_no_pending_reply();
    two.call(&["HELLO", "3"]);
    two.assert_no_pending_reply();
}

fn a_voluntary_release_pushes_no_lock_lost(fixture: &Fixture) {
    let mut ann = fixture.client3();
    let mut other = fixture.client();
    ann.run("LOCK.ACQUIRE a ann TTL 1000 KEEPALIVE");
    ann.run("LOCK.ACQUIRE b ann TTL 1000 KEEPALIVE");
    ann.run("LOCK.ACQUIRE c ann TTL 1000 KEEPALIVE");
    ann.run("LOCK.ACQUIRE d ann TTL 1000 KEEPALIVE");
    ann.run("LOCK.ACQUIRE marker ann TTL 3000 KEEPALIVE");
    ann.releases("a", "ann");
    other.releases("b", "ann");
    // Acquiring again on another connection, or transferring the lock, is no loss either.
    other.run("LOCK.ACQUIRE c ann TTL 60000");
    assert!(other.run("LOCK.TRANSFER d ann bob TTL 60000").int() > 0);
    fixture.direct_client().run("DEL marker");
    assert_eq!(read_lock_lost(&mut ann).0, "marker", "renewals that fail later than the others'");
    assert_eq!([fixture.holder("a"), fixture.holder("b")], [None, None], "a renewal brings nothing back");
    ann.assert_no_pending_reply();
}

fn lock_lost_reaches_subscribers_waiters_and_transactions(fixture: &Fixture) {
    let mut subscriber = fixture.client3();
    subscriber.run("SUBSCRIBE ch");
    subscriber.run("LOCK.ACQUIRE a ann TTL 1000 KEEPALIVE");
    let mut waiter = fixture.client3();
    waiter.run("LOCK.ACQUIRE b ann TTL 1000 KEEPALIVE");
    fixture.client().acquires("c", "bob");
    waiter.ask_line("LOCK.ACQUIRE c ann WAIT 60000");
    fixture.await_waiters("c", 1);
    let mut transaction = fixture.client3();
    transaction.run("LOCK.ACQUIRE d ann TTL 1000 KEEPALIVE");
    transaction.run("MULTI");
    transaction.run("SET k v");
    fixture.direct_client().run("DEL a b d");
    for (client, key) in [(&mut subscriber, "a"), (&mut waiter, "b"), (&mut transaction, "d")] {
        assert_eq!(read_lock_lost(client).0, key);
    }
    assert_eq!(transaction.run("EXEC"), Reply::Array(vec![Reply::Simple("OK".into())]));
    fixture.client().releases("c", "bob");
    waiter.expect_grant();
}

fn a_renewed_lock_outlives_a_shorter_lease_that_another_call_sets(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut other = fixture.client();
    let calls = [
        ("a", "LOCK.EXTEND a ann 4000"),
        ("b", "LOCK.ACQUIRE b ann TTL 4000"),
        ("c", "LOCK.ACQUIREALL 1 c ann TTL 4000"),
        ("d", "LOCK.ACQUIRE d ann TTL 4000 KEEPALIVE"),
    ];
    for (key, shorten) in calls {
        ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000 KEEPALIVE")).int();
        assert!(!other.run(shorten).is_error(""), "{shorten}");
    }
    assert_eq!(fixture.client().run("LOCK.ACQUIRE d bob WAIT 4500"), Reply::Nil);
    for (key, shorten) in calls {
        assert_eq!(fixture.holder(key).as_deref(), Some("ann"), "{shorten}");
    }
}

fn lock_lost_is_pushed_between_replies_never_within_one(fixture: &Fixture) {
    let mut ann = fixture.client3();
    let big = "X".repeat(200_000);
    ann.run(&format!("SET big {big}"));
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 600000 KEEPALIVE").int();
    // These are more than a socket holds, so the node is in the middle of a reply when the lock is lost.
    ann.ask_lines(&["GET big"; 50]);
    assert!(ann.reply() == Reply::bulk(&big));
    assert_eq!(fixture.client().run("LOCK.FORCE orders:1"), Reply::Int(1));
    let others = Vec::from_iter((0..50).map(|_| ann.reply()).filter(|reply| *reply != Reply::bulk(&big)));
    assert!(matches!(&others[..], [Reply::Push(parts)] if parts[0] == Reply::bulk("lock.lost")), "{others:?}");
}
