//! `lockgate check`, shell completions and man pages.

mod input;

use lockgate_testkit::on_each_server;
use lockgate_testkit::sentinels::Sentinel;
use lockgate_testkit::server::{RedisServer, ServerKind};
use std::process::{Command, Output, Stdio};

fn lockgate(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lockgate")).args(arguments).output().unwrap()
}

fn report(url: &str) -> (Option<i32>, String) {
    let output = lockgate(&["check", "--upstream", url]);
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

on_each_server!(check_evaluates_the_server_configuration);
fn check_evaluates_the_server_configuration(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let mut client = server.wire();
    client.run("CONFIG SET appendonly yes");
    let (code, good) = report(&server.url());
    assert_eq!(code, Some(0), "{good}");
    assert!(good.contains("ok        scripts: allowed"), "{good}");
    assert!(good.contains("ok        hints: tracking and pub/sub are allowed"), "{good}");
    assert!(good.contains("ok        failover: running nodes restore their locks"), "{good}");
    client.run("CONFIG SET maxmemory 100mb");
    client.run("CONFIG SET maxmemory-policy allkeys-lru");
    client.run("SET job:lock w");
    let (code, bad) = report(&server.url());
    assert_eq!(code, Some(1), "{bad}");
    assert!(bad.contains("BLOCKER   memory: maxmemory 104857600 with maxmemory-policy allkeys-lru"), "{bad}");
    assert!(bad.contains("WARNING   expiry: 1 without expiry: job:lock"), "{bad}");
    client.run("ACL SETUSER mean on >pw ~* &* +@all -eval -evalsha -config -subscribe -client|tracking -info");
    let (code, mean) = report(&server.url().replace("redis://", "redis://mean:pw@"));
    assert_eq!(code, Some(1), "{mean}");
    for line in [
        "BLOCKER   scripts: NOPERM",
        "WARNING   tracking: NOPERM",
        "WARNING   pub/sub: NOPERM",
        "WARNING   info: NOPERM",
        "note      settings: CONFIG GET is refused",
    ] {
        assert!(mean.contains(line), "{line} in {mean}");
    }
}

#[test]
fn check_beside_a_running_node_checks_its_upstream() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    direct.run("CONFIG SET maxmemory 100mb maxmemory-policy allkeys-lru");
    let node = lockgate_testkit::Lockgate::serve(&["--upstream", &server.url()], Some("failover.reclaim = false"));
    let beside = lockgate(&["check", "--listen", &node.addr().to_string()]);
    drop(node);
    direct.run("CONFIG SET requirepass p@ss");
    let node = lockgate_testkit::Lockgate::serve(&["--upstream", &server.url().replace("://", "://:p%40ss@")], None);
    let logged_in = lockgate(&["check", "--connect", &format!("redis://:p%40ss@{}", node.addr())]);
    for (output, recovers) in [(beside, false), (logged_in, true)] {
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(&server.addr().to_string()) && text.contains("BLOCKER   memory"), "{text}");
        assert_eq!(text.contains("running nodes restore their locks"), recovers, "{text}");
    }
    let refused = lockgate(&["check", "--listen", &node.addr().to_string()]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("give the --upstream"));
}

#[test]
fn check_beside_a_node_whose_upstream_is_down_names_the_upstream_and_the_cause() {
    for (config, login) in [("", ""), ("acl.users = ['user default on >pw ~* &* +@all']", ":pw@")] {
        let mut server = RedisServer::start();
        let address = server.addr().to_string();
        let node = lockgate_testkit::Lockgate::serve(&["--upstream", &server.url()], Some(config));
        server.kill();
        lockgate_testkit::eventually("the outage is explained", || {
            let output = lockgate(&["check", "--connect", &format!("redis://{login}{}", node.addr())]);
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            let report = String::from_utf8(output.stdout).unwrap();
            ["BLOCKER", &address, "Connection refused"].iter().all(|part| report.contains(part)).then_some(())
        });
    }
}

#[test]
fn check_names_the_upstream_in_an_outage_in_which_nobody_can_log_in() {
    let mut server = RedisServer::start();
    server.wire().run("CONFIG SET requirepass pw");
    let node = lockgate_testkit::Lockgate::serve(&["--upstream", &format!("redis://:pw@{}", server.addr())], None);
    let heading = format!("upstream: {}\n", server.addr());
    server.kill();
    lockgate_testkit::eventually("the outage is explained", || {
        let output = lockgate(&["check", "--connect", &format!("redis://:pw@{}", node.addr())]);
        let report = String::from_utf8(output.stdout).unwrap();
        ["BLOCKER", &heading, "Connection refused"].iter().all(|part| report.contains(part)).then_some(())
    });
}

#[test]
fn a_user_that_cannot_restore_shared_locks_gets_a_blocker() {
    let server = RedisServer::start();
    assert!(!report(&server.url()).1.contains("shared:"));
    assert_eq!(server.wire().run("DBSIZE").int(), 0);
    for command in ["zadd", "zrem", "zcard", "zrange"] {
        server.wire().run(&format!("ACL SETUSER few reset on >pw ~* &* +@all -{command}"));
        let (code, text) = report(&server.url().replace("redis://", "redis://few:pw@"));
        assert!(text.contains("note      shared: could not"), "{command}: {text}");
        assert!(code == Some(1) && text.contains(&format!("a recovery needs +{command},")), "{command}: {text}");
    }
}

