//! A subcommand that could see only a part of what was asked for does not exit with 0.

use std::process::{Command, Output};

use super::through_node::through;
use super::{locks, stdout_of, text};
use lockgate_testkit::{Fixture, MultiNodeFixture, Reply, ServerKind, eventually};

const DETECT: &str = "lock_keys = [{ match = '*', fair = true }]";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end";

#[track_caller]
fn assert_incomplete(output: &Output, reason: &str) {
    assert!(output.status.code() == Some(1) && text(&output.stderr).contains(reason), "{output:?}");
}

#[test]
fn a_direct_connection_finds_the_detected_locks_or_fails() {
    let fixture = Fixture::with_config(DETECT);
    let mut client = fixture.client();
    client.run(&format!("SET order:1 {TOKEN} NX PX 600000"));
    client.call(&["EVAL", RELEASE, "1", "order:1", TOKEN]);
    eventually("the family is stored", || {
        (fixture.direct_client().run("EXISTS lockgate:detected").int() == 1).then_some(())
    });
    client.run(&format!("SET order:2 {TOKEN} NX PX 600000"));
    client.run("SET order:3 paid EX 600");
    for subcommand in [&["list"][..], &["export"]] {
        assert_incomplete(&locks(&fixture, subcommand, b""), "give the nodes' --fair");
        let printed = stdout_of(&locks(&fixture, &[subcommand, &["--fair", "*"]].concat(), b""));
        assert!(printed.contains("order:2") && !printed.contains("order:3"), "{printed}");
    }
    // Data with a token and an expiry would look the same.
    let force_all = ["force", "--match", "order:*", "--yes", "--fair", "*"];
    assert_incomplete(&locks(&fixture, &force_all, b""), "only a node can tell from data");
    assert_eq!(client.run("EXISTS order:2"), Reply::Int(1));
    assert_incomplete(&locks(&fixture, &["force", "order:2", "--fair", "*"], b""), "only a node can tell from data");
    assert_eq!(client.run("EXISTS order:2"), Reply::Int(1));
    client.acquires("order:4", TOKEN);
    assert!(stdout_of(&locks(&fixture, &["force", "order:4", "--fair", "*"], b"")).contains("freed"));
    stdout_of(&through(fixture.lockgate.addr(), &["force", "order:2"]));
    assert_eq!(["order:2", "order:3"].map(|key| client.run(&format!("EXISTS {key}"))), [Reply::Int(0), Reply::Int(1)]);
}

#[test]
fn a_direct_connection_fails_for_a_lock_in_a_hash_but_not_for_data() {
    let fixture = Fixture::with_config(DETECT);
    let mut client = fixture.client();
    client.run("HSET session:1 user ann");
    client.run("EXPIRE session:1 600");
    stdout_of(&locks(&fixture, &["list", "--fair", "*"], b""));
    let script = "if redis.call('exists', KEYS[1]) == 1 then return redis.call('pttl', KEYS[1]) end \
                  redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";
    client.call(&["EVAL", script, "1", "cart:1", "600000", "6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:1"]);
    assert_incomplete(&locks(&fixture, &["list", "--fair", "*"], b""), "'cart:1'");
    eventually("it is noticed without the rule", || (!locks(&fixture, &["list"], b"").status.success()).then_some(()));
    stdout_of(&locks(&fixture, &["list", "--fair", "*", "--match", "order:*"], b""));
}

#[test]
fn a_direct_export_or_force_fails_beside_a_setnx_lock_and_does_the_rest() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.run("SETNX lock:old ann");
    client.acquires("lock:new", "bob");
    for subcommand in [&["export"][..], &["force", "--match", "lock:*", "--yes"]] {
        let output = locks(&fixture, subcommand, b"");
        assert_incomplete(&output, "without an expiry");
        assert_incomplete(&output, "'lock:old'");
        assert!(text(&output.stdout).contains("lock:new"), "{output:?}");
    }
    assert_eq!(client.run("KEYS lock:*").items(), [Reply::bulk("lock:old")]);
}

#[test]
fn an_answer_that_lacks_a_silent_node_is_a_failure() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "nodes.timeout = '5m'");
    let node = nodes.nodes[0].addr();
    nodes.suspend(1);
    std::thread::scope(|scope| {
        for line in ["list", "export", "force --match * --yes", "history k", "queue k", "profile --json"] {
            scope.spawn(move || assert_incomplete(&through(node, &line.split(' ').collect::<Vec<_>>()), "n1"));
        }
        let top = Command::new(env!("CARGO_BIN_EXE_lockgate")).args(["top", "--connect", &node.to_string()]).output();
        assert_incomplete(&top.unwrap(), "node n1 did not answer");
    });
    nodes.resume(1);
}

#[test]
fn a_force_that_cannot_see_all_holders_of_a_hash_says_so() {
    let fixture = Fixture::with_config("lock_keys = [{ match = 'doc:*', fair = true }]");
    let node = fixture.lockgate.addr();
    let reader = |thread: u32| format!("6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:{thread}");
    let mut direct = fixture.direct_client();
    direct.run("HSET doc:1 mode read");
    (0..40).for_each(|thread| _ = direct.run(&format!("HSET doc:1 {} 1", reader(thread))));
    direct.run("EXPIRE doc:1 600");
    let last = reader(39);
    stdout_of(&through(node, &["list"]));
    assert_incomplete(&through(node, &["list", "--owner", &last]), "more holders");
    assert_incomplete(&locks(&fixture, &["force", "--owner", &last, "--yes", "--fair", "doc:*"], b""), "'doc:1'");
    let force_all = ["force", "--match", "doc:*", "--yes"];
    assert_incomplete(&through(node, &force_all), "'doc:1' has more holders");
    stdout_of(&through(node, &force_all));
    assert_eq!(direct.run("EXISTS doc:1"), Reply::Int(0));
}

#[test]
fn a_search_fails_if_its_events_were_dropped_but_not_if_the_node_has_started_later() {
    let fixture = Fixture::with_config("history.memory = '4kb'");
    let history =
        |flags: &[&str]| through(fixture.lockgate.addr(), &[&["history", "k", "--count", "1000"], flags].concat());
    let mut client = fixture.client();
    let mut hold_once = || {
        client.acquires("k", "ann");
        client.releases("k", "ann");
    };
    hold_once();
    assert!(stdout_of(&history(&["--since", "1h"])).contains("reaches back to"));
    (0..100).for_each(|_| hold_once());
    assert_incomplete(&history(&["--since", "1h"]), "has dropped its events before");
    assert_incomplete(&history(&["--since", "1h", "--json"]), "has dropped its events before");
    stdout_of(&history(&[]));
}
