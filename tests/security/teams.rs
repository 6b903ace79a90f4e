//! A user reaches only its own keys, on the Redis port and on the admin port.

use std::io::BufRead;
use std::process::{Child, Command, Stdio};

use base64::Engine;
use lockgate_resp::commands::LOCK_COMMANDS;
use lockgate_resp::commands::lock_spec::{ArgumentDoc, ArgumentKind};
use lockgate_testkit::admin::HttpResponse;
use lockgate_testkit::deployment::await_discovery;
use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, Wire, eventually};
use serde_json::{Value, json};

/// Each has its name as its password, and the node's own keys, which a Redis user needs for its lock scripts.
const USERS: [(&str, &str); 5] = [
    ("root", "~* &* +@all"),
    ("orders", "~orders:* ~lockgate:* &* +@all"),
    ("auditor", "%R~* ~orders:* ~lockgate:* &* +@all"),
    ("monitor", "+slowlog +info +@connection"),
    ("app", "~orders:* ~lockgate:* &* +@all -@admin -@dangerous -select"),
];
const TOKEN: (&str, &str) = ("authorization", "Bearer for-administrators");

struct Teams {
    nodes: [Lockgate; 2],
    admin: Admin,
    server: RedisServer,
}

impl Teams {
    fn start(has_own_users: bool) -> Teams {
        let server = RedisServer::start();
        let mut users: Vec<String> = USERS.map(|(name, rules)| format!("user {name} on >{name} {rules}")).into();
        users.push("user open on nopass ~* &* +@all".to_owned());
        let mut config = "admin_token = 'for-administrators'\nadmin_benchmark = true\n".to_owned();
        if has_own_users {
            config += &format!("acl.users = {users:?}\n");
        } else {
            users.iter().for_each(|user| assert_eq!(server.wire().run(&format!("ACL SET{user}")).text(), "OK"));
        }
        let nodes =
            [(); 2].map(|()| Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config)));
        let teams = Teams { admin: Admin::of(&nodes[0]), nodes, server };
        for node in [0, 1] {
            let mut root = teams.login(node, "root");
            eventually("the nodes have met", || (root.run("LOCK.NODES").items().len() == 2).then_some(()));
        }
        teams
    }

    fn login(&self, node: usize, user: &str) -> Wire {
        let mut wire = self.nodes[node].wire();
        assert_eq!(wire.run(&format!("AUTH {user} {user}")).text(), "OK");
        wire
    }

    fn ask(&self, user: &str, method: &str, path: &str) -> HttpResponse {
        self.admin.ask_with(method, path, &[("authorization", &basic(user, user))], "")
    }

    fn enqueue(&self, node: usize, key: &str, owner: &str) -> Wire {
        let mut wire = self.login(node, "root");
        wire.ask_line(&format!("LOCK.ACQUIRE {key} {owner} WAIT 600000"));
        let mut root = self.login(0, "root");
        eventually("it waits", || (root.run(&format!("LOCK.POSITION {key} {owner}")) == Reply::Int(1)).then_some(()));
        wire
    }

    /// Gives `team` something of everything on `node`, with `mark` in each value. Returns the connections that wait.
    fn populate(&self, node: usize, team: &str, mark: &str) -> [Wire; 2] {
        let mut root = self.login(node, "root");
        for number in 1..=4 {
            assert!(
                root.run(&format!("LOCK.ACQUIRE {team}:{number} {mark}-{number} TTL 600000 META {mark}")).int() > 0
            );
        }
        root.run(&format!("SET {team}:lock {mark}-0123456789abcdef NX PX 600000"));
        assert_eq!(root.run(&format!("LOCK.ACQUIRE {team}:1 {mark}-slow WAIT 20")), Reply::Nil);
        let waiters = [(1, format!("{mark}-waiter")), (2, format!("{mark}-3"))];
        let waiters = waiters.map(|(number, owner)| self.enqueue(node, &format!("{team}:{number}"), &owner));
        assert!(root.run(&format!("LOCK.ACQUIRE {team}:3 {mark}-2 WAIT 600000 PRIORITY low")).is_error("DEADLOCK"));
        assert_eq!(root.run(&format!("LOCK.FREEZE {team}:frozen:* {mark}")).text(), "OK");
        waiters
    }

    fn describe_billing(&self) -> Vec<Reply> {
        let mut root = self.login(0, "root");
        let mut state =
            vec![root.run("LOCK.INFO billing:1").field("fence"), root.run("LOCK.INFO billing:9").field("frozen_by")];
        state.extend(root.run("LOCK.QUEUE billing:1").items().iter().map(|waiter| waiter.field("priority")));
        state.push(root.run("LOCK.INFO billing:frozen:1").field("frozen_reason"));
        state.extend([0, 1].map(|node| {
            let entries = self.login(node, "root").run("LOCK.SLOWLOG GET -1");
            Reply::Int(entries.items().iter().any(|entry| entry.field("owner").text() == "secret-slow").into())
        }));
        state
    }
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}")))
}

