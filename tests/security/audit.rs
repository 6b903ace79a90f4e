//! The audit log: its contents, its integrity check, and the behaviour when it cannot be written.

use lockgate_testkit::{Admin, Lockgate, RedisServer, eventually};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

fn table(file: &Path, more: &str) -> String {
    format!("[audit]\nfile = '{}'\n{more}\n", file.display())
}

fn lines(file: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    // Skip an incomplete last line, because a read can overlap a write.
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))).collect()
}

fn verify(files: &[PathBuf]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lockgate")).args(["audit", "verify"]).args(files).output().unwrap()
}

#[track_caller]
fn assert_verifies(files: &[PathBuf], count: usize) {
    let output = verify(files);
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.starts_with(&format!("{count} lines")), "{said}");
}

#[track_caller]
fn assert_verification_fails(files: &[PathBuf], says: &str) {
    let output = verify(files);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(1) && said.contains(says), "{said}");
}

fn events_named<'a>(lines: &'a [Value], event: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["event"] == event).collect()
}

#[test]
fn lock_operations_and_failed_logins_are_audited() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    assert_eq!(direct.call(&["ACL", "SETUSER", "ann", "on", ">secret", "~*", "&*", "+@all"]), b"+OK\r\n");
    assert_eq!(direct.call(&["ACL", "SETUSER", "bob", "on", ">secret", "~other:*", "&*", "+@all"]), b"+OK\r\n");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let lockgate = Lockgate::for_server_with(&server, &table(&file, ""));
    let mut ann = lockgate.wire();
    assert_eq!(ann.call(&["AUTH", "ann", "secret"]), b"+OK\r\n");
    let fence: u64 =
        String::from_utf8(ann.call(&["LOCK.ACQUIRE", "l", "worker-1"])).unwrap()[1..].trim().parse().unwrap();
    // The line is due within 100 ms, but the test machine may be busy.
    let started_at = Instant::now();
    eventually("the line is there", || (!lines(&file).is_empty()).then_some(()));
    assert!(started_at.elapsed() < Duration::from_secs(1), "{:?}", started_at.elapsed());
    assert!(ann.call(&["LOCK.TRANSFER", "l", "worker-1", "worker-2"]).starts_with(b":"));
    assert_eq!(ann.call(&["LOCK.RELEASE", "l", "worker-2"]), b":1\r\n");
    assert!(ann.call(&["LOCK.ACQUIRE", "l", "worker-3"]).starts_with(b":"));
    assert_eq!(ann.call(&["LOCK.FORCE", "l"]), b":1\r\n");
    assert_eq!(ann.call(&["SET", "lock:x", "token", "NX", "PX", "60000"]), b"+OK\r\n");
    let mut bob = lockgate.wire();
    assert!(bob.call(&["AUTH", "bob", "guess"]).starts_with(b"-WRONGPASS"));
    assert_eq!(bob.call(&["AUTH", "bob", "secret"]), b"+OK\r\n");
    assert!(bob.call(&["LOCK.ACQUIRE", "l", "worker-4"]).starts_with(b"-"));
    eventually("all is written", || (lines(&file).len() >= 8).then_some(()));
    let all = lines(&file);
    let events: Vec<&str> = all.iter().map(|line| line["event"].as_str().unwrap()).collect();
    assert_eq!(
        events,
        ["acquired", "transferred", "released", "acquired", "forced", "acquired", "auth_failed", "denied"],
        "{all:#?}"
    );
    let first = &all[0];
    assert_eq!((&first["owner"], &first["user"], &first["fence"]), (&"worker-1".into(), &"ann".into(), &fence.into()));
    assert_eq!(first["addr"], ann.local_addr().to_string());
    for line in &all[..6] {
        assert_eq!((&line["user"], &line["addr"]), (&"ann".into(), &ann.local_addr().to_string().into()), "{line}");
    }
    assert_eq!((&all[6]["user"], &all[6]["addr"]), (&"bob".into(), &bob.local_addr().to_string().into()));
    assert!(!all[6].to_string().contains("guess"));
    assert_eq!((&all[7]["user"], &all[7]["key"]), (&"bob".into(), &"l".into()));
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&file.metadata().unwrap().permissions()) & 0o777, 0o600);
    assert_verifies(&[file], 8);
}

