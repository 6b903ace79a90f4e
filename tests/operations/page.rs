//! The admin dashboard in headless Chromium. The scenarios are in `tests/clients/node/page.mjs`.

use lockgate_testkit::{Admin, Cluster, Lockgate, RedisServer, SentinelDeployment, ServerKind, tools};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Runs one scenario and asserts that it succeeds.
#[track_caller]
fn run_scenario(scenario: &str) {
    let server = RedisServer::start();
    run_scenario_on(scenario, &server, &server.url(), "admin_token = 's3cret'", "s3cret");
}

#[track_caller]
fn run_scenario_on(scenario: &str, server: &RedisServer, url: &str, config: &str, credential: &str) {
    assert!(
        Command::new("chromium").arg("--version").output().is_ok(),
        "run scripts/setup-extra-tests.sh first: no chromium"
    );
    let config = format!("{config}\nnodes.id = 'lock-1'");
    let lockgate = Lockgate::serve(&["--upstream", url, "--admin", "127.0.0.1:0"], Some(&config));
    let peer =
        matches!(scenario, "states" | "nodes").then(|| Lockgate::for_server_with(server, "[nodes]\nid = 'lock-2'\n"));
    let admin = Admin::of(&lockgate).0.to_string();
    let mut child = tools::client_script("page.mjs")
        .args([&lockgate.port().to_string(), scenario, &admin, credential, &server.pid().to_string()])
        .args(
            peer.iter()
                .flat_map(|peer| [peer.port().into(), peer.pid(), lockgate.pid()])
                .map(|number: u32| number.to_string()),
        )
        .env("UPSTREAM_PORT", server.port().to_string())
        .env("PYTHON", tools::client_script("page_clients.py").get_program())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let ended = lockgate_testkit::poll_until(Duration::from_secs(180), || child.try_wait().unwrap());
    if ended.is_none() {
        let _ = child.kill();
    }
    let output = child.wait_with_output().unwrap();
    let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && said.contains("seen"), "{scenario}: {said}");
    println!("{scenario}: {said}");
}

#[test]
fn markup_is_escaped_and_a_lock_is_forced_by_keyboard() {
    run_scenario("hostile");
}

#[test]
fn the_password_of_redis_is_asked_for_once_and_a_wrong_one_is_called_wrong() {
    let server = RedisServer::start();
    let password = "pä€s:1";
    server.wire().call(&["CONFIG", "SET", "requirepass", password]);
    run_scenario_on("password", &server, &server.url().replace("://", &format!("://:{password}@")), "", password);
}

#[test]
fn a_team_signs_in_and_is_offered_only_what_it_may_do() {
    let server = RedisServer::start();
    let config = "admin_token = 's3cret'\nacl.users = ['user default on nopass ~* &* +@all', \
                  'user orders on >orders ~orders:* +@lock +info +lock.freeze +lock.thaw', 'user viewer on >viewer %R~orders:* +@read']";
    run_scenario_on("team", &server, &server.url(), config, "s3cret");
}

#[test]
fn the_locks_of_redis_py_are_shown_selected_searched_and_explained() {
    let server = RedisServer::start();
    let config = "admin_token = 's3cret'\nlock_keys = [{ match = 'Payroll:*', fair = true }]";
    run_scenario_on("library", &server, &server.url(), config, "s3cret");
}

#[test]
fn the_view_outlasts_a_reload_and_every_hold_and_waiter_is_within_reach() {
    run_scenario("reach");
}

#[test]
fn the_banner_names_the_master_that_sentinel_watches() {
    let set = SentinelDeployment::start(ServerKind::Redis70);
    // A failover would end the outage before the page has to show it.
    set.servers[1].wire().run("CONFIG SET replica-priority 0");
    run_scenario_on("banner", &set.servers[set.master().unwrap()], &set.url(), "admin_token = 's3cret'", "s3cret");
}

#[test]
fn the_banner_names_the_master_of_a_cluster_that_is_down() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    run_scenario_on("banner", &cluster.servers[0], &cluster.url(), "admin_token = 's3cret'", "s3cret");
}

#[test]
fn a_force_ends_only_the_holds_that_were_confirmed() {
    run_scenario("force");
}

#[test]
fn a_freeze_is_begun_and_ended_and_its_reason_is_escaped() {
    run_scenario("freeze");
}

#[test]
fn the_holders_of_a_counted_lock_and_its_permits_are_shown() {
    run_scenario("holders");
}

#[test]
fn pods_are_told_apart_a_running_wait_is_shown_and_a_phone_starts_with_the_locks() {
    run_scenario("pods");
}

#[test]
fn a_kind_leads_to_the_history_of_a_free_key_and_a_search_finds_an_overlap() {
    run_scenario("profile");
}

#[test]
fn a_node_that_hangs_or_dies_is_named_and_no_key_is_scanned_unasked() {
    run_scenario("nodes");
}

#[test]
fn on_a_phone_with_a_wrong_clock_the_longest_wait_leads_to_its_frozen_lock() {
    run_scenario("night");
}

#[test]
fn a_change_is_seen_within_half_a_second() {
    run_scenario("quick");
}

#[test]
fn ten_thousand_locks_are_listed_and_filtered_without_a_stutter() {
    run_scenario("many");
}

/// With `LOCKGATE_PICTURES=docs/pictures` this test and the one above write the screenshots of the docs.
#[test]
fn the_page_is_usable_when_empty_busy_deadlocked_dark_narrow_and_without_its_upstream() {
    run_scenario("states");
}
