//! A released node and today's protect their locks together.

use crate::builds::{Build, await_nodes, both_orders, stop};
use crate::two_nodes::await_reply;
use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, eventually};

/// A recovery that waited for this grace period would exceed every timeout of the test, so the nodes must understand each other.
fn serve_pair(url: &str, builds: &[Build; 2]) -> [Lockgate; 2] {
    // The nodes would wait for the whole grace period on a new server, unless a lock has been taken there before.
    let first = builds[0].serve(url, "failover.grace = '1s'");
    first.wire().acquires("first", "ann");
    first.wire().releases("first", "ann");
    stop(first);
    let nodes = [(&builds[0], "a"), (&builds[1], "b")].map(|(build, id)| {
        build.serve(url, &format!("failover.grace = '1h'\nnodes = {{ id = '{id}', timeout = '15s' }}"))
    });
    nodes.iter().for_each(|node| await_nodes(node, 2));
    nodes
}

/// An owner's native lock, library lock and hold of the shared lock.
struct Locks {
    owner: &'static str,
    fence: i64,
    shared_fence: i64,
}

impl Locks {
    fn take(node: &Lockgate, owner: &'static str) -> Self {
        let mut wire = node.wire();
        let fence = wire.run(&format!("LOCK.ACQUIRE job:{owner} {owner} TTL 600000")).int();
        let shared_fence = wire.run(&format!("LOCK.ACQUIRE readers {owner} SHARED TTL 600000")).int();
        assert_eq!(wire.run(&format!("SET lock:{owner} {} NX PX 600000", token(owner))).text(), "OK");
        Locks { owner, fence, shared_fence }
    }

    fn assert_held(&self, server: &RedisServer, node: &Lockgate) {
        let owner = self.owner;
        let mut wire = node.wire();
        assert_eq!(wire.run(&format!("LOCK.ACQUIRE job:{owner} stranger")), Reply::Nil, "{owner}");
        assert_eq!(wire.run(&format!("SET lock:{owner} stranger NX PX 1000")), Reply::Nil, "{owner}");
        assert_eq!(wire.run(&format!("LOCK.INFO job:{owner}")).field("fence"), Reply::Int(self.fence), "{owner}");
        let holds = wire.run(&format!("LOCK.HOLDERS readers OWNER {owner}"));
        assert_eq!(holds.items()[0].field("fence"), Reply::Int(self.shared_fence), "{owner}");
        let mut direct = server.wire();
        assert_eq!(direct.run(&format!("GET lock:{owner}")), Reply::bulk(token(owner)));
        for key in [format!("job:{owner}"), format!("lock:{owner}")] {
            assert!((1..=600_000 + LEASE_SLACK_MS).contains(&direct.run(&format!("PTTL {key}")).int()), "{key}");
        }
    }
}

/// A restored lease ends at the latest time at which the original could have ended.
const LEASE_SLACK_MS: i64 = 20_000;

fn token(owner: &str) -> String {
    format!("5f2b8c1e9d4a47b3a6c0-{owner}")
}

