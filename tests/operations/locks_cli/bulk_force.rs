//! `lockgate locks force --owner` and `--match`, and the condition of `LOCK.FORCE` behind them.

use super::{stdout_of, text};
use lockgate_testkit::{Fixture, Reply, eventually};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Output, Stdio};

/// The flags that go through the node, and directly to the upstream.
fn routes(fixture: &Fixture) -> [[String; 2]; 2] {
    [["--connect".into(), fixture.lockgate.addr().to_string()], ["--upstream".into(), fixture.server.url()]]
}

/// Runs `locks force`. With an `answer`, it waits for the question, calls `meanwhile`, and answers.
fn force(route: &[String], flags: &[&str], answer: Option<&str>, meanwhile: impl FnOnce()) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    command.args(["locks", "force"]).args(route).args(flags);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    if let Some(answer) = answer {
        let mut question = Vec::new();
        BufReader::new(child.stderr.as_mut().unwrap()).read_until(b']', &mut question).unwrap();
        assert!(text(&question).ends_with("[y/N]"), "{}", text(&question));
        meanwhile();
        writeln!(child.stdin.as_mut().unwrap(), "{answer}").unwrap();
    }
    child.wait_with_output().unwrap()
}

#[test]
fn the_locks_of_an_owner_are_freed_unless_they_have_changed_hands() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    for (round, route) in routes(&fixture).iter().enumerate() {
        let mut run = |line: &str| wire.run(&line.replace('#', &round.to_string()));
        for lock in ["waited#", "moved#", "again#", "shared# SHARED"] {
            let (key, mode) = lock.split_once(' ').unwrap_or((lock, ""));
            run(&format!("LOCK.ACQUIRE {key} dead# TTL 600000 {mode}")).int();
        }
        run("LOCK.ACQUIRE shared# ann TTL 600000 SHARED").int();
        run("LOCK.ACQUIRE part# dead#:42:x TTL 600000").int();
        run("LOCK.ACQUIRE other# dead#0:42:x TTL 600000").int();
        run("SET lock:plain# dead# NX EX 600");
        run("SET lock:moved# dead# NX EX 600");
        run("SET session# dead# EX 600");
        let mut bob = fixture.client();
        bob.send_waiting_acquire(&format!("waited{round}"), "bob");
        fixture.await_waiters(&format!("waited{round}"), 1);

        let printed = stdout_of(&force(route, &["--owner", &format!("dead{round}")], Some("y"), || {
            run("LOCK.TRANSFER moved# dead# ann").int();
            run("LOCK.RELEASE again# dead#");
            run("LOCK.ACQUIRE again# dead# TTL 600000").int();
            run("DEL lock:moved#");
            run("SET lock:moved# ann NX EX 600");
        }));
        assert!(printed.starts_with("KEY") && !printed.contains("other") && !printed.contains("session"), "{printed}");
        assert_eq!((printed.matches(": freed").count(), printed.matches(": skipped").count()), (4, 3), "{printed}");
        bob.expect_grant();
        assert_eq!(run("EXISTS moved# again# lock:moved# other# session#"), Reply::Int(5));
        assert_eq!(run("EXISTS lock:plain# part#"), Reply::Int(0));
        assert_eq!(run("LOCK.INFO shared#").field("owners").items(), [Reply::bulk("ann")]);
    }
    let forced = eventually("the history has the forced release", || {
        let history = wire.run("LOCK.HISTORY waited0");
        history.items().iter().find(|entry| entry.field("event") == Reply::bulk("forced")).cloned()
    });
    assert_eq!(forced.field("owner"), Reply::bulk("dead0"));
    for (owner, count) in [("dead0", 2), ("dead0:42", 2), ("dead0:42:x", 2), ("dead0:4", 0), ("42", 0)] {
        assert_eq!(wire.run(&format!("LOCK.HISTORY part0 OWNER {owner}")).items().len(), count, "{owner}");
    }
}

#[test]
fn a_pattern_is_freed_only_after_a_yes() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    for route in &routes(&fixture) {
        wire.run("LOCK.ACQUIRE lock:\x1b[2J ann TTL 600000").int();
        wire.call(&["SET", "lock:binary", "a\x1f\0b", "NX", "EX", "600"]);
        let held = "EXISTS lock:\x1b[2J lock:binary";
        assert_eq!(force(route, &["--match", "lock:*"], Some(""), || ()).status.code(), Some(1));
        let unanswered = force(route, &["--match", "lock:*"], None, || ());
        assert!(unanswered.status.code() == Some(1) && text(&unanswered.stderr).contains("--yes"), "{unanswered:?}");
        for wrong in [&["--yes"][..], &["--yes", "--owner", ""], &["lock:binary", "--owner", "ann"]] {
            assert_eq!(force(route, wrong, None, || ()).status.code(), Some(2), "{wrong:?}");
        }
        assert!(stdout_of(&force(route, &["--owner", "an"], None, || ())).starts_with("no held lock matches"));
        assert_eq!(wire.run(held), Reply::Int(2));
        let printed = stdout_of(&force(route, &["--match", "lock:*", "--yes"], None, || ()));
        assert!(printed.contains(r"lock:\x1b[2J: freed"), "{printed}");
        assert_eq!(wire.run(held), Reply::Int(0));
    }
}

