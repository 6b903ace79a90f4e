//! The admin HTTP server, as browsers, Prometheus, health probes and Terraform use it.

use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, Wire, eventually};
use serde_json::{Value, json};
use std::io::BufRead;
use std::net::SocketAddr;

fn start_with_admin(config: &str) -> (RedisServer, Lockgate, Admin) {
    let server = RedisServer::start();
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(config));
    let admin = Admin::of(&lockgate);
    (server, lockgate, admin)
}

fn enqueue(lockgate: &Lockgate, key: &str, owner: &str) -> Wire {
    let mut wire = lockgate.wire();
    wire.ask_line(&format!("LOCK.ACQUIRE {key} {owner} WAIT 60000 TTL 60000"));
    let mut observer = lockgate.wire();
    eventually("it waits", || match observer.run(&format!("LOCK.POSITION {key} {owner}")) {
        Reply::Int(position) if position > 0 => Some(()),
        _ => None,
    });
    wire
}

#[test]
fn probes_report_liveness_and_readiness() {
    let (mut server, lockgate, admin) = start_with_admin("[links]\nhold = '100ms'\n");
    assert_eq!(admin.ask("GET", "/healthz").status, 200);
    assert_eq!(admin.ask("GET", "/readyz").status, 200);
    server.kill();
    let answer =
        eventually("it is not ready", || Some(admin.ask("GET", "/readyz")).filter(|answer| answer.status == 503));
    assert!(answer.body.contains("upstream"), "{}", answer.body);
    assert_eq!(admin.ask("GET", "/healthz").status, 200, "the process lives");
    server.restart();
    eventually("it is ready again", || (admin.ask("GET", "/readyz").status == 200).then_some(()));
    drop(lockgate);
}

#[test]
fn a_node_stays_ready_while_its_upstream_refuses_writes_and_health_says_why() {
    let (server, _lockgate, admin) = start_with_admin("[health]\ncheck_interval = '100ms'\n");
    let mut direct = server.side_wire();
    // The snapshot cannot replace a folder.
    let folder = direct.run("CONFIG GET dir").items()[1].text();
    std::fs::create_dir(format!("{folder}/{}", direct.run("CONFIG GET dbfilename").items()[1].text())).unwrap();
    for (damage, refusal, code, repair) in [
        (&["CONFIG SET maxmemory 1"][..], "OOM", "memory", "CONFIG SET maxmemory 0"),
        (&["CONFIG SET min-replicas-to-write 1"], "NOREPLICAS", "min_replicas", "CONFIG SET min-replicas-to-write 0"),
        (&["CONFIG SET save \"3600 1\"", "BGSAVE"], "MISCONF", "snapshot", "CONFIG SET stop-writes-on-bgsave-error no"),
    ] {
        for line in damage {
            direct.send(format!("{line}\r\n").as_bytes());
            direct.reply();
        }
        eventually(refusal, || direct.run("SET k v").is_error(refusal).then_some(()));
        eventually(code, || {
            let health = admin.get("/api/health");
            (health["status"] == "degraded" && health["reasons"].to_string().contains(code)).then_some(())
        });
        assert_eq!(admin.ask("GET", "/readyz").status, 200, "{refusal}");
        direct.run(repair);
    }
}

#[test]
fn readyz_reports_an_unusable_upstream() {
    let master = RedisServer::start();
    let of_master = format!("127.0.0.1 {}", master.port());
    let replica = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--replicaof", &of_master]);
    let lockgate = Lockgate::serve(&["--upstream", &replica.url(), "--admin", "127.0.0.1:0"], None);
    let admin = Admin::of(&lockgate);
    eventually("it says so", || {
        let answer = admin.ask("GET", "/readyz");
        (answer.status == 503 && answer.body.contains("replica")).then_some(())
    });
}

