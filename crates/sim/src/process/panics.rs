//! Injects panics into Lockgate and checks that their effects stay contained.

use std::rc::Rc;
use std::time::Duration;

use super::connection::{Connection, Reply};
use super::outcomes::parse_outcomes;
use super::{Process, World, with_world};
use lockgate_engine::failpoint as step;
use lockgate_engine::failpoint::Event;
use lockgate_proxy::session::PANIC_TEST_COMMAND;
use lockgate_telemetry::panic_guard::failpoint;

fn start_node(world: &Rc<World>) {
    world.start_node(0, "n0".into(), 0);
}

fn connect(world: &World) -> Connection {
    world.processes.borrow()[0].as_ref().and_then(Process::connect).expect("the node is running")
}

async fn leftover_state(world: &World) -> Vec<String> {
    tokio::time::sleep(Duration::from_secs(20)).await;
    let worker = world.processes.borrow()[0].as_ref().and_then(Process::worker).expect("the node is running");
    worker.lock_service().leaked_resources()
}

fn is_internal_error(reply: &Option<Reply>) -> bool {
    matches!(reply, Some(Reply::Error(line)) if line.starts_with("ERR internal error"))
}

#[test]
fn panic_in_a_queue_fails_its_calls_and_leaves_the_key_usable() {
    with_world(1, false, |world| async move {
        start_node(&world);
        let mut ann = connect(&world);
        let mut bob = connect(&world);
        let mut cat = connect(&world);
        let mut other = connect(&world);
        assert!(matches!(ann.call(&["LOCK.ACQUIRE", "k", "ann", "KEEPALIVE"]).await, Some(Reply::Integer(_))));
        assert!(matches!(other.call(&["LOCK.ACQUIRE", "other", "ann", "KEEPALIVE"]).await, Some(Reply::Integer(_))));
        assert!(bob.send(&["LOCK.ACQUIRE", "k", "bob", "WAIT", "60000"]));
        let mut other_waiter = connect(&world);
        assert!(other_waiter.send(&["LOCK.ACQUIRE", "other", "bob", "WAIT", "60000"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
        step::arm_queue_panic(|event| matches!(event, Event::Cancel(_)));
        cat.call(&["LOCK.CANCEL", "k", "bob"]).await;
        assert!(is_internal_error(&bob.read_reply().await), "bob's wait ends");
        // Ann still holds the lock, and the next waiter gets it after her.
        assert!(cat.send(&["LOCK.ACQUIRE", "k", "cat", "WAIT", "60000"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(ann.call(&["LOCK.RELEASE", "k", "ann"]).await, Some(Reply::Integer(1)));
        assert!(matches!(cat.read_reply().await, Some(Reply::Integer(_))));
        assert_eq!(other.call(&["LOCK.RELEASE", "other", "ann"]).await, Some(Reply::Integer(1)));
        assert!(matches!(other_waiter.read_reply().await, Some(Reply::Integer(_))), "no other key noticed");
        assert_eq!(leftover_state(&world).await, Vec::<String>::new());
    });
}

#[test]
fn panic_in_an_async_call_is_its_outcome() {
    with_world(1, false, |world| async move {
        start_node(&world);
        let mut conn = connect(&world);
        assert!(matches!(conn.call(&["LOCK.ACQUIRE", "k", "ann"]).await, Some(Reply::Integer(1..))));
        for owner in ["bob", "cat"] {
            let reply = conn.call(&["LOCK.ACQUIRE", "k", owner, "WAIT", "60000", "ASYNC"]).await;
            assert_eq!(reply, Some(Reply::Integer(0)));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        failpoint::arm("an ASYNC call");
        assert_eq!(conn.call(&["LOCK.RELEASE", "k", "ann"]).await, Some(Reply::Integer(1)));
        tokio::time::sleep(Duration::from_millis(100)).await;
        let outcomes = parse_outcomes(&conn.call(&["LOCK.POLL"]).await.expect("the connection is open"));
        let events: Vec<_> = outcomes.iter().map(|outcome| (&outcome.owner[..], outcome.event.name())).collect();
        assert_eq!(events, [(&b"bob"[..], "failed"), (b"cat", "granted")]);
        assert_eq!(leftover_state(&world).await, Vec::<String>::new());
    });
}

#[test]
fn grant_lost_in_a_panic_goes_to_the_next_waiter() {
    with_world(2, false, |world| async move {
        start_node(&world);
        let mut ann = connect(&world);
        let mut bob = connect(&world);
        step::arm_queue_panic(|event| matches!(event, Event::AttemptReply { .. }));
        assert!(is_internal_error(&ann.call(&["LOCK.ACQUIRE", "k", "ann", "TTL", "3600000", "WITHTTL"]).await));
        assert!(matches!(bob.call(&["LOCK.ACQUIRE", "k", "bob", "WAIT", "5000"]).await, Some(Reply::Integer(_))));
        assert_eq!(ann.call(&["LOCK.RELEASE", "k", "ann"]).await, Some(Reply::Integer(0)), "it is not ann's");
        assert_eq!(leftover_state(&world).await, Vec::<String>::new());
    });
}

#[test]
fn panic_in_a_session_acts_like_a_disconnect() {
    with_world(3, false, |world| async move {
        start_node(&world);
        let mut ann = connect(&world);
        let mut bob = connect(&world);
        assert!(matches!(
            ann.call(&["LOCK.ACQUIRE", "k", "ann", "TTL", "3600000", "EPHEMERAL"]).await,
            Some(Reply::Integer(_))
        ));
        assert!(bob.send(&["LOCK.ACQUIRE", "k", "bob", "WAIT", "60000"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(ann.call(&[PANIC_TEST_COMMAND]).await, None, "the connection ends");
        assert!(matches!(bob.read_reply().await, Some(Reply::Integer(_))), "and its lock goes to the next");
        let worker = world.processes.borrow()[0].as_ref().and_then(Process::worker).expect("the node is running");
        assert_eq!(worker.registry().count(), 1);
        drop(worker);
        assert_eq!(leftover_state(&world).await, Vec::<String>::new());
    });
}

#[test]
fn panic_in_a_shared_link_closes_only_connections_with_pending_replies() {
    with_world(4, false, |world| async move {
        start_node(&world);
        let mut ann = connect(&world);
        let mut bob = connect(&world);
        let mut cat = connect(&world);
        for conn in [&mut ann, &mut bob, &mut cat] {
            assert!(conn.call(&["GET", "k"]).await.is_some(), "it is served");
        }
        world.net.set_frozen(true);
        assert!(ann.send(&["GET", "k"]) && bob.send(&["GET", "k"]));
        tokio::time::sleep(Duration::from_millis(20)).await;
        failpoint::arm("a shared link");
        world.net.set_frozen(false);
        let both = async { (ann.read_reply().await, bob.read_reply().await) };
        let both = tokio::time::timeout(Duration::from_secs(1), both).await;
        assert_eq!(both.expect("neither waits for ever"), (None, None), "both connections end");
        assert!(failpoint::has_fired());
        assert!(cat.call(&["GET", "k"]).await.is_some(), "a client without pending replies continues on another link");
    });
}

/// The failpoint names of the long-running background tasks.
const BACKGROUND_TASKS: [&str; 6] = [
    "closing idle links",
    "detecting stuck links",
    "upstream watch",
    "node housekeeping",
    "queue timer",
    "lock renewal",
];

#[test]
fn background_tasks_restart_after_a_panic() {
    for (seed, task_name) in (5..).zip(BACKGROUND_TASKS) {
        with_world(seed, false, |world| async move {
            start_node(&world);
            let mut ann = connect(&world);
            let mut bob = connect(&world);
            let mut cat = connect(&world);
            failpoint::arm(task_name);
            assert!(matches!(
                ann.call(&["LOCK.ACQUIRE", "k", "ann", "TTL", "6000", "EPHEMERAL"]).await,
                Some(Reply::Integer(_))
            ));
            let started_at = tokio::time::Instant::now();
            let refused = bob.call(&["LOCK.ACQUIRE", "k", "bob", "WAIT", "4000"]).await;
            assert_eq!(refused, Some(Reply::Nil), "{task_name}: the lock is renewed");
            assert!(
                started_at.elapsed() < Duration::from_secs(5),
                "{task_name}: bob waited {:?}",
                started_at.elapsed()
            );
            assert!(cat.send(&["LOCK.ACQUIRE", "k", "cat", "WAIT", "60000"]));
            tokio::time::sleep(Duration::from_secs(20)).await;
            assert!(failpoint::has_fired(), "{task_name}");
            assert_eq!(
                ann.call(&["LOCK.POSITION", "k", "ann"]).await,
                Some(Reply::Integer(0)),
                "{task_name}: and again"
            );
            drop(ann);
            assert!(
                matches!(cat.read_reply().await, Some(Reply::Integer(_))),
                "{task_name}: it is released with its connection"
            );
            assert_eq!(cat.call(&["LOCK.RELEASE", "k", "cat"]).await, Some(Reply::Integer(1)));
            assert_eq!(leftover_state(&world).await, Vec::<String>::new(), "{task_name}");
        });
    }
}

#[test]
fn reconnecting_survives_a_panic() {
    with_world(12, false, |world| async move {
        start_node(&world);
        let mut ann = connect(&world);
        assert!(ann.call(&["GET", "k"]).await.is_some());
        failpoint::arm("reconnecting to the upstream");
        world.net.set_refusing(true);
        world.net.cut_connections(None, 100);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(failpoint::has_fired());
        world.net.set_refusing(false);
        let mut bob = connect(&world);
        let reply = tokio::time::timeout(Duration::from_secs(4), bob.call(&["GET", "k"])).await;
        assert!(matches!(reply, Ok(Some(Reply::Nil))), "{reply:?}");
    });
}