/// Returns the first fence after the recovery.
fn await_recovery(node: &Lockgate) -> i64 {
    await_reply(node, "LOCK.ACQUIRE next cat", |reply| matches!(reply, Reply::Int(_))).int()
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn a_released_node_and_todays_restore_their_locks_together() {
    for builds in both_orders() {
        let mut server = RedisServer::start();
        let [a, b] = serve_pair(&server.url(), &builds);
        let held = [Locks::take(&a, "ann"), Locks::take(&b, "bob")];
        Locks::take(&a, "gone");
        a.wire().releases("job:gone", "gone");
        assert_eq!(a.wire().run("DEL lock:gone"), Reply::Int(1));

        server.restart_empty();
        for node in [&a, &b] {
            assert!(await_recovery(node) > held[1].shared_fence);
            held.iter().for_each(|locks| locks.assert_held(&server, node));
        }
        assert_eq!(server.wire().run("EXISTS job:gone lock:gone"), Reply::Int(0));
        // Both nodes have copies of the native locks, and the faster one restores them.
        let counts = |name| [&a, &b].map(|node| node.wire().run("LOCK.STATS").field(name).int());
        eventually("each node has counted its share", || {
            let [first, second] = counts("reclaimed");
            (first.min(second) >= 1 && first + second >= 6).then_some(())
        });
        assert_eq!(counts("reclaim_conflicts"), [0, 0]);
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn either_build_passes_its_leases_to_the_other_when_it_stops() {
    for builds in both_orders() {
        let mut server = RedisServer::start();
        let [staying, leaving] = serve_pair(&server.url(), &builds);
        let held = [Locks::take(&staying, "ann"), Locks::take(&leaving, "bob")];
        stop(leaving);
        await_nodes(&staying, 1);

        server.restart_empty();
        eventually("the inherited locks are back without a client's call", || {
            (server.wire().run("EXISTS job:bob lock:bob") == Reply::Int(2)).then_some(())
        });
        assert!(await_recovery(&staying) > held[1].shared_fence);
        held.iter().for_each(|locks| locks.assert_held(&server, &staying));
    }
}

/// Only the other node has a record of these writes, so each node must understand the other's numbers and notes.
#[test]
#[ignore = "needs the released binary: make test-release"]
fn a_recovery_keeps_what_either_build_did_to_the_locks_of_the_other() {
    for builds in both_orders() {
        let mut server = RedisServer::start();
        let [a, b] = serve_pair(&server.url(), &builds);
        let held = Locks::take(&b, "bob");
        for owner in ["gone", "longer", "giver"] {
            Locks::take(&a, owner);
        }
        let mut wire = b.wire();
        for line in [
            "LOCK.RELEASE job:gone gone",
            "LOCK.RELEASE readers gone",
            "DEL lock:gone",
            "LOCK.EXTEND job:longer longer 3600000",
            "PEXPIRE lock:longer 3600000",
        ] {
            assert_eq!(wire.run(line), Reply::Int(1), "{line}");
        }
        let fence = wire.run("LOCK.TRANSFER job:giver giver taker");

        server.restart_empty();
        [&a, &b].iter().for_each(|node| _ = await_recovery(node));
        held.assert_held(&server, &a);
        let mut direct = server.wire();
        assert_eq!(direct.run("EXISTS job:gone lock:gone"), Reply::Int(0));
        assert_eq!(a.wire().run("LOCK.HOLDERS readers OWNER gone").items(), []);
        for key in ["job:longer", "lock:longer"] {
            assert!(direct.run(&format!("PTTL {key}")).int() > 3_000_000, "{key}");
        }
        let info = a.wire().run("LOCK.INFO job:giver");
        assert_eq!([info.field("owner"), info.field("fence")], [Reply::bulk("taker"), fence]);
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn a_flush_through_either_build_ends_the_locks_of_the_other() {
    for builds in both_orders() {
        let mut server = RedisServer::start();
        let [a, b] = serve_pair(&server.url(), &builds);
        Locks::take(&a, "ann");
        Locks::take(&b, "bob");
        assert_eq!(a.wire().run("FLUSHDB").text(), "OK");

        server.restart_empty();
        [&a, &b].iter().for_each(|node| _ = await_recovery(node));
        assert_eq!(server.wire().run("EXISTS job:ann lock:ann job:bob lock:bob readers"), Reply::Int(0));
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn both_builds_restore_the_locks_that_an_importing_master_has_lost() {
    for builds in both_orders() {
        let mut cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
        let nodes = serve_pair(&cluster.url(), &builds);
        // On the other masters, which no lock has used, the nodes would wait for the whole grace period.
        let keys = ["a", "b"].map(|name| format!("lock:{{first}}:{name}"));
        let take = |node: &Lockgate, key: &str, owner: &str| {
            let line = format!("SET {key} {} NX PX 600000", token(owner));
            // A restarted master refuses all commands for two seconds, which can close the connection.
            eventually(&line, || {
                let mut wire = node.wire();
                wire.ask_line(&line);
                Some(Reply::parse(&wire.try_frame(TIMEOUT).ok()?)).filter(|reply| !matches!(reply, Reply::Error(_)))
            })
        };
        nodes.iter().zip(&keys).for_each(|(node, key)| assert_eq!(take(node, key, "ann").text(), "OK"));
        let importer = (cluster.master_of("first") + 1) % 3;
        cluster.begin_migration("first", importer).migrate_keys();
        nodes.iter().zip(&keys).for_each(|(node, key)| assert_eq!(take(node, key, "bob"), Reply::Nil));

        assert_eq!(cluster.servers[importer].side_wire().run("CLUSTER SAVECONFIG").text(), "OK");
        cluster.servers[importer].restart_empty();
        for node in &nodes {
            keys.iter().for_each(|key| assert_eq!(take(node, key, "bob"), Reply::Nil, "{key}"));
        }
    }
}
