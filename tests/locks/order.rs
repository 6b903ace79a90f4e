//! The grant order across nodes is priority, then arrival. The release hands the lock over atomically, whichever nodes the holder and the
//! waiter use.

use lockgate_testkit::{MultiNodeFixture, Reply, ServerKind, SetOnDrop, Wire, eventually, on_each_server};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const KEY: &str = "orders:1";
const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'orders:*'\nwait = '60s'\n";

/// A subscriber to the keyspace notifications of one key.
struct KeyspaceSubscriber {
    events: Wire,
}

impl KeyspaceSubscriber {
    fn of(fixture: &MultiNodeFixture, key: &str) -> Self {
        let mut server = fixture.server.wire();
        server.run("CONFIG SET notify-keyspace-events KA");
        let mut events = fixture.server.wire();
        events.run(&format!("SUBSCRIBE __keyspace@0__:{key}"));
        Self { events }
    }

    /// Returns how often the key has been deleted or has expired so far.
    fn count_frees(&mut self) -> usize {
        self.events.ask_line("PING until-here");
        let mut free = 0;
        loop {
            let reply = self.events.reply();
            let args: Vec<String> = reply.items().iter().map(Reply::text_or_number).collect();
            match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["pong", ..] => return free,
                ["message", _, "del" | "expired" | "evicted"] => free += 1,
                _ => {}
            }
        }
    }
}

trait ReplyExt {
    fn text_or_number(&self) -> String;
}

impl ReplyExt for Reply {
    fn text_or_number(&self) -> String {
        match self {
            Reply::Int(number) => number.to_string(),
            other => other.text(),
        }
    }
}

/// Asserts that the waiters are granted in `order`. The releases rotate over the nodes.
#[track_caller]
fn assert_granted_in_order(fixture: &MultiNodeFixture, queue: &mut [(usize, &str, Wire)], order: &[&str]) {
    let mut holder = "ann".to_owned();
    for (number, owner) in order.iter().enumerate() {
        let releasing = fixture.nodes.len() - 1 - number % fixture.nodes.len();
        fixture.client(releasing).releases(KEY, &holder);
        let (_, _, client) = queue.iter_mut().find(|(_, name, _)| name == owner).unwrap();
        client.expect_grant();
        assert_eq!(fixture.holder(KEY).as_deref(), Some(*owner));
        holder = owner.to_string();
    }
    fixture.client(0).releases(KEY, &holder);
    assert_eq!(fixture.holder(KEY), None);
}

on_each_server!(priority_then_arrival_decide_over_three_nodes_on_every_server);
fn priority_then_arrival_decide_over_three_nodes_on_every_server(kind: ServerKind) {
    let fixture = MultiNodeFixture::start_with(kind, 3, "");
    fixture.client(0).acquires(KEY, "ann");
    let asks = [
        (1, "bob", "normal"),
        (0, "cat", "normal"),
        (2, "dan", "high"),
        (1, "eve", "low"),
        (2, "fay", "normal"),
        (0, "gus", "critical"),
        (1, "hal", "high"),
        (0, "ida", "low"),
    ];
    let waits = |(node, owner, level)| (node, owner, fixture.enqueue(node, KEY, owner, &format!("PRIORITY {level}")));
    let mut queue: Vec<_> = asks.into_iter().map(waits).collect();
    let mut watcher = KeyspaceSubscriber::of(&fixture, KEY);
    let order = ["gus", "dan", "hal", "bob", "cat", "fay", "eve", "ida"];
    assert_granted_in_order(&fixture, &mut queue, &order);
    assert_eq!(watcher.count_frees(), 1, "only the last release frees it on {}", kind.name());
    fixture.assert_no_leftover_keys();
}

