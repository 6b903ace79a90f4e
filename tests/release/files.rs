//! The files that users keep: configuration, saved ACL file, audit log, export and the embedded server's data folder.

use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

use crate::Release;
use crate::builds::{Build, released_source, stdout, stop};
use crate::changes::{added_variable, is_changed_setting};
use crate::fixtures::{copy_folder, includes};
use crate::keyspace::{self, CENTURY, Topology};
use lockgate_testkit::{Lockgate, RedisServer, Reply};

pub fn record(release: &Release) {
    let released = Build::released();
    let fixtures = release.fixtures();
    for (written, dumped) in configurations(release) {
        fixtures.write(&dumped, &dump(release, &released, &written));
    }
    record_acl(release, &released);
    let folder = tempfile::tempdir().unwrap();
    write_audit(&released, folder.path());
    copy_folder(folder.path(), &fixtures.path("audit"));
    record_data_folder_and_export(release, &released);
}

// ---- configuration ----

/// Every setting by its dotted name. The tables of an array are numbered.
pub fn flatten(config: &str) -> BTreeMap<String, String> {
    fn add(name: &str, value: &toml::Value, all: &mut BTreeMap<String, String>) {
        let below = |part: &str| if name.is_empty() { part.to_owned() } else { format!("{name}.{part}") };
        match value {
            toml::Value::Table(table) => table.iter().for_each(|(key, value)| add(&below(key), value, all)),
            toml::Value::Array(items) if items.iter().any(toml::Value::is_table) => {
                items.iter().enumerate().for_each(|(at, item)| add(&below(&at.to_string()), item, all));
            }
            value => drop(all.insert(name.to_owned(), value.to_string())),
        }
    }
    let mut all = BTreeMap::new();
    add("", &toml::Value::Table(config.parse().unwrap()), &mut all);
    all
}

