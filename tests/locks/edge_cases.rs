//! Edge cases: which keys `LOCK.*` treats as locks, atomic hand-overs, one owner on several nodes, and consistent statistics.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server};

// ---- What counts as a lock

/// What a key contains, which determines whether `LOCK.*` treats it as a lock.
#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyContent {
    /// The key does not exist.
    Free,
    /// A lock, recognized by its value's format or by a lock-key rule.
    Lock,
    /// Another string with an expiry and no matching rule, such as a foreign lock or a session.
    Lease,
    /// Another string with no expiry and no matching rule.
    Data,
    /// A value that is not a string.
    OtherType,
}

const KEY_CONTENTS: [(&str, &str, KeyContent); 14] = [
    ("k", "DEL k", KeyContent::Free),
    ("k", "SET k ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f PX 600000", KeyContent::Lock),
    ("k", "SET k ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f", KeyContent::Lock),
    ("lock:k", "SET lock:k ann PX 600000", KeyContent::Lock),
    ("lock:k", "SET lock:k ann", KeyContent::Lock),
    ("k", "SET k ann PX 600000", KeyContent::Lease),
    ("k", "SET k ann", KeyContent::Data),
    ("k", "SET k 12", KeyContent::Data),
    ("k", "HSET k ann 1", KeyContent::OtherType),
    ("k", "RPUSH k ann", KeyContent::OtherType),
    ("k", "SADD k ann", KeyContent::OtherType),
    ("k", "ZADD k 1 ann", KeyContent::OtherType),
    ("k", "XADD k * ann 1", KeyContent::OtherType),
    ("lock:k", "HSET lock:k ann 1", KeyContent::OtherType),
];

/// Commands on the placeholder key `@`, sent by another owner and by the owner that the value names.
const COMMANDS: [&str; 17] = [
    "LOCK.ACQUIRE @ bob",
    "LOCK.ACQUIRE @ bob WAIT 30",
    "LOCK.ACQUIRE @ bob KEEPALIVE",
    "LOCK.PRIORITY @ bob high",
    "LOCK.ACQUIREALL 2 j @ bob",
    "LOCK.RELEASE @ bob",
    "LOCK.EXTEND @ bob 5000",
    "LOCK.TRANSFER @ bob cat",
    "LOCK.CANCEL @ bob",
    "LOCK.PROMOTE @ bob high",
    "LOCK.POSITION @ bob",
    "LOCK.INFO @",
    "LOCK.QUEUE @",
    "LOCK.RELEASE @ ann",
    "LOCK.RELEASEALL 1 @ ann",
    "LOCK.TRANSFER @ ann cat",
    "LOCK.FORCE @",
];

on_each_server!(no_command_touches_what_is_no_lock);
fn no_command_touches_what_is_no_lock(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let (mut client, mut direct) = (fixture.client(), fixture.direct_client());
    for (key, makes, content) in KEY_CONTENTS {
        for command in COMMANDS {
            direct.run("DEL k lock:k j");
            direct.run(makes);
            let before = direct.call(&["DUMP", key]);
            let line = command.replace('@', key);
            let reply = client.run(&line);
            let story = format!("{makes:?}, {line}: {reply:?}");
            let is_about_a_lock = match content {
                KeyContent::OtherType => {
                    assert!(reply.is_error("WRONGTYPE "), "{story}");
                    false
                }
                KeyContent::Data => {
                    assert!(reply.is_error("ERR ") && story.contains("is not a lock"), "{story}");
                    false
                }
                KeyContent::Lease if command.contains("FORCE") => {
                    assert!(reply.is_error("ERR ") && story.contains("is not a lock"), "{story}");
                    false
                }
                KeyContent::Free | KeyContent::Lock | KeyContent::Lease => true,
            };
            assert!(is_about_a_lock != matches!(reply, Reply::Error(_)), "{story}");
            if !is_about_a_lock {
                assert_eq!(direct.call(&["DUMP", key]), before, "{story}");
                assert_eq!(direct.run("EXISTS j"), Reply::Int(0), "{story}");
            }
        }
    }
    for (key, makes, content) in KEY_CONTENTS {
        direct.run("DEL k lock:k j");
        // Without a rule, a list has only the locks that a node knows, so this one is taken through Lockgate.
        if key == "k" && content == KeyContent::Lock {
            client.run("LOCK.ACQUIRE k ann TTL 600000").int();
            if !makes.contains(" PX ") {
                direct.run("PERSIST k");
            }
        } else {
            direct.run(makes);
        }
        let listed = client.run("LOCK.LIST 0 COUNT 1000");
        let is_listed = listed.items()[1].items().iter().any(|lock| lock.field("key") == Reply::bulk(key));
        assert_eq!(is_listed, content == KeyContent::Lock, "{makes:?}: {listed:?}");
    }
}

