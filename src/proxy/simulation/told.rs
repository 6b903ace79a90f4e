//! Scripted tests on the simulated clock that check the exact content and timing of lists, statistics, events and health reports.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::client::{Said, Wire};
use super::{Process, World, in_world};
use crate::config::Config;
use crate::domain::Replicas;
use crate::protocol::args::encode_command;

/// Starts `nodes` nodes without faults, waits until they have discovered each other, and runs `work`. `configure` changes the default
/// configuration.
fn in_calm<F: Future<Output = ()>>(nodes: usize, set: impl Fn(&mut Config), work: impl FnOnce(Rc<World>) -> F) {
    in_world(0, false, |world| async move {
        for place in 0..nodes {
            let mut config = Config::default();
            config.nodes.id = Some(format!("n{place}"));
            set(&mut config);
            world.begins_with(place, config, 0);
        }
        sleep_ms(10_000).await;
        work(world).await;
    });
}

fn as_it_is(_: &mut Config) {}

pub(super) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub(super) fn connects(world: &World, place: usize) -> Wire {
    world.processes.borrow()[place].as_ref().and_then(Process::connect).expect("the node is running")
}

pub(super) async fn run(wire: &mut Wire, line: &str) -> Said {
    let words: Vec<&str> = line.split(' ').collect();
    wire.ask(&words).await.expect("the connection is open")
}

/// Sends a blocking command and gives it time to join the queue.
pub(super) async fn waits(wire: &Wire, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    assert!(wire.send(&words));
    sleep_ms(100).await;
}

/// Returns the value of `name` in a RESP2 map.
fn field<'a>(map: &'a Said, name: &str) -> &'a Said {
    let Said::List(items) = map else { panic!("{map:?} is no map") };
    let at = items.iter().position(|item| *item == text(name)).unwrap_or_else(|| panic!("no {name} in {map:?}"));
    &items[at + 1]
}

fn items(list: &Said) -> &[Said] {
    let Said::List(items) = list else { panic!("{list:?} is no list") };
    items
}

fn number(map: &Said, name: &str) -> i64 {
    let Said::Number(number) = field(map, name) else { panic!("{name} in {map:?} is no number") };
    *number
}

pub(super) fn text(text: &str) -> Said {
    Said::Word(text.as_bytes().to_vec())
}

/// Reads the next event, which must arrive within `ms`.
async fn event(listener: &mut Wire, ms: u64) -> Value {
    let heard = tokio::time::timeout(Duration::from_millis(ms), listener.hear()).await;
    let Ok(Some(Said::List(parts))) = heard else { panic!("no event, but {heard:?}") };
    let Some(Said::Word(payload)) = parts.last() else { panic!("{parts:?}") };
    serde_json::from_slice(payload).expect("events are JSON")
}

async fn listens(world: &World, place: usize) -> Wire {
    let mut listener = connects(world, place);
    run(&mut listener, "SUBSCRIBE lockgate:events").await;
    listener
}

fn has(told: &Value, expected: &Value) {
    for (name, value) in expected.as_object().expect("fields") {
        assert_eq!(told[name], *value, "{name} in {told}");
    }
}

