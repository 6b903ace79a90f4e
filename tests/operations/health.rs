//! Upstream health, as reported by `LOCK.HEALTH`, the admin server and the webhook.

mod certificates;
mod ping;
mod recovery;

use lockgate_testkit::{
    Admin, Certificates, Cluster, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server,
};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};

fn health(wire: &mut Wire) -> (String, i64, Vec<String>) {
    let reported = wire.run("LOCK.HEALTH");
    let reasons = reported.field("reasons").items().iter().map(|reason| reason.field("code").text()).collect();
    (reported.field("status").text(), reported.field("health_score").int(), reasons)
}

/// Waits until health has this status and exactly these reasons, and returns the score.
#[track_caller]
fn await_health(wire: &mut Wire, status: &str, reasons: &[&str]) -> i64 {
    let mut last = None;
    let score = lockgate_testkit::poll_until(std::time::Duration::from_secs(20), || {
        let (is, score, codes) = health(wire);
        let fits = is == status && codes == reasons;
        last = Some((is, score, codes));
        fits.then_some(score)
    });
    score.unwrap_or_else(|| panic!("{status} {reasons:?} never came; it was {last:?}"))
}

const FAST_HEALTH_CHECKS: &str = "[health]\ncheck_interval = '100ms'\n";

on_each_server!(each_trouble_of_the_upstream_shows_and_passes);
fn each_trouble_of_the_upstream_shows_and_passes(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, &format!("{FAST_HEALTH_CHECKS}[nodes]\nheartbeat = '100ms'\n"));
    let mut wire = lockgate.wire3();
    let mut direct = server.wire();
    assert_eq!(await_health(&mut wire, "ok", &[]), 100);
    let reported = wire.run("LOCK.HEALTH");
    assert_eq!(reported.field("role").text(), "master");
    assert!(reported.field("memory_used").int() > 100_000 && reported.field("memory_max").int() == 0);
    let name = if kind == ServerKind::Valkey91 { "Valkey 9.1" } else { "Redis " };
    assert!(reported.field("server").text().starts_with(name), "{reported:?}");
    direct.run("CONFIG SET maxmemory 1mb");
    assert_eq!(await_health(&mut wire, "degraded", &["memory"]), 60);
    direct.run("CONFIG SET maxmemory 10gb");
    direct.run("CONFIG SET maxmemory-policy allkeys-lru");
    assert_eq!(await_health(&mut wire, "ok", &["evicts"]), 90);
    direct.run("CONFIG SET maxmemory 0");
    await_health(&mut wire, "ok", &[]);
    direct.run("CONFIG SET slowlog-log-slower-than 0");
    await_health(&mut wire, "ok", &[]);
    eventually("slow commands are seen", || {
        for _ in 0..200 {
            direct.run("PING");
        }
        (health(&mut wire).2 == ["slow_commands"]).then_some(())
    });
}

#[test]
fn a_backup_is_not_counted_as_a_replica() {
    // The delay keeps the backup waiting, and listed as a replica.
    let server = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "600"]);
    let lockgate = Lockgate::for_server_with(&server, FAST_HEALTH_CHECKS);
    let mut wire = lockgate.wire3();
    let mut backup = server.wire();
    let mut direct = server.wire();
    backup.run("REPLCONF capa eof");
    backup.run("REPLCONF rdb-only 1");
    backup.ask_line("SYNC");
    eventually("the server lists it", || direct.run("INFO replication").text().contains("slaves:1").then_some(()));
    direct.run("CONFIG SET maxmemory 10gb");
    eventually("health has read INFO since", || (wire.run("LOCK.HEALTH").field("memory_max").int() > 0).then_some(()));
    assert_eq!(wire.run("LOCK.HEALTH").field("replicas").int(), 0);
    drop(backup);
    await_health(&mut wire, "ok", &[]);
}

