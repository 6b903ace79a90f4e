//! A `LOCK.*` lock has no second holder although its node and the master fail together.

use super::slot_moves::HEALTHY;
use lockgate_testkit::client::{Client, key};
use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::deployment::{Deployment, await_discovery};
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually, poll_until, tools};
use lockgate_upstream::cluster::slot::Slot;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A guard of this length does not end during a test.
const LONG_GUARD: &str = "failover.strict = true\nmax_ttl = '10m'\n";
pub(super) const GRACE: &str = "failover.grace = '1s'\n";
const KEY_OF_EACH_SHARD: [&str; 3] = ["probe:{b}", "probe:{c}", "probe:{a}"];
/// It is in slot 0, so the roster of a master that gets this slot moves there.
const KEY_IN_FIRST_SLOT: &str = "job:{la2}";

/// Returns whether it has succeeded, and its output.
pub(super) fn run_lockgate(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(tools::binary()).args(arguments).output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

/// Starts two nodes. Under `failover.strict`, it ends the guard of the new servers.
pub(super) fn start(topology: UpstreamKind, config: &str) -> Deployment {
    let deployment = Deployment::start(Upstream::for_failovers(topology), 2, config);
    for mut client in deployment.clients().into_iter().filter(|_| config.contains("strict = true")) {
        for key in KEY_OF_EACH_SHARD {
            eventually("the first guard has ended", || {
                client.run("LOCK.ENDGUARD");
                client.try_call(&["LOCK.ACQUIRE", key, "probe", "TTL", "1"]).ok()
            });
        }
    }
    deployment
}

/// Waits until the lock is granted. A node stops waiting for a peer after a second, so a stall of the machine can leave the peer out.
pub(super) fn acquire_for(deployment: &Deployment, node: usize, name: &str, lease_ms: u64) -> i64 {
    let acquire = ["LOCK.ACQUIRE", &key(name), "ann", "TTL", &lease_ms.to_string()];
    let fence = eventually("the lock is granted", || deployment.client(node).try_call(&acquire).ok()).int();
    eventually("the peer has the lease, or has registered", || {
        let mut master = deployment.upstream.master().side_wire();
        let rosters = master.run("KEYS lockgate:nodes*");
        let has_peer = |roster: &Reply| {
            format!("{:?}", master.run(&format!("HKEYS {}", roster.text()))).contains(&format!("node:n{}:", 1 - node))
        };
        let is_copied = deployment.client(node).run("LOCK.HEALTH").field("unprotected_locks") == Reply::Int(0);
        (is_copied && rosters.items().iter().any(has_peer)).then_some(())
    });
    fence
}

/// Repeats a rival's call until it is granted or a guard refuses it.
pub(super) fn ask_until_decided(client: &mut Client, key: &str) -> Result<i64, String> {
    let ask = || match client.try_call(&["LOCK.ACQUIRE", key, "rival", "TTL", "1000"]) {
        Ok(Reply::Int(fence)) => Some(Ok(fence)),
        Err(error) if error.contains("restart guard") => Some(Err(error)),
        _ => None,
    };
    poll_until(FAILOVER_TIMEOUT, ask).expect("the call is granted or guarded")
}

/// Returns whether `locks import` has succeeded with a lock of Ann's. `target` says where it goes.
pub(super) fn try_import(key: &str, target: &[&str]) -> bool {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!(r#"{{"key": "{key}", "owner": "ann", "ttl_ms": 600000}}"#)).unwrap();
    run_lockgate(&[&["locks", "import", file.path().to_str().unwrap()], target].concat()).0
}

fn assert_guard_after_double_failure(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(topology, GRACE);
    deployment.upstream.stop_replication();
    // The survivor has been asked for no lock.
    acquire_for(&deployment, 0, "copied", 600_000);
    acquire_for(&deployment, 0, "released", 600_000);
    deployment.client(0).release("released", "ann");
    assert_eq!(deployment.client(0).run(&format!("SET {} token NX", key("endless"))).text(), "OK");
    deployment.client(0).run(&format!("LOCK.TRANSFER {} token ann", key("endless"))).int();
    assert!(try_import(&key("imported"), &["--upstream", &deployment.upstream.url()]));
    let fence = acquire_for(&deployment, 0, "lost", 60_000);
    deployment.nodes[0].kill();
    deployment.upstream.fail(failure);
    // On a busy machine the Sentinels may fail over again until then, which would begin another guard.
    deployment.upstream.repair();

    let mut survivor = deployment.client(1);
    let refusal = ask_until_decided(&mut survivor, &key("never used")).unwrap_err();
    assert!(refusal.starts_with("UNAVAILABLE"), "{refusal}");
    assert!(!matches!(survivor.try_call(&["LOCK.ACQUIRE", &key("lost"), "rival"]), Ok(Reply::Int(_))));
    let url = format!("redis://{}", deployment.nodes[1].addr());
    let (is_ok, status) = run_lockgate(&["status", "--connect", &url]);
    assert!(!is_ok && status.contains("lockgate locks end-guard"), "{status}");
    assert!(
        survivor
            .try_call(&["LOCK.IMPORT", &key("lost"), "rival", "TTL", "1000"])
            .unwrap_err()
            .contains("restart guard")
    );
    assert!(!try_import(&key("lost"), &["--upstream", &deployment.upstream.url()]));
    let exec = ["exec", "--connect", &url, "-n", &key("never used"), "true"];
    let complaint = String::from_utf8(Command::new(tools::binary()).args(exec).output().unwrap().stderr).unwrap();
    assert!(complaint.contains("restart guard") && !complaint.contains("its upstream"), "{complaint}");
    assert_eq!(survivor.run("SET {b}data 1").text(), "OK");
    assert_eq!(survivor.get("released"), Reply::Nil);
    for name in ["copied", "imported"] {
        assert_eq!(survivor.run(&format!("LOCK.EXTEND {} ann 60000", key(name))), Reply::Int(1), "{name}");
    }
    assert_eq!(survivor.run(&format!("PTTL {}", key("endless"))), Reply::Int(-1));

    let mut waiter = deployment.enqueue(1, "copied", "cem", &format!("LOCK.ACQUIRE {} cem WAIT 60000", key("copied")));
    survivor.release("copied", "ann");
    assert!(!run_lockgate(&["locks", "end-guard", "--connect", &url]).0, "nobody has answered its question");
    waiter.assert_waiting();
    assert_eq!(
        run_lockgate(&["locks", "end-guard", "--yes", "--connect", &url]),
        (true, "the restart guard has ended\n".into())
    );
    assert!(waiter.reply().int() > fence);
    assert_eq!(survivor.run("LOCK.ENDGUARD"), Reply::Int(0));
}

#[test]
fn a_node_that_joins_later_gets_the_long_leases() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, GRACE);
    deployment.client(0).acquire("held", "ann");
    assert_eq!(deployment.client(0).run("LOCK.HEALTH").field("unprotected_locks"), Reply::Int(1));
    deployment.add_node();
    eventually("the lease is copied", || {
        (deployment.client(0).run("LOCK.HEALTH").field("unprotected_locks") == Reply::Int(0)).then_some(())
    });
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("free")).unwrap();
    deployment.client(1).assert_held("held", "ann");
}

