//! A lock that has ended stays ended, and old data does not bring it back.

use super::NOTICE_TIME;
use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Failure, UpstreamKind};
use lockgate_testkit::{Reply, eventually};

#[test]
fn an_old_snapshot_brings_no_lock_back_however_often_it_is_loaded() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    for name in ["released", "retaken", "released-later"] {
        a.acquire(name, "ann");
        b.set_nx(&format!("library-{name}"), "first", LONG_MS);
    }
    deployment.upstream.stop_replication();
    for name in ["released", "retaken"] {
        b.release(name, "ann");
        a.release_by_script(&format!("library-{name}"), "first");
    }
    b.acquire("retaken", "bob");
    a.set_nx("library-retaken", "second", LONG_MS);
    std::thread::sleep(NOTICE_TIME);
    let mut fence = 0;
    for is_second_restart in [false, true] {
        deployment.upstream.fail(Failure::Crash);
        let earlier_fence = std::mem::replace(&mut fence, deployment.await_grants(0));
        assert!(fence > earlier_fence);
        assert_eq!([a.get("released"), a.get("library-released")], [Reply::Nil, Reply::Nil]);
        a.assert_held("retaken", "bob");
        b.assert_held("library-retaken", "second");
        if !is_second_restart {
            b.release("released-later", "ann");
            a.release_by_script("library-released-later", "first");
        }
    }
    assert_eq!([a.get("released-later"), a.get("library-released-later")], [Reply::Nil, Reply::Nil]);
}

#[test]
fn a_lock_that_ended_around_lockgate_or_through_a_lost_node_is_not_restored() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    let mut master = deployment.upstream.master().side_wire();
    for name in ["held", "deleted", "deleted-later", "released-elsewhere"] {
        a.acquire(name, "ann");
        a.set_nx(&format!("library-{name}"), "token", LONG_MS);
    }
    master.run(&format!("DEL {} {}", key("deleted"), key("library-deleted")));
    // From now on the node learns of changes by notification.
    std::thread::sleep(NOTICE_TIME);
    master.run(&format!("DEL {} {}", key("deleted-later"), key("library-deleted-later")));
    b.release("released-elsewhere", "ann");
    b.release_by_script("library-released-elsewhere", "token");
    deployment.nodes[1].terminate();
    deployment.nodes[1].exit();
    std::thread::sleep(NOTICE_TIME);
    deployment.upstream.fail(Failure::EmptyRestart);
    a.assert_held("held", "ann");
    a.assert_held("library-held", "token");
    for name in ["deleted", "deleted-later", "released-elsewhere"] {
        a.assert_free(name);
        a.assert_free(&format!("library-{name}"));
    }
}

#[test]
fn an_expired_or_shortened_lease_is_not_restored() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    // A node refuses a lease that ends before its peer has heard of it, and a node's first lease takes several round trips.
    a.run(&format!("LOCK.ACQUIRE {} ann TTL 1500", key("expired"))).int();
    let mut shorten = |client: Option<&mut Client>, name: &str| {
        let library_name = format!("library-{name}");
        a.acquire(name, "ann");
        a.set_nx(&library_name, "token", LONG_MS);
        let client = client.unwrap_or(&mut a);
        assert_eq!(client.run(&format!("LOCK.EXTEND {} ann 1500", key(name))), Reply::Int(1));
        client.renew_by_script(&library_name, "token", 1500);
    };
    shorten(Some(&mut b), "elsewhere");
    std::thread::sleep(NOTICE_TIME);
    shorten(None, "here");
    let names = ["expired", "elsewhere", "library-elsewhere", "here", "library-here"];
    eventually("the leases end", || names.iter().all(|name| a.get(name) == Reply::Nil).then_some(()));
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    eventually("the leases stay ended", || names.iter().all(|name| a.get(name) == Reply::Nil).then_some(()));
}

#[test]
fn a_flush_is_not_undone_and_later_locks_are_protected() {
    for is_through_lockgate in [true, false] {
        let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
        let [mut a, mut b] = deployment.clients();
        a.acquire("of-a", "ann");
        b.acquire("of-b", "bob");
        b.set_nx("library", "token", LONG_MS);
        if is_through_lockgate {
            a.run("FLUSHALL");
        } else {
            deployment.upstream.master().side_wire().run("FLUSHALL");
        }
        std::thread::sleep(NOTICE_TIME);
        a.acquire("later-of-a", "ann");
        b.acquire("later-of-b", "bob");
        let flushed = ["of-a", "of-b", "library"];
        flushed.iter().for_each(|name| assert_eq!(a.get(name), Reply::Nil, "{name}"));
        deployment.upstream.fail(Failure::EmptyRestart);
        a.assert_held("later-of-b", "bob");
        b.assert_held("later-of-a", "ann");
        flushed.iter().for_each(|name| assert_eq!(a.get(name), Reply::Nil, "{name}, {is_through_lockgate}"));
    }
}

#[test]
fn a_flush_of_one_database_leaves_the_others_protected() {
    for (flushed_db, kept_db) in [(1, 0), (0, 1)] {
        let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
        let [mut flushed, mut kept] = [flushed_db, kept_db].map(|db| deployment.client(0).in_db(db));
        flushed.acquire("held", "ann");
        kept.acquire("held", "ann");
        flushed.run("FLUSHDB");
        std::thread::sleep(NOTICE_TIME);
        deployment.upstream.fail(Failure::EmptyRestart);
        deployment.client(1).in_db(kept_db).assert_held("held", "ann");
        flushed.assert_free("held");
    }
}
