//! `exec --at-least`, which keeps the lock after a short job.

use super::{exec, wait_for_exit};
use lockgate_testkit::{Fixture, Reply};
use std::time::Instant;

fn run(fixture: &Fixture, options: &[&str], script: &str) -> (Option<i32>, String) {
    wait_for_exit(exec(fixture, options, &["sh", "-c", script]).spawn().unwrap())
}

#[test]
fn a_short_job_keeps_its_lock_for_the_rest_of_the_time_whatever_its_lease_and_mode() {
    let fixture = Fixture::new();
    let mut observer = fixture.client();
    for options in [&["--ttl", "30s"][..], &["--ttl", "50m"], &["--limit", "1"]] {
        let options = [&["-n", "--at-least", "10m"], options].concat();
        let started_at = Instant::now();
        assert_eq!(run(&fixture, &options, "echo ran; exit 7"), (Some(7), "ran\n".into()));
        let left_ms = observer.run("LOCK.INFO deploy").field("ttl").int();
        let elapsed_ms = i64::try_from(started_at.elapsed().as_millis()).unwrap() + 2;
        assert!((600_000 - elapsed_ms..=600_000 + elapsed_ms).contains(&left_ms), "{options:?}: {left_ms}");
        assert_eq!(run(&fixture, &options, "echo ran"), (Some(75), "lockgate: 'deploy' was not free\n".into()));
        assert_eq!(observer.run("LOCK.FORCE deploy"), Reply::Int(1));
    }
}

#[test]
fn a_job_that_outlasts_the_time_releases_its_lock() {
    let fixture = Fixture::new();
    assert_eq!(run(&fixture, &["--at-least", "10ms"], "sleep 0.02"), (Some(0), String::new()));
    assert_eq!(fixture.client().run("LOCK.INFO deploy").field("held"), Reply::Int(0));
}

#[test]
fn a_limit_that_cuts_the_time_is_reported() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'deploy'\nmax_ttl = '1m'\n");
    let (code, printed) = run(&fixture, &["--at-least", "10m"], "true");
    assert!(code == Some(0) && printed.contains("stays locked for only") && printed.contains("max_ttl"), "{printed}");
}
