//! Scripted failovers after which a node could return a lower fence than an earlier holder has.

use super::connection::Reply;
use super::faults::stop_node;
use super::node::Process;
use super::recovery::{fail_over, start_named};
use super::scripted::{acquire, connect, run, send_blocking, sleep_ms, with_nodes};
use super::{World, with_world};
use lockgate_config::Config;

fn without_recovery(config: &mut Config) {
    config.failover.reclaim = false;
}

async fn fail_over_without_loss(world: &World) {
    fail_over(world, world.net.with_server(|server| server.snapshot())).await;
}

async fn next_fence(world: &World, node_index: usize) -> i64 {
    acquire(&mut connect(world, node_index), "LOCK.ACQUIRE private:k ann TTL 1 WAIT 1000").await
}

#[test]
fn a_waiter_does_not_get_the_fence_of_its_shared_hold_that_came_back() {
    with_nodes(1, without_recovery, |world| async move {
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        acquire(&mut ann, "LOCK.ACQUIRE private:k ann SHARED TTL 60000").await;
        let stale = world.net.with_server(|server| server.snapshot());
        run(&mut ann, "LOCK.RELEASE private:k ann").await;
        let later = acquire(&mut bob, "LOCK.ACQUIRE private:k bob TTL 60000").await;
        send_blocking(&ann, "LOCK.ACQUIRE private:k ann SHARED WAIT 5000").await;
        fail_over(&world, stale).await;
        let fence = ann.read_reply().await;
        assert!(matches!(fence, Some(Reply::Integer(fence)) if fence > later), "{fence:?} after {later}");
    });
}

#[test]
fn a_new_node_issues_fences_above_earlier_epochs_if_only_the_round_shows_them() {
    with_world(0, false, |world| async move {
        start_named(&world, 0, 0);
        next_fence(&world, 0).await;
        fail_over_without_loss(&world).await;
        let earlier = next_fence(&world, 0).await;
        fail_over_without_loss(&world).await;
        next_fence(&world, 0).await;
        stop_node(&world, 0, true).await;
        world.run_directly(&[b"DEL", b"lockgate:fence"]);
        start_named(&world, 0, 0);
        let fence = next_fence(&world, 0).await;
        assert!(fence > earlier, "{fence} after {earlier}");
    });
}

fn is_subscribed(world: &World, node_index: usize) -> bool {
    let worker = world.processes.borrow()[node_index].as_ref().and_then(Process::worker).expect("the node is running");
    worker.lock_service().membership().is_subscribed()
}

async fn await_subscription(world: &World, node_index: usize) {
    while !is_subscribed(world, node_index) {
        sleep_ms(1).await;
    }
}

/// Node 1 is cut off through one of two failovers, so its fences jump less far. A flush then removes the counter.
#[test]
fn a_node_reconnects_its_watch_link_to_announce_a_fence_jump() {
    with_nodes(2, without_recovery, |world| async move {
        for node_index in 0..2 {
            world.net.set_max_latency(node_index, 0);
            next_fence(&world, node_index).await;
            sleep_ms(10).await;
        }
        let stale = world.net.with_server(|server| server.snapshot());
        world.net.set_stalled(1, true);
        fail_over(&world, stale.clone()).await;
        next_fence(&world, 0).await;
        // A watch link that is lost again within a second pauses before it reconnects.
        for _ in 0..2 {
            world.net.cut_connections(Some(0), 100);
            sleep_ms(1).await;
            await_subscription(&world, 0).await;
        }
        fail_over(&world, stale).await;
        world.net.set_stalled(1, false);
        await_subscription(&world, 1).await;
        assert!(!is_subscribed(&world, 0));
        let earlier = next_fence(&world, 0).await;
        world.run_directly(&[b"FLUSHALL"]);
        let fence = next_fence(&world, 1).await;
        assert!(fence > earlier, "{fence} after {earlier}");
    });
}
