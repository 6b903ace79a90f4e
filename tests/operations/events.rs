//! Lock events, as delivered to subscribers of `lockgate:events` on any node.

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Circle, Lockgate, RedisServer, Reply, ServerKind, Stage, Wire, eventually};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// A subscriber to lock events.
struct Listener(Wire);

impl Listener {
    fn to(lockgate: &Lockgate, subscription: &str) -> Self {
        let mut wire = lockgate.wire3();
        wire.ask_line(subscription);
        let acknowledged = wire.frame();
        assert!(acknowledged.starts_with(b">3"), "{}", acknowledged.escape_ascii());
        Listener(wire)
    }

    /// Reads the next event, and returns its channel and payload.
    #[track_caller]
    fn next_on(&mut self) -> (String, Value) {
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
        self.next_on().1
    }

    /// Asserts that the next event has this name and these fields, and returns it.
    #[track_caller]
    fn tells(&mut self, event: &str, fields: Value) -> Value {
        let told = self.next();
        assert_eq!(told["event"], event, "{told}");
        for (name, value) in fields.as_object().unwrap() {
            assert_eq!(told[name], *value, "{name} in {told}");
        }
        let now_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
        assert!(now_ms.abs_diff(told["at_ms"].as_u64().unwrap()) < 20_000, "{told}");
        assert!(told["node"].as_str().is_some_and(|node| !node.is_empty()), "{told}");
        told
    }
}

#[test]
fn the_life_of_a_lock_is_told() {
    for kind in ServerKind::ALL {
        let stage = Stage::on(kind);
        let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
        let mut ann = stage.client();
        let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int();
        let lock = json!({"db": 0, "key": "orders:1", "owner": "ann", "fence": fence});
        listener.tells("acquired", lock.clone());
        let mut bob = stage.client();
        bob.ask_line("LOCK.ACQUIRE orders:1 bob WAIT 60000 PRIORITY high TTL 60000");
        listener.tells("queued", json!({"key": "orders:1", "owner": "bob", "priority": "high", "fence": null}));
        assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(1));
        let mut both = [listener.next(), listener.next()];
        both.sort_by_key(|told| told["event"].as_str().unwrap().to_owned());
        let second = bob.reply().int();
        assert_eq!((&both[0]["event"], &both[0]["fence"]), (&json!("acquired"), &json!(second)), "{both:?}");
        assert_eq!((&both[1]["event"], &both[1]["owner"]), (&json!("released"), &json!("ann")), "{both:?}");
        let third = bob.run("LOCK.TRANSFER orders:1 bob cat").int();
        listener.tells("transferred", json!({"owner": "bob", "to": "cat", "fence": third}));
        assert_eq!(bob.run("LOCK.FORCE orders:1"), Reply::Int(1));
        listener.tells("forced", json!({"owner": "cat", "fence": third}));
        assert!(ann.run("LOCK.ACQUIRE orders:2 ann TTL 60000").int() > 0);
        listener.tells("acquired", json!({"key": "orders:2"}));
        assert_eq!(bob.run("LOCK.ACQUIRE orders:2 bob WAIT 50"), Reply::Nil);
        listener.tells("queued", json!({"owner": "bob"}));
        listener.tells("timeout", json!({"key": "orders:2", "owner": "bob"}));
        bob.ask_line("LOCK.ACQUIRE orders:2 bob WAIT 60000");
        listener.tells("queued", json!({"owner": "bob"}));
        assert_eq!(ann.run("LOCK.CANCEL orders:2 bob"), Reply::Int(1));
        listener.tells("cancelled", json!({"key": "orders:2", "owner": "bob"}));
        assert_eq!(bob.reply(), Reply::Nil);
    }
}

