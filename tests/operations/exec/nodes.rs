//! The job keeps its lock and its fence while nodes are restarted, crash or hang, and stops if the lock was free in between.

use std::net::SocketAddr;
use std::process::{Child, Command};
use std::time::Duration;

use crate::exec::leases::UNTIL_FINISH;
use crate::exec::{JobFolder, binary, exec_at, state, wait_for_exit};
use lockgate_testkit::clusters::Cluster;
use lockgate_testkit::relay::Relay;
use lockgate_testkit::server::{ServerKind, free_port};
use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, RedisServer, Reply, eventually, poll_until};

/// A job that holds `deploy` until it is told to finish.
struct Job {
    wrapper: Child,
    pid: u32,
    fence: i64,
    folder: JobFolder,
}

impl Job {
    fn start(connect: &str, options: &[&str]) -> Job {
        let folder = JobFolder::new();
        let script = format!("echo $LOCKGATE_FENCE > fence; {UNTIL_FINISH}");
        let wrapper = folder.spawn(exec_at(connect, options, &["sh", "-c", &script]));
        let pid = folder.pid("job");
        let fence = std::fs::read_to_string(folder.0.path().join("fence")).unwrap().trim().parse().unwrap();
        Job { wrapper, pid, fence, folder }
    }

    /// Waits until one of `nodes` renews the job's lock, and checks that the job runs under its first fence.
    #[track_caller]
    fn await_held_on(&self, nodes: &[Lockgate]) {
        let node = eventually("a node renews the lock", || {
            assert!(state(self.pid).is_some(), "the job was stopped");
            nodes.iter().find(|node| stat(node, "bound_locks") > 0)
        });
        assert_eq!(node.wire().run("LOCK.INFO deploy").field("fence"), Reply::Int(self.fence));
    }

    #[track_caller]
    fn finish(self) {
        self.folder.touch("finish");
        assert_eq!(wait_for_exit(self.wrapper), (Some(0), String::new()));
    }
}

/// A second job, which fails if it runs beside the first.
struct Rival(Child);

impl Rival {
    fn start(connect: &str, job: &Job) -> Rival {
        Rival(exec_at(connect, &[], &["sh", "-c", &format!("test ! -e /proc/{}", job.pid)]).spawn().unwrap())
    }

    #[track_caller]
    fn await_waiting_on(&self, nodes: &[Lockgate]) {
        eventually("the rival waits", || nodes.iter().find(|node| stat(node, "queue_depth") > 0));
    }

    #[track_caller]
    fn finish(self) {
        assert_eq!(wait_for_exit(self.0), (Some(0), String::new()));
    }
}

fn stat(node: &Lockgate, name: &str) -> i64 {
    node.wire().run("LOCK.STATS").field(name).int()
}

fn url(address: SocketAddr) -> String {
    format!("redis://{address}")
}

fn start_node(address: SocketAddr, upstream: &str, config: &str) -> Lockgate {
    Lockgate::serve_at(&address.to_string(), &["--upstream", upstream], Some(config))
}

/// Starts a node on a port that stays free while the node is down.
fn start_restartable_node(upstream: &str, config: &str) -> Lockgate {
    start_node(SocketAddr::from(([127, 0, 0, 1], free_port())), upstream, config)
}

fn restartable_fixture() -> Fixture {
    let server = RedisServer::start();
    Fixture { lockgate: start_restartable_node(&server.url(), ""), server }
}

fn stop(node: &mut Lockgate) {
    node.terminate();
    assert!(node.exit().success());
}

/// Stops and starts each of two nodes. While one is down, the job and its rival must be on the other.
fn restart_in_turn(nodes: &mut [Lockgate], upstream: &str, config: &str, job: &Job, rival: &Rival) {
    for (at, other) in [(0, 1..2), (1, 0..1)] {
        stop(&mut nodes[at]);
        job.await_held_on(&nodes[other.clone()]);
        rival.await_waiting_on(&nodes[other]);
        nodes[at] = start_node(nodes[at].addr(), upstream, config);
        nodes[at].await_log("discovered another node");
    }
}