/// The confirmation waits a second for the peer, which is longer than the lease.
#[test]
fn acquireall_replies_with_running_leases_although_a_peer_hangs() {
    for options in ["TTL 800 WAIT 20000", "TTL 800"] {
        let deployment = start(UpstreamKind::OneServer, "nodes.timeout = '1m'");
        let mut master = deployment.upstream.master().side_wire();
        let mut client = deployment.client(0);
        eventually("the node grants", || client.try_call(&["LOCK.ACQUIRE", "probe", "ann", "TTL", "600000"]).ok());
        deployment.pause(1);
        let fences = deployment.nodes[0].wire().run(&format!("LOCK.ACQUIREALL 2 x y ann {options}"));
        let left_ms = ["x", "y"].map(|key| master.run(&format!("PTTL {key}")).int());
        if options.contains("WAIT") {
            assert!(fences.items().len() == 2 && left_ms.iter().all(|ms| *ms > 0), "{fences:?}, {left_ms:?}");
        } else {
            assert!(fences.is_error("UNAVAILABLE") && left_ms == [-2; 2], "{fences:?}, {left_ms:?}");
        }
    }
}

/// Redis 8.8 refuses `SUBSCRIBE` while it is full.
#[test]
fn a_node_that_starts_while_the_master_is_full_soon_meets_its_peer_on_redis_88() {
    let server = RedisServer::start_with(ServerKind::Redis88, &[]);
    let mut master = server.side_wire();
    let first = Lockgate::for_server_with(&server, "");
    server.await_watch_link();
    assert_eq!(master.run("CONFIG SET maxmemory 1").text(), "OK");
    let second = Lockgate::for_server_with(&server, "");
    eventually("its subscription is refused", || {
        let stats = master.run("INFO commandstats").text();
        stats
            .lines()
            .find(|line| line.starts_with("cmdstat_subscribe:") && !line.contains("rejected_calls=0,"))
            .map(drop)
    });
    assert_eq!(master.run("CONFIG SET maxmemory 0").text(), "OK");
    await_discovery(&[first, second]);
}