/// Gives `master` one replica, and has it ask for two.
fn start_one_of_two_replicas(master: &RedisServer) -> RedisServer {
    let mut direct = master.side_wire();
    direct.run("CONFIG SET repl-diskless-sync-delay 0");
    let replica = RedisServer::start_with(master.kind(), &["--replicaof", "127.0.0.1", &master.port().to_string()]);
    direct.run("CONFIG SET min-replicas-to-write 2");
    eventually("the replica counts", || direct.run("INFO replication").text().contains("good_slaves:1").then_some(()));
    replica
}

on_each_server!(fewer_replicas_than_the_master_needs_for_writes_cost_points: redis_62, redis_70, redis_86, valkey_91);
fn fewer_replicas_than_the_master_needs_for_writes_cost_points(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, FAST_HEALTH_CHECKS);
    let _replica = start_one_of_two_replicas(&server);
    let mut wire = lockgate.wire3();
    let mut direct = server.side_wire();
    assert_eq!(await_health(&mut wire, "degraded", &["min_replicas"]), 60);
    assert!(wire.run("SET k v").is_error("NOREPLICAS"));
    direct.run("CONFIG SET min-replicas-to-write 1");
    await_health(&mut wire, "ok", &[]);
    // Without the setting's value, the refusals show it.
    direct.run("CONFIG SET min-replicas-to-write 2");
    direct.run("ACL SETUSER default -config");
    eventually("CONFIG GET is denied", || (!direct.run("ACL LOG").items().is_empty()).then_some(()));
    eventually("health has the reason", || {
        assert!(wire.run("SET k v").is_error("NOREPLICAS"));
        (health(&mut wire).2 == ["min_replicas"]).then_some(())
    });
}

#[test]
fn a_master_of_a_cluster_with_too_few_replicas_for_writes_costs_points() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = Lockgate::serve(&["--upstream", &cluster.url()], Some(FAST_HEALTH_CHECKS));
    let _replica = start_one_of_two_replicas(&cluster.servers[1]);
    let mut wire = lockgate.wire3();
    eventually("health has the reason", || health(&mut wire).2.contains(&"min_replicas".into()).then_some(()));
    cluster.servers[1].side_wire().run("CONFIG SET min-replicas-to-write 1");
    await_health(&mut wire, "ok", &[]);
}

#[test]
fn a_lost_replica_costs_points() {
    let server = RedisServer::start();
    let of_master = format!("127.0.0.1 {}", server.port());
    let lockgate = Lockgate::for_server_with(&server, FAST_HEALTH_CHECKS);
    let mut wire = lockgate.wire3();
    let mut replica = RedisServer::start_with(ServerKind::Redis70, &["--replicaof", &of_master]);
    eventually("the replica is known", || (wire.run("LOCK.HEALTH").field("replicas").int() == 1).then_some(()));
    replica.kill();
    assert_eq!(await_health(&mut wire, "ok", &["replicas"]), 85);
}

/// Returns `/api/health/detailed`. Unlike `LOCK.HEALTH`, which the upstream must authorize, it works while the upstream is down.
fn detailed_health(lockgate: &Lockgate) -> serde_json::Value {
    Admin::of(lockgate).ask("GET", "/api/health/detailed").json()
}

fn with_admin(url: &str, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", url, "--admin", "127.0.0.1:0"], Some(config))
}

#[test]
fn an_upstream_that_is_away_is_down_and_the_answer_still_comes() {
    let mut server = RedisServer::start();
    let lockgate = with_admin(&server.url(), "[links]\nhold = '100ms'\n");
    eventually("it is well", || (detailed_health(&lockgate)["health_score"] == 100).then_some(()));
    server.kill();
    let down =
        eventually("it is down", || Some(detailed_health(&lockgate)).filter(|reported| reported["status"] == "down"));
    assert_eq!(down["health_score"], 0);
    assert!(down["reasons"][0]["says"].as_str().unwrap().contains("cannot be reached"), "{down}");
    server.restart();
    eventually("it is up, and the failures are not forgotten at once", || {
        let reported = detailed_health(&lockgate);
        let score = reported["health_score"].as_u64().unwrap();
        (reported["status"] != "down" && score < 100 && reported["reasons"][0]["code"] == "failures").then_some(())
    });
    let score = lockgate.wire3().run("LOCK.STATS").field("health_score").int();
    assert!((70..100).contains(&score), "{score}");
}

