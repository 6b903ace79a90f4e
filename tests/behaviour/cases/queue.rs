//! The wait queue: grant order, timeouts, waiters that leave, and the commands that show or change it.

use std::time::{Duration, Instant};

use lockgate_testkit::{Reply, TIMEOUT, eventually};

use super::inspection::list_all_locks;
use super::shared::hold;
use crate::client::Client;
use crate::exclusions::{ATOMIC_HAND_OVER, DATABASES};
use crate::fixture::Fixture;

/// One configuration for the cases that reach a limit, so that they share their nodes.
pub const SMALL_LIMITS: &str = "
max_queue = 2
promote_after = '100ms'
limits.waiting_bytes = '64kb'
history.memory = 0
nodes.timeout = '3s'
";

cases! {
    a_waiter_is_granted_the_lock_when_it_is_released,
    who_comes_first_is_served_first_over_many_connections,
    priority_goes_before_order_of_arrival,
    a_wait_ends_in_nil_when_its_time_is_over,
    waits_of_every_length_end_in_their_own_time,
    a_wait_above_the_maximum_is_cut.with_config("max_wait = '60ms'"),
    a_waiter_that_reconnects_soon_keeps_its_position.on_one_node(),
    an_owner_that_asks_again_after_its_timeout_keeps_its_position.on_one_node(),
    the_newer_call_takes_over_and_the_older_one_gets_nil.on_one_node(),
    a_lease_that_ends_hands_the_lock_to_the_next_waiter,
    a_lease_that_was_lengthened_is_waited_out,
    a_lock_of_set_nx_that_expires_is_handed_to_the_waiter,
    waiters_of_different_locks_do_not_delay_one_another,
    the_same_key_in_two_databases_has_two_queues.except(DATABASES),
    a_full_queue_refuses_the_next_one.with_config(SMALL_LIMITS).on_one_node(),
    client_unblock_ends_a_wait.on_one_node(),
    client_kill_removes_a_waiter_from_the_queue.on_one_node(),
    a_cancelled_call_gets_nil_and_loses_its_position,
    position_counts_from_the_holder,
    a_wait_blocks_its_own_connection_and_no_other,
    successive_releases_serve_every_waiter.alone(),
    the_queue_is_listed_in_grant_order_and_a_promotion_changes_it,
    the_first_waiter_that_leaves_in_any_way_is_skipped,
    a_waiter_passes_a_higher_priority_that_arrives_after_promote_after.with_config(SMALL_LIMITS),
    a_lock_with_waiters_is_never_free_while_it_passes_between_nodes.except(ATOMIC_HAND_OVER),
    a_claim_is_nobodys_hold_before_it_is_confirmed.except(ATOMIC_HAND_OVER),
}

/// Queues one client per owner for `key`, in order, and returns their connections.
#[track_caller]
fn enqueue_all(fixture: &Fixture, key: &str, owners: &[&str]) -> Vec<Client> {
    let mut clients = Vec::new();
    for (position, owner) in owners.iter().enumerate() {
        let mut client = fixture.client();
        client.send_waiting_acquire(key, owner);
        fixture.await_waiters(key, i64::try_from(position + 1).unwrap());
        clients.push(client);
    }
    clients
}

fn a_waiter_is_granted_the_lock_when_it_is_released(fixture: &Fixture) {
    let mut ann = fixture.client();
    let first = ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob"]);
    queue[0].assert_waiting();
    ann.releases("orders:1", "ann");
    assert!(queue[0].expect_grant() > first);
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("bob"));
    queue[0].releases("orders:1", "bob");
    assert_eq!(fixture.holder("orders:1"), None);
}

fn who_comes_first_is_served_first_over_many_connections(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut last = ann.acquires("orders:1", "ann");
    let owners: Vec<String> = (0..12).map(|number| format!("worker-{number}")).collect();
    let names: Vec<&str> = owners.iter().map(String::as_str).collect();
    let mut queue = enqueue_all(fixture, "orders:1", &names);
    ann.releases("orders:1", "ann");
    for (number, name) in names.iter().enumerate() {
        let fence = queue[number].expect_grant();
        assert!(fence > last);
        last = fence;
        if let Some(next) = queue.get_mut(number + 1) {
            next.assert_waiting();
        }
        queue[number].releases("orders:1", name);
    }
    assert_eq!(fixture.holder("orders:1"), None);
}