#[test]
fn locks_and_queues_are_shown_and_changed() {
    let (_server, lockgate, admin) = start_with_admin("");
    let mut ann = lockgate.wire();
    let fence = ann.call(&["LOCK.ACQUIRE", "a/b c%", "ann", "TTL", "60000", "META", "deploy"]);
    assert!(fence.starts_with(b":"));
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    let mut bob = enqueue(&lockgate, "orders:1", "bob");
    let mut cat = enqueue(&lockgate, "orders:1", "cat");
    let reported = admin.get("/api/locks/a%2Fb%20c%25");
    assert_eq!(
        (&reported["key"], &reported["owner"], &reported["meta"]),
        (&json!("a/b c%"), &json!("ann"), &json!("deploy"))
    );
    let reported = admin.get("/api/locks/orders:1");
    let owners: Vec<&str> =
        reported["queue"].as_array().unwrap().iter().map(|waiter| waiter["owner"].as_str().unwrap()).collect();
    assert_eq!((owners, &reported["waiters"]), (vec!["bob", "cat"], &json!(2)));
    let listed = admin.get("/api/locks?match=orders:*&count=1000");
    assert_eq!(listed["locks"].as_array().unwrap().len(), 1, "{listed}");
    let status = admin.get("/api/queue-status");
    let longest_wait = status["queues"][0]["longest_wait"].as_u64().unwrap();
    let queue = json!({"db": 0, "key": "orders:1", "waiters": 2, "frozen": false, "longest_wait": longest_wait});
    assert_eq!(status, json!({"queue_depth": 2, "queues": [queue], "silent_nodes": []}));
    let next = &admin.get("/api/queue-status?show=5")["queues"][0]["next"];
    assert_eq!((&next[0]["owner"], &next[1]["owner"]), (&json!("bob"), &json!("cat")));
    let graph = admin.get("/api/graph");
    assert_eq!(graph.as_array().unwrap().len(), 2, "{graph}");
    let promoted = admin.ask("POST", "/api/locks/orders:1/promote?owner=cat&level=high");
    assert_eq!((promoted.status, promoted.json()), (200, json!({"place": 1})));
    let forced = admin.ask("DELETE", "/api/locks/orders:1");
    assert_eq!((forced.status, forced.json()), (200, json!({"forced": true})));
    assert!(cat.reply().int() > 0, "the one who was promoted is next");
    bob.assert_waiting();
    assert_eq!(admin.ask("DELETE", "/api/locks/nobody:1").status, 404);
    assert_eq!(admin.ask("POST", "/api/locks/orders:1/promote?owner=x&level=high").status, 404);
    assert_eq!(admin.ask("POST", "/api/locks/orders:1/promote").status, 400);
    ann.run("SET data text");
    let answer = admin.ask("GET", "/api/locks/data");
    assert_eq!(answer.status, 400, "{}", answer.body);
    assert!(answer.json()["error"].as_str().unwrap().contains("is not a lock"), "{}", answer.body);
}

#[test]
fn the_overview_is_served_and_bad_requests_are_rejected() {
    let (_server, lockgate, admin) = start_with_admin("[nodes]\nid = 'one'\n");
    lockgate.wire().run("LOCK.ACQUIRE orders:1 ann");
    assert_eq!(admin.get("/api/stats")["successful_acquires"], 1);
    assert_eq!(admin.get("/api/cluster/nodes")[0]["id"], "one");
    assert_eq!(admin.get("/api/deadlocks"), json!([]));
    assert!(admin.get("/api/pool-stats")["clients"].is_u64());
    assert_eq!(admin.ask("POST", "/api/cleanup").status, 200);
    for (method, path, status) in [
        ("GET", "/nothing", 404),
        ("POST", "/api/stats", 405),
        ("GET", "/api/cleanup", 405),
        ("PUT", "/api/locks/orders:1", 405),
        ("GET", "/api/locks?db=x", 400),
    ] {
        assert_eq!(admin.ask(method, path).status, status, "{method} {path}");
    }
}

