//! Nodes keep the names of their locks in Redis, and the survivors of a crash take those locks over.

use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, SHORT_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, Wire, command, eventually};

const TOOK_OVER: &str = "took over the leases that a lost node has stored";
const TOKEN: &str = "a-token-of-16-bytes";
const RENEW_PERMIT: &str = "redis.call('zincrby', KEYS[1], 1, ARGV[1]) return redis.call('pexpire', KEYS[1], ARGV[2])";

/// A recovery waits for the crashed node until the grace period is over.
fn start(topology: UpstreamKind, count: usize) -> Deployment {
    let config = format!("{SHORT_GRACE}nodes.heartbeat = '200ms'\nnodes.timeout = '1s'");
    Deployment::start(Upstream::for_failovers(topology), count, &config)
}

fn master(deployment: &Deployment) -> Wire {
    deployment.upstream.master().side_wire()
}

/// The name and the words of the field that `node` has under `prefix` in the roster.
fn roster_field(deployment: &Deployment, prefix: &str, node: usize) -> Option<(String, Vec<String>)> {
    let mut master = master(deployment);
    let rosters = master.run("KEYS lockgate:nodes*");
    let fields: Vec<Reply> = rosters
        .items()
        .iter()
        .flat_map(|roster| master.run(&format!("HGETALL {}", roster.text())).items().to_vec())
        .collect();
    let field = fields.chunks(2).find(|field| field[0].text().starts_with(&format!("{prefix}:n{node}:")))?;
    Some((field[0].text(), field[1].text().split(' ').map(str::to_owned).collect()))
}

/// Waits until `node` has stored at least `count` names, and reports that none is missing.
pub(super) fn await_names(deployment: &Deployment, node: usize, count: u64) {
    eventually("the names are stored", || {
        let ((_, list), (_, mark)) =
            roster_field(deployment, "names", node).zip(roster_field(deployment, "mark", node))?;
        (list[2].parse::<u64>().unwrap() >= count && mark[4] == "0" && mark[6] == list[2]).then_some(())
    });
}

fn list_keys(deployment: &Deployment, node: usize) -> Vec<String> {
    master(deployment).run(&format!("KEYS lockgate:leases:*n{node}:*")).items().iter().map(Reply::text).collect()
}

fn await_list_deleted(deployment: &Deployment, node: usize) {
    let is_deleted = || list_keys(deployment, node).is_empty() && roster_field(deployment, "names", node).is_none();
    eventually("the list is deleted", || is_deleted().then_some(()));
}

fn await_unprotected(client: &mut Client, is_expected: impl Fn(i64) -> bool) -> i64 {
    eventually("health has the number of unprotected locks", || {
        Some(client.run("LOCK.HEALTH").field("unprotected_locks").int()).filter(|count| is_expected(*count))
    })
}