fn priority_goes_before_order_of_arrival(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut fence = ann.acquires("orders:1", "ann");
    let asked = [
        ("low-1", "LOCK.ACQUIRE orders:1 low-1 WAIT 60000 PRIORITY low"),
        ("normal-1", "LOCK.ACQUIRE orders:1 normal-1 WAIT 60000"),
        ("high-1", "LOCK.PRIORITY orders:1 high-1 high WAIT 60000"),
        ("normal-2", "LOCK.ACQUIRE orders:1 normal-2 PRIORITY 1 WAIT 60000"),
        ("critical-1", "LOCK.PRIORITY orders:1 critical-1 3 WAIT 60000"),
    ];
    let mut clients: Vec<(&str, Client)> = Vec::new();
    for (position, (name, line)) in asked.into_iter().enumerate() {
        let mut client = fixture.client();
        client.ask_line(line);
        fixture.await_waiters("orders:1", position as i64 + 1);
        clients.push((name, client));
    }
    let mut observer = fixture.client();
    let order = ["critical-1", "high-1", "normal-1", "normal-2", "low-1"];
    for (position, name) in order.iter().enumerate() {
        assert_eq!(observer.run(&format!("LOCK.POSITION orders:1 {name}")), Reply::Int(position as i64 + 1), "{name}");
    }
    let mut holder = ("ann", ann);
    for name in order {
        holder.1.releases("orders:1", holder.0);
        let at = clients.iter().position(|(who, _)| *who == name).unwrap();
        holder = clients.remove(at);
        let granted = holder.1.expect_grant();
        assert!(granted > fence);
        fence = granted;
    }
}

fn a_wait_ends_in_nil_when_its_time_is_over(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    let started_at = Instant::now();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob TTL 600000 WAIT 80"), Reply::Nil);
    assert!(started_at.elapsed() >= Duration::from_millis(79), "{:?}", started_at.elapsed());
    assert_eq!(fixture.client().run("LOCK.POSITION orders:1 bob"), Reply::Nil);
    ann.releases("orders:1", "ann");
    assert_eq!(ann.run("LOCK.INFO orders:1").field("held"), Reply::Int(0), "a call that has ended gets no grant");
    // The release may have made a claim for the waiter's node, which that node gives up.
    fixture.await_free("orders:1");
    let history = ann.run("LOCK.HISTORY orders:1");
    let grants = history.items().iter().filter(|event| event.field("event").text() == "acquired");
    let holders = Vec::from_iter(grants.map(|event| event.field("owner").text()));
    assert_eq!(holders, ["ann"], "nobody is handed a lock that he no longer wants, not even for a moment");
    bob.assert_no_pending_reply();
    bob.acquires("orders:1", "bob");
}

fn waits_of_every_length_end_in_their_own_time(fixture: &Fixture) {
    fixture.client().acquires("orders:1", "ann");
    let mut clients: Vec<Client> = (0..10).map(|_| fixture.client()).collect();
    let started_at = Instant::now();
    for (number, client) in clients.iter_mut().enumerate() {
        client.ask_line(&format!("LOCK.ACQUIRE orders:1 worker-{number} WAIT {}", 400 - 40 * number));
    }
    for (number, client) in clients.iter_mut().enumerate().rev() {
        assert_eq!(client.reply(), Reply::Nil);
        assert!(started_at.elapsed() >= Duration::from_millis(399 - 40 * number as u64));
    }
    fixture.await_waiters("orders:1", 0);
}

fn a_wait_above_the_maximum_is_cut(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    for wait in ["60000", "9007199254740991"] {
        assert_eq!(bob.run(&format!("LOCK.ACQUIRE orders:1 bob WAIT {wait}")), Reply::Nil);
    }
}

