//! A lock is protected whichever command takes it, and every later write to it counts.

use super::key_states::{Keys, Rule, start_with_rules, take, token};
use lockgate_testkit::client::{Client, LONG_MS, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Failure, UpstreamKind};
use lockgate_testkit::{Reply, ServerKind, SetOnDrop, Wire};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The rules under which a sequence of commands is tried, and that sequence. [`run`] has the placeholders.
type Case = (&'static [Rule], &'static str);

const TAKES: &[Case] = &[
    (Rule::ALL, "SET $key $token NX GET PX 600000"),
    (Rule::ALL, "SET $key $token NX EXAT 4000000000"),
    (Rule::ALL, "SETNX $key $token; PEXPIRE $key 600000"),
    (Rule::ALL, "MSETNX $key $token; EXPIRE $key 600"),
    (Rule::ALL, "MULTI; SET $key $token NX PX 600000; EXEC"),
    (Rule::ALL, "MULTI; SETNX $key $token; EXPIRE $key 600; EXEC"),
    (Rule::DECLARED, "HSETNX $key $token 1; PEXPIRE $key 600000"),
    (Rule::DECLARED, "FCALL take 1 $key $token"),
    (Rule::DECLARED, "EVAL $take_last 1 $key 1"),
    (Rule::DECLARED, "EVAL $take_last 2 data:{b} $key $token"),
    (Rule::DECLARED, "EVAL $take_permit 1 $key ann; EVAL $take_permit 1 $key bob"),
    (Rule::DECLARED, "MULTI; EVAL $take_last 1 $key $token; EXEC"),
    (&[Rule::Declared], "SET $key $token PX 600000"),
    (&[Rule::Declared], "SETEX $key 600 1"),
    (&[Rule::Declared], "GETSET $key $token; EXPIRE $key 600"),
    (&[Rule::Declared], "MULTI; INCR $key; EXPIRE $key 600; EXEC"),
    (&[Rule::Declared], "SET data:{b} $token PX 600000; RENAME data:{b} $key"),
];
const TAKES_OF_REDIS_8: &[Case] = &[
    (Rule::ALL, "MSETEX 1 $key $token NX PX 600000"),
    (Rule::DECLARED, "HSETNX $key $token 1; PEXPIRE $key 600000; HPEXPIRE $key 300000 FIELDS 1 $token"),
    (Rule::DECLARED, "HSETNX $key ann 1; PEXPIRE $key 600000; HSETEX $key PX 300000 FIELDS 1 bob 1"),
];

/// Each finds the key held with `$token`.
const WRITES: &[Case] = &[
    (Rule::ALL, "EXPIRE $key 1200"),
    (Rule::ALL, "PEXPIRE $key 300000"),
    (Rule::ALL, "GETEX $key PX 1200000"),
    (Rule::ALL, "SET $key $token XX PX 1200000"),
    (Rule::ALL, "SET $key $other XX KEEPTTL"),
    (Rule::ALL, "MULTI; PEXPIRE $key 1200000; EXEC"),
    (Rule::ALL, "EVAL $renew 1 $key $token 1200000"),
    (Rule::ALL, "LOCK.GUARD $guard $fence SET $key $other PX 1200000"),
    (Rule::DECLARED, "SET $key 0 XX KEEPTTL; INCR $key; INCR $key"),
    (Rule::DECLARED, "APPEND $key more"),
];
const WRITES_OF_REDIS_8: &[Case] = &[
    (Rule::ALL, "SET $key $token IFEQ $token PX 1200000"),
    (Rule::ALL, "SET $key $other IFEQ $token KEEPTTL"),
    (Rule::ALL, "DELEX $key IFEQ $token"),
];

const TAKE_LAST: &str = "return redis.call('set', KEYS[#KEYS], ARGV[1], 'nx', 'px', 600000) and 1 or 0";
const TAKE_PERMIT: &str = "redis.call('zadd', KEYS[1], 1.5, ARGV[1]) return redis.call('pexpire', KEYS[1], 600000)";
const LIBRARY: &str = "#!lua name=locks\nredis.register_function('take', function(keys, args) \
    return redis.call('set', keys[1], args[1], 'nx', 'px', 600000) and 1 or 0 end)";