/// Each way to spell `arguments`, of which only the optional keywords without a value are tried.
fn spell(arguments: &[ArgumentDoc], subject: &str) -> Vec<String> {
    let spell_one = |argument: &ArgumentDoc| -> Vec<String> {
        let values = match argument.kind {
            ArgumentKind::Token => vec![String::new()],
            _ if argument.is_optional => Vec::new(),
            ArgumentKind::Key | ArgumentKind::Pattern => vec![subject.to_owned()],
            ArgumentKind::Integer => vec![if argument.display_text == "cursor" { "0" } else { "1" }.to_owned()],
            ArgumentKind::String => vec!["x".to_owned()],
            ArgumentKind::OneOf(choices) => {
                choices.iter().flat_map(|one| spell(std::slice::from_ref(one), subject)).collect()
            }
            ArgumentKind::Block(parts) => spell(parts, subject),
        };
        let spelled = values.iter().map(|value| format!("{} {value}", argument.keyword.unwrap_or_default()));
        spelled.chain(argument.is_optional.then(String::new)).collect()
    };
    arguments.iter().map(spell_one).fold(vec![String::new()], |starts, ends| {
        starts.iter().flat_map(|start| ends.iter().map(move |end| format!("{start} {end}"))).collect()
    })
}

#[track_caller]
fn assert_no_leak(request: &str, answer: &str) {
    let has_name = answer.contains("billing") && !request.contains("billing");
    assert!(!has_name && !answer.contains("secret-") && !answer.contains("\"secret\""), "{request}: {answer}");
}

fn walk_commands(teams: &Teams, user: &str) {
    for node in [0, 1] {
        let mut wire = teams.login(node, user);
        // On a new node, `LOCK.CLEANUP` waits for `nodes.timeout`. The walk of the routes has it.
        for spec in LOCK_COMMANDS.iter().filter(|spec| spec.name != "lock.cleanup") {
            let subjects = ["billing:1", "billing:frozen:*", "*"];
            for arguments in subjects.iter().flat_map(|subject| spell(spec.arguments, subject)) {
                let line = format!("{} {arguments}", spec.name);
                let reply = wire.call(&line.split_whitespace().collect::<Vec<_>>());
                assert_no_leak(&format!("{user}: {line}"), &String::from_utf8_lossy(&reply).replace("\r\n", "\""));
            }
        }
    }
}

/// The routes are those of the API's description, which another test compares with the server's.
fn walk_routes(teams: &Teams, user: &str) {
    let description: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    // The metrics are open on the loopback, and the stream has a test of its own.
    let is_walked = |path: &str| !["/metrics", "/api/events"].contains(&path);
    for (path, methods) in description["paths"].as_object().unwrap().iter().filter(|(path, _)| is_walked(path)) {
        let path = path.replace("{key}", "billing:1").replace("{name}", "prod");
        for method in methods.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let queries: &[&str] = match (&*method, &*path) {
                ("GET", _) => &["", "?show=20&scan=false", "?match=*&owner=secret-1"],
                (_, "/api/freezes") => &["?match=*&reason=x", "?match=billing:frozen:*&reason=x"],
                ("DELETE", _) => &[""],
                _ => &["?owner=secret-waiter&level=low&duration=1ms"],
            };
            for target in queries.iter().map(|query| format!("{path}{query}")) {
                let credential = basic(user, user);
                let body = if method == "POST" { r#"{"ID":"x"}"# } else { "" };
                let answer = teams.admin.ask_with(&method, &target, &[("authorization", &credential)], body);
                assert_no_leak(&format!("{user}: {method} {target}"), &answer.body);
                assert!(
                    !path.contains("billing") || answer.status == 403,
                    "{user}: {method} {target}: {}",
                    answer.body
                );
            }
        }
    }
}

