//! Uses every feature with exactly the listed permissions. Each gives its full result, and the upstream denies nothing.

use lockgate_testkit::{Admin, Cluster, SentinelDeployment, eventually};

use super::*;

const CONFIG: &str = "health.check_interval = '100ms'\nnodes.heartbeat = '100ms'\nlock_keys = [\
    { match = 'job:wait*', wait = '10s' }, { match = 'job:fair*', fair = true, detect = false }, { match = '*', fair = true }]\n";
const STRING_RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const HASH_RELEASE: &str = "return redis.call('hdel', KEYS[1], ARGV[1])";
const SEMAPHORE_ACQUIRE: &str = "if redis.call('zcard', KEYS[1]) >= 1 then return 0 end \
    redis.call('zadd', KEYS[1], 1, ARGV[2]) redis.call('pexpire', KEYS[1], ARGV[1]) return 1";
const TOKEN: &str = "0123456789abcdef-holder";

fn create_users(servers: &[RedisServer]) {
    let mut gate = [usual_rules(url_user), rules(url_user, &[Need::WithReplicaWait, Need::OnDemand])].concat();
    // These servers have no expiries on fields.
    gate.retain(|rule| !["+hpexpiretime", "+hpttl", "+hpexpireat"].contains(rule));
    for server in servers {
        set_user(server, "gate", &gate);
        // Redisson itself subscribes to its channels.
        set_user(server, "app", &[usual_rules(client_user), vec!["+subscribe", "&redisson_*"]].concat());
    }
}

#[track_caller]
fn assert_nothing_was_denied(servers: &[RedisServer]) {
    assert_eq!(servers.iter().flat_map(denials).collect::<Vec<_>>(), [""; 0]);
}

fn is_waiting(wire: &mut Wire, key: &str, owner: &str) -> bool {
    let Reply::Array(waiters) = wire.run(&format!("LOCK.QUEUE {key}")) else { return false };
    waiters.iter().any(|waiter| waiter.field("owner") == Reply::bulk(owner))
}

#[track_caller]
fn await_waiter(node: &Lockgate, key: &str, owner: &str) {
    let mut wire = client(node);
    eventually(&format!("{owner} waits for {key}"), || is_waiting(&mut wire, key, owner).then_some(()));
}

/// `groups` has the key and mode of each shared or counted lock.
fn use_lock_commands([one, other]: &[Lockgate; 2], groups: &[(&str, &str)]) {
    let mut ann = client(one);
    let mut bob = client(other);
    let fence = ann.run("LOCK.ACQUIRE job:a ann KEEPALIVE").int();
    assert_eq!(ann.run("LOCK.EXTEND job:a ann 60000"), Reply::Int(1));
    bob.send_waiting_acquire("job:a", "bob");
    await_waiter(one, "job:a", "bob");
    // On a busy machine the other node can answer too late.
    for line in ["LOCK.PROMOTE job:a bob high", "LOCK.POSITION job:a bob"] {
        eventually(line, || (ann.run(line) == Reply::Int(1)).then_some(()));
    }
    assert_eq!(ann.run("LOCK.INFO job:a").field("fence"), Reply::Int(fence));
    assert!(ann.run("LOCK.TRANSFER job:a ann eve").int() > fence);
    ann.releases("job:a", "eve");
    bob.expect_grant();
    assert!(!ann.run("LOCK.HISTORY job:a").items().is_empty());
    ann.send_waiting_acquire("job:a", "ann");
    await_waiter(other, "job:a", "ann");
    assert_eq!(client(one).run("LOCK.CANCEL job:a ann"), Reply::Int(1));
    assert_eq!(ann.reply(), Reply::Nil);
    assert_eq!(ann.run("LOCK.ACQUIREALL 2 job:{b}1 job:{b}2 ann").items().len(), 2);
    assert_eq!(ann.run("LOCK.ACQUIREANY 2 job:any1 job:any2 ann").items().len(), 2);
    assert!(ann.run("LOCK.ACQUIRE job:newest ann SUPERSEDE 7").int() > 0);
    ["job:any1", "job:newest"].into_iter().for_each(|key| ann.releases(key, "ann"));
    assert_eq!(ann.run("LOCK.RELEASEALL 2 job:{b}1 job:{b}2 ann"), Reply::Int(2));
    for (key, mode) in groups {
        ann.run(&format!("LOCK.ACQUIRE {key} ann {mode}")).int();
        bob.run(&format!("LOCK.ACQUIRE {key} bob {mode}")).int();
        assert_eq!(ann.run(&format!("LOCK.HOLDERS {key}")).items().len(), 2);
        bob.releases(key, "bob");
    }
    assert_eq!(ann.run(&format!("SET job:wait {TOKEN} NX PX 60000")), ok());
    bob.ask_line("SET job:wait second NX PX 60000");
    await_waiter(one, "job:wait", "second");
    assert_eq!(script(&mut ann, STRING_RELEASE, &["job:wait", TOKEN]), Reply::Int(1));
    assert_eq!(bob.reply(), ok());
}

