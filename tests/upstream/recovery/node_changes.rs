//! Nodes restart, stop and start around a failover, and a client's calls go through different ones.

use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE, SHORT_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, eventually, tools};
use std::time::Duration;

const TOKEN: &str = "the-token-of-the-holder";
const EARLIER_TOKEN: &str = "the-token-of-an-earlier-holder";
const FAIR_RULE: &str = "lock_keys = [{ match = 'lock:*', fair = true }]\n";

const LONG_OUTAGE: Duration = Duration::from_secs(4);

fn start_fair(count: usize, grace: &str) -> Deployment {
    Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), count, &format!("{grace}{FAIR_RULE}"))
}

#[track_caller]
fn assert_kept_out(client: &mut Client, name: &str) {
    let reply = client.run(&format!("SET {} the-token-of-a-rival NX PX 1000", key(name)));
    assert_eq!(reply, Reply::Nil, "'{name}' is granted twice");
    let left_ms = client.run(&format!("PTTL {}", key(name))).int();
    assert!(left_ms > LONG_MS as i64 * 3 / 4, "'{name}' has {left_ms} ms left");
}

#[test]
fn an_extension_is_protected_after_the_granting_node_was_killed() {
    for (count, failure) in [(1, Failure::Crash), (1, Failure::EmptyRestart), (2, Failure::EmptyRestart)] {
        let mut deployment = start_fair(count, LONG_GRACE);
        deployment.client(0).set_nx("job", TOKEN, LONG_MS / 2);
        deployment.restart_node(0);
        deployment.await_discovery();
        deployment.upstream.stop_replication();
        let mut client = deployment.client(count - 1);
        client.renew_by_script("job", TOKEN, LONG_MS);
        deployment.upstream.fail(failure);
        assert_kept_out(&mut client, "job");
        client.release_by_script("job", TOKEN);
    }
}

#[test]
fn a_lock_that_gets_its_expiry_afterwards_is_protected_and_data_is_not() {
    let mut deployment = start_fair(2, LONG_GRACE);
    let [mut a, mut b] = deployment.clients();
    assert_eq!(a.run(&format!("SETNX {} {TOKEN}", key("job"))), Reply::Int(1));
    a.run(&format!("SET {} {TOKEN}", key("data")));
    for name in ["job", "data"] {
        assert_eq!(a.run(&format!("PEXPIRE {} {LONG_MS}", key(name))), Reply::Int(1));
    }
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_kept_out(&mut b, "job");
    assert_eq!(b.get("data"), Reply::Nil);
}

#[test]
fn a_lock_that_had_no_expiry_during_a_failover_is_protected_once_it_has_one() {
    let mut deployment = start_fair(2, LONG_GRACE);
    let [mut a, mut b] = deployment.clients();
    b.assert_free("first");
    a.set_nx("job", TOKEN, LONG_MS / 2);
    deployment.upstream.stop_replication();
    assert_eq!(a.run(&format!("PEXPIRE {} {LONG_MS}", key("job"))), Reply::Int(1));
    assert_eq!(b.run(&format!("PERSIST {}", key("job"))), Reply::Int(1));
    deployment.upstream.fail(Failure::Crash);
    deployment.await_grants(1);
    assert_eq!(b.run(&format!("PEXPIRE {} {LONG_MS}", key("job"))), Reply::Int(1));
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_kept_out(&mut a, "job");
}

