//! A node that starts together with its master waits for earlier nodes. It says so, and only grants wait.

use std::time::Duration;

use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{Admin, Cluster, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually};

const TOKEN: &str = "ann-0123456789abcdef";
const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const EXTEND: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0";
/// Longer than a test waits for a reply, so a call that is answered has not waited for it.
const ENDLESS_GRACE: &str = "5m";

fn start_node(url: &str, grace: &str) -> Lockgate {
    let rules = "{ match = 'lock:*' }, { match = 'queued:*', wait = '10ms' }, { match = '*', fair = true }";
    let config = format!("failover.grace = '{grace}'\nfailover.cold_start_wait = true\nlock_keys = [{rules}]");
    let arguments = ["--upstream", url, "--admin", "127.0.0.1:0"];
    Lockgate::serve(&arguments, Some(&config))
}

fn script(wire: &mut Wire, text: &str, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(&[&["EVAL", text, "1"], args].concat()))
}

fn await_start_wait(node: &Lockgate) {
    node.await_log("waiting for earlier nodes before granting locks");
    let admin = Admin::of(node);
    eventually("readiness names the wait", || {
        let readiness = admin.ask("GET", "/readyz");
        assert_eq!(readiness.status, 503);
        readiness.body.contains("failover.grace").then_some(())
    });
    assert!(admin.get("/api/health")["reasons"].to_string().contains("\"starting\""));
}

/// `held_before` is a declared lock that was taken without Lockgate.
fn assert_only_grants_wait(url: &str, held_before: &str) {
    let nodes = [(); 2].map(|()| start_node(url, ENDLESS_GRACE));
    nodes.iter().for_each(await_start_wait);
    let mut grants = ["LOCK.ACQUIRE native bob", "SET lock:free token NX PX 60000", "SET queued:1 token NX PX 60000"]
        .map(|line| {
            let mut wire = nodes[0].wire();
            wire.ask_line(line);
            wire
        });
    let mut clients = nodes.each_ref().map(Lockgate::wire);
    assert_eq!(clients[0].run(&format!("SET order:1 {TOKEN} NX PX 600000")).text(), "OK");
    for key in ["order:1", held_before] {
        for node in [0, 1, 0, 1] {
            assert_eq!(script(&mut clients[node], EXTEND, &[key, TOKEN, "700000"]), Reply::Int(1), "{key}");
            assert_eq!(clients[node].run(&format!("GET {key}")).text(), TOKEN);
        }
        assert_eq!(script(&mut clients[0], RELEASE, &[key, TOKEN]), Reply::Int(1), "{key}");
    }
    for client in &mut clients {
        for line in ["LOCK.ACQUIRE k ann WAIT 50", "LOCK.ACQUIREALL 2 a b ann WAIT 50"] {
            let reply = client.run(line);
            assert!(
                reply.is_error("UNAVAILABLE") && format!("{reply:?}").contains("just started"),
                "{line}: {reply:?}"
            );
        }
        assert_eq!(client.run("LOCK.EXTEND k ann 1000"), Reply::Int(0));
        assert_eq!(client.run("LOCK.RELEASE k ann"), Reply::Int(-1));
        assert_eq!(client.run("LOCK.INFO k").field("held"), Reply::Int(0));
        assert_eq!(client.run("DEL lock:other"), Reply::Int(0));
        assert_eq!(client.run("FLUSHDB").text(), "OK");
    }
    for grant in &mut grants {
        assert!(matches!(grant.try_frame(Duration::from_millis(20)), Err(ReadError::TimedOut(_))));
    }
}

#[test]
fn only_grants_wait_on_one_server() {
    let server = RedisServer::start();
    server.wire().run(&format!("SET lock:old {TOKEN} PX 600000"));
    assert_only_grants_wait(&server.url(), "lock:old");
    assert_eq!(server.wire().run("DBSIZE"), Reply::Int(0), "a counter would hide from earlier nodes what is lost");
}

#[test]
fn only_grants_wait_in_a_cluster() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    cluster.servers[cluster.master_of("lock:old")].wire().run(&format!("SET lock:old {TOKEN} PX 600000"));
    assert_only_grants_wait(&cluster.url(), "lock:old");
}

#[test]
fn the_wait_ends_without_a_call_and_a_later_node_has_none() {
    let server = RedisServer::start();
    let first = start_node(&server.url(), "2s");
    eventually("the node is ready", || (Admin::of(&first).ask("GET", "/readyz").status == 200).then_some(()));
    assert_eq!(server.wire().run("DBSIZE"), Reply::Int(0));
    first.wire().acquires("k", "ann");

    let second = start_node(&server.url(), ENDLESS_GRACE);
    eventually("the node is ready", || (Admin::of(&second).ask("GET", "/readyz").status == 200).then_some(()));
    second.wire().acquires("other", "bob");
    assert!(!second.output().contains("waiting for earlier nodes"));
}

#[test]
fn the_round_of_another_node_ends_the_wait() {
    let server = RedisServer::start();
    let waiting = start_node(&server.url(), ENDLESS_GRACE);
    await_start_wait(&waiting);
    let other = start_node(&server.url(), "100ms");
    let mut client = waiting.wire();
    other.wire().acquires("k", "ann");
    let counter = || server.wire().run("GET lockgate:fence");
    let before = counter();
    assert_eq!(client.run("LOCK.EXTEND k ann 600000"), Reply::Int(1));
    assert_ne!(counter(), before, "the extension has a number, so that a recovery restores it");
    eventually("the node is ready", || (Admin::of(&waiting).ask("GET", "/readyz").status == 200).then_some(()));
    assert_eq!(waiting.wire().run("LOCK.ACQUIRE k bob"), Reply::Nil);
}

#[test]
fn a_master_whose_roster_has_moved_away_causes_no_wait() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let keys = [0, 1, 2].map(|master| cluster.key_on(master, "k"));
    let mut first = start_node(&cluster.url(), "2s");
    let mut client = first.wire();
    for key in &keys {
        client.run(&format!("LOCK.ACQUIRE {key} ann WAIT 60000")).int();
        client.releases(key, "ann");
    }
    first.terminate();
    first.exit();
    let in_lowest_slot = "{la2}";
    assert_eq!(cluster.slot(in_lowest_slot), 0);
    cluster.migrate_slot(in_lowest_slot, 1);

    let second = start_node(&cluster.url(), ENDLESS_GRACE);
    second.wire().acquires(&keys[0], "bob");
    assert!(!second.output().contains("waiting for earlier nodes"));
}
