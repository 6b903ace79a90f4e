//! `LOCK.ACQUIREALL` and `LOCK.RELEASEALL`.

use lockgate_testkit::Reply;

use crate::fixture::Fixture;

cases! {
    all_keys_are_granted_or_none,
    keys_that_the_owner_holds_keep_their_fence_and_stay_his_when_the_rest_fails,
    acquireall_does_not_inherit_ephemeral_from_an_older_hold,
    a_waiting_acquireall_holds_nothing.alone(),
    a_wait_for_many_ends_in_nil_and_leaves_nothing.on_one_node(),
    owners_who_want_the_same_keys_in_other_orders_do_not_lock_one_another_out.alone(),
    crowds_that_want_overlapping_keys_all_get_their_turn.alone(),
    releaseall_hands_each_lock_to_the_next_in_its_line,
    acquireall_waits_and_holds_with_its_priority,
}

pub fn fences(reply: &Reply) -> Vec<i64> {
    reply.items().iter().map(Reply::int).collect()
}

fn all_keys_are_granted_or_none(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let all = fences(&ann.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000"));
    assert!(all.len() == 3 && all.is_sorted() && all[0] > 0);
    for (key, fence) in ["a", "b", "c"].into_iter().zip(&all) {
        let info = ann.run(&format!("LOCK.INFO {key}"));
        assert_eq!((info.field("owner"), info.field("fence")), (Reply::bulk("ann"), Reply::Int(*fence)));
        assert!(info.field("ttl").int() > 50_000);
    }
    assert_eq!(bob.run("LOCK.ACQUIREALL 3 x b y bob"), Reply::Nil);
    assert_eq!(["x", "y"].map(|key| fixture.holder(key)), [None, None], "nothing is left of what was not granted");
    assert_eq!(fixture.client3().call(&["LOCK.ACQUIREALL", "1", "b", "bob"]), b"_\r\n");
    assert_eq!(ann.run("LOCK.RELEASEALL 3 a b nothing ann"), Reply::Int(2));
    assert_eq!(fences(&bob.run("LOCK.ACQUIREALL 2 b a bob")).len(), 2);
    assert_eq!(ann.run("LOCK.RELEASEALL 2 a c ann"), Reply::Int(1));
    assert_eq!(fixture.holder("a").as_deref(), Some("bob"));
}

fn keys_that_the_owner_holds_keep_their_fence_and_stay_his_when_the_rest_fails(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let held = ann.run("LOCK.ACQUIRE b ann TTL 5000 META note").int();
    bob.acquires("c", "bob");
    assert_eq!(ann.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000"), Reply::Nil);
    assert!(fixture.lease_ms("b") <= 5000);
    assert_eq!(ann.run("LOCK.ACQUIREALL 3 a b c ann WAIT 50"), Reply::Nil);
    assert_eq!(fixture.holder("b").as_deref(), Some("ann"));
    // In a cluster, what a refused call has taken is undone in the background.
    fixture.await_free("a");
    bob.releases("c", "bob");
    // A release through the other node can still offer the key to the call that has just timed out.
    fixture.await_free("c");
    let all = fences(&ann.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000"));
    assert_eq!(all[1], held);
    assert!(all[0] > held && all[2] > held);
    let info = ann.run("LOCK.INFO b");
    assert!(info.field("ttl").int() > 50_000, "a fresh lease");
    assert_eq!(info.field("meta"), Reply::bulk("note"));
    // Repeating the call returns the same fences.
    assert_eq!(fences(&ann.run("LOCK.ACQUIREALL 3 a b c ann")), all);
}

/// Regression test for process simulation seed 3726.
fn acquireall_does_not_inherit_ephemeral_from_an_older_hold(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE a ann TTL 60000 EPHEMERAL").int();
    // The owner acquires the lock again, twice, before its connection has noticed the forced release.
    assert_eq!(fixture.client().run("LOCK.FORCE a"), Reply::Int(1));
    let first = fences(&ann.run("LOCK.ACQUIREALL 2 a b ann TTL 60000"));
    assert_eq!(fences(&ann.run("LOCK.ACQUIREALL 2 a c ann TTL 60000"))[0], first[0]);
    // The release of this ephemeral marker lock shows that the disconnect has been processed.
    ann.run("LOCK.ACQUIRE marker ann TTL 60000 EPHEMERAL").int();
    drop(ann);
    fixture.await_free("marker");
    assert_eq!(fixture.holder("a").as_deref(), Some("ann"));
}

fn a_waiting_acquireall_holds_nothing(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut many = fixture.client();
    ann.acquires("b", "ann");
    many.ask_line("LOCK.ACQUIREALL 3 a b c many WAIT 60000 TTL 60000");
    fixture.await_waiters("b", 1);
    let fence = bob.acquires("c", "bob");
    assert!(fence > 0, "nobody is kept out of the others");
    ann.releases("b", "ann");
    fixture.await_waiters("c", 1);
    fixture.await_free("b");
    many.assert_waiting();
    bob.releases("c", "bob");
    let all = fences(&many.reply());
    assert!(all.len() == 3 && all.iter().all(|granted| *granted > fence));
    assert_eq!(many.run("LOCK.RELEASEALL 3 a b c many"), Reply::Int(3));
    fixture.assert_no_keys_but(&[]);
}

fn a_wait_for_many_ends_in_nil_and_leaves_nothing(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut many = fixture.client();
    ann.acquires("b", "ann");
    assert_eq!(many.run("LOCK.ACQUIREALL 2 a b many WAIT 60"), Reply::Nil);
    many.ask_line("LOCK.ACQUIREALL 2 a b many WAIT 60000");
    fixture.await_waiters("b", 1);
    assert_eq!(ann.run("LOCK.CANCEL b many"), Reply::Int(1));
    assert_eq!(many.reply(), Reply::Nil);
    // The wait also ends on `CLIENT UNBLOCK` and on a disconnect.
    let id = many.run("CLIENT ID").int();
    many.ask_line("LOCK.ACQUIREALL 2 a b many WAIT 60000");
    fixture.await_waiters("b", 1);
    assert_eq!(ann.run(&format!("CLIENT UNBLOCK {id}")), Reply::Int(1));
    assert_eq!(many.reply(), Reply::Nil);
    many.ask_line("LOCK.ACQUIREALL 2 a b many WAIT 60000");
    fixture.await_waiters("b", 1);
    drop(many);
    fixture.await_waiters("b", 0);
    ann.releases("b", "ann");
    ["a", "b"].iter().for_each(|key| fixture.await_free(key));
}

fn owners_who_want_the_same_keys_in_other_orders_do_not_lock_one_another_out(fixture: &Fixture) {
    std::thread::scope(|scope| {
        for worker in 0..6 {
            let mut client = fixture.client();
            scope.spawn(move || {
                let order = ["3 a b c", "3 c b a", "3 b a c"][worker % 3];
                for _ in 0..20 {
                    let all = client.run(&format!("LOCK.ACQUIREALL {order} worker-{worker} WAIT 60000"));
                    assert_eq!(fences(&all).len(), 3);
                    let count = client.run("INCR inside").int();
                    assert_eq!(count, 1, "alone with all three");
                    client.run("DECR inside");
                    assert_eq!(client.run(&format!("LOCK.RELEASEALL {order} worker-{worker}")), Reply::Int(3));
                }
            });
        }
    });
}

fn crowds_that_want_overlapping_keys_all_get_their_turn(fixture: &Fixture) {
    std::thread::scope(|scope| {
        for worker in 0..8 {
            let mut client = fixture.client();
            scope.spawn(move || {
                let keys = ["2 a b", "2 c b", "2 a c", "3 d a b", "1 b", "2 d c", "4 d c b a", "2 b d"][worker];
                for _ in 0..15 {
                    let all = client.run(&format!("LOCK.ACQUIREALL {keys} worker-{worker} WAIT 60000"));
                    let count = all.items().len() as i64;
                    assert_eq!(client.run(&format!("LOCK.RELEASEALL {keys} worker-{worker}")), Reply::Int(count));
                }
            });
        }
        // Add clients that each wait for a single key.
        for worker in 0..3 {
            let mut client = fixture.client();
            scope.spawn(move || {
                let key = ["a", "b", "d"][worker];
                for _ in 0..30 {
                    client.send_waiting_acquire(key, &format!("single-{worker}"));
                    client.expect_grant();
                    client.releases(key, &format!("single-{worker}"));
                }
            });
        }
    });
    fixture.assert_no_keys_but(&[]);
}

fn releaseall_hands_each_lock_to_the_next_in_its_line(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut cat = fixture.client();
    ann.run("LOCK.ACQUIREALL 2 a b ann");
    bob.send_waiting_acquire("a", "bob");
    cat.send_waiting_acquire("b", "cat");
    fixture.await_waiters("a", 1);
    fixture.await_waiters("b", 1);
    assert_eq!(ann.run("LOCK.RELEASEALL 2 a b ann"), Reply::Int(2));
    bob.expect_grant();
    cat.expect_grant();
}

fn acquireall_waits_and_holds_with_its_priority(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIREALL 2 a b ann TTL 60000 WAIT 1000 PRIORITY low");
    assert_eq!(ann.run("LOCK.INFO b").field("priority"), Reply::bulk("low"));
    let mut bob = fixture.node(0).enqueue("a", "bob", "");
    let mut cat = fixture.client();
    cat.ask_line("LOCK.ACQUIREALL 2 a c cat WAIT 60000 PRIORITY high");
    fixture.await_waiters("a", 2);
    ann.releases("a", "ann");
    assert_eq!(fences(&cat.reply()).len(), 2);
    bob.assert_waiting();
}