#[test]
fn one_reader_is_removed_from_the_hash_of_a_library() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = '*'\nfair = true\n");
    let mut wire = fixture.client();
    let readers = [1, 2, 3].map(|thread| format!("6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:{thread}"));
    let script = "redis.call('hset', KEYS[1], 'mode', 'read') redis.call('hincrby', KEYS[1], ARGV[2], 1) \
                  redis.call('pexpire', KEYS[1], ARGV[1])";
    for reader in &readers {
        wire.call(&["EVAL", script, "1", "cart:1", "600000", reader]);
    }
    let [node, _] = routes(&fixture);
    eventually("the reader is freed", || {
        stdout_of(&force(&node, &["--owner", &readers[1], "-y"], None, || ())).contains(": freed").then_some(())
    });
    for owner in [&readers[1], "mode"] {
        assert_eq!(wire.run(&format!("LOCK.FORCE cart:1 OWNER {owner}")), Reply::Int(0));
    }
    assert_eq!(wire.run("HLEN cart:1"), Reply::Int(3));
    stdout_of(&force(&node, &["--match", "cart:*", "-y"], None, || ()));
    assert_eq!(wire.run("EXISTS cart:1"), Reply::Int(0));
}

#[test]
fn one_holder_is_removed_from_the_sorted_set_of_a_library() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'cart:*'\nfair = true\n");
    let mut wire = fixture.client();
    let script = "redis.call('zadd', KEYS[1], 9e12, ARGV[1], 9e12, '__write__') redis.call('pexpire', KEYS[1], 600000)";
    wire.call(&["EVAL", script, "1", "cart:1", "dG9rZW4gb2YgU3ltZm9ueSdzIGxvY2sgY29tcG9uZW50"]);
    assert_eq!(wire.run("LOCK.FORCE cart:1 OWNER ann"), Reply::Int(0));
    assert_eq!(wire.run("LOCK.FORCE cart:1 OWNER dG9rZW4gb2YgU3ltZm9ueSdzIGxvY2sgY29tcG9uZW50"), Reply::Int(1));
    assert_eq!(wire.run("EXISTS cart:1"), Reply::Int(0));
}

#[test]
fn the_condition_takes_the_owner_that_is_shown_and_refuses_data() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'pr:*'\nowner = '/user'\n");
    let mut wire = fixture.client();
    wire.call(&["SET", "pr:1", r#"{"user": "ann"}"#, "NX"]);
    wire.run("SET session:1 ann EX 600");
    assert!(wire.run("LOCK.FORCE session:1 OWNER ann").is_error("ERR 'session:1' is not a lock"));
    for options in ["ann", "OWNER", "FENCE 7", "OWNER ann OWNER ann", "OWNER ann FENCE 0"] {
        assert!(wire.run(&format!("LOCK.FORCE pr:1 {options}")).is_error("ERR"), "{options}");
    }
    for (options, freed) in [("OWNER bob", 0), ("OWNER ann FENCE 7", 0), ("OWNER ann", 1), ("OWNER ann", 0)] {
        assert_eq!(wire.run(&format!("LOCK.FORCE pr:1 {options}")), Reply::Int(freed), "{options}");
    }
}

#[test]
fn a_list_selects_the_owners_that_force_selects() {
    let fixture = Fixture::new();
    let mut wire = fixture.client();
    for hold in ["a web:42:x", "b web:42:y SHARED", "b web:43:y SHARED", "c web:421:x"] {
        wire.run(&format!("LOCK.ACQUIRE {hold} TTL 600000")).int();
    }
    for route in routes(&fixture) {
        for subcommand in [&["list", "--json"][..], &["export"]] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
            let lines = stdout_of(
                &command.arg("locks").args(subcommand).args(&route).args(["--owner", "web:42"]).output().unwrap(),
            );
            assert_eq!((lines.lines().count(), lines.matches("web:42:").count()), (2, 2), "{lines}");
        }
    }
}
