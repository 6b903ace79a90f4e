//! Scripted tests on the simulated clock that check the exact content and timing of lists, statistics, events and health reports.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::connection::{Connection, Reply};
use super::{Process, World, with_world};
use lockgate_config::Config;
use lockgate_core::domain::ReplicaRequirement;
use lockgate_resp::protocol::args::encode_command;

/// Starts `nodes` nodes without faults, waits until they have discovered each other, and runs `work`. `configure` changes the default
/// configuration.
pub(super) fn with_nodes<F: Future<Output = ()>>(
    nodes: usize,
    configure: impl Fn(&mut Config),
    work: impl FnOnce(Rc<World>) -> F,
) {
    with_world(0, false, |world| async move {
        for node_index in 0..nodes {
            let mut config = Config::default();
            config.nodes.id = Some(format!("n{node_index}"));
            configure(&mut config);
            world.start_node_with(node_index, config, 0);
        }
        sleep_ms(10_000).await;
        work(world).await;
    });
}

pub(super) fn default_config(_: &mut Config) {}

pub(super) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub(super) fn connect(world: &World, node_index: usize) -> Connection {
    world.processes.borrow()[node_index].as_ref().and_then(Process::connect).expect("the node is running")
}

pub(super) async fn run(conn: &mut Connection, line: &str) -> Reply {
    let args: Vec<&str> = line.split(' ').collect();
    conn.call(&args).await.expect("the connection is open")
}

/// Runs a command that must return a fence.
pub(super) async fn acquire(conn: &mut Connection, line: &str) -> i64 {
    match run(conn, line).await {
        Reply::Integer(fence) => fence,
        reply => panic!("{line}: {reply:?}"),
    }
}

/// Sends a blocking command and gives it time to join the queue.
pub(super) async fn send_blocking(conn: &Connection, line: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    assert!(conn.send(&args));
    sleep_ms(100).await;
}

/// Returns the value of `name` in a RESP2 map.
fn field<'a>(map: &'a Reply, name: &str) -> &'a Reply {
    let Reply::Array(items) = map else { panic!("{map:?} is no map") };
    let at = items.iter().position(|item| *item == text(name)).unwrap_or_else(|| panic!("no {name} in {map:?}"));
    &items[at + 1]
}

fn items(list: &Reply) -> &[Reply] {
    let Reply::Array(items) = list else { panic!("{list:?} is no list") };
    items
}

fn number(map: &Reply, name: &str) -> i64 {
    let Reply::Integer(number) = field(map, name) else { panic!("{name} in {map:?} is no number") };
    *number
}

pub(super) fn text(text: &str) -> Reply {
    Reply::Bytes(text.as_bytes().to_vec())
}

/// Reads the next event, which must arrive within `ms`.
async fn next_event(listener: &mut Connection, ms: u64) -> Value {
    let received = tokio::time::timeout(Duration::from_millis(ms), listener.read_reply()).await;
    let Ok(Some(Reply::Array(parts))) = received else { panic!("no event, but {received:?}") };
    let Some(Reply::Bytes(payload)) = parts.last() else { panic!("{parts:?}") };
    serde_json::from_slice(payload).expect("events are JSON")
}

async fn subscribe_to_events(world: &World, node_index: usize) -> Connection {
    let mut listener = connect(world, node_index);
    run(&mut listener, "SUBSCRIBE lockgate:events").await;
    listener
}

fn assert_fields(actual: &Value, expected: &Value) {
    for (name, value) in expected.as_object().expect("fields") {
        assert_eq!(actual[name], *value, "{name} in {actual}");
    }
}