#[test]
fn metrics_are_as_prometheus_reads_them() {
    let (_server, lockgate, admin) = start_with_admin("");
    let mut ann = lockgate.wire();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    let _bob = enqueue(&lockgate, "orders:1", "bob");
    ann.run("LOCK.ACQUIRE secret:key ann");
    ann.run("LOCK.RELEASE secret:key ann");
    let plain = admin.ask("GET", "/metrics");
    assert!(plain.head.contains("content-type: text/plain; version=0.0.4"), "{}", plain.head);
    assert!(plain.body.contains("# TYPE lockgate_lock_requests_total counter\n") && !plain.body.contains("EOF"));
    let wanted = ("accept", "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.2");
    let answer = admin.ask_with("GET", "/metrics", &[wanted], "");
    assert!(answer.head.contains("content-type: application/openmetrics-text"), "{}", answer.head);
    for line in [
        "lockgate_lock_requests_total 3",
        "lockgate_lock_queue_depth 1",
        "lockgate_lock_longest_wait_seconds 0.",
        "lockgate_locks_active 1",
        "lockgate_lock_results_total{result=\"granted\"} 2",
        "lockgate_lock_acquisition_duration_seconds_count 2",
        "lockgate_lock_hold_seconds_count 1",
        "lockgate_deadlocks_detected_total 0",
        "lockgate_locks_reclaimed_total 0",
        "lockgate_reclaim_conflicts_total 0",
        "lockgate_reclaim_memory_max_bytes 536870912",
        "lockgate_locks_unprotected{reason=\"memory\"} 0",
        "lockgate_holds_untracked_total 0",
        "lockgate_backend_health_status 1",
        "lockgate_fallback_events_total 0",
        "lockgate_redis_connections_active 0",
        "# TYPE lockgate_lock_wait_seconds histogram",
        "lockgate_sessions_own_link_total{reason=",
        "lockgate_wrong_passwords_total 0",
        "lockgate_calls_denied_total 0",
        "lockgate_audit_blocked 0",
    ] {
        assert!(answer.body.lines().any(|reported| reported.starts_with(line)), "{line} in\n{}", answer.body);
    }
    assert!(["secret:key", "orders:1"].iter().all(|key| !answer.body.contains(key)), "no label has a key");
    assert!(answer.body.ends_with("# EOF\n"));
}

/// Returns `/metrics` in the format that `accept` names, from a node whose names need escaping, and the address of its upstream.
fn metrics_with_odd_names(accept: &str) -> (String, String) {
    // The upstream's address is the only label whose value is not a constant.
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("a\"b\\c");
    std::os::unix::fs::symlink(server.socket(), &socket).unwrap();
    let config = lockgate_testkit::Certificates::make(&[]);
    let lockgate = Lockgate::serve(
        &["--upstream", &format!("unix://{}", socket.display()), "--admin", "127.0.0.1:0"],
        Some(&config.tls_table("")),
    );
    let admin = Admin::of(&lockgate);
    let mut wire = lockgate.wire();
    wire.call(&["ACL", "SETUSER", "o\"d\\d", "on", ">pw", "~*", "&*", "+@all"]);
    assert_eq!(wire.call(&["AUTH", "o\"d\\d", "pw"]), b"+OK\r\n");
    assert!(wire.call(&["LOCK.ACQUIRE", "lock:\"\n\\}", "a\"n\nn", "WAIT", "1000"]).starts_with(b":"));
    eventually("the upstream has reported", || admin.ask("GET", "/metrics").body.contains("memory_used").then_some(()));
    (admin.ask_with("GET", "/metrics", &[("accept", accept)], "").body, socket.to_str().unwrap().to_owned())
}

