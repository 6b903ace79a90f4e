//! Libraries' locks in hashes and sorted sets, and scripts that take several keys.

use super::slot_moves::run_on;
use crate::cluster::redisson::renewal_script;
use lockgate_testkit::client::{self, Client, LONG_MS, RELEASE_SCRIPT};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Reply, eventually};

/// A re-entrant lock with a count for its holder, like Redisson's.
const HASH_TAKE: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return 0 end \
    redis.call('hincrby', KEYS[1], ARGV[1], 1) redis.call('pexpire', KEYS[1], ARGV[2]) return 1";
const HASH_RELEASE: &str = "if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return 0 end \
    if redis.call('hincrby', KEYS[1], ARGV[1], -1) == 0 then redis.call('del', KEYS[1]) end return 1";
/// A semaphore with three permits, which is released with `ZREM`.
const PERMIT_TAKE: &str = "if redis.call('zcard', KEYS[1]) >= 3 then return 0 end \
    redis.call('zadd', KEYS[1], 1.5, ARGV[1]) redis.call('pexpire', KEYS[1], ARGV[2]) return 1";
const TAKE_ALL: &str = "for _, key in ipairs(KEYS) do if redis.call('exists', key) == 1 then return 0 end end \
    for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'px', ARGV[2]) end return 1";
const RELEASE_ALL: &str = "for _, key in ipairs(KEYS) do if redis.call('get', key) ~= ARGV[1] then return 0 end end \
    return redis.call('del', unpack(KEYS))";
const DETECTION: &str = "lock_keys = [{ match = '*', fair = true }]\n";

/// Returns a key of one family, whose ID stands for `name`.
fn key(name: &str) -> String {
    client::key(&format!("job:{}", name.bytes().map(u32::from).sum::<u32>()))
}

fn token(name: &str) -> String {
    format!("the-token-of-{name}-0123")
}

fn call(client: &mut Client, script: &str, keys: &[&str], name: &str) -> i64 {
    let count = keys.len().to_string();
    client.call(&[&["EVAL", script, &count], keys, &[&token(name), &LONG_MS.to_string()]].concat()).int()
}

fn release_permit(client: &mut Client, key: &str, name: &str) {
    assert_eq!(client.call(&["ZREM", key, &token(name)]), Reply::Int(1));
}

fn permits(client: &mut Client, key: &str) -> Vec<String> {
    client.run(&format!("ZRANGE {key} 0 -1")).items().iter().map(Reply::text).collect()
}

/// Waits until the other nodes know what the first has learnt. They answer a query after the messages that were sent before it.
fn await_messages(deployment: &Deployment) {
    deployment.client(0).run("LOCK.QUEUE none");
}

/// Starts nodes that know both kinds of lock, and that the keys of [`key`] are locks.
fn start(topology: UpstreamKind, count: usize) -> Deployment {
    let deployment = Deployment::start(Upstream::for_failovers(topology), count, &format!("{LONG_GRACE}{DETECTION}"));
    let mut client = deployment.client(0);
    assert_eq!(call(&mut client, HASH_TAKE, &[&key("first")], "ann"), 1);
    assert_eq!(call(&mut client, HASH_RELEASE, &[&key("first")], "ann"), 1);
    assert_eq!(call(&mut client, PERMIT_TAKE, &[&key("first")], "ann"), 1);
    release_permit(&mut client, &key("first"), "ann");
    await_messages(&deployment);
    deployment
}

fn assert_restored_with_counts_and_holders(topology: UpstreamKind, count: usize, failure: Failure) {
    let mut deployment = start(topology, count);
    let [mut a, mut b] = [deployment.client(0), deployment.client(count - 1)];
    let [reentered, released, pool, handed_over] = ["reentered", "released", "pool", "handed-over"].map(key);
    for name in [&reentered, &released, &handed_over] {
        assert_eq!(call(&mut a, HASH_TAKE, &[name], "ann"), 1);
    }
    assert_eq!(["ann", "bob"].map(|name| call(&mut a, PERMIT_TAKE, &[&pool], name)), [1, 1]);
    deployment.upstream.stop_replication();
    for _ in 0..2 {
        assert_eq!(call(&mut a, HASH_TAKE, &[&reentered], "ann"), 1);
    }
    assert_eq!(call(&mut b, HASH_RELEASE, &[&reentered], "ann"), 1);
    assert_eq!(call(&mut b, HASH_RELEASE, &[&released], "ann"), 1);
    assert_eq!(call(&mut a, HASH_RELEASE, &[&handed_over], "ann"), 1);
    assert_eq!(call(&mut b, HASH_TAKE, &[&handed_over], "bob"), 1);
    assert_eq!(call(&mut a, PERMIT_TAKE, &[&pool], "cat"), 1);
    release_permit(&mut b, &pool, "ann");
    deployment.upstream.fail(failure);

    assert_eq!(call(&mut b, HASH_TAKE, &[&reentered], "rival"), 0);
    assert_eq!(a.run(&format!("HGETALL {reentered}")).items(), [token("ann"), "2".into()].map(Reply::bulk));
    assert!(a.run(&format!("PTTL {reentered}")).int() > LONG_MS as i64 / 2);
    assert_eq!(a.run(&format!("EXISTS {released}")), Reply::Int(0));
    assert_eq!(a.run(&format!("HKEYS {handed_over}")).items(), [Reply::bulk(token("bob"))]);
    assert_eq!(permits(&mut a, &pool), ["bob", "cat"].map(token));
    assert_eq!(a.call(&["ZSCORE", &pool, &token("bob")]), Reply::bulk("1.5"));
    assert_eq!([a.stat("reclaim_conflicts"), b.stat("reclaim_conflicts")], [0, 0]);
}

