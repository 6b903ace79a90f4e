//! `lockgate locks --connect` and `lockgate locks history`.

use super::{locks, stdout_of, text};
use lockgate_testkit::{Admin, Fixture, Lockgate, RedisServer, Reply, eventually};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::process::{Command, Output};

pub(super) fn through(node: SocketAddr, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    command.arg("locks").args(arguments).args(["--connect", &node.to_string()]).output().unwrap()
}

#[test]
fn a_node_lists_by_its_own_rules_and_names_the_clients() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'job:*'\n");
    let node = fixture.lockgate.addr();
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("CLIENT SETNAME shop");
    ann.run("SET job:1 token NX PX 60000");
    ann.run(r#"LOCK.ACQUIRE orders:1 "ann\x1b[2J" TTL 60000"#);
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    let table = stdout_of(&through(node, &["list"]));
    assert_eq!(table.matches(&format!("shop ({})", ann.local_addr())).count(), 2, "{table}");
    assert!(table.contains(r"ann\x1b[2J"), "{table}");
    let job: Value = serde_json::from_str(&stdout_of(&through(node, &["list", "--json", "--match", "job:*"]))).unwrap();
    assert!(job["client_name"] == "shop" && job["acquired_at"].is_u64(), "{job}");
    assert_eq!(stdout_of(&through(node, &["force", "orders:1", "none"])), "orders:1: freed\nnone: not held\n");
    bob.expect_grant();
    let redis = through(fixture.server.addr(), &["list"]);
    assert!(redis.status.code() == Some(1) && text(&redis.stderr).contains("--upstream"), "{redis:?}");
}

#[test]
fn an_export_through_a_node_is_imported_through_a_node() {
    let fixture = Fixture::with_config("limits.meta = '8kb'");
    let node = fixture.lockgate.addr();
    let mut ann = fixture.client();
    let meta = "m".repeat(6000);
    let fence = ann.run(&format!("LOCK.ACQUIRE orders:1 ann TTL 60000 META {meta}"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), stdout_of(&through(node, &["export"]))).unwrap();
    ann.releases("orders:1", "ann");
    stdout_of(&through(node, &["import", file.path().to_str().unwrap()]));
    let info = ann.run("LOCK.INFO orders:1");
    assert_eq!((info.field("fence"), info.field("meta")), (fence, Reply::bulk(meta)));
    let listed = through(node, &["list", "--json"]).stdout;
    assert!(text(&locks(&fixture, &["import"], &listed).stderr).contains("1 skipped, 0 failed"));

    for (meta_bytes, is_allowed) in [(9000, false), (6000, true)] {
        let lock = json!({ "key": "orders:2", "owner": "ann", "ttl_ms": 60000, "meta": "m".repeat(meta_bytes) });
        std::fs::write(file.path(), lock.to_string()).unwrap();
        let import = through(node, &["import", file.path().to_str().unwrap()]);
        assert_eq!(import.status.success(), is_allowed, "{import:?}");
    }
}

#[test]
fn a_hash_lock_is_listed_but_not_exported() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = '*'\nfair = true\n");
    let script = "if redis.call('exists', KEYS[1]) == 1 then return redis.call('pttl', KEYS[1]) end \
                  redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";
    fixture.client().call(&["EVAL", script, "1", "cart:1", "60000", "6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:1"]);
    let node = fixture.lockgate.addr();
    eventually("it is listed", || stdout_of(&through(node, &["list"])).contains("cart:1").then_some(()));
    let export = through(node, &["export"]);
    assert!(export.stdout.is_empty() && text(&export.stderr).contains("'cart:1' is not a string"), "{export:?}");
    assert_eq!(export.status.code(), Some(1));
}

#[test]
fn the_environment_selects_a_node_unless_an_upstream_is_named() {
    let fixture = Fixture::new();
    let other = RedisServer::start();
    fixture.client().acquires("orders:1", "ann");
    let list = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        command.env("LOCKGATE_CONNECT", fixture.lockgate.addr().to_string());
        stdout_of(&command.args(["locks", "list"]).args(flags).output().unwrap())
    };
    assert!(list(&[]).contains("orders:1"));
    assert!(!list(&["--upstream", &other.url()]).contains("orders:1"));
}

#[test]
fn the_history_is_shown_on_the_command_line_and_in_the_api() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let admin = Admin::of(&node);
    let mut ann = node.wire();
    ann.acquires("a/history", "ann");
    ann.releases("a/history", "ann");
    let events = eventually("the release is recorded", || {
        Some(admin.get("/api/locks/a%2Fhistory/history?count=2")).filter(|events| events[0]["event"] == "released")
    });
    assert_eq!(json!([events[1]["event"], events[1]["client"]]), json!(["acquired", ann.local_addr().to_string()]));
    assert_eq!(admin.get("/api/locks/a%2Fhistory")["key"], "a/history");
    let printed = stdout_of(&through(node.addr(), &["history", "a/history", "--count", "2", "--json"]));
    assert_eq!(serde_json::from_str::<Value>(&printed).unwrap()[1], events[1]);
    let table = stdout_of(&through(node.addr(), &["history", "a/history"]));
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[1].contains("released") && lines[2].contains(&ann.local_addr().to_string()), "{table}");
}

#[test]
fn without_an_upstream_or_an_embedded_server_the_node_at_the_listen_address_is_asked() {
    let fixture = Fixture::new();
    let state = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        command.env("XDG_STATE_HOME", state.path()).env("LOCKGATE_LISTEN", fixture.lockgate.addr().to_string());
        command.arg("locks").args(arguments).output().unwrap()
    };
    fixture.client().acquires("orders:1", "ann");
    assert!(stdout_of(&run(&["list"])).contains("orders:1"));

    // An embedded server that was killed has left its socket.
    std::fs::create_dir(state.path().join("lockgate")).unwrap();
    drop(std::os::unix::net::UnixListener::bind(state.path().join("lockgate/redis.sock")).unwrap());
    let installed = lockgate_testkit::tools::source_dir().join("configs/lockgate.toml");
    let exported = run(&["export", "--config", installed.to_str().unwrap()]);
    let file = state.path().join("locks");
    std::fs::write(&file, stdout_of(&exported)).unwrap();
    assert_eq!(stdout_of(&run(&["force", "orders:1"])), "orders:1: freed\n");
    stdout_of(&run(&["import", file.to_str().unwrap()]));
    assert_eq!(fixture.holder("orders:1").unwrap(), "ann");
    assert_eq!(run(&["force", "orders:1", "--upstream", "embedded"]).status.code(), Some(1));
}
