//! Cluster-aware clients keep using Lockgate instead of connecting to the servers behind it. Also tests the command line against a cluster.

use lockgate_testkit::{
    Cluster, Lockgate, Quorum, RedisServer, Reply, ServerKind, Wire, command, eventually, poll_until, tools,
};
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{command:?}:\n{said}");
    said
}

#[track_caller]
fn assert_names_setting(reply: &Reply, setting: &str) {
    let is_advice =
        |line: &str| line.starts_with("ERR This instance has cluster support disabled") && line.contains(setting);
    assert!(matches!(reply, Reply::Error(line) if is_advice(line)), "{reply:?}");
}

fn assert_clients_stay_with(lockgate: &Lockgate) {
    let port = lockgate.port().to_string();
    for library in ["ioredis5", "ioredis6", "redis"] {
        let output = run(tools::client_script("cluster.mjs").args([&*port, library]));
        assert!(output.contains("holds it"), "{output}");
    }
    for protocol in ["2", "3"] {
        let output = run(tools::client_script("cluster.py").args([&*port, protocol]));
        assert!(output.contains("holds it"), "{output}");
    }
    let output = run(Command::new("redis-cli").args(["-c", "-p", &port, "SET", "k", "v"]));
    assert_eq!(output.trim(), "OK");
    let client = redis::cluster::ClusterClient::new([format!("redis://{}", lockgate.addr())]).unwrap();
    let mut connection = client.get_connection().unwrap();
    for key in ["rs:a", "rs:b", "rs:c"] {
        // Only Lockgate knows this command.
        assert!(redis::cmd("LOCK.ACQUIRE").arg(key).arg("ann").query::<u64>(&mut connection).unwrap() > 0);
    }
    assert_eq!(redis::cmd("EXISTS").arg(&["rs:a", "rs:b", "rs:c"]).query::<u64>(&mut connection).unwrap(), 3);
}

#[test]
fn cluster_clients_stay_with_lockgate_before_a_cluster_and_before_one_server() {
    assert_clients_stay_with(&Cluster::with(ServerKind::Redis70, 3, false, &[]).lockgate());
    let server = RedisServer::start();
    assert_clients_stay_with(&Lockgate::for_server(&server));
}

#[test]
fn redis_benchmark_uses_two_nodes_and_a_lost_node_is_left_out() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let a = cluster.lockgate();
    let mut b = cluster.lockgate();
    eventually("both are told", || (a.wire().run("CLUSTER SLOTS").items().len() == 2).then_some(()));
    let port = a.port().to_string();
    let args = ["--cluster", "-p", &port, "-t", "set,get,mset", "-n", "300", "-c", "4", "-P", "4", "-q"];
    let output = run(Command::new("redis-benchmark").args(args));
    assert!(output.contains("Cluster has 2 master nodes") && output.contains("MSET (10 keys)"), "{output}");
    assert!(output.contains(&b.port().to_string()), "{output}");
    b.kill();
    eventually("one node has all slots", || (a.wire().run("CLUSTER SLOTS").items().len() == 1).then_some(()));
}

#[test]
fn a_client_that_looks_for_clusters_by_their_nodes_finds_a_single_server() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let mut wire = lockgate.wire();
    assert_names_setting(&wire.run("CLUSTER NODES"), "redis-cluster://");
    assert!(wire.run("CLUSTER INFO").text().starts_with("cluster_state:ok"));
    assert!(!wire.run("CLUSTER SLOTS").items().is_empty());
}

#[test]
fn a_library_that_picks_its_mode_by_the_slot_map_gets_one_only_before_a_cluster() {
    let server = RedisServer::start();
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let before_server = Lockgate::for_server(&server);
    let before_cluster = cluster.lockgate();
    let ask = |lockgate: &Lockgate, library: &str, query: &str| {
        let mut wire = lockgate.wire3();
        wire.run(&format!("CLIENT SETINFO LIB-NAME {library}"));
        wire.run(query)
    };
    for query in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
        for library in ["rueidis", "valkey", "rueidis(framework)"] {
            assert_names_setting(&ask(&before_server, library, query), "InitAddress");
            assert_eq!(ask(&before_cluster, library, query).items().len(), 1);
        }
        for library in ["go-redis(,go1.24)", "valkey-py"] {
            assert_eq!(ask(&before_server, library, query).items().len(), 1);
        }
    }
}