#[test]
fn every_node_hands_over_to_every_other_in_arrival_order() {
    // Cover each pair of releasing and waiting node, with and without local waiters on the releasing node.
    let fixture = MultiNodeFixture::start(3);
    fixture.client(0).acquires(KEY, "ann");
    let nodes = [1, 2, 0, 2, 1, 0, 0, 1, 1, 2, 2, 0];
    let owners: Vec<String> = (0..nodes.len()).map(|number| format!("w{number:02}")).collect();
    let mut queue: Vec<_> = nodes
        .iter()
        .zip(&owners)
        .map(|(node, owner)| (*node, owner.as_str(), fixture.enqueue(*node, KEY, owner, "")))
        .collect();
    let order: Vec<&str> = owners.iter().map(String::as_str).collect();
    assert_granted_in_order(&fixture, &mut queue, &order);
}

#[test]
fn no_reader_ever_finds_the_key_free_while_it_goes_from_node_to_node() {
    let fixture = MultiNodeFixture::start(2);
    let should_stop = AtomicBool::new(false);
    fixture.client(0).acquires(KEY, "ann");
    let mut watcher = KeyspaceSubscriber::of(&fixture, KEY);
    std::thread::scope(|scope| {
        let over = SetOnDrop(&should_stop);
        let reader = scope.spawn(|| {
            let (mut direct, mut looks) = (fixture.server.wire(), 0);
            while !should_stop.load(Ordering::SeqCst) {
                for _ in 0..50 {
                    direct.ask_line(&format!("EXISTS {KEY}"));
                }
                for _ in 0..50 {
                    assert_eq!(direct.reply(), Reply::Int(1), "free after {looks} looks");
                    looks += 1;
                }
            }
            looks
        });
        let (mut holder, mut on) = ("ann".to_owned(), 0);
        let mut next = fixture.enqueue(1, KEY, "w0", "");
        for round in 1..200 {
            // Keep the queue non-empty: the holder releases only when two more clients are waiting.
            let owner = format!("w{round}");
            let after = fixture.enqueue(round % 2, KEY, &owner, "");
            if round % 5 == 0 {
                assert_eq!(fixture.client(on).run(&format!("LOCK.FORCE {KEY}")), Reply::Int(1));
            } else {
                fixture.client(on).releases(KEY, &holder);
            }
            next.expect_grant();
            (holder, on) = (format!("w{}", round - 1), round / 2 % 2);
            next = after;
        }
        drop(over);
        assert!(reader.join().unwrap() > 0);
    });
    assert_eq!(watcher.count_frees(), 0);
}

#[test]
fn set_nx_and_lock_waiters_of_several_nodes_share_one_queue() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, QUEUEING_RULES);
    let mut watcher = KeyspaceSubscriber::of(&fixture, KEY);
    fixture.client(0).acquires(KEY, "ann");
    let mut bob = fixture.enqueue_set_nx(1, KEY, "bob");
    let mut cat = fixture.enqueue(0, KEY, "cat", "");
    let mut dan = fixture.enqueue_set_nx(0, KEY, "dan");
    let mut eve = fixture.enqueue(1, KEY, "eve", "");
    fixture.client(0).releases(KEY, "ann");
    assert_eq!(bob.reply(), Reply::Simple("OK".into()));
    assert_eq!(watcher.count_frees(), 0);
    assert_eq!(fixture.server.wire().run(&format!("GET {KEY}")), Reply::bulk("bob"));
    // This client frees the lock with a plain `DEL`, which bypasses the queue.
    assert_eq!(bob.run(&format!("DEL {KEY}")), Reply::Int(1));
    cat.expect_grant();
    fixture.client(1).releases(KEY, "cat");
    assert_eq!(dan.reply(), Reply::Simple("OK".into()));
    assert_eq!(fixture.client(1).run(&format!("LOCK.FORCE {KEY}")), Reply::Int(1));
    eve.expect_grant();
    eve.releases(KEY, "eve");
    fixture.assert_no_leftover_keys();
}

