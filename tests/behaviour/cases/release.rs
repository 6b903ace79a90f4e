//! Releasing and extending locks.

use lockgate_testkit::Reply;

use crate::exclusions::{ATOMIC_HAND_OVER, RELEASE_ENDS_REMOTE_CALLS};
use crate::fixture::Fixture;

cases! {
    a_release_says_whether_it_released_another_holds_or_nobody_does,
    a_release_with_a_fence_ends_only_the_grant_it_means,
    any_connection_may_release_in_the_owners_name,
    a_lock_without_keepalive_outlives_its_connection,
    after_its_expiry_a_lock_cannot_be_released_or_extended,
    an_extension_sets_the_lease_for_the_holder_alone,
    a_lock_of_set_nx_is_not_released_or_extended_by_a_name_that_looks_alike,
    a_release_hands_the_lock_on_in_the_same_step,
    a_release_ends_its_owners_wait_unless_its_fence_is_stale.except(RELEASE_ENDS_REMOTE_CALLS),
    a_release_ends_its_owners_wait_on_its_own_node.on_one_node(),
    a_release_by_the_new_holders_predecessor_hits_nobody,
    deleting_the_key_frees_the_lock,
}

fn a_release_says_whether_it_released_another_holds_or_nobody_does(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(-1));
    ann.acquires("orders:1", "ann");
    assert_eq!(bob.run("LOCK.RELEASE orders:1 bob"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(1));
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(-1));
    assert_eq!(fixture.direct_client().run("EXISTS orders:1"), Reply::Int(0));
}

fn a_release_with_a_fence_ends_only_the_grant_it_means(fixture: &Fixture) {
    let mut ann = fixture.client();
    let first = ann.acquires("orders:1", "ann");
    ann.releases("orders:1", "ann");
    let second = ann.acquires("orders:1", "ann");
    // A retried release of the first grant does not release the second.
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann FENCE {first}")), Reply::Int(0));
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann Fence {second}")), Reply::Int(1));
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann FENCE {second}")), Reply::Int(-1));
}

fn any_connection_may_release_in_the_owners_name(fixture: &Fixture) {
    fixture.client().acquires("orders:1", "ann");
    fixture.client().releases("orders:1", "ann");
}

fn a_lock_without_keepalive_outlives_its_connection(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    drop(ann);
    let mut bob = fixture.client();
    for _ in 0..20 {
        assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob"), Reply::Nil);
    }
    bob.releases("orders:1", "ann");
}

fn after_its_expiry_a_lock_cannot_be_released_or_extended(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 400").int();
    fixture.await_free("orders:1");
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 60000"), Reply::Int(0));
    assert_eq!(fixture.direct_client().run("EXISTS orders:1"), Reply::Int(0), "an extension brings nothing back");
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(-1));
    fixture.client().acquires("orders:1", "bob");
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 60000"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("bob"));
}

fn an_extension_sets_the_lease_for_the_holder_alone(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 5000").int();
    let value = fixture.direct_client().run("GET orders:1");
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 60000"), Reply::Int(1));
    assert!(fixture.lease_ms("orders:1") > 50_000);
    assert_eq!(ann.run("LOCK.REFRESH orders:1 ann 20000"), Reply::Int(1));
    assert!(fixture.lease_ms("orders:1") <= 20_000);
    assert_eq!(fixture.direct_client().run("GET orders:1"), value, "an extension changes nothing but the lease");
    assert_eq!(bob.run("LOCK.EXTEND orders:1 bob 60000"), Reply::Int(0));
    assert_eq!(ann.run(&format!("LOCK.EXTEND orders:1 ann 60000 FENCE {}", fence + 1)), Reply::Int(0));
    assert!(fixture.lease_ms("orders:1") <= 20_000);
    assert_eq!(ann.run(&format!("LOCK.EXTEND orders:1 ann 60000 FENCE {fence}")), Reply::Int(1));
    assert!(fixture.lease_ms("orders:1") > 50_000);
    assert_eq!(ann.run("LOCK.EXTEND orders:free ann 60000"), Reply::Int(0));
    assert_eq!(ann.run("EXISTS orders:free"), Reply::Int(0));
}

fn a_lock_of_set_nx_is_not_released_or_extended_by_a_name_that_looks_alike(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("SET lock:1 ann NX PX 30000");
    assert_eq!(ann.run("LOCK.RELEASE lock:1 bob"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.RELEASE lock:1 ann FENCE 1"), Reply::Int(0), "it has no fence");
    assert_eq!(ann.run("LOCK.EXTEND lock:1 ann 60000 FENCE 1"), Reply::Int(0));
    assert!(fixture.lease_ms("lock:1") <= 30_000);
}

fn a_release_hands_the_lock_on_in_the_same_step(fixture: &Fixture) {
    let mut ann = fixture.client();
    let first = ann.acquires("orders:1", "ann");
    let mut bob = fixture.client();
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    // A `GET` pipelined right behind the release already sees the next holder.
    ann.ask_lines(&["LOCK.RELEASE orders:1 ann", "GET orders:1"]);
    assert_eq!(ann.reply(), Reply::Int(1));
    let value = ann.reply();
    if fixture.supports(ATOMIC_HAND_OVER) {
        assert!(value.text().starts_with("bob\x1f"));
    }
    assert!(bob.expect_grant() > first);
}

fn a_release_ends_its_owners_wait_unless_its_fence_is_stale(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut other = fixture.client();
    let past = bob.acquires("orders:1", "bob");
    bob.releases("orders:1", "bob");
    ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    assert_eq!(other.run(&format!("LOCK.RELEASE orders:1 bob FENCE {past}")), Reply::Int(0));
    bob.assert_waiting();
    assert_eq!(other.run("LOCK.RELEASE orders:1 bob"), Reply::Int(0));
    assert_eq!(bob.reply(), Reply::Nil);
    fixture.await_waiters("orders:1", 0);
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("ann"));
}

fn a_release_ends_its_owners_wait_on_its_own_node(fixture: &Fixture) {
    a_release_ends_its_owners_wait_unless_its_fence_is_stale(fixture);
}

fn a_release_by_the_new_holders_predecessor_hits_nobody(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let fence = ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
    assert_eq!(ann.run(&format!("LOCK.RELEASE orders:1 ann FENCE {fence}")), Reply::Int(0));
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("bob"));
}

fn deleting_the_key_frees_the_lock(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    for command in ["DEL", "UNLINK", "GETDEL"] {
        let first = ann.acquires("lock:1", "ann");
        bob.run(&format!("{command} lock:1"));
        assert!(bob.acquires("lock:1", "bob") > first, "{command}");
        assert_eq!(ann.run("LOCK.RELEASE lock:1 ann"), Reply::Int(0));
        bob.releases("lock:1", "bob");
    }
}
