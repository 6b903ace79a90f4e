//! In a cluster, a lock call takes effect after the commands on data before it, and before those behind it, although one master is slow.

use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, Wire, command, eventually};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// Commands that leave a connection on shared links, or give it a dedicated one from which some or all lock calls are diverted.
const CONNECTION_STATES: [&str; 4] =
    ["PING", "CLIENT TRACKING ON OPTIN", "CLIENT TRACKING ON", "CLIENT TRACKING ON NOLOOP"];

/// The commands that take and release a lock, with `#` for its key.
const KINDS_OF_LOCK: [[&[&str]; 2]; 3] = [
    [&["LOCK.ACQUIRE", "#", TOKEN, "TTL", "60000"], &["LOCK.RELEASE", "#", TOKEN]],
    [&["SET", "#", TOKEN, "NX", "PX", "60000"], &["EVAL", RELEASE, "1", "#", TOKEN]],
    [&["SET", "#", TOKEN, "NX", "PX", "60000"], &["DEL", "#"]],
];

struct Case<'a> {
    client: Wire,
    other: Wire,
    acquire: Vec<u8>,
    release: Vec<u8>,
    lock: &'a str,
    lock_master: &'a RedisServer,
    data: &'a str,
    data_master: &'a RedisServer,
    name: String,
}

fn for_each_case(check: impl Fn(Case<'_>)) {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node: Lockgate = cluster.lockgate_with("[[lock_keys]]\nmatch = \"lock:*\"\n");
    let lock = &cluster.key_on(0, "lock:account");
    let data = &cluster.key_on(1, "balance");
    for state in CONNECTION_STATES {
        for calls in KINDS_OF_LOCK {
            let [acquire, release] =
                calls.map(|call| command(&Vec::from_iter(call.iter().map(|arg| arg.replace('#', lock)))));
            let mut client = node.wire3();
            assert!(!client.run(state).is_error(""));
            client.run(&format!("SET {data} old"));
            // A connection's first calls run alone.
            for _ in 0..2 {
                client.send(&[&acquire[..], &release].concat());
                assert_eq!(replies(&mut client, 2)[1], Reply::Int(1));
            }
            let lock_master = &cluster.servers[0];
            let data_master = &cluster.servers[1];
            let name = format!("{state}, {calls:?}");
            check(Case { client, other: node.wire(), acquire, release, lock, lock_master, data, data_master, name });
        }
    }
}

fn replies(client: &mut Wire, count: usize) -> Vec<Reply> {
    std::iter::repeat_with(|| client.reply()).filter(|reply| !matches!(reply, Reply::Push(_))).take(count).collect()
}

/// Sends `pipeline` while `slow` runs no write, and returns what `look` sees once a write waits there.
fn while_slow(slow: &RedisServer, client: &mut Wire, pipeline: &[u8], look: impl FnOnce() -> Reply) -> Reply {
    let mut direct = slow.side_wire();
    direct.run("CLIENT PAUSE 60000 WRITE");
    client.send(pipeline);
    eventually("a write waits", || direct.run("CLIENT LIST").text().contains(" flags=b ").then_some(()));
    let seen = look();
    direct.run("CLIENT UNPAUSE");
    seen
}

#[test]
fn a_release_waits_for_the_write_before_it() {
    for_each_case(|mut case| {
        case.client.send(&case.acquire);
        replies(&mut case.client, 1);
        let exists = || case.other.run(&format!("EXISTS {}", case.lock));
        let pipeline = [command(&["SET", case.data, "new"]), case.release].concat();
        assert_eq!(while_slow(case.data_master, &mut case.client, &pipeline, exists), Reply::Int(1), "{}", case.name);
        assert_eq!(replies(&mut case.client, 2), [Reply::Simple("OK".into()), Reply::Int(1)], "{}", case.name);
    });
}

#[test]
fn a_write_waits_for_the_acquire_before_it() {
    for_each_case(|mut case| {
        let read = || case.other.run(&format!("GET {}", case.data));
        let pipeline = [case.acquire, command(&["SET", case.data, "new"]), case.release].concat();
        assert_eq!(
            while_slow(case.lock_master, &mut case.client, &pipeline, read),
            Reply::bulk("old"),
            "{}",
            case.name
        );
        assert_eq!(replies(&mut case.client, 3)[1..], [Reply::Simple("OK".into()), Reply::Int(1)], "{}", case.name);
    });
}