#[test]
fn a_frozen_upstream_is_detected() {
    let server = RedisServer::start();
    let config = "[health]\ntimeout_threshold = '300ms'\n[nodes]\nheartbeat = '100ms'\n";
    let lockgate = with_admin(&server.url(), config);
    eventually("it is well", || (detailed_health(&lockgate)["health_score"] == 100).then_some(()));
    server.freeze();
    eventually("an answer is owed", || (detailed_health(&lockgate)["health_score"].as_u64()? <= 60).then_some(()));
    server.thaw();
    eventually("it is of use again", || (detailed_health(&lockgate)["health_score"].as_u64()? > 60).then_some(()));
}

/// Returns the upstream's call count for each command.
fn command_counts(direct: &mut Wire) -> Vec<(String, u64)> {
    let reported = direct.run("INFO commandstats").text();
    let counts = reported.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        Some((name.to_owned(), rest.split(',').next()?.parse().ok()?))
    });
    counts.filter(|(name, _)| !["info", "config|resetstat"].contains(&name.as_str())).collect()
}

#[test]
fn nothing_but_a_ping_is_sent_while_nobody_asks() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let mut direct = server.wire();
    let count = |direct: &mut Wire, name: &str| {
        command_counts(direct).iter().find(|(is, _)| is == name).map_or(0, |(_, count)| *count)
    };
    // Retry, because the first interval may still include startup commands.
    eventually("two heartbeats bring nothing but a PING each", || {
        direct.run("CONFIG RESETSTAT");
        eventually("it pings", || (count(&mut direct, "ping") >= 2).then_some(()));
        (command_counts(&mut direct).len() == 1).then_some(())
    });
    lockgate.wire().run("LOCK.HEALTH");
    assert_eq!(count(&mut direct, "slowlog|get"), 1, "it is asked once somebody wants to know");
}

#[test]
fn what_the_upstream_refuses_to_tell_is_not_asked_again_and_again() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    direct.run("ACL SETUSER gate on >pw ~* &* +@all -slowlog -info");
    let url = format!("redis://gate:pw@127.0.0.1:{}", server.port());
    let lockgate = with_admin(&url, FAST_HEALTH_CHECKS);
    let refusals = |direct: &mut Wire| {
        let log = direct.run("ACL LOG 128");
        let count = |entry: &Reply| entry.items().get(1).map_or(0, Reply::int);
        log.items().iter().filter(|entry| entry.items()[7].text() == "slowlog|get").map(count).sum::<i64>()
    };
    eventually("it was asked", || {
        assert_eq!(detailed_health(&lockgate)["status"], "ok");
        (refusals(&mut direct) == 1).then_some(())
    });
    // Wait for further health checks to run.
    let before = detailed_health(&lockgate)["upstream"]["round_trip_ms"].clone();
    eventually("it goes on looking", || {
        (detailed_health(&lockgate)["upstream"]["round_trip_ms"] != before).then_some(())
    });
    assert_eq!(detailed_health(&lockgate)["upstream"]["server"], serde_json::Value::Null, "INFO was refused too");
    assert_eq!(refusals(&mut direct), 1);
}

/// Starts a mock webhook, with TLS if configured, and returns its URL and the request bodies. It rejects the first request.
fn webhook(tls: Option<Arc<rustls::ServerConfig>>) -> (String, mpsc::Receiver<serde_json::Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}/alerts", listener.local_addr().unwrap());
    let (tell, reported) = mpsc::channel();
    std::thread::spawn(move || {
        'next: for (number, stream) in listener.incoming().enumerate() {
            let stream = stream.unwrap();
            let mut stream: Box<dyn Stream> = match &tls {
                Some(tls) => {
                    Box::new(rustls::StreamOwned::new(rustls::ServerConnection::new(tls.clone()).unwrap(), stream))
                }
                None => Box::new(stream),
            };
            let mut request = Vec::new();
            let body = loop {
                let mut some = [0; 4096];
                // A client that does not trust the certificate closes the connection.
                let Some(count) = stream.read(&mut some).ok().filter(|count| *count > 0) else { continue 'next };
                request.extend(&some[..count]);
                let text = String::from_utf8_lossy(&request).into_owned();
                let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                let length: usize =
                    head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap().parse().unwrap();
                if body.len() == length {
                    assert!(head.starts_with("POST /alerts HTTP/1.1\r\n"), "{head}");
                    break body.to_owned();
                }
            };
            let status = if number == 0 { "500 Not Now" } else { "204 No Content" };
            let _ = stream.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n").as_bytes());
            if number > 0 && tell.send(serde_json::from_str(&body).unwrap()).is_err() {
                return;
            }
        }
    });
    (url, reported)
}