/// Runs a parser on `page`, asserts that it has no complaint, and returns its output.
#[track_caller]
fn parse_strictly(parser: &mut std::process::Command, page: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, page).unwrap();
    let output = parser.stdin(file.reopen().unwrap()).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}\n{page}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_strict_parser_accepts_the_openmetrics_format() {
    const READ: &str = "import sys\nfrom prometheus_client.openmetrics.parser import text_string_to_metric_families as read\n\
                        print(*(s.labels['upstream'] for f in read(sys.stdin.read()) for s in f.samples if 'upstream' in s.labels))";
    let (page, upstream) = metrics_with_odd_names("application/openmetrics-text");
    assert!(page.contains("lockgate_lock_acquisition_duration_seconds_bucket{le=\"+Inf\"} 1\n"), "{page}");
    let python = lockgate_testkit::tools::target_dir().join("test-venv/bin/python");
    let upstreams = parse_strictly(std::process::Command::new(python).args(["-c", READ]), &page);
    assert!(upstreams.contains(&upstream), "{upstreams}");
}

#[test]
fn promtool_accepts_the_text_format() {
    let (page, _) = metrics_with_odd_names("*/*");
    parse_strictly(std::process::Command::new("promtool").args(["check", "metrics"]), &page);
}

#[test]
fn metrics_tell_how_the_upstream_is() {
    let (server, lockgate, admin) = start_with_admin("[health]\ncheck_interval = '100ms'\n");
    let value = |name: &str| {
        let body = admin.ask("GET", "/metrics").body;
        let line = body.lines().find_map(|line| line.strip_prefix(&format!("lockgate_{name} ")).map(str::to_owned))?;
        line.parse::<f64>().ok()
    };
    let used = eventually("the first scrape makes it ask", || value("upstream_memory_used_bytes"));
    assert!(used > 0.0);
    assert_eq!((value("upstream_memory_max_bytes"), value("upstream_append_only_file_ok")), (Some(0.0), Some(1.0)));
    assert!(value("upstream_clients_max") > Some(0.0) && value("upstream_round_trip_seconds").is_some());
    let mut direct = server.side_wire();
    direct.run("CONFIG SET maxmemory 100mb");
    eventually("a changed limit is told", || (value("upstream_memory_max_bytes")? == 104_857_600.0).then_some(()));
    direct.run("ACL SETUSER app on >pw ~app:* +@all");
    let mut app = lockgate.wire();
    app.run("AUTH app wrong");
    app.run("AUTH app pw");
    app.run("LOCK.ACQUIRE other:1 ann");
    assert_eq!((value("wrong_passwords_total"), value("calls_denied_total")), (Some(1.0), Some(1.0)));
}

#[test]
fn health_is_reported_with_its_reasons() {
    let (mut server, _lockgate, admin) = start_with_admin("[links]\nhold = '100ms'\n[nodes]\nid = 'one'\n");
    let reported = eventually("all of it is known", || {
        Some(admin.get("/api/health/detailed"))
            .filter(|reported| reported["upstream"]["replication"]["role"] == "master")
    });
    assert_eq!(
        (&reported["status"], &reported["health_score"], &reported["mode"]),
        (&json!("ok"), &json!(100), &json!("on"))
    );
    assert!(reported["upstream"]["round_trip_ms"].is_f64() && reported["pool"]["clients"].is_u64(), "{reported}");
    assert_eq!(admin.get("/api/health")["node"], "one");
    server.kill();
    let answer =
        eventually("it is down", || Some(admin.ask("GET", "/api/health")).filter(|answer| answer.status == 503));
    let reported = answer.json();
    assert_eq!((&reported["status"], &reported["health_score"]), (&json!("down"), &json!(0)));
    assert_eq!(reported["reasons"][0]["code"], "away", "{reported}");
    assert!(admin.ask("GET", "/metrics").body.contains("lockgate_health_score 0\n"));
}

