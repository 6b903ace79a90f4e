//! Every `LOCK.*` command and HTTP route, as a user who must be refused: with upstream users and with Lockgate's own, on a plain server and on
//! each managed profile.

use std::collections::BTreeSet;

use lockgate_testkit::{Admin, Lockgate, ManagedService, Profile, RedisServer, Reply, Wire, eventually};

/// A user who may do next to nothing, and one who may do all that is not administration, but only on its own keys.
const REFUSED_USERS: [(&str, &str); 2] =
    [("guest", "~t:* +get"), ("team", "~t:* ~lockgate:* &* +@all -@admin -@dangerous")];
/// It has every key, but no administrative command.
const APPLICATION: (&str, &str) = ("app", "~* &* +@all -@admin");
const ADMINISTRATOR: (&str, &str) = ("admin", "~* &* +@all");

/// `FENCE` stands for the holder's.
const KEY_COMMANDS: [&str; 20] = [
    "LOCK.ACQUIRE pay:2 me",
    "LOCK.PRIORITY pay:2 me high",
    "LOCK.ACQUIREALL 1 pay:2 me",
    "LOCK.ACQUIREANY 1 pay:2 me",
    "LOCK.ACQUIRE pay:2 me SUPERSEDE 1",
    "LOCK.RELEASE pay:1 holder",
    "LOCK.RELEASEALL 1 pay:1 holder",
    "LOCK.EXTEND pay:1 holder 1",
    "LOCK.REFRESH pay:1 holder 1",
    "LOCK.GUARD pay:1 FENCE GET pay:1",
    "LOCK.TRANSFER pay:1 holder me",
    "LOCK.CANCEL pay:1 waiter",
    "LOCK.PROMOTE pay:1 waiter low",
    "LOCK.POSITION pay:1 waiter",
    "LOCK.INFO pay:1",
    "LOCK.HOLDERS pay:1",
    "LOCK.OBSERVE pay:1 0 WAIT 1",
    "LOCK.ACQUIRE pay:1 me WAIT 1 ASYNC",
    "LOCK.QUEUE pay:1",
    "LOCK.HISTORY pay:1",
];
const STATUS_COMMANDS: [&str; 4] = ["LOCK.STATS", "LOCK.HEALTH", "LOCK.NODES", "LOCK.FREEZES"];
const ADMIN_COMMANDS: [&str; 15] = [
    "LOCK.GRAPH",
    "LOCK.DEADLOCKS",
    "LOCK.SLOWLOG GET",
    "LOCK.SLOWLOG LEN",
    "LOCK.SLOWLOG RESET",
    "LOCK.CLEANUP",
    "LOCK.CONFIG GET *",
    "LOCK.CONFIG SET max_wait 1s",
    "LOCK.CONFIG SETALL mode off",
    "LOCK.FREEZE * x",
    "LOCK.THAW frozen:*",
    "LOCK.FORGET pay:*",
    "LOCK.ENDGUARD",
    "LOCK.FORCE pay:1",
    "LOCK.IMPORT pay:2 me TTL 1000",
];
/// These may answer, without anything about other users' locks.
const OPEN_COMMANDS: [&str; 4] = ["LOCK.PROFILE", "LOCK.HELP", "LOCK.POLL", "LOCK.LIST 0 COUNT 1000"];

fn login(node: &Lockgate, user: &str) -> Wire {
    let mut wire = node.wire();
    assert_eq!(wire.run(&format!("AUTH {user} {user}")).text(), "OK");
    wire
}

fn is_denial(reply: &Reply) -> bool {
    let says =
        |text: &str| ["NOPERM", "no permissions", "can't run this command"].iter().any(|part| text.contains(part));
    matches!(reply, Reply::Error(text) if says(text))
}

fn snapshot(admin: &mut Wire) -> Vec<Reply> {
    let info = admin.run("LOCK.INFO pay:1");
    let queue = admin.run("LOCK.QUEUE pay:1");
    let mut state = vec![info.field("owner"), info.field("fence"), Reply::Int(info.field("ttl").int() / 1_000_000)];
    state.extend(queue.items().iter().flat_map(|waiter| [waiter.field("owner"), waiter.field("priority")]));
    state.extend(admin.run("LOCK.FREEZES").items().iter().map(|freeze| freeze.field("match")));
    state.extend([admin.run("EXISTS pay:2"), admin.run("LOCK.CONFIG GET mode max_wait")]);
    state
}