#[test]
fn whoever_waited_longer_by_promote_after_beats_the_next_level_over_nodes() {
    for (promote_after, order) in [("'10m'", ["cat", "bob"]), ("'200ms'", ["bob", "cat"])] {
        let fixture =
            MultiNodeFixture::start_with(ServerKind::Redis70, 2, &format!("promote_after = {promote_after}\n"));
        fixture.client(0).acquires(KEY, "ann");
        let bob = fixture.enqueue(1, KEY, "bob", "PRIORITY normal");
        let received = Instant::now();
        eventually("more than that passes", || (received.elapsed() > Duration::from_millis(400)).then_some(()));
        let cat = fixture.enqueue(0, KEY, "cat", "PRIORITY high");
        assert_granted_in_order(&fixture, &mut [(1, "bob", bob), (0, "cat", cat)], &order);
    }
}

#[test]
fn a_newcomer_passes_no_waiter_of_another_node() {
    // Suspend the waiter's node and delete the key directly, so that the newcomer finds it free.
    for newcomer in ["LOCK.ACQUIRE orders:1 new", "LOCK.ACQUIRE orders:1 new WAIT 60000", "SET orders:1 new NX"] {
        for rule in ["", QUEUEING_RULES, "[[lock_keys]]\nmatch = 'orders:*'\n"] {
            if newcomer.starts_with("SET") && rule.is_empty() {
                continue;
            }
            let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, rule);
            fixture.client(0).acquires(KEY, "ann");
            let mut bob = fixture.enqueue(1, KEY, "bob", "");
            fixture.suspend(1);
            let mut direct = fixture.server.wire();
            let mut new = fixture.client(0);
            direct.run(&format!("DEL {KEY}"));
            new.ask_line(newcomer);
            let value = eventually("somebody has it", || match direct.run(&format!("GET {KEY}")) {
                Reply::Nil => None,
                value => Some(value.text()),
            });
            assert!(value.starts_with("bob\x1f"), "{newcomer} under '{rule}': {value:?} has it");
            let waits = newcomer.contains("WAIT") || (newcomer.starts_with("SET") && rule == QUEUEING_RULES);
            if waits {
                new.assert_waiting();
            } else {
                assert_eq!(new.reply(), Reply::Nil, "{newcomer} under '{rule}'");
            }
            fixture.resume(1);
            // The claim may have expired during the suspension. The key is then free or held by the newcomer, so either may be granted
            // first.
            if waits {
                let first = eventually("one of the two has it", || {
                    [&mut bob, &mut new].into_iter().position(|who| who.try_frame(Duration::from_millis(5)).is_ok())
                });
                direct.run(&format!("DEL {KEY}"));
                let other = if first == 0 { &mut new } else { &mut bob };
                other.reply();
            } else {
                bob.expect_grant();
            }
        }
    }
}

