//! A node that misses a recovery. Once an operator has ended the guard, its short leases can be granted again, but it displaces nobody and no fence falls.

use lockgate_testkit::client::{Client, LONG_MS, MINUTE_MS, key};
use lockgate_testkit::deployment::{Deployment, SHORT_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Reply, eventually};
use std::time::{Duration, Instant};

#[test]
fn a_late_recovery_displaces_nobody_and_its_holder_is_told() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, "");
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    let mut bound = deployment.nodes[1].wire3();
    let old_fence = bound.run(&format!("LOCK.ACQUIRE {} bob TTL {MINUTE_MS} KEEPALIVE", key("taken"))).int();
    b.set_nx("library-taken", "first", MINUTE_MS);
    b.acquire_for_a_minute("untouched", "bob");
    b.acquire_for_a_minute("taken-and-released", "bob");
    deployment.upstream.route(1).cut();
    let failed_at = Instant::now();
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.end_guard(0);
    let fence = a.acquire("taken", "ann");
    assert!(failed_at.elapsed() >= Duration::from_secs(3), "the grant did not wait for the grace period");
    assert!(fence > old_fence);
    a.set_nx("library-taken", "second", LONG_MS);
    a.assert_free("taken-and-released");
    deployment.upstream.route(1).heal();

    let push = bound.reply();
    assert_eq!(push.items()[..3], ["lock.lost", &key("taken"), "bob"].map(Reply::bulk));
    b.assert_held("taken", "ann");
    b.assert_held("library-taken", "second");
    a.assert_held("untouched", "bob");
    assert_eq!(a.get("taken-and-released"), Reply::Nil, "a fence below a later holder's is valid again");
    assert!(b.run(&format!("LOCK.GUARD {} {old_fence} INCR data", key("taken"))).is_error("FENCED"));
    eventually("the conflicts are counted", || (b.stat("reclaim_conflicts") >= 2).then_some(()));

    // The loss is final, also after another restart.
    a.release("taken", "ann");
    a.release_by_script("library-taken", "second");
    deployment.upstream.fail(Failure::EmptyRestart);
    b.assert_free("taken");
    b.assert_free("library-taken");
}

#[test]
fn a_late_node_restores_no_fence_that_a_holder_in_any_mode_has_superseded() {
    let modes = [("LIMIT 1", "LIMIT 1"), ("TTL 60000", "SHARED"), ("SHARED", "LIMIT 2"), ("SHARED", "TTL 60000")];
    let acquire = |client: &mut Client, name: &str, owner: &str, mode: &str| {
        let lease = if mode.starts_with("TTL") { String::new() } else { format!(" TTL {MINUTE_MS}") };
        client.run(&format!("LOCK.ACQUIRE {} {owner} {mode}{lease}", key(name))).int()
    };
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, "");
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    let fences: Vec<i64> =
        (0..).zip(modes).map(|(n, (mode, _))| acquire(&mut b, &format!("job{n}"), "ann", mode)).collect();
    let of_reader = acquire(&mut b, "read", "ann", "SHARED");
    deployment.pause(1);
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.end_guard(0);
    let later = modes.iter().enumerate().map(|(n, (_, mode))| (format!("job{n}"), *mode));
    for (name, mode) in later.chain([("read".to_owned(), "SHARED")]) {
        acquire(&mut a, &name, "bob", mode);
        a.release(&name, "bob");
    }
    deployment.resume(1);
    eventually("the conflicts are counted", || (b.stat("reclaim_conflicts") == 4).then_some(()));
    for (n, fence) in fences.iter().enumerate() {
        let reply = b.run(&format!("LOCK.GUARD {} {fence} INCR data", key(&format!("job{n}"))));
        assert!(reply.is_error("FENCED"), "{:?}: {reply:?}", modes[n]);
    }
    assert_eq!(b.run(&format!("LOCK.GUARD {} {of_reader} INCR data", key("read"))), Reply::Int(1));
}