#[test]
fn only_lettuce_is_shown_replicas_and_reads_the_masters_data_there() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut wire = lockgate.wire();
    assert_eq!(wire.run("CLUSTER NODES").text().lines().count(), 1);
    wire.run("CLIENT SETNAME lettuce#ClusterTopologyRefresh");
    let listed = wire.run("CLUSTER NODES").text();
    let nodes: Vec<Vec<&str>> = listed.lines().map(|line| line.split(' ').collect()).collect();
    let [master, replica] = &nodes[..] else { panic!("{listed}") };
    assert_ne!(replica[0], master[0]);
    assert_eq!(replica[1..4], [master[1], "slave", master[0]]);
    wire.run("SET k v");
    let mut reader = lockgate.wire();
    assert_eq!(reader.run("READONLY"), Reply::Simple("OK".into()));
    assert_eq!(reader.run("GET k").text(), "v");
}

#[test]
fn the_commands_of_a_client_that_reads_from_replicas_get_the_replies_of_a_cluster() {
    let talk = |mut wire: Wire| {
        wire.run("ACL SETUSER few on >pw ~* +get +client");
        wire.run("HELLO 3");
        let lines = ["READONLY", "GET k", "ASKING", "GET k", "READWRITE", "READONLY x"];
        let mut replies = lines.map(|line| wire.run(line)).to_vec();
        wire.run("CLIENT TRACKING ON");
        wire.send(b"readonly\r\nGET k\r\nreadwrite\r\n");
        replies.extend([wire.reply(), wire.reply(), wire.reply()]);
        replies
    };
    let cluster = Cluster::with(ServerKind::Redis70, 1, false, &[]);
    let expected = talk(cluster.servers[0].wire());
    assert_eq!(talk(cluster.lockgate().wire()), expected);
    assert_eq!(talk(Quorum::start().lockgate.wire()), expected);
    let server = RedisServer::start();
    let node = Lockgate::for_server(&server);
    assert_eq!(talk(node.wire()), expected);
    let mut few = node.wire();
    assert_eq!(few.run("AUTH few pw").text(), "OK");
    assert!(few.run("READONLY").is_error("NOPERM"));
}

/// Stops a second node while three kinds of client use it. Returns `None` if the node closed their connections before they were done.
fn stop_node_under_clients(server: &RedisServer, staying: &Lockgate) -> Option<()> {
    let read = |wire: &mut Wire| wire.try_frame(Duration::from_secs(60)).ok().map(|frame| Reply::parse(&frame));
    let call = |wire: &mut Wire, commands: &[&[&str]]| {
        wire.try_send(&commands.iter().flat_map(|args| command(args)).collect::<Vec<u8>>()).ok()?;
        commands.iter().map(|_| read(wire)).collect::<Option<Vec<Reply>>>()
    };
    let stopping = Lockgate::for_server(server);
    let [mut routed, mut pooled, mut plain] = [(); 3].map(|()| stopping.wire());
    pooled.run("CLIENT SETINFO LIB-NAME go-redis(,go1.24)");
    staying.wire().run("DEL foo");
    eventually("the nodes have met", || (routed.run("CLUSTER SLOTS").items().len() == 2).then_some(()));
    let mut of_same_client = stopping.wire();
    of_same_client.run("CLIENT SETINFO LIB-NAME go-redis(,go1.24)");
    of_same_client.run("CLUSTER SLOTS");
    let mut elsewhere = staying.wire();
    eventually("the staying node has met the other", || {
        (elsewhere.run("CLUSTER SLOTS").items().len() == 2).then_some(())
    });
    // rueidis would not be given a map before a single server, so the name follows it.
    elsewhere.run("CLIENT SETINFO LIB-NAME rueidis");
    stopping.terminate();
    let is_served = |replies: &Vec<Reply>| !replies[0].is_error("MOVED");
    let moved = eventually("the cluster client is redirected", || {
        Some(call(&mut routed, &[&["GET", "foo"]])).filter(|replies| !replies.as_ref().is_some_and(is_served))
    })?;
    assert_eq!(moved, [Reply::Error(format!("MOVED 12182 {}", staying.addr()))]);
    assert_eq!(call(&mut routed, &[&["CLUSTER", "SLOTS"]])?[0].items().len(), 1);
    let increment = &["INCR", "foo"][..];
    assert_eq!(call(&mut plain, &[increment])?, [Reply::Int(1)]);
    assert_eq!(call(&mut pooled, &[increment, increment])?, [2, 3].map(Reply::Int), "a pipeline is not interrupted");
    assert!(call(&mut pooled, &[increment])?[0].is_error("READONLY"));
    let prompt =
        poll_until(Duration::from_secs(2), || Some(elsewhere.run("GET foo")).filter(|reply| reply.is_error("MOVED")))?;
    assert_eq!(prompt, moved[0]);
    assert_eq!(staying.wire().run("GET foo").text(), "3");
    Some(())
}

