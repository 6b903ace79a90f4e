//! Unmodified lock libraries, job queues and rate limiters under `--fair '*'`, compared with a direct connection. The table and the checks are
//! in `tests/clients/python/lock_libraries/`; this module only starts the servers.

use std::process::Command;

use lockgate_testkit::tools::{self, client_script};
use lockgate_testkit::{Lockgate, MultiNodeFixture, RedisServer};

#[track_caller]
fn assert_succeeds(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?} ended with {status}");
}

/// Runs a script against two fair nodes on one server, and a second server for comparison.
#[track_caller]
fn run_against_fair_nodes(script: &str, arguments: &[&str]) {
    let direct = RedisServer::start();
    let server = RedisServer::start();
    // The keys of Verrou and redis-lock, whose locks cannot be detected.
    let rules = ["--fair", "*", "--fair", "verrou.*", "--fair", "lock.redis-lock.*"];
    let nodes = (0..2).map(|_| Lockgate::serve(&[&["--upstream", &server.url()], &rules[..]].concat(), None)).collect();
    let fair = MultiNodeFixture { nodes, server };
    fair.await_discovery();
    let ports = [direct.port(), fair.server.port(), fair.nodes[0].port(), fair.nodes[1].port()];
    assert_succeeds(client_script(script).args(ports.map(|port| port.to_string())).args(arguments));
}

#[track_caller]
fn check_libraries(driver: &str) {
    run_against_fair_nodes("check_libraries.py", &["--driver", driver]);
}

#[test]
fn python_libraries_are_fair_and_listed() {
    check_libraries("python");
}

#[test]
fn node_libraries_are_fair_and_listed() {
    check_libraries("node");
}

#[test]
fn php_libraries_are_fair_and_listed() {
    check_libraries("php");
}

#[test]
fn rslock_is_fair_and_listed() {
    let driver = tools::example("rslock_driver");
    run_against_fair_nodes("check_libraries.py", &["--driver", "rust", "--rust-driver", driver.to_str().unwrap()]);
}

#[test]
fn imitated_java_libraries_are_fair_and_listed() {
    check_libraries("imitation");
}

#[test]
fn job_queues_rate_limiters_and_duplicate_filters_work_as_on_redis() {
    run_against_fair_nodes("check_no_harm.py", &[]);
}

#[test]
fn the_documented_table_is_the_tested_table() {
    assert_succeeds(client_script("library_table.py").arg("--check"));
}