#[test]
fn a_guard_on_what_is_no_lock_runs_nothing() {
    let fixture = Fixture::new();
    let (mut client, mut direct) = (fixture.client(), fixture.direct_client());
    for (key, makes, kind) in KEY_CONTENTS {
        direct.run("DEL k lock:k balance");
        direct.run(makes);
        let reply = client.run(&format!("LOCK.GUARD {key} 18 SET balance 1"));
        assert!(matches!(&reply, Reply::Error(_)), "{makes:?}: {reply:?}");
        assert_eq!(reply.is_error("WRONGTYPE "), kind == KeyContent::OtherType, "{makes:?}: {reply:?}");
        assert_eq!(direct.run("EXISTS balance"), Reply::Int(0), "{makes:?}");
    }
}

#[test]
fn a_forced_release_logs_the_caller_and_the_holder() {
    let fixture = Fixture::new();
    let (mut ann, mut admin) = (fixture.client3(), fixture.client());
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 2000 KEEPALIVE").int();
    assert_eq!(admin.run("LOCK.FORCE orders:1"), Reply::Int(1));
    assert_eq!(admin.run("LOCK.FORCE orders:1"), Reply::Int(0));
    let wrote = eventually("both are told", || {
        let wrote = fixture.lockgate.output();
        let lines: Vec<String> = wrote.lines().filter(|line| line.contains("orders:1")).map(str::to_owned).collect();
        (lines.len() == 2).then_some(lines)
    });
    for (line, what) in wrote.iter().zip(["was taken from its holder", "a renewed lock was lost"]) {
        assert!(line.contains("WARN") && line.contains(what), "{wrote:?}");
        assert!(line.contains("owner=ann") && line.contains(&format!("fence={fence}")), "{wrote:?}");
    }
    assert!(wrote[0].contains("by=") && wrote[0].contains("user=default"), "{wrote:?}");
    assert!(matches!(ann.reply(), Reply::Push(_)), "she is told of the loss");
    let kept = ann.run("LOCK.ACQUIRE orders:2 ann KEEPALIVE").int();
    let moved = admin.run("LOCK.TRANSFER orders:2 ann bob").int();
    assert!(moved > kept);
    eventually("it is told", || {
        let wrote = fixture.lockgate.output();
        let line = wrote.lines().find(|line| line.contains("orders:2"))?;
        assert!(line.contains("INFO") && line.contains("from=ann") && line.contains("to=bob"), "{line}");
        line.contains(&format!("fence={moved}")).then_some(())
    });
}

// ---- Atomic hand-over

/// Starts a fixture with keyspace notifications, and returns it with a subscriber to the events of `k`.
fn fixture_with_keyspace_subscriber() -> (Fixture, Wire) {
    let fixture = Fixture::new();
    fixture.direct_client().run("CONFIG SET notify-keyspace-events KEA");
    let mut subscriber = fixture.direct_client();
    subscriber.run("SUBSCRIBE __keyspace@0__:k");
    (fixture, subscriber)
}

/// Returns the keyspace events of `k` so far, in order.
fn keyspace_events(fixture: &Fixture, subscriber: &mut Wire) -> Vec<String> {
    fixture.direct_client().run("PUBLISH __keyspace@0__:k end");
    let mut events = Vec::new();
    loop {
        let event = subscriber.reply().items()[2].text();
        if event == "end" {
            return events;
        }
        events.push(event);
    }
}

/// Ends the hold of the given client.
type WayToEndHold = Box<dyn Fn(&mut Wire)>;