fn use_guards(node: &Lockgate) {
    let mut ann = client(node);
    for (key, mode) in [("job:{g}1", "TTL 60000"), ("job:{g}2", "SHARED")] {
        let fence = ann.run(&format!("LOCK.ACQUIRE {key} ann {mode}")).int();
        assert_eq!(ann.run(&format!("LOCK.GUARD {key} {fence} SET job:{{g}}data x")), ok());
        ann.releases(key, "ann");
    }
}

/// What clients in cluster mode send before their first command.
fn use_cluster_mode(node: &Lockgate) {
    let mut wire = client(node);
    for line in ["CLUSTER SLOTS", "COMMAND", "READONLY"] {
        let reply = wire.run(line);
        assert!(!reply.is_error(""), "{line}: {reply:?}");
    }
}

fn use_library_locks([one, other]: &[Lockgate; 2]) {
    let mut holder = client(one);
    let mut waiter = client(other);
    let mut subscriber = client(other);
    let is_granted = |wire: &mut Wire, process| {
        script(wire, HASH_ACQUIRE, &["job:fair", "60000", &redisson_token(process)]) == Reply::Nil
    };
    assert!(is_granted(&mut holder, 0) && !is_granted(&mut waiter, 1));
    subscriber.run("SUBSCRIBE redisson_lock__channel:{job:fair}");
    eventually("the subscriber is listed", || {
        assert!(!is_granted(&mut waiter, 1));
        is_waiting(&mut waiter, "job:fair", &redisson_token(1)).then_some(())
    });
    // This release sends no message, so Lockgate has to.
    script(&mut holder, HASH_RELEASE, &["job:fair", &redisson_token(0)]);
    while subscriber.reply().items()[0].text() != "message" || !is_granted(&mut waiter, 1) {}

    // Spring's tokens are UUIDs. The first call teaches the node what this script does.
    let spring_token = |process| redisson_token(process)[..36].to_owned();
    let acquire = |wire: &mut Wire, process| {
        script(wire, SEMAPHORE_ACQUIRE, &["job:fair-set", "60000", &spring_token(process)]).int()
    };
    let mut poller = client(one);
    assert_eq!(acquire(&mut holder, 2), 1);
    assert_eq!(holder.run(&format!("ZREM job:fair-set {}", spring_token(2))), Reply::Int(1));
    assert_eq!(acquire(&mut holder, 3), 1);
    eventually("the poller is listed", || {
        assert_eq!(acquire(&mut poller, 4), 0);
        is_waiting(&mut holder, "job:fair-set", &spring_token(4)).then_some(())
    });

    assert_eq!(holder.run(&format!("SET job:order:17 {TOKEN} NX PX 60000")), ok());
    assert_eq!(script(&mut holder, STRING_RELEASE, &["job:order:17", TOKEN]), Reply::Int(1));
    let admin = Admin::of(other);
    eventually("the family is detected", || (admin.get("/api/stats")["detected_family_count"] == 1).then_some(()));
}

/// The keys in all pages of `/api/locks`.
fn listed_keys(admin: &Admin) -> Vec<String> {
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    loop {
        let page = admin.get(&format!("/api/locks?cursor={cursor}"));
        keys.extend(page["locks"].as_array().unwrap().iter().map(|lock| lock["key"].as_str().unwrap().to_owned()));
        cursor = page["cursor"].as_str().unwrap().to_owned();
        if cursor == "0" {
            keys.sort();
            keys.dedup();
            return keys;
        }
    }
}

