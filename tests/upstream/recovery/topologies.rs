//! On every topology, the new master gets each kind of change to a lock that the old one did not pass on.

use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, ServerKind, eventually, on_each_server, tools};

/// A lease that is later extended.
const SHORT_MS: u64 = LONG_MS / 2;
/// Allows for rounding, and for the drift between the server's clock and the test's.
const CLOCK_MARGIN: Duration = Duration::from_millis(50);
/// A restored lease is longer by the time that it took to write.
const MAX_ADDED_LEASE: Duration = Duration::from_secs(30);

const HELD: &str = "kept new-0 new-1 all-0 all-1 extended repeated transferred retaken handed-over library-kept library-new \
                    library-renewed library-retaken library-handed-over after-library before-library";
const FREE: &str = "released released-elsewhere forced brief library-released library-brief";

/// The locks that the replicas get.
fn take_locks([a, b]: &mut [Client; 2]) {
    for name in "kept transferred retaken handed-over before-library released released-elsewhere forced".split(' ') {
        a.acquire(name, "ann");
    }
    for name in ["extended", "repeated"] {
        a.run(&format!("LOCK.ACQUIRE {} ann TTL {SHORT_MS}", key(name))).int();
    }
    for name in ["kept", "renewed", "retaken", "handed-over", "released", "deleted"] {
        b.set_nx(&format!("library-{name}"), "first", SHORT_MS);
    }
    b.set_nx("after-library", "first", SHORT_MS);
}

/// Changes those locks and takes others, mostly through the node that did not grant them. Returns the highest fence.
fn change_locks(deployment: &Deployment, [a, b]: &mut [Client; 2]) -> i64 {
    a.acquire("new-0", "ann");
    b.acquire("new-1", "bob");
    b.run(&format!("LOCK.ACQUIREALL 2 {} {} bob TTL {LONG_MS}", key("all-0"), key("all-1"))).items();
    assert_eq!(b.run(&format!("LOCK.EXTEND {} ann {LONG_MS}", key("extended"))), Reply::Int(1));
    b.acquire("repeated", "ann");
    b.run(&format!("LOCK.TRANSFER {} ann bob", key("transferred"))).int();
    a.release("retaken", "ann");
    b.acquire("retaken", "bob");
    let waits = format!("LOCK.ACQUIRE {} bob TTL {LONG_MS} WAIT 60000", key("handed-over"));
    let mut waiter = deployment.enqueue(1, "handed-over", "bob", &waits);
    a.release("handed-over", "ann");
    waiter.expect_grant();
    a.release("released", "ann");
    b.release("released-elsewhere", "ann");
    assert_eq!(b.run(&format!("LOCK.FORCE {}", key("forced"))), Reply::Int(1));
    a.acquire("brief", "ann");
    b.release("brief", "ann");

    a.set_nx("library-brief", "first", LONG_MS);
    a.set_nx("library-new", "second", LONG_MS);
    a.renew_by_script("library-renewed", "first", LONG_MS);
    b.release_by_script("library-retaken", "first");
    a.set_nx("library-retaken", "second", LONG_MS);
    let waits = format!("SET {} second NX PX {LONG_MS}", key("library-handed-over"));
    let mut waiter = deployment.enqueue(0, "library-handed-over", "second", &waits);
    b.release_by_script("library-handed-over", "first");
    assert_eq!(waiter.reply().text(), "OK");
    a.release_by_script("library-released", "first");
    assert_eq!(a.run(&format!("DEL {}", key("library-deleted"))), Reply::Int(1));
    b.release_by_script("library-brief", "first");
    a.release("before-library", "ann");
    b.set_nx("before-library", "second", LONG_MS);
    b.release_by_script("after-library", "first");
    a.acquire("after-library", "ann")
}

