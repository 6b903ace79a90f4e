//! Everything that a program can rely on, as one line per fact. Today's build must have every line that the released one had.

mod async_and_detection;
mod modes_and_freezes;
mod profile;
mod standbys_and_steps;
mod unprotected;

use serde_json::Value;
use std::collections::BTreeSet;

use crate::builds::{Build, await_nodes, await_waiters, stop};
use crate::changes::is_changed_fact;
use crate::fixtures::to_json;
use lockgate_testkit::{Admin, Certificates, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually};

#[derive(Default)]
struct Facts(BTreeSet<String>);

impl Facts {
    fn add(&mut self, fact: String) {
        self.0.insert(fact);
    }

    /// The path of every field, and the type of those that are not null.
    fn add_shape(&mut self, path: &str, value: &Value) {
        let kind = match value {
            Value::Null => return self.add(path.to_owned()),
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_shape(&format!("{path}[]"), item));
                "array"
            }
            Value::Object(fields) => {
                fields.iter().for_each(|(name, field)| self.add_shape(&format!("{path}.{name}"), field));
                "map"
            }
        };
        self.add(path.to_owned());
        self.add(format!("{path}: {kind}"));
    }

    /// An error by its code, a small number by its value, anything else by its shape.
    fn add_reply(&mut self, line: &str, reply: &Reply) {
        match reply {
            Reply::Error(error) => self.add(format!("reply {line} -> -{}", error.split(' ').next().unwrap())),
            Reply::Int(..100) | Reply::Nil | Reply::Simple(_) => self.add(format!("reply {line} -> {reply:?}")),
            _ => self.add_shape(&format!("reply {line} ->"), &to_json(reply)),
        }
    }

    fn run(&mut self, wire: &mut Wire, lines: &[&str]) {
        for line in lines {
            self.add_reply(line, &wire.run(line));
        }
    }

    /// Sends a request such as `GET /api/stats` to the admin server.
    fn request(&mut self, node: &Lockgate, request: &str, headers: &[(&str, &str)], body: &str) {
        let (method, path) = request.split_once(' ').unwrap();
        let answer = Admin::of(node).ask_with(method, path, headers, body);
        self.add(format!("route {request} -> {}", answer.status));
        if let Ok(body) = serde_json::from_str(&answer.body) {
            self.add_shape(&format!("route {request} ->"), &body);
        }
    }

    /// Runs command lines, in which `NODE`, `SERVER` and `NOBODY` stand for URLs.
    fn execute(&mut self, build: &Build, node: &Lockgate, server: &RedisServer, lines: &[&str]) {
        let nobody = format!("redis://127.0.0.1:{}", lockgate_testkit::server::free_port());
        let node = format!("redis://{}", node.addr());
        for line in lines {
            let actual = line.replace("NODE", &node).replace("SERVER", &server.url()).replace("NOBODY", &nobody);
            let output = build.command(&actual).output().unwrap();
            self.add(format!("exit lockgate {line} -> {}", output.status.code().unwrap()));
            if let Ok(value) = serde_json::from_slice(&output.stdout) {
                self.add_shape(&format!("output lockgate {line} ->"), &value);
            }
        }
    }

    fn add_json_lines(&mut self, source: &str, lines: &str) {
        for line in lines.lines() {
            let value: Value = serde_json::from_str(line).unwrap();
            self.add_shape(&format!("{source} {}", value["event"].as_str().unwrap_or("line")), &value);
        }
    }
}

