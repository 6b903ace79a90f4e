//! Scripted failovers: what a recovery restores and deletes, and how long lock commands wait for it.

use std::time::Duration;

use tokio::time::Instant;

use super::connection::{Connection, Reply};
use super::faults::{pause_node, stall_node, stop_node};
use super::scripted::{connect, default_config, run, send_blocking, sleep_ms, with_nodes};
use super::twin::calls::{RELEASE_MEMBER, RELEASE_STRING, TAKE_MEMBER, TAKE_STRING};
use super::{NOTES_KEY, ROSTER_KEY, World, with_world};
use crate::redis::data::StoredValue;
use crate::redis::server::{Snapshot, Succession};
use lockgate_config::{Config, RuleConfig};

const GRACE: Duration = Duration::from_secs(3);
/// The time for a recovery that waits for nobody, including the reconnection.
const PROMPT: Duration = Duration::from_millis(500);

fn with_fair_rule(config: &mut Config) {
    config.lock_keys = vec![RuleConfig { fair: true, ..RuleConfig::for_pattern("private:*") }];
}

pub(super) fn start_named(world: &World, node_index: usize, max_latency_ms: u64) {
    let mut config = Config::default();
    config.nodes.id = Some(format!("n{node_index}"));
    world.start_node_with(node_index, config, 0);
    world.net.set_max_latency(node_index, max_latency_ms);
}

/// Starts two nodes without latency, each of which holds one lock. Returns the master's data from before those were granted.
async fn start_two_holders(world: &World) -> Snapshot {
    for node_index in 0..2 {
        start_named(world, node_index, 0);
        run(&mut connect(world, node_index), &format!("LOCK.ACQUIRE warm-up-{node_index} ann TTL 1")).await;
    }
    sleep_ms(5000).await;
    let stale = world.net.with_server(|server| server.snapshot());
    for node_index in 0..2 {
        run(&mut connect(world, node_index), &format!("LOCK.ACQUIRE k{node_index} ann TTL 60000")).await;
    }
    stale
}

/// Promotes a replica with this data.
pub(super) async fn fail_over(world: &World, data: Snapshot) {
    replace_master(world, data, Succession::Promotion);
    sleep_ms(10).await;
}

pub(super) fn replace_master(world: &World, data: Snapshot, succession: Succession) {
    world.checker(|checker| checker.on_failover_begun(false));
    world.net.begin_failover(world.net.with_server(|server| server.successor(data, succession)), Vec::new());
    world.net.complete_failover();
}

/// Returns node 0's reply to a call for `key` after a failover, and how long that took.
async fn fail_over_and_acquire(world: &World, data: Snapshot, key: &str) -> (Reply, Duration) {
    let began = Instant::now();
    fail_over(world, data).await;
    (run(&mut connect(world, 0), &format!("LOCK.ACQUIRE {key} bob")).await, began.elapsed())
}

#[test]
fn calls_do_not_wait_for_grace_if_every_node_reports() {
    with_world(0, false, |world| async move {
        let stale = start_two_holders(&world).await;
        for data in [stale, Snapshot::default()] {
            let (reply, waited) = fail_over_and_acquire(&world, data, "k1").await;
            assert!(reply == Reply::Nil && waited < PROMPT, "{reply:?} after {waited:?}");
        }
    });
}

#[test]
fn calls_wait_for_a_slow_node_even_if_the_master_has_lost_its_roster() {
    for has_roster in [true, false] {
        with_world(0, false, |world| async move {
            let stale = start_two_holders(&world).await;
            let data = if has_roster { stale } else { Snapshot::default() };
            let ((), (reply, waited)) =
                tokio::join!(biased; pause_node(&world, 1, 2000), fail_over_and_acquire(&world, data, "k1"));
            assert!(reply == Reply::Nil && waited < Duration::from_secs(2) + PROMPT, "{reply:?} after {waited:?}");
        });
    }
}

#[test]
fn calls_wait_for_a_dead_node_once() {
    with_world(0, false, |world| async move {
        let stale = start_two_holders(&world).await;
        stop_node(&world, 1, false).await;
        let (reply, waited) = fail_over_and_acquire(&world, stale, "k1").await;
        assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
        assert!((GRACE..GRACE + PROMPT).contains(&waited), "{waited:?}");
        sleep_ms(20_000).await;
        let (reply, waited) =
            fail_over_and_acquire(&world, world.net.with_server(|server| server.snapshot()), "k0").await;
        assert!(reply == Reply::Nil && waited < PROMPT, "{reply:?} after {waited:?}");
    });
}