#[test]
fn a_node_that_stops_redirects_only_cluster_clients() {
    let server = RedisServer::start();
    let staying = Lockgate::for_server(&server);
    eventually("a node serves long enough after SIGTERM", || {
        eventually("no earlier node is listed", || {
            (staying.wire().run("CLUSTER SLOTS").items().len() == 1).then_some(())
        });
        stop_node_under_clients(&server, &staying)
    });
}

#[test]
fn what_is_asked_behind_a_command_that_takes_a_link_tells_no_address_either() {
    let server = RedisServer::start();
    let replica =
        RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &server.port().to_string()]);
    let lockgate = Lockgate::for_server(&server);
    eventually("the replica is there", || {
        server.side_wire().run("INFO replication").text().contains("state=online").then_some(())
    });
    let mut wire = lockgate.wire3();
    wire.send(b"CLIENT TRACKING ON\r\nROLE\r\nINFO replication\r\n");
    assert_eq!(wire.reply(), Reply::Simple("OK".into()));
    let reported = format!("{:?} {:?}", wire.reply(), wire.reply());
    assert!(reported.contains("master") && !reported.contains(&replica.port().to_string()), "{reported}");
}

fn lockgate(url: &str, args: &[&str], input: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_lockgate"))
        .args(args)
        .args(["--upstream", url])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

#[track_caller]
fn stdout_of(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn the_command_line_sees_the_locks_of_all_masters() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let url = cluster.url();
    let gate = cluster.lockgate();
    let mut wire = gate.wire();
    let keys: Vec<String> = (0..3).map(|at| cluster.key_on(at, "job")).collect();
    let fences: Vec<i64> =
        keys.iter().map(|key| wire.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000")).int()).collect();
    let report = stdout_of(&lockgate(&url, &["check"], b""));
    assert!(report.contains("cluster: 3 masters serve all slots"), "{report}");
    assert_eq!(report.matches("ok        scripts: allowed").count(), 3, "{report}");
    assert_eq!(stdout_of(&lockgate(&url, &["locks", "list"], b"")).lines().count(), 4);
    let exported = lockgate(&url, &["locks", "export"], b"");
    assert_eq!(stdout_of(&exported).lines().count(), 3);
    let freed = stdout_of(&lockgate(&url, &["locks", "force", &keys[1], &keys[2]], b""));
    assert_eq!(freed.matches("freed; ann held it").count(), 2, "{freed}");
    assert_eq!(wire.run("FLUSHALL"), Reply::Simple("OK".into()));
    stdout_of(&lockgate(&url, &["locks", "import"], &exported.stdout));
    for (key, fence) in keys.iter().zip(fences) {
        assert_eq!(wire.run(&format!("LOCK.RELEASE {key} ann FENCE {fence}")), Reply::Int(1));
    }
}

#[test]
fn the_command_line_lists_what_is_held_on_most_masters_of_a_quorum() {
    let mut quorum = Quorum::start();
    let addresses: Vec<String> = quorum.masters.iter().map(|master| master.addr().to_string()).collect();
    let url = format!("redis-quorum://{}", addresses.join(","));
    assert!(quorum.lockgate.wire().run("LOCK.ACQUIRE job ann TTL 600000").int() > 0);
    // A lock on only one master is not listed.
    quorum.masters[0].side_wire().run("SET lock:stray w PX 600000");
    for _ in 0..2 {
        let list = stdout_of(&lockgate(&url, &["locks", "list"], b""));
        assert!(list.lines().count() == 2 && list.contains("ann"), "{list}");
        quorum.masters[0].kill();
    }
}