#[test]
fn queues_of_all_nodes_are_merged() {
    let (server, one, admin) = start_with_admin("");
    let two = Lockgate::for_server(&server);
    let mut observer = two.wire();
    eventually("they know each other", || (observer.run("LOCK.NODES").items().len() == 2).then_some(()));
    one.wire().run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    let _waiting = [enqueue(&one, "orders:1", "bob"), enqueue(&two, "orders:1", "cat")];
    let reported = admin.get("/api/queue-status");
    assert_eq!((&reported["queue_depth"], &reported["queues"][0]["waiters"]), (&json!(2), &json!(2)), "{reported}");
}

#[test]
fn another_node_leads_after_an_election() {
    let (server, one, admin) = start_with_admin("[nodes]\nid = 'one'\n");
    eventually("who is alone leads", || {
        let reported = admin.ask("POST", "/api/cluster/leader/election").json();
        (reported == json!({"before": "one", "leader": "one"})).then_some(())
    });
    let two = Lockgate::serve(
        &["--upstream", &server.url(), "--admin", "127.0.0.1:0"],
        Some("[nodes]\nid = 'two'\nheartbeat = '200ms'\n"),
    );
    for lockgate in [&one, &two] {
        lockgate.wire().run("LOCK.ACQUIRE orders:1 ann");
    }
    let leader = || admin.get("/api/cluster/status")["leader"].as_str().map(str::to_owned);
    let mut before = eventually("one of both leads", || {
        (admin.get("/api/cluster/status")["nodes"] == 2).then_some(())?;
        leader()
    });
    // Request one election on the leader's node and one on the other node.
    for _ in 0..2 {
        let reported = admin.ask("POST", "/api/cluster/leader/election").json();
        assert_eq!(reported["before"], before.as_str(), "{reported}");
        assert_ne!(reported["leader"], before.as_str(), "{reported}");
        let now = reported["leader"].as_str().unwrap().to_owned();
        eventually("the other node says so as well", || {
            let nodes = Admin::of(&two).get("/api/cluster/nodes");
            let leads = |node: &Value| node["id"] == now.as_str() && node["is_leader"] == 1;
            nodes.as_array().unwrap().iter().any(leads).then_some(())
        });
        before = now;
    }
}

#[test]
fn warmup_opens_links_in_advance() {
    let (server, _lockgate, admin) = start_with_admin("workers = 2\n[links]\nshared = 3\n");
    let links =
        || server.wire().run("CLIENT LIST").text().lines().filter(|line| !line.contains("cmd=client|list")).count();
    eventually("it has settled", || (links() > 0).then_some(()));
    let dialled = admin.ask("POST", "/api/connections/warmup").json()["dialled"].as_u64().unwrap();
    // There are 12 links in all: two workers with three each for plain commands and for locks. Some were already open.
    assert!(dialled <= 12, "{dialled}");
    eventually("they stand", || (links() >= 12).then_some(()));
    assert_eq!(admin.ask("POST", "/api/connections/warmup").json(), json!({"dialled": 0}));
}

#[test]
fn measuring_is_allowed_by_the_configuration_only() {
    let (_server, _lockgate, admin) = start_with_admin("");
    let refused = admin.ask("POST", "/api/benchmark");
    assert_eq!(refused.status, 403);
    assert!(refused.body.contains("admin_benchmark"), "{}", refused.body);
    let (_server, lockgate, admin) = start_with_admin("admin_benchmark = true\n");
    let reported = admin.ask("POST", "/api/benchmark?duration=200ms").json();
    assert!(
        reported["pairs"].as_u64().unwrap() > 0 && reported["acquire_ms"]["p50"].as_f64().unwrap() > 0.0,
        "{reported}"
    );
    assert_eq!(lockgate.wire().run("LOCK.POSITION lockgate-benchmark x"), Reply::Nil, "nothing is left");
}

