//! What waits during a recovery and what does not. A paused node keeps the recovery from ending.

use lockgate_testkit::client::{LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Reply, Wire, eventually};
use std::time::Duration;

/// Sends a command on a new connection, which is known to reach the master.
fn send(deployment: &Deployment, node: usize, args: &[&str]) -> Wire {
    deployment.client(node).run("GET {b}data");
    let mut wire = deployment.nodes[node].wire();
    wire.ask(args);
    wire
}

fn send_line(deployment: &Deployment, node: usize, line: &str) -> Wire {
    send(deployment, node, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn lock_commands_and_the_commands_behind_them_wait_and_other_connections_do_not() {
    let config = format!("{LONG_GRACE}links.hold = '200ms'\nlinks.reply_timeout = '500ms'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    let fence = b.acquire("held", "bob");
    b.acquire("released", "bob");
    let mut waiter =
        deployment.enqueue(0, "held", "cat", &format!("LOCK.ACQUIRE {} cat TTL {LONG_MS} WAIT 60000", key("held")));
    deployment.pause(1);
    deployment.begin_recovery();
    let lines = [
        (format!("LOCK.ACQUIRE {} ann", key("held")), Reply::Nil),
        (format!("SET {} ann NX PX {LONG_MS}", key("held")), Reply::Nil),
        (format!("LOCK.ACQUIREALL 2 {} {} ann", key("free"), key("held")), Reply::Nil),
        (format!("LOCK.EXTEND {} bob {LONG_MS}", key("held")), Reply::Int(1)),
        (format!("LOCK.GUARD {} {fence} INCR guarded", key("held")), Reply::Int(1)),
        (format!("LOCK.RELEASE {} bob", key("released")), Reply::Int(1)),
    ];
    let mut calls = lines.map(|(line, reply)| (send_line(&deployment, 0, &line), line, reply));
    calls.iter_mut().for_each(|(wire, ..)| wire.ask_line("INCR behind"));
    // Longer than `links.hold` and `links.reply_timeout`.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!([a.run("INCR beside"), a.run("GET behind")], [Reply::Int(1), Reply::Nil]);
    for (wire, line, _) in &mut calls {
        assert!(wire.try_frame(Duration::from_millis(10)).is_err(), "{line} does not wait");
    }
    deployment.resume(1);
    for (mut wire, line, reply) in calls {
        assert_eq!(wire.reply(), reply, "{line}");
        wire.reply().int();
    }
    a.assert_free("released");
    waiter.assert_waiting();
    b.release("held", "bob");
    assert!(waiter.expect_grant() > fence);
}

#[test]
fn a_library_releases_and_renews_its_lock_during_recovery() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    a.set_nx("released", "token", LONG_MS);
    b.set_nx("deleted", "token", LONG_MS);
    b.set_nx("renewed", "token", LONG_MS / 2);
    deployment.pause(1);
    deployment.begin_recovery();
    let calls = [
        send(&deployment, 0, &["EVAL", RELEASE_SCRIPT, "1", &key("released"), "token"]),
        send(&deployment, 0, &["DEL", &key("deleted")]),
        send(&deployment, 0, &["EVAL", RENEW_SCRIPT, "1", &key("renewed"), "token", &LONG_MS.to_string()]),
    ];
    a.run("GET data");
    deployment.resume(1);
    assert_eq!(calls.map(|mut wire| wire.reply().int()), [1; 3]);
    a.assert_free("released");
    a.assert_free("deleted");
    assert!(a.run(&format!("PTTL {}", key("renewed"))).int() > LONG_MS as i64 / 2);
}

#[test]
fn a_node_that_starts_during_recovery_waits_for_it() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(0).assert_free("first");
    deployment.client(1).acquire("held", "bob");
    deployment.pause(1);
    deployment.begin_recovery();
    deployment.add_node();
    let mut rival = send_line(&deployment, 2, &format!("LOCK.ACQUIRE {} rival", key("held")));
    assert!(rival.try_frame(Duration::from_millis(500)).is_err());
    deployment.resume(1);
    assert_eq!(rival.reply(), Reply::Nil);
}

#[test]
fn a_freeze_stops_the_acquires_that_wait_for_a_recovery() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(0).assert_free("first");
    deployment.client(1).acquire("held", "bob");
    deployment.pause(1);
    deployment.begin_recovery();
    let mut waiting = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} ann", key("job")));
    waiting.assert_waiting();
    // The reply waits for the paused node.
    let _freezing = send_line(&deployment, 0, "LOCK.FREEZE lock:* incident");
    let mut observer = deployment.client(0);
    eventually("the node knows the freeze", || (observer.run("LOCK.FREEZES").items().len() == 1).then_some(()));
    deployment.resume(1);
    assert!(waiting.reply().is_error("FROZEN"));
}