/// A plain or TLS stream.
trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

#[test]
fn a_tls_webhook_is_called_only_if_its_certificate_is_trusted() {
    let certificates = Certificates::make(&[]);
    let (url, reported) = webhook(Some(certificates.server_config()));
    let config =
        format!("upstream = 'redis://127.0.0.1:1'\n{FAST_HEALTH_CHECKS}error_threshold = 1\nwebhook = '{url}'\n");
    let ca = certificates.path("ca.crt").display().to_string();
    let stranger = Lockgate::serve(&[], Some(&config));
    eventually("it does not trust the webhook", || stranger.output().contains("could not deliver").then_some(()));
    assert!(reported.try_recv().is_err());
    let _lockgate = Lockgate::serve_with_env("127.0.0.1:0", &[], Some(&config), &[("SSL_CERT_FILE", &ca)]);
    let alert = reported.recv_timeout(std::time::Duration::from_secs(30)).unwrap();
    assert_eq!(alert["alert"], "down");
}

#[test]
fn the_webhook_gets_one_alert_and_one_recovery() {
    let (url, reported) = webhook(None);
    let mut server = RedisServer::start();
    let config = format!(
        "{FAST_HEALTH_CHECKS}error_threshold = 3\nrecovery_threshold = 3\nwebhook = '{url}'\n[nodes]\nid = 'one'\n"
    );
    let lockgate = Lockgate::for_server_with(&server, &config);
    let mut wire = lockgate.wire3();
    await_health(&mut wire, "ok", &[]);
    server.kill();
    let alert = reported.recv_timeout(std::time::Duration::from_secs(30)).unwrap();
    assert_eq!((&alert["alert"], &alert["node"], &alert["health_score"]), (&"down".into(), &"one".into(), &0.into()));
    assert!(alert["text"].as_str().unwrap().contains("Lockgate one: down"), "{alert}");
    // Further health checks send no more alerts.
    assert!(reported.recv_timeout(std::time::Duration::from_millis(1500)).is_err());
    server.restart();
    let alert = reported.recv_timeout(std::time::Duration::from_secs(30)).unwrap();
    assert!(["ok", "degraded"].contains(&alert["alert"].as_str().unwrap()), "{alert}");
    assert_eq!(alert["before"], "down");
    assert!(!lockgate.output().contains(&url), "the address may be a secret");
}

#[test]
fn info_has_a_section_about_lockgate() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, "[nodes]\nid = 'n1'\n");
    let mut wire = lockgate.wire();
    assert!(wire.run("LOCK.ACQUIRE orders:1 ann").int() > 0);
    let reported = wire.run("INFO lockgate").text();
    let line = |name: &str| {
        let start = format!("lockgate_{name}:");
        reported.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_else(|| panic!("no {name} in {reported}"))
    };
    assert!(line("uptime_in_seconds").parse::<u64>().unwrap() < 600, "{reported}");
    assert_eq!((line("node"), line("mode"), line("active_locks"), line("queue_depth")), ("n1", "on", "1", "0"));
    assert_eq!((line("total_requests"), line("requests_granted")), ("1", "1"), "{reported}");
}

