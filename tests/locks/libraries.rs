//! Unmodified lock libraries, job queues and rate limiters under `--fair '*'`, compared with a direct connection. The table and the checks are
//! in `tests/clients/python/lock_libraries/`; this module only starts the servers.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use lockgate_testkit::RedisServer;
use lockgate_testkit::deployment::{Deployment, Identity, NodeSettings};
use lockgate_testkit::server::free_port;
use lockgate_testkit::tools::{self, client_script};

#[track_caller]
fn assert_succeeds(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?} ended with {status}");
}

/// A rule for all keys, and rules for the keys of Verrou, redis-lock and ShedLock, whose locks cannot be detected.
const FAIR: [&str; 8] = ["--fair", "*", "--fair", "verrou.*", "--fair", "lock.redis-lock.*", "--fair", "job-lock:*"];

/// A busy machine makes no node miss a recovery, or take the other for dead.
const PATIENT: &str = "failover.grace = '60s'\nnodes.timeout = '60s'\n";

fn deploy(flags: &[&str], rules: &str) -> Deployment {
    Deployment::with_settings(RedisServer::start().into(), 2, NodeSettings::new(flags, &format!("{PATIENT}{rules}")))
}

/// `direct` is a second server, for comparison.
fn script_for(file: &str, direct: &RedisServer, fair: &Deployment) -> Command {
    let ports = [direct.port(), fair.upstream.master().port(), fair.nodes[0].port(), fair.nodes[1].port()];
    let mut script = client_script(file);
    script.args(ports.map(|port| port.to_string()));
    script
}

#[track_caller]
fn run_against_nodes(flags: &[&str], rules: &str, script: &str, arguments: &[&str]) {
    assert_succeeds(script_for(script, &RedisServer::start(), &deploy(flags, rules)).args(arguments));
}

#[track_caller]
fn check_recovery(languages: &[&str]) {
    let direct = RedisServer::start();
    let mut deployment = deploy(&FAIR, "");
    let mut command = script_for("check_library_recovery.py", &direct, &deployment);
    restart_while_holding(command.arg("--driver").args(languages), &mut deployment);
}

#[track_caller]
fn check_double_failure(languages: &[&str]) {
    let direct = RedisServer::start();
    let mut settings = NodeSettings::new(&FAIR, "failover.grace = '10s'\nnodes.timeout = '60s'\n");
    let free_address = || SocketAddr::from(([127, 0, 0, 1], free_port()));
    settings.identity = Identity::Addresses(vec![[free_address(), free_address()], [free_address(), free_address()]]);
    let mut deployment = Deployment::with_settings(RedisServer::start().into(), 2, settings);
    let mut command = script_for("check_library_recovery.py", &direct, &deployment);
    fail_while_holding(command.args(["--double-failure", "--driver"]).args(languages), || {
        deployment.nodes[0].kill();
        deployment.upstream.master_mut().restart_empty();
        deployment.restart_node(0);
    });
}

#[track_caller]
fn restart_while_holding(command: &mut Command, deployment: &mut Deployment) {
    fail_while_holding(command, || deployment.upstream.master_mut().restart_empty());
}

#[track_caller]
fn fail_while_holding(command: &mut Command, fail: impl FnOnce()) {
    let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let is_holding = BufReader::new(script.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "holding");
    if is_holding {
        fail();
        writeln!(script.stdin.as_mut().unwrap()).unwrap();
    }
    assert!(script.wait().unwrap().success() && is_holding);
}

#[track_caller]
fn check_libraries(arguments: &[&str]) {
    run_against_nodes(&FAIR, "", "check_libraries.py", arguments);
}

#[track_caller]
fn check_with_fair_hold(libraries: &[&str]) {
    let rules = "[[lock_keys]]\nmatch = '*'\nfair = true\nfair_hold = '250ms'\n";
    run_against_nodes(&[], rules, "check_libraries.py", &[&["--fair-hold", "--only"], libraries].concat());
}

#[test]
fn python_libraries_are_fair_and_listed() {
    check_libraries(&["--driver", "python"]);
}

#[test]
fn node_libraries_are_fair_and_listed() {
    check_libraries(&["--driver", "node"]);
}

#[test]
fn rust_libraries_are_fair_and_listed() {
    let driver = tools::example("rslock_driver");
    check_libraries(&["--driver", "rust", "--rust-driver", driver.to_str().unwrap()]);
}

#[test]
fn libraries_with_fair_hold_are_fair_and_listed() {
    check_with_fair_hold(&["redis-py", "redlock-5"]);
}

#[test]
fn the_locks_of_python_and_node_libraries_survive_an_empty_restart() {
    check_recovery(&["python", "node"]);
}

#[test]
fn the_locks_of_python_and_node_libraries_have_no_second_holder_after_a_double_failure() {
    check_double_failure(&["python", "node"]);
}

#[test]
fn leaders_and_first_locks_of_several_keys_survive_an_empty_restart() {
    let mut deployment = deploy(&["--fair", "*"], "");
    let ports = [deployment.upstream.master().port(), deployment.nodes[0].port(), deployment.nodes[1].port()];
    restart_while_holding(client_script("unseen-locks.mjs").args(ports.map(|port| port.to_string())), &mut deployment);
}

#[test]
fn an_attempt_on_several_keys_overtakes_no_waiter_of_any() {
    let deployment = deploy(&["--fair", "job:*"], "lock_keys = [{ match = 'queued:*', wait = '60s' }]");
    for script in ["several-keys.mjs", "queued-keys.mjs"] {
        assert_succeeds(client_script(script).args(deployment.nodes.iter().map(|node| node.port().to_string())));
    }
}

#[test]
fn job_queues_rate_limiters_and_duplicate_filters_work_as_on_redis() {
    run_against_nodes(&FAIR, "", "check_no_harm.py", &[]);
}

/// These need Java, Go or PHP, so only `make test-all` runs them.
mod other_languages {
    use super::*;

    #[test]
    fn java_libraries_are_fair_and_listed() {
        check_libraries(&["--driver", "java"]);
    }

    #[test]
    fn go_and_php_libraries_are_fair_and_listed() {
        check_libraries(&["--driver", "go", "php"]);
    }

    #[test]
    fn java_go_and_php_libraries_with_fair_hold_are_fair_and_listed() {
        check_with_fair_hold(&["symfony", "redisson", "redsync"]);
    }

    #[test]
    fn the_locks_of_java_go_and_php_libraries_survive_an_empty_restart() {
        check_recovery(&["java", "go", "php"]);
    }

    #[test]
    fn the_locks_of_java_go_and_php_libraries_have_no_second_holder_after_a_double_failure() {
        check_double_failure(&["java", "go", "php"]);
    }

    #[test]
    fn the_documented_table_is_the_tested_table() {
        assert_succeeds(client_script("library_table.py").arg("--check"));
    }
}
