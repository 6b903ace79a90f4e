//! Locks that libraries take with `SET NX`. They have no fence, and end by commands that Lockgate only forwards.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use super::NOTICE_TIME;
use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT, RENEW_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Reply, command, eventually, tools};

#[test]
fn the_lock_of_redis_py_survives() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut script = tools::client_script("recovery.py");
    script.args(deployment.nodes.iter().map(|node| node.port().to_string()));
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let first_line = BufReader::new(child.stdout.take().unwrap()).lines().next();
    assert!(first_line.is_some(), "the script failed: {:?}", child.wait());
    deployment.upstream.fail(Failure::Crash);
    // Closes the script's input, which lets it continue.
    assert!(child.wait().unwrap().success());
}

#[test]
fn holds_with_equal_values_are_told_apart() {
    for failure in [Failure::Crash, Failure::EmptyRestart] {
        let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
        let mut clients = deployment.clients();
        // Each digit of a name is the node of one step: take, release, take, release.
        let steps = |length: usize| (0..1 << length).map(move |nodes: u32| format!("{nodes:0length$b}"));
        let names: Vec<String> = (2..=4).flat_map(steps).collect();
        for step in 0..4 {
            for name in names.iter().filter(|name| name.len() > step) {
                let client = &mut clients[usize::from(name.as_bytes()[step] == b'1')];
                match step {
                    0 => client.set_nx(name, "ann", LONG_MS / 2),
                    2 => client.set_nx(name, "ann", LONG_MS),
                    _ => client.release_by_script(name, "ann"),
                }
            }
            if step == 0 {
                deployment.upstream.stop_replication();
            }
        }
        deployment.upstream.fail(failure);
        deployment.await_grants(0);
        for name in &names {
            let ttl_ms = clients[0].run(&format!("PTTL {}", key(name))).int();
            let is_right = if name.len() == 3 { ttl_ms > LONG_MS as i64 / 2 } else { ttl_ms == -2 };
            assert!(is_right, "{failure:?}: '{name}' has PTTL {ttl_ms}");
        }
    }
}

#[test]
fn a_lock_that_is_released_through_another_node_at_once_stays_released() {
    use Failure::{Crash, EmptyRestart};
    for (topology, failure) in
        [(UpstreamKind::OneServer, Crash), (UpstreamKind::OneServer, EmptyRestart), (UpstreamKind::Cluster, Crash)]
    {
        let mut deployment = Deployment::for_failovers(topology);
        let mut clients = deployment.clients();
        clients[0].acquire("first", "ann");
        clients[1].acquire("second", "bob");
        deployment.upstream.stop_replication();
        // Three holds follow each other at once, in every combination of kind and nodes. The last one stays on every other key.
        let mut random = fastrand::Rng::with_seed(35);
        for number in 0..300 {
            let name = number.to_string();
            for hold in 0..3 {
                let grantor = random.usize(..2);
                let releaser = random.usize(..2);
                let is_fenced = random.u8(..3) == 0;
                if is_fenced {
                    clients[grantor].acquire(&name, "ann");
                } else {
                    clients[grantor].set_nx(&name, "1", LONG_MS);
                }
                match random.bool() {
                    _ if hold == 2 && number % 2 == 0 => {}
                    true if is_fenced => clients[releaser].release(&name, "ann"),
                    true => clients[releaser].release_by_script(&name, "1"),
                    false => assert_eq!(clients[releaser].run(&format!("DEL {}", key(&name))), Reply::Int(1)),
                }
            }
        }
        let values = |client: &mut Client| (0..300).map(|number| client.get(&number.to_string())).collect::<Vec<_>>();
        let before = values(&mut clients[0]);
        deployment.upstream.fail(failure);
        deployment.await_grants(0);
        for (number, (after, before)) in values(&mut clients[0]).into_iter().zip(before).enumerate() {
            assert_eq!(after, before, "{topology:?}, {failure:?}: {number}");
        }
    }
}

#[test]
fn a_lock_that_another_node_has_just_extended_stays_released() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    a.acquire("first", "ann");
    b.acquire("second", "bob");
    let names = ["released-here", "released-there", "taken-again"];
    for name in names {
        a.set_nx(name, "ann", LONG_MS);
        assert_eq!(b.run(&format!("PEXPIRE {} {}", key(name), 2 * LONG_MS)), Reply::Int(1));
    }
    deployment.upstream.stop_replication();
    a.release_by_script("released-here", "ann");
    b.release_by_script("released-there", "ann");
    b.release_by_script("taken-again", "ann");
    a.set_nx("taken-again", "bob", LONG_MS);
    deployment.upstream.fail(Failure::Crash);
    deployment.await_grants(0);
    assert_eq!(names.map(|name| a.get(name)), [Reply::Nil, Reply::Nil, Reply::Bulk(b"bob".to_vec())]);
}

