//! The `lockgate bench`, `lockgate learn` and `lockgate top` subcommands.

use lockgate_testkit::{Fixture, eventually, tools};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::{Child, Command, Output, Stdio};

fn lockgate(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[track_caller]
fn json(output: &Output) -> Vec<Value> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn bench_measures_three_parts_and_leaves_nothing_behind() {
    let fixture = Fixture::new();
    let url = format!("redis://{}", fixture.lockgate.addr());
    let arguments = ["bench", "--duration", "300ms", "--connections", "3", "--json", "--connect", &url];
    let parts = json(&lockgate(&arguments).output().unwrap());
    let names: Vec<&str> = parts.iter().map(|part| part["part"].as_str().unwrap()).collect();
    assert_eq!(names, ["alone", "in line", "polling"]);
    for part in &parts {
        assert!(part["locks"].as_u64().unwrap() > 0, "{part}");
        assert!(part["p50_ms"].as_f64().unwrap() <= part["longest_ms"].as_f64().unwrap() + 0.1, "{part}");
    }
    for part in &parts[..2] {
        let commands = part["commands_per_lock"].as_f64().unwrap();
        assert!((2.0..3.0).contains(&commands), "one to ask and one to let go, and what was cut off: {part}");
    }
    assert_eq!(fixture.direct_client().run("KEYS lockgate-bench:*").items().len(), 0);
    let table = lockgate(&["bench", "--duration", "100ms", "--rate", "50", "--connect", &url]).output().unwrap();
    let table = String::from_utf8(table.stdout).unwrap();
    assert!(table.contains("COMMANDS/LOCK") && table.contains("50 requests per second"), "{table}");
}

#[test]
fn bench_needs_a_lockgate() {
    let server = lockgate_testkit::server::RedisServer::start();
    let output = lockgate(&["bench", "--duration", "100ms", "--connect", &server.url()]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("unknown command"), "it says why");
}

/// Starts `lockgate learn` on the server, and waits until its `MONITOR` is active.
fn start_learn(addr: SocketAddr, direct: &mut lockgate_testkit::wire::Wire, arguments: &[&str]) -> Child {
    let url = format!("redis://{addr}");
    let child = lockgate(&[&["learn", "--duration", "3s", "--connect", &url], arguments].concat()).spawn().unwrap();
    eventually("it watches", || direct.run("CLIENT LIST").text().contains("cmd=monitor").then_some(()));
    child
}

/// Runs a script from `tests/clients`, asserts that it succeeds, and returns its stdout.
fn client(script: &str, arguments: &[&str]) -> String {
    let output = tools::client_script(script).args(arguments).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn learn_tells_the_locks_of_all_libraries_from_a_cache_and_other_data() {
    let server = lockgate_testkit::server::RedisServer::start();
    let mut direct = server.wire();
    let url = format!("redis://{}", server.addr());
    let child = lockgate(&["learn", "--duration", "1m", "--json", "--connect", &url]).spawn().unwrap();
    eventually("it watches", || direct.run("CLIENT LIST").text().contains("cmd=monitor").then_some(()));
    let port = server.port().to_string();
    let reported = client("locks_and_data.py", &[&port]);
    client("redlock.mjs", &[&port, "counter:a", "ioredis6"]);
    client("redis-semaphore.mjs", &[&port, "counter:b", "ioredis6"]);
    let locks: BTreeSet<&str> = reported.lines().chain(["lock:redlock", "mutex:semaphore:lock"]).collect();
    // `lockgate learn` prints its results on `SIGINT`.
    tools::signal(child.id(), nix::sys::signal::Signal::SIGINT);
    let found = json(&child.wait_with_output().unwrap());
    let found: BTreeSet<&str> = found.iter().map(|family| family["match"].as_str().unwrap()).collect();
    let right = found.intersection(&locks).count() as f64;
    let precision = right / found.len() as f64;
    let recall = right / locks.len() as f64;
    println!("precision {precision:.2}, recall {recall:.2} over {} families of locks", locks.len());
    assert!(precision >= 0.95 && recall >= 0.95, "found {found:?}\nof {locks:?}");
}

#[test]
fn learn_proposes_rules_and_knows_what_is_queued() {
    let fixture = Fixture::new();
    let mut direct = fixture.direct_client();
    let child = start_learn(fixture.lockgate.addr(), &mut direct, &[]);
    let mut client = fixture.client();
    client.run("SET orders:17 x NX PX 60000");
    client.run("SET orders:17 y NX PX 60000");
    client.run("DEL orders:17");
    client.run("SET job:lock x NX PX 60000");
    client.run("LOCK.ACQUIRE deploy ann TTL 1000");
    let output = child.wait_with_output().unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    for part in ["[[lock_keys]]\nmatch = \"orders:*\"\nfair = true", "--fair 'orders:*'", "failed attempts: 1 "] {
        assert!(report.contains(part), "{part} in {report}");
    }
    assert!(!report.contains("wait") && !report.contains("lockgate:"), "{report}");
    for name in ["deploy", "job:lock"] {
        assert!(
            report.lines().any(|line| line.starts_with(name) && line.ends_with("queued by Lockgate")),
            "{name}: {report}"
        );
    }
}

#[test]
fn learn_does_not_call_a_queued_lock_without_an_expiry_protected() {
    let fixture = Fixture::new();
    let child = start_learn(fixture.lockgate.addr(), &mut fixture.direct_client(), &["--json"]);
    let mut client = fixture.client();
    client.run("SET lock:daily x NX");
    client.run("SET lock:daily y NX");
    client.run("SET lock:hourly x NX PX 60000");
    client.run("SET lock:note text");
    let groups = json(&child.wait_with_output().unwrap());
    let found: BTreeSet<_> =
        groups.iter().map(|group| (group["match"].as_str().unwrap(), group["protected"] == true)).collect();
    assert_eq!(found, [("lock:daily", false), ("lock:hourly", true)].into());
}

#[test]
fn top_is_a_table_where_there_is_no_terminal() {
    let fixture = Fixture::new();
    fixture.client().run("LOCK.ACQUIRE orders:1 ann TTL 60000 PRIORITY high");
    let url = format!("redis://{}", fixture.lockgate.addr());
    let output = lockgate(&["top", "--connect", &url]).output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = table.lines().collect();
    assert!(
        lines[0].starts_with("KEY") && lines[1].starts_with("orders:1  ann") && lines[1].contains("high"),
        "{table}"
    );
    let listed = json(&lockgate(&["top", "--json", "--connect", &url]).output().unwrap());
    assert_eq!((&listed[0]["key"], &listed[0]["owner"]), (&"orders:1".into(), &"ann".into()), "{listed:?}");
    let nobody = lockgate(&["top", "--connect", "redis://127.0.0.1:1"]).output().unwrap();
    assert_eq!(nobody.status.code(), Some(1));
}

#[test]
fn top_on_a_terminal_shows_what_changes_and_ends_with_q() {
    use std::io::{Read, Write};
    let fixture = Fixture::new();
    let program = env!("CARGO_BIN_EXE_lockgate");
    let shell = format!(
        "stty rows 30 cols 120; exec {program} top --every 100ms --connect redis://{}",
        fixture.lockgate.addr()
    );
    let mut child = Command::new("script")
        .args(["-qefc", &shell, "/dev/null"])
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut out = child.stdout.take().unwrap();
    let screen = std::sync::Arc::new(std::sync::Mutex::new(String::new()));
    let reported = screen.clone();
    let reader = std::thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(read @ 1..) = out.read(&mut chunk) {
            reported.lock().unwrap().push_str(&String::from_utf8_lossy(&chunk[..read]));
        }
    });
    eventually("it shows the frame", || screen.lock().unwrap().contains("q quit").then_some(()));
    fixture.client().run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    eventually("it shows the lock", || screen.lock().unwrap().contains("orders:1").then_some(()));
    fixture.client().run("LOCK.FREEZE deploy:* incident");
    eventually("it shows the freeze", || screen.lock().unwrap().contains("incident").then_some(()));
    child.stdin.take().unwrap().write_all(b"q").unwrap();
    let ended = eventually("it ends", || child.try_wait().unwrap());
    assert!(ended.success(), "{ended}");
    reader.join().unwrap();
}