#[test]
fn benchmark_latencies_are_reported_in_buckets() {
    let (_server, lockgate, admin) = start_with_admin("");
    let mut ann = lockgate.wire();
    for _ in 0..3 {
        ann.run("LOCK.ACQUIRE orders:1 ann");
        ann.run("LOCK.RELEASE orders:1 ann");
    }
    let reported = admin.get("/api/latency");
    for (kind, count) in [("acquisition", 3), ("hold", 3), ("wait", 0), ("hand_over", 0)] {
        let buckets = reported[kind]["buckets"].as_array().unwrap();
        let sum: u64 = buckets.iter().map(|bucket| bucket["count"].as_u64().unwrap()).sum();
        assert_eq!((&reported[kind]["count"], sum), (&json!(count), count), "{kind}");
        assert!(buckets.last().unwrap()["up_to"].is_null(), "the last has no bound");
    }
}

#[test]
fn the_page_runs_no_script_but_its_own() {
    let (_server, _lockgate, admin) = start_with_admin("");
    let page = admin.ask("GET", "/");
    assert_eq!(page.status, 200);
    assert!(page.head.contains("content-type: text/html"), "{}", page.head);
    let policy = page.head.lines().find(|line| line.starts_with("content-security-policy: ")).unwrap();
    assert!(policy.contains("default-src 'none'") && policy.contains("script-src 'self'"), "{policy}");
    assert!(!policy.contains("unsafe"), "{policy}");
    assert!(!page.body.contains("://") && !page.body.contains("style=") && !page.body.contains("onclick"));
    // Every asset that the page references exists and is served with `nosniff`.
    let named = page.body.split(['"', '\'']).filter(|text| text.starts_with("/page/"));
    for path in named {
        let answer = admin.ask("GET", path);
        assert_eq!(answer.status, 200, "{path}");
        assert!(answer.head.contains("x-content-type-options: nosniff"), "{path}");
    }
    assert_eq!(admin.ask("GET", "/page/none.js").status, 404);
    assert_eq!(admin.ask("POST", "/").status, 405);
}

#[test]
fn off_the_loopback_the_page_loads_and_asks_for_a_credential_itself() {
    let server = RedisServer::start();
    let config = "admin_token = 's3cret'\n";
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "0.0.0.0:0"], Some(config));
    let admin = Admin(SocketAddr::from(([127, 0, 0, 1], Admin::of(&lockgate).0.port())));
    assert_eq!(admin.ask("GET", "/").status, 200);
    let refused = admin.ask("GET", "/api/stats");
    assert_eq!((refused.status, refused.head.contains("www-authenticate")), (401, false), "the page itself asks then");
    let known = ("authorization", "Basic YW55Ym9keTpzM2NyZXQ=");
    assert_eq!(admin.ask_with("GET", "/api/stats", &[known], "").status, 200);
}

#[test]
fn a_token_and_the_origin_guard_what_changes_something() {
    let (_server, lockgate, admin) = start_with_admin("admin_token = 's3cret'\n");
    lockgate.wire().run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    assert_eq!(admin.ask("GET", "/api/stats").status, 401);
    let path = "/api/locks/orders:1";
    assert_eq!(admin.ask("DELETE", path).status, 401);
    assert_eq!(admin.ask_with("DELETE", path, &[("authorization", "Bearer wrong")], "").status, 401);
    let right = ("authorization", "Bearer s3cret");
    assert_eq!(admin.ask_with("DELETE", path, &[right, ("origin", "http://evil.example")], "").status, 403);
    assert_eq!(admin.ask_with("DELETE", path, &[("host", "evil.example")], "").status, 401);
    assert_eq!(admin.ask_with("DELETE", path, &[right], "").status, 200);
    assert!(!lockgate.output().contains("s3cret"));
}