#[test]
fn a_demoted_master_neither_ends_a_lock_nor_denies_it() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Name);
    let mut clients = deployment.clients();
    clients[1].acquire("other", "bob");
    deployment.upstream.stop_replication();
    clients[0].set_nx("lost", "token", LONG_MS);
    deployment.upstream.promote_replica();
    deployment.upstream.repair();
    // The name still leads to the former master, which no longer has the lock.
    std::thread::scope(|scope| {
        for (client, script) in clients.iter_mut().zip([RENEW_SCRIPT, RELEASE_SCRIPT]) {
            scope.spawn(move || {
                let error = client.try_call(&["EVAL", script, "1", &key("lost"), "token", "600000"]).unwrap_err();
                assert!(error.starts_with("READONLY"), "{error}");
            });
        }
    });
    deployment.upstream.move_name();
    clients[1].assert_held("lost", "token");
    clients[0].release_by_script("lost", "token");
}

#[test]
fn a_lock_that_a_peer_has_extended_just_before_its_release_stays_released() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut clients = deployment.clients();
    clients[1].acquire("other", "bob");
    clients[0].set_nx("extended", "token", LONG_MS / 10);
    let renewal = ["EVAL", RENEW_SCRIPT, "1", &key("extended"), "token", &LONG_MS.to_string()];
    assert_eq!(clients[1].try_call(&renewal), Ok(Reply::Int(1)));
    deployment.upstream.stop_replication();
    clients[0].release_by_script("extended", "token");
    deployment.upstream.fail(Failure::Crash);
    deployment.await_grants(0);
    assert_eq!(clients[1].get("extended"), Reply::Nil);
}

#[test]
fn a_demoted_master_does_not_deny_a_fenced_lock() {
    let lock = key("lost");
    for line in [
        format!("LOCK.RELEASE {lock} ann"),
        format!("LOCK.EXTEND {lock} ann 600000"),
        format!("LOCK.TRANSFER {lock} ann bob"),
    ] {
        let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Name), 1, LONG_GRACE);
        let mut client = deployment.client(0);
        client.acquire("other", "bob");
        deployment.upstream.stop_replication();
        client.acquire("lost", "ann");
        deployment.upstream.promote_replica();
        deployment.upstream.repair();
        let reply = client.try_call(&line.split(' ').collect::<Vec<_>>());
        assert!(reply.is_err(), "{line}: {reply:?}");
    }
}

#[test]
fn a_release_on_a_master_that_the_node_has_left_is_not_acknowledged() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Name), 1, LONG_GRACE);
    let mut client = deployment.client(0);
    let mut releaser = deployment.nodes[0].wire();
    deployment.upstream.stop_replication();
    client.set_nx("held", "token", LONG_MS);
    let mut old_master = deployment.upstream.master().side_wire();
    // The protocol tells its link from those on which the pause blocks the node's own scripts.
    releaser.run("HELLO 3");
    old_master.run("CLIENT PAUSE 600000 WRITE");
    releaser.ask(&["EVAL", RELEASE_SCRIPT, "1", &key("held"), "token"]);
    let is_release = |line: &str| [" flags=b", " cmd=eval ", " resp=3"].iter().all(|field| line.contains(field));
    eventually("the release is blocked", || old_master.run("CLIENT LIST").text().lines().any(is_release).then_some(()));
    deployment.upstream.promote_replica();
    deployment.upstream.move_name();
    // The watch link reconnects, and so finds the new master.
    old_master.run("CLIENT KILL TYPE pubsub");
    eventually("the node has recovered", || (client.stat("reclaimed") > 0).then_some(()));
    old_master.run("CLIENT UNPAUSE");
    assert!(releaser.try_frame(FAILOVER_TIMEOUT).is_err(), "the connection closes, as for any lost reply");
    client.release_by_script("held", "token");
}

