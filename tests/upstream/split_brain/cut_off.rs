//! Under Sentinel or in a cluster, a node with peers acknowledges leases only while its master is confirmed. Suspended servers stand for the
//! other side of a partition, except in the first test.

use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use lockgate_testkit::network::{
    LOCAL_IP, REMOTE_IP, bring_link_up, restore_link, run_in_namespace, spawn_on_remote_host, take_link_down,
};
use lockgate_testkit::sentinels::Sentinel;
use lockgate_testkit::tools::signal;
use lockgate_testkit::upstream::FAILOVER_TIMEOUT;
use lockgate_testkit::{
    Cluster, Lockgate, RedisServer, Reply, SentinelDeployment, ServerKind, Wire, eventually, poll_until,
};
use nix::sys::signal::Signal;

/// The default `failover.grace`, within which a node that is cut off has stopped.
const GRACE: Duration = Duration::from_secs(3);

fn two_nodes(url: &str, config: &str) -> [Lockgate; 2] {
    let nodes = [(); 2].map(|()| Lockgate::serve(&["--upstream", url], Some(config)));
    for node in &nodes {
        node.await_log("discovered another node");
    }
    nodes
}

fn expired(key: &str) -> Reply {
    Reply::Push(["lock.lost", key, "ann", "expired"].map(Reply::bulk).into())
}

fn is_unconfirmed(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(line) if line.starts_with("UNAVAILABLE ") && line.contains("has confirmed the master"))
}

/// Repeats a grant of `key` until it is refused.
fn await_stop(client: &mut Wire, key: &str) {
    let acquire = format!("LOCK.ACQUIRE {key} eve TTL 3000");
    eventually("the node stops", || is_unconfirmed(&client.run(&acquire)).then_some(()));
}

fn await_grant(client: &mut Wire, key: &str) {
    let acquire = format!("LOCK.ACQUIRE {key} eve TTL 60000");
    // A restart guard waits out the leases of a node that is cut off.
    poll_until(FAILOVER_TIMEOUT, || matches!(client.run(&acquire), Reply::Int(_)).then_some(()))
        .expect("the node grants");
}

