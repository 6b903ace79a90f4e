//! Whatever somebody does to the keys that Lockgate keeps beside locks: no call fails for it, fences grow, and what is rubbish goes.

use lockgate_core::domain::WallClock;
use lockgate_engine::{LockReply, LockSettings};
use lockgate_testkit::node::settings_without_polling;
use lockgate_testkit::{Lockgate, Node, RedisServer, Reply, Wire, command, eventually};
use std::time::{Duration, Instant, SystemTime};

const COUNTER: &str = "lockgate:fence";

/// Two Lockgates before one server, and the highest fence that either has given for the key.
struct TwoNodes {
    nodes: [Lockgate; 2],
    server: RedisServer,
    last_fence: i64,
    next_node: usize,
}

impl TwoNodes {
    fn start() -> Self {
        let server = RedisServer::start();
        let nodes = ["a", "b"].map(|id| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n")));
        TwoNodes { nodes, server, last_fence: 0, next_node: 0 }
    }

    /// A client of the one, then of the other.
    fn client(&mut self) -> Wire {
        self.next_node += 1;
        self.nodes[self.next_node % 2].wire()
    }

    #[track_caller]
    fn assert_fence_grew(&mut self, reply: &Reply, what: &str) {
        let Reply::Int(fence) = reply else { panic!("{what}: {reply:?}") };
        assert!(*fence > self.last_fence && *fence < 1 << 53, "{what}: {fence} after {}", self.last_fence);
        self.last_fence = *fence;
    }

    /// The key changes hands in every way that gives out a fence.
    fn hand_over_once(&mut self, what: &str) {
        let mut ann = self.client();
        let mut bob = self.client();
        let taken = ann.run("LOCK.ACQUIRE k ann");
        self.assert_fence_grew(&taken, what);
        bob.ask_line("LOCK.ACQUIRE k bob WAIT 60000");
        eventually("bob waits", || (ann.run("LOCK.INFO k").field("waiters") == Reply::Int(1)).then_some(()));
        assert_eq!(ann.run("LOCK.RELEASE k ann"), Reply::Int(1), "{what}");
        let handed = bob.reply();
        self.assert_fence_grew(&handed, what);
        let moved = bob.run("LOCK.TRANSFER k bob cat");
        self.assert_fence_grew(&moved, what);
        assert_eq!(ann.run("LOCK.RELEASE k cat"), Reply::Int(1), "{what}");
        let several = ann.run("LOCK.ACQUIREALL 2 j k dan");
        self.assert_fence_grew(&several.items()[1], what);
        assert_eq!(bob.run("LOCK.RELEASEALL 2 j k dan"), Reply::Int(2), "{what}");
    }

    /// A counter that is far ahead may have been given out: what follows goes on above it, and above that where it is lost.
    fn assert_fences_stay_above_earlier_ones(&mut self, direct: &mut Wire) {
        for ahead in [1_000_000_000_000, 3_000_000_000_000_000] {
            let before = self.last_fence;
            direct.run(&format!("SET lockgate:fence {}", before + ahead));
            self.hand_over_once("a counter far ahead");
            assert!(self.last_fence > before + ahead, "{} after {before}", self.last_fence);
            // The one who gave the last of them has seen it.
            let mut giver = self.nodes[(self.next_node + 1) % 2].wire();
            let mut other = self.nodes[self.next_node % 2].wire();
            direct.run("DEL lockgate:fence");
            let taken = giver.run("LOCK.ACQUIRE k ann");
            self.assert_fence_grew(&taken, "by the one who has seen it");
            // The other one reads it off the lock.
            direct.run("DEL lockgate:fence");
            let moved = other.run("LOCK.TRANSFER k ann bob");
            self.assert_fence_grew(&moved, "by the one who has not");
            assert_eq!(other.run("LOCK.RELEASE k bob"), Reply::Int(1));
        }
    }
}

#[test]
fn whatever_becomes_of_the_counter_fences_grow_and_no_call_fails() {
    let mut pair = TwoNodes::start();
    let mut direct = pair.server.wire();
    pair.hand_over_once("as it is");
    direct.run("COPY lockgate:fence old");
    for deed in [
        "DEL lockgate:fence",
        "FLUSHALL",
        "SET lockgate:fence 5",
        "SET lockgate:fence -5",
        "SET lockgate:fence 1.5",
        "SET lockgate:fence 1e300",
        "SET lockgate:fence 0x7fffffffffffff",
        "SET lockgate:fence text",
        "SET lockgate:fence 9007199254740990",
        "SET lockgate:fence 9007199254740991",
        "SET lockgate:fence 9007199254740992",
        "SET lockgate:fence 9223372036854775807",
        "SET lockgate:fence 99999999999999999999999999",
        "SETRANGE lockgate:fence 3 x",
        "RENAME lockgate:fence elsewhere",
        "COPY old lockgate:fence REPLACE",
        "PEXPIRE lockgate:fence 1",
    ] {
        direct.run(deed);
        pair.hand_over_once(deed);
        // The other one gives the next fence.
        pair.next_node += 1;
        pair.hand_over_once("after that");
    }
    for other_type in ["LPUSH lockgate:fence x", "HSET lockgate:fence a b", "SADD lockgate:fence x"] {
        direct.run("DEL lockgate:fence");
        direct.run(other_type);
        pair.hand_over_once(other_type);
    }
    direct.call(&["SET", COUNTER, ""]);
    pair.hand_over_once("an empty one");
    pair.assert_fences_stay_above_earlier_ones(&mut direct);
}

#[test]
fn databases_that_are_swapped_take_no_fence_back() {
    let server = RedisServer::start();
    let nodes = ["a", "b"].map(|id| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n")));
    let mut admin = server.wire();
    let mut last = [0; 2];
    for round in 0..40 {
        for (db, last) in last.iter_mut().enumerate() {
            // Each database's lock through the one node, then through the other, which has seen nothing of it since.
            let mut wire = nodes[(round / 2 + db) % 2].wire();
            wire.run(&format!("SELECT {db}"));
            for _ in 0..=round % 5 {
                let fence = wire.acquires("k", "ann");
                assert!(fence > *last, "round {round}, db {db}: {fence} after {last}");
                *last = fence;
                wire.releases("k", "ann");
            }
        }
        if round % 3 != 1 {
            admin.run("SWAPDB 0 1");
        }
    }
}

/// The kinds of rubbish that may stand where a queue should.
fn corrupt_values() -> Vec<Vec<Vec<u8>>> {
    let args = |line: &str| line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect::<Vec<_>>();
    let rank = "0".repeat(42);
    let entries = [
        "text".to_owned(),
        rank.clone(),
        format!("{rank}\x1f0\x1f0\x1fL1000\x1f1\x1fabc\x1f3\x1fbob"),
        format!("{rank}\x1f0\x1f99999999999999999999\x1fL1000\x1f1\x1fabc\x1f3\x1fbob"),
        format!("{rank}\x1f0\x1f1000\x1fL1000\x1f9\x1fabc\x1f3\x1fbob"),
        format!("{rank}\x1f\x1f\x1f\x1f\x1f\x1f\x1f"),
    ];
    let mut all: Vec<Vec<Vec<u8>>> =
        ["SET lockgate:q:k text", "RPUSH lockgate:q:k a b", "SADD lockgate:q:k a"].map(args).to_vec();
    all.extend(entries.iter().map(|entry| args(&format!("HSET lockgate:q:k ghost {entry}"))));
    all.push(args(&format!("HSET lockgate:q:k a {rank}")));
    all.push(args(&format!("HSET lockgate:q:k gh\x1fost {}", entries[2].replace("\x1f0\x1fL", "\x1f1000\x1fL"))));
    all
}

#[test]
fn rubbish_in_the_place_of_a_queue_is_removed_and_holds_up_nobody() {
    let mut pair = TwoNodes::start();
    let mut direct = pair.server.wire();
    for deed in corrupt_values() {
        let story = format!("{}", deed.concat().escape_ascii());
        for ask in ["LOCK.ACQUIRE k ann", "LOCK.ACQUIREALL 2 j k ann", "SET k ann NX PX 60000"] {
            direct.call(&deed);
            let mut ann = pair.client();
            let reply = ann.run(ask);
            assert!(!matches!(reply, Reply::Nil | Reply::Error(_)), "{story}, {ask}: {reply:?}");
            direct.run("DEL lockgate:q:k");
            direct.call(&deed);
            let freed = if ask.starts_with("SET") { ann.run("DEL k") } else { ann.run("LOCK.RELEASE k ann") };
            assert_eq!(freed, Reply::Int(1), "{story}, {ask}");
            ann.run("LOCK.RELEASE j ann");
            let again = ann.run("LOCK.ACQUIRE k ann").int();
            assert!(again > 0, "{story}");
            assert_eq!(direct.run("EXISTS lockgate:q:k"), Reply::Int(0), "{story}, {ask}");
            ann.releases("k", "ann");
        }
    }
}

#[test]
fn rubbish_put_in_the_place_of_a_queue_while_somebody_waits_costs_no_one_a_turn() {
    let mut pair = TwoNodes::start();
    let mut direct = pair.server.wire();
    for deed in corrupt_values() {
        let story = format!("{}", deed.concat().escape_ascii());
        let mut ann = pair.client();
        let mut bob = pair.client();
        let mut cat = pair.client();
        ann.acquires("k", "ann");
        for (number, (wire, owner)) in [(&mut bob, "bob"), (&mut cat, "cat")].into_iter().enumerate() {
            wire.send_waiting_acquire("k", owner);
            let waiters = Reply::Int(number as i64 + 1);
            eventually("they wait", || (ann.run("LOCK.INFO k").field("waiters") == waiters).then_some(()));
        }
        if !story.starts_with("HSET") {
            direct.run("DEL lockgate:q:k");
        }
        direct.send(&command(&deed));
        direct.reply();
        ann.releases("k", "ann");
        // Which of them comes first nobody can know, whose registration was deleted.
        let mut waiting = vec![("bob", bob), ("cat", cat)];
        while !waiting.is_empty() {
            let position = eventually(&format!("{story}: somebody is granted"), || {
                waiting.iter_mut().position(|(_, wire)| wire.try_frame(Duration::from_millis(20)).is_ok())
            });
            let (owner, mut wire) = waiting.remove(position);
            wire.releases("k", owner);
        }
        eventually(&story, || (direct.run("EXISTS lockgate:q:k") == Reply::Int(0)).then_some(()));
    }
}

/// How many scripts the server has run.
fn scripts(admin: &mut Wire) -> i64 {
    let stats = admin.run("INFO commandstats").text();
    let of = |name: &str| {
        let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{name}:calls=")))?;
        line.split(',').next()?.parse::<i64>().ok()
    };
    of("evalsha").unwrap_or(0) + of("eval").unwrap_or(0)
}

/// A clock that is so far ahead of the system's, in seconds.
fn clock(ahead_s: u64) -> WallClock {
    WallClock::new(move || {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        (since.as_micros() as u64) + ahead_s * 1_000_000
    })
}

/// Who is registered as the best waiter of the node.
fn registered(admin: &mut Wire, node: &str) -> String {
    match admin.run(&format!("HGET lockgate:q:k {node}")) {
        Reply::Bulk(waiter) => String::from_utf8_lossy(&waiter).into_owned(),
        _ => String::new(),
    }
}

#[test]
fn a_registration_that_somebody_deletes_is_made_anew_at_once() {
    let server = RedisServer::start();
    let mut admin = server.wire();
    admin.run("SET k stranger PX 600000");
    // No heartbeat falls into this test.
    let settings =
        LockSettings { heartbeat_ms: 3_600_000, node_timeout_ms: 7_200_000, ..settings_without_polling("a") };
    let node = Node::for_server(&server, settings);
    let bob = node.send("LOCK.ACQUIRE k bob WAIT 60000");
    let is_there = |admin: &mut Wire| registered(admin, "a").contains("bob").then_some(());
    eventually("he is registered", || is_there(&mut admin));
    eventually("the key is watched", || (node.key_read_count() > 0).then_some(()));
    admin.run("DEL lockgate:q:k");
    eventually("he is registered anew", || is_there(&mut admin));
    bob.assert_waiting();
}

#[test]
fn a_node_that_begins_again_with_an_earlier_clock_asks_no_more_than_others() {
    let server = RedisServer::start();
    let mut admin = server.wire();
    admin.run("SET k stranger PX 600000");
    let settings = |ahead_s| LockSettings { clock: clock(ahead_s), ..settings_without_polling("a") };
    let before = Node::for_server(&server, settings(3600));
    let _waits = before.send("LOCK.ACQUIRE k ann WAIT 600000");
    eventually("ann is registered", || registered(&mut admin, "a").ends_with("ann").then_some(()));
    before.kill();
    let again = Node::for_server(&server, settings(0));
    let waits = again.send("LOCK.ACQUIRE k bob WAIT 600000");
    eventually("bob is registered in her place", || registered(&mut admin, "a").ends_with("bob").then_some(()));
    // What follows from that has followed once another call has gone to and fro.
    for _ in 0..20 {
        assert!(matches!(again.run("LOCK.ACQUIRE k cat"), LockReply::Nil));
    }
    let sent = scripts(&mut admin);
    assert!(sent < 60, "{sent} scripts for two waiters and twenty tries");
    admin.run("DEL k");
    assert!(waits.expect_grant() > 0);
}

#[test]
fn two_processes_with_one_node_id_do_not_livelock() {
    let server = RedisServer::start();
    let mut admin = server.wire();
    admin.run("SET k stranger PX 600000");
    let nodes = [0, 1].map(|_| Node::for_server(&server, settings_without_polling("a")));
    let waits = ["ann", "bob"].map(|owner| format!("LOCK.ACQUIRE k {owner} WAIT 600000"));
    let _calls: Vec<_> = nodes.iter().zip(&waits).map(|(node, line)| node.send(line)).collect();
    eventually("somebody is registered", || (!registered(&mut admin, "a").is_empty()).then_some(()));
    let started_at = Instant::now();
    let before = scripts(&mut admin);
    // Each of them rewrites what the other has registered, by the heartbeat of its link at most.
    eventually("three seconds have passed", || (started_at.elapsed() > Duration::from_secs(3)).then_some(()));
    let sent = scripts(&mut admin) - before;
    assert!(sent < 60, "{sent} scripts in three seconds, while nothing happens");
}

/// A counter that is a little ahead of the clock (a master whose clock is behind took over) and is lost: a node that has just begun has not
/// seen the fences that were given, and hears of them from those who have.
#[test]
fn a_node_that_begins_goes_on_above_the_fences_that_others_have_seen() {
    let server = RedisServer::start();
    let lockgate = |id: &str| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n"));
    let a = lockgate("a");
    let mut direct = server.wire();
    let time = direct.run("TIME").items()[0].text().parse::<u64>().unwrap();
    // Too little to be taken for fences that run ahead of the clock.
    direct.run(&format!("SET lockgate:fence {}", (time + 50) * 1_000_000));
    let fence = a.wire().acquires("k", "ann");
    assert!(fence > i64::try_from((time + 50) * 1_000_000).unwrap(), "the counter stands, and is gone on from");
    direct.run("DEL lockgate:fence");
    let b = lockgate("b");
    let mut other = b.wire();
    eventually("they know one another", || (other.run("LOCK.NODES").items().len() == 2).then_some(()));
    let next = other.acquires("probe", "bob");
    assert!(next > fence, "{next} comes after {fence}");
}

#[test]
fn fences_far_ahead_of_the_clock_are_known_to_all_nodes_before_the_counter_can_be_lost() {
    let server = RedisServer::start();
    // No heartbeat falls into this test.
    let lockgate = |id: &str| {
        let config = format!("[nodes]\nid = \"{id}\"\nheartbeat = \"5m\"\ntimeout = \"20m\"\n");
        Lockgate::for_server_with(&server, &config)
    };
    let a = lockgate("a");
    let b = lockgate("b");
    let mut one = a.wire();
    let mut other = b.wire();
    for wire in [&mut one, &mut other] {
        eventually("they know one another", || (wire.run("LOCK.NODES").items().len() == 2).then_some(()));
    }
    let mut direct = server.wire();
    let time = direct.run("TIME").items()[0].text().parse::<u64>().unwrap();
    for days in 1.. {
        let ahead = (time + days * 86_400) * 1_000_000;
        direct.run(&format!("SET lockgate:fence {ahead}"));
        let started_at = Instant::now();
        let fence = one.acquires(&format!("k{days}"), "ann");
        let took = started_at.elapsed();
        assert!(fence > i64::try_from(ahead).unwrap(), "the counter stands, and is gone on from");
        direct.run("DEL lockgate:fence");
        let next = other.acquires(&format!("probe{days}"), "bob");
        // A node that takes longer to answer, as on a busy machine, is not waited for.
        if took < Duration::from_millis(200) {
            assert!(next > fence, "the other node goes on above it: {next} after {fence}");
            break;
        }
    }
}