/// A named way for a waiter to leave the queue. The function gets the waiter's connection.
type WayToLeave = (&'static str, fn(&MultiNodeFixture, &mut Option<Wire>));

#[test]
fn the_best_waiter_who_leaves_in_any_way_holds_nobody_up() {
    let fixture = MultiNodeFixture::start(2);
    let leaves: [WayToLeave; 6] = [
        ("cancelled here", |fixture, _| {
            assert_eq!(fixture.client(1).run(&format!("LOCK.CANCEL {KEY} bob")), Reply::Int(1));
        }),
        ("cancelled there", |fixture, _| {
            assert_eq!(fixture.client(0).run(&format!("LOCK.CANCEL {KEY} bob")), Reply::Int(1));
        }),
        ("released before he has it", |fixture, _| {
            assert_eq!(fixture.client(1).run(&format!("LOCK.RELEASE {KEY} bob")), Reply::Int(0));
        }),
        ("timed out", |_, bob| assert_eq!(bob.as_mut().unwrap().reply(), Reply::Nil)),
        ("disconnected", |_, bob| drop(bob.take())),
        ("disconnected the moment it is his", |_, _| {}),
    ];
    for (way, leave) in leaves {
        fixture.client(0).acquires(KEY, "ann");
        let wait = if way == "timed out" { 700 } else { 60_000 };
        let mut bob = fixture.client(1);
        bob.ask_line(&format!("LOCK.ACQUIRE {KEY} bob WAIT {wait} PRIORITY high"));
        fixture.await_queued(1, KEY, "bob");
        let mut bob = Some(bob);
        let mut cat = fixture.enqueue(1, KEY, "cat", "");
        let mut dan = fixture.enqueue(0, KEY, "dan", "");
        leave(&fixture, &mut bob);
        if way.ends_with("his") {
            drop(bob);
        } else {
            fixture.await_waiters(0, KEY, 2);
        }
        let started_at = Instant::now();
        fixture.client(0).releases(KEY, "ann");
        cat.expect_grant();
        assert!(started_at.elapsed() < Duration::from_secs(3), "{way}: {:?}", started_at.elapsed());
        dan.assert_waiting();
        fixture.client(0).releases(KEY, "cat");
        dan.expect_grant();
        dan.releases(KEY, "dan");
        fixture.assert_no_leftover_keys();
    }
}

#[test]
fn a_waiter_can_be_promoted_and_looked_up_from_any_node() {
    let fixture = MultiNodeFixture::start(3);
    fixture.client(0).acquires(KEY, "ann");
    let asks = [(0, "bob"), (1, "cat"), (2, "dan"), (1, "eve")];
    let mut queue: Vec<_> =
        asks.iter().map(|(node, owner)| (*node, *owner, fixture.enqueue(*node, KEY, owner, ""))).collect();
    assert_eq!(fixture.client(0).run(&format!("LOCK.PROMOTE {KEY} dan critical")), Reply::Int(1));
    assert_eq!(fixture.client(2).run(&format!("LOCK.PROMOTE {KEY} eve high")), Reply::Int(2));
    assert_eq!(fixture.client(1).run(&format!("LOCK.PROMOTE {KEY} bob low")), Reply::Int(4));
    let order = ["dan", "eve", "cat", "bob"];
    for node in 0..3 {
        // Retry, because the reply omits a node that is stalled for 200 ms.
        eventually(&format!("{order:?} as node {node} lists it"), || {
            let queue = fixture.client(node).run(&format!("LOCK.QUEUE {KEY}"));
            let owners = queue.items().iter().map(|entry| entry.field("owner").text()).collect::<Vec<String>>();
            (owners == order).then_some(())
        });
        for (place, owner) in order.iter().enumerate() {
            eventually(&format!("{owner} stands at {} as node {node} knows", place + 1), || {
                let position = fixture.client(node).run(&format!("LOCK.POSITION {KEY} {owner}"));
                (position == Reply::Int(place as i64 + 1)).then_some(())
            });
        }
    }
    assert_granted_in_order(&fixture, &mut queue, &order);
    fixture.assert_no_leftover_keys();
}

#[test]
fn a_node_with_another_format_is_reported_and_order_is_kept() {
    let fixture = MultiNodeFixture::start(2);
    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = SetOnDrop(&should_stop);
        scope.spawn(|| {
            let mut new = lockgate_testkit::FakeNode::new(&fixture.server, "new", 6);
            while !should_stop.load(Ordering::SeqCst) {
                new.send_heartbeat();
            }
        });
        for node in &fixture.nodes {
            eventually("the log tells", || node.output().contains("incompatible data format").then_some(()));
        }
        fixture.client(0).acquires(KEY, "ann");
        let asks = [(1, "bob"), (0, "cat"), (1, "dan")];
        let mut queue: Vec<_> =
            asks.iter().map(|(node, owner)| (*node, *owner, fixture.enqueue(*node, KEY, owner, ""))).collect();
        assert_granted_in_order(&fixture, &mut queue, &["bob", "cat", "dan"]);
    });
}
