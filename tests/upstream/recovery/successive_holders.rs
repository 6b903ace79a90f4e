//! Keys that have had several holders or rivals, through both nodes. Only the latest state is restored.

use super::key_states::{Keys, Rule, release, start_with_rules, take, token};
use lockgate_testkit::client::{LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT};
use lockgate_testkit::upstream::{Failure, UpstreamKind};
use lockgate_testkit::{Reply, ServerKind};

/// Takes or extends, like the script of Spring's `RedisLockRegistry`, whose token is the same for all its holds.
const OBTAIN: &str = "local holder = redis.call('GET', KEYS[1]) \
    if holder == ARGV[1] then redis.call('PEXPIRE', KEYS[1], ARGV[2]) return true \
    elseif not holder then redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]) return true end return false";

fn assert_reused_tokens_survive_a_lossless_failure(topology: UpstreamKind) {
    let mut deployment = start_with_rules(topology, ServerKind::Redis70, 2);
    let mut clients = deployment.clients();
    let mut keys = Keys::default();
    for rule in Rule::ALL {
        for choices in 0..16 {
            let [first, releaser, second, by_script] = [0, 1, 2, 3].map(|bit| choices >> bit & 1);
            let lock = keys.add(*rule, &format!("nodes {first}, {releaser}, {second}; by script: {by_script}"));
            for (node, is_released) in [(first, true), (second, false)] {
                if by_script == 1 {
                    let reply = clients[node].call(&["EVAL", OBTAIN, "1", &lock, &token(1), &LONG_MS.to_string()]);
                    assert_eq!(reply, Reply::Int(1));
                } else {
                    take(&mut clients[node], &lock, &token(1));
                }
                if is_released {
                    release(&mut clients[releaser], &lock, &token(1));
                }
            }
        }
    }
    deployment.upstream.stop_replication();
    keys.assert_survive(&mut deployment, Failure::Crash);
}

#[test]
fn a_reused_token_survives_a_restart_that_loses_nothing() {
    assert_reused_tokens_survive_a_lossless_failure(UpstreamKind::OneServer);
}

#[test]
fn a_reused_token_survives_a_promotion_that_loses_nothing() {
    assert_reused_tokens_survive_a_lossless_failure(UpstreamKind::Cluster);
}

#[test]
fn the_release_script_of_a_refused_rival_does_not_end_a_lock_that_is_passed_on() {
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
    let [mut a, mut b] = deployment.clients();
    let mut keys = Keys::default();
    for rule in Rule::ALL {
        let lock = keys.add(*rule, "extended after a rival's release script");
        take(&mut a, &lock, &token(1));
        assert_eq!(b.run(&format!("SET {lock} {} NX PX {LONG_MS}", token(2))), Reply::Nil);
        assert_eq!(b.call(&["EVAL", RELEASE_SCRIPT, "1", &lock, &token(2)]), Reply::Int(0));
        assert_eq!(a.call(&["EVAL", RENEW_SCRIPT, "1", &lock, &token(1), "1200000"]), Reply::Int(1));
    }
    deployment.stop_node(0);
    keys.assert_survive(&mut deployment, Failure::EmptyRestart);
}

#[test]
fn a_holder_replaces_a_deleted_one_in_every_restart_from_the_same_snapshot() {
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
    let mut clients = deployment.clients();
    let mut keys = Keys::default();
    let mut locks = Vec::new();
    for rule in Rule::ALL {
        for (deleter, taker) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let lock = keys.add(*rule, &format!("deleted through node {deleter}, taken through node {taker}"));
            take(&mut clients[0], &lock, &token(1));
            locks.push((lock, deleter, taker));
        }
    }
    deployment.upstream.stop_replication();
    for (lock, deleter, taker) in locks {
        assert_eq!(clients[deleter].run(&format!("DEL {lock}")), Reply::Int(1));
        take(&mut clients[taker], &lock, &token(2));
    }
    keys.assert_survive(&mut deployment, Failure::Crash);
    keys.assert_survive(&mut deployment, Failure::Crash);
}

fn assert_the_first_of_many_holders_does_not_return(topology: UpstreamKind) {
    const HOLDERS: usize = 100;
    let mut deployment = start_with_rules(topology, ServerKind::Redis70, 2);
    let mut clients = deployment.clients();
    let mut keys = Keys::default();
    let mut locks = Vec::new();
    for rule in Rule::ALL {
        for stays_held in [false, true] {
            let lock = keys.add(*rule, &format!("the last holder stays: {stays_held}"));
            take(&mut clients[0], &lock, &token(1));
            locks.push((lock, stays_held));
        }
    }
    deployment.upstream.stop_replication();
    let mut random = fastrand::Rng::with_seed(65);
    for (lock, stays_held) in locks {
        for holder in 1..HOLDERS {
            release(&mut clients[random.usize(..2)], &lock, &token(holder));
            take(&mut clients[random.usize(..2)], &lock, &token(holder + 1));
        }
        if !stays_held {
            release(&mut clients[random.usize(..2)], &lock, &token(HOLDERS));
        }
    }
    keys.assert_survive(&mut deployment, Failure::Crash);
}

#[test]
fn the_first_of_many_holders_does_not_return_from_a_snapshot() {
    assert_the_first_of_many_holders_does_not_return(UpstreamKind::OneServer);
}

#[test]
fn the_first_of_many_holders_does_not_return_from_a_replica() {
    assert_the_first_of_many_holders_does_not_return(UpstreamKind::Sentinel);
}
