//! Scripted failovers just after a node has started or granted its first lock. A master without a roster does not name that node, so the
//! nodes must already know that they have to wait for each other.

use super::connection::Reply;
use super::faults::pause_node;
use super::node::Process;
use super::recovery::{fail_over, start_named};
use super::scripted::{acquire, connect, run, sleep_ms};
use super::{World, with_world};
use crate::redis::server::Snapshot;

const ACQUIRE: &str = "LOCK.ACQUIRE private:k ann TTL 60000";
const WARM_UP: &str = "LOCK.ACQUIRE private:warm-up ann TTL 1";

fn has_met(world: &World, node_index: usize, peer: &str) -> bool {
    let worker = world.processes.borrow()[node_index].as_ref().and_then(Process::worker).expect("the node is running");
    worker.lock_service().membership().is_live_peer(peer)
}

/// Keeps the node from sending and receiving node messages on its next watch link.
fn delay_subscription(world: &World, node_index: usize) {
    world.net.delay_requests(node_index, |request| request.contains("SUBSCRIBE"));
}

/// Promotes an empty replica while the node that has granted `ACQUIRE` is paused, and asks the other node for that lock.
async fn assert_lock_survives(world: &World, holder_node: usize) {
    let ask_peer = async {
        fail_over(world, Snapshot::default()).await;
        run(&mut connect(world, 1 - holder_node), "LOCK.ACQUIRE private:k bob").await
    };
    let ((), reply) = tokio::join!(biased; pause_node(world, holder_node, 2000), ask_peer);
    assert_eq!(reply, Reply::Nil, "the recovery has not waited for node {holder_node}");
}

#[test]
fn a_node_grants_its_first_lock_only_after_it_has_told_its_peers_to_wait_for_it() {
    with_world(0, false, |world| async move {
        (0..2).for_each(|node_index| start_named(&world, node_index, 0));
        acquire(&mut connect(&world, 0), WARM_UP).await;
        sleep_ms(5000).await;
        delay_subscription(&world, 1);
        world.net.cut_connections(Some(1), 100);
        sleep_ms(50).await;
        let reconnect = async {
            sleep_ms(500).await;
            world.net.deliver_delayed(1);
        };
        let acquire_and_fail_over = async {
            acquire(&mut connect(&world, 1), ACQUIRE).await;
            assert_lock_survives(&world, 1).await;
        };
        tokio::join!(biased; reconnect, acquire_and_fail_over);
    });
}

#[test]
fn a_recovery_waits_for_a_node_that_began_to_keep_leases_between_two_introductions() {
    with_world(0, false, |world| async move {
        // The master has run for long enough that no node waits for earlier ones. No regular heartbeat is due yet.
        sleep_ms(5000).await;
        start_named(&world, 0, 0);
        sleep_ms(10).await;
        world.net.delay_requests(1, |request| request.contains("meet"));
        start_named(&world, 1, 0);
        sleep_ms(10).await;
        acquire(&mut connect(&world, 0), ACQUIRE).await;
        sleep_ms(10).await;
        assert!(has_met(&world, 1, "n0") && !has_met(&world, 0, "n1"));
        world.net.deliver_delayed(1);
        acquire(&mut connect(&world, 1), WARM_UP).await;
        assert_lock_survives(&world, 0).await;
    });
}

#[test]
fn a_recovery_waits_for_a_node_that_was_only_seen_in_the_last_roster() {
    with_world(0, false, |world| async move {
        start_named(&world, 0, 0);
        acquire(&mut connect(&world, 0), ACQUIRE).await;
        sleep_ms(5000).await;
        delay_subscription(&world, 1);
        start_named(&world, 1, 0);
        acquire(&mut connect(&world, 1), WARM_UP).await;
        assert!(!has_met(&world, 1, "n0"));
        assert_lock_survives(&world, 0).await;
        world.net.deliver_delayed(1);
    });
}

#[test]
fn nodes_that_have_recovered_together_wait_for_each_other_in_the_next_failover() {
    // A node without a lease joins a round as done, and may never see the other one at work.
    for first_lock in ["LOCK.ACQUIRE private:other cat TTL 60000", WARM_UP] {
        with_world(0, false, |world| async move {
            start_named(&world, 0, 0);
            acquire(&mut connect(&world, 0), first_lock).await;
            sleep_ms(5000).await;
            delay_subscription(&world, 1);
            start_named(&world, 1, 0);
            acquire(&mut connect(&world, 1), ACQUIRE).await;
            fail_over(&world, world.net.with_server(|server| server.snapshot())).await;
            acquire(&mut connect(&world, 0), WARM_UP).await;
            assert!(!has_met(&world, 0, "n1"));
            assert_lock_survives(&world, 1).await;
            world.net.deliver_delayed(1);
        });
    }
}
