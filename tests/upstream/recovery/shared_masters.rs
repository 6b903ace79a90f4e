//! Masters that Lockgate does not have to itself: they are full, restrict its users, or have direct clients.

use super::key_states::{Keys, Rule, release, start_with_rules, take, token};
use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, ServerKind, eventually};

#[test]
fn a_release_at_maxmemory_stays_released() {
    for failure in [Failure::Crash, Failure::EmptyRestart] {
        let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 2);
        let mut clients = deployment.clients();
        let mut keys = Keys::default();
        let mut locks = Vec::new();
        for node in 0..2 {
            for rule in Rule::ALL {
                let lock = keys.add(*rule, &format!("released through node {node}"));
                take(&mut clients[0], &lock, &token(1));
                locks.push((node, lock));
            }
            clients[0].acquire(&format!("native-{node}"), "ann");
            keys.add_in_db(0, &key(&format!("native-{node}")), &format!("released through node {node}"));
        }
        take(&mut clients[0], &keys.add(Rule::Declared, "still held"), &token(1));
        deployment.upstream.stop_replication();
        // The restart undoes this.
        deployment.upstream.master().side_wire().run("CONFIG SET maxmemory 1");
        locks.iter().for_each(|(node, lock)| release(&mut clients[*node], lock, &token(1)));
        (0..2).for_each(|node| clients[node].release(&format!("native-{node}"), "ann"));
        keys.assert_survive(&mut deployment, failure);
    }
}

/// The rights that version 0.3.0 documents for both users. They lack `INCR`, and a client's user lacks `MGET`.
const COMMON_RIGHTS: &str = "~lock:* ~lockgate:* +eval +evalsha +exists +get +set +del +pexpire +pttl +hget +hset \
    +hdel +hgetall +type +strlen +hlen +hexists +hrandfield +zcard +zscore +zrange +getrange +scan +asking +time +zadd \
    +zrem +multi +exec +discard +info +reset +publish";
const NODE_RIGHTS: &str = "+@connection +select &lockgate:* +subscribe +cluster|nodes +cluster|slots +cluster|info \
    +client|tracking +mget +client|id +client|list +client|kill +command +config|get +slowlog|get";
const CLIENT_RIGHTS: &str = "+watch +pubsub|numsub +pubsub|numpat";

#[test]
fn users_with_the_rights_of_version_0_3_0_stay_protected() {
    let users = format!(
        "--user node on >secret {COMMON_RIGHTS} {NODE_RIGHTS} --user app on >secret {COMMON_RIGHTS} {CLIENT_RIGHTS}"
    );
    let upstream = Upstream::for_failovers_with(
        UpstreamKind::OneServer,
        ServerKind::Redis70,
        &users.split(' ').collect::<Vec<_>>(),
    );
    let mut deployment = Deployment::start(upstream, 0, "");
    for node in 0..2 {
        let url = deployment.upstream.url_for(node).replace("://", "://node:secret@");
        deployment.nodes.push(Lockgate::serve(&["--upstream", &url], Some(LONG_GRACE)));
    }
    deployment.await_discovery();
    let [mut a, mut b] = deployment.clients();
    let mut keys = Keys::default();
    for client in [&mut a, &mut b] {
        client.run("AUTH app secret");
    }
    for name in ["released", "renewed", "expire"] {
        a.set_nx(name, &token(1), LONG_MS);
    }
    a.acquire("native-released", "ann");
    deployment.upstream.stop_replication();
    a.set_nx("taken", &token(1), LONG_MS);
    a.acquire("native", "ann");
    b.release("native-released", "ann");
    assert_eq!(b.call(&["EVAL", RELEASE_SCRIPT, "1", &key("released"), &token(1)]), Reply::Int(1));
    assert_eq!(b.call(&["EVAL", RENEW_SCRIPT, "1", &key("renewed"), &token(1), "1200000"]), Reply::Int(1));
    assert_eq!(b.run(&format!("PEXPIRE {} 1200000", key("expire"))), Reply::Int(1));
    for name in ["released", "renewed", "expire", "taken", "native", "native-released"] {
        keys.add_in_db(0, &key(name), "by a restricted user");
    }
    keys.assert_survive(&mut deployment, Failure::Crash);
    keys.assert_survive(&mut deployment, Failure::EmptyRestart);
    for mut client in deployment.clients() {
        assert_eq!(client.run("LOCK.HEALTH").field("unprotected_locks"), Reply::Int(0));
    }
}

/// Takes and releases locks in several ways, and returns their names.
fn use_locks(clients: &mut [Client; 2], prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    for node in 0..2 {
        let [script, del, native] = ["script", "del", "native"].map(|how| format!("{prefix}-{how}-{node}"));
        clients[0].set_nx(&script, &token(1), LONG_MS);
        clients[node].release_by_script(&script, &token(1));
        clients[0].set_nx(&del, &token(1), LONG_MS);
        clients[node].run(&format!("DEL {}", key(&del)));
        clients[0].acquire(&native, "ann");
        clients[node].release(&native, "ann");
        names.extend([script, del, native]);
    }
    names
}

#[test]
fn a_recovery_keeps_the_lock_of_a_direct_client_on_a_key_that_was_released() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut clients = deployment.clients();
    clients[1].acquire("held", "bob");
    let [before, during] = ["before", "during"].map(|prefix| use_locks(&mut clients, prefix));
    deployment.upstream.route(0).cut();
    deployment.pause(1);
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut master = deployment.upstream.master().side_wire();
    let set_nx = |name: &String| format!("SET {} {} NX PX {LONG_MS}", key(name), token(2));
    before.iter().for_each(|name| assert_eq!(master.run(&set_nx(name)).text(), "OK"));
    deployment.upstream.route(0).heal();
    eventually("a recovery has begun", || (master.run("EXISTS lockgate:nodes") == Reply::Int(1)).then_some(()));
    during.iter().for_each(|name| assert_eq!(master.run(&set_nx(name)).text(), "OK"));
    deployment.resume(1);
    clients[0].assert_held("held", "bob");
    for name in before.iter().chain(&during) {
        assert_eq!(clients[0].get(name), Reply::bulk(token(2)), "{name}");
    }
}