#[test]
fn a_node_without_locks_waits_for_its_peers() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(1).acquire("held", "bob");
    deployment.pause(1);
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut rival = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} rival", key("held")));
    assert_eq!(rival.try_frame(Duration::from_millis(500)).ok(), None);
    deployment.resume(1);
    assert_eq!(rival.reply(), Reply::Nil);
}

#[test]
fn a_node_is_waited_for_although_its_heartbeats_have_timed_out() {
    let config = format!("{LONG_GRACE}nodes.heartbeat = '200ms'\nnodes.timeout = '1s'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    b.acquire("held", "bob");
    deployment.upstream.route(1).cut();
    eventually("the node counts as dead", || (a.run("LOCK.NODES").items().len() == 1).then_some(()));
    deployment.begin_recovery();
    let mut rival = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} rival", key("held")));
    assert_eq!(rival.try_frame(Duration::from_millis(500)).ok(), None);
    deployment.upstream.route(1).heal();
    assert_eq!(rival.reply(), Reply::Nil);
}

#[test]
fn a_node_that_starts_alone_against_an_empty_master_grants_at_once() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.clients().iter_mut().for_each(|client| client.assert_free("first"));
    deployment.nodes.iter_mut().for_each(|node| node.kill());
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.restart_node(0);
    deployment.client(0).assert_free("first");
}

#[test]
fn a_second_failover_during_recovery_loses_nothing() {
    for second in [Failure::EmptyRestart, Failure::Crash] {
        let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
        let [mut a, mut b] = deployment.clients();
        a.acquire("of-a", "ann");
        a.acquire("released", "ann");
        a.set_nx("library-released", "token", LONG_MS);
        b.acquire("of-b", "bob");
        b.release("released", "ann");
        b.release_by_script("library-released", "token");
        deployment.pause(1);
        deployment.begin_recovery();
        // After a crash, the server has the unfinished recovery of its previous run.
        deployment.upstream.stop_replication();
        deployment.upstream.fail(second);
        let mut rival = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} rival", key("of-b")));
        rival.assert_waiting();
        deployment.resume(1);
        assert_eq!(rival.reply(), Reply::Nil);
        b.assert_held("of-a", "ann");
        a.assert_free("released");
        a.assert_free("library-released");
    }
}

#[test]
fn a_master_that_is_full_gets_the_leases_before_it_grants_again() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    a.acquire("of-a", "ann");
    b.acquire("of-b", "bob");
    (0..2).for_each(|node| deployment.upstream.route(node).cut());
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut master = deployment.upstream.master().side_wire();
    master.run("CONFIG SET maxmemory 1");
    for (node, client) in [&mut a, &mut b].into_iter().enumerate() {
        deployment.upstream.route(node).heal();
        eventually("the master's error reaches the client", || {
            client.try_call(&["LOCK.ACQUIRE", &key("new"), "cat"]).err().filter(|error| error.starts_with("OOM"))
        });
    }
    master.run("CONFIG SET maxmemory 0");
    a.assert_held("of-b", "bob");
    b.assert_held("of-a", "ann");
}

#[test]
fn a_node_that_stays_on_the_old_master_keeps_what_it_grants_there() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Name);
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    b.acquire("released", "bob");
    deployment.upstream.stop_replication();
    deployment.upstream.promote_replica();
    let switch = |node| {
        deployment.upstream.route(node).set_target(deployment.upstream.master().addr());
        deployment.upstream.route(node).close_links();
    };
    switch(0);
    let mut rival = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} rival", key("late")));
    assert_eq!(rival.try_frame(Duration::from_millis(500)).ok(), None);
    let fence = b.acquire("late", "bob");
    b.release("released", "bob");
    switch(1);
    assert_eq!(rival.reply(), Reply::Nil);
    assert!(a.acquire("released", "ann") > fence);
}