#[test]
fn all_locks_are_listed_and_nothing_else() {
    with_nodes(1, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000 META deploy PRIORITY high").await;
        run(&mut ann, "SET lock:b token NX PX 60000").await;
        run(&mut ann, "SET data text").await;
        let bob = connect(&world, 0);
        send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        let Reply::Array(page) = run(&mut ann, "LOCK.LIST 0").await else { panic!("no page") };
        let [cursor, Reply::Array(locks)] = page.as_slice() else { panic!("{page:?}") };
        assert_eq!(*cursor, text("0"));
        let mut actual: Vec<_> = locks
            .iter()
            .map(|lock| ["key", "owner", "meta", "waiters"].map(|name| field(lock, name).clone()))
            .collect();
        actual.sort_by_key(|lock| lock[0] != text("a"));
        let [a, b] = actual.as_slice() else { panic!("{locks:?}") };
        assert_eq!(*a, [text("a"), text("ann"), text("deploy"), Reply::Integer(1)]);
        assert_eq!(*b, [text("lock:b"), text("token"), Reply::Nil, Reply::Integer(0)]);
        // Paging returns the same number of locks.
        let mut cursor = text("0");
        let mut seen = 0;
        loop {
            let Reply::Bytes(at) = &cursor else { panic!("{cursor:?}") };
            let line = format!("LOCK.LIST {} COUNT 1", String::from_utf8_lossy(at));
            let Reply::Array(page) = run(&mut ann, &line).await else { panic!("no page") };
            let Reply::Array(locks) = &page[1] else { panic!("{page:?}") };
            seen += locks.len();
            cursor = page[0].clone();
            if cursor == text("0") {
                break;
            }
        }
        assert_eq!(seen, 2);
    });
}

#[test]
fn events_report_time_and_details() {
    with_nodes(1, default_config, |world| async move {
        let mut listener = subscribe_to_events(&world, 0).await;
        let mut ann = connect(&world, 0);
        let fence = run(&mut ann, "LOCK.ACQUIRE a ann TTL 300").await;
        let Reply::Integer(fence) = fence else { panic!("{fence:?}") };
        let actual = next_event(&mut listener, 100).await;
        assert_fields(&actual, &json!({"event": "acquired", "key": "a", "owner": "ann", "fence": fence, "node": "n0"}));
        let now_ms = world.net.unix_us() / 1000;
        assert!(now_ms - actual["at_ms"].as_u64().expect("ms") < 100, "{actual} at {now_ms}");
        let actual = next_event(&mut listener, 400).await;
        assert_fields(&actual, &json!({"event": "expired", "key": "a", "owner": "ann", "fence": fence}));
        // A lock that was deleted directly on the upstream causes no `expired` event.
        run(&mut ann, "LOCK.ACQUIRE b ann TTL 60000").await;
        assert_fields(&next_event(&mut listener, 100).await, &json!({"event": "acquired", "owner": "ann"}));
        world.run_directly(&[b"DEL", b"b"]);
        run(&mut ann, "LOCK.ACQUIRE b bob TTL 60000").await;
        assert_fields(&next_event(&mut listener, 100).await, &json!({"event": "acquired", "owner": "bob"}));
    });
}

#[test]
fn expiry_is_reported_for_locks_acquired_before_subscribing() {
    with_nodes(1, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        for key in ["a", "b", "c"] {
            run(&mut ann, &format!("LOCK.ACQUIRE {key} ann TTL 20000")).await;
        }
        // Add more keys than one `SCAN` call covers.
        for number in 0..1200 {
            world.run_directly(&[b"SET", format!("page:{number}").as_bytes(), b"x"]);
        }
        let mut listener = subscribe_to_events(&world, 0).await;
        let mut ended = Vec::new();
        for _ in 0..3 {
            let actual = next_event(&mut listener, 21_000).await;
            assert_eq!(actual["event"], "expired", "{actual}");
            ended.push(actual["key"].as_str().expect("a key").to_owned());
        }
        ended.sort_unstable();
        assert_eq!(ended, ["a", "b", "c"]);
    });
}

