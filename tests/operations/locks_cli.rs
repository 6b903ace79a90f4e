//! `lockgate locks`, which works on the upstream directly, without a running Lockgate.

mod bulk_force;
mod incomplete;
mod profile;
mod queues;
mod steps;
mod through_node;

use lockgate_testkit::{Fixture, Reply};
use std::io::Write;
use std::process::{Command, Output, Stdio};

fn locks(fixture: &Fixture, arguments: &[&str], input: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_lockgate"))
        .args(["locks", "--upstream", &fixture.server.url()])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[track_caller]
fn stdout_of(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn list_shows_only_locks() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000 PRIORITY high META batch");
    ann.run("SET job:lock w NX EX 600");
    ann.run("SET door:7:lock pin-4711");
    ann.run("SET session:1 data EX 100");
    let output = locks(&fixture, &["list"], b"");
    assert!(text(&output.stderr).contains("skipped the strings without an expiry"), "{output:?}");
    assert_eq!(output.status.code(), Some(1), "door:7:lock may be a lock");
    let list = text(&output.stdout);
    let Reply::Int(fence) = fence else { panic!("{fence:?}") };
    let lines: Vec<&str> = list.lines().collect();
    assert!(lines[0].starts_with("KEY"), "{list}");
    assert_eq!(lines.len(), 3, "no rule makes a lock of session:1: {list}");
    assert!(lines[1].starts_with("job:lock  w "), "{list}");
    let declared = stdout_of(&locks(&fixture, &["list", "--fair", "door:*", "--match", "door:*"], b""));
    assert!(declared.contains("door:7:lock") && declared.contains("never"), "{declared}");
    for arg in ["orders:1", "ann", &fence.to_string(), "high", "batch"] {
        assert!(lines[2].contains(arg), "{arg} in {list}");
    }
    ann.run("DEL door:7:lock");
    assert!(!stdout_of(&locks(&fixture, &["list", "--fair", "*"], b"")).contains("session:1"));
    assert_eq!(stdout_of(&locks(&fixture, &["list", "--owner", "bob"], b"")).lines().count(), 1);
    assert_eq!(stdout_of(&locks(&fixture, &["list", "--match", "orders:?"], b"")).lines().count(), 2);
}

#[test]
fn what_is_exported_is_imported_with_its_fences() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let Reply::Int(fence) = ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000 META batch") else { panic!("it is free") };
    ann.run("LOCK.ACQUIRE orders:2 bob TTL 60000");
    let exported = locks(&fixture, &["export"], b"");
    assert_eq!(stdout_of(&exported).lines().count(), 2);
    let again = locks(&fixture, &["import"], &exported.stdout);
    assert_eq!(again.status.code(), Some(1), "both stand there");
    assert!(text(&again.stderr).contains("0 written, 2 skipped, 0 failed"), "{}", text(&again.stderr));
    fixture.direct_client().run("FLUSHALL");
    stdout_of(&locks(&fixture, &["import"], &exported.stdout));
    let info = ann.run("LOCK.INFO orders:1");
    assert_eq!(info.field("fence"), Reply::Int(fence));
    assert_eq!(info.field("owner"), Reply::bulk("ann"));
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann FENCE {fence}")), Reply::Int(1));
}

#[test]
fn a_table_of_locks_is_imported_and_later_fences_come_after_it() {
    let fixture = Fixture::new();
    let far = 9_007_199_254_000_000_u64 / 4;
    let table = format!(
        "{{\"key\":\"a\",\"owner\":\"w1\",\"ttl_ms\":60000}}\n\n{{\"key\":\"b\",\"owner\":\"w2\",\"ttl_ms\":60000,\"fence\":{far}}}\n\
         {{\"key\":\"c\",\"owner\":\"w3\",\"fence\":null,\"ttl_ms\":null}}\n"
    );
    stdout_of(&locks(&fixture, &["import"], table.as_bytes()));
    let mut client = fixture.client();
    let Reply::Int(later) = client.run("LOCK.ACQUIRE d ann TTL 1000") else { panic!("it is free") };
    assert!(later > i64::try_from(far).unwrap(), "{later} comes after {far}");
    assert_eq!(client.run("GET c"), Reply::bulk("w3"));
    assert_eq!(client.run("LOCK.RELEASE a w1"), Reply::Int(1));
    let wrong = locks(&fixture, &["import"], b"{\"key\":\"e\"}\n");
    assert_eq!(wrong.status.code(), Some(1));
    assert!(text(&wrong.stderr).starts_with("lockgate: line 1: has no owner"), "{}", text(&wrong.stderr));
}

#[test]
fn import_reads_a_file() {
    let fixture = Fixture::new();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("locks.jsonl");
    let missing = locks(&fixture, &["import", file.to_str().unwrap()], b"");
    assert_eq!(missing.status.code(), Some(1));
    assert!(text(&missing.stderr).contains(&format!("cannot read {}", file.display())), "{missing:?}");
    std::fs::write(&file, r#"{"key":"a","owner":"ann","ttl_ms":60000}"#).unwrap();
    stdout_of(&locks(&fixture, &["import", file.to_str().unwrap()], b""));
    stdout_of(&locks(&fixture, &["import", "-"], br#"{"key":"b","owner":"bob","ttl_ms":60000}"#));
    assert_eq!(["a", "b"].map(|key| fixture.holder(key).unwrap()), ["ann", "bob"]);
}

#[test]
fn an_endless_line_ends_an_import_and_the_check_of_an_audit_log() {
    let audit = Command::new(env!("CARGO_BIN_EXE_lockgate")).args(["audit", "verify", "/dev/zero"]).output().unwrap();
    for output in [locks(&Fixture::new(), &["import", "/dev/zero"], b""), audit] {
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(text(&output.stderr).contains("line 1 is longer than"), "{output:?}");
    }
}

#[test]
fn force_gives_the_lock_to_the_next_waiter() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    let freed = stdout_of(&locks(&fixture, &["force", "orders:1", "orders:2"], b""));
    assert_eq!(freed, "orders:1: freed; ann held it; the next waiter has it\norders:2: not held\n");
    bob.expect_grant();
    ann.run("SET data 1");
    let refused = locks(&fixture, &["force", "data"], b"");
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused.stderr).contains("'data' is not a lock"), "{}", text(&refused.stderr));
}
