//! A lock passes to its next holder without being free in between, as the server's keyspace notifications show.

use lockgate_testkit::{Fixture, Lockgate, Reply, Wire, eventually};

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
        let mut bob = second.wire();
        let mut cat = fixture.client();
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
