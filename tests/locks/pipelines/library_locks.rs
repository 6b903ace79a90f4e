//! A library's lock that nobody waits for reaches the upstream with little besides the library's own commands.

use super::{numbered, pipelined};
use lockgate_testkit::{
    Cluster, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, command, eventually,
};

const RULES: &str = "[[lock_keys]]\nmatch = \"lock:*\"\n";
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
/// Releases or extends a lock, and gives the same reply for both.
const RELEASE_OR_EXTEND: &str =
    "if ARGV[2] == '0' then return redis.call('DEL', KEYS[1]) end return redis.call('PEXPIRE', KEYS[1], ARGV[2])";

fn take(client: &mut Wire, key: &str) -> Reply {
    client.run(&format!("SET {key} {TOKEN} NX PX 600000"))
}

/// The names of the commands on `key` that the upstream gets during `work`.
fn commands_during(server: &RedisServer, key: &str, work: impl FnOnce()) -> Vec<String> {
    let mut monitor = server.side_wire();
    monitor.run("MONITOR");
    work();
    server.side_wire().run("ECHO the-end");
    let lines = std::iter::repeat_with(|| monitor.reply().text()).take_while(|line| !line.contains("the-end"));
    let is_counted = |line: &String| line.contains(&format!("\"{key}\""));
    let requests = lines.filter(is_counted).filter(|line| !line.contains(" lua]"));
    requests.map(|line| line.split('"').nth(1).unwrap().to_owned()).collect()
}

/// Takes and releases `key` until that needs no script of Lockgate's, and each call at most a read of the value and the expiry.
fn await_plain_commands(server: &RedisServer, client: &mut Wire, key: &str, script: &str) {
    eventually("only the library's commands and plain reads are sent", || {
        let commands = commands_during(server, key, || {
            assert_eq!(take(client, key).text(), "OK");
            assert_eq!(client.call(&["EVAL", script, "1", key, TOKEN, "0"]), b":1\r\n");
        });
        let calls = commands.iter().filter(|name| !["EXISTS", "MGET", "PTTL"].contains(&name.as_str()));
        (calls.eq(["SET", "EVAL"]) && commands.len() <= 6).then_some(())
    });
}

#[test]
fn plain_sets_are_listed_and_have_the_replies_of_redis() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let mut client = nodes.client(0);
    let mut other = nodes.client(1);
    let mut direct = nodes.server.side_wire();
    other.acquires("lock:native", "bob");
    await_plain_commands(&nodes.server, &mut client, "lock:a", RELEASE);
    direct.run("HSET lock:3 field data");
    direct.run("SET lock:5 other PX 600000");
    let replies = pipelined(&mut client, &numbered(&format!("SET lock:# {TOKEN} NX PX 600000"), 8));
    let refused: Vec<usize> = (0..8).filter(|at| replies[*at] == Reply::Nil).collect();
    assert_eq!(refused, [3, 5], "{replies:?}");
    assert_eq!(other.run("LOCK.INFO lock:7").field("owner").text(), TOKEN);
    assert!(direct.run("PTTL lock:7").int() > 500_000);
    direct.run("CONFIG SET maxmemory 1");
    assert!(matches!(take(&mut client, "lock:full"), Reply::Error(line) if line.starts_with("OOM")));
}

#[test]
fn a_set_nx_does_not_pass_a_waiter_of_another_node() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let mut client = nodes.client(0);
    await_plain_commands(&nodes.server, &mut client, "lock:a", RELEASE);
    assert_eq!(take(&mut client, "lock:a").text(), "OK");
    let mut waiter = nodes.enqueue(1, "lock:a", "bob", "");
    eventually("the node has heard of the waiter", || {
        let commands = commands_during(&nodes.server, "lock:a", || assert_eq!(take(&mut client, "lock:a"), Reply::Nil));
        (!commands.contains(&"SET".to_owned())).then_some(())
    });
    // The waiter's node cannot take the free lock itself.
    nodes.suspend(1);
    assert_eq!(client.call(&["EVAL", RELEASE, "1", "lock:a", TOKEN]), b":1\r\n");
    assert_eq!(take(&mut client, "lock:a"), Reply::Nil);
    nodes.resume(1);
    waiter.expect_grant();
    waiter.releases("lock:a", "bob");
    await_plain_commands(&nodes.server, &mut client, "lock:a", RELEASE);
}

#[test]
fn an_unexpected_extension_is_read_before_its_reply_and_those_behind_it() {
    let mut nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let mut client = nodes.client(0);
    nodes.client(1).acquires("lock:native", "bob");
    await_plain_commands(&nodes.server, &mut client, "lock:a", RELEASE_OR_EXTEND);
    assert_eq!(take(&mut client, "lock:a").text(), "OK");
    let extend = command(&["EVAL", RELEASE_OR_EXTEND, "1", "lock:a", TOKEN, "6000000"]);
    client.send(&[command(&["EVAL", "return 'before'", "0"]), extend, command(&["ECHO", "behind"])].concat());
    assert_eq!(client.frames(3), b"$6\r\nbefore\r\n:1\r\n$6\r\nbehind\r\n");
    nodes.server.restart_empty();
    eventually("the lock is back with its longer lease", || {
        (nodes.server.side_wire().run("PTTL lock:a").int() > 5_000_000).then_some(())
    });
}

/// A read behind both calls would show the first one the effect of the second.
#[test]
fn a_lock_is_read_between_two_pipelined_writes_to_it() {
    let nodes = MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES);
    let mut client = nodes.client(0);
    await_plain_commands(&nodes.server, &mut client, "lock:a", RELEASE);
    assert_eq!(take(&mut client, "lock:a").text(), "OK");
    let commands = commands_during(&nodes.server, "lock:a", || {
        client.send(&[command(&["PEXPIRE", "lock:a", "700000"]), command(&["EXPIRE", "lock:a", "800"])].concat());
        assert_eq!(client.frames(2), b":1\r\n:1\r\n");
    });
    let [first, second] = ["PEXPIRE", "EXPIRE"].map(|write| commands.iter().position(|name| name == write).unwrap());
    assert!(commands[first..second].iter().any(|name| name == "MGET" || name.starts_with("EVAL")), "{commands:?}");
}

#[test]
fn a_cluster_gets_commands_too_and_a_script_reads_a_lock_again_that_was_redirected() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &["--cluster-node-timeout", "600000"]);
    let node = Lockgate::serve(&["--upstream", &format!("redis-cluster://{}", cluster.servers[0].addr())], Some(RULES));
    let key = format!("lock:{{{}}}", cluster.key_on(0, "order"));
    let mut client = node.wire();
    // After a node's first recovery of any master, the next call in each slot is a script.
    client.acquires(&cluster.key_on(1, "other"), "bob");
    await_plain_commands(&cluster.servers[0], &mut client, &key, RELEASE);

    // The counter stays on the old master, and a new key goes to the new one.
    let migration = cluster.begin_migration(&key, 1);
    let commands = commands_during(&cluster.servers[1], &key, || assert_eq!(take(&mut client, &key).text(), "OK"));
    assert!(commands[0] == "SET" && commands.last().unwrap().starts_with("EVAL"), "{commands:?}");
    migration.finish();
    assert_eq!(take(&mut client, &key), Reply::Nil);
    assert_eq!(client.call(&["EVAL", RELEASE, "1", &key, TOKEN]), b":1\r\n");
    await_plain_commands(&cluster.servers[1], &mut client, &key, RELEASE);
}
