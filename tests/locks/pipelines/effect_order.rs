//! In a cluster, an acquire takes effect before the commands on data behind it, and a release after those before it, although one master is
//! slow. Nothing else waits, except on one key.

use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, Wire, command, eventually};

use super::normalize;

const RULES: &str = "[[lock_keys]]\nmatch = \"lock:*\"\n";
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
    calls: [&'a [&'a str]; 2],
    acquire: Vec<u8>,
    release: Vec<u8>,
    lock: &'a str,
    lock_master: &'a RedisServer,
    data: &'a str,
    data_master: &'a RedisServer,
    name: String,
}

fn on_key(call: &[&str], key: &str) -> Vec<u8> {
    command(&Vec::from_iter(call.iter().map(|arg| arg.replace('#', key))))
}

fn for_each_case(check: impl Fn(Case<'_>)) {
    for_each_case_in(&CONNECTION_STATES, check);
}

fn for_each_case_in(states: &[&str], check: impl Fn(Case<'_>)) {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node: Lockgate = cluster.lockgate_with(RULES);
    let lock = &cluster.key_on(0, "lock:account");
    let data = &cluster.key_on(1, "balance");
    for state in states {
        for calls in KINDS_OF_LOCK {
            let [acquire, release] = calls.map(|call| on_key(call, lock));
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
            let other = node.wire();
            check(Case { client, other, calls, acquire, release, lock, lock_master, data, data_master, name });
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

/// So any number of critical sections takes three round trips.
#[test]
fn no_acquire_waits_for_the_critical_sections_before_it() {
    for_each_case_in(&["PING"], |mut case| {
        let locks = Vec::from_iter((0..10).map(|number| format!("lock:{{{}}}:{number}", case.lock)));
        let section = |lock: &String| {
            [on_key(case.calls[0], lock), command(&["SET", case.data, lock]), on_key(case.calls[1], lock)].concat()
        };
        let pipeline = Vec::from_iter(locks.iter().flat_map(section));
        let mut direct = case.lock_master.side_wire();
        let exists = format!("EXISTS {}", locks.join(" "));
        let count_all = || eventually("all are held", || Some(direct.run(&exists)).filter(|n| *n == Reply::Int(10)));
        while_slow(case.data_master, &mut case.client, &pipeline, count_all);
        let replies = replies(&mut case.client, 30);
        assert!(replies.chunks(3).all(|section| section[2] == Reply::Int(1)), "{}: {replies:?}", case.name);
        assert_eq!(case.client.run(&exists), Reply::Int(0), "{}", case.name);
        assert_eq!(case.client.run(&format!("GET {}", case.data)), Reply::bulk(&locks[9]), "{}", case.name);
    });
}

#[test]
fn the_critical_sections_of_a_client_that_has_left_run_to_their_end() {
    for_each_case_in(&["PING"], |mut case| {
        let locks = Vec::from_iter((0..10).map(|number| format!("lock:{{{}}}:{number}", case.lock)));
        let section = |lock: &String| {
            [on_key(case.calls[0], lock), command(&["SET", case.data, lock]), on_key(case.calls[1], lock)].concat()
        };
        let mut direct = case.data_master.side_wire();
        direct.run("CLIENT PAUSE 60000 WRITE");
        // A reply that is not read turns the close into a reset.
        case.client.send(&[command(&["PING"]), locks.iter().flat_map(section).collect()].concat());
        let exists = format!("EXISTS {}", locks.join(" "));
        let mut locks_master = case.lock_master.side_wire();
        eventually("all are held", || (locks_master.run(&exists) == Reply::Int(10)).then_some(()));
        drop(case.client);
        direct.run("CLIENT UNPAUSE");
        eventually("all are released", || (locks_master.run(&exists) == Reply::Int(0)).then_some(()));
        assert_eq!(direct.run(&format!("GET {}", case.data)), Reply::bulk(&locks[9]), "{}", case.name);
    });
}

#[test]
fn a_big_reply_that_has_passed_a_release_does_not_block_it() {
    for_each_case_in(&["PING"], |mut case| {
        let big = format!("{{{}}}:big", case.lock);
        let value = "v".repeat(8 << 20);
        case.lock_master.side_wire().call(&["SET", &big, &value]);
        case.client.send(&case.acquire);
        replies(&mut case.client, 1);
        case.client.send(&[command(&["SET", case.data, "new"]), case.release, command(&["GET", &big])].concat());
        assert!(replies(&mut case.client, 3)[1..] == [Reply::Int(1), Reply::bulk(value)], "{}", case.name);
    });
}

#[test]
fn data_whose_name_is_that_of_a_lock_stays_in_its_critical_section() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate_with(RULES);
    let lock = cluster.key_on(0, "lock:account");
    let data = cluster.key_on(1, "lock:note");
    let mut client = node.wire();
    let [acquire, release] = KINDS_OF_LOCK[0].map(|call| on_key(call, &lock));
    let section = [acquire, command(&["SET", &data, "new"]), command(&["DEL", &data]), release].concat();
    for (slow, key, expected) in [(0, &data, "old"), (1, &lock, TOKEN)] {
        client.send(&section);
        replies(&mut client, 4);
        client.run(&format!("SET {data} old"));
        let mut direct = cluster.servers[1 - slow].side_wire();
        let seen = while_slow(&cluster.servers[slow], &mut client, &section, || direct.run(&format!("GET {key}")));
        assert!(seen.text().starts_with(expected), "{key} has {seen:?}");
        assert_eq!(replies(&mut client, 4)[3], Reply::Int(1));
    }
}

#[test]
fn a_write_passes_the_release_before_it_unless_it_can_wake_a_waiter() {
    for_each_case_in(&["PING"], |mut case| {
        case.client.send(&case.acquire);
        replies(&mut case.client, 1);
        let list = format!("{{{}}}:jobs", case.data);
        let mut direct = case.data_master.side_wire();
        // A lock call separates the two writes, which would otherwise be sent or held back together.
        let free_lock = format!("lock:{{{}}}:free", case.lock);
        let [set, push] = [["SET", case.data, "new"], ["RPUSH", &list, "job"]].map(|call| command(&call));
        let pipeline = [case.release, set, on_key(&["LOCK.RELEASE", "#", TOKEN], &free_lock), push].concat();
        let look = || {
            let read = format!("GET {}", case.data);
            eventually("the write has passed", || (direct.run(&read) == Reply::bulk("new")).then_some(()));
            case.other.run(&format!("LLEN {list}"))
        };
        assert_eq!(while_slow(case.lock_master, &mut case.client, &pipeline, look), Reply::Int(0), "{}", case.name);
        assert_eq!(replies(&mut case.client, 4)[3], Reply::Int(1), "{}", case.name);
        case.client.run(&format!("DEL {list}"));
    });
}

#[test]
fn a_release_waits_for_a_write_that_the_move_of_its_slot_postpones() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate_with(RULES);
    let lock = cluster.key_on(0, "lock:account");
    let tag = cluster.key_on(1, "balance");
    let [one, other] = ["one", "other"].map(|name| format!("{{{tag}}}:{name}"));
    let mut client = node.wire();
    for (number, [acquire, release]) in KINDS_OF_LOCK.into_iter().enumerate() {
        client.run(&format!("MSET {one} old {other} old"));
        client.send(&on_key(acquire, &lock));
        client.reply();
        let mut source = cluster.servers[1 + number % 2].side_wire();
        let migration = cluster.begin_migration(&one, 2 - number % 2);
        migration.migrate_key(one.as_bytes());
        source.run("CONFIG RESETSTAT");
        let swap = command(&["EVAL", "return redis.call('MSET', KEYS[1], 'new', KEYS[2], 'new')", "2", &one, &other]);
        client.send(&[swap, on_key(release, &lock)].concat());
        let is_postponed = |errors: String| errors.contains("TRYAGAIN") && !errors.contains("TRYAGAIN:count=1\r");
        eventually("the write is postponed twice", || is_postponed(source.run("INFO errorstats").text()).then_some(()));
        assert_eq!(node.wire().run(&format!("EXISTS {lock}")), Reply::Int(1), "{release:?}");
        migration.migrate_keys();
        migration.finish();
        assert_eq!(replies(&mut client, 2), [Reply::Simple("OK".into()), Reply::Int(1)], "{release:?}");
    }
}

/// `#` stands for the start of the keys of one run.
fn random_command(rng: &mut fastrand::Rng) -> Vec<String> {
    let key = ["lock:#:a", "lock:#:b", "lock:#:c", "#:native", "#:data"][rng.usize(..5)];
    let owner = [TOKEN, &TOKEN[1..]][rng.usize(..2)];
    let line = match rng.u8(..20) {
        0..=2 => format!("LOCK.ACQUIRE {key} {owner} TTL 60000"),
        3..=5 => format!("LOCK.RELEASE {key} {owner}"),
        6..=8 => format!("SET {key} {owner} NX PX 60000"),
        9..=11 => return ["EVAL", RELEASE, "1", key, owner].map(str::to_owned).into(),
        12 => format!("LOCK.EXTEND {key} {owner} 50000"),
        13 => format!("SET {key} plain"),
        14..=15 => format!("GET {key}"),
        16 => format!("DEL {key}"),
        17 => "INCR #:counter".to_owned(),
        18 => format!("LOCK.ACQUIRE {key} {owner} TTL 60000 SHARED"),
        _ => "SCRIPT FLUSH".to_owned(),
    };
    line.split(' ').map(str::to_owned).collect()
}

/// Also masks the name of the `run`, and the fence and times in the value of a shared lock.
fn read_normalized(client: &mut Wire, run: &str) -> String {
    let reply = normalize(&client.frame()).replace(run, "#");
    Vec::from_iter(reply.split(' ').filter(|word| word.len() < 16 || word.parse::<u64>().is_err())).join(" ")
}

#[test]
fn each_key_of_a_pipeline_is_as_after_its_commands_one_by_one() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let node = cluster.lockgate_with(RULES);
    let mut client = node.wire();
    for seed in 0..100 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let pipeline = Vec::from_iter((0..rng.usize(2..40)).map(|_| random_command(&mut rng)));
        let encode = |run: &str| {
            let on_run = |call: &Vec<String>| on_key(&Vec::from_iter(call.iter().map(String::as_str)), run);
            Vec::from_iter(pipeline.iter().map(on_run))
        };
        let [single, pipelined] = ["single", "pipelined"].map(|run| format!("{run}-{seed}"));
        let one_by_one = Vec::from_iter(encode(&single).iter().map(|call| {
            client.send(call);
            read_normalized(&mut client, &single)
        }));
        client.send(&encode(&pipelined).concat());
        let at_once = Vec::from_iter(pipeline.iter().map(|_| read_normalized(&mut client, &pipelined)));
        assert_eq!(at_once, one_by_one, "seed {seed}: {pipeline:?}");
    }
}