#[test]
fn a_node_that_a_full_master_lets_not_subscribe_still_guards_its_peer_on_redis_88() {
    let mut deployment = Deployment::start(Upstream::from(RedisServer::start_with(ServerKind::Redis88, &[])), 1, GRACE);
    let mut master = deployment.upstream.master().side_wire();
    deployment.client(0).acquire_for_a_minute("held", "ann");
    assert_eq!(master.run("CONFIG SET maxmemory 1").text(), "OK");
    deployment.add_node();
    eventually("the master has refused to list the new node", || {
        let reasons = deployment.client(1).run("LOCK.HEALTH").field("reasons");
        reasons.items().iter().any(|reason| reason.field("code").text().starts_with("unprotected_")).then_some(())
    });
    await_refreshes(&mut master);
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("held")).unwrap_err();
}

#[test]
fn a_peer_that_has_missed_the_first_grant_guards_it() {
    let config = format!("{GRACE}nodes.timeout = '1m'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, &config);
    let mut master = deployment.upstream.master().side_wire();
    deployment.upstream.master().await_watch_link();
    deployment.add_node();
    deployment.await_discovery();
    deployment.pause(1);
    let links = master.run("CLIENT LIST TYPE pubsub").text();
    let ids = links.split_whitespace().filter_map(|field| field.strip_prefix("id=")?.parse::<u64>().ok());
    let id = ids.max().unwrap();
    assert_eq!(master.run(&format!("CLIENT KILL ID {id}")), Reply::Int(1));
    let acquire = ["LOCK.ACQUIRE", &key("held"), "ann", "TTL", "60000"];
    eventually("the lock is granted", || deployment.client(0).try_call(&acquire).ok());
    deployment.resume(1);
    await_register_read(&mut master, "n1");
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("held")).unwrap_err();
}

/// Waits until `node` has joined the roster, and has read the register since.
fn await_register_read(master: &mut Wire, node: &str) {
    eventually("the node has joined", || {
        format!("{:?}", master.run("HKEYS lockgate:nodes")).contains(&format!("node:{node}:")).then_some(())
    });
    await_refreshes(master);
}

/// A node reads the register about as often as its peer refreshes it.
fn await_refreshes(master: &mut Wire) {
    for _ in 0..6 {
        let before = master.run("HVALS lockgate:nodes");
        eventually("the register is refreshed", || (master.run("HVALS lockgate:nodes") != before).then_some(()));
    }
}