#[test]
fn calls_do_not_wait_for_a_node_that_has_left_and_its_lease_survives() {
    with_world(0, false, |world| async move {
        start_two_holders(&world).await;
        stop_node(&world, 1, true).await;
        let (reply, waited) = fail_over_and_acquire(&world, Snapshot::default(), "k1").await;
        assert!(reply == Reply::Nil && waited < PROMPT, "{reply:?} after {waited:?}");
    });
}

#[test]
fn a_stopping_node_waits_out_an_outage_that_begins_while_it_passes_its_leases_on() {
    with_world(0, false, |world| async move {
        start_named(&world, 2, 0);
        start_two_holders(&world).await;
        // The dead node is asked first, and delays each recovery by `GRACE`.
        stop_node(&world, 0, false).await;
        let fail_over_twice = async {
            for delay_ms in [100, 2000] {
                sleep_ms(delay_ms).await;
                fail_over(&world, Snapshot::default()).await;
            }
        };
        tokio::join!(biased; stop_node(&world, 1, true), fail_over_twice);
        let mut rival = connect(&world, 2);
        sleep_ms(5000).await;
        assert_eq!(run(&mut rival, "LOCK.ACQUIRE k1 bob").await, Reply::Nil);
        fail_over(&world, Snapshot::default()).await;
        assert_eq!(run(&mut rival, "LOCK.ACQUIRE k1 bob").await, Reply::Nil, "the peer has taken the lease over");
    });
}

#[test]
fn locks_stay_released_if_their_late_nodes_have_waited_for_each_other() {
    with_world(0, false, |world| async move {
        start_named(&world, 2, 0);
        start_two_holders(&world).await;
        run(&mut connect(&world, 2), "LOCK.ACQUIRE k2 ann TTL 60000").await;
        let release_between_their_returns = async {
            sleep_ms(10).await;
            fail_over(&world, world.net.with_server(|server| server.snapshot())).await;
            sleep_ms(5000).await;
            for key in ["k1", "k2"] {
                assert_eq!(run(&mut connect(&world, 0), &format!("LOCK.RELEASE {key} ann")).await, Reply::Integer(1));
            }
        };
        tokio::join!(biased; pause_node(&world, 1, 4000), pause_node(&world, 2, 6000), release_between_their_returns);
        sleep_ms(2000).await;
        assert_eq!(run(&mut connect(&world, 0), "EXISTS k1 k2").await, Reply::Integer(0));
    });
}

#[test]
fn released_lock_stays_released_through_any_node_and_with_any_data() {
    for (node_index, is_replicated) in [(0, false), (0, true), (1, false), (1, true)] {
        for has_successor in [false, true] {
            with_world(0, false, |world| async move {
                let stale = start_two_holders(&world).await;
                let data = if is_replicated { world.net.with_server(|server| server.snapshot()) } else { stale };
                let mut ann = connect(&world, node_index);
                // A shorter lease and a later hold must not make the node forget the release.
                assert!(matches!(run(&mut ann, "LOCK.ACQUIRE k0 ann TTL 50").await, Reply::Integer(_)));
                assert_eq!(run(&mut ann, "LOCK.RELEASE k0 ann").await, Reply::Integer(1));
                if has_successor {
                    assert!(matches!(run(&mut ann, "LOCK.ACQUIRE k0 cat TTL 50").await, Reply::Integer(_)));
                }
                sleep_ms(600).await;
                let (reply, _) = fail_over_and_acquire(&world, data, "k0").await;
                assert!(matches!(reply, Reply::Integer(_)), "{node_index} {is_replicated} {has_successor}: {reply:?}");
            });
        }
    }
}