#[test]
fn idle_node_is_healthy_and_publishes_nothing() {
    with_nodes(1, default_config, |world| async move {
        let direct_client_id = world.net.with_server(|server| server.connect());
        let run_directly = |args: &[&str]| {
            let mut request = Vec::new();
            encode_command(args, &mut request);
            world.net.with_server(|server| {
                server.receive(direct_client_id, &request);
                server.take_output(direct_client_id)
            })
        };
        run_directly(&["SUBSCRIBE", "lockgate:nodes"]);
        sleep_ms(60_000).await;
        let reply = world.net.with_server(|server| server.take_output(direct_client_id));
        assert_eq!(reply.escape_ascii().to_string(), "", "a single node publishes nothing");
        let mut ann = connect(&world, 0);
        let health = run(&mut ann, "LOCK.HEALTH").await;
        assert_eq!((field(&health, "status"), field(&health, "health_score")), (&text("ok"), &Reply::Integer(100)));
        let Reply::Bytes(section) = run(&mut ann, "INFO lockgate").await else { panic!("no text") };
        let section = String::from_utf8_lossy(&section).into_owned();
        assert!(section.contains("lockgate_uptime_in_seconds:70\r\n"), "{section}");
    });
}

#[test]
fn calls_are_counted_by_whether_they_might_wait() {
    with_nodes(1, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        assert_eq!(run(&mut ann, "LOCK.ACQUIRE a bob").await, Reply::Nil);
        assert_eq!(run(&mut ann, "LOCK.ACQUIRE a cat WAIT 200").await, Reply::Nil);
        run(&mut ann, "LOCK.ACQUIREALL 2 b c ann TTL 60000").await;
        let stats = run(&mut ann, "LOCK.STATS").await;
        for (name, count) in [("total_requests", 4), ("successful_acquires", 2), ("refused", 1), ("timeouts", 1)] {
            assert_eq!(*field(&stats, name), Reply::Integer(count), "{name}: {stats:?}");
        }
        assert_eq!(*field(field(&stats, "wait_ms"), "count"), Reply::Integer(1), "{stats:?}");
    });
}

#[test]
fn direct_delete_wakes_waiters_immediately() {
    with_nodes(1, default_config, |world| async move {
        world.net.set_max_latency(0, 0);
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        for db in [0, 3] {
            run(&mut ann, &format!("SELECT {db}")).await;
            run(&mut bob, &format!("SELECT {db}")).await;
            run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
            send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000 TTL 60000").await;
            sleep_ms(3000).await;
            world.run_directly(&[b"SELECT", db.to_string().as_bytes()]);
            world.run_directly(&[b"DEL", b"a"]);
            let since = Instant::now();
            assert!(matches!(bob.read_reply().await, Some(Reply::Integer(_))));
            assert!(since.elapsed() < Duration::from_millis(10), "db {db}: after {:?}", since.elapsed());
        }
    });
}

#[test]
fn lost_event_reports_the_reason() {
    with_nodes(1, default_config, |world| async move {
        let mut listener = subscribe_to_events(&world, 0).await;
        let mut ann = connect(&world, 0);
        let set: &[&[u8]] = &[b"SET", b"a", b"thief", b"PX", b"800"];
        let losses: [(&str, &[&[u8]]); 3] = [("freed", &[b"DEL", b"a"]), ("taken", set), ("expired", &[])];
        for (reason, loss) in losses {
            run(&mut ann, "LOCK.ACQUIRE a ann TTL 1000 KEEPALIVE").await;
            assert_fields(&next_event(&mut listener, 100).await, &json!({"event": "acquired"}));
            if loss.is_empty() {
                world.net.set_frozen(true);
                sleep_ms(2000).await;
                world.net.set_frozen(false);
            } else {
                world.run_directly(loss);
            }
            let actual = next_event(&mut listener, 1500).await;
            assert_fields(&actual, &json!({"event": "lost", "key": "a", "owner": "ann", "reason": reason}));
            sleep_ms(1000).await;
        }
    });
}

#[test]
fn cleanup_keeps_waiters_of_running_nodes() {
    with_nodes(2, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        let mut cat = connect(&world, 1);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        send_blocking(&cat, "LOCK.ACQUIRE a cat WAIT 60000").await;
        assert_eq!(run(&mut ann, "LOCK.CLEANUP").await, Reply::Integer(0));
        // A queue entry of a node that no longer exists is cleaned up.
        let queue = world.net.with_server(|server| server.keys()).into_iter().map(|(_, key)| key);
        let queue = queue.into_iter().find(|key| key.starts_with(b"lockgate:q:")).expect("there is a queue");
        world.run_directly(&[b"HSET", &queue, b"gone", b"1\x1f1\x1f1\x1f1\x1f1\x1f1"]);
        assert_eq!(run(&mut ann, "LOCK.CLEANUP").await, Reply::Integer(1));
        assert_eq!(run(&mut ann, "LOCK.RELEASE a ann").await, Reply::Integer(1));
        assert!(matches!(bob.read_reply().await, Some(Reply::Integer(_))));
        assert_eq!(run(&mut bob, "LOCK.RELEASE a bob").await, Reply::Integer(1));
        assert!(matches!(cat.read_reply().await, Some(Reply::Integer(_))));
    });
}