#[test]
fn sentinels_that_need_a_password_are_not_taken_for_wrong_addresses() {
    let master = RedisServer::start();
    let sentinel = Sentinel::start_alone(master.port(), "requirepass S3cret\n");
    assert!(sentinel.wire().run("SENTINEL MASTER main").is_error("NOAUTH"));
    let url = format!("redis-sentinel://127.0.0.1:{}/main", sentinel.port());
    for (url, advice) in [
        (url.clone(), "add ?sentinel_password="),
        (url.replace("://", "://:S3cret@"), "add ?sentinel_password="),
        (format!("{url}?sentinel_password=other"), "correct sentinel_password"),
    ] {
        let (code, text) = report(&url);
        assert!(code == Some(1) && text.contains(advice), "{text}");
        assert!(!text.contains("right address") && !text.contains("S3cret"), "{text}");
    }
    let (code, text) = report(&format!("{url}?sentinel_password=S3cret"));
    assert!(code == Some(0) && text.contains("1 of 1 know the master"), "{text}");
    let (code, text) = report(&format!("{url}x?sentinel_password=S3cret"));
    assert!(code == Some(1) && text.contains("No such master") && text.contains("master name"), "{text}");
}

#[test]
fn the_report_is_json_for_programs_too() {
    let server = RedisServer::start();
    let output = lockgate(&["check", "--json", "--upstream", &server.url()]);
    let reported: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let levels: Vec<&str> = reported.as_array().unwrap().iter().filter_map(|one| one["level"].as_str()).collect();
    assert!(
        levels.contains(&"ok") && levels.iter().all(|level| ["ok", "note", "warning"].contains(level)),
        "{reported}"
    );
}

#[test]
fn an_unreachable_upstream_is_reported() {
    let (code, reported) = report("redis://127.0.0.1:1");
    assert_eq!(code, Some(1));
    assert!(reported.contains("BLOCKER   upstream: check failed: 127.0.0.1:1: Connection refused"), "{reported}");
}

#[test]
fn each_master_of_a_quorum_is_judged_and_a_minority_may_be_away() {
    let [one, two] = [(); 2].map(|()| RedisServer::start());
    let url =
        |third: u16| format!("redis-quorum://127.0.0.1:{},127.0.0.1:{},127.0.0.1:{third}", one.port(), two.port());
    two.wire().run("CONFIG SET maxmemory-policy allkeys-lru");
    let (code, reported) = report(&url(1));
    assert!(code == Some(1) && reported.contains("the first lock needs every master"), "{reported}");
    // Masters that are declared persistent may vote immediately.
    let (code, reported) = report(&(url(1) + "?persistent=1"));
    assert_eq!(code, Some(0), "{reported}");
    assert_eq!(reported.matches("ok        scripts: allowed").count(), 2, "{reported}");
    assert!(reported.contains("WARNING   upstream: check failed: 127.0.0.1:1"), "{reported}");
    two.wire().run("CONFIG SET maxmemory 100mb");
    let (code, reported) = report(&url(1));
    assert!(code == Some(1) && reported.contains("BLOCKER   memory"), "{reported}");
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    for arguments in [&["completions", "bash"][..], &["config", "dump", "--defaults"]] {
        let mut child = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        let mut child = child.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output =
        Command::new(env!("CARGO_BIN_EXE_lockgate")).args(["completions", "zsh"]).stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn completions_and_man_pages_know_every_command() {
    for (shell, sign) in [("bash", "_lockgate()"), ("zsh", "#compdef lockgate"), ("fish", "complete -c lockgate")] {
        let output = lockgate(&["completions", shell]);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains(sign) && text.contains("exec"), "{shell}");
    }
    let folder = tempfile::tempdir().unwrap();
    assert!(lockgate(&["man", folder.path().to_str().unwrap()]).status.success());
    for page in ["lockgate.1", "lockgate-exec.1", "lockgate-locks-import.1"] {
        assert!(folder.path().join(page).exists(), "{page}");
    }
    assert!(!folder.path().join("lockgate-exec-command.1").exists(), "what is hidden has no page");
}

#[test]
fn the_check_has_one_deadline_however_many_servers_hang() {
    let hanging = [(); 12].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = hanging.each_ref().map(|listener| listener.local_addr().unwrap().to_string()).join(",");
    for url in [format!("redis-cluster://{addresses}"), format!("redis-sentinel://{addresses}/mymaster")] {
        let started = std::time::Instant::now();
        let (code, text) = report(&url);
        println!("{:?}", started.elapsed());
        assert!(code == Some(1) && text.contains("BLOCKER"), "{text}");
        // The deadline is 4 s; one server after the other would take 12 s.
        assert!(started.elapsed().as_secs() < 10);
    }
}