#[test]
fn a_node_with_a_peer_grants_nothing_while_maxclients_keeps_it_from_the_register() {
    let deployment = start(UpstreamKind::OneServer, GRACE);
    let [mut master, mut monitor] = [(); 2].map(|()| deployment.upstream.master().side_wire());
    acquire_for(&deployment, 0, "before", 60_000);
    let mut wire = deployment.nodes[0].wire();
    wire.acquires("first", "ann");
    monitor.run("MONITOR");
    let is_refresh = |line: &String| line.contains("\"grantor:n0:") && !line.contains(" lua] ");
    let refresh = std::iter::repeat_with(|| monitor.reply().text()).find(is_refresh).unwrap();
    let address = refresh.split([' ', ']']).nth(2).unwrap();
    master.run("CONFIG SET maxclients 1");
    assert_eq!(master.run(&format!("CLIENT KILL ADDR {address}")), Reply::Int(1));
    let mut acquire = || wire.run("LOCK.ACQUIRE job ann TTL 30000");
    let refusal = eventually("its permit ends", || Some(acquire()).filter(|reply| reply.is_error("UNAVAILABLE")));
    assert!(format!("{refusal:?}").contains("could not register"), "{refusal:?}");
    let stats = master.run("INFO stats").text();
    let rejected: u64 =
        stats.lines().find_map(|line| line.strip_prefix("rejected_connections:")?.parse().ok()).unwrap();
    assert!(rejected < 500, "a waiting call has made the node connect {rejected} times");
    master.run("CONFIG SET maxclients 1000");
    eventually("it grants again", || matches!(acquire(), Reply::Int(_)).then_some(()));
}

#[test]
fn idle_nodes_keep_the_connections_that_a_guard_needs_at_maxclients() {
    let mut deployment = start(UpstreamKind::OneServer, GRACE);
    deployment.await_first_grants();
    let mut wire = deployment.nodes[0].wire();
    wire.acquires("first", "ann");
    wire.releases("first", "ann");
    // The bounds fall after 5 s, and a node without peers closes its connection 30 s later.
    std::thread::sleep(Duration::from_secs(38));
    let mut master = deployment.upstream.master().side_wire();
    master.run("CONFIG SET maxclients 1");
    wire.run(&format!("LOCK.ACQUIRE {} ann TTL 60000", key("held"))).int();
    await_register_read(&mut master, "n1");
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("held")).unwrap_err();
}

#[test]
fn a_guard_ends_when_the_missing_node_returns_with_its_locks() {
    let mut deployment = start(UpstreamKind::OneServer, GRACE);
    let granted_at = Instant::now();
    acquire_for(&deployment, 0, "held", 60_000);
    deployment.pause(0);
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut client = deployment.client(1);
    ask_until_decided(&mut client, &key("free")).unwrap_err();
    deployment.resume(0);
    eventually("the guard ends", || ask_until_decided(&mut client, &key("free")).ok());
    assert!(granted_at.elapsed() < Duration::from_secs(60));
    client.assert_held("held", "ann");
}

#[test]
fn under_strict_an_idle_node_that_stops_during_a_restart_begins_no_guard() {
    let mut deployment = start(UpstreamKind::OneServer, &format!("{LONG_GUARD}failover.grace = '4s'"));
    let mut master = deployment.upstream.master().side_wire();
    eventually("the bounds have fallen", || {
        let entries = master.run("HVALS lockgate:nodes");
        (entries.items().iter().filter(|entry| entry.text().ends_with(" bound=0")).count() == 2).then_some(())
    });
    deployment.client(0).acquire("held", "ann");
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(0), &key("free")).unwrap();
}

#[test]
fn under_strict_a_transfer_cannot_keep_a_lease_that_outlasts_the_guard() {
    let deployment = start(UpstreamKind::OneServer, LONG_GUARD);
    let mut client = deployment.client(0);
    for (name, expiry) in [("endless", ""), ("long", " PX 600001000")] {
        assert_eq!(client.run(&format!("SET {} token NX{expiry}", key(name))).text(), "OK");
        let refusal = client.try_call(&["LOCK.TRANSFER", &key(name), "token", "ann"]).unwrap_err();
        assert!(refusal.starts_with("LIMIT"), "{refusal}");
        client.run(&format!("LOCK.TRANSFER {} token ann TTL 1000", key(name))).int();
    }
}

