//! A new master that stalls during its recovery. That time is no node's silence.

use std::time::Duration;

use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::eventually;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

const GRACE: Duration = Duration::from_secs(3);
const STALL: Duration = Duration::from_millis(3500);
/// By how much the first node is ahead of the second one when the master answers again.
const HEAD_START: Duration = Duration::from_millis(300);

fn assert_stall_is_no_silence(topology: UpstreamKind, failure: Failure) {
    let config = format!("failover.grace = '{}s'", GRACE.as_secs());
    let mut deployment = Deployment::start(Upstream::for_failovers(topology), 2, &config);
    let [mut a, mut b] = deployment.clients();
    a.assert_free("first");
    b.assert_free("first");
    deployment.upstream.stop_replication();
    a.acquire("of-a", "ann");
    b.acquire("of-b", "bob");
    deployment.pause(1);
    deployment.upstream.fail(failure);
    let mut master = deployment.upstream.master().side_wire();
    let info = master.run("INFO server").text();
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap();
    // A round is named after the run of its master.
    eventually("the first node has begun the recovery", || {
        let rosters = master.run("KEYS lockgate:nodes*");
        let values = master.run(&format!("HVALS {}", rosters.items().first()?.text()));
        values.items().iter().any(|value| value.text().contains(run_id)).then_some(())
    });
    deployment.upstream.master().freeze();
    deployment.resume(1);
    std::thread::sleep(STALL);
    deployment.pause(1);
    deployment.upstream.master().thaw();
    std::thread::scope(|scope| {
        scope.spawn(|| a.assert_held("of-b", "bob"));
        std::thread::sleep(HEAD_START);
        deployment.resume(1);
    });
    b.assert_held("of-a", "ann");
    assert_eq!([a.stat("reclaim_conflicts"), b.stat("reclaim_conflicts")], [0, 0]);
}

#[test]
fn a_peer_is_not_silent_while_the_new_master_stalls_under_sentinel() {
    assert_stall_is_no_silence(UpstreamKind::Sentinel, Failure::Planned);
}

#[test]
fn a_peer_is_not_silent_while_the_new_master_stalls_in_a_cluster() {
    assert_stall_is_no_silence(UpstreamKind::Cluster, Failure::Takeover);
}