fn a_waiter_that_reconnects_soon_keeps_its_position(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    drop(queue.remove(0));
    fixture.await_waiters("orders:1", 1);
    let mut bob = fixture.client();
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 2);
    assert_eq!(fixture.client().run("LOCK.POSITION orders:1 bob"), Reply::Int(1));
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    queue[0].assert_waiting();
    bob.releases("orders:1", "bob");
    queue[0].expect_grant();
}

fn an_owner_that_asks_again_after_its_timeout_keeps_its_position(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    // This call takes over the position of the first.
    let mut bob = fixture.client();
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 100"), Reply::Nil);
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 2);
    assert_eq!(fixture.client().run("LOCK.POSITION orders:1 bob"), Reply::Int(1));
    assert_eq!(fixture.client().run("LOCK.ACQUIRE orders:1 bob WAIT 100"), Reply::Nil);
    ann.releases("orders:1", "ann");
    queue[1].expect_grant();
}

fn the_newer_call_takes_over_and_the_older_one_gets_nil(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    let mut newer = fixture.client();
    newer.send_waiting_acquire("orders:1", "bob");
    assert_eq!(queue[0].reply(), Reply::Nil);
    fixture.await_waiters("orders:1", 2);
    // Closing the older call's connection has no effect on the position.
    drop(queue.remove(0));
    assert_eq!(fixture.client().run("LOCK.POSITION orders:1 bob"), Reply::Int(1));
    ann.releases("orders:1", "ann");
    newer.expect_grant();
    newer.releases("orders:1", "bob");
    queue[0].expect_grant();
}

fn a_lease_that_ends_hands_the_lock_to_the_next_waiter(fixture: &Fixture) {
    let mut ann = fixture.client();
    let first = hold(&mut ann, "orders:1", "ann", "");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    ann.run("LOCK.EXTEND orders:1 ann 200");
    assert!(queue[0].expect_grant() > first);
    queue[1].assert_waiting();
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
}

fn a_lease_that_was_lengthened_is_waited_out(fixture: &Fixture) {
    let mut ann = fixture.client();
    hold(&mut ann, "orders:1", "ann", "");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob"]);
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 2000"), Reply::Int(1));
    let started_at = Instant::now();
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 2500"), Reply::Int(1));
    queue[0].expect_grant();
    assert!(started_at.elapsed() > Duration::from_millis(2400), "{:?}", started_at.elapsed());
}

fn a_lock_of_set_nx_that_expires_is_handed_to_the_waiter(fixture: &Fixture) {
    let mut direct = fixture.direct_client();
    direct.run("SET lock:1 ann NX PX 2000");
    let mut queue = enqueue_all(fixture, "lock:1", &["bob"]);
    queue[0].expect_grant();
    assert_eq!(direct.run("SET lock:1 ann NX PX 400"), Reply::Nil);
}

fn waiters_of_different_locks_do_not_delay_one_another(fixture: &Fixture) {
    let mut ann = fixture.client();
    let keys: Vec<String> = (0..30).map(|number| format!("orders:{number}")).collect();
    for key in &keys {
        ann.acquires(key, "ann");
    }
    let mut waiting: Vec<Client> = keys.iter().map(|key| enqueue_all(fixture, key, &["bob"]).remove(0)).collect();
    for (number, key) in keys.iter().enumerate().rev() {
        ann.releases(key, "ann");
        waiting[number].expect_grant();
    }
}

fn the_same_key_in_two_databases_has_two_queues(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    bob.run("SELECT 3");
    bob.acquires("orders:1", "bob");
    let mut cat = fixture.client();
    let mut dan = fixture.client();
    cat.send_waiting_acquire("orders:1", "cat");
    fixture.await_waiters("orders:1", 1);
    dan.run("SELECT 3");
    dan.send_waiting_acquire("orders:1", "dan");
    let mut observer = fixture.client();
    observer.run("SELECT 3");
    eventually("dan waits in database 3", || {
        (observer.run("LOCK.POSITION orders:1 dan") == Reply::Int(1)).then_some(())
    });
    bob.releases("orders:1", "bob");
    dan.expect_grant();
    cat.assert_waiting();
    ann.releases("orders:1", "ann");
    cat.expect_grant();
}