#[test]
fn all_locks_are_listed_and_nothing_else() {
    in_calm(1, as_it_is, |world| async move {
        let mut ann = connects(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000 META deploy PRIORITY high").await;
        run(&mut ann, "SET lock:b token NX PX 60000").await;
        run(&mut ann, "SET data text").await;
        let bob = connects(&world, 0);
        waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        let Said::List(page) = run(&mut ann, "LOCK.LIST 0").await else { panic!("no page") };
        let [cursor, Said::List(locks)] = page.as_slice() else { panic!("{page:?}") };
        assert_eq!(*cursor, text("0"));
        let mut told: Vec<_> = locks
            .iter()
            .map(|lock| ["key", "owner", "meta", "waiters"].map(|name| field(lock, name).clone()))
            .collect();
        told.sort_by_key(|lock| lock[0] != text("a"));
        let [a, b] = told.as_slice() else { panic!("{locks:?}") };
        assert_eq!(*a, [text("a"), text("ann"), text("deploy"), Said::Number(1)]);
        assert_eq!(*b, [text("lock:b"), text("token"), Said::Nil, Said::Number(0)]);
        // Paging returns the same number of locks.
        let (mut cursor, mut seen) = (text("0"), 0);
        loop {
            let Said::Word(at) = &cursor else { panic!("{cursor:?}") };
            let line = format!("LOCK.LIST {} COUNT 1", String::from_utf8_lossy(at));
            let Said::List(page) = run(&mut ann, &line).await else { panic!("no page") };
            let Said::List(locks) = &page[1] else { panic!("{page:?}") };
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
fn events_tell_when_and_of_what() {
    in_calm(1, as_it_is, |world| async move {
        let (mut listener, mut ann) = (listens(&world, 0).await, connects(&world, 0));
        let fence = run(&mut ann, "LOCK.ACQUIRE a ann TTL 300").await;
        let Said::Number(fence) = fence else { panic!("{fence:?}") };
        let told = event(&mut listener, 100).await;
        has(&told, &json!({"event": "acquired", "key": "a", "owner": "ann", "fence": fence, "node": "n0"}));
        let now_ms = world.net.unix_us() / 1000;
        assert!(now_ms - told["at_ms"].as_u64().expect("ms") < 100, "{told} at {now_ms}");
        let told = event(&mut listener, 400).await;
        has(&told, &json!({"event": "expired", "key": "a", "owner": "ann", "fence": fence}));
        // A lock that was deleted directly on the upstream causes no `expired` event.
        run(&mut ann, "LOCK.ACQUIRE b ann TTL 60000").await;
        has(&event(&mut listener, 100).await, &json!({"event": "acquired", "owner": "ann"}));
        world.bypasses(&[b"DEL", b"b"]);
        run(&mut ann, "LOCK.ACQUIRE b bob TTL 60000").await;
        has(&event(&mut listener, 100).await, &json!({"event": "acquired", "owner": "bob"}));
    });
}

#[test]
fn locks_that_stood_before_anybody_listened_are_told_of_when_they_end() {
    in_calm(1, as_it_is, |world| async move {
        let mut ann = connects(&world, 0);
        for key in ["a", "b", "c"] {
            run(&mut ann, &format!("LOCK.ACQUIRE {key} ann TTL 20000")).await;
        }
        // Add more keys than one `SCAN` call covers.
        for number in 0..1200 {
            world.bypasses(&[b"SET", format!("page:{number}").as_bytes(), b"x"]);
        }
        let mut listener = listens(&world, 0).await;
        let mut ended = Vec::new();
        for _ in 0..3 {
            let told = event(&mut listener, 21_000).await;
            assert_eq!(told["event"], "expired", "{told}");
            ended.push(told["key"].as_str().expect("a key").to_owned());
        }
        ended.sort_unstable();
        assert_eq!(ended, ["a", "b", "c"]);
    });
}

#[test]
fn a_calm_node_is_healthy_and_silent() {
    in_calm(1, as_it_is, |world| async move {
        let side = world.net.serve(|server| server.connects());
        let hears = |words: &[&str]| {
            let mut request = Vec::new();
            encode_command(words, &mut request);
            world.net.serve(|server| {
                server.hears(side, &request);
                server.take_output(side)
            })
        };
        hears(&["SUBSCRIBE", "lockgate:nodes"]);
        sleep_ms(60_000).await;
        let said = world.net.serve(|server| server.take_output(side));
        assert_eq!(said.escape_ascii().to_string(), "", "a single node publishes nothing");
        let mut ann = connects(&world, 0);
        let health = run(&mut ann, "LOCK.HEALTH").await;
        assert_eq!((field(&health, "status"), field(&health, "health_score")), (&text("ok"), &Said::Number(100)));
        let Said::Word(section) = run(&mut ann, "INFO lockgate").await else { panic!("no text") };
        let section = String::from_utf8_lossy(&section).into_owned();
        assert!(section.contains("lockgate_uptime_in_seconds:70\r\n"), "{section}");
    });
}

#[test]
fn calls_are_counted_by_whether_they_might_wait() {
    in_calm(1, as_it_is, |world| async move {
        let mut ann = connects(&world, 0);
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        assert_eq!(run(&mut ann, "LOCK.ACQUIRE a bob").await, Said::Nil);
        assert_eq!(run(&mut ann, "LOCK.ACQUIRE a bob WAIT 200").await, Said::Nil);
        run(&mut ann, "LOCK.ACQUIREALL 2 b c ann TTL 60000").await;
        let stats = run(&mut ann, "LOCK.STATS").await;
        for (name, count) in [("total_requests", 4), ("successful_acquires", 2), ("refused", 1), ("timeouts", 1)] {
            assert_eq!(*field(&stats, name), Said::Number(count), "{name}: {stats:?}");
        }
        assert_eq!(*field(field(&stats, "wait_ms"), "count"), Said::Number(1), "{stats:?}");
    });
}

#[test]
fn what_frees_a_lock_around_lockgate_reaches_its_waiters_at_once() {
    in_calm(1, as_it_is, |world| async move {
        let (mut ann, mut bob) = (connects(&world, 0), connects(&world, 0));
        for db in [0, 3] {
            run(&mut ann, &format!("SELECT {db}")).await;
            run(&mut bob, &format!("SELECT {db}")).await;
            run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
            waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000 TTL 60000").await;
            sleep_ms(3000).await;
            world.bypasses(&[b"SELECT", db.to_string().as_bytes()]);
            world.bypasses(&[b"DEL", b"a"]);
            let since = Instant::now();
            assert!(matches!(bob.hear().await, Some(Said::Number(_))));
            assert!(since.elapsed() < Duration::from_millis(50), "db {db}: after {:?}", since.elapsed());
        }
    });
}

#[test]
fn why_a_renewed_lock_was_lost_is_told() {
    in_calm(1, as_it_is, |world| async move {
        let (mut listener, mut ann) = (listens(&world, 0).await, connects(&world, 0));
        let set: &[&[u8]] = &[b"SET", b"a", b"thief", b"PX", b"500"];
        let losses: [(&str, &[&[u8]]); 3] = [("freed", &[b"DEL", b"a"]), ("taken", set), ("expired", &[])];
        for (reason, loss) in losses {
            run(&mut ann, "LOCK.ACQUIRE a ann TTL 1000 KEEPALIVE").await;
            has(&event(&mut listener, 100).await, &json!({"event": "acquired"}));
            if loss.is_empty() {
                world.net.stops(true);
                sleep_ms(2000).await;
                world.net.stops(false);
            } else {
                world.bypasses(loss);
            }
            let told = event(&mut listener, 1500).await;
            has(&told, &json!({"event": "lost", "key": "a", "owner": "ann", "reason": reason}));
            sleep_ms(1000).await;
        }
    });
}

#[test]
fn who_waits_on_a_node_that_is_there_is_no_leftover() {
    in_calm(2, as_it_is, |world| async move {
        let (mut ann, mut bob, mut cat) = (connects(&world, 0), connects(&world, 0), connects(&world, 1));
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        waits(&cat, "LOCK.ACQUIRE a cat WAIT 60000").await;
        assert_eq!(run(&mut ann, "LOCK.CLEANUP").await, Said::Number(0));
        // A queue entry of a node that no longer exists is cleaned up.
        let queue = world.net.serve(|server| server.keys()).into_iter().map(|(_, key)| key);
        let queue = queue.into_iter().find(|key| key.starts_with(b"lockgate:q:")).expect("there is a queue");
        world.bypasses(&[b"HSET", &queue, b"gone", b"1\x1f1\x1f1\x1f1\x1f1\x1f1"]);
        assert_eq!(run(&mut ann, "LOCK.CLEANUP").await, Said::Number(1));
        assert_eq!(run(&mut ann, "LOCK.RELEASE a ann").await, Said::Number(1));
        assert!(matches!(bob.hear().await, Some(Said::Number(_))));
        assert_eq!(run(&mut bob, "LOCK.RELEASE a bob").await, Said::Number(1));
        assert!(matches!(cat.hear().await, Some(Said::Number(_))));
    });
}

#[test]
fn a_user_who_waits_too_often_is_told_his_limit() {
    let limits = |config: &mut Config| {
        config.acl.limits.entry("default".into()).or_default().max_waiting = 1;
    };
    in_calm(1, limits, |world| async move {
        let (mut ann, bob, mut cat) = (connects(&world, 0), connects(&world, 0), connects(&world, 0));
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000").await;
        let refused = run(&mut cat, "LOCK.ACQUIRE a cat WAIT 60000").await;
        assert!(
            matches!(&refused, Said::Error(line) if line.starts_with("LIMIT user 'default' has reached the limit of 1")),
            "{refused:?}"
        );
        assert!(matches!(run(&mut cat, "LOCK.ACQUIRE b cat WAIT 60000").await, Said::Number(_)), "it need not wait");
    });
}

#[test]
fn what_too_few_replicas_have_is_refused_and_free_again_at_once() {
    let one_replica = |config: &mut Config| config.wait_replicas = Replicas::AtLeast(1);
    in_calm(1, one_replica, |world| async move {
        let (mut ann, mut bob) = (connects(&world, 0), connects(&world, 0));
        for line in ["LOCK.ACQUIRE lock:a ann TTL 60000", "SET lock:a ann NX PX 60000", "SETNX lock:a ann"] {
            world.net.serve(|server| server.replicas = 0);
            let refused = run(&mut ann, line).await;
            assert!(matches!(&refused, Said::Error(line) if line.starts_with("NOREPLICAS ")), "{line}: {refused:?}");
            sleep_ms(100).await;
            world.net.serve(|server| server.replicas = 1);
            assert!(matches!(run(&mut bob, "LOCK.ACQUIRE lock:a bob").await, Said::Number(_)), "behind {line}");
            assert_eq!(run(&mut bob, "LOCK.RELEASE lock:a bob").await, Said::Number(1));
        }
    });
}

/// If `ACQUIREALL` loses its link, the locks that it may have taken are released as soon as the upstream is reachable, not when their
/// leases expire.
#[test]
fn what_a_lost_step_took_of_several_keys_is_given_back_soon() {
    in_calm(1, as_it_is, |world| async move {
        let (mut ann, mut bob) = (connects(&world, 0), connects(&world, 0));
        run(&mut ann, "LOCK.ACQUIREALL 2 warm warmer ann").await;
        // The script reaches a frozen server, and runs only after the network has started blocking its reply.
        world.net.stops(true);
        assert!(ann.send(&["LOCK.ACQUIREALL", "2", "a", "b", "ann", "TTL", "3600000"]));
        sleep_ms(2 * world.plan.longest_way_ms + 1).await;
        world.net.holds(0, true);
        world.net.stops(false);
        world.taken_together.notified().await;
        world.net.closes(true);
        world.net.cuts(None, 100);
        world.net.holds(0, false);
        let refused = ann.hear().await;
        assert!(matches!(&refused, None | Some(Said::Error(_))), "{refused:?}");
        drop(ann);
        sleep_ms(5000).await;
        world.net.closes(false);
        for key in ["a", "b"] {
            let got = run(&mut bob, &format!("LOCK.ACQUIRE {key} bob WAIT 20000")).await;
            assert!(matches!(got, Said::Number(_)), "{key}: {got:?}");
        }
    });
}

#[test]
fn who_waits_where_and_for_how_long_is_told() {
    in_calm(2, as_it_is, |world| async move {
        let (mut ann, bob, cat) = (connects(&world, 0), connects(&world, 0), connects(&world, 1));
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000 META m").await;
        waits(&cat, "LOCK.ACQUIRE a cat WAIT 30000 PRIORITY high").await;
        sleep_ms(5000).await;
        for place in 0..2 {
            let queue = run(&mut connects(&world, place), "LOCK.QUEUE a").await;
            let told: Vec<_> = items(&queue)
                .iter()
                .map(|waiter| ["owner", "priority", "node", "meta"].map(|name| field(waiter, name).clone()))
                .collect();
            let expected = [["cat", "high", "n1", ""], ["bob", "normal", "n0", "m"]];
            assert_eq!(told, expected.map(|waiter| waiter.map(text)), "on node {place}");
            for (waiter, (waited, left)) in items(&queue).iter().zip([(5100, 24_900), (5200, 54_800)]) {
                assert!(number(waiter, "waited").abs_diff(waited) < 60, "{waiter:?}");
                assert!(number(waiter, "deadline").abs_diff(left) < 60, "{waiter:?}");
            }
        }
        let nodes = run(&mut ann, "LOCK.NODES").await;
        let told: Vec<_> = items(&nodes)
            .iter()
            .map(|node| (field(node, "id").clone(), number(node, "waiters"), number(node, "is_self")))
            .collect();
        assert_eq!(told, [(text("n0"), 1, 1), (text("n1"), 1, 0)]);
        let graph = run(&mut ann, "LOCK.GRAPH").await;
        assert_eq!(items(&graph).len(), 2, "{graph:?}");
    });
}

#[test]
fn long_waits_and_holds_and_deadlocks_are_kept_in_mind() {
    in_calm(1, as_it_is, |world| async move {
        let (mut ann, mut bob) = (connects(&world, 0), connects(&world, 0));
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        assert_eq!(run(&mut bob, "LOCK.ACQUIRE a bob WAIT 400").await, Said::Nil);
        sleep_ms(600).await;
        run(&mut ann, "LOCK.RELEASE a ann").await;
        let log = run(&mut ann, "LOCK.SLOWLOG GET").await;
        let told: Vec<_> =
            items(&log).iter().map(|entry| ["kind", "owner"].map(|name| field(entry, name).clone())).collect();
        assert_eq!(told, [["hold", "ann"], ["wait", "bob"]].map(|entry| entry.map(text)));
        for (entry, ms) in items(&log).iter().zip([1000, 400]) {
            assert!(number(entry, "ms").abs_diff(ms) < 30, "{entry:?}");
        }
        run(&mut ann, "LOCK.ACQUIRE a ann TTL 60000").await;
        run(&mut bob, "LOCK.ACQUIRE b bob TTL 60000").await;
        waits(&ann, "LOCK.ACQUIRE b ann WAIT 60000").await;
        waits(&bob, "LOCK.ACQUIRE a bob WAIT 60000 PRIORITY low").await;
        let victim = tokio::time::timeout(Duration::from_secs(1), bob.hear()).await;
        assert!(matches!(&victim, Ok(Some(Said::Error(line))) if line.starts_with("DEADLOCK ")), "{victim:?}");
        let mut look = connects(&world, 0);
        let found = run(&mut look, "LOCK.DEADLOCKS").await;
        let [found] = items(&found) else { panic!("{found:?}") };
        assert_eq!((field(found, "victim"), field(found, "policy")), (&text("bob"), &text("lowest_priority")));
        assert_eq!(run(&mut look, "LOCK.PROMOTE b ann critical").await, Said::Number(1));
        assert_eq!(run(&mut look, "LOCK.CANCEL b ann").await, Said::Number(1));
        assert_eq!(ann.hear().await, Some(Said::Nil));
    });
}

#[test]
fn a_call_that_waits_through_an_outage_is_granted_within_a_second_of_its_end() {
    for line in ["LOCK.ACQUIRE job ann WAIT 30000", "LOCK.ACQUIREALL 2 a b ann WAIT 30000"] {
        for outage_ms in (2000..6000).step_by(450) {
            in_calm(1, as_it_is, |world| async move {
                let mut ann = connects(&world, 0);
                run(&mut ann, "LOCK.ACQUIRE before ann").await;
                world.net.closes(true);
                world.net.cuts(None, 100);
                sleep_ms(100).await;
                waits(&ann, line).await;
                sleep_ms(outage_ms).await;
                world.net.closes(false);
                let reply = tokio::time::timeout(Duration::from_secs(1), ann.hear()).await;
                assert!(
                    matches!(reply, Ok(Some(Said::Number(_) | Said::List(_)))),
                    "{line}, {outage_ms} ms: {reply:?}"
                );
            });
        }
    }
}