/// The name of each `written*.toml`, and of its dump. Settings that exclude each other need several files.
fn configurations(release: &Release) -> Vec<(String, String)> {
    let entries = std::fs::read_dir(release.fixtures().path("")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let pairs: Vec<_> =
        names.filter_map(|name| Some((name.clone(), format!("dumped{}", name.strip_prefix("written")?)))).collect();
    assert!(!pairs.is_empty(), "written.toml is missing");
    pairs
}

fn dump(release: &Release, build: &Build, fixture: &str) -> String {
    let mut command = build.command(&format!("config dump --config {fixture}"));
    command.current_dir(release.fixtures().path("")).env("ADMIN_TOKEN", "a-long-token-for-the-admin");
    command.envs(added_variable(&release.fixtures().read(fixture)));
    stdout(command.output().unwrap())
}

#[track_caller]
fn assert_has_settings(today: &str, released: &str, is_expected: impl Fn(&str) -> bool) {
    let today = flatten(today);
    for (name, value) in
        flatten(released).iter().filter(|(name, value)| is_expected(name) && !is_changed_setting(name, value))
    {
        assert_eq!(today.get(name), Some(value), "{name}");
    }
}

pub fn a_configuration_file_means_the_same(release: &Release) {
    for (written, dumped) in configurations(release) {
        assert_has_settings(&dump(release, &Build::today(), &written), &release.fixtures().read(&dumped), |_| true);
    }
}

pub fn the_same_settings_work_as_environment_variables(release: &Release) {
    for (written, dumped) in configurations(release) {
        let mut settings = flatten(&release.fixtures().read(&written));
        settings.retain(|name, value| {
            !name.starts_with("lock_") && !name.starts_with("acl.limits") && !value.starts_with('[')
        });
        let mut command = Build::today().command("config dump --config /dev/null");
        for (name, value) in &settings {
            let value = value.trim_matches('"').replace("${ADMIN_TOKEN}", "a-long-token-for-the-admin");
            command.env(format!("LOCKGATE_{}", name.replace('.', "__").to_uppercase()), value);
        }
        command.env("LOCKGATE_LIMITS__PROXY_TRUSTED", "[\"unix\"]");
        command.envs(added_variable(&release.fixtures().read(&written)));
        let today = stdout(command.output().unwrap());
        assert_has_settings(&today, &release.fixtures().read(&dumped), |name| settings.contains_key(name));
    }
}

// ---- ACL file ----

fn record_acl(release: &Release, released: &Build) {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    std::fs::write(&file, "user admin on >admin ~* &* +@all\n").unwrap();
    let node = released.serve(&server.url(), &format!("acl.file = {file:?}"));
    let mut admin = node.wire();
    for line in [
        "AUTH admin admin",
        "ACL SETUSER app on >first >second ~app:* %R~shared:* &news:* +@lock +@read +set -lock.transfer (~extra:* +del)",
        "ACL SETUSER locked off >locked +lock.config|get",
        "ACL SETUSER default off",
    ] {
        assert_eq!(admin.run(line).text(), "OK", "{line}");
    }
    let line = "ACL SETUSER oncall on >oncall ~* +lock.freeze +lock.freezes +lock.history +lock.holders +lock.observe";
    assert_eq!(admin.run(line).text(), "OK");
    assert_eq!(admin.run("ACL SAVE").text(), "OK");
    release.fixtures().write("users.acl", &std::fs::read_to_string(file).unwrap());
}

pub fn a_saved_acl_file_gives_the_same_permissions(release: &Release) {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    let saved = release.fixtures().read("users.acl");
    std::fs::write(&file, &saved).unwrap();
    let node = Build::today().serve(&server.url(), &format!("acl.file = {file:?}"));
    let mut wire = node.wire();
    #[rustfmt::skip]
    let mut steps = vec![
        ("GET app:1", Some("NOAUTH")), ("AUTH locked locked", Some("WRONGPASS")), ("AUTH app first", None), ("AUTH app second", None),
        ("LOCK.ACQUIRE app:1 ann", None), ("LOCK.ACQUIRE other ann", Some("NOPERM")), ("LOCK.TRANSFER app:1 ann bob", Some("NOPERM")),
        ("GET shared:1", None), ("SET shared:1 x", Some("NOPERM")), ("DEL extra:1", None), ("DEL app:1", Some("NOPERM")),
    ];
    if release.format >= 2 {
        #[rustfmt::skip]
        steps.extend([
            ("LOCK.ACQUIRE app:2 ann SHARED", None), ("LOCK.HISTORY other", Some("NOPERM")), ("AUTH oncall oncall", None),
            ("LOCK.FREEZE app:* incident", None), ("LOCK.FREEZES", None), ("LOCK.THAW app:*", Some("NOPERM")),
            ("LOCK.HISTORY app:1", None), ("LOCK.HOLDERS app:1", None), ("LOCK.OBSERVE app:1 0", None),
        ]);
    }
    steps.extend([("AUTH admin admin", None), ("ACL SAVE", None)]);
    for (line, error) in steps {
        let reply = wire.run(line);
        assert!(error.map_or(!reply.is_error(""), |code| reply.is_error(code)), "{line}: {reply:?}");
    }
    assert_eq!(std::fs::read_to_string(file).unwrap(), saved);
}

// ---- audit log ----

/// Writes enough to rotate the file.
fn write_audit(build: &Build, folder: &Path) {
    let server = RedisServer::start();
    let config = format!("nodes.id = 'old'\naudit = {{ file = {:?}, max_size = '4kb' }}", folder.join("audit.jsonl"));
    let node = build.serve(&server.url(), &config);
    let mut wire = node.wire();
    let rounds = std::fs::read_dir(folder).unwrap().count();
    #[rustfmt::skip]
    let mut lines = vec!["LOCK.ACQUIRE a ann", "LOCK.TRANSFER a ann bob", "LOCK.RELEASE a bob", "SETNX lock:1 x", "LOCK.FORCE lock:1"];
    lines.extend(["LOCK.ACQUIRE a ann SHARED", "LOCK.RELEASE a ann", "LOCK.ACQUIRE a ann LIMIT 3", "LOCK.FORCE a"]);
    lockgate_testkit::eventually("the audit log is rotated", || {
        for line in &lines {
            assert!(wire.run(line).int() > 0, "{line}");
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
        (std::fs::read_dir(folder).unwrap().count() > rounds).then_some(())
    });
    stop(node);
}

/// How many lines `audit verify` counts in the files of that folder, and how many they have.
fn verify(build: &Build, folder: &Path) -> (usize, usize) {
    let files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    let report = stdout(build.command("audit verify").args(&files).output().unwrap());
    let lines = files.iter().map(|file| std::fs::read_to_string(file).unwrap().lines().count()).sum();
    (report.split(' ').next().unwrap().parse().unwrap(), lines)
}

pub fn an_audit_log_verifies_and_its_chain_is_continued(release: &Release) {
    let today = Build::today();
    let folder = tempfile::tempdir().unwrap();
    copy_folder(&release.fixtures().path("audit"), folder.path());
    let (verified, before) = verify(&today, folder.path());
    assert!(verified == before && before > 0);
    write_audit(&today, folder.path());
    let (verified, after) = verify(&today, folder.path());
    assert!(verified == after && after > before, "{verified} of {after} lines, {before} before");
}

// ---- data folder and export ----

fn serve_embedded(build: &Build, folder: &Path) -> Lockgate {
    build.serve("embedded", &format!("data_dir = {folder:?}\n{}", keyspace::config("old")))
}

fn record_data_folder_and_export(release: &Release, released: &Build) {
    let folder = tempfile::tempdir().unwrap();
    let node = serve_embedded(released, folder.path());
    keyspace::take_locks(release, Topology::Single, &node);
    // The rewrite moves the keys so far into the snapshot. The rest is in the incremental file.
    let mut wire = node.wire();
    wire.run("BGREWRITEAOF");
    lockgate_testkit::eventually("the rewrite ends", || {
        let info = wire.run("INFO persistence").text();
        (info.contains("aof_rewrites:1") && info.contains("aof_rewrite_in_progress:0")).then_some(())
    });
    let upstream = format!("unix://{}", folder.path().join("redis.sock").display());
    let ahead = format!(r#"{{"key":"ahead","owner":"ann","ttl_ms":{CENTURY},"fence":{FENCE_AHEAD}}}"#);
    stdout(released.run_with_input(&format!("locks import --upstream {upstream}"), &ahead));
    for line in ["SET data kept", "SELECT 1", &format!("LOCK.ACQUIRE elsewhere bob TTL {CENTURY}")] {
        assert!(!wire.run(line).is_error(""));
    }
    release.fixtures().write("export.jsonl", &released.output(&format!("locks export --upstream {upstream}")));
    stop(node);
    copy_folder(folder.path(), &release.fixtures().path("data-folder"));
    let node = serve_embedded(released, folder.path());
    lockgate_testkit::eventually("the node takes over the stored leases", || {
        (node.wire3().run("LOCK.INFO lock:plain").field("node") != Reply::Nil).then_some(())
    });
    release.fixtures().write_json("data-folder.json", &keyspace::describe_locks(release, Topology::Single, &node));
    stop(node);
}

/// A fence of the year 2100, which only the stored counter can exceed.
const FENCE_AHEAD: i64 = 4_102_444_800_000_000;

pub fn a_data_folder_opens_with_its_locks_data_and_fence_counter(release: &Release) {
    let folder = tempfile::tempdir().unwrap();
    copy_folder(&release.fixtures().path("data-folder"), folder.path());
    let node = serve_embedded(&Build::today(), folder.path());
    let mut wire = node.wire();
    assert_eq!(wire.run("GET data"), Reply::bulk("kept"));
    assert!(wire.run("LOCK.ACQUIRE new cat").int() > FENCE_AHEAD);
    keyspace::assert_locks_work(release, Topology::Single, &node, &release.fixtures().read_json("data-folder.json"));
    wire.run("SELECT 1");
    assert_eq!(wire.run("LOCK.INFO elsewhere").field("owner"), Reply::bulk("bob"));
    stop(node);
}

pub fn an_export_file_imports_whole(release: &Release) {
    let today = Build::today();
    let server = RedisServer::start();
    let released = release.fixtures().read("export.jsonl");
    stdout(today.run_with_input(&format!("locks import --upstream {}", server.url()), &released));
    let locks = |lines: &str| -> Value {
        let mut locks: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        locks.sort_by_key(|lock| (lock["key"].to_string(), lock["owner"].to_string()));
        locks.into()
    };
    let exported = locks(&today.output(&format!("locks export --upstream {}", server.url())));
    assert!(includes(&exported, &locks(&released), &["ttl_ms"]), "{exported:#}");
    assert!(server.wire().run("PTTL job").int() > CENTURY / 2);
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn the_sample_configurations_of_the_release_still_load() {
    for name in ["embedded", "lockgate", "socket", "standalone"] {
        let dump = |build: Build| {
            let mut command = build.command(&format!("config dump --config configs/{name}.toml"));
            command.env("REDIS_PASSWORD", "secret");
            flatten(&stdout(command.current_dir(released_source()).output().unwrap()))
        };
        let today = dump(Build::today());
        dump(Build::released())
            .iter()
            .filter(|(key, value)| !is_changed_setting(key, value))
            .for_each(|(key, value)| assert_eq!(today.get(key), Some(value), "{name}: {key}"));
    }
}
