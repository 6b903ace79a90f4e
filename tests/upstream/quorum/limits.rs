//! A quorum refuses a lease that could outlast its restart guard, and never shortens one unasked.

use super::*;

#[test]
fn a_set_nx_without_an_expiry_is_stored_without_one_as_by_redis() {
    let quorum = Quorum::start();
    let redis = RedisServer::start();
    for mut wire in [redis.wire(), quorum.lockgate.wire()] {
        assert_eq!(wire.run("SETNX account:7:lock fraud"), Reply::Int(1));
        assert_eq!(wire.run("SET account:8:lock fraud NX"), OK());
        assert_eq!([wire.run("PTTL account:7:lock"), wire.run("PTTL account:8:lock")], [-1, -1].map(Reply::Int));
    }
    let is_unlimited = |master: &RedisServer| master.side_wire().run("PTTL account:7:lock").int() == -1;
    eventually("no master has an expiry", || quorum.masters.iter().all(is_unlimited).then_some(()));
}

#[test]
fn a_lease_above_two_hours_is_refused() {
    let quorum = Quorum::start();
    let mut wire = quorum.lockgate.wire();
    for line in [
        "SET lock:1 ann NX PX 7200001",
        "SET lock:1 ann NX EX 86400",
        "SET lock:1 ann NX EXAT 9000000000",
        "EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c 1 lock:1 ann 86400000",
        "LOCK.ACQUIRE lock:1 ann TTL 7200001",
    ] {
        assert!(wire.run(line).is_error("LIMIT the longest lease of 'lock:1' is 7200000 ms"), "{line}");
    }
    assert_eq!(quorum.holders("lock:1"), everywhere(None));
    assert_eq!(wire.run("SET lock:1 ann NX PX 7200000"), OK());
    assert_eq!(wire.run("LOCK.ACQUIRE daily ann TTL 86400000 WITHTTL").items()[1], Reply::Int(7_200_000));
}

#[test]
fn a_rule_or_a_users_limit_still_shortens_a_set_nx() {
    for config in ["lock_keys = [{ match = 'lock:*', max_ttl = '1m' }]", "acl.limits.default.max_ttl = '1m'"] {
        let quorum = Quorum::with(ServerKind::Redis70, "", config);
        let mut wire = quorum.lockgate.wire();
        assert_eq!(wire.run("SET lock:1 ann NX EX 86400"), OK());
        assert!((1..=60_000).contains(&wire.run("PTTL lock:1").int()), "{config}");
    }
}

#[test]
fn persistent_masters_take_a_set_nx_of_any_length() {
    let quorum = Quorum::with(ServerKind::Redis70, "persistent=1", "");
    let mut wire = quorum.lockgate.wire();
    assert_eq!(wire.run("SET lock:1 ann NX EX 86400"), OK());
    assert!(wire.run("PTTL lock:1").int() > 86_000_000);
}

#[test]
fn the_restart_guard_outlasts_the_longer_limit_of_a_rule() {
    let config = "max_ttl = '1s'\ndefault_ttl = '1s'\nlock_keys = [{ match = 'job', max_ttl = '1h' }]";
    let mut quorum = Quorum::with(ServerKind::Redis70, "", config);
    let mut wire = quorum.lockgate.wire();
    wire.run("LOCK.ACQUIRE job ann TTL 3600000").int();
    await_holder(&quorum, "job", Some("ann"));
    quorum.masters[1..].iter_mut().for_each(RedisServer::restart_empty);
    let rival = wire.run("LOCK.ACQUIRE job bob WAIT 4000");
    assert!(!matches!(rival, Reply::Int(_)), "{rival:?}");
}
