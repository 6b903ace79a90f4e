//! A server that refuses a plain write also refuses Lockgate's scripts, with the same error. Redis 6.2 needs workarounds for both.

#![allow(clippy::unwrap_used)]

use std::io::Write;
use std::process::{Command, Stdio};

use lockgate_testkit::sentinels::{MASTER_NAME, Sentinel};
use lockgate_testkit::{
    Cluster, Fixture, Lockgate, Quorum, RedisServer, Reply, ServerKind, Wire, command, eventually, on_each_server,
};

/// The digest of the acquire script of npm's `redlock` 5.
const REDLOCK: &str = "96da70f7716f27d278a5218544df37fd8b0a5e4c";
const ONE_WORKER: &str = "workers = 1\n";

fn configure(server: &RedisServer, setting: &str) {
    assert_eq!(server.side_wire().run(&format!("CONFIG SET {setting}")).text(), "OK");
}

/// Commands that would take `lock:{a}:free`, or give `lock:{a}:held` of `ann` a new holder or lease.
fn grants() -> Vec<String> {
    let lines = [
        "SET lock:{a}:free bob NX PX 600000",
        "SETNX lock:{a}:free bob",
        &format!("EVALSHA {REDLOCK} 1 lock:{{a}}:free bob 600000"),
        "LOCK.ACQUIRE lock:{a}:free bob",
        "LOCK.PRIORITY lock:{a}:free bob high",
        "LOCK.ACQUIREALL 2 lock:{a}:free lock:{b}:free bob",
        "LOCK.ACQUIRE lock:{a}:held ann TTL 900000",
        "LOCK.TRANSFER lock:{a}:held ann bob",
    ];
    lines.map(str::to_owned).into()
}

/// Writes that need no memory.
const OTHER_WRITES: [&str; 3] =
    ["LOCK.EXTEND lock:{a}:held ann 900000", "LOCK.RELEASE lock:{a}:held ann", "LOCK.FORCE lock:{a}:held"];

/// Takes `lock:{a}:held`, and returns its fence.
fn hold(client: &mut Wire) -> i64 {
    eventually("the lock is granted", || match client.run("LOCK.ACQUIRE lock:{a}:held ann TTL 600000") {
        Reply::Int(fence) => Some(fence),
        _ => None,
    })
}

/// Sends `lines` one by one and then as a pipeline, and checks every reply.
#[track_caller]
fn assert_refused(client: &mut Wire, lines: &[String], is_expected: impl Fn(&Reply) -> bool) {
    for line in lines {
        let reply = client.run(line);
        assert!(is_expected(&reply), "{line}: {reply:?}");
    }
    client.send(&lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>());
    for line in lines {
        let reply = client.reply();
        assert!(is_expected(&reply), "{line} in a pipeline: {reply:?}");
    }
}

#[track_caller]
fn assert_unchanged(server: &RedisServer) {
    let mut direct = server.side_wire();
    assert_eq!(direct.run("EXISTS lock:{a}:free"), Reply::Int(0));
    assert!(direct.run("GET lock:{a}:held").text().starts_with("ann\x1f"));
    assert!(direct.run("PTTL lock:{a}:held").int() <= 600_000);
}

/// Asserts that `client` is granted nothing while `servers` lack replicas, and works again afterwards. The first server has the slot of
/// `a`.
fn obeys_min_replicas(client: &mut Wire, servers: &[&RedisServer]) {
    let fence = hold(client);
    servers.iter().for_each(|server| configure(server, "min-replicas-to-write 1"));
    let plain = servers[0].side_wire().run("SET lock:{a}:free bob NX");
    assert!(plain.is_error("NOREPLICAS"), "{plain:?}");
    let mut lines = grants();
    lines.extend(OTHER_WRITES.map(str::to_owned));
    assert_refused(client, &lines, |reply| *reply == plain);
    let guarded = client.run(&format!("LOCK.GUARD lock:{{a}}:held {fence} SET data:{{a}} x"));
    assert!(guarded == plain || guarded.is_error("NOPERM"), "{guarded:?}");
    assert_unchanged(servers[0]);
    servers.iter().for_each(|server| configure(server, "min-replicas-to-write 0"));
    assert_eq!(client.run("SET lock:{a}:free bob NX PX 600000").text(), "OK");
    assert_eq!(client.run("LOCK.EXTEND lock:{a}:held ann 900000"), Reply::Int(1));
    client.releases("lock:{a}:held", "ann");
    assert_eq!(servers[0].side_wire().run("DEL lock:{a}:free"), Reply::Int(1));
}

