//! Scripted races after which a lock could stay with a client that has left, or a waiter could stay blocked although it may be granted.

use std::rc::Rc;

use super::World;
use super::connection::{Connection, Reply};
use super::faults::stop_node;
use super::recovery::start_named;
use super::scripted::{acquire, connect, default_config, run, send_blocking, sleep_ms, with_nodes};

/// Sends a command, and gives its node the time to pass it on.
async fn send(conn: &Connection, line: &str) {
    assert!(conn.send(&line.split(' ').collect::<Vec<_>>()));
    sleep_ms(10).await;
}

/// Delivers the delayed script of node 0, and returns when that has granted `private:k`.
async fn deliver_grant(world: &World) {
    world.net.deliver_delayed(0);
    let granted = async {
        while world.upstream_keys(b"private:k").is_empty() {
            world.lock_changed.notified().await;
        }
    };
    tokio::select! {
        biased;
        () = granted => {}
        () = sleep_ms(100) => panic!("the delayed script has granted nothing"),
    }
}

#[test]
fn a_grant_is_undone_if_its_call_has_joined_an_older_batch_and_its_client_has_left() {
    with_nodes(1, default_config, |world| async move {
        world.net.set_max_latency(0, 0);
        let [mut ann, mut bob, mut cat] = [(); 3].map(|()| connect(&world, 0));
        for conn in [&mut ann, &mut bob, &mut cat] {
            acquire(conn, "LOCK.ACQUIRE private:warm-up ann TTL 600000").await;
        }
        sleep_ms(1000).await;
        // The first pipeline makes the node find out that it may batch calls.
        for key in ["private:x", "private:y"] {
            assert!(ann.send(&["LOCK.ACQUIRE", key, "ann"]));
        }
        sleep_ms(10).await;
        // While one script is in flight, the next calls gather in a batch.
        world.net.set_stalled(0, true);
        send(&ann, "LOCK.ACQUIRE private:a ann").await;
        send(&bob, "LOCK.ACQUIRE private:b bob").await;
        send(&cat, "LOCK.ACQUIRE private:k cat TTL 60000 WAIT 5000").await;
        world.net.delay_requests(0, |request| request.contains("private:k"));
        world.net.set_stalled(0, false);
        sleep_ms(10).await;
        let delayed = world.net.delayed_requests(0);
        assert!(matches!(&delayed[..], [batch] if batch.contains("private:b")), "{delayed:?}");
        drop(cat);
        sleep_ms(10).await;
        deliver_grant(&world).await;
        acquire(&mut connect(&world, 0), "LOCK.ACQUIRE private:k dan WAIT 5000").await;
    });
}

/// A user's link breaks with an acquire in flight. The node's own link stays open, but it cannot connect to kill the broken one.
#[test]
fn the_check_after_a_lost_reply_does_not_overtake_its_script() {
    with_nodes(1, default_config, |world| async move {
        world.net.set_max_latency(0, 0);
        let mut ann = connect(&world, 0);
        run(&mut ann, "AUTH u0 secret").await;
        acquire(&mut ann, "LOCK.ACQUIRE private:warm-up ann TTL 60000 WAIT 5000").await;
        sleep_ms(1000).await;
        let mut is_first = true;
        world.net.delay_requests(0, move |request| request.contains("private:k") && std::mem::take(&mut is_first));
        send(&ann, "LOCK.ACQUIRE private:k ann TTL 60000 WAIT 5000").await;
        drop(ann);
        sleep_ms(10).await;
        world.net.set_dropping_attempts(0, true);
        world.net.cut_delayed_connections(0);
        sleep_ms(200).await;
        deliver_grant(&world).await;
        world.net.set_dropping_attempts(0, false);
        sleep_ms(10_000).await;
        acquire(&mut connect(&world, 0), "LOCK.ACQUIRE private:k bob").await;
    });
}

#[test]
fn readers_do_not_wait_for_the_registration_of_a_restarted_node() {
    for (reader_node, writer_node) in [(0, 1), (1, 0)] {
        with_nodes(2, default_config, |world| async move {
            let mut reader = connect(&world, reader_node);
            acquire(&mut reader, "LOCK.ACQUIRE private:k ann SHARED TTL 60000").await;
            let writer = connect(&world, writer_node);
            send_blocking(&writer, "LOCK.ACQUIRE private:k bob WAIT 60000").await;
            assert_eq!(run(&mut reader, "LOCK.ACQUIRE private:k cat SHARED").await, Reply::Nil, "the writer is first");
            stop_node(&world, writer_node, false).await;
            start_named(&world, writer_node, 0);
            acquire(&mut reader, "LOCK.ACQUIRE private:k cat SHARED WAIT 10000").await;
        });
    }
}

/// A writer's call meets a group and is sent again, and a reader arrives on another node between the two. If the writer's node ranked it
/// behind the reader and its registration before, the reader would wait for a call that the search for deadlocks does not see ahead of it.
#[test]
fn a_call_that_is_sent_again_has_one_rank_on_all_nodes() {
    with_nodes(2, default_config, |world| async move {
        (0..2).for_each(|node_index| world.net.set_max_latency(node_index, 0));
        let mut writer = connect(&world, 0);
        let mut reader = connect(&world, 1);
        acquire(&mut reader, "LOCK.ACQUIRE private:k ann SHARED TTL 60000").await;
        acquire(&mut writer, "LOCK.ACQUIRE private:warm-up bob TTL 1").await;
        sleep_ms(1000).await;
        let weak = Rc::downgrade(&world);
        let is_registered = move || weak.upgrade().is_some_and(|world| !world.upstream_keys(b"lockgate:q:").is_empty());
        world.net.delay_requests(0, move |request| request.contains("EVAL") && is_registered());
        send(&writer, "LOCK.ACQUIRE private:k bob WAIT 60000").await;
        send_blocking(&reader, "LOCK.ACQUIRE private:k cat SHARED WAIT 5000").await;
        world.net.deliver_delayed(0);
        let reply = reader.read_reply().await;
        assert!(matches!(reply, Some(Reply::Integer(_))), "the reader arrived before the second attempt: {reply:?}");
    });
}