/// Waits until the upstream has `status` and each listed master has its own; returns the report.
#[track_caller]
fn await_master_health(
    lockgate: &Lockgate,
    status: &str,
    masters: &[RedisServer],
    each: [&str; 3],
) -> serde_json::Value {
    eventually(&format!("{status} with masters {each:?}"), || {
        let report = detailed_health(lockgate);
        let has = |(master, status): (&RedisServer, &str)| {
            let mut listed = report["upstreams"].as_array().unwrap().iter();
            listed.any(|one| one["upstream"] == master.addr().to_string() && one["status"] == status)
        };
        (report["status"] == status && masters.iter().zip(each).all(has)).then_some(report)
    })
}

#[test]
fn a_quorum_is_scored_by_master_and_is_ready_with_any_majority() {
    let mut masters = [(); 3].map(|()| RedisServer::start());
    let addresses = masters.each_ref().map(|master| master.addr().to_string());
    let lockgate = with_admin(&format!("redis-quorum://{}", addresses.join(",")), FAST_HEALTH_CHECKS);
    let admin = Admin::of(&lockgate);
    let mut wire = lockgate.wire3();
    await_master_health(&lockgate, "ok", &masters, ["ok"; 3]);
    eventually("a lock is granted", || {
        matches!(wire.run("LOCK.ACQUIRE k ann TTL 600000"), Reply::Int(_)).then_some(())
    });
    masters[2].wire().run("CONFIG SET maxmemory 1kb");
    await_master_health(&lockgate, "degraded", &masters, ["ok", "ok", "degraded"]);
    let line = format!("lockgate_upstream_memory_max_bytes{{upstream=\"{}\"}} 1024", addresses[2]);
    eventually("the metric names the master", || admin.ask("GET", "/metrics").body.contains(&line).then_some(()));
    masters[2].wire().run("CONFIG SET maxmemory 0");
    masters[0].kill();
    await_master_health(&lockgate, "degraded", &masters, ["down", "ok", "ok"]);
    assert_eq!(admin.ask("GET", "/readyz").status, 200);
    eventually("an operator can still force a lock", || {
        matches!(wire.run("LOCK.FORCE k"), Reply::Int(_)).then_some(())
    });
    assert_eq!(await_health(&mut wire, "degraded", &["master_down"]), 70);
    assert_eq!(wire.run("INFO lockgate").text().matches("health=down").count(), 1);
    masters[1].wire().run("REPLICAOF 127.0.0.1 1");
    await_master_health(&lockgate, "down", &masters, ["down", "down", "ok"]);
    let ready = admin.ask("GET", "/readyz");
    assert!(ready.status == 503 && ready.body.contains("only 1 of 3"), "{}", ready.body);
    masters[0].restart();
    eventually("the restarted master does not count yet", || {
        let health = admin.ask("GET", "/api/health");
        (health.status == 503 && health.body.contains("restarted")).then_some(())
    });
    masters[1].wire().run("REPLICAOF NO ONE");
    eventually("it is up again", || (admin.ask("GET", "/api/health").status == 200).then_some(()));
}

#[test]
fn a_cluster_is_scored_by_master_and_listed_in_one_page() {
    let mut cluster = Cluster::with(ServerKind::Redis70, 3, false, &["--cluster-require-full-coverage", "no"]);
    let lockgate = with_admin(&cluster.url(), FAST_HEALTH_CHECKS);
    let admin = Admin::of(&lockgate);
    await_master_health(&lockgate, "ok", &cluster.servers, ["ok"; 3]);
    for master in 0..3 {
        assert!(lockgate.wire().run(&format!("LOCK.ACQUIRE {} ann", cluster.key_on(master, "k"))).int() > 0);
    }
    assert_eq!(admin.get("/api/locks")["locks"].as_array().unwrap().len(), 3);
    cluster.servers[2].kill();
    let report = await_master_health(&lockgate, "degraded", &cluster.servers, ["ok", "ok", "down"]);
    assert!(report["reasons"].to_string().contains(&cluster.servers[2].addr().to_string()), "{report}");
    assert_eq!(admin.ask("GET", "/readyz").status, 200);
    assert!(!lockgate.wire().run("LOCK.PROFILE").items().is_empty());
    let history = admin.get("/api/history").to_string();
    let known = admin.get("/api/locks?scan=false");
    assert!(history.matches("acquired").count() == 3 && history.contains("cannot reach the master"), "{history}");
    assert!(known["locks"].as_array().unwrap().len() == 2 && known["gaps"].to_string().contains("is down"), "{known}");
    // The last master still replies, but without a majority it serves no keys.
    cluster.servers[1].kill();
    await_master_health(&lockgate, "down", &cluster.servers, ["down"; 3]);
    assert_eq!(admin.ask("GET", "/readyz").status, 503);
}

