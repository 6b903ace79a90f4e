//! Lock events, as delivered to subscribers of `lockgate:events` on any node.

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{
    Fixture, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server,
};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// A subscriber to lock events.
struct EventSubscriber(Wire);

impl EventSubscriber {
    fn subscribe(lockgate: &Lockgate, subscription: &str) -> Self {
        let mut wire = lockgate.wire3();
        wire.ask_line(subscription);
        let acknowledged = wire.frame();
        assert!(acknowledged.starts_with(b">3"), "{}", acknowledged.escape_ascii());
        EventSubscriber(wire)
    }

    /// Reads the next event, and returns its channel and payload.
    #[track_caller]
    fn next_with_channel(&mut self) -> (String, Value) {
        let Reply::Push(parts) = self.0.reply() else { panic!("no push") };
        let text = |part: &Reply| match part {
            Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            other => panic!("{other:?}"),
        };
        let [.., channel, payload] = parts.as_slice() else { panic!("{parts:?}") };
        (text(channel), serde_json::from_str(&text(payload)).unwrap())
    }

    #[track_caller]
    fn next(&mut self) -> Value {
        self.next_with_channel().1
    }

    /// Asserts that the next event has this name and these fields, and returns it.
    #[track_caller]
    fn expect_event(&mut self, event: &str, fields: Value) -> Value {
        let reported = self.next();
        assert_eq!(reported["event"], event, "{reported}");
        for (name, value) in fields.as_object().unwrap() {
            assert_eq!(reported[name], *value, "{name} in {reported}");
        }
        let now_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
        assert!(now_ms.abs_diff(reported["at_ms"].as_u64().unwrap()) < 20_000, "{reported}");
        assert!(reported["node"].as_str().is_some_and(|node| !node.is_empty()), "{reported}");
        reported
    }
}

on_each_server!(each_lock_transition_publishes_an_event);
fn each_lock_transition_publishes_an_event(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int();
    let lock = json!({"db": 0, "key": "orders:1", "owner": "ann", "fence": fence});
    subscriber.expect_event("acquired", lock.clone());
    let mut bob = fixture.client();
    bob.ask_line("LOCK.ACQUIRE orders:1 bob WAIT 60000 PRIORITY high TTL 60000");
    subscriber.expect_event("queued", json!({"key": "orders:1", "owner": "bob", "priority": "high", "fence": null}));
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(1));
    let mut both = [subscriber.next(), subscriber.next()];
    both.sort_by_key(|reported| reported["event"].as_str().unwrap().to_owned());
    let second = bob.reply().int();
    assert_eq!((&both[0]["event"], &both[0]["fence"]), (&json!("acquired"), &json!(second)), "{both:?}");
    assert_eq!((&both[1]["event"], &both[1]["owner"]), (&json!("released"), &json!("ann")), "{both:?}");
    let third = bob.run("LOCK.TRANSFER orders:1 bob cat").int();
    subscriber.expect_event("transferred", json!({"owner": "bob", "to": "cat", "fence": third}));
    assert_eq!(bob.run("LOCK.FORCE orders:1"), Reply::Int(1));
    subscriber.expect_event("forced", json!({"owner": "cat", "fence": third}));
    assert!(ann.run("LOCK.ACQUIRE orders:2 ann TTL 60000").int() > 0);
    subscriber.expect_event("acquired", json!({"key": "orders:2"}));
    assert_eq!(bob.run("LOCK.ACQUIRE orders:2 bob WAIT 50"), Reply::Nil);
    subscriber.expect_event("queued", json!({"owner": "bob"}));
    subscriber.expect_event("timeout", json!({"key": "orders:2", "owner": "bob"}));
    bob.ask_line("LOCK.ACQUIRE orders:2 bob WAIT 60000");
    subscriber.expect_event("queued", json!({"owner": "bob"}));
    assert_eq!(ann.run("LOCK.CANCEL orders:2 bob"), Reply::Int(1));
    subscriber.expect_event("cancelled", json!({"key": "orders:2", "owner": "bob"}));
    assert_eq!(bob.reply(), Reply::Nil);
}