#[test]
fn a_lock_that_had_no_expiry_during_a_failover_is_protected_once_it_has_one() {
    with_nodes(2, with_fair_rule, |world| async move {
        let mut first = connect(&world, 0);
        let mut second = connect(&world, 1);
        run(&mut second, "LOCK.ACQUIRE warm-up ann TTL 1").await;
        run(&mut first, "SET private:k token-0123456789abcdef NX PX 30000").await;
        let stale = world.net.with_server(|server| server.snapshot());
        assert_eq!(run(&mut first, "PEXPIRE private:k 40000").await, Reply::Integer(1));
        assert_eq!(run(&mut second, "PERSIST private:k").await, Reply::Integer(1));
        fail_over(&world, stale).await;
        assert_eq!(run(&mut connect(&world, 1), "PEXPIRE private:k 50000").await, Reply::Integer(1));
        fail_over(&world, Snapshot::default()).await;
        assert_eq!(run(&mut connect(&world, 0), "SET private:k token-of-a-rival NX PX 1000").await, Reply::Nil);
    });
}

#[test]
fn a_token_stays_released_although_its_node_last_saw_a_script_store_another() {
    with_nodes(2, with_fair_rule, |world| async move {
        let mut first = connect(&world, 0);
        let mut second = connect(&world, 1);
        let eval = async |conn: &mut Connection, script: &str, token: u8| {
            conn.call(&["EVAL", script, "1", "private:k", &format!("token-0123456789abcdef-{token}"), "60000"]).await
        };
        // The nodes learn the scripts from the first calls.
        for token in 0..10 {
            for conn in [&mut first, &mut second] {
                for script in [TAKE_STRING, TAKE_STRING, RELEASE_STRING] {
                    eval(conn, script, token).await;
                    eval(conn, TAKE_STRING, 99).await;
                    eval(conn, RELEASE_STRING, 99).await;
                }
            }
        }
        // The refused calls have places in the queue until they are overdue.
        sleep_ms(5000).await;
        assert_eq!(eval(&mut first, TAKE_STRING, 10).await, Some(Reply::Integer(1)));
        run(&mut second, "SET private:k token-0123456789abcdef-11 XX PX 60000").await;
        let stale = world.net.with_server(|server| server.snapshot());
        assert_eq!(eval(&mut first, RELEASE_STRING, 11).await, Some(Reply::Integer(1)));
        fail_over_and_acquire(&world, stale, "other").await;
        assert_eq!(run(&mut connect(&world, 0), "GET private:k").await, Reply::Nil);
    });
}

#[test]
fn a_holder_stays_released_although_a_lone_node_has_not_seen_it_join() {
    const KNOWN: &str = "token-0123456789abcdef-1";
    let with_rule = |config: &mut Config| config.lock_keys = vec![RuleConfig::for_pattern("private:*")];
    for unseen in ["token-0123456789abcdef-2", "cat"] {
        let by_script = [vec!["EVAL", RELEASE_MEMBER, "1", "private:k", unseen], vec!["ZREM", "private:k", KNOWN]];
        for releases in [&by_script[..], &[vec!["ZREM", "private:k", KNOWN, unseen]]] {
            with_nodes(1, with_rule, |world| async move {
                let mut conn = connect(&world, 0);
                conn.call(&["EVAL", TAKE_MEMBER, "1", "private:k", KNOWN, "60000"]).await;
                world.run_directly(&[b"ZADD", b"private:k", b"1", unseen.as_bytes()]);
                let stale = world.net.with_server(|server| server.snapshot());
                for release in releases {
                    assert!(matches!(conn.call(release).await, Some(Reply::Integer(1..))));
                }
                fail_over_and_acquire(&world, stale, "other").await;
                assert_eq!(run(&mut connect(&world, 0), "ZCARD private:k").await, Reply::Integer(0), "{releases:?}");
            });
        }
    }
}

#[test]
fn a_holder_stays_released_if_its_node_sees_the_release_script_for_the_first_time() {
    const TOKENS: [&str; 2] = ["token-0123456789abcdef-1", "token-0123456789abcdef-2"];
    let with_rule = |config: &mut Config| config.lock_keys = vec![RuleConfig::for_pattern("private:*")];
    with_nodes(1, with_rule, |world| async move {
        let mut conn = connect(&world, 0);
        for token in TOKENS {
            conn.call(&["EVAL", TAKE_MEMBER, "1", "private:k", token, "60000"]).await;
        }
        let stale = world.net.with_server(|server| server.snapshot());
        conn.call(&["EVAL", RELEASE_MEMBER, "1", "private:k", TOKENS[0]]).await;
        conn.call(&["EVAL", RELEASE_MEMBER, "1", "private:k", TOKENS[1]]).await;
        fail_over_and_acquire(&world, stale, "other").await;
        assert_eq!(run(&mut connect(&world, 0), "ZCARD private:k").await, Reply::Integer(0));
    });
}