/// A key's value on the master, and the earliest and latest end of its lease.
fn read_lease(upstream: &Upstream, name: &str) -> (Reply, Instant, Instant) {
    let mut master = upstream.master().side_wire();
    let sent_at = Instant::now();
    let ttl = Duration::from_millis(master.run(&format!("PTTL {}", key(name))).int().max(0).cast_unsigned());
    (master.run(&format!("GET {}", key(name))), sent_at + ttl, Instant::now() + ttl)
}

fn assert_locks_survive(upstream: Upstream, failure: Failure) {
    let config =
        format!("{LONG_GRACE}lock_keys = [{{ match = '*handed-over', wait = '60s' }}, {{ match = 'lock:*' }}]");
    let mut deployment = Deployment::start(upstream, 2, &config);
    let mut clients = deployment.clients();
    take_locks(&mut clients);
    deployment.upstream.stop_replication();
    let highest_fence = change_locks(&deployment, &mut clients);
    let leases: Vec<_> = HELD.split(' ').map(|name| (name, read_lease(&deployment.upstream, name))).collect();
    deployment.upstream.fail(failure);
    // The first grant on the new master comes after every node's recovery.
    assert!(deployment.await_grants(0) > highest_fence);
    for (name, (value, earliest_end, latest_end)) in leases {
        let restored = read_lease(&deployment.upstream, name);
        assert_eq!(restored.0, value, "{name}");
        assert!(restored.2 + CLOCK_MARGIN >= earliest_end, "'{name}' ends {:?} early", earliest_end - restored.2);
        assert!(restored.1 <= latest_end + MAX_ADDED_LEASE, "'{name}' ends {:?} late", restored.1 - latest_end);
    }
    for name in FREE.split(' ') {
        assert_eq!(read_lease(&deployment.upstream, name).0, Reply::Nil, "{name}");
    }
    let deleted = read_lease(&deployment.upstream, "library-deleted").0;
    assert_eq!(
        deleted == Reply::Nil,
        failure == Failure::EmptyRestart,
        "a `DEL` carries no token, so it is not repeated"
    );
    assert!(deployment.await_grants(1) > highest_fence);
    let [a, b] = &mut clients;
    assert_eq!(a.acquire("after-library", "ann"), highest_fence, "a holder keeps its fence");
    assert_eq!(b.run(&format!("LOCK.GUARD {} {highest_fence} SET {{b}}data 1", key("after-library"))).text(), "OK");
    b.assert_held("new-0", "ann");
    a.assert_held("new-1", "bob");
    a.release("new-1", "bob");
    b.release_by_script("library-new", "second");
    // Either node can restore a lease that was copied.
    eventually("the restored locks are counted", || (a.stat("reclaimed") + b.stat("reclaimed") > 0).then_some(()));
    assert_eq!([a, b].map(|client| client.stat("reclaim_conflicts")), [0, 0]);
}

#[test]
fn locks_survive_an_empty_restart() {
    assert_locks_survive(Upstream::for_failovers(UpstreamKind::OneServer), Failure::EmptyRestart);
}

on_each_server!(locks_survive_a_restart_from_an_older_snapshot);
fn locks_survive_a_restart_from_an_older_snapshot(kind: ServerKind) {
    assert_locks_survive(Upstream::for_failovers_with(UpstreamKind::OneServer, kind, &[]), Failure::Crash);
}

#[test]
fn locks_survive_a_restart_of_redis_62() {
    assert_locks_survive(
        Upstream::for_failovers_with(UpstreamKind::OneServer, ServerKind::Redis62, &[]),
        Failure::Crash,
    );
}

#[test]
fn locks_survive_when_the_name_moves_to_a_replica() {
    for failure in [Failure::Crash, Failure::Planned] {
        assert_locks_survive(Upstream::for_failovers(UpstreamKind::Name), failure);
    }
}

#[test]
fn locks_survive_a_sentinel_failover() {
    assert_locks_survive(Upstream::for_failovers(UpstreamKind::Sentinel), Failure::Crash);
}

#[test]
fn locks_survive_a_cluster_failover() {
    assert_locks_survive(Upstream::for_failovers(UpstreamKind::Cluster), Failure::Crash);
}