#[test]
fn hashes_and_sorted_sets_are_restored_to_an_empty_server() {
    assert_restored_with_counts_and_holders(UpstreamKind::OneServer, 1, Failure::EmptyRestart);
    assert_restored_with_counts_and_holders(UpstreamKind::OneServer, 2, Failure::EmptyRestart);
}

#[test]
fn redissons_renewal_of_locks_in_several_slots_is_restored() {
    let mut deployment = start(UpstreamKind::Cluster, 1);
    let mut client = deployment.client(0);
    let failing = key("renewed");
    let elsewhere = failing.replace("{b}", "{a}");
    for name in [&elsewhere, &failing] {
        assert_eq!(call(&mut client, HASH_TAKE, &[name], "ann"), 1);
    }
    deployment.upstream.stop_replication();
    let lease = (3 * LONG_MS).to_string();
    let renewed =
        client.call(&["EVAL", &renewal_script(), "2", &elsewhere, &failing, &lease, &token("ann"), &token("ann")]);
    assert_eq!(renewed.items(), [1, 1].map(Reply::Int));
    deployment.upstream.fail(Failure::Crash);
    assert_eq!(call(&mut client, HASH_TAKE, &[&failing], "rival"), 0);
    assert!(client.run(&format!("PTTL {failing}")).int() > 2 * LONG_MS as i64);
}

#[test]
fn hashes_and_sorted_sets_replace_their_older_content() {
    assert_restored_with_counts_and_holders(UpstreamKind::OneServer, 1, Failure::Crash);
    assert_restored_with_counts_and_holders(UpstreamKind::OneServer, 2, Failure::Crash);
}

#[test]
fn a_permit_stays_released_although_the_only_node_has_not_seen_its_grant() {
    let mut deployment = start(UpstreamKind::OneServer, 1);
    let mut client = deployment.client(0);
    let pool = key("pool");
    assert_eq!(call(&mut client, PERMIT_TAKE, &[&pool], "ann"), 1);
    assert_eq!(deployment.upstream.master().wire().run(&format!("ZADD {pool} 1 {}", token("bob"))), Reply::Int(1));
    deployment.upstream.stop_replication();
    for name in ["bob", "ann"] {
        release_permit(&mut client, &pool, name);
    }
    deployment.upstream.fail(Failure::Crash);
    assert_eq!(call(&mut client, PERMIT_TAKE, &[&pool], "cat"), 1);
    assert_eq!(permits(&mut client, &pool), [token("cat")]);
}

#[test]
fn hashes_and_sorted_sets_survive_a_failover_in_a_cluster() {
    assert_restored_with_counts_and_holders(UpstreamKind::Cluster, 2, Failure::Crash);
}

#[test]
fn a_hash_that_was_changed_through_another_node_is_not_restored_to_its_earlier_content() {
    let mut deployment = start(UpstreamKind::OneServer, 2);
    let [mut a, mut b] = deployment.clients();
    let [edited, persisted, deleted] = ["edited", "persisted", "deleted"].map(key);
    for name in [&edited, &persisted, &deleted] {
        assert_eq!(call(&mut a, HASH_TAKE, &[name], "ann"), 1);
    }
    b.call(&["HSET", &edited, &token("ann"), "7"]);
    b.run(&format!("PERSIST {persisted}"));
    b.run(&format!("DEL {deleted}"));
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_eq!(call(&mut a, HASH_TAKE, &[&edited], "rival"), 0);
    assert_eq!(a.call(&["HGET", &edited, &token("ann")]), Reply::bulk("7"));
    assert_eq!(a.run(&format!("EXISTS {persisted} {deleted}")), Reply::Int(0));
}