fn assert_commands_are_refused(node: &Lockgate, context: &str) {
    let mut admin = login(node, "admin");
    let mut waiter = login(node, "admin");
    let fence = admin.run("LOCK.ACQUIRE pay:1 holder TTL 1900000").int();
    waiter.ask_line("LOCK.ACQUIRE pay:1 waiter WAIT 600000");
    eventually("the waiter is queued", || (admin.run("LOCK.POSITION pay:1 waiter") == Reply::Int(1)).then_some(()));
    assert_eq!(admin.run("LOCK.FREEZE frozen:* incident").text(), "OK", "{context}");
    let before = snapshot(&mut admin);
    for (user, _) in REFUSED_USERS {
        let mut wire = login(node, user);
        for line in KEY_COMMANDS.iter().chain(&STATUS_COMMANDS).chain(&ADMIN_COMMANDS) {
            let reply = wire.run(&line.replace("FENCE", &fence.to_string()));
            assert!(is_denial(&reply), "{context}: {user}: {line}: {reply:?}");
        }
        for line in OPEN_COMMANDS {
            let reply = wire.call(&line.split(' ').collect::<Vec<_>>());
            assert!(!String::from_utf8_lossy(&reply).contains("pay:1"), "{context}: {user}: {line}");
        }
    }
    let mut application = login(node, APPLICATION.0);
    for line in ADMIN_COMMANDS {
        let reply = application.run(line);
        assert!(is_denial(&reply), "{context}: app: {line}: {reply:?}");
    }
    assert_eq!(snapshot(&mut admin), before, "{context}");
    for line in STATUS_COMMANDS.iter().chain(&ADMIN_COMMANDS) {
        let reply = admin.run(line);
        assert!(!matches!(reply, Reply::Error(_)), "{context}: admin: {line}: {reply:?}");
    }
}

/// The routes are those of the API's description, which another test compares with the server's.
fn assert_routes_are_refused(node: &Lockgate, context: &str) {
    let description: serde_json::Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let admin = Admin(([127, 0, 0, 1], Admin::of(node).0.port()).into());
    let mut refused = 0;
    for (path, methods) in description["paths"].as_object().unwrap() {
        let is_open = ["/healthz", "/readyz"].contains(&&**path);
        let is_page = path == "/";
        let path = path.replace("{key}", "pay:1").replace("{name}", "prod");
        let described = methods.as_object().unwrap().keys().map(|method| method.to_uppercase());
        for method in described
            .chain(["LOCK", "UNLOCK"].map(String::from))
            .filter(|method| !(is_open || (is_page && method == "GET")))
        {
            let mut tokens = vec!["", "Bearer wrong", "Basic Z3Vlc3Q6d3Jvbmc="];
            tokens.extend((!path.starts_with("/api/terraform-state/")).then_some("Bearer for-terraform-only"));
            for token in tokens {
                let status = admin.ask_with(&method, &path, &[("authorization", token)], "").status;
                assert_eq!(status, 401, "{context}: {method} {path} with '{token}'");
                refused += 1;
            }
        }
    }
    assert!(refused > 80, "{refused}");
    assert_eq!(admin.ask_with("GET", "/api/stats", &[("authorization", "Bearer for-administrators")], "").status, 200);
}

fn with_each_kind_of_users(name: &str, url: &str, server: &RedisServer, check: fn(&Lockgate, &str)) {
    let users = || REFUSED_USERS.into_iter().chain([APPLICATION, ADMINISTRATOR]);
    for (user, rules) in users() {
        assert_eq!(server.side_wire().run(&format!("ACL SETUSER {user} on >{user} {rules}")).text(), "OK");
    }
    let own_users: Vec<String> = users().map(|(user, rules)| format!("user {user} on >{user} {rules}")).collect();
    let state_dir = tempfile::tempdir().unwrap();
    for (kind, acl) in [("upstream users", String::new()), ("own users", format!("acl.users = {own_users:?}"))] {
        let config = format!(
            "admin_token = 'for-administrators'\nterraform.token = 'for-terraform-only'\nterraform.state_dir = {:?}\n{acl}",
            state_dir.path()
        );
        // On the loopback interface, health and the metrics need no token.
        let node = Lockgate::serve(&["--upstream", url, "--admin", "0.0.0.0:0"], Some(&config));
        check(&node, &format!("{name}, {kind}"));
        drop(node);
        server.side_wire().run("FLUSHALL");
    }
}

#[test]
fn the_table_has_every_lock_command() {
    let lines = KEY_COMMANDS.iter().chain(&STATUS_COMMANDS).chain(&ADMIN_COMMANDS).chain(&OPEN_COMMANDS);
    let tested: BTreeSet<String> = lines.map(|line| line.split(' ').next().unwrap().to_lowercase()).collect();
    assert_eq!(tested, lockgate_resp::commands::LOCK_COMMANDS.iter().map(|spec| spec.name.to_owned()).collect());
}

#[test]
fn users_without_the_permission_are_refused_on_a_plain_server() {
    let server = RedisServer::start();
    with_each_kind_of_users("Redis", &server.url(), &server, assert_commands_are_refused);
}

/// A route checks its token without the upstream.
#[test]
fn routes_refuse_every_token_but_their_own() {
    let server = RedisServer::start();
    with_each_kind_of_users("Redis", &server.url(), &server, assert_routes_are_refused);
}

#[test]
fn users_without_the_permission_are_refused_on_a_server_with_renamed_commands() {
    let renamed = ["CONFIG", "SLOWLOG"].map(|name| ["--rename-command", name, ""]);
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, renamed.as_flattened());
    with_each_kind_of_users("Redis without CONFIG and SLOWLOG", &server.url(), &server, assert_commands_are_refused);
}

#[test]
fn users_without_the_permission_are_refused_on_each_managed_profile() {
    // Side by side, because `LOCK.CLEANUP` on a new node waits for `nodes.timeout`.
    std::thread::scope(|scope| {
        for profile in Profile::imitated() {
            scope.spawn(move || {
                let service = ManagedService::start(profile);
                let server = service.server().unwrap();
                with_each_kind_of_users(profile.name, &service.url(), server, assert_commands_are_refused);
            });
        }
    });
}