/// Asserts that every grant succeeds for longer than `grace`.
fn assert_keeps_granting(client: &mut Wire) {
    let started_at = Instant::now();
    while started_at.elapsed() < GRACE {
        client.run("LOCK.ACQUIRE steady eve TTL 3000").int();
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn has_health_reason(node: &Lockgate, code: &str) -> bool {
    node.wire3().run("LOCK.HEALTH").field("reasons").items().iter().any(|reason| reason.field("code").text() == code)
}

#[test]
fn a_node_that_is_cut_off_with_the_master_tells_its_holders_before_others_get_their_locks() {
    run_in_namespace("a_node_that_is_cut_off_with_the_master_tells_its_holders_before_others_get_their_locks", || {
        let (master_port_tx, master_port_rx) = channel::<u16>();
        let (south_tx, south_rx) = channel();
        let remote_host = spawn_on_remote_host(move || {
            let master_port = master_port_rx.recv().unwrap();
            let bind = format!("127.0.0.1 {REMOTE_IP}");
            let master = format!("{LOCAL_IP} {master_port}");
            let args = ["--bind", &bind, "--protected-mode", "no", "--replicaof", &master];
            let replica = RedisServer::start_with(ServerKind::Redis70, &args);
            eventually("the replica follows", || {
                replica.wire().run("INFO replication").text().contains("master_link_status:up").then_some(())
            });
            let config = format!(
                "bind {bind}\nprotected-mode no\nsentinel monitor far {master} 1\n\
                 sentinel down-after-milliseconds far 2000\nsentinel failover-timeout far 3000\n"
            );
            let sentinel = Sentinel::start_alone(master_port, &config);
            sentinel.wire().run("SENTINEL DEBUG tilt-period 1000");
            eventually("the Sentinel knows the replica", || {
                sentinel.wire().call(&["SENTINEL", "REPLICAS", "far"]).starts_with(b"*1").then_some(())
            });
            let url = format!("redis-sentinel://{REMOTE_IP}:{}/far", sentinel.port());
            let south = Lockgate::serve(&["--upstream", &url], None);
            south_tx.send((url, south.wire(), south.wire())).unwrap();
            // Keeps the processes until the test has ended.
            let _ = master_port_rx.recv();
        });
        bring_link_up();
        let bind = format!("127.0.0.1 {LOCAL_IP}");
        let args = ["--bind", &bind, "--protected-mode", "no", "--repl-diskless-sync-delay", "0"];
        let master = RedisServer::start_with(ServerKind::Redis70, &args);
        master_port_tx.send(master.port()).unwrap();
        let (url, mut bob, mut cat) = south_rx.recv().unwrap();
        let north = Lockgate::serve(&["--upstream", &url], None);
        north.await_log("discovered another node");
        let mut ann = north.wire3();
        let mut eve = north.wire();
        let old_fence = ann.run("LOCK.ACQUIRE replicated ann TTL 12000 KEEPALIVE").int();
        bob.send_waiting_acquire("replicated", "bob");
        assert_keeps_granting(&mut eve);

        take_link_down();
        // On a slow machine, the node has already stopped.
        let has_unreplicated_lock = !is_unconfirmed(&ann.run("LOCK.ACQUIRE unreplicated ann TTL 600000 KEEPALIVE"));
        await_stop(&mut eve, "other");
        if has_unreplicated_lock {
            assert_eq!(ann.reply(), expired("unreplicated"));
        }
        ann.assert_no_pending_reply();
        await_grant(&mut cat, "unreplicated");
        assert!(bob.expect_grant() > old_fence);
        assert_eq!(
            ann.try_frame(Duration::from_millis(1)).ok().map(|push| Reply::parse(&push)),
            Some(expired("replicated"))
        );
        assert!(is_unconfirmed(&eve.run("LOCK.ACQUIRE free eve")), "it does not go on as a lone node");

        restore_link();
        await_grant(&mut eve, "free");
        assert_eq!(ann.run("LOCK.ACQUIRE replicated ann"), Reply::Nil, "it uses the new master");
        drop(master_port_tx);
        remote_host.join().unwrap();
    });
}

#[test]
fn without_sentinels_the_replicas_confirm_the_master_and_without_both_only_releases_work() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let [node, _peer] = two_nodes(&deployment.url(), "");
    let mut ann = node.wire();
    let mut bob = node.wire();
    let mut eve = node.wire();
    let unprotected = Lockgate::serve(&["--upstream", &deployment.url()], Some("[failover]\nreclaim = false"));
    ann.run("LOCK.ACQUIRE held ann TTL 600000").int();
    eventually("the Sentinels know which replica has priority 0", || {
        let knows = |sentinel: &Sentinel| {
            let replicas = sentinel.wire().call(&["SENTINEL", "REPLICAS", "main"]);
            String::from_utf8_lossy(&replicas).contains("slave-priority\r\n$1\r\n0\r\n")
        };
        deployment.sentinels.iter().all(knows).then_some(())
    });
    assert_keeps_granting(&mut eve);
    deployment.sentinels.iter_mut().for_each(Sentinel::kill);
    deployment.servers[2].freeze();
    assert_keeps_granting(&mut eve);

    deployment.servers[1].freeze();
    await_stop(&mut eve, "other");
    bob.send_waiting_acquire("free", "bob");
    for line in [
        "LOCK.ACQUIRE new ann",
        "SET lock:new ann NX PX 60000",
        "LOCK.ACQUIREALL 2 a b ann",
        "LOCK.ACQUIRE held ann TTL 600000",
        "LOCK.EXTEND held ann 600000",
        "LOCK.TRANSFER held ann bob",
    ] {
        let reply = ann.run(line);
        assert!(is_unconfirmed(&reply), "{line}: {reply:?}");
    }
    assert_eq!(ann.run("LOCK.RELEASE held ann"), Reply::Int(1));
    eventually("the grants are undone", || (ann.run("EXISTS new lock:new a b") == Reply::Int(0)).then_some(()));
    assert!(has_health_reason(&node, "unconfirmed"));
    unprotected.wire().run("LOCK.ACQUIRE unprotected ann").int();

    deployment.servers[1].thaw();
    bob.expect_grant();
    deployment.servers[1].side_wire().run("ACL SETUSER default -info");
    await_stop(&mut eve, "other");
    assert!(has_health_reason(&node, "confirmation_denied"));
}

/// A master, its replicas with these settings, and one Sentinel that knows all of them.
fn start_with_replicas(settings: &[&[&str]]) -> (Vec<RedisServer>, Sentinel, String) {
    let mut servers = vec![RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"])];
    let master = format!("127.0.0.1 {}", servers[0].port());
    for extra in settings {
        let replica = RedisServer::start_with(ServerKind::Redis70, &[&["--replicaof", &master], *extra].concat());
        eventually("the replica follows", || {
            replica.side_wire().run("INFO replication").text().contains("master_link_status:up").then_some(())
        });
        servers.push(replica);
    }
    let sentinel = Sentinel::start_alone(servers[0].port(), "");
    let announced_count = settings.iter().filter(|extra| !extra.contains(&"--replica-announced")).count();
    eventually("the Sentinel knows the replicas", || {
        let listed_count = sentinel.wire().run("SENTINEL REPLICAS main").items().len();
        (sentinel.field("num-slaves") == settings.len().to_string() && listed_count == announced_count).then_some(())
    });
    let url = format!("redis-sentinel://127.0.0.1:{}/main", sentinel.port());
    (servers, sentinel, url)
}

#[test]
fn a_replica_that_is_marked_down_may_have_been_promoted() {
    for (replicas, config) in
        [(&[&[][..]][..], ""), (&[&[], &[]], ""), (&[&[]], "max_ttl = '2m'\nfailover.strict = true")]
    {
        let (servers, mut sentinel, url) = start_with_replicas(replicas);
        let [node, _peer] = two_nodes(&url, config);
        let mut eve = node.wire();
        eventually("the restart guard of a new server has ended", || {
            servers[0].side_wire().run("HDEL lockgate:nodes guard");
            matches!(eve.run("LOCK.ACQUIRE first eve"), Reply::Int(_)).then_some(())
        });
        servers[1].freeze();
        eventually("the Sentinel marks the replica down", || {
            let replicas = sentinel.wire().call(&["SENTINEL", "REPLICAS", "main"]);
            String::from_utf8_lossy(&replicas).contains("s_down").then_some(())
        });
        await_grant(&mut eve, "other");
        assert_keeps_granting(&mut eve);
        sentinel.kill();
        await_stop(&mut eve, "other");
        assert_eq!(servers[0].wire().run("SET direct eve NX"), Reply::Simple("OK".into()), "Redis itself goes on");
        servers[1].thaw();
        await_grant(&mut eve, "other");
    }
}

#[test]
fn a_master_without_replicas_needs_the_sentinels() {
    let (_servers, mut sentinel, url) = start_with_replicas(&[]);
    let [node, _peer] = two_nodes(&url, "");
    let mut eve = node.wire();
    await_grant(&mut eve, "other");
    sentinel.kill();
    await_stop(&mut eve, "other");
    sentinel.restart();
    await_grant(&mut eve, "other");
}

#[test]
fn a_replica_that_is_not_announced_confirms_too() {
    let (servers, mut sentinel, url) = start_with_replicas(&[&[], &["--replica-announced", "no"]]);
    let [node, _peer] = two_nodes(&url, "");
    let mut eve = node.wire();
    await_grant(&mut eve, "other");
    sentinel.kill();
    assert_keeps_granting(&mut eve);
    servers[2].freeze();
    servers[0].side_wire().run("CLIENT KILL TYPE replica");
    await_stop(&mut eve, "other");
    servers[2].thaw();
    await_grant(&mut eve, "other");
}

#[test]
fn a_replica_that_has_left_confirms_too_until_the_sentinels_forget_it() {
    let (mut servers, mut sentinel, url) = start_with_replicas(&[&[]]);
    let [node, _peer] = two_nodes(&url, "");
    let mut eve = node.wire();
    await_grant(&mut eve, "other");
    sentinel.kill();
    let master = format!("127.0.0.1 {}", servers[0].port());
    servers.push(RedisServer::start_with(ServerKind::Redis70, &["--replicaof", &master]));
    assert_keeps_granting(&mut eve);
    servers[2].kill();
    await_stop(&mut eve, "other");
    sentinel.restart();
    await_grant(&mut eve, "other");
    assert_keeps_granting(&mut eve);
    sentinel.kill();
    assert_keeps_granting(&mut eve);
}

#[test]
fn in_a_cluster_a_replica_that_is_marked_down_may_have_been_promoted() {
    let cluster = Cluster::start(ServerKind::Redis70);
    let key = cluster.key_on(0, "lock");
    let [node, _peer] = two_nodes(&cluster.url(), "");
    let mut eve = node.wire();
    let mut direct = cluster.servers[0].side_wire();
    cluster.servers[3].freeze();
    eventually("the replica is marked down", || {
        direct.run("CLUSTER NODES").text().contains("slave,fail ").then_some(())
    });
    await_grant(&mut eve, &key);
    // The master would otherwise notice the partition itself.
    direct.run("CONFIG SET cluster-node-timeout 60000");
    cluster.servers[1..3].iter().for_each(RedisServer::freeze);
    await_stop(&mut eve, &key);
    assert_eq!(direct.run(&format!("SET {{{key}}}:direct eve NX")), Reply::Simple("OK".into()), "Redis itself goes on");
    cluster.servers[3].thaw();
    await_grant(&mut eve, &key);
}

#[test]
fn a_node_whose_peer_has_left_never_stops() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let [node, peer] = two_nodes(&deployment.url(), "");
    deployment.sentinels.iter_mut().for_each(Sentinel::kill);
    deployment.servers[1..].iter().for_each(RedisServer::freeze);
    let mut eve = node.wire();
    await_stop(&mut eve, "other");
    peer.terminate();
    await_grant(&mut eve, "other");
    assert_keeps_granting(&mut eve);
}

#[test]
fn neither_a_pause_of_the_node_nor_a_crash_of_the_master_stops_a_holder() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let [node, _peer] = two_nodes(&deployment.url(), "");
    let mut ann = node.wire3();
    let mut eve = node.wire();
    ann.run("LOCK.ACQUIRE held ann TTL 60000 KEEPALIVE").int();
    signal(node.pid(), Signal::SIGSTOP);
    eve.ask_line("LOCK.ACQUIRE other eve");
    assert!(eve.try_frame(GRACE * 5 / 6).is_err());
    signal(node.pid(), Signal::SIGCONT);
    eve.reply().int();

    ann.run("LOCK.ACQUIRE recent ann TTL 60000 KEEPALIVE").int();
    eventually("the replica has the lock", || {
        (deployment.servers[1].side_wire().run("EXISTS recent") == Reply::Int(1)).then_some(())
    });
    deployment.servers[0].kill();
    deployment.await_new_master(0);
    await_grant(&mut eve, "other");
    assert_keeps_granting(&mut eve);
    ann.assert_no_pending_reply();
    assert!(!node.output().contains("cannot confirm the master"), "{}", node.output());
}

#[test]
fn without_most_masters_a_shard_needs_its_own_replica() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, true, &["--cluster-node-timeout", "60000"]);
    let key = cluster.key_on(0, "lock");
    eventually("the masters know their replicas", || {
        let knows = |server: &RedisServer| server.side_wire().run("CLUSTER NODES").text().matches("slave").count() == 3;
        cluster.servers[..3].iter().all(knows).then_some(())
    });
    let [node, _peer] = two_nodes(&cluster.url(), "");
    let mut eve = node.wire();
    assert_keeps_granting(&mut eve);
    await_grant(&mut eve, &key);
    cluster.servers[1..].iter().for_each(RedisServer::freeze);
    await_stop(&mut eve, &key);
    cluster.servers[3].thaw();
    await_grant(&mut eve, &key);
    cluster.servers[3].freeze();
    await_stop(&mut eve, &key);
    cluster.servers[1].thaw();
    await_grant(&mut eve, &key);
}