fn walk_everything(has_own_users: bool) {
    let teams = Teams::start(has_own_users);
    let _waiters = [teams.populate(1, "billing", "secret"), teams.populate(1, "orders", "own")];
    let before = teams.describe_billing();
    let shown =
        ["/api/locks", "/api/history", "/api/profile", "/api/queue-status?show=9", "/api/graph", "/api/deadlocks"];
    for path in shown.into_iter().chain(["/api/freezes"]) {
        let own = teams.ask("orders", "GET", path);
        assert!(own.status == 200 && own.body.contains("orders:"), "{path}: {}", own.body);
        assert!(teams.ask("root", "GET", path).body.contains("billing:"), "{path}");
    }
    let slow = teams.login(1, "orders").run("LOCK.SLOWLOG GET -1");
    assert!(slow.items().iter().any(|entry| entry.field("owner").text() == "own-slow"), "{slow:?}");
    assert_eq!(teams.login(1, "monitor").run("LOCK.SLOWLOG LEN"), Reply::Int(0));
    for user in ["orders", "monitor", "app"] {
        walk_commands(&teams, user);
        walk_routes(&teams, user);
    }
    assert_eq!(teams.describe_billing(), before);
}

#[test]
fn no_command_and_no_route_shows_a_lockgate_user_another_teams_locks() {
    walk_everything(true);
}

#[test]
fn no_command_and_no_route_shows_a_redis_user_another_teams_locks() {
    walk_everything(false);
}

#[test]
fn a_deadlock_names_its_locks_only_to_a_victim_who_may_read_them_all() {
    // The calls of a Lockgate user without scripts are pipelined.
    for (has_own_users, rules) in [(true, "+@all"), (true, "-@scripting"), (false, "+@all")] {
        let teams = Teams::start(has_own_users);
        assert_eq!(teams.login(0, "root").run(&format!("ACL SETUSER orders {rules}")).text(), "OK");
        for (other, is_shown) in [("billing:1", false), ("orders:other", true)] {
            let own = format!("orders:{is_shown}");
            let mut subscriber = teams.login(0, "root");
            subscriber.run(&format!("SUBSCRIBE lockgate:events:0:{own}"));
            let mut victim = teams.login(0, "orders");
            teams.login(0, "root").run(&format!("LOCK.ACQUIRE {other} ann-{is_shown} TTL 600000")).int();
            victim.run(&format!("LOCK.ACQUIRE {own} bob-{is_shown} TTL 600000")).int();
            let _waiter = teams.enqueue(1, other, &format!("bob-{is_shown}"));
            let error = victim.run(&format!("LOCK.ACQUIRE {own} ann-{is_shown} WAIT 600000 PRIORITY low"));
            assert!(error.is_error("DEADLOCK"), "{error:?}");
            assert_eq!(format!("{error:?}").contains(other), is_shown, "{error:?}");
            let mut events = std::iter::repeat_with(|| subscriber.reply().items()[2].text());
            let event = events.find(|event| event.contains("deadlock")).unwrap();
            assert!(!event.contains(other), "{event}");
        }
    }
}

#[test]
fn a_slow_upstream_does_not_excuse_the_check_of_a_password() {
    let teams = Teams::start(false);
    assert_eq!(teams.ask("orders", "GET", "/api/locks").status, 200);
    let mut direct = teams.server.wire();
    direct.run("ACL SETUSER orders resetpass >new");
    direct.run("CLIENT PAUSE 1200");
    let status = teams.ask("orders", "GET", "/api/locks").status;
    assert!([401, 503].contains(&status), "{status}");
}

#[test]
fn a_default_user_with_key_restrictions_does_not_open_the_admin_port() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let admin = Admin::of(&node);
    assert_eq!(admin.ask("GET", "/api/graph").status, 200);
    server.wire().run("ACL SETUSER default resetkeys ~public:* ~lockgate:*");
    eventually("a credential is needed", || (admin.ask("GET", "/api/graph").status == 401).then_some(()));
    server.wire().run("CLIENT PAUSE 2500");
    assert_eq!(admin.ask("GET", "/api/graph").status, 401, "a slow upstream does not open it either");
}

#[test]
fn a_user_freezes_and_thaws_only_what_it_may_write() {
    for teams in [true, false].map(Teams::start) {
        teams.login(0, "root").run("LOCK.ACQUIRE orders:1 ann TTL 600000");
        for mut wire in ["orders", "auditor"].map(|user| teams.login(0, user)) {
            for pattern in ["*", "orders*", "order?:*", "[ob]rders:*", "*:1", "billing:1"] {
                for line in [
                    format!("LOCK.FREEZE {pattern} x"),
                    format!("LOCK.THAW {pattern}"),
                    format!("LOCK.FORGET {pattern}"),
                ] {
                    assert!(wire.run(&line).is_error("NOPERM"), "{line}");
                }
            }
            for pattern in ["orders:*", "orders:1", "orders:[a-z]?:*"] {
                assert_eq!(wire.run(&format!("LOCK.FREEZE {pattern} x")).text(), "OK");
                assert_eq!(wire.run(&format!("LOCK.THAW {pattern}")), Reply::Int(1));
            }
            assert_eq!(wire.run("LOCK.INFO orders:1").field("owner").text(), "ann");
        }
    }
}