#[test]
fn changes_to_queues_settings_and_users_are_audited() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let users = "[acl]\nusers = ['user ann on >secret ~* &* +@all', 'user default on nopass ~* &* +@all']\n";
    let limits = "[acl.limits.default]\nmax_priority = 'normal'\nmax_ttl = '1s'\n";
    let lockgate = Lockgate::for_server_with(&server, &(table(&file, "") + users + limits));
    let mut ann = lockgate.wire();
    assert_eq!(ann.call(&["AUTH", "ann", "secret"]), b"+OK\r\n");
    assert!(ann.call(&["LOCK.ACQUIRE", "k", "holder"]).starts_with(b":"));
    let mut waiter = lockgate.wire();
    waiter.ask(&["LOCK.ACQUIRE", "k", "bob", "WAIT", "60000"]);
    eventually("bob waits", || (ann.call(&["LOCK.POSITION", "k", "bob"]) == b":1\r\n").then_some(()));
    for (command, reply) in [
        ("LOCK.PROMOTE k bob high", ":1"),
        ("LOCK.PROMOTE k nobody high", "$-1"),
        ("LOCK.CANCEL k bob", ":1"),
        ("LOCK.CANCEL k bob", ":0"),
        ("LOCK.CLEANUP", ":0"),
        ("LOCK.SLOWLOG RESET", "+OK"),
        ("LOCK.CONFIG SET default_ttl 20s", "+OK"),
        ("LOCK.CONFIG SET default_ttl rubbish", "-ERR"),
        ("ACL SETUSER eve on >hidden", "+OK"),
        ("ACL SETUSER eve nonsense", "-ERR"),
        ("ACL DELUSER eve", ":1"),
    ] {
        let args: Vec<&str> = command.split(' ').collect();
        let output = ann.call(&args);
        assert!(output.starts_with(reply.as_bytes()), "{command}: {}", output.escape_ascii());
    }
    assert!(waiter.frame().starts_with(b"$-1"));
    // Cause a shortened lease, a refusal and an expiry.
    assert_eq!(waiter.call(&["SET", "lock:x", "token", "NX", "PX", "60000"]), b"+OK\r\n");
    assert!(waiter.call(&["LOCK.ACQUIRE", "k2", "bob", "PRIORITY", "high"]).starts_with(b"-LIMIT"));
    let over = || lines(&file).iter().any(|line| line["event"] == "expired").then_some(());
    eventually("the lease is over, and nobody listens", over);
    let all = lines(&file);
    let reported = |line: &Value| {
        let more = ["priority", "name", "value", "command", "users", "key", "ttl_ms"].map(|name| match &line[name] {
            Value::Null => String::new(),
            value => format!(" {value}"),
        });
        format!("{} {}{}", line["event"], line["user"], more.concat()).replace('"', "")
    };
    let reported: Vec<String> = all.iter().map(reported).collect();
    assert_eq!(
        reported,
        [
            "acquired ann k 30000",
            "promoted ann high k",
            "cancelled ann k",
            "cleaned_up ann",
            "slow_log_reset ann",
            "configured ann default_ttl 20s",
            "users_changed ann SETUSER [eve]",
            "users_changed ann DELUSER [eve]",
            "acquired default lock:x 1000",
            "denied default k2",
            "expired default lock:x",
        ]
    );
    assert!(all[..8].iter().all(|line| line["addr"] == ann.local_addr().to_string()));
    assert!(!std::fs::read_to_string(&file).unwrap().contains("hidden"));
    assert_verifies(&[file], 11);
}

#[test]
fn verify_detects_changed_and_removed_lines() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let mut lockgate = Lockgate::for_server_with(&server, &table(&file, ""));
    let mut wire = lockgate.wire();
    for number in 0..20 {
        assert!(wire.call(&["LOCK.ACQUIRE", &format!("k{number}"), "ann"]).starts_with(b":"));
    }
    // A shutdown flushes pending records.
    lockgate.terminate();
    assert!(lockgate.exit().success());
    assert_verifies(std::slice::from_ref(&file), 20);
    let text = std::fs::read_to_string(&file).unwrap();
    let kept: Vec<&str> = text.lines().collect();
    let write = |lines: &[&str]| std::fs::write(&file, lines.join("\n") + "\n").unwrap();
    write(&[&kept[..5], &kept[6..]].concat());
    assert_verification_fails(std::slice::from_ref(&file), "audit.jsonl:6: lines are missing before it");
    let forged = kept[5].replace("\"ann\"", "\"eve\"");
    write(&[&kept[..5], &[forged.as_str()], &kept[6..]].concat());
    assert_verification_fails(std::slice::from_ref(&file), "audit.jsonl:7: the line before it was changed");
    write(&[&kept[..5], &["nonsense"], &kept[6..]].concat());
    assert_verification_fails(std::slice::from_ref(&file), "audit.jsonl:6: the line is not an audit record");

    // After a crash, the next start continues the chain and records the torn line.
    std::fs::write(&file, kept.join("\n") + "\n{\"event\":\"acq").unwrap();
    let lockgate = Lockgate::for_server_with(&server, &table(&file, ""));
    assert_eq!(lockgate.wire().call(&["LOCK.RELEASE", "k1", "ann"]), b":1\r\n");
    eventually("it goes on", || (lines(&file).len() == 22).then_some(()));
    let all = lines(&file);
    assert_eq!((&all[20]["event"], &all[20]["bytes"]), (&"audit_torn".into(), &13.into()));
    assert_verifies(std::slice::from_ref(&file), 22);
    // A second Lockgate cannot use the same file.
    let second = Command::new(env!("CARGO_BIN_EXE_lockgate"))
        .args(["serve", "--listen", "127.0.0.1:0", "--admin", "off", "--upstream", &server.url()])
        .env("LOCKGATE_AUDIT__FILE", &file)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&second.stderr).contains("another Lockgate writes to it"));
}