#[test]
fn a_first_replica_and_a_lost_link_start_no_recovery() {
    let deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    let fence = a.acquire("held", "ann");
    b.assert_free("first");
    deployment.pause(1);
    // The master draws a new replication ID for its first replica.
    let replica = lockgate_testkit::RedisServer::start();
    replica.side_wire().run(&format!("REPLICAOF 127.0.0.1 {}", deployment.upstream.master().port()));
    eventually("the replica follows", || {
        replica.side_wire().run("INFO replication").text().contains("master_link_status:up").then_some(())
    });
    deployment.upstream.route(0).close_links();
    a.assert_free("second");
    assert_eq!(a.acquire("held", "ann"), fence);
}

#[test]
fn the_recovery_of_one_shard_neither_delays_another_nor_changes_its_fences() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let [mut a, mut b] = deployment.clients();
    let elsewhere = deployment.upstream.cluster().key_on(1, "lock");
    let acquire = format!("LOCK.ACQUIRE {elsewhere} ann TTL {LONG_MS}");
    let fence = b.run(&acquire).int();
    a.assert_free("first");
    deployment.upstream.stop_replication();
    b.acquire("held", "bob");
    deployment.pause(1);
    deployment.upstream.fail(Failure::Takeover);
    let mut master = deployment.upstream.master().side_wire();
    eventually("the node follows the failover", || {
        a.run("SET {b}data 1");
        (master.run("EXISTS {b}data") == Reply::Int(1)).then_some(())
    });
    let mut rival = send_line(&deployment, 0, &format!("LOCK.ACQUIRE {} rival", key("held")));
    assert_eq!(a.run(&acquire), Reply::Int(fence));
    assert!(a.run(&format!("LOCK.ACQUIRE {{{elsewhere}}}:new ann")).int() > fence);
    rival.assert_waiting();
    deployment.resume(1);
    assert_eq!(rival.reply(), Reply::Nil);
    assert_eq!(b.run(&acquire), Reply::Int(fence));
}

#[test]
fn a_released_lock_stays_released_if_a_flush_deletes_the_notes_of_the_recovery() {
    let granter = 0;
    let releaser = 1;
    let starter = 2;
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 3, LONG_GRACE);
    deployment.client(starter).assert_free("first");
    deployment.client(releaser).assert_free("first");
    deployment.client(granter).acquire("job", "ann");
    deployment.pause(granter);
    deployment.client(releaser).release("job", "ann");
    deployment.pause(releaser);
    deployment.begin_recovery();
    let run = |line: &str| deployment.upstream.master().side_wire().run(line);
    let await_notes = |node_count| {
        eventually("the notes are posted", || (run("HLEN lockgate:notes").int() == node_count).then_some(()));
    };
    await_notes(1);
    // A round includes the fence floor of its starter, which rises until all links have reconnected.
    eventually("the round after the flush is identical to the one before", || {
        deployment.resume(releaser);
        await_notes(2);
        deployment.pause(releaser);
        let round = run("HGET lockgate:nodes round");
        run("FLUSHALL");
        await_notes(1);
        (run("HGET lockgate:nodes round") == round).then_some(())
    });
    deployment.resume(releaser);
    await_notes(2);
    deployment.resume(granter);
    deployment.client(starter).assert_free("job");
}

#[test]
fn a_released_lock_stays_released_if_a_flush_hides_the_end_of_the_recovery_from_a_node() {
    let granter = 0;
    let releaser = 1;
    for starter in [granter, releaser] {
        let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, LONG_GRACE);
        deployment.client(releaser).acquire("other", "bob");
        deployment.client(granter).acquire("job", "ann");
        deployment.pause(releaser);
        deployment.begin_recovery();
        let run = |line: &str| deployment.upstream.master().side_wire().run(line);
        let await_phase = |phase: &str| {
            let has_phase = |record: &Reply| record.text().starts_with(&format!("{phase} "));
            eventually(phase, || run("HVALS lockgate:nodes").items().iter().any(has_phase).then_some(()));
        };
        for (phase, node) in [("noted", granter), ("cleared", releaser), ("done", granter)] {
            await_phase(phase);
            deployment.pause(node);
            deployment.resume(1 - node);
        }
        deployment.client(releaser).release("job", "ann");
        deployment.pause(releaser);
        run("FLUSHALL");
        deployment.resume(starter);
        await_phase("expected");
        deployment.resume(1 - starter);
        deployment.client(granter).assert_free("job");
    }
}