#[test]
fn a_lease_that_ends_is_told_though_nobody_waits() {
    let stage = Stage::new();
    let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = stage.client();
    let began = Instant::now();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 1000").int();
    listener.tells("acquired", json!({"ttl_ms": 1000}));
    listener.tells("expired", json!({"key": "orders:1", "owner": "ann", "fence": fence}));
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(1000), "{took:?}");
    // An extended lock expires later, and a released one does not expire.
    let second = ann.run("LOCK.ACQUIRE orders:2 ann TTL 1500").int();
    listener.tells("acquired", json!({"fence": second}));
    assert_eq!(ann.run("LOCK.EXTEND orders:2 ann 2500"), Reply::Int(1));
    let third = ann.run("LOCK.ACQUIRE orders:3 ann TTL 1500").int();
    listener.tells("acquired", json!({"fence": third}));
    assert_eq!(ann.run("LOCK.RELEASE orders:3 ann"), Reply::Int(1));
    listener.tells("released", json!({"key": "orders:3"}));
    listener.tells("expired", json!({"key": "orders:2", "fence": second}));
    assert!(began.elapsed() >= took + Duration::from_millis(2490));
    // A `SET NX` lock expires with an event too.
    assert_eq!(ann.run("SET lock:1 v NX PX 1000"), Reply::Simple("OK".into()));
    listener.tells("acquired", json!({"key": "lock:1", "owner": "v", "fence": null}));
    listener.tells("expired", json!({"key": "lock:1", "owner": "v", "fence": null}));
}

#[test]
fn an_expiry_is_told_after_a_slow_grant_and_after_a_shortened_lease() {
    let server = RedisServer::start();
    let relay = Relay::before(vec![server.addr()]);
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{}", relay.addr())], None);
    let mut listener = Listener::to(&lockgate, "SUBSCRIBE lockgate:events");
    let mut ann = lockgate.wire();
    ann.run("LOCK.ACQUIRE shortened ann TTL 3600000").int();
    listener.tells("acquired", json!({"key": "shortened"}));
    relay.delay_replies(Duration::from_millis(200));
    ann.run("LOCK.ACQUIRE slow ann TTL 2500").int();
    relay.delay_replies(Duration::ZERO);
    listener.tells("acquired", json!({"key": "slow"}));
    listener.tells("expired", json!({"key": "slow"}));
    assert_eq!(ann.run("LOCK.EXTEND shortened ann 1000"), Reply::Int(1));
    listener.tells("expired", json!({"key": "shortened"}));
}

#[test]
fn locks_that_stood_before_anybody_listened_are_told_of_when_they_end() {
    let stage = Stage::new();
    let mut ann = stage.client();
    // The scan must find these locks before they expire. It sleeps four times as long as it works, which takes seconds on a busy machine.
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 12000").int();
    assert_eq!(stage.bypass().run("SET lock:legacy host-1 NX PX 12500"), Reply::Simple("OK".into()), "around Lockgate");
    // Add enough other keys that the scan needs several steps.
    assert_eq!(stage.bypass().run("DEBUG POPULATE 2000"), Reply::Simple("OK".into()));
    let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
    listener.tells("expired", json!({"key": "orders:1", "owner": "ann", "fence": fence}));
    listener.tells("expired", json!({"key": "lock:legacy", "owner": "host-1", "fence": null}));
}

#[test]
fn a_lock_that_was_deleted_around_lockgate_has_not_expired() {
    let stage = Stage::new();
    let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
    let (mut ann, mut bob) = (stage.client(), stage.client());
    assert!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int() > 0);
    listener.tells("acquired", json!({"owner": "ann"}));
    assert_eq!(stage.bypass().run("DEL orders:1"), Reply::Int(1));
    assert!(bob.run("LOCK.ACQUIRE orders:1 bob TTL 60000").int() > 0);
    listener.tells("acquired", json!({"owner": "bob"}));
}

#[test]
fn a_lock_that_is_released_at_another_node_has_not_expired() {
    let circle = Circle::with(ServerKind::Redis70, 2, "");
    let mut listener = Listener::to(&circle.nodes[0], "SUBSCRIBE lockgate:events");
    let (mut here, mut there) = (circle.nodes[0].wire(), circle.nodes[1].wire());
    assert!(here.run("LOCK.ACQUIRE orders:1 ann TTL 2000").int() > 0);
    listener.tells("acquired", json!({"key": "orders:1"}));
    assert_eq!(there.run("LOCK.RELEASE orders:1 ann"), Reply::Int(1));
    assert!(here.run("LOCK.ACQUIRE orders:2 ann TTL 2500").int() > 0);
    // The second lock expires after the first would have, so a wrong event would come first.
    let expired = std::iter::from_fn(|| Some(listener.next())).find(|told| told["event"] == "expired").unwrap();
    assert_eq!(expired["key"], "orders:2", "{expired}");
}