#[test]
fn a_request_has_its_users_rights_and_is_recorded_under_its_name() {
    for teams in [true, false].map(Teams::start) {
        teams.login(0, "root").run("LOCK.ACQUIRE orders:1 ann TTL 600000");
        let mut bob = teams.enqueue(1, "orders:1", "bob");
        let may = |user, query: &str, command: &str| {
            let session = teams.ask(user, "GET", &format!("/api/session{query}")).json();
            assert_eq!(session["user"], user);
            session["commands"].as_array().unwrap().contains(&json!(command))
        };
        assert!(may("orders", "?key=orders:1", "LOCK.FORCE") && may("orders", "?match=orders:*", "LOCK.THAW"));
        assert!(!may("auditor", "?key=billing:1", "LOCK.CANCEL") && !may("orders", "?match=*", "LOCK.THAW"));
        assert!(
            may("app", "?key=orders:1", "LOCK.CANCEL")
                && !may("app", "", "LOCK.FORCE")
                && !may("app", "", "LOCK.STATS")
        );
        for (method, path) in [
            ("DELETE", "/api/locks/orders:1"),
            ("GET", "/api/latency"),
            ("GET", "/api/locks?db=1"),
            ("POST", "/api/connections/warmup"),
        ] {
            assert_eq!(teams.ask("app", method, path).status, 403, "{path}");
        }
        assert_eq!(teams.ask("app", "POST", "/api/locks/orders:1/cancel?owner=bob").status, 200);
        assert_eq!(bob.reply(), Reply::Nil);
        assert_eq!(teams.ask("orders", "DELETE", "/api/locks/orders:1").status, 200);
        let history = teams.ask("orders", "GET", "/api/locks/orders:1/history").json();
        assert!(
            history.as_array().unwrap().iter().any(|event| event["event"] == "forced" && event["user"] == "orders")
        );
        assert_eq!(teams.ask("orders", "POST", "/api/freezes?match=orders:*&reason=x&db=1").status, 200);
        assert_eq!(teams.admin.ask_with("GET", "/api/freezes?db=1", &[TOKEN], "").json()[0]["user"], "orders");
        for (user, password) in
            [("orders", "wrong"), ("nobody", "x"), ("open", "any"), ("default", "any"), ("orders", "")]
        {
            let status =
                teams.admin.ask_with("GET", "/api/locks", &[("authorization", &basic(user, password))], "").status;
            assert_eq!(status, 401, "{user}:{password}");
        }
    }
}

#[test]
fn a_users_stream_has_only_its_events_and_ends_with_its_password() {
    for teams in [true, false].map(Teams::start) {
        let credential = basic("orders", "orders");
        let mut lines =
            teams.admin.open("GET", "/api/events", &[("authorization", &credential)], "").lines().map(Result::unwrap);
        assert!(lines.next().unwrap().contains("200"));
        let _waiters = teams.populate(0, "billing", "secret");
        let mut root = teams.login(0, "root");
        root.run("LOCK.ACQUIRE orders:1 ann");
        lines.by_ref().take_while(|line| !line.contains("orders:1")).for_each(|line| assert_no_leak("events", &line));
        assert_eq!(root.run("ACL SETUSER orders resetpass >other").text(), "OK");
        assert_eq!(teams.ask("orders", "GET", "/api/locks").status, 401);
        root.run("LOCK.ACQUIRE orders:2 ann");
        assert!(lines.take(100).any(|line| line == "0"), "the last chunk");
    }
}

#[test]
fn a_wait_for_any_lock_is_one_waiter_on_the_page_of_each_node() {
    let teams = Teams::start(true);
    let mut root = teams.login(0, "root");
    root.run("LOCK.ACQUIREALL 3 orders:1 orders:2 orders:3 ann TTL 600000");
    let _waiters = [0, 1].map(|node| {
        let mut waiter = teams.login(node, "orders");
        waiter.ask_line(&format!("LOCK.ACQUIREANY 3 orders:1 orders:2 orders:3 job-{node} WAIT 600000"));
        waiter
    });
    eventually("both wait", || (root.run("LOCK.QUEUE orders:3").items().len() == 2).then_some(()));
    for user in ["root", "orders"] {
        assert_eq!(teams.ask(user, "GET", "/api/queue-status").json()["queue_depth"], 2, "{user}");
    }
}

