//! `locks queue`, `cancel`, `promote` and `freeze --allow`, and `locks acquire` with `--supersede` and `--any`.

use super::steps::{finish, run, start};
use lockgate_testkit::Fixture;

#[test]
fn a_queue_is_listed_and_changed() {
    let fixture = Fixture::new();
    let long_name = "runner-".repeat(20);
    fixture.client().acquires("deploy", "ann");
    let bob = start(fixture.lockgate.addr(), "acquire deploy --owner bob --meta build-7");
    fixture.await_waiters("deploy", 1);
    let last = start(fixture.lockgate.addr(), &format!("acquire deploy --owner {long_name}"));
    fixture.await_waiters("deploy", 2);
    let promoted = run(&fixture, &format!("promote deploy {long_name} high"));
    assert_eq!(promoted, (0, format!("deploy: {long_name} is now at position 1\n")));
    let table = run(&fixture, "queue deploy").1;
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().take(3).collect()).collect();
    assert_eq!(rows, [["POSITION", "OWNER", "PRIORITY"], ["1", &long_name, "high"], ["2", "bob", "normal"]]);
    assert!(table.contains("build-7"), "{table}");
    let first: serde_json::Value = serde_json::from_str(&run(&fixture, "queue deploy --json --count 1").1).unwrap();
    assert!(first[0]["owner"] == long_name && first[1].is_null(), "{first}");

    assert_eq!(run(&fixture, "cancel deploy bob"), (0, "deploy: the wait of bob is cancelled\n".into()));
    assert_eq!(finish(bob).0, 1);
    for (line, code) in [("cancel deploy bob", 1), ("promote deploy ann high", 1), ("promote deploy bob urgent", 2)] {
        assert_eq!(run(&fixture, line).0, code, "{line}");
    }
    fixture.client().releases("deploy", "ann");
    assert_eq!(finish(last).0, 0);
    assert_eq!(run(&fixture, "queue deploy --json"), (0, "[]\n".into()));
}

#[test]
fn a_freeze_lets_the_allowed_priority_pass() {
    let fixture = Fixture::new();
    assert_eq!(
        run(&fixture, "freeze deploy incident --allow high"),
        (0, "deploy: frozen below the priority high\n".into())
    );
    assert!(run(&fixture, "freezes").1.contains("high"));
    assert_eq!(run(&fixture, "acquire deploy --owner ann -n").0, 75);
    assert_eq!(run(&fixture, "acquire deploy --owner bob -n --priority critical").0, 0);
}

#[test]
fn a_superseded_invocation_exits_with_76() {
    let fixture = Fixture::new();
    assert_eq!(run(&fixture, "acquire deploy --owner ann --supersede 1").0, 0);
    let older = start(fixture.lockgate.addr(), "acquire deploy --owner bob --supersede 2");
    fixture.await_waiters("deploy", 1);
    let newer = start(fixture.lockgate.addr(), "acquire deploy --owner cat --supersede 3");
    let (code, said) = finish(older);
    assert!(code == 76 && said.contains("superseded: version 3"), "{said}");
    assert_eq!(run(&fixture, "acquire deploy --owner dan --supersede 2 -q"), (76, String::new()));
    fixture.client().releases("deploy", "ann");
    assert_eq!(finish(newer).0, 0);
    assert_eq!(fixture.direct_client().run("KEYS *acquiring*").items(), []);
}

#[test]
fn any_prints_its_key_before_the_fence_and_shares_no_owner() {
    let fixture = Fixture::new();
    let grant =
        |key: &str| (0, format!("{key} {}\n", fixture.client().run(&format!("LOCK.INFO {key}")).field("fence").int()));
    assert_eq!(run(&fixture, "acquire --any b,a --owner ann"), grant("b"));
    assert!(run(&fixture, "acquire --any a,b --owner ann").1.contains("already holds"));
    assert_eq!(run(&fixture, "acquire --any b,a --owner bob --ttl 1m"), grant("a"));
    assert_eq!(run(&fixture, "acquire --any a,b --owner cat -n"), (75, "lockgate: none of 'a', 'b' was free\n".into()));
    let cat = start(fixture.lockgate.addr(), "acquire --any a,b --owner cat");
    fixture.await_waiters("b", 1);
    assert!(run(&fixture, "acquire b --owner cat").1.contains("already waits"));
    assert_eq!(run(&fixture, "release b --owner ann").0, 0);
    assert_eq!(finish(cat), grant("b"));
    assert_eq!(fixture.direct_client().run("KEYS *acquiring*").items(), []);
    assert_eq!(["acquire --owner dan", "acquire a --any a,b --owner dan"].map(|line| run(&fixture, line).0), [2, 2]);
}
