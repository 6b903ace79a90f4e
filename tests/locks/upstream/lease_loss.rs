//! `lock.lost` is pushed even while the upstream is unresponsive. The process simulation checks its exact timing.

use lockgate_testkit::{
    Cluster, Fixture, Lockgate, Quorum, RedisServer, Reply, SentinelDeployment, ServerKind, Wire, command, eventually,
};

fn expired(key: &str) -> Reply {
    Reply::Push(["lock.lost", key, "ann", "expired"].map(Reply::bulk).into())
}

/// Returns a new connection that holds `key` with a short lease.
fn holder(lockgate: &Lockgate, key: &str, renewal_option: &str) -> Wire {
    let mut ann = lockgate.wire3();
    let acquire = format!("LOCK.ACQUIRE {key} ann TTL 3000 WAIT 10000 {renewal_option}");
    eventually("the lock is granted", || matches!(ann.run(&acquire), Reply::Int(_)).then_some(()));
    ann
}

fn assert_lock_lost_while_frozen(lockgate: &Lockgate, servers: &[RedisServer]) {
    let holders = ["KEEPALIVE", "EPHEMERAL"]
        .map(|renewal_option| (holder(lockgate, renewal_option, renewal_option), renewal_option));
    servers.iter().for_each(RedisServer::freeze);
    for (mut ann, key) in holders {
        assert_eq!(ann.reply(), expired(key));
    }
    servers.iter().for_each(RedisServer::thaw);
}

#[test]
fn a_holder_is_told_while_a_quorum_is_silent() {
    let quorum = Quorum::start();
    assert_lock_lost_while_frozen(&quorum.lockgate, &quorum.masters[1..]);
}

#[test]
fn a_holder_is_told_while_a_cluster_is_silent() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    assert_lock_lost_while_frozen(&cluster.lockgate(), &cluster.servers);
}

#[test]
fn a_holder_is_told_while_the_servers_behind_sentinel_are_silent() {
    let watched = SentinelDeployment::start(ServerKind::Redis70);
    assert_lock_lost_while_frozen(&Lockgate::serve(&["--upstream", &watched.url()], None), &watched.servers);
}

#[test]
fn a_holder_is_told_ahead_of_the_replies_that_it_waits_for() {
    let fixture = Fixture::with_config("[links]\nreply_timeout = \"60s\"\nconnect_timeout = \"60s\"");
    let requests = [
        "GET data",
        "LOCK.EXTEND other ann 3000",
        "LOCK.INFO other",
        "BLPOP list 0",
        "SELECT 1",
        "LOCK.GUARD other 1 GET data",
        "GET data\nLOCK.INFO other",
    ];
    let mut holders: Vec<Wire> =
        (0..requests.len()).map(|n| holder(&fixture.lockgate, &format!("k{n}"), "KEEPALIVE")).collect();
    fixture.server.freeze();
    for (ann, request) in holders.iter_mut().zip(requests) {
        request.lines().for_each(|line| ann.ask_line(line));
    }
    for (n, ann) in holders.iter_mut().enumerate() {
        assert_eq!(ann.reply(), expired(&format!("k{n}")), "{}", requests[n]);
    }
    fixture.server.thaw();
    assert_eq!((holders[0].reply(), holders[1].reply()), (Reply::Nil, Reply::Int(0)));
}

#[test]
fn a_holder_is_told_before_the_lease_ends_and_the_lock_is_not_renewed_again() {
    let fixture = Fixture::new();
    let mut ann = fixture.client3();
    let mut upstream = fixture.direct_client();
    ann.run("LOCK.ACQUIRE k ann TTL 10000 KEEPALIVE").int();
    upstream.run("CONFIG SET min-replicas-to-write 1");
    let lease_end = upstream.run("PEXPIRETIME k");
    assert_eq!(ann.reply(), expired("k"));
    assert_eq!(upstream.run("PEXPIRETIME k"), lease_end, "the lease has not ended yet");
    upstream.run("CONFIG SET min-replicas-to-write 0");
    fixture.await_free("k");
}

#[test]
fn a_holder_of_thousands_of_locks_is_told_of_each() {
    const LOCKS: usize = 3000;
    let mut fixture = Fixture::new();
    let mut ann = fixture.client3();
    let acquire = |n| command(&["LOCK.ACQUIRE", &format!("k{n}"), "ann", "TTL", "8000", "KEEPALIVE"]);
    ann.send(&(0..LOCKS).flat_map(acquire).collect::<Vec<u8>>());
    assert!((0..LOCKS).all(|_| ann.reply().int() > 0));
    fixture.server.kill();
    // All deadlines pass while the node cannot push anything.
    lockgate_testkit::tools::signal(fixture.lockgate.pid(), nix::sys::signal::Signal::SIGSTOP);
    assert!(ann.try_frame(std::time::Duration::from_secs(8)).is_err());
    lockgate_testkit::tools::signal(fixture.lockgate.pid(), nix::sys::signal::Signal::SIGCONT);
    let keys: std::collections::HashSet<String> = (0..LOCKS).map(|_| ann.reply().items()[1].text()).collect();
    assert_eq!(keys.len(), LOCKS);
}

#[test]
fn a_holder_is_told_in_the_middle_of_a_stalled_pipeline() {
    let fixture = Fixture::with_config("[links]\nreply_timeout = \"60s\"");
    let mut ann = holder(&fixture.lockgate, "k", "KEEPALIVE");
    fixture.direct_client().run("CLIENT PAUSE 60000 WRITE");
    ann.send(&[command(&["GET", "data"]), command(&["SET", "data", "1"])].concat());
    assert_eq!((ann.reply(), ann.reply()), (Reply::Nil, expired("k")));
}