fn a_full_queue_refuses_the_next_one(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    let reply = fixture.client().run("LOCK.ACQUIRE orders:1 dan WAIT 60000");
    assert_eq!(reply.text(), "QUEUEFULL 'orders:1' already has 2 waiters; raise max_queue or lower the load");
    assert!(fixture.client().run("LOCK.ACQUIRE orders:1 dan WAIT 60000 ASYNC").is_error("QUEUEFULL"));
    assert_eq!(fixture.client().run("LOCK.ACQUIRE orders:1 dan"), Reply::Nil, "who does not wait needs no place");
    ann.acquires("orders:2", "ann");
    enqueue_all(fixture, "orders:2", &["dan"]);
    drop(queue.remove(0));
    fixture.await_waiters("orders:1", 1);
    let mut dan = fixture.client();
    dan.send_waiting_acquire("orders:1", "dan");
    fixture.await_waiters("orders:1", 2);
}

fn client_unblock_ends_a_wait(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    let id = bob.run("CLIENT ID").int();
    for (line, expected) in [
        (format!("CLIENT UNBLOCK {id}"), Reply::Nil),
        (format!("CLIENT UNBLOCK {id} TIMEOUT"), Reply::Nil),
        (format!("CLIENT UNBLOCK {id} ERROR"), Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into())),
    ] {
        bob.send_waiting_acquire("orders:1", "bob");
        fixture.await_waiters("orders:1", 1);
        assert_eq!(ann.run(&line), Reply::Int(1), "{line}");
        assert_eq!(bob.reply(), expected, "{line}");
        assert_eq!(ann.run(&line), Reply::Int(0), "{line} when it no longer waits");
        fixture.await_waiters("orders:1", 0);
    }
    bob.assert_no_pending_reply();
    ann.releases("orders:1", "ann");
    assert_eq!(fixture.holder("orders:1"), None);
}

fn client_kill_removes_a_waiter_from_the_queue(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    let id = bob.run("CLIENT ID").int();
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    assert_eq!(ann.run(&format!("CLIENT KILL ID {id}")), Reply::Int(1));
    assert!(bob.wire().read_until_closed(TIMEOUT).is_ok_and(|rest| rest.is_empty()));
    fixture.await_waiters("orders:1", 0);
    ann.releases("orders:1", "ann");
    assert_eq!(fixture.holder("orders:1"), None);
}