fn run(client: &mut Client, commands: &str, lock: &str) {
    for line in commands.split("; ") {
        let fill = |word: &str| match word {
            "$key" => lock.to_owned(),
            "$token" => token(1),
            "$other" => token(2),
            "$large" => "x".repeat(2 << 20),
            "$guard" => key("guard"),
            "$fence" => client.acquire("guard", "ann").to_string(),
            "$renew" => RENEW_SCRIPT.to_owned(),
            "$take_last" => TAKE_LAST.to_owned(),
            "$take_permit" => TAKE_PERMIT.to_owned(),
            word => word.to_owned(),
        };
        let args: Vec<String> = line.split(' ').map(fill).collect();
        client.call(&args.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

fn under_each_rule(cases: &[Case]) -> impl Iterator<Item = (Rule, &'static str)> {
    cases.iter().flat_map(|(rules, commands)| rules.iter().map(|rule| (*rule, *commands)))
}

/// The first failure loses the cases' commands, and the second one loses everything.
fn assert_survive_both_failures(keys: &Keys, deployment: &mut Deployment) {
    keys.assert_survive(deployment, Failure::Crash);
    deployment.upstream.repair();
    keys.assert_survive(deployment, Failure::EmptyRestart);
}

fn assert_takes_are_restored(topology: UpstreamKind, kind: ServerKind, cases: &[Case]) {
    let mut deployment = start_with_rules(topology, kind, 2);
    let mut client = deployment.client(0);
    let mut keys = Keys::default();
    deployment.upstream.master().side_wire().call(&["FUNCTION", "LOAD", LIBRARY]);
    deployment.upstream.stop_replication();
    for (rule, commands) in under_each_rule(cases) {
        let lock = keys.add(rule, commands);
        run(&mut client, commands, &lock);
        assert!(client.run(&format!("PTTL {lock}")).int() > 0, "{commands} takes no lock");
    }
    assert_survive_both_failures(&keys, &mut deployment);
}

fn assert_writes_are_restored(topology: UpstreamKind, kind: ServerKind, cases: &[Case]) {
    let mut deployment = start_with_rules(topology, kind, 2);
    let mut clients = deployment.clients();
    let mut keys = Keys::default();
    let mut writes = Vec::new();
    for node in 0..2 {
        for (rule, commands) in under_each_rule(cases) {
            let lock = keys.add(rule, &format!("taken through node 0, then through node {node}: {commands}"));
            take(&mut clients[0], &lock, &token(1));
            writes.push((node, commands, lock));
        }
    }
    deployment.upstream.stop_replication();
    for (node, commands, lock) in writes {
        run(&mut clients[node], commands, &lock);
    }
    assert_survive_both_failures(&keys, &mut deployment);
}

#[test]
fn every_way_of_taking_a_lock_protects_it() {
    assert_takes_are_restored(UpstreamKind::OneServer, ServerKind::Redis70, TAKES);
}

#[test]
fn every_way_of_taking_a_lock_protects_it_in_a_cluster() {
    assert_takes_are_restored(UpstreamKind::Cluster, ServerKind::Redis70, TAKES);
}

#[test]
fn msetex_and_the_expiries_of_fields_are_restored_on_redis_86() {
    assert_takes_are_restored(UpstreamKind::OneServer, ServerKind::Redis86, TAKES_OF_REDIS_8);
}

#[test]
fn every_write_through_either_node_is_restored() {
    assert_writes_are_restored(UpstreamKind::OneServer, ServerKind::Redis70, WRITES);
}

#[test]
fn every_write_through_either_node_is_restored_under_sentinel() {
    assert_writes_are_restored(UpstreamKind::Sentinel, ServerKind::Redis70, WRITES);
}

#[test]
fn every_write_through_either_node_is_restored_in_a_cluster() {
    assert_writes_are_restored(UpstreamKind::Cluster, ServerKind::Redis70, WRITES);
}

#[test]
fn conditional_writes_are_restored_on_redis_86() {
    assert_writes_are_restored(UpstreamKind::OneServer, ServerKind::Redis86, WRITES_OF_REDIS_8);
}

#[test]
fn a_value_that_was_replaced_by_nothing_restorable_does_not_return() {
    let cases: &[Case] = &[
        (Rule::ALL, "SET $key $large PX 600000"),
        (Rule::ALL, "LOCK.GUARD $guard $fence DEL $key"),
        (Rule::ALL, "RENAME $key data:{b}"),
        (Rule::ALL, "MULTI; DEL $key; RPUSH $key item; EXEC"),
    ];
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
    let mut clients = deployment.clients();
    let mut locks = Vec::new();
    for node in 0..2 {
        for (rule, commands) in under_each_rule(cases) {
            let lock = rule.key(locks.len());
            take(&mut clients[0], &lock, &token(1));
            run(&mut clients[node], commands, &lock);
            locks.push((lock, node, commands));
        }
    }
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    locks.retain(|(lock, ..)| clients[0].run(&format!("EXISTS {lock}")) == Reply::Int(1));
    assert!(locks.is_empty(), "these exist: {locks:?}");
}

#[test]
fn any_renewal_protects_a_lock_whose_node_has_crashed() {
    let cases: &[Case] = &[
        (Rule::DECLARED, "GET $key; EXPIRE $key 1200"),
        (Rule::DECLARED, "SET $key $token XX EX 1200"),
        (Rule::ALL, "EVAL $renew 1 $key $token 1200000"),
    ];
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
    let mut keys = Keys::default();
    let mut renewals = Vec::new();
    for node in 0..2 {
        for (rule, commands) in under_each_rule(cases) {
            let lock = keys.add(rule, &format!("through node {node}: {commands}"));
            take(&mut deployment.client(0), &lock, &token(1));
            renewals.push((node, commands, lock));
        }
    }
    deployment.restart_node(0);
    deployment.await_discovery();
    for (node, commands, lock) in renewals {
        run(&mut deployment.client(node), commands, &lock);
    }
    keys.assert_survive(&mut deployment, Failure::EmptyRestart);
}

/// The first node holds locks in the databases 0 to 2. One of their keys is held in all three.
fn assert_databases_survive(commands: &str) {
    for node in 0..2 {
        let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
        let mut keys = Keys::default();
        for db in 0..3 {
            let mut client = deployment.client(0).in_db(db);
            client.acquire(&format!("native-{db}"), "ann");
            client.set_nx(&format!("library-{db}"), &token(1), LONG_MS);
            client.set_nx("everywhere", &token(db as usize), LONG_MS);
            for name in [format!("native-{db}"), format!("library-{db}"), "everywhere".into()] {
                keys.add_in_db(db, &key(&name), &format!("through node {node}: {commands}"));
            }
        }
        run(&mut deployment.client(node), commands, "");
        for db in 0..2 {
            deployment.client(0).in_db(db).set_nx("later", &token(1), LONG_MS);
            keys.add_in_db(db, &key("later"), "taken afterwards");
        }
        keys.assert_survive(&mut deployment, Failure::EmptyRestart);
    }
}

#[test]
fn a_flush_in_a_transaction_ends_only_the_locks_of_its_database() {
    assert_databases_survive("MULTI; SELECT 1; FLUSHDB; EXEC");
}

#[test]
fn swapdb_changes_the_locks_of_both_databases() {
    assert_databases_survive("SWAPDB 0 1");
}

/// Redisson's `isHeldByCurrentThread` and redis-py's `owned` are such reads. Told no, a holder abandons its lock.
#[test]
fn a_read_of_a_lock_waits_for_its_recovery() {
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
    Rule::ALL.iter().for_each(|rule| take(&mut deployment.client(0), &rule.key(1), &token(1)));
    deployment.pause(0);
    deployment.begin_recovery();
    let readers = Rule::ALL.iter().map(|rule| {
        let mut reader = deployment.nodes[1].wire();
        reader.ask(&["GET", &rule.key(1)]);
        reader
    });
    let mut readers: Vec<_> = readers.collect();
    // Data is served meanwhile, so a read that did not wait has had its turn.
    assert_eq!(deployment.client(1).run("GET data"), Reply::Nil);
    deployment.resume(0);
    let replies: Vec<_> = readers.iter_mut().map(Wire::reply).collect();
    assert_eq!(replies, vec![Reply::bulk(token(1)); Rule::ALL.len()], "{:?}", Rule::ALL);
}

/// A read can be on its way before its node knows of the failover, and follow a redirect or a new link to the new master.
fn assert_reads_find_the_lock_throughout(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start_with_rules(topology, ServerKind::Redis70, 2);
    let lock = Rule::Declared.key(1);
    let should_stop = AtomicBool::new(false);
    deployment.upstream.stop_replication();
    take(&mut deployment.client(0), &lock, &token(1));
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&should_stop);
        for mut reader in deployment.clients() {
            let lock = &lock;
            let should_stop = &should_stop;
            scope.spawn(move || {
                while !should_stop.load(Ordering::SeqCst) {
                    assert_eq!(reader.call(&["GET", lock]), Reply::bulk(token(1)), "{topology:?}, {failure:?}");
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
        deployment.upstream.fail(failure);
        (0..2).for_each(|node| _ = deployment.await_grants(node));
    });
}

#[test]
fn reads_find_a_lock_throughout_a_restart() {
    assert_reads_find_the_lock_throughout(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn reads_find_a_lock_throughout_a_takeover_in_a_cluster() {
    assert_reads_find_the_lock_throughout(UpstreamKind::Cluster, Failure::Takeover);
}