#[test]
fn a_lock_that_a_script_takes_is_protected() {
    const TAKE: &str = "if redis.call('exists',KEYS[1]) == 1 and redis.call('get',KEYS[1]) ~= ARGV[1] then return 0 end \
                        redis.call('set',KEYS[1],ARGV[1],'px',ARGV[2]) return 1";
    let take = |client: &mut Client, name: &str, token: &str, lease_ms: u64| {
        client.call(&["EVAL", TAKE, "1", &key(name), token, &lease_ms.to_string()]).int()
    };
    for count in [1, 2] {
        let mut deployment = start_fair(count, LONG_GRACE);
        let mut client = deployment.client(0);
        for _ in 0..3 {
            assert_eq!(take(&mut client, "released", TOKEN, LONG_MS), 1);
            assert_eq!(take(&mut client, "released", EARLIER_TOKEN, LONG_MS), 0);
            client.release_by_script("released", TOKEN);
            eventually("the poller gets the lock", || {
                (take(&mut client, "released", EARLIER_TOKEN, LONG_MS) == 1).then_some(())
            });
            client.release_by_script("released", EARLIER_TOKEN);
        }
        assert_eq!(take(&mut client, "free", TOKEN, LONG_MS), 1);
        assert_eq!(take(&mut client, "again", TOKEN, LONG_MS / 2), 1);
        assert_eq!(take(&mut client, "again", TOKEN, LONG_MS), 1);
        assert_eq!(take(&mut client, "contended", EARLIER_TOKEN, LONG_MS), 1);
        assert_eq!(take(&mut client, "contended", TOKEN, LONG_MS), 0);
        assert_eq!(take(&mut client, "contended", "the-token-of-a-later-poller", LONG_MS), 0);
        client.release_by_script("contended", EARLIER_TOKEN);
        eventually("the poller gets the lock", || (take(&mut client, "contended", TOKEN, LONG_MS) == 1).then_some(()));
        deployment.upstream.fail(Failure::EmptyRestart);
        let mut rival = deployment.client(count - 1);
        for name in ["free", "again", "contended"] {
            assert_eq!(take(&mut rival, name, EARLIER_TOKEN, 1000), 0, "'{name}' is granted twice");
            assert_kept_out(&mut rival, name);
            assert_eq!(rival.get(name), Reply::bulk(TOKEN));
        }
        assert_eq!(rival.get("released"), Reply::Nil);
    }
}

#[test]
fn a_recovery_does_not_wait_for_a_node_that_has_been_restarted() {
    let mut deployment = start_fair(2, LONG_GRACE);
    deployment.client(0).assert_free("first");
    let mut client = deployment.client(1);
    client.set_nx("job", "worker-1", LONG_MS / 2);
    deployment.restart_node(0);
    deployment.await_discovery();
    deployment.upstream.stop_replication();
    client.release_by_script("job", "worker-1");
    client.set_nx("job", "worker-2", LONG_MS);
    deployment.upstream.fail(Failure::Crash);
    assert_kept_out(&mut deployment.client(0), "job");
    assert_eq!(client.get("job"), Reply::bulk("worker-2"));
}

#[test]
fn an_older_value_that_only_a_dead_node_knew_keeps_rivals_out() {
    let mut deployment = start_fair(2, SHORT_GRACE);
    let [mut a, mut b] = deployment.clients();
    b.assert_free("first");
    a.set_nx("job", EARLIER_TOKEN, LONG_MS / 2);
    deployment.upstream.stop_replication();
    a.release_by_script("job", EARLIER_TOKEN);
    b.set_nx("job", TOKEN, LONG_MS);
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::Crash);
    assert_kept_out(&mut b, "job");
}

#[test]
fn a_node_that_is_stopped_during_an_outage_restores_its_leases_first() {
    for count in [1, 2] {
        let mut deployment = start_fair(count, LONG_GRACE);
        let mut client = deployment.client(0);
        client.acquire("native", "ann");
        client.set_nx("library", TOKEN, LONG_MS);
        drop(client);
        deployment.upstream.master_mut().kill();
        deployment.nodes[0].terminate();
        deployment.nodes[0].await_log("waiting for the upstream");
        deployment.upstream.fail(Failure::EmptyRestart);
        assert!(deployment.nodes[0].exit().success());
        if count == 1 {
            deployment.restart_node(0);
        } else {
            deployment.upstream.fail(Failure::EmptyRestart);
        }
        let mut client = deployment.client(count - 1);
        client.assert_held("native", "ann");
        assert_kept_out(&mut client, "library");
    }
}

