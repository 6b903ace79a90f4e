//! Slot moves that part a lock from its counter or from its slot, although the slot's first master never fails.

use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::{Reply, eventually};

use super::slot_moves::{FAILING, HEALTHY, Locks, REPLICA, run_on};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Failure, UpstreamKind};

#[test]
fn locks_that_an_abandoned_move_leaves_on_the_importing_master_stay_held() {
    let deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let cluster = deployment.upstream.cluster();
    let locks = Locks::take(&deployment, HEALTHY);
    let migration = cluster.begin_migration(&locks.fenced, FAILING);
    locks.keys().iter().for_each(|key| migration.migrate_key(key.as_bytes()));
    // Both nodes are redirected, and so know of the move.
    locks.assert_extendable(&deployment);
    migration.abandon();
    let left = cluster.servers[FAILING].side_wire().run(&format!("CLUSTER COUNTKEYSINSLOT {}", migration.slot));
    assert!(left.int() >= 2, "the locks are not on the importing master");
    locks.assert_held(&deployment);
    locks.assert_extendable(&deployment);
}

#[test]
fn locks_survive_a_slot_that_leaves_loses_its_keys_and_returns_while_the_nodes_do_not_look() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let locks = Locks::take(&deployment, HEALTHY);
    (0..2).for_each(|node| deployment.pause(node));
    deployment.upstream.cluster().move_slot(&locks.fenced, FAILING, MoveKind::KeyByKey);
    run_on(&deployment, FAILING, "CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.cluster().move_slot(&locks.fenced, HEALTHY, MoveKind::KeyByKey);
    assert_eq!(locks.count_on(&deployment.upstream.cluster().servers[HEALTHY]), 0, "the slot has lost nothing");
    (0..2).for_each(|node| deployment.resume(node));
    locks.assert_held(&deployment);
    locks.assert_extendable(&deployment);
}

#[test]
fn moved_locks_survive_a_failover_to_a_replica_that_has_only_their_counter() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Cluster);
    let cluster = deployment.upstream.cluster();
    let locks = Locks::take(&deployment, HEALTHY);
    let migration = cluster.begin_migration(&locks.fenced, FAILING);
    let list = format!("CLUSTER GETKEYSINSLOT {} 100", migration.slot);
    let list_keys = |server: usize| -> Vec<String> {
        let keys = cluster.servers[server].side_wire().run(&list);
        keys.items().iter().map(Reply::text).collect()
    };
    let mut counters = list_keys(HEALTHY);
    counters.retain(|key| !locks.keys().contains(&key.as_str()));
    assert!(!counters.is_empty(), "the slot has no counter");
    counters.iter().for_each(|key| migration.migrate_key(key.as_bytes()));
    eventually("the replica has the counter", || (list_keys(REPLICA).len() == counters.len()).then_some(()));
    deployment.upstream.stop_replication();
    migration.finish();
    cluster.await_owner_known(&locks.fenced, FAILING..FAILING + 1);
    assert_eq!(list_keys(REPLICA).len(), counters.len(), "the replica has the locks");
    deployment.upstream.fail(Failure::Takeover);
    deployment.upstream.repair();
    locks.assert_held(&deployment);
    locks.assert_extendable(&deployment);
}