#[test]
fn a_release_during_an_outage_runs_after_the_recovery() {
    let config = format!("{LONG_GRACE}links.hold = '60s'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, &config);
    let mut client = deployment.client(0);
    let names: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    names.iter().for_each(|name| client.set_nx(name, "token", LONG_MS));
    let mut releasers: Vec<_> = names.iter().map(|_| deployment.nodes[0].wire()).collect();
    releasers.iter_mut().for_each(|wire| assert_eq!(wire.run("PING").text(), "PONG"));
    deployment.upstream.route(0).cut();
    deployment.upstream.fail(Failure::EmptyRestart);
    for wire in &mut releasers {
        let extend = format!("LOCK.EXTEND {} nobody 1000", key("probe"));
        eventually("the outage is known", || wire.run(&extend).text().contains("try again").then_some(()));
    }
    for (name, wire) in names.iter().zip(&mut releasers) {
        wire.ask(&["EVAL", RELEASE_SCRIPT, "1", &key(name), "token"]);
    }
    deployment.upstream.route(0).heal();
    for (name, wire) in names.iter().zip(&mut releasers) {
        assert_eq!((wire.reply(), client.get(name)), (Reply::Int(1), Reply::Nil), "{name}");
    }
}

#[test]
fn a_marker_that_was_overwritten_is_data() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    let names = ["same-node", "other-node", "expiring", "direct"];
    names.iter().for_each(|name| a.set_nx(name, "pending", LONG_MS));
    a.set_nx("persisted", "pending", LONG_MS);
    a.run(&format!("SET {} done", key("same-node")));
    b.run(&format!("SET {} done", key("other-node")));
    b.run(&format!("SET {} done KEEPTTL", key("expiring")));
    b.run(&format!("PERSIST {}", key("persisted")));
    deployment.upstream.master().side_wire().run(&format!("SET {} done", key("direct")));
    deployment.upstream.stop_replication();
    deployment.upstream.fail(Failure::Crash);
    deployment.await_grants(0);
    names.iter().for_each(|name| assert_eq!(a.get(name), Reply::bulk("done"), "{name}"));
    for name in ["same-node", "other-node", "direct", "persisted"] {
        assert_eq!(a.run(&format!("PTTL {}", key(name))), Reply::Int(-1), "{name}");
    }
    // The node has yet to notice the write around it.
    std::thread::sleep(NOTICE_TIME);
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    names.iter().for_each(|name| assert_ne!(a.get(name), Reply::bulk("pending"), "{name}"));
}

#[test]
fn a_waiter_keeps_its_lock_if_only_its_claim_was_replicated() {
    let config = format!("{LONG_GRACE}lock_keys = [{{ match = 'lock:*', wait = '60s' }}]");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    let mut a = deployment.client(0);
    a.acquire("claimed", "ann");
    let mut waiter =
        deployment.enqueue(1, "claimed", "token", &format!("SET {} token NX PX {LONG_MS}", key("claimed")));
    deployment.pause(1);
    a.release("claimed", "ann");
    // The claim must not expire while the server restarts.
    deployment.upstream.master().side_wire().run(&format!("PEXPIRE {} 30000", key("claimed")));
    deployment.upstream.stop_replication();
    deployment.resume(1);
    assert_eq!(waiter.reply().text(), "OK");
    deployment.upstream.fail(Failure::Crash);
    a.assert_held("claimed", "token");
    assert_eq!(a.get("claimed"), Reply::bulk("token"));
}

#[test]
fn only_small_locks_with_an_expiry_under_an_enforced_rule_are_protected() {
    let rules = "lock_keys = [{ match = '*:barge', barge = true }, { match = '*:off', mode = 'off' }, \
                 { match = '*:shadow', mode = 'shadow' }, { match = 'lock:*' }]";
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, rules);
    let mut client = deployment.client(0);
    let largest = "x".repeat(1024);
    client.set_nx("largest", &largest, LONG_MS);
    client.set_nx("too-large", &format!("{largest}x"), LONG_MS);
    ["barge", "off", "shadow"].iter().for_each(|name| client.set_nx(name, "token", LONG_MS));
    client.run(&format!("SET {} token NX", key("no-expiry")));
    client.call(&["EVAL", "return redis.call('set', KEYS[1], 'data', 'px', 600000)", "1", &key("script")]);
    let mut wire = deployment.nodes[0].wire();
    let set_nx = ["SET", &key("multi"), "token", "NX", "PX", "600000"];
    wire.send(&[command(&["MULTI"]), command(&set_nx), command(&["EXEC"])].concat());
    wire.frames(3);
    deployment.upstream.fail(Failure::EmptyRestart);
    client.assert_held("largest", &largest);
    for name in ["too-large", "barge", "off", "shadow", "no-expiry"] {
        assert_eq!(client.get(name), Reply::Nil, "{name}");
    }
    assert_eq!([client.get("script"), client.get("multi")], [Reply::bulk("data"), Reply::bulk("token")]);
}