#[test]
fn a_waiting_request_ends_with_its_user() {
    for teams in [true, false].map(Teams::start) {
        let mut root = teams.login(0, "root");
        root.run("LOCK.ACQUIRE orders:1 ann TTL 600000").int();
        let credential = basic("orders", "orders");
        let path = "/api/terraform/orders:1?wait=10m";
        let response = teams.admin.open("LOCK", path, &[("authorization", &credential)], r#"{"ID":"bob"}"#);
        eventually("it waits", || (root.run("LOCK.QUEUE orders:1").items().len() == 1).then_some(()));
        assert_eq!(root.run("ACL DELUSER orders"), Reply::Int(1));
        let status = response.lines().next().unwrap().unwrap();
        assert!(status.contains("401"), "{status}");
        eventually("it has left", || root.run("LOCK.QUEUE orders:1").items().is_empty().then_some(()));
        assert_eq!(teams.ask("app", "GET", "/api/history?match=orders:*&since=soon").status, 400);
    }
}

#[test]
fn a_redis_user_stays_signed_in_during_an_outage_and_nobody_else_gets_in() {
    let mut teams = Teams::start(false);
    assert_eq!(teams.ask("orders", "GET", "/api/stats").status, 200);
    teams.server.kill();
    eventually("the outage is known", || (teams.admin.ask("GET", "/api/health").status == 503).then_some(()));
    assert_eq!(teams.ask("orders", "GET", "/api/session").json()["user"], "orders");
    let guess = teams.admin.ask_with("GET", "/api/session", &[("authorization", &basic("orders", "guess"))], "");
    assert_eq!(guess.status, 503, "{}", guess.body);
}

#[test]
fn behind_a_proxy_a_credential_is_needed_whatever_the_host_and_is_enough() {
    let teams = Teams::start(true);
    let orders = basic("orders", "orders");
    for host in ["127.0.0.1:7380", "locks.example"] {
        let status = |method, path, credential| {
            teams.admin.ask_with(method, path, &[("host", host), ("authorization", credential)], r#"{"ID":"x"}"#).status
        };
        for (credential, expected) in
            [("", 401), ("Bearer wrong", 401), ("bearer for-administrators", 200), (&orders, 200)]
        {
            assert_eq!(status("GET", "/api/locks", credential), expected, "{host} {credential}");
            assert_eq!(status("LOCK", "/api/terraform/orders:state", credential), expected, "{host} {credential}");
        }
        assert_eq!([status("GET", "/metrics", ""), status("GET", "/", "")], [200, 200]);
        assert_eq!(status("GET", "/api/health", ""), if host == "locks.example" { 403 } else { 200 });
    }
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_unix_socket_is_not_opened_by_the_admin_port() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let listen = format!("unix://{}/lockgate.sock", folder.path().display());
    let log = folder.path().join("log");
    // `Lockgate` waits for a TCP address.
    let _node = KilledOnDrop(
        Command::new(env!("CARGO_BIN_EXE_lockgate"))
            .args(["serve", "--listen", &listen, "--upstream", &server.url(), "--admin", "127.0.0.1:0"])
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    let admin = Admin(eventually("the admin server listens", || {
        let log = std::fs::read_to_string(&log).unwrap();
        log.split_once("the admin server is listening address=")?.1.split_once('\n')?.0.parse().ok()
    }));
    for (method, path) in [("GET", "/api/locks"), ("DELETE", "/api/locks/a"), ("GET", "/api/events")] {
        let refusal = admin.ask(method, path);
        assert!(refusal.status == 401 && refusal.body.contains("set admin_token"), "{path}: {}", refusal.body);
    }
    assert_eq!(admin.ask("GET", "/metrics").status, 200);
}

#[test]
fn nodes_stay_peers_through_each_step_of_a_change_of_their_secret() {
    let server = RedisServer::start();
    let steps = ["''", "['', 'old']", "['old', '']", "'old'", "['old', 'new']", "['new', 'old']", "'new'"];
    let start = |secret: &str| Lockgate::for_server_with(&server, &format!("nodes.secret = {secret}"));
    let mut node = start(steps[0]);
    for secret in &steps[1..] {
        let pair = [node, start(secret)];
        await_discovery(&pair);
        let [mut older, newer] = pair;
        assert!(!older.output().contains("not signed") && !newer.output().contains("not signed"), "{secret}");
        older.terminate();
        older.exit();
        node = newer;
    }
    let _stale = start("['old', 'older']");
    node.await_log("not signed with this node's nodes.secret");
}
