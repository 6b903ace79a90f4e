//! A file, variable or server that cannot be read is reported. It does not pass for one that is empty or missing.

use lockgate_testkit::{Fixture, Lockgate, Quorum, RedisServer, ServerKind, Wire, eventually, tools};
use nix::sys::signal::Signal;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const USERS: &str = "user admin on >secret ~* &* +@all\nuser default off\n";

fn lockgate(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    command.args(arguments).stdin(Stdio::null());
    command
}

fn serve() -> Command {
    lockgate(&["serve", "--listen", "127.0.0.1:0", "--admin", "off"])
}

/// Asserts that the command exits with 1 and says `expected`. One that keeps running is killed.
#[track_caller]
fn assert_fails(command: &mut Command, expected: &str) {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    lockgate_testkit::poll_until(lockgate_testkit::TIMEOUT, || child.try_wait().unwrap());
    let _ = child.kill();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains(expected), "{expected} in {}: {said}", output.status);
}

#[track_caller]
fn assert_check_and_start_fail(variable: &str, value: impl AsRef<OsStr>, expected: &str) {
    let server = RedisServer::start();
    let value = value.as_ref();
    for mut command in [lockgate(&["config", "check"]), serve()] {
        assert_fails(command.args(["--upstream", &server.url()]).env(variable, value), expected);
    }
}

fn serve_users(server: &RedisServer, folder: &Path) -> (Lockgate, Wire, PathBuf) {
    let file = folder.join("users.acl");
    std::fs::write(&file, USERS).unwrap();
    let node = Lockgate::for_server_with(server, &format!("acl.file = '{}'", file.display()));
    let mut admin = node.wire();
    assert_eq!(admin.run("AUTH admin secret").text(), "OK");
    (node, admin, file)
}

#[test]
fn a_zero_byte_in_the_acl_file_is_an_error_with_its_line() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let (node, mut admin, file) = serve_users(&server, folder.path());
    let expected = "users.acl:2 has a zero byte";
    // Zero bytes that begin in a comment would make the lines that they overwrite part of it.
    for second_line in ["\0\nuser default off\n", "# others\0\0\0\0 off\n"] {
        std::fs::write(&file, USERS.replace("user default off\n", second_line)).unwrap();
        assert_check_and_start_fail("LOCKGATE_ACL__FILE", &file, expected);
        let reply = admin.run("ACL LOAD");
        assert!(reply.is_error("ERR") && format!("{reply:?}").contains(expected), "{reply:?}");
    }
    tools::signal(node.pid(), Signal::SIGHUP);
    node.await_log(expected);
    assert!(node.wire().run("GET a").is_error("NOAUTH"));
}

#[test]
fn acl_save_keeps_a_file_that_it_cannot_read() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let (_node, mut admin, file) = serve_users(&server, folder.path());
    let incomplete_utf16 = b"\xff\xfe#\0 \0a\0\n";
    std::fs::write(&file, incomplete_utf16).unwrap();
    assert!(admin.run("ACL SAVE").is_error("ERR nothing was written"));
    assert_eq!(std::fs::read(&file).unwrap(), incomplete_utf16);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(admin.run("ACL SAVE").text(), "OK");
}

#[test]
fn a_reload_warns_of_an_acl_file_that_has_become_empty() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let (node, _admin, file) = serve_users(&server, folder.path());
    std::fs::write(&file, "").unwrap();
    tools::signal(node.pid(), Signal::SIGHUP);
    node.await_log("no client can log in");
}

#[test]
fn a_zero_byte_in_a_password_or_configuration_file_is_an_error_with_its_line() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("damaged");
    std::fs::write(&file, "\n# secret\0\0\0").unwrap();
    for variable in ["LOCKGATE_UPSTREAM_PASSWORD_FILE", "LOCKGATE_CONFIG"] {
        assert_check_and_start_fail(variable, &file, "damaged:2 has a zero byte");
    }
}

#[test]
fn a_setting_that_is_not_utf8_does_not_count_as_unset() {
    assert_check_and_start_fail("LOCKGATE_ADMIN_TOKEN", OsStr::from_bytes(b"s\xe9cret"), "not valid UTF-8");
}

