//! `lockgate status`.

use lockgate_testkit::{Fixture, Lockgate, MultiNodeFixture, eventually};
use serde_json::{Value, json};
use std::process::Command;

fn status(node: &Lockgate, flags: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    let output = command.args(["status", "--connect", &node.addr().to_string()]).args(flags).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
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