#[test]
fn events_come_as_a_stream() {
    let (_server, lockgate, admin) = start_with_admin("");
    let mut stream = admin.open("GET", "/api/events", &[], "");
    let mut ann = lockgate.wire();
    let mut line = String::new();
    while !line.starts_with("content-type") {
        line.clear();
        stream.read_line(&mut line).unwrap();
    }
    assert!(line.contains("text/event-stream"), "{line}");
    // Events from before the subscription is active are not delivered.
    let reported = std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut line = String::new();
            while !line.starts_with("data:") {
                line.clear();
                assert!(stream.read_line(&mut line).unwrap() > 0);
            }
            line
        });
        let mut number = 0;
        eventually("an event has come", || {
            number += 1;
            ann.run(&format!("LOCK.ACQUIRE orders:{number} ann"));
            reader.is_finished().then_some(())
        });
        reader.join().unwrap()
    });
    let event: Value = serde_json::from_str(reported.trim_start_matches("data:").trim()).unwrap();
    assert_eq!((&event["event"], &event["owner"]), (&json!("acquired"), &json!("ann")));
}

#[test]
fn a_queue_whose_waiters_cannot_be_listed_says_why() {
    let (server, lockgate, admin) = start_with_admin("");
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    ann.acquires("orders:1", "ann");
    bob.ask_line("LOCK.ACQUIRE orders:1 bob WAIT 60000");
    let queue = || admin.get("/api/queue-status?show=1")["queues"][0].clone();
    eventually("bob waits", || queue()["next"].is_array().then_some(()));
    server.wire().run("ACL SETUSER default -@scripting -@read");
    let queue = queue();
    assert!(queue["next"].is_null() && queue["error"].is_string(), "{queue}");
}

fn info(id: &str) -> String {
    json!({"ID": id, "Operation": "OperationTypeApply", "Who": format!("{id}@ci"), "Path": ""}).to_string()
}

#[test]
fn terraform_runs_queue_in_order() {
    let (_server, lockgate, admin) = start_with_admin("");
    let path = "/api/terraform/prod%2Fnetwork";
    assert_eq!(admin.ask_with("LOCK", path, &[], &info("one")).status, 200);
    assert_eq!(admin.ask_with("POST", path, &[], &info("one")).status, 200, "it may ask again");
    let refused = admin.ask_with("LOCK", path, &[], &info("two"));
    assert_eq!((refused.status, &refused.json()["ID"], &refused.json()["Who"]), (423, &json!("one"), &json!("one@ci")));
    assert_eq!(admin.ask_with("UNLOCK", path, &[], &info("two")).status, 409);
    let waits = format!("{path}?wait=60s&ttl=10m");
    let contenders: Vec<String> = (1..=20).map(|number| format!("run-{number}")).collect();
    std::thread::scope(|scope| {
        let mut observer = lockgate.wire();
        let waiting: Vec<_> = contenders
            .iter()
            .map(|id| {
                let admin = &admin;
                let waits = &waits;
                let handle = scope.spawn(move || admin.ask_with("LOCK", waits, &[], &info(id)).status);
                eventually("it waits", || match observer.run(&format!("LOCK.POSITION prod/network {id}")) {
                    Reply::Int(position) if position > 0 => Some(()),
                    _ => None,
                });
                (id.as_str(), handle)
            })
            .collect();
        let mut holder = "one";
        for (id, handle) in waiting {
            assert!(!handle.is_finished(), "{id} is not granted before its turn");
            assert_eq!(admin.ask_with("UNLOCK", path, &[], &info(holder)).status, 200);
            assert_eq!(handle.join().unwrap(), 200, "{id}");
            assert_eq!(observer.run(&format!("LOCK.POSITION prod/network {id}")), Reply::Int(0));
            holder = id;
        }
        assert_eq!(admin.ask_with("DELETE", path, &[], &info(holder)).status, 200);
    });
    // Another client holds the lock, which is then force-unlocked.
    lockgate.wire().run("LOCK.ACQUIRE prod/network ann TTL 60000");
    let refused = admin.ask_with("LOCK", path, &[], &info("five"));
    assert_eq!((refused.status, &refused.json()["ID"]), (423, &json!("ann")));
    assert_eq!(admin.ask_with("UNLOCK", path, &[], r#"{"id": "six"}"#).status, 400, "that is no lock info");
    assert_eq!(lockgate.wire().run("LOCK.INFO prod/network").field("owner"), Reply::bulk("ann"));
    assert_eq!(admin.ask("UNLOCK", path).status, 200);
    assert_eq!(admin.ask_with("LOCK", path, &[], &info("five")).status, 200);
    assert_eq!(admin.ask_with("LOCK", path, &[], "no json").status, 400);
    assert_eq!(admin.ask_with("LOCK", &format!("{path}?wait=soon"), &[], &info("six")).status, 400);
    assert_eq!(admin.ask("GET", path).status, 405);
}

#[test]
fn a_run_that_is_given_up_leaves_the_queue() {
    let (_server, lockgate, admin) = start_with_admin("");
    let mut ann = lockgate.wire();
    ann.run("LOCK.ACQUIRE state ann TTL 60000");
    let stream = admin.open("LOCK", "/api/terraform/state?wait=60s", &[], &info("gone"));
    let mut observer = lockgate.wire();
    eventually("it waits", || (observer.run("LOCK.POSITION state gone") == Reply::Int(1)).then_some(()));
    drop(stream);
    eventually("it waits no more", || (observer.run("LOCK.POSITION state gone") == Reply::Nil).then_some(()));
}

#[test]
fn a_busy_admin_port_is_fatal_only_if_configured_explicitly() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let server = RedisServer::start();
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_lockgate"))
        .args(["--listen", "127.0.0.1:0", "--upstream", &server.url(), "--admin", &address])
        .output()
        .unwrap();
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains(&format!("the admin server cannot listen on {address}")), "{said}");
}