#[test]
fn restored_lock_replaces_a_value_that_was_written_around_lockgate() {
    with_world(0, false, |world| async move {
        let stale = start_two_holders(&world).await;
        let write = async { world.run_directly(&[b"SET", b"k1", b"intruder", b"PX", b"60000"]) };
        tokio::join!(biased; fail_over_and_acquire(&world, stale, "k0"), write);
        assert_eq!(run(&mut connect(&world, 0), "LOCK.RELEASE k1 ann").await, Reply::Integer(1));
    });
}

fn has_notes(world: &World) -> bool {
    !world.upstream_keys(NOTES_KEY).is_empty()
}

#[test]
fn a_lone_node_deletes_the_notes_that_a_failover_has_brought_back() {
    with_nodes(1, default_config, |world| async move {
        run(&mut connect(&world, 0), "LOCK.ACQUIRE k0 ann TTL 60000").await;
        world.run_directly(&[b"HSET", NOTES_KEY, b"n1:1", b"notes"]);
        assert!(has_notes(&world));
        fail_over_and_acquire(&world, world.net.with_server(|server| server.snapshot()), "k0").await;
        assert!(!has_notes(&world));
    });
}

#[test]
fn a_new_node_does_not_wait_for_a_dead_one_that_was_listed_after_a_flush() {
    with_world(0, false, |world| async move {
        start_two_holders(&world).await;
        stop_node(&world, 1, false).await;
        world.checker(|checker| checker.on_flush(true));
        world.net.with_server(|server| server.flush());
        // A node lists itself again after its next lock.
        sleep_ms(2000).await;
        run(&mut connect(&world, 0), "LOCK.ACQUIRE k0 ann").await;
        tokio::time::sleep(2 * GRACE).await;
        world.start_node_with(1, Config::default(), 0);
        world.net.set_max_latency(1, 0);
        let began = Instant::now();
        assert!(matches!(run(&mut connect(&world, 1), "LOCK.ACQUIRE k2 bob").await, Reply::Integer(_)));
        assert!(began.elapsed() < PROMPT, "{:?}", began.elapsed());
    });
}

#[test]
fn a_node_that_misses_the_end_of_its_round_does_not_make_the_others_recover_again() {
    with_nodes(3, default_config, |world| async move {
        for node_index in 0..3 {
            run(&mut connect(&world, node_index), &format!("LOCK.ACQUIRE private:{node_index} ann TTL 1")).await;
        }
        sleep_ms(120_000).await;
        stop_node(&world, 2, false).await;
        fail_over(&world, world.net.with_server(|server| server.snapshot())).await;
        sleep_ms(1500).await;
        let request = "LOCK.ACQUIRE private:k ann TTL 60000";
        let mut first = connect(&world, 0);
        let ((), fence) = tokio::join!(biased; stall_node(&world, 1, 4000, true), run(&mut first, request));
        assert!(matches!(fence, Reply::Integer(_)), "{fence:?}");
        let round = || {
            world.net.with_server(|server| match server.value(ROSTER_KEY) {
                Some(StoredValue::Hash(fields)) => fields.iter().find(|(name, _)| name == b"round").cloned(),
                _ => None,
            })
        };
        let before = round().expect("the round is listed");
        sleep_ms(5000).await;
        assert_eq!(round(), Some(before));
        assert_eq!(run(&mut connect(&world, 1), request).await, fence);
    });
}

