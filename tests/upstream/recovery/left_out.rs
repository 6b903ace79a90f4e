//! Locks that a rule leaves out, or that cannot be restored. They are served as on Redis, and counted with their reason.

use super::key_states::token;
use lockgate_testkit::client::{Client, LONG_MS};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Admin, Lockgate, Reply, TIMEOUT, poll_until};

/// Starts one node that has an admin server.
fn start(rules: &str) -> Deployment {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 0, "");
    let arguments = ["--upstream", &deployment.upstream.url_for(0), "--admin", "127.0.0.1:0"];
    deployment.nodes.push(Lockgate::serve(&arguments, Some(&format!("{LONG_GRACE}lock_keys = [{rules}]"))));
    deployment
}

#[track_caller]
fn await_unprotected(deployment: &Deployment, reason: &str, count: usize) {
    let series = format!("lockgate_locks_unprotected{{reason=\"{reason}\"}} ");
    let read = || {
        let page = Admin::of(&deployment.nodes[0]).ask("GET", "/metrics").body;
        page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<usize>().ok())
    };
    poll_until(TIMEOUT, || (read() == Some(count)).then_some(()));
    assert_eq!(read(), Some(count), "{series}");
}

/// Whether unprotected locks lower the health score.
fn has_unprotected_reason(client: &mut Client) -> bool {
    let reasons = client.run("LOCK.HEALTH").field("reasons");
    reasons.items().iter().any(|reason| reason.field("code").text().starts_with("unprotected"))
}

#[test]
fn a_rule_says_which_of_its_locks_are_restored() {
    // The prefix and the settings of a rule, and whether it restores a lock with an expiry and one without.
    let rules = [
        ("default", "", [true, false]),
        ("fair", ", fair = true", [true, false]),
        ("expiring", ", reclaim = 'expiring'", [true, false]),
        ("all", ", reclaim = 'all'", [true, true]),
        ("fair-all", ", fair = true, reclaim = 'all'", [true, true]),
        ("none", ", reclaim = 'none'", [false, false]),
        ("set", ", set_acquires = true", [true, true]),
        ("set-expiring", ", set_acquires = true, reclaim = 'expiring'", [true, false]),
    ];
    let mut deployment =
        start(&rules.map(|(prefix, settings, _)| format!("{{ match = '{prefix}:*'{settings} }}")).join(", "));
    let mut client = deployment.client(0);
    let mut locks = Vec::new();
    for (prefix, _, [restores_expiring, restores_lasting]) in rules {
        assert_eq!(client.run(&format!("SET {prefix}:expiring {} NX PX {LONG_MS}", token(1))).text(), "OK");
        assert_eq!(client.run(&format!("SET {prefix}:lasting {} NX", token(1))).text(), "OK");
        locks.push((format!("{prefix}:expiring"), restores_expiring, true));
        locks.push((format!("{prefix}:lasting"), restores_lasting, false));
    }
    await_unprotected(&deployment, "rule", locks.iter().filter(|(_, is_restored, _)| !is_restored).count());
    assert!(!has_unprotected_reason(&mut client));
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    for (lock, is_restored, expires) in locks {
        let expected = if is_restored { Reply::bulk(token(1)) } else { Reply::Nil };
        assert_eq!(client.run(&format!("GET {lock}")), expected, "{lock}");
        assert_eq!(client.run(&format!("PTTL {lock}")).int() > 0, is_restored && expires, "{lock}");
    }
    await_unprotected(&deployment, "rule", 0);
}

#[test]
fn a_lock_that_is_too_large_or_of_another_type_is_counted_until_it_ends() {
    const ADD: &str = "redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2)) return redis.call('pexpire', KEYS[1], 600000)";
    let large = "x".repeat(2 << 20);
    let cases: [(&str, &[&str]); 4] = [
        ("size", &["SET", &large]),
        ("size", &["HSET", "holder", &large]),
        ("type", &["RPUSH", "holder"]),
        ("type", &["SADD", "holder"]),
    ];
    let deployment = start("{ match = 'lock:*' }, { match = 'fair:*', fair = true }");
    let mut client = deployment.client(0);
    for lock in ["lock:1", "fair:1"] {
        for (reason, write) in cases {
            assert_eq!(client.call(&[&["EVAL", ADD, "1", lock], write].concat()), Reply::Int(1));
            await_unprotected(&deployment, reason, 1);
            assert!(has_unprotected_reason(&mut client), "{} on {lock}", write[0]);
            assert_eq!(client.run(&format!("DEL {lock}")), Reply::Int(1));
            await_unprotected(&deployment, reason, 0);
        }
    }
}