fn collect(build: &Build) -> BTreeSet<String> {
    let mut facts = Facts::default();
    let folder = tempfile::tempdir().unwrap();
    flags(&mut facts, build, "");
    settings(&mut facts, build);
    // The eviction policy gives the health report a reason to show.
    let server =
        RedisServer::start_with(ServerKind::Redis70, &["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]);
    let certificates = Certificates::make(&[]);
    let audit = folder.path().join("audit.jsonl");
    let config = format!(
        "admin_benchmark = true\nmax_queue = 2\nlisten_tls = '127.0.0.1:0'\naudit.file = {audit:?}\nnodes.timeout = '2s'\n\
         nodes.heartbeat = '200ms'\ntls.cert = '{0}/server.crt'\ntls.key = '{0}/server.key'\n",
        certificates.folder().display()
    );
    let node = build.serve(&server.url(), &config);
    let mut subscriber = subscribe(&node);
    command_table(&mut facts, &node);
    lock_commands(&mut facts, &node);
    let waiters = contention(&mut facts, &node, &server);
    inspection(&mut facts, &node);
    routes(&mut facts, &node);
    metrics(&mut facts, "metric", &node);
    command_line(&mut facts, build, &node, &server);
    let second = build.serve(&server.url(), "");
    await_nodes(&node, 2);
    await_nodes(&second, 2);
    events(&mut facts, &mut subscriber, "node_up");
    stop(second);
    events(&mut facts, &mut subscriber, "node_down");
    drop(waiters);
    stop(node);
    facts.add_json_lines("audit", &std::fs::read_to_string(audit).unwrap());
    quorum_metrics(&mut facts, build);
    modes_and_freezes::collect(&mut facts, build);
    async_and_detection::collect(&mut facts, build);
    unprotected::collect(&mut facts, build);
    profile::collect(&mut facts, build);
    standbys_and_steps::collect(&mut facts, build);
    facts.0
}

fn flags(facts: &mut Facts, build: &Build, subcommand: &str) {
    let help = build.output(&format!("{subcommand} --help"));
    for line in help.lines().map(str::trim_start).filter(|line| line.starts_with('-')) {
        let names = line.split([' ', ',']).filter(|word| !word.is_empty()).take_while(|word| word.starts_with('-'));
        names.filter(|name| name.len() > 1).for_each(|name| facts.add(format!("flag lockgate{subcommand} {name}")));
    }
    // A subcommand accepts these even if its help omits them for having no effect.
    for name in ["--config", "--listen", "--admin", "--upstream"] {
        if build.command(&format!("{subcommand} {name} value --help")).output().unwrap().status.success() {
            facts.add(format!("flag lockgate{subcommand} {name}"));
        }
    }
    let listed = help.split_once("Commands:\n").map_or("", |(_, rest)| rest.split("\n\n").next().unwrap());
    let names =
        listed.lines().filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    for name in names.filter(|name| *name != "help") {
        flags(facts, build, &format!("{subcommand} {name}"));
    }
}

fn settings(facts: &mut Facts, build: &Build) {
    for (name, default) in crate::files::flatten(&build.output("config dump --defaults")) {
        facts.add(format!("setting {name} = {default}"));
    }
}

fn command_table(facts: &mut Facts, node: &Lockgate) {
    fn tokens(docs: &Value) -> Vec<String> {
        let nested = docs["arguments"].as_array().into_iter().flatten().flat_map(tokens);
        docs["token"].as_str().map(str::to_owned).into_iter().chain(nested).collect()
    }
    let mut wire = node.wire3();
    for name in wire.run("COMMAND LIST").items().iter().map(Reply::text).filter(|name| name.starts_with("lock.")) {
        facts.add(format!("command {name}"));
        let info = to_json(&wire.run(&format!("COMMAND INFO {name}")));
        facts.add(format!("command {name} keys {} {} {}", info[0][3], info[0][4], info[0][5]));
        for category in info[0][6].as_array().into_iter().flatten() {
            facts.add(format!("command {name} category {category}"));
        }
        for token in tokens(&to_json(&wire.run(&format!("COMMAND DOCS {name}")))[&name]) {
            facts.add(format!("command {name} option {token}"));
        }
    }
}

fn lock_commands(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    #[rustfmt::skip]
    facts.run(&mut wire, &[
        "LOCK.ACQUIRE a ann TTL 600000 WAIT 10 PRIORITY high META note", "LOCK.ACQUIRE a bob", "LOCK.ACQUIRE a bob WAIT 300",
        "LOCK.PRIORITY b bob critical KEEPALIVE", "LOCK.EXTEND a ann 600000", "LOCK.EXTEND a bob 1", "LOCK.REFRESH a ann 600000",
        "LOCK.GUARD a 1 SET x y", "LOCK.TRANSFER a bob cat", "LOCK.TRANSFER a ann cat TTL 600000", "LOCK.RELEASE a ann",
        "LOCK.RELEASE a cat FENCE 1", "LOCK.RELEASE a cat", "LOCK.RELEASE none cat", "LOCK.RELEASE b bob",
        "LOCK.ACQUIREALL 2 a b ann TTL 600000", "LOCK.ACQUIREALL 2 b c bob", "LOCK.RELEASEALL 2 a b ann",
        "SET lock:1 x NX PX 600000", "SET lock:1 y NX EX 600", "SETNX lock:1 z", "LOCK.FORCE lock:1", "LOCK.FORCE none",
        "SET data x", "LOCK.ACQUIRE data ann", "RPUSH list x", "LOCK.ACQUIRE list ann", "LOCK.ACQUIRE a ann NOPE",
        "LOCK.ACQUIRE lockgate:x ann", "LOCK.CANCEL a nobody", "LOCK.PROMOTE a nobody high", "LOCK.POSITION a nobody",
        "LOCK.CONFIG SET max_wait 9m", "LOCK.CONFIG SETALL max_wait 10m", "LOCK.CONFIG SET workers 3", "LOCK.SLOWLOG RESET",
        "LOCK.HELP", "PUBLISH lockgate:events x", "LOCK.ACQUIRE short ann TTL 500",
    ]);
    let fence = wire.run("LOCK.ACQUIRE guarded ann").int();
    facts.add_reply("LOCK.GUARD guarded <fence> SET x y", &wire.run(&format!("LOCK.GUARD guarded {fence} SET x y")));
    facts.run(&mut wire, &["LOCK.RELEASE guarded ann", "LOCK.ACQUIRE bound ann TTL 600000 EPHEMERAL"]);
    node.wire().run("LOCK.FORCE bound");
    facts.add(format!("push {:?}", wire.reply()));
}

/// Breaks a deadlock, and leaves the lock `held` with two waiters.
fn contention(facts: &mut Facts, node: &Lockgate, server: &RedisServer) -> Vec<Wire> {
    let [mut ann, mut bob, mut cat, mut dan] = [(); 4].map(|()| node.wire3());
    ann.run("LOCK.ACQUIRE held ann TTL 600000 META note");
    bob.run("LOCK.ACQUIRE other bob TTL 600000");
    bob.ask_line("LOCK.ACQUIRE held bob WAIT 600000 PRIORITY high META note");
    await_waiters(node, "held", 1);
    facts.run(&mut ann, &["LOCK.ACQUIRE other ann WAIT 600000 PRIORITY low"]);
    dan.ask_line("LOCK.ACQUIRE held dan WAIT 600000");
    await_waiters(node, "held", 2);
    facts.run(&mut ann, &["LOCK.ACQUIRE held eve WAIT 600000", "LOCK.CANCEL held dan"]);
    facts.add_reply("a cancelled call", &dan.reply());
    cat.ask_line("LOCK.ACQUIRE held cat WAIT 600000");
    await_waiters(node, "held", 2);
    facts.run(&mut ann, &["LOCK.PROMOTE held cat critical", "LOCK.POSITION held ann", "LOCK.POSITION held bob"]);
    assert_eq!(server.side_wire().run("SET lock:direct x PX 600000").text(), "OK");
    vec![bob, cat]
}

fn inspection(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    await_health(node);
    eventually("the node has heard itself", || matches!(wire.run("LOCK.CLEANUP"), Reply::Int(_)).then_some(()));
    #[rustfmt::skip]
    let lines = [
        "LOCK.INFO held", "LOCK.INFO none", "LOCK.INFO lock:direct", "LOCK.QUEUE held COUNT 5", "LOCK.STATS", "LOCK.GRAPH",
        "LOCK.LIST 0 MATCH h* COUNT 1000 OWNER ann", "LOCK.SLOWLOG GET 5", "LOCK.DEADLOCKS COUNT 5", "LOCK.NODES", "LOCK.HEALTH",
        "LOCK.CONFIG GET *", "SENTINEL get-master-addr-by-name mymaster", "SENTINEL master mymaster", "CLUSTER SLOTS",
    ];
    facts.run(&mut wire, &lines);
    // Programs that speak RESP2 may read the fields of a lock by position.
    for (at, name) in node.wire().run("LOCK.INFO held").items().iter().enumerate().step_by(2) {
        facts.add(format!("reply LOCK.INFO in RESP2 [{at}] = {}", name.text()));
    }
    for (name, _) in node.wire().run("INFO lockgate").text().lines().filter_map(|line| line.split_once(':')) {
        facts.add(format!("info {name}"));
    }
}

fn await_health(node: &Lockgate) {
    eventually("the upstream has been checked", || {
        let health = node.wire().run("LOCK.HEALTH");
        let is_known = |name: &&str| health.maybe_field(name).is_some_and(|value| value != Reply::Nil);
        ["server", "round_trip_ms", "slow_commands"].iter().all(is_known).then_some(())
    });
}

fn routes(facts: &mut Facts, node: &Lockgate) {
    let admin = Admin::of(node);
    node.wire().run("LOCK.ACQUIRE forced ann TTL 600000");
    #[rustfmt::skip]
    let requests = [
        "GET /", "GET /healthz", "GET /readyz", "GET /metrics", "GET /api/health", "GET /api/health/detailed", "GET /api/stats",
        "GET /api/locks?cursor=0&match=h*&owner=ann&count=1000&db=0", "GET /api/locks/held", "GET /api/locks/-?key=held",
        "DELETE /api/locks/forced", "DELETE /api/locks/none", "POST /api/locks/held/promote?owner=cat&level=high",
        "GET /api/queue-status?show=5", "GET /api/latency", "GET /api/graph", "GET /api/deadlocks", "GET /api/cluster/status",
        "GET /api/cluster/nodes", "POST /api/cluster/leader/election", "POST /api/connections/warmup",
        "POST /api/benchmark?duration=10ms", "POST /api/cleanup", "GET /api/pool-stats", "GET /nowhere", "PUT /api/stats",
        "LOCK /api/terraform/state?wait=1s&ttl=10m", "UNLOCK /api/terraform/state", "POST /api/terraform/state",
        "DELETE /api/terraform/state", "LOCK /api/terraform/held",
    ];
    for request in requests {
        facts.request(node, request, &[], if request.contains("terraform") { r#"{"ID":"run"}"# } else { "" });
    }
    let mut status = String::new();
    std::io::BufRead::read_line(&mut admin.open("GET", "/api/events", &[], ""), &mut status).unwrap();
    facts.add(format!("route GET /api/events -> {}", status.trim()));
}

fn metrics(facts: &mut Facts, source: &str, node: &Lockgate) {
    let accept = [("accept", "application/openmetrics-text")];
    for (format, headers) in [("text", &[][..]), ("openmetrics", &accept)] {
        for line in Admin::of(node).ask_with("GET", "/metrics", headers, "").body.lines() {
            if let Some(kind) = line.strip_prefix("# TYPE ") {
                facts.add(format!("{source} {format} type {kind}"));
            } else if !line.starts_with('#') {
                let series = line.rsplit_once(' ').unwrap().0;
                let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
                facts.add(format!("{source} {name}"));
                for (label, value) in labels.split(',').filter_map(|pair| pair.split_once('=')) {
                    // Addresses differ between runs, and the released bound of the last bucket was a mistake for +Inf.
                    let is_stable = label != "upstream" && !value.contains("e308") && !value.contains("Inf");
                    facts.add(format!("{source} {name} {label}={}", if is_stable { value } else { "*" }));
                }
            }
        }
    }
}

fn quorum_metrics(facts: &mut Facts, build: &Build) {
    let masters = [(); 3].map(|()| RedisServer::start());
    let node = build
        .serve(&format!("redis-quorum://{}", masters.each_ref().map(|master| master.addr().to_string()).join(",")), "");
    eventually("every master has been checked", || {
        let page = Admin::of(&node).ask("GET", "/metrics").body;
        let count = |name: &str| page.matches(&format!("\nlockgate_upstream_{name}{{")).count();
        ["memory_used_bytes", "round_trip_seconds", "slow_commands"].iter().all(|name| count(name) == 3).then_some(())
    });
    let mut all = Facts::default();
    metrics(&mut all, "metric of a quorum", &node);
    facts.0.extend(all.0.into_iter().filter(|fact| fact.contains("upstream=")));
}

fn command_line(facts: &mut Facts, build: &Build, node: &Lockgate, server: &RedisServer) {
    #[rustfmt::skip]
    let lines = [
        "--version", "--no-such-flag", "config check", "config check --upstream nonsense://", "completions bash",
        "ping --connect NODE --timeout 20s", "ping --connect NOBODY", "exec free --connect NODE -- true",
        "exec free --connect NODE -- false", "exec free --connect NODE -- printenv LOCKGATE_FENCE LOCKGATE_KEY",
        "exec held --connect NODE --wait 0s -- true", "exec free --connect NOBODY -- true", "audit verify no-such-file",
        "check --json --upstream SERVER", "check --upstream NOBODY", "top --json --connect NODE",
        "locks export --match held --upstream SERVER", "locks list --json --owner bob --upstream SERVER",
        "locks force lock:direct --upstream SERVER", "learn --json --duration 10ms --connect SERVER",
        "bench --json --duration 100ms --connections 2 --connect NODE",
    ];
    facts.execute(build, node, server, &lines);
}

fn subscribe(node: &Lockgate) -> Wire {
    let mut subscriber = node.wire();
    subscriber.run("SUBSCRIBE lockgate:events");
    eventually("events are published", || {
        node.wire().run("LOCK.ACQUIRE probe ann");
        subscriber.try_frame(std::time::Duration::from_millis(100)).ok()
    });
    subscriber
}

/// Reads events up to one of the kind `last`.
fn events(facts: &mut Facts, subscriber: &mut Wire, last: &str) {
    loop {
        let event = subscriber.reply().items()[2].text();
        // Whether events are dropped depends on the speed of the machine.
        if !event.contains(r#""event":"dropped""#) {
            facts.add_json_lines("event", &event);
        }
        if event.contains(&format!(r#""event":"{last}""#)) {
            return;
        }
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn every_command_field_setting_flag_route_metric_and_event_still_exists() {
    // A fact that only one of two runs shows depends on timing, and is no promise.
    let released = &collect(&Build::released()) & &collect(&Build::released());
    let today = collect(&Build::today());
    let missing = Vec::from_iter(released.difference(&today).map(String::as_str).filter(|fact| !is_changed_fact(fact)));
    assert!(missing.is_empty(), "the released commit had these, and today's build does not:\n{}", missing.join("\n"));
}