#[test]
fn a_full_file_gets_a_number_and_the_chain_goes_on() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let lockgate = Lockgate::for_server_with(&server, &table(&file, "max_size = '4kb'\nkeep = 3"));
    let mut wire = lockgate.wire();
    for number in 0..100 {
        assert!(wire.call(&["LOCK.ACQUIRE", &format!("k{number}"), "ann"]).starts_with(b":"));
    }
    let numbered = |number: usize| folder.path().join(format!("audit.jsonl.{number}"));
    eventually("all is written", || (lines(&file).last().or(lines(&numbered(1)).last())?["seq"] == 100).then_some(()));
    for number in 1..=3 {
        let size = numbered(number).metadata().unwrap().len();
        assert!((3000..=4096).contains(&size), "{size}");
    }
    assert!(!numbered(4).exists());
    let files: Vec<PathBuf> = [file.clone(), numbered(1), numbered(2), numbered(3)].into();
    let kept: usize = files.iter().map(|file| lines(file).len()).sum();
    assert_verifies(&files, kept);
    assert_verification_fails(&[file, numbered(2)], "lines are missing before it");
}

#[test]
fn a_file_that_was_moved_away_costs_no_others() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let lockgate = Lockgate::for_server_with(&server, &table(&file, "max_size = '4kb'\nkeep = 7"));
    let mut wire = lockgate.wire();
    let mut take = |from: usize| {
        for number in from..from + 50 {
            assert!(wire.call(&["LOCK.ACQUIRE", &format!("k{number}"), "ann"]).starts_with(b":"), "{number}");
        }
    };
    let numbered = || {
        std::fs::read_dir(folder.path())
            .unwrap()
            .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("audit.jsonl."))
            .count()
    };
    take(0);
    // During a rotation there is briefly no file to move.
    eventually("all is written", || lines(&file).iter().any(|line| line["key"] == "k49").then_some(()));
    let before = numbered();
    assert!(before >= 2, "{before}");
    std::fs::rename(&file, folder.path().join("moved")).unwrap();
    take(50);
    eventually("another one is begun", || file.exists().then_some(()));
    take(100);
    eventually("the last line is there", || lines(&file).iter().any(|line| line["key"] == "k149").then_some(()));
    assert!(numbered() >= before, "the others are there as before");
}

#[test]
fn a_file_that_is_no_audit_stays_as_it_is() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    for text in ["secret-without-a-line-end", "{\"a\": 1}\n{\"b\": 2}"] {
        std::fs::write(&file, text).unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_lockgate"))
            .args(["serve", "--listen", "127.0.0.1:0", "--upstream", &server.url()])
            .env("LOCKGATE_AUDIT__FILE", &file)
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("not an audit record"), "{output:?}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }
}

/// A small tmpfs that fills up quickly. Mounting it needs privileges.
struct SmallTmpfs(tempfile::TempDir);

impl SmallTmpfs {
    fn mount() -> SmallTmpfs {
        let folder = tempfile::tempdir().unwrap();
        let output = Command::new("mount").args(["-t", "tmpfs", "-o", "size=64k", "tmpfs"]).arg(folder.path()).output();
        let output = output.expect("mount is installed");
        assert!(output.status.success(), "no tmpfs can be mounted; tests/run skips this test then: {output:?}");
        SmallTmpfs(folder)
    }

    fn fill(&self) {
        let _ = std::fs::write(self.0.path().join("ballast"), vec![0; 1 << 20]);
    }