#[test]
fn a_new_node_waits_for_a_later_run_of_a_node_that_an_old_roster_lists() {
    for latency_ms in [3, 10, 20] {
        with_world(0, false, |world| async move {
            let backup = start_two_holders(&world).await;
            stop_node(&world, 1, true).await;
            start_named(&world, 1, latency_ms);
            sleep_ms(5000).await;
            run(&mut connect(&world, 1), "LOCK.ACQUIRE private:k ann TTL 60000").await;
            stop_node(&world, 0, true).await;
            world.net.set_dropping_attempts(1, true);
            fail_over(&world, backup).await;
            start_named(&world, 0, 0);
            let reconnect = async {
                sleep_ms(1000).await;
                world.net.set_dropping_attempts(1, false);
            };
            let mut bob = connect(&world, 0);
            let ((), reply) = tokio::join!(biased; reconnect, run(&mut bob, "LOCK.ACQUIRE private:k bob"));
            assert_eq!(reply, Reply::Nil, "{latency_ms} ms");
        });
    }
}

#[test]
fn fences_jump_again_if_a_new_master_lists_no_node() {
    with_nodes(1, default_config, |world| async move {
        let snapshot = || world.net.with_server(|server| server.snapshot());
        let fence = async |key: &str| match run(
            &mut connect(&world, 0),
            &format!("LOCK.ACQUIRE private:{key} ann TTL 1 WAIT 9000"),
        )
        .await
        {
            Reply::Integer(fence) => fence,
            reply => panic!("{reply:?}"),
        };
        fence("a").await;
        fail_over(&world, snapshot()).await;
        fence("b").await;
        stop_node(&world, 0, true).await;
        let stale = snapshot();
        start_named(&world, 0, 0);
        sleep_ms(10_000).await;
        let lost = fence("c").await;
        stop_node(&world, 0, false).await;
        fail_over(&world, stale).await;
        start_named(&world, 0, 0);
        assert!(fence("d").await > lost);
    });
}

#[test]
fn without_recovery_a_hold_that_came_back_gets_a_new_fence() {
    for request in ["LOCK.ACQUIRE k ann", "LOCK.ACQUIREALL 1 k ann"] {
        let without_recovery = |config: &mut Config| config.failover.reclaim = false;
        with_nodes(1, without_recovery, |world| async move {
            let mut conn = connect(&world, 0);
            run(&mut conn, "LOCK.ACQUIRE k ann TTL 60000").await;
            let stale = world.net.with_server(|server| server.snapshot());
            run(&mut conn, "LOCK.RELEASE k ann").await;
            let Reply::Integer(later) = run(&mut conn, "LOCK.ACQUIRE k bob").await else { panic!("k is free") };
            assert_eq!(fail_over_and_acquire(&world, stale, "k").await.0, Reply::Nil);
            let fence = match run(&mut conn, request).await {
                Reply::Array(mut fences) => fences.remove(0),
                fence => fence,
            };
            assert!(matches!(fence, Reply::Integer(fence) if fence > later), "{request}: {fence:?} after {later}");
        });
    }
}

#[test]
fn readers_do_not_wait_for_a_writer_whose_registration_a_failover_has_brought_back() {
    for (writer_node, reader_node, is_killed) in [(0, 1, false), (1, 0, false), (1, 0, true)] {
        with_nodes(2, default_config, |world| async move {
            run(&mut connect(&world, reader_node), "LOCK.ACQUIRE private:k ann SHARED TTL 60000").await;
            let mut writer = connect(&world, writer_node);
            send_blocking(&writer, "LOCK.ACQUIRE private:k bob WAIT 500").await;
            let stale = world.net.with_server(|server| server.snapshot());
            assert_eq!(writer.read_reply().await, Some(Reply::Nil));
            if is_killed {
                stop_node(&world, writer_node, false).await;
            }
            sleep_ms(10_000).await;
            fail_over_and_acquire(&world, stale, "other").await;
            let reply = run(&mut connect(&world, reader_node), "LOCK.ACQUIRE private:k cat SHARED WAIT 6000").await;
            assert!(matches!(reply, Reply::Integer(_)), "{writer_node} {is_killed}: {reply:?}");
        });
    }
}

#[test]
fn a_node_trusts_only_the_fence_of_the_hold_that_it_has_granted() {
    for mode in ["", " SHARED"] {
        let without_recovery = |config: &mut Config| config.failover.reclaim = false;
        with_nodes(2, without_recovery, |world| async move {
            let mut first = connect(&world, 0);
            let mut second = connect(&world, 1);
            let request = format!("LOCK.ACQUIRE private:k ann TTL 60000{mode}");
            run(&mut first, &request).await;
            run(&mut second, "LOCK.RELEASE private:k ann").await;
            run(&mut second, &request).await;
            let stale = world.net.with_server(|server| server.snapshot());
            run(&mut second, "LOCK.RELEASE private:k ann").await;
            let later = run(&mut second, "LOCK.ACQUIRE private:k bob").await;
            let Reply::Integer(later) = later else { panic!("{request}: {later:?}") };
            fail_over_and_acquire(&world, stale, "other").await;
            let fence = run(&mut first, &request).await;
            assert!(matches!(fence, Reply::Integer(fence) if fence > later), "{request}: {fence:?} after {later}");
        });
    }
}

