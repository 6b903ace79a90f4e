//! An owner that has calls for one lock on both nodes.

use lockgate_testkit::{Reply, eventually};

use super::shared::hold;
use crate::exclusions::RELEASE_ENDS_REMOTE_CALLS;
use crate::fixture::Fixture;

cases! {
    all_its_calls_get_the_same_grant_and_one_release_ends_it,
    a_release_ends_its_calls_on_all_nodes_and_none_that_comes_later.except(RELEASE_ENDS_REMOTE_CALLS),
    a_transfer_to_the_owner_answers_its_waiting_call,
    acquireall_takes_the_hold_that_the_owner_got_through_another_node,
    a_renewed_lock_stays_renewed_when_the_owners_other_call_is_granted,
}

fn all_its_calls_get_the_same_grant_and_one_release_ends_it(fixture: &Fixture) {
    let mut bob = fixture.node(0).client();
    hold(&mut bob, "native", "bob", "");
    fixture.direct_client().run("SET foreign stranger PX 600000");
    for key in ["native", "foreign"] {
        let mut calls = [(0, "KEEPALIVE"), (1, "EPHEMERAL")].map(|(node, renewal)| {
            let mut call = fixture.node(node).client();
            call.ask_line(&format!("LOCK.ACQUIRE {key} ann WAIT 60000 TTL 600000 {renewal}"));
            fixture.await_waiters(key, node as i64 + 1);
            call
        });
        match key {
            "native" => bob.releases(key, "bob"),
            _ => _ = fixture.direct_client().run("DEL foreign"),
        }
        let [first, second] = calls.each_mut().map(|call| call.expect_grant());
        let info = bob.run(&format!("LOCK.INFO {key}"));
        assert_eq!([second, info.field("fence").int(), info.field("waiters").int()], [first, first, 0], "{key}");
        calls[0].releases(key, "ann");
        // A node withdraws its registration after its reply, so the release may still leave it a claim, which it then deletes.
        fixture.await_free(key);
    }
}

fn a_release_ends_its_calls_on_all_nodes_and_none_that_comes_later(fixture: &Fixture) {
    hold(&mut fixture.client(), "k", "holder", "");
    let _bob = fixture.node(1).enqueue("k", "bob", "");
    for round in 0..8 {
        let mut calls = [0, 1].map(|node| {
            let mut call = fixture.node(node).client();
            call.send_waiting_acquire("k", "ann");
            fixture.await_waiters("k", node as i64 + 2);
            call
        });
        let [mut ann, mut next] = [round % 2, 1 - round % 2].map(|node| fixture.node(node).client());
        assert_eq!(ann.run("LOCK.RELEASE k ann"), Reply::Int(0));
        // This call can overtake the release's message to its node.
        next.send_waiting_acquire("k", "ann");
        assert_eq!(calls.each_mut().map(|call| call.reply()), [Reply::Nil, Reply::Nil]);
        fixture.await_waiters("k", 2);
        next.assert_waiting();
        ann.changes_waiter("LOCK.CANCEL k ann", 1);
        assert_eq!(next.reply(), Reply::Nil);
        fixture.await_waiters("k", 1);
    }
}

fn a_transfer_to_the_owner_answers_its_waiting_call(fixture: &Fixture) {
    let mut bob = fixture.client();
    let mut ann = fixture.client();
    hold(&mut bob, "k", "bob", "");
    ann.send_waiting_acquire("k", "ann");
    fixture.await_waiters("k", 1);
    assert_eq!(bob.run("LOCK.TRANSFER k bob ann").int(), ann.expect_grant());
}

fn acquireall_takes_the_hold_that_the_owner_got_through_another_node(fixture: &Fixture) {
    let mut bob = fixture.node(0).client();
    let mut all = fixture.node(0).client();
    hold(&mut bob, "k", "bob", "");
    let mut one = fixture.node(1).enqueue("k", "ann", "META mine");
    all.ask_line("LOCK.ACQUIREALL 2 j k ann WAIT 60000 TTL 600000");
    fixture.await_waiters("k", 2);
    bob.releases("k", "bob");
    assert_eq!(one.expect_grant(), all.reply().items()[1].int());
    let info = one.run("LOCK.INFO k");
    assert!(info.field("meta").text() == "mine" && info.field("ttl").int() > 500_000, "{info:?}");
    assert_eq!(all.run("LOCK.RELEASEALL 2 j k ann"), Reply::Int(2));
}

fn a_renewed_lock_stays_renewed_when_the_owners_other_call_is_granted(fixture: &Fixture) {
    let [mut bob, mut renewed, mut other] = [0, 1, 0].map(|node| fixture.node(node).client());
    hold(&mut bob, "k", "bob", "");
    renewed.ask_line("LOCK.ACQUIRE k ann WAIT 60000 TTL 4000 EPHEMERAL");
    fixture.await_waiters("k", 1);
    other.ask_line("LOCK.ACQUIRE k ann WAIT 60000 TTL 4000");
    fixture.await_waiters("k", 2);
    bob.releases("k", "bob");
    let fence = renewed.expect_grant();
    assert_eq!(other.expect_grant(), fence);
    let mut direct = fixture.direct_client();
    let first_end_ms = direct.run("PEXPIRETIME k").int();
    eventually("the lease is renewed", || (direct.run("PEXPIRETIME k").int() > first_end_ms + 500).then_some(()));
    assert_eq!(bob.run("LOCK.INFO k").field("fence").int(), fence);
}
