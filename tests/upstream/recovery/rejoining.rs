//! A running node takes part in a recovery if a new connection from it would reach the new master.

use lockgate_testkit::client::{Client, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::relay::Relay;
use lockgate_testkit::sentinels::{MASTER_NAME, Sentinel};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, RedisServer, Reply, eventually};

/// No timeout and no heartbeat comes to a node's help within the grace period.
const SLOW_TIMEOUTS: &str = "failover.grace = '6s'\nlinks.connect_timeout = '1h'\nlinks.reply_timeout = '1h'\n\
                             nodes.heartbeat = '1h'\nnodes.timeout = '3h'\n";

/// Starts two nodes. The second has granted a lock that the next master will lack.
fn start_with_unreplicated_lock(topology: UpstreamKind) -> Deployment {
    let deployment = Deployment::start(Upstream::for_failovers(topology), 2, SLOW_TIMEOUTS);
    deployment.await_grants(0);
    deployment.await_grants(1);
    deployment.upstream.stop_replication();
    deployment.client(1).acquire("held", "ann");
    deployment
}

#[track_caller]
fn assert_first_node_grants_no_second_hold(deployment: &Deployment) {
    deployment.await_grants(0);
    deployment.client(0).assert_held("held", "ann");
}

#[test]
fn an_attempt_that_gets_no_answer_does_not_delay_the_next() {
    let mut deployment = start_with_unreplicated_lock(UpstreamKind::OneServer);
    deployment.upstream.route(1).vanish();
    deployment.upstream.route(1).close_links();
    deployment.upstream.master_mut().kill();
    eventually("the node tries to connect", || {
        (deployment.upstream.route(1).unanswered_connections() >= 2).then_some(())
    });
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.route(1).reappear();
    assert_first_node_grants_no_second_hold(&deployment);
}

#[test]
fn a_node_whose_links_have_gone_silent_finds_the_new_master() {
    let mut deployment = start_with_unreplicated_lock(UpstreamKind::OneServer);
    deployment.upstream.route(1).vanish();
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.route(1).reappear();
    assert_first_node_grants_no_second_hold(&deployment);
    deployment.client(1).release("held", "ann");
}

#[test]
fn a_node_whose_links_still_reach_the_former_master_finds_the_new_one() {
    let mut deployment = start_with_unreplicated_lock(UpstreamKind::Name);
    deployment.upstream.promote_replica();
    deployment.upstream.move_name();
    deployment.upstream.route(0).close_links();
    assert_first_node_grants_no_second_hold(&deployment);
}

#[test]
fn a_node_leaves_a_recovery_whose_master_has_vanished() {
    let mut deployment = start_with_unreplicated_lock(UpstreamKind::OneServer);
    deployment.pause(0);
    deployment.begin_recovery();
    deployment.upstream.route(1).vanish();
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.route(1).reappear();
    deployment.resume(0);
    assert_first_node_grants_no_second_hold(&deployment);
}

/// The end of loading a snapshot changes the epoch in the same way.
#[test]
fn a_node_leaves_a_recovery_whose_epoch_has_changed_under_its_connection() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(0).acquire("first", "ann");
    deployment.client(1).acquire("second", "bob");
    deployment.pause(1);
    deployment.begin_recovery();
    let mut master = deployment.upstream.master().side_wire();
    master.send(b"REPLICAOF 127.0.0.1 1\r\nREPLICAOF NO ONE\r\n");
    assert_eq!(master.frames(2), b"+OK\r\n+OK\r\n");
    deployment.resume(1);
    deployment.await_grants(0);
    deployment.client(0).assert_held("second", "bob");
    deployment.client(1).assert_held("first", "ann");
}

#[test]
fn a_frozen_master_of_a_cluster_keeps_no_node_from_its_successor() {
    let mut deployment = start_with_unreplicated_lock(UpstreamKind::Cluster);
    deployment.upstream.master().freeze();
    deployment.upstream.fail(Failure::Takeover);
    let mut master = deployment.upstream.master().side_wire();
    eventually("the lock is restored", || {
        (master.run(&format!("EXISTS {}", key("held"))) == Reply::Int(1)).then_some(())
    });
    assert_first_node_grants_no_second_hold(&deployment);
}

#[test]
fn neither_a_silent_sentinel_nor_a_long_backoff_hides_the_new_master() {
    let old = RedisServer::start();
    let new = RedisServer::start();
    let sentinel = Sentinel::start_alone(old.port(), "");
    let route = Relay::start(([127, 0, 0, 1], sentinel.port()).into());
    let url = format!("redis-sentinel://{}/{MASTER_NAME}", route.addr());
    let config = format!("{SLOW_TIMEOUTS}links.retry_base = '1h'\nlinks.retry_max = '1h'\n");
    let node = Lockgate::serve(&["--upstream", &url], Some(&config));
    Client::new(&node).acquire("held", "ann");

    route.vanish();
    sentinel.report_as_master(&new);
    eventually("the node tries to connect", || (route.unanswered_connections() > 0).then_some(()));
    route.reappear();
    let mut master = new.side_wire();
    eventually("the lock is restored", || {
        (master.run(&format!("EXISTS {}", key("held"))) == Reply::Int(1)).then_some(())
    });
}