#[test]
fn a_lock_that_somebody_waits_for_is_never_free_in_between() {
    let (fixture, mut subscriber) = fixture_with_keyspace_subscriber();
    let ends: [(&str, WayToEndHold); 5] = [
        ("LOCK.ACQUIRE k ann", Box::new(|wire| assert_eq!(wire.run("LOCK.RELEASE k ann"), Reply::Int(1)))),
        (
            "LOCK.ACQUIREALL 2 j k ann",
            Box::new(|wire| assert_eq!(wire.run("LOCK.RELEASEALL 2 j k ann"), Reply::Int(2))),
        ),
        ("LOCK.ACQUIRE k ann", Box::new(|wire| assert_eq!(wire.run("LOCK.FORCE k"), Reply::Int(1)))),
        ("LOCK.ACQUIRE k ann EPHEMERAL", Box::new(|wire| wire.shutdown_write())),
        ("SET k ann PX 600000", Box::new(|wire| assert_eq!(wire.run("LOCK.RELEASE k ann"), Reply::Int(1)))),
    ];
    for (takes, ends_it) in ends {
        for other_node in [false, true] {
            let second = Lockgate::for_server_with(&fixture.server, "[nodes]\nid = \"second\"\n");
            let mut ann = fixture.client();
            assert!(!matches!(ann.run(takes), Reply::Nil | Reply::Error(_)));
            let mut bob = if other_node { second.wire() } else { fixture.client() };
            bob.send_waiting_acquire("k", "bob");
            let mut observer = second.wire();
            eventually("bob is registered", || {
                (fixture.direct_client().run("EXISTS lockgate:q:k") == Reply::Int(1)).then_some(())
            });
            eventually("he waits", || (observer.run("LOCK.POSITION k bob") == Reply::Int(1)).then_some(()));
            keyspace_events(&fixture, &mut subscriber);
            ends_it(&mut ann);
            bob.expect_grant();
            let events = keyspace_events(&fixture, &mut subscriber);
            assert!(!events.iter().any(|event| event == "del" || event == "expired"), "{takes}: {events:?}");
            bob.releases("k", "bob");
            keyspace_events(&fixture, &mut subscriber);
        }
    }
}

#[test]
fn an_undelivered_grant_is_handed_over_atomically() {
    let (fixture, mut subscriber) = fixture_with_keyspace_subscriber();
    let second = Lockgate::for_server_with(&fixture.server, "[nodes]\nid = \"second\"\n");
    for round in 0..30 {
        let mut ann = fixture.client();
        ann.acquires("k", "ann");
        let (mut bob, mut cat) = (second.wire(), fixture.client());
        bob.send_waiting_acquire("k", "bob");
        eventually("bob waits", || (ann.run("LOCK.POSITION k bob") == Reply::Int(1)).then_some(()));
        cat.send_waiting_acquire("k", "cat");
        eventually("cat waits", || (ann.run("LOCK.POSITION k cat") == Reply::Int(2)).then_some(()));
        keyspace_events(&fixture, &mut subscriber);
        // Bob's disconnect races with the hand-over.
        ann.ask_line("LOCK.RELEASE k ann");
        bob.shutdown_write();
        assert_eq!(ann.reply(), Reply::Int(1));
        if bob.try_frame(lockgate_testkit::TIMEOUT).is_ok_and(|frame| frame.starts_with(b":")) {
            // The grant arrived before the disconnect, so bob holds the lock.
            assert_eq!(ann.run("LOCK.RELEASE k bob"), Reply::Int(1), "round {round}");
        }
        let is_granted = cat.try_frame(lockgate_testkit::TIMEOUT);
        assert!(is_granted.is_ok(), "round {round}");
        let events = keyspace_events(&fixture, &mut subscriber);
        assert!(!events.iter().any(|event| event == "del"), "round {round}: {events:?}");
        cat.releases("k", "cat");
        keyspace_events(&fixture, &mut subscriber);
    }
}

// ---- One owner on several nodes

struct Nodes {
    nodes: Vec<Lockgate>,
    server: RedisServer,
}

impl Nodes {
    fn new() -> Self {
        let server = RedisServer::start();
        let lockgate = |id: &&str| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n"));
        Nodes { nodes: ["a", "b", "c"].iter().map(lockgate).collect(), server }
    }

    fn wire(&self, node: usize) -> Wire {
        self.nodes[node].wire()
    }

    #[track_caller]
    fn await_waiters(&self, count: i64) {
        let mut observer = self.wire(0);
        eventually("they wait", || (observer.run("LOCK.INFO k").field("waiters") == Reply::Int(count)).then_some(()));
    }
}

