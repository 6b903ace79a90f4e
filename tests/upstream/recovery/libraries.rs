//! Unmodified lock libraries across the loss of their locks.

/// These need Go, so only `make test-all` runs them.
mod other_languages {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use lockgate_testkit::client::{LONG_MS, key};
    use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
    use lockgate_testkit::tools;
    use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

    const FIRST_LEASE_MS: u64 = 1000;

    #[test]
    fn a_lock_that_bsm_redislock_obtains_again_keeps_its_longer_lease() {
        let config = format!("{LONG_GRACE}lock_keys = [{{ match = 'lock:*', fair = true }}]");
        let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, &config);
        let program = tools::target_dir().join("drivers/go/lock-driver");
        let mut driver = Command::new(program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut requests = driver.stdin.take().unwrap();
        let mut replies = BufReader::new(driver.stdout.take().unwrap()).lines();
        let port = deployment.nodes[0].port();
        let mut try_lock = move |id: &str, adapter: &str, lease_ms: u64| {
            writeln!(requests, "{id} open {adapter} {port} {} {lease_ms}\n{id} try", key("job")).unwrap();
            replies.nth(1).unwrap().unwrap()
        };
        assert_eq!(try_lock("first", "bsm-one-token", FIRST_LEASE_MS), "first granted");
        assert_eq!(try_lock("again", "bsm-one-token", LONG_MS), "again granted");
        // By then the node would have forgotten the first lease.
        std::thread::sleep(Duration::from_millis(4 * FIRST_LEASE_MS));
        deployment.upstream.fail(Failure::EmptyRestart);
        deployment.await_grants(0);
        assert_eq!(try_lock("rival", "bsm-redislock", LONG_MS), "rival refused");
        // The driver exits at the end of its input.
        drop(try_lock);
        assert!(driver.wait().unwrap().success());
    }
}
