//! The undo of a grant that no client has read leaves the hold alone once its owner has extended or resumed it.

use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::quorum::Quorum;
use lockgate_testkit::upstream::UpstreamKind;
use lockgate_testkit::{Lockgate, Reply, Wire, eventually};

/// Gets `name` granted to an `ASYNC` call that is never polled. Returns its connection.
fn leave_grant_unread(node: &Lockgate, name: &str, options: &str) -> Wire {
    let mut other = Client::new(node);
    let mut wire = node.wire();
    other.acquire(name, "bob");
    let call = format!("LOCK.ACQUIRE {} ann TTL {LONG_MS} WAIT 60000 ASYNC {options}", key(name));
    assert_eq!(wire.run(call.trim()), Reply::Int(0));
    other.release(name, "bob");
    let is_granted = |value: String| value.starts_with("ann") || value.contains("lockgate:group");
    eventually("the call is granted", || is_granted(other.get(name).text()).then_some(()));
    wire
}

/// Closes `wire`, and waits until its node has undone its grants. A node that stops does so before it exits.
fn close_and_await_undo(wire: Wire, node: &mut Lockgate) {
    drop(wire);
    node.terminate();
    assert!(node.exit().success());
}

fn assert_extended_hold_stays(first: &mut Lockgate, second: &Lockgate, options: &str) {
    let wire = leave_grant_unread(first, "k", options);
    let mut owner = Client::new(second);
    assert_eq!(owner.run(&format!("LOCK.EXTEND {} ann {LONG_MS}", key("k"))), Reply::Int(1));
    close_and_await_undo(wire, first);
    assert_eq!(owner.try_acquire("k", "rival"), Reply::Nil, "{options}");
    owner.release("k", "ann");
}

#[test]
fn an_unread_grant_is_not_undone_after_an_extension() {
    for options in ["", "KEEPALIVE", "SHARED", "LIMIT 2"] {
        let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
        let [first, second] = &mut deployment.nodes[..] else { unreachable!("there are two nodes") };
        assert_extended_hold_stays(first, second, options);
    }
}

#[test]
fn an_unread_grant_of_a_quorum_is_not_undone_after_an_extension() {
    let quorum = Quorum::start();
    let mut first = quorum.start_another_node("");
    let second = quorum.start_another_node("");
    assert_extended_hold_stays(&mut first, &second, "");
}

#[test]
fn an_unread_grant_is_not_undone_after_its_owner_has_resumed_it() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let wire = leave_grant_unread(&deployment.nodes[0], "k", "");
    let mut owner = deployment.client(1);
    let fence = owner.run(&format!("LOCK.INFO {}", key("k"))).field("fence").int();
    assert_eq!(owner.run(&format!("LOCK.ACQUIRE {} ann FENCE {fence} KEEPALIVE", key("k"))), Reply::Int(fence));
    close_and_await_undo(wire, &mut deployment.nodes[0]);
    owner.assert_held("k", "ann");
}

#[test]
fn an_extended_ephemeral_lock_is_renewed_and_ends_with_its_connection() {
    let deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut holder, mut other] = deployment.clients();
    let pttl = format!("PTTL {}", key("renewed"));
    for (name, ttl_ms) in [("renewed", 4000), ("idle", LONG_MS)] {
        holder.run(&format!("LOCK.ACQUIRE {} ann TTL {ttl_ms} EPHEMERAL", key(name))).int();
        assert_eq!(other.run(&format!("LOCK.EXTEND {} ann {ttl_ms}", key(name))), Reply::Int(1));
    }
    let mut left_ms = i64::MAX;
    eventually("the lease is renewed", || {
        let before_ms = std::mem::replace(&mut left_ms, other.run(&pttl).int());
        (left_ms > before_ms).then_some(())
    });
    assert_eq!(other.run(&format!("LOCK.EXTEND {} ann {LONG_MS}", key("renewed"))), Reply::Int(1));
    drop(holder);
    for name in ["renewed", "idle"] {
        eventually("the lock is released", || (other.get(name) == Reply::Nil).then_some(()));
    }
}
