//! Scripted double failures in which the restart guard is kept.

use super::connection::Reply;
use super::faults::pause_node;
use super::recovery::{replace_master, start_named};
use super::scripted::{acquire, connect, run, sleep_ms};
use super::with_world;
use crate::redis::server::{Snapshot, Succession};

const PAUSE_MS: u64 = 8000;

/// Node 0 is paused with a lock while the master restarts empty. `call` asks for that lock, and waits for the recovery. Node 2 starts
/// during the pause, so only node 1 knows that a guard is due.
fn assert_lock_survives_a_rival(call: &'static str, rival_node: usize) {
    with_world(0, false, |world| async move {
        world.net.on_changes(|_, _| {});
        world.keeps_guards.set(true);
        (0..2).for_each(|node_index| start_named(&world, node_index, 0));
        sleep_ms(10_000).await;
        let fence = acquire(&mut connect(&world, 0), "LOCK.ACQUIRE job ann TTL 60000").await;
        let ask_during_pause = async {
            sleep_ms(10).await;
            replace_master(&world, Snapshot::default(), Succession::Restart);
            if rival_node == 2 {
                start_named(&world, 2, 0);
                world.net.set_max_latency(1, 20);
            }
            sleep_ms(500).await;
            run(&mut connect(&world, rival_node), call).await
        };
        let ((), refusal) = tokio::join!(biased; pause_node(&world, 0, PAUSE_MS), ask_during_pause);
        assert!(matches!(&refusal, Reply::Error(line) if line.contains("restart guard")), "{call}: {refusal:?}");
        sleep_ms(5000).await;
        let mut client = connect(&world, rival_node);
        let extension = run(&mut client, &format!("LOCK.EXTEND job ann 60000 FENCE {fence}")).await;
        assert_eq!(extension, Reply::Integer(1), "{call} through node {rival_node}");
        acquire(&mut client, "LOCK.ACQUIRE free bob").await;
    });
}

#[test]
fn a_node_that_returns_restores_a_lock_that_was_asked_for_as_the_recovery_ended() {
    for call in [
        "LOCK.ACQUIRE job bob",
        "LOCK.ACQUIRE job bob WAIT 5000",
        "LOCK.ACQUIRE job bob SHARED",
        "LOCK.ACQUIREALL 2 job other bob",
    ] {
        (1..3).for_each(|rival_node| assert_lock_survives_a_rival(call, rival_node));
    }
}