    fn make_room(&self) {
        std::fs::remove_file(self.0.path().join("ballast")).unwrap();
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

#[test]
fn a_full_disk_blocks_grants_or_records_a_gap() {
    let server = RedisServer::start();
    for on_failure in ["refuse", "drop"] {
        let disk = SmallTmpfs::mount();
        let file = disk.0.path().join("audit.jsonl");
        let lockgate = Lockgate::for_server_with(&server, &table(&file, &format!("on_failure = '{on_failure}'")));
        let mut wire = lockgate.wire();
        assert!(wire.call(&["LOCK.ACQUIRE", "first", on_failure]).starts_with(b":"));
        eventually("it is written", || (lines(&file).len() == 1).then_some(()));
        disk.fill();
        // A few more lines still fit into the file's last page.
        let mut number = 0;
        eventually("the log says that it cannot be written", || {
            number += 1;
            wire.call(&["LOCK.ACQUIRE", &format!("{on_failure}{number}"), "ann", "TTL", "60000"]);
            lockgate.output().contains("the audit log cannot be written").then_some(())
        });
        let answer = wire.call(&["LOCK.ACQUIRE", "more", on_failure]);
        let plain = wire.call(&["SET", "lock:more", on_failure, "NX"]);
        if on_failure == "refuse" {
            assert!(answer.starts_with(b"-UNAVAILABLE the audit log cannot be written"), "{}", answer.escape_ascii());
            assert!(plain.starts_with(b"-UNAVAILABLE the audit log cannot be written"), "{}", plain.escape_ascii());
            assert_eq!(wire.call(&["LOCK.RELEASE", "first", on_failure]), b":1\r\n", "who holds one can let go of it");
        } else {
            assert!(answer.starts_with(b":") && plain == b"+OK\r\n", "{}", answer.escape_ascii());
        }
        assert_eq!(wire.call(&["SET", "other", "1"]), b"+OK\r\n");
        disk.make_room();
        eventually("locks are given again", || {
            wire.call(&["LOCK.ACQUIRE", "last", on_failure]).starts_with(b":").then_some(())
        });
        eventually("the last line is there", || lines(&file).iter().any(|line| line["key"] == "last").then_some(()));
        let all = lines(&file);
        if on_failure == "refuse" {
            assert_eq!(events_named(&all, "audit_gap").len(), 0, "nothing is missing");
            assert_eq!(events_named(&all, "released").len(), 1);
        } else {
            let gaps = events_named(&all, "audit_gap");
            let missing: u64 = gaps.iter().filter_map(|gap| gap["left_out"].as_u64()).sum();
            let reported = all.iter().filter(|line| line["event"] == "acquired").count() as u64;
            assert!(
                !gaps.is_empty() && missing + reported >= number,
                "{missing} left out, {reported} told, {number} given"
            );
        }
        assert_verifies(&[file], all.len());
        for key in ["first", "more", "last"] {
            wire.call(&["DEL", key, "lock:more"]);
        }
    }
}

/// Waits for a line of `event` whose `field` has `value`.
#[track_caller]
fn line_with(file: &Path, event: &str, field: &str, value: &str) -> Value {
    eventually(event, || lines(file).into_iter().find(|line| line["event"] == event && line[field] == value))
}

#[test]
fn lines_that_no_redis_request_causes_name_a_user_and_an_address() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let config = format!("admin_token = 's3cret'\n{}", table(&file, ""));
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config));
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    let address = ann.local_addr().to_string();
    ann.run("LOCK.ACQUIRE a ann EPHEMERAL");
    bob.run("LOCK.ACQUIRE b bob TTL 600000");
    bob.ask_line("LOCK.ACQUIRE a bob WAIT 60000 PRIORITY high");
    assert!(ann.run("LOCK.ACQUIRE b ann WAIT 60000 PRIORITY low").is_error("DEADLOCK"));
    ann.run("LOCK.ACQUIRE short ann TTL 1000");
    drop(ann);
    for event in ["deadlock", "released", "expired"] {
        let line = line_with(&file, event, "owner", "ann");
        assert!(line["user"] == "default" && line["addr"] == address, "{line}");
    }
    for (token, event) in [("Bearer guess", "auth_failed"), ("Bearer s3cret", "forced")] {
        let request = Admin::of(&lockgate).open("DELETE", "/api/locks/b", &[("authorization", token)], "");
        assert_eq!(
            line_with(&file, event, "user", "(admin)")["addr"],
            request.get_ref().local_addr().unwrap().to_string()
        );
    }
    let other = Lockgate::for_server_with(&server, "[nodes]\nid = 'other'\n");
    let mut wire = other.wire();
    eventually("the nodes have met", || (wire.run("LOCK.NODES").items().len() == 2).then_some(()));
    wire.run("LOCK.CONFIG SETALL default_ttl 20s");
    line_with(&file, "configured", "user", "(node other)");
}

#[test]
fn a_denied_command_without_a_key_is_audited() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER ann on >pw ~* +@read");
    for users in ["", "[acl]\nusers = ['user ann on >pw ~* +@read']"] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("audit.jsonl");
        let lockgate = Lockgate::for_server_with(&server, &table(&file, users));
        let mut ann = lockgate.wire();
        ann.run("AUTH ann pw");
        assert!(ann.run("LOCK.CONFIG SET mode off").is_error("NOPERM"));
        assert_eq!(line_with(&file, "denied", "command", "LOCK.CONFIG")["user"], "ann");
    }
}
