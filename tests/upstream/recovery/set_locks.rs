//! Locks that a plain `SET` takes under `set_acquires`. They have no expiry, and may be large.

use lockgate_testkit::client::{Client, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Admin, Lockgate, Reply, eventually};

const RULE: &str = "lock_keys = [{ match = 'lock:*', set_acquires = true, owner = '/owner' }]\n";
const VALUE_BYTES_MAX: usize = 1 << 20;

fn start(upstream: Upstream, count: usize) -> Deployment {
    Deployment::start(upstream, count, &format!("{LONG_GRACE}{RULE}"))
}

fn document(owner: &str, bytes: usize) -> String {
    let end = format!(r#"", "owner": "{owner}"}}"#);
    format!(r#"{{"text": "{}{end}"#, "x".repeat(bytes - end.len() - 10))
}

fn set(client: &mut Client, name: &str, value: &str) {
    assert_eq!(client.call(&["SET", &key(name), value]), Reply::Simple("OK".into()));
}

#[track_caller]
fn assert_stored(client: &mut Client, name: &str, value: &str) {
    // A lock command is answered once its node has recovered.
    client.call(&["LOCK.INFO", &key(name)]);
    assert!(client.call(&["GET", &key(name)]) == Reply::bulk(value), "{name} has another value");
    assert_eq!(client.call(&["PTTL", &key(name)]), Reply::Int(-1));
}

fn await_leases(node: &Lockgate, count: usize) {
    let line = format!("lockgate_reclaim_leases {count}\n");
    eventually("the node has its leases", || Admin::of(node).ask("GET", "/metrics").body.contains(&line).then_some(()));
}

fn assert_restored(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(Upstream::for_failovers(topology), 2);
    let [mut a, mut b] = deployment.clients();
    let [ann, bob, later, large] = [("ann", 100), ("bob", 100), ("ann", 5000), ("ann", VALUE_BYTES_MAX)]
        .map(|(owner, bytes)| document(owner, bytes));
    set(&mut a, "handed-over", &ann);
    set(&mut a, "repeated", &ann);
    deployment.upstream.stop_replication();
    set(&mut a, "new", &ann);
    set(&mut a, "large", &large);
    set(&mut b, "repeated", &later);
    assert_eq!(b.call(&["DEL", &key("handed-over")]), Reply::Int(1));
    set(&mut b, "handed-over", &bob);
    set(&mut a, "released", &ann);
    assert_eq!(b.call(&["DEL", &key("released")]), Reply::Int(1));
    assert_eq!(b.call(&["EVAL", "return redis.call('exists', KEYS[1])", "1", &key("large")]), Reply::Int(1));
    deployment.upstream.fail(failure);

    deployment.await_grants(0);
    for (name, value) in [("new", &ann), ("large", &large), ("repeated", &later), ("handed-over", &bob)] {
        assert_stored(&mut a, name, value);
    }
    assert_eq!(a.call(&["EXISTS", &key("released")]), Reply::Int(0));
    assert_eq!([a.stat("reclaim_conflicts"), b.stat("reclaim_conflicts")], [0, 0]);
}

#[test]
fn they_are_restored_to_an_empty_server() {
    assert_restored(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn they_replace_the_values_of_earlier_holders() {
    assert_restored(UpstreamKind::OneServer, Failure::Crash);
}

#[test]
fn they_survive_a_failover_in_a_cluster() {
    assert_restored(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn a_node_adopts_those_that_exist_and_forgets_one_that_is_deleted_directly() {
    let mut upstream = Upstream::for_failovers(UpstreamKind::OneServer);
    let value = document("ann", 100_000);
    let mut direct = upstream.master().wire();
    for (db, name) in [("3", "elsewhere"), ("0", "kept"), ("0", "deleted")] {
        direct.call(&["SELECT", db]);
        direct.call(&["SET", &key(name), &value]);
    }
    direct.run("SET data 1");
    let node = Lockgate::serve(&["--upstream", &upstream.url_for(0), "--admin", "127.0.0.1:0"], Some(RULE));
    let mut client = Client::new(&node);
    await_leases(&node, 3);
    direct.call(&["DEL", &key("deleted")]);
    await_leases(&node, 2);
    upstream.fail(Failure::EmptyRestart);

    client.acquire("other", "bob");
    assert_stored(&mut client, "kept", &value);
    assert_stored(&mut Client::new(&node).in_db(3), "elsewhere", &value);
    assert_eq!(client.call(&["EXISTS", &key("deleted"), "data"]), Reply::Int(0));
}

#[test]
fn they_stay_protected_when_their_node_stops() {
    let mut deployment = start(Upstream::for_failovers(UpstreamKind::OneServer), 2);
    let [mut a, mut b] = deployment.clients();
    let value = document("ann", VALUE_BYTES_MAX);
    set(&mut a, "project", &value);
    deployment.stop_node(0);
    deployment.upstream.fail(Failure::EmptyRestart);

    deployment.await_grants(1);
    assert_stored(&mut b, "project", &value);
}