#[test]
fn the_default_database_is_the_one_that_clients_start_in() {
    let server = RedisServer::start();
    let url = format!("{}/1", server.url());
    let lockgate = Lockgate::serve(&["--upstream", &url, "--default-db", "2", "--admin", "127.0.0.1:0"], None);
    let admin = Admin::of(&lockgate);
    assert!(lockgate.wire().run("LOCK.ACQUIRE .. ann TTL 600000").int() > 0);
    assert_eq!(admin.ask_with("LOCK", "/api/terraform/%2E%2E", &[], &info("one")).status, 423);
    assert_eq!(admin.get("/api/locks")["locks"][0]["owner"], "ann");
    assert_eq!(admin.get("/api/locks/-?key=..")["owner"], "ann");
    assert_eq!(admin.get("/api/locks?db=0")["locks"], json!([]));
    assert!(admin.ask("GET", "/").body.contains("value=\"2\""));
}

#[test]
fn a_rejected_event_stream_does_not_change_the_limit() {
    let (server, _lockgate, admin) = start_with_admin("");
    let open = |wanted: &str| {
        let mut stream = admin.open("GET", "/api/events", &[], "");
        let mut status = String::new();
        stream.read_line(&mut status).unwrap();
        status.contains(wanted).then_some(stream)
    };
    let streams: Vec<_> = (0..64).map(|_| open("200").unwrap()).collect();
    assert!(open("429").is_some() && open("429").is_some());
    drop(streams);
    let mut direct = server.wire();
    eventually("all are closed", || (!direct.run("CLIENT LIST").text().contains("lockgate-events")).then_some(()));
    assert!(open("200").is_some());
}

#[test]
fn a_rejected_benchmark_does_not_let_the_next_one_in() {
    let (_server, _lockgate, admin) = start_with_admin("admin_benchmark = true\n");
    let _running = admin.open("POST", "/api/benchmark?duration=10s", &[], "");
    eventually("it runs", || (admin.get("/api/stats")["total_requests"] != 0).then_some(()));
    for _ in 0..2 {
        assert!(admin.ask("POST", "/api/benchmark").body.contains("already running"));
    }
}