#[test]
fn locks_survive_an_embedded_server_that_loses_its_files() {
    let folder = tempfile::tempdir().unwrap();
    let mut lockgate = Lockgate::serve(&[], Some(&format!("data_dir = {:?}", folder.path())));
    let mut client = Client::new(&lockgate);
    let fence = client.acquire("held", "ann");
    client.set_nx("library", "token", LONG_MS);
    client.run("SET data 1");
    let info = client.run("INFO server").text();
    let pid = info.lines().find_map(|line| line.strip_prefix("process_id:")).unwrap().parse().unwrap();
    std::fs::remove_dir_all(folder.path().join("appendonlydir")).unwrap();
    tools::signal(pid, Signal::SIGKILL);
    eventually("the server is empty", || (client.run("GET data") == Reply::Nil).then_some(()));
    client.assert_held("held", "ann");
    client.assert_held("library", "token");
    assert_eq!(client.acquire("held", "ann"), fence);
    lockgate.terminate();
    lockgate.exit();
}

#[test]
fn each_database_gets_its_own_locks_back() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut clients = [(0, 0), (1, 3), (0, 15)].map(|(node, db)| deployment.client(node).in_db(db));
    for (at, client) in clients.iter_mut().enumerate() {
        client.acquire("released-in-3", &format!("owner-{at}"));
        client.set_nx("library-released-in-3", "same", LONG_MS);
    }
    deployment.upstream.stop_replication();
    for (at, client) in clients.iter_mut().enumerate() {
        client.acquire("held", &format!("owner-{at}"));
    }
    clients[1].release("released-in-3", "owner-1");
    clients[1].release_by_script("library-released-in-3", "same");
    for failure in [Failure::Crash, Failure::EmptyRestart] {
        deployment.upstream.fail(failure);
        clients[1].assert_held("held", "owner-1");
        assert_eq!(
            ["released-in-3", "library-released-in-3"].map(|name| clients[1].get(name)),
            [Reply::Nil, Reply::Nil]
        );
        for at in [0, 2] {
            clients[at].assert_held("held", &format!("owner-{at}"));
            clients[at].assert_held("released-in-3", &format!("owner-{at}"));
            clients[at].assert_held("library-released-in-3", "same");
        }
    }
}

#[test]
fn a_lock_whose_slot_has_moved_is_restored_on_its_new_shard() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let [mut a, mut b] = deployment.clients();
    let cluster = deployment.upstream.cluster();
    let moved = cluster.key_on(1, "lock");
    let acquire = |client: &mut Client, owner| client.run(&format!("LOCK.ACQUIRE {moved} {owner} TTL {LONG_MS}"));
    let fence = acquire(&mut a, "ann").int();
    deployment.upstream.stop_replication();
    cluster.migrate_slot(&moved, 0);
    let redirect = format!("MOVED {} {}", cluster.slot(&moved), cluster.servers[0].addr());
    eventually("the replica knows of the move", || {
        deployment.upstream.replica().side_wire().run(&format!("GET {moved}")).is_error(&redirect).then_some(())
    });
    deployment.upstream.fail(Failure::Takeover);
    deployment.await_grants(1);
    assert_eq!(acquire(&mut b, "bob"), Reply::Nil);
    assert_eq!(acquire(&mut a, "ann"), Reply::Int(fence));
}

#[test]
fn an_uncontended_call_costs_one_script() {
    let deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut client = deployment.client(0);
    let mut master = deployment.upstream.master().side_wire();
    client.assert_free("first");
    master.run("CONFIG RESETSTAT");
    (0..100).for_each(|number| client.assert_free(&number.to_string()));
    let stats = master.run("INFO commandstats").text();
    let calls = stats.split_once("cmdstat_evalsha:calls=").unwrap().1.split(',').next().unwrap();
    // The rest are the leader's renewals.
    assert!((200..250).contains(&calls.parse::<u32>().unwrap()), "{stats}");
}