#[test]
fn waiters_keep_their_order_when_the_clock_of_the_upstream_is_set_back() {
    for (mode, promote_after_ms) in [("", 0), ("", 60_000), (" LIMIT 1", 0)] {
        let config = move |config: &mut Config| {
            config.promote_after = (promote_after_ms > 0).then(|| Duration::from_millis(promote_after_ms))
        };
        with_nodes(2, config, move |world| async move {
            if !mode.is_empty() {
                // The checker knows only exclusive holds, and would end the link that writes a group.
                world.net.on_changes(|_, _| {});
            }
            let mut holder = connect(&world, 0);
            acquire(&mut holder, &format!("LOCK.ACQUIRE a w TTL 60000{mode}")).await;
            let mut waiters = Vec::new();
            for (number, node_index) in [0, 0, 1, 0, 1, 1].into_iter().enumerate() {
                if number == 2 {
                    assert_eq!(run(&mut holder, "LOCK.CANCEL a nobody").await, Reply::Integer(0));
                    world.net.set_clocks_back(10_000);
                }
                waiters.push(connect(&world, node_index));
                send_blocking(&waiters[number], &format!("LOCK.ACQUIRE a w{number} WAIT 5000{mode}")).await;
            }
            assert_eq!(run(&mut holder, "LOCK.RELEASE a w").await, Reply::Integer(1));
            for (number, waiter) in waiters.iter_mut().enumerate() {
                let reply = waiter.read_reply().await;
                assert!(matches!(reply, Some(Reply::Integer(_))), "waiter {number}{mode}: {reply:?}");
                assert_eq!(run(waiter, &format!("LOCK.RELEASE a w{number}")).await, Reply::Integer(1));
            }
            assert!(world.upstream_keys(b"lockgate:q:").is_empty());
        });
    }
}

#[test]
fn exceeding_max_waiting_returns_a_limit_error() {
    let limits = |config: &mut Config| {
        config.acl.limits.entry("default".into()).or_default().max_waiting = 1;
    };
    with_nodes(1, limits, |world| async move {
        let mut ann = connect(&world, 0);
        let bob = connect(&world, 0);
        let mut cat = connect(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        let refused = run(&mut cat, "LOCK.ACQUIRE a cat WAIT 60000").await;
        assert!(
            matches!(&refused, Reply::Error(line) if line.starts_with("LIMIT user 'default' has reached the limit of 1")),
            "{refused:?}"
        );
        assert!(matches!(run(&mut cat, "LOCK.ACQUIRE b cat WAIT 60000").await, Reply::Integer(_)), "it need not wait");
    });
}

#[test]
fn under_replicated_grant_is_refused_and_released() {
    let one_replica = |config: &mut Config| config.wait_replicas = ReplicaRequirement::AtLeast(1);
    with_nodes(1, one_replica, |world| async move {
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        for line in ["LOCK.ACQUIRE lock:a ann TTL 60000", "SET lock:a ann NX PX 60000", "SETNX lock:a ann"] {
            world.net.with_server(|server| server.replicas = 0);
            let refused = run(&mut ann, line).await;
            assert!(matches!(&refused, Reply::Error(line) if line.starts_with("NOREPLICAS ")), "{line}: {refused:?}");
            sleep_ms(100).await;
            world.net.with_server(|server| server.replicas = 1);
            assert!(matches!(run(&mut bob, "LOCK.ACQUIRE lock:a bob").await, Reply::Integer(_)), "behind {line}");
            assert_eq!(run(&mut bob, "LOCK.RELEASE lock:a bob").await, Reply::Integer(1));
        }
    });
}

/// If `ACQUIREALL` loses its link, the locks that it may have taken are released as soon as the upstream is reachable, not when their
/// leases expire.
#[test]
fn acquireall_with_a_lost_reply_is_undone_after_reconnecting() {
    with_nodes(1, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        run(&mut ann, "LOCK.ACQUIREALL 2 warm warmer ann").await;
        // The node writes its mark, behind which the script would wait in the network.
        sleep_ms(1000).await;
        // The script reaches a frozen server, and runs only after the network has started blocking its reply.
        world.net.set_frozen(true);
        assert!(ann.send(&["LOCK.ACQUIREALL", "2", "a", "b", "ann", "TTL", "3600000"]));
        sleep_ms(2 * world.plan.max_latency_ms + 1).await;
        world.net.set_stalled(0, true);
        world.net.set_frozen(false);
        world.multi_key_written.notified().await;
        world.net.set_refusing(true);
        world.net.cut_connections(None, 100);
        world.net.set_stalled(0, false);
        let refused = ann.read_reply().await;
        assert!(matches!(&refused, None | Some(Reply::Error(_))), "{refused:?}");
        drop(ann);
        sleep_ms(5000).await;
        world.net.set_refusing(false);
        for key in ["a", "b"] {
            let got = run(&mut bob, &format!("LOCK.ACQUIRE {key} bob WAIT 20000")).await;
            assert!(matches!(got, Reply::Integer(_)), "{key}: {got:?}");
        }
    });
}