#[test]
fn a_hold_stays_ended_if_a_later_one_has_run_out() {
    with_world(0, false, |world| async move {
        start_two_holders(&world).await;
        run(&mut connect(&world, 0), "LOCK.ACQUIRE k ann TTL 60000").await;
        let stale = world.net.with_server(|server| server.snapshot());
        world.run_directly(&[b"DEL", b"k"]);
        assert!(matches!(run(&mut connect(&world, 1), "LOCK.ACQUIRE k cat TTL 50").await, Reply::Integer(_)));
        sleep_ms(100).await;
        let (reply, _) = fail_over_and_acquire(&world, stale, "k").await;
        assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
    });
}

#[test]
fn a_node_trusts_no_fence_that_it_has_only_read_after_a_failover() {
    let requests = ["LOCK.ACQUIREALL 1 private:k ann TTL 60000", "LOCK.ACQUIRE private:k ann TTL 60000"];
    for (request, pause_ms) in requests.into_iter().flat_map(|request| [(request, 0), (request, 8000)]) {
        with_nodes(2, default_config, |world| async move {
            let mut first = connect(&world, 0);
            let mut second = connect(&world, 1);
            run(&mut first, request).await;
            run(&mut second, "LOCK.RELEASE private:k ann").await;
            run(&mut second, request).await;
            sleep_ms(pause_ms).await;
            let stale = world.net.with_server(|server| server.snapshot());
            // The first node must not see the next hold, which it would restore.
            world.processes.borrow()[0].iter().for_each(|process| process.pause(100));
            run(&mut second, "LOCK.RELEASE private:k ann").await;
            let Reply::Integer(later) = run(&mut second, "LOCK.ACQUIRE private:k bob").await else {
                panic!("it is free")
            };
            stop_node(&world, 1, false).await;
            fail_over(&world, stale).await;
            sleep_ms(pause_ms).await;
            let reply = match run(&mut first, &format!("{request} WAIT 10000")).await {
                Reply::Array(mut fences) => fences.remove(0),
                reply => reply,
            };
            assert!(
                matches!(reply, Reply::Integer(fence) if fence > later),
                "{request}, {pause_ms}: {reply:?} after {later}"
            );
        });
    }
}

#[test]
fn a_lock_survives_the_restore_of_a_backup_whose_counter_no_node_has_seen() {
    with_world(0, false, |world| async move {
        let stale = start_two_holders(&world).await;
        fail_over(&world, stale).await;
        run(&mut connect(&world, 0), "LOCK.ACQUIRE raises-counter ann TTL 1").await;
        let backup = world.net.with_server(|server| server.snapshot());
        for node_index in 0..2 {
            stop_node(&world, node_index, false).await;
        }
        world.net.begin_failover(
            world.net.with_server(|server| server.successor(Snapshot::default(), Succession::Restart)),
            Vec::new(),
        );
        world.net.complete_failover();
        sleep_ms(5000).await;
        for node_index in 0..2 {
            start_named(&world, node_index, 0);
            run(&mut connect(&world, node_index), &format!("LOCK.ACQUIRE new{node_index} cat TTL 60000")).await;
        }
        fail_over(&world, backup).await;
        for key in ["new0", "new1"] {
            assert_eq!(run(&mut connect(&world, 0), &format!("LOCK.ACQUIRE {key} bob")).await, Reply::Nil, "{key}");
        }
    });
}