fn use_administration(node: &Lockgate, url: &str) {
    let admin = Admin::of(node);
    let held = ["job:a", "job:counted", "job:fair", "job:fair-set", "job:shared", "job:wait"];
    assert_eq!(listed_keys(&admin), held);
    assert!(!client(node).run("LOCK.LIST 0").is_error(""));
    for path in ["locks/job:fair", "locks/job:shared", "locks/job:a/history", "queue-status", "graph", "freezes"] {
        admin.get(&format!("/api/{path}"));
    }
    for (method, path) in [
        ("POST", "/api/freezes?match=job:x*&reason=test"),
        ("DELETE", "/api/freezes?match=job:x*"),
        ("POST", "/api/cleanup"),
        ("DELETE", "/api/locks/job:fair"),
        ("GET", "/readyz"),
        ("GET", "/metrics"),
    ] {
        let response = admin.ask(method, path);
        assert_eq!(response.status, 200, "{method} {path}: {}", response.body);
    }
    let export = run_cli(&["locks", "export", "--upstream", url, "--match", "job:a"]);
    assert!(export.code == Some(0) && export.stdout.contains("\"owner\":\"bob\""), "{export:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), export.stdout).unwrap();
    for arguments in [&["force", "job:a"], &["import", file.path().to_str().unwrap()]] {
        let run = run_cli(&[&["locks"], &arguments[..], &["--upstream", url]].concat());
        assert_eq!(run.code, Some(0), "{run:?}");
    }
}

fn assert_no_lack_is_reported(node: &Lockgate, url: &str) {
    let health = Admin::of(node).get("/api/health");
    // Connections fail until a Sentinel has named the master.
    assert!(health["reasons"].as_array().unwrap().iter().all(|reason| reason["code"] == "failures"), "{health}");
    let check = run_cli(&["check", "--upstream", url]);
    let findings: Vec<&str> = check.stdout.lines().filter(|line| line.contains(" permissions: ")).collect();
    assert!(
        check.code == Some(0) && !findings.is_empty() && findings.iter().all(|line| line.starts_with("ok ")),
        "{check:?}"
    );
}

fn start_two_nodes(url: &str, config: &str) -> [Lockgate; 2] {
    let nodes = [(); 2].map(|()| serve(url, config));
    for admin in nodes.iter().map(Admin::of) {
        eventually("the nodes see each other", || {
            (admin.get("/api/cluster/nodes").as_array()?.len() == 2).then_some(())
        });
    }
    nodes
}

fn use_every_feature(servers: &[RedisServer], url: &str, config: &str) -> [Lockgate; 2] {
    create_users(servers);
    let url = as_gate(url);
    let nodes = start_two_nodes(&url, &format!("{config}\n{CONFIG}"));
    use_lock_commands(&nodes, &[("job:shared", "SHARED"), ("job:counted", "LIMIT 2")]);
    use_guards(&nodes[0]);
    use_cluster_mode(&nodes[0]);
    use_library_locks(&nodes);
    use_administration(&nodes[0], &url);
    assert_no_lack_is_reported(&nodes[0], &url);
    nodes
}

on_each_server!(the_list_is_enough_for_one_server_and_its_restart: redis_62, redis_70, redis_86, valkey_91);
fn the_list_is_enough_for_one_server_and_its_restart(kind: ServerKind) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut servers = [RedisServer::start_with(kind, &["--aclfile", file.path().to_str().unwrap()])];
    let nodes = use_every_feature(&servers, &servers[0].url(), "");
    assert_nothing_was_denied(&servers);
    assert_eq!(servers[0].side_wire().run("ACL SAVE"), ok());
    servers[0].restart_empty();
    eventually("the locks are restored", || {
        (servers[0].side_wire().run("EXISTS job:shared job:wait") == Reply::Int(2)).then_some(())
    });
    client(&nodes[0]).run("LOCK.ACQUIRE job:later ann WAIT 15000").int();
    assert_nothing_was_denied(&servers);
}

on_each_server!(the_list_is_enough_for_a_cluster_whose_slot_moves: redis_70, valkey_91);
fn the_list_is_enough_for_a_cluster_whose_slot_moves(kind: ServerKind) {
    let cluster = Cluster::with(kind, 3, false, &[]);
    let nodes = use_every_feature(&cluster.servers, &cluster.url(), "");
    let migration = cluster.begin_migration("job:shared", (cluster.master_of("job:shared") + 1) % 3);
    migration.migrate_keys();
    assert_eq!(client(&nodes[0]).run("EXISTS job:shared"), Reply::Int(1));
    migration.finish();
    client(&nodes[0]).releases("job:shared", "ann");
    assert_nothing_was_denied(&cluster.servers);
}

#[test]
fn the_list_is_enough_for_sentinels_with_wait_replicas_and_a_failover() {
    let deployment = SentinelDeployment::start(ServerKind::Redis70);
    let nodes = use_every_feature(&deployment.servers, &deployment.url(), "wait_replicas = 1");
    let master = eventually("the Sentinels fail over", || deployment.try_planned_failover());
    eventually("a lock is granted on the new master", || {
        client(&nodes[0]).run("LOCK.ACQUIRE job:later ann");
        (deployment.servers[master].side_wire().run("EXISTS job:later") == Reply::Int(1)).then_some(())
    });
    assert_nothing_was_denied(&deployment.servers);
}

#[test]
fn the_list_is_enough_for_a_quorum() {
    let masters = [(); 3].map(|()| RedisServer::start());
    create_users(&masters);
    let addresses: Vec<String> = masters.iter().map(|master| master.addr().to_string()).collect();
    let url = as_gate(&format!("redis-quorum://{}?persistent=1", addresses.join(",")));
    let nodes = start_two_nodes(&url, "lock_keys = [{ match = 'job:wait*', wait = '10s' }]");
    use_lock_commands(&nodes, &[("job:shared", "SHARED")]);
    assert_eq!(listed_keys(&Admin::of(&nodes[0])), ["job:a", "job:shared", "job:wait"]);
    assert_no_lack_is_reported(&nodes[0], &url);
    assert_nothing_was_denied(&masters);
}