#[test]
fn queue_reports_each_waiters_node_and_wait_time() {
    with_nodes(2, default_config, |world| async move {
        (0..2).for_each(|node_index| world.net.set_max_latency(node_index, 0));
        let mut ann = connect(&world, 0);
        let bob = connect(&world, 0);
        let cat = connect(&world, 1);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        // A node's first lock takes longer, because the node joins the roster.
        run(&mut connect(&world, 1), "LOCK.ACQUIRE b dan TTL 1000").await;
        send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000 META m").await;
        send_blocking(&cat, "LOCK.ACQUIRE a cat WAIT 30000 PRIORITY high").await;
        sleep_ms(5000).await;
        for node_index in 0..2 {
            let queue = run(&mut connect(&world, node_index), "LOCK.QUEUE a").await;
            let actual: Vec<_> = items(&queue)
                .iter()
                .map(|waiter| ["owner", "priority", "node", "meta"].map(|name| field(waiter, name).clone()))
                .collect();
            let expected = [["cat", "high", "n1", ""], ["bob", "normal", "n0", "m"]];
            assert_eq!(actual, expected.map(|waiter| waiter.map(text)), "on node {node_index}");
            for (waiter, (waited, left)) in items(&queue).iter().zip([(5100, 24_900), (5200, 54_800)]) {
                assert!(number(waiter, "waited").abs_diff(waited) < 60, "{waiter:?}");
                assert!(number(waiter, "deadline").abs_diff(left) < 60, "{waiter:?}");
            }
        }
        let nodes = run(&mut ann, "LOCK.NODES").await;
        let actual: Vec<_> = items(&nodes)
            .iter()
            .map(|node| (field(node, "id").clone(), number(node, "waiters"), number(node, "is_self")))
            .collect();
        assert_eq!(actual, [(text("n0"), 1, 1), (text("n1"), 1, 0)]);
        let graph = run(&mut ann, "LOCK.GRAPH").await;
        assert_eq!(items(&graph).len(), 2, "{graph:?}");
    });
}