#[test]
fn an_expiry_is_published_without_waiters() {
    let fixture = Fixture::new();
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = fixture.client();
    let started_at = Instant::now();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000").int();
    subscriber.expect_event("acquired", json!({"ttl_ms": 1000}));
    subscriber.expect_event("expired", json!({"key": "orders:1", "owner": "ann", "fence": fence}));
    let took = started_at.elapsed();
    assert!(took >= Duration::from_millis(1000), "{took:?}");
    // An extended lock expires later, and a released one does not expire.
    let second = ann.run("LOCK.ACQUIRE orders:2 ann TTL 1500").int();
    subscriber.expect_event("acquired", json!({"fence": second}));
    assert_eq!(ann.run("LOCK.EXTEND orders:2 ann 2500"), Reply::Int(1));
    let third = ann.run("LOCK.ACQUIRE orders:3 ann TTL 1500").int();
    subscriber.expect_event("acquired", json!({"fence": third}));
    assert_eq!(ann.run("LOCK.RELEASE orders:3 ann"), Reply::Int(1));
    subscriber.expect_event("released", json!({"key": "orders:3"}));
    subscriber.expect_event("expired", json!({"key": "orders:2", "fence": second}));
    assert!(started_at.elapsed() >= took + Duration::from_millis(2490));
    // A `SET NX` lock expires with an event too.
    assert_eq!(ann.run("SET lock:1 v NX PX 1000"), Reply::Simple("OK".into()));
    subscriber.expect_event("acquired", json!({"key": "lock:1", "owner": "v", "fence": null}));
    subscriber.expect_event("expired", json!({"key": "lock:1", "owner": "v", "fence": null}));
}

#[test]
fn a_transferred_lock_expires_with_an_event() {
    let fixture = Fixture::new();
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = fixture.client();
    let first = ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int();
    subscriber.expect_event("acquired", json!({"fence": first}));
    let second = ann.run("LOCK.TRANSFER orders:1 ann bob TTL 1000").int();
    subscriber.expect_event("transferred", json!({"fence": second}));
    subscriber.expect_event("expired", json!({"key": "orders:1", "owner": "bob", "fence": second}));
}

#[test]
fn an_expiry_is_told_after_a_slow_grant_and_after_a_shortened_lease() {
    let server = RedisServer::start();
    let relay = Relay::start(server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{}", relay.addr())], None);
    let mut subscriber = EventSubscriber::subscribe(&lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = lockgate.wire();
    ann.run("LOCK.ACQUIRE shortened ann TTL 3600000").int();
    subscriber.expect_event("acquired", json!({"key": "shortened"}));
    relay.delay_replies(Duration::from_millis(200));
    ann.run("LOCK.ACQUIRE slow ann TTL 2500").int();
    relay.delay_replies(Duration::ZERO);
    subscriber.expect_event("acquired", json!({"key": "slow"}));
    subscriber.expect_event("expired", json!({"key": "slow"}));
    assert_eq!(ann.run("LOCK.EXTEND shortened ann 1000"), Reply::Int(1));
    subscriber.expect_event("expired", json!({"key": "shortened"}));
}

#[test]
fn expiries_of_locks_older_than_the_subscription_are_published() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    // The scan must find these locks before they expire. It sleeps four times as long as it works, which takes seconds on a busy machine.
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 12000").int();
    assert_eq!(
        fixture.direct_client().run("SET lock:legacy host-1 NX PX 12500"),
        Reply::Simple("OK".into()),
        "around Lockgate"
    );
    // Add enough other keys that the scan needs several steps.
    assert_eq!(fixture.direct_client().run("DEBUG POPULATE 2000"), Reply::Simple("OK".into()));
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    subscriber.expect_event("expired", json!({"key": "orders:1", "owner": "ann", "fence": fence}));
    subscriber.expect_event("expired", json!({"key": "lock:legacy", "owner": "host-1", "fence": null}));
}

#[test]
fn a_lock_that_was_deleted_around_lockgate_has_not_expired() {
    let fixture = Fixture::new();
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int() > 0);
    subscriber.expect_event("acquired", json!({"owner": "ann"}));
    assert_eq!(fixture.direct_client().run("DEL orders:1"), Reply::Int(1));
    assert!(bob.run("LOCK.ACQUIRE orders:1 bob TTL 60000").int() > 0);
    subscriber.expect_event("acquired", json!({"owner": "bob"}));
}

#[test]
fn a_lock_that_is_released_at_another_node_has_not_expired() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "");
    let mut subscriber = EventSubscriber::subscribe(&fixture.nodes[0], "SUBSCRIBE lockgate:events");
    let mut here = fixture.nodes[0].wire();
    let mut there = fixture.nodes[1].wire();
    assert!(here.run("LOCK.ACQUIRE orders:1 ann TTL 4000").int() > 0);
    subscriber.expect_event("acquired", json!({"key": "orders:1"}));
    assert_eq!(there.run("LOCK.RELEASE orders:1 ann"), Reply::Int(1));
    assert!(here.run("LOCK.ACQUIRE orders:2 ann TTL 4500").int() > 0);
    // The second lock expires after the first would have, so a wrong event would come first.
    let expired =
        std::iter::from_fn(|| Some(subscriber.next())).find(|reported| reported["event"] == "expired").unwrap();
    assert_eq!(expired["key"], "orders:2", "{expired}");
}

