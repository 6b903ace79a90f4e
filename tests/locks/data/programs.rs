//! Published clients and applications through two nodes, with faults. The scripts start their own servers; see `tests/clients/python/harm/README.md`.

use std::process::Stdio;

use super::*;

#[track_caller]
fn run_script(file: &str, arguments: &[&str]) {
    let mut command = tools::client_script(file);
    let output =
        command.arg("--lockgate").arg(tools::binary()).args(arguments).stderr(Stdio::inherit()).output().unwrap();
    assert!(
        output.status.success(),
        "{command:?} ended with {}:\n{}",
        output.status,
        String::from_utf8_lossy(&output.stdout)
    );
}

fn check_harm(scenario: &str) {
    run_script("check_harm.py", &["--scenario", scenario]);
}

#[test]
fn from_a_cold_start_no_call_waits_for_a_timer_and_traffic_does_not_grow_with_past_use() {
    check_harm("ordinary");
}

#[test]
fn no_call_waits_for_an_idle_node_under_sentinel() {
    check_harm("ordinary-sentinel");
}

#[test]
fn no_call_waits_for_an_idle_node_in_a_cluster() {
    check_harm("ordinary-cluster");
}

#[test]
fn data_is_unharmed_on_one_server() {
    check_harm("server");
}

#[test]
fn data_is_unharmed_under_sentinel() {
    check_harm("sentinel");
}

#[test]
fn data_is_unharmed_in_a_cluster() {
    check_harm("cluster");
}

#[test]
fn a_rule_that_is_too_wide_loses_nothing_on_one_server() {
    check_harm("rules");
}

#[test]
fn a_rule_that_is_too_wide_loses_nothing_under_sentinel() {
    check_harm("rules-sentinel");
}

#[test]
fn the_locks_of_applications_are_protected_as_the_manual_says() {
    run_script("check_application_locks.py", &[]);
}

#[test]
fn django_and_bullmq_run_through_a_failover_and_the_dashboard_shows_their_locks() {
    run_script("check_application.py", &[]);
}
