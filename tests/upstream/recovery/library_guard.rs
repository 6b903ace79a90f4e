//! A library's lock has no second holder although its node and the master fail together.

use super::guards::{GRACE, acquire_for, ask_until_decided, start};
use lockgate_testkit::deployment::{Deployment, NodeSettings};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Admin, Reply, Wire, eventually};

const RULES: &str =
    "lock_keys = [{ match = '*cheap*', fair = true, restart_guard = false }, { match = '*', fair = true }]\n";
const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const EXTEND: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0";
/// It returns nil or the holder's lease, as Redisson's does.
const HASH_ACQUIRE: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[2]) == 0 then \
    return redis.call('pttl', KEYS[1]) end redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";
const HOUR_MS: u64 = 3_600_000;

/// No default rule declares it. All such keys are in one slot, of a cluster's first shard.
fn key(name: &str) -> String {
    format!("{{b}}:{name}")
}

fn token(number: u8) -> String {
    format!("3f2b8c1e-5d4a-4b6f-9c7e-0a1b2c3d4e5f:{number}")
}

fn set_nx(wire: &mut Wire, name: &str, holder: u8, lease_ms: u64) -> Reply {
    wire.run(&format!("SET {} {} NX PX {lease_ms}", key(name), token(holder)))
}

fn eval(wire: &mut Wire, text: &str, name: &str, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(&[&["EVAL", text, "1", &key(name)], args].concat()))
}

fn take_hash(wire: &mut Wire, name: &str, holder: u8, lease_ms: u64) -> Reply {
    eval(wire, HASH_ACQUIRE, name, &[&lease_ms.to_string(), &token(holder)])
}

fn is_guarded(reply: &Reply) -> bool {
    reply.is_error("UNAVAILABLE the restart guard")
}

/// Starts two nodes that know the families `order:*` and `hash:*`, and the script of the latter.
fn start_with_families(topology: UpstreamKind) -> Deployment {
    let deployment = start(topology, &format!("{GRACE}{RULES}"));
    deployment.await_first_grants();
    let mut wire = deployment.nodes[0].wire();
    set_nx(&mut wire, "order:0", 0, 1000).text();
    eval(&mut wire, RELEASE, "order:0", &[&token(0)]);
    assert_eq!(take_hash(&mut wire, "hash:0", 0, 1000), Reply::Nil);
    eventually("the peer knows them", || {
        let stats = deployment.client(1).run("LOCK.STATS");
        (stats.field("detected_families").items().len() == 2).then_some(())
    });
    deployment
}

fn fail_together(deployment: &mut Deployment, failure: Failure) {
    let unprotected = || deployment.client(0).run("LOCK.HEALTH").field("unprotected_locks");
    eventually("the leases are copied", || (unprotected() == Reply::Int(0)).then_some(()));
    deployment.nodes[0].kill();
    deployment.upstream.fail(failure);
    // On a busy machine the Sentinels may fail over again until then, which would begin another guard.
    deployment.upstream.repair();
}

fn assert_no_second_holder(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start_with_families(topology);
    deployment.upstream.stop_replication();
    let mut holder = deployment.nodes[0].wire();
    for (number, lease_ms) in [(1, 60_000), (2, HOUR_MS), (3, 60_000), (4, HOUR_MS)] {
        set_nx(&mut holder, &format!("order:{number}"), 1, lease_ms).text();
        assert_eq!(take_hash(&mut holder, &format!("hash:{number}"), 1, lease_ms), Reply::Nil);
    }
    assert_eq!(eval(&mut holder, EXTEND, "order:3", &[&token(1), &HOUR_MS.to_string()]), Reply::Int(1));
    assert_eq!(eval(&mut holder, RELEASE, "order:4", &[&token(1)]), Reply::Int(1));
    set_nx(&mut holder, "cheap:1", 1, HOUR_MS).text();
    set_nx(&mut holder, "order:5", 1, 60_000).text();
    let mut waiter = deployment.nodes[1].wire();
    eventually("the waiter is a poller", || {
        assert_eq!(set_nx(&mut waiter, "order:5", 2, 60_000), Reply::Nil);
        waiter.run(&format!("LOCK.QUEUE {}", key("order:5"))).items().first().map(drop)
    });
    fail_together(&mut deployment, failure);
    ask_until_decided(&mut deployment.client(1), &key("free")).unwrap_err();

    let mut rival = deployment.nodes[1].wire();
    for _ in 0..2 {
        let replies = [set_nx(&mut rival, "order:1", 2, 1000), take_hash(&mut rival, "hash:1", 2, 1000)];
        assert!(replies.iter().all(is_guarded), "{replies:?}");
    }
    for form in [
        format!("SETNX {} {}", key("order:1"), token(2)),
        format!("SET {} {} NX GET PX 1000", key("order:1"), token(2)),
    ] {
        assert!(is_guarded(&rival.run(&form)), "{form}");
    }
    assert_eq!(set_nx(&mut rival, "order:5", 2, 60_000), Reply::Nil, "a waiter goes on waiting");
    for name in ["order:2", "order:3"] {
        assert_eq!(set_nx(&mut rival, name, 2, 1000), Reply::Nil, "{name}");
        assert_eq!(eval(&mut rival, EXTEND, name, &[&token(1), "50000"]), Reply::Int(1), "{name}");
    }
    assert_eq!(take_hash(&mut rival, "hash:2", 1, 50_000), Reply::Nil, "its holder enters again");
    assert_eq!(eval(&mut rival, RELEASE, "order:2", &[&token(1)]), Reply::Int(1));
    assert_eq!(rival.run(&format!("EXISTS {}", key("order:4"))), Reply::Int(0));
    assert_eq!(set_nx(&mut rival, "cheap:1", 2, 1000).text(), "OK");
    assert_eq!(set_nx(&mut rival, "session:1", 2, 1000).text(), "OK");

    deployment.end_guard(1);
    eventually("the waiter gets its lock", || (set_nx(&mut rival, "order:5", 2, 60_000) != Reply::Nil).then_some(()));
    assert_eq!(rival.run(&format!("GET {}", key("order:5"))).text(), token(2));
    assert_eq!(take_hash(&mut rival, "hash:1", 2, 1000), Reply::Nil);
}