on_each_server!(a_master_without_enough_replicas_grants_nothing: redis_62, redis_70, redis_86, valkey_91);
fn a_master_without_enough_replicas_grants_nothing(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    obeys_min_replicas(&mut fixture.client(), &[&fixture.server]);
    obeys_min_replicas(&mut fixture.client3(), &[&fixture.server]);
}

#[test]
fn min_replicas_holds_on_redis_62_for_users_without_transactions_or_info() {
    let fixture = Fixture::on_server(ServerKind::Redis62);
    for (user, denied) in [("a", "-@transaction -info"), ("b", "-exec"), ("c", "-script -info")] {
        fixture.direct_client().run(&format!("ACL SETUSER {user} on >pw ~* +@all {denied}"));
        let mut client = fixture.client();
        assert_eq!(client.run(&format!("AUTH {user} pw")).text(), "OK");
        obeys_min_replicas(&mut client, &[&fixture.server]);
    }
}

#[test]
fn min_replicas_holds_on_redis_62_behind_sentinel_and_in_a_cluster() {
    let master = RedisServer::start_with(ServerKind::Redis62, &[]);
    let sentinel = Sentinel::start_alone(master.port(), "");
    obeys_min_replicas(&mut behind(&sentinel).wire(), &[&master]);

    let cluster = Cluster::with(ServerKind::Redis62, 2, false, &[]);
    let lockgate = cluster.lockgate();
    let at = cluster.master_of("a");
    let mut client = lockgate.wire();
    obeys_min_replicas(&mut client, &[&cluster.servers[at], &cluster.servers[1 - at]]);
    cluster.migrate_slot("a", 1 - at);
    obeys_min_replicas(&mut client, &[&cluster.servers[1 - at], &cluster.servers[at]]);
}

fn behind(sentinel: &Sentinel) -> Lockgate {
    let url = format!("redis-sentinel://127.0.0.1:{}/{MASTER_NAME}", sentinel.port());
    Lockgate::serve(&["--upstream", &url], Some("workers = 1\n[links]\nhold = '60s'\nreply_timeout = '60s'"))
}

#[test]
fn redis_62_masters_of_a_quorum_without_enough_replicas_do_not_vote() {
    let quorum = Quorum::with(ServerKind::Redis62, "", ONE_WORKER);
    let mut client = quorum.lockgate.wire();
    hold(&mut client);
    eventually("all have it", || quorum.holders("lock:{a}:held").iter().all(Option::is_some).then_some(()));
    configure(&quorum.masters[1], "min-replicas-to-write 1");
    client.acquires("lock:by-two", "ann");
    configure(&quorum.masters[2], "min-replicas-to-write 1");
    let lines = ["SET lock:{a}:free bob NX PX 600000", "LOCK.ACQUIRE lock:{a}:free bob", OTHER_WRITES[0]];
    for line in lines {
        // A SET NX without a majority may close its connection.
        let mut client = quorum.lockgate.wire();
        client.ask_line(line);
        let reply = client.try_frame(lockgate_testkit::TIMEOUT).ok();
        assert!(reply.as_ref().is_none_or(|reply| reply.starts_with(b"-")), "{line}: {reply:?}");
    }
    quorum.masters[1..].iter().for_each(assert_unchanged);
}

#[test]
fn a_script_that_is_already_sent_obeys_min_replicas_on_redis_62() {
    let fixture = Fixture::on_server(ServerKind::Redis62);
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    hold(&mut client);
    direct.run("CLIENT PAUSE 600000 WRITE");
    client.ask_line("LOCK.ACQUIRE lock:{a}:free bob");
    fixture.server.await_paused_script();
    configure(&fixture.server, "min-replicas-to-write 1");
    direct.run("CLIENT UNPAUSE");
    assert!(client.reply().is_error("NOREPLICAS"));
    assert_unchanged(&fixture.server);
}

