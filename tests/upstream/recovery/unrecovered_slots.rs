//! Slots that move while their master has not been recovered, and slots that cannot be recovered for a while.

use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::{ServerKind, eventually};

use super::slot_moves::{FAILING, HEALTHY, Locks, REPLICA, run_on};
use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

/// What keeps the nodes from recovering a promoted replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Maxmemory,
    MinReplicasToWrite,
    DeadNode,
}

/// Waits until both nodes send the commands of the failing shard to its promoted replica.
fn await_promoted_replica(deployment: &Deployment) {
    let mut master = deployment.upstream.master().side_wire();
    for mut client in deployment.clients() {
        master.run("CONFIG RESETSTAT");
        eventually("the node reads from the new master", || {
            client.run("STRLEN {b}data");
            master.run("INFO commandstats").text().contains("cmdstat_strlen:").then_some(())
        });
    }
}

fn assert_locks_survive_a_move_off_an_unrecovered_master(server: ServerKind, obstacle: Obstacle, kind: MoveKind) {
    let node_count = if obstacle == Obstacle::DeadNode { 3 } else { 2 };
    let upstream = Upstream::for_failovers_with(UpstreamKind::Cluster, server, &[]);
    let mut deployment = Deployment::start(upstream, node_count, LONG_GRACE);
    (0..node_count).for_each(|node| _ = deployment.await_grants(node));
    deployment.upstream.stop_replication();
    let locks = Locks::take(&deployment, FAILING);
    match obstacle {
        Obstacle::Maxmemory => run_on(&deployment, REPLICA, "CONFIG SET maxmemory 1"),
        Obstacle::MinReplicasToWrite => run_on(&deployment, REPLICA, "CONFIG SET min-replicas-to-write 2"),
        Obstacle::DeadNode => deployment.nodes[2].kill(),
    }
    deployment.upstream.fail(Failure::Takeover);
    await_promoted_replica(&deployment);
    assert_eq!(locks.count_on(deployment.upstream.master()), 0, "the master has been recovered");
    deployment.upstream.cluster().move_slot(&locks.fenced, HEALTHY, kind);
    if obstacle == Obstacle::DeadNode {
        // Nobody waits for a node that has been restarted under the same ID.
        deployment.restart_node(2);
    }
    locks.assert_held(&deployment);
}

#[test]
fn locks_survive_a_move_key_by_key_off_a_promoted_replica_that_is_full() {
    assert_locks_survive_a_move_off_an_unrecovered_master(ServerKind::Redis70, Obstacle::Maxmemory, MoveKind::KeyByKey);
}

#[test]
fn locks_survive_an_atomic_move_off_a_promoted_replica_that_is_full_on_valkey_91() {
    assert_locks_survive_a_move_off_an_unrecovered_master(ServerKind::Valkey91, Obstacle::Maxmemory, MoveKind::Atomic);
}

#[test]
fn locks_survive_an_atomic_move_off_a_promoted_replica_with_too_few_replicas_on_redis_86() {
    let obstacle = Obstacle::MinReplicasToWrite;
    assert_locks_survive_a_move_off_an_unrecovered_master(ServerKind::Redis86, obstacle, MoveKind::Atomic);
}

#[test]
fn locks_survive_an_atomic_move_off_a_promoted_replica_that_waits_for_a_dead_node_on_redis_86() {
    assert_locks_survive_a_move_off_an_unrecovered_master(ServerKind::Redis86, Obstacle::DeadNode, MoveKind::Atomic);
}

#[test]
fn locks_survive_a_move_key_by_key_off_a_promoted_replica_that_waits_for_a_dead_node() {
    assert_locks_survive_a_move_off_an_unrecovered_master(ServerKind::Redis70, Obstacle::DeadNode, MoveKind::KeyByKey);
}

#[test]
fn a_healthy_move_does_not_wait_for_a_node_that_had_crashed_before_the_others_came() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 1, LONG_GRACE);
    deployment.await_first_grants();
    deployment.nodes[0].kill();
    deployment.add_node();
    let mut client = deployment.client(1);
    let on_target = deployment.upstream.cluster().key_on(HEALTHY, "probe");
    assert!(client.run(&format!("LOCK.ACQUIRE {on_target} probe")).int() > 0);
    let fence = client.acquire("moved", "ann");
    deployment.upstream.cluster().move_slot(&key("moved"), HEALTHY, MoveKind::KeyByKey);
    client.release("moved", "ann");
    assert!(client.acquire("moved", "bob") > fence);
}

/// The restarted master reads from its configuration file that it is giving the slot away.
#[test]
fn a_master_that_fails_while_it_gives_away_a_shared_lock_gets_the_locks_of_its_other_slots_back() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 2, "");
    let mut reader = deployment.client(0);
    assert!(reader.run(&format!("LOCK.ACQUIRE {} ann SHARED TTL {LONG_MS}", key("shared"))).int() > 0);
    reader.release("shared", "ann");
    let locks = Locks::take(&deployment, FAILING);
    let slot = deployment.upstream.cluster().begin_migration(&key(""), HEALTHY).slot;
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    let nodes = deployment.upstream.master().side_wire().run("CLUSTER NODES").text();
    assert!(nodes.contains(&format!("[{slot}->-")), "the master knows nothing of the move: {nodes}");
    locks.assert_held(&deployment);
    locks.assert_slot_grants(&deployment);
    for node in &deployment.nodes {
        assert!(!node.output().contains("permissions.md"), "the log blames permissions");
    }
}

/// The source sends the slot's missing keys to the target, which has given up the move and sends them back.
#[test]
fn a_slot_that_cannot_be_recovered_holds_up_no_other_slot() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let [mut a, mut b] = deployment.clients();
    a.acquire("held", "ann");
    let locks = Locks::take(&deployment, FAILING);
    let slot = deployment.upstream.cluster().begin_migration(&key(""), HEALTHY).slot;
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    run_on(&deployment, HEALTHY, &format!("CLUSTER SETSLOT {slot} STABLE"));
    deployment.upstream.fail(Failure::EmptyRestart);
    locks.assert_held(&deployment);
    locks.assert_slot_grants(&deployment);
    let mut master = deployment.upstream.master().side_wire();
    assert!(master.run(&format!("EXISTS {}", key("held"))).is_error("ASK"), "the slot takes writes");
    deployment.upstream.cluster().move_slot(&locks.fenced, HEALTHY, MoveKind::KeyByKey);
    locks.assert_held(&deployment);
    run_on(&deployment, FAILING, &format!("CLUSTER SETSLOT {slot} STABLE"));
    b.assert_held("held", "ann");
}
