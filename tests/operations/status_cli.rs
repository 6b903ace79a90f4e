//! `lockgate status`, and the freezes in `lockgate top`.

use lockgate_testkit::{Admin, Fixture, Lockgate, MultiNodeFixture, RedisServer, eventually};
use serde_json::{Value, json};
use std::process::Command;

fn status(node: &Lockgate, flags: &[&str]) -> (Option<i32>, String) {
    run("status", node, flags)
}

/// Returns the exit code, and standard output followed by standard error, of a run that all nodes have answered in time.
fn run(subcommand: &str, node: &Lockgate, flags: &[&str]) -> (Option<i32>, String) {
    eventually("all nodes answer", || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        let output = command.args([subcommand, "--connect", &node.addr().to_string()]).args(flags).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (!text.contains("did not answer")).then_some((output.status.code(), text))
    })
}

#[test]
fn status_counts_the_locks_waiters_and_deadlocks_of_all_nodes() {
    let nodes = MultiNodeFixture::start(2);
    let mut ann = nodes.client(1);
    ann.run("CLIENT SETNAME shop");
    ann.run(r#"LOCK.ACQUIRE "a\x1b[2J" ann TTL 60000"#);
    ann.acquires("b", "ann");
    nodes.client(1).acquires("c", "bob");
    let _waiters = [nodes.enqueue(1, "b", "bob", ""), nodes.enqueue(0, "b", "cat", "PRIORITY high")];
    assert!(ann.run("LOCK.ACQUIRE c ann WAIT 60000 PRIORITY low").is_error("DEADLOCK"));
    let (code, text) = status(&nodes.nodes[0], &[]);
    assert_eq!(code, Some(0), "{text}");
    let upstream = format!("{} is ok", nodes.server.addr());
    for part in ["node n0", "locks 3   waiting 2   deadlocks 1", &upstream, "\nn1 ", "shop (127.0.0.1:"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    let found: Value = serde_json::from_str(&status(&nodes.nodes[0], &["--json"]).1).unwrap();
    let figures = json!([found["status"], found["locks"], found["waiters"], found["contended"][0]["client_name"]]);
    assert_eq!(figures, json!(["ok", 3, 2, "shop"]), "{found}");
}

#[test]
fn top_scans_only_when_asked_and_names_a_lost_node() {
    let mut nodes = MultiNodeFixture::start(2);
    nodes.client(1).acquires("known", "ann");
    let mut direct = nodes.server.wire();
    direct.run("SET lock:around somebody EX 600");
    let shown = |text: &str| ["known", "lock:around"].map(|key| text.lines().any(|line| line.starts_with(key)));
    let mut monitor = nodes.server.wire();
    monitor.run("MONITOR");
    assert_eq!(shown(&run("top", &nodes.nodes[0], &[]).1), [true, false]);
    assert!(status(&nodes.nodes[0], &[]).1.contains("locks 1 "));
    direct.run("ECHO end");
    let mut lines = std::iter::repeat_with(|| monitor.reply().text()).take_while(|line| !line.contains(r#""ECHO""#));
    assert_eq!(lines.find(|line| line.contains(r#""SCAN""#) && !line.contains("lockgate:")), None);
    assert_eq!(shown(&run("top", &nodes.nodes[0], &["--scan"]).1), [true, true]);
    nodes.nodes[1].kill();
    eventually("top names it", || run("top", &nodes.nodes[0], &[]).1.contains("node n1 was lost").then_some(()));
    assert!(status(&nodes.nodes[0], &[]).1.contains("node n1 was lost"));
}

#[test]
fn during_an_outage_status_fails_and_says_what_is_unknown_and_since_when() {
    let mut fixture = Fixture::new();
    fixture.client().acquires("a", "ann");
    fixture.server.kill();
    let outage = format!("{} is unreachable since 20", fixture.server.addr());
    let (code, text) = eventually("the outage is reported", || {
        Some(status(&fixture.lockgate, &[])).filter(|(_, text)| text.contains(&outage))
    });
    assert!(code == Some(1) && text.contains("locks unknown   waiting unknown"), "{text}");
    fixture.lockgate.kill();
    let (code, text) = status(&fixture.lockgate, &[]);
    assert!(code == Some(1) && text.contains(&fixture.lockgate.addr().to_string()), "{text}");
}

#[test]
fn status_and_top_show_freezes_their_waiters_and_standbys_on_all_nodes() {
    let nodes = MultiNodeFixture::start(2);
    let node = &nodes.nodes[0];
    let mut admin = nodes.client(0);
    admin.acquires("held", "ann");
    admin.acquires("leader", "ann");
    assert_eq!(admin.call(&["LOCK.FREEZE", "*", "move\x1b[2J\nnow"]), b"+OK\r\n");
    assert_eq!(admin.run("LOCK.FREEZE h* newer TTL 600000").text(), "OK");
    let _waiters = [(0, "free", "bob"), (1, "free", "cat"), (1, "held", "dan")]
        .map(|(number, key, owner)| nodes.enqueue(number, key, owner, ""));
    let _standbys = [(0, "free", "eve"), (1, "held", "eve"), (0, "leader", "eve"), (1, "leader", "fay")]
        .map(|(number, key, owner)| nodes.enqueue(number, key, owner, "STANDBY"));
    let freeze = r"* (2 waiting): move\x1b[2J\nnow, by default since 20";
    let (code, text) = status(node, &[]);
    for part in [freeze, "h* (1 waiting): newer", "locks 2   waiting 3   deadlocks 0   standbys 4", "(free, frozen)"] {
        assert!(code == Some(0) && text.contains(part), "{part} in {text}");
    }
    let found: Value = serde_json::from_str(&status(node, &["--json"]).1).unwrap();
    let first = &found["freezes"][0];
    let contended = &found["contended"][0];
    let figures = json!([found["locks"], found["waiters"], first["reason"], first["waiters"], contended["key"]]);
    assert_eq!(figures, json!([2, 3, "move\x1b[2J\nnow", 2, "free"]), "{found}");
    assert_eq!(found["contended"].as_array().unwrap().len(), 2, "standbys are no contention: {found}");

    let (_, table) = run("top", node, &[]);
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert!(row == ["free", "(free,", "frozen)", "3"] && table.contains(freeze), "{table}");
    let rows: Value = serde_json::from_str(run("top", node, &["--json"]).1.lines().next().unwrap()).unwrap();
    assert_eq!(json!([rows[0]["held"], rows[1]["held"], rows[1]["frozen_reason"]]), json!([false, true, "newer"]));
}

#[test]
fn the_waiters_of_more_frozen_keys_than_are_listed_are_counted_everywhere() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    assert_eq!(node.wire().run("LOCK.FREEZE * x").text(), "OK");
    let mut standby = node.wire();
    assert_eq!(standby.run("LOCK.ACQUIRE leader a WAIT 600000 ASYNC STANDBY").int(), 0);
    let mut waiters: Vec<_> = (0..105).map(|_| node.wire()).collect();
    waiters.iter_mut().enumerate().for_each(|(number, waiter)| waiter.send_waiting_acquire(&format!("k{number}"), "a"));
    eventually("all wait", || (node.wire().run("LOCK.STATS").field("queue_depth").int() == 105).then_some(()));
    let text = status(&node, &[]).1;
    assert!(text.contains("locks 0   waiting 105 "), "{text}");
    let admin = Admin::of(&node);
    let queues = admin.get("/api/queue-status");
    assert_eq!((&queues["queue_depth"], &queues["queues"][105]["standbys"]), (&json!(105), &json!(1)));
    assert_eq!(admin.get("/api/cluster/status")["waiters"], 105);
    assert!(admin.ask("GET", "/metrics").body.contains("queue_depth 105\n"));
}

#[test]
fn a_freeze_names_only_the_keys_that_the_user_may_read() {
    let rules = "on >secret ~mine:* ~lockgate:* &* +@all";
    for config in [String::new(), format!("acl.users = ['user default on nopass ~* &* +@all', 'user bob {rules}']")] {
        let fixture = Fixture::with_config(&config);
        fixture.direct_client().run(&format!("ACL SETUSER bob {rules}"));
        assert_eq!(fixture.client().run("LOCK.FREEZE * x").text(), "OK");
        let _waiters = ["mine:1", "theirs:1"].map(|key| {
            let mut waiter = fixture.client();
            waiter.send_waiting_acquire(key, "ann");
            fixture.await_waiters(key, 1);
            waiter
        });
        let mut bob = fixture.client();
        assert_eq!(bob.run("AUTH bob secret").text(), "OK");
        let queues = bob.run("LOCK.FREEZES").items()[0].field("queues");
        assert_eq!(queues.items().iter().map(|queue| queue.field("key").text()).collect::<Vec<_>>(), ["mine:1"]);
    }
}

#[test]
fn status_says_what_the_user_may_not_read() {
    let fixture = Fixture::with_config("acl.users = ['user default on nopass ~* &* +@all -lock.freezes -lock.nodes']");
    let text = status(&fixture.lockgate, &[]).1;
    for part in ["freeze     unknown: NOPERM", "nodes      unknown: NOPERM", "waiting 0+"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    let found: Value = serde_json::from_str(&status(&fixture.lockgate, &["--json"]).1).unwrap();
    assert!(found["freezes"].is_null() && found["errors"].as_array().unwrap().len() == 2, "{found}");
}

const NODE_SUBCOMMANDS: [&str; 9] = [
    "status",
    "top",
    "ping --strict",
    "bench --duration 10ms",
    "locks list",
    "locks force k",
    "locks history k",
    "locks freezes",
    "exec k -- true",
];

#[track_caller]
fn assert_subcommands_say(subcommands: &[&str], url: &str, advice: &str) {
    for line in subcommands {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        let output = command.args(line.split(' ')).env("LOCKGATE_CONNECT", url).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && text.contains(advice), "{line} at {url}: {output:?}");
    }
}

#[test]
fn subcommands_say_what_to_do_about_a_password_or_an_address() {
    let server = RedisServer::start();
    server.wire().run("CONFIG SET requirepass pw");
    let upstream = format!("redis://:pw@{}", server.addr());
    assert_subcommands_say(&NODE_SUBCOMMANDS, &upstream, "this is Redis itself");
    for config in ["", "acl.users = ['user default on >pw ~* &* +@all']"] {
        let node = Lockgate::serve(&["--upstream", &upstream], Some(config));
        let advice =
            format!("needs a password (NOAUTH); give one with --connect redis://[USER]:PASSWORD@{}", node.addr());
        assert_subcommands_say(&NODE_SUBCOMMANDS, &node.addr().to_string(), &advice);
        // Further wrong passwords would be delayed.
        assert_subcommands_say(
            &["status"],
            &format!("redis://:wrong@{}", node.addr()),
            "refused the user or the password",
        );
    }
    let folder = tempfile::tempdir().unwrap();
    let nowhere = format!("unix://{}/s", folder.path().display());
    assert_subcommands_say(&["status", "top", "locks list", "exec k -- true"], &nowhere, "start Lockgate, or name");
}

#[test]
fn in_an_outage_status_names_the_upstream_that_is_to_be_checked() {
    let mut server = RedisServer::start();
    server.wire().run("CONFIG SET requirepass pw");
    let address = server.addr().to_string();
    let start = || Lockgate::serve(&["--upstream", &format!("redis://:pw@{address}")], Some("links.hold = '10ms'"));
    let running = start();
    eventually("the node has reached Redis", || {
        let mut client = running.wire();
        client.ask_line("AUTH pw");
        client.try_frame(lockgate_testkit::TIMEOUT).ok().filter(|frame| frame.starts_with(b"+OK")).map(drop)
    });
    server.kill();
    let started_in_outage = start();
    for (node, login) in [&running, &started_in_outage].into_iter().flat_map(|node| [(node, ""), (node, ":pw@")]) {
        eventually("the outage is explained", || {
            let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
            let output =
                command.args(["status", "--connect", &format!("redis://{login}{}", node.addr())]).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let has_advice = text.contains(&address) || text.contains("--upstream that the node was started with");
            (output.status.code() == Some(1) && has_advice).then_some(())
        });
    }
}

#[test]
fn status_commands_show_only_the_patterns_that_the_user_may_read() {
    const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end";
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let roles = lockgate_testkit::tools::source_dir().join("configs/users.acl");
    let roles_text = std::fs::read_to_string(&roles).unwrap();
    let rules = "lock_keys = [{ match = 'theirs-rule:*' }, { match = 'theirs-shadow:*', mode = 'shadow' }, \
                 { match = 'locks:rule:*' }, { match = '*', fair = true }, { match = '*', data = true }]";
    for users in [format!("acl.file = {roles:?}"), String::new()] {
        let fixture = Fixture::with_config(&format!("{rules}\n{users}"));
        for role in roles_text.lines().filter(|role| users.is_empty() && !role.starts_with("user default")) {
            let rules = role.split(' ').skip(1);
            let command: Vec<&str> = ["ACL", "SETUSER"].into_iter().chain(rules).collect();
            assert_eq!(fixture.direct_client().call(&command), b"+OK\r\n");
        }
        let [mut admin, mut service] = ["admin", "lockservice"].map(|role| {
            let mut client = fixture.client();
            assert_eq!(client.run(&format!("AUTH {role} change-me-{role}")).text(), "OK");
            client
        });
        for key in ["theirs-job:1", "locks:job:1", "theirs-shadow:1", "theirs-rule:1"] {
            admin.run(&format!("SET {key} {TOKEN} NX PX 60000"));
            admin.call(&["EVAL", RELEASE, "1", key, TOKEN]);
        }
        admin.acquires("theirs-held", "ann");
        for pattern in ["theirs-frozen:1", "locks:frozen:*"] {
            assert_eq!(admin.run(&format!("LOCK.FREEZE {pattern} x")).text(), "OK");
        }
        let read = |client: &mut lockgate_testkit::Wire, lines: &[&str]| -> String {
            let replies = lines.iter().map(|line| client.call(&line.split(' ').collect::<Vec<_>>()));
            String::from_utf8(replies.flatten().collect()).unwrap()
        };
        let names = ["theirs-job:*", "locks:job:*", "theirs-rule:*", "theirs-shadow:*", "theirs-frozen:1", "admin"];
        eventually("the administrator sees all names", || {
            let shown = read(&mut admin, &["LOCK.STATS", "LOCK.FREEZES"]);
            names.iter().all(|name| shown.contains(name)).then_some(())
        });
        fixture.direct_client().run("CLIENT PAUSE 1000");
        assert!(
            !read(&mut service, &["LOCK.STATS"]).contains("theirs"),
            "a user's first call, while Redis does not answer"
        );
        let others = ["LOCK.HEALTH", "LOCK.NODES", "INFO everything", "LOCK.LIST 0", "SCAN 0 COUNT 100", "RANDOMKEY"];
        eventually("the role sees its own names, and never others", || {
            let shown = read(&mut service, &["LOCK.STATS", "LOCK.FREEZES"]) + &read(&mut service, &others);
            assert!(!shown.contains("theirs"), "{users}: {shown}");
            ["locks:job:*", "locks:rule:*", "locks:frozen:*"].iter().all(|name| shown.contains(name)).then_some(())
        });
        assert_eq!(service.run("LOCK.STATS").field("roles").items(), []);
        assert!(users.is_empty() || !service.run("LOCK.LIST 0").is_error(""));
    }
}