#[test]
fn a_node_that_starts_with_an_empty_master_grants_nothing_that_a_running_node_has_leased() {
    // With the default backoff, the links of the running node reconnect only after seconds.
    let mut upstream = Upstream::for_failovers(UpstreamKind::OneServer);
    let arguments = ["--upstream", &upstream.master().url()];
    let running = Lockgate::serve(&arguments, Some(LONG_GRACE));
    Client::new(&running).acquire("native", "ann");
    Client::new(&running).set_nx("library", TOKEN, LONG_MS);
    upstream.master_mut().kill();
    std::thread::sleep(LONG_OUTAGE);
    let new = Lockgate::serve(&arguments, Some(&format!("{LONG_GRACE}\nfailover.cold_start_wait = true")));
    upstream.fail(Failure::EmptyRestart);
    let mut rival = Client::new(&new);
    rival.assert_held("native", "ann");
    assert_kept_out(&mut rival, "library");
}

#[test]
fn the_lock_of_redis_py_survives_the_stop_of_the_node_that_granted_it() {
    let mut deployment = start_fair(2, LONG_GRACE);
    let mut script = tools::client_script("extend_elsewhere.py");
    script.args(deployment.nodes.iter().map(|node| node.port().to_string()));
    assert!(script.arg(key("job")).status().unwrap().success());
    deployment.stop_node(0);
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_kept_out(&mut deployment.client(1), "job");
}

#[test]
fn a_freeze_outlives_a_restart_of_the_node_and_then_of_the_master() {
    let mut deployment = start_fair(1, LONG_GRACE);
    deployment.client(0).run("LOCK.FREEZE lock:* maintenance");
    deployment.restart_node(0);
    let mut master = deployment.upstream.master().side_wire();
    // Listing the freezes would load them, so the test watches the master instead.
    master.run("CONFIG RESETSTAT");
    eventually("the node reads the freezes periodically", || {
        let calls = master.run("INFO commandstats").text();
        let gets = calls.split("cmdstat_get:calls=").nth(1)?.split(',').next()?.parse::<u64>().ok()?;
        (gets > 4).then_some(())
    });
    deployment.upstream.fail(Failure::EmptyRestart);
    let error = eventually("the node reaches the master", || {
        let reply = deployment.client(0).try_call(&["LOCK.ACQUIRE", &key("job"), "ann"]);
        (!reply.as_ref().is_err_and(|error| error.starts_with("UNAVAILABLE"))).then_some(reply)
    });
    assert!(error.as_ref().is_err_and(|error| error.starts_with("FROZEN")), "{error:?}");
}

#[test]
fn a_node_posts_notes_only_on_what_the_new_master_lacks() {
    let mut deployment = start_fair(2, LONG_GRACE);
    let mut wire = deployment.nodes[0].wire();
    (0..500).for_each(|at| wire.ask_line(&format!("LOCK.ACQUIRE job:{at} ann TTL {LONG_MS}")));
    (0..500).for_each(|_| assert!(wire.reply().int() > 0));
    deployment.client(1).acquire("kept", "bob");
    deployment.upstream.stop_replication();
    deployment.client(0).acquire("lost", "ann");
    deployment.pause(1);
    deployment.upstream.fail(Failure::Crash);
    let mut master = deployment.upstream.master().side_wire();
    let node = eventually("the notes are posted", || match master.run("HKEYS lockgate:notes") {
        Reply::Error(_) => None,
        fields => fields.items().first().map(Reply::text),
    });
    let notes_bytes = master.run(&format!("HSTRLEN lockgate:notes {node}")).int();
    assert!(notes_bytes < 200, "{notes_bytes} bytes of notes");
    deployment.resume(1);
    deployment.client(1).assert_held("lost", "ann");
}
