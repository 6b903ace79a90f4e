//! `KEEPALIVE` and `EPHEMERAL` locks through a failover.

use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::relay::{Direction, Flow};
use lockgate_testkit::upstream::{Failure, UpstreamKind};
use lockgate_testkit::{Reply, eventually};
use std::time::{Duration, Instant};

#[test]
fn renewals_follow_a_name_that_moves_after_the_demotion() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Name);
    let mut holder = deployment.nodes[0].wire3();
    holder.run(&format!("LOCK.ACQUIRE {} ann TTL 6000 KEEPALIVE", key("job"))).int();
    let lease_end = Instant::now() + Duration::from_millis(6200);
    // The first renewal meets the demoted master.
    std::thread::sleep(Duration::from_millis(1500));
    deployment.upstream.fail(Failure::Planned);
    let push = holder.try_frame(lease_end.saturating_duration_since(Instant::now()));
    assert_eq!(push.ok().map(|frame| Reply::parse(&frame)), None);
    deployment.client(1).assert_held("job", "ann");
}

#[test]
fn a_renewed_lock_is_restored_and_still_ends_with_its_connection() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut holder = deployment.nodes[0].wire3();
    holder.run(&format!("LOCK.ACQUIRE {} ann TTL 4000 KEEPALIVE", key("renewed"))).int();
    holder.run(&format!("LOCK.ACQUIRE {} ann TTL {LONG_MS} EPHEMERAL", key("ephemeral"))).int();
    // Only the renewals keep the lock beyond its first lease.
    std::thread::sleep(Duration::from_millis(4200));
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut rival = deployment.client(1);
    rival.assert_held("renewed", "ann");
    rival.assert_held("ephemeral", "ann");
    holder.assert_no_pending_reply();
    drop(holder);
    eventually("the ephemeral lock is released", || (rival.get("ephemeral") == Reply::Nil).then_some(()));
}

#[test]
fn a_holder_is_told_without_an_answer_from_the_upstream_and_the_loss_is_final() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut holder = deployment.nodes[0].wire3();
    holder.run(&format!("LOCK.ACQUIRE {} ann TTL 1500 KEEPALIVE", key("job"))).int();
    deployment.upstream.route(0).set(Direction::Both, Flow::Discard);
    assert_eq!(holder.reply().items(), ["lock.lost", &key("job"), "ann", "expired"].map(Reply::bulk));
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.upstream.route(0).cut();
    deployment.upstream.route(0).heal();
    deployment.await_grants(0);
    let mut rival = deployment.client(1);
    assert!(rival.run(&format!("LOCK.ACQUIRE {} bob WAIT 20000", key("job"))).int() > 0, "it is no longer renewed");
    holder.assert_no_pending_reply();
}
