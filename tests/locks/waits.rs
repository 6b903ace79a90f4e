//! How long a wait lasts, and what its repeated call keeps.

use lockgate_testkit::client::key;
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Fixture, Reply, Wire, eventually};

const MINUTE_MS: i64 = 60_000;

fn waiters(wire: &mut Wire, key: &str) -> Vec<String> {
    let describe = |waiter: &Reply| format!("{} {}", waiter.field("owner").text(), waiter.field("priority").text());
    wire.run(&format!("LOCK.QUEUE {key}")).items().iter().map(describe).collect()
}

#[test]
fn a_wait_lasts_as_long_as_it_asks_and_its_queue_a_minute_longer() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let mut direct = fixture.direct_client();
    for wait_ms in [MINUTE_MS, 11 * MINUTE_MS, 400 * 24 * 60 * MINUTE_MS] {
        let key = format!("job:{wait_ms}");
        ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000")).int();
        let mut bob = fixture.client();
        bob.ask_line(&format!("LOCK.ACQUIRE {key} bob WAIT {wait_ms}"));
        let waiter = eventually("bob waits", || ann.run(&format!("LOCK.QUEUE {key}")).items().first().cloned());
        let deadline_ms = waiter.field("deadline").int();
        assert!((wait_ms - MINUTE_MS / 2..=wait_ms).contains(&deadline_ms), "{deadline_ms} of {wait_ms}");
        let expiry_ms = direct.run(&format!("PTTL lockgate:q:{key}")).int();
        assert!((wait_ms..=wait_ms + MINUTE_MS).contains(&expiry_ms), "{expiry_ms} for {wait_ms}");
    }
}

#[test]
fn the_queue_outlasts_a_longer_wait_that_has_moved_to_its_front() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE job ann TTL 600000").int();
    let _waiting = [("bob", MINUTE_MS), ("cat", i64::pow(2, 53) - 1)].map(|(owner, wait_ms)| {
        let mut wire = fixture.client();
        wire.ask_line(&format!("LOCK.ACQUIRE job {owner} WAIT {wait_ms}"));
        eventually("the call waits", || (ann.run(&format!("LOCK.POSITION job {owner}")) != Reply::Nil).then_some(()));
        wire
    });
    assert_eq!(ann.run("LOCK.CANCEL job bob"), Reply::Int(1));
    let mut direct = fixture.direct_client();
    eventually("the queue lasts for cat", || (direct.run("PTTL lockgate:q:job").int() > 60 * MINUTE_MS).then_some(()));
}

fn a_promotion_lasts_until_its_owner_has_the_lock(kind: UpstreamKind) {
    let mut deployment = Deployment::start(Upstream::start(kind), 2, "");
    let key = key("job");
    let acquire = |owner: &str| format!("LOCK.ACQUIRE {key} {owner} TTL 50000 WAIT 60000");
    let mut operator = deployment.nodes[0].wire();
    let await_queue = |operator: &mut Wire, expected: &[&str]| {
        eventually(&format!("{expected:?} wait"), || (waiters(operator, &key) == expected).then_some(()));
    };
    operator.run(&format!("LOCK.ACQUIRE {key} ann TTL 50000 WAIT 60000")).int();
    let mut bob = deployment.nodes[0].wire();
    bob.ask_line(&acquire("bob"));
    await_queue(&mut operator, &["bob normal"]);
    let mut cat = deployment.nodes[1].wire();
    cat.ask_line(&acquire("cat"));
    await_queue(&mut operator, &["bob normal", "cat normal"]);
    assert_eq!(operator.run(&format!("LOCK.PROMOTE {key} cat high")), Reply::Int(1));
    let is_stored = |operator: &mut Wire| operator.run("EXISTS lockgate:promotions") == Reply::Int(1);
    assert!(is_stored(&mut operator));

    deployment.restart_node(1);
    deployment.await_discovery();
    let mut cat = deployment.nodes[1].wire();
    cat.ask_line(&acquire("cat"));
    await_queue(&mut operator, &["cat high", "bob normal"]);
    // Another node learns of the new rank only with the next script of cat's node.
    assert_eq!(deployment.nodes[1].wire().run(&format!("LOCK.RELEASE {key} ann")), Reply::Int(1));
    cat.expect_grant();

    eventually("the promotion is removed", || (!is_stored(&mut operator)).then_some(()));
    assert_eq!(cat.run(&format!("LOCK.RELEASE {key} cat")), Reply::Int(1));
    bob.expect_grant();
    cat.ask_line(&acquire("cat"));
    await_queue(&mut operator, &["cat normal"]);
}

#[test]
fn a_promotion_outlives_its_node_on_one_server() {
    a_promotion_lasts_until_its_owner_has_the_lock(UpstreamKind::OneServer);
}

#[test]
fn a_promotion_outlives_its_node_under_sentinel() {
    a_promotion_lasts_until_its_owner_has_the_lock(UpstreamKind::Sentinel);
}

#[test]
fn a_promotion_that_cannot_be_stored_fails() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.acquires("job", "ann");
    let mut bob = fixture.client();
    bob.ask_line("LOCK.ACQUIRE job bob WAIT 60000");
    fixture.await_waiters("job", 1);
    assert_eq!(ann.run("LOCK.PROMOTE job cat high"), Reply::Nil);
    let mut direct = fixture.direct_client();
    assert_eq!(direct.run("SETNX lockgate:promotions in-the-way"), Reply::Int(1));
    let reply = ann.run("LOCK.PROMOTE job bob high");
    assert!(reply.is_error("UNAVAILABLE the waiter is promoted, but that is not stored"), "{reply:?}");
}

#[test]
fn a_promotion_outlives_its_node_on_a_cluster() {
    a_promotion_lasts_until_its_owner_has_the_lock(UpstreamKind::Cluster);
}

#[test]
fn a_promotion_outlives_its_node_on_a_quorum() {
    a_promotion_lasts_until_its_owner_has_the_lock(UpstreamKind::Quorum);
}

#[test]
fn a_repeated_call_keeps_its_promotion_and_a_cancelled_one_does_not() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE job ann TTL 600000").int();
    let wait_as = |ann: &mut Wire, expected: &str| {
        let mut bob = fixture.client();
        bob.ask_line("LOCK.ACQUIRE job bob WAIT 60000");
        eventually(expected, || (waiters(ann, "job") == [expected]).then_some(()));
        bob
    };
    let bob = wait_as(&mut ann, "bob normal");
    assert_eq!(ann.run("LOCK.PROMOTE job bob critical"), Reply::Int(1));
    drop(bob);
    eventually("bob has left", || waiters(&mut ann, "job").is_empty().then_some(()));
    let mut bob = wait_as(&mut ann, "bob critical");
    assert_eq!(ann.run("LOCK.CANCEL job bob"), Reply::Int(1));
    assert_eq!(bob.reply(), Reply::Nil);
    wait_as(&mut ann, "bob normal");
}