/// Waits until `node` has accepted `count` more connections. Client IDs count them.
fn await_connections(node: &Lockgate, count: i64) {
    let mut last_id = node.wire().run("CLIENT ID").int();
    let mut seen = 0;
    eventually("clients connect", || {
        std::thread::sleep(Duration::from_millis(100));
        let id = node.wire().run("CLIENT ID").int();
        seen += id - std::mem::replace(&mut last_id, id) - 1;
        (seen >= count).then_some(())
    });
}

#[test]
fn nodes_are_restarted_in_turn_without_a_balancer() {
    let server = RedisServer::start();
    let mut nodes = [(); 2].map(|()| start_restartable_node(&server.url(), ""));
    nodes.iter().for_each(|node| _ = node.await_log("discovered another node"));
    let job = Job::start(&url(nodes[0].addr()), &[]);
    let rival = Rival::start(&format!("{},{}", nodes[0].addr(), nodes[1].addr()), &job);
    rival.await_waiting_on(&nodes);
    restart_in_turn(&mut nodes, &server.url(), "", &job, &rival);
    job.finish();
    rival.finish();
}

#[test]
fn nodes_are_restarted_in_turn_behind_a_balancer_after_a_failover() {
    let mut master = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"]);
    let replica =
        RedisServer::start_with(ServerKind::Redis70, &["--replicaof", &format!("127.0.0.1 {}", master.port())]);
    let master_name = Relay::start(master.addr());
    // A user who may only acquire can neither list the nodes nor extend the lease.
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(users.path(), "user default on nopass +@all ~* &*\nuser ci on >pw +lock.acquire ~*\n").unwrap();
    let upstream = url(master_name.addr());
    let config = format!("[acl]\nfile = {:?}", users.path());
    let mut nodes = [(); 2].map(|()| start_restartable_node(&upstream, &config));
    let balancer = Relay::round_robin(&Vec::from_iter(nodes.iter().map(Lockgate::addr)));
    let job = Job::start(&format!("redis://ci:pw@{}", balancer.addr()), &["--ttl", "2m"]);
    eventually("the lock is replicated", || (replica.wire().run("EXISTS deploy") == Reply::Int(1)).then_some(()));
    replica.wire().run("REPLICAOF NO ONE");
    master_name.set_target(replica.addr());
    master.kill();
    for node in &nodes {
        let acquire = format!("LOCK.ACQUIRE other:{} ann", node.port());
        eventually("the node uses the new master", || matches!(node.wire().run(&acquire), Reply::Int(_)).then_some(()));
    }
    let rival = Rival::start(&url(balancer.addr()), &job);
    rival.await_waiting_on(&nodes);
    restart_in_turn(&mut nodes, &upstream, &config, &job, &rival);
    job.finish();
    rival.finish();
}

