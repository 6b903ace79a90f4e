//! A slot move that loses nothing changes nothing, and clients get no error from it.

use std::time::{Duration, Instant};

use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::{Reply, ServerKind};

use super::load::Load;
use super::slot_moves::{FAILING, HEALTHY, Locks, run_on};
use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};

/// On a busy machine, the test can take longer than the default to move a slot's keys.
const LONG_HOLD: &str = "links.hold = '20s'\n";

fn start(server: ServerKind) -> Deployment {
    let upstream = Upstream::for_failovers_with(UpstreamKind::Cluster, server, &[]);
    Deployment::start(upstream, 2, &format!("{LONG_GRACE}{LONG_HOLD}"))
}

fn assert_moves_go_unnoticed(server: ServerKind, kind: MoveKind, round_trips: usize) {
    Load::run(&mut start(server), |deployment, load| {
        let errors_before = load.errors().len();
        for to in [HEALTHY, FAILING].repeat(round_trips) {
            deployment.upstream.cluster().move_slot(&key(""), to, kind);
            load.await_grants(10);
            assert_eq!(load.violations_on(&deployment.upstream.cluster().servers[to]), [""; 0]);
        }
        assert_eq!(load.errors()[errors_before..], [""; 0]);
    });
}

#[test]
fn a_slot_moves_there_and_back_key_by_key_under_load_on_valkey_91() {
    assert_moves_go_unnoticed(ServerKind::Valkey91, MoveKind::KeyByKey, 16);
}

#[test]
fn a_slot_moves_there_and_back_atomically_under_load_on_redis_86() {
    assert_moves_go_unnoticed(ServerKind::Redis86, MoveKind::Atomic, 2);
}

#[test]
fn an_abandoned_move_that_has_lost_nothing_gives_clients_no_error_on_valkey_91() {
    let deployment = start(ServerKind::Valkey91);
    let locks = Locks::take(&deployment, FAILING);
    let migration = deployment.upstream.cluster().begin_migration(&locks.fenced, HEALTHY);
    // A read of a missing key is redirected, which shows the move to each node.
    for mut client in deployment.clients() {
        assert_eq!(client.try_call(&["GET", &format!("{}:missing", locks.fenced)]), Ok(Reply::Nil));
    }
    locks.assert_extendable(&deployment);
    migration.abandon();
    locks.assert_extendable(&deployment);
    locks.assert_slot_grants(&deployment);
    locks.assert_held(&deployment);
}

#[test]
fn locks_that_move_to_a_master_without_slots_work_and_are_protected_there() {
    let mut deployment = start(ServerKind::Redis70);
    let locks = Locks::take(&deployment, HEALTHY);
    let added = deployment.upstream.cluster_mut().add_master();
    deployment.upstream.cluster().move_slot(&locks.fenced, added, MoveKind::KeyByKey);
    locks.assert_extendable(&deployment);
    locks.assert_slot_grants(&deployment);
    run_on(&deployment, added, "CLUSTER SAVECONFIG");
    deployment.upstream.cluster_mut().servers[added].restart_empty();
    locks.assert_held(&deployment);
}

fn assert_direct_writes_stay(server: ServerKind, kind: MoveKind) {
    let deployment = start(server);
    let cluster = deployment.upstream.cluster();
    let locks = Locks::take(&deployment, FAILING);
    // The nodes get no chance to read the keys again before the slot has moved.
    (0..2).for_each(|node| deployment.pause(node));
    let mut direct = cluster.servers[FAILING].side_wire();
    assert_eq!(direct.run(&format!("DEL {}", locks.fenced)), Reply::Int(1));
    assert_eq!(direct.run(&format!("SET {} direct XX PX {LONG_MS}", locks.library)).text(), "OK");
    cluster.move_slot(&locks.fenced, HEALTHY, kind);
    (0..2).for_each(|node| deployment.resume(node));
    locks.assert_slot_grants(&deployment);
    let values = cluster.servers[HEALTHY].side_wire().run(&format!("MGET {} {}", locks.fenced, locks.library));
    assert_eq!(values.items(), [Reply::Nil, Reply::bulk("direct")]);
}

#[test]
fn a_move_key_by_key_keeps_what_a_direct_client_has_overwritten_or_deleted_on_valkey_91() {
    assert_direct_writes_stay(ServerKind::Valkey91, MoveKind::KeyByKey);
}

#[test]
fn an_atomic_move_keeps_what_a_direct_client_has_overwritten_or_deleted_on_redis_86() {
    assert_direct_writes_stay(ServerKind::Redis86, MoveKind::Atomic);
}

#[test]
fn a_dead_node_is_waited_for_at_most_once_in_a_resharding() {
    const GRACE: Duration = Duration::from_secs(3);
    let config = format!("failover.grace = '{}s'\n{LONG_HOLD}", GRACE.as_secs());
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 3, &config);
    let slots: Vec<Locks> =
        (0..6).map(|number| Locks::take_in(&deployment, number % 2, &format!("slot-{number}"))).collect();
    slots.iter().for_each(|locks| locks.assert_node_grants(&deployment, 2));
    deployment.nodes[2].kill();
    let mut waits = Vec::new();
    // Every master takes part, because a wait for each master would be too many as well.
    for (number, locks) in slots.iter().enumerate() {
        deployment.upstream.cluster().move_slot(
            &locks.fenced,
            (number % 2 + 1 + number / 2 % 2) % 3,
            MoveKind::KeyByKey,
        );
        let moved_at = Instant::now();
        locks.assert_slot_grants(&deployment);
        waits.push(moved_at.elapsed());
        locks.assert_held(&deployment);
    }
    assert!(waits.iter().filter(|wait| **wait > GRACE * 2 / 3).count() <= 1, "the slots waited for {waits:?}");
}