#[test]
fn an_owner_who_waits_on_several_nodes_is_told_on_all_of_them() {
    let nodes = Nodes::new();
    for takes in ["LOCK.ACQUIRE k bob", "SET k stranger PX 600000"] {
        let mut bob = nodes.server.wire();
        let mut through = nodes.wire(0);
        match takes.starts_with("SET") {
            true => drop(bob.run(takes)),
            false => drop(through.run(takes)),
        }
        let mut calls: Vec<Wire> = (0..3).map(|node| nodes.wire(node)).collect();
        for (number, call) in calls.iter_mut().enumerate() {
            let bond = ["", " KEEPALIVE", " EPHEMERAL"][number];
            call.ask_line(&format!("LOCK.ACQUIRE k ann WAIT 60000 TTL 60000{bond}"));
            nodes.await_waiters(number as i64 + 1);
        }
        match takes.starts_with("SET") {
            true => drop(bob.run("DEL k")),
            false => through.releases("k", "bob"),
        }
        let fences: Vec<i64> = calls.iter_mut().map(Wire::expect_grant).collect();
        assert!(fences.iter().all(|fence| *fence == fences[0]), "{fences:?}");
        let mut observer = nodes.wire(1);
        assert_eq!(observer.run("LOCK.INFO k").field("fence"), Reply::Int(fences[0]));
        assert_eq!(observer.run("LOCK.INFO k").field("waiters"), Reply::Int(0));
        // Holds are not counted: the first release frees the lock for all of the owner's calls.
        calls[0].releases("k", "ann");
        // A node withdraws its registration after its reply, so the release may still leave it a claim, which it then deletes.
        eventually("the key is free", || (bob.run("EXISTS k") == Reply::Int(0)).then_some(()));
    }
}

#[test]
fn a_release_ends_the_owners_calls_on_all_nodes_and_none_that_comes_later() {
    let nodes = Nodes::new();
    nodes.server.wire().run("SET k stranger PX 600000");
    let mut other = nodes.wire(1);
    other.send_waiting_acquire("k", "bob");
    nodes.await_waiters(1);
    for round in 0..20 {
        let mut calls: Vec<Wire> = (0..3).map(|node| nodes.wire(node)).collect();
        for (number, call) in calls.iter_mut().enumerate() {
            call.send_waiting_acquire("k", "ann");
            nodes.await_waiters(number as i64 + 2);
        }
        let mut ann = nodes.wire(round % 3);
        assert_eq!(ann.run("LOCK.RELEASE k ann FENCE 5"), Reply::Int(0), "one of the past ends nothing");
        calls.iter_mut().for_each(Wire::assert_waiting);
        assert_eq!(ann.run("LOCK.RELEASE k ann"), Reply::Int(0));
        // Ann's next call may overtake the release's messages to the other nodes.
        let mut next = nodes.wire((round + 1) % 3);
        next.send_waiting_acquire("k", "ann");
        for call in &mut calls {
            assert_eq!(call.reply(), Reply::Nil);
        }
        nodes.await_waiters(2);
        next.assert_waiting();
        assert_eq!(ann.run("LOCK.CANCEL k ann"), Reply::Int(1));
        assert_eq!(next.reply(), Reply::Nil);
        nodes.await_waiters(1);
    }
}

#[test]
fn an_owner_who_comes_to_hold_the_key_by_a_transfer_waits_no_more() {
    let nodes = Nodes::new();
    for transfers_at in [0, 1] {
        let mut bob = nodes.wire(transfers_at);
        bob.acquires("k", "bob");
        let mut ann = nodes.wire(1);
        ann.send_waiting_acquire("k", "ann");
        nodes.await_waiters(1);
        let fence = bob.run("LOCK.TRANSFER k bob ann").int();
        assert_eq!(ann.expect_grant(), fence);
        ann.releases("k", "ann");
    }
}

#[test]
fn a_call_for_several_keys_takes_what_its_owner_came_to_hold_elsewhere() {
    let nodes = Nodes::new();
    let mut bob = nodes.wire(0);
    bob.acquires("k", "bob");
    let (mut one, mut all) = (nodes.wire(1), nodes.wire(2));
    one.ask_line("LOCK.ACQUIRE k ann WAIT 60000 TTL 60000 META mine");
    nodes.await_waiters(1);
    all.ask_line("LOCK.ACQUIREALL 2 j k ann WAIT 60000 TTL 60000");
    nodes.await_waiters(2);
    bob.releases("k", "bob");
    let fence = one.expect_grant();
    let fences = all.reply();
    assert_eq!(fences.items()[1], Reply::Int(fence), "{fences:?}");
    let reported = one.run("LOCK.INFO k");
    assert_eq!(reported.field("meta"), Reply::bulk("mine"));
    assert!(reported.field("ttl").int() > 30_000, "{reported:?}");
    assert_eq!(all.run("LOCK.RELEASEALL 2 j k ann"), Reply::Int(2));
}