#[test]
fn a_deadlock_and_a_lost_lock_are_told() {
    let fixture = Fixture::new();
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert!(ann.run("LOCK.ACQUIRE a ann TTL 60000 KEEPALIVE").int() > 0);
    assert!(bob.run("LOCK.ACQUIRE b bob TTL 60000").int() > 0);
    ann.ask_line("LOCK.ACQUIRE b ann WAIT 60000");
    bob.ask_line("LOCK.ACQUIRE a bob WAIT 60000");
    let reported =
        std::iter::from_fn(|| Some(subscriber.next())).find(|reported| reported["event"] == "deadlock").unwrap();
    assert!(
        reported["cycle"].as_str().unwrap().contains("->") && reported["policy"] == "lowest_priority",
        "{reported}"
    );
    let mut short = fixture.client();
    assert!(short.run("LOCK.ACQUIRE c cat TTL 2000 KEEPALIVE").int() > 0);
    fixture.direct_client().run("DEL c");
    let reported = std::iter::from_fn(|| Some(subscriber.next())).find(|reported| reported["event"] == "lost").unwrap();
    assert_eq!((&reported["key"], &reported["reason"]), (&json!("c"), &json!("freed")), "{reported}");
}

#[test]
fn each_lock_has_a_channel_of_its_own() {
    let fixture = Fixture::new();
    let mut all = EventSubscriber::subscribe(&fixture.lockgate, "PSUBSCRIBE lockgate:events:*");
    let mut one = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events:3:mine");
    let mut ann = fixture.client();
    ann.run("SELECT 3");
    ann.run("LOCK.ACQUIRE other ann");
    ann.run("LOCK.ACQUIRE mine ann");
    let (channel, reported) = all.next_with_channel();
    assert_eq!((channel.as_str(), &reported["key"]), ("lockgate:events:3:other", &json!("other")));
    let (channel, reported) = one.next_with_channel();
    assert_eq!(
        (channel.as_str(), &reported["key"], &reported["db"]),
        ("lockgate:events:3:mine", &json!("mine"), &json!(3))
    );
}

#[test]
fn nothing_is_published_without_subscribers() {
    let fixture = Fixture::new();
    let published = || {
        let Reply::Bulk(info) = fixture.direct_client().run("INFO commandstats") else { panic!("no INFO") };
        let text = String::from_utf8_lossy(&info).into_owned();
        text.lines()
            .find_map(|line| line.strip_prefix("cmdstat_publish:calls=")?.split(',').next()?.parse().ok())
            .unwrap_or(0u64)
    };
    let mut ann = fixture.client();
    // Wait for the node's startup announcement.
    eventually("it has begun", || (ann.run("LOCK.ACQUIRE first ann").int() > 0 && published() > 0).then_some(()));
    let mut subscriber = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
    ann.run("LOCK.ACQUIRE k ann");
    subscriber.expect_event("acquired", json!({"key": "k"}));
    drop(subscriber);
    // A subscriber that bypasses Lockgate sees what is published, but does not count as a listener.
    let mut around = fixture.direct_client();
    around.ask_line("SUBSCRIBE lockgate:events");
    around.frame();
    let mut number = 0;
    eventually("nobody listens any more", || {
        number += 1;
        ann.run(&format!("LOCK.ACQUIRE quiet:{number} ann"));
        let _listener = EventSubscriber::subscribe(&fixture.lockgate, "SUBSCRIBE lockgate:events");
        ann.run(&format!("LOCK.ACQUIRE loud:{number} ann"));
        // Events are published in order, so any event for the `quiet` key precedes the one for the `loud` key.
        let mut heard = String::new();
        while !heard.contains(&format!("loud:{number}")) {
            heard += &String::from_utf8_lossy(&around.frame());
        }
        (!heard.contains(&format!("quiet:{number}"))).then_some(())
    });
}

#[test]
fn events_reach_who_listens_at_another_node() {
    let fixture = MultiNodeFixture::start_with(ServerKind::Redis70, 2, "");
    let mut subscriber = EventSubscriber::subscribe(&fixture.nodes[0], "SUBSCRIBE lockgate:events");
    let mut there = fixture.nodes[1].wire();
    // Retry, because the other node publishes nothing until it has learned of the subscriber.
    let reported = eventually("the other node tells", || {
        there.run("LOCK.ACQUIRE far ann TTL 60000");
        subscriber.0.try_frame(Duration::from_millis(100)).ok()
    });
    let text = String::from_utf8_lossy(&reported).into_owned();
    assert!(text.contains("\"key\":\"far\""), "{text}");
    let third = Lockgate::serve(&["--upstream", &fixture.server.url()], Some("[nodes]\nid = 'third'\n"));
    let comes = std::iter::from_fn(|| Some(subscriber.next())).find(|reported| reported["event"] == "node_up").unwrap();
    assert_eq!(comes["peer"], "third", "{comes}");
    drop(third);
    let goes =
        std::iter::from_fn(|| Some(subscriber.next())).find(|reported| reported["event"] == "node_down").unwrap();
    assert_eq!(goes["peer"], "third", "{goes}");
}

#[test]
fn clients_cannot_publish_events() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    assert!(lockgate.wire().run("PUBLISH lockgate:events {}").is_error("NOPERM"));
}
