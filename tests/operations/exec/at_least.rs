//! `exec --at-least`, which keeps the lock after a short job.

use super::{JobFolder, exec, wait_for_exit};
use lockgate_testkit::{Fixture, Reply, eventually};
use std::time::{Duration, Instant};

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
fn a_time_of_a_day_is_kept_in_full() {
    let fixture = Fixture::new();
    assert_eq!(run(&fixture, &["--at-least", "24h"], "true"), (Some(0), String::new()));
    assert!(fixture.client().run("LOCK.INFO deploy").field("ttl").int() > 86_000_000);
}

#[test]
fn the_command_is_not_started_if_a_limit_would_cut_the_time() {
    for limit in
        ["max_ttl = '1m'", "lock_keys = [{ match = 'deploy', max_hold = '1m' }]", "acl.limits.default.max_ttl = '1m'"]
    {
        let fixture = Fixture::with_config(limit);
        let (code, printed) = run(&fixture, &["--at-least", "61s"], "echo ran");
        assert!(
            code == Some(1) && printed.contains("can be locked for only 1m") && !printed.contains("ran"),
            "{printed}"
        );
        assert_eq!(fixture.holder("deploy"), None, "{limit}");
        assert_eq!(
            run(&fixture, &["--at-least", "1m", "--ttl", "1h"], "echo ran"),
            (Some(0), "ran\n".into()),
            "{limit}"
        );
    }
}

#[test]
fn the_lease_covers_the_time_while_the_command_runs_and_then_follows_the_ttl() {
    let fixture = Fixture::new();
    let folder = JobFolder::new();
    let lease_ms = || fixture.client().run("LOCK.INFO deploy").field("ttl").int();
    let started_at = Instant::now();
    let mut wrapper = folder.spawn(exec(&fixture, &["--at-least", "8s", "--ttl", "3s"], &["sh", "stubborn", "job"]));
    folder.pid("job");
    while started_at.elapsed() < Duration::from_secs(10) {
        assert!(lease_ms() + i64::try_from(started_at.elapsed().as_millis()).unwrap() >= 7990);
        std::thread::sleep(Duration::from_millis(100));
    }
    eventually("the time is over", || (lease_ms() <= 3000).then_some(()));
    wrapper.kill().unwrap();
    wrapper.wait().unwrap();
}