#[test]
fn what_one_connection_keeps_alive_stays_so_when_the_owners_other_call_is_told() {
    let nodes = Nodes::new();
    let mut bob = nodes.wire(0);
    bob.acquires("k", "bob");
    let (mut kept, mut other) = (nodes.wire(1), nodes.wire(2));
    kept.ask_line("LOCK.ACQUIRE k ann WAIT 60000 TTL 1000 EPHEMERAL");
    nodes.await_waiters(1);
    other.ask_line("LOCK.ACQUIRE k ann WAIT 60000 TTL 1000");
    nodes.await_waiters(2);
    bob.releases("k", "bob");
    let fence = kept.expect_grant();
    assert_eq!(other.expect_grant(), fence);
    let mut observer = nodes.wire(0);
    let started_at = std::time::Instant::now();
    eventually("several leases have passed", || {
        assert_eq!(observer.run("LOCK.INFO k").field("fence"), Reply::Int(fence), "after {:?}", started_at.elapsed());
        (started_at.elapsed() > std::time::Duration::from_secs(4)).then_some(())
    });
    other.releases("k", "ann");
}

// ---- Statistics

/// Counts of the replies received so far, across all nodes.
#[derive(Default)]
struct ReplyCounts {
    requested: i64,
    granted: i64,
    released: i64,
}

fn run_random_command(rng: &mut fastrand::Rng, wire: &mut Wire, direct: &mut Wire, counts: &mut ReplyCounts) {
    let key = ["a", "b", "lock:c", "lock:d"][rng.usize(..4)];
    let owner = ["ann", "bob", "cat"][rng.usize(..3)];
    let count = |reply: &Reply| i64::from(matches!(reply, Reply::Int(number) if *number > 0));
    match rng.u8(..12) {
        0..=3 => {
            let ttl = [20, 60_000][rng.usize(..2)];
            let reply = wire.run(&format!("LOCK.ACQUIRE {key} {owner} TTL {ttl}"));
            counts.requested += 1;
            counts.granted += count(&reply);
        }
        4..=6 => counts.released += count(&wire.run(&format!("LOCK.RELEASE {key} {owner}"))),
        7 => counts.released += count(&wire.run(&format!("LOCK.FORCE {key}"))),
        8 => counts.released += count(&wire.run(&format!("LOCK.TRANSFER {key} {owner} dan"))),
        9 => {
            let lease = ["", " PX 60000", " PX 30"][rng.usize(..3)];
            let reply = wire.run(&format!("SET lock:c {owner} NX{lease}"));
            counts.requested += 1;
            counts.granted += i64::from(reply == Reply::Simple("OK".into()));
        }
        10 => {
            counts.requested += 1;
            match wire.run(&format!("LOCK.ACQUIREALL 2 a b {owner} TTL 60000")) {
                Reply::Array(_) => counts.granted += 1,
                _ => counts.released += wire.run(&format!("LOCK.RELEASEALL 2 a b {owner}")).int(),
            }
        }
        _ => {
            let deed = ["DEL a", "SET lock:d ann PX 60000 NX", "SET lock:c bob", "FLUSHALL", "PEXPIRE b 90000"];
            direct.run(deed[rng.usize(..deed.len())]);
        }
    }
}

#[test]
fn every_release_that_is_counted_belongs_to_a_hold_that_is() {
    for seed in 0..4 {
        let server = RedisServer::start();
        let mut direct = server.wire();
        // Create holds that predate the nodes.
        for key in ["a", "b"] {
            direct.run(&format!("SET {key} ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f PX 600000"));
        }
        let nodes = ["a", "b"].map(|id| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n")));
        let mut wires: Vec<Wire> = nodes.iter().map(Lockgate::wire).collect();
        let (mut rng, mut counts) = (fastrand::Rng::with_seed(seed), ReplyCounts::default());
        for step in 0..300 {
            let node = rng.usize(..2);
            run_random_command(&mut rng, &mut wires[node], &mut direct, &mut counts);
            if step % 20 > 0 {
                continue;
            }
            let stats: Vec<Reply> = wires.iter_mut().map(|wire| wire.run("LOCK.STATS")).collect();
            let sum = |name: &str| stats.iter().map(|stats| stats.field(name).int()).sum::<i64>();
            let story = format!("seed {seed}, step {step}: {stats:?}");
            assert_eq!(sum("total_requests"), counts.requested, "{story}");
            assert_eq!(sum("successful_acquires"), counts.granted, "{story}");
            assert_eq!(sum("released"), counts.released, "{story}");
            let ends = ["successful_acquires", "refused", "timeouts", "cancelled", "failed"].map(sum);
            assert_eq!(ends.iter().sum::<i64>(), counts.requested, "{story}");
            for stats in &stats {
                let [holds, released, active] =
                    ["holds", "released", "active_locks"].map(|name| stats.field(name).int());
                assert!(holds >= released + active, "{story}");
                assert!(stats.field("hold_ms").field("count").int() <= released, "{story}");
            }
        }
    }
}