#[test]
fn a_deadlock_and_a_lost_lock_are_told() {
    let stage = Stage::new();
    let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
    let (mut ann, mut bob) = (stage.client(), stage.client());
    assert!(ann.run("LOCK.ACQUIRE a ann TTL 60000 KEEPALIVE").int() > 0);
    assert!(bob.run("LOCK.ACQUIRE b bob TTL 60000").int() > 0);
    ann.ask_line("LOCK.ACQUIRE b ann WAIT 60000");
    bob.ask_line("LOCK.ACQUIRE a bob WAIT 60000");
    let told = std::iter::from_fn(|| Some(listener.next())).find(|told| told["event"] == "deadlock").unwrap();
    assert!(told["cycle"].as_str().unwrap().contains("->") && told["policy"] == "lowest_priority", "{told}");
    let mut short = stage.client();
    assert!(short.run("LOCK.ACQUIRE c cat TTL 2000 KEEPALIVE").int() > 0);
    stage.bypass().run("DEL c");
    let told = std::iter::from_fn(|| Some(listener.next())).find(|told| told["event"] == "lost").unwrap();
    assert_eq!((&told["key"], &told["reason"]), (&json!("c"), &json!("freed")), "{told}");
}

#[test]
fn each_lock_has_a_channel_of_its_own() {
    let stage = Stage::new();
    let mut all = Listener::to(&stage.lockgate, "PSUBSCRIBE lockgate:events:*");
    let mut one = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events:3:mine");
    let mut ann = stage.client();
    ann.run("SELECT 3");
    ann.run("LOCK.ACQUIRE other ann");
    ann.run("LOCK.ACQUIRE mine ann");
    let (channel, told) = all.next_on();
    assert_eq!((channel.as_str(), &told["key"]), ("lockgate:events:3:other", &json!("other")));
    let (channel, told) = one.next_on();
    assert_eq!((channel.as_str(), &told["key"], &told["db"]), ("lockgate:events:3:mine", &json!("mine"), &json!(3)));
}

#[test]
fn where_nobody_listens_the_upstream_hears_nothing() {
    let stage = Stage::new();
    let published = || {
        let Reply::Bulk(info) = stage.bypass().run("INFO commandstats") else { panic!("no INFO") };
        let text = String::from_utf8_lossy(&info).into_owned();
        text.lines()
            .find_map(|line| line.strip_prefix("cmdstat_publish:calls=")?.split(',').next()?.parse().ok())
            .unwrap_or(0u64)
    };
    let mut ann = stage.client();
    // Wait for the node's startup announcement.
    eventually("it has begun", || (ann.run("LOCK.ACQUIRE first ann").int() > 0 && published() > 0).then_some(()));
    let mut listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
    ann.run("LOCK.ACQUIRE k ann");
    listener.tells("acquired", json!({"key": "k"}));
    drop(listener);
    // A subscriber that bypasses Lockgate sees what is published, but does not count as a listener.
    let mut around = stage.bypass();
    around.ask_line("SUBSCRIBE lockgate:events");
    around.frame();
    let mut number = 0;
    eventually("nobody listens any more", || {
        number += 1;
        ann.run(&format!("LOCK.ACQUIRE quiet:{number} ann"));
        let _listener = Listener::to(&stage.lockgate, "SUBSCRIBE lockgate:events");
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
    let circle = Circle::with(ServerKind::Redis70, 2, "");
    let mut listener = Listener::to(&circle.nodes[0], "SUBSCRIBE lockgate:events");
    let mut there = circle.nodes[1].wire();
    // Retry, because the other node publishes nothing until it has learned of the subscriber.
    let told = eventually("the other node tells", || {
        there.run("LOCK.ACQUIRE far ann TTL 60000");
        listener.0.try_frame(Duration::from_millis(100)).ok()
    });
    let text = String::from_utf8_lossy(&told).into_owned();
    assert!(text.contains("\"key\":\"far\""), "{text}");
    let third = Lockgate::serve(&["--upstream", &circle.server.url()], Some("[nodes]\nid = 'third'\n"));
    let comes = std::iter::from_fn(|| Some(listener.next())).find(|told| told["event"] == "node_up").unwrap();
    assert_eq!(comes["peer"], "third", "{comes}");
    drop(third);
    let goes = std::iter::from_fn(|| Some(listener.next())).find(|told| told["event"] == "node_down").unwrap();
    assert_eq!(goes["peer"], "third", "{goes}");
}

#[test]
fn no_client_can_tell_an_event() {
    let server = RedisServer::start();
    let lockgate = Lockgate::before(&server);
    assert!(lockgate.wire().run("PUBLISH lockgate:events {}").is_error("NOPERM"));
}
