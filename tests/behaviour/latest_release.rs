//! Runs the suite against the latest release, so that nothing passes there and is given up here.
//!
//! Today's build has to pass every case that is not excluded. So it is enough to show that the excluded cases fail with the release too.

use lockgate_testkit::tools::source_dir;

use crate::case::Case;
use crate::cases;
use crate::runner::{Runner, assert_none_failed};
use crate::upstream::UpstreamKind::{self, Quorum};

/// The commit in the last `release!` line of `tests/release/main.rs`.
const COMMIT: &str = "bcb6f6b1";

/// The cases that the release fails, on one upstream or on all: because of its bugs, or because they need a later feature.
const KNOWN_FAILURES: &[(Option<UpstreamKind>, &str)] = &[
    // It takes a successful renewal for a failed one.
    (Some(Quorum), "renewal::keepalive_renews_the_lease_for_as_long_as_the_connection_lives"),
    (Some(Quorum), "renewal::ephemeral_renews_as_well"),
    (Some(Quorum), "renewal::a_shared_hold_is_renewed"),
    (Some(Quorum), "renewal::an_ephemeral_shared_hold_is_renewed"),
    (Some(Quorum), "renewal::a_lock_that_is_resumed_on_another_node_is_renewed_there"),
    (Some(Quorum), "renewal::a_lock_that_was_waited_for_is_renewed"),
    (Some(Quorum), "renewal::the_grant_of_an_async_call_is_renewed"),
    (Some(Quorum), "renewal::an_idle_connection_keeps_its_renewed_lock_from_others"),
    (Some(Quorum), "renewal::a_renewed_lock_is_renewed_on_when_it_is_asked_for_together_with_others"),
    (Some(Quorum), "release_delay::a_lock_outlasts_its_connection_by_the_delay_whatever_its_lease"),
    (Some(Quorum), "release_delay::an_owner_that_returns_in_time_keeps_its_lock"),
    // A repeat with `WAIT` stays registered as a waiter.
    (Some(Quorum), "acquire::the_holder_that_asks_again_gets_the_same_fence_and_a_fresh_lease"),
    // These are new since the release.
    (None, "transfer::a_force_with_an_owner_ends_only_that_hold"),
    (None, "nodes::help_has_every_command_of_the_reference"),
    (None, "acquire::withttl_reports_the_lease_that_was_granted"),
    (None, "acquire::withttl_reports_what_is_left_of_max_hold"),
    (None, "queue::an_owner_that_asks_again_after_its_timeout_keeps_its_position"),
    (None, "profile::the_profile_sums_a_kind_of_lock_over_all_nodes"),
    (None, "profile::the_profile_has_the_locks_of_libraries"),
    (None, "profile::a_late_release_while_another_holds_the_lock_is_an_overlap"),
    (None, "profile::a_late_extension_on_another_node_is_an_overrun"),
    (None, "profile::a_late_release_of_a_library_is_an_overlap"),
    (None, "profile::the_history_is_searched_by_pattern_owner_and_time"),
];

/// A case that is expected to fail can pass by chance, so it counts as passing only if it does so this often.
const RUNS_TO_PASS: usize = 5;
/// The release has races that can no longer be fixed in it, so a case counts as failing only if it does so this often.
const RUNS_TO_FAIL: usize = 3;

fn is_expected_to_fail(case: &Case, kind: UpstreamKind) -> bool {
    let is_listed = |(upstream, name): &(Option<UpstreamKind>, &str)| {
        upstream.is_none_or(|upstream| upstream == kind) && *name == case.name()
    };
    !case.applies_to(kind) || KNOWN_FAILURES.iter().any(is_listed)
}

fn check(kind: UpstreamKind) {
    let folder = std::env::var_os("LOCKGATE_RELEASED").unwrap_or("target/released".into());
    let binary = source_dir().join(folder).join(COMMIT).join("target/debug/lockgate");
    assert!(binary.exists(), "{} is missing; `make test-latest-release` builds it", binary.display());
    let mut runner = Runner::start(kind, binary);
    let (mut failing, mut passing): (Vec<Case>, Vec<Case>) =
        cases::selected().partition(|case| is_expected_to_fail(case, kind));
    let mut failures = runner.run(&passing);
    for _ in 1..RUNS_TO_FAIL {
        passing.retain(|case| failures.iter().any(|failure| failure.case == case.name()));
        failures = runner.run(&passing);
    }
    assert_none_failed(&failures);
    // These run afterwards, because a bug can load the nodes enough to disturb other cases.
    runner.max_repeats = 0;
    for _ in 0..RUNS_TO_PASS {
        let failures = runner.run(&failing);
        failing.retain(|case| failures.iter().all(|failure| failure.case != case.name()));
    }
    let passed = Vec::from_iter(failing.iter().map(Case::name));
    assert!(
        passed.is_empty(),
        "these pass with the release, so they can be no exclusion or known failure: {passed:#?}"
    );
}

#[test]
#[ignore = "needs the released binary: make test-latest-release"]
fn one_server() {
    check(UpstreamKind::OneServer);
}

#[test]
#[ignore = "needs the released binary: make test-latest-release"]
fn sentinel() {
    check(UpstreamKind::Sentinel);
}

#[test]
#[ignore = "needs the released binary: make test-latest-release"]
fn cluster() {
    check(UpstreamKind::Cluster);
}

#[test]
#[ignore = "needs the released binary: make test-latest-release"]
fn quorum() {
    check(Quorum);
}

#[test]
fn the_known_failures_are_cases_and_belong_to_the_latest_release() {
    let releases = std::fs::read_to_string(source_dir().join("tests/release/main.rs")).unwrap();
    let latest = releases.lines().rfind(|line| line.starts_with("release!(")).unwrap();
    assert!(latest.contains(&format!("\"{COMMIT}\"")), "update COMMIT and KNOWN_FAILURES for {latest}");
    for (_, name) in KNOWN_FAILURES {
        assert!(cases::all().any(|case| case.name() == *name), "{name} is no case");
    }
}