#[test]
fn a_late_node_leaves_a_lock_that_a_peer_has_extended_beyond_the_lease_that_it_knows() {
    const KNOWN_LEASE_MS: u64 = 4000;
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, SHORT_GRACE);
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    b.acquire("job", "ann");
    assert_eq!(b.run(&format!("LOCK.EXTEND {} ann {KNOWN_LEASE_MS}", key("job"))), Reply::Int(1));
    deployment.pause(1);
    assert_eq!(a.run(&format!("LOCK.EXTEND {} ann {LONG_MS}", key("job"))), Reply::Int(1));
    // The master keeps the extension, and no node remembers it.
    deployment.upstream.stop_replication();
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::Crash);
    deployment.restart_node(0);
    deployment.await_grants(0);
    let mut master = deployment.upstream.master().side_wire();
    eventually("the lease that the paused node knows has run out", || {
        (master.run(&format!("PTTL {}", key("job"))).int() < (LONG_MS - KNOWN_LEASE_MS) as i64).then_some(())
    });
    deployment.resume(1);
    deployment.await_grants(1);
    b.assert_held("job", "ann");
}

#[test]
fn a_late_node_leaves_a_released_lock_that_has_come_back_and_been_acquired_again() {
    let locks = [("exclusive", ""), ("shared", " SHARED"), ("counted", " LIMIT 2"), ("written", " SHARED")];
    let acquire_all = |client: &mut Client| {
        locks.map(|(name, mode)| client.run(&format!("LOCK.ACQUIRE {} ann TTL {LONG_MS}{mode}", key(name))).int())
    };
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, SHORT_GRACE);
    let [mut a, mut b] = deployment.clients();
    b.assert_free("first");
    acquire_all(&mut a);
    // The first node must not learn of the releases.
    deployment.pause(0);
    locks.iter().for_each(|(name, _)| b.release(name, "ann"));
    b.assert_free("written");
    deployment.pause(1);
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.resume(0);
    deployment.await_grants(0);
    let fences = acquire_all(&mut a);
    deployment.resume(1);
    deployment.await_grants(1);
    let is_lost = |((name, _), fence): &(&(&str, &str), i64)| {
        b.run(&format!("LOCK.EXTEND {} ann {LONG_MS} FENCE {fence}", key(name))) != Reply::Int(1)
    };
    let lost: Vec<_> = locks.iter().zip(fences).filter(is_lost).collect();
    assert!(lost.is_empty(), "{lost:?}");
}

/// Ann's release and Bob's hold are not in the snapshot. Returns the fences of both.
fn hand_over_after_the_snapshot(deployment: &Deployment) -> (i64, i64) {
    let mut client = deployment.client(0);
    let of_ann = client.acquire("job", "ann");
    deployment.upstream.stop_replication();
    client.release("job", "ann");
    (of_ann, client.acquire("job", "bob"))
}

#[test]
fn a_former_holder_is_refused_after_a_failover_and_a_restart_of_the_node() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Name), 1, SHORT_GRACE);
    let (of_ann, _) = hand_over_after_the_snapshot(&deployment);
    deployment.upstream.fail(Failure::Crash);
    deployment.await_grants(0);
    deployment.restart_node(0);
    let mut client = deployment.client(0);
    assert_eq!(client.try_acquire("job", "ann"), Reply::Nil);
    assert!(client.run(&format!("LOCK.GUARD {} {of_ann} INCR data", key("job"))).is_error("FENCED"));
    client.assert_held("job", "bob");
}

#[test]
fn a_former_holder_gets_a_higher_fence_if_the_node_died_with_the_master() {
    for restarts in [1, 2] {
        let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Name), 1, SHORT_GRACE);
        let (of_ann, of_bob) = hand_over_after_the_snapshot(&deployment);
        deployment.nodes[0].kill();
        deployment.upstream.fail(Failure::Crash);
        for _ in 0..restarts {
            deployment.restart_node(0);
            deployment.await_grants(0);
        }
        let mut client = deployment.client(0);
        assert!(client.acquire("job", "ann") > of_bob, "after {restarts} restarts");
        assert!(client.run(&format!("LOCK.GUARD {} {of_ann} INCR data", key("job"))).is_error("FENCED"));
    }
}

#[test]
fn with_wait_replicas_the_locks_of_a_dead_node_survive_a_promotion() {
    let config = format!("{SHORT_GRACE}wait_replicas = 1");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Name), 2, &config);
    let [mut a, mut b] = deployment.clients();
    b.acquire("held", "bob");
    b.set_nx("library", "token", LONG_MS);
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::Crash);
    a.assert_held("held", "bob");
    a.assert_held("library", "token");
}
