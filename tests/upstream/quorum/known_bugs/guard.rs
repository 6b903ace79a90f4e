//! The restart guard with nodes that have missed a restart, in several databases, and when an operator ends it.

use super::*;
use lockgate_testkit::Lockgate;
use std::sync::atomic::{AtomicUsize, Ordering};

/// One worker, so that the request before a restart and the one after it share their links.
const SHORT_GUARD: &str = "workers = 1\nmax_ttl = \"2s\"\ndefault_ttl = \"2s\"";
const LONG_GUARD: &str = "workers = 1";

fn client(node: &Lockgate, db: u8) -> Wire {
    let mut wire = node.wire();
    assert_eq!(wire.run(&format!("SELECT {db}")), OK());
    wire
}

/// Takes and releases a new lock.
fn try_lock(client: &mut Wire) -> Reply {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let key = format!("job{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let reply = client.run(&format!("LOCK.ACQUIRE {key} ann"));
    if matches!(reply, Reply::Int(_)) {
        client.run(&format!("LOCK.RELEASE {key} ann"));
    }
    reply
}

/// The fields of `lockgate:life`: the run ID, the end of the guard, and whether the master is new.
fn record(master: &RedisServer, db: u8) -> Vec<String> {
    let mut direct = master.side_wire();
    direct.run(&format!("SELECT {db}"));
    direct.run("GETRANGE lockgate:life 0 -1").text().split(' ').take(3).map(str::to_owned).collect()
}

fn run_id(master: &RedisServer) -> String {
    let info = master.side_wire().run("INFO server").text();
    info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap().to_owned()
}

fn now_ms(master: &RedisServer) -> u64 {
    let time = master.side_wire().run("TIME");
    let [seconds, us] = [0, 1].map(|at| time.items()[at].text().parse::<u64>().unwrap());
    seconds * 1000 + us / 1000
}

/// Sends requests until each master has recorded its current run and is not new.
fn await_records(quorum: &Quorum, client: &mut Wire, db: u8) {
    let is_recorded =
        |master: &RedisServer| matches!(&record(master, db)[..], [run, _, new] if *run == run_id(master) && new == "0");
    eventually("the masters record their runs", || {
        try_lock(client);
        quorum.masters.iter().all(is_recorded).then_some(())
    });
}

fn await_end_of_guards(quorum: &Quorum, db: u8) {
    let should_stop = |master: &RedisServer| record(master, db)[1].parse::<u64>().unwrap() < now_ms(master);
    eventually("the guards are over", || quorum.masters.iter().all(should_stop).then_some(()));
}

/// Starts another node that is connected to the masters' current processes.
fn idle_node(quorum: &Quorum, config: &str, db: u8) -> (Lockgate, Wire) {
    let node = quorum.start_another_node(config);
    let mut wire = client(&node, db);
    await_records(quorum, &mut wire, db);
    eventually("all masters have voted for this node", || {
        let Reply::Int(_) = wire.run("LOCK.ACQUIRE warm idle") else { return None };
        let has_it = |master: &RedisServer| {
            let mut direct = master.side_wire();
            direct.run(&format!("SELECT {db}"));
            direct.run("EXISTS warm") == Reply::Int(1)
        };
        let is_everywhere = poll_until(Duration::from_secs(1), || quorum.masters.iter().all(has_it).then_some(()));
        wire.run("LOCK.RELEASE warm idle");
        is_everywhere
    });
    (node, wire)
}

/// Asserts that a lock is eventually granted. Errors from a slow machine or a reconnecting link are retried, but a restart guard fails the
/// test.
#[track_caller]
fn assert_locks_without_a_guard(client: &mut Wire) {
    eventually("a lock is granted", || match try_lock(client) {
        Reply::Int(_) => Some(()),
        Reply::Error(line) if line.contains("not answering") || !line.contains("restarted") => None,
        other => panic!("a guard is in force: {other:?}"),
    });
}

#[test]
fn an_idle_node_does_not_arm_guards_that_are_over() {
    for (db, keeps_data) in [(0, false), (3, true)] {
        let mut quorum = Quorum::with(ServerKind::Redis70, "", SHORT_GUARD);
        // With the long guard, arming one cannot go unnoticed.
        let (_node, mut idle) = idle_node(&quorum, LONG_GUARD, db);
        let mut busy = client(&quorum.lockgate, db);
        for at in [1, 2, 1] {
            if keeps_data {
                quorum.masters[at].shut_down();
            }
            quorum.masters[at].restart();
            await_records(&quorum, &mut busy, db);
        }
        await_end_of_guards(&quorum, db);
        let records = || quorum.masters.iter().map(|master| record(master, db)).collect::<Vec<_>>();
        let before = records();
        assert_locks_without_a_guard(&mut idle);
        assert_locks_without_a_guard(&mut busy);
        assert_eq!(records(), before);
    }
}

#[test]
fn an_idle_node_arms_the_guard_of_masters_that_restarted_from_an_old_snapshot() {
    let mut quorum = Quorum::with(ServerKind::Redis70, "", LONG_GUARD);
    let (_node, mut idle) = idle_node(&quorum, LONG_GUARD, 0);
    for master in &quorum.masters {
        master.side_wire().run("SAVE");
    }
    acquire_on_all_masters(&quorum, "job", "ann");
    quorum.masters.iter_mut().for_each(RedisServer::restart);
    await_all_excluded(&mut idle);
}

#[test]
fn a_guard_runs_from_the_restart_in_a_database_without_requests() {
    let mut quorum = Quorum::with(ServerKind::Redis70, "", SHORT_GUARD);
    let mut busy = client(&quorum.lockgate, 0);
    let mut rare = client(&quorum.lockgate, 1);
    await_records(&quorum, &mut rare, 1);
    await_records(&quorum, &mut busy, 0);
    quorum.masters[1].restart_empty();
    quorum.masters[2].shut_down();
    quorum.masters[2].restart();
    await_records(&quorum, &mut busy, 0);
    // The node has seen both runs by now; 1 % is added for clock drift.
    let end_ms = now_ms(&quorum.masters[0]) + 2100;
    eventually("max_ttl has passed", || (now_ms(&quorum.masters[0]) > end_ms).then_some(()));
    assert_locks_without_a_guard(&mut rare);
}

fn delete_record(master: &RedisServer) {
    assert_eq!(master.side_wire().run("DEL lockgate:life"), Reply::Int(1));
}

/// Restarts all masters empty, and waits until the quorum's own node has armed their guards and has nothing in flight.
fn lose_all_data(quorum: &mut Quorum) -> Wire {
    acquire_on_all_masters(quorum, "job", "ann");
    quorum.masters.iter_mut().for_each(RedisServer::restart_empty);
    let mut busy = quorum.lockgate.wire();
    await_records(quorum, &mut busy, 0);
    await_all_excluded(&mut busy);
    busy
}

#[test]
fn an_idle_node_does_not_undo_the_deletion_of_the_records() {
    let mut quorum = Quorum::with(ServerKind::Redis70, "", LONG_GUARD);
    let (_node, mut idle) = idle_node(&quorum, LONG_GUARD, 0);
    let mut busy = lose_all_data(&mut quorum);
    quorum.masters.iter().for_each(delete_record);
    assert_locks_without_a_guard(&mut idle);
    assert_locks_without_a_guard(&mut busy);
}

#[test]
fn requests_between_the_deletions_of_the_records_do_not_undo_them() {
    let mut quorum = Quorum::with(ServerKind::Redis70, "", LONG_GUARD);
    let mut busy = lose_all_data(&mut quorum);
    for master in &quorum.masters {
        assert!(try_lock(&mut busy).is_error("UNAVAILABLE"), "the guards hold until the last record is deleted");
        delete_record(master);
    }
    assert_locks_without_a_guard(&mut busy);
}