#[test]
fn a_changed_service_password_ends_readiness_although_old_links_stay_open() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    direct.run("ACL SETUSER gate on >pw ~* &* +@all");
    let lockgate = with_admin(&format!("redis://gate:pw@{}", server.addr()), "");
    let admin = Admin::of(&lockgate);
    let is_ready =
        || (admin.ask("GET", "/readyz").status == 200 && detailed_health(&lockgate)["status"] != "down").then_some(());
    eventually("it is ready", is_ready);
    direct.run("ACL SETUSER gate resetpass >other");
    assert_eq!(admin.ask("GET", "/api/locks/k?db=5").status, 503, "another database needs a new link");
    let ready = admin.ask("GET", "/readyz");
    assert!(ready.status == 503 && ready.body.contains("WRONGPASS"), "{}", ready.body);
    assert_eq!(detailed_health(&lockgate)["status"], "down");
    direct.run("ACL SETUSER gate >pw");
    eventually("it recovers without traffic", is_ready);
}

on_each_server!(resp3_clients_and_the_command_line_get_the_reason_for_an_outage: redis_70, valkey_91);
fn resp3_clients_and_the_command_line_get_the_reason_for_an_outage(kind: ServerKind) {
    let mut server = RedisServer::start_with(kind, &[]);
    let lockgate = with_admin(&server.url(), "workers = 1\n[links]\nhold = '100ms'\n");
    let mut direct = server.wire();
    let real = lockgate.wire().run("HELLO 3");
    eventually("Lockgate knows the server", || {
        command_counts(&mut direct).iter().find(|(name, _)| name == "command").map(drop)
    });
    eventually("and has read its reply", || {
        (lockgate.wire().run("LOCK.RELEASE k ann") == Reply::Int(-1)).then_some(())
    });
    server.kill();
    eventually("the breaker opens", || (detailed_health(&lockgate)["upstreams"][0]["breaker"] == "open").then_some(()));
    let mut wire = lockgate.wire();
    let hello = wire.run("HELLO 3");
    for field in ["server", "version", "proto", "mode", "role"] {
        assert_eq!(hello.field(field), real.field(field), "{field}");
    }
    assert_eq!(health(&mut wire).0, "down");
    assert!(wire.run("INFO lockgate").text().contains("lockgate_health:down"));
    assert_eq!(Admin::of(&lockgate).ask("GET", "/api/events").status, 503);
    for arguments in [&["top"][..], &["ping", "--strict", "--timeout", "20s"]] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_lockgate"));
        let output =
            command.args(arguments).args(["--connect", &format!("redis://{}", lockgate.addr())]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("Connection refused"), "{output:?}");
    }
}

#[test]
fn the_events_webhook_gets_every_event_in_order_or_a_count_of_dropped_ones() {
    const LOCKS: u64 = 300;
    let (url, batches) = webhook(None);
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, &format!("[events]\nbuffer = 4\nwebhook = '{url}'\n"));
    let mut wire = lockgate.wire();
    for number in 0..LOCKS {
        wire.run(&format!("LOCK.ACQUIRE k{number} ann TTL 600000"));
    }
    // The webhook rejects the first request, so that batch must come again.
    let mut next = 0;
    while next < LOCKS {
        for event in batches.recv_timeout(lockgate_testkit::TIMEOUT).unwrap().as_array().unwrap() {
            assert!(event["event"] == "dropped" || event["key"] == format!("k{next}"), "{event} in place of k{next}");
            next += event["count"].as_u64().unwrap_or(1);
        }
    }
    assert_eq!(next, LOCKS);
    assert!(!lockgate.output().contains(&url), "the URL may be a secret");
}