#[test]
fn data_in_a_family_of_locks_is_neither_restored_nor_listed() {
    const COMPARE: &str = "return redis.call('get', KEYS[1]) == ARGV[1] and 1 or 0";
    let mut deployment = start(UpstreamKind::OneServer, 2);
    let [mut a, mut b] = deployment.clients();
    assert_eq!(a.call(&["SET", "order:1", &token("ann"), "NX", "PX", "600000"]), Reply::Simple("OK".into()));
    assert_eq!(call(&mut a, RELEASE_SCRIPT, &["order:1"], "ann"), 1);
    await_messages(&deployment);
    a.call(&["SET", "order:2", &token("code"), "PX", "600000"]);
    assert_eq!(call(&mut a, COMPARE, &["order:2"], "code"), 1);
    a.call(&["HSET", "order:3", &token("apples"), "1", &token("pears"), "2"]);
    a.run("PEXPIRE order:3 600000");
    assert_eq!(b.call(&["HDEL", "order:3", &token("pears")]), Reply::Int(1));
    assert_eq!(call(&mut a, HASH_TAKE, &["order:4"], "ann"), 1);
    let listed = a.run("LOCK.LIST 0 COUNT 1000").items()[1].items().to_vec();
    assert_eq!(listed.iter().map(|lock| lock.field("key").text()).collect::<Vec<_>>(), ["order:4"]);
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_eq!(call(&mut b, HASH_TAKE, &["order:4"], "rival"), 0);
    assert_eq!(a.run("EXISTS order:2 order:3"), Reply::Int(0));
}

#[test]
fn every_key_of_a_script_that_takes_several_is_listed_and_restored() {
    let mut deployment = start(UpstreamKind::OneServer, 2);
    let [mut a, mut b] = deployment.clients();
    let keys = ["account:1", "invoice:2", "ledger"];
    assert_eq!(call(&mut a, TAKE_ALL, &keys, "ann"), 1);
    assert_eq!(call(&mut a, RELEASE_ALL, &keys, "ann"), 3);
    await_messages(&deployment);
    assert_eq!(call(&mut b, TAKE_ALL, &keys, "bob"), 1);
    let listed = a.run("LOCK.LIST 0 COUNT 1000").items()[1].items().to_vec();
    let mut listed: Vec<String> = listed.iter().map(|lock| lock.field("key").text()).collect();
    listed.sort();
    assert_eq!(listed, keys);
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_eq!(keys.map(|key| call(&mut a, TAKE_ALL, &[key], "rival")), [0; 3]);
    assert_eq!(call(&mut b, RELEASE_ALL, &keys, "bob"), 3);
}

#[test]
fn the_holds_of_scripts_are_in_events_and_statistics_whichever_node_ends_them() {
    let deployment = start(UpstreamKind::OneServer, 2);
    let [mut a, mut b] = deployment.clients();
    let mut subscriber = deployment.nodes[0].wire();
    subscriber.run("SUBSCRIBE lockgate:events");
    let pool = key("pool");
    let mut next_event = |kinds: &[&str]| loop {
        let event: serde_json::Value = serde_json::from_str(&subscriber.reply().items()[2].text()).unwrap();
        if kinds.iter().any(|kind| event["event"] == *kind) && event["key"] != *key("first") {
            return ["event", "key", "owner"].map(|field| event[field].as_str().unwrap().to_owned());
        }
    };
    await_messages(&deployment);
    let released_before = a.stat("released") + b.stat("released");
    for name in ["ann", "bob"] {
        assert_eq!(call(&mut a, PERMIT_TAKE, &[&pool], name), 1);
        assert_eq!(next_event(&["acquired"]), ["acquired".into(), pool.clone(), token(name)]);
    }
    assert_eq!(a.stat("active_locks"), 2);
    for (client, name) in [(&mut a, "ann"), (&mut b, "bob")] {
        release_permit(client, &pool, name);
        assert_eq!(next_event(&["released"]), ["released".into(), pool.clone(), token(name)]);
    }
    assert_eq!(a.stat("active_locks"), 0);
    assert_eq!(a.stat("released") + b.stat("released"), released_before + 2);
    a.call(&["EVAL", HASH_TAKE, "1", &key("job"), &token("cat"), "1000"]);
    assert_eq!(next_event(&["expired", "released"]), ["expired".into(), key("job"), token("cat")]);
}

/// That master would refuse to create the key again.
#[test]
fn a_sorted_set_is_corrected_on_a_master_that_is_migrating_its_slot() {
    let mut deployment = start(UpstreamKind::Cluster, 2);
    let [mut a, mut b] = deployment.clients();
    let semaphore = key("semaphore");
    ["ann", "bob"].into_iter().for_each(|name| assert_eq!(call(&mut a, PERMIT_TAKE, &[&semaphore], name), 1));
    let source = deployment.upstream.cluster().master_of(&semaphore);
    run_on(&deployment, source, "SAVE");
    release_permit(&mut a, &semaphore, "bob");
    assert_eq!(call(&mut b, PERMIT_TAKE, &[&semaphore], "cat"), 1);
    deployment.upstream.cluster().begin_migration(&semaphore, (source + 1) % 3);
    run_on(&deployment, source, "CLUSTER SAVECONFIG");

    deployment.upstream.cluster_mut().servers[source].restart();
    let mut direct = deployment.upstream.cluster().servers[source].side_wire();
    let holders = Reply::Array(["ann", "cat"].map(|name| Reply::bulk(token(name))).to_vec());
    eventually("the source has the holders", || {
        (direct.run(&format!("ZRANGE {semaphore} 0 -1")) == holders).then_some(())
    });
}