/// Waits for a takeover, and returns the number of names that `node` has found.
fn count_taken_over(node: &Lockgate) -> i64 {
    node.await_log(TOOK_OVER);
    node.output().split_once(" names=").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

fn acquire_many(node: &Lockgate, count: usize) {
    let mut wire = node.wire();
    let acquire = |number: usize| command(&["LOCK.ACQUIRE", &key(&format!("{number:0200}")), "ann", "TTL", "600000"]);
    wire.send(&(0..count).flat_map(acquire).collect::<Vec<u8>>());
    (0..count).for_each(|_| assert!(wire.reply().int() > 0));
}

fn assert_idle_survivor_restores_locks(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(topology, 2);
    let mut client = deployment.client(0);
    // The survivor has only its name. Of a native lock, it would have a copy.
    client.set_nx("released", TOKEN, LONG_MS);
    deployment.upstream.stop_replication();
    let fence = client.acquire("native", "ann");
    client.set_nx("library", TOKEN, LONG_MS);
    assert!(client.run(&format!("LOCK.ACQUIRE {} ann SHARED TTL {LONG_MS}", key("shared"))).int() > 0);
    await_names(&deployment, 0, 4);
    client.release_by_script("released", TOKEN);
    master(&deployment).run(&format!("SET {} data", key("released")));
    deployment.nodes[0].kill();
    await_list_deleted(&deployment, 0);
    let mut client = deployment.client(1);
    await_unprotected(&mut client, |count| count == 0);
    deployment.upstream.fail(failure);
    client.assert_held("native", "ann");
    client.assert_held("library", TOKEN);
    assert_eq!(client.try_acquire("shared", "rival"), Reply::Nil);
    assert_ne!(client.get("released"), Reply::bulk("data"), "a stale name has made data a lock");
    assert!(client.acquire("native", "ann") >= fence);
}

#[test]
fn an_idle_survivor_restores_the_locks_of_a_crashed_node_on_one_server() {
    assert_idle_survivor_restores_locks(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn an_idle_survivor_restores_the_locks_of_a_crashed_node_under_sentinel() {
    assert_idle_survivor_restores_locks(UpstreamKind::Sentinel, Failure::Crash);
}

#[test]
fn an_idle_survivor_restores_the_locks_of_a_crashed_node_in_a_cluster() {
    assert_idle_survivor_restores_locks(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn one_of_several_survivors_takes_over_and_its_own_crash_loses_nothing() {
    let mut deployment = start(UpstreamKind::OneServer, 3);
    deployment.client(0).acquire("held", "ann");
    await_names(&deployment, 0, 1);
    deployment.nodes[0].kill();
    await_list_deleted(&deployment, 0);
    let has_taken_over = |node: &usize| deployment.nodes[*node].output().contains(TOOK_OVER);
    let successor = eventually("a node has taken over", || [1, 2].into_iter().find(has_taken_over));
    let other = 3 - successor;
    assert!(!has_taken_over(&other));
    deployment.nodes[successor].kill();
    deployment.nodes[other].await_log(TOOK_OVER);
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.client(other).assert_held("held", "ann");
}

#[test]
fn locks_that_are_renewed_constantly_are_taken_over_by_the_restarted_node() {
    let mut deployment = start(UpstreamKind::OneServer, 1);
    let mut client = deployment.client(0);
    client.acquire("native", "ann");
    let mut renew = || {
        assert_eq!(client.run(&format!("LOCK.EXTEND {} ann {LONG_MS}", key("native"))), Reply::Int(1));
        client.call(&["EVAL", RENEW_PERMIT, "1", &key("permits"), TOKEN, &LONG_MS.to_string()]);
    };
    eventually("the names are stored", || {
        renew();
        roster_field(&deployment, "names", 0).filter(|(_, list)| list[2] == "2")
    });
    renew();
    deployment.restart_node(0);
    deployment.nodes[0].await_log(TOOK_OVER);
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut client = deployment.client(0);
    client.assert_held("native", "ann");
    assert_eq!(client.run(&format!("ZCARD {}", key("permits"))), Reply::Int(1));
}

#[test]
fn a_name_outlasts_an_extension_and_is_deleted_after_the_release() {
    let deployment = start(UpstreamKind::OneServer, 1);
    let mut client = deployment.client(0);
    client.set_nx("held", TOKEN, 30_000);
    await_names(&deployment, 0, 1);
    client.renew_by_script("held", TOKEN, LONG_MS);
    let lifetime = format!("PTTL {}", list_keys(&deployment, 0)[0]);
    eventually("the list is prolonged", || (master(&deployment).run(&lifetime).int() > LONG_MS as i64).then_some(()));
    client.release_by_script("held", TOKEN);
    await_list_deleted(&deployment, 0);
}

#[test]
fn names_are_stored_again_after_a_recovery_and_after_a_pause_that_was_taken_for_a_crash() {
    let mut deployment = start(UpstreamKind::OneServer, 2);
    // A longer lease would come back to the paused node as a copy, whose name it does not store.
    deployment.client(0).set_nx("held", TOKEN, 60_000);
    await_names(&deployment, 0, 1);
    deployment.upstream.fail(Failure::EmptyRestart);
    await_names(&deployment, 0, 1);
    deployment.pause(0);
    await_list_deleted(&deployment, 0);
    deployment.resume(0);
    await_names(&deployment, 0, 1);
    assert_eq!(list_keys(&deployment, 0).len(), 1);
}

#[test]
fn damaged_names_harm_no_data_and_health_counts_their_locks() {
    const LOCKS: usize = 600;
    let mut deployment = start(UpstreamKind::OneServer, 1);
    acquire_many(&deployment.nodes[0], LOCKS);
    await_names(&deployment, 0, LOCKS as u64);
    deployment.nodes[0].kill();
    let mut master = master(&deployment);
    let chunks = list_keys(&deployment, 0);
    assert!(chunks.len() > 3, "{chunks:?}");
    master.run(&format!("SETRANGE {} 20 x", chunks[0]));
    master.run(&format!("DEL {} {}", chunks[1], chunks[2]));
    master.run(&format!("HSET {} of another-type", chunks[2]));
    master.run("SET data 1");
    deployment.restart_node(0);
    let mut client = deployment.client(0);
    let protected = count_taken_over(&deployment.nodes[0]);
    assert!((1..LOCKS as i64).contains(&protected), "{protected}");
    await_unprotected(&mut client, |count| count + protected == LOCKS as i64);
    assert_eq!((master.run("GET data"), master.run("KEYS lock:*").items().len()), (Reply::bulk("1"), LOCKS));
}

#[test]
fn a_damaged_entry_in_the_roster_leaves_all_locks_counted() {
    let mut deployment = start(UpstreamKind::OneServer, 1);
    deployment.client(0).acquire("held", "ann");
    await_names(&deployment, 0, 1);
    deployment.nodes[0].kill();
    let (field, _) = roster_field(&deployment, "names", 0).unwrap();
    master(&deployment).run(&format!("HSET lockgate:nodes {field} damaged"));
    deployment.restart_node(0);
    eventually("the entry is deleted", || roster_field(&deployment, "names", 0).is_none().then_some(()));
    assert_eq!(await_unprotected(&mut deployment.client(0), |count| count > 0), 1);
}

#[test]
fn names_leave_the_memory_of_a_nearly_full_master_to_its_data() {
    const LOCKS: usize = 3000;
    let mut deployment = start(UpstreamKind::OneServer, 2);
    let mut master = master(&deployment);
    let used_bytes = |master: &mut Wire| -> u64 {
        let info = master.run("INFO memory").text();
        info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
    };
    // The locks take less than half of that, and their names would need more than an eighth of the rest.
    let limit = used_bytes(&mut master) + 4_000_000;
    master.run(&format!("CONFIG SET maxmemory {limit}"));
    acquire_many(&deployment.nodes[0], LOCKS);
    deployment.nodes[0].await_log("the master has no room for the names of some leases");
    assert_eq!(deployment.client(0).run("SET data 1").text(), "OK");
    // That warning can come before the last grant, which the node counts a moment later.
    eventually("the node has counted all its leases", || {
        roster_field(&deployment, "mark", 0).filter(|(_, mark)| mark[2] == LOCKS.to_string())
    });
    deployment.nodes[0].kill();
    let mut client = deployment.client(1);
    let protected = count_taken_over(&deployment.nodes[1]);
    assert!((1..LOCKS as i64).contains(&protected), "{protected}");
    await_unprotected(&mut client, |count| count >= LOCKS as i64 - protected);
}

#[test]
fn a_detected_lock_is_listed_and_forced_after_a_restart_with_the_embedded_server() {
    let folder = tempfile::tempdir().unwrap();
    let config = format!("data_dir = {:?}\nlock_keys = [{{ match = '*', fair = true }}]", folder.path());
    let stop = |mut lockgate: Lockgate| {
        lockgate.terminate();
        assert!(lockgate.exit().success());
    };
    let lockgate = Lockgate::serve(&[], Some(&config));
    let mut client = Client::new(&lockgate);
    client.run(&format!("SET job:1 {TOKEN} NX PX {LONG_MS}"));
    assert_eq!(client.call(&["EVAL", RELEASE_SCRIPT, "1", "job:1", TOKEN]), Reply::Int(1));
    client.run(&format!("SET job:2 {TOKEN} NX PX {LONG_MS}"));
    let is_listed = |client: &mut Client| client.run("LOCK.LIST 0 COUNT 1000").items()[1].items().len() == 1;
    eventually("the lock is detected", || is_listed(&mut client).then_some(()));
    drop(client);
    stop(lockgate);
    let lockgate = Lockgate::serve(&[], Some(&config));
    lockgate.await_log("took over the leases that a stopped node has stored");
    let mut client = Client::new(&lockgate);
    assert!(is_listed(&mut client));
    client.run("LOCK.FORCE job:2");
    assert_eq!(client.run("EXISTS job:2"), Reply::Int(0));
    stop(lockgate);
}