#[test]
fn library_locks_have_no_second_holder_after_an_empty_restart() {
    assert_no_second_holder(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn library_locks_have_no_second_holder_after_a_sentinel_failover() {
    assert_no_second_holder(UpstreamKind::Sentinel, Failure::Crash);
}

#[test]
fn library_locks_have_no_second_holder_after_a_cluster_failover() {
    assert_no_second_holder(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn attempts_that_have_waited_for_the_recovery_meet_the_guard() {
    let mut deployment = start_with_families(UpstreamKind::OneServer);
    let mut holder = deployment.nodes[0].wire();
    set_nx(&mut holder, "order:1", 1, 60_000).text();
    assert_eq!(take_hash(&mut holder, "hash:1", 1, 60_000), Reply::Nil);
    fail_together(&mut deployment, Failure::EmptyRestart);
    let attempts = [vec!["SET".into(), key("order:1"), token(2), "NX".into(), "PX".into(), "1000".into()], {
        vec!["EVAL".into(), HASH_ACQUIRE.into(), "1".into(), key("hash:1"), "1000".into(), token(2)]
    }];
    std::thread::scope(|scope| {
        for attempt in &attempts {
            let mut rival = deployment.client(1);
            let attempt: Vec<&str> = attempt.iter().map(String::as_str).collect();
            scope.spawn(move || {
                eventually("the guard refuses the attempt", || {
                    rival.try_call(&attempt).expect_err("it is not answered").contains("restart guard").then_some(())
                })
            });
        }
    });
}

#[test]
fn a_lock_that_was_taken_before_its_detection_is_copied_and_a_restarted_node_knows_its_family() {
    let settings = NodeSettings::new(&["--admin", "127.0.0.1:0"], &format!("{GRACE}{RULES}"));
    let mut deployment = Deployment::with_settings(Upstream::for_failovers(UpstreamKind::OneServer), 2, settings);
    deployment.await_first_grants();
    let mut holder = deployment.nodes[0].wire();
    (0..3)
        .zip([1000, HOUR_MS, 60_000])
        .for_each(|(number, ms)| _ = set_nx(&mut holder, &format!("order:{number}"), 1, ms).text());
    eval(&mut holder, RELEASE, "order:0", &[&token(1)]);
    let metrics = |node: usize| Admin::of(&deployment.nodes[node]).ask("GET", "/metrics").body;
    eventually("the locks are adopted", || metrics(0).contains("\nlockgate_reclaim_leases 2\n").then_some(()));
    // This returns when the peer has read the bound, and has the earlier copies.
    acquire_for(&deployment, 0, "later", HOUR_MS);
    fail_together(&mut deployment, Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(1), &key("free")).unwrap_err();
    assert_eq!(deployment.client(1).run(&format!("GET {}", key("order:1"))).text(), token(1));
    let mut master = deployment.upstream.master().side_wire();
    eventually("the family is stored again", || {
        (master.run("EXISTS lockgate:detected") == Reply::Int(1)).then_some(())
    });
    deployment.restart_node(0);
    let reply = set_nx(&mut deployment.nodes[0].wire(), "order:2", 2, 1000);
    assert!(reply.is_error("UNAVAILABLE"), "{reply:?}");
}

#[test]
fn the_longer_waits_of_strict_failover_stop_no_library() {
    let config = format!("failover.strict = true\nmax_ttl = '10m'\n{GRACE}");
    let upstream = Upstream::for_failovers(UpstreamKind::OneServer);
    let deployment = Deployment::start(upstream, 2, &config);
    ask_until_decided(&mut deployment.client(0), &key("native")).unwrap_err();
    let mut wire = deployment.nodes[0].wire();
    for lease_ms in [1000, HOUR_MS] {
        assert_eq!(wire.run(&format!("SET lock:{lease_ms} {} NX PX {lease_ms}", token(1))).text(), "OK");
    }
}
