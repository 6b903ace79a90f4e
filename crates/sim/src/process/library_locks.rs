//! Scripted failovers around the commands of lock libraries: what a node must record of them, so that a recovery can restore them.

use std::time::Duration;

use super::World;
use super::connection::Reply;
use super::faults::stall_node;
use super::recovery::{fail_over, replace_master};
use super::scripted::{acquire, connect, run, sleep_ms, text, with_nodes};
use super::twin::calls::RELEASE_STRING;
use crate::redis::server::{Snapshot, Succession};
use lockgate_config::{Config, RuleConfig};

const TOKEN: &str = "token-0123456789abcdef-1";
const OTHER_TOKEN: &str = "token-0123456789abcdef-2";

fn with_rule(config: &mut Config) {
    config.lock_keys = vec![RuleConfig::for_pattern("private:*")];
}

/// Under a rule with `wait`, a script runs each `SET NX`, and the node records the lock from its arguments.
fn with_waiting_rule(config: &mut Config) {
    config.lock_keys = vec![RuleConfig { wait: Some(Duration::from_secs(1)), ..RuleConfig::for_pattern("private:*") }];
}

fn snapshot(world: &World) -> Snapshot {
    world.net.with_server(|server| server.snapshot())
}

/// Returns once node 0 grants locks on the current master.
async fn await_recovery(world: &World) {
    acquire(&mut connect(world, 0), "LOCK.ACQUIRE probe ann TTL 1 WAIT 9000").await;
}

async fn take(world: &World, node_index: usize, token: &str, lease_ms: u64) {
    let reply = run(&mut connect(world, node_index), &format!("SET private:k {token} NX PX {lease_ms}")).await;
    assert_eq!(reply, text("OK"));
}

async fn release(world: &World, node_index: usize, token: &str) {
    let reply = connect(world, node_index).call(&["EVAL", RELEASE_STRING, "1", "private:k", token]).await;
    assert_eq!(reply, Some(Reply::Integer(1)));
}

async fn read_after_recovery(world: &World, command: &str) -> Reply {
    await_recovery(world).await;
    run(&mut connect(world, 0), command).await
}

#[test]
fn a_lock_with_an_expiry_time_is_restored_although_its_nodes_clock_was_set_forward() {
    with_nodes(1, with_waiting_rule, |world| async move {
        await_recovery(&world).await;
        let stale = snapshot(&world);
        let mut ann = connect(&world, 0);
        run(&mut ann, "SET private:warm-up token NX PX 1").await;
        world.processes.borrow()[0].as_ref().expect("the node is running").step_clock(5_000_000);
        let expiry_ms = world.net.unix_us() / 1000 + 3000;
        assert_eq!(run(&mut ann, &format!("SET private:k {TOKEN} NX PXAT {expiry_ms}")).await, text("OK"));
        fail_over(&world, stale).await;
        assert_eq!(read_after_recovery(&world, "GET private:k").await, text(TOKEN));
    });
}

#[test]
fn a_release_of_a_lock_that_no_node_knows_is_restored() {
    with_nodes(1, with_rule, |world| async move {
        await_recovery(&world).await;
        world.run_directly(&[b"ZADD", b"private:k", b"1", TOKEN.as_bytes()]);
        world.run_directly(&[b"PEXPIRE", b"private:k", b"60000"]);
        let stale = snapshot(&world);
        assert_eq!(run(&mut connect(&world, 0), &format!("ZREM private:k {TOKEN}")).await, Reply::Integer(1));
        fail_over(&world, stale).await;
        assert_eq!(read_after_recovery(&world, "EXISTS private:k").await, Reply::Integer(0));
    });
}

/// A recovery leaves a released token to be overwritten by the next lock. That one expires while the node's network stalls.
#[test]
fn a_lock_that_expires_between_two_phases_still_replaces_a_released_token() {
    for step_count in 1..=2 {
        with_nodes(1, with_rule, |world| async move {
            take(&world, 0, TOKEN, 60_000).await;
            let stale = snapshot(&world);
            release(&world, 0, TOKEN).await;
            take(&world, 0, OTHER_TOKEN, 500).await;
            let stall_in_round = async {
                for _ in 0..step_count {
                    world.recovery_step.notified().await;
                }
                assert_eq!(
                    snapshot(&world).entry(b"private:k"),
                    stale.entry(b"private:k"),
                    "it is not overwritten yet"
                );
                stall_node(&world, 0, 1000, false).await;
            };
            tokio::join!(biased; stall_in_round, fail_over(&world, stale.clone()));
            await_recovery(&world).await;
            sleep_ms(10).await;
            assert_eq!(read_after_recovery(&world, "GET private:k").await, Reply::Nil, "after {step_count} steps");
        });
    }
}

/// The master's process comes back with older data while an admitted write waits for a new link. If that write raised the counter, the
/// recovery would not see that the master has lost the lock with the next number.
#[test]
fn a_write_that_has_waited_through_a_failback_takes_no_number_before_the_recovery() {
    with_nodes(1, with_rule, |world| async move {
        world.net.set_max_latency(0, 0);
        let mut writer = connect(&world, 0);
        run(&mut writer, "AUTH u0 secret").await;
        run(&mut connect(&world, 0), &format!("SET private:other {TOKEN} NX PX 60000")).await;

        // The write waits for a first recovery, and its link breaks meanwhile.
        world.net.delay_requests(0, |request| request.contains("lockgate:notes"));
        fail_over(&world, snapshot(&world)).await;
        assert!(writer.send(&["PEXPIRE", "private:other", "90000"]));
        sleep_ms(10).await;
        world.net.cut_connections(Some(0), 100);
        sleep_ms(10).await;
        world.net.deliver_delayed(0);
        world.net.delay_requests(0, |request| request.contains("AUTH"));
        await_recovery(&world).await;

        // It is admitted now, and the handshake of its new link is delayed.
        let stale = snapshot(&world);
        take(&world, 0, TOKEN, 60_000).await;
        replace_master(&world, stale, Succession::Failback);
        world.net.deliver_delayed(0);
        let reply = writer.read_reply().await;
        assert_eq!(read_after_recovery(&world, "GET private:k").await, text(TOKEN));
        assert_eq!(reply, None, "the write has reached the new epoch, and is not acknowledged");
    });
}

/// Node 0 still lists the token as held after it has overwritten it, and has a lease on the other value.
#[test]
fn a_release_is_restored_although_its_node_has_an_outdated_hold_of_that_token() {
    with_nodes(2, with_waiting_rule, |world| async move {
        acquire(&mut connect(&world, 1), "LOCK.ACQUIRE warm-up ann TTL 1000").await;
        // A node reads the key before any script that it has not yet seen change a lock.
        take(&world, 0, OTHER_TOKEN, 60_000).await;
        release(&world, 0, OTHER_TOKEN).await;
        take(&world, 0, TOKEN, 60_000).await;
        assert_eq!(run(&mut connect(&world, 0), &format!("SET private:k {OTHER_TOKEN} PX 50")).await, text("OK"));
        sleep_ms(100).await;
        take(&world, 1, TOKEN, 60_000).await;
        let stale = snapshot(&world);
        release(&world, 0, TOKEN).await;
        fail_over(&world, stale).await;
        assert_eq!(read_after_recovery(&world, "GET private:k").await, Reply::Nil);
    });
}