fn a_cancelled_call_gets_nil_and_loses_its_position(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    assert_eq!(ann.run("LOCK.CANCEL orders:1 nobody"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.CANCEL orders:1 ann"), Reply::Int(0), "the holder does not wait");
    assert_eq!(ann.run("LOCK.CANCEL orders:free bob"), Reply::Int(0));
    ann.changes_waiter("LOCK.CANCEL orders:1 bob", 1);
    assert_eq!(queue[0].reply(), Reply::Nil);
    assert_eq!(ann.run("LOCK.CANCEL orders:1 bob"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.POSITION orders:1 bob"), Reply::Nil);
    assert_eq!(ann.run("LOCK.POSITION orders:1 cat"), Reply::Int(1));
    ann.releases("orders:1", "ann");
    queue[1].expect_grant();
}

fn position_counts_from_the_holder(fixture: &Fixture) {
    let mut ann = fixture.client();
    assert_eq!(ann.run("LOCK.POSITION orders:1 ann"), Reply::Nil);
    ann.acquires("orders:1", "ann");
    let _queue = enqueue_all(fixture, "orders:1", &["bob", "cat"]);
    for (owner, position) in
        [("ann", Reply::Int(0)), ("bob", Reply::Int(1)), ("cat", Reply::Int(2)), ("dan", Reply::Nil)]
    {
        assert_eq!(ann.run(&format!("LOCK.POSITION orders:1 {owner}")), position, "{owner}");
    }
}

fn a_wait_blocks_its_own_connection_and_no_other(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut bob = fixture.client();
    bob.ask_lines(&["SET before 1", "LOCK.ACQUIRE orders:1 bob WAIT 60000", "SET after 1", "GET after"]);
    fixture.await_waiters("orders:1", 1);
    assert_eq!(bob.reply(), Reply::Simple("OK".into()), "what came before the wait is answered before it ends");
    bob.assert_waiting();
    for _ in 0..50 {
        assert_eq!(ann.run("EXISTS before after"), Reply::Int(1));
    }
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    assert_eq!(bob.reply(), Reply::Simple("OK".into()));
    assert_eq!(bob.reply(), Reply::bulk("1"));
}

fn successive_releases_serve_every_waiter(fixture: &Fixture) {
    // Eight connections increment a counter non-atomically under the lock.
    std::thread::scope(|scope| {
        for number in 0..8 {
            let mut client = fixture.client();
            scope.spawn(move || {
                let owner = format!("worker-{number}");
                for _ in 0..25 {
                    client.send_waiting_acquire("orders:1", &owner);
                    client.expect_grant();
                    let before = match client.run("GET counter") {
                        Reply::Nil => 0,
                        count => count.text().parse::<i64>().unwrap(),
                    };
                    std::thread::yield_now();
                    client.run(&format!("SET counter {}", before + 1));
                    client.releases("orders:1", &owner);
                }
            });
        }
    });
    assert_eq!(fixture.client().run("GET counter"), Reply::bulk("200"));
    assert_eq!(fixture.holder("orders:1"), None);
    fixture.assert_no_keys_but(&["counter"]);
}

fn the_queue_is_listed_in_grant_order_and_a_promotion_changes_it(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    let mut waiters: Vec<Client> = Vec::new();
    for (owner, level) in [("bob", "normal"), ("cat", "normal"), ("dan", "high")] {
        let mut client = fixture.client();
        client.ask_line(&format!("LOCK.PRIORITY orders:1 {owner} {level} WAIT 60000"));
        waiters.push(client);
        fixture.await_waiters("orders:1", waiters.len() as i64);
    }
    let mut observer = fixture.client3();
    let owners = |observer: &mut Client, line: &str| -> Vec<String> {
        observer.run(line).items().iter().map(|waiter| waiter.field("owner").text()).collect()
    };
    assert_eq!(owners(&mut observer, "LOCK.QUEUE orders:1"), ["dan", "bob", "cat"]);
    assert_eq!(owners(&mut observer, "LOCK.QUEUE orders:1 COUNT 2"), ["dan", "bob"]);
    observer.changes_waiter("LOCK.PROMOTE orders:1 cat critical", 1);
    observer.changes_waiter("LOCK.PROMOTE orders:1 dan low", 3);
    assert_eq!(observer.run("LOCK.PROMOTE orders:1 eve high"), Reply::Nil);
    let queue = observer.run("LOCK.QUEUE orders:1");
    let first = &queue.items()[0];
    assert_eq!((first.field("owner").text(), first.field("priority").text()), ("cat".into(), "critical".into()));
    assert!(first.field("waited").int() >= 0 && first.field("deadline").int() > 30_000, "{first:?}");
    assert!(!first.field("node").text().is_empty());
    ann.releases("orders:1", "ann");
    for (index, owner) in [(1, "cat"), (0, "bob"), (2, "dan")] {
        waiters[index].expect_grant();
        waiters[index].releases("orders:1", owner);
    }
    assert_eq!(observer.run("LOCK.QUEUE orders:1"), Reply::Array(vec![]));
    assert!(observer.run("LOCK.PROMOTE orders:1 ann urgent").is_error("ERR PRIORITY"));
}

fn the_first_waiter_that_leaves_in_any_way_is_skipped(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    for way in ["cancel", "release", "timeout", "disconnect"] {
        hold(&mut ann, way, "ann", "");
        let mut bob = far.enqueue(way, "bob", "PRIORITY high");
        let mut cat = far.enqueue(way, "cat", "");
        let mut dan = near.enqueue(way, "dan", "");
        let (line, expected) = match way {
            "cancel" => (format!("LOCK.CANCEL {way} bob"), Reply::Int(1)),
            "release" => (format!("LOCK.RELEASE {way} bob"), Reply::Int(0)),
            _ => (format!("LOCK.ACQUIRE {way} bob TTL 600000 WAIT 20 PRIORITY high"), Reply::Nil),
        };
        if way == "disconnect" {
            drop(bob);
        } else {
            assert_eq!([far.client().run(&line), bob.reply()], [expected, Reply::Nil], "{way}");
        }
        let mut observer = far.client();
        eventually("bob has left", || (observer.run(&format!("LOCK.POSITION {way} bob")) == Reply::Nil).then_some(()));
        // A grant to bob would outlast the test.
        ann.releases(way, "ann");
        cat.expect_grant();
        dan.assert_waiting();
        ann.releases(way, "cat");
        dan.expect_grant();
    }
}

fn a_waiter_passes_a_higher_priority_that_arrives_after_promote_after(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    hold(&mut ann, "k", "ann", "");
    let mut bob = far.enqueue("k", "bob", "");
    let queued_at = Instant::now();
    eventually("promote_after is over", || (queued_at.elapsed() > Duration::from_millis(400)).then_some(()));
    let mut cat = near.enqueue("k", "cat", "PRIORITY high");
    ann.releases("k", "ann");
    bob.expect_grant();
    cat.assert_waiting();
}

fn a_lock_with_waiters_is_never_free_while_it_passes_between_nodes(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let mut clients = nodes.map(|node| node.client());
    hold(&mut clients[0], "k", "w0", "");
    std::thread::scope(|scope| {
        let hand_overs = scope.spawn(|| {
            let mut next = nodes[1].enqueue("k", "w1", "");
            for round in 0..40 {
                let after = nodes[round % 2].enqueue("k", &format!("w{}", round + 2), "");
                let end = if round % 5 == 0 { "LOCK.FORCE k".into() } else { format!("LOCK.RELEASE k w{round}") };
                assert_eq!(clients[round / 2 % 2].run(&end), Reply::Int(1));
                next.expect_grant();
                next = after;
            }
        });
        let mut direct = fixture.direct_client();
        while !hand_overs.is_finished() {
            assert_eq!(direct.run("EXISTS k"), Reply::Int(1));
        }
    });
}

fn a_claim_is_nobodys_hold_before_it_is_confirmed(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    let mut direct = fixture.direct_client();
    let suffix = &fixture.namespace.suffix;
    let claim = format!("ann{suffix}\x1f1790000000000000\x1f1\x1f1790000000000\x1felsewhere:7?\x1f");
    direct.run("SET waited stranger PX 600000");
    let _ann = fixture.node(0).enqueue("waited", "ann", "");
    for (key, position, waiters) in [("waited", Reply::Int(1), 1), ("idle", Reply::Nil, 0)] {
        direct.run(&format!("SET {key} {claim} PX 600000"));
        assert_eq!(client.run(&format!("LOCK.POSITION {key} ann")), position);
        let info = client.run(&format!("LOCK.INFO {key}"));
        assert_eq!([info.field("held"), info.field("waiters")], [0, waiters].map(Reply::Int));
        for name in ["owner", "fence", "ttl", "priority", "acquired_at", "meta", "node"] {
            assert_eq!(info.field(name), Reply::Nil, "{name}");
        }
        assert_eq!(list_all_locks(&mut client, &format!("MATCH {key} COUNT 1000")), []);
        direct.run(&format!("SET {key} {} PX 600000", claim.replace('?', "")));
        assert_eq!(client.run(&format!("LOCK.INFO {key}")).field("held"), Reply::Int(1));
    }
    assert_eq!(client.run("LOCK.POSITION idle ann"), Reply::Int(0));
}