#[test]
fn a_double_failure_on_one_server_begins_a_guard() {
    assert_guard_after_double_failure(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn a_double_failure_under_sentinel_begins_a_guard() {
    assert_guard_after_double_failure(UpstreamKind::Sentinel, Failure::Crash);
}

#[test]
fn a_double_failure_in_a_cluster_begins_a_guard() {
    assert_guard_after_double_failure(UpstreamKind::Cluster, Failure::Crash);
}

fn assert_no_guard_for_a_node_whose_writes_were_replicated(topology: UpstreamKind) {
    let mut deployment = start(topology, GRACE);
    acquire_for(&deployment, 0, "held", 60_000);
    deployment.nodes[0].kill();
    let mut replica = deployment.upstream.replica().side_wire();
    let mut master = deployment.upstream.master().side_wire();
    eventually("the node is missed", || {
        let rosters = master.run("KEYS lockgate:nodes*");
        let has_marker =
            |roster: &Reply| format!("{:?}", master.run(&format!("HKEYS {}", roster.text()))).contains("marker:n0:");
        rosters.items().iter().any(has_marker).then_some(())
    });
    let offset = |wire: &mut Wire| {
        wire.run("INFO replication")
            .text()
            .lines()
            .find_map(|line| line.strip_prefix("master_repl_offset:")?.parse::<u64>().ok())
    };
    let written = offset(&mut master);
    eventually("the replica has that", || (offset(&mut replica) >= written).then_some(()));
    // In a cluster, the other masters' guards for that node have come by then.
    await_grants_of_survivor(&deployment);
    deployment.upstream.fail(Failure::Crash);
    let mut survivor = deployment.client(1);
    ask_until_decided(&mut survivor, &key("free")).unwrap();
    assert_eq!(survivor.try_acquire("held", "rival"), Reply::Nil);
}

fn await_grants_of_survivor(deployment: &Deployment) {
    let mut survivor = deployment.client(1);
    eventually("the peer is dead", || (survivor.run("LOCK.NODES").items().len() == 1).then_some(()));
    ask_until_decided(&mut survivor, &key("before")).unwrap();
}

#[test]
fn a_sentinel_failover_after_the_crash_of_a_node_begins_no_guard() {
    assert_no_guard_for_a_node_whose_writes_were_replicated(UpstreamKind::Sentinel);
}

#[test]
fn a_cluster_failover_after_the_crash_of_a_node_begins_no_guard() {
    assert_no_guard_for_a_node_whose_writes_were_replicated(UpstreamKind::Cluster);
}

#[test]
fn an_empty_restart_after_the_crash_of_a_node_begins_a_guard() {
    let mut deployment = start(UpstreamKind::OneServer, GRACE);
    acquire_for(&deployment, 0, "held", 60_000);
    deployment.nodes[0].kill();
    await_grants_of_survivor(&deployment);
    assert!(
        format!("{:?}", deployment.upstream.master().side_wire().run("HKEYS lockgate:nodes")).contains("marker:n0:")
    );
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("free")).unwrap_err();
}

fn assert_no_guard_after_single_failures(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(topology, &format!("{LONG_GUARD}failover.grace = '10s'"));
    deployment.client(0).acquire("held", "ann");
    for node in 0..2 {
        deployment.stop_node(node);
        deployment.restart_node(node);
        ask_until_decided(&mut deployment.client(node), &key(&format!("restarted:{node}"))).unwrap();
        deployment.await_discovery();
    }
    deployment.upstream.stop_replication();
    deployment.upstream.fail(failure);
    for (node, mut client) in deployment.clients().into_iter().enumerate() {
        ask_until_decided(&mut client, &key(&format!("recovered:{node}"))).unwrap();
        client.assert_held("held", "ann");
    }
}

#[test]
fn a_rolling_update_and_a_restart_of_one_server_begin_no_guard() {
    assert_no_guard_after_single_failures(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn a_rolling_update_and_a_sentinel_failover_begin_no_guard() {
    assert_no_guard_after_single_failures(UpstreamKind::Sentinel, Failure::Crash);
}

#[test]
fn a_rolling_update_and_a_cluster_failover_begin_no_guard() {
    assert_no_guard_after_single_failures(UpstreamKind::Cluster, Failure::Crash);
}

fn assert_guard_after_a_move_off_a_failed_master(key: &str) {
    const LEASE: Duration = Duration::from_secs(8);
    let config = format!("failover.strict = true\nmax_ttl = '{}s'\ndefault_ttl = '1s'\n{GRACE}", LEASE.as_secs());
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 1, &config);
    let await_grant = |deployment: &Deployment, key: &str| {
        let mut client = deployment.client(0);
        poll_until(FAILOVER_TIMEOUT, || ask_until_decided(&mut client, key).ok()).expect("the guard ends");
    };
    if key != KEY_IN_FIRST_SLOT {
        // The later move then leaves the roster where it is.
        deployment.upstream.cluster().move_slot(KEY_IN_FIRST_SLOT, HEALTHY, MoveKind::KeyByKey);
    }
    // After that, the masters are too old to get a guard as new servers.
    KEY_OF_EACH_SHARD.into_iter().for_each(|key| await_grant(&deployment, key));
    let sent_at = Instant::now();
    assert!(deployment.client(0).run(&format!("LOCK.ACQUIRE {key} ann TTL {}", LEASE.as_millis())).int() > 0);
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.repair();
    deployment.upstream.cluster().move_slot(key, HEALTHY, MoveKind::KeyByKey);
    deployment.restart_node(0);
    await_grant(&deployment, key);
    assert!(sent_at.elapsed() >= LEASE, "a second holder after {:?}", sent_at.elapsed());
}

#[test]
fn a_slot_that_leaves_a_failed_master_while_no_node_runs_is_guarded() {
    assert_guard_after_a_move_off_a_failed_master(&key("lost"));
}

#[test]
fn such_a_slot_is_guarded_although_it_gives_its_new_master_an_empty_roster() {
    assert_guard_after_a_move_off_a_failed_master(KEY_IN_FIRST_SLOT);
}

#[test]
fn slot_moves_and_the_restarts_after_them_begin_no_guard() {
    let mut deployment = start(UpstreamKind::Cluster, &format!("{LONG_GUARD}failover.grace = '10s'"));
    let keys = [key("moved"), KEY_IN_FIRST_SLOT.to_owned()];
    let assert_grants = |deployment: &Deployment, node: usize| {
        for key in keys.iter().map(String::as_str).chain(KEY_OF_EACH_SHARD) {
            ask_until_decided(&mut deployment.client(node), &format!("{key}:{}", fastrand::u64(..))).unwrap();
        }
    };
    for (node, key) in keys.iter().enumerate() {
        deployment.stop_node(node);
        deployment.upstream.cluster().move_slot(key, HEALTHY, MoveKind::KeyByKey);
        deployment.restart_node(node);
        (0..2).for_each(|node| assert_grants(&deployment, node));
        deployment.await_discovery();
    }
    (0..2).for_each(|node| deployment.stop_node(node));
    deployment.restart_node(0);
    assert_grants(&deployment, 0);
}

/// Moves the first master's roster several times, and runs `meanwhile` before the nodes would delete the former ones.
fn assert_no_roster_is_left(config: &str, meanwhile: impl FnOnce(&mut Deployment<Upstream>)) {
    let mut deployment = start(UpstreamKind::Cluster, config);
    acquire_for(&deployment, 0, "held", 600_000);
    for slot in (0..6).filter_map(Slot::from_number) {
        let key = &format!("{{{}}}", slot.hash_tag());
        deployment.upstream.cluster().move_slot(key, HEALTHY, MoveKind::KeyByKey);
        (0..2).for_each(|node| _ = deployment.await_grants(node));
    }
    meanwhile(&mut deployment);
    let masters = &deployment.upstream.cluster().servers[..3];
    let count_rosters =
        || -> usize { masters.iter().map(|master| master.wire().run("KEYS lockgate:nodes*").items().len()).sum() };
    eventually("each master has its roster and its register", || (count_rosters() <= 6).then_some(()));
}

#[test]
fn a_resharding_leaves_no_roster_behind() {
    assert_no_roster_is_left(GRACE, |_| {});
}

#[test]
fn a_rolling_update_after_a_resharding_leaves_no_roster_behind() {
    assert_no_roster_is_left("failover.grace = '30s'\n", |deployment| {
        for node in 0..2 {
            deployment.stop_node(node);
            deployment.restart_node(node);
            deployment.await_discovery();
            deployment.await_grants(node);
        }
    });
}

/// Moves the first master's lowest slots to the second, and returns when the first of them has arrived.
fn begin_resharding(cluster: &Cluster, slot_count: usize) -> Child {
    let resharding = Command::new("redis-cli")
        .args(["--cluster", "reshard", &cluster.servers[0].addr().to_string(), "--cluster-yes"])
        .args(["--cluster-from", &cluster.id(0), "--cluster-to", &cluster.id(1)])
        .args(["--cluster-slots", &slot_count.to_string()])
        .stdout(Stdio::null())
        .spawn();
    let mut source = cluster.servers[0].side_wire();
    eventually("the first slot has moved", || {
        source.run(&format!("EXISTS {KEY_IN_FIRST_SLOT}")).is_error("MOVED").then_some(())
    });
    resharding.unwrap()
}

#[test]
fn a_node_that_starts_during_a_resharding_grants_on_its_source() {
    let mut deployment = Deployment::start(Upstream::start(UpstreamKind::Cluster), 2, "links.hold = '60s'");
    acquire_for(&deployment, 0, "held", 600_000);
    // The keys' slot stays where it is, and so does the register's.
    let mut resharding = begin_resharding(deployment.upstream.cluster(), 3000);
    deployment.stop_node(0);
    deployment.restart_node(0);
    let mut client = deployment.client(0);
    let replies = ["free", "held"].map(|name| client.run(&format!("LOCK.ACQUIRE {} bob", key(name))));
    resharding.kill().unwrap();
    resharding.wait().unwrap();
    assert!(matches!(replies, [Reply::Int(_), Reply::Nil]), "{replies:?}");
}

#[test]
fn the_locks_of_a_node_that_is_killed_during_a_resharding_survive_an_empty_restart() {
    let mut deployment = start(UpstreamKind::Cluster, "");
    let cluster = deployment.upstream.cluster();
    let locks: Vec<(String, &str)> = (0..)
        .map(|number| (format!("job:{number}"), if number % 2 == 0 { "60000" } else { "600000" }))
        .filter(|(key, _)| (1000..5000).contains(&Slot::for_key(key.as_bytes()).number()))
        .take(124)
        .collect();
    let mut owner = deployment.client(0);
    let granted_at = Instant::now();
    locks.iter().for_each(|(key, ttl)| _ = owner.call(&["LOCK.ACQUIRE", key, "ann", "TTL", ttl]).int());
    acquire_for(&deployment, 0, "held", 600_000);
    let mut resharding = begin_resharding(cluster, 200);
    let mut source = cluster.servers[0].side_wire();
    deployment.nodes[0].kill();
    assert!(resharding.wait().unwrap().success());
    let mut rival = deployment.client(1);
    eventually("the node is missed", || (rival.run("LOCK.NODES").items().len() == 1).then_some(()));
    source.run("CLUSTER SAVECONFIG");
    deployment.upstream.fail(Failure::EmptyRestart);

    // The short leases may be under a guard, and the long ones are restored.
    let _ = ask_until_decided(&mut rival, &key("free"));
    for (key, ttl) in &locks {
        let is_granted = matches!(rival.try_call(&["LOCK.ACQUIRE", key, "rival"]), Ok(Reply::Int(_)));
        let has_expired = granted_at.elapsed() >= Duration::from_millis(ttl.parse().unwrap());
        assert!(!is_granted || has_expired, "'{key}' is granted twice");
    }
    for (key, ttl) in locks.iter().filter(|(_, ttl)| *ttl == "600000") {
        assert_eq!(rival.call(&["LOCK.EXTEND", key, "ann", ttl]), Reply::Int(1), "{key}");
    }
}

#[test]
fn a_node_that_cannot_see_failovers_grants_nothing_and_forwards_data() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER default -info");
    let node = Lockgate::for_server_with(&server, &format!("{LONG_GUARD}{GRACE}"));
    node.await_log("does not show its failovers");
    let mut client = Client::new(&node);
    let refusal = client.try_call(&["LOCK.ACQUIRE", "job", "ann"]).unwrap_err();
    assert!(refusal.starts_with("UNAVAILABLE") && refusal.contains("could not register"), "{refusal}");
    assert_eq!(client.run("SET data 1").text(), "OK");
}

#[test]
fn the_embedded_server_syncs_every_write_instead_of_a_guard() {
    let folder = tempfile::tempdir().unwrap();
    let node = Lockgate::serve(&[], Some(&format!("data_dir = {:?}\n{LONG_GUARD}", folder.path())));
    let mut client = Client::new(&node);
    ask_until_decided(&mut client, "job").unwrap();
    assert_eq!(client.run("CONFIG GET appendfsync").items()[1].text(), "always");
}

/// Kills a master and the node of a fresh lock `count` times. Returns how often a rival got the lock within its lease.
fn count_second_holders(topology: UpstreamKind, config: &str, lease: Duration, count: usize) -> usize {
    let mut deployment = start(topology, &format!("{config}{GRACE}"));
    let is_granted_twice = |round: &usize| {
        let name = format!("job:{round}");
        let node = round % 2;
        deployment.await_discovery();
        (0..2).for_each(|node| _ = deployment.await_grants(node));
        deployment.upstream.stop_replication();
        let sent_at = Instant::now();
        assert!(
            deployment.client(node).run(&format!("LOCK.ACQUIRE {} ann TTL {}", key(&name), lease.as_millis())).int()
                > 0
        );
        deployment.nodes[node].kill();
        deployment.upstream.fail(if fastrand::bool() { Failure::Crash } else { Failure::EmptyRestart });
        // The rival asks the survivor, or the node that has come back.
        let asked = if fastrand::bool() { node } else { 1 - node };
        (asked == node).then(|| deployment.restart_node(node));
        let mut rival = deployment.client(asked);
        poll_until(FAILOVER_TIMEOUT, || ask_until_decided(&mut rival, &key(&name)).ok()).expect("the guard ends");
        let is_granted_twice = sent_at.elapsed() < lease;
        deployment.upstream.repair();
        (asked != node).then(|| deployment.restart_node(node));
        is_granted_twice
    };
    (0..count).filter(is_granted_twice).count()
}

/// A new node waits for the survivor, as it does by default.
const COLD_START_WAIT: &str = "failover.cold_start_wait = true\n";

#[test]
fn a_guard_ends_when_the_lost_lease_has_ended() {
    assert_eq!(count_second_holders(UpstreamKind::OneServer, COLD_START_WAIT, Duration::from_secs(4), 1), 0);
}

/// `LOCKGATE_FAILOVERS` sets the number of double failures, which the topologies share.
#[test]
#[ignore = "takes minutes; part of `make test-long`"]
fn many_double_failures_give_no_second_holder() {
    const LEASE: Duration = Duration::from_secs(8);
    const CONTROL_COUNT: usize = 3;
    let total: usize = std::env::var("LOCKGATE_FAILOVERS").map_or(100, |count| count.parse().unwrap());
    let topologies = [UpstreamKind::OneServer, UpstreamKind::Sentinel, UpstreamKind::Cluster];
    std::thread::scope(|scope| {
        for topology in topologies {
            scope.spawn(move || {
                let count = total.div_ceil(topologies.len());
                let control = count_second_holders(topology, "failover.reclaim = false\n", LEASE, CONTROL_COUNT);
                let found = count_second_holders(topology, COLD_START_WAIT, LEASE, count);
                println!("{topology:?}: {control} second holders in {CONTROL_COUNT} without recovery, {found} in {count} by default");
                assert!(control > 0 && found == 0);
            });
        }
    });
}