#[test]
fn a_lone_node_may_be_down_for_seconds() {
    let mut fixture = restartable_fixture();
    let job = Job::start(&url(fixture.lockgate.addr()), &[]);
    stop(&mut fixture.lockgate);
    eventually("the lease runs down", || (fixture.direct_client().run("PTTL deploy").int() < 27_000).then_some(()));
    fixture.lockgate = start_node(fixture.lockgate.addr(), &fixture.server.url(), "");
    job.await_held_on(std::slice::from_ref(&fixture.lockgate));
    job.finish();
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn a_node_is_replaced_by_one_at_a_new_address() {
    let mut fixture = Fixture::new();
    let job = Job::start(&url(fixture.lockgate.addr()), &[]);
    let replacement = Lockgate::for_server(&fixture.server);
    fixture.lockgate.await_log("discovered another node");
    stop(&mut fixture.lockgate);
    job.await_held_on(std::slice::from_ref(&replacement));
    job.finish();
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn the_job_moves_on_after_each_crash() {
    let mut fixture = MultiNodeFixture::start(3);
    let job = Job::start(&url(fixture.nodes[0].addr()), &[]);
    while fixture.nodes.len() > 1 {
        let holder = fixture.nodes.iter().position(|node| stat(node, "bound_locks") > 0).unwrap();
        fixture.nodes.remove(holder).kill();
        job.await_held_on(&fixture.nodes);
    }
    job.finish();
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn the_upstream_restarts_empty_before_and_after_the_job_has_moved() {
    let mut fixture = MultiNodeFixture::start(2);
    let job = Job::start(&url(fixture.nodes[0].addr()), &[]);
    for has_moved in [false, true] {
        fixture.server.restart_empty();
        eventually("the lock is restored", || fixture.holder("deploy"));
        if !has_moved {
            fixture.nodes.remove(0).kill();
        }
        job.await_held_on(&fixture.nodes);
    }
    job.finish();
}

#[test]
fn the_job_and_a_waiter_leave_a_frozen_node() {
    let fixture = MultiNodeFixture::start(2);
    let job = Job::start(&url(fixture.nodes[0].addr()), &[]);
    let rival = Rival::start(&url(fixture.nodes[0].addr()), &job);
    rival.await_waiting_on(&fixture.nodes);
    fixture.suspend(0);
    job.await_held_on(&fixture.nodes[1..]);
    rival.await_waiting_on(&fixture.nodes[1..]);
    fixture.resume(0);
    eventually("the node forgets both", || {
        (stat(&fixture.nodes[0], "bound_locks") + stat(&fixture.nodes[0], "queue_depth") == 0).then_some(())
    });
    job.await_held_on(&fixture.nodes[1..]);
    job.finish();
    rival.finish();
}

#[test]
fn a_job_that_ends_on_a_frozen_node_releases_through_another() {
    let fixture = MultiNodeFixture::start(2);
    let job = Job::start(&url(fixture.nodes[0].addr()), &[]);
    fixture.suspend(0);
    job.finish();
    assert_eq!(fixture.holder("deploy"), None);
}

#[test]
fn the_job_leaves_a_node_that_is_cut_off_from_the_upstream() {
    let server = RedisServer::start();
    let link = Relay::start(server.addr());
    let fixture = MultiNodeFixture::start_with_last_via(server, 2, &link.url());
    let job = Job::start(&url(fixture.nodes[1].addr()), &[]);
    link.cut();
    job.await_held_on(&fixture.nodes[..1]);
    job.finish();
}

#[test]
fn the_job_stops_if_the_lock_had_another_holder_while_no_node_answered() {
    let mut fixture = restartable_fixture();
    let job = Job::start(&url(fixture.lockgate.addr()), &[]);
    fixture.lockgate.kill();
    let other = Lockgate::for_server(&fixture.server);
    assert_eq!(other.wire().run("LOCK.FORCE deploy"), Reply::Int(1));
    other.wire().acquires("deploy", "bob");
    other.wire().releases("deploy", "bob");
    fixture.lockgate = start_node(fixture.lockgate.addr(), &fixture.server.url(), "");
    let (code, wrote) = wait_for_exit(job.wrapper);
    assert_eq!(code, Some(128 + 15), "{wrote}");
    assert!(wrote.contains("it was taken or freed"), "{wrote}");
    assert_eq!(stat(&fixture.lockgate, "successful_acquires"), 0, "the free lock was taken again");
}

#[test]
fn a_peer_address_that_leads_to_another_deployment_is_not_trusted() {
    let mut fixture = restartable_fixture();
    let foreign = Fixture::new();
    let config = format!("[nodes]\nannounce = \"{}\"", foreign.lockgate.addr());
    let _peer = Lockgate::for_server_with(&fixture.server, &config);
    fixture.lockgate.await_log("discovered another node");
    let job = Job::start(&url(fixture.lockgate.addr()), &[]);
    let rival = Rival::start(&url(fixture.lockgate.addr()), &job);
    fixture.await_waiters("deploy", 1);
    fixture.lockgate.kill();
    await_connections(&foreign.lockgate, 6);
    fixture.lockgate = start_node(fixture.lockgate.addr(), &fixture.server.url(), "");
    job.await_held_on(std::slice::from_ref(&fixture.lockgate));
    assert_eq!(stat(&foreign.lockgate, "successful_acquires"), 0);
    job.finish();
    rival.finish();
}

#[test]
fn an_acquire_with_a_fence_resumes_that_hold_and_takes_nothing() {
    let fixture = MultiNodeFixture::start(2);
    let fence = fixture.client(0).run("LOCK.ACQUIRE k ann TTL 60000").int();
    let mut ann = fixture.nodes[1].wire3();
    let value = ann.run("GET k").text();
    for (key, owner, fence) in [("k", "bob", fence), ("k", "ann", fence + 1), ("free", "ann", fence)] {
        assert_eq!(ann.run(&format!("LOCK.ACQUIRE {key} {owner} FENCE {fence} KEEPALIVE")), Reply::Nil);
    }
    for options in ["", "KEEPALIVE WAIT 1", "KEEPALIVE META m", "KEEPALIVE PRIORITY low"] {
        let line = format!("LOCK.ACQUIRE k ann FENCE {fence} {options}");
        assert!(ann.run(&line).is_error("ERR syntax error"), "{line}");
    }
    assert_eq!((ann.run("EXISTS free"), stat(&fixture.nodes[1], "bound_locks")), (Reply::Int(0), 0));
    assert_eq!(ann.run(&format!("LOCK.ACQUIRE k ann TTL 600000 FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    // Only the mark of a repeat is new.
    assert!(ann.run("PTTL k").int() > 60_000 && ann.run("GET k").text().replace('+', "") == value);
    fixture.client(1).run("LOCK.FORCE k");
    assert!(matches!(ann.reply(), Reply::Push(parts) if parts[0].text() == "lock.lost"));
}

#[test]
fn every_subcommand_takes_several_addresses() {
    let fixture = Fixture::new();
    let up = fixture.lockgate.addr();
    let down = format!("127.0.0.1:{}", free_port());
    let run = |line: String| Command::new(binary()).args(line.split(' ')).output().unwrap();
    for line in [
        format!("exec k --connect {down} --connect {up} -- true"),
        format!("ping --timeout 20s --connect redis://{down},redis://{up}"),
        format!("ping --timeout 20s --live --connect redis://{down},{up}"),
        format!("top --connect {down},{up}"),
        format!("learn --duration 10ms --connect {down},{up}"),
        format!("bench --duration 10ms --connections 1 --connect {down},{up}"),
    ] {
        let output = run(line.clone());
        assert!(output.status.success(), "{line}: {output:?}");
    }
    let also_down = format!("127.0.0.1:{}", free_port());
    for line in ["exec k CONNECT -- true", "ping CONNECT", "top CONNECT"] {
        let output = run(line.replace("CONNECT", &format!("--connect {down},{also_down}")));
        let wrote = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && wrote.contains(&down) && wrote.contains(&also_down), "{output:?}");
    }
    assert_eq!(run(format!("exec k --connect redis://{up}/1,redis://{up} -- true")).status.code(), Some(2));
}

#[test]
#[ignore = "waits for the default cluster timers: make test-long"]
fn the_job_outlasts_a_default_cluster_failover() {
    let mut cluster = Cluster::with(ServerKind::Redis70, 3, true, &["--cluster-node-timeout", "15000"]);
    let node = cluster.lockgate();
    let job = Job::start(&url(node.addr()), &[]);
    let master = cluster.master_of("deploy");
    let mut direct = cluster.servers[master].wire();
    direct.run("SET {deploy}:replicated 1");
    eventually("the lock is replicated", || (direct.run("WAIT 1 100") == Reply::Int(1)).then_some(()));
    cluster.servers[master].kill();
    let stopped = poll_until(Duration::from_secs(32), || state(job.pid).is_none().then_some(()));
    assert_eq!(stopped, None, "the job was stopped within its first lease");
    job.await_held_on(std::slice::from_ref(&node));
    job.finish();
}
