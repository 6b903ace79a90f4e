//! Fences jump only when the master changes, and rise through backups and their restores.

use lockgate_testkit::client::Client;
use lockgate_testkit::deployment::{Deployment, LONG_GRACE, SHORT_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, RedisServer, eventually};
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

const JUMP_US: i64 = 1 << 32;

/// How many jumps `fence` is ahead of the clock.
fn jumps(fence: i64) -> i64 {
    let now_us = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as i64;
    (fence - now_us + JUMP_US / 2) / JUMP_US
}

/// The highest of the fences that the nodes issue next. New links make each node identify the master again.
fn next_fence(deployment: &Deployment) -> i64 {
    deployment.upstream.master().side_wire().run("CLIENT KILL TYPE normal");
    (0..deployment.nodes.len()).map(|node| deployment.await_grants(node)).max().unwrap()
}

/// Waits until `server` has no replication backlog, and then backs it up. Both change its replication ID.
fn back_up(server: &RedisServer, file: &Path) {
    let mut wire = server.side_wire();
    wire.run("CONFIG SET repl-backlog-ttl 1");
    wire.run("CONFIG SET repl-diskless-sync-delay 0");
    eventually("the backlog is freed", || {
        wire.run("INFO replication").text().contains("repl_backlog_active:0").then_some(())
    });
    let output = Command::new("redis-cli").arg("-s").arg(server.socket()).arg("--rdb").arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Kills everything, and starts the server from `backup` with one new node.
fn restore(deployment: &mut Deployment, backup: &Path) {
    deployment.nodes.clear();
    let server = deployment.upstream.master_mut();
    server.kill();
    std::fs::copy(backup, server.socket().with_file_name("dump.rdb")).unwrap();
    server.restart();
    deployment.add_node();
}

#[test]
fn backups_do_not_move_fences_and_fences_rise_when_the_older_one_is_restored() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, SHORT_GRACE);
    let folder = tempfile::tempdir().unwrap();
    let mut fence = next_fence(&deployment);
    for name in ["older", "newer"] {
        back_up(deployment.upstream.master(), &folder.path().join(name));
        fence = next_fence(&deployment);
        assert_eq!(jumps(fence), 0);
    }
    restore(&mut deployment, &folder.path().join("older"));
    assert!(next_fence(&deployment) > fence);
}

#[test]
fn fences_rise_when_a_backup_from_before_several_failovers_is_restored() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, SHORT_GRACE);
    let backup = tempfile::NamedTempFile::new().unwrap();
    let mut fence = next_fence(&deployment);
    back_up(deployment.upstream.master(), backup.path());
    for _ in 0..3 {
        deployment.upstream.fail(Failure::EmptyRestart);
        fence = next_fence(&deployment);
    }
    for _ in 0..2 {
        restore(&mut deployment, backup.path());
        let before = std::mem::replace(&mut fence, next_fence(&deployment));
        assert!(fence > before);
    }
}

fn assert_only_the_failover_moves_fences(topology: UpstreamKind, nodes: usize) {
    let mut deployment = Deployment::start(Upstream::for_failovers(topology), nodes, LONG_GRACE);
    assert_eq!(jumps(next_fence(&deployment)), 0);
    // The former master stays down, so the promoted one has no replica and frees its backlog.
    deployment.upstream.fail(Failure::Crash);
    assert_eq!(jumps(next_fence(&deployment)), 1);
    let backup = tempfile::NamedTempFile::new().unwrap();
    back_up(deployment.upstream.master(), backup.path());
    assert_eq!(jumps(next_fence(&deployment)), 1);
}

#[test]
fn fences_jump_once_for_a_promotion_and_not_for_a_backup_of_the_promoted_master() {
    assert_only_the_failover_moves_fences(UpstreamKind::Name, 3);
}

#[test]
fn fences_jump_once_for_a_promotion_in_a_cluster_and_not_for_a_backup() {
    assert_only_the_failover_moves_fences(UpstreamKind::Cluster, 1);
}

#[test]
fn restarts_of_the_embedded_server_do_not_move_fences() {
    let folder = tempfile::tempdir().unwrap();
    let config = format!("data_dir = '{}'\n", folder.path().join("data").display());
    for run in 0..2 {
        let mut node = Lockgate::serve(&[], Some(&config));
        assert_eq!(jumps(Client::new(&node).acquire(&format!("run:{run}"), "ann")), 0);
        node.terminate();
        assert!(node.exit().success());
    }
}