#[test]
fn fences_increase_after_a_failover_although_a_flush_has_removed_the_roster_and_its_nodes_have_left() {
    for is_through_node in [true, false] {
        with_world(0, false, |world| async move {
            let fence =
                async |key: &str| match run(&mut connect(&world, 0), &format!("LOCK.ACQUIRE {key} ann TTL 1")).await {
                    Reply::Integer(fence) => fence,
                    reply => panic!("{reply:?}"),
                };
            start_named(&world, 0, 0);
            fence("a").await;
            fail_over(&world, world.net.with_server(|server| server.snapshot())).await;
            fence("b").await;
            match is_through_node {
                true => drop(run(&mut connect(&world, 0), "FLUSHALL").await),
                false => world.run_directly(&[b"FLUSHALL"]),
            }
            sleep_ms(2000).await;
            fence("c").await;
            sleep_ms(2000).await;
            stop_node(&world, 0, true).await;
            let stale = world.net.with_server(|server| server.snapshot());
            start_named(&world, 0, 0);
            fence("d").await;
            sleep_ms(2000).await;
            let last = fence("e").await;
            stop_node(&world, 0, false).await;
            fail_over(&world, stale).await;
            start_named(&world, 0, 0);
            assert!(fence("f").await > last);
        });
    }
}

#[test]
fn a_shared_hold_replaces_the_counted_group_in_which_its_owner_had_a_hold() {
    with_nodes(1, default_config, |world| async move {
        let mut client = connect(&world, 0);
        run(&mut client, "LOCK.ACQUIRE private:k ann TTL 60000 LIMIT 3").await;
        run(&mut client, "LOCK.ACQUIRE private:k bob TTL 60000 LIMIT 3").await;
        let stale = world.net.with_server(|server| server.snapshot());
        world.run_directly(&[b"DEL", b"private:k"]);
        assert!(matches!(run(&mut client, "LOCK.ACQUIRE private:k ann TTL 60000 SHARED").await, Reply::Integer(_)));
        fail_over(&world, stale).await;
        assert_eq!(run(&mut connect(&world, 0), "LOCK.ACQUIRE private:k cat LIMIT 3").await, Reply::Nil);
    });
}

#[test]
fn a_transferred_hold_stays_ended_after_its_recipient_has_expired_and_a_library_has_used_the_key() {
    with_nodes(1, default_config, |world| async move {
        let mut client = connect(&world, 0);
        let Reply::Integer(fence) = run(&mut client, "LOCK.ACQUIRE lock:k ann TTL 60000").await else { panic!() };
        let stale = world.net.with_server(|server| server.snapshot());
        assert!(
            matches!(run(&mut client, "LOCK.TRANSFER lock:k ann bob TTL 50").await, Reply::Integer(new) if new > fence)
        );
        sleep_ms(100).await;
        run(&mut client, "SET lock:k token NX PX 60000").await;
        run(&mut client, "DEL lock:k").await;
        fail_over(&world, stale).await;
        assert!(matches!(run(&mut connect(&world, 0), "LOCK.ACQUIRE lock:k cat").await, Reply::Integer(_)));
    });
}

#[test]
fn a_node_that_was_taken_for_lost_restores_no_hold_that_has_ended_meanwhile() {
    with_nodes(2, default_config, |world| async move {
        run(&mut connect(&world, 0), "LOCK.ACQUIRE private:warm-up ann TTL 1").await;
        run(&mut connect(&world, 1), "SET lock:released token NX PX 600000").await;
        let stale = world.net.with_server(|server| server.snapshot());
        run(&mut connect(&world, 1), "LOCK.ACQUIRE private:superseded ann TTL 600000").await;
        let end_holds = async {
            sleep_ms(4000).await;
            fail_over(&world, stale).await;
            let mut bob = connect(&world, 0);
            // This node has restored its copy of the long lease.
            assert_eq!(run(&mut bob, "LOCK.RELEASE private:superseded ann").await, Reply::Integer(1));
            assert!(matches!(run(&mut bob, "LOCK.ACQUIRE private:superseded bob TTL 100").await, Reply::Integer(_)));
            sleep_ms(1000).await;
            assert_eq!(run(&mut bob, "DEL lock:released").await, Reply::Integer(1));
        };
        tokio::join!(biased; pause_node(&world, 1, 40_000), end_holds);
        sleep_ms(3000).await;
        let left = [world.upstream_keys(b"private:"), world.upstream_keys(b"lock:")].concat();
        assert!(left.is_empty(), "{} came back", left.join(&b' ').escape_ascii());
    });
}