#[test]
fn an_unreadable_rotated_audit_log_does_not_begin_a_new_chain() {
    let folder = tempfile::tempdir().unwrap();
    symlink("audit.jsonl.1", folder.path().join("audit.jsonl.1")).unwrap();
    assert_check_and_start_fail("LOCKGATE_AUDIT__FILE", folder.path().join("audit.jsonl"), "which cannot be read");
}

#[test]
fn a_successor_that_cannot_open_the_audit_log_refuses_locks_until_it_can() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let config = format!("audit = {{ file = '{}', on_failure = 'refuse' }}", file.display());
    let old = Lockgate::for_server_with(&server, &config);
    std::fs::write(&file, "no record\n").unwrap();
    let new = Lockgate::serve_at(&old.addr().to_string(), &["--upstream", &server.url(), "--take-over"], Some(&config));
    new.await_log("the audit log cannot be written");
    drop(old);
    assert!(new.wire().run("LOCK.ACQUIRE a ann").is_error("UNAVAILABLE"));
    std::fs::remove_file(&file).unwrap();
    eventually("locks are granted", || (!new.wire().run("LOCK.ACQUIRE a ann").is_error("")).then_some(()));
}

#[test]
fn a_data_folder_that_cannot_be_opened_is_not_taken_for_a_missing_one() {
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("loop");
    symlink("loop", &data_dir).unwrap();
    assert_fails(lockgate(&["config", "check"]).env("LOCKGATE_DATA_DIR", &data_dir), "cannot write to");
    assert_fails(lockgate(&["locks", "list"]).env("LOCKGATE_DATA_DIR", &data_dir), "cannot open");
}

#[test]
fn no_embedded_server_starts_beside_one_whose_process_cannot_be_found() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("redis.sock");
    let mut server = RedisServer::start_with(ServerKind::Redis70, &[]);
    symlink(server.socket(), &socket).unwrap();
    assert_fails(serve().env("LOCKGATE_DATA_DIR", folder.path()), "its process cannot be found");
    server.kill();
    let node = Lockgate::serve(&[], Some(&format!("data_dir = '{}'", folder.path().display())));
    node.wire().acquires("a", "ann");
}

#[test]
fn a_notification_or_socket_of_systemd_that_fails_is_logged() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("notify");
    let variables = [("NOTIFY_SOCKET", missing.to_str().unwrap()), ("LISTEN_FDS", "1")];
    let node = Lockgate::serve_with_env("127.0.0.1:0", &["--upstream", &server.url()], None, &variables);
    node.await_log("could not notify systemd");
    node.await_log("ignoring an inherited socket");
}

#[test]
fn a_direct_export_names_the_quorum_master_that_it_cannot_reach() {
    let mut quorum = Quorum::start();
    let addresses: Vec<String> = quorum.masters.iter().map(|master| master.addr().to_string()).collect();
    quorum.masters[2].kill();
    let url = format!("redis-quorum://{}", addresses.join(","));
    let output = lockgate(&["locks", "export", "--upstream", &url]).output().unwrap();
    let warning = format!("warning: could not connect to {}", addresses[2]);
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains(&warning), "{output:?}");
}

#[test]
fn bench_fails_if_it_cannot_release() {
    for (rule, command) in [("-lock.release", "LOCK.RELEASE"), ("-eval", "EVAL")] {
        let fixture = Fixture::with_config(&format!("acl.users = ['user default on nopass ~* &* +@all {rule}']"));
        let address = fixture.lockgate.addr().to_string();
        let mut bench = lockgate(&["bench", "--duration", "300ms", "--connections", "1", "--connect", &address]);
        assert_fails(&mut bench, &format!("{command} could not release"));
    }
}

#[test]
fn learn_fails_on_an_invalid_configuration() {
    let server = RedisServer::start();
    let mut learn = lockgate(&["learn", "--duration", "100ms", "--connect", &server.url()]);
    assert_fails(learn.env("LOCKGATE_LOCK_KEYS", "[{ mach = 'a*' }]"), "mach");
}