#[test]
fn slow_waits_long_holds_and_deadlocks_are_recorded() {
    with_nodes(1, default_config, |world| async move {
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        assert_eq!(run(&mut bob, "LOCK.ACQUIRE a bob WAIT 400").await, Reply::Nil);
        sleep_ms(600).await;
        run(&mut ann, "LOCK.RELEASE a ann").await;
        let log = run(&mut ann, "LOCK.SLOWLOG GET").await;
        let actual: Vec<_> =
            items(&log).iter().map(|entry| ["kind", "owner"].map(|name| field(entry, name).clone())).collect();
        assert_eq!(actual, [["hold", "ann"], ["wait", "bob"]].map(|entry| entry.map(text)));
        for (entry, ms) in items(&log).iter().zip([1000, 400]) {
            assert!(number(entry, "ms").abs_diff(ms) < 30, "{entry:?}");
        }
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        run(&mut bob, "LOCK.ACQUIRE b bob TTL 60000").await;
        send_blocking(&ann, "LOCK.ACQUIRE b ann WAIT 60000").await;
        send_blocking(&bob, "LOCK.ACQUIRE a bob WAIT 60000 PRIORITY low").await;
        let victim = tokio::time::timeout(Duration::from_secs(1), bob.read_reply()).await;
        assert!(matches!(&victim, Ok(Some(Reply::Error(line))) if line.starts_with("DEADLOCK ")), "{victim:?}");
        let mut observer = connect(&world, 0);
        let found = run(&mut observer, "LOCK.DEADLOCKS").await;
        let [found] = items(&found) else { panic!("{found:?}") };
        assert_eq!((field(found, "victim"), field(found, "policy")), (&text("bob"), &text("lowest_priority")));
        assert_eq!(run(&mut observer, "LOCK.PROMOTE b ann critical").await, Reply::Integer(1));
        assert_eq!(run(&mut observer, "LOCK.CANCEL b ann").await, Reply::Integer(1));
        assert_eq!(ann.read_reply().await, Some(Reply::Nil));
    });
}

#[test]
fn a_call_that_waits_through_an_outage_is_granted_within_a_second_of_its_end() {
    for line in ["LOCK.ACQUIRE job ann WAIT 30000", "LOCK.ACQUIREALL 2 a b ann WAIT 30000"] {
        for outage_ms in (2000..6000).step_by(450) {
            with_nodes(1, default_config, |world| async move {
                let mut ann = connect(&world, 0);
                run(&mut ann, "LOCK.ACQUIRE before ann").await;
                world.net.set_refusing(true);
                world.net.cut_connections(None, 100);
                sleep_ms(100).await;
                send_blocking(&ann, line).await;
                sleep_ms(outage_ms).await;
                world.net.set_refusing(false);
                let reply = tokio::time::timeout(Duration::from_secs(1), ann.read_reply()).await;
                assert!(
                    matches!(reply, Ok(Some(Reply::Integer(_) | Reply::Array(_)))),
                    "{line}, {outage_ms} ms: {reply:?}"
                );
            });
        }
    }
}

#[test]
fn a_polled_ttl_follows_a_repeat_whose_reply_overtakes_the_grant() {
    with_nodes(1, default_config, |world| async move {
        world.net.set_max_latency(0, 5);
        let mut ann = connect(&world, 0);
        let mut bob = connect(&world, 0);
        let mut bobs_other = connect(&world, 0);
        let mut repeats = 0;
        for round in 0..300 {
            let key = format!("private:{round}");
            run(&mut ann, &format!("LOCK.ACQUIRE {key} ann TTL 60000")).await;
            run(&mut bob, &format!("LOCK.ACQUIRE {key} bob TTL 60000 WAIT 60000 ASYNC")).await;
            sleep_ms(50).await;
            let release = format!("LOCK.RELEASE {key} ann");
            let repeat = format!("LOCK.ACQUIREALL 1 {key} bob TTL 5000");
            let (_, fences) = tokio::join!(biased; run(&mut ann, &release), async {
                sleep_ms(round % 8).await;
                run(&mut bobs_other, &repeat).await
            });
            sleep_ms(50).await;
            let ttl_ms = number(&items(&run(&mut bob, "LOCK.POLL").await)[0], "ttl");
            let Reply::Integer(left_ms) = run(&mut bob, &format!("PTTL {key}")).await else { panic!("no PTTL") };
            assert!(ttl_ms <= left_ms + 50, "round {round}: a ttl of {ttl_ms} ms, and {left_ms} ms are left");
            repeats += u32::from(matches!(fences, Reply::Array(_)));
        }
        assert!(repeats >= 50, "only {repeats} calls were repeats");
    });
}
