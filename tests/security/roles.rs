//! The roles of `configs/users.acl` do their jobs with published clients at their default settings, and nothing else.

use std::process::{Command, Stdio};

use lockgate_testkit::deployment::{Deployment, NodeSettings};
use lockgate_testkit::{RedisServer, Reply, ServerKind, Wire, on_each_server, tools};

fn deploy(kind: ServerKind) -> Deployment {
    let file = tools::source_dir().join("configs/users.acl");
    let config = format!("acl.file = {:?}\nlock_keys = [{{ match = '*', fair = true }}]", file.to_str().unwrap());
    Deployment::with_settings(RedisServer::start_with(kind, &[]).into(), 1, NodeSettings::new(&[], &config))
}

fn url(deployment: &Deployment, role: &str) -> String {
    format!("redis://{role}:change-me-{role}@{}", deployment.nodes[0].addr())
}

fn login(deployment: &Deployment, role: &str) -> Wire {
    let mut wire = deployment.nodes[0].wire();
    assert_eq!(wire.run(&format!("AUTH {role} change-me-{role}")), Reply::Simple("OK".into()));
    wire
}

/// Client libraries ignore some denials, so they are looked up.
#[track_caller]
fn assert_nothing_was_denied(deployment: &Deployment) {
    assert_eq!(login(deployment, "admin").run("ACL LOG"), Reply::Array(Vec::new()));
}

/// Returns the output of a program that must succeed without a warning.
#[track_caller]
fn run(program: &mut Command) -> String {
    let output = program.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{program:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn redis_cli(url: &str, line: &str) -> String {
    run(Command::new("redis-cli").args(["--no-auth-warning", "-e", "-u", url]).args(line.split(' ')))
}

on_each_server!(app_and_lockservice_work_with_published_clients);
fn app_and_lockservice_work_with_published_clients(kind: ServerKind) {
    let deployment = deploy(kind);
    for role in ["app", "lockservice"] {
        let url = url(&deployment, role);
        run(tools::client_script("roles.py").args([&url, role]));
        for library in ["ioredis5", "ioredis6"] {
            run(tools::client_script("roles.mjs").args([&url, role, library]));
        }
        assert!(redis_cli(&url, "LOCK.ACQUIRE locks:cli ann").trim().parse::<u64>().is_ok());
        for line in ["LOCK.EXTEND locks:cli ann 5000", "LOCK.RELEASE locks:cli ann"] {
            assert_eq!(redis_cli(&url, line), "1\n", "{role}: {line}");
        }
    }
    assert_nothing_was_denied(&deployment);
}

#[test]
fn monitor_sees_status_locks_and_events() {
    let deployment = deploy(ServerKind::Redis70);
    let url = url(&deployment, "monitor");
    let mut subscriber = login(&deployment, "monitor");
    let mut app = login(&deployment, "app");
    assert_eq!(subscriber.run("SUBSCRIBE lockgate:events").items()[0].text(), "subscribe");
    app.acquires("locks:a", "ann");
    assert!(subscriber.reply().items()[2].text().contains("locks:a"));
    for line in
        ["top", "locks list", "locks export", "locks history locks:a", "status", "ping --strict", "locks freezes"]
    {
        let output = run(Command::new(tools::binary()).args(line.split(' ')).args(["--connect", &url]));
        assert!(
            output.contains("ann") || ["status", "ping --strict", "locks freezes"].contains(&line),
            "{line}: {output}"
        );
    }
    for line in ["INFO", "SLOWLOG GET", "LOCK.SLOWLOG GET", "LOCK.HEALTH"] {
        redis_cli(&url, line);
    }
    run(tools::client_script("roles.py").args([&url, "monitor"]));
    run(tools::client_script("roles.mjs").args([&url, "monitor", "ioredis5"]));
    assert_nothing_was_denied(&deployment);
}

on_each_server!(no_role_but_admin_can_do_another_roles_job);
fn no_role_but_admin_can_do_another_roles_job(kind: ServerKind) {
    let nobodys = "FLUSHALL, FLUSHDB, KEYS *, SWAPDB 0 1, CONFIG GET *, ACL LIST, MONITOR, CLIENT LIST, CLIENT KILL ID 99, \
        CLIENT PAUSE 1, SCRIPT FLUSH, SCRIPT KILL, FUNCTION FLUSH, SLOWLOG RESET, LOCK.FORCE locks:a, LOCK.FREEZE * x, LOCK.CLEANUP, \
        LOCK.CONFIG SET mode off, LOCK.SLOWLOG RESET, SET other x, DEL lockgate:fence, LOCK.ACQUIRE other ann, \
        PUBLISH lockgate:events x, SUBSCRIBE lockgate:nodes, PSUBSCRIBE *";
    let deployment = deploy(kind);
    for (role, others) in [
        ("app", "GET other, SUBSCRIBE lockgate:events, PUBLISH other x, LOCK.GRAPH"),
        ("lockservice", "GET app:a, LOCK.ACQUIRE app:a ann, SUBSCRIBE app:news, PUBLISH locks:a x, LOCK.GRAPH"),
        (
            "monitor",
            "SET app:a x, LOCK.ACQUIRE locks:a ann, LOCK.RELEASE locks:a ann, EVAL return(1) 0, SUBSCRIBE app:news",
        ),
    ] {
        let mut wire = login(&deployment, role);
        for line in nobodys.split(", ").chain(others.split(", ")) {
            let reply = wire.run(line);
            assert!(reply.is_error("NOPERM"), "{role} on {}: {line}: {reply:?}", kind.name());
        }
        assert!(wire.run("EVAL return(redis.call('set','other','x')) 0").is_error(""), "{role}");
    }
}