#[test]
fn without_enough_replicas_redis_62_hands_over_renews_and_imports_nothing() {
    let fixture = Fixture::on_server(ServerKind::Redis62);
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut keeper = fixture.client3();
    hold(&mut ann);
    bob.send_waiting_acquire("lock:{a}:held", "bob");
    fixture.await_waiters("lock:{a}:held", 1);
    assert!(keeper.run("LOCK.ACQUIRE kept cat TTL 1500 KEEPALIVE").int() > 0);
    configure(&fixture.server, "min-replicas-to-write 1");
    assert!(ann.run("LOCK.RELEASE lock:{a}:held ann").is_error("NOREPLICAS"));
    assert_unchanged(&fixture.server);
    // As if the lease had ended: the server's own scripts can still write.
    fixture.direct_client().call(&["EVAL", "redis.pcall('PEXPIRE', 'lock:{a}:held', 1)", "0"]);
    fixture.await_free("kept");
    assert_ne!(fixture.holder("lock:{a}:held").as_deref(), Some("bob"));
    bob.assert_waiting();

    let mut import = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    import.args(["locks", "--upstream", &fixture.server.url(), "import"]);
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    import.stdin.take().unwrap().write_all(br#"{"key":"imported","owner":"dan","ttl_ms":600000}"#).unwrap();
    let errors = String::from_utf8(import.wait_with_output().unwrap().stderr).unwrap();
    assert!(errors.contains("NOREPLICAS") && fixture.holder("imported").is_none(), "{errors}");

    configure(&fixture.server, "min-replicas-to-write 0");
    ann.run("LOCK.RELEASE lock:{a}:held ann");
    bob.expect_grant();
}

on_each_server!(without_memory_grants_get_the_plain_error_and_holders_can_let_go: redis_62, redis_70, redis_86, valkey_91);
fn without_memory_grants_get_the_plain_error_and_holders_can_let_go(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut client = fixture.client();
    hold(&mut client);
    assert_eq!(client.run("SET lock:first x NX").text(), "OK");
    for number in 0..20 {
        client.acquires(&format!("lock:{number}"), "ann");
    }
    configure(&fixture.server, "maxmemory 1");
    let plain = fixture.direct_client().run("SET k v");
    assert!(plain.is_error("OOM"), "{plain:?}");
    assert_refused(&mut client, &grants(), |reply| *reply == plain);
    assert_unchanged(&fixture.server);
    // The server ignores `maxmemory` after a script's first write, such as a release in the same batch.
    for number in 0..20 {
        let release = command(&["LOCK.RELEASE", &format!("lock:{number}"), "ann"]);
        let taken = [command(&["SET", "lock:x", "bob", "NX", "PX", "600000"]), command(&["LOCK.ACQUIRE", "y", "bob"])];
        client.send(&[release, taken.concat()].concat());
        let replies = [client.reply(), client.reply(), client.reply()];
        assert_eq!(replies, [Reply::Int(1), plain.clone(), plain.clone()], "{kind:?}");
    }
    assert_eq!(client.run(OTHER_WRITES[0]), Reply::Int(1), "{kind:?}");
    assert_eq!(client.run(OTHER_WRITES[1]), Reply::Int(1), "{kind:?}");
}

on_each_server!(a_failed_snapshot_gives_the_plain_error_and_clients_scripts_keep_theirs: redis_62, redis_70, redis_86, valkey_91);
fn a_failed_snapshot_gives_the_plain_error_and_clients_scripts_keep_theirs(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    hold(&mut client);
    std::fs::create_dir(fixture.server.socket().with_file_name("dump.rdb")).unwrap();
    direct.call(&["CONFIG", "SET", "save", "100000 1"]);
    direct.run("BGSAVE");
    let plain = eventually("the snapshot fails", || Some(direct.run("DEL k")).filter(|it| it.is_error("MISCONF")));
    let mut lines = grants();
    lines.extend(OTHER_WRITES.map(str::to_owned));
    assert_refused(&mut client, &lines, |reply| *reply == plain);
    for script in ["redis.call('SET', 'k', 'v')", "return redis.pcall('SET', 'k', 'v')"] {
        assert_eq!(client.call(&["EVAL", script, "0"]), direct.call(&["EVAL", script, "0"]), "{kind:?}");
    }
}

#[test]
fn a_demoted_redis_62_is_recognized() {
    let [old, new] = [0, 1].map(|_| RedisServer::start_with(ServerKind::Redis62, &[]));
    let sentinel = Sentinel::start_alone(old.port(), "");
    let following = behind(&sentinel);
    let fixed = Lockgate::for_server(&old);
    let mut client = following.wire();
    let mut of_fixed = fixed.wire();
    hold(&mut client);
    hold(&mut of_fixed);
    // A fake master that accepts connections and never replies.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    old.side_wire().run(&format!("REPLICAOF 127.0.0.1 {}", silent.local_addr().unwrap().port()));
    let refused = of_fixed.run("LOCK.EXTEND lock:{a}:held ann 900000");
    assert!(refused == old.side_wire().run("DEL k") || refused.is_error("UNAVAILABLE"), "{refused:?}");
    client.ask_line("SET lock:b bob NX PX 600000");
    eventually("the role is noticed", || following.output().contains("is a replica").then_some(()));
    sentinel.report_as_master(&new);
    assert_eq!((client.reply().text(), new.side_wire().run("GET lock:b")), ("OK".into(), Reply::bulk("bob")));
}
